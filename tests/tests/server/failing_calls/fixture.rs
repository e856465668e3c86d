//! Servers that may refuse to start, or die, at any system call.

use std::{
    fs::{self, File},
    io::{Read as _, Write as _},
    net::TcpStream,
    os::unix::process::ExitStatusExt as _,
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::Duration,
};

use eagle_resp::{RespValue, encode};
use eagle_tests::{
    cluster::text,
    failing_call::{CallFault, CallPlan},
    ports::free_ports,
    process::{eagledb_path, send_signal},
    wait::{TIMEOUT, wait_for, wait_until},
};
use tempfile::TempDir;

const OPTIONS: &str = "--bind 127.0.0.1 --admin-port 0 --shards 2 --pool file --spin-us 0 \
                       --pin-cores no --enable-debug-command yes --repl-diskless-sync-delay 0 \
                       --shutdown-timeout 60";

/// One run of a scenario.
pub(super) struct Trial {
    pub(super) plan: CallPlan,
    /// The first of three.
    pub(super) port: u16,
}

impl Trial {
    /// A trial outside a sweep, in which the first call of this name fails.
    pub(super) fn new(call: Option<&str>) -> Self {
        let fault = call.map(|call| CallFault { call: call.to_owned(), nth: 1, kills: false });
        Self { plan: CallPlan::new(fault.as_ref()), port: free_ports(3) }
    }

    /// A server that has not started. The fault applies to number 0.
    pub(super) fn node(&self, number: u16, options: &str) -> TrialNode<'_> {
        let node = TrialNode {
            plan: (number == 0).then_some(&self.plan),
            home: TempDir::new().expect("a folder"),
            port: self.port + number,
            options: options.to_owned(),
            variables: Vec::new(),
            child: None,
        };
        fs::create_dir_all(node.path("data")).expect("a folder");
        node
    }

    /// A running server with keys, a function and an index.
    pub(super) fn filled_node(&self, number: u16, options: &str) -> TrialNode<'_> {
        let mut node = self.node(number, options);
        node.restart();
        node.write(&format!("node{number}"));
        node
    }
}

/// A server's folder, and its last process.
pub(super) struct TrialNode<'a> {
    plan: Option<&'a CallPlan>,
    home: TempDir,
    pub(super) port: u16,
    pub(super) options: String,
    /// An empty value unsets the variable.
    pub(super) variables: Vec<(String, String)>,
    child: Option<Child>,
}

impl TrialNode<'_> {
    /// A path in the folder whose calls may fail. The server's own is `data`.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.folder().join(name)
    }

    fn folder(&self) -> PathBuf {
        self.home.path().canonicalize().expect("a folder").join("files")
    }

    /// The output of the last process.
    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.home.path().join("log")).unwrap_or_default()
    }

    /// Replaces the process by one with these arguments, followed by the data folder.
    pub(super) fn spawn(&mut self, arguments: &str) {
        self.kill();
        let log = File::create(self.home.path().join("log")).expect("a file");
        let mut command = Command::new(eagledb_path());
        command.args(arguments.split_whitespace()).arg(self.path("data")).stdin(Stdio::null());
        command.stdout(log.try_clone().expect("a descriptor")).stderr(log);
        for (name, value) in &self.variables {
            if value.is_empty() {
                command.env_remove(name)
            } else {
                command.env(name, value)
            };
        }
        if let Some(plan) = self.plan {
            plan.apply(&mut command, &self.folder());
        }
        self.child = Some(command.spawn().expect("the program runs"));
    }

    /// Kills the server if it runs, and starts it. Returns false if it exits instead.
    pub(super) fn try_restart(&mut self) -> bool {
        self.spawn(&format!("{OPTIONS} --port {} {} --dir", self.port, self.options));
        self.await_or_exit("the start", |node| node.log().contains("Ready to accept"));
        self.exit_status().inspect(|status| assert!(!status.success())).is_none()
    }

    #[track_caller]
    pub(super) fn restart(&mut self) {
        assert!(self.try_restart(), "it does not start");
    }

    /// Waits until all shards sync writes again, or the server has exited with an error.
    #[track_caller]
    pub(super) fn await_recovery(&mut self) {
        let probe = "CLIENT DURABILITY always; MULTI; MSET {a}p 1 {b}p 1 {c}p 1 {d}p 1; \
                     DEL {a}p {b}p {c}p {d}p; EXEC";
        self.await_or_exit("writes resume", |node| {
            thread::sleep(Duration::from_millis(50));
            node.call(probe).is_ok() && node.reports("persistence", "aof_last_write_status:ok")
        });
        assert!(self.exit_status().is_none_or(|status| !status.success()));
    }

    /// Waits for a condition, and restarts the server if it exits. Otherwise it must recover.
    #[track_caller]
    pub(super) fn await_with_restarts(
        &mut self,
        what: &str,
        mut condition: impl FnMut(&Self) -> bool,
    ) {
        wait_until(what, || {
            if self.exit_status().is_some() {
                self.try_restart();
            }
            condition(self)
        });
    }

    #[track_caller]
    pub(super) fn await_or_exit(&mut self, what: &str, condition: impl Fn(&Self) -> bool) {
        wait_until(what, || self.exit_status().is_some() || condition(self));
    }

    /// `None` while it runs. It must not have crashed by itself.
    pub(super) fn exit_status(&mut self) -> Option<ExitStatus> {
        let status = self.child.as_mut()?.try_wait().expect("a child")?;
        assert!(
            matches!((status.code(), status.signal()), (Some(0..=2), _) | (_, Some(9))),
            "{status}"
        );
        Some(status)
    }

    pub(super) fn await_exit(&mut self) -> ExitStatus {
        wait_for(|| self.exit_status().ok_or_else(|| "the exit".to_owned()))
    }

    pub(super) fn signal(&self, name: &str) {
        send_signal(self.child.as_ref().expect("it has started").id(), name);
    }

    pub(super) fn stop(&mut self) {
        self.signal("TERM");
        assert!(self.await_exit().success());
    }

    pub(super) fn kill(&mut self) {
        if let Some(child) = &mut self.child {
            child.kill().and_then(|()| child.wait()).expect("it ends");
        }
    }

    /// Kills the server, and empties its data folder.
    pub(super) fn wipe(&mut self) {
        self.kill();
        let dir = self.path("data");
        fs::remove_dir_all(&dir).and_then(|()| fs::create_dir(&dir)).expect("a folder");
    }

    /// Sends commands that are separated by `; `. `~` is a space within an argument. Returns the
    /// replies, or the first error.
    pub(super) fn call(&self, lines: &str) -> Result<String, String> {
        let request = |line: &str| {
            let words: Vec<_> = line.split(' ').map(|word| word.replace('~', " ")).collect();
            encode(&words.iter().map(String::as_bytes).collect::<Vec<_>>())
        };
        let requests: Vec<_> = lines.split("; ").map(request).collect();
        let closed = |_| "closed".to_owned();
        let mut stream = TcpStream::connect(("127.0.0.1", self.port)).map_err(closed)?;
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        stream.write_all(&requests.concat()).map_err(closed)?;
        let (mut received, mut replies, mut buffer) = (Vec::new(), Vec::new(), [0; 4096]);
        while replies.len() < requests.len() {
            if let Some((reply, len)) = RespValue::parse(&received).expect("a valid reply") {
                received.drain(..len);
                replies.push(reply);
                continue;
            }
            match stream.read(&mut buffer).map_err(|error| error.kind()) {
                Ok(len @ 1..) => received.extend_from_slice(&buffer[..len]),
                Err(std::io::ErrorKind::Interrupted) => {}
                Err(std::io::ErrorKind::WouldBlock) => panic!("no reply to {lines}"),
                _ => return Err("closed".to_owned()),
            }
        }
        describe(&replies)
    }

    /// Whether `INFO` has this line.
    pub(super) fn reports(&self, section: &str, line: &str) -> bool {
        self.call(&format!("INFO {section}")).is_ok_and(|info| info.lines().any(|it| it == line))
    }

    pub(super) fn write(&self, name: &str) {
        self.call(&writes(name)).expect("the writes");
    }

    /// A summary of the keys, the functions and the indexes.
    pub(super) fn contents(&self) -> Result<String, String> {
        self.call("DBSIZE; DEBUG DIGEST; FUNCTION LIST; FT._LIST")
    }

    #[track_caller]
    pub(super) fn assert_has(&self, contents: &str) {
        assert_eq!(self.contents().as_deref(), Ok(contents));
    }
}

impl Drop for TrialNode<'_> {
    #[allow(clippy::print_stderr, reason = "a failed trial shows what its servers have logged")]
    fn drop(&mut self) {
        self.kill();
        if thread::panicking() {
            eprintln!("----- the log of the server on port {}:\n{}", self.port, self.log());
        }
    }
}

fn describe(replies: &[RespValue]) -> Result<String, String> {
    let texts = replies.iter().map(|reply| match reply {
        RespValue::Error(_) => Err(text(reply)),
        RespValue::Array(items) => describe(items),
        _ => Ok(text(reply)),
    });
    Ok(texts.collect::<Result<Vec<_>, _>>()?.join(" "))
}

pub(super) fn load_function(name: &str) -> String {
    format!(
        "FUNCTION LOAD REPLACE #!lua~name={name}\nredis.register_function('{name}',function()end)"
    )
}

/// Idempotent commands that add keys, a function and an index.
pub(super) fn writes(name: &str) -> String {
    let keys: Vec<_> = (0..16).map(|nth| format!("HSET {name}:{nth} n {nth}")).collect();
    format!("{}; FT._CREATEIFNX {name} SCHEMA n NUMERIC; {}", load_function(name), keys.join("; "))
}
