//! A node *announces* its own record in the topology: its addresses, its settings and its
//! incarnation. Until the leader has that, and the node votes if it should, it is not ready.

use super::{ControlPlane, ProposalWaiter};
use crate::{
    release::FeatureVersion,
    shared::cluster::MembershipWait,
    topology::{NodeEndpoints, TopologyEntry},
};

pub(super) fn is_announcement(entry: &TopologyEntry) -> bool {
    match entry {
        TopologyEntry::IfVersion { entry, .. } => is_announcement(entry),
        entry => matches!(entry, TopologyEntry::NodeAddress { .. }),
    }
}

/// Whether two records differ in no more than the settings in effect, which only inform.
fn is_equivalent(known: &NodeEndpoints, own: &NodeEndpoints) -> bool {
    let without_settings = |of: &NodeEndpoints| NodeEndpoints { settings: None, ..of.clone() };
    known.settings.as_ref().map(|it| &it.configured)
        == own.settings.as_ref().map(|it| &it.configured)
        && without_settings(known) == without_settings(own)
}

impl ControlPlane {
    /// Announces a change of this node's record to the cluster.
    pub(in crate::cluster) fn announce_changes(&mut self) {
        let Some(known) = self.topology().node(self.identity.id) else { return };
        let repetition = || TopologyEntry::NodeAddress { node: known.clone() };
        let repeats = self.raft_member.is_caught_up() && self.may_be_unknown_to_leader();
        let Some(entry) = self.announcement_entry(known).or_else(|| repeats.then(repetition))
        else {
            return;
        };
        let lacks_host = self.own_node().addresses.host.is_empty() && !self.is_single_node();
        if !lacks_host
            && self.raft_member.leader().is_some()
            && !self.pending_proposals.iter().any(|it| is_announcement(&it.proposal.entry))
        {
            let proposal = self.new_proposal(entry);
            self.submit_proposal(ProposalWaiter::Nobody, proposal);
        }
    }

    /// Whether the leader's copy of this node's record may differ from its own. 0.3.0 has dropped
    /// two fields from its copy, and keeps that through an upgrade. So each leader is told again.
    fn may_be_unknown_to_leader(&self) -> bool {
        let own = &self.local_node.addresses;
        self.topology().feature_version() < FeatureVersion::NEWEST
            && (own.is_async || !own.machine.is_empty())
            && self.announced_term != self.raft_member.term()
    }

    pub(super) fn membership_wait(&self) -> Option<MembershipWait> {
        let (topology, conf) = (self.topology(), self.raft_member.conf_state());
        let known = topology.node(self.identity.id).filter(|_| !self.is_single_node())?;
        if self.may_be_unknown_to_leader()
            || !is_equivalent(&known.addresses, &self.own_node().addresses)
        {
            return Some(MembershipWait::Announcement);
        }
        if self.identity.is_replacement && topology.predecessor_of(known).is_some() {
            return Some(MembershipWait::Predecessor);
        }
        let (me, is_joint) = (known.id.raft_id(), !conf.voters_outgoing.is_empty());
        let lacks_vote = if conf.voters.contains(&me) {
            is_joint && !conf.voters_outgoing.contains(&me)
        } else {
            // Of fewer than three candidates only one votes.
            let has_candidates =
                topology.nodes().filter(|it| !it.addresses.is_async).nth(2).is_some();
            let has_vacancy = conf.voters.len() < 3
                || conf.voters.iter().any(|id| topology.node_by_raft_id(*id).is_none());
            !known.addresses.is_async && has_candidates && (is_joint || has_vacancy)
        };
        lacks_vote.then_some(MembershipWait::Vote)
    }
}
