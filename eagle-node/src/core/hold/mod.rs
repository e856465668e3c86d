//! Holding cores: a thread acquires the cores that a script, an `EXEC` or a multi-shard command
//! needs, and calls their shards directly (`direct`). That saves the messages, *turns* (event
//! loop iterations) and wake-ups of locking keys on each shard.
//!
//! ```text
//!  try to acquire ─┬─▶ direct transactions ─▶ flush the stream ─▶ end the cores' turns ─▶ release ─▶ replies
//!                  │          ▲
//!                  └─ a core is in a turn ─▶ the session stops ─▶ between turns the thread waits for the cores
//! ```
//!
//! A thread keeps the cores for further transactions until its turn ends, or until it has other
//! work that may take long. Between two transactions, a held core is in the state of any core in
//! the middle of a turn. [`crate::scheduling`] decides when the lock table is the better choice.
//!
//! Invariants:
//! - Within a turn a thread only tries to acquire a core. It waits between turns, when it has
//!   released all cores including its own.
//! - Changes on a held core enter the holder's replication stream, which is flushed before any core
//!   is released. So replicas get them in the order of execution.
//! - The events of a held core are posted before the holder's replies are sent. Its invalidations
//!   for the holder's clients are sent with those replies, as if the holder's shard had changed.
//! - A transaction's time is not before the last time that any of its cores has seen.
//!
//! | module | contents |
//! | --- | --- |
//! | `direct` | a transaction on held cores: its checks, calls and commit |
//! | `command` | a multi-shard command as such a transaction, or as a part of one |
//! | `batch` | one commit for consecutive transactions of a pipeline |
//! | `pipeline` | single-shard commands without messages |
//! | `watch` | `WATCH` without messages |
//!
//! `home` is the holder's own core. `runtime::lending` passes cores between threads.

pub(crate) mod batch;
pub(crate) mod command;
pub(crate) mod direct;
pub(crate) mod pipeline;
pub(crate) mod watch;

use eagle_shard::{
    call::{KeySource, UnixMs},
    keyspace::FoundKey,
};
use smallvec::SmallVec;

use self::{batch::TransactionBatch, command::CommandBuffers, direct::DirectTransaction};
use crate::{
    core::{
        Core,
        connection::{Session, StopReason, table::SessionTable},
        event::CoreActions,
        lending,
        rpc::link::PeerLink,
    },
    engine::replication::StreamBatch,
    origin::{ConnId, CoreId, TurnTime},
    scheduling::load::{BUSY_LOAD, NodeLoad},
    shared::holds::CoreSet,
};

/// How a core's thread acquires and releases other cores.
pub trait CoreAccess: Send {
    /// The cores that may be held, including this one.
    fn reachable(&self) -> CoreSet;

    /// Whether transactions on one shard may be shipped to its core. Only simulations say no, to
    /// test the other paths.
    fn may_ship(&self) -> bool {
        true
    }

    /// Acquires a core if no thread is running it or waiting for it. Never waits.
    fn try_acquire(&mut self, id: CoreId) -> bool;

    /// An acquired core, and the actions that its own thread has yet to perform. `None` if that
    /// thread has exited.
    fn acquired(&mut self, id: CoreId) -> Option<(&mut Core, &mut CoreActions)>;

    /// Passes several acquired cores to `visit`, which may use them together.
    fn visit_acquired<'a>(&'a mut self, ids: CoreSet, visit: &mut dyn FnMut(&'a mut Core));

    /// Passes a batch of this core's stream to the replication thread.
    fn propagate(&mut self, batch: StreamBatch);

    /// Posts an acquired core's replication batches and messages, and releases it.
    fn release(&mut self, id: CoreId, needs_own_thread: bool);

    /// Wakes the threads that got work from the releases.
    fn wake(&mut self);
}

/// The cores that a core holds, and the sessions that wait to hold some.
#[derive(Default)]
pub(crate) struct HoldState {
    access: Option<Box<dyn CoreAccess>>,
    /// The next deadline of each held core when it was acquired.
    deadlines_us: Vec<Option<u64>>,
    held: CoreSet,
    /// The held cores whose state may have changed.
    used: CoreSet,
    /// Those that are ready for the running batch's next command on one key ([`pipeline`]). Such
    /// commands cannot change that. Any other command, and a new batch, resets it.
    ready: CoreSet,
    transaction: Option<DirectTransaction>,
    /// The sessions that wait for cores, and those cores.
    awaiting_cores: Vec<ConnId>,
    wanted: CoreSet,
    /// The sessions that wait for locked keys, and when they retry, in monotonic microseconds.
    awaiting_unlock: Vec<ConnId>,
    pub(super) retry_us: Option<u64>,
    /// The last wall-clock time at which this core has run.
    pub(super) last_time: UnixMs,
    pub(super) load: NodeLoad,
    batch: TransactionBatch,
    pub(super) buffers: Option<Box<CommandBuffers>>,
}

impl HoldState {
    /// Whether a direct transaction is running.
    #[inline]
    pub(crate) fn in_transaction(&self) -> bool {
        self.transaction.is_some()
    }

    /// Whether other cores are held.
    #[inline]
    pub(crate) fn is_holding(&self) -> bool {
        !self.held.is_empty()
    }

    /// Lets the next command on each held core check that core again.
    #[inline]
    pub(crate) fn reset_ready(&mut self) {
        self.ready = CoreSet::default();
    }

    /// As [`CoreAccess::may_ship`].
    #[inline]
    pub(crate) fn may_ship(&self) -> bool {
        self.access.as_ref().is_some_and(|access| access.may_ship())
    }

    /// Whether sessions wait to hold cores.
    pub(crate) fn has_waiters(&self) -> bool {
        !self.awaiting_cores.is_empty() || !self.awaiting_unlock.is_empty()
    }

    /// Resumes the sessions that wait for locked keys, if their retry is due. During shutdown it
    /// resumes all, and they use the lock table.
    #[inline]
    pub(super) fn retry(&mut self, sessions: &mut SessionTable, draining: bool, now: TurnTime) {
        if self.retry_us.take_if(|due_us| draining || *due_us <= now.mono_us).is_some() {
            resume_first(sessions, &mut self.awaiting_unlock);
        }
        if draining {
            self.wanted = CoreSet::default();
            resume_first(sessions, &mut self.awaiting_cores);
        }
    }

    fn access(&mut self) -> &mut dyn CoreAccess {
        self.access.as_deref_mut().expect("cores are only held with access to them")
    }

    fn held_core(&mut self, id: CoreId) -> (&mut Core, &mut CoreActions) {
        self.access().acquired(id).expect("a held core's thread cannot exit")
    }

    /// Registers an acquired core. Returns false, and releases it, if it has run after `not_after`
    /// or its thread has exited.
    fn adopt(&mut self, id: CoreId, not_after: UnixMs) -> bool {
        let acquired = self.access().acquired(id);
        if let Some((core, _)) = acquired.filter(|(core, _)| core.hold.last_time <= not_after) {
            core.is_on_borrower_thread = true;
            self.deadlines_us[id.index()] = core.next_deadline_us();
            self.held.insert(id);
            return true;
        }
        self.access().release(id, false);
        self.access().wake();
        false
    }

    /// Tries to acquire other cores.
    #[inline]
    fn try_acquire(&mut self, cores: CoreSet, now: TurnTime) -> bool {
        let mut missing = cores.difference(self.held).iter();
        missing.all(|id| self.access().try_acquire(id) && self.adopt(id, now.unix))
    }

    /// The same. If that fails, stops the session until the thread has them.
    fn acquire(&mut self, cores: CoreSet, session: &mut Session, now: TurnTime) -> bool {
        let is_held = self.try_acquire(cores, now);
        if !is_held {
            self.wanted = self.wanted.union(cores);
            self.awaiting_cores.push(session.conn);
            session.stop_reason = StopReason::AwaitsCores;
        }
        is_held
    }

    /// Stops a session until this monotonic time at the latest.
    pub(super) fn retry_at(&mut self, session: &mut Session, due_us: u64) {
        self.retry_us = Some(self.retry_us.map_or(due_us, |earlier_us| earlier_us.min(due_us)));
        self.awaiting_unlock.push(session.conn);
        session.stop_reason = StopReason::AwaitsCores;
    }

    /// Whether this core's thread can acquire other cores.
    pub(crate) fn has_access(&self) -> bool {
        self.access.is_some()
    }

    /// The cores that it can acquire.
    pub(crate) fn reachable(&mut self) -> CoreSet {
        self.access().reachable()
    }
}

/// Resumes sessions ahead of the backlog (other sessions with unexecuted requests), whose commands
/// might release the cores again.
fn resume_first(sessions: &mut SessionTable, waiting: &mut Vec<ConnId>) {
    let before = sessions.backlog.len();
    waiting.drain(..).for_each(|conn| sessions.resume_session(conn, StopReason::AwaitsCores));
    sessions.backlog.rotate_left(before);
}

/// Lets a core hold others, or stops that.
pub fn set_access(home: &mut Core, access: Option<Box<dyn CoreAccess>>) {
    home.hold.access = access;
    home.hold.deadlines_us = vec![None; home.cores.into()];
}

/// Whether other threads work beside that of this core, each on its own CPU.
pub(crate) fn is_node_parallel(home: &Core) -> bool {
    home.hold.load.is_parallel()
}

/// Whether the last report of this core's thread keeps others from holding it.
pub(crate) fn is_thread_busy(home: &Core) -> bool {
    home.hold.load.own >= BUSY_LOAD
}

/// The other cores that the thread must acquire before its next turn, for [`resume`].
#[must_use]
pub fn wanted_cores(home: &Core) -> CoreSet {
    home.hold.wanted
}

/// Resumes the waiting sessions once the thread has `acquired` the [`wanted_cores`], or has given
/// up. `now` must have been read after that. A turn must follow at once, and releases the cores.
pub fn resume(home: &mut Core, acquired: CoreSet, now: TurnTime) {
    home.hold.wanted = CoreSet::default();
    for id in acquired.iter() {
        home.hold.adopt(id, UnixMs(u64::MAX));
    }
    home.hold.last_time = now.unix;
    home.engine.shard.set_monotonic_time(now.unix, home.shared.steady_time(now));
    home.metrics.timing.suspend();
    home.update_cluster_view(now);
    resume_first(&mut home.sessions, &mut home.hold.awaiting_cores);
    home.run_backlog(now);
}

/// A held core, or the holder itself.
#[inline]
fn core_at(home: &mut Core, id: CoreId) -> &mut Core {
    if id == home.id { home } else { home.hold.held_core(id).0 }
}

/// The same, for a caller that may change the core.
#[inline]
pub(super) fn use_core(home: &mut Core, id: CoreId) -> &mut Core {
    home.hold.used.insert(id);
    core_at(home, id)
}

/// Calls `run` with the core `to`, and with the keys of other held cores by their argument index.
fn with_sources<T>(
    home: &mut Core,
    to: CoreId,
    remote: &[(usize, CoreId, Option<FoundKey>)],
    run: impl FnOnce(&mut Core, &[KeySource<'_>]) -> T,
) -> T {
    with_cores(home, |cores| {
        let target = cores[to.index()].take().expect("it is held");
        let len = remote.last().map_or(0, |(index, ..)| index + 1);
        let mut sources: SmallVec<_, 16> = smallvec::from_elem(KeySource::Local, len);
        for (index, owner, found) in remote {
            let shard = &cores[owner.index()].as_ref().expect("it is held").engine.shard;
            sources[*index] = found.map_or(KeySource::Missing, |at| KeySource::Stored(shard, at));
        }
        run(target, &sources)
    })
}

/// Calls `run` with the holder and all held cores, by their index. For many keys, that is faster
/// than [`core_at`].
#[inline]
fn with_cores<T>(home: &mut Core, run: impl FnOnce(&mut [Option<&mut Core>]) -> T) -> T {
    let mut access = home.hold.access.take().expect("cores are held");
    let mut cores: SmallVec<_, { CoreSet::CORES_MAX as usize }> = SmallVec::new();
    cores.resize_with(home.cores.into(), || None);
    let (own, held) = (home.id, home.hold.held);
    cores[own.index()] = Some(&mut *home);
    access.visit_acquired(held, &mut |core| _ = cores[core.id.index()].insert(core));
    let result = run(&mut cores);
    drop(cores);
    home.hold.access = Some(access);
    result
}

/// Moves a held core's replication stream to the end of the holder's.
#[inline]
fn collect_stream(home: &mut Core, id: CoreId) {
    if home.engine.replication.is_on() && id != home.id {
        let (core, _) = home.hold.held_core(id);
        home.engine.replication.take_pending_from(&mut core.engine.replication);
    }
}

/// Releases the held cores, if there are any. That may commit this core's log, which is impossible
/// within an atomic group, so they then stay until the next release.
#[inline]
pub(crate) fn release(home: &mut Core, now: TurnTime) {
    if home.hold.is_holding() && !home.engine.in_atomic_group() {
        release_held(home, now);
    }
}

fn release_held(home: &mut Core, now: TurnTime) {
    let is_in_use = home.hold.in_transaction() || batch::is_open(home);
    assert!(!is_in_use, "a direct transaction keeps its cores");
    flush_stream(home);
    let hold = &mut home.hold;
    let used = std::mem::take(&mut hold.used);
    hold.reset_ready();
    for id in std::mem::take(&mut hold.held).iter() {
        let deadline_us = hold.deadlines_us[id.index()];
        let (core, actions) = hold.held_core(id);
        if core.peers.links[home.id.index()].outbox.has_events() {
            let events = core.peers.links[home.id.index()].outbox.events();
            events.move_invalidations_to(&mut home.ongoing.keyspace_events.local_events);
        }
        let may_sleep = !used.contains(id) || end_held_turn(core, deadline_us, now, actions);
        core.is_on_borrower_thread = false;
        hold.access().release(id, !may_sleep);
    }
    hold.access().wake();
}

/// Flushes the holder's replication stream in the middle of its turn.
fn flush_stream(home: &mut Core) {
    if home.engine.replication.is_flushed() {
        return;
    }
    let mut batches = Vec::new();
    home.engine.flush_replication_stream(&mut batches);
    batches.into_iter().for_each(|batch| home.hold.access().propagate(batch));
}

/// Ends the turn of a held core. Returns false if it needs its own thread now.
fn end_held_turn(
    core: &mut Core,
    deadline_us: Option<u64>,
    now: TurnTime,
    actions: &mut CoreActions,
) -> bool {
    core.metrics.stats.lent_turns += 1;
    if !core.has_local_work() && !actions.need_own_thread() {
        return lending::end_borrowed_turn(core, deadline_us, now, actions);
    }
    // Its own thread ends the turn. Only events and invalidations cannot wait for that.
    core.metrics.timing.suspend();
    let has_events = |link: &PeerLink| link.outbox.has_events();
    if !core.ongoing.keyspace_events.local_events.is_empty()
        || core.peers.links.active().any(has_events)
    {
        direct::commit_now(core, now);
        core.deliver_invalidations();
        core.flush_links(now, actions);
    }
    false
}
