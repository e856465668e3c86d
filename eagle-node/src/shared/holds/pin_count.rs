//! A count of pins that all cores take often, and that is seldom read.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

use crossbeam_utils::CachePadded;

use crate::origin::CoreId;

/// The count is divided among cache lines, so that few cores write to the same one.
#[derive(Debug)]
pub(crate) struct PinCount<const LINES: usize = 32>([Arc<CachePadded<AtomicUsize>>; LINES]);

impl<const LINES: usize> Default for PinCount<LINES> {
    fn default() -> Self {
        Self(std::array::from_fn(|_| Arc::default()))
    }
}

impl<const LINES: usize> PinCount<LINES> {
    /// Takes a pin for a core.
    pub(crate) fn pin(&self, core: CoreId) -> PinGuard {
        let count = &self.0[core.index() % LINES];
        count.fetch_add(1, SeqCst);
        PinGuard(Arc::clone(count))
    }

    /// True if a pin from before the call still exists.
    pub(crate) fn has_pins(&self) -> bool {
        self.0.iter().any(|count| count.load(SeqCst) > 0)
    }
}

/// A pin, which ends when it is dropped.
#[derive(Debug)]
pub(crate) struct PinGuard(Arc<CachePadded<AtomicUsize>>);

impl Drop for PinGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}
