//! The primary side of replication. Replicas may be Redis, Valkey, EagleDB, or tools that speak the
//! same protocol. One thread serves them all, so that no core waits for a replica. A core that has
//! only a few writes does that thread's work for them itself (`driver`).
//!
//! ```text
//!   core 0 ─▶ effects ─┐                       ┌─▶ replica: full sync, then the stream
//!   core 1 ─▶ effects ─┼─▶ merge ─▶ backlog ───┼─▶ replica: partial resync
//!   core n ─▶ effects ─┘                       └─▶ ...
//!   snapshot thread ─▶ the RDB for a full sync, in an unnamed file
//! ```
//!
//! - A full sync makes each core take a *cut*: it fixes the point in time of its shard's snapshot.
//!   From then on the cores propagate their writes (*effects*), before any reply and before any
//!   message that follows from the write.
//! - Redis and Valkey encode expiring hash fields differently, and some servers do not support
//!   them. Those only get a full sync if there is no such field.
//! - A replica without a module gets no data that needs it (`compatibility`).
//! - A replica that does not read is closed at `client-output-buffer-limit`, which bounds memory.
//!   The writes during a full sync wait on disk instead (`retention`).
//! - The core that accepted a replica keeps reading from it (`REPLCONF ACK`). This thread writes.
//! - The thread counts the replicas that have a client's writes (`WAIT`), and wakes the cores when
//!   there are enough ([`crate::shared::replication::acks`]).
//!
//! - While this node replicates another server, it relays that server's stream (`relayed_stream`).
//! - The backup gets the same stream and snapshots, with times ([`backup_feed`]).
//!
//! The wire protocol is that of Redis 7.2.

pub mod backlog;
pub mod backup_feed;
mod compatibility;
mod damage_guard;
mod driver;
mod full_sync;
mod group;
mod in_sync;
mod lag;
mod link;
pub mod merge;
pub mod probe;
mod relayed_stream;
mod retention;
mod rewind;
mod saved_backlog;
mod spill;
mod users;
mod wait_requests;

use std::{
    collections::HashMap,
    fs::File,
    io,
    ops::Range,
    os::fd::OwnedFd,
    sync::{Arc, atomic::Ordering, mpsc::Sender},
    time::{Duration, Instant},
};

use eagle_resp::encode;

use self::{
    backlog::Backlog,
    backup_feed::{BackupFeed, FeedRequest, FeedResponse},
    compatibility::CompatibilityCheck,
    full_sync::{FullSyncLimits, FullSyncState},
    group::GroupState,
    link::{ReplicaLink, ReplicaState},
    merge::StreamMerger,
    probe::ReplicaFeatures,
    retention::{BacklogClaims, TrimState},
    wait_requests::WaitRequests,
};
use super::{
    replica::relay::BacklogMessage,
    rewind::{changed_keys::RewindJob, journal_file},
};
use crate::{
    client::TlsConnectFn,
    config::{Config, OutputLimit},
    core::replication::SyncRequest,
    engine::replication::{StreamBatch, StreamEvent},
    import::files::unix_ms,
    origin::CoreId,
    shared::{
        SharedState,
        replication::{
            acks::AckCounter,
            replicas::{QUEUED_BYTES_MAX, ReplicaStatus, StreamStatus, SyncFormats},
        },
    },
    topology::SlotSet,
};

pub use self::{driver::ReplSender, saved_backlog::SavedBacklog};
/// How often limits and timeouts are checked.
const CRON_INTERVAL: Duration = Duration::from_millis(100);
/// How often a keepalive is sent to a replica that waits for its full sync.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How often a repeatedly rejected replica is logged.
const REJECTION_LOG_INTERVAL: Duration = Duration::from_secs(600);

/// The prefix of a Pub/Sub message, which changes no data.
const PUBLISH_PREFIX: &[u8] = b"*3\r\n$7\r\npublish\r\n";

/// A message to the replication thread.
#[derive(Debug)]
pub enum ReplEvent {
    /// A batch of events from a core.
    Batch(StreamBatch),
    /// Count the replicas that have all effects before this message.
    WaitRequest(Arc<AckCounter>),
    /// A replica connects on this socket.
    ReplicaConnected(SyncRequest, OwnedFd),
    /// A message from the link to this node's primary.
    Relayed(BacklogMessage),
    /// The cluster has a new view since this Unix millisecond, which may release replies.
    ViewChanged(u64),
    /// All cores have stopped. Responds with the backlog to save.
    Shutdown(Sender<Option<SavedBacklog>>),
    /// The RDB files of the snapshot with this number were written, or failed.
    SnapshotWritten(u64, Option<Vec<WrittenRdb>>),
    /// The snapshot with this number can be read from this socket while it is written.
    SnapshotStreaming(u64, File),
    /// Responds with the rewind that waits for the snapshot with this number, if there is one.
    RewindJob(u64, Sender<RewindJob>),
    /// For that rewind, responds with the first bytes of a range of the stream, if it has them.
    ReadBacklog(u64, Range<u64>, Sender<Vec<u8>>),
    /// A `PING` for the stream and the backup, with this Unix millisecond.
    Receipt(Vec<u8>, u64),
    /// A request of the backup thread.
    Backup(FeedRequest, Sender<FeedResponse>),
}

/// An RDB file written for full syncs.
#[derive(Debug)]
pub struct WrittenRdb {
    /// The kinds of full sync that it can serve.
    pub formats: SyncFormats,
    /// The unnamed file.
    pub file: File,
    /// Its length.
    pub len: u64,
    /// The features that a replica needs to load it.
    pub required_features: ReplicaFeatures,
    /// Damaged keys were left out, so it is only for the backup.
    pub lacks_keys: bool,
}

/// Wakes a core, or all of them.
type WakeCoresFn = Box<dyn Fn(Option<CoreId>) + Send>;

/// Starts the replication thread. It calls `wake_cores` when clients have enough replicas. `saved`
/// is the backlog saved by the last process, if the data is unchanged since. `tls_connect` is for
/// `tls-replication`.
///
/// # Errors
/// The thread cannot be spawned.
pub fn start(
    shared: &Arc<SharedState>,
    wake_cores: WakeCoresFn,
    saved: Option<SavedBacklog>,
    tls_connect: TlsConnectFn,
) -> io::Result<ReplSender> {
    let mut source = ReplicationSource::new(shared.clone(), wake_cores, saved, Instant::now());
    source.tls_connect = Some(tls_connect);
    let sender = ReplSender::start(source)?;
    let views = sender.clone();
    shared.cluster.on_change(move || views.send(ReplEvent::ViewChanged(unix_ms())));
    Ok(sender)
}

/// The state machine of the replication thread. It writes to sockets and never blocks on them.
pub struct ReplicationSource {
    /// The current time.
    now: Instant,
    shared: Arc<SharedState>,
    wake_cores: WakeCoresFn,
    /// Merges the cores' effects into one stream, and buffers transactions until they end.
    merger: StreamMerger,
    backlog: Backlog,
    claims: BacklogClaims,
    trimmed: TrimState,
    /// The offset after the last command in the stream.
    last_command_offset: u64,
    /// The offset after the last write. Only PINGs and Pub/Sub messages follow it.
    last_write_offset: u64,
    /// The version of the shared users that this node has last announced in its stream.
    announced_users: u64,
    /// The version against which it has last checked the users of its links.
    checked_users: u64,
    /// The database selected at the end of a relayed stream.
    selected_db: u64,
    wait_requests: WaitRequests,
    /// The stream is active.
    is_active: bool,
    /// The stream is relayed from this node's primary, not propagated by the cores.
    is_relayed: bool,
    links: Vec<ReplicaLink>,
    full_sync: FullSyncState,
    /// Back-offs that keep replicas from causing one useless snapshot after another.
    limits: FullSyncLimits,
    /// Starts TLS when probing replicas for their modules. `None` if there is no network.
    tls_connect: Option<TlsConnectFn>,
    /// When each rejected replica was last logged, by name.
    rejections: HashMap<String, Instant>,
    last_cron: Instant,
    last_keepalive: Instant,
    last_ping: Instant,
    /// When the last replica disconnected.
    last_replica_seen: Instant,
    /// A replica may reconnect for a partial resync.
    may_resync: bool,
    buffer: Vec<u8>,
    /// In a cluster: this node's replicas, and which are *in sync* (have all acknowledged writes).
    /// Replies wait for those.
    group_state: GroupState,
    /// The slots of the next snapshot for a slot migration.
    next_snapshot_slots: SlotSet,
    backup: BackupFeed,
}

impl std::fmt::Debug for ReplicationSource {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let group_state = &self.group_state;
        out.debug_struct("ReplicationSource")
            .field("group_state", group_state)
            .finish_non_exhaustive()
    }
}

impl ReplicationSource {
    /// Starts without replicas. `wake_cores` wakes cores when clients have enough replicas.
    /// `saved` is the backlog saved by the last process, if the data is unchanged since.
    #[must_use]
    pub fn new(
        shared: Arc<SharedState>,
        wake_cores: WakeCoresFn,
        saved: Option<SavedBacklog>,
        now: Instant,
    ) -> Self {
        let mut source = Self {
            now,
            shared,
            wake_cores,
            merger: StreamMerger::default(),
            backlog: Backlog::default(),
            claims: BacklogClaims::default(),
            trimmed: TrimState::default(),
            last_command_offset: 0,
            last_write_offset: 0,
            announced_users: 0,
            checked_users: 0,
            selected_db: 0,
            wait_requests: WaitRequests::default(),
            is_active: false,
            is_relayed: false,
            links: Vec::new(),
            full_sync: FullSyncState::default(),
            limits: FullSyncLimits::new(now),
            tls_connect: None,
            rejections: HashMap::new(),
            last_cron: now,
            last_keepalive: now,
            last_ping: now,
            last_replica_seen: now,
            may_resync: false,
            buffer: Vec::new(),
            group_state: GroupState::new(now),
            next_snapshot_slots: SlotSet::default(),
            backup: BackupFeed::default(),
        };
        if let Some(saved) = saved {
            source.restore_backlog(saved);
        }
        source
    }

    /// Releases replies whose writes the replicas have, sends pending data, and checks limits.
    pub fn poll(&mut self, now: Instant) {
        self.now = now;
        if self.shared.replicas.take_overflow() || self.merger.buffered_bytes() > QUEUED_BYTES_MAX {
            self.free_backlog("writes outpaced their propagation");
        }
        self.release_and_send();
        self.limit_stream_memory();
        if now - self.last_cron >= CRON_INTERVAL {
            self.last_cron = now;
            self.run_cron();
        }
    }

    fn release_and_send(&mut self) {
        self.resolve_wait_requests();
        self.update_in_sync_set();
        self.send_to_replicas();
    }

    fn is_idle(&self) -> bool {
        self.links.is_empty()
            && !self.is_active
            && !self.full_sync.is_in_progress
            && !self.group_state.in_sync.has_replicas()
    }

    /// Handles a message.
    pub fn handle_event(&mut self, event: ReplEvent, now: Instant) {
        self.now = now;
        self.drop_revoked_links();
        match event {
            ReplEvent::Batch(stream) => {
                if !stream.bytes.is_empty() {
                    self.announce_users();
                }
                self.append_batch(&stream);
            }
            ReplEvent::WaitRequest(acks) => self.wait_requests.add(acks, self.last_command_offset),
            ReplEvent::ReplicaConnected(handshake, socket) => {
                self.accept_replica(handshake, socket);
            }
            ReplEvent::Relayed(relayed) => self.handle_relay_message(relayed),
            ReplEvent::ViewChanged(unix_ms) => {
                self.refresh_group();
                self.advance_backup(unix_ms);
            }
            // The receiver is only gone if the shutdown has timed out.
            ReplEvent::Shutdown(reply_to) => drop(reply_to.send(self.save_backlog())),
            ReplEvent::SnapshotWritten(number, files) => self.on_snapshot_written(number, files),
            ReplEvent::SnapshotStreaming(number, socket) => self.backup.add_stream(number, socket),
            ReplEvent::RewindJob(number, reply_to) => self.send_rewind_job(number, &reply_to),
            ReplEvent::ReadBacklog(number, range, to) => self.send_backlog(number, range, &to),
            ReplEvent::Receipt(command, unix_ms) => self.append_receipt(&command, unix_ms),
            ReplEvent::Backup(request, reply_to) => drop(reply_to.send(self.serve_backup(request))),
        }
    }

    /// Adds a batch of a core's events to the stream.
    fn append_batch(&mut self, batch: &StreamBatch) {
        let (mut start, before, now) = (0, self.backlog.end(), self.now);
        let mut unfed = (before, self.merger.selected_db());
        self.advance_backup(batch.unix_ms);
        // A *legacy* replica may not know expiring hash fields, so transactions are split for it.
        let has_legacy_replica =
            self.links.iter().any(|link| link.rdb_format.contains(SyncFormats::NO_FIELD_EXPIRY));
        for (event, end) in &batch.events {
            // A cut starts the stream, and commands may follow it in the same batch.
            let propagates = self.is_active && !self.is_relayed;
            let bytes = &batch.bytes[std::mem::replace(&mut start, *end)..*end];
            let offset = self.backlog.end();
            match event {
                StreamEvent::Commands { db, count, transaction } if propagates => {
                    self.merger.add_commands((*db, *count), *transaction, bytes, &mut self.backlog);
                }
                StreamEvent::TransactionEnd(transaction) if propagates => {
                    if has_legacy_replica {
                        self.merger.record_legacy_replica(offset);
                    }
                    self.merger.end_transaction(*transaction, &mut self.backlog);
                }
                StreamEvent::Commands { .. } | StreamEvent::TransactionEnd(_) => continue,
                StreamEvent::TransactionAborted(owner) => self.merger.abort_transaction(*owner),
                StreamEvent::SnapshotCut(number) => {
                    self.feed_commands(unfed);
                    self.on_snapshot_cut(*number);
                    unfed = (self.backlog.end(), self.merger.selected_db());
                }
                StreamEvent::ReplicaAck { client, applied, synced } => {
                    if let Some(link) = self.link_of(*client) {
                        (link.last_heard, link.last_heard_ms) = (now, unix_ms());
                        link.record_ack(*applied, *synced, now);
                        link.check_caught_up(offset);
                        self.wait_requests.needs_recount = true;
                    }
                }
                StreamEvent::ReplicaAlive(client) => {
                    if let Some(link) = self.link_of(*client) {
                        link.last_heard = now;
                    }
                }
                StreamEvent::ReplicaDisconnected(client) => self.remove_link(*client),
                StreamEvent::ReplicaShuttingDown(client) => {
                    let link = self.link_of(*client);
                    if let Some(node) = link.and_then(|link| link.sync_request.handshake.node) {
                        self.group_state.in_sync.set_leaving(node, true);
                    }
                }
            }
            if propagates && self.backlog.end() > offset && !bytes.starts_with(PUBLISH_PREFIX) {
                self.last_write_offset = self.backlog.end();
            }
        }
        self.feed_commands(unfed);
        if !self.links.is_empty() {
            self.shared.replicas.set_has_unsent(true);
        }
        if self.backlog.end() > before {
            self.last_command_offset = self.backlog.end();
            self.publish_caught_up();
        }
        self.publish_offset();
        self.shared.replicas.unqueue(batch.bytes.len() as u64, batch.ends_transaction());
        batch.journal_point.iter().for_each(|point| self.store_journal_point(point));
        // The core holds the replies of this batch until the in-sync replicas have it.
        if let Some(batch_id) = batch.batch_id {
            self.add_pending_batch(batch_id);
        }
    }

    fn remove_link(&mut self, client: u64) {
        self.update_claims();
        self.links.retain(|link| link.sync_request.client != client);
    }

    fn link_of(&mut self, client: u64) -> Option<&mut ReplicaLink> {
        self.links.iter_mut().find(|link| link.sync_request.client == client)
    }

    /// Publishes the stream's offset to the cores.
    fn publish_offset(&self) {
        if self.backlog.memory_bytes() > self.shared.replicas.backlog_peak() {
            self.shared.replicas.set_backlog_peak(self.backlog.memory_bytes());
        }
        let (end, buffered) = (self.backlog.end(), self.merger.buffered_bytes());
        self.shared.replicas.set_offset(end, self.last_command_offset, buffered);
    }

    /// Publishes how many replicas have applied all commands, for shutdown.
    fn publish_caught_up(&self) {
        let (mut count, mut caught_up) = (0, 0);
        for link in self.links.iter().filter(|link| link.can_resync()) {
            count += 1;
            caught_up += usize::from(link.has_acked(self.last_command_offset, false));
        }
        self.shared.replicas.set_acking_replicas(count, caught_up);
    }

    /// Counts replicas for waiting clients, and requests the replicas' offsets.
    fn resolve_wait_requests(&mut self) {
        if !std::mem::take(&mut self.wait_requests.needs_recount) {
            return;
        }
        self.publish_caught_up();
        if self.wait_requests.recount(&self.links) {
            // A transaction after the reply reads this.
            self.publish_info();
            self.shared.replicas.signal_satisfied_waits();
            (self.wake_cores)(None);
        }
        if self.wait_requests.take_needs_getack(&self.links) {
            self.request_acks();
        }
    }

    /// Asks the replicas for their offsets.
    fn request_acks(&mut self) {
        if self.is_active && !self.is_relayed && !self.links.is_empty() {
            self.backlog.append(&encode(&[b"REPLCONF", b"GETACK", b"*"]));
            self.publish_offset();
        }
    }

    /// Accepts a replica.
    fn accept_replica(&mut self, sync_request: SyncRequest, socket: OwnedFd) {
        let (shared, repl_id) = (self.shared.clone(), self.shared.replication_id.get());
        let stats = &shared.replicas;
        stats.record_replica(sync_request.handshake.may_be_redis());
        let format = sync_request.snapshot_format(shared.config().1.replica.assumes_field_expiry);
        let mut link = ReplicaLink::new(socket, sync_request, format, self.now);
        if !self.admit_group_member(&mut link) {
            return;
        }
        link.compatibility = self.tls_connect.and_then(|tls_connect| {
            CompatibilityCheck::for_replica(&link.sync_request, &shared, tls_connect)
        });
        let requested_position =
            link.sync_request.psync_position.as_ref().filter(|(_, first)| *first > 0);
        let offset = requested_position.map(|(id, first)| (id, first.unsigned_abs() - 1));
        let offset =
            offset.filter(|(id, offset)| repl_id.covers(id, *offset)).map(|(_, offset)| offset);
        let offset = offset.filter(|at| {
            format != SyncFormats::NO_FIELD_EXPIRY || self.merger.is_safe_for_legacy_replica(*at)
        });
        let name = link.name();
        // A rejected replica retries every second.
        let logged_at = self.rejections.get(&name);
        let was_rejected =
            logged_at.is_some_and(|logged_at| self.now - *logged_at < REJECTION_LOG_INTERVAL);
        let is_quiet = was_rejected || !link.is_replica();
        stats.has_logged_refusal.store(was_rejected, Ordering::Relaxed);
        if !is_quiet {
            tracing::info!("Replica {name} has connected");
        }
        // It would be disconnected at the same command again, also after an earlier snapshot.
        let is_stuck = was_rejected && link.compatibility.is_some();
        // A download reads no stream, so an earlier snapshot would lack acknowledged writes.
        if is_stuck || link.is_replica() && !link.can_resync() {
            let last = shared.snapshots.in_progress().unwrap_or(self.full_sync.snapshot_id);
            link.snapshot_id_min = last + 1;
        }
        let is_kept = |offset: u64| {
            self.backlog.contains(offset)
                || link.resumes_after_restart() && self.backlog.can_resume_at(offset)
        };
        if let Some(offset) = offset.filter(|at| self.is_active && !is_stuck && is_kept(*at)) {
            eagle_pmem::reached!("partial_resync");
            tracing::info!("Replica {name} resumes from the backlog");
            stats.partial_resyncs.fetch_add(1, Ordering::Relaxed);
            let name = if link.sync_request.handshake.supports_psync2 { &*repl_id.id } else { "" };
            link.queue_line(&format!("{}\r\n", format!("+CONTINUE {name}").trim_end()));
            link.resume_at(offset);
            link.reads_spill = offset < self.backlog.start();
        } else {
            stats
                .refused_resyncs
                .fetch_add(u64::from(requested_position.is_some()), Ordering::Relaxed);
            if self.can_rewind(&link) {
                tracing::info!("Rewind requested by the former primary {name}");
                link.rdb_format = SyncFormats::REWIND;
            } else if !is_quiet {
                tracing::info!("Scheduling a full sync for replica {name}");
            }
        }
        if link.rdb_format != SyncFormats::REWIND {
            link.sync_request.handshake.rewind_request = None;
        }
        if link.resumes_after_restart() {
            journal_file::request(&shared);
        }
        self.links.push(link);
        self.schedule_full_syncs();
        self.publish_info();
    }

    /// Sends each replica as much as its socket accepts.
    fn send_to_replicas(&mut self) {
        let (stream, buffer, rejections) = (&self.backlog, &mut self.buffer, &mut self.rejections);
        let (now, mut lost) = (self.now, Vec::new());
        for link in &mut self.links {
            let Err(error) = link.send(stream, buffer, now) else { continue };
            if !matches!(link.state, ReplicaState::Rejected)
                || should_log_rejection(rejections, link.name(), now)
            {
                tracing::warn!("Connection with replica {} lost: {error}", link.sync_request.ip);
            }
            lost.push(link.sync_request.client);
        }
        // That keeps their claims on the backlog, even if they have only just come online.
        for client in lost {
            self.remove_link(client);
        }
        let is_drained = |link: &ReplicaLink| {
            !matches!(link.state, ReplicaState::Online) || link.offset == self.backlog.end()
        };
        self.shared.replicas.set_has_unsent(!self.links.iter().all(is_drained));
    }

    /// Checks limits and timeouts.
    fn run_cron(&mut self) {
        let (_, config) = self.shared.config();
        let now = self.now;
        if now - self.last_keepalive >= KEEPALIVE_INTERVAL {
            self.last_keepalive = now;
            self.links.iter_mut().for_each(ReplicaLink::send_keepalive);
            self.release_backlog_memory(&config);
        }
        let period = Duration::from_secs(u64::from(config.replica.ping_period_s));
        if self.is_active
            && !self.is_relayed
            && !self.links.is_empty()
            && now - self.last_ping >= period
        {
            self.last_ping = now;
            self.backlog.append(&encode(&[b"PING"]));
            self.publish_offset();
        }
        // A replica may have left.
        self.wait_requests.needs_recount = true;
        self.close_slow_replicas(&config);
        self.renew_outdated_handshake();
        if self.limits.has_deferred_replica {
            self.schedule_full_syncs();
        }
        if !self.links.iter().any(|link| {
            matches!(link.state, ReplicaState::WaitSnapshotEnd | ReplicaState::SendRdb(..))
        }) {
            // No replica needs the file any more.
            (self.full_sync.offset, self.full_sync.files) = (None, Vec::new());
        }
        self.trim_backlog(&config);
        if !self.links.is_empty() {
            self.last_replica_seen = now;
        }
        let ttl_s = config.replica.backlog_ttl_s;
        let is_backlog_expired =
            !self.may_resync || ttl_s > 0 && (now - self.last_replica_seen).as_secs() >= ttl_s;
        let is_needed = self.is_relayed || !self.links.is_empty() || self.full_sync.is_in_progress;
        if self.is_active && !is_needed && !self.backup.is_running() && is_backlog_expired {
            self.free_backlog("no replica comes back");
        }
        self.publish_info();
    }

    /// Makes a replica repeat its handshake if the feature version or the data set's ID has
    /// changed. It resumes from the backlog. The stream cannot carry the change, because Redis and
    /// Valkey read it too.
    fn renew_outdated_handshake(&mut self) {
        let (version, data_set) = (self.shared.features.version(), self.shared.data_set.id());
        let is_outdated = |link: &&ReplicaLink| {
            let handshake = &link.sync_request.handshake;
            // Members get the version by Raft.
            let has_old_version = handshake.node.is_none()
                && handshake.sent_feature_version.is_some_and(|sent| sent != version);
            // A replica that is still loading would need a full sync.
            (has_old_version || handshake.sent_data_set.is_some_and(|sent| sent != data_set))
                && matches!(link.state, ReplicaState::Online)
                && link.acked_offsets[0].is_some_and(|offset| self.backlog.contains(offset))
        };
        if let Some(link) = self.links.iter().find(is_outdated) {
            let name = link.name();
            tracing::info!("Replica {name} reconnects for feature version {version} of {data_set}");
            self.remove_link(link.sync_request.client);
        }
    }

    /// Closes replicas that do not read or have timed out.
    fn close_slow_replicas(&mut self, config: &Config) {
        let backlog = self.backlog_limit_bytes(config);
        let at_least = |bytes: u64| if bytes == 0 { 0 } else { bytes.max(backlog) };
        let limit = &config.client_output_buffer_limit.replica;
        // The limits are at least the backlog's size, which is retained anyway.
        let limit = OutputLimit {
            hard_bytes: at_least(limit.hard_bytes),
            soft_bytes: at_least(limit.soft_bytes),
            soft_seconds: limit.soft_seconds,
        };
        let (end, now) = (self.backlog.end(), self.now);
        let full_sync_bytes = self.full_sync_buffer_bytes(config);
        let timeout = Duration::from_secs(u64::from(config.replica.timeout_s));
        self.links.retain_mut(|link| {
            let unsent = link.unsent_bytes(end, full_sync_bytes);
            let is_silent = match link.state {
                ReplicaState::WaitSnapshotStart
                | ReplicaState::WaitSnapshotEnd
                | ReplicaState::Rejected => false,
                ReplicaState::SendRdb(..) => now - link.last_sent.max(link.last_heard) > timeout,
                // A client that sent SYNC never acknowledges.
                ReplicaState::Online => {
                    link.sync_request.psync_position.is_some() && now - link.last_heard > timeout
                }
            };
            let reason = match (link.exceeds_limit(unsent, limit, now), is_silent) {
                (false, false) => return true,
                (true, _) => format!("it has not read {unsent} bytes (client-output-buffer-limit)"),
                (_, true) => "it says nothing (repl-timeout)".to_owned(),
            };
            tracing::warn!(
                "Closed replica {}:{}: {reason}",
                link.sync_request.ip,
                link.sync_request.handshake.port
            );
            false
        });
    }

    /// Ends the stream. Replicas that reconnect need a full sync.
    fn free_backlog(&mut self, reason: &str) {
        self.end_backup(reason);
        if !self.shared.replicas.has_logged_refusal.load(Ordering::Relaxed) {
            tracing::info!("The replication backlog is freed: {reason}");
        }
        self.links.retain(|link| matches!(link.state, ReplicaState::WaitSnapshotStart));
        if self.links.is_empty() && !self.full_sync.is_in_progress {
            self.shared.replicas.set_streaming(false);
        }
        self.shared.replicas.set_streams_without_cut(false);
        self.shared.replication_id.reset();
        (self.is_active, self.is_relayed, self.merger, self.backlog) =
            (false, false, StreamMerger::default(), Backlog::starting_at(self.backlog.end()));
        (self.full_sync.offset, self.full_sync.files, self.may_resync) = (None, Vec::new(), false);
        self.publish_offset();
    }

    fn publish_info(&self) {
        let carries_own_changes = self.is_active && !self.is_relayed;
        let stream = StreamStatus {
            offset: self.backlog.end(),
            backlog_bytes: self.backlog.memory_bytes(),
            is_on: self.is_active,
            carries_own_changes,
        };
        let (_, config) = self.shared.config();
        let full_sync_bytes = self.full_sync_buffer_bytes(&config);
        let replica = |link: &ReplicaLink| ReplicaStatus {
            client: link.sync_request.client,
            node: link.sync_request.handshake.node,
            ip: link.sync_request.ip.clone(),
            port: link.sync_request.handshake.port,
            state: link.state_name(),
            offset: link.applied_offset,
            acked_offset: link.acked_offsets[0],
            synced_offset: link.acked_offsets[1],
            unsent_bytes: link.unsent_bytes(stream.offset, full_sync_bytes),
            last_ack_ms: link.last_heard_ms,
            feature_version_max: Some(&link.sync_request.handshake)
                .filter(|handshake| handshake.is_eagledb)
                .map(|handshake| handshake.feature_version_max),
        };
        let lag_max = u64::from(config.replica.lag_max_s);
        let is_good = |link: &&ReplicaLink| {
            matches!(link.state, ReplicaState::Online)
                && link.is_replica()
                && (lag_max == 0 || (self.now - link.last_heard).as_secs() <= lag_max)
        };
        let in_sync = self.group_state.in_sync.in_sync_count();
        let is_member = self.group_state.in_sync.has_replicas();
        let good = self.links.iter().filter(is_good).count();
        self.shared.replicas.set_good_count(if is_member { in_sync } else { good });
        self.shared.replicas.set_in_sync(in_sync);
        let replicas = self.links.iter().filter(|link| link.is_replica()).map(replica);
        self.shared.replicas.publish(stream, replicas.collect());
    }
}

/// Whether this replica's rejection has not been logged recently. Records it as logged.
fn should_log_rejection(
    rejections: &mut HashMap<String, Instant>,
    name: String,
    now: Instant,
) -> bool {
    rejections.retain(|_, logged_at| now - *logged_at < REJECTION_LOG_INTERVAL);
    let is_first = !rejections.contains_key(&name);
    rejections.entry(name).or_insert(now);
    is_first
}

#[cfg(test)]
mod tests {
    use std::{io::Read, os::unix::net::UnixStream};

    use super::*;
    use crate::{core::replication::ReplicaHandshake, origin::ConnId, topology::NodeId};

    #[test]
    fn a_cluster_replica_that_cannot_be_served_gets_an_error_and_is_disconnected() {
        // The core keeps its own descriptor of the socket, so closing this thread's ends nothing.
        let (shared, now) = (SharedState::new(Config::default(), 1, 0, 0), Instant::now());
        let mut source = ReplicationSource::new(Arc::new(shared), Box::new(|_| ()), None, now);
        let (mut replica, core_socket) = UnixStream::pair().expect("sockets");
        let node = Some(NodeId::new([1; 20]));
        let request = SyncRequest {
            conn: ConnId { index: 0, generation: 0 },
            client: 1,
            ip: String::new(),
            handshake: ReplicaHandshake { node, ..ReplicaHandshake::default() },
            psync_position: Some(("?".to_owned(), -1)),
        };
        let socket = core_socket.try_clone().expect("a descriptor").into();
        source.handle_event(ReplEvent::ReplicaConnected(request, socket), now);
        replica.set_nonblocking(true).expect("a socket");
        let mut reply = String::new();
        replica.read_to_string(&mut reply).expect("the connection has ended");
        assert!(reply.starts_with("-NOMASTERLINK "), "{reply}");
    }

    #[test]
    fn a_repeatedly_rejected_replica_is_logged_once() {
        // Other replicas are logged independently.
        let (mut rejections, now) = (HashMap::new(), Instant::now());
        let results = ["a:1", "a:1", "a:2", "a:1", "a:2"]
            .map(|name| should_log_rejection(&mut rejections, name.to_owned(), now));
        assert_eq!(results, [true, false, true, false, false]);
    }
}
