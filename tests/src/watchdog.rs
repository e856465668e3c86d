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
const LOOK: Duration = Duration::from_millis(200);

#[derive(Debug, Default)]
struct State {
    steps: AtomicU64,
    is_over: AtomicBool,
    log: Mutex<Vec<String>>,
}

/// Monitors the thread that created it.
#[derive(Debug)]
pub struct Watchdog(Arc<State>);

impl Default for Watchdog {
    fn default() -> Self {
        let state = Arc::new(State::default());
        let (watched, id) = (Arc::clone(&state), rustix::thread::gettid().as_raw_nonzero());
        thread::spawn(move || watch(&watched, &format!("/proc/self/task/{id}/schedstat")));
        Self(state)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Relaxed);
    }
}

impl Watchdog {
    /// Reports that the test has made progress.
    pub fn step(&self) {
        self.0.steps.fetch_add(1, Ordering::Relaxed);
    }

    /// Appends a line to the log.
    pub fn note(&self, line: String) {
        self.log().push(line);
    }

    /// Restarts the log with this line.
    pub fn begin(&self, line: String) {
        *self.log() = vec![line];
    }

    /// The first line of the log, and its `last` last lines.
    #[must_use]
    pub fn story(&self, last: usize) -> String {
        story(&self.log(), last)
    }

    fn log(&self) -> std::sync::MutexGuard<'_, Vec<String>> {
        self.0.log.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn story(log: &[String], last: usize) -> String {
    let behind = log.len().saturating_sub(last).max(1);
    log.iter().take(1).chain(&log[behind.min(log.len())..]).cloned().collect::<Vec<_>>().join("\n")
}

fn watch(state: &State, times: &str) {
    let used_ns = || {
        let text = fs::read_to_string(times).unwrap_or_default();
        text.split(' ').next().and_then(|word| word.parse::<u64>().ok()).unwrap_or_default()
    };
    let (mut seen, mut since_ns, mut since) = (0, used_ns(), Instant::now());
    while !state.is_over.load(Ordering::Relaxed) {
        thread::sleep(LOOK);
        let steps = state.steps.load(Ordering::Relaxed);
        if steps != seen {
            (seen, since_ns, since) = (steps, used_ns(), Instant::now());
        } else if used_ns().saturating_sub(since_ns) > STEP_NS_MAX || since.elapsed() > STEP_MAX {
            let log = state.log.lock().unwrap_or_else(PoisonError::into_inner);
            let text = format!("a step does not end: {}\n", story(&log, 30));
            let _ = std::io::stderr().write_all(text.as_bytes());
            process::abort();
        }
    }
}
