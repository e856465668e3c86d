//! What `sentinel-port` and `primary-port` apply to a new client: `maxclients`, TLS and protected
//! mode.
//!
//! Both accept what the node accepts: plain connections if `port` is set, and TLS if `tls-port` is.
//! With both, the client's first byte tells which it uses.

use std::{io, net::SocketAddr, os::fd::AsFd as _, sync::Arc, time::Duration};

use rustls::server::Acceptor;
use socket2::SockRef;
use tokio::{
    io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::TcpStream,
    sync::Mutex,
    task::yield_now,
    time::{Instant, timeout},
};
use tokio_rustls::{LazyConfigAcceptor, server::TlsStream};

use crate::{
    acl::login::CertificateNames,
    audit::AuditActor,
    cluster::driver::BusSocket,
    core::dispatch::protected_mode_error,
    origin::PeerAddr,
    os::{
        poll::has_peer_closed,
        tcp_liveness::has_undelivered_data,
        tls::{endpoint::AcceptorConfig, fields::peer_names, loaded},
    },
    runtime::handles::NodeHandles,
    shared::{
        SharedState,
        client_permits::{MAX_CLIENTS, PermitKind},
    },
};

/// The first byte of a TLS handshake. No request begins with it.
const TLS_HANDSHAKE_RECORD: u8 = 22;
/// How long a client may take to start its TLS handshake, and then to complete it.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client gets to read its last replies, before its socket is closed.
const LINGER_TIMEOUT: Duration = Duration::from_secs(1);
/// How long it may take to receive its last replies, as on `port`.
pub(super) const DELIVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Counts a connection until this is dropped.
pub(super) struct ClientPermit(Arc<SharedState>, PermitKind);

impl ClientPermit {
    /// `None` if the node has too many clients.
    pub(super) fn acquire(shared: &Arc<SharedState>, kind: PermitKind) -> Option<Self> {
        let is_free = shared.client_permits.acquire(kind, &shared.config().1);
        is_free.then(|| Self(Arc::clone(shared), kind))
    }
}

impl Drop for ClientPermit {
    fn drop(&mut self) {
        self.0.client_permits.release(self.1);
    }
}

/// A new connection, from which nothing has been read.
pub(super) struct AcceptedClient {
    pub(super) socket: TcpStream,
    pub(super) remote: SocketAddr,
    /// The address that it connected to.
    pub(super) local: SocketAddr,
    pub(super) permit: ClientPermit,
}

impl AcceptedClient {
    /// Gives the client the first of these permits that is free, or else closes its connection.
    pub(super) fn admit(
        socket: TcpStream,
        kinds: &[PermitKind],
        shared: &Arc<SharedState>,
    ) -> Option<Self> {
        let Some(permit) = kinds.iter().find_map(|kind| ClientPermit::acquire(shared, *kind))
        else {
            // For a TLS client, an error reply is not worth a handshake.
            if shared.config().1.port > 0 {
                let _ = SockRef::from(&socket).send(format!("-{MAX_CLIENTS}\r\n").as_bytes());
            }
            return None;
        };
        Some(Self {
            remote: socket.peer_addr().ok()?,
            local: socket.local_addr().ok()?,
            socket,
            permit,
        })
    }

    pub(super) fn peer(&self) -> PeerAddr {
        PeerAddr::Tcp { remote: self.remote, local: self.local }
    }

    /// The TLS configuration, if the client uses TLS or has to. Consumes no input.
    pub(super) async fn detect_tls(
        &self,
        node: &NodeHandles,
    ) -> io::Result<Option<Arc<AcceptorConfig>>> {
        let tls = loaded::current().port.clone();
        match (tls, node.shared.config().1.port > 0) {
            (None, false) => Err(io::Error::other("neither port nor tls-port is set")),
            (Some(tls), true) => {
                let mut first = [0];
                // A TLS client speaks at once, whereas a plain one may stay idle in a pool.
                if let Ok(peeked) = timeout(HANDSHAKE_TIMEOUT, self.socket.peek(&mut first)).await {
                    peeked?;
                }
                Ok((first == [TLS_HANDSHAKE_RECORD]).then_some(tls))
            }
            (tls, _) => Ok(tls),
        }
    }
}

/// Completes the TLS handshake, if there is a configuration for one, and applies protected mode.
/// Also returns the names in the client's certificate.
pub(super) async fn establish(
    socket: TcpStream,
    peer: &PeerAddr,
    tls: Option<Arc<AcceptorConfig>>,
    shared: &SharedState,
) -> io::Result<(Box<dyn BusSocket>, Option<CertificateNames>)> {
    let (mut stream, names): (Box<dyn BusSocket>, _) = match tls {
        None => (Box::new(socket), None),
        Some(tls) => {
            let stream = timeout(HANDSHAKE_TIMEOUT, accept_tls(socket, tls)).await?;
            let stream = stream.inspect_err(|error| {
                crate::os::tls::rejection::audit_certificate(error, &AuditActor::of_peer(peer));
            })?;
            let names = peer_names(stream.get_ref().1);
            (Box::new(stream), names)
        }
    };
    match protected_mode_error(&shared.config().1, peer) {
        Some(line) => Err(reject(&mut *stream, line).await),
        None => Ok((stream, names)),
    }
}

/// Performs a handshake. Only one begins between two polls of the sockets, so that begun ones and
/// established clients do not wait for the signatures of all new clients.
async fn accept_tls(
    socket: TcpStream,
    config: Arc<AcceptorConfig>,
) -> io::Result<TlsStream<TcpStream>> {
    static NEW_HANDSHAKES: Mutex<()> = Mutex::const_new(());
    let hello = LazyConfigAcceptor::new(Acceptor::default(), socket).await?;
    let permit = NEW_HANDSHAKES.lock().await;
    yield_now().await;
    if has_peer_closed(hello.io.as_fd()) {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    // This computes the signature.
    let handshake = hello.into_stream(config.for_connection());
    drop(permit);
    handshake.await
}

/// Sends an error reply and closes the connection. Returns the error, for the log.
pub(super) async fn reject(stream: &mut dyn BusSocket, line: &str) -> io::Error {
    let _ = timeout(LINGER_TIMEOUT, send(stream, format!("-{line}\r\n").as_bytes())).await;
    close_after_replies(stream).await;
    io::Error::other(line)
}

/// Ends the output, and discards input for a while. Closing a socket that has unread input would
/// reset the connection, and the client could lose its last replies.
pub(super) async fn close_after_replies(stream: &mut dyn BusSocket) {
    let (deadline, mut discarded) = (Instant::now() + DELIVERY_TIMEOUT, vec![0; 4096]);
    loop {
        let linger = async {
            let _ = stream.shutdown().await;
            while stream.read(&mut discarded).await.is_ok_and(|bytes| bytes > 0) {}
        };
        if timeout(LINGER_TIMEOUT, linger).await.is_ok()
            || !has_undelivered_data(&stream.descriptor())
            || Instant::now() >= deadline
        {
            return;
        }
    }
}

/// Writes all bytes, including those that TLS buffers.
pub(super) async fn send(
    stream: &mut (impl AsyncWrite + Unpin + ?Sized),
    bytes: &[u8],
) -> io::Result<()> {
    stream.write_all(bytes).await?;
    stream.flush().await
}
