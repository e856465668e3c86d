//! How a running server gets over a failed write or sync of a pool.

use std::fs;

use eagle_tests::{
    failing_call::{CallFault, CallPlan},
    raw_client::RawClient,
    wait::wait_until,
};

use super::fixture::Trial;

const WRITE: &str = "MSET a 1 b 2 c 3 d 4";

#[test]
fn no_client_notices_one_failed_write() {
    // The next start is without the stage, so the pool itself must have the bytes.
    let trial = Trial::new(Some("write data/shard-00.pool"));
    let mut node = trial.filled_node(0, "--shards 1");
    node.call("WAITAOF 1 0 0").unwrap();
    wait_until("the last sync", || node.reports("persistence", "eagle_syncs_unrecorded:0"));
    trial.plan.armed(|| node.call(&format!("CLIENT DURABILITY always; {WRITE}"))).unwrap();
    assert!(trial.plan.has_fired());
    node.kill();
    fs::remove_file(node.path("data/shard-00.stage")).unwrap();
    node.restart();
    assert_eq!(node.call("MGET a b c d").unwrap(), "1 2 3 4");
}

#[test]
fn a_server_restarts_once_it_has_rewritten_its_own_pools() {
    // The backup is failing meanwhile. The repair waits for the disk, then for a pool that was
    // moved, and then its own write fails once.
    let trial = Trial::new(Some("write data/shard-01.pool"));
    let mut node = trial.node(0, "");
    node.options = format!("--backup-url {}", node.path("store").display());
    node.restart();
    let await_backup = |state| {
        wait_until(state, || node.reports("persistence", &format!("eagle_backup_state:{state}")));
    };
    let await_log = |text| wait_until(text, || node.log().contains(text));
    await_backup("ok");
    node.call(WRITE).unwrap();
    node.call("DEBUG STORAGE FAIL-SYNC 5 1").unwrap();
    node.call(&format!("CLIENT DURABILITY always; {WRITE}")).unwrap_err();
    await_backup("failing");
    await_log("not usable: Input/output error");
    let (pool, moved) = (node.path("data/shard-00.pool"), node.path("moved"));
    fs::rename(&pool, &moved).unwrap();
    node.call("DEBUG STORAGE OFF").unwrap();
    await_log("is another file, or is gone");
    trial.plan.armed(|| {
        fs::rename(&moved, &pool).unwrap();
        await_log("not usable: cannot write");
    });
    await_backup("ok");
    node.await_recovery();
    assert_eq!(node.call("MGET a b c d").unwrap(), "1 2 3 4");
}

#[test]
fn the_other_pools_are_synced_before_a_restart() {
    // Their write-back may have failed too, and the start would exit on that error.
    let trial = Trial::new(Some("sync data/shard-00.pool"));
    let node = trial.filled_node(0, "--sync no");
    node.call("DEBUG STORAGE FAIL-WRITE 5 1").unwrap();
    trial.plan.armed(|| {
        drop(node.call(WRITE));
        wait_until("a sync of the other pool", || trial.plan.has_fired());
    });
}

#[test]
fn a_failed_probe_does_not_decide_the_medium_of_a_pool() {
    // The pool might be on persistent memory, where every reply promises durability.
    let trial = Trial::new(Some("map data/shard-00.pool"));
    let mut node = trial.filled_node(0, "--shards 1 --pool auto");
    node.stop();
    assert!(!trial.plan.armed(|| node.try_restart()));
    assert!(node.log().contains("cannot probe"), "{}", node.log());
    node.restart();
    assert_eq!(node.call("HGET node0:7 n").unwrap(), "7");
}

#[test]
fn a_flush_does_not_wait_for_a_failed_shard() {
    // The healthy shard's part follows a transaction that the other shard will never sync.
    let trial = Trial::new(None);
    let node = trial.filled_node(0, "--sync no");
    node.call(&format!("{WRITE}; DEBUG STORAGE FAIL-SYNC 5 1")).unwrap();
    node.call("FLUSHALL").unwrap_err();
    assert!(node.call(WRITE).unwrap_err().contains("MISCONF"));
}

#[test]
fn a_member_restarts_after_a_failed_sync_of_its_cluster_state() {
    // It then accepts changes again.
    let trial = Trial::new(Some("sync data/nodes.conf"));
    let bus = trial.port + 1;
    let mut node = trial.node(0, &format!("--shards 1 --cluster-enabled yes --cluster-port {bus}"));
    node.restart();
    node.call("CLUSTER ADDSLOTS 0").unwrap();
    trial.plan.armed(|| node.call("CLUSTER ADDSLOTS 1")).unwrap_err();
    wait_until("the restart", || node.log().contains("The server restarts itself"));
    wait_until("a change", || node.call("CLUSTER ADDSLOTS 2").is_ok());
}

#[test]
fn snapshots_and_stops_end_after_a_failed_sync() {
    // A snapshot fails, unless the pools are gone too.
    for is_deleted in [false, true] {
        let trial = Trial::new(None);
        let mut node = trial.filled_node(0, "--shards 1 --save 900 1");
        node.call("DEBUG STORAGE FAIL-SYNC 5").unwrap();
        node.call(&format!("CLIENT DURABILITY always; {WRITE}")).unwrap_err();
        node.call("SAVE").unwrap_err();
        if is_deleted {
            fs::remove_file(node.path("data/shard-00.pool")).unwrap();
        }
        node.signal("TERM");
        assert_eq!(node.await_exit().code(), Some(1));
        node.restart();
        assert_eq!(node.call("HGET node0:7 n").unwrap(), "7");
    }
}

#[test]
fn a_resharding_completes_an_interrupted_flush() {
    // The server dies between the commit and the write of the definitions.
    let fault = CallFault { call: "open data/eagle.search".to_owned(), nth: 1, kills: true };
    let trial = Trial { plan: CallPlan::new(Some(&fault)), ..Trial::new(None) };
    let mut node = trial.filled_node(0, "");
    let flush = "MULTI; FLUSHALL; FT.CREATE new SCHEMA n NUMERIC; HSET key n 7; EXEC";
    trial.plan.armed(|| node.call(flush)).unwrap_err();
    "--shards 3".clone_into(&mut node.options);
    node.restart();
    assert_eq!(node.call("HGET key n; FT._LIST").unwrap(), "7 new");
}

#[test]
fn a_restart_opens_the_same_pools_after_a_change_of_the_configuration_file() {
    // Each of the new lines would make it start empty.
    let trial = Trial::new(None);
    let mut node = trial.node(0, "");
    let (file, dir) = (node.path("eagle.conf"), node.path("data"));
    let options = "--bind 127.0.0.1 --admin-port 0 --shards 1 --enable-debug-command yes";
    fs::create_dir(dir.join("pools")).unwrap();
    fs::write(&file, format!("dir {}\npool file\npool-dirs pools\n", dir.display())).unwrap();
    node.spawn(&format!("{} {options} --port {} --snapshot-dir", file.display(), node.port));
    wait_until("the start", || node.call("CLIENT DURABILITY always; SET key friday").is_ok());
    fs::write(&file, format!("dir {}\npool none\n", node.path("").display())).unwrap();
    node.call("DEBUG STORAGE FAIL-SYNC 5").unwrap();
    node.call(&format!("CLIENT DURABILITY always; {WRITE}")).unwrap_err();
    node.call("DEBUG STORAGE OFF").unwrap();
    wait_until("the restart", || node.log().matches("DB loaded from disk").count() == 2);
    node.await_recovery();
    assert_eq!(node.call("GET key").unwrap(), "friday");
}

#[test]
fn the_cluster_state_is_reopened_in_its_first_folder() {
    // A failed write closes the file.
    let trial = Trial::new(Some("write data/nodes.conf"));
    let options = "--shards 1 --enable-protected-configs yes --cluster-enabled yes";
    let mut node = trial.node(0, &format!("{options} --cluster-port {}", trial.port + 1));
    node.restart();
    node.call(&format!("CLUSTER ADDSLOTS 0; CONFIG SET dir {}", node.path("").display())).unwrap();
    trial.plan.armed(|| drop(node.call("CLUSTER ADDSLOTS 1")));
    wait_until("a change", || node.call("CLUSTER ADDSLOTS 2").is_ok());
    assert!(trial.plan.has_fired() && fs::metadata(node.path("nodes.conf")).is_err());
}

#[test]
fn a_forced_shutdown_saves_the_data_of_a_failed_and_deleted_pool() {
    // FORCE ignores a failure of the snapshot, but does not skip it.
    let trial = Trial::new(None);
    let mut node = trial.filled_node(0, "--shards 1");
    node.call("DEBUG STORAGE FAIL-SYNC 5").unwrap();
    node.call(&format!("CLIENT DURABILITY always; {WRITE}")).unwrap_err();
    fs::remove_file(node.path("data/shard-00.pool")).unwrap();
    wait_until("the warning", || node.log().contains("was deleted, moved or replaced"));
    node.call("SHUTDOWN FORCE").unwrap_err();
    assert_eq!(node.await_exit().code(), Some(1));
    node.restart();
    assert_eq!(node.call("HGET node0:7 n").unwrap(), "7");
}

#[test]
fn a_shutdown_right_after_a_deletion_keeps_the_writes_during_its_snapshot() {
    // The snapshot for the save points usually begins before the deletion is noticed.
    let trial = Trial::new(None);
    let mut node = trial.filled_node(0, "--shards 1 --save 900 1");
    let mut client = RawClient::connect(([127, 0, 0, 1], node.port).into());
    let mut acknowledged = node.call("INCR count").unwrap();
    fs::remove_file(node.path("data/shard-00.pool")).unwrap();
    client.write(b"SHUTDOWN\r\n").unwrap();
    while let Ok(count) = node.call("INCR count") {
        acknowledged = count;
    }
    assert!(node.await_exit().success());
    node.restart();
    assert_eq!(node.call("INCRBY count 0").unwrap(), acknowledged);
}
