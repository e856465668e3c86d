//! Tests of wide collection ids and of lists of integers, against a shard that has neither.

use std::{fs, path::Path};

use eagle_pmem::PoolFile;
use eagle_shard::{
    FormatLimit,
    shard::{Shard, ShardConfig},
};
use eagle_tests::seeds;
use fastrand::Rng;

use super::{bless, commit, empty_pool, execute_line, expand, large_set_line, load};

pub(super) const VERSION: u32 = 11;

fn volatile(version: u32, is_memory_only: bool) -> Shard {
    let format_limit = FormatLimit::new(version);
    Shard::new(ShardConfig { format_limit, is_memory_only, ..ShardConfig::default() })
        .expect("a shard")
}

/// Pushes integers of 19 digits.
fn push_line(key: &str, count: i64) -> String {
    (0..count).fold(format!("RPUSH {key}"), |line, nth| format!("{line} {}", i64::MAX - nth))
}

/// Writes a pool whose first id follows `id`, and returns its version.
fn write_pool(path: &Path, version: u32, id: u64, lines: &[String]) -> u32 {
    let mut shard = empty_pool(path);
    shard.set_format_limit(FormatLimit::new(version));
    shard.advance_counters(id, 0);
    lines.iter().for_each(|line| drop(execute_line(&mut shard, 0, line)));
    (0..3).for_each(|_| commit(&mut shard, path));
    drop(shard);
    PoolFile::open(path).expect("a pool").superblock().version
}

#[test]
fn a_pool_matches_its_fixture_which_loads_intact() {
    // It has a packed list with a patch, nodes, and elements with a narrow and a wide id.
    let dir = tempfile::tempdir().expect("a directory");
    let [made, stored] = ["made.pool", "kept.pool"].map(|name| dir.path().join(name));
    let fixture = Path::new(env!("CARGO_MANIFEST_DIR")).join("fixtures/pool-additions-v11.jsonl");
    let mut lines = vec![push_line("large", 1300), large_set_line(), push_line("packed", 100)];
    lines.extend(["LPUSH packed -1", "LPUSH packed 300", "SREM set m0"].map(String::from));
    write_pool(&made, VERSION, (1 << 40) - 2, &lines);
    if std::env::var_os("EAGLE_BLESS").is_some() && !fixture.exists() {
        bless(&made, &fixture);
    }
    expand(&fixture, &stored);
    let [one, other] = [&made, &stored].map(|path| fs::read(path).expect("a pool"));
    assert_eq!(one.iter().zip(&other).position(|(one, other)| one != other), None);

    let (mut shard, mut model) = (load(&stored, false).expect("it loads"), volatile(10, true));
    lines.iter().for_each(|line| drop(execute_line(&mut model, 0, line)));
    for line in ["LRANGE large 0 -1", "LRANGE packed 0 -1", "SORT_RO set ALPHA"] {
        assert!(execute_line(&mut shard, 0, line) == execute_line(&mut model, 0, line), "{line}");
    }
}

#[test]
fn a_pool_gets_the_version_only_if_it_is_allowed() {
    // The string is split, and so takes an id, while there are enough of them.
    let (dir, string) = (tempfile::tempdir().expect("a directory"), "x".repeat(9000));
    let cases =
        [(0, push_line("a", 1)), (0, push_line("a", 2000)), (1 << 40, format!("SET a {string}"))];
    for (nth, (id, line)) in cases.into_iter().enumerate() {
        let versions = [10, VERSION].map(|limit| {
            let path = dir.path().join(format!("{nth}-{limit}.pool"));
            write_pool(&path, limit, id, std::slice::from_ref(&line))
        });
        assert_eq!(versions, [6, VERSION], "{nth}");
    }
}

#[test]
fn growth_is_refused_before_the_previous_release_would_reject_an_id() {
    // Finalizing the upgrade ends that.
    let mut shard = volatile(10, false);
    shard.advance_counters((1 << 40) - (1 << 33) - 1, 0);
    assert!(!shard.needs_wide_ids());
    execute_line(&mut shard, 0, &large_set_line());
    assert!(shard.needs_wide_ids());
    shard.config().format_limit.set(VERSION);
    assert!(!shard.needs_wide_ids());
}

#[test]
fn a_long_integer_in_a_list_takes_at_most_12_bytes_of_the_log() {
    // In packed and large lists that grow item by item. As text it takes 20.
    let mut shard = volatile(VERSION, false);
    for len in 1..=5000 {
        execute_line(&mut shard, 0, &push_line("list", 1));
        if [200, 1000, 5000].contains(&len) {
            let bytes = shard.usage().log_live_bytes;
            assert!(bytes <= 12 * len, "{bytes} bytes for {len} items");
        }
    }
}

/// An integer of any length, or with a chance of 1 in `rarity` a text that resembles one.
fn random_item(rng: &mut Rng, rarity: u32) -> String {
    match rng.u32(..rarity) {
        0 => ["01", "-0", "+1", "", "\u{1}", "9223372036854775808"][rng.usize(..6)].to_owned(),
        _ => ([i64::MIN, i64::MAX][rng.usize(..2)] >> rng.u8(..64)).to_string(),
    }
}

fn random_line(rng: &mut Rng) -> String {
    let [key, other] = [0; 2].map(|_| rng.u8(..3));
    let [end, other_end] = [0; 2].map(|_| ["LEFT", "RIGHT"][rng.usize(..2)]);
    let (item, wanted) = (random_item(rng, 30), random_item(rng, 5));
    let (side, index, count) = (&end[..1], rng.i32(-150..150), [1, 1, 9, 70, 900][rng.usize(..5)]);
    match rng.u8(..23) {
        0..7 => {
            let items: Vec<_> = (0..count).map(|_| random_item(rng, 8000)).collect();
            format!("{side}PUSH {key} {}", items.join(" "))
        }
        7 | 8 => format!("{side}POP {key}"),
        9 => format!("{side}POP {key} {count}"),
        10 => format!("LMOVE {key} {other} {end} {other_end}"),
        11 => format!("LSET {key} {index} {item}"),
        12 => format!("LINSERT {key} AFTER {wanted} {item}"),
        13 => format!("LREM {key} {} {wanted}", index / 5),
        14 => format!("LPOS {key} {wanted} RANK {} COUNT 0", index % 3),
        15 => format!("LINDEX {key} {index}"),
        16 => format!("LTRIM {key} 3 -5"),
        17 => format!("LRANGE {key} {index} -1"),
        18 => format!("COPY {key} {other} REPLACE"),
        19 => format!("SORT {key} BY nosort STORE {other}"),
        20 => format!("EXPIRE {key} 1000"),
        21 if index < 0 => format!("DEL {key}"),
        _ => format!("DUMP {key}"),
    }
}

#[test]
fn lists_of_integers_reply_as_lists_of_texts() {
    // They are packed, patched and large, and now and then get an item that is no integer.
    for seed in seeds(0..20) {
        let mut shards = [volatile(VERSION, seed % 2 == 1), volatile(10, true)];
        let mut rng = Rng::with_seed(seed);
        for _ in 0..1000 {
            let line = random_line(&mut rng);
            let argv = Vec::from_iter(line.split(' ').map(str::as_bytes));
            let [reply, expected] = shards.each_mut().map(|shard| super::execute(shard, 0, &argv));
            assert!(reply == expected, "EAGLE_SEED={seed}: {line:.80}");
        }
        shards[0].check().expect("a consistent shard");
    }
}
