//! Replicas in the core loop: what the core has changed goes to the thread that serves them, and so
//! does the connection of a replica that joins. If the replica speaks TLS, that goes on in a
//! [tunnel](crate::client::tls_proxy), and the core and the thread use its plain end.

use std::{io, mem, net::TcpStream, os::fd::OwnedFd};

use super::{
    super::connection::{Connection, Receiving},
    CoreLoop,
};
use crate::{client::tls_proxy, os::tls::Tls, replication::primary::Told, runtime::lending};

impl CoreLoop {
    /// Propagates this turn's writes before anything else from the turn is sent.
    pub(super) fn tell_replicas(&mut self) {
        lending::tell_replicas(&mut self.actions, &self.handles);
        self.joining.append(&mut self.actions.join);
        if !self.joining.is_empty() {
            self.let_join();
        }
    }

    /// Hands over the connections of replicas that have received all their replies. The core keeps
    /// reading from them.
    fn let_join(&mut self) {
        for joining in mem::take(&mut self.joining) {
            let Some(connection) =
                self.connections.get(joining.conn).filter(|connection| !connection.closing)
            else {
                continue;
            };
            let is_busy = connection.sending || !connection.flying.is_empty();
            if is_busy || connection.tls.as_ref().is_some_and(|tls| !tls.takes_output()) {
                self.joining.push(joining);
                continue;
            }
            if connection.tls.is_some() && connection.receiving != Receiving::Off {
                // The kernel is still reading ciphertext.
                self.pause(joining.conn);
                self.joining.push(joining);
                continue;
            }
            let socket = match connection.tls.take() {
                None => connection.fd().try_clone_to_owned(),
                Some(tls) => lay_tunnel(*tls, connection),
            };
            self.receive(joining.conn);
            // From now on the replication thread writes to it.
            self.connections.take_socket(joining.conn);
            match socket {
                Ok(socket) => {
                    // The thread only exits with the process.
                    let _ = self.handles.replicas.send(Told::Joins(joining, socket));
                }
                Err(error) => {
                    tracing::warn!("Closed replica {}: {error}", joining.ip);
                    self.connections.close(joining.conn);
                }
            }
        }
    }
}

/// Moves a connection's TLS session to a proxy thread. Returns the plaintext end.
fn lay_tunnel(tls: Tls, connection: &mut Connection) -> io::Result<OwnedFd> {
    let socket = TcpStream::from(connection.fd().try_clone_to_owned()?);
    let plain = OwnedFd::from(tls_proxy::lay(tls.into_connection().into(), socket)?);
    let other = plain.try_clone()?;
    connection.go_on_with(plain);
    Ok(other)
}
