//! Finds the pending entries of a group that were delivered first, for `XREADGROUP CLAIM`.
//!
//! Pending entries are stored by ID, so that takes a scan of all of them. One scan fills a *window*
//! with the oldest ones, which serves further calls until it is used up. Windows are a cache in
//! memory: they change no stored format, and streams that nobody claims from pay nothing.
//!
//! Invariant: each claimable entry that sorts before a window's `end` is in the window. The window
//! may also have stale entries, which are dropped when they are found.

use std::{
    collections::{BTreeMap, BTreeSet, BinaryHeap},
    ops::ControlFlow,
};

use eagle_pmem::CollectionId;

use super::{ConsumerGroup, PendingEntry, StreamChanges, StreamId, StreamView, item};
use crate::value::node;

/// A window has this fraction of the pending entries, so that a claim costs 16 steps of a scan.
const WINDOW_DIVISOR: usize = 16;
/// Entries of a window at least. Groups with fewer pending entries are scanned each time.
const WINDOW_LEN_MIN: usize = 64;
/// Entries of a window at most.
const WINDOW_LEN_MAX: usize = 2048;
/// Entries of all windows of a shard at most: less than 1 MB.
const ENTRIES_MAX: usize = 8 * WINDOW_LEN_MAX;

/// The order in which entries are claimed. Those that `XNACK` released have the delivery time 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DeliveryOrder {
    delivered_ms: u64,
    release: u64,
    id: StreamId,
}

impl DeliveryOrder {
    fn new(id: StreamId, pending: PendingEntry) -> Self {
        Self { delivered_ms: pending.delivered_ms, release: pending.release_order, id }
    }
}

/// The oldest pending entries of a group.
#[derive(Clone, Debug)]
struct DeliveryWindow {
    entries: BTreeSet<DeliveryOrder>,
    capacity: usize,
    /// The first entry that did not fit. `None`: all did.
    end: Option<DeliveryOrder>,
    /// The greatest ID that was left out because the stream no longer has that entry.
    deleted_max: StreamId,
}

impl DeliveryWindow {
    fn scan(stream: &StreamView<'_>, group: ConsumerGroup, capacity: usize) -> Self {
        let (mut oldest, mut deleted_max) = (BinaryHeap::new(), StreamId::ZERO);
        stream.for_each_pending(group, StreamId::ZERO, |id, pending| {
            let order = DeliveryOrder::new(id, pending);
            // Only an entry that gets in is looked up.
            if oldest.len() <= capacity || oldest.peek().is_some_and(|last| order < *last) {
                match stream.contains(id) {
                    true => oldest.push(order),
                    false => deleted_max = deleted_max.max(id),
                }
                if oldest.len() > capacity.saturating_add(1) {
                    oldest.pop();
                }
            }
            ControlFlow::Continue(())
        });
        let end = if oldest.len() > capacity { oldest.pop() } else { None };
        Self { entries: oldest.into_iter().collect(), capacity, end, deleted_max }
    }

    fn insert(&mut self, order: DeliveryOrder) {
        if self.end.is_none_or(|end| order < end) {
            self.entries.insert(order);
            if self.entries.len() > self.capacity {
                self.end = self.entries.pop_last();
            }
        }
    }

    /// As [`StreamView::oldest_pending`]. `None` if entries after the window's end are needed.
    fn oldest(
        &mut self,
        stream: &StreamView<'_>,
        group: ConsumerGroup,
        until_ms: u64,
        count: usize,
    ) -> Option<Vec<(StreamId, PendingEntry)>> {
        let (mut found, mut stale) = (Vec::new(), Vec::new());
        for order in self.entries.iter().take_while(|order| order.delivered_ms <= until_ms) {
            let is_current =
                |pending: &PendingEntry| DeliveryOrder::new(order.id, *pending) == *order;
            match stream.pending(group, order.id).filter(is_current) {
                Some(pending) if stream.contains(order.id) => found.push((order.id, pending)),
                Some(_) => {
                    self.deleted_max = self.deleted_max.max(order.id);
                    stale.push(*order);
                }
                None => stale.push(*order),
            }
            if found.len() == count || !stream.is_fetched() && stale.len() >= count {
                break;
            }
        }
        for order in &stale {
            self.entries.remove(order);
        }
        let is_complete = self.end.is_none_or(|end| end.delivered_ms > until_ms);
        (found.len() == count || is_complete).then_some(found)
    }
}

/// The windows of a shard, by stream and group number. Neither of these is ever reused.
#[derive(Debug, Default)]
pub(crate) struct DeliveryIndex(BTreeMap<(CollectionId, u64), DeliveryWindow>);

impl DeliveryIndex {
    /// Keeps the windows of a stream valid for changes that are about to be written.
    pub(super) fn update(&mut self, stream: CollectionId, changes: &StreamChanges) {
        if self.0.range((stream, 0)..=(stream, u64::MAX)).next().is_none() {
            return;
        }
        for (key, value) in changes {
            let Some(value) = value else { continue };
            if let Some((group, id)) = item::parse_pending_key(key) {
                if let Some(window) = self.0.get_mut(&(stream, group)) {
                    window.insert(DeliveryOrder::new(id, PendingEntry::read(value)));
                }
            } else if node::is_stream_entry_key(key) {
                self.on_entry_added(stream, StreamId::from_bytes(key));
            }
        }
    }

    /// The same for one new entry.
    pub(super) fn on_entry_added(&mut self, stream: CollectionId, id: StreamId) {
        // After `XSETID`, the ID of a deleted entry that is still pending can be used again.
        let groups = (stream, 0)..=(stream, u64::MAX);
        if self.0.range(groups.clone()).any(|(_, window)| id <= window.deleted_max) {
            self.0.retain(|key, _| !groups.contains(key));
        }
    }

    fn insert(&mut self, key: (CollectionId, u64), window: DeliveryWindow) {
        self.0.remove(&key);
        let mut total: usize = self.0.values().chain([&window]).map(|one| one.capacity).sum();
        while total > ENTRIES_MAX
            && let Some((_, dropped)) = self.0.pop_first()
        {
            total -= dropped.capacity;
        }
        self.0.insert(key, window);
    }
}

impl StreamView<'_> {
    /// Up to `count` pending entries that were delivered at `until_ms` or before, oldest first.
    /// Deleted entries are left out. The command must not have changed pending entries yet.
    #[must_use]
    pub fn oldest_pending(
        &self,
        group: ConsumerGroup,
        until_ms: u64,
        count: usize,
    ) -> Vec<(StreamId, PendingEntry)> {
        let pending_count = self.pending_count(group);
        let is_cached = pending_count > WINDOW_LEN_MIN;
        // A planner must leave the handler the windows that it has used itself.
        let is_planner = self.element_fetcher().is_some();
        if !self.is_fetched() {
            return Vec::new();
        }
        let mut index =
            self.delivery_index.filter(|_| is_cached).map(|(id, all)| (id, all.borrow_mut()));
        if let Some((id, index)) = &mut index
            && let Some(window) = index.0.get_mut(&(*id, group.number))
            && let Some(found) = match is_planner {
                true => window.clone().oldest(self, group, until_ms, count),
                false => window.oldest(self, group, until_ms, count),
            }
        {
            return found;
        }
        let capacity = (pending_count / WINDOW_DIVISOR).clamp(WINDOW_LEN_MIN, WINDOW_LEN_MAX);
        let mut window = DeliveryWindow::scan(self, group, capacity.max(count));
        let found = window.oldest(self, group, until_ms, count);
        if is_planner {
            return found.unwrap_or_default();
        }
        let found = found.expect("the window is long enough");
        if let Some((id, index)) = &mut index {
            while window.entries.len() > capacity {
                window.end = window.entries.pop_last();
            }
            index.insert((*id, group.number), DeliveryWindow { capacity, ..window });
        }
        found
    }
}
