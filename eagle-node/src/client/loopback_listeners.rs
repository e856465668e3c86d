//! Loopback listeners let the node's background threads connect to its own cores as clients, each
//! over its own socket pair. The same way, they pass on the sockets of `primary-port`'s clients.

use std::{
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
        mpsc::{self, Receiver, Sender},
    },
};

use rustls::ServerConnection;
use socket2::SockRef;

use crate::{
    acl::login::CertificateNames,
    origin::{InternalRole, PeerAddr},
    topology::NodeId,
};

/// A core's queue of new loopback connections.
pub type LoopbackListener = Receiver<LoopbackConnection>;

/// A connection that another thread passes to a core.
#[derive(Debug)]
pub struct LoopbackConnection {
    pub(crate) socket: OwnedFd,
    /// Who sends the requests. It need not be the other end of the socket.
    pub(crate) peer: PeerAddr,
    pub(crate) tls: AdoptedTls,
    /// The node at the other end, if that forwards the client.
    pub(crate) forwarder: Option<NodeId>,
    /// The names in the client's certificate, if another thread or node has verified that.
    pub(crate) names: Option<CertificateNames>,
}

impl LoopbackConnection {
    /// A connection that no other node forwards, and whose client has shown no certificate yet.
    pub(crate) fn new(socket: OwnedFd, peer: PeerAddr, tls: AdoptedTls) -> Self {
        Self { socket, peer, tls, forwarder: None, names: None }
    }
}

/// The state of TLS on a connection that a core takes over.
#[derive(Debug)]
pub(crate) enum AdoptedTls {
    /// It does not use TLS.
    None,
    /// The core performs the handshake, as on `tls-port`.
    Handshake,
    /// The handshake is done, and no input is buffered.
    Established(Box<ServerConnection>),
}

/// The loopback listeners of all cores.
pub struct LoopbackListeners {
    cores: Vec<Sender<LoopbackConnection>>,
    /// Counts the adopted clients, which go to the cores in turn.
    adopted_clients: AtomicUsize,
    /// Wakes all cores.
    wake_cores: Arc<dyn Fn() + Send + Sync>,
    is_closed: Arc<AtomicBool>,
    /// That of the sessions which [`Self::connect`] opens.
    role: InternalRole,
}

impl LoopbackListeners {
    /// Creates listeners for this many cores.
    #[must_use]
    pub fn new(
        cores: u16,
        wake_cores: Box<dyn Fn() + Send + Sync>,
    ) -> (Self, Vec<LoopbackListener>) {
        let (cores, listeners) = (0..cores).map(|_| mpsc::channel()).unzip();
        let (adopted_clients, is_closed) = (AtomicUsize::new(0), Arc::default());
        let (wake_cores, role) = (wake_cores.into(), InternalRole::Plain);
        (Self { cores, adopted_clients, wake_cores, is_closed, role }, listeners)
    }

    /// The same listeners for the link to a group's source.
    pub(crate) fn for_source_link(&self) -> Self {
        Self {
            cores: self.cores.clone(),
            adopted_clients: AtomicUsize::new(0),
            wake_cores: Arc::clone(&self.wake_cores),
            is_closed: Arc::clone(&self.is_closed),
            role: InternalRole::SourceLink,
        }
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
        self.connect_with(core, self.role)
    }

    /// Connects to a core on behalf of a command that has locked its keys and is waiting for this
    /// thread.
    ///
    /// # Errors
    /// As [`Self::connect`].
    pub fn connect_holding_locks(&self, core: usize) -> io::Result<UnixStream> {
        self.connect_with(core, InternalRole::LockHolder)
    }

    fn connect_with(&self, core: usize, role: InternalRole) -> io::Result<UnixStream> {
        let (client_end, core_end) = UnixStream::pair()?;
        let (socket, peer) = (core_end.into(), PeerAddr::Internal { role });
        self.send(core, LoopbackConnection::new(socket, peer, AdoptedTls::None))?;
        Ok(client_end)
    }

    /// Lets a core serve a client of `primary-port`, as if it had accepted it itself.
    pub(crate) fn adopt_client(&self, connection: LoopbackConnection) -> io::Result<()> {
        // Like the sockets that a core accepts.
        SockRef::from(&connection.socket).set_nonblocking(false)?;
        self.send(self.adopted_clients.fetch_add(1, Ordering::Relaxed) % self.cores(), connection)
    }

    fn send(&self, core: usize, connection: LoopbackConnection) -> io::Result<()> {
        if self.is_closed() || self.cores[core].send(connection).is_err() {
            return Err(io::Error::other("the node ends"));
        }
        (self.wake_cores)();
        Ok(())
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
