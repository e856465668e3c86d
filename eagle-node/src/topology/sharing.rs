//! The users and scripts that the nodes of a cluster or failover group share. They are part of the
//! *topology*, the state that Raft replicates, so a node has them before it can be elected.
//!
//! Names, rules and sources are byte strings. In the stored text, each character stands for a byte.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use eagle_shard::compact_sort::CompactSort;
use serde::{Deserialize, Serialize};

use super::{
    NodeEndpoints, NodeId, Topology, TopologyEntry, TopologyError, definitions::ENCODED_BYTES_MAX,
};

/// The maximum sizes of all users and of all scripts, as JSON. A snapshot of the topology carries
/// them, and must fit into a frame of the cluster bus.
const USERS_BYTES_MAX: usize = 4 << 20;
const SCRIPTS_BYTES_MAX: usize = 8 << 20;

/// An upper bound on the JSON around a user or a script, in bytes.
const ITEM_OVERHEAD_BYTES: usize = 96;

/// How many deleted users are remembered, so that a node's configuration does not restore them.
const DELETED_USERS_MAX: usize = 4096;

/// The shared users.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedUsers {
    /// Incremented by each change.
    pub version: u64,
    /// The users by name, including deleted ones.
    pub users: BTreeMap<String, SharedUser>,
}

/// A shared user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedUser {
    /// Its line in `ACL LIST`. `None` if it was deleted.
    pub line: Option<String>,
    /// It comes from the configuration of a primary, and not from a command. A node that has its
    /// own definition keeps that.
    pub is_configured: bool,
    /// The version of its last change.
    pub version: u64,
    /// The version of its last deletion, or 0. It tells a recreated user from a changed one.
    #[serde(default)]
    pub deleted_version: u64,
}

/// The shared scripts. When they take too much space, the oldest are dropped.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedScripts {
    /// Distinguishes the scripts since the last flush from earlier ones, and from those of another
    /// cluster. 0 if there was no change yet.
    pub list_id: u64,
    /// The list began with a `SCRIPT FLUSH`.
    pub follows_flush: bool,
    /// How many scripts were dropped from the list.
    pub dropped: usize,
    /// The sources, oldest first.
    pub sources: VecDeque<Arc<str>>,
    bytes: usize,
}

/// Encodes a byte string as it is stored.
#[must_use]
pub fn encode_bytes(bytes: &[u8]) -> String {
    bytes.iter().copied().map(char::from).collect()
}

/// Decodes a stored byte string.
#[must_use]
pub fn decode_bytes(text: &str) -> Vec<u8> {
    text.chars().map(|character| character as u8).collect()
}

/// An upper bound on the size of a stored string.
fn stored_bytes(text: &str) -> usize {
    let escape_len = |byte: u8| match byte {
        b'"' | b'\\' | b'\n' | b'\r' | b'\t' => 1,
        0..0x20 => 5,
        _ => 0,
    };
    ITEM_OVERHEAD_BYTES + text.len() + text.bytes().map(escape_len).sum::<usize>()
}

impl SharedUser {
    fn is_enabled(&self) -> bool {
        self.line.as_ref().is_some_and(|line| line.split(' ').nth(2) == Some("on"))
    }
}

impl SharedUsers {
    /// The version of a user's last change, or 0 if it is not shared.
    pub(crate) fn version_of(&self, name: &str) -> u64 {
        self.users.get(name).map_or(0, |user| user.version)
    }

    /// The changes by commands that `other` lacks, with its version. The versions of users are
    /// comparable only if both sets come from one cluster, so no revoked user is enabled.
    pub(crate) fn missing_in(&self, other: &Self) -> Self {
        let mut users = self.users.clone();
        users.retain(|name, own| {
            let is_older = |known: &SharedUser| {
                known.is_configured
                    || known.version < own.version
                        && known.line != own.line
                        && (known.is_enabled() || own.line.is_none())
            };
            !own.is_configured && other.users.get(name).is_none_or(is_older)
        });
        Self { version: other.version, users }
    }

    /// The entry that adds those changes, except where a command has changed a user since.
    pub(crate) fn entry_to_add(&self, topology: &Topology) -> Option<TopologyEntry> {
        let known = topology.shared_users();
        let is_replaced = |known: &SharedUser| known.is_configured || known.version <= self.version;
        let missing =
            self.users.iter().filter(|(name, _)| known.users.get(*name).is_none_or(is_replaced));
        let users: Vec<_> = missing.map(|(name, user)| (name.clone(), user.line.clone())).collect();
        (!users.is_empty() && topology.node_without_sharing().is_none()).then_some(
            TopologyEntry::SetUsers { base_version: known.version, users, is_configured: false },
        )
    }

    /// Only the users that are deleted or disabled.
    pub(crate) fn revoked(&self) -> Self {
        let mut revoked = self.clone();
        revoked.users.retain(|_, user| !user.is_enabled());
        revoked
    }

    pub(super) fn are_new(&self) -> bool {
        self.version == 0
    }

    fn bytes(&self) -> usize {
        let bytes = |(name, user): (&String, &SharedUser)| {
            stored_bytes(name) + user.line.as_deref().map_or(0, stored_bytes)
        };
        self.users.iter().map(bytes).sum()
    }
}

impl SharedScripts {
    pub(super) fn are_new(&self) -> bool {
        self.list_id == 0
    }

    /// Whether the list has a script.
    #[must_use]
    pub fn contains(&self, source: &str) -> bool {
        self.sources.iter().any(|known| **known == *source)
    }
}

impl NodeEndpoints {
    /// Whether the node's release is known to read entries with users or scripts.
    #[must_use]
    pub fn reads_shared_state(&self) -> bool {
        self.can_share || !self.failover_group.is_empty()
    }
}

impl Topology {
    /// The users that all nodes share.
    #[must_use]
    pub fn shared_users(&self) -> &Arc<SharedUsers> {
        &self.users
    }

    /// The scripts that all nodes share.
    #[must_use]
    pub fn shared_scripts(&self) -> &SharedScripts {
        &self.scripts
    }

    /// Whether users or scripts were ever shared. An older release cannot read such a Raft log.
    #[must_use]
    pub fn has_shared_state(&self) -> bool {
        !self.users.are_new() || !self.scripts.are_new()
    }

    /// A node that may be unable to read an entry with users or scripts.
    #[must_use]
    pub fn node_without_sharing(&self) -> Option<NodeId> {
        let mut nodes = self.nodes();
        nodes.find(|node| !node.addresses.reads_shared_state()).map(|node| node.id)
    }

    /// Adopts the users, scripts and settings of another topology.
    pub fn copy_shared_state(&mut self, other: &Self) {
        (self.users, self.scripts) = (Arc::clone(&other.users), other.scripts.clone());
        self.settings = Arc::clone(&other.settings);
    }

    /// Adopts the users that commands had changed in a backup, with their versions.
    pub(crate) fn restore_users(&mut self, mut users: SharedUsers) {
        users.users.retain(|_, user| !user.is_configured);
        self.users = Arc::new(users);
    }

    /// The space that users and scripts take from the limit of the index definitions, in bytes.
    pub(super) fn shared_bytes(&self) -> usize {
        self.users.bytes() + self.scripts.bytes
    }

    /// The space for users and scripts together, in bytes.
    fn shared_bytes_max(&self) -> usize {
        ENCODED_BYTES_MAX.saturating_sub(self.definitions.encoded_bytes())
    }

    /// Defines or deletes users, if none has changed since the proposer read them.
    pub(super) fn set_users(
        &mut self,
        base_version: u64,
        changes: &[(String, Option<String>)],
        is_configured: bool,
    ) -> Result<(), TopologyError> {
        if self.users.version != base_version {
            return Err(TopologyError::Outdated);
        }
        let (mut users, version) = (self.users.users.clone(), base_version + 1);
        for (name, line) in changes {
            let earlier = users.get(name).map_or(0, |user| user.deleted_version);
            let deleted_version = if line.is_none() { version } else { earlier };
            let user = SharedUser { line: line.clone(), is_configured, version, deleted_version };
            users.insert(name.clone(), user);
        }
        let deleted = users.iter().filter(|(_, user)| user.line.is_none());
        let mut deleted: Vec<_> =
            deleted.map(|(name, user)| (user.version, name.clone())).collect();
        deleted.compact_sort();
        deleted.truncate(deleted.len().saturating_sub(DELETED_USERS_MAX));
        // The nodes must still learn of the deletions in this entry.
        for (_, name) in deleted.iter().filter(|(deleted_at, _)| *deleted_at < version) {
            users.remove(name);
        }
        let changed = SharedUsers { version, users };
        let bytes_max = self.shared_bytes_max().saturating_sub(self.scripts.bytes);
        if changed.bytes() > bytes_max.min(USERS_BYTES_MAX).max(self.users.bytes()) {
            return Err(TopologyError::TooLargeToShare);
        }
        self.users = Arc::new(changed);
        Ok(())
    }

    /// Adds a script. `list_id` becomes the ID of the list if it has none.
    pub(super) fn load_script(&mut self, source: &str, list_id: u64) -> Result<(), TopologyError> {
        let bytes_max = self.shared_bytes_max().saturating_sub(self.users.bytes());
        let (bytes, bytes_max) = (stored_bytes(source), bytes_max.min(SCRIPTS_BYTES_MAX));
        let scripts = &mut self.scripts;
        if scripts.contains(source) {
            return Ok(());
        }
        if bytes > bytes_max {
            return Err(TopologyError::TooLargeToShare);
        }
        while scripts.bytes + bytes > bytes_max
            && let Some(oldest) = scripts.sources.pop_front()
        {
            scripts.bytes -= stored_bytes(&oldest);
            scripts.dropped += 1;
        }
        if scripts.are_new() {
            scripts.list_id = list_id;
        }
        scripts.sources.push_back(source.into());
        scripts.bytes += bytes;
        Ok(())
    }

    /// Removes all scripts.
    pub(super) fn flush_scripts(&mut self, list_id: u64) {
        self.scripts = SharedScripts { list_id, follows_flush: true, ..SharedScripts::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{release::FeatureVersion, topology::TopologyProposal};

    #[test]
    fn the_oldest_scripts_make_room_for_new_ones() {
        // Control characters grow most in JSON. The snapshot must still fit into a frame.
        let mut topology = Topology::default();
        let script = |number: u8| encode_bytes(&vec![number; 500 << 10]);
        (1..=4).for_each(|number| topology.load_script(&script(number), 7).unwrap());
        topology.load_script(&script(4), 8).unwrap();
        let scripts = topology.shared_scripts();
        assert_eq!((scripts.list_id, scripts.dropped, scripts.sources.len()), (7, 2, 2));
        assert!(serde_json::to_vec(scripts).unwrap().len() <= SCRIPTS_BYTES_MAX);
        let too_large = "x".repeat(SCRIPTS_BYTES_MAX);
        assert_eq!(topology.load_script(&too_large, 9), Err(TopologyError::TooLargeToShare));
        assert!(topology.shared_scripts().contains(&script(3)));
    }

    #[test]
    fn a_conditional_entry_does_not_outlast_its_users() {
        // They change before or after the entry is made. Older releases know only `IfVersion`.
        for feature_version in [FeatureVersion::FIRST, FeatureVersion::NEWEST] {
            let mut topology = Topology::new(feature_version);
            let apply = |topology: &mut Topology, entry| {
                topology.apply(&TopologyProposal { request_id: fastrand::u128(..), entry })
            };
            let forget = |topology: &Topology, version| {
                let node = crate::topology::NodeId::new([1; 20]);
                topology.if_users(version, TopologyEntry::NodeForget { node })
            };
            let (early, condition) = (forget(&topology, 0), topology.users_condition());
            let is_known = matches!(early, TopologyEntry::IfVersion { .. });
            assert_eq!(is_known, feature_version == FeatureVersion::FIRST);
            let users = vec![("app".to_owned(), None)];
            let deletion = TopologyEntry::SetUsers { base_version: 0, users, is_configured: false };
            assert_eq!(apply(&mut topology, deletion), Ok(()));
            assert_ne!(topology.users_condition(), condition);
            let entries = [early, forget(&topology, 0), forget(&topology, 1)];
            let results = entries.map(|entry| apply(&mut topology, entry));
            assert_eq!(results.map(|it| it == Err(TopologyError::Outdated)), [true, true, false]);
        }
    }

    #[test]
    fn a_change_of_users_needs_the_current_version() {
        // Two nodes change the same user. The second must read the first one's change.
        let mut topology = Topology::default();
        let set = [("app".to_owned(), Some("user app on".to_owned()))];
        assert_eq!(topology.set_users(0, &set, false), Ok(()));
        assert_eq!(topology.set_users(0, &set, false), Err(TopologyError::Outdated));
        assert_eq!(topology.set_users(1, &[("app".to_owned(), None)], false), Ok(()));
        assert_eq!(topology.shared_users().users["app"].line, None);
    }
}
