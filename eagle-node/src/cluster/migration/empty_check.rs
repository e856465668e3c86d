//! Applies a topology change that gives up a slot, or the whole node, only if no keys are left
//! here.
//!
//! ```text
//!   SETSLOT NODE ─▶ mark as migrating: no new keys ─▶ count its keys ─▶ none: reassign the slot
//! ```
//!
//! Clients can still write between the count and the change, so the slot is first marked as
//! migrating. From then on, a key that is not here belongs to the other node.
//!
//! The *topology* is the cluster's agreed state, and `propose` changes it through Raft.
//! `LoopbackListeners` opens in-process client connections to this node's own cores.

use eagle_resp::RespValue;
use eagle_shard::slot::SlotId;

use super::error::EmptyCheckError;
use crate::{
    client::{LoopbackListeners, connection::ServerConnection},
    cluster::ClusterChangeError,
    core::jobs::ClusterChange,
    shared::SharedState,
    topology::{NodeId, SlotNumber, TopologyEntry},
};

/// Applies `proposal` through `propose` if the given slot has no keys here or, without a slot, if
/// the node has none. `slot` comes with its new owner.
///
/// # Errors
/// Returns `not_empty_error` if there are keys, or the error from `propose`.
pub(crate) fn change_if_empty(
    listeners: &LoopbackListeners,
    shared: &SharedState,
    (slot, not_empty_error): (Option<(SlotId, NodeId)>, &str),
    proposal: &ClusterChange,
    propose: impl Fn(&ClusterChange) -> Result<(), ClusterChangeError>,
) -> Result<(), EmptyCheckError> {
    // Another node may have just requested the same change.
    let is_reassigned = || match (slot, shared.cluster.view()) {
        (Some((slot, to)), Some(view)) => view.topology.owner(slot) == Some(to),
        _ => false,
    };
    if is_reassigned() {
        return Ok(());
    }
    let undo_entry = match (slot, shared.cluster.view()) {
        (Some((slot, to)), Some(view))
            if view
                .topology
                .key_migration(slot)
                .is_none_or(|migration| migration.migrating_to.is_none()) =>
        {
            let number = SlotNumber(slot);
            let marked = propose(&ClusterChange::Propose(TopologyEntry::SlotMigrating {
                slot: number,
                from: view.me,
                to,
            }));
            if marked.is_err() && is_reassigned() {
                return Ok(());
            }
            marked?;
            Some(TopologyEntry::SlotStable { slot: number, node: view.me })
        }
        _ => None,
    };
    let counted = count_keys(listeners, slot.map(|(slot, _)| slot));
    if matches!(counted, Ok(0)) {
        return Ok(propose(proposal)?);
    }
    if let Some(entry) = undo_entry {
        propose(&ClusterChange::Propose(entry))?;
    }
    counted?;
    Err(EmptyCheckError::NotEmpty { reply: not_empty_error.to_owned() })
}

/// Counts the keys of a slot, or all keys.
fn count_keys(listeners: &LoopbackListeners, slot: Option<SlotId>) -> Result<i64, EmptyCheckError> {
    let failed = EmptyCheckError::Loopback;
    let mut local = ServerConnection::loopback(listeners.connect(0).map_err(failed)?);
    let reply = match slot {
        Some(slot) => {
            local.call(&[b"CLUSTER", b"COUNTKEYSINSLOT", slot.get().to_string().as_bytes()])
        }
        None => local.call(&[b"DBSIZE"]),
    };
    match reply.map_err(failed)? {
        RespValue::Integer(keys) => Ok(keys),
        RespValue::Error(line) => {
            Err(EmptyCheckError::NotEmpty { reply: String::from_utf8_lossy(&line).into_owned() })
        }
        other => Err(EmptyCheckError::UnexpectedReply(other)),
    }
}
