//! Doors are where threads of the node come in to its cores, each by a connection of its own.

use std::{
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
    sync::{
        atomic::{AtomicBool, Ordering},
        mpsc::{self, Receiver, Sender},
    },
};

/// Where a core finds new connections of the node's threads, and whether each acts for a command
/// that holds its keys.
pub type Door = Receiver<(OwnedFd, bool)>;

/// The doors of all cores.
pub struct Doors {
    cores: Vec<Sender<(OwnedFd, bool)>>,
    /// Wakes all cores.
    ring: Box<dyn Fn() + Send + Sync>,
    are_shut: AtomicBool,
}

impl Doors {
    /// Doors for so many cores.
    #[must_use]
    pub fn new(cores: u16, ring: Box<dyn Fn() + Send + Sync>) -> (Self, Vec<Door>) {
        let (cores, doors) = (0..cores).map(|_| mpsc::channel()).unzip();
        (Self { cores, ring, are_shut: AtomicBool::new(false) }, doors)
    }

    /// How many cores there are.
    #[must_use]
    pub fn cores(&self) -> usize {
        self.cores.len()
    }

    /// Wakes all cores, for what they find by themselves.
    pub(crate) fn wake(&self) {
        (self.ring)();
    }

    /// Connects to a core.
    ///
    /// # Errors
    /// The system has no socket left, or the node ends.
    pub fn enter(&self, core: usize) -> io::Result<UnixStream> {
        self.connect(core, false)
    }

    /// Connects to a core for a command that holds its keys, and waits for this thread.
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

    /// The node ends: nothing more is to come in.
    pub fn shut(&self) {
        self.are_shut.store(true, Ordering::Release);
    }

    /// Whether the node ends.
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
