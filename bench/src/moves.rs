//! `eagle-bench moves`: the speed of slot migration, and its effect on clients.
//!
//! ```text
//!  clients ─▶ source ─── whole slots: MIGRATESLOTS ───────────────────▶ target
//!                    └── key by key: SETSLOT, MIGRATE of ten keys ──────▶
//! ```
//!
//! Each client counts its own writes, so the program fails if a write is lost or duplicated.
//!
//! `--large` migrates one large value ([`large`]). `--kills` kills nodes during migrations
//! ([`kills`]).

mod account;
mod clients;
mod data;
mod kills;
mod large;
mod nodes;

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};

use self::{
    clients::{Noticed, Roamer, while_they_ask},
    data::{Data, Kind},
    kills::Kills,
    large::LargeValues,
    nodes::{Node, ask_until_ok},
};
use crate::client::{Client, Reply};
use crate::process::Core;
use crate::report::{Report, Table, median};
use crate::server::Program;
use crate::setup::Setup;

/// How long a migration may take.
const MOVE_MAX: Duration = Duration::from_secs(1800);
/// Keys per MIGRATE, as with `redis-cli --cluster reshard`.
const PIPELINE: &str = "10";
/// Requests per batch while the keys are created.
const FILLED: usize = 1000;

/// Arguments of `moves`.
#[derive(clap::Args)]
pub(crate) struct Moves {
    #[command(flatten)]
    setup: Setup,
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
    target_core: Option<Core>,
    #[command(flatten)]
    large: LargeValues,
    #[command(flatten)]
    kills: Kills,
}

impl Moves {
    /// Starts source and target, each on its core.
    fn start_pair(&self, program: &Program) -> Result<Vec<Node>> {
        let target = self.target_core.unwrap_or(self.setup.generator_core);
        nodes::start(program, &[&[self.setup.server_core], &[target]])
    }

    fn data(&self, kinds: &'static [Kind]) -> Data {
        Data::new(self.slots, kinds, (self.gigabytes * 1e9) as usize, self.value_bytes)
    }
}

/// Two nodes, with the keys in slots of the first.
struct Pair {
    nodes: Vec<Node>,
    data: Data,
    clients: Vec<Roamer>,
}

/// Measures all servers.
pub(crate) fn run(arguments: &Moves) -> Result<()> {
    let setup = &arguments.setup;
    let mut report = Report::new("Slots that move", setup.json.as_deref());
    if arguments.kills.are_on {
        kills::run(arguments, &mut report)?;
        return report.finish();
    }
    setup.pin_generator()?;
    let programs = setup.programs()?;
    report.say(&setup.describe(&programs));
    if !arguments.large.types.is_empty() {
        report.table("large", &large::measure(arguments, &programs)?);
        return report.finish();
    }
    let mut table =
        Table::new(&["server", "way", "moves", "MB/s", "p50 ms", "p99 ms", "longest", "sent on"]);
    for program in &programs {
        let mut pair = Pair::start(arguments, program)?;
        let rest = Duration::from_secs(2);
        let (alone, ()) = pair.measure(arguments, |_| {
            thread::sleep(rest);
            Ok(())
        })?;
        table.row(row(&program.name, "none", &[], &alone));
        if pair.nodes[0].moves_whole()? {
            let (noticed, rates) = pair.measure(arguments, |pair| pair.move_whole(arguments))?;
            table.row(row(&program.name, "as a whole", &rates, &noticed));
        }
        if arguments.seconds == 0 {
            let at = pair.place()?;
            let (noticed, rate) = pair.measure(arguments, |pair| pair.move_keys(arguments, at))?;
            table.row(row(&program.name, "key by key", &[rate], &noticed));
        }
    }
    report.table("moves", &table);
    report.finish()
}

fn row(name: &str, way: &str, rates: &[f64], noticed: &Noticed) -> Vec<String> {
    let rate =
        if rates.is_empty() { String::new() } else { format!("{:.0}", median(rates.to_vec())) };
    let ms = [0.5, 0.99, 1.0].map(|share| format!("{:.2}", noticed.ms(share)));
    let named = [name.to_owned(), way.to_owned(), rates.len().to_string(), rate];
    named.into_iter().chain(ms).chain([noticed.sent_on.to_string()]).collect()
}

impl Pair {
    fn start(arguments: &Moves, program: &Program) -> Result<Self> {
        let (nodes, data) = (arguments.start_pair(program)?, arguments.data(&Kind::COMPARED));
        fill(&mut nodes[0].server.client()?, &data)?;
        let addresses = [nodes[0].server.address, nodes[1].server.address];
        let clients = (0..arguments.connections).map(|number| Roamer::connect(addresses, number));
        Ok(Self { clients: clients.collect::<Result<_>>()?, nodes, data })
    }

    /// Runs client traffic during `work`.
    fn measure<T>(
        &mut self,
        arguments: &Moves,
        work: impl FnOnce(&Self) -> Result<T>,
    ) -> Result<(Noticed, T)> {
        let mut clients = std::mem::take(&mut self.clients);
        let done = while_they_ask(&mut clients, &self.data, arguments.rate, || work(self));
        self.clients = clients;
        done
    }

    /// Whether a node serves the keys.
    fn serves(&self, node: usize) -> Result<bool> {
        self.nodes[node].serves(&self.data.name("key", 0))
    }

    /// The node that owns the slots.
    fn place(&self) -> Result<usize> {
        Ok(usize::from(self.serves(1)?))
    }

    /// Migrates whole slots, once or for a set time. Returns each migration's megabytes per second.
    fn move_whole(&self, arguments: &Moves) -> Result<Vec<f64>> {
        let (begun, mut rates) = (Instant::now(), Vec::new());
        let last = (arguments.slots - 1).to_string();
        while rates.is_empty() || begun.elapsed().as_secs() < arguments.seconds {
            let from = self.place()?;
            let (to, moved) = (1 - from, Instant::now());
            let words =
                ["CLUSTER", "MIGRATESLOTS", "SLOTSRANGE", "0", &last, "NODE", &self.nodes[to].id];
            let mut source = self.nodes[from].server.client()?;
            ask_until_ok(&mut source, &words)?;
            while !self.serves(to)? {
                let moves = source.call(&["CLUSTER", "GETSLOTMIGRATIONS"])?;
                ensure!(moved.elapsed() < MOVE_MAX, "the slots do not move: {moves:?}");
                thread::sleep(Duration::from_millis(5));
            }
            rates.push(self.rate(arguments, moved));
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
    fn move_keys(&self, arguments: &Moves, from: usize) -> Result<f64> {
        let (to, begun) = (1 - from, Instant::now());
        let (mut source, mut target) =
            (self.nodes[from].server.client()?, self.nodes[to].server.client()?);
        let address = self.nodes[to].server.address;
        let (host, port) = (address.ip().to_string(), address.port().to_string());
        for slot in (0..arguments.slots).map(|slot| slot.to_string()) {
            let set = |client: &mut Client, state: &str, node: usize| {
                ask_until_ok(client, &["CLUSTER", "SETSLOT", &slot, state, &self.nodes[node].id])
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
                let words = ["MIGRATE", &host, &port, "", "0", "60000", "KEYS"];
                let words = words.into_iter().chain(keys.iter().map(String::as_str));
                source.call(&words.collect::<Vec<_>>())?.text()?;
            }
            set(&mut target, "NODE", to)?;
            set(&mut source, "NODE", to)?;
        }
        Ok(self.rate(arguments, begun))
    }

    fn rate(&self, arguments: &Moves, begun: Instant) -> f64 {
        (self.data.keys * arguments.value_bytes) as f64 / 1e6 / begun.elapsed().as_secs_f64()
    }
}

/// Creates all keys.
fn fill(client: &mut Client, data: &Data) -> Result<()> {
    let mut requests = Vec::new();
    for first in (0..data.keys).step_by(FILLED) {
        let numbers = first..data.keys.min(first + FILLED);
        requests.clear();
        numbers.clone().for_each(|number| data.make(number, &mut requests));
        client.send(&requests)?;
        for number in numbers {
            if let Reply::Error(line) = client.reply()? {
                bail!("key {number} is refused: {line}");
            }
        }
    }
    Ok(())
}
