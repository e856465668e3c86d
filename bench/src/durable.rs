//! `eagle-bench durable`: the cost of persistence in each sync mode, compared with the peers'
//! append-only files.
//!
//! All servers have their directories on the same file system and run from the start; they are
//! measured in turn, round after round. The peers do not rewrite their logs meanwhile (EagleDB
//! compacts its own as usual). *Floor* is a bare loop of pwrite and fdatasync, one record of the
//! same size at a time, into a prewritten file like a pool: the lower bound for one connection that
//! waits for each reply.

mod floor;
pub(crate) mod pmem;

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, Error, Result};
use fastrand::Rng;
use hdrhistogram::Histogram;
use serde_json::json;

use crate::generator::{LoadGenerator, StopCondition};
use crate::measure::{FILL_PIPELINE, LoadMeasurement, measure};
use crate::report::{BenchReport, ReportTable, median};
use crate::requests::{RequestList, WorkloadKind, shuffled};
use crate::server::{BenchServer, FlagDialect, ServerProgram, create_server_dir};
use crate::setup::{SetupArgs, target_dir};

/// How long a server is loaded before a measurement begins.
const WARM_UP: Duration = Duration::from_millis(300);
/// The number of key permutations that are concatenated, so that seven of eight keys have other
/// neighbours than when they were last set.
const PERMUTATIONS: usize = 8;

/// Arguments of `durable`.
#[derive(clap::Args)]
pub(crate) struct DurableArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Where the servers' directories are created [default: cargo's target directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Measurements per server; the median is reported
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds of each measurement
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Keys, used at random
    #[arg(long, default_value_t = 1_000_000)]
    keys: u32,
    /// Bytes of a value
    #[arg(long, default_value_t = 64)]
    value_bytes: usize,
    /// Connections and pipelines of the loads
    #[arg(
        long,
        value_name = "CxP",
        value_delimiter = ',',
        default_values = ["1x1", "50x1", "50x32"]
    )]
    loads: Vec<LoadShape>,
    /// Modes to measure, of EagleDB and of the peers
    #[arg(long, value_delimiter = ',', default_values = ["none", "everysec", "always"])]
    modes: Vec<DurabilityMode>,
    /// Another EagleDB build to measure in each of these modes; can be repeated
    #[arg(long, value_name = "PATH")]
    baseline: Vec<PathBuf>,
}

impl DurableArgs {
    fn parent(&self) -> Result<PathBuf> {
        self.dir.clone().map_or_else(target_dir, Ok)
    }

    fn duration(&self) -> Duration {
        Duration::from_secs_f64(self.seconds)
    }
}

/// When writes are synced.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum DurabilityMode {
    /// No persistence.
    None,
    /// Within a second.
    #[value(name = "everysec")]
    EverySec,
    /// Before the reply.
    Always,
}

impl DurabilityMode {
    const fn name(self) -> &'static str {
        match self {
            Self::None => "none",
            Self::EverySec => "everysec",
            Self::Always => "always",
        }
    }

    /// The program in this mode.
    fn configure(self, program: &ServerProgram) -> ServerProgram {
        let arguments: &[&str] = match (program.dialect, self) {
            (_, Self::None) => &[],
            (FlagDialect::Eagle { .. }, _) => &["--pool", "file", "--sync", self.name()],
            (..) => &[
                "--appendonly",
                "yes",
                "--auto-aof-rewrite-percentage",
                "0",
                "--appendfsync",
                self.name(),
            ],
        };
        let mut program = program.clone();
        program.name = format!("{} {}", program.name, self.name());
        program.arguments.extend(arguments.iter().map(ToString::to_string));
        program
    }
}

/// A server in a mode.
struct DurableServer {
    server: BenchServer,
    mode: DurabilityMode,
}

impl DurableServer {
    fn start(
        arguments: &DurableArgs,
        program: &ServerProgram,
        mode: DurabilityMode,
        parent: &Path,
    ) -> Result<Self> {
        let cores = [arguments.setup.server_core];
        let server = BenchServer::start_in(
            &mode.configure(program),
            &cores,
            create_server_dir(Some(parent))?,
        )?;
        Ok(Self { server, mode })
    }
}

/// A number of connections, and the requests in flight on each.
#[derive(Clone, Copy, Debug)]
struct LoadShape {
    connections: usize,
    pipeline: usize,
}

impl FromStr for LoadShape {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (connections, pipeline) =
            text.split_once('x').with_context(|| format!("'{text}' is not as 50x32"))?;
        Ok(Self { connections: connections.parse()?, pipeline: pipeline.parse()? })
    }
}

/// A measurement with the latencies of its batches, in microseconds.
#[derive(Clone, Copy, serde::Serialize)]
struct DurableRound {
    #[serde(flatten)]
    measure: LoadMeasurement,
    p50_us: f64,
    p99_us: f64,
    p999_us: f64,
}

impl DurableRound {
    fn new(measure: LoadMeasurement, delays: &Histogram<u64>) -> Self {
        let us = |quantile| delays.value_at_quantile(quantile) as f64 / 1e3;
        Self { measure, p50_us: us(0.5), p99_us: us(0.99), p999_us: us(0.999) }
    }
}

/// Runs the comparison.
pub(crate) fn run(arguments: &DurableArgs) -> Result<()> {
    arguments.setup.pin_generator()?;
    let mut report = BenchReport::new("What durability costs", arguments.setup.json.as_deref());
    let (mut programs, parent) = (arguments.setup.programs()?, arguments.parent()?);
    for path in arguments.baseline.iter().rev() {
        let name = path.file_name().unwrap_or_default().to_string_lossy().into_owned();
        programs.insert(1, ServerProgram { name, path: path.clone(), ..programs[0].clone() });
    }
    report.print_paragraph(&format!(
        "{} SET of {} keys, values of {} B, folders in {}; median of {} rounds of {} s, servers \
         taking turns. Delays are of a batch. Ratio is EagleDB's throughput in the same mode to \
         this server's.",
        arguments.setup.describe(&programs),
        arguments.keys,
        arguments.value_bytes,
        parent.display(),
        arguments.rounds,
        arguments.seconds,
    ));
    let mut subjects = Vec::new();
    for program in &programs {
        let is_eagle = matches!(program.dialect, FlagDialect::Eagle { .. });
        for mode in arguments.modes.iter().filter(|mode| is_eagle || **mode != DurabilityMode::None)
        {
            subjects.push(DurableServer::start(arguments, program, *mode, &parent)?);
        }
    }
    throughput(arguments, &mut report, &subjects, &parent)?;
    report.finish()
}

fn throughput(
    arguments: &DurableArgs,
    report: &mut BenchReport,
    subjects: &[DurableServer],
    parent: &Path,
) -> Result<()> {
    let mut rng = Rng::with_seed(1);
    let fill = WorkloadKind::Set.requests(arguments.keys, arguments.value_bytes, &mut rng);
    for subject in subjects {
        eprintln!("filling {}", subject.server.name);
        LoadGenerator::connect(subject.server.address, 50)?.run(
            &fill,
            FILL_PIPELINE,
            StopCondition::Once,
        )?;
    }
    // Not in fill order: keys that were set together are stored together, so requesting them in
    // that order again would give unrealistic locality.
    let keys: Vec<u32> =
        (0..PERMUTATIONS).flat_map(|_| shuffled(0..arguments.keys, &mut rng)).collect();
    let requests = RequestList::set(&keys, |_| arguments.value_bytes, None);
    let headers = [
        "load",
        "server",
        "K req/s",
        "lowest to highest",
        "ratio",
        "CPU us/req",
        "p50 us",
        "p99 us",
        "p99.9 us",
    ];
    let mut table = ReportTable::new(&headers);
    let mut raw = Vec::new();
    for case in arguments.loads.iter().copied() {
        eprintln!("{case:?}");
        let mut rounds = vec![Vec::new(); subjects.len()];
        let mut floors = Vec::new();
        for _ in 0..arguments.rounds {
            for (subject, rounds) in subjects.iter().zip(&mut rounds) {
                rounds.push(measure_once(arguments, subject, case, &requests)?);
            }
            if case.connections == 1 {
                floors.push(floor::measure(arguments, parent)?);
            }
        }
        add_rows(&mut table, case, subjects, &rounds, &floors);
        for (subject, rounds) in subjects.iter().zip(&rounds) {
            raw.push(json!({"case": format!("{case:?}"), "server": subject.server.name,
                "rounds": rounds}));
        }
        raw.push(json!({"case": format!("{case:?}"), "server": "floor", "rounds": floors}));
    }
    report.table("medians", &table);
    report.add_json("measurements", raw.into());
    Ok(())
}

fn measure_once(
    arguments: &DurableArgs,
    subject: &DurableServer,
    case: LoadShape,
    requests: &RequestList,
) -> Result<DurableRound> {
    let mut generator = LoadGenerator::connect(subject.server.address, case.connections)?;
    generator.run(requests, case.pipeline, StopCondition::For(WARM_UP))?;
    generator.take_latencies();
    let load = || generator.run(requests, case.pipeline, StopCondition::For(arguments.duration()));
    let measure = measure(&subject.server, load)?;
    Ok(DurableRound::new(measure, &generator.take_latencies()))
}

fn add_rows(
    table: &mut ReportTable,
    case: LoadShape,
    subjects: &[DurableServer],
    rounds: &[Vec<DurableRound>],
    floors: &[floor::FloorResult],
) {
    let load = format!("{} x {}", case.connections, case.pipeline);
    let rate =
        |rounds: &[DurableRound]| median(rounds.iter().map(|round| round.measure.rate)) / 1e3;
    for (number, (subject, measured)) in subjects.iter().zip(rounds).enumerate() {
        // The EagleDB servers come first.
        let eagle = subjects
            .iter()
            .position(|eagle| eagle.mode == subject.mode)
            .expect("it is in every mode");
        let ratio = if eagle == number {
            String::new()
        } else {
            format!("{:.2}", rate(&rounds[eagle]) / rate(measured))
        };
        let rates = measured.iter().map(|round| round.measure.rate / 1e3);
        let (lowest, highest) = (rates.clone().fold(f64::MAX, f64::min), rates.fold(0.0, f64::max));
        let us = |metric: fn(&DurableRound) -> f64| {
            format!("{:.0}", median(measured.iter().map(metric)))
        };
        table.row(vec![
            load.clone(),
            subject.server.name.clone(),
            format!("{:.1}", rate(measured)),
            format!("{lowest:.1} to {highest:.1}"),
            ratio,
            format!("{:.2}", median(measured.iter().map(|round| round.measure.cpu_us))),
            us(|round| round.p50_us),
            us(|round| round.p99_us),
            us(|round| round.p999_us),
        ]);
    }
    if !floors.is_empty() {
        let us = |metric: fn(&floor::FloorResult) -> f64| {
            format!("{:.0}", median(floors.iter().map(metric)))
        };
        let rate = format!("{:.1}", median(floors.iter().map(|floor| floor.rate)) / 1e3);
        let none = String::new;
        let (p50, p99, p999) =
            (us(|floor| floor.p50_us), us(|floor| floor.p99_us), us(|floor| floor.p999_us));
        table.row(vec![load, "floor".into(), rate, none(), none(), none(), p50, p99, p999]);
    }
}
