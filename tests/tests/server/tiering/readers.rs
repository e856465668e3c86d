//! Overlaps all readers of a log, while its extents are freed, made cold and reused. Each write
//! stores a key's value again, so all readers must find the same data, whenever they start.

use std::{fs, sync::Arc};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text,
    first_seeds,
    process::{ServerProcess, eagledb_path},
    raw_client::RawClient,
    wait::wait_until,
};
use fastrand::Rng;

use super::{TieredServer, assert_no_stalls, call, info_field, send, split, write_all};
use crate::backup::fixture::{self, TestStore};

const KEYS: usize = 200;
const MEMBERS: usize = 60;
const VALUE_BYTES: usize = 30_000;
const STEPS: usize = 24;
/// Two rewrite a set. The repeated key makes the third long enough for another thread.
const COMMANDS: [&str; 3] =
    ["SUNIONSTORE copy set", "SUNIONSTORE set copy", "SUNIONCARD 3 set set set"];
const COPY_OPTIONS: &str = "--shards 1 --enable-debug-command yes";

fn value_of(key: usize) -> String {
    format!("{key:05}").repeat(VALUE_BYTES / 5)
}

struct ReadServer {
    server: TieredServer,
    /// Each has one of those commands in progress.
    clients: [RawClient; 2],
    rng: Rng,
}

impl ReadServer {
    fn start(store: &TestStore, seed: u64) -> Self {
        let options = format!("--shards 2 --maxmemory 8mb --backup-url {}", store.url);
        let mut server = TieredServer::start(&options);
        write_all(&mut server.conn, (0..KEYS).map(|key| format!("SET {key} {}", value_of(key))));
        write_all(&mut server.conn, (0..MEMBERS).map(|nth| format!("SADD set {}", value_of(nth))));
        let mut clients = [(); 2].map(|()| RawClient::connect(server.process.address()));
        write_all(&mut server.conn, COMMANDS.map(str::to_owned));
        clients.iter_mut().for_each(|client| send(client, COMMANDS[2]));
        let threads = fs::read_dir(format!("/proc/{}/task", server.process.pid())).expect("a list");
        let mut names = threads.flatten().flat_map(|it| fs::read_to_string(it.path().join("comm")));
        assert!(names.any(|name| name == "offload\n"), "no command was offloaded");
        Self { server, clients, rng: Rng::with_seed(seed) }
    }

    fn step(&mut self) {
        let client = &mut self.clients[self.rng.usize(..2)];
        assert_eq!(client.reply().expect("a reply"), RespValue::Integer(MEMBERS as i64));
        send(client, COMMANDS[self.rng.usize(..8).min(2)]);
        for key in (self.rng.usize(..KEYS)..KEYS).take(self.rng.usize(..40)) {
            let old = self.server.call(&format!("SET {key} {} GET", value_of(key)));
            assert!(text(&old) == value_of(key), "key {key} has changed");
        }
        if self.rng.u8(..4) == 0 {
            self.server.expect_ok("DEBUG COLD NOW");
        }
    }
}

#[test]
#[allow(clippy::print_stderr, reason = "a failure shows the seed that repeats it")]
fn overlapping_readers_find_the_same_data() {
    // The seed decides at which steps the snapshot, the full sync and the backup's snapshot start.
    for seed in first_seeds(1, 0..20) {
        eprintln!("EAGLE_SEED={seed}");
        let store = TestStore::new();
        let mut load = ReadServer::start(&store, seed);
        let address = load.server.process.address();
        let replica = ServerProcess::eagledb(&split(COPY_OPTIONS));
        let mut to_replica = RawClient::connect(replica.address());
        let (digest, start_ms) = (text(&load.server.call("DEBUG DIGEST")), fixture::next_ms());
        let [save_at, sync_at, backup_at] = [(); 3].map(|()| load.rng.usize(..STEPS / 2));
        let has_backup = || fixture::backup_number(address, "snapshot_ms") > start_ms;
        for step in 0..STEPS {
            if step == sync_at {
                call(&mut to_replica, &format!("REPLICAOF 127.0.0.1 {}", address.port()));
            }
            if step == backup_at {
                load.server.expect_ok("CONFIG SET backup-snapshot-interval 1");
            }
            if step >= save_at && load.rng.bool() {
                // It is refused during another snapshot.
                load.server.call("BGSAVE");
            }
            load.step();
        }
        wait_until("the backup has a snapshot", has_backup);
        load.server.expect_ok("CONFIG SET backup-snapshot-interval 86400");
        wait_until("the full sync", || info_field(&mut to_replica, "master_link_status") == "up");
        let dump = load.server.process.dir().join("snapshots/dump.rdb");
        wait_until("a snapshot", || dump.exists() || text(&load.server.call("SAVE")) == "OK");
        assert_eq!(info_field(&mut load.server.conn, "rdb_last_bgsave_status"), "ok");
        assert_no_stalls(&mut load.server.conn);
        let dir = Arc::new(tempfile::tempdir().expect("a folder"));
        fs::copy(dump, dir.path().join("dump.rdb")).expect("a copy");
        let loaded = ServerProcess::start_in(&eagledb_path(), &dir, &split(COPY_OPTIONS));
        for server in [&load.server.process, &replica, &loaded, &store.restore("")] {
            assert_eq!(fixture::call(server.address(), "DEBUG DIGEST"), digest);
        }
    }
}
