//! The socket operations of the epoll backend: accepts, receives and sends that wait until their
//! socket is ready.
//!
//! Sockets are level-triggered, so one `recv` per event is enough, and whatever is left shows up in
//! the next *turn* (event loop iteration), after the other connections. Client sockets stay
//! blocking, because other threads use duplicates of some; each call passes `MSG_DONTWAIT` instead.
//!
//! Invariant: a socket is registered for exactly the operations that wait for it, and not at all if
//! there are none. Closing a descriptor would not remove it while a duplicate exists.
//!
//! As in io_uring, a *multishot* operation completes repeatedly, and `more` says that it continues.

use std::{
    io,
    os::fd::{AsFd, BorrowedFd, IntoRawFd, OwnedFd, RawFd},
};

use rustix::event::epoll::{self, CreateFlags, EventFlags};
use socket2::SockRef;

use super::{CompletionQueue, EventSource, check_errno};
use crate::runtime::ring::{
    ConnTag, INPUT_BUFFER_BYTES, INPUT_BUFFER_COUNT, InputChunk, ReceiveMode, RingCompletion,
    buffers::InputMemory,
};

/// The most connections accepted from a listener per event, so that a burst delays no requests.
const ACCEPTS_PER_EVENT: usize = 64;
/// The most buffers that a multishot receive fills per event: what a connection may run in a turn.
const BUFFERS_PER_EVENT: usize = 4;

/// A connection's operations that wait for its socket.
#[derive(Clone, Copy)]
struct WaitingOps {
    tag: ConnTag,
    fd: RawFd,
    receive: Option<ReceiveMode>,
    send: Option<(*const u8, u32)>,
}

impl WaitingOps {
    fn interest(&self) -> EventFlags {
        let mut interest = EventFlags::empty();
        interest.set(EventFlags::IN, self.receive.is_some());
        interest.set(EventFlags::OUT, self.send.is_some());
        interest
    }
}

/// The epoll instance, the sockets that are registered with it, and the input buffers.
pub(super) struct SocketTable {
    epoll: OwnedFd,
    /// By connection index.
    connections: Vec<Option<WaitingOps>>,
    /// By listener number.
    listeners: Vec<Option<RawFd>>,
    memory: InputMemory,
    /// The last one is used first, because it is likely in the CPU cache.
    free_buffers: Vec<u16>,
}

impl SocketTable {
    pub(super) fn new() -> io::Result<Self> {
        Ok(Self {
            epoll: epoll::create(CreateFlags::CLOEXEC)?,
            connections: Vec::new(),
            listeners: Vec::new(),
            memory: InputMemory::new(INPUT_BUFFER_COUNT)?,
            free_buffers: (0..INPUT_BUFFER_COUNT).rev().collect(),
        })
    }

    pub(super) fn epoll(&self) -> BorrowedFd<'_> {
        self.epoll.as_fd()
    }

    pub(super) fn input_bytes(&mut self, input: &InputChunk) -> &mut [u8] {
        self.memory.bytes(input)
    }

    pub(super) fn release_input_memory(&mut self) {
        self.memory.release_if_unused(0, &self.free_buffers);
    }

    pub(super) fn return_buffer(&mut self, buffer: u16) {
        self.free_buffers.push(buffer);
    }

    /// Starts a multishot accept.
    pub(super) fn accept(&mut self, listener: u32, fd: RawFd, completions: &mut CompletionQueue) {
        // SAFETY: an operation's descriptor is open until its last completion.
        let socket = unsafe { BorrowedFd::borrow_raw(fd) };
        let source = EventSource::Listener(listener).encode();
        // All cores listen on the same Unix socket, so a connection may be gone after its event.
        let registered = rustix::io::ioctl_fionbio(socket, true)
            .and_then(|()| epoll::add(&self.epoll, socket, source, EventFlags::IN));
        match registered {
            Ok(()) => *slot(&mut self.listeners, listener) = Some(fd),
            Err(error) => {
                let result = Err(error.raw_os_error());
                completions.push_back(RingCompletion::Accept { listener, result, more: false });
            }
        }
    }

    /// Ends an accept with an errno, if it is in flight.
    pub(super) fn end_accept(
        &mut self,
        listener: u32,
        errno: i32,
        completions: &mut CompletionQueue,
    ) {
        if let Some(fd) = slot(&mut self.listeners, listener).take() {
            self.deregister(fd);
            let result = Err(errno);
            completions.push_back(RingCompletion::Accept { listener, result, more: false });
        }
    }

    pub(super) fn on_listener_ready(
        &mut self,
        listener: u32,
        flags: EventFlags,
        completions: &mut CompletionQueue,
    ) {
        let fd = self.listeners[listener as usize].expect("a registered listener has an accept");
        // SAFETY: an operation's descriptor is open until its last completion.
        let socket = unsafe { BorrowedFd::borrow_raw(fd) };
        for _ in 0..ACCEPTS_PER_EVENT {
            let accepted = SockRef::from(&socket).accept();
            match accepted.map_err(|error| error.raw_os_error().unwrap_or(libc::EIO)) {
                Ok((client, _)) => {
                    let result = Ok(client.into_raw_fd());
                    completions.push_back(RingCompletion::Accept { listener, result, more: true });
                }
                // A Unix socket that was shut down. A blocking accept would fail like this.
                Err(libc::EAGAIN) if flags.contains(EventFlags::HUP) => {
                    return self.end_accept(listener, libc::EINVAL, completions);
                }
                Err(libc::EAGAIN) => return,
                Err(errno) => return self.end_accept(listener, errno, completions),
            }
        }
    }

    /// Starts a receive.
    pub(super) fn receive(
        &mut self,
        tag: ConnTag,
        fd: RawFd,
        mode: ReceiveMode,
        completions: &mut CompletionQueue,
    ) {
        // A single receive continues a burst or a large request, so its input is usually there.
        // Without a free buffer it waits for its event, and so takes turns with the others.
        let is_tried = match mode {
            ReceiveMode::Multishot => false,
            ReceiveMode::Once => self.free_buffers.len() > usize::from(INPUT_BUFFER_COUNT / 2),
            ReceiveMode::Into(..) => true,
        };
        if is_tried && let Some(completion) = self.try_receive(tag, fd, mode) {
            return completions.push_back(completion);
        }
        let ops = self.waiting_ops(tag, fd);
        debug_assert!(ops.receive.is_none(), "one receive at a time");
        self.update(WaitingOps { receive: Some(mode), ..ops }, completions);
    }

    /// Cancels a receive, if it is in flight.
    pub(super) fn stop_receiving(&mut self, tag: ConnTag, completions: &mut CompletionQueue) {
        if let Some(ops) = *slot(&mut self.connections, tag.index)
            && ops.tag == tag
            && ops.receive.is_some()
        {
            completions.push_back(failed_receive(tag, libc::ECANCELED));
            self.update(WaitingOps { receive: None, ..ops }, completions);
        }
    }

    /// Starts a send.
    pub(super) fn send(
        &mut self,
        tag: ConnTag,
        fd: RawFd,
        bytes: (*const u8, u32),
        completions: &mut CompletionQueue,
    ) {
        if let Some(completion) = try_send(tag, fd, bytes) {
            return completions.push_back(completion);
        }
        let ops = self.waiting_ops(tag, fd);
        debug_assert!(ops.send.is_none(), "one send at a time");
        self.update(WaitingOps { send: Some(bytes), ..ops }, completions);
    }

    /// Continues a connection's operations. It leaves a buffer for each of the `events_left`.
    pub(super) fn on_socket_ready(
        &mut self,
        index: u32,
        flags: EventFlags,
        events_left: usize,
        completions: &mut CompletionQueue,
    ) {
        let mut ops = self.connections[index as usize].expect("a registered socket has operations");
        let has_ended = flags.intersects(EventFlags::HUP | EventFlags::ERR);
        if let Some(bytes) = ops.send.filter(|_| has_ended || flags.contains(EventFlags::OUT))
            && let Some(completion) = try_send(ops.tag, ops.fd, bytes)
        {
            ops.send = None;
            completions.push_back(completion);
        }
        if let Some(mode) = ops.receive.filter(|_| has_ended || flags.contains(EventFlags::IN)) {
            for _ in 0..BUFFERS_PER_EVENT {
                let Some(completion) = self.try_receive(ops.tag, ops.fd, mode) else { break };
                let RingCompletion::Receive { result, more, .. } = completion else {
                    unreachable!("the completion of a receive")
                };
                completions.push_back(completion);
                ops.receive = more.then_some(mode);
                let is_full = result == Ok(INPUT_BUFFER_BYTES);
                if !more || !is_full || self.free_buffers.len() <= events_left {
                    break;
                }
            }
        }
        self.update(ops, completions);
    }

    /// Ends all operations with `ECANCELED`.
    pub(super) fn cancel_all(&mut self, completions: &mut CompletionQueue) {
        for listener in 0..self.listeners.len() as u32 {
            self.end_accept(listener, libc::ECANCELED, completions);
        }
        for ops in std::mem::take(&mut self.connections).into_iter().flatten() {
            self.deregister(ops.fd);
            fail_ops(&ops, libc::ECANCELED, completions);
        }
    }

    /// Receives once. Returns `None` if there is no input yet.
    fn try_receive(
        &mut self,
        tag: ConnTag,
        fd: RawFd,
        mode: ReceiveMode,
    ) -> Option<RingCompletion> {
        let (start, len, buffer) = match (mode, self.free_buffers.last()) {
            (ReceiveMode::Into(start, len), _) => (start, len as usize, None),
            (_, Some(&buffer)) => (self.memory.start_of(buffer), INPUT_BUFFER_BYTES, Some(buffer)),
            (_, None) => return Some(failed_receive(tag, libc::ENOBUFS)),
        };
        // SAFETY: the memory is a free input buffer, or what the caller has lent for this receive.
        let result = unsafe { libc::recv(fd, start.cast(), len, libc::MSG_DONTWAIT) };
        let result = check_errno(result);
        let input = match (result, buffer) {
            (Err(libc::EAGAIN), _) => return None,
            (Ok(len @ 1..), Some(buffer)) => {
                self.free_buffers.pop();
                Some(InputChunk { buffer, len })
            }
            _ => None,
        };
        let more = input.is_some() && mode == ReceiveMode::Multishot;
        Some(RingCompletion::Receive { tag, result, input, more })
    }

    /// The operations that wait for a connection's socket.
    fn waiting_ops(&mut self, tag: ConnTag, fd: RawFd) -> WaitingOps {
        let none = WaitingOps { tag, fd, receive: None, send: None };
        let ops = slot(&mut self.connections, tag.index).unwrap_or(none);
        assert!(ops.tag == tag && ops.fd == fd, "a socket was replaced during an operation");
        ops
    }

    /// Stores a connection's waiting operations, and registers its socket for them. If the kernel
    /// refuses that, they fail.
    fn update(&mut self, ops: WaitingOps, completions: &mut CompletionQueue) {
        let (index, interest) = (ops.tag.index, ops.interest());
        let waiting = (!interest.is_empty()).then_some(ops);
        let before = std::mem::replace(&mut self.connections[index as usize], waiting);
        // SAFETY: an operation's descriptor is open until its last completion has been handled.
        let socket = unsafe { BorrowedFd::borrow_raw(ops.fd) };
        let source = EventSource::Connection(index).encode();
        let result = match before {
            Some(before) if before.interest() == interest => return,
            Some(_) if interest.is_empty() => return self.deregister(ops.fd),
            Some(_) => epoll::modify(&self.epoll, socket, source, interest),
            None => epoll::add(&self.epoll, socket, source, interest),
        };
        if let Err(error) = result {
            self.connections[index as usize] = None;
            if before.is_some() {
                self.deregister(ops.fd);
            }
            fail_ops(&ops, error.raw_os_error(), completions);
        }
    }

    fn deregister(&self, fd: RawFd) {
        // SAFETY: an operation's descriptor is open until its last completion has been handled.
        let socket = unsafe { BorrowedFd::borrow_raw(fd) };
        epoll::delete(&self.epoll, socket).expect("the socket is open and registered");
    }
}

/// Sends once. Returns `None` if the socket is full.
fn try_send(tag: ConnTag, fd: RawFd, (start, len): (*const u8, u32)) -> Option<RingCompletion> {
    let flags = libc::MSG_DONTWAIT | libc::MSG_NOSIGNAL;
    // SAFETY: the caller of `Ring::send` keeps the bytes in place until the completion.
    let result = check_errno(unsafe { libc::send(fd, start.cast(), len as usize, flags) });
    (result != Err(libc::EAGAIN)).then_some(RingCompletion::Send { tag, result })
}

fn failed_receive(tag: ConnTag, errno: i32) -> RingCompletion {
    RingCompletion::Receive { tag, result: Err(errno), input: None, more: false }
}

fn fail_ops(ops: &WaitingOps, errno: i32, completions: &mut CompletionQueue) {
    completions.extend(ops.receive.map(|_| failed_receive(ops.tag, errno)));
    completions.extend(ops.send.map(|_| RingCompletion::Send { tag: ops.tag, result: Err(errno) }));
}

/// The entry of a table at an index. The table grows as needed.
fn slot<T: Clone>(table: &mut Vec<Option<T>>, index: u32) -> &mut Option<T> {
    let index = index as usize;
    if table.len() <= index {
        table.resize(index + 1, None);
    }
    &mut table[index]
}
