//! The core loop's part in moving connections ([`crate::core::moves`]): it passes sockets with
//! their TLS sessions between threads, and measures how busy its thread is.

use std::time::Duration;

use super::CoreLoop;
use crate::{
    core::{
        hold,
        moves::{self, MovedSocket},
    },
    origin::{ConnId, TurnTime},
    os::clock,
    runtime::connection::DetachedSocket,
    scheduling::load::REPORT_INTERVAL_US,
};

/// How many connections may arrive in one turn.
const RESERVED_IDS: usize = 64;

/// Measures a thread's CPU time, which includes the kernel's work for its sockets.
#[derive(Debug, Default)]
pub(super) struct LoadMeter {
    /// The start of the interval: the monotonic time, and the thread's CPU time.
    since_us: u64,
    cpu_us: u64,
    /// The time that it has spent since then polling without finding work.
    pub(super) idle_spin_us: u64,
    /// It has reported a load at which it does not count as idle.
    was_busy: bool,
}

impl CoreLoop {
    pub(super) fn enable_moves(&mut self) {
        if self.handles.cores > 1 {
            moves::enable(&mut self.core, self.lender.cpus);
            for conn in self.connections.reserve_high_slots(RESERVED_IDS) {
                moves::reserve_id(&self.core, conn);
            }
        }
    }

    /// When a thread that was busy must wake to report, since others avoid its core until then.
    pub(super) fn load_report_us(&self) -> Option<u64> {
        self.load.was_busy.then_some(self.load.since_us + REPORT_INTERVAL_US)
    }

    /// Reports the thread's load, if that is due.
    #[inline]
    pub(super) fn report_load(&mut self, now: TurnTime) {
        let elapsed_us = now.mono_us.saturating_sub(self.load.since_us);
        if elapsed_us >= REPORT_INTERVAL_US && self.handles.cores > 1 {
            let cpu_us = clock::thread_cpu_us();
            let busy_us = cpu_us.saturating_sub(self.load.cpu_us + self.load.idle_spin_us);
            let waited_us = self.lender.waited_ns.take() / 1000;
            moves::steering::report_load(&mut self.core, (busy_us, waited_us), elapsed_us, now);
            let may_spin = hold::is_node_parallel(&self.core)
                && self.lender.cpus >= self.handles.cores
                && !self.spin_policy.is_paused(now.mono_us);
            self.lender.lock_spin =
                Duration::from_micros(if may_spin { self.spin_us() } else { 0 });
            let was_busy = hold::is_thread_busy(&self.core);
            self.load = LoadMeter { since_us: now.mono_us, cpu_us, idle_spin_us: 0, was_busy };
        }
    }

    /// Starts the I/O of a connection that has arrived.
    pub(super) fn move_in(&mut self, conn: ConnId, socket: MovedSocket) {
        let socket: DetachedSocket = *socket.downcast().expect("another core loop has sent it");
        let is_tls = socket.is_tls();
        self.connections.attach(conn, socket);
        moves::reserve_id(&self.core, self.connections.reserve_slot());
        if is_tls {
            // TLS may have its own records to send.
            self.tls_ready_to_send.push(conn);
        } else {
            self.connections.allow_direct_io(conn);
        }
        self.arm_receive(conn);
    }

    /// Passes a connection to its new core. If the kernel still uses its socket, the core asks
    /// again after the completion.
    pub(super) fn move_out(&mut self, conn: ConnId, now: TurnTime) {
        if self.connections.get(conn).is_some_and(|connection| connection.can_detach()) {
            moves::depart(&mut self.core, conn, now, || Box::new(self.connections.detach(conn)));
        }
    }
}
