//! Random writes against a shard in memory, while extents become cold at random, reads end late,
//! and the disk crashes during background work.

use eagle_pmem::{MappedCheckpoint, PinnedBytes};
use eagle_shard::{
    DataDigest,
    call::{DbId, UnixMs},
    shard::Shard,
};
use eagle_tests::{
    crash_storage::{CommitOutcome, CrashStorage, FileStorage, InjectedBug},
    seeds,
};
use fastrand::Rng;

use super::{Argv, Host, config, with_value, words};

const DATABASES: [DbId; 2] = [DbId(0), DbId(1)];
const CAPACITY_BYTES: u64 = 64 << 20;

fn digests(shard: &Shard, now: UnixMs) -> [DataDigest; 2] {
    DATABASES.map(|db| shard.digest(db, now))
}

fn random_command(rng: &mut Rng) -> Argv {
    let (small, large, ms) = (rng.u16(0..400), rng.u8(0..4), rng.u32(1..20_000));
    let kind =
        ["string", "packed", "timed", "chunks", "fields", "scores", "items"][rng.usize(0..7)];
    let any = if rng.bool() { format!("{kind}:{large}") } else { format!("{kind}:{small}") };
    let mut list = |count: usize, item: &dyn Fn(u16) -> String| {
        (0..count).map(|_| item(rng.u16(0..400))).collect::<Vec<_>>().join(" ")
    };
    let (names, long) = (list(20, &|field| format!("f{field}")), "x".repeat(100));
    let pairs = list(40, &|field| format!("f{field} {long}"));
    let short_pairs = list(30, &|field| format!("f{} {}", field % 60, &long[..40]));
    let scores = list(60, &|member| format!("{} {long}{member}", member % 2));
    match rng.u8(0..40) {
        0..10 => with_value(&format!("SET string:{small}"), rng.usize(0..4000)),
        10..16 => with_value(&format!("PSETEX string:{small} {ms}"), rng.usize(0..4000)),
        16..18 => words(&format!("HSET packed:{} {short_pairs}", small % 40)),
        18..22 => with_value(&format!("HSET packed:{} f{}", small % 40, ms % 60), rng.usize(0..40)),
        22..24 => words(&format!("HSETEX timed:{small} PX {ms} FIELDS 1 f{large} value")),
        24 => with_value(&format!("SET chunks:{large}"), rng.usize(70_000..300_000)),
        25..27 => words(&format!("HSET fields:{large} {pairs}")),
        27..29 => words(&format!("HPEXPIRE fields:{large} {ms} FIELDS 20 {names}")),
        29..31 => words(&format!("ZADD scores:{large} {scores}")),
        31..33 => words(&format!("RPUSH items:{large} {pairs}")),
        33..37 => words(&format!("PEXPIRE {any} {ms}")),
        37 => words(&format!("UNLINK {any}")),
        _ => words(&format!("DEL {any}")),
    }
}

struct Fixture {
    host: Host,
    model: Host,
    storage: FileStorage,
    checkpoint: Option<Vec<u8>>,
    partial_checkpoint: Vec<u8>,
    /// The extents that were loaded and the records that were moved, up to the last crash.
    loads: u64,
    moved: u64,
    /// The crashes during a compaction walk.
    walk_crashes: u32,
    /// Whether reads fail. Records that nothing refers to may then count as live.
    has_failures: bool,
    /// The walks during which all reads have failed for a while.
    walk_outages: u32,
    /// The value of a reply that nobody reads, with a copy.
    unread_reply: Option<(PinnedBytes, Vec<u8>)>,
    /// The steps in which it has pinned a freed extent.
    pinned_steps: u32,
}

impl Fixture {
    fn new(seed: u64) -> Self {
        eprintln!("EAGLE_SEED={seed}");
        let volatile = || Shard::new(config(CAPACITY_BYTES)).expect("a small shard");
        let mut fixture = Self {
            host: Host::new(volatile(), seed),
            model: Host::new(volatile(), seed),
            storage: FileStorage::new(config(CAPACITY_BYTES), InjectedBug::None),
            checkpoint: None,
            partial_checkpoint: Vec::new(),
            loads: 0,
            moved: 0,
            walk_crashes: 0,
            has_failures: false,
            walk_outages: 0,
            unread_reply: None,
            pinned_steps: 0,
        };
        fixture.open();
        fixture
    }

    fn open(&mut self) {
        self.unread_reply = None;
        let pool_id = self.host.shard.config().pool_id;
        let checkpoint = self
            .checkpoint
            .as_ref()
            .map(|bytes| MappedCheckpoint::from_bytes(bytes, pool_id).expect("it is whole"));
        self.loads += self.host.shard.cold_stats().extent_loads;
        self.moved += self.host.shard.stats.moved_records;
        self.host.shard = self.storage.open(checkpoint.as_ref()).expect("it opens");
        self.host.in_flight.clear();
        self.host.failure_percent = 0;
        self.partial_checkpoint.clear();
        while self.host.shard.load_progress().is_some() {
            self.host.shard.continue_loading(self.host.now, 10_000).expect("nothing is damaged");
            self.host.complete_all_reads();
            if self.host.shard.load_progress().is_none_or(|at| at.bytes_done == at.bytes_total) {
                self.commit(true, false);
            }
        }
        // Without tiering, this is a start with a cold page cache.
        self.host.shard.set_tiering(self.host.rng.u8(0..4) > 0);
        self.host.shard.set_tiering_rate(8 << 20);
        self.host.shard.set_scrub_rate(100 << 10);
        self.host.failure_percent = if self.has_failures { 5 } else { 0 };
        self.compare();
    }

    fn commit(&mut self, must_sync: bool, may_crash: bool) -> CommitOutcome {
        let Host { shard, rng, .. } = &mut self.host;
        if shard.next_growth().is_some() {
            shard.on_grown().expect("a simulated disk grows");
        }
        self.storage.commit(shard, must_sync, may_crash, rng)
    }

    fn compare(&mut self) {
        let now = self.host.now;
        assert_eq!(self.host.inspect(|shard| digests(shard, now)), digests(&self.model.shard, now));
        if !self.has_failures {
            self.host.check();
        }
    }

    fn write(&mut self) {
        let db = DATABASES[usize::from(self.host.rng.u8(0..4) == 0)];
        self.model.now = self.host.now;
        match self.host.rng.u16(0..600) {
            0 => [&mut self.host, &mut self.model].into_iter().for_each(|host| {
                host.shard.flush_db(db).expect("there is space");
            }),
            1 => [&mut self.host, &mut self.model].into_iter().for_each(|host| {
                host.inspect(|shard| shard.swap_dbs(DbId(0), DbId(1))).expect("there is space");
            }),
            _ => {
                let argv = random_command(&mut self.host.rng);
                let reply = self.host.execute(db, &argv);
                if reply == b"-Failed" && self.has_failures {
                    return;
                }
                let keys_before = self.model.shard.len(db);
                let expected = self.model.execute(db, &argv);
                // A deletion cannot tell whether a key has expired if its record is unreadable.
                let deletes_unreadable = argv.len() == 2
                    && reply == b":1\r\n"
                    && self.model.shard.len(db) < keys_before
                    && self.host.shard.damaged_extent_count() > 0;
                // A hash whose fields have all expired is a key until background work removes it.
                let may_be_empty = argv.len() <= 3
                    && (argv[1].starts_with(b"timed") || argv[1].starts_with(b"fields"));
                assert!(
                    reply == expected || may_be_empty || deletes_unreadable,
                    "{:?}",
                    String::from_utf8_lossy(&argv[1])
                );
            }
        }
    }

    /// Lets time pass, makes extents cold, ends some reads, and does background work.
    fn step(&mut self, ms: u64) {
        let host = &mut self.host;
        host.now.0 += ms;
        host.shard.age_loaded_extents();
        match host.rng.u8(0..12) {
            0 => host.shard.make_extents_cold(|_| host.rng.bool()),
            1..4 => host.shard.make_unused_extents_cold(),
            _ => {}
        }
        // A limit of this size also empties the cache.
        host.maxmemory = (host.shard.is_tiered() && host.rng.u8(0..4) == 0).then_some(1 << 20);
        host.report_budget();
        host.shard.set_node_index_bytes(0, true);
        for _ in 0..3 {
            host.complete_reads(Rng::bool);
            let records = host.rng.usize(0..400);
            host.background(records);
        }
    }

    fn advance_checkpoint(&mut self) {
        self.partial_checkpoint.extend(self.host.shard.take_checkpoint_bytes());
        if self.host.shard.is_checkpoint_complete() {
            self.commit(true, false);
            self.host.shard.end_checkpoint();
            self.checkpoint = Some(std::mem::take(&mut self.partial_checkpoint));
        } else if !self.host.shard.is_checkpoint_requested() && self.host.rng.u8(0..10) == 0 {
            self.host.shard.request_checkpoint();
        }
    }

    /// Crashes during background work, whose commits change nothing that clients see.
    fn crash(&mut self) {
        self.commit(true, false);
        for _ in 0..self.host.rng.u8(1..8) {
            self.step(20);
            if !matches!(self.commit(false, true), CommitOutcome::Written | CommitOutcome::Synced) {
                break;
            }
        }
        self.walk_crashes += u32::from(self.is_compacting_cold_data());
        let is_killed = self.host.rng.bool();
        self.storage.crash(&self.host.shard, is_killed, &mut self.host.rng);
        self.open();
    }

    fn is_compacting_cold_data(&self) -> bool {
        self.host.shard.has_cold_data() && !self.host.shard.can_checkpoint()
    }

    /// Lets all reads fail for a few steps of a walk, and commands too.
    fn interrupt_walk(&mut self) {
        let errors = self.host.shard.cold_stats().read_errors;
        self.host.shard.make_extents_cold(|_| true);
        self.host.failure_percent = 100;
        for _ in 0..self.host.rng.u8(2..6) {
            self.write();
            self.step(100);
            self.advance_checkpoint();
            self.commit(false, false);
        }
        self.host.failure_percent = 5;
        self.walk_outages += u32::from(self.host.shard.cold_stats().read_errors > errors);
    }

    /// Refers to a value until the shard recalls it, as a client does that never reads.
    fn keep_unread_reply(&mut self) {
        if let Some((bytes, copy)) = &self.unread_reply {
            assert!(**bytes == **copy, "an unread reply has changed");
            self.pinned_steps += u32::from(self.host.shard.referenced_bytes() > 0);
            if !bytes.is_recalled() {
                return;
            }
        }
        let Host { shard, rng, now, .. } = &mut self.host;
        let name = format!("string:{}", rng.u16(0..400));
        let key = shard.key(name.as_bytes());
        let is_in_memory = shard.is_key_in_memory(DbId(0), key.hashed);
        let found = if is_in_memory { shard.find(DbId(0), key, *now) } else { None };
        let value = found.map(|found| shard.record(found).value());
        self.unread_reply = value.and_then(|it| Some((shard.pin_bytes(it)?, it.to_vec())));
    }

    fn run(&mut self, steps: usize) {
        for _ in 0..steps {
            (0..self.host.rng.u8(0..16)).for_each(|_| self.write());
            let ms = self.host.rng.u64(0..200);
            self.step(ms);
            self.advance_checkpoint();
            self.commit(false, false);
            if self.has_failures {
                self.keep_unread_reply();
            }
            match self.host.rng.u8(0..80) {
                0 => self.compare(),
                1 => self.crash(),
                2..8 if self.is_compacting_cold_data() => self.crash(),
                8..30 if self.has_failures && self.is_compacting_cold_data() => {
                    self.interrupt_walk();
                }
                _ => {}
            }
        }
    }

    /// Asserts that checkpoints resume once reads no longer fail.
    fn end_failures(&mut self) {
        self.host.failure_percent = 0;
        for _ in 0..3000 {
            if self.host.shard.can_checkpoint() {
                return;
            }
            self.step(200);
            self.advance_checkpoint();
            self.commit(true, false);
        }
        panic!("a walk never ends");
    }

    /// Asserts that background work alone removes all that has expired, and frees its space.
    fn expire_all(&mut self) {
        self.model.now = UnixMs(self.host.now.0 + 30_000);
        // Two passes of aging find the hashes that are not scheduled.
        for _ in 0..6 {
            self.model.now.0 += 40_000;
            self.model.background(1_000_000);
        }
        let fields = |shard: &Shard| shard.count_expiring_hashes().values().sum::<u64>();
        let expected = self.model.shard.usage();
        assert_eq!((expected.expires, fields(&self.model.shard)), (0, 0));
        self.host.now.0 += 30_000;
        for _ in 0..3000 {
            self.step(100);
            self.commit(false, false);
            let usage = self.host.shard.usage();
            let is_freed = usage.log_live_bytes < expected.log_live_bytes * 11 / 10 + (256 << 10);
            if usage.keys == expected.keys && is_freed && fields(&self.host.shard) == 0 {
                return self.compare();
            }
        }
        panic!("{:?} is left, and not {expected:?}", self.host.shard.usage());
    }
}

#[test]
fn background_work_on_cold_extents_never_stalls_and_survives_crashes() {
    // Replies and data match the model, the accounting is exact, and all expired keys go.
    let (mut loads, mut moved, mut walk_crashes) = (0, 0, 0);
    for seed in seeds(0..12) {
        let mut fixture = Fixture::new(seed);
        fixture.run(200);
        fixture.expire_all();
        fixture.crash();
        (loads, moved) = (loads + fixture.loads, moved + fixture.moved);
        walk_crashes += fixture.walk_crashes;
    }
    assert!(loads > 10 && moved > 100, "{loads} extents were loaded, and {moved} records moved");
    assert!(walk_crashes > 0 || !eagle_tests::runs_all_seeds(), "no crash hit a walk");
}

#[test]
fn failed_reads_of_background_work_lose_nothing() {
    // One read or load in twenty fails, and at times all. Background work goes on with the rest.
    let (mut outages, mut pinned) = (0, 0);
    for seed in seeds(2..6) {
        let mut fixture = Fixture::new(seed);
        (fixture.has_failures, fixture.host.failure_percent) = (true, 5);
        fixture.run(200);
        if seed.is_multiple_of(2) {
            fixture.end_failures();
        }
        fixture.compare();
        fixture.crash();
        (outages, pinned) = (outages + fixture.walk_outages, pinned + fixture.pinned_steps);
    }
    assert!(outages > 0 && pinned > 0 || !eagle_tests::runs_all_seeds(), "{outages}, {pinned}");
}

#[test]
fn a_seed_repeats_its_run_across_restarts() {
    // Each hash table of the standard library has its own order, on which no work may depend.
    for seed in seeds(9..11) {
        let [first, second] = [seed; 2].map(|seed| {
            let mut fixture = Fixture::new(seed);
            (fixture.has_failures, fixture.host.failure_percent) = (true, 5);
            fixture.run(200);
            (fixture.host.rng.get_seed(), fixture.loads, fixture.moved)
        });
        assert_eq!(first, second);
    }
}
