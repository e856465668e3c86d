//! The events that go into a core and the actions that come out: the core's entire interface to the
//! outside world.
//!
//! The runtime turns io_uring completions into events and performs the actions. The simulator does
//! both from a seed. Neither makes decisions, and a core never blocks: [`super::Core::step`] always
//! returns immediately.

use std::sync::{Arc, OnceLock};

use eagle_pmem::DiskOp;

use crate::{
    acl::login::CertificateNames,
    core::{
        blocked::pause_state::PausePurpose, jobs::BackgroundJob, moves::MovedSocket,
        replication::SyncRequest, rpc::message::PeerMessage, transaction::snapshot::SnapshotPart,
    },
    engine::{
        durability::{StorageActions, StorageOpKind},
        replication::StreamBatch,
    },
    origin::{ConnId, CoreId, PeerAddr},
    shared::cluster::broadcast::BroadcastBatch,
    shared::replication::acks::AckCounter,
};

/// An input to a core.
#[derive(Debug)]
pub enum CoreEvent<'a> {
    /// A connection was accepted. Its index is free in the core's session table.
    Accepted {
        /// The new connection's ID.
        conn: ConnId,
        /// The client's address.
        peer: PeerAddr,
        /// The descriptor, for `CLIENT LIST`.
        fd: i32,
    },
    /// A client has proved its certificate. This precedes its first bytes.
    CertificateVerified {
        /// The connection.
        conn: ConnId,
        /// The names in the certificate.
        names: &'a CertificateNames,
    },
    /// Bytes were received. The core may modify them (inline commands are unquoted in place), and
    /// does not retain them.
    Received {
        /// The connection.
        conn: ConnId,
        /// The bytes.
        bytes: &'a mut [u8],
    },
    /// Returns a buffer that [`super::Core::lend_receive_buffer`] lent out.
    BufferFilled {
        /// The connection.
        conn: ConnId,
        /// The buffer, with the new bytes appended.
        buffer: Vec<u8>,
        /// How many bytes were received.
        bytes: usize,
    },
    /// The client has closed its side. Pending replies are still sent.
    EndOfStream {
        /// The connection.
        conn: ConnId,
    },
    /// The kernel has accepted output from [`super::Core::take_output`].
    Sent {
        /// The connection.
        conn: ConnId,
        /// How many bytes.
        bytes: usize,
    },
    /// The connection broke, or all its operations have completed after `CoreActions::close`. Its
    /// index is now free.
    Disconnected {
        /// The connection.
        conn: ConnId,
    },
    /// A message from another core.
    Message {
        /// The sender.
        from: CoreId,
        /// Requests and responses.
        message: Box<PeerMessage>,
    },
    /// An operation on the shard's log file (its pool) has completed, or failed with an errno.
    StorageDone {
        /// The operation. At most one of each kind is in flight.
        operation: StorageOpKind,
        /// Its result.
        result: Result<(), i32>,
    },
    /// The last operation from [`StorageActions::checkpoint`] has completed, or failed with an
    /// errno.
    CheckpointDone {
        /// Its result.
        result: Result<(), i32>,
    },
    /// The last read from [`StorageActions::scrub_reads`] has completed.
    ScrubReadDone {
        /// The bytes read from storage, or an errno.
        bytes: Result<&'a [u8], i32>,
    },
    /// An operation from [`CoreActions::disk_ops`] has completed.
    DiskOpDone {
        /// Its number.
        number: u32,
        /// For a read, the file's bytes from the start of its range. Or an errno.
        result: Result<&'a [u8], i32>,
    },
    /// Asks the shard to load more records from its pool. Sent while it is loading.
    LoadRecords {
        /// The approximate number of records.
        records: usize,
    },
    /// The periodic timer, about ten times a second.
    Tick,
    /// This event loop turn has time left for background work.
    Background {
        /// The approximate budget, in records examined.
        units: u32,
        /// Whether the core has nothing else to do.
        idle: bool,
    },
    /// A background job from [`CoreActions::jobs`] has finished. It took effect completely or not
    /// at all.
    JobDone {
        /// The command that waits for the job, as an index into the core's table of such commands.
        fan_out: u32,
        /// The value for the command's merge step, or the error line for the client.
        result: Result<i64, String>,
    },
    /// Pauses or resumes writes for this purpose.
    PauseWrites(PausePurpose, bool),
    /// The process is shutting down: the core serves the requests that it has received, and accepts
    /// no new ones.
    Drain,
}

/// The options of a request to shut the node down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShutdownOptions {
    /// `SAVE` or `NOSAVE`. Without either, save points decide.
    pub save: Option<bool>,
    /// `NOW`: it does not wait for replicas.
    pub is_immediate: bool,
    /// `FORCE`: the node also exits if the snapshot fails.
    pub is_forced: bool,
    /// The request is a signal.
    pub is_signal: bool,
}

/// A request to the main thread to shut the node down.
#[derive(Debug)]
pub struct ShutdownRequest {
    /// `None` aborts the shutdown in progress.
    pub options: Option<ShutdownOptions>,
    /// The reply that its client waits for.
    pub reply: ShutdownReply,
}

impl ShutdownRequest {
    pub(crate) fn signal() -> Self {
        let options = ShutdownOptions { is_signal: true, ..ShutdownOptions::default() };
        Self { options: Some(options), reply: ShutdownReply::default() }
    }
}

/// The reply to `SHUTDOWN`, which the main thread sets. A successful shutdown has none.
#[derive(Clone, Debug, Default)]
pub struct ShutdownReply(Arc<OnceLock<Result<(), &'static str>>>);

impl ShutdownReply {
    pub(crate) const NOT_IN_PROGRESS: &str = "ERR No shutdown in progress.";

    pub(crate) fn refuse(&self) {
        _ = self.0.set(Err("ERR Errors trying to SHUTDOWN. Check logs."));
    }

    pub(crate) fn accept_abort(&self) {
        _ = self.0.set(Ok(()));
    }

    pub(crate) fn refuse_abort(&self) {
        _ = self.0.set(Err(Self::NOT_IN_PROGRESS));
    }

    pub(crate) fn get(&self) -> Option<Result<(), &'static str>> {
        self.0.get().copied()
    }
}

/// The actions that a core requests. [`super::Core::step`] and [`super::Core::end_turn`] append
/// them, and the runtime drains them.
#[derive(Debug, Default)]
pub struct CoreActions {
    /// Connections with output to send; [`super::Core::take_output`] supplies the bytes. At most
    /// one send per connection is in flight, and the runtime asks again after `Sent`.
    pub send: Vec<ConnId>,
    /// Connections to close now: shut down both directions and drop unsent bytes.
    pub close: Vec<ConnId>,
    /// Connections for a lingering close: they have their last reply, but the client may still be
    /// sending. The runtime shuts down its side, discards input for a while so that the client can
    /// read the reply, and then closes.
    pub lingering_close: Vec<ConnId>,
    /// Connections to stop reading from.
    pub pause_reading: Vec<ConnId>,
    /// Connections to resume reading from.
    pub resume_reading: Vec<ConnId>,
    /// Connections that have moved here, with their sockets. Each uses up a reserved ID. They
    /// precede all other actions on connections.
    pub move_in: Vec<(ConnId, MovedSocket)>,
    /// Connections that are ready to leave by [`super::moves::depart`]. They follow all other
    /// actions.
    pub move_out: Vec<ConnId>,
    /// Messages to other cores, at most one per core and turn. If the queue to that core is full,
    /// the message is returned to [`super::Core::requeue_message`].
    pub messages: Vec<(CoreId, Box<PeerMessage>)>,
    /// Background jobs to run for clients. Each completes with an [`CoreEvent::JobDone`].
    pub jobs: Vec<BackgroundJob>,
    /// The listening addresses may have changed, so the listeners must be reloaded.
    pub reload_listeners: bool,
    /// File operations.
    pub storage: StorageActions,
    /// This core's part of a snapshot, for the thread that writes its file.
    pub snapshot: Vec<SnapshotPart>,
    /// The shard's changes, for the replication thread. They are sent before `messages` and `send`.
    pub replication_batches: Vec<StreamBatch>,
    /// Writes whose replica acknowledgements that thread must count. They are sent after
    /// `replication_batches`.
    pub ack_waits: Vec<Arc<AckCounter>>,
    /// Published messages, for the other nodes of the cluster.
    pub cluster_broadcast: Vec<BroadcastBatch>,
    /// Connections that have become replica links. The replication thread writes to them, and the
    /// core continues to read.
    pub attach_replicas: Vec<SyncRequest>,
    /// Operations for records that are not in memory, with their numbers. Each completes with an
    /// [`CoreEvent::DiskOpDone`], in any order.
    pub disk_ops: Vec<(u32, DiskOp)>,
    /// The node must shut down (`SHUTDOWN`).
    pub shutdown: Vec<ShutdownRequest>,
}

impl CoreActions {
    /// Whether there are actions that only the core's own thread can perform. Another thread that
    /// runs the core while this one sleeps can only post messages and flush the replication stream
    /// ([`super::lending`]).
    #[must_use]
    pub fn need_own_thread(&self) -> bool {
        let Self {
            messages: _,
            replication_batches: _,
            ack_waits: _,
            send,
            close,
            lingering_close,
            pause_reading,
            resume_reading,
            move_in,
            move_out,
            jobs,
            reload_listeners,
            storage: StorageActions { pool, checkpoint, scrub_reads, fatal_error },
            snapshot,
            cluster_broadcast,
            attach_replicas,
            disk_ops,
            shutdown,
        } = self;
        let for_clients = send.len()
            + close.len()
            + lingering_close.len()
            + pause_reading.len()
            + resume_reading.len()
            + move_in.len()
            + move_out.len();
        let for_files =
            pool.len() + checkpoint.len() + snapshot.len() + scrub_reads.len() + disk_ops.len();
        let for_threads = jobs.len() + cluster_broadcast.len() + attach_replicas.len();
        for_clients + for_files + for_threads > 0
            || *reload_listeners
            || fatal_error.is_some()
            || !shutdown.is_empty()
    }
}

/// The sockets of a core's connections.
pub trait SocketIo: Send {
    /// The number of bytes available to read.
    fn readable_bytes(&self, conn: ConnId) -> usize;

    /// Receives as many available bytes as fit. Returns the count.
    ///
    /// Nothing else receives on the connection.
    fn receive(&self, conn: ConnId, into: &mut [u8]) -> usize;
}
