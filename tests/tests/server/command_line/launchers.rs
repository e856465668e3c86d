//! What the scripts that start a Redis expect of the program.

use std::{
    fs,
    os::unix::{fs::MetadataExt as _, process::CommandExt as _},
    path::{Path, PathBuf},
    process::{Command, Output},
};

use eagle_tests::{
    cluster::text,
    ports::free_port,
    process::{ServerProcess, eagledb_path, send_signal},
    raw_client::RawClient,
    wait::wait_until,
};
use tempfile::TempDir;

fn read_pid(path: &Path) -> Option<u32> {
    fs::read_to_string(path).ok()?.trim().parse().ok()
}

/// Stops the server of this pid file, also if the test fails.
struct DaemonGuard(PathBuf);

impl Drop for DaemonGuard {
    fn drop(&mut self) {
        read_pid(&self.0).into_iter().for_each(|pid| send_signal(pid, "TERM"));
    }
}

/// Returns once the output is closed too.
fn launch(dir: &Path, port: u16) -> Output {
    let options = "--daemonize yes --pidfile pid --bind 127.0.0.1 --admin-port 0 --shards 2 --port";
    let mut command = Command::new(eagledb_path());
    // A script inherits these from its supervisor.
    command.envs(["NOTIFY_SOCKET", "UPSTART_JOB", "SUPERVISOR_ENABLED"].map(|name| (name, "/no")));
    command
        .args(options.split(' '))
        .arg(port.to_string())
        .current_dir(dir)
        .output()
        .expect("it runs")
}

#[test]
fn the_flag_daemonize_returns_with_the_result_of_the_start() {
    // A second start fails with its error, and leaves the pid file alone.
    let (dir, port) = (TempDir::new().expect("a folder"), free_port());
    let path = dir.path().join("pid");
    let guard = DaemonGuard(path.clone());
    assert!(launch(dir.path(), port).status.success());
    let second = launch(dir.path(), free_port());
    let pid = read_pid(&path).expect("a pid file");
    assert_eq!(second.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&second.stderr).contains(&pid.to_string()), "{second:?}");
    let info = text(&RawClient::connect(([127, 0, 0, 1], port).into()).call(&["INFO", "server"]));
    assert!(info.contains(&format!("process_id:{pid}\r")), "{info}");
    drop(guard);
    wait_until("the pid file is removed", || !path.exists());
}

#[test]
fn launch_directives_that_cannot_apply_only_warn() {
    // Earlier releases started with all of them.
    let first =
        ServerProcess::eagledb_with(&[("EAGLE_CONF_DAEMONIZE", "yes")], &["--pidfile", "pid"]);
    let path = first.dir().join("pid");
    let options = "--daemonize yes --supervised upstart --unixsocket s --unixsocketgroup no:such \
                   --save --appendonly no --pool file --pidfile";
    let options: Vec<&str> = options.split(' ').chain(path.to_str()).collect();
    let second = ServerProcess::eagledb_with(&[("UPSTART_JOB", "")], &options);
    assert!(first.wait_for_log("only the flag"));
    for warning in
        ["has a supervisor", "no:such", "names the running server", "written to the pools"]
    {
        assert!(second.wait_for_log(warning), "{warning}");
    }
    assert_eq!(read_pid(&path), Some(first.pid()));
}

#[test]
fn the_unix_socket_gets_its_group() {
    // Only root may choose a group of which it is no member.
    let groups = rustix::process::getgroups().expect("the groups");
    let own = groups.last().copied().unwrap_or_else(rustix::process::getegid).as_raw();
    let is_root = rustix::process::geteuid().is_root();
    let (name, id) = if is_root { ("tty".to_owned(), 5) } else { (own.to_string(), own) };
    let server = ServerProcess::eagledb(&["--unixsocket", "s", "--unixsocketgroup", &name]);
    assert_eq!(fs::metadata(server.dir().join("s")).expect("a socket").gid(), id);
}

#[test]
fn only_redis_server_leads_with_the_version_of_redis() {
    // pytest-redis takes the first number.
    let (own, redis) = (eagle_node::VERSION, eagle_node::REDIS_VERSION);
    for (name, version) in [("/usr/bin/redis-server", redis), ("eagle-node", own)] {
        let output = Command::new(eagledb_path()).arg0(name).arg("--version").output();
        let line = String::from_utf8(output.expect("it runs").stdout).expect("text");
        assert!(line.contains(&format!(" server v={version} ")) && line.contains(own), "{line}");
    }
}
