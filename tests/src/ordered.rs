//! Generates random sorted set and list commands for model-based tests.

use fastrand::Rng;

/// A random change to a sorted set or a list, packed or large, at its ends or in the middle.
pub fn change(rng: &mut Rng) -> Vec<Vec<u8>> {
    let (zset, list) = (format!("board:{}", rng.u8(0..4)), format!("list:{}", rng.u8(0..4)));
    let (other, count) = (format!("list:{}", rng.u8(0..4)), [1, 3, 20, 300][rng.usize(0..4)]);
    let number = rng.u32(0..900);
    let has_integers = list == "list:3";
    let scored =
        (0..count).flat_map(|nth| [(nth * 7 % 50).to_string(), format!("member:{}", number + nth)]);
    let items = (0..count).map(|nth| match has_integers {
        true => (i64::from(number + nth) - 450).pow(1 + number % 6).to_string(),
        false => format!("item:{}:{:0>2$}", number, nth, number as usize % 60),
    });
    let args: Vec<String> = match rng.u8(0..100) {
        0..30 => ["ZADD".to_owned(), zset].into_iter().chain(scored).collect(),
        30..38 => vec!["ZINCRBY".into(), zset, "2.5".into(), format!("member:{number}")],
        38..44 => vec!["ZPOPMIN".into(), zset, count.to_string()],
        44..48 => vec!["ZREMRANGEBYSCORE".into(), zset, "10".into(), "20".into()],
        48..50 => vec!["ZUNIONSTORE".into(), zset, "2".into(), "board:1".into(), "board:2".into()],
        50..64 => ["RPUSH".to_owned(), list].into_iter().chain(items).collect(),
        64..72 => ["LPUSH".to_owned(), list].into_iter().chain(items).collect(),
        72..78 => vec!["LPOP".into(), list, count.to_string()],
        78..84 => {
            vec!["LINSERT".into(), list, "BEFORE".into(), format!("item:{number}:0"), "x".into()]
        }
        84..88 => vec!["LTRIM".into(), list, "5".into(), "-5".into()],
        88..94 => vec!["LMOVE".into(), list, other, "LEFT".into(), "RIGHT".into()],
        94..96 => vec!["DEL".into(), list],
        96 => vec!["DEL".into(), zset],
        97 => vec!["RENAME".into(), list, other],
        _ => vec!["ZRANGE".into(), zset, "0".into(), "-1".into(), "WITHSCORES".into()],
    };
    args.into_iter().map(String::into_bytes).collect()
}
