//! Tests a rolling restart of a cluster, as in an upgrade, while a client library writes.

use std::{
    io::{BufRead, BufReader, Write},
    process::Stdio,
};

use eagle_tests::{cluster::TestCluster, oracles, wait::wait_until};

#[test]
#[ignore = "needs redis-cli"]
fn a_rolling_restart_loses_no_write() {
    // No acknowledged write is lost. A command fails only while the node of its key is down.
    let mut cluster = TestCluster::start(3, &["--shards", "2"]);
    cluster.create(3);
    let mut client = oracles::client_script("rolling.py")
        .arg(cluster.port(0).to_string())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("Python runs");
    let mut lines = BufReader::new(client.stdout.take().expect("piped")).lines();
    assert_eq!(lines.next().and_then(Result::ok).as_deref(), Some("ready"));
    let mut input = client.stdin.take().expect("piped");
    for node in &mut cluster.nodes {
        node.restart("TERM");
        wait_until("the node serves", || node.cluster_info("state") == "ok");
        writeln!(input, "{}", node.process.port()).expect("the client reads");
        let errors = lines.next().and_then(Result::ok);
        assert_eq!(errors.as_deref(), Some("[]"), "errors for the keys of other nodes");
    }
    drop(input);
    assert!(client.wait().expect("it ends").success(), "a write was lost");
}
