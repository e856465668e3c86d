//! Tests that a search sees each document once or fails, while slots move and nodes fail.

use std::sync::atomic::AtomicUsize;

use super::*;

/// The number of documents. All are in slot 3300.
const DOCUMENTS: usize = 150;

/// Three nodes, of which the first has all slots and the documents.
fn cluster_with_documents() -> TestCluster {
    let cluster = TestCluster::start(3, &["--shards", "2"]);
    retry_until_ok(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    let (port, bus) = (cluster.port(0).to_string(), cluster.nodes[0].bus_port.to_string());
    for node in [1, 2] {
        retry_until_ok(&cluster, node, &["CLUSTER", "MEET", "127.0.0.1", &port, &bus]);
    }
    retry_until_ok(&cluster, 0, &["FT.CREATE", "i", "SCHEMA", "t", "TEXT", "n", "NUMERIC"]);
    let mut client = ClusterClient::new(cluster.port(0));
    for number in 0..DOCUMENTS {
        client.request(&[
            "HSET",
            &format!("{{b}}{number}"),
            "t",
            "eagle",
            "n",
            &number.to_string(),
        ]);
    }
    for node in 0..3 {
        wait_until(&cluster, "it finds the documents", || search(&mut cluster.connect(node), 0));
    }
    cluster
}

/// Runs one of two searches, and checks its results. Returns false if it fails.
fn search(conn: &mut RawClient, turn: usize) -> bool {
    let line = match turn % 2 {
        0 => "FT.SEARCH i eagle LIMIT 0 1000 TIMEOUT 0",
        _ => "FT.AGGREGATE i * GROUPBY 0 REDUCE COUNT 0 REDUCE SUM 1 @n TIMEOUT 0",
    };
    let reply = conn.call(&line.split(' ').collect::<Vec<_>>());
    let RespValue::Array(items) = reply else { return false };
    if let [_, RespValue::Array(row)] = &items[..] {
        let expected = [DOCUMENTS, (0..DOCUMENTS).sum()].map(|number| number.to_string());
        assert_eq!([text(&row[1]), text(&row[3])], expected);
    } else {
        assert_eq!(
            (&items[0], items.len() - 1),
            (&RespValue::Integer(DOCUMENTS as i64), 2 * DOCUMENTS)
        );
    }
    true
}

/// The number of documents in an index, once a search succeeds.
fn count_documents(cluster: &TestCluster, index: &str) -> usize {
    let args = ["FT.SEARCH", index, "*", "NOCONTENT", "LIMIT", "0", "1000", "TIMEOUT", "0"];
    wait::wait_for(|| match cluster.connect(0).call(&args) {
        RespValue::Array(items) => Ok(items.len() - 1),
        error => Err(text(&error)),
    })
}

/// Sends a command that returns a cursor until it succeeds. Returns its rows and the cursor.
pub(super) fn cursor_rows(cluster: &TestCluster, node: usize, line: &str) -> (Vec<RespValue>, i64) {
    let args: Vec<&str> = line.split(' ').collect();
    eagle_tests::wait::wait_for(|| match cluster.connect(node).call(&args) {
        RespValue::Array(parts) => match &parts[..] {
            [RespValue::Array(rows), RespValue::Integer(id)] => Ok((rows[1..].to_vec(), *id)),
            _ => panic!("{parts:?}"),
        },
        error => Err(text(&error)),
    })
}

/// Searches on all nodes while `work` runs. It gets the number of successful searches so far.
fn while_clients_search(cluster: &TestCluster, work: impl FnOnce(&AtomicUsize)) {
    let (stop, complete) = (&AtomicBool::new(false), &AtomicUsize::new(0));
    thread::scope(|scope| {
        for node in 0..cluster.nodes.len() {
            let mut conn = cluster.connect(node);
            scope.spawn(move || {
                for turn in (node..).take_while(|_| !stop.load(Ordering::Acquire)) {
                    complete.fetch_add(usize::from(search(&mut conn, turn)), Ordering::AcqRel);
                    thread::sleep(CLIENT_PAUSE);
                }
            });
        }
        let done = catch_unwind(AssertUnwindSafe(|| work(complete)));
        stop.store(true, Ordering::Release);
        done.expect("the work has succeeded");
    });
}

#[test]
#[ignore = "slow"]
fn searches_are_complete_while_slots_move() {
    // Key by key to a node without slots and on to another, and then back atomically. A cursor
    // is read after each move.
    let cluster = cluster_with_documents();
    let ids = [0, 1, 2].map(|node| cluster.id(node));
    let open = "FT.AGGREGATE i * LOAD 2 @n @t SORTBY 1 @n MAX 1000 WITHCURSOR COUNT 40";
    let (mut rows, cursor) = cursor_rows(&cluster, 0, open);
    let mut read =
        || rows.extend(cursor_rows(&cluster, 0, &format!("FT.CURSOR READ i {cursor}")).0);
    while_clients_search(&cluster, |complete| {
        for from in [0, 1] {
            assert_eq!(cluster.move_slot(&ids, SlotId::of(b"b"), 1), Some((from, from + 1)));
            let is_known = |node: usize| {
                let reply = cluster.connect(node).call(&["EXISTS", "{b}0"]);
                !text(&reply).starts_with("ASK")
                    && (node == from + 1) == (reply == RespValue::Integer(1))
            };
            wait_until(&cluster, "all nodes know the owner", || (0..3).all(is_known));
            read();
        }
        let args = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "3300", "3300", "NODE", &ids[0]];
        retry_until_ok(&cluster, 2, &args);
        let source = cluster.nodes[2].process.address();
        wait_until(&cluster, "the slot moves", || migration_state(source) == "success");
        let before = complete.load(Ordering::Acquire);
        wait_until(&cluster, "searches succeed", || complete.load(Ordering::Acquire) > before + 5);
    });
    read();
    let row = |n: usize| ["n", &n.to_string(), "t", "eagle"].map(|it| RespValue::Bulk(it.into()));
    assert_eq!(rows, (0..DOCUMENTS).map(|n| RespValue::Array(row(n).into())).collect::<Vec<_>>());
}

#[test]
fn searches_are_complete_or_fail_while_primaries_change() {
    // A replica takes over. Then that node is killed while no replica can replace it.
    let cluster = cluster_with_documents();
    retry_until_ok(&cluster, 1, &["CLUSTER", "REPLICATE", &cluster.id(0)]);
    await_in_sync(&cluster, 0, 1);
    retry_until_ok(
        &cluster,
        0,
        &["FT._CREATEIFNX", "late", "SKIPINITIALSCAN", "SCHEMA", "t", "TAG"],
    );
    assert_eq!(count_documents(&cluster, "late"), 0);
    while_clients_search(&cluster, |complete| {
        fail_over(&cluster, 1);
        let before = complete.load(Ordering::Acquire);
        wait_until(&cluster, "searches succeed", || complete.load(Ordering::Acquire) > before + 5);
    });
    // The replica got the documents first, as it does if they overtake an earlier definition.
    assert_eq!(count_documents(&cluster, "late"), DOCUMENTS);
    let mut cluster = cluster;
    for node in &mut cluster.nodes[..2] {
        node.process.signal("KILL");
        node.process.wait(CLUSTER_TIMEOUT).expect("it ends");
    }
    assert!(!search(&mut cluster.connect(2), 0) && !search(&mut cluster.connect(2), 1));
}

#[test]
fn an_index_that_a_node_may_learn_late_skips_no_document() {
    // A suspended node cannot confirm the definition, so all nodes index the existing keys.
    let cluster = cluster_with_documents();
    cluster.await_voters(3);
    cluster.nodes[2].process.signal("STOP");
    for line in [
        "FT._CREATEIFNX late SKIPINITIALSCAN SCHEMA t TAG",
        "FT.SYNUPDATE i birds SKIPINITIALSCAN eagle hawk",
    ] {
        retry_until_ok(&cluster, 1, &Vec::from_iter(line.split(' ')));
    }
    cluster.nodes[2].process.signal("CONT");
    for (index, query) in [("late", "*"), ("i", "hawk")] {
        wait_until(&cluster, "it finds all documents", || {
            let reply = cluster.connect(0).call(&["FT.SEARCH", index, query, "LIMIT", "0", "0"]);
            reply == RespValue::Array(vec![RespValue::Integer(DOCUMENTS as i64)])
        });
    }
}

#[test]
fn no_documents_are_dropped_while_slots_move() {
    // The target is suspended, so the migration lasts.
    let cluster = cluster_with_documents();
    cluster.await_voters(3);
    let (target, drop) = (cluster.id(2), ["FT.DROPINDEX", "i", "DD"]);
    cluster.nodes[2].process.signal("STOP");
    let args = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "3300", "3300", "NODE", &target];
    retry_until_ok(&cluster, 0, &args);
    let is_refused = || text(&cluster.connect(0).call(&drop)).ends_with("while slots move");
    wait_until(&cluster, "the drop is refused", is_refused);
    cluster.nodes[2].process.signal("CONT");
    assert_eq!(count_documents(&cluster, "i"), DOCUMENTS);
    retry_until_ok(&cluster, 0, &drop);
    assert_eq!(cluster.key_counts(), [0; 3]);
}
