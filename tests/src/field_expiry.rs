//! Generates random commands on hashes whose fields expire soon, late or never, for model-based
//! tests.

use fastrand::Rng;

/// The number of hashes of each kind, and of fields per hash.
const HASHES: u8 = 4;
const FIELDS: u16 = 150;

/// A random command that writes or reads one of these hashes.
///
/// Hashes that are renamed or copied have a permanent field, because it is unspecified whether a
/// key is deleted together with its last field or slightly later.
pub fn change(rng: &mut Rng) -> Vec<Vec<u8>> {
    let (number, other) = (rng.u8(0..HASHES), rng.u8(0..HASHES));
    let (permanent, other, volatile) =
        (format!("stays:{number}"), format!("stays:{other}"), format!("goes:{number}"));
    // The first ones stay packed.
    let is_small = number < HASHES / 2;
    let field_count = if is_small { 40 } else { FIELDS };
    let count = [1, 2, 10, 40][rng.usize(0..4)].min(field_count / 3);
    let first = rng.u16(0..field_count - count);
    let fields = || (first..first + count).map(|number| format!("field:{number}"));
    // A long value makes a hash large.
    let value = "v".repeat(rng.usize(0..if is_small { 60 } else { 80 }));
    let pairs = || fields().flat_map(|field| [field, value.clone()]);
    let ms_max = if rng.bool() { 500 } else { 100_000 };
    let ms = rng.u64(1..ms_max).to_string();
    let (ms, named) = (ms.as_str(), ["FIELDS".to_owned(), count.to_string()]);
    let args = |args: &[&str]| args.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
    let args: Vec<String> = match rng.u8(0..100) {
        0..20 => args(&["HSET", &permanent, "stays", "1"]).into_iter().chain(pairs()).collect(),
        20..40 => {
            args(&["HPEXPIRE", &permanent, ms]).into_iter().chain(named).chain(fields()).collect()
        }
        40..45 => {
            args(&["HPERSIST", &permanent]).into_iter().chain(named).chain(fields()).collect()
        }
        45..50 => args(&["HDEL", &permanent]).into_iter().chain(fields()).collect(),
        50..54 => args(&["RENAME", &permanent, &other]),
        54..58 => args(&["COPY", &permanent, &other, "REPLACE"]),
        58..60 => args(&["MOVE", &permanent, "1"]),
        60..62 => args(&["PEXPIRE", &permanent, "5000000"]),
        62 => args(&["DEL", &permanent]),
        63..75 => {
            args(&["HSETEX", &volatile, "PX", ms]).into_iter().chain(named).chain(pairs()).collect()
        }
        75..80 => args(&["HSETEX", &volatile, "KEEPTTL"])
            .into_iter()
            .chain(named)
            .chain(pairs())
            .collect(),
        80..85 => args(&["HGETEX", &volatile, "PX", ms])
            .into_iter()
            .chain(named)
            .chain(fields())
            .collect(),
        85..90 => args(&["HGETDEL", &volatile]).into_iter().chain(named).chain(fields()).collect(),
        90..95 => args(&["HINCRBY", &volatile, "number", "7"]),
        95 => args(&["HLEN", &volatile]),
        _ => args(&["HMGET", &volatile]).into_iter().chain(fields()).collect(),
    };
    args.into_iter().map(String::into_bytes).collect()
}

/// Commands that read the expiry time of every field of these hashes.
pub fn expiry_queries() -> impl Iterator<Item = Vec<Vec<u8>>> {
    let keys =
        (0..HASHES).flat_map(|number| ["stays", "goes"].map(|kind| format!("{kind}:{number}")));
    keys.map(|key| {
        let fields = (0..FIELDS).map(|number| format!("field:{number}"));
        let args = ["HPEXPIRETIME".to_owned(), key, "FIELDS".to_owned(), FIELDS.to_string()];
        args.into_iter().chain(fields).map(String::into_bytes).collect()
    })
}
