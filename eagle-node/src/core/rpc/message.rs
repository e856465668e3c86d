//! The message format between cores. A message carries everything that one core sends to another at
//! the end of an event loop turn: requests, responses and their bytes.
//!
//! ```text
//!  requests  ┌──────┬──────┬──────┐   each: request id, command, database, protocol, hash of the first key,
//!            │      │      │      │         first argument and count
//!            └──┬───┴──────┴──────┘
//!  args         └─▶ ranges ──▶ bytes  (one buffer for all)
//!  responses ┌────────┬────────┐      each: request id, outcome, length ──▶ response_bytes
//!            └────────┴────────┘
//! ```
//!
//! Requests between two cores arrive in the order in which they were sent. Responses may arrive in
//! any order, because some wait until their data is durable, and are matched by request ID. The
//! receiving core reuses the message's buffers.

use eagle_pmem::LogPosition;
use eagle_resp::{ArgRange, Args, ReplyPiece};
use eagle_shard::memory::reservation::MemoryReservation;

use crate::{
    core::{
        metrics::timing::SlowlogPart,
        rpc::{events::PeerEvents, report::CoreReport},
    },
    engine::request::{PeerRequest, RequestContext, RequestId, RequestKind},
    origin::ConnId,
    spares::Reusable,
};

/// The size at which a response or buffer counts as large.
pub(crate) const LARGE_BUFFER_BYTES: usize = 64 << 10;

/// The response to a non-blocking request that would have to wait. No RESP reply starts with this
/// byte.
pub(crate) const WOULD_BLOCK: &[u8] = b"?";
/// The prefix of the response to a lock request for keys that this node does not serve. The
/// client's error follows.
pub(crate) const REDIRECT_PREFIX: u8 = b'>';
/// The prefix of the response to a lock request that is refused because of a busy script. The
/// client's error follows.
pub(crate) const BUSY_PREFIX: u8 = b'!';
/// The same if the shard takes no writes. The number of its `WriteRefusal` follows.
pub(crate) const REFUSAL_PREFIX: u8 = b'^';
/// The same if a watched key has changed. A refusal or an error may follow.
pub(crate) const DIRTY_WATCH_PREFIX: u8 = b'1';

/// The result of a request.
#[derive(Debug)]
pub enum RequestOutcome {
    /// A reply of this length, next in `response_bytes`.
    Reply {
        /// Its length in bytes.
        len: usize,
    },
    /// Likewise, but the in-sync replicas may lack the data that it exposes. It must not be sent to
    /// the client until they have it.
    Unreplicated {
        /// Its length in bytes.
        len: usize,
    },
    /// A long reply, in pieces that are sent without copying.
    Pieces {
        /// The pieces.
        pieces: Box<[ReplyPiece]>,
        /// As for [`Self::Unreplicated`].
        is_unreplicated: bool,
    },
    /// The command runs on a thread pool, and its reply follows later. Other requests may be sent
    /// meanwhile.
    Offloaded,
    /// The data that the reply exposes could not be made durable, so it must never be sent.
    Failed,
    /// The reply exceeds its client's output limit (`core::connection::output_limit`).
    Truncated,
    /// A core's part of the reply to a command that no shard executes.
    Report(Box<CoreReport>),
}

impl RequestOutcome {
    /// A reply of this length.
    pub(crate) fn reply(len: usize, is_unreplicated: bool) -> Self {
        if is_unreplicated { Self::Unreplicated { len } } else { Self::Reply { len } }
    }

    /// A reply in these pieces.
    pub(crate) fn pieces(pieces: Vec<ReplyPiece>, is_unreplicated: bool) -> Self {
        Self::Pieces { pieces: pieces.into(), is_unreplicated }
    }

    /// Whether it is a reply in any form.
    #[inline]
    pub(crate) fn is_reply(&self) -> bool {
        matches!(self, Self::Reply { .. } | Self::Unreplicated { .. } | Self::Pieces { .. })
    }

    /// Whether it is a reply that must wait for the replicas.
    #[inline]
    pub(crate) fn is_unreplicated(&self) -> bool {
        matches!(self, Self::Unreplicated { .. } | Self::Pieces { is_unreplicated: true, .. })
    }

    /// The length of the reply, if it is in `response_bytes`.
    pub(crate) fn reply_len(&self) -> Option<usize> {
        match self {
            Self::Reply { len } | Self::Unreplicated { len } => Some(*len),
            _ => None,
        }
    }
}

/// What a pipeline learns about a request before the response (`core::order`).
#[derive(Clone, Copy, Debug)]
pub enum OrderNotice {
    /// It has been applied. The response waits for a sync.
    Applied,
    /// It has read a key that may have changed since the request was sent.
    KeyChanged,
    /// One of the several replies in its response is an error.
    HasError,
}

/// The response to a request.
#[derive(Debug)]
pub struct PeerResponse {
    /// The ID of the request.
    pub request_id: RequestId,
    /// Bytes of the request's arguments, which are no longer in flight.
    pub request_bytes: usize,
    /// Whether [`RequestOutcome::Offloaded`] preceded it, so that the request no longer counts as
    /// in flight.
    pub is_after_offload: bool,
    /// The result of the request.
    pub outcome: RequestOutcome,
}

/// Requests and responses from one core to another.
#[derive(Debug, Default)]
pub struct PeerMessage {
    /// Requests.
    pub requests: Vec<PeerRequest>,
    /// Ranges of `bytes` that are the arguments of requests.
    pub args: Vec<ArgRange>,
    /// Bytes of the arguments.
    pub bytes: Vec<u8>,
    /// The input buffers of long requests, which have no arguments in `bytes`.
    pub moved_inputs: Vec<Vec<u8>>,
    /// Notices, which are handled before the responses.
    pub order_notices: Vec<(RequestId, OrderNotice)>,
    /// Responses.
    pub responses: Vec<PeerResponse>,
    /// Bytes of the replies, in the order of `responses`.
    pub response_bytes: Vec<u8>,
    /// When it was first posted, in monotonic microseconds; 0 if it has not been.
    pub posted_us: u64,
    /// Slow log timings of work done for the receiver's clients. Each arrives before its response.
    pub slowlog_parts: Vec<SlowlogPart>,
    /// The durations of parts of the receiver's fan-outs: the fan-out, and nanoseconds.
    pub part_times: Vec<(u32, u64)>,
    /// The time spent on the requests of the receiver's clients, in nanoseconds.
    pub client_times: Vec<(ConnId, u64)>,
    /// Events for the receiver and its clients.
    pub events: PeerEvents,
    /// The memory reservations for its large responses.
    pub reservations: Vec<MemoryReservation>,
    /// The sender's sync round waits until the receiver's log is synced up to here. This is no
    /// request, because the responses that use up the credit may wait for that round.
    pub sync_request: Option<LogPosition>,
    /// The sender has synced what the receiver asked for, or has failed.
    pub reports_sync: bool,
}

impl PeerMessage {
    /// Whether there is nothing to send.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.requests.is_empty()
            && self.responses.is_empty()
            && self.order_notices.is_empty()
            && self.slowlog_parts.is_empty()
            && self.events.is_empty()
            && self.sync_request.is_none()
            && !self.reports_sync
    }

    #[inline]
    pub(crate) fn add_client_time(&mut self, conn: ConnId, ns: u64) {
        match self.client_times.last_mut() {
            Some((last, sum_ns)) if *last == conn => *sum_ns += ns,
            _ => self.client_times.push((conn, ns)),
        }
    }

    /// Prefetches the start of its buffers, which another CPU has written.
    pub(crate) fn prefetch(&self) {
        fn start<T>(items: &[T]) {
            const BYTES_MAX: usize = 1024;
            eagle_pmem::prefetch_slice(&items[..items.len().min(BYTES_MAX / size_of::<T>())]);
        }
        start(&self.requests);
        start(&self.args);
        start(&self.bytes);
        start(&self.responses);
        start(&self.response_bytes);
    }

    /// The arguments of a request.
    #[must_use]
    pub fn args(&self, request: &PeerRequest) -> Args<'_> {
        let first = request.first_arg as usize;
        let bytes =
            request.moved_input.map_or(&self.bytes, |at| &self.moved_inputs[usize::from(at)]);
        Args::new(bytes, &self.args[first..first + request.argc as usize])
    }

    /// Whether a request of this size fits into a message of at most `bytes_max` bytes, and as many
    /// arguments. An empty message accepts any request.
    pub(crate) fn has_capacity(&self, bytes: usize, args: usize, bytes_max: usize) -> bool {
        let fits = self.bytes.len() + bytes <= bytes_max && self.args.len() + args <= bytes_max;
        fits || self.requests.is_empty()
    }

    /// The bytes of its requests.
    #[inline]
    pub(crate) fn request_bytes(&self) -> usize {
        self.bytes.len() + self.moved_inputs.iter().map(Vec::len).sum::<usize>()
    }

    /// Adds a command whose arguments stay in their buffer, and an empty place for that.
    pub(crate) fn add_moved_request(
        &mut self,
        request_id: RequestId,
        conn: ConnId,
        context: &RequestContext<'_>,
    ) {
        let first_arg = u32::try_from(self.args.len()).expect("an outbox is split before that");
        let index = u16::try_from(self.moved_inputs.len()).expect("credit limits them");
        self.args.extend_from_slice(context.args.ranges());
        self.moved_inputs.push(Vec::new());
        let request = PeerRequest::new(request_id, conn, RequestKind::Run, context);
        self.requests.push(PeerRequest { first_arg, moved_input: Some(index), ..request });
    }

    /// Adds a request.
    #[inline(always)]
    pub(crate) fn add_request(
        &mut self,
        request_id: RequestId,
        conn: ConnId,
        kind: RequestKind,
        context: &RequestContext<'_>,
    ) {
        let first_arg = u32::try_from(self.args.len()).expect("an outbox is split before that");
        context.args.copy_to(&mut self.bytes, &mut self.args);
        let request = PeerRequest::new(request_id, conn, kind, context);
        self.requests.push(PeerRequest { first_arg, ..request });
    }
}

impl Reusable for PeerMessage {
    const RETAINED_BYTES_MAX: usize = usize::MAX;

    /// Without the parts that are seldom used.
    fn memory(&self) -> usize {
        self.requests.capacity() * size_of::<PeerRequest>()
            + self.args.capacity() * size_of::<ArgRange>()
            + self.responses.capacity() * size_of::<PeerResponse>()
            + self.bytes.capacity()
            + self.response_bytes.capacity()
    }

    fn clear(&mut self) {
        const BUFFER_BYTES_MAX: usize = 1 << 20;
        self.requests.clear();
        self.args.clear();
        self.moved_inputs.clear();
        self.responses.clear();
        self.order_notices.clear();
        self.reservations.clear();
        (self.posted_us, self.sync_request, self.reports_sync) = (0, None, false);
        self.slowlog_parts.clear();
        self.part_times.clear();
        self.client_times.clear();
        for buffer in [&mut self.bytes, &mut self.response_bytes] {
            buffer.clear();
            buffer.shrink_to(BUFFER_BYTES_MAX);
        }
    }
}
