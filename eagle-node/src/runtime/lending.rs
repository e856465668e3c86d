//! How a thread offers its core while it sleeps, and how another borrows it
//! ([`crate::core::lending`]).
//!
//! ```text
//!  owner      offers ─▶ sleeps in its ring, or yields ──────────▶ takes back ─▶ turns
//!  borrower                  tries ─▶ one turn ─▶ gives back
//! ```
//!
//! A borrower never waits. If a core is not on offer, or another thread has it, the message goes
//! through the mesh. An owner that wakes up waits for one turn of a borrower at most. Without
//! lending, it would have done that turn itself.
//!
//! Only threads of the same NUMA node borrow from each other, because a page lies on the node of
//! the thread that writes it first.

use std::{
    ptr::NonNull,
    sync::{
        Arc, Mutex, TryLockError,
        atomic::{AtomicBool, Ordering},
    },
};

use super::handles::Handles;
use crate::{
    core::{Core, event::Actions, rpc::message::Message},
    origin::CoreId,
    os::ring_mesh::Mesh,
    replication::primary::Told,
    shared::heartbeat::Heartbeat,
};

/// Microseconds of a borrower's turn above which a wake-up would have been better for its clients.
const TURN_US_MAX: u64 = 100;
/// Long turns in a row after which a thread leaves that core alone, and for how many microseconds.
/// A single long turn says little: the system may have run another process meanwhile.
const LONG_TURNS_MAX: u8 = 3;
const PAUSE_US: u64 = 100_000;

/// Makes the ends of all cores, which lie on these NUMA nodes.
pub(crate) fn ends(numa_nodes: impl Iterator<Item = Option<usize>>) -> Vec<Lending> {
    let place =
        |numa_node| Offer { numa_node, is_open: AtomicBool::new(false), loan: Mutex::new(None) };
    let offers: Arc<[Offer]> = numa_nodes.map(place).collect();
    let end =
        |id| Lending { id, offers: offers.clone(), habits: vec![Habit::default(); offers.len()] };
    (0..).map(CoreId).take(offers.len()).map(end).collect()
}

/// One thread's end: it lends its core, and borrows others.
#[derive(Debug)]
pub(crate) struct Lending {
    id: CoreId,
    offers: Arc<[Offer]>,
    /// For each core.
    habits: Vec<Habit>,
}

/// How long a thread's turns with another core have lately been.
#[derive(Clone, Copy, Debug, Default)]
struct Habit {
    long_turns: u8,
    /// Until when the thread does not borrow that core, monotonic microseconds.
    paused_until_us: u64,
}

impl Habit {
    fn note_turn(&mut self, begun_us: u64, ended_us: u64) {
        let is_long = ended_us.saturating_sub(begun_us) > TURN_US_MAX;
        self.long_turns = if is_long { self.long_turns.saturating_add(1) } else { 0 };
        if self.long_turns >= LONG_TURNS_MAX {
            self.paused_until_us = ended_us + PAUSE_US;
        }
    }
}

/// Where a thread offers its core. Alone on the cache lines that processors fetch together.
#[derive(Debug)]
#[repr(align(128))]
struct Offer {
    numa_node: Option<usize>,
    /// False as soon as the owner wants its core back, so that borrowers cannot starve it.
    is_open: AtomicBool,
    loan: Mutex<Option<LoanPointer>>,
}

/// What a borrower needs for a turn.
pub(super) struct Loan<'a> {
    pub(crate) core: &'a mut Core,
    pub(crate) mesh: &'a mut Mesh<Box<Message>>,
    pub(super) actions: &'a mut Actions,
}

/// A loan on the stack of its owner, which is within [`Lending::lend`].
#[derive(Debug)]
struct LoanPointer(NonNull<Loan<'static>>);

// SAFETY: a core is not `Send` because of its interpreters, and of the functions of its
// coordinator. Their `Rc`s have all clones within the core, which one thread uses at a time. The
// stacks of interpreters run on the owner's thread alone, as `Core::run_script` asserts.
unsafe impl Send for LoanPointer {}

/// Takes a loan back when it is dropped, so a panic cannot leave its pointer behind.
struct Offered<'a> {
    offer: &'a Offer,
    id: CoreId,
    pulse: &'a Heartbeat,
}

impl Drop for Offered<'_> {
    fn drop(&mut self) {
        self.offer.is_open.store(false, Ordering::Relaxed);
        let mut loan = match self.offer.loan.try_lock() {
            Ok(loan) => loan,
            Err(TryLockError::WouldBlock | TryLockError::Poisoned(_)) => {
                self.pulse.set_borrowed(self.id, true);
                let loan = self.offer.loan.lock().expect("a panic ends the process");
                self.pulse.set_borrowed(self.id, false);
                loan
            }
        };
        *loan = None;
    }
}

impl Lending {
    /// Offers the core to other threads while this one sleeps.
    pub(super) fn lend(&self, mut loan: Loan<'_>, pulse: &Heartbeat, sleep: impl FnOnce()) {
        let offer = &self.offers[self.id.index()];
        // A borrower may still be looking at the last offer.
        let Ok(mut place) = offer.loan.try_lock() else { return sleep() };
        *place = Some(LoanPointer(NonNull::from(&mut loan).cast()));
        drop(place);
        let _offered = Offered { offer, id: self.id, pulse };
        offer.is_open.store(true, Ordering::Relaxed);
        sleep();
    }

    /// Whether [`Self::serve`] is likely to take this message.
    pub(super) fn may_serve(&self, to: CoreId, message: &Message, now_us: u64) -> bool {
        let offer = &self.offers[to.index()];
        offer.is_open.load(Ordering::Relaxed)
            && offer.numa_node == self.offers[self.id.index()].numa_node
            && self.habits[to.index()].paused_until_us <= now_us
            && message.is_light()
    }

    /// Borrows a core and serves a light message with it. Responses come through the mesh. The
    /// next [`Mesh::wake`] of `own_mesh` wakes the threads that have work because of that.
    ///
    /// # Errors
    /// The core cannot be borrowed now: the message comes back.
    pub(crate) fn serve(
        &mut self,
        to: CoreId,
        message: Box<Message>,
        own_mesh: &mut Mesh<Box<Message>>,
        handles: &Handles,
    ) -> Result<(), Box<Message>> {
        let offer = &self.offers[to.index()];
        let Ok(mut place) = offer.loan.try_lock() else { return Err(message) };
        let Some(pointer) = place.as_mut().filter(|_| offer.is_open.load(Ordering::Relaxed)) else {
            return Err(message);
        };
        // SAFETY: the owner leaves the loan alone, and keeps it alive, until it has removed the
        // pointer. For that it needs the mutex, which this thread holds until it returns.
        let Loan { core, mesh, actions } = unsafe { pointer.0.as_mut() };
        // Messages of one core arrive in order.
        if mesh.has_message(self.id) || !core.may_be_lent() {
            return Err(message);
        }
        let now = handles.clock.now();
        let mut may_sleep_on = core.serve_lent(self.id, message, now, actions);
        tell_replicas(actions, handles);
        for (to, message) in actions.post.drain(..) {
            if let Err(message) = mesh.post(to, message) {
                core.refused(to, message);
                may_sleep_on = false;
            }
        }
        self.habits[to.index()].note_turn(now.mono_us, handles.clock.mono_us());
        if !may_sleep_on {
            offer.is_open.store(false, Ordering::Relaxed);
            own_mesh.wake_later(to);
        }
        // Not now: a thread that wakes up could take the processor while this one has the core.
        own_mesh.wake_later_for(mesh);
        Ok(())
    }
}

/// Sends what a core has changed to the thread that serves replicas.
pub(super) fn tell_replicas(actions: &mut Actions, handles: &Handles) {
    let stream = actions.stream.drain(..).map(Told::StreamPart);
    for told in stream.chain(actions.acks.drain(..).map(Told::Acks)) {
        // The thread is gone only when the process ends.
        let _ = handles.replicas.send(told);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_turns_in_a_row_stop_a_borrower() {
        // Behind a pause, one more long turn begins the next. A short turn ends that.
        let mut habit = Habit::default();
        let mut pauses_after = |turns: &[u64]| {
            habit.paused_until_us = 0;
            turns.iter().for_each(|took_us| habit.note_turn(1000, 1000 + took_us));
            habit.paused_until_us > 0
        };
        assert!(!pauses_after(&[5, 4000, 5, 4000, 4000, 5]));
        assert!(pauses_after(&[200, 200, 200]));
        assert!(pauses_after(&[200]));
        assert!(!pauses_after(&[5, 200]));
    }
}
