//! The vigil sees to it that no core sleeps for good. The main thread keeps it.
//!
//! ```text
//!  the core ticks ─────────────────────────────────────────────▶ it lives
//!  no tick, and its thread works, or waits for a processor ─────▶ busy, with a long script for instance: left alone
//!  no tick, and its thread has only slept since the last look ──▶ stuck: a signal wakes it, and /ready says 503
//! ```
//!
//! A core sleeps for a tenth of a second at most, and then ticks. A thread that sleeps for longer
//! has lost its wake-up, or hangs in a system call. It may still run for a moment now and then: the
//! kernel lets it end operations of its ring.
//!
//! What always holds: a core that works is never called stuck, however long it takes. Nor is one
//! that hardly gets a processor, or that reads page after page of its pool. The supervisor is told
//! of all these by the pings that it misses ([`crate::os::supervisor`]).
//!
//! From: proc_pid_stat(5).

use std::{
    fs,
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use crate::{origin::CoreId, os::signal, shared::heartbeat::Heartbeat};

/// How often it looks: many ticks.
const LOOK: Duration = Duration::from_secs(1);
/// Hundredths of a second that a thread may work from one look to the next if it only sleeps.
const WORK_MAX: u64 = 10;

/// What the main thread remembers of the cores.
#[derive(Debug)]
pub(super) struct Vigil {
    cores: Vec<Watched>,
    looked: Instant,
}

/// A core, as it was at the last look.
#[derive(Debug)]
struct Watched {
    thread: libc::pid_t,
    ticks: u64,
    /// When a look found that it had ticked.
    ticked: Instant,
    /// Its thread at the last look, if that was not running and had not ticked; and whether it has
    /// only waited since the look before.
    wait: Option<(Wait, bool)>,
}

/// A thread that does not run, as the system tells of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Wait {
    /// S for sleep, D for a disk, t and T if it is stopped.
    state: char,
    /// Pages that it has waited for so far.
    pages: u64,
    /// Time that it has worked so far, in hundredths of a second.
    worked: u64,
}

impl Wait {
    /// That of a thread of this process, if it does not run.
    fn of(thread: libc::pid_t) -> Option<Self> {
        Self::parse(&fs::read_to_string(format!("/proc/self/task/{thread}/stat")).ok()?)
    }

    /// Reads the line behind the thread's name, which may have blanks.
    fn parse(stat: &str) -> Option<Self> {
        let fields: Vec<&str> = stat.rsplit_once(") ")?.1.split(' ').collect();
        let number = |at: usize| fields.get(at)?.parse::<u64>().ok();
        let state = fields[0].chars().next().filter(|state| *state != 'R')?;
        Some(Self { state, pages: number(9)?, worked: number(11)? + number(12)? })
    }

    /// Whether the thread has only waited since then.
    fn goes_on_from(self, before: Self) -> bool {
        self.pages == before.pages && self.worked.saturating_sub(before.worked) <= WORK_MAX
    }

    /// What the thread does, for the log.
    fn name(self) -> &'static str {
        match self.state {
            'D' => "waits for a disk",
            't' | 'T' => "is stopped",
            _ => "sleeps",
        }
    }
}

impl Vigil {
    /// Of no core yet.
    pub(super) fn new() -> Self {
        Self { cores: Vec::new(), looked: Instant::now() }
    }

    /// Watches over one more core from now on, which runs on this thread. They come in any order.
    pub(super) fn add(&mut self, core: CoreId, thread: libc::pid_t) {
        if self.cores.len() <= core.index() {
            self.cores.resize_with(core.index() + 1, || Watched::new(0));
        }
        self.cores[core.index()] = Watched::new(thread);
    }

    /// Looks at all cores if it is time, and wakes those that are stuck. `rescues` counts them.
    pub(super) fn look(&mut self, pulse: &Heartbeat, rescues: &AtomicU64) {
        if self.looked.elapsed() < LOOK {
            return;
        }
        self.looked = Instant::now();
        for ((core, watched), ticks) in (0..).zip(&mut self.cores).zip(pulse.counts()) {
            let thread = watched.thread;
            let was_stuck = watched.is_stuck();
            watched.look(ticks, || Wait::of(thread).filter(|_| !pulse.is_borrowed(CoreId(core))));
            match &watched.wait {
                Some((wait, true)) => {
                    if !was_stuck {
                        rescues.fetch_add(1, Ordering::Relaxed);
                        tracing::error!(
                            "Core {core} does not go on: its thread {}, and has for {:.1} seconds. \
                             The server tries to wake it. If it stays so, restart the server",
                            wait.name(),
                            watched.ticked.elapsed().as_secs_f64()
                        );
                    }
                    signal::interrupt(thread);
                }
                _ if was_stuck => tracing::warn!("Core {core} goes on"),
                _ => {}
            }
            pulse.set_stuck(CoreId(core), watched.is_stuck());
        }
    }
}

impl Watched {
    fn new(thread: libc::pid_t) -> Self {
        Self { thread, ticks: 0, ticked: Instant::now(), wait: None }
    }

    fn is_stuck(&self) -> bool {
        matches!(self.wait, Some((_, true)))
    }

    /// Compares the core with what it was at the last look.
    fn look(&mut self, ticks: u64, wait: impl FnOnce() -> Option<Wait>) {
        if ticks != self.ticks {
            (self.ticks, self.ticked, self.wait) = (ticks, Instant::now(), None);
            return;
        }
        let before = self.wait.map(|(wait, _)| wait);
        self.wait =
            wait().map(|wait| (wait, before.is_some_and(|before| wait.goes_on_from(before))));
    }
}

#[cfg(test)]
mod tests {
    use std::{sync::mpsc, thread};

    use super::*;
    use crate::runtime::ring::Ring;

    fn wait(state: char, pages: u64, worked: u64) -> Option<Wait> {
        Some(Wait { state, pages, worked })
    }

    #[test]
    fn only_who_sleeps_and_does_not_tick_is_stuck() {
        // Each look at a core: its ticks, and its thread if that does not run. A long script works,
        // and may sleep for a moment; a core without a processor is runnable; another reads page
        // after page.
        let looks = |looks: &[(u64, Option<Wait>)]| {
            let mut watched = Watched::new(1);
            let each = looks.iter().map(|(ticks, wait)| {
                watched.look(*ticks, || *wait);
                watched.is_stuck()
            });
            each.collect::<Vec<bool>>()
        };
        let lives = looks(&[(10, wait('S', 7, 1)), (20, wait('S', 7, 1)), (30, wait('S', 7, 1))]);
        assert_eq!(lives, [false; 3], "it ticks");
        assert_eq!(looks(&[(10, None); 9]), [false; 9], "it runs, or would");
        let works = looks(&[(10, None), (10, wait('S', 7, 100)), (10, wait('S', 7, 190))]);
        assert_eq!(works, [false; 3], "it works");
        let reads = looks(&[(10, None), (10, wait('D', 7, 1)), (10, wait('D', 90, 2)), (10, None)]);
        assert_eq!(reads, [false; 4], "it reads");
        let sleeps =
            [(10, None), (10, wait('S', 7, 1)), (10, wait('S', 7, 2)), (11, wait('S', 7, 2))];
        assert_eq!(looks(&sleeps), [false, false, true, false]);
    }

    #[test]
    fn the_system_tells_of_a_wait() {
        // As Linux writes it; a thread that runs is in none.
        let stat = |state: &str| {
            format!("77 (a) b) {state} 1 2 3 0 -1 4194368 50 0 6 0 30 4 0 0 20 0 3 0 912 4096 9\n")
        };
        assert_eq!(Wait::parse(&stat("S")), wait('S', 6, 34));
        assert_eq!(Wait::parse(&stat("t")), wait('t', 6, 34));
        assert_eq!(Wait::parse(&stat("R")), None);
        // SAFETY: returns a number.
        let own = unsafe { libc::gettid() };
        assert_eq!(Wait::of(own), None, "this thread runs");
    }

    #[test]
    fn a_core_that_nothing_wakes_is_woken() {
        // Its thread waits in a ring for an hour, with nothing to come. The vigil sees that within
        // seconds, says so, and the signal ends the wait.
        signal::allow_interrupts().expect("a handler");
        let (tell, told) = mpsc::channel();
        let sleeper = thread::spawn(move || {
            // SAFETY: returns a number.
            let own = unsafe { libc::gettid() };
            tell.send(own).expect("it is heard");
            Ring::new().expect("a ring").wait(Duration::from_secs(3600));
        });
        let (mut vigil, pulse, rescues) = (Vigil::new(), Heartbeat::of(1), AtomicU64::new(0));
        vigil.add(CoreId(0), told.recv().expect("a thread"));
        let begun = Instant::now();
        let mut was_stuck = false;
        while !sleeper.is_finished() {
            assert!(begun.elapsed() < Duration::from_secs(60), "it still sleeps");
            vigil.look(&pulse, &rescues);
            was_stuck |= pulse.stuck() == [0];
            thread::sleep(Duration::from_millis(20));
        }
        sleeper.join().expect("it ends well");
        assert!(was_stuck && rescues.load(Ordering::Relaxed) == 1);
        pulse.beat(CoreId(0));
        thread::sleep(LOOK);
        vigil.look(&pulse, &rescues);
        assert_eq!(pulse.stuck(), [0; 0]);
    }
}
