//! The part of the topology that a restored node brings from its backup, in `eagle.restored`.
//!
//! The node starts alone with its group's ID and slots, and joins the others like any node with
//! slots. It proposes the users before it serves. Once all have joined, it proposes the rest, and
//! removes the file.

use std::{io, path::PathBuf};

use eagle_shard::slot::{SLOT_COUNT, SlotId};
use serde::{Deserialize, Serialize};

use super::{LocalNode, PersistedLog};
use crate::{
    config::Config,
    file_ops,
    topology::{
        GroupId, NodeId, SharedUsers, SlotNumber, SlotSet, Topology, TopologyEntry, TopologyNode,
        TopologyProposal,
    },
};

pub(crate) const FILE_NAME: &str = "eagle.restored";

/// The slots of one group of a restored cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoredSlots {
    pub(crate) group: GroupId,
    pub(crate) owned: SlotSet,
    /// The slots that were migrating key by key: to it or, if it owns them, to other groups.
    /// Earlier releases ignore the latter.
    pub(crate) importing: SlotSet,
    /// How many slots had an owner in the cluster.
    pub(crate) assigned_count: usize,
}

impl RestoredSlots {
    /// Its own slots that other groups were importing.
    pub(crate) fn exports(&self) -> impl Iterator<Item = SlotId> {
        self.importing.iter().filter(|slot| self.owned.contains(*slot))
    }
}

/// See the [module](self).
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RestoredNode {
    pub(crate) slots: Option<RestoredSlots>,
    pub(crate) users: SharedUsers,
}

impl RestoredNode {
    pub(crate) fn path(config: &Config) -> PathBuf {
        config.data_dir().join(FILE_NAME)
    }

    fn read_whole(config: &Config) -> io::Result<Option<Self>> {
        let path = Self::path(config);
        let json =
            file_ops::read(&path).map_err(|error| file_ops::with_path(&error, "read", &path))?;
        Ok(json.and_then(|json| serde_json::from_slice(&json).ok()))
    }

    /// Fails if a node that does not load shared users would let other hosts read, without a
    /// password, the data that those users have protected.
    pub(crate) fn check_protection(config: &Config) -> io::Result<()> {
        let is_open = !config.protected_mode && config.acl.default_user().needs_no_password();
        if !is_open || config.cluster.shares_users() {
            return Ok(());
        }
        let stored = Self::read_whole(config)?.unwrap_or_default().users.users;
        let default = stored.get("default").and_then(|user| user.line.as_deref());
        let allows_all = |line: &str| {
            ["on", "nopass", "~*", "+@all"].iter().all(|rule| line.split(' ').any(|it| it == *rule))
                && !line.contains(" -")
        };
        if default.is_none_or(allows_all) {
            return Ok(());
        }
        Err(io::Error::other(format!(
            "Shared users protected the restored data, but only a group or cluster loads them. \
             Set requirepass or 'protected-mode yes', or delete '{}'",
            Self::path(config).display()
        )))
    }

    /// The parts that apply to this kind of node, if its restore is unfinished.
    pub(crate) fn read(config: &Config) -> io::Result<Option<Self>> {
        Ok(Self::read_whole(config)?.map(|Self { slots, users }| Self {
            slots: slots.filter(|_| config.cluster.is_enabled),
            users: if config.cluster.shares_users() { users } else { SharedUsers::default() },
        }))
    }

    /// The log of a single-node cluster with the restored slots.
    pub(super) fn first_log(self, id: NodeId, local: &LocalNode) -> Option<PersistedLog> {
        let RestoredSlots { group, owned, .. } = self.slots?;
        let node =
            TopologyNode { id, incarnation: local.incarnation, addresses: local.addresses.clone() };
        let entry = TopologyEntry::node_join(node, group, owned);
        let mut topology = Topology::new(local.feature_version);
        topology.apply(&TopologyProposal { request_id: fastrand::u128(..), entry }).ok()?;
        // Groups may have stopped at different times. Their joins keep the newest users.
        topology.restore_users(self.users);
        Some(PersistedLog::bootstrapped(id.raft_id(), &topology))
    }

    /// Whether all restored groups have joined.
    pub(super) fn is_assembled(&self, topology: &Topology) -> bool {
        topology.assigned_slot_count()
            >= self.slots.as_ref().map_or(SLOT_COUNT, |slots| slots.assigned_count)
    }

    /// The next step towards the key-by-key migrations of the backup.
    pub(super) fn reopen_slot(&self, topology: &Topology) -> Option<TopologyEntry> {
        let slots = self.slots.as_ref()?;
        let to = topology.primary_of(slots.group)?;
        slots.importing.iter().filter(|slot| !slots.owned.contains(*slot)).find_map(|slot| {
            let from = topology.owner(slot).filter(|owner| *owner != to)?;
            let (known, slot) =
                (topology.key_migration(slot).unwrap_or_default(), SlotNumber(slot));
            match (known.importing, known.migrating_to) {
                (None, _) => Some(TopologyEntry::SlotImporting { slot, importer: to, from }),
                (_, None) => Some(TopologyEntry::SlotMigrating { slot, from, to }),
                _ => None,
            }
        })
    }

    /// See [`RestoredSlots::exports`].
    pub(super) fn exports(&self) -> impl Iterator<Item = SlotId> {
        self.slots.iter().flat_map(RestoredSlots::exports)
    }

    /// A command since the restore takes precedence over the backup.
    pub(super) fn add_users(&self, topology: &Topology) -> Option<TopologyEntry> {
        self.users.missing_in(&SharedUsers::default()).entry_to_add(topology)
    }
}
