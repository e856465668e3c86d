//! Simulated persistent memory for crash tests. The data that survives is chosen when power fails.
//!
//! The fault model is that of persistent memory behind CPU caches. A store may become durable at
//! any time, in atomic 8-byte words, and is guaranteed to be after a flush and a drain. After a
//! power loss, each word independently holds its value at the last such drain, at the start of its
//! flush, or now. (Real 64-byte cache lines preserve the order of their stores, but we do not rely
//! on that.) A process crash preserves all stores.
//!
//! A test schedules a crash after a number of drains. Just before the next drain, both crash images
//! (process kill and power loss) are captured, and later activity is ignored.

use std::{
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use eagle_pmem::Persistence;
use fastrand::Rng;

/// The unit of atomic persistence.
const WORD_BYTES: usize = 8;
/// The cache line size, which is the unit of a flush.
const LINE_BYTES: usize = 64;

/// A bug to inject, which a test must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Forgotten {
    /// No bug.
    #[default]
    Nothing,
    /// The last line of a commit is not written back.
    Line,
    /// Drains are skipped, except at the end of a commit.
    Drains,
}

/// A handle to the memory, shared by a shard and its test.
#[derive(Clone, Debug)]
pub struct Memory(Arc<Mutex<Medium>>);

#[derive(Debug)]
struct Medium {
    durable: Vec<u8>,
    /// Flushes since the last drain, as offset and data.
    written_back: Vec<(usize, Vec<u8>)>,
    /// The number of drains until the crash, and the RNG that selects the surviving data.
    armed: Option<(u32, Rng)>,
    remains: Option<Remains>,
    in_commit: bool,
    forgotten: Forgotten,
}

/// The contents after each kind of crash.
#[derive(Clone, Debug)]
struct Remains {
    of_process: Vec<u8>,
    of_power: Vec<u8>,
}

impl Memory {
    /// Creates memory with these durable contents.
    #[must_use]
    pub fn new(durable: Vec<u8>, forgotten: Forgotten) -> Self {
        let (written_back, armed, remains) = (Vec::new(), None, None);
        Self(Arc::new(Mutex::new(Medium {
            durable,
            written_back,
            armed,
            remains,
            in_commit: false,
            forgotten,
        })))
    }

    fn medium(&self) -> MutexGuard<'_, Medium> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The durable contents, as a new process would map them.
    #[must_use]
    pub fn contents(&self) -> Vec<u8> {
        self.medium().durable.clone()
    }

    /// Schedules a crash after this many more drains.
    pub fn arm(&self, drains: u32, rng: &mut Rng) {
        self.medium().armed = Some((drains, rng.fork()));
    }

    /// Marks the start or the end of a commit.
    pub fn in_commit(&self, is_on: bool) {
        self.medium().in_commit = is_on;
    }

    /// Whether the scheduled crash has happened.
    #[must_use]
    pub fn has_ended(&self) -> bool {
        self.medium().remains.is_some()
    }

    /// Simulates a process kill or a power loss, and makes the surviving data durable. Uses the
    /// scheduled crash if it has happened, and otherwise crashes now, with `pool` as the memory
    /// contents.
    pub fn end(&self, is_killed: bool, pool: &[u8], rng: &mut Rng) {
        let mut medium = self.medium();
        let remains = medium.remains.take().unwrap_or_else(|| medium.remains_of(pool, rng));
        medium.durable = if is_killed { remains.of_process } else { remains.of_power };
        (medium.armed, medium.in_commit) = (None, false);
        medium.written_back.clear();
    }
}

impl Persistence for Memory {
    fn flush(&mut self, range: Range<u64>, bytes: &[u8]) {
        let mut medium = self.medium();
        if medium.remains.is_none() {
            let start = usize::try_from(range.start).expect("64 bits");
            assert!(
                start.is_multiple_of(WORD_BYTES) && bytes.len().is_multiple_of(WORD_BYTES),
                "whole words"
            );
            medium.written_back.push((start, bytes.to_vec()));
        }
    }

    fn drain(&mut self, pool: &[u8]) {
        self.medium().drain(pool);
    }
}

impl Medium {
    fn drain(&mut self, pool: &[u8]) {
        if self.remains.is_some() || self.forgotten == Forgotten::Drains && !self.in_commit {
            return;
        }
        match &mut self.armed {
            Some((0, rng)) => {
                let mut rng = rng.fork();
                self.remains = Some(self.remains_of(pool, &mut rng));
                return;
            }
            Some((drains, _)) => *drains -= 1,
            None => {}
        }
        if self.forgotten == Forgotten::Line
            && self.in_commit
            && let Some((start, bytes)) = self.written_back.last_mut()
        {
            let last_line = (*start + bytes.len() - 1) / LINE_BYTES * LINE_BYTES;
            bytes.truncate(last_line.saturating_sub(*start));
        }
        self.durable.resize(pool.len(), 0);
        for (start, bytes) in self.written_back.drain(..) {
            self.durable[start..start + bytes.len()].copy_from_slice(&bytes);
        }
    }

    fn remains_of(&self, pool: &[u8], rng: &mut Rng) -> Remains {
        let mut of_power = self.durable.clone();
        of_power.resize(pool.len(), 0);
        let eager = rng.u8(0..=4);
        let mut survive = |place: &mut [u8], bytes: &[u8]| {
            for (word, new) in
                place.chunks_exact_mut(WORD_BYTES).zip(bytes.chunks_exact(WORD_BYTES))
            {
                if word != new && rng.u8(0..4) < eager {
                    word.copy_from_slice(new);
                }
            }
        };
        for (start, bytes) in &self.written_back {
            survive(&mut of_power[*start..*start + bytes.len()], bytes);
        }
        for (line, bytes) in of_power.chunks_mut(LINE_BYTES).zip(pool.chunks(LINE_BYTES)) {
            if line != bytes {
                survive(line, bytes);
            }
        }
        Remains { of_process: pool.to_vec(), of_power }
    }
}
