//! Runs the commands of the image without a container engine.
//!
//! The entry point, user, variables and health check come from the Dockerfile, and the commands are
//! installed by its script, below a temporary folder. Each process runs in a network namespace,
//! under a seccomp profile and a limit of locked memory (`tests/container/confine.py`). The
//! libraries and other programs are those of this machine.

use std::{
    env,
    fs::{self, File},
    net::{SocketAddr, TcpStream},
    os::unix::fs::{PermissionsExt as _, chown},
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    thread,
    time::{Duration, Instant},
};

use eagle_tests::{hosts::VirtualHosts, process::eagledb_path, raw_client::RawClient};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tempfile::TempDir;

use super::{deploy, output_text, read_deploy_file};

/// How long a start may take on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The prefix below which the image has its commands.
const PREFIX: &str = "/usr/local";

/// Environment variables, by name and value.
pub(super) type Variables<'a> = &'a [(&'a str, &'a str)];

/// The argument of the last instruction with this keyword in the Dockerfile.
fn instruction(keyword: &str) -> String {
    let dockerfile = read_deploy_file("docker/Dockerfile");
    let mut found = dockerfile.lines().filter_map(|line| line.trim_start().strip_prefix(keyword));
    found.next_back().unwrap_or_else(|| panic!("no {keyword}")).trim().to_owned()
}

/// The words of an instruction in JSON form.
fn instruction_words(keyword: &str) -> Vec<String> {
    serde_json::from_str(&instruction(keyword)).expect("a list of strings")
}

/// The installed image with its volume, on host 0 of a network. Host 1 is another container.
pub(super) struct InstalledImage {
    root: TempDir,
    hosts: VirtualHosts,
    /// The seccomp profile. The default has the rules of Docker's.
    pub(super) profile: PathBuf,
    /// The limit of locked memory in bytes.
    pub(super) memlock: u64,
}

impl InstalledImage {
    /// Returns `None` without the right to create namespaces and change users.
    #[expect(clippy::print_stdout, reason = "a skipped test prints the reason")]
    pub(super) fn new() -> Option<Self> {
        let hosts = VirtualHosts::new(2).inspect_err(|cause| println!("skipped: {cause}")).ok()?;
        let root = TempDir::new().expect("a folder");
        fs::set_permissions(root.path(), fs::Permissions::from_mode(0o755)).expect("a mode");
        let profile = deploy().join("../tests/container/docker-default.json");
        let image = Self { root, hosts, profile, memlock: 8 << 20 };
        let mut install = Command::new(deploy().join("docker/install-commands.sh"));
        let output = install.arg(image.path(PREFIX)).output().expect("it runs");
        assert!(output.status.success(), "{}", output_text(&output));

        let copy = instruction("COPY --from=build");
        let server = image.path(copy.split(' ').next_back().expect("a destination"));
        // Another process copies it: a file that this one has open for writing could be inherited
        // by the child of another test, and could then not be executed.
        let status = Command::new("install").arg(eagledb_path()).arg(server).status();
        assert!(status.expect("it runs").success());

        let user = instruction("USER ");
        let [uid, gid] = [0, 1].map(|nth| user.split(':').nth(nth).and_then(|id| id.parse().ok()));
        assert!(uid.is_some_and(|uid| uid > 0), "Kubernetes needs a numeric user other than root");
        fs::create_dir(image.volume()).expect("a folder");
        let result = chown(image.volume(), uid, gid);
        result.inspect_err(|cause| println!("skipped: no user {user}: {cause}")).ok()?;
        Some(image)
    }

    /// Where a path of the image is on this machine.
    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(path.trim_start_matches('/'))
    }

    /// The working directory of the image.
    pub(super) fn volume(&self) -> PathBuf {
        self.path(&instruction("WORKDIR "))
    }

    /// Creates a file that the container can read, and returns its path on this machine.
    pub(super) fn mount(&self, path: &str, text: &str, mode: u32) -> String {
        let path = self.path(path);
        fs::write(&path, text).expect("a file");
        fs::set_permissions(&path, fs::Permissions::from_mode(mode)).expect("a mode");
        path.display().to_string()
    }

    fn spawn(&self, variables: Variables<'_>, words: &[&str], log: &str) -> Child {
        let log = File::create(self.path(log)).expect("a file");
        let defaults = instruction("ENV ");
        let mut command = Command::new(env::var_os("EAGLE_PYTHON").unwrap_or("python3".into()));
        command
            .arg(deploy().join("../tests/container/confine.py"))
            .arg(&self.profile)
            .args([instruction("USER "), self.memlock.to_string()])
            .arg("/usr/bin/env")
            .arg("--ignore-environment")
            .arg(format!("PATH={}/bin:/usr/bin:/bin", self.path(PREFIX).display()))
            .args(defaults.split(' '))
            // Otherwise there is one shard for each CPU of this machine.
            .arg("EAGLE_CONF_DEFAULT_SHARDS=2")
            .args(variables.iter().map(|(name, value)| format!("{name}={value}")))
            .args(words)
            .current_dir(self.volume())
            .stdin(Stdio::null())
            .stdout(log.try_clone().expect("a descriptor"))
            .stderr(log);
        self.hosts.run_on(0, || command.spawn()).expect("Python runs")
    }

    /// The path of the entry point.
    pub(super) fn entry_point(&self) -> String {
        let [path] = &instruction_words("ENTRYPOINT ")[..] else { panic!("one word") };
        self.path(path).display().to_string()
    }

    /// Runs a command to its end, as `docker exec` does. Returns whether it succeeded, and its
    /// output.
    pub(super) fn exec(&self, variables: Variables<'_>, words: &[&str]) -> (bool, String) {
        let child = self.spawn(variables, words, "exec.log");
        let mut process = RunningContainer { image: self, child, log: "exec.log" };
        (process.wait().success(), process.log())
    }

    /// Runs the entry point to its end, as `docker run` does.
    pub(super) fn run(&self, variables: Variables<'_>, arguments: &[&str]) -> (bool, String) {
        self.exec(variables, &[&[&*self.entry_point()], arguments].concat())
    }

    /// Starts the entry point, as `docker run --detach` does, and waits until it is healthy.
    pub(super) fn start(&self, variables: Variables<'_>, args: &[&str]) -> RunningContainer<'_> {
        self.start_command(variables, &[&[&*self.entry_point()], args].concat())
    }

    /// Like [`Self::start`], for a command that replaces the entry point.
    pub(super) fn start_command(
        &self,
        variables: Variables<'_>,
        words: &[&str],
    ) -> RunningContainer<'_> {
        let child = self.spawn(variables, words, "container.log");
        let mut container = RunningContainer { image: self, child, log: "container.log" };
        let deadline = Instant::now() + START_TIMEOUT;
        let is_listening = || self.hosts.run_on(0, || TcpStream::connect("127.0.0.1:9121").is_ok());
        while !(is_listening() && self.is_healthy(variables)) {
            let has_ended = container.child.try_wait().expect("a child").is_some();
            assert!(!has_ended && Instant::now() < deadline, "{words:?}: {}", container.log());
            thread::sleep(Duration::from_millis(50));
        }
        container
    }

    /// Runs the health check of the image.
    pub(super) fn is_healthy(&self, variables: Variables<'_>) -> bool {
        let check = instruction_words("CMD ");
        self.exec(variables, &check.iter().map(String::as_str).collect::<Vec<_>>()).0
    }

    /// Connects from another container.
    pub(super) fn connect(&self) -> RawClient {
        let address = SocketAddr::new(self.hosts.address(0).parse().expect("an address"), 6379);
        self.hosts.run_on(1, || RawClient::connect(address))
    }
}

/// The first process of a container. It is killed on drop.
pub(super) struct RunningContainer<'a> {
    image: &'a InstalledImage,
    child: Child,
    log: &'static str,
}

impl RunningContainer<'_> {
    /// What `docker logs` would show.
    pub(super) fn log(&self) -> String {
        fs::read_to_string(self.image.path(self.log)).expect("text")
    }

    /// A file of the process below `/proc`.
    pub(super) fn proc_file(&self, name: &str) -> String {
        fs::read_to_string(format!("/proc/{}/{name}", self.child.id())).expect("a process")
    }

    /// Sends the stop signal of the image, and waits for the exit.
    pub(super) fn stop(&mut self) -> ExitStatus {
        let signal: Signal = instruction("STOPSIGNAL ").parse().expect("a signal");
        kill(Pid::from_raw(self.child.id().cast_signed()), signal).expect("a process");
        self.wait()
    }

    fn wait(&mut self) -> ExitStatus {
        let deadline = Instant::now() + START_TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().expect("a child") {
                return status;
            }
            assert!(Instant::now() < deadline, "it does not exit: {}", self.log());
            thread::sleep(Duration::from_millis(10));
        }
    }
}

impl Drop for RunningContainer<'_> {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
