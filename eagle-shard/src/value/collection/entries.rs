//! A read-only view of a collection's entries, for read commands.
//!
//! A collection is *packed* in one record, or *large*, with an *element* record per entry. In a
//! hash with expiring fields, a value may start with an *expiry prefix*, its expiry time. The
//! *ordered index* of a large one is a B+tree, which has the expiring fields by that time.
//!
//! An entry is an item with its value, such as a hash field. For types with only items
//! (`CollectionType::items_per_entry` is 1), values are empty. Packed integers are returned as
//! text, those of a set in ascending order.

use std::{borrow::Cow, cmp::Ordering, collections::BTreeSet, ops::ControlFlow};

use ahash::AHashSet;
use eagle_pmem::{Log, PoolOffset};
use smallvec::SmallVec;

use super::{
    BULK_ITEMS_MIN, IndexedEntries,
    timed::{EXPIRY_PREFIX_BYTES, expiry_key, parse_expiry},
};
use crate::{
    call::UnixMs,
    dash::DashCursor,
    keyspace::prefetch::visit_prefetched,
    search::GraphView,
    value::{
        CollectionType,
        elements::{ElementFetcher, ElementRef, ElementTable, PREFETCH_DISTANCE},
        fetch::ValueFetcher,
        integer,
        node::{self, SequenceEnd},
        order::ElementOrder,
        packed::PackedView,
        patch::PatchedValue,
        tree::TreeProbe,
    },
};

/// How many random picks may hit expired elements before falling back to a scan.
pub(super) const RANDOM_PICKS_MAX: usize = 64;

/// An item and its value.
pub type EntryRef<'a> = (&'a [u8], &'a [u8]);

/// Receives entries until it breaks. A walk has code for each encoding and direction, so a generic
/// visitor would add about half to this crate's code, to save an indirect call per entry.
pub(super) type EntryVisitor<'v> = &'v mut dyn FnMut(EntryRef<'_>) -> ControlFlow<()>;

/// The value of a field, and when it expires.
pub(crate) type FieldValue<'a> = (&'a [u8], Option<UnixMs>);

/// A read-only view of a stored collection.
#[derive(Clone, Copy)]
pub struct CollectionView<'a> {
    items_per_entry: usize,
    order: ElementOrder,
    repr: CollectionRepr<'a>,
    /// For a hash with expiring fields: the time at which it is viewed. Expired fields and the
    /// expiry prefixes are hidden.
    visible_at: Option<UnixMs>,
    /// If set, records that are only on disk are requested, and their entries count as absent.
    fetcher: Option<&'a ValueFetcher<'a>>,
}

#[derive(Clone, Copy)]
pub(super) enum CollectionRepr<'a> {
    /// In one record.
    Packed(PackedView<'a>),
    /// In one record, plus patch records with its recent changes.
    Patched(PatchedValue<'a>),
    /// In one record per entry.
    Large(&'a ElementTable, &'a Log),
}

impl<'a> CollectionView<'a> {
    #[inline]
    pub(crate) const fn packed(type_info: &CollectionType, packed: PackedView<'a>) -> Self {
        Self {
            items_per_entry: type_info.items_per_entry,
            order: type_info.element_order,
            repr: CollectionRepr::Packed(packed),
            visible_at: None,
            fetcher: None,
        }
    }

    #[inline]
    pub(crate) const fn patched(type_info: &CollectionType, patched: PatchedValue<'a>) -> Self {
        Self {
            items_per_entry: type_info.items_per_entry,
            order: type_info.element_order,
            repr: CollectionRepr::Patched(patched),
            visible_at: None,
            fetcher: None,
        }
    }

    #[inline]
    pub(crate) const fn large(
        type_info: &CollectionType,
        elements: &'a ElementTable,
        log: &'a Log,
    ) -> Self {
        Self {
            items_per_entry: type_info.items_per_entry,
            order: type_info.element_order,
            repr: CollectionRepr::Large(elements, log),
            visible_at: None,
            fetcher: None,
        }
    }

    /// The client's view of a hash with expiring fields at `now`.
    pub(crate) fn visible_at(self, now: UnixMs) -> Self {
        Self { visible_at: Some(now), ..self }
    }

    /// The same view for a planner ([`crate::value::fetch`]). It supports lookups by item and
    /// by bound, and iteration in any order or by rank.
    pub(crate) fn with_fetcher(self, fetcher: &'a ValueFetcher<'a>) -> Self {
        Self { fetcher: Some(fetcher), ..self }
    }

    /// The elements of a large collection, if the view has a fetcher.
    #[inline]
    pub(crate) fn element_fetcher(&self) -> Option<ElementFetcher<'a>> {
        let fetcher = self.fetcher?;
        Some(self.elements()?.with_fetcher(fetcher))
    }

    /// The time at which a hash with expiring fields is viewed.
    pub(super) const fn visible_time(&self) -> Option<UnixMs> {
        self.visible_at
    }

    /// Whether an element is not an expired field.
    pub(super) fn is_visible(&self, record: ElementRef<'_>) -> bool {
        self.visible_entry(record).is_some()
    }

    /// The entry of such an element.
    #[inline]
    pub(crate) fn visible_entry<'e>(&self, record: ElementRef<'e>) -> Option<EntryRef<'e>> {
        let value =
            self.visible_value(record.value(), record.tag() == ElementOrder::Expiry.tag())?;
        Some((record.key(), value))
    }

    /// A value without its expiry prefix; `None` if the field has expired.
    #[inline]
    fn visible_value<'v>(&self, value: &'v [u8], has_expiry_prefix: bool) -> Option<&'v [u8]> {
        match self.visible_at {
            Some(now) if has_expiry_prefix => {
                (expiry_key(value) > now.0).then(|| &value[EXPIRY_PREFIX_BYTES..])
            }
            _ => Some(value),
        }
    }

    /// The number of expired, hidden fields. They come first in expiry order.
    pub(crate) fn expired_count(&self) -> usize {
        let Some(now) = self.visible_at else { return 0 };
        match self.repr {
            CollectionRepr::Large(elements, _) => {
                // The position before all fields that expire after `now`.
                let after = TreeProbe { key: now.0 + 1, compare: &|_| Ordering::Greater };
                elements.try_ordered_index().map_or(0, |tree| tree.rank(after))
            }
            _ => self.packed_entries().take_while(|(_, value)| expiry_key(value) <= now.0).count(),
        }
    }

    /// How it is stored.
    #[inline]
    pub(super) const fn repr(&self) -> CollectionRepr<'a> {
        self.repr
    }

    /// The entries of a packed collection that are not integers, in their order.
    pub(super) fn packed_entries(&self) -> Box<dyn Iterator<Item = EntryRef<'a>> + 'a> {
        match self.repr {
            CollectionRepr::Packed(packed) => {
                Box::new(entries(packed.items(), self.items_per_entry))
            }
            CollectionRepr::Patched(patched) => {
                Box::new(entries(patched.view().items(), self.items_per_entry))
            }
            CollectionRepr::Large(..) => Box::new(std::iter::empty()),
        }
    }

    /// The size of a packed collection with its patch, in bytes; 0 for a large one.
    pub(super) fn packed_bytes(&self) -> usize {
        match self.repr {
            CollectionRepr::Packed(packed) => packed.bytes_len(),
            CollectionRepr::Patched(patched) => patched.view().bytes_len(),
            CollectionRepr::Large(..) => 0,
        }
    }

    /// Visits the entries of a packed collection from a rank, forwards or backwards, until `emit`
    /// breaks. `items` are its items.
    fn visit_packed(
        &self,
        items: impl Iterator<Item = &'a [u8]> + Clone,
        (rank, is_reverse): (usize, bool),
        mut emit: impl FnMut(EntryRef<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        // `skip` would test for its first item in each step.
        let mut rest = items.clone();
        if rank > 0 {
            rest.nth(rank * self.items_per_entry - 1);
        }
        let mut rest = entries(rest, self.items_per_entry);
        if !is_reverse {
            return rest.try_for_each(emit);
        }
        // Most callers want one entry.
        rest.next().map_or(ControlFlow::Break(()), &mut emit)?;
        let earlier: SmallVec<EntryRef<'a>, 128> =
            entries(items, self.items_per_entry).take(rank).collect();
        earlier.iter().rev().try_for_each(|entry| emit(*entry))
    }

    /// The element table of a large collection.
    pub(in crate::value) fn elements(&self) -> Option<&'a ElementTable> {
        match self.repr {
            CollectionRepr::Large(elements, _) => Some(elements),
            _ => None,
        }
    }

    /// The graph of its vectors, if it has one with all of them.
    pub(crate) fn graph(&self) -> Option<GraphView<'a>> {
        let CollectionRepr::Large(elements, log) = self.repr else { return None };
        elements.graph.as_ref()?.view(log, self.fetcher)
    }

    /// The record of an item of a large collection, which [`Self::get`] has found.
    pub(crate) fn element_offset(&self, item: &[u8]) -> Option<PoolOffset> {
        let CollectionRepr::Large(elements, log) = self.repr else { return None };
        elements.offset(log, item)
    }

    /// Whether it has one record per entry.
    #[must_use]
    pub const fn is_multi_record(&self) -> bool {
        matches!(self.repr, CollectionRepr::Large(..))
    }

    #[cfg(test)]
    pub(crate) const fn is_patched(&self) -> bool {
        matches!(self.repr, CollectionRepr::Patched(_))
    }

    /// Visits the visible fields of a hash, with their expiry times.
    pub(crate) fn for_each_with_expiry(&self, mut emit: impl FnMut(EntryRef<'_>, Option<UnixMs>)) {
        let mut emit = |(field, value): EntryRef<'_>, has_expiry_prefix| {
            if let Some(visible) = self.visible_value(value, has_expiry_prefix) {
                emit((field, visible), if has_expiry_prefix { parse_expiry(value) } else { None });
            }
        };
        match self.repr {
            CollectionRepr::Large(elements, log) => elements.elements(log).for_each(|record| {
                emit((record.key(), record.value()), record.tag() == ElementOrder::Expiry.tag());
            }),
            CollectionRepr::Packed(_) | CollectionRepr::Patched(_) => {
                self.packed_entries().for_each(|entry| emit(entry, true));
            }
        }
    }

    /// When the next visible field expires.
    pub(crate) fn next_expiry(&self) -> Option<UnixMs> {
        if let CollectionRepr::Large(elements, log) = self.repr
            && let Some(tree) = elements.try_ordered_index()
        {
            let next = tree.iter_from(self.expired_count()).next()?;
            return parse_expiry(log.read(next.offset()).value());
        }
        let mut next = None;
        self.for_each_with_expiry(|_, time| next = next.into_iter().chain(time).min());
        next
    }

    /// Whether any visible field has an expiry.
    pub(crate) fn has_expiries(&self) -> bool {
        let now = self.visible_at.unwrap_or_default();
        let is_later = |value: &[u8]| parse_expiry(value).is_some_and(|time| time > now);
        match self.repr {
            CollectionRepr::Large(elements, log) => elements.elements(log).any(|record| {
                record.tag() == ElementOrder::Expiry.tag() && is_later(record.value())
            }),
            CollectionRepr::Packed(_) | CollectionRepr::Patched(_) => {
                self.packed_entries().any(|(_, value)| is_later(value))
            }
        }
    }

    /// Visits the expiring fields, earliest first, with the expiry prefix on each value, until
    /// `emit` breaks. Packed fields that never expire come last.
    pub(super) fn for_each_by_expiry(&self, mut emit: impl FnMut(EntryRef<'a>) -> ControlFlow<()>) {
        // The caller knows whether it broke off.
        let _ = match self.repr {
            CollectionRepr::Large(elements, log) => {
                elements.try_ordered_index().map_or(ControlFlow::Continue(()), |tree| {
                    let mut records = tree.iter_from(0).map(|ranked| log.read(ranked.offset()));
                    records.try_for_each(|record| emit((record.key(), record.value())))
                })
            }
            CollectionRepr::Packed(_) | CollectionRepr::Patched(_) => {
                self.packed_entries().try_for_each(emit)
            }
        };
    }

    /// How many entries it has.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "an empty collection is none")]
    pub fn len(&self) -> usize {
        // An entry has one item or two, and a division is slow.
        let all = match self.repr {
            CollectionRepr::Packed(packed) => packed.len() >> (self.items_per_entry - 1),
            CollectionRepr::Patched(patched) => patched.item_count() >> (self.items_per_entry - 1),
            CollectionRepr::Large(elements, _) => elements.len(),
        };
        if self.visible_at.is_some() { all - self.expired_count() } else { all }
    }

    /// The value of an item.
    #[inline]
    #[must_use]
    pub fn get(&self, item: &[u8]) -> Option<&'a [u8]> {
        let (value, has_expiry_prefix) = self.find(item)?;
        self.visible_value(value, has_expiry_prefix)
    }

    /// The fields of an entry of a stream, by its key.
    pub(crate) fn stream_entry(&self, key: &[u8]) -> Option<Cow<'a, [u8]>> {
        if let Some(elements) = self.element_fetcher()
            && !elements.fetcher.has_all(|| _ = (elements.field(key), elements.stream_entry(key)))
        {
            return None;
        }
        match self.repr {
            CollectionRepr::Large(elements, log) => elements.stream_entry(log, key),
            _ => self.get(key).map(Cow::Borrowed),
        }
    }

    /// Whether this is a large stream, to which an entry with this key and at most `bytes` can be
    /// appended. Loose entries have to be packed before a long one.
    pub(in crate::value) fn can_append(&self, key: &[u8], bytes: usize) -> bool {
        let CollectionRepr::Large(elements, log) = self.repr else { return false };
        (node::may_be_loose(log, bytes) || elements.loose_count(SequenceEnd::Last) == 0)
            && self.element_fetcher().is_none_or(ElementFetcher::stream_end)
            && elements.is_after_all(log, key)
    }

    /// Whether a stream has an entry with this key.
    pub(crate) fn has_stream_entry(&self, key: &[u8]) -> bool {
        match self.repr {
            CollectionRepr::Large(elements, log) => {
                self.element_fetcher().is_none_or(|elements| elements.stream_entry(key))
                    && elements.find_entry(log, key).1.is_some()
            }
            _ => self.contains(key),
        }
    }

    /// When a field expires. `None` without such a field, `Some(None)` if it never does.
    pub(crate) fn field_expiry(&self, field: &[u8]) -> Option<Option<UnixMs>> {
        self.visible_field(self.find(field)?).map(|field| field.1)
    }

    /// The value and the expiry of a result of [`Self::find`]; `None` if it has expired.
    #[inline]
    fn visible_field(
        &self,
        (value, has_expiry_prefix): (&'a [u8], bool),
    ) -> Option<FieldValue<'a>> {
        let has_expiry = has_expiry_prefix && self.visible_at.is_some();
        Some((
            self.visible_value(value, has_expiry_prefix)?,
            has_expiry.then(|| parse_expiry(value)).flatten(),
        ))
    }

    /// The stored value of an item, and whether it may have an expiry prefix.
    #[inline]
    fn find(&self, item: &[u8]) -> Option<(&'a [u8], bool)> {
        let value = match self.repr {
            CollectionRepr::Packed(packed) => {
                let span = packed.find(item, self.items_per_entry)?;
                Some(if self.items_per_entry > 1 {
                    packed.item(packed.next_span(span))
                } else {
                    &[]
                })
            }
            CollectionRepr::Patched(patched) => {
                let (_, after) = patched.find(item, self.items_per_entry)?;
                if self.items_per_entry > 1 { after } else { Some(&[][..]) }
            }
            CollectionRepr::Large(elements, log) => {
                let record = match self.fetcher {
                    None => elements.get(log, item)?,
                    Some(fetcher) => elements.with_fetcher(fetcher).field(item)?,
                };
                let value = if self.items_per_entry > 1 { record.value() } else { &[] };
                return Some((value, record.tag() == ElementOrder::Expiry.tag()));
            }
        };
        Some((value?, true))
    }

    /// Whether it has an item.
    #[inline]
    #[must_use]
    pub fn contains(&self, item: &[u8]) -> bool {
        self.get(item).is_some()
    }

    /// Visits the values of these items in order, until `emit` breaks.
    pub fn get_each<'f>(
        &self,
        items: impl Iterator<Item = &'f [u8]> + Clone,
        mut emit: impl FnMut(Option<&'a [u8]>) -> ControlFlow<()>,
    ) {
        self.get_each_with_expiry(items, |field| emit(field.map(|field| field.0)));
    }

    /// The same with their expiry times.
    pub(crate) fn get_each_with_expiry<'f>(
        &self,
        items: impl Iterator<Item = &'f [u8]> + Clone,
        mut emit: impl FnMut(Option<FieldValue<'a>>) -> ControlFlow<()>,
    ) {
        let is_bulk = !self.is_multi_record()
            && !self.has_integers()
            && items.clone().nth(BULK_ITEMS_MIN - 1).is_some();
        let indexed = is_bulk.then(|| {
            let mut indexed = IndexedEntries::new(Self { visible_at: None, ..*self }.len());
            self.packed_entries().for_each(|entry| indexed.insert(entry));
            indexed
        });
        let mut ahead = items.clone();
        for (nth, item) in items.enumerate() {
            if let CollectionRepr::Large(elements, log) = self.repr
                && nth % PREFETCH_DISTANCE == 0
            {
                elements.prefetch(log, &mut ahead);
            }
            let found = match &indexed {
                Some(indexed) => indexed.get(item).map(|value| (value, true)),
                None => self.find(item),
            };
            if emit(found.and_then(|found| self.visible_field(found))).is_break() {
                return;
            }
        }
    }

    /// As [`ElementTable::get_for_update`], for entries that have values and no expiry.
    #[inline]
    pub(crate) fn get_for_update<const LEN: usize>(
        &self,
        (items, value_bytes): (&[[u8; LEN]], usize),
        mut emit: impl FnMut(&[u8; LEN], Option<&'a [u8]>),
    ) {
        match self.repr {
            CollectionRepr::Large(elements, log) if self.fetcher.is_none() => {
                elements.get_for_update(log, (items, value_bytes), emit);
            }
            _ => items.iter().for_each(|item| emit(item, self.get(item))),
        }
    }

    /// Whether the items are packed as integers.
    pub(super) fn has_integers(&self) -> bool {
        match self.repr {
            CollectionRepr::Packed(packed) => packed.has_integers(),
            CollectionRepr::Patched(patched) => patched.has_integers(),
            CollectionRepr::Large(..) => false,
        }
    }

    /// Whether it is a packed list of integers.
    #[inline]
    pub(super) fn is_integer_list(&self) -> bool {
        self.order == ElementOrder::Position && self.has_integers()
    }

    /// Visits the stored entries of a packed collection from a rank, forwards or backwards.
    pub(super) fn visit_stored(
        &self,
        from: (usize, bool),
        emit: impl FnMut(EntryRef<'_>) -> ControlFlow<()>,
    ) -> ControlFlow<()> {
        match self.repr {
            CollectionRepr::Packed(packed) => self.visit_packed(packed.items(), from, emit),
            CollectionRepr::Patched(patched) => {
                self.visit_packed(patched.view().items(), from, emit)
            }
            CollectionRepr::Large(..) => ControlFlow::Continue(()),
        }
    }

    /// The same with the texts of a list of integers.
    pub(super) fn visit_integer_list(&self, from: (usize, bool), emit: EntryVisitor<'_>) {
        let mut digits = itoa::Buffer::new();
        let _ = self.visit_stored(from, |(item, _)| {
            emit((digits.format(integer::decode(item)).as_bytes(), &[]))
        });
    }

    /// The items in ascending order, if they are packed as integers.
    pub(crate) fn integers(&self) -> Option<Vec<i64>> {
        match self.repr {
            CollectionRepr::Packed(packed) if packed.has_integers() => {
                Some(integer::sorted(packed.items()))
            }
            CollectionRepr::Patched(patched) if patched.has_integers() => {
                Some(integer::sorted(patched.view().items()))
            }
            _ => None,
        }
    }

    /// Visits all entries; those of a packed collection in their stored order.
    pub fn for_each(&self, mut emit: impl FnMut(EntryRef<'_>)) {
        self.try_for_each(|entry| {
            emit(entry);
            ControlFlow::Continue(())
        });
    }

    /// Like [`Self::for_each`], until `emit` breaks.
    pub fn try_for_each(&self, mut emit: impl FnMut(EntryRef<'_>) -> ControlFlow<()>) {
        self.visit_all(&mut emit);
    }

    fn visit_all(&self, emit: EntryVisitor<'_>) {
        self.try_for_each_inlined(emit);
    }

    /// As [`Self::try_for_each`], with its own copy of the walk. For the most common replies.
    pub(crate) fn try_for_each_inlined(
        &self,
        mut emit: impl FnMut(EntryRef<'_>) -> ControlFlow<()>,
    ) {
        if self.element_fetcher().is_some_and(|elements| !elements.all()) {
            return;
        }
        if self.is_integer_list() {
            return self.visit_integer_list((0, false), &mut { emit });
        }
        let mut emit = |(item, value): EntryRef<'_>, has_expiry_prefix| match self
            .visible_value(value, has_expiry_prefix)
        {
            Some(value) => emit((item, value)),
            None => ControlFlow::Continue(()),
        };
        // The caller knows whether it broke off.
        if let Some(integers) = self.integers() {
            let mut digits = itoa::Buffer::new();
            let _ = integers
                .into_iter()
                .try_for_each(|integer| emit((digits.format(integer).as_bytes(), &[]), false));
            return;
        }
        let _ = match self.repr {
            CollectionRepr::Packed(packed) => entries(packed.items(), self.items_per_entry)
                .try_for_each(|entry| emit(entry, true)),
            CollectionRepr::Patched(patched) => {
                entries(patched.view().items(), self.items_per_entry)
                    .try_for_each(|entry| emit(entry, true))
            }
            CollectionRepr::Large(elements, log) if elements.order() == ElementOrder::Position => {
                // Forwards; list items have no expiry prefix.
                elements.for_each_from_rank(log, 0, false, |entry| emit(entry, false))
            }
            CollectionRepr::Large(elements, log) if log.reads_from_disk() => {
                elements.elements(log).try_for_each(|record| {
                    emit((record.key(), record.value()), record.tag() == ElementOrder::Expiry.tag())
                })
            }
            CollectionRepr::Large(elements, log) => {
                visit_prefetched(log, elements.field_index(), |entry| {
                    let record = ElementRef::read(log, entry);
                    emit((record.key(), record.value()), record.tag() == ElementOrder::Expiry.tag())
                })
            }
        };
    }

    /// Continues a scan: visits all entries of a packed collection, or one bucket of a large one,
    /// and returns the next cursor.
    pub fn scan(&self, cursor: DashCursor, mut emit: impl FnMut(EntryRef<'_>)) -> DashCursor {
        match self.repr {
            CollectionRepr::Packed(_) | CollectionRepr::Patched(_) => {
                self.for_each(emit);
                DashCursor::START
            }
            CollectionRepr::Large(elements, log) => elements.scan(log, cursor, |record| {
                if let Some(value) =
                    self.visible_value(record.value(), record.tag() == ElementOrder::Expiry.tag())
                {
                    emit((record.key(), value));
                }
            }),
        }
    }

    /// Whether [`Self::scan`] needs no disk.
    pub(crate) fn is_bucket_in_memory(&self, cursor: DashCursor) -> bool {
        let CollectionRepr::Large(elements, log) = self.repr else { return true };
        crate::value::fetch::is_bucket_in_memory(log, elements.field_index(), cursor)
    }

    /// A generator for the picks of a command in a large collection. Its planner gets the same.
    pub(crate) fn fork_rng(&self) -> Option<fastrand::Rng> {
        let state = &self.elements()?.random_state;
        let mut rng = fastrand::Rng::with_seed(state.get());
        let fork = rng.fork();
        if self.fetcher.is_none() {
            state.set(rng.get_seed());
        }
        Some(fork)
    }

    /// Passes a random entry, chosen about uniformly, to `emit`.
    pub fn random<T>(&self, rng: &mut fastrand::Rng, emit: impl FnOnce(EntryRef<'_>) -> T) -> T {
        let entry = self.random_entry(rng);
        if self.has_integers() {
            return emit((itoa::Buffer::new().format(integer::decode(entry.0)).as_bytes(), &[]));
        }
        emit(entry)
    }

    /// A random entry in its stored encoding.
    fn random_entry(&self, rng: &mut fastrand::Rng) -> EntryRef<'a> {
        let per_entry = self.items_per_entry;
        let mut skipped = || (self.expired_count() + rng.usize(..self.len())) * per_entry;
        let entry = match self.repr {
            CollectionRepr::Packed(packed) => {
                entries(packed.items().skip(skipped()), per_entry).next()
            }
            CollectionRepr::Patched(patched) => {
                entries(patched.view().items().skip(skipped()), per_entry).next()
            }
            CollectionRepr::Large(elements, log) => return self.random_element(elements, log),
        };
        let (item, value) = entry.expect("a collection has entries");
        (item, self.visible_value(value, true).expect("expired ones are the first"))
    }

    fn random_element(&self, elements: &'a ElementTable, log: &'a Log) -> EntryRef<'a> {
        let visible = |record: ElementRef<'a>| {
            let value =
                self.visible_value(record.value(), record.tag() == ElementOrder::Expiry.tag())?;
            Some((record.key(), value))
        };
        // Most fields may have expired and not been removed by background work yet.
        let picked = (0..RANDOM_PICKS_MAX).find_map(|_| visible(elements.random(log)));
        picked
            .or_else(|| elements.elements(log).find_map(visible))
            .expect("a collection has entries")
    }

    /// Visits up to `count` distinct random entries, until `emit` breaks.
    pub fn sample(
        &self,
        count: usize,
        rng: &mut fastrand::Rng,
        mut emit: impl FnMut(EntryRef<'_>) -> ControlFlow<()>,
    ) {
        let len = self.len();
        if self.is_multi_record() && count < len / 3 {
            if let CollectionRepr::Large(elements, log) = self.repr
                && self.visible_at.is_none()
            {
                return elements.sample(log, count, |it| emit((it.key(), it.value())));
            }
            let mut seen = AHashSet::with_capacity(count);
            while seen.len() < count {
                let entry = self.random_entry(rng);
                if seen.insert(entry.0) && emit(entry).is_break() {
                    return;
                }
            }
            return;
        }
        if self.has_integers() && count < len / 3 {
            // A walk would sort and print all of them.
            let mut ranks = BTreeSet::new();
            while ranks.len() < count {
                ranks.insert(rng.usize(..len));
            }
            let (mut rest, mut next) = (self.packed_entries(), 0);
            let picked = ranks.into_iter().filter_map(|rank| {
                rest.nth(rank - std::mem::replace(&mut next, rank + 1)).map(|entry| entry.0)
            });
            let _ = integer::sorted(picked).into_iter().try_for_each(|integer| {
                emit((itoa::Buffer::new().format(integer).as_bytes(), &[]))
            });
            return;
        }
        // Selection sampling: each entry is taken with probability wanted / remaining.
        let (mut wanted, mut left) = (count.min(len), len);
        self.try_for_each(|entry| {
            if rng.usize(..left) < wanted {
                emit(entry)?;
                wanted -= 1;
            }
            left -= 1;
            if wanted > 0 { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
    }
}

/// Groups packed items into entries.
pub(super) fn entries<'a>(
    items: impl Iterator<Item = &'a [u8]>,
    items_per_entry: usize,
) -> impl Iterator<Item = EntryRef<'a>> {
    PackedEntries { items, has_values: items_per_entry > 1 }
}

/// See [`entries`].
struct PackedEntries<I> {
    items: I,
    has_values: bool,
}

impl<'a, I: Iterator<Item = &'a [u8]>> Iterator for PackedEntries<I> {
    type Item = EntryRef<'a>;

    #[inline(always)]
    fn next(&mut self) -> Option<EntryRef<'a>> {
        let item = self.items.next()?;
        Some((item, if self.has_values { self.items.next()? } else { &[] }))
    }
}
