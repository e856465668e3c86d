//! The watchdog on the main thread, which ensures that no core (a thread that serves one shard)
//! sleeps forever.
//!
//! ```text
//!   the core ticks ──────────────────────────────────────────────▶ alive
//!   no tick, and its thread is running or runnable ──────────────▶ busy, as with a long script
//!   no tick, and its thread has only slept since the last check ─▶ stuck: signal it; /ready is 503
//! ```
//!
//! A core sleeps for at most a second, and then ticks. A thread that sleeps longer has
//! lost its wake-up, or hangs in a system call. It may still run briefly now and then, when the
//! kernel lets it complete operations of its io_uring.
//!
//! Invariant: a working core is never reported as stuck, however long it takes. Nor is one that is
//! starved of CPU time, or that is paging in its log file. The supervisor detects all of these by
//! missed pings ([`crate::os::supervisor`]).
//!
//! From: proc_pid_stat(5).

use std::{
    fs,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use crate::{origin::CoreId, os::signal, shared::heartbeat::CoreHeartbeats};

/// The interval between checks. Two of them are longer than any sleep of a core.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The most CPU time between two checks, in hundredths of a second, for a thread that counts as
/// sleeping.
const IDLE_CPU_TIME_MAX: u64 = 10;

/// The watchdog's record of the cores.
#[derive(Debug)]
pub(super) struct CoreWatchdog {
    cores: Vec<WatchedCore>,
    last_check: Instant,
}

/// A core's state at the last check.
#[derive(Debug)]
struct WatchedCore {
    thread: libc::pid_t,
    ticks: u64,
    /// When a check last found that it had ticked.
    last_tick_seen: Instant,
    /// Its thread's state at the last check, if it was not running and had not ticked, and whether
    /// it had only waited since the check before.
    wait: Option<(ThreadWait, bool)>,
}

/// The state of a thread that is not running, from procfs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ThreadWait {
    /// S for sleeping, D for disk wait, t and T for stopped.
    state: char,
    /// Its major page faults so far.
    major_faults: u64,
    /// Its CPU time so far, in hundredths of a second.
    cpu_time: u64,
}

impl ThreadWait {
    /// The state of a thread of this process, if it is not running.
    fn of(thread: libc::pid_t) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/self/task/{thread}/stat")).ok()?)
    }

    /// Parses the fields after the thread's name, which may contain spaces.
    fn parse(stat: &str) -> Option<Self> {
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
        let state = fields[0].chars().next().filter(|state| *state != 'R')?;
        Some(Self { state, major_faults: number(9)?, cpu_time: number(11)? + number(12)? })
    }

    /// Whether the thread has only waited since `before`.
    fn has_only_waited_since(self, before: Self) -> bool {
        self.major_faults == before.major_faults
            && self.cpu_time.saturating_sub(before.cpu_time) <= IDLE_CPU_TIME_MAX
    }

    /// Describes the state, for the log.
    fn describe(self) -> &'static str {
        match self.state {
            'D' => "waits for a disk",
            't' | 'T' => "is stopped",
            _ => "sleeps",
        }
    }
}

impl CoreWatchdog {
    /// A watchdog without any cores yet.
    pub(super) fn new() -> Self {
        Self { cores: Vec::new(), last_check: Instant::now() }
    }

    /// Starts watching a core that runs on this thread. Cores may be added in any order.
    pub(super) fn add(&mut self, core: CoreId, thread: libc::pid_t) {
        if self.cores.len() <= core.index() {
            self.cores.resize_with(core.index() + 1, || WatchedCore::new(0));
        }
        self.cores[core.index()] = WatchedCore::new(thread);
    }

    /// Checks all cores if it is time, and wakes those that are stuck. `stuck_core_wakeups` counts
    /// them.
    pub(super) fn check(&mut self, heartbeat: &CoreHeartbeats, stuck_core_wakeups: &AtomicU64) {
        if self.last_check.elapsed() < CHECK_INTERVAL {
            return;
        }
        self.last_check = Instant::now();
        for ((core, watched), ticks) in (0..).zip(&mut self.cores).zip(heartbeat.counts()) {
            let thread = watched.thread;
            let was_stuck = watched.is_stuck();
            // A *borrowed* core is being run by another thread, so its own thread may sleep.
            watched.check(ticks, || {
                ThreadWait::of(thread).filter(|_| !heartbeat.is_borrowed(CoreId(core)))
            });
            match &watched.wait {
                Some((wait, true)) => {
                    if !was_stuck {
                        stuck_core_wakeups.fetch_add(1, Ordering::Relaxed);
                        tracing::error!(
                            "Shard {core} has been stuck for {:.1} s: its thread {}. The server \
                             tries to wake it. Restart the server if it does not recover",
                            watched.last_tick_seen.elapsed().as_secs_f64(),
                            wait.describe()
                        );
                    }
                    signal::interrupt(thread);
                }
                _ if was_stuck => tracing::warn!("Shard {core} is running again"),
                _ => {}
            }
            heartbeat.set_stuck(CoreId(core), watched.is_stuck());
        }
    }
}

impl WatchedCore {
    fn new(thread: libc::pid_t) -> Self {
        Self { thread, ticks: 0, last_tick_seen: Instant::now(), wait: None }
    }

    fn is_stuck(&self) -> bool {
        matches!(self.wait, Some((_, true)))
    }

    /// Compares the core with its state at the last check.
    fn check(&mut self, ticks: u64, wait: impl FnOnce() -> Option<ThreadWait>) {
        if ticks != self.ticks {
            (self.ticks, self.last_tick_seen, self.wait) = (ticks, Instant::now(), None);
            return;
        }
        let before = self.wait.map(|(wait, _)| wait);
        self.wait = wait()
            .map(|wait| (wait, before.is_some_and(|before| wait.has_only_waited_since(before))));
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use super::*;
    use crate::{
        os::threads,
        runtime::ring::{IoBackend, Ring, on_both_backends},
    };

    fn wait(state: char, major_faults: u64, cpu_time: u64) -> Option<ThreadWait> {
        Some(ThreadWait { state, major_faults, cpu_time })
    }

    #[test]
    fn only_a_sleeping_core_that_does_not_tick_is_stuck() {
        // Each check has a core's ticks, and its thread's state if that is not running. A long
        // script works and may sleep briefly, a starved core is runnable, and another is paging.
        let checks = |checks: &[(u64, Option<ThreadWait>)]| {
            let mut watched = WatchedCore::new(1);
            let each = checks.iter().map(|(ticks, wait)| {
                watched.check(*ticks, || *wait);
                watched.is_stuck()
            });
            each.collect::<Vec<bool>>()
        };
        let lives = checks(&[(10, wait('S', 7, 1)), (20, wait('S', 7, 1)), (30, wait('S', 7, 1))]);
        assert_eq!(lives, [false; 3], "it ticks");
        assert_eq!(checks(&[(10, None); 9]), [false; 9], "it runs, or would");
        let works = checks(&[(10, None), (10, wait('S', 7, 100)), (10, wait('S', 7, 190))]);
        assert_eq!(works, [false; 3], "it works");
        let reads =
            checks(&[(10, None), (10, wait('D', 7, 1)), (10, wait('D', 90, 2)), (10, None)]);
        assert_eq!(reads, [false; 4], "it reads");
        let sleeps =
            [(10, None), (10, wait('S', 7, 1)), (10, wait('S', 7, 2)), (11, wait('S', 7, 2))];
        assert_eq!(checks(&sleeps), [false, false, true, false]);
    }

    #[test]
    fn a_wait_state_is_parsed_from_procfs() {
        // In Linux's format. A running thread has no wait state.
        let stat = |state: &str| {
            format!("77 (a) b) {state} 1 2 3 0 -1 4194368 50 0 6 0 30 4 0 0 20 0 3 0 912 4096 9\n")
        };
        assert_eq!(ThreadWait::parse(&stat("S")), wait('S', 6, 34));
        assert_eq!(ThreadWait::parse(&stat("t")), wait('t', 6, 34));
        assert_eq!(ThreadWait::parse(&stat("R")), None);
        assert_eq!(ThreadWait::of(threads::current_id()), None, "this thread runs");
    }

    on_both_backends!(a_core_that_nothing_wakes_is_woken);

    fn a_core_that_nothing_wakes_is_woken(backend: IoBackend) {
        // Its thread waits in an idle ring for an hour. The watchdog detects that within seconds
        // and reports it, and the signal ends the wait.
        signal::allow_interrupts().expect("a handler");
        let (sender, receiver) = mpsc::channel();
        let sleeper = thread::spawn(move || {
            sender.send(threads::current_id()).expect("it is heard");
            Ring::new(backend).expect("a ring").wait(Duration::from_secs(3600));
        });
        let (mut watchdog, heartbeat, stuck_core_wakeups) =
            (CoreWatchdog::new(), CoreHeartbeats::new(1), AtomicU64::new(0));
        watchdog.add(CoreId(0), receiver.recv().expect("a thread"));
        let started = Instant::now();
        let mut was_stuck = false;
        while !sleeper.is_finished() {
            assert!(started.elapsed() < Duration::from_secs(60), "it still sleeps");
            watchdog.check(&heartbeat, &stuck_core_wakeups);
            was_stuck |= heartbeat.stuck_cores() == [0];
            thread::sleep(Duration::from_millis(20));
        }
        sleeper.join().expect("it ends well");
        assert!(was_stuck && stuck_core_wakeups.load(Ordering::Relaxed) == 1);
        heartbeat.beat(CoreId(0));
        thread::sleep(CHECK_INTERVAL);
        watchdog.check(&heartbeat, &stuck_core_wakeups);
        assert_eq!(heartbeat.stuck_cores(), [0; 0]);
    }
}
