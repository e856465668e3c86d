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
//! ([`crate::core::transaction::commit`]). Without a pool, the connection resumes as soon as the
//! parts are sent, because they run first on each shard.

use eagle_resp::{ArgRange, OwnedArgs, Reply};
use eagle_shard::{
    memory::free_space::PartBytes,
    spec::{Flags, Merge, Route, Spec},
};

use crate::{
    core::{
        Core,
        connection::{Halt, Session},
        dispatch::context::{Flow, RequestContext, Terms},
        locks::acquire::{LockedKeys, sum_by_shard},
        rpc::message::{REFUSED, RequestKind},
        transaction::{
            coordinator::{Coordination, TransactionStage, Work},
            fan_out::{FanOut, FanOutKind},
        },
    },
    origin::{ConnId, CoreId, Now},
    table,
};

/// A batch of commands that lock their keys together.
#[derive(Debug)]
pub(crate) struct PerShard {
    /// The spec of the first command.
    spec: &'static Spec,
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
    words: Vec<ArgRange>,
}

impl PerShard {
    /// Whether another command can join this batch.
    pub(crate) fn takes(&self, spec: &Spec) -> bool {
        let is_per_shard = |spec: &Spec| matches!(spec.route, Route::Split(_));
        // They are refused together, and a delete must not be refused for lack of memory.
        let class = |spec: &Spec| spec.flags & Flags::GROW;
        is_per_shard(self.spec) && is_per_shard(spec) && class(spec) == class(self.spec)
    }

    fn reads_everything(&self) -> bool {
        self.spec.keys.is_empty()
    }
}

impl Core {
    /// Starts a command that sends each shard its keys and their arguments.
    pub(crate) fn begin_per_shard(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
        merge: Merge,
    ) -> Flow {
        let mut cores: Vec<CoreId> = Vec::new();
        let mut places = Vec::new();
        for index in context.terms.spec.key_indices(context.args) {
            let owner = self.owner(&self.key_at(context.args, index));
            let part = cores.iter().position(|core| *core == owner).unwrap_or_else(|| {
                cores.push(owner);
                cores.len() - 1
            });
            places.push(part as u16);
        }
        if !self.has_credit_for_all(session, &cores) {
            return Flow::Wait;
        }
        if let Err(error) = self.admit_whole(context.terms.spec) {
            return self.refuse_begun(session, table::row(context.terms.spec), error);
        }
        let step = usize::from(context.terms.spec.keys[0].step);
        let plan = FanOutKind::Merge { merge, places: places.clone() };
        let fan_out = self.begin_fan_out(session, &context, plan, cores.len(), false);
        let words = self.ongoing.fan_outs[fan_out as usize].args.as_args();
        let begin = |(number, to)| ShardPart { fan_out, number, to, words: vec![words.range(0)] };
        let mut parts: Vec<ShardPart> = cores.into_iter().enumerate().map(begin).collect();
        for (index, place) in context.terms.spec.key_indices(context.args).zip(places) {
            parts[usize::from(place)]
                .words
                .extend((index..index + step).map(|index| words.range(index)));
        }
        // Arguments after the last key go to every shard, such as the path of JSON.MGET.
        let shared = context.terms.spec.keys[0].shared(words.len());
        for part in &mut parts {
            part.words.extend(shared.clone().map(|index| words.range(index)));
        }
        self.join_per_shard(session, context, fan_out, parts)
    }

    /// Starts a command that reads every shard.
    pub(crate) fn begin_every(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
        merge: Merge,
    ) -> Flow {
        let cores: Vec<CoreId> = (0..self.cores).map(CoreId).collect();
        if !self.has_credit_for_all(session, &cores) {
            return Flow::Wait;
        }
        let fan_out = self.begin_fan_out(
            session,
            &context,
            FanOutKind::Merge { merge, places: Vec::new() },
            cores.len(),
            false,
        );
        let words = self.ongoing.fan_outs[fan_out as usize].args.as_args();
        let words: Vec<ArgRange> = (0..words.len()).map(|index| words.range(index)).collect();
        let part = |(number, to)| ShardPart { fan_out, number, to, words: words.clone() };
        let parts = cores.into_iter().enumerate().map(part).collect();
        self.join_per_shard(session, context, fan_out, parts)
    }

    /// Adds a command to the batch. In a transaction, which holds its locks, it starts immediately.
    fn join_per_shard(
        &mut self,
        session: &Session,
        context: RequestContext<'_>,
        fan_out: u32,
        parts: Vec<ShardPart>,
    ) -> Flow {
        if session.keys_are_locked() {
            parts.iter().for_each(|part| {
                let kind = (RequestKind::RunPart, true);
                self.request_part_of(part, session.conn, kind, context.now);
            });
            return Flow::Next;
        }
        let (spec, per_shard) = (context.terms.spec, &mut self.ongoing.per_shard);
        let batch =
            per_shard.get_or_insert(PerShard { spec, commands: Vec::new(), parts: Vec::new() });
        batch.commands.push(fan_out);
        batch.parts.extend(parts);
        Flow::Next
    }

    /// Starts the commands that were collected from a batch of requests.
    pub(crate) fn send_per_shard(&mut self, session: &mut Session, now: Now) {
        let Some(batch) = self.ongoing.per_shard.take() else { return };
        session.halt = Halt::Barrier;
        let (spec, conn) = (batch.spec, session.conn);
        let terms = self.ongoing.fan_outs[batch.commands[0] as usize].terms;
        let common = FanOut::new(conn, terms, OwnedArgs::default(), FanOutKind::Reports);
        let index = self.ongoing.fan_outs.insert(common) as u32;
        if spec.writes() {
            let mut locks = self.locks_of_batch(&batch);
            locks.to_write = self.written_by_batch(&batch);
            self.await_responses(index, Coordination::new(locks, true, Work::Parts(batch)));
            return self.coordinate(index, now);
        }
        // Reads try-lock as they execute. Their responses show which shards hold locks.
        let (kind, locks) = match batch.reads_everything() {
            true => (RequestKind::ReadAll, LockedKeys::whole_shards(spec, [])),
            false => (RequestKind::Read, LockedKeys::of(spec, Vec::new())),
        };
        self.await_commands(index, &batch);
        batch.parts.iter().for_each(|part| self.request_part_of(part, conn, (kind, false), now));
        let mut this = Coordination::new(locks, false, Work::Parts(batch));
        this.stage = TransactionStage::Running;
        self.await_responses(index, this);
    }

    /// Makes a batch's transaction wait until all shards have responded to each command.
    fn await_commands(&mut self, index: u32, batch: &PerShard) {
        let fan_outs = &mut self.ongoing.fan_outs;
        fan_outs[index as usize].awaited = batch.commands.len() as u32;
        batch.commands.iter().for_each(|own| fan_outs[*own as usize].locked_by = Some(index));
    }

    /// The locks for the keys of all commands.
    fn locks_of_batch(&self, batch: &PerShard) -> LockedKeys {
        if batch.reads_everything() {
            return LockedKeys::everything(batch.spec, self.cores);
        }
        let fan_outs =
            batch.commands.iter().map(|command| &self.ongoing.fan_outs[*command as usize]);
        let keys = fan_outs.flat_map(|fan_out| {
            let args = fan_out.args.as_args();
            fan_out.terms.spec.key_indices(args).filter_map(move |index| args.get(index))
        });
        LockedKeys::of(batch.spec, self.by_shard(keys))
    }

    /// Estimates what the commands write on each shard.
    fn written_by_batch(&self, batch: &PerShard) -> Vec<(CoreId, PartBytes)> {
        sum_by_shard(batch.parts.iter().map(|part| {
            let fan_out = &self.ongoing.fan_outs[part.fan_out as usize];
            let words = fan_out.args.as_args().with(&part.words);
            (part.to, PartBytes::of(fan_out.terms.spec, words))
        }))
    }

    fn request_part_of(
        &mut self,
        part: &ShardPart,
        conn: ConnId,
        kind: (RequestKind, bool),
        now: Now,
    ) {
        let fan_out = &mut self.ongoing.fan_outs[part.fan_out as usize];
        let (args, terms) = (std::mem::take(&mut fan_out.args), fan_out.terms);
        let words = args.as_args().with(&part.words);
        let key = terms.spec.first_key(words).map(|index| self.key_at(words, index).hashed);
        let context =
            RequestContext { terms: Terms { key, ..terms }, args: words, room: usize::MAX, now };
        self.request_part(part.to, part.fan_out, part.number, conn, kind, &context);
        self.ongoing.fan_outs[part.fan_out as usize].args = args;
    }

    /// Handles the responses to the reads, in which each shard has locked its keys or refused.
    pub(super) fn has_read(&mut self, index: u32, mut this: Box<Coordination>, now: Now) {
        let Work::Parts(batch) = &this.work else { unreachable!("the work is a sharded batch") };
        let (locked, mut is_whole) = (&mut this.locks.shards, true);
        for part in &batch.parts {
            let fan_out = &self.ongoing.fan_outs[part.fan_out as usize];
            if fan_out.parts[part.number] == REFUSED {
                is_whole = false;
                continue;
            }
            let words = fan_out.args.as_args().with(&part.words);
            let keys = fan_out.terms.spec.key_indices(words).filter_map(|index| words.get(index));
            match locked.iter_mut().find(|(core, _)| *core == part.to) {
                Some((_, locked)) => locked.extend(keys),
                None => locked.push((part.to, keys.collect())),
            }
        }
        if is_whole {
            return self.commit_transaction(index, this, now);
        }
        self.unlock(&this.locks, self.ongoing.fan_outs[index as usize].conn, now);
        for command in &batch.commands {
            let fan_out = &mut self.ongoing.fan_outs[*command as usize];
            fan_out.locked_by = None;
            let parts = fan_out.parts.len();
            self.expect(*command, parts);
        }
        (this.locks, this.stage) = (self.locks_of_batch(batch), TransactionStage::Locking);
        this.locks.begin_in_order();
        self.await_responses(index, this);
        self.coordinate(index, now);
    }

    /// Sends the shards their parts, once the keys are locked.
    pub(super) fn send_parts(&mut self, index: u32, mut this: Box<Coordination>, now: Now) {
        let Work::Parts(batch) = &mut this.work else { unreachable!("it has parts") };
        if let Some(line) = this.locks.obstacle.take() {
            batch.commands.drain(..).for_each(|command| self.refuse_fan_out(command, &line));
            return self.commit_transaction(index, this, now);
        }
        // Pools and replicas get all parts of a write atomically, so the keys stay locked until
        // each part has run. Otherwise the unlock immediately follows the parts.
        if batch.spec.writes() && (!self.shard.config().in_place || self.ongoing.stream.is_on()) {
            self.await_commands(index, batch);
        } else {
            batch.commands.clear();
        }
        self.metrics.samples.begin(batch.parts.len());
        let (conn, kind) = (self.ongoing.fan_outs[index as usize].conn, RequestKind::RunPart);
        batch.parts.iter().for_each(|part| self.request_part_of(part, conn, (kind, false), now));
        self.commit_transaction(index, this, now);
    }

    /// Replies to the commands that waited for the unlock.
    pub(super) fn reply_to_parts(&mut self, common: &FanOut, batch: &PerShard, now: Now) {
        for command in &batch.commands {
            let fan_out = &mut self.ongoing.fan_outs[*command as usize];
            (fan_out.locked_by, fan_out.failed) = (None, fan_out.failed.or(common.failed));
            self.complete(*command, now);
        }
        self.resume(common.conn, Halt::Barrier);
    }

    /// Fails a command with an error before any of its parts has started.
    fn refuse_fan_out(&mut self, index: u32, line: &[u8]) {
        let fan_out = self.ongoing.fan_outs.remove(index as usize);
        let row = table::row(fan_out.terms.spec);
        let text = String::from_utf8_lossy(line);
        let text = text.trim_start_matches('-').trim_end();
        self.metrics.stats.rejected_begun_call(row);
        self.metrics.stats.error(Some(row), text);
        let mut reply = Vec::new();
        Reply::new(&mut reply, fan_out.terms.protocol).error_line(text);
        self.end_fan_out(&fan_out, reply);
    }
}
