//! The topology: the replicated state on which a cluster's nodes agree. It has the members, their
//! addresses, and the groups (each a primary with its replicas) that own slots.
//!
//! ```text
//!   command ─▶ TopologyProposal ─▶ Raft ─▶ Topology::apply, in the same order on each node
//!           ─▶ published to the cores, which serve a slot or reply MOVED or ASK
//! ```
//!
//! [`Topology::apply`] has no clock, no I/O and no randomness, so every node computes the same
//! value. It validates each entry against the current value. A rejected entry changes nothing, and
//! its proposer gets the reason.
//!
//! Invariants: a slot has at most one owner, each group has a member, and a forgotten node owns
//! nothing.

mod apply;
mod balance;
mod definitions;
mod domains;
mod ended_imports;
mod entry;
mod group;
mod id;
mod moves;
mod node_key;
mod placement;
mod replicas;
mod settings;
mod sharing;
mod slots;
#[cfg(test)]
mod tests;

use std::{borrow::Cow, collections::BTreeMap, sync::Arc};

use eagle_pmem::SlotMap;
use eagle_shard::slot::{SLOT_COUNT, SlotId};
use serde::{Deserialize, Serialize};

pub use self::{
    definitions::{DefinitionsTooLarge, IndexDefinitions},
    domains::{FailureDomain, GroupConcentration, VoterConcentration},
    ended_imports::EndedImports,
    entry::{SlotNumber, TopologyEntry, TopologyError, TopologyProposal},
    group::ReplicaGroup,
    id::{GroupId, MigrationId, NodeId},
    moves::{MigrationAttempt, SlotMigration},
    node_key::{NodeKey, NodePublicKey},
    placement::PlacementStep,
    settings::{DirectiveValues, GroupSettings, NodeSettings, SharedSetting},
    sharing::{SharedScripts, SharedUser, SharedUsers, decode_bytes, encode_bytes},
    slots::SlotSet,
};
use crate::release::FeatureVersion;

/// The number of request results that a topology remembers. A retry within them is applied only
/// once.
const RECENT_RESULTS_MAX: usize = 1024;

/// The members of a cluster, and the slots of each.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Topology {
    /// Grows with each change.
    version: u64,
    /// The highest config epoch that any group has had: `cluster_current_epoch`.
    epoch: u64,
    nodes: BTreeMap<NodeId, TopologyNode>,
    /// Indexed by group number. Numbers are never reused.
    groups: BTreeMap<u16, ReplicaGroup>,
    #[serde(skip)]
    group_index: group::GroupIndex,
    #[serde(rename = "next_group")]
    next_group_number: u16,
    /// The number of the group that owns each slot.
    slots: slots::SlotOwners,
    /// Slots that are migrating key by key.
    #[serde(rename = "moving")]
    key_migrations: BTreeMap<u16, KeyMigration>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    ended_imports: BTreeMap<GroupId, EndedImports>,
    /// The search index definitions.
    #[serde(default, skip_serializing_if = "IndexDefinitions::are_new")]
    definitions: IndexDefinitions,
    /// The users and scripts that all nodes share.
    #[serde(default, skip_serializing_if = "SharedUsers::are_new")]
    users: Arc<SharedUsers>,
    #[serde(default, skip_serializing_if = "SharedScripts::are_new")]
    scripts: SharedScripts,
    #[serde(default, skip_serializing_if = "GroupSettings::are_empty")]
    settings: Arc<GroupSettings>,
    /// Atomic slot migrations.
    #[serde(default, skip_serializing_if = "moves::SlotMoves::is_empty")]
    #[serde(rename = "moves")]
    slot_migrations: moves::SlotMoves,
    #[serde(default, skip_serializing_if = "FeatureVersion::is_first")]
    feature_version: FeatureVersion,
    /// The most recently removed nodes, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    former_members: Vec<(NodeId, NodePublicKey)>,
    /// The most recently applied requests, oldest first, each with its error if it was rejected.
    #[serde(rename = "remembered")]
    recent_results: Vec<(u128, Option<TopologyError>)>,
}

/// A node of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopologyNode {
    /// Its ID, which is stored in its directory.
    pub id: NodeId,
    /// Identifies its data. It changes when the node may have lost some.
    pub incarnation: u64,
    /// Its addresses.
    pub addresses: NodeEndpoints,
}

/// A node's addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeEndpoints {
    /// The IP address or host name announced to clients.
    pub host: String,
    /// `cluster-announce-hostname`, or empty.
    #[serde(default)]
    pub hostname: String,
    /// `cluster-announce-human-nodename`, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub nodename: String,
    /// `cluster-zone`, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub zone: String,
    /// The port for clients without TLS, or 0.
    pub port: u16,
    /// The port for clients with TLS, or 0.
    #[serde(default)]
    pub tls_port: u16,
    /// The port for other nodes.
    pub bus_port: u16,
    /// Each core's own port, or empty if there are none. A core has the slots that
    /// [`SlotMap::Blocks`] assigns to it.
    #[serde(default)]
    pub shard_ports: Vec<u16>,
    /// The node's `cluster-node-timeout`. None of its leases (time-limited rights to serve as a
    /// primary) is longer than half of this. 0 from an older release.
    #[serde(default, skip_serializing_if = "group::is_zero")]
    pub node_timeout_ms: u64,
    /// `failover-group`, or empty in a cluster.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub failover_group: String,
    /// `cluster-witness`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_witness: bool,
    /// The node is configured to share users or scripts, so its release can read such entries.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub can_share: bool,
    /// The port at which the node answers as a Sentinel, or 0.
    #[serde(default, skip_serializing_if = "group::is_zero")]
    pub sentinel_port: u16,
    /// `cluster-machine`, or empty.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub machine: String,
    /// `cluster-replica-async`. [`Topology::apply`] must not depend on it, because 0.3.0 drops it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_async: bool,
    /// The key by which the others recognize it. `None` before feature version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public_key: Option<NodePublicKey>,
    /// Where clients find it, if that is elsewhere. `None` before feature version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub for_clients: Option<Box<ClientEndpoints>>,
    /// Its values of the group's directives. `None` in a cluster, and before feature version 4.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<Arc<NodeSettings>>,
}

/// The `cluster-announce-client-*` directives of a node. Empty or 0 where one is not set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientEndpoints {
    /// The address for IPv4 clients.
    pub ipv4: String,
    /// The address for IPv6 clients.
    pub ipv6: String,
    /// The port for clients without TLS.
    pub port: u16,
    /// The port for clients with TLS.
    pub tls_port: u16,
}

impl NodeEndpoints {
    /// The addresses as a client is told them.
    #[must_use]
    pub fn for_client(&self, uses_ipv6: bool) -> Cow<'_, Self> {
        let Some(announced) = &self.for_clients else { return Cow::Borrowed(self) };
        let mut addresses = self.clone();
        let host = if uses_ipv6 { &announced.ipv6 } else { &announced.ipv4 };
        if !host.is_empty() {
            addresses.host.clone_from(host);
        }
        if announced.port > 0 {
            (addresses.port, addresses.shard_ports) = (announced.port, Vec::new());
        }
        if announced.tls_port > 0 {
            addresses.tls_port = announced.tls_port;
        }
        Cow::Owned(addresses)
    }

    /// Removes what 0.4.0 would drop, so that all nodes compute the same topology.
    pub(crate) fn limit_to(&mut self, version: crate::release::FeatureVersion) {
        self.public_key.take_if(|_| !version.allows_node_keys());
        self.for_clients.take_if(|_| !version.allows_client_endpoints());
        self.settings.take_if(|_| !version.allows_group_settings());
    }

    /// The port at which clients find a slot.
    #[must_use]
    pub fn port_of(&self, slot: SlotId, uses_tls: bool) -> u16 {
        match self.shard_ports.len() {
            _ if uses_tls && self.tls_port > 0 => self.tls_port,
            0 if self.port == 0 => self.tls_port,
            0 => self.port,
            shards => {
                self.shard_ports[usize::from(SlotMap::Blocks.shard_of(slot.get(), shards as u16))]
            }
        }
    }
}

/// The state of a slot's key-by-key migration, as set by `CLUSTER SETSLOT`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyMigration {
    /// The node to which the owner redirects clients for keys that it no longer has (`MIGRATING`).
    #[serde(rename = "to")]
    pub migrating_to: Option<NodeId>,
    /// The importing node and its source. The importer serves the slot's keys to clients that send
    /// `ASKING` (`IMPORTING`).
    #[serde(rename = "into")]
    pub importing: Option<(NodeId, NodeId)>,
}

impl Topology {
    /// A topology without nodes.
    #[must_use]
    pub fn new(feature_version: FeatureVersion) -> Self {
        Self { feature_version, ..Self::default() }
    }

    /// The feature version of all nodes.
    #[must_use]
    pub fn feature_version(&self) -> FeatureVersion {
        self.feature_version
    }

    /// Grows with each change.
    #[must_use]
    pub fn version(&self) -> u64 {
        self.version
    }

    /// The highest epoch that any group has had.
    #[must_use]
    pub fn epoch(&self) -> u64 {
        self.epoch
    }

    /// The search index definitions.
    #[must_use]
    pub fn definitions(&self) -> &IndexDefinitions {
        &self.definitions
    }

    /// Whether a request was recently applied or rejected.
    #[must_use]
    pub fn has_decided(&self, request: u128) -> bool {
        self.recent_results.iter().any(|(known, _)| *known == request)
    }

    /// All nodes, ordered by ID.
    pub fn nodes(&self) -> impl Iterator<Item = &TopologyNode> {
        self.nodes.values()
    }

    /// The node with this ID.
    #[must_use]
    pub fn node(&self, id: NodeId) -> Option<&TopologyNode> {
        self.nodes.get(&id)
    }

    /// The node with this [`NodeId::raft_id`].
    pub(crate) fn node_by_raft_id(&self, raft_id: u64) -> Option<&TopologyNode> {
        let (id, node) = self.nodes.range(NodeId::lowest_with_raft_id(raft_id)..).next()?;
        (id.raft_id() == raft_id).then_some(node)
    }

    /// Whether a node has `cluster-replica-async`.
    #[must_use]
    pub fn is_async(&self, node: NodeId) -> bool {
        self.node(node).is_some_and(|node| node.addresses.is_async)
    }

    /// The replicas of a group that are meant to be in sync.
    pub fn sync_replicas(&self, group: &ReplicaGroup) -> impl Iterator<Item = NodeId> {
        group.replicas.keys().copied().filter(|node| !self.is_async(*node))
    }

    /// Another member with this node's addresses. A host name takes precedence over an IP address,
    /// which may since have been assigned to another machine.
    #[must_use]
    pub fn predecessor_of(&self, node: &TopologyNode) -> Option<NodeId> {
        let own = &node.addresses;
        let is_same = |at: &NodeEndpoints| {
            (at.port, at.bus_port, &at.hostname) == (own.port, own.bus_port, &own.hostname)
                && (!own.hostname.is_empty() || !own.host.is_empty() && at.host == own.host)
        };
        let mut others = self.nodes().filter(|other| other.id != node.id);
        others.find(|other| is_same(&other.addresses)).map(|other| other.id)
    }

    /// Whether a node owns or imports a slot. It then needs a lease for the shared users.
    #[must_use]
    pub fn may_serve_keys(&self, node: NodeId) -> bool {
        !self.slots_of(node).is_empty() || self.is_migration_target(node)
    }

    /// Whether a slot migrates to this node. Then it may hold keys although it owns no slot.
    #[must_use]
    pub fn is_migration_target(&self, node: NodeId) -> bool {
        let group = self.group_of(node).filter(|group| group.primary == node);
        self.key_migrations()
            .any(|(_, moving)| moving.importing.is_some_and(|(into, _)| into == node))
            || group.is_some_and(|group| self.migrations().any(|of| of.target == group.id))
    }

    /// Whether a node is new, and is about to become a replica in place of its *predecessor*, a
    /// lost member with the same addresses. Keys that migrated to it would be dropped then.
    #[must_use]
    pub fn is_replacing_lost_node(&self, node: NodeId) -> bool {
        let is_new = |group: &ReplicaGroup| group.never_owned_slots && group.replicas.is_empty();
        let predecessor = self.node(node).and_then(|node| self.predecessor_of(node));
        let old_group = predecessor.and_then(|predecessor| self.group_of(predecessor));
        self.group_of(node).is_some_and(is_new)
            && old_group.is_some_and(|group| Some(group.primary) != predecessor)
            && !self.is_migration_target(node)
    }

    /// The `cluster-node-timeout` that a node has announced, if any, in milliseconds.
    pub(crate) fn announced_timeout_ms(&self, node: NodeId) -> Option<u64> {
        Some(self.node(node)?.addresses.node_timeout_ms).filter(|ms| *ms > 0)
    }

    /// The longest lease that any member of a group may hold as its primary, in milliseconds.
    #[must_use]
    pub fn longest_lease_ms(&self, group: &ReplicaGroup) -> u64 {
        let nodes = group.members().filter_map(|node| self.node(node));
        nodes.map(|node| node.addresses.node_timeout_ms / 2).max().unwrap_or_default()
    }

    /// The group to which a node belongs.
    #[must_use]
    pub fn group_of(&self, node: NodeId) -> Option<&ReplicaGroup> {
        self.groups.get(&self.group_number_of(node)?)
    }

    /// All groups.
    pub fn groups(&self) -> impl Iterator<Item = &ReplicaGroup> {
        self.groups.values()
    }

    /// The group that owns the first slot. In a failover group it owns all of them, and has all
    /// nodes with data. `None` until a failover group has formed.
    #[must_use]
    pub fn failover_group(&self) -> Option<&ReplicaGroup> {
        self.groups.get(&self.slots.of(SlotId::new(0)?)?)
    }

    /// The primary of the group that owns a slot.
    #[must_use]
    pub fn owner(&self, slot: SlotId) -> Option<NodeId> {
        self.groups.get(&self.slots.of(slot)?).map(|group| group.primary)
    }

    /// The slots that a node owns.
    #[must_use]
    pub fn slots_of(&self, node: NodeId) -> SlotSet {
        let number =
            self.group_number_of(node).filter(|number| self.groups[number].primary == node);
        number.map(|number| self.slots.owned_by(number)).unwrap_or_default()
    }

    /// How many slots have an owner.
    #[must_use]
    pub fn assigned_slot_count(&self) -> usize {
        self.slots.assigned()
    }

    /// Whether every slot has an owner.
    #[must_use]
    pub fn has_full_coverage(&self) -> bool {
        self.assigned_slot_count() == SLOT_COUNT
    }

    /// The state of a slot's key-by-key migration, if it has one.
    #[must_use]
    pub fn key_migration(&self, slot: SlotId) -> Option<KeyMigration> {
        self.key_migrations.get(&slot.get()).copied()
    }

    /// All slots that are migrating key by key.
    pub fn key_migrations(&self) -> impl Iterator<Item = (SlotId, KeyMigration)> {
        self.key_migrations.iter().filter_map(|(slot, moving)| Some((SlotId::new(*slot)?, *moving)))
    }
}
