//! Lets one shard serve a client that waits on several (`BRPOP a b c`), without locks.
//!
//! The client was queued on all its shards at once, when all its keys were empty. A shard serves a
//! key as soon as it gets data. So while the client is in all queues, and no other shard has had to
//! delay that, its other keys are still empty.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

use crate::origin::CoreId;

/// Decides which shard serves a client. 0 is undecided, 1 is none, and the cores follow.
#[derive(Debug, Default)]
pub(crate) struct WaiterClaim(AtomicU32);

impl WaiterClaim {
    /// Proposes a shard, and returns the first proposal. `None`: the client retries with locks.
    pub(crate) fn decide(&self, shard: Option<CoreId>) -> Option<CoreId> {
        let proposed = shard.map_or(1, |id| u32::from(id.0) + 2);
        _ = self.0.compare_exchange(0, proposed, SeqCst, SeqCst);
        self.winner()
    }

    /// The shard that serves the client, if one does. It alone reports to the client's core.
    pub(crate) fn winner(&self) -> Option<CoreId> {
        self.0.load(SeqCst).checked_sub(2).map(|id| CoreId(id as u16))
    }
}

/// Counts the shards that have data for blocked clients, but cannot serve them yet.
#[derive(Debug, Default)]
pub(crate) struct DelayedShards(AtomicU32);

impl DelayedShards {
    /// Updates a shard's own flag, and the count with it.
    pub(crate) fn set(&self, own: &mut bool, is_delayed: bool) {
        match (std::mem::replace(own, is_delayed), is_delayed) {
            (false, true) => _ = self.0.fetch_add(1, SeqCst),
            (true, false) => _ = self.0.fetch_sub(1, SeqCst),
            _ => {}
        }
    }

    /// Whether there is one besides the shard with this flag.
    pub(crate) fn has_other(&self, own: bool) -> bool {
        self.0.load(SeqCst) > u32::from(own)
    }
}
