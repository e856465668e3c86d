//! Both ends of the connection over which a node forwards a client of its `primary-port` to the
//! primary of its failover group.
//!
//! ```text
//!   the forwarding node                          the primary
//!     connects to the cluster port, and authenticates
//!     ForwardClient, with the client's address ─▶
//!                                              ◀─ Done; a core takes over the socket
//!     the client's bytes, unframed ◀────────────▶
//! ```
//!
//! The primary trusts the address because the sender is a member. It applies protected mode
//! and the limit on failed logins to it, as for its own clients. Likewise, it applies its own
//! `tls-auth-clients-user` to the names in the client's certificate, which the sender has verified.
//! A *core* is a thread that serves one shard and its own clients.
//!
//! The connection must not outlive the client's. Otherwise a blocked command pops an element that
//! nobody receives, or a late request overwrites a newer write. So the forwarding node closes with
//! a reset, both ends send keep-alive probes, and each closes when it no longer hears the other
//! node (`ClusterView::has_lost_contact`).

use std::{io, net::SocketAddr, time::Duration};

use socket2::{SockRef, TcpKeepalive};

use super::{
    connection::{BusConnection, BusOptions, BusSocket, read_frame, write_frame},
    frame::BusFrame,
    relay::InboundRelay,
};
use crate::{
    client::{AdoptedTls, LoopbackConnection},
    cluster::{ClusterRequest, ClusterResponse, ForwardedClient, NodeAddress},
    origin::PeerAddr,
    topology::{NodeEndpoints, NodeId},
};

/// Ends an idle connection 5 s after the other host has died, or 2 s after a reset was lost.
const KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(2))
    .with_interval(Duration::from_secs(1))
    .with_retries(3);

/// Why a client was not forwarded.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ForwardingError {
    /// The connection failed.
    #[error("{0}")]
    Io(#[from] io::Error),
    /// The node is not the primary, or does not know that yet.
    #[error("the node is not the primary")]
    NotPrimary,
    /// The primary accepts no forwarded clients. This is the error reply for the client.
    #[error("{0}")]
    Rejected(String),
}

impl BusOptions {
    /// Opens a connection to the primary for a client. It prefers `source_port`, and has no timeout
    /// of its own.
    pub(crate) async fn forward_client(
        &self,
        primary: &NodeEndpoints,
        client: ForwardedClient,
        source_port: Option<u16>,
    ) -> Result<Box<dyn BusSocket>, ForwardingError> {
        let at = NodeAddress { host: primary.host.clone(), port: primary.bus_port };
        let mut socket = self.connect_from(source_port, &at).await?.socket;
        // After an ordinary close, or a crash, the kernel would go on retransmitting requests.
        SockRef::from(&socket.descriptor()).set_linger(Some(Duration::ZERO))?;
        // The cluster ID is 0: the receiver checks the sender's node ID instead.
        let request = BusFrame::Request(ClusterRequest::ForwardClient(client)).encode(0);
        write_frame(&mut socket, &request, &self.traffic).await?;
        match read_frame(&mut socket, &self.traffic).await?.1 {
            BusFrame::Response(ClusterResponse::Done) => {
                use_client_timeouts(&*socket)?;
                Ok(socket)
            }
            BusFrame::Response(ClusterResponse::Rejected(line)) => {
                Err(ForwardingError::Rejected(line))
            }
            _ => Err(ForwardingError::NotPrimary),
        }
    }
}

/// Answers the request of node `from` to forward a client, and passes the connection to a core if
/// this node is the primary.
pub(super) async fn accept_client(
    mut connection: BusConnection,
    from: NodeId,
    ForwardedClient { remote, local, names }: ForwardedClient,
    inbound: &InboundRelay,
) -> io::Result<()> {
    let (shared, config) = (&inbound.shared, inbound.shared.config().1);
    let is_primary_of_sender = shared.failover_group().is_some_and(|group| {
        group.primary == Some(group.me) && group.members.iter().any(|member| member.id == from)
    });
    let response = if !is_primary_of_sender || inbound.loopback.is_closed() {
        ClusterResponse::Busy
    } else if config.cluster.primary_port == 0 {
        let line = "ERR The primary accepts no forwarded clients: set primary-port on all nodes";
        ClusterResponse::Rejected(line.to_owned())
    } else {
        ClusterResponse::Done
    };
    let is_accepted = response == ClusterResponse::Done;
    let frame = BusFrame::Response(response).encode(0);
    write_frame(&mut connection.socket, &frame, &shared.cluster.traffic).await?;
    if !is_accepted {
        return Ok(());
    }
    use_client_timeouts(&*connection.socket)?;
    let peer = PeerAddr::Tcp { remote: client_address(remote, connection.endpoints.1), local };
    // The sender waits for the response, so no request of the client has been read here.
    let (socket, tls) = connection.socket.into_parts()?;
    // A node forwards TLS clients only with TLS, so no other sender can have verified a client.
    let names = names.filter(|_| tls.is_some());
    let tls = tls.map_or(AdoptedTls::None, |tls| AdoptedTls::Established(Box::new(tls)));
    let forwarder = Some(from);
    inbound.loopback.adopt_client(LoopbackConnection { socket, peer, tls, forwarder, names })
}

/// The address of a forwarded client as seen from this host. One on the forwarding node's loopback
/// interface gets that node's address, or it would pass for a client of this host.
fn client_address(reported: SocketAddr, forwarding_node: SocketAddr) -> SocketAddr {
    let is_loopback = |address: SocketAddr| address.ip().to_canonical().is_loopback();
    if is_loopback(reported) && !is_loopback(forwarding_node) {
        SocketAddr::new(forwarding_node.ip(), reported.port())
    } else {
        reported
    }
}

/// Replaces the short TCP timeout of the cluster bus, which would disconnect a client that merely
/// reads slowly, by keep-alive probes.
fn use_client_timeouts(socket: &dyn BusSocket) -> io::Result<()> {
    let descriptor = socket.descriptor();
    let socket = SockRef::from(&descriptor);
    socket.set_tcp_user_timeout(None)?;
    socket.set_tcp_keepalive(&KEEPALIVE)
}
