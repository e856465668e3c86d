//! Arrays of many pages, compared with Redis 8.8 and replicated in both directions.

use eagle_resp::RespValue;
use eagle_tests::{first_seeds, oracles, process::ServerProcess, raw_client::RawClient};
use fastrand::Rng;

use super::{connect, eagledb, field, replicate, request, send_command, start_other};

const KEYS: [&str; 3] = ["near", "far", "ring"];
const INDEX_MAX: u64 = u64::MAX - 1;

const TEMPLATES: &[&str] = &[
    "ARSET key index values",
    "ARSET key index value",
    "ARMSET key index value index value index value",
    "ARINSERT key values",
    "ARRING ring size values",
    "ARRING ring size value",
    "ARSEEK key index",
    "ARDEL key index index index",
    "ARDELRANGE key range range",
    "ARMGET key index index",
    "ARGETRANGE key range",
    "ARSCAN key index index LIMIT size",
    "ARLASTITEMS key size",
    "ARLASTITEMS key size REV",
    "ARGREP key + index MATCH 7 GLOB W* NOCASE LIMIT size",
    "AROP key range operation",
    "ARLEN key",
];

fn random_value(rng: &mut Rng) -> String {
    match rng.u8(..20) {
        0 => "w".repeat(rng.usize(..600)),
        1..4 => "Word".repeat(rng.usize(..5)),
        4..8 => format!("{:.*}", rng.usize(..4), 200.0 * rng.f64() - 100.0),
        8..10 => (rng.f64() * 10_f64.powi(rng.i32(-6..19))).to_string(),
        _ => (rng.i64(..) >> rng.u8(..64)).to_string(),
    }
}

fn random_command(rng: &mut Rng) -> String {
    let (key, template) = (rng.choice(KEYS).expect("one"), rng.choice(TEMPLATES).expect("one"));
    let index = |rng: &mut Rng| match key {
        "far" => rng.choice([0, 1 << 32, 1 << 63, INDEX_MAX - 299]).expect("one") + rng.u64(..300),
        "near" => rng.u64(..900),
        _ => rng.u64(..100),
    };
    let operations = ["SUM", "MIN", "MAX", "AND", "OR", "XOR", "USED", "MATCH Word"];
    // Elsewhere the arithmetic of Redis has another precision.
    let operations = &operations[if cfg!(target_arch = "x86_64") { 0 } else { 6 }..];
    let expand = |word: &str| match word {
        "key" => key.to_owned(),
        "index" => index(rng).to_string(),
        "range" => {
            let start = index(rng);
            format!("{start} {}", start.saturating_add_signed(rng.i64(-30..30)))
        }
        "size" => rng.choice([1, 7, 90, 90, 90, 90, 300]).expect("one").to_string(),
        "value" => random_value(rng),
        "values" => (0..rng.u8(1..90)).map(|_| random_value(rng)).collect::<Vec<_>>().join(" "),
        "operation" => operations[rng.usize(..operations.len())].to_owned(),
        _ => word.to_owned(),
    };
    template.split(' ').map(expand).collect::<Vec<_>>().join(" ")
}

fn compare(conns: &mut [RawClient; 2], line: &str) -> RespValue {
    let args: Vec<&str> = line.split(' ').collect();
    let [one, other] = conns.each_mut().map(|conn| conn.call(&args));
    assert_eq!(one, other, "{line}");
    one
}

fn start_both() -> [ServerProcess; 2] {
    let debug = ["--enable-debug-command", "yes"];
    let options = ["--save", "", "--repl-diskless-sync-delay", "0", "--rdbcompression", "no"];
    let redis = ServerProcess::start(&oracles::redis8(), &[&options[..], &debug].concat());
    [eagledb(&debug), redis]
}

#[test]
#[ignore = "needs Redis"]
fn large_arrays_reply_and_dump_as_in_redis() {
    // Pages are split and removed, and rings are resized. The payloads are equal byte for byte.
    let servers = start_both();
    let mut conns = servers.each_ref().map(connect);
    for seed in first_seeds(4, 0..40) {
        println!("EAGLE_SEED={seed}");
        let mut rng = Rng::with_seed(seed);
        for conn in &mut conns {
            conn.call(&["HELLO", if seed % 2 == 0 { "2" } else { "3" }]);
        }
        compare(&mut conns, "FLUSHALL");
        for round in 0..800 {
            compare(&mut conns, &random_command(&mut rng));
            if round % 20 == 0 {
                compare(&mut conns, &format!("DUMP {}", KEYS[round % 3]));
            }
        }
    }
}

#[test]
#[ignore = "needs Redis"]
fn random_patterns_match_as_in_redis() {
    // Also fuzzes the parser: many of them are invalid.
    let servers = start_both();
    let mut conns = servers.each_ref().map(connect);
    compare(&mut conns, "ARSET texts 0 a b ab aab Ab a\nb a-b 12 a1 \\ ] a) , \u{e9} ");
    // Redis errs if the members of a negated class overlap.
    let parts = concat!(
        r"a a b A 1 . - , * + ? | ( ) (a|b) (?:ab) [ ] [^a] [a-c] [[:digit:]] ",
        r"{2} {1,} {,2} \d \W \. \x61"
    );
    let (parts, mut rng, mut valid) = (Vec::from_iter(parts.split(' ')), Rng::with_seed(1), 0);
    for _ in 0..1500 {
        let pattern: String = (0..rng.u8(1..7)).map(|_| parts[rng.usize(..parts.len())]).collect();
        let pattern = if rng.bool() { format!("^({pattern})$") } else { pattern };
        // EagleDB has fewer flags.
        let pattern = pattern.replace("(?)", "()").replace("(?-", "(");
        let reply = compare(&mut conns, &format!("ARGREP texts - + RE {pattern}"));
        valid += usize::from(matches!(reply, RespValue::Array(_)));
    }
    assert!((500..1400).contains(&valid), "{valid} were valid");
}

#[test]
#[ignore = "needs Redis"]
fn arrays_replicate_from_and_to_redis() {
    // By a full sync, in which one is too large for a single payload, and then by the stream.
    let mut rng = Rng::with_seed(1);
    for is_import in [true, false] {
        let servers = start_both();
        let (primary, replica) =
            (&servers[usize::from(is_import)], &servers[usize::from(!is_import)]);
        let mut conns = [primary, replica].map(connect);
        let values: Vec<_> = (0..20_000).map(|_| random_value(&mut rng)).collect();
        send_command(&mut conns[0], &format!("ARINSERT large {}", values.join(" ")));
        send_command(&mut conns[0], "ARDELRANGE large 0 1 100 163");
        for round in 0..600 {
            send_command(&mut conns[0], &random_command(&mut rng));
            if round == 300 {
                replicate(replica, primary);
            }
        }
        let RespValue::Bulk(payload) = conns[0].call(&["DUMP", "far"]) else { panic!("a payload") };
        conns[0].command(&[b"RESTORE", b"restored", b"0", &payload]);
        assert_eq!(send_command(&mut conns[0], "WAIT 1 0"), "1");
        for key in KEYS.into_iter().chain(["large", "restored"]) {
            assert_ne!(compare(&mut conns, &format!("DUMP {key}")), RespValue::Null, "{key}");
        }
        compare(&mut conns, "DEBUG DIGEST-VALUE large");
        assert_eq!(field(primary, "sync_full"), "1");
    }
}

#[test]
fn a_snapshot_has_version_14_only_while_an_array_exists() {
    // Without one, Redis 7.0 can load it again.
    let server = eagledb(&[]);
    for (write, magic) in [("ARSET key 0 x", b"REDIS0014"), ("SET key x", b"REDIS0010")] {
        request(&server, write);
        assert_eq!(request(&server, "SAVE"), "OK");
        let file = std::fs::read(server.dir().join("dump.rdb")).expect("a snapshot");
        assert!(file.starts_with(magic), "{}", file.escape_ascii());
    }
}

#[test]
#[ignore = "needs Redis"]
fn arrays_are_withheld_from_older_servers() {
    // In the stream and in the full sync after it. No module could give them the type.
    for program in [oracles::redis7(), oracles::valkey9()] {
        let (primary, replica) =
            (eagledb(&["--replicas-have-modules", "yes"]), start_other(&program));
        request(&primary, "SET before 1");
        replicate(&replica, &primary);
        request(&primary, "ARSET key 0 x");
        request(&primary, "SET after 1");
        assert!(replica.wait_for_log("lacks the arrays of Redis 8.8"), "{}", primary.log());
        assert_eq!(request(&replica, "MGET before after"), "[1, Null]");
    }
}
