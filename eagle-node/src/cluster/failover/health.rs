//! Health monitoring: a node checks whether it can serve, and reports that in each heartbeat.
//! Heartbeats alone only prove that the thread that runs Raft is running. A *tick* is 100 ms.
//!
//! ```text
//!  Healthy ── a fault ──▶ Degraded ── for cluster-node-timeout ──▶ Failing
//!     ▲                      │  ▲                                     │
//!     └── the fault ends ────┘  └── replaced as primary: hold-down ───┘
//! ```
//!
//! The leader replaces a failing primary only with a healthy replica ([`super::election`]), so a
//! fault shared by a primary and all its replicas causes no failover. A demoted node stays degraded
//! for a hold-down period after its fault, twice as long each time. This keeps the role from
//! flapping when the fault follows the primary, such as a slow command that a client repeats.
//!
//! A script yields to its core, which keeps ticking, so a long-running script is not a fault.

use crate::shared::heartbeat::{CoreHeartbeats, ServiceFault};

/// Ticks without a heartbeat after which a core counts as stalled.
const STALL_TICKS: u64 = 4;
/// Ticks that a core gets after a stall to read the replicas' acknowledgements.
const CATCH_UP_TICKS: u64 = 10;
/// The first hold-down lasts two timeouts. It doubles at most this many times.
const HOLD_DOWN_DOUBLINGS_MAX: u32 = 5;
/// Number of fault-free timeouts after which the hold-down is reset.
const RESET_AFTER_TIMEOUTS: u64 = 128;

/// Whether a node can serve as a primary. Ordered from best to worst.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ServiceHealth {
    /// It can serve. Older releases always report this.
    #[default]
    Healthy,
    /// It has a fault, or was recently demoted for one. It only takes over from a lost primary.
    Degraded,
    /// It has been unable to serve for `cluster-node-timeout`.
    Failing,
}

impl ServiceHealth {
    /// Decodes the byte in a heartbeat. An unknown state from a newer release causes no failover.
    pub(crate) fn decode(byte: u8) -> Self {
        match byte {
            0 => Self::Healthy,
            2 => Self::Failing,
            _ => Self::Degraded,
        }
    }
}

/// Derives the [`ServiceHealth`] of a node from its faults, tick by tick.
#[derive(Debug, Default)]
pub struct HealthMonitor {
    /// Each core's heartbeat count, and the ticks since it changed.
    cores: Vec<(u64, u64)>,
    /// Ticks until the last stall of a core no longer counts.
    catch_up_ticks: u64,
    /// Consecutive ticks with a fault that prevents serving, other than a silent core.
    faulty_ticks: u64,
    /// Consecutive ticks without any fault.
    faultless_ticks: u64,
    /// The node was recently a failing primary.
    has_failed_as_primary: bool,
    /// How often it was demoted for that.
    demotions: u32,
    /// Ticks without a fault until it is healthy again.
    hold_down_ticks: u64,
    health: ServiceHealth,
}

impl HealthMonitor {
    /// The state at the last tick.
    #[must_use]
    pub fn health(&self) -> ServiceHealth {
        self.health
    }

    /// Advances by one tick and returns the worst fault. `node_fault` is a fault that no core knows
    /// of. `timeout` is `cluster-node-timeout` in ticks.
    pub fn tick(
        &mut self,
        heartbeat: &CoreHeartbeats,
        node_fault: Option<ServiceFault>,
        is_primary: bool,
        timeout: u64,
    ) -> Option<ServiceFault> {
        let silence = self.watch_cores(heartbeat);
        let reported = heartbeat.worst_fault().max(node_fault);
        let fault = reported.max((silence >= STALL_TICKS).then_some(ServiceFault::CoreHung));
        let is_stalled = fault == Some(ServiceFault::CoreHung);
        self.catch_up_ticks =
            if is_stalled { CATCH_UP_TICKS } else { self.catch_up_ticks.saturating_sub(1) };
        heartbeat.set_stalled(self.catch_up_ticks > 0);

        // Not for loading or a configured limit, where a replica would do no better.
        let stops_service = reported.is_some_and(ServiceFault::requires_failover);
        self.faulty_ticks = if stops_service { self.faulty_ticks + 1 } else { 0 };
        self.faultless_ticks = if fault.is_none() { self.faultless_ticks + 1 } else { 0 };
        let is_failing = self.faulty_ticks.max(silence) > timeout;
        self.update_hold_down(is_failing, is_primary, timeout);
        self.health = if is_failing {
            ServiceHealth::Failing
        } else if fault.is_some() || self.hold_down_ticks > 0 {
            ServiceHealth::Degraded
        } else {
            ServiceHealth::Healthy
        };
        fault
    }

    /// Returns the longest silence of a core, in ticks.
    fn watch_cores(&mut self, heartbeat: &CoreHeartbeats) -> u64 {
        let counts = heartbeat.counts();
        self.cores.resize(counts.len(), (0, 0));
        for ((known, silence), count) in self.cores.iter_mut().zip(counts) {
            *silence = if *known == count { *silence + 1 } else { 0 };
            *known = count;
        }
        self.cores.iter().map(|(_, silence)| *silence).max().unwrap_or(0)
    }

    fn update_hold_down(&mut self, is_failing: bool, is_primary: bool, timeout: u64) {
        if self.faultless_ticks > 0 {
            self.hold_down_ticks = self.hold_down_ticks.saturating_sub(1);
        }
        if self.faultless_ticks > timeout.saturating_mul(RESET_AFTER_TIMEOUTS) {
            self.demotions = 0;
        }
        if is_primary {
            // A node that was cut off learns of its demotion only after its fault has ended.
            let was_failing = self.has_failed_as_primary && self.faultless_ticks < timeout;
            self.has_failed_as_primary = is_failing || was_failing;
        } else if std::mem::take(&mut self.has_failed_as_primary) {
            self.hold_down_ticks = timeout.saturating_mul(2 << self.demotions);
            self.demotions = (self.demotions + 1).min(HOLD_DOWN_DOUBLINGS_MAX);
        }
    }
}
