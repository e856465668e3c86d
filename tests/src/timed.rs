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
    let (stays, other, goes) =
        (format!("stays:{number}"), format!("stays:{other}"), format!("goes:{number}"));
    // The first ones stay packed.
    let is_small = number < HASHES / 2;
    let most = if is_small { 40 } else { FIELDS };
    let count = [1, 2, 10, 40][rng.usize(0..4)].min(most / 3);
    let first = rng.u16(0..most - count);
    let fields = || (first..first + count).map(|number| format!("field:{number}"));
    // A long value makes a hash large.
    let value = "v".repeat(rng.usize(0..if is_small { 60 } else { 80 }));
    let pairs = || fields().flat_map(|field| [field, value.clone()]);
    let ms_max = if rng.bool() { 500 } else { 100_000 };
    let ms = rng.u64(1..ms_max).to_string();
    let (ms, named) = (ms.as_str(), ["FIELDS".to_owned(), count.to_string()]);
    let words = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
    let words: Vec<String> = match rng.u8(0..100) {
        0..20 => words(&["HSET", &stays, "stays", "1"]).into_iter().chain(pairs()).collect(),
        20..40 => {
            words(&["HPEXPIRE", &stays, ms]).into_iter().chain(named).chain(fields()).collect()
        }
        40..45 => words(&["HPERSIST", &stays]).into_iter().chain(named).chain(fields()).collect(),
        45..50 => words(&["HDEL", &stays]).into_iter().chain(fields()).collect(),
        50..54 => words(&["RENAME", &stays, &other]),
        54..58 => words(&["COPY", &stays, &other, "REPLACE"]),
        58..60 => words(&["MOVE", &stays, "1"]),
        60..62 => words(&["PEXPIRE", &stays, "5000000"]),
        62 => words(&["DEL", &stays]),
        63..75 => {
            words(&["HSETEX", &goes, "PX", ms]).into_iter().chain(named).chain(pairs()).collect()
        }
        75..80 => {
            words(&["HSETEX", &goes, "KEEPTTL"]).into_iter().chain(named).chain(pairs()).collect()
        }
        80..85 => {
            words(&["HGETEX", &goes, "PX", ms]).into_iter().chain(named).chain(fields()).collect()
        }
        85..90 => words(&["HGETDEL", &goes]).into_iter().chain(named).chain(fields()).collect(),
        90..95 => words(&["HINCRBY", &goes, "number", "7"]),
        95 => words(&["HLEN", &goes]),
        _ => words(&["HMGET", &goes]).into_iter().chain(fields()).collect(),
    };
    words.into_iter().map(String::into_bytes).collect()
}

/// Commands that read the expiry time of every field of these hashes.
pub fn looks() -> impl Iterator<Item = Vec<Vec<u8>>> {
    let keys =
        (0..HASHES).flat_map(|number| ["stays", "goes"].map(|kind| format!("{kind}:{number}")));
    keys.map(|key| {
        let fields = (0..FIELDS).map(|number| format!("field:{number}"));
        let words = ["HPEXPIRETIME".to_owned(), key, "FIELDS".to_owned(), FIELDS.to_string()];
        words.into_iter().chain(fields).map(String::into_bytes).collect()
    })
}
