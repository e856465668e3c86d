//! The mesh through which cores exchange messages: a single-producer single-consumer ring from each
//! core to each other core, and an eventfd per core to wake it.
//!
//! ```text
//!            to 0   to 1   to 2        each ──▶ holds up to CAPACITY messages; a push and a pop are a few
//! core 0             ──▶    ──▶        nanoseconds and no system call
//! core 1      ──▶           ──▶
//!  core 2      ──▶    ──▶               each core has an asleep flag, and an eventfd that it reads
//! ```
//!
//! No wake-up is lost. The sender pushes, fences, and checks whether the receiver is asleep. The
//! receiver sets `asleep`, fences, and checks whether anything was pushed. Both fences are
//! `SeqCst`, so one comes first in their total order. If the sender's does, the receiver sees the
//! push. If the receiver's does, the sender sees it asleep and signals. Either way a sleeper with a
//! message has a signalled eventfd, and a signal sent before the read is armed is not lost, because
//! an eventfd counts. One sender clears `asleep` with a `swap`, so a burst signals once. The main
//! thread signals each core about four times a second ([`Alarm::probe`]), and the core measures the
//! delay, which a request would have seen too. A spurious wake-up (the receiver saw the push
//! itself) only costs a turn.

use std::{
    fs::File,
    io::{self, Write},
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering, fence},
    },
};

use rtrb::{Consumer, Producer, PushError, RingBuffer};

use crate::origin::CoreId;

/// The capacity of a ring. A core sends a peer at most one message per turn, so a receiver may fall
/// this many turns behind before the sender has to buffer.
pub const CAPACITY: usize = 256;

/// Creates the endpoints of a mesh of `cores` cores, in core order.
///
/// # Errors
/// An eventfd could not be created (too many open files).
pub fn mesh<T>(cores: u16) -> io::Result<Vec<Mesh<T>>> {
    let beds: Arc<[Bed]> = (0..cores).map(|_| Bed::new()).collect::<io::Result<_>>()?;
    let ends = |id| Mesh {
        id: CoreId(id),
        to: Vec::new(),
        from: Vec::new(),
        beds: beds.clone(),
        rung: Vec::new(),
    };
    let mut meshes: Vec<Mesh<T>> = (0..cores).map(ends).collect();
    for sender in 0..meshes.len() {
        for receiver in 0..meshes.len() {
            // A core's ring to itself stays empty. It keeps the indexing simple.
            let (producer, consumer) =
                RingBuffer::new(if sender == receiver { 0 } else { CAPACITY });
            meshes[sender].to.push(producer);
            meshes[receiver].from.push(consumer);
        }
    }
    Ok(meshes)
}

/// One core's endpoint of the mesh.
#[derive(Debug)]
pub struct Mesh<T> {
    id: CoreId,
    to: Vec<Producer<T>>,
    from: Vec<Consumer<T>>,
    beds: Arc<[Bed]>,
    /// The cores that were sent something since the last [`Mesh::wake`].
    rung: Vec<CoreId>,
}

impl<T> Mesh<T> {
    /// Pushes a message to another core, which is notified by the next [`Mesh::wake`].
    ///
    /// # Errors
    /// The ring is full. The message is returned.
    pub fn post(&mut self, to: CoreId, message: T) -> Result<(), T> {
        debug_assert_ne!(to, self.id, "a core does not write to itself");
        self.to[to.index()].push(message).map_err(|PushError::Full(message)| message)?;
        self.wake_later(to);
        Ok(())
    }

    /// Makes the next [`Mesh::wake`] wake this core, if it sleeps.
    pub fn wake_later(&mut self, core: CoreId) {
        if core != self.id && !self.rung.contains(&core) {
            self.rung.push(core);
        }
    }

    /// Makes the next [`Mesh::wake`] wake the cores to which another endpoint has posted.
    pub fn wake_later_for(&mut self, other: &mut Self) {
        other.rung.drain(..).for_each(|core| self.wake_later(core));
    }

    /// Whether a message from a core is pending.
    pub fn has_message(&self, from: CoreId) -> bool {
        !self.from[from.index()].is_empty()
    }

    /// Wakes the sleeping cores that were sent something. Call it once per turn, after the last
    /// [`Mesh::post`].
    pub fn wake(&mut self) {
        if self.rung.is_empty() {
            return;
        }
        fence(Ordering::SeqCst);
        for to in self.rung.drain(..) {
            self.beds[to.index()].wake();
        }
    }

    /// The next message from a core, in the order sent.
    pub fn take(&mut self, from: CoreId) -> Option<T> {
        self.from[from.index()].pop().ok()
    }

    /// All cores but this one.
    pub fn peers(&self) -> impl Iterator<Item = CoreId> + use<T> {
        let me = self.id;
        let cores = u16::try_from(self.beds.len()).expect("made from a u16");
        (0..cores).map(CoreId).filter(move |&core| core != me)
    }

    /// Marks this core as asleep, so that senders signal it. Returns false, and stays awake, if a
    /// message is pending.
    pub fn lie_down(&mut self) -> bool {
        let bed = &self.beds[self.id.index()];
        bed.asleep.store(true, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        let quiet = self.from.iter().all(Consumer::is_empty);
        if !quiet {
            self.get_up();
        }
        quiet
    }

    /// Marks this core as awake, so that senders need not signal it.
    pub fn get_up(&self) {
        self.beds[self.id.index()].asleep.store(false, Ordering::Relaxed);
    }

    /// The time of a pending probe, if there is one. Call this after a wake-up.
    pub fn take_probe(&self) -> Option<u64> {
        let probed_us = self.beds[self.id.index()].probed_us.swap(0, Ordering::Acquire);
        (probed_us > 0).then_some(probed_us)
    }

    /// The eventfd that wakes this core.
    pub fn bell(&self) -> BorrowedFd<'_> {
        self.beds[self.id.index()].bell.as_fd()
    }

    /// A handle that wakes all cores, for threads that are not cores.
    pub fn alarm(&self) -> Alarm {
        Alarm { beds: self.beds.clone() }
    }
}

/// Wakes all cores from another thread, for instance for shutdown.
#[derive(Clone, Debug)]
pub struct Alarm {
    beds: Arc<[Bed]>,
}

impl Alarm {
    /// Signals every core, asleep or not. Each core's next turn sees everything stored before this
    /// call.
    pub fn ring(&self) {
        fence(Ordering::SeqCst);
        for bed in &*self.beds {
            ring(&bed.bell);
        }
    }

    /// Signals every core to measure how long it takes to respond. A core that has not taken the
    /// last probe is skipped.
    pub fn probe(&self, now_us: u64) {
        for bed in &*self.beds {
            if bed
                .probed_us
                .compare_exchange(0, now_us.max(1), Ordering::Release, Ordering::Relaxed)
                .is_ok()
            {
                ring(&bed.bell);
            }
        }
    }
}

/// A core's sleep state. It has its own cache lines, because senders on all cores read `asleep`
/// each turn.
#[derive(Debug)]
#[repr(align(128))]
struct Bed {
    /// The core is waiting in its ring, which reads the eventfd.
    asleep: AtomicBool,
    /// When [`Alarm::probe`] signalled. 0 once the core has taken the probe.
    probed_us: AtomicU64,
    bell: File,
}

impl Bed {
    fn new() -> io::Result<Self> {
        Ok(Self {
            asleep: AtomicBool::new(false),
            probed_us: AtomicU64::new(0),
            bell: File::from(eventfd()?),
        })
    }

    fn wake(&self) {
        if self.asleep.load(Ordering::Relaxed) && self.asleep.swap(false, Ordering::AcqRel) {
            ring(&self.bell);
        }
    }
}

fn ring(mut eventfd: &File) {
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
    fn sleep(mesh: &mut Mesh<u64>) -> bool {
        if !mesh.lie_down() {
            return false;
        }
        assert!(rings(mesh, 5_000), "lost wake-up: core {:?} slept on", mesh.id);
        let mut count = [0; 8];
        (&mesh.beds[mesh.id.index()].bell).read_exact(&mut count).expect("it was signalled");
        mesh.get_up();
        true
    }

    fn rings(mesh: &Mesh<u64>, timeout_ms: i32) -> bool {
        let mut poll =
            libc::pollfd { fd: mesh.bell().as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: one pollfd, alive during the call.
        unsafe { libc::poll(&raw mut poll, 1, timeout_ms) == 1 }
    }

    fn random() -> fastrand::Rng {
        let seed = std::env::var("EAGLE_SEED")
            .ok()
            .and_then(|seed| seed.parse().ok())
            .unwrap_or_else(|| fastrand::u64(..));
        println!("EAGLE_SEED={seed}");
        fastrand::Rng::with_seed(seed)
    }

    /// Replies to each number with its successor, until it receives `u64::MAX`. Returns how often
    /// it slept.
    fn echo(mut mesh: Mesh<u64>, mut random: fastrand::Rng) -> u64 {
        let mut sleeps = 0;
        loop {
            let mut any = false;
            while let Some(number) = mesh.take(CoreId(0)) {
                any = true;
                if number == u64::MAX {
                    return sleeps;
                }
                let mut answer = number + 1;
                while let Err(back) = mesh.post(CoreId(0), answer) {
                    mesh.wake();
                    answer = back;
                }
            }
            mesh.wake();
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
        let mut ends = mesh::<u64>(2).expect("two eventfds");
        let (peer, mut me) = (ends.pop().expect("core 1"), ends.pop().expect("core 0"));
        let fork = random.fork();
        let peer = std::thread::spawn(move || echo(peer, fork));
        let (mut next, mut sleeps) = (0, 0);
        for _ in 0..ROUNDS {
            let burst = if random.u8(..) == 0 { 200 } else { random.u64(1..4) };
            for number in next..next + burst {
                me.post(CoreId(1), number).expect("a burst fits");
            }
            me.wake();
            (0..random.u32(0..64)).for_each(|_| std::hint::spin_loop());
            let end = next + burst;
            while next < end {
                match me.take(CoreId(1)) {
                    Some(answer) => {
                        assert_eq!(answer, next + 1);
                        next += 1;
                    }
                    None => sleeps += u64::from(sleep(&mut me)),
                }
            }
        }
        me.post(CoreId(1), u64::MAX).expect("empty");
        me.wake();
        let slept = (sleeps, peer.join().expect("the peer ends"));
        println!("slept {slept:?} times in {ROUNDS} rounds");
        assert!(slept.0 > 1_000 && slept.1 > 1_000, "too few sleeps to show anything: {slept:?}");
    }

    #[test]
    fn a_full_ring_hands_the_message_back() {
        // Nothing is dropped or reordered when the receiver lags.
        let mut ends = mesh::<u64>(2).expect("two eventfds");
        let (mut peer, mut me) = (ends.pop().expect("core 1"), ends.pop().expect("core 0"));
        for number in 0..CAPACITY as u64 {
            assert_eq!(me.post(CoreId(1), number), Ok(()));
        }
        assert_eq!(me.post(CoreId(1), 9_999), Err(9_999));
        assert_eq!(peer.take(CoreId(0)), Some(0));
        assert_eq!(me.post(CoreId(1), 9_999), Ok(()));
        let rest: Vec<u64> = std::iter::from_fn(|| peer.take(CoreId(0))).collect();
        assert_eq!(rest.len(), CAPACITY);
        assert_eq!((rest[0], rest[CAPACITY - 1]), (1, 9_999));
    }

    #[test]
    fn a_probe_is_taken_once_and_the_oldest_counts() {
        // A late core is not probed again, so that its whole delay is measured.
        let ends = mesh::<u64>(1).expect("an eventfd");
        let (me, alarm) = (&ends[0], ends[0].alarm());
        assert_eq!(me.take_probe(), None);
        alarm.probe(1_000);
        alarm.probe(2_000);
        let mut count = [0; 8];
        (&me.beds[0].bell).read_exact(&mut count).expect("it was signalled");
        assert_eq!(
            (u64::from_ne_bytes(count), me.take_probe(), me.take_probe()),
            (1, Some(1_000), None)
        );
        alarm.probe(3_000);
        assert!(rings(me, 0) && me.take_probe() == Some(3_000));
    }

    #[test]
    fn who_has_mail_does_not_lie_down() {
        // The receiver's half of the protocol. The sender only signals a sleeper.
        let mut ends = mesh::<u64>(2).expect("two eventfds");
        let (mut peer, mut me) = (ends.pop().expect("core 1"), ends.pop().expect("core 0"));
        let asleep = |mesh: &Mesh<u64>| mesh.beds[1].asleep.load(Ordering::Relaxed);
        me.post(CoreId(1), 1).expect("room");
        assert!(!peer.lie_down() && !asleep(&peer));
        assert_eq!(peer.take(CoreId(0)), Some(1));
        assert!(peer.lie_down() && asleep(&peer));
        me.post(CoreId(1), 2).expect("room");
        me.wake();
        assert!(!asleep(&peer), "cleared by the sender");
        assert!(rings(&peer, 0), "and the eventfd was signalled");
        assert_eq!(peer.take(CoreId(0)), Some(2));
        me.post(CoreId(1), 3).expect("room");
        me.wake();
        let mut count = [0; 8];
        (&peer.beds[1].bell).read_exact(&mut count).expect("it was signalled");
        assert_eq!(u64::from_ne_bytes(count), 1, "an awake core is not signalled");
    }
}
