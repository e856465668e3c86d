//! Differential test of ACLs with random users and rules: EagleDB and a real Redis must give the
//! same replies to ACL commands, allow and deny the same commands, and log the same denials.
//!
//! The oracle is Redis 8.8, which describes users as Redis 7.2 does. Debian's Redis 7.0 prints
//! equivalent but different rules and messages, so only permissions and rule errors are compared
//! with it. Rules use commands that both servers have in the same categories.

use std::collections::BTreeSet;

use eagle_node::table::{all_rows, find_named};
use eagle_resp::RespValue;
use eagle_tests::{first_seeds, process::ServerProcess, raw_client::RawClient};
use fastrand::Rng;

const USERS: [&str; 3] = ["a", "bob", "default"];
const PATTERNS: [&str; 8] = ["*", "x*", "?", "[ab]*", "x", "", "a\\*", "*y"];
const KEYS: [&str; 7] = ["x", "xy", "a", "b1", "a*", "zy", "c"];

/// The oracle, which determines what is compared.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AclOracle {
    /// All replies are compared.
    Redis88,
    /// Only permissions and rule errors are compared.
    Redis70,
}

fn one_of<'a>(rng: &mut Rng, args: &[&'a str]) -> &'a str {
    args[rng.usize(..args.len())]
}

/// The commands that both servers have, in the same categories.
fn common_commands(oracle: &mut RawClient) -> Vec<&'static str> {
    let categories = |name: &str, conn: &mut RawClient| match conn.call(&["COMMAND", "INFO", name])
    {
        RespValue::Array(infos) => match &infos[0] {
            RespValue::Array(facts) => Some(format!("{:?}", facts[6])),
            _ => None,
        },
        other => panic!("{other:?} of COMMAND INFO"),
    };
    let ours = ServerProcess::eagledb(&["--pool", "none", "--shards", "1"]);
    let mut ours = RawClient::connect(ours.address());
    let names = all_rows().map(|row| row.spec.name);
    names
        .filter(|name| {
            categories(name, oracle).is_some_and(|own| Some(own) == categories(name, &mut ours))
        })
        .collect()
}

fn random_rule(rng: &mut Rng, commands: &[&str], depth: u8) -> String {
    const CATEGORIES: [&str; 12] = [
        "all",
        "read",
        "WRITE",
        "string",
        "hash",
        "fast",
        "slow",
        "dangerous",
        "admin",
        "connection",
        "keyspace",
        "nosuch",
    ];
    let sign = one_of(rng, &["+", "+", "-"]);
    let command = one_of(rng, commands);
    match rng.u8(0..24) {
        0 => one_of(
            rng,
            &["on", "OFF", "nopass", "resetpass", "sanitize-payload", "skip-sanitize-payload"],
        )
        .into(),
        1 => one_of(
            rng,
            &["reset", "clearselectors", "resetkeys", "resetchannels", "allkeys", "allchannels"],
        )
        .into(),
        2 => one_of(
            rng,
            &["allcommands", "nocommands", "", "foo", "+", "-", "%", "&", "#12", "!12", "+nosuch"],
        )
        .into(),
        3 => format!("{}{}", one_of(rng, &[">", ">", "<"]), one_of(rng, &["pw", "other", ""])),
        4..=6 => format!("~{}", one_of(rng, &PATTERNS)),
        7..=9 => format!(
            "{}~{}",
            one_of(rng, &["%R", "%W", "%RW", "%w", "%", "%RR", "%X"]),
            one_of(rng, &PATTERNS)
        ),
        10 => format!("&{}", one_of(rng, &PATTERNS)),
        11..=14 => format!("{sign}@{}", one_of(rng, &CATEGORIES)),
        15 | 16 => format!(
            "{sign}{}|{}",
            one_of(rng, &["select", "config", "client", "get"]),
            one_of(rng, &["0", "get", "x", ""])
        ),
        17 if depth == 0 => {
            let inner: Vec<String> =
                (0..rng.usize(0..4)).map(|_| random_rule(rng, commands, 1)).collect();
            format!("({})", inner.join(" "))
        }
        18 => format!("{sign}{}", command.to_uppercase()),
        _ => format!("{sign}{command}"),
    }
}

/// The rules with one word in each argument, and with parentheses that may not match.
fn split_selectors(rng: &mut Rng, rules: &[String]) -> Vec<String> {
    let with_parentheses = |word: &str| match rng.u8(0..4) {
        0 | 1 => format!("({word}"),
        2 if !word.contains(['~', '&', '|']) => format!("{word})"),
        _ => word.to_owned(),
    };
    let mut words: Vec<String> = rules.join(" ").split(' ').map(with_parentheses).collect();
    words.extend(rng.bool().then(|| "+get)".to_owned()));
    words
}

/// A request that does not affect other clients, whether or not it is allowed.
fn random_request(rng: &mut Rng) -> Vec<String> {
    let (key, other) = (one_of(rng, &KEYS), one_of(rng, &KEYS));
    let line = match rng.u8(0..20) {
        0..=2 => format!("GET {key}"),
        3 => format!("SET {key} 1"),
        4 => format!("SET {key} 1 GET"),
        5 => format!("MGET {key} {other} x"),
        6 => format!("MSET {key} 1 {other} 2"),
        7 => format!("DEL {key} {other}"),
        8 => format!("COPY {key} {other}"),
        9 => format!("EXISTS {key}"),
        10 => format!("HGET h{key} f"),
        11 => "PING".into(),
        12 => "SELECT 0".into(),
        13 => "CONFIG GET hz".into(),
        14 => "CONFIG GET".into(),
        15 => "ACL WHOAMI".into(),
        16 => format!("STRLEN {key}"),
        17 => "CLIENT GETNAME".into(),
        18 => format!("GETDEL {key}"),
        _ => format!("OBJECT ENCODING {key}"),
    };
    line.split(' ').map(str::to_owned).collect()
}

fn is_error(value: &RespValue, code: &str) -> bool {
    matches!(value, RespValue::Error(line) if line.starts_with(code.as_bytes()))
}

/// Classifies the reply to a command or to DRYRUN as allowed, denied or invalid.
fn verdict(value: &RespValue) -> String {
    match value {
        RespValue::Bulk(text) if text.windows(18).any(|part| part == b"has no permissions") => {
            "denied".into()
        }
        value if is_error(value, "NOPERM") => "denied".into(),
        RespValue::Error(line) => String::from_utf8_lossy(line).into_owned(),
        _ => "allowed".into(),
    }
}

/// Redis prints `%RW~*` as `~*`, which is another rule: no pattern may follow that.
fn in_redis_notation(value: &RespValue) -> RespValue {
    match value {
        RespValue::Array(values) => {
            RespValue::Array(values.iter().map(in_redis_notation).collect())
        }
        RespValue::Bulk(text) => {
            RespValue::Bulk(String::from_utf8_lossy(text).replace("%RW~*", "~*").into())
        }
        other => other.clone(),
    }
}

/// The entries of ACL LOG, without server-specific fields.
fn log_entries(value: &RespValue) -> Vec<String> {
    let RespValue::Array(entries) = value else { panic!("{value:?} of ACL LOG") };
    let entry = |entry: &RespValue| match entry {
        RespValue::Array(facts) => {
            format!("{:?} {:?} {:?} {:?}", facts[1], facts[3], facts[7], facts[9])
        }
        other => panic!("{other:?} in ACL LOG"),
    };
    entries.iter().map(entry).collect()
}

fn compare(
    oracle: AclOracle,
    [ours, theirs]: [&ServerProcess; 2],
    commands: &[&str],
    seed: u64,
) -> usize {
    let mut rng = Rng::with_seed(seed);
    let processes = [ours, theirs];
    let mut admins = processes.map(|process| RawClient::connect(process.address()));
    let mut clients = processes.map(|process| RawClient::connect(process.address()));
    let mut count = 0;
    for conn in &mut admins {
        conn.call(&["ACL", "DELUSER", "a", "bob"]);
        conn.call(&["ACL", "SETUSER", "default", "reset", "on", "nopass", "~*", "&*", "+@all"]);
        conn.call(&["ACL", "SETUSER", "admin", "on", "nopass", "~*", "&*", "+@all"]);
        conn.call(&["AUTH", "admin", "x"]);
        conn.call(&["ACL", "LOG", "RESET"]);
    }
    let mut send_command = |conns: &mut [RawClient; 2], args: &[String], step: usize| {
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let [ours, theirs] = [0, 1].map(|at| conns[at].call(&args));
        let is_user = args[0] == "ACL" && ["SETUSER", "DELUSER", "LOG"].contains(&args[1]);
        let same = match oracle {
            _ if args.get(1) == Some(&"LOG") => log_entries(&ours) == log_entries(&theirs),
            AclOracle::Redis88 => in_redis_notation(&ours) == theirs,
            AclOracle::Redis70 if is_user => ours == theirs,
            AclOracle::Redis70 => verdict(&ours) == verdict(&theirs),
        };
        assert!(
            same,
            "EAGLE_SEED={seed} step {step}: {args:?}\n  eagledb {ours:?}\n  oracle  {theirs:?}"
        );
        count += 1;
        ours
    };
    let args = |line: &str| -> Vec<String> { line.split(' ').map(str::to_owned).collect() };
    for step in 0..60 {
        let user = one_of(&mut rng, &USERS);
        let mut set = args(&format!("ACL SETUSER {user}"));
        set.extend((0..rng.usize(0..5)).map(|_| random_rule(&mut rng, commands, 0)));
        if oracle == AclOracle::Redis88 && rng.u8(0..3) == 0 {
            let rules = set.split_off(3);
            set.extend(split_selectors(&mut rng, &rules));
        }
        send_command(&mut admins, &set, step);
        if oracle == AclOracle::Redis88 {
            send_command(&mut admins, &args(&format!("ACL GETUSER {user}")), step);
            send_command(&mut admins, &args("ACL LIST"), step);
        }
        for _ in 0..3 {
            let mut dryrun = args(&format!("ACL DRYRUN {user}"));
            dryrun.extend(random_request(&mut rng));
            send_command(&mut admins, &dryrun, step);
        }
        // After a wrong password, the connection keeps its previous user.
        let login = format!("AUTH {user} {}", one_of(&mut rng, &["pw", "other", "wrong"]));
        send_command(&mut clients, &args(&login), step);
        for _ in 0..4 {
            send_command(&mut clients, &random_request(&mut rng), step);
        }
        if rng.u8(0..12) == 0 {
            send_command(&mut admins, &args("ACL DELUSER a nobody"), step);
            clients = processes.map(|process| RawClient::connect(process.address()));
        }
        if rng.u8(0..12) == 0 {
            send_command(&mut clients, &args("RESET"), step);
        }
    }
    send_command(&mut admins, &args("ACL LOG 50"), 60);
    count
}

fn run(oracle: AclOracle, theirs: &ServerProcess, label: &str) {
    let commands = common_commands(&mut RawClient::connect(theirs.address()));
    let left_out: BTreeSet<&str> =
        all_rows().map(|row| row.spec.name).filter(|name| !commands.contains(name)).collect();
    assert!(commands.iter().all(|name| find_named(name.as_bytes()).is_some()));
    println!("{label}: {} commands in rules, not {left_out:?}", commands.len());
    // Each core logs its own denials, so with two cores the order would be random.
    let ours = ServerProcess::eagledb(&[
        "--shards",
        "1",
        "--pool",
        "none",
        "--auth-failures-per-minute",
        "0",
    ]);
    let count: usize =
        first_seeds(8, 0..25).map(|seed| compare(oracle, [&ours, theirs], &commands, seed)).sum();
    println!("{label}: {count} replies compared");
}

#[test]
#[ignore = "needs Redis"]
fn acl_replies_match_redis_8_8() {
    // Every reply, and how users are described.
    let redis = ServerProcess::redis8();
    run(AclOracle::Redis88, &redis, "redis 8.8");
}

#[test]
#[ignore = "needs Redis"]
fn permissions_match_redis_7_0() {
    // Only permissions and rule errors.
    run(AclOracle::Redis70, &ServerProcess::redis(), "redis 7.0");
}
