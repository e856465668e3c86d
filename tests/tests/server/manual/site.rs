//! Hosts on which the blocks of the manual run, as an operator would type them.
//!
//! Each host is a network namespace with its own directory, so ports stay unchanged. Only
//! addresses, directories and upper-case placeholders are replaced. `systemctl` starts and stops
//! the host's server. A statement is repeated if its comment tells the operator to wait.

use std::{
    collections::BTreeMap,
    env,
    fs::{self, File},
    net::TcpStream,
    os::unix::{
        fs::{PermissionsExt as _, symlink},
        process::CommandExt as _,
    },
    path::PathBuf,
    process::{Child, Command},
    thread,
    time::{Duration, Instant},
};

use eagle_tests::{cluster::CLUSTER_TIMEOUT, hosts::VirtualHosts, process::eagledb_path};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use tempfile::TempDir;

use super::blocks::{BlockName, ShellStatement};

pub(super) const PASSWORD: &str = "password-of-the-manual";
/// The configuration file of the package.
pub(super) const CONFIG: &str = "/etc/eagledb/eagledb.conf";
/// The time between two commands of a quick operator.
const PAUSE: Duration = Duration::from_millis(200);

/// A set of hosts that runs a procedure. See the [module](self).
pub(super) struct ManualSite {
    hosts: VirtualHosts,
    root: TempDir,
    /// The blocks of the procedure that have not run yet.
    pending: Vec<BlockName>,
    /// Placeholders of the manual, and their values.
    placeholders: BTreeMap<&'static str, String>,
    /// The server that each host runs in the foreground.
    servers: BTreeMap<usize, Child>,
    /// Process groups of statements that left background processes.
    background: Vec<Child>,
}

impl ManualSite {
    /// Creates `count` hosts for a procedure with these blocks.
    pub(super) fn new(count: usize, blocks: &[BlockName]) -> Self {
        let hosts = VirtualHosts::new(count);
        let dir = TempDir::new().expect("a directory");
        let programs = dir.path().join("bin");
        fs::create_dir(&programs).expect("a directory");
        symlink(eagledb_path(), programs.join("eagle-node")).expect("a link");
        // With -e, an error reply gives a nonzero exit code.
        let path = env::var("PATH").expect("a path");
        let cli = format!("#!/bin/sh\nPATH='{path}' exec redis-cli -e \"$@\"\n");
        fs::write(programs.join("redis-cli"), cli).expect("a file");
        let executable = fs::Permissions::from_mode(0o755);
        fs::set_permissions(programs.join("redis-cli"), executable).expect("it may run");
        fs::write(dir.path().join("input"), "yes\n").expect("a file");
        let site = Self {
            hosts,
            root: dir,
            pending: blocks.to_vec(),
            placeholders: BTreeMap::new(),
            servers: BTreeMap::new(),
            background: Vec::new(),
        };
        for host in 0..count {
            for dir in ["etc/eagledb", "var/lib/eagledb", "var/lib/redis"] {
                fs::create_dir_all(site.home(host).join(dir)).expect("a directory");
            }
        }
        site
    }

    /// Sets the value of a placeholder.
    pub(super) fn define(&mut self, placeholder: &'static str, text: &str) {
        self.placeholders.insert(placeholder, text.to_owned());
    }

    /// Writes the configuration file of a host.
    pub(super) fn configure(&self, host: usize, text: &str) {
        fs::write(self.localize(host, CONFIG), self.localize(host, text)).expect("a file");
    }

    /// Runs a block. Servers start on each of these hosts, and everything else runs on the first.
    pub(super) fn run(&mut self, hosts: &[usize], block: BlockName) {
        assert!(super::is_listed(block), "{block:?} belongs to no procedure");
        self.pending.retain(|pending| *pending != block);
        let mut output = String::new();
        for statement in block.statements() {
            thread::sleep(PAUSE);
            match &*statement.code {
                code if statement.is_server() => {
                    hosts.iter().for_each(|host| self.serve(*host, code));
                }
                "systemctl start eagledb" => self.serve(hosts[0], &format!("eagle-node {CONFIG}")),
                "systemctl stop eagledb" => self.stop(hosts[0], Signal::SIGTERM),
                _ => output = self.execute(hosts[0], &statement, &output),
            }
        }
    }

    /// Runs a statement until its comment is satisfied. `previous` is the output of the one before.
    fn execute(&mut self, host: usize, statement: &ShellStatement, previous: &str) -> String {
        let ShellStatement { code, comment } = statement;
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        loop {
            let (is_ok, output) = self.try_shell(host, code);
            let is_done = if let Some((_, awaited)) = comment.split_once("wait for ") {
                let quoted = awaited.split('\'').nth(1);
                let text = quoted.or(awaited.rsplit(' ').next()).expect("a word");
                output.matches(text).count() > usize::from(awaited.starts_with("two "))
            } else if let Some((error, _)) = comment.split_once(": try again") {
                !output.contains(error)
            } else if comment.contains("must be equal") {
                offset(&output, "slave_repl_offset") >= offset(previous, "master_repl_offset")
            } else {
                true
            };
            if is_done || Instant::now() > deadline {
                assert!(is_ok && is_done, "{code}\n{output}\n{}", self.logs());
                if code.contains("SHUTDOWN") && !code.contains(" -h ") {
                    self.wait_for_exit(host);
                }
                return output;
            }
            thread::sleep(PAUSE);
        }
    }

    /// Runs a command of the test, which must succeed. Returns its output.
    pub(super) fn shell(&mut self, host: usize, code: &str) -> String {
        let (is_ok, output) = self.try_shell(host, code);
        assert!(is_ok, "{code}\n{output}\n{}", self.logs());
        output.trim().to_owned()
    }

    /// Repeats a command of the test until its output has this text.
    pub(super) fn wait_for(&mut self, host: usize, code: &str, text: &str) {
        let statement =
            ShellStatement { code: code.to_owned(), comment: format!("wait for '{text}'") };
        self.execute(host, &statement, "");
    }

    fn try_shell(&mut self, host: usize, code: &str) -> (bool, String) {
        let path = self.root.path().join("output");
        let mut child = self.spawn(host, code, File::create(&path).expect("a file"));
        let deadline = Instant::now() + 3 * CLUSTER_TIMEOUT;
        while child.try_wait().expect("a child").is_none() {
            if Instant::now() > deadline {
                signal(&child, Signal::SIGKILL);
            }
            thread::sleep(Duration::from_millis(10));
        }
        let is_ok = child.wait().expect("it has ended").success();
        if code.contains(" &\n") {
            self.background.push(child);
        }
        (is_ok, fs::read_to_string(path).expect("text"))
    }

    /// Starts the server of a host, and waits until it has finished loading.
    pub(super) fn serve(&mut self, host: usize, code: &str) {
        let log = File::options().create(true).append(true).open(self.home(host).join("log"));
        let server = self.spawn(host, &format!("exec env {code}"), log.expect("a file"));
        assert!(self.servers.insert(host, server).is_none(), "a server runs already: {code}");
        let port = code.split_once("--port ").and_then(|(_, rest)| rest.split(' ').next());
        let port: u16 = port.map_or(6379, |port| port.parse().expect("a port"));
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        while self.hosts.run_on(host, || TcpStream::connect(("127.0.0.1", port))).is_err()
            || self.try_shell(host, &format!("redis-cli -p {port} DBSIZE")).1.contains("LOADING")
        {
            assert!(Instant::now() < deadline, "{code}\n{}", self.logs());
            thread::sleep(Duration::from_millis(20));
        }
    }

    /// Stops the server of a host.
    pub(super) fn stop(&mut self, host: usize, how: Signal) {
        signal(&self.servers[&host], how);
        self.wait_for_exit(host);
    }

    /// Waits until the server of a host has exited.
    pub(super) fn wait_for_exit(&mut self, host: usize) {
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        while self.servers.get_mut(&host).expect("a server").try_wait().expect("a child").is_none()
        {
            assert!(Instant::now() < deadline, "the server is still running\n{}", self.logs());
            thread::sleep(Duration::from_millis(10));
        }
        self.servers.remove(&host);
    }

    /// Ends the procedure, which must have run all its blocks.
    pub(super) fn finish(self) {
        assert_eq!(self.pending, [], "these blocks have not run");
    }

    fn spawn(&self, host: usize, code: &str, output: File) -> Child {
        let programs = self.root.path().join("bin");
        let mut command = Command::new("bash");
        command
            .args(["-euc", &self.localize(host, code)])
            .current_dir(self.home(host))
            .env("PATH", format!("{}:{}", programs.display(), env::var("PATH").expect("a path")))
            .envs([("PASSWORD", PASSWORD), ("EAGLE_CONF_SHARDS", "1")])
            .stdin(File::open(self.root.path().join("input")).expect("a file"))
            .stdout(output.try_clone().expect("a descriptor"))
            .stderr(output)
            .process_group(0);
        self.hosts.run_on(host, || command.spawn()).expect("bash runs")
    }

    /// Replaces addresses, directories and placeholders.
    fn localize(&self, host: usize, text: &str) -> String {
        let home = self.home(host);
        let mut text = text.to_owned();
        for dir in ["/etc/", "/var/"] {
            text = text.replace(dir, &format!("{}{dir}", home.display()));
        }
        let is_of_word = |letter: char| letter.is_ascii_alphanumeric() || letter == '_';
        let args = text.split_inclusive(|letter| !is_of_word(letter)).map(|piece| {
            let word = piece.trim_end_matches(|letter| !is_of_word(letter));
            let replaced = self.placeholders.get(word).map_or(word, String::as_str);
            format!("{replaced}{}", &piece[word.len()..])
        });
        let network = self.hosts.address(0);
        args.collect::<String>().replace("10.0.0.", network.trim_end_matches('1'))
    }

    fn home(&self, host: usize) -> PathBuf {
        self.root.path().join(format!("host-{host}"))
    }

    fn logs(&self) -> String {
        let log = |host: &usize| fs::read_to_string(self.home(*host).join("log"));
        self.servers.keys().flat_map(log).collect::<Vec<_>>().join("-----\n")
    }
}

impl Drop for ManualSite {
    fn drop(&mut self) {
        for child in self.servers.values_mut().chain(&mut self.background) {
            signal(child, Signal::SIGKILL);
            let _ = child.wait();
        }
    }
}

/// Signals the process group of a statement.
fn signal(child: &Child, signal: Signal) {
    // All of its processes may have exited.
    let _ = killpg(Pid::from_raw(child.id() as i32), signal);
}

fn offset(info: &str, field: &str) -> u64 {
    let line = info.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    line.and_then(|text| text.trim().parse().ok()).unwrap_or_else(|| panic!("{field} in {info}"))
}
