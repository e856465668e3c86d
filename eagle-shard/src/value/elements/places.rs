//! Elements ordered by position: the items of a list or the entries of a stream. Adjacent ones
//! share a record ([`crate::value::node`]).
//!
//! ```text
//!  LPUSH ─▶ loose … loose │ node │ node │ item │ node │ loose … loose ◀─ RPUSH
//!                           │
//!                          marker: which of its items are deleted
//! ```
//!
//! Invariants: loose records are contiguous at their end, beyond the limit; each node has at least
//! one item that is not deleted.

use std::{
    borrow::Cow,
    ops::{ControlFlow, Range},
};

use eagle_pmem::{Kind, Log, PoolOffset, Record, layout::record_bytes_max};
use smallvec::SmallVec;

use super::{Elements, PREFETCHED, compare, element_bytes_max};
use crate::{
    keyspace::offset_of,
    value::{
        collection::Entry,
        node::{self, End, Field, LIMIT, MARK, NODE, Node},
        order::Order,
        tree::{Ranked, Spot},
    },
};

/// Maximum bytes that [`Elements::take`] appends for an element: two tombstones, or a marker.
pub(crate) const TAKEN_BYTES_MAX: usize = 2 * record_bytes_max(24, 0);

/// A list with fewer items is short. A loose item takes about 70 bytes more than one in a node, so
/// 64 of them add about a byte per item to a list of this length.
const SHORT_LIST_ITEMS: usize = 4096;
/// The number of loose items at which a short list packs them. Each is then written 1.5 more times
/// on average.
const EARLY_ITEMS: usize = 16;
/// The longest item that is packed early. Longer ones cost more to rewrite, and gain less.
const EARLY_ITEM_BYTES_MAX: usize = 48;
/// Maximum size of a node that loose items may join.
const JOINED_BYTES_MAX: usize = 2560;

/// A planned removal of items from one element.
#[derive(Clone, Debug)]
pub(crate) struct Taken {
    /// Its key.
    field: Field,
    /// For a node, the new bitmap of deleted items; `None` if the whole element is removed.
    gone: Option<u64>,
    /// The number of items removed.
    count: usize,
    has_mark: bool,
}

/// An entry of a stream: its key and its fields.
type OwnedEntry = (Field, Vec<u8>);

impl Elements {
    /// The number of items in a positioned record.
    #[inline]
    pub(super) fn weight(&self, log: &Log, record: Record<'_>) -> usize {
        match record.tag() {
            // During replay, a marker may be seen before its node.
            NODE => Node::written(record)
                .saturating_sub(self.gone(log, record).count_ones() as usize)
                .max(1),
            _ => 1,
        }
    }

    /// The bitmap of a node's deleted items, from its marker.
    fn gone(&self, log: &Log, node: Record<'_>) -> u64 {
        let mark = self.get(log, &node::mark_of(node.key()));
        let bits = mark
            .filter(|mark| mark.kind() == Kind::Element)
            .and_then(|mark| mark.value().first_chunk().copied());
        bits.map_or(0, u64::from_le_bytes)
    }

    /// The node of an entry in the ordered index, if it is one.
    #[inline]
    fn node<'l>(&self, log: &'l Log, entry: Ranked) -> Option<Node<'l>> {
        let record = log.read(entry.offset());
        (record.tag() == NODE).then(|| {
            let is_whole = Node::written(record) == entry.weight();
            Node::new(record, if is_whole { 0 } else { self.gone(log, record) })
        })
    }

    /// If a record is a marker, updates the weight of its node.
    pub(super) fn weigh_node_of(&mut self, log: &Log, mark: PoolOffset) {
        if self.order == Order::Place
            && let Some(field) = node::node_of(log.read(mark).key())
            && let Some(offset) = self.ranked_record(log, self.hashed(field), field)
        {
            let weight = self.weight(log, log.read(offset));
            self.weigh(log, field, weight);
        }
    }

    fn weigh(&mut self, log: &Log, field: &[u8], weight: usize) {
        let spot = Spot { key: Order::Place.key(field, &[]), compare: &compare(log, field) };
        self.tree.as_mut().expect("it has an order").weigh(spot, weight);
    }

    /// Stores an element, marker or limit that is imported from another shard.
    pub(crate) fn put_part(&mut self, log: &mut Log, field: &[u8], stored: (u8, &[u8])) {
        self.put_stored(log, field, stored);
        if let Some(mark) = self.find(log, self.hashed(field), field) {
            self.weigh_node_of(log, offset_of(self.dash.word(mark)));
        }
    }

    /// Visits the items from a rank, forwards or backwards, until `emit` breaks.
    pub(crate) fn walk(
        &self,
        log: &Log,
        rank: usize,
        is_down: bool,
        mut emit: impl FnMut(Entry<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        let single = |entry: Ranked| {
            let record = log.read(entry.offset());
            (record.key(), record.value())
        };
        if is_down {
            let (mut within, mut entries) = self.tree().down_within(rank);
            return entries.try_for_each(|entry| match self.node(log, entry) {
                Some(node) => node.down(std::mem::replace(&mut within, usize::MAX), &mut emit),
                None => {
                    within = usize::MAX;
                    emit(single(entry))
                }
            });
        }
        let (mut within, mut entries) = self.tree().up_within(rank);
        entries.try_for_each(|entry| match self.node(log, entry) {
            Some(node) => node.up(std::mem::take(&mut within), &mut emit),
            None => emit(single(entry)),
        })
    }

    /// Plans the removal of these ascending ranges of items, per element.
    pub(crate) fn plan(&self, log: &Log, ranges: &[Range<usize>]) -> SmallVec<[Taken; 2]> {
        let mut plan: SmallVec<[Taken; 2]> = SmallVec::new();
        for range in ranges {
            let (within, entries) = self.tree().up_within(range.start);
            let (mut first, mut left) = (within, range.len());
            for entry in entries {
                let count = (entry.weight() - first).min(left);
                self.plan_for(log, entry, first..first + count, &mut plan);
                (first, left) = (0, left - count);
                if left == 0 {
                    break;
                }
            }
        }
        plan
    }

    /// Adds a range of one element's items to a plan.
    fn plan_for(
        &self,
        log: &Log,
        entry: Ranked,
        range: Range<usize>,
        plan: &mut SmallVec<[Taken; 2]>,
    ) {
        let record = log.read(entry.offset());
        let mut taken = Taken {
            field: Field::from_slice(record.key()),
            gone: None,
            count: range.len(),
            has_mark: false,
        };
        let before = if plan.last().is_some_and(|last| last.field == taken.field) {
            plan.pop()
        } else {
            None
        };
        if let Some(node) = self.node(log, entry) {
            taken.has_mark = node.gone > 0;
            taken.count += before.as_ref().map_or(0, |before| before.count);
            if taken.count < entry.weight() {
                taken.gone = Some(
                    before.and_then(|before| before.gone).unwrap_or(node.gone) | node.bits(&range),
                );
            }
        }
        plan.push(taken);
    }

    /// Plans the removal of these ascending stream entries, per element.
    pub(crate) fn plan_entries<'f>(
        &self,
        log: &Log,
        keys: impl Iterator<Item = &'f [u8]>,
    ) -> SmallVec<[Taken; 2]> {
        let mut plan = SmallVec::new();
        for key in keys {
            if !node::is_entry(key) {
                // It has its own record, if it exists, so its rank need not be looked up.
                let field = Field::from_slice(key);
                plan.push(Taken { field, gone: None, count: 1, has_mark: false });
            } else if let Some((entry, number)) = self.place_of_entry(log, key).1 {
                self.plan_for(log, entry, number..number + 1, &mut plan);
            }
        }
        plan
    }

    /// The number of items before a key, and the element that holds it, with the item's index in a
    /// node.
    pub(crate) fn place_of_entry(&self, log: &Log, key: &[u8]) -> (usize, Option<(Ranked, usize)>) {
        let spot = Spot { key: Order::Place.key(key, &[]), compare: &compare(log, key) };
        let rank = self.tree().rank(spot);
        let single =
            self.tree().from(rank).next().filter(|entry| log.read(entry.offset()).key() == key);
        if let Some(entry) = single {
            return match self.node(log, entry) {
                None => (rank, Some((entry, 0))),
                Some(node) if node.gone & 1 == 0 => (rank, Some((entry, 0))),
                Some(_) => (rank, None),
            };
        }
        // It may be in the previous node.
        let Some(before) = rank.checked_sub(1).filter(|_| node::is_entry(key)) else {
            return (rank, None);
        };
        let entry = self.tree().down_from(before).next().expect("an item stands before");
        let Some(node) = self.node(log, entry) else { return (rank, None) };
        let (within, is_there) = node.rank(key);
        (rank - node.len() + within, is_there.then_some((entry, within)))
    }

    /// Whether a new stream entry with this key sorts after all others, and so may be loose.
    pub(crate) fn is_behind_all(&self, log: &Log, key: &[u8]) -> bool {
        let tree = self.tree();
        let Some(last) = tree.len().checked_sub(1).and_then(|last| tree.down_from(last).next())
        else {
            return true;
        };
        let last = log.read(last.offset());
        let is_loose = last.tag() == End::Last.tag();
        last.key() < key && (is_loose || self.limit(log, End::Last).is_none_or(|limit| limit < key))
    }

    /// The key and entries of the node that would hold a stream entry with this key.
    pub(crate) fn node_around(&self, log: &Log, key: &[u8]) -> Option<(Field, Vec<OwnedEntry>)> {
        let spot = Spot { key: Order::Place.key(key, &[]), compare: &compare(log, key) };
        let exact = self.get(log, key).filter(|record| record.tag() == NODE);
        let rank = self.tree().rank(spot);
        let entry = match exact {
            Some(_) => self.tree().from(rank).next(),
            None => self.tree().down_from(rank.checked_sub(1)?).next(),
        }?;
        let node = self.node(log, entry)?;
        let mut entries = Vec::with_capacity(node.len());
        let _ = node.up(0, |(key, fields)| {
            entries.push((Field::from_slice(key), fields.to_vec()));
            ControlFlow::Continue(())
        });
        let is_within = exact.is_some() || entries.last().is_some_and(|(last, _)| &last[..] >= key);
        is_within.then(|| (Field::from_slice(log.read(entry.offset()).key()), entries))
    }

    /// The fields of a stream entry, encoded as in a standalone record.
    pub(crate) fn entry<'l>(&self, log: &'l Log, key: &[u8]) -> Option<Cow<'l, [u8]>> {
        let record = self.get(log, key);
        if let Some(record) = record.filter(|record| record.tag() != NODE) {
            return Some(Cow::Borrowed(record.value()));
        }
        let (rank, found) = self.place_of_entry(log, key);
        found?;
        let mut fields = Vec::new();
        let _ = self.walk(log, rank, false, |(_, value)| {
            fields.extend_from_slice(value);
            ControlFlow::Break(())
        });
        Some(Cow::Owned(fields))
    }

    /// Applies a planned removal. [`TAKEN_BYTES_MAX`] per element must be reserved.
    pub(crate) fn take(&mut self, log: &mut Log, Taken { field, gone, count, has_mark }: Taken) {
        match gone {
            None => {
                self.remove(log, &field);
                if has_mark {
                    self.remove(log, &node::mark_of(&field));
                }
            }
            Some(gone) => {
                self.put_stored(log, &node::mark_of(&field), (MARK, &gone.to_le_bytes()));
                let spot =
                    Spot { key: Order::Place.key(&field, &[]), compare: &compare(log, &field) };
                self.tree.as_mut().expect("it has an order").lighten(spot, count);
            }
        }
    }

    /// Removes the elements of these ranks, none of which is a node or loose. Space for their
    /// tombstones must be reserved.
    pub(crate) fn remove_ranks(&mut self, log: &mut Log, ranks: Range<usize>) {
        let tree = self.tree.as_mut().expect("it has an order");
        let offsets: Vec<PoolOffset> =
            tree.from(ranks.start).take(ranks.len()).map(Ranked::offset).collect();
        tree.remove_ranks(ranks);
        // In stages, so that the cache misses of a batch overlap.
        for batch in offsets.chunks(PREFETCHED) {
            batch.iter().for_each(|offset| log.prefetch(*offset));
            let hashes: SmallVec<[_; PREFETCHED]> =
                batch.iter().map(|offset| self.hashed(log.read(*offset).key())).collect();
            let located: SmallVec<[_; PREFETCHED]> =
                hashes.iter().map(|hashed| self.dash.locate(*hashed)).collect();
            located.iter().for_each(|at| self.dash.prefetch_words(*at));
            for (offset, hashed) in batch.iter().zip(hashes) {
                // A removal may have changed the table's shape.
                let place = self.place_of(self.dash.locate(hashed), *offset);
                self.dash.remove(place.expect("it is in the table"), hashed);
                log.delete(*offset);
            }
        }
    }

    /// The number of loose records at an end.
    #[inline]
    pub(crate) fn loose(&self, end: End) -> usize {
        self.loose[end as usize] as usize
    }

    #[inline]
    pub(super) fn note_loose(&mut self, tag: u8, change: i32) {
        if let Some(end) = End::of_loose(tag) {
            let count = &mut self.loose[end as usize];
            // The counts are corrected after replay.
            *count = count.saturating_add_signed(change);
        }
    }

    /// Counts the loose records after a replay.
    pub(super) fn count_loose(&mut self, log: &Log) {
        if self.order == Order::Place {
            self.loose = [End::First, End::Last].map(|end| self.at_end(log, end).count() as u32);
        }
    }

    /// The loose records at an end, the outermost first.
    pub(crate) fn at_end<'s>(&'s self, log: &'s Log, end: End) -> impl Iterator<Item = Record<'s>> {
        let (tree, is_first) = (self.tree(), end == End::First);
        let up = is_first.then(|| tree.from(0)).into_iter().flatten();
        let down = (!is_first && tree.len() > 0)
            .then(|| tree.down_from(tree.len() - 1))
            .into_iter()
            .flatten();
        up.chain(down)
            .map(|entry| log.read(entry.offset()))
            .take_while(move |record| record.tag() == end.tag())
    }

    /// Whether a list is so short that its loose items would take much of its memory. It then packs
    /// them early, together with the adjacent node.
    pub(crate) fn is_short_list(&self) -> bool {
        self.len() < SHORT_LIST_ITEMS
    }

    /// Whether the loose items at an end of a list become a node when these items are pushed there.
    pub(crate) fn packs_with(&self, end: End, items: &[&[u8]]) -> bool {
        let count = self.loose(end) + items.len();
        let is_early = count >= EARLY_ITEMS
            && self.is_short_list()
            && items.iter().all(|item| item.len() <= EARLY_ITEM_BYTES_MAX);
        // Long items would otherwise be copied with the others.
        is_early || count >= node::ITEMS_MAX || items.iter().any(|item| node::is_long(item))
    }

    /// The node next to the loose items at an end of a short list, if it can take `more` items.
    pub(crate) fn node_with_room(&self, log: &Log, end: End, more: usize) -> Option<Ranked> {
        let (loose, tree) = (self.loose(end), self.tree());
        let inner = match end {
            End::First => tree.from(loose).next(),
            End::Last => tree.down_from(tree.len().checked_sub(loose + 1)?).next(),
        };
        inner
            .filter(|inner| self.is_short_list() && inner.weight() + more <= node::ITEMS_MAX)
            .filter(|inner| {
                let record = log.read(inner.offset());
                record.tag() == NODE && record.value().len() <= JOINED_BYTES_MAX
            })
    }

    /// Bytes of existing items that a push may rewrite when loose ones become a node.
    pub(crate) fn packed_bytes_max(&self, log: &Log, items: &[&[u8]]) -> usize {
        let ends = [End::First, End::Last].into_iter().filter(|end| self.packs_with(*end, items));
        let packed = |end| {
            let loose = self.at_end(log, end);
            let joined = if self.is_short_list() { 2 * JOINED_BYTES_MAX } else { 0 };
            loose.map(|record| element_bytes_max(record.key(), record.value())).sum::<usize>()
                + joined
        };
        ends.map(packed).sum::<usize>() + TAKEN_BYTES_MAX
    }

    /// Whether the loose records are at the ends, and match their counts.
    pub(super) fn are_loose_at_ends(&self, log: &Log) -> bool {
        [End::First, End::Last].into_iter().all(|end| {
            let all = self
                .records(log)
                .filter(|record| self.order == Order::Place && record.tag() == end.tag())
                .count();
            let limit = self.limit(log, end);
            let are_behind = self.order != Order::Place
                || self
                    .at_end(log, end)
                    .all(|record| limit.is_none_or(|limit| !is_dead(end, record.key(), limit)));
            all == self.loose(end)
                && (all == 0 || all == self.at_end(log, end).count())
                && are_behind
        })
    }

    /// The position up to which loose records at an end are dead.
    pub(crate) fn limit<'l>(&self, log: &'l Log, end: End) -> Option<&'l [u8]> {
        let limit = self.get(log, &[end.tag()])?;
        (limit.kind() == Kind::Element && limit.tag() == LIMIT).then(|| limit.value())
    }

    /// Drops loose records that were packed into a node. `limit` is the position of the last of
    /// them. Space for the limit record must be reserved.
    pub(crate) fn drop_loose<'f>(
        &mut self,
        log: &mut Log,
        end: End,
        fields: impl Iterator<Item = &'f [u8]>,
        limit: &[u8],
    ) {
        for field in fields {
            let dead = self.forget(log, field);
            dead.into_iter().for_each(|offset| log.kill(offset));
        }
        self.put_stored(log, &[end.tag()], (LIMIT, limit));
    }

    /// The same after a replay, for all replayed records.
    pub(super) fn drop_dead_loose(&mut self, log: &mut Log) {
        self.has_new_limit = false;
        let limits = [End::First, End::Last].map(|end| self.limit(log, end).map(<[u8]>::to_vec));
        let is_dead = |record: Record<'_>| {
            let end = End::of_loose(record.tag());
            end.is_some_and(|end| {
                limits[end as usize].as_ref().is_some_and(|limit| is_dead(end, record.key(), limit))
            })
        };
        let all = self.dash.iter().map(|(_, word)| offset_of(word));
        let dead: Vec<PoolOffset> = all.filter(|offset| is_dead(log.read(*offset))).collect();
        for offset in dead {
            let field = log.read(offset).key().to_vec();
            self.forget(log, &field);
            log.found_superseded(offset);
        }
    }
}

/// Whether a loose record at this position is dead.
fn is_dead(end: End, place: &[u8], limit: &[u8]) -> bool {
    match end {
        End::First => place >= limit,
        End::Last => place <= limit,
    }
}
