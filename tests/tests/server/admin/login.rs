//! Tests logins on the admin port. `ports.rs` tests what is shown without one.

use std::net::SocketAddr;

use eagle_tests::{
    cluster::text,
    http,
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::wait_until,
};

use super::{field, get, info, node};

/// The status of `/keys`, and `access` in `/health`.
fn access(admin: SocketAddr, login: &str) -> (u16, String) {
    let get = |path| http::get_as(admin, path, login).expect("a response");
    let health = get("/health");
    assert_eq!(health.status, 200);
    let health: serde_json::Value = serde_json::from_str(&health.body).expect("JSON");
    (get("/keys").status, health["access"].as_str().expect("a name").to_owned())
}

#[test]
fn access_follows_each_change_of_the_users() {
    // Without a password, a proxy's credentials are ignored, and the default user's rules apply.
    let (node, admin) = node(&["--shards", "1", "--pool", "none"]);
    let mut conn = RawClient::connect(node.address());
    conn.run_pipeline(["ACL SETUSER root on >pw ~* +@all", "AUTH root pw"]);
    for (change, login, status, name) in [
        ("PING", "proxy:other", 200, "full"),
        ("ACL SETUSER default -@admin", "default:", 403, "no_admin"),
        ("PING", "root:pw", 200, "full"),
        ("ACL SETUSER default +@all off", "default:", 401, "wrong_password"),
        ("ACL SETUSER default on >secret", ":secret", 200, "full"),
        ("ACL SETUSER ida on >pw ~* +@read", "ida:pw", 403, "no_admin"),
        ("ACL SETUSER ida resetkeys ~app:* +@all", "ida:pw", 403, "no_keys"),
        ("ACL SETUSER ida allkeys", "ida:pw", 200, "full"),
        ("ACL SETUSER ida off", "ida:pw", 401, "wrong_password"),
        ("ACL SETUSER ida on resetpass >new", "ida:pw", 401, "wrong_password"),
        ("ACL DELUSER ida", "ida:new", 401, "wrong_password"),
    ] {
        conn.run_pipeline([change]);
        assert_eq!(access(admin, login), (status, name.to_owned()), "{change}");
    }
    let refusal = get(admin, "/keys");
    assert!(refusal.status == 401 && refusal.head.contains("authenticate: Basic"), "{refusal:?}");
    assert_eq!(["/ready", "/live", "/metrics"].map(|path| get(admin, path).status), [200; 3]);
}

#[test]
fn failed_logins_are_limited_and_logged_with_those_of_the_client_port() {
    // One guess at each port uses up the limit of two.
    let options = "--shards 2 --pool none --requirepass secret --auth-failures-per-minute 2";
    let (node, admin) = node(&options.split(' ').collect::<Vec<_>>());
    let mut conn = RawClient::connect(node.address());
    conn.run_pipeline(["AUTH secret"]);
    let status = |login| http::get_as(admin, "/keys", login).expect("a response").status;
    assert_eq!([status("default:guess"), status("default:secret")], [401, 200]);
    let log = acl_log(&mut conn);
    assert!(log.contains(&format!("laddr={admin}")) && log.contains("default"), "{log}");
    assert!(text(&conn.call(&["AUTH", "another"])).starts_with("WRONGPASS"));
    assert_eq!(status("default:secret"), 429);
    assert!(text(&conn.call(&["AUTH", "secret"])).contains("too many failed"));
    assert_eq!(field(&info(&mut conn), "acl_access_denied_auth"), "4");
    conn.run_pipeline(["ACL LOG RESET", "CONFIG RESETSTAT"]);
    assert_eq!(acl_log(&mut conn), "*0\r\n");
    assert_eq!(field(&info(&mut conn), "acl_access_denied_auth"), "0");
}

fn acl_log(conn: &mut RawClient) -> String {
    String::from_utf8(conn.call_raw(&[b"ACL", b"LOG"])).expect("text")
}

#[test]
fn a_provisional_user_sees_no_keys() {
    // The node never reaches its group, so its password may be an old one.
    let [port, bus, absent, absent_bus] = [(); 4].map(|()| free_port());
    let options = format!(
        "--shards 1 --requirepass secret --failover-group main --admin-port {port} --cluster-port \
         {bus} --cluster-join 127.0.0.1:{absent}@{absent_bus}"
    );
    let _node = ServerProcess::spawn_at(
        &eagledb_path(),
        &tempfile::tempdir().expect("a directory").into(),
        free_port(),
        &[],
        &options.split(' ').collect::<Vec<_>>(),
    );
    let admin = SocketAddr::from(([127, 0, 0, 1], port));
    wait_until("it has started", || http::get(admin, "/started").is_ok_and(|it| it.status == 200));
    assert_eq!(access(admin, "default:secret"), (503, "provisional".to_owned()));
    assert_eq!(access(admin, "default:wrong"), (401, "wrong_password".to_owned()));
}
