//! Admission control: decides whether a write runs now, waits for memory or for space in the pool
//! (the shard's log file), or is refused.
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
//! - `maxmemory` refuses no replayed command (`RequestScope::Replayed`).
//! - A write is only refused if the shortage cannot resolve itself. Locked keys, a client pause, a
//!   pending fsync, a transaction that a crash could still roll back, a snapshot and evictable keys
//!   on other shards make it wait instead (`core::blocked::space`).

use eagle_resp::Args;
use eagle_shard::{
    error::Error,
    memory::free_space::WriteSize,
    spec::{CommandFlags, CommandSpec},
};

use crate::{
    core::{Core, call::NodeHandler, dispatch::context::RequestScope},
    origin::TurnTime,
    table::CommandRow,
};

impl Core {
    /// Frees space for a write of about `bytes` on this core's shard. Its *headroom* is the memory
    /// that the node may still use.
    ///
    /// # Errors
    /// The node exceeds `maxmemory`, and no shard can free anything, now or later.
    #[inline]
    pub(crate) fn admit_write(&mut self, bytes: usize, scope: RequestScope) -> Result<(), Error> {
        let is_unlimited = self.config.memory_limit() == 0 && !self.shard.must_evict_for_pool();
        if is_unlimited { Ok(()) } else { self.admit_within_limit(bytes, scope) }
    }

    fn admit_within_limit(&mut self, bytes: usize, scope: RequestScope) -> Result<(), Error> {
        self.refresh_headroom();
        if self.shard.can_admit_now() {
            return Ok(());
        }
        // The shard must not evict locked keys while it frees space.
        self.protect_locked_keys();
        let admitted = self.shard.admit_write(bytes);
        self.request_remote_eviction();
        if scope.is_replayed() { Ok(()) } else { admitted }
    }

    /// Checks `maxmemory` on the client's core, before the command is split across shards.
    pub(crate) fn admit_command(
        &mut self,
        spec: &CommandSpec,
        scope: RequestScope,
    ) -> Result<(), Error> {
        if spec.flags.contains(CommandFlags::DENYOOM) { self.admit_write(0, scope) } else { Ok(()) }
    }

    /// Checks `maxmemory` for a command that is queued between `MULTI` and `EXEC`.
    pub(crate) fn admit_queued(
        &mut self,
        row: &CommandRow,
        args: Args<'_>,
        scope: RequestScope,
    ) -> Result<(), Error> {
        match self.handler_of(row) {
            Some(NodeHandler::Script { source, .. }) => match self.admit_write(0, scope) {
                Err(error) if self.script_needs_memory(source, args) => Err(error),
                _ => Ok(()),
            },
            _ => self.admit_command(row.spec, scope),
        }
    }

    /// Whether lock requests must include the size of their transaction's writes.
    pub(crate) fn needs_write_estimates(&self) -> bool {
        !self.shard.config().is_memory_only || self.config.memory_limit() > 0
    }

    /// Admits this shard's part of a transaction just before its keys are locked. Returns whether
    /// it has to wait. A rejection is reported in the response to the lock request.
    pub(crate) fn waits_for_admission(
        &mut self,
        write_size: WriteSize,
        scope: RequestScope,
        now: TurnTime,
    ) -> bool {
        let mut is_refused = false;
        if write_size.grows_data {
            // A script that locks all shards may write its arguments to any of them.
            let shards = if write_size.is_estimate { usize::from(self.cores) } else { 1 };
            is_refused = self.admit_write(write_size.bytes / shards, scope).is_err();
            // `WATCH` and replicas must learn of evictions before the keys are locked.
            self.notify_auto_removals();
            if !is_refused && self.waits_for_memory(now) {
                return true;
            }
        }
        self.ongoing.write_stall.is_transaction_refused = is_refused && !write_size.is_estimate;
        !self.ongoing.write_stall.is_transaction_refused
            && self.waits_for_transaction_space(write_size, now)
    }
}
