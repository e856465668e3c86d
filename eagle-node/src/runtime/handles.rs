//! The handles that a node's threads share.

use std::sync::Arc;

use crate::{
    datadir::snapshot,
    os::{clock::Clock, listen_addresses::Listening},
    replication::primary,
    shared::{Shared, published::Published, shutdown::Ending},
};

/// The handles that the main thread gives each thread. They are bundled, so that a new one need not
/// be passed through every function.
#[derive(Clone, Debug)]
pub(crate) struct Handles {
    /// Configuration, counters, and the state of the node.
    pub(crate) shared: Arc<Shared>,
    /// The node's listeners.
    pub(crate) listening: Arc<Published<Arc<Listening>>>,
    pub(crate) clock: Clock,
    /// The number of cores.
    pub(crate) cores: u16,
    /// Coordinates the cores' shutdown.
    pub(crate) ending: Arc<Ending>,
    /// Receives the cores' parts of snapshots.
    pub(crate) snapshots: snapshot::Sink,
    /// Receives the cores' writes, and new replicas.
    pub(crate) replicas: primary::Sink,
}
