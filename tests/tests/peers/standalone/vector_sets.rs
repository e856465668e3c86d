//! Vector sets, compared with Redis 8.8, and moved from and to it.

use std::{fs, io::Write, sync::Arc};

use eagle_resp::RespValue;
use eagle_tests::{
    first_seeds, oracles,
    process::{ServerProcess, run_eagledb},
    raw_client::RawClient,
};
use fastrand::Rng;

use super::{connect, eagledb, field, replicate, request, send_command};

/// Each key, and the arguments of its `VADD` before and after the vector.
const SETS: [(&str, &str, &str); 4] = [
    ("q8", "", "EF 9"),
    ("f32", "", "NOQUANT M 5"),
    ("bin", "", "BIN"),
    ("less", "REDUCE 3", "NOQUANT"),
];
/// With the two that wrong arguments add, they are within the default `COUNT`.
const NAMES: u32 = 8;

const WRITES: [&str; 4] = [
    "VADD key before vector name after",
    "VADD key before vector name after SETATTR json",
    "VSETATTR key name json",
    "VREM key name",
];
/// Searches are exact, because the graph of Redis is random.
const READS: [&str; 16] = [
    "VSIM key vector TRUTH WITHSCORES",
    "VSIM key vector TRUTH WITHSCORES COUNT count NOTHREAD",
    "VSIM key ELE name TRUTH WITHATTRIBS WITHSCORES EPSILON 0.37",
    "VSIM key vector TRUTH WITHATTRIBS EF count FILTER-EF count",
    "VSIM key vector TRUTH FILTER filter",
    "VSIM key vector TRUTH FILTER filter",
    "VEMB key name",
    "VEMB bin name RAW",
    "VGETATTR key name",
    "VISMEMBER key name",
    "VCARD key",
    "VDIM key",
    "VINFO key",
    "VRANDMEMBER key 10",
    "VRANGE key bound bound",
    "VRANGE key bound + count",
];

fn pick(words: &str, rng: &mut Rng) -> String {
    rng.choice(words.split(' ').collect::<Vec<_>>()).expect("a word").to_owned()
}

/// `^` stands for a space.
fn random_filter(depth: u8, rng: &mut Rng) -> String {
    let operators = "+ - * / % ** < <= > >= == != in and or && ||";
    match if depth == 0 { 0 } else { rng.u8(..6) } {
        0 => pick(r#".a .a .b .b 0 1 2 -3 0.5 "x" 'xy' "2" [1,"x"] null^"#, rng),
        1 => format!("{}({})", pick("! not^ ", rng), random_filter(depth - 1, rng)),
        _ => [random_filter(depth - 1, rng), pick(operators, rng), random_filter(depth - 1, rng)]
            .join("^"),
    }
}

fn expand(template: &str, (key, before, after): (&str, &str, &str), rng: &mut Rng) -> String {
    let values = r#"0 1 2 -3 2.5 "x" "xyz" "2" "" true false null [1,2] ["x",[3]] {"b":1}"#;
    let expand = |word: &str| match word {
        "key" => key.to_owned(),
        "before" => before.to_owned(),
        "after" => after.to_owned(),
        "vector" => (0..5).fold("VALUES 5".into(), |all, _| format!("{all} {}", rng.f32() - 0.5)),
        "name" => format!("element{}", rng.u32(..NAMES)),
        "json" if rng.u8(..9) == 0 => pick("{} junk {\"a\":1,", rng),
        "json" => format!(r#"{{"a":{},^"b":^{}}}"#, pick(values, rng), pick(values, rng)),
        "count" => rng.i8(-1..9).to_string(),
        "bound" => pick("- + [element3 (element3 [element7 (element7 [e (f", rng),
        "filter" => random_filter(3, rng),
        _ => word.to_owned(),
    };
    template.split(' ').map(expand).collect::<Vec<_>>().join(" ")
}

fn call(conn: &mut RawClient, line: &str) -> RespValue {
    let words: Vec<_> = line.split_whitespace().map(|word| word.replace('^', " ")).collect();
    conn.call(&words.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Separates the floats of a reply from its other parts.
fn flatten(reply: &RespValue, parts: &mut Vec<String>, floats: &mut Vec<f64>) {
    parts.push(format!("{:?}", std::mem::discriminant(reply)));
    match reply {
        RespValue::Array(items) => items.iter().for_each(|item| flatten(item, parts, floats)),
        RespValue::Map(pairs) => {
            let items = pairs.iter().flat_map(|(name, value)| [name, value]);
            items.for_each(|item| flatten(item, parts, floats));
        }
        RespValue::Double(number) => floats.push(*number),
        // Redis has the names of these commands in capitals.
        RespValue::Error(text) => parts.push(text.escape_ascii().to_string().to_lowercase()),
        RespValue::Bulk(text) | RespValue::Simple(text) => {
            let text = text.escape_ascii().to_string();
            text.parse().map_or_else(|_| parts.push(text.clone()), |number| floats.push(number));
        }
        other => parts.push(format!("{other:?}")),
    }
}

/// Ties have any order, and the last digits of floats depend on how Redis was compiled.
fn compare(conns: &mut [RawClient; 2], line: &str) -> bool {
    compare_within(conns, line, 1e-5)
}

fn compare_within(conns: &mut [RawClient; 2], line: &str, tolerance: f64) -> bool {
    let replies = conns.each_mut().map(|conn| call(conn, line));
    let [(parts, floats), (other_parts, other_floats)] = replies.each_ref().map(|reply| {
        let (mut parts, mut floats) = (Vec::new(), Vec::new());
        flatten(reply, &mut parts, &mut floats);
        for own in ["max-level", "vset-uid", "hnsw-max-node-uid"] {
            parts.iter().position(|part| part == own).inspect(|at| parts[at + 2].clear());
        }
        if line.starts_with("VSIM") || line.starts_with("VRANDMEMBER") {
            let is_name = |part: &str| part.starts_with("element") || ["x", "text"].contains(&part);
            parts.retain(|part| !(line.contains("COUNT") && is_name(part)));
            parts.sort();
        }
        (parts, floats)
    });
    let is_near =
        floats.iter().zip(&other_floats).all(|(one, other)| (one - other).abs() < tolerance);
    assert!(
        parts == other_parts && is_near,
        "{line}\n{parts:?} {floats:?}\n{other_parts:?} {other_floats:?}"
    );
    !matches!(replies[0], RespValue::Error(_))
}

fn start_both() -> [ServerProcess; 2] {
    let options = ["--save", "", "--repl-diskless-sync-delay", "0"];
    let redis = ServerProcess::start(&oracles::redis8(), &options);
    [eagledb(&[]), redis]
}

#[test]
#[ignore = "needs Redis"]
fn random_vector_set_commands_reply_as_in_redis() {
    // With both protocols. Some commands have a wrong argument, or are for another set.
    let servers = start_both();
    let mut conns = servers.each_ref().map(connect);
    for seed in first_seeds(2, 0..40) {
        println!("EAGLE_SEED={seed}");
        let (mut rng, mut succeeded) = (Rng::with_seed(seed), 0);
        conns.iter_mut().for_each(|conn| _ = call(conn, &format!("HELLO {}", 2 + seed % 2)));
        compare(&mut conns, "FLUSHALL");
        compare(&mut conns, "SET text 1");
        for _ in 0..2000 {
            let templates = if rng.u8(..3) == 0 { &WRITES[..] } else { &READS };
            let line = expand(rng.choice(templates).expect("one"), SETS[rng.usize(..4)], &mut rng);
            let mut words: Vec<&str> = line.split_whitespace().collect();
            let (at, is_filtered) = (rng.usize(1..words.len()), words.contains(&"FILTER"));
            match rng.u8(..30) {
                0 if !is_filtered => words[at] = "text",
                1 if !is_filtered => words.insert(at + 1, "x"),
                2 if words[0] != "VRANDMEMBER" => words.truncate(at.min(3)),
                3 if words[0] == "VADD" => words[1] = "mixed",
                _ => {}
            }
            succeeded += usize::from(compare(&mut conns, &words.join(" ")));
        }
        assert!((1400..1900).contains(&succeeded), "{succeeded}");
    }
}

/// Redis 8.8 does not replicate a `VADD` that replaces a vector, so each follows a `VREM`.
fn write_randomly(conn: &mut RawClient, rng: &mut Rng) {
    for nth in 0..200 {
        let (set, name) = (SETS[nth % 4], format!("element{}", rng.u32(..NAMES)));
        let write = rng.choice(WRITES).expect("one").replace("name", &name);
        if write.starts_with("VADD") {
            call(conn, &format!("VREM {} {name}", set.0));
        }
        assert!(!matches!(call(conn, &expand(&write, set, rng)), RespValue::Error(_)), "{write}");
    }
}

fn compare_sets(conns: &mut [RawClient; 2], rng: &mut Rng) {
    for set in SETS {
        for read in ["VDIM key", "VINFO key", "VSIM key vector TRUTH WITHSCORES WITHATTRIBS"] {
            // An exported vector is normalized again, with its quantization error.
            assert!(compare_within(conns, &expand(read, set, rng), 3e-3));
        }
        (0..NAMES).for_each(|nth| _ = compare(conns, &format!("VEMB {} element{nth}", set.0)));
    }
}

#[test]
#[ignore = "needs Redis"]
fn vector_sets_move_in_by_snapshot_payload_and_stream() {
    // The stream goes on with the sets of the snapshot, so their projections must agree.
    let servers = start_both();
    let (mut conns, mut rng) = (servers.each_ref().map(connect), Rng::with_seed(1));
    write_randomly(&mut conns[1], &mut rng);
    replicate(&servers[0], &servers[1]);
    assert_eq!(send_command(&mut conns[1], "SET loaded 1"), "OK");
    assert_eq!(send_command(&mut conns[1], "WAIT 1 0"), "1");
    compare_sets(&mut conns, &mut rng);
    write_randomly(&mut conns[1], &mut rng);
    let RespValue::Bulk(payload) = conns[1].call(&["DUMP", "less"]) else { panic!("a payload") };
    conns[1].command(&[b"RESTORE", b"restored", b"0", &payload]);
    assert_eq!(send_command(&mut conns[1], "WAIT 1 0"), "1");
    compare_sets(&mut conns, &mut rng);
    compare(&mut conns, &expand(READS[0], ("restored", "", ""), &mut rng));
    assert_eq!(field(&servers[1], "sync_full"), "1");
}

#[test]
#[ignore = "needs Redis"]
fn vector_sets_move_out_by_a_split_snapshot() {
    // Redis loads the other keys as a file, and the sets as commands. It refuses their payloads.
    let binary = oracles::redis8();
    let (server, mut rng) = (eagledb(&[]), Rng::with_seed(2));
    let mut conn = connect(&server);
    call(&mut conn, "SELECT 3");
    write_randomly(&mut conn, &mut rng);
    for line in ["EXPIRE q8 99999", "SET text 1 EX 99999", "SETRANGE large 999999 x"] {
        call(&mut conn, line);
    }
    assert_eq!(request(&server, "SAVE"), "OK");
    let dir = Arc::new(tempfile::tempdir().expect("a directory"));
    let paths =
        [server.dir().join("dump.rdb"), dir.path().join("dump.rdb"), dir.path().join("sets")];
    let [all, rest, sets] = paths.each_ref().map(|path| path.to_str().expect("text"));
    assert_eq!(run_eagledb(&["snapshot", "split", all, rest, sets]).0, 0);
    assert_eq!(run_eagledb(&["snapshot", "split", all, all, sets]).0, 2, "it overwrites nothing");
    assert_eq!(run_eagledb(&["snapshot", "verify", rest]).0, 0);

    let redis = ServerProcess::start_in(&binary, &dir, &["--save", ""]);
    let mut conns = [conn, connect(&redis)];
    conns[1].call_when_ready(&["DBSIZE"]);
    let commands = [fs::read(sets).expect("a file"), b"ECHO end\r\n".to_vec()].concat();
    conns[1].stream().write_all(&commands).expect("it reads");
    while conns[1].reply().expect("a reply") != RespValue::Bulk(b"end".into()) {}
    compare_sets(&mut conns, &mut rng);
    for line in ["DBSIZE", "PEXPIRETIME q8", "PEXPIRETIME text", "STRLEN large"] {
        compare(&mut conns, line);
    }
    let RespValue::Bulk(payload) = conns[0].call(&["DUMP", "q8"]) else { panic!("a payload") };
    assert!(matches!(conns[1].command(&[b"RESTORE", b"new", b"0", &payload]), RespValue::Error(_)));
}
