//! A cluster bus connection: optional TLS, then the [handshake](super::handshake), then frames.

use std::{
    collections::BTreeSet,
    fmt, io,
    net::SocketAddr,
    sync::{Arc, Mutex, PoisonError},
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
    admission::BusAdmission,
    frame::{BusFrame, FrameHeader, HEADER_BYTES, frame_kind},
    handshake::{self, AcceptedPeer},
    identity::{PeerProcess, ProcessIdentity},
    proofs::PeerCredentials,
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

/// The options for connections to other nodes.
#[derive(Clone)]
pub(crate) struct BusOptions {
    /// This node's ID, or `None` for the command-line tool `eagle-node cluster`.
    pub(crate) node_id: SharedNodeId,
    /// Distinguishes this process from a copy of its node.
    pub(crate) identity: Arc<ProcessIdentity>,
    /// Decides who may connect, and what this node proves.
    pub(crate) admission: Arc<BusAdmission>,
    /// The nodes with which the authentication of the last request has failed.
    pub(crate) denied_nodes: Arc<Mutex<BTreeSet<NodeAddress>>>,
    /// The *actual* addresses of other nodes: where their connections come from, which may differ
    /// from the addresses that they announce.
    pub(crate) addresses: AddressBook,
    /// Counts the frames.
    pub(crate) traffic: Arc<BusTraffic>,
    /// The connection carries out a client's `CLUSTER MEET`.
    pub(crate) is_for_meet: bool,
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
    /// What the other end has proven, if it initiated the connection.
    pub(super) credentials: PeerCredentials,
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
        let endpoints = configure_socket(&stream)?;
        let mut socket: Box<dyn BusSocket> = match &loaded::current().bus {
            None => Box::new(stream),
            Some((_, client)) => {
                let name = ServerName::try_from(at.host.clone()).map_err(io::Error::other)?;
                Box::new(TlsConnector::from(client.for_connection()).connect(name, stream).await?)
            }
        };
        handshake::initiate(self, &mut *socket, endpoints, at).await?;
        let credentials = PeerCredentials::default();
        Ok(BusConnection { socket, endpoints, node: None, process: None, credentials })
    }

    /// Accepts a connection from another node. `claimed` gets its ID, even if it is refused.
    pub(crate) async fn accept(
        &self,
        stream: TcpStream,
        claimed: &mut Option<NodeId>,
    ) -> io::Result<BusConnection> {
        timeout(HANDSHAKE_TIMEOUT, self.accept_handshake(stream, claimed))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    async fn accept_handshake(
        &self,
        stream: TcpStream,
        claimed: &mut Option<NodeId>,
    ) -> io::Result<BusConnection> {
        let endpoints = configure_socket(&stream)?;
        let mut socket: Box<dyn BusSocket> = match &loaded::current().bus {
            None => Box::new(stream),
            Some((server, _)) => {
                Box::new(TlsAcceptor::from(server.for_connection()).accept(stream).await?)
            }
        };
        let AcceptedPeer { process, credentials } =
            handshake::accept(self, &mut *socket, endpoints, claimed).await?;
        Ok(BusConnection { socket, endpoints, node: *claimed, process, credentials })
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
            let is_denied = error.kind() == io::ErrorKind::PermissionDenied;
            RpcError { may_have_arrived, is_denied, reason: format!("Node {at}: {reason}") }
        };
        let connection = self.connect(at).await;
        self.warn_if_denied(at, connection.as_ref().err());
        let mut connection = connection.map_err(|error| rpc_error(false, error))?;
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

    /// Most requests are repeated in silence, but the operator must learn why a node cannot join.
    fn warn_if_denied(&self, at: &NodeAddress, error: Option<&io::Error>) {
        let mut nodes = self.denied_nodes.lock().unwrap_or_else(PoisonError::into_inner);
        match error.filter(|error| error.kind() == io::ErrorKind::PermissionDenied) {
            Some(error) if nodes.insert(at.clone()) => {
                tracing::warn!("The authentication with node {at} has failed: {error}");
            }
            Some(_) => {}
            None => nodes.retain(|node| node != at),
        }
    }
}

/// Configures the socket. Returns the local and the remote address.
fn configure_socket(stream: &TcpStream) -> io::Result<(SocketAddr, SocketAddr)> {
    stream.set_nodelay(true)?;
    set_ack_timeout(stream, ACK_TIMEOUT)?;
    Ok((stream.local_addr()?, stream.peer_addr()?))
}

pub(super) async fn read_array<const N: usize>(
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
