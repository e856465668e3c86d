//! The network of a fault test, and a client that survives the loss of its connection.

use std::{
    io::{Read as _, Write as _},
    net::{Shutdown, SocketAddr, TcpStream},
    path::Path,
    sync::Arc,
    time::Duration,
};

use eagle_resp::RespValue;
use eagle_tests::{
    clock::TestClock, cluster::text, hosts::VirtualHosts, ports::free_port, process::ServerProcess,
    raw_client::encode, volume::TestVolume,
};
use tempfile::TempDir;

/// How long a test waits for a condition, even on a busy machine.
pub(crate) const PATIENCE: Duration = Duration::from_secs(90);

/// A connection whose calls return `None` once it is closed or silent.
pub(crate) struct Connection {
    stream: TcpStream,
    received: Vec<u8>,
}

impl Connection {
    pub(crate) fn open(address: SocketAddr, timeout: Duration) -> Option<Self> {
        let stream = TcpStream::connect_timeout(&address, timeout).ok()?;
        stream.set_nodelay(true).and_then(|()| stream.set_read_timeout(Some(timeout))).ok()?;
        stream.set_write_timeout(Some(timeout)).ok()?;
        Some(Self { stream, received: Vec::new() })
    }

    pub(crate) fn send<S: AsRef<str>>(&mut self, requests: &[impl AsRef<[S]>]) -> Option<()> {
        let encode_one = |args: &[S]| {
            encode(&args.iter().map(|arg| arg.as_ref().as_bytes()).collect::<Vec<_>>())
        };
        let bytes: Vec<u8> = requests.iter().flat_map(|args| encode_one(args.as_ref())).collect();
        self.stream.write_all(&bytes).ok()
    }

    pub(crate) fn reply(&mut self) -> Option<RespValue> {
        loop {
            if let Some((value, len)) = RespValue::parse(&self.received).expect("valid RESP") {
                self.received.drain(..len);
                return Some(value);
            }
            let mut chunk = [0; 16 << 10];
            let read = self.stream.read(&mut chunk).ok().filter(|read| *read > 0)?;
            self.received.extend_from_slice(&chunk[..read]);
        }
    }

    /// Sends requests, and returns the last reply.
    pub(crate) fn pipeline<S: AsRef<str>>(
        &mut self,
        requests: &[impl AsRef<[S]>],
    ) -> Option<RespValue> {
        self.send(requests)?;
        (1..requests.len()).try_for_each(|_| self.reply().map(drop))?;
        self.reply()
    }

    pub(crate) fn request(&mut self, args: &[&str]) -> Option<RespValue> {
        self.pipeline(&[args])
    }

    /// Sends a command whose arguments are separated by spaces.
    pub(crate) fn call(&mut self, command: &str) -> Option<RespValue> {
        self.pipeline(&[words(command)])
    }

    /// The same, with the reply as text.
    pub(crate) fn text(&mut self, command: &str) -> String {
        self.call(command).map_or_else(|| "(closed)".to_owned(), |reply| show(&reply))
    }

    /// Whether the server closes the connection. Replies before that are dropped.
    pub(crate) fn is_closed_by_server(&mut self) -> bool {
        let mut last = Vec::new();
        let ended = self.stream.read_to_end(&mut last);
        assert!(!last.starts_with(b"-UNBLOCKED"), "a blocked client is closed without an error");
        ended.is_ok()
            || ended.is_err_and(|error| error.kind() == std::io::ErrorKind::ConnectionReset)
    }
}

pub(crate) fn words(command: &str) -> Vec<String> {
    command.split(' ').map(str::to_owned).collect()
}

/// A reply as text, with spaces between the elements of an array.
pub(crate) fn show(reply: &RespValue) -> String {
    match reply {
        RespValue::Array(items) => items.iter().map(show).collect::<Vec<_>>().join(" "),
        RespValue::Integer(number) => number.to_string(),
        other => text(other),
    }
}

/// A field of a reply to `INFO`, or an empty string.
pub(crate) fn info_field<'i>(info: &'i str, name: &str) -> &'i str {
    info.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or_default()
}

/// The nodes' addresses, and the network in which clients reach them from its last host.
#[derive(Clone)]
pub(crate) struct GroupNetwork {
    pub(crate) hosts: Option<Arc<VirtualHosts>>,
    pub(crate) nodes: Vec<SocketAddr>,
    /// The `AUTH` command with which each connection begins.
    pub(crate) login: Option<&'static str>,
    /// The nodes' wall clocks. Without these they have the real one.
    pub(crate) clocks: Vec<TestClock>,
    /// Further environment variables, each with its node.
    pub(crate) variables: Vec<(usize, &'static str, String)>,
}

impl GroupNetwork {
    /// Addresses on these hosts, or else on loopback.
    pub(crate) fn new(count: usize, hosts: Option<VirtualHosts>) -> Self {
        let address = |node| match &hosts {
            Some(hosts) => format!("{}:7000", hosts.address(node)).parse().expect("an address"),
            None => SocketAddr::from(([127, 0, 0, 1], free_port())),
        };
        Self {
            nodes: (0..count).map(address).collect(),
            hosts: hosts.map(Arc::new),
            login: None,
            clocks: Vec::new(),
            variables: Vec::new(),
        }
    }

    pub(crate) fn on_host<T: Send>(&self, node: usize, task: impl FnOnce() -> T + Send) -> T {
        match &self.hosts {
            Some(hosts) => hosts.run_on(node, task),
            None => task(),
        }
    }

    /// Runs `task` on the clients' host.
    pub(crate) fn as_client<T: Send>(&self, task: impl FnOnce() -> T + Send) -> T {
        self.on_host(self.hosts.as_ref().map_or(0, |hosts| hosts.count() - 1), task)
    }

    /// Starts a server at a node's address. Its log is in `dir`, and so is its data unless it has
    /// a volume. Returns `None` if it exits.
    pub(crate) fn start(
        &self,
        node: usize,
        binary: &Path,
        dir: &Arc<TempDir>,
        volume: Option<&TestVolume>,
        options: &[String],
    ) -> Option<ServerProcess> {
        let (address, mut args) = (self.nodes[node], words("--protected-mode no"));
        if self.hosts.is_some() {
            args.extend(words(&format!("--bind 127.0.0.1 {}", address.ip())));
        }
        if let Some(volume) = volume {
            args.extend(["--dir".to_owned(), volume.data_dir().display().to_string()]);
        }
        let args: Vec<&str> = args.iter().chain(options).map(String::as_str).collect();
        let mut variables: Vec<_> =
            self.clocks.get(node).into_iter().flat_map(TestClock::variables).collect();
        let own = self.variables.iter().filter(|(of, ..)| *of == node);
        variables.extend(own.map(|(_, name, value)| (*name, value.as_str())));
        let start = || ServerProcess::start_at(binary, dir, address.port(), &variables, &args);
        self.on_host(node, || volume.map_or_else(start, |volume| volume.run(start)))
    }

    pub(crate) fn connect(&self, node: usize, timeout: Duration) -> Option<Connection> {
        let mut connection = self.as_client(|| Connection::open(self.nodes[node], timeout))?;
        if self.login.is_some_and(|login| connection.call(login).is_none()) {
            // The caller's first request fails, as it would without a login.
            let _ = connection.stream.shutdown(Shutdown::Both);
        }
        Some(connection)
    }

    /// Connects to a node that says that it is the primary, as a client of Sentinel does.
    pub(crate) fn connect_to_primary(&self, timeout: Duration) -> Option<(usize, Connection)> {
        let first = fastrand::usize(..self.nodes.len());
        (first..self.nodes.len()).chain(0..first).find_map(|node| {
            let mut connection = self.connect(node, timeout)?;
            connection.text("ROLE").starts_with("master").then_some((node, connection))
        })
    }
}
