//! Tracks how much of the primary's stream is synced to disk here (`REPLCONF ACK ... FACK`). The
//! primary's clients wait for that with `WAITAOF`.
//!
//! A separate pipeline (an in-process client connection) sends `WAITAOF` to the cores, so no
//! command of the stream waits for a sync.

use std::time::{Duration, Instant};

use crate::{
    client::{
        LoopbackListeners,
        pipeline::{CommandPipeline, PipelineError},
    },
    config::SyncMode,
};
use eagle_resp::encode;

/// The sync interval, unless every write is synced (`SyncMode::Always`).
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

/// The synced offset, as reported by the cores.
#[derive(Debug)]
pub(super) struct FsyncTracker {
    pipeline: CommandPipeline,
    /// Everything before this offset is synced.
    synced_offset: u64,
    /// The number of the outstanding `WAITAOF` request, and the offset that it covers.
    pending: Option<(u64, u64)>,
    requested_at: Instant,
    /// A sync is wanted.
    is_wanted: bool,
}

impl FsyncTracker {
    /// Everything before `synced_offset` is already synced.
    pub(super) fn open(
        listeners: &LoopbackListeners,
        synced_offset: u64,
    ) -> Result<Self, PipelineError> {
        // To core 0. `false`: unknown commands are not skipped.
        let pipeline = CommandPipeline::open(listeners, 0, false)?;
        Ok(Self {
            pipeline,
            synced_offset,
            pending: None,
            requested_at: Instant::now(),
            is_wanted: false,
        })
    }

    /// The offset before which everything is synced.
    pub(super) fn synced_offset(&self) -> u64 {
        self.synced_offset
    }

    /// Rewinds to an earlier offset, at which the stream continues.
    pub(super) fn rewind(&mut self, offset: u64) {
        self.synced_offset = self.synced_offset.min(offset);
        self.pending = self.pending.map(|(number, pending)| (number, pending.min(offset)));
    }

    /// Syncs up to the applied offset `applied`, as often as configured or when the primary asks.
    /// Returns true if the synced offset has advanced.
    pub(super) fn poll(
        &mut self,
        applied: u64,
        is_requested: bool,
        sync: SyncMode,
    ) -> Result<bool, PipelineError> {
        let before = self.synced_offset;
        let completed = self.pipeline.poll_completed()?;
        if let Some((_, offset)) = self.pending.take_if(|(number, _)| *number <= completed) {
            self.synced_offset = offset;
        }
        self.is_wanted |= is_requested || sync != SyncMode::No;
        let is_due = sync == SyncMode::Always || self.requested_at.elapsed() >= SYNC_INTERVAL;
        if self.is_wanted && is_due && self.pending.is_none() && applied > self.synced_offset {
            self.pipeline.send(&encode(&[b"WAITAOF", b"1", b"0", b"0"]))?;
            self.pipeline.flush()?;
            (self.pending, self.requested_at) =
                (Some((self.pipeline.sent(), applied)), Instant::now());
            self.is_wanted = false;
        }
        Ok(self.synced_offset > before)
    }
}
