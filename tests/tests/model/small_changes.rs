//! Random small changes to a few values of 1 to 70 KB, so that they are split, get patches at all
//! levels, and are merged. The crash, corruption and tiering tests run them.

use fastrand::Rng;

/// The keys, in pairs of one type.
pub(crate) const KEYS: [&str; 10] = [
    "key:0", "key:1", "hash:0", "hash:1", "list:0", "list:1", "zset:0", "zset:1", "hll:0", "hll:1",
];

/// A command on the first `types` pairs of keys.
pub(crate) fn random_change(rng: &mut Rng, types: usize) -> Vec<Vec<u8>> {
    let index = rng.usize(..2 * types);
    let (key, other) = (KEYS[index], KEYS[index ^ 1]);
    let (number, nth) = (rng.u32(100_000..1_000_000), rng.usize(..100));
    let text = number.to_string().repeat(rng.usize(1..9));
    let many =
        |count, word: &dyn Fn(usize) -> String| (0..count).map(word).collect::<Vec<_>>().join(" ");
    let line = match (rng.u8(..200), index / 2) {
        (0..14, _) => format!("PEXPIRE {key} {number}00"),
        (14..18, _) => format!("PERSIST {key}"),
        (18..21, _) => format!("RENAME {key} {other}"),
        (21..24, _) => format!("COPY {key} {other} REPLACE"),
        (24, _) => format!("DEL {key}"),
        (25..36, 0) => {
            let len = [600, 3000, 9000, 30_000, 65_200, 70_000][rng.usize(..6)];
            format!("SET {key} {}", text.repeat(len / text.len()))
        }
        (25..36, 1) => format!("HSET {key} {}", many(20 + 2 * nth, &|at| format!("f{at} {text}"))),
        (25..36, 2) => format!("RPUSH {key} {}", many(nth + 1, &|at| format!("{at}{text}"))),
        (25..36, 3) => format!("ZADD {key} {}", many(100, &|at| format!("{at} {at:030}"))),
        (25..36, _) => format!("PFDEBUG TODENSE {key}"),
        (36..80, 0) => format!("APPEND {key} {text}"),
        (80..140, 0) => format!("SETRANGE {key} {} {text}", number % 3000),
        (140..150, 0) => format!("GETEX {key} PX {number}00"),
        (150..160, 0) => format!("BITCOUNT {key} {nth} -1"),
        (_, 0) => format!("BITFIELD {key} INCRBY u9 {nth} 3 INCRBY u20 {} 77", number % 30_000),
        (36..38, 1) => format!("HSET {key} f{nth} {number:090}"),
        (38..70, 1) => format!("HDEL {key} f{nth}"),
        (70..80, 1) => format!("HMGET {key} {}", many(12, &|at| format!("f{}", nth + at))),
        (_, 1) => format!("HSET {key} f{nth} {text}"),
        (36..80, 2) => format!("LPUSH {key} {text}"),
        (80..120, 2) => format!("RPOP {key} 2"),
        (120..160, 2) => format!("LMOVE {key} {other} LEFT RIGHT"),
        (160..170, 2) => format!("LREM {key} 0 0"),
        (_, 2) => format!("LSET {key} {nth} {}", number % 2),
        (36..60, 3) => format!("ZPOPMAX {key}"),
        (_, 3) => format!("ZINCRBY {key} {} {nth:030}", number % 50),
        (36..50, _) => format!("PFCOUNT {key}"),
        (50..60, _) => format!("PFMERGE {key} {other}"),
        _ => format!("PFADD {key} {}", many(5, &|at| format!("{at}{number}"))),
    };
    line.split(' ').map(Into::into).collect()
}

/// A command on one key of each of the first `types` types. Long items, and few rewrites, let the
/// stacks reach all levels. The HyperLogLog is sparse, so its patches have edits.
pub(crate) fn random_long_change(rng: &mut Rng, types: usize) -> Vec<Vec<u8>> {
    let (number, nth) = (rng.u32(100_000..1_000_000), rng.usize(..100));
    let text = number.to_string().repeat(rng.usize(15..20));
    let many =
        |count, word: &dyn Fn(usize) -> String| (0..count).map(word).collect::<Vec<_>>().join(" ");
    let kind = rng.usize(..types);
    let key = ["key:0", "key:1", "hash:0", "hll:0", "list:0"][kind];
    let line = match (rng.u8(..200), kind) {
        (0, _) => format!("DEL {key}"),
        (1..6, _) => format!("PEXPIRE {key} {number}00"),
        (6..100, 0 | 1) => format!("APPEND {key} {text}"),
        (_, 0 | 1) => format!("SETRANGE {key} {} {text}", 66_000 * kind + 120 * nth),
        (6..12, 2) => format!("HSET {key} {}", many(100, &|at| format!("f{at} {text:.60}"))),
        (12..30, 2) => format!("HDEL {key} f{nth}"),
        (_, 2) => format!("HSET {key} f{nth} {text:.64}"),
        (6..16, 3) => format!("PFADD {key} {}", many(250, &|at| at.to_string())),
        (16..60, 3) => format!("PFCOUNT {key}"),
        (_, 3) => format!("PFADD {key} {number} {nth}-"),
        (6..12, _) => format!("RPUSH {key} {}", many(20, &|at| format!("{at}{text}"))),
        (12..100, _) => format!("LPUSH {key} {text}"),
        _ => format!("RPOP {key} 2"),
    };
    line.split(' ').map(Into::into).collect()
}
