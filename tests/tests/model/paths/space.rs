//! Tests the account of space on each path. A client keeps writing long after the first `OOM`, at
//! `pool-size-max` or on a full disk, and then removes everything without a restart.

use eagle_node::{
    config::{AllowedClients, Config},
    origin::ConnId,
};
use eagle_resp::RespValue;
use eagle_shard::{memory::write_size::SpaceClass, spec::CommandFlags};
use eagle_tests::{
    first_seeds, rounds,
    sim::{ExecutionPath, SimNode, link::SimReplication},
};
use fastrand::Rng;

use super::{
    ArgList,
    commands::{CommandSampler, data_specs},
    node::{call, encode_all, sim_params},
    words,
};

/// `pool-size-max`, and the step by which a pool grows on the disk.
const LIMIT: u64 = 4 << 20;
/// The collections of each type that are filled.
const COLLECTIONS: usize = 2;
/// Runs its arguments as a command between two other writes, which are not refused at `maxmemory`.
const SCRIPT: &str = "redis.call('del', 'begun') local reply = redis.pcall(unpack(ARGV)) \
                      redis.call('set', 'begun', 1) return {reply}";

fn is_oom(reply: &RespValue) -> bool {
    matches!(reply, RespValue::Error(line) if line.windows(4).any(|word| word == b"OOM "))
}

fn contains_oom(reply: &RespValue) -> bool {
    is_oom(reply) || matches!(reply, RespValue::Array(parts) if parts.iter().any(contains_oom))
}

/// A node whose space is limited, and its client.
struct LimitedNode {
    sim: SimNode,
    config: Config,
    path: ExecutionPath,
    conn: (usize, ConnId),
    rng: Rng,
    case: String,
    /// The removals that undo the accepted writes of [`LimitedNode::grow`].
    removals: Vec<String>,
}

impl LimitedNode {
    /// Without a `pool_size_max`, the disk is the limit.
    fn new(seed: u64, shards: usize, pool_size_max: u64) -> Self {
        let config = Config {
            pool_size_max,
            enable_debug_command: AllowedClients::Yes,
            ..Config::default()
        };
        let mut sim = SimNode::with_stages(sim_params(seed, shards, true), config.clone());
        let path = ExecutionPath::ALL[seed as usize % ExecutionPath::ALL.len()];
        sim.force_path(path);
        sim.wall_clock = Some(sim.now().unix);
        if pool_size_max == 0 {
            sim.disk_free_bytes = LIMIT * shards as u64;
        }
        sim.run_until(100, |_| false);
        let (conn, case) =
            (sim.connect(0), format!("EAGLE_SEED={seed}, {shards} shards, {path:?}"));
        Self { sim, config, path, conn, rng: Rng::with_seed(seed), case, removals: Vec::new() }
    }

    /// The reply to the last of these requests.
    fn send(&mut self, requests: &[ArgList]) -> RespValue {
        let mut replies = call(&mut self.sim, self.conn, requests);
        // A command that is refused when it is queued aborts its `EXEC`.
        let at = replies.iter().position(is_oom).unwrap_or(replies.len() - 1);
        replies.swap_remove(at)
    }

    fn run(&mut self, line: &str) -> RespValue {
        self.send(&[words(line)])
    }

    /// Adds a string, or elements to a collection. Returns false if that is refused.
    fn grow(&mut self, tag: &str) -> bool {
        let (id, key) = (self.rng.u64(..), self.rng.usize(..COLLECTIONS));
        let value = "v".repeat([20, 900, 900][self.rng.usize(..3)]);
        let list = |before: &str, after: &str| {
            (0..20)
                .map(|nth| format!("{before}{id:040}:{nth}{after}"))
                .collect::<Vec<_>>()
                .join(" ")
        };
        let (names, pairs) = (list("", ""), list("", &format!(" {value}")));
        let (write, removal) = match self.rng.u8(..8) {
            0 => (format!("HSET {tag}h{key} {pairs}"), format!("HDEL {tag}h{key} {names}")),
            1 => (
                format!("ZADD {tag}z{key} {}", list("1 ", "")),
                format!("ZREM {tag}z{key} {names}"),
            ),
            2 => (format!("SADD {tag}s{key} {names}"), format!("SREM {tag}s{key} {names}")),
            3 => (format!("RPUSH {tag}l{key} {pairs}"), format!("LPOP {tag}l{key} 40")),
            4 => (format!("XADD {tag}x{key} * {pairs}"), format!("XTRIM {tag}x{key} MAXLEN 1")),
            5 => (
                format!("MSET {}", list(tag, &format!(" {value}"))),
                format!("DEL {}", list(tag, "")),
            ),
            _ => (format!("SET {tag}{id} {}", value.repeat(20)), format!("UNLINK {tag}{id}")),
        };
        let reply = self.run(&write);
        assert!(
            is_oom(&reply) || !matches!(reply, RespValue::Error(_)),
            "{}: {reply:?}",
            self.case
        );
        self.removals.extend((!is_oom(&reply)).then_some(removal));
        !is_oom(&reply)
    }

    /// Writes keys with this hash tag until that is refused.
    fn fill(&mut self, tag: &str) {
        assert!((0..10_000).any(|_| !self.grow(tag)), "{}: it never fills up", self.case);
    }

    fn remove(&mut self, line: &str) {
        let reply = match self.rng.u8(..4) {
            0 => self.send(&["MULTI", line, "EXEC"].map(words)),
            _ => self.run(line),
        };
        let has_failed = matches!(reply, RespValue::Error(_)) || contains_oom(&reply);
        assert!(!has_failed, "{}: {line:.40} gets {reply:?}", self.case);
    }

    fn remove_any(&mut self) {
        let line = self.removals.swap_remove(self.rng.usize(..self.removals.len()));
        self.remove(&line);
    }

    /// Runs a write from the command table in a full pool: alone, in `EXEC` or in a script.
    fn write_any(&mut self, sampler: &mut CommandSampler, tag: &str) {
        let specs: Vec<_> = data_specs()
            .filter(|spec| {
                spec.writes()
                    && !spec.keys.is_empty()
                    && !spec.flags.contains(CommandFlags::BLOCKING)
            })
            .collect();
        let spec = specs[self.rng.usize(..specs.len())];
        let command = sampler.draw(spec, None, self.sim.now().unix.0, &mut self.rng);
        (0..4).for_each(|_| self.remove_any());
        for key in &command.keys {
            self.remove(&format!("DEL {}", key.name));
            call(&mut self.sim, self.conn, &key.setup);
        }
        self.fill(tag);
        let (class, args) = (SpaceClass::of(spec), command.args);
        let (class, requests) = match self.rng.u8(..3) {
            0 => (class, vec![args]),
            1 => (class, vec![words("MULTI"), words("DEL begun"), args, words("EXEC")]),
            _ => (
                SpaceClass::MayGrow,
                vec![[words("EVAL"), vec![SCRIPT.into()], words("0"), args].concat()],
            ),
        };
        let mut digest = words("DEBUG DIGEST-VALUE begun");
        digest.extend(command.keys.iter().map(|key| key.name.clone().into_bytes()));
        let digest = [digest];
        let (before, reply) = (self.send(&digest), self.send(&requests));
        let case = format!("{}: {} gets {reply:?}", self.case, spec.name);
        assert!(matches!(before, RespValue::Array(_)), "{before:?}");
        assert_eq!(contains_oom(&reply), is_oom(&reply), "{case}");
        if is_oom(&reply) {
            let lowest =
                if self.config.pool_size_max > 0 { SpaceClass::Grows } else { SpaceClass::MayGrow };
            assert!(class >= lowest, "{case}");
            assert_eq!(self.send(&digest), before, "{case}");
        }
    }

    fn crash(&mut self) {
        let (wall_clock, is_killed) = (self.sim.wall_clock, self.rng.bool());
        self.sim.restart(&self.config, is_killed, &mut self.rng).expect("it starts");
        self.sim.force_path(self.path);
        (self.sim.wall_clock, self.conn) = (wall_clock, self.sim.connect(0));
    }

    /// The data within the limit that a fill has reached. On a disk that is one pool, and the
    /// share of the others is a matter of chance.
    fn live_bytes(&self) -> u64 {
        let shards = self.sim.cores.iter().map(|core| core.shard().usage().log_live_bytes);
        if self.config.pool_size_max > 0 { shards.sum() } else { shards.max().unwrap_or(0) }
    }

    /// A hash tag of a shard.
    fn tag(&self, shard: usize) -> String {
        let mut tags = (0..1000).map(|number| format!("{{{number}}}"));
        tags.find(|tag| self.sim.cores[shard].owns_key(tag.as_bytes())).expect("a tag")
    }
}

fn fill_and_empty(seed: u64, pool_size_max: u64) {
    let shards = if seed % 3 == 1 { 1 } else { 3 };
    let (mut node, mut sampler) =
        (LimitedNode::new(seed, shards, pool_size_max), CommandSampler::new());
    let is_skewed = seed.is_multiple_of(2);
    let [tag, other_tag] =
        [shards - 1, 0].map(|shard| if is_skewed { node.tag(shard) } else { String::new() });
    node.fill(&tag);
    let peak = node.live_bytes();
    assert!(peak > LIMIT / 2 && peak > pool_size_max / 10 * 9, "{}: {peak} bytes fit", node.case);
    let counted = node.sim.cores.iter().map(|core| core.shard().usage().log_data_bytes);
    assert!(counted.sum::<u64>() >= pool_size_max / 100 * 98, "{}: the metric is low", node.case);
    for _ in 0..rounds(60, 300) {
        node.write_any(&mut sampler, &tag);
        if pool_size_max == 0 {
            // Another program takes whatever the pools return.
            node.sim.disk_free_bytes = 0;
        } else {
            let bytes: u64 = node.sim.cores.iter().map(|core| core.shard().usage().log_bytes).sum();
            let slack = 5 * (shards * node.sim.cores[0].shard().config().extent_size) as u64;
            assert!(bytes <= LIMIT + LIMIT / 4 + slack, "{}: {bytes} bytes are in use", node.case);
        }
        if node.rng.u8(..30) == 0 {
            node.crash();
        }
    }
    (0..2).for_each(|_| node.remove("SWAPDB 0 1"));
    for line in ["ZREMRANGEBYRANK @z0 1 -1", "LTRIM @l0 0 0", "SPOP @s0 300"] {
        node.remove(&line.replace('@', &tag));
    }
    while !node.removals.is_empty() {
        node.remove_any();
    }
    node.remove("FLUSHALL");
    assert_eq!(node.run("DBSIZE"), RespValue::Integer(0));
    node.fill(&other_tag);
    let refilled = node.live_bytes();
    assert!(refilled > peak / 10 * 9, "{}: {refilled} of {peak} bytes fit again", node.case);
    node.sim.cores.iter().for_each(|core| core.shard().check().expect("a consistent shard"));
}

#[test]
fn a_node_at_pool_size_max_refuses_whole_requests_and_can_be_emptied() {
    // Only what `maxmemory` would refuse gets `OOM`. Any one shard can take the whole limit.
    first_seeds(3, 0..30).for_each(|seed| fill_and_empty(seed, LIMIT));
}

#[test]
fn a_node_on_a_full_disk_refuses_whole_requests_and_can_be_emptied() {
    // No pool can grow after the first refusal.
    first_seeds(3, 0..30).for_each(|seed| fill_and_empty(seed, 0));
}

#[test]
fn pool_size_max_refuses_the_same_commands_as_maxmemory() {
    // Each is lowered by `CONFIG SET` below the size of the data.
    let (mut sampler, mut rng) = (CommandSampler::new(), Rng::with_seed(1));
    let mut refused = 0;
    let mut nodes = ["pool-size-max", "maxmemory"].map(|directive| {
        let mut node = LimitedNode::new(2, 3, LIMIT);
        node.run(&format!("SET ballast {}", "v".repeat(50_000)));
        node.remove(&format!("CONFIG SET {directive} 10000"));
        node
    });
    for spec in data_specs().filter(|spec| {
        spec.writes() && !spec.keys.is_empty() && !spec.flags.contains(CommandFlags::BLOCKING)
    }) {
        let request = [sampler.draw(spec, None, nodes[0].sim.now().unix.0, &mut rng).args];
        let [at_pool_size, at_maxmemory] =
            nodes.each_mut().map(|node| is_oom(&node.send(&request)));
        refused += usize::from(at_pool_size);
        assert_eq!(at_pool_size, at_maxmemory, "{}", spec.name);
    }
    assert!(refused > 50, "{refused}");
}

#[test]
fn nothing_is_kept_of_a_transaction_that_outgrows_the_disk() {
    // It fails at its first write on a shard or at a later one, on its client's shard or another.
    // No reader, replica or restart finds its other writes.
    for seed in first_seeds(20, 0..60) {
        let mut node = LimitedNode::new(seed, 2, 0);
        let [small, large] = [5, 10].map(|period| node.tag((seed / period % 2) as usize));
        node.run(&format!("MSET {small}before old {small}after old"));
        let mut replica = SimNode::new(sim_params(1, 1, false));
        let reader = replica.connect(0);
        call(&mut replica, reader, &[words("REPLICAOF primary 6379")]);
        node.sim.process.writes_files = true;
        let mut link = SimReplication::new(&node.sim);
        let mut replicate = |sim: &mut SimNode| {
            for _ in 0..400 {
                sim.step();
                replica.step();
                link.forward(sim, &mut replica).expect("it applies the stream");
            }
        };
        replicate(&mut node.sim);
        // The pool learns that the disk is full.
        node.run(&format!("SET {large}ballast {}", "v".repeat(200_000)));
        replicate(&mut node.sim);
        let script = "redis.call('set',KEYS[1],'new')\
                      redis.pcall('set',KEYS[2],('v'):rep(1000):rep(5000))\
                      redis.pcall('del',KEYS[3])";
        let eval = format!("EVAL {script} 3 {small}before {large}key {small}after");
        let copies: String =
            (0..30).map(|nth| format!("COPY {large}ballast {large}{nth};")).collect();
        let lines = match seed % 3 {
            0 => eval,
            1 => format!("MULTI;{eval};EXEC"),
            _ => format!("MULTI;SET {small}before new;{copies}DEL {small}after;EXEC"),
        };
        let requests: Vec<_> = lines.split(';').map(words).collect();
        node.sim.deliver_to_idle_node(node.conn, &encode_all(&requests));
        node.sim.run_until(20_000, |sim| sim.connection(node.conn).closed);
        assert!(node.sim.connection(node.conn).closed, "{}: it has a reply", node.case);
        let (read, other) =
            ([words(&format!("MGET {small}before {small}after"))], node.sim.connect(1));
        node.sim.deliver_in_turn(other, &encode_all(&read));
        replicate(&mut node.sim);
        let seen = String::from_utf8_lossy(&node.sim.connection(other).received);
        assert!(!seen.contains("new"), "{}: {seen}", node.case);
        let old = RespValue::Array(vec![RespValue::Bulk(b"old".to_vec()); 2]);
        assert_eq!(call(&mut replica, reader, &read)[0], old, "{}", node.case);
        node.sim.restart(&node.config, true, &mut node.rng).expect("it starts");
        node.conn = node.sim.connect(0);
        assert_eq!(node.send(&read), old, "{}", node.case);
        assert_eq!(node.run("DBSIZE"), RespValue::Integer(3), "{}", node.case);
    }
}
