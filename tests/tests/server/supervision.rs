//! Tests systemd notifications and the watchdog with a fake systemd socket, including a core that
//! really hangs.

use std::{
    fs,
    net::SocketAddr,
    os::unix::net::UnixDatagram,
    path::Path,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    http::get, ports::free_port, process::ServerProcess, raw_client::RawClient, wait::wait_until,
};
use nix::{
    errno::Errno,
    sys::{ptrace, wait},
    unistd::Pid,
};

use crate::{group_network::Connection, restart::force_restart};

const TIMEOUT: Duration = Duration::from_secs(60);
/// The watchdog interval of the fake systemd.
const WATCHDOG: Duration = Duration::from_secs(3);

/// A fake systemd and the notifications that it has received.
struct FakeSystemd {
    socket: UnixDatagram,
    dir: tempfile::TempDir,
    received: Vec<String>,
}

impl FakeSystemd {
    fn new() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let socket = UnixDatagram::bind(dir.path().join("notify")).expect("a socket");
        Self { socket, dir, received: Vec::new() }
    }

    fn start(&self, arguments: &[&str]) -> ServerProcess {
        let path = self.dir.path().join("notify");
        let usec = WATCHDOG.as_micros().to_string();
        let variables = [("NOTIFY_SOCKET", path.to_str().expect("text")), ("WATCHDOG_USEC", &usec)];
        ServerProcess::eagledb_with(&variables, arguments)
    }

    /// The next notification, if it arrives within the timeout.
    fn next(&mut self, timeout: Duration) -> Option<String> {
        self.socket
            .set_read_timeout(Some(timeout.max(Duration::from_millis(1))))
            .expect("a timeout");
        let mut bytes = [0; 1024];
        let len = self.socket.recv(&mut bytes).ok()?;
        let text = String::from_utf8_lossy(&bytes[..len]).into_owned();
        self.received.push(text.clone());
        Some(text)
    }

    /// Waits for a notification with this prefix.
    fn wait_for(&mut self, prefix: &str) -> String {
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline {
            if let Some(text) = self.next(deadline - Instant::now())
                && text.starts_with(prefix)
            {
                return text;
            }
        }
        panic!("'{prefix}' is not among {:?}", self.received);
    }
}

#[test]
fn systemd_is_notified_of_readiness_liveness_and_shutdown() {
    // READY is sent when it serves, then watchdog pings, then STOPPING with a timeout extension.
    // INFO reports the supervisor.
    let mut systemd = FakeSystemd::new();
    let mut node = systemd.start(&[
        "--pool",
        "none",
        "--shards",
        "2",
        "--supervised",
        "auto",
        "--shutdown-timeout",
        "7",
    ]);
    assert_eq!(systemd.wait_for("READY=1"), "READY=1\nSTATUS=Ready to accept connections");
    assert!(
        systemd.received.iter().all(|received| !received.starts_with("WATCHDOG")),
        "{:?}",
        systemd.received
    );
    for _ in 0..3 {
        systemd.wait_for("WATCHDOG=1");
    }
    let RespValue::Bulk(info) = RawClient::connect(node.address()).call(&["INFO", "server"]) else {
        panic!("no text")
    };
    assert!(String::from_utf8_lossy(&info).contains("\r\nprocess_supervised:systemd\r\n"));
    node.signal("TERM");
    assert_eq!(
        systemd.wait_for("STOPPING=1"),
        "STOPPING=1\nSTATUS=Ending\nEXTEND_TIMEOUT_USEC=97000000"
    );
    assert_eq!(node.wait(TIMEOUT).expect("it ends").code(), Some(0), "{}", node.log());
}

#[test]
fn the_watchdog_is_off_while_a_server_restarts_itself() {
    // systemd still considers it ready, and a restore sends no pings.
    let mut systemd = FakeSystemd::new();
    let node = systemd.start(&["--shards", "1", "--supervised", "systemd"]);
    systemd.wait_for("READY=1");
    force_restart(&node, &mut Connection::open(node.address(), TIMEOUT).expect("it listens"));
    assert_eq!(systemd.wait_for("WATCHDOG_USEC"), "WATCHDOG_USEC=0");
    assert_eq!(systemd.wait_for("WATCHDOG_USEC"), "WATCHDOG_USEC=3000000");
    systemd.wait_for("READY=1");
    systemd.wait_for("WATCHDOG=1");
}

#[test]
fn systemd_is_not_notified_by_default() {
    // The default, `supervised no`, ignores the socket. If supervision is requested without a
    // socket, the node logs that and serves.
    let mut systemd = FakeSystemd::new();
    let mut node = systemd.start(&["--pool", "none", "--shards", "1"]);
    node.signal("TERM");
    node.wait(TIMEOUT).expect("it ends");
    assert_eq!(systemd.next(Duration::ZERO), None);
    let node =
        ServerProcess::eagledb(&["--pool", "none", "--shards", "1", "--supervised", "systemd"]);
    assert!(
        node.wait_for_log("systemd is not notified: NOTIFY_SOCKET is not set"),
        "{}",
        node.log()
    );
}

#[test]
#[ignore = "long: needs ptrace"]
fn one_hung_core_stops_the_pings() {
    // One of two core threads is stopped with ptrace while the other threads run. No ping arrives
    // within the watchdog interval, and the log and the probes report it. Everything recovers when
    // the thread resumes.
    let mut systemd = FakeSystemd::new();
    let port = free_port();
    let admin = SocketAddr::from(([127, 0, 0, 1], port));
    let port = port.to_string();
    let supervision_args = ["--supervised", "systemd", "--admin-port", &port];
    let node =
        systemd.start(&[&["--pool", "none", "--shards", "2"], &supervision_args[..]].concat());
    systemd.wait_for("WATCHDOG=1");
    let probe = |path: &str| get(admin, path).expect("an answer").status;
    wait_until("it is ready", || ["/ready", "/serving", "/live"].map(probe) == [200; 3]);
    let thread = thread_of(node.pid(), "core-1").expect("a thread a core");
    ptrace::seize(thread, ptrace::Options::empty()).expect("the right to use ptrace");
    ptrace::interrupt(thread).expect("a seized thread can be stopped");
    wait::waitpid(thread, Some(wait::WaitPidFlag::__WALL)).expect("it stops");
    // Discard the pings that are queued. Allow for one in flight, and one more for a tick between
    // the last ping and the stop.
    while systemd.next(Duration::ZERO).is_some() {}
    let mut late = 0;
    let started = Instant::now();
    while started.elapsed() < 2 * WATCHDOG {
        let received = systemd.next((2 * WATCHDOG).saturating_sub(started.elapsed()));
        late += usize::from(received.is_some_and(|received| received == "WATCHDOG=1"));
    }
    assert!(late <= 2, "{late} pings from a node with a hung core");
    assert!(node.wait_for_log("Shard 1 has been stuck for"), "{}", node.log());
    assert!(node.wait_for_log(" s: its thread is stopped"), "{}", node.log());
    wait_until("it is stuck", || ["/ready", "/serving", "/live"].map(probe) == [503, 503, 200]);
    ptrace::detach(thread, None).expect("it resumes");
    systemd.wait_for("WATCHDOG=1");
    assert!(node.wait_for_log("Shard 1 is running again"), "{}", node.log());
    wait_until("it is ready again", || probe("/ready") == 200);
    assert_eq!(
        RawClient::connect(node.address()).call(&["PING"]),
        RespValue::Simple(b"PONG".to_vec())
    );
}

#[test]
#[ignore = "long: computes for several checks of the watchdog"]
fn a_long_script_is_not_a_hung_core() {
    // One Lua library call blocks the core's ticks for longer than it takes to detect a sleeping
    // core. The log must not report it as stuck.
    let node = ServerProcess::eagledb(&["--pool", "none", "--shards", "1"]);
    let mut conn = RawClient::connect(node.address());
    let (mut length, started_at) = (100, Instant::now());
    loop {
        let call = Instant::now();
        let script = format!("return string.find(string.rep('a', {length}), 'a-a-a-b')");
        assert_eq!(conn.call(&["EVAL", &script, "0"]), RespValue::Null);
        if call.elapsed() > Duration::from_secs(4) {
            break;
        }
        assert!(started_at.elapsed() < TIMEOUT, "it never takes long");
        length += length / 4;
    }
    assert!(!node.log().contains("has been stuck"), "{}", node.log());
}

#[cfg(target_arch = "x86_64")]
#[test]
#[ignore = "long: needs ptrace"]
fn a_core_that_missed_a_wake_up_recovers() {
    // A core's thread sleeps where ring completions cannot wake it. Its clients wait a few seconds
    // instead of forever, and the log gives the reason.
    let node = ServerProcess::eagledb(&["--pool", "none", "--shards", "2"]);
    let mut conns: Vec<RawClient> = (0..32).map(|_| RawClient::connect(node.address())).collect();
    let thread = thread_of(node.pid(), "core-1").expect("a thread a core");
    let started_at = Instant::now();
    assert!(lose_wake_up(thread), "this test needs the right to use ptrace");
    for conn in &mut conns {
        assert_eq!(conn.call(&["PING"]), RespValue::Simple(b"PONG".to_vec()));
    }
    assert!(started_at.elapsed() > Duration::from_millis(500), "it did not sleep");
    assert!(node.wait_for_log("Shard 1 has been stuck for"), "{}", node.log());
    assert!(node.wait_for_log(" s: its thread sleeps"), "{}", node.log());
    assert!(node.wait_for_log("Shard 1 is running again"), "{}", node.log());
}

/// Makes a thread that waits on its ring sleep in `pause` instead, from which only a signal wakes
/// it. Returns false if ptrace is not permitted.
#[cfg(target_arch = "x86_64")]
fn lose_wake_up(thread: Pid) -> bool {
    /// `io_uring_enter` and `epoll_pwait`.
    const WAITS_IN_RING: [u64; 2] = [426, 281];
    const PAUSE: u64 = 34;
    match ptrace::seize(thread, ptrace::Options::empty()) {
        Ok(()) => {}
        Err(Errno::EPERM) => return false,
        Err(error) => panic!("ptrace: {error}"),
    }
    loop {
        ptrace::interrupt(thread).expect("a seized thread can be stopped");
        wait::waitpid(thread, Some(wait::WaitPidFlag::__WALL)).expect("it stops");
        let mut registers = ptrace::getregs(thread).expect("it is stopped");
        if WAITS_IN_RING.contains(&registers.orig_rax) {
            // Re-execute the instruction as another system call.
            registers.rip -= 2;
            (registers.rax, registers.orig_rax) = (PAUSE, u64::MAX);
            ptrace::setregs(thread, registers).expect("it is stopped");
            ptrace::detach(thread, None).expect("it resumes");
            return true;
        }
        ptrace::cont(thread, None).expect("it resumes");
        std::thread::sleep(Duration::from_millis(3));
    }
}

fn thread_of(pid: u32, name: &str) -> Option<Pid> {
    let tasks = fs::read_dir(Path::new("/proc").join(pid.to_string()).join("task"))
        .expect("a process has threads");
    let is =
        |path: &Path| fs::read_to_string(path.join("comm")).is_ok_and(|comm| comm.trim() == name);
    let task = tasks.map(|task| task.expect("a thread").path()).find(|path| is(path))?;
    Some(Pid::from_raw(task.file_name()?.to_str()?.parse().ok()?))
}
