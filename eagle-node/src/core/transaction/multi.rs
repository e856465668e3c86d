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

use eagle_resp::{Args, Decoder, OwnedArgs, Protocol, Reply, encode_into};
use eagle_shard::{
    call::UnixMs,
    command::DEL,
    memory::write_size::{SpaceClass, WriteSize},
    shard::Shard,
    slot::SlotId,
    spec::{
        CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec, MultiKeyPlan,
        ReplEffect,
    },
};

use crate::{
    core::{
        Core,
        blocked::pause_state::may_replicate,
        call::NodeHandler,
        connection::{CloseState, Session, StopReason, replies::MuteMode},
        dispatch::context::DispatchFlow,
        locks::LockedKeys,
        metrics::{call_times::CallTimer, errors::EXEC_ABORTED},
        moves::steering,
        order,
        transaction::{
            coordinator::{TransactionState, TransactionWork, linked},
            fan_out::{FanOut, FanOutKind},
            key_analysis::{KeyScope, runs_in_one_step},
            script_cache::ScriptSource,
            shipping,
        },
    },
    engine::{durability::commit_gate::DurablePosition, request::RequestMeta},
    origin::{ConnId, CoreId, TurnTime},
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
    decoder: Decoder,
    count: usize,
    /// A request was refused, so `EXEC` runs nothing.
    is_dirty: bool,
    /// The transaction is a single command. The client gets its reply without an array.
    is_single_command: bool,
    /// It is a batch of the primary's stream, whose replies have no array either.
    is_stream_batch: bool,
    /// The keys of its requests.
    keys: OwnedArgs,
    /// The estimated write for each key, by its index in `keys`.
    write_estimates: Vec<(usize, WriteSize)>,
    /// The estimated writes that may go to any shard: those of scripts, and to linked keys.
    any_shard_write_estimate: WriteSize,
    /// Whether a request may touch any key.
    locks_all: bool,
    /// A request may follow the links of its keys, if they have any.
    follows_links: bool,
    /// Such a request may also add data to the linked keys.
    grows_linked_keys: bool,
    /// A request restores a value, which may have links.
    has_payload: bool,
    /// A request has announced a link between shards, so it locks its keys twice.
    has_announced_link: bool,
    /// A request needs the client's session or several steps, so it cannot be shipped.
    needs_client_core: bool,
    /// A request cannot finish by direct calls on held cores alone.
    may_need_locks: bool,
    /// A request loads or deletes functions.
    changes_libraries: bool,
    /// The transaction that the client was queueing when this one began to wait for earlier writes.
    interrupted: Option<Box<MultiState>>,
    /// Unless it locks all keys, it locks the shard that owns this hash tag slot.
    hash_tag_slot: Option<SlotId>,
    /// One of its commands that writes. `DEL` stands in for a script that may write.
    write_command: Option<&'static CommandSpec>,
    /// One of its commands that writes nothing, but is paused with the writes (`PUBLISH`).
    replicating_command: Option<&'static CommandSpec>,
    /// A request is certain to write, unlike a script that only may.
    is_certain_write: bool,
    /// `maxmemory` may refuse one of its requests.
    needs_memory: bool,
    /// Why `maxmemory` would have refused it at `EXEC`. That decides for all its scripts.
    memory_error: Option<&'static str>,
    /// Its locks while it runs.
    locks: Option<LockedKeys>,
    /// The reply slot and the start of the reply, which is withheld until all shards have prepared.
    withheld_reply: Option<(u32, Vec<u8>)>,
    /// The client sent `ASKING` before it.
    is_asking: bool,
    /// The flags that at least one request lacks.
    missing_flags: CommandFlags,
    /// When it started running, if it has.
    transaction_time: Option<UnixMs>,
    /// Measures `EXEC`, starting when the keys are locked.
    timer: Option<CallTimer>,
    /// The server was a primary when it started running.
    started_on_primary: bool,
    /// At that time there were too few replicas for its scripts to write.
    lacks_replicas: bool,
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
    /// A transaction of a single script or node command, which may use the keys within `scope`.
    fn for_single_command(
        spec: &'static CommandSpec,
        args: Args<'_>,
        (scope, writes): (KeyScope, bool),
    ) -> Box<Self> {
        let hash_tag_slot = if let KeyScope::HashTag(slot) = scope { Some(slot) } else { None };
        let mut transaction =
            Box::new(Self { is_single_command: true, hash_tag_slot, ..Self::default() });
        transaction.push(spec, args);
        transaction.locks_all |= scope == KeyScope::All;
        transaction.write_command = transaction.write_command.filter(|_| writes);
        transaction
    }

    /// Adds a request.
    fn push(&mut self, spec: &'static CommandSpec, args: Args<'_>) {
        encode_into(&mut self.requests, args);
        self.record(spec, args);
    }

    /// Whether a client's `EXEC` runs it.
    fn is_exec(&self) -> bool {
        !self.is_single_command && !self.is_stream_batch
    }

    /// Records what a request locks and writes.
    fn record(&mut self, spec: &'static CommandSpec, args: Args<'_>) {
        self.count += 1;
        let mut keys = spec.key_indices(args).peekable();
        let uses_any_key = matches!(spec.run, CommandRunner::Shard(_))
            && spec.route != CommandRoute::Local
            && keys.peek().is_none();
        // A script within `MULTI` may use any key.
        let is_script = spec.group == CommandGroup::Scripting;
        self.locks_all |= uses_any_key
            || is_script && !self.is_single_command
            || spec.changes_links() && !self.is_single_command
            || self.has_payload && spec.links.is_some() && spec.group != CommandGroup::Generic
            || spec.key_pattern_option(args).is_some();
        self.follows_links |= spec.follows_links(args);
        self.grows_linked_keys |=
            spec.follows_links(args) && spec.flags.contains(CommandFlags::DENYOOM);
        self.has_payload |= matches!(spec.repl_effect, ReplEffect::RestorePayload);
        self.needs_client_core |= !runs_in_one_step(spec);
        self.may_need_locks |= !runs_in_one_step(spec)
            || matches!(spec.route, CommandRoute::Keys(MultiKeyPlan::Move) | CommandRoute::Local);
        let first = self.keys.as_args().len();
        keys.for_each(|index| self.keys.push(&args[index]));
        let may_write = spec.writes() || is_script && !spec.flags.contains(CommandFlags::READONLY);
        if may_write && spec.keys.is_empty() {
            self.any_shard_write_estimate.add(WriteSize::short(SpaceClass::Removes));
        } else if may_write && is_script {
            self.any_shard_write_estimate.add(WriteSize::for_script(args));
        } else if may_write {
            self.write_estimates.extend((first..).zip(WriteSize::by_key(spec, args)));
        }
        self.is_certain_write |= spec.writes();
        self.changes_libraries |= is_script && spec.writes();
        self.missing_flags |= !spec.flags;
        self.write_command =
            self.write_command.or(may_write.then_some(if is_script { DEL } else { spec }));
        self.needs_memory |= spec.flags.contains(CommandFlags::DENYOOM);
    }

    /// Makes it lock all keys if one of its own may have links.
    fn cover_links(&mut self, shard: &Shard) {
        if self.follows_links
            && (self.locks_all || shard.may_have_links(self.keys.as_args().iter()))
        {
            (self.locks_all, self.needs_client_core, self.may_need_locks) = (true, true, true);
            if self.grows_linked_keys {
                self.any_shard_write_estimate.add(WriteSize::short(SpaceClass::Grows));
            }
        }
    }

    /// Whether it must exchange the locks that it has just got for locks on all keys.
    pub(super) fn needs_new_locks(&mut self, shard: &Shard) -> bool {
        let had_all = self.locks_all;
        self.cover_links(shard);
        std::mem::take(&mut self.has_announced_link) || self.locks_all != had_all
    }

    /// Starts running the requests.
    fn start_running(&mut self, core: &Core) {
        self.stage = ExecStage::Running;
        self.started_on_primary = core.config.replica.is_primary();
        // A transaction that is certain to write was already admitted as a whole by `EXEC`.
        self.lacks_replicas = !self.is_certain_write && core.engine.lacks_replicas();
    }

    /// The flags that all its requests share, plus `WRITE` if any of them writes.
    fn flags(&self) -> CommandFlags {
        let writes =
            if self.is_certain_write { CommandFlags::WRITE } else { CommandFlags::empty() };
        (!self.missing_flags - CommandFlags::WRITE) | writes
    }

    /// The keys that its scripts may use.
    pub(crate) fn key_scope(&self) -> KeyScope {
        if self.locks_all {
            KeyScope::All
        } else {
            self.hash_tag_slot.map_or(KeyScope::Declared, KeyScope::HashTag)
        }
    }

    /// Whether `MONITOR` should show the next line. It does not repeat the lines from before a
    /// restart.
    pub(crate) fn should_show_next(&mut self) -> bool {
        let is_running = self.is_single_command || self.stage == ExecStage::Running;
        self.monitor_lines += usize::from(is_running);
        !is_running || self.monitor_lines > self.monitor_lines_before
    }

    /// Its memory, in bytes.
    pub(crate) fn memory(&self) -> usize {
        let written = self.write_estimates.capacity() * size_of::<(usize, WriteSize)>();
        let others = written + self.interrupted.as_ref().map_or(0, |queued| queued.memory());
        size_of::<Self>() + self.requests.capacity() + self.keys.memory_bytes() + others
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
            let writes = transaction.write_command;
            transaction.push(spec, args);
            transaction.has_announced_link |= linked::announce(self, spec, args);
            transaction.write_command =
                if never_writes { writes } else { transaction.write_command };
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

    /// `EXEC` with too many arguments: nothing runs, as in Redis.
    pub(crate) fn reject_exec_arity(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
    ) -> DispatchFlow {
        self.discard_transaction(session);
        let reason = format!("wrong number of arguments for '{}' command", row.spec.name);
        session.reply_error([EXEC_ABORTED, &reason].concat())
    }

    /// `EXEC`: locks the keys, then runs the queued requests.
    pub(crate) fn execute_transaction(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
        now: TurnTime,
    ) -> DispatchFlow {
        session.transaction.iter_mut().for_each(|multi| multi.cover_links(&self.engine.shard));
        let target = shipped::choose_target(self, session, now);
        if target.is_some_and(|target| shipping::must_wait(self, session, target, now)) {
            return DispatchFlow::Wait;
        }
        let Some(transaction) = &session.transaction else {
            return session.reply_error("ERR EXEC without MULTI");
        };
        if target.is_none() && session.replies.has_pending() {
            // A transaction ends when no reply is pending. A reply that is pending now may depend
            // on another transaction that needs this one's keys, which would deadlock.
            session.stop_reason = StopReason::AwaitsReplies;
            return DispatchFlow::Wait;
        }
        let keys = transaction.keys.as_args().iter();
        let reach =
            steering::reach_of_transaction(self, (transaction.key_scope(), false), keys, now);
        if let Some(spec) = transaction.write_command.or(transaction.replicating_command)
            && self.waits_for_pause(session, spec)
        {
            return DispatchFlow::Wait;
        }
        if target.is_none() && order::waits_for_local_writes(self, session, now)
            || reach.is_some_and(|reach| steering::observe(self, session, reach, now))
        {
            return DispatchFlow::Wait;
        }
        let mut transaction = session.transaction.take().expect("checked above");
        if transaction.is_dirty {
            self.unwatch_all(session);
            let line = "EXECABORT Transaction discarded because of previous errors.";
            return session.reply_error(line);
        }
        let may_allocate = transaction.needs_memory
            || transaction.any_shard_write_estimate.class == SpaceClass::Grows;
        let admitted =
            if may_allocate { self.engine.admit_write(0, session.options.source) } else { Ok(()) };
        transaction.memory_error = admitted.err();
        let state_error =
            self.server_state_error_for(transaction.flags()).filter(|_| !session.is_internal());
        if let Some(line) =
            state_error.or(transaction.memory_error.filter(|_| transaction.needs_memory))
        {
            self.unwatch_all(session);
            return session.reply_error([EXEC_ABORTED, line].concat());
        }
        match target {
            Some(target) => shipped::send(self, session, (row, &transaction), target, now),
            None => direct::start_exec(self, session, row, transaction, now),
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
        transaction.follows_links = row.spec.group == CommandGroup::Scripting
            && !self.engine.shard.may_have_links(transaction.keys.as_args().iter());
        if let Some(spec) = transaction.write_command
            && self.waits_for_pause(session, spec)
        {
            return DispatchFlow::Wait;
        }
        self.lock_keys(session, row, transaction, now);
        DispatchFlow::Restart
    }

    /// Locks the keys of a script that started on this core without locks, while they were free.
    pub(crate) fn lock_running_script(&mut self, session: &mut Session, scope: KeyScope) {
        let script = session.script.as_ref().expect("it is running");
        let (args, writes) = (script.command.as_args(), !script.is_read_only);
        let mut transaction =
            MultiState::for_single_command(script.row.spec, args, (scope, writes));
        (transaction.stage, transaction.consumed) =
            (ExecStage::Finishing, transaction.requests.len());
        let mut locks = self.transaction_locks(&transaction, transaction.keys.as_args().iter());
        locks.space_error = self.engine.space_error(transaction.any_shard_write_estimate);
        if locks.shards.is_empty() {
            // The unlock releases the reserved space.
            locks.shards.push((self.id, OwnedArgs::default()));
        }
        locks.grant(0, &mut self.engine);
        if writes {
            self.engine.reserve_for_transaction(None);
            self.engine.begin_transaction(session.conn);
        }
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
        if let Some((request, reply)) = transaction.withheld_reply.take() {
            session.replies.fill_slot(request, &reply, None);
        }
        (transaction.consumed, transaction.decoder, transaction.locks_all) =
            (0, Decoder::new(), true);
        transaction.monitor_lines_before = std::mem::take(&mut transaction.monitor_lines);
        self.lock_keys(session, row, transaction, now);
    }

    /// The lock set of a transaction that uses these keys.
    fn transaction_locks<'k>(
        &self,
        transaction: &MultiState,
        keys: impl Iterator<Item = &'k [u8]>,
    ) -> LockedKeys {
        let spec = transaction.write_command.unwrap_or_else(|| crate::table::spec_by_name("exec"));
        match transaction.key_scope() {
            KeyScope::All => LockedKeys::all_keys(spec, self.cores),
            KeyScope::HashTag(slot) => {
                LockedKeys::whole_shards(spec, [self.colocation.shard_of_slot(slot)])
            }
            KeyScope::Declared => LockedKeys::new(spec, self.group_by_shard(keys)),
        }
    }

    /// Estimates what a transaction writes on these shards.
    fn estimate_transaction_writes(
        &self,
        transaction: &MultiState,
        shards: impl Iterator<Item = CoreId>,
    ) -> impl Iterator<Item = (CoreId, WriteSize)> {
        let is_needed = self.engine.needs_write_estimates() && transaction.write_command.is_some();
        let by_keys = transaction.write_estimates.iter().map(|&(key, size)| match self.cores {
            1 => (self.id, size),
            _ => (self.colocation.shard_of_key(&transaction.keys.as_args()[key]), size),
        });
        let on_each = Some(transaction.any_shard_write_estimate).filter(|size| size.bytes > 0);
        let all = by_keys.chain(shards.filter_map(move |core| Some(core).zip(on_each)));
        is_needed.then_some(all).into_iter().flatten()
    }

    /// Starts locking the keys of a transaction.
    fn lock_keys(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
        mut transaction: Box<MultiState>,
        now: TurnTime,
    ) -> DispatchFlow {
        let (guards, mut library_pin) = (&self.shared.library_guards, None);
        if transaction.write_command.is_none()
            && let Some(NodeHandler::Script { source, is_read_only: false }) = self.handler_of(row)
            && source == ScriptSource::Function
        {
            // A function that replaces it may write.
            library_pin = guards.try_pin();
            transaction.write_command = library_pin.is_none().then_some(DEL);
        }
        let watched = session.watched_keys.names().filter(|_| !transaction.is_single_command);
        let keys = transaction.keys.as_args();
        let mut locks = self.transaction_locks(&transaction, keys.iter().chain(watched));
        locks.library_pin = library_pin;
        locks.library_change = transaction.changes_libraries.then(|| guards.announce_change());
        let shards = locks.shards.iter().map(|(core, _)| *core);
        locks.write_estimates = self.estimate_transaction_writes(&transaction, shards).collect();
        self.metrics.stats.all_shards_locks += u64::from(transaction.locks_all && self.cores > 1);
        self.check_slot_when_locked(&mut locks, keys, session.slot_check);
        if locks.shards.is_empty() {
            // It must still be started by a message, because the session is in use now.
            locks.shards.push((self.id, OwnedArgs::default()));
        }
        let state = TransactionState::new(
            locks,
            transaction.write_command.is_some(),
            TransactionWork::SessionRequests,
        );
        transaction.stage = ExecStage::Locking;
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
        let Some(mut session) = self.sessions.take(conn) else {
            return self.release_locks(&locks, conn);
        };
        let mut reply = Vec::new();
        let is_exec = session.transaction.as_ref().is_none_or(|multi| multi.is_exec());
        let error_reply =
            locks.error_reply.take().filter(|_| error_prevents_exec(&locks, &session));
        let is_aborted = locks.is_watch_dirty && is_exec || fan_out.failure.is_some() || !is_open;
        // `ASK` is only sent once the replicas know that the keys are gone.
        let replicated = if locks.is_redirect { self.batch_with_deletions() } else { 0 };
        let timer = is_exec.then(|| self.metrics.call_times.start());
        session.transaction.iter_mut().for_each(|transaction| transaction.timer = timer);
        match &mut session.transaction {
            Some(transaction) if !is_aborted && error_reply.is_none() => {
                if is_exec {
                    Reply::new(&mut reply, Protocol::Resp2).array(transaction.count);
                }
                transaction.start_running(self);
                let is_local = locks.shards.iter().all(|(core, _)| *core == self.id);
                if !is_local && self.engine.transactions.has_transaction(conn) {
                    transaction.withheld_reply =
                        Some((fan_out.reply_slot, std::mem::take(&mut reply)));
                }
                transaction.locks = Some(locks);
            }
            multi => {
                if error_reply.is_some() && multi.as_ref().is_some_and(|it| it.is_single_command) {
                    // It would have been counted when it restarted.
                    self.metrics.stats.count_call(crate::table::row(fan_out.meta.spec));
                }
                match error_reply {
                    // Only an aborted `EXEC` wraps the error, as in Redis.
                    Some(line) if !is_exec || locks.is_redirect => reply = line,
                    Some(line) => reply = [b"-", EXEC_ABORTED.as_bytes(), &line[1..]].concat(),
                    None => Reply::new(&mut reply, session.protocol).null_array(),
                }
                if session.transaction.as_ref().is_some_and(|multi| multi.is_stream_batch) {
                    session.close_after_error();
                }
                remove_multi_state(self, &mut session, now);
                self.release_locks(&locks, conn);
            }
        }
        if session.transaction.as_ref().is_none_or(|multi| multi.withheld_reply.is_none()) {
            let position = (replicated > 0).then(|| DurablePosition::replica_batch(replicated));
            session.replies.fill_slot(fan_out.reply_slot, &reply, position);
            session.replies.count_errors(&mut self.metrics.stats);
        }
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
        let opened_group = self.engine.transactions.has_transaction(session.conn)
            && self.engine.begin_atomic_group();
        let progress = self.run_requests(session, &mut requests, consumed, now);
        if opened_group {
            let is_finished = progress.consumed == requests.len()
                && session.script.is_none()
                && session.replies.pending_count() == 0;
            self.end_atomic_group(session.conn, is_finished, now);
        }
        let Some(transaction) = &mut session.transaction else {
            unreachable!("a transaction is only removed at its end")
        };
        std::mem::swap(&mut session.decoder, &mut transaction.decoder);
        (transaction.requests, transaction.consumed) = (requests, progress.consumed);
        if transaction.consumed == transaction.requests.len() {
            transaction.stage = ExecStage::Finishing;
            self.end_transaction(session, now);
        } else {
            self.sessions.add_to_backlog_if(session, progress.has_more);
        }
    }

    /// Ends a transaction if all its requests have replies.
    pub(crate) fn end_transaction(&mut self, session: &mut Session, now: TurnTime) {
        let is_pending = session.script.is_some() || session.has_other_pending_replies();
        let Some(transaction) = &mut session.transaction else { return };
        // A direct transaction is ended by its caller.
        if transaction.stage != ExecStage::Finishing || is_pending || self.hold.in_transaction() {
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
            core.finish_transaction(session, None, now);
        });
    }

    /// Sends the reply of a transaction whose keys are unlocked. The end of the reply waits for
    /// this position.
    pub(super) fn finish_transaction(
        &mut self,
        session: &mut Session,
        durable_position: Option<DurablePosition>,
        now: TurnTime,
    ) {
        let Some(transaction) = &mut session.transaction else { return };
        let writes = transaction.write_command.is_some();
        if let Some((request, reply)) = transaction.withheld_reply.take() {
            session.replies.fill_slot(request, &reply, None);
            session.replies.count_errors(&mut self.metrics.stats);
            self.sessions.mark_for_flush(session.conn);
        }
        let is_open = session.close_state != CloseState::Closed && !session.is_internal();
        if writes && is_open && self.is_demoted() {
            session.close_state = CloseState::Immediate;
            self.sessions.mark_for_flush(session.conn);
        }
        // Its end enters the replication stream in this turn.
        let level = self.engine.durability_level(session.options.durability);
        let end = if writes { self.engine.gate.replicas.require_position(level) } else { None };
        let replica_batch = end.map_or(0, |end| end.replica_batch);
        if let Some(prepared) = durable_position {
            session.order.local_writes_end = prepared.position;
        }
        let durable_position = durable_position.filter(|_| self.engine.gate.commits_need_file_io());
        let all =
            durable_position.map(|position| DurablePosition { replica_batch, ..position }).or(end);
        if let Some(durable_position) = all {
            session.replies.delay_until_durable(durable_position);
        }
        remove_multi_state(self, session, now);
        session.clear_caching_flag(None);
        self.sessions.continue_session(session);
    }

    /// Resumes or ends a transaction after a reply has arrived, which may be its last.
    pub(crate) fn try_end_transaction(&mut self, conn: ConnId, now: TurnTime) {
        self.update_session(conn, |core, session| {
            if session.script.is_some() {
                core.resume_script(session, false, now);
            }
            core.end_transaction(session, now);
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
        if let Some(locks) = session.transaction.take().and_then(|transaction| transaction.locks) {
            self.release_locks(&locks, session.conn);
        }
    }
}

/// Whether an error from taking the locks refuses the whole transaction.
fn error_prevents_exec(locks: &LockedKeys, session: &Session) -> bool {
    locks.is_redirect
        || locks.is_refused_as_busy
        || session.transaction.as_ref().is_some_and(|transaction| transaction.is_certain_write)
}

/// Removes a session's transaction, applies a changed ACL, and shows its `EXEC` to `MONITOR`.
fn remove_multi_state(core: &mut Core, session: &mut Session, now: TurnTime) {
    let metrics = &mut core.metrics;
    if std::mem::take(&mut session.access.is_user_stale)
        && !(session.refresh_user(&core.config.acl) && session.may_keep_subscriptions())
    {
        session.close_after_replies();
    }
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
