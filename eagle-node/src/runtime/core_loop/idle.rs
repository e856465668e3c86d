//! How an idle core waits: it spins briefly if more work is likely, and otherwise sleeps in its
//! ring.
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
    scheduling::spin::SPIN_COMMIT_US,
    shared::holds::CoreSet,
};

impl CoreLoop {
    /// Submits the turn's operations, and waits if there is nothing left to do.
    pub(super) fn wait_for_work(&mut self, now: TurnTime, worked: bool) {
        let may_skip_ticks = std::mem::take(&mut self.may_skip_ticks);
        let wanted = hold::wanted_cores(&self.core);
        if !wanted.is_empty() {
            return self.acquire_cores(wanted);
        }
        let work_left = self.core.has_work()
            || self.has_sent_pieces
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
        } else if self.spin_policy.should_spin(
            now.mono_us,
            self.spin_us(),
            self.core.has_lingering_replies(),
        ) {
            let ended_us = self.spin();
            if !worked {
                self.load.idle_spin_us += ended_us.saturating_sub(now.mono_us);
            }
        } else {
            let skipped_us = if may_skip_ticks { idle::IDLE_TICK_US - TICK_US } else { 0 };
            let tick_us = self.next_tick_us + skipped_us;
            let until_us = self.core.next_deadline_us().map_or(tick_us, |us| us.min(tick_us));
            let until_us = self.load_report_us().map_or(until_us, |us| us.min(until_us));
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
        allocator::block_cache::reset(true);
        if decision.releases_buffers {
            self.ring.release_input_memory();
        }
        if decision.trims_heap {
            self.storage.iter_mut().for_each(PoolIo::release_read_buffer);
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
        let (clock, mut started_us, mut ended_us) = (self.handles.clock, 0, 0);
        // On a busy node, this thread serves a message sooner than its sender would.
        self.lend_while(!hold::is_node_parallel(&self.core), |ring| {
            ring.submit();
            started_us = clock.mono_us();
            thread::yield_now();
            ended_us = clock.mono_us();
        });
        self.spin_policy.record_yield(ended_us, ended_us.saturating_sub(started_us));
        ended_us
    }

    /// Submits, and waits in the ring for a completion, a wake-up from another core, or the
    /// timeout.
    fn sleep(&mut self, time: Duration) {
        if self.mesh.prepare_to_sleep() {
            self.lend_while(true, |ring| ring.wait(time));
        } else {
            // A steady flow of messages must not hold back this core's own clients.
            self.offer_while((false, CoreSet::default()), Ring::submit);
        }
    }

    /// Submits, waits for the cores that sessions need to hold, and resumes those sessions.
    fn acquire_cores(&mut self, wanted: CoreSet) {
        let is_acquired = self.offer_while((false, wanted), Ring::submit);
        let acquired = if is_acquired { wanted } else { CoreSet::default() };
        hold::resume(&mut self.core, acquired, self.handles.clock.now());
    }

    /// Makes the core available for lending while this thread is in the kernel.
    fn lend_while(&mut self, may_lend: bool, wait: impl FnOnce(&mut Ring)) {
        let is_open = may_lend && self.handles.cores > 1 && self.core.may_be_lent();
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
