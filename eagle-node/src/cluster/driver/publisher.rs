//! The `publisher` thread of a cluster's node, which sends published messages to the other nodes.
//! It outlasts the cluster thread at a shutdown, because clients publish until the cores have
//! exited.

use std::{
    io,
    sync::{Arc, Mutex, PoisonError, mpsc},
    time::Duration,
};

use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use crate::{
    cluster::bus::{connection::BusOptions, relay::broadcast_published},
    os::threads::spawn_named,
    shared::{SharedState, cluster::broadcast::BroadcastBatch},
};

/// How long a shutdown waits for nodes that are slow or unreachable.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(2);

/// Queues published messages for the other nodes. It never blocks.
pub(crate) type PublishSender = UnboundedSender<BroadcastBatch>;

/// A handle to the thread. A failover group has none, since its messages are replicated.
#[derive(Clone, Debug)]
pub(crate) struct MessagePublisher {
    pub(crate) sender: PublishSender,
    /// Disconnects when the thread has ended.
    ended: Arc<Mutex<mpsc::Receiver<()>>>,
}

impl MessagePublisher {
    pub(super) fn start(bus: &BusOptions, shared: &Arc<SharedState>) -> io::Result<Self> {
        let ((sender, published), (running, ended)) = (unbounded_channel(), mpsc::channel());
        if shared.config().1.cluster.is_enabled {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            let relay = broadcast_published(published, bus.clone(), Arc::clone(shared));
            spawn_named("publisher", move || {
                runtime.block_on(relay);
                // A DNS lookup may hang.
                runtime.shutdown_background();
                drop(running);
            })?;
        }
        Ok(Self { sender, ended: Arc::new(Mutex::new(ended)) })
    }

    /// Waits briefly until all messages are sent. The cores must have exited.
    pub(crate) fn finish(&self) {
        let _ = self.sender.send(BroadcastBatch::default());
        let ended = self.ended.lock().unwrap_or_else(PoisonError::into_inner);
        let _ = ended.recv_timeout(FLUSH_TIMEOUT);
    }
}
