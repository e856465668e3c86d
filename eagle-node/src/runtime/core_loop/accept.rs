//! The core loop's listeners, and the setup of accepted connections.
//!
//! An accept is *armed* in the ring (the core's queue of asynchronous I/O) and completes once per
//! connection. `more` says that it stays armed.

use std::{
    io,
    os::fd::{AsRawFd, FromRawFd, OwnedFd},
};

use super::{super::connection::peer_of, CoreLoop, tls_io::HANDSHAKE_TIMEOUT_US};
use crate::{
    client::{AdoptedTls, LoopbackConnection},
    core::{
        cluster::failover_group, connection::client_eviction::set_tls_memory, event::CoreEvent,
    },
    origin::{PeerAddr, TurnTime},
    os::{listener::ListenSocket, tls::TlsSession},
};

/// A listener and the state of its accept operation.
pub(super) struct ListenerState {
    pub(super) listener: ListenSocket,
    pub(super) armed: bool,
    /// The accept failed, usually for lack of file descriptors. The next tick rearms it.
    pub(super) failed: bool,
    /// The node no longer listens here. The entry is removed on the accept's last completion.
    pub(super) is_removed: bool,
}

impl CoreLoop {
    pub(super) fn on_accept_completion(
        &mut self,
        listener: u32,
        result: Result<i32, i32>,
        more: bool,
        now: TurnTime,
    ) {
        let state = &mut self.listeners[listener as usize];
        state.armed = more;
        let is_removed = state.is_removed && !more;
        let is_tls = state.listener.is_tls;
        match result {
            Ok(fd) => {
                state.failed = false;
                // SAFETY: the kernel has just created the descriptor, and nothing else owns it.
                self.add_connection(unsafe { OwnedFd::from_raw_fd(fd) }, is_tls, now);
            }
            Err(libc::ECANCELED | libc::ECONNABORTED | libc::EINTR) => {}
            // The socket has stopped listening. It is about to be removed, or to listen again.
            Err(libc::EINVAL) => state.failed = true,
            Err(code) => {
                state.failed = true;
                let error = io::Error::from_raw_os_error(code);
                tracing::warn!("A new client connection has failed: {error}");
            }
        }
        if is_removed {
            self.listeners.remove(listener as usize);
        }
    }

    /// Updates the listeners to match the node's current set.
    pub(super) fn refresh_listeners(&mut self) {
        let current = (*self.handles.listeners.load()).clone();
        let mut wanted = current.sockets_of_core(self.core.id().0);
        let mut gone = Vec::new();
        for (number, state) in &mut self.listeners {
            if let Some(at) = wanted.iter().position(|listener| *listener == state.listener) {
                wanted.swap_remove(at);
            } else if state.armed && !state.is_removed {
                state.is_removed = true;
                self.ring.stop_accepting(number as u32);
            } else if !state.armed {
                gone.push(number);
            }
        }
        for number in gone {
            self.listeners.remove(number);
        }
        for listener in wanted {
            self.listeners.insert(ListenerState {
                listener,
                armed: false,
                failed: false,
                is_removed: false,
            });
        }
    }

    /// Accepts pending connections from the node's own threads, and the clients of `primary-port`.
    pub(super) fn accept_loopback(&mut self, now: TurnTime) {
        while let Ok(connection) = self.loopback.try_recv() {
            if self.is_draining {
                continue;
            }
            if !matches!(connection.peer, PeerAddr::Internal { .. }) {
                // If the node was deposed meanwhile, the core may have closed its clients already.
                let group = self.handles.shared.failover_group();
                if group.is_some_and(|group| group.primary == Some(group.me)) {
                    self.add_client(connection, now);
                }
                continue;
            }
            let LoopbackConnection { socket, peer, .. } = connection;
            let fd = socket.as_raw_fd();
            let conn = self.connections.insert(socket, None);
            self.core.step(CoreEvent::Accepted { conn, peer, fd }, now, &mut self.actions);
            self.arm_receive(conn);
        }
    }

    fn add_connection(&mut self, socket: OwnedFd, is_tls: bool, now: TurnTime) {
        if self.is_draining {
            return;
        }
        // Without a peer, the client has already disconnected.
        let Ok(peer) = peer_of(&socket) else { return };
        let tls = if is_tls { AdoptedTls::Handshake } else { AdoptedTls::None };
        self.add_client(LoopbackConnection::new(socket, peer, tls), now);
    }

    fn add_client(&mut self, connection: LoopbackConnection, now: TurnTime) {
        let LoopbackConnection { socket, peer, tls, forwarder, names } = connection;
        let (fd, is_tls) = (socket.as_raw_fd(), !matches!(tls, AdoptedTls::None));
        let tls = match tls {
            AdoptedTls::Established(tls) => Ok(Some(Box::new(TlsSession::from_connection(*tls)))),
            AdoptedTls::None | AdoptedTls::Handshake => self.new_tls_session(is_tls),
        };
        let Ok(tls) = tls else { return };
        let tls_bytes = tls.as_ref().map_or(0, |tls| tls.memory());
        let conn = self.connections.insert(socket, tls);
        if is_tls {
            self.handshake_deadlines.push_back((conn, now.mono_us + HANDSHAKE_TIMEOUT_US));
        } else {
            self.connections.allow_direct_io(conn);
        }
        self.core.step(CoreEvent::Accepted { conn, peer, fd }, now, &mut self.actions);
        failover_group::set_forwarder(&mut self.core, conn, forwarder);
        if let Some(names) = &names {
            self.core.step(CoreEvent::CertificateVerified { conn, names }, now, &mut self.actions);
        }
        set_tls_memory(&mut self.core, conn, tls_bytes);
        self.arm_receive(conn);
    }
}
