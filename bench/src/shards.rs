//! `eagle-bench shards`: CPU time of commands that need several shards, by the number of shards.
//!
//! Server and load share two cores, so throughput means little, and the server's CPU time per
//! request is compared. [`model`] simulates the busy cores that two CPUs cannot show.

pub(crate) mod model;

use std::env;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use eagle_resp::encode_into;
use fastrand::Rng;

use crate::generator::{LoadGenerator, StopCondition};
use crate::measure::{FILL_PIPELINE, LoadMeasurement, measure, write_keys};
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
/// Computes for about 100 us.
const HEAVY_SCRIPT: &[u8] = b"local sum = 0 for i = 1, 10000 do sum = sum + i end \
                              redis.call('SET', KEYS[1], ARGV[1]) return ARGV[1]";
/// Computes a key, so that it needs all shards.
const ANY_KEY_SCRIPT: &[u8] = b"redis.call('SET', KEYS[1] .. ':copy', ARGV[1]) return ARGV[1]";
/// Two lists on different shards, and their lengths.
const LISTS: [&str; 2] = ["ready", "working"];
const LIST_ITEMS: usize = 10_000;
/// The members of the large set, and of the small one that is intersected with it.
const LARGE_SET_MEMBERS: u32 = 200_000;
const SMALL_SET_MEMBERS: u32 = 10;
/// The length of the last of the lists that `BRPOP` tries. The others are empty.
const QUEUED_JOBS: usize = 20_000;
const PIPELINE: usize = 16;
/// A script that adds jobs to a BullMQ queue and processes them.
const BULLMQ: &str = include_str!("bullmq.js");

/// Arguments of `shards`.
#[derive(clap::Args)]
pub(crate) struct ShardsArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Numbers of shards
    #[arg(long, value_delimiter = ',', default_value = "1,2,8")]
    shards: Vec<usize>,
    /// Only the rows whose names contain one of these
    #[arg(long, value_delimiter = ',')]
    rows: Vec<String>,
    /// Connections
    #[arg(long, default_value_t = 50)]
    connections: usize,
    /// Measurements of each kind; the median is reported
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds per measurement
    #[arg(long, default_value_t = 0.5)]
    seconds: f64,
    /// BullMQ jobs to add and process. They need node, and `EAGLE_NODE_MODULES` from
    /// `deploy/peers.sh`
    #[arg(long, default_value_t = 2000)]
    jobs: u32,
}

/// The commands whose CPU time is measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CommandKind {
    Set,
    Mget,
    Mset,
    Lmove,
    Eval,
    Multi,
    Smove,
    Bitop,
    Sinter,
    Brpop,
    Watch,
}

impl CommandKind {
    const ALL: [(Self, &str); 11] = [
        (Self::Set, "SET"),
        (Self::Mget, "MGET of 10 keys"),
        (Self::Mset, "MSET of 10 keys"),
        (Self::Lmove, "LMOVE"),
        (Self::Eval, "EVAL with one key"),
        (Self::Multi, "MULTI with two SETs"),
        (Self::Smove, "SMOVE, there and back"),
        (Self::Bitop, "BITOP XOR of 10 keys"),
        (Self::Sinter, "SINTER of 10 and 200,000"),
        (Self::Brpop, "BRPOP of 4 lists, and LPUSH"),
        (Self::Watch, "WATCH, and MULTI with a SET"),
    ];

    fn requests(self, keys: &[u32]) -> RequestList {
        let value = vec![b'x'; VALUE_BYTES];
        match self {
            Self::Set => RequestList::set(keys, |_| VALUE_BYTES, None),
            Self::Mset => RequestList::mset(keys, VALUE_BYTES),
            Self::Eval => scripts(SCRIPT, keys),
            Self::Mget => {
                let mget = |numbers: &[u32]| {
                    let names: Vec<_> = numbers.iter().map(|number| key("key", *number)).collect();
                    let args = [&b"MGET"[..]].into_iter().chain(names.iter().map(Vec::as_slice));
                    encoded(&[&args.collect::<Vec<_>>()])
                };
                let (head, element) = (b"*10\r\n".to_vec(), format!("${VALUE_BYTES}\r\n\r\n"));
                let length = head.len() + 10 * (element.len() + VALUE_BYTES);
                let expect = ExpectedReply::Fixed { length, head };
                RequestList::encoded(expect, keys.chunks_exact(10).map(mget))
            }
            Self::Lmove => {
                let lmove = |nth: usize| {
                    let [from, to] = [nth, nth + 1].map(|nth| LISTS[nth % 2].as_bytes());
                    encoded(&[&[b"LMOVE", from, to, b"LEFT", b"RIGHT"]])
                };
                RequestList::encoded(ExpectedReply::bulk(VALUE_BYTES), (0..keys.len()).map(lmove))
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
            // Now and then, another connection is moving the same member.
            Self::Smove => from_text(keys, ":", "1\r\n:1\r\n".len(), |number| {
                format!("SMOVE online idle {number:06}; SMOVE idle online {number:06}")
            }),
            Self::Bitop => from_text(keys, &format!(":{VALUE_BYTES}\r\n"), 0, |number| {
                let name = |nth| key("key", (number + nth) % KEYS).escape_ascii().to_string();
                format!("BITOP XOR bits {}", (0..10).map(name).collect::<Vec<_>>().join(" "))
            }),
            Self::Sinter => {
                let members = SMALL_SET_MEMBERS as usize * "$6\r\n000000\r\n".len();
                let head = format!("*{SMALL_SET_MEMBERS}\r\n");
                from_text(keys, &head, members, |_| "SINTER friends online".to_owned())
            }
            Self::Brpop => {
                // The list's length varies, but always has five digits.
                let head = "*2\r\n$6\r\nqueue3\r\n$3\r\njob\r\n:";
                from_text(keys, head, "20000\r\n".len(), |_| {
                    "BRPOP queue0 queue1 queue2 queue3 0; LPUSH queue3 job".to_owned()
                })
            }
            Self::Watch => from_text(keys, "+OK\r\n+OK\r\n+QUEUED\r\n*1\r\n+OK\r\n", 0, |number| {
                // Nobody writes the watched key, so that no `EXEC` is aborted.
                format!("WATCH {{{number}}}:owner; MULTI; SET {{{number}}}:state 1; EXEC")
            }),
        }
    }
}

/// A request for each key, whose commands are separated by `; `. Its replies are `head`, and then
/// `rest_bytes` more.
fn from_text(
    keys: &[u32],
    head: &str,
    rest_bytes: usize,
    text: impl Fn(u32) -> String,
) -> RequestList {
    let encode = |line: &str| encoded(&[&line.split(' ').map(str::as_bytes).collect::<Vec<_>>()]);
    let request = |number: &u32| text(*number).split("; ").map(encode).collect::<Vec<_>>().concat();
    let expect = ExpectedReply::Fixed { length: head.len() + rest_bytes, head: head.into() };
    RequestList::encoded(expect, keys.iter().map(request))
}

/// One call of a script for each key. It replies with the value that it has written.
fn scripts(script: &[u8], keys: &[u32]) -> RequestList {
    let value = vec![b'x'; VALUE_BYTES];
    let eval = |number: &u32| encoded(&[&[b"EVAL", script, b"1", &key("key", *number), &value]]);
    RequestList::encoded(ExpectedReply::bulk(VALUE_BYTES), keys.iter().map(eval))
}

fn encoded(commands: &[&[&[u8]]]) -> Vec<u8> {
    let mut bytes = Vec::new();
    commands.iter().for_each(|args| encode_into(&mut bytes, args.iter().copied()));
    bytes
}

/// Measures EagleDB with each number of shards, and the peers. The servers take turns.
pub(crate) fn run(arguments: &ShardsArgs) -> Result<()> {
    let setup = &arguments.setup;
    let mut report = BenchReport::new("Commands over several shards", setup.json.as_deref());
    let mut programs: Vec<_> = setup.programs()?.into_iter().skip(1).collect();
    for shards in &arguments.shards {
        let mut program = setup.eagledb(*shards)?;
        program.name = if *shards == 1 { "1 shard".into() } else { format!("{shards} shards") };
        program.arguments.splice(..0, ["--pool", "file"].map(String::from));
        programs.push(program);
    }
    process::pin_this_thread(&setup.both_cores())?;
    report.print_paragraph(&format!(
        "CPU us of the server for each, unless the row says otherwise; EagleDB with its pool; \
         server and load on cores {} and {}, {} connections, median of {} rounds of {} s.",
        setup.server_core,
        setup.generator_core,
        arguments.connections,
        arguments.rounds,
        arguments.seconds
    ));
    let start = |program| BenchServer::start(program, &setup.both_cores());
    let servers = programs.iter().map(start).collect::<Result<Vec<_>>>()?;
    let order = shuffled(0..KEYS, &mut Rng::with_seed(1));
    servers.iter().try_for_each(|server| fill(server, &order))?;
    let headers = programs.iter().map(|program| program.name.as_str());
    let mut table = ReportTable::new(&["command"].into_iter().chain(headers).collect::<Vec<_>>());
    let mut add_row = |name: &str, sample: &dyn Fn(&BenchServer) -> Result<Option<f64>>| {
        if !arguments.rows.is_empty() && !arguments.rows.iter().any(|part| name.contains(part)) {
            return Ok(());
        }
        eprintln!("{name}");
        let mut samples = vec![Vec::new(); servers.len()];
        for _ in 0..arguments.rounds {
            for (server, samples) in servers.iter().zip(&mut samples) {
                samples.extend(sample(server)?);
            }
        }
        let cell = |samples: Vec<f64>| match samples.is_empty() {
            true => "-".to_owned(),
            false => format!("{:.1}", median(samples)),
        };
        table.row([name.to_owned()].into_iter().chain(samples.into_iter().map(cell)).collect());
        anyhow::Ok(())
    };
    for pipeline in [1, PIPELINE] {
        for (kind, name) in CommandKind::ALL {
            let requests = kind.requests(&order);
            add_row(&format!("{name}, pipeline {pipeline}"), &|server| {
                Ok(Some(run_load(arguments, server, &requests, pipeline)?.cpu_us))
            })?;
        }
    }
    add_row("a job of BullMQ, added and processed", &|server| bullmq(server, arguments.jobs))?;
    let [heavy, any_key] = [HEAVY_SCRIPT, ANY_KEY_SCRIPT].map(|script| scripts(script, &order));
    add_row("a heavy script on one key, thousands per second", &|server| {
        Ok(Some(run_load(arguments, server, &heavy, 1)?.rate / 1e3))
    })?;
    add_row("p99 of a GET beside pipelines of scripts on any key, ms", &|server| {
        let reader = GetProbe::start(server.address)?;
        run_load(arguments, server, &any_key, PIPELINE)?;
        Ok(Some(quantile(&reader.stop()?, 0.99)))
    })?;
    report.table("CPU us", &table);
    report.finish()
}

/// Writes the strings, lists and sets.
fn fill(server: &BenchServer, order: &[u32]) -> Result<()> {
    let mut filler = LoadGenerator::connect(server.address, 1)?;
    write_keys(&mut filler, order, |_| VALUE_BYTES, None, FILL_PIPELINE)?;
    let (mut client, item) = (server.client()?, "x".repeat(VALUE_BYTES));
    for list in LISTS {
        client
            .call(&[&["RPUSH", list][..], &vec![item.as_str(); LIST_ITEMS]].concat())?
            .integer()?;
    }
    client.call(&[vec!["RPUSH", "queue3"], vec!["job"; QUEUED_JOBS]].concat())?.integer()?;
    for (set, count) in [("online", LARGE_SET_MEMBERS), ("friends", SMALL_SET_MEMBERS)] {
        // `SMOVE` leaves the last members where they are.
        let numbers = LARGE_SET_MEMBERS - count..LARGE_SET_MEMBERS;
        let members: Vec<String> = numbers.map(|number| format!("{number:06}")).collect();
        let args = ["SADD", set].into_iter().chain(members.iter().map(String::as_str));
        client.call(&args.collect::<Vec<_>>())?.integer()?;
    }
    Ok(())
}

/// Runs one round on new connections, so that moving them to other cores is part of the result.
fn run_load(
    arguments: &ShardsArgs,
    server: &BenchServer,
    requests: &RequestList,
    pipeline: usize,
) -> Result<LoadMeasurement> {
    let mut generator = LoadGenerator::connect(server.address, arguments.connections)?;
    let goal = StopCondition::For(Duration::from_secs_f64(arguments.seconds));
    measure(server, || generator.run(&[requests], pipeline, goal))
}

/// The CPU microseconds per job. `None` without BullMQ.
pub(crate) fn bullmq(server: &BenchServer, jobs: u32) -> Result<Option<f64>> {
    let Some(modules) = env::var_os("EAGLE_NODE_MODULES").filter(|_| jobs > 0) else {
        eprintln!("left out: BullMQ, as EAGLE_NODE_MODULES is not set");
        return Ok(None);
    };
    let before = server.run_seconds()?;
    let status = Command::new("node")
        .args(["-e", BULLMQ, &server.address.port().to_string(), &jobs.to_string(), "jobs"])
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
    fn a_transaction_is_one_request() {
        // All of its replies count as one.
        let requests = CommandKind::Multi.requests(&[1, 2, 3, 4, 5]);
        assert_eq!(requests.len(), 2);
        let replies = b"+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n+OK\r\n";
        assert_eq!(requests.expect.scan(replies).unwrap().replies, 1);
        assert!(requests.bytes()[requests.range(1, 1)].starts_with(b"*1\r\n$5\r\nMULTI\r\n"));
    }
}
