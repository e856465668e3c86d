//! `eagle-bench moves`: the speed of slot migration, and its effect on clients.
//!
//! ```text
//!  clients ─▶ source ─── whole slots: MIGRATESLOTS ───────────────────▶ target
//!                    └── key by key: SETSLOT, MIGRATE of ten keys ──────▶
//! ```
//!
//! Each client counts its own writes, so the program fails if a write is lost or duplicated.

mod clients;
mod data;
mod nodes;

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

use self::{
    clients::{RedirectingClient, TrafficStats, with_traffic},
    data::MigrationDataset,
    nodes::{BenchNode, retry_until_ok},
};
use crate::client::{BlockingClient, Reply};
use crate::process::CpuId;
use crate::report::{BenchReport, ReportTable, median};
use crate::server::ServerProgram;
use crate::setup::SetupArgs;

/// How long a migration may take.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(1800);
/// Keys per MIGRATE, as with `redis-cli --cluster reshard`.
const PIPELINE: &str = "10";
/// Requests per batch while the keys are created.
const FILL_BATCH: usize = 1000;

/// Arguments of `moves`.
#[derive(clap::Args)]
pub(crate) struct MovesArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Gigabytes of values to migrate
    #[arg(long, default_value_t = 0.2)]
    gigabytes: f64,
    /// Bytes of a value
    #[arg(long, default_value_t = 512)]
    value_bytes: usize,
    /// Number of slots that hold the keys
    #[arg(long, default_value_t = 100, value_parser = clap::value_parser!(u16).range(1..8000))]
    slots: u16,
    /// Clients
    #[arg(long, default_value_t = 8)]
    connections: usize,
    /// Requests per second from all clients together
    #[arg(long, default_value_t = 5000.0)]
    rate: f64,
    /// Migrate whole slots back and forth for this many seconds; 0: once with each method
    #[arg(long, default_value_t = 0)]
    seconds: u64,
    /// The core that the target runs on [default: the core of the load]
    #[arg(long)]
    target_core: Option<CpuId>,
}

impl MovesArgs {
    /// Starts source and target, each on its core.
    fn start_pair(&self, program: &ServerProgram) -> Result<Vec<BenchNode>> {
        let target = self.target_core.unwrap_or(self.setup.generator_core);
        nodes::start(program, [self.setup.server_core, target])
    }

    fn data(&self) -> MigrationDataset {
        MigrationDataset::new(self.slots, (self.gigabytes * 1e9) as usize, self.value_bytes)
    }
}

/// Two nodes, with the keys in slots of the first.
struct NodePair {
    nodes: Vec<BenchNode>,
    data: MigrationDataset,
    clients: Vec<RedirectingClient>,
}

/// Measures all servers.
pub(crate) fn run(arguments: &MovesArgs) -> Result<()> {
    let setup = &arguments.setup;
    let mut report = BenchReport::new("Slots that move", setup.json.as_deref());
    setup.pin_generator()?;
    let programs = setup.programs()?;
    report.print_paragraph(&setup.describe(&programs));
    let mut table = ReportTable::new(&[
        "server", "way", "moves", "MB/s", "p50 ms", "p99 ms", "longest", "sent on",
    ]);
    for program in &programs {
        let mut pair = NodePair::start(arguments, program)?;
        let idle_time = Duration::from_secs(2);
        let (baseline, ()) = pair.measure(arguments, |_| {
            thread::sleep(idle_time);
            Ok(())
        })?;
        table.row(row(&program.name, "none", &[], &baseline));
        if pair.nodes[0].supports_slot_migration()? {
            let (stats, rates) = pair.measure(arguments, |pair| pair.migrate_slots(arguments))?;
            table.row(row(&program.name, "as a whole", &rates, &stats));
        }
        if arguments.seconds == 0 {
            let at = pair.owner()?;
            let (stats, rate) = pair.measure(arguments, |pair| pair.migrate_keys(arguments, at))?;
            table.row(row(&program.name, "key by key", &[rate], &stats));
        }
    }
    report.table("moves", &table);
    report.finish()
}

fn row(name: &str, method: &str, rates: &[f64], stats: &TrafficStats) -> Vec<String> {
    let rate =
        if rates.is_empty() { String::new() } else { format!("{:.0}", median(rates.to_vec())) };
    let ms = [0.5, 0.99, 1.0].map(|quantile| format!("{:.2}", stats.ms(quantile)));
    let named = [name.to_owned(), method.to_owned(), rates.len().to_string(), rate];
    named.into_iter().chain(ms).chain([stats.redirects.to_string()]).collect()
}

impl NodePair {
    fn start(arguments: &MovesArgs, program: &ServerProgram) -> Result<Self> {
        let (nodes, data) = (arguments.start_pair(program)?, arguments.data());
        fill(&mut nodes[0].server.client()?, &data)?;
        let addresses = [nodes[0].server.address, nodes[1].server.address];
        let clients =
            (0..arguments.connections).map(|number| RedirectingClient::connect(addresses, number));
        Ok(Self { clients: clients.collect::<Result<_>>()?, nodes, data })
    }

    /// Runs client traffic during `work`.
    fn measure<T>(
        &mut self,
        arguments: &MovesArgs,
        work: impl FnOnce(&Self) -> Result<T>,
    ) -> Result<(TrafficStats, T)> {
        let mut clients = std::mem::take(&mut self.clients);
        let done = with_traffic(&mut clients, &self.data, arguments.rate, || work(self));
        self.clients = clients;
        done
    }

    /// Whether a node serves the keys.
    fn serves(&self, node: usize) -> Result<bool> {
        self.nodes[node].serves(&self.data.key_name("key", 0))
    }

    /// The node that owns the slots.
    fn owner(&self) -> Result<usize> {
        Ok(usize::from(self.serves(1)?))
    }

    /// Migrates whole slots, once or for a set time. Returns each migration's megabytes per second.
    fn migrate_slots(&self, arguments: &MovesArgs) -> Result<Vec<f64>> {
        let (started, mut rates) = (Instant::now(), Vec::new());
        let last = (arguments.slots - 1).to_string();
        while rates.is_empty() || started.elapsed().as_secs() < arguments.seconds {
            let from = self.owner()?;
            let (to, migration_start) = (1 - from, Instant::now());
            let args =
                ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "0", &last, "NODE", &self.nodes[to].id];
            let mut source = self.nodes[from].server.client()?;
            retry_until_ok(&mut source, &args)?;
            while !self.serves(to)? {
                let moves = source.call(&["CLUSTER", "GETSLOTMIGRATIONS"])?;
                ensure!(
                    migration_start.elapsed() < MIGRATION_TIMEOUT,
                    "the slots do not move: {moves:?}"
                );
                thread::sleep(Duration::from_millis(5));
            }
            rates.push(self.rate(arguments, migration_start));
            if arguments.seconds > 0 {
                eprintln!(
                    "{} moves, the last with {:.0} MB/s",
                    rates.len(),
                    rates[rates.len() - 1]
                );
            }
        }
        Ok(rates)
    }

    /// Migrates the slots key by key, as redis-cli does. Returns megabytes per second.
    fn migrate_keys(&self, arguments: &MovesArgs, from: usize) -> Result<f64> {
        let (to, started) = (1 - from, Instant::now());
        let (mut source, mut target) =
            (self.nodes[from].server.client()?, self.nodes[to].server.client()?);
        let address = self.nodes[to].server.address;
        let (host, port) = (address.ip().to_string(), address.port().to_string());
        for slot in (0..arguments.slots).map(|slot| slot.to_string()) {
            let set = |client: &mut BlockingClient, state: &str, node: usize| {
                retry_until_ok(client, &["CLUSTER", "SETSLOT", &slot, state, &self.nodes[node].id])
            };
            set(&mut target, "IMPORTING", from)?;
            set(&mut source, "MIGRATING", to)?;
            loop {
                let keys = source.call(&["CLUSTER", "GETKEYSINSLOT", &slot, PIPELINE])?;
                let Reply::Array(Some(keys)) = keys else { bail!("GETKEYSINSLOT: {keys:?}") };
                let keys: Vec<String> = keys.into_iter().map(Reply::text).collect::<Result<_>>()?;
                if keys.is_empty() {
                    break;
                }
                let args = ["MIGRATE", &host, &port, "", "0", "60000", "KEYS"];
                let args = args.into_iter().chain(keys.iter().map(String::as_str));
                source.call(&args.collect::<Vec<_>>())?.text()?;
            }
            set(&mut target, "NODE", to)?;
            set(&mut source, "NODE", to)?;
        }
        Ok(self.rate(arguments, started))
    }

    fn rate(&self, arguments: &MovesArgs, started: Instant) -> f64 {
        (self.data.keys * arguments.value_bytes) as f64 / 1e6 / started.elapsed().as_secs_f64()
    }
}

/// Creates all keys.
fn fill(client: &mut BlockingClient, data: &MigrationDataset) -> Result<()> {
    let mut requests = Vec::new();
    for first in (0..data.keys).step_by(FILL_BATCH) {
        let numbers = first..data.keys.min(first + FILL_BATCH);
        requests.clear();
        numbers.clone().for_each(|number| data.encode_create(number, &mut requests));
        client.send(&requests)?;
        for number in numbers {
            if let Reply::Error(line) = client.reply()? {
                bail!("key {number} is refused: {line}");
            }
        }
    }
    Ok(())
}
