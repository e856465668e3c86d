//! How an idle core waits: it spins briefly if more work is likely, and otherwise sleeps in its
//! ring.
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
//!
//! The *ring* is the core's queue of asynchronous I/O, and a *turn* is one iteration of the loop.
//! Between turns a thread *offers* its core: other threads may *hold* it for their transactions,
//! or, while it is idle, *borrow* it to serve their messages.

use std::{thread, time::Duration};

use super::{CoreLoop, PEER_QUEUE_FULL_SLEEP, TICK_US};
use crate::{
    core::{hold, idle},
    origin::TurnTime,
    os::allocator,
    runtime::{lending::CoreLoan, ring::Ring, storage::PoolIo},
    shared::holds::CoreSet,
};

/// How long the loop spins for a commit (a write or sync of the log) to finish, in microseconds, if
/// spinning is enabled.
const SPIN_COMMIT_US: u64 = 250;
/// A `sched_yield` of at least this many microseconds means that a busy process had the CPU. It is
/// less than a scheduler time slice, and more than a client needs to send its next request.
const SLOW_YIELD_US: u64 = 500;
/// How long a core does not spin after it has met a busy process, in microseconds.
const SPIN_PAUSE_US: u64 = 5_000_000;

/// Decides whether a core should spin.
#[derive(Debug, Default)]
pub(super) struct SpinPolicy {
    /// When work last arrived: input, a message, or the end of a commit.
    last_work_us: u64,
    /// It arrived so soon after the previous work that spinning is worthwhile.
    is_worthwhile: bool,
    /// Until when the CPU counts as shared.
    paused_until_us: u64,
}

impl SpinPolicy {
    /// Records that work has arrived.
    pub(super) fn record_work(&mut self, now_us: u64, spin_us: u64) {
        // Some virtual machines' monotonic clocks step back.
        self.is_worthwhile = now_us.saturating_sub(self.last_work_us) < spin_us;
        self.last_work_us = now_us;
    }

    fn should_spin(&self, now_us: u64, spin_us: u64) -> bool {
        self.is_worthwhile
            && now_us.saturating_sub(self.last_work_us) < spin_us
            && now_us >= self.paused_until_us
    }

    /// Records how long a yield took.
    fn record_yield(&mut self, now_us: u64, took_us: u64) {
        if took_us >= SLOW_YIELD_US {
            self.paused_until_us = now_us + SPIN_PAUSE_US;
        }
    }
}

impl CoreLoop {
    /// Submits the turn's operations, and waits if there is nothing left to do.
    pub(super) fn wait_for_work(&mut self, now: TurnTime, worked: bool) {
        let may_skip_ticks = std::mem::take(&mut self.may_skip_ticks);
        let wanted = hold::wanted_cores(&self.core);
        if !wanted.is_empty() {
            return self.acquire_cores(wanted);
        }
        let work_left = self.core.has_work()
            || self.has_responses_from_borrowed_core
            || self.core.engine.is_loading()
            || self.connections.has_closed()
            || !self.handshakes.is_empty()
            || self.ring.has_completions()
            || !self.awaiting_buffer.is_empty();
        if work_left && self.is_peer_queue_full && !worked {
            self.sleep(PEER_QUEUE_FULL_SLEEP);
        } else if work_left {
            self.offer_while((false, CoreSet::default()), Ring::submit);
        } else if !self.core.has_lingering_replies()
            && self.spin_policy.should_spin(now.mono_us, self.spin_us())
        {
            let ended_us = self.spin();
            if !worked {
                self.load.idle_spin_us += ended_us.saturating_sub(now.mono_us);
            }
        } else {
            let skipped_us = if may_skip_ticks { idle::IDLE_TICK_US - TICK_US } else { 0 };
            let tick_us = self.next_tick_us + skipped_us;
            let until_us = self.core.next_deadline_us().map_or(tick_us, |us| us.min(tick_us));
            // Some virtual machines' monotonic clocks step back.
            let sleep_us = until_us.saturating_sub(now.mono_us).min(TICK_US + skipped_us);
            self.mesh.set_idle(may_skip_ticks);
            self.sleep(Duration::from_micros(sleep_us));
        }
    }

    /// After a tick, applies what [`idle::update`] decides.
    pub(super) fn update_idleness(&mut self, now: TurnTime) {
        let work_us = if self.has_new_work { now.mono_us } else { self.spin_policy.last_work_us };
        let decision = idle::update(&mut self.core, work_us, self.next_tick_us, now);
        self.may_skip_ticks = decision.may_skip_ticks;
        if decision.wakes_all_cores {
            self.mesh.waker().wake_all();
        }
        if decision.releases_buffers {
            self.ring.release_input_memory();
            allocator::trim_own_heap();
        }
    }

    /// How long the loop spins: longer while a commit is in flight, because replies wait for it.
    pub(super) fn spin_us(&self) -> u64 {
        match u64::from(self.core.config().spin_us) {
            0 => 0,
            configured if self.storage.as_ref().is_some_and(PoolIo::is_committing) => {
                configured.max(SPIN_COMMIT_US)
            }
            configured => configured,
        }
    }

    /// Submits, and yields the CPU. Meanwhile other threads may borrow the core, to run their
    /// requests on it. Otherwise two cores woken by a script would keep each other awake with its
    /// calls. Returns the monotonic time afterwards.
    fn spin(&mut self) -> u64 {
        let (clock, mut started_us) = (self.handles.clock, 0);
        self.lend_while(|ring| {
            ring.submit();
            started_us = clock.mono_us();
            thread::yield_now();
        });
        let ended_us = clock.mono_us();
        self.spin_policy.record_yield(ended_us, ended_us.saturating_sub(started_us));
        ended_us
    }

    /// Submits, and waits in the ring for a completion, a wake-up from another core, or the
    /// timeout.
    fn sleep(&mut self, time: Duration) {
        if self.mesh.prepare_to_sleep() {
            self.lend_while(|ring| ring.wait(time));
        } else {
            // A steady flow of messages must not hold back this core's own clients.
            self.offer_while((false, CoreSet::default()), Ring::submit);
        }
    }

    /// Submits, waits for the cores that sessions need to hold, and resumes those sessions.
    fn acquire_cores(&mut self, wanted: CoreSet) {
        let (clock, mut started_us) = (self.handles.clock, 0);
        let is_acquired = self.offer_while((false, wanted), |ring| {
            ring.submit();
            started_us = clock.mono_us();
        });
        let now = clock.now();
        // With more cores than CPUs, other threads use the CPU meanwhile.
        let waited_us = if self.lender.cpus >= self.handles.cores {
            now.mono_us.saturating_sub(started_us)
        } else {
            0
        };
        let acquired = if is_acquired { wanted } else { CoreSet::default() };
        hold::resume(&mut self.core, acquired, waited_us, now);
    }

    /// Makes the core available for lending while this thread is in the kernel.
    fn lend_while(&mut self, wait: impl FnOnce(&mut Ring)) {
        let is_open = self.handles.cores > 1 && self.core.may_be_lent();
        self.offer_while((is_open, CoreSet::default()), wait);
    }

    /// Offers the core between two turns. `terms` says whether it may also be borrowed, and which
    /// other cores to acquire afterwards. Returns false if it has not got those.
    fn offer_while(&mut self, terms: (bool, CoreSet), wait: impl FnOnce(&mut Ring)) -> bool {
        let mut is_acquired = true;
        if self.handles.cores > 1 {
            let loan =
                CoreLoan { core: &mut self.core, mesh: &mut self.mesh, actions: &mut self.actions };
            let heartbeat = &self.handles.shared.heartbeat;
            is_acquired = self.lender.lend(loan, terms, heartbeat, || wait(&mut self.ring));
        } else {
            wait(&mut self.ring);
        }
        self.mesh.mark_awake();
        if self.actions.need_own_thread() {
            // Only this thread can use the ring, so another that ran this core has left its I/O
            // requests (actions) queued. The next turn assumes that they are in flight.
            self.perform_actions(self.handles.clock.now());
        }
        is_acquired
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
