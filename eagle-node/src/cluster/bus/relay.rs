//! Relays Pub/Sub messages to all other nodes, and from them to a local core. Search requests from
//! other nodes take the same path.
//!
//! The relay has its own links, so a flood of published messages delays no Raft message, and an
//! older release, which closes a link on a frame of unknown kind, keeps receiving Raft messages.
//! `LoopbackListeners` opens in-process client connections to this node's own cores.

use std::{
    collections::BTreeMap,
    io,
    iter::{from_fn, once},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use eagle_resp::{encode, value::frame_len};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    sync::mpsc::UnboundedReceiver,
    time::{Instant, sleep},
};

use super::{connection::BusOptions, frame::BusFrame, message_link::MessageLink};
use crate::{
    client::LoopbackListeners,
    cluster::{NodeAddress, driver::bus_address_of},
    shared::{
        SharedState,
        cluster::{
            ClusterView,
            broadcast::{BroadcastBatch, BroadcastOrder},
        },
    },
    topology::NodeId,
};

/// How long a request waits for this node to learn the requester's version of the topology (the
/// cluster's nodes, slots and roles, replicated by Raft).
const TOPOLOGY_TIMEOUT: Duration = Duration::from_secs(5);
/// The interval between checks of the topology.
const TOPOLOGY_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// Sends the cores' published messages to all other nodes. An empty batch says that the cores have
/// exited. It then returns once the links have written the rest.
pub(crate) async fn broadcast_published(
    mut published: UnboundedReceiver<BroadcastBatch>,
    bus: BusOptions,
    shared: Arc<SharedState>,
) {
    let (mut version, mut me, mut others) = (u64::MAX, None, Vec::new());
    let (mut links, mut order, mut is_ending) = (BTreeMap::new(), BroadcastOrder::default(), false);
    loop {
        let Some(commands) = order.take_due() else {
            if is_ending && !order.skip_gap() {
                break;
            } else if !is_ending {
                shared.cluster.traffic.set_blocked(order.bytes_len());
                let Some(first) = published.recv().await else { break };
                for batch in once(first).chain(from_fn(|| published.try_recv().ok())) {
                    is_ending |= batch.is_empty();
                    order.add(batch);
                }
            }
            continue;
        };
        shared.cluster.traffic.set_blocked(0);
        let bytes = commands.len() as u64;
        if version != shared.cluster.version() {
            version = shared.cluster.version();
            let view = shared.cluster.view();
            others = view.as_deref().map(peer_addresses).unwrap_or_default();
            // Open connections were authenticated with the node's previous ID.
            let node_id = view.map(|view| view.me);
            let is_same_node = std::mem::replace(&mut me, node_id) == node_id;
            others.sort_unstable();
            links.retain(|address, _| is_same_node && others.binary_search(address).is_ok());
        }
        // The cluster ID is 0: the receiver checks the sender's node ID instead.
        let frame = Bytes::from(BusFrame::Publish(commands).encode(0));
        for address in &others {
            if !links.contains_key(address) {
                links.insert(address.clone(), MessageLink::open(address, &bus, &shared));
            }
            links.get_mut(address).expect("it is open").send(frame.clone()).await;
        }
        // Frees the space that the core reserved in the bounded queue.
        shared.cluster.traffic.unqueue(bytes);
    }
    while !links.values().all(MessageLink::is_flushed) {
        sleep(TOPOLOGY_POLL_INTERVAL).await;
    }
}

/// The addresses of the other nodes.
fn peer_addresses(view: &ClusterView) -> Vec<NodeAddress> {
    let others = view.topology.nodes().filter(|node| node.id != view.me);
    others.map(bus_address_of).filter(|it| !it.host.is_empty() && it.port != 0).collect()
}

/// The entry point for messages from other nodes.
#[derive(Clone, Debug)]
pub(crate) struct InboundRelay {
    pub(crate) loopback: Arc<LoopbackListeners>,
    pub(crate) shared: Arc<SharedState>,
}

/// The loopback connections that carry one other node's messages to a local core.
#[derive(Debug)]
pub(crate) struct CoreLink {
    inbound: InboundRelay,
    /// A connection on which the core does not reply.
    publish_stream: Option<UnixStream>,
    /// A connection for search requests.
    search_stream: Option<UnixStream>,
}

impl InboundRelay {
    pub(crate) fn new_core_link(&self) -> CoreLink {
        CoreLink { inbound: self.clone(), publish_stream: None, search_stream: None }
    }
}

impl CoreLink {
    /// Handles another node's frame for subscribers. If the core is busy this waits, and so does
    /// the other node.
    pub(crate) async fn relay(&mut self, from: NodeId, frame: BusFrame) {
        match frame {
            BusFrame::Publish(commands) => self.publish(from, &commands).await,
            BusFrame::MessagesLost { age_s } => self.close_subscribers(from, age_s).await,
            other => unreachable!("a {} frame is not for subscribers", other.kind().name()),
        }
    }

    async fn publish(&mut self, from: NodeId, commands: &[u8]) {
        let shared = &self.inbound.shared;
        let is_member =
            shared.cluster.view().is_some_and(|view| view.topology.node(from).is_some());
        // Any core can publish to the others, so this picks one that has subscribers.
        let (_, listening) = shared.subscribers.cores();
        let Some(core) = listening.first().filter(|_| is_member) else { return };
        if self.publish_stream.is_none() {
            self.publish_stream = self.connect_without_replies(core.index()).await.ok();
        }
        if let Some(stream) = &mut self.publish_stream
            && stream.write_all(commands).await.is_err()
        {
            // The node is shutting down.
            self.publish_stream = None;
        }
    }

    /// Closes the subscribers that were connected so many seconds ago, when another node published
    /// a message that is lost. Its later messages follow that.
    async fn close_subscribers(&mut self, from: NodeId, age_s: u64) {
        let seconds = age_s.to_string();
        let args = ["CLIENT", "KILL", "TYPE", "pubsub", "MAXAGE", &seconds].map(str::as_bytes);
        // `MAXAGE` must not be 0.
        self.publish(from, &encode(&args[..if age_s == 0 { 4 } else { 6 }])).await;
    }

    /// Lets a core answer another node's search request, once this node knows the same topology
    /// version.
    pub(crate) async fn search(&mut self, from: NodeId, topology: u64, request: &[u8]) -> Vec<u8> {
        let deadline = Instant::now() + TOPOLOGY_TIMEOUT;
        let view = loop {
            let view = self.inbound.shared.cluster.view();
            if let Some(view) = view.filter(|view| view.topology.version() >= topology) {
                break view;
            }
            if Instant::now() > deadline {
                return b"-ERR The node does not know what the cluster has decided\r\n".to_vec();
            }
            sleep(TOPOLOGY_POLL_INTERVAL).await;
        };
        if view.topology.node(from).is_none() {
            return b"-ERR The node is none of this cluster\r\n".to_vec();
        }
        if request.is_empty() {
            return b"+OK\r\n".to_vec();
        }
        match self.call_core(request).await {
            Ok(reply) => reply,
            Err(error) => {
                self.search_stream = None;
                format!("-ERR {error}\r\n").into_bytes()
            }
        }
    }

    /// Sends a request to a core and returns its reply.
    async fn call_core(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
        if self.search_stream.is_none() {
            self.search_stream = Some(self.connect(0)?);
        }
        let Some(stream) = &mut self.search_stream else { return Ok(Vec::new()) };
        stream.write_all(request).await?;
        let mut reply = Vec::new();
        loop {
            if stream.read_buf(&mut reply).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            match frame_len(&reply) {
                Ok(Some(_)) => return Ok(reply),
                Ok(None) => {}
                Err(_) => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }

    fn connect(&self, core: usize) -> io::Result<UnixStream> {
        let stream = self.inbound.loopback.connect(core)?;
        stream.set_nonblocking(true)?;
        UnixStream::from_std(stream)
    }

    async fn connect_without_replies(&self, core: usize) -> io::Result<UnixStream> {
        let mut stream = self.connect(core)?;
        stream.write_all(b"CLIENT REPLY OFF\r\n").await?;
        Ok(stream)
    }
}
