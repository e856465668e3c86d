//! A failover group that has a password and no `cluster-secret` is upgraded under writes.

use std::{
    path::Path,
    sync::{
        atomic::{AtomicI64, Ordering},
        mpsc::{self, TryRecvError},
    },
    thread,
    time::Duration,
};

use eagle_node::release::FeatureVersion;
use eagle_tests::{
    ports::free_port,
    process::{ServerProcess, eagledb_path, previous_release_path},
    wait::wait_until,
};

use super::{
    fixture::{DeploymentKind, TestDeployment, new_dir},
    rollback::call_any,
};

/// Starts a node without the password, and checks that the group refuses it.
fn assert_stays_outside(nodes: &TestDeployment, program: &Path) {
    let refusals = || {
        nodes.log(0).matches("via=cluster-port outcome=denied").count()
            + nodes.log(0).matches("audit omitted=").count()
    };
    let (before, seed) = (refusals(), nodes.network.nodes[0].to_string());
    let args = ["--shards", "1", "--failover-group", "main", "--cluster-join", &seed];
    let node = ServerProcess::spawn_at(program, &new_dir(None), free_port(), &[], &args);
    wait_until("it is refused", || refusals() > before);
    let status = nodes.tool(0, ["cluster", "status"]).1;
    assert!(status.contains(&seed) && !status.contains(&format!(":{}", node.port())), "{status}");
}

/// Changes the group while a client writes. No acknowledged write may be lost.
fn under_writes(nodes: &mut TestDeployment, change: impl FnOnce(&mut TestDeployment)) {
    let (network, acknowledged) = (&nodes.network.clone(), &AtomicI64::new(0));
    let key = &format!("steady:{}", fastrand::u64(..));
    let count = || acknowledged.load(Ordering::Relaxed);
    thread::scope(|scope| {
        // The sender is dropped by a panic too.
        let (_running, is_running) = mpsc::channel::<()>();
        scope.spawn(move || {
            while is_running.try_recv() == Err(TryRecvError::Empty) {
                let reply = call_any(network, &format!("SADD {key} {}", count()));
                acknowledged.fetch_add(i64::from(reply.is_some()), Ordering::Relaxed);
                thread::sleep(Duration::from_millis(2));
            }
        });
        change(nodes);
        let before = count();
        wait_until("writes succeed", || count() > before);
    });
    for node in nodes.nodes() {
        let len = || nodes.call(node, &format!("SCARD {key}")).parse::<i64>();
        wait_until("the node has all writes", || len().is_ok_and(|len| len >= count()));
    }
}

/// Replication goes on, although the nodes' configuration has an older password.
fn change_password(nodes: &mut TestDeployment, login: &'static str) {
    assert_eq!(nodes.call(0, &login.replace("AUTH", "CONFIG SET requirepass")), "OK");
    nodes.network.login = Some(login);
    let primary = nodes.nodes().find(|node| nodes.is_primary(*node)).expect("a primary");
    under_writes(nodes, |nodes| nodes.restart(primary, "TERM", &eagledb_path()));
}

fn upgrade(old: &Path) {
    let (new, version) = (&eagledb_path(), "3".parse::<FeatureVersion>().ok());
    let mut nodes =
        TestDeployment::form_with_login(DeploymentKind::Group, old, version, Some("AUTH pw"));
    under_writes(&mut nodes, |nodes| {
        // One node is replaced by an empty one.
        let replica = nodes.nodes().rfind(|node| !nodes.is_primary(*node)).expect("a replica");
        nodes.dirs[replica] = new_dir(None);
        nodes.restart(replica, "TERM", new);
        nodes.nodes().filter(|node| *node != replica).for_each(|it| nodes.restart(it, "TERM", new));
        [old, new].into_iter().for_each(|program| assert_stays_outside(nodes, program));
        // The way back is still open.
        [old, new].into_iter().for_each(|program| nodes.restart(1, "TERM", program));
        let refusal = nodes.call(0, "CONFIG SET cluster-secret secret");
        assert!(refusal.contains("eagle-node upgrade finalize"), "{refusal}");
    });
    change_password(&mut nodes, "AUTH new");
    under_writes(&mut nodes, |nodes| {
        nodes.password = "new";
        nodes.finalize(0, 0, "feature version");
        nodes.await_feature_version(FeatureVersion::NEWEST);
        assert_stays_outside(nodes, old);
        wait_until("the nodes have keys", || {
            nodes.tool(0, ["cluster", "status", "--json"]).1.matches("public_key").count() == 3
        });
    });
    change_password(&mut nodes, "AUTH newer");
}

#[test]
#[ignore = "slow"]
fn a_password_protects_a_group_before_and_after_its_finalization() {
    upgrade(&eagledb_path());
}

#[test]
#[ignore = "long: needs the previous release"]
fn a_password_protects_a_group_once_it_is_upgraded() {
    upgrade(&previous_release_path());
}
