//! Runs the commands of the image without a container engine.
//!
//! The entry point, variables and health check come from the Dockerfile, and the commands are
//! installed by its script, below a temporary folder. Each process has that folder as its root. It
//! runs in a network namespace, with Docker's capabilities, a seccomp profile and a limit of locked
//! memory (`tests/container/confine.py`). The libraries and other programs are this machine's.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    net::SocketAddr,
    os::unix::fs::{PermissionsExt as _, chown, symlink},
    path::PathBuf,
    process::{Child, Command, ExitStatus, Stdio},
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_tests::{hosts::VirtualHosts, process::eagledb_path, raw_client::RawClient};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use serde_json::json;
use tempfile::TempDir;

use super::{container_script, deploy, read_deploy_file, stdout_of};

/// How long a start may take on a busy machine.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// The prefix below which the image has its commands.
const PREFIX: &str = "/usr/local";
/// The ID of the user and group eagledb.
pub(super) const IMAGE_USER: u32 = 10001;
/// The capabilities that Docker leaves to root.
pub(super) const DEFAULT_CAPABILITIES: &[u8] = &[0, 1, 3, 4, 5, 6, 7, 8, 10, 13, 18, 27, 29, 31];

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

/// Creates hosts for containers.
pub(super) fn network(hosts: usize) -> Arc<VirtualHosts> {
    Arc::new(VirtualHosts::new(hosts))
}

/// The installed image with its volume, on a host of a network. Host 0 is another container.
pub(super) struct InstalledImage {
    root: TempDir,
    hosts: Arc<VirtualHosts>,
    pub(super) host: usize,
    /// The seccomp profile. The default has the rules of Docker's.
    pub(super) profile: PathBuf,
    /// The limit of locked memory in bytes.
    pub(super) memlock: u64,
    /// The user and the group.
    pub(super) user: [u32; 2],
    pub(super) groups: Vec<u32>,
    pub(super) capabilities: &'static [u8],
    pub(super) is_read_only: bool,
    /// For each path in the container, its source and whether it is read-only.
    pub(super) mounts: BTreeMap<String, (PathBuf, bool)>,
}

impl InstalledImage {
    pub(super) fn new() -> Self {
        Self::on_host(network(2), 1)
    }

    pub(super) fn on_host(hosts: Arc<VirtualHosts>, host: usize) -> Self {
        assert!(!read_deploy_file("docker/Dockerfile").contains("\nUSER "), "it starts as root");
        let copy = instruction("COPY --from=build");
        let server = copy.split(' ').next_back().expect("a destination").to_owned();
        let mut image = Self {
            root: TempDir::new().expect("a folder"),
            hosts,
            host,
            profile: deploy().join("../tests/container/docker-default.json"),
            memlock: 8 << 20,
            user: [0, 0],
            groups: Vec::new(),
            capabilities: DEFAULT_CAPABILITIES,
            is_read_only: false,
            mounts: BTreeMap::from([(server, (eagledb_path(), true))]),
        };
        let mut install = Command::new(deploy().join("docker/install-commands.sh"));
        stdout_of(install.arg(image.path(PREFIX)));
        for (path, mode) in [("/", 0o755), ("/etc", 0o755), ("/dev", 0o755), ("/tmp", 0o1777)] {
            image.create_folder(path, 0, mode);
        }
        symlink("/proc/self/fd", image.path("/dev/fd")).expect("a link");
        image.mount("/etc/nsswitch.conf", "hosts: files\n", 0o644);
        image.add_volume("/dev/shm", 0, 0o1777);
        let volume = instruction("&& install --directory --owner eagledb --group eagledb --mode");
        let (mode, path) = volume.split_once(' ').expect("a mode and a path");
        image.add_volume(path, IMAGE_USER, u32::from_str_radix(mode, 8).expect("a mode"));
        image
    }

    pub(super) fn create_folder(&self, path: &str, owner: u32, mode: u32) {
        let path = self.path(path);
        fs::create_dir_all(&path).expect("a folder");
        chown(&path, Some(owner), Some(owner)).expect("an owner");
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("a mode");
    }

    /// Creates a folder that stays writable in a read-only container.
    pub(super) fn add_volume(&mut self, path: &str, owner: u32, mode: u32) {
        self.create_folder(path, owner, mode);
        self.mounts.insert(path.to_owned(), (self.path(path), false));
    }

    /// Where a path of the image is on this machine.
    pub(super) fn path(&self, path: &str) -> PathBuf {
        self.root.path().join(path.trim_start_matches('/'))
    }

    /// The working directory of the image.
    pub(super) fn volume(&self) -> PathBuf {
        self.path(&instruction("WORKDIR "))
    }

    /// Creates or atomically replaces a file of root, and returns its path in the container.
    pub(super) fn mount(&self, path: &str, text: &str, mode: u32) -> String {
        let new = self.path("new-file");
        fs::write(&new, text).expect("a file");
        fs::set_permissions(&new, fs::Permissions::from_mode(mode)).expect("a mode");
        fs::rename(new, self.path(path)).expect("its folder exists");
        format!("/{}", path.trim_start_matches('/'))
    }

    /// Starts a command, whose output goes to the file `log` of the container.
    pub(super) fn spawn(
        &self,
        variables: Variables<'_>,
        words: &[&str],
        log: &str,
    ) -> RunningContainer {
        let log = self.path(log);
        let output = File::create(&log).expect("a file");
        // Otherwise there is one shard for each CPU of this machine.
        let defaults = instruction("ENV ")
            + &format!(" EAGLE_CONF_DEFAULT_SHARDS=2 PATH={PREFIX}/bin:/usr/bin:/bin");
        let defaults = defaults.split(' ').filter_map(|variable| variable.split_once('='));
        let variables: BTreeMap<_, _> = defaults.chain(variables.iter().copied()).collect();
        let spec = json!({
            "root": self.root.path(), "read_only": self.is_read_only, "mounts": self.mounts,
            "user": self.user, "groups": self.groups, "capabilities": self.capabilities,
            "profile": self.profile, "memlock": self.memlock,
            "workdir": instruction("WORKDIR "), "variables": variables,
        });
        let mut command = container_script("confine.py");
        command.arg(spec.to_string()).args(words).stdin(Stdio::null());
        command.stdout(output.try_clone().expect("a descriptor")).stderr(output);
        let child = self.hosts.run_on(self.host, || command.spawn()).expect("Python runs");
        RunningContainer { child, log }
    }

    /// The path of the entry point.
    pub(super) fn entry_point(&self) -> String {
        let [path] = instruction_words("ENTRYPOINT ").try_into().expect("one word");
        path
    }

    /// Runs a command to its end, as `docker exec` does. Returns whether it succeeded, and its
    /// output.
    pub(super) fn exec(&self, variables: Variables<'_>, words: &[&str]) -> (bool, String) {
        let mut process = self.spawn(variables, words, "exec.log");
        (process.wait().success(), process.log())
    }

    /// Runs the entry point to its end, as `docker run` does.
    pub(super) fn run(&self, variables: Variables<'_>, arguments: &[&str]) -> (bool, String) {
        self.exec(variables, &[&[&*self.entry_point()], arguments].concat())
    }

    /// Starts the entry point, as `docker run --detach` does, and waits until it is healthy.
    pub(super) fn start(&self, variables: Variables<'_>, args: &[&str]) -> RunningContainer {
        self.start_command(variables, &[&[&*self.entry_point()], args].concat())
    }

    /// Like [`Self::start`], for a command that replaces the entry point.
    pub(super) fn start_command(
        &self,
        variables: Variables<'_>,
        words: &[&str],
    ) -> RunningContainer {
        let mut container = self.spawn(variables, words, "container.log");
        let deadline = Instant::now() + START_TIMEOUT;
        while !self.check_health(variables).0 {
            let has_ended = container.has_ended();
            assert!(!has_ended && Instant::now() < deadline, "{words:?}: {}", container.log());
            thread::sleep(Duration::from_millis(200));
        }
        container
    }

    /// Runs the health check of the image.
    pub(super) fn check_health(&self, variables: Variables<'_>) -> (bool, String) {
        let check = instruction_words("CMD ");
        self.exec(variables, &check.iter().map(String::as_str).collect::<Vec<_>>())
    }

    /// Connects from another container.
    pub(super) fn connect(&self) -> RawClient {
        let address =
            SocketAddr::new(self.hosts.address(self.host).parse().expect("an address"), 6379);
        self.hosts.run_on(0, || RawClient::connect(address))
    }
}

/// The first process of a container. It is killed on drop.
pub(super) struct RunningContainer {
    child: Child,
    log: PathBuf,
}

impl RunningContainer {
    /// What `docker logs` would show.
    pub(super) fn log(&self) -> String {
        fs::read_to_string(&self.log).expect("text")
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

    pub(super) fn has_ended(&mut self) -> bool {
        self.child.try_wait().expect("a child").is_some()
    }

    pub(super) fn wait(&mut self) -> ExitStatus {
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

impl Drop for RunningContainer {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}
