//! Tests that saved search indexes give the results of newly built ones, after any kind of restart
//! and whatever happened to their files.

use std::{fs, os::unix::fs::symlink, path::PathBuf, thread, time::Duration};

use eagle_resp::RespValue;
use eagle_tests::{
    clock::TestClock,
    cluster::{CLUSTER_TIMEOUT, TestCluster, text},
    ports::free_port,
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    seeds,
    wait::{wait_for, wait_until},
};

const SCHEMAS: [(&str, &str); 2] = [
    (
        "hashes",
        "PREFIX 1 h: SCHEMA t TEXT g TAG n NUMERIC v VECTOR HNSW 6 TYPE UINT8 DIM 2 DISTANCE_METRIC L2",
    ),
    ("documents", "ON JSON PREFIX 1 j: SCHEMA $.t AS t TEXT $.g[*] AS g TAG $.n AS n NUMERIC"),
];
const KEYS: u32 = 600;
/// A shutdown that times out would not save the indexes.
const OPTIONS: [&str; 4] = ["--shutdown-timeout", "3600", "--enable-debug-command", "yes"];
/// A step of the wall clock, which exceeds all expiry times.
const CLOCK_STEP: Duration = Duration::from_secs(60);

/// A server whose directory outlives its restarts.
struct Node {
    process: ServerProcess,
    conn: RawClient,
    shards: usize,
    rng: fastrand::Rng,
    /// Without one, the server has the real time.
    clock: Option<TestClock>,
}

impl Node {
    fn new(seed: u64, shards: usize) -> Self {
        Self::with_clock(seed, shards, None)
    }

    fn with_clock(seed: u64, shards: usize, clock: Option<TestClock>) -> Self {
        let variables: Vec<_> = clock.iter().flat_map(TestClock::variables).collect();
        let process = ServerProcess::eagledb_with(
            &variables,
            &[&OPTIONS[..], &["--shards", &shards.to_string()]].concat(),
        );
        let (conn, rng) = (RawClient::connect(process.address()), fastrand::Rng::with_seed(seed));
        let mut node = Self { process, conn, shards, rng, clock };
        node.create_indexes();
        node.write(2 * KEYS);
        node
    }

    fn create_indexes(&mut self) {
        for (name, schema) in SCHEMAS {
            assert_eq!(text(&self.call(&format!("FT.CREATE {name} {schema}"))), "OK");
        }
    }

    /// `^` stands for a space within an argument.
    fn send(&mut self, line: &str) {
        let words: Vec<String> = line.split(' ').map(|word| word.replace('^', " ")).collect();
        self.conn.send(&words.iter().map(String::as_bytes).collect::<Vec<_>>());
    }

    fn call(&mut self, line: &str) -> RespValue {
        self.send(line);
        self.conn.reply().expect("a reply")
    }

    /// Writes small and large values, whole and in parts.
    fn write(&mut self, count: u32) {
        for _ in 0..count {
            let [key, other, a, b] = [KEYS, KEYS, 9, 90].map(|count| self.rng.u32(..count));
            let long = "x^".repeat(if key % 4 == 0 { 1400 } else { 1 });
            let line = match self.rng.u8(..16) {
                0 => format!("DEL h:{key} j:{other}"),
                1 => format!("HDEL h:{key} {}", ["t", "g", "n", "v"][a as usize % 4]),
                2 => format!("HINCRBY h:{key} n {a}"),
                3 => format!("RENAME h:{key} h:{other}"),
                4 => format!("SET h:{key} text"),
                5 => format!("PEXPIRE h:{key} {}", 1 + a),
                6 => format!("HPEXPIRE h:{key} {} FIELDS 1 g", 1 + a),
                7 => format!("JSON.ARRAPPEND j:{key} $.g \"a{a}\""),
                8 => format!("JSON.NUMINCRBY j:{key} $.n {a}"),
                9..12 => format!(
                    r#"JSON.SET j:{key} $ {{"t":"w{a}^w{b}","g":["a{a}"],"n":{b},"x":"{long}"}}"#
                ),
                _ => format!("HSET h:{key} t w{a}^w{b} g a{a} n {b} v {b:02} x {long}"),
            };
            self.send(&line);
        }
        // Some of the expiry times pass.
        self.clock.iter().for_each(|clock| clock.advance(Duration::from_millis(5)));
        (0..count).for_each(|_| drop(self.conn.reply().expect("a reply")));
    }

    /// Saves the indexes while this many writes arrive.
    fn save(&mut self, writes: u32) {
        let saves = |node: &Self, core| {
            node.process.log().matches(&format!("Shard {core} saved its search")).count()
        };
        let before: Vec<usize> = (0..self.shards).map(|core| saves(self, core)).collect();
        self.send("BGREWRITEAOF");
        self.write(writes);
        self.conn.reply().expect("a reply");
        wait_until("all cores have saved", || {
            (0..self.shards).all(|core| saves(self, core) > before[core])
        });
    }

    fn stop(&mut self, signal: &str) {
        self.process.signal(signal);
        self.process.wait(CLUSTER_TIMEOUT).expect("it ends");
    }

    fn start(&mut self) {
        let shards = self.shards.to_string();
        let options = [&OPTIONS[..], &["--shards", &shards]].concat();
        let variables: Vec<_> = self.clock.iter().flat_map(TestClock::variables).collect();
        let dir = self.process.dir_handle();
        self.process =
            ServerProcess::start_at(&eagledb_path(), &dir, free_port(), &variables, &options)
                .expect("it starts");
        self.conn = RawClient::connect(self.process.address());
    }

    fn file(&self) -> PathBuf {
        self.process.dir().join("shard-00.search")
    }

    /// The number of documents in an index.
    fn count(&mut self, index: &str) -> usize {
        let reply = self.call(&format!("FT.SEARCH {index} * TIMEOUT 0 NOCONTENT LIMIT 0 9999"));
        let RespValue::Array(keys) = reply else { panic!("{reply:?}") };
        keys.len() - 1
    }

    /// Drops the hashes with their index, while another client gives its name to an index of the
    /// JSON documents. Those must stay. Then defines the hashes' index again.
    fn replace_index_during_drop(&mut self) {
        let (documents, mut other) =
            (self.count("documents"), RawClient::connect(self.process.address()));
        // Only the drop may change the number of keys.
        self.conn.run_pipeline(["DEBUG SET-ACTIVE-EXPIRE 0"]);
        // These make the drop take many steps. It may still end before the transaction.
        self.conn.run_pipeline((0..5000).map(|key| format!("HSET h:extra{key} n 1")));
        let create = format!("FT.CREATE hashes {}", SCHEMAS[1].1);
        let mut observer = RawClient::connect(self.process.address());
        let keys = observer.call(&["DBSIZE"]);
        other.run_pipeline(["MULTI", "FT.DROPINDEX hashes", create.as_str()]);
        self.send("FT.DROPINDEX hashes DD");
        wait_until("the drop begins", || (0..100).any(|_| observer.call(&["DBSIZE"]) != keys));
        other.call(&["EXEC"]);
        let reply = text(&self.conn.reply().expect("a reply"));
        assert!(reply == "OK" || reply.contains("was replaced"), "{reply}");
        assert_eq!([self.count("hashes"), self.count("documents")], [documents; 2]);
        self.conn.run_pipeline((0..5000).map(|key| format!("DEL h:extra{key}")));
        let create = format!("FT.CREATE hashes {}", SCHEMAS[0].1);
        self.conn.run_pipeline(["FT.DROPINDEX hashes", create.as_str()]);
    }

    /// Compares the indexes with new ones.
    fn check(&mut self, what: &str) {
        // With the real clock, all expiries have passed then.
        thread::sleep(Duration::from_millis(15));
        for (name, schema) in SCHEMAS {
            assert_eq!(text(&self.call(&format!("FT.CREATE new {schema}"))), "OK");
            let nearest = "@v:[VECTOR_RANGE^1^$v] PARAMS 2 v 44";
            let queries = ["*", "w3", "w1*", "@g:{a2|a5}", "-@g:{a1}", "@n:[10^30]", nearest];
            for query in &queries[..if name == "hashes" { 7 } else { 6 }] {
                let [saved, new] = [name, "new"].map(|index| {
                    let options = "DIALECT 2 TIMEOUT 0 NOCONTENT LIMIT 0 9999";
                    let reply = self.call(&format!("FT.SEARCH {index} {query} {options}"));
                    let RespValue::Array(keys) = reply else { panic!("{reply:?}") };
                    let mut keys: Vec<String> = keys[1..].iter().map(text).collect();
                    keys.sort();
                    keys
                });
                assert_eq!(saved, new, "{what}: {name} {query}\n{}", self.process.log());
            }
            self.call("FT.DROPINDEX new");
        }
    }

    /// Waits until expired keys and fields are removed. A start would index those hashes again.
    fn await_expiry(&mut self) {
        wait_until("all expiries are done", || {
            let info = text(&self.call("INFO keyspace"));
            info.contains(",expires=0,") && info.contains(",subexpiry=0")
        });
    }

    /// The number of keys that core 0 had to index again at this start.
    fn reindexed_keys(&self) -> u32 {
        const LINE: &str = "Shard 0 has its search indexes ready, after reading ";
        // The log also has the lines of earlier starts, and may not have any of this one yet.
        let first_line = format!("pid={}, just started", self.process.pid());
        let count = |log: &str| {
            let (_, this_start) = log.split_once(&first_line)?;
            this_start.split_once(LINE)?.1.split_once(' ')?.0.parse().ok()
        };
        wait_for(|| count(&self.process.log()).ok_or_else(|| LINE.to_owned()))
    }
}

#[test]
fn a_restart_indexes_only_the_tail_of_the_log() {
    // Nothing after a clean stop, and after a crash at most the keys written since the save.
    let mut node = Node::new(1, 1);
    node.check("at first");
    node.await_expiry();
    node.stop("TERM");
    node.start();
    assert_eq!(node.reindexed_keys(), 0);
    node.check("after SIGTERM");
    node.save(0);
    for line in ["HSET h:4 g a2", "HSET h:8 n 20", "DEL h:1 j:2", "HDEL h:12 t", "SET other 1"] {
        node.call(line);
    }
    node.stop("KILL");
    node.start();
    assert!(node.reindexed_keys() <= 5, "{}", node.process.log());
    node.check("after SIGKILL");
}

#[test]
fn indexes_are_saved_without_a_request() {
    // Once a build has ended. Dropping the last index removes the file.
    let mut node = Node::new(2, 1);
    node.write(2 * KEYS);
    assert!(
        node.process.wait_for_log("Shard 0 saved its search indexes"),
        "{}",
        node.process.log()
    );
    node.call("FLUSHALL");
    wait_until("the file is removed", || !node.file().exists());
}

#[test]
fn small_changes_do_not_save_the_indexes() {
    // Each round changes 2 % of the vectors, and pauses. The first may end the burst of the load.
    let mut node = Node::new(3, 1);
    let replace = |node: &mut Node, count: u32, round: u32| {
        let lines = (0..count).map(|key| format!("HSET h:v{key} v {:02}", (key + round) % 100));
        node.conn.run_pipeline(lines);
        thread::sleep(Duration::from_millis(200));
        node.process.log().matches("saved its search").count()
    };
    replace(&mut node, 2000, 0);
    node.save(0);
    let saves = [1, 2, 3, 4, 5].map(|round| replace(&mut node, 40, round));
    assert!(saves[4] <= saves[0] + 1, "{saves:?}");
    replace(&mut node, 1000, 6);
    wait_until("a save", || replace(&mut node, 0, 0) > saves[4]);
}

#[test]
fn random_writes_and_restarts_leave_the_indexes_right() {
    // Writes arrive during a save, after it, and while the indexes are being loaded. In odd
    // rounds the clock is ahead during the save, and is set back before or during the restart.
    for seed in seeds(0..1) {
        let clock = TestClock::new();
        let mut node = Node::with_clock(seed, 2, Some(clock.clone()));
        for round in 0..7 {
            if round % 2 == 1 {
                // Expired documents stay, as on a replica.
                node.conn.run_pipeline(["DEBUG SET-ACTIVE-EXPIRE 0"]);
                node.conn.run_pipeline(["HSET h:lease n 1", "EXPIRE h:lease 1"]);
                let before = node.count("hashes");
                clock.advance(CLOCK_STEP);
                wait_until("documents expire", || node.count("hashes") < before);
            }
            node.save(200);
            match round {
                2 => {
                    node.call("FLUSHALL");
                    node.create_indexes();
                }
                3 => {
                    clock.set_back(CLOCK_STEP);
                    node.check(&format!("EAGLE_SEED={seed}, at an earlier time"));
                    node.shards = 3;
                }
                4 => drop([node.call("SWAPDB 0 1"), node.call("HSET h:1 t w3")]),
                6 => node.replace_index_during_drop(),
                _ => {}
            }
            node.write(200);
            node.stop(if round == 1 { "TERM" } else { "KILL" });
            if round == 1 || round == 5 {
                clock.set_back(CLOCK_STEP);
            }
            node.start();
            node.write(50);
            if round == 5 {
                node.stop("KILL");
                node.start();
            }
            node.check(&format!("EAGLE_SEED={seed}, round {round}"));
        }
    }
}

#[test]
fn a_wrong_file_only_makes_the_start_slower() {
    // An outdated one, a damaged one, one of another pool, and one that is newer than its pool.
    let (mut node, mut other) = (Node::new(3, 1), Node::new(4, 1));
    node.stop("TERM");
    other.stop("TERM");
    let read =
        |node: &Node, extension| fs::read(node.file().with_extension(extension)).expect("a file");
    let (outdated, old_pool) = (read(&node, "search"), read(&node, "pool"));
    let record = node.process.dir().join("eagle.pools");
    let old_record = fs::read(&record).expect("a record");
    node.start();
    node.write(KEYS);
    node.stop("TERM");
    let (newer, mut damaged) = (read(&node, "search"), read(&node, "search"));
    damaged[newer.len() / 2] ^= 4;
    let cases = [("outdated", outdated), ("damaged", damaged), ("foreign", read(&other, "search"))];
    for (what, bytes) in cases.into_iter().chain([("newer", newer)]) {
        fs::write(node.file(), bytes).expect("a file");
        if what == "newer" {
            fs::write(node.file().with_extension("pool"), &old_pool).expect("a pool");
            fs::write(&record, &old_record).expect("a record");
            fs::remove_file(node.file().with_extension("checkpoint")).expect("a checkpoint");
        }
        let (code, report) =
            run_eagledb(&["check", "--dir", &node.process.dir().to_string_lossy()]);
        let is_reported = code == 1 && report.contains("search indexes: damaged");
        assert_eq!(is_reported, what == "damaged", "{what}: {report}");
        node.start();
        node.check(what);
        node.stop("TERM");
    }
}

#[test]
fn a_full_disk_during_a_save_keeps_the_previous_file() {
    // Each write to `/dev/full` fails for lack of space: first in a background save, then in the
    // one at shutdown.
    let mut node = Node::new(7, 1);
    // This waits for the initial scans. After an unfinished one, a start would read all keys.
    node.check("at first");
    node.await_expiry();
    node.stop("TERM");
    let (previous, unfinished) =
        (fs::read(node.file()).expect("a file"), node.file().with_extension("search.new"));
    // The server then saves only on request.
    let options = [&OPTIONS[..], &["--shards", "1", "--checkpoint-bytes", "0"]].concat();
    node.process = ServerProcess::start_in(&eagledb_path(), &node.process.dir_handle(), &options);
    node.conn = RawClient::connect(node.process.address());
    assert_eq!(node.reindexed_keys(), 0);
    node.write(KEYS);
    symlink("/dev/full", &unfinished).expect("a link");
    node.call("BGREWRITEAOF");
    let failure = "cannot save its search indexes: No space left on device";
    assert!(node.process.wait_for_log(failure), "{}", node.process.log());
    node.check("after a failed save");
    wait_until("the unfinished file is removed", || symlink("/dev/full", &unfinished).is_ok());
    node.stop("TERM");
    assert!(node.process.log().contains("could not be saved"), "{}", node.process.log());
    assert!(!unfinished.is_symlink() && fs::read(node.file()).expect("a file") == previous);
    node.start();
    node.check("after a restart");
}

#[test]
fn a_changed_definition_and_a_full_sync_outdate_the_file() {
    // Each is followed by a crash.
    let (mut node, primary) = (Node::new(5, 1), Node::new(6, 2));
    node.save(0);
    node.call("FT.DROPINDEX hashes");
    node.call("FT.CREATE hashes PREFIX 1 h: SCHEMA x TEXT");
    node.stop("KILL");
    node.start();
    assert_ne!(
        node.call("FT.SEARCH hashes x LIMIT 0 0 TIMEOUT 0"),
        RespValue::Array(vec![RespValue::Integer(0)])
    );
    node.call("FT.DROPINDEX hashes");
    node.call(&format!("FT.CREATE hashes {}", SCHEMAS[0].1));
    node.save(0);
    node.call(&format!("REPLICAOF 127.0.0.1 {}", primary.process.port()));
    assert!(node.process.wait_for_log("Copied "), "{}", node.process.log());
    node.call("REPLICAOF NO ONE");
    node.stop("KILL");
    node.start();
    node.check("after a full sync");
}

#[test]
#[ignore = "needs redis-cli"]
fn a_cluster_node_loads_its_saved_indexes() {
    // Its definitions come from the topology. The key belongs to the first node.
    let mut cluster = TestCluster::start(3, &[&OPTIONS[..], &["--shards", "1"]].concat());
    cluster.create(3);
    let mut conn = cluster.connect(0);
    assert_eq!(text(&conn.call(&["FT.CREATE", "i", "SCHEMA", "t", "TEXT"])), "OK");
    assert_eq!(conn.call_when_ready(&["HSET", "b", "t", "sea"]), RespValue::Integer(1));
    // A search waits for the initial scan. An index saved before its end is scanned again.
    let search = ["FT.SEARCH", "i", "sea", "LIMIT", "0", "0", "TIMEOUT", "0"];
    wait_until("all nodes have the index", || {
        conn.call(&search) == RespValue::Array(vec![RespValue::Integer(1)])
    });
    cluster.nodes[0].restart("TERM");
    let process = &cluster.nodes[0].process;
    for line in ["loaded its search indexes: 1 documents", "ready, after reading 0 keys"] {
        assert!(process.wait_for_log(line), "{}", process.log());
    }
}
