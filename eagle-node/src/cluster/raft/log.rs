//! A member's Raft log, in memory. The store keeps the same state on disk.
//!
//! ```text
//!  snapshot ─▶ entries ───────────────▶ last
//!  at `base`       ▲ applied ▲ committed
//! ```
//!
//! On startup the member loads the snapshot and reapplies the committed entries after it, so the
//! applied state need not be stored separately.
//!
//! The types are those of raft-rs. The state that Raft replicates is the *topology*: the cluster's
//! nodes, slots and roles.

use std::sync::Arc;

use protobuf::Message as _;
use raft::{
    Error, GetEntriesContext, RaftState, Storage, StorageError,
    eraftpb::{ConfState, Entry, HardState, Snapshot},
};

use crate::topology::Topology;

/// A member's persistent state. The [`Default`] is empty: the member waits for a leader.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PersistedLog {
    /// The term, the vote and the index of the last committed entry.
    pub hard_state: HardState,
    /// The topology and the members at the start of the log.
    pub snapshot: Snapshot,
    /// The entries after the snapshot.
    pub entries: Vec<Entry>,
}

/// A change to a member's persistent state.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct LogWrite {
    /// Replaces the stored hard state.
    pub hard_state: Option<HardState>,
    /// Replaces the stored snapshot, and the entries up to its index.
    pub snapshot: Option<Snapshot>,
    /// The snapshot comes from the leader and replaces all entries.
    pub is_leader_snapshot: bool,
    /// These replace all entries from the first one's index onwards.
    pub entries: Vec<Entry>,
}

impl PersistedLog {
    /// The log of a new cluster with one member.
    #[must_use]
    pub fn bootstrapped(member: u64, topology: &Topology) -> Self {
        Self::of_sole_voter(member, topology, 1, 1)
    }

    /// A log that starts at this index and term. The voter adds the other nodes once it leads.
    pub(crate) fn of_sole_voter(member: u64, topology: &Topology, index: u64, term: u64) -> Self {
        let mut persisted = Self::default();
        (persisted.hard_state.term, persisted.hard_state.commit) = (term, index);
        let conf = ConfState { voters: vec![member], ..ConfState::default() };
        persisted.snapshot = snapshot_of(topology, conf, index, term);
        persisted
    }

    /// The log of a node that has just joined: it knows the topology and waits for the entries.
    #[must_use]
    pub fn joined(topology: &Topology) -> Self {
        Self { snapshot: snapshot_of(topology, ConfState::default(), 0, 0), ..Self::default() }
    }

    /// Applies a change.
    pub fn apply_write(&mut self, write: &LogWrite) {
        if let Some(snapshot) = &write.snapshot {
            let index = snapshot.get_metadata().index;
            self.entries.retain(|entry| !write.is_leader_snapshot && entry.index > index);
            self.snapshot = snapshot.clone();
        }
        if let Some(first) = write.entries.first() {
            self.entries.retain(|entry| entry.index < first.index);
            self.entries.extend_from_slice(&write.entries);
        }
        if let Some(hard_state) = &write.hard_state {
            self.hard_state = hard_state.clone();
        }
    }

    pub(crate) fn snapshot_index(&self) -> u64 {
        self.snapshot.get_metadata().index
    }
}

fn snapshot_of(topology: &Topology, conf: ConfState, index: u64, term: u64) -> Snapshot {
    let mut snapshot = Snapshot::default();
    snapshot.set_data(serde_json::to_vec(topology).expect("plain data").into());
    let metadata = snapshot.mut_metadata();
    (metadata.index, metadata.term) = (index, term);
    metadata.set_conf_state(conf);
    snapshot
}

/// The log as Raft reads it, with the state up to the last applied entry.
#[derive(Debug)]
pub(crate) struct RaftLog {
    pub(crate) persisted: PersistedLog,
    pub(crate) applied: u64,
    /// The members at that entry.
    pub(crate) conf: ConfState,
    /// The topology at that entry.
    pub(crate) topology: Arc<Topology>,
}

impl RaftLog {
    /// # Errors
    /// The topology of the snapshot cannot be read.
    pub(crate) fn new(persisted: PersistedLog) -> Result<Self, serde_json::Error> {
        let mut log =
            Self { persisted, applied: 0, conf: ConfState::default(), topology: Arc::default() };
        log.restore_from_snapshot()?;
        Ok(log)
    }

    /// Restores the state from the snapshot.
    pub(crate) fn restore_from_snapshot(&mut self) -> Result<(), serde_json::Error> {
        let snapshot = &self.persisted.snapshot;
        if !snapshot.get_data().is_empty() {
            self.topology = Arc::new(serde_json::from_slice(snapshot.get_data())?);
        }
        self.conf = snapshot.get_metadata().get_conf_state().clone();
        self.applied = snapshot.get_metadata().index;
        Ok(())
    }

    /// A snapshot of the applied state.
    pub(crate) fn current_snapshot(&self) -> raft::Result<Snapshot> {
        Ok(snapshot_of(&self.topology, self.conf.clone(), self.applied, self.term(self.applied)?))
    }

    fn position_of(&self, index: u64) -> Option<usize> {
        usize::try_from(index.checked_sub(self.persisted.snapshot_index() + 1)?).ok()
    }
}

impl Storage for RaftLog {
    fn initial_state(&self) -> raft::Result<RaftState> {
        Ok(RaftState::new(self.persisted.hard_state.clone(), self.conf.clone()))
    }

    fn entries(
        &self,
        low: u64,
        high: u64,
        max_size: impl Into<Option<u64>>,
        _: GetEntriesContext,
    ) -> raft::Result<Vec<Entry>> {
        let (Some(from), Some(to)) = (self.position_of(low), self.position_of(high)) else {
            return Err(Error::Store(StorageError::Compacted));
        };
        let entries =
            self.persisted.entries.get(from..to).ok_or(Error::Store(StorageError::Unavailable))?;
        let bytes_max = max_size.into().unwrap_or(u64::MAX);
        let mut bytes = 0;
        let fit = entries.iter().enumerate().take_while(|(at, entry)| {
            bytes += u64::from(entry.compute_size());
            *at == 0 || bytes <= bytes_max
        });
        Ok(fit.map(|(_, entry)| entry.clone()).collect())
    }

    fn term(&self, index: u64) -> raft::Result<u64> {
        if index == self.persisted.snapshot_index() {
            return Ok(self.persisted.snapshot.get_metadata().term);
        }
        let position = self.position_of(index).ok_or(Error::Store(StorageError::Compacted))?;
        self.persisted
            .entries
            .get(position)
            .map(|entry| entry.term)
            .ok_or(Error::Store(StorageError::Unavailable))
    }

    fn first_index(&self) -> raft::Result<u64> {
        Ok(self.persisted.snapshot_index() + 1)
    }

    fn last_index(&self) -> raft::Result<u64> {
        Ok(self.persisted.snapshot_index() + self.persisted.entries.len() as u64)
    }

    fn snapshot(&self, request_index: u64, to: u64) -> raft::Result<Snapshot> {
        // A receiver ignores a snapshot that does not list it as a member.
        let conf = &self.conf;
        let is_known = [&conf.voters, &conf.learners, &conf.voters_outgoing]
            .iter()
            .any(|ids| ids.contains(&to));
        if !is_known || self.applied < request_index {
            return Err(Error::Store(StorageError::SnapshotTemporarilyUnavailable));
        }
        self.current_snapshot()
    }
}
