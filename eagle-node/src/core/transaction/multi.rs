//! `MULTI` and `EXEC`: the requests that a client sends between them take effect atomically.
//!
//! ```text
//!  MULTI ─▶ requests are queued ─▶ EXEC ─▶ lock the keys ─▶ run one request after the other ─▶ unlock
//!                                           └─ a watched key has changed: nothing runs
//! ```
//!
//! The keys stay locked on all shards until every request has its reply. So no other client sees a
//! partial transaction, and it runs to completion even if its client disconnects. Its requests run
//! like any others, except that they bypass the locks and never block. If a shard cannot write,
//! nothing runs.
//!
//! The shards commit the writes together ([`crate::core::transaction::commit`]): after a crash,
//! either all are present or none. The reply is sent once they are durable on all shards.
//!
//! Replies and errors match those of Redis 7.2.
//!
//! A *fan-out* is the state of a command that awaits other cores or a background job. A *direct
//! transaction* holds the other cores that it needs and calls their shards itself, instead of
//! locking keys by messages. An *atomic group* is a run of log records that recovery applies as a
//! whole. A *durable position* is how far the log must be written, synced or replicated before a
//! reply is sent.

pub(crate) mod direct;
mod session;
pub(super) mod shipped;
pub(crate) mod stream_batch;
pub(crate) mod stream_parts;

use eagle_resp::{Args, Decoder, OwnedArgs, Protocol, Reply, encode_into};
use eagle_shard::{
    call::{DbId, UnixMs},
    command::{DEL, args::database},
    memory::admission::WriteRefusal,
    slot::SlotId,
    spec::{ChannelArgs, CommandFlags, CommandGroup, CommandSpec, DatabaseAccess},
};

use crate::{
    core::{
        Core,
        blocked::pause_state::may_replicate,
        call::NodeHandler,
        connection::{CloseState, Session, StopReason, replies::MuteMode, state::UserState},
        dispatch::{
            context::DispatchFlow,
            paths::{TransactionPath, choose_path},
        },
        hold::direct::later,
        locks::LockedKeys,
        metrics::{call_times::CallTimer, errors::EXEC_ABORTED},
        moves::steering,
        order,
        rpc::merge::encode_error,
        transaction::{
            coordinator::{TransactionState, TransactionWork, flush, linked},
            fan_out::{FanOut, FanOutKind},
            key_analysis::KeyScope,
            oversized,
            plan::{
                TransactionKind, TransactionNeeds, TransactionPlan,
                builder::{LinkUse, PlanBuilder},
            },
            script_cache::ScriptSource,
            shipping,
        },
        users,
    },
    engine::{durability::commit_gate::DurablePosition, request::RequestMeta},
    origin::{ConnId, TurnTime},
    shared::holds::pin_count::PinGuard,
    table::CommandRow,
};

/// The stage of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd)]
enum ExecStage {
    /// Requests are being queued for `EXEC`.
    #[default]
    Queueing,
    /// Its keys are being locked.
    Locking,
    /// Its requests are running.
    Running,
    /// All requests have started, and some have no reply yet.
    Finishing,
    /// All shards are preparing the transaction's writes.
    Preparing,
}

/// The transaction of a session.
#[derive(Debug, Default)]
pub(crate) struct MultiState {
    stage: ExecStage,
    /// The queued requests, encoded in RESP.
    requests: Vec<u8>,
    /// How many of those bytes have been executed.
    consumed: usize,
    /// Those that a batch of the stream has yet to send to their shards.
    parts: stream_parts::PartList,
    decoder: Decoder,
    /// What they touch.
    pub(super) contents: PlanBuilder,
    /// The database of the last valid `SELECT` among them.
    selected_db: Option<DbId>,
    /// The slots of their shard channels.
    channel_slots: Vec<SlotId>,
    /// One of them marks a place among a subscriber's messages, and has not waited for those yet.
    follows_publications: bool,
    /// How many of them publish. A script counts twice, because it may do so several times.
    publishers: usize,
    /// A request was refused, so `EXEC` runs nothing.
    is_dirty: bool,
    /// The transaction that the client was queueing when this one began to wait for earlier writes.
    interrupted: Option<Box<MultiState>>,
    /// One of its commands that writes nothing, but is paused with the writes (`PUBLISH`).
    replicating_command: Option<&'static CommandSpec>,
    /// Why `maxmemory` would have refused it at `EXEC`. That decides for all its scripts.
    memory_error: Option<WriteRefusal>,
    /// Its ID if it has changed the libraries, which are stored after its commit.
    pub(super) pending_libraries: Option<eagle_pmem::TransactionId>,
    /// Its locks while it runs.
    locks: Option<LockedKeys>,
    /// The client sent `ASKING` before it.
    is_asking: bool,
    /// When it started running, if it has.
    transaction_time: Option<UnixMs>,
    /// What `TIME` has replied to it, in microseconds.
    time_reply: Option<u64>,
    /// Measures `EXEC`, starting when the keys are locked.
    timer: Option<CallTimer>,
    /// The server was a primary when it started running.
    started_on_primary: bool,
    /// At that time there were too few replicas for its scripts to write.
    write_refusal: Option<&'static str>,
    /// The next reply is suppressed (`CLIENT REPLY SKIP`).
    skips_next_reply: bool,
    /// Its `EXEC`, if `MONITOR` must show that at the end.
    exec_for_monitor: OwnedArgs,
    /// The `MONITOR` lines of this run, and of the previous run, which was restarted before it
    /// changed anything.
    monitor_lines: usize,
    monitor_lines_before: usize,
}

impl MultiState {
    /// A transaction without requests.
    fn new(kind: TransactionKind, scope: KeyScope) -> Box<Self> {
        let mut transaction = Box::<Self>::default();
        (transaction.contents.kind, transaction.contents.scope) = (kind, scope);
        transaction
    }

    /// A transaction of a single script or node command, which may use the keys within `scope`.
    fn for_single_command(
        spec: &'static CommandSpec,
        args: Args<'_>,
        (scope, writes): (KeyScope, bool),
    ) -> Box<Self> {
        let is_script = spec.group == CommandGroup::Scripting;
        let mut transaction = Self::new(
            if is_script { TransactionKind::Script } else { TransactionKind::Command },
            scope,
        );
        transaction.push(spec, args, !writes);
        transaction
    }

    /// The same for one that has started without locks.
    pub(super) fn for_started_command(
        spec: &'static CommandSpec,
        args: Args<'_>,
        access: (KeyScope, bool),
    ) -> Box<Self> {
        let mut transaction = Self::for_single_command(spec, args, access);
        (transaction.stage, transaction.consumed) =
            (ExecStage::Finishing, transaction.requests.len());
        transaction
    }

    /// Adds a request.
    fn push(&mut self, spec: &'static CommandSpec, args: Args<'_>, never_writes: bool) {
        encode_into(&mut self.requests, args);
        self.contents.add(spec, args, never_writes);
    }

    /// Its plan, with the keys that its session watches.
    fn plan(&self, home: &Core, session: &Session) -> TransactionPlan {
        self.contents.build(
            home,
            self.requests.len(),
            session.watched_keys.names().filter(|_| self.is_exec()),
        )
    }

    /// The locks that it needs once it has started, and so has checked the watched keys.
    fn remaining_locks(&self, home: &Core) -> LockedKeys {
        self.contents
            .build(home, 0, std::iter::empty())
            .locks(home, self.contents.keys.as_args().iter())
    }

    /// Whether a client's `EXEC` runs it.
    pub(crate) fn is_exec(&self) -> bool {
        self.contents.kind == TransactionKind::Exec
    }

    fn is_stream_batch(&self) -> bool {
        self.contents.kind == TransactionKind::StreamBatch
    }

    /// Starts running the requests.
    fn start_running(&mut self, core: &Core) {
        self.stage = ExecStage::Running;
        self.started_on_primary = core.config.replica.is_primary();
        // A transaction that is certain to write was already admitted as a whole by `EXEC`.
        self.write_refusal =
            core.engine.primary_refusal().filter(|_| !self.contents.is_certain_write());
    }

    /// Whether `MONITOR` should show the next line. It does not repeat the lines from before a
    /// restart.
    pub(crate) fn should_show_next(&mut self) -> bool {
        let is_running = self.contents.is_single_command() || self.stage == ExecStage::Running;
        self.monitor_lines += usize::from(is_running);
        !is_running || self.monitor_lines > self.monitor_lines_before
    }

    /// Its memory, in bytes.
    pub(crate) fn memory(&self) -> usize {
        let others = self.interrupted.as_ref().map_or(0, |queued| queued.memory());
        size_of::<Self>() + self.requests.capacity() + self.contents.memory() + others
    }
}

impl Core {
    /// Queues a request for `EXEC`.
    pub(crate) fn queue_request(
        &mut self,
        session: &mut Session,
        spec: &'static CommandSpec,
        args: Args<'_>,
    ) -> DispatchFlow {
        let never_writes = self.is_script_without_writes(spec, args);
        if let Some(transaction) = &mut session.transaction {
            transaction.push(spec, args, never_writes);
            if let (CommandGroup::Connection, DatabaseAccess::Named([at])) =
                (spec.group, spec.databases)
                && let Ok(db) = database(&args[*at], self.config.databases)
            {
                transaction.selected_db = Some(db);
            }
            if spec.group == CommandGroup::PubSub {
                let channels = spec.shard_channels.iter().flat_map(|range| range.indices(args));
                transaction.channel_slots.extend(channels.map(|at| SlotId::of(&args[at])));
            }
            transaction.publishers += usize::from(spec.channels == ChannelArgs::One)
                + 2 * usize::from(spec.group == CommandGroup::Scripting);
            transaction.follows_publications |= spec.allowed_when_subscribed;
            if linked::announce(self, spec, args) {
                transaction.contents.needs |= TransactionNeeds::NEW_LINK;
            }
            transaction.replicating_command =
                transaction.replicating_command.or(may_replicate(spec).then_some(spec));
        }
        session.reply(|reply| reply.simple("QUEUED"))
    }

    /// Drops the queued requests and the watched keys.
    pub(crate) fn discard_transaction(&mut self, session: &mut Session) {
        session.transaction = None;
        self.unwatch_all(session);
    }

    /// `EXEC`: starts the queued requests.
    #[inline(never)]
    pub(crate) fn execute_transaction(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
        now: TurnTime,
    ) -> DispatchFlow {
        if session.is_subscriber()
            && (session.transaction.as_mut())
                .is_some_and(|it| std::mem::take(&mut it.follows_publications))
            && self.waits_for_publications(session)
        {
            return DispatchFlow::Wait;
        }
        session.transaction.iter_mut().for_each(|it| it.contents.cover_links(&self.engine.shard));
        let Some(transaction) = &session.transaction else {
            return session.reply_error("ERR EXEC without MULTI");
        };
        let plan = transaction.plan(self, session);
        let path = choose_path(self, session, &plan);
        let target = if let TransactionPath::Shipped(core) = path { Some(core) } else { None };
        if target.is_some_and(|target| shipping::must_wait(self, session, target, now)) {
            return DispatchFlow::Wait;
        }
        let transaction = session.transaction.as_ref().expect("a commit leaves it there");
        if target.is_none() && session.replies.has_pending() {
            // A transaction ends when no reply is pending. A reply that is pending now may depend
            // on another transaction that needs this one's keys, which would deadlock.
            session.stop_reason = StopReason::AwaitsReplies;
            return DispatchFlow::Wait;
        }
        if let Some(spec) = transaction.contents.write_command.or(transaction.replicating_command)
            && self.waits_for_pause(session, spec)
        {
            return DispatchFlow::Wait;
        }
        if target.is_none() && order::waits_for_local_writes(self, session, now)
            || steering::observe_transaction(self, session, &plan, now)
        {
            return DispatchFlow::Wait;
        }
        let mut transaction = session.transaction.take().expect("checked above");
        if transaction.is_dirty {
            self.unwatch_all(session);
            let line = "EXECABORT Transaction discarded because of previous errors.";
            return session.reply_error(line);
        }
        if transaction.contents.may_allocate() {
            transaction.memory_error = self.engine.admit_write(0, session.options.source).err();
        }
        let needs_memory = transaction.contents.any_flags.contains(CommandFlags::DENYOOM);
        let state_error = self
            .server_state_error_for(transaction.contents.flags())
            .or_else(|| oversized::error_for_exec(self, &transaction.requests))
            .filter(|_| !session.is_internal());
        if let Some(line) = state_error
            .or(transaction.memory_error.filter(|_| needs_memory).map(WriteRefusal::line))
        {
            self.unwatch_all(session);
            return session.reply_error([EXEC_ABORTED, line].concat());
        }
        match target {
            Some(_) => shipped::send(self, session, (row, &transaction), &plan, now),
            None => direct::start_exec(self, session, (row, transaction), (&plan, path), now),
        }
    }

    /// Runs a script or a node command as its own transaction. `writes` is false if it has declared
    /// that it writes nothing.
    pub(crate) fn run_as_transaction(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
        args: Args<'_>,
        (scope, writes): (KeyScope, bool),
        now: TurnTime,
    ) -> DispatchFlow {
        let mut transaction = MultiState::for_single_command(row.spec, args, (scope, writes));
        // The scope of a script covers the links that its keys have now.
        if row.spec.group == CommandGroup::Scripting
            && !self.engine.shard.may_have_links(transaction.contents.keys.as_args().iter())
        {
            transaction.contents.link_use = LinkUse::Follows;
        }
        if let Some(spec) = transaction.contents.write_command
            && self.waits_for_pause(session, spec)
        {
            return DispatchFlow::Wait;
        }
        self.lock_single_command(session, row, transaction, now);
        DispatchFlow::Restart
    }

    /// Locks the keys of a local transaction that has to wait. They were free when it began.
    pub(super) fn lock_local_transaction(
        &mut self,
        session: &mut Session,
        mut transaction: Box<MultiState>,
    ) {
        let mut locks = transaction.remaining_locks(self);
        if locks.shards.is_empty() {
            // The unlock finishes it.
            locks.shards.push((self.id, OwnedArgs::default()));
        }
        locks.grant((self.id, session.conn), 0, &mut self.engine);
        if locks.meta.spec.writes() {
            self.engine.coordinate(session.conn);
        }
        if self.ongoing.flushing_client == Some(session.conn) {
            // The request of its flush is queued already.
            self.enlist_shard(self.id, session.conn);
        }
        session.client_replies().begin_parts(locks.meta.spec.writes());
        transaction.locks = Some(locks);
        session.transaction = Some(transaction);
    }

    /// Restarts a script that has changed nothing, with all keys locked.
    pub(crate) fn restart_with_all_locks(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
        now: TurnTime,
    ) {
        let Some(mut transaction) = session.transaction.take() else { return };
        let locks = transaction.locks.take();
        locks.iter().for_each(|locks| self.release_locks(locks, session.conn));
        (transaction.consumed, transaction.decoder, transaction.contents.scope) =
            (0, Decoder::new(), KeyScope::All);
        transaction.monitor_lines_before = std::mem::take(&mut transaction.monitor_lines);
        self.lock_single_command(session, row, transaction, now);
    }

    /// Starts locking the keys of a script or a node command.
    fn lock_single_command(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
        mut transaction: Box<MultiState>,
        now: TurnTime,
    ) {
        let mut library_pin = None;
        if let Some(NodeHandler::Script { source, is_read_only }) = self.handler_of(row)
            && source == ScriptSource::Function
        {
            library_pin = self.shared.library_guards.try_pin(self.id);
            if library_pin.is_none() {
                // The function that replaces it may write, and use any key.
                let contents = &mut transaction.contents;
                contents.scope = KeyScope::All;
                contents.write_command = contents.write_command.or((!is_read_only).then_some(DEL));
            }
        }
        let plan = transaction.plan(self, session);
        self.lock_keys(session, (row, transaction), (&plan, library_pin), now);
    }

    /// Starts locking the keys of a transaction.
    fn lock_keys(
        &mut self,
        session: &mut Session,
        (row, mut transaction): (&'static CommandRow, Box<MultiState>),
        (plan, library_pin): (&TransactionPlan, Option<PinGuard>),
        now: TurnTime,
    ) -> DispatchFlow {
        let keys = transaction.contents.keys.as_args();
        let mut locks = plan.locks(self, keys.iter().chain(session.watched_keys.names()));
        locks.library_pin = library_pin;
        locks.library_change = plan
            .needs(TransactionNeeds::LIBRARIES)
            .then(|| self.shared.library_guards.announce_change(self.id));
        self.metrics.stats.all_shards_locks += u64::from(
            plan.scope() == KeyScope::All && self.cores > 1 && !transaction.is_stream_batch(),
        );
        self.check_slot_when_locked(&mut locks, keys, session.slot_check);
        if locks.shards.is_empty() {
            // It must still be started by a message, because the session is in use now.
            locks.shards.push((self.id, OwnedArgs::default()));
        }
        let state = TransactionState::new(locks, plan.writes(), TransactionWork::SessionRequests);
        transaction.stage = ExecStage::Locking;
        session.replies.begin_parts(plan.writes());
        session.transaction = Some(transaction);
        // From now on its last command is `EXEC`, which waits for locks.
        session.activity.last_command = Some(row.spec);
        let meta = RequestMeta::plain(row.spec, session.db, session.protocol);
        let context =
            RequestMeta { source: session.options.source, ..meta }.with_args(Args::EMPTY, now);
        let fan_out =
            self.begin_fan_out(session, &context, FanOutKind::Coordinated(state), 0, true);
        self.advance_transaction(fan_out, now);
        DispatchFlow::Stop
    }

    /// Passes the acquired locks to the session, and runs its requests.
    pub(super) fn begin_session_requests(
        &mut self,
        index: u32,
        mut locks: LockedKeys,
        now: TurnTime,
    ) {
        let fan_out = self.ongoing.fan_outs.remove(index as usize);
        locks.library_pin = None;
        let (conn, is_open) = (fan_out.conn, self.sessions.is_open(fan_out.conn));
        let lease_error = locks.meta.spec.writes().then(|| self.recheck_lease(conn, now)).flatten();
        let Some(mut session) = self.sessions.take(conn) else {
            return self.release_locks(&locks, conn);
        };
        let mut reply = Vec::new();
        let is_exec = session.transaction.as_ref().is_none_or(|multi| multi.is_exec());
        let error_reply = take_start_error(&mut locks, &session).or(lease_error);
        if error_reply.is_none() {
            // A script that restarts reads newer data, so it needs the present permissions.
            users::review_after_transaction(&mut session, &self.config);
        }
        let is_aborted = locks.is_watch_dirty && is_exec || fan_out.failure.is_some() || !is_open;
        // `ASK` is only sent once the replicas know that the keys are gone.
        let replicated = if locks.is_redirect { self.batch_with_deletions() } else { 0 };
        let timer = is_exec.then(|| self.metrics.call_times.start());
        session.transaction.iter_mut().for_each(|transaction| transaction.timer = timer);
        match &mut session.transaction {
            Some(transaction) if !is_aborted && error_reply.is_none() => {
                if is_exec {
                    Reply::new(&mut reply, Protocol::Resp2).array(transaction.contents.count);
                } else {
                    session.replies.restore_mute_of(fan_out.reply_slot);
                }
                transaction.start_running(self);
                transaction.locks = Some(locks);
            }
            multi => {
                let is_batch = multi.as_ref().is_some_and(|it| it.is_stream_batch());
                if error_reply.is_some() && !is_exec && !is_batch {
                    // It would have been counted when it restarted.
                    self.metrics.stats.count_call(crate::table::row(fan_out.meta.spec));
                }
                let is_wrapped = is_exec && !locks.is_redirect;
                reply = abort_reply(error_reply, is_wrapped, session.protocol);
                if is_batch {
                    session.close_after_error();
                }
                session.replies.end_parts(None);
                remove_multi_state(self, &mut session, now);
                self.release_locks(&locks, conn);
            }
        }
        let position = (replicated > 0).then(|| DurablePosition::replica_batch(replicated));
        session.replies.fill_slot(fan_out.reply_slot, &reply, position);
        session.replies.count_errors(&mut self.metrics.stats);
        session.stop_reason = StopReason::None;
        if is_exec {
            self.unwatch_all(&mut session);
        }
        if session.is_executing_exec_queue() {
            self.run_transaction(&mut session, now);
        } else {
            self.sessions.continue_session(&mut session);
        }
        let unsent = session.unsent_bytes();
        self.sessions.put_back(session);
        self.enforce_client_memory_limit(conn, unsent);
    }

    /// Runs as many of a transaction's requests as possible now.
    pub(crate) fn run_transaction(&mut self, session: &mut Session, now: TurnTime) {
        let Some(transaction) = &mut session.transaction else { return };
        let (mut requests, consumed) =
            (std::mem::take(&mut transaction.requests), transaction.consumed);
        std::mem::swap(&mut session.decoder, &mut transaction.decoder);
        let opened_group = self.engine.continue_atomic_group(session.conn);
        let next = stream_parts::forward(self, session, (&requests, consumed), now);
        let mut progress = self.run_requests(session, &mut requests[..next.end], next.start, now);
        progress.has_more |= progress.consumed == next.end && session.is_runnable();
        if opened_group {
            let is_finished = progress.consumed == requests.len()
                && session.script.is_none()
                && !session.replies.has_pending();
            self.end_atomic_group(session.conn, is_finished, now);
        }
        let Some(transaction) = &mut session.transaction else {
            unreachable!("a transaction is only removed at its end")
        };
        std::mem::swap(&mut session.decoder, &mut transaction.decoder);
        (transaction.requests, transaction.consumed) = (requests, progress.consumed);
        if transaction.consumed == transaction.requests.len() {
            transaction.stage = ExecStage::Finishing;
            self.commit_if_complete(session, now);
        } else {
            self.sessions.add_to_backlog_if(session, progress.has_more);
        }
    }

    /// Commits a transaction if all its requests have replies.
    pub(crate) fn commit_if_complete(&mut self, session: &mut Session, now: TurnTime) {
        let is_pending = session.script.is_some() || session.replies.has_pending();
        let Some(transaction) = &mut session.transaction else { return };
        if transaction.is_exec() {
            oversized::report(self, session.conn, || oversized::of_exec(&transaction.requests));
        }
        // A direct or local transaction is ended by its caller.
        if transaction.stage != ExecStage::Finishing
            || is_pending
            || transaction.locks.is_none()
            || self.hold.in_transaction()
        {
            return;
        }
        transaction.stage = ExecStage::Preparing;
        let locks = transaction.locks.take().expect("it has run");
        self.commit_session(session, locks, now);
    }

    /// Finishes a transaction once all shards have prepared its writes, or some have failed.
    pub(super) fn finish_session_requests(&mut self, fan_out: &FanOut, now: TurnTime) {
        if fan_out.failure.is_some() {
            self.kill_client(fan_out.conn, false);
        }
        self.update_session(fan_out.conn, |core, session| {
            core.send_transaction_reply(session, None, now);
        });
    }

    /// Sends the reply of a transaction whose keys are unlocked, once this position is durable.
    pub(super) fn send_transaction_reply(
        &mut self,
        session: &mut Session,
        durable_position: Option<DurablePosition>,
        now: TurnTime,
    ) {
        let Some(transaction) = &mut session.transaction else { return };
        let writes = transaction.contents.write_command.is_some();
        // One that has begun on a replica has written nothing.
        let may_have_written = writes && transaction.started_on_primary;
        let is_open = session.close_state != CloseState::Closed && !session.is_internal();
        if may_have_written && is_open && self.is_demoted() {
            session.close_state = CloseState::Immediate;
            self.sessions.mark_for_flush(session.conn);
        }
        // Its end enters the replication stream in this turn.
        let level = self.engine.durability_level(session.options.durability);
        let end = if writes { self.engine.gate.replicas.require_position(level) } else { None };
        if let Some(prepared) = durable_position {
            session.order.local_writes_end = prepared.position;
        }
        session.replies.end_parts(later(durable_position, end));
        session.replies.count_errors(&mut self.metrics.stats);
        remove_multi_state(self, session, now);
        session.clear_caching_flag(None);
        self.end_subscription_changes(session);
        self.sessions.continue_session(session);
    }

    /// Resumes or ends a transaction after a reply has arrived, which may be its last.
    pub(crate) fn resume_transaction(&mut self, conn: ConnId, now: TurnTime) {
        self.update_session(conn, |core, session| {
            if session.script.is_some() {
                core.resume_script(session, false, now);
            }
            core.commit_if_complete(session, now);
        });
    }

    /// Whether a closed connection is still needed: its transaction must run to completion, or
    /// `CLIENT KILL` waits for its writes.
    #[must_use]
    pub fn needs_connection(&self, conn: ConnId) -> bool {
        self.sessions.get(conn).is_some_and(Session::is_in_transaction)
            || self.peers.pending_kills.iter().any(|kill| kill.writers.contains(&conn))
    }

    /// Unlocks the keys of a transaction that cannot continue because its client has disconnected.
    pub(crate) fn abandon_transaction(&mut self, session: &mut Session) {
        flush::abandon(self, session.conn);
        if let Some(locks) = session.transaction.take().and_then(|transaction| transaction.locks) {
            self.release_locks(&locks, session.conn);
        }
    }
}

/// The reply to a transaction that does not run. Only `EXEC` wraps the error, as in Redis.
fn abort_reply(error: Option<Vec<u8>>, is_wrapped: bool, protocol: Protocol) -> Vec<u8> {
    let mut reply = Vec::new();
    match error {
        Some(line) if is_wrapped => reply = [b"-", EXEC_ABORTED.as_bytes(), &line[1..]].concat(),
        Some(line) => reply = line,
        None => Reply::new(&mut reply, protocol).null_array(),
    }
    reply
}

/// The error, if any, that refuses the whole transaction once it has its locks.
fn take_start_error(locks: &mut LockedKeys, session: &Session) -> Option<Vec<u8>> {
    // A script that restarts has released its locks, and would see the writes since then.
    if session.access.user_state == UserState::Closing {
        return Some(encode_error("NOPERM The user has changed, so this client must reconnect"));
    }
    let prevents_exec = locks.is_redirect
        || locks.is_refused_as_busy
        || session.transaction.as_ref().is_some_and(|it| it.contents.is_certain_write());
    locks.error_reply.take().filter(|_| prevents_exec)
}

/// Removes a session's transaction, applies a changed ACL, and shows its `EXEC` to `MONITOR`.
fn remove_multi_state(core: &mut Core, session: &mut Session, now: TurnTime) {
    users::review_after_transaction(session, &core.config);
    let metrics = &mut core.metrics;
    let mut ended = session.transaction.take();
    session.transaction = ended.as_mut().and_then(|ended| ended.interrupted.take());
    if let Some(timer) = ended.as_ref().and_then(|transaction| transaction.timer) {
        metrics.record_elapsed(crate::table::row(crate::table::spec_by_name("exec")), Some(timer));
    }
    if ended.as_ref().is_some_and(|transaction| transaction.skips_next_reply) {
        session.replies.mute(MuteMode::Next);
    }
    let shown = ended.map(|transaction| transaction.exec_for_monitor).unwrap_or_default();
    if !shown.as_args().is_empty() && metrics.monitor.has_monitors() {
        metrics.monitor.feed(session, crate::table::spec_by_name("exec"), shown.as_args(), now);
    }
}
