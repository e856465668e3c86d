//! Admission: whether a write runs now, waits or is refused.
//!
//! ```text
//!  a single command ──────────┐                            ┌─ there is room ─▶ it runs
//!                             ├─▶ the shard makes room ────┼─ room will come ─▶ writers wait
//!  a request for write locks ─┘   (compaction, eviction)   └─ none can come ─▶ OOM
//! ```
//!
//! - A transaction (`EXEC`, a script, a command on several shards) is admitted by each of its
//!   shards, just before that locks its keys. Locked keys cannot be evicted, and pool space that is
//!   freed after its first record comes back only after its end. So it cannot make room later.
//! - A request that has waited, for locks or for room, is admitted when its turn comes.
//! - A transaction that has begun neither waits nor is refused for `maxmemory`, as in Redis. The
//!   next writers make up for its excess.
//! - Only what cannot change by itself is a reason to refuse. Locked keys, a pause, a sync, an
//!   unstable transaction, a snapshot and keys on other shards are reasons to wait
//!   (`core::blocked::space`).

use eagle_resp::Args;
use eagle_shard::{
    error::Error,
    memory::free_space::PartBytes,
    spec::{Flags, Spec},
};

use crate::{
    core::{Core, call::NodeRun},
    origin::Now,
    table::Row,
};

impl Core {
    /// Makes room for a write of about `bytes` on this core's shard.
    ///
    /// # Errors
    /// The node takes more than `maxmemory`, and no shard can free anything, now or later.
    #[inline]
    pub(crate) fn admit(&mut self, bytes: usize) -> Result<(), Error> {
        let is_unlimited = self.config.memory_limit() == 0 && !self.shard.evicts_for_pool();
        if is_unlimited { Ok(()) } else { self.admit_within_limit(bytes) }
    }

    fn admit_within_limit(&mut self, bytes: usize) -> Result<(), Error> {
        self.look_for_room();
        if self.shard.has_room() {
            return Ok(());
        }
        self.guard_locked();
        let admitted = self.shard.admit(bytes);
        self.note_need_for_others();
        admitted
    }

    /// Refuses a command on its client's core, before any shard has a part of it.
    pub(crate) fn admit_whole(&mut self, spec: &Spec) -> Result<(), Error> {
        if spec.flags.contains(Flags::DENYOOM) { self.admit(0) } else { Ok(()) }
    }

    /// Refuses a command between `MULTI` and `EXEC` that needs memory, if none can be freed.
    pub(crate) fn admit_queued(&mut self, row: &Row, args: Args<'_>) -> Result<(), Error> {
        match self.run_of(row) {
            Some(NodeRun::Script { source, .. }) => match self.admit(0) {
                Err(error) if self.declares_growth(source, args) => Err(error),
                _ => Ok(()),
            },
            _ => self.admit_whole(row.spec),
        }
    }

    /// Whether lock requests have to say what their transaction writes.
    pub(crate) fn admits_parts(&self) -> bool {
        !self.shard.config().in_place || self.config.memory_limit() > 0
    }

    /// Admits this shard's part of a transaction whose keys are free, and about to be locked.
    /// Returns whether it has to wait. If it is refused, the response to its lock request says so.
    pub(crate) fn waits_for_admission(&mut self, part: PartBytes, now: Now) -> bool {
        let mut is_refused = false;
        if part.grows {
            // A script that locks all shards writes its arguments to any of them.
            let shards = if part.is_guess { usize::from(self.cores) } else { 1 };
            is_refused = self.admit(part.bytes / shards).is_err();
            // `WATCH` and replicas must learn of evictions before the keys are locked.
            self.pass_losses_on();
            if !is_refused && self.waits_for_memory(now) {
                return true;
            }
        }
        self.ongoing.space.is_part_refused = is_refused && !part.is_guess;
        !self.ongoing.space.is_part_refused && self.waits_for_pool(part, now)
    }
}
