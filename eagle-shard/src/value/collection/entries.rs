//! A read-only view of a collection's entries, for read commands.
//!
//! An entry is an item with its value, such as a hash field. For types with only items
//! (`Shape::step` is 1), values are empty. Packed integers are returned as text, in ascending
//! order.

use std::{borrow::Cow, cmp::Ordering, collections::HashSet, ops::ControlFlow};

use eagle_pmem::{Log, Record};

use super::timed::{TIME_LEN, time_key, time_of};
use crate::{
    call::UnixMs,
    dash::Cursor,
    value::{
        Shape,
        elements::{Elements, PREFETCHED},
        integer,
        order::Order,
        packed::Packed,
        patch::Patched,
        tree::Spot,
    },
};

/// How many random picks may hit expired elements before falling back to a scan.
const PICKS_MAX: usize = 64;

/// An item and its value.
pub type Entry<'a> = (&'a [u8], &'a [u8]);

/// A read-only view of a stored collection.
#[derive(Clone, Copy)]
pub struct Entries<'a> {
    step: usize,
    place: Lies<'a>,
    /// For a hash with expiring fields: the time at which it is viewed. Expired fields and the
    /// expiry prefixes are hidden.
    shown_at: Option<UnixMs>,
}

#[derive(Clone, Copy)]
pub(super) enum Lies<'a> {
    /// In one record.
    Packed(Packed<'a>),
    /// In one record and a patch.
    Patched(Patched<'a>),
    /// In one record per entry.
    Large(&'a Elements, &'a Log),
}

impl<'a> Entries<'a> {
    #[inline]
    pub(crate) const fn packed(shape: &Shape, packed: Packed<'a>) -> Self {
        Self { step: shape.step, place: Lies::Packed(packed), shown_at: None }
    }

    #[inline]
    pub(crate) const fn patched(shape: &Shape, patched: Patched<'a>) -> Self {
        Self { step: shape.step, place: Lies::Patched(patched), shown_at: None }
    }

    #[inline]
    pub(crate) const fn large(shape: &Shape, elements: &'a Elements, log: &'a Log) -> Self {
        Self { step: shape.step, place: Lies::Large(elements, log), shown_at: None }
    }

    /// The client's view of a hash with expiring fields at `now`.
    pub(crate) fn shown_at(self, now: UnixMs) -> Self {
        Self { shown_at: Some(now), ..self }
    }

    /// A value without its expiry prefix; `None` if the field has expired.
    #[inline]
    fn shown<'v>(&self, value: &'v [u8], has_time: bool) -> Option<&'v [u8]> {
        match self.shown_at {
            Some(now) if has_time => (time_key(value) > now.0).then(|| &value[TIME_LEN..]),
            _ => Some(value),
        }
    }

    /// The number of expired, hidden fields. They come first in expiry order.
    pub(super) fn expired(&self) -> usize {
        let Some(now) = self.shown_at else { return 0 };
        match self.place {
            Lies::Large(elements, _) => {
                let behind = Spot { key: now.0 + 1, compare: &|_| Ordering::Greater };
                elements.ordered().map_or(0, |tree| tree.rank(behind))
            }
            _ => self.packed_entries().take_while(|(_, value)| time_key(value) <= now.0).count(),
        }
    }

    /// How it is stored.
    #[inline]
    pub(super) const fn place(&self) -> Lies<'a> {
        self.place
    }

    /// The entries of a packed collection that are not integers, in their order.
    pub(super) fn packed_entries(&self) -> Box<dyn Iterator<Item = Entry<'a>> + 'a> {
        match self.place {
            Lies::Packed(packed) => Box::new(entries(packed.items(), self.step)),
            Lies::Patched(patched) => Box::new(entries(patched.items(), self.step)),
            Lies::Large(..) => Box::new(std::iter::empty()),
        }
    }

    /// Whether it has one record per entry.
    #[must_use]
    pub const fn is_large(&self) -> bool {
        matches!(self.place, Lies::Large(..))
    }

    #[cfg(test)]
    pub(crate) const fn is_patched(&self) -> bool {
        matches!(self.place, Lies::Patched(_))
    }

    /// Visits the visible fields of a hash, with their expiry times.
    pub(crate) fn for_each_timed(&self, mut emit: impl FnMut(Entry<'_>, Option<UnixMs>)) {
        let mut emit = |(field, value): Entry<'_>, has_time| {
            if let Some(shown) = self.shown(value, has_time) {
                emit((field, shown), if has_time { time_of(value) } else { None });
            }
        };
        match self.place {
            Lies::Large(elements, log) => elements.records(log).for_each(|record| {
                emit((record.key(), record.value()), record.tag() == Order::Time.tag());
            }),
            Lies::Packed(_) | Lies::Patched(_) => {
                self.packed_entries().for_each(|entry| emit(entry, true));
            }
        }
    }

    /// Whether any visible field has an expiry.
    pub(crate) fn has_times(&self) -> bool {
        let now = self.shown_at.unwrap_or_default();
        let is_later = |value: &[u8]| time_of(value).is_some_and(|time| time > now);
        match self.place {
            Lies::Large(elements, log) => elements
                .records(log)
                .any(|record| record.tag() == Order::Time.tag() && is_later(record.value())),
            Lies::Packed(_) | Lies::Patched(_) => {
                self.packed_entries().any(|(_, value)| is_later(value))
            }
        }
    }

    /// Visits the expiring fields, earliest first, with the expiry prefix on each value, until
    /// `emit` breaks. Packed fields that never expire come last.
    pub(super) fn by_time(&self, mut emit: impl FnMut(Entry<'a>) -> ControlFlow<()>) {
        // The caller knows whether it broke off.
        let _ = match self.place {
            Lies::Large(elements, log) => {
                elements.ordered().map_or(ControlFlow::Continue(()), |tree| {
                    let mut records = tree.from(0).map(|ranked| log.read(ranked.offset()));
                    records.try_for_each(|record| emit((record.key(), record.value())))
                })
            }
            Lies::Packed(_) | Lies::Patched(_) => self.packed_entries().try_for_each(emit),
        };
    }

    /// How many entries it has.
    #[must_use]
    #[expect(clippy::len_without_is_empty, reason = "an empty collection is none")]
    pub fn len(&self) -> usize {
        let all = match self.place {
            Lies::Packed(packed) => packed.len() / self.step,
            Lies::Patched(patched) => patched.len() / self.step,
            Lies::Large(elements, _) => elements.len(),
        };
        all - self.expired()
    }

    /// The value of an item.
    #[inline]
    #[must_use]
    pub fn get(&self, item: &[u8]) -> Option<&'a [u8]> {
        let (value, has_time) = self.find(item)?;
        self.shown(value, has_time)
    }

    /// The fields of an entry of a stream, by its key.
    pub(crate) fn entry(&self, key: &[u8]) -> Option<Cow<'a, [u8]>> {
        match self.place {
            Lies::Large(elements, log) => elements.entry(log, key),
            _ => self.get(key).map(Cow::Borrowed),
        }
    }

    /// Whether a stream has an entry with this key.
    pub(crate) fn has_entry(&self, key: &[u8]) -> bool {
        match self.place {
            Lies::Large(elements, log) => elements.place_of_entry(log, key).1.is_some(),
            _ => self.has(key),
        }
    }

    /// When a field expires. `None` without such a field, `Some(None)` if it never does.
    pub(crate) fn time(&self, field: &[u8]) -> Option<Option<UnixMs>> {
        let (value, has_time) = self.find(field)?;
        self.shown(value, has_time)?;
        Some(if has_time && self.shown_at.is_some() { time_of(value) } else { None })
    }

    /// The stored value of an item, and whether it may have an expiry prefix.
    #[inline]
    fn find(&self, item: &[u8]) -> Option<(&'a [u8], bool)> {
        let value = match self.place {
            Lies::Packed(packed) => {
                let spot = packed.find(item, self.step)?;
                Some(if self.step > 1 { packed.item(packed.behind(spot)) } else { &[] })
            }
            Lies::Patched(patched) => {
                let (_, behind) = patched.find(item, self.step)?;
                if self.step > 1 { behind } else { Some(&[][..]) }
            }
            Lies::Large(elements, log) => {
                let record = elements.get(log, item)?;
                return Some((record.value(), record.tag() == Order::Time.tag()));
            }
        };
        Some((value?, true))
    }

    /// Whether it has an item.
    #[inline]
    #[must_use]
    pub fn has(&self, item: &[u8]) -> bool {
        self.get(item).is_some()
    }

    /// Visits the values of these items in order, until `emit` breaks.
    pub fn get_each<'f>(
        &self,
        items: impl Iterator<Item = &'f [u8]> + Clone,
        mut emit: impl FnMut(Option<&'a [u8]>) -> ControlFlow<()>,
    ) {
        let mut ahead = items.clone();
        for (nth, item) in items.enumerate() {
            if let Lies::Large(elements, log) = self.place
                && nth % PREFETCHED == 0
            {
                elements.prefetch(log, &mut ahead);
            }
            if emit(self.get(item)).is_break() {
                return;
            }
        }
    }

    /// The items, if they are packed as integers.
    fn integers(&self) -> Option<Vec<i64>> {
        match self.place {
            Lies::Packed(packed) if packed.has_integers() => Some(integer::sorted(packed.items())),
            Lies::Patched(patched) if patched.has_integers() => {
                Some(integer::sorted(patched.items()))
            }
            _ => None,
        }
    }

    /// Visits all entries; those of a packed collection in their stored order.
    pub fn for_each(&self, mut emit: impl FnMut(Entry<'_>)) {
        self.try_for_each(|entry| {
            emit(entry);
            ControlFlow::Continue(())
        });
    }

    /// Like [`Self::for_each`], until `emit` breaks.
    pub fn try_for_each(&self, mut emit: impl FnMut(Entry<'_>) -> ControlFlow<()>) {
        let mut emit = |(item, value): Entry<'_>, has_time| match self.shown(value, has_time) {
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
        let _ = match self.place {
            Lies::Packed(packed) => {
                entries(packed.items(), self.step).try_for_each(|entry| emit(entry, true))
            }
            Lies::Patched(patched) => {
                entries(patched.items(), self.step).try_for_each(|entry| emit(entry, true))
            }
            Lies::Large(elements, log) if elements.order() == Order::Place => {
                elements.walk(log, 0, false, |entry| emit(entry, false))
            }
            Lies::Large(elements, log) => elements.records(log).try_for_each(|record| {
                emit((record.key(), record.value()), record.tag() == Order::Time.tag())
            }),
        };
    }

    /// Continues a scan: visits all entries of a packed collection, or one bucket of a large one,
    /// and returns the next cursor.
    pub fn scan(&self, cursor: Cursor, mut emit: impl FnMut(Entry<'_>)) -> Cursor {
        match self.place {
            Lies::Packed(_) | Lies::Patched(_) => {
                self.for_each(emit);
                Cursor::START
            }
            Lies::Large(elements, log) => elements.scan(log, cursor, |record| {
                if let Some(value) = self.shown(record.value(), record.tag() == Order::Time.tag()) {
                    emit((record.key(), value));
                }
            }),
        }
    }

    /// Passes a random entry, chosen about uniformly, to `emit`.
    pub fn random<T>(&self, rng: &mut fastrand::Rng, emit: impl FnOnce(Entry<'_>) -> T) -> T {
        let entry = self.any(rng);
        let has_integers = match self.place {
            Lies::Packed(packed) => packed.has_integers(),
            Lies::Patched(patched) => patched.has_integers(),
            Lies::Large(..) => false,
        };
        if has_integers {
            return emit((itoa::Buffer::new().format(integer::decode(entry.0)).as_bytes(), &[]));
        }
        emit(entry)
    }

    /// A random entry in its stored encoding.
    fn any(&self, rng: &mut fastrand::Rng) -> Entry<'a> {
        if let Lies::Large(elements, log) = self.place {
            return self.any_element(elements, log, rng);
        }
        let (expired, len) = (self.expired(), self.len());
        let entry = self.packed_entries().nth(expired + rng.usize(..len));
        let (item, value) = entry.expect("a collection has entries");
        (item, self.shown(value, true).expect("expired ones are the first"))
    }

    fn any_element(
        &self,
        elements: &'a Elements,
        log: &'a Log,
        rng: &mut fastrand::Rng,
    ) -> Entry<'a> {
        let shown = |record: Record<'a>| {
            let value = self.shown(record.value(), record.tag() == Order::Time.tag())?;
            Some((record.key(), value))
        };
        // Most fields may have expired and not been removed by background work yet.
        let picked = (0..PICKS_MAX).find_map(|_| shown(elements.random(log, rng)));
        picked.or_else(|| elements.records(log).find_map(shown)).expect("a collection has entries")
    }

    /// Visits up to `count` distinct random entries, until `emit` breaks.
    pub fn pick(
        &self,
        count: usize,
        rng: &mut fastrand::Rng,
        mut emit: impl FnMut(Entry<'_>) -> ControlFlow<()>,
    ) {
        let len = self.len();
        if self.is_large() && count < len / 3 {
            let mut seen = HashSet::with_capacity(count);
            while seen.len() < count {
                let entry = self.any(rng);
                if seen.insert(entry.0) && emit(entry).is_break() {
                    return;
                }
            }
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
fn entries<'a>(
    mut items: impl Iterator<Item = &'a [u8]>,
    step: usize,
) -> impl Iterator<Item = Entry<'a>> {
    std::iter::from_fn(move || {
        let item = items.next()?;
        Some((item, if step > 1 { items.next()? } else { &[] }))
    })
}
