//! Starts where the kernel's boot ID cannot be read, or changes without a reboot.

use eagle_resp::RespValue;
use eagle_tests::{
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
};

use super::RestrictedServer;

/// Runs the server in a mount namespace in which the file is empty.
const HIDE_BOOT_ID: &str = r#"[ -n "$HIDDEN" ] || HIDDEN=1 exec unshare -rm "$0" "$@"
mount --bind /dev/null /proc/sys/kernel/random/boot_id || exit 1"#;

#[test]
#[ignore = "long: needs a mount namespace"]
fn acknowledged_writes_survive_a_kill_without_a_boot_id() {
    // The staging file has them. The second start sees the real boot ID.
    let restricted = RestrictedServer::new(HIDE_BOOT_ID);
    assert_eq!(restricted.run(&["--version"]).1, Some(0), "this test needs a mount namespace");
    let server = ServerProcess::start(&restricted.path(), &["--shards", "2"]);
    let mut client = RawClient::connect(server.address());
    for count in 1..=200 {
        assert_eq!(client.call(&["INCR", "k"]), RespValue::Integer(count));
    }
    let dir = server.dir_handle();
    drop(server);
    let server = ServerProcess::start_in(&eagledb_path(), &dir, &[]);
    assert_eq!(RawClient::connect(server.address()).call(&["INCR", "k"]), RespValue::Integer(201));
}
