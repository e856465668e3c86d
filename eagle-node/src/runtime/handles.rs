//! What the threads of a node share.

use std::sync::Arc;

use crate::{
    datadir::snapshot,
    os::{clock::Clock, listen_addresses::Listening},
    replication::primary,
    shared::{Shared, published::Published, shutdown::Ending},
};

/// What the main thread gives each thread that it starts: one value, so that a new handle need not
/// be passed on by all.
#[derive(Clone, Debug)]
pub(crate) struct Handles {
    /// Configuration, counters, and the state of the node.
    pub(crate) shared: Arc<Shared>,
    /// Where the node listens.
    pub(crate) listening: Arc<Published<Arc<Listening>>>,
    pub(crate) clock: Clock,
    /// How many cores there are.
    pub(crate) cores: u16,
    /// How the cores end.
    pub(crate) ending: Arc<Ending>,
    /// Where cores send their parts of snapshots.
    pub(crate) snapshots: snapshot::Sink,
    /// Where cores send what they change, and replicas that join.
    pub(crate) replicas: primary::Sink,
}
