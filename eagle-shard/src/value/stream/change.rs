//! Writes the changes of a stream, atomically with respect to a crash. A small stream is *packed*
//! in one record, perhaps with a *patch* record of recent changes. In a large one, new entries are
//! *loose* records of their own until they are packed into *nodes* of up to 64.
//!
//! A stream's *items* are its entries, groups, consumers, pending entries and metadata, sorted by
//! key; an item's *rank* is its index in that order. A large stream has a *head* record with its
//! key, and its other records are *elements*. `begin_group` starts a crash-atomic group of
//! records.

use eagle_pmem::{CollectionId, Log, RecordSizes, layout::record_bytes_max};

use std::ops::{ControlFlow, Range};

use super::{
    CONSUMER_INDEX_VERSION, ConsumerGroup, ItemKey, StreamChanges, StreamConsumer, StreamId,
    StreamView, item,
};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::FoundKey,
    shard::Shard,
    value::{
        STREAM,
        elements::{
            ElementTable, PREFETCH_DISTANCE, compare_items, element_bytes_max,
            sequence::REMOVAL_BYTES_MAX,
        },
        large_collection_id,
        node::{self, NodeRecords, NodeWriter, SequenceEnd},
        packed::{self, PackedEditor, PackedItems, PackedView},
        patch::{PatchBuilder, PatchedView},
    },
};

/// Maximum size of a packed stream in bytes.
const PACKED_BYTES_MAX: usize = 16 << 10;

/// Maximum number of changes written as a patch, since each one copies the patch.
const PATCH_CHANGES_MAX: usize = 8;

/// Maximum size of a pending entry's tombstone.
const PENDING_TOMBSTONE_BYTES_MAX: usize = record_bytes_max(64, 0);

/// Maximum size of the record that tells up to which ID entries are in nodes.
const WATERMARK_BYTES_MAX: usize = record_bytes_max(1, size_of::<StreamId>());

impl Shard {
    /// The stream under a key, or a new empty one.
    ///
    /// # Errors
    /// The key holds another type.
    pub fn stream(&self, found: Option<FoundKey>) -> Result<StreamView<'_>, Error> {
        let entries = found.map(|found| self.entries(&STREAM, found)).transpose()?;
        let id = found.and_then(|found| large_collection_id(self.record(found)));
        Ok(StreamView {
            delivery_index: id.map(|id| (id, &self.delivery_index)),
            ..StreamView::new(entries)
        })
    }

    /// Applies changes to the stream under a key, creating it if needed.
    ///
    /// # Errors
    /// Another type, or out of memory. Nothing was changed.
    pub fn change_stream(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        changes: &StreamChanges,
    ) -> Result<(), Error> {
        self.stream(old)?;
        self.require_version_for(changes);
        self.note_producers(db, key.hashed, changes);
        if let Some(found) = old {
            if let Some(id) = large_collection_id(self.record(found)) {
                return self.change_elements(id, changes);
            }
            if changes.len() <= PATCH_CHANGES_MAX && self.patch_stream(found, changes)? {
                return Ok(());
            }
        }
        let mut editor = self.packed_editor.take();
        self.load_packed(&mut editor, old);
        let expiry = old.and_then(|found| self.expiry(found));
        let bytes_max = self.packed_stream_bytes_max();
        let done = if pack(&mut editor, changes, bytes_max) {
            self.put_packed(db, key, old, STREAM.value_type, &mut editor, expiry)
        } else {
            self.load_packed(&mut editor, old);
            self.convert_stream_to_large(db, key, old, editor.packed(), changes)
        };
        self.packed_editor = editor;
        done
    }

    fn require_version_for(&mut self, changes: &StreamChanges) {
        if changes.iter().any(|(key, new)| new.is_some() && item::parse_pending_key(key).is_some())
        {
            self.log.require_format_version(CONSUMER_INDEX_VERSION);
        }
    }

    /// Replaces `old` of any type with a stream of these ascending entries, and the other items.
    pub(crate) fn put_large_stream<'e>(
        &mut self,
        to: (DbId, KeyRef<'_>),
        old: Option<FoundKey>,
        expiry: Option<UnixMs>,
        others: &StreamChanges,
        entries: impl Iterator<Item = (&'e [u8], &'e [u8])> + Clone,
    ) -> Result<(), Error> {
        self.require_version_for(others);
        self.note_producers(to.0, to.1.hashed, others);
        let others = others.iter().filter_map(|(key, value)| Some((&key[..], value.as_deref()?)));
        self.write_large_stream(to, old, expiry, &others.collect::<Vec<_>>(), entries)
    }

    /// Removes a consumer and its pending entries from a stream. Returns their number.
    ///
    /// # Errors
    /// Another type, or out of memory. Nothing was changed.
    pub fn remove_consumer(
        &mut self,
        (db, key): (DbId, KeyRef<'_>),
        found: FoundKey,
        group: ConsumerGroup,
        (name, consumer): (&[u8], StreamConsumer),
    ) -> Result<usize, Error> {
        let mut stream = self.stream(Some(found))?;
        let count = stream.consumer_pending_count(group, consumer);
        if let Some(id) = large_collection_id(self.record(found)) {
            let (ranks, own) = (
                stream.consumer_pending_ranks(group, consumer),
                item::consumer_key(group.number, name),
            );
            let owner = (group.number, Some(consumer.number));
            return self.remove_stream_items(id, owner, &ranks, &[own]).map(|()| count);
        }
        stream.remove_consumer(group, name, consumer);
        let changes = stream.into_changes();
        self.change_stream(db, key, Some(found), &changes).map(|()| count)
    }

    /// Removes a group, its consumers and its pending entries from a stream.
    ///
    /// # Errors
    /// Another type, or out of memory. Nothing was changed.
    pub fn remove_group(
        &mut self,
        (db, key): (DbId, KeyRef<'_>),
        found: FoundKey,
        (name, group): (&[u8], ConsumerGroup),
    ) -> Result<(), Error> {
        let mut stream = self.stream(Some(found))?;
        if let Some(id) = large_collection_id(self.record(found)) {
            let prefixes = [
                item::pending_prefix(group.number),
                item::all_consumers_pending_prefix(group.number),
            ];
            let ranks = prefixes.map(|prefix| stream.ranks(&prefix));
            let mut named = vec![item::group_key(name)];
            stream.for_each_consumer(group, |name, _| {
                named.push(item::consumer_key(group.number, name));
            });
            return self.remove_stream_items(id, (group.number, None), &ranks, &named);
        }
        stream.remove_group(name, group);
        let changes = stream.into_changes();
        self.change_stream(db, key, Some(found), &changes)
    }

    /// Removes the items of a group or consumer from a large stream: pending entries by ascending
    /// ranks, and others by key. Ranks avoid key comparisons, each of which reads a record.
    fn remove_stream_items(
        &mut self,
        id: CollectionId,
        (group, consumer): (u64, Option<u64>),
        ranks: &[Range<usize>],
        named: &[ItemKey],
    ) -> Result<(), Error> {
        let longest = PENDING_TOMBSTONE_BYTES_MAX;
        let pending =
            RecordSizes { bytes: ranks.iter().map(Range::len).sum::<usize>() * longest, longest };
        let named_sizes = named.iter().map(|key| element_bytes_max(key, &[]));
        self.reserve_records(named_sizes.fold(pending, RecordSizes::with))?;
        self.log.begin_unbounded_group();
        let log = &mut self.log;
        self.collections.change(id, |elements| {
            elements.remove_from_consumer_index(group, consumer);
            // Last range first, so that earlier ranks stay valid.
            ranks.iter().rev().for_each(|ranks| elements.remove_ranks(log, ranks.clone()));
            for key in named {
                elements.remove(log, key);
            }
        });
        self.log.end_group();
        Ok(())
    }

    /// The most that [`Shard::change_stream`] appends, in bytes.
    pub(crate) fn stream_change_bytes_max(
        &self,
        key: KeyRef<'_>,
        found: FoundKey,
        changes: &StreamChanges,
    ) -> usize {
        let mut bytes = 2 * record_bytes_max(key.bytes.len(), 0)
            + WATERMARK_BYTES_MAX
            + change_sizes(changes).bytes;
        // The items that a group command writes are never packed into nodes.
        if let Ok(entries) = self.entries(&STREAM, found)
            && !entries.is_multi_record()
        {
            entries.for_each(|(key, value)| bytes += element_bytes_max(key, value));
        }
        bytes
    }

    /// Bytes up to which a stream is packed.
    fn packed_stream_bytes_max(&self) -> usize {
        match self.config.packed_limits.stream.item_bytes_max {
            0 => PACKED_BYTES_MAX,
            bytes => bytes.min(PACKED_BYTES_MAX),
        }
    }

    /// Changes a packed stream with a patch. Returns false, with nothing changed, if a full rewrite
    /// is needed.
    fn patch_stream(&mut self, found: FoundKey, changes: &StreamChanges) -> Result<bool, Error> {
        let mut builder = std::mem::take(&mut self.patch_builder);
        let bytes_max = self.packed_stream_bytes_max();
        let is_patch = self.load_patch(found, &mut builder).as_ref().is_some_and(|base| {
            change_sizes(changes).bytes <= bytes_max
                && changes.iter().all(|change| patch(&mut builder, base, change))
                && builder.is_within(base, bytes_max)
        });
        let done = if is_patch { self.put_patch(found, &mut builder) } else { Ok(false) };
        self.patch_builder = builder;
        done
    }

    /// Converts a packed stream to elements with the changes applied, and writes a head record that
    /// replaces `old`.
    fn convert_stream_to_large(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        before: PackedView<'_>,
        changes: &StreamChanges,
    ) -> Result<(), Error> {
        let items = pairs(before.items()).filter(|(key, _)| !changes.contains_key(*key));
        let changed = changes.iter().filter_map(|(key, value)| Some((&key[..], value.as_deref()?)));
        let mut all: Vec<_> = items.chain(changed).collect();
        all.sort_unstable_by_key(|(key, _)| *key);
        let (others, entries) =
            all.split_at(all.partition_point(|(key, _)| !node::is_stream_entry_key(key)));
        let expiry = old.and_then(|found| self.expiry(found));
        self.write_large_stream((db, key), old, expiry, others, entries.iter().copied())
    }

    fn write_large_stream<'e>(
        &mut self,
        (db, key): (DbId, KeyRef<'_>),
        old: Option<FoundKey>,
        expiry: Option<UnixMs>,
        others: &[(&[u8], &[u8])],
        entries: impl Iterator<Item = (&'e [u8], &'e [u8])> + Clone,
    ) -> Result<(), Error> {
        let mut nodes = NodeWriter::new(entries.clone().count());
        entries.clone().for_each(|(key, fields)| nodes.push_entry(key, fields));
        let nodes = nodes.finish();
        let bytes = others.iter().map(|(key, value)| element_bytes_max(key, value)).sum::<usize>()
            + nodes.sizes().bytes
            + WATERMARK_BYTES_MAX
            + record_bytes_max(key.bytes.len(), 0);
        let may_have_moved = self.reserve_space(bytes)?;
        let old = if may_have_moved { old.map(|_| self.find_after_reserve(db, key)) } else { old };
        let id = self.new_collection(STREAM.element_order);
        let log = &mut self.log;
        self.collections.change(id, |elements| {
            for (key, value) in others {
                elements.put(log, key, value);
            }
            if let Some((last, _)) = entries.last() {
                append_nodes(elements, log, &nodes, last);
            }
        });
        self.put_collection_head(db, key, old, STREAM.value_type, id, expiry);
        Ok(())
    }

    fn change_elements(&mut self, id: CollectionId, changes: &StreamChanges) -> Result<(), Error> {
        self.delivery_index.get_mut().update(id, changes);
        self.prepare_inserts(id, changes)?;
        let sizes = change_sizes(changes);
        self.reserve_records(sizes)?;
        self.log.begin_merged_group(sizes.bytes);
        let log = &mut self.log;
        self.collections.change(id, |elements| change(elements, log, changes));
        self.log.end_group();
        // Entries have the highest keys.
        if let Some((key, Some(fields))) = changes.last_key_value()
            && node::is_stream_entry_key(key)
        {
            self.pack_if_node_is_full(id, fields);
        }
        Ok(())
    }

    /// Packs the loose entries of a large stream if that is due. The newest has these fields.
    #[inline]
    pub(super) fn pack_if_node_is_full(&mut self, id: CollectionId, fields: &[u8]) {
        let elements = self.collections.get(id);
        if elements.fills_node(elements.loose_count(SequenceEnd::Last), fields.len()) {
            self.pack_loose_entries(id);
        }
    }

    /// Packs the loose entries of a large stream into nodes, if there is space.
    fn pack_loose_entries(&mut self, id: CollectionId) {
        let elements = self.collections.get(id);
        let count = elements.loose_count(SequenceEnd::Last);
        let (mut nodes, mut last) = (NodeWriter::new(count), None);
        let _ = elements.for_each_from_rank(
            &self.log,
            elements.len() - count,
            false,
            |(key, fields)| {
                nodes.push_entry(key, fields);
                last = Some(StreamId::from_bytes(key));
                ControlFlow::Continue(())
            },
        );
        let Some(last) = last.map(StreamId::to_bytes) else { return };
        let nodes = nodes.finish();
        let bytes = nodes.sizes().bytes + WATERMARK_BYTES_MAX;
        // Without space they stay loose. Nothing may move within an open group.
        if self.is_in_atomic_group || self.reserve_space(bytes).is_err() {
            return;
        }
        self.log.begin_group(bytes);
        let log = &mut self.log;
        self.collections.change(id, |elements| append_nodes(elements, log, &nodes, &last));
        self.log.end_group();
    }

    /// Ensures that no entry is inserted into a node or among loose entries. That concerns long
    /// entries, which stay standalone, and IDs below the last, which clients cannot add.
    fn prepare_inserts(&mut self, id: CollectionId, changes: &StreamChanges) -> Result<(), Error> {
        for (key, value) in changes.iter().filter(|(key, _)| node::is_stream_entry_key(key)) {
            let Some(value) = value else { continue };
            let is_last = self.collections.get(id).is_after_all(&self.log, key);
            if !is_last || !node::may_be_loose(&self.log, value.len()) {
                self.pack_loose_entries(id);
            }
            if is_last {
                return Ok(());
            }
            let Some((node, entries)) = self.collections.get(id).node_containing(&self.log, key)
            else {
                continue;
            };
            let bytes =
                entries.iter().map(|(key, fields)| element_bytes_max(key, fields)).sum::<usize>();
            self.reserve_space(bytes + REMOVAL_BYTES_MAX)?;
            self.log.begin_group(bytes + REMOVAL_BYTES_MAX);
            let log = &mut self.log;
            self.collections.change(id, |elements| {
                elements.remove(log, &node);
                // The record that marks which entries of the node are deleted.
                elements.remove(log, &node::deletion_bitmap_key(&node));
                for (key, fields) in &entries {
                    elements.put(log, key, fields);
                }
            });
            self.log.end_group();
        }
        Ok(())
    }
}

/// Appends nodes, which replace the loose entries. `last` is the key of their last entry.
fn append_nodes(elements: &mut ElementTable, log: &mut Log, nodes: &NodeRecords, last: &[u8]) {
    elements.drop_loose(log, SequenceEnd::Last, last);
    for (key, record) in nodes.keys().zip(nodes.records()) {
        elements.put_tagged(log, &key, record);
    }
}

fn change(elements: &mut ElementTable, log: &mut Log, changes: &StreamChanges) {
    elements.update_consumer_index(log, changes);
    let removed = changes.iter().filter(|(_, value)| value.is_none()).map(|(key, _)| &key[..]);
    // Only entries may share a record.
    let (mut ahead, is_entry) = (removed.clone(), |key: &&[u8]| node::is_stream_entry_key(key));
    let plan = elements.plan_entry_removal(log, removed.clone().filter(is_entry));
    for (nth, key) in removed.filter(|key| !is_entry(key)).enumerate() {
        if nth % PREFETCH_DISTANCE == 0 {
            elements.prefetch(log, &mut ahead);
        }
        elements.remove(log, key);
    }
    plan.iter().for_each(|removal| elements.apply_removal(log, removal));
    let written = changes.iter().filter_map(|(key, value)| Some((&key[..], value.as_deref()?)));
    let mut ahead = written.clone().map(|(key, _)| key);
    for (nth, (key, value)) in written.enumerate() {
        if nth % PREFETCH_DISTANCE == 0 {
            elements.prefetch(log, &mut ahead);
        }
        let is_loose = node::is_stream_entry_key(key)
            && match elements.get(log, key) {
                Some(before) => before.tag() == SequenceEnd::Last.loose_tag(),
                None => {
                    let has_loose = elements.loose_count(SequenceEnd::Last) > 0;
                    (has_loose || node::may_be_loose(log, value.len()))
                        && elements.is_after_all(log, key)
                }
            };
        let tag = if is_loose { SequenceEnd::Last.loose_tag() } else { STREAM.element_order.tag() };
        elements.put_tagged(log, key, (tag, value));
    }
}

/// The most that changes append if each is an element or a removal from one.
fn change_sizes(changes: &StreamChanges) -> RecordSizes {
    let bytes = |(key, value): (&ItemKey, &Option<Vec<u8>>)| match value {
        Some(value) => element_bytes_max(key, value),
        None => element_bytes_max(key, &[]).max(REMOVAL_BYTES_MAX),
    };
    changes.iter().map(bytes).collect()
}

fn pairs<'a>(mut items: PackedItems<'a>) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone {
    std::iter::from_fn(move || Some((items.next()?, items.next()?)))
}

/// Applies changes to a packed stream. Returns false, leaving it in an unspecified state, if it
/// must become large.
fn pack(editor: &mut PackedEditor, changes: &StreamChanges, bytes_max: usize) -> bool {
    // Some changes replace items, so the sum may be larger than the stream.
    if editor.packed().len() + 2 * changes.len() > packed::ITEMS_MAX
        || editor.packed().bytes_len() + change_sizes(changes).bytes > 2 * PACKED_BYTES_MAX
    {
        return false;
    }
    // Both are sorted.
    let mut at = editor.packed().items().at();
    for (key, value) in changes {
        let mut rest = PackedItems::from(editor.value(), at);
        let exists = loop {
            at = rest.at();
            match rest.next() {
                Some(item) if compare_items(item, key).is_lt() => drop(rest.next()),
                item => break item == Some(&key[..]),
            }
        };
        match value {
            Some(value) => editor.splice_items(at, if exists { 2 } else { 0 }, &[key, value]),
            None if exists => editor.splice_items(at, 2, &[]),
            None => {}
        }
    }
    editor.packed().bytes_len() <= bytes_max
}

/// Applies one change to a patch of `base`. Returns false if a full rewrite is needed.
fn patch(
    builder: &mut PatchBuilder,
    base: &PatchedView<'_>,
    (key, value): (&super::ItemKey, &Option<Vec<u8>>),
) -> bool {
    let (mut items, mut number, mut exists) = (builder.patched(base).items(), 0, false);
    while let (Some(item), Some(_)) = (items.next(), items.next()) {
        if compare_items(item, key).is_ge() {
            exists = item == &key[..];
            break;
        }
        number += 2;
    }
    drop(items);
    match value {
        Some(value) if exists => builder.splice(number + 1, 1, &[value]),
        Some(value) => builder.splice(number, 0, &[key, value]),
        None if exists => builder.splice(number, 2, &[]),
        None => {}
    }
    !builder.is_too_large()
}
