//! The core loop's listeners, and the setup of accepted connections.

use std::{
    io,
    os::fd::{AsRawFd, FromRawFd, OwnedFd},
};

use super::{super::connection::peer_of, CoreLoop, secure::HANDSHAKE_MAX_US};
use crate::{
    core::event::Event,
    origin::{Now, Peer},
    os::listener::Listener,
};

/// A listener and the state of its accept operation.
pub(super) struct Accepting {
    pub(super) listener: Listener,
    pub(super) armed: bool,
    /// The accept failed, usually for lack of file descriptors. The next tick rearms it.
    pub(super) failed: bool,
    /// The node no longer listens here. The entry is removed on the accept's last completion.
    pub(super) left: bool,
}

impl CoreLoop {
    pub(super) fn accepted(
        &mut self,
        listener: u32,
        result: Result<i32, i32>,
        more: bool,
        now: Now,
    ) {
        let accepting = &mut self.listeners[listener as usize];
        accepting.armed = more;
        let left = accepting.left && !more;
        let is_tls = accepting.listener.is_tls;
        match result {
            Ok(fd) => {
                accepting.failed = false;
                // SAFETY: the kernel has just created the descriptor, and nothing else owns it.
                self.welcome(unsafe { OwnedFd::from_raw_fd(fd) }, is_tls, now);
            }
            Err(libc::ECANCELED | libc::ECONNABORTED | libc::EINTR) => {}
            // The socket has stopped listening. It is about to be removed, or to listen again.
            Err(libc::EINVAL) => accepting.failed = true,
            Err(code) => {
                accepting.failed = true;
                let error = io::Error::from_raw_os_error(code);
                tracing::warn!("Error accepting a client connection: {error}");
            }
        }
        if left {
            self.listeners.remove(listener as usize);
        }
    }

    /// Updates the listeners to match the node's current set.
    pub(super) fn take_listeners(&mut self) {
        let listening = (*self.handles.listening.load()).clone();
        self.acceptor = listening.acceptor();
        let mut wanted = listening.of_core(self.core.id().0);
        let mut gone = Vec::new();
        for (number, accepting) in &mut self.listeners {
            if let Some(at) = wanted.iter().position(|listener| *listener == accepting.listener) {
                wanted.swap_remove(at);
            } else if accepting.armed && !accepting.left {
                accepting.left = true;
                self.ring.stop_accepting(number as u32);
            } else if !accepting.armed {
                gone.push(number);
            }
        }
        for number in gone {
            self.listeners.remove(number);
        }
        for listener in wanted {
            self.listeners.insert(Accepting { listener, armed: false, failed: false, left: false });
        }
    }

    /// Accepts pending connections from the node's own threads.
    pub(super) fn let_in(&mut self, now: Now) {
        while let Ok((socket, holds)) = self.door.try_recv() {
            if self.drain_told {
                continue;
            }
            let fd = socket.as_raw_fd();
            let conn = self.connections.insert(socket, None);
            self.core.step(
                Event::Accepted { conn, peer: Peer::Node { holds }, fd },
                now,
                &mut self.actions,
            );
            self.receive(conn);
        }
    }

    fn welcome(&mut self, socket: OwnedFd, is_tls: bool, now: Now) {
        if self.drain_told {
            return;
        }
        // Without a peer, the client has already disconnected.
        let Ok(peer) = peer_of(&socket) else { return };
        let fd = socket.as_raw_fd();
        let Ok(tls) = self.secure(is_tls) else { return };
        let conn = self.connections.insert(socket, tls);
        if is_tls {
            self.deadlines.push_back((conn, now.mono_us + HANDSHAKE_MAX_US));
        } else {
            self.connections.lend_socket(conn);
        }
        self.core.step(Event::Accepted { conn, peer, fd }, now, &mut self.actions);
        self.receive(conn);
    }
}
