//! Pending `WAIT` and `WAITAOF` requests: counts the replicas that have acknowledged a client's
//! writes.

use std::sync::Arc;

use super::link::ReplicaLink;
use crate::shared::replication::acks::Acks;

/// The pending requests.
#[derive(Debug, Default)]
pub(super) struct Questions {
    /// Each request, with the offset after its client's writes.
    list: Vec<(Arc<Acks>, u64)>,
    /// The replicas have not been asked for their offsets since the last request.
    are_new: bool,
    /// Something has changed since the last count.
    pub(super) are_due: bool,
}

impl Questions {
    /// Adds a request for everything before this offset.
    pub(super) fn add(&mut self, acks: Arc<Acks>, place: u64) {
        self.list.push((acks, place));
        (self.are_new, self.are_due) = (true, true);
    }

    /// Counts the replicas. Returns true if a client has enough now.
    pub(super) fn count(&mut self, links: &[ReplicaLink]) -> bool {
        let mut have_enough = false;
        self.list.retain(|(acks, place)| {
            let has = |link: &&ReplicaLink| link.has(*place, acks.in_logs());
            acks.note(links.iter().filter(has).count());
            have_enough |= acks.are_enough();
            // The core drops its reference when the client stops waiting.
            !acks.are_enough() && Arc::strong_count(acks) > 1
        });
        have_enough
    }

    /// Whether the replicas should be asked for their offsets. Clears the flag.
    pub(super) fn take_new(&mut self) -> bool {
        std::mem::take(&mut self.are_new) && !self.list.is_empty()
    }
}
