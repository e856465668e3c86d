//! The entries of the cluster's Raft log, and the reasons why one may be rejected.
//!
//! Each entry changes the *topology*: the nodes, slots and roles on which all nodes agree. A
//! *group* is a primary with its replicas. The *in-sync* members of a group are those that have all
//! acknowledged writes. An *epoch* is Redis Cluster's config epoch. A *lease* is a primary's
//! time-limited right to serve.

use eagle_shard::slot::SlotId;
use serde::{Deserialize, Serialize};

use super::{DirectiveValues, GroupId, MigrationId, NodeId, SlotMigration, SlotSet, TopologyNode};
use crate::release::FeatureVersion;

/// An entry with a request ID, so that a retry is applied only once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopologyProposal {
    /// The request ID: random, and the same for all attempts.
    #[serde(rename = "request")]
    pub request_id: u128,
    /// The change.
    pub entry: TopologyEntry,
}

/// A change to the topology.
///
/// The serialized names of the variants and fields are stored: a release may add new ones, but
/// never changes one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TopologyEntry {
    /// A node joins as its own group, with the slots that it owned alone.
    NodeJoin {
        /// The node.
        node: TopologyNode,
        /// The ID of its group.
        group: GroupId,
        /// Its slots, which must be unassigned here.
        slots: SlotSet,
        /// The newest feature version that it supports.
        #[serde(default)]
        feature_version_max: FeatureVersion,
        /// The user whose password has admitted it, with its version. The entry is rejected if that
        /// user has changed, because the password may be revoked. Feature version 4 adds it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        admitted_by: Option<(String, u64)>,
    },
    /// A node has new addresses or a new incarnation (the ID of its data).
    NodeAddress {
        /// The node as it is now.
        node: TopologyNode,
    },
    /// A node that owns no slots leaves.
    NodeForget {
        /// Its ID.
        node: NodeId,
    },
    /// Slots get a new owner.
    SlotAssign {
        /// The slots.
        slots: SlotSet,
        /// Their current owner, which must still own each of them. `None` if they are unassigned.
        from: Option<NodeId>,
        /// Their new owner, or `None` to unassign them.
        to: Option<NodeId>,
    },
    /// A slot's owner redirects clients to another node for keys that it no longer has.
    SlotMigrating {
        /// The slot.
        slot: SlotNumber,
        /// Its owner.
        from: NodeId,
        /// The target.
        to: NodeId,
    },
    /// A node imports a slot's keys from another.
    SlotImporting {
        /// The slot.
        slot: SlotNumber,
        /// The importing node.
        #[serde(rename = "into")]
        importer: NodeId,
        /// The source.
        from: NodeId,
    },
    /// A node stops migrating or importing a slot.
    SlotStable {
        /// The slot.
        slot: SlotNumber,
        /// The node.
        node: NodeId,
    },
    /// A group gets a new epoch: one above all others, or the given one if no other group has it.
    GroupEpoch {
        /// The group's primary.
        node: NodeId,
        /// The epoch, or `None` for the next one.
        epoch: Option<u64>,
    },
    /// A node without slots becomes a replica.
    Replicate {
        /// The node.
        node: NodeId,
        /// The primary that it replicates.
        #[serde(rename = "of")]
        primary: NodeId,
    },
    /// A replica joins or leaves the in-sync set.
    InSync {
        /// The replica.
        node: NodeId,
        /// The topology version at which it became a replica. See
        /// [`super::ReplicaGroup::replicas`].
        #[serde(rename = "member")]
        joined_version: u64,
        /// The incarnation of its data.
        incarnation: u64,
        /// The epoch at which the proposing primary was elected.
        #[serde(rename = "since")]
        primary_epoch: u64,
        /// Whether it joins the set.
        #[serde(rename = "is_in")]
        is_in_sync: bool,
    },
    /// The search index definitions are replaced.
    #[serde(rename = "Define")]
    SetDefinitions {
        /// The version of the definitions that the proposer knew.
        #[serde(rename = "known")]
        base_version: u64,
        /// The commands that create all of them. Each character stands for a byte.
        commands: Vec<Vec<String>>,
    },
    /// Shared users are defined or deleted. In this entry and the next, each character of a string
    /// stands for a byte.
    SetUsers {
        /// The version of the users that the proposer knew.
        base_version: u64,
        /// Each user's name and its line in `ACL LIST`, or `None` to delete it.
        users: Vec<(String, Option<String>)>,
        /// See [`super::SharedUser::is_configured`].
        is_configured: bool,
    },
    /// Directives are changed for a failover group. This entry and the next need feature version 4.
    SetDirectives {
        /// Their values, which may be the defaults.
        values: DirectiveValues,
        /// The names of those that get their defaults.
        defaults: Vec<String>,
        /// See [`super::NodeSettings::configured`].
        configured: DirectiveValues,
    },
    /// A failover group follows another server.
    SetSource {
        /// Its host and port, or empty for none.
        source: String,
    },
    /// A script is shared.
    LoadScript {
        /// Its source.
        source: String,
        /// A random ID for the list of scripts, in case this is the first.
        list_id: u64,
    },
    /// All shared scripts are removed.
    FlushScripts {
        /// A random ID for the new list.
        list_id: u64,
    },
    /// A node becomes the primary of its group.
    #[serde(rename = "Lead")]
    ElectPrimary {
        /// The node.
        node: NodeId,
        /// The epoch at which the current primary was elected.
        #[serde(rename = "since")]
        primary_epoch: u64,
        /// An operator forces it, even if acknowledged writes are lost.
        #[serde(default)]
        is_forced: bool,
        /// The leases of the current primary and all earlier ones have ended.
        #[serde(default)]
        #[serde(rename = "has_ended")]
        have_leases_ended: bool,
    },
    /// Starts atomic slot migrations.
    #[serde(rename = "MoveBegin")]
    MigrationStart {
        /// The migrations, without attempts. Either all of them start, or none.
        #[serde(rename = "moves")]
        migrations: Vec<SlotMigration>,
    },
    /// The source of a migration starts a new attempt. This invalidates its proposals from earlier
    /// attempts.
    #[serde(rename = "MoveAttempt")]
    MigrationNewAttempt {
        /// The migration.
        id: MigrationId,
        /// A unique number for each attempt.
        #[serde(rename = "number")]
        attempt: u64,
        /// The source's primary.
        #[serde(rename = "by")]
        source_primary: NodeId,
    },
    /// Commits a migration: the target has all keys, and gets the slots.
    #[serde(rename = "MoveEnd")]
    MigrationCommit {
        /// The migration.
        id: MigrationId,
        /// The attempt.
        #[serde(rename = "number")]
        attempt: u64,
    },
    /// Cancels a migration. Its slots stay where they are.
    #[serde(rename = "MoveStop")]
    MigrationCancel {
        /// The migration.
        id: MigrationId,
    },
    /// A group has deleted leftover keys of slots that it does not own.
    #[serde(rename = "MoveClean")]
    LeftoversDeleted {
        /// The group.
        group: GroupId,
        /// The topology version at which the group last gained leftover slots. The entry is
        /// rejected if that has changed. See [`super::Topology::leftover_slots_of`].
        #[serde(rename = "mark")]
        leftovers_version: u64,
        /// The slots.
        slots: SlotSet,
    },
    /// Raises the feature version. 0.1.0 cannot read this entry.
    FinalizeUpgrade {
        /// The new version.
        feature_version: FeatureVersion,
        /// The nodes that support it. The entry is rejected if another one has joined.
        nodes: Vec<NodeId>,
    },
    /// A change that is rejected if the topology has changed in the meantime.
    #[serde(rename = "IfSame")]
    IfVersion {
        /// The version of the topology that the proposer knew.
        version: u64,
        /// The change.
        entry: Box<TopologyEntry>,
    },
    /// A change that is rejected if the shared users have changed in the meantime. It needs feature
    /// version 4.
    IfUsers {
        /// The version of the users that have permitted it.
        version: u64,
        /// The change.
        entry: Box<TopologyEntry>,
    },
}

impl TopologyEntry {
    /// The entry with which a node of this release joins.
    #[must_use]
    pub fn node_join(node: TopologyNode, group: GroupId, slots: SlotSet) -> Self {
        let feature_version_max = FeatureVersion::NEWEST;
        Self::NodeJoin { node, group, slots, feature_version_max, admitted_by: None }
    }
}

/// A slot in an entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "u16", into = "u16")]
pub struct SlotNumber(pub SlotId);

impl TryFrom<u16> for SlotNumber {
    type Error = &'static str;

    fn try_from(number: u16) -> Result<Self, Self::Error> {
        SlotId::new(number).map(Self).ok_or("slots end at 16383")
    }
}

impl From<SlotNumber> for u16 {
    fn from(slot: SlotNumber) -> Self {
        slot.0.get()
    }
}

/// The reason why an entry was rejected.
/// Its text is the error reply for clients, that of Redis Cluster where there is one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum TopologyError {
    /// No node has this ID.
    #[error("ERR Unknown node {0}")]
    UnknownNode(NodeId),
    /// The node still owns slots.
    #[error("ERR Node {0} owns slots: move them to other nodes first")]
    OwnsSlots(NodeId),
    /// The slot has an owner.
    #[serde(rename = "Busy")]
    #[error("ERR Slot {0} is already busy")]
    SlotBusy(u16),
    /// The slot is unassigned.
    #[serde(rename = "Unassigned")]
    #[error("ERR Slot {0} is already unassigned")]
    SlotUnassigned(u16),
    /// The slot's owner is not the one that the proposer knew.
    #[serde(rename = "Moved")]
    #[error("ERR I'm not the owner of hash slot {0}")]
    NotOwner(u16),
    /// The last node cannot be forgotten.
    #[error("ERR I tried hard but I can't forget myself...")]
    LastNode,
    /// Another group has this epoch.
    #[error("ERR Epoch {0} belongs to another node")]
    EpochTaken(u64),
    /// A slot cannot move to its owner, and no node replicates itself.
    #[error("ERR Source and target are the same node")]
    SameNode,
    /// The node is a replica itself.
    #[error("ERR I can only replicate a master, not a replica.")]
    NotPrimary(NodeId),
    /// The node has replicas.
    #[error("ERR Node {0} has replicas: let them follow other nodes first")]
    HasReplicas(NodeId),
    /// No other node has all acknowledged writes.
    #[error("ERR Only node {0} has all keys of its group")]
    LastInSync(NodeId),
    /// The node may lack acknowledged writes.
    #[error("ERR Node {0} is not in sync")]
    NotInSync(NodeId),
    /// The group has changed since the proposer read it.
    #[error("ERR The group has changed meanwhile: try again")]
    Outdated,
    /// The index definitions have changed since the proposer read them.
    #[serde(rename = "Redefined")]
    #[error("ERR The indexes have changed meanwhile: try again")]
    DefinitionsChanged,
    /// The users, a script or the index definitions exceed their size limit.
    #[error(
        "ERR Too large to share between the nodes: the limits are 4 MB for users, 8 MB for a \
         script, and 14 MB with all indexes"
    )]
    TooLargeToShare,
    /// The value of a directive exceeds its size limit.
    #[error("ERR A setting of a failover group may have 4 KB at most")]
    ValueTooLong,
    /// The joining node's release does not support this feature version.
    #[error("ERR The other nodes have feature version {0}: a new node needs their release")]
    OlderRelease(FeatureVersion),
}
