//! The mesh through which cores (the threads that each serve one shard) exchange messages: a
//! single-producer single-consumer ring from each core to each other core, and an eventfd per core
//! to wake it.
//!
//! ```text
//!             to 0   to 1   to 2        each ──▶ holds up to CAPACITY messages; a push and a pop are a few
//!  core 0             ──▶    ──▶        nanoseconds and no system call
//!  core 1      ──▶           ──▶
//!  core 2      ──▶    ──▶               each core has an asleep flag, and an eventfd that it reads
//! ```
//!
//! No wake-up is lost. The sender pushes, fences, and checks whether the receiver is asleep. The
//! receiver sets `asleep`, fences, and checks whether anything was pushed. Both fences are
//! `SeqCst`, so one comes first in their total order. If the sender's does, the receiver sees the
//! push. If the receiver's does, the sender sees it asleep and signals. Either way a sleeper with a
//! message has a signalled eventfd, and a signal sent before the read is armed is not lost, because
//! an eventfd counts. One sender clears `asleep` with a `swap`, so a burst signals once. The main
//! thread signals each core about four times a second ([`CoreWaker::send_latency_probe`]), and the
//! core measures the delay, which a request would have seen too. A spurious wake-up (the receiver
//! saw the push itself) only costs one event loop iteration (a *turn*).

use std::{
    fs::File,
    io::{self, Write},
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering, fence},
    },
};

use eagle_pmem::test_hooks::sizes;
use rtrb::{Consumer, Producer, PushError, RingBuffer};

use crate::origin::CoreId;

/// Creates the endpoints of a mesh of `cores` cores, in core order.
///
/// # Errors
/// An eventfd could not be created (too many open files).
pub fn mesh<T>(cores: u16) -> io::Result<Vec<CoreMesh<T>>> {
    let sleep_states: Arc<[SleepState]> =
        (0..cores).map(|_| SleepState::new()).collect::<io::Result<_>>()?;
    let endpoints = |id| CoreMesh {
        id: CoreId(id),
        to: Vec::new(),
        from: Vec::new(),
        sleep_states: sleep_states.clone(),
        to_wake: Vec::new(),
    };
    let mut meshes: Vec<CoreMesh<T>> = (0..cores).map(endpoints).collect();
    for sender in 0..meshes.len() {
        for receiver in 0..meshes.len() {
            // A core's ring to itself stays empty. It keeps the indexing simple.
            let (producer, consumer) =
                RingBuffer::new(if sender == receiver { 0 } else { sizes::RING_CAPACITY.get() });
            meshes[sender].to.push(producer);
            meshes[receiver].from.push(consumer);
        }
    }
    Ok(meshes)
}

/// One core's endpoint of the mesh.
#[derive(Debug)]
pub struct CoreMesh<T> {
    id: CoreId,
    to: Vec<Producer<T>>,
    from: Vec<Consumer<T>>,
    sleep_states: Arc<[SleepState]>,
    /// The cores that were sent something since the last [`CoreMesh::wake_receivers`].
    to_wake: Vec<CoreId>,
}

impl<T> CoreMesh<T> {
    /// Pushes a message to another core, which is notified by the next
    /// [`CoreMesh::wake_receivers`].
    ///
    /// # Errors
    /// The ring is full. The message is returned.
    pub fn post(&mut self, to: CoreId, message: T) -> Result<(), T> {
        debug_assert_ne!(to, self.id, "a core does not write to itself");
        self.to[to.index()].push(message).map_err(|PushError::Full(message)| message)?;
        self.sleep_states[to.index()].senders.fetch_or(1 << (self.id.0 % 64), Ordering::Release);
        self.schedule_wake(to);
        Ok(())
    }

    /// Makes the next [`CoreMesh::wake_receivers`] wake this core, if it sleeps.
    pub fn schedule_wake(&mut self, core: CoreId) {
        if core != self.id && !self.to_wake.contains(&core) {
            self.to_wake.push(core);
        }
    }

    /// Makes the next [`CoreMesh::wake_receivers`] wake the cores to which another endpoint has
    /// posted.
    pub fn take_scheduled_wakes(&mut self, other: &mut Self) {
        other.to_wake.drain(..).for_each(|core| self.schedule_wake(core));
    }

    /// Takes the cores to which this endpoint has posted, for [`CoreWaker::wake`].
    pub fn drain_scheduled_wakes(&mut self) -> impl Iterator<Item = CoreId> {
        self.to_wake.drain(..)
    }

    /// Whether a message from a core is pending.
    pub fn has_message(&self, from: CoreId) -> bool {
        !self.from[from.index()].is_empty()
    }

    /// Wakes the sleeping cores that were sent something. Call it once per turn, after the last
    /// [`CoreMesh::post`].
    pub fn wake_receivers(&mut self) {
        if self.to_wake.is_empty() {
            return;
        }
        fence(Ordering::SeqCst);
        for to in self.to_wake.drain(..) {
            self.sleep_states[to.index()].wake();
        }
    }

    /// The next message from a core, in the order sent.
    pub fn receive(&mut self, from: CoreId) -> Option<T> {
        self.from[from.index()].pop().ok()
    }

    /// The cores that may have posted since the last call. All their messages must be received.
    pub fn take_senders(&mut self) -> impl Iterator<Item = CoreId> + use<T> {
        let senders = &self.sleep_states[self.id.index()].senders;
        let has_any = senders.load(Ordering::Relaxed) != 0;
        self.cores_of(if has_any { senders.swap(0, Ordering::Acquire) } else { 0 })
    }

    fn cores_of(&self, mut bits: u64) -> impl Iterator<Item = CoreId> + use<T> {
        let cores = self.from.len() as u16;
        let lowest = std::iter::from_fn(move || {
            let bit = (bits != 0).then(|| bits.trailing_zeros() as u16);
            bits &= bits.wrapping_sub(1);
            bit
        });
        lowest.flat_map(move |bit| (bit..cores).step_by(64)).map(CoreId)
    }

    /// Marks this core as asleep, so that senders signal it. Returns false, and stays awake, if a
    /// message is pending.
    pub fn prepare_to_sleep(&mut self) -> bool {
        let state = &self.sleep_states[self.id.index()];
        state.asleep.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        let mut senders = self.cores_of(state.senders.load(Ordering::Acquire));
        let is_idle = !senders.any(|from| self.has_message(from));
        if !is_idle {
            self.mark_awake();
        }
        is_idle
    }

    /// Marks this core as awake, so that senders need not signal it.
    pub fn mark_awake(&self) {
        self.sleep_states[self.id.index()].asleep.store(false, Ordering::Relaxed);
    }

    /// Sets whether the next sleep is that of an idle core, which no probe interrupts.
    pub fn set_idle(&self, is_idle: bool) {
        self.sleep_states[self.id.index()].is_idle.store(is_idle, Ordering::Relaxed);
    }

    /// The time of a pending probe, if there is one. Call this after a wake-up.
    pub fn take_latency_probe(&self) -> Option<u64> {
        let probed_us = self.sleep_states[self.id.index()].probed_us.swap(0, Ordering::Acquire);
        (probed_us > 0).then_some(probed_us)
    }

    /// The eventfd that wakes this core.
    pub fn wakeup_fd(&self) -> BorrowedFd<'_> {
        self.sleep_states[self.id.index()].eventfd.as_fd()
    }

    /// A handle that wakes all cores, for threads that are not cores.
    pub fn waker(&self) -> CoreWaker {
        CoreWaker { sleep_states: self.sleep_states.clone() }
    }
}

/// Wakes all cores from another thread, for instance for shutdown.
#[derive(Clone, Debug)]
pub struct CoreWaker {
    sleep_states: Arc<[SleepState]>,
}

impl CoreWaker {
    /// Wakes those of these cores that sleep.
    pub fn wake(&self, cores: impl Iterator<Item = CoreId>) {
        fence(Ordering::SeqCst);
        cores.for_each(|core| self.sleep_states[core.index()].wake());
    }

    /// The same as [`Self::wake_all`] for one core, or with `None` for all.
    pub fn signal(&self, core: Option<CoreId>) {
        let Some(core) = core else { return self.wake_all() };
        fence(Ordering::SeqCst);
        signal_eventfd(&self.sleep_states[core.index()].eventfd);
    }

    /// Signals every core, asleep or not. Each core's next turn sees everything stored before this
    /// call.
    pub fn wake_all(&self) {
        fence(Ordering::SeqCst);
        for state in &*self.sleep_states {
            signal_eventfd(&state.eventfd);
        }
    }

    /// Signals every core to measure how long it takes to respond. A core that has not taken the
    /// last probe is skipped, and so is an idle one.
    pub fn send_latency_probe(&self, now_us: u64) {
        for state in &*self.sleep_states {
            let is_idle =
                state.is_idle.load(Ordering::Relaxed) && state.asleep.load(Ordering::Relaxed);
            if !is_idle
                && state
                    .probed_us
                    .compare_exchange(0, now_us.max(1), Ordering::Release, Ordering::Relaxed)
                    .is_ok()
            {
                signal_eventfd(&state.eventfd);
            }
        }
    }
}

/// A core's sleep state. It has its own cache lines, because senders on all cores read `asleep`
/// each turn.
#[derive(Debug)]
#[repr(align(128))]
struct SleepState {
    /// The core is waiting in its event loop, which the eventfd wakes.
    asleep: AtomicBool,
    is_idle: AtomicBool,
    /// A bit for each core that has posted, modulo 64, so that a turn need not poll all rings.
    senders: AtomicU64,
    /// When [`CoreWaker::send_latency_probe`] signalled. 0 once the core has taken the probe.
    probed_us: AtomicU64,
    eventfd: File,
}

impl SleepState {
    fn new() -> io::Result<Self> {
        Ok(Self {
            asleep: AtomicBool::new(false),
            is_idle: AtomicBool::new(false),
            senders: AtomicU64::new(0),
            probed_us: AtomicU64::new(0),
            eventfd: File::from(eventfd()?),
        })
    }

    fn wake(&self) {
        if self.asleep.load(Ordering::Relaxed) && self.asleep.swap(false, Ordering::AcqRel) {
            signal_eventfd(&self.eventfd);
        }
    }
}

fn signal_eventfd(mut eventfd: &File) {
    let written = eventfd.write(&1_u64.to_ne_bytes());
    assert!(
        matches!(written, Ok(8)),
        "an eventfd takes 8 bytes: {written:?} on {}",
        eventfd.as_raw_fd()
    );
}

/// A new blocking eventfd. io_uring waits on it by itself, and would fail with EAGAIN on a
/// non-blocking one.
pub(crate) fn eventfd() -> io::Result<OwnedFd> {
    // SAFETY: only integers are passed.
    let fd = unsafe { libc::eventfd(0, libc::EFD_CLOEXEC) };
    if fd < 0 {
        return Err(io::Error::last_os_error());
    }
    // SAFETY: it was just created, and nothing else owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(fd) })
}

#[cfg(test)]
mod tests {
    use std::io::Read;

    use super::*;

    /// Sleeps as a core does: only if no message is pending, and until it is signalled. Panics on a
    /// timeout.
    fn sleep(mesh: &mut CoreMesh<u64>) -> bool {
        if !mesh.prepare_to_sleep() {
            return false;
        }
        assert!(is_signalled(mesh, 60_000), "lost wake-up: core {:?} slept on", mesh.id);
        let mut count = [0; 8];
        (&mesh.sleep_states[mesh.id.index()].eventfd)
            .read_exact(&mut count)
            .expect("it was signalled");
        mesh.mark_awake();
        true
    }

    /// Ensures that some messages are sent to a sleeping core, however the threads are scheduled.
    fn sometimes_await_sleep(mesh: &CoreMesh<u64>, core: usize, step: u64) {
        while step.is_multiple_of(50) && !mesh.sleep_states[core].asleep.load(Ordering::Relaxed) {
            std::thread::sleep(std::time::Duration::from_micros(10));
        }
    }

    fn is_signalled(mesh: &CoreMesh<u64>, timeout_ms: i32) -> bool {
        let mut poll =
            libc::pollfd { fd: mesh.wakeup_fd().as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: one pollfd, alive during the call.
        unsafe { libc::poll(&raw mut poll, 1, timeout_ms) == 1 }
    }

    fn random() -> fastrand::Rng {
        let seed = std::env::var("EAGLE_SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
        println!("EAGLE_SEED={seed}");
        fastrand::Rng::with_seed(seed)
    }

    /// Replies to each number with its successor, until it receives `u64::MAX`. Returns how often
    /// it slept.
    fn echo(mut mesh: CoreMesh<u64>, mut random: fastrand::Rng) -> u64 {
        let mut sleeps = 0;
        loop {
            let mut any = false;
            while let Some(number) = mesh.receive(CoreId(0)) {
                any = true;
                if number == u64::MAX {
                    return sleeps;
                }
                sometimes_await_sleep(&mesh, 0, number);
                let mut reply = number + 1;
                while let Err(back) = mesh.post(CoreId(0), reply) {
                    mesh.wake_receivers();
                    reply = back;
                }
            }
            mesh.wake_receivers();
            (0..random.u32(0..64)).for_each(|_| std::hint::spin_loop());
            sleeps += u64::from(!any && sleep(&mut mesh));
        }
    }

    #[test]
    fn no_wake_up_is_lost_in_a_hundred_thousand_rounds() {
        // Two threads that sleep whenever they are idle are always woken, at any timing relative to
        // each other's sends: each burst is answered completely and in order. A lost wake-up makes
        // `sleep` panic.
        const ROUNDS: u64 = 100_000;
        let mut random = random();
        let mut endpoints = mesh::<u64>(2).expect("two eventfds");
        let (peer, mut me) = (endpoints.pop().expect("core 1"), endpoints.pop().expect("core 0"));
        let fork = random.fork();
        let peer = std::thread::spawn(move || echo(peer, fork));
        let (mut next, mut sleeps) = (0, 0);
        for round in 0..ROUNDS {
            sometimes_await_sleep(&me, 1, round);
            let burst = if random.u8(..) == 0 { 200 } else { random.u64(1..4) };
            for number in next..next + burst {
                me.post(CoreId(1), number).expect("a burst fits");
            }
            me.wake_receivers();
            (0..random.u32(0..64)).for_each(|_| std::hint::spin_loop());
            let end = next + burst;
            while next < end {
                match me.receive(CoreId(1)) {
                    Some(reply) => {
                        assert_eq!(reply, next + 1);
                        next += 1;
                    }
                    None => sleeps += u64::from(sleep(&mut me)),
                }
            }
        }
        me.post(CoreId(1), u64::MAX).expect("empty");
        me.wake_receivers();
        let slept = (sleeps, peer.join().expect("the peer ends"));
        println!("slept {slept:?} times in {ROUNDS} rounds");
        assert!(slept.0 > 1_000 && slept.1 > 1_000, "too few sleeps to show anything: {slept:?}");
    }

    #[test]
    fn a_receiver_polls_only_the_rings_of_its_senders() {
        // Cores 1 and 65 share a bit.
        let mut endpoints = mesh::<u64>(66).expect("eventfds");
        for from in [65, 7] {
            endpoints[from].post(CoreId(0), 1).expect("room");
        }
        assert!(!endpoints[0].prepare_to_sleep());
        assert_eq!(endpoints[0].take_senders().map(|id| id.0).collect::<Vec<_>>(), [1, 65, 7]);
        assert_eq!(endpoints[0].take_senders().count(), 0);
    }

    #[test]
    fn a_full_ring_hands_the_message_back() {
        // Nothing is dropped or reordered when the receiver lags.
        let mut endpoints = mesh::<u64>(2).expect("two eventfds");
        let (mut peer, mut me) =
            (endpoints.pop().expect("core 1"), endpoints.pop().expect("core 0"));
        for number in 0..sizes::RING_CAPACITY.get() as u64 {
            assert_eq!(me.post(CoreId(1), number), Ok(()));
        }
        assert_eq!(me.post(CoreId(1), 9_999), Err(9_999));
        assert_eq!(peer.receive(CoreId(0)), Some(0));
        assert_eq!(me.post(CoreId(1), 9_999), Ok(()));
        let rest: Vec<u64> = std::iter::from_fn(|| peer.receive(CoreId(0))).collect();
        assert_eq!(rest.len(), sizes::RING_CAPACITY.get());
        assert_eq!((rest[0], rest[sizes::RING_CAPACITY.get() - 1]), (1, 9_999));
    }

    #[test]
    fn a_probe_is_taken_once_and_the_oldest_counts() {
        // A late core is not probed again, so that its whole delay is measured.
        let endpoints = mesh::<u64>(1).expect("an eventfd");
        let (me, waker) = (&endpoints[0], endpoints[0].waker());
        assert_eq!(me.take_latency_probe(), None);
        waker.send_latency_probe(1_000);
        waker.send_latency_probe(2_000);
        let mut count = [0; 8];
        (&me.sleep_states[0].eventfd).read_exact(&mut count).expect("it was signalled");
        assert_eq!(
            (u64::from_ne_bytes(count), me.take_latency_probe(), me.take_latency_probe()),
            (1, Some(1_000), None)
        );
        waker.send_latency_probe(3_000);
        assert!(is_signalled(me, 0) && me.take_latency_probe() == Some(3_000));
    }

    #[test]
    fn a_core_with_a_pending_message_does_not_sleep() {
        // The receiver's half of the protocol. The sender only signals a sleeper.
        let mut endpoints = mesh::<u64>(2).expect("two eventfds");
        let (mut peer, mut me) =
            (endpoints.pop().expect("core 1"), endpoints.pop().expect("core 0"));
        let asleep = |mesh: &CoreMesh<u64>| mesh.sleep_states[1].asleep.load(Ordering::Relaxed);
        me.post(CoreId(1), 1).expect("room");
        assert!(!peer.prepare_to_sleep() && !asleep(&peer));
        assert_eq!(peer.receive(CoreId(0)), Some(1));
        assert!(peer.prepare_to_sleep() && asleep(&peer));
        me.post(CoreId(1), 2).expect("room");
        me.wake_receivers();
        assert!(!asleep(&peer), "cleared by the sender");
        assert!(is_signalled(&peer, 0), "and the eventfd was signalled");
        assert_eq!(peer.receive(CoreId(0)), Some(2));
        me.post(CoreId(1), 3).expect("room");
        me.wake_receivers();
        let mut count = [0; 8];
        (&peer.sleep_states[1].eventfd).read_exact(&mut count).expect("it was signalled");
        assert_eq!(u64::from_ne_bytes(count), 1, "an awake core is not signalled");
    }
}
