//! Eviction of single keys while some records are *cold*: only in the log's file.
//!
//! A victim must be read before it is removed, because only its record has the key. To evict the
//! victims that happen to be in memory instead would keep just the wrong keys. So chosen victims
//! wait in a list until their reads have ended. Under `volatile-ttl`, sampled keys wait likewise
//! before they are rated.

use super::{CANDIDATES_MAX, EvictCandidate, EvictPolicy, EvictionOrder, LOCKED_TRIES};
use crate::{
    call::DbId,
    dash::IndexEntry,
    keyspace::{FoundKey, offset_of},
    shard::Shard,
    tiering::walker::Availability,
};

/// The victims, and the sampled keys, whose reads are awaited at a time.
const VICTIMS_MAX: usize = 16;
pub(super) const UNRATED_MAX: usize = 64;

impl Shard {
    /// Like [`Shard::evict_one`]. Also returns false if all victims wait for the disk.
    pub(super) fn evict_one_with_cold_data(&mut self, policy: EvictPolicy) -> bool {
        let mut waiting = 0;
        for _ in 0..2 * VICTIMS_MAX + LOCKED_TRIES {
            if waiting == self.evictor.victims.len() && !self.add_victim(policy) {
                break;
            }
            let Some(&victim) = self.evictor.victims.get(waiting) else { continue };
            let entry = self.unchanged_entry(policy, &victim).filter(|entry| {
                // Neither of these orders changes with an access.
                matches!(policy.order, EvictionOrder::Random | EvictionOrder::Ttl)
                    || self.coldness(policy.order, *entry) >= victim.coldness
            });
            let fetch = |entry| Availability::fetch_with_patch(&self.log, &self.patches, entry);
            let availability = entry.map(offset_of).map(fetch);
            if availability == Some(Availability::Pending) {
                waiting += 1;
                continue;
            }
            self.evictor.victims.remove(waiting);
            if let (Some(entry), Some(Availability::Ready)) = (entry, availability)
                && !self.is_exempt_from_eviction(self.log.read(offset_of(entry)).key())
            {
                return self.evict(DbId(victim.db), FoundKey::new(&self.log, victim.pos, entry));
            }
        }
        let evictor = &mut self.evictor;
        self.walker.awaits_disk = waiting > 0 || !evictor.unrated.is_empty();
        evictor.found_only_foreign =
            !self.walker.awaits_disk && self.eviction_exempt_keys.is_empty();
        false
    }

    /// Adds the best candidate to the victims, unless it is one. Returns false if it has to wait.
    fn add_victim(&mut self, policy: EvictPolicy) -> bool {
        if self.evictor.victims.len() == VICTIMS_MAX {
            return false;
        }
        let victim = if policy.order == EvictionOrder::Random {
            let (db, pos, entry) = self.random_evictable(policy);
            Some(EvictCandidate { db, pos, offset: entry.offset(), coldness: 0 })
        } else {
            self.fill_pool(policy);
            self.rate_samples(policy);
            let evictor = &mut self.evictor;
            let wanted = evictor.config.samples.min(CANDIDATES_MAX);
            if evictor.candidate_pool.len() < wanted && !evictor.unrated.is_empty() {
                return false;
            }
            evictor.candidate_pool.pop()
        };
        let victims = &mut self.evictor.victims;
        victims.extend(victim.filter(|new| victims.iter().all(|old| old.offset != new.offset)));
        true
    }

    /// Offers the sampled keys that have been read as candidates, and fetches the others.
    fn rate_samples(&mut self, policy: EvictPolicy) {
        for sample in std::mem::take(&mut self.evictor.unrated) {
            let Some(entry) = self.unchanged_entry(policy, &sample) else { continue };
            match Availability::fetch(&self.log, offset_of(entry)) {
                Availability::Ready => {
                    let coldness = self.coldness(policy.order, entry);
                    self.evictor.offer(EvictCandidate { coldness, ..sample });
                }
                Availability::Pending => self.evictor.unrated.push(sample),
                Availability::Unreadable => {}
            }
        }
    }

    /// The entry of a candidate, if it still has the same record and is evictable.
    pub(super) fn unchanged_entry(
        &self,
        policy: EvictPolicy,
        candidate: &EvictCandidate,
    ) -> Option<IndexEntry> {
        let entry = self.databases[usize::from(candidate.db)].key_index.try_entry(candidate.pos)?;
        let is_same = entry.offset() == candidate.offset;
        (is_same && (entry.has_expiry() || !policy.volatile)).then_some(entry)
    }
}
