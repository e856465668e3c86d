//! Passes cores between threads. A thread offers its core between any two *turns* (event loop
//! iterations). Another thread may then *hold* it for direct transactions, which call its shard
//! instead of locking keys ([`crate::core::hold`]), or, while the owner sleeps, borrow it to run
//! one turn for its own message, which saves a wake-up ([`crate::core::lending`]).
//!
//! ```text
//!   owner      offers ─▶ submits, sleeps in its ring, or yields ──────▶ reclaims ─▶ runs a turn
//!   borrower                  try_lock ─▶ one turn ─▶ unlock
//!   holder                    try_lock, or lock between turns ─▶ transactions ─▶ unlock
//! ```
//!
//! The *ring* is a thread's queue of asynchronous I/O. A borrower never waits. If a core is not
//! offered, or another thread has it, the message goes through the mesh, the ordinary queues
//! between cores. An owner waits for one turn of each thread that is ahead of it
//! ([`super::core_lock`]).
//!
//! A thread only borrows cores on its own NUMA node, which is enough to save most wake-ups. It
//! holds cores on any node, because a call into remote memory costs less than a message. A shard's
//! log stays on its core's node either way.

use std::{
    cell::{Cell, UnsafeCell},
    ptr::NonNull,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use super::{core_lock::CoreLocks, handles::NodeHandles};
use crate::{
    core::{Core, event::CoreActions, hold::CoreAccess, rpc::message::PeerMessage},
    engine::replication::StreamBatch,
    origin::CoreId,
    os::{
        clock::monotonic_ns,
        ring_mesh::{CoreMesh, CoreWaker},
    },
    replication::primary::ReplEvent,
    shared::{heartbeat::CoreHeartbeats, holds::CoreSet},
};

/// Creates the endpoints of all cores, given their NUMA nodes and the CPUs that they may use.
pub(crate) fn create_lenders(
    numa_nodes: impl Iterator<Item = Option<usize>>,
    cpus: u16,
) -> Vec<CoreLender> {
    let new_offer = |numa_node| CoreOffer {
        numa_node,
        is_open: AtomicBool::new(false),
        loan: UnsafeCell::new(None),
    };
    let offers: Arc<[CoreOffer]> = numa_nodes.map(new_offer).collect();
    let locks = Arc::new(CoreLocks::new(offers.len()));
    let endpoint = |id| CoreLender {
        id,
        offers: offers.clone(),
        locks: locks.clone(),
        waited_ns: Cell::new(0),
        lock_spin: Duration::ZERO,
        cpus,
        is_closed: false,
    };
    (0..).map(CoreId).take(offers.len()).map(endpoint).collect()
}

/// One thread's endpoint, through which it lends its core and borrows others. It has its core's
/// lock, except within [`Self::lend`].
#[derive(Debug)]
pub(crate) struct CoreLender {
    id: CoreId,
    offers: Arc<[CoreOffer]>,
    locks: Arc<CoreLocks>,
    /// How long the thread has waited for cores since its last load report.
    pub(super) waited_ns: Cell<u64>,
    /// How long it polls for them before it sleeps.
    pub(super) lock_spin: Duration,
    /// The number of CPUs that the process may use.
    pub(super) cpus: u16,
    is_closed: bool,
}

/// The slot in which a thread offers its core. It has its own pair of cache lines, which CPUs fetch
/// together.
#[derive(Debug)]
#[repr(align(128))]
struct CoreOffer {
    numa_node: Option<usize>,
    /// Whether borrowers are welcome. Holders always are.
    is_open: AtomicBool,
    /// Guarded by the core's lock.
    loan: UnsafeCell<Option<LoanPointer>>,
}

// SAFETY: only the thread that has the core's lock uses `loan`.
unsafe impl Sync for CoreOffer {}

impl CoreOffer {
    /// The loan, unless the owner has exited.
    ///
    /// # Safety
    /// The thread has the core's lock while it uses the loan. The owner needs that lock before it
    /// touches or drops the loan again.
    unsafe fn loan<'a>(&self) -> Option<&'a mut CoreLoan<'static>> {
        // SAFETY: as the caller guarantees.
        unsafe { (*self.loan.get()).as_mut().map(|pointer| pointer.0.as_mut()) }
    }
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

// SAFETY: it is used like a `&mut CoreLoan`. The compiler checks the bound.
unsafe impl Send for LoanPointer where CoreLoan<'static>: Send {}

/// Reclaims a loan when it is dropped, so that a panic cannot leave a dangling pointer.
struct OfferGuard<'a> {
    lender: &'a CoreLender,
    heartbeat: &'a CoreHeartbeats,
    is_reclaimed: bool,
}

impl OfferGuard<'_> {
    /// Takes the core back, together with these others. Returns false if it has got none of them.
    fn reclaim(&mut self, others: CoreSet) -> bool {
        let CoreLender { id, offers, locks, .. } = self.lender;
        let offer = &offers[id.index()];
        offer.is_open.store(false, Ordering::Relaxed);
        let has_all = others.is_empty() && locks.try_lock(*id, *id) || {
            self.heartbeat.set_borrowed(*id, true);
            let spin = self.lender.lock_spin;
            // Polling counts as CPU time.
            let start_ns = monotonic_ns() + spin.as_nanos() as u64;
            let has_all = locks.lock(*id, others, spin);
            self.lender.waited_ns.update(|ns| ns + monotonic_ns().saturating_sub(start_ns));
            self.heartbeat.set_borrowed(*id, false);
            has_all
        };
        // SAFETY: this thread has the lock again.
        unsafe { *offer.loan.get() = None };
        self.is_reclaimed = true;
        has_all
    }
}

impl Drop for OfferGuard<'_> {
    fn drop(&mut self) {
        if !self.is_reclaimed {
            self.reclaim(CoreSet::default());
        }
    }
}

impl Drop for CoreLender {
    fn drop(&mut self) {
        self.close();
    }
}

impl CoreLender {
    /// Offers the core during `wait`: to holders, and to borrowers if it `is_open`. Then takes it
    /// back, and acquires the `wanted` cores. Returns false if it has got none of those.
    pub(super) fn lend(
        &mut self,
        mut loan: CoreLoan<'_>,
        (is_open, wanted): (bool, CoreSet),
        heartbeat: &CoreHeartbeats,
        wait: impl FnOnce(),
    ) -> bool {
        assert!(!self.is_closed, "a thread has its core's lock until it closes");
        let offer = &self.offers[self.id.index()];
        // SAFETY: this thread has the lock.
        unsafe { *offer.loan.get() = Some(LoanPointer(NonNull::from(&mut loan).cast())) };
        let mut guard = OfferGuard { lender: self, heartbeat, is_reclaimed: false };
        offer.is_open.store(is_open, Ordering::Relaxed);
        self.locks.unlock(self.id);
        wait();
        guard.reclaim(wanted)
    }

    /// Frees the core's lock permanently, because its thread runs no more turns. Threads that wait
    /// for the lock cannot borrow the core.
    pub(super) fn close(&mut self) {
        if !std::mem::replace(&mut self.is_closed, true) {
            self.locks.unlock(self.id);
        }
    }

    /// What the core needs to hold others.
    pub(super) fn access(&self, waker: CoreWaker, handles: NodeHandles) -> Box<dyn CoreAccess> {
        Box::new(CoreHolder {
            id: self.id,
            offers: self.offers.clone(),
            locks: self.locks.clone(),
            all: (0..).map(CoreId).take(self.offers.len()).collect(),
            waker,
            handles,
            to_wake: Vec::new(),
            to_unpark: Vec::new(),
        })
    }

    /// Whether [`Self::borrow_and_serve`] is likely to take this message.
    pub(super) fn may_borrow(&self, to: CoreId, message: &PeerMessage) -> bool {
        let offer = &self.offers[to.index()];
        offer.is_open.load(Ordering::Relaxed)
            && offer.numa_node == self.offers[self.id.index()].numa_node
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
        if !self.locks.try_lock(self.id, to) {
            return Err(message);
        }
        let offer = &self.offers[to.index()];
        // SAFETY: this thread has the lock until it returns.
        let loan = unsafe { offer.loan() }.filter(|loan| {
            // Messages from one core must arrive in order.
            offer.is_open.load(Ordering::Relaxed)
                && !loan.mesh.has_message(self.id)
                && loan.core.may_be_lent_for(&message)
        });
        let Some(loan) = loan else {
            self.locks.unlock(to);
            return Err(message);
        };
        let now = handles.clock.now();
        let is_done = loan.core.serve_as_borrower(self.id, message, now, loan.actions);
        let may_keep_sleeping = loan.post(handles) && is_done;
        if !may_keep_sleeping {
            offer.is_open.store(false, Ordering::Relaxed);
            own_mesh.schedule_wake(to);
        }
        // Deferred, because a woken thread could preempt this one while it holds the core.
        own_mesh.take_scheduled_wakes(loan.mesh);
        self.locks.unlock(to);
        Ok(())
    }
}

impl CoreLoan<'_> {
    /// Performs the actions that need not wait for the owner. Returns false if a queue is full.
    fn post(&mut self, handles: &NodeHandles) -> bool {
        propagate_to_replicas(self.actions, handles);
        let mut is_posted = true;
        for (to, message) in self.actions.messages.drain(..) {
            if let Err(message) = self.mesh.post(to, message) {
                self.core.requeue_message(to, message);
                is_posted = false;
            }
        }
        is_posted
    }
}

/// Acquires and releases cores for the direct transactions of one thread.
struct CoreHolder {
    id: CoreId,
    offers: Arc<[CoreOffer]>,
    locks: Arc<CoreLocks>,
    all: CoreSet,
    waker: CoreWaker,
    handles: NodeHandles,
    /// The threads to wake once all cores are released: those that may sleep in their rings, and
    /// those that wait for locks. A woken thread could preempt this one.
    to_wake: Vec<CoreId>,
    to_unpark: Vec<CoreId>,
}

impl CoreAccess for CoreHolder {
    fn reachable(&self) -> CoreSet {
        self.all.difference(self.locks.stalled())
    }

    fn try_acquire(&mut self, id: CoreId) -> bool {
        self.locks.try_lock(self.id, id)
    }

    fn acquired(&mut self, id: CoreId) -> Option<(&mut Core, &mut CoreActions)> {
        assert!(self.locks.is_held_by(self.id, id), "the core is acquired");
        // SAFETY: this thread has the lock, and cannot release it while these references
        // borrow `self`.
        let loan = unsafe { self.offers[id.index()].loan() }?;
        Some((loan.core, loan.actions))
    }

    fn visit_acquired<'a>(&'a mut self, ids: CoreSet, visit: &mut dyn FnMut(&'a mut Core)) {
        assert!(ids.iter().all(|id| self.locks.is_held_by(self.id, id)), "the cores are acquired");
        // SAFETY: as in `acquired`, and a set has each core once.
        let loans = ids.iter().filter_map(|id| unsafe { self.offers[id.index()].loan() });
        loans.for_each(|loan| visit(loan.core));
    }

    fn propagate(&mut self, batch: StreamBatch) {
        self.handles.replicas.deliver(ReplEvent::Batch(batch));
    }

    fn release(&mut self, id: CoreId, mut needs_own_thread: bool) {
        let offer = &self.offers[id.index()];
        assert!(self.locks.is_held_by(self.id, id), "the core is acquired");
        // SAFETY: this thread has the lock.
        if let Some(loan) = unsafe { offer.loan() } {
            needs_own_thread |= !loan.post(&self.handles);
            self.to_wake.extend(loan.mesh.drain_scheduled_wakes());
        }
        if needs_own_thread {
            offer.is_open.store(false, Ordering::Relaxed);
            self.to_wake.push(id);
        }
        self.to_unpark.extend(self.locks.unlock_deferred(id));
    }

    fn wake(&mut self) {
        self.to_unpark.drain(..).for_each(|waiter| self.locks.unpark(waiter));
        if !self.to_wake.is_empty() {
            self.waker.wake(self.to_wake.drain(..));
        }
    }
}

/// Sends a core's writes to the replication thread.
pub(super) fn propagate_to_replicas(actions: &mut CoreActions, handles: &NodeHandles) {
    if actions.replication_batches.is_empty() && actions.ack_waits.is_empty() {
        return;
    }
    let stream = actions.replication_batches.drain(..).map(ReplEvent::Batch);
    for event in stream.chain(actions.ack_waits.drain(..).map(ReplEvent::WaitRequest)) {
        handles.replicas.deliver(event);
    }
}
