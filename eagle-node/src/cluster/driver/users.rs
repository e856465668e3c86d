//! Keeps the node's users in step with the shared ones, and detects when they may be outdated.
//!
//! A change is acknowledged without a node that does not respond in time. So after its start, a
//! join, a stall or the loss of its leader, a node's users are *unconfirmed*, until it has applied
//! the result of a later Raft ReadIndex. [`crate::acl::login`] has the consequences for clients.

use std::convert::Infallible;

use super::{ClusterThread, HEARTBEAT_TICKS};
use crate::{
    acl::{Acl, login::LateChange},
    cluster::{
        failover::lease::TICK_MS,
        sharing::{PROPAGATION_TIMEOUT_MS, UserSharing},
    },
    config::Config,
    shared::SharedState,
    topology::{Topology, TopologyProposal},
};

/// A pause of the cluster thread during which a change may have timed out, in microseconds.
const STALL_US: u64 = PROPAGATION_TIMEOUT_MS * 750;
/// How long a partition may go unnoticed, in microseconds. A leader needs two election timeouts.
const DETECTION_US: u64 = 2_000_000;

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct UserSync {
    sharing: UserSharing,
    /// The last proposal to share this node's configured users.
    offer: Option<TopologyProposal>,
    /// The cluster ID and the monotonic time at the last update.
    cluster_id: Option<u64>,
    updated_us: u64,
    /// Since when the users may be outdated, while they are unconfirmed.
    outdated_since_us: Option<u64>,
    /// The first tick whose ReadIndex confirms them. `None`: the first one in this cluster does.
    confirming_tick: Option<u64>,
}

impl UserSync {
    pub(super) fn new(shared: &SharedState) -> Self {
        if shared.config().1.cluster.shares_users() {
            set_provisional(shared, true);
        }
        Self::default()
    }

    /// Whether the node's users are not shared, or are known to be current.
    pub(super) fn is_confirmed(&self) -> bool {
        self.outdated_since_us.is_none()
    }
}

impl ClusterThread {
    /// Adopts the users of the topology.
    pub(super) fn sync_users(&mut self) {
        let (_, config) = self.shared.config();
        if !config.cluster.shares_users() {
            return;
        }
        let mut is_provisional = config.acl.default_user().is_provisional;
        if !is_provisional && self.control_plane.identity.pending_users.is_some() {
            is_provisional = true;
            set_provisional(&self.shared, true);
        }
        let (users, member) = (&mut self.users, self.control_plane.raft_member());
        let (now_us, cluster_id) = (self.clock.mono_us(), self.control_plane.cluster_id());
        let last_us = std::mem::replace(&mut users.updated_us, now_us);
        if users.cluster_id.replace(cluster_id) != Some(cluster_id) || is_provisional {
            (users.outdated_since_us, users.confirming_tick) = (Some(0), None);
        } else if now_us.saturating_sub(last_us) > STALL_US || !member.has_live_leader() {
            users.outdated_since_us.get_or_insert(last_us.saturating_sub(DETECTION_US));
            users.confirming_tick = Some(member.now_tick() + 1);
        }
        let late = |outdated_since_us| LateChange { outdated_since_us, learned_us: now_us };
        users.sharing.adopt(&self.shared, member.topology(), users.outdated_since_us.map(late));
        if !member.is_caught_up() || self.control_plane.last_lease_tick() < users.confirming_tick {
            return;
        }
        if is_provisional {
            if !self.has_shared_users(&config) {
                return;
            }
            set_provisional(&self.shared, false);
            self.handover.wake_cores();
        }
        (self.users.outdated_since_us, self.users.confirming_tick) = (None, None);
    }

    /// Whether the topology is the one with this node's users. A new or restored node is first the
    /// only member of a cluster without them.
    fn has_shared_users(&self, config: &Config) -> bool {
        let topology = self.control_plane.topology();
        let has_joined = topology.assigned_slot_count() > 0
            || config.cluster.is_enabled
                && (config.cluster.seed_nodes.is_empty() || topology.nodes().count() > 1);
        has_joined
            && self.restored_users_entry().is_none()
            && self.control_plane.identity.pending_users.is_none()
    }

    /// Proposes the changes of users that this node had before it joined.
    pub(super) fn propose_pending_users(&mut self) {
        let control_plane = &mut self.control_plane;
        let Some(users) = &control_plane.identity.pending_users else { return };
        // The topology is the old one until the join is stored.
        if !control_plane.local_writes.is_empty() || !control_plane.raft_member().is_caught_up() {
            return;
        }
        // If not all fit, at least no revoked user may return.
        let entries =
            [&**users, &users.revoked()].map(|it| it.entry_to_add(control_plane.topology()));
        for entry in entries.into_iter().flatten() {
            let proposal = TopologyProposal { request_id: fastrand::u128(..), entry };
            match Topology::clone(control_plane.topology()).apply(&proposal) {
                Ok(()) => return control_plane.propose_if_unchanged(proposal.entry),
                Err(error) => tracing::error!(
                    "Some changes of users from before this node joined are not shared: {error}"
                ),
            }
        }
        control_plane.identity.pending_users = None;
        control_plane.persist_identity();
    }

    /// Sends a ReadIndex request, if the users await one, or to renew the lease that a primary
    /// without replicas needs for them.
    pub(super) fn request_user_confirmation(&mut self) {
        let (_, config) = self.shared.config();
        let interval = (config.failover_timeout_ms() / TICK_MS / 10).clamp(1, HEARTBEAT_TICKS);
        let is_due = self.users.confirming_tick.is_some()
            || config.cluster.is_enabled
                && config.cluster.shares_users()
                && !self.has_replicated_group()
                && self.ticks.is_multiple_of(interval);
        let member = &mut self.control_plane.raft_member;
        if is_due && member.is_caught_up() && member.has_live_leader() {
            member.request_lease();
        }
    }

    /// Shares the users of this node's configuration. A proposal that was rejected is not repeated.
    pub(super) fn offer_configured_users(&mut self) {
        let (view, (_, config)) = (self.shared.cluster.view(), self.shared.config());
        let entry = view.and_then(|view| self.users.sharing.entry_for_configured(&view, &config));
        let known = self.users.offer.take().filter(|known| Some(&known.entry) == entry.as_ref());
        self.users.offer =
            known.or(entry.map(|entry| TopologyProposal { request_id: fastrand::u128(..), entry }));
        if let Some(proposal) = &self.users.offer {
            self.control_plane.propose_once(proposal);
        }
    }
}

fn set_provisional(shared: &SharedState, is_provisional: bool) {
    let Ok(()) = shared.change_config(|config| {
        let mut acl = Acl::clone(&config.acl);
        acl.set_provisional(is_provisional);
        Ok::<_, Infallible>(Config { acl: acl.into(), ..config.clone() })
    });
}
