//! The core loop drives one core on one pinned thread: it turns completions into events and carries
//! the core's actions out. It decides nothing about data.
//!
//! ```text
//!  a turn:  connections that are over ─┐
//!           completions ───────────────┼─▶ Core::step ─▶ Core::end_turn ─▶ actions ─▶ messages posted, sends queued
//!           messages, the tick ────────┘                                        │ (and storage begun)
//!  between: work left ──▶ submit, next turn          one io_uring_enter a turn ◀┘
//!           none, but lately it came soon ──▶ spin (`spin-us`)
//!           none ──▶ sleep in the ring until a completion, or the next tick
//! ```
//!
//! A core sleeps in its own ring (`waiting`), so whatever it waits for wakes it at once: requests,
//! commits, and other cores, whose bell the ring reads. No wake-up is lost: before it sleeps, the
//! core lies down in the mesh ([`crate::os::ring_mesh`]) with its bell armed. Meanwhile other
//! threads may borrow it ([`crate::runtime::lending`]).
//!
//! The loop is the only task of its glommio executor. It never yields, because glommio 0.9.0 can
//! park while a task is to run, and then sleeps in a ring of its own where nothing wakes the core.
//! So timers, files and sockets of glommio cannot be used here. All that a core waits for belongs
//! into its ring.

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

/// Completions that one turn looks at; the others wait for the next.
const COMPLETIONS_PER_TURN: usize = 1024;
/// Microseconds between ticks. No core sleeps for longer.
const TICK_US: u64 = 100_000;
/// How long a loop naps that only waits for room in another core's ring.
const REFUSED_NAP: Duration = Duration::from_micros(50);
/// Units of background work in a turn in which something else was done, and in one in which nothing
/// was.
const BACKGROUND_UNITS: [u32; 2] = [64, 512];
/// Microseconds that a slice of loading is to take, about: what a client waits for an answer
/// meanwhile.
const LOAD_US: u64 = 2_000;
/// Records of the first slice, and of one at least and at most.
const LOAD_RECORDS: [usize; 3] = [4096, 64, 1 << 20];

/// What a core loop is made of.
pub(crate) struct Parts {
    /// The core.
    pub(crate) core: Core,
    /// What the node's threads share.
    pub(crate) handles: Handles,
    /// Its end of the mesh.
    pub(crate) mesh: Mesh<Box<Message>>,
    /// Where it is offered to other threads, and finds their cores.
    pub(crate) lending: Lending,
    /// Called when the core asks for the node's end.
    pub(crate) ask_end: Box<dyn Fn(End)>,
    /// Called when the core, which loads, has its data.
    pub(crate) loaded: Box<dyn Fn()>,
    /// The file of its pool, if it has one, the same opened again, and where its checkpoints are
    /// written.
    pub(crate) pool: Option<(OwnedFd, File, CheckpointFile)>,
    /// Called with a job of the core.
    pub(crate) job: Box<dyn Fn(Sent)>,
    /// Where it is asked how it is, if anybody may.
    pub(crate) inquiry: Option<Inquiry>,
    /// Where what clients publish goes, if the node is one of a cluster.
    pub(crate) outlet: Option<Outlet>,
    /// Where the node's own threads come in.
    pub(crate) door: Door,
}

/// Drives a core until the node ends, and hands it back. It makes the core's ring on this thread.
///
/// # Errors
/// The ring or an eventfd could not be made; `serving` was not called then.
pub(crate) fn run(parts: Parts, serving: impl FnOnce()) -> io::Result<Core> {
    let mut core_loop = CoreLoop::new(parts)?;
    serving();
    let ran = core_loop.run();
    core_loop.ring.cancel_all();
    let file_is_busy = core_loop.checkpoint.as_ref().is_some_and(|file| !file.is_quiet());
    if file_is_busy || core_loop.storage.as_ref().is_some_and(|storage| !storage.is_quiet()) {
        // The kernel may still read the log's memory: it is never let go of.
        mem::forget(core_loop);
        return ran.and_then(|()| Err(io::Error::other("an operation on its pool did not end")));
    }
    core_loop.core.set_socket_io(None);
    ran.map(|()| core_loop.core)
}

struct CoreLoop {
    core: Core,
    actions: Actions,
    /// Before the connections: dropped first, it lets go of their memory.
    ring: Ring,
    connections: Connections,
    /// By the numbers of their accepts.
    listeners: Slab<Accepting>,
    handles: Handles,
    mesh: Mesh<Box<Message>>,
    lending: Lending,
    /// Messages of this turn that this thread is to serve itself, with borrowed cores.
    light: Vec<(CoreId, Box<Message>)>,
    /// It has done so in the last turn: responses wait.
    has_borrowed: bool,
    ask_end: Box<dyn Fn(End)>,
    loaded: Box<dyn Fn()>,
    /// The core does not serve yet.
    is_recovering: bool,
    /// Of the core's pool, if it has a file.
    storage: Option<Storage>,
    checkpoint: Option<CheckpointFile>,
    /// Records of the next slice of loading.
    load_records: usize,
    /// Why the core cannot go on.
    broken: Option<String>,
    job: Box<dyn Fn(Sent)>,
    inquiry: Option<Inquiry>,
    /// Replicas to which a reply is still on its way.
    joining: Vec<Joining>,
    outlet: Option<Outlet>,
    door: Door,
    /// Wishes that were not answered yet.
    jobs: usize,
    answers: (Sender<Answer>, Receiver<Answer>),
    /// Connections whose output goes on after the slice that was taken.
    slices: Vec<ConnId>,
    /// What TLS is spoken with.
    acceptor: Option<Arc<ServerConfig>>,
    /// Connections with bytes of a handshake, in turn.
    handshakes: VecDeque<ConnId>,
    /// Connections that speak TLS, and until when they must have agreed on how, in this order.
    deadlines: VecDeque<(ConnId, u64)>,
    /// Connections that were dismissed, and until when they may go on, in this order.
    dismissed: VecDeque<(ConnId, u64)>,
    /// What is told of clients that speak no TLS.
    refusals: secure::Refusals,
    /// Decrypted input, used again and again.
    plain: Vec<u8>,
    /// Connections whose flight of ciphertext is over.
    landed: Vec<ConnId>,
    /// Connections that found no buffer for their input, in turn.
    starved: VecDeque<ConnId>,
    next_tick_us: u64,
    spinning: Spinning,
    /// Something came in this turn, and not only the end of a send.
    news: bool,
    /// A peer's ring was full.
    refused: bool,
    /// The bell is to be armed.
    arm_bell: bool,
    /// Whether the core holds writes back for each purpose, and whether it is still.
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
        // When all cores have drained, nobody asks this one for anything any more: what it has is
        // made durable, and it ends.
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
            // As it was while the loop waited: a commit that ends in this turn was waited for.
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

    /// One turn; true if anything was done in it.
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

    /// Begins to hold writes back, or lets them go on.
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

    /// Says whether all is done that clients had begun before writes were held back.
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

    /// Tells the core of connections that are over, before their places are given out again.
    fn tell_over(&mut self, now: Now) -> bool {
        let mut any = false;
        while let Some(conn) = self.connections.take_over(|conn| self.core.needs(conn)) {
            any = true;
            self.core.step(Event::Gone { conn }, now, &mut self.actions);
        }
        any
    }

    /// Tells the core what the kernel has done.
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

    /// The bell rang: for messages, which the turn takes anyway, or to see how long that takes.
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

    /// Loads a slice, and finds out how large the next is to be.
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
        // Responses that this thread has made itself are no sign that more work is coming.
        self.news |= any && !self.has_borrowed;
        any
    }

    /// A client may have sent its request after it learned of a write on another core. The
    /// invalidation for that write is in the mesh by now, and has to leave before the reply.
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

    /// Serves what has arrived and takes nothing new from now on.
    fn drain(&mut self, now: Now) {
        self.drain_told = true;
        for (number, accepting) in &self.listeners {
            if accepting.armed {
                self.ring.stop_accepting(number as u32);
            }
        }
        self.core.step(Event::Drain, now, &mut self.actions);
    }

    /// Once nothing is in flight on this core it stays so, because it begins nothing any more; it
    /// goes on answering the others. The last one tells the others that all are done.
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

    /// Carries the core's actions out: what is for the kernel is queued in the ring.
    fn carry_out(&mut self, now: Now) {
        self.tell_replicas();
        for commands in self.actions.broadcast.drain(..) {
            // The thread is gone only when the process ends.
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
            // The thread is gone only when the process ends.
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

    /// Begins an operation on the pool's file.
    fn store(&mut self, action: event::Storage) {
        let storage =
            self.storage.as_mut().expect("only a core with a pool's file asks for storage");
        let (shard, faults) = (self.core.shard(), &self.core.shared().faults);
        // SAFETY: the log keeps the bytes of a commit's ranges in place until it is told that the
        // commit is written, which the core does when it is told of the write's end; and the core
        // is not dropped before the storage is quiet.
        unsafe { storage.begin(action, |range| shard.pool_bytes(range), &mut self.ring, faults) };
    }

    fn read(&mut self, range: Range<u64>) {
        let storage = self.storage.as_mut().expect("only a core with a pool's file reads it");
        // SAFETY: the log's addresses are mapped as long as the core is, which is not dropped
        // before the storage is quiet.
        unsafe { storage.read(range.start, self.core.shard().pool_bytes(range), &mut self.ring) };
    }

    /// Posts messages. Light ones for cores that sleep are served here, while the others work.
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

    /// Sends what the core lets go, unless a send is under way: then the core asks again.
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
        // SAFETY: `flying` is not touched while `sending`, and the connection stays in its place
        // until the completion.
        unsafe { self.ring.send(conn, connection.fd(), connection.slice()) };
    }

    /// Arms the listeners and the bell where they are not.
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
