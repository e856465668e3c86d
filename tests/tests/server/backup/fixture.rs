//! A backup's store, with servers that write to it and servers that are restored from it.

use std::{
    fs,
    net::SocketAddr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    thread,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use eagle_node::backup::format_time;
use eagle_tests::{
    cluster::text,
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::{TIMEOUT, wait_for, wait_until},
};
use tempfile::TempDir;

/// A folder, unless a test sets the URL and the variables of a bucket.
pub(crate) struct TestStore {
    root: TempDir,
    pub(crate) url: String,
    /// An empty value unsets the variable.
    pub(crate) variables: Vec<(String, String)>,
}

impl TestStore {
    pub(crate) fn new() -> Self {
        let root = TempDir::new().expect("a folder");
        let url = format!("file://{}/link", root.path().display());
        let store = Self { root, url, variables: Vec::new() };
        fs::create_dir(store.folder()).expect("a folder");
        store.set_reachable(true);
        store
    }

    pub(super) fn folder(&self) -> PathBuf {
        self.root.path().join("objects")
    }

    /// Begins or ends an outage.
    pub(crate) fn set_reachable(&self, is_reachable: bool) {
        let [next, link] = ["next", "link"].map(|name| self.root.path().join(name));
        symlink(if is_reachable { "objects" } else { "missing" }, &next).expect("a link");
        fs::rename(next, link).expect("a link");
    }

    /// The objects with this extension, oldest first.
    pub(crate) fn objects(&self, extension: &str) -> Vec<PathBuf> {
        let mut paths: Vec<_> = entries(&self.folder()).flat_map(|path| entries(&path)).collect();
        paths.retain(|path| path.extension().is_some_and(|own| own == extension));
        paths.sort();
        paths
    }

    /// Starts a server that backs up to it, and waits for a state of the backup.
    pub(super) fn start(&self, dir: &Arc<TempDir>, options: &str, state: &str) -> ServerProcess {
        let server = self.launch(dir, options, ServerProcess::start_at).expect("it starts");
        await_state(server.address(), state);
        server
    }

    /// Runs such a server with a constructor of [`ServerProcess`].
    pub(super) fn launch<T>(
        &self,
        dir: &Arc<TempDir>,
        options: &str,
        start: impl FnOnce(&Path, &Arc<TempDir>, u16, &[(&str, &str)], &[&str]) -> T,
    ) -> T {
        let line = format!(
            "--shards 2 --enable-debug-command yes --shutdown-timeout 60 --backup-url {} {options}",
            self.url
        );
        let args: Vec<&str> = line.split_whitespace().collect();
        let variables: Vec<_> =
            self.variables.iter().map(|(name, value)| (&**name, &**value)).collect();
        start(&eagledb_path(), dir, free_port(), &variables, &args)
    }

    /// Runs `eagle-node backup`. Returns its exit code and all of its output.
    pub(crate) fn tool(&self, action: &str, args: &[&str]) -> (i32, String) {
        let mut command = Command::new(eagledb_path());
        command
            .env_clear()
            .envs(self.variables.iter().filter(|(_, value)| !value.is_empty()).cloned());
        let output =
            command.args(["backup", action, &self.url]).args(args).output().expect("it runs");
        let printed = String::from_utf8([output.stderr, output.stdout].concat()).expect("text");
        (output.status.code().expect("it exits"), printed)
    }

    /// The output of a successful run.
    #[track_caller]
    pub(crate) fn lines(&self, action: &str, args: &[&str]) -> Vec<String> {
        let (code, printed) = self.tool(action, args);
        assert_eq!(code, 0, "{printed}");
        let remarks = ["Read ", "No write ", "Expiries and ", "The largest mass "];
        let is_result = |line: &&str| !remarks.iter().any(|start| line.starts_with(start));
        printed.lines().filter(is_result).map(str::to_owned).collect()
    }

    /// Gives the backup to a foreign server, and waits until that continues it.
    pub(super) fn transfer_to(&self, server: SocketAddr) {
        let advice = backup_info(server, "last_error");
        let (_, data_set) = advice.split_once("transfer URL ").expect("a command");
        self.lines("transfer", &[data_set.trim_end_matches('\'')]);
        await_state(server, "ok");
    }

    /// The position of the only write with this name or key.
    #[track_caller]
    pub(super) fn position_of(&self, name: &str) -> String {
        let found = self.lines("find", &[name]);
        assert_eq!(found.len(), 1, "{found:?}");
        found[0].split(' ').next().expect("a position").to_owned()
    }

    /// Restores into a new folder. Returns it with the tool's last line.
    #[track_caller]
    pub(super) fn restore_dir(&self, args: &[&str]) -> (Arc<TempDir>, String) {
        let dir = new_dir();
        let mut lines =
            self.lines("restore", &[&[dir.path().to_str().expect("text")], args].concat());
        (dir, lines.pop().expect("a summary"))
    }

    /// Starts a server with the data of a time or position, or with the latest for "".
    #[track_caller]
    pub(crate) fn restore(&self, until: &str) -> ServerProcess {
        self.restore_with(&["--until", until][..if until.is_empty() { 0 } else { 2 }])
    }

    #[track_caller]
    pub(super) fn restore_with(&self, args: &[&str]) -> ServerProcess {
        let (dir, _) = self.restore_dir(args);
        ServerProcess::start_in(
            &eagledb_path(),
            &dir,
            &["--shards", "3", "--enable-debug-command", "yes"],
        )
    }

    #[track_caller]
    pub(crate) fn assert_restores(&self, (until, digest): &(String, String)) {
        assert_eq!(call(self.restore(until).address(), "DEBUG DIGEST"), *digest, "at '{until}'");
    }

    #[track_caller]
    pub(super) fn assert_refuses(&self, args: &[&str], reason: &str) {
        let dir = new_dir();
        let (code, printed) =
            self.tool("restore", &[&[dir.path().to_str().expect("text")], args].concat());
        assert!(code == 1 && printed.contains(reason), "{code}: {printed}");
        assert_eq!(entries(dir.path()).count(), 0, "the folder stays empty");
    }
}

pub(super) fn new_dir() -> Arc<TempDir> {
    Arc::new(TempDir::new().expect("a folder"))
}

pub(crate) fn copy_dir(from: &Path, to: &Path) {
    let copied = Command::new("cp").arg("--archive").arg(from.join(".")).arg(to).status();
    assert!(copied.expect("cp runs").success());
}

fn entries(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Stops a server with a signal, and returns its folder.
pub(super) fn stop(mut server: ServerProcess, signal: &str) -> Arc<TempDir> {
    server.signal(signal);
    server.wait(2 * TIMEOUT).expect("it stops");
    server.dir_handle()
}

pub(crate) fn call(server: SocketAddr, line: &str) -> String {
    text(&RawClient::connect(server).call_when_ready(&line.split(' ').collect::<Vec<_>>()))
}

/// Sends commands that are separated by `; `. All must succeed.
#[track_caller]
pub(super) fn run(server: SocketAddr, lines: &str) {
    RawClient::connect(server).run_pipeline(lines.split("; "));
}

/// The `INFO` field `eagle_backup_NAME`.
pub(crate) fn backup_info(server: SocketAddr, name: &str) -> String {
    let (info, prefix) = (call(server, "INFO persistence"), format!("eagle_backup_{name}:"));
    info.lines().find_map(|line| line.strip_prefix(&prefix)).expect("the field").to_owned()
}

pub(crate) fn backup_number(server: SocketAddr, name: &str) -> u64 {
    backup_info(server, name).parse().expect("a number")
}

#[track_caller]
pub(crate) fn await_state(server: SocketAddr, wanted: &str) {
    wait_for(|| match backup_info(server, "state") {
        state if state == wanted => Ok(()),
        state => Err(format!("{state} is not {wanted}: {}", backup_info(server, "last_error"))),
    });
}

/// A Unix millisecond that begins during this call.
pub(crate) fn next_ms() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock");
    thread::sleep(Duration::from_millis(2));
    now.as_millis() as u64 + 1
}

/// The time and the digest of a server that gets no writes.
pub(crate) fn note_digest(server: SocketAddr) -> (String, String) {
    (format_time(next_ms()), call(server, "DEBUG DIGEST"))
}

/// Whether a data folder's spool has a complete segment from a time on.
pub(crate) fn has_spooled(dir: &Path, since_ms: u64) -> bool {
    let time =
        |path: PathBuf| path.to_str()?.strip_suffix(".segment")?.rsplit_once('-')?.1.parse().ok();
    entries(&dir.join("backup-spool")).any(|path| time(path) >= Some(since_ms))
}

/// Waits until the store has all writes so far. A message makes the backup seal its segment.
#[track_caller]
pub(crate) fn await_upload(server: SocketAddr) {
    let start_ms = next_ms();
    run(server, "PUBLISH tick 1");
    wait_until("the upload", || backup_number(server, "until_ms") >= start_ms);
}

/// Makes the backup take a snapshot, and waits for its upload.
pub(super) fn take_snapshot(server: SocketAddr) {
    let start_ms = next_ms();
    run(server, "CONFIG SET backup-snapshot-interval 1");
    wait_until("a snapshot", || backup_number(server, "snapshot_ms") > start_ms);
    run(server, "CONFIG SET backup-snapshot-interval 86400");
}

/// Writes values of 1 MiB that do not compress.
pub(super) fn write_megabytes(server: SocketAddr, keys: impl IntoIterator<Item = u32>) {
    let (mut client, mut value) = (RawClient::connect(server), vec![0; 1 << 20]);
    for key in keys {
        fastrand::fill(&mut value);
        assert_eq!(
            text(&client.command(&[b"SET", format!("large:{key}").as_bytes(), &value])),
            "OK"
        );
    }
}
