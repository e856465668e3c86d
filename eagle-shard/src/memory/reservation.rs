//! Counters for memory that commands hold besides the data, and reservations against them.
//!
//! A reservation lives in the same struct as the memory that it accounts for, and is released on
//! drop, so no error path can leak a count. All cores share a counter without a lock.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

/// The sum of some reservations, in bytes. Clones share the sum.
#[derive(Clone, Debug, Default)]
pub struct MemoryCounter(Arc<AtomicUsize>);

impl MemoryCounter {
    /// Bytes that are reserved now.
    #[inline]
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.0.load(Ordering::Relaxed)
    }

    /// Reserves bytes without checking a limit.
    #[must_use]
    pub fn reserve(&self, bytes: usize) -> MemoryReservation {
        let mut reservation = MemoryReservation { counter: self.clone(), owner: None, bytes: 0 };
        reservation.resize(bytes);
        reservation
    }

    /// Reserves bytes, unless the sum would exceed `limit`.
    #[must_use]
    pub fn try_reserve(&self, bytes: usize, limit: usize) -> Option<MemoryReservation> {
        let add = |sum: usize| sum.checked_add(bytes).filter(|sum| *sum <= limit);
        self.0.try_update(Ordering::Relaxed, Ordering::Relaxed, add).ok()?;
        Some(MemoryReservation { counter: self.clone(), owner: None, bytes })
    }

    fn replace(&self, old: usize, new: usize) {
        if old != new {
            self.0.fetch_add(new.wrapping_sub(old), Ordering::Relaxed);
        }
    }
}

/// Bytes that count in a [`MemoryCounter`] until this is dropped.
#[derive(Debug)]
pub struct MemoryReservation {
    counter: MemoryCounter,
    /// The counter of the client that is responsible for them.
    owner: Option<MemoryCounter>,
    bytes: usize,
}

impl MemoryReservation {
    /// Counts the bytes in a client's counter, too.
    #[must_use]
    pub fn owned_by(mut self, owner: &MemoryCounter) -> Self {
        owner.replace(0, self.bytes);
        if let Some(previous) = self.owner.replace(owner.clone()) {
            previous.replace(self.bytes, 0);
        }
        self
    }

    /// The reserved bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Changes the reserved bytes without checking a limit.
    pub fn resize(&mut self, bytes: usize) {
        let old = std::mem::replace(&mut self.bytes, bytes);
        self.counter.replace(old, bytes);
        if let Some(owner) = &self.owner {
            owner.replace(old, bytes);
        }
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.resize(0);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reservation_counts_until_it_is_dropped() {
        // In its counter and in that of its owner. One that does not fit changes nothing.
        let (all, client) = (MemoryCounter::default(), MemoryCounter::default());
        let mut first = all.try_reserve(60, 100).expect("it fits").owned_by(&client);
        assert!(all.try_reserve(41, 100).is_none());
        let second = all.reserve(70);
        first.resize(10);
        assert_eq!((all.bytes(), client.bytes()), (80, 10));
        drop((first, second));
        assert_eq!((all.bytes(), client.bytes()), (0, 0));
    }
}
