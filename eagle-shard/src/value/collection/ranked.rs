//! Ordered collections: sorted insertion into a packed (single-record) one, and rank queries.
//!
//! An entry is an item and its value, such as a member and its score, and so takes 2 packed items.
//! Its *rank key* is 64 bits that sort as it does. A *large* collection has a record per entry, and
//! an *ordered index*: a B+tree by rank key, which reads records only to break ties.
//!
//! A sorted set becomes large at the same sizes as in Redis 7.2.

use std::{cmp::Ordering, ops::ControlFlow};

use eagle_pmem::PoolOffset;

use super::{
    BULK_ITEMS_MIN,
    entries::{CollectionRepr, CollectionView, EntryRef, EntryVisitor},
    longest_item, pack_in_bulk,
};
use crate::{
    keyspace::prefetch::PrefetchIter,
    value::{
        PackedLimits,
        elements::{ElementFetcher, ElementTable, compare_items},
        order::{ElementOrder, decode_score, score_key},
        packed::{self, PackedEditor},
        patch::{PatchBuilder, PatchedView},
        tree::{TreeEntry, TreeProbe},
    },
};

impl PackedLimits {
    /// Whether an entry may be added to this many items that take `bytes`.
    fn allows_ranked(
        &self,
        order: ElementOrder,
        entry: EntryRef<'_>,
        items: usize,
        bytes: usize,
    ) -> bool {
        longest_item(order, entry) <= self.item_bytes_max
            && items + 2 <= self.entries_max.saturating_mul(2).min(packed::ITEMS_MAX)
            && bytes + entry.0.len() + entry.1.len() + 16 <= packed::BYTES_MAX
    }
}

/// An entry in packed form, where zero has no sign, as in Redis unless it has long items.
pub(super) fn packed_entry(
    order: ElementOrder,
    has_long_items: bool,
    entry: EntryRef<'_>,
) -> EntryRef<'_> {
    let is_zero = order == ElementOrder::Score && decode_score(entry.1) == 0.0;
    if is_zero && !has_long_items { (entry.0, &[0]) } else { entry }
}

/// How many of the `len` packed items belong to entries that sort before this one. `old` is the
/// index of the entry that it replaces.
fn insertion_index<'a, I: Iterator<Item = &'a [u8]>>(
    order: ElementOrder,
    items: impl Fn() -> I,
    (len, old): (usize, Option<usize>),
    entry: EntryRef<'_>,
) -> usize {
    let key = order.rank_key(entry.0, entry.1);
    let search_from = |mut index: usize| {
        let mut items = items();
        let mut next = items.nth(index);
        while let Some((item, value)) = next.zip(items.next())
            && (order.rank_key(item, value), item) < (key, entry.0)
        {
            (index, next) = (index + 2, items.next());
        }
        index
    };
    // Most scores grow, and that of a new entry is often a time. Skipping entries is cheaper than
    // decoding them.
    let guess = old.unwrap_or(len).saturating_sub(2);
    Some(search_from(guess)).filter(|index| *index > guess).unwrap_or_else(|| search_from(0))
}

/// Adds entries to a packed collection. Returns false, leaving it in an unspecified state, if it
/// must become large.
pub(super) fn pack<'p>(
    editor: &mut PackedEditor,
    order: ElementOrder,
    limits: &PackedLimits,
    entries: impl Iterator<Item = EntryRef<'p>> + Clone,
) -> bool {
    if entries.clone().count() > limits.entries_max {
        return false;
    }
    if entries.clone().count() >= BULK_ITEMS_MIN {
        return entries.clone().all(|entry| longest_item(order, entry) <= limits.item_bytes_max)
            && pack_in_bulk(editor, (2, order), limits.entries_max, entries);
    }
    for entry in entries {
        let old = editor.packed().find_with_index(entry.0, 2);
        if let Some((_, span)) = old {
            editor.remove(span, 2);
        }
        let packed = editor.packed();
        if !limits.allows_ranked(order, entry, packed.len(), packed.bytes_len()) {
            return false;
        }
        let mut items = packed.items();
        let old = old.map(|old| old.0);
        items.advance(insertion_index(order, || packed.items(), (packed.len(), old), entry));
        let at = items.at();
        editor.splice_items(at, 0, &[entry.0, entry.1]);
    }
    true
}

/// Adds entries to the patch (delta record) of `base`. Returns how many are new, or `None` if a
/// full rewrite is needed.
pub(super) fn patch<'p>(
    builder: &mut PatchBuilder,
    base: &PatchedView<'_>,
    order: ElementOrder,
    limits: &PackedLimits,
    entries: impl Iterator<Item = EntryRef<'p>> + Clone,
) -> Option<usize> {
    if entries.clone().count() > limits.entries_max {
        return None;
    }
    let before = builder.len();
    for entry in entries.map(|entry| packed_entry(order, base.has_long_items(), entry)) {
        let (old, len) = (builder.find(base, entry.0, 2), builder.len());
        let others = if old.is_some() { len - 2 } else { len };
        if !limits.allows_ranked(order, entry, others, base.bytes_len() + builder.bytes_len()) {
            return None;
        }
        let patched = builder.patched(base);
        let number = insertion_index(order, || patched.items(), (len, old), entry);
        match old {
            Some(old) if number == old || number == old + 2 => builder.set_value(old, entry.1),
            Some(old) => {
                builder.splice(old, 2, &[]);
                builder.splice(
                    if number > old { number - 2 } else { number },
                    0,
                    &[entry.0, entry.1],
                );
            }
            None => builder.splice(number, 0, &[entry.0, entry.1]),
        }
        if builder.is_too_large() {
            return None;
        }
    }
    Some((builder.len() - before) / 2)
}

/// A bound of a range in a sorted set or a stream.
#[derive(Clone, Copy, Debug)]
pub enum RankBound<'a> {
    /// Before the entries with this score.
    Score(f64),
    /// After the entries with this score.
    AfterScore(f64),
    /// Before this item, when all scores are equal.
    Item(&'a [u8]),
    /// After this item, when all scores are equal.
    AfterItem(&'a [u8]),
    /// Before this item, when items encode their positions.
    Position(&'a [u8]),
}

impl RankBound<'_> {
    /// Whether the bound is after an entry.
    fn is_after(self, entry: EntryRef<'_>) -> bool {
        match self {
            Self::Position(item) => compare_items(entry.0, item).is_lt(),
            _ => self.is_after_scored(entry.0, decode_score(entry.1)),
        }
    }

    /// Fetches what finding the bound in a large collection reads. Returns whether that is in
    /// memory.
    fn fetch(self, elements: ElementFetcher<'_>) -> bool {
        let compare = |member: &[u8]| match self.is_after_scored(member, 0.0) {
            true => Ordering::Less,
            false => Ordering::Greater,
        };
        match self {
            Self::Score(_) | Self::AfterScore(_) => true,
            Self::Position(key) => elements.rank_of_key(key),
            Self::Item(item) | Self::AfterItem(item) => {
                elements.rank(item_key(elements.table, item), compare).is_some()
            }
        }
    }

    /// Whether the bound is after a member with this score.
    pub(crate) fn is_after_scored(self, member: &[u8], score: f64) -> bool {
        match self {
            Self::Score(bound) => score < bound,
            Self::AfterScore(bound) => score <= bound,
            Self::Item(item) | Self::Position(item) => member < item,
            Self::AfterItem(item) => member <= item,
        }
    }
}

impl<'a> CollectionView<'a> {
    /// The number of entries before a bound.
    #[must_use]
    pub fn count_before(&self, bound: RankBound<'_>) -> usize {
        let CollectionRepr::Large(elements, log) = self.repr() else {
            let mut count = 0;
            self.try_for_each(|entry| {
                if !bound.is_after(entry) {
                    return ControlFlow::Break(());
                }
                count += 1;
                ControlFlow::Continue(())
            });
            return count;
        };
        if self.element_fetcher().is_some_and(|elements| !bound.fetch(elements)) {
            return 0;
        }
        if let RankBound::Position(key) = bound {
            return elements.rank_of_key(log, key);
        }
        let tree = elements.ordered_index();
        let (key, is_before): (u64, &dyn Fn(PoolOffset) -> bool) = match bound {
            RankBound::Score(score) => (score_key(score), &|_| false),
            RankBound::AfterScore(score) => (score_key(score), &|_| true),
            RankBound::Item(item) => {
                (item_key(elements, item), &move |at| log.read_prefix(at).key() < item)
            }
            RankBound::AfterItem(item) => {
                (item_key(elements, item), &move |at| log.read_prefix(at).key() <= item)
            }
            RankBound::Position(item) => (ElementOrder::Position.rank_key(item, &[]), &move |at| {
                log.read_prefix(at).key() < item
            }),
        };
        let compare = |at| if is_before(at) { Ordering::Less } else { Ordering::Greater };
        tree.rank(TreeProbe { key, compare: &compare })
    }

    /// Whether all members of a sorted set have the same score. It reads no element record.
    pub(crate) fn has_equal_scores(&self) -> bool {
        if let CollectionRepr::Large(elements, _) = self.repr() {
            let key_at = |rank| elements.ordered_index().iter_from(rank).next().map(|it| it.key);
            return key_at(0) == key_at(self.len().saturating_sub(1));
        }
        let (mut first, mut last) = (None, None);
        self.for_each(|(_, score)| {
            last = Some(score_key(decode_score(score)));
            first = first.or(last);
        });
        first == last
    }

    /// The key of the element that holds a rank, in a large collection that is all in memory.
    pub(crate) fn resident_key_at(&self, rank: usize) -> Option<&'a [u8]> {
        let CollectionRepr::Large(elements, log) = self.repr() else { return None };
        let tree = (rank < self.len() && !log.has_cold_data()).then(|| elements.ordered_index())?;
        Some(log.read(tree.iter_from_item(rank).1.next()?.offset()).key())
    }

    /// The rank of an item, and its value.
    #[must_use]
    pub fn rank(&self, item: &[u8]) -> Option<(usize, &'a [u8])> {
        let value = self.get(item)?;
        if let CollectionRepr::Large(elements, log) = self.repr() {
            let key = elements.order().rank_key(item, value);
            let compare = |at: PoolOffset| log.read_prefix(at).key().cmp(item);
            return Some((
                elements.ordered_index().rank(TreeProbe { key, compare: &compare }),
                value,
            ));
        }
        let mut rank = 0;
        self.try_for_each(|entry| {
            if entry.0 == item {
                return ControlFlow::Break(());
            }
            rank += 1;
            ControlFlow::Continue(())
        });
        Some((rank, value))
    }

    /// Visits entries in order from this rank, forwards or backwards, until `emit` breaks.
    pub fn for_each_from_rank(
        &self,
        rank: usize,
        is_reverse: bool,
        mut emit: impl FnMut(EntryRef<'_>) -> ControlFlow<()>,
    ) {
        self.visit_from_rank(rank, is_reverse, &mut emit);
    }

    fn visit_from_rank(&self, rank: usize, is_reverse: bool, emit: EntryVisitor<'_>) {
        self.for_each_from_rank_inlined(rank, is_reverse, emit);
    }

    /// As [`Self::for_each_from_rank`], with its own copy of the walk. For the most common replies.
    pub(crate) fn for_each_from_rank_inlined(
        &self,
        rank: usize,
        is_reverse: bool,
        mut emit: impl FnMut(EntryRef<'_>) -> ControlFlow<()>,
    ) {
        if rank >= self.len() {
            return;
        }
        if let Some(elements) = self.element_fetcher() {
            return elements.for_each_from_rank(rank, is_reverse, emit);
        }
        // The caller knows whether it broke off.
        let _ = match self.repr() {
            CollectionRepr::Large(elements, log) if elements.order() == ElementOrder::Position => {
                elements.for_each_from_rank(log, rank, is_reverse, emit)
            }
            CollectionRepr::Large(elements, log) => {
                let tree = elements.ordered_index();
                let emit = |entry: TreeEntry| {
                    let record = log.read(entry.offset());
                    emit((record.key(), record.value()))
                };
                if is_reverse {
                    PrefetchIter::new(log, tree.rev_iter_from(rank), TreeEntry::offset)
                        .try_for_each(emit)
                } else {
                    PrefetchIter::new(log, tree.iter_from(rank), TreeEntry::offset)
                        .try_for_each(emit)
                }
            }
            _ if self.is_integer_list() => {
                return self.visit_integer_list((rank, is_reverse), &mut { emit });
            }
            _ => self.visit_stored((rank, is_reverse), emit),
        };
    }
}

/// For collections that are ordered by position, and have one record for each entry when large.
impl<'a> CollectionView<'a> {
    /// The number of entries up to and including a position. It reads no element.
    #[must_use]
    pub fn count_up_to(&self, position: u64) -> usize {
        let Some(elements) = self.elements() else {
            return self.packed_positions().take_while(|other| *other <= position).count();
        };
        elements.ordered_index().rank(TreeProbe { key: position, compare: &|_| Ordering::Less })
    }

    /// The position of the entry with this rank. It reads no element.
    #[must_use]
    pub fn position_at(&self, rank: usize) -> Option<u64> {
        let Some(elements) = self.elements() else { return self.packed_positions().nth(rank) };
        elements.ordered_index().iter_from(rank).next().map(|entry| entry.key)
    }

    /// The value of the entry with this rank.
    #[must_use]
    pub fn value_at(&self, rank: usize) -> Option<&'a [u8]> {
        let CollectionRepr::Large(elements, log) = self.repr() else {
            return self.packed_entries().nth(rank).map(|(_, value)| value);
        };
        let offset = elements.ordered_index().iter_from(rank).next()?.offset();
        Some(match self.element_fetcher() {
            Some(elements) => elements.fetcher.record(offset)?.value(),
            None => log.read(offset).value(),
        })
    }

    fn packed_positions(&self) -> impl Iterator<Item = u64> {
        self.packed_entries().map(|(item, _)| ElementOrder::Position.rank_key(item, &[]))
    }
}

/// The rank key of an item, if all scores are equal or there are none.
fn item_key(elements: &ElementTable, item: &[u8]) -> u64 {
    match elements.order() {
        ElementOrder::Name => ElementOrder::Name.rank_key(item, &[]),
        _ => elements.ordered_index().iter_from(0).next().map_or(0, |entry| entry.key),
    }
}
