//! Script execution. A script runs on its client's core as its own transaction, so it is atomic.
//! Library functions run the same way.
//!
//! ```text
//!  EVAL ─▶ lock the keys ─▶ the script calls a command ─▶ its shard ─▶ the reply ─▶ ... ─▶ unlock
//!                           └─ it computes for long: it yields, and resumes in the next event loop turn
//! ```
//!
//! A call runs like any other command. Meanwhile the session has a separate reply queue for the
//! script, and the client's queue is set aside (`ScriptRun::client_replies`). The core does other
//! work while the script awaits a reply.
//!
//! A script may also run without locks: on its own shard if nothing is locked there, or *directly*,
//! by holding the other cores and calling their shards. An *atomic group* is a run of log records
//! that recovery applies as a whole.

mod calls;
mod direct;
mod lookup;

use std::sync::{Arc, atomic::Ordering};

use eagle_resp::{Args, OwnedArgs, Protocol, Reply};
use eagle_shard::{
    call::{DbId, RunningCommand, UnixMs},
    memory::{admission::WriteRefusal, reservation::MemoryReservation},
    slot::SlotId,
};

use crate::{
    core::{
        Core,
        cluster::slot_migration::has_frozen_slots,
        connection::{
            CloseState, Session, StopReason, command_memory::SUSPENDED_SCRIPT_BYTES_MIN,
            replies::ReplyQueue, state::UserState, table::is_proxy,
        },
        dispatch::{
            context::DispatchFlow,
            paths::{ExecutionPath, TransactionPath, choose_path},
        },
        hold::direct::later,
        metrics::{
            call_times::CallTimer, errors::ReplyOrigin, slowlog::request_bytes, timing::CommandCost,
        },
        moves::steering,
        order,
        rpc::merge::encode_error,
        transaction::{
            key_analysis::{AllowedKeys, KeyScope, KeyUsage},
            local,
            multi::MultiState,
            oversized,
            plan::TransactionPlan,
            script_cache::{ScriptBuffers, ScriptSource},
            shipping::{self},
        },
    },
    engine::{
        durability::commit_gate::DurablePosition,
        request::{ReplyUse, ResolvedScript, ShippedWork},
    },
    origin::TurnTime,
    script::{ScriptEngine, ScriptFlags, ScriptJob, ScriptStep},
    shared::SharedState,
    table::CommandRow,
};

/// The maximum capacity of a buffer that is retained for the next script.
const RETAINED_BYTES_MAX: usize = 16 << 10;

/// A client's command that runs a script.
pub(super) struct ScriptCommand<'a> {
    pub(super) row: &'static CommandRow,
    pub(super) args: Args<'a>,
    pub(super) script: ResolvedScript,
    /// The keys that it may use.
    pub(super) scope: KeyScope,
}

impl<'a> ScriptCommand<'a> {
    /// Its declared keys.
    fn keys(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        self.args.from(3).iter().take(self.script.key_count)
    }
}

/// The state of a script that a session is running.
#[derive(Debug)]
pub struct ScriptRun {
    engine: ScriptEngine,
    /// The interpreter's memory before the script started.
    engine_bytes_before: usize,
    /// Accounts for the memory that it had added when it last had to wait.
    values_memory: Option<MemoryReservation>,
    pub(crate) job: ScriptJob,
    /// The client's command.
    pub(crate) command: OwnedArgs,
    /// When it started, in monotonic microseconds.
    pub(crate) start_us: u64,
    /// When it started, by the wall clock.
    pub(crate) start_unix_ms: UnixMs,
    /// What `TIME` has replied to it, in microseconds.
    pub(super) time_reply: Option<u64>,
    /// The server was a primary when it started.
    pub(crate) started_on_primary: bool,
    /// Slots were frozen for a migration when it started.
    started_during_freeze: bool,
    /// There were too few replicas for writes when it started.
    pub(super) write_refusal: Option<&'static str>,
    /// It has run for longer than `busy-reply-threshold`.
    pub(crate) busy_guard: Option<BusyScriptGuard>,
    /// The keys that it may use, unless all are locked for it.
    pub(crate) allowed_keys: Option<AllowedKeys>,
    /// It must restart with all keys locked.
    needs_restart: bool,
    /// Others may have seen its effects, so it cannot restart.
    has_visible_effects: bool,
    /// It must stop with this error line.
    pub(crate) stop_error: Option<&'static str>,
    pub(super) row: &'static CommandRow,
    /// The client's reply queue, and the slot reserved for the script's reply.
    pub(crate) client_replies: Box<ReplyQueue>,
    reply_slot: u32,
    /// The client's protocol and database. The script's commands may use others.
    protocol: Protocol,
    db: DbId,
    /// It is forbidden to write.
    pub(super) is_read_only: bool,
    /// It declares flags, so `maxmemory` was checked before it started.
    is_admitted: bool,
    /// Why its first write was refused, if it declares none.
    memory_error: Option<WriteRefusal>,
    allows_oom: bool,
    pub(crate) has_written: bool,
    /// Why one of its shards would take no writes when it began.
    refusal: Option<WriteRefusal>,
    /// The slot of its keys, if it may use no other.
    slot: Option<SlotId>,
    allows_cross_slot: bool,
    /// The core that runs its current call has yet to check that the keys have not migrated.
    pub(crate) has_unchecked_keys: bool,
    /// How far the log must be durable before its reply is sent, inherited from the replies to its
    /// calls.
    pub(crate) durable_position: Option<DurablePosition>,
    /// An earlier command of its `EXEC` may have outgrown the disk, so that is not its fault.
    follows_abort: bool,
    /// A call that could not start yet.
    pending_call: Option<OwnedArgs>,
    /// Its timer, if it did not finish in the turn in which it started.
    pub(crate) timer: Option<CallTimer>,
    /// Its time without its calls, while hot keys are tracked.
    lua_ns: u64,
}

impl ScriptRun {
    /// Its memory in bytes: Lua values, its command, and its client's earlier replies.
    pub(crate) fn memory(&self) -> usize {
        self.values_bytes() + self.command.memory_bytes() + self.client_replies.memory()
    }

    fn values_bytes(&self) -> usize {
        self.engine.memory().saturating_sub(self.engine_bytes_before)
    }
}

/// A guard that counts a script as busy on all cores until it is dropped.
#[derive(Debug)]
pub(crate) struct BusyScriptGuard {
    shared: Arc<SharedState>,
    locks_all: bool,
    is_function: bool,
    is_shipped_writer: bool,
}

impl BusyScriptGuard {
    pub(super) fn new(shared: &Arc<SharedState>, script: &ScriptRun, is_shipped: bool) -> Self {
        let (locks_all, is_function) = (script.allowed_keys.is_none(), script.job.is_function());
        let is_shipped_writer = is_shipped && !script.is_read_only;
        shared.busy_shipped_writers.fetch_add(usize::from(is_shipped_writer), Ordering::Relaxed);
        shared.busy_functions.fetch_add(usize::from(is_function), Ordering::Relaxed);
        // Index 1 counts the scripts that have locked all keys.
        shared.busy_scripts[usize::from(locks_all)].fetch_add(1, Ordering::Relaxed);
        Self { shared: Arc::clone(shared), locks_all, is_function, is_shipped_writer }
    }
}

impl Drop for BusyScriptGuard {
    fn drop(&mut self) {
        self.shared.busy_scripts[usize::from(self.locks_all)].fetch_sub(1, Ordering::Relaxed);
        self.shared.busy_functions.fetch_sub(usize::from(self.is_function), Ordering::Relaxed);
        let shipped_writers = usize::from(self.is_shipped_writer);
        self.shared.busy_shipped_writers.fetch_sub(shipped_writers, Ordering::Relaxed);
    }
}

impl Session {
    /// Stops its script with an error, unless that would leave its writes incomplete.
    pub(crate) fn stop_script_without_writes(&mut self, line: &'static str) {
        if self.may_stop_script()
            && let Some(script) = &mut self.script
        {
            script.stop_error = Some(line);
        }
    }

    /// Whether its script can end early without leaving a transaction half done.
    pub(crate) fn may_stop_script(&self) -> bool {
        let is_single_command = self.queued_count().is_none_or(|requests| requests == 1);
        self.script.as_ref().is_some_and(|it| {
            let cannot_write = it.refusal.is_some_and(|refusal| refusal.stops_script(false));
            it.is_read_only || cannot_write || is_single_command && !it.has_written
        })
    }

    /// The client's reply queue.
    pub(crate) fn client_replies(&mut self) -> &mut ReplyQueue {
        match &mut self.script {
            Some(script) => &mut script.client_replies,
            None => &mut self.replies,
        }
    }

    /// Whether it gets messages, invalidations and the lines of `MONITOR`.
    pub(crate) fn accepts_pushes(&self) -> bool {
        self.close_state != CloseState::Closed && self.access.user_state != UserState::Closing
    }

    /// Sends a push message. A blocked client receives it immediately.
    pub(crate) fn send_push(&mut self, bytes: &[u8]) {
        if self.accepts_pushes() {
            let is_waiting = self.is_command_blocked;
            self.client_replies().push_message(bytes, is_waiting);
        }
    }

    /// The client's protocol, even while a script's commands use another.
    pub(crate) fn client_protocol(&self) -> Protocol {
        self.script.as_ref().map_or(self.protocol, |script| script.protocol)
    }

    /// Whether a script has a call that could not start yet.
    pub(crate) fn has_pending_script_call(&self) -> bool {
        self.script.as_ref().is_some_and(|script| script.pending_call.is_some())
    }

    /// Takes the reply to a script's call, if it has arrived. The script's own reply inherits its
    /// *durable position*: how far the log must be written, synced or replicated before it is sent.
    fn take_call_reply(&mut self) -> Option<Vec<u8>> {
        if self.replies.has_pending() {
            return None;
        }
        let (bytes, durable_position) = self.replies.take_all();
        let script = self.script.as_mut()?;
        script.durable_position = later(durable_position, script.durable_position);
        Some(bytes)
    }
}

impl Core {
    /// `EVAL`, `FCALL` and their variants: locks the keys, then runs the script.
    #[inline(never)]
    pub(crate) fn dispatch_script(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
        (source, is_read_only): (ScriptSource, bool),
        args: Args<'_>,
        now: TurnTime,
    ) -> DispatchFlow {
        let may_ship = ExecutionPath::Ship.is_possible(self, session);
        if !may_ship && waits_for_replies(session) || self.waits_for_script_memory(session, now) {
            return DispatchFlow::Wait;
        }
        let prepared = self.prepare_script(session, source, is_read_only, args);
        let state_error = prepared
            .as_ref()
            .ok()
            .and_then(|it| self.script_start_error(session, it.declared_flags));
        if (prepared.is_err() || state_error.is_some()) && !session.keys_are_locked() {
            // An earlier command may wait for a change that makes this one valid.
            if waits_for_replies(session) {
                return DispatchFlow::Wait;
            }
            if source == ScriptSource::Function && self.shared.library_guards.is_changing() {
                let access = (KeyScope::All, !is_read_only);
                return self.run_as_transaction(session, row, args, access, now);
            }
        }
        let script = match (prepared, state_error) {
            (Ok(script), None) => script,
            (Ok(_), Some(line)) => return session.reply_error(line),
            (Err(error), _) => {
                // As in Redis, `MONITOR` still shows it.
                if self.metrics.monitor.has_monitors() {
                    self.metrics.monitor.feed_script(session, args, now);
                }
                return session.reply_error(&*error);
            }
        };
        if session.keys_are_locked() {
            let scope =
                session.transaction.as_deref().map_or(KeyScope::All, |it| it.contents.scope);
            let refusal = session.locks().and_then(|locks| locks.script_refusal);
            return self.begin_script(
                session,
                ScriptCommand { row, args, script, scope },
                refusal,
                now,
            );
        }
        let usage = self.ongoing.scripts.key_usage(&script.job);
        let scope = self.script_key_scope((&script.job, usage), args, script.key_count);
        self.start_script(session, ScriptCommand { row, args, script, scope }, usage, now)
    }

    /// Starts a script as its own transaction.
    fn start_script(
        &mut self,
        session: &mut Session,
        command: ScriptCommand<'_>,
        usage: Option<KeyUsage>,
        now: TurnTime,
    ) -> DispatchFlow {
        let ScriptCommand { row, args, scope, script: ResolvedScript { key_count, writes, .. } } =
            command;
        let is_simple = self.cores > 1
            && scope == KeyScope::Declared
            && usage >= Some(KeyUsage::ShippableWithoutLinks);
        let plan = TransactionPlan::for_script(self, (args, key_count), (scope, writes), is_simple);
        if steering::observe_transaction(self, session, &plan, now) {
            return DispatchFlow::Wait;
        }
        let mut path = choose_path(self, session, &plan);
        if path == TransactionPath::Direct
            && !writes
            && command.script.job.shared_engine().is_some()
        {
            // Another read-only call may have the interpreter.
            path = TransactionPath::Locks(None);
        }
        if let TransactionPath::Shipped(target) = path {
            let is_function = command.script.job.is_function();
            let pin = is_function.then(|| self.shared.library_guards.try_pin(self.id)).flatten();
            if is_function && pin.is_none() {
                path = TransactionPath::Locks(None);
            } else if shipping::must_wait(self, session, target, now) {
                return DispatchFlow::Wait;
            } else {
                let work = ShippedWork::Script { script: command.script, _library_pin: pin };
                return shipping::send(self, session, &plan, (row, args, work), now);
            }
        }
        if waits_for_replies(session)
            || writes
                && path != TransactionPath::Local
                && order::waits_for_local_writes(self, session, now)
        {
            return DispatchFlow::Wait;
        }
        let flow = if path == TransactionPath::Local {
            let write_size = writes.then(|| plan.write_size_on(self.id));
            let has_begun =
                local::run(self, session, (write_size, now), |home, session, refusal| {
                    home.run_local_script(session, command, refusal, now);
                });
            has_begun.then(|| {
                if session.script.is_some() { DispatchFlow::Stop } else { DispatchFlow::Next }
            })
        } else {
            direct::run(self, session, command, (&plan, path), now)
        };
        flow.unwrap_or_else(|| self.run_as_transaction(session, row, args, (scope, writes), now))
    }

    /// The keys that a script may use, given that it declares `key_count` keys.
    fn script_key_scope(
        &self,
        (job, usage): (&ScriptJob, Option<KeyUsage>),
        args: Args<'_>,
        key_count: usize,
    ) -> KeyScope {
        let has_links = self.engine.shard.may_have_links(args.from(3).iter().take(key_count));
        let follows_links = match usage {
            Some(KeyUsage::Shippable) => false,
            _ => has_links || usage == Some(KeyUsage::CreatesLinks),
        };
        // The locks on all keys also order the changes of a library's variables.
        if job.shared_engine().is_some() || follows_links {
            KeyScope::All
        } else if !self.config.script_undeclared_keys || usage >= Some(KeyUsage::Declared) {
            KeyScope::Declared
        } else if self.config.script_keys_share_tag && self.cores > 1 {
            KeyScope::by_tag(args.from(3).iter().take(key_count), &self.colocation)
        } else {
            KeyScope::All
        }
    }

    /// Runs a script as the work of a local transaction.
    pub(super) fn run_local_script(
        &mut self,
        session: &mut Session,
        command: ScriptCommand<'_>,
        refusal: Option<WriteRefusal>,
        now: TurnTime,
    ) {
        let (spec, args, access) =
            (command.row.spec, command.args, (command.scope, command.script.writes));
        self.begin_script(session, command, refusal, now);
        if session.script.is_some() {
            self.lock_local_transaction(
                session,
                MultiState::for_started_command(spec, args, access),
            );
        }
    }

    /// Stops a call until another one returns their only interpreter, unless a script is busy.
    #[cold]
    fn await_engine(&mut self, session: &mut Session, now: TurnTime) -> DispatchFlow {
        assert!(session.keys_are_locked(), "only calls that share their locks meet here");
        if self.has_busy_scripts() {
            return session.reply_error(self.busy_script_message());
        }
        self.ongoing.retry_session_soon(session, now);
        DispatchFlow::Wait
    }

    /// Starts a script.
    fn begin_script(
        &mut self,
        session: &mut Session,
        ScriptCommand { row, args, script, scope }: ScriptCommand<'_>,
        refusal: Option<WriteRefusal>,
        now: TurnTime,
    ) -> DispatchFlow {
        let ResolvedScript { job, declared_flags, key_count, writes } = script;
        let Some(mut engine) = self.ongoing.scripts.acquire_engine_for(&job) else {
            return self.await_engine(session, now);
        };
        if self.metrics.monitor.has_monitors() {
            self.metrics.monitor.feed_script(session, args, now);
        }
        let (script_args, engine_bytes_before) = (args.from(3), engine.memory());
        if let Err(error) = engine.begin(&job, script_args, key_count) {
            self.ongoing.scripts.release_engine_of(&job, engine);
            return session.reply_error(format!("ERR {error}"));
        }
        session.replies.origin = ReplyOrigin::Counted;
        let reply_slot = session.replies.reserve_slot();
        let spare = &mut self.ongoing.scripts.spare_buffers;
        let (command, client_replies) = spare.take_for(args, &mut session.replies);
        session.script = Some(Box::new(ScriptRun {
            engine,
            engine_bytes_before,
            values_memory: None,
            job,
            command,
            start_us: now.mono_us,
            start_unix_ms: now.unix,
            time_reply: None,
            started_on_primary: match session.is_executing_exec_queue() {
                true => session.started_on_primary(),
                false => self.config.replica.is_primary(),
            },
            started_during_freeze: has_frozen_slots(self),
            write_refusal: self.script_write_refusal(session),
            busy_guard: None,
            allowed_keys: AllowedKeys::new(scope, script_args, key_count),
            needs_restart: false,
            // A proxy session cannot lock the keys of other shards.
            has_visible_effects: is_proxy(session.conn),
            stop_error: None,
            row,
            client_replies,
            reply_slot,
            protocol: session.protocol,
            db: session.db,
            is_read_only: !writes,
            is_admitted: declared_flags.is_some(),
            memory_error: None,
            allows_oom: declared_flags.is_some_and(ScriptFlags::allows_oom),
            has_written: false,
            refusal,
            slot: script_args.get(0).filter(|_| key_count > 0).map(SlotId::of),
            allows_cross_slot: declared_flags.is_none_or(ScriptFlags::allows_cross_slot),
            has_unchecked_keys: false,
            durable_position: None,
            follows_abort: oversized::is_any_aborted(self),
            pending_call: None,
            timer: None,
            lua_ns: 0,
        }));
        self.ongoing.scripts.running.push(session.conn);
        self.run_script(session, None, now);
        if session.script.is_some() { DispatchFlow::Stop } else { DispatchFlow::Next }
    }

    /// Runs a script until it finishes, waits for the reply to a call, or yields.
    fn run_script(&mut self, session: &mut Session, reply: Option<Vec<u8>>, now: TurnTime) {
        let _running = session.script.as_ref().map(|script| RunningCommand::enter(script.row.spec));
        self.run_script_steps(session, reply, now);
        if let Some(script) = &mut session.script {
            let bytes = script.values_bytes().max(SUSPENDED_SCRIPT_BYTES_MIN);
            if script.values_memory.as_ref().is_none_or(|memory| memory.bytes() != bytes) {
                script.values_memory = Some(self.shared.command_memory.scripts.reserve(bytes));
            }
        }
    }

    fn run_script_steps(
        &mut self,
        session: &mut Session,
        mut reply: Option<Vec<u8>>,
        now: TurnTime,
    ) {
        assert!(!self.is_on_borrower_thread, "an interpreter stays on its thread");
        if let Some(script) = &session.script {
            script.engine.begin_time_slice();
        }
        loop {
            oversized::report(self, session.conn, || {
                oversized::of_script(session)
                    .filter(|_| session.script.as_ref().is_some_and(|it| !it.follows_abort))
            });
            let Some(script) = &mut session.script else { return };
            let start_ns = self.metrics.hot_key_clock();
            let step = match script.stop_error {
                Some(line) => script.engine.stop(line).expect("it runs"),
                None => script.engine.resume_script(reply.take()),
            };
            script.lua_ns += start_ns.map_or(0, |ns| self.metrics.timing.now_ns() - ns);
            reply = match step {
                ScriptStep::Call { args: script_args, is_resp3 } => {
                    session.protocol = if is_resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
                    self.execute_script_call(session, script_args, now)
                }
                ScriptStep::Yielded => return self.ongoing.scripts.yielded.push(session.conn),
                ScriptStep::Done => {
                    let mut out = std::mem::take(&mut self.ongoing.scripts.spare_buffers.reply);
                    let mut to_client = Reply::with_limit(
                        &mut out,
                        script.protocol,
                        self.sessions.output_limit.bytes(ReplyUse::Client),
                    );
                    let errors = script.engine.write_result(&mut to_client);
                    let is_truncated = to_client.is_truncated();
                    self.metrics.stats.count_script_errors(
                        script.row,
                        errors.count as u64,
                        &errors.uncounted,
                    );
                    self.end_script(session, out, now);
                    if is_truncated {
                        self.sessions.output_limit.disconnect(session, &mut self.metrics.stats);
                    }
                    return;
                }
                ScriptStep::Failed { line, line_number, is_counted } => {
                    let kind = if script.job.is_function() { "function" } else { "script" };
                    let location =
                        format!(" script: {}, on @user_{kind}:{line_number}.", script.job.name());
                    let uncounted = if is_counted { &[] } else { std::slice::from_ref(&line) };
                    self.metrics.stats.count_script_errors(script.row, 1, uncounted);
                    let reply = encode_error([&line, location.as_bytes()].concat());
                    return self.end_script(session, reply, now);
                }
            };
            if reply.is_none() {
                return;
            }
        }
    }

    /// Resumes a script that `has_yielded`, or whose call may now start or have its reply.
    pub(crate) fn resume_script(
        &mut self,
        session: &mut Session,
        has_yielded: bool,
        now: TurnTime,
    ) {
        let opened_group = self.engine.continue_atomic_group(session.conn);
        let reply = match session.script.as_mut().and_then(|script| script.pending_call.take()) {
            Some(args) => {
                self.begin_call(session, self.resolve_request(session, args.as_args()), args, now)
            }
            None if has_yielded => None,
            None => session.take_call_reply(),
        };
        if has_yielded || reply.is_some() {
            self.run_script(session, reply, now);
        }
        if session.script.is_none() {
            self.sessions.continue_session(session);
        }
        if opened_group {
            self.end_atomic_group(session.conn, false, now);
        }
    }

    /// Resumes the scripts that have yielded.
    pub(crate) fn resume_yielded_scripts(&mut self, now: TurnTime) {
        for conn in std::mem::take(&mut self.ongoing.scripts.yielded) {
            let Some(mut session) = self.sessions.take(conn) else { continue };
            if session.script.as_ref().is_some_and(|script| script.needs_restart) {
                self.restart_script(&mut session, now);
            } else if session.script.is_some() {
                eagle_pmem::reached!("script_resumed");
                if self.engine.draining {
                    session.stop_script_without_writes("ERR the server is shutting down");
                }
                self.resume_script(&mut session, true, now);
                self.commit_if_complete(&mut session, now);
            }
            self.sessions.put_back(session);
        }
    }

    /// Restarts a script with all keys locked. It needs undeclared keys, and has changed nothing.
    fn restart_script(&mut self, session: &mut Session, now: TurnTime) {
        let Some(mut script) = session.script.take() else { return };
        eagle_pmem::reached!("script_restarted");
        script.engine.stop("ERR the script begins again");
        self.ongoing.scripts.running.retain(|conn| *conn != session.conn);
        self.ongoing.scripts.release_engine_of(&script.job, script.engine);
        (session.replies, session.protocol, session.db) =
            (*script.client_replies, script.protocol, script.db);
        session.replies.restore_mute_of(script.reply_slot);
        session.replies.fill_slot(script.reply_slot, &[], None);
        session.replies.origin = ReplyOrigin::Started(script.row);
        self.restart_with_all_locks(session, script.row, now);
    }

    fn end_script(&mut self, session: &mut Session, mut reply: Vec<u8>, now: TurnTime) {
        let Some(mut script) = session.script.take() else { return };
        self.ongoing.scripts.running.retain(|conn| *conn != session.conn);
        self.ongoing.scripts.release_engine_of(&script.job, script.engine);
        let mut call_replies = script.client_replies;
        std::mem::swap(&mut session.replies, &mut call_replies);
        (session.protocol, session.db) = (script.protocol, script.db);
        session.replies.fill_slot(script.reply_slot, &reply, script.durable_position);
        if self.metrics.hot_keys.is_on() {
            let (args, ns, reply_bytes) = (script.command.as_args(), script.lua_ns, reply.len());
            let cost = CommandCost { ns, request_bytes: request_bytes(args, 0), reply_bytes };
            self.metrics.hot_keys.record_key_cost(script.row.spec, args, cost);
        }
        if let Some(timer) = script.timer {
            let command = (script.row, script.command.as_args());
            self.record_suspended_script(session, command, (timer, reply.len()), now);
        }
        let bytes = script.command.memory_bytes() + call_replies.memory() + reply.capacity();
        if bytes <= RETAINED_BYTES_MAX && call_replies.is_idle() && !call_replies.is_muted() {
            script.command.clear();
            reply.clear();
            self.ongoing.scripts.spare_buffers =
                ScriptBuffers { command: script.command, call_replies: Some(call_replies), reply };
        }
        self.sessions.mark_for_flush(session.conn);
        if let (Some(due_us), Some(_)) = (&mut self.ongoing.memory_retry_us, script.values_memory) {
            // A script that waits for this memory need not wait for the timer.
            *due_us = 0;
        }
    }
}

/// Whether a script must wait for earlier replies, which belong in the client's queue that it sets
/// aside. If so, stops the session.
fn waits_for_replies(session: &mut Session) -> bool {
    let waits = session.replies.has_pending();
    if waits {
        session.stop_reason = StopReason::AwaitsReplies;
    }
    waits
}
