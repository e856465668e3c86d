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
//! - From the first cut or the promotion to [`FeedItem::Ended`] no write is missing.
//!
//! The backup is not a replica: it has no link, and nothing waits for it.

use std::{
    collections::VecDeque,
    fs::File,
    sync::{Arc, atomic::Ordering},
    time::Instant,
};

use super::{ReplicationSource, SavedBacklog, WrittenRdb};
use crate::{
    config::Config,
    import::files::unix_ms,
    replication::replica::relay::ReplPosition,
    shared::replication::replicas::{QUEUED_BYTES_MAX, SyncFormats},
    topology::Topology,
};

/// Why the feed ends if too many writes wait in memory.
pub(crate) const OVERFLOW_REASON: &str = "writes outpaced the backup";
/// A replica keeps the stream that its primary may not have uploaded: that of `backup-interval` and
/// at least this many further seconds, up to this many bytes.
const RETAINED_SECONDS: u64 = 5;
const RETAINED_BYTES_MAX: u64 = 64 << 20;
/// Batches of the same millisecond are joined up to this size.
const JOINED_BYTES_MAX: usize = 32 << 10;

/// What the backup thread wants, besides the items that are ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FeedRequest {
    /// Adds the current time, in Unix milliseconds. 0 if another node may be the primary by now.
    Poll(u64),
    /// Requests a snapshot, `REDIS` or `STREAMED`. Its cut starts the feed, unless that is running.
    Snapshot(SyncFormats),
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
    /// The feed starts without a snapshot, after this stream of the former primary. A requested
    /// snapshot is cancelled.
    Promoted(Box<SavedBacklog>, ReplPosition),
    /// Whole transactions, with the database before them, and the offset and database after them.
    Commands(u64, Vec<u8>, (u64, u64)),
    /// Only time has passed.
    Idle,
    /// The topology has changed. One also follows each cut.
    Topology(Arc<Topology>),
    /// The point in time of the requested snapshot.
    Cut(ReplPosition),
    /// The socket from which a streamed snapshot is read.
    Streaming(File),
    /// That socket has got the whole snapshot.
    Streamed,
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
    format: SyncFormats,
    /// On a replica: the offset from which the stream is kept, and its successor with its time.
    retained: Option<(u64, u64, Instant)>,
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

    pub(super) fn pending_bytes(&self) -> u64 {
        self.pending_bytes
    }

    /// The format of the snapshot that it waits for, if any.
    pub(super) fn wanted_format(&self) -> SyncFormats {
        if self.awaits_cut { self.format } else { SyncFormats::empty() }
    }

    /// Starts with the stream of the last process.
    pub(super) fn resume(&mut self, position: ReplPosition) {
        self.is_running = true;
        self.ready.push((0, FeedItem::Resumed(position)));
    }

    pub(super) fn add_stream(&mut self, number: u64, socket: File) {
        if self.snapshot_id == Some(number) {
            self.push(0, FeedItem::Streaming(socket));
        }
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
            if let FeedItem::Commands(_, bytes, _) = &item {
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
            FeedRequest::Snapshot(_) if !self.backup.ready.is_empty() => {}
            // Nor a promotion that waits for the replicas. It needs no snapshot after that.
            FeedRequest::Snapshot(_)
                if matches!(self.backup.pending.front(), Some((.., FeedItem::Promoted(..)))) => {}
            FeedRequest::Snapshot(format) => {
                self.refresh_group();
                (self.backup.awaits_cut, self.backup.format) = (true, format);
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
        if (self.backup.is_running || self.backup.awaits_cut) && unix_ms > self.backup.unix_ms {
            self.backup.unix_ms = unix_ms;
            self.shared.backup_clock.unix_ms.store(unix_ms, Ordering::Relaxed);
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
        let can_join = matches!(feed.pending.back(), Some((_, ms, FeedItem::Commands(_, bytes, _)))
            if *ms == feed.unix_ms && bytes.len() < JOINED_BYTES_MAX);
        if !can_join {
            feed.push(end, FeedItem::Commands(db, Vec::new(), (end, db)));
        }
        if let Some((item_end, _, FeedItem::Commands(_, bytes, after))) = feed.pending.back_mut() {
            (*item_end, *after) = (end, (end, self.merger.selected_db()));
            bytes.reserve((end - offset) as usize);
            while let chunk @ [_, ..] = self.backlog.bytes_from(offset) {
                bytes.extend_from_slice(chunk);
                offset += chunk.len() as u64;
            }
        }
    }

    /// Adds a [receipt](crate::cluster::migration::receipt) to the stream.
    pub(super) fn append_receipt(&mut self, command: &[u8], unix_ms: u64) {
        if self.is_active && !self.is_relayed {
            let unfed = (self.backlog.end(), self.merger.selected_db());
            self.advance_backup(unix_ms);
            self.backlog.append(command);
            self.feed_commands(unfed);
            self.publish_offset();
        }
    }

    /// Adds the cut of the current full sync, if the backup waits for one.
    pub(super) fn feed_cut(&mut self) {
        let (position, feed) = (self.repl_position(), &mut self.backup);
        if feed.awaits_cut && self.full_sync.formats.contains(feed.format) {
            (feed.is_running, feed.awaits_cut) = (true, false);
            (feed.snapshot_id, feed.topology_version) = (Some(self.full_sync.snapshot_id), None);
            feed.push(self.backlog.end(), FeedItem::Cut(position));
            self.feed_topology();
        }
    }

    /// Adds the file of a snapshot, or its failure.
    pub(super) fn feed_snapshot(&mut self, number: u64, files: Option<&[WrittenRdb]>) {
        let feed = &mut self.backup;
        if feed.snapshot_id == Some(number) || feed.awaits_cut && files.is_none() {
            (feed.snapshot_id, feed.awaits_cut) = (None, false);
            if feed.format == SyncFormats::STREAMED && files.is_some() {
                return feed.push(0, FeedItem::Streamed);
            }
            let rdb = files.into_iter().flatten().find(|rdb| rdb.formats.contains(feed.format));
            feed.push(0, FeedItem::Snapshot(rdb.and_then(|rdb| rdb.file.try_clone().ok())));
        }
    }

    /// Whether this replica would continue its primary's timeline after a promotion.
    fn may_continue_backup(&self, config: &Config) -> bool {
        self.is_relayed
            && !config.backup.url.is_empty()
            && config.backup.interval_s > 0
            && self.shared.features.version().formats().backup >= 2
    }

    /// The offset from which a replica keeps the stream for that.
    pub(super) fn retain_for_backup(&mut self, config: &Config) -> Option<u64> {
        if !self.may_continue_backup(config) {
            return None;
        }
        let (end, bytes_max) = (self.backlog.end(), self.spare_memory_bytes(config));
        let (offset, next, since) = self.backup.retained.get_or_insert((0, end, self.now));
        if (self.now - *since).as_secs() >= config.backup.interval_s + RETAINED_SECONDS {
            (*offset, *next, *since) = (*next, end, self.now);
        }
        Some(end.saturating_sub(bytes_max.min(RETAINED_BYTES_MAX)).max(*offset))
    }

    pub(super) fn tail_for_backup(&self) -> Option<SavedBacklog> {
        let (_, config) = self.shared.config();
        self.may_continue_backup(&config).then(|| self.backlog_tail(RETAINED_BYTES_MAX))
    }

    /// Starts the feed of a replica that has just become a primary.
    pub(super) fn feed_promotion(&mut self, tail: SavedBacklog) {
        self.end_backup("this server was promoted");
        (self.backup.is_running, self.backup.unix_ms) = (true, unix_ms());
        let item = FeedItem::Promoted(Box::new(tail), self.repl_position());
        self.backup.push(self.backlog.end(), item);
        self.feed_topology();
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
