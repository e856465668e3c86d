//! The *load* of a thread: the percentage of its time in which it works, or waits for cores that
//! other threads hold. Without that waiting, threads that hold each other's cores would look idle
//! on a saturated node.

use super::{HostSize, SPREAD_CORES_MIN};

/// The minimum interval of a thread's reports, in microseconds.
pub(crate) const REPORT_INTERVAL_US: u64 = 10_000;
/// The load is a moving average over about this many microseconds.
const HORIZON_US: u64 = 40_000;
/// From this load on, a thread is no longer idle.
pub(crate) const BUSY_LOAD: u8 = 50;
/// From this sum of loads on, one thread is hardly enough.
pub(super) const PARALLEL_LOAD: u32 = 70;
/// From this load on, it has no time to spare.
pub(super) const SATURATED_LOAD: u8 = 85;
/// From this sum on, holders spend more time waiting for each other than locks would cost.
const LOCKING_LOAD: u32 = 250;
/// How long the node holds cores regardless after conflicts have slowed locks, in microseconds.
pub(crate) const CONFLICT_PAUSE_US: u64 = 2_000_000;
/// A core works on single keys if it executes this many such commands for each transaction.
const COMMANDS_PER_TRANSACTION: u64 = 4;

/// The new load of a thread that was busy for `busy_us` of the last `elapsed_us` microseconds.
pub(crate) fn average(before: u8, busy_us: u64, elapsed_us: u64) -> u8 {
    let (percent, weight) =
        ((100 * busy_us / elapsed_us.max(1)).min(100), elapsed_us.min(HORIZON_US));
    ((percent * weight + u64::from(before) * (HORIZON_US - weight)) / HORIZON_US) as u8
}

/// What a core knows about the load, as of its thread's last report.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NodeLoad {
    pub(crate) host: HostSize,
    /// The load of its thread, and the sum of all threads' loads.
    pub(crate) own: u8,
    pub(crate) total: u32,
    /// Its thread runs its clients' short commands on idle cores, so nothing runs in parallel.
    pub(crate) serves_node: bool,
    /// It is busy with commands on single keys, which a holder would delay.
    pub(crate) is_busy: bool,
    /// One thread at a time is not enough for transactions, so they lock their keys.
    pub(crate) prefers_locks: bool,
    /// Since then: the commands that its shard has executed outside of transactions, and the
    /// transactions that its clients have started.
    pub(crate) commands: u64,
    pub(crate) transactions: u64,
    /// Their attempts to lock that have found a key taken, minus the others.
    pub(super) conflict_balance: i64,
    /// Its connections that have sent a mixed pipeline since then.
    pub(crate) pipelines: u8,
    /// Those of all cores, as of their last reports.
    pub(crate) total_pipelines: u32,
    /// The number of its reports.
    pub(super) reports: u32,
}

impl NodeLoad {
    /// Takes a report. `gathers` says whether connections gather on this core.
    pub(crate) fn update(&mut self, own: u8, total: u32, gathers: impl FnOnce() -> bool) {
        let host = self.host;
        let serves_node = !host.is_large() && gathers() && (own < SATURATED_LOAD || host.cpus == 1);
        let is_busy = own >= BUSY_LOAD
            && !serves_node
            && self.commands > COMMANDS_PER_TRANSACTION * self.transactions;
        let prefers_locks = total >= LOCKING_LOAD;
        let next = Self { reports: self.reports.wrapping_add(1), ..Self::default() };
        *self = Self { host, own, total, serves_node, is_busy, prefers_locks, ..next };
    }

    /// Counts a connection with a mixed pipeline. `counted_at` is the report after which it was
    /// last counted.
    #[inline]
    pub(crate) fn count_pipeline(&mut self, counted_at: &mut Option<u32>) {
        if counted_at.replace(self.reports) != Some(self.reports) {
            self.pipelines = self.pipelines.saturating_add(1);
        }
    }

    /// The node's mixed pipelines, if that connection sends one, and the node is neither idle
    /// nor busy.
    pub(crate) fn pipelines_with(&self, counted_at: Option<u32>) -> Option<u32> {
        let is_recent = self.reports.wrapping_sub(counted_at?) <= 1;
        (is_recent && self.total >= PARALLEL_LOAD && !self.prefers_locks)
            .then_some(self.total_pipelines)
    }

    /// Counts an attempt to lock keys on several shards at once.
    pub(crate) fn count_try_lock(&mut self, has_conflict: bool) {
        self.conflict_balance += if has_conflict { 1 } else { -1 };
    }

    /// Whether transactions mostly wait for each other's locks, as for one hot key, and so leave
    /// threads idle. They then run one at a time anyway, which holds do several times as fast.
    pub(crate) fn is_limited_by_conflicts(&self) -> bool {
        self.prefers_locks
            && self.conflict_balance > 0
            && self.total < u32::from(SPREAD_CORES_MIN) * u32::from(SATURATED_LOAD)
    }

    /// Whether other threads work beside this one, each on its own CPU.
    #[inline]
    pub(crate) fn is_parallel(&self) -> bool {
        self.host.is_large() && self.total.saturating_sub(self.own.into()) >= PARALLEL_LOAD
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conflicts_end_locking_only_if_they_leave_threads_idle() {
        // Each row has the total load, and the conflicts among ten attempts.
        for (total, conflicts, is_limited) in
            [(300, 9, true), (300, 2, false), (3000, 9, false), (100, 9, false)]
        {
            let mut load = NodeLoad::default();
            load.update(70, total, || false);
            (0..10).for_each(|nth| load.count_try_lock(nth < conflicts));
            assert_eq!(load.is_limited_by_conflicts(), is_limited, "{conflicts} at {total} %");
        }
    }

    #[test]
    fn each_pipeline_counts_once_unless_the_node_is_idle_or_busy() {
        // Three connections send two batches each. Each row has the total load.
        for (total, pipelines) in [(200, Some(3)), (300, None), (20, None)] {
            let (mut load, mut counted) = (NodeLoad::default(), [None; 3]);
            (0..6).for_each(|nth| load.count_pipeline(&mut counted[nth % 3]));
            let count = load.pipelines.into();
            load.update(50, total, || false);
            load.total_pipelines = count;
            assert_eq!(load.pipelines_with(counted[0]), pipelines, "at {total} %");
            assert_eq!(load.pipelines_with(None), None);
        }
    }

    #[test]
    fn a_core_is_busy_while_single_keys_are_most_of_a_high_load() {
        // Few slow commands count too. Transactions alone never do.
        for (commands, transactions, own, is_busy) in [
            (1000, 10, 90, true),
            (100, 0, 10, false),
            (100, 0, 60, true),
            (1000, 500, 90, false),
            (0, 0, 90, false),
        ] {
            let mut load = NodeLoad { commands, transactions, ..NodeLoad::default() };
            load.update(own, own.into(), || false);
            assert_eq!(load.is_busy, is_busy, "{commands} commands at {own} %");
        }
    }
}
