//! The loads, costs and waiting times by which `dispatch::paths` decides on holding cores.
//!
//! To *hold* other cores is to acquire them and call their shards from the thread of the client's
//! core (`home`). Such a transaction is *direct*. A hold costs far less CPU time than locks, but
//! the held cores serve nobody else meanwhile.
//!
//! A transaction that queued at once would leave locks for the next one to find, and a contended
//! key would never return to holds. While all wait instead, the lock table drains. If it does not,
//! the locks have another cause, and all cores queue for [`QUEUEING_US`].

use super::HoldState;
use crate::{
    core::{Core, moves::placement::SPREAD_CORES_MIN},
    origin::{CoreId, TurnTime},
    shared::holds::SharedHoldPolicy,
};

/// The maximum size of a direct transaction's requests. Larger ones are worth the messages, and
/// must not stop several cores.
pub(crate) const DIRECT_BYTES_MAX: usize = 64 << 10;
/// The maximum number of its commands, or of the keys of one command.
pub(crate) const DIRECT_ITEMS_MAX: usize = 256;
/// How long a transaction retries while its keys are locked, in microseconds.
const CONFLICT_WAIT_US_MAX: u64 = 20_000;
/// The minimum interval of the retries. It grows with the time waited.
const RETRY_US_MIN: u64 = 50;
/// How long a writer retries while a shard's stage is full, and the minimum interval.
const WRITE_WAIT_US_MAX: u64 = 100_000;
const WRITE_RETRY_US_MIN: u64 = 500;
/// How long all cores queue in the lock table after a transaction has retried in vain.
const QUEUEING_US: u64 = 250_000;
/// The interval over which a core's load is measured, in microseconds.
const LOAD_WINDOW_US: u64 = 10_000;
/// A core is busy if it executes a command on a single key at least this often, in microseconds, or
/// spends half of its time in turns (event loop iterations that do work).
const BUSY_COMMAND_EVERY_US: u64 = 20;
/// It must also execute this many of them per transaction that it starts.
const BUSY_COMMANDS_PER_TRANSACTION: u64 = 4;
/// A script is compute-bound above this many nanoseconds per call, a few times the cost of a call
/// by message.
const COMPUTE_BOUND_CALL_NS: u64 = 25_000;
/// A script is long above this many nanoseconds, about twice the cost of waking another thread.
const LONG_SCRIPT_NS: u64 = 20_000;
/// After this many consecutive scripts of a kind, a core expects that kind for this many
/// microseconds. A few mean little, because the caches may have been cold.
const STREAK_SCRIPTS: u8 = 16;
const STREAK_US: u64 = 200_000;
/// From this sum of all threads' loads on, in percent, one thread is hardly enough for the node.
const PARALLEL_LOAD: u32 = 70;
/// A core is idle while the load of its thread is below this, in percent.
const IDLE_LOAD: u32 = 50;

/// Measures whether a core is busy with commands on single keys.
#[derive(Debug, Default)]
pub(crate) struct LoadMonitor {
    /// The commands that the shard has executed in this window outside of transactions.
    pub(crate) commands: u64,
    /// The transactions that the core's clients have started in this window.
    pub(super) transactions: u64,
    /// How long its thread has waited for cores in this window, in microseconds.
    pub(super) waited_us: u64,
    since_us: u64,
    /// The core's total time in turns at the start of the window.
    turns_ns: u64,
    is_busy: bool,
    /// Its thread runs its clients' short commands on idle cores, so nothing runs in parallel.
    pub(crate) serves_node: bool,
}

impl LoadMonitor {
    /// Ends a turn, and publishes the load at the end of a window. `turns_ns` is the core's total
    /// time in turns.
    #[inline]
    pub(crate) fn end_turn(
        &mut self,
        id: CoreId,
        turns_ns: u64,
        now: TurnTime,
        shared: &SharedHoldPolicy,
    ) {
        let elapsed_us = now.mono_us.saturating_sub(self.since_us);
        if elapsed_us < LOAD_WINDOW_US {
            return;
        }
        let working_us = turns_ns.saturating_sub(self.turns_ns) / 1000;
        let is_loaded =
            self.commands * BUSY_COMMAND_EVERY_US >= elapsed_us || 2 * working_us >= elapsed_us;
        let is_busy = is_loaded
            && !self.serves_node
            && self.commands > BUSY_COMMANDS_PER_TRANSACTION * self.transactions;
        if is_busy != self.is_busy {
            shared.set_busy(id, is_busy);
        }
        if self.transactions > 0 {
            shared.record_load(self.transactions, self.waited_us, now.mono_us);
        }
        (self.commands, self.transactions, self.waited_us) = (0, 0, 0);
        (self.since_us, self.turns_ns, self.is_busy) = (now.mono_us, turns_ns, is_busy);
    }
}

/// What the recent scripts with declared keys have cost.
#[derive(Debug, Default)]
pub(crate) struct ScriptCosts {
    compute_bound: ScriptStreak,
    long: ScriptStreak,
}

/// Counts consecutive scripts of a kind, and remembers a streak of them for a while.
#[derive(Debug, Default)]
struct ScriptStreak {
    count: u8,
    until_us: u64,
}

impl ScriptStreak {
    fn record(&mut self, is_of_kind: bool, now: TurnTime) {
        self.count = if is_of_kind { self.count + 1 } else { 0 };
        if self.count == STREAK_SCRIPTS {
            (self.count, self.until_us) = (0, now.mono_us + STREAK_US);
        }
    }
}

impl ScriptCosts {
    /// Records a script that has held cores.
    pub(crate) fn record(&mut self, took_ns: u64, calls: u64, now: TurnTime) {
        self.compute_bound.record(took_ns > (calls + 1) * COMPUTE_BOUND_CALL_NS, now);
        self.long.record(took_ns > LONG_SCRIPT_NS, now);
    }

    /// Whether such scripts lock their keys now.
    pub(crate) fn prefers_locks(&self, now: TurnTime) -> bool {
        now.mono_us < self.compute_bound.until_us
    }
}

/// When a transaction whose keys have been locked since `since_us` retries. `None` if it queues.
pub(super) fn retry_time(shared: &SharedHoldPolicy, since_us: u64, now: TurnTime) -> Option<u64> {
    let waited_us = now.mono_us.saturating_sub(since_us);
    if shared.is_queueing(now.mono_us) {
        return None;
    }
    if waited_us >= CONFLICT_WAIT_US_MAX {
        shared.queue_until(now.mono_us + QUEUEING_US);
        return None;
    }
    Some(now.mono_us + (waited_us / 4).max(RETRY_US_MIN))
}

/// When a writer that has waited for the disk since `since_us` retries. `None` if it takes locks.
pub(super) fn write_retry_time(since_us: u64, now: TurnTime) -> Option<u64> {
    let waited_us = now.mono_us.saturating_sub(since_us);
    (waited_us < WRITE_WAIT_US_MAX).then(|| now.mono_us + (waited_us / 2).max(WRITE_RETRY_US_MIN))
}

/// Whether transactions on single shards are worth running on the threads of these shards.
#[inline]
pub(crate) fn gains_from_parallelism(home: &Core, is_script: bool, now: TurnTime) -> bool {
    let HoldState { script_costs, node_load, .. } = &home.hold;
    let can_spread = home.sessions.moves.has_own_cpus && home.cores >= SPREAD_CORES_MIN;
    let is_long = is_script && now.mono_us < script_costs.long.until_us;
    *node_load >= PARALLEL_LOAD && (can_spread || is_long)
        || is_script && script_costs.prefers_locks(now)
}

/// Whether mixed pipelines gain from more than one thread. Messages cost them a few times as much
/// CPU time as holds.
#[inline]
pub(crate) fn spreads_pipelines(home: &Core) -> bool {
    home.cores.min(home.sessions.moves.cpus) >= SPREAD_CORES_MIN
}

/// Whether a pipeline may hold a core for commands that a message could carry.
pub(super) fn is_idle(home: &Core, id: CoreId) -> bool {
    let load = |id| u32::from(home.shared.moves.load(id));
    // Threads that hold each other's cores all look idle, although the node is saturated.
    let others_work = || home.hold.node_load.saturating_sub(load(home.id)) >= PARALLEL_LOAD;
    !home.sessions.moves.is_enabled
        || load(id) < IDLE_LOAD && !(spreads_pipelines(home) && others_work())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shared::holds::CoreSet;

    fn at(mono_us: u64) -> TurnTime {
        TurnTime { mono_us, ..TurnTime::default() }
    }

    #[test]
    fn a_core_is_busy_while_single_keys_are_most_of_a_high_load() {
        // Many commands count, and so do few slow ones. Transactions alone never do.
        let (shared, mut load) = (SharedHoldPolicy::default(), LoadMonitor::default());
        let (mut now_us, mut turns_ns) = (0, 0);
        for (commands, transactions, working_us, is_busy) in [
            (1000, 10, 0, true),
            (100, 0, 1000, false),
            (100, 0, 6000, true),
            (1000, 500, 9000, false),
            (0, 0, 9000, false),
        ] {
            (load.commands, load.transactions) = (commands, transactions);
            (now_us, turns_ns) = (now_us + LOAD_WINDOW_US, turns_ns + 1000 * working_us);
            load.end_turn(CoreId(1), turns_ns, at(now_us), &shared);
            assert_eq!(shared.prefers_locks(CoreSet::first(2)), is_busy, "{commands} commands");
            assert!(!shared.prefers_locks(CoreSet::first(1)));
        }
    }

    #[test]
    fn all_cores_queue_for_a_while_after_one_has_retried_in_vain() {
        // The retries become rarer. Afterwards even a new conflict queues, until the period ends.
        let shared = SharedHoldPolicy::default();
        assert_eq!(retry_time(&shared, 1000, at(1000)), Some(1000 + RETRY_US_MIN));
        assert_eq!(retry_time(&shared, 1000, at(9000)), Some(11_000));
        assert_eq!(retry_time(&shared, 1000, at(21_000)), None);
        assert_eq!(retry_time(&shared, 30_000, at(30_000)), None);
        assert!(retry_time(&shared, 300_000, at(300_000)).is_some());
    }

    #[test]
    fn only_consecutive_compute_bound_scripts_prefer_locks() {
        // One script with many calls ends a streak.
        let mut costs = ScriptCosts::default();
        let almost = [1; STREAK_SCRIPTS as usize - 1];
        for calls in almost.into_iter().chain([20]).chain(almost) {
            costs.record(100_000, calls, at(5));
            assert!(!costs.prefers_locks(at(5)));
        }
        costs.record(100_000, 1, at(5));
        assert!(costs.prefers_locks(at(5)) && !costs.prefers_locks(at(5 + STREAK_US)));
    }
}
