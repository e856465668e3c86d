//! A group: a primary and its replicas. Redis Cluster calls this a shard, but here a shard belongs
//! to a core.
//!
//! Invariants: each node is in exactly one group, and some member of each group is *in sync*: it
//! has all acknowledged writes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::OnceLock,
};

use serde::{Deserialize, Serialize};

use super::{GroupId, NodeId};

/// A primary and its replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "StoredGroup", into = "StoredGroup")]
pub struct ReplicaGroup {
    /// Its ID: `CLUSTER MYSHARDID`.
    pub id: GroupId,
    /// The node that accepts writes.
    pub primary: NodeId,
    /// Grows when the primary or its slots change: `config_epoch`.
    pub epoch: u64,
    /// The other nodes, each with the topology version at which it became a replica.
    pub replicas: BTreeMap<NodeId, u64>,
    /// The nodes that have all acknowledged writes. Only one of these can be the next primary.
    pub in_sync: BTreeSet<NodeId>,
    /// The epoch at which the primary was elected, or 0 for the first primary.
    #[serde(rename = "since")]
    pub primary_epoch: u64,
    /// The previous primary, if it or an earlier one may still serve reads for a while.
    #[serde(rename = "before")]
    pub previous_primary: Option<NodeId>,
    /// The group has never owned a slot.
    #[serde(rename = "is_new")]
    pub never_owned_slots: bool,
}

impl ReplicaGroup {
    /// A new group of one node.
    #[must_use]
    pub fn new(id: GroupId, primary: NodeId, epoch: u64) -> Self {
        let (replicas, in_sync) = (BTreeMap::new(), BTreeSet::from([primary]));
        Self {
            id,
            primary,
            epoch,
            replicas,
            in_sync,
            primary_epoch: 0,
            previous_primary: None,
            never_owned_slots: true,
        }
    }

    /// Whether a node is a member.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.primary == node || self.replicas.contains_key(&node)
    }

    /// All its nodes, the primary first.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        [self.primary].into_iter().chain(self.replicas.keys().copied())
    }
}

/// The number of each node's group. It is built at the first lookup after a change of members.
#[derive(Clone, Debug, Default)]
pub(super) struct GroupIndex(OnceLock<BTreeMap<NodeId, u16>>);

impl GroupIndex {
    pub(super) fn get(&self, groups: &BTreeMap<u16, ReplicaGroup>, node: NodeId) -> Option<u16> {
        let numbers = self.0.get_or_init(|| {
            groups
                .iter()
                .flat_map(|(number, group)| group.members().map(|node| (node, *number)))
                .collect()
        });
        let number = numbers.get(&node).copied();
        debug_assert!(match number {
            Some(number) => groups[&number].contains(node),
            None => !groups.values().any(|group| group.contains(node)),
        });
        number
    }

    pub(super) fn invalidate(&mut self) {
        self.0.take();
    }
}

/// Topologies with the same groups are equal, whether or not their indexes are built.
impl PartialEq for GroupIndex {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for GroupIndex {}

/// The stored form of a group.
///
/// Older releases know `id`, `primary` and `epoch`, and ignore other fields. They must not mistake
/// a group with replicas for one without, so such a group has a `leader` instead of a `primary`.
#[derive(Serialize, Deserialize)]
struct StoredGroup {
    id: GroupId,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    primary: Option<NodeId>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    leader: Option<NodeId>,
    epoch: u64,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    replicas: BTreeMap<NodeId, u64>,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    in_sync: BTreeSet<NodeId>,
    #[serde(default, skip_serializing_if = "is_zero")]
    #[serde(rename = "since")]
    primary_epoch: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[serde(rename = "before")]
    previous_primary: Option<NodeId>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[serde(rename = "is_new")]
    never_owned_slots: bool,
}

pub(super) fn is_zero<N: Copy + Into<u64>>(number: &N) -> bool {
    (*number).into() == 0
}

impl From<ReplicaGroup> for StoredGroup {
    fn from(group: ReplicaGroup) -> Self {
        let ReplicaGroup {
            id,
            primary,
            epoch,
            replicas,
            in_sync,
            primary_epoch,
            previous_primary,
            never_owned_slots,
        } = group;
        if replicas.is_empty() && primary_epoch == 0 {
            let (leader, in_sync) = (None, BTreeSet::new());
            let primary = Some(primary);
            let previous_primary = None;
            return Self {
                id,
                primary,
                leader,
                epoch,
                replicas,
                in_sync,
                primary_epoch,
                previous_primary,
                never_owned_slots,
            };
        }
        let (primary, leader) = (None, Some(primary));
        Self {
            id,
            primary,
            leader,
            epoch,
            replicas,
            in_sync,
            primary_epoch,
            previous_primary,
            never_owned_slots,
        }
    }
}

impl TryFrom<StoredGroup> for ReplicaGroup {
    type Error = &'static str;

    fn try_from(stored: StoredGroup) -> Result<Self, Self::Error> {
        let StoredGroup {
            id,
            primary,
            leader,
            epoch,
            replicas,
            mut in_sync,
            primary_epoch,
            previous_primary,
            never_owned_slots,
        } = stored;
        let primary = primary.or(leader).ok_or("a group has a primary")?;
        if in_sync.is_empty() {
            in_sync.insert(primary);
        }
        Ok(Self {
            id,
            primary,
            epoch,
            replicas,
            in_sync,
            primary_epoch,
            previous_primary,
            never_owned_slots,
        })
    }
}
