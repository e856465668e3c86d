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
//! **A woken client runs its own command by its original plan, after the checks of a new request.**
//! These follow its last wait for a lock. A client of Redis 7.2 gets the same errors.
//!
//! `index` identifies the command's *fan-out*, its entry in the table of commands that await other
//! cores. A *multi-step* command locks its keys on several shards, and then sends requests to them.
//! A response of `WOULD_BLOCK` means that a shard has not locked its keys.

use std::sync::Arc;

use eagle_resp::{Args, OwnedArgs, Reply};
use eagle_shard::{
    command::{list::lmove::moves_one_item, stream::wait},
    spec::{CommandFlags, CommandGroup, CommandRoute, MultiKeyPlan},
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
};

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
        // A command that moves an item only waits for the source.
        let is_move = plan == Some(MultiKeyPlan::BlockingMove);
        let source = is_move.then(|| self.colocation.shard_of_key(&context.args[1]));
        let (shards, fan_out) = (&state.locks.shards, &mut self.ongoing.fan_outs[index as usize]);
        fan_out.pending_responses = if is_move { 1 } else { shards.len() as u32 };
        fan_out.responses = vec![WOULD_BLOCK.to_vec(); shards.len()];
        let claim = (is_held && plan == Some(MultiKeyPlan::BlockingPop)).then(Arc::default);
        multi_step.claim.clone_from(&claim);
        let meta = RequestMeta { first_key: None, blocks_again, ..context.meta };
        let (context, kind) =
            (RequestContext { meta, ..context }, RequestKind::BlockOnKeys(deadline_us));
        for (part, (core, _)) in (0..).zip(shards) {
            if source.is_some_and(|source| source != *core) {
                continue;
            }
            let request_id = RequestId::FanOut { fan_out: index, part };
            if is_held {
                let request = PeerRequest::new(request_id, conn, kind, &context);
                let core = hold::use_core(self, *core);
                core.block_client(from, &request, &context, deadline_us, claim.clone());
            } else {
                self.send_request(*core, request_id, conn, kind, &context);
            }
        }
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
        if reason == WakeReason::Contended {
            return self.on_contention(index);
        }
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

    /// Makes a woken client lock in order. It may have ended since.
    fn on_contention(&mut self, index: u32) {
        if let Some(FanOut { kind: FanOutKind::Coordinated(_), conn, .. }) =
            self.ongoing.fan_outs.get(index as usize)
        {
            let (conn, mut state) = (*conn, self.ongoing.fan_outs.take_transaction(index));
            state.locks.is_contended = true;
            self.release_unordered_locks(&mut state.locks, conn);
            self.ongoing.fan_outs.store_transaction(index, state);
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
        if has_ended {
            self.release_acquired_locks(&state.locks, &lock_responses, conn);
            let mut fan_out = self.ongoing.fan_outs.remove(index as usize);
            let reply = popped.or(fan_out.reply_override.take());
            return self.finish_blocking_command(&mut fan_out, reply, now);
        }
        if self.ongoing.pause.covers(meta.spec) {
            self.release_acquired_locks(&state.locks, &lock_responses, conn);
            self.ongoing.fan_outs.store_transaction(index, state);
            return self.ongoing.parked.add_command(WakeOn::EndOfTurn, index);
        }
        state.stage = TransactionStage::Locking;
        state.locks.restart_woken(&lock_responses);
        self.sessions.set_blocked(conn, false);
        self.ongoing.fan_outs[index as usize].responses = lock_responses;
        self.ongoing.fan_outs.store_transaction(index, state);
        self.advance_transaction(index, now);
    }

    /// Handles a retry that runs into a script past `busy-reply-threshold`. The client is not
    /// refused for that, but retried at the next tick.
    pub(super) fn stay_blocked(&mut self, index: u32, mut state: Box<TransactionState>) {
        let conn = self.ongoing.fan_outs[index as usize].conn;
        self.release_locks(&state.locks, conn);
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
