//! Relays the primary's stream to the thread that serves this node's own replicas
//! ([`crate::replication::primary`]). That thread keeps a backlog with the same offsets, so others
//! can partially resync once this node is their primary.

use std::{
    fs::File,
    sync::{
        Arc,
        mpsc::{self, Sender},
    },
};

/// A position in a replication stream. The data is the same at every offset from `last_write` to
/// `end`, because only PINGs and Pub/Sub messages lie between them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ReplPosition {
    /// The replication ID.
    pub id: Arc<str>,
    /// The offset after the last write.
    pub last_write: u64,
    /// The applied offset.
    pub end: u64,
    /// The database selected at the end.
    pub db: u64,
}

/// A chunk of the stream, with complete commands and transactions only.
#[derive(Clone, Debug)]
pub struct StreamChunk {
    /// The offset at which it starts.
    pub start_offset: u64,
    /// The raw stream.
    pub bytes: Vec<u8>,
    /// The position after it.
    pub position: ReplPosition,
}

/// A message to the replication thread.
#[derive(Debug)]
pub enum BacklogMessage {
    /// This chunk is being applied here.
    Chunk(StreamChunk),
    /// The data that was recovered after a crash is at this position.
    Recovered(ReplPosition),
    /// The data no longer matches the stream.
    Invalidate,
    /// This node replicates another server from now on, and clients have written nothing since.
    /// Responds with the data's position, if it is known.
    BecomeReplica(Sender<Option<ReplPosition>>),
    /// The old primary's stream has ended, and this node's clients are about to write. Responds
    /// when the cores should start propagating writes.
    BecomePrimary(Sender<()>),
    /// Responds with the offset after everything that the cores have propagated so far.
    EndOffset(Sender<u64>),
    /// Responds with the addresses of the replicas that have acknowledged all writes so far.
    SyncedReplicas(Sender<Vec<(String, u16)>>),
    /// Asks the replicas to acknowledge their offsets now.
    RequestAcks,
    /// Responds with the snapshot file that was written for the client with this ID. A slot
    /// migration reads it directly.
    SnapshotFile(u64, Sender<Option<File>>),
}

/// Sends a message to the replication thread.
pub type RelayFn = Arc<dyn Fn(BacklogMessage) + Send + Sync>;

/// Sends a request to the replication thread and waits for the response. `None` if the node is
/// shutting down.
pub(crate) fn query_relay<T>(
    relay: &RelayFn,
    make_request: impl FnOnce(Sender<T>) -> BacklogMessage,
) -> Option<T> {
    let (sender, receiver) = mpsc::channel();
    relay(make_request(sender));
    receiver.recv().ok()
}
