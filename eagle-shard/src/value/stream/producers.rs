//! Idempotent stream producers: recent entries are tracked, so that a resent entry is not added
//! twice.
//!
//! A producer identifies each entry by an *idempotency ID*, given explicitly or derived from the
//! entry's fields. Producer names and IDs may be long, so keys hold their digests, and values the
//! full text. They are stored as *items* of the stream, sorted by key: `sent_key` finds an entry by
//! producer and idempotency ID, and `sent_by_id_key` by producer and entry ID. In `changes`, `None`
//! removes an item.
//!
//! IDs are dropped when they expire, and the oldest ones when a producer has too many. Each added
//! entry prunes its own producer and the next one. `producer_expiry` does the rest.

use std::ops::ControlFlow;

use sha1::{Digest as _, Sha1};
use xxhash_rust::xxh3::Xxh3Default;

use super::{StreamId, StreamView, item};

/// A digest in a key.
type NameDigest = [u8; 16];

/// Limit on the pruning of another producer's IDs for one entry.
const PRUNED_MAX: usize = 100;
/// Limit on the producers that one step of the background work prunes.
const PRUNED_PRODUCERS_MAX: usize = 4;

/// A stream's settings and counters for idempotent producers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProducerStats {
    /// How long IDs are kept, in seconds. 0 means [`Self::DEFAULT_LIMIT`].
    pub duration_s: u64,
    /// Maximum IDs per producer. 0 means [`Self::DEFAULT_LIMIT`].
    pub ids_max: u64,
    /// The number of entries ever added with an idempotency ID.
    pub added: u64,
    /// The number of duplicates that were skipped.
    pub duplicates: u64,
}

impl ProducerStats {
    /// The default for both the duration and the maximum.
    pub const DEFAULT_LIMIT: u64 = 100;

    /// How long IDs are kept, in seconds.
    #[must_use]
    pub fn duration_s(&self) -> u64 {
        if self.duration_s == 0 { Self::DEFAULT_LIMIT } else { self.duration_s }
    }

    /// Maximum IDs per producer.
    #[must_use]
    pub fn ids_max(&self) -> u64 {
        if self.ids_max == 0 { Self::DEFAULT_LIMIT } else { self.ids_max }
    }

    /// The time of the oldest IDs that are still valid, in Unix milliseconds.
    fn oldest_ms(&self, now_ms: u64) -> u64 {
        now_ms.saturating_sub(self.duration_s() * 1000)
    }
}

/// A producer's name and an entry's idempotency ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdempotencyKey<'a> {
    /// The producer.
    pub producer: &'a [u8],
    /// The idempotency ID.
    pub id: &'a [u8],
}

fn digest_of(name: &[u8]) -> NameDigest {
    *Sha1::digest(name).first_chunk().expect("it has 20 bytes")
}

/// Derives an idempotency ID from an entry's fields, independent of their order. It is the same as
/// in Redis 8.8.
#[must_use]
pub fn derive_idempotency_id<'f>(fields: impl Iterator<Item = (&'f [u8], &'f [u8])>) -> [u8; 16] {
    let (mut sums, mut xors) = ([0_u64; 2], [0_u64; 2]);
    for (field, value) in fields {
        let mut hasher = Xxh3Default::new();
        hasher.update(field);
        hasher.update(&(field.len() as u64).to_le_bytes());
        hasher.update(value);
        let hash = hasher.digest128();
        for (nth, half) in [hash as u64, (hash >> 64) as u64].into_iter().enumerate() {
            (sums[nth], xors[nth]) = (sums[nth].wrapping_add(half), xors[nth] ^ half);
        }
    }
    let [low, high] = [0, 1].map(|nth| u128::from(sums[nth] ^ xors[1 - nth].rotate_left(1)));
    (high << 64 | low).to_le_bytes()
}

/// The ID that EagleDB 0.4.0 derives.
#[must_use]
pub fn derive_legacy_id<'f>(fields: impl Iterator<Item = (&'f [u8], &'f [u8])>) -> [u8; 16] {
    let digest = |(field, value): (&[u8], &[u8])| {
        let pair = Sha1::new().chain_update((field.len() as u64).to_le_bytes());
        pair.chain_update(field).chain_update(value).finalize()
    };
    let mut pairs: Vec<_> = fields.map(digest).collect();
    pairs.sort_unstable();
    digest_of(&pairs.concat())
}

impl StreamView<'_> {
    /// Whether the stream has any producer state.
    #[must_use]
    pub fn has_producers(&self) -> bool {
        self.metadata().producers != ProducerStats::default() || self.producer_count() > 0
    }

    /// How many producers there are.
    #[must_use]
    pub fn producer_count(&self) -> usize {
        self.count(&item::producer_key(&[]))
    }

    /// The number of tracked idempotency IDs.
    #[must_use]
    pub fn idempotency_id_count(&self) -> usize {
        self.count(&item::sent_key(&[], &[]))
    }

    /// The ID of the entry that a producer has sent with this idempotency ID.
    #[must_use]
    pub fn find_duplicate(
        &self,
        idempotency_key: IdempotencyKey<'_>,
        now_ms: u64,
    ) -> Option<StreamId> {
        let key =
            item::sent_key(&digest_of(idempotency_key.producer), &digest_of(idempotency_key.id));
        let (id, name) = self.get(&key)?.split_first_chunk::<16>()?;
        let id = StreamId::from_bytes(id);
        let is_match =
            name == idempotency_key.id && id.ms >= self.metadata().producers.oldest_ms(now_ms);
        is_match.then_some(id)
    }

    /// Tracks an entry that a producer has sent, and prunes old ones.
    pub fn track_idempotent(
        &mut self,
        idempotency_key: IdempotencyKey<'_>,
        id: StreamId,
        now_ms: u64,
    ) {
        let (producer, name) = (digest_of(idempotency_key.producer), digest_of(idempotency_key.id));
        let stats = self.metadata().producers;
        let keep_max = usize::try_from(stats.ids_max()).unwrap_or(usize::MAX) - 1;
        self.prune_producer(&producer, stats.oldest_ms(now_ms), keep_max, usize::MAX);
        if let Some(other) = self.next_producer(&producer) {
            let left = self.prune_producer(&other, stats.oldest_ms(now_ms), usize::MAX, PRUNED_MAX);
            if left == 0 {
                self.changes.insert(item::producer_key(&other), None);
            }
        }
        // An entry has one ID of each producer.
        if let Some(displaced) = self.get(&item::sent_by_id_key(&producer, id)) {
            self.changes.insert(item::sent_key(&producer, displaced), None);
        }
        self.changes.insert(item::producer_key(&producer), Some(idempotency_key.producer.to_vec()));
        self.changes.insert(
            item::sent_key(&producer, &name),
            Some([&id.to_bytes(), idempotency_key.id].concat()),
        );
        self.changes.insert(item::sent_by_id_key(&producer, id), Some(name.to_vec()));
    }

    /// Removes some expired IDs, and the producers that have none left. Returns the number of
    /// producers visited, and when the next ID expires.
    pub(super) fn prune_expired_ids(&mut self, now_ms: u64) -> (usize, Option<u64>) {
        let (stats, prefix) = (self.metadata().producers, item::producer_key(&[]));
        let (mut visited, mut expired, mut next_ms) = (0, Vec::new(), None);
        self.for_each_item(&prefix, &prefix, |producer, _| {
            let ids = item::sent_by_id_key(producer, StreamId::ZERO);
            let (ids, mut first_ms) = (&ids[..ids.len() - 16], 0);
            self.for_each_item(ids, ids, |id, _| {
                first_ms = StreamId::from_bytes(id).ms;
                ControlFlow::Break(())
            });
            let expiry_ms = first_ms.saturating_add(stats.duration_s() * 1000 + 1);
            next_ms = Some(expiry_ms.min(next_ms.unwrap_or(u64::MAX)));
            expired.extend(producer.first_chunk::<16>().copied().filter(|_| expiry_ms <= now_ms));
            visited += 1;
            match expired.len() {
                PRUNED_PRODUCERS_MAX => ControlFlow::Break(()),
                _ => ControlFlow::Continue(()),
            }
        });
        for producer in expired {
            if self.prune_producer(&producer, stats.oldest_ms(now_ms), usize::MAX, PRUNED_MAX) == 0
            {
                self.changes.insert(item::producer_key(&producer), None);
            }
        }
        (visited, next_ms)
    }

    /// Removes all producers.
    pub fn clear_producers(&mut self) {
        let (mut keys, first) = (Vec::new(), item::producer_key(&[]));
        // Everything from the first producer up to the entries is producer state.
        self.for_each_item(&first, &[], |key, _| {
            if !item::is_producer_key(key) {
                return ControlFlow::Break(());
            }
            keys.push(item::ItemKey::from(key));
            ControlFlow::Continue(())
        });
        self.changes.extend(keys.into_iter().map(|key| (key, None)));
    }

    /// Visits the tracked entries, oldest first for each producer.
    pub fn for_each_idempotent(&self, mut emit: impl FnMut(IdempotencyKey<'_>, StreamId)) {
        let prefix = item::sent_by_id_key(&[], StreamId::ZERO);
        let prefix = &prefix[..prefix.len() - 16];
        self.for_each_item(prefix, prefix, |key, name| {
            let Some((producer, id)) = key.split_first_chunk::<16>() else {
                return ControlFlow::Continue(());
            };
            if let (Some(producer_name), Some(value)) =
                (self.get(&item::producer_key(producer)), self.get(&item::sent_key(producer, name)))
            {
                let idempotency_key =
                    IdempotencyKey { producer: producer_name, id: value.get(16..).unwrap_or(&[]) };
                emit(idempotency_key, StreamId::from_bytes(id));
            }
            ControlFlow::Continue(())
        });
    }

    /// Removes a producer's IDs that are older than `oldest_ms`, and the oldest beyond `keep_max`.
    /// Returns how many are left.
    fn prune_producer(
        &mut self,
        producer: &NameDigest,
        oldest_ms: u64,
        keep_max: usize,
        limit: usize,
    ) -> usize {
        let prefix = item::sent_by_id_key(producer, StreamId::ZERO);
        let prefix = &prefix[..prefix.len() - 16];
        let (mut left, mut removed) = (self.count(prefix), Vec::new());
        self.for_each_item(prefix, prefix, |id, name| {
            let id = StreamId::from_bytes(id);
            if removed.len() == limit || id.ms >= oldest_ms && left <= keep_max {
                return ControlFlow::Break(());
            }
            left -= 1;
            removed.push(item::sent_by_id_key(producer, id));
            removed.push(item::sent_key(producer, name));
            ControlFlow::Continue(())
        });
        self.changes.extend(removed.into_iter().map(|key| (key, None)));
        left
    }

    /// The next producer after this one, wrapping around.
    fn next_producer(&self, producer: &NameDigest) -> Option<NameDigest> {
        let prefix = item::producer_key(&[]);
        let mut found = None;
        for from in [item::producer_key(producer), prefix.clone()] {
            self.for_each_item(&from, &prefix, |other, _| {
                found = other.first_chunk().copied().filter(|other| other != producer);
                if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            if found.is_some() {
                break;
            }
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_derived_id_is_that_of_redis() {
        // Recorded from a DUMP of Redis 8.8.
        let fields = [("field", "val"), ("ab", "cdefg")];
        let id = derive_idempotency_id(fields.iter().map(|(a, b)| (a.as_bytes(), b.as_bytes())));
        assert_eq!(&id, b"N\t\x98\x84\xf6\x93)\xc8\xcaI\x9b\x83r\x86\xdd\xb3");
    }
}
