//! Simulated persistent memory for crash tests. The data that survives is chosen when power fails.
//!
//! The fault model is that of persistent memory behind CPU caches. A store may become durable at
//! any time, in atomic 8-byte words, and is guaranteed to be after a flush and a drain. After a
//! power loss, each word independently holds its value at the last such drain, at the start of its
//! flush, or now. (Real 64-byte cache lines preserve the order of their stores, but we do not rely
//! on that.) A non-temporal store counts as a store and its flush, so a line that changes after
//! one needs another flush. A process crash preserves all stores.
//!
//! A test schedules a crash after a number of drains. Just before the next drain, both crash images
//! (process kill and power loss) are captured, and later activity is ignored.

use std::{
    ops::Range,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use eagle_pmem::SimulatedPmem;
use fastrand::Rng;

/// The unit of atomic persistence.
const WORD_BYTES: usize = 8;
/// The cache line size, which is the unit of a flush.
const LINE_BYTES: usize = 64;

/// A bug to inject, which a test must detect.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum PmemFault {
    /// No bug.
    #[default]
    Healthy,
    /// The last line of a commit is not written back.
    SkipLastLine,
    /// Drains are skipped, except at the end of a commit.
    SkipDrains,
}

/// A handle to the memory, shared by a shard and its test.
#[derive(Clone, Debug)]
pub struct SimPmem(Arc<Mutex<PmemState>>);

#[derive(Debug)]
struct PmemState {
    durable: Vec<u8>,
    /// Flushes since the last drain, as offset and data.
    written_back: Vec<(usize, Vec<u8>)>,
    /// The number of drains until the crash, and the RNG that selects the surviving data.
    scheduled_crash: Option<(u32, Rng)>,
    images: Option<CrashImages>,
    in_commit: bool,
    fault: PmemFault,
}

/// The contents after each kind of crash.
#[derive(Clone, Debug)]
struct CrashImages {
    after_kill: Vec<u8>,
    after_power_loss: Vec<u8>,
}

impl SimPmem {
    /// Creates memory with these durable contents.
    #[must_use]
    pub fn new(durable: Vec<u8>, fault: PmemFault) -> Self {
        let (written_back, scheduled_crash, images) = (Vec::new(), None, None);
        Self(Arc::new(Mutex::new(PmemState {
            durable,
            written_back,
            scheduled_crash,
            images,
            in_commit: false,
            fault,
        })))
    }

    fn state(&self) -> MutexGuard<'_, PmemState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The durable contents, as a new process would map them.
    #[must_use]
    pub fn contents(&self) -> Vec<u8> {
        self.state().durable.clone()
    }

    /// Durably zeroes a range, as punching or filling a hole does.
    pub fn zero(&self, range: &Range<u64>) {
        let durable = &mut self.state().durable;
        let end = durable.len().min(range.end as usize);
        durable[end.min(range.start as usize)..end].fill(0);
    }

    /// Schedules a crash after this many more drains.
    pub fn schedule_crash(&self, drains: u32, rng: &mut Rng) {
        self.state().scheduled_crash = Some((drains, rng.fork()));
    }

    /// Marks the start or the end of a commit.
    pub fn set_in_commit(&self, is_on: bool) {
        self.state().in_commit = is_on;
    }

    /// Whether the scheduled crash has happened.
    #[must_use]
    pub fn has_crashed(&self) -> bool {
        self.state().images.is_some()
    }

    /// Simulates a process kill or a power loss, and makes the surviving data durable. Uses the
    /// scheduled crash if it has happened, and otherwise crashes now, with `pool` as the memory
    /// contents.
    pub fn crash(&self, is_killed: bool, pool: &[u8], rng: &mut Rng) {
        let mut state = self.state();
        let images = state.images.take().unwrap_or_else(|| state.capture_images(pool, rng));
        state.durable = if is_killed { images.after_kill } else { images.after_power_loss };
        (state.scheduled_crash, state.in_commit) = (None, false);
        state.written_back.clear();
    }
}

impl SimulatedPmem for SimPmem {
    fn flush(&mut self, range: Range<u64>, bytes: &[u8]) {
        let mut state = self.state();
        if state.images.is_none() {
            let start = usize::try_from(range.start).expect("64 bits");
            assert!(
                start.is_multiple_of(WORD_BYTES) && bytes.len().is_multiple_of(WORD_BYTES),
                "whole words"
            );
            state.written_back.push((start, bytes.to_vec()));
        }
    }

    fn drain(&mut self, pool: &[u8]) {
        self.state().drain(pool);
    }
}

impl PmemState {
    fn drain(&mut self, pool: &[u8]) {
        if self.images.is_some() || self.fault == PmemFault::SkipDrains && !self.in_commit {
            return;
        }
        match &mut self.scheduled_crash {
            Some((0, rng)) => {
                let mut rng = rng.fork();
                self.images = Some(self.capture_images(pool, &mut rng));
                return;
            }
            Some((drains, _)) => *drains -= 1,
            None => {}
        }
        if self.fault == PmemFault::SkipLastLine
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

    fn capture_images(&self, pool: &[u8], rng: &mut Rng) -> CrashImages {
        let mut after_power_loss = self.durable.clone();
        after_power_loss.resize(pool.len(), 0);
        let survival_rate = rng.u8(0..=4);
        let mut survive = |target: &mut [u8], bytes: &[u8]| {
            for (word, new) in target
                .as_chunks_mut::<WORD_BYTES>()
                .0
                .iter_mut()
                .zip(bytes.as_chunks::<WORD_BYTES>().0)
            {
                if word != new && rng.u8(0..4) < survival_rate {
                    word.copy_from_slice(new);
                }
            }
        };
        for (start, bytes) in &self.written_back {
            survive(&mut after_power_loss[*start..*start + bytes.len()], bytes);
        }
        for (line, bytes) in after_power_loss.chunks_mut(LINE_BYTES).zip(pool.chunks(LINE_BYTES)) {
            if line != bytes {
                survive(line, bytes);
            }
        }
        CrashImages { after_kill: pool.to_vec(), after_power_loss }
    }
}
