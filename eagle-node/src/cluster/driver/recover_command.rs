//! `eagle-node cluster recover`: rewrites a stopped node's cluster state file, after checking the
//! other voters. `detach` does so for a copy, and contacts nobody.
//!
//! This is for a cluster that has lost a majority of its Raft voters for good. The file holds the
//! node's identity and Raft log.

use std::{path::Path, sync::Arc};

use super::{BusOptions, RAFT_TUNING};
use crate::{
    cluster::{
        ClusterRecoveryError, ClusterRequest, ClusterResponse, StoreError, StoredClusterState,
        messages::HIDDEN_CLUSTER, raft::store::ClusterStore,
    },
    file_ops,
    topology::{NodeId, NodeKey, SlotSet},
};

/// Turns the node that owns this file into a single-node cluster. Returns the slots that it keeps,
/// or the responding voters if they form a majority with this node.
///
/// # Errors
/// The file does not exist, the node is running, or the file cannot be read or written.
pub(crate) async fn recover(
    path: &Path,
    bus: &BusOptions,
) -> Result<Result<SlotSet, Vec<NodeId>>, ClusterRecoveryError> {
    let (mut store, stored) = open_state(path)?;
    bus.admission.set_members(stored.known_members(Arc::clone(&store.node_key)));
    let mut alive = Vec::new();
    for (node, address) in stored.other_voters() {
        let is_alive = match bus.call(&address, ClusterRequest::Identify).await {
            // A node that does not know this one's key hides its cluster, or refuses it.
            Ok((ClusterResponse::Identity { cluster, .. }, _)) => {
                [stored.cluster(), HIDDEN_CLUSTER].contains(&cluster)
            }
            Ok(_) => false,
            Err(error) => error.is_denied,
        };
        alive.extend(is_alive.then_some(node));
    }
    if stored.is_majority_with(alive.len()) {
        return Ok(Err(alive));
    }
    let (slots, write) = stored.recover(&mut fastrand::Rng::new())?;
    store.write(&write)?;
    Ok(Ok(slots))
}

/// Turns a copy of a node into a single-node cluster with new IDs and a new key.
pub(crate) fn detach(path: &Path) -> Result<(), ClusterRecoveryError> {
    let ((mut store, stored), mut rng) = (open_state(path)?, fastrand::Rng::new());
    let id = NodeId::new(std::array::from_fn(|_| rng.u8(..)));
    let key = NodeKey::generate().map_err(|error| StoreError::Open(path.to_path_buf(), error))?;
    store.node_key = key.into();
    Ok(store.write(&stored.recover_as(id, &mut rng)?.1)?)
}

/// Whether the stopped node that owns this file can get its data from another.
pub(crate) fn has_in_sync_peer(path: &Path) -> bool {
    open_state(path).is_ok_and(|(_, stored)| stored.has_in_sync_peer())
}

/// Whether this file of a stopped node is damaged.
pub(crate) fn has_damaged_state(path: &Path) -> bool {
    matches!(open_state(path), Err(ClusterRecoveryError::Store(error)) if error.is_damage())
}

fn open_state(path: &Path) -> Result<(ClusterStore, StoredClusterState), ClusterRecoveryError> {
    if !file_ops::exists(path).map_err(|error| StoreError::Open(path.to_path_buf(), error))? {
        return Err(ClusterRecoveryError::NoFile(path.to_path_buf()));
    }
    let (store, persisted) = ClusterStore::open(path)?;
    let (identity, persisted) =
        persisted.ok_or_else(|| ClusterRecoveryError::EmptyFile(path.to_path_buf()))?;
    Ok((store, StoredClusterState::new(identity, persisted, RAFT_TUNING)?))
}
