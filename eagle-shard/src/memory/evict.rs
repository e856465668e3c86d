//! Eviction: removes keys under `maxmemory-policy` to free memory.
//!
//! Victims are found by sampling, so that `maxmemory-samples` means the same as in Redis: the
//! coldest sampled keys enter a list of the [`CANDIDATES_MAX`] best candidates, and the best of
//! those is evicted. A candidate's *coldness* is Redis' idle score: idle time, inverse frequency or
//! earliest expiry.
//!
//! Keys are sampled one index bucket at a time. A bucket holds the LRU/LFU access stamps of about
//! twenty keys in four cache lines, and no record is read, so the cost of Redis' five samples buys
//! about four times as many. `maxmemory-samples` is the minimum. If a volatile policy finds no key
//! with an expiry by random sampling, it uses the index's per-bucket lower bounds on expiry times.
//!
//! A candidate is checked again before eviction. If it has moved, been deleted or been accessed
//! since, it is dropped from the list. Some keys are *exempt* from eviction: those that are
//! *locked*, because a crash may still roll back their last write, and *foreign* ones, in slots
//! that another shard owns. Idle times use [`access_clock`].
//!
//! # Eviction during compaction
//!
//! Evicting keys one by one leaves dead records all over the log, with or without a pool. Space is
//! reused only in whole *extents*, the fixed-size pieces of the log, so each must be compacted out
//! of its extent. So eviction is done as part of compaction, as in Segcache (NSDI 2021): the
//! compactor *walks* (scans the records of) a mostly cold extent ([`extent_clock`]), moves the warm
//! keys and drops the others ([`crate::persistence::tombstones`]). The coldness threshold comes
//! from a sample taken before the walk ([`EvictThreshold`]). Keys are evicted one by one only if
//! few are evictable, or while their extents are open or not synced.

pub(crate) mod access_clock;
mod cold;
mod extent_clock;
pub(crate) mod rating;

use std::cmp::Reverse;

use eagle_pmem::{ExtentId, Record, RecordKind};
use smallvec::SmallVec;

use super::{access_time::AccessMetric, limit::EVICTION_WORK};
use crate::{
    background::AgingPass,
    call::{DbId, UnixMs},
    dash::{EntryPos, HashedKey, IndexEntry, SegmentId},
    keyspace::{Database, FoundKey, change::KeyEvent, offset_of},
    shard::Shard,
};

/// Candidates kept (`EVPOOL_SIZE`).
const CANDIDATES_MAX: usize = 16;

/// Buckets sampled for an evictable key before falling back to the expiry bounds.
const RANDOM_SAMPLES_MAX: usize = 8;

/// Maximum number of records read for their expiry per sample, beyond the configured sample count.
const EXPIRY_READS_MAX: usize = 8;

/// Up to this many keys, all access stamps are reset immediately on a change between LRU and LFU.
const IMMEDIATE_RESET_KEYS: usize = 1 << 14;

/// Sampling attempts to find an evictable key when most keys are locked.
const LOCKED_TRIES: usize = 16;

/// Buckets sampled to compute a threshold, and the approximate number of keys in them.
const THRESHOLD_BUCKETS: usize = 12;
const THRESHOLD_KEYS: usize = 256;

/// How long a threshold stays valid, in milliseconds. Coldness is measured in seconds.
const THRESHOLD_TTL_MS: u64 = 500;

/// A step that has freed so many bytes evicts no further key.
const STEP_BYTES_MAX: u64 = 64 << 10;

/// The coldness from which a compaction walk evicts keys.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EvictThreshold {
    policy: EvictPolicy,
    coldness: u64,
    sampled_at: UnixMs,
    /// The log's live bytes when the current step began.
    live_bytes_before: u64,
}

impl EvictThreshold {
    /// Whether the threshold is still valid.
    fn is_valid(&self, now: UnixMs) -> bool {
        now.0.saturating_sub(self.sampled_at.0) < THRESHOLD_TTL_MS
    }
}

/// An eviction policy (`maxmemory-policy`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictPolicy {
    /// Only keys with an expiry.
    pub volatile: bool,
    /// The order of eviction.
    pub order: EvictionOrder,
}

impl EvictPolicy {
    fn evictable_keys(self, database: &Database) -> usize {
        if self.volatile { database.expiring_keys } else { database.key_index.len() }
    }
}

/// Which keys are evicted first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EvictionOrder {
    /// The least recently used.
    Lru,
    /// The least frequently used.
    Lfu,
    /// Random keys.
    Random,
    /// Those that expire soonest; all must have an expiry.
    Ttl,
}

/// The eviction settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionConfig {
    /// The policy; `None` for `noeviction`.
    pub policy: Option<EvictPolicy>,
    /// No key is evicted, because a primary decides that. Accesses are still recorded.
    pub is_suspended: bool,
    /// A change resets the idle time of its key (the LRM policies). Commands must then run without
    /// [`ExecOptions::records_access`](crate::shard::ExecOptions::records_access).
    pub counts_only_changes: bool,
    /// Minimum number of keys sampled per eviction; not 0.
    pub samples: usize,
    /// `lfu-log-factor`: the larger it is, the more accesses a count represents.
    pub log_factor: u32,
    /// `lfu-decay-time`: minutes after which a count is decremented, 0 for never.
    pub decay_minutes: u32,
}

impl Default for EvictionConfig {
    /// Redis' defaults.
    fn default() -> Self {
        Self {
            policy: None,
            is_suspended: false,
            counts_only_changes: false,
            samples: 5,
            log_factor: 10,
            decay_minutes: 1,
        }
    }
}

impl EvictionConfig {
    fn active_policy(&self) -> Option<EvictPolicy> {
        self.policy.filter(|_| !self.is_suspended)
    }

    fn metric(&self) -> AccessMetric {
        match self.policy {
            Some(EvictPolicy { order: EvictionOrder::Lfu, .. }) => {
                AccessMetric::Lfu { log_factor: self.log_factor, decay_minutes: self.decay_minutes }
            }
            _ => AccessMetric::Lru,
        }
    }
}

/// The keys of a bucket, or of a *segment* (a group of buckets) if few are evictable.
type SampledKeys = SmallVec<(EntryPos, IndexEntry), 32>;

/// A key in the eviction pool.
#[derive(Clone, Copy, Debug)]
struct EvictCandidate {
    db: u16,
    pos: EntryPos,
    /// The offset of its record, to detect whether the entry has changed.
    offset: u64,
    coldness: u64,
}

/// The eviction state of a shard.
#[derive(Default)]
pub(crate) struct KeyEvictor {
    config: EvictionConfig,
    metric: AccessMetric,
    /// The coldest last.
    candidate_pool: Vec<EvictCandidate>,
    /// Chosen victims, and sampled keys without a coldness, whose records are being read (`cold`).
    victims: Vec<EvictCandidate>,
    unrated: Vec<EvictCandidate>,
    /// Where to resume the search for keys with an expiry when sampling finds none.
    expiry_cursor: (u16, SegmentId),
    /// The last search for a victim found only keys in slots of other nodes.
    found_only_foreign: bool,
    rating: rating::RatingState,
    extent_clock: extent_clock::ExtentClock,
    /// How far the clock of access stamps is ahead of `idle_clock`; wraps around.
    clock_offset_ms: u64,
    /// That clock in the checkpoint or snapshot from which the index was restored.
    restored_clock: Option<access_clock::SavedAccessClock>,
}

impl KeyEvictor {
    /// The current meaning of access stamps.
    #[inline]
    pub(crate) fn metric(&self) -> AccessMetric {
        self.metric
    }

    fn offer(&mut self, candidate: EvictCandidate) {
        let is_full = self.candidate_pool.len() == CANDIDATES_MAX;
        if is_full && candidate.coldness <= self.candidate_pool[0].coldness
            || self.candidate_pool.iter().any(|pooled| pooled.offset == candidate.offset)
        {
            return;
        }
        if is_full {
            self.candidate_pool.remove(0);
        }
        let at = self.candidate_pool.partition_point(|pooled| pooled.coldness < candidate.coldness);
        self.candidate_pool.insert(at, candidate);
    }
}

impl Shard {
    /// Changes the eviction settings.
    pub fn set_eviction(&mut self, config: EvictionConfig) {
        self.changes.set_resets_idle_time(config.counts_only_changes);
        let metric = config.metric();
        let needs_reset =
            std::mem::discriminant(&metric) != std::mem::discriminant(&self.evictor.metric);
        if config != self.evictor.config || metric != self.evictor.metric {
            let time = self.access_clock();
            let KeyEvictor { rating, restored_clock, .. } = std::mem::take(&mut self.evictor);
            self.evictor =
                KeyEvictor { config, metric, rating, restored_clock, ..KeyEvictor::default() };
            self.set_access_clock(time);
        }
        if needs_reset {
            // Restarts the background pass over all access stamps, in the mode that resets them.
            self.access_aging = AgingPass::reset();
            self.age_access_stamps(IMMEDIATE_RESET_KEYS);
        }
    }

    /// Whether any key can be evicted now.
    pub(crate) fn can_evict_now(&self) -> bool {
        self.eviction_enabled && !self.eviction_exempt_keys.covers_all() && self.has_candidates()
    }

    /// Whether any key can be evicted, now or after locks and pauses end. No write is rejected
    /// while this is true.
    #[must_use]
    pub fn can_evict_eventually(&self) -> bool {
        self.has_candidates() && !(self.evictor.found_only_foreign && self.foreign_slots.is_some())
    }

    /// Whether the policy can evict any key (`allkeys-*`).
    #[must_use]
    pub fn evicts_all_keys(&self) -> bool {
        self.evictor.config.active_policy().is_some_and(|policy| !policy.volatile)
    }

    /// Whether later evictions can make up for current writes.
    pub(crate) fn can_evict_later(&self) -> bool {
        self.evicts_all_keys() || self.has_candidates()
    }

    /// Whether the policy applies to at least one key of the shard.
    fn has_candidates(&self) -> bool {
        match self.evictor.config.active_policy() {
            None => false,
            Some(EvictPolicy { volatile: true, .. }) => {
                self.databases.iter().any(|database| database.expiring_keys > 0)
            }
            Some(EvictPolicy { volatile: false, .. }) => !self.is_empty(),
        }
    }

    /// Whether compaction walks evict keys: if compaction is needed anyway and many keys are
    /// evictable.
    pub(crate) fn evicts_during_compaction(&self) -> bool {
        let Some(policy) = self.evictor.config.active_policy() else {
            return false;
        };
        if self.config.is_memory_only && self.log.compaction_skips_pinned() {
            // A snapshot keeps the extents in memory, so the copies would only add to it.
            return false;
        }
        if policy.order == EvictionOrder::Ttl && self.log.has_cold_data() {
            // A threshold would take hundreds of reads.
            return false;
        }
        let count = |of: fn(&Database) -> usize| self.databases.iter().map(of).sum::<usize>();
        !policy.volatile
            || count(|database| database.expiring_keys) * 2
                >= count(|database| database.key_index.len())
    }

    /// Samples keys to compute the eviction threshold, and suggests the extent in which the sampled
    /// victims have the most bytes. `None` if no sampled key is evictable.
    fn sample_threshold(
        &mut self,
        policy: EvictPolicy,
    ) -> Option<(EvictThreshold, Option<ExtentId>)> {
        let has_exempt = !self.eviction_exempt_keys.is_empty() || self.foreign_slots.is_some();
        let mut seen = Vec::with_capacity(THRESHOLD_KEYS);
        for _ in 0..THRESHOLD_BUCKETS {
            let db = self.random_database(policy);
            let mut rng = self.rng.fork();
            let entries = self.databases[usize::from(db)].key_index.sample(&mut rng);
            for (pos, entry) in candidates(entries, policy, self.evictor.config.samples) {
                let extent = self.log.extent_of(offset_of(entry));
                // On a tie, older keys are evicted first.
                let (coldness, sequence) = match policy.order {
                    EvictionOrder::Random => (0, self.rng.u64(..)),
                    order => (self.coldness(order, entry), self.log.extent(extent).sequence()),
                };
                let bytes = self.sampled_bytes(pos, entry);
                seen.push((Reverse(coldness), sequence, offset_of(entry), bytes));
            }
        }
        // Evict one key per `maxmemory-samples` sampled, as Redis does.
        let samples = self.evictor.config.samples.max(2);
        let count = (seen.len() / samples).max(1);
        let last = count.min(seen.len()).checked_sub(1)?;
        seen.select_nth_unstable(last).0.sort_unstable();
        // Fewer keys suffice if they have twice that share of the bytes. Otherwise the threshold
        // would include small hot keys, and a walk evicts thousands of those. A sample has few
        // large values, so one of them often has the plain share by chance.
        let mut wanted = 2 * seen.iter().map(|key| key.3).sum::<u64>() / samples as u64;
        let enough = seen[..last].iter().position(|key| {
            wanted = wanted.saturating_sub(key.3);
            wanted == 0
        });
        let last = enough.unwrap_or(last);
        let (Reverse(coldness), ..) = seen[last];
        let mut votes = SmallVec::<(ExtentId, u64, Reverse<u64>), 64>::new();
        for &(_, sequence, offset, bytes) in &seen[..=last] {
            let is_exempt = |record: Record<'_>| self.is_exempt_from_eviction(record.key());
            if has_exempt && self.log.try_read(offset).is_some_and(is_exempt) {
                continue;
            }
            let extent = self.log.extent_of(offset);
            match votes.iter_mut().find(|vote| vote.0 == extent) {
                Some(vote) => vote.1 += bytes,
                None => votes.push((extent, bytes, Reverse(sequence))),
            }
        }
        let walkable = votes.into_iter().filter(|vote| self.log.can_walk(vote.0));
        let suggested = walkable.max_by_key(|&(_, bytes, age)| (bytes, age)).map(|vote| vote.0);
        let sampled_at = self.idle_clock;
        Some((EvictThreshold { policy, coldness, sampled_at, live_bytes_before: 0 }, suggested))
    }

    /// The approximate size of a sampled value. It reads nothing from the disk.
    fn sampled_bytes(&self, pos: EntryPos, entry: IndexEntry) -> u64 {
        /// Assumed for a value with chunks or elements, which would take too long to measure.
        const LARGE_VALUE_BYTES: u64 = 64 << 10;
        if self.log.has_cold_data() {
            self.log.mean_record_bytes(offset_of(entry))
        } else if self.log.read(offset_of(entry)).kind() == RecordKind::Head {
            LARGE_VALUE_BYTES
        } else {
            self.memory_usage(FoundKey::new(&self.log, pos, entry)) as u64
        }
    }

    /// Whether a walk evicts the key of this entry.
    #[inline]
    pub(crate) fn should_evict(&mut self, threshold: EvictThreshold, entry: IndexEntry) -> bool {
        self.is_beyond(threshold, entry)
            && (threshold.policy.order != EvictionOrder::Random || self.rng.bool())
    }

    /// Whether the key of this entry is evictable, and at least as cold as the threshold.
    fn is_beyond(&self, threshold: EvictThreshold, entry: IndexEntry) -> bool {
        (entry.has_expiry() || !threshold.policy.volatile)
            && self.coldness(threshold.policy.order, entry) >= threshold.coldness
            && !self.is_exempt_from_eviction(self.log.read(offset_of(entry)).key())
    }

    /// Whether the step must end before it evicts another key. A few adjacent records may stand
    /// for much of the data.
    pub(crate) fn has_evicted_enough(&self, threshold: EvictThreshold) -> bool {
        !self.lazy_free.is_empty()
            || self.log.usage().bytes_live + STEP_BYTES_MAX <= threshold.live_bytes_before
    }

    /// Evicts a key. Returns false if none is evictable, or there is no space for its tombstone.
    pub(crate) fn evict_one(&mut self) -> bool {
        let Some(policy) = self.evictor.config.active_policy() else {
            return false;
        };
        if !self.can_evict_now() {
            return false;
        }
        if self.log.has_cold_data() {
            return self.evict_one_with_cold_data(policy);
        }
        let mut tries = 0;
        while self.eviction_exempt_keys.is_empty() && self.foreign_slots.is_none()
            || tries < LOCKED_TRIES
        {
            tries += 1;
            if policy.order == EvictionOrder::Random {
                let (db, pos, entry) = self.random_evictable(policy);
                if self.is_exempt_from_eviction(self.log.read(offset_of(entry)).key()) {
                    continue;
                }
                return self.evict(DbId(db), FoundKey::new(&self.log, pos, entry));
            }
            self.fill_pool(policy);
            while let Some(candidate) = self.evictor.candidate_pool.pop() {
                if let Some(found) = self.recheck_candidate(policy, &candidate) {
                    return self.evict(DbId(candidate.db), found);
                }
            }
        }
        self.evictor.found_only_foreign = self.eviction_exempt_keys.is_empty();
        false
    }

    /// Evicts the given key.
    pub(crate) fn evict(&mut self, db: DbId, found: FoundKey) -> bool {
        let hashed = HashedKey::of_key(self.config.seed, self.record(found).key());
        // Many keys share one tombstone, which the caller writes with `flush_tombstones`.
        let is_removed = self.remove_deferring_tombstone(db, hashed, found, KeyEvent::EVICTED);
        self.stats.evicted += u64::from(is_removed);
        self.evictor.found_only_foreign = false;
        is_removed
    }

    /// The entry of a candidate, if it still exists and is at least as cold as before.
    fn recheck_candidate(
        &self,
        policy: EvictPolicy,
        candidate: &EvictCandidate,
    ) -> Option<FoundKey> {
        let entry = self.unchanged_entry(policy, candidate)?;
        let is_cold = self.coldness(policy.order, entry) >= candidate.coldness;
        let is_cold =
            is_cold && !self.is_exempt_from_eviction(self.log.read(offset_of(entry)).key());
        is_cold.then(|| FoundKey::new(&self.log, candidate.pos, entry))
    }

    /// The eviction score of an entry: the higher, the better the victim.
    #[inline]
    fn coldness(&self, order: EvictionOrder, entry: IndexEntry) -> u64 {
        match order {
            EvictionOrder::Ttl => {
                let expiry = self.log.read(offset_of(entry)).expiry();
                UnixMs::MAX.0 - expiry.unwrap_or(UnixMs::MAX.0).min(UnixMs::MAX.0)
            }
            _ => self.evictor.metric.coldness(entry.access_stamp(), self.access_clock()),
        }
    }

    /// Samples buckets until the configured number of keys has been offered to the pool.
    fn fill_pool(&mut self, policy: EvictPolicy) {
        let samples = self.evictor.config.samples;
        let (mut seen, mut tries) = (0, 0);
        while seen < samples && tries < RANDOM_SAMPLES_MAX + samples {
            tries += 1;
            let db = self.random_database(policy);
            let mut rng = self.rng.fork();
            let entries = self.databases[usize::from(db)].key_index.sample(&mut rng);
            let found = candidates(entries, policy, samples);
            seen += self.offer_all(db, policy.order, &found);
        }
        if seen == 0 {
            let (db, found) = self.next_expiring(policy, samples);
            self.offer_all(db, policy.order, &found);
        }
    }

    fn offer_all(
        &mut self,
        db: u16,
        order: EvictionOrder,
        found: &[(EntryPos, IndexEntry)],
    ) -> usize {
        if order == EvictionOrder::Ttl {
            found.iter().for_each(|(_, entry)| self.log.prefetch(offset_of(*entry)));
        }
        // Start at a random key, so that ties do not always favour the first in a bucket.
        let (head, tail) = found.split_at(self.rng.usize(..found.len().max(1)));
        for (pos, entry) in tail.iter().chain(head) {
            let sample = EvictCandidate { db, pos: *pos, offset: entry.offset(), coldness: 0 };
            if order != EvictionOrder::Ttl || self.log.try_read(offset_of(*entry)).is_some() {
                let coldness = self.coldness(order, *entry);
                self.evictor.offer(EvictCandidate { coldness, ..sample });
            } else if self.evictor.unrated.len() < cold::UNRATED_MAX {
                self.evictor.unrated.push(sample);
            }
        }
        found.len()
    }

    /// A random evictable key. There must be one.
    fn random_evictable(&mut self, policy: EvictPolicy) -> (u16, EntryPos, IndexEntry) {
        for _ in 0..RANDOM_SAMPLES_MAX {
            let db = self.random_database(policy);
            let key_index = &self.databases[usize::from(db)].key_index;
            let pos = key_index.random(&mut self.rng).expect("a database with keys");
            let entry = key_index.entry(pos);
            if entry.has_expiry() || !policy.volatile {
                return (db, pos, entry);
            }
        }
        let (db, found) = self.next_expiring(policy, usize::MAX - EXPIRY_READS_MAX);
        let (pos, entry) = found[self.rng.usize(..found.len())];
        (db, pos, entry)
    }

    fn evictable_key_count(&self, policy: EvictPolicy) -> usize {
        self.databases.iter().map(|database| policy.evictable_keys(database)).sum()
    }

    /// A random database, weighted by its number of evictable keys. There must be one.
    fn random_database(&mut self, policy: EvictPolicy) -> u16 {
        let all = self.evictable_key_count(policy);
        let mut nth = self.rng.usize(..all);
        let chosen = (0..self.databases.len()).find(|db| {
            let keys = policy.evictable_keys(&self.databases[*db]);
            let is_here = nth < keys;
            nth = nth.saturating_sub(keys);
            is_here
        });
        chosen.expect("as many keys as were counted") as u16
    }

    /// The keys with an expiry in the next segment that has any. There must be one.
    fn next_expiring(&mut self, policy: EvictPolicy, samples: usize) -> (u16, SampledKeys) {
        loop {
            let (db, from) = self.evictor.expiry_cursor;
            let Some(database) = self.databases.get(usize::from(db)) else {
                self.evictor.expiry_cursor = (0, SegmentId::FIRST);
                continue;
            };
            let next = if database.expiring_keys == 0 {
                None
            } else {
                database.key_index.next_due_segment(from, UnixMs::MAX.0)
            };
            let Some(segment) = next else {
                self.evictor.expiry_cursor = (db + 1, SegmentId::FIRST);
                continue;
            };
            self.evictor.expiry_cursor = (db, segment.next());
            let found = candidates(database.key_index.segment_entries(segment), policy, samples);
            if !found.is_empty() {
                return (db, found);
            }
        }
    }
}

/// Filters the evictable entries. Limits their number if their records must be read.
fn candidates(
    entries: impl Iterator<Item = (EntryPos, IndexEntry)>,
    policy: EvictPolicy,
    samples: usize,
) -> SampledKeys {
    let limit =
        if policy.order == EvictionOrder::Ttl { samples + EXPIRY_READS_MAX } else { usize::MAX };
    entries.filter(|(_, entry)| entry.has_expiry() || !policy.volatile).take(limit).collect()
}

#[cfg(test)]
mod tests;
