//! Admission control: decides whether a write runs now, waits for memory or for space in the pool
//! (the shard's log file), or is refused: for those, for a failed disk, or for the server's role.
//!
//! ```text
//!  a single command ──────────┐                            ┌─ space available ─▶ it runs
//!                             ├─▶ the shard frees space ───┼─ space pending ───▶ writers wait
//!  a part of a transaction ───┘   (compaction, eviction)   └─ nothing to free ─▶ OOM
//! ```
//!
//! - Each shard admits its part of a transaction (`EXEC`, a script, a multi-shard command) when
//!   that begins (`engine::lifecycle`). Space cannot be freed later: locked keys cannot be evicted,
//!   and pool space freed after the transaction's first record is only reusable after it ends.
//! - A request that waited for locks or space is admitted when it is dequeued.
//! - As in Redis, `maxmemory` neither delays nor refuses a transaction that has started. The next
//!   writers compensate for the excess.
//! - `pool-size-max` and the cgroup's memory limit are checked wherever `maxmemory` is. Disk space
//!   is checked for all writes ([`eagle_shard::memory::free_space`]).
//! - `maxmemory` refuses no replayed command (`RequestSource::Replayed`).
//! - A write is only refused if the shortage cannot resolve itself. Locked keys, a client pause, a
//!   pending fsync, a transaction that a crash could still roll back, a snapshot and evictable keys
//!   on other shards make it wait instead (`engine::write_stall`).

use std::sync::atomic::Ordering;

use eagle_shard::{
    error::OUT_OF_MEMORY,
    memory::{
        admission::{Admission, WriteRefusal},
        write_size::{SpaceClass, WriteSize},
    },
    spec::CommandFlags,
};

use crate::{
    engine::{
        ShardEngine,
        request::{RequestContext, RequestMeta, RequestScope, RequestSource},
    },
    shared::replication::replicas::CopyState,
};

/// No shorter write is refused for its size. A lower `maxmemory` leaves no room for keys anyway.
const OVERSIZED_BYTES_MIN: usize = 1 << 20;

/// The error for a write while there are fewer good replicas than `min-replicas-to-write`.
const NO_REPLICAS: &str = "NOREPLICAS Not enough good replicas to write.";
const NO_SECOND_COPY: &str = "NOREPLICAS No replica is in sync, so only one disk would have this \
                              write. Repair a replica, or set 'single-copy-writes yes'";
const FOLLOWS_SOURCE: &str =
    "READONLY This group follows another server. Send REPLICAOF TAKE OVER to replace that";
/// The error for a write on a replica, also if the server became one while it waited.
pub(crate) const READ_ONLY_REPLICA: &str = WriteRefusal::Replica.line();

impl ShardEngine {
    /// Decides whether a command runs on this shard, and frees memory for it.
    #[inline(always)]
    pub(crate) fn admit(&mut self, context: &RequestContext<'_>) -> Admission {
        let RequestMeta { spec, source, scope, .. } = context.meta;
        if let Some(reason) = self.storage_refusal()
            && (spec.writes() || self.read_durable_position(context).is_some())
            // Such a pool still works, and its last snapshot must have whole transactions.
            && (reason != WriteRefusal::PoolUnlinked || spec.writes() && scope.may_wait())
            // The failed write is retried, so a transaction would commit without the refused part.
            && (reason != WriteRefusal::DiskFull || !context.meta.is_needed_by_transaction())
        {
            self.transactions.has_refused_write |= self.gate.has_failed()
                && (spec.writes() || context.meta.is_needed_by_transaction());
            if self.gate.has_failed() && context.meta.is_needed_by_transaction() {
                self.shared.integrity.has_partial_transaction.store(true, Ordering::Release);
            }
            return Admission::Refused(reason);
        }
        // The role may have changed while it waited, or was on its way here. No replica would get
        // the write, and nothing would hold its reply back.
        let replica = &self.config.replica;
        if spec.writes()
            && !replica.primary.is_empty()
            && replica.is_read_only
            && scope.may_wait()
            && !source.is_replayed()
        {
            return Admission::Refused(WriteRefusal::Replica);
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
        self.admit_to_pool(WriteSize::short(SpaceClass::of(spec)), context.now)
    }

    /// Whether a failed disk has refused a read without which an `EXEC` or a script loses writes.
    #[inline]
    pub(crate) fn has_refused_read_of_transaction(&self, context: &RequestContext<'_>) -> bool {
        let meta = &context.meta;
        self.gate.has_failed()
            && meta.scope == RequestScope::Transaction
            && !meta.spec.writes()
            && meta.is_needed_by_transaction()
            && self.read_durable_position(context).is_some()
    }

    /// The limit that refuses a client's write of about `bytes` without trying to free anything.
    #[inline]
    pub(crate) fn fixed_refusal(&self, bytes: usize) -> Option<WriteRefusal> {
        match self.shard.needs_wide_ids() {
            true => Some(WriteRefusal::Ids),
            false => self.fills_cgroup(bytes).then_some(WriteRefusal::Cgroup),
        }
    }

    /// Frees space for a write of about `bytes` on this core's shard. Its *headroom* is the memory
    /// that the node may still use.
    ///
    /// # Errors
    /// The node exceeds one of its limits, and no shard can free anything.
    #[inline]
    pub(crate) fn admit_write(
        &mut self,
        bytes: usize,
        source: RequestSource,
    ) -> Result<(), WriteRefusal> {
        if self.shard.exceeds_pool_limit(bytes) {
            return Err(WriteRefusal::Space);
        }
        if self.fixed_refusal(bytes).is_some() && !source.is_replayed() {
            // Keys may have been deleted since.
            self.update_memory_pressure();
            self.fixed_refusal(bytes).map_or(Ok(()), Err)?;
        }
        let is_unlimited = self.config.memory_limit() == 0
            && !self.shard.must_evict_for_pool()
            && !self.shard.is_index_full();
        if is_unlimited { Ok(()) } else { self.admit_within_limit(bytes, source) }
    }

    fn admit_within_limit(
        &mut self,
        bytes: usize,
        source: RequestSource,
    ) -> Result<(), WriteRefusal> {
        if self.exceeds_cache(bytes, source) {
            return Err(WriteRefusal::Memory);
        }
        self.refresh_headroom();
        if self.shard.can_admit_now() {
            return Ok(());
        }
        // The shard must not evict locked keys while it frees space.
        self.protect_locked_keys();
        let admitted = self.run_removals(|shard| shard.admit_write(bytes));
        self.request_remote_eviction();
        if source.is_replayed() { Ok(()) } else { admitted.or(Err(WriteRefusal::Memory)) }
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
            self.admit_write(0, source).map_err(WriteRefusal::line)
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

    /// The error line for clients if storage cannot be written now.
    #[inline]
    pub(crate) fn storage_error(&self) -> Option<&'static str> {
        self.storage_refusal().map(WriteRefusal::line)
    }

    #[inline]
    pub(super) fn storage_refusal(&self) -> Option<WriteRefusal> {
        match (self.gate.has_failed(), self.storage.is_disk_full) {
            (false, false) => {
                // A replica that refused its stream would stop serving reads. In a group it must
                // refuse, or it would count as a copy.
                let is_refused = self.storage.has_unlinked_pool
                    && (self.config.replica.primary.is_empty()
                        || self.config.cluster.has_control_plane());
                is_refused.then_some(WriteRefusal::PoolUnlinked)
            }
            (true, _) if self.transactions.aborted.is_some() => Some(WriteRefusal::Aborted),
            (true, _) => Some(WriteRefusal::DiskError),
            (false, true) => Some(WriteRefusal::DiskFull),
        }
    }

    /// The error if this server is a primary that accepts no writes from clients now.
    #[inline]
    pub(crate) fn primary_refusal(&self) -> Option<&'static str> {
        let replica = &self.config.replica;
        if !replica.primary.is_empty() {
            None
        } else if replica.min_replicas > 0
            && self.shared.replicas.good_count() < replica.min_replicas as usize
        {
            Some(NO_REPLICAS)
        } else if self.copy_state == CopyState::Refusing {
            Some(NO_SECOND_COPY)
        } else {
            (!replica.source.is_empty()).then_some(FOLLOWS_SOURCE)
        }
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
            return if writes { self.primary_refusal() } else { None };
        }
        let is_stale = self.refuses_stale_data() && !flags.contains(CommandFlags::STALE);
        if replica.is_read_only && writes {
            return Some(READ_ONLY_REPLICA);
        }
        is_stale.then_some(
            "MASTERDOWN Link with MASTER is down and replica-serve-stale-data is set to 'no'.",
        )
    }
}
