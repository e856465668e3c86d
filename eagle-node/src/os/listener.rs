//! Listening sockets. Each core (a thread that serves one shard) has its own socket for each
//! address, all on one port, and the kernel spreads connections over them (`SO_REUSEPORT`).
//!
//! `SO_REUSEPORT` alone would let two servers of one user share a port unnoticed. So the first
//! core's socket listens without it, which fails if another process listens there, and sets it
//! afterwards. No listening socket is closed during startup, because that would reset an early
//! client.
//!
//! Options that accepted sockets inherit (no delay, keep-alive) are set here once, not on each
//! connection. All cores accept on the same Unix socket. `bind`, `tcp-backlog` and `unixsocketperm`
//! mean the same as in Redis. See socket(7), tcp(7), unix(7).

use std::{
    fmt,
    fs::{self, Permissions},
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs},
    os::{
        fd::{AsFd, BorrowedFd},
        unix::fs::{FileTypeExt, PermissionsExt},
    },
    path::{Path, PathBuf},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use socket2::{Domain, Protocol, SockAddr, Socket, TcpKeepalive, Type};

use super::{listen_addresses::BoundAddress, start_error::StartError};

/// How long a process that has just exited may still hold a port.
const PORT_RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// Where to listen, from the configuration.
#[derive(Clone, Debug)]
pub(crate) struct ListenConfig<'a> {
    /// Addresses in the syntax of Redis' `bind`.
    pub(crate) bind: &'a [String],
    /// The TCP port, if any. 0 means any free port.
    pub(crate) port: Option<u16>,
    /// The TLS port, if any. 0 means any free port.
    pub(crate) tls_port: Option<u16>,
    /// Path of the Unix socket, empty for none.
    pub(crate) unix: &'a str,
    /// Its mode, or 0 to leave it unchanged.
    pub(crate) unix_mode: u32,
    /// The listen backlog.
    pub(crate) backlog: u32,
    /// Idle seconds before the kernel sends keep-alive probes, or 0 for never.
    pub(crate) keepalive_s: u32,
    /// The first of the per-core TCP ports, or 0 for none.
    pub(crate) shard_ports: u16,
}

/// An address on which the node listens.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListenAddress {
    /// TCP.
    Tcp(SocketAddr),
    /// TLS over TCP.
    Tls(SocketAddr),
    /// A Unix socket at this path.
    Unix(PathBuf),
}

impl fmt::Display for ListenAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(address) => write!(f, "tcp {address}"),
            Self::Tls(address) => write!(f, "tls {address}"),
            Self::Unix(path) => write!(f, "unix {}", path.display()),
        }
    }
}

/// One core's socket for an address.
#[derive(Clone, Debug)]
pub(crate) struct ListenSocket {
    socket: Arc<Socket>,
    /// Its connections use TLS.
    pub(crate) is_tls: bool,
}

impl ListenSocket {
    /// Its descriptor.
    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    pub(crate) fn socket(&self) -> &Socket {
        &self.socket
    }

    /// The same socket, with or without TLS on its connections.
    pub(crate) fn with_tls(self, is_tls: bool) -> Self {
        Self { is_tls, ..self }
    }

    /// Starts listening, with this backlog.
    pub(crate) fn listen(&self, backlog: u32) -> io::Result<()> {
        self.socket.listen(clamp_backlog(backlog))
    }

    /// Sets the keep-alive time of connections accepted from now on, in seconds. 0 means never.
    pub(crate) fn set_keepalive_time(&self, seconds: u32) -> io::Result<()> {
        set_keepalive(&self.socket, seconds)
    }
}

impl PartialEq for ListenSocket {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.socket, &other.socket)
    }
}

/// A resolved entry of `bind`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BindAddress {
    /// Where to listen.
    pub(crate) at: SocketAddr,
    /// It has a leading minus sign, so it need not belong to this machine.
    is_optional: bool,
}

impl ListenConfig<'_> {
    /// Resolves the TCP addresses of `bind` for a port, if there is one. May block on DNS.
    ///
    /// # Errors
    /// A name is unknown.
    pub(crate) fn addresses(&self, port: Option<u16>) -> Result<Vec<BindAddress>, StartError> {
        let Some(port) = port else { return Ok(Vec::new()) };
        let address = |bind: &String| {
            let (name, is_optional) =
                bind.strip_prefix('-').map_or((bind.as_str(), false), |name| (name, true));
            Ok(BindAddress { at: resolve(name, port)?, is_optional })
        };
        self.bind.iter().map(address).collect()
    }
}

/// Listens on these addresses, all on one port, with one listener per core. Addresses already being
/// listened on are taken from `existing`.
///
/// # Errors
/// An address is in use, or does not belong to this machine.
pub(crate) fn listen_on_all(
    addresses: &[BindAddress],
    config: &ListenConfig<'_>,
    cores: u16,
    existing: &[&BoundAddress],
) -> Result<Vec<BoundAddress>, StartError> {
    let mut all: Vec<BoundAddress> = Vec::new();
    for BindAddress { at, is_optional } in addresses {
        let mut address = *at;
        // All addresses share the same free port.
        address.set_port(all.first().map_or(at.port(), |first| first.address.port()));
        if all.iter().any(|bound| bound.address == address) {
            return Err(StartError::PortTaken(address));
        }
        if let Some(bound) = existing.iter().find(|bound| bound.address == address) {
            all.push((*bound).clone());
            continue;
        }
        match listen_tcp(address, config, cores) {
            Ok((bound, listeners)) => all.push(BoundAddress { address: bound, listeners }),
            Err(error)
                if is_family_unsupported(&error)
                    || *is_optional && is_address_unavailable(&error) =>
            {
                tracing::debug!(%address, %error, "not listening on an optional address");
            }
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                return Err(StartError::PortTaken(address));
            }
            Err(error) => {
                return Err(StartError::Listen { address: address.to_string(), error });
            }
        }
    }
    Ok(all)
}

/// Checks that these addresses can be bound, without retrying.
///
/// # Errors
/// The first address that is in use or not permitted for this user. Whether it belongs to this
/// machine is not checked.
pub(crate) fn check_bindable(addresses: &[BindAddress]) -> Result<(), StartError> {
    for BindAddress { at, .. } in addresses {
        // A bind fails if another process listens there. Listening would briefly steal its clients.
        match tcp_socket(*at).and_then(|socket| socket.bind(&SockAddr::from(*at))) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                return Err(StartError::PortTaken(*at));
            }
            Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                return Err(StartError::Listen { address: at.to_string(), error });
            }
            _ => {}
        }
    }
    Ok(())
}

/// Resolves an entry of `bind`. For a name with several addresses, returns the first.
pub(crate) fn resolve(name: &str, port: u16) -> Result<SocketAddr, StartError> {
    let unknown = |error| StartError::Listen { address: name.to_owned(), error };
    match name {
        "*" => Ok((Ipv4Addr::UNSPECIFIED, port).into()),
        "::*" => Ok((Ipv6Addr::UNSPECIFIED, port).into()),
        name => {
            let mut found = (name, port).to_socket_addrs().map_err(unknown)?;
            found.next().ok_or_else(|| unknown(io::ErrorKind::NotFound.into()))
        }
    }
}

/// Options of a listening socket.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SocketOptions {
    /// The listen backlog.
    pub(crate) backlog: u32,
    /// Idle seconds before the kernel sends keep-alive probes, or 0 for never.
    pub(crate) keepalive_s: u32,
}

/// Listens on an address exclusively. A killed process only releases its sockets when the kernel
/// has torn down its io_uring rings, a few milliseconds after it exits, so a port that is in use is
/// retried briefly.
pub(crate) fn listen_exclusive(address: SocketAddr, options: SocketOptions) -> io::Result<Socket> {
    let deadline = Instant::now() + PORT_RELEASE_TIMEOUT;
    loop {
        match listen_at(address, options, false) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < deadline => {
                thread::sleep(PORT_RELEASE_TIMEOUT / 50);
            }
            result => return result,
        }
    }
}

/// Listens on an address exclusively, without retrying.
pub(crate) fn try_listen_exclusive(
    address: SocketAddr,
    options: SocketOptions,
) -> io::Result<Socket> {
    listen_at(address, options, false)
}

/// Creates one socket per core on an address that no other process listens on.
fn listen_tcp(
    address: SocketAddr,
    config: &ListenConfig<'_>,
    cores: u16,
) -> io::Result<(SocketAddr, Vec<ListenSocket>)> {
    let options = SocketOptions { backlog: config.backlog, keepalive_s: config.keepalive_s };
    let first = listen_exclusive(address, options)?;
    let bound = first.local_addr()?.as_socket().expect("bound to one");
    first.set_reuse_port(true)?;
    let others = (1..cores).map(|_| listen_at(bound, options, true));
    let sockets = std::iter::once(Ok(first)).chain(others);
    let listener = |socket| ListenSocket { socket: Arc::new(socket), is_tls: false };
    Ok((bound, sockets.map(|socket| socket.map(listener)).collect::<io::Result<_>>()?))
}

/// An unbound socket of the address's family.
fn tcp_socket(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(address), Type::STREAM, Some(Protocol::TCP))?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.set_reuse_address(true)?;
    Ok(socket)
}

/// Listens on an address, exclusively or shared with other sockets of this process.
fn listen_at(address: SocketAddr, options: SocketOptions, is_shared: bool) -> io::Result<Socket> {
    let socket = tcp_socket(address)?;
    if is_shared {
        socket.set_reuse_port(true)?;
    }
    socket.set_tcp_nodelay(true)?;
    set_keepalive(&socket, options.keepalive_s)?;
    socket.bind(&address.into())?;
    socket.listen(clamp_backlog(options.backlog))?;
    Ok(socket)
}

/// Sets the idle seconds before the kernel sends keep-alive probes. 0 means never.
pub(crate) fn set_keepalive(socket: &Socket, seconds: u32) -> io::Result<()> {
    if seconds == 0 {
        socket.set_keepalive(false)
    } else {
        socket.set_tcp_keepalive(&keepalive(seconds))
    }
}

/// The backlog as the kernel expects it.
fn clamp_backlog(backlog: u32) -> i32 {
    i32::try_from(backlog).unwrap_or(i32::MAX)
}

/// As in Redis: the first probe after the interval, then three more within the same time again.
/// Linux accepts at most 32,767 s.
fn keepalive(seconds: u32) -> TcpKeepalive {
    const SECONDS_MAX: u32 = 32_767;
    let seconds = seconds.min(SECONDS_MAX);
    let idle = Duration::from_secs(u64::from(seconds));
    let interval = Duration::from_secs(u64::from((seconds / 3).max(1)));
    TcpKeepalive::new().with_time(idle).with_interval(interval).with_retries(3)
}

/// Whether a live process listens on the Unix socket at this path. A killed one releases it a few
/// milliseconds later, like its ports.
pub(crate) fn is_unix_socket_in_use(path: &Path) -> bool {
    let deadline = Instant::now() + PORT_RELEASE_TIMEOUT;
    while accepts_connections(path) {
        if Instant::now() >= deadline {
            return true;
        }
        thread::sleep(PORT_RELEASE_TIMEOUT / 50);
    }
    false
}

/// Whether any process listens on the Unix socket at this path.
pub(crate) fn accepts_connections(path: &Path) -> bool {
    let connect = || {
        let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        socket.connect(&SockAddr::unix(path)?)
    };
    match connect() {
        Ok(()) => true,
        // The queue is full, or the socket is of another type or not accessible to this user. A
        // dead process's socket refuses connections.
        Err(error) => {
            matches!(error.raw_os_error(), Some(libc::EAGAIN | libc::EPROTOTYPE | libc::EACCES))
        }
    }
}

/// Listens on a Unix socket.
pub(crate) fn listen_unix(path: &Path, config: &ListenConfig<'_>) -> io::Result<ListenSocket> {
    // An existing socket file is left from an earlier run. Any other file makes the bind fail.
    if fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket()) {
        fs::remove_file(path)?;
    }
    let socket = Socket::new(Domain::UNIX, Type::STREAM, None)?;
    socket.bind(&SockAddr::unix(path)?)?;
    if config.unix_mode != 0 {
        fs::set_permissions(path, Permissions::from_mode(config.unix_mode))?;
    } else if let Some(mode) = crate::config::file_modes::under_original_umask(0o777) {
        // Some file systems have no permissions.
        let _ = fs::set_permissions(path, mode);
    }
    let listener = ListenSocket { socket: Arc::new(socket), is_tls: false };
    listener.listen(config.backlog)?;
    Ok(listener)
}

/// Whether this machine lacks the address family. Such addresses are skipped, as in Redis.
pub(crate) fn is_family_unsupported(error: &io::Error) -> bool {
    let codes = [
        libc::ENOPROTOOPT,
        libc::EPROTONOSUPPORT,
        libc::ESOCKTNOSUPPORT,
        libc::EPFNOSUPPORT,
        libc::EAFNOSUPPORT,
    ];
    error.raw_os_error().is_some_and(|code| codes.contains(&code))
}

pub(crate) fn is_address_unavailable(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::AddrNotAvailable
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use socket2::SockRef;

    use super::*;
    use crate::os::listen_addresses::ListenerSet;

    fn listen(
        config: &ListenConfig<'_>,
        cores: u16,
    ) -> Result<(Vec<ListenAddress>, Vec<Vec<ListenSocket>>), StartError> {
        let listening = ListenerSet::new(config, cores)?;
        Ok((
            listening.addresses(),
            (0..cores).map(|core| listening.sockets_of_core(core)).collect(),
        ))
    }

    fn config(bind: &[String]) -> ListenConfig<'_> {
        ListenConfig {
            bind,
            port: Some(0),
            tls_port: None,
            unix: "",
            unix_mode: 0,
            backlog: 511,
            keepalive_s: 300,
            shard_ports: 0,
        }
    }

    fn accept(listeners: &[Vec<ListenSocket>]) -> Socket {
        let all: Vec<_> = listeners.iter().flatten().collect();
        loop {
            for listener in &all {
                listener.socket.set_nonblocking(true).expect("a flag");
                match listener.socket.accept() {
                    Ok((socket, _)) => return socket,
                    Err(error) => assert_eq!(error.kind(), io::ErrorKind::WouldBlock),
                }
            }
        }
    }

    #[test]
    fn each_core_listens_and_connections_inherit_their_options() {
        // No delay and keep-alive need no system call per connection.
        let bind = ["127.0.0.1".to_owned()];
        let (addresses, listeners) = listen(&config(&bind), 2).expect("a free port");
        let [ListenAddress::Tcp(address)] = addresses[..] else { panic!("{addresses:?}") };
        assert!(listeners.len() == 2 && listeners.iter().all(|core| core.len() == 1));
        let _client = TcpStream::connect(address).expect("listening");
        let accepted = accept(&listeners);
        let socket = SockRef::from(&accepted);
        assert!(socket.tcp_nodelay().expect("TCP") && socket.keepalive().expect("TCP"));
        assert_eq!(socket.tcp_keepalive_time().expect("TCP"), Duration::from_secs(300));
        assert_eq!(socket.tcp_keepalive_interval().expect("TCP"), Duration::from_secs(100));
    }

    #[test]
    fn a_port_that_is_listened_on_is_refused() {
        // Neither another program's listener nor one of ours with SO_REUSEPORT is shared.
        let bind = ["127.0.0.1".to_owned()];
        let other_program = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let taken = other_program.local_addr().expect("bound").port();
        let refused = listen(&ListenConfig { port: Some(taken), ..config(&bind) }, 1);
        assert!(
            matches!(refused, Err(StartError::PortTaken(address)) if address.port() == taken),
            "{refused:?}"
        );
        let (addresses, _listeners) = listen(&config(&bind), 2).expect("a free port");
        let [ListenAddress::Tcp(address)] = addresses[..] else { panic!("{addresses:?}") };
        let refused = listen(&ListenConfig { port: Some(address.port()), ..config(&bind) }, 1);
        assert!(matches!(refused, Err(StartError::PortTaken(_))), "{refused:?}");
    }

    #[test]
    fn an_early_client_is_not_reset() {
        // It connects as soon as it can, while the other cores' sockets and a second address come
        // up.
        let bind = ["127.0.0.1".to_owned(), "127.0.0.2".to_owned()];
        for _ in 0..100 {
            let free =
                TcpListener::bind("127.0.0.1:0").expect("a free port").local_addr().expect("bound");
            let client = thread::spawn(move || {
                loop {
                    // A socket may connect to itself while nothing listens.
                    if let Ok(client) = TcpStream::connect(free)
                        && client.local_addr().expect("connected") != free
                    {
                        return client;
                    }
                }
            });
            let config = ListenConfig { port: Some(free.port()), ..config(&bind) };
            let (_, _listeners) = listen(&config, 4).expect("it was free just now");
            let client = client.join().expect("it connects");
            client.set_nonblocking(true).expect("a flag");
            let read = std::io::Read::read(&mut &client, &mut [0]).map_err(|error| error.kind());
            assert_eq!(read, Err(io::ErrorKind::WouldBlock), "open and silent");
        }
    }

    #[test]
    fn an_address_of_another_machine_is_an_error_unless_optional() {
        // Covers the minus sign of `bind`. A server without any address does not start.
        let foreign = ["192.0.2.1".to_owned()];
        assert!(matches!(listen(&config(&foreign), 1), Err(StartError::Listen { .. })));
        let both = ["-192.0.2.1".to_owned(), "127.0.0.1".to_owned()];
        let (addresses, _) = listen(&config(&both), 1).expect("the second is ours");
        assert_eq!(addresses.len(), 1);
        let port = match addresses[0] {
            ListenAddress::Tcp(address) => address.port(),
            ListenAddress::Tls(_) | ListenAddress::Unix(_) => unreachable!("none wanted"),
        };
        let only = ["-192.0.2.1".to_owned()];
        let none = listen(&ListenConfig { port: Some(port), ..config(&only) }, 1);
        assert!(matches!(none, Err(StartError::NoAddress { .. })), "{none:?}");
    }

    #[test]
    fn stars_are_all_addresses_of_a_family_on_one_port() {
        // Covers Redis' default `bind * -::*`, where IPv6 may be missing.
        let bind = ["*".to_owned(), "-::*".to_owned()];
        let (addresses, _) = listen(&config(&bind), 1).expect("a free port");
        let ListenAddress::Tcp(first) = &addresses[0] else { panic!("{addresses:?}") };
        assert!(first.is_ipv4() && first.ip().is_unspecified());
        for address in &addresses[1..] {
            assert!(matches!(address, ListenAddress::Tcp(other)
                    if other.is_ipv6() && other.port() == first.port()));
        }
    }

    #[test]
    fn the_unix_socket_of_a_live_server_is_refused() {
        // The live server still responds, and at exit it does not remove another server's socket
        // file.
        let dir = std::env::temp_dir().join(format!("eagle-living-socket-{}", std::process::id()));
        std::fs::create_dir(&dir).expect("a temporary directory");
        let path = dir.join("node.sock");
        let text = path.to_str().expect("ASCII").to_owned();
        let config = ListenConfig { port: None, unix: &text, ..config(&[]) };
        let first = ListenerSet::new(&config, 1).expect("a socket");
        let second = ListenerSet::new(&config, 1);
        assert!(
            matches!(&second, Err(StartError::SocketTaken(taken)) if *taken == path),
            "{second:?}"
        );
        let _client =
            std::os::unix::net::UnixStream::connect(&path).expect("the first still listens");
        fs::remove_file(&path).expect("somebody removes it");
        let other = ListenerSet::new(&config, 1).expect("free again");
        first.remove_unix_socket();
        assert!(accepts_connections(&path), "the other's socket is left alone");
        other.remove_unix_socket();
        assert!(!path.try_exists().unwrap());
        std::fs::remove_dir_all(&dir).expect("a temporary directory");
    }

    #[test]
    fn the_unix_socket_has_its_mode_and_replaces_a_stale_one() {
        // Covers `unixsocket` and `unixsocketperm`, twice at one path.
        let dir = std::env::temp_dir().join(format!("eagle-listener-{}", std::process::id()));
        fs::create_dir_all(&dir).expect("a temporary directory");
        let path = dir.join("node.sock");
        let text = path.to_str().expect("ASCII").to_owned();
        for _ in 0..2 {
            let config = ListenConfig { port: None, unix: &text, unix_mode: 0o700, ..config(&[]) };
            let (addresses, listeners) = listen(&config, 2).expect("a socket");
            assert_eq!(addresses, [ListenAddress::Unix(path.clone())]);
            assert_eq!(fs::metadata(&path).expect("made").permissions().mode() & 0o777, 0o700);
            let _client = std::os::unix::net::UnixStream::connect(&path).expect("listening");
            accept(&listeners);
        }
        fs::remove_dir_all(&dir).expect("ours");
    }
}
