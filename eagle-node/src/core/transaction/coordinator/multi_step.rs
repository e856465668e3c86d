//! Multi-step commands: those on keys of several shards (RENAME, SMOVE, LCS and others), on all
//! shards (FLUSHALL, SWAPDB, BGSAVE), or spread over several event loop turns. Each is an async
//! function.
//!
//! ```text
//!  keys are locked ─▶ the command's async function ─▶ the coordinator commits
//!                      │ ▲
//!                      │ └─ responses
//!                      └──▶ requests to shards. No data? Unlock, and block the client
//! ```
//!
//! The *coordinator* is the client's core. `index` identifies the command's *fan-out*, its entry in
//! the table of commands that await other cores. A *plan* names its algorithm: `Fetch` reads values
//! from other shards (`LCS`), and `FetchDerived` also those of keys that no argument names
//! (`SORT`).

use std::sync::Arc;

use eagle_resp::OwnedArgs;
use eagle_shard::{
    command::{self as data, list::lmove::ListMove},
    error::Error,
    memory::reservation::MemoryReservation,
    shard::Shard,
    spec::{CommandFlags, CommandRoute, CommandSpec, MultiKeyPlan},
};

use super::{
    TransactionStage, TransactionState, TransactionWork, blocking,
    driver::{RunningCommand, StepContext, StepExchange, StepRequest, StepsOutcome},
    linked::{self, LinkLocks},
};
use crate::{
    core::{
        Core,
        blocked::table::WakeOn,
        connection::{Session, command_memory::fetches_values},
        dispatch::context::DispatchFlow,
        locks::LockedKeys,
        transaction::{
            fan_out::{FanOut, FanOutFailure, FanOutKind},
            key_analysis::KeyScope,
            multi,
            plan::TransactionPlan,
            snapshot::PendingSnapshot,
        },
    },
    engine::request::{
        RequestContext, RequestId, RequestKind, RequestMeta, RequestScope, SlotCheck,
    },
    origin::{NO_CLIENT, TurnTime},
    shared::holds::{sliced_writes::SlicedWriteGuard, waiters::WaiterClaim},
};

/// The state of a multi-step command.
#[derive(Debug, Default)]
pub(crate) struct MultiStepCommand {
    /// `None`: all keys of every shard are locked, and the command runs on each.
    pub(super) plan: Option<MultiKeyPlan>,
    /// The client's deadline, in monotonic microseconds (BLPOP).
    pub(super) deadline_us: u64,
    /// The client was blocked, and is being retried.
    pub(super) was_blocked: bool,
    /// Set while one of its shards may serve the blocked client without locks.
    pub(super) claim: Option<Arc<WaiterClaim>>,
    /// The snapshot that it takes (SAVE).
    pub(super) snapshot: Option<PendingSnapshot>,
    pub(super) running: Option<RunningCommand>,
    /// When it started waiting for memory to fetch its values, in monotonic microseconds.
    pub(super) fetch_waits_since_us: Option<u64>,
    /// Allows it to fetch its values although other commands have used up the memory for that.
    pub(super) fetch_overdraft: Option<MemoryReservation>,
    pub(super) links: LinkLocks,
    /// One for each of its shards, once it has turned out to be a sliced write.
    pub(super) sliced_writes: Vec<SlicedWriteGuard>,
    /// Its reply, once it has run.
    pub(super) reply: Vec<u8>,
}

impl MultiStepCommand {
    /// The command that takes a snapshot.
    pub(crate) fn for_snapshot(snapshot: PendingSnapshot) -> Self {
        Self { snapshot: Some(snapshot), ..Self::default() }
    }

    /// Wraps it in a transaction. If it `is_nested` in an `EXEC` or a script, that holds the locks.
    pub(crate) fn into_transaction(
        self,
        locks: LockedKeys,
        is_nested: bool,
    ) -> Box<TransactionState> {
        let is_two_phase = is_two_phase(locks.meta.spec, self.plan);
        let mut state =
            TransactionState::new(locks, is_two_phase, TransactionWork::MultiStep(self));
        state.is_nested = is_nested;
        state
    }

    /// Whether it fetches values, and restarts if there is no memory for them.
    fn is_retryable_fetch(&self) -> bool {
        matches!(self.plan, Some(MultiKeyPlan::Fetch | MultiKeyPlan::FetchDerived))
            && self.fetch_overdraft.is_none()
    }

    pub(super) fn is_between_slices(&self) -> bool {
        self.running.as_ref().is_some_and(RunningCommand::is_between_slices)
    }
}

impl TransactionWork {
    /// The multi-step command of a transaction that is known to run one.
    pub(super) fn multi_step(&mut self) -> &mut MultiStepCommand {
        let Self::MultiStep(multi_step) = self else {
            unreachable!("it runs a multi-step command")
        };
        multi_step
    }
}

impl Core {
    /// Starts a multi-step command by locking its keys.
    pub(crate) fn start_multi_step(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
        plan: MultiKeyPlan,
    ) -> DispatchFlow {
        if check_arguments(&self.engine.shard, &context).is_err() {
            return self.reply_argument_error(session, context);
        }
        if self.hold.in_transaction() {
            multi::direct::continue_with_locks(self, session);
        }
        let (mut multi_step, mut locks) = self.plan_multi_step(&context, plan);
        multi_step.links.has_all = linked::has_all_keys(session);
        if !session.keys_are_locked() && linked::announce(self, context.meta.spec, context.args) {
            (multi_step.links.has_all, multi_step.links.is_announced) = (true, true);
            locks.restart_with_all_keys(self.cores);
        }
        self.submit_multi_step(session, &context, multi_step, locks)
    }

    /// Blocks a client whose command has found no data on held cores.
    pub(super) fn start_blocked(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        plan: MultiKeyPlan,
    ) -> DispatchFlow {
        let (multi_step, locks) = self.plan_multi_step(context, plan);
        let mut state = multi_step.into_transaction(locks, false);
        // This kind marks the session as blocked. The transaction then replaces it.
        let index = self.begin_fan_out(session, context, FanOutKind::Reports, 0, true);
        self.block_on_shards(&mut state, index, *context, true);
        self.ongoing.fan_outs.store_transaction(index, state);
        DispatchFlow::Stop
    }

    pub(super) fn plan_multi_step(
        &self,
        context: &RequestContext<'_>,
        plan: MultiKeyPlan,
    ) -> (MultiStepCommand, LockedKeys) {
        let RequestMeta { spec, slot_check, .. } = context.meta;
        let keys = || spec.key_indices(context.args).map(|index| &context.args[index]);
        let scope =
            if plan == MultiKeyPlan::FetchDerived { KeyScope::All } else { KeyScope::Declared };
        let mut locks =
            TransactionPlan::for_commands(self, (spec, scope), [*context]).locks(self, keys());
        if slot_check != SlotCheck::Unchecked {
            let keys: OwnedArgs = keys().collect();
            self.check_slot_when_locked(&mut locks, keys.as_args(), slot_check);
        }
        let may_block = spec.flags.contains(CommandFlags::BLOCKING);
        let ms = may_block.then(|| data::blocking::timeout(spec, context.args).ok()).flatten();
        let deadline_us = context.now.deadline_us(ms.unwrap_or(0));
        (MultiStepCommand { plan: Some(plan), deadline_us, ..MultiStepCommand::default() }, locks)
    }

    /// Starts a command on all keys by locking all shards. Without locks it could run between two
    /// steps of another command, and the result would not be serializable.
    pub(crate) fn start_on_all_shards(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
    ) -> DispatchFlow {
        let mut locks = LockedKeys::all_keys(context.meta.spec, self.cores);
        if session.sees_one_shard() {
            locks.shards.retain(|(core, _)| *core == self.id);
        }
        self.submit_multi_step(session, &context, MultiStepCommand::default(), locks)
    }

    fn submit_multi_step(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        multi_step: MultiStepCommand,
        locks: LockedKeys,
    ) -> DispatchFlow {
        let state = multi_step.into_transaction(locks, session.keys_are_locked());
        // It awaits no response yet, and the session runs nothing else meanwhile.
        let fan_out = self.begin_fan_out(session, context, FanOutKind::Coordinated(state), 0, true);
        self.advance_transaction(fan_out, context.now);
        DispatchFlow::Stop
    }

    /// Runs a malformed command on this core's shard, which touches no key and replies with the
    /// argument error.
    pub(crate) fn reply_argument_error(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
    ) -> DispatchFlow {
        self.execute_for_session(session, &context);
        DispatchFlow::Next
    }

    /// Starts a command's async function, once its keys are locked.
    pub(super) fn begin_multi_step(
        &mut self,
        index: u32,
        mut state: Box<TransactionState>,
        now: TurnTime,
    ) {
        let FanOut { conn, meta, failure, .. } = self.ongoing.fan_outs[index as usize];
        // An automatic snapshot is retried until the long-running script has ended.
        if state.locks.is_refused_as_busy && conn == NO_CLIENT {
            self.release_locks(&state.locks, conn);
            state.locks = LockedKeys::all_keys(meta.spec, self.cores);
            state.stage = TransactionStage::Locking;
            self.ongoing.fan_outs.store_transaction(index, state);
            return self.ongoing.parked.add_command(WakeOn::NextTick, index);
        }
        if state.locks.is_refused_as_busy && state.work.multi_step().was_blocked {
            return self.stay_blocked(index, state);
        }
        if state.locks.error_reply.is_none() {
            if failure.is_none() && blocking::end_if_cancelled(self, index, &mut state, now) {
                return;
            }
            let needs_lease = meta.spec.writes() && !state.is_nested;
            state.locks.error_reply = match state.work.multi_step().was_blocked {
                true => self.recheck_command(index, now),
                false => (self.recheck_permissions(index, now))
                    .or_else(|| needs_lease.then(|| self.recheck_lease(conn, now))?),
            };
        }
        if state.locks.error_reply.is_some() || failure.is_some() {
            let reply = state.locks.error_reply.take().unwrap_or_default();
            return self.commit_multi_step(index, state, reply, now);
        }
        let multi_step = state.work.multi_step();
        state.flush = self.begin_flush(conn, &meta, state.is_nested);
        let args = std::mem::take(&mut self.ongoing.fan_outs[index as usize].args);
        let reply_bytes_max = self.sessions.output_limit.bytes(meta.reply_use);
        let context = RequestContext { meta, args: args.as_args(), reply_bytes_max, now };
        let keys = self.locate_keys(&context).collect();
        // A key may have got a link while the command waited for its locks.
        let is_linked = linked::may_follow(self, &context)
            || multi_step.plan == Some(MultiKeyPlan::Linked)
                && !matches!(meta.spec.route, CommandRoute::Split(_));
        multi_step.running = Some(RunningCommand::new(StepContext {
            plan: multi_step.plan,
            meta,
            args,
            shards: state.locks.shards.iter().map(|(core, _)| *core).collect(),
            keys,
            snapshot_number: multi_step.snapshot.map_or(0, |snapshot| snapshot.number),
            reply_bytes_max,
            now,
            cores: self.cores,
            colocation: self.colocation.clone(),
            random: self.rng.u64(..),
            links: is_linked.then(|| multi_step.links.clone()),
            has_fetch_overdraft: multi_step.fetch_overdraft.is_some(),
            slice_limits: self.engine.shard.slice_limits,
            exchange: StepExchange::default().into(),
            views: std::sync::OnceLock::new(),
        }));
        self.poll_multi_step(index, state, now);
    }

    /// Polls a command's function until it awaits responses again or finishes. An error response
    /// ends it.
    pub(super) fn poll_multi_step(
        &mut self,
        index: u32,
        mut state: Box<TransactionState>,
        now: TurnTime,
    ) {
        let responses = std::mem::take(&mut self.ongoing.fan_outs[index as usize].responses);
        let FanOut { conn, meta, failure, .. } = self.ongoing.fan_outs[index as usize];
        let multi_step = state.work.multi_step();
        let Some(mut running) = multi_step.running.take() else {
            return self.retry_fetch(index, state, now);
        };
        if failure == Some(FanOutFailure::ReplyTooLong) && multi_step.is_retryable_fetch() {
            // It has written nothing. It retains its locks, and restarts when there is memory.
            let fan_out = &mut self.ongoing.fan_outs[index as usize];
            (fan_out.args, fan_out.failure) = (running.into_args(), None);
            fan_out.release_responses();
            return self.retry_fetch(index, state, now);
        }
        let was_sliced = running.is_between_slices();
        let is_abandoned = was_sliced && !meta.spec.writes() && !self.sessions.needs_reply(conn);
        let error = responses.iter().find(|response| response.first() == Some(&b'-'));
        let end = if error.is_some() || failure.is_some() || is_abandoned {
            StepsOutcome::Reply(error.cloned().unwrap_or_default())
        } else {
            match running.resume(responses) {
                Ok(end) => end,
                Err(requests) => {
                    if was_sliced && meta.spec.writes() && multi_step.sliced_writes.is_empty() {
                        let writes = self.shared.sliced_writes(self.cores);
                        let shards = running.context.shards.iter();
                        multi_step
                            .sliced_writes
                            .extend(shards.map(|id| writes[id.index()].start()));
                    }
                    multi_step.running = Some(running);
                    self.request_step(index, multi_step, &requests, now);
                    return self.ongoing.fan_outs.store_transaction(index, state);
                }
            }
        };
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.args = running.into_args();
        match end {
            StepsOutcome::Reply(reply) => self.commit_multi_step(index, state, reply, now),
            StepsOutcome::LockMore(keys) => linked::lock_more(self, index, state, keys, now),
            StepsOutcome::NeedsOverdraft => self.retry_fetch(index, state, now),
            StepsOutcome::Truncated => {
                fan_out.failure = Some(FanOutFailure::ReplyTooLong);
                self.commit_multi_step(index, state, Vec::new(), now);
            }
            StepsOutcome::Block(resolved) => {
                let args = resolved.unwrap_or_else(|| std::mem::take(&mut fan_out.args));
                fan_out.release_responses();
                // It blocks first, so that it gets the item of a push that waits for its locks.
                let context = meta.with_args(args.as_args(), now);
                self.block_on_shards(&mut state, index, context, false);
                self.release_locks(&state.locks, conn);
                state.locks.is_contended = false;
                self.ongoing.fan_outs[index as usize].args = args;
                self.ongoing.fan_outs.store_transaction(index, state);
            }
        }
    }

    /// Restarts a command whose values could not be fetched, once it is granted the memory.
    fn retry_fetch(&mut self, index: u32, mut state: Box<TransactionState>, now: TurnTime) {
        let multi_step = state.work.multi_step();
        let since_us = *multi_step.fetch_waits_since_us.get_or_insert(now.mono_us);
        multi_step.fetch_overdraft = self.shared.command_memory.fetch_overdraft.poll(since_us);
        if multi_step.fetch_overdraft.is_some() {
            return self.begin_multi_step(index, state, now);
        }
        self.ongoing.fan_outs.store_transaction(index, state);
        self.retry_command_soon(index, now);
    }

    /// Sends the requests of a step.
    fn request_step(
        &mut self,
        index: u32,
        multi_step: &MultiStepCommand,
        requests: &[StepRequest],
        now: TurnTime,
    ) {
        let conn = self.ongoing.fan_outs[index as usize].conn;
        self.expect_responses(index, requests.len());
        for (part, (to, meta, args)) in requests.iter().enumerate() {
            let args = args.as_args();
            let first_key = meta.spec.first_key(args).map(|index| self.key_at(args, index).hashed);
            let is_retryable_fetch = multi_step.is_retryable_fetch() && fetches_values(meta.spec);
            let scope = if meta.scope.is_locked() { meta.scope } else { RequestScope::Step };
            let meta = RequestMeta { first_key, is_retryable_fetch, scope, ..*meta };
            let context = meta.with_args(args, now);
            let request_id = RequestId::FanOut { fan_out: index, part: part as u32 };
            self.send_request(*to, request_id, conn, RequestKind::RunLocked, &context);
            let running = multi_step.running.as_ref();
            if let Some(views) = running.and_then(|running| running.context.views.get()) {
                let sent = self.peers.links[to.index()].outbox.growing().requests.last_mut();
                sent.expect("it was just added").views = Some(Arc::clone(views));
            }
        }
    }

    /// Propagates a command that has its reply to the replicas, and commits it.
    fn commit_multi_step(
        &mut self,
        index: u32,
        mut state: Box<TransactionState>,
        mut reply: Vec<u8>,
        now: TurnTime,
    ) {
        let (multi_step, fan_out) =
            (state.work.multi_step(), &mut self.ongoing.fan_outs[index as usize]);
        let FanOut { conn, meta, failure, .. } = *fan_out;
        if failure.is_none() {
            let context = meta.with_args(fan_out.args.as_args(), now);
            let is_partial =
                multi_step.plan.is_none() && state.locks.shards.len() < usize::from(self.cores);
            // One that was refused may have only some of its locks.
            if is_partial && meta.spec.writes() && !reply.starts_with(b"-") {
                // Replicas have different shards, so they need a full sync.
                self.shared.replicas.force_full_sync();
            } else {
                self.engine.propagate_multi_step(multi_step.plan, conn, &context, &mut reply);
            }
        }
        multi_step.reply = reply;
        if state.flush.is_some() {
            return self.continue_flush(index, state, now);
        }
        self.commit_transaction(index, state, now);
    }

    /// Sends a command's reply, unless its client waits for a snapshot to finish.
    pub(super) fn reply_to_multi_step(
        &mut self,
        fan_out: FanOut,
        multi_step: MultiStepCommand,
        now: TurnTime,
    ) {
        let fan_out = match multi_step.snapshot {
            Some(snapshot) => self.on_snapshot_cut(fan_out, snapshot, &multi_step.reply),
            None => Some(fan_out),
        };
        if let Some(fan_out) = fan_out {
            self.log_costly_fan_out(&fan_out, multi_step.reply.len(), now);
            self.end_fan_out(&fan_out, multi_step.reply);
        }
    }
}

/// Whether a command needs two-phase commit because it may write on several shards. The others
/// write on only one shard, or their writes are invisible until the last step.
fn is_two_phase(spec: &CommandSpec, plan: Option<MultiKeyPlan>) -> bool {
    match plan {
        None | Some(MultiKeyPlan::Streams | MultiKeyPlan::Linked) => spec.writes(),
        Some(plan) => {
            matches!(
                plan,
                MultiKeyPlan::Move
                    | MultiKeyPlan::SetAll
                    | MultiKeyPlan::TwoPhase
                    | MultiKeyPlan::MoveMember
                    | MultiKeyPlan::MoveItem
                    | MultiKeyPlan::BlockingMove
            )
        }
    }
}

/// Checks the arguments that the steps of a command rely on.
pub(super) fn check_arguments(shard: &Shard, context: &RequestContext<'_>) -> Result<(), Error> {
    let RequestContext { meta: RequestMeta { spec, db, .. }, args, now, .. } = *context;
    if !spec.keys_are_complete(args) {
        return Err(Error::Syntax);
    }
    let CommandRoute::Keys(plan) = spec.route else { return Ok(()) };
    let check_timeout = || data::blocking::timeout(spec, args).map(drop);
    match plan {
        MultiKeyPlan::Copy => {
            let options = data::key::parse_copy(args, db, shard.config().databases)?;
            if options.db == db && args[1] == args[2] { Err(Error::SameObject) } else { Ok(()) }
        }
        MultiKeyPlan::SetAll => data::multi_key::may_set(spec, args, now.unix, 0, 0).map(drop),
        MultiKeyPlan::MoveItem => ListMove::parse(spec, args).map(drop),
        MultiKeyPlan::BlockingMove => ListMove::parse(spec, args).and_then(|_| check_timeout()),
        MultiKeyPlan::BlockingPop => check_timeout(),
        _ => Ok(()),
    }
}
