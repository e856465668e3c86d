//! Shared tombstones: expired and evicted keys are removed in bulk, so many keys share one
//! tombstone.
//!
//! A per-key tombstone repeats the key, which is a third of a small record. A *shared tombstone*
//! covers many keys and identifies each by 96 bits of hashes:
//!
//! ```text
//!  a record of kind Tombstone, with tag SHARED, the space of its keys and no key
//!  value:  │ hash 64 │ slot 14, check 18 │ hash 64 │ ...      12 bytes a key, SHARED_KEYS_MAX at most
//! ```
//!
//! The hash is the index's hash, and the check uses another seed. Replay removes each key of a
//! shared tombstone from the index, unless its record is newer than the tombstone. Two keys with
//! the same 96 bits would both be removed: with 100 million keys and as many in shared tombstones,
//! that happens in one start in ten trillion.
//!
//! Invariant: a shared tombstone is written before anything else can change its keys, and in the
//! same commit.
//!
//! `DEL` still writes tombstones with the full key, so that an acknowledged delete never depends on
//! a hash.

use eagle_pmem::{Kind, PoolOffset, RecordParts, Scan, layout::record_bytes_max};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::replay::is_tombstone;
use crate::{
    call::DbId,
    dash::{Hashed, KeyHash, Word},
    keyspace::{Found, change::Event, offset_of},
    shard::Shard,
    slot::{SLOT_COUNT, SlotId},
};

/// The tag of a shared tombstone. A tombstone of one record has the kind of that record, which is
/// never 0.
pub(crate) const SHARED: u8 = 0;

/// Bytes of a key in a shared tombstone.
const NAME_BYTES: usize = 12;
/// Maximum keys per shared tombstone: few enough that it fits the rest of most extents.
const SHARED_KEYS_MAX: usize = 128;
/// Bits of the check.
const CHECK_BITS: u32 = 18;
const CHECK_MAX: u32 = (1 << CHECK_BITS) - 1;
/// XORed with the hash seed to give the seed of the check.
const CHECK_SEED: u64 = 0x9e37_79b9_7f4a_7c15;

const _: () = assert!(SLOT_COUNT << CHECK_BITS == 1 << u32::BITS);

/// Removed keys whose shared tombstone has not been written yet.
#[derive(Default)]
pub(crate) struct Forgotten {
    space: u16,
    value: Vec<u8>,
}

impl Shard {
    /// Removes an expired or evicted key. Returns false, and keeps the key, if there is no space
    /// for its tombstone.
    ///
    /// [`Shard::end_forgetting`] must follow before any command runs.
    pub(crate) fn forget(&mut self, db: DbId, hashed: Hashed, found: Found, why: Event) -> bool {
        if self.config.in_place {
            self.changed_found(db, found, why);
            self.unlink(db, hashed, found);
            self.disown(found.form(), found.offset());
            self.log.delete(found.offset());
            return true;
        }
        let space = self.databases.space(usize::from(db.0));
        if space != self.forgotten.space
            || self.forgotten.value.len() == SHARED_KEYS_MAX * NAME_BYTES
        {
            self.end_forgetting();
            self.forgotten.space = space;
        }
        // A pending shared tombstone must always fit the open extent, because compaction may take
        // the last free one meanwhile.
        let is_last = !self.log.fits_open(shared_bytes(self.forgotten.value.len() + NAME_BYTES));
        if is_last {
            self.end_forgetting();
            if self.log.reserve_privileged(shared_bytes(NAME_BYTES)).is_err() {
                return false;
            }
        }
        let name = Name::of(self.config.seed, hashed, self.record(found).key());
        self.forgotten.value.extend_from_slice(&name.to_bytes());
        if is_last {
            // Write it before the key's record dies: its extent may be freed then, but is not
            // reused before this is durable.
            self.end_forgetting();
        }
        self.changed_found(db, found, why);
        self.unlink(db, hashed, found);
        self.disown(found.form(), found.offset());
        self.log.kill(found.offset());
        true
    }

    /// Writes the pending shared tombstone.
    pub(crate) fn end_forgetting(&mut self) {
        if self.forgotten.value.is_empty() {
            return;
        }
        let mut value = std::mem::take(&mut self.forgotten.value);
        let pieces: &[&[u8]] = &[&value];
        self.log.append_own_tombstone(&RecordParts {
            tag: SHARED,
            db: self.forgotten.space,
            ..RecordParts::new(Kind::Tombstone, &[], pieces)
        });
        value.clear();
        self.forgotten.value = value;
    }

    /// Removes the keys of shared tombstones from the index that replay has built, except those
    /// that were set again later.
    pub(crate) fn apply_shared_tombstones(
        &mut self,
        shared: &[(PoolOffset, u64)],
        scan: &mut Scan,
    ) {
        let seed = self.config.seed;
        for (offset, version) in shared {
            let shared = self.log.read(*offset);
            let Some(db) = self.database_index(shared.db()) else { continue };
            let keys: Vec<Name> = shared.value().as_chunks().0.iter().map(Name::parse).collect();
            for name in keys {
                let (log, dash) = (&self.log, &self.databases[db].dash);
                let is_it = |word: Word| {
                    !is_tombstone(log, word)
                        && Name::of(seed, name.hashed, log.read(offset_of(word)).key()) == name
                };
                let Some(place) = dash.find(name.hashed, is_it) else { continue };
                let word = dash.word(place);
                if self.log.is_older(scan, offset_of(word), *version) {
                    self.databases[db].dash.remove(place, name.hashed);
                    self.databases[db].expires -= usize::from(word.has_expiry());
                    self.log.found_superseded(offset_of(word));
                }
            }
        }
    }
}

/// The hashes that identify a key in a shared tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Name {
    hashed: Hashed,
    check: u32,
}

impl Name {
    /// The signature of a key with this hash.
    fn of(seed: u64, hashed: Hashed, key: &[u8]) -> Self {
        let is_it = KeyHash::of(seed, key) == hashed.hash;
        let check = xxh3_64_with_seed(key, seed ^ CHECK_SEED) as u32 & CHECK_MAX;
        Self { hashed, check: if is_it { check } else { u32::MAX } }
    }

    fn to_bytes(self) -> [u8; NAME_BYTES] {
        let mut bytes = [0; NAME_BYTES];
        bytes[..8].copy_from_slice(&self.hashed.hash.raw().to_le_bytes());
        bytes[8..].copy_from_slice(
            &(u32::from(self.hashed.slot.get()) << CHECK_BITS | self.check).to_le_bytes(),
        );
        bytes
    }

    fn parse(bytes: &[u8; NAME_BYTES]) -> Self {
        let (hash, rest) = bytes.split_first_chunk().expect("12 bytes");
        let rest = u32::from_le_bytes(rest.try_into().expect("4 bytes"));
        let slot = SlotId::new((rest >> CHECK_BITS) as u16).expect("14 bits");
        let hashed = Hashed { slot, hash: KeyHash::from_raw(u64::from_le_bytes(*hash)) };
        Self { hashed, check: rest & CHECK_MAX }
    }
}

/// Whether a record's value is a valid shared tombstone.
pub(crate) fn is_sound(value: &[u8]) -> bool {
    !value.is_empty() && value.len().is_multiple_of(NAME_BYTES)
}

/// Maximum record size of a shared tombstone with a value of this length.
const fn shared_bytes(value_len: usize) -> usize {
    record_bytes_max(0, value_len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shared_tombstone_names_its_keys() {
        // A signature round-trips, and does not match another key even with the same hash.
        for key in [&b"key"[..], b"{tag}key", b"", &[7; 300]] {
            let name = Name::of(1, Hashed::of_key(1, key), key);
            assert_eq!(Name::parse(&name.to_bytes()), name);
            assert!(Name::of(1, name.hashed, b"other") != name);
        }
        assert!(is_sound(&[0; 24]) && !is_sound(&[0; 23]) && !is_sound(&[]));
    }
}
