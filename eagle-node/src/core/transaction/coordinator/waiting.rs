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
//! memory may be short. Based on `unblockClientOnKey` of Redis 7.2.

use eagle_resp::{Args, OwnedArgs, Reply};
use eagle_shard::{
    command::{list::pass::shows_one, stream::wait},
    spec::{Group, Route, Steps},
};

use super::{
    Coordination, TransactionStage,
    function::{Function, wait_ends_us},
};
use crate::{
    core::{
        Core,
        blocked::{serving::WaitEnd, table::Until, unblock::Unblocked},
        connection::Session,
        dispatch::context::{Flow, RequestContext, Terms},
        locks::acquire::LockedKeys,
        rpc::message::{REFUSED, RequestId, RequestKind},
        transaction::fan_out::{Failure, FanOut, FanOutKind},
    },
    origin::{ConnId, CoreId, Now},
    table,
};

impl Core {
    /// Starts a blocking command whose keys are on one shard.
    pub(crate) fn begin_await(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        owner: CoreId,
    ) -> Flow {
        let plan = FanOutKind::Await { since_us: context.now.mono_us };
        let fan_out = self.begin_fan_out(session, context, plan, 1, true);
        self.send_request(
            owner,
            RequestId::FanOut { fan_out, part: 0 },
            session.conn,
            RequestKind::Await,
            context,
        );
        Flow::Stop
    }

    /// Asks each shard to report when one of its keys has data.
    pub(super) fn watch_elsewhere(
        &mut self,
        this: &mut Coordination,
        index: u32,
        conn: ConnId,
        context: RequestContext<'_>,
    ) {
        let function = this.work.function();
        (this.stage, function.was_blocked) = (TransactionStage::Waiting, true);
        let (steps, until_us) = (function.steps, self.wait_ends_us_of(index, function));
        self.begins_to_wait(conn);
        let left_us = until_us.saturating_sub(context.now.mono_us);
        let seconds = if until_us == u64::MAX { 0.0 } else { left_us.max(1) as f64 / 1e6 };
        let seconds = format!("{seconds:.6}");
        // A command that moves an item only waits for the source.
        let source = (steps == Some(Steps::AwaitPass)).then(|| self.key_at(context.args, 1).bytes);
        let shards = &this.locks.shards;
        let is_watched = |part: &usize| {
            source.is_none_or(|source| shards[*part].1.as_args().iter().any(|key| key == source))
        };
        let watched: Vec<usize> = (0..shards.len()).filter(is_watched).collect();
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.awaited = watched.len() as u32;
        fan_out.parts = vec![REFUSED.to_vec(); shards.len()];
        for part in watched {
            let (core, keys) = &shards[part];
            let (spec, args): (_, OwnedArgs) = if steps == Some(Steps::Streams) {
                let here = |index: &usize| self.owner(&self.key_at(context.args, *index)) == *core;
                let indices: Vec<usize> =
                    context.terms.spec.key_indices(context.args).filter(here).collect();
                let left_ms = if until_us == u64::MAX { 0 } else { left_us.div_ceil(1000).max(1) };
                (context.terms.spec, wait::part(context.args, &indices, left_ms))
            } else if let Some(source) = source.filter(|_| !shows_one(context.terms.spec)) {
                // The command may need the list to have several items.
                let words = context.args.iter().enumerate().map(|(at, word)| match at {
                    2 => source,
                    5 => seconds.as_bytes(),
                    _ => word,
                });
                (context.terms.spec, words.collect())
            } else {
                // A stand-in for any command that waits for keys of this type.
                let is_set = context.terms.spec.group == Group::SortedSet;
                let spec = table::named(if is_set { "bzpopmin" } else { "blpop" });
                let keys = keys.as_args();
                let keys = keys.iter().filter(|key| source.is_none_or(|source| *key == source));
                let name = std::iter::once(spec.name.as_bytes());
                (spec, name.chain(keys).chain([seconds.as_bytes()]).collect())
            };
            let terms = Terms { spec, key: None, ..context.terms };
            let context = RequestContext { terms, args: args.as_args(), ..context };
            let request_id = RequestId::FanOut { fan_out: index, part: part as u32 };
            self.send_request(*core, request_id, conn, RequestKind::AwaitKeys, &context);
        }
    }

    /// Handles a shard's report that one of this core's clients was unblocked.
    pub(crate) fn unblocked(&mut self, request_id: RequestId, args: Args<'_>, now: Now) {
        let RequestId::FanOut { fan_out: index, part } = request_id else {
            unreachable!("clients wait by fan-outs");
        };
        let (wait_end, fan_out) = (WaitEnd::of(args), &mut self.ongoing.fan_outs[index as usize]);
        let conn = fan_out.conn;
        if wait_end == WaitEnd::Demoted && !fan_out.is_unblocked {
            self.end_wait(conn, Unblocked::Demoted);
        }
        match self.ongoing.fan_outs[index as usize].kind {
            FanOutKind::Await { since_us } if wait_end == WaitEnd::Turn => {
                self.begin_turn(index, since_us, args.from(1));
                self.coordinate(index, now);
            }
            FanOutKind::Await { .. } => {
                let mut fan_out = self.ongoing.fan_outs.remove(index as usize);
                let reply = match wait_end {
                    // An item that was already popped for the client is not lost, even after
                    // `CLIENT UNBLOCK`.
                    WaitEnd::Reply => Some(args[1].to_vec()),
                    _ => fan_out.instead.take(),
                };
                fan_out.failed = match wait_end {
                    WaitEnd::Cut => Some(Failure::Length),
                    WaitEnd::Failed => Some(Failure::NotDurable),
                    _ => None,
                };
                self.end_waited(&mut fan_out, reply, now);
            }
            _ => self.watched(index, part, (wait_end == WaitEnd::Turn).then(|| &args[1]), now),
        }
    }

    /// Resumes a client whose keys are all on one shard, which has locked them. The command
    /// continues as a multi-step command.
    fn begin_turn(&mut self, index: u32, since_us: u64, words: Args<'_>) {
        let terms = self.ongoing.fan_outs[index as usize].terms;
        let args: OwnedArgs = words.from(1).into();
        let context = RequestContext { terms, args: args.as_args(), room: 0, now: Now::default() };
        let Route::Keys(steps) = terms.spec.route else { unreachable!("it waits for keys") };
        let keys = terms.spec.key_indices(context.args).map(|index| &context.args[index]);
        let (steps, until_us) = (Some(steps), wait_ends_us(&context, since_us));
        let function = Function { steps, until_us, was_blocked: true, ..Function::default() };
        let locks = LockedKeys::of(terms.spec, self.by_shard(keys));
        let mut this = function.with(terms.spec, locks, false);
        this.stage = TransactionStage::Waiting;
        self.await_responses(index, this);
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.parts = vec![words[0].to_vec()];
        fan_out.args = args;
    }

    /// Handles one shard's response to a multi-shard wait. `turn` is its lock response if it has
    /// locked the client's keys, or `None` if the wait ended there. The command is retried once all
    /// shards have responded.
    fn watched(&mut self, index: u32, part: u32, turn: Option<&[u8]>, now: Now) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let is_first = fan_out.awaited as usize == fan_out.parts.len();
        fan_out.awaited -= 1;
        if let Some(response) = turn {
            fan_out.parts[part as usize] = response.to_vec();
        }
        let (conn, left) = (fan_out.conn, fan_out.awaited);
        if left == 0 {
            self.coordinate(index, now);
        } else if is_first {
            self.tell_to_leave(conn);
        }
    }

    /// Retries a blocked command, unless its wait is over. If `CLIENT PAUSE` covers it, it is
    /// retried later. `turns` are its shards' responses, some of which have locked its keys.
    pub(super) fn try_again(
        &mut self,
        index: u32,
        mut this: Box<Coordination>,
        turns: Vec<Vec<u8>>,
        now: Now,
    ) {
        let FanOut { conn, terms, .. } = self.ongoing.fan_outs[index as usize];
        let is_over = now.mono_us >= self.wait_ends_us_of(index, this.work.function())
            || self.draining
            || !self.sessions.is_open(conn);
        let refusal = if is_over { None } else { self.why_refused_by_now(index, now) };
        if is_over || refusal.is_some() {
            self.unlock_part(&this.locks, &turns, conn, now);
            let mut fan_out = self.ongoing.fan_outs.remove(index as usize);
            let reply = refusal.or(fan_out.instead.take());
            return self.end_waited(&mut fan_out, reply, now);
        }
        if self.ongoing.pause.stops(terms.spec) {
            self.unlock_part(&this.locks, &turns, conn, now);
            self.await_responses(index, this);
            return self.ongoing.parked.add_command(Until::EndOfTurn, index);
        }
        this.stage = TransactionStage::Locking;
        if turns.iter().any(|response| response != REFUSED) {
            this.locks.begin_in_part();
        } else {
            this.locks.begin_again();
        }
        self.waits_no_longer(conn);
        self.ongoing.fan_outs[index as usize].parts = turns;
        self.await_responses(index, this);
        self.coordinate(index, now);
    }

    /// Handles a retry that runs into a busy script. The client is not refused for that, but
    /// retried at the next tick.
    pub(super) fn stay_blocked(&mut self, index: u32, mut this: Box<Coordination>, now: Now) {
        let fan_out = &self.ongoing.fan_outs[index as usize];
        let (conn, spec, words) = (fan_out.conn, fan_out.terms.spec, fan_out.args.as_args());
        let keys = spec.key_indices(words).map(|index| &words[index]);
        let locks = LockedKeys::of(spec, self.by_shard(keys));
        self.unlock(&std::mem::replace(&mut this.locks, locks), conn, now);
        this.stage = TransactionStage::Waiting;
        self.begins_to_wait(conn);
        self.ongoing.fan_outs[index as usize].parts =
            vec![REFUSED.to_vec(); this.locks.shards.len()];
        self.await_responses(index, this);
        self.ongoing.parked.add_command(Until::NextTick, index);
    }

    /// A client's deadline in monotonic microseconds, or 0 if it was unblocked.
    fn wait_ends_us_of(&self, index: u32, function: &Function) -> u64 {
        if self.ongoing.fan_outs[index as usize].is_unblocked { 0 } else { function.until_us }
    }

    /// Finishes a client's wait. Without a reply, it gets the timeout reply.
    fn end_waited(&mut self, fan_out: &mut FanOut, reply: Option<Vec<u8>>, now: Now) {
        self.metrics.samples.begin(1);
        let reply = reply.unwrap_or_else(|| {
            let mut reply = Vec::new();
            Reply::new(&mut reply, fan_out.terms.protocol).null_array();
            reply
        });
        fan_out.add_slow(self.metrics.samples.sample(0));
        self.note_fan_out(fan_out, reply.len(), now);
        self.end_fan_out(fan_out, reply);
    }
}
