//! The memory that the commands of all cores hold outside their clients' buffers.
//!
//! `core::connection::command_memory` defines the limits. An *offloaded* command runs on a worker
//! thread instead of its core. A `MemoryCounter` is an atomic byte count, and a `MemoryReservation`
//! is a share of it that is returned on drop.

use std::sync::atomic::{AtomicU64, Ordering};

use eagle_shard::memory::reservation::{MemoryCounter, MemoryReservation};

/// The memory of running commands and cursors, by kind.
#[derive(Debug, Default)]
pub struct CommandMemory {
    /// Large replies and parts of replies that have not reached their session yet.
    pub responses: MemoryCounter,
    /// The subset of those responses that is in messages between cores. Their receivers consume it
    /// without waiting.
    pub in_messages: MemoryCounter,
    /// Values that commands have fetched from other shards (`SUNION`, `SORT`).
    pub fetched: MemoryCounter,
    /// Lets one command fetch values although that memory is used up.
    pub fetch_overdraft: OverdraftPermit,
    /// Lua values of scripts that have yielded or await a reply. They also count for their
    /// sessions.
    pub scripts: MemoryCounter,
    /// Results of searches in progress.
    pub searches: MemoryCounter,
    /// Lets one search continue although that memory is used up.
    pub search_overdraft: OverdraftPermit,
    /// Result rows of open search cursors (`FT.CURSOR`).
    pub cursors: MemoryCounter,
    /// Arguments of queued or running offloaded commands.
    pub offload_arguments: MemoryCounter,
    /// The estimated memory of running offloaded commands.
    pub offloads: MemoryCounter,
    /// Orders the offloaded commands that wait for memory.
    pub offload_order: OldestFirst,
}

impl CommandMemory {
    /// The total that no session accounts for, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let Self { responses, fetched, searches, cursors, offload_arguments, offloads, .. } = self;
        let all = [responses, fetched, searches, cursors, offload_arguments, offloads];
        all.into_iter().map(MemoryCounter::bytes).sum()
    }
}

/// Gives priority to the oldest of the commands that poll for a resource on any core. Otherwise the
/// core that releases the resource would always reacquire it.
#[derive(Debug)]
pub struct OldestFirst {
    /// The start time of the oldest command that has polled since the last reset, in monotonic
    /// microseconds.
    oldest_us: AtomicU64,
}

impl Default for OldestFirst {
    fn default() -> Self {
        Self { oldest_us: AtomicU64::new(u64::MAX) }
    }
}

impl OldestFirst {
    /// Calls `acquire` unless an older command waits. A command that gets `None` must poll again,
    /// or call [`Self::reset`].
    pub fn poll<T>(&self, start_us: u64, acquire: impl FnOnce() -> Option<T>) -> Option<T> {
        let is_oldest = start_us <= self.oldest_us.fetch_min(start_us, Ordering::Relaxed);
        is_oldest.then(acquire).flatten().inspect(|_| self.reset())
    }

    /// Called when a command stops waiting. The others register again with their next poll.
    pub fn reset(&self) {
        self.oldest_us.store(u64::MAX, Ordering::Relaxed);
    }
}

/// A permit to exceed a shared limit, held by one command at a time. It prevents a deadlock between
/// commands that hold memory and wait for more.
#[derive(Debug, Default)]
pub struct OverdraftPermit {
    holders: MemoryCounter,
    order: OldestFirst,
}

impl OverdraftPermit {
    /// Tries to acquire the permit, which is held until the result is dropped. See
    /// [`OldestFirst::poll`].
    pub fn poll(&self, start_us: u64) -> Option<MemoryReservation> {
        // Reserves 1 with a limit of 1, so the counter acts as a lock.
        self.order.poll(start_us, || self.holders.try_reserve(1, 1))
    }

    /// Called when a command stops waiting without the permit.
    pub fn stop_waiting(&self) {
        self.order.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_command_gets_the_overdraft_next() {
        // Even if a younger one polls first. A command that gives up blocks nobody.
        let overdraft = OverdraftPermit::default();
        let first = overdraft.poll(10).expect("nobody has it");
        assert!(overdraft.poll(30).is_none() && overdraft.poll(20).is_none());
        drop(first);
        assert!(overdraft.poll(30).is_none());
        let second = overdraft.poll(20).expect("it is the oldest");
        assert!(overdraft.poll(30).is_none());
        drop(second);
        overdraft.stop_waiting();
        assert!(overdraft.poll(40).is_some());
    }
}
