//! Loopback listeners: background threads of the node connect to its cores through them, each with
//! its own connection.

use std::{
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver, Sender},
    },
};

/// A core's queue of new loopback connections, each with a flag for whether it acts for a command
/// that has locked its keys.
pub type Door = Receiver<(OwnedFd, bool)>;

/// The loopback listeners of all cores.
pub struct Doors {
    cores: Vec<Sender<(OwnedFd, bool)>>,
    /// Wakes all cores.
    ring: Box<dyn Fn() + Send + Sync>,
    are_shut: AtomicBool,
}

impl Doors {
    /// Creates listeners for this many cores.
    #[must_use]
    pub fn new(cores: u16, ring: Box<dyn Fn() + Send + Sync>) -> (Self, Vec<Door>) {
        let (cores, doors) = (0..cores).map(|_| mpsc::channel()).unzip();
        (Self { cores, ring, are_shut: AtomicBool::new(false) }, doors)
    }

    /// The number of cores.
    #[must_use]
    pub fn cores(&self) -> usize {
        self.cores.len()
    }

    /// Wakes all cores, so that they notice changes to shared state.
    pub(crate) fn wake(&self) {
        (self.ring)();
    }

    /// Connects to a core.
    ///
    /// # Errors
    /// The system is out of sockets, or the node is shutting down.
    pub fn enter(&self, core: usize) -> io::Result<UnixStream> {
        self.connect(core, false)
    }

    /// Connects to a core on behalf of a command that has locked its keys and is waiting for this
    /// thread.
    ///
    /// # Errors
    /// As [`Self::enter`].
    pub fn enter_holding(&self, core: usize) -> io::Result<UnixStream> {
        self.connect(core, true)
    }

    fn connect(&self, core: usize, holds: bool) -> io::Result<UnixStream> {
        let (own, other) = UnixStream::pair()?;
        let is_gone = self.are_shut() || self.cores[core].send((other.into(), holds)).is_err();
        if is_gone {
            return Err(io::Error::other("the node ends"));
        }
        (self.ring)();
        Ok(own)
    }

    /// Rejects further connections, because the node is shutting down.
    pub fn shut(&self) {
        self.are_shut.store(true, Ordering::Release);
    }

    /// Whether the node is shutting down.
    #[must_use]
    pub fn are_shut(&self) -> bool {
        self.are_shut.load(Ordering::Acquire)
    }
}

impl std::fmt::Debug for Doors {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("Doors").field("cores", &self.cores.len()).finish_non_exhaustive()
    }
}
