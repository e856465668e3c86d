//! The handles that a node's threads share.

use std::sync::Arc;

use super::ring::IoBackend;
use crate::{
    datadir::snapshot,
    os::{clock::NodeClock, listen_addresses::ListenerSet},
    replication::primary,
    shared::{SharedState, published::RcuCell, shutdown::ShutdownState},
};

/// The handles that the main thread gives each thread. They are bundled, so that a new one need not
/// be passed through every function.
#[derive(Clone, Debug)]
pub(crate) struct NodeHandles {
    /// Configuration, counters, and the state of the node.
    pub(crate) shared: Arc<SharedState>,
    /// The node's listeners.
    pub(crate) listeners: Arc<RcuCell<Arc<ListenerSet>>>,
    pub(crate) clock: NodeClock,
    /// The number of cores.
    pub(crate) cores: u16,
    /// How the cores perform their I/O.
    pub(crate) io_backend: IoBackend,
    /// Coordinates the cores' shutdown.
    pub(crate) shutdown: Arc<ShutdownState>,
    /// Receives the cores' parts of snapshots.
    pub(crate) snapshots: snapshot::SnapshotSender,
    /// Receives the cores' writes, and new replicas.
    pub(crate) replicas: primary::ReplSender,
}
