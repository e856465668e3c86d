//! Blocking commands, as seen from their client's core.
//!
//! ```text
//!  data on this shard      it runs at once
//!  keys on one shard       request ─▶ the shard runs it, or queues the client ─▶ the reply
//!  keys on several shards  no data on any ─▶ block on each ─▶ all respond ─▶ retry
//! ```
//!
//! When a shard reports that the client is next, it has already locked the client's keys, so no
//! other client can take the new items. The wait is cancelled on the other shards, which respond
//! immediately. A shard may also have popped for the client (`WaiterClaim`), which ends it.
//!
//! Before a command is retried, it is checked again: its user may have lost the permission, and
//! memory may be short. A client of Redis 7.2 gets the same errors.
//!
//! `index` identifies the command's *fan-out*, its entry in the table of commands that await other
//! cores. A *multi-step* command locks its keys on several shards, and then sends requests to them.
//! A response of `WOULD_BLOCK` means that a shard has not locked its keys.

use std::sync::Arc;

use eagle_resp::{Args, OwnedArgs, Reply};
use eagle_shard::{
    command::{list::lmove::moves_one_item, stream::wait},
    spec::{CommandFlags, CommandGroup, CommandRoute, CommandSpec, MultiKeyPlan},
};

use super::{TransactionStage, TransactionState, multi_step::MultiStepCommand};
use crate::{
    core::{
        Core,
        blocked::{table::WakeOn, unblock::UnblockMode},
        connection::Session,
        dispatch::{SCRATCH_CAPACITY_MAX, context::DispatchFlow},
        hold,
        rpc::message::WOULD_BLOCK,
        tiering,
        transaction::fan_out::{FanOut, FanOutFailure, FanOutKind, FanOutTable},
    },
    engine::{
        execute::{ExecOutcome, NoReply},
        request::{PeerRequest, RequestContext, RequestId, RequestKind, RequestMeta, WakeReason},
    },
    origin::{CoreId, TurnTime},
    table,
};

/// Whether a command's arguments are keys to pop from, and then a timeout (`BRPOP`).
fn pops_one_item(spec: &CommandSpec) -> bool {
    spec.route == CommandRoute::Keys(MultiKeyPlan::BlockingPop) && spec.keys[0].first == 1
}

/// Runs a pop whose key exists on this core's shard, so that its pipeline need not stop. Returns
/// false, without a reply, if it may have to wait for anything.
fn pop_at_once(core: &mut Core, session: &mut Session, context: &RequestContext<'_>) -> bool {
    let RequestContext { meta, args, now, .. } = *context;
    let sources = match meta.spec.route {
        CommandRoute::Keys(MultiKeyPlan::BlockingPop) => usize::MAX,
        CommandRoute::Keys(MultiKeyPlan::BlockingMove) if moves_one_item(meta.spec) => 1,
        _ => return false,
    };
    let exists = |key| core.engine.shard.type_of(meta.db, core.hash_key(key), now.unix).is_some();
    // Clients that have blocked earlier go first, also if their requests are not served yet.
    if core.ongoing.blocked_clients.has_ready_keys()
        || !core.peers.links[core.id.index()].outbox.is_empty()
        || !core.engine.locks.is_empty()
        || tiering::is_active(core)
        || session.replies.has_pending_effects()
        || session.replies.is_muted()
        || !meta.spec.key_indices(args).take(sources).filter_map(|at| args.get(at)).any(exists)
    {
        return false;
    }
    let mut reply = std::mem::take(&mut core.reply_scratch);
    reply.clear();
    let executed = core.execute(Some((core.id, session.conn)), context, &mut reply);
    match executed {
        Ok(ExecOutcome { block_ms: None, durable_position }) => {
            session.replies.write_ready(|out| {
                out.extend_from_slice(&reply);
                durable_position
            });
        }
        Err(NoReply::Truncated) => core.handle_truncated_reply(session, false),
        // Admission may have evicted the key.
        Ok(_) | Err(NoReply::Stalled | NoReply::NeedsOffload) => return false,
    }
    if reply.capacity() <= SCRATCH_CAPACITY_MAX {
        core.reply_scratch = reply;
    }
    if core.can_serve_blocked() {
        core.serve_ready_keys(now);
    }
    true
}

/// Ends a blocking command whose client has disconnected, or was unblocked, while it waited for its
/// locks: an item that it popped could be lost. Returns whether it has ended.
pub(super) fn end_if_cancelled(
    core: &mut Core,
    index: u32,
    state: &mut TransactionState,
    now: TurnTime,
) -> bool {
    let fan_out = &core.ongoing.fan_outs[index as usize];
    let (conn, spec) = (fan_out.conn, fan_out.meta.spec);
    let is_cancelled = spec.flags.contains(CommandFlags::BLOCKING)
        && !state.is_nested
        && (fan_out.is_unblocked || !core.sessions.is_open(conn))
        && (state.work.multi_step().was_blocked || state.locks.may_have_waited())
        && (spec.group != CommandGroup::Stream || wait::block_ms(fan_out.args.as_args()).is_some());
    if is_cancelled {
        core.release_locks(&state.locks, conn);
        let mut fan_out = core.ongoing.fan_outs.remove(index as usize);
        let reply = fan_out.reply_override.take();
        core.finish_blocking_command(&mut fan_out, reply, now);
    }
    is_cancelled
}

impl FanOutTable {
    /// A client's deadline in monotonic microseconds, or 0 if it was unblocked.
    fn client_deadline_us(&self, index: u32, multi_step: &MultiStepCommand) -> u64 {
        if self[index as usize].is_unblocked { 0 } else { multi_step.deadline_us }
    }
}

impl Core {
    /// Starts a blocking command whose keys are on one shard.
    pub(crate) fn start_blocking_command(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        owner: CoreId,
    ) -> DispatchFlow {
        if owner == self.id && pop_at_once(self, session, context) {
            return DispatchFlow::Next;
        }
        let fan_out_kind = FanOutKind::Blocking { since_us: context.now.mono_us };
        // It awaits one response, and the session runs nothing else meanwhile.
        let fan_out = self.begin_fan_out(session, context, fan_out_kind, 1, true);
        self.request_part(owner, fan_out, 0, session.conn, RequestKind::RunBlocking, context);
        DispatchFlow::Stop
    }

    /// Asks each shard to report when one of its keys has data. If its core `is_held`, the
    /// command has just found none there.
    pub(super) fn block_on_shards(
        &mut self,
        state: &mut TransactionState,
        index: u32,
        context: RequestContext<'_>,
        is_held: bool,
    ) {
        let (from, conn) = (self.id, self.ongoing.fan_outs[index as usize].conn);
        let multi_step = state.work.multi_step();
        let blocks_again = multi_step.was_blocked && state.locks.shards.len() > 1;
        (state.stage, multi_step.was_blocked) = (TransactionStage::Blocked, true);
        let (plan, deadline_us) =
            (multi_step.plan, self.ongoing.fan_outs.client_deadline_us(index, multi_step));
        self.sessions.set_blocked(conn, true);
        let remaining_ms = match deadline_us {
            u64::MAX => 0,
            _ => deadline_us.saturating_sub(context.now.mono_us).div_ceil(1000).max(1),
        };
        // A command that moves an item only waits for the source.
        let is_move = plan == Some(MultiKeyPlan::BlockingMove);
        let source = is_move.then(|| self.colocation.shard_of_key(&context.args[1]));
        let (shards, fan_out) = (&state.locks.shards, &mut self.ongoing.fan_outs[index as usize]);
        fan_out.pending_responses = if is_move { 1 } else { shards.len() as u32 };
        fan_out.responses = vec![WOULD_BLOCK.to_vec(); shards.len()];
        let claim = (is_held && pops_one_item(context.meta.spec)).then(Arc::default);
        multi_step.claim.clone_from(&claim);
        let (mut args, seconds) = (OwnedArgs::from(context.args), format!("{remaining_ms}e-3"));
        for (part, (core, keys)) in (0..).zip(shards) {
            if source.is_some_and(|source| source != *core) {
                continue;
            }
            let timeout = (remaining_ms, seconds.as_bytes());
            let spec = self.wait_command(&context, (*core, keys.as_args()), timeout, &mut args);
            let meta = RequestMeta { spec, first_key: None, blocks_again, ..context.meta };
            let context = RequestContext { meta, args: args.as_args(), ..context };
            let (request_id, kind) =
                (RequestId::FanOut { fan_out: index, part }, RequestKind::BlockOnKeys);
            if is_held {
                let request = PeerRequest::new(request_id, conn, kind, &context);
                let core = hold::use_core(self, *core);
                core.block_client(from, &request, &context, remaining_ms, claim.clone());
            } else {
                self.send_request(*core, request_id, conn, kind, &context);
            }
        }
    }

    /// Writes the command with which a client waits for the `keys` of one core. It must name all of
    /// them: that core locks the named keys when it wakes the client.
    fn wait_command(
        &self,
        context: &RequestContext<'_>,
        (core, keys): (CoreId, Args<'_>),
        (remaining_ms, seconds): (u64, &[u8]),
        out: &mut OwnedArgs,
    ) -> &'static CommandSpec {
        let (spec, args) = (context.meta.spec, context.args);
        out.clear();
        let keys = match spec.route {
            CommandRoute::Keys(MultiKeyPlan::Streams) => {
                let is_here = |index: &usize| self.colocation.shard_of_key(&args[*index]) == core;
                let indices: Vec<usize> = spec.key_indices(args).filter(is_here).collect();
                *out = wait::command_for_keys(args, &indices, remaining_ms);
                return spec;
            }
            // `BLMOVEM` may need several items. The source replaces a destination on another shard.
            CommandRoute::Keys(MultiKeyPlan::BlockingMove)
                if keys.len() > 1 || !moves_one_item(spec) =>
            {
                let mut own: Vec<&[u8]> = args.iter().collect();
                if keys.len() == 1 {
                    own[2] = own[1];
                }
                // The timeout is the last required argument.
                own[usize::from(spec.arity.unsigned_abs()) - 1] = seconds;
                out.extend(own);
                return spec;
            }
            CommandRoute::Keys(MultiKeyPlan::BlockingMove) => args.first(2).from(1),
            _ => keys,
        };
        // Otherwise a stand-in that waits for keys of the same type.
        let spec = match spec.group {
            _ if pops_one_item(spec) => spec,
            CommandGroup::SortedSet => table::spec_by_name("bzpopmin"),
            _ => table::spec_by_name("blpop"),
        };
        out.extend([spec.name.as_bytes()].into_iter().chain(keys).chain([seconds]));
        spec
    }

    /// Handles a shard's report that one of this core's clients was unblocked.
    pub(crate) fn on_blocking_ended(
        &mut self,
        id: RequestId,
        reason: WakeReason,
        args: Args<'_>,
        now: TurnTime,
    ) {
        let RequestId::FanOut { fan_out: index, part } = id else {
            unreachable!("clients wait by fan-outs");
        };
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let conn = fan_out.conn;
        fan_out.failure = match reason {
            WakeReason::Truncated => Some(FanOutFailure::ReplyTooLong),
            WakeReason::Failed => Some(FanOutFailure::NotDurable),
            _ => fan_out.failure,
        };
        if reason == WakeReason::Demoted && !fan_out.is_unblocked {
            self.unblock_session(conn, UnblockMode::Demoted);
        }
        match self.ongoing.fan_outs[index as usize].kind {
            FanOutKind::Blocking { since_us } if reason == WakeReason::KeysLocked => {
                self.resume_with_locks(index, since_us, args);
                self.advance_transaction(index, now);
            }
            FanOutKind::Blocking { .. } => {
                let mut fan_out = self.ongoing.fan_outs.remove(index as usize);
                let reply = match reason {
                    // An item that was already popped for the client is not lost, even after
                    // `CLIENT UNBLOCK`.
                    WakeReason::Reply => Some(args[0].to_vec()),
                    _ => fan_out.reply_override.take(),
                };
                self.finish_blocking_command(&mut fan_out, reply, now);
            }
            _ => self.on_shard_wakeup(index, part as usize, reason, args, now),
        }
    }

    /// Resumes a client whose keys are all on one shard, which has locked them. The command
    /// continues as a multi-step command.
    fn resume_with_locks(&mut self, index: u32, since_us: u64, command_args: Args<'_>) {
        let meta = self.ongoing.fan_outs[index as usize].meta;
        let args: OwnedArgs = command_args.from(1).into();
        let context =
            meta.with_args(args.as_args(), TurnTime { mono_us: since_us, ..TurnTime::default() });
        let CommandRoute::Keys(plan) = meta.spec.route else { unreachable!("it waits for keys") };
        let (mut multi_step, locks) = self.plan_multi_step(&context, plan);
        multi_step.was_blocked = true;
        let mut state = multi_step.into_transaction(locks, false);
        state.stage = TransactionStage::Blocked;
        self.ongoing.fan_outs.store_transaction(index, state);
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.responses = vec![command_args[0].to_vec()];
        fan_out.args = args;
    }

    /// Handles one shard's response to a multi-shard wait, and cancels the wait on the others. The
    /// command continues once all have responded, or one has served it.
    fn on_shard_wakeup(
        &mut self,
        index: u32,
        part: usize,
        reason: WakeReason,
        args: Args<'_>,
        now: TurnTime,
    ) {
        let mut state = self.ongoing.fan_outs.take_transaction(index);
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        match reason {
            WakeReason::KeysLocked => fan_out.responses[part] = args[0].to_vec(),
            // The retry reports an error, if it still applies.
            WakeReason::Reply if !args[0].starts_with(b"-") => {
                state.work.multi_step().reply = args[0].to_vec();
            }
            _ => {}
        }
        let (conn, pending) = (fan_out.conn, fan_out.pending_responses as usize);
        let is_served =
            state.work.multi_step().claim.take().is_some_and(|claim| claim.winner().is_some());
        fan_out.pending_responses -= if is_served { pending as u32 } else { 1 };
        // The other shards drop a served client by themselves.
        if !is_served && pending == state.locks.shards.len() {
            for (_, (core, _)) in
                state.locks.shards.iter().enumerate().filter(|(at, _)| *at != part)
            {
                self.send_notice(*core, conn, RequestKind::StopWaiting, &[]);
            }
        }
        self.ongoing.fan_outs.store_transaction(index, state);
        if pending == 1 || is_served {
            self.advance_transaction(index, now);
        }
    }

    /// Retries a blocked command, unless its wait is over. If `CLIENT PAUSE` covers it, it is
    /// retried later. Some of its shards may have responded that they have locked its keys.
    pub(super) fn retry_blocked_command(
        &mut self,
        index: u32,
        mut state: Box<TransactionState>,
        now: TurnTime,
    ) {
        let lock_responses = std::mem::take(&mut self.ongoing.fan_outs[index as usize].responses);
        let FanOut { conn, meta, failure, .. } = self.ongoing.fan_outs[index as usize];
        let popped = Some(std::mem::take(&mut state.work.multi_step().reply))
            .filter(|reply| !reply.is_empty());
        let has_ended = popped.is_some()
            || failure.is_some()
            || now.mono_us
                >= self.ongoing.fan_outs.client_deadline_us(index, state.work.multi_step())
            || self.engine.draining
            || !self.sessions.is_open(conn);
        let rejection = if has_ended { None } else { self.recheck_command(index, now) };
        if has_ended || rejection.is_some() {
            self.release_acquired_locks(&state.locks, &lock_responses, conn);
            let mut fan_out = self.ongoing.fan_outs.remove(index as usize);
            let reply = popped.or(rejection).or(fan_out.reply_override.take());
            return self.finish_blocking_command(&mut fan_out, reply, now);
        }
        if self.ongoing.pause.covers(meta.spec) {
            self.release_acquired_locks(&state.locks, &lock_responses, conn);
            self.ongoing.fan_outs.store_transaction(index, state);
            return self.ongoing.parked.add_command(WakeOn::EndOfTurn, index);
        }
        state.stage = TransactionStage::Locking;
        if lock_responses.iter().any(|response| response != WOULD_BLOCK) {
            state.locks.restart_partial();
        } else {
            state.locks.restart();
        }
        self.sessions.set_blocked(conn, false);
        self.ongoing.fan_outs[index as usize].responses = lock_responses;
        self.ongoing.fan_outs.store_transaction(index, state);
        self.advance_transaction(index, now);
    }

    /// Handles a retry that runs into a script past `busy-reply-threshold`. The client is not
    /// refused for that, but retried at the next tick.
    pub(super) fn stay_blocked(&mut self, index: u32, mut state: Box<TransactionState>) {
        let fan_out = &self.ongoing.fan_outs[index as usize];
        let (conn, spec, command_args) = (fan_out.conn, fan_out.meta.spec, fan_out.args.as_args());
        let keys = spec.key_indices(command_args).map(|index| &command_args[index]);
        let shards = self.group_by_shard(keys);
        self.release_locks(&state.locks, conn);
        // The refusal has truncated this list. The slot check and the write estimates must remain.
        state.locks.shards = shards;
        state.locks.restart();
        for (core, _) in &state.locks.shards {
            self.send_notice(*core, conn, RequestKind::EndWakeup, &[]);
        }
        state.stage = TransactionStage::Blocked;
        self.sessions.set_blocked(conn, true);
        self.ongoing.fan_outs[index as usize].responses =
            vec![WOULD_BLOCK.to_vec(); state.locks.shards.len()];
        self.ongoing.fan_outs.store_transaction(index, state);
        self.ongoing.parked.add_command(WakeOn::NextTick, index);
    }

    /// Finishes a client's wait. Without a reply, it gets the timeout reply.
    fn finish_blocking_command(
        &mut self,
        fan_out: &mut FanOut,
        reply: Option<Vec<u8>>,
        now: TurnTime,
    ) {
        let reply = reply.unwrap_or_else(|| {
            let mut reply = Vec::new();
            Reply::new(&mut reply, fan_out.meta.protocol).null_array();
            reply
        });
        self.metrics.timing.start_batch(1);
        fan_out.add_slow_time(self.metrics.timing.take_sample(0));
        self.log_costly_fan_out(fan_out, reply.len(), now);
        self.end_blocked_fan_out(fan_out, reply);
    }
}
