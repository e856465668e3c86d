//! Differential test of data commands: EagleDB and a real Redis must give the same replies to
//! random commands. Covers both protocols, the [`SERVERS`], and pipelines of random depth.
//!
//! Commands are generated from the command table, so a new command is covered automatically. The
//! oracle is Debian's Redis 7.0, or Redis 8.8 for newer or reworded behavior. [`DIFFERENCES`] lists
//! every allowed difference with its reason. Both servers share a stopped clock.

use std::{collections::BTreeMap, path::Path, time::Duration};

use eagle_resp::RespValue;
use eagle_shard::spec::{CommandFlags, CommandGroup, CommandRunner, CommandSpec};
use eagle_tests::{
    clock::TestClock,
    first_seeds,
    grammar::{CommandGenerator, is_older},
    oracles,
    process::{ServerProcess, disk_stalls},
    raw_client::{RawClient, encode},
};

/// Not whole seconds, so that the rounding of times is compared. No key expires within a seed.
const BATCH_INTERVAL: Duration = Duration::from_millis(130);

/// The options of the servers under test, and how many seeds each runs by default. Without lending,
/// commands on several shards lock their keys.
const SERVERS: [(&[&str], u64); 4] = [
    (&["--shards", "1", "--pool", "none"], 10),
    (&["--shards", "2", "--pool", "none"], 10),
    (&["--shards", "4"], 6),
    (&["--shards", "4", "--lend-cores", "no"], 4),
];

/// `i64::MIN`.
const I64_MIN: &[u8] = b"-9223372036854775808";

/// Whether Redis 7.2 or later parses a command differently from 7.0: it rejects a count or rank of
/// `i64::MIN`, and accepts `ZRANK` options.
fn changed_in_7_2(name: &str, args: &[Vec<u8>]) -> bool {
    match name {
        "lrem" | "lpos" => args.iter().any(|word| word == I64_MIN),
        "zrank" | "zrevrank" => args.len() > 3,
        _ => false,
    }
}

/// Whether Redis cannot serve as the oracle. Redis 8.8 replies twice to a `SET` with `GET` and a
/// malformed digest.
fn has_no_oracle(name: &str, args: &[Vec<u8>]) -> bool {
    let has = |option: &str| args.iter().any(|word| word.eq_ignore_ascii_case(option.as_bytes()));
    name == "set" && has("GET") && (has("IFDEQ") || has("IFDNE"))
}

/// How the two replies to a command are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CompareRule {
    /// They are equal.
    Exact,
    /// Arrays with the same elements in any order, or maps with the same pairs.
    Unordered,
    /// The same type and, for arrays, the same length.
    Length,
    /// EagleDB's integer is at most the oracle's.
    AtMost,
    /// The same type, with server-specific content.
    SameType,
    /// Encodings are equal, or ours is that of a packed sorted set.
    Packed,
    /// Not compared.
    Ignore,
}

/// Every allowed difference from the oracle: the commands, how they are compared, and why.
const DIFFERENCES: &[(&[&str], CompareRule, &str)] = &[
    (
        &["object|encoding"],
        CompareRule::Packed,
        "Redis unpacks a sorted set for good when SORT reads it",
    ),
    (&["keys"], CompareRule::Unordered, "the order of a hash table is each server's own"),
    (
        &["hgetall", "hkeys", "hvals"],
        CompareRule::Unordered,
        "a large hash's order is each server's own (a packed one's is exact: see the transcripts \
         and the model)",
    ),
    (
        &["smembers", "sinter", "sunion", "sdiff"],
        CompareRule::Unordered,
        "sets have no order (that of packed ones is exact: see the transcripts and the model)",
    ),
    (&["hrandfield", "srandmember", "zrandmember"], CompareRule::Length, "by chance"),
    (
        &["spop"],
        CompareRule::Length,
        "random; the key is deleted afterwards, so that both servers keep the same data",
    ),
    (
        &["hscan", "sscan", "zscan"],
        CompareRule::SameType,
        "a large collection's cursors are each server's own, and how much comes at once",
    ),
    (
        &["dbsize"],
        CompareRule::AtMost,
        "Redis counts expired keys until it comes across them; a command that looks finds none \
         here",
    ),
    (
        &["dump"],
        CompareRule::SameType,
        "values are written plainly, and Redis packs some; see the test of payloads",
    ),
    (&["arinfo"], CompareRule::Length, "Redis describes its memory layout"),
    (&["randomkey"], CompareRule::Ignore, "random, and Redis may find only expired keys"),
    (&["object|freq"], CompareRule::SameType, "how often a key was used is estimated by chance"),
    (
        &["object|idletime"],
        CompareRule::Ignore,
        "Redis shares small integers, and with them their idle time",
    ),
    (&["object|help"], CompareRule::Ignore, "a text of our own"),
    (
        &["object|refcount"],
        CompareRule::Ignore,
        "Redis shares small integers (2147483647); here nothing is shared",
    ),
    (&["xgroup|help", "xinfo|help"], CompareRule::Ignore, "a text of our own"),
    (
        &["scan"],
        CompareRule::Ignore,
        "cursors are each server's own; see the test of whole iterations",
    ),
];

fn rule(name: &str, args: &[Vec<u8>]) -> CompareRule {
    // With BY, equal elements keep their stored order, which is arbitrary for a set.
    if name.starts_with("sort") && args.iter().any(|word| word.eq_ignore_ascii_case(b"BY")) {
        return CompareRule::Length;
    }
    DIFFERENCES
        .iter()
        .find(|(names, ..)| names.contains(&name))
        .map_or(CompareRule::Exact, |(_, rule, _)| *rule)
}

fn replies_match(rule: CompareRule, ours: &RespValue, theirs: &RespValue) -> bool {
    match (rule, ours, theirs) {
        (CompareRule::Ignore, ..) => true,
        (_, RespValue::Error(_), _) | (_, _, RespValue::Error(_)) | (CompareRule::Exact, ..) => {
            ours == theirs
        }
        (CompareRule::Packed, RespValue::Bulk(a), RespValue::Bulk(b)) => {
            a == b || a == b"listpack" && b == b"skiplist"
        }
        (CompareRule::AtMost, RespValue::Integer(a), RespValue::Integer(b)) => a <= b,
        (CompareRule::Unordered, RespValue::Array(a), RespValue::Array(b))
        | (CompareRule::Unordered, RespValue::Set(a), RespValue::Set(b)) => {
            let sorted = |values: &[RespValue]| {
                let mut texts: Vec<String> =
                    values.iter().map(|value| format!("{value:?}")).collect();
                texts.sort();
                texts
            };
            sorted(a) == sorted(b)
        }
        (CompareRule::Unordered, RespValue::Map(a), RespValue::Map(b)) => {
            let sorted = |pairs: &[(RespValue, RespValue)]| {
                let mut texts: Vec<String> = pairs.iter().map(|pair| format!("{pair:?}")).collect();
                texts.sort();
                texts
            };
            sorted(a) == sorted(b)
        }
        (CompareRule::Length, RespValue::Array(a), RespValue::Array(b))
        | (CompareRule::Length, RespValue::Set(a), RespValue::Set(b)) => a.len() == b.len(),
        (CompareRule::SameType | CompareRule::Length, a, b) => {
            std::mem::discriminant(a) == std::mem::discriminant(b)
        }
        _ => ours == theirs,
    }
}

/// Normalizes the numbers in a reply. Redis 7.0 prints scores with 17 digits, and 7.2 with the
/// shortest exact form.
fn normalize_numbers(value: &RespValue) -> RespValue {
    let all = |values: &[RespValue]| values.iter().map(normalize_numbers).collect();
    match value {
        RespValue::Bulk(bytes) => {
            let number: Option<f64> =
                std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok());
            number.map_or_else(
                || value.clone(),
                |number| RespValue::Bulk(number.to_string().into_bytes()),
            )
        }
        RespValue::Array(values) => RespValue::Array(all(values)),
        value => value.clone(),
    }
}

/// Redis 8 and Redis 7.0 treat an empty or negative cursor differently in these commands.
const CHANGED_IN_8: &[&str] = &["hscan", "sscan", "zscan"];
/// Redis 7.0 has no listpacks for sets, has other XREAD errors, counts consumers and entries read
/// differently, and validates a bit range only if the key exists.
const CHANGED_SINCE_7_0: &[&str] = &[
    "bitcount",
    "bitpos",
    "object|encoding",
    "xread",
    "xreadgroup",
    "xclaim",
    "xautoclaim",
    "xsetid",
    "xinfo|stream",
    "xinfo|groups",
    "xinfo|consumers",
];

/// Whether no oracle has the command: field expiry needs Redis 7.4, and the rate limiter, JSON and
/// search are modules.
fn is_unknown_to_oracles(row: &CommandSpec) -> bool {
    row.group == CommandGroup::Hash && row.since >= "7.4"
        || row.name == "cl.throttle"
        || row.group.is_module()
}

/// The non-admin shard commands that existed before this version.
fn comparable_specs(version: &str) -> impl Iterator<Item = &'static CommandSpec> {
    let changed = if version > "8" { CHANGED_IN_8 } else { CHANGED_SINCE_7_0 };
    eagle_shard::command::all_commands()
        .flat_map(|row| {
            if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands }
        })
        .filter(|row| !changed.contains(&row.name) && !is_unknown_to_oracles(row))
        .filter(move |row| {
            matches!(row.run, CommandRunner::Shard(_))
                && !row.flags.contains(CommandFlags::ADMIN)
                && is_older(row.since, version)
        })
}

/// Returns a function that ends the blocking command of `conn` with a timeout. Redis measures
/// timeouts with the wall clock, which is stopped.
fn unblocker(server: &ServerProcess, conn: &mut RawClient) -> impl FnMut() + use<> {
    let RespValue::Integer(id) = conn.call(&["CLIENT", "ID"]) else { panic!("an id") };
    let mut operator = RawClient::connect(server.address());
    move || drop(operator.call(&["CLIENT", "UNBLOCK", &id.to_string(), "TIMEOUT"]))
}

fn compare(
    ours: &ServerProcess,
    theirs: &ServerProcess,
    clock: &TestClock,
    seed: u64,
    resp3: bool,
    version: &str,
    counts: &mut BTreeMap<&'static str, usize>,
) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let (mut a, mut b) = (RawClient::connect(ours.address()), RawClient::connect(theirs.address()));
    for conn in [&mut a, &mut b] {
        if resp3 {
            conn.call(&["HELLO", "3"]);
        }
        assert_eq!(conn.call(&["FLUSHALL"]), RespValue::Simple(b"OK".to_vec()));
    }
    let mut unblock = unblocker(theirs, &mut b);
    let grammar = CommandGenerator::new(comparable_specs(version), 12, clock.now_ms())
        .before_version(version);
    for batch in 0..60 {
        clock.advance(BATCH_INTERVAL);
        let depth = rng.usize(1..=40);
        let mut commands = Vec::new();
        for (row, args) in (0..depth).map(|_| grammar.command(&mut rng)) {
            // Redis truncates this index to 32 bits, so the largest number sets the last item.
            let is_truncated = |word: &Vec<u8>| {
                eagle_resp::number::parse_i64(word).is_some_and(|at| i32::try_from(at).is_err())
            };
            if row.name == "lset" && args.get(2).is_some_and(is_truncated)
                || version < "7.2" && changed_in_7_2(row.name, &args)
                || has_no_oracle(row.name, &args)
            {
                continue;
            }
            let popped = args.get(1).filter(|_| row.name == "spop").cloned();
            commands.push((row, args));
            commands
                .extend(popped.map(|key| (eagle_shard::command::DEL, vec![b"DEL".to_vec(), key])));
        }
        let bytes: Vec<u8> = commands
            .iter()
            .flat_map(|(_, args)| encode(&args.iter().map(Vec::as_slice).collect::<Vec<_>>()))
            .collect();
        std::thread::scope(|scope| {
            // Write on separate threads, because large replies would otherwise fill the sockets and
            // deadlock.
            let send =
                |conn: &RawClient| conn.stream().try_clone().expect("a socket can be shared");
            for stream in [send(&a), send(&b)] {
                let bytes = &bytes;
                scope.spawn(move || {
                    std::io::Write::write_all(&mut &stream, bytes).expect("the server reads");
                });
            }
            for (index, (row, args)) in commands.iter().enumerate() {
                let text: Vec<String> =
                    args.iter().map(|word| shorten(&word.escape_ascii().to_string())).collect();
                let context = format!(
                    "EAGLE_SEED={seed} batch {batch} command {index} resp3 {resp3}: {}",
                    text.join(" ")
                );
                let ours =
                    a.reply().unwrap_or_else(|error| panic!("{context}: our reply: {error}"));
                while row.flags.contains(CommandFlags::BLOCKING) && b.has_no_input() {
                    unblock();
                }
                let theirs =
                    b.reply().unwrap_or_else(|error| panic!("{context}: their reply: {error}"));
                let (ours, theirs) = match row.group {
                    CommandGroup::SortedSet if version < "7.2" => {
                        (normalize_numbers(&ours), normalize_numbers(&theirs))
                    }
                    // Redis 8 writes coordinates with fewer digits than Redis 7.
                    CommandGroup::Geo if version > "8" => {
                        (normalize_numbers(&ours), normalize_numbers(&theirs))
                    }
                    _ => (ours, theirs),
                };
                let shown = |value: &RespValue| shorten(&format!("{value:?}"));
                assert!(
                    replies_match(rule(row.name, args), &ours, &theirs),
                    "{context}\n  eagledb {}\n  oracle  {}",
                    shown(&ours),
                    shown(&theirs),
                );
                *counts.entry(row.name).or_default() += 1;
            }
        });
    }
}

fn shorten(text: &str) -> String {
    let mut end = text.len().min(300);
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    text[..end].to_owned()
}

fn run(binary: &Path, label: &str, version: &str) {
    let clock = TestClock::new();
    let theirs = ServerProcess::oracle(binary, &clock.variables());
    let mut counts = BTreeMap::new();
    for (options, seed_count) in SERVERS {
        println!("{}", options.join(" "));
        let ours = ServerProcess::eagledb_with(&clock.variables(), options);
        RawClient::connect(ours.address()).call_when_ready(&["DBSIZE"]);
        for seed in first_seeds(seed_count, 0..30) {
            compare(&ours, &theirs, &clock, seed, seed % 2 == 1, version, &mut counts);
        }
    }
    let mut families: BTreeMap<&str, usize> = BTreeMap::new();
    for row in comparable_specs(version) {
        *families.entry(row.group.name()).or_default() +=
            counts.get(row.name).copied().unwrap_or(0);
    }
    println!(
        "{label}: {} commands compared, by family {families:?}: {counts:?}",
        counts.values().sum::<usize>()
    );
    for (names, rule, reason) in DIFFERENCES {
        println!("{}: {rule:?}: {reason}", names.join(" "));
    }
}

#[test]
#[ignore = "needs Redis"]
fn replies_are_those_of_redis_7_0() {
    // Commands that Redis 7.0 has, against Debian's redis-server.
    run(&oracles::redis7(), "redis 7.0", "7.1");
}

#[test]
#[ignore = "needs Redis"]
fn replies_are_those_of_redis_8_8() {
    // Everything that is newer than Redis 7.0.
    let redis = oracles::redis8();
    run(&redis, "redis 8.8", "8.9");
}

#[test]
#[ignore = "needs Redis"]
fn replies_with_cold_records_are_those_of_redis() {
    // Each command waits for its records, and no core for the disk.
    let (binary, version) = (oracles::redis8(), "8.9");
    let clock = TestClock::new();
    let theirs = ServerProcess::oracle(&binary, &clock.variables());
    let servers = ["1", "2"].map(|shards| {
        ServerProcess::eagledb_with_cold_records(&clock.variables(), &["--shards", shards])
    });
    for seed in first_seeds(8, 0..12) {
        let ours = &servers[seed as usize % 2];
        compare(ours, &theirs, &clock, seed, seed % 4 > 1, version, &mut BTreeMap::new());
        let stalls = disk_stalls(&mut RawClient::connect(ours.address()));
        assert_eq!(stalls, 0, "EAGLE_SEED={seed}: a core has waited for the disk");
    }
}
