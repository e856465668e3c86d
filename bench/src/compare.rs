//! `eagle-bench compare`: throughput and CPU time per request, compared with Redis and Valkey.
//!
//! All servers run from the start, but only one is under load at a time; an idle one costs a few
//! timer ticks. For each command and pipeline depth, the servers alternate over several rounds, so
//! that background noise affects all equally. The report has the median of the rounds, and its
//! ratio to each peer's.

mod plot;
mod readme;

use std::time::Duration;

use anyhow::Result;
use fastrand::Rng;
use serde_json::json;

use crate::generator::{LoadGenerator, RunTotals, StopCondition};
use crate::host::ServerHost;
use crate::measure::{FILL_PIPELINE, LoadMeasurement, measure};
use crate::process::CpuId;
use crate::redis_benchmark;
use crate::report::{BenchReport, ReportTable, median};
use crate::requests::{RequestList, WorkloadKind};
use crate::server::{BenchServer, FlagDialect, ServerProgram};
use crate::setup::SetupArgs;

/// How long a server is under load before a measurement starts.
const WARM_UP: Duration = Duration::from_millis(200);

/// Arguments of `compare`.
#[derive(clap::Args)]
pub(crate) struct CompareArgs {
    #[command(flatten)]
    setup: SetupArgs,
    #[command(flatten)]
    load: LoadArgs,
    /// The load generator
    #[arg(long, value_enum, default_value = "own")]
    generator: GeneratorKind,
    /// Measurements per server; the median is reported
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds per measurement
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Measures one EagleDB server for each of these I/O backends; ratios refer to the first
    #[arg(long, value_delimiter = ',', value_parser = ["io_uring", "epoll"])]
    io_backends: Vec<String>,
    /// A minimal server that takes a port as its only argument and knows GET and SET, measured as a
    /// baseline
    #[arg(long, value_name = "PATH")]
    floor: Option<std::path::PathBuf>,
    /// Prints the README's table instead: SET and GET relative to Valkey, which it fetches, with
    /// and without persistence
    #[arg(long, conflicts_with_all = ["workloads", "pipelines", "peers", "io_backends", "floor"])]
    readme: bool,
    /// Also draws the README's table into this SVG file
    #[arg(long, value_name = "FILE", requires = "readme")]
    plot: Option<std::path::PathBuf>,
}

/// The parameters of the load.
#[derive(clap::Args)]
pub(crate) struct LoadArgs {
    /// Commands to measure
    #[arg(long, value_delimiter = ',', default_value = "set,get,incr,mset")]
    pub(crate) workloads: Vec<WorkloadKind>,
    /// Requests in flight on each connection
    #[arg(long, value_delimiter = ',', default_value = "1,16,32,64")]
    pub(crate) pipelines: Vec<usize>,
    /// Connections
    #[arg(long, default_value_t = 50)]
    pub(crate) connections: usize,
    /// Bytes of a value
    #[arg(long, default_value_t = 64)]
    pub(crate) value_bytes: usize,
    /// Number of keys, accessed at random
    #[arg(long, default_value_t = 1_000_000)]
    pub(crate) keys: u32,
}

/// The program that sends the requests.
#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum GeneratorKind {
    /// This program
    Own,
    /// redis-benchmark
    RedisBenchmark,
}

/// A server under test, with its load generator.
struct ServerUnderTest {
    server: BenchServer,
    dialect: FlagDialect,
    generator: LoadGenerator,
}

/// Runs the comparison.
pub(crate) fn run(arguments: &CompareArgs) -> Result<()> {
    if arguments.readme {
        return readme::run(arguments);
    }
    let mut report =
        BenchReport::new("Throughput and CPU a request", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let programs = programs(arguments)?;
    describe_setup(&report, arguments, &programs);
    let cores = [arguments.setup.server_core];
    let mut subjects = programs
        .iter()
        .map(|program| start(program, &cores, arguments))
        .collect::<Result<Vec<_>>>()?;

    let mut table = ReportTable::new(&[
        "command",
        "pipeline",
        "server",
        "K req/s",
        "lowest to highest",
        "ratio",
        "CPU us/req",
        "CPU ratio",
        "load's core",
    ]);
    let mut raw = Vec::new();
    for workload in arguments.load.workloads.iter().copied() {
        let requests = prepare(&mut subjects, workload, arguments)?;
        for pipeline in arguments.load.pipelines.iter().copied() {
            eprintln!("{} at pipeline {pipeline}", workload.name());
            let rounds = measure_rounds(&mut subjects, workload, &requests, pipeline, arguments)?;
            add_rows(&mut table, &subjects, workload, pipeline, &rounds);
            for (subject, rounds) in
                subjects.iter().zip(rounds).filter(|(_, rounds)| !rounds.is_empty())
            {
                raw.push(json!({"command": workload.name(), "pipeline": pipeline,
                    "server": subject.server.name, "rounds": rounds}));
            }
        }
    }
    report.table("medians", &table);
    report.add_json("measurements", raw.into());
    report.finish()
}

fn programs(arguments: &CompareArgs) -> Result<Vec<ServerProgram>> {
    let mut programs = arguments.setup.programs()?;
    if !arguments.io_backends.is_empty() {
        let eagledb = programs.remove(0);
        let with_backend = |backend: &String| {
            let mut program = eagledb.clone();
            program.name += &format!(", {backend}");
            program.arguments.extend(["--io-backend".to_owned(), backend.clone()]);
            program
        };
        programs.splice(..0, arguments.io_backends.iter().map(with_backend));
    }
    programs.extend(arguments.floor.clone().map(|path| ServerProgram {
        name: "floor".into(),
        note: path.display().to_string(),
        path,
        dialect: FlagDialect::Floor,
        preload: None,
        environment: Vec::new(),
        arguments: Vec::new(),
        host: ServerHost::SAME,
    }));
    Ok(programs)
}

fn start(
    program: &ServerProgram,
    cores: &[CpuId],
    arguments: &CompareArgs,
) -> Result<ServerUnderTest> {
    let server = BenchServer::start(program, cores)?;
    let generator = LoadGenerator::connect(server.address, arguments.load.connections)?;
    Ok(ServerUnderTest { server, dialect: program.dialect, generator })
}

fn describe_setup(report: &BenchReport, arguments: &CompareArgs, programs: &[ServerProgram]) {
    let load = &arguments.load;
    report.print_paragraph(&format!(
        "{} {} connections, {} keys, values of {} B, median of {} rounds of {} s, servers taking \
         turns; load by {}. Ratios are EagleDB's figure to this server's.",
        arguments.setup.describe(programs),
        load.connections,
        load.keys,
        load.value_bytes,
        arguments.rounds,
        arguments.seconds,
        match arguments.generator {
            GeneratorKind::Own => "eagle-bench",
            GeneratorKind::RedisBenchmark => "redis-benchmark",
        },
    ));
}

/// Fills every server with only the keys of the workload, and returns the requests to send.
fn prepare(
    subjects: &mut [ServerUnderTest],
    workload: WorkloadKind,
    arguments: &CompareArgs,
) -> Result<RequestList> {
    let load = &arguments.load;
    let mut rng = Rng::with_seed(1);
    let writer = workload.writer();
    let fill = writer.requests(load.keys, load.value_bytes, &mut rng);
    for subject in subjects.iter_mut().filter(|subject| supports(subject, workload)) {
        if subject.dialect != FlagDialect::Floor {
            subject.server.client()?.expect_ok(&["FLUSHALL"])?;
        }
        match arguments.generator {
            GeneratorKind::Own => {
                subject.generator.run(&fill, FILL_PIPELINE, StopCondition::Once)?
            }
            GeneratorKind::RedisBenchmark => redis_benchmark::run_requests(
                subject.server.address,
                writer,
                FILL_PIPELINE,
                load,
                u64::from(load.keys),
            )?,
        };
    }
    Ok(workload.requests(load.keys, load.value_bytes, &mut rng))
}

/// The baseline server only knows two commands.
fn supports(subject: &ServerUnderTest, workload: WorkloadKind) -> bool {
    subject.dialect != FlagDialect::Floor
        || matches!(workload, WorkloadKind::Set | WorkloadKind::Get)
}

/// The measurements of each server, in the order of the servers.
fn measure_rounds(
    subjects: &mut [ServerUnderTest],
    workload: WorkloadKind,
    requests: &RequestList,
    pipeline: usize,
    arguments: &CompareArgs,
) -> Result<Vec<Vec<LoadMeasurement>>> {
    let mut rounds = vec![Vec::new(); subjects.len()];
    for _ in 0..arguments.rounds {
        for (subject, measures) in subjects.iter_mut().zip(&mut rounds) {
            if supports(subject, workload) {
                measures.push(measure_once(subject, workload, requests, pipeline, arguments)?);
            }
        }
    }
    Ok(rounds)
}

fn measure_once(
    subject: &mut ServerUnderTest,
    workload: WorkloadKind,
    requests: &RequestList,
    pipeline: usize,
    arguments: &CompareArgs,
) -> Result<LoadMeasurement> {
    let address = subject.server.address;
    let duration = Duration::from_secs_f64(arguments.seconds);
    let mut load = |duration: Duration| -> Result<RunTotals> {
        match arguments.generator {
            GeneratorKind::Own => {
                subject.generator.run(requests, pipeline, StopCondition::For(duration))
            }
            GeneratorKind::RedisBenchmark => {
                redis_benchmark::run(address, workload, pipeline, &arguments.load, duration)
            }
        }
    };
    load(WARM_UP)?;
    measure(&subject.server, || load(duration))
}

fn add_rows(
    table: &mut ReportTable,
    subjects: &[ServerUnderTest],
    workload: WorkloadKind,
    pipeline: usize,
    rounds: &[Vec<LoadMeasurement>],
) {
    let rate = |measures: &[LoadMeasurement]| median(measures.iter().map(|measure| measure.rate));
    let cpu = |measures: &[LoadMeasurement]| median(measures.iter().map(|measure| measure.cpu_us));
    let (our_rate, our_cpu) = (rate(&rounds[0]), cpu(&rounds[0]));
    for (number, (subject, measures)) in subjects.iter().zip(rounds).enumerate() {
        if measures.is_empty() {
            continue;
        }
        let ratio = |eagle: f64, peer: f64| {
            if number == 0 { String::new() } else { format!("{:.2}", eagle / peer) }
        };
        let rates = measures.iter().map(|measure| measure.rate / 1e3);
        let (lowest, highest) = (rates.clone().fold(f64::MAX, f64::min), rates.fold(0.0, f64::max));
        table.row(vec![
            workload.name().into(),
            pipeline.to_string(),
            subject.server.name.clone(),
            format!("{:.1}", rate(measures) / 1e3),
            format!("{lowest:.0} to {highest:.0}"),
            ratio(our_rate, rate(measures)),
            format!("{:.3}", cpu(measures)),
            ratio(our_cpu, cpu(measures)),
            format!("{:.0} %", 100.0 * median(measures.iter().map(|measure| measure.load_share))),
        ]);
    }
}
