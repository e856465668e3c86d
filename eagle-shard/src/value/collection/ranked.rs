//! Ordered collections: sorted insertion into a packed one, and rank queries.
//!
//! From: `zsetAdd` and `zsetTypeCreate` in `t_zset.c` of Redis 7.2, for when a sorted set is large.

use std::{cmp::Ordering, ops::ControlFlow};

use eagle_pmem::PoolOffset;
use smallvec::SmallVec;

use super::{
    entries::{Entries, Entry, Lies},
    timed::TIME_LEN,
};
use crate::value::{
    PackedLimits,
    order::{Order, decode_score, score_key},
    packed::{self, Packed, Packing},
    patch::Patching,
    tree::Spot,
};

impl PackedLimits {
    /// Whether an entry may be added to this many items that take `bytes`.
    fn allow_ranked(&self, order: Order, entry: Entry<'_>, items: usize, bytes: usize) -> bool {
        // The values of the other orders are short.
        let value_len =
            if order == Order::Time { entry.1.len().saturating_sub(TIME_LEN) } else { 0 };
        entry.0.len().max(value_len) <= self.item_bytes_max
            && items + 2 <= self.entries_max.saturating_mul(2).min(packed::ITEMS_MAX)
            && bytes + entry.0.len() + value_len + 16 <= packed::BYTES_MAX
    }
}

/// An entry in packed form, where zero has no sign, as in Redis.
fn packed_entry(order: Order, entry: Entry<'_>) -> Entry<'_> {
    let is_zero = order == Order::Score && decode_score(entry.1) == 0.0;
    if is_zero { (entry.0, &[0]) } else { entry }
}

/// Whether an entry sorts before another.
#[inline]
fn is_before(order: Order, entry: Entry<'_>, other: Entry<'_>) -> bool {
    (order.key(entry.0, entry.1), entry.0) < (order.key(other.0, other.1), other.0)
}

/// Adds entries to a packed collection. Returns false, leaving it in an unspecified state, if it
/// must become large.
pub(super) fn pack<'p>(
    packing: &mut Packing,
    order: Order,
    limits: &PackedLimits,
    entries: impl Iterator<Item = Entry<'p>> + Clone,
) -> bool {
    if entries.clone().count() > limits.entries_max {
        return false;
    }
    for entry in entries.map(|entry| packed_entry(order, entry)) {
        if let Some(spot) = packing.packed().find(entry.0, 2) {
            packing.remove(spot, 2);
        }
        let packed = packing.packed();
        if !limits.allow_ranked(order, entry, packed.len(), packed.bytes_len()) {
            return false;
        }
        let mut items = packed.items();
        let at = loop {
            let at = items.at();
            match (items.next(), items.next()) {
                (Some(item), Some(value)) if is_before(order, (item, value), entry) => {}
                _ => break at,
            }
        };
        packing.insert(at, entry.1);
        packing.insert(at, entry.0);
    }
    true
}

/// Adds entries to a patch of `base`. Returns how many are new, or `None` if a full rewrite is
/// needed.
pub(super) fn patch<'p>(
    patching: &mut Patching,
    base: Packed<'_>,
    order: Order,
    limits: &PackedLimits,
    entries: impl Iterator<Item = Entry<'p>> + Clone,
) -> Option<usize> {
    if entries.clone().count() > limits.entries_max {
        return None;
    }
    let before = patching.patched(base).len();
    for entry in entries.map(|entry| packed_entry(order, entry)) {
        if let Some((number, _)) = patching.patched(base).find(entry.0, 2) {
            patching.splice(base, number, 2, &[]);
        }
        let patched = patching.patched(base);
        if !limits.allow_ranked(
            order,
            entry,
            patched.len(),
            base.bytes_len() + patching.bytes_len(),
        ) {
            return None;
        }
        let (mut items, mut number) = (patched.items(), 0);
        while let (Some(item), Some(value)) = (items.next(), items.next())
            && is_before(order, (item, value), entry)
        {
            number += 2;
        }
        patching.splice(base, number, 0, &[entry.0, entry.1]);
        if patching.is_too_large(base) {
            return None;
        }
    }
    Some((patching.patched(base).len() - before) / 2)
}

/// A bound of a range in a sorted set or a stream.
#[derive(Clone, Copy, Debug)]
pub enum Bound<'a> {
    /// Before the entries with this score.
    Score(f64),
    /// After the entries with this score.
    BehindScore(f64),
    /// Before this item, when all scores are equal.
    Item(&'a [u8]),
    /// After this item, when all scores are equal.
    BehindItem(&'a [u8]),
    /// Before this item, when items encode their positions.
    Place(&'a [u8]),
}

impl Bound<'_> {
    /// Whether the bound is after an entry.
    fn is_behind(self, entry: Entry<'_>) -> bool {
        self.is_behind_scored(entry.0, decode_score(entry.1))
    }

    /// Whether the bound is after a member with this score.
    pub(crate) fn is_behind_scored(self, member: &[u8], score: f64) -> bool {
        match self {
            Self::Score(bound) => score < bound,
            Self::BehindScore(bound) => score <= bound,
            Self::Item(item) | Self::Place(item) => member < item,
            Self::BehindItem(item) => member <= item,
        }
    }
}

impl<'a> Entries<'a> {
    /// The number of entries before a bound.
    #[must_use]
    pub fn count_before(&self, bound: Bound<'_>) -> usize {
        let Lies::Large(elements, log) = self.place() else {
            let mut count = 0;
            self.try_for_each(|entry| {
                if !bound.is_behind(entry) {
                    return ControlFlow::Break(());
                }
                count += 1;
                ControlFlow::Continue(())
            });
            return count;
        };
        if let Bound::Place(key) = bound {
            return elements.place_of_entry(log, key).0;
        }
        let tree = elements.tree();
        let (key, is_before): (u64, &dyn Fn(PoolOffset) -> bool) = match bound {
            Bound::Score(score) => (score_key(score), &|_| false),
            Bound::BehindScore(score) => (score_key(score), &|_| true),
            Bound::Item(item) => {
                (first_key(tree.from(0).next()), &move |at| log.read(at).key() < item)
            }
            Bound::BehindItem(item) => {
                (first_key(tree.from(0).next()), &move |at| log.read(at).key() <= item)
            }
            Bound::Place(item) => {
                (Order::Place.key(item, &[]), &move |at| log.read(at).key() < item)
            }
        };
        let compare = |at| if is_before(at) { Ordering::Less } else { Ordering::Greater };
        tree.rank(Spot { key, compare: &compare })
    }

    /// The rank of an item, and its value.
    #[must_use]
    pub fn rank(&self, item: &[u8]) -> Option<(usize, &'a [u8])> {
        let value = self.get(item)?;
        if let Lies::Large(elements, log) = self.place() {
            let key = elements.order().key(item, value);
            let compare = |at: PoolOffset| log.read(at).key().cmp(item);
            return Some((elements.tree().rank(Spot { key, compare: &compare }), value));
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
    pub fn walk(
        &self,
        rank: usize,
        is_down: bool,
        mut emit: impl FnMut(Entry<'_>) -> ControlFlow<()>,
    ) {
        if rank >= self.len() {
            return;
        }
        // The caller knows whether it broke off.
        let _ = match self.place() {
            Lies::Large(elements, log) if elements.order() == Order::Place => {
                elements.walk(log, rank, is_down, emit)
            }
            Lies::Large(elements, log) => {
                let tree = elements.tree();
                let mut emit = |at| {
                    let record = log.read(at);
                    emit((record.key(), record.value()))
                };
                if is_down {
                    tree.down_from(rank).try_for_each(|ranked| emit(ranked.offset()))
                } else {
                    tree.from(rank).try_for_each(|ranked| emit(ranked.offset()))
                }
            }
            Lies::Packed(_) | Lies::Patched(_) if is_down => {
                let entries: SmallVec<[Entry<'a>; 128]> =
                    self.packed_entries().take(rank + 1).collect();
                entries.into_iter().rev().try_for_each(emit)
            }
            Lies::Packed(_) | Lies::Patched(_) => {
                self.packed_entries().skip(rank).try_for_each(emit)
            }
        };
    }
}

fn first_key(first: Option<crate::value::tree::Ranked>) -> u64 {
    first.map_or(0, |entry| entry.key)
}
