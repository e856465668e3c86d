//! Events go into a core, and actions come out: the whole interface between a core and the world.
//!
//! The runtime turns completions of real rings into events and carries actions out. The simulator
//! does both from a seed. Neither decides anything, and a core never blocks: [`super::Core::step`]
//! always returns at once.

use std::{ops::Range, sync::Arc};

use super::replication::session::Joining;
use crate::{
    core::{
        blocked::pause::Purpose, jobs::BackgroundJob, replication::StreamPart,
        rpc::message::Message, transaction::snapshot::SnapshotPart,
    },
    origin::{ConnId, CoreId, Peer},
    shared::replication::acks::Acks,
};

/// What happens to a core.
#[derive(Debug)]
pub enum Event<'a> {
    /// A connection was accepted; its place is free in the core's table.
    Accepted {
        /// Its name from now on.
        conn: ConnId,
        /// The client's address.
        peer: Peer,
        /// The descriptor, for `CLIENT LIST`.
        fd: i32,
    },
    /// Bytes came in. They may be changed (inline commands are unquoted in place) and are not kept.
    Received {
        /// The connection.
        conn: ConnId,
        /// The bytes.
        bytes: &'a mut [u8],
    },
    /// A buffer comes back that [`super::Core::lend_input`] has lent.
    Filled {
        /// The connection.
        conn: ConnId,
        /// The buffer, with the new bytes behind those that it had.
        buffer: Vec<u8>,
        /// How many bytes came.
        bytes: usize,
    },
    /// The client sends no more; replies in flight still leave.
    EndOfStream {
        /// The connection.
        conn: ConnId,
    },
    /// The kernel took output that [`super::Core::take_output`] handed out.
    Sent {
        /// The connection.
        conn: ConnId,
        /// How many bytes.
        bytes: usize,
    },
    /// The connection broke or, after `Actions::close`, all its operations have ended: its place is
    /// free now.
    Gone {
        /// Which.
        conn: ConnId,
    },
    /// A message from another core.
    Message {
        /// The sender.
        from: CoreId,
        /// Requests and responses.
        message: Box<Message>,
    },
    /// An operation on the pool's storage has ended, well or with an error number of the system.
    Stored {
        /// Which operation; at most one of a kind is in flight.
        what: Stored,
        /// Its result.
        result: Result<(), i32>,
    },
    /// The last operation from [`Actions::checkpoint`] has ended, well or with an error number of
    /// the system.
    Checkpointed {
        /// Its result.
        result: Result<(), i32>,
    },
    /// The last read from [`Actions::read`] has ended.
    Read {
        /// The bytes that the storage has there, or an error number of the system.
        bytes: Result<&'a [u8], i32>,
    },
    /// The shard is to load this many more records of its pool. Sent while [`super::Core::loads`].
    Load {
        /// About how many.
        records: usize,
    },
    /// About ten times a second.
    Tick,
    /// The turn has time left for background work: about this many units (records looked at).
    Background {
        /// How much may be done.
        units: u32,
        /// Whether the core has nothing else to do.
        idle: bool,
    },
    /// A background job from [`Actions::jobs`] has ended. It was done whole or not at all.
    Done {
        /// The fan-out that waits for the job.
        fan_out: u32,
        /// The number that the command's merge gets, or the error line for the client.
        result: Result<i64, String>,
    },
    /// Pauses writes for this purpose, or lets them go on.
    PauseWrites(Purpose, bool),
    /// The process is asked to end: the core serves what has arrived, and takes nothing new.
    Drain,
}

/// How the node is to end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum End {
    /// When all replicas have all writes, or `shutdown-timeout` is over.
    Orderly,
    /// Without waiting for replicas.
    Now,
    /// Not at all: if it still waits for replicas, the end is called off.
    Abort,
}

/// An operation on the storage of a core's pool. At most one of a kind is in flight, and it ends
/// with an [`Event::Stored`]. The core goes on meanwhile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Storage {
    /// Write the bytes of these ranges of the pool to the same places of its storage. Their memory
    /// stays in place until the end.
    Write {
        /// Which, in any order.
        ranges: Vec<Range<u64>>,
        /// Then make durable all that was written so far. The end of this sync is reported after
        /// the write's, unless the write failed.
        sync: bool,
    },
    /// Make durable all writes that have ended.
    Sync,
    /// Allocate these ranges of the storage, in order, and write zeros to them. None is in use.
    Grow(Vec<Range<u64>>),
    /// Free the space of these ranges. None is in use.
    Punch(Vec<Range<u64>>),
}

/// An operation on the file of a checkpoint. At most one is in flight, and it ends with an
/// [`Event::Checkpointed`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Checkpoint {
    /// Create the file, under a temporary name.
    Begin,
    /// Append these bytes.
    Write(Vec<u8>),
    /// Make the file durable, and then replace the previous checkpoint with it, durably.
    Finish,
    /// Remove an unfinished file, if there is one.
    Drop,
}

/// Which operation of [`Storage`] has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stored {
    /// A write.
    Write,
    /// A sync, by itself or behind a write.
    Sync,
    /// A growth.
    Grow,
    /// The freeing of space.
    Punch,
}

/// What a core wants done. Filled by [`super::Core::step`] and [`super::Core::end_turn`], emptied
/// by the runtime.
#[derive(Debug, Default)]
pub struct Actions {
    /// Connections with output to send: [`super::Core::take_output`] gives the bytes. At most one
    /// send of a connection is in flight; after `Sent` the runtime asks again.
    pub send: Vec<ConnId>,
    /// Connections to close now: shut both directions down, drop what is unsent.
    pub close: Vec<ConnId>,
    /// Connections that have got their last reply although the client may still send. The runtime
    /// tells the client that no more comes, drops what it sends for a while, so that it can read
    /// the reply, and then closes the connection.
    pub dismiss: Vec<ConnId>,
    /// Connections from which no more is to be received for now.
    pub pause: Vec<ConnId>,
    /// Connections from which to receive again.
    pub resume: Vec<ConnId>,
    /// Messages to other cores, at most one for each a turn. If a ring is full, the message goes
    /// back to [`super::Core::refused`].
    pub post: Vec<(CoreId, Box<Message>)>,
    /// Background jobs that the process does for clients. Each ends with an [`Event::Done`].
    pub jobs: Vec<BackgroundJob>,
    /// The addresses on which the node listens may have changed: accept there.
    pub listen: bool,
    /// Operations on the pool's storage, to be begun.
    pub storage: Vec<Storage>,
    /// Operations on the file of a checkpoint.
    pub checkpoint: Vec<Checkpoint>,
    /// This core's part of a snapshot, for the thread that writes its file.
    pub snapshot: Vec<SnapshotPart>,
    /// The replication stream: changes of the shard, for the thread that serves replicas. It leaves
    /// before `post` and `send`.
    pub stream: Vec<StreamPart>,
    /// Writes whose acknowledgements by replicas that thread is to count. They leave after
    /// `stream`.
    pub acks: Vec<Arc<Acks>>,
    /// Published messages, for the other nodes of the cluster.
    pub broadcast: Vec<Vec<u8>>,
    /// Connections that belong to replicas from now on. The thread that serves replicas writes to
    /// them, and the core goes on reading.
    pub join: Vec<Joining>,
    /// Ranges of the pool to be read from its storage, past any cache: whole pages. At most one
    /// read is in flight, and it ends with an [`Event::Read`].
    pub read: Vec<Range<u64>>,
    /// The node cannot go on, for this reason, and is to end at once.
    pub broken: Option<String>,
    /// The node is to end (`SHUTDOWN`).
    pub shutdown: Option<End>,
}

impl Actions {
    /// Whether there are any that only the core's own thread can carry out. A borrower posts
    /// messages and hands out the replication stream ([`super::lending`]).
    #[must_use]
    pub fn need_own_thread(&self) -> bool {
        let Self {
            post: _,
            stream: _,
            acks: _,
            send,
            close,
            dismiss,
            pause,
            resume,
            jobs,
            listen,
            storage,
            checkpoint,
            snapshot,
            broadcast,
            join,
            read,
            broken,
            shutdown,
        } = self;
        let for_clients = send.len() + close.len() + dismiss.len() + pause.len() + resume.len();
        let for_files = storage.len() + checkpoint.len() + snapshot.len() + read.len();
        let for_threads = jobs.len() + broadcast.len() + join.len();
        for_clients + for_files + for_threads > 0
            || *listen
            || broken.is_some()
            || shutdown.is_some()
    }
}
