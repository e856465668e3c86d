//! A cluster bus connection: optional TLS, then the authentication handshake, then frames.
//!
//! An empty secret keeps nobody out, so it is only accepted for loopback connections, unless the
//! node is open ([`BusOptions::is_open`]). The port may still listen on all addresses, as it does
//! by default for a cluster on one machine.

use std::{
    fmt, io,
    net::SocketAddr,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use rustls::{ClientConfig, ServerConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    time::{sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::{
    address_book::Places,
    challenge::{CHANCE_BYTES, GREETING_BYTES, Greeting, PROOF_BYTES, Side},
    frame::{Frame, HEAD_BYTES, Head, kind_of},
};
use crate::{
    cluster::{Answer, NodeAddress, Question, Silence},
    shared::cluster::traffic::Traffic,
    topology::NodeId,
};

/// The timeout for connecting and authenticating.
const OPEN_MAX: Duration = Duration::from_secs(2);
/// How long a node's announced address is tried alone.
const HEAD_START: Duration = Duration::from_millis(100);
/// The response timeout. The other node may have to wait for an election.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// How long the kernel waits for the peer to acknowledge data. Without this, a broken link would
/// stay silent for up to minutes after the network recovers.
const UNACKNOWLEDGED_MAX: Duration = Duration::from_secs(3);

/// The reason why nodes on other hosts are rejected, and the remedy.
pub(crate) const NEEDS_SECRET: &str = "cluster-secret is empty, so nodes of other hosts are \
     refused. Give all nodes the same cluster-secret, or set 'protected-mode no' if only they \
     reach the cluster port";

/// The options for connections to other nodes.
#[derive(Clone)]
pub(crate) struct BusOptions {
    /// This node's ID, or `None` for `eagle-node cluster`.
    pub(crate) name: Name,
    /// The cluster secret.
    pub(crate) secret: Arc<[u8]>,
    /// Whether an empty secret is also accepted for other hosts.
    pub(crate) is_open: Arc<AtomicBool>,
    /// The actual addresses of other nodes.
    pub(crate) places: Places,
    /// Set if nodes use TLS.
    pub(crate) tls: Option<Tls>,
    /// Counts the frames.
    pub(crate) traffic: Arc<Traffic>,
}

/// The node ID sent in greetings. `CLUSTER RESET HARD` changes it.
#[derive(Clone, Debug)]
pub(crate) struct Name(Arc<Mutex<Option<NodeId>>>);

impl Name {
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

/// The TLS configurations for the cluster bus.
#[derive(Clone)]
pub(crate) struct Tls {
    pub(crate) opens: Arc<ClientConfig>,
    pub(crate) accepts: Arc<ServerConfig>,
}

impl fmt::Debug for BusOptions {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "BusOptions of {:?}, TLS: {}", self.name.get(), self.tls.is_some())
    }
}

/// A socket, with or without TLS.
pub(crate) trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// An open connection.
pub(crate) struct Wire {
    pub(crate) socket: Box<dyn Socket>,
    /// The local and the remote address.
    pub(crate) ends: (SocketAddr, SocketAddr),
    /// The remote node, if it initiated the connection.
    pub(crate) node: Option<NodeId>,
}

impl BusOptions {
    /// Connects to another node, at its announced or its actual address.
    pub(crate) async fn connect(&self, at: &NodeAddress) -> io::Result<Wire> {
        let announced = self.open_in_time(at);
        let Some(own) = self.places.behind(at) else { return announced.await };
        let own = async {
            sleep(HEAD_START).await;
            self.open_in_time(&own).await
        };
        tokio::pin!(announced, own);
        tokio::select! {
            opened = &mut announced => match opened {
                Err(error) => own.await.map_err(|_| error),
                opened => opened,
            },
            opened = &mut own => match opened {
                Err(_) => announced.await,
                opened => opened,
            },
        }
    }

    async fn open_in_time(&self, at: &NodeAddress) -> io::Result<Wire> {
        timeout(OPEN_MAX, self.open(at))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    async fn open(&self, at: &NodeAddress) -> io::Result<Wire> {
        let stream = TcpStream::connect((&*at.host, at.port)).await?;
        let ends = self.prepare(&stream)?;
        let mut socket: Box<dyn Socket> = match &self.tls {
            None => Box::new(stream),
            Some(tls) => {
                let name = ServerName::try_from(at.host.clone()).map_err(io::Error::other)?;
                Box::new(TlsConnector::from(Arc::clone(&tls.opens)).connect(name, stream).await?)
            }
        };
        let greeting = Greeting::new(self.name.get(), chance()?);
        socket.write_all(greeting.bytes()).await?;
        socket.flush().await?;
        let theirs: [u8; CHANCE_BYTES] = read(&mut socket).await?;
        socket.write_all(&greeting.prove(Side::Opens, &self.secret, &theirs)).await?;
        socket.flush().await?;
        let proof: [u8; PROOF_BYTES] =
            read(&mut socket).await.map_err(|error| match error.kind() {
                io::ErrorKind::UnexpectedEof => {
                    io::Error::other("the node there has another cluster-secret")
                }
                _ => error,
            })?;
        if !greeting.is_proof(Side::Accepts, &self.secret, &theirs, &proof) {
            return Err(io::Error::other("the node there does not know cluster-secret"));
        }
        Ok(Wire { socket, ends, node: None })
    }

    /// Accepts a connection from another node.
    pub(crate) async fn accept(&self, stream: TcpStream) -> io::Result<Wire> {
        timeout(OPEN_MAX, self.welcome(stream))
            .await
            .unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
    }

    async fn welcome(&self, stream: TcpStream) -> io::Result<Wire> {
        let ends = self.prepare(&stream)?;
        let mut socket: Box<dyn Socket> = match &self.tls {
            None => Box::new(stream),
            Some(tls) => {
                Box::new(TlsAcceptor::from(Arc::clone(&tls.accepts)).accept(stream).await?)
            }
        };
        let greeting: [u8; GREETING_BYTES] = read(&mut socket).await?;
        let greeting =
            Greeting::read(greeting).ok_or_else(|| io::Error::other("it is no node of EagleDB"))?;
        let ours = chance()?;
        socket.write_all(&ours).await?;
        socket.flush().await?;
        let proof: [u8; PROOF_BYTES] = read(&mut socket).await?;
        if !greeting.is_proof(Side::Opens, &self.secret, &ours, &proof) {
            return Err(io::Error::other("it has another cluster-secret"));
        }
        socket.write_all(&greeting.prove(Side::Accepts, &self.secret, &ours)).await?;
        socket.flush().await?;
        Ok(Wire { socket, ends, node: greeting.node() })
    }

    /// Configures the socket. Returns the local and the remote address.
    fn prepare(&self, stream: &TcpStream) -> io::Result<(SocketAddr, SocketAddr)> {
        let (here, there) = (stream.local_addr()?, stream.peer_addr()?);
        let is_here = there.ip().to_canonical().is_loopback();
        if self.secret.is_empty() && !is_here && !self.is_open.load(Ordering::Relaxed) {
            return Err(io::Error::other(NEEDS_SECRET));
        }
        stream.set_nodelay(true)?;
        socket2::SockRef::from(stream).set_tcp_user_timeout(Some(UNACKNOWLEDGED_MAX))?;
        Ok((here, there))
    }

    /// Sends a request to another node on a new connection. Also returns the local address.
    pub(crate) async fn ask(
        &self,
        at: &NodeAddress,
        question: Question,
    ) -> Result<(Answer, SocketAddr), Silence> {
        let silence = |may_have_arrived, error: io::Error| {
            let why = match error.kind() {
                io::ErrorKind::TimedOut => "no answer in time".to_owned(),
                _ => error.to_string(),
            };
            Silence { may_have_arrived, why: format!("Node {at}: {why}") }
        };
        let mut wire = self.connect(at).await.map_err(|error| silence(false, error))?;
        let answer = timeout(ANSWER_MAX, async {
            let frame = Frame::Question(question).encode(0);
            write_frame(&mut wire.socket, &frame, &self.traffic).await?;
            read_frame(&mut wire.socket, &self.traffic).await
        });
        match answer.await {
            Ok(Ok((_, Frame::Answer(answer)))) => Ok((answer, wire.ends.0)),
            Ok(Ok(_)) => Err(silence(true, io::Error::other("it answers with something else"))),
            Ok(Err(error)) => Err(silence(true, error)),
            Err(_) => Err(silence(true, io::ErrorKind::TimedOut.into())),
        }
    }
}

fn chance() -> io::Result<[u8; CHANCE_BYTES]> {
    let mut chance = [0; CHANCE_BYTES];
    getrandom::fill(&mut chance).map_err(|error| io::Error::other(error.to_string()))?;
    Ok(chance)
}

async fn read<const N: usize>(socket: &mut dyn Socket) -> io::Result<[u8; N]> {
    let mut bytes = [0; N];
    socket.read_exact(&mut bytes).await?;
    Ok(bytes)
}

/// Sends an encoded frame.
pub(crate) async fn write_frame(
    socket: &mut (impl AsyncWrite + Unpin),
    frame: &[u8],
    traffic: &Traffic,
) -> io::Result<()> {
    socket.write_all(frame).await?;
    socket.flush().await?;
    kind_of(frame).into_iter().for_each(|kind| traffic.sent.add(kind));
    Ok(())
}

/// Reads a frame and its cluster ID.
pub(crate) async fn read_frame(
    socket: &mut dyn Socket,
    traffic: &Traffic,
) -> io::Result<(u64, Frame)> {
    let wrong = |error: crate::cluster::bus::frame::FrameError| {
        io::Error::new(io::ErrorKind::InvalidData, error.to_string())
    };
    let head: [u8; HEAD_BYTES] = read(socket).await?;
    let head = Head::read(&head).map_err(wrong)?;
    let mut payload = Vec::new();
    // Memory is allocated as bytes arrive, not for the declared length.
    socket.take(u64::from(head.length)).read_to_end(&mut payload).await?;
    if payload.len() < head.length as usize {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let frame = head.open(&payload).map_err(wrong)?;
    traffic.received.add(frame.kind());
    Ok((head.cluster, frame))
}
