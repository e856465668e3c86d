//! The pulse tells whether the cores of a node live: each counts its ticks in a place of its own,
//! and who watches looks whether all counts have moved since.
//!
//! A tick comes ten times a second, whatever else a core does, asleep or loading too; a core whose
//! count stands still is busy in one turn, or stuck in one wait. Who can tell the two apart notes
//! here which cores are stuck. A tick costs one store, on a cache line that only its core writes.
//!
//! With each tick a core also reports what keeps it from serving, for the control plane.

use std::{
    fmt,
    sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering},
};

use crate::origin::CoreId;

/// What keeps a node from serving. The worse fault is the greater one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceFault {
    /// The node loads its pools.
    Loading = 1,
    /// A pool has reached `pool-size-max`.
    PoolLimit,
    /// The node does not hear the leader of its cluster, or gets no lease from it.
    NoLeader,
    /// The disk has no space for a pool.
    DiskFull,
    /// Replies wait for a write or sync that does not end.
    DiskHung,
    /// A write or sync has failed.
    DiskFailed,
    /// A core does not tick, or sleeps by `DEBUG SLEEP`.
    CoreHung,
}

impl ServiceFault {
    const ALL: [Self; 7] = [
        Self::Loading,
        Self::PoolLimit,
        Self::NoLeader,
        Self::DiskFull,
        Self::DiskHung,
        Self::DiskFailed,
        Self::CoreHung,
    ];

    /// Whether another node would do better. A replica has the same data as its primary, so it
    /// would reach a configured limit too.
    #[must_use]
    pub fn calls_for_failover(self) -> bool {
        self > Self::PoolLimit
    }
}

impl fmt::Display for ServiceFault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Loading => "it loads its pools",
            Self::PoolLimit => "a pool has reached pool-size-max",
            Self::NoLeader => "the leader of the cluster does not answer",
            Self::DiskFull => "its disk is full",
            Self::DiskHung => "its disk does not answer",
            Self::DiskFailed => "its disk has failed",
            Self::CoreHung => "a core hangs",
        })
    }
}

/// The ticks of all cores. [`Default`]: of none, which is what a simulation has.
#[derive(Debug, Default)]
pub struct Heartbeat {
    beats: Box<[Beats]>,
    stuck: Box<[AtomicBool]>,
    borrowed: Box<[AtomicBool]>,
    stalled: AtomicBool,
}

/// Alone on the cache lines that processors fetch together.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Beats {
    count: AtomicU64,
    /// A [`ServiceFault`], or 0.
    fault: AtomicU8,
}

impl Heartbeat {
    /// Of this many cores.
    #[must_use]
    pub fn of(cores: u16) -> Self {
        Self {
            beats: (0..cores).map(|_| Beats::default()).collect(),
            stuck: (0..cores).map(|_| AtomicBool::default()).collect(),
            borrowed: (0..cores).map(|_| AtomicBool::default()).collect(),
            stalled: AtomicBool::new(false),
        }
    }

    /// A core has ticked.
    pub fn beat(&self, core: CoreId) {
        if let Some(Beats { count, .. }) = self.beats.get(core.index()) {
            count.store(count.load(Ordering::Relaxed).wrapping_add(1), Ordering::Relaxed);
        }
    }

    /// The counts of all cores, to be compared with later ones.
    #[must_use]
    pub fn counts(&self) -> Vec<u64> {
        self.beats.iter().map(|beats| beats.count.load(Ordering::Relaxed)).collect()
    }

    /// Notes what keeps a core from serving.
    pub fn set_fault(&self, core: CoreId, fault: Option<ServiceFault>) {
        if let Some(beats) = self.beats.get(core.index()) {
            beats.fault.store(fault.map_or(0, |fault| fault as u8), Ordering::Relaxed);
        }
    }

    /// The worst fault that a core reports.
    #[must_use]
    pub fn worst_fault(&self) -> Option<ServiceFault> {
        let worst = self.beats.iter().map(|beats| beats.fault.load(Ordering::Relaxed)).max()?;
        ServiceFault::ALL.into_iter().find(|fault| *fault as u8 == worst)
    }

    /// Notes whether a core stalls, or has until a moment ago.
    pub(crate) fn set_stalled(&self, is_stalled: bool) {
        self.stalled.store(is_stalled, Ordering::Relaxed);
    }

    /// Whether one does. Cores read what replicas acknowledge, so replicas then seem silent.
    #[must_use]
    pub fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed)
    }

    /// Notes whether a core is stuck: it waits where nothing comes.
    pub(crate) fn set_stuck(&self, core: CoreId, is_stuck: bool) {
        if let Some(stuck) = self.stuck.get(core.index()) {
            stuck.store(is_stuck, Ordering::Relaxed);
        }
    }

    /// Notes whether the thread of a core waits for another thread, which has borrowed the core.
    pub(crate) fn set_borrowed(&self, core: CoreId, is_borrowed: bool) {
        if let Some(borrowed) = self.borrowed.get(core.index()) {
            borrowed.store(is_borrowed, Ordering::Relaxed);
        }
    }

    /// Whether it does. Then the core works, although its own thread sleeps.
    pub(crate) fn is_borrowed(&self, core: CoreId) -> bool {
        self.borrowed.get(core.index()).is_some_and(|borrowed| borrowed.load(Ordering::Relaxed))
    }

    /// The cores that are stuck.
    #[must_use]
    pub fn stuck(&self) -> Vec<usize> {
        let is_stuck = |core: &usize| self.stuck[*core].load(Ordering::Relaxed);
        (0..self.stuck.len()).filter(is_stuck).collect()
    }
}
