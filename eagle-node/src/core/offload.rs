//! Offloading: commands on large JSON documents run on a thread pool, while the core serves other
//! clients.
//!
//! ```text
//!  too slow to run inline ─▶ lock the key ─▶ queue ─▶ copy it ─▶ run ─────▶ write ─▶ reply, unlock
//!                                                     slices     a thread   slices
//! ```
//!
//! [`eagle_shard::offload`] describes each step. In each turn, the core runs one slice of each such
//! command. The client's later commands for this shard wait, as they would for a lock.
//!
//! A command leaves the queue when its core has a free slot and there is memory for its copy
//! (`core::connection::command_memory`). A reader that finishes passes its slot and its copy to a
//! queued reader of the same value.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
};

use eagle_resp::{ArgRange, OwnedArgs};
use eagle_shard::{
    call::Call,
    error::Error,
    memory::reservation::Reservation,
    offload::{OffloadedCommand, OffloadedResult},
    shard::{Manner, Shard},
};

use crate::{
    core::{
        Core,
        blocked::table::Until,
        connection::{Session, command_memory::LARGE_BYTES},
        dispatch::{
            context::RequestContext,
            execute::{Caller, Executed, NoReply},
        },
        jobs::{BackgroundJob, Task},
        locks::table::Hashes,
        rpc::{
            link::GatedResponse,
            message::{Outcome, PeerRequest, RequestId, RequestKind},
        },
        transaction::{
            fan_out::{FanOut, FanOutKind},
            snapshot::NOBODY,
        },
    },
    origin::{CoreId, Now},
};

/// Arguments of at least this size are not copied: the command takes over its session's input
/// buffer.
const LENT_MIN: usize = 1 << 20;

/// The bytes freed per turn, which takes about 100 us.
const FREED_BYTES: usize = 2 << 20;

/// The maximum buffers queued for incremental freeing. Further ones are freed immediately.
const REMAINS_MAX: usize = 4;

/// The maximum running commands per core. With two, a short one can overtake a long one.
const RUNNING_MAX: usize = 2;

/// The error of a command that cannot be queued.
const QUEUE_FULL: &str =
    "OOM queued commands on large JSON documents would take more than 'maxmemory-clients'";

/// The offloaded commands of a core that have not started.
#[derive(Debug, Default)]
pub(crate) struct OffloadQueue {
    /// Their fan-outs, the oldest first.
    queued: VecDeque<u32>,
    /// How many slots are taken.
    running: usize,
    /// Something has changed, so the first queued command may be able to start.
    pub(crate) may_start: bool,
}

/// A permit to run an offloaded command.
#[derive(Debug)]
struct OffloadSlot {
    _memory: Reservation,
    /// Readers queued up to this time (monotonic microseconds) may inherit the slot. Later ones may
    /// not, or they could starve other commands.
    shared_until_us: Option<u64>,
}

/// A command that runs on another thread.
#[derive(Debug)]
pub(crate) struct Offload {
    request: OffloadedRequest,
    stage: Stage,
}

/// The request of an offloaded command.
#[derive(Debug)]
struct OffloadedRequest {
    /// The core of the client.
    from: CoreId,
    request: PeerRequest,
    /// The keys that it has locked.
    keys: Hashes,
    /// When it was queued, monotonic microseconds.
    queued_us: u64,
    /// The memory of its arguments.
    _memory: Option<Reservation>,
    slot: Option<OffloadSlot>,
}

#[derive(Debug)]
enum Stage {
    /// There is no memory to keep its arguments.
    Refused,
    Queued(OffloadedCommand),
    Copying(OffloadedCommand),
    Running(Arc<OffloadJob>),
    Writing(OffloadedResult),
}

/// A command that is handed to a thread, and its result.
#[derive(Debug)]
pub struct OffloadJob {
    command: Mutex<Option<OffloadedCommand>>,
    result: Mutex<Option<OffloadedResult>>,
}

impl OffloadJob {
    fn new(command: OffloadedCommand) -> Arc<Self> {
        Arc::new(Self { command: Mutex::new(Some(command)), result: Mutex::new(None) })
    }

    /// Runs the command.
    pub fn run(&self) {
        if let Some(command) = take(&self.command) {
            let result = command.run();
            *self.result.lock().unwrap_or_else(PoisonError::into_inner) = Some(result);
        }
    }
}

/// The enqueue time and the command of a queued fan-out.
fn queued(fan_out: &mut FanOut) -> (u64, &mut OffloadedCommand) {
    if let FanOutKind::Offload(offload) = &mut fan_out.kind
        && let Offload { request, stage: Stage::Queued(command) } = &mut **offload
    {
        return (request.queued_us, command);
    }
    unreachable!("the queue has only commands that wait")
}

fn take<T>(place: &Mutex<Option<T>>) -> Option<T> {
    place.lock().unwrap_or_else(PoisonError::into_inner).take()
}

/// Arguments that are still in a session's input buffer, and the command that will own them.
#[derive(Debug)]
pub(crate) struct LentArgs {
    fan_out: u32,
    ranges: Vec<ArgRange>,
}

impl Core {
    /// Offloads a local session's command, which the shard has just reported as slow.
    #[cold]
    pub(crate) fn offload_here(&mut self, session: &mut Session, context: &RequestContext<'_>) {
        let request = PeerRequest {
            request_id: RequestId::Reply {
                conn: session.conn,
                request: Self::keep_place(session, context),
            },
            conn: session.conn,
            kind: RequestKind::of_single(context),
            terms: context.terms,
            first_arg: 0,
            argc: context.args.len() as u32,
        };
        let is_lent = context.args.bytes_len() >= LENT_MIN;
        let args = if is_lent { OwnedArgs::default() } else { context.args.into() };
        let fan_out = self.offload(self.id, request, context, args);
        if is_lent {
            let ranges = context.args.ranges().to_vec();
            self.ongoing.lent = Some(LentArgs { fan_out, ranges });
        }
    }

    /// Offloads the command with these arguments, which the shard has just reported as slow.
    #[cold]
    pub(crate) fn offload(
        &mut self,
        from: CoreId,
        request: PeerRequest,
        context: &RequestContext<'_>,
        args: OwnedArgs,
    ) -> u32 {
        let terms = context.terms;
        let keys = self.hashes_of(request.kind, context);
        self.ongoing.locks.lock(terms.spec.writes(), &keys);
        self.ongoing.locks.hold_back((from, request.conn));
        let manner = self.manner_of(context, true);
        let command = self.shard.offloaded(
            (terms.spec, args),
            (terms.db, context.now.unix),
            (terms.protocol, context.room),
            manner,
        );
        let (bytes, counter) =
            (context.args.bytes_len(), &self.shared.command_memory.offload_arguments);
        let is_limited = bytes >= LARGE_BYTES && !terms.is_replayed;
        let limit = if is_limited { self.clients_limit().max(bytes) } else { usize::MAX };
        let memory = counter.try_reserve(bytes, limit);
        let stage = if memory.is_some() { Stage::Queued(command) } else { Stage::Refused };
        let queued_us = context.now.mono_us;
        let request =
            OffloadedRequest { from, request, keys, queued_us, _memory: memory, slot: None };
        self.keep_offload(Offload { request, stage })
    }

    /// Starts queued commands while slots and memory are available.
    #[cold]
    pub(crate) fn start_offloads(&mut self, now: Now) {
        self.ongoing.offloads.may_start = false;
        while self.ongoing.offloads.running < RUNNING_MAX
            && let Some(&index) = self.ongoing.offloads.queued.front()
        {
            let (queued_us, command) = queued(&mut self.ongoing.fan_outs[index as usize]);
            let (bytes, memory) = (self.shard.memory_for(command), &self.shared.command_memory);
            // A command that needs more than the limit runs alone.
            let limit = (self.clients_limit() / 2).max(bytes);
            let reserve = || memory.offloads.try_reserve(bytes, limit);
            let Some(memory) = memory.offload_order.poll(queued_us, reserve) else {
                return self.schedule_memory_retry(now);
            };
            self.ongoing.offloads.queued.pop_front();
            self.ongoing.offloads.running += 1;
            self.start_offload(index, OffloadSlot { _memory: memory, shared_until_us: None });
        }
    }

    fn start_offload(&mut self, index: u32, slot: OffloadSlot) {
        let Offload { mut request, stage } = self.take_offload(index);
        let Stage::Queued(command) = stage else { unreachable!("it was in the queue") };
        request.slot = Some(slot);
        self.put_offload(index, Offload { request, stage: Stage::Copying(command) });
        self.ongoing.parked.add_command(Until::NextTurn, index);
    }

    /// Makes a command that is about to run retain its copy, if a queued reader can reuse it.
    fn offer_copy(
        &mut self,
        request: &mut OffloadedRequest,
        command: &mut OffloadedCommand,
        now: Now,
    ) {
        let slot = request.slot.as_mut().expect("it has started");
        let until_us = *slot.shared_until_us.get_or_insert(now.mono_us);
        for index in &self.ongoing.offloads.queued {
            let (queued_us, next) = queued(&mut self.ongoing.fan_outs[*index as usize]);
            if queued_us > until_us || command.keep_copy_for(next) {
                break;
            }
        }
    }

    /// Passes the slot and copy of a finishing command to a queued reader of the same value, if
    /// there is one. Both hold the key's lock, so the copy is current.
    fn pass_copy_on(&mut self, request: &mut OffloadedRequest, result: &OffloadedResult) {
        let until_us = request.slot.as_ref().and_then(|slot| slot.shared_until_us);
        let (queue, fan_outs) = (&mut self.ongoing.offloads.queued, &mut self.ongoing.fan_outs);
        let next = queue.iter().position(|index| {
            let (queued_us, command) = queued(&mut fan_outs[*index as usize]);
            Some(queued_us) <= until_us && result.share_copy_with(command)
        });
        if let Some(index) = next.and_then(|position| queue.remove(position)) {
            // It may have been waiting for memory.
            self.shared.command_memory.offload_order.reset();
            self.start_offload(index, request.slot.take().expect("it has run"));
        }
    }

    /// Registers an offloaded command. Unless it is queued, its next slice is due.
    fn keep_offload(&mut self, offload: Offload) -> u32 {
        let is_queued = matches!(offload.stage, Stage::Queued(_));
        let (terms, kind) = (offload.request.request.terms, FanOutKind::Offload(Box::new(offload)));
        let fan_out = FanOut::new(NOBODY, terms, OwnedArgs::default(), kind);
        let index = self.ongoing.fan_outs.insert(fan_out) as u32;
        if is_queued {
            self.ongoing.offloads.queued.push_back(index);
            self.ongoing.offloads.may_start = true;
        } else {
            self.ongoing.parked.add_command(Until::NextTurn, index);
        }
        index
    }

    /// Gives an offloaded command the input buffer that holds its arguments. Returns the remaining
    /// input.
    #[cold]
    pub(crate) fn hand_over(&mut self, lent: LentArgs, input: Vec<u8>, done: usize) -> Vec<u8> {
        let rest = input[done..].to_vec();
        if let FanOutKind::Offload(offload) = &mut self.ongoing.fan_outs[lent.fan_out as usize].kind
            && let Stage::Queued(command) = &mut offload.stage
        {
            command.args = OwnedArgs::within(input, lent.ranges);
        }
        rest
    }

    /// Runs the next slice of an offloaded command.
    pub(crate) fn go_on_offloaded(&mut self, index: u32, now: Now) {
        let Offload { mut request, stage } = self.take_offload(index);
        let stage = match stage {
            Stage::Refused => return self.fail_offloaded(index, request, QUEUE_FULL, now),
            Stage::Copying(mut command) => {
                if !self.shard.copy_for(&mut command) {
                    self.offer_copy(&mut request, &mut command, now);
                    let job = OffloadJob::new(command);
                    let task = Task::Offload(Arc::clone(&job));
                    self.ongoing.jobs.push(BackgroundJob { fan_out: index, task });
                    return self
                        .put_offload(index, Offload { request, stage: Stage::Running(job) });
                }
                Stage::Copying(command)
            }
            Stage::Writing(mut result) => {
                let is_patient = self.ongoing.space.may_come();
                match self.shard.write_for(&mut result, is_patient) {
                    Ok(true) => {}
                    Ok(false) => return self.end_offloaded(index, request, result, now),
                    Err(_) if self.waits_for_space(now) => {
                        self.ongoing.parked.add_command(Until::Space, index);
                        let stage = Stage::Writing(result);
                        return self.put_offload(index, Offload { request, stage });
                    }
                    Err(error) => {
                        self.shard.abandon_for(&result);
                        result.fail(error);
                        return self.end_offloaded(index, request, result, now);
                    }
                }
                Stage::Writing(result)
            }
            Stage::Queued(_) | Stage::Running(_) => {
                unreachable!("only a copying or writing command has a slice")
            }
        };
        self.put_offload(index, Offload { request, stage });
        self.ongoing.parked.add_command(Until::NextTurn, index);
    }

    fn take_offload(&mut self, index: u32) -> Offload {
        let kind = &mut self.ongoing.fan_outs[index as usize].kind;
        match std::mem::replace(kind, FanOutKind::Reports) {
            FanOutKind::Offload(offload) => *offload,
            other => unreachable!("it was offloaded: {other:?}"),
        }
    }

    fn put_offload(&mut self, index: u32, offload: Offload) {
        self.ongoing.fan_outs[index as usize].kind = FanOutKind::Offload(Box::new(offload));
    }

    /// Handles the end of an offloaded command's thread, or the failure to start one.
    pub(crate) fn offloaded_ran(&mut self, index: u32, ran: Result<i64, String>, now: Now) {
        let Offload { request, stage } = self.take_offload(index);
        let Stage::Running(job) = stage else { unreachable!("its thread has ended") };
        if let Some(result) = take(&job.result) {
            self.put_offload(index, Offload { request, stage: Stage::Writing(result) });
            return self.ongoing.parked.add_command(Until::NextTurn, index);
        }
        let line = ran.err().unwrap_or_else(|| "ERR its thread has ended".to_owned());
        self.fail_offloaded(index, request, &line, now);
    }

    /// Fails a command that has not run.
    fn fail_offloaded(&mut self, index: u32, request: OffloadedRequest, line: &str, now: Now) {
        self.ongoing.fan_outs.remove(index as usize);
        self.count_failure(request.request.terms.spec, line.as_bytes());
        let reply = format!("-{line}\r\n").into_bytes();
        self.respond_offloaded(&request, Ok(Executed::default()), vec![reply]);
        self.free_offloaded(request, now);
    }

    /// Applies the result of an offloaded command, replies, and unlocks its keys.
    fn end_offloaded(
        &mut self,
        index: u32,
        mut request: OffloadedRequest,
        mut result: OffloadedResult,
        now: Now,
    ) {
        self.ongoing.fan_outs.remove(index as usize);
        if !self.shard.is_as_copied(&result) {
            // The key has expired or was evicted meanwhile.
            self.shard.abandon_for(&result);
            let stage = Stage::Copying(result.into_command());
            self.keep_offload(Offload { request, stage });
            return;
        }
        let terms = request.request.terms;
        // The new primary may lack a write that a client started here.
        let is_void = !terms.is_replayed && self.is_demoted();
        let void = is_void.then_some("READONLY You can't write against a read only replica.");
        if terms.spec.writes()
            && let Some(why) = self.why_nothing_is_written().or(void)
        {
            self.shard.abandon_for(&result);
            result.fail(Error::Line(why));
        }
        let args = result.take_args();
        let (room, now_of_it) = (usize::MAX, terms.time(now));
        let context = RequestContext { terms, args: args.as_args(), room, now: now_of_it };
        let client = (request.from, request.request.conn);
        self.ongoing.keyspace_events.by = Some(client);
        let mut reply = Vec::new();
        let end = |shard: &mut Shard, call: &mut Call<'_>, manner: Manner| {
            shard.end_offload(call, manner, &mut result);
            None
        };
        let mut executed = self.execute_admitted(
            Caller::of(client, false),
            &context,
            false,
            &mut reply,
            None,
            end,
        );
        if result.is_cut {
            executed = Err(NoReply::Cut);
        }
        let mut pieces = result.take_reply();
        if pieces.is_empty() {
            pieces.push(reply);
        }
        self.respond_offloaded(&request, executed, pieces);
        self.pass_copy_on(&mut request, &result);
        self.free_offloaded(request, now);
        self.ongoing.remains.extend([args.into_bytes(), std::mem::take(&mut result.remains)]);
    }

    /// Incrementally frees the buffers of finished offloaded commands.
    #[inline]
    pub(crate) fn free_remains(&mut self) {
        // Commands may discard buffers faster than they are freed.
        let remains = &mut self.ongoing.remains;
        if remains.len() > REMAINS_MAX {
            remains.retain(|buffer| !buffer.is_empty());
            remains.truncate(REMAINS_MAX);
        }
        if let Some(last) = remains.last_mut() {
            last.truncate(last.len().saturating_sub(FREED_BYTES));
            last.shrink_to_fit();
            if last.is_empty() {
                remains.pop();
            }
        }
    }

    fn respond_offloaded(
        &mut self,
        to: &OffloadedRequest,
        executed: Result<Executed, NoReply>,
        pieces: Vec<Vec<u8>>,
    ) {
        let (core, request_id) = (to.from, to.request.request_id);
        match executed {
            Err(_) => self.respond_late(core, request_id, Outcome::Cut),
            Ok(Executed { durable_position: Some(durable_position), .. })
                if !self.durability.gate.reached().covers(durable_position) =>
            {
                self.peers.keep_gated(GatedResponse {
                    to: core,
                    request_id,
                    request_bytes: Some(0),
                    durable_position,
                    is_uncopied: false,
                    bytes: Vec::new(),
                    pieces,
                });
            }
            Ok(_) => self.respond_late(core, request_id, Outcome::Pieces(pieces)),
        }
    }

    /// Unlocks the keys of a command that has replied, and resumes its client's requests.
    fn free_offloaded(&mut self, mut request: OffloadedRequest, now: Now) {
        let offloads = &mut self.ongoing.offloads;
        offloads.running -= usize::from(request.slot.take().is_some());
        offloads.may_start = !offloads.queued.is_empty();
        let client = (request.from, request.request.conn);
        self.ongoing.locks.unlock(&request.keys);
        self.ongoing.locks.let_pass(client);
        self.propagate_late();
        self.serve_unlocked(now);
        self.serve_waiting(now);
    }
}
