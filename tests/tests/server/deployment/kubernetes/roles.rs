//! Runs the script of the Job that assigns the roles of a cluster.

use std::{env, fs, os::unix::fs::PermissionsExt as _, process::Command};

use eagle_tests::{
    cluster::{TestCluster, text},
    wait::wait_for,
};

use super::{KubernetesManifest, items, string};
use crate::deployment::{deploy, output_text};

#[test]
#[ignore = "needs Python"]
fn the_job_of_the_cluster_ends_when_all_nodes_have_their_roles() {
    // Attempts break off at a node that is down, among the replicas, and among the slots. The next
    // one completes the cluster, and another changes nothing.
    const MACHINES: [&str; 6] = ["a", "b", "c", "a", "c", "b"];
    let cluster = TestCluster::start(6, &["--pool", "none", "--shards", "1"]);
    for (node, machine) in MACHINES.into_iter().enumerate() {
        cluster.connect(node).call(&["CONFIG", "SET", "cluster-announce-human-nodename", machine]);
        if node > 0 {
            cluster.meet(0, node);
        }
    }
    // A wrapper of redis-cli maps host names to ports, and fails if its arguments match FAULT.
    let dir = tempfile::tempdir().expect("a folder");
    let path = env::var("PATH").expect("a path");
    let ports: String = (0..6)
        .map(|node| format!("eagledb-cluster-{node}.*) port={};; ", cluster.port(node)))
        .collect();
    let wrapper = format!(
        "#!/bin/sh\ncase $* in $FAULT) echo injected >&2; exit 1;; esac\ncase $2 in {ports}esac\n\
         shift 2\nPATH='{path}' exec redis-cli -p $port \"$@\"\n"
    );
    let wrapper_path = dir.path().join("redis-cli");
    fs::write(&wrapper_path, wrapper).expect("written");
    fs::set_permissions(&wrapper_path, fs::Permissions::from_mode(0o755)).expect("a mode");
    let manifest = KubernetesManifest::read(&deploy().join("kubernetes/cluster.yaml"), None);
    let job = &manifest.object("Job")["spec"]["template"]["spec"]["containers"][0];
    let mut command = Command::new("env");
    command.args(items(&job["command"]).chain(items(&job["args"])).map(string));
    command.envs(items(&job["env"]).filter_map(|it| it["name"].as_str().zip(it["value"].as_str())));
    command.env("PATH", format!("{}:{path}", dir.path().display()));
    for fault in ["*-1.*", "*-4.*REPLICATE*", "*-1.*ADDSLOTS*", ""] {
        // An attempt may also fail earlier, while the nodes do not agree yet.
        wait_for(|| {
            let output = command.env("FAULT", fault).output().expect("it runs");
            let log = output_text(&output);
            assert!(fault.is_empty() || !output.status.success(), "{fault}: {log}");
            (output.status.success() || log.contains("injected")).then_some(()).ok_or(log)
        });
    }
    cluster.await_agreement();
    assert_eq!(cluster.nodes[0].cluster_info("slots_assigned"), "16384");
    let nodes = text(&cluster.connect(0).call(&["CLUSTER", "NODES"]));
    for (primary, machine) in MACHINES.iter().enumerate().take(3) {
        let role = format!("slave {}", cluster.id(primary));
        let line = nodes.lines().find(|line| line.contains(&role)).expect("a replica");
        let replica = (3..6).find(|node| line.starts_with(&cluster.id(*node))).expect("a node");
        assert_ne!(MACHINES[replica], *machine, "{nodes}");
    }
    assert!(command.env("FAULT", "*CLUSTER [AR]*").output().expect("it runs").status.success());
}
