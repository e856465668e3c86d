//! The relay hands the stream of the followed server to the thread that serves this node's own
//! replicas ([`crate::replication::primary`]). It keeps the end of the stream, at the same places.
//! So others can continue from this node when it is their primary.

use std::{
    fs::File,
    sync::{
        Arc,
        mpsc::{self, Sender},
    },
};

/// The place of some data in its history. The data is the same at each place from `changed` to
/// `end`: between them are only signs of life, and messages of clients to others.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Place {
    /// The name of the history.
    pub id: Arc<str>,
    /// Bytes of the stream behind the last change.
    pub changed: u64,
    /// Bytes of the stream that took effect.
    pub end: u64,
    /// The database that is selected at the end.
    pub db: u64,
}

/// A piece of the stream: whole commands, and whole transactions.
#[derive(Clone, Debug)]
pub struct StreamPiece {
    /// Where it begins.
    pub at: u64,
    /// The stream itself.
    pub bytes: Vec<u8>,
    /// The place of the data behind it.
    pub place: Place,
}

/// What the other thread is told.
#[derive(Debug)]
pub enum Relayed {
    /// All of this takes effect here.
    Piece(StreamPiece),
    /// The data is no longer what the stream says.
    Forget,
    /// This node follows another server from now on, and clients have changed nothing since. Is
    /// answered with the place in the history that the data has, if that is known.
    Follow(Sender<Option<Place>>),
    /// The followed server says nothing more, and clients of this node are about to write. Is
    /// answered when the cores are to tell what they change.
    Lead(Sender<()>),
    /// Is answered with the place behind all that the cores have told so far.
    End(Sender<u64>),
    /// Is answered with the addresses of the replicas that have acknowledged all writes so far.
    SyncedReplicas(Sender<Vec<(String, u16)>>),
    /// Replicas are to acknowledge their offsets now.
    RequestAcks,
    /// Is answered with the file of the copy that was written for this client.
    Copy(u64, Sender<Option<File>>),
}

/// The way to the other thread.
pub type Relay = Arc<dyn Fn(Relayed) + Send + Sync>;

/// Asks the other thread. `None` if the node ends.
pub(crate) fn ask<T>(relay: &Relay, question: impl FnOnce(Sender<T>) -> Relayed) -> Option<T> {
    let (answer, told) = mpsc::channel();
    relay(question(answer));
    told.recv().ok()
}
