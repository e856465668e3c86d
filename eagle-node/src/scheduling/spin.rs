//! Whether an idle thread spins or sleeps.
//!
//! Sleeping and waking costs about 30 us in a virtual machine, more than a small request. So a core
//! whose last work arrived within `spin-us` of the work before it spins for that long, in user
//! space except for a `sched_yield`. That call gives the CPU at once to a client or a kernel thread
//! that shares it.
//!
//! Spinning only pays while the core has the CPU to itself. A busy process on the same CPU takes a
//! time slice of several milliseconds on each `sched_yield`, whereas the scheduler runs a sleeper
//! as soon as it wakes. So after a slow `sched_yield` the core sleeps instead of spinning, for a
//! few seconds.

/// How long the loop spins for a commit (a write or sync of the log) to finish, in microseconds, if
/// spinning is enabled.
pub(crate) const SPIN_COMMIT_US: u64 = 250;
/// A `sched_yield` of at least this many microseconds means that a busy process had the CPU. It is
/// less than a scheduler time slice, and more than a client needs to send its next request.
const SLOW_YIELD_US: u64 = 500;
/// How long a core does not spin after it has met a busy process, in microseconds.
const SPIN_PAUSE_US: u64 = 5_000_000;

/// Decides whether a core should spin.
#[derive(Debug, Default)]
pub(crate) struct SpinPolicy {
    /// When work last arrived: input, a message, or the end of a commit.
    pub(crate) last_work_us: u64,
    /// It arrived so soon after the previous work that spinning is worthwhile.
    is_worthwhile: bool,
    /// Until when the CPU counts as shared.
    paused_until_us: u64,
}

impl SpinPolicy {
    /// Records that work has arrived.
    pub(crate) fn record_work(&mut self, now_us: u64, spin_us: u64) {
        // Some virtual machines' monotonic clocks step back.
        self.is_worthwhile = now_us.saturating_sub(self.last_work_us) < spin_us;
        self.last_work_us = now_us;
    }

    pub(crate) fn should_spin(&self, now_us: u64, spin_us: u64) -> bool {
        self.is_worthwhile
            && now_us.saturating_sub(self.last_work_us) < spin_us
            && now_us >= self.paused_until_us
    }

    /// Records how long a yield took.
    pub(crate) fn record_yield(&mut self, now_us: u64, took_us: u64) {
        if took_us >= SLOW_YIELD_US {
            self.paused_until_us = now_us + SPIN_PAUSE_US;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SPIN_US: u64 = 100;

    #[test]
    fn a_core_spins_when_work_arrives_back_to_back() {
        // Not after a pause, not beyond the limit, and never when it is disabled.
        let mut policy = SpinPolicy::default();
        policy.record_work(1_000_000, SPIN_US);
        assert!(!policy.should_spin(1_000_000, SPIN_US), "the first request after a pause");
        policy.record_work(1_000_050, SPIN_US);
        assert!(policy.should_spin(1_000_149, SPIN_US) && !policy.should_spin(1_000_150, SPIN_US));
        assert!(!policy.should_spin(1_000_060, 0), "spin-us 0");
    }

    #[test]
    fn a_core_that_shares_its_cpu_sleeps() {
        // A client that responds in 90 us is not a busy process. One time slice of a busy process
        // stops spinning for a few seconds.
        let mut policy = SpinPolicy::default();
        let soon = |policy: &mut SpinPolicy, at_us: u64| {
            policy.record_work(at_us, SPIN_US);
            policy.record_work(at_us + 10, SPIN_US);
            policy.should_spin(at_us + 20, SPIN_US)
        };
        policy.record_yield(1_000, 90);
        assert!(soon(&mut policy, 1_000_000));
        policy.record_yield(1_004_000, 3_000);
        assert!(!soon(&mut policy, 1_010_000) && !soon(&mut policy, 4_000_000));
        assert!(soon(&mut policy, 1_004_000 + SPIN_PAUSE_US));
    }
}
