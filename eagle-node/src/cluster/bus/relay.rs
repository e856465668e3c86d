//! The relay carries what clients publish: to all other nodes, and from them to a core of this one.
//! What other nodes ask about searches takes the same way.
//!
//! It has links of its own. So a flood of messages delays no message of the Raft group, and a node
//! of an older release goes on hearing those.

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

/// How long a question waits until this node knows the topology of the one that asks.
const KNOWN_MAX: Duration = Duration::from_secs(5);
/// Pause between two looks at the topology.
const LOOK_AGAIN: Duration = Duration::from_millis(2);

/// Sends what cores hand out to all other nodes, for ever.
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
            // Open connections began with the name that the node had then.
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

/// Where the other nodes are.
fn places(view: &View) -> Vec<NodeAddress> {
    view.topology.nodes().filter(|node| node.id != view.me).map(place_of_node).collect()
}

/// Where messages of other nodes come in.
#[derive(Clone, Debug)]
pub(crate) struct Inlet {
    pub(crate) doors: Arc<Doors>,
    pub(crate) shared: Arc<Shared>,
}

/// The way of one other node to a core of this one.
#[derive(Debug)]
pub(crate) struct Way {
    inlet: Inlet,
    /// A connection on which the core does not reply.
    core: Option<UnixStream>,
    /// A connection for questions about searches.
    asked: Option<UnixStream>,
}

impl Inlet {
    pub(crate) fn way(&self) -> Way {
        Way { inlet: self.clone(), core: None, asked: None }
    }
}

impl Way {
    /// Lets a core do what clients of another node publish. If it has enough to do, this waits, and
    /// the other node with it.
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
            // The node ends.
            self.core = None;
        }
    }

    /// Lets a core answer what another node asks about a search, as soon as this node knows the
    /// topology that the other one knows.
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

    /// The reply of a core.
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
