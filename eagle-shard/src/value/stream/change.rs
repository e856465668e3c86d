//! Writes the changes of a stream, atomically with respect to a crash.

use eagle_pmem::{CollectionId, Log, layout::record_bytes_max};

use std::ops::{ControlFlow, Range};

use super::{Changes, Consumer, Group, ItemKey, Stream, item};
use crate::{
    call::{DbId, Key},
    error::Error,
    keyspace::Found,
    shard::Shard,
    value::{
        STREAM, collection_of,
        elements::{Elements, element_bytes_max, places::TAKEN_BYTES_MAX},
        node::{self, End, Field, NodeWriter},
        packed::{self, Items, Packed, Packing},
        patch::Patching,
    },
};

/// Maximum size of a packed stream in bytes.
const PACKED_MAX: usize = 16 << 10;

/// Maximum number of changes written as a patch, since each one copies the patch.
const PATCHED_MAX: usize = 8;

/// Maximum size of a pending entry's tombstone.
const PENDING_BYTES_MAX: usize = record_bytes_max(64, 0);

impl Shard {
    /// The stream under a key, or a new empty one.
    ///
    /// # Errors
    /// The key holds another type.
    pub fn stream(&self, found: Option<Found>) -> Result<Stream<'_>, Error> {
        let entries = found.map(|found| self.entries(&STREAM, found)).transpose()?;
        let id = found.and_then(|found| collection_of(self.record(found)));
        Ok(Stream { deliveries: id.map(|id| (id, &self.deliveries)), ..Stream::new(entries) })
    }

    /// Applies changes to the stream under a key, creating it if needed.
    ///
    /// # Errors
    /// Another type, or out of memory. Nothing was changed.
    pub fn change_stream(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        changes: &Changes,
    ) -> Result<(), Error> {
        self.stream(old)?;
        if let Some(found) = old {
            if let Some(id) = collection_of(self.record(found)) {
                self.touch(db, found);
                return self.change_elements(id, changes);
            }
            if changes.len() <= PATCHED_MAX && self.patch_stream(db, key, found, changes)? {
                return Ok(());
            }
        }
        let mut packing = std::mem::take(&mut self.packing);
        self.begin_packing(&mut packing, old);
        let expiry = old.and_then(|found| self.expiry(found));
        let bytes_max = self.packed_stream_max();
        let done = if pack(&mut packing, changes, bytes_max) {
            self.put_packed(db, key, old, STREAM.form, &mut packing, expiry)
        } else {
            self.begin_packing(&mut packing, old);
            self.make_stream_large(db, key, old, packing.packed(), changes)
        };
        self.packing = packing;
        done
    }

    /// Removes a consumer and its pending entries from a stream. Returns their number.
    ///
    /// # Errors
    /// Another type, or out of memory. Nothing was changed.
    pub fn remove_consumer(
        &mut self,
        (db, key): (DbId, Key<'_>),
        found: Found,
        group: Group,
        (name, consumer): (&[u8], Consumer),
    ) -> Result<usize, Error> {
        let mut stream = self.stream(Some(found))?;
        let count = stream.owned_count(group, consumer);
        if let Some(id) = collection_of(self.record(found)) {
            let (ranks, own) =
                (stream.ranks_of(group, consumer), item::consumer_key(group.number, name));
            self.touch(db, found);
            return self.remove_items(id, &ranks, &[own]).map(|()| count);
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
        (db, key): (DbId, Key<'_>),
        found: Found,
        (name, group): (&[u8], Group),
    ) -> Result<(), Error> {
        let mut stream = self.stream(Some(found))?;
        if let Some(id) = collection_of(self.record(found)) {
            let prefixes =
                [item::pending_prefix(group.number), item::all_owned_prefix(group.number)];
            let ranks = prefixes.map(|prefix| stream.ranks(&prefix));
            let mut named = vec![item::group_key(name)];
            stream.consumers(group, |name, _| named.push(item::consumer_key(group.number, name)));
            self.touch(db, found);
            return self.remove_items(id, &ranks, &named);
        }
        stream.remove_group(name, group);
        let changes = stream.into_changes();
        self.change_stream(db, key, Some(found), &changes)
    }

    /// Removes items from a large stream: pending entries by ascending ranks, and others by key.
    /// Ranks avoid key comparisons, each of which reads a record.
    fn remove_items(
        &mut self,
        id: CollectionId,
        ranks: &[Range<usize>],
        named: &[ItemKey],
    ) -> Result<(), Error> {
        let bytes = ranks.iter().map(Range::len).sum::<usize>() * PENDING_BYTES_MAX
            + named.iter().map(|key| element_bytes_max(key, &[])).sum::<usize>();
        self.make_privileged_room(bytes)?;
        self.log.begin_group(bytes);
        let log = &mut self.log;
        self.collections.change(id, |elements| {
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
        key: Key<'_>,
        found: Found,
        changes: &Changes,
    ) -> usize {
        let mut bytes = 2 * record_bytes_max(key.bytes.len(), 0) + changes_bytes(changes);
        // The items that a group command writes are never packed into nodes.
        if let Ok(entries) = self.entries(&STREAM, found)
            && !entries.is_large()
        {
            entries.for_each(|(key, value)| bytes += element_bytes_max(key, value));
        }
        bytes
    }

    /// Bytes up to which a stream is packed.
    fn packed_stream_max(&self) -> usize {
        match self.config.packed.stream.item_bytes_max {
            0 => PACKED_MAX,
            bytes => bytes.min(PACKED_MAX),
        }
    }

    /// Changes a packed stream with a patch. Returns false, with nothing changed, if a full rewrite
    /// is needed.
    fn patch_stream(
        &mut self,
        db: DbId,
        key: Key<'_>,
        found: Found,
        changes: &Changes,
    ) -> Result<bool, Error> {
        let mut patching = std::mem::take(&mut self.patching);
        let bytes_max = self.packed_stream_max();
        let growth = self.begin_patch(found, &mut patching).and_then(|base| {
            let before = patching.patched(base).len();
            let is_patch = base.bytes_len() + patching.bytes_len() + changes_bytes(changes)
                <= bytes_max
                && changes.iter().all(|change| patch(&mut patching, base, change));
            is_patch.then(|| patching.patched(base).len() > before)
        });
        let done = match growth {
            None => Ok(false),
            Some(true) => self.put_patch(db, key, found, &mut patching, Self::make_room),
            // It takes no more space in the end.
            Some(false) => {
                self.put_patch(db, key, found, &mut patching, Self::make_privileged_room)
            }
        };
        self.patching = patching;
        done
    }

    /// Converts a packed stream to elements with the changes applied, and writes a head record that
    /// replaces `old`.
    fn make_stream_large(
        &mut self,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        before: Packed<'_>,
        changes: &Changes,
    ) -> Result<(), Error> {
        let items = pairs(before.items()).filter(|(key, _)| !changes.contains_key(*key));
        let bytes = items.clone().map(|(key, value)| element_bytes_max(key, value)).sum::<usize>();
        let moved =
            self.make_room(bytes + changes_bytes(changes) + record_bytes_max(key.bytes.len(), 0))?;
        let old = if moved { old.map(|_| self.find_again(db, key)) } else { old };
        let expiry = old.and_then(|found| self.expiry(found));
        let id = self.new_collection(STREAM.order);
        let log = &mut self.log;
        let changed = changes.iter().filter_map(|(key, value)| Some((&key[..], value.as_deref()?)));
        let mut all: Vec<_> = items.chain(changed).collect();
        all.sort_unstable_by_key(|(key, _)| *key);
        let first = all.partition_point(|(key, _)| !node::is_entry(key));
        self.collections.change(id, |elements| {
            let (beside, entries) = all.split_at(first);
            for (key, value) in beside {
                elements.put(log, key, value);
            }
            for (key, value) in entries {
                elements.put_stored(log, key, (End::Last.tag(), value));
            }
        });
        self.put_collection_head(db, key, old, STREAM.form, id, expiry);
        self.pack_entries(id);
        Ok(())
    }

    fn change_elements(&mut self, id: CollectionId, changes: &Changes) -> Result<(), Error> {
        self.deliveries.get_mut().update(id, changes);
        self.make_way(id, changes)?;
        let elements = self.collections.get(id);
        let bytes = changes_bytes(changes);
        let is_new = |key: &[u8]| elements.get(&self.log, key).is_none();
        if changes.iter().any(|(key, value)| value.is_some() && is_new(key)) {
            self.make_room(bytes)?;
        } else {
            // It takes no more space in the end.
            self.make_privileged_room(bytes)?;
        }
        self.log.begin_group(bytes);
        let log = &mut self.log;
        self.collections.change(id, |elements| change(elements, log, changes));
        self.log.end_group();
        if self.collections.get(id).loose(End::Last) >= node::ITEMS_MAX {
            self.pack_entries(id);
        }
        Ok(())
    }

    /// Packs the loose entries of a large stream into nodes, if there is space.
    fn pack_entries(&mut self, id: CollectionId) {
        let elements = self.collections.get(id);
        let count = elements.loose(End::Last);
        let (mut nodes, mut keys) = (NodeWriter::new(count), Vec::with_capacity(count));
        let _ = elements.walk(&self.log, elements.len() - count, false, |(key, fields)| {
            nodes.push_entry(key, fields);
            keys.push(Field::from_slice(key));
            ControlFlow::Continue(())
        });
        let Some(last) = keys.last() else { return };
        let nodes = nodes.finish();
        let bytes = nodes.bytes_max() + element_bytes_max(&[0], last);
        // Without space they stay loose. Nothing may move within an open group.
        if self.is_at_once || self.make_room(bytes).is_err() {
            return;
        }
        self.log.begin_group(bytes);
        let log = &mut self.log;
        self.collections.change(id, |elements| {
            elements.drop_loose(log, End::Last, keys.iter().map(|key| &key[..]), last);
            for (key, record) in nodes.keys().zip(nodes.records()) {
                elements.put_stored(log, &key, record);
            }
        });
        self.log.end_group();
    }

    /// Ensures that no entry is inserted into a node or among loose entries. That concerns long
    /// entries, which stay standalone, and IDs below the last, which clients cannot add.
    fn make_way(&mut self, id: CollectionId, changes: &Changes) -> Result<(), Error> {
        for (key, value) in changes.iter().filter(|(key, _)| node::is_entry(key)) {
            let Some(value) = value else { continue };
            let is_behind = self.collections.get(id).is_behind_all(&self.log, key);
            if !is_behind || node::is_long(value) {
                self.pack_entries(id);
            }
            if is_behind {
                return Ok(());
            }
            let Some((node, entries)) = self.collections.get(id).node_around(&self.log, key) else {
                continue;
            };
            let bytes =
                entries.iter().map(|(key, fields)| element_bytes_max(key, fields)).sum::<usize>();
            self.make_room(bytes + TAKEN_BYTES_MAX)?;
            self.log.begin_group(bytes + TAKEN_BYTES_MAX);
            let log = &mut self.log;
            self.collections.change(id, |elements| {
                elements.remove(log, &node);
                elements.remove(log, &node::mark_of(&node));
                for (key, fields) in &entries {
                    elements.put(log, key, fields);
                }
            });
            self.log.end_group();
        }
        Ok(())
    }
}

fn change(elements: &mut Elements, log: &mut Log, changes: &Changes) {
    let removed = changes.iter().filter(|(_, value)| value.is_none()).map(|(key, _)| &key[..]);
    let plan = elements.plan_entries(log, removed);
    plan.into_iter().for_each(|taken| elements.take(log, taken));
    for (key, value) in changes {
        let Some(value) = value else { continue };
        let is_loose = match elements.get(log, key) {
            Some(before) => before.tag() == End::Last.tag(),
            None if !node::is_entry(key) => false,
            None => {
                let has_loose = elements.loose(End::Last) > 0;
                (has_loose || !node::is_long(value)) && elements.is_behind_all(log, key)
            }
        };
        let tag = if is_loose { End::Last.tag() } else { STREAM.order.tag() };
        elements.put_stored(log, key, (tag, value));
    }
}

/// The most that changes append if each is an element or a removal from one.
fn changes_bytes(changes: &Changes) -> usize {
    let bytes = |(key, value): (&ItemKey, &Option<Vec<u8>>)| match value {
        Some(value) => element_bytes_max(key, value),
        None => element_bytes_max(key, &[]).max(TAKEN_BYTES_MAX),
    };
    changes.iter().map(bytes).sum()
}

fn pairs<'a>(mut items: Items<'a>) -> impl Iterator<Item = (&'a [u8], &'a [u8])> + Clone {
    std::iter::from_fn(move || Some((items.next()?, items.next()?)))
}

/// Applies changes to a packed stream. Returns false, leaving it in an unspecified state, if it
/// must become large.
fn pack(packing: &mut Packing, changes: &Changes, bytes_max: usize) -> bool {
    // Some changes replace items, so the sum may be larger than the stream.
    if packing.packed().len() + 2 * changes.len() > packed::ITEMS_MAX
        || packing.packed().bytes_len() + changes_bytes(changes) > 2 * PACKED_MAX
    {
        return false;
    }
    // Both are sorted.
    let mut at = packing.packed().items().at();
    for (key, value) in changes {
        let mut rest = Items::from(packing.value(), at);
        let is_there = loop {
            at = rest.at();
            match rest.next() {
                Some(item) if item < &key[..] => drop(rest.next()),
                item => break item == Some(&key[..]),
            }
        };
        match value {
            Some(value) => packing.splice_items(at, if is_there { 2 } else { 0 }, &[key, value]),
            None if is_there => packing.splice_items(at, 2, &[]),
            None => {}
        }
    }
    packing.packed().bytes_len() <= bytes_max
}

/// Applies one change to a patch of `base`. Returns false if a full rewrite is needed.
fn patch(
    patching: &mut Patching,
    base: Packed<'_>,
    (key, value): (&super::ItemKey, &Option<Vec<u8>>),
) -> bool {
    let (mut items, mut number, mut is_there) = (patching.patched(base).items(), 0, false);
    while let (Some(item), Some(_)) = (items.next(), items.next()) {
        if item >= &key[..] {
            is_there = item == &key[..];
            break;
        }
        number += 2;
    }
    let taken = if is_there { 2 } else { 0 };
    match value {
        Some(value) => patching.splice(base, number, taken, &[key, value]),
        None if is_there => patching.splice(base, number, taken, &[]),
        None => {}
    }
    !patching.is_too_large(base)
}
