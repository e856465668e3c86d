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
    connection::{BusOptions, Wire, read_frame, write_frame},
    frame::Frame,
    relay::Inlet,
};
use crate::{
    cluster::{NodeAddress, driver::place_of_node},
    core::jobs::NodeQuestions,
    topology::NodeId,
};

/// Maximum number of idle connections kept per node.
const KEPT_MAX: usize = 16;

/// Called when all nodes have responded, or with the error of one that has not.
pub(crate) type TellFound = Box<dyn FnOnce(Result<i64, String>) + Send>;

/// The requests of one search, and its callback.
pub(crate) struct Asking {
    pub(crate) questions: NodeQuestions,
    pub(crate) tell: TellFound,
}

/// Sends search requests to other nodes.
#[derive(Clone)]
pub(crate) struct Asker {
    terms: BusOptions,
    /// The path to this node's own cores.
    inlet: Inlet,
    idle: Arc<Mutex<BTreeMap<NodeAddress, Vec<Wire>>>>,
}

impl Asker {
    pub(crate) fn new(terms: BusOptions, inlet: Inlet) -> Self {
        Self { terms, inlet, idle: Arc::default() }
    }

    /// Serves searches forever.
    pub(crate) async fn serve(self, mut asked: UnboundedReceiver<Asking>) {
        while let Some(asking) = asked.recv().await {
            tokio::spawn(self.clone().ask_all(asking));
        }
    }

    async fn ask_all(self, Asking { questions, tell }: Asking) {
        let NodeQuestions { questions, topology, ms_max, answers } = questions;
        let most = Duration::from_millis(ms_max);
        let ask = |(node, args): &(NodeId, eagle_resp::OwnedArgs)| {
            let words: Vec<&[u8]> = args.as_args().iter().collect();
            let request = if words.is_empty() { Vec::new() } else { encode(&words) };
            tokio::spawn(self.clone().ask(*node, (topology, request), most))
        };
        let asked: Vec<_> = questions.iter().map(ask).collect();
        let (mut found, mut result) = (Vec::new(), Ok(0));
        for answer in asked {
            match answer.await.unwrap_or_else(|error| Err(format!("ERR {error}"))) {
                Ok(answer) => found.push(answer),
                Err(why) => result = result.and(Err(why)),
            }
        }
        // The job receives the responses through its own cell.
        let _ = answers.set(found);
        tell(result);
    }

    async fn ask(
        self,
        node: NodeId,
        (topology, request): (u64, Vec<u8>),
        most: Duration,
    ) -> Result<Vec<u8>, String> {
        let view = self.inlet.shared.cluster.view();
        if view.as_ref().is_some_and(|view| view.me == node) {
            return Ok(self.inlet.way().search(node, topology, &request).await);
        }
        let place = view.as_ref().and_then(|view| view.topology.node(node)).map(place_of_node);
        let Some(place) = place else { return Err(format!("ERR Node {node} has left")) };
        let silent = |why: &str| format!("ERR Node {place} did not answer the search: {why}");
        let frame = Frame::Search { topology, request }.encode(0);
        match timeout(most, self.exchange(&place, &frame)).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) => Err(silent(&error.to_string())),
            Err(_) => Err(silent("no answer in time")),
        }
    }

    /// Sends a request and waits for the response.
    async fn exchange(&self, place: &NodeAddress, frame: &[u8]) -> io::Result<Vec<u8>> {
        // The other node may have closed a pooled connection.
        while let Some(mut wire) = self.take(place) {
            if let Ok(answer) = self.exchange_on(&mut wire, frame).await {
                self.keep(place, wire);
                return Ok(answer);
            }
        }
        let mut wire = self.terms.connect(place).await?;
        let answer = self.exchange_on(&mut wire, frame).await?;
        self.keep(place, wire);
        Ok(answer)
    }

    async fn exchange_on(&self, wire: &mut Wire, frame: &[u8]) -> io::Result<Vec<u8>> {
        write_frame(&mut wire.socket, frame, &self.terms.traffic).await?;
        match read_frame(&mut wire.socket, &self.terms.traffic).await? {
            (_, Frame::Found(answer)) => Ok(answer),
            _ => Err(io::Error::other("it answers with something else")),
        }
    }

    fn take(&self, place: &NodeAddress) -> Option<Wire> {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        idle.get_mut(place)?.pop()
    }

    fn keep(&self, place: &NodeAddress, wire: Wire) {
        let mut idle = self.idle.lock().unwrap_or_else(PoisonError::into_inner);
        let kept = idle.entry(place.clone()).or_default();
        if kept.len() < KEPT_MAX {
            kept.push(wire);
        }
    }
}
