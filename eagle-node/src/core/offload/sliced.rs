//! Advances a [`SlicedCommand`] by one slice in each turn.
//!
//! A removal changes its value in place. So its slices are a transaction of this shard alone, in
//! the log and in the replication stream, like the commands of an `EXEC` that takes many turns. It
//! has no undo, so it only begins with ample space, and then always runs to its end.

use std::mem;

use eagle_resp::OwnedArgs;
use eagle_shard::{
    call::Call,
    command::effect::{EffectBuffer, ExecutedCommand, is_verbatim, reads_result},
    error::Error,
    memory::{
        admission::Admission,
        write_size::{SpaceClass, WriteSize},
    },
    offload::{SliceProgress, SlicedCommand, SlicedRequest},
    shard::{ExecOptions, Shard},
    spec::CommandSpec,
};

use super::{OffloadStage, OffloadedRequest};
use crate::{
    core::{Core, blocked::table::WakeOn},
    engine::{
        ShardEngine,
        execute::NoReply,
        request::{PeerRequest, RequestContext, RequestMeta, RequestScope},
    },
    origin::{ClientId, ConnId, CoreId, NO_CLIENT, TurnTime},
};

/// A sliced command, with what its core adds.
#[derive(Debug)]
pub(super) struct SlicedWork {
    pub(super) command: SlicedCommand,
    /// What replicas get at its end. A thread encodes that, because it may be as long as the value.
    effect: Option<EffectBuffer>,
    /// The transaction of a removal that has begun.
    transaction: Option<ClientId>,
    /// When its first slice ran, in monotonic microseconds.
    started_us: Option<u64>,
}

impl SlicedWork {
    pub(super) fn new(
        engine: &ShardEngine,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
        args: OwnedArgs,
    ) -> Box<Self> {
        let RequestMeta { spec, db, protocol, .. } = context.meta;
        let views = request.views.as_ref().map(|views| views.take());
        let request = SlicedRequest {
            spec,
            args,
            db,
            now: context.now.unix,
            protocol,
            reply_limit: context.reply_bytes_max,
            options: engine.exec_options(Some((from, request.conn)), context),
            is_step: views.is_some(),
        };
        let effect = (is_propagated_whole(&request) || engine.replication.is_on())
            .then(EffectBuffer::default);
        let command = SlicedCommand::new(request, views.unwrap_or_default());
        Box::new(Self { command, effect, transaction: None, started_us: None })
    }

    /// The part that runs on a thread.
    pub(super) fn run_detached(&mut self) {
        eagle_pmem::reached!("offloaded_command_runs");
        let request = &self.command.request;
        let effect = self.effect.as_mut().filter(|_| !is_propagated_whole(request));
        let reads = effect.is_some() && reads_result(request.spec, request.args.as_args());
        self.command.run_detached(reads, |request, shard, db, reply| {
            let (spec, args) = (request.spec, request.args.as_args());
            if let Some(effect) = effect {
                shard.write_effect(&ExecutedCommand { spec, args, db, reply }, effect);
            }
        });
    }
}

/// Whether it is a step whose coordinator propagates the command.
fn is_propagated_whole(request: &SlicedRequest) -> bool {
    request.is_step && is_verbatim(request.spec, request.args.as_args())
}

impl Core {
    /// Runs the next slice of a command.
    pub(super) fn advance_sliced(
        &mut self,
        index: u32,
        request: OffloadedRequest,
        mut work: Box<SlicedWork>,
        now: TurnTime,
    ) {
        let meta = request.request.meta;
        if work.started_us.is_none() {
            work.started_us = Some(now.mono_us);
            // The commands before it in the queue may have used up the memory.
            if !meta.source.is_replayed()
                && let Err(line) =
                    self.engine.admit_command(meta.spec.flags, meta.source, RequestScope::Command)
            {
                work.command.fail(Error::Message(line));
            }
        }
        let refusal = match work.transaction {
            None => self.offloaded_write_error(&meta),
            Some(_) => self.engine.storage_error().filter(|_| self.engine.gate.has_failed()),
        };
        refusal.into_iter().for_each(|line| work.command.fail(Error::Message(line)));
        let event = match self.engine.shard.run_slice(&mut work.command) {
            Ok(SliceProgress::Continues) => WakeOn::NextTurn,
            Ok(SliceProgress::AwaitsDisk) => {
                self.ongoing.schedule_memory_retry(now);
                WakeOn::Retry
            }
            Ok(SliceProgress::NeedsThread) => {
                let stage = OffloadStage::running(work);
                return self.ongoing.schedule_offload(index, request, stage);
            }
            Ok(SliceProgress::Wrote(bytes)) => {
                // As in Redis, `maxmemory` does not refuse a command that has started. Nor does it
                // wait for evictions, because it may have locked the only victims itself.
                _ = self.engine.admit_write(bytes, meta.source);
                WakeOn::NextTurn
            }
            Ok(SliceProgress::Removes(_, _, bytes)) if work.transaction.is_none() => {
                self.begin_removal(index, &meta, &mut work, bytes, now)
            }
            Ok(SliceProgress::Removes(spec, args, _)) => {
                self.remove_slice(meta, &mut work, (spec, &args), now);
                WakeOn::NextTurn
            }
            Ok(SliceProgress::Ends) => return self.finish_sliced(index, request, *work, now),
            Err(error) if self.engine.waits_after_error(&error, now) => WakeOn::Space,
            Err(error) => {
                work.command.fail(error);
                WakeOn::NextTurn
            }
        };
        self.ongoing.schedule_offload(index, request, OffloadStage::Sliced(work, event));
    }

    /// Begins the transaction of a removal that appends about so many bytes.
    fn begin_removal(
        &mut self,
        index: u32,
        meta: &RequestMeta,
        work: &mut SlicedWork,
        bytes: usize,
        now: TurnTime,
    ) -> WakeOn {
        // It is not the client's, which may end another transaction meanwhile.
        let client = (self.id, ConnId { generation: index, ..NO_CLIENT });
        let size = WriteSize { bytes, ..WriteSize::short(SpaceClass::Removes) };
        match self.engine.begin(client, size, meta.source, now) {
            Admission::Waits => return WakeOn::Space,
            Admission::Runs if !self.engine.shard.is_pool_low() => {
                self.engine.coordinate(client.1);
                self.engine.enlist(client.1, self.id);
                (work.transaction, work.effect) = (Some(client), Some(EffectBuffer::default()));
            }
            _ => {
                self.engine.finish(client, &[], false);
                work.command.run_in_one_piece();
            }
        }
        WakeOn::NextTurn
    }

    fn remove_slice(
        &mut self,
        meta: RequestMeta,
        work: &mut SlicedWork,
        (spec, args): (&'static CommandSpec, &OwnedArgs),
        now: TurnTime,
    ) {
        let meta = RequestMeta { spec, scope: RequestScope::Step, is_partial_write: true, ..meta };
        let now = TurnTime { unix: work.command.request.now, ..now };
        let (context, mut reply) = (meta.with_args(args.as_args(), now), Vec::new());
        // A step neither waits nor is truncated, and the end of the command awaits durability.
        _ = self.execute_admitted(
            work.transaction,
            &context,
            &mut reply,
            None,
            Shard::execute_removal_slice,
        );
        work.command.add_removal_reply(reply);
    }

    fn commit_removal(&mut self, client: ClientId, request: &OffloadedRequest) {
        eagle_pmem::reached!("sliced_removal_commits");
        let engine = &mut self.engine;
        if engine.gate.has_failed() {
            // The next start drops the slices so far.
            engine.propagate_transaction_abort(client);
        } else if let Some(shards) = engine.writers(client.1) {
            engine.prepare(client, shards.clone(), request.request.meta.durability);
        }
        engine.propagate_transaction_end(client.1);
        engine.finish(client, &request.keys, false);
        engine.stop_coordinating(client.1);
    }

    /// Makes the result of a command visible, replies, and unlocks its keys.
    fn finish_sliced(
        &mut self,
        index: u32,
        request: OffloadedRequest,
        work: SlicedWork,
        now: TurnTime,
    ) {
        let SlicedWork { mut command, effect, transaction, started_us } = work;
        transaction.into_iter().for_each(|client| self.commit_removal(client, &request));
        let (args, meta) = (mem::take(&mut command.request.args), request.request.meta);
        let context = RequestContext {
            // The shards with the sources of a step have tracked their keys.
            meta: RequestMeta {
                tracks_reads: meta.tracks_reads && !command.request.is_step,
                ..meta
            },
            args: args.as_args(),
            reply_bytes_max: command.request.reply_limit,
            now: TurnTime { unix: command.request.now, ..now },
        };
        self.engine.replication.prepared_effect = effect.filter(|_| !command.ends_with_handler());
        let end = |shard: &mut Shard, call: &mut Call<'_>, options: ExecOptions| {
            shard.end_sliced(call, ExecOptions { may_offload: false, ..options }, &mut command);
            None
        };
        let (client, mut reply) = ((request.from, request.request.conn), Vec::new());
        let executed = self.execute_admitted(Some(client), &context, &mut reply, None, end);
        self.engine.replication.prepared_effect = None;
        if matches!(executed, Err(NoReply::Stalled)) {
            // Its handler has run, and lacks space.
            command.request.args = args;
            let work =
                Box::new(SlicedWork { command, effect: None, transaction: None, started_us });
            let stage = OffloadStage::Sliced(work, WakeOn::Space);
            return self.ongoing.schedule_offload(index, request, stage);
        }
        let (executed, pieces) = match command.take_reply() {
            None => (Err(NoReply::Truncated), Vec::new()),
            Some(pieces) => (executed, if pieces.is_empty() { vec![reply] } else { pieces }),
        };
        let ns = 1000 * started_us.map_or(0, |start_us| now.mono_us.saturating_sub(start_us));
        let cost = (ns, pieces.iter().map(Vec::len).sum());
        self.report_sliced_command(request.from, &request.request, args.as_args(), cost);
        self.respond_offloaded(&request, executed, pieces);
        self.release_offload(index, request, now);
        self.ongoing.offload_garbage.push(args.into_bytes());
    }
}
