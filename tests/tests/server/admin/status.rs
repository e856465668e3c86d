//! Tests what the admin port shows about snapshots, disks, recent events and key prefixes.

use std::{fs, net::SocketAddr};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::{wait_for, wait_until},
};
use serde_json::{Value, json};

use super::{TIMEOUT, get, metric_value, metrics, node};

fn get_json(admin: SocketAddr, path: &str) -> Value {
    serde_json::from_str(&get(admin, path).body).expect("JSON")
}

/// The texts of the events of one kind, oldest first.
fn events(admin: SocketAddr, kind: &str) -> Vec<String> {
    let health = get_json(admin, "/health");
    let all = health["events"].as_array().expect("a list").iter().rev();
    let of_kind = all.filter(|event| event["kind"] == kind);
    of_kind.map(|event| event["text"].as_str().expect("a text").to_owned()).collect()
}

fn restart(mut server: ServerProcess, signal: &str, admin: SocketAddr) -> ServerProcess {
    server.signal(signal);
    server.wait(TIMEOUT).expect("it ends");
    let options = ["--admin-port", &admin.port().to_string(), "--appendonly", "yes"];
    ServerProcess::start_in(&eagledb_path(), &server.dir_handle(), &options)
}

#[test]
fn the_last_snapshot_its_failure_and_free_space_are_shown() {
    // A file is in the place of `snapshot-dir` at first. The snapshot's time survives a restart.
    let (server, admin) = node(&["--snapshot-interval", "86400"]);
    let (mut client, obstacle) =
        (RawClient::connect(server.address()), server.dir().join("snapshots"));
    fs::write(&obstacle, "").expect("a file");
    assert_ne!(text(&client.call(&["SAVE"])), "OK");
    let health = get_json(admin, "/health");
    assert!(health["snapshot"]["error"].to_string().contains("cannot create"), "{health}");
    assert!(health["snapshot"]["age_s"].is_null() && health["backup"]["state"] == "off");
    let [free, all] = ["free_bytes", "total_bytes"].map(|name| health["disks"][0][name].as_u64());
    assert!(Some(0) < free && free < all, "{health}");
    assert_eq!(metric_value(&metrics(admin), "eagle_snapshot_period_seconds"), Some(86_400.0));

    fs::remove_file(obstacle).expect("the file");
    assert_eq!(text(&client.call(&["SAVE"])), "OK");
    let snapshot = || get_json(admin, "/health")["snapshot"].clone();
    let unix_ms = wait_for(|| snapshot()["unix_ms"].as_f64().ok_or_else(String::new));
    assert!(snapshot()["error"].is_null());
    let _server = restart(server, "KILL", admin);
    let seconds = metric_value(&metrics(admin), "eagle_snapshot_timestamp_seconds");
    assert_eq!(seconds, Some(unix_ms / 1000.0));
}

#[test]
fn the_backup_its_age_and_its_failure_are_shown() {
    // A second server finds the place in use.
    let store = tempfile::tempdir().expect("a folder");
    let url = format!("file://{}", store.path().display());
    for (state, field) in [("ok", "age_s"), ("foreign", "error")] {
        let (server, admin) = node(&["--backup-url", &url, "--restore-if-empty", "no"]);
        RawClient::connect(server.address()).call(&["SET", "key", "value"]);
        wait_until(state, || {
            let backup = &get_json(admin, "/health")["backup"];
            backup["state"] == state && !backup[field].is_null()
        });
        let backup = &get_json(admin, "/health")["backup"];
        assert_eq!(backup["from_unix_ms"].is_u64(), state == "ok", "{backup}");
        let series = format!("eagle_backup_state{{state=\"{state}\"}}");
        assert_eq!(metric_value(&metrics(admin), &series), Some(1.0));
    }
}

#[test]
fn each_flush_is_listed_once_with_its_client() {
    // Alone, in a transaction and in a script. Commands that flush nothing are not listed.
    for shards in ["1", "3"] {
        let (server, admin) = node(&["--shards", shards]);
        let mut client = RawClient::connect(server.address());
        let lines = "CLIENT SETNAME cron,FLUSHALL NOW,SWAPDB 0 1,MULTI,FLUSHALL,DISCARD,FLUSHALL,\
                     SELECT 2,MULTI,GET a,FLUSHDB ASYNC,EXEC,EVAL redis.call('flushall') 0,\
                     ACL SETUSER default -flushall,FLUSHALL";
        lines.split(',').for_each(|line| drop(client.call(&line.split(' ').collect::<Vec<_>>())));
        let RespValue::Integer(id) = client.call(&["CLIENT", "ID"]) else { panic!("an ID") };
        let address = client.stream().local_addr().expect("an address");
        let expected = ["FLUSHALL by", "FLUSHDB of database 2 by", "FLUSHALL by a script of"]
            .map(|start| format!("{start} client id={id} addr={address} name=cron"));
        assert_eq!(events(admin, "flush"), expected);
    }
}

#[test]
fn failovers_and_restarts_stay_listed() {
    // Neither many flushes nor a restart remove them. The flush of a full sync is no event.
    let (primary, (server, admin)) = (ServerProcess::eagledb(&["--pool", "none"]), node(&[]));
    let mut client = RawClient::connect(server.address());
    client.call(&["REPLICAOF", "127.0.0.1", &primary.port().to_string()]);
    assert!(server.wait_for_log("Copied 0 keys"));
    assert!(events(admin, "flush").is_empty());
    RawClient::connect(primary.address()).call(&["FLUSHALL"]);
    wait_until("it repeats the flush", || events(admin, "flush") == ["FLUSHALL by replication"]);
    assert!(server.wait_for_log("via=node outcome=ok action=\"FLUSHALL"), "{}", server.log());
    client.call(&["REPLICAOF", "NO", "ONE"]);
    wait_until("it is promoted", || text(&client.call(&["FLUSHALL"])) == "OK");
    client.run_pipeline(["FLUSHALL"; 20]);
    let server = restart(server, "TERM", admin);
    wait_until("the start is saved", || {
        let saved = fs::read_to_string(server.dir().join("eagle.events")).expect("a file");
        saved.matches("started").count() == 2
    });
    fs::write(server.dir().join("dump.rdb"), "a backup").expect("a file");
    let _server = restart(server, "KILL", admin);
    let replica = format!("Became a replica of {}", primary.address());
    assert_eq!(events(admin, "role"), [&replica, "Became the primary"]);
    let unclean: Vec<_> = events(admin, "start").iter().map(|it| it.contains("unclean")).collect();
    assert_eq!(unclean, [false, false, true]);
    assert_eq!((events(admin, "stop").len(), events(admin, "flush").len()), (1, 10));
    wait_until("it warns", || events(admin, "warning").concat().contains("is not loaded"));
}

#[test]
fn the_page_and_a_snapshot_agree_on_key_prefixes() {
    // IDs in the first or second segment get no rows, a large third segment does, and each key
    // counts once. A control character does not reach the terminal.
    let (server, admin) = node(&["--rdbcompression", "no"]);
    let (mut client, value) = (RawClient::connect(server.address()), "v".repeat(200));
    client.run_pipeline((0..600).map(|id| format!("SET shop:cart:{id} {value} EX 86400")));
    client.run_pipeline((0..200).map(|id| format!("SET shop:cart:old{id} {value}")));
    client.run_pipeline((0..1500).map(|id| format!("MSET user:{id}:name v {id}:lock v")));
    client.call(&["SELECT", "3"]);
    client.call(&["SET", "\x1b[2J-job", &value.repeat(40)]);
    client.run_pipeline((0..500).map(|id| format!("SET :1:views.page.{id} {value}")));
    let expected = json!([
        ["shop:cart:", 800, 200],
        [":1:views.page.", 500, 500],
        ["user:", 1500, 1500],
        ["\x1b[2J-", 1, 1]
    ]);
    let verify = |report: Value| {
        let rows = report["prefixes"].as_array().expect("a list");
        let summary = |row: &Value| json!([row["prefix"], row["keys"], row["keys_without_ttl"]]);
        let keys: u64 = rows.iter().filter_map(|row| row["keys"].as_u64()).sum();
        let largest: Value = rows.iter().take(4).map(summary).collect();
        let is_right = largest == expected && keys == 4301 && rows.len() == 5;
        if is_right { Ok(()) } else { Err(report.to_string()) }
    };
    wait_for(|| verify(get_json(admin, "/keys")));
    assert!(!(get(admin, "/health").body + &metrics(admin)).contains("shop:"));
    client.call(&["SAVE"]);
    let file = server.dir().join("dump.rdb").display().to_string();
    let (_, report) = run_eagledb(&["snapshot", "info", &file, "--json"]);
    verify(serde_json::from_str(&report).expect("JSON")).expect("the same prefixes");
    let (_, report) = run_eagledb(&["snapshot", "info", &file]);
    assert!(report.contains("25.0 %  shop:cart:") && !report.contains('\x1b'), "{report}");
}

#[test]
fn a_flood_of_short_connections_shows_with_its_user_and_name() {
    // Many other names come and go meanwhile. Without a login, only the totals are shown.
    let (server, admin) = node(&[]);
    let mut client = RawClient::connect(server.address());
    client.run_pipeline(["ACL SETUSER job on >secret ~* +@all"]);
    for nth in 0..600 {
        let mut short = RawClient::connect(server.address());
        if nth % 2 == 0 {
            short.run_pipeline(["AUTH job secret", "CLIENT SETNAME export", "MSET a 1 b 2 c 3"]);
            short.call(&["LPUSH", "a", "1"]);
        } else {
            short.call(&["CLIENT", "SETNAME", &format!("web-{nth}")]);
        }
    }
    for (kind, name) in [("user", "job"), ("name", "export")] {
        wait_for(|| {
            let row = get_json(admin, "/health")["traffic"][kind][0].clone();
            let counts = ["connections", "commands", "errors"].map(|it| row[it].as_u64());
            let is_right = row["client"] == name && counts == [300, 1200, 300].map(Some);
            if is_right && row["usec"] != 0 { Ok(()) } else { Err(row.to_string()) }
        });
    }
    assert_eq!(get_json(admin, "/health")["traffic"]["name"].as_array().map(Vec::len), Some(21));
    assert!(
        metrics(admin).contains(r#"eagle_traffic_commands_total{by="user",client="job"} 1200"#)
    );
    let info = text(&client.call(&["INFO", "traffic"]));
    assert!(info.contains("traffic_name0:client=export,connections=300,commands=1200,"), "{info}");
    assert!(info.contains("traffic_address0:client=127.0.0.1,"), "{info}");
    client.call(&["CONFIG", "SET", "requirepass", "secret"]);
    let public = get(admin, "/health").body + &metrics(admin);
    assert!(!public.contains("export\"") && !public.contains("\"job"), "{public}");
}
