//! A server under test: started with its own port and directory on given cores, and stopped at the
//! end.
//!
//! A [`ServerProgram`] describes how to start one. A [`BenchServer`] is running and has replied to
//! a PING. Dropping it stops the process, so a failed run leaves no server running.

use std::fs::{self, File};
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::rc::Rc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::client::BlockingClient;
use crate::host::{ServerHost, on_scoped_thread};
use crate::process::{self, CpuId};

/// How long a server may take to reply to its first PING, or to exit after SIGTERM.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);

/// The command-line flags that a program understands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FlagDialect {
    /// EagleDB, with this many shards.
    Eagle {
        /// `--shards`
        shards: usize,
    },
    /// Redis, Valkey, and compatible servers.
    Redis,
    /// Kvrocks.
    Kvrocks,
    /// A minimal server that takes a port as its only argument. Its cost is a lower bound for any
    /// real server.
    Floor,
}

/// How to start a server.
#[derive(Clone, Debug)]
pub(crate) struct ServerProgram {
    /// Its name in tables.
    pub(crate) name: String,
    /// A note that is printed with the name. May be empty.
    pub(crate) note: String,
    /// The binary.
    pub(crate) path: PathBuf,
    /// Its flags.
    pub(crate) dialect: FlagDialect,
    /// A library to preload, such as the allocator that the server is released with, if the binary
    /// lacks it.
    pub(crate) preload: Option<PathBuf>,
    /// Further environment variables.
    pub(crate) environment: Vec<(&'static str, String)>,
    /// Further arguments.
    pub(crate) arguments: Vec<String>,
    /// The host that it runs on.
    pub(crate) host: ServerHost,
}

impl ServerProgram {
    fn spawn(
        &self,
        address: SocketAddr,
        dir: &Path,
        cores: &[CpuId],
        output: File,
    ) -> Result<Child> {
        let mut command = self.command(address, dir);
        command.stdin(Stdio::null()).stdout(output.try_clone()?).stderr(output);
        spawn_on(&mut command, &self.host, cores)
            .with_context(|| format!("cannot start {}", self.path.display()))
    }

    fn command(&self, address: SocketAddr, dir: &Path) -> Command {
        let mut command = Command::new(&self.path);
        let (ip, port) = (address.ip().to_string(), address.port().to_string());
        // The load may come from another host, with no password.
        let listen = ["--port", &port, "--bind", &ip, "--protected-mode", "no"];
        match self.dialect {
            FlagDialect::Floor => {
                command.arg(port);
            }
            FlagDialect::Redis => {
                command.args(listen).args(["--save", "", "--appendonly", "no", "--dir"]).arg(dir);
            }
            FlagDialect::Kvrocks => {
                command
                    .args(["--port", &port, "--bind", &ip, "--log-dir", "stdout", "--dir"])
                    .arg(dir);
            }
            FlagDialect::Eagle { shards } => {
                command.args(listen).args(["--admin-port", "0", "--pool", "none"]);
                command.args(["--shards", &shards.to_string(), "--dir"]).arg(dir);
            }
        }
        command.args(&self.arguments).envs(self.environment.iter().cloned());
        if let Some(library) = &self.preload {
            command.env("LD_PRELOAD", library);
        }
        command
    }
}

/// A running server.
pub(crate) struct BenchServer {
    /// Its name in tables.
    pub(crate) name: String,
    /// Its listening address.
    pub(crate) address: SocketAddr,
    child: Child,
    /// Its directory, which is removed with the last server that uses it.
    dir: Rc<TempDir>,
}

/// Creates a directory for servers, in `parent` or else in the temporary directory.
pub(crate) fn create_server_dir(parent: Option<&Path>) -> Result<Rc<TempDir>> {
    let mut builder = tempfile::Builder::new();
    let named = builder.prefix("eagle-bench-");
    let dir = parent.map_or_else(|| named.tempdir(), |parent| named.tempdir_in(parent));
    Ok(Rc::new(dir.context("cannot make a folder for servers")?))
}

impl BenchServer {
    /// Starts a server on these cores, and waits until it replies.
    ///
    /// # Errors
    /// It cannot be started, exits, or does not reply for 10 s. The error then includes its output.
    pub(crate) fn start(program: &ServerProgram, cores: &[CpuId]) -> Result<Self> {
        Self::start_in(program, cores, create_server_dir(None)?)
    }

    /// Starts a server in a directory that another may have used before, and waits until it
    /// replies.
    pub(crate) fn start_in(
        program: &ServerProgram,
        cores: &[CpuId],
        dir: Rc<TempDir>,
    ) -> Result<Self> {
        let mut server = Self::launch(program, cores, dir)?;
        server.wait_until_ready(program.dialect)?;
        Ok(server)
    }

    /// Starts a server and does not wait for it.
    pub(crate) fn launch(
        program: &ServerProgram,
        cores: &[CpuId],
        dir: Rc<TempDir>,
    ) -> Result<Self> {
        let address = SocketAddr::from((program.host.address, free_port()?));
        let output = File::create(dir.path().join("output"))?;
        let child = program.spawn(address, dir.path(), cores, output)?;
        Ok(Self { name: program.name.clone(), address, child, dir })
    }

    /// Restarts a server that has exited, with the same port and directory. Does not wait for it.
    pub(crate) fn relaunch(&mut self, program: &ServerProgram, cores: &[CpuId]) -> Result<()> {
        ensure!(self.has_exited()?, "{} still runs", self.name);
        let output = File::options().append(true).open(self.dir.path().join("output"))?;
        self.child = program.spawn(self.address, self.dir.path(), cores, output)?;
        Ok(())
    }

    /// Stops the server with a signal, and returns how long that took.
    ///
    /// # Errors
    /// It keeps running for longer than `timeout`.
    pub(crate) fn stop_with(&mut self, signal: Signal, timeout: Duration) -> Result<Duration> {
        let started = Instant::now();
        kill_process(Pid::from_child(&self.child), signal)?;
        while self.child.try_wait()?.is_none() {
            ensure!(
                started.elapsed() < timeout,
                "{} still runs {} s after {signal:?}",
                self.name,
                timeout.as_secs()
            );
            std::thread::sleep(Duration::from_millis(1));
        }
        Ok(started.elapsed())
    }

    /// Its directory, for starting another server in it after this one has exited.
    pub(crate) fn data_dir(&self) -> Rc<TempDir> {
        Rc::clone(&self.dir)
    }

    /// Writes back the dirty pages of the file system that has its directory.
    pub(crate) fn sync_file_system(&self) -> Result<()> {
        rustix::fs::syncfs(File::open(self.dir.path())?).context("cannot sync the server's files")
    }

    /// Whether the process has exited.
    pub(crate) fn has_exited(&mut self) -> Result<bool> {
        Ok(self.child.try_wait()?.is_some())
    }

    fn wait_until_ready(&mut self, dialect: FlagDialect) -> Result<()> {
        let deadline = Instant::now() + SERVER_TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait()? {
                bail!("{} ended at start ({status}):\n{}", self.name, self.output());
            }
            let served = match dialect {
                FlagDialect::Floor => BlockingClient::connect(self.address).map(|_| ()),
                _ => BlockingClient::connect(self.address)
                    .and_then(|mut client| client.call(&["PING"])?.text().map(|_| ())),
            };
            match served {
                Ok(()) => return Ok(()),
                Err(error) if Instant::now() >= deadline => {
                    return Err(error.context(format!(
                        "{} does not serve:\n{}",
                        self.name,
                        self.output()
                    )));
                }
                Err(_) => std::thread::sleep(Duration::from_millis(20)),
            }
        }
    }

    /// The last lines of the server's output.
    pub(crate) fn output(&self) -> String {
        let text = fs::read_to_string(self.dir.path().join("output"))
            .unwrap_or_else(|error| error.to_string());
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(20)..].join("\n")
    }

    /// A connection for commands other than the load.
    pub(crate) fn client(&self) -> Result<BlockingClient> {
        BlockingClient::connect(self.address)
    }

    /// Its process id.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// User and system time used since the start, in seconds.
    pub(crate) fn cpu_seconds(&self) -> Result<f64> {
        process::cpu_seconds(self.child.id())
    }

    /// The CPU time of its live threads, with nanosecond resolution.
    pub(crate) fn run_seconds(&self) -> Result<f64> {
        process::run_seconds(self.child.id())
    }

    /// The current resident memory in bytes.
    pub(crate) fn resident_bytes(&self) -> Result<u64> {
        process::resident_bytes(self.child.id())
    }

    /// The peak resident memory in bytes.
    pub(crate) fn peak_resident_bytes(&self) -> Result<u64> {
        process::peak_resident_bytes(self.child.id())
    }
}

impl Drop for BenchServer {
    fn drop(&mut self) {
        let deadline = Instant::now() + SERVER_TIMEOUT;
        let pid = Pid::from_child(&self.child);
        // Errors mean that the process has already exited, which is the goal.
        let _ = kill_process(pid, Signal::TERM);
        while Instant::now() < deadline {
            if !matches!(self.child.try_wait(), Ok(None)) {
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        eprintln!(
            "{} did not end on SIGTERM within {} s: killing it",
            self.name,
            SERVER_TIMEOUT.as_secs()
        );
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Spawns the command from a pinned thread on that host, because a child inherits the namespace and
/// affinity of its parent thread.
fn spawn_on(command: &mut Command, host: &ServerHost, cores: &[CpuId]) -> Result<Child> {
    on_scoped_thread(|| {
        host.enter()?;
        process::pin_this_thread(cores)?;
        Ok(command.spawn()?)
    })
}

/// A port that is currently free.
pub(crate) fn free_port() -> Result<u16> {
    Ok(TcpListener::bind(("127.0.0.1", 0))?.local_addr()?.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_start_is_reported_with_the_server_output() {
        // The error says why the server did not start.
        let program = ServerProgram {
            name: "broken".into(),
            note: String::new(),
            path: "/bin/ls".into(),
            dialect: FlagDialect::Redis,
            preload: None,
            environment: Vec::new(),
            arguments: vec![],
            host: ServerHost::SAME,
        };
        let error = BenchServer::start(&program, &[0]).err().unwrap().to_string();
        assert!(error.starts_with("broken ended at start") && error.contains("--port"), "{error}");
    }
}
