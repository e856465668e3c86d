//! Relays Pub/Sub messages to all other nodes, and from them to a local core. Search requests from
//! other nodes take the same path.
//!
//! It has its own links, so a flood of messages delays no Raft message, and a node of an older
//! release keeps receiving those.

use std::{io, sync::Arc, time::Duration};

use bytes::Bytes;
use eagle_resp::value::skip;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    sync::mpsc::UnboundedReceiver,
    time::{Instant, sleep},
};

use super::{frame::Frame, links::Links};
use crate::{
    client::Doors,
    cluster::{NodeAddress, driver::place_of_node},
    shared::{Shared, cluster::View},
    topology::NodeId,
};

/// How long a request waits for this node to learn the requester's topology version.
const KNOWN_MAX: Duration = Duration::from_secs(5);
/// The interval between checks of the topology.
const LOOK_AGAIN: Duration = Duration::from_millis(2);

/// Sends the cores' published messages to all other nodes, forever.
pub(crate) async fn send(
    mut published: UnboundedReceiver<Vec<u8>>,
    mut links: Links,
    shared: Arc<Shared>,
) {
    let (mut version, mut me, mut others) = (u64::MAX, None, Vec::new());
    while let Some(commands) = published.recv().await {
        let bytes = commands.len() as u64;
        if version != shared.cluster.version() {
            version = shared.cluster.version();
            let view = shared.cluster.view();
            others = view.as_deref().map(places).unwrap_or_default();
            // Open connections were authenticated with the node's previous ID.
            let name = view.map(|view| view.me);
            links.keep(if std::mem::replace(&mut me, name) == name { &others } else { &[] });
        }
        let frame = Bytes::from(Frame::Publish(commands).encode(0));
        for place in &others {
            links.send(place, frame.clone());
        }
        shared.cluster.traffic.unqueue(bytes);
    }
}

/// The addresses of the other nodes.
fn places(view: &View) -> Vec<NodeAddress> {
    view.topology.nodes().filter(|node| node.id != view.me).map(place_of_node).collect()
}

/// The entry point for messages from other nodes.
#[derive(Clone, Debug)]
pub(crate) struct Inlet {
    pub(crate) doors: Arc<Doors>,
    pub(crate) shared: Arc<Shared>,
}

/// The loopback connections that carry one other node's messages to a local core.
#[derive(Debug)]
pub(crate) struct Way {
    inlet: Inlet,
    /// A connection on which the core does not reply.
    core: Option<UnixStream>,
    /// A connection for search requests.
    asked: Option<UnixStream>,
}

impl Inlet {
    pub(crate) fn way(&self) -> Way {
        Way { inlet: self.clone(), core: None, asked: None }
    }
}

impl Way {
    /// Passes another node's published messages to a core. If the core is busy this waits, and so
    /// does the other node.
    pub(crate) async fn pass(&mut self, from: NodeId, commands: &[u8]) {
        let shared = &self.inlet.shared;
        let is_member =
            shared.cluster.view().is_some_and(|view| view.topology.node(from).is_some());
        let (_, listening) = shared.listeners.cores();
        let Some(core) = listening.first().filter(|_| is_member) else { return };
        if self.core.is_none() {
            self.core = self.enter_muted(core.index()).await.ok();
        }
        if let Some(stream) = &mut self.core
            && stream.write_all(commands).await.is_err()
        {
            // The node is shutting down.
            self.core = None;
        }
    }

    /// Lets a core answer another node's search request, once this node knows the same topology
    /// version.
    pub(crate) async fn search(&mut self, from: NodeId, topology: u64, request: &[u8]) -> Vec<u8> {
        let until = Instant::now() + KNOWN_MAX;
        let view = loop {
            let view = self.inlet.shared.cluster.view();
            if let Some(view) = view.filter(|view| view.topology.version() >= topology) {
                break view;
            }
            if Instant::now() > until {
                return b"-ERR The node does not know what the cluster has decided\r\n".to_vec();
            }
            sleep(LOOK_AGAIN).await;
        };
        if view.topology.node(from).is_none() {
            return b"-ERR The node is none of this cluster\r\n".to_vec();
        }
        if request.is_empty() {
            return b"+OK\r\n".to_vec();
        }
        match self.answer(request).await {
            Ok(answer) => answer,
            Err(error) => {
                self.asked = None;
                format!("-ERR {error}\r\n").into_bytes()
            }
        }
    }

    /// Sends a request to a core and returns its reply.
    async fn answer(&mut self, request: &[u8]) -> io::Result<Vec<u8>> {
        if self.asked.is_none() {
            self.asked = Some(self.enter(0)?);
        }
        let Some(stream) = &mut self.asked else { return Ok(Vec::new()) };
        stream.write_all(request).await?;
        let mut answer = Vec::new();
        loop {
            if stream.read_buf(&mut answer).await? == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            match skip(&answer) {
                Ok(Some(_)) => return Ok(answer),
                Ok(None) => {}
                Err(_) => return Err(io::ErrorKind::InvalidData.into()),
            }
        }
    }

    fn enter(&self, core: usize) -> io::Result<UnixStream> {
        let stream = self.inlet.doors.enter(core)?;
        stream.set_nonblocking(true)?;
        UnixStream::from_std(stream)
    }

    async fn enter_muted(&self, core: usize) -> io::Result<UnixStream> {
        let mut stream = self.enter(core)?;
        stream.write_all(b"CLIENT REPLY OFF\r\n").await?;
        Ok(stream)
    }
}
