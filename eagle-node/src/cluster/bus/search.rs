//! Sends search requests to the shards of other nodes. Each goes to a node's cluster port, on a
//! pooled connection.
//!
//! ```text
//!   a core ─▶ job ─▶ all nodes in parallel ─▶ all have responded ─▶ the core
//! ```
//!
//! The search fails if a node does not respond in time, because results without its documents would
//! be wrong.

use std::{
    collections::BTreeMap,
    io,
    sync::{Arc, Mutex, PoisonError},
    time::Duration,
};

use eagle_resp::encode;
use tokio::{sync::mpsc::UnboundedReceiver, time::timeout};

use super::{
    connection::{BusConnection, BusOptions, read_frame, write_frame},
    frame::BusFrame,
    relay::InboundRelay,
};
use crate::{
    cluster::{NodeAddress, driver::bus_address_of},
    core::jobs::NodeRequests,
    topology::NodeId,
};

/// Maximum number of idle connections kept per node.
const IDLE_CONNECTIONS_MAX: usize = 16;

/// Why a node has not responded to a search. The text is the error reply for the client.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NodeQueryError {
    #[error("ERR Node {0} has left")]
    NodeLeft(NodeId),
    #[error("ERR Node {address} did not answer the search: {error}")]
    Io { address: NodeAddress, error: io::Error },
    #[error("ERR Node {address} did not answer the search: no answer in time")]
    Timeout { address: NodeAddress },
    /// The task that sends the request was cancelled.
    #[error("ERR {0}")]
    Task(tokio::task::JoinError),
    #[error("ERR The node ends")]
    ShuttingDown,
}

/// Called when all nodes have responded, or with the error of one that has not.
pub(crate) type SearchCallback = Box<dyn FnOnce(Result<(), NodeQueryError>) + Send>;

/// The requests of one search, and its callback. A node answers once it knows their version of the
/// cluster's topology, so that all nodes have the same index definitions. An empty request only
/// waits for that.
pub(crate) struct PendingSearch {
    pub(crate) requests: NodeRequests,
    pub(crate) on_result: SearchCallback,
}

/// Sends search requests to other nodes.
#[derive(Clone)]
pub(crate) struct SearchClient {
    bus: BusOptions,
    /// The path to this node's own cores.
    inbound: InboundRelay,
    idle: Arc<Mutex<BTreeMap<NodeAddress, Vec<BusConnection>>>>,
}

impl SearchClient {
    pub(crate) fn new(bus: BusOptions, inbound: InboundRelay) -> Self {
        Self { bus, inbound, idle: Arc::default() }
    }

    /// Serves searches forever.
    pub(crate) async fn serve(self, mut searches: UnboundedReceiver<PendingSearch>) {
        while let Some(search) = searches.recv().await {
            tokio::spawn(self.clone().query_all_nodes(search));
        }
    }

    async fn query_all_nodes(self, PendingSearch { requests, on_result }: PendingSearch) {
        let NodeRequests { requests, topology_version, timeout_ms, replies: responses } = requests;
        let time_limit = Duration::from_millis(timeout_ms);
        let spawn_query = |(node, args): &(NodeId, eagle_resp::OwnedArgs)| {
            let argv: Vec<&[u8]> = args.as_args().iter().collect();
            let request = if argv.is_empty() { Vec::new() } else { encode(&argv) };
            tokio::spawn(self.clone().query_node(*node, (topology_version, request), time_limit))
        };
        let tasks: Vec<_> = requests.iter().map(spawn_query).collect();
        let (mut collected, mut result) = (Vec::new(), Ok(()));
        for response in tasks {
            match response.await.unwrap_or_else(|error| Err(NodeQueryError::Task(error))) {
                Ok(response) => collected.push(response),
                Err(reason) => result = result.and(Err(reason)),
            }
        }
        // The waiting search job reads the responses from this shared cell.
        let _ = responses.set(collected);
        on_result(result);
    }

    async fn query_node(
        self,
        node: NodeId,
        (topology, request): (u64, Vec<u8>),
        time_limit: Duration,
    ) -> Result<Vec<u8>, NodeQueryError> {
        let view = self.inbound.shared.cluster.view();
        if view.as_ref().is_some_and(|view| view.me == node) {
            return Ok(self.inbound.new_core_link().search(node, topology, &request).await);
        }
        let address = view.as_ref().and_then(|view| view.topology.node(node)).map(bus_address_of);
        let Some(address) = address else { return Err(NodeQueryError::NodeLeft(node)) };
        // The cluster ID is 0: the receiver checks the sender's node ID instead.
        let frame = BusFrame::Search { topology, request }.encode(0);
        match timeout(time_limit, self.exchange(&address, &frame)).await {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(NodeQueryError::Io { address, error }),
            Err(_) => Err(NodeQueryError::Timeout { address }),
        }
    }

    /// Sends a request and waits for the response.
    async fn exchange(&self, address: &NodeAddress, frame: &[u8]) -> io::Result<Vec<u8>> {
        // The other node may have closed a pooled connection.
        while let Some(mut connection) = self.take_idle(address) {
            if let Ok(response) = self.exchange_on(&mut connection, frame).await {
                self.return_idle(address, connection);
                return Ok(response);
            }
        }
        let mut connection = self.bus.connect(address).await?;
        let response = self.exchange_on(&mut connection, frame).await?;
        self.return_idle(address, connection);
        Ok(response)
    }

    async fn exchange_on(
        &self,
        connection: &mut BusConnection,
        frame: &[u8],
    ) -> io::Result<Vec<u8>> {
        write_frame(&mut connection.socket, frame, &self.bus.traffic).await?;
        match read_frame(&mut connection.socket, &self.bus.traffic).await? {
            (_, BusFrame::SearchReply(response)) => Ok(response),
            _ => Err(io::Error::other("it answers with something else")),
        }
    }

    fn take_idle(&self, address: &NodeAddress) -> Option<BusConnection> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        idle.get_mut(address)?.pop()
    }

    fn return_idle(&self, address: &NodeAddress, connection: BusConnection) {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let pool = idle.entry(address.clone()).or_default();
        if pool.len() < IDLE_CONNECTIONS_MAX {
            pool.push(connection);
        }
    }
}
