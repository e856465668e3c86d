//! The thread that drives the replica's link to its primary ([`super::link_machine`]). It performs
//! the machine's actions, and reports what arrives from the primary and from the cores.
//!
//! ```text
//!   primary ─▶ link thread ─▶ the core of the key ─▶ link thread ─▶ REPLCONF ACK
//!                   └─▶ relay: the thread that keeps this node's backlog and serves its replicas
//! ```
//!
//! It sends the commands to the cores over in-process connections (`LoopbackListeners`).

use std::{
    io::Read,
    os::fd::AsRawFd,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use eagle_pmem::test_hooks::sizes;
use socket2::Socket;

use super::{
    apply::BatchApplier,
    error::LinkError,
    failover::{self, TargetPromotionState},
    fsync_ack::FsyncTracker,
    full_sync, handshake,
    link_machine::{ApplyMode, LinkAction, LinkEvent, LinkMachine, LinkOptions, SyncFailure},
    relay::{BacklogMessage, ReplPosition, query_relay},
    role::LinkContext,
    spool::SpoolReader,
};
use crate::{
    client::{
        connection::{ConnectionError, STOP_POLL_INTERVAL, ServerConnection, is_timeout},
        pipeline::PipelineError,
        sharded_loader::ShardedLoader,
    },
    config::{Config, PoolMode, SyncMode},
    import::files::unix_ms,
    os::{entropy::entropy, poll::poll_sockets},
    replication::user_barrier::UserWait,
    shared::{
        cluster::healing::HealingSchedule,
        replication::data_set::DataSetRecord,
        replication::primary_link::{PrimaryConnection, SyncKind},
    },
};

/// The most of the stream that waits for the replication thread.
const RELAYED_BYTES_MAX: usize = 4 << 20;
/// The most that a batch may write while the disk is nearly full.
const LOW_DISK_WRITE_BYTES: u64 = 1 << 20;

/// The socket of a link while it is open.
pub(super) type OpenSocket = Arc<Mutex<Option<Socket>>>;

/// The state of the link thread.
pub(super) struct PrimaryLink {
    pub(super) primary: String,
    pub(super) context: LinkContext,
    stop_flag: Arc<AtomicBool>,
    /// Lets another thread end the link at once.
    socket: OpenSocket,
    machine: LinkMachine,
    applier: BatchApplier,
    connection: Option<ServerConnection>,
    connected_unix_ms: u64,
    /// The primary's data set, if it is an EagleDB.
    data_set: Option<DataSetRecord>,
    /// The stream that was buffered on disk during a full sync, until it has been read.
    spool: Option<SpoolReader>,
    /// The bytes that it has relayed since it last waited for the replication thread.
    relayed_bytes: usize,
    /// Tracks the synced offset, if the node has persistence.
    fsync_tracker: Option<FsyncTracker>,
    /// During `FAILOVER`: whether the new primary must still be asked to promote itself.
    promotion: TargetPromotionState,
    /// The primary may send a rewind on this connection.
    pub(super) has_requested_rewind: bool,
    /// A rewind did not fit beside the data here. A full sync may, because it replaces all of it.
    pub(super) declines_rewind: bool,
    healing: HealingSchedule,
    /// The wait at a barrier. It outlasts the connection.
    user_wait: Option<UserWait>,
    /// The next connection asks for a full sync. The position stays, in case that fails.
    wants_full_sync: bool,
    /// What the last snapshot was for.
    loaded_kind: SyncKind,
    /// Why the last connection has ended, and the last such reason that was logged.
    down_reason: String,
    logged_reason: String,
    chunk: Vec<u8>,
    started: Instant,
}

/// Replicates the server at this address until `stop_flag` is set.
pub(super) fn run_link(
    primary: String,
    context: LinkContext,
    (stop_flag, socket): (Arc<AtomicBool>, OpenSocket),
    promotion: TargetPromotionState,
) {
    let shared = context.shared.clone();
    let is_stopped = || stop_flag.load(Ordering::Acquire) || context.listeners.is_closed();
    while shared.loading.is_loading() && !is_stopped() {
        thread::park_timeout(STOP_POLL_INTERVAL / 10);
    }
    if !is_stopped() {
        let position = find_position(&context).unwrap_or_else(|reason| {
            tracing::warn!("A full sync from {primary} is needed: {reason}");
            None
        });
        let config = shared.config().1;
        if config.cluster.has_control_plane() && !config.replica.ignores_maxmemory {
            tracing::warn!(
                "'replica-ignore-maxmemory no' has no effect: this replica may be elected, so only \
                 its primary evicts keys"
            );
        }
        let (options, mode) = (link_options(&context), apply_mode(&context, &config));
        let mut link = PrimaryLink {
            primary,
            stop_flag,
            socket,
            machine: LinkMachine::new(options, mode, position),
            applier: BatchApplier::new(context.listeners.clone()),
            context,
            connection: None,
            connected_unix_ms: 0,
            data_set: None,
            spool: None,
            relayed_bytes: 0,
            fsync_tracker: None,
            promotion,
            has_requested_rewind: false,
            declines_rewind: false,
            healing: HealingSchedule::default(),
            user_wait: None,
            wants_full_sync: false,
            loaded_kind: SyncKind::Full,
            down_reason: String::new(),
            logged_reason: String::new(),
            chunk: vec![0; sizes::STREAM_CHUNK_BYTES.get()],
            started: Instant::now(),
        };
        while !link.machine.is_finished() {
            if let Err(error) = link.step() {
                link.disconnect(&error);
            }
        }
    }
    shared.primary_link.back_off_until(0);
    shared.primary_link.set_primary_id(None);
    shared.primary_link.mark_down("", unix_ms());
}

/// Determines the position of the local data, after client writes from before the demotion have
/// finished.
fn find_position(context: &LinkContext) -> Result<Option<ReplPosition>, PipelineError> {
    // `false`: unknown commands are not skipped.
    let mut loader = ShardedLoader::open(&context.listeners, false)?;
    loader.ping_all_cores()?;
    loader.wait_for_earlier_writes()?;
    context.relay_recovered_position();
    let position = query_relay(&context.relay, BacklogMessage::BecomeReplica).flatten();
    if position.is_some() {
        context.shared.primary_link.mark_has_data();
    }
    Ok(position)
}

pub(super) fn link_options(context: &LinkContext) -> LinkOptions {
    LinkOptions {
        is_group_member: context.shared.cluster.view().is_some() && !context.is_for_source,
        colocation: context.shared.colocation.wait().clone(),
        seed: entropy(),
    }
}

fn apply_mode(context: &LinkContext, config: &Config) -> ApplyMode {
    let records_position = context.resume_file.is_some() && context.follows_stream_exactly(config);
    // A shard admits a batch only while it has room for a quarter of its share of the pools. What a
    // batch writes also stays in memory until it has ended.
    let limits = [config.pool_size_max / context.listeners.cores() as u64, config.maxmemory];
    let limits = limits.into_iter().filter(|bytes| *bytes > 0).map(|bytes| bytes / 4);
    let is_disk_low = context.shared.pool_positions.is_any_short_of_space();
    let write_bytes_max = limits.chain(is_disk_low.then_some(LOW_DISK_WRITE_BYTES)).min();
    ApplyMode { records_position, syncs_always: config.sync() == SyncMode::Always, write_bytes_max }
}

impl PrimaryLink {
    fn is_stopped(&self) -> bool {
        self.stop_flag.load(Ordering::Acquire) || self.context.listeners.is_closed()
    }

    fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    fn handle(&mut self, event: LinkEvent<'_>) -> Result<(), LinkError> {
        Ok(self.machine.handle(event, self.now_ms())?)
    }

    /// Performs the actions that are due, and waits for the next event.
    fn step(&mut self) -> Result<(), LinkError> {
        let config = self.context.shared.config().1;
        self.machine.set_mode(apply_mode(&self.context, &config));
        if self.connection.is_none() && self.is_stopped() {
            self.handle(LinkEvent::Stop)?;
        }
        loop {
            while self.applier.take_applied().map_err(|error| self.diverge(error))? {
                self.handle(LinkEvent::BatchApplied)?;
            }
            self.machine.poll(self.now_ms())?;
            if self.perform_actions(&config)? == 0 {
                break;
            }
        }
        if self.machine.is_streaming() {
            self.report_progress();
            if self.poll_fsync()? {
                self.acknowledge(self.machine.applied_offset())?;
            }
            if !self.is_stopped() && !self.context.shared.primary_link.has_connection() {
                return Err(LinkError::Killed);
            }
            if !self.context.is_for_source
                && self.healing.poll(&self.context.shared, false, self.now_ms()).is_some()
            {
                self.wants_full_sync = true;
                return Err(LinkError::Damaged);
            }
        }
        self.wait_for_event()
    }

    /// Returns how many there were.
    fn perform_actions(&mut self, config: &Config) -> Result<usize, LinkError> {
        let mut count = 0;
        while let Some(action) = self.machine.next_action() {
            count += 1;
            match action {
                LinkAction::Connect => self.connect(config)?,
                LinkAction::RequestSync(..) if self.wants_full_sync => {
                    self.wants_full_sync = false;
                    self.request_sync("?", -1)?;
                }
                LinkAction::RequestSync(id, first) => self.request_sync(&id, first)?,
                LinkAction::LoadFullSync(offset) => self.load_full_sync(offset)?,
                LinkAction::ReportUp { position, was_full_sync } => {
                    self.report_up(&position, was_full_sync, config)?;
                }

                LinkAction::Apply(batch) => {
                    let sent = self.applier.send(&batch, config);
                    sent.map_err(|error| self.diverge(error))?;
                }
                LinkAction::SavePosition(saved) => self.context.save_position(saved),
                LinkAction::Relay(message) => self.relay(message),
                LinkAction::Acknowledge { applied } => {
                    self.report_progress();
                    self.poll_fsync()?;
                    self.acknowledge(applied)?;
                }
                LinkAction::ReportBackoff(failure, delay_ms) => {
                    self.report_backoff(failure, delay_ms);
                }
            }
        }
        Ok(count)
    }

    /// Passes a barrier once the node has its users. Otherwise returns when to try again. The end
    /// of the connection drops what is behind it, which was not acknowledged.
    fn try_barrier(&mut self, version: u64) -> Result<Duration, LinkError> {
        let (cluster, now_us) = (&self.context.shared.cluster, self.context.clock.mono_us());
        let wait =
            *self.user_wait.get_or_insert(UserWait { version: Some(version), start_us: now_us });
        match wait.poll(cluster, now_us) {
            None => {
                self.user_wait = None;
                self.handle(LinkEvent::UsersCurrent).map(|()| Duration::ZERO)
            }
            Some(_) if self.is_stopped() => Err(ConnectionError::Stopped.into()),
            Some(_) if now_us > wait.start_us + UserWait::LINK_TIMEOUT_US => {
                Err(LinkError::UsersBehind)
            }
            Some(pause) => Ok(pause),
        }
    }

    /// Sends a message to the replication thread. The queue has no limit, so the link regularly
    /// waits until it is empty.
    fn relay(&mut self, message: BacklogMessage) {
        if self.relayed_bytes >= RELAYED_BYTES_MAX {
            query_relay(&self.context.relay, BacklogMessage::EndOffset);
            self.relayed_bytes = 0;
        }
        if let BacklogMessage::Chunk(chunk) = &message {
            self.relayed_bytes += chunk.bytes.len();
        }
        (self.context.relay)(message);
    }

    /// Waits for a part of the stream, for replies of a core, or for the time to reconnect.
    fn wait_for_event(&mut self) -> Result<(), LinkError> {
        if let Some(version) = self.machine.awaited_users() {
            self.applier.read_replies();
            return self.try_barrier(version).map(thread::park_timeout);
        }
        let wants_input = self.machine.wants_input();
        if wants_input && self.spool.is_some() {
            self.applier.read_replies();
            return self.read_spool();
        }
        let primary = self.connection.as_ref().filter(|_| wants_input);
        let primary = primary.map(|connection| connection.stream.as_raw_fd());
        let tracker = self.fsync_tracker.as_ref().filter(|_| self.machine.is_streaming());
        let fsync = tracker.and_then(FsyncTracker::awaited_socket);
        let core = self.applier.awaited_socket();
        if core.is_none() && fsync.is_none() {
            if primary.is_some() {
                return self.read_stream();
            }
            if let Some(at_ms) = self.machine.reconnect_at_ms().filter(|_| !self.is_stopped()) {
                let left = Duration::from_millis(at_ms.saturating_sub(self.now_ms()));
                thread::park_timeout(left.min(STOP_POLL_INTERVAL));
            }
            return Ok(());
        }
        let sockets = [core, primary, fsync].map(|fd| (fd.unwrap_or(-1), fd.is_some(), false));
        let [has_replies, has_input, has_synced] = poll_sockets(sockets, Some(STOP_POLL_INTERVAL))?;
        if has_synced {
            self.fsync_tracker.iter_mut().for_each(FsyncTracker::read_reply);
        }
        if has_replies {
            self.applier.read_replies();
        }
        if has_input { self.read_stream() } else { Ok(()) }
    }

    /// Reads from the primary. After a stop, commands that have already arrived are still read.
    fn read_stream(&mut self) -> Result<(), LinkError> {
        let Some(connection) = &self.connection else { return Ok(()) };
        match (&connection.stream).read(&mut self.chunk) {
            Ok(read @ 1..) => self.receive(read),
            _ if self.is_stopped() => Err(ConnectionError::Stopped.into()),
            Ok(_) => Err(ConnectionError::Closed.into()),
            Err(error) if is_timeout(&error) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    fn read_spool(&mut self) -> Result<(), LinkError> {
        let (is_stopped, applied) = (self.is_stopped(), self.machine.applied_offset());
        let (Some(spool), Some(connection), false) =
            (&mut self.spool, &self.connection, is_stopped)
        else {
            return Err(ConnectionError::Stopped.into());
        };
        match spool.read(&mut self.chunk, connection, &self.context.shared, applied)? {
            0 => {
                self.spool = None;
                self.handle(LinkEvent::CaughtUp)
            }
            read => self.receive(read),
        }
    }

    fn receive(&mut self, bytes: usize) -> Result<(), LinkError> {
        let now_ms = self.now_ms();
        Ok(self.machine.handle(LinkEvent::Received(&self.chunk[..bytes]), now_ms)?)
    }

    fn connect(&mut self, config: &Config) -> Result<(), LinkError> {
        let LinkContext { shared, tls_connect, clock, .. } = &self.context;
        self.user_wait.take_if(|wait| wait.poll(&shared.cluster, clock.mono_us()).is_none());
        if self.user_wait.is_some() {
            return Err(LinkError::UsersBehind);
        }
        shared.primary_link.back_off_until(0);
        let mut connection =
            ServerConnection::connect(&self.primary, config, *tls_connect, self.stop_flag.clone())?;
        self.set_socket(Some(connection.stream.try_clone()?));
        self.data_set =
            handshake::introduce(&mut connection, config, &self.context, &self.primary)?;
        // A sync that is to heal this node must not trade its damage for the primary's. The
        // previous release would forget the list of damaged keys.
        if self.data_set.is_some()
            && !self.wants_full_sync
            && shared.features.version().formats().stream >= 3
        {
            connection.call_for_line(&[b"REPLCONF", b"capa", b"eagle-damaged"])?;
        }
        self.connected_unix_ms = unix_ms();
        let is_promoted = self.promotion != TargetPromotionState::NotNeeded;
        let has_position = self.machine.has_position();
        let may_rewind = shared.key_journal.has_points()
            && !self.declines_rewind
            && !self.wants_full_sync
            && self.context.follows_stream_exactly(config);
        // A member learns of an election before the winner's stream has branched.
        let needs_branch = !has_position && shared.cluster.view().is_some();
        let mut primary = match has_position || may_rewind {
            true => handshake::request_history(&mut connection, is_promoted, needs_branch)?,
            false => Default::default(),
        };
        self.has_requested_rewind =
            may_rewind && handshake::offer_rewind(&mut connection, shared, &primary)?;
        primary.timeout_ms = connection.timeout.as_millis() as u64;
        self.connection = Some(connection);
        self.handle(LinkEvent::Connected(primary))
    }

    /// Sends `PSYNC`, which also promotes the target of a `FAILOVER`.
    fn request_sync(&mut self, id: &str, first_offset: i64) -> Result<(), LinkError> {
        let Some(connection) = &mut self.connection else { return Ok(()) };
        let (first_offset, before) = (first_offset.to_string(), self.promotion);
        let request = [b"PSYNC", id.as_bytes(), first_offset.as_bytes(), b"FAILOVER"];
        if before == TargetPromotionState::NotNeeded {
            let reply = connection.call_for_line(&request[..3])?;
            return self.handle(LinkEvent::SyncReply(&reply));
        }
        self.promotion = TargetPromotionState::Uncertain;
        let reply = connection.call_for_line(&request)?;
        let promotion = before.after_reply(&reply, id);
        if promotion != TargetPromotionState::NotNeeded {
            self.promotion = promotion;
            return Err(LinkError::FailoverRejected { reply });
        }
        failover::complete_failover(&self.context.shared.primary_link.failover)?;
        self.promotion = promotion;
        self.handle(LinkEvent::SyncReply(&reply))
    }

    fn load_full_sync(&mut self, offset: u64) -> Result<(), LinkError> {
        let LinkContext { shared, clock, .. } = &self.context;
        let (wait, mut has_reported) =
            (UserWait { version: None, start_us: clock.mono_us() }, false);
        while let Some(pause) = wait.poll(&shared.cluster, clock.mono_us()) {
            if self.is_stopped() {
                return Err(ConnectionError::Stopped.into());
            }
            if clock.mono_us() > wait.start_us + UserWait::LINK_TIMEOUT_US && !has_reported {
                has_reported = true;
                tracing::warn!(
                    "The full sync from {} waits: {}",
                    self.primary,
                    LinkError::UsersBehind
                );
                shared.primary_link.mark_down(&LinkError::UsersBehind.to_string(), unix_ms());
            }
            thread::park_timeout(pause);
        }
        let Some(mut connection) = self.connection.take() else { return Ok(()) };
        let (spool, kind) = full_sync::full_sync(self, &mut connection, offset)?;
        self.loaded_kind = kind;
        (self.connection, self.spool) = (Some(connection), Some(SpoolReader::new(spool)));
        self.handle(LinkEvent::FullSyncLoaded)
    }

    /// Detaches the local data from the stream, before a full sync replaces it.
    pub(super) fn discard_stream(&mut self, config: &Config) -> Result<(), LinkError> {
        self.close_pipelines();
        if !self.context.is_for_source
            && self.data_set.as_ref().map(|it| it.id) != Some(self.context.shared.data_set.id())
        {
            self.context.shared.data_set.replace(DataSetRecord::random());
        }
        self.handle(LinkEvent::ReplacingData)?;
        self.perform_actions(config).map(drop)
    }

    fn close_pipelines(&mut self) {
        self.applier.close();
        self.fsync_tracker = None;
        self.context.shared.primary_link.set_primary_id(None);
    }

    /// The stream cannot be applied here. Only a full sync can repair the data.
    fn diverge(&mut self, error: PipelineError) -> LinkError {
        // Not every failure is an error reply, which the marks would record.
        self.context.save_position(None);
        self.close_pipelines();
        if self.is_stopped() && !self.context.listeners.is_closed() {
            tracing::error!("A change of {} could not be applied: {error}", self.primary);
        }
        self.handle(LinkEvent::Diverged).err().unwrap_or(LinkError::Pipeline(error))
    }

    /// Closes the connection, if there is one.
    fn disconnect(&mut self, error: &LinkError) {
        (self.connection, self.spool, self.down_reason) = (None, None, error.to_string());
        self.set_socket(None);
        let (state, now_ms) = (&self.context.shared.primary_link, self.now_ms());
        state.set_connection(None);
        let has_failed_over = self.promotion == TargetPromotionState::Pending;
        if has_failed_over {
            failover::fail_failover(&state.failover, &self.down_reason);
        }
        // Neither event can fail.
        if has_failed_over || self.is_stopped() {
            let _ = self.machine.handle(LinkEvent::Stop, now_ms);
            return;
        }
        state.mark_down(&self.down_reason, unix_ms());
        if !self.machine.has_failed() && self.logged_reason != self.down_reason {
            let (primary, reason) = (&self.primary, &self.down_reason);
            tracing::warn!("No link to {primary}: {reason}. The server tries again every second");
            self.logged_reason.clone_from(reason);
        }
        let _ = self.machine.handle(LinkEvent::Disconnected, now_ms);
    }

    fn set_socket(&self, new_socket: Option<Socket>) {
        *self.socket.lock().unwrap_or_else(PoisonError::into_inner) = new_socket;
    }

    fn report_backoff(&self, failure: SyncFailure, delay_ms: u64) {
        let state = &self.context.shared.primary_link;
        let description = match failure {
            SyncFailure::FullSync => {
                state.count_failed_full_sync();
                "The full sync failed"
            }
            SyncFailure::Divergence => {
                state.count_divergence();
                "The data here has diverged"
            }
        };
        let (primary, reason, seconds) = (&self.primary, &self.down_reason, delay_ms / 1000);
        tracing::error!(
            "{description} from {primary}: {reason}. The server syncs again in {seconds} s"
        );
        state.back_off_until(unix_ms() + delay_ms);
    }

    /// Publishes the link's connection and state for clients.
    fn report_up(
        &mut self,
        position: &ReplPosition,
        was_full_sync: bool,
        config: &Config,
    ) -> Result<(), LinkError> {
        self.healing.postpone(self.now_ms());
        if self.fsync_tracker.is_none()
            && config.pool != PoolMode::None
            && !self.context.is_for_source
        {
            self.fsync_tracker = Some(FsyncTracker::open(&self.context.listeners)?);
        }
        if let Some(tracker) = &mut self.fsync_tracker {
            tracker.schedule.resume_at(position.end, was_full_sync);
        }
        let Some(connection) = &self.connection else { return Ok(()) };
        if !was_full_sync {
            tracing::info!("Replication from {} continues where it was", self.primary);
            self.report_progress();
        }
        let (shared, created_unix_ms) = (&self.context.shared, self.connected_unix_ms);
        let (id, fd) = (shared.next_client_id(), connection.stream.as_raw_fd());
        let (state, peer) = (&shared.primary_link, connection.peer.clone());
        state.set_connection(Some(&PrimaryConnection { id, peer, fd, created_unix_ms }));
        if let Some(record) = &self.data_set {
            shared.data_set.replace(record.clone());
        }
        state.set_primary_id(Some(&position.id));
        state.mark_up(if was_full_sync { self.loaded_kind } else { SyncKind::Partial });
        Ok(())
    }

    fn report_progress(&self) {
        let silent_ms = self.now_ms().saturating_sub(self.machine.last_received_ms());
        let (received, applied) = (self.machine.received_offset(), self.machine.applied_offset());
        let state = &self.context.shared.primary_link;
        state.record_progress(received, applied, unix_ms().saturating_sub(silent_ms));
    }

    /// Syncs the log when that is due. Returns true if the synced offset has advanced.
    fn poll_fsync(&mut self) -> Result<bool, LinkError> {
        let (sync, now_ms) = (self.context.shared.config().1.sync(), self.now_ms());
        let Some(tracker) = &mut self.fsync_tracker else { return Ok(false) };
        let polled = tracker.poll(&self.machine, sync, now_ms);
        polled.map_err(|error| self.diverge(error))
    }

    /// Sends the applied and the synced offset to the primary.
    fn acknowledge(&self, applied: u64) -> Result<(), LinkError> {
        let Some(connection) = &self.connection else { return Ok(()) };
        let applied = applied.to_string();
        let synced =
            self.fsync_tracker.as_ref().map(|tracker| tracker.schedule.synced_offset().to_string());
        let mut argv = vec![&b"REPLCONF"[..], b"ACK", applied.as_bytes()];
        if let Some(synced) = &synced {
            argv.extend([b"FACK", synced.as_bytes()]);
        }
        Ok(connection.send(&argv)?)
    }
}
