//! Starts real servers, EagleDB and others, each with its own port and folder.
//!
//! Dropping a [`Process`] ends it, so a test leaves nothing running. Its port is reserved
//! ([`crate::ports`]). The admin port of EagleDB is off unless a test sets `--admin-port`, so that
//! servers can run side by side.

use std::{
    io::{self, Read},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::{Duration, Instant},
};

use tempfile::TempDir;

use crate::ports::free_port;

/// How long a test waits for the first answer, even on a busy machine.
const START_MAX: Duration = Duration::from_secs(60);

/// The variable that switches the admin port of EagleDB off. Flags win over it.
pub const NO_ADMIN_PORT: (&str, &str) = ("EAGLE_CONF_ADMIN_PORT", "0");

/// A running server.
#[derive(Debug)]
pub struct Process {
    child: Child,
    port: u16,
    dir: Arc<TempDir>,
}

impl Process {
    /// Starts the tested EagleDB with further arguments.
    ///
    /// # Panics
    /// It does not start.
    #[must_use]
    pub fn eagledb(arguments: &[&str]) -> Self {
        Self::start(&eagledb_path(), &with_shards(arguments))
    }

    /// Starts the tested EagleDB with variables in its environment, and without those that are
    /// empty here.
    ///
    /// # Panics
    /// It does not start.
    #[must_use]
    pub fn eagledb_with(variables: &[(&str, &str)], arguments: &[&str]) -> Self {
        let dir = Arc::new(TempDir::new().expect("a temporary folder"));
        Self::start_with(&eagledb_path(), &dir, variables, &with_shards(arguments))
    }

    /// Starts a server that takes `--port`, `--bind` and `--dir` as Redis does.
    ///
    /// # Panics
    /// It does not start.
    #[must_use]
    pub fn start(binary: &Path, arguments: &[&str]) -> Self {
        Self::start_in(binary, &Arc::new(TempDir::new().expect("a temporary folder")), arguments)
    }

    /// Starts a server in a folder. Another may have used it before.
    ///
    /// # Panics
    /// It does not start.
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

    /// Starts a server in a folder, with this port. `None` if it ends at once.
    ///
    /// # Panics
    /// There is no such program.
    #[must_use]
    pub fn start_at(
        binary: &Path,
        dir: &Arc<TempDir>,
        port: u16,
        variables: &[(&str, &str)],
        arguments: &[&str],
    ) -> Option<Self> {
        // A configuration file comes first, as with Redis.
        let file = arguments.iter().take_while(|word| !word.starts_with("--")).count();
        let mut command = Command::new(binary);
        command.env(NO_ADMIN_PORT.0, NO_ADMIN_PORT.1);
        for (name, value) in variables {
            if value.is_empty() {
                command.env_remove(name)
            } else {
                command.env(name, value)
            };
        }
        let mut child = command
            .args(&arguments[..file])
            .args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--dir"])
            .arg(dir.path())
            .args(&arguments[file..])
            .stdin(Stdio::null())
            .stdout(Stdio::from(log_file(dir.path())))
            .stderr(Stdio::from(log_file(dir.path())))
            .spawn()
            .unwrap_or_else(|error| panic!("{} starts: {error}", binary.display()));
        if answers(&mut child, port) {
            return Some(Self { child, port, dir: Arc::clone(dir) });
        }
        let log = std::fs::read_to_string(dir.path().join("log")).unwrap_or_default();
        eprintln_log(binary, &log);
        None
    }

    /// Debian's Redis, to compare with for everything in Redis 7.0.
    #[must_use]
    pub fn redis() -> Self {
        Self::oracle(Path::new("redis-server"))
    }

    /// Redis 8.8, to compare with for everything newer than 7.0. `None` if it is not installed.
    #[must_use]
    pub fn redis8() -> Option<Self> {
        crate::oracles::redis8().map(|binary| Self::oracle(&binary))
    }

    /// Valkey 9.1, to compare with for what only Valkey has. `None` if it is not installed.
    #[must_use]
    pub fn valkey() -> Option<Self> {
        crate::oracles::valkey9().map(|binary| Self::oracle(&binary))
    }

    fn oracle(binary: &Path) -> Self {
        Self::start(binary, &["--save", "", "--appendonly", "no", "--enable-debug-command", "yes"])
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

    /// Its folder.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Its folder, to start another server in it when this one has ended.
    #[must_use]
    pub fn folder(&self) -> Arc<TempDir> {
        Arc::clone(&self.dir)
    }

    /// Its output so far.
    #[must_use]
    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.path().join("log")).unwrap_or_default()
    }

    /// Whether it prints this text, now or soon. A thread of its own writes the log.
    #[must_use]
    pub fn says(&self, words: &str) -> bool {
        let until = Instant::now() + START_MAX;
        while Instant::now() < until {
            if self.log().contains(words) {
                return true;
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        false
    }

    /// Sends it a signal by name (`TERM`, `KILL`, `STOP`, `CONT`).
    ///
    /// # Panics
    /// `kill` fails.
    pub fn signal(&self, name: &str) {
        let pid = self.pid().to_string();
        let status =
            Command::new("kill").args([&format!("-{name}"), &pid]).status().expect("kill runs");
        assert!(status.success(), "kill -{name} {pid}");
        // On a busy machine its threads go on for a moment.
        let until = Instant::now() + START_MAX;
        while name == "STOP" && !are_stopped(&pid) {
            assert!(Instant::now() < until, "{pid} goes on");
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    /// Waits for its end. `None` if it does not end in time.
    pub fn wait(&mut self, most: Duration) -> Option<std::process::ExitStatus> {
        let until = Instant::now() + most;
        while Instant::now() < until {
            if let Some(status) = self.child.try_wait().expect("a child can be waited for") {
                return Some(status);
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        None
    }
}

/// Whether each thread of a process is stopped.
fn are_stopped(pid: &str) -> bool {
    let threads = std::fs::read_dir(format!("/proc/{pid}/task")).expect("a process");
    threads.flatten().all(|thread| {
        // The state stands behind the name, which ends with the last parenthesis.
        let stat = std::fs::read_to_string(thread.path().join("stat")).unwrap_or_default();
        stat.rsplit_once(") ").is_none_or(|(_, rest)| rest.starts_with('T'))
    })
}

impl Drop for Process {
    fn drop(&mut self) {
        // If it has ended already, only its status is left to collect.
        if self.child.try_wait().is_ok_and(|status| status.is_none()) {
            self.child.kill().expect("a running child can be killed");
            self.child.wait().expect("a killed child ends");
        }
    }
}

/// Runs the tested program to its end. Returns its exit code, and its output on both streams.
///
/// # Panics
/// It cannot be run.
#[must_use]
pub fn run_eagledb(arguments: &[&str]) -> (i32, String) {
    let mut command = Command::new(eagledb_path());
    command.env(NO_ADMIN_PORT.0, NO_ADMIN_PORT.1).args(arguments).stdin(Stdio::null());
    let output = command.output().expect("the binary runs");
    let text = String::from_utf8_lossy(&output.stdout).into_owned()
        + &String::from_utf8_lossy(&output.stderr);
    (output.status.code().unwrap_or(-1), text)
}

/// The tested program: `EAGLE_NODE_BIN`, or else the newest build of this workspace.
///
/// # Panics
/// There is none.
#[must_use]
pub fn eagledb_path() -> PathBuf {
    if let Some(path) = std::env::var_os("EAGLE_NODE_BIN") {
        return PathBuf::from(path);
    }
    let test = std::env::current_exe().expect("a test knows its file");
    let target = test
        .ancestors()
        .find(|dir| dir.join("CACHEDIR.TAG").exists())
        .expect("tests lie in a target folder");
    ["release", "debug"]
        .iter()
        .map(|profile| target.join(profile).join("eagle-node"))
        .filter_map(|path| Some((path.metadata().ok()?.modified().ok()?, path)))
        .max()
        .map(|(_, path)| path)
        .expect("build the server first: cargo build -p eagle-node")
}

fn log_file(dir: &Path) -> std::fs::File {
    std::fs::OpenOptions::new().create(true).append(true).open(dir.join("log")).expect("a log file")
}

fn answers(child: &mut Child, port: u16) -> bool {
    let until = Instant::now() + START_MAX;
    while Instant::now() < until {
        if child.try_wait().expect("a child can be waited for").is_some() {
            return false;
        }
        if pings(port).is_ok() {
            return true;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    child.kill().expect("a running child can be killed");
    child.wait().expect("a killed child ends");
    false
}

fn pings(port: u16) -> io::Result<()> {
    let mut stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_read_timeout(Some(Duration::from_secs(1)))?;
    io::Write::write_all(&mut stream, b"PING\r\n")?;
    // +PONG, or -NOAUTH if a password is set. Until it is ready: -LOADING.
    let mut reply = [0; 5];
    stream.read_exact(&mut reply)?;
    if &reply == b"-LOAD" { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
}

#[expect(
    clippy::print_stderr,
    reason = "why a server does not start belongs into the test's output"
)]
fn eprintln_log(binary: &Path, log: &str) {
    eprintln!("{} ended at start:\n{log}", binary.display());
}

/// Two shards, unless a test asks for another number: so commands cross between them on any
/// machine.
fn with_shards<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    let has_any = arguments.contains(&"--shards");
    arguments.iter().copied().chain(["--shards", "2"].into_iter().filter(|_| !has_any)).collect()
}
