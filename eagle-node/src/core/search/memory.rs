//! The memory of a search in progress, on its client's core: before each round, the search goes on,
//! waits, or fails.
//!
//! While all searches take little, none waits. Beyond that, long or large searches run one at a
//! time, so that one of them ends and releases its memory. Short ones never wait.

use eagle_shard::memory::reservation::{MemoryCounter, Reservation};

use crate::{origin::Now, shared::command_memory::CommandMemory};

/// Searches wait when all together take this part of the limit on clients.
const WAITING_PART: usize = 4;
/// Bytes from which on a search is large.
const LARGE_BYTES: usize = 256 << 10;

/// What a search does next.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SearchAdmission {
    /// It goes on, after it has waited for so many milliseconds.
    Proceed {
        waited_ms: u64,
    },
    Wait,
    Refuse,
}

/// A search's share of the memory of all searches.
#[derive(Debug)]
pub(super) struct SearchReservation {
    memory: Reservation,
    overdraft: Option<Reservation>,
    /// When the search began, and since when it waits, monotonic microseconds.
    begun_us: u64,
    waits_since_us: Option<u64>,
    /// It has locked no keys, for which the search with the overdraft might wait.
    may_wait: bool,
}

impl SearchReservation {
    /// For a search of this client that begins now.
    pub(super) fn new(
        all: &CommandMemory,
        client: &MemoryCounter,
        may_wait: bool,
        now: Now,
    ) -> Self {
        let memory = all.searches.reserve(0).owned_by(client);
        Self { memory, overdraft: None, begun_us: now.mono_us, waits_since_us: None, may_wait }
    }

    /// Notes that the search takes `bytes` now, and decides on its next round.
    pub(super) fn admit(
        &mut self,
        (all, limit): (&CommandMemory, usize),
        (bytes, is_long): (usize, bool),
        now: Now,
    ) -> SearchAdmission {
        self.memory.resize(bytes);
        let (used, is_large) = (all.searches.bytes(), bytes >= LARGE_BYTES);
        if self.overdraft.is_none() && used >= limit / WAITING_PART && (is_large || is_long) {
            // One that waits does not grow, so it is not refused for the growth of others.
            if is_large && used >= limit && self.waits_since_us.is_none() {
                return SearchAdmission::Refuse;
            }
            if self.may_wait {
                self.overdraft = all.search_overdraft.poll(self.begun_us);
                if self.overdraft.is_none() {
                    self.waits_since_us.get_or_insert(now.mono_us);
                    return SearchAdmission::Wait;
                }
            }
        }
        let waited_us = self.stop_waiting(all).map_or(0, |since| now.mono_us.saturating_sub(since));
        SearchAdmission::Proceed { waited_ms: waited_us / 1000 }
    }

    /// The search waits no more. Returns since when it has.
    pub(super) fn stop_waiting(&mut self, all: &CommandMemory) -> Option<u64> {
        self.waits_since_us.take().inspect(|_| all.search_overdraft.stop_waiting())
    }
}
