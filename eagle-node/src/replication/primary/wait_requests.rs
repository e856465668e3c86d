//! Questions of clients: how many replicas have acknowledged everything that the client has
//! written.

use std::sync::Arc;

use super::link::ReplicaLink;
use crate::shared::replication::acks::Acks;

/// The questions without an answer.
#[derive(Debug, Default)]
pub(super) struct Questions {
    /// Each with the place behind everything that its client has written.
    list: Vec<(Arc<Acks>, u64)>,
    /// The replicas were not asked for the last of them.
    are_new: bool,
    /// Something has changed since they were counted for.
    pub(super) are_due: bool,
}

impl Questions {
    /// Adds a question about everything before this place of the stream.
    pub(super) fn add(&mut self, acks: Arc<Acks>, place: u64) {
        self.list.push((acks, place));
        (self.are_new, self.are_due) = (true, true);
    }

    /// Counts the replicas. True if some client has enough now.
    pub(super) fn count(&mut self, links: &[ReplicaLink]) -> bool {
        let mut have_enough = false;
        self.list.retain(|(acks, place)| {
            let has = |link: &&ReplicaLink| link.has(*place, acks.in_logs());
            acks.note(links.iter().filter(has).count());
            have_enough |= acks.are_enough();
            // The core has dropped its part when the client waits no longer.
            !acks.are_enough() && Arc::strong_count(acks) > 1
        });
        have_enough
    }

    /// Whether replicas are to be asked how far they are.
    pub(super) fn take_new(&mut self) -> bool {
        std::mem::take(&mut self.are_new) && !self.list.is_empty()
    }
}
