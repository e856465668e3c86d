//! Keeps the node's users in step with the shared ones, and detects when they may be outdated.
//!
//! A change is acknowledged without a node no sooner than [`PROPAGATION_TIMEOUT_MS`] after its
//! commit. A node that has applied the result of a Raft ReadIndex has each change that was
//! committed before it sent the request. So its users are *confirmed* for that long, counted from
//! the request. It is the request for a [lease](crate::cluster::failover::lease), which each node
//! with shared users keeps sending. Nothing else confirms them, because a heartbeat may have been
//! delayed. [`crate::acl::login`] has the consequences for clients.

use std::convert::Infallible;

use super::ClusterThread;
use crate::{
    acl::Acl,
    cluster::sharing::{PROPAGATION_TIMEOUT_MS, UserSharing},
    config::Config,
    shared::{SharedState, cluster::USER_CONFIRMATION_US},
    topology::{Topology, TopologyProposal},
};

// The difference is a margin for clock drift.
const _: () = assert!(USER_CONFIRMATION_US <= PROPAGATION_TIMEOUT_MS * 900);

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct UserSync {
    sharing: UserSharing,
    /// The last proposal to share this node's configured users.
    offer: Option<TopologyProposal>,
    /// The cluster ID at the last update.
    cluster_id: Option<u64>,
    confirmation: UserConfirmation,
}

/// How current the users are. The times are in monotonic microseconds.
#[derive(Debug, Default)]
struct UserConfirmation {
    /// No change can have been acknowledged without this node before this time.
    until_us: u64,
}

impl UserConfirmation {
    /// Records that the users have all changes that were committed before this time.
    fn renew(&mut self, requested_us: u64) {
        self.until_us = requested_us + USER_CONFIRMATION_US;
    }

    /// Since when the users may be outdated, if a change that arrives now may have been
    /// acknowledged already.
    fn outdated_since_us(&self, now_us: u64) -> Option<u64> {
        (now_us >= self.until_us).then_some(self.until_us)
    }
}

impl UserSync {
    pub(super) fn new(shared: &SharedState) -> Self {
        if shared.config().1.cluster.shares_users() {
            set_provisional(shared, true);
            shared.cluster.confirm_users_until(0);
        }
        Self::default()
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
        let (users, cluster_id) = (&mut self.users, self.control_plane.cluster_id());
        if users.cluster_id.replace(cluster_id) != Some(cluster_id) {
            users.confirmation = UserConfirmation::default();
        }
        let now_us = self.clock.mono_us();
        let outdated_since_us = users.confirmation.outdated_since_us(now_us);
        let topology = self.control_plane.topology();
        users.sharing.adopt(&self.shared, topology, outdated_since_us);
        self.shared.cluster.set_users_version(topology.shared_users().version);

        let is_ready = !is_provisional || self.has_shared_users(&config);
        let requested_us = self.last_read_index_us(now_us).filter(|_| is_ready);
        let confirmation = &mut self.users.confirmation;
        if let Some(requested_us) = requested_us {
            confirmation.renew(requested_us);
        }
        self.shared.cluster.confirm_users_until(confirmation.until_us);
        if is_provisional && requested_us.is_some() {
            set_provisional(&self.shared, false);
            self.handover.wake_cores();
        }
    }

    /// When the node sent the last ReadIndex request whose result it has applied.
    fn last_read_index_us(&mut self, now_us: u64) -> Option<u64> {
        let member = &mut self.control_plane.raft_member;
        // Until this node has stored its join, `member` still belongs to its previous cluster.
        if !member.is_caught_up() || !self.control_plane.local_writes.is_empty() {
            return None;
        }
        // Nothing is committed without the only voter.
        if member.is_sole_voter() && member.has_live_leader() {
            return Some(now_us);
        }
        self.lease.request_time_us(member.last_lease_tick()?)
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

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND_US: u64 = 1_000_000;

    #[test]
    fn a_change_is_late_once_it_may_have_been_acknowledged_without_the_node() {
        // Only the time of the request counts, however recently a slow link has delivered its
        // response. The change was committed after it.
        let (mut confirmation, requested_us) = (UserConfirmation::default(), 10 * SECOND_US);
        assert_eq!(confirmation.outdated_since_us(5), Some(0));
        confirmation.renew(requested_us);
        assert_eq!(confirmation.outdated_since_us(requested_us + SECOND_US / 2), None);
        let acknowledged_us = requested_us + PROPAGATION_TIMEOUT_MS * 1000;
        let since_us = confirmation.outdated_since_us(acknowledged_us).unwrap();
        assert!((requested_us..acknowledged_us).contains(&since_us));
    }
}
