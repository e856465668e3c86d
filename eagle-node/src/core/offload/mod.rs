//! Offloading: commands on large values run in slices or on a thread pool, while the core serves
//! other clients.
//!
//! ```text
//!  too slow to run inline ─▶ lock the key ─▶ queue ─▶ copy it ─▶ run ─────▶ write ─▶ reply, unlock
//!                                                     slices     a thread   slices
//! ```
//!
//! [`eagle_shard::offload`] describes each step. In each event loop turn, the core copies or writes
//! one bounded slice for each such command. The client's later commands for this shard wait, as
//! they would for a lock. This module runs the steps of a JSON command, and `sliced` all others.
//!
//! A command leaves the queue when its core has a free permit and there is memory for its copy
//! (`core::connection::command_memory`). A reader that finishes passes its permit and its copy to a
//! queued reader of the same value.
//!
//! Each command is a *fan-out*: an entry in the core's table of commands in progress, identified by
//! `index`. Its response is *gated* (held back) until the log is durable up to its position.

mod sliced;

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
};

use eagle_resp::{ArgRange, OwnedArgs};
use eagle_shard::{
    call::Call,
    error::Error,
    memory::reservation::MemoryReservation,
    offload::{OffloadedCommand, OffloadedResult},
    shard::{ExecOptions, Shard},
};

use self::sliced::SlicedWork;
use crate::{
    core::{
        Core,
        blocked::table::WakeOn,
        connection::Session,
        jobs::{BackgroundJob, JobTask},
        ongoing::OngoingWork,
        rpc::{
            link::GatedResponse,
            merge::encode_error,
            message::{LARGE_BUFFER_BYTES, RequestOutcome},
        },
        transaction::fan_out::{FanOut, FanOutKind, FanOutTable},
    },
    engine::{
        admission::READ_ONLY_REPLICA,
        execute::{ExecOutcome, NoReply},
        locks::KeyHashes,
        request::{PeerRequest, RequestContext, RequestId, RequestKind, RequestMeta, RequestScope},
    },
    origin::{CoreId, NO_CLIENT, TurnTime},
    shared::holds::sliced_writes::SlicedWriteGuard,
};

/// Arguments of at least this size are not copied: the command takes over its session's input
/// buffer.
const ZERO_COPY_BYTES_MIN: usize = 1 << 20;

/// The bytes freed per turn, which takes about 100 us.
const FREE_BYTES_PER_TURN: usize = 2 << 20;

/// The maximum buffers queued for incremental freeing. Further ones are freed immediately.
const GARBAGE_BUFFERS_MAX: usize = 4;

/// The maximum running commands of each queue. With two, a short one can overtake a long one.
const RUNNING_MAX: usize = 2;

/// The error of a command that cannot be queued.
const QUEUE_FULL: &str =
    "OOM queued commands on large JSON documents would take more than 'maxmemory-clients'";

/// The offloaded commands of a core that have not started.
#[derive(Debug, Default)]
pub(crate) struct OffloadQueue {
    /// Their indexes in the core's table of fan-outs, the oldest first.
    queued: VecDeque<u32>,
    /// How many permits are taken.
    running: usize,
    /// The same for cursors. They need no thread and no copy, so they wait for neither.
    queued_cursors: VecDeque<u32>,
    running_cursors: usize,
    /// How many writes have not replied, whether they have started or not.
    writes: usize,
    /// Something has changed, so the first queued command may be able to start.
    pub(crate) may_start: bool,
}

impl OffloadQueue {
    /// Whether a command has started, and may still read its values.
    pub(crate) const fn has_running(&self) -> bool {
        self.running + self.running_cursors > 0
    }

    /// Whether a write is unfinished, even if its client has gone.
    pub(crate) const fn has_writes(&self) -> bool {
        self.writes > 0
    }
}

/// A permit to run an offloaded command.
#[derive(Debug)]
struct OffloadPermit {
    _memory: MemoryReservation,
    /// Readers queued up to this time (monotonic microseconds) may inherit the permit. Later ones
    /// may not, or they could starve other commands.
    shared_until_us: Option<u64>,
}

/// A command that runs on another thread.
#[derive(Debug)]
pub(crate) struct OffloadState {
    request: OffloadedRequest,
    stage: OffloadStage,
}

/// The request of an offloaded command.
#[derive(Debug)]
struct OffloadedRequest {
    /// The core of the client.
    from: CoreId,
    request: PeerRequest,
    /// The keys that it has locked.
    keys: KeyHashes,
    /// When it was queued, monotonic microseconds.
    queued_us: u64,
    /// The memory of its arguments.
    _memory: Option<MemoryReservation>,
    permit: Option<OffloadPermit>,
    write: Option<SlicedWriteGuard>,
    /// Whether its reply will expose data that the replicas did not have when it began.
    is_unreplicated: bool,
}

#[derive(Debug)]
enum OffloadStage {
    /// There is no memory to keep its arguments.
    Refused,
    Queued(OffloadedCommand),
    Copying(OffloadedCommand),
    Running(Arc<OffloadJob>),
    /// The next slice is written at this event.
    Writing(OffloadedResult, WakeOn),
    QueuedSliced(Box<SlicedWork>),
    /// The next slice runs at this event.
    Sliced(Box<SlicedWork>, WakeOn),
}

impl OffloadStage {
    fn running(work: ThreadWork) -> Self {
        Self::Running(Arc::new(OffloadJob(Mutex::new(Some(work)))))
    }
}

#[derive(Debug)]
enum ThreadWork {
    Command(Box<OffloadedCommand>),
    Result(Box<OffloadedResult>),
    Sliced(Box<SlicedWork>),
}

/// A command that is handed to a thread, and its result.
#[derive(Debug)]
pub struct OffloadJob(Mutex<Option<ThreadWork>>);

impl OffloadJob {
    /// Runs the command.
    pub fn run(&self) {
        let done = match self.replace(None) {
            Some(ThreadWork::Command(command)) => Some(ThreadWork::Result(Box::new(command.run()))),
            Some(ThreadWork::Sliced(mut work)) => {
                work.run_detached();
                Some(ThreadWork::Sliced(work))
            }
            other => other,
        };
        self.replace(done);
    }

    fn replace(&self, work: Option<ThreadWork>) -> Option<ThreadWork> {
        std::mem::replace(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), work)
    }
}

/// The enqueue time and the stage of a queued fan-out.
fn queued(fan_out: &mut FanOut) -> (u64, &mut OffloadStage) {
    let FanOutKind::Offload(offload) = &mut fan_out.kind else {
        unreachable!("the queue has only offloaded commands")
    };
    (offload.request.queued_us, &mut offload.stage)
}

/// Arguments that are still in a session's input buffer, and the command that will own them.
#[derive(Debug)]
pub(crate) struct OffloadArgsInInput {
    fan_out: u32,
    ranges: Vec<ArgRange>,
}

impl FanOutTable {
    fn take_offload(&mut self, index: u32) -> OffloadState {
        let kind = &mut self[index as usize].kind;
        match std::mem::replace(kind, FanOutKind::Reports) {
            FanOutKind::Offload(offload) => *offload,
            other => unreachable!("it was offloaded: {other:?}"),
        }
    }

    /// Gives an offloaded command the input buffer that holds its arguments. Returns the remaining
    /// input.
    #[cold]
    pub(crate) fn transfer_input(
        &mut self,
        args_in_input: OffloadArgsInInput,
        input: Vec<u8>,
        consumed: usize,
    ) -> Vec<u8> {
        let rest = input[consumed..].to_vec();
        let args = OwnedArgs::from_parts(input, args_in_input.ranges);
        match queued(&mut self[args_in_input.fan_out as usize]).1 {
            OffloadStage::Queued(command) => command.args = args,
            OffloadStage::QueuedSliced(work) | OffloadStage::Sliced(work, _) => {
                work.command.request.args = args;
            }
            _ => {}
        }
        rest
    }
}

impl OngoingWork {
    /// Makes a command that is about to run retain its copy, if a queued reader can reuse it.
    fn offer_copy(
        &mut self,
        request: &mut OffloadedRequest,
        command: &mut OffloadedCommand,
        now: TurnTime,
    ) {
        let permit = request.permit.as_mut().expect("it has started");
        let until_us = *permit.shared_until_us.get_or_insert(now.mono_us);
        for index in &self.offloads.queued {
            let (queued_us, next) = queued(&mut self.fan_outs[*index as usize]);
            if queued_us > until_us
                || matches!(next, OffloadStage::Queued(next) if command.keep_copy_for(next))
            {
                break;
            }
        }
    }

    /// Stores an offloaded command, and schedules the work of its stage.
    fn schedule_offload(&mut self, index: u32, request: OffloadedRequest, stage: OffloadStage) {
        match &stage {
            OffloadStage::Queued(_) | OffloadStage::QueuedSliced(_) => {
                match request.request.meta.spec.work.is_cursor() {
                    true => self.offloads.queued_cursors.push_back(index),
                    false => self.offloads.queued.push_back(index),
                }
                self.offloads.may_start = true;
            }
            OffloadStage::Running(job) => {
                let task = JobTask::Offload(Arc::clone(job));
                self.jobs.push(BackgroundJob { fan_out: index, task });
            }
            OffloadStage::Writing(_, event) | OffloadStage::Sliced(_, event) => {
                self.parked.add_command(*event, index);
            }
            _ => self.parked.add_command(WakeOn::NextTurn, index),
        }
        let state = Box::new(OffloadState { request, stage });
        self.fan_outs[index as usize].kind = FanOutKind::Offload(state);
    }

    fn start_offload(&mut self, index: u32, permit: OffloadPermit) {
        let OffloadState { mut request, stage } = self.fan_outs.take_offload(index);
        let stage = match stage {
            OffloadStage::Queued(command) => OffloadStage::Copying(command),
            OffloadStage::QueuedSliced(work) => OffloadStage::Sliced(work, WakeOn::NextTurn),
            _ => unreachable!("it was in the queue"),
        };
        request.permit = Some(permit);
        self.schedule_offload(index, request, stage);
    }

    /// Incrementally frees the buffers of finished offloaded commands.
    #[inline]
    pub(crate) fn free_offload_garbage(&mut self) {
        // Commands may discard buffers faster than they are freed.
        let garbage = &mut self.offload_garbage;
        if garbage.len() > GARBAGE_BUFFERS_MAX {
            garbage.retain(|buffer| !buffer.is_empty());
            garbage.truncate(GARBAGE_BUFFERS_MAX);
        }
        if let Some(last) = garbage.last_mut() {
            last.truncate(last.len().saturating_sub(FREE_BYTES_PER_TURN));
            last.shrink_to_fit();
            if last.is_empty() {
                garbage.pop();
            }
        }
    }
}

impl Core {
    /// Checks whether a command that is to be offloaded would overtake a request that waits for
    /// locks. Overlapping commands could starve that one. If so, it must wait with the new context.
    #[cold]
    pub(crate) fn postpone_offload<'a>(
        &mut self,
        context: &RequestContext<'a>,
    ) -> Option<RequestContext<'a>> {
        let (meta, locks) = (context.meta, &mut self.engine.locks);
        if meta.will_lock
            || meta.scope.is_locked()
            || !locks.has_waiters(context.key_hashes(self.hash_seed))
        {
            return None;
        }
        // It may have just left the queue, and still be its first.
        locks.wake_all();
        self.engine.shard.cancel_offload();
        Some(RequestContext { meta: RequestMeta { will_lock: true, ..meta }, ..*context })
    }

    /// Offloads a local session's command, which the shard has just reported as slow.
    #[cold]
    pub(crate) fn offload_local(&mut self, session: &mut Session, context: &RequestContext<'_>) {
        let (conn, kind) = (session.conn, RequestKind::for_command(context));
        let id = RequestId::Reply { conn, request: session.reserve_reply_slot(context.meta.spec) };
        let request = PeerRequest::new(id, conn, kind, context);
        let is_zero_copy = context.args.bytes_len() >= ZERO_COPY_BYTES_MIN;
        let args = if is_zero_copy { OwnedArgs::default() } else { context.args.into() };
        let fan_out = self.offload_request(self.id, request, context, args);
        if is_zero_copy {
            let ranges = context.args.ranges().to_vec();
            self.ongoing.offload_args_in_input = Some(OffloadArgsInInput { fan_out, ranges });
        }
    }

    /// The same for a request, which gets a first response at once to return its credit.
    #[cold]
    pub(crate) fn offload_for_peer(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        context: &RequestContext<'_>,
    ) {
        if let Some(context) = self.postpone_offload(context) {
            let request = PeerRequest { meta: context.meta, ..request.clone() };
            return self.engine.wait_for_locks(from, &request, &context);
        }
        let bytes = context.args.bytes_len();
        self.peers.respond(from, request.request_id, bytes, RequestOutcome::Offloaded);
        self.offload_request(from, request.clone(), context, context.args.into());
    }

    /// Locks the keys of a command with these arguments, and queues it.
    fn offload_request(
        &mut self,
        from: CoreId,
        request: PeerRequest,
        context: &RequestContext<'_>,
        args: OwnedArgs,
    ) -> u32 {
        let meta = context.meta;
        let mut keys = KeyHashes::new();
        if !meta.scope.is_locked() {
            keys = self.engine.request_key_hashes(request.kind, context);
            self.engine.locks.lock(meta.spec.writes(), &keys);
            self.engine.locks.block_client((from, request.conn));
        }
        self.ongoing.offloads.writes += usize::from(meta.spec.writes());
        let (bytes, counter) =
            (context.args.bytes_len(), &self.shared.command_memory.offload_arguments);
        let is_limited = bytes >= LARGE_BUFFER_BYTES && !meta.source.is_replayed();
        let limit = if is_limited { self.client_memory_limit().max(bytes) } else { usize::MAX };
        let memory = counter.try_reserve(bytes, limit);
        let stage = if self.engine.shard.wants_document_offload() {
            let options = self.engine.exec_options(context);
            let command = self.engine.shard.take_offloaded(
                (meta.spec, args),
                (meta.db, context.now.unix),
                (meta.protocol, context.reply_bytes_max),
                options,
            );
            if memory.is_some() { OffloadStage::Queued(command) } else { OffloadStage::Refused }
        } else {
            self.engine.shard.cancel_offload();
            let mut work = SlicedWork::new(&self.engine, &request, context, args);
            if memory.is_some() || meta.scope.is_locked() {
                OffloadStage::QueuedSliced(work)
            } else {
                work.command.run_in_one_piece();
                OffloadStage::Sliced(work, WakeOn::NextTurn)
            }
        };
        let queued_us = context.now.mono_us;
        let is_unreplicated = self.needs_replicas(context);
        let writes = &self.shared.sliced_writes(self.cores)[self.id.index()];
        let request = OffloadedRequest {
            from,
            request,
            keys,
            queued_us,
            _memory: memory,
            permit: None,
            write: meta.spec.writes().then(|| writes.start()),
            is_unreplicated,
        };
        let index = self.ongoing.fan_outs.add(NO_CLIENT, meta);
        self.ongoing.schedule_offload(index, request, stage);
        index
    }

    /// Whether the reply to a command would wait for replicas. A transaction decides that itself.
    fn needs_replicas(&self, context: &RequestContext<'_>) -> bool {
        let (meta, watermarks) = (&context.meta, self.engine.gate.watermarks());
        let read = self.engine.read_durable_position(context);
        meta.source.is_client()
            && !meta.scope.is_locked()
            && (meta.spec.writes() || read.is_some_and(|it| !watermarks.is_replicated(it)))
    }

    /// Starts queued commands while permits and memory are available.
    #[cold]
    pub(crate) fn start_offloads(&mut self, now: TurnTime) {
        self.ongoing.offloads.may_start = false;
        while self.ongoing.offloads.running_cursors < RUNNING_MAX
            && let Some(index) = self.ongoing.offloads.queued_cursors.pop_front()
        {
            let memory = self.shared.command_memory.offloads.reserve(0);
            self.ongoing.offloads.running_cursors += 1;
            self.ongoing
                .start_offload(index, OffloadPermit { _memory: memory, shared_until_us: None });
        }
        while self.ongoing.offloads.running < RUNNING_MAX
            && let Some(&index) = self.ongoing.offloads.queued.front()
        {
            let (queued_us, stage) = queued(&mut self.ongoing.fan_outs[index as usize]);
            let bytes = match stage {
                OffloadStage::Queued(command) => self.engine.shard.offload_memory(command),
                OffloadStage::QueuedSliced(work) => self.engine.shard.sliced_memory(&work.command),
                _ => unreachable!("the queue has only commands that wait"),
            };
            let memory = &self.shared.command_memory;
            // A command that needs more than the limit runs alone.
            let limit = (self.client_memory_limit() / 2).max(bytes);
            let reserve = || memory.offloads.try_reserve(bytes, limit);
            let Some(memory) = memory.offload_order.poll(queued_us, reserve) else {
                return self.ongoing.schedule_memory_retry(now);
            };
            self.ongoing.offloads.queued.pop_front();
            self.ongoing.offloads.running += 1;
            self.ongoing
                .start_offload(index, OffloadPermit { _memory: memory, shared_until_us: None });
        }
    }

    /// Passes the permit and copy of a finishing command to a queued reader of the same value, if
    /// there is one. Both hold the key's lock, so the copy is current.
    fn share_copy(&mut self, request: &mut OffloadedRequest, result: &OffloadedResult) {
        let until_us = request.permit.as_ref().and_then(|permit| permit.shared_until_us);
        let (queue, fan_outs) = (&mut self.ongoing.offloads.queued, &mut self.ongoing.fan_outs);
        let next = queue.iter().position(|index| {
            let (queued_us, stage) = queued(&mut fan_outs[*index as usize]);
            Some(queued_us) <= until_us
                && match stage {
                    OffloadStage::Queued(command) => result.share_copy_with(command),
                    _ => false,
                }
        });
        if let Some(index) = next.and_then(|position| queue.remove(position)) {
            // It may have been waiting for memory.
            self.shared.command_memory.offload_order.reset();
            self.ongoing.start_offload(index, request.permit.take().expect("it has run"));
        }
    }

    /// Runs the next slice of an offloaded command.
    pub(crate) fn advance_offload(&mut self, index: u32, now: TurnTime) {
        let OffloadState { mut request, stage } = self.ongoing.fan_outs.take_offload(index);
        let stage = match stage {
            OffloadStage::Refused => return self.fail_offloaded(index, request, QUEUE_FULL, now),
            OffloadStage::Copying(mut command) => {
                // False once the copy is complete.
                if self.engine.shard.copy_offload_slice(&mut command) {
                    OffloadStage::Copying(command)
                } else {
                    self.ongoing.offer_copy(&mut request, &mut command, now);
                    OffloadStage::running(ThreadWork::Command(Box::new(command)))
                }
            }
            OffloadStage::Writing(mut result, _) => {
                match self.engine.shard.write_offload_slice(&mut result) {
                    // `true`: more slices follow.
                    Ok(true) => OffloadStage::Writing(result, WakeOn::NextTurn),
                    Ok(false) => return self.finish_offload(index, request, result, now),
                    Err(error) if self.engine.waits_after_error(&error, now) => {
                        OffloadStage::Writing(result, WakeOn::Space)
                    }
                    Err(error) => {
                        self.engine.shard.abort_offload(&result);
                        result.fail(error);
                        return self.finish_offload(index, request, result, now);
                    }
                }
            }
            OffloadStage::Sliced(work, _) => return self.advance_sliced(index, request, work, now),
            OffloadStage::Queued(_) | OffloadStage::QueuedSliced(_) | OffloadStage::Running(_) => {
                unreachable!("only a copying or writing command has a slice")
            }
        };
        self.ongoing.schedule_offload(index, request, stage);
    }

    /// Handles the end of an offloaded command's thread, or the failure to start one.
    pub(crate) fn on_offload_done(
        &mut self,
        index: u32,
        job_result: Result<i64, String>,
        now: TurnTime,
    ) {
        let OffloadState { request, stage } = self.ongoing.fan_outs.take_offload(index);
        let OffloadStage::Running(job) = stage else { unreachable!("its thread has ended") };
        let stage = match job.replace(None) {
            Some(ThreadWork::Result(result)) => OffloadStage::Writing(*result, WakeOn::NextTurn),
            Some(ThreadWork::Sliced(work)) => OffloadStage::Sliced(work, WakeOn::NextTurn),
            _ => {
                let line =
                    job_result.err().unwrap_or_else(|| "ERR its thread has ended".to_owned());
                return self.fail_offloaded(index, request, &line, now);
            }
        };
        self.ongoing.schedule_offload(index, request, stage);
    }

    /// Why a write that was admitted must not take effect after all.
    fn offloaded_write_error(&self, meta: &RequestMeta) -> Option<&'static str> {
        // The new primary may lack a write that a client started here.
        let is_demoted = !meta.source.is_replayed() && self.is_demoted();
        let error = self.engine.storage_error().or(is_demoted.then_some(READ_ONLY_REPLICA));
        error.filter(|_| meta.spec.writes())
    }

    /// Fails a command that has not run.
    fn fail_offloaded(&mut self, index: u32, request: OffloadedRequest, line: &str, now: TurnTime) {
        self.respond_offloaded(&request, Ok(ExecOutcome::default()), vec![encode_error(line)]);
        self.release_offload(index, request, now);
    }

    /// Applies the result of an offloaded command, replies, and unlocks its keys.
    fn finish_offload(
        &mut self,
        index: u32,
        mut request: OffloadedRequest,
        mut result: OffloadedResult,
        now: TurnTime,
    ) {
        if !self.engine.shard.is_copy_current(&result) {
            // The key has expired or was evicted meanwhile.
            self.engine.shard.abort_offload(&result);
            let stage = OffloadStage::Copying(result.into_command());
            return self.ongoing.schedule_offload(index, request, stage);
        }
        let meta = request.request.meta;
        if let Some(reason) = self.offloaded_write_error(&meta) {
            self.engine.shard.abort_offload(&result);
            result.fail(Error::Message(reason));
        }
        let args = result.take_args();
        let context = meta.with_args(args.as_args(), meta.effective_time(now));
        let client = (request.from, request.request.conn);
        let mut reply = Vec::new();
        let end = |shard: &mut Shard, call: &mut Call<'_>, options: ExecOptions| {
            shard.end_offload(call, options, &mut result);
            None
        };
        let mut executed =
            self.execute_admitted(Some(client), &context.started(), &mut reply, None, end);
        if result.is_truncated {
            executed = Err(NoReply::Truncated);
        }
        let mut pieces = result.take_reply();
        if pieces.is_empty() {
            pieces.push(reply);
        }
        self.respond_offloaded(&request, executed, pieces);
        self.share_copy(&mut request, &result);
        self.release_offload(index, request, now);
        self.ongoing
            .offload_garbage
            .extend([args.into_bytes(), std::mem::take(&mut result.garbage)]);
    }

    fn respond_offloaded(
        &mut self,
        to: &OffloadedRequest,
        mut executed: Result<ExecOutcome, NoReply>,
        pieces: Vec<Vec<u8>>,
    ) {
        // Replicas only get a multi-shard command when it has ended.
        if let Ok(ExecOutcome { durable_position: Some(position), .. }) = &mut executed
            && to.request.meta.scope == RequestScope::Step
        {
            position.replica_batch = 0;
        }
        let (core, request_id) = (to.from, to.request.request_id);
        let is_error = pieces.first().is_some_and(|piece| piece.starts_with(b"-"));
        match executed {
            // The gate is off by now, and the new primary may lack this data.
            _ if to.is_unreplicated && !is_error && self.is_demoted() => {
                self.respond_after_offload(core, request_id, RequestOutcome::Failed);
            }
            Err(_) => self.respond_after_offload(core, request_id, RequestOutcome::Truncated),
            Ok(ExecOutcome { durable_position: Some(durable_position), .. })
                if !self.engine.gate.watermarks().covers(durable_position) =>
            {
                self.peers.push_gated(GatedResponse {
                    to: core,
                    request_id,
                    request_bytes: Some(0),
                    durable_position,
                    is_unreplicated: false,
                    bytes: Default::default(),
                    pieces,
                });
            }
            Ok(_) => self.respond_after_offload(core, request_id, RequestOutcome::Pieces(pieces)),
        }
    }

    /// Unlocks the keys of a command that has replied, and resumes its client's requests.
    fn release_offload(&mut self, index: u32, mut request: OffloadedRequest, now: TurnTime) {
        self.ongoing.fan_outs.remove(index as usize);
        let offloads = &mut self.ongoing.offloads;
        let running = match request.request.meta.spec.work.is_cursor() {
            true => &mut offloads.running_cursors,
            false => &mut offloads.running,
        };
        *running -= usize::from(request.permit.take().is_some());
        offloads.may_start = !offloads.queued.is_empty() || !offloads.queued_cursors.is_empty();
        offloads.writes -= usize::from(request.write.take().is_some());
        if !request.request.meta.scope.is_locked() {
            self.engine.locks.unlock(&request.keys);
            self.engine.locks.unblock_client((request.from, request.request.conn));
            self.serve_after_unlock(now);
        }
    }
}
