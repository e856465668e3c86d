//! The set of the node's listeners: its addresses, each core's socket for each of them, and the TLS
//! configuration. A *core* is a thread that serves one shard and its own clients. `CONFIG SET` of
//! `port`, `bind`, `tcp-keepalive` and `tls-*` changes it at runtime.
//!
//! ```text
//!   main thread:  opens the new listeners ─▶ publishes the set ─▶ shuts down the old listeners
//!   each core:    notified by CONFIG SET ─▶ accepts on the published set, and drops the rest
//! ```
//!
//! The main thread makes the change, because it resolves names and creates sockets, and because
//! that serializes changes. Listeners that are still wanted stay as they are. New ones are opened
//! before old ones are closed, so an unavailable port changes nothing. Only an old address that
//! conflicts with a new one (`127.0.0.1` and `*` on one port) is shut down first, and it listens
//! again if the change fails. A socket that is shut down stops accepting at once, however long a
//! core still holds it.

use std::{
    fs, io,
    net::{Shutdown, SocketAddr},
    os::unix::fs::MetadataExt as _,
    path::{self, Path, PathBuf},
};

use super::{
    listener::{self, ListenAddress, ListenConfig, ListenSocket},
    start_error::StartError,
};

/// An address and its listeners, one per core.
#[derive(Clone, Debug)]
pub(crate) struct BoundAddress {
    /// The address.
    pub(crate) address: SocketAddr,
    /// Indexed by core.
    pub(crate) listeners: Vec<ListenSocket>,
}

/// All listeners of the node.
#[derive(Clone, Debug)]
pub(crate) struct ListenerSet {
    tcp: Vec<BoundAddress>,
    /// The TLS listeners.
    tls: Vec<BoundAddress>,
    /// Each core's own port, indexed by core. These never change after startup.
    shard_ports: Vec<Vec<BoundAddress>>,
    /// Shared by all cores.
    unix: Option<UnixSocket>,
}

/// A listening Unix socket.
#[derive(Clone, Debug)]
struct UnixSocket {
    path: PathBuf,
    /// The socket file's device and inode.
    file_id: Option<(u64, u64)>,
    listener: ListenSocket,
}

impl ListenerSet {
    /// Listens on all configured addresses.
    ///
    /// # Errors
    /// An address is in use or does not belong to this machine, the Unix socket cannot be created,
    /// or none of the addresses belongs to this machine.
    pub(crate) fn new(wanted: &ListenConfig<'_>, cores: u16) -> Result<Self, StartError> {
        let [tcp, tls] = [wanted.port, wanted.tls_port].map(|port| {
            let bound = listener::listen_on_all(&wanted.addresses(port)?, wanted, cores, &[])?;
            match port {
                Some(port) if bound.is_empty() && !wanted.bind.is_empty() => {
                    Err(StartError::NoAddress { port })
                }
                _ => Ok(bound),
            }
        });
        let (tcp, tls) = (tcp?, tls?);
        let shard_ports = (0..cores).filter(|_| wanted.shard_ports > 0).map(|core| {
            let port = wanted.shard_ports.checked_add(core).ok_or_else(|| StartError::Listen {
                address: format!("port {}", u32::from(wanted.shard_ports) + u32::from(core)),
                error: io::ErrorKind::InvalidInput.into(),
            })?;
            listener::listen_on_all(&wanted.addresses(Some(port))?, wanted, 1, &[])
        });
        let shard_ports = shard_ports.collect::<Result<Vec<_>, _>>()?;
        if wanted.unix.is_empty() {
            return Ok(Self { tcp, tls, shard_ports, unix: None });
        }
        let failed = |error| StartError::Listen { address: wanted.unix.to_owned(), error };
        // It is removed at exit, whatever the working directory is then.
        let path = path::absolute(Path::new(wanted.unix)).map_err(failed)?;
        if listener::is_unix_socket_in_use(&path) {
            return Err(StartError::SocketTaken(path));
        }
        let listener = listener::listen_unix(&path, wanted).map_err(failed)?;
        let unix = UnixSocket { file_id: file_id_of(&path), path, listener };
        Ok(Self { tcp, tls, shard_ports, unix: Some(unix) })
    }

    /// Removes the Unix socket's file, unless it has been replaced.
    pub(crate) fn remove_unix_socket(&self) {
        if let Some(UnixSocket { path, file_id, .. }) = &self.unix
            && file_id_of(path) == *file_id
            && let Err(error) = fs::remove_file(path)
        {
            tracing::warn!("Could not remove the unix socket file {}: {error}", path.display());
        }
    }

    /// The addresses.
    pub(crate) fn addresses(&self) -> Vec<ListenAddress> {
        let unix = self.unix.iter().map(|unix| ListenAddress::Unix(unix.path.clone()));
        let tls = self.tls.iter().map(|bound| ListenAddress::Tls(bound.address));
        self.tcp
            .iter()
            .map(|bound| ListenAddress::Tcp(bound.address))
            .chain(tls)
            .chain(unix)
            .collect()
    }

    /// A core's listeners.
    pub(crate) fn sockets_of_core(&self, core: u16) -> Vec<ListenSocket> {
        let unix = self.unix.iter().map(|unix| unix.listener.clone());
        let of = |bound: &BoundAddress, is_tls: bool| {
            bound.listeners[usize::from(core)].clone().with_tls(is_tls)
        };
        let tcp = self.tcp.iter().map(|bound| of(bound, false));
        let shard_ports = self
            .shard_ports
            .get(usize::from(core))
            .into_iter()
            .flatten()
            .map(|bound| bound.listeners[0].clone());
        shard_ports
            .chain(tcp)
            .chain(self.tls.iter().map(|bound| of(bound, true)))
            .chain(unix)
            .collect()
    }

    /// Listens on the new addresses. TCP addresses that are no longer wanted stay open until
    /// [`Self::close_removed`]. The Unix socket is unchanged.
    ///
    /// # Errors
    /// As for [`Self::new`], except that having no address is allowed. The existing listeners stay
    /// open.
    pub(crate) fn rebind(&self, wanted: &ListenConfig<'_>, cores: u16) -> Result<Self, StartError> {
        let addresses = [wanted.addresses(wanted.port)?, wanted.addresses(wanted.tls_port)?];
        let split =
            |bounds: &'_ [BoundAddress], at: usize| -> (Vec<BoundAddress>, Vec<BoundAddress>) {
                let is_wanted = |bound: &BoundAddress| {
                    addresses[at].iter().any(|wanted| wanted.at == bound.address)
                };
                bounds.iter().cloned().partition(is_wanted)
            };
        let (kept_tcp, mut old) = split(&self.tcp, 0);
        let (kept_tls, old_tls) = split(&self.tls, 1);
        old.extend(old_tls);
        let overlaps = |bound: &&BoundAddress| {
            addresses.iter().flatten().any(|wanted| overlap(wanted.at, bound.address))
        };
        let conflicting: Vec<&BoundAddress> = old.iter().filter(overlaps).collect();
        conflicting.iter().for_each(|bound| bound.stop_listening());
        let listen = |at: usize, existing: &[BoundAddress]| {
            listener::listen_on_all(
                &addresses[at],
                wanted,
                cores,
                &existing.iter().collect::<Vec<_>>(),
            )
        };
        let listened = listen(0, &kept_tcp).and_then(|tcp| Ok((tcp, listen(1, &kept_tls)?)));
        if listened.is_err() {
            conflicting.iter().for_each(|bound| bound.listen_again(wanted.backlog));
        }
        let (tcp, tls) = listened?;
        Ok(Self { tcp, tls, shard_ports: self.shard_ports.clone(), unix: self.unix.clone() })
    }

    /// Stops listening on addresses that are not in `next`, so connections to them are refused.
    pub(crate) fn close_removed(&self, next: &Self) {
        for (old, next) in [(&self.tcp, &next.tcp), (&self.tls, &next.tls)] {
            let old =
                old.iter().filter(|bound| !next.iter().any(|next| next.address == bound.address));
            old.for_each(BoundAddress::stop_listening);
        }
    }

    /// Sets the keep-alive time that new connections inherit, in seconds. 0 means never.
    pub(crate) fn set_keepalive_time(&self, seconds: u32) {
        for listener in self
            .tcp
            .iter()
            .chain(&self.tls)
            .chain(self.shard_ports.iter().flatten())
            .flat_map(|bound| &bound.listeners)
        {
            if let Err(error) = listener.set_keepalive_time(seconds) {
                tracing::warn!(%error, "tcp-keepalive could not be set");
            }
        }
    }
}

impl BoundAddress {
    fn stop_listening(&self) {
        for listener in &self.listeners {
            // It may already have been shut down for a conflicting address.
            if let Err(error) = listener.socket().shutdown(Shutdown::Read)
                && error.kind() != io::ErrorKind::NotConnected
            {
                tracing::warn!(%error, address = %self.address, "could not stop listening");
            }
        }
    }

    fn listen_again(&self, backlog: u32) {
        for listener in &self.listeners {
            if let Err(error) = listener.listen(backlog) {
                tracing::error!(%error, address = %self.address, "could not listen again");
            }
        }
    }
}

/// A file's device and inode.
fn file_id_of(path: &Path) -> Option<(u64, u64)> {
    let metadata = fs::symlink_metadata(path).ok()?;
    Some((metadata.dev(), metadata.ino()))
}

/// Whether two addresses conflict, so that only one can be listened on.
fn overlap(a: SocketAddr, b: SocketAddr) -> bool {
    let any = a.ip().is_unspecified() || b.ip().is_unspecified();
    a.port() == b.port() && a.is_ipv4() == b.is_ipv4() && (any || a.ip() == b.ip())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    fn wanted(bind: &[String], port: u16) -> ListenConfig<'_> {
        ListenConfig {
            bind,
            port: Some(port),
            tls_port: None,
            unix: "",
            unix_mode: 0,
            backlog: 16,
            keepalive_s: 300,
            shard_ports: 0,
        }
    }

    fn bind_list(text: &str) -> Vec<String> {
        text.split_whitespace().map(str::to_owned).collect()
    }

    fn port_of(listeners: &ListenerSet) -> u16 {
        listeners.tcp[0].address.port()
    }

    fn connects(port: u16) -> bool {
        TcpStream::connect(("127.0.0.1", port)).is_ok()
    }

    #[test]
    fn a_change_opens_new_listeners_and_closes_old_ones() {
        // Changing the port: both accept until the old one is closed. Then only the new one does,
        // although the old sockets still exist.
        let bind = bind_list("127.0.0.1");
        let old = ListenerSet::new(&wanted(&bind, 0), 2).expect("a free port");
        let new = old.rebind(&wanted(&bind, 0), 2).expect("another");
        assert_eq!((connects(port_of(&old)), connects(port_of(&new))), (true, true));
        old.close_removed(&new);
        assert_eq!((connects(port_of(&old)), connects(port_of(&new))), (false, true));
    }

    #[test]
    fn listeners_that_are_still_wanted_are_kept() {
        // The same sockets keep listening. A conflicting address is shut down, and comes back if
        // the change fails.
        let (one, all) = (bind_list("127.0.0.1"), bind_list("*"));
        let old = ListenerSet::new(&wanted(&one, 0), 2).expect("a free port");
        let port = port_of(&old);
        let same = old.rebind(&wanted(&one, port), 2).expect("no change");
        assert_eq!(same.sockets_of_core(1), old.sockets_of_core(1), "the same sockets");
        let wide = same.rebind(&wanted(&all, port), 2).expect("ours are not in the way");
        same.close_removed(&wide);
        assert!(connects(port));
        let failing = bind_list("127.0.0.1 192.0.2.1");
        assert!(wide.rebind(&wanted(&failing, port), 2).is_err(), "an address of nobody");
        assert!(connects(port), "the old listener listens again");
        let twice = bind_list("127.0.0.1 127.0.0.1");
        assert!(wide.rebind(&wanted(&twice, port), 2).is_err(), "one address twice");
        assert!(connects(port));
    }

    #[test]
    fn a_port_in_use_changes_nothing() {
        // Neither alone nor as the second address. Listening nowhere is allowed, with port 0 or
        // optional addresses.
        let bind = bind_list("127.0.0.1");
        let old = ListenerSet::new(&wanted(&bind, 0), 2).expect("a free port");
        let other_program = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let taken = other_program.local_addr().expect("bound").port();
        assert!(matches!(old.rebind(&wanted(&bind, taken), 2), Err(StartError::PortTaken(_))));
        assert!(connects(port_of(&old)));
        let optional = bind_list("-192.0.2.1");
        for nowhere in [
            ListenConfig { port: None, ..wanted(&bind, 0) },
            wanted(&optional, taken),
            wanted(&[], taken),
        ] {
            assert!(old.rebind(&nowhere, 2).expect("nowhere").addresses().is_empty());
        }
    }
}
