//! Runs the programs of `tests/programs/failover/`, which use BullMQ, Celery and redis-py as any
//! application does, while primaries fail. Each checks at its end that nothing it was promised is
//! lost.
//!
//! By default there are two failovers. A long run adds random faults and clients for Go and Ruby,
//! and also tries Redis with its Sentinels.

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
    cluster::{CLUSTER_TIMEOUT, LONG_TIMEOUT, fault_seed},
    group_ports::GroupWithPorts,
    oracles, rounds,
};
use nix::{
    sys::signal::{Signal, killpg},
    unistd::Pid,
};
use tempfile::TempDir;

use super::{
    RedisWithSentinels,
    faults::{FAILURE_TIMEOUT_MS, FailoverServers, ServerFault},
};

const PROGRAMS: [&str; 3] = ["transfers.py", "celery_jobs.py", "bullmq_jobs.js"];
/// These need the packages of `deploy/peers.sh --long`, which then sets `EAGLE_GOPATH`.
const LONG_PROGRAMS: [&str; 2] = ["ledger.go", "ledger.rb"];

/// A running program, with its output in files.
struct Application {
    name: &'static str,
    child: Child,
    dir: TempDir,
}

impl Application {
    /// `mode` is `sentinel` or `plain`.
    fn start(name: &'static str, mode: &str, ports: &[u16]) -> Self {
        let mut command = match name.split_once('.') {
            Some((_, "py")) => oracles::python(),
            Some((_, "rb")) => Command::new("ruby"),
            Some((_, "go")) => {
                let mut go = Command::new("go");
                go.arg("run")
                    .env("GO111MODULE", "off")
                    .env("GOPATH", oracles::installed_path("EAGLE_GOPATH"));
                go
            }
            _ => oracles::node(),
        };
        let dir = TempDir::new().expect("a directory");
        let file = |name| File::create(dir.path().join(name)).expect("a file");
        command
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
        let (mut progress, mut deadline) = (self.progress(), Instant::now() + 5 * CLUSTER_TIMEOUT);
        loop {
            if let Some(status) = self.child.try_wait().expect("a child") {
                return (status.success(), self.read("output").replace("progress\n", ""));
            }
            if Instant::now() >= deadline {
                // After a long run, Celery has thousands of tasks to work off.
                assert!(self.progress() > progress, "{} hangs: {}", self.name, self.read("errors"));
                (progress, deadline) = (self.progress(), Instant::now() + CLUSTER_TIMEOUT);
            }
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

/// Runs the programs while faults hit the servers. Returns for each its name, whether all its
/// checks have passed, and its report.
fn run_across_faults(
    servers: &mut impl FailoverServers,
    mode: &str,
    ports: &[u16],
) -> Vec<(&'static str, bool, String)> {
    let mut random = fastrand::Rng::with_seed(fault_seed(0));
    let mut faults = vec![ServerFault::PlannedFailover, ServerFault::KillPrimary];
    faults.resize_with(rounds(2, 10), || ServerFault::random(&mut random));
    let installed = LONG_PROGRAMS.iter().filter(|_| eagle_tests::is_long());
    let mut applications: Vec<Application> = PROGRAMS
        .iter()
        .chain(installed)
        .map(|name| Application::start(name, mode, ports))
        .collect();
    wait_for_progress(&applications);
    for fault in faults {
        println!("{fault:?}");
        fault.inject(servers, &mut random);
        wait_for_progress(&applications);
    }
    // Celery would drop a task if its connection broke while the last ones are run.
    servers.prevent_failovers();
    applications.iter_mut().for_each(|application| drop(application.child.stdin.take()));
    let reports = applications.iter_mut().map(|application| {
        let ((is_ok, report), name) = (application.finish(), application.name);
        print!("{name}: {report}");
        assert!(report.starts_with("lost "), "{name} has failed: {}", application.read("errors"));
        (name, is_ok, report)
    });
    reports.collect()
}

fn assert_nothing_is_lost(mode: &str, ports_of: impl Fn(&GroupWithPorts) -> Vec<u16>) {
    let mut group = GroupWithPorts::start(&["--cluster-node-timeout", FAILURE_TIMEOUT_MS]);
    let ports = ports_of(&group);
    for (name, is_ok, report) in run_across_faults(&mut group, mode, &ports) {
        assert!(is_ok && report.starts_with("lost 0 of"), "{name}: {report}");
    }
}

#[test]
#[ignore = "needs Python"]
fn sentinel_clients_lose_nothing() {
    assert_nothing_is_lost("sentinel", |group| {
        group.nodes.iter().map(|node| node.sentinel.port()).collect()
    });
}

#[test]
#[ignore = "long: repeats the run above, and `discovery::` covers the port"]
fn plain_clients_of_primary_port_lose_nothing() {
    assert_nothing_is_lost("plain", |group| {
        vec![start_balancer(group.nodes.iter().map(|node| node.primary_port).collect())]
    });
}

#[test]
#[ignore = "long: tests the checks, not the server"]
fn the_same_faults_lose_writes_with_redis_and_sentinel() {
    // This shows that the checks can fail. An old primary acknowledges writes until Sentinel makes
    // it a replica, some seconds after a failover.
    let redis = oracles::redis8();
    let mut servers = RedisWithSentinels::start(&redis);
    servers.speed_up_failovers();
    let ports = servers.sentinels.each_ref().map(|sentinel| sentinel.port());
    let reports = run_across_faults(&mut servers, "sentinel", &ports);
    let has_loss = |(_, _, report): &(_, _, String)| !report.starts_with("lost 0 of");
    assert!(reports.iter().any(has_loss), "{reports:?}");
}

#[test]
#[ignore = "long: needs Sidekiq"]
fn sidekiq_loses_no_job_in_rolling_restarts() {
    // It takes a job with `BRPOP`, so a reply that does not arrive is a lost job.
    let mut group = GroupWithPorts::start(&LONG_TIMEOUT);
    let port = start_balancer(group.nodes.iter().map(|node| node.primary_port).collect());
    let mut sidekiq = [Application::start("sidekiq_jobs.rb", "plain", &[port])];
    for node in (0..3).cycle().take(3 * 30) {
        wait_for_progress(&sidekiq);
        group.nodes[node].process.signal("TERM");
        group.nodes[node].start_again();
        group.wait_until_in_sync();
    }
    let (is_ok, report) = sidekiq[0].finish();
    assert!(is_ok && report.starts_with("lost 0 of"), "{report}");
}
