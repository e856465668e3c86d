//! The `backup` thread. It polls the feed, begins and ends timelines, requests snapshots, and
//! publishes the backup's status.
//!
//! | event | effect |
//! | --- | --- |
//! | a replica is promoted | a timeline that continues its parent ([`super::continuation`]) |
//! | a primary has no timeline, and is not foreign | a snapshot, whose cut begins one |
//! | the feed ends, the role changes, the spool fails or is full, the clock is set back | the timeline ends |
//! | shutdown | the next start continues the timeline, if the data is at the same position |
//!
//! Only the first snapshot of a timeline leaves damaged keys out. Later ones are postponed,
//! because the timeline goes on without them, and still has the values of those keys.
//!
//! With `backup-interval 0`, each snapshot is a timeline of its own.

use std::{
    convert::Infallible,
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt,
    sync::{
        Arc, OnceLock,
        atomic::Ordering,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use eagle_shard::ShardIntegrity;
use serde::{Deserialize, Serialize};

use super::{
    name::{ObjectKind, ObjectName, TimelineId},
    ownership::ForeignReason,
    role::{BackupRole, current_role, is_sole_primary},
    spool::{BackupSpool, TimelineOrigin},
    timeline::{IDLE_INTERVAL, TimelineProgress, TimelineWriter},
    uploader::{SnapshotStream, SpoolUploader},
};
use crate::{
    cluster::restored::RestoredNode,
    config::Config,
    datadir::pools,
    os::{clock::NodeClock, entropy::entropy, threads::spawn_named},
    replication::{
        primary::{
            ReplEvent, ReplSender, SavedBacklog,
            backup_feed::{FeedItem, FeedRequest, FeedResponse, OVERFLOW_REASON},
        },
        replica::relay::ReplPosition,
    },
    shared::{
        SharedState,
        replication::{
            backup::{BackupState, BackupStatus},
            replicas::SyncFormats,
        },
    },
};

/// How often the feed is polled. A crash takes the writes since the last poll out of the timeline.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The delay after a local failure doubles between these bounds, because snapshots are costly.
const RETRY_DELAY_MIN: Duration = Duration::from_secs(1);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(300);

/// Times never decrease within a timeline, so it ends if the clock is set back by more than this.
const CLOCK_STEP_MS_MAX: u64 = 10_000;
/// A promoted replica that cannot reach its parent for this long takes a snapshot instead.
const PARENT_TIMEOUT_MS: u64 = 3_000;

/// A timeline advances with each poll, unless its writes wait for the disk, replicas or a lease.
const STALL_TIMEOUT: Duration = Duration::from_secs(30);

const STALLED: &str = "The backup has stalled, because the server cannot commit writes";
const SNAPSHOT_FAILED: &str = "A snapshot has failed";
const LACKS_KEYS: &str = "The backup's snapshot lacks the damaged keys, so older ones are kept";
const POSTPONED: &str = "Snapshots are postponed, so that the backup keeps the damaged keys";

/// The stages of a snapshot on its way into the spool.
#[derive(Debug, Default)]
enum SnapshotStage {
    #[default]
    Idle,
    Requested,
    Writing(ObjectName),
    /// A thread syncs or uploads it, and returns its size.
    Saving(ObjectName, JoinHandle<io::Result<u64>>),
}

/// A timeline at a clean shutdown, and the replication ID and offset of its last write.
#[derive(Debug, Serialize, Deserialize)]
struct ResumePoint {
    progress: TimelineProgress,
    position: (Arc<str>, u64),
}

/// The state of the thread. See the [module](self).
pub(super) struct BackupRecorder {
    shared: Arc<SharedState>,
    config: Arc<Config>,
    feed: ReplSender,
    clock: NodeClock,
    spool: Arc<BackupSpool>,
    uploader: Arc<SpoolUploader>,
    is_spool_open: bool,
    /// Its cluster is being restored. Other groups may still be reading the backup.
    awaits_cluster: bool,
    role: BackupRole,
    timeline: Option<TimelineWriter>,
    snapshot: SnapshotStage,
    /// Whether the last streamed snapshot was written completely, once that is known.
    is_stream_complete: Arc<OnceLock<bool>>,
    /// The time of the last snapshot in this role, or 0.
    snapshot_ms: u64,
    /// The last local failure, until a snapshot succeeds.
    error: Option<String>,
    retry_at: Instant,
    retry_delay: Duration,
    /// When the timeline last advanced, or had no reason to.
    advanced_at: Instant,
}

impl BackupRecorder {
    pub(super) fn new(
        shared: Arc<SharedState>,
        feed: ReplSender,
        clock: NodeClock,
        spool: Arc<BackupSpool>,
        uploader: Arc<SpoolUploader>,
    ) -> Self {
        let (_, config) = shared.config();
        let recorder = Self {
            role: current_role(&shared, &config),
            shared,
            config,
            feed,
            clock,
            spool,
            uploader,
            is_spool_open: false,
            awaits_cluster: true,
            is_stream_complete: Arc::default(),
            timeline: None,
            snapshot: SnapshotStage::Idle,
            snapshot_ms: 0,
            error: None,
            retry_at: Instant::now(),
            retry_delay: RETRY_DELAY_MIN,
            advanced_at: Instant::now(),
        };
        recorder.publish_status();
        recorder
    }

    /// Records until it is asked to stop. Then responds whether the store has everything.
    pub(super) fn run(mut self, stop_requests: &Receiver<Sender<bool>>) {
        let reply_to = loop {
            if let Err(error) = self.step() {
                self.abort(&error);
            }
            self.uploader.wake(false);
            self.publish_status();
            match stop_requests.recv_timeout(POLL_INTERVAL) {
                Ok(reply_to) => break reply_to,
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        };
        let is_spooled = self.finish().inspect_err(|error| self.abort(error)).unwrap_or(false);
        self.uploader.wake(true);
        while self.is_spool_open
            && self.spool.bytes() > 0
            && self.uploader.state().error().is_none()
            && (self.spool.next_claim().is_none()
                || self.role == BackupRole::Standby
                || self.confirmed_time() > 0)
        {
            thread::sleep(POLL_INTERVAL);
            self.uploader.wake(false);
        }
        // The receiver is only gone if the shutdown has timed out.
        let _ = reply_to.send(is_spooled && self.spool.bytes() == 0);
    }

    fn step(&mut self) -> io::Result<()> {
        self.config = self.shared.config().1;
        if self.shared.loading.is_loading()
            || self.timeline.as_ref().is_none_or(|it| !it.has_stream)
        {
            self.advanced_at = Instant::now();
        }
        if !self.is_spool_open {
            return if Instant::now() < self.retry_at { Ok(()) } else { self.open_spool() };
        }
        self.awaits_cluster = self.awaits_cluster
            && self.config.cluster.is_enabled
            && RestoredNode::read(&self.config)?.is_some_and(|node| node.slots.is_some());
        let role = current_role(&self.shared, &self.config);
        if self.config.backup.interval_s == 0 && self.uploader.state().foreign.is_some() {
            // Its snapshot was discarded.
            self.snapshot_ms = 0;
        }
        // After a promotion, the feed is running already.
        if role != self.role && self.role != BackupRole::Standby {
            self.stop_feed()?;
            self.uploader.state().end_term();
            self.snapshot_ms = 0;
        }
        self.role = role;
        if role != BackupRole::Standby {
            self.exchange(FeedRequest::Poll(self.confirmed_time()))?;
        }
        if matches!(&self.snapshot, SnapshotStage::Saving(_, thread) if thread.is_finished()) {
            self.finish_snapshot()?;
        }
        self.maintain_timeline()?;
        if self.postpones_snapshots() {
            // That snapshot may have found the damage.
            self.error.take_if(|error| error.starts_with(SNAPSHOT_FAILED));
        }
        if self.uploader.state().error().is_some() && self.spool.yield_space()? {
            self.back_off("The spool was deleted, because the disk is nearly full".to_owned());
        }
        if matches!(self.snapshot, SnapshotStage::Idle) {
            let integrity = &self.shared.integrity;
            let omits_keys = self.timeline.is_none() && integrity.has_damaged_keys();
            integrity
                .backup_omits_keys
                .store(omits_keys && self.is_snapshot_due(), Ordering::Release);
        }
        if self.is_snapshot_due()
            && let Some(format) = self.choose_snapshot_format()?
        {
            self.snapshot = SnapshotStage::Requested;
            self.exchange(FeedRequest::Snapshot(format))?;
        }
        Ok(())
    }

    /// Adopts the spool of the last process, and continues its timeline if the feed does.
    fn open_spool(&mut self) -> io::Result<()> {
        let resume: Option<ResumePoint> =
            self.spool.open()?.and_then(|json| serde_json::from_slice(&json).ok());
        let FeedResponse { items, position } =
            self.request(FeedRequest::Poll(self.confirmed_time()))?;
        let resume = resume.filter(|resume| {
            matches!(items.first(), Some((_, FeedItem::Resumed(at)))
                if resume.position == (at.id.clone(), at.last_write))
        });
        let progress =
            resume.map(|resume| resume.progress).filter(|_| self.config.backup.interval_s > 0);
        if let Some(TimelineProgress { id, sequence, .. }) = progress {
            self.spool.begin_claim(
                id,
                TimelineOrigin::Resumed(sequence),
                self.shared.data_set.id(),
                false,
            )?;
        }
        let mut state = self.uploader.state();
        let segments =
            self.spool.names().into_iter().filter(|name| name.kind == ObjectKind::Segment);
        let segments = segments.map(|name| (name.timeline, name.sequence));
        let uploaded = self.spool.last_uploaded().map(|name| (name.timeline, name.sequence + 1));
        let resumed = progress.map(|next| (next.id, next.sequence));
        for (timeline, sequence) in segments.chain(resumed).chain(uploaded) {
            state.inherited.entry(timeline).or_insert(sequence);
        }
        self.snapshot_ms = progress.map_or(0, |progress| progress.snapshot_ms);
        if self.spool.bytes_of(ObjectKind::Snapshot) == 0 {
            state.snapshot_ms = self.snapshot_ms;
        }
        (state.is_spool_open, self.is_spool_open) = (true, true);
        drop(state);
        self.error = None;
        let Some(progress) = progress else { return self.stop_feed() };
        eagle_pmem::reached!("backup_timeline_resumed");
        tracing::info!("The backup continues the timeline {}", progress.id);
        self.open_timeline(progress, position);
        items.into_iter().try_for_each(|(unix_ms, item)| self.handle(unix_ms, item))
    }

    fn open_timeline(&mut self, progress: TimelineProgress, at: ReplPosition) {
        let (shared, spool) = (self.shared.clone(), self.spool.clone());
        let has_stream = self.config.backup.interval_s > 0;
        self.set_timeline(Some(TimelineWriter::new(
            shared,
            spool,
            progress,
            at.into(),
            has_stream,
        )));
    }

    /// Returns the previous one.
    fn set_timeline(&mut self, timeline: Option<TimelineWriter>) -> Option<TimelineWriter> {
        let start_ms = timeline.as_ref().map_or(0, |timeline| timeline.progress.id.start_ms);
        self.shared.backup_clock.timeline_ms.store(start_ms, Ordering::Relaxed);
        std::mem::replace(&mut self.timeline, timeline)
    }

    /// The current time, or 0 without a lease: another primary may be accepting writes by now.
    fn confirmed_time(&self) -> u64 {
        let unix_ms = self.clock.now().unix.0;
        if is_sole_primary(&self.shared, self.clock, 0) { unix_ms } else { 0 }
    }

    fn request(&self, request: FeedRequest) -> io::Result<FeedResponse> {
        let (reply_to, reply) = mpsc::channel();
        self.feed.send(ReplEvent::Backup(request, reply_to));
        reply.recv().map_err(io::Error::other)
    }

    /// Sends a request, and records the items of its response.
    fn exchange(&mut self, request: FeedRequest) -> io::Result<ReplPosition> {
        let FeedResponse { items, position } = self.request(request)?;
        items.into_iter().try_for_each(|(unix_ms, item)| self.handle(unix_ms, item))?;
        Ok(position)
    }

    fn stop_feed(&mut self) -> io::Result<()> {
        self.exchange(FeedRequest::Stop).map(drop)
    }

    fn handle(&mut self, unix_ms: u64, item: FeedItem) -> io::Result<()> {
        // Not each item shows that this node was still the primary at its time.
        let is_confirmed = match item {
            FeedItem::Commands(..) | FeedItem::Idle | FeedItem::Cut(_) => true,
            FeedItem::Topology(_) => self.confirmed_time() > 0,
            _ => false,
        };
        if let Some(timeline) = self.timeline.as_mut().filter(|_| is_confirmed) {
            timeline.advance(unix_ms);
            self.advanced_at = Instant::now();
        }
        match (item, &mut self.timeline) {
            (FeedItem::Commands(db, bytes, after), Some(timeline)) => {
                timeline.add_commands(db as u32, &bytes, after)
            }
            (FeedItem::Topology(topology), Some(timeline)) => timeline.add_topology(&topology),
            (FeedItem::Promoted(backlog, at), _) => self.continue_parent(unix_ms, &backlog, at),
            (FeedItem::Cut(at), _) => self.begin_snapshot(unix_ms, at),
            (FeedItem::Streaming(socket), _) => self.stream_snapshot(socket),
            (FeedItem::Streamed, _) => {
                self.is_stream_complete.get_or_init(|| true);
                Ok(())
            }
            (FeedItem::Snapshot(Some(file)), _) => self.save_snapshot(file),
            (FeedItem::Snapshot(None), _) => self.fail_snapshot("the log says why"),
            (FeedItem::Ended(reason), timeline) => {
                if let Some(timeline) = timeline {
                    tracing::info!(
                        "The timeline {} of the backup ends: {reason}",
                        timeline.progress.id
                    );
                    timeline.seal()?;
                }
                self.set_timeline(None);
                if reason == OVERFLOW_REASON {
                    self.back_off(format!("The timeline has ended: {reason}"));
                }
                self.cancel_snapshot()
            }
            _ => Ok(()),
        }
    }

    /// Seals a segment that is due, and ends a timeline that cannot or need not continue.
    fn maintain_timeline(&mut self) -> io::Result<()> {
        let Some(timeline) = &mut self.timeline else { return Ok(()) };
        let interval_s = self.config.backup.interval_s;
        timeline.flush(Duration::from_secs(interval_s.max(1)))?;
        let is_complete = (interval_s == 0 || !timeline.has_stream)
            && matches!(self.snapshot, SnapshotStage::Idle);
        let (id, now_ms) = (timeline.progress.id, self.clock.now().unix.0);
        let restorable = self.uploader.state().audit.restorable;
        if let Some(inherited) = restorable.filter(|it| it.id == id).map(|it| it.snapshot)
            && timeline.progress.snapshot_bytes == 0
            && inherited.name.timeline != id
        {
            // Failovers must not postpone the next snapshot.
            (self.snapshot_ms, self.error) = (inherited.name.unix_ms, None);
            (timeline.progress.snapshot_ms, timeline.progress.snapshot_bytes) =
                (self.snapshot_ms, inherited.bytes);
        }
        let lacks_parent =
            self.spool.pending_claim(id).is_some_and(|it| it.origin == TimelineOrigin::Promotion)
                && now_ms > id.start_ms + PARENT_TIMEOUT_MS
                && self.uploader.state().error().is_some();
        let bytes = self.spool.bytes_of(ObjectKind::Segment);
        let is_full = bytes > 0 && bytes > self.spool.limit_bytes()?;
        let is_ahead = timeline.progress.unix_ms > now_ms + CLOCK_STEP_MS_MAX;
        if is_complete || self.is_closed(id) || lacks_parent || is_full || is_ahead {
            self.stop_feed()?;
        }
        Ok(())
    }

    /// Whether a timeline must not be continued.
    fn is_closed(&self, id: TimelineId) -> bool {
        let uploads = self.uploader.state();
        uploads.foreign.is_some() || uploads.audit.broken == Some(id) || self.spool.is_discarded(id)
    }

    /// Whether the last snapshot lacks keys that were healed or deleted since.
    fn can_complete_snapshot(&self) -> bool {
        let last = self.uploader.state().audit.restorable;
        last.is_some_and(|it| it.lacks_keys && it.snapshot.name.unix_ms >= self.snapshot_ms)
            && self.shared.integrity.count(ShardIntegrity::Sound) == self.config.shards
    }

    fn postpones_snapshots(&self) -> bool {
        self.timeline.is_some() && self.shared.integrity.has_damaged_keys()
    }

    fn is_snapshot_due(&self) -> bool {
        let settings = &self.config.backup;
        let age_ms = self.clock.now().unix.0.abs_diff(self.snapshot_ms);
        let is_scheduled = self.snapshot_ms == 0
            || self.can_complete_snapshot()
            || age_ms >= settings.snapshot_interval_s * 1000
            || self.timeline.as_ref().is_some_and(|timeline| timeline.progress.has_long_stream());
        let needs_timeline = self.timeline.is_none() && settings.interval_s > 0;
        (needs_timeline || is_scheduled && self.spool.bytes_of(ObjectKind::Snapshot) == 0)
            && self.role != BackupRole::Standby
            && matches!(self.snapshot, SnapshotStage::Idle)
            && Instant::now() >= self.retry_at
            && self.confirmed_time() > 0
            && !self.awaits_cluster
            && !self.postpones_snapshots()
            && !self.shared.loading.is_loading()
            && self.uploader.state().foreign.is_none()
    }

    /// A snapshot is spooled if it fits, and otherwise streamed while the store works. Half of the
    /// spool stays free for segments, or each new timeline would end at once.
    fn choose_snapshot_format(&mut self) -> io::Result<Option<SyncFormats>> {
        let space = (self.spool.limit_bytes()? / 2).checked_sub(self.spool.bytes());
        let format = match space {
            Some(bytes) if self.estimate_snapshot_bytes() <= bytes => Some(SyncFormats::REDIS),
            Some(_) if self.uploader.state().error().is_none() => Some(SyncFormats::STREAMED),
            _ => None,
        };
        if format.is_none() && self.timeline.is_none() {
            self.set_error(
                "The spool is full, so writes are not recorded until it is uploaded".to_owned(),
            );
        }
        Ok(format)
    }

    /// The size of the pools, or else of the process. A snapshot is usually smaller.
    fn estimate_snapshot_bytes(&self) -> u64 {
        let pools = pools::find(&self.config).unwrap_or_default();
        let files = pools.iter().flat_map(|(_, path)| fs::metadata(path));
        let pool_bytes: u64 = files.map(|file| file.blocks() * 512).sum();
        if pool_bytes > 0 { pool_bytes } else { self.shared.rss_bytes.load(Ordering::Relaxed) }
    }

    /// Begins the timeline of a promoted replica. Its claim supplies the first segment.
    fn continue_parent(
        &mut self,
        unix_ms: u64,
        backlog: &SavedBacklog,
        at: ReplPosition,
    ) -> io::Result<()> {
        self.cancel_snapshot()?;
        let BackupRole::Primary(group) = self.role else { return Ok(()) };
        let id = TimelineId { group, start_ms: unix_ms, random: entropy() as u32 };
        tracing::info!("The backup continues with the timeline {id}");
        self.spool.save_backlog(id, backlog)?;
        eagle_pmem::reached!("backup_timeline_promoted");
        self.spool.begin_claim(id, TimelineOrigin::Promotion, self.shared.data_set.id(), false)?;
        self.snapshot_ms = unix_ms;
        let new = TimelineProgress::new(id);
        self.open_timeline(
            TimelineProgress { sequence: 1, unix_ms, snapshot_ms: unix_ms, ..new },
            at,
        );
        Ok(())
    }

    fn begin_snapshot(&mut self, unix_ms: u64, at: ReplPosition) -> io::Result<()> {
        let BackupRole::Primary(group) = self.role else { return Ok(()) };
        let name = if let Some(timeline) = &mut self.timeline {
            timeline.cut()?
        } else {
            let id = TimelineId { group, start_ms: unix_ms + 1, random: entropy() as u32 };
            tracing::info!("The backup begins the timeline {id}");
            if self.is_closed(id) {
                // The node has become foreign since it requested the snapshot.
                self.spool.discard(id, 0)?;
            } else {
                let lacks_keys = self.shared.integrity.backup_omits_keys.load(Ordering::Acquire);
                if lacks_keys {
                    tracing::error!("{LACKS_KEYS}");
                }
                let data_set = self.shared.data_set.id();
                self.spool.begin_claim(id, TimelineOrigin::Snapshot, data_set, lacks_keys)?;
            }
            self.open_timeline(TimelineProgress { unix_ms, ..TimelineProgress::new(id) }, at);
            id.first_snapshot()
        };
        self.snapshot = SnapshotStage::Writing(name);
        self.shared.backup_clock.snapshots.fetch_add(1, Ordering::Relaxed);
        self.spool.begin_snapshot(name)
    }

    fn save_snapshot(&mut self, file: File) -> io::Result<()> {
        let SnapshotStage::Writing(name) = self.snapshot else { return Ok(()) };
        let (spool, bytes) = (self.spool.clone(), file.metadata()?.len());
        let save = move || spool.save_snapshot(name, file).map(|()| bytes);
        let thread = spawn_named("backup-save", save)?;
        self.snapshot = SnapshotStage::Saving(name, thread);
        Ok(())
    }

    fn stream_snapshot(&mut self, socket: File) -> io::Result<()> {
        let SnapshotStage::Writing(name) = self.snapshot else { return Ok(()) };
        self.is_stream_complete = Arc::default();
        let (uploader, is_complete) = (self.uploader.clone(), self.is_stream_complete.clone());
        let expected_bytes = self.estimate_snapshot_bytes();
        let stream = SnapshotStream { socket, expected_bytes, is_complete };
        let thread = spawn_named("backup-save", move || uploader.upload_stream(name, stream))?;
        self.snapshot = SnapshotStage::Saving(name, thread);
        Ok(())
    }

    /// Waits until a snapshot that is being saved is in the spool or the store.
    fn finish_snapshot(&mut self) -> io::Result<()> {
        match std::mem::take(&mut self.snapshot) {
            SnapshotStage::Saving(name, thread) => match thread.join().expect("a panic aborts") {
                Ok(bytes) => {
                    (self.snapshot_ms, self.error) = (name.unix_ms, None);
                    self.retry_delay = RETRY_DELAY_MIN;
                    if let Some(TimelineWriter { progress, .. }) = &mut self.timeline
                        && progress.id == name.timeline
                    {
                        (progress.snapshot_ms, progress.snapshot_bytes) = (name.unix_ms, bytes);
                        progress.stream_bytes = 0;
                    }
                }
                Err(error) => {
                    self.snapshot = SnapshotStage::Writing(name);
                    return self.fail_snapshot(&error.to_string());
                }
            },
            stage => self.snapshot = stage,
        }
        Ok(())
    }

    /// A timeline continues without a snapshot, unless that is its first.
    fn fail_snapshot(&mut self, reason: &str) -> io::Result<()> {
        self.back_off(format!("{SNAPSHOT_FAILED}: {reason}"));
        let first = self.timeline.as_ref().map(|timeline| timeline.progress.id.first_snapshot());
        if matches!(self.snapshot, SnapshotStage::Writing(name) if Some(name) == first) {
            self.drop_timeline();
        }
        self.cancel_snapshot()
    }

    /// Gives up a snapshot, unless it is written.
    fn cancel_snapshot(&mut self) -> io::Result<()> {
        self.is_stream_complete.get_or_init(|| false);
        match std::mem::take(&mut self.snapshot) {
            SnapshotStage::Writing(name) => return self.spool.cancel_snapshot(name),
            stage @ SnapshotStage::Saving(..) => self.snapshot = stage,
            SnapshotStage::Idle | SnapshotStage::Requested => {}
        }
        Ok(())
    }

    /// Ends the timeline without the feed's remaining items.
    fn drop_timeline(&mut self) {
        drop(self.request(FeedRequest::Stop));
        if let Some(timeline) = self.set_timeline(None) {
            timeline.abort();
        }
    }

    /// Handles a failure of the spool, after which items are missing.
    fn abort(&mut self, error: &io::Error) {
        self.back_off(format!("The folder backup-spool cannot be written: {error}"));
        self.drop_timeline();
        // Otherwise the next start deletes its files.
        let _ = self.cancel_snapshot();
    }

    fn back_off(&mut self, error: String) {
        self.set_error(error);
        self.retry_at = Instant::now() + self.retry_delay;
        self.retry_delay = (2 * self.retry_delay).min(RETRY_DELAY_MAX);
    }

    fn set_error(&mut self, error: String) {
        if self.error.as_ref() != Some(&error) {
            tracing::warn!("The backup is failing. {error}");
        }
        self.error = Some(error);
    }

    /// Spools the last writes after the cores have exited. Returns false if no timeline has them.
    fn finish(&mut self) -> io::Result<bool> {
        // Nothing is written in the rest of this millisecond.
        let unix_ms = self.confirmed_time();
        let position = self.exchange(FeedRequest::Poll(unix_ms + u64::from(unix_ms > 0)))?;
        self.is_stream_complete.get_or_init(|| false);
        self.finish_snapshot()?;
        let is_usable = |timeline: &&mut TimelineWriter| {
            timeline.has_stream && timeline.progress.snapshot_ms > 0
        };
        let Some(timeline) = self.timeline.as_mut().filter(is_usable) else {
            self.stop_feed()?;
            return Ok(self.role == BackupRole::Standby || self.config.backup.interval_s == 0);
        };
        timeline.seal()?;
        let resume = ResumePoint {
            progress: timeline.progress,
            position: (position.id, position.last_write),
        };
        if !self.is_closed(resume.progress.id) {
            self.spool.save_resume(&serde_json::to_vec(&resume)?)?;
        }
        self.cancel_snapshot().map(|()| true)
    }

    fn status(&self) -> BackupStatus {
        let id = self.timeline.as_ref().map(|it| it.progress.id).filter(|id| !self.is_closed(*id));
        let (uploads, settings) = (self.uploader.state(), &self.config.backup);
        let upload_error = uploads.error();
        let mut errors: Vec<String> = self.error.iter().chain(upload_error).cloned().collect();
        let is_stalled = self.shared.integrity.has_storage_failed.load(Ordering::Acquire)
            || self.advanced_at.elapsed() > STALL_TIMEOUT;
        errors.extend(is_stalled.then(|| STALLED.to_owned()));
        let is_restorable = uploads
            .audit
            .restorable
            .is_some_and(|it| settings.interval_s == 0 || Some(it.id) == id);
        let state = match uploads.foreign {
            // The spool of a former primary has the only copy of its timeline.
            _ if self.role == BackupRole::Standby
                && (upload_error.is_none() || self.spool.bytes() == 0) =>
            {
                BackupState::Standby
            }
            Some(reason) => {
                errors = vec![self.describe_foreign(reason)];
                BackupState::Foreign
            }
            _ if !errors.is_empty() => BackupState::Failing,
            _ if is_restorable => BackupState::Ok,
            _ => BackupState::Starting,
        };
        errors.extend(uploads.audit.retention_error.clone());
        errors.extend(self.postpones_snapshots().then(|| POSTPONED.to_owned()));
        errors
            .extend(uploads.audit.restorable.filter(|it| it.lacks_keys).map(|_| LACKS_KEYS.into()));
        let period_s = match settings.interval_s {
            0 => settings.snapshot_interval_s,
            interval_s => interval_s + interval_s.max(IDLE_INTERVAL.as_secs()),
        };
        BackupStatus {
            state,
            until_ms: uploads.until_ms,
            period_ms: period_s * 1000,
            from_ms: uploads.audit.from_ms,
            snapshot_ms: uploads.snapshot_ms,
            spool_bytes: self.spool.bytes(),
            error: if state == BackupState::Standby { String::new() } else { errors.join(". ") },
        }
    }

    fn describe_foreign(&self, reason: ForeignReason) -> String {
        let owner =
            if reason == ForeignReason::OtherDeployment { "deployment-name" } else { "server" };
        let group = match self.role {
            BackupRole::Primary(Some(group)) => format!(" --group {group}"),
            _ => String::new(),
        };
        format!(
            "backup-url has the backup of another {owner}, so nothing is written or deleted there: \
             choose a new URL, or run 'eagle-node backup transfer URL {}{group}'",
            self.shared.data_set.id()
        )
    }

    fn publish_status(&self) {
        let (status, before) = (self.status(), self.shared.backup.load().clone());
        // Local failures are logged when they occur.
        if status.state != before.state && self.error.is_none() {
            match &*status.error {
                "" => tracing::info!("The state of the backup is '{}'", status.state.name()),
                error => tracing::warn!("The backup is failing. {error}"),
            }
        }
        if status != before {
            let Ok(()) = self.shared.backup.update(|_| Ok::<_, Infallible>(status.clone()));
        }
    }
}
