//! Tests graceful shutdown, including during a snapshot and while replicas lag.

use std::{
    fs,
    io::{self, Read},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text,
    oracles,
    process::{ServerProcess, eagledb_path},
    raw_client::{RawClient, encode},
    rounds,
    wait::wait_until,
};
use tempfile::TempDir;

const TIMEOUT: Duration = Duration::from_secs(60);

fn send_command(conn: &mut RawClient, line: &str) -> RespValue {
    conn.call(&line.split(' ').collect::<Vec<_>>())
}

fn ok() -> RespValue {
    RespValue::Simple(b"OK".to_vec())
}

fn info_has(conn: &mut RawClient, line: &str) -> bool {
    let (RespValue::Bulk(text) | RespValue::Verbatim { text, .. }) = send_command(conn, "INFO")
    else {
        panic!("a text")
    };
    String::from_utf8(text).expect("text").lines().any(|found| found.starts_with(line))
}

/// Starts a node that has a snapshot of one key, and 20 MB of later keys.
fn start_filled_node(arguments: &[&str]) -> (ServerProcess, RawClient, PathBuf) {
    let own = ["--pool", "none", "--enable-debug-command", "yes", "--shutdown-timeout", "3600"];
    let node = ServerProcess::eagledb(&[&own[..], arguments].concat());
    let mut conn = RawClient::connect(node.address());
    assert_eq!(send_command(&mut conn, "SET first text"), ok());
    assert_eq!(send_command(&mut conn, "SAVE"), ok());
    assert_eq!(send_command(&mut conn, "DEBUG POPULATE 20000 key 1000"), ok());
    let data_dir = node.dir().join("snapshots");
    (node, conn, data_dir)
}

/// Starts such a node, and begins another snapshot.
fn start_saving_node(arguments: &[&str]) -> (ServerProcess, RawClient, PathBuf) {
    let (node, mut conn, data_dir) = start_filled_node(arguments);
    let started = RespValue::Simple(b"Background saving started".to_vec());
    assert_eq!(send_command(&mut conn, "BGSAVE"), started);
    assert_eq!(send_command(&mut conn, "SET last text"), ok());
    (node, conn, data_dir)
}

/// How many of these keys a snapshot has.
fn keys_in(snapshot: &Path, keys: &str) -> RespValue {
    let dir = snapshot.parent().expect("a directory").to_str().expect("text");
    let reader = ServerProcess::start(&oracles::redis7(), &["--save", "", "--dir", dir]);
    send_command(&mut RawClient::connect(reader.address()), &format!("EXISTS {keys}"))
}

#[test]
#[ignore = "needs Redis"]
fn shutdown_aborts_a_running_snapshot() {
    // Its partial file is removed, and the previous snapshot stays. That file is a pipe, so the
    // snapshot advances only as far as the test reads.
    let (mut node, mut conn, data_dir) = start_filled_node(&["--rdbcompression", "no"]);
    let partial = data_dir.join("dump.rdb.new");
    assert!(Command::new("mkfifo").arg(&partial).status().expect("mkfifo runs").success());
    assert_eq!(text(&send_command(&mut conn, "BGSAVE")), "Background saving started");
    let mut pipe = fs::File::open(partial).expect("a pipe");
    pipe.read_exact(&mut [0]).expect("the snapshot has begun");
    node.signal("TERM");
    assert!(conn.reply().is_err(), "the shutdown closes the connection");
    let written = io::copy(&mut pipe, &mut io::sink()).expect("the pipe is closed");
    assert!(written < 10_000_000, "{written} bytes were written");
    assert_eq!(node.wait(TIMEOUT).expect("it ends").code(), Some(0), "{}", node.log());
    let files = fs::read_dir(&data_dir).expect("a directory");
    let names: Vec<_> = files.map(|file| file.expect("a file").file_name()).collect();
    assert_eq!(names, ["dump.rdb"], "{}", node.log());
    assert_eq!(keys_in(&data_dir.join("dump.rdb"), "first key:0"), RespValue::Integer(1));
}

#[test]
#[ignore = "needs Redis"]
fn a_final_snapshot_replaces_the_running_one() {
    // It includes all later writes. It is taken on SHUTDOWN SAVE, and on a signal if save points
    // are set.
    for (arguments, by_client) in [(&[][..], true), (&["--save", "3600 1"], false)] {
        let (mut node, mut conn, data_dir) = start_saving_node(arguments);
        if by_client {
            conn.write(b"SHUTDOWN SAVE\r\n").expect("the server reads");
        } else {
            node.signal("TERM");
        }
        assert_eq!(node.wait(TIMEOUT).expect("it ends").code(), Some(0), "{}", node.log());
        let found = keys_in(&data_dir.join("dump.rdb"), "first last key:0 key:19999");
        assert_eq!(found, RespValue::Integer(4), "{}", node.log());
    }
}

#[test]
#[ignore = "needs Redis"]
fn without_a_pool_the_last_snapshot_has_all_that_was_acknowledged() {
    // Clients increment counters while it is written. Further shutdown requests do not interrupt
    // it, and the next start loads it.
    for by_client in [true, false] {
        let (mut node, mut conn, data_dir) = start_saving_node(&["--save", "3600 1"]);
        let address = node.address();
        let mut other = RawClient::connect(address);
        let count = |client: u8| {
            let (mut conn, mut last) = (RawClient::connect(address), 0);
            loop {
                let incr = encode(&[b"INCR", format!("count:{client}").as_bytes()]);
                match conn.write(&incr).and_then(|()| conn.reply()) {
                    Ok(RespValue::Integer(count)) => last = count,
                    _ => return last,
                }
            }
        };
        let counts = thread::scope(|scope| {
            let clients = [0, 1, 2, 3].map(|client| scope.spawn(move || count(client)));
            wait_until("all count", || {
                send_command(&mut conn, "EXISTS count:0 count:1 count:2 count:3")
                    == RespValue::Integer(4)
            });
            if by_client {
                conn.write(b"SHUTDOWN SAVE\r\n").expect("the server reads");
            } else {
                node.signal("TERM");
            }
            // It may have exited by now.
            wait_until("writes are paused for the final snapshot", || {
                let info = other.write(b"INFO clients\r\n").and_then(|()| other.reply());
                info.map_or(true, |info| !text(&info).contains("blocked_clients:0"))
            });
            drop(other.write(b"SHUTDOWN NOSAVE\r\n"));
            node.signal("TERM");
            assert_eq!(node.wait(TIMEOUT).expect("it ends").code(), Some(0), "{}", node.log());
            clients.map(|client| client.join().expect("it counts"))
        });
        let dir = data_dir.to_str().expect("text");
        let reader = ServerProcess::start(&oracles::redis7(), &["--save", "", "--dir", dir]);
        let found = send_command(
            &mut RawClient::connect(reader.address()),
            "MGET count:0 count:1 count:2 count:3",
        );
        let expected = RespValue::Array(
            counts.map(|count| RespValue::Bulk(count.to_string().into_bytes())).into(),
        );
        assert_eq!(found, expected, "{}", node.log());
        let copy = Arc::new(TempDir::new().expect("a temporary directory"));
        fs::create_dir(copy.path().join("snapshots")).expect("a directory");
        fs::copy(data_dir.join("dump.rdb"), copy.path().join("snapshots/dump.rdb"))
            .expect("a copy");
        let arguments = ["--shards", "2", "--pool", "none", "--save", "3600 1"];
        let again = ServerProcess::start_in(&eagledb_path(), &copy, &arguments);
        let mut conn = RawClient::connect(again.address());
        assert_eq!(send_command(&mut conn, "MGET count:0 count:1 count:2 count:3"), expected);
    }
}

/// A primary and a suspended Redis replica.
fn start_lagging_pair(timeout_s: &str) -> (ServerProcess, ServerProcess) {
    let primary = ServerProcess::eagledb(&["--shards", "2", "--shutdown-timeout", timeout_s]);
    let replica = ServerProcess::start(&oracles::redis7(), &["--save", ""]);
    let mut other = RawClient::connect(replica.address());
    send_command(&mut other, &format!("REPLICAOF 127.0.0.1 {}", primary.port()));
    wait_until("the link is up", || info_has(&mut other, "master_link_status:up"));
    let mut conn = RawClient::connect(primary.address());
    assert_eq!(send_command(&mut conn, "SET key 1"), ok());
    assert_eq!(send_command(&mut conn, "WAIT 1 0"), RespValue::Integer(1));
    replica.signal("STOP");
    assert_eq!(send_command(&mut conn, "SET key 2"), ok());
    (primary, replica)
}

/// Waits until writes are paused for a client.
fn await_write_pause(conn: &mut RawClient) {
    wait_until("writes are paused", || info_has(conn, "paused_actions:write"));
}

#[test]
#[ignore = "needs Redis"]
fn shutdown_waits_for_lagging_replicas() {
    // Reads continue and writes wait. The shutdown can be aborted. Once the replica has caught up
    // the node exits, without acknowledging the paused writes.
    let (mut primary, replica) = start_lagging_pair("600");
    let [mut one, mut two] = [(); 2].map(|()| RawClient::connect(primary.address()));
    assert_eq!(send_command(&mut one, "CLIENT SETNAME writer"), ok());
    primary.signal("TERM");
    assert!(primary.wait_for_log("Waiting for replicas to catch up"));
    await_write_pause(&mut one);
    await_write_pause(&mut two);
    one.send(&[b"SET", b"key", b"3"]);
    assert_eq!(send_command(&mut two, "GET key"), RespValue::Bulk(b"2".to_vec()));
    assert_eq!(send_command(&mut two, "SHUTDOWN ABORT"), ok());
    assert_eq!(one.reply().expect("a reply"), ok());
    let none = RespValue::Error(b"ERR No shutdown in progress.".to_vec());
    wait_until("the shutdown is aborted", || send_command(&mut two, "SHUTDOWN ABORT") == none);
    two.write(b"SHUTDOWN\r\n").expect("the server reads");
    wait_until("it waits again", || primary.log().matches("Waiting for replicas").count() == 2);
    let mut three = RawClient::connect(primary.address());
    await_write_pause(&mut three);
    assert!(two.has_no_input(), "SHUTDOWN gets no reply while it waits");
    assert_eq!(send_command(&mut three, "SHUTDOWN ABORT"), ok());
    let aborted = b"ERR Errors trying to SHUTDOWN. Check logs.".to_vec();
    assert_eq!(two.reply().expect("a reply"), RespValue::Error(aborted));
    two.write(b"SHUTDOWN\r\n").expect("the server reads");
    wait_until("it waits once more", || primary.log().matches("Waiting for replicas").count() == 3);
    await_write_pause(&mut one);
    one.send(&[b"INCR", b"key"]);
    wait_until("the write is blocked", || {
        let clients = text(&send_command(&mut three, "CLIENT LIST"));
        clients.lines().any(|line| line.contains(" name=writer ") && line.contains(" flags=b "))
    });
    assert!(one.has_no_input(), "the write is held back");
    replica.signal("CONT");
    assert_eq!(primary.wait(TIMEOUT).expect("it ends").code(), Some(0), "{}", primary.log());
    assert!(one.reply().is_err(), "the write that was held back has no reply");
    assert!(primary.wait_for_log("Stopping with 1 of 1 replicas caught up."));
    let mut other = RawClient::connect(replica.address());
    assert_eq!(send_command(&mut other, "GET key"), RespValue::Bulk(b"3".to_vec()));
    let again = ServerProcess::start_in(&eagledb_path(), &primary.dir_handle(), &["--shards", "2"]);
    let mut conn = RawClient::connect(again.address());
    assert_eq!(send_command(&mut conn, "GET key"), RespValue::Bulk(b"3".to_vec()));
}

#[test]
#[ignore = "needs Redis"]
fn shutdown_waits_for_replicas_only_until_the_timeout() {
    // SHUTDOWN NOW does not wait at all.
    for (request, timeout_s) in [("SHUTDOWN", "1"), ("SHUTDOWN NOW", "600")] {
        let (mut primary, _replica) = start_lagging_pair(timeout_s);
        let started_at = Instant::now();
        let mut conn = RawClient::connect(primary.address());
        conn.write(format!("{request}\r\n").as_bytes()).expect("the server reads");
        assert_eq!(primary.wait(TIMEOUT).expect("it ends").code(), Some(0), "{}", primary.log());
        assert!(request == "SHUTDOWN NOW" || started_at.elapsed() >= Duration::from_secs(1));
    }
}

/// Pipelines INCR and two-key MSET until the server is gone.
fn write_until_closed(address: SocketAddr, [count, left, right]: &[String; 3]) {
    const PIPELINE: usize = 32;
    let mut conn = RawClient::connect(address);
    for round in 0_u64.. {
        let (mut request, value) = (Vec::new(), round.to_string());
        for number in 0..PIPELINE {
            request.extend(match number % 8 {
                0 => encode(&[b"MSET", left.as_bytes(), value.as_bytes(), right.as_bytes(), b"-"]),
                _ => encode(&[b"INCR", count.as_bytes()]),
            });
        }
        if conn.write(&request).is_err() || (0..PIPELINE).any(|_| conn.reply().is_err()) {
            return;
        }
    }
}

/// Runs `meanwhile` while clients write on all cores, then waits for the node to exit.
fn shut_down_under_load(
    data_dir: &Arc<TempDir>,
    meanwhile: impl FnOnce(&ServerProcess, &mut RawClient, &str) -> RespValue,
) -> RespValue {
    const CLIENTS: usize = 8;
    // The node exits only after it has replied to everything, however long that takes.
    let arguments =
        ["--pool", "file", "--shards", "2", "--sync", "always", "--shutdown-timeout", "600"];
    let mut node = ServerProcess::start_in(&eagledb_path(), data_dir, &arguments);
    let address = node.address();
    let keys: Vec<[String; 3]> = (0..CLIENTS)
        .map(|client| ["count", "left", "right"].map(|name| format!("{name}:{client}")))
        .collect();
    let names = keys.concat().join(" ");
    let seen = thread::scope(|scope| {
        for keys in &keys {
            scope.spawn(move || write_until_closed(address, keys));
        }
        let mut conn = RawClient::connect(address);
        let exist = format!("EXISTS {names}");
        wait_until("all write", || {
            send_command(&mut conn, &exist) == RespValue::Integer(3 * CLIENTS as i64)
        });
        thread::sleep(Duration::from_millis(20));
        let seen = meanwhile(&node, &mut conn, &format!("MGET {names}"));
        assert_eq!(node.wait(TIMEOUT).expect("it ends").code(), Some(0), "{}", node.log());
        seen
    });
    let node = ServerProcess::start_in(&eagledb_path(), data_dir, &arguments);
    let found = send_command(&mut RawClient::connect(node.address()), &format!("MGET {names}"));
    if seen == RespValue::Null { found } else { assert_same(&seen, found) }
}

fn assert_same(seen: &RespValue, found: RespValue) -> RespValue {
    assert_eq!(seen, &found, "what was there at the pause is there after the restart");
    found
}

#[test]
fn busy_clients_do_not_prevent_shutdown() {
    // They keep sending, both after a signal and after SHUTDOWN.
    for by_client in [true, false] {
        let data_dir = Arc::new(TempDir::new().expect("a temporary directory"));
        shut_down_under_load(&data_dir, |node, conn, _| {
            if by_client {
                conn.write(b"SHUTDOWN\r\n").expect("the server reads");
            } else {
                node.signal("TERM");
            }
            RespValue::Null
        });
    }
}

#[test]
fn a_busy_script_that_has_written_is_not_waited_for() {
    // SHUTDOWN NOSAVE stops the node immediately, as in Redis. The script's writes are rolled back,
    // and all earlier ones survive.
    let limits = ["--busy-reply-threshold", "50", "--shutdown-timeout", "3600"];
    let own = [&["--pool", "file", "--shards", "2"][..], &limits].concat();
    let mut node = ServerProcess::eagledb(&own);
    let (data_dir, mut conn) = (node.dir_handle(), RawClient::connect(node.address()));
    assert_eq!(send_command(&mut conn, "SET before 1"), ok());
    let mut runner = RawClient::connect(node.address());
    runner.send(&[b"EVAL", b"redis.call('set', 'half', 1) while true do end", b"0"]);
    wait_until("the script is busy", || {
        matches!(send_command(&mut conn, "GET half"), RespValue::Error(_))
    });
    conn.write(b"SHUTDOWN NOSAVE\r\n").expect("the server reads");
    assert!(node.wait(TIMEOUT).expect("it ends").success(), "{}", node.log());

    let node = ServerProcess::start_in(&eagledb_path(), &data_dir, &own);
    let found = send_command(&mut RawClient::connect(node.address()), "MGET before half");
    assert_eq!(found, RespValue::Array(vec![RespValue::Bulk(b"1".to_vec()), RespValue::Null]));
}

#[test]
fn nothing_changes_between_a_write_pause_and_shutdown() {
    // In a switchover, the data at the time CLIENT PAUSE replies is what the next server starts
    // from. Single-shard and cross-shard writes are always in flight. Reads continue.
    for _ in 0..rounds(2, 5) {
        let data_dir = Arc::new(TempDir::new().expect("a temporary directory"));
        shut_down_under_load(&data_dir, |_, conn, all| {
            assert_eq!(send_command(conn, "CLIENT PAUSE 600000 WRITE"), ok());
            let paused = send_command(conn, all);
            conn.write(b"SHUTDOWN\r\n").expect("the server reads");
            paused
        });
    }
}

#[test]
fn only_force_exits_when_the_final_snapshot_fails() {
    // A file is in the place of the directory for snapshots.
    let mut server = ServerProcess::eagledb(&["--shards", "2"]);
    std::fs::write(server.dir().join("snapshots"), "").expect("a file");
    let mut client = RawClient::connect(server.address());
    let refused = RespValue::Error(b"ERR Errors trying to SHUTDOWN. Check logs.".to_vec());
    assert_eq!(client.call(&["SHUTDOWN", "SAVE"]), refused);
    client.send(&[b"SHUTDOWN", b"SAVE", b"FORCE"]);
    assert!(server.wait(Duration::from_secs(60)).expect("it exits").success(), "{}", server.log());
}

#[test]
fn a_stop_does_not_wait_for_a_transaction_on_a_full_disk() {
    // The transaction keeps its locks, which a last snapshot would need.
    let options = ["--shards", "2", "--save", "3600 1", "--enable-debug-command", "yes"];
    let mut server = ServerProcess::eagledb(&[&options[..], &["--pool", "file"]].concat());
    let [mut admin, mut writer] = [(); 2].map(|()| RawClient::connect(server.address()));
    admin.call(&["DEBUG", "STORAGE", "FAIL-WRITE", "28"]);
    let value = vec![b'v'; 5 << 20];
    writer.send(&[b"MSET", b"a", &value, b"b", &value, b"c", b"1", b"d", b"1"]);
    assert!(server.wait_for_log("There is no space for a write"));
    assert!(matches!(admin.call(&["SHUTDOWN"]), RespValue::Error(_)));
    admin.send(&[b"SHUTDOWN", b"FORCE"]);
    assert!(server.wait(Duration::from_secs(60)).is_some(), "{}", server.log());
}

#[test]
fn deleted_pools_are_saved_although_a_transaction_waits_for_space() {
    // The snapshot needs its locks, and has the only copy of the data.
    let options = ["--shards", "2", "--pool", "file", "--enable-debug-command", "yes"];
    let mut server = ServerProcess::eagledb(&options);
    let [mut admin, mut writer] = [(); 2].map(|()| RawClient::connect(server.address()));
    admin.call(&["SET", "kept", "1"]);
    admin.call(&["DEBUG", "STORAGE", "FAIL-WRITE", "28"]);
    let value = vec![b'v'; 5 << 20];
    writer.send(&[b"MSET", b"a", &value, b"b", &value, b"c", b"1", b"d", b"1"]);
    assert!(server.wait_for_log("There is no space for a write"));
    std::fs::remove_file(server.dir().join("shard-00.pool")).expect("a pool");
    admin.send(&[b"SHUTDOWN", b"FORCE"]);
    assert!(server.wait(Duration::from_secs(60)).is_some(), "{}", server.log());
    assert!(server.log().contains("DB saved on disk"), "{}", server.log());
}

#[test]
fn a_shutdown_replaces_a_snapshot_that_waits_for_locks() {
    // The cut of the first snapshot may then come after that of the last one.
    let script =
        "for i = 1, 3e7 do end for _, key in ipairs(KEYS) do redis.call('SET', key, 1) end";
    for _ in 0..4 {
        let mut server = ServerProcess::eagledb(&["--shards", "4", "--save", "3600 1"]);
        let mut clients = [(); 3].map(|()| RawClient::connect(server.address()));
        let lines = [&["EVAL", script, "4", "a", "b", "c", "d"][..], &["BGSAVE"], &["SHUTDOWN"]];
        for (client, line) in clients.iter_mut().zip(lines) {
            client.call(&["CONFIG", "SET", "busy-reply-threshold", "600000"]);
            client.send(&Vec::from_iter(line.iter().map(|word| word.as_bytes())));
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(server.wait(Duration::from_secs(60)).is_some(), "{}", server.log());
    }
}

#[test]
fn the_client_of_shutdown_is_closed_once_the_folder_is_final() {
    // A script may copy the folder next.
    for save in ["", "3600 1"] {
        let server = ServerProcess::eagledb(&["--shards", "4", "--pool", "file", "--save", save]);
        let mut client = RawClient::connect(server.address());
        client.call_when_ready(&["SET", "key", "value"]);
        client.send(&[b"SHUTDOWN"]);
        assert!(client.reply().is_err());
        let record = std::fs::read_to_string(server.dir().join("eagle.pools")).expect("a record");
        assert!(record.contains("has_local_writes"), "{record}");
    }
}

#[test]
fn nosave_ends_a_stop_whose_snapshot_waits_for_a_script() {
    // The script has written, so it cannot be killed.
    let options = ["--shards", "2", "--save", "3600 1", "--busy-reply-threshold", "50"];
    let mut server = ServerProcess::eagledb(&options);
    let [mut admin, mut writer] = [(); 2].map(|()| RawClient::connect(server.address()));
    writer.call_when_ready(&["SET", "key", "value"]);
    writer.send(&[b"EVAL", b"redis.call('SET', 'key', 1) while true do end", b"1", b"key"]);
    while !matches!(admin.call(&["GET", "key"]), RespValue::Error(_)) {}
    server.signal("TERM");
    assert!(server.wait_for_log("Writing a last snapshot"));
    admin.send(&[b"SHUTDOWN", b"NOSAVE"]);
    assert!(server.wait(Duration::from_secs(60)).is_some(), "{}", server.log());
}

/// Starts a node whose next snapshot waits until the test opens the returned pipe. It then fails,
/// because a pipe cannot be synced.
fn start_with_held_snapshot() -> (ServerProcess, [RawClient; 3], PathBuf) {
    let (node, _, data_dir) = start_filled_node(&["--shards", "2", "--save", "3600 1"]);
    let pipe = data_dir.join("dump.rdb.new");
    assert!(Command::new("mkfifo").arg(&pipe).status().expect("mkfifo runs").success());
    let clients = [(); 3].map(|()| RawClient::connect(node.address()));
    (node, clients, pipe)
}

fn await_shutdown_clients(conn: &mut RawClient, count: usize) {
    wait_until("the requests have arrived", || {
        text(&send_command(conn, "CLIENT LIST")).matches("cmd=shutdown").count() == count
    });
}

fn drain_pipe(pipe: &Path) {
    io::copy(&mut fs::File::open(pipe).expect("a pipe"), &mut io::sink()).expect("it is closed");
}

#[test]
fn a_failed_snapshot_refuses_only_the_requests_that_need_it() {
    // FORCE holds, whether a plain SHUTDOWN comes before or after it.
    for requests in [["SHUTDOWN FORCE", "SHUTDOWN"], ["SHUTDOWN", "SHUTDOWN FORCE"]] {
        let (mut node, mut clients, pipe) = start_with_held_snapshot();
        for (at, request) in requests.into_iter().enumerate() {
            clients[at].write(format!("{request}\r\n").as_bytes()).expect("the server reads");
            await_shutdown_clients(&mut clients[2], at + 1);
        }
        drain_pipe(&pipe);
        assert!(node.wait(TIMEOUT).expect("it ends").success(), "{}", node.log());
        for (client, request) in clients.iter_mut().zip(requests) {
            assert_eq!(client.reply().is_ok(), request == "SHUTDOWN", "{}", node.log());
        }
    }
}

#[test]
fn abort_cancels_the_final_snapshot_and_refuses_all_requests() {
    // Writes resume, and the next shutdown saves them.
    let (mut node, [mut one, mut two, mut admin], pipe) = start_with_held_snapshot();
    one.send(&[b"SHUTDOWN", b"FORCE"]);
    two.send(&[b"SHUTDOWN", b"SAVE"]);
    await_shutdown_clients(&mut admin, 2);
    let mut reader = fs::File::open(pipe).expect("the snapshot has begun");
    assert_eq!(send_command(&mut admin, "SHUTDOWN ABORT"), ok());
    assert!([one, two].iter_mut().all(|it| matches!(it.reply(), Ok(RespValue::Error(_)))));
    assert_eq!(send_command(&mut admin, "SET later text"), ok());
    node.signal("TERM");
    io::copy(&mut reader, &mut io::sink()).expect("the pipe is closed");
    assert!(node.wait(TIMEOUT).expect("it ends").success(), "{}", node.log());
    let options = ["--shards", "2", "--pool", "none", "--save", "3600 1"];
    let node = ServerProcess::start_in(&eagledb_path(), &node.dir_handle(), &options);
    assert_eq!(text(&send_command(&mut RawClient::connect(node.address()), "GET later")), "text");
}

/// A primary without pools that has saved one value of a key, and a stopped replica that lacks the
/// next.
fn start_stalled_pair(save: &str) -> (ServerProcess, ServerProcess, [RawClient; 2]) {
    let options = ["--pool", "none", "--shutdown-timeout", "600", "--save", save];
    let primary = ServerProcess::eagledb(&options);
    let replica =
        ServerProcess::eagledb(&["--replicaof", &format!("127.0.0.1 {}", primary.port())]);
    let mut clients = [(); 2].map(|()| RawClient::connect(primary.address()));
    assert_eq!(send_command(&mut clients[0], "SET key saved"), ok());
    assert_eq!(send_command(&mut clients[0], "WAIT 1 0"), RespValue::Integer(1));
    wait_until("it saves", || send_command(&mut clients[0], "SAVE") == ok());
    replica.signal("STOP");
    assert_eq!(send_command(&mut clients[0], "SET key later"), ok());
    (primary, replica, clients)
}

/// The value of that key in the snapshot, once the node has exited.
fn saved_value(mut node: ServerProcess) -> String {
    assert!(node.wait(TIMEOUT).expect("it ends").success(), "{}", node.log());
    let node = ServerProcess::start_in(&eagledb_path(), &node.dir_handle(), &["--pool", "none"]);
    text(&send_command(&mut RawClient::connect(node.address()), "GET key"))
}

#[test]
fn shutdown_save_gets_its_snapshot_from_a_stop_that_has_none() {
    // That stop has not tried one, or has failed to. It waits for a replica, which NOW ends.
    for request in ["SHUTDOWN", "SHUTDOWN SAVE FORCE"] {
        let (primary, _replica, [mut first, mut second]) = start_stalled_pair("");
        let obstacle = primary.dir().join("snapshots/dump.rdb.new");
        fs::create_dir(&obstacle).expect("a folder");
        first.write(format!("{request}\r\n").as_bytes()).expect("the server reads");
        assert!(primary.wait_for_log("Waiting for replicas to catch up"));
        fs::remove_dir(obstacle).expect("a folder");
        second.send(&[b"SHUTDOWN", b"SAVE", b"NOW"]);
        assert_eq!(saved_value(primary), "later", "{request}");
    }
}

#[test]
fn a_signal_takes_no_snapshot_after_nosave() {
    // The operator wants to return to the previous one.
    let (primary, replica, [mut client, _]) = start_stalled_pair("3600 1");
    client.send(&[b"SHUTDOWN", b"NOSAVE"]);
    assert!(primary.wait_for_log("Waiting for replicas to catch up"));
    primary.signal("TERM");
    assert!(primary.wait_for_log("Received SIGTERM"));
    replica.signal("CONT");
    assert_eq!(saved_value(primary), "saved");
}

#[test]
fn nosave_now_ends_a_stop_whose_snapshot_waits_for_a_write() {
    // The target of that MIGRATE never replies.
    let options = ["--pool", "none", "--save", "3600 1", "--shutdown-timeout", "1"];
    let mut server = ServerProcess::eagledb(&options);
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let [mut admin, mut writer] = [(); 2].map(|()| RawClient::connect(server.address()));
    assert_eq!(send_command(&mut writer, "SET key 1"), ok());
    let port = silent.local_addr().expect("an address").port();
    writer
        .write(format!("MIGRATE 127.0.0.1 {port} key 0 600000\r\n").as_bytes())
        .expect("it reads");
    let _connection = silent.accept().expect("it connects");
    server.signal("TERM");
    assert!(server.wait_for_log("Writing a last snapshot"));
    admin.send(&[b"SHUTDOWN", b"NOSAVE", b"NOW"]);
    assert!(server.wait(TIMEOUT).is_some(), "{}", server.log());
}
