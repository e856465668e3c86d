//! `eagle-bench workloads`: CPU time and written bytes of many commands and sizes, by the number of
//! shards and compared with the peers. The workloads are in `workloads/table.txt`.
//!
//! All servers run at the same time, and get the same bytes in turns, so that noise affects them
//! alike. A round ends when the server has synced and is idle, so it includes background work.

mod results;
mod table;

use std::{ops::Range, path::PathBuf, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use fastrand::Rng;

use crate::{
    client::{BlockingClient, Reply},
    peers::PeerServer,
    process,
    report::{BenchReport, median},
    server::{BenchServer, FlagDialect, ServerProgram},
    setup::SetupArgs,
};
use results::{RequestCost, WorkloadResult};
use table::{DataSet, RequestTemplate, Workload};

const LOAD_PIPELINE: usize = 100;
/// A server is idle if it uses less than a tenth of this interval.
const IDLE_INTERVAL: Duration = Duration::from_millis(3);
const IDLE_CHECKS_MAX: usize = 200;
/// By how much the servers' replies may differ in their number of values. Cursors, and the order
/// in which connections are served, cause small differences.
const REPLY_DIFFERENCE_MAX: f64 = 0.1;

/// Arguments of `workloads`.
#[derive(clap::Args)]
pub(crate) struct WorkloadsArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Numbers of shards. Written bytes are reported for the first
    #[arg(long, value_delimiter = ',', default_value = "1,4")]
    shards: Vec<usize>,
    /// Further builds of EagleDB, which get their own columns
    #[arg(long = "baseline", value_name = "PATHS", value_delimiter = ',')]
    baselines: Vec<PathBuf>,
    /// Measures each data command on small and medium values, in place of the usual rows
    #[arg(long)]
    each_command: bool,
    /// Only the rows whose family or name contains one of these
    #[arg(long, value_delimiter = ',')]
    rows: Vec<String>,
    /// Rounds of each row, after one that warms up; the median CPU time is reported
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u16).range(1..))]
    rounds: u16,
}

/// Pipelined commands that one connection sends at once.
#[derive(Default)]
struct CommandBatch {
    bytes: Vec<u8>,
    commands: usize,
}

/// Measures the selected rows.
pub(crate) fn run(arguments: &WorkloadsArgs) -> Result<()> {
    let (setup, programs) = (&arguments.setup, programs(arguments)?);
    setup.pin_generator()?;
    let eagledb_count = arguments.shards.len() * (1 + arguments.baselines.len());
    let (mut results, mut without_peers) = (Vec::new(), Vec::new());
    let text = if arguments.each_command { &table::COMMANDS_TEXT } else { table::TEXT };
    for mut data in table::parse(text)? {
        data.workloads.retain(|workload| {
            let name = format!("{}: {}", data.family, workload.name);
            arguments.rows.is_empty() || arguments.rows.iter().any(|part| name.contains(part))
        });
        if data.workloads.is_empty() {
            continue;
        }
        let has_peer = programs.len() > eagledb_count;
        ensure!(has_peer || !data.has_peers, "this benchmark needs a peer");
        let programs = if data.has_peers { &programs } else { &programs[..eagledb_count] };
        let servers = start(setup, programs, &data)?;
        for workload in data.workloads {
            eprintln!("{}: {}", data.family, workload.name);
            let costs = measure(programs, &servers, &workload, arguments.rounds.into())?;
            if data.has_peers {
                results.push(WorkloadResult::new(data.family, workload, costs, eagledb_count));
            } else {
                without_peers.push((workload, costs));
            }
        }
    }
    ensure!(
        results.len() + without_peers.len() > 0,
        "no row matches {}",
        arguments.rows.join(" or ")
    );
    let mut report = BenchReport::new("Results", setup.json.as_deref());
    let names: Vec<&str> = programs.iter().map(|program| program.name.as_str()).collect();
    let (eagledbs, others) = names.split_at(eagledb_count);
    if !results.is_empty() {
        results::print(&mut report, (eagledbs, others), &results);
    }
    if !without_peers.is_empty() {
        results::print_without_peers(&mut report, eagledbs, &without_peers);
    }
    report.finish()
}

/// EagleDB with each number of shards, the peers, and the first peer with its AOF.
fn programs(arguments: &WorkloadsArgs) -> Result<Vec<ServerProgram>> {
    let setup = &arguments.setup;
    let default_peers = [PeerServer::Redis8, PeerServer::Valkey];
    let peers = setup.programs_with_default_peers(&default_peers)?.split_off(1);
    let mut eagledbs = setup.eagledb_with_pools(&arguments.shards)?;
    for (number, path) in (1..).zip(&arguments.baselines) {
        for program in setup.eagledb_with_pools(&arguments.shards)? {
            let name = format!("{} of baseline {number}", program.name);
            eagledbs.push(ServerProgram { name, path: path.clone(), ..program });
        }
    }
    let Some(mut with_aof) = peers.first().cloned() else { return Ok(eagledbs) };
    with_aof.name += " with AOF";
    // A child process would rewrite it, whose costs are not counted.
    let options = ["--appendonly", "yes", "--auto-aof-rewrite-percentage", "0"];
    with_aof.arguments.extend(options.map(String::from));
    Ok([eagledbs, peers, vec![with_aof]].concat())
}

/// Starts the servers, and loads a data set into each.
fn start(
    setup: &SetupArgs,
    programs: &[ServerProgram],
    data: &DataSet,
) -> Result<Vec<BenchServer>> {
    let load = |(count, template): &(usize, RequestTemplate)| {
        encode(std::slice::from_ref(template), 0..*count, LOAD_PIPELINE)
    };
    let batches: Vec<CommandBatch> = data.loads.iter().flat_map(load).collect();
    let start = |program: &ServerProgram| {
        let server = match program.dialect {
            FlagDialect::Eagle { shards: 0 | 2.. } => {
                BenchServer::start(program, &setup.both_cores())?
            }
            _ => setup.start(program)?,
        };
        send(&mut [server.client()?], &batches).with_context(|| server.name.clone())?;
        Ok(server)
    };
    programs.iter().map(start).collect()
}

/// Encodes the requests with these numbers. The templates take turns, batch by batch.
fn encode(
    templates: &[RequestTemplate],
    numbers: Range<usize>,
    pipeline: usize,
) -> Vec<CommandBatch> {
    let mut rng = Rng::with_seed(numbers.end as u64);
    let batch = |(first, template): (usize, &RequestTemplate)| {
        let mut batch = CommandBatch::default();
        for number in first..numbers.end.min(first + pipeline) {
            batch.commands += template.encode(number, &mut rng, &mut batch.bytes);
        }
        batch
    };
    numbers.clone().step_by(pipeline).zip(templates.iter().cycle()).map(batch).collect()
}

/// The cost of a request on each server.
fn measure(
    programs: &[ServerProgram],
    servers: &[BenchServer],
    workload: &Workload,
    rounds: usize,
) -> Result<Vec<RequestCost>> {
    let connect =
        |server: &BenchServer| (0..workload.connections).map(|_| server.client()).collect();
    let mut clients = servers.iter().map(connect).collect::<Result<Vec<Vec<_>>>>()?;
    let (mut samples, mut values) = (vec![Vec::new(); servers.len()], vec![0; servers.len()]);
    for round in 0..=rounds {
        let numbers = round * workload.requests..(round + 1) * workload.requests;
        let batches = encode(&workload.templates, numbers, workload.pipeline);
        for (at, server) in servers.iter().enumerate() {
            let before = process::exact_cpu_seconds(server.pid())?;
            values[at] += send(&mut clients[at], &batches).with_context(|| server.name.clone())?;
            if matches!(programs[at].dialect, FlagDialect::Eagle { .. }) {
                clients[at][0].call(&["WAITAOF", "1", "0", "0"])?;
            }
            let seconds = cpu_seconds_when_idle(server)? - before;
            samples[at].push((seconds, process::disk_bytes(server.pid())?.written));
        }
    }
    let is_similar =
        |count: &usize| count.abs_diff(values[0]) as f64 <= values[0] as f64 * REPLY_DIFFERENCE_MAX;
    ensure!(values.iter().all(is_similar), "the servers replied with {values:?} values");
    let requests = workload.requests as f64;
    let cost = |samples: &Vec<(f64, u64)>| RequestCost {
        cpu_us: median(samples[1..].iter().map(|(seconds, _)| seconds * 1e6)) / requests,
        written_bytes: (samples[rounds].1 - samples[0].1) as f64 / rounds as f64 / requests,
    };
    Ok(samples.iter().map(cost).collect())
}

/// Every client sends a batch, then all read their replies, and so on. Returns the number of
/// values in the replies.
fn send(clients: &mut [BlockingClient], batches: &[CommandBatch]) -> Result<usize> {
    let mut values = 0;
    for batches in batches.chunks(clients.len()) {
        for (client, batch) in clients.iter_mut().zip(batches) {
            client.send(&batch.bytes)?;
        }
        for (client, batch) in clients.iter_mut().zip(batches) {
            for _ in 0..batch.commands {
                values += count_values(&client.reply()?)?;
            }
        }
    }
    Ok(values)
}

/// The strings and integers in a reply. Fails if it has an error.
fn count_values(reply: &Reply) -> Result<usize> {
    match reply {
        Reply::Error(line) => bail!("error reply: {line}"),
        Reply::Array(items) => items.iter().flatten().map(count_values).sum(),
        Reply::Bulk(None) => Ok(0),
        _ => Ok(1),
    }
}

fn cpu_seconds_when_idle(server: &BenchServer) -> Result<f64> {
    let mut seconds = process::exact_cpu_seconds(server.pid())?;
    for _ in 0..IDLE_CHECKS_MAX {
        std::thread::sleep(IDLE_INTERVAL);
        let before = std::mem::replace(&mut seconds, process::exact_cpu_seconds(server.pid())?);
        if seconds - before < IDLE_INTERVAL.as_secs_f64() / 10.0 {
            break;
        }
    }
    Ok(seconds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_within_a_reply_fails_the_run() {
        // A failing command of a transaction would otherwise look fast.
        let array = |last| Reply::Array(Some(vec![Reply::Integer(1), Reply::Bulk(None), last]));
        assert_eq!(count_values(&array(Reply::Simple("OK".into()))).unwrap(), 2);
        assert!(count_values(&array(Reply::Error("ERR".into()))).is_err());
    }
}
