//! Core heartbeats: each core counts its ticks in its own counter, and an observer checks whether
//! all counters have advanced.
//!
//! A core ticks ten times a second, or once while it is idle. If its counter stands still,
//! it is busy in one event loop turn or stuck in one wait. The watchdog, which can distinguish the
//! two, records here which cores are stuck. A tick costs one store, to a cache line that only its
//! core writes.
//!
//! With each tick, a core also reports any fault that prevents it from serving, so that a cluster
//! can fail over.

use std::{
    fmt,
    sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
};

use crate::origin::CoreId;

/// A fault that prevents a node from serving, ordered by severity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceFault {
    /// The node is loading its pools (the shards' log files).
    Loading = 1,
    /// A pool has reached `pool-size-max`.
    PoolLimit,
    /// A key is damaged. The others are served, so a primary hands over by itself.
    Damaged,
    /// The node cannot reach its cluster's leader, or gets no lease (the time-limited right to
    /// serve as a primary) from it.
    NoLeader,
    /// The disk has no space for a pool.
    DiskFull,
    /// Replies wait for a write or sync that does not complete.
    DiskHung,
    /// A write or sync has failed.
    DiskFailed,
    /// A core does not tick, or is in `DEBUG SLEEP`.
    CoreHung,
}

impl ServiceFault {
    const ALL: [Self; 8] = [
        Self::Loading,
        Self::PoolLimit,
        Self::Damaged,
        Self::NoLeader,
        Self::DiskFull,
        Self::DiskHung,
        Self::DiskFailed,
        Self::CoreHung,
    ];

    /// Whether another node would do better. A replica has the same data as its primary, so it
    /// would reach a configured limit too.
    #[must_use]
    pub fn requires_failover(self) -> bool {
        self > Self::Damaged
    }
}

impl fmt::Display for ServiceFault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Loading => "it loads its pools",
            Self::PoolLimit => "a pool has reached pool-size-max",
            Self::Damaged => "a key is damaged",
            Self::NoLeader => "the leader of the cluster does not answer",
            Self::DiskFull => "its disk is full",
            Self::DiskHung => "its disk does not answer",
            Self::DiskFailed => "its disk has failed",
            Self::CoreHung => "a shard hangs",
        })
    }
}

/// The heartbeats of all cores. [`Default`]: no cores, as in a simulation.
#[derive(Debug, Default)]
pub struct CoreHeartbeats {
    cells: Box<[HeartbeatCell]>,
    stuck_cores: Box<[AtomicBool]>,
    borrowed: Box<[AtomicBool]>,
    stalled: AtomicBool,
    /// When a core last needed the ticks of all cores, in monotonic microseconds.
    pub(crate) active_us: AtomicU64,
}

/// Padded to avoid false sharing, including with adjacent-line prefetch.
#[derive(Debug, Default)]
#[repr(align(128))]
struct HeartbeatCell {
    count: AtomicU64,
    /// A [`ServiceFault`], or 0.
    fault: AtomicU8,
}

impl CoreHeartbeats {
    /// The heartbeats of this many cores.
    #[must_use]
    pub fn new(cores: u16) -> Self {
        Self {
            cells: (0..cores).map(|_| HeartbeatCell::default()).collect(),
            stuck_cores: (0..cores).map(|_| AtomicBool::default()).collect(),
            borrowed: (0..cores).map(|_| AtomicBool::default()).collect(),
            stalled: AtomicBool::new(false),
            active_us: AtomicU64::new(0),
        }
    }

    /// Records a core's tick.
    pub fn beat(&self, core: CoreId) {
        if let Some(HeartbeatCell { count, .. }) = self.cells.get(core.index()) {
            count.store(count.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
        }
    }

    /// The counters of all cores, to compare with later ones.
    #[must_use]
    pub fn counts(&self) -> Vec<u64> {
        self.cells.iter().map(|cell| cell.count.load(Ordering::Relaxed)).collect()
    }

    /// Records the fault that prevents a core from serving.
    pub fn set_fault(&self, core: CoreId, fault: Option<ServiceFault>) {
        if let Some(cell) = self.cells.get(core.index()) {
            cell.fault.store(fault.map_or(0, |fault| fault as u8), Ordering::Relaxed);
        }
    }

    /// The worst fault that a core reports.
    #[must_use]
    pub fn worst_fault(&self) -> Option<ServiceFault> {
        let worst = self.cells.iter().map(|cell| cell.fault.load(Ordering::Relaxed)).max()?;
        ServiceFault::ALL.into_iter().find(|fault| *fault as u8 == worst)
    }

    /// Records whether any core is *stalled* (has missed several ticks), or was just now.
    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        self.stalled.store(is_stalled, Ordering::Relaxed);
    }

    /// Whether a core is stalled. Cores read the replicas' acknowledgements, so replicas then
    /// appear silent.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed)
    }

    /// Records whether a core is stuck in a wait that will never end.
    pub(crate) fn set_stuck(&self, core: CoreId, is_stuck: bool) {
        if let Some(stuck) = self.stuck_cores.get(core.index()) {
            stuck.store(is_stuck, Ordering::Relaxed);
        }
    }

    /// Records whether a core's thread is waiting for another thread that has *borrowed* the core:
    /// that thread runs the core's event loop once, to save a wake-up.
    pub(crate) fn set_borrowed(&self, core: CoreId, is_borrowed: bool) {
        if let Some(borrowed) = self.borrowed.get(core.index()) {
            borrowed.store(is_borrowed, Ordering::Relaxed);
        }
    }

    /// Whether a core is borrowed. It is then working, although its own thread sleeps.
    pub(crate) fn is_borrowed(&self, core: CoreId) -> bool {
        self.borrowed.get(core.index()).is_some_and(|borrowed| borrowed.load(Ordering::Relaxed))
    }

    /// The cores that are stuck.
    #[must_use]
    pub fn stuck_cores(&self) -> Vec<usize> {
        let is_stuck = |core: &usize| self.stuck_cores[*core].load(Ordering::Relaxed);
        (0..self.stuck_cores.len()).filter(is_stuck).collect()
    }
}
