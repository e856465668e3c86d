//! The shard: one core's keys, with their log and the index of each database.
//!
//! [`Shard::execute`] is the only entry point for commands. The runtime calls [`Shard::commit`]
//! once per batch and [`Shard::run_background`] when it has time. The API for handlers (`find`,
//! `put_string`, `remove`, ...) is in [`crate::keyspace`], [`crate::value`] and related modules.
//!
//! Invariant between commands: every index entry points at a live record of its key, and every live
//! record is referenced by an entry, a collection, a large string, the patch table or the lazy-free
//! queue. The log's count of live bytes must agree, which [`Shard::check`] verifies.
//!
//! The *log* holds all data as appended records, and is allocated in fixed-size *extents*. A *pool*
//! is the log's file. A *tombstone* is a record of a deletion. A small collection is *packed* into
//! one record, and a *patch* is a record of later changes to such a *base*. A large collection has
//! a *head* record with its key, and many *element* records; a large string has a head and
//! *chunks*. A *checkpoint* saves the index, so that a restart need not read the whole log.

mod exec_options;

pub use self::exec_options::ExecOptions;

use std::{
    cell::RefCell,
    collections::HashMap,
    sync::{Arc, atomic::AtomicU64},
};

use eagle_pmem::{
    DeferredCommit, Log, LogCheckError, LogCommit, LogPosition, MapMode, PoolError, PoolOffset,
    Record, RecoveryReport, SlotMap,
};

use crate::{
    FormatLimit,
    background::{AgingPass, TaskScheduler},
    call::{Call, DbId, KeyRef, RunningCommand, UnixMs},
    dash::{DashCursor, HashedKey, IndexEntry, LookupHint},
    error::Error,
    keyspace::{
        Database, change::ChangeList, change_counter::ChangeCounter, databases::DatabaseList,
        export::PendingImport, flush::LazyFreeQueue, offset_of, relations::RelationIndex,
    },
    memory::{
        evict::KeyEvictor, expire::ExpirySweeper, free_space::SpaceAccount, limit::MemoryLimit,
    },
    offload::{BufferedWrite, SliceLimits},
    persistence::{
        checkpoint::CheckpointJob,
        compact::LogCompactor,
        damage::DamageState,
        recovery::ProtectedKeys,
        replay::{LogReplay, OrphanSearch, log_config},
        scrub::LogScrubber,
        snapshot::SnapshotCut,
        tombstones::PendingTombstone,
    },
    search::LocalIndexes,
    slot::{SlotBits, SlotId},
    spec::{CommandRunner, ShardHandler},
    tiering::{PendingScans, walker::ColdWalker},
    value::{
        EncodingLimits, ValueType,
        collection::timed::FieldExpirySchedule,
        defaults::ValueDefaults,
        derived::DerivedCache,
        elements::CollectionTable,
        incoming::IncomingString,
        is_collection_head,
        large::LargeStrings,
        large_collection_id,
        packed::PackedEditor,
        patch::{PatchBuilder, PatchTable},
        stream::{DeliveryIndex, StreamId},
    },
};

/// The configuration of a shard.
#[derive(Clone, Debug)]
pub struct ShardConfig {
    /// Its number, below `shard_count`.
    pub index: u16,
    /// How many shards the node has.
    pub shard_count: u16,
    /// The assignment of slots to shards.
    pub slot_map: SlotMap,
    /// Seed of the hashes of keys, the same for all shards of a node.
    pub seed: u64,
    /// How many databases clients may select, at least 1.
    pub databases: u16,
    /// Size of an extent of the log in bytes: a power of two, 256 KiB at least.
    pub extent_size: usize,
    /// The most memory that records may take, in bytes.
    pub capacity_max: u64,
    /// Whether the log is only in memory and is never recovered. Records may then be overwritten in
    /// place, and deletes need no tombstone.
    pub is_memory_only: bool,
    /// The newest pool format that it may write.
    pub format_limit: FormatLimit,
    /// The longest string, in bytes (`proto-max-bulk-len`).
    pub string_len_max: usize,
    /// Whether the log may use transparent huge pages. They make random access to 100 MB of records
    /// cheaper, but the first touch of a page blocks the core for 0.1 ms, and for up to 8 ms on a
    /// virtual machine whose host has to find the memory.
    pub huge_pages: bool,
    /// Minimum growth step of the pool file, in bytes.
    pub growth_bytes_min: u64,
    /// Size limits for packed (single-record) collections.
    pub packed_limits: EncodingLimits,
    /// The longest sparse HyperLogLog, in bytes (`hll-sparse-max-bytes`).
    pub hll_sparse_bytes_max: usize,
    /// A random ID that tells this pool's data from that of any other pool.
    pub pool_id: u64,
    /// How the pool file is mapped, if there is one.
    pub map_mode: MapMode,
}

impl ShardConfig {
    fn rng(&self) -> fastrand::Rng {
        fastrand::Rng::with_seed(self.seed ^ u64::from(self.index))
    }
}

impl Default for ShardConfig {
    /// The only shard of a node, volatile, with up to 64 GiB of records and the limits of Redis.
    fn default() -> Self {
        Self {
            index: 0,
            shard_count: 1,
            slot_map: SlotMap::Modulo,
            seed: 0,
            databases: 16,
            extent_size: 8 << 20,
            capacity_max: 64 << 30,
            is_memory_only: true,
            format_limit: FormatLimit::default(),
            string_len_max: 512 << 20,
            huge_pages: false,
            growth_bytes_min: eagle_pmem::GROWTH_BYTES_MIN,
            packed_limits: EncodingLimits::default(),
            hll_sparse_bytes_max: 3000,
            pool_id: 1,
            map_mode: MapMode::Auto,
        }
    }
}

/// A shard's counters since its creation or `CONFIG RESETSTAT`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardStats {
    /// Commands executed.
    pub commands: u64,
    /// Write commands started.
    pub writes: u64,
    /// Read lookups that found a key.
    pub hits: u64,
    /// Read lookups that found none.
    pub misses: u64,
    /// Keys that expired.
    pub expired: u64,
    /// Hash fields that expired.
    pub expired_fields: u64,
    /// Keys evicted.
    pub evicted: u64,
    /// Records that compaction moved.
    pub moved_records: u64,
    /// Bytes that compaction moved.
    pub moved_bytes: u64,
    /// Patches (delta records) written for packed collections and for chunks of large strings.
    pub patches: u64,
    /// Packed collections and chunks that were rewritten with their patch merged in.
    pub merged_patches: u64,
    /// Bytes of replies and exports, by which tests bound work. Only debug builds count all.
    pub output_bytes: u64,
    /// Commands that ran on another thread.
    pub thread_commands: u64,
    /// The records that they read there, in debug builds.
    pub thread_reads: u64,
    /// The bytes of their replies and temporary records, likewise.
    pub thread_bytes: u64,
}

/// A shard's key counts and memory usage. Cheap to compute.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardUsage {
    /// Keys in all databases.
    pub keys: usize,
    /// Keys with an expiry in all databases.
    pub expires: usize,
    /// Memory of the index in bytes.
    pub index_bytes: usize,
    /// Memory in bytes of other structures: the element tables of collections, the chunk tables of
    /// large strings, and the patch table.
    pub other_bytes: usize,
    /// All that counts towards the limit on memory, in bytes ([`Shard::memory_bytes`]).
    pub memory: u64,
    /// Extents in use, in bytes.
    pub log_bytes: u64,
    /// Free extents that keep their pages to be used again, in bytes.
    pub log_free_bytes: u64,
    /// Live records, in bytes.
    pub log_live_bytes: u64,
    /// What counts towards `pool-size-max`: those, and the unusable ends of extents.
    pub log_data_bytes: u64,
    /// Dead records, in bytes.
    pub log_dead_bytes: u64,
    /// The tombstones among the live records, in bytes.
    pub log_tombstone_bytes: u64,
    /// The limit on `log_bytes`.
    pub log_bytes_max: u64,
}

/// One core's keys.
pub struct Shard {
    pub(crate) config: ShardConfig,
    pub(crate) log: Log,
    pub(crate) databases: DatabaseList,
    pub(crate) large_strings: LargeStrings,
    pub(crate) collections: CollectionTable,
    pub(crate) patches: PatchTable,
    /// Large values that are being copied in slices, and have no key yet.
    pub(crate) pending_imports: Vec<PendingImport>,
    /// A string, received in pieces, that the next command stores.
    pub(crate) incoming_string: Option<IncomingString>,
    /// The highest id allocated for a collection, large string or patch base.
    pub(crate) collection_id_max: u64,
    /// Scratch buffers for changing packed collections.
    pub(crate) packed_editor: PackedEditor,
    pub(crate) patch_builder: PatchBuilder,
    pub(crate) lazy_free: LazyFreeQueue,
    /// The expiry schedule of hash fields.
    pub(crate) field_expiries: FieldExpirySchedule,
    /// The streams with idempotent IDs, by when the first expires.
    pub(crate) producer_expiries: FieldExpirySchedule,
    pub(crate) pending_tombstone: PendingTombstone,
    pub(crate) compactor: LogCompactor,
    pub(crate) expiry_sweeper: ExpirySweeper,
    pub(crate) access_aging: AgingPass,
    pub(crate) scheduler: TaskScheduler,
    pub(crate) memory_limit: MemoryLimit,
    pub(crate) changes: ChangeList,
    /// Which keys have changed lately.
    pub change_counter: ChangeCounter,
    pub(crate) evictor: KeyEvictor,
    /// Search indexes.
    pub(crate) search: LocalIndexes,
    pub(crate) relations: RelationIndex,
    /// The record of the last database swap, with a persistent log.
    pub(crate) swap_record: Option<PoolOffset>,
    /// A copy of that record's key, which is needed also while the record is only on the disk.
    pub(crate) replica_mark: Vec<u8>,
    /// The time of the last command or background slice.
    pub(crate) now: UnixMs,
    /// The clock for idle times. It never goes back: neither when the wall clock is set back, nor
    /// in a script, where `now` is the script's start time.
    pub(crate) idle_clock: UnixMs,
    /// How far it is ahead of `now`, in milliseconds; wraps around.
    pub(crate) idle_clock_ahead_ms: u64,
    /// Randomness for `SRANDMEMBER` and similar commands, seeded from the configuration.
    pub(crate) rng: fastrand::Rng,
    /// The same for `RANDOMKEY`, whose pick other commands must not change while it waits for the
    /// disk.
    pub(crate) random_key_rng: fastrand::Rng,
    /// The slot whose keys were last requested, and where that scan ended.
    pub(crate) last_slot_scan: Option<(SlotId, DashCursor)>,
    error_line: String,
    /// The recovery in progress, and the report of the last one.
    pub(crate) replay: Option<Box<LogReplay>>,
    pub(crate) recovery_report: RecoveryReport,
    /// Whether it was recovered from a checkpoint.
    pub(crate) was_restored_from_checkpoint: bool,
    /// The checkpoint in progress.
    pub(crate) checkpoint_job: Option<Box<CheckpointJob>>,
    /// The job that serializes the index for the snapshot in progress, and the shard's state at the
    /// snapshot's point in time (its *cut*), which the snapshot's reader gets first.
    pub(crate) snapshot_job: Option<Box<CheckpointJob>>,
    pub(crate) snapshot_cut: Option<Box<SnapshotCut>>,
    pub(crate) snapshot_number: u64,
    pub(crate) checkpoint_number: u32,
    /// Whether a checkpoint should start as soon as possible.
    pub(crate) checkpoint_requested: bool,
    pub(crate) incomplete_key_records: Vec<PoolOffset>,
    /// The search for values without a key that the recovery has left to background work.
    pub(crate) orphan_search: Option<Box<OrphanSearch>>,
    pub(crate) scrubber: LogScrubber,
    pub(crate) damage: DamageState,
    pub(crate) walker: ColdWalker,
    /// Keys whose values a crash may roll back.
    pub(crate) eviction_exempt_keys: ProtectedKeys,
    /// Slots whose keys are stored here but belong to another shard: see
    /// [`Shard::set_foreign_slots`].
    pub(crate) foreign_slots: Option<Arc<SlotBits>>,
    /// The options of the current command.
    pub(crate) exec_options: ExecOptions,
    pub(crate) expired_keys: crate::keyspace::expired::ExpiredKeys,
    /// Whether an atomic group of changes is in progress.
    pub(crate) is_in_atomic_group: bool,
    pub(crate) space: SpaceAccount,
    /// From which size commands are sliced.
    pub slice_limits: SliceLimits,
    /// Set if the last command is to be offloaded.
    pub(crate) wants_offload: bool,
    /// Set in the temporary shard of an offloaded command.
    pub(crate) buffered_write: Option<Box<BufferedWrite>>,
    /// Bytes of documents that commands have processed.
    pub(crate) document_bytes_processed: AtomicU64,
    /// The blocking timeout that [`Shard::execute_with`] will return for the current command.
    pub(crate) block_timeout: Option<u64>,
    /// The hashes of all keys of the current command, if the caller has prefetched their records.
    pub prefetched_keys: Vec<HashedKey>,
    /// Stream entries that the last command trimmed, if they are not just the first ones, or that
    /// are no longer pending.
    pub(crate) removed_stream_ids: Vec<StreamId>,
    /// The parameters of values that are created without them.
    pub(crate) value_defaults: ValueDefaults,
    /// The oldest pending entries of large streams.
    pub(crate) delivery_index: RefCell<DeliveryIndex>,
    pub(crate) derived_forms: RefCell<DerivedCache>,
    /// The progress of commands that read many keys from the disk.
    pub(crate) pending_scans: RefCell<PendingScans>,
    /// Whether active expiry is enabled.
    pub active_expire: bool,
    /// Whether keys may be evicted.
    pub eviction_enabled: bool,
    /// Whether it copies another server's data ([`Shard::set_replica`]).
    pub(crate) is_replica: bool,
    /// Counters; the owner may reset them.
    pub stats: ShardStats,
}

impl Shard {
    /// An empty shard.
    ///
    /// # Errors
    /// The log cannot be created: the extent size or capacity is invalid, or the address space
    /// cannot be reserved.
    pub fn new(config: ShardConfig) -> Result<Self, PoolError> {
        let log = Log::anonymous(log_config(&config))?;
        Ok(Self::with_log(config, log))
    }

    /// Creates a shard with an empty index on a log.
    pub(crate) fn with_log(config: ShardConfig, log: Log) -> Self {
        Self {
            log,
            databases: DatabaseList::new(config.databases),
            large_strings: LargeStrings::default(),
            collections: CollectionTable::default(),
            patches: PatchTable::new(config.seed),
            pending_imports: Vec::new(),
            incoming_string: None,
            collection_id_max: 0,
            packed_editor: PackedEditor::default(),
            patch_builder: PatchBuilder::default(),
            lazy_free: LazyFreeQueue::default(),
            field_expiries: FieldExpirySchedule::default(),
            producer_expiries: FieldExpirySchedule::default(),
            pending_tombstone: PendingTombstone::default(),
            compactor: LogCompactor::default(),
            expiry_sweeper: ExpirySweeper::default(),
            access_aging: AgingPass::default(),
            scheduler: TaskScheduler::default(),
            memory_limit: MemoryLimit::default(),
            changes: ChangeList::default(),
            change_counter: ChangeCounter::new(config.shard_count > 1),
            evictor: KeyEvictor::default(),
            search: LocalIndexes::default(),
            relations: RelationIndex::default(),
            swap_record: None,
            replica_mark: Vec::new(),
            now: UnixMs(0),
            idle_clock: UnixMs(0),
            idle_clock_ahead_ms: 0,
            random_key_rng: fastrand::Rng::with_seed(!config.rng().get_seed()),
            rng: config.rng(),
            last_slot_scan: None,
            error_line: String::new(),
            exec_options: ExecOptions::default(),
            expired_keys: Default::default(),
            is_in_atomic_group: false,
            space: SpaceAccount::default(),
            slice_limits: SliceLimits::of_server(),
            wants_offload: false,
            buffered_write: None,
            document_bytes_processed: AtomicU64::new(0),
            block_timeout: None,
            prefetched_keys: Vec::new(),
            removed_stream_ids: Vec::new(),
            value_defaults: ValueDefaults::STANDARD,
            derived_forms: RefCell::default(),
            delivery_index: RefCell::default(),
            pending_scans: RefCell::default(),
            active_expire: true,
            eviction_enabled: true,
            is_replica: false,
            stats: ShardStats::default(),
            replay: None,
            recovery_report: RecoveryReport::default(),
            was_restored_from_checkpoint: false,
            checkpoint_job: None,
            snapshot_job: None,
            snapshot_cut: None,
            snapshot_number: 0,
            checkpoint_number: 0,
            checkpoint_requested: false,
            incomplete_key_records: Vec::new(),
            orphan_search: None,
            scrubber: LogScrubber::default(),
            damage: DamageState::default(),
            walker: ColdWalker::default(),
            eviction_exempt_keys: ProtectedKeys::default(),
            foreign_slots: None,
            config,
        }
    }

    /// A key with its slot and hash under the shard's seed.
    #[inline]
    pub fn key<'a>(&self, bytes: &'a [u8]) -> KeyRef<'a> {
        KeyRef { bytes, hashed: hash_key(self.config.seed, bytes) }
    }

    /// The shard's configuration.
    #[must_use]
    pub fn config(&self) -> &ShardConfig {
        &self.config
    }

    /// Calibrates the monotonic clock: it reads `monotonic` when the wall clock reads `now`.
    #[inline]
    pub fn set_monotonic_time(&mut self, now: UnixMs, monotonic: UnixMs) {
        self.idle_clock_ahead_ms = monotonic.0.wrapping_sub(now.0);
    }

    /// Sets the current time. The idle clock follows a jump back only if it exceeds a minute.
    #[inline]
    pub(crate) fn set_time(&mut self, now: UnixMs) {
        const BACK_MS_MAX: u64 = 60_000;
        self.now = now;
        let clock = UnixMs(now.0.wrapping_add(self.idle_clock_ahead_ms));
        if clock > self.idle_clock || self.idle_clock.0 - clock.0 > BACK_MS_MAX {
            self.idle_clock = clock;
        }
    }

    /// Like [`Shard::execute_with`], with default options.
    ///
    /// # Panics
    /// In the same cases.
    pub fn execute(&mut self, call: &mut Call<'_>) -> Option<u64> {
        self.execute_with(call, ExecOptions::default())
    }

    /// Executes a shard command and writes exactly one reply, which is an error if it fails. If a
    /// blocking command found no data, returns its timeout in milliseconds, 0 for none
    /// ([`crate::command::blocking`]).
    ///
    /// # Panics
    /// If the command table says that the node runs it, or its handler fails after starting a
    /// reply.
    #[inline]
    pub fn execute_with(&mut self, call: &mut Call<'_>, exec_options: ExecOptions) -> Option<u64> {
        let _running = RunningCommand::enter(call.spec);
        let CommandRunner::Shard(run) = call.spec.run else {
            panic!("{} is not a shard command", call.spec.name)
        };
        self.set_time(call.now);
        self.stats.commands += 1;
        let begin = call.reply.out.len();
        self.relations.has_followed_link = false;
        self.exec_options = exec_options;
        self.log.set_checks_reads(true);
        let done = match self.may_be_long(call.spec, call.args.len()) {
            true => self.run_unless_long(call, run),
            false => self.run_handler(call, run),
        };
        self.log.set_checks_reads(false);
        self.exec_options = exec_options;
        if call.spec.writes() {
            self.publish_large_change();
        }
        if let Err(error) = done {
            assert_eq!(
                call.reply.out.len(),
                begin,
                "{} failed after it began its reply",
                call.spec.name
            );
            self.note_failure(&error);
            self.wants_offload &= error == Error::Offload;
            self.error_line.clear();
            error.write(&mut self.error_line);
            call.reply.error_line(&self.error_line);
        }
        if cfg!(debug_assertions) {
            self.stats.output_bytes += (call.reply.out.len() - begin) as u64;
        }
        self.block_timeout.take()
    }

    #[inline(always)]
    pub(crate) fn run_handler(
        &mut self,
        call: &mut Call<'_>,
        run: ShardHandler,
    ) -> Result<(), Error> {
        if self.log.has_cold_data() {
            self.run_verified(call, |shard, call| {
                shard.reserve_before_run(call).and_then(|()| run(shard, call))
            })
        } else {
            self.reserve_before_run(call).and_then(|()| run(self, call))
        }
    }

    /// Reserves space for the command's appends before it changes anything. A read is never
    /// rejected: without space for a tombstone it hides expired keys but does not remove them.
    #[inline(always)]
    pub(crate) fn reserve_before_run(&mut self, call: &Call<'_>) -> Result<(), Error> {
        if call.spec.writes() {
            self.stats.writes += 1;
            self.protect_sources(call);
            return self.reserve_for_command(call);
        }
        self.exec_options.removes_expired = self.exec_options.removes_expired
            && (self.config.is_memory_only || self.tombstones_fit(call));
        Ok(())
    }

    /// First stage of a prefetching lookup: finds the key's bucket and prefetches its fingerprints.
    /// Changes nothing. Leave some tens of nanoseconds between the stages.
    #[inline]
    pub fn prefetch_bucket(&self, db: DbId, hashed: HashedKey) -> LookupHint {
        self.change_counter.prefetch(hashed.hash.raw());
        self.databases[usize::from(db.0)].key_index.locate(hashed)
    }

    /// Second stage: prefetches the entries whose fingerprints match.
    #[inline]
    pub fn prefetch_entries(&self, db: DbId, at: LookupHint) {
        self.databases[usize::from(db.0)].key_index.prefetch_entries(at);
    }

    /// Third stage: prefetches the record that is most likely the key's. Returns its entry if the
    /// value may have further records ([`Self::prefetch_patches`]).
    #[inline]
    pub fn prefetch_record(&self, db: DbId, at: LookupHint) -> Option<IndexEntry> {
        let entry = self.databases[usize::from(db.0)].key_index.likely_match(at)?;
        self.log.prefetch_with_value(offset_of(entry));
        self.log.prefetch_dead_bitmap(offset_of(entry));
        (entry.tag() != ValueType::String.number()).then_some(entry)
    }

    /// The same for a record that will not be replaced.
    #[inline]
    pub fn prefetch_record_for_read(&self, db: DbId, at: LookupHint) {
        if let Some(entry) = self.databases[usize::from(db.0)].key_index.likely_match(at) {
            self.log.prefetch_with_value(offset_of(entry));
        }
    }

    /// Closes the log records since the last commit as one batch. Returns the data to make durable,
    /// and the position that its replies must wait for.
    pub fn commit(&mut self) -> LogCommit<'_> {
        if self.space.is_low {
            self.update_free_space();
        }
        self.databases.sample_sizes();
        self.store_size_hint();
        self.log.commit()
    }

    /// The same for a caller that writes several commits at once ([`Log::commit_without_write`],
    /// [`Shard::begin_write`]). With `use_stage`, the batch is copied to the *stage* if it fits: a
    /// memory-mapped file in which it survives a process crash until it is written.
    pub fn commit_without_write(&mut self, use_stage: bool) -> DeferredCommit {
        if self.space.is_low {
            self.update_free_space();
        }
        self.databases.sample_sizes();
        self.log.commit_without_write(use_stage)
    }

    /// The log's position, including uncommitted changes.
    #[inline]
    pub fn log_position(&self) -> LogPosition {
        self.log.position()
    }

    /// The position that the next commit would reach ([`Log::next_commit_position`]).
    #[inline]
    #[must_use]
    pub fn next_commit_position(&self) -> LogPosition {
        self.log.next_commit_position()
    }

    /// The shard's key counts and memory usage.
    #[must_use]
    pub fn usage(&self) -> ShardUsage {
        let log = self.log.usage();
        let sum = |of: fn(&Database) -> usize| self.databases.iter().map(of).sum::<usize>();
        ShardUsage {
            keys: sum(|database| database.key_index.len()),
            expires: sum(|database| database.expiring_keys),
            index_bytes: self.index_bytes(),
            other_bytes: self.other_bytes(),
            memory: self.memory_bytes(),
            log_bytes: log.bytes,
            log_free_bytes: log.extents_free_resident as u64 * self.config.extent_size as u64,
            log_live_bytes: log.bytes_live,
            log_data_bytes: self.log.data_bytes(),
            log_dead_bytes: log.bytes_dead,
            log_tombstone_bytes: log.bytes_tombstones,
            log_bytes_max: self.log_bytes_max(),
        }
    }

    /// Gradually returns unneeded memory to the OS, including free extents kept for reuse.
    pub fn start_memory_purge(&mut self) {
        self.log.start_memory_purge();
    }

    /// Memory of a database's index in bytes.
    #[must_use]
    pub fn db_index_bytes(&self, db: DbId) -> usize {
        self.databases[usize::from(db.0)].key_index.bytes()
    }

    /// Memory of the index in bytes, including flushed tables.
    pub(crate) fn index_bytes(&self) -> usize {
        self.databases.index_bytes() + self.lazy_free.bytes()
    }

    /// Memory of structures other than the index and the log, in bytes.
    pub(crate) fn other_bytes(&self) -> usize {
        self.large_strings.bytes()
            + self.collections.bytes()
            + self.patches.bytes()
            + self.search.bytes()
            + self.relations.labels.bytes
            + self.field_expiries.bytes()
            + self.producer_expiries.bytes()
    }

    /// Sets whether the shard copies another server's data, which raises its limits on space.
    pub fn set_replica(&mut self, is_replica: bool) {
        self.is_replica = is_replica;
    }

    /// The length up to which the current command may grow a string, in bytes.
    pub(crate) fn string_len_max(&self) -> usize {
        if self.exec_options.ignores_limits {
            u32::MAX as usize
        } else {
            self.config.string_len_max
        }
    }

    /// Changes the maximum string length, in bytes. Existing longer strings stay.
    pub fn set_string_len_max(&mut self, bytes: usize) {
        self.config.string_len_max = bytes;
    }

    /// Changes the size limits for packed collections. Existing ones stay packed until they change.
    pub fn set_packed_limits(&mut self, limits: EncodingLimits) {
        self.config.packed_limits = limits;
    }

    /// Sets how long a sparse HyperLogLog may be, from the next change on.
    pub fn set_hll_sparse_bytes_max(&mut self, bytes_max: usize) {
        self.config.hll_sparse_bytes_max = bytes_max;
    }

    /// Changes the parameters of values that are created without them. Existing values keep theirs.
    pub fn set_value_defaults(&mut self, defaults: ValueDefaults) {
        self.value_defaults = defaults;
        self.report_unknown_links();
    }

    /// The number of records that the patch table has for a key's record.
    fn level_count(&self, record: Record<'_>) -> usize {
        self.patches.levels_of(&self.log, record).iter_from(0).count()
    }

    /// Verifies all records against all accounting, for tests and the scrubber.
    ///
    /// # Errors
    /// The first inconsistency in the log.
    ///
    /// # Panics
    /// If two entries point at one record, or an entry at another key's; if a large collection has
    /// no head record (with its key) or no elements.
    pub fn check(&self) -> Result<(), LogCheckError> {
        let mut alive = HashMap::new();
        let mut add = |offset: PoolOffset, owner: &'static str| {
            let before = alive.insert(offset, owner);
            assert_eq!(before, None, "two owners of one record, the second a {owner}");
        };
        let (mut heads, mut patched, mut strings) = (0, 0, 0);
        for database in self.databases.iter() {
            let mut expires = 0;
            for (pos, entry) in database.key_index.iter() {
                let record = self.log.read(offset_of(entry));
                let key = self.key(record.key());
                let found = database
                    .key_index
                    .find(key.hashed, |other| other == database.key_index.entry(pos));
                assert_eq!(found, Some(pos), "an entry is found by its record's key");
                assert_eq!(
                    (record.db(), record.expiry().is_some()),
                    (database.stored_db, entry.has_expiry())
                );
                expires += usize::from(entry.has_expiry());
                if is_collection_head(record) {
                    let id = record.id().expect("a head carries an id");
                    assert!(self.collections.get(id).len() > 0, "a collection is never empty");
                    assert!(self.collections.get(id).has_exact_weights(&self.log));
                    heads += 1;
                } else if ValueType::from_entry(&self.log, entry) == ValueType::LargeString {
                    strings += 1;
                    assert!(
                        self.config.is_memory_only || self.large_strings.is_intact(record),
                        "a string matches its chunks"
                    );
                } else {
                    assert!(
                        self.patches.matches_base(&self.log, record),
                        "patches match their base"
                    );
                    patched += self.level_count(record);
                }
                add(offset_of(entry), "key");
            }
            assert_eq!(expires, database.expiring_keys, "keys with expiry are counted");
            database.flush_record.into_iter().for_each(|offset| add(offset, "flush mark"));
        }
        self.swap_record.into_iter().for_each(|offset| add(offset, "swap mark"));
        self.incomplete_key_records().for_each(|offset| add(offset, "head of a lost key"));
        self.large_strings.records().for_each(|offset| add(offset, "chunk"));
        self.collections.offsets(&self.log).into_iter().for_each(|offset| add(offset, "element"));
        self.patches.offsets().for_each(|offset| add(offset, "patch"));
        self.lazy_free.offsets().for_each(|offset| {
            let record = self.log.read(offset);
            // The elements of a head that a checkpoint listed as dead are already dead.
            heads += usize::from(
                large_collection_id(record).is_some_and(|id| self.collections.find(id).is_some()),
            );
            patched += self.level_count(record);
            strings += usize::from(self.large_strings.has_head(record));
            add(offset, "flushed record");
        });
        let collections = heads + self.pending_imports.iter().filter(|it| !it.is_string).count();
        if !self.is_searching_orphans() {
            assert_eq!(collections, self.collections.len(), "each collection has or gets one head");
            assert_eq!(patched, self.patches.len(), "each patch has one base");
        }
        assert_eq!(strings, self.large_strings.head_count(), "each large string has one head");
        self.tombstones().for_each(|offset| add(offset, "tombstone"));
        self.log.check(|offset| alive.contains_key(&offset))
    }
}

/// Hashes a key under a node's seed, as its shards and its router both need it.
#[inline]
#[must_use]
pub fn hash_key(seed: u64, bytes: &[u8]) -> HashedKey {
    HashedKey::of_key(seed, bytes)
}
