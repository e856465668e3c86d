//! The state with which `core::search::isolation` keeps searches and writes apart. For each part of
//! the searched data, it has a count of writes per shard, and a *gate* that searches close.
//!
//! Searches share a closed gate. So that writers do not starve, it takes no new searches soon after
//! a writer has begun to wait, and then stays open for a while.

use std::sync::{
    Mutex, MutexGuard, OnceLock,
    atomic::{AtomicU16, AtomicU64, Ordering},
};

use crossbeam_utils::CachePadded;
use eagle_shard::search::SearchedData;

use crate::origin::CoreId;

/// For how long new searches join a gate at which a writer waits, in microseconds.
const JOIN_US: u64 = 1_000;
/// A gate stays open for the time that writers have waited, divided by this. So searches keep four
/// fifths of the time.
const OPEN_DIVISOR: u64 = 4;
/// The longest such time, in microseconds. Short searches may wait for its end.
const OPEN_US_MAX: u64 = 10_000;

/// The counts of one shard.
type ShardCounts = CachePadded<[AtomicU64; SearchedData::PARTS]>;

#[derive(Debug, Default)]
struct GateState {
    /// The searches that keep it closed.
    searches: u32,
    /// The cores whose clients wait, and since when the first has, in monotonic microseconds.
    waiting_cores: Vec<CoreId>,
    waiting_since_us: u64,
    /// The end of the writers' turn.
    open_until_us: u64,
}

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct SearchedWrites {
    counts: OnceLock<Box<[ShardCounts]>>,
    /// The parts whose gates have searches. A bit changes under the lock of its gate.
    closed: CachePadded<AtomicU16>,
    gates: CachePadded<[Mutex<GateState>; SearchedData::PARTS]>,
}

impl SearchedWrites {
    fn counts(&self, (id, cores): (CoreId, u16)) -> &ShardCounts {
        &self.counts.get_or_init(|| (0..cores).map(|_| <_>::default()).collect())[id.index()]
    }

    /// Counts a write that is about to run on one of the node's cores.
    #[inline(never)]
    pub(crate) fn add(&self, shard: (CoreId, u16), data: SearchedData) {
        let counts = self.counts(shard);
        data.parts().for_each(|part| _ = counts[part].fetch_add(1, Ordering::SeqCst));
    }

    /// The writes to this data on one of the node's cores.
    pub(crate) fn count(&self, shard: (CoreId, u16), data: SearchedData) -> u64 {
        let counts = self.counts(shard);
        data.parts().map(|part| counts[part].load(Ordering::SeqCst)).sum()
    }

    /// The parts whose gates are closed.
    #[inline]
    pub(crate) fn closed(&self) -> SearchedData {
        SearchedData(self.closed.load(Ordering::Relaxed))
    }

    fn gate(&self, part: usize) -> MutexGuard<'_, GateState> {
        self.gates[part].lock().expect("a panic ends the process")
    }

    /// When the writers' turn ends, if they have one now.
    pub(crate) fn open_until_us(&self, data: SearchedData, now_us: u64) -> Option<u64> {
        data.parts().map(|part| self.gate(part).open_until_us).max().filter(|us| *us > now_us)
    }

    /// Whether a new search may close these gates without being unfair to writers.
    pub(crate) fn may_close(&self, data: SearchedData, now_us: u64) -> bool {
        data.parts().map(|part| self.gate(part)).all(|gate| match gate.waiting_cores.is_empty() {
            true => now_us >= gate.open_until_us,
            false => now_us < gate.waiting_since_us + JOIN_US,
        })
    }

    /// Closes gates for a search.
    pub(crate) fn close(&self, data: SearchedData) {
        for part in data.parts() {
            let mut gate = self.gate(part);
            gate.searches += 1;
            self.closed.fetch_or(1 << part, Ordering::Relaxed);
        }
    }

    /// Undoes that. Returns the cores that must wake their writers.
    pub(crate) fn open(&self, data: SearchedData, now_us: u64) -> Vec<CoreId> {
        let mut woken = Vec::new();
        for part in data.parts() {
            let mut gate = self.gate(part);
            gate.searches -= 1;
            if gate.searches > 0 {
                continue;
            }
            self.closed.fetch_and(!(1 << part), Ordering::Relaxed);
            if !gate.waiting_cores.is_empty() {
                let waited_us = now_us.saturating_sub(gate.waiting_since_us);
                gate.open_until_us = now_us + (waited_us / OPEN_DIVISOR).min(OPEN_US_MAX);
                woken.append(&mut gate.waiting_cores);
            }
        }
        woken
    }

    /// Whether a write to this data has to wait. Its core is then woken when a gate opens.
    pub(crate) fn wait(&self, data: SearchedData, core: CoreId, now_us: u64) -> bool {
        let mut gates = (data & self.closed()).parts().map(|part| self.gate(part));
        let Some(mut gate) = gates.find(|gate| gate.searches > 0) else { return false };
        if gate.waiting_cores.is_empty() {
            gate.waiting_since_us = now_us;
        }
        if !gate.waiting_cores.contains(&core) {
            gate.waiting_cores.push(core);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn searches_and_writers_take_turns() {
        // Two searches overlap, and a writer waits from 100 to 4,100 us.
        let (writes, data) = (SearchedWrites::default(), SearchedData::of_index(7));
        writes.close(data);
        assert!(!writes.wait(SearchedData::SERIES, CoreId(1), 100));
        assert!(writes.wait(data, CoreId(2), 100));
        assert!(writes.may_close(data, 500) && !writes.may_close(data, 2_000));
        writes.close(data);
        assert_eq!(writes.open(data, 3_000), []);
        assert_eq!(writes.open(data, 4_100), [CoreId(2)]);
        assert!(!writes.wait(data, CoreId(2), 4_200));
        assert!(!writes.may_close(data, 5_000) && writes.may_close(data, 5_100));
    }
}
