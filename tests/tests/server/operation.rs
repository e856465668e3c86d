//! Tests operational behavior: the first log lines, relative file names, a second server on the
//! same socket, the OOM score, core dumps, and missing system features.

use std::{
    fs,
    os::unix::{fs::MetadataExt, net::UnixStream, process::ExitStatusExt},
    path::Path,
    process::{Command, Stdio},
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    is_long, oracles,
    process::{NO_ADMIN_PORT, ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::wait_until,
};

const TIMEOUT: Duration = Duration::from_secs(60);

fn ok() -> RespValue {
    RespValue::Simple(b"OK".to_vec())
}

fn text(value: &RespValue) -> String {
    match value {
        RespValue::Bulk(text) | RespValue::Simple(text) | RespValue::Error(text) => {
            String::from_utf8_lossy(text).into_owned()
        }
        RespValue::Array(items) => items.iter().map(text).collect::<Vec<_>>().join(" "),
        other => format!("{other:?}"),
    }
}

#[test]
fn the_log_begins_with_version_process_and_configuration() {
    // These lines come first, with the absolute path of the file, or a note that there is none.
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("eagledb.conf");
    fs::write(&file, "timeout 7\n").expect("written");
    let path = file.to_str().expect("text");
    let node = ServerProcess::eagledb(&[path, "--pool", "none", "--shards", "1"]);
    let version = run_eagledb(&["--version"]).1;
    let version =
        version.split("v=").nth(1).and_then(|rest| rest.split(' ').next()).expect("a version");
    assert!(node.wait_for_log("Configuration loaded"), "{}", node.log());
    let log = node.log();
    let mut lines = log.lines();
    let first =
        format!("EagleDB version={version} (as Redis 7.4.0), pid={}, just started", node.pid());
    assert!(lines.next().expect("a line").ends_with(&first), "{log}");
    assert!(
        lines.next().expect("a line").ends_with(&format!("Configuration loaded from {path}")),
        "{log}"
    );
    let node = ServerProcess::eagledb(&["--pool", "none", "--shards", "1"]);
    assert!(node.wait_for_log("No configuration file was named"), "{}", node.log());
}

#[test]
fn help_and_version_need_no_dashes() {
    // A file of that name is still read as the configuration, as the error about its line shows.
    let dir = tempfile::tempdir().expect("a directory");
    let run = |word: &str| {
        Command::new(eagledb_path()).arg(word).current_dir(dir.path()).output().expect("it runs")
    };
    for (word, flag) in [("help", "--help"), ("version", "--version")] {
        assert_eq!(run(word), run(flag));
        fs::write(dir.path().join(word), "no-such-directive 1\n").expect("written");
        let output = run(word);
        let error = String::from_utf8_lossy(&output.stderr);
        assert!(!output.status.success() && error.contains("no-such-directive"), "{error}");
    }
}

#[test]
fn files_may_have_relative_names() {
    // The log, ACL file and certificates are relative to `dir`, and the configuration to the
    // working directory. Each can be rewritten, and no temporary file is left.
    let (start, dir) =
        (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    fs::write(
        start.path().join("bare.conf"),
        "logfile eagle.log\naclfile users.acl\nunixsocket socket\n",
    )
    .expect("written");
    fs::write(dir.path().join("users.acl"), "user default on nopass ~* &* +@all\n")
        .expect("written");
    let mut node = Command::new(eagledb_path())
        .env(NO_ADMIN_PORT.0, NO_ADMIN_PORT.1)
        .args(["bare.conf", "--port", "0", "--pool", "none", "--shards", "1", "--dir"])
        .arg(dir.path())
        .current_dir(start.path())
        .stdin(Stdio::null())
        .spawn()
        .expect("it starts");
    let socket = dir.path().join("socket");
    let deadline = Instant::now() + TIMEOUT;
    while UnixStream::connect(&socket).is_err() {
        assert!(
            Instant::now() < deadline && node.try_wait().expect("a child").is_none(),
            "it serves"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
    let send_command = |args: &str| {
        let mut stream = UnixStream::connect(&socket).expect("it serves");
        std::io::Write::write_all(&mut stream, format!("{args}\r\nQUIT\r\n").as_bytes())
            .expect("written");
        std::io::read_to_string(stream).expect("a reply")
    };
    assert_eq!(send_command("ACL SETUSER eagle on nopass"), "+OK\r\n+OK\r\n");
    assert_eq!(send_command("ACL SAVE"), "+OK\r\n+OK\r\n");
    assert_eq!(send_command("CONFIG REWRITE"), "+OK\r\n+OK\r\n");
    let has_log = || fs::read(dir.path().join("eagle.log")).is_ok_and(|log| log.contains(&b'\n'));
    wait_until("the log is written", has_log);
    node.kill().expect("it runs");
    node.wait().expect("a child");
    let names = |dir: &Path| {
        let entries = fs::read_dir(dir).expect("a directory");
        let mut names: Vec<_> = entries
            .map(|entry| entry.expect("an entry").file_name().into_string().expect("text"))
            .collect();
        names.sort();
        names
    };
    assert_eq!(names(dir.path()), ["eagle.log", "socket", "users.acl"]);
    assert_eq!(names(start.path()), ["bare.conf"]);
    let read = |path| fs::read_to_string(path).expect("a file");
    assert!(read(dir.path().join("users.acl")).contains("user eagle on"));
    assert!(
        read(dir.path().join("eagle.log")).lines().next().expect("a line").contains("just started")
    );
}

#[test]
fn a_second_server_does_not_take_a_live_unix_socket() {
    // It fails with a reason, and the first server keeps its socket. The socket of a killed server
    // is taken over.
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("socket");
    let socket = path.to_str().expect("text");
    let arguments = ["--pool", "none", "--shards", "1", "--unixsocket", socket];
    let mut first = ServerProcess::eagledb(&arguments);
    let (code, printed) = run_eagledb(&[&["--port", "0"][..], &arguments].concat());
    let message = format!("command line: 'unixsocket': Somebody already listens on '{socket}': ");
    assert!(code == 1 && printed.contains(&message), "{printed}");
    let serves = |process: &ServerProcess| {
        let mut stream = UnixStream::connect(&path).expect("somebody listens");
        std::io::Write::write_all(&mut stream, b"INFO server\r\nQUIT\r\n").expect("written");
        std::io::read_to_string(stream)
            .expect("a reply")
            .contains(&format!("\r\nprocess_id:{}\r\n", process.pid()))
    };
    assert!(serves(&first));
    first.signal("KILL");
    first.wait(TIMEOUT).expect("it ends");
    let mut second = ServerProcess::eagledb(&arguments);
    assert!(serves(&second));
    second.signal("TERM");
    assert!(second.wait(TIMEOUT).expect("it ends").success());
    assert!(!path.exists(), "its own is removed");
}

#[test]
#[ignore = "needs Redis"]
fn the_oom_score_is_adjusted_as_in_redis() {
    // At startup and at run time, relative and absolute, and back.
    let start = ["--oom-score-adj", "yes", "--oom-score-adj-values", "50", "100", "200"];
    let ours = ServerProcess::eagledb(&[&["--pool", "none", "--shards", "1"][..], &start].concat());
    let theirs = ServerProcess::start(&oracles::redis7(), &start);
    let seen = |process: &ServerProcess| {
        let mut conn = RawClient::connect(process.address());
        let score = || {
            fs::read_to_string(format!("/proc/{}/oom_score_adj", process.pid())).expect("a score")
        };
        let mut seen = vec![score()];
        for change in [
            &["oom-score-adj-values", "70 80 90"][..],
            &["oom-score-adj", "absolute"],
            &["oom-score-adj", "relative", "oom-score-adj-values", "2000 0 0"],
            &["oom-score-adj", "no"],
            &["oom-score-adj-values", "1 2 3"],
        ] {
            seen.push(text(&conn.call(&[&["CONFIG", "SET"][..], change].concat())));
            seen.push(score());
            seen.push(text(&conn.call(&["CONFIG", "GET", "oom-score-adj"])));
        }
        seen
    };
    assert_eq!(seen(&ours), seen(&theirs));
}

#[test]
fn a_core_dump_has_what_was_used_and_not_what_is_reserved() {
    // Each shard reserves 256 GiB of address space. The dump's length, holes included, is what a
    // pipe to a collector would carry. Only a long run writes a dump, which depends on the
    // limits of the user and the settings of the kernel.
    let mut node = ServerProcess::eagledb(&["--pool", "none", "--shards", "2"]);
    let pid = node.pid().to_string();
    let limited =
        Command::new("prlimit").args(["--pid", &pid, "--core=unlimited:unlimited"]).status();
    let mut conn = RawClient::connect(node.address());
    assert_eq!(conn.call(&["SET", "key", "what a dump is to have"]), ok());
    let dumped: u64 =
        dumped_kib(&fs::read_to_string(format!("/proc/{pid}/smaps")).expect("readable"));
    assert!(dumped < 1 << 20, "{dumped} KiB");
    let pattern = fs::read_to_string("/proc/sys/kernel/core_pattern").expect("readable");
    if !is_long() || pattern.trim() != "core" || !limited.is_ok_and(|status| status.success()) {
        return;
    }
    node.signal("ABRT");
    let status = node.wait(TIMEOUT).expect("it ends");
    assert!(status.core_dumped(), "{status}");
    let entries =
        fs::read_dir(node.dir()).expect("a directory").map(|entry| entry.expect("an entry").path());
    let core = entries.into_iter().find(|path| {
        path.file_name().is_some_and(|name| name.to_string_lossy().starts_with("core"))
    });
    let core = core.expect("a dump");
    assert!(core.metadata().expect("a file").size() < 1 << 30, "{:?}", core.metadata());
    let dump = fs::read(&core).expect("readable");
    assert!(memchr::memmem::find(&dump, b"what a dump is to have").is_some());
}

/// The KiB of writable memory that a core dump would include, from the flags of each mapping.
fn dumped_kib(smaps: &str) -> u64 {
    let mut sum = 0;
    let mut size = 0;
    for line in smaps.lines() {
        if let Some(kib) = line.strip_prefix("Size:") {
            size = kib.trim().trim_end_matches(" kB").parse().expect("a number");
        } else if let Some(flags) = line.strip_prefix("VmFlags:") {
            let has = |flag| flags.split(' ').any(|one| one == flag);
            sum += if has("wr") && !has("dd") { size } else { 0 };
        }
    }
    sum
}

/// Runs `doctor` under strace with injected system call failures.
fn doctor_with_faults(fails: &[&str], arguments: &[&str]) -> String {
    let output = Command::new("strace")
        .args(["-f", "-qqq", "-o", "/dev/null"])
        .args(fails)
        .arg(eagledb_path())
        .args(["doctor", "--shards", "1"])
        .args(arguments)
        .stdin(Stdio::null())
        .output();
    String::from_utf8(output.expect("strace is installed").stdout).expect("text")
}

#[test]
#[ignore = "long: needs ptrace, and a host without a seccomp filter"]
fn a_profile_that_hides_io_uring_is_not_called_an_old_kernel() {
    // Podman's profile returns ENOSYS. `--seccomp-bpf` simulates such a filter, and its absence a
    // kernel built without io_uring.
    let fails = "--inject=io_uring_setup:error=ENOSYS";
    let auto = ["--io-backend", "auto"];
    let filtered = doctor_with_faults(&["--seccomp-bpf", "--trace=io_uring_setup", fails], &auto);
    assert!(filtered.contains("advice   io_uring       io_uring is forbidden here"), "{filtered}");
    let lacking = doctor_with_faults(&["--trace=io_uring_setup", fails], &auto);
    assert!(lacking.contains("advice   io_uring       This kernel, Linux "), "{lacking}");
}

#[test]
#[ignore = "long: needs ptrace"]
fn directories_without_o_tmpfile_are_accepted() {
    // NFS and FUSE reject O_TMPFILE, which pools do not need.
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().to_str().expect("text");
    let fails = ["--trace-path", path, "--trace=openat", "--inject=openat:error=EOPNOTSUPP:when=1"];
    let printed = doctor_with_faults(&fails, &["--dir", path]);
    assert!(
        !printed.contains("no file can be made there") && printed.contains("  folder "),
        "{printed}"
    );
    assert!(!printed.contains("FAILURE"), "{printed}");
    assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 0);
}
