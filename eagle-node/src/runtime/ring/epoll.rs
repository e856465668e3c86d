//! The epoll backend of a [`super::Ring`] (a core's queue of asynchronous I/O), for systems without
//! a usable io_uring. It makes the system calls that the kernel would make for a ring, and queues
//! the same completions.
//!
//! ```text
//!   submit, wait:   queued socket operations ─▶ send, epoll_ctl ───────────┐
//!                   queued file operations ───▶ thread pool ─▶ eventfd ─┐  │
//!                   epoll_wait ─▶ accept, recv, send; file results ◀────┘ ─┴─▶ completions
//! ```
//!
//! | module | contents |
//! | --- | --- |
//! | `sockets` | the accepts, receives and sends in flight |
//! | `file_pool` | the threads that perform file operations |
//! | `file_calls` | their system calls, with fallbacks for old kernels |
//!
//! The two eventfds are edge-triggered and never read: each signal causes an event, and their
//! counters cannot overflow in practice. From: epoll(7); Linux 4.18 has everything used here.

use std::{
    collections::VecDeque,
    io, mem,
    os::fd::{BorrowedFd, RawFd},
    time::{Duration, Instant},
};

use rustix::{
    buffer::spare_capacity,
    event::{
        PollFd, PollFlags, Timespec,
        epoll::{self, Event, EventData, EventFlags},
    },
    io::Errno,
};

use self::{file_pool::FilePool, sockets::SocketTable};
use super::{InputChunk, RingCompletion, SocketOp, file::FileOp};

mod file_calls;
mod file_pool;
mod sockets;

#[cfg(test)]
pub(super) use self::file_calls::populate_by_copying;

/// The most events per `epoll_wait`: one for each input buffer. The kernel reports any others first
/// in the next call.
const EVENTS_MAX: usize = super::INPUT_BUFFER_COUNT as usize;
/// The resolution of the timeout of `epoll_wait`. `epoll_pwait2` would need Linux 5.11.
const EPOLL_RESOLUTION: Duration = Duration::from_millis(1);

type CompletionQueue = VecDeque<RingCompletion>;

/// What a registered descriptor is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EventSource {
    /// The socket of the connection with this index.
    Connection(u32),
    /// The listener with this number.
    Listener(u32),
    Wakeup,
    FilePool,
}

impl EventSource {
    fn encode(self) -> EventData {
        let (kind, index) = match self {
            Self::Connection(index) => (0, index),
            Self::Listener(number) => (1, number),
            Self::Wakeup => (2, 0),
            Self::FilePool => (3, 0),
        };
        EventData::new_u64(kind << 32 | u64::from(index))
    }

    fn decode(data: EventData) -> Self {
        let index = data.u64() as u32;
        match data.u64() >> 32 {
            0 => Self::Connection(index),
            1 => Self::Listener(index),
            2 => Self::Wakeup,
            _ => Self::FilePool,
        }
    }
}

/// The state of the wait for the wake-up eventfd.
#[derive(Default)]
struct WakeupState {
    is_registered: bool,
    is_armed: bool,
    is_signalled: bool,
}

/// A core's epoll instance, and the operations that wait for it.
pub(super) struct EpollBackend {
    sockets: SocketTable,
    files: FilePool,
    /// Socket operations since the last submission, in order.
    queued: Vec<SocketOp>,
    completions: CompletionQueue,
    events: Vec<Event>,
    wakeup: WakeupState,
    /// Sleeps in flight: when each ends, and its operation number.
    timers: Vec<(Instant, u32)>,
    /// The last submission did not call `epoll_wait`.
    has_skipped_poll: bool,
}

impl EpollBackend {
    pub(super) fn new(file_threads: usize) -> io::Result<Self> {
        let (sockets, files) = (SocketTable::new()?, FilePool::new(file_threads)?);
        let (source, flags) = (EventSource::FilePool.encode(), EventFlags::IN | EventFlags::ET);
        epoll::add(sockets.epoll(), files.eventfd(), source, flags)?;
        Ok(Self {
            sockets,
            files,
            queued: Vec::new(),
            completions: VecDeque::new(),
            events: Vec::with_capacity(EVENTS_MAX),
            wakeup: WakeupState::default(),
            timers: Vec::new(),
            has_skipped_poll: false,
        })
    }

    pub(super) fn queue_socket_op(&mut self, op: SocketOp) {
        self.queued.push(op);
    }

    pub(super) fn queue_file_op(&mut self, operation: u32, op: FileOp) {
        match op {
            FileOp::Nop => {
                self.completions.push_back(RingCompletion::Storage { operation, result: Ok(0) });
            }
            FileOp::Sleep(delay) => self.timers.push((Instant::now() + delay, operation)),
            op => self.files.queue(operation, op),
        }
    }

    pub(super) fn queued_completions(&self) -> usize {
        self.completions.len()
    }

    pub(super) fn next_in_batch(&mut self, batch: &mut usize) -> Option<RingCompletion> {
        *batch = batch.checked_sub(1)?;
        self.completions.pop_front()
    }

    pub(super) fn input_bytes(&mut self, input: &InputChunk) -> &mut [u8] {
        self.sockets.input_bytes(input)
    }

    pub(super) fn return_buffer(&mut self, buffer: u16) {
        self.sockets.return_buffer(buffer);
    }

    pub(super) fn release_input_memory(&mut self) {
        self.sockets.release_input_memory();
    }

    pub(super) fn submit(&mut self) {
        self.wait(Duration::ZERO);
    }

    pub(super) fn wait(&mut self, timeout: Duration) {
        self.start_queued();
        // Sends usually complete at once, and the event loop turn that handles them ends here
        // again. So one poll serves both turns.
        let has_completions = !self.completions.is_empty();
        self.has_skipped_poll = has_completions && !self.has_skipped_poll;
        if self.has_skipped_poll {
            return;
        }
        let until_timer = self.timers.iter().map(|(due, _)| *due - Instant::now()).min();
        let timeout = if has_completions { Duration::ZERO } else { timeout };
        self.poll(until_timer.map_or(timeout, |until| until.min(timeout)));
        self.handle_events();
        if !self.timers.is_empty() {
            self.end_timers(Some(Instant::now()), libc::ETIME);
        }
    }

    pub(super) fn cancel_all(&mut self, timeout: Duration) -> io::Result<()> {
        self.start_queued();
        self.sockets.cancel_all(&mut self.completions);
        self.end_timers(None, libc::ECANCELED);
        self.wakeup.is_signalled = true;
        self.deliver_wakeup();
        // A system call that has started cannot be cancelled.
        let deadline = Instant::now() + timeout;
        while !self.files.is_idle() {
            let left = deadline.checked_duration_since(Instant::now());
            self.poll(left.ok_or(io::ErrorKind::TimedOut)?);
            self.handle_events();
        }
        Ok(())
    }

    fn start_queued(&mut self) {
        // Files first, because replies may be waiting for them.
        self.files.submit();
        let mut queued = mem::take(&mut self.queued);
        for op in queued.drain(..) {
            let (sockets, completions) = (&mut self.sockets, &mut self.completions);
            match op {
                SocketOp::Accept { listener, fd } => sockets.accept(listener, fd, completions),
                SocketOp::StopAccepting { listener } => {
                    sockets.end_accept(listener, libc::ECANCELED, completions);
                }
                SocketOp::Receive { tag, fd, mode } => sockets.receive(tag, fd, mode, completions),
                SocketOp::StopReceiving { tag } => sockets.stop_receiving(tag, completions),
                SocketOp::Send { tag, fd, bytes } => sockets.send(tag, fd, bytes, completions),
                SocketOp::AwaitWakeup { fd } => self.arm_wakeup(fd),
            }
        }
        self.queued = queued;
    }

    fn arm_wakeup(&mut self, fd: RawFd) {
        if !self.wakeup.is_registered {
            // SAFETY: an operation's descriptor is open until its completion.
            let fd = unsafe { BorrowedFd::borrow_raw(fd) };
            let (source, flags) = (EventSource::Wakeup.encode(), EventFlags::IN | EventFlags::ET);
            self.wakeup.is_registered = epoll::add(self.sockets.epoll(), fd, source, flags).is_ok();
            // If the kernel is out of memory, a spurious wake-up leads to another attempt.
            self.wakeup.is_signalled |= !self.wakeup.is_registered;
        }
        self.wakeup.is_armed = true;
        self.deliver_wakeup();
    }

    fn deliver_wakeup(&mut self) {
        if self.wakeup.is_armed && self.wakeup.is_signalled {
            (self.wakeup.is_armed, self.wakeup.is_signalled) = (false, false);
            self.completions.push_back(RingCompletion::Wakeup);
        }
    }

    /// Waits for events, and stores them in `events`. A long timeout is rounded up to milliseconds.
    fn poll(&mut self, mut timeout: Duration) {
        let timespec = |time| Timespec::try_from(time).expect("a core sleeps briefly");
        let epoll = self.sockets.epoll();
        self.events.clear();
        if !timeout.is_zero() && timeout < EPOLL_RESOLUTION {
            let mut readable = [PollFd::new(&epoll, PollFlags::IN)];
            if rustix::event::poll(&mut readable, Some(&timespec(timeout))) == Ok(0) {
                return;
            }
            timeout = Duration::ZERO;
        }
        match epoll::wait(epoll, spare_capacity(&mut self.events), Some(&timespec(timeout))) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => panic!("epoll_wait: {error}"),
        }
    }

    fn handle_events(&mut self) {
        for nth in 0..self.events.len() {
            let Event { flags, data } = self.events[nth];
            match EventSource::decode(data) {
                EventSource::Connection(index) => {
                    let events_left = self.events.len() - nth - 1;
                    self.sockets.on_socket_ready(index, flags, events_left, &mut self.completions);
                }
                EventSource::Listener(number) => {
                    self.sockets.on_listener_ready(number, flags, &mut self.completions);
                }
                EventSource::Wakeup => {
                    self.wakeup.is_signalled = true;
                    self.deliver_wakeup();
                }
                EventSource::FilePool => self.files.collect(&mut self.completions),
            }
        }
    }

    /// Ends the sleeps that are due by this time, or all of them, with an errno.
    fn end_timers(&mut self, by: Option<Instant>, errno: i32) {
        let is_due = |(due, _): &mut (Instant, u32)| by.is_none_or(|by| *due <= by);
        for (_, operation) in self.timers.extract_if(.., is_due) {
            self.completions.push_back(RingCompletion::Storage { operation, result: Err(errno) });
        }
    }
}

/// The result of a system call that returns -1 and sets `errno` on failure.
fn check_errno(result: isize) -> Result<usize, i32> {
    usize::try_from(result)
        .map_err(|_| io::Error::last_os_error().raw_os_error().unwrap_or(libc::EIO))
}
