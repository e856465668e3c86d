//! Admission control: decides whether a write runs now, waits for memory or for space in the pool
//! (the shard's log file), or is refused: for those, for a failed disk, or for the server's role.
//!
//! ```text
//!  a single command ──────────┐                            ┌─ space available ─▶ it runs
//!                             ├─▶ the shard frees space ───┼─ space pending ───▶ writers wait
//!  a request for write locks ─┘   (compaction, eviction)   └─ nothing to free ─▶ OOM
//! ```
//!
//! - Each shard admits its part of a transaction (`EXEC`, a script, a multi-shard command) just
//!   before it locks the keys. Space cannot be freed later: locked keys cannot be evicted, and pool
//!   space freed after the transaction's first record is only reusable after it ends.
//! - A request that waited for locks or space is admitted when it is dequeued.
//! - As in Redis, `maxmemory` neither delays nor refuses a transaction that has started. The next
//!   writers compensate for the excess.
//! - `pool-size-max` is checked wherever `maxmemory` is. Disk space is checked for all writes
//!   ([`eagle_shard::memory::free_space`]).
//! - `maxmemory` refuses no replayed command (`RequestSource::Replayed`).
//! - A write is only refused if the shortage cannot resolve itself. Locked keys, a client pause, a
//!   pending fsync, a transaction that a crash could still roll back, a snapshot and evictable keys
//!   on other shards make it wait instead (`engine::write_stall`).

use eagle_shard::{
    error::{OUT_OF_MEMORY, POOL_FULL},
    memory::{
        free_space::SpaceVerdict,
        write_size::{SpaceClass, WriteSize},
    },
    spec::CommandFlags,
};

use crate::{
    engine::{
        ShardEngine,
        replication::StreamEvent,
        request::{RequestContext, RequestMeta, RequestScope, RequestSource},
    },
    origin::{ClientId, TurnTime},
};

/// No shorter write is refused for its size. A lower `maxmemory` leaves no room for keys anyway.
const OVERSIZED_BYTES_MIN: usize = 1 << 20;

/// The reply when a shard has no space for a transaction's markers. Compaction frees space soon.
const NO_SPACE_FOR_MARKERS: &str =
    "OOM command not allowed when the disk or 'pool-size-max' is full. Try again soon.";
/// The error for a write while there are fewer good replicas than `min-replicas-to-write`.
pub(crate) const NO_REPLICAS: &str = "NOREPLICAS Not enough good replicas to write.";
/// The reply to any first write of a script while a shard only admits removals.
pub(crate) const NO_SPACE_FOR_SCRIPTS: &str = "OOM command not allowed when the disk or \
                                               'pool-size-max' is full. Deletes work outside \
                                               scripts.";
/// The error for a write on a replica, also if the server became one while it waited.
pub(crate) const READ_ONLY_REPLICA: &str = "READONLY You can't write against a read only replica.";

/// Whether a command runs now.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Admission {
    Runs,
    /// It is retried when the shard's writers resume.
    Waits,
    Refused(&'static str),
}

impl ShardEngine {
    /// Decides whether a command runs on this shard, and frees memory for it.
    #[inline(always)]
    pub(crate) fn admit(&mut self, context: &RequestContext<'_>) -> Admission {
        let RequestMeta { spec, source, scope, .. } = context.meta;
        if let Some(reason) = self.storage_error()
            && (spec.writes() || self.read_durable_position(context).is_some())
        {
            return Admission::Refused(reason);
        }
        if spec.flags.contains(CommandFlags::DENYOOM) {
            match self.admit_write(context.args.bytes_len(), source) {
                _ if !scope.may_wait() => {}
                Err(error) => return Admission::Refused(error),
                Ok(()) if self.waits_for_memory(context.now) => return Admission::Waits,
                Ok(()) => {}
            }
        }
        if !(self.shard.is_space_low() && spec.writes() && scope.may_wait()) {
            return Admission::Runs;
        }
        // Its size only matters once a reservation fails, because it may store nothing.
        match self.admit_to_pool(WriteSize::short(SpaceClass::of(spec)), context.now) {
            SpaceVerdict::Runs => Admission::Runs,
            SpaceVerdict::Waits => Admission::Waits,
            SpaceVerdict::Refused => Admission::Refused(POOL_FULL),
        }
    }

    /// Frees space for a write of about `bytes` on this core's shard. Its *headroom* is the memory
    /// that the node may still use.
    ///
    /// # Errors
    /// The node exceeds `maxmemory` or `pool-size-max`, and no shard can free anything.
    #[inline]
    pub(crate) fn admit_write(
        &mut self,
        bytes: usize,
        source: RequestSource,
    ) -> Result<(), &'static str> {
        if self.shard.exceeds_pool_limit(bytes) {
            return Err(POOL_FULL);
        }
        let is_unlimited = self.config.memory_limit() == 0 && !self.shard.must_evict_for_pool();
        if is_unlimited { Ok(()) } else { self.admit_within_limit(bytes, source) }
    }

    fn admit_within_limit(
        &mut self,
        bytes: usize,
        source: RequestSource,
    ) -> Result<(), &'static str> {
        if self.exceeds_cache(bytes, source) {
            return Err(OUT_OF_MEMORY);
        }
        self.refresh_headroom();
        if self.shard.can_admit_now() {
            return Ok(());
        }
        // The shard must not evict locked keys while it frees space.
        self.protect_locked_keys();
        let admitted = self.shard.admit_write(bytes);
        self.request_remote_eviction();
        if source.is_replayed() { Ok(()) } else { admitted.or(Err(OUT_OF_MEMORY)) }
    }

    /// Whether a write is larger than `maxmemory`, so that it would evict all keys and then itself.
    pub(crate) fn exceeds_cache(&self, bytes: usize, source: RequestSource) -> bool {
        bytes > OVERSIZED_BYTES_MIN
            && (1..bytes as u64).contains(&self.config.memory_limit())
            && self.config.eviction().policy.is_some()
            && !self.config.tiering
            && !source.is_replayed()
    }

    /// Checks `maxmemory` on the client's core, before a command is queued or split across shards.
    #[inline]
    pub(crate) fn admit_command(
        &mut self,
        flags: CommandFlags,
        source: RequestSource,
        scope: RequestScope,
    ) -> Result<(), &'static str> {
        if flags.contains(CommandFlags::DENYOOM) && scope.may_wait() {
            self.admit_write(0, source)
        } else {
            Ok(())
        }
    }

    /// The same, also for its size, of which each shard only sees a part.
    #[inline]
    pub(crate) fn admit_whole(&mut self, context: &RequestContext<'_>) -> Result<(), &'static str> {
        let RequestMeta { spec, source, scope, .. } = context.meta;
        let is_limited = self.config.memory_limit() > 0
            && spec.flags.contains(CommandFlags::DENYOOM)
            && scope.may_wait();
        if is_limited && self.exceeds_cache(context.args.bytes_len(), source) {
            return Err(OUT_OF_MEMORY);
        }
        self.admit_command(spec.flags, source, scope)
    }

    /// Whether lock requests must include the size of their transaction's writes.
    pub(crate) fn needs_write_estimates(&self) -> bool {
        !self.shard.config().is_memory_only
            || self.config.memory_limit() > 0
            || self.config.pool_size_max > 0
    }

    /// Admits this shard's part of a transaction just before its keys are locked. Returns whether
    /// it has to wait. A rejection is reported in the response to the lock request.
    pub(crate) fn waits_for_admission(
        &mut self,
        write_size: WriteSize,
        source: RequestSource,
        now: TurnTime,
    ) -> bool {
        let mut refusal = None;
        if write_size.class == SpaceClass::Grows || write_size.is_estimate {
            // A script that locks all shards may write its arguments to any of them.
            let shards = if write_size.is_estimate { usize::from(self.cores) } else { 1 };
            refusal = self.admit_write(write_size.bytes / shards, source).err();
            // `WATCH` and replicas must learn of evictions before the keys are locked.
            if self.shard.has_changes() {
                self.collect_changes(None, None);
            }
            if refusal.is_none() && self.waits_for_memory(now) {
                return true;
            }
        }
        self.write_stall.transaction_refusal = refusal.filter(|_| !write_size.is_estimate);
        self.write_stall.transaction_refusal.is_none()
            && self.admit_to_pool(write_size, now) == SpaceVerdict::Waits
    }

    /// Handles a transaction that has begun and outgrown the disk. There is no undo, so the shard
    /// stops committing as after a disk error, and the next start drops the transaction.
    ///
    /// That is not worth it in a cache, which may lose any key, or for a replica, which syncs
    /// again. Persistent memory cannot withhold a commit. There only the command fails.
    #[cold]
    pub(crate) fn abort_if_out_of_space(&mut self, client: ClientId, context: &RequestContext<'_>) {
        if self.shard.take_shortage().is_none()
            || !context.meta.spec.writes()
            || !self.write_stall.must_finish(client)
            || self.shard.evicts_all_keys()
            || context.meta.source.is_replayed()
            || !self.gate.commits_need_file_io()
        {
            return;
        }
        tracing::error!(
            "A transaction or script has written more than the disk of core {} can hold. Writes \
             get MISCONF. Restart the server, which drops all of that transaction.",
            self.id.0
        );
        self.gate.fail();
        self.write_stall.aborted = Some(client);
        if self.replication.is_on() {
            self.replication.add(StreamEvent::TransactionAborted(client));
        }
    }

    /// Whether the commit of a client's open group needs this shard: it has written, or failed to.
    pub(crate) fn has_written_for(&self, client: ClientId) -> bool {
        self.shard.group_has_records() || self.write_stall.aborted == Some(client)
    }

    /// The error line for clients if storage cannot be written now.
    #[inline]
    pub(crate) fn storage_error(&self) -> Option<&'static str> {
        const FAILED: &str = "MISCONF The disk has reported an error. Writes, and reads of data \
                              that was not saved, are refused until the server is restarted. See \
                              its log.";
        const NO_SPACE: &str = "MISCONF The disk is full. Writes, and reads of data that was not \
                                saved, are refused until there is space.";
        const ABORTED: &str = "MISCONF A transaction did not fit on the disk. Writes, and reads of \
                               data that was not saved, are refused until the server is restarted.";
        match (self.gate.has_failed(), self.storage.is_disk_full) {
            (false, false) => None,
            (true, _) if self.write_stall.aborted.is_some() => Some(ABORTED),
            (true, _) => Some(FAILED),
            (false, true) => Some(NO_SPACE),
        }
    }

    /// Reserves log space when a command write-locks keys of this shard, and returns the error if
    /// it cannot write. The reservation lasts until the unlock, and covers the transaction's
    /// markers and its estimated writes. Otherwise one shard could refuse its part after others
    /// have done theirs.
    pub(crate) fn reserve_for_transaction(
        &mut self,
        estimate: Option<(ClientId, WriteSize)>,
    ) -> Option<&'static str> {
        let write_size = estimate.map_or_else(WriteSize::default, |(_, write_size)| write_size);
        let refusal = self.write_stall.transaction_refusal.filter(|_| write_size.bytes > 0);
        let refusal = refusal.or_else(|| self.space_error(write_size));
        let mut promised = 0;
        if let Some((client, _)) = estimate
            && write_size != WriteSize::default()
            && refusal.is_none()
        {
            self.write_stall.admitted.entry(client).or_default().add(write_size);
            promised = write_size.bytes;
        }
        let has_markers = self.shard.reserve_transaction(promised);
        self.storage_error().or(refusal).or((!has_markers).then_some(NO_SPACE_FOR_MARKERS))
    }

    /// The error if a transaction that does not wait any longer lacks disk space.
    pub(crate) fn space_error(&mut self, write: WriteSize) -> Option<&'static str> {
        if self.shard.has_space_for(write) {
            return None;
        }
        let stops_scripts =
            write.is_estimate && !self.shard.has_space_for(WriteSize::short(SpaceClass::MayGrow));
        Some(if stops_scripts { NO_SPACE_FOR_SCRIPTS } else { POOL_FULL })
    }

    /// Whether this server is a primary with fewer good replicas than `min-replicas-to-write`.
    #[inline]
    pub(crate) fn lacks_replicas(&self) -> bool {
        let replica = &self.config.replica;
        replica.min_replicas > 0
            && replica.primary.is_empty()
            && self.shared.replicas.good_count() < replica.min_replicas as usize
    }

    /// Whether this server is a replica that serves no data, because its link is down.
    #[inline]
    pub(crate) fn refuses_stale_data(&self) -> bool {
        let replica = &self.config.replica;
        !replica.serves_stale && !replica.primary.is_empty() && !self.shared.primary_link.is_up()
    }

    /// The error if the server's role or its replicas forbid commands with these flags.
    #[inline]
    pub(crate) fn role_error(&self, flags: CommandFlags) -> Option<&'static str> {
        let writes = flags.contains(CommandFlags::WRITE);
        let replica = &self.config.replica;
        if replica.is_primary() {
            return (writes && self.lacks_replicas()).then_some(NO_REPLICAS);
        }
        let is_stale = self.refuses_stale_data() && !flags.contains(CommandFlags::STALE);
        if replica.is_read_only && writes {
            return Some(READ_ONLY_REPLICA);
        }
        is_stale.then_some(
            "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.",
        )
    }

    /// Decides on the first write of a script, whose shards had this error when it began.
    pub(crate) fn admit_script_write(
        &self,
        (bytes, grows_data): (usize, bool),
        space_error: Option<&'static str>,
        source: RequestSource,
    ) -> Result<(), &'static str> {
        match space_error {
            _ if grows_data && self.exceeds_cache(bytes, source) => Err(OUT_OF_MEMORY),
            Some(line) if grows_data || line == NO_SPACE_FOR_SCRIPTS => Err(line),
            _ => Ok(()),
        }
    }
}
