//! The replica's link to its primary: connects, syncs, applies the command stream, and reconnects.
//!
//! ```text
//!   PING, AUTH, REPLCONF ─▶ PSYNC id offset ─┬─ +FULLRESYNC ─▶ full sync ─┬─▶ commands ─▶ reconnect
//!                                            └─ +CONTINUE ────────────────┘
//! ```
//!
//! The link is a thread. It applies commands as a client would, over in-process connections
//! (`LoopbackListeners`): the stream over one, and a snapshot over one to each core
//! (`ShardedLoader`). `relay` sends a `BacklogMessage` to the thread that keeps this node's backlog
//! and serves its replicas.
//!
//! A full sync costs the primary a snapshot, so the link backs off exponentially after a failed
//! full sync, and after a command that could not be applied.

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

use socket2::Socket;

use super::{
    apply::{ApplyError, PrimaryStream},
    error::LinkError,
    failover::{self, TargetPromotionState},
    full_sync,
    relay::{BacklogMessage, RelayFn, ReplPosition, query_relay},
    spool::StreamSpool,
};
use crate::{
    client::{
        LoopbackListeners, TlsConnectFn,
        connection::{
            ConnectionError, InfoReply, STOP_POLL_INTERVAL, ServerConnection, is_timeout,
        },
        pipeline::PipelineError,
        request_parser::RequestParser,
        sharded_loader::ShardedLoader,
    },
    config::{Config, PoolMode},
    import::files::unix_ms,
    shared::{SharedState, replication::primary_link::PrimaryConnection},
};

/// The delay before reconnecting, and the interval between acknowledgements.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);

/// A cluster replica's initial delay before reconnecting: its new primary needs a moment to learn
/// of its promotion. The delay then doubles, up to [`STOP_POLL_INTERVAL`].
const CLUSTER_RETRY_MIN: Duration = Duration::from_millis(5);

/// The first and the longest back-off.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(300);
/// The longest back-off in a cluster, whose failover depends on the replica.
const CLUSTER_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// How long a link must work before the back-off is reset.
const BACKOFF_RESET_AFTER: Duration = Duration::from_secs(300);

/// A spool (the stream buffered on disk during a full sync) up to this size is applied without
/// starting another one.
const LAST_SPOOL_BYTES: u64 = 1 << 20;

/// The version that the node reports, since it reads everything that Valkey 9.0 writes. Valkey only
/// sends expiring hash fields to replicas that report 9 or later.
const REPORTED_VERSION: &[u8] = b"9.0.0";

/// The socket of a link while it is open.
pub(super) type OpenSocket = Arc<Mutex<Option<Socket>>>;

/// A failure after which the link backs off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SyncFailure {
    /// A full sync has started and has not caught up with the stream.
    FullSync,
    /// A command of the stream could not be applied.
    Divergence,
}

/// The link to the primary.
pub(super) struct PrimaryLink {
    pub(super) primary: String,
    pub(super) listeners: Arc<LoopbackListeners>,
    pub(super) shared: Arc<SharedState>,
    tls_connect: TlsConnectFn,
    stop_flag: Arc<AtomicBool>,
    relay: RelayFn,
    /// Lets another thread end the link at once.
    pub(super) socket: OpenSocket,
    /// The replication stream that the local data belongs to. `None` if a full sync is needed.
    stream: Option<PrimaryStream>,
    /// During `FAILOVER`: whether the new primary must still be asked to promote itself.
    promotion: TargetPromotionState,
    /// The kind of failure that the end of the current connection would count as.
    failure: Option<SyncFailure>,
    /// The next back-off.
    backoff: Duration,
}

impl PrimaryLink {
    pub(super) fn new(
        primary: String,
        listeners: Arc<LoopbackListeners>,
        shared: Arc<SharedState>,
        tls_connect: TlsConnectFn,
        stop_flag: Arc<AtomicBool>,
        relay: RelayFn,
    ) -> Self {
        let socket = OpenSocket::default();
        let is_failover = shared.primary_link.failover.is_active();
        let promotion = if is_failover {
            TargetPromotionState::Pending
        } else {
            TargetPromotionState::NotNeeded
        };
        let (stream, failure, backoff) = (None, None, BACKOFF_MIN);
        Self {
            primary,
            listeners,
            shared,
            tls_connect,
            stop_flag,
            relay,
            socket,
            stream,
            promotion,
            failure,
            backoff,
        }
    }

    /// Whether the primary is that of this cluster node, and so waits for acknowledgements.
    fn is_cluster_member(&self) -> bool {
        self.shared.cluster.view().is_some()
    }

    fn is_stopped(&self) -> bool {
        self.stop_flag.load(Ordering::Acquire) || self.listeners.is_closed()
    }

    pub(super) fn run(&mut self) {
        let (mut last_logged, mut retry_delay) = (String::new(), CLUSTER_RETRY_MIN);
        while self.shared.loading.is_loading() && !self.is_stopped() {
            thread::sleep(STOP_POLL_INTERVAL);
        }
        if !self.is_stopped()
            && let Err(reason) = self.restore_position()
        {
            tracing::warn!("A full sync from {} is needed: {reason}", self.primary);
        }
        while !self.is_stopped() {
            let error = self.run_connection().err().unwrap_or(ConnectionError::Stopped.into());
            let reason = error.to_string();
            self.set_socket(None);
            self.shared.primary_link.set_connection(None);
            if self.promotion == TargetPromotionState::Pending {
                failover::fail_failover(&self.shared.primary_link.failover, &reason);
                break;
            }
            if self.is_stopped() {
                break;
            }
            retry_delay = if self.shared.primary_link.is_up() {
                CLUSTER_RETRY_MIN
            } else {
                (2 * retry_delay).min(STOP_POLL_INTERVAL)
            };
            self.shared.primary_link.mark_down(&reason, unix_ms());
            if let Some(failure) = self.failure.take() {
                self.back_off(failure, &reason);
                continue;
            }
            if last_logged != reason {
                tracing::warn!(
                    "No link to {}: {reason}. The server tries again every second",
                    self.primary
                );
                last_logged = reason;
            }
            self.sleep(if self.is_cluster_member() { retry_delay } else { HEARTBEAT_INTERVAL });
        }
        if let Some(Err(reason)) = self.stream.as_mut().map(PrimaryStream::wait_until_applied) {
            if !self.listeners.is_closed() {
                tracing::error!("A change of {} could not be applied: {reason}", self.primary);
            }
            self.discard_stream();
        }
        self.shared.primary_link.set_primary_id(None);
        self.shared.primary_link.mark_down("", unix_ms());
    }

    /// Counts a failure, and waits before the next full sync.
    fn back_off(&mut self, failure: SyncFailure, reason: &str) {
        let (state, pause) = (&self.shared.primary_link, self.backoff);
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
        let (primary, seconds) = (&self.primary, pause.as_secs());
        tracing::error!(
            "{description} from {primary}: {reason}. The server syncs again in {seconds} s"
        );
        state.back_off_until(unix_ms() + 1000 * seconds);
        self.sleep(pause);
        state.back_off_until(0);
        let max = if self.is_cluster_member() { CLUSTER_BACKOFF_MAX } else { BACKOFF_MAX };
        self.backoff = (2 * pause).min(max);
    }

    /// Sleeps, unless the link is stopped.
    fn sleep(&self, pause: Duration) {
        let deadline = Instant::now() + pause;
        while Instant::now() < deadline && !self.is_stopped() {
            thread::park_timeout(STOP_POLL_INTERVAL.min(pause));
        }
    }

    /// Determines the replication ID and offset of the local data, after client writes from before
    /// the demotion have finished.
    fn restore_position(&mut self) -> Result<(), PipelineError> {
        // `false`: unknown commands are not skipped.
        let mut loader = ShardedLoader::open(&self.listeners, false)?;
        loader.ping_all_cores()?;
        loader.wait_for_earlier_writes()?;
        if let Some(Some(position)) = query_relay(&self.relay, BacklogMessage::BecomeReplica) {
            self.stream = Some(self.open_stream(position, 0)?);
            self.shared.primary_link.mark_has_data();
        }
        Ok(())
    }

    /// Opens the stream at the local data's position. Everything before `synced` is synced to disk.
    fn open_stream(
        &self,
        position: ReplPosition,
        synced: u64,
    ) -> Result<PrimaryStream, PipelineError> {
        let config = self.shared.config().1;
        let synced = (config.pool != PoolMode::None).then_some(synced);
        let options = (config.import.skips_unknown, synced);
        let mut stream =
            PrimaryStream::open(position, &self.listeners, options, self.relay.clone())?;
        // In a cluster, the primary's replies wait for this replica's acknowledgements.
        stream.is_synchronous = self.is_cluster_member();
        Ok(stream)
    }

    /// Detaches the local data from the stream. Errors of in-flight commands no longer matter.
    pub(super) fn discard_stream(&mut self) {
        if let Some(mut stream) = self.stream.take() {
            let _ = stream.wait_until_applied();
        }
        self.shared.primary_link.set_primary_id(None);
        (self.relay)(BacklogMessage::Invalidate);
    }

    /// The stream cannot be applied here. Only a full sync can repair the data.
    fn mark_diverged(&mut self, error: PipelineError) -> LinkError {
        self.discard_stream();
        self.failure = Some(SyncFailure::Divergence);
        LinkError::Pipeline(error)
    }

    fn set_socket(&self, new_socket: Option<Socket>) {
        *self.socket.lock().unwrap_or_else(PoisonError::into_inner) = new_socket;
    }

    /// Connects, syncs and applies commands until the link breaks.
    fn run_connection(&mut self) -> Result<(), LinkError> {
        let config = self.shared.config().1;
        let mut connection = ServerConnection::connect(
            &self.primary,
            &config,
            self.tls_connect,
            self.stop_flag.clone(),
        )?;
        self.set_socket(Some(connection.stream.try_clone()?));
        self.handshake(&mut connection, &config)?;
        let created_unix_ms = unix_ms();
        let (reply, at) = self.request_sync(&mut connection)?;
        let (mut reply_parts, mut requests) = (reply.split(' '), RequestParser::default());
        match (reply_parts.next(), reply_parts.next(), reply_parts.next(), &mut self.stream) {
            (Some("+CONTINUE"), id, _, Some(stream)) => {
                stream.resume_at(at, id);
                tracing::info!("Replication from {} continues where it was", self.primary);
                self.report_link(&connection, created_unix_ms, false);
            }
            (Some("+FULLRESYNC"), Some(id), Some(offset), _) => {
                let Ok(offset) = offset.parse() else {
                    return Err(ConnectionError::UnexpectedReply { reply }.into());
                };
                self.failure = Some(SyncFailure::FullSync);
                let spool = full_sync::full_sync(self, &mut connection, offset)?;
                // The snapshot is synced to disk.
                let position =
                    ReplPosition { id: id.into(), last_write: offset, end: offset, db: 0 };
                let mut stream = self.open_stream(position, offset)?;
                stream.resume_at(offset, None);
                self.stream = Some(stream);
                self.report_link(&connection, created_unix_ms, true);
                self.catch_up(&connection, spool, &mut requests)?;
                self.failure = None;
            }
            _ => return Err(LinkError::SyncRejected { reply }),
        }
        let started = Instant::now();
        let ended = self.apply_stream(&connection, &mut requests);
        if started.elapsed() >= BACKOFF_RESET_AFTER {
            self.backoff = BACKOFF_MIN;
        }
        ended
    }

    /// Sends `PSYNC`. Returns the reply, and the offset at which a partial resync continues.
    fn request_sync(
        &mut self,
        connection: &mut ServerConnection,
    ) -> Result<(String, u64), LinkError> {
        let (mut id, mut at, mut next) = ("?".into(), 0, "-1".to_owned());
        let before = self.promotion;
        if let Some(stream) = &self.stream {
            let info = connection.request_info("replication")?;
            id = stream.replication_id();
            // The failover target's history will branch at its current offset. It may lack the last
            // PINGs.
            let target_offset = (before != TargetPromotionState::NotNeeded)
                .then(|| info.number("slave_repl_offset").unwrap_or(0));
            at = stream.resume_offset(branch_offset(&info, &id).or(target_offset));
            next = (at + 1).to_string();
        }
        if before == TargetPromotionState::NotNeeded {
            return Ok((
                connection.call_for_line(&[b"PSYNC", id.as_bytes(), next.as_bytes()])?,
                at,
            ));
        }
        self.promotion = TargetPromotionState::Uncertain;
        let reply =
            connection.call_for_line(&[b"PSYNC", id.as_bytes(), next.as_bytes(), b"FAILOVER"])?;
        let promotion = before.after_reply(&reply, &id);
        if promotion != TargetPromotionState::NotNeeded {
            self.promotion = promotion;
            return Err(LinkError::FailoverRejected { reply });
        }
        failover::complete_failover(&self.shared.primary_link.failover)?;
        self.promotion = promotion;
        Ok((reply, at))
    }

    /// Publishes the link's connection and state for clients.
    fn report_link(
        &self,
        connection: &ServerConnection,
        created_unix_ms: u64,
        was_full_sync: bool,
    ) {
        let state = &self.shared.primary_link;
        let (id, fd) = (self.shared.next_client_id(), connection.stream.as_raw_fd());
        let peer = connection.peer.clone();
        state.set_connection(Some(&PrimaryConnection { id, peer, fd, created_unix_ms }));
        state.set_primary_id(self.stream.as_ref().map(PrimaryStream::replication_id).as_ref());
        state.mark_up(was_full_sync);
    }

    /// Applies the commands spooled during the full sync, and those that arrive meanwhile.
    fn catch_up(
        &mut self,
        connection: &ServerConnection,
        mut spool: StreamSpool,
        requests: &mut RequestParser,
    ) -> Result<(), LinkError> {
        let mut chunk = vec![0; 256 << 10];
        loop {
            let (mut file, bytes) = spool.finish()?;
            let applied = self.applied_offset();
            // The new spool acknowledges `applied`, and also reports its progress from there.
            let next = if bytes > LAST_SPOOL_BYTES {
                Some(StreamSpool::start(connection, &self.shared, (applied, applied))?)
            } else {
                None
            };
            while let read @ 1.. = file.read(&mut chunk)? {
                self.apply_bytes(&chunk[..read], requests)?;
                if self.is_stopped() {
                    return Err(ConnectionError::Stopped.into());
                }
            }
            match next {
                Some(next) => spool = next,
                None => return Ok(()),
            }
        }
    }

    /// Applies the primary's commands until the link breaks.
    fn apply_stream(
        &mut self,
        connection: &ServerConnection,
        requests: &mut RequestParser,
    ) -> Result<(), LinkError> {
        let (mut chunk, mut last_received) = (vec![0; 256 << 10], Instant::now());
        let mut last_ack = Instant::now() - HEARTBEAT_INTERVAL;
        let mut acknowledged = self.applied_offset();
        if self.is_cluster_member() {
            // The primary may wait for it.
            self.acknowledge(connection, acknowledged)?;
        }
        loop {
            let is_stopped = self.is_stopped();
            if is_stopped {
                // Commands already received are still applied.
                connection.stream.set_nonblocking(true)?;
            }
            if !is_stopped && !self.shared.primary_link.has_connection() {
                return Err(LinkError::Killed);
            }
            let mut is_ack_requested = false;
            match (&connection.stream).read(&mut chunk) {
                Ok(0) if is_stopped => return Err(ConnectionError::Stopped.into()),
                // This node is closing the link.
                Ok(0) if self.is_stopped() => continue,
                Ok(0) => return Err(ConnectionError::Closed.into()),
                Ok(read) => {
                    last_received = Instant::now();
                    is_ack_requested = self.apply_bytes(&chunk[..read], requests)?;
                }
                Err(_) if is_stopped => return Err(ConnectionError::Stopped.into()),
                Err(error)
                    if is_timeout(&error) && last_received.elapsed() < connection.timeout =>
                {
                    // The last command may have failed after it was sent to the cores.
                    if self.applied_offset()
                        < self.stream.as_ref().map_or(0, PrimaryStream::received_offset)
                    {
                        self.apply_bytes(&[], requests)?;
                    }
                }
                Err(error) if is_timeout(&error) => {
                    return Err(ConnectionError::Timeout.into());
                }
                Err(error) => return Err(error.into()),
            }
            let applied = self.applied_offset();
            let has_advanced = self.is_cluster_member()
                && std::mem::replace(&mut acknowledged, applied) != applied;
            let is_due =
                is_ack_requested || has_advanced || last_ack.elapsed() >= HEARTBEAT_INTERVAL;
            if self.poll_fsync(applied, is_ack_requested)? || is_due {
                last_ack = Instant::now();
                self.acknowledge(connection, applied)?;
            }
            let received = self.stream.as_ref().map_or(0, PrimaryStream::received_offset);
            let last_received_ms =
                unix_ms().saturating_sub(last_received.elapsed().as_millis() as u64);
            self.shared.primary_link.record_progress(received, applied, last_received_ms);
        }
    }

    /// Sends the commands in these bytes to the cores. Returns true if the primary requested an
    /// acknowledgement, in which case all of them have been applied.
    fn apply_bytes(
        &mut self,
        bytes: &[u8],
        requests: &mut RequestParser,
    ) -> Result<bool, LinkError> {
        let stream = self.stream.as_mut().expect("a synced link has a stream");
        stream.apply_bytes(bytes, requests).map_err(|error| match error {
            ApplyError::Protocol(error) => LinkError::InvalidStream(error),
            ApplyError::Rejected(error) => self.mark_diverged(error),
        })
    }

    /// Syncs the log as often as configured. Returns true if the synced offset has advanced.
    fn poll_fsync(&mut self, applied: u64, is_ack_requested: bool) -> Result<bool, LinkError> {
        let Some(tracker) = self.stream.as_mut().and_then(|stream| stream.fsync_tracker.as_mut())
        else {
            return Ok(false);
        };
        tracker
            .poll(applied, is_ack_requested, self.shared.config().1.sync())
            .map_err(|error| self.mark_diverged(error))
    }

    /// Sends the applied and the synced offset to the primary.
    fn acknowledge(&self, connection: &ServerConnection, applied: u64) -> Result<(), LinkError> {
        let applied = applied.to_string();
        let tracker = self.stream.as_ref().and_then(|stream| stream.fsync_tracker.as_ref());
        let synced = tracker.map(|tracker| tracker.synced_offset().to_string());
        let mut argv = vec![&b"REPLCONF"[..], b"ACK", applied.as_bytes()];
        if let Some(synced) = &synced {
            argv.extend([b"FACK", synced.as_bytes()]);
        }
        Ok(connection.send(&argv)?)
    }

    /// The offset up to which everything has been applied.
    fn applied_offset(&mut self) -> u64 {
        self.stream.as_mut().map_or(0, PrimaryStream::applied_offset)
    }

    /// Authenticates and announces this replica's capabilities.
    fn handshake(
        &self,
        connection: &mut ServerConnection,
        config: &Config,
    ) -> Result<(), LinkError> {
        connection.authenticate(config)?;
        let uses_tls = config.replica.uses_tls && config.tls.port != 0;
        let port = match config.replica.announced_port {
            0 if uses_tls => config.tls.port,
            0 => config.port,
            announced => announced,
        };
        // Errors are ignored, because servers may not know these options.
        connection.call_for_line(&[b"REPLCONF", b"listening-port", port.to_string().as_bytes()])?;
        if !config.replica.announced_ip.is_empty() {
            let ip = config.replica.announced_ip.as_bytes();
            let reply = connection.call_for_line(&[b"REPLCONF", b"ip-address", ip])?;
            if !reply.starts_with('+') {
                tracing::warn!("{} replied '{reply}' to replica-announce-ip", self.primary);
            }
        }
        connection.call_for_line(&[
            b"REPLCONF",
            b"capa",
            b"eof",
            b"capa",
            b"psync2",
            b"capa",
            b"eagledb",
        ])?;
        connection.call_for_line(&[b"REPLCONF", b"version", REPORTED_VERSION])?;
        if let Some(view) = self.shared.cluster.view()
            && let Some(group) = view.topology.group_of(view.me)
        {
            let member = format!("{} {}", view.me, group.primary_epoch);
            connection.call_for_line(&[b"REPLCONF", b"eagle-node", member.as_bytes()])?;
        }
        Ok(())
    }
}

/// The offset at which the primary's history branched from this replication ID, if it did.
fn branch_offset(info: &InfoReply, id: &str) -> Option<u64> {
    let next =
        info.number("second_repl_offset").filter(|_| info.value("master_replid2") == Some(id));
    next?.checked_sub(1)
}
