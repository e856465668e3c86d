//! Pending `WAIT` and `WAITAOF` requests: counts the replicas that have acknowledged a client's
//! writes.

use std::sync::Arc;

use super::link::ReplicaLink;
use crate::shared::replication::acks::AckCounter;

/// The pending requests. An `AckCounter` is shared with the core of the waiting client, and knows
/// how many replicas that needs.
#[derive(Debug, Default)]
pub(super) struct WaitRequests {
    /// Each request, with the offset after its client's writes.
    pending: Vec<(Arc<AckCounter>, u64)>,
    /// The replicas have not been asked for their offsets since the last request.
    has_new: bool,
    /// Something has changed since the last count.
    pub(super) needs_recount: bool,
}

impl WaitRequests {
    /// Adds a request for everything before this offset.
    pub(super) fn add(&mut self, acks: Arc<AckCounter>, offset: u64) {
        self.pending.push((acks, offset));
        (self.has_new, self.needs_recount) = (true, true);
    }

    /// Counts the replicas. Returns true if a client has enough now.
    pub(super) fn recount(&mut self, links: &[ReplicaLink]) -> bool {
        let mut have_enough = false;
        self.pending.retain(|(acks, offset)| {
            let has = |link: &&ReplicaLink| link.has_acked(*offset, acks.requires_sync());
            acks.set_count(links.iter().filter(has).count());
            have_enough |= acks.is_satisfied();
            // The core drops its reference when the client stops waiting.
            !acks.is_satisfied() && Arc::strong_count(acks) > 1
        });
        have_enough
    }

    /// Whether the replicas should be asked for their offsets. Clears the flag. Members of a group
    /// report what they apply without a request, which would make them sync.
    pub(super) fn take_needs_getack(&mut self, links: &[ReplicaLink]) -> bool {
        let has_others = links.iter().any(|link| link.sync_request.handshake.node.is_none());
        std::mem::take(&mut self.has_new)
            && self.pending.iter().any(|(acks, _)| has_others || acks.requires_sync())
    }
}
