//! Tracks how much of the primary's stream is synced to disk here (`REPLCONF ACK ... FACK`).
//! `WAITAOF` waits for that and, in a cluster or failover group, each reply that promises a sync.
//!
//! A separate pipeline (an in-process client connection) sends `WAITAOF` to the cores, so no
//! command of the stream waits for a sync.

use std::os::fd::RawFd;

use eagle_resp::encode;

use super::link_machine::LinkMachine;
use crate::{
    client::{
        LoopbackListeners,
        pipeline::{CommandPipeline, PipelineError},
    },
    config::SyncMode,
};

/// The interval between syncs that no group waits for.
const SYNC_INTERVAL_MS: u64 = 1000;

/// Decides when to sync. It has no clock and no I/O.
#[derive(Debug, Default)]
pub struct FsyncSchedule {
    /// Everything before this offset is synced.
    synced_offset: u64,
    /// The offset that the sync in flight covers.
    syncing_offset: Option<u64>,
    started_ms: u64,
    /// The offset of the primary's oldest request that no sync covers.
    requested_offset: Option<u64>,
    /// The stream after this offset is applied with `sync always`.
    always_since: Option<u64>,
}

impl FsyncSchedule {
    /// Continues at this offset on a new connection. The snapshot of a full sync is synced.
    pub fn resume_at(&mut self, offset: u64, was_full_sync: bool) {
        self.synced_offset = if was_full_sync { offset } else { self.synced_offset.min(offset) };
        self.syncing_offset = self.syncing_offset.map(|syncing| syncing.min(offset));
        // The primary does not repeat a request that an earlier connection has delivered.
        (self.requested_offset, self.always_since) = (Some(offset), None);
    }

    /// The offset before which everything is synced.
    #[must_use]
    pub fn synced_offset(&self) -> u64 {
        self.synced_offset
    }

    /// Records that the sync in flight has finished.
    pub fn on_synced(&mut self) {
        self.synced_offset = self.synced_offset.max(self.syncing_offset.take().unwrap_or(0));
    }

    /// Returns true if the caller must start a sync of everything that the link has applied.
    pub fn poll(&mut self, link: &LinkMachine, sync: SyncMode, now_ms: u64) -> bool {
        let (applied, is_always) = (link.applied_offset(), sync == SyncMode::Always);
        self.always_since = is_always.then(|| self.always_since.unwrap_or(link.received_offset()));
        if self.always_since.is_some_and(|since| since <= self.synced_offset) {
            self.synced_offset = applied;
        }
        let covered = self.syncing_offset.unwrap_or(self.synced_offset);
        let mut requests = self.requested_offset.into_iter().chain([link.ack_requested_at()]);
        self.requested_offset = requests.find(|offset| *offset > covered);
        let is_requested = self.requested_offset.is_some_and(|offset| offset <= applied);
        // Outside a group, the request may be for `WAIT`, which needs no sync.
        let is_urgent = is_always || is_requested && link.is_group_member();
        let is_periodic =
            (is_requested || sync != SyncMode::No) && now_ms >= self.started_ms + SYNC_INTERVAL_MS;
        let starts =
            (is_urgent || is_periodic) && self.syncing_offset.is_none() && applied > covered;
        if starts {
            (self.syncing_offset, self.started_ms) = (Some(applied), now_ms);
        }
        starts
    }
}

/// Performs the syncs of a schedule.
#[derive(Debug)]
pub(super) struct FsyncTracker {
    pipeline: CommandPipeline,
    pub(super) schedule: FsyncSchedule,
}

impl FsyncTracker {
    pub(super) fn open(listeners: &LoopbackListeners) -> Result<Self, PipelineError> {
        let pipeline = CommandPipeline::open_without_reader(listeners, 0)?;
        Ok(Self { pipeline, schedule: FsyncSchedule::default() })
    }

    /// The socket that becomes readable when the sync in flight has finished.
    pub(super) fn awaited_socket(&self) -> Option<RawFd> {
        self.schedule.syncing_offset.map(|_| self.pipeline.socket())
    }

    /// Reads from that socket.
    pub(super) fn read_reply(&mut self) {
        self.pipeline.read_replies();
    }

    /// Starts a sync if one is due. Returns true if the synced offset has advanced.
    pub(super) fn poll(
        &mut self,
        link: &LinkMachine,
        sync: SyncMode,
        now_ms: u64,
    ) -> Result<bool, PipelineError> {
        let before = self.schedule.synced_offset;
        if self.pipeline.poll_completed()? == self.pipeline.sent() {
            self.schedule.on_synced();
        }
        if self.schedule.poll(link, sync, now_ms) {
            self.pipeline.send(&encode(&[b"WAITAOF", b"1", b"0", b"0"]))?;
            self.pipeline.flush()?;
        }
        Ok(self.schedule.synced_offset > before)
    }
}
