//! Commands that follow links to other keys, among concurrent clients. The links are the
//! compaction rules of time series.

use eagle_node::origin::ConnId;
use eagle_resp::RespValue;
use eagle_tests::{
    first_seeds,
    raw_client::encode,
    sim::{ExecutionPath, SimNode, SimParams, link::SimReplication},
};
use fastrand::Rng;

use super::{count_replies, key_of};

type SimAddress = (usize, ConnId);

const ADD_SCRIPT: &str = "EVAL return(redis.call('TS.ADD',KEYS[1],ARGV[1],ARGV[2])) 1";

/// Pipelines commands, and returns their number.
fn send(sim: &mut SimNode, at: SimAddress, lines: &str) -> usize {
    let encoded = |line: &str| encode(&Vec::from_iter(line.split(' ').map(str::as_bytes)));
    sim.send(at, &Vec::from_iter(lines.split("; ").flat_map(encoded)));
    lines.split("; ").count()
}

/// The last reply to commands from a new client of core 0.
fn call(sim: &mut SimNode, lines: &str) -> RespValue {
    let at = sim.connect(0);
    let replies = lines.split("; ").map(|line| sim.request(at, &Vec::from_iter(line.split(' '))));
    replies.reduce(|_, reply| reply).expect("there is a command")
}

/// A primary and its replica, after the full sync.
fn replicated_node(seed: u64) -> (SimNode, SimNode, SimReplication) {
    let [mut sim, mut replica] = [seed, !seed].map(SimParams::random).map(SimNode::new);
    call(&mut replica, "REPLICAOF primary 6379");
    sim.process.writes_files = true;
    let mut link = SimReplication::new(&sim);
    catch_up(&mut sim, &mut replica, &mut link);
    (sim, replica, link)
}

/// Panics if a command of the stream fails on the replica.
fn catch_up(sim: &mut SimNode, replica: &mut SimNode, link: &mut SimReplication) {
    let seed = sim.params.seed;
    let has_caught_up = (0..400_000).any(|_| {
        sim.step();
        replica.step();
        assert_eq!(link.forward(sim, replica), Ok(()), "EAGLE_SEED={seed}");
        link.is_caught_up(sim)
    });
    assert!(has_caught_up, "EAGLE_SEED={seed}");
}

/// Waits for this many replies in all, and returns them.
fn await_replies(sim: &mut SimNode, at: SimAddress, count: usize) -> String {
    let has_all = |sim: &SimNode| count_replies(&sim.connection(at).received) == count;
    let is_answered = (0..4000).any(|_| sim.run_until(50, |_| false) || has_all(sim));
    assert!(is_answered, "EAGLE_SEED={}: all commands get a reply", sim.params.seed);
    String::from_utf8_lossy(&sim.connection(at).received).into_owned()
}

fn random_command(rng: &mut Rng, round: u32, time: u32) -> String {
    // Each round has new keys, which the link filter does not know.
    let [key, other] = [(); 2].map(|()| format!("{round}:{}", rng.u8(..4)));
    let time = time.saturating_sub(rng.u32(..4));
    match rng.u8(..20) {
        0..4 => format!("TS.CREATERULE {key} {other} AGGREGATION sum 2"),
        4 => format!("TS.DELETERULE {key} {other}"),
        5 => format!("RENAME {key} {other}"),
        6 | 7 => format!("PEXPIRE {key} {}", rng.u16(1..200)),
        8 => format!("COPY {key} {other} REPLACE"),
        9 | 10 => format!("TS.DEL {key} {} +", time / 2),
        11 | 12 => format!("TS.MADD {key} {time} 1 {other} {time} 2"),
        13 => format!("{ADD_SCRIPT} {key} {time} 3"),
        14 => format!("TS.INCRBY {key} 1 TIMESTAMP {time}"),
        _ => format!("TS.ADD {key} {time} 4 ON_DUPLICATE sum"),
    }
}

#[test]
fn a_replica_follows_concurrent_changes_of_linked_keys() {
    // It applies the rules itself, so it differs if a command has used a linked key without its
    // lock, or has found one expired that the replica still has.
    for seed in first_seeds(3, 0..60) {
        let mut rng = Rng::with_seed(seed);
        let (mut sim, mut replica, mut link) = replicated_node(seed);
        if seed % 3 == 0 {
            sim.enable_cold_records();
        }
        let mut clients = Vec::from_iter((0..4).map(|nth| (sim.connect(nth % sim.cores.len()), 0)));
        for round in 0..3 {
            for time in 0..60 {
                let lines = (0..rng.u8(1..4)).map(|_| random_command(&mut rng, round, time));
                let lines = Vec::from_iter(lines).join("; ");
                let lines = if rng.u8(..3) == 0 { format!("MULTI; {lines}; EXEC") } else { lines };
                let (at, sent) = &mut clients[time as usize % 4];
                *sent += send(&mut sim, *at, &lines);
            }
            clients.iter().for_each(|(at, sent)| _ = await_replies(&mut sim, *at, *sent));
            (0..4).for_each(|nth| _ = call(&mut sim, &format!("PERSIST {round}:{nth}")));
            catch_up(&mut sim, &mut replica, &mut link);
            for line in (0..4).map(|nth| format!("TS.RANGE {round}:{nth} - + LATEST")) {
                assert_eq!(call(&mut replica, &line), call(&mut sim, &line), "EAGLE_SEED={seed}");
            }
        }
    }
}

#[test]
fn writers_get_no_error_while_another_client_adds_a_rule() {
    // Each sample closes a bucket, and the destination is on another shard.
    for seed in first_seeds(16, 0..100) {
        let mut sim = SimNode::new(SimParams { cores: 3, ring: 16, ..SimParams::random(seed) });
        let [other, key, to] = [0, 1, 2].map(|core| key_of(&sim, core, 1));
        call(&mut sim, &format!("TS.CREATE {other}; TS.CREATE {key}; TS.CREATE {to}"));
        let (writer, mut sent) = (sim.connect(2), 0);
        for (time, next) in (1..30).map(|nth| (2 * nth, 2 * nth + 1)) {
            let both = format!("TS.ADD {key} {time} 1; TS.ADD {key} {next} 1");
            let lines = match seed % 4 {
                0 => both,
                1 => format!("MULTI; TS.ADD {other} {time} 1; {both}; EXEC"),
                2 => format!("TS.MADD {other} {time} 1 {key} {time} 1 {key} {next} 1"),
                _ => format!("{ADD_SCRIPT} {key} {time} 1; {ADD_SCRIPT} {key} {next} 1"),
            };
            sent += send(&mut sim, writer, &lines);
            if time == 10 {
                let (at, rule) =
                    (sim.connect(0), format!("TS.CREATERULE {key} {to} AGGREGATION sum 1"));
                send(
                    &mut sim,
                    at,
                    &if seed % 8 < 4 { rule } else { format!("MULTI; {rule}; EXEC") },
                );
            }
            sim.run_until(10, |_| false);
        }
        let replies = await_replies(&mut sim, writer, sent);
        assert!(!replies.contains('-'), "EAGLE_SEED={seed}: {replies}");
    }
}

#[test]
fn a_script_is_shipped_unless_its_keys_have_links() {
    // Any script with RENAME could follow links.
    let mut sim = SimNode::new(SimParams::random(0));
    sim.force_path(ExecutionPath::Shipping);
    let [key, new, to] = [(1, 1), (1, 2), (0, 1)].map(|(core, len)| key_of(&sim, core, len));
    let rule =
        format!("TS.CREATE {key}; TS.CREATE {to}; TS.CREATERULE {key} {to} AGGREGATION sum 1");
    let script = format!("EVAL return(redis.call('RENAME',KEYS[1],KEYS[2])) 2 {key} {new}");
    for setup in [format!("SET {key} 1"), rule] {
        assert_eq!(call(&mut sim, &format!("{setup}; {script}")), RespValue::Simple("OK".into()));
        assert_eq!(sim.path_count(ExecutionPath::Shipping), 1);
    }
}

#[test]
fn a_script_with_declared_keys_follows_the_link_that_it_creates() {
    // The link filter has neither key when the script starts.
    let mut sim = SimNode::new(SimParams::random(0));
    let [key, to] = [0, 1].map(|core| key_of(&sim, core, 1));
    let lines = format!(
        "CONFIG SET script-undeclared-keys no; TS.CREATE {key}; TS.CREATE {to}; \
         EVAL redis.call('TS.CREATERULE',KEYS[1],KEYS[2],'AGGREGATION','sum',1);\
         redis.call('TS.ADD',KEYS[1],1,1);return(redis.call('TS.ADD',KEYS[1],2,1)) 2 {key} {to}"
    );
    assert_eq!(call(&mut sim, &lines), RespValue::Integer(2));
}

#[test]
fn a_replica_learns_that_a_linked_key_expired_in_a_transaction() {
    // Otherwise it refuses the destination's second rule. Some of the times fall within the locks.
    let (mut sim, mut replica, mut link) = replicated_node(1);
    sim.force_path(ExecutionPath::Locks);
    for ms in (1..100).step_by(7) {
        let [old, new, to] = ["old", "new", "to"].map(|name| format!("{{{ms}}}{name}"));
        let lines = format!(
            "TS.CREATE {old}; TS.CREATE {new}; TS.CREATE {to}; \
             TS.CREATERULE {old} {to} AGGREGATION sum 1; PEXPIRE {old} {ms}; \
             MULTI; TS.CREATERULE {new} {to} AGGREGATION sum 1; EXEC"
        );
        call(&mut sim, &lines);
    }
    catch_up(&mut sim, &mut replica, &mut link);
}

#[test]
fn a_rule_does_not_write_to_a_locked_destination() {
    // A transaction reads it before and after a slow command. Meanwhile samples are pipelined
    // behind the creation of the rule, or behind a command that would share its locks with them.
    for seed in first_seeds(8, 0..100) {
        let mut sim = SimNode::new(SimParams { credit: 64, ..SimParams::random(seed) });
        sim.force_path(ExecutionPath::Locks);
        let [key, to, a, b, c, d] = [1, 3, 4, 5, 6, 7].map(|len| key_of(&sim, len % 2, len));
        call(&mut sim, &format!("TS.CREATE {key}; TS.CREATE {to}"));
        let [reader, writer] = [(); 2].map(|()| sim.connect(0));
        let mut sent =
            send(&mut sim, writer, &format!("TS.CREATERULE {key} {to} AGGREGATION sum 1"));
        for time in 1..20 {
            sent += send(&mut sim, writer, &format!("TS.MADD {key} {time} 1; MSET {a} 1 {b} 1"));
        }
        for _ in 0..5 {
            let lines = format!("MULTI; TS.GET {to}; SMOVE {c} {d} x; TS.GET {to}; EXEC");
            sim.clear_received(reader);
            let count = send(&mut sim, reader, &lines);
            let replies = await_replies(&mut sim, reader, count);
            let reads = replies.split_once("*3\r\n").and_then(|(_, all)| all.split_once(":0\r\n"));
            assert!(
                reads.is_some_and(|(first, last)| first == last),
                "EAGLE_SEED={seed}: {replies}"
            );
        }
        await_replies(&mut sim, writer, sent);
    }
}
