//! Replication in the core loop: passes the core's writes, and the connections of new replicas, to
//! the replication thread. A replica's TLS session continues in a
//! [proxy](crate::client::tls_proxy), and the core and the thread use its plaintext end.

use std::{io, mem, net::TcpStream, os::fd::OwnedFd};

use super::{
    super::connection::{ClientSocket, ReceiveState},
    CoreLoop,
};
use crate::{
    client::tls_proxy, os::tls::TlsSession, replication::primary::ReplEvent, runtime::lending,
};

impl CoreLoop {
    /// Propagates the writes of this event loop iteration, before anything else from it is sent.
    pub(super) fn propagate_to_replicas(&mut self) {
        lending::propagate_to_replicas(&mut self.actions, &self.handles);
        self.pending_replicas.append(&mut self.actions.attach_replicas);
        if !self.pending_replicas.is_empty() {
            self.hand_over_replicas();
        }
    }

    /// Hands over the connections of replicas that have received all their replies. The core keeps
    /// reading from them.
    fn hand_over_replicas(&mut self) {
        for replica in mem::take(&mut self.pending_replicas) {
            let Some(connection) =
                self.connections.get(replica.conn).filter(|connection| !connection.closing)
            else {
                continue;
            };
            let is_busy = connection.sending || !connection.send_buffer.is_empty();
            if is_busy || connection.tls.as_ref().is_some_and(|tls| !tls.accepts_output()) {
                self.pending_replicas.push(replica);
                continue;
            }
            if connection.tls.is_some() && connection.receive_state != ReceiveState::Off {
                // The kernel is still reading ciphertext.
                self.pause_input(replica.conn);
                self.pending_replicas.push(replica);
                continue;
            }
            let socket = match connection.tls.take() {
                None => connection.fd().try_clone_to_owned(),
                Some(tls) => start_tls_proxy(*tls, connection),
            };
            self.arm_receive(replica.conn);
            // From now on the replication thread writes to it.
            self.connections.revoke_direct_io(replica.conn);
            match socket {
                Ok(socket) => {
                    self.handles.replicas.send(ReplEvent::ReplicaConnected(replica, socket));
                }
                Err(error) => {
                    tracing::warn!("Closed replica {}: {error}", replica.ip);
                    self.connections.close(replica.conn);
                }
            }
        }
    }
}

/// Moves a connection's TLS session to a proxy thread. Returns the plaintext end.
fn start_tls_proxy(tls: TlsSession, connection: &mut ClientSocket) -> io::Result<OwnedFd> {
    let socket = TcpStream::from(connection.fd().try_clone_to_owned()?);
    let plain = OwnedFd::from(tls_proxy::spawn_proxy(tls.into_connection().into(), socket)?);
    let other = plain.try_clone()?;
    connection.replace_socket(plain);
    Ok(other)
}
