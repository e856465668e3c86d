//! How the nodes of a *failover group* find each other and take their roles, with no command from
//! an operator. To the control plane, such a group is a cluster in which one primary owns all
//! slots. It has *formed* once the slots have an owner.
//!
//! A node that is alone keeps asking the *seeds*, the nodes in `cluster-join`, for their state:
//!
//! | this node | the seeds | what it does |
//! | --- | --- | --- |
//! | has data | none has data or a group | founds the group, and is its primary |
//! | has data | one has data or a group | serves nothing, because one data set would be lost |
//! | is empty | one has a group | joins it, and becomes a replica unless it is a witness |
//! | is empty | all are empty | founds the group if it is the first seed that may hold data |
//!
//! An empty node founds nothing while a seed is silent, because that one may have the data. With
//! `restore-if-empty` the backup may have it too, so the node first restarts to ask the store. No
//! node founds a group beside one with which it fails to authenticate, since that may have a group.
//! A *witness* votes and has no data. A *tick* is 100 ms.

use std::collections::BTreeSet;

use eagle_shard::slot::{SLOT_COUNT, SlotId};
use serde::{Deserialize, Serialize};

use super::{
    control_plane::{ControlPlane, ProposalWaiter, RpcError},
    membership::{JoinState, RequestPurpose},
    messages::{ClusterRequest, ClusterResponse, NodeAddress},
};
use crate::topology::{GroupId, NodeId, TopologyEntry, TopologyNode};

/// Ticks between requests to a seed: before this node has a group, and afterwards.
const POLL_TICKS: u64 = 2;
const FORMED_POLL_TICKS: u64 = 10;

/// Ticks after which an empty node logs which seeds it waits for.
const SILENT_SEED_TICKS: u64 = 50;

/// Ticks for which an empty node without other seeds listens for heartbeats. It may have lost its
/// directory, and then its former group still sends them.
const LISTEN_TICKS: u64 = 12;

/// Ticks between proposals.
const RETRY_TICKS: u64 = 5;

/// The maximum number of seeds that are learned from heartbeats.
const SEEDS_MAX: usize = 64;

/// What a node of a failover group tells a node that looks for its group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupIdentity {
    /// The value of its `failover-group`.
    pub name: String,
    /// Its state.
    pub state: FormationState,
}

/// How far a node is from having a group. The serialized names are shared between releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FormationState {
    /// It does not know yet whether it has data.
    Loading,
    /// It has no data, and may found a group.
    Empty,
    /// It founds no group: it is a witness, is empty and asynchronous, or was removed from one.
    Passive,
    /// It has data of its own, and no group.
    HasData,
    /// It is in a group.
    Formed {
        /// It knows a Raft leader.
        has_leader: bool,
        /// It is alone, and serves nothing because another group has the same name.
        has_conflict: bool,
    },
}

/// A seed's last response.
#[derive(Clone, Copy, Debug)]
struct SeedResponse {
    node: NodeId,
    cluster: u64,
    node_count: usize,
    state: FormationState,
}

#[derive(Debug, Default)]
struct Seed {
    address: NodeAddress,
    is_pending: bool,
    /// A request has ended, with or without a response.
    was_asked: bool,
    response: Option<SeedResponse>,
    /// An authentication has failed since its last response. Silence does not reset that.
    is_denied: bool,
    has_warned: bool,
}

/// A node's progress towards its failover group.
#[derive(Debug, Default)]
pub(super) struct GroupFormation {
    seeds: Vec<Seed>,
    /// How many of them are from `cluster-join`. The later ones have sent heartbeats.
    configured_seeds: usize,
    /// Whether the node started with data. `None` while it is loading.
    has_data: Option<bool>,
    /// The tick at which it finished loading.
    loaded_at: u64,
    /// It has proposed to found a group, so it joins no other.
    is_founding: bool,
    /// It founds no empty group, because the backup may have data.
    pub(super) must_ask_store: bool,
    /// It would have founded one otherwise.
    pub(super) awaits_store: bool,
    /// The nodes that have connected and failed to authenticate, and have not succeeded since.
    denied_nodes: BTreeSet<NodeId>,
    /// The earliest tick for the next proposal or attempt to join.
    retry_at: u64,
    /// Why it serves nothing, and what the operator can do.
    pub(super) conflict: Option<String>,
}

impl GroupFormation {
    fn add_seed(&mut self, address: NodeAddress) {
        if self.seeds.iter().all(|seed| seed.address != address) {
            self.seeds.push(Seed { address, ..Seed::default() });
        }
    }

    /// The seeds that have responded, in the order of `cluster-join`.
    fn responses(&self) -> impl Iterator<Item = (&NodeAddress, SeedResponse)> {
        self.seeds.iter().filter_map(|seed| Some((&seed.address, seed.response?)))
    }
}

impl ControlPlane {
    /// Whether this node is configured for a failover group, and not for a cluster.
    pub(super) fn is_failover_group(&self) -> bool {
        !self.local_node.addresses.failover_group.is_empty()
    }

    /// Reports whether the node has started with keys, functions or indexes, once it has loaded.
    pub fn report_loaded_data(&mut self, has_data: bool) {
        if self.formation.has_data.is_none() {
            (self.formation.has_data, self.formation.loaded_at) = (Some(has_data), self.now_tick);
        }
    }

    /// This node's part of the response to `Identify`. `None` in a cluster.
    pub(super) fn group_identity(&self) -> Option<GroupIdentity> {
        let name = &self.local_node.addresses.failover_group;
        self.is_failover_group()
            .then(|| GroupIdentity { name: name.clone(), state: self.formation_state() })
    }

    fn formation_state(&self) -> FormationState {
        // What a removed replica has is a copy, which it deletes.
        let is_passive = self.local_node.addresses.is_witness || self.identity.has_left_cluster;
        match self.formation.has_data {
            _ if self.topology().failover_group().is_some() => FormationState::Formed {
                has_leader: self.raft_member.leader().is_some(),
                has_conflict: self.formation.conflict.is_some() && self.is_single_node(),
            },
            _ if is_passive => FormationState::Passive,
            None => FormationState::Loading,
            Some(true) => FormationState::HasData,
            Some(false) if self.local_node.addresses.is_async => FormationState::Passive,
            Some(false) => FormationState::Empty,
        }
    }

    /// The reason why a node may not join this node's cluster or group, if there is one.
    pub(super) fn join_mismatch(&self, node: &TopologyNode, group: GroupId) -> Option<String> {
        if self.topology().primary_of(group).is_some() {
            return Some(format!("ERR The cluster still has the group {group}: forget its nodes"));
        }
        let (own, other) = (&self.local_node.addresses, &node.addresses);
        if own.failover_group != other.failover_group {
            let [own, other] = [own, other].map(|node| &node.failover_group);
            return Some(format!("ERR failover-group is '{own}' here, and '{other}' there"));
        }
        if self.topology().has_shared_state() && !other.reads_shared_state() {
            let reply = "ERR This cluster shares users or scripts. A new node needs \
                         cluster-share-users or cluster-share-scripts too";
            return Some(reply.to_owned());
        }
        (self.is_failover_group() && self.topology().failover_group().is_none())
            .then(|| "ERR The failover group has not formed yet".to_owned())
    }

    /// Handles a heartbeat from another group, which is meant for an earlier node at this address.
    /// That may have belonged to any deployment, so other nodes in `cluster-join` take precedence.
    pub(super) fn learn_seed(&mut self, address: &NodeAddress) {
        let is_new = self.topology().failover_group().is_none() && !self.identity.has_left_cluster;
        if is_new && self.is_only_seed() && self.formation.seeds.len() < SEEDS_MAX {
            self.formation.add_seed(address.clone());
        }
    }

    /// Whether `cluster-join` names no other node.
    fn is_only_seed(&self) -> bool {
        let mut configured = self.formation.seeds.iter().take(self.formation.configured_seeds);
        self.seed_nodes.is_empty()
            && configured.all(|seed| seed.response.is_some_and(|it| it.node == self.identity.id))
    }

    /// Records whether another node that has connected was admitted. If not, it may have had a
    /// heartbeat for an earlier node at this address.
    pub(super) fn on_node_connection(&mut self, node: NodeId, is_admitted: bool) {
        let is_new = self.topology().assigned_slot_count() == 0 && self.is_single_node();
        let denied = &mut self.formation.denied_nodes;
        if is_admitted {
            denied.remove(&node);
        } else if is_new && denied.len() < SEEDS_MAX && denied.insert(node) && denied.len() == 1 {
            tracing::warn!(
                "A node that connects here cannot authenticate. If this node replaces a lost \
                 member, name another member in its cluster-join"
            );
        }
    }

    /// Why this node must not found a group, if it cannot ask a node that may have one.
    fn denial(&self) -> Option<String> {
        let other = match self.formation.seeds.iter().find(|seed| seed.is_denied) {
            Some(seed) => format!("the node with the cluster port {}", seed.address),
            None if self.is_only_seed() && !self.formation.denied_nodes.is_empty() => {
                "a node that connects to it".to_owned()
            }
            None => return None,
        };
        Some(format!(
            "This node founds no failover group, because it cannot authenticate with {other}, \
             which may have one. Give all nodes the same password or cluster-secret, and name \
             them in cluster-join. If that node is gone, restart this one"
        ))
    }

    /// Records a seed's response to `Identify`.
    pub(super) fn on_seed_response(
        &mut self,
        at: &NodeAddress,
        result: Result<ClusterResponse, RpcError>,
    ) {
        let is_formed = self.topology().failover_group().is_some();
        let name = &self.local_node.addresses.failover_group;
        let Some(seed) = self.formation.seeds.iter_mut().find(|seed| seed.address == *at) else {
            return;
        };
        (seed.is_pending, seed.was_asked) = (false, true);
        seed.is_denied = result.as_ref().is_err_and(|error| error.is_denied || seed.is_denied);
        match result.ok() {
            Some(ClusterResponse::Identity {
                node, cluster, nodes, group: Some(group), ..
            }) if group.name == *name => {
                let state = group.state;
                seed.response = Some(SeedResponse { node, cluster, node_count: nodes, state });
            }
            Some(_) => {
                seed.response = None;
                if !std::mem::replace(&mut seed.has_warned, true) {
                    tracing::warn!("The node at {at} is not in the failover group '{name}'");
                }
            }
            // A node without a group remembers that a silent seed has data, until it restarts.
            // One that was empty may come back with its volume.
            None => {
                seed.response.take_if(|last| is_formed || last.state == FormationState::Empty);
            }
        }
    }

    /// Performs the next step towards a role in the group.
    pub(super) fn form_group(&mut self) {
        if !self.is_failover_group()
            || !matches!(self.join_state, JoinState::Settled)
            || !self.local_writes.is_empty()
        {
            return;
        }
        let conflict = if self.is_single_node() {
            self.poll_seeds();
            self.found_or_join()
        } else {
            // A node that is removed later must not return by itself.
            self.seed_nodes.clear();
            self.formation.seeds.clear();
            self.become_replica()
        };
        if conflict != self.formation.conflict {
            match &conflict {
                Some(conflict) => tracing::error!("{conflict}"),
                None => tracing::info!("This node has no conflict with another node now"),
            }
            self.formation.conflict = conflict;
        }
    }

    fn poll_seeds(&mut self) {
        for address in std::mem::take(&mut self.seed_nodes) {
            self.formation.add_seed(address);
            self.formation.configured_seeds = self.formation.seeds.len();
        }
        let is_formed = self.topology().failover_group().is_some();
        let is_due =
            self.now_tick.is_multiple_of(if is_formed { FORMED_POLL_TICKS } else { POLL_TICKS });
        let mut due = Vec::new();
        for seed in &mut self.formation.seeds {
            if !seed.is_pending && (is_due || !seed.was_asked) {
                seed.is_pending = true;
                due.push(seed.address.clone());
            }
        }
        for at in due {
            self.send_request(at.clone(), ClusterRequest::Identify, RequestPurpose::FindGroup(at));
        }
    }

    /// Decides what a node that is alone does. Returns its conflict with another node, if any.
    fn found_or_join(&mut self) -> Option<String> {
        use FormationState::{Empty, Formed, HasData, Loading, Passive};
        let (own, cluster) = (self.formation_state(), self.identity.cluster);
        let others = || self.formation.responses().filter(|(_, seed)| seed.cluster != cluster);
        let rival = others().find(|(_, seed)| match own {
            HasData => matches!(seed.state, HasData | Formed { .. }),
            // A group that has lost its majority for good is no rival of a recovered node.
            Formed { .. } => matches!(seed.state, Formed { has_leader: true, .. }),
            Loading | Empty | Passive => false,
        });
        if let Some((at, _)) = rival {
            return Some(self.describe_conflict(&format!("the node with the cluster port {at}")));
        }
        if self.now_tick < self.formation.retry_at
            || self.formation.has_data.is_none()
            || self.formation.awaits_store
        {
            return None;
        }
        let is_open = Formed { has_leader: true, has_conflict: false };
        let group = others().filter(|(_, seed)| seed.state == is_open);
        let group = group.max_by_key(|(_, seed)| seed.node_count).map(|(at, _)| at.clone());
        let were_all_asked = self.formation.seeds.iter().all(|seed| seed.was_asked);
        let are_others_empty = others().all(|(_, seed)| matches!(seed.state, Empty | Passive));
        let denial = self.denial();
        match (own, group) {
            (Empty | Passive, Some(at)) if !self.formation.is_founding => {
                self.formation.retry_at = self.now_tick + RETRY_TICKS;
                // If it fails, the seed must respond again first.
                self.formation.seeds.iter_mut().for_each(|seed| seed.response = None);
                self.formation.loaded_at = self.now_tick;
                self.start_join(ProposalWaiter::Nobody, at);
            }
            (HasData | Empty, _) if !self.formation.is_founding && denial.is_some() => {
                return denial;
            }
            (HasData, _) if were_all_asked && are_others_empty => self.found_group(),
            (Empty, _) if were_all_asked && are_others_empty && self.is_first_empty_seed() => {
                if self.formation.must_ask_store {
                    self.formation.awaits_store = true;
                } else {
                    self.found_group();
                }
            }
            (Empty, _) if self.now_tick == self.formation.loaded_at + SILENT_SEED_TICKS => {
                self.warn_of_silent_seeds();
            }
            _ => {}
        }
        None
    }

    /// Whether this node founds a group of empty nodes.
    fn is_first_empty_seed(&self) -> bool {
        let (formation, me) = (&self.formation, self.identity.id);
        let waited = self.now_tick - formation.loaded_at;
        let (responded, all) = (formation.responses().count(), formation.seeds.len());
        if responded == all && formation.responses().all(|(_, seed)| seed.node == me) {
            return waited >= LISTEN_TICKS;
        }
        let is_candidate =
            |seed: &SeedResponse| seed.node == me || seed.state == FormationState::Empty;
        let first = formation.responses().map(|(_, seed)| seed).find(is_candidate);
        first.is_some_and(|seed| seed.node == me) && responded == all
    }

    fn warn_of_silent_seeds(&self) {
        for seed in self.formation.seeds.iter().filter(|seed| seed.response.is_none()) {
            tracing::warn!(
                "The failover group does not form without the node with the cluster port {}, which \
                 may have the data. Start it with failover-group, or remove it from cluster-join",
                seed.address
            );
        }
    }

    fn found_group(&mut self) {
        if !std::mem::replace(&mut self.formation.is_founding, true) {
            let name = &self.local_node.addresses.failover_group;
            tracing::info!("This node founds the failover group '{name}', and is its primary");
        }
        let slots = (0..SLOT_COUNT as u16).filter_map(SlotId::new).collect();
        let to = Some(self.identity.id);
        self.propose_step(TopologyEntry::SlotAssign { slots, from: None, to });
    }

    /// Makes a node that has joined a replica. Returns its conflict with the group, if any.
    fn become_replica(&mut self) -> Option<String> {
        let me = self.identity.id;
        let primary = self.topology().failover_group().filter(|of| !of.contains(me))?.primary;
        if self.local_node.addresses.is_witness || self.identity.former_group.is_some() {
            return None;
        }
        // It may have joined as a witness or after its removal, with data in its directory.
        if self.formation.has_data? {
            return Some(self.describe_conflict("its primary"));
        }
        if self.now_tick >= self.formation.retry_at && self.raft_member.is_caught_up() {
            self.propose_step(TopologyEntry::Replicate { node: me, primary });
        }
        None
    }

    fn propose_step(&mut self, entry: TopologyEntry) {
        self.formation.retry_at = self.now_tick + RETRY_TICKS;
        let proposal = self.new_proposal(entry);
        self.submit_proposal(ProposalWaiter::Nobody, proposal);
    }

    fn describe_conflict(&self, other: &str) -> String {
        let name = &self.local_node.addresses.failover_group;
        format!(
            "This node has other data than {other}, and the failover group '{name}' can keep only \
             one data set. Nothing was deleted. Stop the node whose data you do not need, and \
             start it with an empty directory"
        )
    }
}
