//! A cache of *derived forms*: what commands compute from a stored value before they can use it,
//! such as a sorted copy or an index. No reply may depend on whether a form is cached.
//!
//! A form belongs to an *owner*: the id of a large collection, or else the hash of a key. It is
//! valid for a *stamp*, which its type chooses so that no other state has the same one. So nothing
//! has to tell the cache of a deleted or renamed key.

use std::any::Any;

use ahash::AHashMap;

/// The memory of a shard's forms, unless the node is short of it.
const BYTES_MAX: usize = 4 << 20;
/// That of each, besides its contents.
const OVERHEAD_BYTES: usize = 256;
/// A full cache admits one of so many new forms. Otherwise values that are used in turns would
/// evict each other before any is used again.
const MISSES_PER_ADMISSION: u32 = 32;

struct CachedForm {
    stamp: u128,
    bytes: usize,
    form: Box<dyn Any + Send>,
}

/// The derived forms of a shard's values: at most one for each owner.
pub(crate) struct DerivedCache {
    forms: AHashMap<u64, CachedForm>,
    bytes: usize,
    bytes_max: usize,
    misses: u32,
}

impl Default for DerivedCache {
    fn default() -> Self {
        Self { forms: AHashMap::new(), bytes: 0, bytes_max: BYTES_MAX, misses: 0 }
    }
}

impl DerivedCache {
    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Sets a limit besides [`BYTES_MAX`], and evicts the forms beyond it.
    pub(crate) fn set_limit(&mut self, bytes: usize) {
        self.bytes_max = bytes.min(BYTES_MAX);
        if self.bytes > self.bytes_max {
            self.forms.retain(|_, cached| {
                let fits = self.bytes <= self.bytes_max;
                self.bytes -= if fits { 0 } else { cached.bytes };
                fits
            });
        }
    }

    /// Removes the form of an owner, and returns it if it has this stamp.
    pub(crate) fn take<T: Any>(&mut self, owner: u64, stamp: u128) -> Option<Box<T>> {
        let cached = self.forms.remove(&owner)?;
        self.bytes -= cached.bytes;
        cached.form.downcast().ok().filter(|_| cached.stamp == stamp)
    }

    /// Whether a new form of this size would be kept. It may evict others.
    pub(crate) fn admit(&mut self, bytes: usize) -> bool {
        let Some(others_max) = self.bytes_max.checked_sub(bytes + OVERHEAD_BYTES) else {
            return false;
        };
        self.misses = (self.misses + u32::from(self.bytes > others_max)) % MISSES_PER_ADMISSION;
        while self.misses == 0 && self.bytes > others_max {
            let victim = self.forms.keys().nth(self.bytes % self.forms.len());
            self.take::<()>(*victim.expect("the bytes belong to forms"), 0);
        }
        self.bytes <= others_max
    }

    /// Stores a form after [`Self::take`], if it is admitted.
    pub(crate) fn put(&mut self, owner: u64, stamp: u128, form: Box<dyn Any + Send>, bytes: usize) {
        if self.admit(bytes) {
            let bytes = bytes + OVERHEAD_BYTES;
            let old = self.forms.insert(owner, CachedForm { stamp, bytes, form });
            self.bytes = self.bytes + bytes - old.map_or(0, |old| old.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_cache_keeps_its_limit_and_most_of_its_forms() {
        // Twice as many values as fit are used in turns. Then one of them changes.
        let (mut cache, mut hits) = (DerivedCache::default(), 0);
        for key in (0..2000).map(|turn| turn % 20) {
            hits += usize::from(cache.take(key, 1) == Some(Box::new(key)));
            cache.put(key, 1, Box::new(key), BYTES_MAX / 10 - OVERHEAD_BYTES);
            assert!(cache.bytes <= BYTES_MAX);
        }
        assert!(hits > 900, "{hits}");
        let key = *cache.forms.keys().next().expect("it is full");
        assert_eq!(cache.take::<u64>(key, 2), None);
        cache.set_limit(BYTES_MAX / 2);
        assert_eq!((cache.forms.len(), cache.bytes()), (5, BYTES_MAX / 10 * 5));
        assert!(!cache.admit(BYTES_MAX / 2));
    }
}
