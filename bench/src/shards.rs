//! `eagle-bench shards`: CPU time of commands that need several shards, by the number of shards.
//!
//! Server and load share two cores, so throughput means little, and the server's CPU time per
//! request is compared. With one connection all other cores sleep, and are lent to the client's
//! core. With many connections most cores are busy, and get messages.

use std::env;
use std::net::TcpStream;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use eagle_resp::encode_into;
use fastrand::Rng;

use crate::client::BlockingClient;
use crate::crossing::{home_core, shard_of_key};
use crate::generator::{LoadGenerator, StopCondition};
use crate::measure::{FILL_PIPELINE, measure, write_keys};
use crate::process;
use crate::reader::GetProbe;
use crate::replies::ExpectedReply;
use crate::report::{BenchReport, ReportTable, median, quantile};
use crate::requests::{RequestList, key, shuffled};
use crate::server::BenchServer;
use crate::setup::SetupArgs;

/// The number of keys.
const KEYS: u32 = 100_000;
/// Bytes of a value.
const VALUE_BYTES: usize = 64;
const SCRIPT: &[u8] = b"redis.call('SET', KEYS[1], ARGV[1]) return redis.call('GET', KEYS[1])";
/// A script that adds jobs to a BullMQ queue and processes them.
const BULLMQ: &str = include_str!("bullmq.js");

/// Arguments of `shards`.
#[derive(clap::Args)]
pub(crate) struct ShardsArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Numbers of shards
    #[arg(long, value_delimiter = ',', default_value = "1,2,4,8")]
    shards: Vec<usize>,
    /// Connections, each with one request in flight
    #[arg(long, default_value_t = 20)]
    connections: usize,
    /// Measurements of each kind; the median is reported
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds per measurement
    #[arg(long, default_value_t = 2.0)]
    seconds: f64,
    /// BullMQ jobs to add and process. They need node, and `EAGLE_NODE_MODULES` from
    /// `deploy/peers.sh`
    #[arg(long, default_value_t = 2000)]
    jobs: u32,
}

/// The measured commands, except for BullMQ.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommandKind {
    GetAtHome,
    Get,
    Set,
    Mset,
    Eval,
    Multi,
    Mix,
}

impl CommandKind {
    const ALL: [(Self, &str); 7] = [
        (Self::GetAtHome, "GET of the own core's key"),
        (Self::Get, "GET of another core's key"),
        (Self::Set, "SET of another core's key"),
        (Self::Mset, "MSET of 10 keys"),
        (Self::Eval, "EVAL with one key"),
        (Self::Multi, "MULTI with two SETs"),
        (Self::Mix, "nine GETs and an EVAL, each"),
    ];

    fn requests(self, keys: &[u32]) -> RequestList {
        let value = vec![b'x'; VALUE_BYTES];
        let eval = |number: u32| encoded(&[&[b"EVAL", SCRIPT, b"1", &key("key", number), &value]]);
        match self {
            Self::GetAtHome | Self::Get => RequestList::get(keys, VALUE_BYTES),
            Self::Set => RequestList::set(keys, |_| VALUE_BYTES, None),
            Self::Mset => RequestList::mset(keys, VALUE_BYTES),
            Self::Eval => RequestList::encoded(
                ExpectedReply::bulk(VALUE_BYTES),
                keys.iter().copied().map(eval),
            ),
            Self::Mix => {
                let get = |number| encoded(&[&[b"GET", &key("key", number)]]);
                let each = |(at, number)| if at % 10 == 0 { eval(number) } else { get(number) };
                let requests = keys.iter().copied().enumerate().map(each);
                RequestList::encoded(ExpectedReply::bulk(VALUE_BYTES), requests)
            }
            Self::Multi => {
                let head = b"+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n+OK\r\n".to_vec();
                let pair = |pair: &[u32]| {
                    let [first, second] = [0, 1].map(|at| key("key", pair[at]));
                    let sets: [&[&[u8]]; 2] =
                        [&[b"SET", &first, &value], &[b"SET", &second, &value]];
                    encoded(&[&[b"MULTI"], sets[0], sets[1], &[b"EXEC"]])
                };
                let expect = ExpectedReply::Fixed { length: head.len(), head };
                RequestList::encoded(expect, keys.chunks_exact(2).map(pair))
            }
        }
    }
}

fn encoded(commands: &[&[&[u8]]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    commands.iter().for_each(|args| encode_into(&mut bytes, args.iter().copied()));
    bytes
}

/// Measures EagleDB with each number of shards, and the peers.
pub(crate) fn run(arguments: &ShardsArgs) -> Result<()> {
    let setup = &arguments.setup;
    let mut report = BenchReport::new("Commands over several shards", setup.json.as_deref());
    let mut programs: Vec<_> =
        setup.programs()?.into_iter().skip(1).map(|program| (program, 1)).collect();
    for shards in &arguments.shards {
        let mut program = setup.eagledb(*shards)?;
        program.name = if *shards == 1 { "1 shard".into() } else { format!("{shards} shards") };
        programs.push((program, *shards));
    }
    process::pin_this_thread(&setup.both_cores())?;
    report.print_paragraph(&format!(
        "CPU us of the server for each; server and load on cores {} and {}, {} connections, \
         median of {} rounds of {} s.",
        setup.server_core,
        setup.generator_core,
        arguments.connections,
        arguments.rounds,
        arguments.seconds
    ));
    let bullmq_rows = [
        "a job of BullMQ",
        "p99 of a GET beside BullMQ, us",
        "a job of BullMQ with a hash tag",
        "p99 of a GET beside that, us",
    ];
    let names = CommandKind::ALL.iter().map(|(_, name)| *name).chain(bullmq_rows);
    let mut rows: Vec<Vec<String>> = names.map(|name| vec![name.to_owned()]).collect();
    for (program, shards) in &programs {
        eprintln!("{}", program.name);
        let server = BenchServer::start(program, &setup.both_cores())?;
        for (row, result) in rows.iter_mut().zip(measure_all(arguments, &server, *shards)?) {
            row.push(result.map_or("-".to_owned(), |result| format!("{result:.1}")));
        }
    }
    let headers = programs.iter().map(|(program, _)| program.name.as_str());
    let mut table = ReportTable::new(&["command"].into_iter().chain(headers).collect::<Vec<_>>());
    rows.into_iter().for_each(|row| table.row(row));
    report.table("CPU us", &table);
    report.finish()
}

/// CPU microseconds of each kind, in the order of the table.
fn measure_all(
    arguments: &ShardsArgs,
    server: &BenchServer,
    shards: usize,
) -> Result<Vec<Option<f64>>> {
    let order = shuffled(0..KEYS, &mut Rng::with_seed(1));
    let (mut streams, mut homes): (Vec<TcpStream>, Vec<usize>) = (Vec::new(), Vec::new());
    for _ in 0..arguments.connections {
        let mut client = server.client()?;
        homes.push(if shards == 1 { 0 } else { home_of(&mut client)? });
        streams.push(client.into_stream());
    }
    let mut generator = LoadGenerator::from_streams(streams, |number| homes[number])?;
    let mut filler = LoadGenerator::connect(server.address, 1)?;
    write_keys(&mut filler, &order, |_| VALUE_BYTES, None, FILL_PIPELINE)?;
    let mut results = Vec::new();
    for (load, _) in CommandKind::ALL {
        let lists: Vec<RequestList> =
            (0..shards).map(|home| load.requests(&keys_for(load, &order, home, shards))).collect();
        let lists: Vec<&RequestList> = lists.iter().collect();
        let goal = StopCondition::For(Duration::from_secs_f64(arguments.seconds));
        let measures = (0..arguments.rounds)
            .map(|_| measure(server, || generator.run(&lists, 1, goal)))
            .collect::<Result<Vec<_>>>()?;
        results.push(Some(median(measures.iter().map(|measure| measure.cpu_us))));
    }
    results.extend(measure_bullmq(arguments, server, "jobs")?);
    // Peers reject the directive, and do not need it.
    server.client()?.call(&["CONFIG", "SET", "script-keys-share-tag", "yes"])?;
    results.extend(measure_bullmq(arguments, server, "{jobs}")?);
    Ok(results)
}

/// The CPU microseconds per job in this queue, and the p99 latency of another client's GET in
/// microseconds.
fn measure_bullmq(
    arguments: &ShardsArgs,
    server: &BenchServer,
    queue: &str,
) -> Result<[Option<f64>; 2]> {
    let jobs = (0..arguments.rounds).map(|_| bullmq(server, arguments.jobs, queue));
    let jobs = jobs.collect::<Result<Option<Vec<f64>>>>()?;
    // A separate run, because these GETs take CPU time too.
    let reader = GetProbe::start(server.address)?;
    let has_run = bullmq(server, arguments.jobs, queue)?.is_some();
    let delays_ms = reader.stop()?;
    Ok([jobs.map(median), has_run.then(|| quantile(&delays_ms, 0.99) * 1e3)])
}

fn home_of(client: &mut BlockingClient) -> Result<usize> {
    let info = client.call(&["CLIENT", "INFO"])?.text()?;
    home_core(&info).with_context(|| format!("CLIENT INFO tells no core=: {info}"))
}

/// The keys that connections of a core use.
fn keys_for(load: CommandKind, order: &[u32], home: usize, shards: usize) -> Vec<u32> {
    let owner = match load {
        CommandKind::GetAtHome => Some(home),
        CommandKind::Get | CommandKind::Set => Some((home + 1) % shards),
        _ => None,
    };
    let is_used = |number: &u32| {
        owner.is_none_or(|owner| shard_of_key(&key("key", *number), shards) == owner)
    };
    order.iter().copied().filter(is_used).collect()
}

/// The CPU microseconds per job. `None` without BullMQ.
fn bullmq(server: &BenchServer, jobs: u32, queue: &str) -> Result<Option<f64>> {
    let Some(modules) = env::var_os("EAGLE_NODE_MODULES").filter(|_| jobs > 0) else {
        eprintln!("left out: BullMQ, as EAGLE_NODE_MODULES is not set");
        return Ok(None);
    };
    let before = server.run_seconds()?;
    let status = Command::new("node")
        .args(["-e", BULLMQ, &server.address.port().to_string(), &jobs.to_string(), queue])
        .env("NODE_PATH", modules)
        .status()
        .context("cannot run node")?;
    ensure!(status.success(), "BullMQ failed: {status}");
    Ok(Some((server.run_seconds()? - before) * 1e6 / f64::from(jobs)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn single_keys_belong_to_the_next_shard() {
        // A connection's home core owns none of the keys of its GETs, but some of those of its
        // MSETs.
        let order: Vec<u32> = (0..1000).collect();
        for (home, next) in [(0, 1), (2, 0)] {
            let shards_of = |load| {
                let keys = keys_for(load, &order, home, 3).into_iter();
                let mut shards: Vec<usize> =
                    keys.map(|number| shard_of_key(&key("key", number), 3)).collect();
                shards.sort_unstable();
                shards.dedup();
                shards
            };
            assert_eq!(shards_of(CommandKind::GetAtHome), [home]);
            assert_eq!(shards_of(CommandKind::Get), [next]);
            assert_eq!(shards_of(CommandKind::Mset), [0, 1, 2]);
        }
    }

    #[test]
    fn a_transaction_is_one_request() {
        // All of its replies count as one.
        let requests = CommandKind::Multi.requests(&[1, 2, 3, 4, 5]);
        assert_eq!(requests.len(), 2);
        let replies = b"+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n+OK\r\n";
        assert_eq!(requests.expect.scan(replies).unwrap().replies, 1);
        assert!(requests.bytes()[requests.range(1, 1)].starts_with(b"*1\r\n$5\r\nMULTI\r\n"));
    }
}
