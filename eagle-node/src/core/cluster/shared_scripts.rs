//! Fills a core's script cache with the scripts that all nodes share (`cluster-share-scripts`).
//! They are in the *topology*, the state that Raft replicates.

use crate::{
    core::Core,
    topology::{decode_bytes, encode_bytes},
};

/// How much of the shared list a core has cached.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AdoptedScripts {
    list_id: u64,
    /// The number of scripts, including those that were dropped from the list.
    count: usize,
}

/// Caches the scripts that are new in the core's view, and carries out a flush from another node.
pub(super) fn adopt(core: &mut Core) {
    let Some(slots) = core.slot_view.as_mut().filter(|_| core.config.cluster.shares_scripts())
    else {
        return;
    };
    let Some(view) = slots.view().cloned() else { return };
    let (list, adopted) = (view.topology.shared_scripts(), &mut slots.scripts);
    if adopted.list_id != list.list_id {
        if adopted.list_id != 0 || list.follows_flush {
            core.ongoing.scripts.clear();
        }
        *adopted = AdoptedScripts { list_id: list.list_id, count: 0 };
    }
    for source in list.sources.iter().skip(adopted.count.saturating_sub(list.dropped)) {
        // `true`: it stays until `SCRIPT FLUSH`.
        core.ongoing.scripts.insert(&decode_bytes(source), true);
    }
    adopted.count = list.dropped + list.sources.len();
}

/// Empties the core's cache, except for the scripts that were shared after the flush.
pub(crate) fn flush(core: &mut Core) {
    core.refresh_cluster_view();
    core.ongoing.scripts.clear();
    if let Some(slots) = &mut core.slot_view {
        slots.scripts.count = 0;
    }
    adopt(core);
}

/// Whether `SCRIPT LOAD` must pass this script to the other nodes.
pub(crate) fn needs_sharing(core: &Core, source: &[u8]) -> bool {
    let view = core.slot_view.as_ref().and_then(|slots| slots.view());
    core.config.cluster.shares_scripts()
        && view.is_some_and(|view| !view.topology.shared_scripts().contains(&encode_bytes(source)))
}
