//! Tests that memory used on behalf of clients is limited and evicts no keys.
//!
//! [`many_clients`] has the table of commands that retain or copy data. The tests here check what a
//! client sees at each limit.

mod many_clients;
mod stalled_readers;

use std::io::{Read, Write};

use eagle_resp::RespValue;
use eagle_tests::{process::ServerProcess, raw_client::RawClient, wait::wait_until};

fn text(value: &RespValue) -> String {
    match value {
        RespValue::Bulk(bytes) | RespValue::Simple(bytes) | RespValue::Error(bytes) => {
            String::from_utf8_lossy(bytes).into_owned()
        }
        other => format!("{other:?}"),
    }
}

/// Sends a space-separated command.
fn run(conn: &mut RawClient, line: &str) -> RespValue {
    conn.call(&line.split(' ').collect::<Vec<_>>())
}

/// The number that follows `name` in the reply to a command.
fn number_in(conn: &mut RawClient, command: &str, name: &str) -> usize {
    let reply = text(&run(conn, command));
    let (_, rest) = reply.split_once(name).unwrap_or_else(|| panic!("no {name} in {reply}"));
    rest.split_whitespace().next().and_then(|digits| digits.parse().ok()).expect("a number")
}

/// Commands that create the index `items` and `count` hashes, each with a distinct `body`.
fn indexed_hashes(count: usize, bytes: usize) -> Vec<String> {
    let hash = |n| format!("HSET item:{n} kind {} body {n}{}", n % 10, "x".repeat(bytes));
    let index = ["FT.CONFIG SET TIMEOUT 0", "FT.CREATE items PREFIX 1 item: SCHEMA kind TAG"];
    index.map(str::to_owned).into_iter().chain((0..count).map(hash)).collect()
}

/// The number of rows in a cursor reply, and the cursor ID.
fn page(reply: &RespValue) -> (usize, i64) {
    match reply {
        RespValue::Array(parts) => match &parts[..] {
            [RespValue::Array(rows), RespValue::Integer(cursor)] => (rows.len() - 1, *cursor),
            _ => panic!("no cursor: {parts:?}"),
        },
        other => panic!("no cursor: {}", text(other)),
    }
}

#[test]
fn cursors_have_a_limit_and_count_for_their_client() {
    // Further cursors are rejected. Open ones still return all rows, even to another connection,
    // and release their memory when they are exhausted, deleted or idle.
    const OPEN: &str = "FT.AGGREGATE items * LOAD 1 @body GROUPBY 1 @body WITHCURSOR COUNT 10";
    let node = ServerProcess::eagledb(&["--maxmemory-clients", "8mb"]);
    let (mut conn, mut other) =
        (RawClient::connect(node.address()), RawClient::connect(node.address()));
    conn.run_pipeline(indexed_hashes(1000, 1000));
    let cursors: Vec<i64> = (0..3).map(|_| page(&run(&mut conn, OPEN)).1).collect();
    assert!(text(&run(&mut conn, OPEN)).starts_with("OOM open cursors"));
    assert!(number_in(&mut conn, "CLIENT INFO", "tot-mem=") > 3_000_000);
    assert!(number_in(&mut other, "CLIENT INFO", "tot-mem=") < 100_000);

    let read = format!("FT.CURSOR READ items {} COUNT 500", cursors[0]);
    assert_eq!(page(&run(&mut other, &read)), (500, cursors[0]));
    assert_eq!(page(&run(&mut other, &read)), (490, 0));
    other.run_pipeline(cursors[1..].iter().map(|cursor| format!("FT.CURSOR DEL items {cursor}")));
    assert!(number_in(&mut conn, "CLIENT INFO", "tot-mem=") < 100_000);

    run(&mut conn, "FT.CONFIG SET CURSOR_MAX_IDLE 1");
    assert_ne!(page(&run(&mut conn, &format!("{OPEN} MAXIDLE 100000000"))).1, 0);
    wait_until("the cursor ends", || number_in(&mut conn, "CLIENT INFO", "tot-mem=") < 100_000);
}

#[test]
fn a_cursor_reads_more_documents_than_its_memory_holds() {
    // Its references count for the client. A read that needs too much memory loses no rows.
    let node = ServerProcess::eagledb(&["--maxmemory-clients", "2mb"]);
    let mut conn = RawClient::connect(node.address());
    for hashes in indexed_hashes(3000, 1000).chunks(500) {
        conn.run_pipeline(hashes.to_vec());
    }
    let mut reader = RawClient::connect(node.address());
    let open = "FT.AGGREGATE items * LOAD * FILTER strlen(@body)>0 WITHCURSOR COUNT 1";
    let (mut rows, mut cursor) = page(&run(&mut reader, open));
    assert!((90_000..300_000).contains(&number_in(&mut reader, "CLIENT INFO", "tot-mem=")));
    let read = format!("FT.CURSOR READ items {cursor} COUNT");
    assert!(text(&run(&mut reader, &format!("{read} 3000"))).starts_with("OOM the search"));
    while cursor != 0 {
        let (count, next) = page(&run(&mut reader, &format!("{read} 200")));
        (rows, cursor) = (rows + count, next);
    }
    assert_eq!(rows, 3000);
    wait_until("it is freed", || number_in(&mut reader, "CLIENT INFO", "tot-mem=") < 90_000);
}

#[test]
fn a_search_that_needs_too_much_memory_fails() {
    // The memory may go to results, groups or one huge row. The client stays connected, and a
    // cheaper search over the same documents works.
    let node = ServerProcess::eagledb(&["--maxmemory-clients", "2mb"]);
    let mut conn = RawClient::connect(node.address());
    for hashes in indexed_hashes(3000, 1000).chunks(500) {
        conn.run_pipeline(hashes.to_vec());
    }
    let doubled = " APPLY format(\"%s%s\",@body,@body) AS body".repeat(50);
    let aliases: String = (0..2500).map(|n| format!(" body AS b{n}")).collect();
    for search in [
        "FT.SEARCH items * LIMIT 0 3000".to_owned(),
        "FT.AGGREGATE items * LOAD *".to_owned(),
        "FT.AGGREGATE items * LOAD 1 @body GROUPBY 1 @body LIMIT 0 1".to_owned(),
        "FT.AGGREGATE items * LOAD 1 @body GROUPBY 0 REDUCE COUNT_DISTINCT 1 @body".to_owned(),
        format!("FT.AGGREGATE items * LOAD 1 @body{doubled}"),
        format!("FT.SEARCH items * RETURN 7500{aliases}"),
    ] {
        let reply = text(&run(&mut conn, &search));
        assert!(reply.starts_with("OOM the search"), "{search:.60}: {reply:.100}");
    }
    let sorted = run(&mut conn, "FT.AGGREGATE items * LOAD 1 @body SORTBY 1 @body MAX 3");
    assert!(matches!(&sorted, RespValue::Array(rows) if rows.len() == 4), "{:.100}", text(&sorted));
}

#[test]
fn readers_of_one_document_get_their_own_results() {
    // They share a few threads, use equal and different paths, and see each write in between.
    let node = ServerProcess::eagledb(&[]);
    let mut conn = RawClient::connect(node.address());
    let nodes: Vec<String> =
        (0..20_000).map(|n| format!(r#"{{"id":{n},"v":{}}}"#, n + 1)).collect();
    let nodes = nodes.join(",");
    conn.run_pipeline([format!(r#"JSON.SET doc $ {{"a":[{nodes}],"b":[{nodes}]}}"#)]);
    let mut readers: Vec<RawClient> = (0..30).map(|_| RawClient::connect(node.address())).collect();
    for round in 1..3 {
        for (n, reader) in readers.iter_mut().enumerate() {
            let path = format!("$.{}[?(@.id=={n})].v", ["a", "b", "*"][n % 3]);
            reader.send(&[b"JSON.GET", b"doc", path.as_bytes()]);
        }
        for (n, reader) in readers.iter_mut().enumerate() {
            let (a, b) = (n + round, n + 1);
            let expected = &[format!("[{a}]"), format!("[{b}]"), format!("[{a},{b}]")][n % 3];
            assert_eq!(&text(&reader.reply().expect("a reply")), expected);
        }
        conn.run_pipeline(["JSON.NUMINCRBY doc $.a[?(@.id<30)].v 1".to_owned()]);
    }
    let threads = std::fs::read_dir(format!("/proc/{}/task", node.pid())).expect("a process");
    let name = |thread: std::fs::DirEntry| std::fs::read_to_string(thread.path().join("comm")).ok();
    let pool = threads.flatten().filter_map(name).filter(|name| name == "offload\n").count();
    assert!((1..=2).contains(&pool), "{pool} threads");
}

#[test]
fn a_client_without_a_password_keeps_few_unread_replies() {
    // It is disconnected if it does not read. A client that reads its errors stays, as does one
    // that logs out with a large reply unread.
    let node = ServerProcess::eagledb(&["--requirepass", "word"]);
    let [mut admin, mut reader, mut anonymous] =
        [(); 3].map(|()| RawClient::connect(node.address()));
    let requests = b"GET a\r\n".repeat(1000);
    for _ in 0..10 {
        reader.write(&requests).expect("the server reads");
        (0..1000).for_each(|_| assert!(text(&reader.reply().expect("a reply")).contains("NOAUTH")));
    }
    // The socket buffers absorb a few megabytes first.
    let is_closed = (0..3000).any(|_| anonymous.write(&requests).is_err());
    assert!(is_closed, "100 MB of errors wait for a client that has no password");

    admin.run_pipeline(["AUTH word".to_owned(), "SETRANGE large 20000000 x".to_owned()]);
    admin.stream().write_all(b"GET large\r\nRESET\r\nQUIT\r\n").expect("the server reads");
    let mut replies = Vec::new();
    admin.stream().read_to_end(&mut replies).expect("all replies");
    assert!(replies.ends_with(b"x\r\n+RESET\r\n+OK\r\n"));
}

#[test]
fn the_script_cache_has_a_limit() {
    // EVAL scripts are evicted for new ones. Loaded scripts stay, and further loads are rejected.
    let node = ServerProcess::eagledb(&["--maxmemory-clients", "16mb"]);
    let mut conn = RawClient::connect(node.address());
    let script = |n: usize| format!("return({n})--{}", "x".repeat(1 << 20));
    let mut load_script = |n| text(&conn.call(&["SCRIPT", "LOAD", &script(n)]));
    let names: Vec<String> = (0..7).map(&mut load_script).collect();
    assert!(load_script(7).starts_with("OOM loaded scripts"));
    assert_eq!(load_script(0), names[0]);
    for n in 10..20 {
        assert_eq!(conn.call(&["EVAL", &script(n), "0"]), RespValue::Integer(n as i64));
    }
    assert_eq!(number_in(&mut conn, "INFO memory", "number_of_cached_scripts:"), 8);
    assert_eq!(conn.call(&["EVALSHA", &names[6], "0"]), RespValue::Integer(6));
    run(&mut conn, "SCRIPT FLUSH");
    assert_eq!(text(&conn.call(&["SCRIPT", "LOAD", &script(7)])).len(), 40);
}

#[test]
fn sparse_values_take_little_space_in_a_snapshot() {
    // A nearly empty Bloom filter and a sparse bitmap are compressed, unless rdbcompression is off.
    // Another server loads the same data, and the filter's DUMP is small too.
    let node = ServerProcess::eagledb(&["--enable-debug-command", "yes"]);
    let mut conn = RawClient::connect(node.address());
    let items = (0..100).map(|n| format!("BF.ADD filter {n}"));
    let bits = (1..=100).map(|n| format!("SETBIT bitmap {} 1", n * 800_001));
    conn.run_pipeline(
        ["BF.RESERVE filter 0.001 5000000".to_owned()].into_iter().chain(items).chain(bits),
    );
    let file = node.dir().join("snapshots/dump.rdb");
    let mut saved_bytes = |compresses: &str| {
        conn.run_pipeline([format!("CONFIG SET rdbcompression {compresses}"), "SAVE".to_owned()]);
        std::fs::metadata(&file).expect("a snapshot").len()
    };
    assert!(saved_bytes("no") > 19_000_000);
    assert!(saved_bytes("yes") < 400_000);

    let path = file.to_str().expect("a path");
    let copy = ServerProcess::eagledb(&["--enable-debug-command", "yes", "--load-snapshot", path]);
    let mut copy_conn = RawClient::connect(copy.address());
    assert_eq!(run(&mut copy_conn, "DEBUG DIGEST"), run(&mut conn, "DEBUG DIGEST"));

    let RespValue::Bulk(payload) = run(&mut conn, "DUMP filter") else { panic!("no payload") };
    assert!(payload.len() < 200_000, "{} bytes", payload.len());
    copy_conn.command(&[b"RESTORE", b"restored", b"0", &payload]);
    assert_eq!(
        run(&mut copy_conn, "DEBUG DIGEST-VALUE restored"),
        run(&mut conn, "DEBUG DIGEST-VALUE filter")
    );
}
