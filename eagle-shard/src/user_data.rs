//! Key names, values and arguments in messages, which `hide-user-data-from-log` hides.
//!
//! An error may become text long before it is logged, so the setting applies wherever such data is
//! formatted, in the whole process. Only a server sets it: the tools show everything. Replies and
//! files, which must have the data, do not use this module.

use std::{
    fmt,
    sync::atomic::{AtomicBool, Ordering},
};

static IS_HIDDEN: AtomicBool = AtomicBool::new(false);

/// Sets whether [`UserData`] is hidden.
pub fn set_hidden(is_hidden: bool) {
    IS_HIDDEN.store(is_hidden, Ordering::Relaxed);
}

/// Displays as its contents, or as `(redacted)`.
#[derive(Clone, Copy)]
pub struct UserData<T>(pub T);

impl<T: fmt::Display> fmt::Display for UserData<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if IS_HIDDEN.load(Ordering::Relaxed) { f.write_str("(redacted)") } else { self.0.fmt(f) }
    }
}
