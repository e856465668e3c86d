//! A collection: entries of one key, packed in one record while they are few and short, else a
//! record each.
//!
//! A collection is packed (`packed`: of a hash field, value, field, value, in the order in which
//! fields came; of a set its members, see `members`) until it has more entries, or a longer item,
//! than its [`PackedLimits`] say; then it is large (`elements`) and stays so, as in Redis. The
//! record tells which of the two: a large collection's carries an id.
//!
//! ```text
//!  HSET ─▶ packed, one field, value as long as before ─▶ those bytes, in place where the log allows it
//!       ├▶ packed, above 1 KiB, on a medium           ─▶ a patch with what changed since it was last written whole
//!       ├▶ packed                                     ─▶ changed in a copy, written over the old or as a new record
//!       ├▶ packed, too large now                      ─▶ a record for each entry, then the head in place of the packed one
//!       └▶ large                                      ─▶ a record for each entry given, as one group
//! ```
//!
//! Where the log is replayed each change of a packed collection writes its record anew, or above 1
//! KiB a patch (`patch`). Commands that read have a view ([`Entries`]); those that change have a
//! few verbs on the shard, which take what [`Shard::find`] gave. Each is told the type by its row
//! ([`Shape`]).
//!
//! From: `t_hash.c` and `t_set.c` of Redis 7.2, for what becomes large when.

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
    /// Whether a packed collection of `step` items an entry is within them, and within what can be
    /// packed at all.
    fn allow(&self, packed: Packed<'_>, step: usize) -> bool {
        self.allow_size(packed.len(), packed.bytes_len(), step)
    }

    /// The same for one of so many items and bytes.
    fn allow_size(&self, items: usize, bytes: usize, step: usize) -> bool {
        items <= (self.entries_max.saturating_mul(step)).min(packed::ITEMS_MAX)
            && bytes <= packed::BYTES_MAX
    }

    /// Whether these entries may be packed. As many as make a collection large are not, even if
    /// some come twice among them, as in Redis.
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

    /// Puts entries into the collection under a key, which begins empty where there is none.
    /// Returns how many are new.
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
                // A field that is set anew does not expire.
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

    /// Puts a collection of these entries under a key, in place of `old`, whatever that is. Returns
    /// how many there are.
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

    /// Writes the collection that `base` has, or an empty one, whole with further entries under a
    /// key, in place of `old`. Returns how many are new.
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

    /// Takes items with their values out of the collection under a key, and the key with the last
    /// of them. Returns how many there were.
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

    /// What putting or taking one item may append at most: a packed collection may be written
    /// whole, or become large.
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

    /// Puts entries by a patch. Returns how many are new, or `None`, and nothing was changed, if
    /// all is to be written.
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

    /// Takes items out by a patch. Returns how many there were, or `None`, and nothing was changed,
    /// if all is to be written.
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
            // It takes less room in the end.
            Some(_) => self.put_patch(db, key, found, &mut patching, Self::make_privileged_room),
        };
        self.patching = patching;
        Ok(if done? { counts.map(|counts| counts.0) } else { None })
    }

    /// Gives the only item of `entries` another value where the old one lies, if the collection has
    /// it, its value stays as long, and the log allows it.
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

    /// Makes a collection large: writes what was `packed` and then `entries` as elements, and a
    /// head in place of `old`. Returns how many are new.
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

    /// Room for the tombstones was made before the command began.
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

/// Puts `entries` into a collection that is being packed. False, and the collection is anything, if
/// it would not be one that is packed.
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

/// Puts `entries` into a patch of `base`. Returns how many are new, or `None` if all is to be
/// written.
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

/// What tombstones of these items may take in the log.
pub(crate) fn tombstones_bytes_max<'f>(items: impl Iterator<Item = &'f [u8]>) -> usize {
    items.map(|item| record_bytes_max(item.len(), 0)).sum()
}

fn elements_bytes<'p>(entries: impl Iterator<Item = Entry<'p>>) -> usize {
    entries.map(|(item, value)| element_bytes_max(item, value)).sum()
}

#[cfg(test)]
mod tests;
