//! Prefetching of collection elements before the commands that use them, so that their cache misses
//! overlap.
//!
//! An *element* is the log record of one entry of a large collection. A *lookup hint* is where a
//! hash table (`Dash`) expects a key, and a *fingerprint* is 8 bits of the key's hash.
//!
//! ```text
//!  lookup hint ─▶ the table's fingerprints ─▶ the entries that match ─▶ their records
//! ```
//!
//! Prefetching changes nothing, and a useless prefetch is harmless.

use eagle_pmem::Log;
use smallvec::SmallVec;

use super::{ElementTable, PREFETCH_DISTANCE, ValueType, offset_of};
use crate::{
    call::DbId,
    dash::{Dash, HashedKey, IndexEntry, LookupHint},
    shard::Shard,
    value::patch::base_id,
};

/// Fewer records of the patch table stay in the CPU's cache.
const PREFETCHED_PATCHES_MIN: usize = 256;

impl ElementTable {
    /// Prefetches the next [`PREFETCH_DISTANCE`] of these fields, if there are at least two.
    pub(crate) fn prefetch<'f>(&self, log: &Log, fields: &mut impl Iterator<Item = &'f [u8]>) {
        let (Some(first), Some(second)) = (fields.next(), fields.next()) else {
            return;
        };
        let next = [first, second].into_iter().chain(fields.take(PREFETCH_DISTANCE - 2));
        let hints: SmallVec<_, PREFETCH_DISTANCE> =
            next.map(|field| self.locate_field(field)).collect();
        prefetch_hinted(log, &hints);
    }

    /// Visits the values of fields that are about to be replaced, which have about `value_bytes`.
    /// There are at most [`PREFETCH_DISTANCE`], and they do not share records.
    #[inline]
    pub(crate) fn get_for_update<'l, const LEN: usize>(
        &self,
        log: &'l Log,
        (fields, value_bytes): (&[[u8; LEN]], usize),
        mut emit: impl FnMut(&[u8; LEN], Option<&'l [u8]>),
    ) {
        let (mut hints, mut likely) = ([None; PREFETCH_DISTANCE], [None; PREFETCH_DISTANCE]);
        let (table, hints) = (&self.field_index, &mut hints[..fields.len()]);
        for (hint, field) in hints.iter_mut().zip(fields) {
            *hint = Some(self.locate_field(field).1);
        }
        hints.iter().flatten().for_each(|at| table.prefetch_entries(*at));
        for (likely, at) in likely.iter_mut().zip(hints.iter().flatten()) {
            *likely = table.likely_match(*at).map(offset_of).inspect(|&offset| {
                log.prefetch(offset);
                log.prefetch_rest(offset, LEN + value_bytes);
                log.prefetch_dead_bitmap(offset);
            });
        }
        for (field, likely) in fields.iter().zip(likely) {
            let offset = likely.filter(|offset| log.read_prefix(*offset).key() == field);
            let offset = offset.or_else(|| self.offset(log, field));
            emit(field, offset.map(|offset| log.read(offset).value()));
        }
    }

    #[inline(always)]
    fn locate_field(&self, field: &[u8]) -> (&Dash, LookupHint) {
        (&self.field_index, self.field_index.locate(self.hash_field(field)))
    }
}

/// The second and third stages: prefetches the entries, then the records.
fn prefetch_hinted(log: &Log, hints: &[(&Dash, LookupHint)]) {
    for (table, at) in hints {
        table.prefetch_entries(*at);
    }
    for entry in hints.iter().filter_map(|(table, at)| table.likely_match(*at)) {
        log.prefetch(offset_of(entry));
    }
}

impl Shard {
    /// Prefetches the elements that the commands of a batch name, each given with its key. The
    /// keys' records were prefetched before.
    pub fn prefetch_elements<'a>(
        &self,
        db: DbId,
        named: impl Iterator<Item = (HashedKey, &'a [u8])>,
    ) {
        // Most batches use a single collection.
        let mut last: Option<(HashedKey, Option<&ElementTable>)> = None;
        let mut hints: SmallVec<_, { 2 * PREFETCH_DISTANCE }> = SmallVec::new();
        for (key, element) in named {
            let elements = match last {
                Some((known, elements)) if known == key => elements,
                _ => self.likely_elements(db, key),
            };
            last = Some((key, elements));
            hints.extend(elements.map(|elements| elements.locate_field(element)));
        }
        prefetch_hinted(&self.log, &hints);
    }

    /// Prefetches the bodies and patches of these keys, whose records were prefetched before.
    pub fn prefetch_patches(&self, keys: &[IndexEntry]) {
        if self.patches.len() >= PREFETCHED_PATCHES_MIN {
            let ids = keys.iter().filter_map(|key| base_id(self.log.try_read(offset_of(*key))?));
            self.patches.prefetch(&self.log, ids);
        }
    }

    /// The elements of the most likely match for a key, if that is a large collection.
    fn likely_elements(&self, db: DbId, key: HashedKey) -> Option<&ElementTable> {
        let table = &self.databases[usize::from(db.0)].key_index;
        let entry = table.likely_match(table.locate(key))?;
        match ValueType::from_number(entry.tag()) {
            ValueType::Collection(_) => {
                self.collections.find(self.log.try_read(offset_of(entry))?.id()?)
            }
            ValueType::String | ValueType::SplitString | ValueType::LargeString => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{shard::ShardConfig, value::HASH};

    #[test]
    fn only_large_collections_have_elements_to_prefetch() {
        // A hash of a thousand fields, a packed one, and a key that is not there.
        let mut shard = Shard::new(ShardConfig::default()).expect("a shard");
        let field = |nth: usize| format!("field:{nth}").into_bytes();
        for (name, count) in [("large", 1000), ("packed", 3)] {
            let fields: Vec<Vec<u8>> = (0..count).map(field).collect();
            let entries = fields.iter().map(|field| (&field[..], &b"value"[..]));
            let key = shard.key(name.as_bytes());
            shard.put_entries(&HASH, DbId(0), key, None, entries).expect("room");
        }
        let ahead = |name: &str| shard.likely_elements(DbId(0), shard.key(name.as_bytes()).hashed);
        assert_eq!(ahead("large").map(ElementTable::len), Some(1000));
        assert!(ahead("packed").is_none() && ahead("none").is_none());
        let names = ["large", "packed", "none"].map(|name| shard.key(name.as_bytes()).hashed);
        shard.prefetch_elements(DbId(0), names.into_iter().zip([&b"field:7"[..], b"x", b""]));
    }
}
