//! Loopback listeners let the node's background threads connect to its own cores as clients, each
//! over its own socket pair.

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
pub type LoopbackListener = Receiver<(OwnedFd, bool)>;

/// The loopback listeners of all cores.
pub struct LoopbackListeners {
    cores: Vec<Sender<(OwnedFd, bool)>>,
    /// Wakes all cores.
    wake_cores: Box<dyn Fn() + Send + Sync>,
    is_closed: AtomicBool,
}

impl LoopbackListeners {
    /// Creates listeners for this many cores.
    #[must_use]
    pub fn new(
        cores: u16,
        wake_cores: Box<dyn Fn() + Send + Sync>,
    ) -> (Self, Vec<LoopbackListener>) {
        let (cores, listeners) = (0..cores).map(|_| mpsc::channel()).unzip();
        (Self { cores, wake_cores, is_closed: AtomicBool::new(false) }, listeners)
    }

    /// The number of cores.
    #[must_use]
    pub fn cores(&self) -> usize {
        self.cores.len()
    }

    /// Wakes all cores, so that they notice changes to shared state.
    pub(crate) fn wake_all_cores(&self) {
        (self.wake_cores)();
    }

    /// Connects to a core.
    ///
    /// # Errors
    /// The system is out of sockets, or the node is shutting down.
    pub fn connect(&self, core: usize) -> io::Result<UnixStream> {
        self.connect_with(core, false)
    }

    /// Connects to a core on behalf of a command that has locked its keys and is waiting for this
    /// thread.
    ///
    /// # Errors
    /// As [`Self::connect`].
    pub fn connect_holding_locks(&self, core: usize) -> io::Result<UnixStream> {
        self.connect_with(core, true)
    }

    fn connect_with(&self, core: usize, holds_locks: bool) -> io::Result<UnixStream> {
        let (client_end, core_end) = UnixStream::pair()?;
        let is_gone =
            self.is_closed() || self.cores[core].send((core_end.into(), holds_locks)).is_err();
        if is_gone {
            return Err(io::Error::other("the node ends"));
        }
        (self.wake_cores)();
        Ok(client_end)
    }

    /// Rejects further connections, because the node is shutting down.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    /// Whether the node is shutting down.
    #[must_use]
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }
}

impl std::fmt::Debug for LoopbackListeners {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.debug_struct("LoopbackListeners")
            .field("cores", &self.cores.len())
            .finish_non_exhaustive()
    }
}
