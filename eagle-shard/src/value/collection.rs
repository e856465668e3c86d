//! Collections: a key's entries are packed in one record while they are few and short, and
//! otherwise have a record each.
//!
//! An *entry* is a member, or a field or member with its value; it takes one or two packed *items*.
//! Reserving log space may run compaction, which moves records, so a key is looked up again
//! afterwards.
//!
//! A collection is *packed* (`packed`: for a hash field, value, field, value, in insertion order;
//! for a set its members, see `members`) until it has more entries, or a longer item, than its
//! [`PackedLimits`] allow. Then it becomes *large* and stays so, as in Redis: each entry is an
//! *element* record (`elements`), and the key has a *head* record. The key's record tells which:
//! that of a large collection is a head. A collection of a few KiB stays packed with longer items
//! too, and has a flag for `OBJECT ENCODING`.
//!
//! ```text
//!  HSET ─▶ packed, one field, value as long as before ─▶ those bytes, in place where the log allows it
//!       ├▶ packed, not tiny, persistent log           ─▶ a patch with the change
//!       ├▶ packed                                     ─▶ changed in a copy, written over the old or as a new record
//!       ├▶ packed, too large now                      ─▶ a record for each entry, then the head in place of the packed one
//!       └▶ large                                      ─▶ a record for each entry given, as one group
//! ```
//!
//! With a persistent log, a change of a packed collection rewrites its record, or writes a *patch*:
//! a record with changes to that *base* record (`patch`). Read commands
//! use a view ([`CollectionView`]). Write commands use a few methods of the shard, which take the
//! result of [`Shard::find`] and the type's descriptor ([`CollectionType`]).
//!
//! The conversion thresholds match those of Redis 7.2.

use eagle_pmem::{CollectionId, RecordKind, RecordSizes, layout::record_bytes_max};

use super::{
    CollectionType, EXPIRING_HASH, HASH, PackedLimits, SET,
    elements::{
        ElementTable, PREFETCH_DISTANCE, element_bytes_max,
        shared::{MemberWriter, REWRITE_BYTES_MAX},
    },
    large_collection_id,
    order::ElementOrder,
    packed::{self, PackedEditor, PackedView},
    patch::{PatchBuilder, PatchedView},
};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::FoundKey,
    shard::Shard,
};

mod bulk;
pub mod entries;
pub(crate) mod fetch;
pub mod list;
mod members;
pub mod ranked;
pub(crate) mod timed;
mod update;

use bulk::{BULK_ITEMS_MIN, IndexedEntries};
pub use entries::{CollectionView, EntryRef};

/// A collection up to this size stays packed however long its items are, because a large one takes
/// about 700 bytes more.
const LONG_PACKED_BYTES_MAX: usize = 4 << 10;
/// The same with tiering. Those bytes stay in memory, and each element takes a read.
const TIERED_PACKED_BYTES_MAX: usize = 16 << 10;

/// What a rewritten collection starts from.
#[derive(Clone, Copy)]
enum RewriteBase {
    Empty,
    /// The entries of this packed collection.
    Entries(FoundKey),
    /// Only its encoding.
    Encoding(FoundKey),
}

impl PackedLimits {
    /// Whether a packed collection with `items_per_entry` items per entry is within these limits
    /// and those of the packed format.
    fn allows(&self, packed: PackedView<'_>, items_per_entry: usize) -> bool {
        self.allows_size(packed.len(), packed.bytes_len(), items_per_entry)
    }

    /// The same for a collection of this many items and bytes.
    fn allows_size(&self, items: usize, bytes: usize, items_per_entry: usize) -> bool {
        items <= (self.entries_max.saturating_mul(items_per_entry)).min(packed::ITEMS_MAX)
            && bytes <= packed::BYTES_MAX
    }

    /// Whether these entries may be packed. As in Redis, too many entries make a collection large
    /// even if some are duplicates.
    fn allows_entries<'p>(&self, mut entries: impl Iterator<Item = EntryRef<'p>> + Clone) -> bool {
        entries.clone().count() <= self.entries_max
            && entries.all(|(item, value)| self.allows_item(item) && self.allows_item(value))
    }

    /// Whether an item may be packed.
    fn allows_item(&self, item: &[u8]) -> bool {
        item.len() <= self.item_bytes_max.min(packed::BYTES_MAX)
    }
}

impl Shard {
    /// The collection under a key.
    ///
    /// # Errors
    /// The key holds another type.
    #[inline]
    pub fn entries(
        &self,
        type_info: &'static CollectionType,
        found: FoundKey,
    ) -> Result<CollectionView<'_>, Error> {
        if found.value_type() != type_info.value_type {
            let is_hash = found.value_type() == EXPIRING_HASH.value_type
                && type_info.value_type == HASH.value_type;
            return if is_hash {
                self.entries(&EXPIRING_HASH, found)
                    .map(|hash| hash.visible_at(self.field_expiry_time()))
            } else {
                Err(Error::WrongType)
            };
        }
        let record = self.record(found);
        let Some(id) = record.id() else {
            return Ok(CollectionView::packed(type_info, PackedView::new(record.value())));
        };
        if record.kind() == RecordKind::Head {
            return Ok(CollectionView::large(type_info, self.collections.get(id), &self.log));
        }
        let value = self.patches.value(&self.log, id, record.value());
        Ok(match value.is_patched() {
            true => CollectionView::patched(type_info, value),
            false => CollectionView::packed(type_info, PackedView::new(value.base())),
        })
    }

    /// Adds entries to the collection under a key, creating it if needed. Returns how many are new.
    ///
    /// # Errors
    /// Another type, or out of memory. Nothing was changed.
    pub fn put_entries<'p>(
        &mut self,
        type_info: &'static CollectionType,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        entries: impl Iterator<Item = EntryRef<'p>> + Clone,
    ) -> Result<usize, Error> {
        if let Some(found) = old {
            if Self::is_expiring_hash(found) && type_info.value_type == HASH.value_type {
                // A field that is set again loses its expiry.
                let entries: Vec<_> = entries.map(|(field, value)| (field, value, None)).collect();
                return self.put_fields_with_expiry(db, key, old, &entries);
            }
            check_type(type_info, found)?;
            if let Some(id) = large_collection_id(self.record(found)) {
                return self.put_elements(type_info, id, entries);
            }
            if self.config.is_memory_only
                && type_info.items_per_entry > 1
                && type_info.element_order == ElementOrder::None
                && self.set_value_in_place(type_info, found, entries.clone())
            {
                return Ok(0);
            }
            if let Some(added) = self.patch_add(type_info, found, entries.clone())? {
                return Ok(added);
            }
        }
        let expiry = old.and_then(|found| self.expiry(found));
        self.rewrite_with_entries(
            type_info,
            (db, key),
            old,
            (old.map_or(RewriteBase::Empty, RewriteBase::Entries), expiry),
            entries,
        )
    }

    /// Stores a collection of these entries under a key, replacing `old` of any type. Returns their
    /// number.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub fn replace_entries<'p>(
        &mut self,
        type_info: &'static CollectionType,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        entries: impl Iterator<Item = EntryRef<'p>> + Clone,
    ) -> Result<usize, Error> {
        self.rewrite_with_entries(type_info, (db, key), old, (RewriteBase::Empty, None), entries)
    }

    /// Writes `base` with additional entries under a key with this expiry, replacing `old`.
    /// Returns how many are new.
    fn rewrite_with_entries<'p>(
        &mut self,
        type_info: &'static CollectionType,
        (db, key): (DbId, KeyRef<'_>),
        old: Option<FoundKey>,
        (base, expiry): (RewriteBase, Option<UnixMs>),
        entries: impl Iterator<Item = EntryRef<'p>> + Clone,
    ) -> Result<usize, Error> {
        let had_long_items = matches!(base, RewriteBase::Encoding(old) if self.has_long_items(old));
        let base = if let RewriteBase::Entries(found) = base { Some(found) } else { None };
        let mut editor = self.packed_editor.take();
        self.load_packed(&mut editor, base);
        let before = editor.packed().len();
        let (limits, is_long) =
            self.packed_limits_for(type_info, editor.packed().bytes_len(), entries.clone());
        let is_long = is_long || had_long_items || editor.packed().has_long_items();
        let added = if pack(&mut editor, type_info, (&limits, is_long), entries.clone()) {
            if is_long && !editor.packed().has_integers() {
                editor.mark_long_items();
            }
            let added = (editor.packed().len() - before) / type_info.items_per_entry;
            if base.is_some() && added == 0 && type_info.items_per_entry == 1 {
                self.packed_editor = editor;
                return Ok(0);
            }
            self.put_packed(db, key, old, type_info.value_type, &mut editor, expiry).map(|()| added)
        } else if base.is_none() && self.buffers_value(type_info.value_type) {
            let (all, limits) = (&mut entries.clone(), &self.slice_limits);
            let slices = crate::ExportedValue::from_entries(type_info.value_type, all, limits);
            self.buffer_value((db, key), old, expiry, slices).map(|()| entries.count())
        } else {
            self.load_packed(&mut editor, base);
            self.convert_to_large(type_info, (db, key), old, expiry, editor.packed(), entries)
        };
        self.packed_editor = editor;
        added
    }

    /// The limits for adding entries to a packed collection of `bytes`, and whether one of them is
    /// too long for the configured limits.
    #[inline]
    fn packed_limits_for<'p>(
        &self,
        type_info: &CollectionType,
        bytes: usize,
        entries: impl Iterator<Item = EntryRef<'p>>,
    ) -> (PackedLimits, bool) {
        let mut limits = *(type_info.packed_limits)(&self.config.packed_limits);
        let (mut added, mut is_long) = (0, false);
        for entry in entries.take(packed::ITEMS_MAX) {
            added += entry.0.len() + entry.1.len();
            is_long |= longest_item(type_info.element_order, entry) > limits.item_bytes_max;
        }
        let bytes_max =
            if self.is_tiered() { TIERED_PACKED_BYTES_MAX } else { LONG_PACKED_BYTES_MAX };
        // Not their sum, because the entries may replace others.
        if is_long && bytes.max(added) <= bytes_max {
            limits.item_bytes_max = bytes_max;
        }
        (limits, is_long)
    }

    /// As [`PackedView::has_long_items`], for a key with a packed collection.
    pub(crate) fn has_long_items(&self, found: FoundKey) -> bool {
        let is_flagged = PackedView::new(self.patch_stack(found).base()).has_long_items();
        let type_info = found.value_type().collection_type();
        let Some(type_info) = type_info.filter(|_| !is_flagged && self.is_tiered()) else {
            return is_flagged;
        };
        // Before format version 8, tiering packed long items without the flag.
        let bytes_max = (type_info.packed_limits)(&self.config.packed_limits).item_bytes_max;
        let is_long = |entry| longest_item(type_info.element_order, entry) > bytes_max;
        self.entries(type_info, found)
            .is_ok_and(|view| !view.has_integers() && view.packed_entries().any(is_long))
    }

    /// Removes items and their values from a collection, and the key if none remain. Returns how
    /// many were removed.
    ///
    /// # Errors
    /// Another type, or out of memory: nothing was changed.
    pub fn remove_entries<'f>(
        &mut self,
        type_info: &'static CollectionType,
        db: DbId,
        key: KeyRef<'_>,
        found: FoundKey,
        items: impl Iterator<Item = &'f [u8]> + Clone,
    ) -> Result<usize, Error> {
        let type_info = if Self::is_expiring_hash(found) && type_info.value_type == HASH.value_type
        {
            &EXPIRING_HASH
        } else {
            type_info
        };
        check_type(type_info, found)?;
        if let Some(id) = large_collection_id(self.record(found)) {
            if type_info.value_type == SET.value_type {
                return self.remove_members((db, key), found, id, items);
            }
            return Ok(self.remove_elements(db, key, found, id, items));
        }
        if let Some(removed) = self.patch_remove(type_info, db, key, found, items.clone())? {
            return Ok(removed);
        }
        let mut editor = self.packed_editor.take();
        self.load_packed(&mut editor, Some(found));
        let before = editor.packed().len();
        for item in items {
            if let Some(span) = editor.packed().find(item, type_info.items_per_entry) {
                editor.remove(span, type_info.items_per_entry);
            }
        }
        let left = editor.packed().len();
        let done = if left == before {
            Ok(())
        } else if left == 0 {
            self.remove(db, key, found);
            Ok(())
        } else {
            let expiry = self.expiry(found);
            self.put_packed(db, key, Some(found), type_info.value_type, &mut editor, expiry)
        };
        self.packed_editor = editor;
        done.map(|()| (before - left) / type_info.items_per_entry)
    }

    /// The most that adding or removing one item may append. A packed collection may be rewritten
    /// or become large.
    pub(crate) fn change_bytes_max(
        &self,
        type_info: &'static CollectionType,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        item: &[u8],
    ) -> usize {
        let bytes = 2 * record_bytes_max(key.bytes.len(), 0) + 2 * element_bytes_max(item, &[]);
        match old.and_then(|found| self.entries(type_info, found).ok()) {
            Some(entries) if entries.is_multi_record() => bytes + REWRITE_BYTES_MAX,
            // The header fields that an element lacks cover its padding, and an integer's digits.
            Some(entries) => {
                bytes + entries.len() * record_bytes_max(0, 0) + entries.packed_bytes()
            }
            None => bytes,
        }
    }

    /// Adds entries with a patch. Returns how many are new, or `None`, with nothing changed, if a
    /// full rewrite is needed.
    fn patch_add<'p>(
        &mut self,
        type_info: &'static CollectionType,
        found: FoundKey,
        entries: impl Iterator<Item = EntryRef<'p>> + Clone,
    ) -> Result<Option<usize>, Error> {
        let mut builder = std::mem::take(&mut self.patch_builder);
        let added = self.load_patch(found, &mut builder).as_ref().and_then(|base| {
            let bytes = base.bytes_len() + builder.bytes_len();
            let (limits, is_long) = self.packed_limits_for(type_info, bytes, entries.clone());
            match type_info.items_per_entry {
                // Only a base has the flag.
                _ if is_long && !base.has_long_items() => None,
                _ if !builder.has_space_for(entries.clone().map(|entry| entry.1.len()).sum()) => {
                    None
                }
                _ if type_info.element_order != ElementOrder::None => {
                    ranked::patch(&mut builder, base, type_info.element_order, &limits, entries)
                }
                1 => members::patch(&mut builder, base, &limits, entries.map(|(member, _)| member)),
                _ => patch(&mut builder, base, &limits, entries),
            }
        });
        let done = match added {
            Some(0) if type_info.items_per_entry == 1 => Ok(true),
            Some(_) => self.put_patch(found, &mut builder),
            None => Ok(false),
        };
        self.patch_builder = builder;
        Ok(if done? { added } else { None })
    }

    /// Removes items with a patch. Returns how many were removed, or `None`, with nothing changed,
    /// if a full rewrite is needed.
    fn patch_remove<'f>(
        &mut self,
        type_info: &'static CollectionType,
        db: DbId,
        key: KeyRef<'_>,
        found: FoundKey,
        items: impl Iterator<Item = &'f [u8]>,
    ) -> Result<Option<usize>, Error> {
        let mut builder = std::mem::take(&mut self.patch_builder);
        let counts = self.load_patch(found, &mut builder).as_ref().and_then(|base| {
            let before = builder.len();
            for item in items {
                if let Some(number) = builder.find(base, item, type_info.items_per_entry) {
                    builder.splice(number, type_info.items_per_entry, &[]);
                }
                if builder.is_too_large() {
                    return None;
                }
            }
            let left = builder.len();
            Some(((before - left) / type_info.items_per_entry, left))
        });
        let done = match counts {
            None => Ok(false),
            Some((0, _)) => Ok(true),
            Some((_, 0)) => {
                self.remove(db, key, found);
                Ok(true)
            }
            Some(_) => self.put_patch(found, &mut builder),
        };
        self.patch_builder = builder;
        Ok(if done? { counts.map(|counts| counts.0) } else { None })
    }

    /// Overwrites a value in place, if `entries` is a single existing item, the length is
    /// unchanged, and the log allows it.
    fn set_value_in_place<'p>(
        &mut self,
        type_info: &'static CollectionType,
        found: FoundKey,
        mut entries: impl Iterator<Item = EntryRef<'p>>,
    ) -> bool {
        let (Some((item, value)), None) = (entries.next(), entries.next()) else {
            return false;
        };
        let limits = (type_info.packed_limits)(&self.config.packed_limits);
        let packed = PackedView::new(self.record(found).value());
        let Some(span) =
            packed.find(item, type_info.items_per_entry).map(|span| packed.next_span(span))
        else {
            return false;
        };
        let fits = span.bytes().len() == value.len()
            && (limits.allows_item(value) || packed.has_long_items())
            && limits.allows(packed, type_info.items_per_entry);
        fits && self
            .log
            .change_value(found.offset(), |bytes| bytes[span.bytes()].copy_from_slice(value))
    }

    /// Converts a collection to the large form: writes `packed` and then `entries` as elements, and
    /// a head record that replaces `old`. Returns how many are new.
    fn convert_to_large<'p>(
        &mut self,
        type_info: &'static CollectionType,
        (db, key): (DbId, KeyRef<'_>),
        old: Option<FoundKey>,
        expiry: Option<UnixMs>,
        packed: PackedView<'_>,
        entries: impl Iterator<Item = EntryRef<'p>> + Clone,
    ) -> Result<usize, Error> {
        let before = CollectionView::packed(type_info, packed);
        let mut others = record_bytes_max(key.bytes.len(), 0);
        before.for_each(|(item, value)| others += element_bytes_max(item, value));
        let sizes = entries.clone().map(|(item, value)| element_bytes_max(item, value));
        let may_have_moved = self.reserve_records(sizes.chain([others]).collect())?;
        let old = if may_have_moved { old.map(|_| self.find_after_reserve(db, key)) } else { old };
        let id = self.new_collection(type_info.element_order);
        let log = &mut self.log;
        let added = self.collections.change(id, |elements| {
            elements.reserve(before.len() + entries.clone().count());
            let mut writer = MemberWriter::for_type(type_info.value_type);
            before.for_each(|entry| _ = elements.put_with(writer.as_mut(), log, entry));
            let added =
                entries.filter(|entry| elements.put_with(writer.as_mut(), log, *entry)).count();
            writer.iter_mut().for_each(|writer| writer.flush(elements, log));
            added
        });
        self.put_collection_head(db, key, old, type_info.value_type, id, expiry);
        Ok(added)
    }

    fn put_elements<'p>(
        &mut self,
        type_info: &CollectionType,
        id: CollectionId,
        entries: impl Iterator<Item = EntryRef<'p>> + Clone,
    ) -> Result<usize, Error> {
        let mut writer = MemberWriter::for_type(type_info.value_type);
        let rewritten = if writer.is_some() { REWRITE_BYTES_MAX } else { 0 };
        let sizes = entries.clone().map(|(item, value)| element_bytes_max(item, value));
        let RecordSizes { bytes, longest } = sizes.collect();
        self.reserve_records(RecordSizes {
            bytes: bytes + rewritten,
            longest: longest + rewritten,
        })?;
        // The records of a group are atomic with respect to a crash. One member takes a single
        // record, which the next command of the batch can replace if it is in no group.
        let is_grouped = writer.is_none() || entries.clone().nth(1).is_some();
        if is_grouped {
            self.log.begin_unbounded_group();
        }
        if type_info.element_order == ElementOrder::Expiry {
            self.collections.change(id, ElementTable::enable_expiries);
        }
        let log = &mut self.log;
        let added = self.collections.change(id, |elements| {
            let (mut ahead, mut added) = (entries.clone().map(|entry| entry.0), 0);
            for (nth, entry) in entries.enumerate() {
                if nth % PREFETCH_DISTANCE == 0 {
                    elements.prefetch(log, &mut ahead);
                }
                added += usize::from(elements.put_with(writer.as_mut(), log, entry));
            }
            writer.iter_mut().for_each(|writer| writer.flush(elements, log));
            added
        });
        if is_grouped {
            self.log.end_group();
        }
        Ok(added)
    }

    /// Removes members of a large set. It reserves its own space, because it also writes the
    /// members that shared their records.
    fn remove_members<'f>(
        &mut self,
        (db, key): (DbId, KeyRef<'_>),
        found: FoundKey,
        id: CollectionId,
        members: impl Iterator<Item = &'f [u8]> + Clone,
    ) -> Result<usize, Error> {
        let set = self.collections.get(id);
        let mut removal = set.prepare_removal(&self.log, members.clone());
        if removal.count() == set.len() {
            self.remove(db, key, found);
        } else if removal.count() > 0 {
            let sizes = removal.sizes(&self.log);
            let may_have_moved = self.reserve_records(sizes.into_iter().collect())?;
            if may_have_moved {
                removal = self.collections.get(id).prepare_removal(&self.log, members);
            }
            let log = &mut self.log;
            log.begin_unbounded_group();
            self.collections.change(id, |set| set.remove_members(log, &removal));
            log.end_group();
        }
        Ok(removal.count())
    }

    /// Removes elements. Space for the tombstones was reserved before the command started.
    fn remove_elements<'f>(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        found: FoundKey,
        id: CollectionId,
        items: impl Iterator<Item = &'f [u8]> + Clone,
    ) -> usize {
        self.log.begin_unbounded_group();
        let log = &mut self.log;
        let (removed, left) = self.collections.change(id, |elements| {
            let (mut ahead, mut removed) = (items.clone(), 0);
            for (nth, item) in items.enumerate() {
                if nth % PREFETCH_DISTANCE == 0 {
                    elements.prefetch(log, &mut ahead);
                }
                removed += usize::from(elements.remove(log, item));
            }
            (removed, elements.len())
        });
        if left == 0 {
            self.remove(db, key, found);
        }
        self.log.end_group();
        removed
    }
}

#[inline]
fn check_type(type_info: &CollectionType, found: FoundKey) -> Result<(), Error> {
    if found.value_type() == type_info.value_type { Ok(()) } else { Err(Error::WrongType) }
}

/// Adds `entries` to a packed collection. Returns false, leaving it in an unspecified state, if it
/// must become large. `is_long`: Redis would not use a listpack for it.
fn pack<'p>(
    editor: &mut PackedEditor,
    type_info: &CollectionType,
    (limits, is_long): (&PackedLimits, bool),
    entries: impl Iterator<Item = EntryRef<'p>>,
) -> bool {
    // With a slice, the code below is compiled once, and not for each caller's iterator.
    let count_max = limits.entries_max.max(limits.integers_max);
    let entries: smallvec::SmallVec<_, 16> = entries.take(count_max.saturating_add(1)).collect();
    entries.len() <= count_max && pack_slice(editor, type_info, (limits, is_long), &entries)
}

fn pack_slice(
    editor: &mut PackedEditor,
    type_info: &CollectionType,
    (limits, is_long): (&PackedLimits, bool),
    entries: &[EntryRef<'_>],
) -> bool {
    let entries = entries.iter().copied();
    if type_info.items_per_entry == 1 {
        return members::pack(editor, limits, entries.map(|(member, _)| member));
    }
    if type_info.element_order != ElementOrder::None {
        let order = type_info.element_order;
        return ranked::pack(
            editor,
            order,
            limits,
            entries.map(|entry| ranked::packed_entry(order, is_long, entry)),
        );
    }
    if !limits.allows_entries(entries.clone()) {
        return false;
    }
    if entries.clone().count() >= BULK_ITEMS_MIN {
        return pack_in_bulk(editor, (2, ElementOrder::None), limits.entries_max, entries);
    }
    for (item, value) in entries {
        match editor.packed().find(item, type_info.items_per_entry) {
            Some(span) => editor.replace(editor.packed().next_span(span), value),
            None if editor.packed().len() + type_info.items_per_entry > packed::ITEMS_MAX => {
                return false;
            }
            None => [item, value].iter().for_each(|item| editor.push(item)),
        }
    }
    limits.allows(editor.packed(), type_info.items_per_entry)
}

/// The same in one pass, for entries in their stored form whose lengths are allowed.
fn pack_in_bulk<'p>(
    editor: &mut PackedEditor,
    (items_per_entry, order): (usize, ElementOrder),
    entries_max: usize,
    added: impl Iterator<Item = EntryRef<'p>> + Clone,
) -> bool {
    let old = editor.packed();
    let mut indexed = IndexedEntries::new(old.len() / items_per_entry + added.clone().count());
    entries::entries(old.items(), items_per_entry).for_each(|entry| indexed.insert(entry));
    added.for_each(|entry| indexed.insert(entry));
    let mut all = indexed.entries;
    if all.len() > entries_max.min(packed::ITEMS_MAX / items_per_entry) {
        return false;
    }
    if order != ElementOrder::None {
        all.sort_by_cached_key(|&(item, value)| (order.rank_key(item, value), item));
    }
    *editor = match items_per_entry {
        1 => editor.with_items(all.iter().map(|entry| entry.0)),
        _ => editor.with_items(all.iter().flat_map(|entry| <[_; 2]>::from(*entry))),
    };
    editor.packed().bytes_len() <= packed::BYTES_MAX
}

/// The length of an entry's item or value, whichever is longer. Scores and times do not count.
#[inline]
fn longest_item(order: ElementOrder, (item, value): EntryRef<'_>) -> usize {
    item.len().max(match order {
        ElementOrder::None | ElementOrder::Position | ElementOrder::Name => value.len(),
        ElementOrder::Expiry => value.len().saturating_sub(timed::EXPIRY_PREFIX_BYTES),
        ElementOrder::Score => 0,
    })
}

/// Adds `entries` to a patch of `base`. Returns how many are new, or `None` if a full rewrite is
/// needed.
fn patch<'p>(
    builder: &mut PatchBuilder,
    base: &PatchedView<'_>,
    limits: &PackedLimits,
    entries: impl Iterator<Item = EntryRef<'p>> + Clone,
) -> Option<usize> {
    if !limits.allows_entries(entries.clone()) {
        return None;
    }
    let before = builder.len();
    for (item, value) in entries {
        match (builder.find(base, item, 2), builder.len()) {
            (Some(number), _) => builder.set_value(number, value),
            (None, len) if len + 2 <= packed::ITEMS_MAX => {
                builder.splice(len, 0, &[item, value]);
            }
            _ => return None,
        }
        if builder.is_too_large() {
            return None;
        }
    }
    let len = builder.len();
    let is_allowed = limits.allows_size(len, base.bytes_len() + builder.bytes_len(), 2);
    is_allowed.then_some((len - before) / 2)
}

/// Maximum size of the tombstones for these items.
pub(crate) fn tombstones_bytes_max<'f>(items: impl Iterator<Item = &'f [u8]>) -> usize {
    items.map(|item| record_bytes_max(item.len(), 0)).sum()
}

#[cfg(test)]
mod tests;
