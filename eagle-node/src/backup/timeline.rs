//! Writes one timeline to the spool, and divides it into segments.
//!
//! A segment is sealed `backup-interval` after its first write, at 16 MiB, and at a snapshot's cut.
//! Without writes one is sealed each minute, which shows that the data has not changed. While
//! segments wait for their upload, the next ones get longer, so that few requests catch up.

use std::{
    io,
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use eagle_pmem::test_hooks::sizes;
use serde::{Deserialize, Serialize};

use super::{
    cluster::SlotAssignment,
    continuation::StreamOffset,
    name::{ObjectKind, ObjectName, TimelineId},
    segment::{RecordKind, SegmentRecord, SegmentWriter},
    spool::BackupSpool,
};
use crate::{shared::SharedState, topology::Topology};

/// The duration of a segment without writes.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// A snapshot is taken early only if the stream since the last one has this many times its size.
const EARLY_SNAPSHOT_FACTOR: u64 = 4;

/// How far a timeline is. It is saved at a clean shutdown.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct TimelineProgress {
    pub(super) id: TimelineId,
    /// The number of the segment that is not sealed yet.
    pub(super) sequence: u64,
    /// It has all writes before this time.
    pub(super) unix_ms: u64,
    /// The time and size of its last snapshot, and the size of the stream since.
    pub(super) snapshot_ms: u64,
    pub(super) snapshot_bytes: u64,
    pub(super) stream_bytes: u64,
}

impl TimelineProgress {
    pub(super) fn new(id: TimelineId) -> Self {
        Self { id, sequence: 0, unix_ms: 0, snapshot_ms: 0, snapshot_bytes: 0, stream_bytes: 0 }
    }

    pub(super) fn has_long_stream(&self) -> bool {
        let bytes_min = sizes::EARLY_SNAPSHOT_BYTES.get() as u64;
        self.stream_bytes > bytes_min.max(EARLY_SNAPSHOT_FACTOR * self.snapshot_bytes)
    }
}

/// The timeline that is being recorded.
#[derive(Debug)]
pub(super) struct TimelineWriter {
    shared: Arc<SharedState>,
    spool: Arc<BackupSpool>,
    /// The replication offset after its last command.
    offset: StreamOffset,
    /// The version of the open segment.
    version: u32,
    /// The first segment after a cut is sealed at once, because a restore needs its topology, and
    /// a promoted replica its offset.
    follows_cut: bool,
    pub(super) progress: TimelineProgress,
    /// False if the backup has only snapshots. Time then stops at the cut.
    pub(super) has_stream: bool,
    /// The open segment, once it has a record.
    segment: Option<SegmentWriter>,
    segment_bytes: u64,
    /// The time of the last sealed segment.
    sealed_ms: u64,
    /// When it was opened or, if there is none, when the last one was sealed.
    since: Instant,
    /// In a cluster: the payload of the last `Slots` record, with which each segment begins, and
    /// the versions of the last index definitions and users since the cut.
    slots: Vec<u8>,
    definitions_version: Option<u64>,
    users_version: u64,
}

impl TimelineWriter {
    pub(super) fn new(
        shared: Arc<SharedState>,
        spool: Arc<BackupSpool>,
        progress: TimelineProgress,
        offset: StreamOffset,
        has_stream: bool,
    ) -> Self {
        Self {
            version: shared.features.version().formats().backup,
            shared,
            offset,
            follows_cut: true,
            users_version: 0,
            spool,
            progress,
            has_stream,
            segment: None,
            segment_bytes: 0,
            sealed_ms: u64::MAX,
            since: Instant::now(),
            slots: Vec::new(),
            definitions_version: None,
        }
    }

    /// Sets the time of the next records.
    pub(super) fn advance(&mut self, unix_ms: u64) {
        if self.has_stream {
            self.progress.unix_ms = self.progress.unix_ms.max(unix_ms);
        }
    }

    pub(super) fn add_commands(
        &mut self,
        db: u32,
        commands: &[u8],
        after: (u64, u64),
    ) -> io::Result<()> {
        if !self.has_stream {
            return Ok(());
        }
        (self.offset.offset, self.offset.db) = after;
        self.progress.stream_bytes += commands.len() as u64;
        self.append(RecordKind::Commands, db, commands)?;
        if self.segment_bytes >= sizes::BACKUP_SEGMENT_BYTES.get() as u64 {
            self.seal()
        } else {
            Ok(())
        }
    }

    /// Records what has changed in a cluster or failover group.
    pub(super) fn add_topology(&mut self, topology: &Topology) -> io::Result<()> {
        if !self.has_stream && !self.follows_cut {
            return Ok(());
        }
        if self.version < self.shared.features.version().formats().backup {
            // The upgrade is finalized, so the next segment can have the users.
            self.seal()?;
        }
        let users = topology.shared_users();
        if self.version >= 2
            && std::mem::replace(&mut self.users_version, users.version) != users.version
        {
            self.append(RecordKind::Users, 0, &serde_json::to_vec(users)?)?;
        }
        if self.progress.id.group.is_none() {
            return Ok(());
        }
        let cluster_id = self.shared.cluster.view().map_or(0, |view| view.raft.cluster_id);
        let slots =
            serde_json::to_vec(&SlotAssignment::new(topology, cluster_id, self.has_stream))?;
        if slots != self.slots {
            self.append(RecordKind::Slots, 0, &slots)?;
            self.slots = slots;
        }
        let definitions = topology.definitions();
        if self.definitions_version.replace(definitions.version()) != Some(definitions.version()) {
            self.append(RecordKind::Definitions, 0, &serde_json::to_vec(definitions)?)?;
        }
        Ok(())
    }

    /// Ends the segment at the cut of a further snapshot. Returns the snapshot's name.
    pub(super) fn cut(&mut self) -> io::Result<ObjectName> {
        self.seal()?;
        (self.definitions_version, self.users_version, self.follows_cut) = (None, 0, true);
        let TimelineProgress { id, sequence, unix_ms, .. } = self.progress;
        // It may have writes of the cut's millisecond.
        Ok(id.object(ObjectKind::Snapshot, sequence, unix_ms + 1))
    }

    /// Writes the buffered records, and seals the segment if it is due.
    pub(super) fn flush(&mut self, interval: Duration) -> io::Result<()> {
        let age = self.since.elapsed() / (1 + self.spool.segment_count() as u32);
        let is_wanted =
            self.shared.backup_clock.wanted_ms.load(Ordering::Relaxed) >= self.sealed_ms;
        match &mut self.segment {
            _ if self.follows_cut => self.seal(),
            Some(segment) if age < interval => segment.flush(),
            None if age < interval || age < IDLE_INTERVAL && !is_wanted => Ok(()),
            _ => self.seal(),
        }
    }

    pub(super) fn seal(&mut self) -> io::Result<()> {
        if self.has_stream || self.segment.is_some() {
            if self.version >= 2 {
                self.append(RecordKind::Offset, 0, &serde_json::to_vec(&self.offset)?)?;
            }
            let segment = self.take_segment()?;
            self.spool.seal_segment(self.open_name(), segment, self.progress.unix_ms)?;
            eagle_pmem::reached!("backup_segment_sealed");
            self.progress.sequence += 1;
            self.sealed_ms = self.progress.unix_ms;
        }
        (self.segment_bytes, self.since, self.follows_cut) = (0, Instant::now(), false);
        self.version = self.shared.features.version().formats().backup;
        Ok(())
    }

    /// Ends the timeline after a failed write, with the blocks that were written before it.
    pub(super) fn abort(self) {
        // Otherwise the next start recovers them.
        let _ = self.spool.recover_segment(self.open_name());
    }

    fn append(&mut self, kind: RecordKind, db: u32, payload: &[u8]) -> io::Result<()> {
        let (segment, unix_ms) = (self.take_segment()?, self.progress.unix_ms);
        self.segment_bytes += payload.len() as u64;
        self.segment.insert(segment).append(SegmentRecord { kind, unix_ms, db, payload })
    }

    fn take_segment(&mut self) -> io::Result<SegmentWriter> {
        if let Some(segment) = self.segment.take() {
            return Ok(segment);
        }
        let mut segment = self.spool.begin_segment(self.open_name(), self.version)?;
        self.since = Instant::now();
        if !self.slots.is_empty() {
            // The time 0 makes it apply from the end of the last segment.
            segment.append(SegmentRecord {
                kind: RecordKind::Slots,
                unix_ms: 0,
                db: 0,
                payload: &self.slots,
            })?;
        }
        Ok(segment)
    }

    fn open_name(&self) -> ObjectName {
        self.progress.id.object(ObjectKind::Segment, self.progress.sequence, 0)
    }
}
