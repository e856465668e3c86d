//! Replicas: the servers that follow this node, as its cores and clients see them. The thread that
//! serves them writes it ([`crate::replication::primary`]).
//!
//! ```text
//!  a replica wants a copy ─▶ is_on, wants_copy ─▶ core 0 begins a snapshot ─▶ copy: its number
//!  each core cuts for that number ─▶ from then on it tells what it changes
//! ```

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering},
};

use eagle_shard::slot::SlotBits;

use crate::{origin::CoreId, shared::published::Published};

bitflags::bitflags! {
    /// Kinds of copies: what they have, and how that is written.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct Copies: u8 {
        /// All keys, for a server that may not know fields that expire.
        const PLAIN = 1;
        /// All keys, for Redis 7.4 and later.
        const REDIS = 1 << 1;
        /// All keys, for Valkey 9 and later, and for EagleDB.
        const VALKEY = 1 << 2;
        /// Libraries of functions.
        const FUNCTIONS = 1 << 3;
        /// Nothing.
        const NOTHING = 1 << 4;
        /// Keys of some slots, for the node that is to get these.
        const SLOTS = 1 << 5;
    }
}

impl Copies {
    /// Those with keys. They are the same as long as no field expires.
    pub const WITH_KEYS: Self = Self::PLAIN.union(Self::REDIS).union(Self::VALKEY);
}

/// Bytes of effects on their way to the thread, at most. Then replicas have to copy all anew.
pub const QUEUED_MAX: u64 = 256 << 20;

/// A server that follows this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    /// Its number as a client.
    pub client: u64,
    /// Its address.
    pub ip: String,
    /// The port on which it listens, 0 if it has not said.
    pub port: u16,
    /// `wait_bgsave`, `send_bulk` or `online`.
    pub state: &'static str,
    /// Bytes of the stream that took effect there.
    pub offset: u64,
    /// The same, as the replica has said itself; `None` before it has.
    pub done: Option<u64>,
    /// Bytes of the stream that are synced to its log, if it has one.
    pub synced: Option<u64>,
    /// When it said so, Unix milliseconds.
    pub heard_ms: u64,
}

/// The stream of what this node does, and its end.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stream {
    /// Bytes so far.
    pub offset: u64,
    /// Bytes that are kept for replicas that come again.
    pub kept: u64,
    /// Whether there is a stream.
    pub is_on: bool,
    /// Whether it is what this node's cores change, and not the stream of the server that the node
    /// follows.
    pub is_own: bool,
}

/// What all threads know of replicas.
#[derive(Debug)]
pub struct Replicas {
    is_on: AtomicBool,
    /// Cores tell what they change without a cut for a copy.
    begins_at_once: AtomicBool,
    wants_copy: AtomicBool,
    /// The kinds of copies that are to be made of the next snapshot for replicas.
    wanted: AtomicU8,
    /// Slots that the copy of some slots leaves out.
    left_out: Published<Option<Arc<SlotBits>>>,
    /// The number of the snapshot that is for replicas; 0: none is.
    copy: AtomicU64,
    queued: AtomicU64,
    offset: AtomicU64,
    /// Where the last command of the stream ends: behind it are only questions to replicas.
    written: AtomicU64,
    /// How often clients had enough replicas.
    enough: AtomicU64,
    has_overflowed: AtomicBool,
    /// Who asks for a copy was refused lately, and the log has said so: it says no more of it.
    pub is_refusing: AtomicBool,
    good: AtomicUsize,
    is_behind: AtomicBool,
    /// Replicas that say how far they are, and how many of them have all commands of the stream.
    followers: AtomicUsize,
    in_step: AtomicUsize,
    /// The announcement since which cores hold replies back until replicas have what they show; 0:
    /// they do not.
    generation: AtomicU64,
    /// For each core the number of the last part of the stream that all replicas in sync have.
    kept: Box<[AtomicU64]>,
    in_sync: AtomicUsize,
    list: Published<Arc<(Stream, Vec<Replica>)>>,
    /// Copies, and requests to go on behind a broken link that were granted, and that were not.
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
    /// Those of a node with so many cores.
    #[must_use]
    pub fn of(cores: u16) -> Self {
        Self { kept: (0..cores).map(|_| AtomicU64::new(0)).collect(), ..Self::default() }
    }

    /// The announcement since which replies wait for replicas in sync; 0: they do not.
    #[inline]
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Announces that replies wait from now on, or with 0 that they do not.
    pub fn announce(&self, generation: u64) {
        self.generation.store(generation, Ordering::Release);
    }

    /// The last part of a core's stream that all replicas in sync have.
    #[must_use]
    pub fn kept(&self, core: CoreId) -> u64 {
        self.kept.get(core.index()).map_or(0, |kept| kept.load(Ordering::Acquire))
    }

    /// All replicas in sync have a core's stream up to this part.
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

    /// Notes how many are in sync.
    pub fn set_in_sync(&self, count: usize) {
        self.in_sync.store(count, Ordering::Relaxed);
    }

    /// Whether cores tell what they change, once they have cut for a copy.
    #[must_use]
    pub fn is_on(&self) -> bool {
        self.is_on.load(Ordering::Acquire)
    }

    /// Lets cores tell what they change, or not any more.
    pub fn turn(&self, on: bool) {
        self.is_on.store(on, Ordering::Release);
    }

    /// Whether cores tell what they change without a cut for a copy.
    #[must_use]
    pub fn begins_at_once(&self) -> bool {
        self.begins_at_once.load(Ordering::Acquire)
    }

    /// Lets cores tell what they change from their next turn on, or only after the next cut. Data
    /// that nobody changes meanwhile needs no copy.
    pub fn begin_at_once(&self, at_once: bool) {
        self.begins_at_once.store(at_once, Ordering::Release);
        if at_once {
            self.turn(true);
        }
    }

    /// Says what copies the next snapshot for replicas is for. A copy of some slots leaves these
    /// others out.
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

    /// Slots that the copy of some slots leaves out.
    #[must_use]
    pub fn left_out(&self) -> Option<Arc<SlotBits>> {
        self.left_out.load().clone()
    }

    /// Asks for a snapshot for replicas.
    pub fn ask_for_copy(&self) {
        self.turn(true);
        self.wants_copy.store(true, Ordering::Release);
    }

    /// Whether a snapshot for replicas is to begin.
    #[must_use]
    pub fn wants_copy(&self) -> bool {
        self.wants_copy.load(Ordering::Acquire)
    }

    /// The snapshot of this number is the one that was asked for.
    pub fn begin_copy(&self, number: u64) {
        self.copy.store(number, Ordering::Release);
        self.wants_copy.store(false, Ordering::Release);
    }

    /// Whether the snapshot of this number is for replicas.
    #[must_use]
    pub fn is_copy(&self, number: u64) -> bool {
        number > 0 && self.copy.load(Ordering::Acquire) == number
    }

    /// So many bytes of effects are on their way to the thread. False if they are too many: then
    /// they must not be sent.
    pub fn queue(&self, bytes: u64) -> bool {
        let fits = self.queued.fetch_add(bytes, Ordering::AcqRel) + bytes <= QUEUED_MAX;
        if !fits {
            self.queued.fetch_sub(bytes, Ordering::AcqRel);
            self.has_overflowed.store(true, Ordering::Release);
        }
        fits
    }

    /// The thread has taken so many bytes. The stream ends here now, and its last command there.
    pub fn unqueue(&self, bytes: u64, offset: u64, written: u64) {
        self.offset.store(offset, Ordering::Release);
        self.written.store(written, Ordering::Release);
        self.queued.fetch_sub(bytes, Ordering::AcqRel);
    }

    /// Where the stream ends: `master_repl_offset`. While effects are on their way it is beyond
    /// what any replica has. So a replica with this offset has all that was acknowledged before.
    #[must_use]
    pub fn offset(&self) -> u64 {
        let queued = self.queued.load(Ordering::Acquire);
        queued + self.offset.load(Ordering::Acquire)
    }

    /// How many replicas have acknowledged all commands of the stream. None has while effects are
    /// on their way to it.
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

    /// How often clients had enough replicas. A core that has seen this number has nothing new.
    #[must_use]
    pub fn enough(&self) -> u64 {
        self.enough.load(Ordering::Acquire)
    }

    /// Some clients have enough replicas now.
    pub fn note_enough(&self) {
        self.enough.fetch_add(1, Ordering::AcqRel);
    }

    /// Something was changed that the stream cannot tell.
    pub fn lose(&self) {
        if self.is_on() {
            self.has_overflowed.store(true, Ordering::Release);
        }
    }

    /// Whether effects were lost, and the stream has not ended for that yet.
    #[must_use]
    pub fn has_overflowed(&self) -> bool {
        self.has_overflowed.load(Ordering::Acquire)
    }

    /// Whether effects were lost since this was asked last.
    pub fn take_overflow(&self) -> bool {
        self.has_overflowed.load(Ordering::Acquire)
            && self.has_overflowed.swap(false, Ordering::AcqRel)
    }

    /// Whether the sockets of all replicas that get the stream have taken all of it.
    #[must_use]
    pub fn have_all(&self) -> bool {
        self.queued.load(Ordering::Acquire) == 0 && !self.is_behind.load(Ordering::Acquire)
    }

    /// Notes whether a replica has not taken all of the stream.
    pub fn set_behind(&self, is_behind: bool) {
        self.is_behind.store(is_behind, Ordering::Release);
    }

    /// How many replicas there are that say how far they are.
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

    /// Notes how many they are, and how many of them have all.
    pub fn set_followers(&self, count: usize, in_step: usize) {
        self.in_step.store(in_step, Ordering::Release);
        self.followers.store(count, Ordering::Release);
    }

    /// How many replicas get the stream and were heard lately (`min-replicas-max-lag`).
    #[must_use]
    pub fn good(&self) -> usize {
        self.good.load(Ordering::Relaxed)
    }

    /// Notes how many they are.
    pub fn set_good(&self, count: usize) {
        self.good.store(count, Ordering::Relaxed);
    }

    /// The stream, and the replicas in the order in which they came.
    #[must_use]
    pub fn all(&self) -> Arc<(Stream, Vec<Replica>)> {
        (*self.list.load()).clone()
    }

    /// Lets others know how the replicas do.
    pub fn publish(&self, stream: Stream, replicas: Vec<Replica>) {
        let all = Arc::new((stream, replicas));
        let _: Result<(), std::convert::Infallible> = self.list.update(|_| Ok(all.clone()));
    }
}
