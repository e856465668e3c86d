//! Checks that the cluster thread runs on each tick, and logs when they change: whether this node
//! can serve, and whether one host or zone has a majority of the voters or a whole group.
//!
//! A *tick* is 100 ms. A *group* is a primary with its replicas. A primary serves only while it has
//! a *lease*, a time-limited grant from the Raft leader. The *voters* are the nodes that vote in
//! Raft.

use super::{TICK, handover::HandoverDriver};
use crate::{
    cluster::{ControlPlane, HealthMonitor, ServiceHealth},
    shared::{SharedState, cluster::healing::HealingSchedule, heartbeat::ServiceFault},
    topology::{GroupConcentration, VoterConcentration},
};

/// Ticks within which a primary renews its lease. It asks at least once per second.
const RENEWAL_TICKS_MAX: u64 = 15;
/// Ticks for which one host or zone must hold a majority of the voters before that is logged. It
/// often does briefly while nodes join.
const CONCENTRATION_TICKS_MIN: u64 = 50;

/// The state of the checks. See the [module](self).
#[derive(Debug, Default)]
pub(super) struct HealthChecks {
    monitor: HealthMonitor,
    healing: HealingSchedule,
    ticks: u64,
    /// When the current lease was requested, in monotonic microseconds, and the ticks since it
    /// changed.
    lease: (u64, u64),
    /// The current concentration of voters, and the ticks since it began.
    concentration: (Option<VoterConcentration>, u64),
    /// The concentrations of groups at the last check, and those that were last logged.
    concentrated_groups: Vec<GroupConcentration>,
    logged_groups: Vec<GroupConcentration>,
}

impl HealthChecks {
    /// The health that the node reports in its heartbeats.
    pub(super) fn health(&self) -> ServiceHealth {
        self.monitor.health()
    }

    /// Runs the checks. `timeout` is `cluster-node-timeout` in ticks.
    pub(super) fn tick(
        &mut self,
        shared: &SharedState,
        control_plane: &ControlPlane,
        timeout: u64,
    ) {
        let Some(view) = shared.cluster.view() else { return };
        let group = view.topology.group_of(view.me).filter(|group| !group.replicas.is_empty());
        let is_primary = group.is_some_and(|group| group.primary == view.me);
        let is_renewed = !is_primary || self.lease.0 != view.raft.lease_requested_us;
        self.lease = (view.raft.lease_requested_us, if is_renewed { 0 } else { self.lease.1 + 1 });
        let fault =
            if self.lease.1 > RENEWAL_TICKS_MAX || !control_plane.raft_member().has_live_leader() {
                Some(ServiceFault::NoLeader)
            } else {
                shared.loading.is_loading().then_some(ServiceFault::Loading)
            };
        let was_failing = self.health() == ServiceHealth::Failing;
        // Adds the cores' faults. The node is `Failing` once it could not serve for `timeout`.
        let fault = self.monitor.tick(&shared.heartbeat, fault, is_primary, timeout);
        match (was_failing, self.health() == ServiceHealth::Failing, fault) {
            _ if group.is_none() => {}
            (false, true, Some(fault)) if is_primary => tracing::warn!(
                "This primary cannot serve: {fault}. A healthy replica in sync takes over, if \
                 there is one"
            ),
            (false, true, Some(fault)) => {
                tracing::warn!("This replica could not serve as the primary: {fault}");
            }
            (true, false, _) => tracing::info!("This node can serve again"),
            _ => {}
        }
        self.log_concentration(view.topology.voter_concentration(&view.raft.voters));
        if self.ticks.is_multiple_of(CONCENTRATION_TICKS_MIN) {
            self.log_concentrated_groups(view.topology.group_concentrations());
        }
    }

    /// Hands over if this node is a serving primary with a damaged key. Call it on each tick.
    pub(super) fn hand_over_if_damaged(&mut self, shared: &SharedState, driver: &HandoverDriver) {
        self.ticks += 1;
        if shared.config().1.replica.primary.is_empty()
            && let Some(target) =
                self.healing.poll(shared, true, self.ticks * TICK.as_millis() as u64)
        {
            driver.start_for_damage(target);
        }
    }

    fn log_concentrated_groups(&mut self, found: Vec<GroupConcentration>) {
        if found == self.concentrated_groups && found != self.logged_groups {
            found.iter().for_each(|concentration| tracing::warn!("{concentration}"));
            self.logged_groups.clone_from(&found);
        }
        self.concentrated_groups = found;
    }

    fn log_concentration(&mut self, found: Option<VoterConcentration>) {
        let (known, ticks) = &mut self.concentration;
        if *known != found {
            if found.is_none() && *ticks >= CONCENTRATION_TICKS_MIN {
                tracing::info!("No host or zone has a majority of the voters any more");
            }
            (*known, *ticks) = (found, 0);
        }
        *ticks += 1;
        if let Some(concentration) = known.as_ref().filter(|_| *ticks == CONCENTRATION_TICKS_MIN) {
            tracing::warn!("{concentration}");
        }
    }
}
