//! Keeps function libraries from changing between the checks of an `FCALL` and its start.
//!
//! A function's flags and key usage decide whether it is shipped, and whether it shares its locks.
//! Such a call *pins* the libraries until it starts. A change announces itself, and waits for the
//! pins before it locks any key. Calls that come later take exclusive locks, which suit any
//! function.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::SeqCst},
};

/// Counts the pins and the announced changes. Each side increments its count before it reads the
/// other, so at least one sees the other.
#[derive(Debug, Default)]
pub(crate) struct LibraryGuards {
    pins: Arc<AtomicUsize>,
    changes: Arc<AtomicUsize>,
}

impl LibraryGuards {
    /// Pins the libraries, unless they are about to change.
    pub(crate) fn try_pin(&self) -> Option<LibraryGuard> {
        let pin = LibraryGuard::new(&self.pins);
        (self.changes.load(SeqCst) == 0).then_some(pin)
    }

    /// Prevents new pins.
    pub(crate) fn announce_change(&self) -> LibraryGuard {
        LibraryGuard::new(&self.changes)
    }

    /// Whether an announced change must still wait.
    pub(crate) fn has_pins(&self) -> bool {
        self.pins.load(SeqCst) > 0
    }
}

/// A pin or an announcement, which ends when it is dropped.
#[derive(Debug)]
pub struct LibraryGuard(Arc<AtomicUsize>);

impl LibraryGuard {
    fn new(count: &Arc<AtomicUsize>) -> Self {
        count.fetch_add(1, SeqCst);
        Self(Arc::clone(count))
    }
}

impl Drop for LibraryGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, SeqCst);
    }
}
