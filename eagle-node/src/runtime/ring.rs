//! A core's io_uring. Operations are submitted once per turn (event loop iteration) in a single
//! system call, and their results come back as completions.
//!
//! Multishot operations stay armed: one accept per listener and one receive per connection produce
//! a completion for each new connection and each chunk of input. Input lands in a ring of provided
//! buffers, which are returned in the turn that read them. With `COOP_TASKRUN` the kernel does its
//! work when the core enters it anyway, so a busy core is never interrupted.
//!
//! A core sleeps by waiting in its ring, so that the completion itself wakes it. Nothing may come
//! between them: an eventfd signalled by a ring with `DEFER_TASKRUN`, for instance, is only written
//! after an RCU grace period, 10 to 20 ms on an idle machine. `IORING_ENTER_NO_IOWAIT` keeps the
//! kernel from counting this sleep as iowait (Linux 6.15 and newer).
//!
//! ```text
//!  user data   63      56 55                 32 31                    0
//!              ┌─────────┬─────────────────────┬──────────────────────┐
//!              │  kind   │ generation (24 bit) │ index                │   of the connection, or the listener's number
//!              └─────────┴─────────────────────┴──────────────────────┘   or the storage operation
//! ```
//!
//! Operations can be linked: each starts when the previous one has succeeded, and is cancelled
//! otherwise. The kernel only treats a chain as one if it is submitted in one piece. If it was not
//! ([`Ring::take_chain_was_split`]), the order is unknown.
//!
//! Invariants: a completion without the `MORE` flag is its operation's last. Memory and descriptors
//! passed to an operation live until then: the caller keeps a connection's until its last
//! completion, and the ring keeps its own until it is dropped. From: io_uring(7),
//! io_uring_enter(2), io_uring_setup(2); Linux 6.1 or newer.

use std::{
    collections::VecDeque,
    io,
    os::fd::{AsRawFd, BorrowedFd, RawFd},
    ptr::{self, NonNull},
    sync::atomic::{AtomicU16, Ordering},
    time::Duration,
};

use io_uring::{
    IoUring, cqueue, opcode, squeue,
    types::{self, BufRingEntry},
};

use crate::origin::ConnId;

mod file;

/// The size of the submission queue. More operations in one turn cost an extra system call.
const SQ_ENTRIES: u32 = 2048;
/// The size of the completion queue. Any overflow waits in the kernel.
const CQ_ENTRIES: u32 = 8192;
/// The number of input buffers, a power of two.
pub(super) const INPUT_BUFFER_COUNT: u16 = 256;
/// The size of an input buffer.
pub(super) const INPUT_BUFFER_BYTES: usize = 16 << 10;
/// The distance between buffers. The extra 64 bytes keep their starts from all mapping to the same
/// few CPU cache sets.
const BUFFER_STRIDE: usize = INPUT_BUFFER_BYTES + 64;
/// The total size of a ring's buffers, which become resident as input arrives.
pub(crate) const INPUT_TOTAL_BYTES: u64 = INPUT_BUFFER_COUNT as u64 * BUFFER_STRIDE as u64;
/// The ID of the only buffer group.
const BUFFER_GROUP: u16 = 0;
/// The locked memory of one ring and its queues, measured on Linux 6.18 and rounded up.
pub(crate) const LOCKED_MEMORY_BYTES: u64 = 320 << 10;

const _: () = assert!(INPUT_BUFFER_COUNT.is_power_of_two());
const _: () = assert!(size_of::<BufRingEntry>() == 16);

/// Flags of `io_uring_enter`, from `linux/io_uring.h`.
const ENTER_GETEVENTS: u32 = 1;
const ENTER_EXT_ARG: u32 = 1 << 3;
const ENTER_NO_IOWAIT: u32 = 1 << 7;

const ACCEPT: u64 = 1;
const RECEIVE: u64 = 2;
const SEND: u64 = 3;
const WAKEUP: u64 = 4;
const CANCEL: u64 = 5;
const STORAGE: u64 = 6;
const KIND_SHIFT: u32 = 56;
const GENERATION_SHIFT: u32 = 32;
const GENERATION_MASK: u32 = (1 << 24) - 1;

/// A connection's ID as stored in an operation's user data.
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

    fn user_data(self, kind: u64) -> u64 {
        kind << KIND_SHIFT | u64::from(self.generation) << GENERATION_SHIFT | u64::from(self.index)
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
    /// The wake-up eventfd was signalled. Its read must be rearmed.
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

/// A core's io_uring. Only used on the thread that created it.
pub(crate) struct Ring {
    /// Declared before `buffers` and `wakeup_count`, so that it is dropped first and ends the
    /// operations that use them.
    ring: IoUring,
    buffers: InputBuffers,
    wakeup_count: Box<u64>,
    /// Entries that did not fit into the submission queue.
    overflow: VecDeque<squeue::Entry>,
    /// The submission queue contains a chain of linked operations.
    has_chain: bool,
    chain_was_split: bool,
}

impl Ring {
    /// Creates a ring on this thread.
    ///
    /// # Errors
    /// The kernel is too old, forbids it, or lacks memory. [`crate::server::preflight`] finds out
    /// which.
    pub(crate) fn new() -> io::Result<Self> {
        let ring: IoUring = IoUring::builder()
            .dontfork()
            .setup_single_issuer()
            .setup_coop_taskrun()
            .setup_taskrun_flag()
            .setup_cqsize(CQ_ENTRIES)
            .build(SQ_ENTRIES)?;
        let buffers = InputBuffers::new(&ring)?;
        Ok(Self {
            ring,
            buffers,
            wakeup_count: Box::new(0),
            overflow: VecDeque::new(),
            has_chain: false,
            chain_was_split: false,
        })
    }

    /// Starts a multishot accept on a listener.
    pub(crate) fn accept(&mut self, listener: u32, fd: BorrowedFd<'_>) {
        let flags = libc::SOCK_CLOEXEC;
        let entry = opcode::AcceptMulti::new(types::Fd(fd.as_raw_fd())).flags(flags).build();
        self.push(entry.user_data(ACCEPT << KIND_SHIFT | u64::from(listener)));
    }

    /// Cancels an accept. Its last completion follows.
    pub(super) fn stop_accepting(&mut self, listener: u32) {
        self.cancel(ACCEPT << KIND_SHIFT | u64::from(listener));
    }

    /// Starts a multishot receive.
    pub(super) fn receive(&mut self, conn: ConnId, fd: BorrowedFd<'_>) {
        let entry = opcode::RecvMulti::new(types::Fd(fd.as_raw_fd()), BUFFER_GROUP).build();
        self.push(entry.user_data(ConnTag::from(conn).user_data(RECEIVE)));
    }

    /// Receives once, into one buffer at most.
    pub(super) fn receive_once(&mut self, conn: ConnId, fd: BorrowedFd<'_>) {
        let entry = opcode::Recv::new(
            types::Fd(fd.as_raw_fd()),
            ptr::null_mut(),
            INPUT_BUFFER_BYTES as u32,
        )
        .buf_group(BUFFER_GROUP);
        let entry = entry.build().flags(squeue::Flags::BUFFER_SELECT);
        self.push(entry.user_data(ConnTag::from(conn).user_data(RECEIVE)));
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
        let entry = opcode::Recv::new(types::Fd(fd.as_raw_fd()), spare.as_mut_ptr().cast(), len);
        self.push(entry.build().user_data(ConnTag::from(conn).user_data(RECEIVE)));
    }

    /// Cancels a receive. Its last completion follows, after any input that has arrived.
    pub(super) fn stop_receiving(&mut self, conn: ConnId) {
        self.cancel(ConnTag::from(conn).user_data(RECEIVE));
    }

    /// Sends bytes.
    ///
    /// # Safety
    /// The bytes must neither change nor move until the completion.
    pub(crate) unsafe fn send(&mut self, conn: ConnId, fd: BorrowedFd<'_>, bytes: &[u8]) {
        let len = u32::try_from(bytes.len()).expect("sent in slices");
        let entry = opcode::Send::new(types::Fd(fd.as_raw_fd()), bytes.as_ptr(), len)
            .flags(libc::MSG_NOSIGNAL)
            .build();
        self.push(entry.user_data(ConnTag::from(conn).user_data(SEND)));
    }

    /// Makes space for a chain of this many operations. Returns false if there is none now.
    pub(super) fn reserve_entries(&mut self, operations: usize) -> bool {
        let fits = |ring: &mut Self| {
            let queue = ring.ring.submission();
            free_entries(&queue) >= operations
        };
        if self.overflow.is_empty() && fits(self) {
            return true;
        }
        self.submit();
        self.overflow.is_empty() && fits(self)
    }

    /// Whether a chain was split since the last call, so that linked operations may have started
    /// too early.
    pub(super) fn take_chain_was_split(&mut self) -> bool {
        std::mem::take(&mut self.chain_was_split)
    }

    /// Arms a single read of a wake-up eventfd.
    pub(crate) fn arm_wakeup(&mut self, wakeup_fd: BorrowedFd<'_>) {
        let count = ptr::from_mut(&mut *self.wakeup_count).cast();
        let entry = opcode::Read::new(types::Fd(wakeup_fd.as_raw_fd()), count, 8).build();
        self.push(entry.user_data(WAKEUP << KIND_SHIFT));
    }

    /// The next completion.
    #[cfg(test)]
    pub(super) fn next(&mut self) -> Option<RingCompletion> {
        let mut batch = self.queued_completions();
        self.next_in_batch(&mut batch)
    }

    /// The number of entries in the completion queue.
    pub(super) fn queued_completions(&mut self) -> usize {
        self.ring.completion().len()
    }

    /// The next completion among the first `batch` entries of the queue. Counts `batch` down.
    pub(super) fn next_in_batch(&mut self, batch: &mut usize) -> Option<RingCompletion> {
        loop {
            *batch = batch.checked_sub(1)?;
            let entry = self.ring.completion().next()?;
            if let Some(completion) = RingCompletion::from_entry(&entry) {
                return Some(completion);
            }
        }
    }

    /// The bytes of a chunk of input. They may be modified.
    pub(super) fn input_bytes(&mut self, input: &InputChunk) -> &mut [u8] {
        self.buffers.bytes(input)
    }

    /// Returns an input buffer to the kernel.
    #[expect(clippy::needless_pass_by_value, reason = "the caller must not use it again")]
    pub(super) fn return_buffer(&mut self, input: InputChunk) {
        self.buffers.put(input.buffer);
    }

    /// Submits queued operations and lets the kernel run its task work, without waiting. Makes no
    /// system call if neither is needed.
    pub(crate) fn submit(&mut self) {
        loop {
            self.refill();
            let queue = self.ring.submission();
            if queue.is_empty() && !queue.taskrun() && !queue.cq_overflow() {
                return;
            }
            drop(queue);
            self.enter(None);
            if self.overflow.is_empty() {
                return;
            }
        }
    }

    /// Submits queued operations, and waits for a completion or the timeout.
    pub(crate) fn wait(&mut self, timeout: Duration) {
        self.refill();
        if !self.overflow.is_empty() {
            return self.submit();
        }
        self.enter(Some(timeout));
    }

    /// Whether the completion queue has entries.
    pub(super) fn has_completions(&mut self) -> bool {
        !self.ring.completion().is_empty()
    }

    /// Cancels all operations and waits until they have ended.
    pub(super) fn cancel_all(&mut self) {
        self.submit();
        let any = types::CancelBuilder::any();
        let ended =
            self.ring.submitter().register_sync_cancel(Some(types::Timespec::new().sec(1)), any);
        if let Err(error) = ended
            && error.raw_os_error() != Some(libc::ENOENT)
        {
            tracing::warn!(%error, "operations of a core's ring did not end in time");
        }
    }

    fn cancel(&mut self, user_data: u64) {
        let entry = opcode::AsyncCancel::new(user_data).build();
        self.push(entry.user_data(CANCEL << KIND_SHIFT).flags(squeue::Flags::SKIP_SUCCESS));
    }

    fn push(&mut self, entry: squeue::Entry) {
        if !self.overflow.is_empty() {
            self.overflow.push_back(entry);
            return;
        }
        // SAFETY: the entry's memory and descriptors live until its last completion. This struct
        // owns the eventfd count and the input buffers, the connection table owns a connection's,
        // and the caller guarantees the bytes of a send or write and the time of a sleep.
        if unsafe { self.ring.submission().push(&entry) }.is_err() {
            self.overflow.push_back(entry);
            self.refill();
        }
    }

    /// Moves overflowed entries into the submission queue, as far as they fit.
    fn refill(&mut self) {
        while let Some(entry) = self.overflow.front() {
            // SAFETY: as in `push`, where the entry came from.
            if unsafe { self.ring.submission().push(entry) }.is_ok() {
                self.overflow.pop_front();
            } else if !self.enter(None) {
                return;
            }
        }
    }

    /// Makes one system call, which waits for a completion if it has a timeout. Returns false if
    /// the kernel accepted nothing for now.
    fn enter(&mut self, timeout: Option<Duration>) -> bool {
        let result = match timeout {
            None => self.ring.submit(),
            Some(timeout) => self.submit_and_sleep(timeout),
        };
        if std::mem::take(&mut self.has_chain) && !self.ring.submission().is_empty() {
            self.chain_was_split = true;
        }
        match result.as_ref().map_err(io::Error::raw_os_error) {
            Ok(_) | Err(Some(libc::ETIME | libc::EINTR)) => true,
            Err(Some(libc::EBUSY | libc::EAGAIN | libc::ENOMEM)) => false,
            Err(_) => panic!("io_uring_enter: {result:?}"),
        }
    }

    /// Like `Submitter::submit_with_args`, which cannot pass the flag for no iowait.
    fn submit_and_sleep(&mut self, timeout: Duration) -> io::Result<usize> {
        let timespec = types::Timespec::from(timeout);
        let args = types::SubmitArgs::new().timespec(&timespec);
        let submissions =
            u32::try_from(self.ring.submission().len()).expect("a queue has few entries");
        let no_iowait = if self.ring.params().is_feature_no_iowait() { ENTER_NO_IOWAIT } else { 0 };
        let flags = ENTER_GETEVENTS | ENTER_EXT_ARG | no_iowait;
        // SAFETY: the entries were pushed under the guarantees of `push`. `SubmitArgs` has the
        // layout of the kernel's `io_uring_getevents_arg`, as `EXT_ARG` requires, and it and its
        // timespec outlive the call.
        unsafe { self.ring.submitter().enter(submissions, 1, flags, Some(&args)) }
    }
}

/// The number of free entries in a submission queue.
fn free_entries(queue: &squeue::SubmissionQueue<'_>) -> usize {
    queue.capacity() - queue.len()
}

impl RingCompletion {
    /// Returns `None` for a cancel that found nothing, which nobody waits for.
    fn from_entry(entry: &cqueue::Entry) -> Option<Self> {
        let (user_data, result, flags) = (entry.user_data(), entry.result(), entry.flags());
        let more = cqueue::more(flags);
        let index = u32::try_from(user_data & u64::from(u32::MAX)).expect("masked");
        let generation =
            u32::try_from(user_data >> GENERATION_SHIFT).expect("shifted") & GENERATION_MASK;
        let tag = ConnTag { index, generation };
        let number = usize::try_from(result).map_err(|_| -result);
        Some(match user_data >> KIND_SHIFT {
            ACCEPT => Self::Accept { listener: index, result: number.map(|_| result), more },
            RECEIVE => {
                let len = number.unwrap_or(0);
                let input = cqueue::buffer_select(flags).map(|buffer| InputChunk { buffer, len });
                Self::Receive { tag, result: number, input, more }
            }
            SEND => Self::Send { tag, result: number },
            WAKEUP => Self::Wakeup,
            STORAGE => Self::Storage { operation: index, result: number },
            CANCEL => return None,
            kind => unreachable!("no operation is of kind {kind}"),
        })
    }
}

/// The input buffers, in their own mapping, and the ring that provides them to the kernel.
struct InputBuffers {
    /// The ring's entries. The kernel takes them from the head, and `put` adds them at the tail.
    entries: AnonMapping,
    bytes: AnonMapping,
    tail: u16,
}

impl InputBuffers {
    fn new(ring: &IoUring) -> io::Result<Self> {
        let entries =
            AnonMapping::new(usize::from(INPUT_BUFFER_COUNT) * size_of::<BufRingEntry>())?;
        let bytes = AnonMapping::new(usize::from(INPUT_BUFFER_COUNT) * BUFFER_STRIDE)?;
        // SAFETY: `entries` is page-aligned, has BUFFERS entries, and lives as long as the ring
        // that it is registered with.
        unsafe {
            ring.submitter().register_buf_ring_with_flags(
                entries.start.as_ptr() as u64,
                INPUT_BUFFER_COUNT,
                BUFFER_GROUP,
                0,
            )?;
        };
        let mut buffers = Self { entries, bytes, tail: 0 };
        (0..INPUT_BUFFER_COUNT).for_each(|buffer| buffers.put(buffer));
        Ok(buffers)
    }

    fn bytes(&mut self, input: &InputChunk) -> &mut [u8] {
        assert!(
            input.buffer < INPUT_BUFFER_COUNT && input.len <= INPUT_BUFFER_BYTES,
            "the kernel returns what it was given"
        );
        // SAFETY: the assertion keeps this within `bytes`. The kernel handed this buffer out, and
        // only reuses it after `put`.
        unsafe {
            let start = self.bytes.start.add(usize::from(input.buffer) * BUFFER_STRIDE);
            std::slice::from_raw_parts_mut(start.as_ptr(), input.len)
        }
    }

    fn put(&mut self, buffer: u16) {
        let base: *mut BufRingEntry = self.entries.start.as_ptr().cast();
        // SAFETY: the index is below BUFFERS, so the entry is within `entries`; the kernel does not
        // read it before the tail passes it. The tail shares the first entry's reserved half-word,
        // which entries' setters leave alone.
        unsafe {
            let address = self.bytes.start.add(usize::from(buffer) * BUFFER_STRIDE);
            let entry = &mut *base.add(usize::from(self.tail & (INPUT_BUFFER_COUNT - 1)));
            entry.set_addr(address.as_ptr() as u64);
            entry.set_len(INPUT_BUFFER_BYTES as u32);
            entry.set_bid(buffer);
            self.tail = self.tail.wrapping_add(1);
            let shared: *const AtomicU16 = BufRingEntry::tail(base).cast();
            (*shared).store(self.tail, Ordering::Release);
        }
    }
}

/// Anonymous memory, page-aligned and zeroed.
pub(super) struct AnonMapping {
    pub(crate) start: NonNull<u8>,
    pub(crate) len: usize,
}

impl AnonMapping {
    pub(crate) fn new(len: usize) -> io::Result<Self> {
        let (protection, flags) =
            (libc::PROT_READ | libc::PROT_WRITE, libc::MAP_PRIVATE | libc::MAP_ANONYMOUS);
        // SAFETY: a new mapping at an address that the kernel chooses.
        let start = unsafe { libc::mmap(ptr::null_mut(), len, protection, flags, -1, 0) };
        if start == libc::MAP_FAILED {
            return Err(io::Error::last_os_error());
        }
        Ok(Self { start: NonNull::new(start.cast()).expect("not at zero"), len })
    }
}

impl Drop for AnonMapping {
    fn drop(&mut self) {
        // SAFETY: `new` mapped it with this length. Its owner is gone, and so are all borrows of
        // it.
        let result = unsafe { libc::munmap(self.start.as_ptr().cast(), self.len) };
        debug_assert_eq!(result, 0);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        io::{Read, Write},
        os::{fd::AsFd, unix::net::UnixStream},
        time::Instant,
    };

    use super::*;
    use crate::os::ring_mesh::eventfd;

    const CONN: ConnId = ConnId { index: 7, generation: 0x0123_4567 };

    /// Waits for the next completion. Fails the test after 10 seconds.
    fn await_next(ring: &mut Ring) -> RingCompletion {
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            if let Some(completion) = ring.next() {
                return completion;
            }
            assert!(Instant::now() < deadline, "no completion came");
            ring.wait(Duration::from_millis(100));
        }
    }

    fn is_readable(fd: BorrowedFd<'_>, timeout_ms: i32) -> bool {
        let mut poll = libc::pollfd { fd: fd.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: one pollfd, alive during the call.
        unsafe { libc::poll(&raw mut poll, 1, timeout_ms) == 1 }
    }

    #[test]
    fn one_receive_brings_all_input_and_its_end() {
        // A multishot receive stays armed across chunks, identifies its connection, and ends with
        // the stream.
        let mut ring = Ring::new().expect("a ring");
        let (local, mut peer) = UnixStream::pair().expect("a pair");
        ring.receive(CONN, local.as_fd());
        for round in 0..2 * u32::from(INPUT_BUFFER_COUNT) {
            let text = round.to_string();
            peer.write_all(text.as_bytes()).expect("room");
            let RingCompletion::Receive { tag, result: Ok(len), input: Some(input), more: true } =
                await_next(&mut ring)
            else {
                panic!("round {round}")
            };
            assert!(tag.matches(CONN) && tag.index == CONN.index && len == text.len());
            assert_eq!(ring.input_bytes(&input), text.as_bytes());
            ring.return_buffer(input);
        }
        drop(peer);
        let end = await_next(&mut ring);
        let RingCompletion::Receive { result: Ok(0), input: None, more: false, .. } = end else {
            panic!("{end:?}")
        };
    }

    #[test]
    fn without_buffers_a_receive_ends_and_loses_nothing() {
        // Input that exceeds all buffers stays in the socket, and arrives after buffers are
        // returned.
        let mut ring = Ring::new().expect("a ring");
        let (local, mut peer) = UnixStream::pair().expect("a pair");
        let sent: Vec<u8> =
            (0..u32::from(INPUT_BUFFER_COUNT) + 44).flat_map(u32::to_le_bytes).collect();
        let (one_each, beyond) = sent.split_at(4 * usize::from(INPUT_BUFFER_COUNT));
        let (mut received, mut held) = (Vec::new(), Vec::new());
        ring.receive(CONN, local.as_fd());
        for chunk in one_each.chunks(4) {
            // Each chunk arrives before the next is sent, so it takes its own buffer.
            peer.write_all(chunk).expect("room");
            let RingCompletion::Receive { input: Some(input), .. } = await_next(&mut ring) else {
                panic!("a piece comes")
            };
            received.extend_from_slice(ring.input_bytes(&input));
            held.push(input);
        }
        peer.write_all(beyond).expect("room");
        let end = await_next(&mut ring);
        let RingCompletion::Receive { result: Err(libc::ENOBUFS), more: false, .. } = end else {
            panic!("{end:?}")
        };
        held.drain(..).for_each(|input| ring.return_buffer(input));
        ring.receive(CONN, local.as_fd());
        while received.len() < sent.len() {
            let RingCompletion::Receive { input: Some(input), .. } = await_next(&mut ring) else {
                panic!("the rest comes")
            };
            received.extend_from_slice(ring.input_bytes(&input));
            ring.return_buffer(input);
        }
        assert_eq!(received, sent);
    }

    #[test]
    fn a_stopped_receive_delivers_what_came_and_ends() {
        // A cancel is answered by a last completion, nothing is received afterwards, and the
        // receive can be rearmed.
        let mut ring = Ring::new().expect("a ring");
        let (local, mut peer) = UnixStream::pair().expect("a pair");
        ring.receive(CONN, local.as_fd());
        ring.submit();
        ring.stop_receiving(CONN);
        let end = await_next(&mut ring);
        let RingCompletion::Receive { result: Err(libc::ECANCELED), more: false, .. } = end else {
            panic!("{end:?}")
        };
        peer.write_all(b"later").expect("room");
        ring.wait(Duration::from_millis(20));
        assert_eq!(ring.next(), None);
        ring.receive(CONN, local.as_fd());
        let resumed = await_next(&mut ring);
        let RingCompletion::Receive { result: Ok(5), .. } = resumed else { panic!("{resumed:?}") };
    }

    #[test]
    fn operations_that_overflow_the_queue_all_complete() {
        // Operations that overflow the submission queue are submitted in batches, in order, and all
        // complete.
        const SENDS: usize = 3 * SQ_ENTRIES as usize + 5;
        let mut ring = Ring::new().expect("a ring");
        let (local, mut peer) = UnixStream::pair().expect("a pair");
        let reader = std::thread::spawn(move || {
            let mut all = vec![0; SENDS];
            peer.read_exact(&mut all).expect("all of it");
            all
        });
        let bytes: Vec<u8> = (0..SENDS).map(|nth| nth as u8).collect();
        for byte in bytes.chunks(1) {
            // SAFETY: `bytes` lives until the last completion was seen below.
            unsafe { ring.send(CONN, local.as_fd(), byte) };
        }
        for _ in 0..SENDS {
            let sent = await_next(&mut ring);
            let RingCompletion::Send { result: Ok(1), .. } = sent else { panic!("{sent:?}") };
        }
        let mut read = reader.join().expect("the reader");
        // A send that found the socket full may be overtaken by the next. The core has only one in
        // flight per connection.
        read.sort_unstable();
        let mut expected = bytes.clone();
        expected.sort_unstable();
        assert_eq!(read, expected);
    }

    #[test]
    fn an_armed_wakeup_completes_once() {
        // A signal before the read is armed counts, and the read consumes the count.
        let mut ring = Ring::new().expect("a ring");
        let wakeup_fd = eventfd().expect("an eventfd");
        let signal = || {
            let mut file = std::fs::File::from(wakeup_fd.try_clone().expect("a copy"));
            file.write_all(&1_u64.to_ne_bytes()).expect("a count");
        };
        signal();
        signal();
        ring.arm_wakeup(wakeup_fd.as_fd());
        assert_eq!(await_next(&mut ring), RingCompletion::Wakeup);
        assert!(!is_readable(wakeup_fd.as_fd(), 0), "both were taken");
        ring.arm_wakeup(wakeup_fd.as_fd());
        ring.wait(Duration::from_millis(20));
        assert_eq!(ring.next(), None);
        signal();
        assert_eq!(await_next(&mut ring), RingCompletion::Wakeup);
    }

    #[test]
    fn all_operations_end_when_they_are_cancelled() {
        // The kernel no longer references the ring's memory when it is dropped.
        let mut ring = Ring::new().expect("a ring");
        let wakeup_fd = eventfd().expect("an eventfd");
        let (local, _peer) = UnixStream::pair().expect("a pair");
        ring.receive(CONN, local.as_fd());
        ring.arm_wakeup(wakeup_fd.as_fd());
        ring.cancel_all();
        for _ in 0..2 {
            let end = await_next(&mut ring);
            assert!(
                matches!(
                    end,
                    RingCompletion::Wakeup
                        | RingCompletion::Receive { result: Err(libc::ECANCELED), .. }
                ),
                "{end:?}"
            );
        }
    }
}
