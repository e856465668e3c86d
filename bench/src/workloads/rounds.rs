//! Measures rows of the table on several servers.
//!
//! All servers run at the same time, and get the same bytes in turns, so that noise affects them
//! alike. A round ends when the server has synced and is idle, so it includes background work.

use std::{ops::Range, time::Duration};

use anyhow::{Context, Result};
use fastrand::Rng;

use super::table::{CommandBatch, DataSet, RequestTemplate, Workload};
use crate::{
    client::{BlockingClient, info_field},
    measure::OperationCost,
    process,
    regressions::counters::{EventCounters, EventCounts, PerfEvent},
    report::median,
    server::{BenchServer, FlagDialect, ServerProgram},
    setup::SetupArgs,
};

const LOAD_PIPELINE: usize = 100;
/// How often a server is started again, so that it gathers connections like its counterpart.
const RESTARTS_MAX: usize = 50;
/// A server is idle if it uses less than a tenth of this interval, and does not wait for a CPU.
const IDLE_INTERVAL: Duration = Duration::from_millis(3);
const IDLE_CHECKS_MAX: usize = 2000;
/// The CPU time of a round on the slowest server, unless the row gives its number of requests.
const ROUND_SECONDS: f64 = 0.008;
/// More requests would let the values of some rows grow far beyond their size.
const ROUND_REQUESTS_MAX: usize = 2048;

/// Running servers with the same data.
pub(crate) struct WorkloadServers(Vec<(BenchServer, FlagDialect, EventCounters)>);

/// The result of a row, or of loading a data set.
pub(crate) struct RowMeasurement {
    /// The requests of a round.
    pub(crate) requests: usize,
    /// By server, the cost of a request.
    pub(crate) costs: Vec<OperationCost>,
    /// By server, the number of values in all replies.
    pub(crate) reply_values: Vec<usize>,
}

/// What one round took on one server.
#[derive(Clone, Copy)]
struct RoundSample {
    cpu_seconds: f64,
    events: EventCounts,
    /// Since the server's start, so that no write between two rounds is missed.
    written_total: u64,
    reply_values: usize,
}

impl WorkloadServers {
    /// Starts empty servers, and counts these events of each.
    pub(crate) fn start(
        setup: &SetupArgs,
        programs: &[ServerProgram],
        events: &[PerfEvent],
    ) -> Result<Self> {
        let mut servers: Vec<(BenchServer, FlagDialect, EventCounters)> = Vec::new();
        for program in programs {
            let start = || match program.dialect {
                FlagDialect::Eagle { shards: 0 | 2.. } => {
                    BenchServer::start(program, &setup.both_cores())
                }
                _ => setup.start(program),
            };
            let mut server = start()?;
            if let Some((counterpart, ..)) = servers.iter().find(|it| it.1 == program.dialect) {
                let core = gathering_core(counterpart)?;
                for _ in 0..RESTARTS_MAX {
                    if gathering_core(&server)? == core {
                        break;
                    }
                    server = start()?;
                }
            }
            let counters = EventCounters::attach(server.pid(), events)?;
            servers.push((server, program.dialect, counters));
        }
        Ok(Self(servers))
    }

    /// Loads a data set, which counts as one request. Its memory is the growth of `used_memory`,
    /// because resident memory grows in steps that exceed a small data set.
    pub(crate) fn load(&self, data: &DataSet) -> Result<RowMeasurement> {
        let load = |(count, template): &(usize, RequestTemplate)| {
            encode(std::slice::from_ref(template), 0..*count, LOAD_PIPELINE)
        };
        let batches: Vec<CommandBatch> = data.loads.iter().flat_map(load).collect();
        let (mut costs, mut reply_values) = (Vec::new(), Vec::new());
        for (at, clients) in self.connect(1)?.iter_mut().enumerate() {
            let empty_bytes = used_memory(&mut clients[0])?;
            let empty = self.run_round(at, clients, &[])?;
            // The kernel counts a page as written when it becomes dirty. Those of a new stage are
            // dirty already, and how much of the load goes to them depends on timing.
            self.0[at].0.sync_file_system()?;
            let loaded = self.run_round(at, clients, &batches)?;
            costs.push(OperationCost {
                cpu_us: loaded.cpu_seconds * 1e6,
                written_bytes: (loaded.written_total - empty.written_total) as f64,
                memory_bytes: used_memory(&mut clients[0])? - empty_bytes,
                events: loaded.events,
            });
            reply_values.push(loaded.reply_values);
        }
        Ok(RowMeasurement { requests: 1, costs, reply_values })
    }

    /// Measures a row in this many rounds, after one that warms up. Its memory is how far the
    /// resident memory rose meanwhile.
    pub(crate) fn measure(&self, workload: &Workload, rounds: usize) -> Result<RowMeasurement> {
        let mut clients = self.connect(workload.connections)?;
        let resident = self.0.iter().map(|(server, ..)| process::reset_peak_resident(server.pid()));
        let resident = resident.collect::<Result<Vec<_>>>()?;
        let mut numbers = match workload.requests {
            Some(requests) => 0..requests,
            None => self.calibrate(&mut clients, workload)?,
        };
        let (requests, mut samples) = (numbers.len(), vec![Vec::new(); self.0.len()]);
        for round in 0..=rounds {
            let batches = encode(&workload.templates, numbers.clone(), workload.pipeline);
            // The servers take turns in being the first.
            for at in (0..self.0.len()).map(|nth| (nth + round) % self.0.len()) {
                samples[at].push(self.run_round(at, &mut clients[at], &batches)?);
            }
            numbers = numbers.end..numbers.end + requests;
        }
        let (mut costs, mut reply_values) = (Vec::new(), Vec::new());
        for (((server, ..), samples), resident) in self.0.iter().zip(samples).zip(resident) {
            let written = samples[rounds].written_total - samples[0].written_total;
            let cpu_seconds = median(samples[1..].iter().map(|sample| sample.cpu_seconds));
            costs.push(OperationCost {
                cpu_us: cpu_seconds * 1e6 / requests as f64,
                written_bytes: written as f64 / (rounds * requests) as f64,
                memory_bytes: server.peak_resident_bytes()?.saturating_sub(resident) as f64,
                events: std::array::from_fn(|at| {
                    median(samples[1..].iter().map(|sample| sample.events[at])) / requests as f64
                }),
            });
            reply_values.push(samples.iter().map(|sample| sample.reply_values).sum());
        }
        Ok(RowMeasurement { requests, costs, reply_values })
    }

    fn connect(&self, connections: usize) -> Result<Vec<Vec<BlockingClient>>> {
        let connect = |server: &BenchServer| (0..connections).map(|_| server.client()).collect();
        self.0.iter().map(|(server, ..)| connect(server)).collect()
    }

    /// Sends ever more requests to estimate their cost. Returns the numbers of the first round.
    fn calibrate(
        &self,
        clients: &mut [Vec<BlockingClient>],
        workload: &Workload,
    ) -> Result<Range<usize>> {
        let mut numbers = 0..1;
        loop {
            let batches = encode(&workload.templates, numbers.clone(), workload.pipeline);
            let mut seconds = 0_f64;
            for ((server, ..), clients) in self.0.iter().zip(&mut *clients) {
                let before = process::exact_cpu_seconds(server.pid())?;
                send(clients, &batches).with_context(|| server.name.clone())?;
                seconds = seconds.max(process::exact_cpu_seconds(server.pid())? - before);
            }
            let fitting = (numbers.len() as f64 * ROUND_SECONDS / seconds).ceil() as usize;
            let (fitting, next) = (fitting.min(ROUND_REQUESTS_MAX), 4 * numbers.len());
            // The first request also pays for its connection, and for what the server does lazily.
            if numbers.start > 0 && fitting <= next {
                return Ok(numbers.end..numbers.end + fitting);
            }
            numbers = numbers.end..numbers.end + next.min(fitting);
        }
    }

    fn run_round(
        &self,
        at: usize,
        clients: &mut [BlockingClient],
        batches: &[CommandBatch],
    ) -> Result<RoundSample> {
        let (server, dialect, counters) = &self.0[at];
        let events_before = counters.totals()?;
        let before = process::exact_cpu_seconds(server.pid())?;
        let reply_values = send(clients, batches).with_context(|| server.name.clone())?;
        if matches!(dialect, FlagDialect::Eagle { .. }) {
            clients[0].call(&["WAITAOF", "1", "0", "0"])?;
        }
        let cpu_seconds = cpu_seconds_when_idle(server)? - before;
        let written_total = process::disk_bytes(server.pid())?.written;
        let events = counters.since(events_before)?;
        Ok(RoundSample { cpu_seconds, events, written_total, reply_values })
    }
}

/// The core to which EagleDB moves the connections that use several shards. It differs from start
/// to start, and commands on its own keys cost less. So with few keys, the costs of two equal
/// servers can differ by a half.
fn gathering_core(server: &BenchServer) -> Result<Option<String>> {
    let mut client = server.client()?;
    for _ in 0..100 {
        client.call(&["EXISTS", "a", "b", "c", "d", "e", "f", "g", "h"])?;
    }
    let info = client.call(&["CLIENT", "INFO"])?.text()?;
    Ok(info.split_whitespace().find_map(|field| field.strip_prefix("core=")).map(String::from))
}

/// Encodes the requests with these numbers. The templates take turns, batch by batch.
fn encode(
    templates: &[RequestTemplate],
    numbers: Range<usize>,
    pipeline: usize,
) -> Vec<CommandBatch> {
    let (mut rng, mut batches) = (Rng::with_seed(numbers.end as u64), Vec::new());
    for (first, template) in numbers.clone().step_by(pipeline).zip(templates.iter().cycle()) {
        batches.extend(template.encode(first..numbers.end.min(first + pipeline), &mut rng));
    }
    batches
}

/// Every client sends a batch, then all read their replies, and so on. Returns the number of
/// values in the replies.
fn send(clients: &mut [BlockingClient], batches: &[CommandBatch]) -> Result<usize> {
    let (mut values, mut last_value) = (0, Vec::new());
    for batches in batches.chunks(clients.len()) {
        for (client, batch) in clients.iter_mut().zip(batches) {
            client.send(&batch.bytes_with(&last_value))?;
        }
        for (client, batch) in clients.iter_mut().zip(batches) {
            values += client.count_values(batch.commands, &mut last_value)?;
        }
    }
    Ok(values)
}

fn used_memory(client: &mut BlockingClient) -> Result<f64> {
    let info = client.call(&["INFO", "memory"])?.text()?;
    Ok(info_field(&info, "used_memory").context("INFO has no used_memory")?.parse()?)
}

fn cpu_seconds_when_idle(server: &BenchServer) -> Result<f64> {
    let mut seconds = process::exact_cpu_seconds(server.pid())?;
    for _ in 0..IDLE_CHECKS_MAX {
        std::thread::sleep(IDLE_INTERVAL);
        let before = std::mem::replace(&mut seconds, process::exact_cpu_seconds(server.pid())?);
        if seconds - before < IDLE_INTERVAL.as_secs_f64() / 10.0
            && !process::has_runnable_thread(server.pid())?
        {
            break;
        }
    }
    Ok(seconds)
}
