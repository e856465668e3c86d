//! The transactions that have outgrown the disk. Nothing tells in advance how much a script writes,
//! and only a restart drops it. So the server remembers it across that restart, and refuses the
//! retries before their first write.
//!
//! ```text
//!  a shard aborts ─▶ the client's core reports the signature ─▶ restart ─▶ retries get OOM
//! ```
//!
//! A *signature* is a checksum of what retries have in common. The *room* is the disk space that
//! the pools have or could get, less their data.

use std::{
    convert::Infallible,
    sync::{
        OnceLock,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use serde::{Deserialize, Serialize};

use crate::{origin::ClientId, shared::published::RcuCell};

/// How long a transaction is refused at most. What it writes may depend on the data.
const REFUSAL_MS: u64 = 3_600_000;
/// It may run earlier if the room has grown by a quarter, and by at least this many bytes.
const GROWTH_BYTES_MIN: u64 = 16 << 20;

/// A transaction that is refused.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct OversizedTransaction {
    signature: u32,
    dropped_unix_ms: u64,
    /// The room that was too small. `None` until the restart has dropped its records.
    room_bytes: Option<u64>,
}

/// See the [module](self).
#[derive(Debug)]
pub(crate) struct OversizedTransactions {
    /// The client whose transaction makes this process restart, and its signature.
    pub(crate) aborted_client: OnceLock<ClientId>,
    pub(crate) aborted_signature: OnceLock<u32>,
    /// The data of all pools. The cores publish it while a transaction is refused.
    pub(crate) data_bytes: AtomicU64,
    refused: RcuCell<Vec<OversizedTransaction>>,
    refuses_any: AtomicBool,
}

impl OversizedTransactions {
    /// The state of a process that has inherited these transactions.
    pub(crate) fn new(refused: Vec<OversizedTransaction>) -> Self {
        Self {
            aborted_client: OnceLock::new(),
            aborted_signature: OnceLock::new(),
            data_bytes: AtomicU64::new(0),
            refuses_any: AtomicBool::new(!refused.is_empty()),
            refused: RcuCell::new(refused),
        }
    }

    #[inline]
    pub(crate) fn refuses_any(&self) -> bool {
        self.refuses_any.load(Ordering::Relaxed)
    }

    pub(crate) fn refuses(&self, signature: u32) -> bool {
        self.refused.load().iter().any(|it| it.signature == signature)
    }

    /// What the next process inherits.
    pub(crate) fn for_restart(&self, dropped_unix_ms: u64) -> Vec<OversizedTransaction> {
        let new =
            |&signature| OversizedTransaction { signature, dropped_unix_ms, room_bytes: None };
        self.refused.load().iter().copied().chain(self.aborted_signature.get().map(new)).collect()
    }

    /// Forgets the transactions that may fit now, if the pools could have `capacity_bytes`.
    pub(crate) fn review(&self, capacity_bytes: u64, unix_ms: u64) {
        let room = capacity_bytes.saturating_sub(self.data_bytes.load(Ordering::Relaxed));
        let mut refused = self.refused.load().to_vec();
        refused.retain_mut(|it| {
            let before = *it.room_bytes.get_or_insert(room);
            room < before + GROWTH_BYTES_MIN.max(before / 4)
                && unix_ms.abs_diff(it.dropped_unix_ms) < REFUSAL_MS
        });
        self.refuses_any.store(!refused.is_empty(), Ordering::Relaxed);
        let Ok(()) = self.refused.update(|_| Ok::<_, Infallible>(refused.clone()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_ends_with_more_room_or_after_an_hour() {
        // The room is 100 MB at first. A larger disk and deleted data both add to it.
        let first = OversizedTransactions::new(Vec::new());
        first.aborted_signature.get_or_init(|| 7);
        let cases = [(220, 100, 1), (230, 100, 1), (200, 70, 1), (200, 100, REFUSAL_MS)];
        let refusals = cases.map(|later| {
            let next = OversizedTransactions::new(first.for_restart(0));
            for (capacity_mb, data_mb, unix_ms) in [(200, 100, 0), later] {
                next.data_bytes.store(data_mb << 20, Ordering::Relaxed);
                next.review(capacity_mb << 20, unix_ms);
            }
            assert!(!next.refuses(8));
            next.refuses(7)
        });
        assert_eq!(refusals, [true, false, false, false]);
    }
}
