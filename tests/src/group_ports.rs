//! A failover group of three local server processes, each with a `sentinel-port`, a `primary-port`
//! and an admin port.

use std::{
    io,
    net::{SocketAddr, TcpStream},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use tempfile::TempDir;

use crate::{
    cluster::{CLUSTER_TIMEOUT, text},
    http,
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    raw_client::encode,
};

/// The name of the group.
pub const GROUP_NAME: &str = "main";

/// A node of the group.
#[derive(Debug)]
pub struct GroupNode {
    /// The server.
    pub process: ServerProcess,
    /// Its `sentinel-port`.
    pub sentinel: SocketAddr,
    /// Its `primary-port`.
    pub primary_port: SocketAddr,
    /// Its admin port.
    pub admin: SocketAddr,
    arguments: Vec<String>,
}

impl GroupNode {
    /// Starts a stopped node with the same ports and directory.
    ///
    /// # Panics
    /// If it has not stopped, or does not start.
    pub fn start_again(&mut self) {
        self.start_in(&self.process.dir_handle());
    }

    /// The same with another directory.
    ///
    /// # Panics
    /// If it has not stopped, or does not start.
    pub fn start_in(&mut self, dir: &Arc<TempDir>) {
        assert!(self.process.wait(CLUSTER_TIMEOUT).is_some(), "{}", self.process.log());
        let port = self.process.port();
        let args: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        self.process = ServerProcess::start_at(&eagledb_path(), dir, port, &[], &args)
            .unwrap_or_else(|| panic!("{}", self.process.log()));
    }

    /// The status code of a path of the admin port. 0 if there is no response.
    #[must_use]
    pub fn http_status(&self, path: &str) -> u16 {
        http::get(self.admin, path).map_or(0, |response| response.status)
    }
}

/// A group whose nodes have all the ports at which clients find the primary.
#[derive(Debug)]
pub struct GroupWithPorts {
    /// The nodes.
    pub nodes: Vec<GroupNode>,
}

impl GroupWithPorts {
    /// Starts the nodes with these further arguments, and waits until both replicas are in sync.
    ///
    /// # Panics
    /// If the group does not form.
    #[must_use]
    pub fn start(arguments: &[&str]) -> Self {
        Self::start_each(|_| arguments.iter().map(ToString::to_string).collect())
    }

    /// The same, with the arguments of each node from its index.
    ///
    /// # Panics
    /// If the group does not form.
    #[must_use]
    pub fn start_each(arguments_of: impl Fn(usize) -> Vec<String>) -> Self {
        let ports = [(); 3].map(|()| [(); 5].map(|()| free_port()));
        let join = ports.map(|[port, bus, ..]| format!("127.0.0.1:{port}@{bus}")).join(" ");
        let start = |(node, [port, bus, sentinel, primary, admin]): (usize, [u16; 5])| {
            let own = format!(
                "--failover-group {GROUP_NAME} --cluster-join {join} --cluster-port {bus} \
                 --sentinel-port {sentinel} --primary-port {primary} --admin-port {admin}"
            );
            let mut arguments = arguments_of(node);
            arguments.extend(own.split(' ').map(str::to_owned));
            if !arguments.iter().any(|argument| argument.contains("shards")) {
                arguments.extend(["--shards", "2"].map(str::to_owned));
            }
            let args: Vec<&str> = arguments.iter().map(String::as_str).collect();
            let dir = tempfile::tempdir().expect("a directory").into();
            let process = ServerProcess::start_at(&eagledb_path(), &dir, port, &[], &args);
            let [sentinel, primary_port, admin] =
                [sentinel, primary, admin].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
            GroupNode {
                process: process.expect("it starts"),
                sentinel,
                primary_port,
                admin,
                arguments,
            }
        };
        let group = Self { nodes: ports.into_iter().enumerate().map(start).collect() };
        group.wait_until_in_sync();
        group
    }

    /// Waits until all nodes know the same primary, and that both replicas are in sync. Returns the
    /// primary's index.
    ///
    /// # Panics
    /// On timeout.
    pub fn wait_until_in_sync(&self) -> usize {
        self.wait_for("both replicas are in sync", || {
            let primary = self.nodes.iter().position(|node| node.http_status("/primary") == 200)?;
            let agrees = |node: &GroupNode| {
                let health = http::get(node.admin, "/health").map(|response| response.body);
                let health = health.unwrap_or_default();
                let count = |field| health.matches(field).count();
                count("\"state\": \"ready\"") == 1
                    && count("\"is_in_sync\": true") == 3
                    && count("\"is_linked\": true") == 3
                    && count("\"votes\": true") == 3
                    && count("\"is_replica\": true") == 2
            };
            self.nodes.iter().all(agrees).then_some(primary)
        })
    }

    /// The index of a node other than `old` that serves as the primary.
    #[must_use]
    pub fn successor(&self, old: usize) -> Option<usize> {
        (0..3).find(|node| *node != old && self.nodes[*node].http_status("/primary") == 200)
    }

    /// Polls until there is a value.
    ///
    /// # Panics
    /// On timeout, with the logs of the nodes.
    pub fn wait_for<T>(&self, what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
        // A full sync runs at a low priority, so it may take long on a busy machine.
        let deadline = Instant::now() + 3 * CLUSTER_TIMEOUT;
        loop {
            if let Some(value) = poll() {
                return value;
            }
            if Instant::now() > deadline {
                let logs: Vec<String> = self.nodes.iter().map(|node| node.process.log()).collect();
                panic!("timed out until {what}:\n{}", logs.join("-----\n"));
            }
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Sends `SENTINEL FAILOVER` to a node until the primary has changed. Returns the new one.
    ///
    /// # Panics
    /// On timeout.
    pub fn fail_over(&self, asked: usize) -> usize {
        let old = self.wait_until_in_sync();
        let mut next_attempt = Instant::now();
        self.wait_for("the primary has changed", || {
            // An attempt that reports a timeout may still have succeeded.
            let successor = self.successor(old);
            if successor.is_none() && Instant::now() >= next_attempt {
                let request = ["SENTINEL", "FAILOVER", GROUP_NAME];
                let reply = call_once(self.nodes[asked].sentinel, &request);
                let is_done = reply.is_ok_and(|reply| text(&reply) == "OK");
                next_attempt = Instant::now() + Duration::from_secs(if is_done { 20 } else { 2 });
            }
            successor
        })
    }
}

/// Sends one command on a new connection.
///
/// # Errors
/// If the connection is refused or closed, as it may be while roles change.
pub fn call_once(address: SocketAddr, args: &[&str]) -> io::Result<RespValue> {
    use io::{Read as _, Write as _};
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(CLUSTER_TIMEOUT))?;
    stream.write_all(&encode(&args.iter().map(|arg| arg.as_bytes()).collect::<Vec<_>>()))?;
    let (mut received, mut buffer) = (Vec::new(), [0; 4096]);
    loop {
        if let Some((value, _)) = RespValue::parse(&received).map_err(io::Error::other)? {
            return Ok(value);
        }
        match stream.read(&mut buffer)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            bytes => received.extend_from_slice(&buffer[..bytes]),
        }
    }
}
