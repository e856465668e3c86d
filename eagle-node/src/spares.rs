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
    pub(crate) bytes_max: usize,
}

impl<T> Default for SparePool<T> {
    fn default() -> Self {
        Self::new(512 << 10)
    }
}

impl<T> SparePool<T> {
    pub(crate) const fn new(bytes_max: usize) -> Self {
        Self { spares: Vec::new(), bytes: 0, bytes_max }
    }

    /// Frees all.
    pub(crate) fn release(&mut self) {
        *self = Self::new(self.bytes_max);
    }
}

impl<T: Reusable> SparePool<T> {
    /// The last one that was recycled, which is likely in the CPU's cache, or else a new one.
    #[inline]
    pub(crate) fn take(&mut self) -> Box<T> {
        let (spare, bytes) = self.spares.pop().unwrap_or_default();
        self.bytes -= bytes;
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
