//! Counts a shard's changes, and tells whether a key has changed since an earlier count.
//!
//! Keys share the entries of a small table. So a key may be reported as changed although it is not,
//! but never the reverse.

/// With this many entries, 1,000 changes make about 3 % of the other keys appear changed.
const ENTRIES: usize = 4096;

/// The changes of the keys whose hashes select this entry.
#[derive(Clone, Copy, Debug, Default)]
struct CounterEntry {
    /// The upper half of the hash of the key that changed last, and the count after that change.
    tag: u32,
    tagged_at: u32,
    /// The count after the last change of any other key.
    others_at: u32,
}

/// The recent changes of a shard. Counts wrap.
#[derive(Debug)]
pub struct ChangeCounter {
    count: u32,
    /// The count after the last change of a whole database.
    all_keys_at: u32,
    /// Empty on a node with one shard, where nothing asks.
    entries: Box<[CounterEntry]>,
}

impl ChangeCounter {
    pub(crate) fn new(is_used: bool) -> Self {
        let entries = vec![CounterEntry::default(); if is_used { ENTRIES } else { 0 }].into();
        Self { count: 0, all_keys_at: 0, entries }
    }

    /// The number of changes so far.
    #[inline]
    #[must_use]
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Counts a change of the key with this hash.
    #[inline]
    pub(crate) fn record(&mut self, hash: u64) {
        if let Some(entry) = self.entries.get_mut(hash as usize % ENTRIES) {
            let tag = (hash >> 32) as u32;
            let others_at = if entry.tag == tag { entry.others_at } else { entry.tagged_at };
            self.count = self.count.wrapping_add(1);
            *entry = CounterEntry { tag, tagged_at: self.count, others_at };
        }
    }

    /// Prefetches the entry of the key with this hash.
    #[inline]
    pub(crate) fn prefetch(&self, hash: u64) {
        if let Some(entry) = self.entries.get(hash as usize % ENTRIES) {
            eagle_pmem::prefetch_slice(std::slice::from_ref(entry));
        }
    }

    /// Counts a change of all keys.
    pub(crate) fn record_all(&mut self) {
        self.count = self.count.wrapping_add(1);
        self.all_keys_at = self.count;
    }

    /// Whether a key with one of these hashes may have changed since the count was `since`.
    #[inline]
    pub fn has_changed(&self, mut hashes: impl Iterator<Item = u64>, since: u32) -> bool {
        let is_later = |at: u32| self.count.wrapping_sub(at) < self.count.wrapping_sub(since);
        let changed_at = |hash: u64| match self.entries.get(hash as usize % ENTRIES) {
            Some(entry) if entry.tag == (hash >> 32) as u32 => entry.tagged_at,
            Some(entry) => entry.others_at,
            None => self.count,
        };
        self.count != since
            && (is_later(self.all_keys_at) || hashes.any(|hash| is_later(changed_at(hash))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn changed_keys_are_always_reported_and_others_rarely() {
        // The count wraps meanwhile.
        let (mut counter, mut rng) = (ChangeCounter::new(true), fastrand::Rng::with_seed(1));
        counter.count = u32::MAX - 100_500;
        counter.record_all();
        (0..100_000).for_each(|_| counter.record(rng.u64(..)));
        let (since, hashes) = (counter.count(), (0..2000).map(|_| rng.u64(..)).collect::<Vec<_>>());
        let reported = |counter: &ChangeCounter, hashes: &[u64]| {
            hashes.iter().filter(|hash| counter.has_changed([**hash].into_iter(), since)).count()
        };
        hashes[..1000].iter().for_each(|hash| counter.record(*hash));
        assert_eq!(reported(&counter, &hashes[..1000]), 1000);
        assert!(reported(&counter, &hashes[1000..]) < 50);
        counter.record_all();
        assert_eq!(reported(&counter, &hashes), 2000);
    }
}
