//! A cluster bus connection: optional TLS, then the authentication handshake, then frames.
//!
//! An empty secret keeps nobody out, so it is only accepted for loopback connections, unless
//! protected mode is off ([`BusOptions::allows_empty_secret`]). The port may still listen on all
//! addresses, as it does by default for a cluster on one machine.

use std::{
    fmt, io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

pub(crate) use super::socket::BusSocket;
use super::{
    address_book::AddressBook,
    challenge::{GREETING_BYTES, HandshakeGreeting, HandshakeSide, NONCE_BYTES, PROOF_BYTES},
    frame::{BusFrame, FrameHeader, HEADER_BYTES, frame_kind},
    identity::{DUPLICATE_MESSAGE, PeerProcess, ProcessIdentity},
    socket::connect_reusing_port,
};
use crate::{
    cluster::{ClusterRequest, ClusterResponse, NodeAddress, RpcError},
    os::{tcp_liveness::set_ack_timeout, tls::loaded},
    shared::cluster::traffic::BusTraffic,
    topology::NodeId,
};

/// The timeout for connecting and authenticating.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a node's announced address is tried before its actual address is tried too.
const FALLBACK_ADDRESS_DELAY: Duration = Duration::from_millis(100);
/// The response timeout. The other node may have to wait for an election.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the other host may leave packets unacknowledged.
const ACK_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason why nodes on other hosts are rejected, and the remedy.
pub(crate) const NEEDS_SECRET_MESSAGE: &str = "cluster-secret is empty, so nodes of other hosts are \
     refused. Give all nodes the same cluster-secret, or set 'protected-mode no' if only they \
     reach the cluster port";

/// The options for connections to other nodes.
#[derive(Clone)]
pub(crate) struct BusOptions {
    /// This node's ID, or `None` for the command-line tool `eagle-node cluster`.
    pub(crate) node_id: SharedNodeId,
    /// Distinguishes this process from a copy of its node.
    pub(crate) identity: Arc<ProcessIdentity>,
    /// The cluster secret.
    pub(crate) secret: Arc<[u8]>,
    /// Whether an empty secret is also accepted for other hosts.
    pub(crate) allows_empty_secret: Arc<AtomicBool>,
    /// The *actual* addresses of other nodes: where their connections come from, which may differ
    /// from the addresses that they announce.
    pub(crate) addresses: AddressBook,
    /// Counts the frames.
    pub(crate) traffic: Arc<BusTraffic>,
}

/// The node ID sent in greetings. `CLUSTER RESET HARD` changes it.
#[derive(Clone, Debug)]
pub(crate) struct SharedNodeId(Arc<Mutex<Option<NodeId>>>);

impl SharedNodeId {
    pub(crate) fn new(node: Option<NodeId>) -> Self {
        Self(Arc::new(Mutex::new(node)))
    }

    pub(crate) fn get(&self) -> Option<NodeId> {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Sets the ID. Returns whether it has changed.
    pub(crate) fn set(&self, node: NodeId) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).replace(node) != Some(node)
    }
}

impl fmt::Debug for BusOptions {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "BusOptions of {:?}", self.node_id.get())
    }
}

/// An open connection.
pub(crate) struct BusConnection {
    pub(crate) socket: Box<dyn BusSocket>,
    /// The local and the remote address.
    pub(crate) endpoints: (SocketAddr, SocketAddr),
    /// The remote node, if it initiated the connection.
    pub(crate) node: Option<NodeId>,
    /// Its process, unless it runs 0.1.0.
    pub(super) process: Option<Arc<PeerProcess>>,
}

impl BusConnection {
    /// Records an incoming frame. Returns false if either end may be a copy of a node.
    pub(super) fn is_admitted(&self, bus: &BusOptions, now: Instant) -> bool {
        self.process.as_ref().is_none_or(|process| process.record_frame(now))
            && !(self.node.is_some() && bus.identity.is_isolated(now))
    }
}

impl BusOptions {
    /// Connects to another node, at its announced or its actual address.
    pub(crate) async fn connect(&self, at: &NodeAddress) -> io::Result<BusConnection> {
        self.connect_from(None, at).await
    }

    /// The same from a local port that may be in TIME_WAIT. See [`connect_reusing_port`].
    pub(super) async fn connect_from(
        &self,
        port: Option<u16>,
        at: &NodeAddress,
    ) -> io::Result<BusConnection> {
        let announced = self.open_with_timeout(port, at);
        let Some(actual) = self.addresses.actual_address(at) else { return announced.await };
        let actual = async {
            sleep(FALLBACK_ADDRESS_DELAY).await;
            self.open_with_timeout(port, &actual).await
        };
        tokio::pin!(announced, actual);
        tokio::select! {
            opened = &mut announced => match opened {
                Err(error) => actual.await.map_err(|_| error),
                opened => opened,
            },
            opened = &mut actual => match opened {
                Err(_) => announced.await,
                opened => opened,
            },
        }
    }

    async fn open_with_timeout(
        &self,
        port: Option<u16>,
        at: &NodeAddress,
    ) -> io::Result<BusConnection> {
        timeout(HANDSHAKE_TIMEOUT, self.open(port, at))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    async fn open(&self, port: Option<u16>, at: &NodeAddress) -> io::Result<BusConnection> {
        let stream = connect_reusing_port(port, (&at.host, at.port)).await?;
        let endpoints = self.configure_socket(&stream)?;
        let mut socket: Box<dyn BusSocket> = match &loaded::current().bus {
            None => Box::new(stream),
            Some((_, client)) => {
                let name = ServerName::try_from(at.host.clone()).map_err(io::Error::other)?;
                Box::new(TlsConnector::from(Arc::clone(client)).connect(name, stream).await?)
            }
        };
        let greeting = HandshakeGreeting::new(self.node_id.get(), self.identity.new_nonce()?);
        socket.write_all(greeting.bytes()).await?;
        socket.flush().await?;
        let peer_nonce: [u8; NONCE_BYTES] = read_array(&mut socket).await?;
        self.identity.check_nonce(&peer_nonce)?;
        socket
            .write_all(&greeting.prove(HandshakeSide::Initiator, &self.secret, &peer_nonce))
            .await?;
        socket.flush().await?;
        let proof: [u8; PROOF_BYTES] =
            read_array(&mut socket).await.map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => {
                    io::Error::other("the node there has another cluster-secret")
                }
                _ => error,
            })?;
        let [is_accepted, is_refused] = [HandshakeSide::Acceptor, HandshakeSide::Refuser]
            .map(|side| greeting.is_valid_proof(side, &self.secret, &peer_nonce, &proof));
        self.identity.record_handshake(at, is_refused, Instant::now());
        if is_refused {
            return Err(io::Error::other(DUPLICATE_MESSAGE));
        }
        if !is_accepted {
            return Err(io::Error::other("the node there does not know cluster-secret"));
        }
        Ok(BusConnection { socket, endpoints, node: None, process: None })
    }

    /// Accepts a connection from another node.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<BusConnection> {
        timeout(HANDSHAKE_TIMEOUT, self.accept_handshake(stream))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    async fn accept_handshake(&self, stream: TcpStream) -> io::Result<BusConnection> {
        let endpoints = self.configure_socket(&stream)?;
        let mut socket: Box<dyn BusSocket> = match &loaded::current().bus {
            None => Box::new(stream),
            Some((server, _)) => {
                Box::new(TlsAcceptor::from(Arc::clone(server)).accept(stream).await?)
            }
        };
        let greeting: [u8; GREETING_BYTES] = read_array(&mut socket).await?;
        let greeting = HandshakeGreeting::parse(greeting)
            .ok_or_else(|| io::Error::other("it is no node of EagleDB"))?;
        let own_nonce = self.identity.new_nonce()?;
        socket.write_all(&own_nonce).await?;
        socket.flush().await?;
        let proof: [u8; PROOF_BYTES] = read_array(&mut socket).await?;
        if !greeting.is_valid_proof(HandshakeSide::Initiator, &self.secret, &own_nonce, &proof) {
            return Err(io::Error::other("it has another cluster-secret"));
        }
        let (node, now) = (greeting.node(), Instant::now());
        let peer = node.zip(self.identity.check_nonce(greeting.nonce())?);
        // An isolated process may be a copy, so it must not refuse the original.
        let peer =
            peer.filter(|(_, id)| *id != self.identity.id && !self.identity.is_isolated(now));
        let other = peer.filter(|_| node != self.node_id.get());
        let process = other.and_then(|(node, id)| self.identity.admit(node, id, now));
        let is_refused = peer.is_some() && process.is_none();
        let side = if is_refused { HandshakeSide::Refuser } else { HandshakeSide::Acceptor };
        socket.write_all(&greeting.prove(side, &self.secret, &own_nonce)).await?;
        socket.flush().await?;
        if is_refused {
            return Err(io::Error::other(DUPLICATE_MESSAGE));
        }
        Ok(BusConnection { socket, endpoints, node, process })
    }

    /// Configures the socket. Returns the local and the remote address.
    fn configure_socket(&self, stream: &TcpStream) -> io::Result<(SocketAddr, SocketAddr)> {
        let (local, remote) = (stream.local_addr()?, stream.peer_addr()?);
        let is_loopback = remote.ip().to_canonical().is_loopback();
        if self.secret.is_empty()
            && !is_loopback
            && !self.allows_empty_secret.load(Ordering::Relaxed)
        {
            return Err(io::Error::other(NEEDS_SECRET_MESSAGE));
        }
        stream.set_nodelay(true)?;
        set_ack_timeout(stream, ACK_TIMEOUT)?;
        Ok((local, remote))
    }

    /// Sends a request to another node on a new connection. Also returns the local address.
    pub(crate) async fn call(
        &self,
        at: &NodeAddress,
        request: ClusterRequest,
    ) -> Result<(ClusterResponse, SocketAddr), RpcError> {
        let rpc_error = |may_have_arrived, error: io::Error| {
            let reason = match error.kind() {
                io::ErrorKind::TimedOut => "no answer in time".to_owned(),
                _ => error.to_string(),
            };
            RpcError { may_have_arrived, reason: format!("Node {at}: {reason}") }
        };
        let mut connection = self.connect(at).await.map_err(|error| rpc_error(false, error))?;
        let response = timeout(RESPONSE_TIMEOUT, async {
            // The cluster ID is 0, because requests may cross clusters.
            let frame = BusFrame::Request(request).encode(0);
            write_frame(&mut connection.socket, &frame, &self.traffic).await?;
            read_frame(&mut connection.socket, &self.traffic).await
        });
        match response.await {
            Ok(Ok((_, BusFrame::Response(response)))) => Ok((response, connection.endpoints.0)),
            Ok(Ok(_)) => Err(rpc_error(true, io::Error::other("it answers with something else"))),
            Ok(Err(error)) => Err(rpc_error(true, error)),
            Err(_) => Err(rpc_error(true, io::ErrorKind::TimedOut.into())),
        }
    }
}

async fn read_array<const N: usize>(
    socket: &mut (dyn AsyncRead + Send + Unpin),
) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    socket.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Sends an encoded frame.
pub(crate) async fn write_frame(
    socket: &mut (impl AsyncWrite + Unpin),
    frame: &[u8],
    traffic: &BusTraffic,
) -> io::Result<()> {
    socket.write_all(frame).await?;
    socket.flush().await?;
    frame_kind(frame).into_iter().for_each(|kind| traffic.sent.add(kind));
    Ok(())
}

/// Reads a frame and its cluster ID.
pub(crate) async fn read_frame(
    socket: &mut (dyn AsyncRead + Send + Unpin),
    traffic: &BusTraffic,
) -> io::Result<(u64, BusFrame)> {
    let invalid_data = |error: crate::cluster::bus::frame::FrameError| {
        io::Error::new(io::ErrorKind::InvalidData, error.to_string())
    };
    let header: [u8; HEADER_BYTES] = read_array(socket).await?;
    let header = FrameHeader::parse(&header).map_err(invalid_data)?;
    let mut payload = Vec::new();
    // Memory is allocated as bytes arrive, not for the declared length.
    socket.take(u64::from(header.length)).read_to_end(&mut payload).await?;
    if payload.len() < header.length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let frame = header.decode_payload(&payload).map_err(invalid_data)?;
    traffic.received.add(frame.kind());
    Ok((header.cluster, frame))
}
