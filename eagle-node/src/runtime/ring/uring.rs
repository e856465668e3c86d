//! The io_uring backend of a [`super::Ring`]. The operations of a *turn* (event loop iteration) are
//! submitted in a single system call, and input lands in a ring of provided buffers. With
//! `COOP_TASKRUN` the kernel does its work when the core enters it anyway, so a busy core is never
//! interrupted.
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
//! The kernel only treats linked operations as a chain if they are submitted in one piece.
//!
//! From: io_uring(7), io_uring_enter(2), io_uring_setup(2); Linux 6.1 or newer.

use std::{
    collections::VecDeque,
    io::{self, Write},
    os::{fd::AsRawFd, unix::net::UnixStream},
    ptr,
    sync::atomic::{AtomicU16, Ordering},
    time::Duration,
};

use io_uring::{
    IoUring, cqueue, opcode, squeue,
    types::{self, BufRingEntry, Fd},
};

use super::{
    AnonMapping, ConnTag, GENERATION_MASK, INPUT_BUFFER_BYTES, INPUT_BUFFER_COUNT, InputChunk,
    ReceiveMode, RingCompletion, SocketOp, buffers::InputMemory, file::FileOp,
};

/// The size of the submission queue. More operations in one turn cost an extra system call.
pub(super) const SQ_ENTRIES: u32 = 512;
/// The size of the completion queue. Any overflow waits in the kernel.
const CQ_ENTRIES: u32 = 8192;
/// The memory of the input buffers is worth releasing after this many uses.
const RELEASE_AFTER_USES: u64 = 16;
/// The kernel uses its buffers in turn, so all become resident. It gets a quarter more than the
/// largest batch of completions had within so many uses, in steps of so many. Each receive that
/// finds none adds a step.
const SIZING_USES: u64 = 2048;
const PROVIDED_BUFFERS_STEP: u16 = 8;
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
const RECLAIM: u64 = 7;
const KIND_SHIFT: u32 = 56;
const GENERATION_SHIFT: u32 = 32;

/// Checks that this process may use everything of io_uring that a ring needs, and that its user may
/// lock `locked_bytes` for each of `cores` cores.
///
/// # Errors
/// That of the system call that failed. `ENOMEM` means too little locked memory.
pub(crate) fn probe_io_uring(cores: u16, locked_bytes: usize) -> io::Result<()> {
    // As small as possible, because the kernel only releases its locked memory after a delay.
    let ring = create_ring(1, 2)?;
    // A seccomp profile may forbid each of the three system calls.
    ring.submit_and_wait(0)?;
    ring.submitter().register_probe(&mut io_uring::Probe::new())?;
    if locked_bytes == 0 {
        return Ok(());
    }
    // The limit applies to the sum over all processes of the user, which cannot be read. Registered
    // buffers count towards the same sum, and are released at once.
    let memory = AnonMapping::new(locked_bytes)?;
    let vector = libc::iovec { iov_base: memory.start.as_ptr().cast(), iov_len: locked_bytes };
    // SAFETY: no operation uses the buffers, and they are unregistered before they are unmapped.
    unsafe { ring.submitter().register_buffers(&vec![vector; usize::from(cores)]) }?;
    ring.submitter().unregister_buffers()
}

fn create_ring(submissions: u32, completions: u32) -> io::Result<IoUring> {
    IoUring::builder()
        .dontfork()
        .setup_single_issuer()
        .setup_coop_taskrun()
        .setup_taskrun_flag()
        .setup_cqsize(completions)
        .build(submissions)
}

/// A core's io_uring.
pub(super) struct UringBackend {
    /// Declared before the memory that its operations use, so that it is dropped first.
    ring: IoUring,
    buffers: ProvidedBuffers,
    reclaim: Option<BufferReclaim>,
    wakeup_count: Box<u64>,
    /// The duration of the last sleep with each operation number.
    delays: Vec<(u32, Box<types::Timespec>)>,
    /// Entries that did not fit into the submission queue.
    overflow: VecDeque<squeue::Entry>,
    /// The submission queue contains a chain of linked operations.
    has_chain: bool,
    chain_was_split: bool,
}

impl UringBackend {
    pub(super) fn new(buffer_count: u16) -> io::Result<Self> {
        let ring = create_ring(SQ_ENTRIES, CQ_ENTRIES)?;
        let buffers = ProvidedBuffers::new(&ring, buffer_count)?;
        Ok(Self {
            ring,
            buffers,
            reclaim: None,
            wakeup_count: Box::new(0),
            delays: Vec::new(),
            overflow: VecDeque::new(),
            has_chain: false,
            chain_was_split: false,
        })
    }

    #[inline]
    pub(super) fn queue_socket_op(&mut self, op: SocketOp) {
        let entry = match op {
            SocketOp::Accept { listener, fd } => {
                let entry = opcode::AcceptMulti::new(Fd(fd)).flags(libc::SOCK_CLOEXEC).build();
                entry.user_data(user_data(ACCEPT, listener))
            }
            SocketOp::StopAccepting { listener } => cancel_entry(user_data(ACCEPT, listener)),
            SocketOp::Receive { tag, fd, mode } => {
                receive_entry(Fd(fd), mode).user_data(conn_user_data(RECEIVE, tag))
            }
            SocketOp::StopReceiving { tag } => cancel_entry(conn_user_data(RECEIVE, tag)),
            SocketOp::Send { tag, fd, bytes } => {
                let send = opcode::Send::new(Fd(fd), bytes.0, bytes.1).flags(libc::MSG_NOSIGNAL);
                send.build().user_data(conn_user_data(SEND, tag))
            }
            SocketOp::AwaitWakeup { fd } => {
                let count = ptr::from_mut(&mut *self.wakeup_count).cast();
                opcode::Read::new(Fd(fd), count, 8).build().user_data(user_data(WAKEUP, 0))
            }
        };
        self.push(entry);
    }

    pub(super) fn queue_file_op(&mut self, operation: u32, op: FileOp) {
        let cwd = Fd(libc::AT_FDCWD);
        let entry = match op {
            FileOp::Write { fd, offset, bytes, is_linked } => {
                self.has_chain |= is_linked;
                let entry = opcode::Write::new(Fd(fd), bytes.0, bytes.1).offset(offset).build();
                if is_linked { entry.flags(squeue::Flags::IO_LINK) } else { entry }
            }
            FileOp::WriteVectors { fd, offset, vectors, mode } => {
                let flags = if mode.is_synced { libc::RWF_DSYNC } else { 0 };
                let write = opcode::Writev::new(Fd(fd), vectors.0, vectors.1).offset(offset);
                let entry = write.rw_flags(flags as _).build();
                if mode.is_async { entry.flags(squeue::Flags::ASYNC) } else { entry }
            }
            FileOp::Read { fd, offset, bytes } => {
                opcode::Read::new(Fd(fd), bytes.0, bytes.1).offset(offset).build()
            }
            FileOp::Sync { fd } => {
                opcode::Fsync::new(Fd(fd)).flags(types::FsyncFlags::DATASYNC).build()
            }
            FileOp::Fallocate { fd, mode, offset, len } => {
                opcode::Fallocate::new(Fd(fd), len).offset(offset).mode(mode).build()
            }
            FileOp::Advise { fd, advice, offset, len } => {
                opcode::Fadvise::new(Fd(fd), len as libc::off_t, advice).offset(offset).build()
            }
            FileOp::Open { path, flags, mode } => {
                opcode::OpenAt::new(cwd, path).flags(flags).mode(mode).build()
            }
            FileOp::Rename { from, to } => opcode::RenameAt::new(cwd, from, cwd, to).build(),
            FileOp::Remove { path } => opcode::UnlinkAt::new(cwd, path).build(),
            FileOp::Populate { bytes } => {
                let advice = libc::MADV_POPULATE_READ;
                opcode::Madvise::new(bytes.0.cast(), bytes.1.into(), advice).build()
            }
            FileOp::Nop => opcode::Nop::new().build(),
            FileOp::Sleep(delay) => {
                self.delays.retain(|(number, _)| *number != operation);
                self.delays.push((operation, Box::new(delay.into())));
                let (_, timespec) = self.delays.last().expect("just pushed");
                opcode::Timeout::new(&raw const **timespec).build()
            }
        };
        self.push(entry.user_data(user_data(STORAGE, operation)));
    }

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

    pub(super) fn take_chain_was_split(&mut self) -> bool {
        std::mem::take(&mut self.chain_was_split)
    }

    pub(super) fn queued_completions(&mut self) -> usize {
        self.ring.completion().len()
    }

    pub(super) fn next_in_batch(&mut self, batch: &mut usize) -> Option<RingCompletion> {
        loop {
            *batch = batch.checked_sub(1)?;
            let entry = self.ring.completion().next()?;
            self.buffers.batch_uses += usize::from(cqueue::buffer_select(entry.flags()).is_some());
            self.buffers.batch_max = self.buffers.batch_max.max(self.buffers.batch_uses);
            if *batch == 0 && self.ring.completion().is_empty() {
                self.buffers.batch_uses = 0;
            }
            if entry.user_data() >> KIND_SHIFT == RECLAIM {
                self.on_reclaimed(cqueue::buffer_select(entry.flags()));
            } else if let Some(completion) = decode_completion(&entry) {
                if entry.result() == -libc::ENOBUFS && self.reclaim.is_none() {
                    self.buffers.set_wanted(self.buffers.wanted + PROVIDED_BUFFERS_STEP);
                }
                return Some(completion);
            }
        }
    }

    pub(super) fn input_bytes(&mut self, input: &InputChunk) -> &mut [u8] {
        self.buffers.memory.bytes(input)
    }

    pub(super) fn return_buffer(&mut self, buffer: u16) {
        self.buffers.uses += 1;
        self.buffers.provide(buffer);
        if self.buffers.uses.is_multiple_of(SIZING_USES) {
            self.buffers.resize();
            self.buffers.batch_max = 0;
        }
    }

    pub(super) fn input_buffer_count(&self) -> u16 {
        self.buffers.memory.count()
    }

    /// The kernel may fill a provided buffer at any moment. So this first takes all of them back,
    /// by receiving one byte into each.
    pub(super) fn release_input_memory(&mut self) {
        if self.buffers.uses < RELEASE_AFTER_USES || self.reclaim.is_some() {
            return;
        }
        let Ok((socket, mut sender)) = UnixStream::pair() else { return };
        if sender.write_all(&[0; INPUT_BUFFER_COUNT as usize]).is_err() {
            return;
        }
        let receive = opcode::Recv::new(Fd(socket.as_raw_fd()), ptr::null_mut(), 1);
        let entry = receive.buf_group(BUFFER_GROUP).build().flags(squeue::Flags::BUFFER_SELECT);
        let pending = self.input_buffer_count() - self.buffers.spare.len() as u16;
        (0..pending).for_each(|_| self.push(entry.clone().user_data(user_data(RECLAIM, 0))));
        self.buffers.uses = 0;
        self.reclaim = Some(BufferReclaim { _socket: socket, pending, taken: Vec::new() });
    }

    #[cold]
    fn on_reclaimed(&mut self, buffer: Option<u16>) {
        let reclaim = self.reclaim.as_mut().expect("its receives are in flight");
        reclaim.pending -= 1;
        reclaim.taken.extend(buffer);
        if let Some(reclaim) = self.reclaim.take_if(|reclaim| reclaim.pending == 0) {
            self.buffers.spare.extend(reclaim.taken);
            self.buffers.memory.release_if_unused(0, &self.buffers.spare);
            self.buffers.batch_max = 0;
            self.buffers.resize();
        }
    }

    /// Submits queued operations and lets the kernel run its task work, without waiting. Makes no
    /// system call if neither is needed.
    pub(super) fn submit(&mut self) {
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

    pub(super) fn wait(&mut self, timeout: Duration) {
        self.refill();
        if !self.overflow.is_empty() {
            return self.submit();
        }
        self.enter(Some(timeout));
    }

    pub(super) fn cancel_all(&mut self, timeout: Duration) -> io::Result<()> {
        self.submit();
        let any = types::CancelBuilder::any();
        match self.ring.submitter().register_sync_cancel(Some(timeout.into()), any) {
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => Ok(()),
            result => result,
        }
    }

    fn push(&mut self, entry: squeue::Entry) {
        if !self.overflow.is_empty() {
            self.overflow.push_back(entry);
            return;
        }
        // SAFETY: the entry's memory and descriptors live until its last completion. This struct
        // owns the eventfd count, the delays and the input buffers, and the callers of `Ring`
        // guarantee the rest.
        if unsafe { self.ring.submission().push(&entry) }.is_err() {
            self.overflow.push_back(entry);
            self.refill();
        }
    }

    /// Moves overflowed entries into the submission queue, as far as they fit.
    #[inline]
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

fn user_data(kind: u64, index: u32) -> u64 {
    kind << KIND_SHIFT | u64::from(index)
}

fn conn_user_data(kind: u64, tag: ConnTag) -> u64 {
    user_data(kind, tag.index) | u64::from(tag.generation) << GENERATION_SHIFT
}

fn receive_entry(fd: Fd, mode: ReceiveMode) -> squeue::Entry {
    match mode {
        ReceiveMode::Multishot => opcode::RecvMulti::new(fd, BUFFER_GROUP).build(),
        ReceiveMode::Once => {
            let receive = opcode::Recv::new(fd, ptr::null_mut(), INPUT_BUFFER_BYTES as u32);
            receive.buf_group(BUFFER_GROUP).build().flags(squeue::Flags::BUFFER_SELECT)
        }
        ReceiveMode::Into(start, len) => opcode::Recv::new(fd, start, len).build(),
    }
}

/// The entry that cancels the operation with this user data.
fn cancel_entry(target: u64) -> squeue::Entry {
    let entry = opcode::AsyncCancel::new(target).build();
    entry.user_data(user_data(CANCEL, 0)).flags(squeue::Flags::SKIP_SUCCESS)
}

/// Returns `None` for a cancel that found nothing, which nobody waits for.
fn decode_completion(entry: &cqueue::Entry) -> Option<RingCompletion> {
    let (user_data, result, flags) = (entry.user_data(), entry.result(), entry.flags());
    let more = cqueue::more(flags);
    let index = u32::try_from(user_data & u64::from(u32::MAX)).expect("masked");
    let generation =
        u32::try_from(user_data >> GENERATION_SHIFT).expect("shifted") & GENERATION_MASK;
    let tag = ConnTag { index, generation };
    let number = usize::try_from(result).map_err(|_| -result);
    Some(match user_data >> KIND_SHIFT {
        ACCEPT => RingCompletion::Accept { listener: index, result: number.map(|_| result), more },
        RECEIVE => {
            let len = number.unwrap_or(0);
            let input = cqueue::buffer_select(flags).map(|buffer| InputChunk { buffer, len });
            RingCompletion::Receive { tag, result: number, input, more }
        }
        SEND => RingCompletion::Send { tag, result: number },
        WAKEUP => RingCompletion::Wakeup,
        STORAGE => RingCompletion::Storage { operation: index, result: number },
        CANCEL => return None,
        kind => unreachable!("no operation is of kind {kind}"),
    })
}

/// The receives that take the input buffers back from the kernel.
struct BufferReclaim {
    _socket: UnixStream,
    pending: u16,
    taken: Vec<u16>,
}

/// The input buffers, and the ring that provides them to the kernel.
struct ProvidedBuffers {
    /// The ring's entries. The kernel takes them from the head, and `put` adds them at the tail.
    entries: AnonMapping,
    memory: InputMemory,
    tail: u16,
    /// The buffers from this number on are kept in `spare` when they are returned.
    wanted: u16,
    spare: Vec<u16>,
    /// The buffers in the current batch of completions, and the most in a recent one.
    batch_uses: usize,
    batch_max: usize,
    /// How many were returned since their memory was released.
    uses: u64,
}

impl ProvidedBuffers {
    fn new(ring: &IoUring, count: u16) -> io::Result<Self> {
        let entries =
            AnonMapping::new(usize::from(INPUT_BUFFER_COUNT) * size_of::<BufRingEntry>())?;
        let memory = InputMemory::new(count)?;
        // SAFETY: `entries` is page-aligned, has `INPUT_BUFFER_COUNT` entries, and lives as long as
        // the ring that it is registered with.
        unsafe {
            ring.submitter().register_buf_ring_with_flags(
                entries.start.as_ptr() as u64,
                INPUT_BUFFER_COUNT,
                BUFFER_GROUP,
                0,
            )?;
        };
        let spare = (0..count).collect();
        let mut buffers = Self {
            entries,
            memory,
            tail: 0,
            wanted: 0,
            spare,
            batch_uses: 0,
            batch_max: 0,
            uses: 0,
        };
        buffers.resize();
        Ok(buffers)
    }

    /// Gives the kernel as many buffers as the recent batches need.
    #[cold]
    fn resize(&mut self) {
        let used = self.batch_max.clamp(1, INPUT_BUFFER_COUNT.into()) as u16;
        self.set_wanted((used + used / 4).next_multiple_of(PROVIDED_BUFFERS_STEP));
    }

    #[cold]
    fn set_wanted(&mut self, count: u16) {
        self.wanted = count.min(self.memory.count());
        let wanted = Vec::from_iter(self.spare.extract_if(.., |buffer| *buffer < self.wanted));
        wanted.into_iter().for_each(|buffer| self.put(buffer));
    }

    /// Gives a buffer back to the kernel, if it is still wanted.
    fn provide(&mut self, buffer: u16) {
        if buffer < self.wanted {
            return self.put(buffer);
        }
        self.spare.push(buffer);
        self.memory.release_if_unused(self.wanted, &self.spare);
    }

    fn put(&mut self, buffer: u16) {
        let base: *mut BufRingEntry = self.entries.start.as_ptr().cast();
        // SAFETY: the index is below `INPUT_BUFFER_COUNT`, so the entry is within `entries`; the
        // kernel does not read it before the tail passes it. The tail shares the first entry's
        // reserved half-word, which entries' setters leave alone.
        unsafe {
            let entry = &mut *base.add(usize::from(self.tail & (INPUT_BUFFER_COUNT - 1)));
            entry.set_addr(self.memory.start_of(buffer) as u64);
            entry.set_len(INPUT_BUFFER_BYTES as u32);
            entry.set_bid(buffer);
            self.tail = self.tail.wrapping_add(1);
            let shared: *const AtomicU16 = BufRingEntry::tail(base).cast();
            (*shared).store(self.tail, Ordering::Release);
        }
    }
}
