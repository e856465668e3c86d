//! Lock-free accounting of the session memory of all cores (`maxmemory-clients`).
//!
//! Clients are grouped into power-of-two size classes, so that cores can compare them through a few
//! counters. Redis 7 evicts by the same classes. While there is a limit, each core adds and removes
//! its own. Clients in the highest non-empty class are evicted first, each by its own core. That
//! core subtracts the client's bytes from the total beforehand, so if two cores see the same
//! excess, only one evicts for it.

use std::sync::{
    Arc,
    atomic::{AtomicU32, AtomicU64, Ordering},
};

use eagle_resp::pieces::SharedBytes;
use eagle_shard::memory::reservation::{MemoryCounter, MemoryReservation};

/// Clients smaller than two to this power are in class 0.
const CLASS_0_LOG2_BYTES: u32 = 15;
/// Classes: below 32 KiB, below 64 KiB, and so on to 4 GiB and more.
pub const CLASSES: usize = 19;

/// The size class of a client that uses `bytes`.
#[must_use]
pub fn size_class_of(bytes: u64) -> u8 {
    let log = bytes.max(1).ilog2() + 1;
    log.saturating_sub(CLASS_0_LOG2_BYTES).min(CLASSES as u32 - 1) as u8
}

/// The memory of the clients of all cores.
#[derive(Debug, Default)]
pub struct ClientMemory {
    bytes: AtomicU64,
    /// The copies that several clients share, which no session counts.
    pub(crate) shared_copies: MemoryCounter,
    /// The sum of the shared bytes of each session.
    referred_bytes: AtomicU64,
    /// The number of evictable clients, by class.
    evictable: [AtomicU32; CLASSES],
}

/// A published message, or a part of a value that has left the log.
#[derive(Debug)]
pub struct SharedCopy {
    bytes: Box<[u8]>,
    _memory: MemoryReservation,
}

impl SharedBytes for SharedCopy {
    fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

impl ClientMemory {
    /// A copy for the replies of any number of clients. It counts once, until the last drops it.
    pub(crate) fn share(&self, bytes: &[u8]) -> Arc<SharedCopy> {
        Arc::new(SharedCopy {
            bytes: bytes.into(),
            _memory: self.shared_copies.reserve(bytes.len()),
        })
    }

    /// Replaces a core's previous total with its current one.
    pub fn replace(&self, before: u64, bytes: u64) {
        if before != bytes {
            self.bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// The same for the shared bytes of its sessions.
    pub(crate) fn replace_referred(&self, before: u64, bytes: u64) {
        if before != bytes {
            self.referred_bytes.fetch_add(bytes.wrapping_sub(before), Ordering::Relaxed);
        }
    }

    /// What the shared copies count for. No eviction would free a message on its way to a core.
    fn shared_bytes(&self) -> u64 {
        self.referred_bytes.load(Ordering::Relaxed).min(self.shared_copies.bytes() as u64)
    }

    /// Moves a client to another class. `None` is for clients that are absent or not evictable.
    pub fn move_class(&self, before: Option<u8>, class: Option<u8>) {
        if before == class {
            return;
        }
        if let Some(before) = before {
            self.evictable[usize::from(before)].fetch_sub(1, Ordering::Relaxed);
        }
        if let Some(class) = class {
            self.evictable[usize::from(class)].fetch_add(1, Ordering::Relaxed);
        }
    }

    /// The memory of all clients.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes.load(Ordering::Relaxed) + self.shared_bytes()
    }

    /// Whether the clients use `limit` bytes or more.
    pub fn exceeds(&self, limit: u64) -> bool {
        self.bytes() >= limit
    }

    /// The highest class with evictable clients.
    pub fn top_class(&self) -> Option<u8> {
        let is_occupied =
            |class: &u8| self.evictable[usize::from(*class)].load(Ordering::Relaxed) > 0;
        (0..CLASSES as u8).rev().find(is_occupied)
    }

    /// Subtracts a client's bytes from the total if that is at least `limit`. Returns whether the
    /// client must be evicted.
    pub fn claim_eviction(&self, bytes: u64, limit: u64) -> bool {
        let limit = limit.saturating_sub(self.shared_bytes());
        let less = |sum: u64| (sum >= limit).then(|| sum.saturating_sub(bytes));
        self.bytes.try_update(Ordering::Relaxed, Ordering::Relaxed, less).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn classes_are_powers_of_two() {
        // As in Redis, all small clients share a class, and so do all very large ones.
        let sizes = [
            0,
            1,
            (32 << 10) - 1,
            32 << 10,
            (64 << 10) - 1,
            64 << 10,
            1 << 30,
            4 << 30,
            1 << 40,
            u64::MAX,
        ];
        assert_eq!(sizes.map(size_class_of), [0, 0, 0, 1, 1, 2, 16, 18, 18, 18]);
    }

    #[test]
    fn an_excess_is_claimed_only_once() {
        // With 100 bytes and a limit of 90, the first claim of 20 gets below the limit, and the
        // second is refused.
        let client_memory = ClientMemory::default();
        client_memory.replace(0, 100);
        assert!(client_memory.exceeds(90) && client_memory.claim_eviction(20, 90));
        assert!(!client_memory.exceeds(90) && !client_memory.claim_eviction(20, 90));
        client_memory.replace(80, 0);
        assert!(!client_memory.exceeds(1));
    }

    #[test]
    fn the_top_class_is_that_of_the_largest() {
        // Clients connect, grow and disconnect. One that is not evictable has no class.
        let client_memory = ClientMemory::default();
        assert_eq!(client_memory.top_class(), None);
        client_memory.move_class(None, Some(0));
        client_memory.move_class(None, Some(5));
        assert_eq!(client_memory.top_class(), Some(5));
        client_memory.move_class(Some(0), Some(7));
        client_memory.move_class(Some(7), None);
        assert_eq!(client_memory.top_class(), Some(5));
        client_memory.move_class(Some(5), None);
        assert_eq!(client_memory.top_class(), None);
    }
}
