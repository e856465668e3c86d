//! Lists and counts keys that may be on disk, in rounds of reads ([`super::keyspace`]): for `KEYS`,
//! and for the keys of cluster slots.
//!
//! The index has 256 sub-tables, its *roots*, and 64 slots share one. Only a key's record tells its
//! slot, so a query for a slot reads the keys of its whole root.

use std::ops::ControlFlow;

use super::keyspace::TableScan;
use crate::{
    call::{DbId, UnixMs},
    dash::{Dash, DashCursor},
    error::Error,
    keyspace::offset_of,
    shard::Shard,
    slot::SlotId,
};

/// The memory that a listed key takes besides its bytes.
const KEY_OVERHEAD_BYTES: u64 = 48;

/// Which keys are listed.
#[derive(Debug, PartialEq, Eq)]
enum KeySelection {
    /// Those that match a pattern.
    Pattern(Vec<u8>),
    /// Up to this many of a slot.
    Slot(SlotId, usize),
    /// Up to this many of some of these slots. Keys that change meanwhile may or may not be listed.
    AnyOfSlots(Vec<SlotId>, usize),
}

/// A listing in progress.
pub(crate) struct KeyListing {
    db: DbId,
    selection: KeySelection,
    /// The keys so far, with their expiries.
    keys: Vec<(Vec<u8>, Option<u64>)>,
    bytes: u64,
    cursor: Option<DashCursor>,
    /// For slots: the one whose root is scanned, and whether that began in the middle.
    root: Option<(SlotId, bool)>,
    is_complete: bool,
}

impl KeyListing {
    pub(super) fn tolerates_writes(&self) -> bool {
        matches!(self.selection, KeySelection::AnyOfSlots(..))
    }

    fn into_names(self) -> Vec<Vec<u8>> {
        self.keys.into_iter().map(|(key, _)| key).collect()
    }
}

impl Shard {
    fn key_scan(&self, db: DbId, slot: Option<SlotId>) -> TableScan<'_> {
        TableScan { table: &self.databases[usize::from(db.0)].key_index, slot, with_patches: false }
    }

    /// Starts a listing, or passes the one in progress to `advance`.
    fn continue_listing(
        &self,
        db: DbId,
        selection: KeySelection,
        advance: impl FnOnce(&mut KeyListing),
    ) {
        let listings = &mut self.pending_scans().listings;
        let at = listings.iter().position(|other| other.db == db && other.selection == selection);
        let at = at.unwrap_or_else(|| {
            let (keys, cursor) = (Vec::new(), Some(DashCursor::START));
            listings.push(KeyListing {
                db,
                selection,
                keys,
                bytes: 0,
                cursor,
                root: None,
                is_complete: false,
            });
            listings.len() - 1
        });
        if !listings[at].is_complete {
            advance(&mut listings[at]);
        }
    }

    /// Ends a listing, and returns it if it is complete.
    fn take_listing(&self, db: DbId, selection: &KeySelection) -> Option<KeyListing> {
        let listings = &mut self.pending_scans().listings;
        let at =
            listings.iter().position(|other| other.db == db && other.selection == *selection)?;
        Some(listings.swap_remove(at)).filter(|listing| listing.is_complete)
    }

    /// The planner of `KEYS`. `matches` tests a key against the pattern.
    pub(crate) fn fetch_matching_keys(
        &self,
        db: DbId,
        pattern: &[u8],
        matches: impl Fn(&[u8]) -> bool,
    ) {
        let bytes_max = self.log.fetch_bytes_max();
        self.continue_listing(db, KeySelection::Pattern(pattern.to_vec()), |listing| {
            self.continue_scan(self.key_scan(db, None), &mut listing.cursor, |bucket| {
                for record in
                    bucket.entries.iter().map(|(_, entry)| self.log.read(offset_of(*entry)))
                {
                    let key = record.key();
                    if matches(key) && !bucket.start.has_passed(self.key(key).hashed) {
                        listing.keys.push((key.to_vec(), record.expiry()));
                        listing.bytes += key.len() as u64 + KEY_OVERHEAD_BYTES;
                    }
                }
                if listing.bytes > bytes_max {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                }
            });
            listing.is_complete = listing.cursor.is_none() || listing.bytes > bytes_max;
        });
    }

    /// The visible keys that [`Self::fetch_matching_keys`] has found, if it has run.
    pub(crate) fn take_matching_keys(
        &self,
        db: DbId,
        pattern: &[u8],
        now: UnixMs,
    ) -> Result<Option<Vec<Vec<u8>>>, Error> {
        let Some(mut listing) = self.take_listing(db, &KeySelection::Pattern(pattern.to_vec()))
        else {
            return Ok(None);
        };
        if listing.cursor.is_some() {
            return Err(Error::Message(super::TOO_LARGE));
        }
        listing.keys.retain(|(key, expiry)| {
            expiry.is_none_or(|at| at > now.0) && !self.is_foreign_key(key)
        });
        Ok(Some(listing.into_names()))
    }

    /// The planner of [`Shard::len_in_slot`]. Returns whether the slot is counted. Writes do not
    /// disturb it.
    pub fn fetch_slot_count(&self, db: DbId, slot: SlotId) -> bool {
        let scan = self.key_scan(db, Some(slot));
        let mut cursor = scan.table.uncounted_from(slot);
        self.continue_scan(scan, &mut cursor, |bucket| {
            let keys =
                bucket.entries.iter().map(|(_, entry)| self.log.read(offset_of(*entry)).key());
            let new =
                keys.map(|key| self.key(key).hashed).filter(|key| !bucket.start.has_passed(*key));
            scan.table.count_bucket(slot, new.map(|key| key.slot), bucket.next);
            ControlFlow::Continue(())
        });
        cursor.is_none()
    }

    /// The planner of [`Shard::keys_in_slot`].
    pub fn fetch_keys_in_slot(&self, db: DbId, slot: SlotId, count_max: usize) {
        self.continue_listing(db, KeySelection::Slot(slot, count_max), |listing| {
            self.list_slots(listing, &[slot], count_max);
        });
    }

    /// The planner of [`Shard::keys_in_slots`], for ascending slots.
    pub fn fetch_keys_in_slots(&self, db: DbId, slots: &[SlotId], count_max: usize) {
        self.continue_listing(db, KeySelection::AnyOfSlots(slots.to_vec(), count_max), |listing| {
            self.list_slots(listing, slots, count_max);
        });
    }

    /// Lists the keys of these slots in the first root that may have any.
    fn list_slots(&self, listing: &mut KeyListing, slots: &[SlotId], count_max: usize) {
        let (db, table) = (listing.db, self.key_scan(listing.db, None).table);
        if listing.root.is_none() {
            let has_keys = |slot: &&SlotId| {
                !table.is_slot_counted(**slot) || table.counted_in_slot(**slot) > 0
            };
            let Some(&first) = slots.iter().find(has_keys) else {
                listing.is_complete = true;
                return;
            };
            let resumed = self.last_slot_scan.filter(|(last, _)| Dash::share_root(*last, first));
            listing.root = Some((first, resumed.is_some()));
            listing.cursor = resumed.map(|(_, cursor)| cursor).or(listing.cursor);
        }
        let Some((first, is_resumed)) =
            listing.root.filter(|(first, _)| self.fetch_slot_count(db, *first))
        else {
            return;
        };
        let in_root = slots.iter().filter(|slot| Dash::share_root(**slot, first));
        let count = count_max.min(in_root.map(|slot| table.counted_in_slot(*slot)).sum());
        let keys = &mut listing.keys;
        if keys.len() < count {
            self.continue_scan(self.key_scan(db, Some(first)), &mut listing.cursor, |bucket| {
                for (_, entry) in bucket.entries {
                    let key = self.key(self.log.read(offset_of(*entry)).key());
                    if slots.binary_search(&key.hashed.slot).is_ok()
                        && !bucket.start.has_passed(key.hashed)
                    {
                        keys.push((key.bytes.to_vec(), None));
                    }
                }
                if keys.len() < count { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
            });
        }
        keys.truncate(count);
        listing.is_complete = keys.len() == count || listing.cursor.is_none() && !is_resumed;
        if !listing.is_complete && listing.cursor.is_none() {
            // Keys were added before the cursor.
            keys.clear();
            (listing.root, listing.cursor) = (Some((first, false)), Some(DashCursor::START));
            self.list_slots(listing, slots, count_max);
        }
    }

    /// The keys that [`Self::fetch_keys_in_slot`] has found, if it has run.
    pub(crate) fn take_keys_in_slot(
        &mut self,
        db: DbId,
        slot: SlotId,
        count_max: usize,
    ) -> Option<Vec<Vec<u8>>> {
        self.take_slot_listing(db, &KeySelection::Slot(slot, count_max))
    }

    /// The same for [`Self::fetch_keys_in_slots`], and whether there may be more keys.
    pub(crate) fn take_keys_in_slots(
        &mut self,
        db: DbId,
        slots: &[SlotId],
        count_max: usize,
    ) -> Option<(Vec<Vec<u8>>, bool)> {
        let keys =
            self.take_slot_listing(db, &KeySelection::AnyOfSlots(slots.to_vec(), count_max))?;
        let table = self.key_scan(db, None).table;
        let has_more = slots
            .iter()
            .any(|slot| !table.is_slot_counted(*slot) || table.counted_in_slot(*slot) > 0);
        Some((keys, has_more))
    }

    fn take_slot_listing(&mut self, db: DbId, selection: &KeySelection) -> Option<Vec<Vec<u8>>> {
        let listing = self.take_listing(db, selection)?;
        let cursor = listing.cursor.filter(|cursor| *cursor != DashCursor::START);
        self.last_slot_scan = listing.root.map(|(slot, _)| slot).zip(cursor);
        Some(listing.into_names())
    }
}
