//! Takes each kind of deployment from the previous release to this one and back, one node at a time
//! and under load. Then upgrades it for good.

use std::{
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
    sync::mpsc::{self, TryRecvError},
    thread,
    time::Duration,
};

use eagle_node::release::FeatureVersion;
use eagle_resp::RespValue;
use eagle_tests::{
    process::{ServerProcess, eagledb_path, previous_release_path},
    raw_client::RawClient,
    wait::{TIMEOUT, wait_for, wait_until},
};

use super::fixture::{DeploymentKind, TestDeployment, new_dir, random_writes};
use crate::{
    backup::fixture::{TestStore, await_state, await_upload, call},
    convergence::{
        state::{self, VisibleData},
        workload::{DATABASES, WriteWorkload},
    },
    group_network::{GroupNetwork, PATIENCE},
};

/// The sets of the steady writer. `FT.DROPINDEX` of the random writes would delete hashes.
const LOAD_KEYS: usize = 4;
/// The hash tag of the random writes in a cluster. Its slot belongs to the nodes 0 and 2.
const TAG: &str = "{b}";

/// Sends a command to each node, until one replies with an integer.
pub(super) fn call_any(network: &GroupNetwork, command: &str) -> Option<i64> {
    (0..network.nodes.len()).find_map(|node| match network.connect(node, PATIENCE)?.call(command) {
        Some(RespValue::Integer(number)) => Some(number),
        _ => None,
    })
}

/// Afterwards, no key or field expires during the test.
fn postpone_expiries(conn: &mut RawClient) {
    let names = |reply: RespValue| -> Vec<Vec<u8>> {
        let RespValue::Array(items) = reply else { return Vec::new() };
        let name = |item| if let RespValue::Bulk(name) = item { Some(name) } else { None };
        items.into_iter().filter_map(name).collect()
    };
    for db in 0..DATABASES {
        conn.call(&["SELECT", &db.to_string()]);
        for key in names(conn.call(&["KEYS", "*"])) {
            conn.command(&[b"EXPIRE", &key, b"4000", b"GT"]);
            for field in names(conn.command(&[b"HKEYS", &key])) {
                conn.command(&[b"HEXPIRE", &key, b"4000", b"GT", b"FIELDS", b"1", &field]);
            }
        }
    }
}

struct RollingRestart {
    nodes: TestDeployment,
    writes: WriteWorkload,
    /// The number of the steady writer's acknowledged members.
    acknowledged: AtomicUsize,
}

impl RollingRestart {
    /// The nodes that have the keys of the random writes.
    fn copies(&self) -> impl Iterator<Item = usize> + use<> {
        self.nodes.nodes().step_by(if self.nodes.kind == DeploymentKind::Cluster { 2 } else { 1 })
    }

    fn data_of(&self, node: usize) -> VisibleData {
        let mut data = state::read(self.nodes.network.nodes[node], true);
        data.retain(|name, _| !name.contains("steady:"));
        data
    }

    /// Describes the first difference of any copy.
    fn compare(&self, expected: &VisibleData) -> Result<(), String> {
        for node in self.copies() {
            let found = self.data_of(node);
            for name in found.keys().chain(expected.keys()) {
                let (found, expected) = (found.get(name), expected.get(name));
                if found != expected {
                    return Err(format!("node {node}: {name}: {found:?}, not {expected:?}"));
                }
            }
        }
        Ok(())
    }

    /// Runs random writes of all types, and returns the data once all copies have it.
    fn write_all_types(&mut self) -> VisibleData {
        let primary = self.copies().find(|node| self.nodes.is_primary(*node)).expect("a primary");
        let full_syncs = self.nodes.info(primary, "sync_full");
        let mut conn = RawClient::connect(self.nodes.network.nodes[primary]);
        for _ in self.writes.groups() {
            self.writes.run_burst(&mut conn, 40);
        }
        postpone_expiries(&mut conn);
        let data = wait_for(|| {
            // An index may still be building.
            let data = self.data_of(primary);
            self.compare(&data).map(|()| data)
        });
        assert_eq!(self.nodes.info(primary, "sync_full"), full_syncs, "a replica lost the stream");
        data
    }

    /// Changes the deployment while a client writes. No data may be lost.
    fn under_load(&mut self, change: impl FnOnce(&mut TestDeployment)) {
        let (data, network) = (self.write_all_types(), &self.nodes.network.clone());
        let acknowledged = &self.acknowledged;
        let count = || acknowledged.load(Ordering::Relaxed);
        let await_writes = || {
            let goal = count() + 2 * LOAD_KEYS;
            wait_until("writes succeed", || count() >= goal);
        };
        thread::scope(|scope| {
            // The sender is dropped by a panic too.
            let (_running, is_running) = mpsc::channel::<()>();
            scope.spawn(move || {
                while is_running.try_recv() == Err(TryRecvError::Empty) {
                    let (key, member) = (count() % LOAD_KEYS, count());
                    let reply = call_any(network, &format!("SADD steady:{key} {member:0100}"));
                    acknowledged.fetch_add(usize::from(reply.is_some()), Ordering::Relaxed);
                    thread::sleep(Duration::from_millis(2));
                }
            });
            await_writes();
            change(&mut self.nodes);
            await_writes();
        });
        wait_until("each acknowledged write is there", || {
            let len = |key| call_any(network, &format!("SCARD steady:{key}"));
            (0..LOAD_KEYS).map(len).sum::<Option<i64>>() >= Some(count() as i64)
        });
        wait_for(|| self.compare(&data));
    }

    /// A replica is killed, so that the other program also recovers from a crash.
    fn switch(&mut self, node: usize, program: &Path) {
        self.under_load(|nodes| {
            let signal = if node == 2 && !nodes.is_primary(node) { "KILL" } else { "TERM" };
            nodes.restart(node, signal, program);
        });
    }
}

fn upgrade_and_roll_back(kind: DeploymentKind) {
    let (old, new) = (previous_release_path(), eagledb_path());
    let nodes = TestDeployment::form(kind, &old, None);
    let mut test = RollingRestart { nodes, writes: random_writes(), acknowledged: 0.into() };
    if kind == DeploymentKind::Cluster {
        TAG.clone_into(&mut test.writes.tag);
    }
    let (all, is_member) = (test.nodes.nodes(), kind != DeploymentKind::Standalone);
    let refusal = format!("An older release runs on 127.0.0.1:{}:", test.nodes.port(1));
    let old_version: FeatureVersion =
        test.nodes.info(0, "eagle_feature_version").parse().expect("a version");
    let has_new_formats = old_version < FeatureVersion::NEWEST;

    all.clone().for_each(|node| test.switch(node, &new));
    test.nodes.await_feature_version(old_version);
    // A node that has gone back counts as older again.
    test.switch(1, &old);
    if has_new_formats {
        test.nodes.finalize(0, 1, &refusal);
    }
    wait_until("the status shows both releases", || {
        let status = test.nodes.tool(0, ["cluster", "status"]).1;
        !is_member || status.matches("\nrelease  0.").count() == 2
    });
    all.clone().filter(|node| *node != 1).for_each(|node| test.switch(node, &old));

    // An empty node of this release takes the old version. An empty old one syncs too.
    let replica = all.clone().rfind(|node| !test.nodes.is_primary(*node)).expect("a replica");
    test.nodes.dirs[replica] = new_dir(None);
    test.switch(replica, &new);
    assert_eq!(test.nodes.info(replica, "eagle_feature_version"), old_version.to_string());
    test.switch(replica, &old);
    all.clone().rev().for_each(|node| test.switch(node, &new));
    let replica = all.clone().rfind(|node| !test.nodes.is_primary(*node)).expect("a replica");
    test.nodes.dirs[replica] = new_dir(None);
    test.switch(replica, &old);
    test.switch(replica, &new);

    test.under_load(|nodes| {
        nodes.finalize(0, 0, "feature version");
        nodes.await_feature_version(FeatureVersion::NEWEST);
    });
    if !has_new_formats {
        // Finalizing has changed nothing, so the way back stays open.
        test.switch(replica, &old);
    } else if is_member {
        test.nodes.stop(replica, "TERM");
        assert!(!test.nodes.start(replica, &old));
        assert!(test.nodes.log(replica).contains("start a newer release"));
    }
}

#[test]
#[ignore = "long: needs the previous release"]
fn a_server_with_replicas_goes_up_and_down() {
    upgrade_and_roll_back(DeploymentKind::Standalone);
}

#[test]
#[ignore = "long: needs the previous release"]
fn a_failover_group_goes_up_and_down() {
    upgrade_and_roll_back(DeploymentKind::Group);
}

#[test]
#[ignore = "long: needs the previous release"]
fn a_cluster_goes_up_and_down() {
    upgrade_and_roll_back(DeploymentKind::Cluster);
}

#[test]
#[ignore = "long: needs the previous release"]
fn both_releases_continue_the_indexes_and_the_backup_of_the_other() {
    let (old, dir, store) = (previous_release_path(), new_dir(None), TestStore::new());
    let options = ["--shards", "1", "--backup-url", &store.url];
    for (round, program) in [&old, &eagledb_path(), &old].into_iter().enumerate() {
        let mut server = ServerProcess::start_in(program, &dir, &options);
        await_state(server.address(), "ok");
        call(server.address(), "FT.CREATE saved SCHEMA text TEXT");
        call(server.address(), &format!("HSET doc:{round} text word"));
        wait_until("the saved index is loaded", || {
            let found = call(server.address(), "FT.SEARCH saved word LIMIT 0 0");
            found.contains(&format!("({})", round + 1))
                && server.log().matches("loaded its search indexes").count() == round
        });
        await_upload(server.address());
        server.signal("TERM");
        server.wait(TIMEOUT).expect("it stops");

        let (restored, mut restore) = (new_dir(None), std::process::Command::new(&old));
        restore.args(["backup", "restore", &store.url]).arg(restored.path());
        assert!(restore.status().expect("it runs").success());
        let server = ServerProcess::start_in(&old, &restored, &[]);
        assert_eq!(call(server.address(), &format!("HGET doc:{round} text")), "word");
    }
}
