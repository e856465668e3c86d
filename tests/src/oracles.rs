//! The real servers that tests compare EagleDB with, beside Debian's `redis-server` of the `PATH`.
//!
//! `deploy/peers.sh` installs them from conda-forge, and names them in the environment. A test
//! that lacks its oracle prints a line that begins with `skipped:`.

use std::path::PathBuf;

/// Redis 8.8: the oracle for everything that is newer than Redis 7.0.
pub fn redis8() -> Option<PathBuf> {
    find_program("EAGLE_REDIS8_BIN", "Redis 8.8")
}

/// Valkey 9.1: the oracle for what only Valkey has.
pub fn valkey9() -> Option<PathBuf> {
    find_program("EAGLE_VALKEY9_BIN", "Valkey 9.1")
}

#[expect(clippy::print_stderr, reason = "a test says what it skips")]
fn find_program(variable: &str, name: &str) -> Option<PathBuf> {
    let path = std::env::var_os(variable).map(PathBuf::from);
    if path.is_none() {
        eprintln!("skipped: what needs {name}, because {variable} is not set (deploy/peers.sh)");
    }
    path
}
