//! The histograms of `INFO keysizes`. They are counted on request, so that writes pay nothing.

use std::collections::BTreeMap;

use crate::{
    call::{DbId, UnixMs},
    dash::DashCursor,
    keyspace::{FoundKey, offset_of},
    shard::Shard,
};

/// The types that have a histogram, each with the end of its field's name.
pub const MEASURED_TYPES: [(&str, &str); 5] = [
    ("string", "strings_sizes"),
    ("list", "lists_items"),
    ("set", "sets_items"),
    ("zset", "zsets_items"),
    ("hash", "hashes_items"),
];
/// A shard with more keys reads about so many, which takes some milliseconds.
const SAMPLE_KEYS_MAX: usize = 250_000;
/// The least that it reads of a database.
const SAMPLE_KEYS_MIN: usize = 1000;

/// The numbers of keys by database, index in [`MEASURED_TYPES`] and length. Lengths are rounded
/// down to a power of two.
pub type KeySizes = BTreeMap<(u16, usize, usize), u64>;

impl Shard {
    /// Counts its keys by length. A sample stands for a large database. Keys that are only on disk
    /// are left out, because those in memory are no sample of them.
    #[must_use]
    pub fn key_sizes(&self, now: UnixMs) -> KeySizes {
        let databases = || (0..self.databases_used()).map(DbId).filter(|db| self.len(*db) > 0);
        let all_keys: usize = databases().map(|db| self.len(db)).sum();
        let mut sizes = KeySizes::new();
        for db in databases() {
            let wanted = (self.len(db) * SAMPLE_KEYS_MAX / all_keys).max(SAMPLE_KEYS_MIN);
            self.sample_sizes(db, wanted, now, &mut sizes);
        }
        sizes
    }

    fn sample_sizes(&self, db: DbId, wanted: usize, now: UnixMs, sizes: &mut KeySizes) {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        let mut counts = [[0_usize; usize::BITS as usize + 1]; MEASURED_TYPES.len()];
        let (mut cursor, mut visited) = (DashCursor::START, 0);
        loop {
            key_index.scan(cursor, |entry, _| self.log.prefetch(offset_of(entry)));
            cursor = key_index.scan(cursor, |entry, pos| {
                visited += 1;
                if !self.is_entry_in_memory(entry) {
                    return;
                }
                let found = FoundKey::new(&self.log, pos, entry);
                if self.is_listed(self.record(found), now)
                    && let Some((kind, len)) = self.measure(found)
                {
                    counts[kind][(usize::BITS - len.leading_zeros()) as usize] += 1;
                }
            });
            if cursor == DashCursor::START || visited > wanted {
                break;
            }
        }
        for (kind, bins) in counts.iter().enumerate() {
            for (bits, count) in bins.iter().enumerate().filter(|(_, count)| **count > 0) {
                let estimate = (count * self.len(db) + visited / 2) / visited;
                sizes.insert((db.0, kind, 1 << bits >> 1), estimate as u64);
            }
        }
    }

    /// The index of a key's type in [`MEASURED_TYPES`], and its length.
    fn measure(&self, found: FoundKey) -> Option<(usize, usize)> {
        let value_type = found.value_type();
        let kind = MEASURED_TYPES.iter().position(|(name, _)| *name == value_type.type_name())?;
        let len = match value_type.collection_type() {
            Some(type_info) => self.entries(type_info, found).map(|entries| entries.len()),
            None => self.string_len(found),
        };
        Some((kind, len.ok()?))
    }
}
