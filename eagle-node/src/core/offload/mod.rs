//! Offloading: commands on large values run in slices or on a thread pool, while the core serves
//! other clients.
//!
//! ```text
//!  too slow to run inline ─▶ lock its keys ─▶ queue ─▶ slices ─▶ reply, unlock
//!                                                       ▼  ▲
//!                                                     a thread
//! ```
//!
//! [`eagle_shard::offload`] describes each step. In each event loop turn, the core runs one bounded
//! slice of each such command (`sliced`). The client's later commands for this shard wait, as they
//! would for a lock.
//!
//! A command leaves the queue when its core has a free permit, and there is memory for its handler
//! and its result (`core::connection::command_memory`).
//!
//! Each command is a *fan-out*: an entry in the core's table of commands in progress, identified by
//! `index`. Its response is *gated* (held back) until the log is durable up to its position.

mod sliced;

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
};

use eagle_pmem::test_hooks::sizes;
use eagle_resp::{ArgRange, Args, OwnedArgs, ReplyPiece};
use eagle_shard::memory::reservation::MemoryReservation;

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

/// The bytes freed per turn, which takes about 100 us.
const FREE_BYTES_PER_TURN: usize = 2 << 20;

/// The maximum buffers queued for incremental freeing. Further ones are freed immediately.
const GARBAGE_BUFFERS_MAX: usize = 4;

/// The maximum running commands of each queue. With two, a short one can overtake a long one.
const RUNNING_MAX: usize = 2;

/// The offloaded commands of a core that have not started.
#[derive(Debug, Default)]
pub(crate) struct OffloadQueue {
    /// Their indexes in the core's table of fan-outs, the oldest first.
    queued: VecDeque<u32>,
    /// How many permits are taken.
    running: usize,
    /// The same for cursors. They need no thread and little memory, so they wait for neither.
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

/// An offloaded command.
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
    /// The memory of its handler, once it has left the queue.
    permit: Option<MemoryReservation>,
    write: Option<SlicedWriteGuard>,
    /// Whether its reply will expose data that the replicas did not have when it began.
    is_unreplicated: bool,
}

#[derive(Debug)]
enum OffloadStage {
    Queued(Box<SlicedWork>),
    /// The next slice runs at this event.
    Sliced(Box<SlicedWork>, WakeOn),
    Running(Arc<OffloadJob>),
}

impl OffloadStage {
    fn running(work: Box<SlicedWork>) -> Self {
        Self::Running(Arc::new(OffloadJob(Mutex::new(Some(work)))))
    }
}

/// A command that is handed to a thread, and back.
#[derive(Debug)]
pub struct OffloadJob(Mutex<Option<Box<SlicedWork>>>);

impl OffloadJob {
    /// Runs the command.
    pub fn run(&self) {
        let mut work = self.replace(None);
        work.iter_mut().for_each(|work| work.run_detached());
        self.replace(work);
    }

    fn replace(&self, work: Option<Box<SlicedWork>>) -> Option<Box<SlicedWork>> {
        std::mem::replace(&mut self.0.lock().unwrap_or_else(PoisonError::into_inner), work)
    }
}

/// The enqueue time and the command of a fan-out that has not had a slice.
fn queued(fan_out: &mut FanOut) -> (u64, &mut SlicedWork) {
    if let FanOutKind::Offload(offload) = &mut fan_out.kind
        && let OffloadStage::Queued(work) | OffloadStage::Sliced(work, _) = &mut offload.stage
    {
        return (offload.request.queued_us, work);
    }
    unreachable!("it is offloaded, and not on a thread")
}

/// Arguments that are still in a session's input buffer, and the command that will own them.
#[derive(Debug)]
pub(crate) struct OffloadArgsInInput {
    fan_out: u32,
    ranges: Vec<ArgRange>,
}

/// Separates arguments from the remaining input. They only take a buffer that is mostly theirs: the
/// client budget would not count the rest, and a long pipeline would be copied for each command.
fn split_input(
    input: Vec<u8>,
    ranges: Vec<ArgRange>,
    consumed: usize,
) -> (OwnedArgs, (Vec<u8>, usize)) {
    let request_len = (ranges[0].start..ranges[ranges.len() - 1].end).len();
    if 2 * request_len < input.len() {
        let args = OwnedArgs::from(Args::new(&input, &ranges));
        return (args, (input, consumed));
    }
    let rest = input[consumed..].to_vec();
    (OwnedArgs::from_parts(input, ranges), (rest, 0))
}

impl FanOutTable {
    fn take_offload(&mut self, index: u32) -> OffloadState {
        let kind = &mut self[index as usize].kind;
        match std::mem::replace(kind, FanOutKind::Reports) {
            FanOutKind::Offload(offload) => *offload,
            other => unreachable!("it was offloaded: {other:?}"),
        }
    }

    /// Gives an offloaded command the input buffer that holds its arguments. Returns the session's
    /// buffer, and the offset of the remaining input in it.
    #[cold]
    pub(crate) fn transfer_input(
        &mut self,
        args_in_input: OffloadArgsInInput,
        input: Vec<u8>,
        consumed: usize,
    ) -> (Vec<u8>, usize) {
        let (args, rest) = split_input(input, args_in_input.ranges, consumed);
        queued(&mut self[args_in_input.fan_out as usize]).1.command.request.args = args;
        rest
    }
}

impl OngoingWork {
    /// Stores an offloaded command, and schedules the work of its stage.
    fn schedule_offload(&mut self, index: u32, request: OffloadedRequest, stage: OffloadStage) {
        match &stage {
            OffloadStage::Queued(_) => {
                match request.request.meta.spec.work.is_cursor() {
                    true => self.offloads.queued_cursors.push_back(index),
                    false => self.offloads.queued.push_back(index),
                }
                self.offloads.may_start = true;
            }
            OffloadStage::Running(job) => {
                let task = JobTask::Offload(Arc::clone(job));
                self.jobs.push(BackgroundJob { fan_out: index, task, author: None });
            }
            OffloadStage::Sliced(_, event) => self.parked.add_command(*event, index),
        }
        let state = Box::new(OffloadState { request, stage });
        self.fan_outs[index as usize].kind = FanOutKind::Offload(state);
    }

    fn start_offload(&mut self, index: u32, permit: MemoryReservation) {
        let OffloadState { mut request, stage } = self.fan_outs.take_offload(index);
        let OffloadStage::Queued(work) = stage else { unreachable!("it was in the queue") };
        request.permit = Some(permit);
        self.schedule_offload(index, request, OffloadStage::Sliced(work, WakeOn::NextTurn));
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
        eagle_pmem::reached!("offload_postponed");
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
        let is_zero_copy = context.args.bytes_len() >= sizes::ZERO_COPY_BYTES_MIN.get();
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
            self.engine.locks.lock((from, request.conn), meta.spec.writes(), &keys);
            self.engine.locks.block_client((from, request.conn));
        }
        self.ongoing.offloads.writes += usize::from(meta.spec.writes());
        let (bytes, counter) =
            (context.args.bytes_len(), &self.shared.command_memory.offload_arguments);
        let is_limited = bytes >= LARGE_BUFFER_BYTES && !meta.source.is_replayed();
        let limit = if is_limited { self.client_memory_limit().max(bytes) } else { usize::MAX };
        let memory = counter.try_reserve(bytes, limit);
        self.engine.shard.cancel_offload();
        let (mut work, mut permit) =
            (SlicedWork::new(&self.engine, from, &request, context, args), None);
        let stage = if work.command.request.is_step {
            // Its views may pin the space that the running commands wait for.
            permit = Some(self.shared.command_memory.offloads.reserve(0));
            self.ongoing.offloads.running += 1;
            OffloadStage::Sliced(work, WakeOn::NextTurn)
        } else if memory.is_some() || meta.scope.is_locked() {
            OffloadStage::Queued(work)
        } else {
            work.command.run_in_one_piece();
            OffloadStage::Sliced(work, WakeOn::NextTurn)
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
            permit,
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
            self.ongoing.start_offload(index, memory);
        }
        while self.ongoing.offloads.running < RUNNING_MAX
            && let Some(&index) = self.ongoing.offloads.queued.front()
        {
            let (queued_us, work) = queued(&mut self.ongoing.fan_outs[index as usize]);
            let bytes = self.engine.shard.sliced_memory(&work.command);
            let memory = &self.shared.command_memory;
            // A command that needs more than the limit runs alone.
            let limit = (self.client_memory_limit() / 2).max(bytes);
            let reserve = || memory.offloads.try_reserve(bytes, limit);
            let Some(memory) = memory.offload_order.poll(queued_us, reserve) else {
                return self.ongoing.schedule_memory_retry(now);
            };
            self.ongoing.offloads.queued.pop_front();
            self.ongoing.offloads.running += 1;
            self.ongoing.start_offload(index, memory);
        }
    }

    /// Runs the next slice of an offloaded command.
    pub(crate) fn advance_offload(&mut self, index: u32, now: TurnTime) {
        let OffloadState { request, stage } = self.ongoing.fan_outs.take_offload(index);
        let OffloadStage::Sliced(work, _) = stage else { unreachable!("it has awaited an event") };
        self.advance_sliced(index, request, work, now);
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
        if let Some(work) = job.replace(None) {
            let stage = OffloadStage::Sliced(work, WakeOn::NextTurn);
            return self.ongoing.schedule_offload(index, request, stage);
        }
        let line = job_result.err().unwrap_or_else(|| "ERR its thread has ended".to_owned());
        self.respond_offloaded(&request, Ok(ExecOutcome::default()), vec![encode_error(line)]);
        self.release_offload(index, request, now);
    }

    /// Why a write that was admitted must not take effect after all.
    fn offloaded_write_error(&self, meta: &RequestMeta) -> Option<&'static str> {
        // The new primary may lack a write that a client started here.
        let is_demoted = !meta.source.is_replayed() && self.is_demoted();
        let error = self.engine.storage_error().or(is_demoted.then_some(READ_ONLY_REPLICA));
        error.filter(|_| meta.spec.writes())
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
        let pieces = Vec::from_iter(pieces.into_iter().map(ReplyPiece::Owned));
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
                    is_after_offload: true,
                });
            }
            Ok(_) => {
                self.respond_after_offload(core, request_id, RequestOutcome::pieces(pieces, false));
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_do_not_retain_a_long_pipeline() {
        // Such input accumulates while a client is blocked.
        for (rest_len, retained) in [(1, 5), (100, 4)] {
            let input = [b"PING".to_vec(), vec![0; rest_len]].concat();
            let (args, (rest, offset)) = split_input(input, vec![ArgRange { start: 0, end: 4 }], 4);
            assert_eq!(&args.as_args()[0], b"PING");
            assert_eq!((args.into_bytes().len(), rest.len() - offset), (retained, rest_len));
        }
    }
}
