//! Simulates holding: a core acquires other cores for its direct transactions. By its seed, a
//! simulation never does so, or an attempt fails at random, as if the other core were in a turn.

use std::{
    mem,
    ptr::NonNull,
    sync::{Arc, Mutex, MutexGuard},
};

use eagle_node::{
    core::{
        Core,
        event::CoreActions,
        hold::{self, CoreAccess},
    },
    engine::replication::StreamBatch,
    origin::{ConnId, CoreId},
    shared::holds::CoreSet,
};

use super::SimNode;

/// Decides whether a core can be acquired. It has its own RNG, so that affects no other choice.
#[derive(Clone)]
pub(super) struct HoldModel(Arc<Mutex<HoldModelState>>);

struct HoldModelState {
    rng: fastrand::Rng,
    /// The probability that an attempt succeeds, in quarters. 0: no core is ever held.
    quarters: u8,
    /// Whether a transaction on one shard is shipped there if its core cannot be held.
    may_ship: bool,
    /// The first core, during a turn in which cores may be held.
    cores: Option<NonNull<Core>>,
    acquired: CoreSet,
    /// The released cores that need their own threads.
    woken: Vec<usize>,
    /// The actions that holders have left on each core in this turn.
    actions: Vec<CoreActions>,
    /// The replication stream that was flushed in this turn, in order.
    batches: Vec<StreamBatch>,
}

// SAFETY: `cores` is used like a `&mut [Core]`.
unsafe impl Send for HoldModelState where Core: Send {}

impl HoldModel {
    fn state(&self) -> MutexGuard<'_, HoldModelState> {
        self.0.try_lock().expect("one thread runs the simulation")
    }

    /// Gives each core access to the others. With half of the seeds none uses it.
    pub(super) fn from_seed(seed: u64, cores: &mut [Core]) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed ^ 0x401D);
        let quarters = [0, 0, 0, 1, 3, 4][rng.usize(..6)];
        let model = Self(Arc::new(Mutex::new(HoldModelState {
            quarters,
            may_ship: fastrand::Rng::with_seed(seed ^ 0x5419).bool(),
            rng,
            cores: None,
            acquired: CoreSet::default(),
            woken: Vec::new(),
            actions: cores.iter().map(|_| CoreActions::default()).collect(),
            batches: Vec::new(),
        })));
        cores.iter_mut().for_each(|core| hold::set_access(core, Some(Box::new(model.clone()))));
        model
    }

    /// Makes every attempt to hold a core succeed, or lets no core try.
    pub(super) fn force(&self, holds: bool, may_ship: bool) {
        let mut state = self.state();
        (state.quarters, state.may_ship) = (if holds { 4 } else { 0 }, may_ship);
    }

    /// Whether cores are held in this simulation.
    pub(super) fn is_on(&self) -> bool {
        self.state().quarters > 0
    }
}

impl CoreAccess for HoldModel {
    fn reachable(&self) -> CoreSet {
        CoreSet::first(if self.state().cores.is_some() { CoreSet::CORES_MAX } else { 0 })
    }

    fn may_ship(&self) -> bool {
        self.state().may_ship
    }

    fn try_acquire(&mut self, id: CoreId) -> bool {
        let state = &mut *self.state();
        assert!(!state.acquired.contains(id), "a core is acquired once");
        // The runtime posts a core's messages before the next hold.
        let is_acquired =
            state.actions[id.index()].messages.is_empty() && state.rng.u8(..4) < state.quarters;
        if is_acquired {
            state.acquired.insert(id);
        }
        is_acquired
    }

    fn acquired(&mut self, id: CoreId) -> Option<(&mut Core, &mut CoreActions)> {
        let state = &mut *self.state();
        assert!(state.acquired.contains(id) && id.index() < state.actions.len());
        let (cores, actions) = (state.cores?, state.actions.as_mut_ptr());
        // SAFETY: both vectors have an element for each core. Between `begin_holding` and
        // `end_holding` the simulator uses no core but the holder, and resizes neither vector.
        unsafe { Some((cores.add(id.index()).as_mut(), &mut *actions.add(id.index()))) }
    }

    fn visit_acquired<'a>(&'a mut self, ids: CoreSet, visit: &mut dyn FnMut(&'a mut Core)) {
        for id in ids.iter() {
            let mut core = NonNull::from(self.acquired(id).expect("cores may be held").0);
            // SAFETY: as in `acquired`, and a set has each core once.
            visit(unsafe { core.as_mut() });
        }
    }

    fn propagate(&mut self, batch: StreamBatch) {
        self.state().batches.push(batch);
    }

    fn release(&mut self, id: CoreId, needs_own_thread: bool) {
        let state = &mut *self.state();
        state.woken.extend(needs_own_thread.then_some(id.index()));
        assert!(state.acquired.contains(id), "only an acquired core is released");
        state.acquired = state.acquired.without(id);
        state.batches.append(&mut state.actions[id.index()].replication_batches);
    }

    fn wake(&mut self) {}
}

impl SimNode {
    /// Makes cores hold others, or lock keys, whatever the seed has chosen. They ship nothing.
    pub fn set_holding(&mut self, is_on: bool) {
        let mut state = self.holding.state();
        (state.quarters, state.may_ship) = (if is_on { state.quarters.max(2) } else { 0 }, false);
    }

    /// Makes cores ship every transaction that they can, and hold no others.
    pub fn set_shipping(&mut self) {
        self.holding.force(false, true);
    }

    /// Delivers a client's bytes in one piece, in a turn in which the other cores are idle. So they
    /// can all be held, if this simulation holds any.
    pub fn deliver_to_idle_node(&mut self, at: (usize, ConnId), bytes: &[u8]) {
        self.deliver_and_stall(at, bytes, 0);
    }

    /// The same, but the thread stalls for so many turns before it posts its own core's messages.
    pub fn deliver_and_stall(&mut self, at: (usize, ConnId), bytes: &[u8], turns: u64) {
        let (core, quarters) = (self.core_of(at), self.holding.state().quarters);
        self.holding.state().quarters = if quarters > 0 { 4 } else { 0 };
        self.begin_holding(core);
        self.deliver(at, bytes);
        let now = self.now();
        self.cores[core].end_turn(now, &mut self.actions);
        self.end_holding();
        let actions = mem::take(&mut self.actions);
        self.run_until(turns, |_| false);
        self.actions = actions;
        self.execute_actions(core);
        self.holding.state().quarters = quarters;
    }

    /// Starts a core's turn, with the cores that its sessions wait for.
    pub(super) fn begin_holding(&mut self, core: usize) {
        let wanted = hold::wanted_cores(&self.cores[core]);
        if self.holding.is_on() {
            // These send events to any core, which must not be held then.
            self.poll_process();
            self.report_disconnects();
        } else if wanted.is_empty() {
            return;
        }
        let (now, mut state) = (self.now(), self.holding.state());
        (state.cores, state.acquired) = (NonNull::new(self.cores.as_mut_ptr()), wanted);
        drop(state);
        if !wanted.is_empty() {
            hold::resume(&mut self.cores[core], wanted, now);
        }
    }

    /// After a core's turn: executes the actions of the cores that it has held.
    pub(super) fn end_holding(&mut self) {
        let mut state = self.holding.state();
        if state.cores.take().is_none() {
            return;
        }
        assert!(state.acquired.is_empty(), "a turn releases all cores");
        self.propagated.append(&mut state.batches);
        state.woken.drain(..).for_each(|core| self.path_counts.wake(core));
        let all: Vec<CoreActions> = state.actions.iter_mut().map(mem::take).collect();
        drop(state);
        for (core, actions) in all.into_iter().enumerate() {
            if actions.need_own_thread()
                || !actions.messages.is_empty()
                || !actions.ack_waits.is_empty()
            {
                self.execute_lent_actions(core, actions);
            }
        }
    }
}
