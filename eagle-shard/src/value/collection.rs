//! Collections: a key's entries are packed in one record while they are few and short, and
//! otherwise have a record each.
//!
//! A collection is packed (`packed`: for a hash field, value, field, value, in insertion order; for
//! a set its members, see `members`) until it has more entries, or a longer item, than its
//! [`PackedLimits`] allow. Then it becomes large (`elements`) and stays so, as in Redis. The key's
//! record tells which: that of a large collection has an id.
//!
//! ```text
//!  HSET ─▶ packed, one field, value as long as before ─▶ those bytes, in place where the log allows it
//!       ├▶ packed, above 1 KiB, persistent log        ─▶ a patch with the changes since it was last written whole
//!       ├▶ packed                                     ─▶ changed in a copy, written over the old or as a new record
//!       ├▶ packed, too large now                      ─▶ a record for each entry, then the head in place of the packed one
//!       └▶ large                                      ─▶ a record for each entry given, as one group
//! ```
//!
//! With a persistent log, each change of a packed collection rewrites its record, or above 1 KiB
//! writes a patch (`patch`). Read commands use a view ([`Entries`]). Write commands use a few
//! methods of the shard, which take the result of [`Shard::find`] and the type's descriptor
//! ([`Shape`]).
//!
//! From: `t_hash.c` and `t_set.c` of Redis 7.2, for the conversion thresholds.

use eagle_pmem::{CollectionId, Kind, layout::record_bytes_max};

use super::{
    HASH, PackedLimits, Shape, TIMED_HASH, collection_of,
    elements::{Elements, PREFETCHED, element_bytes_max},
    order::Order,
    packed::{self, Packed, Packing},
    patch::{Patched, Patching},
};
use crate::{
    call::{DbId, Key, UnixMs},
    error::Error,
    keyspace::Found,
    shard::Shard,
};

pub mod entries;
pub mod list;
mod members;
pub mod ranked;
pub(crate) mod timed;

pub use entries::{Entries, Entry};

impl PackedLimits {
    /// Whether a packed collection with `step` items per entry is within these limits and those of
    /// the packed format.
    fn allow(&self, packed: Packed<'_>, step: usize) -> bool {
        self.allow_size(packed.len(), packed.bytes_len(), step)
    }

    /// The same for a collection of this many items and bytes.
    fn allow_size(&self, items: usize, bytes: usize, step: usize) -> bool {
        items <= (self.entries_max.saturating_mul(step)).min(packed::ITEMS_MAX)
            && bytes <= packed::BYTES_MAX
    }

    /// Whether these entries may be packed. As in Redis, too many entries make a collection large
    /// even if some are duplicates.
    fn allow_entries<'p>(&self, mut entries: impl Iterator<Item = Entry<'p>> + Clone) -> bool {
        entries.clone().count() <= self.entries_max
            && entries.all(|(item, value)| self.allow_item(item) && self.allow_item(value))
    }

    /// Whether an item may be packed.
    fn allow_item(&self, item: &[u8]) -> bool {
        item.len() <= self.item_bytes_max.min(packed::BYTES_MAX)
    }
}

impl Shard {
    /// The collection under a key.
    ///
    /// # Errors
    /// The key holds another type.
    #[inline]
    pub fn entries(&self, shape: &'static Shape, found: Found) -> Result<Entries<'_>, Error> {
        if found.form() != shape.form {
            let is_hash = found.form() == TIMED_HASH.form && shape.form == HASH.form;
            return if is_hash {
                self.entries(&TIMED_HASH, found).map(|hash| hash.shown_at(self.field_clock()))
            } else {
                Err(Error::WrongType)
            };
        }
        let record = self.record(found);
        let Some(id) = record.id() else {
            return Ok(Entries::packed(shape, Packed::new(record.value())));
        };
        if record.kind() == Kind::Head {
            return Ok(Entries::large(shape, self.collections.get(id), &self.log));
        }
        let base = Packed::new(record.value());
        Ok(match self.patches.get(&self.log, record) {
            Some(patch) => Entries::patched(shape, Patched::new(base, patch.value())),
            None => Entries::packed(shape, base),
        })
    }

    /// Adds entries to the collection under a key, creating it if needed. Returns how many are new.
    ///
    /// # Errors
    /// Another type, or out of memory. Nothing was changed.
    pub fn put_entries<'p>(
        &mut self,
        shape: &'static Shape,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        entries: impl Iterator<Item = Entry<'p>> + Clone,
    ) -> Result<usize, Error> {
        if let Some(found) = old {
            if Self::is_timed(found) && shape.form == HASH.form {
                // A field that is set again loses its expiry.
                let entries: Vec<_> = entries.map(|(field, value)| (field, value, None)).collect();
                return self.put_timed(db, key, old, &entries);
            }
            check_type(shape, found)?;
            if let Some(id) = collection_of(self.record(found)) {
                self.touch(db, found);
                return self.put_elements(shape, id, entries);
            }
            if self.config.in_place
                && shape.step > 1
                && shape.order == Order::None
                && self.set_value_in_place(shape, found, entries.clone())
            {
                self.touch(db, found);
                return Ok(0);
            }
            if let Some(added) = self.patch_in(shape, db, key, found, entries.clone())? {
                return Ok(added);
            }
        }
        let expiry = old.and_then(|found| self.expiry(found));
        self.pack_in(shape, (db, key), old, (old, expiry), entries)
    }

    /// Stores a collection of these entries under a key, replacing `old` of any type. Returns their
    /// number.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub fn replace_entries<'p>(
        &mut self,
        shape: &'static Shape,
        db: DbId,
        key: Key<'_>,
        old: Option<Found>,
        entries: impl Iterator<Item = Entry<'p>> + Clone,
    ) -> Result<usize, Error> {
        self.pack_in(shape, (db, key), old, (None, None), entries)
    }

    /// Rewrites the collection of `base`, or an empty one, with additional entries under a key,
    /// replacing `old`. Returns how many are new.
    fn pack_in<'p>(
        &mut self,
        shape: &'static Shape,
        (db, key): (DbId, Key<'_>),
        old: Option<Found>,
        (base, expiry): (Option<Found>, Option<UnixMs>),
        entries: impl Iterator<Item = Entry<'p>> + Clone,
    ) -> Result<usize, Error> {
        let mut packing = std::mem::take(&mut self.packing);
        self.begin_packing(&mut packing, base);
        let before = packing.packed().len();
        let added =
            if pack(&mut packing, shape, (shape.limits)(&self.config.packed), entries.clone()) {
                let added = (packing.packed().len() - before) / shape.step;
                if let Some(found) = base
                    && added == 0
                    && shape.step == 1
                {
                    self.packing = packing;
                    self.touch(db, found);
                    return Ok(0);
                }
                self.put_packed(db, key, old, shape.form, &mut packing, expiry).map(|()| added)
            } else {
                self.begin_packing(&mut packing, base);
                self.make_large(shape, (db, key), old, expiry, packing.packed(), entries)
            };
        self.packing = packing;
        added
    }

    /// Removes items and their values from a collection, and the key if none remain. Returns how
    /// many were removed.
    ///
    /// # Errors
    /// Another type, or out of memory: nothing was changed.
    pub fn take_entries<'f>(
        &mut self,
        shape: &'static Shape,
        db: DbId,
        key: Key<'_>,
        found: Found,
        items: impl Iterator<Item = &'f [u8]> + Clone,
    ) -> Result<usize, Error> {
        let shape =
            if Self::is_timed(found) && shape.form == HASH.form { &TIMED_HASH } else { shape };
        check_type(shape, found)?;
        if let Some(id) = collection_of(self.record(found)) {
            self.touch(db, found);
            return Ok(self.take_elements(db, key, found, id, items));
        }
        if let Some(taken) = self.patch_out(shape, db, key, found, items.clone())? {
            return Ok(taken);
        }
        let mut packing = std::mem::take(&mut self.packing);
        self.begin_packing(&mut packing, Some(found));
        let before = packing.packed().len();
        for item in items {
            if let Some(spot) = packing.packed().find(item, shape.step) {
                packing.remove(spot, shape.step);
            }
        }
        let left = packing.packed().len();
        let done = if left == before {
            Ok(())
        } else if left == 0 {
            self.remove(db, key, found);
            Ok(())
        } else {
            let expiry = self.expiry(found);
            self.put_packed(db, key, Some(found), shape.form, &mut packing, expiry)
        };
        self.packing = packing;
        done.map(|()| (before - left) / shape.step)
    }

    /// The most that adding or removing one item may append. A packed collection may be rewritten
    /// or become large.
    pub(crate) fn change_bytes_max(
        &self,
        shape: &'static Shape,
        key: Key<'_>,
        old: Option<Found>,
        item: &[u8],
    ) -> usize {
        let mut bytes = 2 * record_bytes_max(key.bytes.len(), 0) + 2 * element_bytes_max(item, &[]);
        match old.and_then(|found| self.entries(shape, found).ok()) {
            Some(entries) if entries.is_large() => bytes,
            Some(entries) => {
                entries.for_each(|(item, value)| bytes += element_bytes_max(item, value));
                bytes
            }
            None => bytes,
        }
    }

    /// Adds entries with a patch. Returns how many are new, or `None`, with nothing changed, if a
    /// full rewrite is needed.
    fn patch_in<'p>(
        &mut self,
        shape: &'static Shape,
        db: DbId,
        key: Key<'_>,
        found: Found,
        entries: impl Iterator<Item = Entry<'p>> + Clone,
    ) -> Result<Option<usize>, Error> {
        let limits = *(shape.limits)(&self.config.packed);
        let mut patching = std::mem::take(&mut self.patching);
        let added = self.begin_patch(found, &mut patching).and_then(|base| match shape.step {
            _ if shape.order != Order::None => {
                ranked::patch(&mut patching, base, shape.order, &limits, entries)
            }
            1 => members::patch(&mut patching, base, &limits, entries.map(|(member, _)| member)),
            _ => patch(&mut patching, base, &limits, entries),
        });
        let done = match added {
            Some(0) if shape.step == 1 => {
                self.touch(db, found);
                Ok(true)
            }
            Some(_) => self.put_patch(db, key, found, &mut patching, Self::make_room),
            None => Ok(false),
        };
        self.patching = patching;
        Ok(if done? { added } else { None })
    }

    /// Removes items with a patch. Returns how many were removed, or `None`, with nothing changed,
    /// if a full rewrite is needed.
    fn patch_out<'f>(
        &mut self,
        shape: &'static Shape,
        db: DbId,
        key: Key<'_>,
        found: Found,
        items: impl Iterator<Item = &'f [u8]>,
    ) -> Result<Option<usize>, Error> {
        let mut patching = std::mem::take(&mut self.patching);
        let counts = self.begin_patch(found, &mut patching).and_then(|base| {
            let before = patching.patched(base).len();
            for item in items {
                if let Some((number, _)) = patching.patched(base).find(item, shape.step) {
                    patching.splice(base, number, shape.step, &[]);
                }
                if patching.is_too_large(base) {
                    return None;
                }
            }
            let left = patching.patched(base).len();
            Some(((before - left) / shape.step, left))
        });
        let done = match counts {
            None => Ok(false),
            Some((0, _)) => Ok(true),
            Some((_, 0)) => {
                self.remove(db, key, found);
                Ok(true)
            }
            // It takes less space in the end.
            Some(_) => self.put_patch(db, key, found, &mut patching, Self::make_privileged_room),
        };
        self.patching = patching;
        Ok(if done? { counts.map(|counts| counts.0) } else { None })
    }

    /// Overwrites a value in place, if `entries` is a single existing item, the length is
    /// unchanged, and the log allows it.
    fn set_value_in_place<'p>(
        &mut self,
        shape: &'static Shape,
        found: Found,
        mut entries: impl Iterator<Item = Entry<'p>>,
    ) -> bool {
        let (Some((item, value)), None) = (entries.next(), entries.next()) else {
            return false;
        };
        let limits = (shape.limits)(&self.config.packed);
        let packed = Packed::new(self.record(found).value());
        let Some(spot) = packed.find(item, shape.step).map(|spot| packed.behind(spot)) else {
            return false;
        };
        let stays = spot.bytes().len() == value.len()
            && limits.allow_item(value)
            && limits.allow(packed, shape.step);
        stays
            && self
                .log
                .change_value(found.offset(), |bytes| bytes[spot.bytes()].copy_from_slice(value))
    }

    /// Converts a collection to the large form: writes `packed` and then `entries` as elements, and
    /// a head record that replaces `old`. Returns how many are new.
    fn make_large<'p>(
        &mut self,
        shape: &'static Shape,
        (db, key): (DbId, Key<'_>),
        old: Option<Found>,
        expiry: Option<UnixMs>,
        packed: Packed<'_>,
        entries: impl Iterator<Item = Entry<'p>> + Clone,
    ) -> Result<usize, Error> {
        let before = Entries::packed(shape, packed);
        let mut others = record_bytes_max(key.bytes.len(), 0);
        before.for_each(|(item, value)| others += element_bytes_max(item, value));
        let bytes = others + elements_bytes(entries.clone());
        let sizes = entries.clone().map(|(item, value)| element_bytes_max(item, value));
        let (moved, _) = self.make_room_for_each(bytes, sizes.chain([others]))?;
        let old = if moved { old.map(|_| self.find_again(db, key)) } else { old };
        let id = self.new_collection(shape.order);
        let log = &mut self.log;
        let added = self.collections.change(id, |elements| {
            before.for_each(|(item, value)| {
                elements.put(log, item, value);
            });
            entries.filter(|(item, value)| elements.put(log, item, value)).count()
        });
        self.put_collection_head(db, key, old, shape.form, id, expiry);
        Ok(added)
    }

    fn put_elements<'p>(
        &mut self,
        shape: &Shape,
        id: CollectionId,
        entries: impl Iterator<Item = Entry<'p>> + Clone,
    ) -> Result<usize, Error> {
        let bytes = elements_bytes(entries.clone());
        let sizes = entries.clone().map(|(item, value)| element_bytes_max(item, value));
        let (_, lie) = self.make_room_for_each(bytes, sizes)?;
        lie.begin_group(&mut self.log, bytes);
        if shape.order == Order::Time {
            self.collections.change(id, Elements::begin_times);
        }
        let log = &mut self.log;
        let put = if shape.step == 1 { Elements::add } else { Elements::put };
        let added = self.collections.change(id, |elements| {
            let (mut ahead, mut added) = (entries.clone().map(|entry| entry.0), 0);
            for (nth, (item, value)) in entries.enumerate() {
                if nth % PREFETCHED == 0 {
                    elements.prefetch(log, &mut ahead);
                }
                added += usize::from(put(elements, log, item, value));
            }
            added
        });
        self.log.end_group();
        Ok(added)
    }

    /// Removes elements. Space for the tombstones was reserved before the command started.
    fn take_elements<'f>(
        &mut self,
        db: DbId,
        key: Key<'_>,
        found: Found,
        id: CollectionId,
        items: impl Iterator<Item = &'f [u8]> + Clone,
    ) -> usize {
        let tombstones = tombstones_bytes_max(items.clone());
        self.log.begin_group(tombstones + record_bytes_max(key.bytes.len(), 0));
        let log = &mut self.log;
        let (taken, left) = self.collections.change(id, |elements| {
            let (mut ahead, mut taken) = (items.clone(), 0);
            for (nth, item) in items.enumerate() {
                if nth % PREFETCHED == 0 {
                    elements.prefetch(log, &mut ahead);
                }
                taken += usize::from(elements.remove(log, item));
            }
            (taken, elements.len())
        });
        if left == 0 {
            self.remove(db, key, found);
        }
        self.log.end_group();
        taken
    }
}

#[inline]
fn check_type(shape: &Shape, found: Found) -> Result<(), Error> {
    if found.form() == shape.form { Ok(()) } else { Err(Error::WrongType) }
}

/// Adds `entries` to a packed collection. Returns false, leaving it in an unspecified state, if it
/// must become large.
fn pack<'p>(
    packing: &mut Packing,
    shape: &Shape,
    limits: &PackedLimits,
    entries: impl Iterator<Item = Entry<'p>> + Clone,
) -> bool {
    if shape.step == 1 {
        return members::pack(packing, limits, entries.map(|(member, _)| member));
    }
    if shape.order != Order::None {
        return ranked::pack(packing, shape.order, limits, entries);
    }
    if !limits.allow_entries(entries.clone()) {
        return false;
    }
    for (item, value) in entries {
        match packing.packed().find(item, shape.step) {
            Some(spot) => packing.replace(packing.packed().behind(spot), value),
            None if packing.packed().len() + shape.step > packed::ITEMS_MAX => return false,
            None => [item, value].iter().for_each(|item| packing.push(item)),
        }
    }
    limits.allow(packing.packed(), shape.step)
}

/// Adds `entries` to a patch of `base`. Returns how many are new, or `None` if a full rewrite is
/// needed.
fn patch<'p>(
    patching: &mut Patching,
    base: Packed<'_>,
    limits: &PackedLimits,
    entries: impl Iterator<Item = Entry<'p>> + Clone,
) -> Option<usize> {
    if !limits.allow_entries(entries.clone()) {
        return None;
    }
    let before = patching.patched(base).len();
    for (item, value) in entries {
        let patched = patching.patched(base);
        match (patched.find(item, 2), patched.len()) {
            (Some((number, _)), _) => patching.splice(base, number + 1, 1, &[value]),
            (None, len) if len + 2 <= packed::ITEMS_MAX => {
                patching.splice(base, len, 0, &[item, value]);
            }
            _ => return None,
        }
        if patching.is_too_large(base) {
            return None;
        }
    }
    let len = patching.patched(base).len();
    let is_allowed = limits.allow_size(len, base.bytes_len() + patching.bytes_len(), 2);
    is_allowed.then_some((len - before) / 2)
}

/// Maximum size of the tombstones for these items.
pub(crate) fn tombstones_bytes_max<'f>(items: impl Iterator<Item = &'f [u8]>) -> usize {
    items.map(|item| record_bytes_max(item.len(), 0)).sum()
}

fn elements_bytes<'p>(entries: impl Iterator<Item = Entry<'p>>) -> usize {
    entries.map(|(item, value)| element_bytes_max(item, value)).sum()
}

#[cfg(test)]
mod tests;
