//! Pops of a single list item, which is what queues do. The item is located once: the same lookup
//! reads it and plans its removal.
//!
//! A list is *packed* in one record, which may be the *base* of a *patch* record with its recent
//! changes, or it is *large*, with many *element* records. *Headroom* is log space that is kept
//! back for writes that do not grow the data.

use eagle_pmem::{CollectionId, layout::record_bytes_max};
use smallvec::SmallVec;

use super::{super::entries::CollectionRepr, push_pop_bytes_max};
use crate::{
    call::{DbId, KeyRef},
    error::Error,
    keyspace::FoundKey,
    shard::Shard,
    value::{
        LIST,
        elements::sequence::{PlannedRemoval, PopCursor, REMOVAL_BYTES_MAX},
        integer,
        packed::PackedView,
    },
};

/// A pop that has not been applied yet. It stays valid while other keys change and records move.
pub(crate) struct PlannedPop {
    pub(crate) item: SmallVec<u8, 64>,
    /// The most that it appends.
    pub(crate) bytes_max: usize,
    /// The length of the list, and the item's index in it.
    len: usize,
    index: usize,
    /// The change of a large list that does not become empty.
    removal: Option<(CollectionId, PlannedRemoval, Option<PopCursor>)>,
}

impl Shard {
    /// Reads the first or the last item of a list, and plans its removal.
    ///
    /// # Errors
    /// The key holds another type.
    #[inline]
    pub(crate) fn plan_pop(
        &self,
        key: KeyRef<'_>,
        found: FoundKey,
        is_head: bool,
    ) -> Result<PlannedPop, Error> {
        let (list, id) = (self.entries(&LIST, found)?, self.record(found).id());
        let (len, mut removal) = (list.len(), None);
        let index = if is_head { 0 } else { len - 1 };
        let (mut digits, mut node_digits) = (itoa::Buffer::new(), itoa::Buffer::new());
        let item = match list.repr() {
            CollectionRepr::Packed(packed) => self.packed_item(id, packed, index),
            CollectionRepr::Patched(patched) => {
                patched.view().item(index, |base, index| self.packed_item(id, base, index))
            }
            CollectionRepr::Large(elements, log) => {
                let (item, planned, cursor) =
                    elements.plan_item_removal(log, index, &mut node_digits);
                removal = id.filter(|_| len > 1).map(|id| (id, planned, cursor));
                item
            }
        };
        let item = integer::text(item, list.is_integer_list(), &mut digits);
        let bytes_max = match list.is_multi_record() {
            true => record_bytes_max(key.bytes.len(), 0) + REMOVAL_BYTES_MAX,
            false => push_pop_bytes_max(key, Some(&list), &[item]),
        };
        Ok(PlannedPop { item: SmallVec::from(item), bytes_max, len, index, removal })
    }

    /// The item at an index of a packed record, which has an id if it is a base.
    fn packed_item<'p>(
        &self,
        id: Option<CollectionId>,
        packed: PackedView<'p>,
        index: usize,
    ) -> &'p [u8] {
        match id {
            Some(id) => self.patches.base_item(id, packed, index),
            None => packed.items().nth(index).expect("an item of the list"),
        }
    }

    /// Applies a planned pop. An empty list is deleted.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    #[inline]
    pub(crate) fn apply_pop(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        found: FoundKey,
        pop: &PlannedPop,
    ) -> Result<(), Error> {
        let Some((id, removal, cursor)) = &pop.removal else {
            let (list, range) = (Some((found, pop.len)), pop.index..pop.index + 1);
            return self.splice_list_of_len(db, key, list, range, &[]).map(drop);
        };
        self.reserve_space(REMOVAL_BYTES_MAX)?;
        let (log, needs_group) = (&mut self.log, !removal.is_single_record());
        if needs_group {
            log.begin_group(REMOVAL_BYTES_MAX);
        }
        self.collections.change(*id, |elements| {
            elements.apply_removal(log, removal);
            elements.pop_cursor = *cursor;
        });
        if needs_group {
            self.log.end_group();
        }
        Ok(())
    }
}
