//! A mixed load on several shards for the memory and race checkers (`tests/checkers`).
//!
//! A checked server is up to a hundred times slower, so the load is a fixed amount of work, and
//! nothing here has a timeout.

use std::{
    net::{SocketAddr, TcpStream},
    path::Path,
    process::{Child, Command},
    thread,
    time::Duration,
};

use eagle_node::table;
use eagle_resp::RespValue;
use eagle_shard::spec::{CommandGroup, CommandRunner, CommandSpec};
use eagle_tests::{
    cluster::text,
    grammar::CommandGenerator,
    is_long,
    ports::free_port,
    process::{eagledb_path, send_signal},
    raw_client::RawClient,
    rounds,
};
use tempfile::TempDir;

use super::RestrictedServer;
use crate::convergence::workload::WriteWorkload;

const OPTIONS: &str = "--bind 127.0.0.1 --admin-port 0 --shards 4 --scheduler-cpus 4 --pool file \
    --pool-size-max 512mb --spin-us 0 --enable-debug-command yes --timeout 0 --repl-timeout 86400 \
    --shutdown-timeout 86400 --busy-reply-threshold 86400000";
/// The database that the random commands leave alone.
const SELECT_OWN: &str = "SELECT 9";
const COUNTERS: [&str; 4] = ["a", "b", "c", "d"];
/// It uses each native library, fails within them, yields, and makes garbage for the collector.
const SCRIPT: &str = "
    for _, key in ipairs(KEYS) do redis.call('INCR', key) end
    local value = {list = {1, 2.5, 'a\\n'}, text = ('x'):rep(2000)}
    for i = 1, 10 do
        value = cmsgpack.unpack(cmsgpack.pack(cjson.new().decode(cjson.encode(value))))
        value[struct.unpack('s', struct.pack('s', bit.tohex(i)))] = i
    end
    for _, native in ipairs({cjson.decode, struct.pack, bit.bnot, redis.call}) do
        assert(not pcall(native, '{'))
    end
    for i = 1, 20000 do end
    return {{map = value}, {ok = 'done'}, redis.pcall('LPOP', KEYS[1])}";

/// A server that writes its log, and its checker's reports, to the output of the test.
struct CheckedServer {
    child: Child,
    address: SocketAddr,
}

impl CheckedServer {
    fn start(program: &Path, dir: &TempDir) -> Self {
        let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
        let mut command = Command::new(program);
        command.args(OPTIONS.split(' ')).args(["--port", &address.port().to_string(), "--dir"]);
        let mut server = Self { child: command.arg(dir.path()).spawn().expect("it runs"), address };
        poll_until(|| {
            assert_eq!(server.child.try_wait().expect("a child"), None, "it starts");
            TcpStream::connect(address).is_ok() && text(&server.connect().call(&["PING"])) == "PONG"
        });
        server
    }

    fn connect(&self) -> RawClient {
        let conn = RawClient::connect(self.address);
        conn.stream().set_read_timeout(None).expect("a socket");
        conn
    }

    fn assert_counters(&self, expected: usize) {
        let mut conn = self.connect();
        conn.run_pipeline([SELECT_OWN]);
        for key in COUNTERS {
            assert_eq!(text(&conn.call(&["GET", key])), expected.to_string(), "{key}");
        }
    }

    /// A checker that has found an error changes the exit code.
    fn stop(mut self) {
        send_signal(self.child.id(), "TERM");
        assert_eq!(self.child.wait().expect("a child").code(), Some(0), "see the reports above");
    }
}

impl Drop for CheckedServer {
    fn drop(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }
}

fn poll_until(mut condition: impl FnMut() -> bool) {
    while !condition() {
        thread::sleep(Duration::from_millis(100));
    }
}

/// Random writes of each group of commands, each followed by random commands on the same keys.
fn run_random_commands(mut conn: RawClient, seed: u64, passes: usize) {
    let has_keys =
        |spec: &CommandSpec| matches!(spec.run, CommandRunner::Shard(_)) && !spec.keys.is_empty();
    let accepts = |spec: &CommandSpec| has_keys(spec) || spec.group == CommandGroup::Search;
    let mut writes = WriteWorkload::new(seed, 0, accepts);
    let specs = table::all_rows().map(|row| row.spec).filter(|spec| has_keys(spec));
    let generator = CommandGenerator::new(specs, 8, 1 << 42);
    for _ in 0..passes * writes.groups().len() {
        writes.run_burst(&mut conn, 20);
        for _ in 0..20 {
            let (_, args) = generator.command(&mut writes.rng);
            conn.command(&args.iter().map(Vec::as_slice).collect::<Vec<_>>());
        }
    }
}

/// Adds 2 to each counter in each round, and wakes a blocked subscriber that tracks them.
fn run_transactions(server: &CheckedServer, rounds: usize) {
    let (mut conn, mut listener) = (server.connect(), server.connect());
    conn.run_pipeline([SELECT_OWN]);
    listener.run_pipeline([SELECT_OWN, "HELLO 3", "SUBSCRIBE news", "CLIENT TRACKING ON BCAST"]);
    for _ in 0..rounds {
        listener.send(&[b"BLMOVE", b"jobs", b"done", b"LEFT", b"LEFT", b"0"]);
        let reply = conn.call(&[&["EVAL", SCRIPT, "4"], &COUNTERS[..]].concat());
        assert!(matches!(reply, RespValue::Array(_)), "{}", text(&reply));
        conn.run_pipeline(["MULTI", "INCR a", "INCR b", "INCR c", "INCR d", "EXEC"]);
        conn.run_pipeline(["MGET a b c d", "PUBLISH news text", "RPUSH jobs job"]);
        while matches!(listener.reply().expect("a reply"), RespValue::Push(_)) {}
    }
}

/// Work on other threads and on the disk: large values, a snapshot, cold records and a full sync.
fn run_background_work(primary: &CheckedServer, replica: &CheckedServer) {
    let (mut conn, value) = (primary.connect(), vec![b'v'; 300_000]);
    conn.run_pipeline([SELECT_OWN, "SETRANGE x 3000 x", "SETRANGE y 3000 y", "LCS x y LEN"]);
    for line in ["SAVE", "DEBUG COLD NOW", "SCRIPT FLUSH", "CONFIG SET hz 11", "INFO everything"] {
        assert_eq!(text(&conn.command(&[b"SET", b"large", &value])), "OK");
        conn.run_pipeline([line]);
        assert!(matches!(conn.call(&["GET", "large"]), RespValue::Bulk(read) if read == value));
    }
    replica.connect().run_pipeline([format!("REPLICAOF 127.0.0.1 {}", primary.address.port())]);
}

/// Runs all of the above at once, and then recovers the data.
fn run_mixed_load(program: &Path) {
    let dirs = [(); 2].map(|()| TempDir::new().expect("a directory"));
    let primary = CheckedServer::start(program, &dirs[0]);
    let replica = CheckedServer::start(&eagledb_path(), &dirs[1]);
    let (clients, passes) = (2, rounds(1, 3));
    thread::scope(|scope| {
        for seed in 0..clients as u64 {
            let conn = primary.connect();
            scope.spawn(move || run_random_commands(conn, seed, passes));
            scope.spawn(|| run_transactions(&primary, 10 * passes));
        }
        run_background_work(&primary, &replica);
    });
    primary.connect().run_pipeline(["SET last 1", "WAIT 1 0"]);
    replica.assert_counters(clients * 20 * passes);
    replica.stop();
    if is_long() {
        // An idle core releases its buffers.
        thread::sleep(Duration::from_secs(15));
    }
    primary.stop();
    let restarted = CheckedServer::start(program, &dirs[0]);
    restarted.assert_counters(clients * 20 * passes);
    restarted.stop();
}

#[test]
#[ignore = "needs Valgrind"]
fn memcheck_finds_no_error_under_a_mixed_load() {
    // Valgrind is slow to reserve a large address space, and does not see what io_uring writes.
    let valgrind = RestrictedServer::new(
        "ulimit -v 12000000; export EAGLE_ONLY_MALLOC=1 EAGLE_CONF_IO_BACKEND=epoll
         prefix='valgrind -q --error-exitcode=9 --exit-on-first-error=yes --fair-sched=yes'",
    );
    run_mixed_load(&valgrind.path());
}

#[test]
#[ignore = "long: for a server with a sanitizer"]
fn a_mixed_load_reaches_the_replica_and_survives_a_restart() {
    run_mixed_load(&eagledb_path());
}
