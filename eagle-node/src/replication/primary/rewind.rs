//! The replication thread's part in a rewind ([`crate::replication::rewind`]): it stores the points
//! of this node's key journal, and serves a former primary.
//!
//! A link that is being rewound waits for a snapshot in the format `REWIND`, which is made for it
//! alone. If the snapshot has no such file, the link waits for an ordinary full sync.

use std::{ops::Range, sync::mpsc::Sender};

use super::{ReplicaLink, ReplicaState, ReplicationSource};
use crate::{
    replication::rewind::{RewindRequest, changed_keys::RewindJob},
    shared::replication::{key_journal::JournalPoint, replicas::SyncFormats},
};

impl ReplicaLink {
    /// Whether it waits for the snapshot of a rewind.
    pub(super) fn awaits_rewind(&self) -> bool {
        self.rdb_format == SyncFormats::REWIND && self.awaits_snapshot()
    }

    pub(super) fn rewind_request(&self) -> Option<RewindRequest<'_>> {
        RewindRequest::decode(self.sync_request.handshake.rewind_request.as_ref()?)
    }
}

impl ReplicationSource {
    /// Stores a point, whose changes the stream has by now.
    pub(super) fn store_journal_point(&self, point: &JournalPoint) {
        let is_complete =
            self.is_active && !self.is_relayed && !self.shared.replicas.has_overflowed();
        if let Some(journal) = self.shared.key_journal.of_core(point.core).filter(|_| is_complete) {
            journal.store_point(point, &self.shared.replication_id.get().id, self.backlog.end());
        }
    }

    /// The offset at which this node has taken over from a link's replica, if that wants a rewind
    /// and the backlog has everything since.
    fn branch_offset(&self, link: &ReplicaLink) -> Option<u64> {
        let (request, (id, offset)) =
            link.rewind_request().zip(self.shared.replication_id.get().previous)?;
        let is_kept = self.is_active && !self.is_relayed && self.backlog.can_resume_at(offset);
        (is_kept && (request.id, request.offset) == (id.as_bytes(), offset)).then_some(offset)
    }

    /// Whether a new link can be rewound.
    pub(super) fn can_rewind(&self, link: &ReplicaLink) -> bool {
        link.rdb_format == SyncFormats::VALKEY
            && link.resumes_after_restart()
            && !self.links.iter().any(ReplicaLink::awaits_rewind)
            && self.branch_offset(link).is_some()
    }

    fn rewind_job(&self, snapshot_id: u64) -> Option<RewindJob> {
        let state = &self.full_sync;
        let end = state.offset.filter(|_| state.snapshot_id == snapshot_id)?;
        let link = self.links.iter().find(|link| state.is_rewind_of(link))?;
        Some(RewindJob {
            request: link.sync_request.handshake.rewind_request.clone()?,
            stream: self.branch_offset(link)?..end,
            memory_max: self.spare_memory_bytes(&self.shared.config().1),
        })
    }

    /// Responds with the rewind that a snapshot is for, unless that has become impossible.
    pub(super) fn send_rewind_job(&self, snapshot_id: u64, reply_to: &Sender<RewindJob>) {
        if let Some(job) = self.rewind_job(snapshot_id) {
            let _ = reply_to.send(job);
        }
    }

    /// Responds with the first bytes of a range of the stream, unless the rewind has become
    /// impossible. There may be none yet.
    pub(super) fn send_backlog(&self, snapshot_id: u64, range: Range<u64>, to: &Sender<Vec<u8>>) {
        let mut bytes = self.backlog.bytes_from(range.start).to_vec();
        let is_read = self.backlog.contains(range.start)
            || self.backlog.read_spilled(range.start, &mut bytes).is_ok();
        if is_read && self.rewind_job(snapshot_id).is_some() {
            bytes.truncate(usize::try_from(range.end - range.start).unwrap_or(usize::MAX));
            let _ = to.send(bytes);
        }
    }

    /// After a snapshot, turns the rewind that it has not served into a full sync.
    pub(super) fn give_up_failed_rewind(&mut self) {
        let state = &self.full_sync;
        if !state.files.iter().any(|(formats, _)| *formats == SyncFormats::REWIND)
            && let Some(link) = self.links.iter_mut().find(|link| state.is_rewind_of(link))
        {
            (link.rdb_format, link.state) = (SyncFormats::VALKEY, ReplicaState::WaitSnapshotStart);
        }
    }
}
