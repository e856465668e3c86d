//! The files that a simulated node keeps for a rewind: its key journal, and the payload that it is
//! loading.

use std::sync::{Arc, atomic::AtomicU64};

use eagle_node::shared::{SharedState, replication::key_journal::KeyJournal};

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct RewindFiles {
    journal: Option<Arc<[AtomicU64]>>,
    /// A start that finds it repeats the load.
    pub(super) payload: Option<Vec<u8>>,
}

impl RewindFiles {
    /// Creates the journal, unless there is one.
    pub(super) fn create_journal(&mut self, shared: &SharedState) {
        if self.journal.is_none() {
            let words = KeyJournal::words(shared.replicas.cores());
            self.journal = Some((0..words).map(|_| AtomicU64::new(0)).collect());
            self.attach_journal(shared);
        }
    }

    pub(super) fn attach_journal(&self, shared: &SharedState) {
        if let Some(words) = &self.journal {
            shared.key_journal.attach(Box::new(Arc::clone(words)), shared.replicas.cores());
        }
    }

    /// The files that the next process can use. The payload is synced, and the journal is not.
    pub(super) fn after_crash(&mut self, is_killed: bool) -> Self {
        Self { journal: self.journal.take().filter(|_| is_killed), payload: self.payload.take() }
    }
}
