//! Fetches what a change of a large stream will read, through a view with a fetcher
//! ([`crate::value::fetch`]). A planner buffers its changes in the view, as the handler will.
//!
//! A stream's *items* are its entries, and before them its metadata, groups, consumers and pending
//! entries. New entries are *loose*, with a record each, until they are packed into *nodes*.

use std::ops::Range;

use super::{ConsumerGroup, StreamId, StreamView, item};
use crate::value::{
    elements::{ChangeFetcher, ElementFetcher, sequence::FIRST_ENTRY},
    node::{self, SequenceEnd},
    tree::TreeOperation,
};

impl<'a> StreamView<'a> {
    pub(super) fn element_fetcher(&self) -> Option<ElementFetcher<'a>> {
        self.entries?.element_fetcher()
    }

    /// Whether all records that were asked for so far are in memory.
    pub(crate) fn is_fetched(&self) -> bool {
        self.entries.is_none_or(|entries| entries.is_fetched())
    }

    /// Fetches for writing the buffered changes. Afterwards, the command's propagation counts the
    /// entries, lists the groups and looks up the entries `ids`, if `searches` has any.
    pub(crate) fn fetch_changes(&self, searches: Option<&[StreamId]>) {
        let Some(elements) = self.element_fetcher() else { return };
        let (log, mut changes) = (elements.fetcher.log(), elements.changes());
        let removed = self.changes.iter().filter(|(_, value)| value.is_none());
        elements.fetcher.fetch_each(removed, |(key, _)| {
            if !node::is_stream_entry_key(key) {
                changes.remove(key);
            } else if elements.stream_entry(key)
                && let Some((entry, _)) = elements.table.find_entry(log, key).1
            {
                changes.remove_element(entry);
            }
        });
        for (key, value) in &self.changes {
            match value {
                None => {}
                Some(fields) if node::is_stream_entry_key(key) => {
                    // The removals may leave no loose entry, and then the watermark is the end.
                    elements.watermark(SequenceEnd::Last);
                    fetch_append(elements, &mut changes, key, fields.len());
                }
                Some(_) => fetch_put(elements, &mut changes, key),
            }
        }
        if let Some(ids) = searches {
            add_searches(elements, &mut changes, ids);
            changes.add(TreeOperation::Search, &item::group_key(&[]), &[]);
        }
        changes.finish();
    }

    /// Fetches for removing the entries of these ranks, and then appending one. `is_counted` is
    /// whether the command's propagation counts the entries afterwards.
    pub(super) fn fetch_ends(
        &self,
        trimmed: Range<usize>,
        new: Option<(StreamId, usize)>,
        is_counted: bool,
    ) {
        let Some(elements) = self.element_fetcher().filter(|_| self.is_fetched()) else { return };
        let mut changes = elements.changes();
        changes.remove_items(trimmed);
        if let Some((id, bytes)) = new {
            fetch_put(elements, &mut changes, &item::METADATA_KEY);
            fetch_append(elements, &mut changes, &id.to_bytes(), bytes);
        }
        if is_counted {
            add_searches(elements, &mut changes, &[]);
        }
        changes.finish();
    }

    /// Fetches for removing a consumer of a group, or without one the whole group.
    pub(crate) fn fetch_group_removal(
        &self,
        (name, group): (&[u8], ConsumerGroup),
        consumer: Option<&[u8]>,
    ) {
        let Some(elements) = self.element_fetcher() else { return };
        let (mut ranks, mut named) = (Vec::new(), Vec::new());
        if let Some(name) = consumer {
            let Some(consumer) = self.consumer(group, name) else { return };
            ranks = self.consumer_pending_ranks(group, consumer);
            named.push(item::consumer_key(group.number, name));
        } else {
            ranks.push(self.ranks(&item::pending_prefix(group.number)));
            ranks.push(self.ranks(&item::all_consumers_pending_prefix(group.number)));
            named.push(item::group_key(name));
            self.for_each_consumer(group, |name, _| {
                named.push(item::consumer_key(group.number, name));
            });
        }
        if self.is_fetched() {
            let mut changes = elements.changes();
            ranks.into_iter().for_each(|ranks| changes.remove_items(ranks));
            named.iter().for_each(|key| _ = changes.remove(key));
            changes.finish();
        }
    }
}

/// Adds the write of an item that is not an entry.
fn fetch_put(elements: ElementFetcher<'_>, changes: &mut ChangeFetcher<'_>, key: &[u8]) {
    let exists = elements.field(key).is_some();
    changes.add(if exists { TreeOperation::Search } else { TreeOperation::Insert }, key, &[]);
}

/// Adds a new entry of at most `bytes`, and the packing of the loose ones if that may be due.
fn fetch_append(
    elements: ElementFetcher<'_>,
    changes: &mut ChangeFetcher<'_>,
    key: &[u8],
    bytes: usize,
) {
    let ElementFetcher { table, fetcher } = elements;
    elements.field(key);
    if !elements.stream_end() {
        return;
    }
    // Only after `XSETID` has lowered the last ID. Packing and unpacking move many entries then.
    if !table.is_after_all(fetcher.log(), key) {
        let loose = elements.loose_ranks(SequenceEnd::Last);
        elements.stream_entry(key);
        elements.ranks(loose.start.saturating_sub(1)..loose.end);
        changes.remove_items(loose.start.saturating_sub(1)..loose.end);
    }
    let count = table.loose_count(SequenceEnd::Last) + 1;
    if !node::may_be_loose(fetcher.log(), bytes) || node::is_full(count, bytes) {
        elements.ranks(elements.loose_ranks(SequenceEnd::Last));
        changes.remove_items(elements.loose_ranks(SequenceEnd::Last));
        elements.field_with_bitmap(key);
        elements.watermark(SequenceEnd::Last);
    }
    changes.add(TreeOperation::Insert, key, &[]);
}

/// Adds the searches for the first entry and for these.
fn add_searches(elements: ElementFetcher<'_>, changes: &mut ChangeFetcher<'_>, ids: &[StreamId]) {
    elements.rank_of_key(&FIRST_ENTRY);
    // Usually one record tells where the entries begin.
    let last = elements.table.last_with_key_zero();
    let last = last.and_then(|(_, last)| elements.fetcher.record(last.offset()));
    if last.is_some_and(|last| node::is_stream_entry_key(last.key())) {
        changes.add(TreeOperation::Search, &FIRST_ENTRY, &[]);
    }
    ids.iter().for_each(|id| changes.add(TreeOperation::Search, &id.to_bytes(), &[]));
}
