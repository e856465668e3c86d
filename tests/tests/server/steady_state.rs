//! Data of a constant size is replaced twenty times on a nearly full primary, on its replica, and
//! on a server with tiering. Nothing is refused or evicted, and memory and disk space level off.

use std::{fs, os::unix::fs::MetadataExt};

use eagle_resp::RespValue;
use eagle_tests::{
    churn::{ITEMS, LOADS, VALUE_BYTES, commands},
    first_seeds,
    process::ServerProcess,
    raw_client::RawClient,
    wait::wait_until,
};

const DATA_BYTES: u64 = (ITEMS * VALUE_BYTES) as u64;
const TURNOVERS: usize = 20;
const ITEMS_PER_PIPELINE: usize = 50;

/// With `sync always`, the dead space does not depend on the speed of the disk.
fn start(options: &str) -> (ServerProcess, RawClient) {
    let line = format!("--pool file --sync always --enable-debug-command yes {options}");
    let server = ServerProcess::eagledb(&Vec::from_iter(line.split(' ')));
    let client = RawClient::connect(server.address());
    (server, client)
}

fn info(client: &mut RawClient, name: &str) -> u64 {
    let RespValue::Bulk(text) = client.call(&["INFO"]) else { panic!("INFO is text") };
    let text = String::from_utf8(text).expect("text");
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
    value.and_then(|value| value.parse().ok()).expect("a number")
}

fn pool_bytes(server: &ServerProcess) -> u64 {
    let files = fs::read_dir(server.dir()).expect("the data folder").flatten();
    let pools = files.filter(|file| file.path().extension().is_some_and(|it| it == "pool"));
    pools.map(|pool| pool.metadata().expect("a pool").blocks() * 512).sum()
}

fn churn(seed: u64) {
    let ((add, replace), shards) = (LOADS[seed as usize % LOADS.len()], 1 + seed % 2);
    let (mut rng, case) = (fastrand::Rng::with_seed(seed), format!("EAGLE_SEED={seed}, {replace}"));
    let primary = start(&format!("--shards {shards} --maxmemory 16mb"));
    let mut replica = start(&format!("--shards {shards} --maxmemory 16mb"));
    replica.1.run_pipeline([format!("REPLICAOF 127.0.0.1 {}", primary.0.port())]);
    let mut nodes = [primary, start("--shards 1 --tiering yes --maxmemory 4mb"), replica];
    let write = |nodes: &mut [(ServerProcess, RawClient)], lines: Vec<String>| {
        nodes[..2].iter_mut().for_each(|(_, client)| client.run_pipeline(&lines));
        wait_until("the replica", || {
            nodes[0].1.call(&["WAIT", "1", "1000"]) == RespValue::Integer(1)
        });
    };
    write(&mut nodes, (0..ITEMS).flat_map(|item| commands(add, item, 0)).collect());
    let maxmemory = info(&mut nodes[0].1, "used_memory") * 100 / 99;
    for at in [0, 2] {
        nodes[at].1.run_pipeline([format!("CONFIG SET maxmemory {maxmemory}")]);
    }
    let (mut generations, mut peak_logs) = ([0; ITEMS], [3 * DATA_BYTES; 3]);
    for turnover in 0..TURNOVERS {
        for _ in 0..ITEMS / ITEMS_PER_PIPELINE {
            let lines = (0..ITEMS_PER_PIPELINE).flat_map(|_| {
                let item = rng.usize(..ITEMS);
                generations[item] += 1;
                commands(replace, item, generations[item])
            });
            write(&mut nodes, lines.collect());
        }
        for (at, (server, client)) in nodes.iter_mut().enumerate() {
            let log = info(client, "log_live_bytes") + info(client, "log_dead_bytes");
            peak_logs[at] = peak_logs[at].max(log);
            // A pool may keep as many free extents in memory as it uses. Beyond those, it keeps up
            // to three growth steps of 4 MiB.
            let (disk, disk_max) = (pool_bytes(server), 2 * peak_logs[at] + shards * (12 << 20));
            assert!(
                log < 5 * DATA_BYTES && (DATA_BYTES..disk_max).contains(&disk),
                "{case}: node {at} has {log} bytes, and {disk} on disk, in turnover {turnover}"
            );
        }
    }
    let digests = [0, 2].map(|at| nodes[at].1.call(&["DEBUG", "DIGEST"]));
    assert_eq!(digests[0], digests[1], "{case}");
    let counts = nodes.each_mut().map(|(_, client)| client.call(&["DBSIZE"]));
    assert_eq!(counts[0], counts[1], "{case}");
    assert!(info(&mut nodes[1].1, "used_memory") < 2 * DATA_BYTES, "{case}");
}

#[test]
#[ignore = "slow"]
fn a_replica_and_a_tiered_server_level_off() {
    // Each seed has another load. The long run has all data types.
    first_seeds(3, 0..18).for_each(churn);
}
