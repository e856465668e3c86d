//! The locks that decide which thread runs a core. Each has a FIFO queue, and passes directly to
//! the first waiter, so a core's own thread gets a *turn* (an event loop iteration) between any two
//! other threads that run transactions on it.
//!
//! - A thread joins the queues of all cores that it needs in one step. So all queues agree on the
//!   order of any two waiters, and there is no deadlock, provided that a waiter has no lock yet.
//!   It also waits for one turn in all, not for one per core.
//! - A thread gives up on a core that does not change hands for [`STALL_TIMEOUT`], so that a slow
//!   command on one core does not stop the others. That core counts as stalled until its release.

use std::{
    collections::VecDeque,
    hint,
    sync::{
        Mutex, MutexGuard, OnceLock,
        atomic::{AtomicBool, AtomicU32, AtomicUsize, Ordering},
    },
    thread::{self, Thread},
    time::{Duration, Instant},
};

use crate::{origin::CoreId, shared::holds::CoreSet};

/// Far longer than an ordinary turn, and than most time slices of the scheduler.
const STALL_TIMEOUT: Duration = Duration::from_millis(10);
/// How often a waiter polls before it sleeps: about as long as a short turn takes to end.
const SPIN_ROUNDS: u32 = 100;

/// The locks of all cores. A thread is identified by its own core.
#[derive(Debug)]
pub(super) struct CoreLocks {
    slots: Box<[LockSlot]>,
    /// Serializes the threads that join several queues.
    joining: Mutex<()>,
    /// How many cores are stalled.
    stalled_count: AtomicUsize,
}

/// A core's lock and its thread's wait. It has its own pair of cache lines, which CPUs fetch
/// together.
#[derive(Debug, Default)]
#[repr(align(128))]
struct LockSlot {
    state: Mutex<LockState>,
    is_stalled: AtomicBool,
    /// The core whose thread has taken the lock, plus one. 0 if it is free, or was never released.
    holder: AtomicU32,
    /// The locks that this core's thread is waiting for.
    missing: AtomicU32,
    thread: OnceLock<Thread>,
}

#[derive(Debug, Default)]
struct LockState {
    is_free: bool,
    queue: VecDeque<CoreId>,
    /// When a waiter first saw the lock with its current thread.
    waited_since: Option<Instant>,
}

impl CoreLocks {
    /// Locks that all belong to their cores' own threads.
    pub(super) fn new(cores: usize) -> Self {
        let slots = (0..cores).map(|_| LockSlot::default()).collect();
        Self { slots, joining: Mutex::new(()), stalled_count: AtomicUsize::new(0) }
    }

    fn state(&self, id: CoreId) -> MutexGuard<'_, LockState> {
        self.slots[id.index()].state.lock().expect("a panic ends the process")
    }

    /// Takes a lock for a thread, if it is free.
    pub(super) fn try_lock(&self, thread: CoreId, id: CoreId) -> bool {
        let is_taken = std::mem::take(&mut self.state(id).is_free);
        if is_taken {
            self.set_holder(id, Some(thread));
        }
        is_taken
    }

    /// Whether the calling thread has the lock of another core.
    #[inline]
    pub(super) fn is_held_by(&self, thread: CoreId, id: CoreId) -> bool {
        thread != id
            && self.slots[id.index()].holder.load(Ordering::Relaxed) == u32::from(thread.0) + 1
    }

    fn set_holder(&self, id: CoreId, thread: Option<CoreId>) {
        let holder = thread.map_or(0, |thread| u32::from(thread.0) + 1);
        self.slots[id.index()].holder.store(holder, Ordering::Relaxed);
    }

    /// Passes a lock to its first waiter, or frees it.
    pub(super) fn unlock(&self, id: CoreId) {
        self.unlock_deferred(id).into_iter().for_each(|waiter| self.unpark(waiter));
    }

    /// The same, but returns the waiter that the caller must [`Self::unpark`].
    #[must_use]
    pub(super) fn unlock_deferred(&self, id: CoreId) -> Option<CoreId> {
        let mut state = self.state(id);
        let is_stalled = &self.slots[id.index()].is_stalled;
        if is_stalled.load(Ordering::Relaxed) {
            is_stalled.store(false, Ordering::Relaxed);
            self.stalled_count.fetch_sub(1, Ordering::Relaxed);
        }
        let next = state.queue.pop_front();
        self.set_holder(id, next);
        (state.is_free, state.waited_since) = (next.is_none(), None);
        next.filter(|next| self.slots[next.index()].missing.fetch_sub(1, Ordering::Release) == 1)
    }

    /// Wakes a thread that has got all its locks.
    pub(super) fn unpark(&self, waiter: CoreId) {
        self.slots[waiter.index()].thread.get().expect("set before it waits").unpark();
    }

    /// The cores that have not been released since a waiter gave up on them.
    pub(super) fn stalled(&self) -> CoreSet {
        if self.stalled_count.load(Ordering::Relaxed) == 0 {
            return CoreSet::default();
        }
        let slots = (0..).map(CoreId).zip(&self.slots);
        slots
            .filter(|(_, slot)| slot.is_stalled.load(Ordering::Relaxed))
            .map(|(id, _)| id)
            .collect()
    }

    /// Takes the lock of the calling thread's own core, and those of `others`. The thread must have
    /// none. Returns false, with only its own lock, if one of the others is stalled.
    ///
    /// It polls for `spin` before it sleeps, because nobody uses the cores while it wakes up.
    pub(super) fn lock(&self, own: CoreId, others: CoreSet, spin: Duration) -> bool {
        let slot = &self.slots[own.index()];
        slot.thread.get_or_init(thread::current);
        slot.missing.store(others.len() as u32 + 1, Ordering::Relaxed);
        let joining = (!others.is_empty()).then(|| self.joining.lock());
        for id in others.iter().chain([own]) {
            let mut state = self.state(id);
            if std::mem::take(&mut state.is_free) {
                self.set_holder(id, Some(own));
                slot.missing.fetch_sub(1, Ordering::Relaxed);
            } else {
                state.queue.push_back(own);
            }
        }
        drop(joining);
        let start = Instant::now();
        while slot.missing.load(Ordering::Relaxed) > 0 && start.elapsed() < spin {
            thread::yield_now();
        }
        let (mut rounds, mut has_given_up) = (0, false);
        while slot.missing.load(Ordering::Acquire) > 0 {
            rounds += 1;
            if rounds <= SPIN_ROUNDS {
                hint::spin_loop();
            } else if has_given_up || others.is_empty() {
                thread::park();
            } else if rounds > SPIN_ROUNDS + 1 && self.find_stalled(own, others) {
                others.iter().for_each(|id| self.withdraw(own, id));
                has_given_up = true;
            } else {
                thread::park_timeout(STALL_TIMEOUT / 4);
            }
        }
        !has_given_up
    }

    /// Marks the stalled cores among those that a thread waits for. Returns whether there are any.
    fn find_stalled(&self, waiter: CoreId, cores: CoreSet) -> bool {
        let now = Instant::now();
        let is_stalled = |id: &CoreId| {
            let mut state = self.state(*id);
            let is_stalled = state.queue.contains(&waiter)
                && now.duration_since(*state.waited_since.get_or_insert(now)) >= STALL_TIMEOUT;
            if is_stalled && !self.slots[id.index()].is_stalled.swap(true, Ordering::Relaxed) {
                self.stalled_count.fetch_add(1, Ordering::Relaxed);
            }
            is_stalled
        };
        cores.iter().filter(is_stalled).count() > 0
    }

    /// Leaves a core's queue, or unlocks the core if the thread has got it meanwhile.
    fn withdraw(&self, waiter: CoreId, id: CoreId) {
        let mut state = self.state(id);
        if let Some(at) = state.queue.iter().position(|queued| *queued == waiter) {
            state.queue.remove(at);
            self.slots[waiter.index()].missing.fetch_sub(1, Ordering::Relaxed);
        } else {
            drop(state);
            self.unlock(id);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_that_want_overlapping_cores_exclude_each_other() {
        // Each waits for random cores and then tries one more. A deadlock would hang the test.
        const CORES: u16 = 5;
        let locks = CoreLocks::new(CORES.into());
        let in_use: Vec<AtomicBool> = (0..CORES).map(|_| AtomicBool::new(false)).collect();
        let run = |own: CoreId| {
            let mut rng = fastrand::Rng::with_seed(own.0.into());
            locks.unlock(own);
            for _ in 0..500 {
                let others = CoreSet::first(CORES).without(own).iter().filter(|_| rng.bool());
                let others: CoreSet = others.collect();
                let mut held = if locks.lock(own, others, Duration::from_micros(own.0.into())) {
                    others
                } else {
                    CoreSet::default()
                };
                held.insert(own);
                let tried = CoreId(rng.u16(..CORES));
                if locks.try_lock(own, tried) {
                    assert!(!held.contains(tried));
                    held.insert(tried);
                }
                assert!(held.iter().all(|id| !in_use[id.index()].swap(true, Ordering::Relaxed)));
                held.iter().for_each(|id| in_use[id.index()].store(false, Ordering::Relaxed));
                held.iter().for_each(|id| locks.unlock(id));
            }
        };
        thread::scope(|scope| (0..CORES).for_each(|id| drop(scope.spawn(move || run(CoreId(id))))));
        assert!(CoreSet::first(CORES).iter().all(|id| locks.try_lock(id, id)));
    }

    #[test]
    fn a_waiter_gives_up_on_a_stalled_core_and_frees_the_others() {
        // Core 2 stays in its turn.
        let (locks, [own, free, stalled]) = (CoreLocks::new(3), [0, 1, 2].map(CoreId));
        [own, free].into_iter().for_each(|id| locks.unlock(id));
        assert!(!locks.lock(own, CoreSet::from_iter([free, stalled]), Duration::ZERO));
        assert_eq!(locks.stalled(), CoreSet::from_iter([stalled]));
        assert!(!locks.try_lock(own, own) && locks.try_lock(own, free));
        locks.unlock(stalled);
        assert!(locks.stalled().is_empty() && locks.try_lock(own, stalled));
    }
}
