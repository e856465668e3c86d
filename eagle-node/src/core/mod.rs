//! A core is all the state of one pinned thread: its shard, its client sessions, and its requests
//! to and from other cores. It is a pure state machine that takes events and returns actions (see
//! [`event`]).
//!
//! ```text
//!  Received ─▶ decode a batch ─▶ prefetch ─▶ dispatch each ─┬─ own shard ──────▶ Shard::execute ─▶ Replies
//!  (connection)                  (batch)     (dispatch)     ├─ another shard ──▶ request to its core (rpc)
//!                                                           └─ several shards ─▶ fan-out, or coordinator (transaction)
//!  Message ─▶ requests: prefetch, execute, respond when durable; responses: fill the reply slot (rpc)
//!  end of turn ─▶ commit; send durable responses and replies; one message per core
//! ```
//!
//! Invariants:
//! - A core never blocks. Work that cannot proceed is parked in a table until a later event resumes
//!   it.
//! - The commands of one connection on one shard take effect in order. Replies are sent in request
//!   order.
//! - No reply is sent before the data that it exposes is durable ([`durability`]).
//! - At most `credit` requests of ordinary commands are in flight between two cores, so buffers are
//!   bounded.
//! - A connection executes at most its quota per turn ([`connection::fairness`]).

pub mod admission;
pub mod blocked;
pub mod call;
pub mod cluster;
pub mod connection;
pub mod dispatch;
pub mod durability;
pub mod event;
pub mod jobs;
pub mod lending;
pub mod locks;
pub(crate) mod memory_limit;
pub mod metrics;
pub mod notify;
pub mod offload;
pub mod ongoing;
pub mod replication;
pub mod rpc;
mod search;
#[cfg(test)]
mod tests;
pub mod transaction;

use std::sync::Arc;

use eagle_pmem::{PoolError, SlotMap};
use eagle_resp::{Args, OwnedArgs, Requests};
use eagle_shard::{
    Budget,
    call::Key,
    shard::{Shard, ShardConfig},
    spec::Spec,
};

use self::{
    blocked::{
        pause::{Paused, Purpose},
        table::Until,
        unblock::Unblocked,
    },
    call::NodeRun,
    cluster::redirect::SlotView,
    connection::{
        Ending, Halt, Session, line, output_limit::OutputLimit, socket_io::SocketIo,
        table::Sessions,
    },
    durability::Durability,
    event::{Actions, End, Event},
    metrics::{CoreMetrics, latency_events},
    ongoing::Ongoing,
    rpc::link::Peers,
};
use crate::{
    acl,
    config::Config,
    core::{
        connection::table::session_in,
        dispatch::context::DecodedRequest,
        durability::{commit_gate::CommitMode, recovery::Recovery},
        metrics::{
            call_times::CallTimes,
            latency_events::LatencyEvents,
            slowlog::{CommandLog, Kind},
            stats::CoreStats,
            timing::{Stopwatch, TimingSamples},
        },
    },
    origin::{ConnId, CoreId, Now},
    shared::{Shared, together::Together},
    table::{Row, names::Names},
};

/// Commands decoded, prefetched and executed together: enough to overlap cache misses, few enough
/// to stay in L1.
pub(crate) const BATCH: usize = 32;
/// Reading from a connection pauses at this much pending input, unless it is a single incomplete
/// request.
pub(crate) const PENDING_MAX: usize = 1 << 20;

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
    pub credit: u32,
    /// Maximum request bytes per message to another core: [`rpc::outbox::MESSAGE_BYTES_MAX`], or
    /// less in tests.
    pub message_bytes_max: usize,
    /// The seed for random choices (`RANDOMKEY`).
    pub seed: u64,
    /// The clock for detecting slow commands.
    pub watch: Stopwatch,
    /// The clock for command statistics.
    pub call_clock: Stopwatch,
    /// The clock that makes scripts yield, in nanoseconds.
    pub script_clock: fn() -> u64,
    /// The handlers of node commands, indexed by command table row ([`crate::command::runs`]).
    pub runs: &'static [Option<NodeRun>],
}

/// The state of one core: its components, and the code that connects them.
pub struct Core {
    id: CoreId,
    runs: &'static [Option<NodeRun>],
    cores: u16,
    shared: Arc<Shared>,
    config: Arc<Config>,
    config_version: u64,
    shard: Shard,
    hash_seed: u64,
    slot_map: SlotMap,
    together: Together,
    sessions: Sessions,
    peers: Peers,
    ongoing: Ongoing,
    durability: Durability,
    metrics: CoreMetrics,
    /// The slots that the node serves, in cluster mode.
    slots: Option<Box<SlotView>>,
    /// Commands renamed by the configuration.
    names: Option<Names>,
    rng: fastrand::Rng,
    /// Expired keys are not removed, because another server decides when they expire.
    keeps_expired: bool,
    /// Whether active expiry is enabled. A pause suspends it regardless.
    active_expiry: bool,
    /// Periodic work is disabled (`DEBUG PAUSE-CRON`).
    is_cron_paused: bool,
    draining: bool,
    /// Another core's thread is running this turn ([`lending`]).
    is_lent: bool,
    background_due: bool,
    /// Buffers that are reused for each batch.
    requests: Requests,
    planned: Vec<DecodedRequest>,
    scratch: Vec<u8>,
    socket_io: Option<Box<dyn SocketIo>>,
    listen: bool,
    shutdown: Option<End>,
}

impl Core {
    /// A core with an empty shard, without a pool.
    ///
    /// # Errors
    /// The shard's memory cannot be allocated.
    pub fn new(config: &CoreConfig, shared: Arc<Shared>) -> Result<Self, PoolError> {
        Ok(Self::with_shard(config, shared, Shard::new(config.shard.clone())?))
    }

    /// A core with the given shard, which must have been built from `config.shard`.
    #[must_use]
    pub fn with_shard(config: &CoreConfig, shared: Arc<Shared>, mut shard: Shard) -> Self {
        let _position = shard.position();
        if shard.loading().is_none() {
            shared.loading.core_ends(config.id, 0, shared.started_unix_ms);
        }
        let (version, settings) = shared.config();
        shard.set_eviction(settings.eviction());
        shard.defer_snapshot_recall();
        shard.set_scrub_rate(u64::from(settings.scrub_mb_per_second) << 20);
        let mut stats = CoreStats::default();
        stats.track_latency(settings.latency_tracking);
        let samples = TimingSamples::new(config.watch, &settings);
        let mut core = Self {
            id: config.id,
            runs: config.runs,
            cores: config.cores,
            config_version: version,
            hash_seed: shard.config().seed,
            slot_map: shard.config().slot_map,
            together: Together::new(&settings.together, shard.config().slot_map, config.cores),
            sessions: Sessions::new(OutputLimit::new(&settings, &shared.host)),
            peers: Peers::new(
                config.cores,
                config.credit,
                config.message_bytes_max,
                &shared.command_memory.responses,
            ),
            ongoing: Ongoing::new(config.script_clock),
            durability: Durability::new(
                config.commit,
                &shard,
                settings.sync(),
                shared.loading.is_on(),
            ),
            metrics: CoreMetrics::new(stats, samples, CallTimes::new(config.call_clock)),
            names: Names::new(&settings.renamed)
                .unwrap_or_else(|error| unreachable!("checked when it was read: {error:?}")),
            slots: None,
            rng: fastrand::Rng::with_seed(config.seed),
            keeps_expired: settings.keeps_expired(),
            active_expiry: true,
            is_cron_paused: false,
            draining: false,
            is_lent: false,
            background_due: false,
            requests: Requests::default(),
            planned: Vec::new(),
            scratch: Vec::new(),
            socket_io: None,
            listen: false,
            shutdown: None,
            shard,
            shared,
            config: settings,
        };
        core.join_cluster();
        core.set_sweeps();
        core.limit_clients();
        core.follow_libraries();
        core.follow_definitions(true);
        core.ongoing.keyspace_events.notices = core.config.notices();
        core.select_changes();
        core.look_for_replicas();
        core
    }

    /// Handles an event and appends the resulting `actions`. [`Self::end_turn`] appends more.
    pub fn step(&mut self, event: Event<'_>, now: Now, actions: &mut Actions) {
        if !matches!(event, Event::Received { .. } | Event::Filled { .. } | Event::Message { .. }) {
            self.metrics.samples.rest();
        }
        self.shard.steady_time(now.unix, self.shared.steady_time(now));
        match event {
            Event::Received { conn, bytes } => self.received(conn, bytes, now),
            Event::Filled { conn, buffer, bytes } => self.filled(conn, buffer, bytes, now),
            Event::Message { from, message } => self.message(from, message, now),
            Event::Sent { conn, bytes } => self.sent(conn, bytes, now),
            Event::Accepted { conn, peer, fd } => self.accepted(conn, peer, fd, now),
            Event::EndOfStream { conn } => self.end_of_stream(conn),
            Event::Gone { conn } => self.gone(conn),
            Event::Stored { what, result } => self.stored(what, result, now),
            Event::Checkpointed { result } => self.checkpointed(result, now),
            Event::Read { bytes } => self.was_read(bytes, now),
            Event::Load { records } => self.load(records, now, actions),
            Event::Tick => self.tick(now, actions),
            Event::Background { units, idle } => self.background(units, idle, now),
            Event::Done { fan_out, result } => self.end_job(fan_out, result, now),
            Event::PauseWrites(purpose, true) => self.pause(purpose, Paused::Writes, u64::MAX, now),
            Event::PauseWrites(purpose, false) => {
                self.unpause(purpose, now);
                if purpose == Purpose::End {
                    self.reply_to_shutdowns(false);
                }
            }
            Event::Drain => {
                self.draining = true;
                self.reply_to_shutdowns(true);
                self.give_up_paused();
                self.end_waits(u64::MAX);
                self.end_pauses(true, now);
                self.end_delays(true, now);
            }
        }
    }

    /// Ends a turn: executes the backlog, commits, and sends the replies that are durable.
    pub fn end_turn(&mut self, now: Now, actions: &mut Actions) {
        if self.is_awaited() {
            self.follow_node();
            self.follow_cluster(now);
        }
        self.look_for_copies();
        self.end_pauses(self.draining, now);
        self.end_delays(self.draining, now);
        self.end_waits(if self.draining { u64::MAX } else { now.mono_us });
        if !self.passes_over(now) {
            self.run_backlog(now);
        }
        self.serve_requests(now);
        self.go_on_with_paused(now);
        self.tend_space(now);
        self.retry_for_memory(now);
        self.wake(Until::NextTurn, now);
        self.free_remains();
        self.pass_losses_on();
        if self.may_serve() {
            self.serve_ready(now);
        }
        self.close_turn(now, actions);
    }

    /// Commits the turn's writes, and flushes replies, messages and the replication stream.
    fn close_turn(&mut self, now: Now, actions: &mut Actions) {
        self.advance_epoch(now);
        self.settle(now);
        self.commit(now, actions);
        if self.shard.end_indexing() {
            self.publish_flushed_definitions();
        }
        self.metrics.samples.rest();
        self.send_gated_responses(now);
        self.tend_pause(now);
        self.report_finished_kills(now);
        self.hand_out_lines();
        self.hand_out_events();
        self.look_after_sessions(now, actions);
        self.end_of_turn_memory(now);
        self.tend_snapshot(now, actions);
        self.evict_clients(actions);
        self.hand_out_stream(actions);
        actions.acks.append(&mut self.ongoing.acks);
        self.hand_out_broadcast(actions);
        self.flush_links(now, actions);
        self.follow_node();
        actions.jobs.append(&mut self.ongoing.jobs);
        actions.listen |= std::mem::take(&mut self.listen);
        actions.shutdown = self.shutdown.take().or(actions.shutdown);
    }

    /// Refreshes the loading flag and loads a new configuration. So after changing the node's role,
    /// a thread knows that a core has seen it once that core has ended a turn.
    fn follow_node(&mut self) {
        self.durability.node_loads = self.shared.loading.is_on();
        if self.shared.config_version() != self.config_version {
            self.reload_config();
        }
    }

    /// Moves a connection's sendable replies into an empty buffer. Returns false if there are none,
    /// or if an earlier send is still in flight.
    pub fn take_output(&mut self, conn: ConnId, into: &mut Vec<u8>) -> bool {
        let reached = self.durability.gate.reached();
        let spare = &mut self.sessions.spare;
        let Some(session) = session_in(&mut self.sessions.all, conn) else {
            return false;
        };
        let taken = session.replies.take(reached, into);
        if taken {
            session.bytes_out += into.len() as u64;
            self.metrics.stats.bytes_out += into.len() as u64;
            self.metrics.stats.writes += 1;
        } else if let Some(buffer) = session.replies.reclaim() {
            connection::table::keep(spare, buffer);
        }
        taken
    }

    /// A tag for slot scan cursors, which differs between nodes and between restarts.
    #[must_use]
    pub fn scan_mark(&self) -> u64 {
        self.key(b"a mark of places").hashed.hash.raw() >> 40 | 1
    }

    /// The handler of a row, if it is a node command.
    pub(crate) fn run_of(&self, row: &Row) -> Option<NodeRun> {
        self.runs[usize::from(row.index)]
    }

    /// Takes back a sent output buffer for reuse.
    pub fn give_buffer(&mut self, buffer: Vec<u8>) {
        self.sessions.keep(buffer);
    }

    /// Whether the core needs another turn immediately.
    #[must_use]
    pub fn has_work(&self) -> bool {
        self.has_own_work() || self.peers.links.iter().any(|link| !link.outbox.is_empty())
    }

    /// Whether it has work besides messages for other cores.
    fn has_own_work(&self) -> bool {
        !self.sessions.backlog.is_empty()
            || !self.peers.unserved.is_empty()
            || !self.ongoing.finished.is_empty()
            || self.is_slicing()
            || !self.ongoing.remains.is_empty()
            || self.ongoing.offloads.may_start
            || !self.ongoing.scripts.paused.is_empty()
            || self.ongoing.keyspace_events.are_waiting()
            || self.ongoing.tracked.has_lost()
            || self.may_serve()
            || !self.peers.links[self.id.index()].outbox.is_empty()
            || self.background_due
            || self.draining && !self.is_stable()
    }

    /// Whether a command continues with another slice in the next turn.
    #[must_use]
    pub fn is_slicing(&self) -> bool {
        self.ongoing.parked.has(Until::NextTurn)
    }

    /// Whether replies are lingering, so that the core needs a turn within `cron::LINGER_US`.
    #[must_use]
    pub fn lingers(&self) -> bool {
        !self.sessions.lingering.is_empty()
    }

    /// The earliest deadline of a waiting client, in monotonic microseconds. The core needs a turn
    /// then.
    #[must_use]
    pub fn due_us(&self) -> Option<u64> {
        let ongoing = &self.ongoing;
        let timers = [ongoing.blocked.due_us(), ongoing.delayed.due_us(), ongoing.space.due_us()];
        timers.into_iter().flatten().chain(ongoing.memory_retry_us).min()
    }

    /// Background work is due: the runtime may send `Event::Background`.
    #[must_use]
    pub fn background_due(&self) -> bool {
        self.background_due
    }

    /// After `Event::Drain`: whether all received requests were served and their replies sent.
    #[must_use]
    pub fn drained(&self) -> bool {
        self.draining
            && self.sessions.backlog.is_empty()
            && self.peers.are_quiet()
            && self.ongoing.are_quiet()
            && self
                .sessions
                .all
                .iter()
                .flatten()
                .all(|session| session.ending == Ending::Closed || session.replies.is_quiet())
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
        &self.shard
    }

    /// Its shard, for node commands.
    pub fn shard_mut(&mut self) -> &mut Shard {
        &mut self.shard
    }

    /// The state that all cores share.
    #[must_use]
    pub fn shared(&self) -> &Arc<Shared> {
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
        let sessions = self.sessions.all.iter().flatten().map(|session| &**session);
        sessions.filter(|session| {
            !session.is_of_node() && !matches!(session.ending, Ending::Now | Ending::Closed)
        })
    }

    /// How long the core busy-polls before it sleeps, in microseconds.
    #[must_use]
    pub fn spin_us(&self) -> u64 {
        u64::from(self.config.spin_us)
    }

    /// Whether `maxclients` is reached.
    #[must_use]
    pub fn is_full(&self) -> bool {
        self.shared.clients() >= self.config.maxclients as usize
    }

    /// Counts a client that was refused before it had a session.
    pub fn turn_away(&mut self) {
        self.metrics.stats.connections += 1;
        self.metrics.stats.rejected += 1;
    }

    /// Its log of slow or large commands.
    #[must_use]
    pub fn command_log(&self, kind: Kind) -> &CommandLog {
        &self.metrics.logs[kind as usize]
    }

    /// Its log of slow or large commands, mutably.
    pub fn command_log_mut(&mut self, kind: Kind) -> &mut CommandLog {
        &mut self.metrics.logs[kind as usize]
    }

    /// The latency events of this core.
    #[must_use]
    pub fn latency_events(&self) -> &LatencyEvents {
        &self.metrics.latency_events
    }

    /// The latency events of this core, mutably.
    pub fn latency_events_mut(&mut self) -> &mut LatencyEvents {
        &mut self.metrics.latency_events
    }

    /// How many connections are open.
    #[must_use]
    pub fn open_connections(&self) -> usize {
        self.sessions.open
    }

    /// Loads a newly published configuration.
    pub fn reload_config(&mut self) {
        let before = self.config.clone();
        (self.config_version, self.config) = self.shared.config();
        let have_users_changed = !Arc::ptr_eq(&before.acl, &self.config.acl);
        self.ongoing.blocked.follow_users(self.config_version as u32, have_users_changed);
        if have_users_changed {
            self.follow_users();
        }
        let followed = &self.config.replica.of;
        if !followed.is_empty() && *followed != before.replica.of {
            self.end_all_waits();
            if self.durability.gate.copies.is_on() {
                // The new primary may lack the data that these replies expose.
                self.drop_gated();
            }
        }
        self.metrics.samples.configure(&self.config, self.metrics.hot_keys.is_on());
        for kind in Kind::ALL {
            self.metrics.logs[kind as usize].trim(kind.len_max(&self.config));
        }
        if before.is_importing && !self.config.is_importing {
            self.sessions.all.iter_mut().flatten().for_each(|session| session.import(false));
        }
        let string_len_max = usize::try_from(self.config.proto_max_bulk_len).unwrap_or(usize::MAX);
        self.shard.set_string_len_max(string_len_max);
        self.shard.set_scrub_rate(u64::from(self.config.scrub_mb_per_second) << 20);
        self.shard.set_eviction(self.config.eviction());
        self.durability.sync = self.config.sync();
        self.metrics.stats.track_latency(self.config.latency_tracking);
        self.measure_memory();
        self.judge_cluster();
        self.set_sweeps();
        self.shard.set_packed(self.config.packed());
        self.shard.set_sparse_bytes_max(self.config.hll_sparse_max_bytes as usize);
        self.limit_clients();
        self.ongoing.keyspace_events.notices = self.config.notices();
        self.select_changes();
        self.look_for_replicas();
        if self.config.replica.of.is_empty() {
            self.look_for_copies();
        }
        self.limit_copies();
        self.sessions.output_limit = OutputLimit::new(&self.config, &self.shared.host);
        self.listen = true;
    }

    /// Updates each session's user, and closes sessions whose user was deleted. A session that
    /// deleted its own user gets its reply first.
    fn follow_users(&mut self) {
        let acl = self.config.acl.clone();
        let mut gone: Vec<(ConnId, bool)> = Vec::new();
        for session in self.sessions.all.iter_mut().flatten() {
            if !session.follow(&acl) || !session.may_listen() {
                let is_at_work = session.halt == Halt::Barrier && !session.may_time_out();
                gone.push((session.conn, is_at_work));
            }
        }
        for (conn, after_replies) in gone {
            self.kill(conn, after_replies);
        }
    }

    /// Counts a denied command or login.
    pub fn count_denied(&mut self, denied: acl::log::Reason) {
        self.metrics.stats.denied[denied as usize] += 1;
    }

    /// Counts a denied command or login, and records it in the ACL log.
    pub fn note_denied(
        &mut self,
        session: &Session,
        spec: &Spec,
        denied: acl::log::Reason,
        what: [&[u8]; 2],
        now: Now,
    ) {
        self.count_denied(denied);
        let [object, user] = what;
        let (id, at_ms) = (self.shared.next_denial(), now.unix.0);
        let entry = acl::log::Entry {
            count: 1,
            reason: denied,
            context: session.context(),
            object: object.to_vec(),
            user: user.to_vec(),
            client: line::line(session, spec, now).trim_end().into(),
            id,
            created_ms: at_ms,
            updated_ms: at_ms,
        };
        let len_max = usize::try_from(self.config.acllog_max_len).unwrap_or(usize::MAX);
        self.metrics.denials.note(entry, len_max);
    }

    /// The ACL log of this core.
    pub fn denials_mut(&mut self) -> &mut acl::log::AclLog {
        &mut self.metrics.denials
    }

    /// Shuts the node down once all received requests are served, or aborts the shutdown.
    pub fn shut_down(&mut self, how: End) {
        self.shutdown = Some(how);
    }

    /// Closes a connection, either after its replies are sent or immediately, dropping unsent
    /// replies.
    pub fn kill(&mut self, conn: ConnId, after_replies: bool) {
        if let Some(session) = self.sessions.get_mut(conn) {
            match session.ending {
                Ending::Closed => return,
                _ if !after_replies => session.ending = Ending::Now,
                _ => session.close_after_replies(),
            }
            let waits = session.may_time_out();
            self.sessions.list(conn);
            if waits {
                // Unblock the client.
                self.end_wait(conn, Unblocked::Gone);
            }
        }
    }

    /// Lets a finished command update its session. Returns false if the session is gone.
    pub(crate) fn change_session(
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
    pub fn owns(&self, key: &[u8]) -> bool {
        self.owner(&self.key(key)) == self.id
    }

    fn owner(&self, key: &Key<'_>) -> CoreId {
        self.together.shard_of(key.bytes, key.hashed.slot)
    }

    fn key<'a>(&self, bytes: &'a [u8]) -> Key<'a> {
        Key { bytes, hashed: eagle_shard::shard::hash_key(self.hash_seed, bytes) }
    }

    fn background(&mut self, units: u32, idle: bool, now: Now) {
        // No background work while loading, during shutdown or after a storage failure. Until all
        // pools are open, recovery may still roll something back.
        if self.durability.recovery != Recovery::Open
            || !self.shared.loading.has_pools()
            || self.draining
            || self.durability.gate.failed()
            || self.durability.storage.starves
        {
            self.background_due = false;
            return;
        }
        self.guard_locked();
        self.look_for_room();
        let before = (self.shard.stats.expired, self.shard.stats.evicted);
        self.begin_interval();
        // A later command in the AOF may extend a TTL that has expired by this clock.
        let sweeps = self.shard.sweeps;
        self.shard.sweeps &= !self.node_loads();
        let progress =
            self.shard.background(now.unix, Budget { records: units as usize, is_idle: idle });
        self.shard.sweeps = sweeps;
        let event = match (self.shard.stats.expired > before.0, self.shard.stats.evicted > before.1)
        {
            (true, _) => latency_events::Event::ExpireCycle,
            (_, true) => latency_events::Event::EvictionCycle,
            _ => latency_events::Event::Background,
        };
        self.end_interval(event, now);
        self.background_due = progress.more;
        let (durability, mut parts) = self.durability(now);
        durability.tell_damage(&mut parts);
    }

    /// Copies the arguments of a command that resumes later.
    fn own(args: Args<'_>) -> OwnedArgs {
        let mut owned = OwnedArgs::default();
        for argument in args.iter() {
            owned.push(argument);
        }
        owned
    }
}
