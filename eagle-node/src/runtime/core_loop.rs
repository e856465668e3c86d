//! The event loop of one core, on a pinned thread: turns io_uring completions into events and
//! performs the core's actions. It makes no decisions about data.
//!
//! ```text
//!   a turn:  closed connections ────────┐
//!           completions ───────────────┼─▶ Core::step ─▶ Core::end_turn ─▶ actions ─▶ messages posted, sends queued
//!            messages, the tick ────────┘                                        │ (and storage I/O)
//!  between: work left ──▶ submit, next turn          one io_uring_enter a turn ◀┘
//!            none, but work came in quick succession ──▶ spin (`spin-us`)
//!           none ──▶ sleep in the ring until a completion, or the next tick
//! ```
//!
//! A core sleeps in its own ring (`waiting`), so anything that it waits for wakes it at once:
//! requests, commits, and other cores, whose eventfd the ring reads. No wake-up is lost, because
//! the core marks itself as sleeping in the mesh ([`crate::os::ring_mesh`]) with its eventfd armed.
//! Meanwhile other threads may borrow it ([`crate::runtime::lending`]).
//!
//! The loop is the only task of its glommio executor. It never yields, because glommio 0.9.0 can
//! park while a task is runnable, and then sleeps in its own ring where nothing wakes the core. So
//! glommio's timers, files and sockets cannot be used here. Everything that a core waits for must
//! go through its ring.

mod accepting;
mod dismissal;
pub(crate) mod jobs;
mod joining;
mod receiving;
mod secure;
mod waiting;

use std::{
    collections::VecDeque,
    fs::File,
    io, mem,
    ops::Range,
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::Ordering,
        mpsc::{self, Receiver, Sender},
    },
    time::Duration,
};

use rustls::ServerConfig;
use slab::Slab;

pub(crate) use self::dismissal::{DISMISSED_BYTES, DISMISSED_MAX};
use self::{
    accepting::Accepting,
    jobs::{Answer, Sent},
    waiting::Spinning,
};
use super::{
    checkpoint::{CHECKPOINT, CheckpointFile},
    connection::Connections,
    handles::Handles,
    lending::Lending,
    ring::{Completion, Ring, Tag},
    stats_request::Inquiry,
    storage::Storage,
};
use crate::{
    client::Door,
    cluster::driver::Outlet,
    core::{
        Core,
        blocked::pause::Purpose,
        event::{self, Actions, End, Event},
        replication::session::Joining,
        rpc::message::Message,
    },
    origin::{ConnId, CoreId, Now},
    os::ring_mesh::Mesh,
};

/// Maximum number of completions handled in one turn.
const COMPLETIONS_PER_TURN: usize = 1024;
/// Microseconds between ticks. No core sleeps for longer.
const TICK_US: u64 = 100_000;
/// How long the loop sleeps when it only waits for space in another core's ring.
const REFUSED_NAP: Duration = Duration::from_micros(50);
/// Units of background work in a busy turn, and in an idle turn.
const BACKGROUND_UNITS: [u32; 2] = [64, 512];
/// The target duration of one slice of loading, in microseconds. Clients wait this long for a reply
/// meanwhile.
const LOAD_US: u64 = 2_000;
/// Records per slice: initial, minimum and maximum.
const LOAD_RECORDS: [usize; 3] = [4096, 64, 1 << 20];

/// The inputs of a core loop.
pub(crate) struct Parts {
    /// The core.
    pub(crate) core: Core,
    /// State shared by the node's threads.
    pub(crate) handles: Handles,
    /// Its end of the mesh.
    pub(crate) mesh: Mesh<Box<Message>>,
    /// Lends this core to other threads, and borrows theirs.
    pub(crate) lending: Lending,
    /// Called when the core requests a shutdown.
    pub(crate) ask_end: Box<dyn Fn(End)>,
    /// Called when the core has finished loading.
    pub(crate) loaded: Box<dyn Fn()>,
    /// Its pool's file, a second handle to that file, and its checkpoint writer, if it has a pool.
    pub(crate) pool: Option<(OwnedFd, File, CheckpointFile)>,
    /// Submits one of the core's background jobs.
    pub(crate) job: Box<dyn Fn(Sent)>,
    /// Reports its stats, if there is an admin port.
    pub(crate) inquiry: Option<Inquiry>,
    /// Forwards published messages, in a cluster.
    pub(crate) outlet: Option<Outlet>,
    /// Accepts connections from the node's own threads.
    pub(crate) door: Door,
}

/// Runs a core until shutdown, and returns it. Creates the core's ring on this thread.
///
/// # Errors
/// The ring or an eventfd could not be created. `serving` was not called then.
pub(crate) fn run(parts: Parts, serving: impl FnOnce()) -> io::Result<Core> {
    let mut core_loop = CoreLoop::new(parts)?;
    serving();
    let ran = core_loop.run();
    core_loop.ring.cancel_all();
    let file_is_busy = core_loop.checkpoint.as_ref().is_some_and(|file| !file.is_quiet());
    if file_is_busy || core_loop.storage.as_ref().is_some_and(|storage| !storage.is_quiet()) {
        // The kernel may still read the log's memory, so it is leaked.
        mem::forget(core_loop);
        return ran.and_then(|()| Err(io::Error::other("an operation on its pool did not end")));
    }
    core_loop.core.set_socket_io(None);
    ran.map(|()| core_loop.core)
}

struct CoreLoop {
    core: Core,
    actions: Actions,
    /// Declared before the connections, so that it is dropped first and stops using their memory.
    ring: Ring,
    connections: Connections,
    /// Indexed by the numbers of their accept operations.
    listeners: Slab<Accepting>,
    handles: Handles,
    mesh: Mesh<Box<Message>>,
    lending: Lending,
    /// This turn's messages that this thread will serve itself, on borrowed cores.
    light: Vec<(CoreId, Box<Message>)>,
    /// It did so in the last turn, so responses are waiting.
    has_borrowed: bool,
    ask_end: Box<dyn Fn(End)>,
    loaded: Box<dyn Fn()>,
    /// The core is not serving yet.
    is_recovering: bool,
    /// The I/O of the core's pool, if that has a file.
    storage: Option<Storage>,
    checkpoint: Option<CheckpointFile>,
    /// The number of records in the next slice of loading.
    load_records: usize,
    /// The core's fatal error, if any.
    broken: Option<String>,
    job: Box<dyn Fn(Sent)>,
    inquiry: Option<Inquiry>,
    /// Replicas to which a reply is still being sent.
    joining: Vec<Joining>,
    outlet: Option<Outlet>,
    door: Door,
    /// The number of outstanding jobs.
    jobs: usize,
    answers: (Sender<Answer>, Receiver<Answer>),
    /// Connections with more output after the slice that was sent.
    slices: Vec<ConnId>,
    /// The TLS configuration for new connections.
    acceptor: Option<Arc<ServerConfig>>,
    /// Connections with pending handshake data, in order.
    handshakes: VecDeque<ConnId>,
    /// TLS connections and their handshake deadlines, in order.
    deadlines: VecDeque<(ConnId, u64)>,
    /// Lingering connections and their deadlines, in order.
    dismissed: VecDeque<(ConnId, u64)>,
    /// Rate-limits the logging of failed TLS clients.
    refusals: secure::Refusals,
    /// A reused buffer for decrypted input.
    plain: Vec<u8>,
    /// TLS connections whose ciphertext has been sent completely.
    landed: Vec<ConnId>,
    /// Connections that found no input buffer, in order.
    starved: VecDeque<ConnId>,
    next_tick_us: u64,
    spinning: Spinning,
    /// Something other than a send completion arrived in this turn.
    news: bool,
    /// Another core's ring was full.
    refused: bool,
    /// The eventfd read must be armed.
    arm_bell: bool,
    /// For each purpose: whether writes are paused, and whether those in progress have finished.
    holds: [(bool, bool); 3],
    drain_told: bool,
    drain_counted: bool,
}

impl CoreLoop {
    fn new(parts: Parts) -> io::Result<Self> {
        let is_recovering = parts.core.is_recovering();
        let (storage, checkpoint) = parts
            .pool
            .map(|(file, growth_file, checkpoint)| {
                (Storage::new(parts.core.id(), file, growth_file), checkpoint)
            })
            .unzip();
        let ring = Ring::new()?;
        let mut core_loop = Self {
            core: parts.core,
            actions: Actions::default(),
            ring,
            connections: Connections::default(),
            listeners: Slab::new(),
            handles: parts.handles,
            mesh: parts.mesh,
            lending: parts.lending,
            light: Vec::new(),
            has_borrowed: false,
            ask_end: parts.ask_end,
            loaded: parts.loaded,
            is_recovering,
            storage,
            checkpoint,
            load_records: LOAD_RECORDS[0],
            broken: None,
            job: parts.job,
            inquiry: parts.inquiry,
            joining: Vec::new(),
            outlet: parts.outlet,
            door: parts.door,
            jobs: 0,
            answers: mpsc::channel(),
            slices: Vec::new(),
            acceptor: None,
            handshakes: VecDeque::new(),
            deadlines: VecDeque::new(),
            dismissed: VecDeque::new(),
            refusals: secure::Refusals::default(),
            plain: Vec::new(),
            landed: Vec::new(),
            starved: VecDeque::new(),
            next_tick_us: 0,
            spinning: Spinning::default(),
            news: false,
            refused: false,
            arm_bell: true,
            holds: Default::default(),
            drain_told: false,
            drain_counted: false,
        };
        core_loop.core.set_socket_io(Some(Box::new(core_loop.connections.sockets())));
        core_loop.take_listeners();
        Ok(core_loop)
    }

    fn run(&mut self) -> io::Result<()> {
        // Once all cores have drained, no more requests reach this one. It makes its data durable
        // and exits.
        let mut prepared = false;
        loop {
            if self.handles.ending.drained.load(Ordering::Acquire)
                >= usize::from(self.handles.cores)
            {
                if !mem::replace(&mut prepared, true) {
                    self.core.prepare_to_end();
                }
                if self.core.is_settled() {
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
            if mem::take(&mut self.news) {
                self.spinning.work_came(now.mono_us, spin_us);
            }
            if let Some(why) = self.broken.take() {
                return Err(io::Error::other(why));
            }
            if worked {
                let turn_us = self.handles.clock.mono_us().saturating_sub(now.mono_us);
                self.core.stats_mut().turn_took(1000 * turn_us);
            }
            self.rest(now, worked);
        }
        self.core.leave_epochs();
        Ok(())
    }

    /// Runs one turn. Returns true if it did any work.
    fn turn(&mut self, completions: usize, mut now: Now) -> bool {
        let mut worked = self.tell_over(now);
        worked |= self.take_answers(now);
        worked |= self.reap(completions, &mut now);
        worked |= self.shake_hands(now);
        worked |= self.take_messages(&mut now);
        if now.mono_us >= self.next_tick_us {
            self.tick(now);
        }
        self.hold_writes(now);
        if !self.drain_told && self.handles.ending.draining.load(Ordering::Acquire) {
            self.drain(now);
        }
        if self.core.loads() {
            self.load(now);
        }
        if self.core.background_due() {
            let units = BACKGROUND_UNITS[usize::from(!worked)];
            self.core.step(Event::Background { units, idle: !worked }, now, &mut self.actions);
        }
        self.core.end_turn(now, &mut self.actions);
        self.carry_out(now);
        self.count_still();
        if self.is_recovering && !self.core.is_recovering() {
            self.is_recovering = false;
            (self.loaded)();
        }
        if self.drain_told && !worked {
            self.count_drained();
        }
        worked
    }

    /// Starts or ends write pauses.
    fn hold_writes(&mut self, now: Now) {
        let ending = &self.handles.ending;
        let holds = [
            (Purpose::End, &ending.for_end),
            (Purpose::Heir, &ending.for_heir),
            (Purpose::Failover, &ending.for_failover),
        ];
        for ((purpose, hold), (was_on, _)) in holds.into_iter().zip(&mut self.holds) {
            let is_on = hold.is_on();
            if mem::replace(was_on, is_on) != is_on {
                self.core.step(Event::PauseWrites(purpose, is_on), now, &mut self.actions);
            }
        }
    }

    /// Reports whether the writes in progress at the start of a pause have finished.
    fn count_still(&mut self) {
        let ending = &self.handles.ending;
        let holds = [
            (Purpose::End, &ending.for_end),
            (Purpose::Heir, &ending.for_heir),
            (Purpose::Failover, &ending.for_failover),
        ];
        for ((purpose, hold), (is_on, was_still)) in holds.into_iter().zip(&mut self.holds) {
            let is_still = *is_on && (*was_still || self.core.is_still_for(purpose));
            if mem::replace(was_still, is_still) != is_still {
                hold.count(is_still);
            }
        }
    }

    /// Notifies the core of closed connections, before their slots are reused.
    fn tell_over(&mut self, now: Now) -> bool {
        let mut any = false;
        while let Some(conn) = self.connections.take_over(|conn| self.core.needs(conn)) {
            any = true;
            self.core.step(Event::Gone { conn }, now, &mut self.actions);
        }
        any
    }

    /// Passes completions to the core.
    fn reap(&mut self, mut batch: usize, now: &mut Now) -> bool {
        let mut any = false;
        while let Some(completion) = self.ring.next_in_batch(&mut batch) {
            any = true;
            self.news |= !matches!(completion, Completion::Send { .. } | Completion::Bell);
            match completion {
                Completion::Receive { tag, result, input, more } => {
                    if self.core.has_lease() {
                        // The thread may have been descheduled since the turn began.
                        self.core.check_lease(self.handles.clock.mono_us());
                    }
                    if self.core.has_invalidation_receivers() {
                        self.take_invalidations(now);
                    }
                    self.received(tag, result, input, more, *now);
                }
                Completion::Send { tag, result } => self.sent(tag, result, *now),
                Completion::Accept { listener, result, more } => {
                    self.accepted(listener, result, more, *now);
                }
                Completion::Bell => self.rung(*now),
                Completion::Storage { operation, result } => self.stored(operation, result, *now),
            }
        }
        any
    }

    /// Handles a wake-up: for messages, which the turn takes anyway, or for a latency probe.
    fn rung(&mut self, now: Now) {
        self.arm_bell = true;
        self.let_in(now);
        if let Some(probed_us) = self.mesh.take_probe() {
            let waited_us = self.handles.clock.mono_us().saturating_sub(probed_us);
            self.core.stats_mut().request_waits.count_us(waited_us);
        }
    }

    fn stored(&mut self, operation: u32, result: Result<usize, i32>, now: Now) {
        if operation == CHECKPOINT {
            let file =
                self.checkpoint.as_mut().expect("an operation on a checkpoint needs its file");
            file.completed(result, &mut self.ring);
            if let Some(result) = file.take_ended() {
                self.core.step(Event::Checkpointed { result }, now, &mut self.actions);
            }
            return;
        }
        let storage = self.storage.as_mut().expect("an operation on a pool's file needs one");
        storage.completed(operation, result, &mut self.ring, &self.core.shared().faults);
        while let Some((what, result)) = storage.next_ended() {
            self.core.step(Event::Stored { what, result }, now, &mut self.actions);
        }
        if let Some(bytes) = storage.take_read() {
            self.core.step(Event::Read { bytes }, now, &mut self.actions);
        }
    }

    /// Loads a slice, and adapts the size of the next one.
    fn load(&mut self, now: Now) {
        let begin_us = self.handles.clock.mono_us();
        self.core.step(Event::Load { records: self.load_records }, now, &mut self.actions);
        let took_us = self.handles.clock.mono_us() - begin_us;
        let [_, least, most] = LOAD_RECORDS;
        if took_us > LOAD_US {
            self.load_records = (self.load_records / 2).max(least);
        } else if took_us < LOAD_US / 2 {
            self.load_records = (self.load_records * 2).min(most);
        }
    }

    fn sent(&mut self, tag: Tag, result: Result<usize, i32>, now: Now) {
        let (conn, connection) = self.connections.of(tag);
        connection.sending = false;
        if connection.closing {
            return self.connections.settle(conn);
        }
        match result {
            Ok(bytes) if bytes > 0 => {
                connection.sent += bytes;
                let is_over = connection.sent >= connection.flying.len();
                let (bytes, buffer) = match &mut connection.tls {
                    None => (bytes, is_over.then(|| mem::take(&mut connection.flying))),
                    Some(tls) if is_over => {
                        connection.flying.clear();
                        connection.sent = 0;
                        self.landed.push(conn);
                        tls.flown()
                    }
                    Some(_) => (0, None),
                };
                if !is_over {
                    self.slices.push(conn);
                }
                if let Some(buffer) = buffer {
                    self.core.give_buffer(buffer);
                }
                if bytes > 0 {
                    self.core.step(Event::Sent { conn, bytes }, now, &mut self.actions);
                }
            }
            Err(libc::EINTR | libc::EAGAIN) => self.slices.push(conn),
            _ => self.connections.close(conn),
        }
    }

    /// Advances `now`, because a message may carry requests that were sent during this turn.
    fn take_messages(&mut self, now: &mut Now) -> bool {
        let mut any = false;
        for from in self.mesh.peers() {
            while let Some(message) = self.mesh.take(from) {
                any = true;
                *now = self.handles.clock.now();
                self.core.step(Event::Message { from, message }, *now, &mut self.actions);
            }
        }
        // Responses that this thread produced itself are no sign that more work is coming.
        self.news |= any && !self.has_borrowed;
        any
    }

    /// A client may have sent its request after it learned of a write on another core. The
    /// invalidation for that write is in the mesh by now, and must be sent before the reply.
    fn take_invalidations(&mut self, now: &mut Now) {
        if self.take_messages(now) {
            self.core.deliver_invalidations();
        }
    }

    fn tick(&mut self, now: Now) {
        self.next_tick_us = now.mono_us + TICK_US;
        self.core.shared().pulse.beat(self.core.id());
        self.listeners.iter_mut().for_each(|(_, accepting)| accepting.failed = false);
        self.close_undecided(now);
        self.close_dismissed(now);
        self.core.step(Event::Tick, now, &mut self.actions);
        self.core.shared().pulse.set_fault(self.core.id(), self.core.service_fault(now));
        if let Some(inquiry) = &mut self.inquiry {
            inquiry.answer(&self.core, now);
        }
    }

    /// Serves the requests already received, and accepts no new ones.
    fn drain(&mut self, now: Now) {
        self.drain_told = true;
        for (number, accepting) in &self.listeners {
            if accepting.armed {
                self.ring.stop_accepting(number as u32);
            }
        }
        self.core.step(Event::Drain, now, &mut self.actions);
    }

    /// Counts this core as drained once nothing is in flight. That is final, because it starts
    /// nothing new, although it still serves other cores. The last core wakes the others.
    fn count_drained(&mut self) {
        if self.drain_counted || !self.core.drained() {
            return;
        }
        self.drain_counted = true;
        let before = self.handles.ending.drained.fetch_add(1, Ordering::AcqRel);
        if before + 1 == usize::from(self.handles.cores) {
            self.mesh.alarm().ring();
        }
    }

    /// Performs the core's actions. I/O is queued in the ring.
    fn carry_out(&mut self, now: Now) {
        self.tell_replicas();
        for commands in self.actions.broadcast.drain(..) {
            // The thread only exits with the process.
            let _ = self.outlet.as_ref().map(|outlet| outlet.send(commands));
        }
        self.post(now);
        let mut actions = mem::take(&mut self.actions);
        actions.close.drain(..).for_each(|conn| self.connections.close(conn));
        actions.dismiss.drain(..).for_each(|conn| self.dismiss(conn, now));
        actions.pause.drain(..).for_each(|conn| self.pause(conn));
        actions.resume.drain(..).for_each(|conn| self.resume(conn));
        actions.send.drain(..).for_each(|conn| self.send(conn));
        actions.storage.drain(..).for_each(|action| self.store(action));
        actions.read.drain(..).for_each(|range| self.read(range));
        for action in actions.checkpoint.drain(..) {
            let file =
                self.checkpoint.as_mut().expect("only a core with a pool's file takes checkpoints");
            file.begin(action, &mut self.ring);
        }
        actions.jobs.drain(..).for_each(|job| self.send_job(job));
        for part in actions.snapshot.drain(..) {
            // The thread only exits with the process.
            let _ = self.handles.snapshots.send((self.core.id(), part));
        }
        if mem::take(&mut actions.listen) {
            self.take_listeners();
        }
        if let Some(how) = actions.shutdown.take() {
            (self.ask_end)(how);
        }
        self.broken = self.broken.take().or(actions.broken.take());
        self.actions = actions;
        for nth in 0..self.slices.len() {
            self.send_slice(self.slices[nth]);
        }
        self.slices.clear();
        for conn in mem::take(&mut self.landed) {
            self.send(conn);
        }
        self.feed();
        self.arm();
    }

    /// Starts an operation on the pool's file.
    fn store(&mut self, action: event::Storage) {
        let storage =
            self.storage.as_mut().expect("only a core with a pool's file asks for storage");
        let (shard, faults) = (self.core.shard(), &self.core.shared().faults);
        // SAFETY: the log keeps a commit's ranges in place until the core reports the commit as
        // written, which it does on the write's completion. The core is not dropped before the
        // storage is idle.
        unsafe { storage.begin(action, |range| shard.pool_bytes(range), &mut self.ring, faults) };
    }

    fn read(&mut self, range: Range<u64>) {
        let storage = self.storage.as_mut().expect("only a core with a pool's file reads it");
        // SAFETY: the log's addresses stay mapped as long as the core exists, and it is not dropped
        // before the storage is idle.
        unsafe { storage.read(range.start, self.core.shard().pool_bytes(range), &mut self.ring) };
    }

    /// Posts messages. Cheap ones for sleeping cores are served on this thread, while the other
    /// cores work.
    fn post(&mut self, now: Now) {
        (self.refused, self.has_borrowed) = (false, false);
        if self.actions.post.is_empty() {
            return;
        }
        let (mut all, mut light) = (mem::take(&mut self.actions.post), mem::take(&mut self.light));
        for (to, message) in all.drain(..) {
            if self.lending.may_serve(to, &message, now.mono_us) {
                light.push((to, message));
            } else {
                self.post_to(to, message);
            }
        }
        self.mesh.wake();
        for (to, message) in light.drain(..) {
            match self.lending.serve(to, message, &mut self.mesh, &self.handles) {
                Ok(()) => self.has_borrowed = true,
                Err(message) => self.post_to(to, message),
            }
        }
        self.mesh.wake();
        (self.actions.post, self.light) = (all, light);
    }

    fn post_to(&mut self, to: CoreId, message: Box<Message>) {
        if let Err(message) = self.mesh.post(to, message) {
            self.refused = true;
            self.core.refused(to, message);
        }
    }

    /// Sends the core's released output, unless a send is in flight. In that case the core asks
    /// again.
    fn send(&mut self, conn: ConnId) {
        let Some(connection) = self.connections.get(conn) else {
            return;
        };
        if connection.closing || connection.sending || !connection.flying.is_empty() {
            return;
        }
        connection.sent = 0;
        if self.fill(conn) {
            self.send_slice(conn);
        }
    }

    fn send_slice(&mut self, conn: ConnId) {
        let Some(connection) = self.connections.get(conn) else {
            return;
        };
        if connection.closing {
            return;
        }
        connection.sending = true;
        // SAFETY: `flying` is not touched while `sending`, and the connection stays in its slot
        // until the completion.
        unsafe { self.ring.send(conn, connection.fd(), connection.slice()) };
    }

    /// Arms the listeners and the eventfd read, where needed.
    fn arm(&mut self) {
        for (number, accepting) in &mut self.listeners {
            if !accepting.armed && !accepting.failed && !accepting.left && !self.drain_told {
                accepting.armed = true;
                self.ring.accept(number as u32, accepting.listener.fd());
            }
        }
        if mem::take(&mut self.arm_bell) {
            self.ring.listen(self.mesh.bell());
        }
    }
}
