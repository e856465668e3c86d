//! Which shards evict: those that have the node's best victims.
//!
//! Each shard publishes a *rating*: how cold the keys are that it would evict next, and how many
//! evictable keys it has. A shard is *preferred* unless another has clearly colder victims, or
//! equally cold ones and far more keys. Sizes play no part, as they play none in Redis.
//!
//! Keys that are spread by their hashes give all shards about the same rating. All are preferred
//! then, and no writer depends on another core.

use std::sync::{
    Arc, OnceLock,
    atomic::{
        AtomicU64,
        Ordering::{Acquire, Relaxed, Release},
    },
};

use super::{EvictPolicy, EvictionOrder, THRESHOLD_BUCKETS, candidates};
use crate::{call::UnixMs, keyspace::offset_of, shard::Shard};

/// A rating is renewed after so many milliseconds, or when the keys divided by this have changed.
const RATING_TTL_MS: u64 = 100;
const CHANGED_KEYS_DIVISOR: usize = 32;
/// Idle times and TTLs count as equal within a second, plus their value divided by this.
const TOLERANCE_DIVISOR: u32 = 8;
/// Among equally cold shards, those with this percentage of the most keys are preferred.
const KEYS_PERCENT: u64 = 75;

/// The ratings of a node's shards.
#[derive(Debug, Default)]
#[repr(align(128))]
pub struct NodeVictims {
    ratings: OnceLock<Box<[AtomicU64]>>,
    /// Counts their changes.
    version: AtomicU64,
}

/// A shard without evictable keys has the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct VictimRating {
    coldness: u32,
    keys: u32,
}

/// A shard's rating, and how it compares.
#[derive(Default)]
pub(crate) struct RatingState {
    node: Arc<NodeVictims>,
    own: VictimRating,
    /// The time, the policy, the evictable keys and the count of evictions when it was made.
    basis: (UnixMs, Option<EvictPolicy>, usize, u64),
    compared_version: u64,
    is_outranked: bool,
}

impl Shard {
    /// Makes the shard compare its victims with those of the node's other shards.
    pub fn set_node_victims(&mut self, node: &Arc<NodeVictims>) {
        self.evictor.rating.node = Arc::clone(node);
    }

    /// Whether no other shard should evict before this one.
    #[inline]
    pub(crate) fn has_best_victims(&self) -> bool {
        !self.evictor.rating.is_outranked
    }

    /// Renews the shard's rating if it is outdated, and compares it with the others.
    pub fn rate_victims(&mut self) {
        let policy = self.evictor.config.active_policy().filter(|_| self.config.shard_count > 1);
        let (rated_at, rated_policy, rated_keys, evicted) = self.evictor.rating.basis;
        if policy.is_none() && rated_policy.is_none() {
            return;
        }
        let keys = policy.map_or(0, |policy| self.evictable_key_count(policy));
        let changed = keys.abs_diff(rated_keys).max(self.stats.evicted.abs_diff(evicted) as usize);
        if policy != rated_policy
            || changed > keys / CHANGED_KEYS_DIVISOR
            || self.idle_clock.0 >= rated_at.0 + RATING_TTL_MS
        {
            self.evictor.rating.basis = (self.idle_clock, policy, keys, self.stats.evicted);
            let coldness = policy.filter(|_| keys > 0).map(|it| self.sample_coldness(it, keys));
            let keys = u32::try_from(keys).unwrap_or(u32::MAX);
            self.publish_rating(VictimRating { coldness: coldness.unwrap_or(0), keys });
        }
        let version = self.evictor.rating.node.version.load(Acquire);
        if std::mem::replace(&mut self.evictor.rating.compared_version, version) != version {
            self.evictor.rating.is_outranked = policy.is_some_and(|it| self.is_outranked(it.order));
        }
    }

    /// Leaves eviction to other shards until the next rating, because its own victims are locked.
    pub(crate) fn withdraw_rating(&mut self) {
        self.publish_rating(VictimRating::default());
    }

    fn ratings(&self) -> &[AtomicU64] {
        let empty = || (0..self.config.shard_count).map(|_| AtomicU64::new(0)).collect();
        self.evictor.rating.node.ratings.get_or_init(empty)
    }

    fn publish_rating(&mut self, rating: VictimRating) {
        if std::mem::replace(&mut self.evictor.rating.own, rating) != rating {
            let bits = u64::from(rating.coldness) << 32 | u64::from(rating.keys);
            self.ratings()[usize::from(self.config.index)].store(bits, Relaxed);
            self.evictor.rating.node.version.fetch_add(1, Release);
        }
    }

    /// The coldness of the best of `maxmemory-samples` keys, as a quantile of a larger sample. For
    /// `volatile-ttl` it is the complement of the TTL in seconds.
    fn sample_coldness(&mut self, policy: EvictPolicy, keys: usize) -> u32 {
        if policy.order == EvictionOrder::Random {
            return 0;
        }
        let (samples, mut entries) = (self.evictor.config.samples.max(2), Vec::new());
        for _ in 0..THRESHOLD_BUCKETS.min(keys) {
            let (db, mut rng) = (self.random_database(policy), self.rng.fork());
            let bucket = self.databases[usize::from(db)].key_index.sample(&mut rng);
            entries.extend(candidates(bucket, policy, samples));
        }
        if entries.is_empty() {
            entries.extend(self.next_expiring(policy, samples).1);
        }
        let rate = |(_, entry)| match policy.order {
            EvictionOrder::Ttl => {
                let ttl_ms =
                    self.log.try_read(offset_of(entry))?.expiry()?.saturating_sub(self.now.0);
                Some(!u32::try_from(ttl_ms / 1000).unwrap_or(u32::MAX))
            }
            order => Some(self.coldness(order, entry) as u32),
        };
        let mut rated: Vec<u32> = entries.into_iter().filter_map(rate).collect();
        rated.sort_unstable();
        // If all samples are on the disk, it ties with the best shard, and their sizes decide.
        let best = || self.ratings().iter().map(|bits| (bits.load(Relaxed) >> 32) as u32).max();
        let unknown = || best().filter(|_| self.has_cold_data());
        rated.iter().rev().nth(rated.len() / samples).copied().or_else(unknown).unwrap_or(0)
    }

    fn is_outranked(&self, order: EvictionOrder) -> bool {
        let all = self.ratings().iter().map(|bits| bits.load(Relaxed));
        let all = all.map(|bits| VictimRating { coldness: (bits >> 32) as u32, keys: bits as u32 });
        let best = all.clone().map(|rating| rating.coldness).max().unwrap_or(0);
        let coldness_min = best.saturating_sub(match order {
            EvictionOrder::Lru => 1 + best / TOLERANCE_DIVISOR,
            EvictionOrder::Ttl => 1 + !best / TOLERANCE_DIVISOR,
            EvictionOrder::Lfu | EvictionOrder::Random => 0,
        });
        let coldest = all.filter(|rating| rating.coldness >= coldness_min);
        let keys_max = coldest.map(|rating| u64::from(rating.keys)).max().unwrap_or(0);
        let own = self.evictor.rating.own;
        own.coldness < coldness_min || u64::from(own.keys) * 100 < keys_max * KEYS_PERCENT
    }
}
