//! The cluster port: accepts connections from other nodes, and passes their frames to the control
//! plane (the state machine through which nodes agree on the topology, by Raft). Published messages
//! and searches go straight to a core instead, over a `CoreLink`.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr, TcpListener},
    sync::{Arc, Mutex, PoisonError},
    time::{Duration, Instant},
};

use tokio::{
    io::BufReader,
    net::TcpStream,
    sync::{Semaphore, mpsc::Sender},
    task::JoinSet,
    time::{sleep, timeout},
};

use super::{
    admission::PeerAccess,
    connection::{BusConnection, BusOptions, read_frame, write_frame},
    forwarding,
    frame::BusFrame,
    handshake::denied,
    relay::InboundRelay,
    requests,
};
use crate::{
    audit,
    cluster::{ClusterRequest, NodeAddress, driver::ControlEvent},
    config::Config,
    os::{
        listener::{
            self, SocketOptions, is_address_unavailable, is_family_unsupported, listen_exclusive,
        },
        start_error::StartError,
        threads::run_blocking,
        tls::rejection,
    },
};

/// Maximum number of concurrent connections: several for each node of a large cluster.
const CONNECTIONS_MAX: usize = 4096;
/// How long a connection may be idle. A link closes itself earlier.
const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The pause after a failed accept, usually for lack of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How often `bind` is checked, and addresses that could not be bound are tried again.
const BIND_INTERVAL: Duration = Duration::from_secs(1);
/// With this buffer, a heartbeat takes one read. A forwarded client's connection gets none.
const READ_BUFFER_BYTES: usize = 512;
/// How many different warnings about closed connections are logged in an interval.
const WARNINGS_MAX: usize = 32;
const WARNING_INTERVAL: Duration = Duration::from_secs(10);
/// The listen backlog.
const LISTEN_BACKLOG: u32 = 511;

/// Listens on the cluster port at all addresses where clients are served.
pub(crate) fn listen(config: &Config, port: u16) -> Result<Vec<TcpListener>, StartError> {
    let mut listeners = Vec::new();
    for entry in &config.bind {
        let (name, is_optional) =
            entry.strip_prefix('-').map_or((entry.as_str(), false), |name| (name, true));
        let address = listener::resolve(name, port)?;
        let listen = || {
            let socket = listen_exclusive(
                address,
                SocketOptions { backlog: LISTEN_BACKLOG, keepalive_s: 0 },
            )?;
            socket.set_nonblocking(true)?;
            Ok(socket.into())
        };
        match listen() {
            Ok(listener) => listeners.push(listener),
            Err(error)
                if is_optional
                    && (is_family_unsupported(&error) || is_address_unavailable(&error)) => {}
            Err(error) => {
                let cause: io::Error = error;
                return Err(StartError::Cluster(
                    "cluster-port",
                    format!("{address} cannot be listened on: {cause}."),
                ));
            }
        }
    }
    Ok(listeners)
}

/// Serves the cluster port forever, and follows `CONFIG SET bind`. Open connections stay.
pub(crate) async fn serve_port(
    (port, mut listeners): (u16, Vec<TcpListener>),
    bus: BusOptions,
    events: Sender<ControlEvent>,
    inbound: InboundRelay,
) {
    let (mut tasks, mut bound) = (JoinSet::new(), Some(inbound.shared.config().1.bind.clone()));
    loop {
        for listener in listeners.drain(..) {
            tasks.spawn(accept(listener, bus.clone(), events.clone(), inbound.clone()));
        }
        sleep(BIND_INTERVAL).await;
        let (_, config) = inbound.shared.config();
        if bound.as_ref() == Some(&config.bind) {
            continue;
        }
        // An old address may conflict with a new one, so it is closed first.
        tasks.shutdown().await;
        let (is_first_attempt, wanted) = (bound.take().is_some(), config.bind.clone());
        match run_blocking(move || listen(&config, port)).await {
            Ok(Ok(new)) => (listeners, bound) = (new, Some(wanted)),
            Ok(Err(error)) if is_first_attempt => {
                tracing::error!("After the change of bind: {error}");
            }
            _ => {}
        }
    }
}

/// Accepts connections until the task is aborted.
async fn accept(
    listener: TcpListener,
    bus: BusOptions,
    events: Sender<ControlEvent>,
    inbound: InboundRelay,
) {
    let listener = match tokio::net::TcpListener::from_std(listener) {
        Ok(listener) => listener,
        Err(error) => return tracing::error!("The cluster port cannot be served: {error}"),
    };
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    loop {
        let Ok((stream, _)) = listener.accept().await else {
            sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        // Without a permit the connection is closed.
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let (bus, events, inbound) = (bus.clone(), events.clone(), inbound.clone());
        tokio::spawn(async move {
            let from = stream.peer_addr();
            if let (Err(error), Ok(from)) = (serve(stream, &bus, &events, &inbound).await, from)
                && error.kind() != io::ErrorKind::UnexpectedEof
            {
                log_closed(from, &error);
            }
            drop(permit);
        });
    }
}

/// Logs why a connection was closed. Anybody can cause that, so the rate is limited.
fn log_closed(from: SocketAddr, error: &io::Error) {
    static RECENT: Mutex<BTreeMap<(IpAddr, String), Instant>> = Mutex::new(BTreeMap::new());
    if error.kind() == io::ErrorKind::PermissionDenied {
        audit::record_failed_login(&requests::actor_at(from), "HANDSHAKE", "WRONGPASS");
    }
    rejection::audit_certificate(error, &requests::actor_at(from));
    let error = rejection::describe(error);
    let (mut recent, now) = (RECENT.lock().unwrap_or_else(PoisonError::into_inner), Instant::now());
    recent.retain(|_, logged| now - *logged < WARNING_INTERVAL);
    let warning = (from.ip(), error.clone());
    if recent.len() < WARNINGS_MAX && !recent.contains_key(&warning) {
        tracing::warn!("The connection from {from} to the cluster port was closed: {error}");
        recent.insert(warning, now);
    }
}

/// Serves a connection until it ends.
async fn serve(
    stream: TcpStream,
    bus: &BusOptions,
    events: &Sender<ControlEvent>,
    inbound: &InboundRelay,
) -> io::Result<()> {
    let (mut connection, first_frame) = open(stream, bus, events).await?;
    let (mut first_frame, mut core_link) = (Some(first_frame), inbound.new_core_link());
    let (remote, mut is_buffered) = (connection.endpoints.1, false);
    loop {
        let (cluster, frame) = match first_frame.take() {
            Some(first) => first,
            None => next_frame(&mut connection, bus).await?,
        };
        let now = Instant::now();
        if !connection.is_admitted(bus, now) {
            return Ok(());
        }
        let access = bus.admission.access_of(&connection.credentials, now).map_err(denied)?;
        let event = match (frame, connection.node) {
            (BusFrame::Request(ClusterRequest::ForwardClient(client)), Some(node))
                if access == PeerAccess::Full =>
            {
                return forwarding::accept_client(connection, node, client, inbound).await;
            }
            (BusFrame::Request(request), _) => {
                let response =
                    requests::respond(bus, &mut connection, request, access, events).await?;
                let frame = BusFrame::Response(response).encode(cluster);
                write_frame(&mut connection.socket, &frame, &bus.traffic).await?;
                continue;
            }
            (BusFrame::Search { .. }, _) if access != PeerAccess::Full => return Ok(()),
            (frame, _) if frame.is_for_subscribers() && access != PeerAccess::Full => continue,
            // It may be a new member, which this node has yet to learn of.
            (_, Some(node)) if !bus.admission.takes_frame(access, cluster) => {
                ControlEvent::NodeConnection(node, false)
            }
            (BusFrame::Raft { from, message }, Some(node)) => {
                ControlEvent::Raft { cluster, node, from: with_host(from, remote), message }
            }
            (BusFrame::Heartbeat { from, port, status }, Some(node)) => {
                let from = with_host(from, remote);
                // The node may only be reachable where it connects from, not at the address that it
                // announces.
                bus.addresses.record(from.clone(), remote.ip(), port);
                ControlEvent::Heartbeat { cluster, node, from, node_status: status }
            }
            (frame @ (BusFrame::Publish(_) | BusFrame::MessagesLost { .. }), Some(node)) => {
                core_link.relay(node, frame).await;
                continue;
            }
            (BusFrame::Search { topology, request }, Some(node)) => {
                let reply = core_link.search(node, topology, &request).await;
                let frame = BusFrame::SearchReply(reply).encode(cluster);
                write_frame(&mut connection.socket, &frame, &bus.traffic).await?;
                continue;
            }
            (BusFrame::Response(_) | BusFrame::SearchReply(_), _) => {
                return Err(io::Error::other("it sent an unsolicited response"));
            }
            (_, None) => return Err(io::Error::other("it sent no node ID")),
        };
        send(events, event).await?;
        if !std::mem::replace(&mut is_buffered, true) {
            let buffered = BufReader::with_capacity(READ_BUFFER_BYTES, connection.socket);
            connection.socket = Box::new(buffered);
        }
    }
}

/// Authenticates a connection, and reads its first frame. A node sends that at once, unless it has
/// refused this one.
async fn open(
    stream: TcpStream,
    bus: &BusOptions,
    events: &Sender<ControlEvent>,
) -> io::Result<(BusConnection, (u64, BusFrame))> {
    let mut node = None;
    let mut connection = match bus.accept(stream, &mut node).await {
        Ok(connection) => connection,
        Err(error) => {
            if let Some(node) = node.filter(|_| error.kind() == io::ErrorKind::PermissionDenied) {
                send(events, ControlEvent::NodeConnection(node, false)).await?;
            }
            return Err(error);
        }
    };
    let frame = next_frame(&mut connection, bus).await;
    let access = bus.admission.access_of(&connection.credentials, Instant::now());
    match node {
        Some(node) if frame.is_err() => {
            send(events, ControlEvent::NodeConnection(node, false)).await?;
        }
        Some(node) if access == Ok(PeerAccess::Full) => {
            send(events, ControlEvent::LocalAddress(connection.endpoints.0.ip())).await?;
            // A member's heartbeat leads to a join instead.
            if matches!(frame, Ok((_, BusFrame::Request(_)))) {
                send(events, ControlEvent::NodeConnection(node, true)).await?;
            }
        }
        _ => {}
    }
    Ok((connection, frame?))
}

async fn send(events: &Sender<ControlEvent>, event: ControlEvent) -> io::Result<()> {
    events.send(event).await.map_err(|_| io::ErrorKind::UnexpectedEof.into())
}

async fn next_frame(
    connection: &mut BusConnection,
    bus: &BusOptions,
) -> io::Result<(u64, BusFrame)> {
    let frame = timeout(IDLE_TIMEOUT, read_frame(&mut connection.socket, &bus.traffic)).await;
    frame.unwrap_or_else(|_| Err(io::ErrorKind::UnexpectedEof.into()))
}

/// A sender's address, with the source of its connection if it does not know its host.
fn with_host(mut from: NodeAddress, remote: SocketAddr) -> NodeAddress {
    if from.host.is_empty() {
        from.host = remote.ip().to_string();
    }
    from
}
