//! Tests that Redis 8.8 gets all that EagleDB keeps of a stream, by each way of copying it.

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text,
    oracles,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::wait_until,
};

fn call(server: &ServerProcess, line: &str) -> RespValue {
    RawClient::connect(server.address()).call(&Vec::from_iter(line.split(' ')))
}

/// A server with a stream that has idempotent IDs, a released entry and an inactive consumer.
fn start_source() -> ServerProcess {
    let server = ServerProcess::eagledb(&["--shards", "2", "--stream-idmp-duration", "3600"]);
    let first = text(&call(&server, "XADD jobs IDMP shop first * n 1"));
    for line in [
        "XADD jobs IDMPAUTO bank * n 2",
        "XGROUP CREATE jobs workers 0",
        "XGROUP CREATECONSUMER jobs workers idle",
        "XREADGROUP GROUP workers busy STREAMS jobs >",
        &format!("XNACK jobs workers FAIL IDS 1 {first}"),
    ] {
        assert!(!matches!(call(&server, line), RespValue::Error(_)), "{line}");
    }
    server
}

/// What a server tells of the stream, after both entries were sent again.
fn describe(server: &ServerProcess) -> Vec<RespValue> {
    call(server, "XADD jobs IDMP shop first * n 1");
    call(server, "XADD jobs IDMPAUTO bank * n 2");
    let RespValue::Array(mut info) = call(server, "XINFO STREAM jobs FULL") else { panic!() };
    // The entries and the groups come last.
    info.split_off(info.len() - 4)
}

#[test]
#[ignore = "needs Redis"]
fn each_copy_of_a_stream_is_complete_in_redis_8_8() {
    // A replica and the target of MIGRATE are asked for their versions.
    let source = start_source();
    let expected = describe(&source);
    let redis = ServerProcess::redis8();
    call(&redis, &format!("REPLICAOF 127.0.0.1 {}", source.port()));
    wait_until("the link", || text(&call(&redis, "INFO")).contains("master_link_status:up"));
    call(&redis, "REPLICAOF NO ONE");
    assert_eq!(describe(&redis), expected, "a full sync");

    call(&redis, "FLUSHALL");
    call(&source, &format!("MIGRATE 127.0.0.1 {} jobs 0 60000 COPY", redis.port()));
    assert_eq!(describe(&redis), expected, "MIGRATE");

    call(&source, "CONFIG SET rdb-target redis-8.8");
    let RespValue::Bulk(payload) = call(&source, "DUMP jobs") else { panic!("no payload") };
    for target in [&redis, &source] {
        let restore = [&b"RESTORE"[..], b"jobs", b"0", &payload, b"REPLACE"];
        assert_eq!(text(&RawClient::connect(target.address()).command(&restore)), "OK");
        assert_eq!(describe(target), expected, "DUMP");
    }

    wait_until("it saves", || text(&call(&source, "SAVE")) == "OK");
    let snapshots = source.dir().join("snapshots");
    let options = ["--save", "", "--dir", snapshots.to_str().expect("text")];
    assert_eq!(describe(&ServerProcess::start(&oracles::redis8(), &options)), expected, "SAVE");
}

#[test]
#[ignore = "needs Redis"]
fn a_snapshot_in_the_folder_of_redis_8_8_still_loads_into_redis_7() {
    // Only a named target gets the newest encoding.
    let mut redis = ServerProcess::redis8();
    call(&redis, "XGROUP CREATE jobs workers 0 MKSTREAM");
    call(&redis, "XGROUP CREATECONSUMER jobs workers idle");
    assert_eq!(text(&call(&redis, "SAVE")), "OK");
    redis.signal("KILL");
    redis.wait(eagle_tests::wait::TIMEOUT).expect("it ends");
    let server = ServerProcess::start_in(&eagledb_path(), &redis.dir_handle(), &["--shards", "2"]);
    assert_eq!(text(&call(&server, "SAVE")), "OK");
    let snapshots = server.dir().join("snapshots");
    let options = ["--save", "", "--dir", snapshots.to_str().expect("text")];
    let old = ServerProcess::start(&oracles::redis7(), &options);
    assert_eq!(call(&old, "EXISTS jobs"), RespValue::Integer(1));
}
