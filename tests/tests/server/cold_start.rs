//! Tests starts with a cold page cache, as after a reboot, and the readers of a pool that is larger
//! than `maxmemory`: recovery, snapshots and resharding.

use std::{fs, path::Path, process::Command, time::Duration};

use eagle_resp::RespValue;
use eagle_tests::{
    process::{ServerProcess, eagledb_path, run_eagledb},
    raw_client::RawClient,
    wait::wait_until,
};

/// The number of values of each kind.
const VALUES: usize = 400;
const MIB: u64 = 1 << 20;

struct Node {
    server: ServerProcess,
    conn: RawClient,
}

impl Node {
    fn new(arguments: &[&str]) -> Self {
        Self::connect(ServerProcess::start(&eagledb_path(), &with_defaults(arguments)))
    }

    fn connect(server: ServerProcess) -> Self {
        let mut conn = RawClient::connect(server.address());
        conn.call_when_ready(&["DBSIZE"]);
        Self { server, conn }
    }

    /// Kills the server, drops its files from the page cache, and starts it again.
    fn restart_cold(mut self, keeps_checkpoint: bool, arguments: &[&str]) -> Self {
        self.conn.call(&["WAITAOF", "1", "0", "0"]);
        self.server.signal("KILL");
        assert!(self.server.wait(Duration::from_secs(60)).is_some());
        let dir = self.server.dir_handle();
        if !keeps_checkpoint {
            fs::remove_file(dir.path().join("shard-00.checkpoint")).unwrap();
        }
        drop_from_page_cache(&dir.path().join("shard-00.pool"));
        Self::connect(ServerProcess::start_in(&eagledb_path(), &dir, &with_defaults(arguments)))
    }

    fn run(&mut self, words: &[&str]) {
        let reply = self.conn.call(words);
        assert!(!matches!(reply, RespValue::Error(_)), "{}: {reply:?}", words[0]);
    }

    /// Writes 64 MB: strings, hashes with patches, large hashes, lists and a large string.
    fn fill(&mut self) {
        let text = |number: usize, len: usize| format!("{number:08}").repeat(len / 8);
        self.run(&["SET", "large", &text(0, 1 << 20)]);
        for number in 0..VALUES {
            let (long, short) = (text(number, 40_000), text(number, 56));
            for prefix in ["a", "b", "c"] {
                self.run(&["SET", &format!("{prefix}:{number}"), &long]);
            }
            self.run(&["HSET", &format!("fields:{number}"), "x", &long[..20_000], "y", &short]);
            self.run(&["RPUSH", &format!("list:{}", number % 20), &long[..20_000], &short]);
            for field in 0..8 {
                self.run(&["HSET", &format!("hash:{number}"), &field.to_string(), &short]);
            }
        }
    }

    fn wait_for_checkpoint(&self) {
        let path = self.server.dir().join("shard-00.checkpoint");
        wait_until("there is a checkpoint", || fs::metadata(&path).is_ok_and(|it| it.len() > 0));
    }

    /// Changes values of each kind, after a checkpoint.
    fn change_after_checkpoint(&mut self) {
        self.run(&["BGREWRITEAOF"]);
        self.wait_for_checkpoint();
        for number in (0..VALUES).step_by(8) {
            self.run(&["SET", &format!("a:{number}"), "new"]);
            self.run(&["DEL", &format!("fields:{number}"), &format!("hash:{}", number + 1)]);
            self.run(&["HSET", &format!("hash:{number}"), "0", "new"]);
            self.run(&["RPUSH", "list:0", "new"]);
        }
        self.run(&["SETRANGE", "large", "100000", "new"]);
    }

    /// Some values of each kind, and the number of keys.
    fn sample(&mut self) -> Vec<RespValue> {
        let mut replies = vec![self.conn.call(&["DBSIZE"])];
        replies.push(self.conn.call(&["GETRANGE", "large", "99990", "100010"]));
        for number in (0..VALUES).step_by(7) {
            replies.push(self.conn.call(&["GET", &format!("a:{number}")]));
            replies.push(self.conn.call(&["HGET", &format!("fields:{number}"), "y"]));
            replies.push(self.conn.call(&["HMGET", &format!("hash:{number}"), "0", "7"]));
            replies.push(self.conn.call(&["LRANGE", &format!("list:{}", number % 20), "-2", "-1"]));
        }
        replies
    }

    fn info(&mut self, name: &str) -> u64 {
        let RespValue::Bulk(text) = self.conn.call(&["INFO", "persistence"]) else {
            panic!("INFO")
        };
        let text = String::from_utf8(text).unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        value.unwrap().parse().unwrap()
    }

    /// The most memory that the process has had resident.
    fn peak_bytes(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.server.pid())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().trim_end_matches(" kB").parse::<u64>().unwrap() << 10
    }
}

fn with_defaults<'a>(arguments: &[&'a str]) -> Vec<&'a str> {
    [&["--pool", "file", "--shards", "1", "--checkpoint-bytes", "0"], arguments].concat()
}

fn drop_from_page_cache(file: &Path) {
    let input = format!("if={}", file.display());
    let status =
        Command::new("dd").args([&input, "iflag=nocache", "count=0", "status=none"]).status();
    assert!(status.unwrap().success());
}

#[test]
fn a_cold_start_serves_at_once_and_loads_the_pool() {
    // The replies are the same while the pool is being loaded, and afterwards.
    let mut node = Node::new(&[]);
    node.fill();
    node.change_after_checkpoint();
    let expected = node.sample();
    let mut node = node.restart_cold(true, &[]);
    assert!(node.sample() == expected);
    wait_until("the pool is loaded", || node.info("eagle_cold_bytes") == 0);
    assert!(node.sample() == expected);
}

#[test]
fn a_tiered_pool_is_never_resident() {
    // Each reader would make all 64 MB resident if it kept what it has read.
    let mut node = Node::new(&[]);
    let peak_max = node.peak_bytes() + 40 * MIB;
    node.fill();
    node.change_after_checkpoint();
    let expected = node.sample();
    let tiered = ["--tiering", "yes", "--maxmemory", "16mb"];
    for (keeps_checkpoint, shards) in [(true, "1"), (false, "1"), (true, "2")] {
        node = node.restart_cold(keeps_checkpoint, &[&tiered[..], &["--shards", shards]].concat());
        assert!(node.info("eagle_cold_bytes") > 50 * MIB);
        assert!(node.sample() == expected);
        assert!(node.peak_bytes() < peak_max, "{} bytes with {shards} shards", node.peak_bytes());
    }
    node.run(&["SAVE"]);
    assert!(node.peak_bytes() < peak_max, "{} bytes after a snapshot", node.peak_bytes());
    let snapshot = node.server.dir().join("snapshots/dump.rdb");
    assert!(Node::new(&["--load-snapshot", snapshot.to_str().unwrap()]).sample() == expected);
}

#[test]
fn tiering_is_refused_without_a_pool_file() {
    // At the start, and by `CONFIG SET`.
    for pool in ["none", "dax"] {
        let (code, output) = run_eagledb(&["--pool", pool, "--tiering", "yes"]);
        assert!(code != 0 && output.contains("an ordinary file"), "{output}");
    }
    let reply = Node::new(&["--pool", "none"]).conn.call(&["CONFIG", "SET", "tiering", "yes"]);
    let RespValue::Error(line) = reply else { panic!("{reply:?}") };
    assert!(String::from_utf8_lossy(&line).contains("an ordinary file"));
}

/// The bytes of a process's mappings of a file that it has copied to anonymous memory, or `None` if
/// it does not map the file.
fn copied_bytes(pid: u32, name: &str) -> Option<u64> {
    let maps = fs::read_to_string(format!("/proc/{pid}/smaps")).unwrap();
    let copied = maps.split(name).skip(1).map(|fields| {
        let size = fields.split_once("Anonymous:").unwrap().1.split_whitespace().next();
        size.unwrap().parse::<u64>().unwrap() << 10
    });
    copied.reduce(|sum, bytes| sum + bytes)
}

#[test]
fn loaded_data_does_not_depend_on_the_page_cache() {
    // Neither records nor tables do: after a checkpoint, a full replay, or the end of tiering.
    let mut node = Node::new(&[]);
    let value = "v".repeat(8 << 10);
    node.conn.run_pipeline((0..1024).map(|nth| format!("HSET large {nth} {value}")));
    node.run(&["BGREWRITEAOF"]);
    node.wait_for_checkpoint();
    for (keeps_checkpoint, tiering) in [(true, "no"), (true, "yes"), (false, "no")] {
        node = node.restart_cold(keeps_checkpoint, &["--tiering", tiering]);
        node.run(&["CONFIG", "SET", "tiering", "no"]);
        let copied = |name| copied_bytes(node.server.pid(), name);
        wait_until("the records are copied", || copied("shard-00.pool") >= Some(8 * MIB));
        wait_until("the tables are copied", || copied("shard-00.checkpoint").is_none());
    }
}

#[test]
fn a_pool_is_copied_to_memory_only_once_it_fits() {
    // Nothing is evicted, so the data exceeds `maxmemory` until that is raised.
    let mut node = Node::new(&[]);
    node.fill();
    node.change_after_checkpoint();
    let expected = node.sample();
    let mut node = node.restart_cold(true, &["--maxmemory", "8mb"]);
    wait_until("the pool is verified", || {
        node.info("eagle_cold_bytes") + node.info("eagle_unverified_bytes") == 0
    });
    let copied = |node: &Node| copied_bytes(node.server.pid(), "shard-00.pool").unwrap();
    assert!(copied(&node) < 16 * MIB, "{} bytes", copied(&node));
    assert!(node.sample() == expected);
    node.run(&["CONFIG", "SET", "maxmemory", "1gb"]);
    wait_until("the pool is copied", || copied(&node) > 32 * MIB);
    assert!(node.sample() == expected);
}
