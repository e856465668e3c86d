//! One server under the memory limit: fills it, and measures the rows of `tiering` on its data.
//!
//! CPU time and disk traffic are those of the server's process with all its threads, so they
//! include compaction, and the page reclaim that the limit causes.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use rustix::process::Signal;

use super::cgroup::MemoryCgroup;
use super::loads::{RandomValues, ZipfKeys};
use super::ping_thread::PingThread;
use super::{TieringArgs, TieringRow, disk};
use crate::client::{Reply, info_field};
use crate::generator::{LoadGenerator, RunTotals, StopCondition};
use crate::process;
use crate::requests::{RequestList, key, shuffled};
use crate::server::{BenchServer, ServerProgram, create_server_dir};

/// Keys whose requests are encoded at once. The clock stops while the next ones are encoded.
const BATCH_KEYS: u32 = 20_000;
/// The keys per request of writes that only prepare a measurement.
const MSET_KEYS: usize = 16;
/// The keys of the rows `memory` and `hot` take the memory limit divided by this.
const HOT_FRACTION: u64 = 8;
const CRASHES: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(300);
/// A server is idle if it uses less than [`IDLE_CPU_SHARE`] of a core for this long.
const IDLE_INTERVAL: Duration = Duration::from_millis(500);
const IDLE_CPU_SHARE: f64 = 0.02;
/// How long background work may go on after a load.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// All results of one server at one ratio of data to memory.
#[derive(serde::Serialize)]
pub(super) struct ServerResults {
    pub(super) server: String,
    pub(super) ratio: u64,
    /// New keys per second, written with MSET.
    pub(super) fill_rate: f64,
    pub(super) loads: Vec<RowMeasurement>,
    /// Disk space after the loads.
    pub(super) file_bytes: u64,
    pub(super) peak_resident_bytes: u64,
    /// `eagle_disk_stalls` after the loads, if the server has it.
    pub(super) stalls: Option<u64>,
    /// For each crash, the time from the start of the process to the first value.
    pub(super) crash_seconds: Vec<f64>,
}

/// The result of one load. CPU time and bytes are per request.
#[derive(serde::Serialize)]
pub(super) struct RowMeasurement {
    pub(super) row: TieringRow,
    pub(super) rate: f64,
    pub(super) cpu_us: f64,
    pub(super) read_bytes: f64,
    pub(super) written_bytes: f64,
    pub(super) ping_p50_ms: Option<f64>,
    pub(super) ping_p99_ms: Option<f64>,
}

/// A running server and the state of its loads.
pub(super) struct TieringSession<'a> {
    arguments: &'a TieringArgs,
    program: ServerProgram,
    /// Declared before the cgroup, which must be empty when it is dropped.
    server: BenchServer,
    cgroup: Option<MemoryCgroup>,
    is_interrupted: &'a AtomicBool,
    values: RandomValues,
    rng: Rng,
    /// The keys written so far are those below this number.
    keys: u32,
}

impl<'a> TieringSession<'a> {
    /// Starts an empty server in the cgroup.
    pub(super) fn start(
        arguments: &'a TieringArgs,
        program: ServerProgram,
        cgroup: Option<MemoryCgroup>,
        is_interrupted: &'a AtomicBool,
    ) -> Result<Self> {
        let dir = create_server_dir(Some(&arguments.parent_dir()?))?;
        let server = BenchServer::launch(&program, &[arguments.setup.server_core], dir)?;
        let (values, rng) = (RandomValues::new(arguments.value_bytes as usize), Rng::with_seed(1));
        let mut session =
            Self { arguments, program, server, cgroup, is_interrupted, values, rng, keys: 0 };
        session.limit_and_wait_for(&["PING"], |reply| *reply == Reply::Simple("PONG".into()))?;
        Ok(session)
    }

    /// Fills the server with `ratio` times the memory limit, and measures the selected rows.
    pub(super) fn measure_rows(mut self, ratio: u64) -> Result<ServerResults> {
        let results = self.try_measure_rows(ratio);
        let is_killed = self.cgroup.as_ref().is_some_and(MemoryCgroup::has_killed);
        let failure =
            if is_killed { "was killed for exceeding the memory limit" } else { "failed" };
        // Its data is not needed, so it need not flush its buffers.
        if !self.server.has_exited()? {
            self.server.stop_with(Signal::KILL, START_TIMEOUT)?;
        }
        results
            .with_context(|| format!("{} {failure}:\n{}", self.server.name, self.server.output()))
    }

    fn try_measure_rows(&mut self, ratio: u64) -> Result<ServerResults> {
        let arguments = self.arguments;
        let hot_keys = arguments.keys_in(arguments.memory_bytes() / HOT_FRACTION)?;
        let mut loads = Vec::new();
        if arguments.has_row(TieringRow::Memory) {
            self.fill(hot_keys)?;
            loads.push(self.measure_gets(TieringRow::Memory, hot_keys)?);
        }
        let is_filled = arguments.rows != [TieringRow::Memory];
        let keys = arguments.keys_in(arguments.memory_bytes() * ratio)?;
        let fill_rate = if is_filled { self.fill(keys)? } else { 0.0 };
        if arguments.has_row(TieringRow::Get) {
            loads.push(self.measure_gets(TieringRow::Get, keys)?);
        }
        if arguments.has_row(TieringRow::Zipf) {
            loads.push(self.measure_zipf_gets()?);
        }
        if arguments.has_row(TieringRow::Hot) {
            loads.push(self.measure_gets(TieringRow::Hot, hot_keys)?);
        }
        if arguments.has_row(TieringRow::Set) {
            loads.push(self.measure_sets()?);
        }
        let info = self.server.client()?.call(&["INFO"])?.text()?;
        let crashes = if arguments.has_row(TieringRow::Crash) { CRASHES } else { 0 };
        Ok(ServerResults {
            server: self.server.name.clone(),
            ratio,
            fill_rate,
            loads,
            file_bytes: disk::allocated_bytes(self.server.data_dir().path()),
            peak_resident_bytes: self.server.peak_resident_bytes()?,
            stalls: info_field(&info, "eagle_disk_stalls").map(str::parse).transpose()?,
            crash_seconds: (0..crashes).map(|_| self.measure_crash()).collect::<Result<_>>()?,
        })
    }

    /// Adds keys until there are `keys`. They come in ascending order, the best case for Kvrocks.
    /// Returns the keys per second.
    fn fill(&mut self, keys: u32) -> Result<f64> {
        let added = keys - self.keys;
        let totals = self.run_batches(|session, _| {
            let batch = session.keys..keys.min(session.keys.saturating_add(BATCH_KEYS));
            session.keys = batch.end;
            (!batch.is_empty()).then(|| session.values.write(&Vec::from_iter(batch), MSET_KEYS))
        })?;
        eprintln!("  {keys} keys after {:.1} s", totals.seconds);
        self.wait_until_idle()?;
        Ok(f64::from(added) / totals.seconds)
    }

    /// Measures uniform GETs of `count` random keys. PINGs have a run of their own, so that their
    /// CPU time does not count.
    fn measure_gets(&mut self, row: TieringRow, count: u32) -> Result<RowMeasurement> {
        let mut keys = shuffled(0..self.keys, &mut self.rng);
        keys.truncate(count as usize);
        let gets = RequestList::get(&keys, self.arguments.value_bytes as usize);
        let mut generator = self.connect()?;
        if row == TieringRow::Hot {
            generator.run(&gets, 1, StopCondition::Once)?;
        }
        let duration = self.arguments.duration();
        let mut run = |duration| {
            // With the same seed, a run would repeat the keys of the last, which are cached.
            generator.next_seed();
            generator.run(&gets, 1, StopCondition::For(duration))
        };
        run(duration / 2)?;
        let mut measurement = self.measure(row, |_| run(duration))?;
        let pinger = PingThread::start(self.server.address)?;
        let loaded = run(duration / 2);
        let latencies = pinger.stop()?;
        loaded?;
        eprintln!("  {latencies}");
        measurement.ping_p50_ms = Some(latencies.quantile_ms(0.5));
        measurement.ping_p99_ms = Some(latencies.p99_ms());
        Ok(measurement)
    }

    /// The warm-up has a number of requests instead of a duration, so that the caches of a slow and
    /// of a fast server have seen the same keys.
    fn measure_zipf_gets(&mut self) -> Result<RowMeasurement> {
        let mut keys = ZipfKeys::new(self.keys);
        let value_bytes = self.arguments.value_bytes as usize;
        let mut gets = || RequestList::get(&keys.sample(BATCH_KEYS), value_bytes);
        let warm_up = u64::from(self.arguments.keys_in(self.arguments.memory_bytes())?);
        self.run_batches(|_, done| (done.requests < warm_up).then(&mut gets))?;
        let seconds = self.arguments.seconds as f64;
        self.measure(TieringRow::Zipf, |session| {
            session.run_batches(|_, done| (done.seconds < seconds).then(&mut gets))
        })
    }

    /// The server is idle before and after, so the CPU time includes the compaction that these
    /// SETs cause, and no other.
    fn measure_sets(&mut self) -> Result<RowMeasurement> {
        let warm_up = u64::from(self.keys) * self.arguments.overwrite_percent / 100;
        self.run_batches(|session, done| {
            (done.requests * (MSET_KEYS as u64) < warm_up).then(|| session.overwrites(MSET_KEYS))
        })?;
        self.wait_until_idle()?;
        let seconds = 3.0 * self.arguments.seconds as f64;
        self.measure(TieringRow::Set, |session| {
            let totals = session.run_batches(|session, done| {
                (done.seconds < seconds).then(|| session.overwrites(1))
            })?;
            session.wait_until_idle()?;
            Ok(totals)
        })
    }

    fn overwrites(&mut self, keys_per_request: usize) -> RequestList {
        let keys: Vec<u32> = (0..BATCH_KEYS).map(|_| self.rng.u32(..self.keys)).collect();
        self.values.write(&keys, keys_per_request)
    }

    /// Kills the server after a batch of writes, and times the next start until a GET succeeds.
    fn measure_crash(&mut self) -> Result<f64> {
        self.run_batches(|session, done| {
            (done.requests == 0).then(|| session.overwrites(MSET_KEYS))
        })?;
        self.server.stop_with(Signal::KILL, START_TIMEOUT)?;
        disk::drop_from_page_cache(self.server.data_dir().path())?;
        let key = String::from_utf8(key("key", self.rng.u32(..self.keys)))?;
        let started = Instant::now();
        self.server.relaunch(&self.program, &[self.arguments.setup.server_core])?;
        self.limit_and_wait_for(&["GET", &key], |reply| matches!(reply, Reply::Bulk(Some(_))))?;
        let seconds = started.elapsed().as_secs_f64();
        eprintln!("  first GET {seconds:.2} s after a crash");
        Ok(seconds)
    }

    /// Moves a server that is starting into the cgroup, and polls it until it gives a good reply.
    fn limit_and_wait_for(&mut self, command: &[&str], is_good: fn(&Reply) -> bool) -> Result<()> {
        if let Some(cgroup) = &self.cgroup {
            cgroup.add_process(self.server.pid())?;
        }
        let started = Instant::now();
        loop {
            let reply = self.server.client().and_then(|mut client| client.call(command));
            if reply.as_ref().is_ok_and(is_good) {
                return Ok(());
            }
            self.check_interrupt()?;
            ensure!(
                !self.server.has_exited()? && started.elapsed() < START_TIMEOUT,
                "{} does not start ({reply:?}):\n{}",
                self.server.name,
                self.server.output()
            );
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    fn measure(
        &mut self,
        row: TieringRow,
        load: impl FnOnce(&mut Self) -> Result<RunTotals>,
    ) -> Result<RowMeasurement> {
        self.check_interrupt()?;
        let pid = self.server.pid();
        eprintln!("  measuring {} in process {pid}", row.name());
        let (cpu_before, disk_before) =
            (process::exact_cpu_seconds(pid)?, process::disk_bytes(pid)?);
        let totals = load(self)?;
        let (cpu, disk) = (process::exact_cpu_seconds(pid)?, process::disk_bytes(pid)?);
        let requests = totals.requests as f64;
        let measurement = RowMeasurement {
            row,
            rate: totals.rate(),
            cpu_us: (cpu - cpu_before) * 1e6 / requests,
            read_bytes: (disk.read - disk_before.read) as f64 / requests,
            written_bytes: (disk.written - disk_before.written) as f64 / requests,
            ping_p50_ms: None,
            ping_p99_ms: None,
        };
        eprintln!("  {:.0}/s, {:.1} us of CPU time each", measurement.rate, measurement.cpu_us);
        Ok(measurement)
    }

    /// Sends batches until `next`, which gets the totals so far, returns none.
    fn run_batches(
        &mut self,
        mut next: impl FnMut(&mut Self, RunTotals) -> Option<RequestList>,
    ) -> Result<RunTotals> {
        let mut generator = self.connect()?;
        let mut totals = RunTotals::default();
        while let Some(requests) = next(self, totals) {
            self.check_interrupt()?;
            let batch = generator.run(&requests, 1, StopCondition::Once)?;
            totals.requests += batch.requests;
            totals.seconds += batch.seconds;
        }
        Ok(totals)
    }

    fn wait_until_idle(&self) -> Result<()> {
        let started = Instant::now();
        while started.elapsed() < IDLE_TIMEOUT {
            self.check_interrupt()?;
            let before = process::exact_cpu_seconds(self.server.pid())?;
            std::thread::sleep(IDLE_INTERVAL);
            let used = process::exact_cpu_seconds(self.server.pid())? - before;
            if used < IDLE_CPU_SHARE * IDLE_INTERVAL.as_secs_f64() {
                return Ok(());
            }
        }
        println!("{} was still busy {IDLE_TIMEOUT:?} after its writes.\n", self.server.name);
        Ok(())
    }

    fn connect(&self) -> Result<LoadGenerator> {
        LoadGenerator::connect(self.server.address, self.arguments.connections.into())
    }

    fn check_interrupt(&self) -> Result<()> {
        ensure!(!self.is_interrupted.load(Ordering::Relaxed), "interrupted");
        Ok(())
    }
}
