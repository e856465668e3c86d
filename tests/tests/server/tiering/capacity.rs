//! A server holds ten times its `maxmemory` through `kill -9`, expiry, `BGSAVE` and the full sync
//! of a new replica, and its resident memory stays within 10 % of the limit, plus the program.

use std::{
    fs,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
    time::Duration,
};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text,
    process::ServerProcess,
    raw_client::RawClient,
    wait::{wait_for, wait_until},
};

use super::{TieredServer, assert_no_stalls, info_field, write_all};
use crate::group_network;

const MAXMEMORY: u64 = 32 << 20;
const VALUE_BYTES: usize = 16 << 10;
const KEYS: usize = 10 * MAXMEMORY as usize / VALUE_BYTES;
/// One key in this many is a hash, and one in as many expires.
const PERIOD: usize = 8;
const PIPELINE: usize = 8;
/// The peak of the new replica itself lies just above or below the limit, so it may have this more.
const REPLICA_EXCESS_BYTES: u64 = 6 << 20;

/// The resident memory of a process, without the files of its program and libraries. The total is
/// not summed from `smaps`, which lists a mapping twice if it changes while the file is read.
fn resident_bytes(process: u32, data_dir: &str) -> u64 {
    let read = |name| fs::read_to_string(format!("/proc/{process}/{name}")).unwrap_or_default();
    let kib_of = |line: &str| {
        line.split_ascii_whitespace().nth(1).and_then(|kib| kib.parse().ok()).expect("a size")
    };
    let status = read("status");
    let total: u64 = status.lines().find(|line| line.starts_with("VmRSS:")).map_or(0, kib_of);
    let (mut program, mut is_program) = (0, false);
    for line in read("smaps").lines() {
        if line.starts_with("Rss:") {
            program += if is_program { kib_of(line) } else { 0 };
        } else if !line.split(' ').next().is_some_and(|first| first.ends_with(':')) {
            is_program = line.contains(" /") && !line.contains(data_dir);
        }
    }
    total.saturating_sub(program) << 10
}

/// Samples the resident memory of a server.
struct MemoryWatch {
    thread: JoinHandle<u64>,
    should_stop: Arc<AtomicBool>,
}

impl MemoryWatch {
    fn start(server: &ServerProcess) -> Self {
        let (pid, dir) = (server.pid(), server.dir().display().to_string());
        let should_stop = Arc::new(AtomicBool::new(false));
        let flag = Arc::clone(&should_stop);
        let thread = thread::spawn(move || {
            let mut peak = resident_bytes(pid, &dir);
            while !flag.load(Ordering::Relaxed) {
                thread::sleep(Duration::from_millis(50));
                peak = peak.max(resident_bytes(pid, &dir));
            }
            peak
        });
        Self { thread, should_stop }
    }

    fn peak_bytes(self) -> u64 {
        self.should_stop.store(true, Ordering::Relaxed);
        self.thread.join().expect("it only reads")
    }
}

/// A server, and the version of each key that it must have. 0 means absent.
struct CapacityTest {
    server: TieredServer,
    versions: Vec<u8>,
    /// The resident memory of an empty server that has received requests.
    program_bytes: u64,
}

fn value(key: usize, version: u8) -> Vec<u8> {
    format!("{key:013}:{version}:").repeat(VALUE_BYTES / 16).into_bytes()
}

/// Sends a command for the string or the hash field of a key.
fn send_for(conn: &mut RawClient, key: usize, [on_string, on_hash]: [&str; 2], rest: &[&[u8]]) {
    let name = format!("key:{key}");
    let head = match key % PERIOD {
        0 => vec![on_hash.as_bytes(), name.as_bytes(), b"field"],
        _ => vec![on_string.as_bytes(), name.as_bytes()],
    };
    conn.send(&[&head, rest].concat());
}

/// Reads one key in `step`, and compares it with its version.
fn check_values(conn: &mut RawClient, versions: &[u8], step: usize) {
    let keys: Vec<usize> = (0..KEYS).step_by(step).collect();
    for keys in keys.chunks(PIPELINE) {
        keys.iter().for_each(|key| send_for(conn, *key, ["GET", "HGET"], &[]));
        for &key in keys {
            let expected = match versions[key] {
                0 => RespValue::Null,
                version => RespValue::Bulk(value(key, version)),
            };
            let reply = conn.reply().expect("a reply");
            assert!(reply == expected, "key {key} has {:.100}", text(&reply));
        }
    }
}

impl CapacityTest {
    fn write(&mut self, keys: impl Iterator<Item = usize>) {
        let conn = &mut self.server.conn;
        for keys in keys.collect::<Vec<_>>().chunks(PIPELINE) {
            for &key in keys {
                self.versions[key] += 1;
                send_for(conn, key, ["SET", "HSET"], &[&value(key, self.versions[key])]);
            }
            for reply in keys.iter().map(|_| conn.reply().expect("a reply")) {
                assert!(!matches!(reply, RespValue::Error(_)), "{}", text(&reply));
            }
        }
    }

    /// Runs a step, in which the server must neither stall nor exceed its memory.
    fn step(&mut self, what: &str, step: impl FnOnce(&mut Self)) {
        let watch = MemoryWatch::start(&self.server.process);
        step(self);
        assert_eq!(self.server.info("eagle_disk_stalls"), 0, "stalls in {what}");
        self.check_memory(what, 0, watch);
    }

    fn check_memory(&self, what: &str, excess_bytes: u64, watch: MemoryWatch) {
        let limit = MAXMEMORY + MAXMEMORY / 10 + self.program_bytes + excess_bytes;
        let peak = watch.peak_bytes();
        assert!(peak <= limit, "{what}: {peak} bytes are resident, more than {limit}");
    }

    /// Active expiry is off until the records of the expired keys are cold.
    fn expire_keys(&mut self) {
        let expiring = (1..KEYS).step_by(PERIOD);
        write_all(
            &mut self.server.conn,
            expiring.clone().map(|key| format!("PEXPIRE key:{key} 1")),
        );
        expiring.for_each(|key| self.versions[key] = 0);
        self.server.expect_ok("DEBUG COLD NOW");
        self.server.expect_ok("DEBUG SET-ACTIVE-EXPIRE 1");
        let live = self.versions.iter().filter(|version| **version > 0).count() as i64;
        wait_for(|| match self.server.call("DBSIZE") {
            RespValue::Integer(size) if size == live => Ok(()),
            size => Err(format!("{size:?} keys, not {live}")),
        });
    }

    fn save_snapshot(&mut self) {
        let saves = self.server.info("rdb_saves");
        assert_eq!(text(&self.server.call("BGSAVE")), "Background saving started");
        self.write((2..KEYS).step_by(4 * PERIOD));
        wait_until("the snapshot is saved", || {
            self.server.info("rdb_saves") > saves && self.server.info("rdb_bgsave_in_progress") == 0
        });
        assert_eq!(info_field(&mut self.server.conn, "rdb_last_bgsave_status"), "ok");
        let file = self.server.process.dir().join("snapshots/dump.rdb");
        assert!(file.exists(), "there is a snapshot");
        fs::remove_file(file).expect("it can be removed");
    }

    fn add_replica(&mut self, options: &str) {
        let mut replica = TieredServer::start(options);
        let watch = MemoryWatch::start(&replica.process);
        replica.expect_ok(&format!("REPLICAOF 127.0.0.1 {}", self.server.process.port()));
        self.write((3..KEYS).step_by(4 * PERIOD));
        wait_until("it has synced", || info_field(&mut replica.conn, "master_link_status") == "up");
        // The replica has to read these keys to overwrite them.
        self.write((0..KEYS).step_by(4 * PERIOD));
        wait_until("it has caught up", || self.server.call("WAIT 1 1000") == RespValue::Integer(1));
        assert_eq!(replica.call("DBSIZE"), self.server.call("DBSIZE"));
        check_values(&mut replica.conn, &self.versions, 3);
        assert_no_stalls(&mut replica.conn);
        self.check_memory("the replica", REPLICA_EXCESS_BYTES, watch);
    }
}

fn hold_ten_times_the_memory(backend: &str) {
    let options = format!("--shards 1 --maxmemory {MAXMEMORY} --io-backend {backend}");
    let mut server = TieredServer::start(&options);
    // A core has a fixed set of receive buffers, which are only resident once they were used.
    let text = "x".repeat(VALUE_BYTES);
    write_all(&mut server.conn, (0..1024).map(|_| format!("EXISTS {text}")));
    let program_bytes = MemoryWatch::start(&server.process).peak_bytes();
    let mut test = CapacityTest { server, versions: vec![0; KEYS], program_bytes };
    test.step("writing", |test| {
        test.write(0..KEYS);
        assert!(test.server.info("eagle_cold_bytes") >= 9 * MAXMEMORY);
        test.write((0..KEYS).step_by(5));
    });
    test.server.restart("KILL");
    test.step("reading after a crash", |test| {
        check_values(&mut test.server.conn, &test.versions, 1);
        assert!(test.server.info("eagle_disk_reads") >= KEYS as u64 / 20);
    });
    test.server.expect_ok("DEBUG SET-ACTIVE-EXPIRE 0");
    test.step("expiry", CapacityTest::expire_keys);
    test.step("BGSAVE", CapacityTest::save_snapshot);
    test.step("a full sync", |test| test.add_replica(&options));
    check_values(&mut test.server.conn, &test.versions, 7);
    assert_no_stalls(&mut test.server.conn);
    assert_eq!(test.server.info("evicted_keys"), 0);
}

#[test]
#[ignore = "slow"]
fn ten_times_the_memory_is_held_with_the_default_backend() {
    hold_ten_times_the_memory("auto");
}

#[test]
#[ignore = "long: repeats the test above"]
fn ten_times_the_memory_is_held_with_epoll() {
    hold_ten_times_the_memory("epoll");
}

/// The overhead without the buffers of connections, which grow while replies are queued.
fn index_bytes(conn: &mut RawClient) -> usize {
    let info = text(&conn.call(&["INFO", "memory"]));
    let bytes = |name| group_network::info_field(&info, name).parse::<usize>().expect("a number");
    bytes("used_memory_overhead") - bytes("mem_clients_normal")
}

#[test]
fn long_items_that_are_added_one_by_one_share_their_index_entries() {
    // An index entry for each would take over 25 bytes.
    const ITEMS: usize = 10_000;
    let mut server = TieredServer::start("--shards 1 --maxmemory 64mb");
    for command in ["RPUSH list", "XADD stream * field"] {
        let before = index_bytes(&mut server.conn);
        server.conn.run_pipeline(vec![format!("{command} {}", "v".repeat(600)); ITEMS]);
        let per_item = (index_bytes(&mut server.conn) - before) / ITEMS;
        assert!(per_item < 12, "{per_item} bytes after {command}");
    }
}
