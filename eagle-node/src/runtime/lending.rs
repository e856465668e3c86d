//! Core lending: a thread offers its core while it sleeps, and another thread borrows it to run one
//! *turn* (an event loop iteration) for its own message, which saves a wake-up
//! ([`crate::core::lending`]).
//!
//! ```text
//!   owner      offers ─▶ sleeps in its ring, or yields ──────────▶ reclaims ─▶ runs turns
//!   borrower                  try_lock ─▶ one turn ─▶ unlock
//! ```
//!
//! A borrower never waits. If a core is not offered, or another thread has it, the message goes
//! through the mesh, the ordinary queues between cores. An owner that wakes up waits for at most
//! one turn of a borrower, which it would have run itself without lending.
//!
//! Only threads on the same NUMA node borrow from each other, because a page is allocated on the
//! node of the thread that first writes it.

use std::{
    ptr::NonNull,
    sync::{
        Arc, Mutex, TryLockError,
        atomic::{AtomicBool, Ordering},
    },
};

use super::handles::NodeHandles;
use crate::{
    core::{Core, event::CoreActions, rpc::message::PeerMessage},
    origin::CoreId,
    os::ring_mesh::CoreMesh,
    replication::primary::ReplEvent,
    shared::heartbeat::CoreHeartbeats,
};

/// The duration of a borrowed turn, in microseconds, above which waking the owner would have been
/// better for the borrower's clients.
const BORROWED_TURN_US_MAX: u64 = 100;
/// After this many consecutive long turns a thread stops borrowing that core, for this many
/// microseconds. A single long turn means little, because the thread may have been preempted.
const LONG_TURNS_MAX: u8 = 3;
const BORROW_PAUSE_US: u64 = 100_000;

/// Creates the endpoints of all cores, given their NUMA nodes.
pub(crate) fn create_lenders(numa_nodes: impl Iterator<Item = Option<usize>>) -> Vec<CoreLender> {
    let new_offer = |numa_node| CoreOffer {
        numa_node,
        is_open: AtomicBool::new(false),
        loan: Mutex::new(None),
    };
    let offers: Arc<[CoreOffer]> = numa_nodes.map(new_offer).collect();
    let endpoint = |id| CoreLender {
        id,
        offers: offers.clone(),
        borrow_stats: vec![BorrowStats::default(); offers.len()],
    };
    (0..).map(CoreId).take(offers.len()).map(endpoint).collect()
}

/// One thread's endpoint, through which it lends its core and borrows others.
#[derive(Debug)]
pub(crate) struct CoreLender {
    id: CoreId,
    offers: Arc<[CoreOffer]>,
    /// Indexed by core.
    borrow_stats: Vec<BorrowStats>,
}

/// How long a thread's recent turns on a borrowed core were.
#[derive(Clone, Copy, Debug, Default)]
struct BorrowStats {
    long_turns: u8,
    /// Until when the thread does not borrow that core, in monotonic microseconds.
    paused_until_us: u64,
}

impl BorrowStats {
    fn record_turn(&mut self, started_us: u64, ended_us: u64) {
        let is_long = ended_us.saturating_sub(started_us) > BORROWED_TURN_US_MAX;
        self.long_turns = if is_long { self.long_turns.saturating_add(1) } else { 0 };
        if self.long_turns >= LONG_TURNS_MAX {
            self.paused_until_us = ended_us + BORROW_PAUSE_US;
        }
    }
}

/// The slot in which a thread offers its core. It has its own pair of cache lines, which CPUs fetch
/// together.
#[derive(Debug)]
#[repr(align(128))]
struct CoreOffer {
    numa_node: Option<usize>,
    /// Cleared as soon as the owner wants its core back, so that borrowers cannot starve it.
    is_open: AtomicBool,
    loan: Mutex<Option<LoanPointer>>,
}

/// The state that a borrower needs to run a turn.
pub(super) struct CoreLoan<'a> {
    pub(crate) core: &'a mut Core,
    pub(crate) mesh: &'a mut CoreMesh<Box<PeerMessage>>,
    pub(super) actions: &'a mut CoreActions,
}

/// Points to a loan on the stack of its owner, which is inside [`CoreLender::lend`].
#[derive(Debug)]
struct LoanPointer(NonNull<CoreLoan<'static>>);

// SAFETY: a core is not `Send` because of its interpreters and its coordinator's functions. All
// clones of their `Rc`s are inside the core, which one thread uses at a time. Interpreter stacks
// only run on the owner's thread, as `Core::run_script` asserts.
unsafe impl Send for LoanPointer {}

/// Reclaims a loan when it is dropped, so that a panic cannot leave a dangling pointer.
struct OfferGuard<'a> {
    offer: &'a CoreOffer,
    id: CoreId,
    heartbeat: &'a CoreHeartbeats,
}

impl Drop for OfferGuard<'_> {
    fn drop(&mut self) {
        self.offer.is_open.store(false, Ordering::Relaxed);
        let mut loan = match self.offer.loan.try_lock() {
            Ok(loan) => loan,
            Err(TryLockError::WouldBlock | TryLockError::Poisoned(_)) => {
                self.heartbeat.set_borrowed(self.id, true);
                let loan = self.offer.loan.lock().expect("a panic ends the process");
                self.heartbeat.set_borrowed(self.id, false);
                loan
            }
        };
        *loan = None;
    }
}

impl CoreLender {
    /// Offers the core to other threads while this one sleeps.
    pub(super) fn lend(
        &self,
        mut loan: CoreLoan<'_>,
        heartbeat: &CoreHeartbeats,
        sleep: impl FnOnce(),
    ) {
        let offer = &self.offers[self.id.index()];
        // A borrower may still hold the lock from the last offer.
        let Ok(mut slot) = offer.loan.try_lock() else { return sleep() };
        *slot = Some(LoanPointer(NonNull::from(&mut loan).cast()));
        drop(slot);
        let _guard = OfferGuard { offer, id: self.id, heartbeat };
        offer.is_open.store(true, Ordering::Relaxed);
        sleep();
    }

    /// Whether [`Self::borrow_and_serve`] is likely to take this message.
    pub(super) fn may_borrow(&self, to: CoreId, message: &PeerMessage, now_us: u64) -> bool {
        let offer = &self.offers[to.index()];
        offer.is_open.load(Ordering::Relaxed)
            && offer.numa_node == self.offers[self.id.index()].numa_node
            && self.borrow_stats[to.index()].paused_until_us <= now_us
            && message.is_light()
    }

    /// Borrows a core and serves a cheap message on it. Responses come through the mesh. The next
    /// [`CoreMesh::wake_receivers`] of `own_mesh` wakes the threads that got work from this.
    ///
    /// # Errors
    /// The core cannot be borrowed now. The message is returned.
    pub(crate) fn borrow_and_serve(
        &mut self,
        to: CoreId,
        message: Box<PeerMessage>,
        own_mesh: &mut CoreMesh<Box<PeerMessage>>,
        handles: &NodeHandles,
    ) -> Result<(), Box<PeerMessage>> {
        let offer = &self.offers[to.index()];
        let Ok(mut slot) = offer.loan.try_lock() else { return Err(message) };
        let Some(pointer) = slot.as_mut().filter(|_| offer.is_open.load(Ordering::Relaxed)) else {
            return Err(message);
        };
        // SAFETY: the owner keeps the loan alive and does not touch it until it has removed the
        // pointer. That needs the mutex, which this thread holds until it returns.
        let CoreLoan { core, mesh, actions } = unsafe { pointer.0.as_mut() };
        // Messages from one core must arrive in order.
        if mesh.has_message(self.id) || !core.may_be_lent() {
            return Err(message);
        }
        let now = handles.clock.now();
        let mut may_keep_sleeping = core.serve_as_borrower(self.id, message, now, actions);
        propagate_to_replicas(actions, handles);
        for (to, message) in actions.messages.drain(..) {
            if let Err(message) = mesh.post(to, message) {
                core.requeue_message(to, message);
                may_keep_sleeping = false;
            }
        }
        self.borrow_stats[to.index()].record_turn(now.mono_us, handles.clock.mono_us());
        if !may_keep_sleeping {
            offer.is_open.store(false, Ordering::Relaxed);
            own_mesh.schedule_wake(to);
        }
        // Deferred, because a woken thread could preempt this one while it holds the core.
        own_mesh.take_scheduled_wakes(mesh);
        Ok(())
    }
}

/// Sends a core's writes to the replication thread.
pub(super) fn propagate_to_replicas(actions: &mut CoreActions, handles: &NodeHandles) {
    let stream = actions.replication_batches.drain(..).map(ReplEvent::Batch);
    for event in stream.chain(actions.ack_waits.drain(..).map(ReplEvent::WaitRequest)) {
        // The thread only exits with the process.
        let _ = handles.replicas.send(event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_consecutive_long_turns_stop_a_borrower() {
        // After a pause, one more long turn starts the next pause. A short turn resets that.
        let mut stats = BorrowStats::default();
        let mut pauses_after = |turns: &[u64]| {
            stats.paused_until_us = 0;
            turns.iter().for_each(|took_us| stats.record_turn(1000, 1000 + took_us));
            stats.paused_until_us > 0
        };
        assert!(!pauses_after(&[5, 4000, 5, 4000, 4000, 5]));
        assert!(pauses_after(&[200, 200, 200]));
        assert!(pauses_after(&[200]));
        assert!(!pauses_after(&[5, 200]));
    }
}
