//! Tests the background work of streams.

use std::time::Duration;

use eagle_resp::RespValue;
use eagle_tests::{
    clock::TestClock,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::wait_until,
};

/// The numbers of producers and of their IDs.
fn tracked(client: &mut RawClient) -> [RespValue; 2] {
    let RespValue::Array(info) = client.call(&["XINFO", "STREAM", "events"]) else { panic!() };
    ["pids-tracked", "iids-tracked"].map(|name| {
        let pair = info.chunks(2).find(|pair| pair[0] == RespValue::Bulk(name.into()));
        pair.expect("it has that field")[1].clone()
    })
}

#[test]
fn an_idle_stream_drops_its_expired_idempotent_ids() {
    // It does so after a restart too, and keeps those that have not expired.
    let clock = TestClock::new();
    for restarts in [false, true] {
        let mut server = ServerProcess::eagledb_with(&clock.variables(), &["--shards", "2"]);
        let mut client = RawClient::connect(server.address());
        for nth in 0..500 {
            let (producer, id) = ((nth % 10).to_string(), nth.to_string());
            client.call(&["XADD", "events", "IDMP", &producer, &id, "*", "n", "1"]);
        }
        clock.advance(Duration::from_secs(60));
        client.call(&["XADD", "events", "IDMP", "late", "1", "*", "n", "1"]);
        if restarts {
            let folder = server.dir_handle();
            drop(server);
            let (variables, options) = (clock.variables(), ["--shards", "2"]);
            let port = eagle_tests::ports::free_port();
            let started =
                ServerProcess::start_at(&eagledb_path(), &folder, port, &variables, &options);
            server = started.expect("it starts");
        }
        let mut client = RawClient::connect(server.address());
        assert_eq!(tracked(&mut client), [11, 501].map(RespValue::Integer));
        for left in [1, 0] {
            clock.advance(Duration::from_secs(60));
            wait_until("they expire", || tracked(&mut client) == [left; 2].map(RespValue::Integer));
        }
    }
}
