//! Makes tests independent of how long their threads and servers are stalled on a busy machine.

use std::{
    thread,
    time::{Duration, Instant},
};

/// How long something may take that normally happens within seconds.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// In the long run, a test may share its CPUs with dozens of servers under load.
const LONG_RUN_FACTOR: u32 = 5;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Polls until `probe` returns a value.
///
/// # Panics
/// After [`TIMEOUT`], or a multiple of it in the long run, with the last error.
#[track_caller]
pub fn wait_for<T>(mut probe: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + TIMEOUT * if crate::is_long() { LONG_RUN_FACTOR } else { 1 };
    loop {
        match probe() {
            Ok(value) => return value,
            Err(error) => assert!(Instant::now() < deadline, "not in time: {error}"),
        }
        thread::sleep(POLL_INTERVAL);
    }
}

/// Polls until a condition holds.
///
/// # Panics
/// As [`wait_for`] does.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(|| if condition() { Ok(()) } else { Err(what.to_owned()) });
}
