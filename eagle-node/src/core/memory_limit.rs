//! The memory that a core takes, and the memory limit of the node (`maxmemory`).
//!
//! At the end of a turn, while there is a limit, a core adds its memory to the node's budget and
//! gives its shard the room that is left. It looks at the budget again before the first command of
//! a turn that may take memory, and before it evicts by itself, because it may have slept.
//!
//! Memory of the program itself counts too, up to a hundredth of the limit. Unexecuted requests and
//! unread replies do not: they have a limit of their own
//! ([`crate::core::connection::client_eviction`]), so no client drives out the keys of others.
//!
//! Each core evicts keys of its own shard only. So that memory goes to the shards that need it,
//! cores compare ten times a second how many keys were evicted. A core that has evicted less than
//! its part, by the memory that it takes, evicts some more. If the limit was lowered, all cores
//! shrink together instead ([`crate::shared::budget`]). After a FLUSHALL no core evicts newer keys,
//! though it takes some time until the flushed memory is free.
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

/// A core's memory, as it counts towards the limit.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    /// Sessions and their buffers, in bytes.
    clients: u64,
    /// The part that the node's budget last got from this core.
    told: MemoryPart,
    /// Keys evicted, by this core and by all, when they were last compared.
    evicted: u64,
    evicted_by_all: u64,
    /// Whether the shard has learned in this turn how much room is left.
    fresh: bool,
    /// The last shrinking of all cores that this one has taken part in.
    shrinking: u16,
    /// What this core may take until it has ended.
    bytes_max: u64,
    /// This core has still to do its part.
    shrinks: bool,
    /// A writer of this turn needs other shards to evict.
    wakes_others: bool,
    /// One did since evictions were last compared.
    has_needed_others: bool,
}

/// The part of the limit by which it must be exceeded for all cores to shrink together.
const EXCESS_PART: u64 = 128;

impl Memory {
    /// Notes what a session takes now.
    pub(crate) fn note(&mut self, session: &mut Session) {
        // Memory in the log is counted there.
        let memory = session.memory() - session.bytes_in_log();
        self.clients += memory as u64;
        self.clients -= std::mem::replace(&mut session.memory_noted, memory) as u64;
    }

    /// Removes a session that ends.
    pub(crate) fn forget(&mut self, session: &Session) {
        self.clients -= session.memory_noted as u64;
    }
}

impl Core {
    /// Memory of sessions and their buffers in bytes, as of the end of the last turn, and of the
    /// table of tracked keys. The first core adds the commands in progress and cursors of all.
    pub fn clients_bytes(&self) -> u64 {
        let commands = if self.id.0 == 0 { self.shared.command_memory.bytes() } else { 0 };
        self.metrics.memory.clients + (self.ongoing.tracked.bytes() + commands) as u64
    }

    /// The part of the sessions' memory that counts towards the limit of the node, in bytes: their
    /// state, not their buffers.
    pub fn sessions_bytes(&self) -> u64 {
        (self.sessions.open * size_of::<Session>()) as u64
    }

    /// Adds this core's memory to the budget, and gives the shard the room that the node has.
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
            // A core that drains does no background work.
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
        // The shard itself knows best how much memory it will free.
        let bytes = limit as i64 - budget.used() as i64 + budget.awaited_beside(part) as i64;
        let (elsewhere, is_swept) = (budget.relief_beside(part), budget.is_swept());
        let others = budget.reclaimable_beside(part);
        let spare = self.shrink(part, limit, bytes + part.awaited as i64);
        self.shard.set_room(Some(Room { limit, bytes, elsewhere, others, is_swept, spare }));
    }

    /// Takes part in the shrinking of all cores, if `left` says that more is taken than `limit`
    /// allows. Returns how many bytes this core may take more meanwhile.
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
            // Evictions for this are no reason for other cores to evict more.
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

    /// Ends a turn.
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

    /// Notes whether other shards have to evict for the writers of this one.
    pub(crate) fn note_need_for_others(&mut self) {
        if self.shard.needs_other_shards() {
            let memory = &mut self.metrics.memory;
            (memory.wakes_others, memory.has_needed_others) = (true, true);
        }
    }

    /// Makes all other cores look at the budget. An idle core would do so only at its next tick.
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

    /// Lets this core evict its part of the keys that all cores evict, by its part of the memory in
    /// use.
    pub(crate) fn share_evictions(&mut self) {
        let own = self.shard.stats.evicted;
        let evicted = own.saturating_sub(self.metrics.memory.evicted);
        self.metrics.memory.evicted = own;
        let budget = &self.shared.budget;
        let all = budget.add_evicted(evicted);
        let lately = all - std::mem::replace(&mut self.metrics.memory.evicted_by_all, all);
        let part = u128::from(lately) * u128::from(self.metrics.memory.told.bytes)
            / u128::from(budget.used().max(1));
        // A shard that grows towards its share owes nothing for the evictions that it has caused.
        let is_growing = std::mem::take(&mut self.metrics.memory.has_needed_others);
        let owed = if is_growing { 0 } else { (part as u64).saturating_sub(evicted) };
        self.shard.owe_evictions(owed);
    }

    /// Reads the budget once a turn before room is needed: other cores may have taken or freed much
    /// while this one slept.
    pub(crate) fn look_for_room(&mut self) {
        if self.config.memory_limit() > 0
            && !std::mem::replace(&mut self.metrics.memory.fresh, true)
        {
            self.measure_memory();
        }
    }
}
