//! Keeps function libraries from changing between the checks of an `FCALL` and its start.
//!
//! A function's flags and key usage decide whether it is shipped, and whether it shares its locks.
//! Such a call *pins* the libraries until it starts. A change announces itself, and waits for the
//! pins before it locks any key. Calls that come later take exclusive locks, which suit any
//! function.

use super::holds::pin_count::{PinCount, PinGuard};
use crate::origin::CoreId;

/// Counts the pins and the announced changes. Each side increments its count before it reads the
/// other, so at least one sees the other.
#[derive(Debug, Default)]
pub(crate) struct LibraryGuards {
    pins: PinCount,
    changes: PinCount<1>,
}

impl LibraryGuards {
    /// Pins the libraries, unless they are about to change.
    pub(crate) fn try_pin(&self, core: CoreId) -> Option<PinGuard> {
        let pin = self.pins.pin(core);
        (!self.is_changing()).then_some(pin)
    }

    /// Whether a change is announced. The cores may then have different libraries, or those from
    /// the middle of a transaction, so only a command that has locked all keys may show them.
    pub(crate) fn is_changing(&self) -> bool {
        self.changes.has_pins()
    }

    /// Prevents new pins.
    pub(crate) fn announce_change(&self, core: CoreId) -> PinGuard {
        self.changes.pin(core)
    }

    /// Whether an announced change must still wait.
    pub(crate) fn has_pins(&self) -> bool {
        self.pins.has_pins()
    }
}
