//! The stream type: entries by ID, and the consumer groups that read them.
//!
//! A stream is a collection whose items are sorted by key bytes ([`item`]): its metadata first,
//! then groups, consumers and pending entries, then the entries. So a stream without entries still
//! exists, and groups are as durable as entries. An item's *rank* is its index in that order. A
//! *patch* is a record with the recent changes of a small stream.
//!
//! ```text
//!  command ─▶ StreamView: buffers changes ─▶ StreamChanges ─▶ Shard::change_stream
//!                                                             ├▶ small: one record, or a patch
//!                                                             └▶ large: an atomic group of records
//! ```
//!
//! The counters mean the same as in Redis 7.2.

use std::{
    borrow::Cow,
    cell::{OnceCell, RefCell},
    collections::BTreeMap,
    ops::{ControlFlow, Range},
};

use eagle_pmem::CollectionId;

use super::{
    CollectionView, RankBound,
    elements::compare_items,
    fetch::ValueFetcher,
    packed::{PackedItems, prefetch_items, write_item},
};

mod change;
mod consumer_index;
mod delivery_index;
mod ends;
mod fetch;
mod id;
pub mod item;
mod producer_expiry;
pub mod producers;
#[cfg(test)]
mod tests;

pub(crate) use consumer_index::{CONSUMER_INDEX_VERSION, ConsumerIndex};
pub(crate) use delivery_index::DeliveryIndex;
pub use ends::EndChange;
pub(crate) use ends::TrimHint;
pub use id::{IdText, StreamId};
pub use item::{ConsumerGroup, ItemKey, PendingEntry, StreamConsumer, StreamMeta};
pub use producers::{IdempotencyKey, ProducerStats};

/// Pending changes by item key: a new value, or `None` for a removal.
pub type StreamChanges = BTreeMap<ItemKey, Option<Vec<u8>>>;

/// Maximum total size of an entry's fields and values.
pub const FIELDS_BYTES_MAX: usize = (1 << 30) - (1 << 16);

/// A command's view of a stream: the stored data, and the command's pending changes.
///
/// Lookups by key see the pending changes. Counts and iteration see the stream as it was before the
/// command.
pub struct StreamView<'a> {
    entries: Option<CollectionView<'a>>,
    changes: StreamChanges,
    first_entry_rank: OnceCell<usize>,
    /// For a large stream: its ID, and the shard's index of delivery times.
    delivery_index: Option<(CollectionId, &'a RefCell<DeliveryIndex>)>,
}

/// The alternating fields and values of an entry.
#[derive(Clone)]
pub struct EntryFields<'a>(pub(crate) Cow<'a, [u8]>);

impl EntryFields<'_> {
    /// Iterates over the fields and values.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        PackedItems::from(&self.0, 0)
    }
}

/// Encodes the alternating fields and values of an entry.
pub fn encode_fields<'f>(fields: impl Iterator<Item = &'f [u8]> + Clone) -> Vec<u8> {
    let mut value = Vec::with_capacity(fields.clone().map(|item| item.len() + 5).sum());
    fields.for_each(|item| write_item(&mut value, item));
    value
}

impl<'a> StreamView<'a> {
    /// A view of a stored stream, or of a new one for `None`.
    pub(crate) fn new(entries: Option<CollectionView<'a>>) -> Self {
        Self {
            entries,
            changes: StreamChanges::new(),
            first_entry_rank: OnceCell::new(),
            delivery_index: None,
        }
    }

    /// The same view for a planner ([`crate::value::fetch`]).
    pub(crate) fn with_fetcher(self, fetcher: &'a ValueFetcher<'a>) -> Self {
        Self { entries: self.entries.map(|entries| entries.with_fetcher(fetcher)), ..self }
    }

    /// The command's changes.
    #[must_use]
    pub fn into_changes(self) -> StreamChanges {
        self.changes
    }

    fn get(&self, key: &[u8]) -> Option<&[u8]> {
        match self.changes.get(key) {
            Some(change) => change.as_deref(),
            None => self.entries.as_ref()?.get(key),
        }
    }

    fn count_before(&self, key: &[u8]) -> usize {
        self.entries.as_ref().map_or(0, |entries| entries.count_before(RankBound::Position(key)))
    }

    /// The number of items whose keys start with `prefix`.
    fn count(&self, prefix: &[u8]) -> usize {
        self.ranks(prefix).len()
    }

    /// The ranks of the items whose keys begin with `prefix`.
    fn ranks(&self, prefix: &[u8]) -> Range<usize> {
        let start = self.count_before(prefix);
        // Many ranges are empty, and each step of a search among these keys reads a record.
        let first = self.entries.as_ref().and_then(|entries| entries.resident_key_at(start));
        if first.is_some_and(|key| !key.starts_with(prefix)) {
            return start..start;
        }
        let mut upper = ItemKey::from(prefix);
        // The first key after all of them.
        while let Some(last) = upper.pop() {
            if last < u8::MAX {
                upper.push(last + 1);
                break;
            }
        }
        start..self.count_before(&upper)
    }

    /// Visits the items from a key on, while their keys start with `prefix`.
    fn for_each_item(
        &self,
        from: &[u8],
        prefix: &[u8],
        mut emit: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
    ) {
        if let Some(entries) = &self.entries {
            entries.for_each_from_rank(self.count_before(from), false, |(key, value)| {
                match key.split_at_checked(prefix.len()) {
                    Some((start, rest)) if compare_items(start, prefix).is_eq() => {
                        emit(rest, value)
                    }
                    _ => ControlFlow::Break(()),
                }
            });
        }
    }

    /// The stream's metadata.
    #[must_use]
    pub fn metadata(&self) -> StreamMeta {
        match self.get(&item::METADATA_KEY) {
            Some(value) => StreamMeta::read(value),
            // It was lost to corruption, but IDs must still increase.
            None => StreamMeta {
                last_id: self.last_id(),
                entries_added: self.len() as u64,
                ..StreamMeta::default()
            },
        }
    }

    /// Sets the stream's metadata.
    #[inline]
    pub fn set_metadata(&mut self, meta: StreamMeta) {
        self.changes.insert(ItemKey::from(&item::METADATA_KEY), Some(meta.value()));
    }

    /// The number of entries.
    #[must_use]
    pub fn len(&self) -> usize {
        self.entries.as_ref().map_or(0, |entries| entries.len() - self.first_entry_rank())
    }

    /// Whether there are no entries.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of items that are not entries.
    fn first_entry_rank(&self) -> usize {
        *self.first_entry_rank.get_or_init(|| self.rank(StreamId::ZERO.next()))
    }

    /// The number of items before the entry with this ID; of all items for `None`.
    fn rank(&self, id: Option<StreamId>) -> usize {
        match id {
            Some(id) => self.count_before(&id.to_bytes()),
            None => self.entries.as_ref().map_or(0, CollectionView::len),
        }
    }

    /// The ranks of the entries from one ID to another among all items.
    pub(crate) fn ranks_between(&self, from: StreamId, to: StreamId) -> Range<usize> {
        self.rank(Some(from).max(StreamId::ZERO.next()))..self.rank(to.next())
    }

    /// How many entries have lower IDs.
    #[must_use]
    pub fn entries_before(&self, id: StreamId) -> usize {
        self.rank(Some(id)).saturating_sub(self.first_entry_rank())
    }

    /// The ID of the first entry, `0-0` if there is none.
    #[must_use]
    pub fn first_id(&self) -> StreamId {
        self.edge(false)
    }

    /// The ID of the last entry, `0-0` if there is none.
    #[must_use]
    pub fn last_id(&self) -> StreamId {
        self.edge(true)
    }

    /// The ID of the first entry, or with `is_reverse` of the last.
    fn edge(&self, is_reverse: bool) -> StreamId {
        let mut edge = StreamId::ZERO;
        self.range(StreamId::ZERO, StreamId::MAX, is_reverse, |id, _| {
            edge = id;
            ControlFlow::Break(())
        });
        edge
    }

    /// Visits the entries in an inclusive ID range, forwards or backwards, until `emit` breaks.
    pub fn range(
        &self,
        from: StreamId,
        to: StreamId,
        is_reverse: bool,
        mut emit: impl FnMut(StreamId, EntryFields<'_>) -> ControlFlow<()>,
    ) {
        let Some(entries) = &self.entries else { return };
        let range = from.max(StreamId { ms: 0, seq: 1 })..=to;
        let begin = if is_reverse {
            self.rank(to.next()).checked_sub(1)
        } else {
            Some(self.rank(Some(*range.start())))
        };
        let Some(begin) = begin.filter(|_| !range.is_empty()) else { return };
        entries.for_each_from_rank(begin, is_reverse, |(key, value)| {
            let id = StreamId::from_bytes(key);
            if range.contains(&id) {
                emit(id, EntryFields(Cow::Borrowed(value)))
            } else {
                ControlFlow::Break(())
            }
        });
    }

    /// Visits the entries from the one with this index, until `emit` breaks.
    pub fn for_each_from_index(
        &self,
        index: usize,
        mut emit: impl FnMut(StreamId, EntryFields<'_>) -> ControlFlow<()>,
    ) {
        if let Some(entries) = &self.entries {
            entries.for_each_from_rank(self.first_entry_rank() + index, false, |(key, value)| {
                prefetch_items(value);
                emit(StreamId::from_bytes(key), EntryFields(Cow::Borrowed(value)))
            });
        }
    }

    /// The fields of an entry.
    #[must_use]
    pub fn entry(&self, id: StreamId) -> Option<EntryFields<'_>> {
        let key = id.to_bytes();
        match self.changes.get(&key[..]) {
            _ if id == StreamId::ZERO => None,
            Some(change) => change.as_deref().map(|fields| EntryFields(Cow::Borrowed(fields))),
            None => self.entries.as_ref()?.stream_entry(&key).map(EntryFields),
        }
    }

    /// Visits the stored entries with these IDs, in this order. Those that follow each other in the
    /// stream take one search together.
    pub fn for_each_entry(
        &self,
        mut ids: &[StreamId],
        mut emit: impl FnMut(StreamId, Option<EntryFields<'_>>),
    ) {
        while let [first, ..] = *ids {
            let mut found = 0;
            self.range(first, StreamId::MAX, false, |id, fields| {
                if id != ids[found] {
                    return ControlFlow::Break(());
                }
                emit(id, Some(fields));
                found += 1;
                if found < ids.len() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
            if found == 0 {
                emit(first, None);
            }
            ids = &ids[found.max(1)..];
        }
    }

    /// Whether there is an entry with this ID.
    #[must_use]
    pub fn contains(&self, id: StreamId) -> bool {
        let key = id.to_bytes();
        match self.changes.get(&key[..]) {
            _ if id == StreamId::ZERO => false,
            Some(change) => change.is_some(),
            None => self.entries.as_ref().is_some_and(|entries| entries.has_stream_entry(&key)),
        }
    }

    /// Adds an entry with these fields and values.
    pub fn add<'f>(&mut self, id: StreamId, fields: impl Iterator<Item = &'f [u8]> + Clone) {
        self.changes.insert(item::entry_key(id), Some(encode_fields(fields)));
    }

    /// Removes an entry. Returns whether it existed.
    pub fn remove(&mut self, id: StreamId) -> bool {
        let exists = self.contains(id);
        if exists {
            self.changes.insert(item::entry_key(id), None);
        }
        exists
    }

    /// Removes the first entries of the stream as it was before the command.
    pub fn remove_first(&mut self, count: usize) {
        if count == 0 {
            return;
        }
        let mut removed = Vec::new();
        self.for_each_from_index(0, |id, _| {
            if removed.len() == count {
                return ControlFlow::Break(());
            }
            removed.push((item::entry_key(id), None));
            ControlFlow::Continue(())
        });
        // Appending a whole map is faster than inserting each entry.
        let mut removed = StreamChanges::from_iter(removed);
        self.changes.append(&mut removed);
    }
}

/// Groups, consumers and pending entries.
impl StreamView<'_> {
    /// How many groups there are.
    #[must_use]
    pub fn group_count(&self) -> usize {
        self.count(&item::group_key(&[]))
    }

    /// Visits the groups in name order.
    pub fn for_each_group(&self, mut emit: impl FnMut(&[u8], ConsumerGroup)) {
        let prefix = item::group_key(&[]);
        self.for_each_item(&prefix, &prefix, |name, value| {
            emit(name, ConsumerGroup::read(value));
            ControlFlow::Continue(())
        });
    }

    /// All groups with their names.
    #[must_use]
    pub fn all_groups(&self) -> Vec<(Vec<u8>, ConsumerGroup)> {
        let mut all = Vec::new();
        self.for_each_group(|name, group| all.push((name.to_vec(), group)));
        all
    }

    /// Whether one of these groups has not read an entry yet, or has it pending.
    #[must_use]
    pub fn is_needed_by_group(&self, id: StreamId, groups: &[(Vec<u8>, ConsumerGroup)]) -> bool {
        groups
            .iter()
            .any(|(_, group)| id > group.last_delivered || self.pending(*group, id).is_some())
    }

    /// The group of this name.
    #[must_use]
    pub fn group(&self, name: &[u8]) -> Option<ConsumerGroup> {
        self.get(&item::group_key(name)).map(ConsumerGroup::read)
    }

    /// Changes a group, or adds it.
    pub fn set_group(&mut self, name: &[u8], group: ConsumerGroup) {
        self.changes.insert(item::group_key(name), Some(group.value()));
    }

    /// Adds a group. `read` is its `entries-read` counter, if known.
    pub fn add_group(&mut self, name: &[u8], last_delivered: StreamId, read: Option<u64>) {
        let meta = self.metadata();
        self.set_metadata(StreamMeta { groups_created: meta.groups_created + 1, ..meta });
        self.set_group(
            name,
            ConsumerGroup {
                number: meta.groups_created,
                last_delivered,
                read,
                ..ConsumerGroup::default()
            },
        );
    }

    /// Removes a group with its consumers and pending entries.
    pub fn remove_group(&mut self, name: &[u8], group: ConsumerGroup) {
        let mut keys = vec![item::group_key(name)];
        for prefix in [
            item::consumer_key(group.number, &[]),
            item::pending_prefix(group.number),
            item::all_consumers_pending_prefix(group.number),
        ] {
            self.for_each_item(&prefix, &[], |key, _| {
                if !key.starts_with(&prefix) {
                    return ControlFlow::Break(());
                }
                keys.push(ItemKey::from(key));
                ControlFlow::Continue(())
            });
        }
        self.changes.extend(keys.into_iter().map(|key| (key, None)));
    }

    /// How many consumers a group has.
    #[must_use]
    pub fn consumer_count(&self, group: ConsumerGroup) -> usize {
        self.count(&item::consumer_key(group.number, &[]))
    }

    /// Visits the consumers of a group in name order.
    pub fn for_each_consumer(
        &self,
        group: ConsumerGroup,
        mut emit: impl FnMut(&[u8], StreamConsumer),
    ) {
        self.try_for_each_consumer(group, |name, consumer| {
            emit(name, consumer);
            ControlFlow::Continue(())
        });
    }

    /// The same, until `emit` breaks.
    pub fn try_for_each_consumer(
        &self,
        group: ConsumerGroup,
        mut emit: impl FnMut(&[u8], StreamConsumer) -> ControlFlow<()>,
    ) {
        let prefix = item::consumer_key(group.number, &[]);
        self.for_each_item(&prefix, &prefix, |name, value| emit(name, StreamConsumer::read(value)));
    }

    /// The consumer of this name.
    #[inline]
    #[must_use]
    pub fn consumer(&self, group: ConsumerGroup, name: &[u8]) -> Option<StreamConsumer> {
        self.get(&item::consumer_key(group.number, name)).map(StreamConsumer::read)
    }

    /// Changes a consumer.
    pub fn set_consumer(&mut self, group: ConsumerGroup, name: &[u8], consumer: StreamConsumer) {
        self.changes.insert(item::consumer_key(group.number, name), Some(consumer.value()));
    }

    /// Adds a consumer to a group that was looked up.
    pub fn add_consumer(
        &mut self,
        (group_name, group): (&[u8], &mut ConsumerGroup),
        name: &[u8],
        now_ms: u64,
    ) -> StreamConsumer {
        let consumer =
            StreamConsumer { number: group.consumers_created, seen_ms: now_ms, active_ms: None };
        group.consumers_created += 1;
        self.set_group(group_name, *group);
        self.set_consumer(*group, name, consumer);
        consumer
    }

    /// Removes a consumer with its pending entries. Returns their number.
    pub fn remove_consumer(
        &mut self,
        group: ConsumerGroup,
        name: &[u8],
        consumer: StreamConsumer,
    ) -> usize {
        let mut ids = Vec::new();
        self.for_each_consumer_pending(group, consumer, StreamId::ZERO, |id| {
            ids.push(id);
            ControlFlow::Continue(())
        });
        for id in &ids {
            self.remove_legacy_item(group, consumer.number, *id);
            self.changes.insert(item::pending_key(group.number, *id), None);
        }
        self.changes.insert(item::consumer_key(group.number, name), None);
        ids.len()
    }

    /// The ranks of the items for a consumer's pending entries, ascending.
    fn consumer_pending_ranks(
        &self,
        group: ConsumerGroup,
        consumer: StreamConsumer,
    ) -> Vec<Range<usize>> {
        /// A search for the consumer's next entry costs about as much as scanning this many others.
        const SKIPPED_MAX: usize = 32;
        let Some(entries) = &self.entries else { return Vec::new() };
        let legacy = self.ranks(&item::consumer_pending_prefix(group.number, consumer.number));
        let all = self.ranks(&item::pending_prefix(group.number));
        if self.consumer_pending_count(group, consumer) == all.len() {
            return vec![all, legacy];
        }
        let (mut ranks, mut next) = (Vec::<Range<usize>>::new(), Some(StreamId::ZERO));
        while let Some(own) =
            next.take().and_then(|from| self.first_consumer_pending(group, consumer, from))
        {
            let (mut rank, mut passed) =
                (self.count_before(&item::pending_key(group.number, own)), 0);
            entries.for_each_from_rank(rank, false, |(key, value)| {
                if rank == all.end {
                    return ControlFlow::Break(());
                }
                passed += 1;
                if PendingEntry::read(value).consumer == consumer.number {
                    passed = 0;
                    match ranks.last_mut().filter(|last| last.end == rank) {
                        Some(last) => last.end += 1,
                        None => ranks.push(rank..rank + 1),
                    }
                } else if passed == SKIPPED_MAX {
                    next = key.last_chunk::<16>().and_then(|id| StreamId::from_bytes(id).next());
                    return ControlFlow::Break(());
                }
                rank += 1;
                ControlFlow::Continue(())
            });
        }
        ranks.push(legacy);
        ranks
    }

    /// A consumer's first pending ID at or after `from`.
    fn first_consumer_pending(
        &self,
        group: ConsumerGroup,
        consumer: StreamConsumer,
        from: StreamId,
    ) -> Option<StreamId> {
        let mut first = None;
        self.for_each_consumer_pending(group, consumer, from, |id| {
            first = Some(id);
            ControlFlow::Break(())
        });
        first
    }

    /// How many pending entries a group has.
    #[must_use]
    pub fn pending_count(&self, group: ConsumerGroup) -> usize {
        self.count(&item::pending_prefix(group.number))
    }

    /// Visits the pending entries of a group from an ID on, until `emit` breaks.
    pub fn for_each_pending(
        &self,
        group: ConsumerGroup,
        from: StreamId,
        mut emit: impl FnMut(StreamId, PendingEntry) -> ControlFlow<()>,
    ) {
        self.for_each_item(
            &item::pending_key(group.number, from),
            &item::pending_prefix(group.number),
            |id, value| emit(StreamId::from_bytes(id), PendingEntry::read(value)),
        );
    }

    /// The last ID that is pending in a group.
    #[must_use]
    pub fn last_pending(&self, group: ConsumerGroup) -> Option<StreamId> {
        let (mut last, prefix) = (None, item::pending_prefix(group.number));
        let upper = self.ranks(&prefix).end;
        self.entries.as_ref()?.for_each_from_rank(upper.checked_sub(1)?, true, |(key, _)| {
            last = key.strip_prefix(&prefix[..]).map(StreamId::from_bytes);
            ControlFlow::Break(())
        });
        last
    }

    /// The pending entry of this ID.
    #[must_use]
    pub fn pending(&self, group: ConsumerGroup, id: StreamId) -> Option<PendingEntry> {
        self.get(&item::pending_key(group.number, id)).map(PendingEntry::read)
    }

    /// Changes a pending entry, or adds it.
    pub fn set_pending(&mut self, group: ConsumerGroup, id: StreamId, pending: PendingEntry) {
        if let Some(before) = self.pending(group, id) {
            self.remove_legacy_item(group, before.consumer, id);
        }
        self.changes.insert(item::pending_key(group.number, id), Some(pending.value()));
    }

    /// The same for entries with ascending IDs.
    pub fn set_all_pending(&mut self, group: ConsumerGroup, all: &[(StreamId, PendingEntry)]) {
        let Some(entries) = self.entries.filter(|_| all.len() > self.changes.len() + 2) else {
            return all.iter().for_each(|(id, pending)| self.set_pending(group, *id, *pending));
        };
        let keys: Vec<_> = all.iter().map(|(id, _)| item::pending_key(group.number, *id)).collect();
        let mut ids = all.iter().map(|(id, _)| *id);
        entries.get_each(keys.iter().map(ItemKey::as_slice), |stored| {
            if let Some((id, before)) = ids.next().zip(stored) {
                self.remove_legacy_item(group, PendingEntry::read(before).consumer, id);
            }
            ControlFlow::Continue(())
        });
        // Building a map from sorted keys is faster than inserting each change.
        let changes = keys.into_iter().zip(all.iter().map(|(_, pending)| Some(pending.value())));
        let earlier = std::mem::replace(&mut self.changes, changes.collect());
        for (key, value) in earlier {
            self.changes.entry(key).or_insert(value);
        }
    }

    /// Removes a pending entry. Returns whether it existed.
    pub fn remove_pending(&mut self, group: ConsumerGroup, id: StreamId) -> bool {
        let Some(pending) = self.pending(group, id) else { return false };
        self.changes.insert(item::pending_key(group.number, id), None);
        self.remove_legacy_item(group, pending.consumer, id);
        true
    }

    /// Removes the item by consumer of a pending entry that an older release has written.
    fn remove_legacy_item(&mut self, group: ConsumerGroup, consumer: u64, id: StreamId) {
        let key = item::consumer_pending_key(group.number, consumer, id);
        if self.get(&key).is_some() {
            self.changes.insert(key, None);
        }
    }
}
