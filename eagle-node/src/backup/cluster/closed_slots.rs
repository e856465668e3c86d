//! Finds the slots whose owner's restore lacks keys that another group has sent to it, although
//! that group has closed the slot and so does not keep them.
//!
//! Such moves undo a migration, or follow the change of owner, as in `redis-cli --cluster fix`.
//! All of them precede the [end of that group's import](crate::topology::EndedImports).

use std::iter::repeat;

use eagle_shard::slot::SlotId;

use super::GroupView;
use crate::topology::SlotSet;

/// Those of the `owned` slots, and the topology version up to which their owner needs its writes.
pub(super) fn returned_slots(
    views: &[GroupView],
    owner: &GroupView,
    owned: &SlotSet,
) -> (SlotSet, u64) {
    let (known, mut slots, mut version) = (&owner.assignment, SlotSet::default(), 0);
    let known_slots = owner.slots_of(owner.group);
    let later = views.iter().map(|view| &view.assignment).filter(|it| known.precedes(it));
    for (later, (&sender, ended)) in later.flat_map(|it| repeat(it).zip(&it.ended_imports)) {
        if ended.version <= known.topology_version || !known.has_receipts {
            continue;
        }
        let of_sender = views.iter().find(|view| view.group == sender).map(|it| &it.assignment);
        // The owner's own deletions show what a first import has got (`open_slots`).
        let is_closed_later = |slot| {
            known.import_ended_at(sender, slot).is_some()
                && known.imports_of(sender).contains(slot)
                && of_sender.is_none_or(|it| {
                    it.topology_version >= ended.version && !it.imports_of(sender).contains(slot)
                })
        };
        let is_returned = |slot: &SlotId| {
            owned.contains(*slot) && (!known_slots.contains(*slot) || is_closed_later(*slot))
        };
        let returned: SlotSet = ended.slots.iter().filter(is_returned).collect();
        if !returned.is_empty() {
            // While the sender is still at work, the owner must know that, so that both keep keys.
            let is_open = returned.without(&later.imports_of(sender)) != returned;
            let needed = if is_open { later.topology_version } else { ended.version };
            (slots, version) = (slots.with(&returned), version.max(needed));
        }
    }
    (slots, version)
}
