//! The rules and labels of time series, which the samples of the type do not keep between commands.

use eagle_resp::RespValue;
use eagle_shard::slot::SlotId;
use eagle_tests::{
    cluster::{TestCluster, text},
    process::ServerProcess,
    raw_client::RawClient,
    wait::{wait_for, wait_until},
};

use super::{
    crash,
    fixture::{DEBUG, start, tag_of_shard},
    info, run,
};
use crate::{
    migration::{migration_state, retry_until_ok},
    resync::{
        await_offset,
        rewind::{await_journal, can_keep_journal, replicate},
    },
};

const POLICY: &str =
    "CONFIG SET ts-compaction-policy sum:10m:0;twa:10m:1d;std.s:10m:0:5m;min:20m:0";

fn flatten(value: &RespValue) -> String {
    match value {
        RespValue::Array(all) => Vec::from_iter(all.iter().map(flatten)).join(" ").trim().into(),
        RespValue::Integer(number) => number.to_string(),
        other => text(other),
    }
}

/// The last reply to these commands.
fn call(server: &ServerProcess, lines: &str) -> String {
    let mut conn = RawClient::connect(server.address());
    let replies = lines.split("; ").map(|it| conn.call_when_ready(&Vec::from_iter(it.split(' '))));
    replies.fold(String::new(), |_, reply| flatten(&reply))
}

/// Closes the bucket before the `nth`, which the previous call has begun.
#[track_caller]
fn add_and_check(server: &ServerProcess, key: &str, nth: u8) {
    call(server, &format!("TS.ADD {key} {}9 2 LABELS a b; TS.ADD {key} {nth}0 5", nth - 1));
    let sum = if nth == 2 { 2 } else { 7 };
    assert_eq!(
        call(server, "TS.MGET FILTER aggregation=SUM"),
        format!("{key}_SUM_10  {}0 {sum}", nth - 1)
    );
}

#[track_caller]
fn assert_converges(replica: &ServerProcess, primary: &ServerProcess) {
    await_offset(replica, info(primary, "master_repl_offset"));
    for line in ["TS.MRANGE - + LATEST WITHLABELS FILTER a=b", "DEBUG DIGEST"] {
        assert_eq!(call(replica, line), call(primary, line));
    }
}

#[test]
fn rules_survive_replication_a_rewind_and_restarts() {
    // Only the first primary has the policy. Its lost write changes keys that it does not name.
    let [primary, early, late] = ["4", "2", "3"].map(|shards| start(&["--shards", shards]));
    replicate(&early, &primary);
    await_offset(&early, 0);
    run(&primary, POLICY);
    add_and_check(&primary, "k", 2);
    replicate(&late, &primary);
    assert_converges(&late, &primary);
    run(&primary, "RENAME k_MIN_20 renamed");
    add_and_check(&primary, "k", 3);
    [&early, &late].iter().for_each(|replica| assert_converges(replica, &primary));
    assert_eq!(info(&primary, "sync_full"), 2);
    drop(early);
    let rewinds = can_keep_journal().then(|| await_journal(&primary, &late)).is_some();
    run(&late, "REPLICAOF NO ONE");
    call(&primary, "TS.ADD k 900 1; TS.ADD k 990 1");
    replicate(&primary, &late);
    add_and_check(&late, "k", 4);
    assert_converges(&primary, &late);
    assert_eq!(info(&late, "eagle_sync_rewinds"), u64::from(rewinds));
    run(&late, "SAVE");
    let file = late.dir().join("snapshots/dump.rdb");
    let loaded = start(&["--load-snapshot", file.to_str().expect("text")]);
    add_and_check(&loaded, "k", 5);
    add_and_check(&crash(loaded, &[]), "k", 6);
}

#[test]
fn a_rule_follows_a_rename_within_a_long_transaction() {
    // Its commands overlap on several shards, also in the batch of a replica.
    let [single, sharded, replica] = ["1", "4", "3"].map(|shards| start(&["--shards", shards]));
    replicate(&replica, &single);
    await_offset(&replica, 0);
    let steps = (0..300).map(|n| {
        format!(
            "TS.CREATE a{n}; TS.CREATE b{n} LABELS a b; \
             TS.CREATERULE a{n} b{n} AGGREGATION sum 10; RENAME a{n} c{n}; RENAME c{n} d{n}; \
             TS.ADD d{n} 1 1; TS.ADD d{n} 11 1; "
        )
    });
    let transaction = format!("MULTI; {}EXEC", String::from_iter(steps));
    assert_eq!(call(&sharded, &transaction), call(&single, &transaction));
    assert_converges(&replica, &single);
    assert_eq!(call(&sharded, "DEBUG DIGEST"), call(&single, "DEBUG DIGEST"));
}

#[test]
fn a_cluster_migrates_rules_and_queries_all_nodes() {
    // The slot moves atomically, and then back key by key.
    let cluster = TestCluster::start(2, &DEBUG);
    retry_until_ok(&cluster, 0, &["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    cluster.meet(1, 0);
    cluster.await_agreement();
    let [first, second] = [0, 1].map(|node| &cluster.nodes[node].process);
    let (ids, slot) = ([0, 1].map(|node| cluster.id(node)), SlotId::of(b"k"));
    run(first, POLICY);
    // Its destinations would be in other slots.
    call(first, "TS.ADD plain 40 1 LABELS a b");
    add_and_check(first, "{k}", 2);
    let [from, to] = [slot.get(), slot.get() + 1].map(|slot| slot.to_string());
    retry_until_ok(
        &cluster,
        0,
        &["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", &from, &to, "NODE", &ids[1]],
    );
    wait_until("the slot moves", || migration_state(first.address()) == "success");
    wait_until("the source deletes its keys", || cluster.key_counts()[0] == 1);
    cluster.await_agreement();
    (3..5).for_each(|nth| add_and_check(second, "{k}", nth));
    for node in [first, second] {
        assert_eq!(call(node, "TS.MRANGE 40 + FILTER a=b GROUPBY a REDUCE sum"), "a=b  40 6");
    }
    assert_eq!(wait_for(|| cluster.move_slot(&ids, slot, 1).ok_or_else(String::new)), (1, 0));
    cluster.await_agreement();
    add_and_check(first, "{k}", 5);
}

#[test]
fn queries_by_labels_follow_permissions_and_databases() {
    // There are more series than a shard reads at once. A write to a destination triggers WATCH.
    let server = start(&[]);
    let lines = (0..1200).map(|nth| format!("TS.ADD k{nth} 1 1 LABELS a b nth {nth}"));
    RawClient::connect(server.address()).run_pipeline(lines);
    run(&server, "ACL SETUSER reader on nopass %R~k1 +@timeseries +multi +exec +eval");
    run(&server, "ACL SETUSER most on nopass ~* +@all -@dangerous");
    run(&server, "ACL SETUSER split on nopass ~k1 +@all (~* +exists) (~k3 +ts.mget)");
    run(&server, "ACL SETUSER elsewhere on nopass ~* +@all db=1");
    for (lines, expected) in [
        ("TS.MRANGE - + FILTER a=b GROUPBY a REDUCE count", "a=b  1 1200"),
        ("AUTH most x; TS.MGET FILTER nth=2", "k2  1 1"),
        ("AUTH split x; TS.MGET FILTER nth=(1,3)", "k1  1 1 k3  1 1"),
        ("AUTH split x; TS.MGET FILTER nth=2", "NOPERM"),
        ("AUTH elsewhere x; TS.MGET FILTER nth=2", "NOPERM"),
        ("AUTH elsewhere x; TS.QUERYINDEX nth=2", "NOPERM"),
        ("AUTH reader x; TS.MGET FILTER nth=1", "k1  1 1"),
        ("AUTH reader x; TS.MGET FILTER nth=(1,2)", "NOPERM"),
        ("AUTH reader x; MULTI; TS.MRANGE - + FILTER nth=2; EXEC", "NOPERM"),
        ("AUTH reader x; EVAL return(redis.pcall(unpack(ARGV))) 0 TS.MGET FILTER nth=2", "NOPERM"),
        (
            "TS.CREATERULE k1 k2 AGGREGATION max 1; WATCH k2; TS.MADD k1 2 2 k1 3 3; MULTI; EXEC",
            "Null",
        ),
        ("SET k1 x; DEL k2; MOVE k3 1; COPY k4 k5 REPLACE; TS.QUERYINDEX nth=(1,2,3,4)", "k4 k5"),
        ("SWAPDB 0 1; TS.QUERYINDEX a=b", "k3"),
        ("FLUSHDB; TS.CREATE k3; TS.CREATE z LABELS a b; TS.QUERYINDEX a=b", "z"),
    ] {
        let reply = call(&server, lines);
        assert!(reply.starts_with(expected), "{lines}: {reply}");
    }
}

#[test]
fn regular_samples_take_little_memory() {
    // A gauge, sampled each second. Retention frees the memory of older samples.
    let server = start(&[]);
    call(&server, "TS.CREATE all; TS.CREATE tenths; TS.CREATE recent RETENTION 100000");
    let sample = |nth: u32| format!("{nth}000 {}", 500 + nth * 7 % 23);
    let lines =
        (1..10_000).map(sample).map(|it| format!("TS.MADD all {it} tenths {it}e-1 recent {it}"));
    RawClient::connect(server.address()).run_pipeline(lines);
    for (key, bytes_max) in [("all", 30_000), ("tenths", 40_000), ("recent", 4000)] {
        let bytes: u32 = call(&server, &format!("MEMORY USAGE {key}")).parse().expect("a number");
        assert!(bytes < bytes_max, "{key}: {bytes}");
    }
    assert_eq!(call(&server, "TS.RANGE tenths 1000 2000"), "1000 50.7 2000 51.4");
    // The estimate of `TS.INFO` holds if the first chunk has a single sample.
    let first_end: u32 = info_field(&server, "all", "endTimestamp").parse().expect("a time");
    call(&server, &format!("TS.DEL all 0 {}", first_end - 1));
    let bytes: u32 = info_field(&server, "all", "memoryUsage").parse().expect("a number");
    assert!((10_000..30_000).contains(&bytes), "{bytes}");
}

/// The first field with this name in `TS.INFO DEBUG`.
fn info_field(server: &ServerProcess, key: &str, name: &str) -> String {
    let reply = call(server, &format!("TS.INFO {key} DEBUG"));
    reply.split(' ').skip_while(|word| *word != name).nth(1).expect("the field").into()
}

#[test]
fn the_default_encoding_only_applies_to_destinations() {
    // Unlike the other directives, which apply to every new series.
    let server = start(&[]);
    call(&server, &format!("{POLICY} ts-encoding uncompressed; TS.ADD k 1 1"));
    let types = ["k", "k_SUM_10"].map(|key| info_field(&server, key, "chunkType"));
    assert_eq!(types, ["compressed", "uncompressed"]);
}

#[test]
fn a_refused_sample_of_several_has_an_event() {
    // The command changes nothing, and still sends it.
    let server = start(&["--notify-keyspace-events", "Kd"]);
    let mut subscriber = RawClient::connect(server.address());
    subscriber.call(&["SUBSCRIBE", "__keyspace@0__:k"]);
    call(&server, "TS.MADD k 1 1; TS.CREATE k");
    assert_eq!(flatten(&subscriber.reply().expect("an event")), "message __keyspace@0__:k ts.add");
}

#[test]
fn a_sample_is_refused_while_the_pool_of_its_destination_is_full() {
    // Otherwise buckets use up the space that is kept for deletes.
    let server = start(&["--shards", "2"]);
    let [key, to] = [0, 1].map(tag_of_shard);
    let rule = format!("TS.CREATERULE {key} {to} AGGREGATION sum 1");
    call(&server, &format!("TS.CREATE {key}; TS.CREATE {to}; {rule}; TS.ADD {key} 0 1"));
    call(&server, "DEBUG STORAGE ENOSPC-GROWTH 1");
    let (mut conn, mut time, mut filler) = (RawClient::connect(server.address()), 0, 0);
    let script = "EVAL return(redis.call('TS.ADD',KEYS[1],#,1)) 1 @";
    for lines in ["TS.ADD @ # 1", "MULTI; TS.ADD @ # 1; EXEC", script] {
        // Compaction may free some space at any time.
        wait_until(lines, || {
            for value in [100_000, 1000, 1].map(|len| "v".repeat(len)) {
                while text(&conn.call(&["SET", &format!("{to}{filler}"), &value])) == "OK" {
                    filler += 1;
                }
            }
            time += 1;
            let reply = call(&server, &lines.replace('@', &key).replace('#', &time.to_string()));
            assert!(!reply.contains("Try again"), "not even a marker fits: {reply}");
            reply.contains("OOM")
        });
    }
    let [samples, buckets] =
        [key, to].map(|it| call(&server, &format!("TS.RANGE {it} - + LATEST")));
    assert_eq!(samples, buckets);
}

#[test]
fn a_late_sample_corrects_a_bucket_that_has_partly_expired() {
    // The reference has no retention. A time-weighted average also changes in the bucket before.
    let server = start(&[]);
    for (kind, last) in [("count", 2900), ("twa", 2900), ("twa", 3000)] {
        let buckets = [0, 1000].map(|retention| {
            call(
                &server,
                &format!("FLUSHALL; TS.CREATE {{k}} RETENTION {retention} CHUNK_SIZE 48"),
            );
            call(&server, &format!("TS.CREATE k; TS.CREATERULE {{k}} k AGGREGATION {kind} 1000"));
            let times = (1..last).step_by(3).chain([last - 1000]);
            let lines = times.map(|time| format!("TS.ADD {{k}} {time} {time}.1 ON_DUPLICATE sum"));
            RawClient::connect(server.address()).run_pipeline(lines);
            call(&server, "TS.RANGE k - + LATEST")
        });
        assert_eq!(buckets[0], buckets[1], "{kind} until {last}");
    }
}

#[test]
fn a_shorter_retention_soon_frees_the_memory() {
    // The new samples are equal, so they fill few chunks.
    let server = start(&[]);
    let old = (1..4000).map(|time| format!("TS.ADD k {time} 0.{time} CHUNK_SIZE 48"));
    let new = (4000..4300).map(|time| format!("TS.ADD k {time} 1"));
    let change = "TS.ALTER k RETENTION 10 CHUNK_SIZE 512".to_owned();
    RawClient::connect(server.address()).run_pipeline(old.chain([change]).chain(new));
    let chunks: u32 = info_field(&server, "k", "chunkCount").parse().expect("a number");
    assert!(chunks < 70, "{chunks}");
}

#[test]
fn a_reply_in_many_slices_is_whole_and_counts_as_client_memory() {
    // Three series of 20,000 rows, alone and merged. Their results fit into 1 MiB, their reply not.
    let server = ServerProcess::eagledb(&["--shards", "2"]);
    for key in ["a", "b", "c"] {
        call(&server, &format!("TS.ADD {key} 0 1234567 LABELS l v; TS.ADD {key} 19999 1234567"));
    }
    let query = "- + AGGREGATION last 1 EMPTY FILTER l=v";
    let rows = |value| (0..20_000).map(move |time| format!("{time} {value}"));
    let series =
        ["a", "b", "c"].map(|key| format!("{key}  {}", Vec::from_iter(rows(1_234_567)).join(" ")));
    assert!(call(&server, &format!("TS.MRANGE {query}")) == series.join(" "));
    assert!(call(&server, &format!("MULTI; TS.MRANGE {query}; EXEC")) == series.join(" "));
    let merged = call(&server, &format!("TS.MREVRANGE {query} GROUPBY l REDUCE sum"));
    assert!(merged == format!("l=v  {}", Vec::from_iter(rows(3 * 1_234_567).rev()).join(" ")));
    call(&server, "CONFIG SET maxmemory-clients 1mb");
    let line = format!("TS.MRANGE {query}");
    let reply = RawClient::connect(server.address()).call(&Vec::from_iter(line.split(' ')));
    assert!(matches!(reply, RespValue::Error(line) if line.starts_with(b"OOM")));
}

#[test]
fn excludeempty_leaves_out_series_without_rows() {
    // The long series is read in windows, so its rows are known only later.
    let server = ServerProcess::eagledb(&["--shards", "2"]);
    call(&server, "TS.CREATE a LABELS l v; TS.CREATE b CHUNK_SIZE 48 UNCOMPRESSED LABELS l v");
    call(&server, "TS.ADD c 5000 7 LABELS l v");
    RawClient::connect(server.address())
        .run_pipeline((0..3000).map(|at| format!("TS.ADD b {at} 1")));
    let long = call(&server, "TS.MRANGE 0 4000 EXCLUDEEMPTY FILTER l=v");
    assert!(long == format!("b  {}", call(&server, "TS.RANGE b - +")));
    for line in [
        "TS.MREVRANGE 4000 + FILTER l=v excludeempty",
        "MULTI; TS.MRANGE - + FILTER_BY_VALUE 2 9 EXCLUDEEMPTY FILTER l=v; EXEC",
    ] {
        assert_eq!(call(&server, line), "c  5000 7", "{line}");
    }
}
