//! Starts with little address space.

use std::time::Duration;

use eagle_resp::RespValue;
use eagle_tests::{process::ServerProcess, raw_client::RawClient};

use super::RestrictedServer;

fn ok() -> RespValue {
    RespValue::Simple("OK".into())
}

#[test]
fn pools_fit_into_a_limited_address_space() {
    // 39-bit addresses leave about 340 GiB in one piece. The data survives a restart with another
    // number of shards, and the tools read it under the same limit.
    for (limit_mib, shards) in [(340 << 10, "2"), (4096, "8"), (1024, "1")] {
        let restricted = RestrictedServer::new(&format!("ulimit -v {}", limit_mib << 10));
        let mut server = ServerProcess::start(&restricted.path(), &["--shards", shards]);
        assert!(server.wait_for_log("pool-size-max has been reduced"), "{}", server.log());
        let mut client = RawClient::connect(server.address());
        let value = "v".repeat(100_000);
        for key in 0..100 {
            assert_eq!(client.call(&["SET", &format!("k{key}"), &value]), ok());
        }
        let script = "return #redis.call('GET', KEYS[1])";
        assert_eq!(client.call(&["EVAL", script, "1", "k7"]), RespValue::Integer(100_000));
        assert_eq!(client.call(&["SAVE"]), ok());
        server.signal("TERM");
        assert!(server.wait(Duration::from_secs(60)).expect("it exits").success());

        let dir = server.dir().to_str().expect("text");
        let (report, code) = restricted.run(&["check", "--dir", dir]);
        assert_eq!(code, Some(0), "{report}");
        let (report, _) = restricted.run(&["doctor", "--dir", dir, "--port", "0"]);
        assert!(report.contains("advice   address space"), "{report}");

        let server =
            ServerProcess::start_in(&restricted.path(), &server.dir_handle(), &["--shards", "3"]);
        assert_eq!(RawClient::connect(server.address()).call(&["DBSIZE"]), RespValue::Integer(100));
    }
}

#[test]
fn writes_beyond_the_address_space_are_refused() {
    // The server keeps its data, and goes on serving.
    let restricted = RestrictedServer::new("ulimit -v 786432");
    let server = ServerProcess::start(&restricted.path(), &["--shards", "1", "--pool", "none"]);
    let (mut client, value) = (RawClient::connect(server.address()), "v".repeat(1 << 20));
    let stored =
        (0..768).take_while(|key| client.call(&["SET", &format!("k{key}"), &value]) == ok());
    let stored = stored.count();
    assert!((50..400).contains(&stored), "{stored} MiB were stored: {}", server.log());
    assert_eq!(client.call(&["DBSIZE"]), RespValue::Integer(stored as i64));
    assert_eq!(client.call(&["DEL", "k0"]), RespValue::Integer(1));
}
