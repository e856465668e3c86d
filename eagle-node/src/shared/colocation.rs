//! Key colocation: the `together` directive places keys with a common prefix on one shard.
//!
//! ```text
//!  together "bull:*:"     bull:emails:wait  bull:emails:42  ─▶ the shard of "bull:emails:"
//! ```
//!
//! The prefix of a key that a pattern matches acts as its hash tag. An explicit hash tag takes
//! precedence. A key's slot is unchanged: only the choice of shard differs. So this is not
//! available in a cluster, whose clients compute slots.
//!
//! A shard's pool (log file) records the patterns by which its keys were distributed
//! ([`KeyColocation::digest`]).

use eagle_pmem::SlotMap;
use eagle_shard::slot::{SlotId, find_byte, has_hash_tag};

use crate::origin::CoreId;

/// Maps keys to shards.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyColocation {
    /// How slots are assigned to shards: round robin, singly or in blocks.
    slot_map: SlotMap,
    shards: u16,
    /// Each pattern, split at its stars.
    patterns: Vec<Vec<Vec<u8>>>,
}

impl KeyColocation {
    /// The mapping for a node with this many shards and these patterns.
    #[must_use]
    pub fn new(patterns: &[String], slot_map: SlotMap, shards: u16) -> Self {
        let parts = |pattern: &String| pattern.split('*').map(|part| part.into()).collect();
        let patterns = if shards > 1 { patterns.iter().map(parts).collect() } else { Vec::new() };
        Self { slot_map, shards, patterns }
    }

    /// The number of shards.
    pub(crate) fn shards(&self) -> u16 {
        self.shards
    }

    /// The shard of a key with this slot.
    #[inline]
    #[must_use]
    pub fn shard_of(&self, key: &[u8], slot: SlotId) -> CoreId {
        let tag = if self.patterns.is_empty() { None } else { self.tag_slot_of(key) };
        self.shard_of_slot(tag.unwrap_or(slot))
    }

    /// The shard of a key whose slot is not known yet.
    #[must_use]
    pub fn shard_of_key(&self, key: &[u8]) -> CoreId {
        self.shard_of(key, SlotId::of(key))
    }

    /// The distinct shards of these keys, in ascending order.
    pub(crate) fn shards_of<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> Vec<CoreId> {
        let mut shards: Vec<CoreId> = keys.map(|key| self.shard_of_key(key)).collect();
        shards.sort_unstable();
        shards.dedup();
        shards
    }

    /// The shard of the keys whose tag has this slot.
    #[inline]
    #[must_use]
    pub fn shard_of_slot(&self, slot: SlotId) -> CoreId {
        CoreId(self.slot_map.shard_of(slot.get(), self.shards))
    }

    /// The slot of a key's hash tag, or of the part that a pattern matches. `None` without either.
    #[inline(never)]
    #[must_use]
    pub fn tag_slot_of(&self, key: &[u8]) -> Option<SlotId> {
        if has_hash_tag(key) {
            return Some(SlotId::of(key));
        }
        let len = self.patterns.iter().find_map(|parts| matched_len(parts, key))?;
        Some(SlotId::of(&key[..len]))
    }

    /// A digest of the patterns; 0 if there are none.
    #[must_use]
    pub fn digest(&self) -> u64 {
        // FNV-1a: the number must never change, because it is written to pools.
        let bytes = self.patterns.iter().flat_map(|parts| parts.join(&b'*').into_iter().chain([0]));
        let digest = bytes.fold(0xcbf2_9ce4_8422_2325, |digest: u64, byte| {
            (digest ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
        });
        if self.patterns.is_empty() { 0 } else { digest.max(1) }
    }
}

/// The length of the shortest key prefix that a pattern matches. `None` if it does not match.
fn matched_len(parts: &[Vec<u8>], key: &[u8]) -> Option<usize> {
    let (first, others) = parts.split_first()?;
    let mut at = key.starts_with(first).then_some(first.len())?;
    for part in others {
        let rest = key.get(at..)?;
        at += part.len()
            + match part[..] {
                [separator] => find_byte(separator, rest)?,
                _ => memchr::memmem::find(rest, part)?,
            };
    }
    Some(at).filter(|len| *len > 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_matches_as_little_as_it_can() {
        // Covers names with several parts, keys that are too short, and trailing stars.
        for (pattern, key, matched) in [
            ("bull:*:", "bull:emails:wait", "bull:emails:"),
            ("bull:*:", "bull:emails:a:b", "bull:emails:"),
            ("bull:*:", "bull::wait", "bull::"),
            ("bull:*:", "bull:emails", ""),
            ("bull:*:", "a:bull:emails:wait", ""),
            ("a*b*c", "a-b-c-b-c", "a-b-c"),
            ("user", "user:7", "user"),
            ("user:*", "user:7", "user:"),
            ("*", "user:7", ""),
        ] {
            let parts: Vec<Vec<u8>> = pattern.split('*').map(Into::into).collect();
            let len = matched_len(&parts, key.as_bytes()).unwrap_or(0);
            assert_eq!(&key[..len], matched, "{pattern} {key}");
        }
    }

    #[test]
    fn matching_keys_share_one_shard() {
        // All keys of a queue do. Keys of other queues, with hash tags, or without a match are
        // distributed as usual.
        let patterns = ["bull:*:".to_owned(), "cart:*:".to_owned()];
        let colocation = KeyColocation::new(&patterns, SlotMap::Modulo, 7);
        let plain = KeyColocation::new(&[], SlotMap::Modulo, 7);
        let shard = |colocation: &KeyColocation, key: &str| {
            colocation.shard_of(key.as_bytes(), SlotId::of(key.as_bytes()))
        };
        let mut shards = Vec::new();
        for queue in 0..20 {
            let of_job = |job| shard(&colocation, &format!("bull:{queue}:{job}"));
            assert!((0..50).all(|job| of_job(job) == of_job(0)));
            shards.push(of_job(0));
            for key in [format!("bull:{{{queue}}}:1"), format!("bull:{queue}"), queue.to_string()] {
                assert_eq!(shard(&colocation, &key), shard(&plain, &key), "{key}");
            }
        }
        shards.sort_unstable();
        shards.dedup();
        assert!(shards.len() > 3);
        let one = KeyColocation::new(&patterns, SlotMap::Modulo, 1);
        assert_eq!([plain.digest(), one.digest()], [0; 2]);
        assert_eq!(colocation.digest(), 0x78c4_1617_a3e6_9302);
    }
}
