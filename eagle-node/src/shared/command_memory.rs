//! The memory that the commands of all cores hold beside the buffers of their clients.
//!
//! `core::connection::command_memory` has the limits.

use std::sync::atomic::{AtomicU64, Ordering};

use eagle_shard::memory::reservation::{MemoryCounter, Reservation};

/// What commands in progress and cursors take, by kind.
#[derive(Debug, Default)]
pub struct CommandMemory {
    /// Large replies and parts of replies that have not reached their session yet.
    pub responses: MemoryCounter,
    /// The part of the responses that is in messages. Their receivers take it without waiting.
    pub in_messages: MemoryCounter,
    /// Values that commands have fetched from other shards (`SUNION`, `SORT`).
    pub fetched: MemoryCounter,
    /// Lets one command fetch values although that memory is used up.
    pub fetch_overdraft: Overdraft,
    /// Lua values of scripts that pause or await a reply. They count for their sessions, too.
    pub scripts: MemoryCounter,
    /// Results of searches in progress.
    pub searches: MemoryCounter,
    /// Lets one search go on although that memory is used up.
    pub search_overdraft: Overdraft,
    /// Rows of open cursors.
    pub cursors: MemoryCounter,
    /// Arguments of offloaded commands that wait or run.
    pub offload_arguments: MemoryCounter,
    /// Offloaded commands that run, by an estimate.
    pub offloads: MemoryCounter,
    /// Orders the offloaded commands that wait for memory.
    pub offload_order: OldestFirst,
}

impl CommandMemory {
    /// The sum of all that no session counts, in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let Self { responses, fetched, searches, cursors, offload_arguments, offloads, .. } = self;
        let all = [responses, fetched, searches, cursors, offload_arguments, offloads];
        all.into_iter().map(MemoryCounter::bytes).sum()
    }
}

/// Lets the oldest of the commands go first that poll for a resource on any core. Otherwise the
/// core that releases the resource would always take it again.
#[derive(Debug)]
pub struct OldestFirst {
    /// When the oldest command began that has polled since the last reset, monotonic microseconds.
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
    pub fn poll<T>(&self, begun_us: u64, acquire: impl FnOnce() -> Option<T>) -> Option<T> {
        let is_oldest = begun_us <= self.oldest_us.fetch_min(begun_us, Ordering::Relaxed);
        is_oldest.then(acquire).flatten().inspect(|_| self.reset())
    }

    /// A command stops waiting. The others are known again after their next poll.
    pub fn reset(&self) {
        self.oldest_us.store(u64::MAX, Ordering::Relaxed);
    }
}

/// The right to exceed a shared limit, which one command has at a time. So commands that hold
/// memory and wait for more cannot wait for each other for ever.
#[derive(Debug, Default)]
pub struct Overdraft {
    holders: MemoryCounter,
    order: OldestFirst,
}

impl Overdraft {
    /// Tries to get the right, until the result is dropped. See [`OldestFirst::poll`].
    pub fn poll(&self, begun_us: u64) -> Option<Reservation> {
        self.order.poll(begun_us, || self.holders.try_reserve(1, 1))
    }

    /// A command that has polled in vain stops waiting.
    pub fn stop_waiting(&self) {
        self.order.reset();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_command_gets_the_overdraft_next() {
        // Although a younger one polls first. One that gives up blocks nobody.
        let overdraft = Overdraft::default();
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
