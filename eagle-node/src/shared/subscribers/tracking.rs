//! What all cores know about tracking clients: which prefixes they track, and which are connected.
//!
//! A session owns its registrations. So they move with it between cores, and end with it.

use std::{
    iter,
    sync::{
        Arc, Mutex, MutexGuard, OnceLock, PoisonError,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
};

use ahash::AHashSet;

use crate::origin::ClientId;

/// Only this many bytes of a prefix are hashed.
const PREFIX_BYTES_MAX: usize = 64;
/// The buckets take 256 KiB, from the first `BCAST` client on.
const BUCKET_BITS: u32 = 16;

/// A counting filter of the `BCAST` prefixes of all cores. It has no false negatives.
#[derive(Debug, Default)]
pub(crate) struct PrefixFilter(OnceLock<Arc<PrefixCounts>>);

#[derive(Debug)]
struct PrefixCounts {
    by_length: Box<[AtomicU32]>,
    by_bucket: Box<[AtomicU32]>,
}

/// Keeps prefixes in the [`PrefixFilter`] until it is dropped.
#[derive(Debug)]
pub(crate) struct PrefixRegistration {
    counts: Arc<PrefixCounts>,
    /// The length and bucket of each.
    entries: Vec<(usize, usize)>,
}

impl PrefixFilter {
    pub(crate) fn register(&self, prefixes: &[Box<[u8]>]) -> PrefixRegistration {
        let zeros = |len| iter::repeat_with(AtomicU32::default).take(len).collect();
        let counts = Arc::clone(self.0.get_or_init(|| {
            let (by_length, by_bucket) = (zeros(PREFIX_BYTES_MAX + 1), zeros(1 << BUCKET_BITS));
            Arc::new(PrefixCounts { by_length, by_bucket })
        }));
        let entries: Vec<_> = prefixes.iter().filter_map(|it| prefix_buckets(it).last()).collect();
        for &(length, bucket) in &entries {
            counts.by_length[length].fetch_add(1, Ordering::SeqCst);
            counts.by_bucket[bucket].fetch_add(1, Ordering::SeqCst);
        }
        PrefixRegistration { counts, entries }
    }

    /// Whether a key may begin with a registered prefix.
    pub(crate) fn may_match(&self, key: &[u8]) -> bool {
        let Some(counts) = self.0.get() else { return false };
        prefix_buckets(key).any(|(length, bucket)| {
            counts.by_length[length].load(Ordering::SeqCst) > 0
                && counts.by_bucket[bucket].load(Ordering::SeqCst) > 0
        })
    }
}

impl Drop for PrefixRegistration {
    fn drop(&mut self) {
        for &(length, bucket) in &self.entries {
            self.counts.by_length[length].fetch_sub(1, Ordering::SeqCst);
            self.counts.by_bucket[bucket].fetch_sub(1, Ordering::SeqCst);
        }
    }
}

/// The length and bucket of each prefix of a key, beginning with the empty one.
fn prefix_buckets(key: &[u8]) -> impl Iterator<Item = (usize, usize)> {
    let buckets = key.iter().take(PREFIX_BYTES_MAX).scan(1, |hash: &mut u64, byte| {
        *hash = (*hash ^ u64::from(*byte)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        Some((*hash >> (u64::BITS - BUCKET_BITS)) as usize)
    });
    iter::once(0).chain(buckets).enumerate()
}

/// The connected clients whose reads are or were tracked, by their first addresses.
#[derive(Debug, Default)]
pub(crate) struct TrackedReaders {
    connected: Mutex<Arc<AHashSet<ClientId>>>,
    removed_count: AtomicU64,
}

/// Keeps a client among the [`TrackedReaders`] until it is dropped. An address has one at most.
#[derive(Debug)]
pub(crate) struct ReaderRegistration {
    readers: Arc<TrackedReaders>,
    pub(crate) address: ClientId,
}

impl TrackedReaders {
    pub(crate) fn register(self: &Arc<Self>, address: ClientId) -> ReaderRegistration {
        let is_new = Arc::make_mut(&mut self.lock()).insert(address);
        debug_assert!(is_new, "an address has one registration");
        ReaderRegistration { readers: Arc::clone(self), address }
    }

    /// A snapshot. Hold it briefly, because a change copies the set meanwhile.
    pub(crate) fn connected(&self) -> Arc<AHashSet<ClientId>> {
        self.lock().clone()
    }

    /// How many registrations have ended.
    pub(crate) fn removed_count(&self) -> u64 {
        self.removed_count.load(Ordering::Acquire)
    }

    fn lock(&self) -> MutexGuard<'_, Arc<AHashSet<ClientId>>> {
        self.connected.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl Drop for ReaderRegistration {
    fn drop(&mut self) {
        Arc::make_mut(&mut self.readers.lock()).remove(&self.address);
        self.readers.removed_count.fetch_add(1, Ordering::Release);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prefix_matches_until_its_last_registration_ends() {
        // Some prefixes are longer than the hashed part. The empty one matches every key.
        let (filter, key) = (PrefixFilter::default(), [b'k'; PREFIX_BYTES_MAX + 2]);
        for length in 0..=key.len() {
            let [first, second] = [(); 2].map(|()| filter.register(&[key[..length].into()]));
            drop(first);
            assert!(filter.may_match(&key) && filter.may_match(&key[..length]));
            assert_eq!(filter.may_match(&[b'x'; 100]), length == 0);
            drop(second);
            assert!(!filter.may_match(&key));
        }
    }
}
