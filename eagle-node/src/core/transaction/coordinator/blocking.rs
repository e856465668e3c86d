//! Blocking commands, as seen from their client's core.
//!
//! ```text
//!  keys on one shard       request ─▶ the shard runs it, or queues the client ─▶ the reply
//!  keys on several shards  no data on any ─▶ block on each ─▶ all respond ─▶ retry
//! ```
//!
//! When a shard reports that the client is next, it has already locked the client's keys, so no
//! other client can take the new items. The wait is cancelled on the other shards, which respond
//! immediately.
//!
//! Before a command is retried, it is checked again: its user may have lost the permission, and
//! memory may be short. A client of Redis 7.2 gets the same errors.
//!
//! `index` identifies the command's *fan-out*, its entry in the table of commands that await other
//! cores. A *multi-step* command locks its keys on several shards, and then sends requests to them.
//! A response of `WOULD_BLOCK` means that a shard has not locked its keys.

use eagle_resp::{Args, OwnedArgs, Reply};
use eagle_shard::{
    command::{list::lmove::moves_one_item, stream::wait},
    spec::{CommandGroup, CommandRoute, MultiKeyPlan},
};

use super::{
    TransactionStage, TransactionState,
    multi_step::{MultiStepCommand, blocking_deadline_us},
};
use crate::{
    core::{
        Core,
        blocked::{serving::WakeReason, table::WakeOn, unblock::UnblockMode},
        connection::Session,
        dispatch::context::DispatchFlow,
        locks::LockedKeys,
        rpc::message::WOULD_BLOCK,
        transaction::fan_out::{FanOut, FanOutFailure, FanOutKind, FanOutTable},
    },
    engine::request::{RequestContext, RequestId, RequestKind, RequestMeta},
    origin::{ConnId, CoreId, TurnTime},
    table,
};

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
        let fan_out_kind = FanOutKind::Blocking { since_us: context.now.mono_us };
        // It awaits one response, and the session runs nothing else meanwhile.
        let fan_out = self.begin_fan_out(session, context, fan_out_kind, 1, true);
        self.send_request(
            owner,
            RequestId::FanOut { fan_out, part: 0 },
            session.conn,
            RequestKind::RunBlocking,
            context,
        );
        DispatchFlow::Stop
    }

    /// Asks each shard to report when one of its keys has data.
    pub(super) fn block_on_shards(
        &mut self,
        state: &mut TransactionState,
        index: u32,
        conn: ConnId,
        context: RequestContext<'_>,
    ) {
        let multi_step = state.work.multi_step();
        (state.stage, multi_step.was_blocked) = (TransactionStage::Blocked, true);
        let (plan, deadline_us) =
            (multi_step.plan, self.ongoing.fan_outs.client_deadline_us(index, multi_step));
        self.sessions.mark_blocked(conn);
        let remaining_us = deadline_us.saturating_sub(context.now.mono_us);
        let seconds = if deadline_us == u64::MAX { 0.0 } else { remaining_us.max(1) as f64 / 1e6 };
        let seconds = format!("{seconds:.6}");
        // A command that moves an item only waits for the source.
        let source =
            (plan == Some(MultiKeyPlan::BlockingMove)).then(|| self.key_at(context.args, 1).bytes);
        let shards = &state.locks.shards;
        let is_watched = |part: &usize| {
            source.is_none_or(|source| shards[*part].1.as_args().iter().any(|key| key == source))
        };
        let watched: Vec<usize> = (0..shards.len()).filter(is_watched).collect();
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.pending_responses = watched.len() as u32;
        fan_out.responses = vec![WOULD_BLOCK.to_vec(); shards.len()];
        for part in watched {
            let (core, keys) = &shards[part];
            let (spec, args): (_, OwnedArgs) = if plan == Some(MultiKeyPlan::Streams) {
                let is_on_shard =
                    |index: &usize| self.owning_core(&self.key_at(context.args, *index)) == *core;
                let indices: Vec<usize> =
                    context.meta.spec.key_indices(context.args).filter(is_on_shard).collect();
                let remaining_ms =
                    if deadline_us == u64::MAX { 0 } else { remaining_us.div_ceil(1000).max(1) };
                (context.meta.spec, wait::command_for_keys(context.args, &indices, remaining_ms))
            } else if let Some(source) = source.filter(|_| !moves_one_item(context.meta.spec)) {
                // `BLMOVEM` may need the list to have several items. The source replaces the
                // destination. The remaining time replaces the timeout.
                let command_args = context.args.iter().enumerate().map(|(at, arg)| match at {
                    2 => source,
                    5 => seconds.as_bytes(),
                    _ => arg,
                });
                (context.meta.spec, command_args.collect())
            } else {
                // A stand-in for any command that waits for keys of this type.
                let is_sorted_set = context.meta.spec.group == CommandGroup::SortedSet;
                let spec = table::spec_by_name(if is_sorted_set { "bzpopmin" } else { "blpop" });
                let keys = keys.as_args();
                let keys = keys.iter().filter(|key| source.is_none_or(|source| *key == source));
                let name = std::iter::once(spec.name.as_bytes());
                (spec, name.chain(keys).chain([seconds.as_bytes()]).collect())
            };
            let meta = RequestMeta { spec, first_key: None, ..context.meta };
            let context = RequestContext { meta, args: args.as_args(), ..context };
            let request_id = RequestId::FanOut { fan_out: index, part: part as u32 };
            self.send_request(*core, request_id, conn, RequestKind::BlockOnKeys, &context);
        }
    }

    /// Handles a shard's report that one of this core's clients was unblocked.
    pub(crate) fn on_blocking_ended(
        &mut self,
        request_id: RequestId,
        args: Args<'_>,
        now: TurnTime,
    ) {
        let RequestId::FanOut { fan_out: index, part } = request_id else {
            unreachable!("clients wait by fan-outs");
        };
        let (wake_reason, fan_out) =
            (WakeReason::from_args(args), &mut self.ongoing.fan_outs[index as usize]);
        let conn = fan_out.conn;
        if wake_reason == WakeReason::Demoted && !fan_out.is_unblocked {
            self.unblock_session(conn, UnblockMode::Demoted);
        }
        match self.ongoing.fan_outs[index as usize].kind {
            FanOutKind::Blocking { since_us } if wake_reason == WakeReason::KeysLocked => {
                self.resume_with_locks(index, since_us, args.from(1));
                self.advance_transaction(index, now);
            }
            FanOutKind::Blocking { .. } => {
                let mut fan_out = self.ongoing.fan_outs.remove(index as usize);
                let reply = match wake_reason {
                    // An item that was already popped for the client is not lost, even after
                    // `CLIENT UNBLOCK`.
                    WakeReason::Reply => Some(args[1].to_vec()),
                    _ => fan_out.reply_override.take(),
                };
                fan_out.failure = match wake_reason {
                    WakeReason::Truncated => Some(FanOutFailure::ReplyTooLong),
                    WakeReason::Failed => Some(FanOutFailure::NotDurable),
                    _ => None,
                };
                self.finish_blocking_command(&mut fan_out, reply, now);
            }
            _ => self.on_shard_wakeup(
                index,
                part,
                (wake_reason == WakeReason::KeysLocked).then(|| &args[1]),
                now,
            ),
        }
    }

    /// Resumes a client whose keys are all on one shard, which has locked them. The command
    /// continues as a multi-step command.
    fn resume_with_locks(&mut self, index: u32, since_us: u64, command_args: Args<'_>) {
        let meta = self.ongoing.fan_outs[index as usize].meta;
        let args: OwnedArgs = command_args.from(1).into();
        let context = RequestContext {
            meta,
            args: args.as_args(),
            reply_bytes_max: 0,
            now: TurnTime::default(),
        };
        let CommandRoute::Keys(plan) = meta.spec.route else { unreachable!("it waits for keys") };
        let keys = meta.spec.key_indices(context.args).map(|index| &context.args[index]);
        let (plan, deadline_us) = (Some(plan), blocking_deadline_us(&context, since_us));
        let multi_step = MultiStepCommand {
            plan,
            deadline_us,
            was_blocked: true,
            ..MultiStepCommand::default()
        };
        let locks = LockedKeys::new(meta.spec, self.group_by_shard(keys));
        let mut state = multi_step.into_transaction(meta.spec, locks, false);
        state.stage = TransactionStage::Blocked;
        self.ongoing.fan_outs.store_transaction(index, state);
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.responses = vec![command_args[0].to_vec()];
        fan_out.args = args;
    }

    /// Handles one shard's response to a multi-shard wait. `lock_response` is its lock response if
    /// it has locked the client's keys, or `None` if the wait ended there. The command is retried
    /// once all shards have responded.
    fn on_shard_wakeup(
        &mut self,
        index: u32,
        part: u32,
        lock_response: Option<&[u8]>,
        now: TurnTime,
    ) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let is_first = fan_out.pending_responses as usize == fan_out.responses.len();
        fan_out.pending_responses -= 1;
        if let Some(response) = lock_response {
            fan_out.responses[part as usize] = response.to_vec();
        }
        let (conn, remaining) = (fan_out.conn, fan_out.pending_responses);
        if remaining == 0 {
            self.advance_transaction(index, now);
        } else if is_first {
            self.broadcast_stop_waiting(conn);
        }
    }

    /// Retries a blocked command, unless its wait is over. If `CLIENT PAUSE` covers it, it is
    /// retried later. `lock_responses` are its shards' responses, some of which have locked its
    /// keys.
    pub(super) fn retry_blocked_command(
        &mut self,
        index: u32,
        mut state: Box<TransactionState>,
        lock_responses: Vec<Vec<u8>>,
        now: TurnTime,
    ) {
        let FanOut { conn, meta, .. } = self.ongoing.fan_outs[index as usize];
        let has_ended = now.mono_us
            >= self.ongoing.fan_outs.client_deadline_us(index, state.work.multi_step())
            || self.engine.draining
            || !self.sessions.is_open(conn);
        let rejection = if has_ended { None } else { self.recheck_command(index, now) };
        if has_ended || rejection.is_some() {
            self.release_acquired_locks(&state.locks, &lock_responses, conn, now);
            let mut fan_out = self.ongoing.fan_outs.remove(index as usize);
            let reply = rejection.or(fan_out.reply_override.take());
            return self.finish_blocking_command(&mut fan_out, reply, now);
        }
        if self.ongoing.pause.covers(meta.spec) {
            self.release_acquired_locks(&state.locks, &lock_responses, conn, now);
            self.ongoing.fan_outs.store_transaction(index, state);
            return self.ongoing.parked.add_command(WakeOn::EndOfTurn, index);
        }
        state.stage = TransactionStage::Locking;
        if lock_responses.iter().any(|response| response != WOULD_BLOCK) {
            state.locks.restart_partial();
        } else {
            state.locks.restart();
        }
        self.sessions.mark_unblocked(conn);
        self.ongoing.fan_outs[index as usize].responses = lock_responses;
        self.ongoing.fan_outs.store_transaction(index, state);
        self.advance_transaction(index, now);
    }

    /// Handles a retry that runs into a script past `busy-reply-threshold`. The client is not
    /// refused for that, but retried at the next tick.
    pub(super) fn stay_blocked(
        &mut self,
        index: u32,
        mut state: Box<TransactionState>,
        now: TurnTime,
    ) {
        let fan_out = &self.ongoing.fan_outs[index as usize];
        let (conn, spec, command_args) = (fan_out.conn, fan_out.meta.spec, fan_out.args.as_args());
        let keys = spec.key_indices(command_args).map(|index| &command_args[index]);
        let locks = LockedKeys::new(spec, self.group_by_shard(keys));
        self.release_locks(&std::mem::replace(&mut state.locks, locks), conn, now);
        state.stage = TransactionStage::Blocked;
        self.sessions.mark_blocked(conn);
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
        self.metrics.timing.start_batch(1);
        let reply = reply.unwrap_or_else(|| {
            let mut reply = Vec::new();
            Reply::new(&mut reply, fan_out.meta.protocol).null_array();
            reply
        });
        fan_out.add_slow_time(self.metrics.timing.take_sample(0));
        self.log_costly_fan_out(fan_out, reply.len(), now);
        self.end_fan_out(fan_out, reply);
    }
}
