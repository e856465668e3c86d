//! Interrupts sliced writes at a random turn. Whoever looks then finds all of one, or nothing.

use eagle_node::config::{AllowedClients, Config};
use eagle_shard::{call::UnixMs, spec::CommandGroup};
use eagle_tests::{
    first_seeds,
    sim::{SimNode, link::SimReplication},
};
use fastrand::Rng;

use super::{LOW_LIMITS, create_large, long_command, set_limits};
use crate::{
    paths::{
        SHARDS,
        commands::{DrawnCommand, shard_tags},
        compare::{parse_all, show},
        node::{SimClient, call, encode_all, receive, sim_params},
        words,
    },
    replication_stream::start_stream,
};

const LEN: usize = 600;
const TURNS_MAX: u64 = 50_000;

/// A write for each way in which slices change the log.
const WRITES: [(&str, CommandGroup); 13] = [
    ("ZREMRANGEBYSCORE A (1 #9", CommandGroup::SortedSet),
    ("ZPOPMAX A #10", CommandGroup::SortedSet),
    ("LTRIM A #4 #5", CommandGroup::List),
    ("XTRIM A MAXLEN 3", CommandGroup::Stream),
    ("ARDELRANGE A 1 100020 999999 100050", CommandGroup::Type("array")),
    ("RESTORE D 0 P REPLACE", CommandGroup::Stream),
    ("RESTORE D 0 P REPLACE", CommandGroup::String),
    ("SUNIONSTORE A A B", CommandGroup::Set),
    ("ZUNIONSTORE D 2 A B", CommandGroup::SortedSet),
    ("BITOP XOR D A B", CommandGroup::String),
    ("COPY A D REPLACE", CommandGroup::String),
    ("RENAME A D", CommandGroup::String),
    ("GETSET A new", CommandGroup::String),
];

fn config() -> Config {
    Config { enable_debug_command: AllowedClients::Yes, ..Config::default() }
}

fn run(sim: &mut SimNode, line: &str) -> String {
    let client = sim.connect(0);
    let reply = show(&call(sim, client, &[words(line)])[0]);
    sim.disconnect(client);
    reply
}

/// A node with the keys of a write, which it has run once before.
struct InterruptedNode {
    sim: SimNode,
    client: SimClient,
    command: DrawnCommand,
    /// The digests before and after the write, and the turns that it takes.
    digests: [String; 2],
    turns: u64,
}

impl InterruptedNode {
    fn new(seed: u64, rng: &mut Rng) -> Self {
        let line = WRITES[seed as usize % WRITES.len()];
        let shards = if line.0.starts_with("RENAME") || rng.bool() {
            [1, 2, 3]
        } else {
            [rng.usize(..2); 3]
        };
        let command = long_command(line, LEN, &shard_tags(), shards);
        // A node with one shard takes fewer locks.
        let cores = if shards == [0; 3] { 1 } else { SHARDS };
        let mut sim = SimNode::with_stages(sim_params(seed, cores, true), config());
        set_limits(&mut sim, LOW_LIMITS);
        run(&mut sim, "CONFIG SET appendonly yes appendfsync always timeout 0");
        let (client, mut setup) = (sim.connect(0), vec![words("FLUSHALL")]);
        setup.extend(command.keys.iter().flat_map(|key| key.setup.clone()));
        call(&mut sim, client, &setup);
        let start = sim.turn;
        call(&mut sim, client, std::slice::from_ref(&command.args));
        let (turns, after) = (sim.turn - start, run(&mut sim, "DEBUG DIGEST"));
        call(&mut sim, client, &setup);
        let digests = [run(&mut sim, "DEBUG DIGEST"), after];
        assert_ne!(digests[0], digests[1], "{line:?} changes nothing");
        Self { sim, client, command, digests, turns }
    }

    /// Starts the write, and stops at a random turn. Returns whether it was acknowledged by then.
    fn start(&mut self, rng: &mut Rng) -> bool {
        self.sim
            .deliver_in_turn(self.client, &encode_all(std::slice::from_ref(&self.command.args)));
        self.sim.run_until(rng.u64(..self.turns * 5 / 4), |_| false);
        !self.sim.connection(self.client).received.is_empty()
    }

    /// Whether a digest is that after the write. It must be that before it otherwise.
    fn has_written(&self, digest: &str, seed: u64) -> bool {
        let state = self.digests.iter().position(|known| known == digest);
        state.unwrap_or_else(|| {
            panic!("EAGLE_SEED={seed}: a part of {} shows", self.command.spec.name)
        }) == 1
    }
}

#[test]
fn a_crash_keeps_all_of_a_sliced_write_or_nothing() {
    // The process is killed, or loses power. A client that disconnects changes nothing about that.
    let mut outcomes = [0; 2];
    for seed in first_seeds(36, 0..720) {
        let rng = &mut Rng::with_seed(seed);
        let mut node = InterruptedNode::new(seed, rng);
        let is_acknowledged = node.start(rng);
        if rng.bool() {
            node.sim.disconnect(node.client);
            node.sim.run_until(rng.u64(..node.turns / 2), |_| false);
        }
        node.sim.restart(&config(), rng.bool(), rng).expect("the pools open");
        let digest = run(&mut node.sim, "DEBUG DIGEST");
        let has_written = node.has_written(&digest, seed);
        assert!(
            has_written || !is_acknowledged,
            "EAGLE_SEED={seed}: an acknowledged write is lost"
        );
        assert_eq!(node.sim.check_shards(), Ok(()), "EAGLE_SEED={seed}");
        outcomes[usize::from(has_written)] += 1;
    }
    assert!(outcomes[0] + outcomes[1] == 1 || !outcomes.contains(&0), "{outcomes:?}");
}

#[test]
fn a_replica_gets_all_of_a_sliced_write_or_nothing() {
    // Its full sync begins during the write, or it is read as if the primary had failed then.
    for seed in first_seeds(24, 0..480) {
        let rng = &mut Rng::with_seed(seed);
        let mut node = InterruptedNode::new(seed, rng);
        let mut replica = SimNode::with_config(sim_params(seed, 1, false), config());
        run(&mut replica, "REPLICAOF primary 6379");
        node.sim.process.writes_files = true;
        let syncs_first = (seed as usize / WRITES.len()).is_multiple_of(2);
        if !syncs_first {
            node.start(rng);
        }
        let mut link = SimReplication::new(&node.sim);
        let mut replicate = |primary: &mut SimNode, runs_primary: bool| {
            for _ in 0..if runs_primary { TURNS_MAX } else { 500 } {
                link.forward(primary, &mut replica).expect("the stream is valid");
                if link.is_caught_up(primary) {
                    break;
                }
                primary.run_until(runs_primary.into(), |_| false);
                replica.step();
            }
            run(&mut replica, "DEBUG DIGEST")
        };
        let mut digest = replicate(&mut node.sim, true);
        if syncs_first {
            node.start(rng);
            digest = replicate(&mut node.sim, false);
        }
        node.has_written(&digest, seed);
        receive(&mut node.sim, node.client, 1);
        assert_eq!(replicate(&mut node.sim, true), node.digests[1], "EAGLE_SEED={seed}");
    }
}

#[test]
fn a_demotion_lets_a_sliced_write_finish_or_refuses_it() {
    // The client may lose its connection instead of getting the reply.
    for seed in first_seeds(12, 0..240) {
        let rng = &mut Rng::with_seed(seed);
        let mut node = InterruptedNode::new(seed, rng);
        node.start(rng);
        run(&mut node.sim, "REPLICAOF primary 6379");
        let has_ended = |sim: &SimNode| {
            let client = sim.connection(node.client);
            sim.is_idle() && (client.closed || !client.received.is_empty())
        };
        assert!(node.sim.run_until(TURNS_MAX, has_ended), "EAGLE_SEED={seed}");
        let is_error = node.sim.connection(node.client).received.first().map(|it| *it == b'-');
        let digest = run(&mut node.sim, "DEBUG DIGEST");
        assert_ne!(Some(node.has_written(&digest, seed)), is_error, "EAGLE_SEED={seed}");
        assert_eq!(node.sim.check_shards(), Ok(()), "EAGLE_SEED={seed}");
    }
}

#[test]
fn a_failover_drops_the_reply_of_a_sliced_command() {
    // The replicas have acknowledged nothing, so the new primary may lack what the reply exposes.
    for line in ["ZPOPMIN k 2000", "ZRANGE k 0 -1", "ZUNIONSTORE k 1 k"] {
        let mut config = config();
        config.cluster.failover_group = "group".into();
        let mut sim = SimNode::with_config(sim_params(1, 1, false), config);
        start_stream(&mut sim);
        sim.enable_replica_gate();
        let [writer, client] = [0; 2].map(|core| sim.connect(core));
        let setup = create_large(CommandGroup::SortedSet, "k", 0, 4 * LEN);
        sim.deliver_in_turn(writer, &encode_all(&setup));
        sim.run_until(100, |_| false);
        set_limits(&mut sim, LOW_LIMITS);
        sim.deliver_in_turn(client, &encode_all(&[words(line)]));
        sim.run_until(10, |_| false);
        let demote = |current: &Config| {
            let mut config = current.clone();
            config.replica.primary = "primary 6379".to_owned();
            Ok::<_, ()>(config)
        };
        sim.cores[0].shared().change_config(demote).expect("it cannot fail");
        let has_ended = |sim: &SimNode| {
            sim.connection(client).closed || !sim.connection(client).received.is_empty()
        };
        assert!(sim.run_until(TURNS_MAX, has_ended), "{line}");
        // A result that is not visible yet can still be refused.
        let expected = line.contains("STORE").then_some(&b'-');
        assert_eq!(sim.connection(client).received.first(), expected, "{line}");
    }
}

#[test]
fn a_sliced_write_is_atomic_although_its_keys_are_removed() {
    // They are flushed, swapped or evicted, or they expire. A replica and a restart must agree.
    const REMOVALS: [&str; 5] = [
        "FLUSHALL",
        "FLUSHDB ASYNC",
        "SWAPDB 0 1",
        "CONFIG SET maxmemory-policy allkeys-lru maxmemory 1",
        "RANDOMKEY",
    ];
    for seed in first_seeds(20, 0..360) {
        let (rng, removal) = (&mut Rng::with_seed(seed), REMOVALS[seed as usize % REMOVALS.len()]);
        let mut node = InterruptedNode::new(seed, rng);
        let mut replica = SimNode::with_config(sim_params(seed, 1, false), config());
        run(&mut replica, "REPLICAOF primary 6379");
        node.sim.process.writes_files = true;
        let mut link = SimReplication::new(&node.sim);
        let mut replicate = |primary: &mut SimNode| {
            let has_caught_up = (0..TURNS_MAX).any(|_| {
                primary.step();
                replica.step();
                link.forward(primary, &mut replica).expect("the stream is valid");
                link.is_caught_up(primary)
            });
            assert!(has_caught_up, "EAGLE_SEED={seed}");
            run(&mut replica, "DEBUG DIGEST")
        };
        replicate(&mut node.sim);
        node.start(rng);
        let sim = &mut node.sim;
        if removal == "RANDOMKEY" {
            sim.wall_clock = Some(UnixMs(sim.now().unix.0 + 6_000_000));
        }
        run(sim, removal);
        receive(sim, node.client, 1);
        run(sim, "CONFIG SET maxmemory 0");
        for key in &node.command.keys {
            run(sim, &format!("EXISTS {}", key.name));
        }
        // A write on each shard makes its evictions and expirations durable.
        for tag in shard_tags() {
            run(sim, &format!("SET {tag}last 1"));
        }
        let digest = run(sim, "DEBUG DIGEST");
        assert_eq!(replicate(sim), digest, "EAGLE_SEED={seed}");
        assert_eq!(sim.check_shards(), Ok(()), "EAGLE_SEED={seed}");
        sim.restart(&config(), rng.bool(), rng).expect("the pools open");
        assert_eq!(run(sim, "DEBUG DIGEST"), digest, "EAGLE_SEED={seed}");
    }
}

/// A shard with the large value `k`, and three clients.
fn shard_with(group: CommandGroup) -> (SimNode, [SimClient; 3]) {
    let mut sim = SimNode::new(sim_params(1, 1, false));
    let clients = [0; 3].map(|core| sim.connect(core));
    sim.wall_clock = Some(sim.now().unix);
    call(&mut sim, clients[0], &create_large(group, "k", 0, 4 * LEN));
    set_limits(&mut sim, LOW_LIMITS);
    (sim, clients)
}

#[test]
fn only_the_clients_of_its_key_wait_for_a_sliced_write() {
    // The slow log has it under its own name.
    let (mut sim, [writer, reader, _]) = shard_with(CommandGroup::SortedSet);
    run(&mut sim, "CONFIG SET slowlog-log-slower-than 100");
    sim.deliver_in_turn(writer, &encode_all(&[words("ZREMRANGEBYSCORE k 5 +inf")]));
    sim.run_until(10, |_| false);
    sim.deliver_in_turn(reader, &encode_all(&[words("ZCARD k")]));
    assert_eq!(run(&mut sim, "INCR other"), "1");
    assert!(sim.connection(writer).received.is_empty());
    assert_eq!(receive(&mut sim, reader, 1), b":5\r\n");
    assert!(run(&mut sim, "SLOWLOG GET").contains("ZREMRANGEBYSCORE"));
}

#[test]
fn a_cursor_does_not_wait_for_commands_on_threads() {
    // Two of those take all of their permits.
    let (mut sim, [first, second, third]) = shard_with(CommandGroup::Set);
    call(&mut sim, third, &create_large(CommandGroup::Set, "other", 0, LEN));
    run(&mut sim, "COPY k copy");
    for (client, line) in [(first, "SUNIONSTORE k k"), (second, "SUNIONSTORE copy copy")] {
        sim.deliver_in_turn(client, &encode_all(&[words(line)]));
    }
    call(&mut sim, third, &[words("SPOP other 50")]);
    assert!([first, second].iter().all(|client| sim.connection(*client).received.is_empty()));
}

#[test]
fn overlapping_long_reads_starve_no_writer() {
    // Two readers pipeline so that one of them would always have the key locked.
    for write in ["SADD k new", "SWAPDB 1 2"] {
        let (mut sim, [first, second, _]) = shard_with(CommandGroup::Set);
        for reader in [first, second] {
            sim.deliver_in_turn(reader, &encode_all(&[words("SMEMBERS k")]));
            sim.run_until(30, |_| false);
        }
        let (writer, mut reads) = (sim.connect(0), 0);
        sim.deliver_in_turn(writer, &encode_all(&[words(write)]));
        while sim.connection(writer).received.is_empty() {
            let reader = [first, second][reads % 2];
            receive(&mut sim, reader, 1);
            sim.deliver_in_turn(reader, &encode_all(&[words("SMEMBERS k")]));
            reads += 1;
            assert!(reads < 5, "{write} is starved");
        }
    }
}

#[test]
fn a_long_read_is_whole_although_its_data_expires() {
    // Another reader finds the key or a field expired. The order is that of a read in one piece.
    for (expire, remove) in
        [("EXPIRE k 9", "EXISTS k"), ("HEXPIRE k 9 FIELDS 1 field:7", "HGET k field:7")]
    {
        let (mut sim, [reader, other, _]) = shard_with(CommandGroup::Hash);
        let in_one_piece = |sim: &mut SimNode| {
            show(&call(sim, other, &["MULTI", "HKEYS k", "EXEC"].map(words))[2])
        };
        run(&mut sim, expire);
        let before = in_one_piece(&mut sim);
        assert!(before == format!("[{}]", run(&mut sim, "HKEYS k")));
        sim.deliver_in_turn(reader, &encode_all(&[words("HKEYS k")]));
        sim.run_until(10, |_| false);
        sim.wall_clock = Some(UnixMs(sim.now().unix.0 + 10_000));
        run(&mut sim, remove);
        let reply = format!("[{}]", show(&parse_all(&receive(&mut sim, reader, 1))[0]));
        assert!(reply == before, "{expire}");
    }
}
