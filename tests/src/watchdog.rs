//! A watchdog that aborts a stuck test and prints how to reproduce it.
//!
//! A core in an infinite loop never returns to the test, so no step limit can detect it. The
//! watchdog thread checks how much CPU time the test has used since its last step.

use std::{
    fs,
    io::Write,
    process,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

/// The CPU time limit of a step, thousands of times the longest normal step.
const STEP_NS_MAX: u64 = 10_000_000_000;
/// The wall-clock limit of a step, allowing for a busy machine.
const STEP_MAX: Duration = Duration::from_secs(120);
/// The interval between checks.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
struct WatchdogState {
    steps: AtomicU64,
    is_done: AtomicBool,
    log: Mutex<Vec<String>>,
}

/// Monitors the thread that created it.
#[derive(Debug)]
pub struct TestWatchdog(Arc<WatchdogState>);

impl Default for TestWatchdog {
    fn default() -> Self {
        let state = Arc::new(WatchdogState::default());
        let (watched, id) = (Arc::clone(&state), rustix::thread::gettid().as_raw_nonzero());
        thread::spawn(move || watch(&watched, &format!("/proc/self/task/{id}/schedstat")));
        Self(state)
    }
}

impl Drop for TestWatchdog {
    fn drop(&mut self) {
        self.0.is_done.store(true, Ordering::Relaxed);
    }
}

impl TestWatchdog {
    /// Reports that the test has made progress.
    pub fn step(&self) {
        self.0.steps.fetch_add(1, Ordering::Relaxed);
    }

    /// Appends a line to the log.
    pub fn log_line(&self, line: String) {
        self.log().push(line);
    }

    /// Restarts the log with this line.
    pub fn restart_log(&self, line: String) {
        *self.log() = vec![line];
    }

    /// The first line of the log, and its `last` last lines.
    #[must_use]
    pub fn log_excerpt(&self, last: usize) -> String {
        log_excerpt(&self.log(), last)
    }

    fn log(&self) -> std::sync::MutexGuard<'_, Vec<String>> {
        self.0.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn log_excerpt(log: &[String], last: usize) -> String {
    let tail_start = log.len().saturating_sub(last).max(1);
    log.iter()
        .take(1)
        .chain(&log[tail_start.min(log.len())..])
        .cloned()
        .collect::<Vec<_>>()
        .join("\n")
}

fn watch(state: &WatchdogState, schedstat_path: &str) {
    let used_ns = || {
        let text = fs::read_to_string(schedstat_path).unwrap_or_default();
        text.split(' ').next().and_then(|word| word.parse::<u64>().ok()).unwrap_or_default()
    };
    let (mut seen, mut since_ns, mut since) = (0, used_ns(), Instant::now());
    while !state.is_done.load(Ordering::Relaxed) {
        thread::sleep(CHECK_INTERVAL);
        let steps = state.steps.load(Ordering::Relaxed);
        if steps != seen {
            (seen, since_ns, since) = (steps, used_ns(), Instant::now());
        } else if used_ns().saturating_sub(since_ns) > STEP_NS_MAX || since.elapsed() > STEP_MAX {
            let log = state.log.lock().unwrap_or_else(PoisonError::into_inner);
            let text = format!("a step does not end: {}\n", log_excerpt(&log, 30));
            let _ = std::io::stderr().write_all(text.as_bytes());
            process::abort();
        }
    }
}
