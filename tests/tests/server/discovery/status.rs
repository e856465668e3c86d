//! Tests `/primary`, and what the admin port says of replicas.

use std::net::SocketAddr;

use eagle_tests::{
    cluster::LONG_TIMEOUT, group_ports::GroupWithPorts, http, ports::free_port,
    process::ServerProcess, raw_client::RawClient,
};
use serde_json::{Value, json};

use super::call;

fn body(admin: SocketAddr, path: &str) -> String {
    http::get(admin, path).expect("a response").body
}

fn health(admin: SocketAddr) -> Value {
    serde_json::from_str(&body(admin, "/health")).expect("JSON")
}

#[test]
fn a_group_is_degraded_while_no_replica_is_in_sync() {
    // A replica that is suspended falls behind. The primary needs the other one's vote to take it
    // out of the in-sync set, so that one loses its link in another way: it is given a wrong port.
    let group = GroupWithPorts::start(&LONG_TIMEOUT);
    let primary = group.wait_until_in_sync();
    let [node, suspended, refused] = [0, 1, 2].map(|nth| &group.nodes[(primary + nth) % 3]);
    assert_eq!([suspended, refused].map(|replica| replica.http_status("/primary")), [503; 2]);
    assert!(body(refused.admin, "/primary").contains("replica"));

    let mut client = RawClient::connect(node.process.address());
    suspended.process.signal("STOP");
    group.wait_for("a write is acknowledged", || {
        (client.call(&["SET", "key", &"v".repeat(10_000)]) == client.call(&["SELECT", "0"]))
            .then_some(())
    });
    group.wait_for("the lag is shown", || {
        let health = health(node.admin);
        let replicas = health["replicas"].as_array().expect("a list");
        let lag_of = |port: u16| {
            replicas.iter().find(|replica| replica["port"] == port)?["lag_bytes"].as_u64()
        };
        let is_behind = lag_of(suspended.process.port()).is_none_or(|bytes| bytes >= 10_000);
        (is_behind && lag_of(refused.process.port())? < 10_000 && health["degraded"] == json!([]))
            .then_some(())
    });
    assert!(body(node.admin, "/metrics").contains("eagle_replica_lag_bytes{replica=\"127.0.0.1:"));

    let wrong = free_port();
    assert_eq!(call(&mut client, &format!("CONFIG SET cluster-announce-port {wrong}")), "OK");
    for admin in [node.admin, refused.admin] {
        let reason = group.wait_for("it is degraded", || health(admin)["degraded"].get(0).cloned());
        assert!(reason.to_string().contains(&format!("127.0.0.1:{wrong}")), "{reason}");
        assert!(body(admin, "/metrics").contains("\neagle_cluster_degraded_primaries 1\n"));
    }
    group.wait_for("it still serves", || (node.http_status("/primary") == 200).then_some(()));
    assert_eq!(call(&mut client, "CONFIG SET cluster-announce-port 0"), "OK");
    suspended.process.signal("CONT");
    group.wait_for("it has recovered", || {
        (health(node.admin)["degraded"] == json!([])).then_some(())
    });
}

#[test]
fn a_standalone_server_is_the_primary_unless_it_replicates() {
    // Without a group, it is not degraded for lack of replicas.
    let admin = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let server = ServerProcess::eagledb(&["--admin-port", &admin.port().to_string()]);
    let mut client = RawClient::connect(server.address());
    let wait_for = |status: u16| {
        let deadline = std::time::Instant::now() + eagle_tests::cluster::CLUSTER_TIMEOUT;
        while http::get(admin, "/primary").expect("a response").status != status {
            assert!(std::time::Instant::now() < deadline, "{}", body(admin, "/primary"));
            std::thread::sleep(std::time::Duration::from_millis(20));
        }
    };
    wait_for(200);
    assert_eq!(health(admin)["degraded"], json!([]));
    assert_eq!(call(&mut client, &format!("REPLICAOF 127.0.0.1 {}", free_port())), "OK");
    wait_for(503);
    assert_eq!(call(&mut client, "REPLICAOF NO ONE"), "OK");
    wait_for(200);
}
