//! Tests a rolling restart of a cluster, as in an upgrade, while a client library writes.

use std::{
    env,
    io::{BufRead, BufReader},
    path::Path,
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use eagle_tests::cluster::{CLUSTER_TIMEOUT, TestCluster};

/// How long a client library may take to notice that a node is back.
const RECONNECT_S: f64 = 1.0;

fn unix_s() -> f64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_secs_f64()
}

#[test]
fn a_rolling_restart_loses_no_write() {
    // No acknowledged write is lost. A command fails only while the node of its key is down.
    let Some(python) = env::var_os("EAGLE_PYTHON") else {
        return println!("skipped: redis-py is not installed (EAGLE_PYTHON is not set)");
    };
    let mut cluster = TestCluster::start(3, &["--shards", "2"]);
    cluster.create(3);
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/rolling.py");
    let mut client = Command::new(python)
        .arg(script)
        .arg(cluster.port(0).to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("Python runs");
    let mut lines = BufReader::new(client.stdout.take().expect("piped")).lines();
    assert_eq!(lines.next().and_then(Result::ok).as_deref(), Some("ready"));
    let mut down: Vec<(String, f64, f64)> = Vec::new();
    for node in &mut cluster.nodes {
        let started = unix_s();
        node.restart("TERM");
        let deadline = Instant::now() + CLUSTER_TIMEOUT;
        while node.cluster_info("state") != "ok" {
            assert!(Instant::now() < deadline, "{}", node.process.log());
            thread::sleep(Duration::from_millis(10));
        }
        down.push((node.process.port().to_string(), started, unix_s()));
        thread::sleep(Duration::from_millis(500));
    }
    drop(client.stdin.take());
    let mut lines: Vec<String> = lines.map(|line| line.expect("text")).collect();
    assert!(client.wait().expect("it ends").success(), "a write was lost");
    let written: u64 = lines.pop().and_then(|count| count.parse().ok()).expect("a count");
    println!("{written} writes, {} errors, nodes were down: {down:?}", lines.len());
    assert!(written > 100);
    for line in lines {
        let args: Vec<&str> = line.splitn(4, ' ').collect();
        let [started, ended] = [0, 1].map(|at| args[at].parse::<f64>().expect("a time"));
        let is_down = |(port, from, to): &(String, f64, f64)| {
            args[2] == port && started < to + RECONNECT_S && ended > *from
        };
        assert!(down.iter().any(is_down), "{line}, and nodes were down: {down:?}");
    }
}
