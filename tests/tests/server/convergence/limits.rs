//! Plain replicas in a drawn configuration ([`crate::faults`]): random commands at the limits,
//! while a replica has a fault.

use std::sync::Arc;

use eagle_tests::{
    hosts::VirtualHosts,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    volume::TestVolume,
};
use tempfile::TempDir;

use super::{
    COMMANDS, with_lag,
    workload::{DATABASES, WriteWorkload},
};
use crate::faults::{
    FaultRun,
    checker::GroupChecker,
    config::LimitEffect,
    network::{GroupNetwork, LinkFault, words},
    run_seeds,
};

/// These would remove the bulk keys, or need another server.
const EXCLUDED_COMMANDS: [&str; 3] = ["flushall", "swapdb", "migrate"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ReplicaFault {
    Lag,
    Kill,
    LoseDisk,
    PowerLoss,
    Link(LinkFault),
}

/// The options of the primary, which is node 0, or of a replica.
fn options(run: &FaultRun, network: &GroupNetwork, node: usize) -> Vec<String> {
    let mut config = run.config.clone();
    if node == 0 {
        // The workload takes its names from the command table.
        config.renames = &[];
    }
    // No client relies on its keys here, so all may be evicted.
    let evict_any_key = |word: &String| word.replace("volatile-", "allkeys-");
    let mut options: Vec<String> = config.options(node).iter().map(evict_any_key).collect();
    if node > 0 {
        let primary = network.nodes[0];
        options.extend(words(&format!("--replicaof {} {}", primary.ip(), primary.port())));
    } else if config.effect == LimitEffect::ColdData {
        // The primary accepts commands that read more than the clients of a replica may.
        options.extend(words("--maxmemory 28mb --shards 1"));
    }
    options
}

fn run_replicas(run: &FaultRun) {
    let network = GroupNetwork::new(3, VirtualHosts::in_long_run(4));
    let dirs = [(); 3].map(|()| Arc::new(TempDir::new().expect("a directory")));
    run.watch_logs(&dirs);
    let mut volumes: [TestVolume; 3] = Default::default();
    let start = |node: usize, volume: &TestVolume| {
        let options = options(run, &network, node);
        network
            .start(node, &eagledb_path(), &dirs[node], Some(volume), &options)
            .expect("it starts")
    };
    let mut servers = [0, 1, 2].map(|node| start(node, &volumes[node]));
    let mut faults = vec![ReplicaFault::Lag, ReplicaFault::Kill, ReplicaFault::LoseDisk];
    faults
        .extend(volumes.iter().all(TestVolume::can_lose_power).then_some(ReplicaFault::PowerLoss));
    if network.hosts.is_some() {
        let links = [LinkFault::DropOutbound, LinkFault::SlowInbound, LinkFault::DropLargeInbound];
        faults.extend(links.map(ReplicaFault::Link));
    }
    let mut checker = GroupChecker::new(run, network.clone(), DATABASES, |_| true);
    let mut workload =
        WriteWorkload::new(run.seed, 0, |spec| !EXCLUDED_COMMANDS.contains(&spec.name));
    let mut primary = network.as_client(|| RawClient::connect(network.nodes[0]));
    let mut run_burst = || workload.run_burst(&mut primary, COMMANDS);
    let mut rng = fastrand::Rng::with_seed(run.seed);
    for _ in 0..run.rounds {
        run_burst();
        checker.reach_limit();
        let (fault, node) = (faults[rng.usize(..faults.len())], rng.usize(1..3));
        run.log_fault(fault, node);
        match fault {
            ReplicaFault::Lag => with_lag(&servers[node], &mut run_burst),
            ReplicaFault::Link(fault) => {
                network.set_fault(node, fault, true);
                run_burst();
                std::thread::sleep(std::time::Duration::from_millis(rng.u64(..3000)));
                network.set_fault(node, fault, false);
            }
            ReplicaFault::Kill | ReplicaFault::LoseDisk | ReplicaFault::PowerLoss => {
                run_burst();
                ServerProcess::kill_all([&mut servers[node]]);
                match fault {
                    ReplicaFault::LoseDisk => volumes[node].delete("*"),
                    ReplicaFault::PowerLoss => volumes[node].cut_power(),
                    _ => {}
                }
                servers[node] = start(node, &volumes[node]);
                run_burst();
            }
        }
        checker.compare_data();
        checker.make_room();
    }
}

#[test]
#[ignore = "slow"]
fn replicas_converge_at_the_limits() {
    // The first seed has tiering.
    run_seeds(3, [1, 6], run_replicas);
}
