//! Compares work instead of replies. With ten times the waiters, elements or keys, no path's work
//! grows faster than that of one shard. The tick is off, so a lost wake-up is a hang.

use std::collections::BTreeSet;

use eagle_node::config::Config;
use eagle_resp::RespValue;
use eagle_shard::spec::CommandGroup;
use eagle_tests::sim::{ExecutionPath, SimNode, link::has_error};

use super::{
    ArgList, SHARDS,
    commands::{data_specs, is_multi_shard, shard_tags},
    compare::parse_all,
    node::{SimClient, call, encode_all, receive, sim_params},
    words,
};

/// The two sizes. Both are too many elements for one record.
const SIZES: [usize; 2] = [600, 6000];
/// A path may grow by this factor more than one shard, which allows for logarithms and chance.
const GROWTH_SLACK: f64 = 2.5;
/// So many bytes of messages or replies count as much as a turn, a message or a record.
const BYTES_PER_UNIT: u64 = 32;

/// Commands on several shards. `L`, `S`, `Z`, `G`, `T`, `H`, `X` and `J` are a large list, set,
/// sorted set, geo set, string, HyperLogLog, stream and document. Lower-case letters are small
/// values of these types on another shard. A third has the missing key `d`, and the large set `R`.
const COMMANDS: &[&str] = &[
    "EXISTS L s",
    "TOUCH L s",
    "DEL d e",
    "UNLINK d e",
    "COPY L d",
    "COPY l d",
    "RENAME L d;RENAME d L",
    "RENAMENX L l",
    "SORT Z BY nosort LIMIT 3 10 GET post:*->title",
    "SORT L BY nosort LIMIT 3 10 STORE d",
    "SORT_RO L BY nosort DESC LIMIT 3 10 GET post:*",
    "SORT_RO S BY nosort LIMIT 0 10 GET post:*",
    "SORT_RO L LIMIT 0 10 GET post:*",
    "MGET t d",
    "MSET t 1 d 2",
    "MSETNX T 1 d 2",
    "MSETEX 2 t 1 d 2",
    "LCS t T LEN",
    "BITOP AND d t T",
    "PFCOUNT h H",
    "PFMERGE d h H",
    "LMOVE L l LEFT LEFT",
    "BLMOVE l L LEFT LEFT 1",
    "RPOPLPUSH L l",
    "BRPOPLPUSH l L 1",
    "LMOVEM L l LEFT LEFT",
    "BLMOVEM l L LEFT LEFT 1",
    "LMPOP 2 d L LEFT",
    "BLMPOP 1 2 d L LEFT",
    "BLPOP d L 1",
    "BRPOP d L 1",
    "SMOVE S s 77",
    "SINTER s S",
    "SINTERCARD 2 S s",
    "SINTERSTORE d S s",
    "SDIFF s S",
    "SDIFFCARD 2 s S",
    "SUNIONCARD 2 s S",
    "SDIFFSTORE d s S",
    "SUNION s S",
    "SUNIONSTORE d s S",
    "SINTERSTORE s s S",
    "SINTER s S R",
    "SINTERCARD 2 S R LIMIT 5",
    "ZINTER 2 z Z",
    "ZINTERCARD 2 Z z",
    "ZINTERSTORE d 2 Z z",
    "ZDIFF 2 z Z",
    "ZDIFFSTORE d 2 z Z",
    "ZUNION 2 z Z",
    "ZUNIONSTORE d 2 z Z",
    "ZRANGESTORE d Z 0 9",
    "ZMPOP 2 d Z MIN",
    "BZMPOP 1 2 d Z MIN",
    "BZPOPMIN d Z 1",
    "BZPOPMAX d Z 1",
    "GEOSEARCHSTORE d G FROMMEMBER 5 BYRADIUS 3 km",
    "GEORADIUS G 0.05 2 3 km STORE d",
    "GEORADIUSBYMEMBER G 5 3 km STORE d",
    "XREAD COUNT 2 STREAMS x X 0 0",
    "XREADGROUP GROUP g c COUNT 2 STREAMS x X > >",
    "JSON.MGET j J $.n",
    "JSON.MSET j $.n 2 J $.n 2",
    "DBSIZE",
    "RANDOMKEY",
    "SCAN 0",
    "KEYS none*",
    "SWAPDB 0 1;SWAPDB 0 1",
];

/// The commands that copy a large value, or a part of it, to another shard.
const EXCEPTIONS: &[&str] = &[
    // The value moves. A refused `RENAMENX` has sent its first slice.
    "RENAME L d;RENAME d L",
    "RENAMENX L l",
    // With locks, only the largest of several sets is read in place.
    "SINTER s S R",
    "SINTERCARD 2 S R LIMIT 5",
    // With locks, strings are copied. One shard uses all their bytes too, but that is not counted.
    "LCS t T LEN",
    "BITOP AND d t T",
    "PFCOUNT h H",
    "PFMERGE d h H",
];

/// A node with a pool, and a client on its first core.
struct CountedNode {
    sim: SimNode,
    client: SimClient,
    tags: [String; SHARDS],
    reply_bytes: u64,
}

impl CountedNode {
    /// Without a path it has one shard.
    fn new(path: Option<ExecutionPath>) -> Self {
        let params = sim_params(1, path.map_or(1, |_| SHARDS), true);
        let mut sim = SimNode::with_stages(params, Config::default());
        sim.force_path(path.unwrap_or(ExecutionPath::Holds));
        sim.wall_clock = Some(sim.now().unix);
        Self { client: sim.connect(0), sim, tags: shard_tags(), reply_bytes: 0 }
    }

    /// Replaces the letters that stand for keys.
    fn requests(&self, lines: &str) -> Vec<ArgList> {
        let name = |word: Vec<u8>| {
            let shard = match word[..] {
                [b'd' | b'R'] => 3,
                [b'A'..=b'Z'] => 1,
                [b'a'..=b'z'] => 2,
                _ => return word,
            };
            [self.tags[shard].as_bytes(), &word].concat()
        };
        lines.split(';').map(|line| words(line).into_iter().map(name).collect()).collect()
    }

    fn run(&mut self, lines: &str) -> RespValue {
        let requests = self.requests(lines);
        self.send(&requests)
    }

    /// The reply to the last of these requests, none of which may fail.
    fn send(&mut self, requests: &[ArgList]) -> RespValue {
        self.sim.deliver_to_idle_node(self.client, &encode_all(requests));
        let bytes = receive(&mut self.sim, self.client, requests.len());
        self.reply_bytes += bytes.len() as u64;
        let mut replies = parse_all(&bytes);
        assert!(!replies.iter().any(has_error), "{}", bytes.escape_ascii());
        replies.pop().expect("a reply")
    }

    /// The turns, messages, records and bytes that something takes with the tick off.
    fn work_of(&mut self, load: impl FnOnce(&mut Self)) -> u64 {
        let total = |node: &Self| {
            let work = node.sim.work();
            work.turns
                + work.messages
                + work.records
                + (work.message_bytes + node.reply_bytes) / BYTES_PER_UNIT
        };
        self.sim.set_ticks(false);
        assert!(self.sim.run_until(100_000, SimNode::is_idle), "the node stays busy");
        let before = total(self);
        load(self);
        total(self) - before
    }

    /// Creates the keys of [`COMMANDS`], and `len` others.
    fn fill(&mut self, len: usize) {
        for (keys, len) in [("lszgthxj", 5), ("LSZGTHXJ", len)] {
            let each = |item: &str| {
                (0..len).map(|n| item.replace('#', &n.to_string())).collect::<String>()
            };
            let places: String = (0..len).map(|n| format!(" {n}e-2 2 {n}")).collect();
            let lines = [
                format!("RPUSH @{}", each(" #")),
                format!("SADD @{0};SADD R{0}", each(" #")),
                format!("ZADD @{}", each(" # #")),
                format!("GEOADD @{places}"),
                format!("SET @ {}", each("#")),
                format!("PFADD @{}", each(" #")),
                format!("XGROUP CREATE @ g 0 MKSTREAM{}", ";XADD @ * 1 2".repeat(2 + len / 10)),
                format!(r#"JSON.SET @ $ {{"n":1,"all":[0{}]}}"#, each(",#")),
            ];
            for (key, line) in keys.chars().zip(lines) {
                self.run(&line.replace('@', &key.to_string()));
            }
            self.run(&format!("MSET{}", each(" key:# #")));
        }
    }
}

/// The cases whose work grows faster on some path than on one shard, with the figures. `measure`
/// returns the work of each case at a size.
fn faster_growing(
    sizes: [usize; 2],
    measure: impl Fn(&mut CountedNode, usize) -> Vec<u64>,
) -> Vec<(usize, String)> {
    let work_on = |path| sizes.map(|size| measure(&mut CountedNode::new(path), size));
    let (alone, mut found) = (work_on(None), Vec::new());
    for path in ExecutionPath::ALL.into_iter().filter(|path| *path != ExecutionPath::Messages) {
        let sharded = work_on(Some(path));
        for case in 0..alone[0].len() {
            let [alone, sharded] = [&alone, &sharded].map(|work| [work[0][case], work[1][case]]);
            let growth = |[small, large]: [u64; 2]| (large as f64 / small as f64).max(1.0);
            if growth(sharded) > GROWTH_SLACK * growth(alone) {
                found.push((case, format!("{path:?}: {sharded:?}, one shard: {alone:?}")));
            }
        }
    }
    found
}

#[test]
#[ignore = "slow"]
fn work_grows_with_elements_and_keys_as_on_one_shard() {
    // Each command runs alone and in `EXEC`. An exception that no longer is one fails the test too.
    let found = faster_growing(SIZES, |node, len| {
        node.fill(len);
        let measure = |line: &&str| {
            let lines = [(*line).to_owned(), format!("MULTI;{line};EXEC")];
            let work_of = |lines: &String| {
                node.run("DEL d");
                node.work_of(|node| drop(node.run(lines)))
            };
            lines.iter().map(work_of).sum()
        };
        COMMANDS.iter().map(measure).collect()
    });
    let names: BTreeSet<_> = found.iter().map(|(case, _)| &COMMANDS[*case]).collect();
    let figures: Vec<_> =
        found.iter().map(|(case, text)| format!("{}: {text}", COMMANDS[*case])).collect();
    assert_eq!(names, EXCEPTIONS.iter().collect(), "{figures:#?}");
}

#[test]
fn each_command_on_several_shards_has_its_work_compared() {
    // Flushes, and the merges of registered types, use whole values on one shard too.
    let is_listed = |name: &str| {
        COMMANDS.iter().any(|line| words(line)[0].eq_ignore_ascii_case(name.as_bytes()))
    };
    let specs = data_specs()
        .filter(|spec| is_multi_shard(spec) && !matches!(spec.group, CommandGroup::Type(_)));
    let missing: Vec<_> = specs
        .map(|spec| spec.name)
        .filter(|name| !is_listed(name) && !name.starts_with("flush"))
        .collect();
    assert!(missing.is_empty(), "{missing:?}");
}

#[test]
#[ignore = "slow"]
fn a_job_costs_the_same_however_many_workers_wait() {
    // They wait on three shards. A transaction adds a job to each queue, and each wakes one worker.
    for (wait, add) in [
        ("BRPOP A a d 0", "LPUSH @ job"),
        ("BLMPOP 0 3 d a A LEFT", "LPUSH @ job"),
        ("BZPOPMIN A a d 0", "ZADD @ 1 job"),
        ("BLMOVE A d LEFT LEFT 0", "LPUSH A job"),
    ] {
        let found = faster_growing([15, 150], |node, count| {
            let (wait, cores) = (encode_all(&node.requests(wait)), node.sim.cores.len());
            let workers: Vec<_> = (0..count).map(|nth| node.sim.connect(nth % cores)).collect();
            workers.iter().for_each(|worker| node.sim.deliver_to_idle_node(*worker, &wait));
            let jobs = ["A", "a", "d"].map(|key| add.replace('@', key)).join(";");
            let round = |node: &mut CountedNode| {
                node.run(&format!("MULTI;{jobs};EXEC"));
                assert!(node.sim.run_until(100_000, SimNode::is_idle), "the node stays busy");
            };
            let work = node.work_of(|node| (0..4).for_each(|_| round(node)));
            let served = workers.iter().filter(|it| !node.sim.connection(**it).received.is_empty());
            assert_eq!(served.count(), 12);
            vec![work]
        });
        assert!(found.is_empty(), "{wait}: {found:?}");
    }
}

#[test]
fn a_message_goes_only_to_the_cores_of_its_subscribers() {
    // Each such core costs a request and a response. A pattern may match any channel.
    let mut node = CountedNode::new(Some(ExecutionPath::Messages));
    let clients = [1, 2, 3].map(|core| node.sim.connect(core));
    for (nth, line, receivers, cores) in [
        (0, "SUBSCRIBE other", 0, 0),
        (1, "SUBSCRIBE news", 1, 1),
        (2, "PSUBSCRIBE n*", 2, 2),
        (2, "PSUBSCRIBE x*", 2, 2),
        (2, "PUNSUBSCRIBE n*", 1, 2),
        (2, "PUNSUBSCRIBE x*", 1, 1),
        (1, "UNSUBSCRIBE news", 0, 0),
    ] {
        node.sim.clear_received(clients[nth]);
        call(&mut node.sim, clients[nth], &[words(line)]);
        node.work_of(|node| {
            let before = node.sim.work().messages;
            assert_eq!(node.run("PUBLISH news 1"), RespValue::Integer(receivers), "{line}");
            assert_eq!(node.sim.work().messages - before, 2 * cores, "{line}");
        });
        node.sim.run_until(20, |_| false);
    }
}

#[test]
fn a_script_deletes_by_pattern_without_ticks() {
    // It keeps its cursor as a Lua number, of which `tostring` prints 14 digits.
    const SCRIPT: &str = "local at, deleted = 0, 0 repeat \
                          local page = redis.call('SCAN', tostring(at), 'MATCH', '*0') \
                          for _, key in ipairs(page[2]) do \
                          deleted = deleted + redis.call('DEL', key) end \
                          at = tonumber(page[1]) until at == 0 return deleted";
    let delete = |node: &mut CountedNode, len: usize| {
        node.run(&format!("MSET{}", (0..len).map(|n| format!(" {n} 1")).collect::<String>()));
        let request = [vec![b"EVAL".to_vec(), SCRIPT.into(), b"0".to_vec()]];
        vec![node.work_of(|node| {
            assert_eq!(node.send(&request), RespValue::Integer(len as i64 / 10));
        })]
    };
    assert_eq!(faster_growing([200, 2000], delete), []);
    let mut sim = SimNode::new(sim_params(1, 32, false));
    sim.force_path(ExecutionPath::Lending);
    delete(&mut CountedNode { client: sim.connect(0), sim, ..CountedNode::new(None) }, 200);
}

#[test]
fn a_pause_ends_at_its_timeout_and_does_not_widen_the_next() {
    // The other cores learn of each pause later than the client's.
    let mut node = CountedNode::new(Some(ExecutionPath::Messages));
    let readers: Vec<_> = (0..SHARDS).map(|core| node.sim.connect(core)).collect();
    node.sim.set_ticks(false);
    for ms in 100..120 {
        node.run(&format!("CLIENT PAUSE {ms} ALL;CLIENT PAUSE 1000000 WRITE"));
        readers.iter().for_each(|reader| drop(call(&mut node.sim, *reader, &[words("PING")])));
        assert_eq!(node.run("CLIENT UNPAUSE;DEL d"), RespValue::Integer(0));
    }
}
