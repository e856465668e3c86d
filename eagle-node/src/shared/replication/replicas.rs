//! The state of this node's replicas, as its cores and clients see it. The replication thread
//! writes it ([`crate::replication::primary`]).
//!
//! ```text
//!  a replica needs a full sync ─▶ it is requested ─▶ core 0 starts a snapshot ─▶ its number is published
//!  each core cuts for that number ─▶ from then on it propagates its changes
//! ```

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering},
};

use eagle_shard::slot::SlotBits;

use crate::{origin::CoreId, shared::published::Published};

bitflags::bitflags! {
    /// The kinds of full sync snapshots: their contents and format.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Copies: u8 {
        /// All keys, for a server that may not support field expiry.
        const PLAIN = 1;
        /// All keys, for Redis 7.4 and later.
        const REDIS = 1 << 1;
        /// All keys, for Valkey 9 and later, and for EagleDB.
        const VALKEY = 1 << 2;
        /// Only function libraries.
        const FUNCTIONS = 1 << 3;
        /// Nothing.
        const NOTHING = 1 << 4;
        /// The keys of some slots, for a migration target.
        const SLOTS = 1 << 5;
    }
}

impl Copies {
    /// The kinds with all keys. They are identical as long as no field has an expiry.
    pub const WITH_KEYS: Self = Self::PLAIN.union(Self::REDIS).union(Self::VALKEY);
}

/// The maximum stream bytes queued for the replication thread. Beyond that, replicas need a full
/// sync.
pub const QUEUED_MAX: u64 = 256 << 20;

/// A replica of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// Its client ID.
    pub client: u64,
    /// Its address.
    pub ip: String,
    /// Its listening port; 0 if it has not sent one.
    pub port: u16,
    /// `wait_bgsave`, `send_bulk` or `online`.
    pub state: &'static str,
    /// The replication offset that it has applied.
    pub offset: u64,
    /// The same, as the replica itself has acknowledged it. `None` before its first
    /// acknowledgement.
    pub done: Option<u64>,
    /// The replication offset that it has synced to its log, if it has one.
    pub synced: Option<u64>,
    /// When it last acknowledged, in Unix milliseconds.
    pub heard_ms: u64,
}

/// The state of this node's replication stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stream {
    /// The current replication offset.
    pub offset: u64,
    /// The size of the backlog for replicas that reconnect, in bytes.
    pub kept: u64,
    /// Whether there is a stream.
    pub is_on: bool,
    /// Whether it carries this node's own changes, rather than the stream of its primary.
    pub is_own: bool,
}

/// The replica state that all threads share.
#[derive(Debug)]
pub struct Replicas {
    is_on: AtomicBool,
    /// Cores propagate their changes without waiting for a snapshot cut.
    begins_at_once: AtomicBool,
    wants_copy: AtomicBool,
    /// The kinds of snapshots to produce in the next full sync.
    wanted: AtomicU8,
    /// The slots that a slot migration's snapshot excludes.
    left_out: Published<Option<Arc<SlotBits>>>,
    /// The number of the snapshot for the full sync; 0 if there is none.
    copy: AtomicU64,
    queued: AtomicU64,
    offset: AtomicU64,
    /// The offset after the last command of the stream. Only acknowledgement requests follow it.
    written: AtomicU64,
    /// How often waiting clients have got enough acknowledgements.
    enough: AtomicU64,
    has_overflowed: AtomicBool,
    /// A full sync was refused recently and this was logged, so further ones are not.
    pub is_refusing: AtomicBool,
    good: AtomicUsize,
    is_behind: AtomicBool,
    /// The replicas that send acknowledgements, and how many of them have all commands of the
    /// stream.
    followers: AtomicUsize,
    in_step: AtomicUsize,
    /// The generation in which cores started to hold replies back for replicas; 0 if they do not.
    generation: AtomicU64,
    /// For each core, the last replication batch that all in-sync replicas have.
    kept: Box<[AtomicU64]>,
    in_sync: AtomicUsize,
    list: Published<Arc<(Stream, Vec<Replica>)>>,
    /// The number of full syncs, of accepted partial resyncs, and of refused ones.
    pub copies: AtomicU64,
    /// See [`Self::copies`].
    pub resumptions: AtomicU64,
    /// See [`Self::copies`].
    pub refusals: AtomicU64,
}

impl Default for Replicas {
    fn default() -> Self {
        Self {
            is_on: AtomicBool::default(),
            begins_at_once: AtomicBool::default(),
            wants_copy: AtomicBool::default(),
            wanted: AtomicU8::default(),
            left_out: Published::new(None),
            copy: AtomicU64::default(),
            queued: AtomicU64::default(),
            offset: AtomicU64::default(),
            written: AtomicU64::default(),
            enough: AtomicU64::default(),
            has_overflowed: AtomicBool::default(),
            is_refusing: AtomicBool::default(),
            good: AtomicUsize::default(),
            is_behind: AtomicBool::default(),
            followers: AtomicUsize::default(),
            in_step: AtomicUsize::default(),
            generation: AtomicU64::default(),
            kept: Box::default(),
            in_sync: AtomicUsize::default(),
            list: Published::new(Arc::default()),
            copies: AtomicU64::default(),
            resumptions: AtomicU64::default(),
            refusals: AtomicU64::default(),
        }
    }
}

impl Replicas {
    /// The state for a node with this many cores.
    #[must_use]
    pub fn of(cores: u16) -> Self {
        Self { kept: (0..cores).map(|_| AtomicU64::new(0)).collect(), ..Self::default() }
    }

    /// The generation in which replies started to wait for in-sync replicas; 0 if they do not wait.
    #[inline]
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Makes replies wait from now on under this generation, or stops that with 0.
    pub fn announce(&self, generation: u64) {
        self.generation.store(generation, Ordering::Release);
    }

    /// The last batch of a core's stream that all in-sync replicas have.
    #[must_use]
    pub fn kept(&self, core: CoreId) -> u64 {
        self.kept.get(core.index()).map_or(0, |kept| kept.load(Ordering::Acquire))
    }

    /// Records that all in-sync replicas have a core's stream up to this batch.
    pub fn keep(&self, core: CoreId, part: u64) {
        if let Some(kept) = self.kept.get(core.index()) {
            kept.fetch_max(part, Ordering::AcqRel);
        }
    }

    /// How many cores there are.
    #[must_use]
    pub fn cores(&self) -> usize {
        self.kept.len()
    }

    /// How many replicas are in sync, if the node is the primary of a group.
    #[must_use]
    pub fn in_sync(&self) -> usize {
        self.in_sync.load(Ordering::Relaxed)
    }

    /// Sets the number of in-sync replicas.
    pub fn set_in_sync(&self, count: usize) {
        self.in_sync.store(count, Ordering::Relaxed);
    }

    /// Whether cores propagate their changes, once they have made the cut for a full sync.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire)
    }

    /// Turns the propagation of changes on or off.
    pub fn turn(&self, on: bool) {
        self.is_on.store(on, Ordering::Release);
    }

    /// Whether cores propagate their changes without waiting for a snapshot cut.
    #[must_use]
    pub fn begins_at_once(&self) -> bool {
        self.begins_at_once.load(Ordering::Acquire)
    }

    /// Makes cores propagate their changes from their next turn on, or only after the next cut.
    /// Data that does not change meanwhile needs no full sync.
    pub fn begin_at_once(&self, at_once: bool) {
        self.begins_at_once.store(at_once, Ordering::Release);
        if at_once {
            self.turn(true);
        }
    }

    /// Sets the kinds of snapshots for the next full sync, and the slots that a migration's
    /// snapshot excludes.
    pub fn want(&self, copies: Copies, left_out: Option<&Arc<SlotBits>>) {
        let _: Result<(), std::convert::Infallible> =
            self.left_out.update(|_| Ok(left_out.cloned()));
        self.wanted.store(copies.bits(), Ordering::Release);
    }

    /// See [`Self::want`].
    #[must_use]
    pub fn wanted(&self) -> Copies {
        Copies::from_bits_truncate(self.wanted.load(Ordering::Acquire))
    }

    /// The slots that a slot migration's snapshot excludes.
    #[must_use]
    pub fn left_out(&self) -> Option<Arc<SlotBits>> {
        self.left_out.load().clone()
    }

    /// Requests a snapshot for a full sync.
    pub fn ask_for_copy(&self) {
        self.turn(true);
        self.wants_copy.store(true, Ordering::Release);
    }

    /// Whether a snapshot for a full sync should start.
    #[must_use]
    pub fn wants_copy(&self) -> bool {
        self.wants_copy.load(Ordering::Acquire)
    }

    /// Records the number of the requested snapshot.
    pub fn begin_copy(&self, number: u64) {
        self.copy.store(number, Ordering::Release);
        self.wants_copy.store(false, Ordering::Release);
    }

    /// Whether the snapshot with this number is for a full sync.
    #[must_use]
    pub fn is_copy(&self, number: u64) -> bool {
        number > 0 && self.copy.load(Ordering::Acquire) == number
    }

    /// Accounts for stream bytes sent to the replication thread. Returns false if there are too
    /// many, in which case they must not be sent.
    pub fn queue(&self, bytes: u64) -> bool {
        let fits = self.queued.fetch_add(bytes, Ordering::AcqRel) + bytes <= QUEUED_MAX;
        if !fits {
            self.queued.fetch_sub(bytes, Ordering::AcqRel);
            self.has_overflowed.store(true, Ordering::Release);
        }
        fits
    }

    /// Records that the thread has consumed `bytes`. The stream now ends at `offset`, and its last
    /// command at `written`.
    pub fn unqueue(&self, bytes: u64, offset: u64, written: u64) {
        self.offset.store(offset, Ordering::Release);
        self.written.store(written, Ordering::Release);
        self.queued.fetch_sub(bytes, Ordering::AcqRel);
    }

    /// The end of the stream: `master_repl_offset`. It includes queued bytes, so it is then beyond
    /// every replica. A replica at this offset therefore has all writes acknowledged before.
    #[must_use]
    pub fn offset(&self) -> u64 {
        let queued = self.queued.load(Ordering::Acquire);
        queued + self.offset.load(Ordering::Acquire)
    }

    /// How many replicas have acknowledged all commands of the stream. None has while bytes are
    /// queued.
    #[must_use]
    pub fn acked(&self, in_logs: bool) -> usize {
        if self.queued.load(Ordering::Acquire) > 0 {
            return 0;
        }
        let written = self.written.load(Ordering::Acquire);
        let place = |replica: &&Replica| if in_logs { replica.synced } else { replica.done };
        let online = |replica: &&Replica| replica.state == "online";
        let all = self.all();
        let online = all.1.iter().filter(online);
        online.filter(|replica| place(replica).is_some_and(|place| place >= written)).count()
    }

    /// How often waiting clients have got enough acknowledgements. If this has not changed, a core
    /// need not check its waits.
    #[must_use]
    pub fn enough(&self) -> u64 {
        self.enough.load(Ordering::Acquire)
    }

    /// Signals that some waiting clients now have enough acknowledgements.
    pub fn note_enough(&self) {
        self.enough.fetch_add(1, Ordering::AcqRel);
    }

    /// Records a change that the stream cannot express, so that replicas need a full sync.
    pub fn lose(&self) {
        if self.is_on() {
            self.has_overflowed.store(true, Ordering::Release);
        }
    }

    /// Whether changes were lost, and the stream has not been ended for that yet.
    #[must_use]
    pub fn has_overflowed(&self) -> bool {
        self.has_overflowed.load(Ordering::Acquire)
    }

    /// Whether changes were lost since the last call.
    pub fn take_overflow(&self) -> bool {
        self.has_overflowed.load(Ordering::Acquire)
            && self.has_overflowed.swap(false, Ordering::AcqRel)
    }

    /// Whether the whole stream has been written to the sockets of all streaming replicas.
    #[must_use]
    pub fn have_all(&self) -> bool {
        self.queued.load(Ordering::Acquire) == 0 && !self.is_behind.load(Ordering::Acquire)
    }

    /// Records whether any replica's socket has not accepted the whole stream.
    pub fn set_behind(&self, is_behind: bool) {
        self.is_behind.store(is_behind, Ordering::Release);
    }

    /// How many replicas send acknowledgements.
    #[must_use]
    pub fn followers(&self) -> usize {
        self.followers.load(Ordering::Acquire)
    }

    /// How many of them have acknowledged all commands of the stream.
    #[must_use]
    pub fn in_step(&self) -> usize {
        self.in_step.load(Ordering::Acquire)
    }

    /// Whether all of them have acknowledged everything that was written so far.
    #[must_use]
    pub fn are_in_step(&self) -> bool {
        self.queued.load(Ordering::Acquire) == 0 && self.in_step() >= self.followers()
    }

    /// Sets how many replicas send acknowledgements, and how many of them have caught up.
    pub fn set_followers(&self, count: usize, in_step: usize) {
        self.in_step.store(in_step, Ordering::Release);
        self.followers.store(count, Ordering::Release);
    }

    /// How many streaming replicas were heard from recently (`min-replicas-max-lag`).
    #[must_use]
    pub fn good(&self) -> usize {
        self.good.load(Ordering::Relaxed)
    }

    /// Sets the number of good replicas.
    pub fn set_good(&self, count: usize) {
        self.good.store(count, Ordering::Relaxed);
    }

    /// The stream's state, and the replicas in the order in which they attached.
    #[must_use]
    pub fn all(&self) -> Arc<(Stream, Vec<Replica>)> {
        (*self.list.load()).clone()
    }

    /// Publishes the state of the stream and the replicas.
    pub fn publish(&self, stream: Stream, replicas: Vec<Replica>) {
        let all = Arc::new((stream, replicas));
        let _: Result<(), std::convert::Infallible> = self.list.update(|_| Ok(all.clone()));
    }
}
