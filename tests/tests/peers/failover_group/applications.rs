//! Runs the programs of `tests/programs/failover/`, which use BullMQ, Celery and redis-py as any
//! application does, while primaries fail. Each checks at its end that nothing it was promised is
//! lost.
//!
//! By default there are two failovers. With `EAGLE_LONG=1` there are 100 random faults, and with a
//! larger number that many.

use std::{
    env,
    fs::{self, File},
    io,
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    os::unix::process::CommandExt as _,
    path::Path,
    process::{Child, Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, text},
    group_ports::{GROUP_NAME, GroupWithPorts, call_once},
    oracles,
};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use tempfile::TempDir;

use super::{RedisWithSentinels, wait_for_info};

const PROGRAMS: [&str; 3] = ["transfers.py", "celery_jobs.py", "bullmq_jobs.js"];

/// A running program, with its output in files.
struct Application {
    name: &'static str,
    child: Child,
    dir: TempDir,
}

impl Application {
    /// `mode` is `sentinel` or `plain`.
    fn start(name: &'static str, mode: &str, ports: &[u16]) -> Self {
        let variable = |name| env::var_os(name).expect("deploy/test.sh installs the applications");
        let is_python = Path::new(name).extension().is_some_and(|extension| extension == "py");
        let mut command =
            Command::new(if is_python { variable("EAGLE_PYTHON") } else { "node".into() });
        let dir = TempDir::new().expect("a directory");
        let file = |name| File::create(dir.path().join(name)).expect("a file");
        command
            .env("NODE_PATH", variable("EAGLE_NODE_MODULES"))
            .arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("programs/failover").join(name))
            .arg(mode)
            .args(ports.iter().map(u16::to_string))
            .stdin(Stdio::piped())
            .stdout(file("output"))
            .stderr(file("errors"))
            .process_group(0);
        Self { name, child: command.spawn().expect("it runs"), dir }
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.dir.path().join(file)).expect("text")
    }

    fn progress(&self) -> usize {
        self.read("output").lines().count()
    }

    /// Ends its input, and waits for it. Returns whether it succeeded, and its report.
    fn finish(&mut self) -> (bool, String) {
        drop(self.child.stdin.take());
        let deadline = Instant::now() + 5 * CLUSTER_TIMEOUT;
        loop {
            if let Some(status) = self.child.try_wait().expect("a child") {
                return (status.success(), self.read("output").replace("progress\n", ""));
            }
            assert!(Instant::now() < deadline, "{} hangs: {}", self.name, self.read("errors"));
            thread::sleep(Duration::from_millis(50));
        }
    }
}

impl Drop for Application {
    fn drop(&mut self) {
        // Its workers too. All of them may have exited.
        let _ = killpg(Pid::from_raw(self.child.id() as i32), Signal::SIGKILL);
        let _ = self.child.wait();
    }
}

/// Waits until each application has completed some more work.
fn wait_for_progress(applications: &[Application]) {
    let before: Vec<usize> = applications.iter().map(Application::progress).collect();
    let deadline = Instant::now() + 5 * CLUSTER_TIMEOUT;
    for (application, before) in applications.iter().zip(before) {
        while application.progress() < before + 5 {
            let name = application.name;
            assert!(Instant::now() < deadline, "{name} is stuck: {}", application.read("errors"));
            thread::sleep(Duration::from_millis(50));
        }
    }
}

/// Starts what a plain Kubernetes Service is: one port, whose connections go to each backend in
/// turn that accepts them. It knows nothing of roles.
fn start_balancer(backends: Vec<SocketAddr>) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let port = listener.local_addr().expect("an address").port();
    thread::spawn(move || {
        for (turn, client) in listener.incoming().flatten().enumerate() {
            let mut candidates = backends.iter().cycle().skip(turn).take(backends.len());
            let Some(server) = candidates.find_map(|at| TcpStream::connect(at).ok()) else {
                continue;
            };
            for (from, to) in [(&client, &server), (&server, &client)] {
                let [mut from, mut to] = [from, to].map(|end| end.try_clone().expect("a socket"));
                thread::spawn(move || {
                    // Whatever ends one direction also ends the other.
                    let _ = to.set_nodelay(true).and_then(|()| io::copy(&mut from, &mut to));
                    let _ = to.shutdown(Shutdown::Both);
                });
            }
        }
    });
    port
}

#[derive(Clone, Copy, Debug)]
enum GroupFault {
    KillPrimary,
    /// `SENTINEL FAILOVER`.
    PlannedFailover,
    StopPrimary,
    /// The primary is suspended until another has taken over.
    SuspendPrimary,
    KillReplica,
}

impl GroupFault {
    /// Causes the fault, and lets all nodes run again afterwards.
    fn inject(self, group: &mut GroupWithPorts, random: &mut fastrand::Rng) {
        let primary = group.wait_until_in_sync();
        match self {
            Self::PlannedFailover => drop(group.fail_over(random.usize(..3))),
            Self::KillPrimary | Self::StopPrimary => {
                let signal = if matches!(self, Self::KillPrimary) { "KILL" } else { "TERM" };
                group.nodes[primary].process.signal(signal);
                wait_for_takeover(group, primary);
                group.nodes[primary].start_again();
            }
            Self::SuspendPrimary => {
                group.nodes[primary].process.signal("STOP");
                wait_for_takeover(group, primary);
                group.nodes[primary].process.signal("CONT");
            }
            Self::KillReplica => {
                let replica = &mut group.nodes[(primary + random.usize(1..3)) % 3];
                replica.process.signal("KILL");
                replica.start_again();
            }
        }
    }
}

/// Gives the replicas time to take over. On a busy machine they may just have dropped out of sync,
/// and then only the old primary can go on.
fn wait_for_takeover(group: &GroupWithPorts, old: usize) {
    let deadline = Instant::now() + Duration::from_secs(15);
    while Instant::now() < deadline && group.successor(old).is_none() {
        thread::sleep(Duration::from_millis(50));
    }
}

/// The number of faults of a long run, if one was asked for.
fn long_fault_count() -> Option<usize> {
    let value = env::var("EAGLE_LONG").ok()?;
    Some(value.parse().ok().filter(|count| *count > 1).unwrap_or(100))
}

#[expect(clippy::print_stdout, reason = "the seed and the counts are the result of a long run")]
fn run_across_faults(mode: &str, ports_of: impl Fn(&GroupWithPorts) -> Vec<u16>) {
    use GroupFault::{KillPrimary, KillReplica, PlannedFailover, StopPrimary, SuspendPrimary};
    let seed =
        env::var("EAGLE_SEED").map_or(fastrand::u64(..), |seed| seed.parse().expect("a seed"));
    println!("EAGLE_SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    let all = [KillPrimary, PlannedFailover, StopPrimary, SuspendPrimary, KillReplica];
    let faults: Vec<GroupFault> = match long_fault_count() {
        Some(count) => (0..count).map(|_| all[random.usize(..all.len())]).collect(),
        None => vec![PlannedFailover, KillPrimary],
    };
    let mut group = GroupWithPorts::start(&["--cluster-node-timeout", "2000"]);
    let ports = ports_of(&group);
    let mut applications = PROGRAMS.map(|name| Application::start(name, mode, &ports));
    wait_for_progress(&applications);
    for fault in faults {
        println!("{fault:?}");
        fault.inject(&mut group, &mut random);
        wait_for_progress(&applications);
    }
    // Celery would drop a task if its connection broke while the last ones are run.
    group.wait_until_in_sync();
    for node in &group.nodes {
        let request = ["CONFIG", "SET", "cluster-node-timeout", "60000"];
        group.wait_for("the timeout is raised", || {
            call_once(node.process.address(), &request).ok().filter(|reply| text(reply) == "OK")
        });
    }
    group.wait_until_in_sync();
    applications.iter_mut().for_each(|application| drop(application.child.stdin.take()));
    for application in &mut applications {
        let ((is_ok, report), name) = (application.finish(), application.name);
        print!("{name}: {report}");
        assert!(is_ok && report.contains("lost 0 of"), "{name}: {}", application.read("errors"));
    }
}

#[test]
fn sentinel_clients_lose_nothing() {
    run_across_faults("sentinel", |group| {
        group.nodes.iter().map(|node| node.sentinel.port()).collect()
    });
}

#[test]
fn plain_clients_of_primary_port_lose_nothing() {
    run_across_faults("plain", |group| {
        vec![start_balancer(group.nodes.iter().map(|node| node.primary_port).collect())]
    });
}

#[test]
fn the_same_transfers_are_lost_with_redis_and_sentinel() {
    // This shows that the check can fail. The old primary acknowledges writes until Sentinel makes
    // it a replica, some ten seconds after the failover, so it only runs with EAGLE_LONG.
    let Some(redis) = oracles::redis8().filter(|_| long_fault_count().is_some()) else { return };
    let RedisWithSentinels { servers, sentinels } = RedisWithSentinels::start(&redis);
    let ports = sentinels.each_ref().map(|sentinel| sentinel.port());
    let mut application = [Application::start(PROGRAMS[0], "sentinel", &ports)];
    wait_for_progress(&application);
    let reply = call_once(sentinels[0].address(), &["SENTINEL", "FAILOVER", GROUP_NAME]);
    assert_eq!(text(&reply.expect("a reply")), "OK");
    wait_for_info(&servers[0], "master_link_status:up");
    wait_for_progress(&application);
    let (is_ok, report) = application[0].finish();
    print!("{report}");
    assert!(!is_ok && report.starts_with("lost ") && !report.starts_with("lost 0 "), "{report}");
}
