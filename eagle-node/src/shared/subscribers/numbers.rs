//! Numbers the keyspace events and messages, so that all subscribers get them in one order.
//!
//! Each receiving core has its own consecutive numbers, and delivers in their order. So it knows
//! when an earlier one is still on its way. Whoever takes a number must send it.

use std::sync::{
    Mutex,
    atomic::{AtomicU64, Ordering},
};

use crossbeam_utils::CachePadded;
use smallvec::SmallVec;

use crate::origin::CoreId;

/// Stands for the thread that passes messages on to the other nodes of a cluster.
pub(crate) const OTHER_NODES: CoreId = CoreId(u16::MAX);

/// The next number for each core, and then that for [`OTHER_NODES`].
#[derive(Debug)]
pub(crate) struct PublicationNumbers {
    next: Box<[CachePadded<AtomicU64>]>,
    /// Gives two publications the same order on all cores that get both.
    several: CachePadded<Mutex<()>>,
}

impl PublicationNumbers {
    pub(crate) fn new(cores: u16) -> Self {
        Self { next: (0..=cores).map(|_| <_>::default()).collect(), several: <_>::default() }
    }

    /// Takes the numbers of one publication on these cores.
    pub(crate) fn take(&self, cores: &[CoreId]) -> SmallVec<u64, 8> {
        let mut numbers = SmallVec::with_capacity(cores.len());
        let _guard =
            (cores.len() > 1).then(|| self.several.lock().expect("a panic ends the process"));
        for core in cores {
            let next = &self.next[core.index().min(self.next.len() - 1)];
            numbers.push(next.fetch_add(1, Ordering::AcqRel));
        }
        numbers
    }

    /// How many have been taken for a core.
    pub(crate) fn count(&self, core: CoreId) -> u64 {
        self.next[core.index()].load(Ordering::Acquire)
    }
}
