//! A group is a primary with its replicas. Redis Cluster calls it a shard; here a shard belongs to
//! a core.
//!
//! What always holds: each member is in one group; some member is in sync.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::{GroupId, NodeId};

/// A primary and its replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "StoredGroup", into = "StoredGroup")]
pub struct Group {
    /// Its name: `CLUSTER MYSHARDID`.
    pub id: GroupId,
    /// The node that takes writes.
    pub primary: NodeId,
    /// Grows with each change of the primary and of what it owns: `config_epoch`.
    pub epoch: u64,
    /// The other nodes. Each has the version of the topology with which it became a replica.
    pub replicas: BTreeMap<NodeId, u64>,
    /// Nodes that have everything that was acknowledged. Only one of them can be the next primary.
    pub in_sync: BTreeSet<NodeId>,
    /// The epoch at which the primary was elected; 0: it is the first one.
    pub since: u64,
    /// The primary before, if it or an earlier one may still serve reads for a while.
    pub before: Option<NodeId>,
    /// It never had a slot.
    pub is_new: bool,
}

impl Group {
    /// A new group of one node.
    #[must_use]
    pub fn of(id: GroupId, primary: NodeId, epoch: u64) -> Self {
        let (replicas, in_sync) = (BTreeMap::new(), BTreeSet::from([primary]));
        Self { id, primary, epoch, replicas, in_sync, since: 0, before: None, is_new: true }
    }

    /// Whether a node belongs to it.
    #[must_use]
    pub fn has(&self, node: NodeId) -> bool {
        self.primary == node || self.replicas.contains_key(&node)
    }

    /// All its nodes, the primary first.
    pub fn members(&self) -> impl Iterator<Item = NodeId> {
        [self.primary].into_iter().chain(self.replicas.keys().copied())
    }
}

/// A group as it is stored.
///
/// Older releases know `id`, `primary` and `epoch`, and pass over what else there is. They must not
/// take a group with replicas for one without. So that has a `leader` in place of a `primary`.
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
    since: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    before: Option<NodeId>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_new: bool,
}

pub(super) fn is_zero(number: &u64) -> bool {
    *number == 0
}

impl From<Group> for StoredGroup {
    fn from(group: Group) -> Self {
        let Group { id, primary, epoch, replicas, in_sync, since, before, is_new } = group;
        if replicas.is_empty() && since == 0 {
            let (leader, in_sync) = (None, BTreeSet::new());
            let primary = Some(primary);
            let before = None;
            return Self { id, primary, leader, epoch, replicas, in_sync, since, before, is_new };
        }
        let (primary, leader) = (None, Some(primary));
        Self { id, primary, leader, epoch, replicas, in_sync, since, before, is_new }
    }
}

impl TryFrom<StoredGroup> for Group {
    type Error = &'static str;

    fn try_from(stored: StoredGroup) -> Result<Self, Self::Error> {
        let StoredGroup {
            id,
            primary,
            leader,
            epoch,
            replicas,
            mut in_sync,
            since,
            before,
            is_new,
        } = stored;
        let primary = primary.or(leader).ok_or("a group has a primary")?;
        if in_sync.is_empty() {
            in_sync.insert(primary);
        }
        Ok(Self { id, primary, epoch, replicas, in_sync, since, before, is_new })
    }
}
