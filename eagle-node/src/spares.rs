//! A pool of unused buffers, which their next user need not allocate.

/// Buffers that can be emptied and used again.
pub(crate) trait Reusable: Default {
    /// Larger ones are freed, because the session that took them would be charged for them.
    const RETAINED_BYTES_MAX: usize = 16 << 10;

    /// Empties them, and keeps their capacity.
    fn clear(&mut self);

    /// Their memory, in bytes.
    fn memory(&self) -> usize;
}

/// Empty values, up to a limit on their memory.
#[derive(Debug)]
pub(crate) struct SparePool<T> {
    spares: Vec<(Box<T>, usize)>,
    bytes: usize,
    /// So many of the first spares were not taken since [`SparePool::release_unused`].
    unused: usize,
    pub(crate) bytes_max: usize,
}

impl<T> Default for SparePool<T> {
    fn default() -> Self {
        Self::new(512 << 10)
    }
}

impl<T> SparePool<T> {
    pub(crate) const fn new(bytes_max: usize) -> Self {
        Self { spares: Vec::new(), bytes: 0, unused: 0, bytes_max }
    }

    /// Frees all.
    pub(crate) fn release(&mut self) {
        *self = Self::new(self.bytes_max);
    }

    /// Frees those that were not needed since the last call.
    pub(crate) fn release_unused(&mut self) {
        self.bytes -= self.spares.drain(..self.unused).map(|(_, bytes)| bytes).sum::<usize>();
        self.unused = self.spares.len();
    }
}

impl<T: Reusable> SparePool<T> {
    /// The last one that was recycled, which is likely in the CPU's cache, or else a new one.
    #[inline]
    pub(crate) fn take(&mut self) -> Box<T> {
        let (spare, bytes) = self.spares.pop().unwrap_or_default();
        self.bytes -= bytes;
        self.unused = self.unused.min(self.spares.len());
        spare
    }

    #[inline]
    pub(crate) fn recycle(&mut self, mut used: Box<T>) {
        used.clear();
        let bytes = size_of::<T>() + used.memory();
        if bytes <= T::RETAINED_BYTES_MAX && self.bytes + bytes <= self.bytes_max {
            self.bytes += bytes;
            self.spares.push((used, bytes));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Reusable for u8 {
        fn clear(&mut self) {}

        fn memory(&self) -> usize {
            0
        }
    }

    #[test]
    fn only_the_spares_that_are_used_stay() {
        // Ten arrive, of which three are then needed at a time.
        let mut pool = SparePool::<u8>::default();
        (0..10).for_each(|nth| pool.recycle(Box::new(nth)));
        for left in [10, 3, 3] {
            let taken = [(); 3].map(|()| pool.take());
            taken.into_iter().for_each(|spare| pool.recycle(spare));
            pool.release_unused();
            assert_eq!((pool.spares.len(), pool.bytes), (left, left));
        }
    }
}
