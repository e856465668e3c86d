//! Multi-step commands: those on keys of several shards (RENAME, SMOVE, LCS and others), on all
//! shards (FLUSHALL, SWAPDB, BGSAVE), or in slices. Each is an async function.
//!
//! ```text
//!  keys are locked ─▶ the command's async function ─▶ the coordinator commits
//!                      │ ▲
//!                      │ └─ responses
//!                      └──▶ requests to shards. No data? Unlock, and block the client
//! ```

use eagle_resp::{OwnedArgs, Protocol, Reply};
use eagle_shard::{
    call::DbId,
    command::{self as data, list::pass::Pass},
    error::Error,
    memory::reservation::Reservation,
    spec::{Flags, Spec, Steps, Traits},
};

use super::{
    Coordination, TransactionStage, Work,
    running::{Command, CommandEnd, Exchange, RunningCommand, StepRequest},
};
use crate::{
    core::{
        Core,
        blocked::table::Until,
        cluster::redirect::SlotCheck,
        connection::{Session, command_memory::fetches_values},
        dispatch::context::{Flow, RequestContext, Terms},
        jobs::{BackgroundJob, Task},
        locks::acquire::LockedKeys,
        rpc::message::RequestKind,
        transaction::{
            fan_out::{Failure, FanOut, FanOutKind},
            snapshot::{NOBODY, Saving},
        },
    },
    origin::Now,
    table,
};

/// The state of a multi-step command.
#[derive(Debug, Default)]
pub(crate) struct Function {
    /// `None`: all keys of every shard are locked, and the command runs on each.
    pub(super) steps: Option<Steps>,
    /// The destination's database and whether it may be overwritten (COPY).
    pub(super) target: Option<(DbId, bool)>,
    /// The client's deadline, in monotonic microseconds (BLPOP).
    pub(super) until_us: u64,
    /// The client was blocked, and is being retried.
    pub(super) was_blocked: bool,
    /// How often it was restarted because its result did not fit in the pool.
    pub(super) retries: usize,
    /// The snapshot that it takes (SAVE).
    pub(super) saving: Option<Saving>,
    pub(super) running: Option<RunningCommand>,
    /// When it started waiting for memory to fetch its values, in monotonic microseconds.
    pub(super) fetch_waits_since_us: Option<u64>,
    /// Allows it to fetch its values although other commands have used up the memory for that.
    pub(super) overdraft: Option<Reservation>,
    /// It is a flush, after which the index definitions are persisted.
    pub(super) stores_definitions: bool,
    /// Its reply, once it has run.
    pub(super) reply: Vec<u8>,
}

impl Function {
    /// The command that takes a snapshot.
    pub(crate) fn of_snapshot(saving: Saving) -> Self {
        Self { saving: Some(saving), ..Self::default() }
    }

    /// Wraps it in a transaction. If it `is_within` an `EXEC` or a script, that holds the locks.
    pub(crate) fn with(self, spec: &Spec, locks: LockedKeys, is_within: bool) -> Box<Coordination> {
        let mut this =
            Coordination::new(locks, is_two_phase(spec, self.steps), Work::Function(self));
        this.is_within = is_within;
        this
    }

    /// Whether it fetches values, and restarts if there is no memory for them.
    fn is_speculative(&self) -> bool {
        matches!(self.steps, Some(Steps::Fetch | Steps::Derive)) && self.overdraft.is_none()
    }

    pub(super) fn is_slicing(&self) -> bool {
        self.running.as_ref().is_some_and(RunningCommand::is_slicing)
    }
}

impl Work {
    /// The multi-step command of a transaction that is known to run one.
    pub(super) fn function(&mut self) -> &mut Function {
        let Self::Function(function) = self else { unreachable!("it runs a multi-step command") };
        function
    }
}

impl Core {
    /// Starts a multi-step command by locking its keys.
    pub(crate) fn begin_steps(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
        steps: Steps,
    ) -> Flow {
        let target = match self.target(&context, steps) {
            Ok(target) => target,
            Err(_) => return self.reply_argument_error(session, context),
        };
        if !context.terms.spec.keys_are_whole(context.args) {
            return self.reply_argument_error(session, context);
        }
        if let Err(error) = self.admit_whole(context.terms.spec) {
            return self.refuse_begun(session, table::row(context.terms.spec), error);
        }
        let keys = context.terms.spec.key_indices(context.args).map(|index| &context.args[index]);
        let is_everything = steps == Steps::Derive;
        let mut locks = match is_everything {
            true => LockedKeys::everything(context.terms.spec, self.cores),
            false => LockedKeys::of(context.terms.spec, self.by_shard(keys)),
        };
        locks.to_write = self.written_by_steps(&context, steps);
        if context.terms.slot_check != SlotCheck::Free {
            let keys =
                context.terms.spec.key_indices(context.args).map(|index| &context.args[index]);
            self.check_when_locked(
                &mut locks,
                keys.collect::<OwnedArgs>().as_args(),
                context.terms.slot_check,
            );
        }
        let until_us = wait_ends_us(&context, context.now.mono_us);
        let function =
            Function { steps: Some(steps), target: Some(target), until_us, ..Function::default() };
        self.call_function(session, &context, function, locks)
    }

    /// Starts a command on all keys by locking all shards. Without locks it could run between two
    /// steps of another command, and the result would not be serializable.
    pub(crate) fn begin_everywhere(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
    ) -> Flow {
        let mut locks = LockedKeys::everything(context.terms.spec, self.cores);
        if session.sees_one_shard() {
            locks.shards.retain(|(core, _)| *core == self.id);
        }
        self.call_function(session, &context, Function::default(), locks)
    }

    fn call_function(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        function: Function,
        locks: LockedKeys,
    ) -> Flow {
        let this = function.with(context.terms.spec, locks, session.keys_are_locked());
        let fan_out = self.begin_fan_out(session, context, FanOutKind::Coordinated(this), 0, true);
        self.coordinate(fan_out, context.now);
        Flow::Stop
    }

    /// Runs a malformed command on this core's shard, which touches no key and replies with the
    /// argument error.
    pub(crate) fn reply_argument_error(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
    ) -> Flow {
        self.execute_for(session, &context);
        Flow::Next
    }

    /// The destination database, and whether the command may overwrite.
    fn target(&self, context: &RequestContext<'_>, steps: Steps) -> Result<(DbId, bool), Error> {
        match steps {
            Steps::Copy => {
                let options = data::key::parse_copy(
                    context.args,
                    context.terms.db,
                    self.shard.config().databases,
                )?;
                if options.db == context.terms.db && context.args.get(1) == context.args.get(2) {
                    return Err(Error::SameObject);
                }
                Ok((options.db, options.replace))
            }
            Steps::Move => {
                Ok((context.terms.db, !context.terms.spec.traits.contains(Traits::KEEPS_OLD)))
            }
            Steps::SetAll => {
                data::many::may_set(context.terms.spec, context.args, context.now.unix, 0, 0)
                    .map(|_| (context.terms.db, true))
            }
            Steps::Pass => {
                Pass::parse(context.terms.spec, context.args).map(|_| (context.terms.db, true))
            }
            Steps::AwaitPass => {
                Pass::parse(context.terms.spec, context.args)?;
                data::waiting::timeout(context.terms.spec, context.args)
                    .map(|_| (context.terms.db, true))
            }
            Steps::Await => data::waiting::timeout(context.terms.spec, context.args)
                .map(|_| (context.terms.db, true)),
            _ => Ok((context.terms.db, true)),
        }
    }

    /// Starts a command's async function, once its keys are locked.
    pub(super) fn begin_function(&mut self, index: u32, mut this: Box<Coordination>, now: Now) {
        let FanOut { conn, terms, failed, .. } = self.ongoing.fan_outs[index as usize];
        if this.locks.is_busy && conn == NOBODY {
            self.unlock(&this.locks, conn, now);
            this.locks = LockedKeys::everything(terms.spec, self.cores);
            this.stage = TransactionStage::Locking;
            self.await_responses(index, this);
            return self.ongoing.parked.add_command(Until::NextTick, index);
        }
        let function = this.work.function();
        if this.locks.is_busy && function.was_blocked {
            return self.stay_blocked(index, this, now);
        }
        if this.locks.obstacle.is_some() || failed.is_some() {
            let reply = this.locks.obstacle.take().unwrap_or_default();
            return self.commit_function(index, this, reply, now);
        }
        function.stores_definitions = self.flushes_stored_definitions(&terms);
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        function.running = Some(RunningCommand::new(Command {
            steps: function.steps,
            terms,
            args: std::mem::take(&mut fan_out.args),
            shards: std::mem::take(&mut this.locks.shards),
            target: function.target.unwrap_or((terms.db, true)),
            snapshot: function.saving.map_or(0, |saving| saving.number),
            room: self.sessions.output_limit.bytes(),
            now,
            cores: self.cores,
            together: self.together.clone(),
            random: self.rng.u64(..),
            exchange: Exchange::default(),
        }));
        self.run_function(index, this, Vec::new(), now);
    }

    /// Polls a command's function until it awaits responses again or finishes. An error response
    /// ends it.
    pub(super) fn run_function(
        &mut self,
        index: u32,
        mut this: Box<Coordination>,
        responses: Vec<Vec<u8>>,
        now: Now,
    ) {
        let FanOut { conn, terms, failed, .. } = self.ongoing.fan_outs[index as usize];
        let function = this.work.function();
        let Some(mut running) = function.running.take() else {
            return self.fetch_again(index, this, now);
        };
        if failed == Some(Failure::Length) && function.is_speculative() {
            // It has written nothing. It retains its locks, and restarts when there is memory.
            let (command, fan_out) = (running.end(), &mut self.ongoing.fan_outs[index as usize]);
            (this.locks.shards, fan_out.args, fan_out.failed) =
                (command.shards, command.args, None);
            fan_out.release_responses();
            return self.fetch_again(index, this, now);
        }
        let is_left = running.is_slicing() && !terms.spec.writes() && !self.sessions.is_open(conn);
        let error = responses.iter().find(|response| response.first() == Some(&b'-'));
        let end = if error.is_some() || failed.is_some() || is_left {
            CommandEnd::Reply(error.cloned().unwrap_or_default())
        } else {
            match running.go_on(responses) {
                Ok(end) => end,
                Err(requests) => {
                    function.running = Some(running);
                    self.request_step(index, function, &requests, now);
                    return self.await_responses(index, this);
                }
            }
        };
        let command = running.end();
        let end = match end {
            // No other client can add anything meanwhile.
            CommandEnd::Wait(_) if this.is_within => command.wait_in_vain(),
            end => end,
        };
        let retries = self.may_retry_with_room(&mut this, &end);
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        (this.locks.shards, fan_out.args) = (command.shards, command.args);
        match end {
            CommandEnd::Reply(_) if retries => self.retry_with_room(index, this, now),
            CommandEnd::Reply(reply) => self.commit_function(index, this, reply, now),
            CommandEnd::Cut => {
                fan_out.failed = Some(Failure::Length);
                self.commit_function(index, this, Vec::new(), now);
            }
            CommandEnd::Wait(settled) => {
                let args = settled.unwrap_or_else(|| std::mem::take(&mut fan_out.args));
                fan_out.release_responses();
                self.unlock(&this.locks, conn, now);
                let room = self.sessions.output_limit.bytes();
                let context = RequestContext { terms, args: args.as_args(), room, now };
                self.watch_elsewhere(&mut this, index, conn, context);
                self.ongoing.fan_outs[index as usize].args = args;
                self.await_responses(index, this);
            }
        }
    }

    /// Restarts a command whose values could not be fetched, once it is granted the memory.
    fn fetch_again(&mut self, index: u32, mut this: Box<Coordination>, now: Now) {
        let function = this.work.function();
        let since_us = *function.fetch_waits_since_us.get_or_insert(now.mono_us);
        function.overdraft = self.shared.command_memory.fetch_overdraft.poll(since_us);
        if function.overdraft.is_some() {
            return self.begin_function(index, this, now);
        }
        self.await_responses(index, this);
        self.wait_for_memory(index, now);
    }

    /// Sends the requests of a step.
    fn request_step(
        &mut self,
        index: u32,
        function: &Function,
        requests: &[StepRequest],
        now: Now,
    ) {
        let is_step = matches!(
            function.steps,
            Some(Steps::SetAll | Steps::Agree | Steps::Shift | Steps::Pass | Steps::AwaitPass)
        );
        let FanOut { conn, terms, .. } = self.ongoing.fan_outs[index as usize];
        let room = self.sessions.output_limit.bytes();
        self.expect(index, requests.len());
        for (part, request) in requests.iter().enumerate() {
            let args = request.args.as_args();
            let key = request.spec.first_key(args).and_then(|index| args.get(index));
            let key = key.map(|key| self.key(key).hashed);
            let is_speculative = function.is_speculative() && fetches_values(request.spec);
            let terms =
                Terms { spec: request.spec, db: request.db, key, is_step, is_speculative, ..terms };
            let context = RequestContext { terms, args, room, now };
            let kind = (RequestKind::RunLocked, false);
            self.request_part(request.to, index, part, conn, kind, &context);
        }
    }

    /// Propagates a command that has its reply to the replicas, and commits it.
    fn commit_function(
        &mut self,
        index: u32,
        mut this: Box<Coordination>,
        reply: Vec<u8>,
        now: Now,
    ) {
        let (function, fan_out) =
            (this.work.function(), &mut self.ongoing.fan_outs[index as usize]);
        let FanOut { conn, terms, failed, .. } = *fan_out;
        if failed.is_none() {
            let args = std::mem::take(&mut fan_out.args);
            let room = self.sessions.output_limit.bytes();
            let context = RequestContext { terms, args: args.as_args(), room, now };
            let is_part =
                function.steps.is_none() && this.locks.shards.len() < usize::from(self.cores);
            if is_part && terms.spec.writes() {
                // Replicas have different shards, so they need a full sync.
                self.shared.replicas.lose();
            } else {
                self.propagate_whole(function.steps, conn, &context, &reply);
            }
            self.ongoing.fan_outs[index as usize].args = args;
        }
        function.reply = reply;
        if function.stores_definitions {
            // Jobs are submitted at the end of the turn, when the flushed definitions are
            // published.
            self.ongoing.jobs.push(BackgroundJob { fan_out: index, task: Task::StoreDefinitions });
            return self.await_responses(index, this);
        }
        self.commit_transaction(index, this, now);
    }

    /// Commits a flush once the index definitions have been persisted.
    pub(crate) fn commit_flush(&mut self, index: u32, stored: Result<i64, String>, now: Now) {
        let mut this = self.take_coordination(index);
        if let Err(line) = stored {
            let reply = &mut this.work.function().reply;
            reply.clear();
            Reply::new(reply, Protocol::Resp2).error_line(&line);
        }
        self.commit_transaction(index, this, now);
    }

    /// Sends a command's reply, unless its client waits for a snapshot to finish.
    pub(super) fn reply_to_function(&mut self, fan_out: FanOut, function: Function, now: Now) {
        let fan_out = match function.saving {
            Some(saving) => self.has_cut(fan_out, saving, &function.reply),
            None => Some(fan_out),
        };
        if let Some(fan_out) = fan_out {
            self.note_fan_out(&fan_out, function.reply.len(), now);
            self.end_fan_out(&fan_out, function.reply);
        }
    }
}

/// The deadline of a blocking command that started at `since_us`, in monotonic microseconds.
pub(super) fn wait_ends_us(context: &RequestContext<'_>, since_us: u64) -> u64 {
    if !context.terms.spec.flags.contains(Flags::BLOCKING) {
        return u64::MAX;
    }
    match data::waiting::timeout(context.terms.spec, context.args) {
        Ok(ms @ 1..) => since_us.saturating_add(ms.saturating_mul(1000)),
        _ => u64::MAX,
    }
}

/// Whether a command needs two-phase commit because it may write on several shards. The others
/// write on only one shard, or their writes are invisible until the last step.
fn is_two_phase(spec: &Spec, steps: Option<Steps>) -> bool {
    match steps {
        None | Some(Steps::Streams) => spec.writes(),
        Some(steps) => {
            matches!(
                steps,
                Steps::Move
                    | Steps::SetAll
                    | Steps::Agree
                    | Steps::Shift
                    | Steps::Pass
                    | Steps::AwaitPass
            )
        }
    }
}
