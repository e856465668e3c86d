//! `eagle-bench footprint`: what a server takes from its host while it is empty, idle or lightly
//! used.
//!
//! All servers run at the same time, with persistence and a sync every second. The figures are the
//! kernel's counters for each process.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use anyhow::Result;
use fastrand::Rng;

use crate::client::BlockingClient;
use crate::peers::PeerServer;
use crate::process;
use crate::report::{BenchReport, ReportTable};
use crate::server::{BenchServer, ServerProgram, create_server_dir, free_port};
use crate::setup::SetupArgs;

const KEYS: usize = 10_000;
const VALUE_BYTES: usize = 1000;
/// How often a key is overwritten, on average.
const OVERWRITES: usize = 10;
const CONNECTIONS: usize = 16;
const PIPELINE: usize = 100;
/// The time that a server gets after its start, and after the load.
const SETTLE_EMPTY: Duration = Duration::from_secs(10);
const SETTLE_LOADED: Duration = Duration::from_secs(25);
const IDLE_TIME: Duration = Duration::from_secs(20);
/// The light load lasts 40 s, so that it includes the kernel's periodic write-back.
const LIGHT_WRITES: u32 = 400;
const LIGHT_PAUSE: Duration = Duration::from_millis(100);
const MIB: f64 = (1 << 20) as f64;

/// Arguments of `footprint`.
#[derive(clap::Args)]
pub(crate) struct FootprintArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// EagleDB's numbers of shards
    #[arg(long, value_delimiter = ',', default_value = "1,16,64")]
    shards: Vec<usize>,
    /// A folder on the disk to measure [default: the temporary folder]
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// Measures all servers.
pub(crate) fn run(arguments: &FootprintArgs) -> Result<()> {
    let (setup, programs) = (&arguments.setup, programs(arguments)?);
    let mut report = BenchReport::new("Footprint", setup.json.as_deref());
    let start = |program| {
        let dir = create_server_dir(arguments.dir.as_deref())?;
        BenchServer::start_in(program, &setup.both_cores(), dir)
    };
    let servers = programs.iter().map(start).collect::<Result<Vec<_>>>()?;
    let names = servers.iter().map(|server| server.name.as_str());
    let mut table = ReportTable::new(&["state"].into_iter().chain(names).collect::<Vec<_>>());
    let mut row = |name: &str, digits: usize, values: Vec<f64>| {
        let cells = values.into_iter().map(|value| format!("{value:.digits$}"));
        table.row([name.to_owned()].into_iter().chain(cells).collect());
    };
    let memory = || of_each(&servers, |server| Ok(server.resident_bytes()? as f64 / MIB));
    let disk =
        || of_each(&servers, |server| Ok(disk_usage(server.data_dir().path())? as f64 / MIB));

    thread::sleep(SETTLE_EMPTY);
    row("empty: memory, MiB", 1, memory()?);
    row("empty: disk, MiB", 0, disk()?);

    let mut clients = of_each(&servers, load)?;
    thread::sleep(SETTLE_LOADED);
    let [cpu, read, _] = rates_during(&servers, || {
        thread::sleep(IDLE_TIME);
        Ok(())
    })?;
    row("idle with 10 MB: memory, MiB", 1, memory()?);
    row("idle: disk, MiB", 0, disk()?);
    row("idle: % of a CPU", 2, cpu);
    row("idle: disk reads, KB/s", 0, read);

    let [cpu, _, written] = rates_during(&servers, || write_slowly(&mut clients))?;
    row("10 SETs a second: % of a CPU", 2, cpu);
    row("10 SETs a second: disk writes, KB/s", 0, written);
    report.table("footprint", &table);
    report.finish()
}

/// The peers with an AOF, and EagleDB with its pools and its admin port.
fn programs(arguments: &FootprintArgs) -> Result<Vec<ServerProgram>> {
    let setup = &arguments.setup;
    let mut programs = setup.programs_with_default_peers(&[PeerServer::Redis8])?.split_off(1);
    for peer in &mut programs {
        peer.arguments.extend(["--appendonly", "yes"].map(String::from));
    }
    for mut program in setup.eagledb_with_pools(&arguments.shards)? {
        program.arguments.extend(["--admin-port".to_owned(), free_port()?.to_string()]);
        programs.push(program);
    }
    Ok(programs)
}

fn of_each<T>(servers: &[BenchServer], measure: fn(&BenchServer) -> Result<T>) -> Result<Vec<T>> {
    servers.iter().map(measure).collect()
}

/// The allocated bytes of a file, or of all files below a folder.
fn disk_usage(path: &Path) -> Result<u64> {
    if path.is_dir() {
        fs::read_dir(path)?.map(|entry| disk_usage(&entry?.path())).sum()
    } else {
        Ok(path.metadata()?.blocks() * 512)
    }
}

/// Writes each key, and then random ones. Returns the connections, which stay open.
fn load(server: &BenchServer) -> Result<Vec<BlockingClient>> {
    let mut clients = (0..CONNECTIONS).map(|_| server.client()).collect::<Result<Vec<_>>>()?;
    let mut rng = Rng::with_seed(1);
    let keys: Vec<_> = (0..KEYS).chain((0..OVERWRITES * KEYS).map(|_| rng.usize(..KEYS))).collect();
    for (nth, batch) in keys.chunks(PIPELINE).enumerate() {
        set_keys(&mut clients[nth % CONNECTIONS], batch, &mut rng)?;
    }
    Ok(clients)
}

fn write_slowly(clients: &mut [Vec<BlockingClient>]) -> Result<()> {
    let (started, mut rng) = (Instant::now(), Rng::with_seed(2));
    for nth in 1..=LIGHT_WRITES {
        for of_server in &mut *clients {
            set_keys(&mut of_server[0], &[rng.usize(..KEYS)], &mut rng)?;
        }
        thread::sleep((nth * LIGHT_PAUSE).saturating_sub(started.elapsed()));
    }
    Ok(())
}

/// Sets these keys to a new random value, in one pipeline.
fn set_keys(client: &mut BlockingClient, keys: &[usize], rng: &mut Rng) -> Result<()> {
    let value: String = (0..VALUE_BYTES).map(|_| rng.alphanumeric()).collect();
    let request =
        |key| format!("*3\r\n$3\r\nSET\r\n$9\r\nkey:{key:05}\r\n${VALUE_BYTES}\r\n{value}\r\n");
    client.send(keys.iter().map(request).collect::<Vec<_>>().concat().as_bytes())?;
    keys.iter().try_for_each(|_| client.reply()?.text().map(drop))
}

/// For each server, the percentage of a CPU, and the KB a second that it reads and writes.
fn rates_during(
    servers: &[BenchServer],
    phase: impl FnOnce() -> Result<()>,
) -> Result<[Vec<f64>; 3]> {
    let counters = |server: &BenchServer| {
        let (cpu, disk) =
            (process::exact_cpu_seconds(server.pid())?, process::disk_bytes(server.pid())?);
        Ok([100.0 * cpu, disk.read as f64 / 1e3, disk.written as f64 / 1e3])
    };
    let (started, before) = (Instant::now(), of_each(servers, counters)?);
    phase()?;
    let (seconds, after) = (started.elapsed().as_secs_f64(), of_each(servers, counters)?);
    Ok([0, 1, 2].map(|nth| {
        after.iter().zip(&before).map(|(end, start)| (end[nth] - start[nth]) / seconds).collect()
    }))
}
