//! Moves data from real servers to EagleDB and back in each way, and reads it on the receiver.

mod data;

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::Arc,
};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text,
    first_seeds, oracles,
    process::{ServerProcess, eagledb_path},
};
use tempfile::TempDir;

use super::{
    await_field, await_link, connect, eagledb, field, replicaof, replicate, request, start_other,
    wait_until,
};

/// A release of Redis or Valkey.
#[derive(Debug)]
struct PeerRelease {
    program: PathBuf,
    name: String,
    version: [u16; 2],
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum MoveMethod {
    /// The append-only files as they are, with commands.
    Aof,
    RewrittenAof,
    Snapshot,
    Replication,
    Restore,
    Migrate,
}

impl PeerRelease {
    fn new(program: PathBuf) -> Self {
        let output = Command::new(&program).arg("--version").output().expect("it runs");
        let line = String::from_utf8_lossy(&output.stdout).to_lowercase();
        let (name, version) = line.split_once(" server v=").expect("a version");
        let mut numbers = version.split('.').flat_map(str::parse);
        let version = [(); 2].map(|()| numbers.next().expect("a number"));
        Self { program, name: name.to_owned(), version }
    }

    fn has_arrays(&self) -> bool {
        self.name == "redis" && self.version >= [8, 8]
    }

    fn set_as_target(&self, node: &ServerProcess) {
        let Self { name, version: [major, minor], .. } = self;
        assert_eq!(request(node, &format!("CONFIG SET rdb-target {name}-{major}.{minor}")), "OK");
    }

    /// Starts this peer or EagleDB.
    fn start(&self, program: &Path, dir: TempDir, has_aof: bool) -> ServerProcess {
        let mut options = vec!["--save", "", "--appendfsync", "no"];
        options.extend(["--appendonly", if has_aof { "yes" } else { "no" }]);
        options.extend(["--repl-diskless-sync-delay", "0", "--auto-aof-rewrite-percentage", "0"]);
        if program != self.program {
            options.extend(["--shards", "2"]);
        }
        if program != self.program || self.version[0] >= 7 {
            options.extend(["--enable-debug-command", "yes"]);
        }
        let server = ServerProcess::start_in(program, &Arc::new(dir), &options);
        await_field(&server, "loading", "0");
        server
    }

    /// Starts a program, and moves the data of a server to it.
    fn move_data(&self, method: MoveMethod, from: &ServerProcess, program: &Path) -> ServerProcess {
        let dir = TempDir::new().expect("a folder");
        let copy = |name: &str| {
            let mut command = Command::new("cp");
            command.arg("-R").arg(from.dir().join(name)).arg(dir.path());
            assert!(command.status().expect("cp runs").success());
        };
        if method == MoveMethod::RewrittenAof {
            assert!(request(from, "BGREWRITEAOF").ends_with("started"));
            await_field(from, "aof_rewrite_in_progress", "0");
            assert_eq!(field(from, "aof_last_bgrewrite_status"), "ok");
        }
        let has_aof = matches!(method, MoveMethod::Aof | MoveMethod::RewrittenAof);
        if has_aof {
            copy(if self.version[0] < 7 { "appendonly.aof" } else { "appendonlydir" });
        } else if method == MoveMethod::Snapshot {
            assert_eq!(request(from, "SAVE"), "OK");
            copy("dump.rdb");
        }
        let to = self.start(program, dir, has_aof);
        match method {
            MoveMethod::Replication => replicate(&to, from),
            MoveMethod::Restore => restore_all(from, &to),
            MoveMethod::Migrate => {
                let keys = data::keys(&mut connect(from)).join(" ");
                let line = format!("MIGRATE 127.0.0.1 {}  0 60000 COPY KEYS {keys}", to.port());
                assert_eq!(request(from, &line), "OK");
                // It sends relative times, which move by its latency.
                let expire = |key| format!("PEXPIREAT {key} {} XX", data::EXPIRY_MS);
                connect(&to).run_pipeline(keys.split(' ').map(expire));
            }
            _ => {}
        }
        to
    }
}

fn restore_all(from: &ServerProcess, to: &ServerProcess) {
    let (mut from, mut to) = (connect(from), connect(to));
    for key in data::keys(&mut from) {
        let RespValue::Bulk(payload) = from.call(&["DUMP", &key]) else { panic!("{key}") };
        let expires = from.call(&["TTL", &key]) != RespValue::Integer(-1);
        let [name, expiry] =
            [&*key, if expires { data::EXPIRY_MS } else { "0" }].map(str::as_bytes);
        let reply = to.command(&[b"RESTORE", name, expiry, &payload, b"REPLACE", b"ABSTTL"]);
        assert_eq!(text(&reply), "OK", "{key:.40}");
    }
}

fn await_offset(replica: &ServerProcess, primary: &ServerProcess) {
    // `WAIT` counts from the last write of its connection.
    let mut conn = connect(primary);
    conn.run_pipeline(["SET marker 1", "DEL marker"]);
    assert_eq!(conn.call(&["WAIT", "1", "0"]), RespValue::Integer(1), "{}", replica.log());
}

fn move_in_and_out(peer: &PeerRelease, seed: u64) {
    use MoveMethod::{Aof, Migrate, Replication, Restore, RewrittenAof, Snapshot};
    let source = peer.start(&peer.program, TempDir::new().expect("a folder"), true);
    data::fill(&mut connect(&source), peer, &mut fastrand::Rng::with_seed(seed));
    let expected = data::read_all(&mut connect(&source), peer);
    for method in [Aof, RewrittenAof, Snapshot, Replication, Migrate, Restore] {
        println!("EAGLE_SEED={seed}: {method:?} with {peer:?}");
        let check = |server: &ServerProcess, step: &str| {
            let found = data::read_all(&mut connect(server), peer);
            assert_eq!(found.len(), expected.len(), "{step}");
            for (key, value) in &expected {
                assert!(found.get(key) == Some(value), "{step}: {key:.40} differs");
            }
        };
        let node = peer.move_data(method, &source, &eagledb_path());
        check(&node, "in");
        if method == Restore {
            // Only `DUMP` and the digest cannot know their reader, and assume Redis 8.8.
            if peer.name != "redis" || peer.version != [8, 8] {
                peer.set_as_target(&node);
            }
            assert_eq!(request(&node, "DEBUG DIGEST"), request(&source, "DEBUG DIGEST"));
        }
        if method == Aof || peer.version[0] < 7 {
            continue;
        }
        connect(&node).run_pipeline(["REPLICAOF NO ONE", "SET string:later 1"]);
        let back = peer.move_data(method, &node, &peer.program);
        assert_eq!(request(&back, "GET string:later"), "1");
        if method == Replication {
            request(&node, "DEL string:later");
            await_offset(&back, &node);
            check(&back, "full sync");
            request(&node, "FLUSHALL");
            restore_all(&source, &node);
            await_offset(&back, &node);
            assert_eq!(field(&node, "sync_full"), "1");
        } else {
            request(&back, "DEL string:later");
        }
        check(&back, "out");
    }
}

#[test]
#[ignore = "needs Redis"]
fn each_type_moves_in_and_out_at_each_boundary() {
    // With Redis 7.0 and 8.8, and Valkey 9.1.
    for peer in oracles::servers().map(PeerRelease::new) {
        first_seeds(1, 0..2).for_each(|seed| move_in_and_out(&peer, seed));
    }
}

#[test]
#[ignore = "long: needs older releases of Redis and Valkey"]
fn older_releases_move_in_and_out() {
    // Redis 6.2 only moves in.
    for peer in oracles::older_servers().map(PeerRelease::new) {
        first_seeds(1, 2..4).for_each(|seed| move_in_and_out(&peer, seed));
    }
}

#[test]
#[ignore = "needs Redis"]
fn replicas_of_both_listpack_forms_share_a_primary() {
    // The Redis 7.0 cannot be asked for its version, so it needs `rdb-target`, which the others
    // ignore. Payloads that only some of them read are propagated in another way.
    let (primary, item) = (eagledb(&[]), "x".repeat(16_378));
    let replicas = [start_other(&oracles::redis7()), start_other(&oracles::redis8()), eagledb(&[])];
    let mut old = connect(&replicas[0]);
    old.run_pipeline([&format!("RPUSH list {item} last"), "ACL SETUSER default -info"]);
    let RespValue::Bulk(list) = old.call(&["DUMP", "list"]) else { panic!("a payload") };
    request(&primary, &format!("XADD stream 1 field {item}"));
    replicaof(&replicas[0], primary.port());
    assert!(primary.wait_for_log("Set 'rdb-target'"));
    PeerRelease::new(oracles::redis7()).set_as_target(&primary);
    replicas[1..].iter().for_each(|replica| replicaof(replica, primary.port()));
    wait_until("the old one has synced", || request(&replicas[0], "XLEN stream") == "1");
    old.run_pipeline(["ACL SETUSER default +info"]);
    replicas.iter().for_each(|replica| await_link(replica, &primary));
    let mut conn = connect(&primary);
    let RespValue::Bulk(stream) = conn.call(&["DUMP", "stream"]) else { panic!("a payload") };
    let without_checksum = b"\0\x01v\x09\0\0\0\0\0\0\0\0\0".to_vec();
    for (key, payload) in [("list", list), ("copy", stream), ("string", without_checksum)] {
        assert_eq!(text(&conn.command(&[b"RESTORE", key.as_bytes(), b"0", &payload])), "OK");
    }
    assert_eq!(conn.call(&["WAIT", "3", "0"]), RespValue::Integer(3));
    for line in ["XRANGE stream - +", "XRANGE copy - +", "LRANGE list 0 -1", "GET string"] {
        assert!(replicas.iter().all(|it| request(it, line) == request(&primary, line)), "{line}");
    }
}
