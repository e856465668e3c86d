//! The list type: a sequence of items.
//!
//! A *node* is one record with many items, an *element* is any record of a large list besides the
//! one with its key, and `base` is the packed record that a patch changes.
//!
//! Every change is a splice: a range of items is replaced by other items.
//!
//! ```text
//!  packed (one record), up to 16 KiB ─▶ rewritten, or a patch record with the change
//!  large ─▶ nodes of up to 64 items (`large`)
//! ```
//!
//! Redis packs up to `list-max-listpack-size`, 8 KiB. Here a slightly longer list takes a third of
//! the memory if it is packed too. A list that has only ever had integers is packed in binary form
//! (`value::integer`).

use std::ops::{ControlFlow, Range};

use eagle_pmem::layout::record_bytes_max;
use smallvec::SmallVec;

use super::entries::{CollectionRepr, CollectionView};
use crate::{
    call::{DbId, KeyRef},
    error::Error,
    keyspace::FoundKey,
    shard::Shard,
    value::{
        LIST,
        elements::{element_bytes_max, sequence::REMOVAL_BYTES_MAX},
        integer::{self, INTEGER_LIST_VERSION, PackedInt},
        large_collection_id,
        order::ElementOrder,
        packed::{self, PackedEditor},
    },
};

mod large;
pub(crate) mod pop;

/// Maximum size of a packed list in bytes.
const PACKED_BYTES_MAX: usize = 16 << 10;

/// Maximum number of ranges that a patch removes, since each one copies the patch.
const PATCH_RANGES_MAX: usize = 16;

/// A range of items and its replacement.
pub(in crate::value) struct ListSplice<'i> {
    pub(in crate::value) range: Range<usize>,
    pub(in crate::value) items: &'i [&'i [u8]],
}

impl Shard {
    /// Replaces `range` of the list under a key with `items`, creating the list if needed. Returns
    /// its new length. An empty list is deleted.
    ///
    /// # Errors
    /// Another type, or out of memory. Nothing was changed.
    ///
    /// # Panics
    /// If the range is out of bounds.
    pub fn splice_list(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        range: Range<usize>,
        items: &[&[u8]],
    ) -> Result<usize, Error> {
        let len = |found| self.entries(&LIST, found).map(|list| (found, list.len()));
        self.splice_list_of_len(db, key, old.map(len).transpose()?, range, items)
    }

    /// The same for a key that is known to hold a list of this length, if it exists.
    pub(crate) fn splice_list_of_len(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        list: Option<(FoundKey, usize)>,
        range: Range<usize>,
        items: &[&[u8]],
    ) -> Result<usize, Error> {
        let (splice, (old, before)) = (ListSplice { range, items }, list.unzip());
        let len = before.unwrap_or(0) + items.len() - splice.range.len();
        if let Some(found) = old {
            if len == 0 {
                self.remove(db, key, found);
                return Ok(0);
            }
            if let Some(id) = large_collection_id(self.record(found)) {
                return self.splice_elements(id, &splice).map(|()| len);
            }
            if self.patch_list(found, std::slice::from_ref(&splice.range), items)? {
                return Ok(len);
            }
        }
        self.write_list((db, key), old, old, &splice).map(|()| len)
    }

    /// Stores a list of these items under a key, replacing `old` of any type.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub fn replace_list(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        items: &[&[u8]],
    ) -> Result<(), Error> {
        self.write_list((db, key), old, None, &ListSplice { range: 0..0, items })
    }

    /// Applies a splice to the list of `base`, or an empty one, and writes it under a key,
    /// replacing `old`.
    fn write_list(
        &mut self,
        (db, key): (DbId, KeyRef<'_>),
        old: Option<FoundKey>,
        base: Option<FoundKey>,
        splice: &ListSplice<'_>,
    ) -> Result<(), Error> {
        let mut editor = self.packed_editor.take();
        self.load_packed(&mut editor, base);
        let expiry = base.and_then(|found| self.expiry(found));
        if base.is_none() {
            editor.begin_members(self.allows_format(INTEGER_LIST_VERSION));
        }
        let done = if pack(&mut editor, splice) {
            self.put_packed(db, key, old, LIST.value_type, &mut editor, expiry)
        } else {
            self.convert_list_to_large(&LIST, (db, key), old, expiry, editor.packed(), splice)
        };
        self.packed_editor = editor;
        done
    }

    /// Removes ascending ranges from a list, atomically with respect to a crash.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub fn remove_list_ranges(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        found: FoundKey,
        ranges: &[Range<usize>],
    ) -> Result<(), Error> {
        let removed: usize = ranges.iter().map(Range::len).sum();
        let list = self.entries(&LIST, found)?;
        if removed == list.len() {
            self.remove(db, key, found);
            return Ok(());
        }
        if let Some(id) = large_collection_id(self.record(found)) {
            return self.remove_list_items(id, ranges);
        }
        let [first, .., last] = ranges else {
            return ranges.iter().try_for_each(|range| {
                self.splice_list(db, key, Some(found), range.clone(), &[]).map(drop)
            });
        };
        if ranges.len() <= PATCH_RANGES_MAX && self.patch_list(found, ranges, &[])? {
            return Ok(());
        }
        let list = self.entries(&LIST, found)?;
        // The items between them are rewritten.
        let (all, mut kept, mut index) = (first.start..last.end, Vec::new(), first.start);
        list.for_each_list_item(index, false, |item| {
            if !ranges.iter().any(|range| range.contains(&index)) {
                kept.push(item.to_vec());
            }
            index += 1;
            if index < all.end { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        let kept: Vec<&[u8]> = kept.iter().map(Vec::as_slice).collect();
        self.splice_list(db, key, Some(found), all, &kept).map(drop)
    }

    /// Replaces each of these ascending ranges with `items`, by a patch.
    /// Returns false, with nothing changed, if a full rewrite is needed.
    fn patch_list(
        &mut self,
        found: FoundKey,
        ranges: &[Range<usize>],
        items: &[&[u8]],
    ) -> Result<bool, Error> {
        let mut builder = std::mem::take(&mut self.patch_builder);
        let is_patch = self.load_patch(found, &mut builder).is_some_and(|base| {
            let mut patch = |items: &[&[u8]]| {
                let bytes: usize = items.iter().map(|item| item.len() + 5).sum();
                ranges.iter().rev().all(|range| {
                    let len = builder.len() + items.len() - range.len();
                    let fits = len <= packed::ITEMS_MAX && bytes <= PACKED_BYTES_MAX;
                    if fits {
                        builder.splice(range.start, range.len(), items);
                    }
                    fits
                }) && (items.is_empty() || builder.is_within(&base, PACKED_BYTES_MAX))
            };
            if base.has_integers() { with_integers(items, patch) } else { patch(items) }
        });
        let done = match is_patch {
            true => self.put_patch(found, &mut builder),
            false => Ok(false),
        };
        self.patch_builder = builder;
        done
    }
}

/// The most that pushing these items to a list, or popping them from it, may append.
pub(crate) fn push_pop_bytes_max(
    key: KeyRef<'_>,
    list: Option<&CollectionView<'_>>,
    items: &[&[u8]],
) -> usize {
    let each = |item: &&[u8]| 4 * element_bytes_max(item, &[]) + REMOVAL_BYTES_MAX;
    2 * record_bytes_max(key.bytes.len(), 0)
        + list.map_or(0, |list| list.repack_bytes_max(items))
        + items.iter().map(each).sum::<usize>()
}

/// Passes items to `store` as packed integers. Returns false if they are not all integers, or too
/// many for a packed list.
fn with_integers(items: &[&[u8]], store: impl FnOnce(&[&[u8]]) -> bool) -> bool {
    let parsed = items.iter().take(PACKED_BYTES_MAX).map_while(|item| PackedInt::parse(item));
    let integers: SmallVec<_, 4> = parsed.collect();
    integers.len() == items.len()
        && store(&integers.iter().map(PackedInt::item).collect::<SmallVec<_, 4>>())
}

/// Splices a packed list. Returns false if it must become large. It then has its old items as text.
fn pack(editor: &mut PackedEditor, splice: &ListSplice<'_>) -> bool {
    if editor.packed().has_integers() {
        let range = splice.range.clone();
        if with_integers(splice.items, |items| pack_stored(editor, &ListSplice { range, items })) {
            return true;
        }
        let numbers: Vec<_> = editor.packed().items().map(integer::decode).collect();
        editor.begin(None);
        for number in numbers {
            editor.push(itoa::Buffer::new().format(number).as_bytes());
        }
    }
    pack_stored(editor, splice)
}

/// The same for items in the list's encoding.
fn pack_stored(editor: &mut PackedEditor, splice: &ListSplice<'_>) -> bool {
    let len = editor.packed().len() + splice.items.len() - splice.range.len();
    let bytes: usize = splice.items.iter().map(|item| item.len() + 5).sum();
    if len > packed::ITEMS_MAX || editor.packed().bytes_len() + bytes > PACKED_BYTES_MAX {
        return false;
    }
    let mut items = editor.packed().items();
    let at = if splice.range.start == editor.packed().len() {
        editor.packed().bytes_len()
    } else {
        items.advance(splice.range.start);
        items.at()
    };
    editor.splice_items(at, splice.range.len(), splice.items);
    true
}

/// An entry of a large list is a position and the item; of a packed one, only the item.
#[inline]
pub(crate) fn list_item((first, second): super::EntryRef<'_>, is_large: bool) -> &[u8] {
    if is_large { second } else { first }
}

impl CollectionView<'_> {
    /// Visits the items of a list from `index`, forwards or backwards, until `emit` breaks.
    pub fn for_each_list_item(
        &self,
        index: usize,
        is_reverse: bool,
        mut emit: impl FnMut(&[u8]) -> ControlFlow<()>,
    ) {
        let is_large = self.is_multi_record();
        self.for_each_from_rank(index, is_reverse, |entry| emit(list_item(entry, is_large)));
    }

    /// Visits the indices of a list's matching items among the first `limit` from one end.
    pub(crate) fn for_each_match(
        &self,
        wanted: &[u8],
        is_reverse: bool,
        limit: usize,
        emit: &mut dyn FnMut(usize) -> ControlFlow<()>,
    ) {
        let Some(last) = self.len().checked_sub(1) else { return };
        let index = move |distance: usize| if is_reverse { last - distance } else { distance };
        if let CollectionRepr::Large(elements, log) = self.repr()
            && elements.order() == ElementOrder::Position
            && self.element_fetcher().is_none()
        {
            let emit = |distance| emit(index(distance));
            let _ = elements.for_each_match(log, wanted, (is_reverse, limit), emit);
            return;
        }
        let (is_large, mut visited) = (self.is_multi_record(), 0);
        let integer = self.is_integer_list().then(|| PackedInt::parse(wanted));
        let wanted = match &integer {
            Some(Some(integer)) => integer.item(),
            Some(None) => return,
            None => wanted,
        };
        let compare = move |entry: super::EntryRef<'_>| {
            if packed::is_same_item(list_item(entry, is_large), wanted) {
                emit(index(visited))?;
            }
            visited += 1;
            if visited == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        if is_large {
            self.for_each_from_rank(index(0), is_reverse, compare);
        } else {
            let _ = self.visit_stored((index(0), is_reverse), compare);
        }
    }

    /// The log space for the existing items that a push or a pop may rewrite.
    fn repack_bytes_max(&self, items: &[&[u8]]) -> usize {
        match self.repr() {
            CollectionRepr::Large(elements, log) if elements.order() == ElementOrder::Position => {
                elements.repack_bytes_max(log, items)
            }
            // As text, an integer takes up to three times its bytes.
            _ if self.is_integer_list() => 3 * self.packed_bytes() + self.len() + REMOVAL_BYTES_MAX,
            // A packed list is rewritten, or becomes nodes. Their overhead is at most a byte for
            // each item, and a fraction of the size of long ones.
            _ => 2 * self.packed_bytes() + self.len() + REMOVAL_BYTES_MAX,
        }
    }

    /// Whether the list would have more than this many bytes as a Redis listpack.
    pub(crate) fn exceeds_listpack_bytes(&self, bytes_max: usize) -> bool {
        const HEADER_BYTES: usize = 7;
        let mut bytes = HEADER_BYTES;
        self.for_each_list_item(0, false, |item| {
            bytes += listpack_entry_bytes(item);
            if bytes > bytes_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        bytes > bytes_max
    }
}

/// The size of an item in a Redis listpack.
pub(crate) fn listpack_entry_bytes(item: &[u8]) -> usize {
    let encoded = match eagle_resp::parse_i64(item) {
        Some(number) => return listpack_number_bytes(number),
        None if item.len() < 64 => 1 + item.len(),
        None if item.len() < 4096 => 2 + item.len(),
        None => 5 + item.len(),
    };
    encoded
        + match encoded {
            0..=127 => 1,
            128..=16_382 => 2,
            16_383..=2_097_150 => 3,
            2_097_151..=268_435_454 => 4,
            _ => 5,
        }
}

/// The same for an integer.
pub(crate) const fn listpack_number_bytes(number: i64) -> usize {
    1 + match number {
        0..=127 => 1,
        -4096..=4095 => 2,
        -0x8000..=0x7fff => 3,
        -0x80_0000..=0x7f_ffff => 4,
        -0x8000_0000..=0x7fff_ffff => 5,
        _ => 9,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{WorkBudget, call::UnixMs, shard::ShardConfig};

    const DB: DbId = DbId(0);

    /// The items of a list, checked in both directions.
    fn read_items(shard: &Shard, found: FoundKey) -> Vec<Vec<u8>> {
        let list = shard.entries(&LIST, found).expect("a list");
        let (mut up, mut down) = (Vec::new(), Vec::new());
        for (is_reverse, to) in [(false, &mut up), (true, &mut down)] {
            list.for_each_list_item(
                if is_reverse { list.len() - 1 } else { 0 },
                is_reverse,
                |item| {
                    to.push(item.to_vec());
                    ControlFlow::Continue(())
                },
            );
        }
        down.reverse();
        assert!(up == down && up.len() == list.len());
        up
    }

    #[test]
    #[ignore = "slow"]
    fn a_list_is_a_vector() {
        // Random splices compared with a vector: packed and large, on both kinds of log, with
        // compaction, reloads, and many inserts at one index, so that position gaps are used up.
        let mut rng = fastrand::Rng::with_seed(11);
        for (is_memory_only, items_max) in
            [(false, 40), (true, 40), (false, 400), (true, 4000), (false, 4000)]
        {
            let config =
                ShardConfig { extent_size: 256 << 10, is_memory_only, ..ShardConfig::default() };
            let mut shard = Shard::new(config).expect("a shard");
            let now = UnixMs(1_700_000_000_000);
            shard.now = now;
            let mut model: Vec<Vec<u8>> = Vec::new();
            for step in 0..12_000 {
                let key = shard.key(b"list");
                let old = shard.find(DB, key, now);
                assert_eq!(old.is_some(), !model.is_empty());
                let at = match rng.u8(..8) {
                    0..3 => 0,
                    3..5 => model.len(),
                    5..7 => model.len() / 2,
                    _ => rng.usize(..=model.len()),
                };
                let shrinks = model.len() > items_max || rng.u8(..3) == 0;
                let removed = if shrinks { rng.usize(..=(model.len() - at).min(12)) } else { 0 };
                let put = if shrinks && rng.bool() { 0 } else { rng.usize(..6) };
                let items: Vec<Vec<u8>> = (0..put)
                    .map(|_| format!("{:0>1$}", step, rng.usize(1..30)).into_bytes())
                    .collect();
                if model.is_empty() && items.is_empty() {
                    continue;
                }
                let given: Vec<&[u8]> = items.iter().map(Vec::as_slice).collect();
                let len = shard.splice_list(DB, key, old, at..at + removed, &given).expect("room");
                model.splice(at..at + removed, items);
                assert_eq!(len, model.len());
                match rng.u32(..1000) {
                    0..300 => {
                        shard.run_background(now, WorkBudget { records: 200, is_idle: rng.bool() });
                    }
                    300 => shard.reload(),
                    301..330 => drop(shard.commit()),
                    _ => {}
                }
                if step % 37 == 0
                    && let Some(found) = shard.find(DB, key, now)
                {
                    assert!(read_items(&shard, found) == model, "step {step}");
                }
            }
            shard.check().expect("the log's accounts");
        }
    }

    #[test]
    fn a_list_that_grew_item_by_item_has_few_records() {
        // At either end, with pops in between, and after a reload.
        for (is_memory_only, is_left) in
            [(true, false), (true, true), (false, false), (false, true)]
        {
            let config = ShardConfig { is_memory_only, ..ShardConfig::default() };
            let mut shard = Shard::new(config).expect("a shard");
            let (key, now, mut model) = (shard.key(b"list"), UnixMs(1), Vec::<Vec<u8>>::new());
            for step in 0..3000 {
                let (item, pops) = (format!("{step:016}").into_bytes(), step % 23 == 22);
                let at = if is_left { 0 } else { model.len() - usize::from(pops) };
                let items: &[&[u8]] = if pops { &[] } else { &[&item] };
                let (old, range) = (shard.find(DB, key, now), at..at + usize::from(pops));
                shard.splice_list(DB, key, old, range.clone(), items).expect("room");
                model.splice(range, items.iter().map(|item| item.to_vec()));
                let found = shard.find(DB, key, now).expect("a list");
                if let Some(id) = large_collection_id(shard.record(found)) {
                    let records = shard.collections.get(id).ordered_index().iter_from(0).count();
                    assert!(records <= model.len() / 48 + 17, "{records} for {}", model.len());
                }
            }
            shard.reload();
            let found = shard.find(DB, key, now).expect("a list");
            assert!(read_items(&shard, found) == model);
            shard.check().expect("the log's accounts");
        }
    }

    #[test]
    fn an_old_queue_takes_its_last_positions_in_small_steps() {
        // Both ends have room for 600 pushes, and would have had for 75 with the first gap.
        let mut shard = Shard::new(ShardConfig::default()).expect("a shard");
        let (key, now, mut model) = (shard.key(b"list"), UnixMs(1), vec![b"old".to_vec(); 2]);
        shard.reserve_space(1000).expect("room");
        let id = shard.new_collection(ElementOrder::Position);
        for position in [600 << 9, u64::MAX - (600 << 9)].map(u64::to_be_bytes) {
            shard.collections.change(id, |list| list.put(&mut shard.log, &position, b"old"));
        }
        shard.put_collection_head(DB, key, None, LIST.value_type, id, None);
        for step in 0..1200 {
            let at = [0, model.len(), model.len() / 3 + 1][step % 3];
            let (old, item) = (shard.find(DB, key, now), format!("item {step}").into_bytes());
            shard.splice_list(DB, key, old, at..at, &[&item]).expect("room");
            model.insert(at, item);
        }
        shard.reload();
        let found = shard.find(DB, key, now).expect("a list");
        assert!(read_items(&shard, found) == model);
    }

    #[test]
    fn listpacks_are_as_long_as_those_of_redis() {
        // The encodings of the listpack format: integers of several sizes, short and long texts.
        for (item, bytes) in [
            ("1", 2),
            ("128", 3),
            ("5000", 4),
            ("x", 3),
            ("-1", 3),
            ("70000", 5),
            ("99999999999", 10),
        ] {
            assert_eq!(listpack_entry_bytes(item.as_bytes()), bytes, "{item}");
        }
        assert_eq!(listpack_entry_bytes(&[b'x'; 64]), 67);
        assert_eq!(listpack_entry_bytes(&[b'x'; 200]), 204);
    }
}
