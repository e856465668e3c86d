//! Values with lengths and numbers on both sides of each boundary of the RDB encodings.

use std::collections::BTreeMap;

use eagle_resp::RespValue;
use eagle_tests::{cluster::text, is_long, raw_client::RawClient};
use fastrand::Rng;

use super::PeerRelease;

/// The last lengths of an encoding: of strings, and of the items of ziplists and listpacks with
/// their headers. 0 is a neighbor of the first.
const LENGTHS: [usize; 11] = [1, 20, 44, 63, 125, 250, 253, 4095, 8192, 16_378, 16_383];
const LONG_LENGTH: usize = 2_097_146;
/// The widths of the encodings of integers, without the sign.
const INTEGER_BITS: [u32; 10] = [0, 6, 7, 12, 14, 15, 23, 31, 32, 63];
const SCORES: &str = "0.1 19.99 -1798724125.078 1e7 1e8 1e15 1e17 1e21 1e-7 0.00001234 1e308 \
                      2.3e-308 4503599627370497 123456789012345678 inf -inf";
pub(super) const EXPIRY_MS: &str = "32503680000000";

fn integers() -> Vec<String> {
    let bounds = INTEGER_BITS.iter().flat_map(|bits| [1_i128 << bits, -(1 << bits)]).chain([12]);
    bounds.flat_map(|bound| bound - 1..=bound + 1).map(|number| number.to_string()).collect()
}

fn random_text(rng: &mut Rng, len: usize, is_compressible: bool) -> String {
    if is_compressible {
        return rng.alphabetic().to_string().repeat(len);
    }
    (0..len).map(|_| rng.alphabetic()).collect()
}

/// The commands that create a collection of each type with these items.
fn collections(peer: &PeerRelease, name: &str, items: &[String], rng: &mut Rng) -> Vec<String> {
    let scores: Vec<String> = SCORES.split(' ').map(str::to_owned).chain(integers()).collect();
    let (mut lines, mut ms) = (Vec::new(), 1_u64);
    for (at, item) in items.iter().enumerate() {
        // A node of a stream stores IDs as differences.
        ms += (1 << INTEGER_BITS[rng.usize(1..9)]) + rng.u64(..3) - 1;
        let pair = if rng.bool() { format!("field {item}") } else { format!("{item} value") };
        lines.extend([
            format!("RPUSH list:{name} {item}"),
            format!("SADD set:{name} {item}"),
            format!("HSET hash:{name} {item} value field{at} {item}"),
            format!("ZADD zset:{name} {} {item}", scores[at % scores.len()]),
            format!("XADD stream:{name} {ms}-{} {pair}", rng.u64(..) >> rng.u32(..64)),
        ]);
        if peer.version >= [7, 4] {
            lines.push(format!("HSET fields:{name} {at} {item}"));
        }
        if peer.has_arrays() {
            lines.push(format!("ARSET array:{name} {at} {item}"));
        }
    }
    if peer.version >= [7, 4] {
        lines.push(format!("HPEXPIREAT fields:{name} {EXPIRY_MS} FIELDS 1 0"));
    }
    lines.extend([
        format!("XADD stream:{name} {}-0 deleted entry", ms + 1),
        format!("XGROUP CREATE stream:{name} group 0"),
        format!("XREADGROUP GROUP group reader COUNT 2 STREAMS stream:{name} >"),
        format!("XDEL stream:{name} {}-0", ms + 1),
    ]);
    let expiring = ["list", "set", "hash", "zset", "stream"].into_iter().filter(|_| rng.bool());
    lines.extend(expiring.map(|kind| format!("PEXPIREAT {kind}:{name} {EXPIRY_MS}")));
    lines
}

/// Writes all types that the peer has.
pub(super) fn fill(conn: &mut RawClient, peer: &PeerRelease, rng: &mut Rng) {
    // So long items are packed too. Older releases refuse the last one.
    for limit in ["hash-max-ziplist-value", "zset-max-ziplist-value", "set-max-listpack-value"] {
        conn.call(&["CONFIG", "SET", limit, "20000"]);
    }
    let mut groups = vec![integers(), ["007", "+1", "-0", "1.0"].map(str::to_owned).to_vec()];
    for bound in [i16::MAX.into(), i32::MAX.into(), i64::MAX] {
        groups.push(vec![bound.to_string(), (-bound - 1).to_string()]);
    }
    for bound in LENGTHS {
        let is_compressible = rng.bool();
        let lengths = bound - 1..=bound + 1;
        groups.push(lengths.map(|len| random_text(rng, len, is_compressible)).collect());
    }
    let mut all = groups.concat();
    conn.run_pipeline(all.iter().map(|item| format!("SET string:{item} {item}")));
    // This one is not packed in Redis, and so large that EagleDB loads it in pieces.
    all.extend((0..520).map(|_| random_text(rng, 520, false)));
    groups.push(all);
    for (name, items) in groups.iter_mut().enumerate() {
        rng.shuffle(items);
        conn.run_pipeline(collections(peer, &name.to_string(), items, rng));
    }
    let margin = usize::from(is_long());
    for len in LONG_LENGTH - margin..=LONG_LENGTH + margin {
        let item = random_text(rng, len, true);
        conn.run_pipeline([
            format!("RPUSH list:long {item}"),
            format!("XADD stream:long {len} f {item}"),
        ]);
    }
}

fn items(reply: RespValue) -> Vec<String> {
    let RespValue::Array(items) = reply else { panic!("{reply:?}") };
    items.iter().map(text).collect()
}

pub(super) fn keys(conn: &mut RawClient) -> Vec<String> {
    items(conn.call(&["KEYS", "*"]))
}

/// Reads each value and its expiry, in a form that is the same on all servers.
pub(super) fn read_all(
    conn: &mut RawClient,
    peer: &PeerRelease,
) -> BTreeMap<String, Vec<RespValue>> {
    let sorted = |reply, step| {
        let mut entries = Vec::from_iter(items(reply).chunks(step).map(|it| it.join(" ")));
        entries.sort();
        RespValue::Bulk(entries.join("\n").into())
    };
    let mut all = BTreeMap::new();
    for key in keys(conn) {
        let mut read = |line: &str| {
            let args = Vec::from_iter(line.split(' ').map(|it| if it == "#" { &key } else { it }));
            let reply = conn.call(&args);
            assert!(!matches!(reply, RespValue::Error(_)), "{line}: {}", text(&reply));
            reply
        };
        let mut replies = match key.split(':').next().expect("a prefix") {
            "string" => vec![read("GET #")],
            "list" => vec![read("LRANGE # 0 -1")],
            "set" => vec![sorted(read("SMEMBERS #"), 1)],
            "hash" => vec![sorted(read("HGETALL #"), 2)],
            "fields" => vec![sorted(read("HGETALL #"), 2), read("HPEXPIRETIME # FIELDS 2 0 1")],
            "array" => vec![read("ARGETRANGE # 0 999")],
            "zset" => {
                let entry = |it: &[String]| format!("{} {:?}", it[0], it[1].parse::<f64>());
                let members = items(read("ZRANGE # 0 -1 WITHSCORES"));
                members.chunks(2).map(|it| RespValue::Bulk(entry(it).into())).collect()
            }
            _ if key == "stream:long" => vec![read("XREVRANGE # + -")],
            _ => {
                let RespValue::Array(info) = read("XINFO STREAM #") else { panic!("{key}") };
                let last_id =
                    info.into_iter().skip_while(|it| text(it) != "last-generated-id").nth(1);
                let lines = ["XRANGE # - +", "XREVRANGE # + -", "XPENDING # group"];
                lines.map(&mut read).into_iter().chain(last_id).collect()
            }
        };
        replies.push(match peer.version {
            [..7, _] => RespValue::Integer((read("TTL #") == RespValue::Integer(-1)).into()),
            _ => read("PEXPIRETIME #"),
        });
        all.insert(key, replies);
    }
    all
}
