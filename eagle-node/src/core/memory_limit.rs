//! A core's memory accounting, and its part in enforcing the node's `maxmemory`.
//!
//! While there is a limit, a core publishes its usage to the node's budget at the end of each turn,
//! and gives its shard the remaining headroom. Because the core may have slept, it rereads the
//! budget before a turn's first allocating command, and before background eviction.
//!
//! The program's own memory also counts, up to 1% of the limit. Unexecuted requests and unread
//! replies do not: they have a separate limit ([`crate::core::connection::client_eviction`]), so no
//! client can cause the eviction of other clients' keys.
//!
//! Each core only evicts keys of its own shard. To move memory to the shards that need it, cores
//! compare their eviction counts ten times a second. A core that has evicted less than its share,
//! in proportion to its memory, evicts some more. If the limit was lowered, all cores shrink
//! together instead ([`crate::shared::budget`]). After a FLUSHALL no core evicts newer keys,
//! although the flushed memory takes some time to be freed.
//!
//! [`crate::core::admission`] decides whether a write runs, waits or is refused.

use eagle_resp::{Args, Protocol};
use eagle_shard::{Reclaimable, Room, call::DbId};

use crate::{
    core::{
        Core,
        connection::Session,
        rpc::message::{RequestId, RequestKind},
        transaction::fan_out::node_context,
    },
    origin::{ConnId, CoreId, Now},
    shared::budget::MemoryPart,
    table,
};

/// A core's memory accounting for `maxmemory`.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    /// Sessions and their buffers, in bytes.
    clients: u64,
    /// The usage that this core last published to the node's budget.
    told: MemoryPart,
    /// The eviction counts of this core and of all cores, at the last comparison.
    evicted: u64,
    evicted_by_all: u64,
    /// Whether the shard's headroom was refreshed in this turn.
    fresh: bool,
    /// The last shrink round that this core has taken part in.
    shrinking: u16,
    /// This core's memory target for that round.
    bytes_max: u64,
    /// This core has not reached its target yet.
    shrinks: bool,
    /// A writer in this turn needs other shards to evict.
    wakes_others: bool,
    /// A writer has needed that since the last comparison of evictions.
    has_needed_others: bool,
}

/// All cores shrink together when the excess is more than the limit divided by this.
const EXCESS_PART: u64 = 128;

impl Memory {
    /// Updates the accounting for a session's current memory.
    pub(crate) fn note(&mut self, session: &mut Session) {
        // Bytes in the log are accounted for by the shard.
        let memory = session.memory() - session.bytes_in_log();
        self.clients += memory as u64;
        self.clients -= std::mem::replace(&mut session.memory_noted, memory) as u64;
    }

    /// Removes a closing session from the accounting.
    pub(crate) fn forget(&mut self, session: &Session) {
        self.clients -= session.memory_noted as u64;
    }
}

impl Core {
    /// Bytes used by sessions and their buffers as of the last turn, and by the tracking table. The
    /// first core also adds the running commands and cursors of all cores.
    pub fn clients_bytes(&self) -> u64 {
        let commands = if self.id.0 == 0 { self.shared.command_memory.bytes() } else { 0 };
        self.metrics.memory.clients + (self.ongoing.tracked.bytes() + commands) as u64
    }

    /// The session memory that counts towards `maxmemory`, in bytes: their state, but not their
    /// buffers.
    pub fn sessions_bytes(&self) -> u64 {
        (self.sessions.open * size_of::<Session>()) as u64
    }

    /// Publishes this core's usage to the budget, and gives the shard the node's headroom.
    pub(crate) fn measure_memory(&mut self) {
        if self.config.memory_limit() == 0 {
            return self.shard.set_room(None);
        }
        if self.ongoing.locks.is_empty() {
            self.shard.unguard();
        }
        let limit = self.shared.limit_of_data(self.config.memory_limit());
        let reclaimable = self.shard.reclaimable(limit);
        let part = MemoryPart {
            bytes: self.shard.memory() + self.sessions_bytes(),
            awaited: self.shard.awaited_bytes(),
            can_make_room: self.shard.can_make_room(),
            // A draining core does no background work.
            reclaimable: match self.draining {
                true => reclaimable.min(Reclaimable::Later),
                false => reclaimable,
            },
            is_sweeping: self.shard.is_sweeping_flushed(),
        };
        if part != self.metrics.memory.told {
            self.shared
                .budget
                .replace(std::mem::replace(&mut self.metrics.memory.told, part), part);
        }
        let budget = &self.shared.budget;
        // Exclude this shard's pending frees, which the shard itself knows best.
        let bytes = limit as i64 - budget.used() as i64 + budget.awaited_beside(part) as i64;
        let (elsewhere, is_swept) = (budget.relief_beside(part), budget.is_swept());
        let others = budget.reclaimable_beside(part);
        let spare = self.shrink(part, limit, bytes + part.awaited as i64);
        self.shard.set_room(Some(Room { limit, bytes, elsewhere, others, is_swept, spare }));
    }

    /// Takes part in a shrink round if `left` shows that `limit` is exceeded. Returns how many more
    /// bytes this core may use meanwhile.
    fn shrink(&mut self, part: MemoryPart, limit: u64, left: i64) -> Option<i64> {
        let (budget, memory) = (&self.shared.budget, &mut self.metrics.memory);
        let is_much = left < -((limit / EXCESS_PART) as i64);
        if is_much && part.can_make_room && !memory.shrinks && self.cores > 1 {
            budget.shrink(self.cores, limit.saturating_add_signed(-left), limit);
        }
        let (shrinking, bytes) = (budget.shrinking(), part.bytes - part.awaited);
        if shrinking.number != memory.shrinking {
            (memory.shrinking, memory.shrinks) = (shrinking.number, true);
            memory.bytes_max = shrinking.kept_of(bytes);
        }
        if memory.shrinks {
            // These evictions must not make other cores evict more.
            memory.evicted = self.shard.stats.evicted;
            let is_done = left >= 0 || bytes <= memory.bytes_max;
            if is_done || !part.can_make_room || self.shard.defers_eviction() {
                memory.shrinks = false;
                budget.has_shrunk();
            }
        }
        let spare = memory.bytes_max as i64 - part.bytes as i64;
        (left < 0 && shrinking.goes_on(self.cores)).then_some(spare)
    }

    /// Updates the memory accounting at the end of a turn.
    pub(crate) fn end_of_turn_memory(&mut self, now: Now) {
        self.measure_memory();
        self.metrics.memory.fresh = false;
        self.shared
            .budget
            .note_excess(self.shared.limit_of_data(self.config.memory_limit()), now.mono_us);
        self.background_due |= self.shard.wants_room();
        if std::mem::take(&mut self.metrics.memory.wakes_others) {
            self.wake_other_cores(now);
        }
    }

    /// Records whether other shards have to evict for this shard's writers.
    pub(crate) fn note_need_for_others(&mut self) {
        if self.shard.needs_other_shards() {
            let memory = &mut self.metrics.memory;
            (memory.wakes_others, memory.has_needed_others) = (true, true);
        }
    }

    /// Makes all other cores check the budget. An idle core would only do so at its next tick.
    #[cold]
    fn wake_other_cores(&mut self, now: Now) {
        if self.draining || !self.shared.budget.begin_reclaim(now.mono_us) {
            return;
        }
        let (own, conn) = (self.id, ConnId { index: 0, generation: 0 });
        let args = Args::new(&[], &[]);
        let context = node_context(table::named("ping"), args, DbId(0), Protocol::Resp2);
        for core in (0..self.cores).map(CoreId).filter(|core| *core != own) {
            let request_id = RequestId::Reply { conn, request: 0 };
            self.send_request(core, request_id, conn, RequestKind::Reclaim, &context);
        }
    }

    /// Makes this core evict its share of all evictions, in proportion to its memory.
    pub(crate) fn share_evictions(&mut self) {
        let own = self.shard.stats.evicted;
        let evicted = own.saturating_sub(self.metrics.memory.evicted);
        self.metrics.memory.evicted = own;
        let budget = &self.shared.budget;
        let all = budget.add_evicted(evicted);
        let lately = all - std::mem::replace(&mut self.metrics.memory.evicted_by_all, all);
        let part = u128::from(lately) * u128::from(self.metrics.memory.told.bytes)
            / u128::from(budget.used().max(1));
        // A shard that is growing towards its share owes nothing for the evictions that it caused.
        let is_growing = std::mem::take(&mut self.metrics.memory.has_needed_others);
        let owed = if is_growing { 0 } else { (part as u64).saturating_sub(evicted) };
        self.shard.owe_evictions(owed);
    }

    /// Rereads the budget once per turn before memory is needed: other cores may have allocated or
    /// freed a lot while this one slept.
    pub(crate) fn look_for_room(&mut self) {
        if self.config.memory_limit() > 0
            && !std::mem::replace(&mut self.metrics.memory.fresh, true)
        {
            self.measure_memory();
        }
    }
}
