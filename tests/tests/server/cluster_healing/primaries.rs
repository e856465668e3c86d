//! A primary that sends heartbeats but cannot serve is replaced. One that is only slow is not.

use std::{
    fs, io,
    net::SocketAddr,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use eagle_node::{
    cluster::{HealthMonitor, ServiceHealth},
    shared::heartbeat::{CoreHeartbeats, ServiceFault},
};
use eagle_resp::RespValue;
use eagle_tests::{
    cluster::{LONG_TIMEOUT_MS, TestCluster, text},
    hosts::VirtualHosts,
    raw_client::{RawClient, encode},
};
use nix::{
    sys::{ptrace, wait},
    unistd::Pid,
};

use super::{
    expect_ok, find_primary, has_in_sync, logs, request, request_when_ready, start_group,
    wait_until,
};

/// The `cluster-node-timeout` during a fault.
const TIMEOUT_MS: u64 = 2_000;
/// The shortest one. A primary that alone has it loses its lease and reports faults, but the other
/// nodes do not replace it when it stalls.
const TIMEOUT_MS_MIN: u64 = 1_000;

/// Lets the nodes detect faults. No replica takes over before [`await_successor`], so a stall
/// cannot replace the primary for another reason.
fn lower_timeout(cluster: &TestCluster) {
    (1..3).for_each(|node| expect_ok(cluster, node, "CONFIG SET cluster-replica-no-failover yes"));
    cluster.set_node_timeout(TIMEOUT_MS);
}

/// Waits until the first node has logged its fault and a replica has replaced it. Prevents further
/// failovers.
fn await_successor(cluster: &TestCluster, reason: &str) -> usize {
    assert!(cluster.nodes[0].process.wait_for_log(&format!("This primary cannot serve: {reason}")));
    (1..3).for_each(|node| expect_ok(cluster, node, "CONFIG SET cluster-replica-no-failover no"));
    find_primary(cluster, &[1, 2]);
    cluster.nodes[1..].iter().for_each(|node| node.set_node_timeout(LONG_TIMEOUT_MS));
    find_primary(cluster, &[1, 2])
}

/// Increments `key` until a request fails or times out after the fault. Returns the last
/// acknowledged value.
fn increment(node: SocketAddr, has_fault: &AtomicBool) -> i64 {
    let mut conn = RawClient::connect(node);
    conn.stream().set_read_timeout(Some(Duration::from_secs(3))).expect("a timeout");
    let mut acknowledged = 0;
    while conn.write(&encode(&[b"INCR", b"key"])).is_ok() {
        let is_healthy = || !has_fault.load(Ordering::Acquire);
        let is_stalled =
            |error: &io::Error| error.kind() == io::ErrorKind::WouldBlock && is_healthy();
        let mut reply = conn.reply();
        while reply.as_ref().is_err_and(is_stalled) {
            reply = conn.reply();
        }
        match reply {
            Ok(RespValue::Integer(value)) => acknowledged = value,
            // A stall has let the lease lapse.
            Ok(_) if is_healthy() => {}
            _ => break,
        }
        thread::sleep(Duration::from_millis(5));
    }
    acknowledged
}

/// Injects a fault into the first node while a client writes. A replica must take over with all
/// acknowledged writes. The old primary must not return its stale value, even after `heal`.
fn expect_failover<T>(
    cluster: &TestCluster,
    reason: &str,
    inject: impl FnOnce() -> T,
    heal: impl FnOnce(T),
) {
    let mut reader = cluster.connect(0);
    assert_eq!(text(&reader.call_when_ready(&["SET", "key", "0"])), "OK");
    let address = cluster.nodes[0].process.address();
    let has_fault = Arc::new(AtomicBool::new(false));
    let writer = thread::spawn({
        let has_fault = Arc::clone(&has_fault);
        move || increment(address, &has_fault)
    });
    wait_until(cluster, "it writes", || request_when_ready(cluster, 0, "GET key").len() > 1);
    lower_timeout(cluster);
    has_fault.store(true, Ordering::Release);
    let fault = inject();
    let new = await_successor(cluster, reason);
    let acknowledged = writer.join().expect("it ends");
    let found: i64 = request_when_ready(cluster, new, "GET key").parse().expect("a number");
    assert!((acknowledged..=acknowledged + 1).contains(&found), "{found} after {acknowledged}");
    expect_ok(cluster, new, "SET key new");
    let is_open = reader.write(&encode(&[b"GET", b"key"])).is_ok();
    heal(fault);
    if is_open && let Ok(reply) = reader.reply() {
        assert!(matches!(reply, RespValue::Error(_)), "a stale read: {reply:?}");
    }
}

/// Checks that the old primary replicates the new one, and that there was only one election.
fn expect_rejoin(cluster: &TestCluster) {
    let new = find_primary(cluster, &[1, 2]);
    wait_until(cluster, "the old primary is in sync", || has_in_sync(cluster, new, 2));
    assert_eq!(logs(cluster).matches("becomes the primary").count(), 1, "{}", logs(cluster));
}

pub(crate) fn named_thread(pid: u32, name: &str) -> Pid {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).expect("a process").flatten();
    let mut named = tasks.filter(|task| {
        fs::read_to_string(task.path().join("comm")).is_ok_and(|comm| comm.trim() == name)
    });
    let task = named.next().expect("a thread has that name").file_name();
    Pid::from_raw(task.to_string_lossy().parse().expect("a number"))
}

#[test]
#[ignore = "long: needs the right to attach with ptrace"]
fn a_primary_whose_core_hangs_is_replaced() {
    // The core's thread is stopped with ptrace. That core reads the replicas' acknowledgements, so
    // they appear silent, but they must stay in sync.
    let cluster = start_group(2, &["--shards", "1"]);
    let core = named_thread(cluster.nodes[0].process.pid(), "core-0");
    ptrace::seize(core, ptrace::Options::empty()).expect("the right to use ptrace");
    let stop = || {
        ptrace::interrupt(core).expect("a seized thread can be stopped");
        wait::waitpid(core, Some(wait::WaitPidFlag::__WALL)).expect("it stops");
    };
    expect_failover(&cluster, "a shard hangs", stop, |()| {
        ptrace::detach(core, None).expect("it resumes");
    });
    expect_rejoin(&cluster);
}

#[test]
fn a_primary_whose_disk_fails_or_hangs_is_replaced() {
    // Syncs report an I/O error, or never complete.
    for (fault, reason) in [("FAIL-SYNC 5", "has failed"), ("DELAY-SYNC 600000", "does not answer")]
    {
        let cluster = start_group(2, &["--pool", "file", "--shards", "2", "--sync", "always"]);
        let inject = || expect_ok(&cluster, 0, &format!("DEBUG STORAGE {fault}"));
        expect_failover(&cluster, &format!("its disk {reason}"), inject, |()| ());
    }
}

#[test]
fn a_primary_whose_disk_is_full_is_replaced() {
    // The new primary has every acknowledged key, and accepts more.
    let cluster = start_group(2, &["--shards", "1"]);
    expect_ok(&cluster, 0, "DEBUG STORAGE ENOSPC-GROWTH");
    let (mut conn, value) = (cluster.connect(0), vec![b'v'; 100_000]);
    let mut set =
        |key: usize| text(&conn.command(&[b"SET", key.to_string().as_bytes(), &value])) == "OK";
    let acknowledged = (0..5_000).position(|key| !set(key)).expect("the pool gets full");
    lower_timeout(&cluster);
    let mut conn = cluster.connect(await_successor(&cluster, "its disk is full"));
    for key in 0..acknowledged {
        assert_eq!(
            conn.call_when_ready(&["STRLEN", &key.to_string()]),
            RespValue::Integer(100_000),
            "{key}"
        );
    }
    assert_eq!(text(&conn.call_when_ready(&["SET", "more", &"v".repeat(value.len())])), "OK");
}

#[test]
#[ignore = "long: needs network namespaces and nftables"]
fn a_primary_whose_cluster_port_is_blocked_is_replaced() {
    // A firewall in the test's own network namespace drops incoming bus traffic. Heartbeats are
    // still sent.
    let nft =
        |rules: &str| Command::new("nft").arg(rules).output().map(|output| output.status.success());
    let hosts = VirtualHosts::new(1);
    assert!(hosts.run_on(0, || nft("add table inet test").expect("nft is installed")));
    hosts.run_on(0, || {
        let cluster = start_group(2, &["--shards", "1"]);
        let port = cluster.nodes[0].bus_port;
        let chain = format!("type filter hook input priority 0; tcp dport {port} drop;");
        let block = || nft(&format!("table inet test {{ chain blocked {{ {chain} }}; }}"));
        expect_failover(&cluster, "the leader of the cluster does not answer", block, |blocked| {
            assert!(blocked.expect("nft runs") && nft("delete table inet test").expect("nft runs"));
        });
        expect_rejoin(&cluster);
    });
}

#[test]
fn a_long_script_does_not_count_as_a_hung_core() {
    // Neither before it is busy nor afterwards. It never ends, so such a report would stay, unlike
    // one that a stall has caused.
    const SCRIPT: &[u8] = b"redis.log(redis.LOG_WARNING, 'the script runs') while true do end";
    for busy_ms in ["3600000", "1"] {
        let cluster = start_group(1, &["--shards", "1", "--busy-reply-threshold", busy_ms]);
        let (primary, mut conn) = (&cluster.nodes[0], cluster.connect(0));
        expect_ok(&cluster, 1, "CONFIG SET cluster-replica-no-failover yes");
        primary.set_node_timeout(TIMEOUT_MS_MIN);
        conn.send(&[b"EVAL", SCRIPT, b"0"]);
        assert!(primary.process.wait_for_log("the script runs"));
        thread::sleep(Duration::from_millis(2 * TIMEOUT_MS_MIN));
        wait_until(&cluster, "it is healthy", || {
            let log = primary.process.log();
            log.matches("cannot serve").count() == log.matches("can serve again").count()
        });
        assert!(conn.has_no_input(), "the script has ended");
    }
}

/// Lets the only core of a node hang for some seconds at a time, until the node logs `message`.
fn hang_until_logged(cluster: &TestCluster, node: usize, message: &str) {
    cluster.nodes[node].set_node_timeout(TIMEOUT_MS_MIN);
    wait_until(cluster, message, || {
        expect_ok(cluster, node, "DEBUG SLEEP 3");
        cluster.nodes[node].process.log().contains(message)
    });
}

#[test]
fn a_short_stall_and_a_hung_replica_cause_no_failover() {
    // The primary's stall is longer than a replica may be silent, and shorter than the timeout.
    let cluster = start_group(2, &["--shards", "1"]);
    expect_ok(&cluster, 0, "SET key value");
    expect_ok(&cluster, 0, "DEBUG SLEEP 2.5");
    hang_until_logged(&cluster, 1, "This replica could not serve");
    assert_eq!(request_when_ready(&cluster, 0, "GET key"), "value");
    assert!(!logs(&cluster).contains("becomes the primary"), "{}", logs(&cluster));
}

#[test]
fn a_fault_of_the_whole_group_causes_no_failover() {
    // The cores of both nodes hang for three timeouts. The replica would do no better. The primary
    // has founded the cluster, so it is the Raft leader, whose timeout decides.
    let cluster = start_group(1, &["--shards", "1"]);
    let mut replica = cluster.connect(1);
    replica.send(&[b"DEBUG", b"SLEEP", b"600"]);
    hang_until_logged(&cluster, 0, "This primary cannot serve");
    find_primary(&cluster, &[0]);
    assert!(!logs(&cluster).contains("becomes the primary"), "{}", logs(&cluster));
}

#[test]
fn a_replaced_primary_is_held_down_for_longer_each_time() {
    // This keeps a fault that follows the primary role from causing repeated failovers. A fault
    // shorter than the timeout, or a limit that all nodes share, never fails a node.
    const TIMEOUT: u64 = 20;
    let (mut monitor, heartbeat) = (HealthMonitor::default(), CoreHeartbeats::default());
    let mut run = |ticks: u64, fault: Option<ServiceFault>, is_primary: bool| {
        for _ in 0..ticks {
            monitor.tick(&heartbeat, fault, is_primary, TIMEOUT);
        }
        monitor.health()
    };
    assert_eq!(run(TIMEOUT, Some(ServiceFault::CoreHung), true), ServiceHealth::Degraded);
    assert_eq!(run(1, None, true), ServiceHealth::Healthy);
    assert_eq!(run(10 * TIMEOUT, Some(ServiceFault::PoolLimit), true), ServiceHealth::Degraded);
    for timeouts in [2, 4, 8] {
        assert_eq!(run(TIMEOUT + 1, Some(ServiceFault::DiskFull), true), ServiceHealth::Failing);
        assert_eq!(run(10 * TIMEOUT, Some(ServiceFault::DiskFull), false), ServiceHealth::Failing);
        assert_eq!(run(timeouts * TIMEOUT - 1, None, false), ServiceHealth::Degraded);
        assert_eq!(run(1, None, false), ServiceHealth::Healthy);
    }
}

#[test]
fn a_replica_with_no_failover_takes_over_only_by_command() {
    // It takes over neither after a graceful shutdown nor after a kill, until `CONFIG SET` allows
    // it.
    let mut cluster = start_group(1, &["--shards", "1"]);
    expect_ok(&cluster, 0, "SET key 1");
    expect_ok(&cluster, 1, "CONFIG SET cluster-replica-no-failover yes");
    let is_flagged = |node| request(&cluster, node, "CLUSTER NODES").contains("slave,nofailover");
    wait_until(&cluster, "all nodes know", || (0..3).all(is_flagged));
    cluster.nodes[0].restart("TERM");
    assert_eq!(find_primary(&cluster, &[0, 1]), 0);
    wait_until(&cluster, "it is in sync again", || has_in_sync(&cluster, 0, 1));

    expect_ok(&cluster, 0, "CONFIG SET cluster-slave-no-failover yes");
    cluster.fail_over(1);
    assert_eq!(cluster.await_primary(1), 1);
    cluster.await_agreement();
    let is_flagged = || request(&cluster, 2, "CLUSTER NODES").contains("slave,nofailover");
    wait_until(&cluster, "the third node knows", is_flagged);
    cluster.set_node_timeout(TIMEOUT_MS_MIN);
    cluster.await_primary(1);
    cluster.nodes[1].process.signal("KILL");
    // Long enough to elect a new leader and for its timeout to pass.
    thread::sleep(Duration::from_secs(5));
    assert_eq!(cluster.info_field(0, "role"), "slave");
    expect_ok(&cluster, 0, "CONFIG SET cluster-replica-no-failover no");
    find_primary(&cluster, &[0]);
    assert_eq!(request_when_ready(&cluster, 0, "GET key"), "1");
}

#[test]
fn a_lease_that_lapses_leaves_no_script_half_done() {
    // The other nodes stop while the script runs. It has not declared its keys, so each call
    // checks their slot.
    const SCRIPT: &str = "redis.call('set', '{key}begun', 1) \
        local due = os.clock() + 3 \
        while os.clock() < due do redis.call('exists', '{key}begun') end \
        redis.call('set', '{key}done', 1)";
    let cluster = start_group(2, &[]);
    cluster.nodes[0].set_node_timeout(TIMEOUT_MS_MIN);
    let mut conn = cluster.connect(find_primary(&cluster, &[0, 1, 2]));
    conn.send(&[b"EVAL", SCRIPT.as_bytes(), b"0"]);
    thread::sleep(Duration::from_millis(300));
    cluster.nodes[1..].iter().for_each(|node| node.process.signal("STOP"));
    for _ in 0..30 {
        // A request makes the node check its lease.
        request(&cluster, 0, "PING");
        thread::sleep(Duration::from_millis(100));
    }
    cluster.nodes[1..].iter().for_each(|node| node.process.signal("CONT"));
    wait_until(&cluster, "all of the script is there, or nothing", || {
        let count = |node| cluster.connect(node).call(&["EXISTS", "{key}begun", "{key}done"]);
        (0..3).any(|node| matches!(count(node), RespValue::Integer(0 | 2)))
    });
}
