//! Differential test of data commands: EagleDB and a real Redis must give the same replies to
//! random commands. Covers both protocols, one and two shards, and pipelines of random depth.
//!
//! Commands are generated from the command table, so a new command is covered automatically. The
//! oracle is Debian's Redis 7.0, or Redis 8.8 for newer or reworded behavior. [`DIFFERENCES`] lists
//! every allowed difference with its reason.

use std::{
    collections::BTreeMap,
    time::{SystemTime, UNIX_EPOCH},
};

use eagle_resp::Value;
use eagle_shard::spec::{Flags, Group, Run, Spec};
use eagle_tests::{
    grammar::{Grammar, is_before},
    process::Process,
    seeds,
    wire::{Wire, encode},
};

/// `i64::MIN`.
const LEAST: &[u8] = b"-9223372036854775808";

/// Whether Redis 7.2 or later parses a command differently from 7.0: it rejects a count or rank of
/// `i64::MIN`, and accepts `ZRANK` options.
fn is_read_anew(name: &str, words: &[Vec<u8>]) -> bool {
    match name {
        "lrem" | "lpos" => words.iter().any(|word| word == LEAST),
        "zrank" | "zrevrank" => words.len() > 3,
        _ => false,
    }
}

/// Whether Redis cannot serve as the oracle. Only Valkey accepts a `BITCOUNT` without an end, and
/// Redis 8.8 replies twice to a `SET` with `GET` and a malformed digest.
fn has_no_oracle(name: &str, words: &[Vec<u8>]) -> bool {
    let has = |option: &str| words.iter().any(|word| word.eq_ignore_ascii_case(option.as_bytes()));
    match name {
        "bitcount" => words.len() == 3,
        "set" => has("GET") && (has("IFDEQ") || has("IFDNE")),
        _ => false,
    }
}

/// How the two replies to a command are compared.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// They are equal.
    Exact,
    /// Arrays with the same elements in any order, or maps with the same pairs.
    Unordered,
    /// The same type and, for arrays, the same length.
    Length,
    /// Integers that differ by at most this much, because the clocks are read at different times.
    Near(i64),
    /// EagleDB's integer is at most the oracle's.
    AtMost,
    /// The same type, with server-specific content.
    Kind,
    /// Encodings are equal, or ours is that of a packed sorted set.
    Packed,
    /// Not compared.
    Not,
}

/// Every allowed difference from the oracle: the commands, how they are compared, and why.
const DIFFERENCES: &[(&[&str], Rule, &str)] = &[
    (&["object|encoding"], Rule::Packed, "Redis unpacks a sorted set for good when SORT reads it"),
    (&["keys"], Rule::Unordered, "the order of a hash table is each server's own"),
    (
        &["hgetall", "hkeys", "hvals"],
        Rule::Unordered,
        "a large hash's order is each server's own (a packed one's is exact: see the transcripts \
         and the model)",
    ),
    (
        &["smembers", "sinter", "sunion", "sdiff"],
        Rule::Unordered,
        "sets have no order (that of packed ones is exact: see the transcripts and the model)",
    ),
    (&["hrandfield", "srandmember", "zrandmember"], Rule::Length, "by chance"),
    (
        &["spop"],
        Rule::Length,
        "random; the key is deleted afterwards, so that both servers keep the same data",
    ),
    (
        &["hscan", "sscan", "zscan"],
        Rule::Kind,
        "a large collection's cursors are each server's own, and how much comes at once",
    ),
    (&["ttl", "expiretime"], Rule::Near(2), "clocks are read at two moments, in seconds"),
    (
        &["pttl", "pexpiretime"],
        Rule::Near(2_000),
        "clocks are read at two moments, in milliseconds",
    ),
    (
        &["dbsize"],
        Rule::AtMost,
        "Redis counts expired keys until it comes across them; a command that looks finds none \
         here",
    ),
    (
        &["dump"],
        Rule::Kind,
        "values are written plainly, and Redis packs some; see the test of payloads",
    ),
    (&["randomkey"], Rule::Not, "random, and Redis may find only expired keys"),
    (&["object|freq"], Rule::Kind, "how often a key was used is estimated by chance"),
    (&["object|idletime"], Rule::Not, "Redis shares small integers, and with them their idle time"),
    (&["object|help"], Rule::Not, "a text of our own"),
    (
        &["object|refcount"],
        Rule::Not,
        "Redis shares small integers (2147483647); here nothing is shared",
    ),
    (
        &["xpending", "xinfo|consumers", "xinfo|stream"],
        Rule::Near(2_000),
        "they tell how long ago something was delivered or seen",
    ),
    (&["xgroup|help", "xinfo|help"], Rule::Not, "a text of our own"),
    (&["scan"], Rule::Not, "cursors are each server's own; see the test of whole iterations"),
];

fn rule(name: &str, words: &[Vec<u8>]) -> Rule {
    // With BY, equal elements keep their stored order, which is arbitrary for a set.
    if name.starts_with("sort") && words.iter().any(|word| word.eq_ignore_ascii_case(b"BY")) {
        return Rule::Length;
    }
    DIFFERENCES
        .iter()
        .find(|(names, ..)| names.contains(&name))
        .map_or(Rule::Exact, |(_, rule, _)| *rule)
}

fn same(rule: Rule, ours: &Value, theirs: &Value) -> bool {
    match (rule, ours, theirs) {
        (Rule::Not, ..) => true,
        (_, Value::Error(_), _) | (_, _, Value::Error(_)) | (Rule::Exact, ..) => ours == theirs,
        (Rule::Near(most), Value::Integer(a), Value::Integer(b)) => {
            a == b || (*a >= 0 && *b >= 0 && (a - b).abs() <= most)
        }
        (Rule::Near(_), Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| same(rule, a, b))
        }
        (Rule::Near(_), Value::Map(a), Value::Map(b)) => {
            a.len() == b.len()
                && a.iter().zip(b).all(|(a, b)| same(rule, &a.0, &b.0) && same(rule, &a.1, &b.1))
        }
        (Rule::Packed, Value::Bulk(a), Value::Bulk(b)) => {
            a == b || a == b"listpack" && b == b"skiplist"
        }
        (Rule::AtMost, Value::Integer(a), Value::Integer(b)) => a <= b,
        (Rule::Unordered, Value::Array(a), Value::Array(b))
        | (Rule::Unordered, Value::Set(a), Value::Set(b)) => {
            let sorted = |values: &[Value]| {
                let mut texts: Vec<String> =
                    values.iter().map(|value| format!("{value:?}")).collect();
                texts.sort();
                texts
            };
            sorted(a) == sorted(b)
        }
        (Rule::Unordered, Value::Map(a), Value::Map(b)) => {
            let sorted = |pairs: &[(Value, Value)]| {
                let mut texts: Vec<String> = pairs.iter().map(|pair| format!("{pair:?}")).collect();
                texts.sort();
                texts
            };
            sorted(a) == sorted(b)
        }
        (Rule::Length, Value::Array(a), Value::Array(b))
        | (Rule::Length, Value::Set(a), Value::Set(b)) => a.len() == b.len(),
        (Rule::Kind | Rule::Length, a, b) => std::mem::discriminant(a) == std::mem::discriminant(b),
        _ => ours == theirs,
    }
}

/// Normalizes the numbers in a reply. Redis 7.0 prints scores with 17 digits, and 7.2 with the
/// shortest exact form.
fn respelled(value: &Value) -> Value {
    let all = |values: &[Value]| values.iter().map(respelled).collect();
    match value {
        Value::Bulk(bytes) => {
            let number: Option<f64> =
                std::str::from_utf8(bytes).ok().and_then(|text| text.parse().ok());
            number.map_or_else(
                || value.clone(),
                |number| Value::Bulk(number.to_string().into_bytes()),
            )
        }
        Value::Array(values) => Value::Array(all(values)),
        value => value.clone(),
    }
}

fn now_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970").as_millis() as u64
}

/// Redis 8 and Redis 7.0 treat an empty or negative cursor differently in these commands.
const CHANGED: &[&str] = &["hscan", "sscan", "zscan"];
/// Redis 7.0 has no listpacks for sets, has other XREAD errors, counts consumers and entries read
/// differently, and validates a bit range only if the key exists.
const CHANGED_SINCE: &[&str] = &[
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
fn is_of_others(row: &Spec) -> bool {
    row.group == Group::Hash && row.since >= "7.4"
        || row.name == "cl.throttle"
        || [Group::Json, Group::Bloom, Group::Search].contains(&row.group)
}

/// The non-admin shard commands that existed before this version.
fn rows(version: &str) -> impl Iterator<Item = &'static Spec> {
    let changed = if version > "8" { CHANGED } else { CHANGED_SINCE };
    eagle_shard::command::rows()
        .flat_map(|row| {
            if row.subcommands.is_empty() { std::slice::from_ref(row) } else { row.subcommands }
        })
        .filter(|row| !changed.contains(&row.name) && !is_of_others(row))
        .filter(move |row| {
            matches!(row.run, Run::Shard(_))
                && !row.flags.contains(Flags::ADMIN)
                && is_before(row.since, version)
        })
}

fn compare(
    ours: &Process,
    theirs: &Process,
    seed: u64,
    resp3: bool,
    version: &str,
    counts: &mut BTreeMap<&'static str, usize>,
) {
    let mut rng = fastrand::Rng::with_seed(seed);
    let (mut a, mut b) = (Wire::connect(ours.address()), Wire::connect(theirs.address()));
    for wire in [&mut a, &mut b] {
        if resp3 {
            wire.text(&["HELLO", "3"]);
        }
        assert_eq!(wire.text(&["FLUSHALL"]), Value::Simple(b"OK".to_vec()));
    }
    let grammar = Grammar::new(rows(version), 12, now_ms()).before(version);
    for batch in 0..60 {
        let depth = rng.usize(1..=40);
        let mut commands = Vec::new();
        for (row, words) in (0..depth).map(|_| grammar.command(&mut rng)) {
            // Redis truncates this index to 32 bits, so the largest number sets the last item.
            let is_cut = |word: &Vec<u8>| {
                eagle_resp::number::parse_i64(word).is_some_and(|at| i32::try_from(at).is_err())
            };
            if row.name == "lset" && words.get(2).is_some_and(is_cut)
                || version < "7.2" && is_read_anew(row.name, &words)
                || has_no_oracle(row.name, &words)
            {
                continue;
            }
            let popped = words.get(1).filter(|_| row.name == "spop").cloned();
            commands.push((row, words));
            commands
                .extend(popped.map(|key| (eagle_shard::command::DEL, vec![b"DEL".to_vec(), key])));
        }
        let bytes: Vec<u8> = commands
            .iter()
            .flat_map(|(_, words)| encode(&words.iter().map(Vec::as_slice).collect::<Vec<_>>()))
            .collect();
        std::thread::scope(|scope| {
            // Write on separate threads, because large replies would otherwise fill the sockets and
            // deadlock.
            let send = |wire: &Wire| wire.stream().try_clone().expect("a socket can be shared");
            for stream in [send(&a), send(&b)] {
                let bytes = &bytes;
                scope.spawn(move || {
                    std::io::Write::write_all(&mut &stream, bytes).expect("the server reads");
                });
            }
            for (index, (row, words)) in commands.iter().enumerate() {
                let text: Vec<String> =
                    words.iter().map(|word| shorten(&word.escape_ascii().to_string())).collect();
                let place = format!(
                    "EAGLE_SEED={seed} batch {batch} command {index} resp3 {resp3}: {}",
                    text.join(" ")
                );
                let ours = a.reply().unwrap_or_else(|error| panic!("{place}: our reply: {error}"));
                let theirs =
                    b.reply().unwrap_or_else(|error| panic!("{place}: their reply: {error}"));
                let (ours, theirs) = match row.group {
                    Group::SortedSet if version < "7.2" => (respelled(&ours), respelled(&theirs)),
                    // Redis 8 writes coordinates with fewer digits than Redis 7.
                    Group::Geo if version > "8" => (respelled(&ours), respelled(&theirs)),
                    _ => (ours, theirs),
                };
                let shown = |value: &Value| shorten(&format!("{value:?}"));
                assert!(
                    same(rule(row.name, words), &ours, &theirs),
                    "{place}\n  eagledb {}\n  oracle  {}",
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

#[expect(clippy::print_stdout, reason = "the counts are the output of the test")]
fn run(theirs: &Process, label: &str, version: &str) {
    let mut counts = BTreeMap::new();
    for shards in ["1", "2"] {
        let ours = Process::eagledb(&["--shards", shards, "--pool", "none"]);
        for seed in seeds(0..30) {
            compare(&ours, theirs, seed, seed % 2 == 1, version, &mut counts);
        }
    }
    let mut families: BTreeMap<&str, usize> = BTreeMap::new();
    for row in rows(version) {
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
fn replies_are_those_of_redis_7_0() {
    // Commands that Redis 7.0 has, against Debian's redis-server.
    run(&Process::redis(), "redis 7.0", "7.1");
}

#[test]
fn replies_are_those_of_redis_8_8() {
    // Everything that is newer than Redis 7.0.
    let Some(redis) = Process::redis8() else { return };
    run(&redis, "redis 8.8", "8.9");
}
