//! What a session knows about its commands that have started, but may not have taken effect.

use eagle_pmem::LogPosition;
use eagle_resp::OwnedArgs;

use crate::{
    core::connection::replies::ReplyQueue,
    engine::request::{RequestContext, RequestMeta},
    origin::{CoreId, TurnTime},
    spares::Reusable,
};

/// No more reads overlap once those that are kept have this many bytes.
const READS_BYTES_MAX: usize = 128 << 10;

/// The pipeline of a session. Its reply queue knows which commands are in flight.
#[derive(Debug, Default)]
pub(crate) struct OrderState {
    /// The shard that has all commands in flight, if one has.
    pub(super) shard: Option<CoreId>,
    /// All commands in flight are checked reads, so another read may start on any shard.
    pub(super) has_only_reads: bool,
    pub(crate) reads: Option<Box<CheckedReads>>,
    /// The end of its last write in the log of its own core.
    pub(crate) local_writes_end: LogPosition,
    /// It has sent a command without waiting for a reply. Other clients need no checks or notices.
    pub(crate) is_pipelining: bool,
    /// Its last decoded requests have enough writes to be worth a batch on held cores.
    pub(crate) has_many_writes: bool,
    /// Its next command has waited for the keyspace events and messages from before it.
    pub(crate) has_awaited_publications: bool,
    /// How many of those its core must deliver before its next reply.
    pub(crate) publications_end: u64,
    /// A command in flight may create a link, which the link filter lacks until then.
    pub(crate) may_create_link: bool,
}

impl OrderState {
    /// Whether a read may join those in flight.
    #[inline]
    pub(super) fn accepts_read(&self) -> bool {
        self.has_only_reads
            && self.reads.as_ref().is_some_and(|reads| !reads.has_discarded())
            && self.memory() < READS_BYTES_MAX
    }

    /// The memory of the reads that it keeps, in bytes.
    #[inline]
    pub(crate) fn memory(&self) -> usize {
        self.reads.as_ref().map_or(0, |reads| reads.memory())
    }
}

#[derive(Debug)]
struct CheckedRead {
    /// Its number in the reply queue.
    request: u32,
    shard: CoreId,
    meta: RequestMeta,
    first_arg: u32,
    argc: u32,
}

/// Consecutive reads, of which some have not taken effect.
#[derive(Debug, Default)]
pub(crate) struct CheckedReads {
    list: Vec<CheckedRead>,
    args: OwnedArgs,
    /// The index from which they have yet to be repeated.
    discarded_from: Option<usize>,
    /// How many responses to discarded reads are still to come.
    stale_responses: usize,
}

impl CheckedReads {
    #[inline]
    pub(super) fn push(&mut self, request: u32, shard: CoreId, context: &RequestContext<'_>) {
        let (first_arg, argc) = (self.args.as_args().len() as u32, context.args.len() as u32);
        self.args.extend(context.args.iter());
        self.list.push(CheckedRead { request, shard, meta: context.meta, first_arg, argc });
    }

    /// Discards the reads that may have run before this one. Those that directly follow it on its
    /// shard cannot have.
    pub(super) fn discard_after(&mut self, request: u32, replies: &mut ReplyQueue) {
        let valid = &self.list[..self.discarded_from.unwrap_or(self.list.len())];
        let at = valid.partition_point(|read| is_before(read.request, request));
        if let Some(from) = (at..valid.len()).find(|next| valid[*next].shard != valid[at].shard) {
            for read in &valid[from..] {
                self.stale_responses += usize::from(replies.reopen_slot(read.request));
            }
            self.discarded_from = Some(from);
        }
    }

    #[inline]
    pub(crate) fn has_discarded(&self) -> bool {
        self.discarded_from.is_some()
    }

    #[inline]
    pub(super) fn is_discarded(&self, request: u32) -> bool {
        self.discarded_from.is_some_and(|from| !is_before(request, self.list[from].request))
    }

    /// Counts the response to a request if it is to be dropped, and returns whether it is.
    #[inline]
    pub(crate) fn drops_response(&mut self, request: u32) -> bool {
        let is_stale = self.is_discarded(request);
        self.stale_responses -= usize::from(is_stale);
        is_stale
    }

    /// Whether only discarded reads have yet to take effect, and none of them is in flight.
    #[inline]
    pub(super) fn may_repeat(&self, replies: &ReplyQueue) -> bool {
        self.discarded_from.is_some_and(|from| {
            self.stale_responses == 0 && replies.pending_effect_count() == self.list.len() - from
        })
    }

    /// The first discarded reads that are on one shard, each with its number and that shard.
    pub(super) fn take_next_discarded(
        &mut self,
    ) -> impl Iterator<Item = (u32, CoreId, RequestContext<'_>)> {
        let (list, args) = (&self.list, self.args.as_args());
        let from = self.discarded_from.unwrap_or(list.len());
        let end = (from..list.len()).find(|next| list[*next].shard != list[from].shard);
        self.discarded_from = end;
        list[from..end.unwrap_or(list.len())].iter().map(move |read| {
            let meta = RequestMeta {
                is_auxiliary: true,
                no_touch: true,
                unchanged_since: None,
                ..read.meta
            };
            let args = args.from(read.first_arg as usize).first(read.argc as usize);
            (read.request, read.shard, meta.with_args(args, TurnTime::default()))
        })
    }
}

/// Compares the numbers of two requests, which wrap.
fn is_before(first: u32, second: u32) -> bool {
    first.wrapping_sub(second).cast_signed() < 0
}

impl Reusable for CheckedReads {
    fn clear(&mut self) {
        self.list.clear();
        self.args.clear();
    }

    #[inline]
    fn memory(&self) -> usize {
        self.list.capacity() * size_of::<CheckedRead>() + self.args.memory_bytes()
    }
}
