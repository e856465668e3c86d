//! Tests that long and deep queries, expressions and paths either work or are rejected, and that an
//! accepted index definition never prevents a node from starting.

use std::{
    fs,
    sync::Arc,
    time::{Duration, Instant},
};

use eagle_resp::{OwnedArgs, RespValue};
use eagle_shard::search::IndexCatalog;
use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, TestCluster, text},
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
};

const OPTIONS: [&str; 2] = ["--shards", "2"];

/// Sends a space-separated command. Each `?` is replaced by the next of `values`.
fn send_command(conn: &mut RawClient, line: &str, values: &[&str]) -> RespValue {
    let mut values = values.iter();
    let fill = |word| if word == "?" { values.next().copied().expect("a value") } else { word };
    conn.call(&line.split(' ').map(fill).collect::<Vec<_>>())
}

/// The numbers below `count`, each after a prefix, with a separator between them.
fn list(prefix: &str, separator: &str, count: usize) -> String {
    (0..count).map(|number| format!("{prefix}{number}")).collect::<Vec<_>>().join(separator)
}

/// A node with an index, and a document in it.
fn start() -> (ServerProcess, RawClient) {
    let node = ServerProcess::eagledb(&["--shards", "2", "--pool", "none"]);
    let mut conn = RawClient::connect(node.address());
    send_command(&mut conn, "FT.CONFIG SET TIMEOUT 0", &[]);
    send_command(&mut conn, "FT.CREATE i SCHEMA n NUMERIC t TEXT g TAG", &[]);
    send_command(&mut conn, "HSET doc n 19999 t ? g 19999", &["sea eagle"]);
    (node, conn)
}

/// Waits until a query finds `count` documents.
fn wait_for_count(conn: &mut RawClient, index: &str, query: &str, count: i64) {
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    loop {
        let reply = send_command(conn, "FT.SEARCH ? ? LIMIT 0 0 TIMEOUT 0", &[index, query]);
        if reply == RespValue::Array(vec![RespValue::Integer(count)]) {
            return;
        }
        assert!(Instant::now() < deadline, "{reply:?}");
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// The value of the last property of the only row.
fn computed(reply: &RespValue) -> String {
    let RespValue::Array(rows) = reply else { panic!("{}", text(reply)) };
    let [_, RespValue::Array(row)] = &rows[..] else { panic!("{rows:?}") };
    text(row.last().expect("a property"))
}

#[test]
fn long_flat_lists_work() {
    // Only the last of 20,000 alternatives matches. Operators still apply from left to right.
    let (_node, mut conn) = start();
    for (expression, expected) in [
        (list("@n==", " || ", 20_000), "1"),
        (list("@n!=", " && ", 20_000), "0"),
        (list("", " - ", 20_000), "-199990000"),
        (list("1 * ", " + ", 20_000), "199990000"),
    ] {
        let reply = send_command(&mut conn, "FT.AGGREGATE i * APPLY ? AS x", &[&expression]);
        assert_eq!(computed(&reply), expected, "{expression:.40}");
    }
    wait_for_count(&mut conn, "i", &list("@n==", " | ", 20_000), 1);
    wait_for_count(&mut conn, "i", &format!("@g:{{{}}}", list("", "|", 20_000)), 1);
    send_command(&mut conn, "JSON.SET j $ [-1,19999]", &[]);
    let path = format!("$[?({})]", list("@==", " || ", 20_000));
    assert_eq!(text(&send_command(&mut conn, "JSON.GET j ?", &[&path])), "[19999]");
}

#[test]
fn requests_beyond_the_limits_are_refused() {
    // Deep ones, long ones, and short ones that multiply a value.
    let (_node, mut conn) = start();
    let long = "x".repeat(1 << 20);
    send_command(&mut conn, "JSON.SET j $ ?", &[&format!("[\"{long}\"]")]);
    let aggregate = |stage: &str, count| format!("FT.AGGREGATE i *{}", stage.repeat(count));
    let concat = format!("$[?(concat(@{}) == 'a')]", ", @".repeat(100_000));
    for (line, value, expected) in [
        (aggregate(" FILTER ?", 1), "(".repeat(100_000), "nested too deeply"),
        (aggregate(" FILTER ?", 1), "1+".repeat(3 << 20) + "1", "more than 4194304 bytes"),
        (aggregate(" GROUPBY 0 REDUCE TOLIST 1 @n AS n", 50_000), String::new(), "limited to"),
        (aggregate(" APPLY format('%s%s',@t,@t) AS t", 60), String::new(), "function 'format'"),
        ("FT.SEARCH i ?".to_owned(), "-".repeat(100_000), "nested too deeply"),
        ("FT.SEARCH i ?".to_owned(), "|".repeat(2 << 20), "more than 1048576 terms"),
        (format!("FT.SEARCH i @g:{{{}a}} PARAMS 2 p ?", "$p|".repeat(100_000)), long, "parameters"),
        ("FT.CREATE k FILTER ? SCHEMA n TAG".to_owned(), "1+".repeat(3 << 20) + "1", "4194304"),
        ("JSON.GET j ?".to_owned(), format!("$[?{}", "(".repeat(100_000)), "fewer parentheses"),
        ("JSON.GET j ?".to_owned(), format!("${}", ".*".repeat(2 << 20)), "a shorter path"),
        ("JSON.GET j ?".to_owned(), concat, "ERR "),
    ] {
        let reply = text(&send_command(&mut conn, &line, &[&value]));
        assert!(reply.contains(expected), "{line:.60}: {reply:.200}");
    }
}

#[test]
fn the_largest_slop_allows_any_distance() {
    let (_node, mut conn) = start();
    wait_for_count(&mut conn, "i", "(eagle sea)=>{$slop: 4294967295}", 1);
}

#[test]
fn long_words_are_matched_fuzzily() {
    // The whole matrix of edit distances would have 10^11 cells.
    let (_node, mut conn) = start();
    let word = "ab".repeat(160_000);
    send_command(&mut conn, "HSET long t ?", &[&format!("x{word}yz")]);
    wait_for_count(&mut conn, "i", &format!("%%%{word}%%%"), 1);
    wait_for_count(&mut conn, "i", &format!("%%{word}%%"), 0);
}

#[test]
fn numbers_and_texts_are_sorted_together() {
    // Strings compare with each other by bytes but with numbers by value, which is not a total
    // order.
    let (_node, mut conn) = start();
    for number in 0..300 {
        send_command(
            &mut conn,
            "HSET ? n ?",
            &[&format!("d{number}"), &(number * 7 % 300).to_string()],
        );
    }
    let line = "FT.AGGREGATE i @n<300 APPLY case(@n%2,to_str(@n),@n) AS x SORTBY 1 @x MAX 300";
    let RespValue::Array(rows) = send_command(&mut conn, line, &[]) else { panic!("rows") };
    let mut texts: Vec<String> = (1..300).step_by(2).map(|odd| odd.to_string()).collect();
    texts.sort();
    let expected: Vec<String> = (0..300).step_by(2).map(|n| n.to_string()).chain(texts).collect();
    let value = |row: &RespValue| computed(&RespValue::Array(vec![RespValue::Null, row.clone()]));
    assert_eq!(rows[1..].iter().map(value).collect::<Vec<_>>(), expected);
}

#[test]
fn accepted_definitions_outlive_a_crash() {
    // A long filter, and added attributes whose names are options of the attribute before them.
    let mut node = ServerProcess::eagledb(&OPTIONS);
    let mut conn = RawClient::connect(node.address());
    let filter = list("@n==", " || ", 20_000);
    assert_eq!(
        text(&send_command(&mut conn, "FT.CREATE i FILTER ? SCHEMA t TEXT", &[&filter])),
        "OK"
    );
    for added in ["weight NUMERIC", "sortable TAG", "separator TEXT"] {
        assert_eq!(
            text(&send_command(&mut conn, &format!("FT.ALTER i SCHEMA ADD {added}"), &[])),
            "OK"
        );
    }
    send_command(&mut conn, "FT.ALIASADD other i", &[]);
    assert!(text(&send_command(&mut conn, "FT.CREATE other SCHEMA t TEXT", &[])).contains("alias"));
    send_command(&mut conn, "HSET in n 19999 weight 5 sortable a separator b", &[]);
    send_command(&mut conn, "HSET out n 20000 weight 5 sortable a separator b", &[]);
    node.signal("KILL");
    node.wait(CLUSTER_TIMEOUT).expect("it ends");
    let node = ServerProcess::start_in(&eagledb_path(), &node.dir_handle(), &OPTIONS);
    let replica = ServerProcess::eagledb(&["--replicaof", "127.0.0.1", &node.port().to_string()]);
    for server in [&node, &replica] {
        let query = "@weight:[5 5] @sortable:{a} @separator:b";
        wait_for_count(&mut RawClient::connect(server.address()), "other", query, 1);
    }
}

#[test]
fn definitions_of_earlier_releases_open() {
    // They stored filters of any length, attribute names that parse as options, and indexes named
    // like an alias. Files and the Raft log hold the same commands.
    let filter = list("@n==", "||", 500_000);
    let commands = [
        &format!("ft._createifnx long FILTER {filter} SCHEMA n NUMERIC"),
        "ft._createifnx altered SCHEMA t TEXT weight NUMERIC sortable TAG",
        "ft._createifnx hidden SCHEMA t TEXT",
        "ft.aliasupdate hidden altered",
    ];
    let commands: [OwnedArgs; 4] =
        commands.map(|line| line.split(' ').map(str::as_bytes).collect());
    let dir = Arc::new(tempfile::tempdir().expect("a directory"));
    let stored = IndexCatalog::default().with_cluster_definitions(&commands, 1).dump();
    fs::write(dir.path().join("eagle.search"), stored).expect("a file");
    let node = ServerProcess::start_in(&eagledb_path(), &dir, &OPTIONS);
    let mut conn = RawClient::connect(node.address());
    send_command(&mut conn, "HSET doc n 499999 weight 5 sortable a", &[]);
    wait_for_count(&mut conn, "long", "*", 1);
    wait_for_count(&mut conn, "hidden", "@weight:[5 5] @sortable:{a}", 1);
}

#[test]
#[ignore = "needs redis-cli"]
fn a_cluster_takes_a_long_filter_and_refuses_what_no_frame_holds() {
    // All nodes index with the filter, including one that replays it from its log.
    let mut cluster = TestCluster::start(3, &["--shards", "1", "--pool", "none"]);
    cluster.create(3);
    let mut conn = cluster.connect(0);
    let reply = send_command(&mut conn, "FT.DICTADD words ?", &[&"\x01".repeat(3 << 20)]);
    assert!(text(&reply).contains("limited to"), "{reply:?}");
    let filter = list("@n==", " || ", 20_000);
    assert_eq!(
        text(&send_command(&mut conn, "FT.CREATE i FILTER ? SCHEMA n NUMERIC", &[&filter])),
        "OK"
    );
    cluster.nodes[1].restart("KILL");
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    // Each key belongs to the node with the same index.
    for (node, key) in ["b", "c", "a"].into_iter().enumerate() {
        while send_command(&mut cluster.connect(node), "HSET ? n 19999", &[key])
            != RespValue::Integer(1)
        {
            assert!(Instant::now() < deadline, "node {node} takes no write");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
    wait_for_count(&mut cluster.connect(1), "i", "*", 3);
}
