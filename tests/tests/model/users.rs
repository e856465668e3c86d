//! Tests ACL changes on simulated multi-core nodes. `EAGLE_SEED=n` reruns the seed that a failure
//! printed.

use eagle_node::origin::ConnId;
use eagle_resp::RespValue;
use eagle_tests::{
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
