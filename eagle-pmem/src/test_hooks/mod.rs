//! Two hooks with which a test reaches the rare paths of a server process. They work only in test
//! builds (`debug_assertions`). A release build reads neither variable: its sizes are constants,
//! and its marks compile to nothing. The tables exist in all builds, so that a test can read them.
//!
//! **Small sizes.** `EAGLE_TEST_SIZES="NAME=VALUE NAME=VALUE"` lowers [`sizes`] that no directive
//! sets, so that kilobytes reach the paths that otherwise need megabytes. Each combination must be
//! a correct server, also if its peers or its next start have other values. So no stored format,
//! protocol or reply may depend on such a size. The use of memory and disk space does, and with it
//! the point at which a limit is reached.
//!
//! **Marks.** [`reached!`](crate::reached) names a rare state. If `EAGLE_TEST_MARKS` is the
//! absolute path of a [`MarkFile`], the process counts there how often it reaches each mark. The
//! test can also kill or delay it at a mark ([`MarkAction`]).
//!
//! To add a size or a mark, add a row to its table. `tidy::` checks that each row is used.

mod marks;
pub mod sizes;

use std::{env, path::Path};

#[doc(hidden)]
pub use marks::active_mark_file;
pub use marks::{MARKS, MarkAction, MarkFile, mark_index};
pub use sizes::{AdjustableSize, SIZES};

/// The environment variable that lowers sizes.
pub const SIZES_VARIABLE: &str = "EAGLE_TEST_SIZES";
/// The environment variable that names the [`MarkFile`].
pub const MARKS_VARIABLE: &str = "EAGLE_TEST_MARKS";

/// Applies both variables in a test build. Call it once, before any size is used.
///
/// # Errors
/// A variable is invalid. The message says why.
pub fn init() -> Result<(), String> {
    if !cfg!(debug_assertions) {
        return Ok(());
    }
    if let Some(settings) = env::var_os(SIZES_VARIABLE) {
        sizes::lower(&settings.to_string_lossy())
            .map_err(|reason| format!("{SIZES_VARIABLE}: {reason}"))?;
    }
    if let Some(path) = env::var_os(MARKS_VARIABLE) {
        marks::activate(Path::new(&path))
            .map_err(|error| format!("{MARKS_VARIABLE}: '{}': {error}", path.display()))?;
    }
    Ok(())
}
