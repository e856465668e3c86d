//! One server process at a time, with its ports, folder, configuration and log.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Child, Command, ExitStatus, Stdio},
};

use eagle_resp::RespValue;
use eagle_tests::{clock::TestClock, http, process::send_signal};

use crate::{
    RuleResult,
    connection::{NodeConnection, loopback, wait_for},
};

/// A node has its client port, and then its admin port, `primary-port` and `tls-port`.
pub(crate) const PORTS_PER_NODE: u16 = 4;

pub(crate) struct NodeProcess {
    pub name: String,
    pub port: u16,
    /// Its data folder. Its other files are beside that.
    pub dir: PathBuf,
    child: Option<Child>,
}

impl NodeProcess {
    pub(crate) fn new(top: &Path, name: &str, port: u16) -> Self {
        Self { name: name.into(), port, dir: top.join(name), child: None }
    }

    pub(crate) fn admin_port(&self) -> u16 {
        self.port + 1
    }

    pub(crate) fn primary_port(&self) -> u16 {
        self.port + 2
    }

    pub(crate) fn tls_port(&self) -> u16 {
        self.port + 3
    }

    /// One of its files outside the data folder.
    pub(crate) fn file(&self, extension: &str) -> PathBuf {
        self.dir.with_extension(extension)
    }

    pub(crate) fn write_config(&self, lines: &[String]) {
        let (port, dir) = (self.port, self.dir.display());
        let head =
            format!("port {port}\nbind 127.0.0.1\ndir \"{dir}\"\nenable-debug-command yes\n");
        fs::write(self.file("conf"), head + &lines.join("\n") + "\n").expect("a writable folder");
    }

    /// Starts it with its configuration file. `variables` override those of the clock.
    pub(crate) fn start(&mut self, binary: &Path, clock: &TestClock, variables: &[(&str, String)]) {
        assert!(self.child.is_none(), "{} is running", self.name);
        fs::create_dir_all(&self.dir).expect("a writable folder");
        let log =
            || File::options().create(true).append(true).open(self.file("log")).expect("a log");
        let mut command = Command::new(binary);
        command.arg(self.file("conf")).envs(clock.variables()).envs(variables.iter().cloned());
        command.stdin(Stdio::null()).stdout(log()).stderr(log());
        self.child = Some(command.spawn().expect("the program exists"));
    }

    pub(crate) fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// The status of its process, once, if that has ended.
    pub(crate) fn take_exit(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().expect("a child can be waited for")?;
        self.child = None;
        Some(status)
    }

    /// Sends a signal by name. A process that has ended keeps its ID until [`Self::take_exit`].
    pub(crate) fn signal(&self, name: &str) {
        self.child.iter().for_each(|child| send_signal(child.id(), name));
    }

    /// Kills it, and returns its status, which shows if it had ended before.
    pub(crate) fn kill(&mut self) -> Option<ExitStatus> {
        self.signal("KILL");
        Some(self.child.take()?.wait().expect("a child can be waited for"))
    }

    /// Empties its data folder.
    pub(crate) fn wipe(&self) {
        let _ = fs::remove_dir_all(&self.dir);
        fs::create_dir(&self.dir).expect("a writable folder");
    }

    /// Sends a command on a new connection.
    pub(crate) fn ask(&self, line: &str) -> Option<RespValue> {
        NodeConnection::open(self.port, 2)?.call(line)
    }

    /// Whether a path of its admin port gives 200.
    pub(crate) fn probe(&self, path: &str) -> bool {
        http::get(loopback(self.admin_port()), path).is_ok_and(|response| response.status == 200)
    }

    /// Waits until it has loaded its data.
    pub(crate) fn await_connection(&mut self, protocol: u8) -> RuleResult<NodeConnection> {
        wait_for(|| {
            if let Some(status) = self.take_exit() {
                return Err(format!("a start has failed: {status}\n{}", self.log_tail()));
            }
            let mut connection = NodeConnection::open(self.port, protocol);
            let size = connection.as_mut().and_then(|connection| connection.call("DBSIZE"));
            let connection = connection.filter(|_| matches!(size, Some(RespValue::Integer(_))));
            Ok(connection.ok_or(format!("a start does not end: {}", self.name)))
        })
    }

    pub(crate) fn log(&self) -> String {
        String::from_utf8_lossy(&fs::read(self.file("log")).unwrap_or_default()).into_owned()
    }

    pub(crate) fn log_tail(&self) -> String {
        let log = self.log();
        let lines = Vec::from_iter(log.lines());
        lines[lines.len().saturating_sub(6)..].join("\n")
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        self.kill();
    }
}
