//! Starts without io_uring, on an old kernel, without pinning or `/sys`, and with little locked
//! memory or few threads. Each time, `doctor` must predict what the server does.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    sync::{
        Arc,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use eagle_resp::RespValue;
use eagle_tests::{
    is_long,
    ports::free_port,
    process::{IO_BACKEND, ServerProcess, eagledb_path},
    raw_client::RawClient,
};
use nix::libc;
use tempfile::TempDir;

use super::RestrictedServer;

/// A restricted server that chooses its backend itself, and its data directory.
struct SandboxedNode {
    program: RestrictedServer,
    dir: Arc<TempDir>,
}

impl SandboxedNode {
    fn new(setup: &str) -> Self {
        let dir = TempDir::new().expect("a directory");
        fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o777)).expect("its mode");
        let setup = format!("unset {IO_BACKEND}\n{setup}");
        Self { program: RestrictedServer::new(&setup), dir: Arc::new(dir) }
    }

    /// It runs under a seccomp filter with rules of `refuse-calls.py`, started by `wrapper`.
    fn with_filter(rules: &[String], wrapper: &str) -> Self {
        let script = concat!(env!("CARGO_MANIFEST_DIR"), "/fixtures/refuse-calls.py");
        let command = format!("python3 -IS '{script}' {} -- {wrapper}", rules.join(" "));
        Self::new(&format!("exec {command} '{}' \"$@\"", eagledb_path().display()))
    }

    /// It runs as this user, on a machine that appears to have `cores` cores, with a limit in the
    /// syntax of `prlimit`. It may still read the program wherever that is.
    fn as_user(user: u32, cores: u16, limit: &str) -> Self {
        Self::new(&format!(
            "export HWLOC_SYNTHETIC='core:{cores} pu:1'\nprefix='setpriv --reuid {user} --regid \
             {user} --clear-groups --inh-caps +dac_override --ambient-caps +dac_override prlimit \
             {limit}'"
        ))
    }

    /// Runs a subcommand, or a server that is expected to exit.
    fn run(&self, subcommand: &[&str], options: &[&str]) -> (String, Option<i32>) {
        let dir = self.dir.path().to_str().expect("text");
        let common = ["--dir", dir, "--port", "0", "--admin-port", "0"];
        let (output, code) = self.program.run(&[subcommand, &common, options].concat());
        assert!(!output.contains("panicked"), "{output}");
        (output, code)
    }

    /// The report of `doctor`, which must find that the host can serve.
    fn doctor(&self, options: &[&str]) -> String {
        let (report, code) = self.run(&["doctor"], options);
        assert!(matches!(code, Some(0 | 1)), "{report}");
        report
    }

    fn start(&self, options: &[&str]) -> ServerProcess {
        ServerProcess::start_in(&self.program.path(), &self.dir, options)
    }

    /// Checks that acknowledged writes survive `kill -9` and a shutdown. Returns the backend and
    /// the log.
    fn check_serving(&self, options: &[&str]) -> (String, String) {
        let options = [options, &["--sync", "always"]].concat();
        let (value, mut backend, mut log) = ("v".repeat(3000), String::new(), String::new());
        for (round, signal) in (0..).zip(["KILL", "TERM", "TERM"]) {
            let mut server = self.start(&options);
            let mut client = RawClient::connect(server.address());
            for key in 0..20 {
                let reply = client.call(&["APPEND", &format!("k{key}"), &value]);
                assert_eq!(reply, RespValue::Integer((round + 1) * 3000), "{}", server.log());
            }
            assert_eq!(client.call(&["SAVE"]), RespValue::Simple("OK".into()));
            backend = server_info(&server, "multiplexing_api");
            server.signal(signal);
            let status = server.wait(Duration::from_secs(60)).expect("it exits");
            log = server.log();
            assert_eq!(status.success(), signal == "TERM", "{log}");
        }
        (backend, log)
    }
}

/// The rule that makes a system call fail.
fn refuse(call: libc::c_long, errno: i32) -> String {
    format!("call:{call}:{errno}")
}

fn server_info(server: &ServerProcess, field: &str) -> String {
    let reply = RawClient::connect(server.address()).call_raw(&[b"INFO", b"server"]);
    let text = String::from_utf8(reply).expect("text");
    let value = text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'));
    value.expect("a field of INFO").to_owned()
}

/// A user without processes, because the limits on threads and locked memory are per user.
fn unused_user() -> u32 {
    static USED: AtomicU32 = AtomicU32::new(0);
    let user = (1 << 28) + 16 * std::process::id() + USED.fetch_add(1, Ordering::Relaxed);
    let (output, code) = SandboxedNode::as_user(user, 1, "--core=0").program.run(&["--version"]);
    assert_eq!(code, Some(0), "this test needs the right to change users: {output}");
    user
}

/// Whether a test may demand a backend. Only a long run depends on io_uring: a host may forbid it,
/// and parallel tests may use up the locked memory of an ordinary user.
fn can_demand(backend: &str) -> bool {
    backend == "epoll" || is_long()
}

#[test]
#[ignore = "needs Python"]
fn a_forbidden_io_uring_falls_back_to_epoll() {
    // Docker's profile answers EPERM, Podman's ENOSYS, and a profile may forbid just one call. The
    // server only reaches the last two calls on a host where it can create a ring.
    let rules = [
        (libc::SYS_io_uring_setup, libc::EPERM),
        (libc::SYS_io_uring_setup, libc::ENOSYS),
        (libc::SYS_io_uring_enter, libc::EPERM),
        (libc::SYS_io_uring_register, libc::EPERM),
    ];
    for &(call, errno) in &rules[..if is_long() { 4 } else { 2 }] {
        let node = SandboxedNode::with_filter(&[refuse(call, errno)], "");
        let report = node.doctor(&[]);
        assert!(report.contains("advice   io_uring       io_uring is forbidden"), "{report}");
        let server = node.start(&["--shards", "2"]);
        assert_eq!(server_info(&server, "multiplexing_api"), "epoll");
        assert!(server.wait_for_log("I/O backend: epoll (io_uring is forbidden here"));
        drop(server);
        for (subcommand, failure) in [(&["doctor"][..], 2), (&[], 1)] {
            let (output, code) = node.run(subcommand, &["--io-backend", "io_uring"]);
            assert!(code == Some(failure) && output.contains("is forbidden"), "{output}");
        }
    }
}

#[test]
fn the_backend_can_be_chosen() {
    // Where io_uring is allowed, it is also the default.
    let cases = [("auto", "io_uring"), ("io_uring", "io_uring"), ("epoll", "epoll")];
    for (choice, backend) in cases.into_iter().filter(|(_, backend)| can_demand(backend)) {
        let (node, options) = (SandboxedNode::new(""), ["--io-backend", choice, "--shards", "1"]);
        let report = node.doctor(&options);
        assert!(report.contains("good     io_uring"), "{report}");
        let server = node.start(&options);
        assert_eq!(server_info(&server, "multiplexing_api"), backend);
        assert!(server.wait_for_log(&format!("I/O backend: {backend}\n")), "{}", server.log());
    }
}

#[test]
#[ignore = "needs Python"]
fn the_system_calls_of_linux_4_18_are_enough() {
    // `rseq` is its last system call, and `MADV_KEEPONFORK` its last advice. `setarch` makes the
    // kernel report an old version. Some sandboxes also lack `pwritev2`.
    let linux_4_18 = [
        format!("calls-from:{}:{}", libc::SYS_rseq + 1, libc::ENOSYS),
        format!("advice-from:{}:{}:{}", libc::SYS_madvise, libc::MADV_KEEPONFORK + 1, libc::EINVAL),
        refuse(libc::SYS_pwritev2, libc::ENOSYS),
    ];
    for rules in [&linux_4_18[..2], &linux_4_18] {
        let node = SandboxedNode::with_filter(rules, "setarch --uname-2.6");
        assert!(node.doctor(&[]).contains("the server uses epoll"));
        let (backend, log) = node.check_serving(&["--shards", "2"]);
        assert!(backend == "epoll" && log.contains("epoll (Linux 6.1 or newer is"), "{log}");
    }
}

#[test]
#[ignore = "needs Python"]
fn cores_run_unpinned_where_pinning_is_forbidden() {
    // Also if the affinity mask cannot even be read.
    let both = [libc::SYS_sched_setaffinity, libc::SYS_sched_getaffinity]
        .map(|call| refuse(call, libc::EPERM));
    let backends = ["io_uring", "epoll"].into_iter().filter(|backend| can_demand(backend));
    for (rules, choice) in backends.flat_map(|choice| [(&both[..1], choice), (&both[..], choice)]) {
        let node = SandboxedNode::with_filter(rules, "");
        let report = node.doctor(&[]);
        assert!(report.contains("advice   pinning"), "{report}");
        let (backend, log) = node.check_serving(&["--shards", "2", "--io-backend", choice]);
        assert!(backend == choice && log.contains("the shards run unpinned"), "{log}");
    }
}

#[test]
#[ignore = "long: needs a mount namespace"]
fn the_server_does_not_need_sysfs() {
    // An empty file system hides it, in a mount namespace.
    let node = SandboxedNode::new(
        "[ -n \"$HIDDEN\" ] || HIDDEN=1 exec unshare -rm \"$0\" \"$@\"\n\
         mount -t tmpfs none /sys || exit 1",
    );
    assert_eq!(node.program.run(&["--version"]).1, Some(0), "this test needs a mount namespace");
    let report = node.doctor(&[]);
    assert!(report.contains("advice   /sys"), "{report}");
    assert_eq!(node.run(&["topology"], &[]).1, Some(0));
    let (_, log) = node.check_serving(&[]);
    assert!(log.contains("/sys is not mounted"), "{log}");
}

#[test]
#[ignore = "long: needs root, to run the server as another user"]
fn sixteen_cores_serve_with_little_locked_memory() {
    // Whether 8 MiB are enough for io_uring depends on the kernel.
    let user = unused_user();
    for limit_bytes in [8 << 20, 64 << 10] {
        let node = SandboxedNode::as_user(user, 16, &format!("--memlock={limit_bytes}"));
        let report = node.doctor(&["--pool", "none"]);
        let server = node.start(&["--pool", "none"]);
        let uses_epoll = server_info(&server, "multiplexing_api") == "epoll";
        assert_eq!(uses_epoll, report.contains("KiB of locked memory"), "{report}");
        assert!(uses_epoll || limit_bytes == 8 << 20);
        assert!(report.contains(&super::doctor_shards(server_info(&server, "shards"))));
    }
}

#[test]
#[ignore = "long: needs root, to run the server as another user"]
fn servers_of_one_user_share_its_locked_memory() {
    // The limit is enough for the rings of either, but not of both.
    let user = unused_user();
    let nodes = [(); 2].map(|()| SandboxedNode::as_user(user, 3, "--memlock=2097152"));
    let options = ["--pool", "none", "--shards", "3"];
    let first = nodes[0].start(&options);
    assert_eq!(server_info(&first, "multiplexing_api"), "io_uring");
    let report = nodes[1].doctor(&options);
    let uses_epoll = server_info(&nodes[1].start(&options), "multiplexing_api") == "epoll";
    assert_eq!(uses_epoll, report.contains("the server uses epoll"), "{report}");
}

#[test]
#[ignore = "long: needs root, to run the server as another user"]
fn the_server_adapts_to_few_threads() {
    // The limits are at the edges of the table in the manual, for three shards.
    let user = unused_user();
    let expected = [
        (1, None),
        (2, None),
        (7, None),
        (8, Some(("1", "epoll"))),
        (16, Some(("2", "epoll"))),
        (24, Some(("3", "epoll"))),
        (25, Some(("3", "io_uring"))),
    ];
    for (threads, outcome) in expected {
        let node = SandboxedNode::as_user(user, 3, &format!("--nproc={threads}"));
        let (report, code) = node.run(&["doctor"], &[]);
        assert_eq!(code == Some(2), outcome.is_none(), "{threads} threads: {report}");
        let Some((shards, backend)) = outcome else {
            let (output, code) = node.run(&[], &["--port", &free_port().to_string()]);
            assert!(code == Some(1) && output.contains("ulimit -"), "{threads} threads: {output}");
            continue;
        };
        assert!(report.contains(&super::doctor_shards(shards)), "{threads} threads: {report}");
        assert_eq!(report.contains("the server uses epoll"), backend == "epoll", "{report}");
        if threads == 8 {
            assert!(node.check_serving(&[]).1.contains("the number of shards is 1, not 3"));
        }
        let server = node.start(&[]);
        let found = [server_info(&server, "shards"), server_info(&server, "multiplexing_api")];
        assert_eq!(found, [shards, backend], "{threads} threads");
    }
}
