//! The access stamps of entries that are removed without their keys, and may be inserted again.
//!
//! An entry is recognized by its fingerprint and the leading bits of its position, as far as the
//! index knows them. Up to 3 % of the keys share those with another, and may get its stamp.
//!
//! ```text
//!  63           56 55                 16 15           10 9        0
//!  ├──────────────┼─────────────────────┼───────────────┼──────────┤
//!  │ fingerprint  │ position 40         │ unknown bits  │ stamp    │
//!  └──────────────┴─────────────────────┴───────────────┴──────────┘
//! ```

use super::{ACCESS_BITS, Dash, HashedKey, IndexEntry, hash::HashPosition, word::CACHED_HASH_BITS};

const POSITION_AT: u32 = 16;
const FINGERPRINT_AT: u32 = 56;
const BELOW_POSITION: u64 = (1 << POSITION_AT) - 1;

const _: () = assert!(FINGERPRINT_AT >> (POSITION_AT - ACCESS_BITS) == 0);

/// The words drawn above, sorted. Each counts its own low bits that a lookup ignores.
pub(crate) struct SavedStamps(Vec<u64>);

impl Dash {
    /// Saves the stamps of the entries that `selects` accepts.
    pub(crate) fn save_stamps(&self, selects: impl Fn(IndexEntry) -> bool) -> SavedStamps {
        let mut words = Vec::new();
        for segment in &self.segments {
            let known = u32::from(segment.cached_bits_start) + CACHED_HASH_BITS;
            let unknown = FINGERPRINT_AT.saturating_sub(known).max(POSITION_AT);
            for ((bucket, index), entry) in segment.entries().filter(|(_, it)| selects(*it)) {
                let fingerprint = segment.buckets()[bucket].fingerprint(index);
                let low = u64::from(unknown << ACCESS_BITS) | u64::from(entry.access_stamp());
                words.push(sort_key(fingerprint, segment.position_of(entry)) | low);
            }
        }
        words.sort_unstable();
        SavedStamps(words)
    }
}

impl SavedStamps {
    /// The stamp that a key had.
    pub(crate) fn get(&self, hashed: HashedKey) -> Option<u16> {
        let key = sort_key(hashed.hash.fingerprint(), hashed.position()) | BELOW_POSITION;
        let word = *self.0[..self.0.partition_point(|word| *word <= key)].last()?;
        let unknown = (word & BELOW_POSITION) >> ACCESS_BITS;
        (word >> unknown == key >> unknown).then_some(word as u16 % (1 << ACCESS_BITS))
    }
}

fn sort_key(fingerprint: u8, position: HashPosition) -> u64 {
    (u64::from(fingerprint) << FINGERPRINT_AT | position.0 >> u8::BITS) & !BELOW_POSITION
}
