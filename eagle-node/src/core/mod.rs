//! A core is all the state of one pinned thread: its shard, its client sessions, and its requests
//! to and from other cores. It is a pure state machine that takes events and returns actions (see
//! [`event`]). To *commit* is to close the turn's log records into a batch, which is then written.
//!
//! ```text
//!  Received ─▶ decode a batch ─▶ prefetch ─▶ dispatch each ─┬─ own shard ──────▶ Shard::execute ─▶ ReplyQueue
//!  (connection)                  (batch)     (dispatch)     ├─ another shard ──▶ request to its core (rpc)
//!                                                           └─ several shards ─▶ fan-out, or coordinator (transaction)
//!  Message ─▶ requests: prefetch, execute, respond when durable; responses: fill the reply slot (rpc)
//!  end of turn ─▶ commit; send durable responses and replies; one message per core
//! ```
//!
//! Invariants:
//! - A core never blocks. Work that cannot proceed is parked in a table until a later event resumes
//!   it.
//! - The commands of a connection take effect in order (`order`), and so are their replies sent.
//! - No reply is sent before the data that it exposes is durable ([`crate::engine`]).
//! - At most `credit` requests of ordinary commands are in flight between two cores (credit-based
//!   flow control), so buffers are bounded.
//! - A connection executes at most its quota per turn, which is one iteration of the event loop
//!   ([`connection::fairness`]).

pub mod author;
pub mod blocked;
pub mod call;
pub mod cluster;
pub mod connection;
pub mod dispatch;
pub mod event;
pub mod hold;
pub(crate) mod idle;
pub mod jobs;
pub mod lending;
pub(crate) mod locks;
pub mod metrics;
pub mod moves;
pub mod notify;
pub mod offload;
pub mod ongoing;
mod order;
mod replica_sessions;
pub mod replication;
pub mod rpc;
mod search;
mod stats_snapshot;
#[cfg(test)]
mod tests;
pub mod tiering;
pub mod transaction;
pub(crate) mod users;

use std::sync::Arc;

use eagle_pmem::PoolError;
use eagle_shard::{
    WorkBudget,
    call::KeyRef,
    shard::{Shard, ShardConfig},
    slot::SlotId,
};

use self::{
    blocked::table::WakeOn,
    call::NodeHandler,
    cluster::redirect::SlotView,
    connection::{CloseState, Session, output_limit::ReplyLimit, table::SessionTable},
    event::{CoreActions, CoreEvent, ShutdownRequest},
    metrics::CoreMetrics,
    ongoing::OngoingWork,
    rpc::link::PeerLinks,
};
use crate::{
    config::Config,
    core::{
        blocked::pause_state::PauseMode,
        event::SocketIo,
        metrics::{
            call_times::CallTimes,
            slowlog::{CommandLog, CommandLogKind},
            stats::CoreStats,
            timing::{Stopwatch, TimingSamples},
        },
    },
    engine::{
        ShardEngine,
        durability::{commit_gate::CommitMode, recovery::RecoveryPhase, sync_round},
        latency_events::LatencyEvent,
        replication::journal,
    },
    origin::{ConnId, CoreId, PeerAddr, TurnTime},
    shared::{SharedState, colocation::KeyColocation},
    table::{CommandRow, names::RenamedCommands},
};

/// Commands decoded, prefetched and executed together: enough to overlap cache misses, few enough
/// to stay in L1.
pub(crate) const BATCH_MAX: usize = 32;

/// The parameters for creating a core.
#[derive(Clone, Debug)]
pub struct CoreConfig {
    /// The core's index within the node.
    pub id: CoreId,
    /// How many cores the node has.
    pub cores: u16,
    /// Its shard.
    pub shard: ShardConfig,
    /// How the core learns that a commit is durable.
    pub commit: CommitMode,
    /// Maximum requests in flight to one other core; at least 1. It limits ordinary commands, not
    /// the later steps of a command in progress.
    pub peer_credit: u32,
    /// Maximum request bytes per message to another core: [`rpc::outbox::MESSAGE_BYTES_MAX`], or
    /// less in tests.
    pub message_bytes_max: usize,
    /// The seed for random choices (`RANDOMKEY`).
    pub seed: u64,
    /// The clock for detecting slow commands.
    pub stopwatch: Stopwatch,
    /// The clock for command statistics.
    pub call_clock: Stopwatch,
    /// The clock that makes scripts yield, in nanoseconds.
    pub script_clock: fn() -> u64,
    /// The handlers of node commands (those that no shard executes), in command table order
    /// ([`crate::command::handlers`]).
    pub handlers: &'static [Option<NodeHandler>],
}

/// The state of one core: its components, and the code that connects them.
pub struct Core {
    id: CoreId,
    handlers: &'static [Option<NodeHandler>],
    cores: u16,
    shared: Arc<SharedState>,
    config: Arc<Config>,
    config_version: u64,
    /// Its shard, with the locks and the durability of its keys.
    pub engine: ShardEngine,
    hash_seed: u64,
    /// Maps keys to shards.
    colocation: KeyColocation,
    sessions: SessionTable,
    peers: PeerLinks,
    ongoing: OngoingWork,
    metrics: CoreMetrics,
    /// The slots that the node serves, in cluster mode.
    slot_view: Option<Box<SlotView>>,
    /// Commands renamed by the configuration.
    renamed_commands: Option<RenamedCommands>,
    rng: fastrand::Rng,
    /// Whether active expiry is enabled. A pause suspends it regardless.
    active_expiry: bool,
    /// Periodic work is disabled (`DEBUG PAUSE-CRON`).
    is_cron_paused: bool,
    /// Another core's thread is running this turn ([`lending`]).
    is_on_borrower_thread: bool,
    /// The other cores that this thread has acquired, to run transactions without key locks.
    hold: hold::HoldState,
    idle: idle::IdleState,
    reply_scratch: Vec<u8>,
    socket_io: Option<Box<dyn SocketIo>>,
    reload_listeners: bool,
    shutdown: Vec<ShutdownRequest>,
}

impl Core {
    /// A core with an empty shard, without persistence.
    ///
    /// # Errors
    /// The shard's memory cannot be allocated.
    pub fn new(config: &CoreConfig, shared: Arc<SharedState>) -> Result<Self, PoolError> {
        Ok(Self::with_shard(config, shared, Shard::new(config.shard.clone())?))
    }

    /// A core with the given shard, which must have been built from `config.shard`.
    #[must_use]
    pub fn with_shard(config: &CoreConfig, shared: Arc<SharedState>, mut shard: Shard) -> Self {
        if shard.load_progress().is_none() {
            shared.loading.finish_core(config.id, 0, shared.started_unix_ms);
        }
        let (version, settings) = shared.config();
        shard.defer_snapshot_abort();
        let mut stats = CoreStats::default();
        stats.track_latency(settings.latency_tracking);
        let samples = TimingSamples::new(config.stopwatch, &settings);
        let mut core = Self {
            id: config.id,
            handlers: config.handlers,
            cores: config.cores,
            config_version: version,
            hash_seed: shard.config().seed,
            colocation: shared
                .colocation
                .get_or_init(|| {
                    KeyColocation::new(
                        &settings.colocated_patterns,
                        shard.config().slot_map,
                        config.cores,
                    )
                })
                .clone(),
            sessions: SessionTable::new(ReplyLimit::new(&settings, &shared.host)),
            peers: PeerLinks::new(
                config.cores,
                config.peer_credit,
                config.message_bytes_max,
                &shared.command_memory.responses,
            ),
            ongoing: OngoingWork::new(config.script_clock),
            metrics: CoreMetrics::new(stats, samples, CallTimes::new(config.call_clock)),
            renamed_commands: RenamedCommands::new(&settings.renamed_commands)
                .unwrap_or_else(|error| unreachable!("checked when it was read: {error:?}")),
            slot_view: None,
            rng: fastrand::Rng::with_seed(config.seed),
            active_expiry: true,
            is_cron_paused: false,
            is_on_borrower_thread: false,
            hold: hold::HoldState::default(),
            idle: idle::IdleState::default(),
            reply_scratch: Vec::new(),
            socket_io: None,
            reload_listeners: false,
            shutdown: Vec::new(),
            engine: ShardEngine::new(
                (config.id, config.cores),
                config.commit,
                shared.clone(),
                shard,
            ),
            shared,
            config: settings,
        };
        core.init_cluster_view();
        transaction::coordinator::linked::place_shard(&mut core);
        core.update_active_expiry();
        core.update_client_limit();
        core.refresh_libraries();
        core.refresh_index_definitions(true);
        core.engine.configure(&core.config);
        core.ongoing.keyspace_events.notify_flags = core.config.notify_flags();
        journal::resume(&mut core.engine);
        core.engine.refresh_replication_stream();
        core
    }

    /// Handles an event and appends the resulting `actions`. [`Self::end_turn`] appends more.
    pub fn step(&mut self, event: CoreEvent<'_>, now: TurnTime, actions: &mut CoreActions) {
        if !matches!(
            event,
            CoreEvent::Received { .. } | CoreEvent::BufferFilled { .. } | CoreEvent::Message { .. }
        ) {
            self.metrics.timing.suspend();
        }
        if !matches!(event, CoreEvent::Received { .. } | CoreEvent::Sent { .. }) {
            hold::release(self, now);
        }
        self.check_end_of_loading(now);
        self.hold.last_time = now.unix;
        self.engine.shard.set_monotonic_time(now.unix, self.shared.steady_time(now));
        match event {
            CoreEvent::Received { conn, bytes } => self.on_received(conn, bytes, now),
            CoreEvent::BufferFilled { conn, buffer, bytes } => {
                self.on_buffer_filled(conn, buffer, bytes, now);
            }
            CoreEvent::Message { from, message } => {
                // It may grant locks to a transaction, which then keeps its permissions.
                self.refresh_shared_users(now);
                self.on_message(from, message, now);
            }
            CoreEvent::Sent { conn, bytes } => self.sessions.on_sent(conn, bytes, now),
            CoreEvent::Accepted { conn, peer, fd } => {
                let is_source_link = peer == PeerAddr::SOURCE_LINK;
                self.on_accepted(conn, peer, fd, now);
                if is_source_link {
                    self.close_source_sessions();
                }
            }
            CoreEvent::CertificateVerified { conn, names } => self.on_certificate(conn, names, now),
            CoreEvent::EndOfStream { conn } => self.on_end_of_stream(conn),
            CoreEvent::Disconnected { conn } => self.on_disconnected(conn),
            CoreEvent::StorageDone { operation, result } => {
                if self.engine.on_storage_io(now, operation, result).is_err() {
                    self.on_commit_failed();
                }
            }
            CoreEvent::CheckpointDone { result } => self.engine.on_checkpoint_io(now, result),
            CoreEvent::ScrubReadDone { bytes } => self.engine.on_scrub_read(bytes),
            CoreEvent::DiskOpDone { number, result } => {
                tiering::on_disk_op_done(self, number, result, now);
            }
            CoreEvent::LoadRecords { records } => {
                self.engine.load_next_records(now, records, &mut actions.storage);
            }
            CoreEvent::Tick => self.tick(now, actions),
            CoreEvent::Background { units, idle } => self.run_background_work(units, idle, now),
            CoreEvent::JobDone { fan_out, result } => self.on_job_done(fan_out, result, now),
            CoreEvent::PauseWrites(purpose, true) => {
                self.pause(purpose, PauseMode::Writes, u64::MAX, now);
            }
            CoreEvent::PauseWrites(purpose, false) => self.unpause(purpose, now),
            CoreEvent::Drain => {
                self.engine.draining = true;
                moves::stop(self);
                self.drop_paused_commands();
                self.expire_blocked_clients(u64::MAX);
                self.expire_pauses(true, now);
                self.send_due_replies(true, now);
            }
        }
    }

    /// Ends a turn: executes buffered requests, commits, and sends the replies that are durable.
    pub fn end_turn(&mut self, now: TurnTime, actions: &mut CoreActions) {
        self.hold.last_time = now.unix;
        self.check_end_of_loading(now);
        if self.is_promotion_pending() {
            hold::release(self, now);
            self.refresh_node_state();
            self.update_cluster_view(now);
        }
        self.refresh_replica_gate();
        self.close_unreplicated_writers();
        self.expire_pauses(self.engine.draining, now);
        self.send_due_replies(self.engine.draining, now);
        self.expire_blocked_clients(if self.engine.draining { u64::MAX } else { now.mono_us });
        self.hold.retry(&mut self.sessions, self.engine.draining, now);
        if !self.sessions.should_skip_backlog(now) {
            self.run_backlog(now);
        }
        hold::release(self, now);
        tiering::resume(self, now);
        self.serve_requests(now);
        self.resume_yielded_scripts(now);
        transaction::shipping::proxy::poll(self, now);
        self.update_write_stall(now);
        self.retry_memory_waiters(now);
        self.wake_parked(WakeOn::NextTurn, now);
        self.wake_parked(WakeOn::Shutdown, now);
        self.cut_final_snapshot(now);
        self.ongoing.free_offload_garbage();
        self.notify_auto_removals();
        if self.can_serve_blocked() {
            self.serve_ready_keys(now);
        }
        self.commit_and_flush(now, actions);
    }

    /// Commits the turn's writes, and flushes replies, messages and the replication stream.
    fn commit_and_flush(&mut self, now: TurnTime, actions: &mut CoreActions) {
        self.engine.publish_integrity();
        // An epoch is a round in which the cores agree on which transactions are synced everywhere.
        self.engine.advance_epoch(now);
        self.drain_local_messages(now);
        self.ongoing.has_run_since_commit = false;
        self.advance_sync_rounds();
        self.engine.commit(now, &mut actions.storage);
        let changes = self.engine.shard.change_counter.count();
        self.shared.change_counts(self.cores)[self.id.index()].publish(changes);
        // Updates the search indexes. True if a flush has dropped them.
        if self.engine.shard.index_at_turn_end() {
            self.publish_flushed_definitions();
        }
        self.engine.background_due |= self.engine.shard.take_link_request();
        self.metrics.timing.suspend();
        self.send_gated_responses(now);
        self.poll_pause(now);
        self.report_finished_kills(now);
        self.flush_monitor_lines();
        self.flush_notifications();
        // A response that waited for the commit may have let further commands run.
        self.engine.commit_before_output();
        moves::end_turn(self, now, actions);
        self.flush_marked_sessions(now, actions);
        self.end_turn_memory_accounting(now);
        self.poll_snapshot(now, actions);
        self.evict_clients(actions);
        journal::end_turn(&mut self.engine);
        actions.attach_replicas.append(&mut self.ongoing.sync_requests);
        self.engine.flush_replication_stream(&mut actions.replication_batches);
        actions.ack_waits.append(&mut self.ongoing.ack_waits);
        self.flush_cluster_broadcast(actions);
        self.flush_links(now, actions);
        tiering::end_turn(self, now, actions);
        self.refresh_node_state();
        actions.jobs.append(&mut self.ongoing.jobs);
        actions.reload_listeners |= std::mem::take(&mut self.reload_listeners);
        if !self.shutdown.is_empty() {
            actions.shutdown.append(&mut self.shutdown);
        }
    }

    /// Once one core has served a request, no other may reply `-LOADING`, not even an idle one.
    #[inline]
    fn check_end_of_loading(&mut self, now: TurnTime) {
        if !self.engine.is_node_loading() {
            return;
        }
        if !self.shared.loading.are_pools_loaded() {
            self.engine.shard.hold_access_clock(now.unix);
        } else if !self.shared.loading.is_loading() {
            hold::release(self, now);
            self.refresh_node_state();
        }
    }

    /// Refreshes the loading flag and loads a new configuration. So after changing the node's role,
    /// a thread knows that a core has seen it once that core has ended a turn.
    fn refresh_node_state(&mut self) {
        let is_loading = self.shared.loading.is_loading();
        if self.engine.is_node_loading
            && !is_loading
            && self.cluster().is_some()
            && !self.config.replica.is_primary()
        {
            self.close_shard_subscribers();
        }
        // The recovery of a flush may have replaced the definitions.
        if std::mem::replace(&mut self.engine.is_node_loading, is_loading)
            && self.shared.index_definitions.load().version()
                > self.engine.shard.catalog().version()
            && !is_loading
        {
            self.refresh_index_definitions(true);
        }
        if self.shared.config_version() != self.config_version {
            self.reload_config();
        }
    }

    /// Enables or disables receiving long strings directly from the sockets.
    pub fn set_socket_io(&mut self, socket_io: Option<Box<dyn SocketIo>>) {
        self.socket_io = socket_io;
    }

    /// A fingerprint for `CLUSTERSCAN` cursors, which differs between nodes and between restarts.
    /// It is odd.
    #[must_use]
    pub fn node_scan_fingerprint(&self) -> u64 {
        self.hash_key(b"a mark of places").hashed.hash.raw() >> 40 | 1
    }

    /// The handler of a command, if it is a node command.
    pub(crate) fn handler_of(&self, row: &CommandRow) -> Option<NodeHandler> {
        self.handlers[usize::from(row.index)]
    }

    /// Takes back a sent output buffer for reuse.
    pub fn recycle_buffer(&mut self, buffer: Vec<u8>) {
        self.sessions.recycle_buffer(buffer);
    }

    /// Whether the core needs another turn immediately.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.has_local_work() || self.peers.links.active().any(|link| !link.outbox.is_empty())
    }

    /// Whether it has work besides messages for other cores.
    fn has_local_work(&self) -> bool {
        self.ongoing.has_run_since_commit
            || !self.sessions.backlog.is_empty()
            || !self.peers.unserved_messages.is_empty()
            || self.has_local_messages()
            || self.has_sliced_command()
            || tiering::has_work(self)
            || !self.ongoing.offload_garbage.is_empty()
            || self.ongoing.offloads.may_start
            || !self.ongoing.scripts.yielded.is_empty()
            || self.ongoing.proxies.has_work(&self.sessions)
            || self.ongoing.keyspace_events.has_due()
            || self.ongoing.tracking.has_lost_slots()
            || self.can_serve_blocked()
            || self.engine.background_due
            || sync_round::has_work(&self.engine)
            || self.engine.draining && !self.engine.are_transactions_stable()
    }

    /// Whether a long command continues with another slice of its work in the next turn.
    #[must_use]
    pub fn has_sliced_command(&self) -> bool {
        self.ongoing.parked.has(WakeOn::NextTurn)
    }

    /// Whether replies are held back to be sent with later ones.
    #[must_use]
    pub fn has_lingering_replies(&self) -> bool {
        !self.sessions.lingering.is_empty()
    }

    /// The earliest deadline of a waiting client, in monotonic microseconds. The core needs a turn
    /// then.
    #[must_use]
    pub fn next_deadline_us(&self) -> Option<u64> {
        let ongoing = &self.ongoing;
        let timers = [
            ongoing.blocked_clients.next_deadline_us(),
            ongoing.delayed_replies.next_deadline_us(),
            ongoing.pause.next_deadline_us(),
            self.engine.stall_deadline_us(),
            self.hold.retry_us,
            self.idle.deadline_us(self.engine.shard.log_position()),
            self.sessions.lingering.front().map(|(_, until_us)| *until_us),
            self.sessions.moves.poll_us,
            ongoing.memory_retry_us,
        ];
        let first_us = timers.iter().fold(u64::MAX, |first, us| first.min(us.unwrap_or(u64::MAX)));
        (first_us < u64::MAX).then_some(first_us)
    }

    /// Background work is due: the runtime may send [`CoreEvent::Background`].
    #[must_use]
    pub fn background_due(&self) -> bool {
        self.engine.background_due
    }

    /// After [`CoreEvent::Drain`]: whether all received requests were served and their replies
    /// sent.
    #[must_use]
    pub fn is_drained(&self) -> bool {
        self.engine.draining
            && self.sessions.backlog.is_empty()
            && !self.hold.has_waiters()
            && self.sessions.moves.is_idle()
            && self.peers.is_idle()
            && self.ongoing.is_idle()
            && self.engine.publication_gates.is_empty()
            && self.engine.has_finished_transactions()
            && self.sessions.all.connections().all(|session| {
                session.close_state == CloseState::Closed || session.replies.is_idle()
            })
    }

    /// The core's ID.
    #[must_use]
    pub fn id(&self) -> CoreId {
        self.id
    }

    /// How many cores the node has.
    pub(crate) fn cores(&self) -> u16 {
        self.cores
    }

    /// Its shard.
    #[must_use]
    pub fn shard(&self) -> &Shard {
        &self.engine.shard
    }

    /// Its shard, for node commands.
    pub fn shard_mut(&mut self) -> &mut Shard {
        &mut self.engine.shard
    }

    /// The state that all cores share.
    #[must_use]
    pub fn shared(&self) -> &Arc<SharedState> {
        &self.shared
    }

    /// The configuration as this core last saw it.
    #[must_use]
    pub fn config(&self) -> &Arc<Config> {
        &self.config
    }

    /// Its counters.
    #[must_use]
    pub fn stats(&self) -> &CoreStats {
        &self.metrics.stats
    }

    /// Its counters, mutably.
    pub fn stats_mut(&mut self) -> &mut CoreStats {
        &mut self.metrics.stats
    }

    /// Its client sessions, except the one whose command is executing and those that were killed
    /// and are about to close.
    pub fn sessions(&self) -> impl Iterator<Item = &Session> {
        let sessions = self.sessions.all.connections();
        sessions.filter(|session| {
            !session.is_internal()
                && !matches!(session.close_state, CloseState::Immediate | CloseState::Closed)
        })
    }

    /// Its log of slow or large commands.
    #[must_use]
    pub fn command_log(&self, kind: CommandLogKind) -> &CommandLog {
        &self.metrics.command_logs[kind as usize]
    }

    /// Its log of slow or large commands, mutably.
    pub fn command_log_mut(&mut self, kind: CommandLogKind) -> &mut CommandLog {
        &mut self.metrics.command_logs[kind as usize]
    }

    /// How many connections are open.
    #[must_use]
    pub fn open_connections(&self) -> usize {
        self.sessions.open_count
    }

    /// Loads a newly published configuration.
    pub fn reload_config(&mut self) {
        let before = self.config.clone();
        (self.config_version, self.config) = self.shared.config();
        self.engine.configure(&self.config);
        if !Arc::ptr_eq(&before.acl, &self.config.acl) {
            users::review_sessions(self, &before.acl);
        }
        let primary = &self.config.replica.primary;
        if !primary.is_empty() && *primary != before.replica.primary {
            self.unblock_all_on_demotion();
            if self.engine.gate.replicas.is_on() {
                // The new primary may lack the data that these replies expose.
                self.drop_undurable_replies();
            }
        }
        self.metrics.timing.configure(&self.config, self.metrics.hot_keys.is_on());
        for kind in CommandLogKind::ALL {
            self.metrics.command_logs[kind as usize].trim(kind.len_max(&self.config));
        }
        if self.config.cluster.is_failover_group() {
            self.close_source_sessions();
        }
        if before.is_import_mode && !self.config.is_import_mode {
            self.sessions
                .all
                .connections_mut()
                .for_each(|session| session.set_import_source(false));
        }
        let string_len_max = usize::try_from(self.config.proto_max_bulk_len).unwrap_or(usize::MAX);
        self.engine.shard.set_string_len_max(string_len_max);
        self.metrics.stats.track_latency(self.config.latency_tracking);
        self.update_served_slots();
        self.update_active_expiry();
        self.engine.shard.set_packed_limits(self.config.packed_limits());
        self.engine.shard.set_hll_sparse_bytes_max(self.config.hll_sparse_max_bytes as usize);
        self.engine.update_memory_budget();
        self.update_client_limit();
        self.ongoing.keyspace_events.notify_flags = self.config.notify_flags();
        self.update_change_filter();
        self.engine.refresh_replication_stream();
        if self.config.replica.primary.is_empty() {
            self.refresh_replica_gate();
        }
        self.trim_tracking_table();
        self.sessions.output_limit = ReplyLimit::new(&self.config, &self.shared.host);
        self.reload_listeners = true;
    }

    /// Lets a finished command update its session. Returns false if the session is gone.
    pub(crate) fn update_session(
        &mut self,
        conn: ConnId,
        change: impl FnOnce(&mut Self, &mut Session),
    ) -> bool {
        let Some(mut session) = self.sessions.take(conn) else { return false };
        change(self, &mut session);
        self.sessions.put_back(session);
        true
    }

    /// Whether this core owns a key.
    #[must_use]
    pub fn owns_key(&self, key: &[u8]) -> bool {
        self.colocation.shard_of_key(key) == self.id
    }

    /// The core that owns the keys of a slot.
    pub(crate) fn core_of_slot(&self, slot: SlotId) -> CoreId {
        self.colocation.shard_of_slot(slot)
    }

    fn owning_core(&self, key: &KeyRef<'_>) -> CoreId {
        self.colocation.shard_of(key.bytes, key.hashed.slot)
    }

    #[inline]
    fn hash_key<'a>(&self, bytes: &'a [u8]) -> KeyRef<'a> {
        KeyRef { bytes, hashed: eagle_shard::shard::hash_key(self.hash_seed, bytes) }
    }

    fn run_background_work(&mut self, units: u32, idle: bool, now: TurnTime) {
        // Only a snapshot continues while loading, during shutdown or after a storage failure.
        // Until all shards have loaded, recovery may still roll something back.
        if self.engine.recovery != RecoveryPhase::Open
            || !self.shared.loading.are_pools_loaded()
            || self.engine.draining
            || self.engine.gate.has_failed()
            || self.engine.storage.is_disk_full
        {
            self.engine.shard.continue_snapshot(units as usize);
            self.engine.background_due = false;
            return;
        }
        self.engine.protect_locked_keys();
        self.engine.refresh_headroom();
        let before = (self.engine.shard.stats.expired, self.engine.shard.stats.evicted);
        self.metrics.timing.suspend();
        if self.config.latency_threshold_ms > 0 {
            self.metrics.timing.start_batch(1);
        }
        let budget = WorkBudget { records: units as usize, is_idle: idle };
        let progress = self.engine.run_removals(|shard| shard.run_background(now.unix, budget));
        let event = match (
            self.engine.shard.stats.expired > before.0,
            self.engine.shard.stats.evicted > before.1,
        ) {
            (true, _) => LatencyEvent::ExpireCycle,
            (_, true) => LatencyEvent::EvictionCycle,
            _ => LatencyEvent::Background,
        };
        if let Some(ns) = self.metrics.timing.take_sample(0) {
            self.engine.record_latency(event, ns / 1000, now);
        }
        self.metrics.timing.suspend();
        self.engine.background_due = progress.has_more_work;
        self.engine.log_scrub_damage();
    }
}
