//! Per-slot key queries (`CLUSTER COUNTKEYSINSLOT`, `CLUSTER GETKEYSINSLOT`), and hiding of foreign
//! slots.
//!
//! Keys that have expired count until they are removed, as in Redis.

use std::sync::Arc;

use crate::{
    call::DbId,
    dash::{DashCursor, IndexEntry},
    keyspace::offset_of,
    shard::Shard,
    slot::{SLOT_COUNT, SlotBits, SlotId},
};

/// Maximum number of entries counted for one query over many slots.
const COUNTED_ENTRIES_MAX: usize = 16 << 10;
/// The number of sub-tables (*roots*) in the index. A slot's keys are counted by scanning its root.
const ROOTS: usize = 256;

/// How many roots may be counted in one call, for an index with `len` entries.
fn roots_max(len: usize) -> usize {
    (COUNTED_ENTRIES_MAX * ROOTS / (len + 1)).max(1)
}

impl Shard {
    /// Marks slots as foreign, meaning that another shard owns them. Their keys are hidden from
    /// scans, and are neither actively expired nor evicted.
    pub fn set_foreign_slots(&mut self, slots: Option<Arc<SlotBits>>) {
        self.foreign_slots = slots;
    }

    /// The number of keys in the database that clients see. Keys in foreign slots are excluded once
    /// `count_foreign_keys` has counted them.
    #[must_use]
    pub fn visible_len(&self, db: DbId) -> usize {
        let hidden = |slot| self.databases[usize::from(db.0)].key_index.counted_in_slot(slot);
        self.len(db).saturating_sub(self.iter_foreign_slots().map(hidden).sum())
    }

    /// Counts keys in foreign slots. The work per call is bounded, so it may not count all.
    pub(crate) fn count_foreign_keys(&mut self, db: DbId) {
        let mut roots = roots_max(self.len(db));
        for slot in self.iter_foreign_slots().collect::<Vec<_>>() {
            if !self.databases[usize::from(db.0)].key_index.is_slot_counted(slot) && roots > 0 {
                self.len_in_slot(db, slot);
                roots -= 1;
            }
        }
    }

    /// The planner of [`Self::count_foreign_keys`], which then finds no more to count.
    pub(crate) fn fetch_foreign_counts(&self, db: DbId) {
        self.iter_foreign_slots().all(|slot| self.fetch_slot_count(db, slot));
    }

    fn iter_foreign_slots(&self) -> impl Iterator<Item = SlotId> {
        let foreign = self.foreign_slots.as_deref();
        foreign.into_iter().flat_map(|foreign| {
            (0..SLOT_COUNT as u16).filter_map(SlotId::new).filter(|slot| foreign.contains(*slot))
        })
    }

    /// Whether a key is in a foreign slot.
    #[inline]
    pub fn is_foreign_key(&self, key: &[u8]) -> bool {
        self.foreign_slots.as_ref().is_some_and(|foreign| foreign.contains(SlotId::of(key)))
    }

    /// Up to `count_max` keys of these slots, and whether there may be more. The work per call is
    /// bounded, so there may be more even if none was found.
    pub fn keys_in_slots(
        &mut self,
        db: DbId,
        slots: impl Iterator<Item = SlotId>,
        count_max: usize,
    ) -> (Vec<Vec<u8>>, bool) {
        let slots: Vec<SlotId> = slots.collect();
        if let Some(listed) = self.take_keys_in_slots(db, &slots, count_max) {
            return listed;
        }
        let (mut keys, mut roots) = (Vec::new(), roots_max(self.len(db)));
        for slot in slots {
            if !self.databases[usize::from(db.0)].key_index.is_slot_counted(slot) {
                if roots == 0 {
                    return (keys, true);
                }
                roots -= 1;
            }
            if self.len_in_slot(db, slot) > 0 {
                keys.append(&mut self.keys_in_slot(db, slot, count_max - keys.len()));
            }
            if keys.len() >= count_max {
                return (keys, true);
            }
        }
        (keys, false)
    }

    /// The number of keys of the database in a slot.
    pub fn len_in_slot(&mut self, db: DbId, slot: SlotId) -> usize {
        let log = &self.log;
        let slot_of = |entry: IndexEntry| SlotId::of(log.read(offset_of(entry)).key());
        self.databases[usize::from(db.0)].key_index.len_in_slot(slot, slot_of)
    }

    /// Up to `count_max` keys of a slot. A client that migrates a slot calls this repeatedly and
    /// removes the keys, so the scan resumes where the last one for this slot ended.
    pub fn keys_in_slot(&mut self, db: DbId, slot: SlotId, count_max: usize) -> Vec<Vec<u8>> {
        if let Some(keys) = self.take_keys_in_slot(db, slot, count_max) {
            return keys;
        }
        let count = self.len_in_slot(db, slot).min(count_max);
        let (key_index, log) = (&self.databases[usize::from(db.0)].key_index, &self.log);
        let search = |from: Option<DashCursor>| {
            let mut keys: Vec<Vec<u8>> = Vec::new();
            let end = key_index.scan_root(slot, from, |entry, _| {
                let key = log.read(offset_of(entry)).key();
                if keys.len() < count && SlotId::of(key) == slot {
                    keys.push(key.to_vec());
                }
                keys.len() < count
            });
            (keys, end)
        };
        let from = self.last_slot_scan.filter(|(last, _)| *last == slot).map(|(_, cursor)| cursor);
        let (mut keys, mut end) = search(from);
        if keys.len() < count && from.is_some() {
            // Keys were added before the cursor.
            (keys, end) = search(None);
        }
        self.last_slot_scan = end.map(|end| (slot, end));
        keys
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;
    use crate::{call::UnixMs, shard::ShardConfig, value::StringEncoding};

    const DB: DbId = DbId(0);

    #[test]
    fn the_keys_of_a_slot_are_counted_and_found() {
        // Two slots under one root, one counted before its keys are added and the other after. Keys
        // are removed in small batches while others are added.
        let mut shard = Shard::new(ShardConfig::default()).expect("a shard");
        let put = |shard: &mut Shard, name: &str| {
            let key = shard.key(name.as_bytes());
            let found = shard.find_even_if_expired(DB, key);
            shard.put_string(DB, key, found, b"v", None, StringEncoding::Auto).expect("room");
        };
        let slot = SlotId::of(b"a");
        assert_eq!((shard.len_in_slot(DB, slot), shard.keys_in_slot(DB, slot, 9)), (0, Vec::new()));
        for number in 0..500 {
            put(&mut shard, &format!("{{a}}{number}"));
            put(&mut shard, &format!("other:{number}"));
        }
        let other = SlotId::of(b"other:7");
        assert_eq!(shard.len_in_slot(DB, slot), 500);
        assert_eq!(shard.keys_in_slot(DB, other, 9), [b"other:7"]);
        let (mut seen, mut late) = (BTreeSet::new(), 500);
        loop {
            let keys = shard.keys_in_slot(DB, slot, 7);
            assert_eq!(keys.len(), shard.len_in_slot(DB, slot).min(7));
            if keys.is_empty() {
                break;
            }
            for name in keys {
                let key = shard.key(&name);
                let found = shard.find_even_if_expired(DB, key).expect("it is there");
                shard.remove(DB, key, found);
                assert!(seen.insert(name), "a key that was removed");
            }
            if late < 520 {
                put(&mut shard, &format!("{{a}}{late}"));
                late += 1;
            }
        }
        assert_eq!(seen.len(), 520);
        let (mut found, more) = shard.keys_in_slots(DB, [slot, other].into_iter(), 3);
        assert_eq!((found.len(), more), (1, false));
        assert_eq!(found.pop().as_deref(), Some(&b"other:7"[..]));
        assert_eq!(shard.len_in_slot(DB, other), 1);
    }

    #[test]
    fn foreign_keys_are_neither_visible_nor_removed() {
        // They are hidden from every query and do not expire. They reappear unchanged.
        let mut shard = Shard::new(ShardConfig::default()).expect("a shard");
        for name in ["{a}1", "{a}2", "{b}1"] {
            let key = shard.key(name.as_bytes());
            let found = shard.find_even_if_expired(DB, key);
            let until = Some(UnixMs(100));
            shard.put_string(DB, key, found, b"v", until, StringEncoding::Auto).expect("room");
        }
        let visible = |shard: &Shard| {
            let mut names = BTreeSet::new();
            shard.for_each_key((DB, b""), UnixMs(1), |key| {
                names.insert(String::from_utf8_lossy(key).into_owned());
                std::ops::ControlFlow::Continue(())
            });
            names
        };
        shard.set_foreign_slots(Some(Arc::new([SlotId::of(b"a")].into_iter().collect())));
        assert_eq!(visible(&shard), ["{b}1".to_owned()].into());
        shard.count_foreign_keys(DB);
        assert_eq!(shard.visible_len(DB), 1);
        assert_eq!(shard.random_key(DB, UnixMs(1)), Some(&b"{b}1"[..]));
        for step in 0..10 {
            let budget = crate::WorkBudget { records: 1000, is_idle: true };
            shard.run_background(UnixMs(1000 + 100 * step), budget);
        }
        assert_eq!((shard.len(DB), shard.random_key(DB, UnixMs(1))), (2, None));
        shard.set_foreign_slots(None);
        assert_eq!(visible(&shard), ["{a}1", "{a}2"].map(str::to_owned).into());
    }
}
