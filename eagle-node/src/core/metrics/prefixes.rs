//! Sums keys and their bytes by key prefix in bounded memory, for the status page and
//! `eagle-node snapshot info`.
//!
//! A key's prefix ends at its last separator. One with less than 1 % of all bytes is merged into
//! the next shorter one, so that the rows are where the memory is, and IDs do not become rows:
//!
//! ```text
//!  :1:sessions.cache.x7 ─▶ :1:sessions.cache.      user:17:name ─▶ user:17: ─▶ user:
//! ```
//!
//! The empty prefix has all other keys. Each key counts in exactly one row.

use std::{cmp::Reverse, collections::BTreeMap};

use eagle_shard::compact_sort::CompactSort;
use serde::Serialize;

const PREFIX_BYTES_MAX: usize = 64;
const SEPARATORS: &[u8] = b":/|.-_";
/// A table with this many prefixes is reduced to a quarter of them.
const PREFIXES_MAX: usize = 512;
/// The number of prefixes in a report.
const REPORTED_PREFIXES: usize = 20;

/// The totals of some keys.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(crate) struct PrefixUsage {
    pub(crate) keys: u64,
    pub(crate) keys_without_ttl: u64,
    pub(crate) bytes: u64,
}

/// A row of a report.
#[derive(Debug, Serialize)]
pub(crate) struct PrefixRow {
    pub(crate) prefix: String,
    #[serde(flatten)]
    pub(crate) usage: PrefixUsage,
}

/// Totals by prefix.
#[derive(Clone, Debug, Default)]
pub(crate) struct PrefixTable(BTreeMap<Box<[u8]>, PrefixUsage>);

impl PrefixTable {
    pub(crate) fn add_key(&mut self, key: &[u8], bytes: u64, has_ttl: bool) {
        let usage = PrefixUsage { keys: 1, keys_without_ttl: u64::from(!has_ttl), bytes };
        self.add(prefix_of(&key[..key.len().min(PREFIX_BYTES_MAX)]), usage);
        if self.0.len() >= PREFIXES_MAX {
            self.reduce(PREFIXES_MAX / 4, 1);
        }
    }

    /// Adds a sample, in which each key stands for `weight` keys.
    pub(crate) fn add_sample(&mut self, sample: &Self, weight: f64) {
        for (prefix, usage) in &sample.0 {
            let [keys, keys_without_ttl, bytes] = [usage.keys, usage.keys_without_ttl, usage.bytes]
                .map(|count| (count as f64 * weight).round() as u64);
            self.add(prefix, PrefixUsage { keys, keys_without_ttl, bytes });
        }
    }

    /// The largest prefixes in descending order, and then the empty one.
    pub(crate) fn into_rows(mut self) -> Vec<PrefixRow> {
        self.reduce(REPORTED_PREFIXES, 2);
        let row = |(prefix, usage): (Box<[u8]>, _)| PrefixRow {
            prefix: String::from_utf8_lossy(&prefix).into_owned(),
            usage,
        };
        self.take_sorted().into_iter().map(row).collect()
    }

    fn add(&mut self, prefix: &[u8], usage: PrefixUsage) {
        if let Some(sum) = self.0.get_mut(prefix) {
            sum.keys += usage.keys;
            sum.keys_without_ttl += usage.keys_without_ttl;
            sum.bytes += usage.bytes;
        } else {
            self.0.insert(prefix.into(), usage);
        }
    }

    /// Merges small prefixes into shorter ones, until at most `len` remain besides the empty one.
    /// One that cannot get shorter may stay if it has `keys_min` keys.
    fn reduce(&mut self, len: usize, keys_min: u64) {
        let parent_of =
            |prefix: &[u8]| prefix_of(&prefix[..prefix.len().saturating_sub(1)]).to_vec();
        let bytes_min = self.0.values().map(|usage| usage.bytes).sum::<u64>() / 100;
        let mut rest = std::mem::take(self);
        // Each prefix is judged after all longer ones, which may have joined it.
        while let Some((prefix, usage)) = rest.0.pop_last() {
            let parent = parent_of(&prefix);
            let is_first_level = parent.is_empty() && usage.keys >= keys_min;
            if prefix.is_empty() || usage.bytes >= bytes_min || is_first_level {
                self.add(&prefix, usage);
            } else {
                rest.add(&parent, usage);
            }
        }
        while self.0.len() > len + usize::from(self.0.contains_key(&[][..])) {
            for (rank, (prefix, usage)) in self.take_sorted().into_iter().enumerate() {
                self.add(&if rank < len { prefix.into() } else { parent_of(&prefix) }, usage);
            }
        }
    }

    fn take_sorted(&mut self) -> Vec<(Box<[u8]>, PrefixUsage)> {
        let mut rows: Vec<_> = std::mem::take(&mut self.0).into_iter().collect();
        rows.compact_sort_by_key(|(prefix, usage)| (prefix.is_empty(), Reverse(usage.bytes)));
        rows
    }
}

/// The text up to its last separator.
fn prefix_of(text: &[u8]) -> &[u8] {
    text.iter().rposition(|byte| SEPARATORS.contains(byte)).map_or(&[], |end| &text[..=end])
}
