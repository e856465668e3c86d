//! Whether an idle thread spins or sleeps.
//!
//! Sleeping and waking costs about 30 us in a virtual machine, more than a small request. So a core
//! whose work nearly always arrives within `spin-us` of the work before it spins for that long.
//! That is so for clients that send each request after the last reply. Requests at random times
//! would keep it spinning for much of its idle time, and gain little. It spins in user space except
//! for a `sched_yield`, which gives the CPU at once to a client or a kernel thread that shares it.
//!
//! Spinning only pays while the core has the CPU to itself. A busy process on the same CPU takes a
//! time slice of several milliseconds on each `sched_yield`, whereas the scheduler runs a sleeper
//! as soon as it wakes. So after a slow `sched_yield` the core sleeps instead of spinning, for up
//! to a few seconds.

use std::ops::RangeInclusive;

/// How long the loop spins for a commit (a write or sync of the log) to finish, in microseconds, if
/// spinning is enabled.
pub(crate) const SPIN_COMMIT_US: u64 = 250;
/// A `sched_yield` of at least this many microseconds means that a busy process had the CPU. It is
/// less than a scheduler time slice, and more than a client needs to send its next request.
const SLOW_YIELD_US: u64 = 500;
/// How long a core does not spin after a slow yield, in microseconds. The pause grows by this
/// factor while they recur, because a single one may be due to the kernel or a hypervisor.
const SPIN_PAUSE_US: RangeInclusive<u64> = 20_000..=5_000_000;
const PAUSE_FACTOR: u64 = 16;
/// How many short intervals between work make up for a long one.
const LONG_GAP_COST: u8 = 8;

/// Decides whether a core should spin.
#[derive(Debug, Default)]
pub(crate) struct SpinPolicy {
    /// When the last turn with new work ended: input, a message, or the end of a commit.
    pub(crate) last_work_us: u64,
    /// The balance of recent intervals. Spinning is worthwhile above the cost of a long one.
    short_gaps: u8,
    /// Until when the CPU counts as shared.
    paused_until_us: u64,
    pause_us: u64,
    /// Until when clients count as busy with their connections.
    connecting_until_us: u64,
    /// When it last sent a request to a thread that has a CPU of its own.
    request_us: u64,
}

impl SpinPolicy {
    /// Records that work has arrived.
    pub(crate) fn record_work(&mut self, now_us: u64, spin_us: u64) {
        // Some virtual machines' monotonic clocks step back.
        self.short_gaps = match now_us.saturating_sub(self.last_work_us) < spin_us {
            true => (self.short_gaps + 1).min(3 * LONG_GAP_COST),
            false => self.short_gaps.saturating_sub(LONG_GAP_COST),
        };
        self.last_work_us = now_us;
    }

    /// Records that a client has connected or left. Such clients take far longer for their
    /// connections than a wake-up does.
    pub(crate) fn record_connection(&mut self, now_us: u64) {
        self.connecting_until_us = now_us + SLOW_YIELD_US;
    }

    /// Records a request to a thread that has a CPU of its own, and so responds soon.
    pub(crate) fn record_request(&mut self, now_us: u64) {
        self.request_us = now_us;
    }

    /// `lingers`: replies are held back for a response, whose thread may need this CPU.
    pub(crate) fn should_spin(&self, now_us: u64, spin_us: u64, lingers: bool) -> bool {
        let is_recent = |us: u64| now_us.saturating_sub(us) < spin_us;
        (self.short_gaps > LONG_GAP_COST && !lingers && is_recent(self.last_work_us)
            || is_recent(self.request_us))
            && !self.is_paused(now_us)
    }

    pub(crate) fn is_paused(&self, now_us: u64) -> bool {
        now_us < self.paused_until_us.max(self.connecting_until_us)
    }

    /// Records how long a yield took.
    pub(crate) fn record_yield(&mut self, now_us: u64, took_us: u64) {
        if took_us >= SLOW_YIELD_US {
            let recurs = now_us < self.paused_until_us + self.pause_us;
            self.pause_us = (u64::from(recurs) * PAUSE_FACTOR * self.pause_us)
                .clamp(*SPIN_PAUSE_US.start(), *SPIN_PAUSE_US.end());
            self.paused_until_us = now_us + self.pause_us;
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
        assert!(!policy.should_spin(1_000_000, SPIN_US, false), "the first request after a pause");
        (1..=10).for_each(|nth| policy.record_work(1_000_000 + 5 * nth, SPIN_US));
        assert!(
            policy.should_spin(1_000_149, SPIN_US, false)
                && !policy.should_spin(1_000_150, SPIN_US, false)
        );
        assert!(!policy.should_spin(1_000_060, 0, false), "spin-us 0");
        // Nor if each fourth interval is long.
        for at_us in (1..100).map(|nth| 2_000_000 + nth / 4 * 1000) {
            policy.record_work(at_us, SPIN_US);
            assert!(!policy.should_spin(at_us, SPIN_US, false));
        }
    }

    #[test]
    fn a_core_that_shares_its_cpu_sleeps() {
        // A client that responds in 90 us is not a busy process. One slow yield stops spinning
        // briefly, and three in a row for seconds.
        let mut policy = SpinPolicy::default();
        let soon = |policy: &mut SpinPolicy, at_us: u64| {
            (0..=10).for_each(|us| policy.record_work(at_us + us, SPIN_US));
            policy.should_spin(at_us + 20, SPIN_US, false)
        };
        policy.record_yield(1_000, 90);
        assert!(soon(&mut policy, 1_000_000));
        let mut at_us = 1_004_000;
        for pause_us in [20_000, 320_000, 5_000_000, 5_000_000] {
            policy.record_yield(at_us, 3_000);
            at_us += pause_us;
            assert!(!soon(&mut policy, at_us - 100) && soon(&mut policy, at_us));
        }
        policy.record_connection(at_us);
        assert!(!soon(&mut policy, at_us + 100) && soon(&mut policy, at_us + SLOW_YIELD_US));
    }

    #[test]
    fn a_core_spins_for_a_response_from_another_cpu() {
        // Without such a request, lingering replies make it sleep.
        let mut policy = SpinPolicy::default();
        (0..20).for_each(|_| policy.record_work(1_000, SPIN_US));
        assert!(!policy.should_spin(1_000, SPIN_US, true));
        policy.record_request(1_000);
        assert!(
            policy.should_spin(1_099, SPIN_US, true) && !policy.should_spin(1_100, SPIN_US, true)
        );
    }
}
