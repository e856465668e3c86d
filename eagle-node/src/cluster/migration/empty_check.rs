//! Applies a topology change that gives up a slot, or the whole node, only if no keys are left
//! here.
//!
//! ```text
//!   SETSLOT NODE ─▶ mark as migrating: no new keys ─▶ count its keys ─▶ none: reassign the slot
//! ```
//!
//! Clients can still write between the count and the change, so the slot is first marked as
//! migrating. From then on, a key that is not here belongs to the other node.

use eagle_resp::Value;
use eagle_shard::slot::SlotId;

use super::migrate_command::MigrateConnection;
use crate::{
    client::Doors,
    core::jobs::ClusterChange,
    shared::Shared,
    topology::{Entry, NodeId, SlotNumber},
};

/// Applies `wish` through `change` if the given slot has no keys here or, without a slot, if the
/// node has none.
///
/// # Errors
/// Returns `why` if there are keys, or the error from `change`.
pub(crate) fn change_if_empty(
    doors: &Doors,
    shared: &Shared,
    (slot, why): (Option<(SlotId, NodeId)>, &str),
    wish: &ClusterChange,
    change: impl Fn(&ClusterChange) -> Result<i64, String>,
) -> Result<(), String> {
    // Another node may have just requested the same change.
    let has_gone = || match (slot, shared.cluster.view()) {
        (Some((slot, to)), Some(view)) => view.topology.owner(slot) == Some(to),
        _ => false,
    };
    if has_gone() {
        return Ok(());
    }
    let begun = match (slot, shared.cluster.view()) {
        (Some((slot, to)), Some(view))
            if view.topology.moving(slot).is_none_or(|moving| moving.to.is_none()) =>
        {
            let number = SlotNumber(slot);
            let begins = change(&ClusterChange::Change(Entry::SlotMigrating {
                slot: number,
                from: view.me,
                to,
            }));
            if begins.is_err() && has_gone() {
                return Ok(());
            }
            begins?;
            Some(Entry::SlotStable { slot: number, node: view.me })
        }
        _ => None,
    };
    let counted = count(doors, slot.map(|(slot, _)| slot));
    if counted == Ok(0) {
        return change(wish).map(drop);
    }
    if let Some(entry) = begun {
        change(&ClusterChange::Change(entry))?;
    }
    Err(counted.map_or_else(|error| error, |_| why.to_owned()))
}

/// Counts the keys of a slot, or all keys.
fn count(doors: &Doors, slot: Option<SlotId>) -> Result<i64, String> {
    let failed = |error: std::io::Error| format!("ERR this node does not answer itself: {error}");
    let mut own = MigrateConnection::new(doors.enter(0).map_err(failed)?);
    let reply = match slot {
        Some(slot) => own.ask(&[b"CLUSTER", b"COUNTKEYSINSLOT", slot.get().to_string().as_bytes()]),
        None => own.ask(&[b"DBSIZE"]),
    };
    match reply.map_err(failed)? {
        Value::Integer(count) => Ok(count),
        other => Err(format!("ERR this node does not count its keys: {other:?}")),
    }
}
