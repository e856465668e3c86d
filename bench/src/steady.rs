//! `eagle-bench steady`: memory, disk writes and CPU time once the data has been overwritten.
//!
//! All servers get the same requests at a moderate rate, as in production. At full speed they would
//! run at different rates, and EagleDB trades memory for CPU time on a saturated core. The first
//! half of a run is not measured.

use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use fastrand::Rng;

use crate::{
    client::{BlockingClient, Reply},
    eviction::ZipfSampler,
    measure::OperationCost,
    peers::PeerServer,
    process::{anonymous_bytes, cpu_seconds_with_children, disk_bytes},
    regressions::counters::{EventCounters, PerfEvent},
    report::{BenchReport, ReportTable, SampleSpread},
    server::{BenchServer, ServerProgram},
    setup::SetupArgs,
};

/// The numbers of shards that are measured.
pub(crate) const SHARDS: [usize; 2] = [1, 4];
/// The operations of a pipeline, and the number of memory samples.
const PIPELINE: u32 = 50;
const SAMPLES: u32 = 50;
/// A job is removed after so many others.
const QUEUED_JOBS: u32 = 5000;

/// Arguments of `steady`.
#[derive(clap::Args)]
pub(crate) struct SteadyArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// The loads to run [default: all]
    #[arg(long, value_delimiter = ',')]
    loads: Vec<String>,
    /// Multiplies the data, the memory limit and the duration
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    scale: u32,
    /// Runs of each load, on new servers; the median and the range are reported
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
}

/// In its commands, `#` is the number of the operation, `<` that of an earlier one, `?` that of a
/// random key, and `@100` a random value of 100 bytes.
pub(crate) struct SteadyLoad {
    pub(crate) name: &'static str,
    keys: u32,
    /// The exponent of the keys' Zipf distribution; 0 is uniform.
    skew: f64,
    maxmemory_mib: u32,
    /// The commands that create a key.
    fill: &'static str,
    /// The commands of an operation, by their percentage.
    mix: &'static [(u8, &'static str)],
    operations: u32,
    operations_per_second: u32,
}

const OVERWRITES: SteadyLoad = SteadyLoad {
    name: "overwrites",
    keys: 110_000,
    skew: 0.0,
    maxmemory_mib: 0,
    fill: "SET key:# @1000",
    mix: &[(100, "SET key:? @1000")],
    operations: 440_000,
    operations_per_second: 12_000,
};

pub(crate) const LOADS: [SteadyLoad; 6] = [
    OVERWRITES,
    SteadyLoad { name: "overwrites-85%-full", maxmemory_mib: 128, ..OVERWRITES },
    SteadyLoad {
        name: "sessions",
        skew: 0.6,
        fill: "SET application:session:# @400 EX 1800",
        mix: &[
            (90, "GET application:session:?;EXPIRE application:session:? 1800"),
            (10, "SET application:session:? @400 EX 1800"),
        ],
        operations: 1_000_000,
        operations_per_second: 25_000,
        ..OVERWRITES
    },
    SteadyLoad {
        name: "queue",
        mix: &[
            (99, "HSET queue:mail:# data @200;LPUSH waiting #;RPOP waiting;DEL queue:mail:<"),
            (1, "SET key:? @1000;DEL queue:mail:<"),
        ],
        operations: 800_000,
        operations_per_second: 20_000,
        ..OVERWRITES
    },
    SteadyLoad {
        name: "hashes",
        keys: 200_000,
        skew: 0.99,
        fill: "HSET user:# name @20 mail @30 address @60 token @40 visits 0",
        mix: &[(50, "HINCRBY user:? visits 1"), (50, "HSET user:? token @40")],
        operations: 1_000_000,
        operations_per_second: 30_000,
        ..OVERWRITES
    },
    SteadyLoad {
        name: "streams",
        keys: 500,
        fill: "XADD events:# * body @200",
        mix: &[(100, "XADD events:? MAXLEN ~ 300 * body @200")],
        operations: 800_000,
        operations_per_second: 25_000,
        ..OVERWRITES
    },
];

/// Runs the loads, and prints their table.
pub(crate) fn run(arguments: &SteadyArgs) -> Result<()> {
    let (setup, names) = (&arguments.setup, LOADS.map(|load| load.name));
    let is_known = |name: &String| names.contains(&name.as_str());
    ensure!(arguments.loads.iter().all(is_known), "the loads are {}", names.join(", "));
    let mut report = BenchReport::new("Steady state", setup.json.as_deref());
    setup.pin_generator()?;
    let mut programs = setup.eagledb_with_pools(&SHARDS)?;
    for mut peer in setup.programs_with_default_peers(&[PeerServer::Valkey])?.into_iter().skip(1) {
        peer.arguments.extend(["--appendonly", "yes"].map(String::from));
        programs.push(peer);
    }
    report.print_paragraph(&format!(
        "{} Peers write their AOF. Memory is the mean anonymous memory beyond the empty server, \
         without the pages of a fork. Writes and CPU time are per operation, with AOF rewrites.",
        setup.describe(&programs)
    ));
    let mut table = ReportTable::new(&["load", "server", "MiB", "written B", "CPU us"]);
    let is_chosen =
        |name| arguments.loads.is_empty() || arguments.loads.iter().any(|it| it == name);
    for load in LOADS.iter().filter(|load| is_chosen(load.name)) {
        let runs =
            (0..arguments.rounds).map(|_| measure(setup, &programs, load, arguments.scale, &[]));
        let runs = runs.collect::<Result<Vec<_>>>()?;
        for (at, program) in programs.iter().enumerate() {
            let costs = || runs.iter().map(|run| run[at]);
            let row = vec![
                load.name.to_owned(),
                program.name.clone(),
                SampleSpread::of(costs().map(|it| it.memory_bytes / f64::from(1 << 20))).text(0),
                SampleSpread::of(costs().map(|it| it.written_bytes)).text(0),
                SampleSpread::of(costs().map(|it| it.cpu_us)).text(1),
            ];
            eprintln!("{}", row.join("  "));
            table.row(row);
        }
    }
    report.table("steady_state", &table);
    report.finish()
}

/// A server with its connection and its samples of memory.
struct MeasuredServer {
    server: BenchServer,
    client: BlockingClient,
    empty_bytes: u64,
    memory_sum: u64,
}

impl MeasuredServer {
    /// The written bytes and the CPU microseconds so far.
    fn totals(&self) -> Result<[f64; 2]> {
        let pid = self.server.pid();
        Ok([disk_bytes(pid)?.written as f64, cpu_seconds_with_children(pid)? * 1e6])
    }
}

/// Runs a load on new servers, and returns what it costs each.
pub(crate) fn measure(
    setup: &SetupArgs,
    programs: &[ServerProgram],
    load: &SteadyLoad,
    scale: u32,
    events: &[PerfEvent],
) -> Result<Vec<OperationCost>> {
    let [keys, operations, mib] =
        [load.keys, load.operations, load.maxmemory_mib].map(|count| count * scale);
    let mut servers = Vec::new();
    for mut program in programs.iter().cloned() {
        program.arguments.extend(["--maxmemory".to_owned(), format!("{mib}mb")]);
        let server = setup.start(&program)?;
        let (client, empty_bytes) = (server.client()?, anonymous_bytes(server.pid())?);
        servers.push(MeasuredServer { server, client, empty_bytes, memory_sum: 0 });
    }
    let (mut rng, mut ranks) = (Rng::with_seed(2), ZipfSampler::new(keys, load.skew));
    for first in (0..keys).step_by(PIPELINE as usize) {
        let requests =
            (first..first + PIPELINE).flat_map(|nth| expand(load.fill, nth, 0, &mut rng));
        send(&mut servers, &Vec::from_iter(requests))?;
    }
    let (started, half, mut before) = (Instant::now(), operations / 2, Vec::new());
    for first in (0..operations).step_by(PIPELINE as usize) {
        if first == half {
            for it in &servers {
                before.push((it.totals()?, EventCounters::attach(it.server.pid(), events)?));
            }
        }
        if first >= half && first % (half / SAMPLES) < PIPELINE {
            for it in &mut servers {
                it.memory_sum += anonymous_bytes(it.server.pid())?.saturating_sub(it.empty_bytes);
            }
        }
        let requests = (first..first + PIPELINE).flat_map(|nth| {
            let (mut sum, drawn) = (0, rng.u8(..100));
            let chosen = load.mix.iter().find(|(percent, _)| {
                sum += percent;
                drawn < sum
            });
            expand(chosen.expect("100 percent").1, nth, ranks.next(), &mut rng)
        });
        send(&mut servers, &Vec::from_iter(requests))?;
        let due = Duration::from_secs(first.into()) / load.operations_per_second;
        std::thread::sleep(due.saturating_sub(started.elapsed()));
    }
    let cost = |(it, (before, counters)): (&MeasuredServer, ([f64; 2], EventCounters))| {
        let after = it.totals()?;
        let [written_bytes, cpu_us] = [0, 1].map(|at| (after[at] - before[at]) / f64::from(half));
        let memory_bytes = it.memory_sum as f64 / f64::from(SAMPLES);
        let events = counters.totals()?.map(|count| count / f64::from(half));
        Ok(OperationCost { cpu_us, written_bytes, memory_bytes, events })
    };
    servers.iter().zip(before).map(cost).collect()
}

/// The requests of an operation.
fn expand(commands: &str, nth: u32, key: u32, rng: &mut Rng) -> Vec<Vec<u8>> {
    let mut word = |word: &str| {
        if let Some(len) = word.strip_prefix('@') {
            // Otherwise the rewrite of an AOF would compress it.
            let mut value = vec![0; len.parse().expect("a length")];
            rng.fill(&mut value);
            return value;
        }
        let number = match word.as_bytes()[word.len() - 1] {
            b'#' => nth,
            b'<' => nth.wrapping_sub(QUEUED_JOBS),
            b'?' => key,
            _ => return word.into(),
        };
        format!("{}{number}", &word[..word.len() - 1]).into_bytes()
    };
    let request = |command: &str| {
        let words = Vec::from_iter(command.split(' ').map(&mut word));
        eagle_resp::encode(&Vec::from_iter(words.iter().map(Vec::as_slice)))
    };
    commands.split(';').map(request).collect()
}

/// Runs a pipeline on all servers.
fn send(servers: &mut [MeasuredServer], requests: &[Vec<u8>]) -> Result<()> {
    let bytes = requests.concat();
    servers.iter_mut().try_for_each(|it| it.client.send(&bytes))?;
    for it in servers {
        for _ in requests {
            if let Reply::Error(error) = it.client.reply()? {
                bail!("{} replies {error}", it.server.name);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loads_are_complete_and_their_placeholders_are_replaced() {
        // The measurement begins at the start of a pipeline, and takes all its samples.
        for load in LOADS {
            assert_eq!(load.mix.iter().map(|part| part.0).sum::<u8>(), 100);
            assert_eq!([load.keys % PIPELINE, load.operations % (2 * PIPELINE * SAMPLES)], [0, 0]);
        }
        let requests = expand("SET a:# @0;DEL a:< ?", 5001, 7, &mut Rng::with_seed(1));
        let expected: [&[&[u8]]; 2] = [&[b"SET", b"a:5001", b""], &[b"DEL", b"a:1", b"7"]];
        assert_eq!(requests, expected.map(eagle_resp::encode));
    }
}
