//! The state of this node's replicas, as its cores and clients see it. The replication thread
//! writes it ([`crate::replication::primary`]).
//!
//! ```text
//!  a replica needs a full sync ─▶ it is requested ─▶ core 0 starts a snapshot ─▶ its number is published
//!  each core cuts for that number ─▶ from then on it propagates its changes
//! ```
//!
//! A snapshot's *cut* is the point in time that each shard fixes for it. In a cluster, a *group* is
//! a primary with its replicas, and replies wait until its *in-sync* replicas (those that have all
//! acknowledged writes) have the write.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU64, AtomicUsize, Ordering},
};

use crossbeam_utils::CachePadded;
use eagle_shard::slot::SlotBits;

use eagle_shard::rdb::RdbTarget;

use crate::{
    origin::CoreId, release::FeatureVersion, shared::published::RcuCell, topology::NodeId,
};

bitflags::bitflags! {
    /// The kinds of full sync snapshots: their contents and format.
    #[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
    pub struct SyncFormats: u16 {
        /// All keys, for a server that may not support field expiry.
        const NO_FIELD_EXPIRY = 1;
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
        /// The keys in which a former primary may differ.
        const REWIND = 1 << 6;
        /// All keys, through a socket to the backup. It is never combined with another kind.
        const STREAMED = 1 << 7;
        /// Added to a kind with all keys, if a stream needs another encoding for an older server.
        const OLD_LISTPACKS = 1 << 8;
        /// All keys, for Redis 8.8 and later.
        const REDIS_8_8 = 1 << 9;
    }
}

impl SyncFormats {
    /// The kinds that are identical as long as no field has an expiry.
    pub const PORTABLE: Self = Self::NO_FIELD_EXPIRY.union(Self::REDIS).union(Self::VALKEY);
    /// The kinds with all keys.
    pub const WITH_KEYS: Self = Self::PORTABLE.union(Self::REDIS_8_8);

    /// The server for which a file of these kinds is written, if that matters.
    pub(crate) fn target(self) -> Option<RdbTarget> {
        let newest = self.contains(Self::REDIS_8_8).then_some(RdbTarget::REDIS_8_8);
        newest.or(self.contains(Self::OLD_LISTPACKS).then_some(RdbTarget::OLDEST))
    }
}

/// The maximum stream bytes queued for the replication thread. Beyond that, replicas need a full
/// sync.
pub const QUEUED_BYTES_MAX: u64 = 256 << 20;

/// A replica of this node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplicaStatus {
    /// Its client ID.
    pub client: u64,
    /// Its node ID, if it is a member of the cluster or failover group.
    pub node: Option<NodeId>,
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
    pub acked_offset: Option<u64>,
    /// The replication offset that it has synced to its log, if it has one.
    pub synced_offset: Option<u64>,
    /// The bytes of the stream that count towards its output buffer limit.
    pub unsent_bytes: u64,
    /// When it last acknowledged, in Unix milliseconds.
    pub last_ack_ms: u64,
    /// The newest feature version that it supports, if it is an EagleDB.
    pub feature_version_max: Option<FeatureVersion>,
}

/// The state of this node's replication stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamStatus {
    /// The current replication offset.
    pub offset: u64,
    /// The size of the backlog for replicas that reconnect, in bytes.
    pub backlog_bytes: u64,
    /// Whether there is a stream.
    pub is_on: bool,
    /// Whether it carries this node's own changes, rather than the stream of its primary.
    pub carries_own_changes: bool,
}

/// The replica state that all threads share.
#[derive(Debug)]
pub struct ReplicaRegistry {
    /// Cores send their changes to the replication thread.
    is_streaming: AtomicBool,
    /// Cores propagate their changes without waiting for a snapshot's *cut* (its point in time).
    streams_without_cut: AtomicBool,
    is_full_sync_requested: AtomicBool,
    /// The kinds of snapshots to produce in the next full sync.
    sync_formats: AtomicU16,
    /// The slots that a slot migration's snapshot excludes.
    excluded_slots: RcuCell<Option<Arc<SlotBits>>>,
    /// The number of the snapshot for the full sync; 0 if there is none.
    sync_snapshot: AtomicU64,
    queued: CachePadded<AtomicU64>,
    /// The bytes that the thread holds back until their transactions end.
    buffered: AtomicU64,
    /// How many queued batches end a transaction.
    queued_ends: AtomicU64,
    /// The most bytes that the backlog has had in memory since the heap was last trimmed.
    backlog_peak: AtomicU64,
    offset: AtomicU64,
    /// The offset after the last command of the stream. Only acknowledgement requests follow it.
    last_command_offset: AtomicU64,
    /// How often waiting clients have got enough acknowledgements.
    satisfied_waits: AtomicU64,
    /// Changes were lost, so replicas need a full sync.
    has_overflowed: AtomicBool,
    /// A full sync was refused recently and this was logged, so further ones are not.
    pub has_logged_refusal: AtomicBool,
    has_had_redis: AtomicBool,
    good_count: AtomicUsize,
    has_unsent: AtomicBool,
    /// The replicas that send acknowledgements, and how many of them have all commands of the
    /// stream.
    acking_replicas: AtomicUsize,
    caught_up_count: AtomicUsize,
    /// A new number each time that cores are told to hold replies back for replicas; 0 if they need
    /// not. Cores echo it, to confirm that they have seen it.
    generation: AtomicU64,
    /// For each core, the last of its numbered batches of writes that all in-sync replicas have.
    acked_batch: Box<[AtomicU64]>,
    /// For each core, the last batch with a sync request that they have synced.
    synced_batch: Box<[AtomicU64]>,
    in_sync_count: AtomicUsize,
    /// A [`CopyState`].
    copy_state: AtomicU8,
    /// How often it has begun to refuse writes.
    refusals: AtomicU64,
    /// For each core, its [`RefusalStage::in_refusal`].
    refusal_stages: Box<[AtomicU64]>,
    list: RcuCell<Arc<(StreamStatus, Vec<ReplicaStatus>)>>,
    /// The number of full syncs, of accepted partial resyncs, and of refused ones.
    pub full_syncs: AtomicU64,
    /// See [`Self::full_syncs`].
    pub partial_resyncs: AtomicU64,
    /// See [`Self::full_syncs`].
    pub refused_resyncs: AtomicU64,
    /// The number of former primaries that got only their differing keys.
    pub rewinds: AtomicU64,
}

/// How the primary of a failover group treats writes, which depends on its replicas.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CopyState {
    /// As usual: a replica is in sync, or none is needed.
    #[default]
    Normal,
    /// Its only replica is out of sync, so it syncs each write.
    Syncing,
    /// None of several replicas is in sync, so it refuses them.
    Refusing,
}

/// How far a core has acted on [`CopyState::Refusing`]. No core begins a stage before all have
/// reached the previous one, because a client's write may run on any core.
#[derive(Clone, Copy, Debug)]
pub(crate) enum RefusalStage {
    /// It begins no further write.
    Refusing,
    /// It has closed each client whose write had begun. Once all have, nobody can get a reply that
    /// only one disk backs, so those writes need not wait any more.
    Closed,
}

impl RefusalStage {
    /// A number that orders the stages of all refusals.
    fn in_refusal(self, refusal: u64) -> u64 {
        refusal << 2 | self as u64
    }
}

impl Default for ReplicaRegistry {
    fn default() -> Self {
        Self {
            has_had_redis: AtomicBool::default(),
            is_streaming: AtomicBool::default(),
            streams_without_cut: AtomicBool::default(),
            is_full_sync_requested: AtomicBool::default(),
            sync_formats: AtomicU16::default(),
            excluded_slots: RcuCell::new(None),
            sync_snapshot: AtomicU64::default(),
            queued: CachePadded::default(),
            buffered: AtomicU64::default(),
            queued_ends: AtomicU64::default(),
            backlog_peak: AtomicU64::default(),
            offset: AtomicU64::default(),
            last_command_offset: AtomicU64::default(),
            satisfied_waits: AtomicU64::default(),
            has_overflowed: AtomicBool::default(),
            has_logged_refusal: AtomicBool::default(),
            good_count: AtomicUsize::default(),
            has_unsent: AtomicBool::default(),
            acking_replicas: AtomicUsize::default(),
            caught_up_count: AtomicUsize::default(),
            generation: AtomicU64::default(),
            acked_batch: Box::default(),
            synced_batch: Box::default(),
            in_sync_count: AtomicUsize::default(),
            copy_state: AtomicU8::default(),
            refusals: AtomicU64::default(),
            refusal_stages: Box::default(),
            list: RcuCell::new(Arc::default()),
            full_syncs: AtomicU64::default(),
            partial_resyncs: AtomicU64::default(),
            refused_resyncs: AtomicU64::default(),
            rewinds: AtomicU64::default(),
        }
    }
}

impl ReplicaRegistry {
    /// Whether a replica that may be a Redis has connected since the start. One that has left may
    /// resume from the backlog.
    pub(crate) fn has_had_redis(&self) -> bool {
        self.has_had_redis.load(Ordering::Acquire)
    }

    pub(crate) fn record_replica(&self, may_be_redis: bool) {
        self.has_had_redis.fetch_or(may_be_redis, Ordering::Release);
    }

    /// The state for a node with this many cores.
    #[must_use]
    pub fn new(cores: u16) -> Self {
        let zeros = || (0..cores).map(|_| AtomicU64::new(0)).collect();
        Self {
            acked_batch: zeros(),
            synced_batch: zeros(),
            refusal_stages: zeros(),
            ..Self::default()
        }
    }

    /// The generation in which replies started to wait for in-sync replicas; 0 if they do not wait.
    #[inline]
    #[must_use]
    pub fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    /// Makes replies wait from now on under this generation, or stops that with 0.
    pub fn set_generation(&self, generation: u64) {
        self.generation.store(generation, Ordering::Release);
    }

    /// The last batch of a core's stream that all in-sync replicas have.
    #[must_use]
    pub fn acked_batch(&self, core: CoreId) -> u64 {
        self.acked_batch
            .get(core.index())
            .map_or(0, |acked_batch| acked_batch.load(Ordering::Acquire))
    }

    /// Records that all in-sync replicas have a core's stream up to this batch.
    pub fn set_acked_batch(&self, core: CoreId, batch: u64) {
        if let Some(acked_batch) = self.acked_batch.get(core.index()) {
            acked_batch.fetch_max(batch, Ordering::AcqRel);
        }
    }

    /// The last batch of a core's stream whose sync request all in-sync replicas have served.
    #[must_use]
    pub fn synced_batch(&self, core: CoreId) -> u64 {
        self.synced_batch.get(core.index()).map_or(0, |batch| batch.load(Ordering::Acquire))
    }

    /// Records that all in-sync replicas have synced a core's stream up to this batch.
    pub fn set_synced_batch(&self, core: CoreId, batch: u64) {
        if let Some(synced_batch) = self.synced_batch.get(core.index()) {
            synced_batch.fetch_max(batch, Ordering::AcqRel);
        }
    }

    /// How many cores there are.
    #[must_use]
    pub fn cores(&self) -> usize {
        self.acked_batch.len()
    }

    /// Read it after [`Self::acked_batch`], which it qualifies.
    #[inline]
    #[must_use]
    pub fn copy_state(&self) -> CopyState {
        match self.copy_state.load(Ordering::Acquire) {
            0 => CopyState::Normal,
            1 => CopyState::Syncing,
            _ => CopyState::Refusing,
        }
    }

    /// Returns whether it has changed.
    pub(crate) fn set_copy_state(&self, state: CopyState) -> bool {
        let has_changed = self.copy_state() != state;
        if has_changed {
            self.refusals.fetch_add(u64::from(state == CopyState::Refusing), Ordering::SeqCst);
            self.copy_state.store(state as u8, Ordering::Release);
        }
        has_changed
    }

    /// The number of the last refusal. A late core may never have seen the one before it end.
    pub(crate) fn refusal(&self) -> u64 {
        self.refusals.load(Ordering::SeqCst)
    }

    /// Whether all cores have reached this stage of a refusal.
    pub(crate) fn is_refusal_at(&self, refusal: u64, stage: RefusalStage) -> bool {
        self.refusal_stages.iter().all(|it| it.load(Ordering::SeqCst) >= stage.in_refusal(refusal))
    }

    pub(crate) fn set_refusal_stage(&self, core: CoreId, refusal: u64, stage: RefusalStage) {
        if let Some(own) = self.refusal_stages.get(core.index()) {
            own.store(stage.in_refusal(refusal), Ordering::SeqCst);
        }
    }

    /// How many replicas are in sync, if the node is the primary of a group.
    #[must_use]
    pub fn in_sync_count(&self) -> usize {
        self.in_sync_count.load(Ordering::Relaxed)
    }

    /// Sets the number of in-sync replicas.
    pub fn set_in_sync(&self, count: usize) {
        self.in_sync_count.store(count, Ordering::Relaxed);
    }

    /// Whether cores propagate their changes, once they have made the cut for a full sync.
    #[must_use]
    pub fn is_streaming(&self) -> bool {
        self.is_streaming.load(Ordering::Acquire)
    }

    /// Turns the propagation of changes on or off.
    pub fn set_streaming(&self, on: bool) {
        self.is_streaming.store(on, Ordering::Release);
    }

    /// Whether cores propagate their changes without waiting for a snapshot cut.
    #[must_use]
    pub fn streams_without_cut(&self) -> bool {
        self.streams_without_cut.load(Ordering::Acquire)
    }

    /// Makes cores propagate their changes from their next event loop turn on, or only after the
    /// next cut. Data that does not change meanwhile needs no full sync.
    pub fn set_streams_without_cut(&self, without_cut: bool) {
        self.streams_without_cut.store(without_cut, Ordering::Release);
        if without_cut {
            self.set_streaming(true);
        }
    }

    /// Sets the kinds of snapshots for the next full sync, and the slots that a migration's
    /// snapshot excludes.
    pub fn set_sync_formats(&self, formats: SyncFormats, excluded_slots: Option<&Arc<SlotBits>>) {
        let _: Result<(), std::convert::Infallible> =
            self.excluded_slots.update(|_| Ok(excluded_slots.cloned()));
        self.sync_formats.store(formats.bits(), Ordering::Release);
    }

    /// See [`Self::set_sync_formats`].
    #[must_use]
    pub fn sync_formats(&self) -> SyncFormats {
        SyncFormats::from_bits_truncate(self.sync_formats.load(Ordering::Acquire))
    }

    /// The slots that a slot migration's snapshot excludes.
    #[must_use]
    pub fn excluded_slots(&self) -> Option<Arc<SlotBits>> {
        self.excluded_slots.load().clone()
    }

    /// Requests a snapshot for a full sync.
    pub fn request_full_sync(&self) {
        self.set_streaming(true);
        self.is_full_sync_requested.store(true, Ordering::Release);
    }

    /// Whether a snapshot for a full sync should start.
    #[must_use]
    pub fn is_full_sync_requested(&self) -> bool {
        self.is_full_sync_requested.load(Ordering::Acquire)
    }

    /// Records the number of the requested snapshot.
    pub fn begin_full_sync(&self, number: u64) {
        self.sync_snapshot.store(number, Ordering::Release);
        self.is_full_sync_requested.store(false, Ordering::Release);
    }

    /// Whether the snapshot with this number is for a full sync.
    #[must_use]
    pub fn is_full_sync_snapshot(&self, number: u64) -> bool {
        number > 0 && self.sync_snapshot.load(Ordering::Acquire) == number
    }

    /// Accounts for stream bytes sent to the replication thread. Returns false if there are too
    /// many, in which case they must not be sent.
    pub fn queue(&self, bytes: u64, ends_transaction: bool) -> bool {
        let fits = self.queued.fetch_add(bytes, Ordering::AcqRel) + bytes <= QUEUED_BYTES_MAX;
        if !fits {
            self.queued.fetch_sub(bytes, Ordering::AcqRel);
            self.has_overflowed.store(true, Ordering::Release);
        } else if ends_transaction {
            self.queued_ends.fetch_add(1, Ordering::AcqRel);
        }
        fits
    }

    /// Records that the stream ends at `offset`, and its last command at `written`. Unfinished
    /// transactions have `buffered` bytes.
    pub fn set_offset(&self, offset: u64, written: u64, buffered: u64) {
        self.offset.store(offset, Ordering::Release);
        self.last_command_offset.store(written, Ordering::Release);
        self.buffered.store(buffered, Ordering::Release);
    }

    /// Undoes [`Self::queue`], once the offset includes the batch.
    pub fn unqueue(&self, bytes: u64, ends_transaction: bool) {
        if ends_transaction {
            self.queued_ends.fetch_sub(1, Ordering::AcqRel);
        }
        self.queued.fetch_sub(bytes, Ordering::AcqRel);
    }

    /// The bytes of transactions whose end the thread has not seen.
    pub(crate) fn buffered_bytes(&self) -> u64 {
        self.buffered.load(Ordering::Acquire)
    }

    /// The bytes that the cores have queued for the stream.
    pub(crate) fn queued_bytes(&self) -> u64 {
        self.queued.load(Ordering::Relaxed)
    }

    /// The memory that the stream occupies, in bytes.
    pub(crate) fn stream_memory_bytes(&self) -> u64 {
        self.queued_bytes() + self.backlog_peak()
    }

    /// The most bytes that the backlog has had in memory since the heap was last trimmed.
    pub(crate) fn backlog_peak(&self) -> u64 {
        self.backlog_peak.load(Ordering::Relaxed)
    }

    /// Sets [`Self::backlog_peak`].
    pub(crate) fn set_backlog_peak(&self, bytes: u64) {
        self.backlog_peak.store(bytes, Ordering::Relaxed);
    }

    /// The bytes that may be acknowledged, and are not in the stream yet. That includes buffered
    /// ones while the end of a transaction is queued, which has no bytes of its own.
    fn pending_bytes(&self) -> u64 {
        let queued = self.queued.load(Ordering::Acquire);
        let has_ended = self.queued_ends.load(Ordering::Acquire) > 0;
        queued + if has_ended { self.buffered_bytes() } else { 0 }
    }

    /// The end of the stream: `master_repl_offset`. It includes pending bytes, so it is then beyond
    /// every replica. A replica that equals it therefore has all writes acknowledged before. That
    /// does not hold for an older value, because pending bytes lack their `MULTI` and `SELECT`.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.pending_bytes() + self.offset.load(Ordering::Acquire)
    }

    /// How many replicas have acknowledged all commands of the stream. None has while bytes are
    /// pending.
    #[must_use]
    pub fn acked_count(&self, requires_sync: bool) -> usize {
        if self.pending_bytes() > 0 {
            return 0;
        }
        let written = self.last_command_offset.load(Ordering::Acquire);
        let acked_at = |replica: &&ReplicaStatus| {
            if requires_sync { replica.synced_offset } else { replica.acked_offset }
        };
        let online = |replica: &&ReplicaStatus| replica.state == "online";
        let all = self.status();
        let online = all.1.iter().filter(online);
        online
            .filter(|replica| acked_at(replica).is_some_and(|acked_at| acked_at >= written))
            .count()
    }

    /// How often waiting clients have got enough acknowledgements. If this has not changed, a core
    /// need not check its waits.
    #[must_use]
    pub fn satisfied_waits(&self) -> u64 {
        self.satisfied_waits.load(Ordering::Acquire)
    }

    /// Signals that some waiting clients now have enough acknowledgements.
    pub fn signal_satisfied_waits(&self) {
        self.satisfied_waits.fetch_add(1, Ordering::AcqRel);
    }

    /// Records a change that the stream cannot express, so that replicas need a full sync.
    pub fn force_full_sync(&self) {
        if self.is_streaming() {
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
    pub fn is_stream_sent(&self) -> bool {
        self.queued.load(Ordering::Acquire) == 0 && !self.has_unsent.load(Ordering::Acquire)
    }

    /// Records whether any replica's socket has not accepted the whole stream.
    pub fn set_has_unsent(&self, has_unsent: bool) {
        self.has_unsent.store(has_unsent, Ordering::Release);
    }

    /// How many replicas send acknowledgements.
    #[must_use]
    pub fn acking_replicas(&self) -> usize {
        self.acking_replicas.load(Ordering::Acquire)
    }

    /// How many of them have acknowledged all commands of the stream.
    #[must_use]
    pub fn caught_up_count(&self) -> usize {
        self.caught_up_count.load(Ordering::Acquire)
    }

    /// Whether all of them have acknowledged everything that was written so far.
    #[must_use]
    pub fn are_all_caught_up(&self) -> bool {
        self.pending_bytes() == 0 && self.caught_up_count() >= self.acking_replicas()
    }

    /// Sets how many replicas send acknowledgements, and how many of them have caught up.
    pub fn set_acking_replicas(&self, count: usize, caught_up_count: usize) {
        self.caught_up_count.store(caught_up_count, Ordering::Release);
        self.acking_replicas.store(count, Ordering::Release);
    }

    /// How many streaming replicas were heard from recently (`min-replicas-max-lag`).
    #[must_use]
    pub fn good_count(&self) -> usize {
        self.good_count.load(Ordering::Relaxed)
    }

    /// Sets the number of good replicas.
    pub fn set_good_count(&self, count: usize) {
        self.good_count.store(count, Ordering::Relaxed);
    }

    /// The stream's state, and the replicas in the order in which they attached.
    #[must_use]
    pub fn status(&self) -> Arc<(StreamStatus, Vec<ReplicaStatus>)> {
        (*self.list.load()).clone()
    }

    /// The output buffer of the slowest replica. The other replicas share its bytes.
    pub(crate) fn unsent_bytes_max(&self) -> u64 {
        self.status().1.iter().map(|replica| replica.unsent_bytes).max().unwrap_or(0)
    }

    /// Publishes the state of the stream and the replicas.
    pub fn publish(&self, stream: StreamStatus, replicas: Vec<ReplicaStatus>) {
        let all = Arc::new((stream, replicas));
        let _: Result<(), std::convert::Infallible> = self.list.update(|_| Ok(all.clone()));
    }
}
