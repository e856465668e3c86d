//! Runs `kill -9` in a loop against the real binary under load, with clients that track what was
//! acknowledged.
//!
//! Each round starts the server, checks that all acknowledged writes and no unsent ones exist,
//! pipelines writes on several connections, and stops the server at a random time in a random way.
//! Every sync mode guarantees to survive a process crash, so all get the same checks. `EAGLE_SEED`
//! selects the requests, but the timing of the kill depends on the machine.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    process::{Command, Stdio},
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};

use eagle_resp::RespValue;
use eagle_tests::{
    process::{NO_ADMIN_PORT, ServerProcess, eagledb_path},
    raw_client::{RawClient, encode},
    rounds, seeds,
    write_model::{CommandArgs, ModelState, ModelValue, WriteModel},
};
use fastrand::Rng;
use tempfile::TempDir;

/// How long a process may take to exit, even on a loaded machine.
const TIMEOUT: Duration = Duration::from_secs(60);
/// Connections that write.
const WRITERS: usize = 4;
/// Per connection: key families that each share a slot, and single keys spread over slots.
const FAMILIES: usize = 6;
const SINGLES: usize = 12;
/// Counters that all connections increment.
const COUNTERS: usize = 8;
/// The maximum number of requests in flight per connection.
const IN_FLIGHT_MAX: usize = 64;

/// The state that all connections share.
#[derive(Default)]
struct SharedCounters {
    counters: [CounterModel; COUNTERS],
}

#[derive(Default)]
struct CounterModel {
    /// Its value at the start of the round, and the increments since.
    base: AtomicI64,
    sent: AtomicI64,
    acknowledged: AtomicI64,
    /// The highest value that any client has seen.
    highest_seen: AtomicI64,
}

/// The expected reply to a request in flight.
enum ExpectedReply {
    /// Exactly this reply, which acknowledges a command in these models.
    Exact(RespValue, Vec<usize>),
    Increment(usize),
    Read(usize),
    /// A new field of the shared hash.
    Field(u64),
}

/// A writing connection and its models.
struct ModelWriter {
    number: usize,
    rng: Rng,
    models: Vec<WriteModel>,
    /// The fields sent to the shared hash, and whether each was acknowledged.
    fields: HashMap<u64, bool>,
    pending: VecDeque<ExpectedReply>,
    serial: u64,
    acknowledged: u64,
}

impl ModelWriter {
    fn new(number: usize, seed: u64) -> Self {
        let family = |nth: usize| {
            let names = ["s", "t", "n", "h", "g"];
            WriteModel::new(
                names.iter().map(|name| format!("{{{number}-{nth}}}{name}").into_bytes()).collect(),
            )
        };
        let single =
            |nth: usize| WriteModel::new(vec![format!("single{number}-{nth}").into_bytes()]);
        Self {
            number,
            rng: Rng::with_seed(seed),
            models: (0..FAMILIES).map(family).chain((0..SINGLES).map(single)).collect(),
            fields: HashMap::new(),
            pending: VecDeque::new(),
            serial: 0,
            acknowledged: 0,
        }
    }

    /// Writes until the server is gone or rejects writes.
    fn run(&mut self, mut conn: RawClient, shared: &SharedCounters) {
        loop {
            let mut bytes = Vec::new();
            for _ in 0..self.rng.usize(1..=IN_FLIGHT_MAX / 2) {
                bytes.extend(self.next_request(shared));
            }
            // Even if the server is gone, its earlier replies can still be read.
            let is_sent = conn.write(&bytes).is_ok();
            let left = if is_sent { self.rng.usize(0..=IN_FLIGHT_MAX / 2) } else { 0 };
            while self.pending.len() > left {
                let Ok(reply) = conn.reply() else { return };
                let is_final =
                    matches!(&reply, RespValue::Error(line) if line.starts_with(b"MISCONF"));
                if is_final {
                    return;
                }
                self.handle_reply(reply, shared);
            }
            if !is_sent {
                return;
            }
        }
    }

    fn next_request(&mut self, shared: &SharedCounters) -> Vec<u8> {
        let args: CommandArgs = match self.rng.u32(0..20) {
            0..=11 => {
                let model = self.rng.usize(0..FAMILIES);
                let args = self.family_command(model);
                let reply = self.models[model].send(args.clone());
                self.pending.push_back(ExpectedReply::Exact(reply, vec![model]));
                args
            }
            12 | 13 => self.mset_across_slots(),
            14 => self.rename_across_slots(),
            15 | 16 => {
                let nth = self.rng.usize(0..COUNTERS);
                shared.counters[nth].sent.fetch_add(1, Relaxed);
                self.pending.push_back(ExpectedReply::Increment(nth));
                vec![b"INCR".to_vec(), counter_name(nth)]
            }
            17 => {
                let nth = self.rng.usize(0..COUNTERS);
                self.pending.push_back(ExpectedReply::Read(nth));
                vec![b"GET".to_vec(), counter_name(nth)]
            }
            _ => {
                self.serial += 1;
                self.fields.insert(self.serial, false);
                self.pending.push_back(ExpectedReply::Field(self.serial));
                let field = format!("{}-{}", self.number, self.serial).into_bytes();
                vec![b"HSET".to_vec(), b"fields".to_vec(), field.clone(), field]
            }
        };
        let args: Vec<&[u8]> = args.iter().map(Vec::as_slice).collect();
        encode(&args)
    }

    /// A unique value, occasionally a long one.
    fn value(&mut self) -> Vec<u8> {
        self.serial += 1;
        let len = match self.rng.u32(0..200) {
            0 => 70_000,
            1..=9 => self.rng.usize(1000..9000),
            _ => self.rng.usize(0..200),
        };
        let mut value = format!("{}-{}-", self.number, self.serial).into_bytes();
        value.resize(value.len() + len, b'x');
        value.extend(self.serial.to_string().into_bytes());
        value
    }

    /// A command on keys of one slot.
    fn family_command(&mut self, index: usize) -> CommandArgs {
        let value = self.value();
        let field = format!("field{}", self.rng.u32(0..30)).into_bytes();
        let index = &self.models[index];
        let [s, t, n, h, g] = index.keys() else { panic!("a family has five keys") };
        let exists = |key: &[u8]| index.expected().contains_key(key);
        let command = |command: &[&[u8]]| command.iter().map(|word| word.to_vec()).collect();
        match self.rng.u32(0..16) {
            0..=2 => command(&[b"SET", s, &value]),
            3 | 4 => command(&[b"APPEND", t, &value]),
            5..=7 => command(&[b"INCR", n]),
            8..=10 => command(&[b"HSET", h, &field, &value]),
            11 => command(&[b"MSET", s, &value, t, &value]),
            12 if exists(s) => command(&[b"RENAME", s, t]),
            13 if exists(t) => command(&[b"RENAME", t, s]),
            14 if exists(h) => command(&[b"RENAME", h, g]),
            _ => {
                let keys = [s, t, n, h, g];
                command(&[b"DEL", keys[self.rng.usize(0..5)]])
            }
        }
    }

    /// A cross-slot MSET. Each key has its own model.
    fn mset_across_slots(&mut self) -> CommandArgs {
        let first = self.rng.usize(0..SINGLES / 3);
        // Keys whose number is 2 modulo 3 are only used as RENAME targets.
        let several: Vec<usize> =
            (0..3).map(|nth| FAMILIES + (first + nth) % (SINGLES / 3) * 3).collect();
        let mut args = vec![b"MSET".to_vec()];
        for model in &several {
            let (key, value) = (self.models[*model].keys()[0].clone(), self.value());
            self.models[*model].send(vec![b"SET".to_vec(), key.clone(), value.clone()]);
            args.extend([key, value]);
        }
        self.pending.push_back(ExpectedReply::Exact(RespValue::Simple(b"OK".to_vec()), several));
        args
    }

    /// A cross-slot RENAME, or a SET of its source if that does not exist.
    fn rename_across_slots(&mut self) -> CommandArgs {
        let from = FAMILIES + self.rng.usize(0..SINGLES / 3) * 3 + 1;
        let to = from + 1;
        let [from_key, to_key] = [from, to].map(|model| self.models[model].keys()[0].clone());
        let (args, models) = match self.models[from].expected().get(&from_key) {
            Some(ModelValue::Text(text)) => {
                let text = text.clone();
                self.models[from].send(vec![b"DEL".to_vec(), from_key.clone()]);
                self.models[to].send(vec![b"SET".to_vec(), to_key.clone(), text]);
                (vec![b"RENAME".to_vec(), from_key, to_key], vec![from, to])
            }
            _ => {
                let args = vec![b"SET".to_vec(), from_key, self.value()];
                self.models[from].send(args.clone());
                (args, vec![from])
            }
        };
        self.pending.push_back(ExpectedReply::Exact(RespValue::Simple(b"OK".to_vec()), models));
        args
    }

    fn handle_reply(&mut self, reply: RespValue, shared: &SharedCounters) {
        match (self.pending.pop_front().expect("a reply is to a request"), reply) {
            (ExpectedReply::Exact(expected, models), reply) => {
                assert_eq!(reply, expected, "connection {}", self.number);
                models.into_iter().for_each(|model| self.models[model].acknowledge());
            }
            (ExpectedReply::Increment(nth), RespValue::Integer(count)) => {
                shared.counters[nth].acknowledged.fetch_add(1, Relaxed);
                shared.counters[nth].highest_seen.fetch_max(count, Relaxed);
            }
            (ExpectedReply::Read(nth), reply) => {
                shared.counters[nth].highest_seen.fetch_max(integer(&reply), Relaxed);
            }
            (ExpectedReply::Field(serial), RespValue::Integer(1)) => {
                self.fields.insert(serial, true);
            }
            (_, other) => panic!("connection {}: {other:?}", self.number),
        }
        self.acknowledged += 1;
    }

    /// Verifies all its keys after a start, and returns how many unacknowledged writes had
    /// executed. `storage_failed` is set if storage had failed.
    fn verify(&mut self, conn: &mut RawClient, storage_failed: bool) -> Result<usize, String> {
        self.pending.clear();
        let mut done = 0;
        let mut before = Vec::new();
        for model in &mut self.models {
            before.push(model.acked().clone());
            let found = read_keys(conn, model.keys());
            done += model
                .reconcile(&found, storage_failed)
                .map_err(|mismatch| format!("connection {}: {mismatch}", self.number))?;
        }
        // A cross-slot RENAME is atomic: each unique value has exactly one of the two names.
        for from in (FAMILIES..FAMILIES + SINGLES).filter(|nth| (nth - FAMILIES) % 3 == 1) {
            let was_there = before[from].values().next();
            let is_there = [from, from + 1].iter().any(|nth| !self.models[*nth].acked().is_empty());
            let [old, new] = [from, from + 1].map(|nth| self.models[nth].acked().values().next());
            if old.is_some() && old == new {
                return Err(format!("connection {}: RENAME is half done: {old:?}", self.number));
            }
            if was_there.is_some() && !is_there {
                return Err(format!(
                    "connection {}: the renamed value is lost: {was_there:?}",
                    self.number
                ));
            }
        }
        Ok(done)
    }
}

fn counter_name(nth: usize) -> Vec<u8> {
    format!("counter{nth}").into_bytes()
}

/// A missing counter is 0.
fn integer(reply: &RespValue) -> i64 {
    match reply {
        RespValue::Bulk(text) => {
            String::from_utf8_lossy(text).parse().expect("a counter is a number")
        }
        RespValue::Null => 0,
        other => panic!("{other:?} is no counter"),
    }
}

fn read_keys(conn: &mut RawClient, keys: &[Vec<u8>]) -> ModelState {
    let mut found = ModelState::new();
    for key in keys {
        let held = match conn.command(&[b"TYPE", key]) {
            RespValue::Simple(kind) if kind == b"string" => match conn.command(&[b"GET", key]) {
                RespValue::Bulk(text) => ModelValue::Text(text),
                other => panic!("GET: {other:?}"),
            },
            RespValue::Simple(kind) if kind == b"hash" => ModelValue::Hash(read_hash(conn, key)),
            RespValue::Simple(kind) if kind == b"none" => continue,
            other => panic!("TYPE: {other:?}"),
        };
        found.insert(key.clone(), held);
    }
    found
}

fn read_hash(conn: &mut RawClient, key: &[u8]) -> BTreeMap<Vec<u8>, Vec<u8>> {
    let RespValue::Array(args) = conn.command(&[b"HGETALL", key]) else {
        panic!("HGETALL gives an array")
    };
    let args: Vec<Vec<u8>> = args
        .into_iter()
        .map(|word| match word {
            RespValue::Bulk(bytes) => bytes,
            other => panic!("{other:?} in a hash"),
        })
        .collect();
    args.chunks_exact(2).map(|pair| (pair[0].clone(), pair[1].clone())).collect()
}

/// How a server under load is stopped.
#[derive(Clone, Copy, Debug)]
enum StopMethod {
    Kill,
    Term,
    /// With `kill -9`, some time after this storage fault was injected.
    Fault(&'static [&'static str]),
}

const FAULTS: [&[&str]; 4] =
    [&["FAIL-SYNC", "5"], &["FAIL-WRITE", "5"], &["SHORT-WRITE"], &["DELAY-SYNC", "30"]];

/// The kill loop on one directory.
struct KillLoop {
    name: String,
    arguments: Vec<String>,
    dir: Arc<TempDir>,
    rng: Rng,
    writers: Vec<ModelWriter>,
    shared: SharedCounters,
    /// Writes that executed without being acknowledged.
    unacknowledged: usize,
    ends: BTreeMap<String, u32>,
    /// Whether writes or syncs failed in the last round.
    has_failed: bool,
}

impl KillLoop {
    fn new(sync: &str, shards: usize, seed: u64) -> Self {
        let mut rng = Rng::with_seed(seed);
        let shards = shards.to_string();
        // Checkpoints are written frequently, so that kills interrupt them.
        let often = ["--checkpoint-bytes", "32kb"];
        let arguments = ["--shards", &shards, "--sync", sync, "--enable-debug-command", "yes"];
        let arguments = [&arguments[..], &often[..]].concat();
        Self {
            name: format!("sync {sync}, {shards} shards, EAGLE_SEED={seed}"),
            arguments: arguments.iter().map(ToString::to_string).collect(),
            dir: Arc::new(TempDir::new().expect("a temporary directory")),
            writers: (0..WRITERS).map(|number| ModelWriter::new(number, rng.u64(..))).collect(),
            rng,
            shared: SharedCounters::default(),
            unacknowledged: 0,
            ends: BTreeMap::new(),
            has_failed: false,
        }
    }

    #[expect(clippy::print_stderr, reason = "a random test prints its seed and what it did")]
    fn run(&mut self, rounds: usize) {
        for round in 0..rounds {
            let end = match self.rng.u32(0..10) {
                0 => StopMethod::Term,
                1 | 2 => StopMethod::Fault(FAULTS[self.rng.usize(0..FAULTS.len())]),
                _ => StopMethod::Kill,
            };
            *self.ends.entry(format!("{end:?}")).or_default() += 1;
            if self.rng.u32(0..4) == 0 {
                self.kill_at_start();
            }
            let mut server = self.start();
            self.check(&server, round);
            self.run_load(&mut server, end);
            self.has_failed = matches!(end, StopMethod::Fault(["FAIL-SYNC" | "FAIL-WRITE", ..]));
        }
        let server = self.start();
        self.check(&server, rounds);
        let acknowledged: u64 = self.writers.iter().map(|writer| writer.acknowledged).sum();
        eprintln!(
            "{}: {rounds} rounds {:?}, {acknowledged} requests acknowledged, {} more found done",
            self.name, self.ends, self.unacknowledged
        );
    }

    fn start(&self) -> ServerProcess {
        let arguments: Vec<&str> = self.arguments.iter().map(String::as_str).collect();
        ServerProcess::start_in(&eagledb_path(), &self.dir, &arguments)
    }

    /// Starts a server and kills it during recovery or shortly after.
    fn kill_at_start(&mut self) {
        let mut child = Command::new(eagledb_path())
            .env(NO_ADMIN_PORT.0, NO_ADMIN_PORT.1)
            .args(["--port", "0", "--unixsocket"])
            .arg(self.dir.path().join("socket"))
            .arg("--dir")
            .arg(self.dir.path())
            .args(&self.arguments)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .expect("the server starts");
        std::thread::sleep(Duration::from_micros(self.rng.u64(0..60_000)));
        child.kill().expect("a running child can be killed");
        child.wait().expect("a killed child ends");
    }

    /// Runs the writers and stops the server under load.
    fn run_load(&mut self, server: &mut ServerProcess, end: StopMethod) {
        let (address, shared) = (server.address(), &self.shared);
        let delays = [0; 2].map(|_| Duration::from_micros(self.rng.u64(5_000..120_000)));
        // One writer overrides the server's durability mode.
        let durability =
            [None, None, None, Some(*self.rng.choice(&["always", "no"]).expect("two"))];
        std::thread::scope(|scope| {
            for (writer, durability) in self.writers.iter_mut().zip(durability) {
                let mut conn = RawClient::connect(address);
                if let Some(mode) = durability {
                    assert_eq!(
                        conn.call(&["CLIENT", "DURABILITY", mode]),
                        RespValue::Simple(b"OK".to_vec())
                    );
                }
                scope.spawn(move || writer.run(conn, shared));
            }
            std::thread::sleep(delays[0]);
            if let StopMethod::Fault(args) = end {
                let mut all = vec!["DEBUG", "STORAGE"];
                all.extend(args);
                let reply = RawClient::connect(address).call(&all);
                assert_eq!(reply, RespValue::Simple(b"OK".to_vec()));
                if args[0] == "FAIL-WRITE" {
                    // The pool only fails after the write's retries.
                    std::thread::sleep(Duration::from_millis(610));
                }
                std::thread::sleep(delays[1]);
            }
            server.signal(if matches!(end, StopMethod::Term) { "TERM" } else { "KILL" });
        });
        let status = server.wait(TIMEOUT).expect("it ends");
        assert!(
            status.success() == matches!(end, StopMethod::Term),
            "{}: {status}: {}",
            self.name,
            server.log()
        );
    }

    /// Checks the data against the models.
    fn check(&mut self, server: &ServerProcess, round: usize) {
        let mut conn = RawClient::connect(server.address());
        let context = format!("{}, after round {round}, {:?}", self.name, self.ends);
        let mut keys = 0;
        for writer in &mut self.writers {
            let settled = writer.verify(&mut conn, self.has_failed);
            self.unacknowledged += settled
                .unwrap_or_else(|mismatch| panic!("{context}: {mismatch}\n{}", server.log()));
            keys += writer.models.iter().map(|model| model.acked().len()).sum::<usize>();
        }
        for (nth, counter) in self.shared.counters.iter().enumerate() {
            let count = integer(&conn.command(&[b"GET", &counter_name(nth)]));
            let base = counter.base.swap(count, Relaxed);
            let (sent, acknowledged) =
                (counter.sent.swap(0, Relaxed), counter.acknowledged.swap(0, Relaxed));
            let least = (base + acknowledged).max(counter.highest_seen.load(Relaxed));
            assert!(
                (least..=base + sent).contains(&count),
                "{context}: {least} <= {count} <= {base} + {sent}"
            );
            keys += usize::from(count > 0);
        }
        keys += self.check_fields(&mut conn, &context);
        assert_eq!(
            conn.call(&["DBSIZE"]),
            RespValue::Integer(keys as i64),
            "{context}: nothing else is there"
        );
        conn.call(&["DEL", "fields"]);
    }

    /// Checks that the shared hash has all acknowledged fields and no unsent ones. Returns 1 if it
    /// exists, and otherwise 0.
    fn check_fields(&mut self, conn: &mut RawClient, context: &str) -> usize {
        let found = read_hash(conn, b"fields");
        let mut known = 0;
        for writer in &mut self.writers {
            for (serial, is_acknowledged) in writer.fields.drain() {
                let field = format!("{}-{serial}", writer.number).into_bytes();
                match found.get(&field) {
                    Some(value) => assert_eq!(value, &field, "{context}"),
                    None => assert!(
                        !is_acknowledged,
                        "{context}: field {} is lost",
                        String::from_utf8_lossy(&field)
                    ),
                }
                known += usize::from(found.contains_key(&field));
            }
        }
        assert_eq!(found.len(), known, "{context}: all fields were sent");
        usize::from(!found.is_empty())
    }
}

fn run_kill_loop(sync: &str) {
    let seed = seeds(1..2).next().expect("a seed");
    for shards in [1, 2] {
        KillLoop::new(sync, shards, seed).run(rounds(8, 16));
    }
}

#[test]
fn nothing_acknowledged_is_lost_under_sync_always() {
    run_kill_loop("always");
}

#[test]
fn nothing_acknowledged_is_lost_under_sync_everysec() {
    run_kill_loop("everysec");
}

#[test]
fn nothing_acknowledged_is_lost_under_sync_no() {
    run_kill_loop("no");
}
