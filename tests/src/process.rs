//! Starts server processes, EagleDB and others, each with its own port and directory.
//!
//! Dropping a [`ServerProcess`] kills it, so a test leaves nothing running. Its port is reserved
//! ([`crate::ports`]). EagleDB's admin port is off unless a test sets `--admin-port`, so that
//! servers can run in parallel.

use std::{
    io::{self, BufRead as _, BufReader, Write as _},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tempfile::TempDir;

use crate::{
    cluster::text,
    oracles,
    ports::free_port,
    raw_client::{RawClient, encode},
};

/// How long to wait for a server's first reply, even on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// How many lines of each server's log a failed test shows.
const LOG_LINES_SHOWN: usize = 40;

/// The environment variable that disables EagleDB's admin port. Flags override it.
pub const NO_ADMIN_PORT: (&str, &str) = ("EAGLE_CONF_ADMIN_PORT", "0");

/// The environment variable that selects the I/O backend of all servers that the tests start. They
/// inherit it, and a test's own `--io-backend` overrides it.
pub const IO_BACKEND: &str = "EAGLE_CONF_DEFAULT_IO_BACKEND";

/// The same for the mode of their pools. A test that needs ordinary files sets `--pool file`.
pub const POOL_MODE: &str = "EAGLE_CONF_DEFAULT_POOL";

/// A running server.
#[derive(Debug)]
pub struct ServerProcess {
    child: Child,
    port: u16,
    dir: Arc<TempDir>,
    earlier_log_bytes: usize,
}

impl ServerProcess {
    /// Starts the EagleDB under test with extra arguments.
    ///
    /// # Panics
    /// If it does not start.
    #[must_use]
    pub fn eagledb(arguments: &[&str]) -> Self {
        Self::start(&eagledb_path(), &with_shards(arguments))
    }

    /// Starts the EagleDB under test with environment variables. An empty value unsets the
    /// variable.
    ///
    /// # Panics
    /// If it does not start.
    #[must_use]
    pub fn eagledb_with(variables: &[(&str, &str)], arguments: &[&str]) -> Self {
        let dir = Arc::new(TempDir::new().expect("a temporary directory"));
        Self::start_with(&eagledb_path(), &dir, variables, &with_shards(arguments))
    }

    /// Starts the EagleDB under test with `DEBUG COLD ALL`: each command must wait for its records.
    ///
    /// # Panics
    /// If it does not start.
    #[must_use]
    pub fn eagledb_with_cold_records(variables: &[(&str, &str)], arguments: &[&str]) -> Self {
        let options = ["--pool", "file", "--enable-debug-command", "yes"];
        let server = Self::eagledb_with(variables, &[&options, arguments].concat());
        let reply = RawClient::connect(server.address()).call_when_ready(&["DEBUG", "COLD", "ALL"]);
        assert_eq!(text(&reply), "OK");
        server
    }

    /// Starts a server that takes `--port`, `--bind` and `--dir` as Redis does.
    ///
    /// # Panics
    /// If it does not start.
    #[must_use]
    pub fn start(binary: &Path, arguments: &[&str]) -> Self {
        Self::start_in(binary, &Arc::new(TempDir::new().expect("a temporary directory")), arguments)
    }

    /// Starts a server in a directory, which may hold the data of an earlier server.
    ///
    /// # Panics
    /// If it does not start.
    #[must_use]
    pub fn start_in(binary: &Path, dir: &Arc<TempDir>, arguments: &[&str]) -> Self {
        Self::start_with(binary, dir, &[], arguments)
    }

    fn start_with(
        binary: &Path,
        dir: &Arc<TempDir>,
        variables: &[(&str, &str)],
        arguments: &[&str],
    ) -> Self {
        Self::start_at(binary, dir, free_port(), variables, arguments)
            .unwrap_or_else(|| panic!("{} does not start", binary.display()))
    }

    /// Starts a server in a directory on a given port. Returns `None` if it exits during startup.
    ///
    /// # Panics
    /// If the program does not exist.
    #[must_use]
    pub fn start_at(
        binary: &Path,
        dir: &Arc<TempDir>,
        port: u16,
        variables: &[(&str, &str)],
        arguments: &[&str],
    ) -> Option<Self> {
        let mut server = Self::spawn_at(binary, dir, port, variables, arguments);
        let password = arguments.iter().skip_while(|word| **word != "--requirepass").nth(1);
        if wait_until_ready(&mut server.child, port, password.copied()) {
            return Some(server);
        }
        let log = std::fs::read_to_string(dir.path().join("log")).unwrap_or_default();
        eprintln_log(binary, &log);
        None
    }

    /// The same without waiting until it is ready.
    ///
    /// # Panics
    /// If the binary cannot be run.
    #[must_use]
    pub fn spawn_at(
        binary: &Path,
        dir: &Arc<TempDir>,
        port: u16,
        variables: &[(&str, &str)],
        arguments: &[&str],
    ) -> Self {
        // Tests hold thousands of connections open, and shells usually allow 1,024.
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }).expect("a higher limit");
        // A configuration file comes first, as with Redis.
        let file = arguments.iter().take_while(|word| !word.starts_with("--")).count();
        let mut command = Command::new(binary);
        command.env(NO_ADMIN_PORT.0, NO_ADMIN_PORT.1);
        if arguments.contains(&"--tiering") {
            command.env_remove(POOL_MODE);
        }
        // From four shards on, it schedules as on a host that has so many by default.
        let shards = arguments.iter().skip_while(|word| **word != "--shards").nth(1);
        let is_large = |shards: &&&str| shards.parse().is_ok_and(|count: u16| count >= 4);
        if let Some(shards) = shards.filter(is_large).filter(|_| binary == eagledb_path()) {
            command.env("EAGLE_CONF_SCHEDULER_CPUS", shards);
        }
        for (name, value) in variables {
            if value.is_empty() {
                command.env_remove(name)
            } else {
                command.env(name, value)
            };
        }
        let earlier_log_bytes = log_file(dir.path()).metadata().map_or(0, |it| it.len() as usize);
        let child = command
            .args(&arguments[..file])
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--dir"])
            .arg(dir.path())
            .args(&arguments[file..])
            .stdin(Stdio::null())
            .stdout(Stdio::from(log_file(dir.path())))
            .stderr(Stdio::from(log_file(dir.path())))
            .spawn()
            .unwrap_or_else(|error| panic!("{} starts: {error}", binary.display()));
        Self { child, port, dir: Arc::clone(dir), earlier_log_bytes }
    }

    /// Debian's Redis, to compare with for everything in Redis 7.0.
    #[must_use]
    pub fn redis() -> Self {
        Self::oracle(&oracles::redis7(), &[])
    }

    /// Redis 8.8, to compare with for everything newer than 7.0.
    #[must_use]
    pub fn redis8() -> Self {
        Self::oracle(&oracles::redis8(), &[])
    }

    /// Valkey 9.1, to compare with for Valkey-only features.
    #[must_use]
    pub fn valkey() -> Self {
        Self::oracle(&oracles::valkey9(), &[])
    }

    /// Starts a Redis or a Valkey without persistence, with environment variables.
    #[must_use]
    pub fn oracle(binary: &Path, variables: &[(&str, &str)]) -> Self {
        let dir = Arc::new(TempDir::new().expect("a temporary directory"));
        let arguments = ["--save", "", "--appendonly", "no", "--enable-debug-command", "yes"];
        Self::start_with(binary, &dir, variables, &arguments)
    }

    /// The address on which it listens.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], self.port))
    }

    /// Its port.
    #[must_use]
    pub fn port(&self) -> u16 {
        self.port
    }

    /// Its process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Its data directory.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// A handle that keeps the directory alive, to start another server in it later.
    #[must_use]
    pub fn dir_handle(&self) -> Arc<TempDir> {
        Arc::clone(&self.dir)
    }

    /// Its output so far, after that of earlier servers in its folder.
    #[must_use]
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Waits for `needle` to appear in its own output, which a separate thread writes. Returns
    /// false on timeout.
    #[must_use]
    pub fn wait_for_log(&self, needle: &str) -> bool {
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            if self.log().get(self.earlier_log_bytes..).is_some_and(|own| own.contains(needle)) {
                return true;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        false
    }

    /// Sends it a signal by name (`TERM`, `KILL`, `STOP`, `CONT`).
    ///
    /// # Panics
    /// If `kill` fails.
    pub fn signal(&self, name: &str) {
        send_signal(self.pid(), name);
        let pid = self.pid().to_string();
        // On a busy machine its threads keep running briefly.
        let deadline = Instant::now() + START_TIMEOUT;
        while name == "STOP" && !is_stopped(&pid) {
            assert!(Instant::now() < deadline, "{pid} did not stop");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Kills servers so nearly at once that none reacts to the end of another, and waits for them.
    ///
    /// # Panics
    /// If one cannot be killed.
    pub fn kill_all<'s>(servers: impl IntoIterator<Item = &'s mut Self>) {
        let mut servers: Vec<_> = servers.into_iter().collect();
        servers.iter_mut().for_each(|server| server.child.kill().expect("a child can be killed"));
        for server in servers {
            server.child.wait().expect("a killed child ends");
        }
    }

    /// Waits for the process to exit. Returns `None` on timeout.
    pub fn wait(&mut self, timeout: Duration) -> Option<std::process::ExitStatus> {
        let deadline = Instant::now() + timeout;
        while Instant::now() < deadline {
            if let Some(status) = self.child.try_wait().expect("a child can be waited for") {
                return Some(status);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        None
    }
}

/// Sends a signal to a process by name, such as `TERM`.
///
/// # Panics
/// If there is no such signal or process.
pub fn send_signal(pid: u32, name: &str) {
    let signal: Signal = format!("SIG{name}").parse().expect("the name of a signal");
    kill(Pid::from_raw(pid.cast_signed()), signal).expect("the process exists");
}

/// How often a core of the server has blocked on a record that was not in memory.
///
/// # Panics
/// If the server does not tell.
pub fn disk_stalls(conn: &mut RawClient) -> u64 {
    let info = text(&conn.call(&["INFO", "persistence"]));
    let count = info.lines().find_map(|line| line.strip_prefix("eagle_disk_stalls:")?.parse().ok());
    count.unwrap_or_else(|| panic!("no count of stalls in {info}"))
}

/// Whether each thread of a process is stopped.
fn is_stopped(pid: &str) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("a process");
    threads.flatten().all(|thread| {
        // The state follows the name, which ends at the last parenthesis.
        let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with('T'))
    })
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().collect();
            let last = lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n");
            eprintln!("----- the log of the server on port {}:\n{last}", self.port);
        }
        // If it has already exited, only its status needs collecting.
        if self.child.try_wait().is_ok_and(|status| status.is_none()) {
            let script = concat!(env!("CARGO_MANIFEST_DIR"), "/server-state.sh");
            if std::thread::panicking()
                && let Ok(state) = Command::new(script).arg(self.child.id().to_string()).output()
            {
                eprintln!("{}", String::from_utf8_lossy(&state.stdout));
            }
            self.child.kill().expect("a running child can be killed");
            self.child.wait().expect("a killed child ends");
        }
    }
}

/// Runs the program under test to completion. Returns its exit code, and its stdout and stderr.
///
/// # Panics
/// If it cannot be run.
#[must_use]
pub fn run_eagledb(arguments: &[&str]) -> (i32, String) {
    let mut command = Command::new(eagledb_path());
    command.env(NO_ADMIN_PORT.0, NO_ADMIN_PORT.1).args(arguments).stdin(Stdio::null());
    let output = command.output().expect("the binary runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned()
        + &String::from_utf8_lossy(&output.stderr);
    (output.status.code().unwrap_or(-1), text)
}

/// The program under test: `EAGLE_NODE_BIN`, or else the one that cargo has built with this test.
///
/// # Panics
/// If the test does not run from cargo's target directory.
#[must_use]
pub fn eagledb_path() -> PathBuf {
    if let Some(path) = std::env::var_os("EAGLE_NODE_BIN") {
        return PathBuf::from(path);
    }
    let test = std::env::current_exe().expect("a test knows its file");
    // Cargo gives `CARGO_BIN_EXE_*` to the test programs, but not to this library.
    let profile = test.ancestors().nth(5).expect("a test is in PROFILE/build/PACKAGE/HASH/out");
    profile.join("eagle-node-tested")
}

/// The program of the previous release: `EAGLE_PREVIOUS_BIN`.
///
/// # Panics
/// If that is not set.
#[must_use]
pub fn previous_release_path() -> PathBuf {
    let path = std::env::var_os("EAGLE_PREVIOUS_BIN");
    path.expect("export EAGLE_PREVIOUS_BIN=$(deploy/previous-release.sh)").into()
}

fn log_file(dir: &Path) -> std::fs::File {
    std::fs::OpenOptions::new().create(true).append(true).open(dir.join("log")).expect("a log file")
}

fn wait_until_ready(child: &mut Child, port: u16, password: Option<&str>) -> bool {
    let deadline = Instant::now() + START_TIMEOUT;
    while Instant::now() < deadline {
        if child.try_wait().expect("a child can be waited for").is_some() {
            return false;
        }
        if ping(port, password).is_ok() {
            return true;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    child.kill().expect("a running child can be killed");
    child.wait().expect("a killed child ends");
    false
}

fn ping(port: u16, password: Option<&str>) -> io::Result<()> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    // NOAUTH would hide that the server is still loading.
    let auth = password.map(|password| encode(&[b"AUTH", password.as_bytes()]));
    stream.write_all(&[auth.as_deref().unwrap_or_default(), b"PING\r\n"].concat())?;
    let reply = BufReader::new(stream).lines().nth(usize::from(auth.is_some())).transpose()?;
    let is_ready = reply.is_some_and(|reply| !reply.starts_with("-LOADING"));
    if is_ready { Ok(()) } else { Err(io::ErrorKind::WouldBlock.into()) }
}

fn eprintln_log(binary: &Path, log: &str) {
    eprintln!("{} ended at start:\n{log}", binary.display());
}

/// Adds two shards unless the test sets a number, so that cross-shard paths run on any machine.
fn with_shards<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    let has_any = arguments.contains(&"--shards");
    arguments.iter().copied().chain(["--shards", "2"].into_iter().filter(|_| !has_any)).collect()
}
