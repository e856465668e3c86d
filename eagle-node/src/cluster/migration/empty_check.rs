//! Applies a topology change that gives up a slot, or the whole node, only if no keys are left
//! here.
//!
//! ```text
//!   SETSLOT NODE ─▶ mark as migrating: no new keys ─▶ count its keys ─▶ none: reassign the slot
//! ```
//!
//! Clients can still write between the count and the change, so the slot is first marked as
//! migrating. From then on, a key that is not here belongs to the other node.

use eagle_resp::RespValue;
use eagle_shard::slot::SlotId;

use super::migrate_command::MigrateConnection;
use crate::{
    client::LoopbackListeners,
    core::jobs::ClusterChange,
    shared::SharedState,
    topology::{NodeId, SlotNumber, TopologyEntry},
};

/// Applies `proposal` through `propose` if the given slot has no keys here or, without a slot, if
/// the node has none.
///
/// # Errors
/// Returns `not_empty_error` if there are keys, or the error from `propose`.
pub(crate) fn change_if_empty(
    listeners: &LoopbackListeners,
    shared: &SharedState,
    (slot, not_empty_error): (Option<(SlotId, NodeId)>, &str),
    proposal: &ClusterChange,
    propose: impl Fn(&ClusterChange) -> Result<i64, String>,
) -> Result<(), String> {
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
            if view.topology.migrating(slot).is_none_or(|migration| migration.to.is_none()) =>
        {
            let number = SlotNumber(slot);
            let marked = propose(&ClusterChange::Change(TopologyEntry::SlotMigrating {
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
    if counted == Ok(0) {
        return propose(proposal).map(drop);
    }
    if let Some(entry) = undo_entry {
        propose(&ClusterChange::Change(entry))?;
    }
    Err(counted.map_or_else(|error| error, |_| not_empty_error.to_owned()))
}

/// Counts the keys of a slot, or all keys.
fn count_keys(listeners: &LoopbackListeners, slot: Option<SlotId>) -> Result<i64, String> {
    let failed = |error: std::io::Error| format!("ERR this node does not answer itself: {error}");
    let mut local = MigrateConnection::new(listeners.connect(0).map_err(failed)?);
    let reply = match slot {
        Some(slot) => {
            local.call(&[b"CLUSTER", b"COUNTKEYSINSLOT", slot.get().to_string().as_bytes()])
        }
        None => local.call(&[b"DBSIZE"]),
    };
    match reply.map_err(failed)? {
        RespValue::Integer(keys) => Ok(keys),
        other => Err(format!("ERR this node does not count its keys: {other:?}")),
    }
}
