//! The process stays within its physical budget.

use std::{
    fs,
    process::Command,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{cluster::text, process::ServerProcess, raw_client::RawClient, wait::wait_until};

use super::RestrictedServer;

/// Shows the server a cgroup of 256 MiB, which nothing enforces.
const SHOW_CGROUP: &str = r#"[ -n "$HIDDEN" ] || HIDDEN=1 exec unshare -rm "$0" "$@"
mount -t tmpfs none /sys/fs/cgroup && mkdir /sys/fs/cgroup/memory || exit 1
echo 268435456 | tee /sys/fs/cgroup/memory.max >/sys/fs/cgroup/memory/memory.limit_in_bytes"#;

fn call(server: &ServerProcess, line: &str) -> RespValue {
    RawClient::connect(server.address()).call_when_ready(&Vec::from_iter(line.split(' ')))
}

fn info(server: &ServerProcess, name: &str) -> String {
    let all = text(&call(server, "INFO"));
    all.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':')).unwrap_or("").to_owned()
}

/// Sets these keys to 4 KB.
fn write(server: &ServerProcess, keys: impl Iterator<Item = u32>) {
    let (mut client, value) = (RawClient::connect(server.address()), "v".repeat(4000));
    for batch in Vec::from_iter(keys.enumerate()).chunks(200) {
        client.run_pipeline(batch.iter().map(|(nth, key)| format!("SET {key} {nth}{value}")));
    }
}

fn assert_converges(primary: &ServerProcess, replica: &ServerProcess) {
    call(primary, "SET last 1");
    wait_until("the last write", || call(replica, "EXISTS last") == RespValue::Integer(1));
    assert_eq!(call(primary, "DEBUG DIGEST"), call(replica, "DEBUG DIGEST"));
    assert_eq!(info(primary, "sync_full"), "1");
}

fn anonymous_mib(pid: u32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB"));
    line.expect("a size").trim().parse::<u64>().expect("a number") >> 10
}

#[test]
fn the_stream_of_a_slow_replica_waits_on_the_disk() {
    // The replica is stopped during 40 MB of writes, and then reads them over the same link.
    let args = ["--shards", "2", "--maxmemory", "32mb", "--enable-debug-command", "yes"];
    let [primary, replica] = [(); 2].map(|()| ServerProcess::eagledb(&args));
    call(&primary, "CONFIG SET repl-timeout 3600");
    call(&replica, "CONFIG SET repl-timeout 3600");
    call(&replica, &format!("REPLICAOF 127.0.0.1 {}", primary.port()));
    wait_until("the link", || info(&replica, "master_link_status") == "up");
    replica.signal("STOP");
    write(&primary, (0..10_000).map(|nth| nth % 3000));
    let backlog = || info(&primary, "mem_replication_backlog").parse::<u64>().expect("a number");
    wait_until("a spill", || (5 << 20..7 << 20).contains(&backlog()));
    replica.signal("CONT");
    assert_converges(&primary, &replica);
    assert_eq!(info(&primary, "sync_partial_ok"), "0");
}

#[test]
#[ignore = "slow"]
fn a_cache_of_long_values_takes_little_more_than_maxmemory() {
    // The extents have 128 KiB. These values leave a third or half of each unused, both of a new
    // extent and of one that short values had filled.
    for (pool, len, short_keys) in [("auto", 1 << 20, 0), ("none", 44_000, 20_000)] {
        let args = "--shards 4 --maxmemory 60mb --maxmemory-policy allkeys-lru --pool";
        let server = ServerProcess::eagledb(&Vec::from_iter(args.split(' ').chain([pool])));
        let empty_mib = anonymous_mib(server.pid());
        write(&server, 0..short_keys);
        let (mut client, value) = (RawClient::connect(server.address()), "v".repeat(len));
        for key in 0..(150 << 20) / len {
            client.run_pipeline([format!("SET long:{key} {value}")]);
        }
        assert_ne!(info(&server, "evicted_keys"), "0");
        wait_until("the release of memory", || anonymous_mib(server.pid()) < empty_mib + 75);
    }
}

#[test]
#[ignore = "long: needs the right to attach with ptrace"]
fn a_full_sync_to_a_slow_disk_stays_within_the_budget() {
    // Each write to the replica's pools takes 2 s, for a while. Its replies wait for that.
    let args = "--shards 2 --maxmemory 96mb --io-backend epoll --enable-debug-command yes";
    let [primary, replica] =
        [(); 2].map(|()| ServerProcess::eagledb(&Vec::from_iter(args.split(' '))));
    // A snapshot cannot compress it.
    let mut rng = fastrand::Rng::with_seed(1);
    let value = String::from_iter((0..4000).map(|_| rng.alphanumeric()));
    for keys in Vec::from_iter(0..20_000).chunks(200) {
        let requests = keys.iter().map(|key| format!("SET {key} {value}"));
        RawClient::connect(primary.address()).run_pipeline(requests);
    }
    let mut strace = Command::new("strace")
        .args(["-f", "-qq", "-o", "/dev/null", "--trace=pwritev", "--inject=pwritev:delay_exit=2s"])
        .arg(format!("--attach={}", replica.pid()))
        .spawn()
        .expect("strace is installed");
    call(&primary, "CONFIG SET repl-diskless-sync-delay 0");
    call(&replica, &format!("REPLICAOF 127.0.0.1 {}", primary.port()));
    let (mut peak, started) = (0, Instant::now());
    while started.elapsed() < Duration::from_secs(20) {
        peak = anonymous_mib(replica.pid()).max(peak);
        thread::sleep(Duration::from_millis(5));
    }
    let has_ended = strace.try_wait().expect("a child").is_some();
    strace.kill().and_then(|()| strace.wait()).expect("it ends");
    assert!(!has_ended, "this test needs the right to use ptrace");
    assert_converges(&primary, &replica);
    let budget: u64 = info(&replica, "eagle_memory_budget").parse().expect("a number");
    assert!(peak < budget >> 20, "{peak} MiB exceed the budget of {}", budget >> 20);
}

#[test]
#[ignore = "long: needs a mount namespace, and writes gigabytes"]
fn no_role_exceeds_a_cgroup_with_maxmemory_at_four_fifths() {
    // Keys are overwritten during a backup, a full sync, and a snapshot of each server.
    // In the last case they do not fit, so the primary is a full cache.
    let program = RestrictedServer::new(SHOW_CGROUP);
    assert_eq!(program.run(&["--version"]).1, Some(0), "this test needs a mount namespace");
    let cases =
        [("1", 45_000, "noeviction"), ("4", 45_000, "noeviction"), ("4", 70_000, "allkeys-lru")];
    for (shards, keys, policy) in cases {
        let backup = tempfile::tempdir().expect("a folder");
        let url = format!("file://{}", backup.path().display());
        let args = ["--shards", shards, "--maxmemory", "204mb", "--enable-debug-command", "yes"];
        let [primary, replica] = [&["--backup-url", &url][..], &[]]
            .map(|more| ServerProcess::start(&program.path(), &[&args, more].concat()));
        let scenario = || {
            let mut rng = fastrand::Rng::with_seed(1);
            let mut overwrite = || write(&primary, (0..keys / 2).map(|_| rng.u32(..keys)));
            call(&primary, &format!("CONFIG SET maxmemory-policy {policy}"));
            write(&primary, 0..keys);
            call(&replica, &format!("REPLICAOF 127.0.0.1 {}", primary.port()));
            overwrite();
            wait_until("the link", || info(&replica, "master_link_status") == "up");
            for server in [&primary, &replica] {
                assert!(matches!(call(server, "BGSAVE"), RespValue::Simple(_)));
                overwrite();
                wait_until("the snapshot", || info(server, "rdb_bgsave_in_progress") == "0");
                assert_eq!(info(server, "rdb_last_bgsave_status"), "ok");
            }
            call(&primary, "CONFIG SET backup-snapshot-interval 1");
            overwrite();
            assert_converges(&primary, &replica);
        };
        let mut peaks = [0; 2];
        thread::scope(|scope| {
            let running = scope.spawn(scenario);
            while !running.is_finished() {
                for (peak, server) in peaks.iter_mut().zip([&primary, &replica]) {
                    *peak = anonymous_mib(server.pid()).max(*peak);
                }
                thread::sleep(Duration::from_millis(5));
            }
        });
        println!("{shards} shards, {policy}: {peaks:?} MiB");
        assert!(peaks.iter().all(|mib| *mib < 256), "{shards} shards, {policy}: {peaks:?} MiB");
    }
}

#[test]
#[ignore = "long: needs a mount namespace"]
fn a_deep_pipeline_is_refused_before_it_fills_a_cgroup() {
    // There is no `maxmemory`, and the writes share their commits on held cores.
    let program = RestrictedServer::new(&SHOW_CGROUP.replace("268435456", "100663296"));
    let server = ServerProcess::start(&program.path(), &["--shards", "4"]);
    let (mut client, value) = (RawClient::connect(server.address()), "v".repeat(1000));
    let is_refused = |round: u32| {
        let lines = (0..32).map(|key| format!("SET {round}:{key} {value}\r\n"));
        client.write(String::from_iter(lines).as_bytes()).expect("it reads");
        (0..32).filter(|_| matches!(client.reply(), Ok(RespValue::Error(_)))).count() > 0
    };
    assert!((0..4000).any(is_refused));
    assert!(anonymous_mib(server.pid()) < 96);
}
