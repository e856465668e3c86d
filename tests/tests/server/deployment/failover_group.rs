//! Checks the compose file and the script that start a failover group.

use std::{
    fs,
    net::SocketAddr,
    process::Command,
    time::{Duration, Instant},
};

use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, LONG_TIMEOUT, text},
    group_ports::{GroupWithPorts, call_once},
    oracles,
    ports::free_ports,
    process::eagledb_path,
};
use serde_json::Value as Json;

use super::{ScriptGuard, deploy, output_text};

/// Checks that three nodes with these arguments form a group. Their addresses are overridden.
pub(super) fn assert_forms_group(arguments: &[&str]) {
    let group = GroupWithPorts::start(
        &[arguments, &LONG_TIMEOUT, &["--admin-bind", "127.0.0.1", "--shards", "1"]].concat(),
    );
    for node in &group.nodes {
        group.wait_for("a write succeeds", || {
            call_once(node.primary_port, &["SET", "a", "1"])
                .ok()
                .filter(|reply| text(reply) == "OK")
        });
    }
}

#[test]
#[ignore = "needs Docker Compose"]
fn the_compose_file_demands_a_password_and_forms_a_group() {
    // Each service has its own volume, and publishes its `primary-port` only on loopback.
    let compose = oracles::docker_compose();
    let config = |password: &str, secret: &str| {
        let mut command = Command::new(&compose);
        command.arg("--file").arg(deploy().join("compose-group.yaml"));
        command.envs([("REDIS_PASSWORD", password), ("EAGLE_SECRET", secret)]);
        command.args(["config", "--format", "json"]).output().expect("it runs")
    };
    let refused = config("", "secret");
    assert!(config("password", "").status.success());
    assert!(!refused.status.success() && output_text(&refused).contains("REDIS_PASSWORD"));
    let project: Json = serde_json::from_slice(&config("password", "secret").stdout).expect("JSON");
    let command = &project["services"]["a"]["command"];
    for name in ["a", "b", "c"] {
        let service = &project["services"][name];
        assert_eq!(&service["command"], command);
        assert_eq!(service["environment"]["EAGLE_CONF_CLUSTER_SECRET"], "secret");
        assert_eq!(service["user"], "10001:10001");
        assert_eq!(service["volumes"][0]["source"], format!("data-{name}"));
        assert_eq!(service["ports"][0]["host_ip"], "127.0.0.1");
        assert_eq!(service["ports"][0]["target"], 6380);
    }
    let words = command.as_array().expect("a list").iter().filter_map(Json::as_str);
    let command = words.collect::<Vec<_>>().join(" ");
    assert!(command.contains("--primary-port 6380"), "{command}");
    let (before, after) =
        command.split_once(" --cluster-join a:6379 b:6379 c:6379 ").expect("all services");
    assert_forms_group(&before.split(' ').chain(after.split(' ')).collect::<Vec<_>>());
}

#[test]
fn the_script_serves_a_group() {
    // Each node has its two ports where the script says.
    let dir = tempfile::tempdir().expect("a directory");
    let port = free_ports(9);
    let log = dir.path().join("said");
    let script = Command::new(deploy().join("cluster.sh"))
        .args(["--group", "--shards", "1"])
        .args(LONG_TIMEOUT)
        .env("EAGLE_NODE_BIN", eagledb_path())
        .env("EAGLE_CLUSTER_DIR", dir.path())
        .env("EAGLE_CLUSTER_PORT", port.to_string())
        .stderr(fs::File::create(&log).expect("a file"))
        .spawn();
    let mut script = ScriptGuard(script.expect("it runs"));
    let read_log = || fs::read_to_string(&log).expect("text");
    let deadline = Instant::now() + 2 * CLUSTER_TIMEOUT;
    while !read_log().contains("the group serves") {
        let has_ended = script.0.try_wait().expect("a child").is_some();
        assert!(!has_ended && Instant::now() < deadline, "{}", read_log());
        std::thread::sleep(Duration::from_millis(100));
    }
    let call = |offset: u16, args: &[&str]| {
        text(&call_once(SocketAddr::from(([127, 0, 0, 1], port + offset)), args).expect("a reply"))
    };
    for node in 0..3 {
        assert_eq!(call(3 + node, &["SET", "key", "value"]), "OK");
        // It has just forwarded a client, so it knows the primary.
        assert!(call(6 + node, &["INFO", "sentinel"]).contains("name=main,"));
    }
}
