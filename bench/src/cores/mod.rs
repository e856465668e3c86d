//! `eagle-bench cores`: throughput and busy CPUs by the number of CPUs, with a shard for each.
//!
//! A load runs on real CPUs if the host has enough for its servers and clients, and in virtual time
//! otherwise. Each measurement starts new servers. On real CPUs, a standalone server alternates
//! with a peer that has an I/O thread for each CPU.
//!
//! ```text
//!  loads ─▶ servers, clients ─┬─▶ real_time ────┬─▶ measurement ─▶ results ─▶ page
//!                             └─▶ virtual_time ─┘
//!                                      │
//!                                 shared_clock ◀─▶ preload.c, in each server
//! ```

mod clients;
mod loads;
mod measurement;
mod page;
mod real_time;
mod results;
mod servers;
mod shared_clock;
mod virtual_time;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, iter};

use anyhow::{Context, Result, ensure};
use clap::builder::RangedU64ValueParser;
use rustix::thread::{CpuSet, sched_getaffinity};

use crate::peers::PeerServer;
use crate::process::{CpuId, pin_this_thread, raise_open_files_limit};
use crate::report::BenchReport;
use crate::server::ServerProgram;
use crate::setup::SetupArgs;
use clients::ClientSet;
use loads::{LOADS, LoadSpec, ServerTopology};
use measurement::{LoadSample, catch_interrupts, check_interrupt, measure};
use page::ResultsPage;
use real_time::RealDriver;
use results::{ResultCell, ResultSet, column_name};
use servers::ServerSet;
use shared_clock::ClockFile;
use virtual_time::{PreloadLibrary, VirtualDriver};

/// One shard gets at least this many rounds, because an outlier would distort its whole row.
const BASELINE_ROUNDS_MIN: u32 = 3;
/// The warm-up and the measurement of one shard, which has no scheduling policy to wait for.
const BASELINE_MS: [u64; 2] = [40, 100];
/// How much longer a load runs on real CPUs, where time costs less.
const REAL_TIME_FACTOR: u32 = 10;
/// Above this many CPUs, an unpipelined load is measured for [`LARGE_HOST_MS_MAX`] at most. The
/// cost of a simulation grows with the CPUs, and that time still covers many round trips.
const LARGE_HOST_CPUS: usize = 16;
const LARGE_HOST_MS_MAX: u64 = 60;
/// Valkey takes seconds of load to activate its I/O threads.
const IO_THREADS_WARM_UP: Duration = Duration::from_secs(5);
/// Redis accepts no more.
const IO_THREADS_MAX: usize = 128;

/// Arguments of `cores`.
#[derive(clap::Args)]
pub(crate) struct CoresArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Numbers of CPUs to compare with one shard [default: 4,16,64, and 96 for undeclared keys]
    #[arg(long, value_delimiter = ',')]
    #[arg(value_parser = RangedU64ValueParser::<usize>::new().range(1..=256))]
    cpus: Vec<usize>,
    /// Only the rows whose names contain one of these
    #[arg(long, num_args = 1..)]
    rows: Vec<String>,
    /// Whether to measure or to simulate
    #[arg(long, default_value = "auto")]
    clock: ClockChoice,
    /// The host's CPUs to use, instead of --server-core and --generator-core. Servers take the
    /// first ones, and clients the rest. Virtual time uses the last [default: all]
    #[arg(long, value_delimiter = ',')]
    cpu_list: Vec<CpuId>,
    /// Measurements of each cell; the median is reported
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Multiplies the duration of each warm-up and measurement
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    time_factor: u32,
    /// Writes the tables into this page, such as bench/results/cores.md, and the plot beside it.
    /// With --rows or --cpus, the page keeps its other results
    #[arg(long, value_name = "FILE")]
    page: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum ClockChoice {
    /// Real CPUs where the host has enough, and virtual time otherwise
    Auto,
    /// Real CPUs only
    Real,
    /// Virtual time only
    Virtual,
}

/// A cell that is to be measured.
#[derive(Clone, Copy)]
struct PlannedCell {
    load: &'static LoadSpec,
    cpus: usize,
    is_simulated: bool,
}

/// Measures the selected cells. If one fails, the others still run.
pub(crate) fn run(arguments: &CoresArgs) -> Result<()> {
    let (host, host_cpus) = (describe_host()?, usable_cpus(&arguments.cpu_list)?);
    let cells = plan(arguments, host_cpus.len())?;
    let is_partial = !arguments.rows.is_empty() || !arguments.cpus.is_empty();
    let page = arguments.page.as_deref().map(|path| ResultsPage::open(path, is_partial));
    let mut page = page.transpose()?;
    raise_open_files_limit()?;
    catch_interrupts()?;
    let program = arguments.setup.eagledb(1)?;
    let simulates = cells.iter().any(|cell| cell.is_simulated);
    let library = simulates.then(|| PreloadLibrary::build(program, host_cpus[0])).transpose();
    let library = library.context("cannot simulate more CPUs on this host")?;
    let peers = if cells.iter().any(|cell| cell.has_peers()) {
        arguments.setup.programs_with_default_peers(&[PeerServer::Valkey])?.split_off(1)
    } else {
        Vec::new()
    };

    let mut report = BenchReport::new("Many cores", arguments.setup.json.as_deref());
    let (mut results, mut failures) = (ResultSet::default(), 0);
    for cell @ PlannedCell { load, cpus, is_simulated } in cells {
        eprint!("{}; {}: ", load.name, column_name(cpus));
        let library = library.as_ref().filter(|_| is_simulated);
        let (sample, peers) = match cell.measure_rounds(arguments, &peers, &host_cpus, library) {
            Ok(samples) => samples,
            Err(error) => {
                eprintln!("{error:#}");
                check_interrupt()?;
                failures += 1;
                continue;
            }
        };
        let (load, host) = (load.name.to_owned(), host.clone());
        let result = ResultCell { load, cpus, is_simulated, sample, peers, host };
        eprintln!("{} per second", result.format(sample.rate));
        if let Some(page) = &mut page {
            page.insert(result.clone())?;
        }
        results.insert(result);
    }
    report.print_paragraph(results.markdown().trim_end());
    report.add_json("cells", serde_json::to_value(&results.cells)?);
    report.finish()?;
    ensure!(failures == 0, "{failures} of the measurements failed");
    Ok(())
}

/// Chooses the clock of each selected cell, and adds one shard for each clock that a load uses.
fn plan(arguments: &CoresArgs, host_cpus: usize) -> Result<Vec<PlannedCell>> {
    let (rows, mut cells) = (&arguments.rows, Vec::new());
    let names: Vec<&str> = LOADS.iter().map(|load| load.name).collect();
    for part in rows {
        let is_known = names.iter().any(|name| name.contains(part));
        ensure!(is_known, "no row contains {part:?}. The rows are:\n{}", names.join("\n"));
    }
    for load in LOADS {
        if !rows.is_empty() && !rows.iter().any(|part| load.name.contains(part)) {
            continue;
        }
        let mut columns = BTreeSet::new();
        for &cpus in if arguments.cpus.is_empty() { load.default_cpus } else { &arguments.cpus } {
            // Without pipelining, a request costs a client about as much as a server.
            let needed = (load.topology.servers() + 1) * cpus;
            ensure!(
                needed <= host_cpus || arguments.clock != ClockChoice::Real,
                "{}; {}: the servers and clients need {needed} real CPUs, and have {host_cpus}",
                load.name,
                column_name(cpus)
            );
            let is_simulated = needed > host_cpus || arguments.clock == ClockChoice::Virtual;
            columns.extend([(1, is_simulated), (cpus, is_simulated)]);
        }
        let cell = |(cpus, is_simulated)| PlannedCell { load, cpus, is_simulated };
        cells.extend(columns.into_iter().map(cell));
    }
    Ok(cells)
}

impl PlannedCell {
    /// Whether the peers run this cell too.
    fn has_peers(self) -> bool {
        !self.is_simulated && self.load.topology == ServerTopology::Standalone
    }

    /// Returns the median round of EagleDB, and that of each peer by its name.
    fn measure_rounds(
        self,
        arguments: &CoresArgs,
        peers: &[ServerProgram],
        host_cpus: &[CpuId],
        library: Option<&PreloadLibrary>,
    ) -> Result<(LoadSample, BTreeMap<String, LoadSample>)> {
        let mut programs = arguments.setup.eagledb_with_pools(&[self.cpus])?;
        if self.has_peers() {
            programs.extend(peers.iter().map(|peer| with_io_threads(peer, self.cpus)));
        }
        let mut samples = vec![Vec::new(); programs.len()];
        for _ in 0..arguments.rounds.max(if self.cpus == 1 { BASELINE_ROUNDS_MIN } else { 1 }) {
            for (program, samples) in programs.iter().zip(&mut samples) {
                let sample = self.measure_once(arguments, program.clone(), host_cpus, library);
                samples.push(sample.with_context(|| program.name.clone())?);
            }
        }
        let mut medians = samples.into_iter().map(|samples| self.median_round(samples));
        let eagledb = medians.next().expect("EagleDB is the first");
        Ok((eagledb, peers.iter().map(|peer| peer.name.clone()).zip(medians).collect()))
    }

    /// The round with the median rate, or with the median CPU time if the rate is fixed.
    fn median_round(self, mut samples: Vec<LoadSample>) -> LoadSample {
        let key = |it: &LoadSample| if self.load.rate.is_some() { it.busy_cpus } else { it.rate };
        samples.sort_by(|a, b| key(a).total_cmp(&key(b)));
        samples[samples.len() / 2]
    }

    /// Measures in virtual time with a library, and on real CPUs without one.
    fn measure_once(
        self,
        arguments: &CoresArgs,
        mut program: ServerProgram,
        host_cpus: &[CpuId],
        library: Option<&PreloadLibrary>,
    ) -> Result<LoadSample> {
        let Self { load, cpus, .. } = self;
        let times = self.durations().map(|time| time * arguments.time_factor);
        if let Some(library) = library {
            let (clock, cpu) = (ClockFile::create()?, host_cpus[host_cpus.len() - 1]);
            library.attach(&mut program, &clock, cpus);
            let servers = ServerSet::start(&program, load.topology, iter::repeat(&[cpu][..]))?;
            let clients = ClientSet::connect(servers.primary(), load, cpus, 1)?.remove(0);
            let mut driver = VirtualDriver::start(&clock, clients, cpu)?;
            return measure(&mut driver, &servers, load, cpus, times);
        }
        let (server_cpus, client_cpus) = host_cpus.split_at(load.topology.servers() * cpus);
        pin_this_thread(client_cpus)?;
        let servers = ServerSet::start(&program, load.topology, server_cpus.chunks(cpus))?;
        // More threads would mostly sleep, and the server would pay for waking them.
        let threads = client_cpus.len().min(2 * cpus);
        let clients = ClientSet::connect(servers.primary(), load, cpus, threads)?;
        measure(&mut RealDriver::start(clients, client_cpus), &servers, load, cpus, times)
    }

    /// The warm-up and the measurement.
    fn durations(self) -> [Duration; 2] {
        let LoadSpec { warm_up_ms, measured_ms, pipeline, .. } = *self.load;
        let times = if self.cpus == 1 {
            BASELINE_MS
        } else if self.cpus > LARGE_HOST_CPUS && pipeline == 1 {
            [warm_up_ms, measured_ms.min(LARGE_HOST_MS_MAX)]
        } else {
            [warm_up_ms, measured_ms]
        };
        let factor = if self.is_simulated { 1 } else { REAL_TIME_FACTOR };
        let [warm_up, measured] = times.map(|ms| Duration::from_millis(ms) * factor);
        let has_io_threads = self.has_peers() && self.cpus > 1;
        [if has_io_threads { warm_up.max(IO_THREADS_WARM_UP) } else { warm_up }, measured]
    }
}

/// A peer with an I/O thread for each CPU. Its main thread counts as one of them.
fn with_io_threads(peer: &ServerProgram, cpus: usize) -> ServerProgram {
    let mut peer = peer.clone();
    // Without the second option, the threads of Redis 7 only write.
    let options = format!("--io-threads {} --io-threads-do-reads yes", cpus.min(IO_THREADS_MAX));
    peer.arguments.extend(options.split(' ').map(String::from));
    peer
}

/// The listed CPUs, or else all on which this process may run.
fn usable_cpus(listed: &[CpuId]) -> Result<Vec<CpuId>> {
    let mask = sched_getaffinity(None)?;
    let allowed: Vec<CpuId> = (0..CpuSet::MAX_CPU).filter(|cpu| mask.is_set(*cpu)).collect();
    for (index, cpu) in listed.iter().enumerate() {
        ensure!(allowed.contains(cpu), "--cpu-list: CPU {cpu} is not available");
        ensure!(!listed[..index].contains(cpu), "--cpu-list: CPU {cpu} is listed twice");
    }
    Ok(if listed.is_empty() { allowed } else { listed.to_vec() })
}

fn describe_host() -> Result<String> {
    let (info, uname) = (fs::read_to_string("/proc/cpuinfo")?, rustix::system::uname());
    let model = info.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
    let model = model.map_or(uname.machine().to_string_lossy(), |(_, name)| name.into());
    let release = uname.release().to_string_lossy();
    let version = release.split('-').next().unwrap_or_default();
    Ok(format!("{} CPUs of {model}, Linux {version}", sched_getaffinity(None)?.count()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::{Args, Command, FromArgMatches};

    #[test]
    fn only_the_cells_that_do_not_fit_the_host_are_simulated() {
        // Of 32 CPUs, the clients need as many as one server. Each clock has its own baseline.
        let cells = |line: &str| {
            let matches =
                CoresArgs::augment_args(Command::new("")).get_matches_from(line.split(' '));
            let cells = plan(&CoresArgs::from_arg_matches(&matches).unwrap(), 32).ok()?;
            Some(cells.iter().map(|cell| (cell.cpus, cell.is_simulated)).collect::<Vec<_>>())
        };
        let both = [(1, false), (1, true), (4, false), (16, false), (64, true)];
        assert_eq!(cells("cores --rows MGET").unwrap(), both);
        assert_eq!(cells("cores --rows replica --cpus 16").unwrap(), [(1, true), (16, true)]);
        assert_eq!(cells("cores --rows MGET --clock real"), None);
        assert_eq!(cells("cores --rows unknown"), None);
    }
}
