//! What fits a limit on memory or disk space is accepted, and what does not is refused without a
//! restart.

use std::{collections::BTreeSet, fs, os::unix::fs::MetadataExt as _};

use eagle_resp::RespValue;
use eagle_shard::spec::{CommandRoute, MultiKeyPlan};
use eagle_tests::{mount::TmpfsMount, process::ServerProcess, wait::wait_until};
use rustix::process::{Pid, Resource, Rlimit, prlimit};

use crate::group_network::{Connection, PATIENCE, info_field, show, words};

fn connect(server: &ServerProcess) -> Connection {
    Connection::open(server.address(), PATIENCE).expect("it listens")
}

/// The reply to the last of these lines.
fn run_lines(client: &mut Connection, lines: impl Iterator<Item = String>) -> String {
    let lines: Vec<String> = lines.collect();
    let requests: Vec<_> = lines.iter().map(|line| words(line)).collect();
    show(
        &client
            .pipeline(&requests)
            .unwrap_or_else(|| panic!("a restart at {:.60}", lines.join(";"))),
    )
}

fn run_transaction(client: &mut Connection, lines: &str) -> String {
    run_lines(client, format!("MULTI;{lines};EXEC").split(';').map(str::to_owned))
}

#[test]
fn renewed_sessions_take_no_more_of_a_limit() {
    // That holds on the replica too, and while most of the limit is free for later sessions.
    const SESSIONS: usize = 5000;
    for limit in ["--maxmemory", "--pool-size-max"] {
        let servers = [0; 2].map(|_| ServerProcess::eagledb(&["--shards", "1", limit, "4mb"]));
        let [mut primary, mut replica] = servers.each_ref().map(connect);
        assert_eq!(replica.text(&format!("REPLICAOF 127.0.0.1 {}", servers[0].port())), "OK");
        wait_until("the link", || replica.text("INFO").contains("master_link_status:up"));
        let [before, after] = [format!("SET # {:0150} EX 3600", 0), "EXPIRE # 7200".to_owned()]
            .map(|line| {
                let lines = (0..SESSIONS).map(|nth| line.replace('#', &nth.to_string()));
                assert_eq!(run_lines(&mut primary, lines.chain(["WAIT 1 0".to_owned()])), "1");
                [&mut primary, &mut replica].map(|client| {
                    let info = client.text("INFO everything");
                    info_field(&info, "log_data_bytes").parse::<u64>().expect("a number")
                })
            });
        let is_same = |nth: usize| after[nth] <= before[nth] + before[nth] / 100;
        assert!(is_same(0) && is_same(1), "{limit}: from {before:?} to {after:?}");
    }
}

#[test]
fn a_write_of_known_size_is_refused_without_a_restart() {
    // The limit on file sizes stands in for the disk. A `#` becomes the number of the write.
    let pairs = |count: usize, key_len: usize, len: usize| -> String {
        let (key, value) = ("k".repeat(key_len), "v".repeat(len));
        Vec::from_iter((0..count).map(|nth| format!("{key}#:{nth} {value}"))).join(" ")
    };
    for line in [
        format!("SET {}", pairs(1, 1, 3_000_000)),
        format!("APPEND {}", pairs(1, 1, 3_000_000)),
        format!("MSET {}", pairs(60, 1, 66_000)),
        format!("MSET {}", pairs(4000, 1000, 1)),
        format!("MSET {}", pairs(1, 1_100_000, 1_000_000)),
        format!("JSON.MSET # $ [{}1]", format!("\"{:0999}\",", 0).repeat(2000)),
    ] {
        let server = ServerProcess::eagledb(&["--shards", "1"]);
        let limit = Rlimit { current: Some(30 << 20), maximum: Some(30 << 20) };
        prlimit(Pid::from_raw(server.pid() as i32), Resource::Fsize, limit).expect("it is ours");
        let mut client = connect(&server);
        let accepted = (0..30).position(|nth| {
            run_transaction(&mut client, &line.replace('#', &nth.to_string())).contains("OOM")
        });
        assert!(accepted >= Some(2), "{line:.20}: {accepted:?}");
    }
}

#[test]
fn samples_are_refused_if_their_rules_would_outgrow_other_shards() {
    // Each sample closes a bucket of 20 rules. A limit on file sizes stands in for the disk.
    let server = ServerProcess::eagledb(&["--shards", "4"]);
    let limit = Rlimit { current: Some(16 << 20), maximum: Some(16 << 20) };
    prlimit(Pid::from_raw(server.pid() as i32), Resource::Fsize, limit).expect("it is ours");
    let mut client = connect(&server);
    let rules = (0..20).flat_map(|nth| {
        [format!("TS.CREATE {nth}"), format!("TS.CREATERULE s {nth} AGGREGATION sum 10")]
    });
    assert_eq!(run_lines(&mut client, ["TS.CREATE s".into()].into_iter().chain(rules)), "OK");
    let samples = String::from_iter((1..20_000).map(|nth| format!(" s {nth}0 {nth}.1")));
    assert!(run_lines(&mut client, [format!("TS.MADD{samples}")].into_iter()).contains("OOM"));
    assert_eq!(client.text("TS.ADD s 1 1"), "1");
}

#[test]
fn a_series_is_renamed_with_all_its_rules_or_not_at_all() {
    // Each destination stores the new name. With `{s}`, the series stays on its shard.
    for (shards, tag) in [("1", ""), ("4", "{s}"), ("4", "{d}")] {
        let server = ServerProcess::eagledb(&["--shards", shards]);
        let limit = Rlimit { current: Some(12 << 20), maximum: Some(12 << 20) };
        prlimit(Pid::from_raw(server.pid() as i32), Resource::Fsize, limit).expect("it is ours");
        let mut client = connect(&server);
        let rules = (0..64 * shards.parse::<u32>().expect("a number")).flat_map(|nth| {
            [format!("TS.CREATE {nth}"), format!("TS.CREATERULE s {nth} AGGREGATION sum 10")]
        });
        assert_eq!(run_lines(&mut client, ["TS.CREATE s".into()].into_iter().chain(rules)), "OK");
        for kb in (20..200).rev().step_by(10) {
            let name = format!("{tag}{}", "n".repeat(kb << 10));
            let is_renamed = client.text(&format!("RENAME s {name}")) == "OK";
            assert_eq!(client.text("EXISTS s") == "0", is_renamed, "{shards} {tag}: {kb} KB");
            if is_renamed {
                assert!(kb < 190 && client.text("TS.INFO 63").contains(&name));
                break;
            }
        }
        assert_eq!(client.text("EXISTS s"), "0", "a short name fits");
    }
}

#[test]
fn removals_of_samples_with_rules_do_not_restart_a_full_server() {
    // Each rewrites buckets on other shards. They go on until one is refused.
    let server = ServerProcess::eagledb(&["--shards", "4"]);
    let limit = Rlimit { current: Some(12 << 20), maximum: Some(12 << 20) };
    prlimit(Pid::from_raw(server.pid() as i32), Resource::Fsize, limit).expect("it is ours");
    let mut client = connect(&server);
    let rules = (0..32).flat_map(|nth| {
        [format!("TS.CREATE {nth}"), format!("TS.CREATERULE s {nth} AGGREGATION sum 2")]
    });
    let samples = (1..4000).map(|nth| format!("TS.ADD s {nth} {nth}.1"));
    run_lines(&mut client, ["TS.CREATE s".into()].into_iter().chain(rules).chain(samples));
    run_lines(&mut client, (0..1000).map(|nth| format!("SET k{nth} {:050000}", 0)));
    assert!(client.text(&format!("SET last {:050000}", 0)).contains("OOM"));
    run_lines(&mut client, (1..2000).map(|nth| format!("TS.DEL s {0} {0}", 2 * nth)));
    assert_eq!(client.text("DEL k0"), "1");
}

#[test]
fn a_new_series_is_refused_if_the_labels_of_its_rules_do_not_fit() {
    // Each of its 32 destinations gets a copy of them.
    let policy = Vec::from_iter((1..=32).map(|nth| format!("sum:{nth}s:0s"))).join(";");
    let server = ServerProcess::eagledb(&["--shards", "4", "--ts-compaction-policy", &policy]);
    let limit = Rlimit { current: Some(12 << 20), maximum: Some(12 << 20) };
    prlimit(Pid::from_raw(server.pid() as i32), Resource::Fsize, limit).expect("it is ours");
    let mut client = connect(&server);
    let labels = String::from_iter((0..8).map(|nth| format!(" {nth} {}", "v".repeat(60_000))));
    let mut add = |nth: &u32| {
        run_lines(&mut client, [format!("TS.ADD s{nth} 1 1 LABELS{labels}")].into_iter())
    };
    let refused = (0..20).find(|nth| add(nth).contains("OOM")).expect("the pools fill up");
    assert_eq!(client.text(&format!("EXISTS s{refused}")), "0");
}

#[test]
fn the_rest_of_an_extent_beyond_the_allocated_space_is_allocated() {
    // Later writes to it need no admission, so they must succeed after the disk has filled up.
    let server = ServerProcess::eagledb(&["--shards", "1", "--pool", "file"]);
    let mut client = connect(&server);
    let pool = || fs::metadata(server.dir().join("shard-00.pool")).expect("a pool");
    assert_eq!(client.text("SET first 1"), "OK");
    wait_until("the pool has spare extents", || pool().len() > 4 << 20);
    let lines = (0..6).map(|nth| format!("SADD {nth} {}", "v".repeat(3_100_000)));
    run_transaction(&mut client, &Vec::from_iter(lines).join(";"));
    assert_eq!(client.text("WAITAOF 1 0 0").trim_matches(['[', ']']).get(..1), Some("1"));
    wait_until("it has no hole", || {
        let pool = pool();
        pool.len() % (1 << 20) == 8192 && pool.blocks() * 512 >= pool.len()
    });
}

#[test]
#[ignore = "long: needs the right to mount a tmpfs"]
fn only_certain_copies_make_a_transaction_too_large() {
    // The disk cannot hold 100 copies of `all`. A `#` becomes the number of the repetition.
    let volume = TmpfsMount::new(60);
    let dir = volume.path().to_str().expect("text");
    let server = ServerProcess::eagledb(&["--shards", "2", "--dir", dir]);
    let mut client = connect(&server);
    run_lines(&mut client, (0..10_000).map(|nth| format!("ZADD all {nth} {nth:0100}")));
    assert_eq!(client.text(&format!("ZADD one 1 {:0100}", 1)), "1");
    for (lines, fits) in [
        ("COPY all #", false),
        ("ZUNIONSTORE # 2 one all", false),
        ("ZPOPMIN all;COPY all #", false),
        ("COPY all one", true),
        ("ZINTERSTORE # 2 all one", true),
        ("ZDIFFSTORE # 2 one all", true),
        ("ZRANGESTORE top all 0 9;COPY top # REPLACE", true),
        ("SORT all BY nosort LIMIT 0 9 STORE #", true),
        ("ZREMRANGEBYRANK all 9 -1;COPY all # REPLACE", true),
    ] {
        let all = Vec::from_iter((0..100).map(|nth| lines.replace('#', &nth.to_string())));
        let reply = run_transaction(&mut client, &all.join(";"));
        assert_eq!(!reply.contains("OOM"), fits, "{lines}: {reply}");
    }
}

/// The values of [`MULTI_KEY_WRITES`]. Each is a command that a script runs so often, with a count
/// in `i`. Keys with the tag `{d}` are on the full shard.
const VALUES: [(usize, &str); 16] = [
    (1, "'SET','{a}string',('v'):rep(12e6)"),
    (1, "'RPUSH','{a}list',('v'):rep(12e6)"),
    (3000, "'SADD','{a}set',i..('v'):rep(4000)"),
    (3000, "'GEOADD','{a}zset',1,1,i..('v'):rep(4000)"),
    (1, "'GEOADD','{a}zset',1,1,'center'"),
    (1, "'CMS.INITBYDIM','{a}sketch',100,2"),
    (1, "'CMS.INITBYDIM','{d}sketch',100,2"),
    (1, "'TDIGEST.CREATE','{a}digest'"),
    (1, "'JSON.SET','{a}json','$','[0]'"),
    (1, "'JSON.SET','{d}json','$','['..('0,'):rep(12000)..'0]'"),
    (1, "'TS.CREATE','{d}1'"),
    (1, "'TS.CREATE','{a}16'"),
    (6000, "'ZADD','{d}zset',i,i..('v'):rep(4000)"),
    (1, "'SADD','{d}set','a',('v'):rep(24e6)"),
    (2, "'XGROUP','CREATE',i<2 and '{a}stream' or '{d}stream','g',0,'MKSTREAM'"),
    (200_000, "'XADD',i<2 and '{a}stream' or '{d}stream',i,'n',i"),
];

/// Each write command with several keys. `<N>` stands for a text of N thousand bytes. Those before
/// the empty line write more than the full shard has room for.
const MULTI_KEY_WRITES: &str = r#"MSET {a}new 1 {d}new <12000>
MSETNX {a}new 1 {d}new <12000>
MSETEX 2 {a}new 1 {d}new <12000>
JSON.MSET {a}json $[0] 1 {d}json $[*] "<1>"
XREADGROUP GROUP g c STREAMS {a}stream {d}stream > >
XREADGROUP GROUP g <12000> COUNT 1 STREAMS {a}stream {d}stream > >
RENAME {a}string {d}new
RENAMENX {a}set {d}new
COPY {a}zset {d}new
BITOP NOT {d}new {a}string
SMOVE {d}set {a}new <24000>
LMOVE {a}list {d}new LEFT LEFT
BLMOVE {a}list {d}new LEFT LEFT 1
LMOVEM {a}list {d}new LEFT LEFT
BLMOVEM {a}list {d}new LEFT LEFT 1
RPOPLPUSH {a}list {d}new
BRPOPLPUSH {a}list {d}new 1
SORT {a}set BY nosort STORE {d}new
SINTERSTORE {d}new {a}set
SUNIONSTORE {d}new {a}set
SDIFFSTORE {d}new {a}set
ZINTERSTORE {d}new 1 {a}zset
ZUNIONSTORE {d}new 1 {a}zset
ZDIFFSTORE {d}new 1 {a}zset
ZRANGESTORE {d}new {a}zset 0 -1
GEOSEARCHSTORE {d}new {a}zset FROMLONLAT 1 1 BYRADIUS 1 km
GEORADIUS {a}zset 1 1 1 km STORE {d}new
GEORADIUSBYMEMBER {a}zset center 1 km STORE {d}new

ZMPOP 2 {a}none {d}zset MIN COUNT 2000
BZMPOP 1 2 {a}none {d}zset MIN COUNT 2000
TS.MADD {a}16 1 1 {d}1 41 1
PFMERGE {d}counter {a}none
CMS.MERGE {d}sketch 1 {a}sketch
TDIGEST.MERGE {d}digest 1 {a}digest
TS.CREATERULE {a}16 {d}1 AGGREGATION sum 10
TS.DELETERULE {a}16 {d}1
BZPOPMIN {a}none {d}zset 1
BZPOPMAX {a}none {d}zset 1
BLPOP {d}none {a}list 0.01
BRPOP {d}none {a}list 0.01
LMPOP 2 {d}none {a}list LEFT
BLMPOP 0.01 2 {d}none {a}list LEFT
DEL {a}set {d}set
UNLINK {a}zset {d}zset"#;

#[test]
fn the_cases_cover_each_write_with_several_keys() {
    // A new command needs a line in `MULTI_KEY_WRITES`.
    let specs = eagle_node::table::all_rows().map(|row| row.spec).filter(|spec| {
        let has_one_key = spec.route == CommandRoute::Keys(MultiKeyPlan::Single);
        spec.writes() && spec.route.is_multi_key() && !has_one_key
    });
    let cases = MULTI_KEY_WRITES.lines().filter_map(|line| line.split_once(' '));
    assert_eq!(
        BTreeSet::from_iter(specs.map(|spec| spec.name.to_uppercase())),
        BTreeSet::from_iter(cases.map(|(name, _)| name.to_owned()))
    );
}

#[test]
#[ignore = "slow"]
fn a_write_to_several_shards_is_whole_or_refused() {
    // The limit on file sizes keeps the largest pool from growing. No command restarts the server.
    let server = ServerProcess::eagledb(&["--shards", "4", "--enable-debug-command", "yes"]);
    let mut client = connect(&server);
    for (count, call) in VALUES {
        let script = format!("for i=1,{count} do redis.call({call}) end");
        assert_eq!(client.request(&["EVAL", &script, "0"]), Some(RespValue::Null), "{call}");
    }
    let size = |shard| fs::metadata(server.dir().join(format!("shard-0{shard}.pool")));
    let largest = (0..4).map(|shard| size(shard).expect("a pool").len()).max();
    let limit = Rlimit { current: largest, maximum: None };
    prlimit(Pid::from_raw(server.pid() as i32), Resource::Fsize, limit).expect("it is ours");
    let mut fill = |nth: &u32| client.text(&format!("SET {{d}}fill{nth} {}", "v".repeat(500_000)));
    let filled = (0..).take_while(|nth| fill(nth) == "OK").last().expect("some room");
    (0..10).for_each(|nth| _ = client.text(&format!("DEL {{d}}fill{}", filled - nth)));
    wait_until("a little room", || client.text("SET {d}probe 1") == "OK");
    let (digest, mut is_too_large) = (client.text("DEBUG DIGEST"), true);
    for case in MULTI_KEY_WRITES.lines() {
        if case.is_empty() {
            assert_eq!(client.text("DEBUG DIGEST"), digest);
            is_too_large = false;
            continue;
        }
        let line = case.split_once('<').map_or(case.to_owned(), |(head, rest)| {
            let (count, tail) = rest.split_once('>').expect("its end");
            [head, &"v".repeat(1000 * count.parse::<usize>().expect("a number")), tail].concat()
        });
        let reply = run_lines(&mut client, [line].into_iter());
        assert_eq!(reply.starts_with("OOM"), is_too_large, "{case}: {reply:.100}");
    }
}
