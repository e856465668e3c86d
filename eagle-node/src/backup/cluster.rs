//! The part of a cluster's state that Raft replicates, and that is therefore missing from the
//! streams of its groups: the owners of the slots, and the search index definitions.

use std::collections::BTreeMap;

use eagle_resp::OwnedArgs;
use eagle_shard::command::args::is_keyword;
use serde::{Deserialize, Serialize};

use crate::topology::{GroupId, SlotSet, Topology};

/// The owners of all slots, as one group knows them.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SlotAssignment {
    pub(super) owners: BTreeMap<GroupId, SlotSet>,
    /// The slots that migrate key by key, so that two groups have some of their keys.
    pub(super) migrating: SlotSet,
}

impl SlotAssignment {
    pub(super) fn new(topology: &Topology) -> Self {
        let owners = topology.groups().map(|group| (group.id, topology.slots_of(group.primary)));
        Self {
            owners: owners.filter(|(_, slots)| !slots.is_empty()).collect(),
            migrating: topology.key_migrations().map(|(slot, _)| slot).collect(),
        }
    }
}

/// The command that removes the index or dictionary that a definition creates. An index takes its
/// aliases and synonyms with it, and leaves its documents.
pub(super) fn undo_definition(command: &OwnedArgs) -> Option<Vec<&[u8]>> {
    let mut args = command.as_args().iter();
    match args.next()? {
        name if is_keyword(name, "FT._CREATEIFNX") => Some(vec![b"FT.DROPINDEX", args.next()?]),
        name if is_keyword(name, "FT.DICTADD") => {
            Some([&b"FT.DICTDEL"[..]].into_iter().chain(args).collect())
        }
        _ => None,
    }
}
