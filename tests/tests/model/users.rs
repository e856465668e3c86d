//! Tests ACL changes on simulated multi-core nodes. `EAGLE_SEED=n` reruns the seed that a failure
//! printed.

use eagle_node::{
    acl::{self, Acl, ChannelDefault},
    config::{Config, file::ConfigBuilder, rewrite::rewrite_text},
    origin::ConnId,
    table,
};
use eagle_resp::{RespValue, words::push_quoted};
use eagle_tests::{
    cluster::text,
    seeds,
    sim::{SimNode, SimParams},
};

type ClientConn = (usize, ConnId);

fn plan(seed: u64) -> SimParams {
    let mut rng = fastrand::Rng::with_seed(seed ^ 0xac1);
    SimParams {
        seed,
        cores: rng.u16(1..=4),
        credit: if rng.bool() { 1 } else { rng.u32(1..=64) },
        ring: if rng.bool() { 1 } else { 16 },
        is_durable: rng.bool(),
        delay_max: rng.u64(0..=20),
    }
}

/// Connects to a core and authenticates.
fn log_in(sim: &mut SimNode, core: usize, name: &str) -> ClientConn {
    let at = sim.connect(core);
    assert_eq!(sim.request(at, &["AUTH", name, "pw"]), RespValue::Simple(b"OK".to_vec()));
    at
}

fn is_denied(value: &RespValue) -> bool {
    matches!(value, RespValue::Error(line) if line.starts_with(b"NOPERM"))
}

#[test]
fn acl_changes_apply_on_all_cores_once_acknowledged() {
    // An administrator changes permissions, which apply on all cores from the reply on. A deleted
    // user's clients are closed everywhere, even if the name is reused.
    for seed in seeds(0..150) {
        let mut sim = SimNode::new(plan(seed));
        let cores = sim.cores.len();
        let admin_core = sim.rng.usize(..cores);
        let admin = sim.connect(admin_core);
        for round in 0..3 {
            assert_eq!(
                sim.request(admin, &["ACL", "SETUSER", "u", "on", ">pw", "~*", "+get"]),
                RespValue::Simple(b"OK".into())
            );
            let clients: Vec<ClientConn> =
                (0..cores).map(|core| log_in(&mut sim, core, "u")).collect();
            for _ in 0..6 {
                let (rule, may_get, may_x) = [
                    ("-get", false, false),
                    ("+get", true, true),
                    ("resetkeys", true, false),
                    ("~x", true, true),
                    ("~y", true, false),
                ][sim.rng.usize(..5)];
                sim.request(admin, &["ACL", "SETUSER", "u", "resetkeys", "+get"]);
                let keys = if rule == "-get" || rule == "+get" { "~*" } else { "resetkeys" };
                assert_eq!(
                    sim.request(admin, &["ACL", "SETUSER", "u", keys, rule]),
                    RespValue::Simple(b"OK".into())
                );
                for at in &clients {
                    let denied = is_denied(&sim.request(*at, &["GET", "x"]));
                    assert_eq!(denied, !(may_get && may_x), "seed {seed} round {round}: {rule}");
                }
            }
            assert_eq!(
                sim.request(admin, &["ACL", "DELUSER", "u", "nobody"]),
                RespValue::Integer(1),
                "seed {seed}"
            );
            sim.request(admin, &["ACL", "SETUSER", "u", "on", ">pw", "~*", "+@all"]);
            let closed = |sim: &SimNode| clients.iter().all(|at| sim.connection(*at).closed);
            assert!(
                sim.run_until(1000, closed),
                "seed {seed} round {round}: the deleted user's clients are closed"
            );
            sim.request(admin, &["ACL", "DELUSER", "u"]);
        }
    }
}

#[test]
fn administrators_do_not_undo_each_other() {
    // Several administrators concurrently change their own users and a shared one. No acknowledged
    // change is lost.
    for seed in seeds(0..150) {
        let mut sim = SimNode::new(plan(seed));
        let cores = sim.cores.len();
        let admins: Vec<ClientConn> = (0..cores).map(|core| sim.connect(core)).collect();
        let before: Vec<usize> =
            admins.iter().map(|at| sim.connection(*at).received.len()).collect();
        for round in 0..10 {
            for (number, at) in admins.iter().enumerate() {
                let lines = format!(
                    "ACL SETUSER u{number}-{round} on\r\nACL SETUSER all ~{number}:{round}\r\n"
                );
                sim.send(*at, lines.as_bytes());
            }
        }
        let wanted = b"+OK\r\n".repeat(20);
        let done = |sim: &SimNode| {
            admins
                .iter()
                .zip(&before)
                .all(|(at, before)| sim.connection(*at).received[*before..] == wanted)
        };
        assert!(sim.run_until(50_000, done), "seed {seed}: all are acknowledged");
        let RespValue::Array(users) = sim.request(admins[0], &["ACL", "USERS"]) else {
            panic!("seed {seed}")
        };
        assert_eq!(users.len(), 2 + 10 * cores, "seed {seed}");
        let all = format!("{:?}", sim.request(admins[0], &["ACL", "GETUSER", "all"]));
        let RespValue::Array(facts) = sim.request(admins[0], &["ACL", "GETUSER", "all"]) else {
            panic!("seed {seed}: {all}")
        };
        let RespValue::Bulk(keys) = &facts[7] else { panic!("seed {seed}: {all}") };
        assert_eq!(keys.split(|byte| *byte == b' ').count(), 10 * cores, "seed {seed}");
    }
}

#[test]
fn a_user_that_deletes_itself_gets_a_reply() {
    // The reply is sent before the connection closes, on any core and with any delays.
    for seed in seeds(0..100) {
        let mut sim = SimNode::new(plan(seed));
        let core = sim.rng.usize(..sim.cores.len());
        let admin = sim.connect(core);
        sim.request(admin, &["ACL", "SETUSER", "me", "on", ">pw", "~*", "+@all"]);
        let me = log_in(&mut sim, core, "me");
        assert_eq!(
            sim.request(me, &["ACL", "DELUSER", "me"]),
            RespValue::Integer(1),
            "seed {seed}"
        );
        assert!(sim.run_until(1000, |sim| sim.connection(me).closed), "seed {seed}: and is closed");
    }
}

fn call(sim: &mut SimNode, at: ClientConn, line: &str) -> String {
    text(&sim.request(at, &line.split(' ').collect::<Vec<_>>()))
}

#[test]
fn a_check_judges_the_request_as_it_will_run() {
    // Each case has a user's rules, its requests, and the start of the last reply.
    let exec_denied = "EXECABORT Transaction discarded because of: NOPERM";
    for (rules, requests, expected) in [
        ("~* db=0,1", "MULTI; SELECT 2; FLUSHDB; EXEC", "EXECABORT"),
        ("~* db=1", "MULTI; SELECT 1; SET a 1; EXEC; GET a", "1"),
        ("~* db=1", "MULTI; SELECT 1; DISCARD; MULTI; SET a 1", "NOPERM"),
        ("~a db=0 (~b db=1 +@all)", "MULTI; SET a 1; SELECT 1; SET b 2; EXEC; GET b", "2"),
        ("~a db=0 (~b db=1 +@all)", "MULTI; SELECT 1; SELECT x; SET a 1", "NOPERM"),
        ("~* -exec", "MULTI; SET a 1; EXEC", exec_denied),
        ("~* -exec", "MULTI; SET a 1; EXEC; GET a", "Null"),
        ("~a*", "FT._CREATEIFNX j TEMPORARY 1 SCHEMA t TEXT weight NUMERIC", "NOPERM"),
        ("~a*", "FT._CREATEIFNX j PREFIX 1 a SCHEMA t TEXT weight NUMERIC", "OK"),
        ("~a*", "MIGRATE 127.0.0.1 1  0 1 AUTH KEYS", "NOPERM"),
        ("~*:shop:*", "FT.SEARCH i *", "Array"),
        ("~e[u-z]?s**", "FT.SEARCH i *", "Array"),
        ("~*:shop: ~eu:shop:?* ~eu:shop[:*", "FT.SEARCH i *", "NOPERM"),
        (r"~a\*", "FT.CREATE j PREFIX 1 a* SCHEMA t TEXT", "NOPERM"),
        ("~* -@dangerous", "FT.DROPINDEX i", "NOPERM"),
        ("~* -@dangerous", "FT.TAGVALS i g", "NOPERM"),
        ("~* -@write", "FT.CREATE j SCHEMA t TEXT", "NOPERM"),
        ("~* -@write", "VADD a VALUES 1 1 e", "NOPERM"),
        ("~* -@slow", "TS.CREATE a", "OK"),
        ("%W~*", "CMS.INCRBY a item 0", "NOPERM"),
        ("%W~*", "JSON.TOGGLE a $", "NOPERM"),
    ] {
        let mut sim = SimNode::new(plan(1));
        let admin = sim.connect(0);
        assert_eq!(call(&mut sim, admin, "FT.CREATE i PREFIX 1 eu:shop: SCHEMA g TAG"), "OK");
        assert_eq!(call(&mut sim, admin, &format!("ACL SETUSER u on >pw +@all {rules}")), "OK");
        let user = log_in(&mut sim, 0, "u");
        let replies: Vec<_> = requests.split("; ").map(|line| call(&mut sim, user, line)).collect();
        let is_expected = replies.last().is_some_and(|reply| reply.starts_with(expected));
        assert!(is_expected, "{rules}: {requests}: {replies:?}");
    }
}

#[test]
fn a_deleted_user_gains_no_rights_for_its_running_command() {
    // The keys of `TS.MRANGE` are checked when it has found them.
    for seed in seeds(0..100) {
        let mut sim = SimNode::new(plan(seed));
        let admin = sim.connect(0);
        call(&mut sim, admin, "TS.ADD foreign 1 1 LABELS kind series");
        call(&mut sim, admin, "ACL SETUSER u on >pw ~own:* +@read");
        let user = log_in(&mut sim, 0, "u");
        sim.deliver_in_turn(user, b"TS.MRANGE - + FILTER kind=series\r\n");
        sim.deliver_in_turn(admin, b"ACL DELUSER u\r\n");
        assert!(sim.run_until(5000, |sim| sim.connection(user).closed), "seed {seed}");
        let received = String::from_utf8_lossy(&sim.connection(user).received);
        assert!(!received.contains("foreign"), "seed {seed}: {received}");
    }
}

#[test]
fn a_running_script_or_exec_keeps_its_permissions() {
    // Its user loses a command, or is deleted, between its first write and its last.
    const KEYS: usize = 300;
    let keys: Vec<String> = (0..KEYS).map(|key| key.to_string()).collect();
    let eval = |keys: &[String]| {
        let code = "for _, key in ipairs(KEYS) do redis.call('SET', key, 1) end";
        format!("EVAL \"{code}\" {} {}\r\n", keys.len(), keys.join(" "))
    };
    let exec = format!("MULTI\r\n{}EXEC\r\n", keys.chunks(10).map(eval).collect::<String>());
    let written =
        |sim: &SimNode| -> usize { sim.cores.iter().map(|core| core.shard().usage().keys).sum() };
    for seed in seeds(0..5) {
        for request in [&eval(&keys), &exec] {
            for (change, reply) in [("ACL SETUSER u -set", "OK"), ("ACL DELUSER u", "Integer(1)")] {
                let mut sim = SimNode::new(SimParams { cores: 3, ..plan(seed) });
                let admin = sim.connect(1);
                call(&mut sim, admin, "ACL SETUSER u on >pw ~* +@all");
                let user = log_in(&mut sim, 0, "u");
                sim.deliver_in_turn(user, request.as_bytes());
                assert!(sim.run_until(50_000, |sim| written(sim) > 0), "seed {seed}");
                assert_eq!(call(&mut sim, admin, change), reply, "seed {seed}");
                assert!(written(&sim) < KEYS, "seed {seed}: it has ended before {change}");
                assert!(sim.run_until(50_000, |sim| written(sim) == KEYS), "seed {seed}: {change}");
            }
        }
    }
}

/// A short word of bytes that are special in some syntax.
fn draw_word(rng: &mut fastrand::Rng) -> Vec<u8> {
    let letters = b"****aA()\"'\\|~%#$ \n\0\x01\xff";
    (0..rng.usize(..4)).map(|_| letters[rng.usize(..letters.len())]).collect()
}

fn draw_rule(rng: &mut fastrand::Rng, may_nest: bool) -> Vec<u8> {
    const PLAIN: &str = "on off nopass resetpass reset skip-sanitize-payload clearselectors \
        allkeys resetkeys %R~* %W~* allchannels resetchannels alldbs resetdbs db=2,0 +@all -@all \
        +@read -@read -@slow +@admin +config -config +config|get -config|get -select -module|load";
    let one_of = |rng: &mut fastrand::Rng, words: &str| {
        Vec::from(rng.choice(words.split(' ').collect::<Vec<_>>()).expect("a word"))
    };
    match rng.u8(..if may_nest { 8 } else { 6 }) {
        0 | 1 => one_of(rng, PLAIN),
        2..5 => [one_of(rng, "~ %R~ %W~ %RW~ & > +select| +_ft. ("), draw_word(rng)].concat(),
        5 => {
            let row = table::all_rows().nth(rng.usize(..table::all_rows().count()));
            [one_of(rng, "+ -"), row.expect("a row").spec.name.into()].concat()
        }
        _ => {
            let mut selector = b"(".to_vec();
            for _ in 0..rng.usize(..4) {
                push_quoted(&mut selector, &draw_rule(rng, false));
                selector.push(b' ');
            }
            [selector, b")".to_vec()].concat()
        }
    }
}

#[test]
fn each_accepted_user_prints_as_a_line_with_the_same_rights() {
    // `ACL SAVE` and shared users have the syntax of the ACL file, and `CONFIG REWRITE` another.
    for seed in seeds(0..200) {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (name, mut users) = (draw_word(&mut rng), Acl::default());
        let [before, after] =
            [(); 2].map(|()| [ChannelDefault::None, ChannelDefault::All][rng.usize(..2)]);
        for _ in 0..16 {
            users = users.with_user(&name, &[&draw_rule(&mut rng, true)], before).unwrap_or(users);
        }
        let Some(user) = users.user(&name).cloned() else { continue };
        let context = format!("EAGLE_SEED={seed}: {}", user.config_line().escape_ascii());
        let from_file = acl::file::parse(&user.config_line(), "users.acl", after).expect(&context);
        let rewritten = rewrite_text(b"", &Config { acl: users.into(), ..Config::default() });
        let mut builder = ConfigBuilder::default();
        builder.read_text(&rewritten, "eagle.conf", 0).expect(&context);
        builder.check().expect(&context);
        for parsed in [&from_file, &*builder.config.acl] {
            let parsed = parsed.user(&name).expect(&context);
            let is_same = (parsed.flags(), parsed.passwords()) == (user.flags(), user.passwords())
                && parsed.root_selector() == user.root_selector()
                && parsed.extra_selectors() == user.extra_selectors();
            assert!(is_same, "{context}\nis read as {}", parsed.config_line().escape_ascii());
        }
    }
}

#[test]
fn a_rule_that_would_be_dropped_is_refused_everywhere() {
    // `ACL SETUSER` and shared users apply rules alike, and shared users are read as an ACL file.
    for rules in [
        "+@all (+get ~prices:* -flushall (+set ~carts:*)",
        "+@all (+get -flushall (+set (+del)",
        "+@all (+get -flushall (+set",
        "+@all (+get ~it's)",
        "+@all (+@all ~* \0 -flushall)",
        "+@all -ts.dell",
    ] {
        let args: Vec<&[u8]> = rules.split(' ').map(str::as_bytes).collect();
        assert!(Acl::default().with_user(b"u", &args, ChannelDefault::None).is_err(), "{rules}");
        let line = format!("user u {rules}");
        assert!(
            acl::file::parse(line.as_bytes(), "users", ChannelDefault::None).is_err(),
            "{line}"
        );
        let mut line = b"user u".to_vec();
        for arg in args {
            line.push(b' ');
            push_quoted(&mut line, arg);
        }
        let mut builder = ConfigBuilder::default();
        let is_accepted = builder.read_text(&line, "conf", 0).is_ok() && builder.check().is_ok();
        assert!(!is_accepted, "{rules}");
    }
}
