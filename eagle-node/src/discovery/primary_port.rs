//! `primary-port`, which leads to the failover group's primary from any node.
//!
//! On the primary, a *core* (a thread that serves one shard and its own clients) takes over the
//! socket, so requests cost the same as on `port`. Any other node opens a connection to the
//! primary's cluster port for each client, and copies bytes in both directions. The primary passes
//! that connection to a core, with the client's address (`cluster::bus::forwarding`).
//!
//! Invariants: a client's bytes only ever reach one primary, and its connection closes when the
//! primary changes. Before a handover or a shutdown closes it, the client gets the reply to each
//! request that has run. A forwarded client takes two fixed buffers: if one side does not read, the
//! other waits.

use std::{
    collections::VecDeque,
    io,
    os::unix::net::UnixStream,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::SockRef;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout},
};

use super::{
    DiscoveryContext,
    accepted::{
        AcceptedClient, ClientPermit, DELIVERY_TIMEOUT, close_after_replies, establish, reject,
    },
    group::GroupSnapshot,
    relay::{ReplyProgress, relay},
};
use crate::{
    client::{AdoptedTls, LoopbackConnection},
    cluster::{
        ForwardedClient,
        driver::{BusSocket, ForwardingError},
    },
    origin::PeerAddr,
    os::tls::loaded,
    shared::client_permits::{MAX_CLIENTS, PermitKind},
    topology::NodeId,
};

/// How many source ports stay unused, so that firewalls see none reused at once.
const IDLE_PORTS_MIN: usize = 64;
/// The pause between attempts to reach the primary.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How much longer than `cluster-node-timeout` a new client waits for a primary: enough for Raft to
/// elect a leader, and for that to choose a primary.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(5);
/// How often a forwarded client's progress is checked after the primary has changed.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
/// How long a former primary that is still up may be silent before its last replies.
const LAST_REPLIES_TIMEOUT: Duration = Duration::from_secs(2);
/// The error for a client for which no primary was found in that time.
const NO_PRIMARY: &str = "MASTERDOWN The primary of the failover group cannot be reached";

/// A connection to the primary, for one client.
struct Upstream {
    primary: NodeId,
    stream: Box<dyn BusSocket>,
    /// The primary was not reachable at first.
    was_delayed: bool,
}

/// The local ports of closed connections to the primary, oldest first. Passing on a client's end of
/// input leaves the port in TIME_WAIT for a minute, so short connections would use up all of them.
#[derive(Default)]
pub(super) struct SourcePorts(Mutex<VecDeque<u16>>);

impl SourcePorts {
    fn take(&self) -> Option<u16> {
        let mut ports = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if ports.len() > IDLE_PORTS_MIN { ports.pop_front() } else { None }
    }

    /// Closes a connection, and keeps its port.
    fn recycle(&self, upstream: Upstream) {
        let address = SockRef::from(&upstream.stream.descriptor()).local_addr();
        drop(upstream);
        let port = address.ok().and_then(|address| address.as_socket()).map(|at| at.port());
        self.0.lock().unwrap_or_else(PoisonError::into_inner).extend(port);
    }
}

/// Serves a client until its connection ends, or a core has taken it over.
pub(super) async fn serve(client: AcceptedClient, context: &DiscoveryContext) -> io::Result<()> {
    let shared = &context.node.shared;
    let tls = client.detect_tls(&context.node).await?;
    let peer = client.peer();
    let AcceptedClient { socket, remote, local, permit } = client;
    let mut group = context.group.subscribe();
    // The subscription can lag behind what `sentinel-port` has already told the client.
    if is_primary(&context.group.snapshot()) {
        // The core counts the client itself, and applies protected mode.
        drop(permit);
        let tls = if tls.is_some() { AdoptedTls::Handshake } else { AdoptedTls::None };
        let socket = socket.into_std()?.into();
        return context.loopback.adopt_client(LoopbackConnection::new(socket, peer, tls));
    }
    let uses_tls = tls.is_some();
    let (mut client, names) = establish(socket, &peer, tls, shared).await?;
    if uses_tls && loaded::current().bus.is_none() {
        let line = "ERR TLS clients are only forwarded if the nodes have 'tls-cluster yes'";
        return Err(reject(&mut *client, line).await);
    }
    // The limit of open files allows for one descriptor per client, and this one needs two.
    let Some(_second_permit) = ClientPermit::acquire(shared, PermitKind::Client) else {
        return Err(reject(&mut *client, MAX_CLIENTS).await);
    };
    let limit = Duration::from_millis(shared.config().1.failover_timeout_ms());
    let connecting =
        connect_to_primary(context, &mut group, ForwardedClient { remote, local, names });
    let mut upstream = match timeout(limit.saturating_add(ELECTION_TIMEOUT), connecting).await {
        Ok(Ok(upstream)) => upstream,
        Ok(Err(line)) => return Err(reject(&mut *client, &line).await),
        Err(_) => return Err(reject(&mut *client, NO_PRIMARY).await),
    };
    if upstream.was_delayed && has_hung_up(&*client) {
        // It has timed out, and may have sent newer writes on another connection since.
        return Ok(());
    }
    // A shutdown waits until this receiver is dropped.
    let mut is_stopping = context.is_stopping.subscribe();
    let primary = upstream.primary;
    let end_of_input = async {
        tokio::select! {
            () = primary_changes(&mut group, primary) => {}
            _ = is_stopping.wait_for(|is_stopping| *is_stopping) => {}
        }
    };
    let progress = ReplyProgress::default();
    tokio::select! {
        biased;
        () = relay(&mut *client, &mut *upstream.stream, end_of_input, &progress) => {}
        () = replies_end(context, primary, &progress) => {}
    }
    context.source_ports.recycle(upstream);
    close_after_replies(&mut *client).await;
    Ok(())
}

fn is_primary(group: &GroupSnapshot) -> bool {
    group.primary().is_some_and(|primary| primary.id == group.status.me)
}

/// Returns once this node is no longer known to be the primary, or no longer heard.
async fn primary_changes(group: &mut watch::Receiver<Arc<GroupSnapshot>>, primary: NodeId) {
    // The sender lives as long as the thread.
    let _ = group
        .wait_for(|group| {
            group.has_lost_primary || group.primary().is_none_or(|now| now.id != primary)
        })
        .await;
}

/// Returns once no further reply can be expected from this node. The time for which the client does
/// not read only counts towards the limit that a direct client has too.
async fn replies_end(context: &DiscoveryContext, primary: NodeId, progress: &ReplyProgress) {
    let mut group = context.group.subscribe();
    primary_changes(&mut group, primary).await;
    let (changed_at, mut active_at, mut count) = (Instant::now(), Instant::now(), 0);
    while changed_at.elapsed() < DELIVERY_TIMEOUT {
        let is_idle = progress.is_idle_since(&mut count);
        let is_replaced_and_up = {
            let group = group.borrow();
            group.status.members.iter().any(|node| node.id == primary && node.is_up)
                && group.primary().is_some_and(|now| now.id != primary)
        };
        if !is_idle {
            active_at = Instant::now();
        } else if !is_replaced_and_up || active_at.elapsed() >= LAST_REPLIES_TIMEOUT {
            return;
        }
        sleep(PROGRESS_INTERVAL).await;
    }
}

/// Connects to the primary, and retries during a failover. Fails with the error reply if the
/// primary refuses the client for good.
async fn connect_to_primary(
    context: &DiscoveryContext,
    group: &mut watch::Receiver<Arc<GroupSnapshot>>,
    client: ForwardedClient,
) -> Result<Upstream, String> {
    let mut was_delayed = false;
    loop {
        group.mark_unchanged();
        let snapshot = context.group.snapshot();
        if let Some(primary) = snapshot.primary() {
            let attempt = async {
                if is_primary(&snapshot) {
                    return Ok(connect_to_core(context, client.clone())?);
                }
                let (bus, port) = (&context.cluster.bus, context.source_ports.take());
                bus.forward_client(&primary.addresses, client.clone(), port).await
            };
            let result = tokio::select! {
                result = attempt => result,
                () = primary_changes(group, primary.id) => Err(ForwardingError::NotPrimary),
            };
            match result {
                Ok(stream) => return Ok(Upstream { primary: primary.id, stream, was_delayed }),
                Err(ForwardingError::Rejected(line)) => return Err(line),
                Err(error) => {
                    let remote = client.remote;
                    tracing::debug!(%remote, %error, "The primary is not reachable");
                }
            }
        }
        was_delayed = true;
        tokio::select! {
            _ = group.changed() => {}
            () = sleep(RETRY_DELAY) => {}
        }
    }
}

/// Connects to a core for a client that was waiting when this node became the primary. Its socket
/// cannot be passed on, because TLS may already have buffered its requests.
fn connect_to_core(
    context: &DiscoveryContext,
    ForwardedClient { remote, local, names }: ForwardedClient,
) -> io::Result<Box<dyn BusSocket>> {
    let (own_end, core_end) = UnixStream::pair()?;
    own_end.set_nonblocking(true)?;
    let peer = PeerAddr::Tcp { remote, local };
    let connection = LoopbackConnection::new(core_end.into(), peer, AdoptedTls::None);
    context.loopback.adopt_client(LoopbackConnection { names, ..connection })?;
    Ok(Box::new(tokio::net::UnixStream::from_std(own_end)?))
}

/// Whether the client has closed its connection, even if its requests are still unread.
fn has_hung_up(client: &dyn BusSocket) -> bool {
    let socket = client.descriptor();
    let mut polled = [PollFd::new(&socket, PollFlags::RDHUP)];
    poll(&mut polled, Some(&Timespec::default())).is_ok_and(|ready| ready > 0)
}
