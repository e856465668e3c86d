//! Shared tombstones: expired and evicted keys are removed in bulk, so many keys share one
//! tombstone.
//!
//! A *tombstone* is a record that keeps deleted keys dead when the log is replayed. An *extent* is
//! the log's unit of allocation, and new records go to the *open* one.
//!
//! A per-key tombstone repeats the key, which is a third of a small record. A *shared tombstone*
//! covers many keys and identifies each by 96 bits of hashes:
//!
//! ```text
//!  a record of kind Tombstone, with tag SHARED_TAG, the database of its keys and no key
//!  value:  │ hash 64 │ slot 14, check 18 │ hash 64 │ ...      12 bytes a key, SHARED_KEYS_MAX at most
//! ```
//!
//! The hash is the index's hash, and the check uses another seed. Replay removes each key of a
//! shared tombstone from the index, unless its record is newer than the tombstone. Two keys with
//! the same 96 bits would both be removed: with 100 million keys and as many in shared tombstones,
//! that happens in one start in ten trillion.
//!
//! Invariant: a shared tombstone is written before anything else can change its keys, and in the
//! same *commit* (batch of writes that is persisted together).
//!
//! `DEL` still writes tombstones with the full key, so that an acknowledged delete never depends on
//! a hash.

use eagle_pmem::{
    LogFull, PoolOffset, RecordKind, RecordParts, TombstoneNeed, layout::record_bytes_max,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::replay::{LogReplay, is_tombstone};
use crate::{
    call::DbId,
    dash::{HashedKey, IndexEntry, KeyHash},
    keyspace::{FoundKey, change::KeyEvent, offset_of},
    shard::Shard,
    slot::{SLOT_COUNT, SlotId},
};

/// The tag of a shared tombstone. A tombstone of one record has the kind of that record, which is
/// never 0.
pub(crate) const SHARED_TAG: u8 = 0;

/// Bytes of a key in a shared tombstone.
const SIGNATURE_BYTES: usize = 12;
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
pub(crate) struct PendingTombstone {
    stored_db: u16,
    value: Vec<u8>,
}

impl Shard {
    /// Removes an expired or evicted key. Returns false, and keeps the key, if there is no space
    /// for its tombstone.
    ///
    /// [`Shard::flush_tombstones`] must follow before any command runs.
    pub(crate) fn remove_deferring_tombstone(
        &mut self,
        db: DbId,
        hashed: HashedKey,
        found: FoundKey,
        reason: KeyEvent,
    ) -> bool {
        if self.config.is_memory_only {
            self.notify_found(db, hashed, found, reason);
            self.remove_from_index(db, hashed, found);
            // The other records of the value: its elements, chunks or patch.
            self.drop_dependent_records(found.value_type(), found.offset());
            self.log.delete(found.offset());
            return true;
        }
        let stored_db = self.databases.stored_db(usize::from(db.0));
        if stored_db != self.pending_tombstone.stored_db
            || self.pending_tombstone.value.len() == SHARED_KEYS_MAX * SIGNATURE_BYTES
        {
            self.flush_tombstones();
            self.pending_tombstone.stored_db = stored_db;
        }
        // A pending shared tombstone must always fit the open extent, because compaction may take
        // the last free one meanwhile.
        let fills_extent = !self.log.fits_open_extent(shared_tombstone_bytes(
            self.pending_tombstone.value.len() + SIGNATURE_BYTES,
        ));
        if fills_extent {
            self.flush_tombstones();
            if self.log.reserve_for_removal(shared_tombstone_bytes(SIGNATURE_BYTES)).is_err() {
                return false;
            }
        }
        let signature = KeySignature::new(self.config.seed, hashed, self.record(found).key());
        self.pending_tombstone.value.extend_from_slice(&signature.to_bytes());
        if fills_extent {
            // Write it before the key's record dies: its extent may be freed then, but is not
            // reused before this is durable.
            self.flush_tombstones();
        }
        self.notify_found(db, hashed, found, reason);
        self.remove_from_index(db, hashed, found);
        self.drop_dependent_records(found.value_type(), found.offset());
        self.log.mark_dead(found.offset());
        true
    }

    /// Writes the pending shared tombstone.
    pub(crate) fn flush_tombstones(&mut self) {
        if self.pending_tombstone.value.is_empty() {
            return;
        }
        let mut value = std::mem::take(&mut self.pending_tombstone.value);
        let pieces: &[&[u8]] = &[&value];
        self.log.append_custom_tombstone(&RecordParts {
            tag: SHARED_TAG,
            db: self.pending_tombstone.stored_db,
            ..RecordParts::new(RecordKind::Tombstone, &[], pieces)
        });
        value.clear();
        self.pending_tombstone.value = value;
    }

    /// For compaction: moves what is needed of a tombstone, and returns whether anything is.
    pub(super) fn move_tombstone(
        &mut self,
        (offset, version): (PoolOffset, u64),
        need: TombstoneNeed,
    ) -> Result<bool, LogFull> {
        let (log, tombstone) = (&self.log, self.log.read(offset));
        let needed_value = match need {
            TombstoneNeed::Needed => return self.log.relocate(offset, version).map(|_| true),
            TombstoneNeed::Obsolete => None,
            // A flipped bit may have changed a key.
            _ if log.verify(offset).is_err() => Some(tombstone.value().to_vec()),
            _ if tombstone.tag() == SHARED_TAG => {
                let mut keys = tombstone.value().as_chunks().0.to_vec();
                keys.retain(|key| {
                    log.may_have_dead_key(KeySignature::parse(key).hashed.hash.raw())
                });
                (!keys.is_empty()).then(|| keys.into_flattened())
            }
            TombstoneNeed::IfInFilter => {
                self.log.is_needed_by_filter(offset, version).then(Vec::new)
            }
        };
        let Some(value) = needed_value else {
            self.log.drop_tombstone(offset);
            return Ok(false);
        };
        let moved = self.log.relocate_tombstone(offset, version, &value)?;
        self.log.note_needed_tombstone(moved);
        Ok(true)
    }

    /// Does a step of work on the log's filter of dead keys. Returns the budget used.
    pub(crate) fn update_dead_key_filter(&mut self) -> usize {
        // The hash is the one in shared tombstones.
        let hash = |seed, key: &[u8]| KeyHash::of(seed, key).raw();
        self.log.update_dead_key_filter((self.config.seed, hash))
    }

    /// Removes the keys of shared tombstones from the index that replay has built, except those
    /// that were set again later. `shared` has each tombstone's offset and *version*, its number in
    /// the order of appends.
    pub(crate) fn apply_shared_tombstones(
        &mut self,
        shared: &[(PoolOffset, u64)],
        replay: &mut LogReplay,
    ) {
        let seed = self.config.seed;
        for (offset, version) in shared {
            let shared = self.log.read(*offset);
            let Some(db) = self.database_index(shared.db()) else { continue };
            let keys: Vec<KeySignature> =
                shared.value().as_chunks().0.iter().map(KeySignature::parse).collect();
            for signature in keys {
                let (log, key_index) = (&self.log, &self.databases[db].key_index);
                let is_match = |entry: IndexEntry| {
                    !is_tombstone(log, entry)
                        && KeySignature::new(
                            seed,
                            signature.hashed,
                            log.read(offset_of(entry)).key(),
                        ) == signature
                };
                let Some(pos) = key_index.find(signature.hashed, is_match) else { continue };
                let entry = key_index.entry(pos);
                if self.log.is_older(&mut replay.scan, offset_of(entry), *version) {
                    self.databases[db].key_index.remove(pos, signature.hashed);
                    self.databases[db].expiring_keys -= usize::from(entry.has_expiry());
                    replay.supersede(&mut self.log, offset_of(entry));
                }
            }
        }
    }
}

/// The hashes that identify a key in a shared tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct KeySignature {
    hashed: HashedKey,
    check: u32,
}

impl KeySignature {
    /// The signature of a key with this hash.
    fn new(seed: u64, hashed: HashedKey, key: &[u8]) -> Self {
        let is_match = KeyHash::of(seed, key) == hashed.hash;
        let check = xxh3_64_with_seed(key, seed ^ CHECK_SEED) as u32 & CHECK_MAX;
        Self { hashed, check: if is_match { check } else { u32::MAX } }
    }

    fn to_bytes(self) -> [u8; SIGNATURE_BYTES] {
        let mut bytes = [0; SIGNATURE_BYTES];
        bytes[..8].copy_from_slice(&self.hashed.hash.raw().to_le_bytes());
        bytes[8..].copy_from_slice(
            &(u32::from(self.hashed.slot.get()) << CHECK_BITS | self.check).to_le_bytes(),
        );
        bytes
    }

    fn parse(bytes: &[u8; SIGNATURE_BYTES]) -> Self {
        let (hash, rest) = bytes.split_first_chunk().expect("12 bytes");
        let rest = u32::from_le_bytes(rest.try_into().expect("4 bytes"));
        let slot = SlotId::new((rest >> CHECK_BITS) as u16).expect("14 bits");
        let hashed = HashedKey { slot, hash: KeyHash::from_raw(u64::from_le_bytes(*hash)) };
        Self { hashed, check: rest & CHECK_MAX }
    }
}

/// The hashes of the keys in the value of a shared tombstone.
pub(crate) fn hashed_keys(value: &[u8]) -> impl Iterator<Item = HashedKey> {
    value.as_chunks().0.iter().map(|bytes| KeySignature::parse(bytes).hashed)
}

/// Whether a record's value is a valid shared tombstone.
pub(crate) fn is_valid_shared_tombstone(value: &[u8]) -> bool {
    !value.is_empty() && value.len().is_multiple_of(SIGNATURE_BYTES)
}

/// Maximum record size of a shared tombstone with a value of this length.
const fn shared_tombstone_bytes(value_len: usize) -> usize {
    record_bytes_max(0, value_len)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_tombstone_identifies_its_keys() {
        // A signature round-trips, and does not match another key even with the same hash.
        for key in [&b"key"[..], b"{tag}key", b"", &[7; 300]] {
            let signature = KeySignature::new(1, HashedKey::of_key(1, key), key);
            assert_eq!(KeySignature::parse(&signature.to_bytes()), signature);
            assert!(KeySignature::new(1, signature.hashed, b"other") != signature);
        }
        assert!(
            is_valid_shared_tombstone(&[0; 24])
                && !is_valid_shared_tombstone(&[0; 23])
                && !is_valid_shared_tombstone(&[])
        );
    }
}
