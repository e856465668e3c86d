//! Makes tests independent of how long their threads and servers are stalled on a busy machine.

use std::{
    thread,
    time::{Duration, Instant},
};

/// How long something may take that normally happens within seconds.
pub const TIMEOUT: Duration = Duration::from_secs(60);

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How often [`check_timing`] measures at most.
const MEASUREMENTS_MAX: usize = 6;

/// Polls until `probe` returns a value.
///
/// # Panics
/// After [`TIMEOUT`], with the last error.
#[track_caller]
pub fn wait_for<T>(mut probe: impl FnMut() -> Result<T, String>) -> T {
    let deadline = Instant::now() + TIMEOUT;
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
/// After [`TIMEOUT`].
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    wait_for(|| if condition() { Ok(()) } else { Err(what.to_owned()) });
}

/// Checks a claim about time, such as "within a second" or "before the key expires", by the best of
/// a few measurements. A stall can make such a claim false, but cannot make it true.
///
/// `measure` returns an error only if it was too slow. It asserts everything else, so that a wrong
/// result fails the test at once.
///
/// # Panics
/// If all measurements are too slow.
#[track_caller]
pub fn check_timing(mut measure: impl FnMut() -> Result<(), String>) {
    let errors: Vec<String> = (0..MEASUREMENTS_MAX).map_while(|_| measure().err()).collect();
    assert!(errors.len() < MEASUREMENTS_MAX, "always too slow:\n{}", errors.join("\n"));
}

/// The result of a measurement for [`check_timing`].
///
/// # Errors
/// If `limit` has passed since `started`.
pub fn within(limit: Duration, started: Instant) -> Result<(), String> {
    let took = started.elapsed();
    if took < limit { Ok(()) } else { Err(format!("{took:?}, not less than {limit:?}")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn measuring_ends_with_the_first_result_in_time() {
        let mut results = [Err("slow".to_owned()), Ok(())].into_iter();
        check_timing(|| results.next().expect("no further measurement"));
        assert!(results.next().is_none());
    }

    #[test]
    #[should_panic(expected = "always too slow")]
    fn a_claim_that_never_holds_fails() {
        check_timing(|| within(Duration::ZERO, Instant::now()));
    }
}
