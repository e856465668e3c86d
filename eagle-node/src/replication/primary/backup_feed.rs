//! The input of the backup ([`crate::backup`]): this primary's stream with times, and snapshots.
//!
//! ```text
//!   batches, cuts, topologies ─▶ pending ─ committed? ─▶ ready ─▶ the backup thread polls
//! ```
//!
//! A batch gets its time after its commands have run and before their replies are sent. Invariants:
//!
//! - Times never decrease. So after an item with the time T, no write before T follows.
//! - Commands are split only between transactions.
//! - In a group, an item is ready only once the in-sync replicas have the stream up to it.
//! - From the first cut to [`FeedItem::Ended`] no write is missing.
//!
//! The backup is not a replica: it has no link, and nothing waits for it.

use std::{collections::VecDeque, fs::File, sync::Arc};

use super::{ReplicationSource, WrittenRdb};
use crate::{
    replication::replica::relay::ReplPosition,
    shared::replication::replicas::{QUEUED_BYTES_MAX, SyncFormats},
    topology::Topology,
};

/// Why the feed ends if too many writes wait in memory.
pub(crate) const OVERFLOW_REASON: &str = "writes outpaced the backup";
/// The format of the backup's snapshots, which is that of `SAVE`.
const SNAPSHOT_FORMAT: SyncFormats = SyncFormats::REDIS;
/// Batches of the same millisecond are joined up to this size.
const JOINED_BYTES_MAX: usize = 32 << 10;

/// What the backup thread wants, besides the items that are ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FeedRequest {
    /// Adds the current time, in Unix milliseconds. 0 if another node may be the primary by now.
    Poll(u64),
    /// Requests a snapshot. Its cut starts the feed, unless that is running.
    Snapshot,
    /// Ends the feed.
    Stop,
}

/// The response to a [`FeedRequest`].
#[derive(Debug)]
pub struct FeedResponse {
    /// The new items in order, each with its time in Unix milliseconds.
    pub items: Vec<(u64, FeedItem)>,
    /// The position of the data.
    pub position: ReplPosition,
}

/// An event for the backup.
#[derive(Debug)]
pub enum FeedItem {
    /// The feed starts without a snapshot, at the position of the last shutdown.
    Resumed(ReplPosition),
    /// Whole transactions, and the database that is selected before them.
    Commands(u64, Vec<u8>),
    /// Only time has passed.
    Idle,
    /// The topology has changed. One also follows each cut.
    Topology(Arc<Topology>),
    /// The point in time of the requested snapshot.
    Cut,
    /// Its unnamed file, or `None` if it has failed.
    Snapshot(Option<File>),
    /// The feed has ended for this reason, and a requested snapshot is cancelled.
    Ended(String),
}

/// The state of the feed. See the [module](self).
#[derive(Debug, Default)]
pub(super) struct BackupFeed {
    is_running: bool,
    awaits_cut: bool,
    /// The number of the snapshot that is being written for it.
    snapshot_id: Option<u64>,
    /// Items with the stream offset after them, and their time.
    pending: VecDeque<(u64, u64, FeedItem)>,
    pending_bytes: u64,
    ready: Vec<(u64, FeedItem)>,
    unix_ms: u64,
    /// The versions of the last cluster view and topology that it has seen.
    view_version: u64,
    topology_version: Option<u64>,
}

impl BackupFeed {
    pub(super) fn is_running(&self) -> bool {
        self.is_running
    }

    /// The format of the snapshot that it waits for, if any.
    pub(super) fn wanted_format(&self) -> SyncFormats {
        if self.awaits_cut { SNAPSHOT_FORMAT } else { SyncFormats::empty() }
    }

    /// Starts with the stream of the last process.
    pub(super) fn resume(&mut self, position: ReplPosition) {
        self.is_running = true;
        self.ready.push((0, FeedItem::Resumed(position)));
    }

    /// Ends the feed, and drops the items after the committed offset.
    pub(super) fn end(&mut self, committed: u64, reason: &str) {
        if self.is_running || self.awaits_cut {
            self.release(committed);
            self.ready.push((self.unix_ms, FeedItem::Ended(reason.to_owned())));
            *self = Self { ready: std::mem::take(&mut self.ready), ..Self::default() };
        }
    }

    fn push(&mut self, offset: u64, item: FeedItem) {
        if matches!(self.pending.back(), Some((at, _, FeedItem::Idle)) if *at == offset) {
            self.pending.pop_back();
        }
        self.pending.push_back((offset, self.unix_ms, item));
    }

    fn release(&mut self, committed: u64) {
        let count = self.pending.iter().take_while(|(offset, ..)| *offset <= committed).count();
        for (_, unix_ms, item) in self.pending.drain(..count) {
            if let FeedItem::Commands(_, bytes) = &item {
                self.pending_bytes -= bytes.len() as u64;
            }
            self.ready.push((unix_ms, item));
        }
    }
}

impl ReplicationSource {
    pub(super) fn serve_backup(&mut self, request: FeedRequest) -> FeedResponse {
        match request {
            FeedRequest::Poll(unix_ms) => {
                self.advance_backup(unix_ms);
                if self.backup.is_running && unix_ms > 0 {
                    // It needs no acknowledgement of its own.
                    self.backup.push(0, FeedItem::Idle);
                }
            }
            // The sender has not seen the end yet, and will repeat the request.
            FeedRequest::Snapshot if !self.backup.ready.is_empty() => {}
            FeedRequest::Snapshot => {
                self.refresh_group();
                self.backup.awaits_cut = true;
                self.check_backup_role();
                self.schedule_full_syncs();
            }
            FeedRequest::Stop => self.end_backup("it was stopped"),
        }
        self.backup.release(self.backup_committed_offset());
        let items = std::mem::take(&mut self.backup.ready);
        FeedResponse { items, position: self.repl_position() }
    }

    /// Sets the time of the next items, and adds a new topology before the writes that it causes.
    pub(super) fn advance_backup(&mut self, unix_ms: u64) {
        if self.backup.is_running
            && (self.shared.replicas.has_overflowed()
                || self.backup.pending_bytes > QUEUED_BYTES_MAX)
        {
            self.end_backup(OVERFLOW_REASON);
        }
        if self.backup.is_running || self.backup.awaits_cut {
            self.backup.unix_ms = self.backup.unix_ms.max(unix_ms);
        }
        if self.backup.is_running && self.backup.view_version != self.shared.cluster.version() {
            self.feed_topology();
        }
    }

    fn feed_topology(&mut self) {
        self.backup.view_version = self.shared.cluster.version();
        let Some(view) = self.shared.cluster.view() else { return };
        let version = view.topology.version();
        if self.backup.topology_version.replace(version) != Some(version) {
            self.backup.push(0, FeedItem::Topology(view.topology.clone()));
        }
    }

    /// Adds the stream from an offset, at which this database was selected.
    pub(super) fn feed_commands(&mut self, (mut offset, db): (u64, u64)) {
        let (feed, end) = (&mut self.backup, self.backlog.end());
        if !feed.is_running || offset >= end {
            return;
        }
        feed.pending_bytes += end - offset;
        let can_join = matches!(feed.pending.back(), Some((_, ms, FeedItem::Commands(_, bytes)))
            if *ms == feed.unix_ms && bytes.len() < JOINED_BYTES_MAX);
        if !can_join {
            feed.push(end, FeedItem::Commands(db, Vec::new()));
        }
        if let Some((item_end, _, FeedItem::Commands(_, bytes))) = feed.pending.back_mut() {
            *item_end = end;
            bytes.reserve((end - offset) as usize);
            while let chunk @ [_, ..] = self.backlog.bytes_from(offset) {
                bytes.extend_from_slice(chunk);
                offset += chunk.len() as u64;
            }
        }
    }

    /// Adds the cut of the current full sync, if the backup waits for one.
    pub(super) fn feed_cut(&mut self) {
        let feed = &mut self.backup;
        if feed.awaits_cut && self.full_sync.formats.contains(SNAPSHOT_FORMAT) {
            (feed.is_running, feed.awaits_cut) = (true, false);
            (feed.snapshot_id, feed.topology_version) = (Some(self.full_sync.snapshot_id), None);
            feed.push(self.backlog.end(), FeedItem::Cut);
            self.feed_topology();
        }
    }

    /// Adds the file of a snapshot, or its failure.
    pub(super) fn feed_snapshot(&mut self, number: u64, files: Option<&[WrittenRdb]>) {
        let feed = &mut self.backup;
        if feed.snapshot_id == Some(number) || feed.awaits_cut && files.is_none() {
            (feed.snapshot_id, feed.awaits_cut) = (None, false);
            let rdb = files.into_iter().flatten().find(|rdb| rdb.formats.contains(SNAPSHOT_FORMAT));
            feed.push(0, FeedItem::Snapshot(rdb.and_then(|rdb| rdb.file.try_clone().ok())));
        }
    }

    /// Ends the feed unless this node is a primary.
    pub(super) fn check_backup_role(&mut self) {
        let (_, config) = self.shared.config();
        let is_elected = self.group_state.in_sync.elected_epoch().is_some();
        if !config.replica.primary.is_empty() || config.cluster.has_control_plane() && !is_elected {
            self.end_backup("this server is not a primary");
        }
    }

    pub(super) fn end_backup(&mut self, reason: &str) {
        self.backup.end(self.backup_committed_offset(), reason);
    }

    /// The offset up to which clients may have got replies.
    pub(super) fn backup_committed_offset(&self) -> u64 {
        let in_sync = &self.group_state.in_sync;
        if in_sync.has_replicas() && self.shared.config().1.cluster.waits_for_replicas {
            in_sync.last_committed_offset()
        } else {
            u64::MAX
        }
    }
}
