//! The files, replication streams and configurations of Redis 8.12 and Valkey 9.2. They are built
//! here, because the tests run neither.

use std::fs;

use eagle_resp::RespValue;
use eagle_shard::rdb::{
    self, RdbValue,
    format::{put_number, put_string},
};
use eagle_tests::{
    cluster::text,
    process::ServerProcess,
    raw_client::{RawClient, encode},
    wait::wait_until,
};

use super::{
    call, check, new_folder,
    other_servers::{assert_refused, expiry, file_with, folder_with, item},
    start,
};
use crate::search_import::follow;

const REDIS: &str = "REDIS0017";
const VALKEY: &str = "VALKEY081";
const SKIP: [&str; 2] = ["--skip-unknown", "yes"];
const EVICT: [&str; 2] = ["--maxmemory-policy", "allkeys-lru"];

fn string(bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_string(&mut out, bytes);
    out
}

/// A string with a listpack of short words and of numbers below 128.
fn listpack(words: &str) -> Vec<u8> {
    let items = Vec::from_iter(words.split(' ').map(|word| match word.parse::<u8>() {
        Ok(number) => vec![number, 1],
        Err(_) => [&[0x80 | word.len() as u8], word.as_bytes(), &[word.len() as u8 + 1]].concat(),
    }));
    let (count, items) = (items.len() as u8, items.concat());
    string(&[&[items.len() as u8 + 7, 0, 0, 0, count, 0], &items[..], &[255]].concat())
}

/// The payload, without a checksum, for a key of a file.
fn payload(key: &[u8], version: u8) -> Vec<u8> {
    [&key[..1], &key[2 + usize::from(key[1])..], &[version], &[0; 9]].concat()
}

fn restore_line(name: &str, key: &[u8], version: u8) -> Vec<u8> {
    [format!("RESTORE {name} 0 ").as_bytes(), &payload(key, version), b" REPLACE"].concat()
}

fn integers<const N: usize>(numbers: [i64; N]) -> String {
    text(&RespValue::Array(numbers.map(RespValue::Integer).to_vec()))
}

fn await_key(replica: &ServerProcess, key: &str) {
    wait_until(key, || call(replica, &format!("EXISTS {key}")) == "1");
}

/// The hash `z 5 name Ada` in each encoding that has its template inline.
fn inline_hashes() -> [Vec<u8>; 4] {
    [
        [item(29, "a #0"), listpack("z name"), listpack("9 5 Ada")].concat(),
        [item(29, "b #1 #2 z name"), listpack("9 5 Ada")].concat(),
        [item(31, "c #0"), listpack("z name"), vec![0xc0, 5], string(b"Ada")].concat(),
        item(31, "d #1 #2 z name 5 Ada"),
    ]
}

#[test]
fn hashes_with_templates_are_loaded_as_hashes() {
    // From a snapshot, an AOF's base, a full sync and `RESTORE`. Other threads read the plain keys
    // in between, and the large hash arrives as commands.
    let items = [
        item(242, "#7 #2 z name"),
        item(242, "#0 #1 other"),
        item(0, "plain v"),
        [expiry(1 << 44), item(30, "e"), listpack("7 5 Ada")].concat(),
        [item(32, "large #0"), string(&vec![b'x'; 300_000])].concat(),
        inline_hashes().concat(),
        item(0, "string v"),
        item(32, "f #7 5 Ada"),
    ];
    let (file, aof) = (file_with(REDIS, &items), new_folder());
    fs::write(aof.path().join("appendonly.aof"), &file).expect("a file");
    let lines = [restore_line("restored", &inline_hashes()[0], 15)];
    let (replica, _primary) = follow(file, &lines, &[]);
    await_key(&replica, "restored");
    let from_file = start(&folder_with(REDIS, &items), &["--shards", "8"]);
    for server in [from_file, start(&aof, &["--shards", "1"]), replica] {
        for key in ["a", "b", "c", "d", "e", "f"] {
            let lines = ["HLEN @", "HGET @ z", "HGET @ name"].map(|line| line.replace('@', key));
            assert_eq!(lines.map(|line| call(&server, &line)), ["2", "5", "Ada"], "{key}");
        }
        assert_eq!(call(&server, "HSTRLEN large other"), "300000");
        assert_eq!(call(&server, "PEXPIRETIME e"), (1_u64 << 44).to_string());
    }
    for key in inline_hashes() {
        let fields = ["z", "5", "name", "Ada"].into_iter().collect();
        assert_eq!(rdb::load(&payload(&key, 17)), Ok(RdbValue::Hash(fields)));
        // Dragonfly and Valkey mean something else by these numbers.
        assert!([9, 81].iter().all(|version| rdb::load(&payload(&key, *version)).is_err()));
        assert!((3..key.len()).all(|len| rdb::load(&payload(&key[..len], 17)).is_err()));
        assert!(rdb::load(&payload(&[&key[..], &[0]].concat(), 17)).is_err());
    }
}

#[test]
fn a_hash_that_does_not_match_its_template_is_refused() {
    // An unknown ID, too few and too many values, an unknown encoding, and a repeated name. Then a
    // repeated ID, and a template without names.
    let template = item(242, "#7 #2 z name");
    let with = |other| folder_with(REDIS, &[template.clone(), other]);
    for hash in [
        item(32, "h #8 5 Ada"),
        [item(30, "h"), listpack("7 5")].concat(),
        [item(30, "h"), listpack("7 5 Ada more")].concat(),
        item(31, "h #2 #1 z 5"),
        item(31, "h #1 #2 z z 5 6"),
    ] {
        assert_refused(&with(hash), "key 'h' (hash): its template or values are malformed");
    }
    assert_refused(&with(template.clone()), "it is damaged");
    assert_refused(&with(item(242, "#8 #0")), "it is damaged");
    assert_refused(&folder_with(VALKEY, &[template]), "unknown opcode 242");
}

#[test]
fn sets_with_expiring_members_are_named_or_skipped() {
    // In both encodings, in a file and in a stream. Without an expiry left, they are loaded.
    let set = |kind, name, members| [item(kind, name), vec![1; 8], members].concat();
    let items = [
        set(34, "packed", listpack("a 99 b 0")),
        set(35, "table", item(2, "#0 b #1 a")),
        set(34, "small", listpack("a 0 b 0")),
        set(35, "large", [item(2, "#0 a #0"), string(&vec![b'x'; 300_000])].concat()),
    ];
    let folder = folder_with(REDIS, &items);
    assert_refused(&folder, "SPERSIST; key 'table' (set): members of a set cannot expire");
    let server = start(&folder, &SKIP);
    let lines = ["DBSIZE", "SCARD small", "SCARD large", "SINTERCARD 2 small large"];
    assert_eq!(lines.map(|line| call(&server, line)), ["2", "2", "2", "1"]);

    let dump = file_with(REDIS, &[item(0, "old v")]);
    let lines = [restore_line("old", &items[0], 17), b"SET last v".to_vec()];
    for options in [&[][..], &SKIP] {
        let (replica, _primary) = follow(dump.clone(), &lines, options);
        assert!(replica.wait_for_log("key '(redacted)' (set): members"), "{}", replica.log());
        if options == SKIP {
            await_key(&replica, "last");
            assert_eq!(call(&replica, "EXISTS old"), "0");
        }
    }
}

#[test]
fn a_blessed_key_is_loaded_unless_it_could_be_evicted() {
    // `skip-unknown` accepts that too. The flag comes in a snapshot, or as a command.
    let items = [item(0, "plain v"), expiry(1 << 44), vec![241], item(0, "vip v")];
    let lines = ["MULTI", "BLESS SET vip NO-EVICT", "SET a v", "EXEC", "BLESS CLEAR vip NO-EVICT"];
    let lines = [&lines[..], &["SET last v"]].concat();
    for options in [&[][..], &[EVICT, SKIP].concat()] {
        let (mut aof, folder) = (file_with(REDIS, &items), new_folder());
        let (replica, _primary) = follow(aof.clone(), &lines, options);
        for line in &lines {
            aof.extend(encode(&Vec::from_iter(line.split(' ').map(str::as_bytes))));
        }
        fs::write(folder.path().join("appendonly.aof"), aof).expect("a file");
        for server in [start(&folder, options), replica] {
            await_key(&server, "last");
            assert_eq!(call(&server, "DBSIZE"), "4");
            assert_eq!(call(&server, "PEXPIRETIME vip"), (1_u64 << 44).to_string());
            assert!(server.wait_for_log("1 blessed key, such as '(redacted)'"));
            assert!(server.wait_for_log("Commands that bless keys are left out"));
        }
    }
    let reason = "EagleDB cannot protect a key from eviction";
    let (code, report) = check(folder_with(REDIS, &items).path(), &EVICT);
    assert!(code != 0 && report.contains(&format!("key 'vip': {reason}")), "{report}");
    for (items, lines) in [(&items[..], &[][..]), (&[], &lines[..])] {
        let (replica, _primary) = follow(file_with(REDIS, items), lines, &EVICT);
        assert!(replica.wait_for_log(reason), "{}", replica.log());
    }
}

/// A count-min sketch of 3 rows with 100 counters of `bytes` bytes. A declared size makes it
/// version 1.
fn sketch(name: &str, declared: Option<u8>, bytes: usize, factor: u64) -> Vec<u8> {
    const MODULE_ID: u64 = 0x08c4_a4f9_360f_1000;
    let mut out = item(7, name);
    put_number(&mut out, MODULE_ID + u64::from(declared.is_some()));
    out.extend([2, 0x40, 100, 2, 3, 2, 9]);
    out.extend(declared.into_iter().flat_map(|size| [2, size]));
    let counters =
        (0..300_u64).flat_map(|at| (at % 251 * factor).to_le_bytes().into_iter().take(bytes));
    [out, vec![5], string(&Vec::from_iter(counters)), vec![0]].concat()
}

#[test]
fn count_min_sketches_of_each_cell_size_are_loaded_or_named() {
    // Each equals the sketch of version 0 with the same counts.
    for (size, factor) in [(1, 1), (2, 260), (4, 17_000_000)] {
        let keys = [sketch("k", Some(size), size.into(), factor), sketch("k", None, 4, factor)];
        let [new, old] = keys.map(|key| rdb::load(&payload(&key, 17)).expect("a sketch"));
        assert_eq!(new, old, "{size}");
    }
    let items = [("wide", 8, 8), ("odd", 3, 3), ("short", 4, 2), ("fine", 4, 4), ("small", 1, 1)];
    let items = items.map(|(name, size, bytes)| sketch(name, Some(size), bytes, 1));
    let folder = folder_with(REDIS, &items);
    assert_refused(&folder, "key 'wide' (CMSk-TYPE): EagleDB has no counters of 8 bytes");
    let server = start(&folder, &SKIP);
    assert_eq!([call(&server, "DBSIZE"), call(&server, "EXISTS fine small")], ["2"; 2]);
}

#[test]
fn what_cannot_be_skipped_is_refused_with_a_remedy() {
    // Roaring bitmaps, path hashes, and compressed files.
    for (name, bytes, reason) in [
        ("dump.rdb", file_with(REDIS, &[item(33, "k v")]), "'k' (bitmap): EagleDB has no Roaring"),
        ("dump.rdb", file_with(VALKEY, &[item(23, "k v")]), "'k' (path hash): EagleDB has no"),
        ("dump.rdb", b"VCS\x01\x01\0\x01data".to_vec(), "'rdbcompression yes'"),
        ("appendonly.aof", b"VCS\x01\x01\0\x01data".to_vec(), "'rdbcompression yes'"),
    ] {
        let folder = new_folder();
        fs::write(folder.path().join(name), bytes).expect("a file");
        let (code, report) = check(folder.path(), &SKIP);
        assert!(code != 0 && report.contains(reason), "{report}");
    }
}

#[test]
fn a_far_expiry_of_a_field_becomes_the_latest_that_redis_has() {
    // Valkey allows the year 9999 and beyond. A client still gets the error of Redis.
    let times = [253_402_300_799_000, i64::MAX];
    let [year_9999, last] = times.map(|ms| ms.to_le_bytes().to_vec());
    let hash = [item(22, "file #2 a 1"), year_9999, string(b"b"), string(b"2"), last].concat();
    let expire = format!("HPEXPIREAT stream {} FIELDS 1 a", times[0]);
    let lines = [
        b"HSET stream a 1".to_vec(),
        expire.clone().into_bytes(),
        format!("HSETEX stream PXAT {} FIELDS 1 b 2", times[1]).into_bytes(),
        restore_line("restored", &hash, 80),
    ];
    let (server, _primary) = follow(file_with("VALKEY080", &[hash]), &lines, &[]);
    await_key(&server, "restored");
    for key in ["file", "stream", "restored"] {
        let found = call(&server, &format!("HPEXPIRETIME {key} FIELDS 2 a b"));
        assert_eq!(found, integers([(1 << 46) - 2; 2]), "{key}");
    }
    call(&server, "REPLICAOF NO ONE");
    wait_until("the error", || call(&server, &expire).contains("invalid expire time"));
}

#[test]
fn an_operator_after_the_current_value_is_refused_unless_a_primary_sends_it() {
    // There, `@+1` is the member `+1`.
    let lines = [
        r#"JSON.SET d $ [1,{"+1":2}]"#,
        "JSON.DEL d $[?(@+1==2)]",
        "FT.CREATE i ON JSON SCHEMA $[?(@+1==2)].t AS t TAG",
        "FT.ALTER i SCHEMA ADD $[?(@+1==2)].u AS u TAG",
        "SET last v",
    ];
    let (replica, _primary) = follow(file_with(REDIS, &[]), &lines, &[]);
    await_key(&replica, "last");
    assert_eq!(call(&replica, "JSON.GET d"), "[1]");
    let mut conn = RawClient::connect(replica.address());
    let mut select = |filter| text(&conn.call(&["JSON.GET", "d", &format!("$[?({filter})]")]));
    for filter in ["@+1==2", "@ - -1 == 2", "@*-1<0", "@ * 2 == 2", "@/1==1", "1==@%2", "$+1"] {
        assert!(select(filter).contains("as in (@) + 1"), "{filter}");
    }
    assert_eq!(["(@) + 1 == 2", "count(@*) == 0", "@>-1"].map(&mut select), ["[1]"; 3]);
    assert_eq!(["@-x==1", "@/p==1", "@* + 1 == 2"].map(select), ["[]"; 3]);
    call(&replica, "REPLICAOF NO ONE");
    wait_until("the error", || call(&replica, &lines[2].replace(" i ", " j ")).contains("@+1"));
}

#[test]
fn the_directives_of_newer_servers_are_accepted_unless_they_restrict_access() {
    // The log names those that differ from their defaults.
    let folder = new_folder();
    let path = folder.path().join("redis.conf");
    let path = path.to_str().expect("text");
    for (line, reason) in [
        ("tls-groups X25519", "chosen by rustls"),
        ("tls-expected-peer-name redis", "cannot be required"),
        ("role readers ~* +@read", "ACL roles are not supported"),
        ("user app on nopass role=readers", "line 1"),
        ("preload-file rdb:/backup.rdb", "'load-snapshot'"),
    ] {
        fs::write(path, line).expect("a file");
        let (code, report) = check(folder.path(), &[path]);
        assert!(code != 0 && report.contains(reason), "{report}");
    }
    let lines = "off-cpu-tracking yes\nhash-min-template-entries 0\nstream-stats no\n\
        hash-rdb-load-min-template-entries 4\nbitmap-default-roaring no\nhotkeys-top-k 16\n\
        forkless-infrastructure-enabled yes\nforkless-policy prefer-forkless\n\
        repl-compression 1\nrepl-compression lz4\nrdbcompression no\nrdbcompression zstd\n";
    fs::write(path, lines).expect("a file");
    let server = start(&folder, &["--include", path]);
    assert!(server.wait_for_log("hotkeys-top-k") && server.wait_for_log("snapshots use LZF"));
    let reply =
        RawClient::connect(server.address()).call_raw(&[b"CONFIG", b"GET", b"rdbcompression"]);
    assert!(reply.ends_with(b"yes\r\n"));
}
