//! Finds the pending entries of a consumer.
//!
//! Pending entries are stored by group and ID. The first query by consumer scans those of the
//! group, and a large stream keeps the result in memory from then on. So delivering, claiming or
//! acknowledging an entry writes one record. With cold records, the scan advances with each round
//! of the planner ([`crate::value::fetch`]).
//!
//! Invariant: a group's index has exactly the pending entries that its scan has passed.

use std::{
    cell::{Cell, RefCell},
    collections::{BTreeMap, BTreeSet},
    ops::ControlFlow,
};

use eagle_pmem::{Log, test_hooks::sizes};

use super::{
    ConsumerGroup, PendingEntry, StreamChanges, StreamConsumer, StreamId, StreamView, item,
};
use crate::value::elements::{ElementTable, READ_AHEAD_MIN};

/// The format version of the log's file from which pending entries are not stored by consumer too.
pub(crate) const CONSUMER_INDEX_VERSION: u32 = 9;

/// The memory of an ID and of a consumer, in trees whose nodes are about half full.
const ID_BYTES: usize = 34;
const CONSUMER_BYTES: usize = 220;

/// The pending IDs of each consumer that has any, by its number.
type IdsByConsumer = BTreeMap<u64, BTreeSet<StreamId>>;

/// The indexes of the groups of a large stream, by group number.
#[derive(Default)]
pub(crate) struct ConsumerIndex {
    groups: RefCell<BTreeMap<u64, GroupIndex>>,
    bytes: Cell<usize>,
    /// `bytes` at the stream's last change. Reads cannot update the shard's memory usage.
    counted_bytes: usize,
}

struct GroupIndex {
    ids: IdsByConsumer,
    len: usize,
    /// Where the scan continues; `None` once it has ended.
    cursor: Option<StreamId>,
}

impl GroupIndex {
    const EMPTY: Self = Self { ids: BTreeMap::new(), len: 0, cursor: Some(StreamId::ZERO) };

    fn insert(&mut self, consumer: u64, id: StreamId) {
        self.len += usize::from(self.ids.entry(consumer).or_default().insert(id));
    }

    fn remove(&mut self, consumer: u64, id: StreamId) {
        let Some(ids) = self.ids.get_mut(&consumer) else { return };
        self.len -= usize::from(ids.remove(&id));
        if ids.is_empty() {
            self.ids.remove(&consumer);
        }
    }

    fn bytes(&self) -> usize {
        self.len * ID_BYTES + self.ids.len() * CONSUMER_BYTES
    }

    /// Continues the scan as far as the records are in memory.
    fn scan(&mut self, stream: &StreamView<'_>, group: ConsumerGroup) {
        while let Some(from) = self.cursor {
            if let Some(elements) = stream.element_fetcher() {
                let start = stream.count_before(&item::pending_key(group.number, from));
                let end = stream.ranks(&item::pending_prefix(group.number)).end;
                // The item after the batch ends the visit.
                let ranks = start..end.min(start + sizes::PENDING_SCAN_BATCH_LEN.get()) + 1;
                if !stream.is_fetched() || !elements.ranks(ranks) {
                    // The batches of this round count towards the limit, but are not needed again.
                    return elements.fetcher.log().allow_fetch_excess();
                }
            }
            let end = self.len + sizes::PENDING_SCAN_BATCH_LEN.get();
            self.cursor = None;
            stream.for_each_pending(group, from, |id, pending| {
                if self.len == end {
                    self.cursor = Some(id);
                    return ControlFlow::Break(());
                }
                self.insert(pending.consumer, id);
                ControlFlow::Continue(())
            });
        }
    }
}

impl ConsumerIndex {
    /// Its approximate memory in bytes.
    pub(crate) fn counted_bytes(&self) -> usize {
        self.counted_bytes
    }

    /// Changes the index of a group, if it has one.
    fn change(&self, group: u64, change: impl FnOnce(&mut GroupIndex)) {
        if let Some(index) = self.groups.borrow_mut().get_mut(&group) {
            let before = index.bytes();
            change(index);
            self.bytes.set(self.bytes.get() + index.bytes() - before);
        }
    }
}

impl ElementTable {
    /// Updates the index for changes that are about to be written.
    pub(super) fn update_consumer_index(&mut self, log: &Log, changes: &StreamChanges) {
        let Some(mut all) = self.consumer_index.take() else { return };
        let owner = |value: &[u8]| PendingEntry::read(value).consumer;
        for (key, value) in changes {
            let Some((group, id)) = item::parse_pending_key(key) else { continue };
            all.change(group, |index| {
                let old = self.get(log, key).map(|record| owner(record.value()));
                let new = value.as_deref().map(owner);
                if old != new && index.cursor.is_none_or(|cursor| id < cursor) {
                    old.into_iter().for_each(|consumer| index.remove(consumer, id));
                    new.into_iter().for_each(|consumer| index.insert(consumer, id));
                }
            });
        }
        all.counted_bytes = all.bytes.get();
        self.consumer_index = all.into();
    }

    /// Removes a consumer from the index, or without one the whole group.
    pub(super) fn remove_from_consumer_index(&mut self, group: u64, consumer: Option<u64>) {
        let Some(all) = self.consumer_index.get_mut() else { return };
        if let Some(consumer) = consumer {
            all.change(group, |index| {
                index.len -= index.ids.remove(&consumer).map_or(0, |ids| ids.len());
            });
        } else if let Some(index) = all.groups.get_mut().remove(&group) {
            *all.bytes.get_mut() -= index.bytes();
        }
        all.counted_bytes = all.bytes.get();
    }
}

impl StreamView<'_> {
    /// How many pending entries a consumer has.
    #[must_use]
    pub fn consumer_pending_count(&self, group: ConsumerGroup, consumer: StreamConsumer) -> usize {
        self.query_index(group, Some(consumer.number), |ids| {
            ids.get(&consumer.number).map_or(0, BTreeSet::len)
        })
    }

    /// How many pending entries of a group were released by `XNACK`.
    #[must_use]
    pub fn released_count(&self, group: ConsumerGroup) -> usize {
        let number = PendingEntry::NO_CONSUMER;
        self.query_index(group, Some(number), |ids| ids.get(&number).map_or(0, BTreeSet::len))
    }

    /// The numbers of the consumers that have pending entries, ascending, each with its count.
    /// Idle consumers cost nothing.
    #[must_use]
    pub fn pending_counts_by_consumer(&self, group: ConsumerGroup) -> Vec<(u64, usize)> {
        self.query_index(group, None, |ids| {
            ids.range(..PendingEntry::NO_CONSUMER).map(|(owner, ids)| (*owner, ids.len())).collect()
        })
    }

    /// Visits a consumer's pending IDs from `from` on, until `emit` breaks. It must not query by
    /// consumer itself.
    pub fn for_each_consumer_pending(
        &self,
        group: ConsumerGroup,
        consumer: StreamConsumer,
        from: StreamId,
        mut emit: impl FnMut(StreamId) -> ControlFlow<()>,
    ) {
        self.query_index(group, Some(consumer.number), |ids| {
            let Some(ids) = ids.get(&consumer.number).filter(|_| self.is_fetched()) else { return };
            // A planner that misses records may never find its end.
            let mut fetched = 0;
            for (nth, id) in ids.range(from..).enumerate() {
                fetched += usize::from(self.is_fetched());
                if nth > 2 * fetched + READ_AHEAD_MIN || emit(*id).is_break() {
                    return;
                }
            }
        });
    }

    /// Runs a query on the index of a group. For a planner that misses records, it is incomplete.
    /// `only` is the one consumer that the query needs, if any.
    fn query_index<T>(
        &self,
        group: ConsumerGroup,
        only: Option<u64>,
        query: impl FnOnce(&IdsByConsumer) -> T,
    ) -> T {
        let Some(elements) = self.entries.and_then(|entries| entries.elements()) else {
            let mut index = GroupIndex::EMPTY;
            self.for_each_pending(group, StreamId::ZERO, |id, pending| {
                if only.is_none_or(|only| only == pending.consumer) {
                    index.insert(pending.consumer, id);
                }
                ControlFlow::Continue(())
            });
            return query(&index.ids);
        };
        let all = elements.consumer_index.get_or_init(Box::default);
        all.groups.borrow_mut().entry(group.number).or_insert(GroupIndex::EMPTY);
        all.change(group.number, |index| index.scan(self, group));
        query(&all.groups.borrow()[&group.number].ids)
    }
}
