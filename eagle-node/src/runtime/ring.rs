//! A core's I/O interface: operations are queued, submitted once per turn (event loop iteration),
//! and their results come back as completions. Two backends implement it.
//!
//! | module | contents |
//! | --- | --- |
//! | `uring` | the io_uring backend |
//! | `epoll` | the epoll backend, with a thread pool for file operations |
//! | `file` | the file operations |
//! | `buffers` | the memory that receives input |
//!
//! Multishot operations stay armed: one accept per listener and one receive per connection produce
//! a completion for each new connection and each chunk of input. Input lands in the ring's own
//! buffers, which are returned in the turn that read them.
//!
//! File operations can be linked: each starts when the previous one has succeeded in full, and is
//! cancelled otherwise. A chain that was split ([`Ring::take_chain_was_split`]) has no order.
//!
//! Invariants: a completion without `more` is its operation's last. Memory and descriptors passed
//! to an operation live until then: the caller keeps a connection's until its last completion, and
//! the ring keeps its own until it is dropped. A connection has at most one receive and one send in
//! flight. A ring retains nothing of a socket without operations, so that may be closed or given to
//! another ring.

use std::{
    io,
    os::fd::{AsRawFd, BorrowedFd, RawFd},
    time::Duration,
};

pub(super) use self::file::WriteMode;
use self::{buffers::INPUT_BUFFER_STRIDE, epoll::EpollBackend, uring::UringBackend};
use crate::origin::ConnId;

mod buffers;
mod epoll;
mod file;
#[cfg(test)]
mod tests;
mod uring;

pub(super) use self::buffers::AnonMapping;
pub(crate) use self::uring::{LOCKED_MEMORY_BYTES, probe_io_uring};

/// The number of input buffers, a power of two.
pub(super) const INPUT_BUFFER_COUNT: u16 = 256;
/// How many of them are used under the smallest memory budget.
const INPUT_BUFFER_COUNT_MIN: u16 = 64;
/// The size of an input buffer.
pub(super) const INPUT_BUFFER_BYTES: usize = 16 << 10;
/// The total size of a ring's buffers, which become resident as input arrives.
pub(crate) const INPUT_TOTAL_BYTES: u64 = INPUT_BUFFER_COUNT as u64 * INPUT_BUFFER_STRIDE as u64;
/// The bits of a connection's *generation* (which counts the reuses of its index) that its
/// operations carry.
const GENERATION_MASK: u32 = (1 << 24) - 1;

/// How the cores perform their I/O.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IoBackend {
    /// Sockets and files go through an io_uring per core.
    IoUring,
    /// Sockets go through an epoll instance per core, and files through a thread pool per core.
    Epoll {
        /// The maximum size of that pool. 0 for cores that have no files.
        file_threads: usize,
    },
}

impl IoBackend {
    /// Its name in the log, in `INFO` and in the directive `io-backend`.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::IoUring => "io_uring",
            Self::Epoll { .. } => "epoll",
        }
    }
}

/// A connection's ID as an operation carries it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ConnTag {
    /// The index in the connection table.
    pub(crate) index: u32,
    generation: u32,
}

impl ConnTag {
    /// Whether it refers to this connection.
    pub(crate) fn matches(self, conn: ConnId) -> bool {
        self == Self::from(conn)
    }
}

impl From<ConnId> for ConnTag {
    fn from(conn: ConnId) -> Self {
        Self { index: conn.index, generation: conn.generation & GENERATION_MASK }
    }
}

/// The result of an operation.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum RingCompletion {
    /// A listener accepted a connection, or failed with an errno.
    Accept {
        /// The listener's number.
        listener: u32,
        /// The new descriptor.
        result: Result<RawFd, i32>,
        /// The accept stays armed.
        more: bool,
    },
    /// Input arrived, ended, or failed.
    Receive {
        /// The connection.
        tag: ConnTag,
        /// The number of bytes, 0 at the end of the stream, or an errno.
        result: Result<usize, i32>,
        /// The buffer, which must be returned. `None` after a receive into the caller's own buffer.
        input: Option<InputChunk>,
        /// The receive stays armed.
        more: bool,
    },
    /// The kernel accepted output.
    Send {
        /// The connection.
        tag: ConnTag,
        /// The number of bytes, or an errno.
        result: Result<usize, i32>,
    },
    /// The wake-up eventfd was signalled. The wait must be rearmed.
    Wakeup,
    /// An operation on the shard's log file or checkpoint has completed.
    Storage {
        /// The operation's number.
        operation: u32,
        /// The number of bytes, or an errno.
        result: Result<usize, i32>,
    },
}

/// A chunk of input, in a buffer that the caller owns until it returns it.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct InputChunk {
    buffer: u16,
    len: usize,
}

/// Declares a test per backend for each of these functions, which take an [`IoBackend`].
#[cfg(test)]
macro_rules! on_both_backends {
    ($($test:ident),* $(,)?) => {
        mod on_io_uring {
            $(#[test] fn $test() { super::$test(super::IoBackend::IoUring); })*
        }
        mod on_epoll {
            $(#[test] fn $test() { super::$test(super::IoBackend::Epoll { file_threads: 4 }); })*
        }
    };
}
#[cfg(test)]
pub(crate) use on_both_backends;

/// An operation on a socket, or on the wake-up eventfd.
#[derive(Clone, Copy, Debug)]
enum SocketOp {
    Accept { listener: u32, fd: RawFd },
    StopAccepting { listener: u32 },
    Receive { tag: ConnTag, fd: RawFd, mode: ReceiveMode },
    StopReceiving { tag: ConnTag },
    Send { tag: ConnTag, fd: RawFd, bytes: (*const u8, u32) },
    AwaitWakeup { fd: RawFd },
}

/// How often a receive completes, and where its input goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReceiveMode {
    /// For each chunk, into the ring's buffers.
    Multishot,
    /// Once, into one of the ring's buffers.
    Once,
    /// Once, into the caller's memory.
    Into(*mut u8, u32),
}

/// A core's queues of operations and completions. Only used on the thread that created it.
pub(crate) struct Ring(RingBackend);

enum RingBackend {
    IoUring(UringBackend),
    Epoll(EpollBackend),
}

/// Calls the same method of either backend.
macro_rules! dispatch {
    ($ring:ident.$method:ident($($argument:expr),*)) => {
        match &mut $ring.0 {
            RingBackend::IoUring(backend) => backend.$method($($argument),*),
            RingBackend::Epoll(backend) => backend.$method($($argument),*),
        }
    };
}

impl Ring {
    #[cfg(test)]
    pub(crate) fn new(backend: IoBackend) -> io::Result<Self> {
        Self::with_input_limit(backend, u64::MAX)
    }

    /// Creates a ring on this thread. io_uring fills all of its input buffers in turn, so it gets
    /// only about `input_bytes` of them. The other backend reuses the most recent ones anyway.
    ///
    /// # Errors
    /// The system lacks the backend, or refuses memory, a descriptor or a thread.
    /// [`crate::server::preflight`] checks for that beforehand.
    pub(crate) fn with_input_limit(backend: IoBackend, input_bytes: u64) -> io::Result<Self> {
        let count = (input_bytes / INPUT_BUFFER_BYTES as u64)
            .clamp(INPUT_BUFFER_COUNT_MIN.into(), INPUT_BUFFER_COUNT.into());
        Ok(Self(match backend {
            IoBackend::IoUring => RingBackend::IoUring(UringBackend::new(count as u16)?),
            IoBackend::Epoll { file_threads } => {
                RingBackend::Epoll(EpollBackend::new(file_threads)?)
            }
        }))
    }

    pub(super) fn input_buffer_count(&self) -> u16 {
        match &self.0 {
            RingBackend::IoUring(backend) => backend.input_buffer_count(),
            RingBackend::Epoll(_) => INPUT_BUFFER_COUNT,
        }
    }

    /// Starts a multishot accept on a listener.
    pub(crate) fn accept(&mut self, listener: u32, fd: BorrowedFd<'_>) {
        self.queue_socket_op(SocketOp::Accept { listener, fd: fd.as_raw_fd() });
    }

    /// Cancels an accept. Its last completion follows.
    pub(super) fn stop_accepting(&mut self, listener: u32) {
        self.queue_socket_op(SocketOp::StopAccepting { listener });
    }

    /// Starts a multishot receive.
    pub(super) fn receive(&mut self, conn: ConnId, fd: BorrowedFd<'_>) {
        self.queue_receive(conn, fd, ReceiveMode::Multishot);
    }

    /// Receives once, into one buffer at most.
    pub(super) fn receive_once(&mut self, conn: ConnId, fd: BorrowedFd<'_>) {
        self.queue_receive(conn, fd, ReceiveMode::Once);
    }

    /// Receives at most `bytes` bytes once, appending to a buffer. The completion carries no input
    /// buffer.
    ///
    /// # Safety
    /// The buffer's memory must stay in place until the completion, and nothing else may use its
    /// spare capacity.
    pub(super) unsafe fn receive_append(
        &mut self,
        conn: ConnId,
        fd: BorrowedFd<'_>,
        buffer: &mut Vec<u8>,
        bytes: usize,
    ) {
        let spare = &mut buffer.spare_capacity_mut()[..bytes];
        let len = u32::try_from(bytes).expect("received in pieces");
        self.queue_receive(conn, fd, ReceiveMode::Into(spare.as_mut_ptr().cast(), len));
    }

    /// Cancels a receive. Its last completion follows, after any input that was already received.
    pub(super) fn stop_receiving(&mut self, conn: ConnId) {
        self.queue_socket_op(SocketOp::StopReceiving { tag: conn.into() });
    }

    /// Sends bytes.
    ///
    /// # Safety
    /// The bytes must neither change nor move until the completion.
    pub(crate) unsafe fn send(&mut self, conn: ConnId, fd: BorrowedFd<'_>, bytes: &[u8]) {
        let bytes = (bytes.as_ptr(), u32::try_from(bytes.len()).expect("sent in slices"));
        self.queue_socket_op(SocketOp::Send { tag: conn.into(), fd: fd.as_raw_fd(), bytes });
    }

    /// Waits once for a signal of the wake-up eventfd, which must always be the same. Signals since
    /// the last completion count.
    pub(crate) fn arm_wakeup(&mut self, wakeup_fd: BorrowedFd<'_>) {
        self.queue_socket_op(SocketOp::AwaitWakeup { fd: wakeup_fd.as_raw_fd() });
    }

    /// Makes space for a chain of this many operations. Returns false if there is none now.
    pub(super) fn reserve_entries(&mut self, operations: usize) -> bool {
        match &mut self.0 {
            RingBackend::IoUring(backend) => backend.reserve_entries(operations),
            RingBackend::Epoll(_) => true,
        }
    }

    /// Whether a chain was split since the last call, so that linked operations may have started
    /// too early.
    pub(super) fn take_chain_was_split(&mut self) -> bool {
        match &mut self.0 {
            RingBackend::IoUring(backend) => backend.take_chain_was_split(),
            RingBackend::Epoll(_) => false,
        }
    }

    /// The next completion.
    #[cfg(test)]
    pub(super) fn next(&mut self) -> Option<RingCompletion> {
        let mut batch = self.queued_completions();
        self.next_in_batch(&mut batch)
    }

    /// The number of entries in the completion queue. Their input has already been received.
    pub(super) fn queued_completions(&mut self) -> usize {
        dispatch!(self.queued_completions())
    }

    /// Whether the completion queue has entries.
    pub(super) fn has_completions(&mut self) -> bool {
        self.queued_completions() > 0
    }

    /// The next completion among the first `batch` entries of the queue. Counts `batch` down.
    pub(super) fn next_in_batch(&mut self, batch: &mut usize) -> Option<RingCompletion> {
        dispatch!(self.next_in_batch(batch))
    }

    /// The bytes of a chunk of input. They may be modified.
    pub(super) fn input_bytes(&mut self, input: &InputChunk) -> &mut [u8] {
        dispatch!(self.input_bytes(input))
    }

    /// Returns an input buffer to the ring.
    #[expect(clippy::needless_pass_by_value, reason = "the caller must not use it again")]
    pub(super) fn return_buffer(&mut self, input: InputChunk) {
        dispatch!(self.return_buffer(input.buffer));
    }

    /// Returns the memory of the input buffers to the system, unless input arrives meanwhile.
    pub(super) fn release_input_memory(&mut self) {
        dispatch!(self.release_input_memory());
    }

    /// Submits queued operations and collects completions, without waiting.
    pub(crate) fn submit(&mut self) {
        dispatch!(self.submit());
    }

    /// Submits queued operations, and waits for a completion or the timeout.
    pub(crate) fn wait(&mut self, timeout: Duration) {
        dispatch!(self.wait(timeout));
    }

    /// Cancels all operations, and waits up to a second until they have ended.
    pub(super) fn cancel_all(&mut self) {
        if let Err(error) = dispatch!(self.cancel_all(Duration::from_secs(1))) {
            tracing::warn!(%error, "The pending I/O of a shard did not end in time");
        }
    }

    fn queue_receive(&mut self, conn: ConnId, fd: BorrowedFd<'_>, mode: ReceiveMode) {
        self.queue_socket_op(SocketOp::Receive { tag: conn.into(), fd: fd.as_raw_fd(), mode });
    }

    #[inline]
    fn queue_socket_op(&mut self, op: SocketOp) {
        dispatch!(self.queue_socket_op(op));
    }

    fn queue_file_op(&mut self, operation: u32, op: file::FileOp) {
        dispatch!(self.queue_file_op(operation, op));
    }
}
