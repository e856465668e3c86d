//! The event loop of one core, on a pinned thread: turns its ring's completions into events and
//! performs the core's actions. It makes no decisions about data. A *turn* is one iteration of the
//! loop, and the *ring* is its queue of asynchronous I/O, on io_uring or epoll.
//!
//! ```text
//!   a turn:   completions, closed connections, messages, the tick
//!               ─▶ Core::step ─▶ Core::end_turn ─▶ actions: messages, sends, storage I/O
//!               ─▶ one submission to the ring
//!   between:  work is left ─────────────────────▶ next turn
//!             none, but requests are frequent ──▶ spin (`spin-us`)
//!             none ─────────────────────────────▶ sleep until a completion or the next tick
//! ```
//!
//! A core sleeps in its own ring (`idle`), so anything that it waits for wakes it at once:
//! requests, commits, and other cores, whose eventfd the ring polls. No wake-up is lost, because
//! the core marks itself as sleeping in the mesh of queues between cores ([`crate::os::ring_mesh`])
//! with its eventfd armed. Meanwhile other threads may *borrow* it, and run a turn in its place
//! ([`crate::runtime::lending`]).
//!
//! With io_uring, the loop is the only task of a glommio executor. It never yields, because glommio
//! 0.9.0 can park while a task is runnable, and then sleeps in its own ring where nothing wakes the
//! core. So glommio's timers, files and sockets cannot be used here. Everything that a core waits
//! for must go through its ring.

mod accept;
mod handshake_queue;
mod idle;
pub(crate) mod jobs;
mod linger;
mod moves;
mod receive;
mod replicas;
mod send;
mod tls_io;

use std::{
    collections::VecDeque,
    fs::File,
    io, mem,
    ops::Range,
    os::fd::{AsRawFd, OwnedFd},
    sync::{
        atomic::Ordering,
        mpsc::{self, Receiver, Sender},
    },
    time::Duration,
};

use slab::Slab;

use self::{
    accept::ListenerState,
    jobs::{JobResult, SubmittedJob},
    moves::LoadMeter,
};
use super::{
    checkpoint::{CHECKPOINT_TAG, CheckpointFile},
    connection::ConnectionTable,
    handles::NodeHandles,
    lending::CoreLender,
    ring::{Ring, RingCompletion},
    stats_request::StatsReporter,
    storage::PoolIo,
};
use crate::{
    client::LoopbackListener,
    cluster::driver::PublishSender,
    core::{
        Core,
        blocked::pause_state::PausePurpose,
        event::{CoreActions, CoreEvent, ShutdownRequest},
        hold,
        replication::SyncRequest,
        rpc::{message::PeerMessage, serve},
    },
    engine::durability::StorageOp,
    origin::{ConnId, CoreId, TurnTime},
    os::ring_mesh::CoreMesh,
    scheduling::{path::BORROWED_TURNS_MAX, spin::SpinPolicy},
    shared::shutdown::PauseId,
};

pub(crate) use self::linger::{LINGER_BYTES_MAX, LINGERING_MAX};
/// Maximum number of completions handled in one turn.
const COMPLETIONS_PER_TURN: usize = 1024;
/// Microseconds between ticks. Only an idle core sleeps for longer ([`crate::core::idle`]).
const TICK_US: u64 = 100_000;
/// How long the loop sleeps when it only waits for space in the queue to another core.
const PEER_QUEUE_FULL_SLEEP: Duration = Duration::from_micros(50);
/// Units of background work in a busy turn, and in an idle turn.
const BACKGROUND_UNITS: [u32; 2] = [64, 512];
/// The target duration of one slice of loading the log at startup, in microseconds. Clients wait
/// this long for a reply meanwhile.
const LOAD_SLICE_US: u64 = 2_000;
/// Records per slice: initial, minimum and maximum.
const LOAD_SLICE_RECORDS: [usize; 3] = [4096, 64, 1 << 20];

/// The inputs of a core loop.
pub(crate) struct CoreLoopParts {
    /// The core.
    pub(crate) core: Core,
    /// State shared by the node's threads.
    pub(crate) handles: NodeHandles,
    /// Its end of the queues between cores.
    pub(crate) mesh: CoreMesh<Box<PeerMessage>>,
    /// Lends this core to other threads, and borrows theirs.
    pub(crate) lender: CoreLender,
    /// Called when the core requests a shutdown.
    pub(crate) request_shutdown: Box<dyn Fn(ShutdownRequest)>,
    /// Called when the core has finished loading.
    pub(crate) on_loaded: Box<dyn Fn()>,
    /// Its pool (log) file, a second handle to that file, and the writer of its checkpoints (copies
    /// of the index), if it has a pool.
    pub(crate) pool: Option<(OwnedFd, File, CheckpointFile)>,
    /// Submits one of the core's background jobs.
    pub(crate) submit_job: Box<dyn Fn(SubmittedJob)>,
    /// Reports its stats, if there is an admin port.
    pub(crate) stats_reporter: Option<StatsReporter>,
    /// Forwards published messages, in a cluster.
    pub(crate) publish_sender: Option<PublishSender>,
    /// Accepts connections from the node's own threads.
    pub(crate) loopback: LoopbackListener,
}

/// Runs a core until shutdown, and returns it. Creates the core's ring on this thread.
///
/// # Errors
/// The ring or an eventfd could not be created. `on_serving` was not called then.
pub(crate) fn run(parts: CoreLoopParts, on_serving: impl FnOnce()) -> io::Result<Core> {
    let mut core_loop = CoreLoop::new(parts)?;
    on_serving();
    let result = core_loop.run();
    crate::os::allocator::block_cache::reset(false);
    hold::set_access(&mut core_loop.core, None);
    core_loop.lender.close();
    core_loop.ring.cancel_all();
    let file_is_busy = core_loop.checkpoint.as_ref().is_some_and(|file| !file.is_idle());
    if file_is_busy || core_loop.storage.as_ref().is_some_and(|storage| !storage.is_idle()) {
        // The kernel may still read the log's memory, so it is leaked.
        mem::forget(core_loop);
        return result.and_then(|()| Err(io::Error::other("an operation on its pool did not end")));
    }
    core_loop.core.set_socket_io(None);
    result.map(|()| core_loop.core)
}

struct CoreLoop {
    core: Core,
    actions: CoreActions,
    /// Declared before the connections, so that it is dropped first and stops using their memory.
    ring: Ring,
    connections: ConnectionTable,
    /// Indexed by the numbers of their accept operations.
    listeners: Slab<ListenerState>,
    handles: NodeHandles,
    mesh: CoreMesh<Box<PeerMessage>>,
    lender: CoreLender,
    /// A reused buffer for the messages that a turn takes.
    received_messages: Vec<(CoreId, Box<PeerMessage>)>,
    /// This turn's messages that this thread will serve itself, on borrowed cores.
    inline_messages: Vec<(CoreId, Box<PeerMessage>)>,
    /// It borrowed a core in the last turn, so responses are waiting.
    has_responses_from_borrowed_core: bool,
    request_shutdown: Box<dyn Fn(ShutdownRequest)>,
    on_loaded: Box<dyn Fn()>,
    /// The core is not serving yet.
    is_recovering: bool,
    /// The I/O of the core's pool, if that has a file.
    storage: Option<PoolIo>,
    checkpoint: Option<CheckpointFile>,
    /// The number of records in the next slice of loading.
    load_records: usize,
    /// The core's fatal error, if any.
    fatal_error: Option<String>,
    submit_job: Box<dyn Fn(SubmittedJob)>,
    stats_reporter: Option<StatsReporter>,
    /// Replicas to which a reply is still being sent.
    pending_replicas: Vec<SyncRequest>,
    publish_sender: Option<PublishSender>,
    loopback: LoopbackListener,
    /// The number of outstanding jobs.
    pending_jobs: usize,
    job_results: (Sender<JobResult>, Receiver<JobResult>),
    /// Connections with more output after the slice that was sent.
    partial_sends: Vec<ConnId>,
    handshakes: handshake_queue::HandshakeQueue,
    /// TLS connections and their handshake deadlines, in order.
    handshake_deadlines: VecDeque<(ConnId, u64)>,
    /// Connections that only discard input until they close, and their deadlines, in order.
    lingering: VecDeque<(ConnId, u64)>,
    /// Those that still count as clients instead, and since when they linger.
    lingering_clients: Vec<(ConnId, u64)>,
    /// Rate-limits the logging of failed TLS clients.
    tls_errors: tls_io::TlsErrorLog,
    /// A reused buffer for decrypted input.
    plaintext: Vec<u8>,
    /// TLS connections whose ciphertext has been sent completely.
    tls_ready_to_send: Vec<ConnId>,
    /// Connections that found no input buffer, in order.
    awaiting_buffer: VecDeque<ConnId>,
    next_tick_us: u64,
    /// This turn has ticked, and found the core idle.
    may_skip_ticks: bool,
    spin_policy: SpinPolicy,
    load: LoadMeter,
    /// Something other than a send completion arrived in this turn.
    has_new_work: bool,
    /// A send has ended without a completion, so nothing else causes the turn that follows it.
    has_sent_pieces: bool,
    /// The queue to another core was full.
    is_peer_queue_full: bool,
    /// The eventfd read must be armed.
    must_arm_wakeup: bool,
    /// For each purpose: the pause that is on, and whether the writes in progress have finished.
    write_pauses: [(Option<PauseId>, bool); 3],
    is_draining: bool,
    drain_counted: bool,
}

impl CoreLoop {
    fn new(parts: CoreLoopParts) -> io::Result<Self> {
        let is_recovering = parts.core.engine.is_recovering();
        let (storage, checkpoint) = parts
            .pool
            .map(|(file, growth_file, checkpoint)| {
                let mut storage = PoolIo::new(parts.core.id(), file, growth_file);
                let stage = parts.core.shard().stage();
                storage.stage_file = stage.and_then(|stage| Some(stage.file()?.as_raw_fd()));
                (storage, checkpoint)
            })
            .unzip();
        let ring = Ring::with_input_limit(parts.handles.io_backend, parts.core.buffer_bytes_max())?;
        let mut core_loop = Self {
            core: parts.core,
            actions: CoreActions::default(),
            ring,
            connections: ConnectionTable::default(),
            listeners: Slab::new(),
            handles: parts.handles,
            mesh: parts.mesh,
            lender: parts.lender,
            received_messages: Vec::new(),
            inline_messages: Vec::new(),
            has_responses_from_borrowed_core: false,
            request_shutdown: parts.request_shutdown,
            on_loaded: parts.on_loaded,
            is_recovering,
            storage,
            checkpoint,
            load_records: LOAD_SLICE_RECORDS[0],
            fatal_error: None,
            submit_job: parts.submit_job,
            stats_reporter: parts.stats_reporter,
            pending_replicas: Vec::new(),
            publish_sender: parts.publish_sender,
            loopback: parts.loopback,
            pending_jobs: 0,
            job_results: mpsc::channel(),
            partial_sends: Vec::new(),
            handshakes: Default::default(),
            handshake_deadlines: VecDeque::new(),
            lingering: VecDeque::new(),
            lingering_clients: Vec::new(),
            tls_errors: tls_io::TlsErrorLog::default(),
            plaintext: Vec::new(),
            tls_ready_to_send: Vec::new(),
            awaiting_buffer: VecDeque::new(),
            next_tick_us: 0,
            may_skip_ticks: false,
            spin_policy: SpinPolicy::default(),
            load: LoadMeter::default(),
            has_new_work: false,
            has_sent_pieces: false,
            is_peer_queue_full: false,
            must_arm_wakeup: true,
            write_pauses: Default::default(),
            is_draining: false,
            drain_counted: false,
        };
        core_loop.core.set_socket_io(Some(Box::new(core_loop.connections.direct_sockets())));
        let access = core_loop.lender.access(core_loop.mesh.waker(), core_loop.handles.clone());
        hold::set_access(&mut core_loop.core, Some(access));
        core_loop.enable_moves();
        core_loop.refresh_listeners();
        Ok(core_loop)
    }

    fn run(&mut self) -> io::Result<()> {
        // Once all cores have drained, no more requests reach this one. It makes its data durable
        // and exits.
        let mut prepared = false;
        loop {
            if self.handles.shutdown.drained_cores.load(Ordering::Acquire)
                >= usize::from(self.handles.cores)
            {
                if !mem::replace(&mut prepared, true) {
                    self.core.engine.prepare_shutdown();
                }
                // A read may still be in flight, such as one of the verification after a start.
                let is_idle = self.storage.iter().all(|storage| storage.cold_reader.is_idle());
                if is_idle && self.core.engine.is_storage_settled() {
                    break;
                }
            }
            // Counted before the clock is read: a request that ran at a time before it was sent
            // would set a TTL that ends too early.
            let completions = self.ring.queued_completions().min(COMPLETIONS_PER_TURN);
            let now = self.handles.clock.now();
            // Read before the turn: a commit that ends in this turn counts as waited for.
            let spin_us = self.spin_us();
            let worked = self.turn(completions, now);
            if let Some(reason) = self.fatal_error.take() {
                return Err(io::Error::other(reason));
            }
            if worked {
                let turn_us = self.handles.clock.mono_us().saturating_sub(now.mono_us);
                self.core.stats_mut().record_turn(1000 * turn_us);
                if mem::take(&mut self.has_new_work) {
                    self.spin_policy.record_work(now.mono_us, spin_us);
                    self.spin_policy.last_work_us += turn_us;
                }
            }
            self.report_load(now);
            self.wait_for_work(now, worked);
        }
        // The other cores must not wait for this one in their rounds of syncing transactions.
        self.core.engine.leave_epochs();
        Ok(())
    }

    /// Runs one turn. Returns true if it did any work.
    fn turn(&mut self, completions: usize, mut now: TurnTime) -> bool {
        let mut worked = mem::take(&mut self.has_sent_pieces) | self.report_closed(now);
        worked |= self.take_job_results(now);
        worked |= self.reap_completions(completions, &mut now);
        worked |= self.advance_handshakes(now);
        worked |= self.take_messages(&mut now);
        if now.mono_us >= self.next_tick_us {
            self.tick(now);
        }
        self.update_write_pauses(now);
        if !self.is_draining && self.handles.shutdown.draining.load(Ordering::Acquire) {
            self.start_draining(now);
        }
        if self.core.engine.is_loading() {
            self.load_slice(now);
        }
        if self.core.background_due() {
            let units = BACKGROUND_UNITS[usize::from(!worked)];
            self.core.step(CoreEvent::Background { units, idle: !worked }, now, &mut self.actions);
        }
        self.core.end_turn(now, &mut self.actions);
        self.perform_actions(now);
        self.report_quiescence();
        if self.is_recovering && !self.core.engine.is_recovering() {
            self.is_recovering = false;
            (self.on_loaded)();
        }
        if self.is_draining && !worked {
            self.count_drained(now);
        }
        worked
    }

    /// Starts or ends write pauses.
    fn update_write_pauses(&mut self, now: TurnTime) {
        let shutdown = &self.handles.shutdown;
        let write_pauses = [
            (PausePurpose::Shutdown, &shutdown.for_shutdown),
            (PausePurpose::Handover, &shutdown.for_handover),
            (PausePurpose::Failover, &shutdown.for_failover),
        ];
        for ((purpose, pause), seen) in write_pauses.into_iter().zip(&mut self.write_pauses) {
            let id = pause.id();
            if seen.0 != id && mem::replace(seen, (id, false)).0.is_some() != id.is_some() {
                let event = CoreEvent::PauseWrites(purpose, id.is_some());
                self.core.step(event, now, &mut self.actions);
            }
        }
    }

    /// Reports whether the writes in progress at the start of a pause have finished.
    fn report_quiescence(&mut self) {
        let shutdown = &self.handles.shutdown;
        let write_pauses = [
            (PausePurpose::Shutdown, &shutdown.for_shutdown),
            (PausePurpose::Handover, &shutdown.for_handover),
            (PausePurpose::Failover, &shutdown.for_failover),
        ];
        for ((purpose, pause), (id, is_counted)) in
            write_pauses.into_iter().zip(&mut self.write_pauses)
        {
            if let Some(id) = id.filter(|_| !*is_counted)
                && self.core.is_quiescent_for(purpose)
            {
                *is_counted = true;
                // A handover compares it with the limits of the replicas.
                self.core.engine.publish_unlimited_usage();
                pause.count_quiescent(id);
            }
        }
    }

    /// Notifies the core of closed connections, before their slots are reused.
    fn report_closed(&mut self, now: TurnTime) -> bool {
        let mut any = false;
        while let Some(conn) = self.connections.take_closed(|conn| self.core.needs_connection(conn))
        {
            any = true;
            self.core.step(CoreEvent::Disconnected { conn }, now, &mut self.actions);
        }
        any
    }

    /// Passes completions to the core.
    fn reap_completions(&mut self, mut batch: usize, now: &mut TurnTime) -> bool {
        let mut any = false;
        while let Some(completion) = self.ring.next_in_batch(&mut batch) {
            any = true;
            self.has_new_work |=
                !matches!(completion, RingCompletion::Send { .. } | RingCompletion::Wakeup);
            if matches!(
                completion,
                RingCompletion::Accept { .. } | RingCompletion::Receive { result: Ok(0), .. }
            ) {
                self.spin_policy.record_connection(now.mono_us);
            }
            match completion {
                RingCompletion::Receive { tag, result, input, more } => {
                    self.catch_up_before_input(now);
                    // A reset only ends the input, so that the requests before it still run.
                    let is_reset = matches!(result, Err(libc::ECONNRESET | libc::EPIPE));
                    let result = if is_reset { Ok(0) } else { result };
                    self.on_receive_completion(tag, result, input, more, now);
                }
                RingCompletion::Send { tag, result } => self.on_send_completion(tag, result, *now),
                RingCompletion::Accept { listener, result, more } => {
                    self.on_accept_completion(listener, result, more, *now);
                }
                RingCompletion::Wakeup => self.on_wakeup(*now),
                RingCompletion::Storage { operation, result } => {
                    self.on_storage_completion(operation, result, *now);
                }
            }
        }
        any
    }

    /// Applies what a client may have learned before it sent the input that was just received.
    #[inline]
    fn catch_up_before_input(&mut self, now: &mut TurnTime) {
        // A cluster primary only serves while its lease lasts.
        if self.core.has_lease() {
            // The thread may have been descheduled since the turn began.
            self.core.check_lease(self.handles.clock.mono_us());
        }
        if self.core.has_invalidation_receivers() {
            self.take_invalidations(now);
        }
    }

    /// Handles a wake-up: for messages, which the turn takes anyway, or for a latency probe.
    fn on_wakeup(&mut self, now: TurnTime) {
        self.must_arm_wakeup = true;
        self.accept_loopback(now);
        if let Some(probed_us) = self.mesh.take_latency_probe() {
            let waited_us = self.handles.clock.mono_us().saturating_sub(probed_us);
            self.core.stats_mut().request_waits.record_us(waited_us);
        }
    }

    fn on_storage_completion(&mut self, operation: u32, result: Result<usize, i32>, now: TurnTime) {
        if operation == CHECKPOINT_TAG {
            let file =
                self.checkpoint.as_mut().expect("an operation on a checkpoint needs its file");
            file.on_completion(result, &mut self.ring);
            if let Some(result) = file.take_result() {
                self.core.step(CoreEvent::CheckpointDone { result }, now, &mut self.actions);
            }
            return;
        }
        let storage = self.storage.as_mut().expect("an operation on a pool's file needs one");
        if PoolIo::is_cold_operation(operation) {
            let report = |number, result: Result<&[u8], i32>| {
                self.core.step(CoreEvent::DiskOpDone { number, result }, now, &mut self.actions);
            };
            return storage.cold_reader.on_completion(operation, result, &mut self.ring, report);
        }
        storage.on_completion(operation, result, &mut self.ring, &self.core.shared().faults);
        while let Some((operation_kind, result)) = storage.next_finished() {
            self.core.step(
                CoreEvent::StorageDone { operation: operation_kind, result },
                now,
                &mut self.actions,
            );
        }
        if let Some(bytes) = storage.take_read() {
            self.core.step(CoreEvent::ScrubReadDone { bytes }, now, &mut self.actions);
        }
    }

    /// Loads a slice, and adapts the size of the next one.
    fn load_slice(&mut self, now: TurnTime) {
        let start_us = self.handles.clock.mono_us();
        self.core.step(
            CoreEvent::LoadRecords { records: self.load_records },
            now,
            &mut self.actions,
        );
        let took_us = self.handles.clock.mono_us() - start_us;
        let [_, min, max] = LOAD_SLICE_RECORDS;
        if took_us > LOAD_SLICE_US {
            self.load_records = (self.load_records / 2).max(min);
        } else if took_us < LOAD_SLICE_US / 2 {
            self.load_records = (self.load_records * 2).min(max);
        }
    }

    /// Advances `now`, because a message may carry requests that were sent during this turn.
    fn take_messages(&mut self, now: &mut TurnTime) -> bool {
        for from in self.mesh.take_senders() {
            while let Some(message) = self.mesh.receive(from) {
                eagle_pmem::prefetch_slice(std::slice::from_ref(&*message));
                self.received_messages.push((from, message));
            }
        }
        let any = !self.received_messages.is_empty();
        if any {
            *now = self.handles.clock.now();
        }
        let mut messages = self.received_messages.drain(..);
        while !messages.as_slice().is_empty() {
            let count = serve::prefetch_messages(&self.core, messages.as_slice());
            for (from, message) in messages.by_ref().take(count) {
                self.core.step(CoreEvent::Message { from, message }, *now, &mut self.actions);
            }
        }
        // Responses that this thread produced itself are no sign that more work is coming.
        self.has_new_work |= any && !self.has_responses_from_borrowed_core;
        any
    }

    /// A client may have sent its request after it learned of a write on another core. The
    /// invalidation for that write is in the mesh by now, and must be sent before the reply.
    fn take_invalidations(&mut self, now: &mut TurnTime) {
        if self.take_messages(now) {
            self.core.deliver_invalidations();
        }
    }

    fn tick(&mut self, now: TurnTime) {
        self.next_tick_us = now.mono_us + TICK_US;
        self.core.shared().heartbeat.beat(self.core.id());
        self.listeners.iter_mut().for_each(|(_, state)| state.failed = false);
        self.close_expired_handshakes(now);
        self.close_expired_lingering(now);
        self.core.step(CoreEvent::Tick, now, &mut self.actions);
        self.update_idleness(now);
        self.core.shared().heartbeat.set_fault(self.core.id(), self.core.service_fault(now));
        if let Some(stats_reporter) = &mut self.stats_reporter {
            stats_reporter.report_if_requested(&self.core, now);
        }
    }

    /// Serves the requests already received, and accepts no new ones.
    fn start_draining(&mut self, now: TurnTime) {
        self.is_draining = true;
        for (number, state) in &self.listeners {
            if state.armed {
                self.ring.stop_accepting(number as u32);
            }
        }
        self.core.step(CoreEvent::Drain, now, &mut self.actions);
    }

    /// Counts this core as drained once nothing is in flight. That is final, because it starts
    /// nothing new, although it still serves other cores. The last core wakes the others.
    fn count_drained(&mut self, now: TurnTime) {
        if self.drain_counted || !self.core.is_drained() || self.awaits_lingering(now) {
            return;
        }
        self.drain_counted = true;
        let before = self.handles.shutdown.drained_cores.fetch_add(1, Ordering::AcqRel);
        if before + 1 == usize::from(self.handles.cores) {
            self.mesh.waker().wake_all();
        }
    }

    /// Performs the core's actions. I/O is queued in the ring.
    fn perform_actions(&mut self, now: TurnTime) {
        self.propagate_to_replicas();
        for commands in self.actions.cluster_broadcast.drain(..) {
            // The thread only exits with the process.
            let _ =
                self.publish_sender.as_ref().map(|publish_sender| publish_sender.send(commands));
        }
        self.post_messages(now);
        let mut sends = mem::take(&mut self.actions.send);
        if self.actions.need_own_thread() {
            self.perform_rare_actions(now);
        }
        sends.drain(..).for_each(|conn| self.send(conn, now));
        self.actions.send = sends;
        for nth in 0..self.partial_sends.len() {
            self.send_slice(self.partial_sends[nth]);
        }
        self.partial_sends.clear();
        for conn in mem::take(&mut self.tls_ready_to_send) {
            self.send(conn, now);
        }
        while let Some(conn) = self.actions.move_out.pop() {
            self.move_out(conn, now);
        }
        self.rearm_awaiting_buffer();
        self.arm_listeners();
    }

    /// Performs those that most turns do not have.
    fn perform_rare_actions(&mut self, now: TurnTime) {
        let mut actions = mem::take(&mut self.actions);
        actions.move_in.drain(..).for_each(|(conn, socket)| self.move_in(conn, socket));
        for conn in actions.close.drain(..) {
            if self.core.is_closed_at_exit(conn) {
                let requesters = &mut self.handles.shutdown.requesters.lock();
                requesters.iter_mut().for_each(|it| it.extend(self.connections.close_later(conn)));
            }
            self.connections.close(conn);
        }
        actions.lingering_close.drain(..).for_each(|conn| self.start_lingering(conn, now));
        actions.pause_reading.drain(..).for_each(|conn| self.pause_input(conn));
        actions.resume_reading.drain(..).for_each(|conn| self.resume_input(conn));
        actions.storage.pool.drain(..).for_each(|action| self.start_storage_op(action));
        actions.storage.scrub_reads.drain(..).for_each(|range| self.start_read(range));
        actions.disk_ops.drain(..).for_each(|operation| self.start_disk_op(operation));
        for action in actions.storage.checkpoint.drain(..) {
            let file =
                self.checkpoint.as_mut().expect("only a core with a pool's file takes checkpoints");
            file.start(action, &mut self.ring);
        }
        actions.jobs.drain(..).for_each(|job| self.send_job(job));
        for part in actions.snapshot.drain(..) {
            // The thread only exits with the process.
            let _ = self.handles.snapshots.send((self.core.id(), part));
        }
        if mem::take(&mut actions.reload_listeners) {
            self.refresh_listeners();
        }
        actions.shutdown.drain(..).for_each(&self.request_shutdown);
        self.fatal_error = self.fatal_error.take().or(actions.storage.fatal_error.take());
        self.actions = actions;
    }

    /// Starts an operation on the pool's file.
    fn start_storage_op(&mut self, action: StorageOp) {
        let storage =
            self.storage.as_mut().expect("only a core with a pool's file asks for storage");
        let (shard, faults) = (self.core.shard(), &self.core.shared().faults);
        if matches!(action, StorageOp::Grow(_)) {
            let has_replicas = self.core.config().replica.is_primary()
                && self.core.shared().replicas.acking_replicas() > 0;
            let shards = if has_replicas { self.core.cores() } else { 0 };
            storage.replicated_bytes = shard.usage().log_live_bytes * u64::from(shards);
            storage.wants_huge_pages = shard.commits_immediately();
            storage.wants_zeros = shard.commits_immediately()
                || self.core.config().sync() == crate::config::SyncMode::Always;
        }
        // SAFETY: the log keeps a commit's ranges in place until the core reports the commit as
        // written, which it does on the write's completion. The core is not dropped before the
        // storage is idle.
        unsafe { storage.start(action, |range| shard.pool_bytes(range), &mut self.ring, faults) };
    }

    fn start_read(&mut self, range: Range<u64>) {
        let storage = self.storage.as_mut().expect("only a core with a pool's file reads it");
        // SAFETY: the log's addresses stay mapped as long as the core exists, and it is not dropped
        // before the storage is idle.
        unsafe { storage.read(range.start, self.core.shard().pool_bytes(range), &mut self.ring) };
    }

    fn start_disk_op(&mut self, operation: (u32, eagle_pmem::DiskOp)) {
        let storage = self.storage.as_mut().expect("only a pool's file has cold records");
        let memory = |range| self.core.shard().pool_bytes(range).as_ptr();
        // SAFETY: as in `start_read`.
        unsafe { storage.cold_reader.start(operation, memory, &mut self.ring) };
    }

    /// Posts messages. Cheap ones for sleeping cores are served on this thread, while the other
    /// cores work.
    fn post_messages(&mut self, now: TurnTime) {
        (self.is_peer_queue_full, self.has_responses_from_borrowed_core) = (false, false);
        if self.actions.messages.is_empty() {
            return;
        }
        let (mut outgoing, mut inline_messages) =
            (mem::take(&mut self.actions.messages), mem::take(&mut self.inline_messages));
        let can_run_in_parallel = outgoing.len() > 1 && self.lender.cpus >= self.handles.cores;
        let is_wide = outgoing.len() > BORROWED_TURNS_MAX;
        for (to, message) in outgoing.drain(..) {
            if !(can_run_in_parallel && (is_wide || message.outlasts_a_wakeup()))
                && self.lender.may_borrow(to, &message)
            {
                inline_messages.push((to, message));
            } else {
                self.post_to(to, message, now);
            }
        }
        self.mesh.wake_receivers();
        // A core that another thread has borrowed is likely to be free again after the others.
        for _ in 0..2 {
            mem::swap(&mut outgoing, &mut inline_messages);
            for (to, message) in outgoing.drain(..) {
                // Messages to one core stay in order.
                let served = match inline_messages.iter().any(|(id, _)| *id == to) {
                    true => Err(message),
                    false => {
                        self.lender.borrow_and_serve(to, message, &mut self.mesh, &self.handles)
                    }
                };
                self.has_responses_from_borrowed_core |= served.is_ok();
                inline_messages.extend(served.err().map(|message| (to, message)));
            }
        }
        inline_messages.drain(..).for_each(|(to, message)| self.post_to(to, message, now));
        self.mesh.wake_receivers();
        (self.actions.messages, self.inline_messages) = (outgoing, inline_messages);
    }

    fn post_to(&mut self, to: CoreId, message: Box<PeerMessage>, now: TurnTime) {
        if !message.requests.is_empty() && self.lender.cpus >= self.handles.cores {
            self.spin_policy.record_request(now.mono_us);
        }
        if let Err(message) = self.mesh.post(to, message) {
            self.is_peer_queue_full = true;
            self.core.requeue_message(to, message);
        }
    }

    /// Arms the listeners and the eventfd read, where needed.
    fn arm_listeners(&mut self) {
        for (number, state) in &mut self.listeners {
            if !state.armed && !state.failed && !state.is_removed && !self.is_draining {
                state.armed = true;
                self.ring.accept(number as u32, state.listener.fd());
            }
        }
        if mem::take(&mut self.must_arm_wakeup) {
            self.ring.arm_wakeup(self.mesh.wakeup_fd());
        }
    }
}
