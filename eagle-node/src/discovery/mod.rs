//! The ports at which applications find the primary of a *failover group*: a primary and its
//! replicas that look like standalone servers.
//!
//! ```text
//!   Sentinel client ─▶ sentinel-port ─▶ "the primary of main is at b:6379"
//!   plain client ────▶ primary-port ─┬▶ on the primary: a core takes over the socket
//!                                    └▶ elsewhere: forwarded to the primary's cluster port
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | `group` | the group's state as clients may see it, and its changes |
//! | `listeners` | the listening sockets, which follow `bind` |
//! | `accepted` | what both ports apply to a new client: `maxclients`, TLS and protected mode |
//! | `primary_port` | hands a client to a core, or forwards it |
//! | `relay` | copies a forwarded client's bytes, and decides when its requests are dropped |
//! | `sentinel` | Sentinel's client protocol |
//!
//! One thread serves both ports, with tokio. It is not the cluster thread, so that no client can
//! delay Raft. A *core* is a thread that serves one shard and its own clients.

mod accepted;
mod group;
mod listeners;
mod primary_port;
mod relay;
mod sentinel;

use std::{
    sync::{Arc, atomic::AtomicBool},
    thread::JoinHandle,
};

use tokio::sync::{oneshot, watch};

use self::{group::GroupTracker, listeners::DiscoveryListeners, primary_port::SourcePorts};
use crate::{
    client::LoopbackListeners,
    cluster::driver::ClusterHandle,
    os::{start_error::StartError, threads::spawn_named},
    runtime::handles::NodeHandles,
};

/// The handle of the thread. Dropping it closes the ports and their connections.
#[derive(Debug)]
pub(crate) struct DiscoveryServer {
    /// Dropping this stops the thread.
    stop: Option<oneshot::Sender<()>>,
    thread: Option<JoinHandle<()>>,
    is_stopping: watch::Sender<bool>,
}

/// What the tasks of the thread share.
struct DiscoveryContext {
    node: NodeHandles,
    /// Passes sockets to the cores.
    loopback: Arc<LoopbackListeners>,
    cluster: Arc<ClusterHandle>,
    group: GroupTracker,
    source_ports: SourcePorts,
    /// A `SENTINEL FAILOVER` of this node is in progress.
    is_failing_over: AtomicBool,
    /// The node shuts down. Each forwarded connection has a receiver.
    is_stopping: watch::Sender<bool>,
}

impl DiscoveryServer {
    /// Listens on `sentinel-port` and `primary-port`, if either is set, and starts serving.
    ///
    /// # Errors
    /// A port cannot be bound.
    pub(crate) fn start(
        node: &NodeHandles,
        loopback: &Arc<LoopbackListeners>,
        cluster: Option<&Arc<ClusterHandle>>,
    ) -> Result<Option<Self>, StartError> {
        let (_, config) = node.shared.config();
        let has_port = config.cluster.sentinel_port > 0 || config.cluster.primary_port > 0;
        let Some(cluster) = cluster.filter(|_| has_port) else { return Ok(None) };
        let listeners = DiscoveryListeners::bind(&config)?;
        let is_stopping = watch::Sender::new(false);
        let context = Arc::new(DiscoveryContext {
            node: node.clone(),
            loopback: Arc::clone(loopback),
            cluster: Arc::clone(cluster),
            group: GroupTracker::new(&node.shared),
            source_ports: SourcePorts::default(),
            is_failing_over: AtomicBool::new(false),
            is_stopping: is_stopping.clone(),
        });
        let system = |error| StartError::System { operation: "start the discovery thread", error };
        let runtime =
            tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(system)?;
        let (stop, stopped) = oneshot::channel();
        let serve = move || {
            runtime.block_on(async {
                tokio::select! {
                    () = context.group.publish_changes() => {}
                    () = listeners.serve(&context) => {}
                    _ = stopped => {}
                }
            });
            // A DNS lookup or a failover may still be waiting.
            runtime.shutdown_background();
        };
        let thread = spawn_named("discovery", serve).map_err(system)?;
        Ok(Some(Self { stop: Some(stop), thread: Some(thread), is_stopping }))
    }

    /// Accepts no more clients, and forwards no more requests.
    pub(crate) fn stop_forwarding(&self) {
        self.is_stopping.send_replace(true);
    }

    /// Whether a forwarded client may still get a reply.
    pub(crate) fn is_forwarding(&self) -> bool {
        self.is_stopping.receiver_count() > 0
    }
}

impl Drop for DiscoveryServer {
    fn drop(&mut self) {
        drop(self.stop.take());
        if let Some(thread) = self.thread.take() {
            // It only panics on a bug, and has then already reported it.
            let _ = thread.join();
        }
    }
}
