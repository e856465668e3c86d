//! A page of a file cannot be read, on a disk or on persistent memory: no reader dies of it.

use std::{fs, process::Command, sync::Arc};

use eagle_tests::{
    bad_block::BadBlock,
    ports::free_port,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::{TIMEOUT, wait_until},
};
use tempfile::TempDir;

use crate::backup::fixture::call;

const POOL: &str = "shard-00.pool";
const FIRST_EXTENT: usize = 8192;
const EXTENT_BYTES: usize = 1 << 20;
const ACCEPT: [&str; 2] = ["--accept-damage", "yes"];

/// The folder of a stopped server, and a bad block in it.
struct DamagedFolder {
    dir: Arc<TempDir>,
    block: BadBlock,
}

impl DamagedFolder {
    /// It has `victim` and then `last`, after 1.5 MB of keys that it knows to be synced.
    fn new(signal: &str, file: &str, locate: impl Fn(&[u8]) -> usize) -> Self {
        let others = (0..150).map(|key| format!("SET key:{key} {}", "v".repeat(10_000)));
        let victim = format!("SET victim {0}needle{0}", "v".repeat(5000));
        let lines = others.chain(["WAITAOF 1 0 0".into(), victim, "SET last 1".into()]).collect();
        Self::with_data(lines, signal, file, locate)
    }

    fn with_data(
        lines: Vec<String>,
        signal: &str,
        file: &str,
        locate: impl Fn(&[u8]) -> usize,
    ) -> Self {
        let mut server = ServerProcess::eagledb(&["--pool", "file", "--shards", "1"]);
        RawClient::connect(server.address()).run_pipeline(lines);
        call(server.address(), "WAITAOF 1 0 0");
        stop(&mut server, signal);
        let path = server.dir().join(file);
        let block = BadBlock::new(&path, locate(&fs::read(&path).expect("a file")));
        Self { dir: server.dir_handle(), block }
    }

    fn start(&self, pool: &str, options: &[&str]) -> ServerProcess {
        let (options, variables) = ([&["--pool", pool], options].concat(), self.block.variables());
        let server =
            ServerProcess::start_at(&eagledb_path(), &self.dir, free_port(), &variables, &options);
        let server = server.expect("it starts");
        RawClient::connect(server.address()).call_when_ready(&["DBSIZE"]);
        server
    }

    /// Runs the program until it exits, and returns its exit code.
    fn run(&self, arguments: &[&str]) -> Option<i32> {
        let mut command = Command::new(eagledb_path());
        command.args(arguments).arg("--dir").arg(self.dir.path()).envs(self.block.variables());
        command.output().expect("it runs").status.code()
    }

    fn assert_refused(&self, pool: &str) {
        let port = free_port().to_string();
        let start = ["--pool", pool, "--bind", "127.0.0.1", "--port", &port, "--admin-port", "0"];
        assert_eq!((self.run(&["check"]), self.run(&start)), (Some(1), Some(1)));
        assert!(!self.block.is_replaced());
    }
}

fn stop(server: &mut ServerProcess, signal: &str) {
    server.signal(signal);
    server.wait(TIMEOUT).expect("it ends");
}

fn needle(file: &[u8]) -> usize {
    memchr::memmem::find(file, b"needle").expect("the file has it")
}

#[test]
fn a_bad_block_under_a_checkpoint_is_one_damaged_key() {
    // A snapshot fails until the key is deleted. Without tiering, the extent is then compacted.
    for (pool, tiering) in [("file", "no"), ("file", "yes"), ("dax", "no")] {
        let folder = DamagedFolder::new("TERM", POOL, needle);
        let server = folder.start(pool, &["--tiering", tiering]);
        let call = |line| call(server.address(), line);
        assert_ne!(call("SAVE"), "OK");
        assert!(call("GET victim").contains("IOERR"), "{}", server.log());
        assert_eq!(call("GET last"), "1");
        assert_eq!([call("SET victim new"), call("SAVE")], ["OK", "OK"]);
        wait_until("the damage is gone", || {
            tiering == "yes" || call("INFO").contains("eagle_damaged_extents:0")
        });
    }
}

#[test]
fn a_key_is_damaged_only_while_its_own_page_is_unreadable() {
    // With tiering, the pipeline's reads are merged. No command or scrub reads the key again.
    for tiering in ["no", "yes"] {
        let folder = DamagedFolder::new("TERM", POOL, needle);
        let server = folder.start("file", &["--tiering", tiering, "--scrub-mb-per-second", "0"]);
        let mut client = RawClient::connect(server.address());
        client.write(b"GET key:148\r\nGET key:149\r\nGET victim\r\nGET last\r\n").unwrap();
        let failures = [(); 4].map(|()| client.reply_bytes().unwrap().starts_with(b"-IOERR"));
        assert_eq!(failures, [false, false, true, false], "tiering {tiering}");
        let reports = |field| call(server.address(), "INFO persistence").contains(field);
        wait_until("the scan", || {
            reports("eagle_damaged_keys:1") && reports("eagle_unverified_bytes:0")
        });
        folder.block.end_outage();
        wait_until("the key is sound", || reports("eagle_damaged_keys:0"));
        assert!(call(server.address(), "GET victim").contains("needle"));
    }
}

#[test]
fn an_index_gets_the_documents_that_were_unreadable_during_its_build() {
    // The bad page has a small document, or a field of a large one.
    for (tiering, padding) in [("no", 0), ("yes", 0), ("yes", 5000)] {
        let filler = |key| format!("SET {key} {}", "v".repeat(10_000));
        let victim = format!("HSET victim t {0}needle{0}", "v".repeat(padding));
        let lines = vec!["HSET other t a".into(), filler("a"), victim, filler("b"), filler("c")];
        let folder = DamagedFolder::with_data(lines, "TERM", POOL, needle);
        let server = folder.start("file", &["--tiering", tiering, "--scrub-mb-per-second", "0"]);
        let call = |line| call(server.address(), line);
        assert_eq!(call("FT.CREATE docs SCHEMA t TAG"), "OK");
        let finds = |count| call("FT.SEARCH docs * LIMIT 0 0 TIMEOUT 0").contains(count);
        assert!(finds("Integer(1)"));
        folder.block.end_outage();
        wait_until("the document is indexed", || finds("Integer(2)"));
    }
}

#[test]
fn a_staged_write_replaces_the_bad_block_in_which_it_ends() {
    // The failing writes keep it out of the pool.
    let options = ["--pool", "file", "--shards", "1", "--enable-debug-command", "yes"];
    let (mut server, value) = (ServerProcess::eagledb(&options), "v".repeat(20_480));
    let set = format!("SET staged {value}");
    RawClient::connect(server.address()).run_pipeline([
        "SET first 1",
        "WAITAOF 1 0 0",
        "DEBUG STORAGE FAIL-WRITE 28",
        &set,
    ]);
    stop(&mut server, "KILL");
    let block = BadBlock::new(&server.dir().join(POOL), FIRST_EXTENT + value.len());
    let folder = DamagedFolder { dir: server.dir_handle(), block };
    assert_eq!(call(folder.start("file", &[]).address(), "GET staged"), value);
    assert!(folder.block.is_replaced());
}

#[test]
fn a_read_on_another_thread_fails_at_a_bad_block() {
    // The set is cold, as soon after a start. With tiering, the core would fetch it first.
    let members =
        |from: usize| (from..from + 1000).map(|nth| format!("m{nth}")).collect::<Vec<_>>();
    let lines = (0..70).map(|nth| format!("SADD set {}", members(1000 * nth).join(" "))).collect();
    let locate = |file: &[u8]| memchr::memmem::rfind(file, b"m35500").expect("a member");
    let folder = DamagedFolder::with_data(lines, "TERM", POOL, locate);
    folder.block.set_failing(false);
    let server =
        folder.start("file", &["--enable-debug-command", "yes", "--scrub-mb-per-second", "0"]);
    folder.block.set_failing(true);
    assert_eq!(call(server.address(), "DEBUG COLD NOW"), "OK");
    assert!(call(server.address(), "SINTER set set").contains("IOERR"), "{}", server.log());
}

#[test]
fn a_bad_block_that_a_start_needs_is_replaced_only_if_damage_is_accepted() {
    // It is in a header, in an old record, or in the newest ones, where it is not a torn write.
    let places: [fn(&[u8]) -> usize; 3] = [|_| FIRST_EXTENT, |_| EXTENT_BYTES / 2, needle];
    for (pool, locate) in ["file", "dax"].into_iter().flat_map(|pool| places.map(|it| (pool, it))) {
        let folder = DamagedFolder::new("KILL", POOL, locate);
        folder.assert_refused(pool);
        let mut server = folder.start(pool, &ACCEPT);
        assert_eq!(call(server.address(), "GET key:140").len(), 10_000);
        stop(&mut server, "TERM");
        assert!(folder.block.is_replaced());
        assert_eq!(folder.run(&["check"]), Some(0), "{}", server.log());
    }
}

#[test]
fn a_bad_block_in_a_superblock_checkpoint_or_empty_stage_loses_nothing() {
    // Only the header of the stage needs consent, because it may have listed commits.
    for (file, offset, options) in [
        (POOL, 0, &[][..]),
        (POOL, 4096, &[]),
        ("shard-00.checkpoint", 0, &[]),
        ("shard-00.stage", 0, &ACCEPT),
    ] {
        let folder = DamagedFolder::new("TERM", file, |_| offset);
        assert_eq!(folder.run(&["check"]), Some(1), "{file}");
        let mut server = folder.start("file", options);
        assert!(call(server.address(), "INFO").contains("db0:keys=152,"), "{file}");
        stop(&mut server, "TERM");
        assert_eq!(folder.run(&["check"]), Some(0), "{file}");
    }
}

#[test]
fn a_bad_block_in_free_persistent_memory_is_replaced_before_a_store() {
    // The records that are stored there survive a kill.
    let lines = vec![format!("SET victim {0}needle{0}", "v".repeat(5000)), "DEL victim".into()];
    let folder = DamagedFolder::with_data(lines, "TERM", POOL, needle);
    let (mut server, mut keys) = (folder.start("dax", &[]), 0);
    wait_until("the block is used again", || {
        keys += 1;
        call(server.address(), &format!("SET key:{keys} {}", "v".repeat(300_000)));
        folder.block.is_replaced()
    });
    stop(&mut server, "KILL");
    assert_eq!(folder.run(&["check"]), Some(0));
    assert!(
        call(folder.start("dax", &[]).address(), "INFO").contains(&format!("db0:keys={keys},"))
    );
}
