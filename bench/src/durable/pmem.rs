//! `eagle-bench pmem`: pools on persistent memory, compared with file pools and with Valkey, which
//! both sync before each reply.
//!
//! One server at a time is filled, restarted in both ways, and then overwritten at random. If its
//! directory has no DAX, EagleDB emulates persistent memory, and the rows say so. The counts of
//! lines, fences and blocks are the server's own, and include compaction.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::Result;
use fastrand::Rng;
use rustix::process::Signal;

use super::{DurabilityMode, LoadShape, WARM_UP};
use crate::client::info_field;
use crate::generator::{LoadGenerator, StopCondition};
use crate::measure::{FILL_PIPELINE, measure, write_keys};
use crate::peers::PeerServer;
use crate::process::anonymous_bytes;
use crate::report::{BenchReport, ReportTable};
use crate::requests::{RequestList, shuffled};
use crate::restart::poll_startup;
use crate::server::{BenchServer, ServerProgram, create_server_dir};
use crate::setup::{SetupArgs, target_dir};

const STOP_TIMEOUT: Duration = Duration::from_secs(300);
/// The fields of `INFO` after `eagle_pmem_`.
const COUNTERS: [&str; 4] = ["flushed_lines", "streamed_lines", "fences", "written_blocks"];

/// Arguments of `pmem`.
#[derive(clap::Args)]
pub(crate) struct PmemArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// A directory on persistent memory. Without DAX there, it is emulated
    #[arg(long, value_name = "DIR", default_value = "/dev/shm")]
    pmem_dir: PathBuf,
    /// The directory for the other servers [default: cargo's target directory]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Seconds of each measurement
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// Megabytes of values, which determine the number of keys
    #[arg(long, default_value_t = 128)]
    megabytes: usize,
    /// Bytes of a value
    #[arg(long, value_delimiter = ',', default_values = ["64", "4000"])]
    value_bytes: Vec<usize>,
    /// Connections and pipelines of the loads
    #[arg(long, value_name = "CxP", value_delimiter = ',', default_value = "1x1,50x1,50x32")]
    loads: Vec<LoadShape>,
}

/// Runs the comparison.
pub(crate) fn run(arguments: &PmemArgs) -> Result<()> {
    arguments.setup.pin_generator()?;
    let mut report = BenchReport::new("Persistent memory", arguments.setup.json.as_deref());
    let programs = arguments.setup.programs_with_default_peers(&[PeerServer::Valkey])?;
    let dir = arguments.dir.clone().map_or_else(target_dir, Ok)?;
    report.print_paragraph(&format!(
        "{} SET of random keys for {} s; persistent memory in {}, files in {}. Lines, fences and \
         blocks are per SET.",
        arguments.setup.describe(&programs),
        arguments.seconds,
        arguments.pmem_dir.display(),
        dir.display(),
    ));
    let mut subjects = vec![(on_pmem(arguments, &programs[0])?, &arguments.pmem_dir)];
    subjects.extend(programs.iter().map(|it| (DurabilityMode::Always.configure(it), &dir)));
    let mut starts = ReportTable::new(&[
        "value B",
        "server",
        "keys",
        "DRAM B/key",
        "start after kill -9 ms",
        "after SIGTERM ms",
    ]);
    let mut writes = ReportTable::new(&[
        "value B",
        "server",
        "load",
        "K req/s",
        "CPU us/req",
        "flushed lines",
        "streamed lines",
        "fences",
        "256 B blocks",
    ]);
    for &value_bytes in &arguments.value_bytes {
        let count = u32::try_from(arguments.megabytes * 1_000_000 / value_bytes.max(1))?.max(100);
        let keys = Vec::from_iter(0..count);
        let requests =
            RequestList::set(&shuffled(0..count, &mut Rng::with_seed(1)), |_| value_bytes, None);
        for (program, parent) in &subjects {
            eprintln!("measuring {} with values of {value_bytes} B", program.name);
            let row = |cells| [vec![value_bytes.to_string(), program.name.clone()], cells].concat();
            let mut server = start(arguments, program, parent)?;
            let empty = anonymous_bytes(server.pid())?;
            let mut generator = LoadGenerator::connect(server.address, 4)?;
            write_keys(&mut generator, &keys, |_| value_bytes, None, FILL_PIPELINE)?;
            let dram = anonymous_bytes(server.pid())?.saturating_sub(empty);
            let mut cells = vec![count.to_string(), (dram / u64::from(count)).to_string()];
            for signal in [Signal::KILL, Signal::TERM] {
                server.stop_with(signal, STOP_TIMEOUT)?;
                let started = Instant::now();
                server.relaunch(program, &[arguments.setup.server_core])?;
                let times = poll_startup(&mut server, started, 0.0, count)?;
                cells.push(format!("{:.0}", times.loaded * 1e3));
            }
            starts.row(row(cells));
            for load in &arguments.loads {
                writes.row(row(measure_writes(&server, &requests, *load, arguments.seconds)?));
            }
        }
    }
    report.table("writes", &writes);
    report.table("memory and starts", &starts);
    report.finish()
}

fn start(arguments: &PmemArgs, program: &ServerProgram, parent: &Path) -> Result<BenchServer> {
    BenchServer::start_in(program, &[arguments.setup.server_core], create_server_dir(Some(parent))?)
}

/// EagleDB with real DAX if a trial start finds that, and otherwise with the emulation.
fn on_pmem(arguments: &PmemArgs, eagledb: &ServerProgram) -> Result<ServerProgram> {
    let with_pool = |mode: &str| ServerProgram {
        name: format!("{} {mode}", eagledb.name),
        arguments: [&eagledb.arguments[..], &["--pool".into(), mode.into()]].concat(),
        ..eagledb.clone()
    };
    let trial = start(arguments, &with_pool("auto"), &arguments.pmem_dir)?;
    let info = trial.client()?.call(&["INFO", "persistence"])?.text()?;
    let mut program = with_pool("dax");
    // The domain tells a real device from reserved DRAM.
    match info_field(&info, "eagle_pmem_persistence_domain") {
        Some(domain) => program.name += &format!(" (domain {domain})"),
        None => program = with_pool("dax-emulated"),
    }
    Ok(program)
}

/// The cells of one load.
fn measure_writes(
    server: &BenchServer,
    requests: &RequestList,
    load: LoadShape,
    seconds: f64,
) -> Result<Vec<String>> {
    let counters = || -> Result<[Option<f64>; 4]> {
        let info = server.client()?.call(&["INFO", "persistence"])?.text()?;
        Ok(COUNTERS.map(|name| info_field(&info, &format!("eagle_pmem_{name}"))?.parse().ok()))
    };
    let mut generator = LoadGenerator::connect(server.address, load.connections)?;
    generator.run(requests, load.pipeline, StopCondition::For(WARM_UP))?;
    let (before, mut count) = (counters()?, 0);
    let measured = measure(server, || {
        let stop = StopCondition::For(Duration::from_secs_f64(seconds));
        generator.run(requests, load.pipeline, stop).inspect(|totals| count = totals.requests)
    })?;
    let mut cells = vec![
        format!("{}x{}", load.connections, load.pipeline),
        format!("{:.1}", measured.rate / 1e3),
        format!("{:.2}", measured.cpu_us),
    ];
    cells.extend(before.into_iter().zip(counters()?).map(|pair| match pair {
        (Some(before), Some(after)) => format!("{:.3}", (after - before) / count as f64),
        _ => String::new(),
    }));
    Ok(cells)
}
