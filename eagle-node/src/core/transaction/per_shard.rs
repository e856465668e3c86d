//! Commands that are split across shards: `MSET`, `MGET`, `DEL`, `EXISTS`, `KEYS`, `DBSIZE`.
//!
//! ```text
//!  read   lock and read, on all shards at once ─┬─▶ unlock ─▶ reply
//!                                               └─ a key was locked ─▶ lock in order ─▶ read, unlock ─▶ reply
//!  write  lock ─▶ write ─▶ prepared on all shards ─▶ unlock, reply
//! ```
//!
//! At some instant the keys are locked on all shards at once, so other clients see all of a command
//! or nothing.
//!
//! Consecutive pipelined commands of this kind lock their keys together, if they all read or all
//! write. So a pipeline waits once per 32 commands. Their writes form one transaction
//! ([`crate::core::transaction::commit`]). Without persistence, the connection resumes as soon as
//! the shards' parts are sent, because they run first on each shard.
//!
//! Each command is a *fan-out*, an entry in the core's table of commands that await other cores,
//! and so is their batch. `index` identifies one of them. The flag that is passed with a request's
//! kind says whether an enclosing transaction holds the locks. *Credit* limits the requests in
//! flight to another core.

use eagle_pmem::test_hooks::sizes;
use eagle_resp::{ArgRange, OwnedArgs};
use eagle_shard::{
    dash::HashedKey,
    spec::{CommandFlags, CommandRoute, CommandSpec, ReplyMerge},
};
use smallvec::SmallVec;

use crate::{
    core::{
        Core,
        connection::{Session, StopReason},
        dispatch::context::DispatchFlow,
        locks::LockedKeys,
        rpc::message::WOULD_BLOCK,
        transaction::{
            coordinator::{TransactionStage, TransactionState, TransactionWork},
            fan_out::{FanOut, FanOutKind, FanOutTable},
            key_analysis::KeyScope,
            multi,
            plan::TransactionPlan,
        },
    },
    engine::request::{LockRange, RequestContext, RequestKind, RequestMeta, RequestScope},
    origin::{ConnId, CoreId, TurnTime},
};

/// A batch of commands that lock their keys together.
#[derive(Debug)]
pub(crate) struct ShardedBatch {
    /// The spec of the first command.
    spec: &'static CommandSpec,
    /// Their fan-outs, in request order. At the end, only those that wait for the unlock.
    commands: Vec<u32>,
    parts: Vec<ShardPart>,
}

/// A shard's part of a command.
#[derive(Debug)]
struct ShardPart {
    fan_out: u32,
    number: usize,
    to: CoreId,
    /// Its arguments, as ranges of the command's arguments.
    arg_ranges: Vec<ArgRange>,
    hashes: Vec<HashedKey>,
}

impl ShardedBatch {
    /// Whether another command can join this batch.
    pub(crate) fn accepts(&self, spec: &CommandSpec) -> bool {
        let is_per_shard = |spec: &CommandSpec| {
            matches!(spec.route, CommandRoute::Split(_)) && spec.links.is_none()
        };
        // They are refused together, and a delete must not be refused for lack of memory.
        let class = |spec: &CommandSpec| spec.flags & CommandFlags::WRITE_DENYOOM;
        is_per_shard(self.spec) && is_per_shard(spec) && class(spec) == class(self.spec)
    }

    fn reads_all_keys(&self) -> bool {
        self.spec.keys.is_empty()
    }
}

impl FanOutTable {
    /// Makes a batch's transaction wait until all shards have responded to each command.
    fn await_commands(&mut self, index: u32, batch: &ShardedBatch) {
        self[index as usize].pending_responses = batch.commands.len() as u32;
        batch.commands.iter().for_each(|own| self[*own as usize].lock_holder = Some(index));
    }
}

impl Core {
    /// Starts a command that sends each shard its keys, or one without keys that reads every shard.
    /// It joins the batch. In a transaction, which holds its locks, it starts immediately.
    pub(crate) fn begin_split_command(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
        merge: ReplyMerge,
    ) -> DispatchFlow {
        if self.hold.in_transaction() {
            multi::direct::continue_with_locks(self, session);
        }
        // The parts refer to this copy of the arguments.
        let (spec, args) = (context.meta.spec, OwnedArgs::from(context.args));
        let mut buffers = self.hold.buffers.take().unwrap_or_default();
        let split = &mut buffers.split;
        match spec.keys {
            [] => split.broadcast(args.as_args(), self.cores),
            _ => split.fill((spec, args.as_args()), self.locate_keys(&context), spec),
        }
        if !self.has_credit_for_all(session, &split.cores) {
            return DispatchFlow::Wait;
        }
        let name = RequestContext { args: context.args.first(1), ..context };
        let kind = FanOutKind::Merge { merge, key_parts: split.key_parts.clone() };
        let fan_out = self.begin_fan_out(session, &name, kind, split.cores.len(), false);
        let part = |(number, &to): (usize, &CoreId)| {
            let own = &split.parts[to.index()];
            ShardPart {
                fan_out,
                number,
                to,
                arg_ranges: own.ranges.clone(),
                hashes: own.hashes.clone(),
            }
        };
        let parts: Vec<ShardPart> = split.cores.iter().enumerate().map(part).collect();
        self.hold.buffers =
            (context.args.len() <= 2 * sizes::DIRECT_ITEMS_MAX.get()).then_some(buffers);
        self.ongoing.fan_outs[fan_out as usize].args = args;
        if session.keys_are_locked() {
            parts.iter().for_each(|part| {
                self.request_shard_part(part, session.conn, RequestKind::RunLocked, context.now);
            });
            return DispatchFlow::Next;
        }
        let per_shard = &mut self.ongoing.sharded_batch;
        let batch =
            per_shard.get_or_insert(ShardedBatch { spec, commands: Vec::new(), parts: Vec::new() });
        batch.commands.push(fan_out);
        batch.parts.extend(parts);
        DispatchFlow::Next
    }

    /// Starts the commands that were collected from a batch of requests.
    pub(crate) fn send_sharded_batch(&mut self, session: &mut Session, now: TurnTime) {
        let Some(batch) = self.ongoing.sharded_batch.take() else { return };
        session.stop_reason = StopReason::Barrier;
        let (spec, conn) = (batch.spec, session.conn);
        let meta = self.ongoing.fan_outs[batch.commands[0] as usize].meta;
        let index = self.ongoing.fan_outs.add(conn, meta);
        if spec.writes() {
            let locks = self.locks_of_batch(&batch);
            self.ongoing.fan_outs.store_transaction(
                index,
                TransactionState::new(locks, true, TransactionWork::ShardParts(batch)),
            );
            return self.advance_transaction(index, now);
        }
        // Reads try-lock as they execute. Their responses show which shards hold locks.
        let mut locks = LockedKeys::new(spec, Vec::new());
        locks.range = if batch.reads_all_keys() { LockRange::Shard } else { LockRange::Keys };
        let kind = RequestKind::TryLockAndRun(locks.range);
        self.ongoing.fan_outs.await_commands(index, &batch);
        batch.parts.iter().for_each(|part| self.request_shard_part(part, conn, kind, now));
        let mut state = TransactionState::new(locks, false, TransactionWork::ShardParts(batch));
        state.stage = TransactionStage::Running;
        self.ongoing.fan_outs.store_transaction(index, state);
    }

    /// The locks for the keys of all commands.
    fn locks_of_batch(&self, batch: &ShardedBatch) -> LockedKeys {
        let scope = if batch.reads_all_keys() { KeyScope::All } else { KeyScope::Declared };
        let fan_outs =
            batch.commands.iter().map(|command| &self.ongoing.fan_outs[*command as usize]);
        let commands =
            fan_outs.clone().map(|it| it.meta.with_args(it.args.as_args(), TurnTime::default()));
        let keys = fan_outs.flat_map(|fan_out| {
            let args = fan_out.args.as_args();
            fan_out.meta.spec.key_indices(args).filter_map(move |index| args.get(index))
        });
        TransactionPlan::for_commands(self, (batch.spec, scope), commands).locks(self, keys)
    }

    fn request_shard_part(
        &mut self,
        part: &ShardPart,
        conn: ConnId,
        kind: RequestKind,
        now: TurnTime,
    ) {
        let fan_out = &mut self.ongoing.fan_outs[part.fan_out as usize];
        let (args, meta) = (std::mem::take(&mut fan_out.args), fan_out.meta);
        let part_args = args.as_args().with_ranges(&part.arg_ranges);
        let first_key = part.hashes.first().copied();
        let scope = match meta.scope {
            RequestScope::Command if kind.takes_locks() => RequestScope::Internal,
            RequestScope::Command => RequestScope::Part,
            enclosing => enclosing,
        };
        // A removal may exceed the limit anyway, and needs less memory for that.
        let is_partial_write = meta.spec.flags.contains(CommandFlags::DENYOOM);
        let meta = RequestMeta { first_key, scope, is_partial_write, ..meta };
        let context = meta.with_args(part_args, now);
        self.request_part(part.to, part.fan_out, part.number, conn, kind, &context);
        self.ongoing.fan_outs[part.fan_out as usize].args = args;
    }

    /// Handles the responses to the reads, in which each shard has locked its keys or refused.
    pub(super) fn on_batch_read(
        &mut self,
        index: u32,
        mut state: Box<TransactionState>,
        now: TurnTime,
    ) {
        let TransactionWork::ShardParts(batch) = &mut state.work else {
            unreachable!("the work is a sharded batch")
        };
        let (conn, mut is_fully_locked) = (self.ongoing.fan_outs[index as usize].conn, true);
        batch.parts.sort_by_key(|part| part.to);
        for parts in batch.parts.chunk_by(|first, second| first.to == second.to) {
            let (mut hashes, mut locked) = (SmallVec::<_, 16>::new(), 0);
            for part in parts {
                if self.ongoing.fan_outs[part.fan_out as usize].responses[part.number]
                    != WOULD_BLOCK
                {
                    part.hashes.iter().for_each(|key| hashes.push(key.hash.raw().to_ne_bytes()));
                    locked += 1;
                }
            }
            is_fully_locked &= locked == parts.len();
            if locked > 0 {
                self.send_unlock(parts[0].to, conn, &state.locks, hashes.as_flattened());
            }
        }
        self.hold.load.count_try_lock(!is_fully_locked);
        if is_fully_locked {
            // A part may have waited for the disk.
            for command in &batch.commands {
                let denial = self.recheck_permissions(*command, now);
                self.ongoing.fan_outs[*command as usize].reply_override = denial;
            }
            return self.commit_transaction(index, state, now);
        }
        self.release_locks(&state.locks, conn);
        for command in &batch.commands {
            let fan_out = &mut self.ongoing.fan_outs[*command as usize];
            fan_out.lock_holder = None;
            let parts = fan_out.responses.len();
            self.expect_responses(*command, parts);
        }
        (state.locks, state.stage) = (self.locks_of_batch(batch), TransactionStage::Locking);
        state.locks.restart_in_order();
        self.ongoing.fan_outs.store_transaction(index, state);
        self.advance_transaction(index, now);
    }

    /// Sends the shards their parts, once the keys are locked.
    pub(super) fn send_parts(
        &mut self,
        index: u32,
        mut state: Box<TransactionState>,
        now: TurnTime,
    ) {
        let TransactionWork::ShardParts(batch) = &mut state.work else {
            unreachable!("it has parts")
        };
        let needs_lease = batch.spec.writes() && !state.is_nested;
        batch.commands.retain(|command| {
            let conn = self.ongoing.fan_outs[*command as usize].conn;
            let reply = (self.recheck_permissions(*command, now))
                .or_else(|| needs_lease.then(|| self.recheck_lease(conn, now))?);
            let Some(reply) = reply else { return true };
            batch.parts.retain(|part| part.fan_out != *command);
            self.refuse_fan_out(*command, reply);
            false
        });
        if let Some(line) = state.locks.error_reply.take() {
            batch.commands.drain(..).for_each(|command| self.refuse_fan_out(command, line.clone()));
            return self.commit_transaction(index, state, now);
        }
        // The logs and replicas get all parts of a write atomically, so the keys stay locked until
        // each part has run. Otherwise the unlock immediately follows the parts.
        if batch.spec.writes()
            && (!self.engine.shard.config().is_memory_only || self.engine.replication.is_on())
        {
            self.ongoing.fan_outs.await_commands(index, batch);
        } else {
            batch.commands.clear();
        }
        self.metrics.timing.start_batch(batch.parts.len());
        let (conn, kind) = (self.ongoing.fan_outs[index as usize].conn, RequestKind::RunLocked);
        batch.parts.iter().for_each(|part| self.request_shard_part(part, conn, kind, now));
        self.commit_transaction(index, state, now);
    }

    /// Replies to the commands that waited for the unlock.
    pub(super) fn reply_to_sharded_batch(
        &mut self,
        batch_fan_out: &FanOut,
        batch: &ShardedBatch,
        now: TurnTime,
    ) {
        for command in &batch.commands {
            let fan_out = &mut self.ongoing.fan_outs[*command as usize];
            (fan_out.lock_holder, fan_out.failure) =
                (None, fan_out.failure.or(batch_fan_out.failure));
            self.complete_fan_out(*command, now);
        }
        self.sessions.resume_session(batch_fan_out.conn, StopReason::Barrier);
    }
}
