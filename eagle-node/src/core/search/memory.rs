//! Memory admission for searches, on the client's core: before each round of requests to the
//! shards, a search proceeds, waits or fails.
//!
//! While total search memory is low, no search waits. Beyond that, long or large searches run one
//! at a time, so that one finishes and releases its memory: it holds the *overdraft*, the right to
//! exceed the threshold. Short ones never wait.

use eagle_shard::memory::reservation::{MemoryCounter, MemoryReservation};

use crate::{origin::TurnTime, shared::command_memory::CommandMemory};

/// Searches wait once their total memory reaches the client memory limit divided by this.
const WAIT_DIVISOR: usize = 4;
/// The size at which a search counts as large.
const LARGE_SEARCH_BYTES: usize = 256 << 10;

/// The admission decision for a search's next round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SearchAdmission {
    /// It proceeds, after having waited this many milliseconds.
    Proceed {
        waited_ms: u64,
    },
    Wait,
    Refuse,
}

/// A search's reservation of the shared search memory.
#[derive(Debug)]
pub(super) struct SearchReservation {
    memory: MemoryReservation,
    overdraft: Option<MemoryReservation>,
    /// When the search started, and since when it has waited, in monotonic microseconds.
    start_us: u64,
    waits_since_us: Option<u64>,
    /// It keeps no locks that the search with the overdraft might wait for.
    may_wait: bool,
}

impl SearchReservation {
    /// A reservation for this client's search, which starts now.
    pub(super) fn new(
        command_memory: &CommandMemory,
        client: &MemoryCounter,
        may_wait: bool,
        now: TurnTime,
    ) -> Self {
        let memory = command_memory.searches.reserve(0).owned_by(client);
        Self { memory, overdraft: None, start_us: now.mono_us, waits_since_us: None, may_wait }
    }

    /// Records that the search now uses `bytes`, and decides on its next round.
    pub(super) fn admit(
        &mut self,
        (command_memory, limit): (&CommandMemory, usize),
        (bytes, is_long): (usize, bool),
        now: TurnTime,
    ) -> SearchAdmission {
        self.memory.resize(bytes);
        let (used, is_large) = (command_memory.searches.bytes(), bytes >= LARGE_SEARCH_BYTES);
        if self.overdraft.is_none() && used >= limit / WAIT_DIVISOR && (is_large || is_long) {
            // A waiting search does not grow, so it is not refused because others have grown.
            if is_large && used >= limit && self.waits_since_us.is_none() {
                return SearchAdmission::Refuse;
            }
            if self.may_wait {
                self.overdraft = command_memory.search_overdraft.poll(self.start_us);
                if self.overdraft.is_none() {
                    self.waits_since_us.get_or_insert(now.mono_us);
                    return SearchAdmission::Wait;
                }
            }
        }
        let waited_us =
            self.stop_waiting(command_memory).map_or(0, |since| now.mono_us.saturating_sub(since));
        SearchAdmission::Proceed { waited_ms: waited_us / 1000 }
    }

    /// Ends the search's wait. Returns when the wait started.
    pub(super) fn stop_waiting(&mut self, command_memory: &CommandMemory) -> Option<u64> {
        self.waits_since_us.take().inspect(|_| command_memory.search_overdraft.stop_waiting())
    }
}
