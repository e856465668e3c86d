//! Background work on a shard whose data is partly on the disk. None of it may stall.

mod damage;
mod limits;
mod random;
mod scale;
mod sets;
mod walks;

use eagle_pmem::{DiskOp, FetchOutcome, MappedCheckpoint};
use eagle_resp::{OwnedArgs, Protocol, Reply};
use eagle_shard::{
    EvictAbility, MemoryBudget, WorkBudget,
    call::{Call, DbId, UnixMs},
    command::{self, lookup::SpecLookup, request_check},
    memory::{
        admission::Admission,
        write_size::{SpaceClass, WriteSize},
    },
    shard::{Shard, ShardConfig},
    spec::CommandFlags,
};
use fastrand::Rng;

const START: UnixMs = UnixMs(1_700_000_000_000);
const EXTENT_BYTES: usize = 128 << 10;
const EIO: i32 = 5;

type Argv = Vec<Vec<u8>>;

fn words(line: &str) -> Argv {
    line.split(' ').map(Into::into).collect()
}

/// A command whose last argument is a value of `len` bytes.
fn with_value(line: &str, len: usize) -> Argv {
    let mut argv = words(line);
    argv.push(vec![b'a' + (len % 26) as u8; len]);
    argv
}

fn config(capacity_max: u64) -> ShardConfig {
    let growth_bytes_min = 2 * EXTENT_BYTES as u64;
    let extent_size = EXTENT_BYTES;
    ShardConfig { databases: 2, extent_size, capacity_max, growth_bytes_min, ..Default::default() }
}

/// A shard with the parts of a core that tiering needs: a disk, a clock and a memory limit.
struct Host {
    shard: Shard,
    lookup: SpecLookup,
    now: UnixMs,
    rng: Rng,
    maxmemory: Option<u64>,
    in_flight: Vec<(u32, DiskOp)>,
    /// The share of reads and loads that fail, in percent.
    failure_percent: u8,
    /// What [`Host::write`] has written.
    file: Vec<u8>,
    /// The stalls that the test's own checks have caused.
    expected_stalls: u64,
}

impl Host {
    fn new(shard: Shard, seed: u64) -> Self {
        let (lookup, rng) = (SpecLookup::new(command::all_commands()), Rng::with_seed(seed));
        let (maxmemory, in_flight, file, failure_percent, expected_stalls) = Default::default();
        Self {
            shard,
            lookup,
            now: START,
            rng,
            maxmemory,
            in_flight,
            file,
            failure_percent,
            expected_stalls,
        }
    }

    /// A tiered shard on a disk that never crashes.
    fn open(config: &ShardConfig, image: &[u8], checkpoint: Option<&MappedCheckpoint>) -> Self {
        let shard = Shard::with_image(config, image, checkpoint, false).expect("a small shard");
        let mut host = Self { file: image.to_vec(), ..Self::new(shard, 1) };
        while host.shard.load_progress().is_some() {
            host.shard.continue_loading(host.now, 10_000).expect("nothing is damaged");
            host.complete_all_reads();
            if host.shard.load_progress().is_none_or(|at| at.bytes_done == at.bytes_total) {
                host.sync();
            }
        }
        host.shard.set_tiering(true);
        host
    }

    fn empty(capacity_max: u64) -> Self {
        Self::open(&config(capacity_max), &[0; 8192], None)
    }

    fn write(&mut self) {
        let commit = self.shard.commit();
        let (position, ranges) = (commit.position, commit.ranges.to_vec());
        let missing = (self.shard.pool_file_bytes() as usize).saturating_sub(self.file.len());
        self.file.append(&mut vec![0; missing]);
        for range in ranges {
            let bytes = self.shard.pool_bytes(range.clone());
            self.file[range.start as usize..range.end as usize].copy_from_slice(bytes);
        }
        self.shard.on_written(position);
    }

    fn sync(&mut self) {
        self.write();
        let ticket = self.shard.begin_sync();
        self.shard.end_sync(ticket);
        if self.shard.next_growth().is_some() {
            self.shard.on_grown().expect("a simulated disk grows");
        }
    }

    /// Starts the queued reads, and ends those in flight for which `is_done` holds, in any order.
    fn complete_reads(&mut self, mut is_done: impl FnMut(&mut Rng) -> bool) {
        self.in_flight.extend(std::iter::from_fn(|| self.shard.next_disk_op()));
        self.rng.shuffle(&mut self.in_flight);
        for (number, op) in std::mem::take(&mut self.in_flight) {
            if !is_done(&mut self.rng) {
                self.in_flight.push((number, op));
                continue;
            }
            let bytes = match op {
                DiskOp::Read(range) => self.shard.pool_bytes(range).to_vec(),
                _ => Vec::new(),
            };
            let fails = self.rng.u8(0..100) < self.failure_percent;
            self.shard.finish_disk_op(number, if fails { Err(EIO) } else { Ok(&bytes) });
        }
        self.shard.take_fetched().for_each(drop);
    }

    fn complete_all_reads(&mut self) {
        while !self.in_flight.is_empty() || self.shard.has_disk_ops() {
            self.complete_reads(|_| true);
        }
    }

    /// Fetches a command's records, admits it and runs it. Returns its reply.
    fn execute(&mut self, db: DbId, argv: &Argv) -> Vec<u8> {
        let mut args = OwnedArgs::default();
        argv.iter().for_each(|word| args.push(word));
        let (args, now) = (args.as_args(), self.now);
        let request_check::ResolvedCommand::Known(spec) =
            request_check::resolve_command(&self.lookup, args)
        else {
            panic!("{argv:?} is a command")
        };
        let mut pins = None;
        while self.shard.has_cold_data() {
            let plan = |shard: &Shard| shard.fetch_for_command(spec, args, db, now);
            match self.shard.plan_fetch(pins.take(), plan) {
                FetchOutcome::Ready => break,
                FetchOutcome::Waiting(waiting) => pins = Some(waiting),
                outcome => return format!("-{outcome:?}").into_bytes(),
            }
            self.complete_reads(|rng| rng.u8(0..4) > 0);
        }
        pins.into_iter().for_each(|pins| self.shard.unpin_records(pins));
        if spec.flags.contains(CommandFlags::DENYOOM)
            && self.shard.admit_write(args.bytes_len()).is_err()
        {
            return b"-OOM".to_vec();
        }
        let mut out = Vec::new();
        let reply = Reply::new(&mut out, Protocol::Resp2);
        self.shard.execute(&mut Call {
            spec,
            args,
            db,
            now,
            first_key_hash: None,
            sources: &[],
            reply,
        });
        self.assert_no_stalls(spec.name);
        out
    }

    /// Runs a command that must succeed in the first database.
    fn run(&mut self, argv: &Argv) -> Vec<u8> {
        let reply = self.execute(DbId(0), argv);
        assert!(!reply.starts_with(b"-"), "{}", String::from_utf8_lossy(&reply));
        reply
    }

    fn background(&mut self, records: usize) {
        let budget = WorkBudget { records, is_idle: self.rng.bool() };
        self.shard.run_background(self.now, budget);
        self.assert_no_stalls("background work");
    }

    fn report_budget(&mut self) {
        self.shard.set_memory_budget(self.maxmemory.map(|limit| MemoryBudget {
            limit,
            free_bytes: limit as i64 - self.shard.memory_bytes() as i64,
            others_can_free: false,
            others_can_evict: EvictAbility::Nothing,
            is_sweeping: false,
            shard_allowance: None,
        }));
        self.shard.set_node_index_bytes(self.shard.untierable_bytes(), true);
    }

    /// A turn of the event loop, which takes a millisecond. It syncs only if the shard asks for it.
    fn turn(&mut self) {
        self.now.0 += 1;
        if self.now.0.is_multiple_of(8) {
            self.shard.age_loaded_extents();
        }
        self.complete_reads(Rng::bool);
        self.report_budget();
        self.background(64);
        self.report_budget();
        self.write();
        if self.shard.wants_sync_to_free_space() || self.shard.has_writers_awaiting_space() {
            self.sync();
        }
    }

    /// Takes turns until `is_done` holds.
    fn turn_until(&mut self, what: &str, mut is_done: impl FnMut(&mut Shard) -> bool) {
        for _ in 0..50_000 {
            if is_done(&mut self.shard) {
                return;
            }
            self.turn();
        }
        panic!("{what} never happened: {:?}", self.shard.usage());
    }

    /// Lets writers wait as a core does.
    fn wait_for_admission(&mut self) {
        let must_wait = |shard: &Shard| shard.awaits_memory() || shard.has_tiering_backlog();
        let verdict = self.shard.admit_to_pool(WriteSize::short(SpaceClass::Grows));
        if must_wait(&self.shard) || verdict == Admission::Waits {
            self.shard.set_writers_waiting(true);
            self.turn_until("admission", |shard| {
                !must_wait(shard) && shard.awaited_verdict() != Admission::Waits
            });
            self.shard.set_writers_waiting(false);
        }
    }

    fn make_all_cold(&mut self) {
        self.sync();
        self.shard.make_extents_cold(|_| true);
    }

    fn assert_no_stalls(&self, after: &str) {
        assert_eq!(self.shard.cold_stats().stalls, self.expected_stalls, "{after} has stalled");
    }

    /// Runs a check that reads records wherever they are.
    fn inspect<T>(&mut self, inspect: impl FnOnce(&mut Shard) -> T) -> T {
        let result = inspect(&mut self.shard);
        self.expected_stalls = self.shard.cold_stats().stalls;
        result
    }

    fn check(&mut self) {
        self.inspect(|shard| shard.check()).expect("the accounting is exact");
    }
}
