//! Tests whole pool files: a fixture of each format version must load with its contents intact, and
//! `eagle-node check` and the quarantine must report corruption accurately.
//!
//! `tests/fixtures/pool-v*.jsonl` are pools in the quarantine format, with zeros omitted. A change
//! that can no longer read them needs a new format version. `pool-current.jsonl` is what this code
//! writes, which may place the same records in other extents. `deploy/generate.sh` writes it, and
//! the fixture of the current version, if they are missing.

mod format_11;
mod types;

use std::{
    fmt::Write as _,
    fs,
    path::{Path, PathBuf},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use eagle_pmem::{
    DamageKind, FORMAT_VERSION, FORMAT_VERSION_BASE, PoolFile, SlotMap, Superblock, TransactionId,
    TransactionMark, TransactionStep, read_quarantine,
};
use eagle_resp::{OwnedArgs, Protocol, Reply};
use eagle_shard::{
    ReplayError, WorkBudget,
    call::{Call, DbId, UnixMs},
    command::{self, lookup::SpecLookup, request_check},
    shard::{Shard, ShardConfig},
    value::EncodingLimits,
};
use eagle_tests::process::run_eagledb;

const NOW: UnixMs = UnixMs(1_700_000_000_000);
const EXTENT: u64 = 64 << 10;
const PAGE: usize = 4096;

pub(crate) fn superblock() -> Superblock {
    Superblock {
        version: FORMAT_VERSION_BASE,
        generation: 0,
        pool_id: 42,
        shard: 0,
        shards: 1,
        slot_map: SlotMap::Modulo,
        extent_bytes: EXTENT as usize,
        hash_seed: 7,
        boot_id: [9; 16],
        set_version: 0,
        file_bytes_min: 0,
        stable_epoch: 0,
        colocation_patterns_id: 0,
    }
}

fn execute(shard: &mut Shard, db: u16, argv: &[&[u8]]) -> Vec<u8> {
    let lookup = SpecLookup::new(command::all_commands());
    let mut args = OwnedArgs::default();
    argv.iter().for_each(|word| args.push(word));
    let request_check::ResolvedCommand::Known(spec) =
        request_check::resolve_command(&lookup, args.as_args())
    else {
        panic!("a command")
    };
    let mut out = Vec::new();
    let reply = Reply::new(&mut out, Protocol::Resp2);
    shard.execute(&mut Call {
        spec,
        args: args.as_args(),
        db: DbId(db),
        now: NOW,
        first_key_hash: None,
        sources: &[],
        reply,
    });
    // The fixtures have a record for each command. Asking for the log's end keeps the next command
    // from replacing the last one.
    let _end = shard.log_tail();
    out
}

fn execute_line(shard: &mut Shard, db: u16, line: &str) -> String {
    let argv: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
    String::from_utf8(execute(shard, db, &argv)).expect("text")
}

/// Loads a pool file completely.
fn load(path: &Path, accept_damage: bool) -> Result<Shard, ReplayError> {
    let pool = PoolFile::open(path).expect("a pool");
    let mut shard =
        Shard::with_pool(&ShardConfig::default(), pool, None, accept_damage).expect("addresses");
    while shard.load_progress().is_some_and(|loading| loading.bytes_done < loading.bytes_total) {
        shard.continue_loading(NOW, 1000)?;
    }
    shard.continue_loading(NOW, 1)?;
    Ok(shard)
}

/// Writes the pending commit to the file.
fn commit(shard: &mut Shard, path: &Path) {
    use std::os::unix::fs::FileExt;
    let file = fs::File::options().write(true).open(path).expect("a file");
    let due = shard.commit();
    let (position, ranges) = (due.position, due.ranges.to_vec());
    for range in ranges {
        file.write_all_at(shard.pool_bytes(range.clone()), range.start).expect("a write");
    }
    shard.on_written(position);
    let is_all = position == shard.log_position();
    let marker = shard.begin_sync();
    shard.end_sync(marker);
    if !is_all {
        commit(shard, path);
    }
}

/// Writes two transactions: one in two parts, and one that never commits and must be rolled back.
fn write_transactions(shard: &mut Shard, path: &Path) {
    let transaction = |number| TransactionId { epoch: 1, coordinator: 0, number };
    let last = TransactionStep::Prepare([0].into_iter().collect());
    let pieces = [
        ("SET string value", 1, TransactionStep::PieceEnd),
        ("SET string lost", 2, TransactionStep::PieceEnd),
        ("HSET packed one 1", 1, last),
        ("DEL name", 2, TransactionStep::PieceEnd),
    ];
    for (line, number, step) in pieces {
        shard.begin_group();
        execute_line(shard, 0, line);
        shard.end_group(Some(&TransactionMark { id: transaction(number), step }));
    }
    shard.append_transaction_commit(transaction(1));
    commit(shard, path);
}

fn empty_pool(path: &Path) -> Shard {
    PoolFile::create(path, &superblock()).expect("a pool");
    let mut shard = load(path, false).expect("an empty pool");
    while shard.load_progress().is_some() {
        commit(&mut shard, path);
    }
    shard
}

/// Builds a pool with every kind of record.
fn build_pool(path: &Path) {
    let mut shard = empty_pool(path);
    // A third field makes a hash large.
    let mut limits = EncodingLimits::default();
    limits.hash.entries_max = 2;
    shard.set_packed_limits(limits);
    let long = "y".repeat(100);
    for line in [
        "SET string value",
        "SET number 12345",
        "SET expires later PXAT 1800000000000",
        "SETRANGE large 70000 end",
        "HSET packed one 1 two 2",
        &format!("HSET hash long {long} short 1 gone 2"),
        "HDEL hash gone",
        "SET gone value",
        "DEL gone",
        "SET renamed value",
        "RENAME renamed name",
        &format!("SET expired value PXAT {}", NOW.0 + 1),
    ] {
        execute_line(&mut shard, 0, line);
        commit(&mut shard, path);
    }
    // List nodes with some items removed, and items that are not in a node yet.
    let mut push = "RPUSH list".to_owned();
    for nth in 0..330 {
        let _ = write!(push, " {nth:0>50}");
    }
    execute_line(&mut shard, 0, &push);
    commit(&mut shard, path);
    (1..=12).for_each(|id| {
        drop(execute_line(&mut shard, 0, &format!("XADD stream {id}-1 name {id:0>400} size {id}")));
    });
    for line in [
        "LPOP list 3",
        "RPUSH list last",
        "LPUSH list first",
        "LSET list 100 set",
        "XDEL stream 5-1",
    ] {
        execute_line(&mut shard, 0, line);
        commit(&mut shard, path);
    }
    write_later_formats(&mut shard, path);
    // The expired key is removed by a roll record.
    shard.run_background(UnixMs(NOW.0 + 2), WorkBudget { records: 1000, is_idle: true });
    execute_line(&mut shard, 2, "SET flushed value");
    execute_line(&mut shard, 2, "FLUSHDB");
    execute_line(&mut shard, 2, "SET third value");
    execute_line(&mut shard, 0, "SWAPDB 1 2");
    write_transactions(&mut shard, path);
    for _ in 0..20 {
        commit(&mut shard, path);
    }
}

/// Writes the records that were added after version 5.
fn write_later_formats(shard: &mut Shard, path: &Path) {
    // A patched chunk after a hole.
    for line in [&format!("SETRANGE patched 66000 {}", "y".repeat(2000)), "SETBIT patched 536001 0"]
    {
        execute_line(shard, 0, line);
        commit(shard, path);
    }
    // A packed document with a patch, a large document, and a Bloom filter.
    let zeros = format!("\"{}\"", "\\u0000".repeat(4000));
    for line in [
        "JSON.SET document $ {\"a\":[1,2.5,\"x\",null],\"b\":{\"c\":true}}",
        "JSON.NUMINCRBY document $.a[0] 41",
        &format!("JSON.SET wide $ [{}]", vec![zeros; 40].join(",")),
        "JSON.SET wide $[20] {\"changed\":-1}",
        "BF.ADD filter one",
        "BF.ADD filter two",
    ] {
        execute_line(shard, 0, line);
        commit(shard, path);
    }
    // Shared records of a set lose their key or another member, and one gets a new member.
    for line in [&large_set_line(), "SREM set m0 m6", "SADD set new"] {
        execute_line(shard, 0, line);
        commit(shard, path);
    }
    // Pending entries of a large stream.
    for line in [
        "XGROUP CREATE stream g 0",
        "XREADGROUP GROUP g a COUNT 4 STREAMS stream >",
        "XCLAIM stream g b 0 2-1",
        "XACK stream g 3-1",
    ] {
        execute_line(shard, 0, line);
        commit(shard, path);
    }
    for line in deep_stack_commands() {
        execute_line(shard, 0, &line);
        commit(shard, path);
    }
    write_levels(shard, path);
}

/// A command that creates a large set, whose records are all full.
fn large_set_line() -> String {
    (0..132).fold("SADD set".to_owned(), |line, nth| format!("{line} m{nth}"))
}

/// Commands that write six levels of patches, and a patch with edits.
fn deep_stack_commands() -> Vec<String> {
    let elements: Vec<_> = (0..300).map(|element| element.to_string()).collect();
    let mut lines =
        vec!["SETRANGE deep 2000 -".to_owned(), format!("PFADD sparse {}", elements.join(" "))];
    for nth in 0..7 {
        lines.extend([format!("APPEND deep {nth:060}"), format!("PFADD sparse new{nth}")]);
    }
    lines
}

/// Compares their keys with those of a shard without patches, and deletes them.
fn check_deep_stacks(shard: &mut Shard) {
    let config = ShardConfig { is_memory_only: true, ..ShardConfig::default() };
    let mut model = Shard::new(config).expect("a shard");
    deep_stack_commands().iter().for_each(|line| drop(execute_line(&mut model, 0, line)));
    for key in [&b"deep"[..], b"sparse"] {
        assert!(execute(shard, 0, &[b"GETDEL", key]) == execute(&mut model, 0, &[b"GET", key]));
    }
}

/// Writes split values and three levels of patches. A transaction on them is rolled back.
fn write_levels(shard: &mut Shard, path: &Path) {
    let text = |letter: &str| letter.repeat(60);
    let mut lines = vec![
        format!("HSET session agent {}", "a".repeat(90)),
        format!("SET text {}", "-".repeat(2000)),
        format!("RPUSH items {}", vec![text("-"); 40].join(" ")),
        "PEXPIREAT text 1800000000000".to_owned(),
        "PEXPIREAT items 1800000000000".to_owned(),
    ];
    for (at, letter) in ["a", "b", "c"].into_iter().enumerate() {
        lines.push(format!("SETRANGE text {at} {}", text(letter)));
        lines.push(format!("SETRANGE chunks {} {}", 70_000 + at, text(letter)));
        lines.push(format!("LSET items {at} {}", text(letter)));
    }
    lines.push("RENAME items moved".to_owned());
    for line in lines {
        execute_line(shard, 0, &line);
        commit(shard, path);
    }
    shard.begin_group();
    for line in
        ["SETRANGE text 0 lost", "PERSIST text", "LPOP moved", "SETBIT chunks 560000 1"].repeat(12)
    {
        execute_line(shard, 0, line);
    }
    let id = TransactionId { epoch: 1, coordinator: 0, number: 2 };
    shard.end_group(Some(&TransactionMark { id, step: TransactionStep::PieceEnd }));
}

/// Checks and deletes the keys of [`write_levels`].
fn check_levels(shard: &mut Shard) {
    for (line, expected) in [
        ("OBJECT ENCODING session", "$9\r\nhashtable\r\n"),
        ("GETRANGE text 0 3", "$4\r\nabcc\r\n"),
        ("GETRANGE text 61 62", "$2\r\nc-\r\n"),
        ("PEXPIRETIME text", ":1800000000000\r\n"),
        ("GETRANGE chunks 69999 70003", "$5\r\n\0abcc\r\n"),
        (&format!("LPOS moved {}", "c".repeat(60)), ":2\r\n"),
        (&format!("LPOS moved {}", "-".repeat(60)), ":3\r\n"),
        ("LLEN moved", ":40\r\n"),
        ("DEL session text chunks moved items", ":4\r\n"),
    ] {
        assert_eq!(execute_line(shard, 0, line), expected, "{line}");
    }
}

/// Checks the contents of the pool built above. Lists and streams were added in version 5, chunk
/// patches in version 6, and documents and Bloom filters in version 7.
fn check_contents(shard: &mut Shard, version: u32) {
    if version >= 7 {
        for (line, expected) in [
            ("TYPE document", "+ReJSON-RL\r\n"),
            ("JSON.GET document", "$38\r\n{\"a\":[42,2.5,\"x\",null],\"b\":{\"c\":true}}\r\n"),
            ("JSON.ARRLEN wide", ":40\r\n"),
            ("JSON.GET wide $[20]", "$16\r\n[{\"changed\":-1}]\r\n"),
            ("JSON.STRLEN wide $[21]", "*1\r\n:4000\r\n"),
            ("BF.MEXISTS filter one two three", "*3\r\n:1\r\n:1\r\n:0\r\n"),
            ("DEL document wide filter", ":3\r\n"),
        ] {
            assert_eq!(execute_line(shard, 0, line), expected, "{line}");
        }
    }
    if version >= 6 {
        for (line, expected) in [
            ("STRLEN patched", ":68000\r\n"),
            ("GETRANGE patched 65999 66000", "$2\r\n\0y\r\n"),
            ("GETRANGE patched 66999 67001", "$3\r\ny9y\r\n"),
            ("DEL patched", ":1\r\n"),
        ] {
            assert_eq!(execute_line(shard, 0, line), expected, "{line}");
        }
    }
    if version >= 5 {
        for (line, expected) in [
            ("LLEN list", ":329\r\n".to_owned()),
            ("LINDEX list 0", "$5\r\nfirst\r\n".to_owned()),
            ("LINDEX list 1", format!("$50\r\n{:0>50}\r\n", 3)),
            ("LINDEX list 100", "$3\r\nset\r\n".to_owned()),
            ("LINDEX list -2", format!("$50\r\n{:0>50}\r\n", 329)),
            ("LINDEX list -1", "$4\r\nlast\r\n".to_owned()),
            ("XLEN stream", ":11\r\n".to_owned()),
            (
                "XRANGE stream 4-2 6-1",
                format!(
                    "*1\r\n*2\r\n$3\r\n6-1\r\n*4\r\n$4\r\nname\r\n$400\r\n{:0>400}\r\n$4\r\n\
                     size\r\n$1\r\n6\r\n",
                    6
                ),
            ),
            ("DEL list stream", ":2\r\n".to_owned()),
        ] {
            assert_eq!(execute_line(shard, 0, line), expected, "{line}");
        }
    }
    for (db, line, expected) in [
        (0, "GET string", "$5\r\nvalue\r\n"),
        (0, "GET number", "$5\r\n12345\r\n"),
        (0, "OBJECT ENCODING number", "$3\r\nint\r\n"),
        (0, "PEXPIRETIME expires", ":1800000000000\r\n"),
        (0, "STRLEN large", ":70003\r\n"),
        (0, "GETRANGE large 69998 -1", "$5\r\n\0\0end\r\n"),
        (0, "HGETALL packed", "*4\r\n$3\r\none\r\n$1\r\n1\r\n$3\r\ntwo\r\n$1\r\n2\r\n"),
        (0, "HLEN hash", ":2\r\n"),
        (0, "HGET hash short", "$1\r\n1\r\n"),
        (0, "HSTRLEN hash long", ":100\r\n"),
        (0, "EXISTS gone expired", ":0\r\n"),
        (0, "GET name", "$5\r\nvalue\r\n"),
        (0, "DBSIZE", ":7\r\n"),
        (1, "GET third", "$5\r\nvalue\r\n"),
        (1, "DBSIZE", ":1\r\n"),
        (2, "DBSIZE", ":0\r\n"),
    ] {
        assert_eq!(execute_line(shard, db, line), expected, "{line}");
    }
}

fn fixture(version: u32) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("fixtures/pool-v{version}.jsonl"))
}

/// Writes a pool as a fixture, omitting all-zero pages and the trailing zeros of the others.
fn bless(pool: &Path, to: &Path) {
    let file = fs::read(pool).expect("a pool");
    let mut jsonl = format!(
        "{{\"eagle_quarantine\":1,\"pool\":\"shard-00.pool\",\"pool_id\":42,\"extent_bytes\":{EXTENT}}}\n"
    );
    for (nth, page) in file.chunks(512).enumerate() {
        let len = page.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        if len > 0 {
            let (byte, base64) = (nth * 512, STANDARD.encode(&page[..len]));
            let _ = writeln!(
                jsonl,
                "{{\"byte\":{byte},\"len\":{len},\"extent\":0,\"what\":\"bytes\",\"base64\":\"{base64}\"}}"
            );
        }
    }
    fs::write(to, jsonl).expect("a fixture");
}

/// Expands the fixture of a version into a pool file.
fn restore(version: u32, to: &Path) {
    expand(&fixture(version), to);
}

fn expand(fixture: &Path, to: &Path) {
    let pieces = read_quarantine(fixture).expect("a fixture");
    let mut file = vec![0; 8192 + 128 * EXTENT as usize];
    for piece in pieces {
        let start = usize::try_from(piece.byte).expect("64 bits");
        file[start..start + piece.bytes.len()].copy_from_slice(&piece.bytes);
    }
    fs::write(to, file).expect("a file");
}

/// The format of [`build_pool`]. [`types`] and [`format_11`] test what later ones add.
const LAYOUT_VERSION: u32 = 9;

#[test]
fn pools_of_every_format_version_load_intact() {
    // Each fixture was written by the release that had that format.
    let dir = tempfile::tempdir().expect("a directory");
    // Versions that no release wrote have no fixture.
    let versions: Vec<u32> =
        (1..=FORMAT_VERSION).filter(|version| fixture(*version).exists()).collect();
    assert!([1, 2, 3, 5, 6, 7, 8, LAYOUT_VERSION].iter().all(|version| versions.contains(version)));
    let without_type = [format_11::VERSION, eagle_pmem::BATCH_FORMAT_VERSION];
    for version in (LAYOUT_VERSION + 1..=FORMAT_VERSION).filter(|it| !without_type.contains(it)) {
        assert!(eagle_shard::types::TYPES.iter().any(|it| it.format_version == version));
    }
    for version in versions {
        let path = dir.path().join(format!("v{version}.pool"));
        restore(version, &path);
        let mut shard =
            load(&path, false).unwrap_or_else(|error| panic!("version {version}: {error}"));
        if version >= 9 {
            assert_eq!(execute_line(&mut shard, 0, "SREM set m0 m6 new"), ":1\r\n");
            let line = large_set_line().replace("SADD", "SREM");
            assert_eq!(execute_line(&mut shard, 0, &line), ":130\r\n");
            check_deep_stacks(&mut shard);
            for (consumer, count) in [("a", ":2\r\n"), ("b", ":1\r\n")] {
                let line = format!("XGROUP DELCONSUMER stream g {consumer}");
                assert_eq!(execute_line(&mut shard, 0, &line), count);
            }
        }
        if version >= 8 {
            check_levels(&mut shard);
        }
        check_contents(&mut shard, version);
        shard.check().expect("a consistent shard");
    }
}

#[test]
fn a_new_pool_matches_its_fixture_byte_for_byte() {
    // The comparison is byte for byte, because any format change needs a new version.
    let dir = tempfile::tempdir().expect("a directory");
    let [made, stored] = ["made.pool", "kept.pool"].map(|name| dir.path().join(name));
    build_pool(&made);
    let current = fixture(LAYOUT_VERSION).with_file_name("pool-current.jsonl");
    for path in [&fixture(LAYOUT_VERSION), &current] {
        if std::env::var_os("EAGLE_BLESS").is_some() && !path.exists() {
            bless(&made, path);
        }
    }
    expand(&current, &stored);
    let (made, stored) = (fs::read(&made).expect("a pool"), fs::read(&stored).expect("a pool"));
    let differs = made.iter().zip(&stored).position(|(made, stored)| made != stored);
    assert_eq!(differs, None, "the first differing byte");
}

#[test]
fn a_pool_gets_a_version_with_the_first_record_that_needs_it() {
    // Until then an older release can open it.
    let dir = tempfile::tempdir().expect("a directory");
    let text = |len| "x".repeat(len);
    let cases = [
        (format!("SET a {}; SET b 1; EXPIRE b 9; HSET h f v; SETBIT c 999999 1", text(8000)), 6),
        ("JSON.SET a $ 1".to_owned(), 7),
        (large_set_line(), 9),
        ("CF.ADD a v".to_owned(), 9),
        ("ARSET a 0 v".to_owned(), 10),
        ("VADD a VALUES 2 1 0 v".to_owned(), 10),
        ("TS.ADD a 1 1".to_owned(), 10),
        (format!("SET a {}", text(9000)), 8),
        (format!("SET a {}; EXPIRE a 9", text(600)), 8),
        (format!("HSET a f {}", text(65)), 8),
        (format!("SETRANGE a 70000 {}; APPEND a b", text(60)), 8),
        (format!("SETBIT a 99999 1{}", format!("; APPEND a {}", text(600)).repeat(4)), 9),
        (format!("{}; PFADD sparse a; PFADD sparse b", deep_stack_commands()[1]), 9),
        ("XADD s 1 f v; XGROUP CREATE s g 0".to_owned(), 6),
        ("XADD s 1 f v; XGROUP CREATE s g 0; XREADGROUP GROUP g c STREAMS s >".to_owned(), 9),
    ];
    for (nth, (lines, version)) in cases.into_iter().enumerate() {
        let path = dir.path().join(format!("{nth}.pool"));
        let mut shard = empty_pool(&path);
        lines.split("; ").for_each(|line| drop(execute_line(&mut shard, 0, line)));
        (0..3).for_each(|_| commit(&mut shard, &path));
        drop(shard);
        assert_eq!(PoolFile::open(&path).expect("a pool").superblock().version, version, "{nth}");
    }
}

/// Runs the `check` subcommand on a directory.
fn run_check(dir: &Path, argv: &[&str]) -> (String, i32) {
    let (code, text) =
        run_eagledb(&[&["check", "--dir", dir.to_str().expect("text")], argv].concat());
    (text, code)
}

#[test]
fn check_classifies_pools_without_changing_them() {
    // Covers an intact pool, a flipped bit (whose offset is reported), a lost superblock, and a
    // directory that is empty or in use.
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("shard-00.pool");
    let (output, code) = run_check(dir.path(), &[]);
    assert!(code == 2 && output.contains("no pools"), "{output}");
    restore(FORMAT_VERSION_BASE, &path);
    let intact = fs::read(&path).expect("a pool");
    let (output, code) = run_check(dir.path(), &[]);
    assert!(
        code == 0 && output.contains("shard-00.pool: sound") && output.contains("keys: 11"),
        "{output}"
    );
    let (output, code) = run_check(dir.path(), &["--json"]);
    assert!(
        code == 0
            && output.contains("\"condition\": \"sound\"")
            && output.contains("\"damage\": []"),
        "{output}"
    );

    let at = intact.windows(5).position(|bytes| bytes == b"12345").expect("the value");
    let mut damaged = intact.clone();
    damaged[at] ^= 4;
    fs::write(&path, &damaged).expect("a file");
    let (output, code) = run_check(dir.path(), &["--json"]);
    assert!(
        code == 1
            && output.contains("\"condition\": \"damaged\"")
            && output.contains("\"what\": \"records\""),
        "{output}"
    );
    let offset = output
        .split("\"byte\": ")
        .nth(1)
        .and_then(|rest| rest.split(',').next())
        .expect("an offset");
    let offset: usize = offset.parse().expect("a number");
    assert!(offset < at && at < offset + 64, "{offset} for {at}");
    assert_eq!(fs::read(&path).expect("a pool"), damaged, "nothing is written");
    assert_eq!(fs::read_dir(dir.path()).expect("a directory").count(), 1, "no other file either");

    let mut one_copy = intact.clone();
    one_copy[100] ^= 1;
    fs::write(&path, &one_copy).expect("a file");
    assert_eq!(run_check(dir.path(), &[]).1, 1, "one copy of the superblock");
    load(&path, false).expect("the other copy is as good");
    one_copy[PAGE + 100] ^= 1;
    fs::write(&path, &one_copy).expect("a file");
    let (output, code) = run_check(dir.path(), &[]);
    assert!(code == 2 && output.contains("checksum"), "{output}");
    let lock = fs::File::create(dir.path().join("eagle.lock")).expect("a file");
    lock.try_lock().expect("a lock");
    assert_eq!(run_check(dir.path(), &[]).1, 2, "the directory is locked");
    assert_eq!(run_eagledb(&["check", "--nonsense"]).0, 2);
}

#[test]
fn corrupt_bytes_are_quarantined_before_they_are_dropped() {
    // Without accept-damage the pool is rejected and unchanged. With it, the corrupt bytes are
    // counted and saved in a quarantine file next to the pool, and the rest then opens normally.
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("shard-00.pool");
    restore(FORMAT_VERSION_BASE, &path);
    let mut file = fs::read(&path).expect("a pool");
    let at = file.windows(5).position(|bytes| bytes == b"12345").expect("the value");
    file[at] ^= 4;
    fs::write(&path, &file).expect("a file");
    let Err(ReplayError::Damaged(report)) = load(&path, false) else { panic!("damage is refused") };
    let [damage] = report.damage[..] else { panic!("one place") };
    assert!(damage.kind == DamageKind::Records && damage.range(u64::MAX).contains(&(at as u64)));
    assert_eq!(fs::read(&path).expect("a pool"), file, "refused, nothing is changed");

    let mut shard = load(&path, true).expect("damage is accepted");
    let (quarantine, bytes) = shard.recovery_report().quarantine.clone().expect("a quarantine");
    assert!(quarantine.to_string_lossy().ends_with("shard-00.quarantine-1700000000"));
    let stored = read_quarantine(&quarantine).expect("a quarantine");
    let range = damage.range(u64::MAX);
    assert_eq!(
        (stored.len(), stored[0].byte, stored[0].kind.as_str()),
        (1, range.start, "records")
    );
    assert_eq!(stored[0].bytes, file[range.start as usize..range.end as usize]);
    assert_eq!(bytes, range.end - range.start);
    assert_eq!(fs::read(&path).expect("a pool"), file, "until it is committed, nothing is changed");
    assert_eq!(execute_line(&mut shard, 0, "GET number"), "$-1\r\n");
    while shard.load_progress().is_some() {
        commit(&mut shard, &path);
    }
    let again = load(&path, false).expect("no damage is left");
    assert_eq!(again.recovery_report().quarantine, None);
}

#[test]
fn what_a_start_drops_is_set_aside() {
    // No marker follows the last commit. Only the three newest files stay.
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("shard-00.pool");
    restore(FORMAT_VERSION_BASE, &path);
    let mut shard = load(&path, false).expect("a pool");
    while shard.load_progress().is_some() {
        commit(&mut shard, &path);
    }
    for line in ["SET x kept", "SET y unreadable", "SET z readable-too"] {
        execute_line(&mut shard, 0, line);
    }
    commit(&mut shard, &path);
    let mut file = fs::read(&path).expect("a pool");
    let at = memchr::memmem::find(&file, b"unreadable").expect("the value");
    file[at] ^= 4;
    fs::write(&path, &file).expect("a file");
    for nth in 0..5 {
        let mut shard = load(&path, false).expect("it looks like an unfinished write");
        assert_eq!(execute_line(&mut shard, 0, "EXISTS x y z"), ":1\r\n");
        let copy = shard.recovery_report().dropped_copy.clone().expect("a loss");
        let (copy, _) = copy.expect("the disk has space");
        assert_eq!(copy, path.with_extension(format!("dropped-{}", NOW.0 / 1000 + nth)));
        let [stored] = &read_quarantine(&copy).expect("a file")[..] else { panic!("one range") };
        assert!(stored.byte < at as u64 && file[stored.byte as usize..].starts_with(&stored.bytes));
        assert!(memchr::memmem::find(&stored.bytes, b"readable-too").is_some());
        let files = fs::read_dir(dir.path()).expect("a directory").count() as u64;
        assert_eq!(files, 2 + nth.min(2));
    }
}

#[test]
fn a_damaged_record_leaves_no_member_twice_in_a_set() {
    // The record that removed `m1` is lost, which revives the one before it. `m1` has meanwhile
    // joined another record. One copy is removed, and stays so at the next start.
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("shard-00.pool");
    let mut shard = empty_pool(&path);
    for line in [&large_set_line(), "SREM set m1", "SREM set m5", "SADD set m1", "SET a b"] {
        execute_line(&mut shard, 0, line);
        (0..3).for_each(|_| commit(&mut shard, &path));
    }
    drop(shard);
    let mut file = fs::read(&path).expect("a pool");
    let at = file.windows(5).position(|bytes| bytes == b"m0\x02m2").expect("the record");
    file[at] ^= 4;
    fs::write(&path, &file).expect("a file");
    for (accept_damage, replayed) in [(true, ":132\r\n"), (false, ":131\r\n")] {
        let mut shard = load(&path, accept_damage).expect("a pool");
        assert_eq!(execute_line(&mut shard, 0, "SCARD set"), replayed);
        while shard.load_progress().is_some() {
            commit(&mut shard, &path);
        }
        assert_eq!(execute_line(&mut shard, 0, "SCARD set"), ":131\r\n");
        assert_eq!(execute_line(&mut shard, 0, "SISMEMBER set m1"), ":1\r\n");
        commit(&mut shard, &path);
        shard.check().expect("a consistent shard");
    }
}
