//! A simulated file for crash tests. The data that survives is chosen at the time of the crash.
//!
//! The fault model is that of an ordinary file. A write enters the page cache in 512-byte sectors,
//! in any order, and the page cache survives a process crash. After a power loss, each sector
//! independently holds its last synced contents or any version written since. A sync covers the
//! writes that had completed when it started.

use std::{collections::BTreeMap, ops::Range};

use fastrand::Rng;

/// The unit of atomic writes.
pub const SECTOR_BYTES: usize = 512;

type SectorData = [u8; SECTOR_BYTES];

/// The durable contents of a file, and all writes that are not durable yet.
#[derive(Clone, Debug, Default)]
pub struct SimFile {
    durable: Vec<u8>,
    /// The versions of each sector written since the last sync, oldest first.
    cached: BTreeMap<usize, Vec<SectorData>>,
    /// A write that has not completed.
    in_flight: Vec<(usize, SectorData)>,
    /// A sync that has not completed, and how many versions of each sector it covers.
    syncing: Option<BTreeMap<usize, usize>>,
}

impl SimFile {
    /// Creates a file with these durable contents.
    #[must_use]
    pub fn new(durable: Vec<u8>) -> Self {
        Self { durable, ..Self::default() }
    }

    /// Starts a write of whole sectors.
    ///
    /// # Panics
    /// If the range is not sector-aligned.
    pub fn write(&mut self, range: &Range<u64>, bytes: &[u8]) {
        let start = usize::try_from(range.start).expect("64 bits");
        assert!(
            start.is_multiple_of(SECTOR_BYTES) && bytes.len().is_multiple_of(SECTOR_BYTES),
            "whole pages"
        );
        let sectors = bytes.as_chunks::<SECTOR_BYTES>().0;
        self.in_flight.extend(
            sectors.iter().enumerate().map(|(at, sector)| (start / SECTOR_BYTES + at, *sector)),
        );
    }

    /// Completes the writes in flight.
    pub fn complete(&mut self) {
        for (at, sector) in self.in_flight.drain(..) {
            self.cached.entry(at).or_default().push(sector);
        }
    }

    /// Fails the writes in flight. A random subset of their sectors is written.
    pub fn fail_writes(&mut self, rng: &mut Rng) {
        self.in_flight.retain(|_| rng.bool());
        self.complete();
    }

    /// Writes immediately, without affecting the writes in flight.
    ///
    /// # Panics
    /// If the range is not sector-aligned.
    pub fn write_now(&mut self, range: &Range<u64>, bytes: &[u8]) {
        let in_flight = std::mem::take(&mut self.in_flight);
        self.write(range, bytes);
        self.complete();
        self.in_flight = in_flight;
    }

    /// Zeroes whole sectors immediately, as a write or a hole punch does.
    ///
    /// # Panics
    /// If the range is not sector-aligned.
    pub fn zero(&mut self, range: &Range<u64>) {
        self.write_now(range, &vec![0; usize::try_from(range.end - range.start).expect("64 bits")]);
    }

    /// Extends the file with zeros, durably and immediately. Returns false if the range is not new.
    ///
    /// # Panics
    /// If the range does not fit into memory.
    pub fn grow_now(&mut self, range: &Range<u64>) -> bool {
        let [start, end] = [range.start, range.end].map(|at| usize::try_from(at).expect("64 bits"));
        let written = self.cached.keys().chain(self.in_flight.iter().map(|(at, _)| at)).max();
        if start < self.durable.len() || written.is_some_and(|at| start <= at * SECTOR_BYTES) {
            return false;
        }
        let mut longer = vec![0; end];
        longer[..self.durable.len()].copy_from_slice(&self.durable);
        self.durable = longer;
        true
    }

    /// Fails the sync in flight, which makes nothing durable.
    pub fn fail_sync(&mut self) {
        self.syncing = None;
    }

    /// Starts a sync.
    pub fn start_sync(&mut self) {
        self.syncing =
            Some(self.cached.iter().map(|(at, versions)| (*at, versions.len())).collect());
    }

    /// Completes the sync, making the writes that it covers durable.
    ///
    /// # Panics
    /// If no sync was started.
    pub fn end_sync(&mut self) {
        for (at, count) in self.syncing.take().expect("a sync was started") {
            let versions = self.cached.get_mut(&at).expect("only a sync removes cached sectors");
            let newest = versions[count - 1];
            versions.drain(..count);
            put_sector(&mut self.durable, at, &newest);
            if versions.is_empty() {
                self.cached.remove(&at);
            }
        }
    }

    /// The contents that a reader sees: all completed writes.
    #[must_use]
    pub fn contents(&self) -> Vec<u8> {
        let mut file = self.durable.clone();
        for (at, versions) in &self.cached {
            put_sector(&mut file, *at, versions.last().expect("a cached sector has one"));
        }
        file
    }

    /// The synced contents of a range, as a read that bypasses the page cache sees them.
    ///
    /// # Panics
    /// If the range is past the end of the file.
    #[must_use]
    pub fn durable(&self, range: &Range<u64>) -> &[u8] {
        let to_offset = |at: u64| usize::try_from(at).expect("64 bits");
        &self.durable[to_offset(range.start)..to_offset(range.end)]
    }

    /// All that is synced.
    #[must_use]
    pub fn durable_contents(&self) -> Vec<u8> {
        self.durable.clone()
    }

    /// Flips a bit in the durable contents.
    ///
    /// # Panics
    /// If the byte is past the end of the file.
    pub fn flip_bit(&mut self, byte: u64, bit: u8) {
        self.durable[usize::try_from(byte).expect("64 bits")] ^= 1 << bit;
    }

    /// Simulates a process kill: a random subset of the sectors in flight is written.
    pub fn kill(&mut self, rng: &mut Rng) {
        let survival_rate = rng.u8(0..=4);
        self.in_flight.retain(|_| rng.u8(0..4) < survival_rate);
        self.complete();
        self.syncing = None;
    }

    /// Simulates a power loss: each sector gets any version that it had since the last sync.
    pub fn lose_power(&mut self, rng: &mut Rng) {
        self.complete();
        let survival_rate = rng.u8(0..=4);
        for (at, versions) in std::mem::take(&mut self.cached) {
            if rng.u8(0..4) < survival_rate {
                put_sector(&mut self.durable, at, &versions[rng.usize(..versions.len())]);
            }
        }
        self.syncing = None;
    }
}

fn put_sector(file: &mut Vec<u8>, at: usize, sector: &SectorData) {
    let start = at * SECTOR_BYTES;
    if file.len() == start {
        return file.extend_from_slice(sector);
    }
    if file.len() < start + SECTOR_BYTES {
        file.resize(start + SECTOR_BYTES, 0);
    }
    file[start..start + SECTOR_BYTES].copy_from_slice(sector);
}
