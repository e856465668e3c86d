//! How a request reaches other shards.
//!
//! To *hold* other cores is to acquire them and call their shards from the thread of the client's
//! core. Such a transaction is *direct*. A hold costs far less CPU time than messages and locks,
//! but the held cores serve nobody else meanwhile.
//!
//! A transaction that queued for a locked key at once would leave locks for the next one to find,
//! and a contended key would never return to holds. While all retry instead, the lock table drains.
//! If it does not, the locks have another cause, and all cores queue for [`QUEUEING_US`].

use super::load::{BUSY_LOAD, NodeLoad, PARALLEL_LOAD};

/// A thread with messages for more cores wakes them. Borrowed turns run one after the other, and
/// would make each step of a transaction on all shards slower on a larger host.
pub(crate) const BORROWED_TURNS_MAX: usize = 16;
/// How long a transaction retries while its keys are locked, in microseconds.
const CONFLICT_WAIT_US_MAX: u64 = 20_000;
/// The minimum interval of the retries. It grows with the time waited.
const RETRY_US_MIN: u64 = 50;
/// How long a writer retries while a shard's stage is full, and the minimum interval.
const WRITE_WAIT_US_MAX: u64 = 100_000;
const WRITE_RETRY_US_MIN: u64 = 500;
/// How long all cores queue in the lock table after a transaction has retried in vain.
pub(crate) const QUEUEING_US: u64 = 250_000;

/// What needs other cores.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WorkKind {
    /// A command on one shard.
    Command,
    /// The same in a pipeline that would wait for its response.
    MixedCommand,
    /// A script or an `EXEC` whose keys are on one shard.
    OneShard,
    /// Any other transaction with known keys.
    Transaction,
    /// A script that may use any key of its shards.
    AnyKey,
}

/// The best path, if it is possible.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PreferredPath {
    /// Hold the cores until the turn ends.
    Hold,
    /// Hold the core for this command, if it is free. Other threads can then use it too.
    HoldOnce,
    /// Run all of it on the core of its keys.
    Ship,
    /// Send requests. A transaction locks its keys.
    Messages,
}

/// Chooses a path. `is_contended`: one of those cores is busy.
#[inline]
pub(crate) fn choose(load: &NodeLoad, work: WorkKind, is_contended: bool) -> PreferredPath {
    match work {
        // Its locks would stop all cores for longer.
        WorkKind::AnyKey => PreferredPath::Hold,
        WorkKind::OneShard
            if is_contended || load.total >= PARALLEL_LOAD && load.host.has_own_cpus() =>
        {
            PreferredPath::Ship
        }
        _ if is_contended => PreferredPath::Messages,
        WorkKind::Command if load.serves_node => PreferredPath::Hold,
        // A busy thread's messages have many requests each, and are cheaper.
        WorkKind::Command if load.host.is_large() && load.own < BUSY_LOAD => {
            PreferredPath::HoldOnce
        }
        WorkKind::Command => PreferredPath::Messages,
        // Several holders would wait for each other, even if each held a core for one command.
        WorkKind::MixedCommand if load.is_parallel() => PreferredPath::Messages,
        WorkKind::Transaction if load.prefers_locks => PreferredPath::Messages,
        _ => PreferredPath::Hold,
    }
}

/// The delay until a transaction retries that has waited this long for locked keys. `None` if it
/// queues.
pub(crate) fn conflict_retry_us(waited_us: u64) -> Option<u64> {
    (waited_us < CONFLICT_WAIT_US_MAX).then_some((waited_us / 4).max(RETRY_US_MIN))
}

/// The same for a writer that has waited for the disk. `None` if it takes locks.
pub(crate) fn write_retry_us(waited_us: u64) -> Option<u64> {
    (waited_us < WRITE_WAIT_US_MAX).then_some((waited_us / 2).max(WRITE_RETRY_US_MIN))
}

#[cfg(test)]
mod tests {
    use super::{PreferredPath::*, WorkKind::*, *};
    use crate::scheduling::HostSize;

    #[test]
    fn the_host_and_its_load_decide_on_a_path() {
        // Each row has the CPUs of four cores, their total load, and whether they are contended.
        for (cpus, total, is_contended, paths) in [
            (4, 30, false, [HoldOnce, Hold, Hold, Hold, Hold]),
            (4, 200, false, [HoldOnce, Messages, Ship, Hold, Hold]),
            (4, 300, false, [HoldOnce, Messages, Ship, Messages, Hold]),
            (4, 400, true, [Messages, Messages, Ship, Messages, Hold]),
            (2, 100, false, [Hold; 5]),
        ] {
            let mut load = NodeLoad { host: HostSize { cores: 4, cpus }, ..NodeLoad::default() };
            load.update(30, total, || true);
            let kinds = [Command, MixedCommand, OneShard, Transaction, AnyKey];
            assert_eq!(kinds.map(|work| choose(&load, work, is_contended)), paths, "{total} %");
            load.update(90, total, || true);
            assert_eq!(choose(&load, Command, is_contended), Messages, "a busy thread");
        }
    }
}
