//! Tests a cluster of this release and the previous one, which `EAGLE_PREVIOUS_BIN` names.

use eagle_tests::process::previous_release_path;

use super::{
    definitions::{await_reply, meet},
    search::cursor_rows,
    *,
};

const DOCUMENTS: usize = 60;

/// Each node finds all documents, by a search, an aggregation, a later page and a cursor.
fn assert_searches_are_complete(cluster: &TestCluster, nodes: [usize; 2]) {
    let count = ["FT.SEARCH", "i", "@kind:{a} hello", "LIMIT", "0", "0", "DIALECT", "2"];
    let group =
        ["FT.AGGREGATE", "i", "*", "GROUPBY", "1", "@kind", "REDUCE", "COUNT", "0", "AS", "n"];
    let row = ["kind", "a", "n", &DOCUMENTS.to_string()].map(|text| RespValue::Bulk(text.into()));
    let groups = RespValue::Array(vec![RespValue::Integer(1), RespValue::Array(row.to_vec())]);
    let total = RespValue::Array(vec![RespValue::Integer(DOCUMENTS as i64)]);
    let search: Vec<&str> =
        "FT.SEARCH i * SORTBY n RETURN 1 title LIMIT 20 20".split(' ').collect();
    let title = RespValue::Array(["title", "hello"].map(|it| RespValue::Bulk(it.into())).into());
    let results = (20..40).flat_map(|n| [RespValue::Bulk(format!("d:{n}").into()), title.clone()]);
    let page = [RespValue::Integer(DOCUMENTS as i64)].into_iter().chain(results).collect();
    let page = RespValue::Array(page);
    for node in nodes {
        await_reply(cluster, node, &count, &total);
        await_reply(cluster, node, &group, &groups);
        await_reply(cluster, node, &search, &page);
        let rows = cursor_rows(cluster, node, "FT.AGGREGATE i * LOAD 1 @title WITHCURSOR");
        assert_eq!(rows, (vec![title.clone(); DOCUMENTS], 0));
    }
}

fn migrate(cluster: &TestCluster, slots: &RangeInclusive<u16>, from: usize, to: usize) {
    let (first, last) = (slots.start().to_string(), slots.end().to_string());
    let args = ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", &first, &last, "NODE", &cluster.id(to)];
    retry_until_ok(cluster, from, &args);
    wait_until(cluster, "the slots move", || {
        migration_state(cluster.nodes[from].process.address()) == "success"
    });
}

#[test]
#[ignore = "long: needs the previous release"]
fn both_releases_work_in_one_cluster() {
    // Each group has a node of each release. So replication, failover, slot migration and search
    // all cross between them, in both directions. Then the old nodes are upgraded.
    let previous = previous_release_path();
    let options = ["--shards", "2"];
    let old = || ClusterNode::start_binary(&previous, &options);
    let nodes = vec![old(), ClusterNode::start(&options), ClusterNode::start(&options), old()];
    let mut cluster = TestCluster { nodes };
    retry_until_ok(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "8191"]);
    (1..4).for_each(|node| meet(&cluster, node, 0));
    retry_until_ok(&cluster, 1, &["CLUSTER", "ADDSLOTSRANGE", "8192", "16383"]);
    for primary in [0, 1] {
        retry_until_ok(&cluster, primary + 2, &["CLUSTER", "REPLICATE", &cluster.id(primary)]);
        await_in_sync(&cluster, primary, 1);
    }
    let create = "FT.CREATE i PREFIX 1 d: SCHEMA title TEXT kind TAG SORTABLE n NUMERIC";
    retry_until_ok(&cluster, 1, &create.split(' ').collect::<Vec<_>>());
    let mut client = ClusterClient::new(cluster.port(0));
    for number in 0..DOCUMENTS {
        let (key, n) = (format!("d:{number}"), number.to_string());
        client.request(&["HSET", &key, "title", "hello", "kind", "a", "n", &n]);
    }
    assert_searches_are_complete(&cluster, [0, 1]);

    let slots = 0..=1000;
    while_clients_append(cluster.port(0), &slots, 2, |await_appends| {
        migrate(&cluster, &slots, 0, 1);
        await_appends();
        assert_searches_are_complete(&cluster, [0, 1]);
        migrate(&cluster, &slots, 1, 0);
    });
    let lengths = |cluster: &TestCluster| {
        let mut client = ClusterClient::new(cluster.port(1));
        [0, 1, 2].map(|list| client.request(&["LLEN", &format!("{}:list", key(&slots, list))]))
    };
    let written = lengths(&cluster);
    [2, 3].into_iter().for_each(|replica| fail_over(&cluster, replica));
    assert_searches_are_complete(&cluster, [2, 3]);
    assert_eq!(lengths(&cluster), written);

    fail_over(&cluster, 1);
    for (old, primary) in [(0, 2), (3, 1)] {
        cluster.nodes[old].restart("TERM");
        wait_until(&cluster, "the upgraded node replicates", || cluster.is_link_up(old));
        await_in_sync(&cluster, primary, 1);
        fail_over(&cluster, old);
    }
    assert_searches_are_complete(&cluster, [0, 3]);
    assert_eq!(lengths(&cluster), written);
}
