//! `eagle-bench one-shard`: CPU time of queues, streams, scripts and transactions on one shard with
//! its pool, compared with a peer without persistence and with its AOF on.
//!
//! All servers run at the same time and take turns, so that noise affects them alike. Only their
//! CPU time is measured, so the speed of the client does not matter.

use anyhow::{Result, bail, ensure};
use eagle_resp::encode_into;
use fastrand::Rng;

use crate::client::{BlockingClient, Reply};
use crate::report::{BenchReport, ReportTable, median};
use crate::server::BenchServer;
use crate::setup::SetupArgs;
use crate::shards::bullmq;

const CONNECTIONS: usize = 50;
/// The range of the random number that replaces `#` at the end of an argument.
const NUMBERS: u32 = 100_000;
const VALUE: &str = "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx";
const LIMITER: &str = "local n = redis.call('INCR', KEYS[1]) \
                       if n == 1 then redis.call('PEXPIRE', KEYS[1], ARGV[1]) end \
                       return {n, redis.call('PTTL', KEYS[1])}";
const JSON_UPDATE: &str = "local user = cjson.decode(redis.call('GET', KEYS[1]) or ARGV[1]) \
                           user.visits = user.visits + 1 local text = cjson.encode(user) \
                           redis.call('SET', KEYS[1], text) return text";
const DOCUMENT: &str = r#"{"visits":1,"name":"Ada Lovelace","mail":"a@example.org",
"tags":["a","bb","ccc"],"score":12.5,"address":{"city":"London","zip":"N1"}}"#;

/// Arguments of `one-shard`.
#[derive(clap::Args)]
pub(crate) struct OneShardArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Requests that each connection sends at once
    #[arg(long, value_delimiter = ',', default_value = "1,16")]
    pipelines: Vec<usize>,
    /// Requests per measurement with the longest pipeline; a quarter of them with the others
    #[arg(long, default_value_t = 32_000, value_parser = clap::value_parser!(u32).range(1..))]
    requests: u32,
    /// Measurements of each kind; the median is reported
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// BullMQ jobs to add and process. They need node, and `EAGLE_NODE_MODULES` from
    /// `deploy/peers.sh`
    #[arg(long, default_value_t = 2000)]
    jobs: u32,
}

/// A row of the results.
struct Workload {
    name: &'static str,
    /// The items of the list `queue` at the start.
    queue_len: usize,
    /// The commands that count as one request.
    commands: &'static [&'static [&'static str]],
}

impl Workload {
    const fn new(name: &'static str, commands: &'static [&'static [&'static str]]) -> Self {
        Self { name, queue_len: 0, commands }
    }

    const fn with_queue(self, queue_len: usize) -> Self {
        Self { queue_len, ..self }
    }

    fn encode(&self, rng: &mut Rng, out: &mut Vec<u8>) {
        for command in self.commands {
            let fill = |arg: &&str| match arg.strip_suffix('#') {
                Some(prefix) => format!("{prefix}{:05}", rng.u32(..NUMBERS)),
                None => (*arg).to_owned(),
            };
            let args: Vec<String> = command.iter().map(fill).collect();
            encode_into(out, args.iter().map(String::as_bytes));
        }
    }
}

const PUSH_POP: &[&[&str]] = &[&["LPUSH", "queue", VALUE], &["RPOP", "queue"]];
const WORKLOADS: &[Workload] = &[
    Workload::new("SET", &[&["SET", "string:#", VALUE]]),
    Workload::new("LMOVE to another list", &[&["LMOVE", "queue", "working", "LEFT", "RIGHT"]])
        .with_queue(40_000),
    Workload::new("LPUSH and RPOP, 100 items", PUSH_POP).with_queue(100),
    Workload::new("LPUSH and RPOP, 10,000 items", PUSH_POP).with_queue(10_000),
    Workload::new(
        "XADD with MAXLEN ~ 1000",
        &[&["XADD", "events", "MAXLEN", "~", "1000", "*", "event", "added", "job", "#"]],
    ),
    Workload::new(
        "XADD and XREADGROUP",
        &[
            &["XADD", "stream", "*", "job", "#"],
            &["XREADGROUP", "GROUP", "group", "worker", "COUNT", "1", "STREAMS", "stream", ">"],
        ],
    ),
    Workload::new("EVAL of a rate limiter", &[&["EVAL", LIMITER, "1", "rate:#", "60000"]]),
    Workload::new("EVAL with cjson", &[&["EVAL", JSON_UPDATE, "1", "user:#", DOCUMENT]]),
    Workload::new(
        "EXEC of INCR, SET and GET",
        &[
            &["MULTI"],
            &["INCR", "count:#"],
            &["SET", "string:#", VALUE],
            &["GET", "string:#"],
            &["EXEC"],
        ],
    ),
];

/// Measures EagleDB and the first peer.
pub(crate) fn run(arguments: &OneShardArgs) -> Result<()> {
    let setup = &arguments.setup;
    ensure!(!arguments.pipelines.contains(&0), "a pipeline has at least one request");
    let programs = setup.programs()?;
    let [eagledb, peer, ..] = &programs[..] else { bail!("this benchmark needs a peer") };
    let mut programs = [eagledb.clone(), peer.clone(), peer.clone()];
    programs[0].arguments.splice(..0, ["--pool", "auto"].map(String::from));
    programs[2].arguments.extend(["--appendonly", "yes"].map(String::from));
    let mut report = BenchReport::new("One shard", setup.json.as_deref());
    report.print_paragraph(&format!(
        "CPU time of the server for each request; {CONNECTIONS} connections, median of {} rounds.",
        arguments.rounds
    ));
    let servers = programs.iter().map(|program| setup.start(program));
    let servers = servers.collect::<Result<Vec<_>>>()?;
    setup.pin_generator()?;
    let (plain, aof) = (format!("vs. {}", peer.name), "vs. the same with AOF");
    let mut table = ReportTable::new(&["request", "pipeline", "EagleDB, us", &plain, aof]);
    let mut compare = |name: &str, pipeline: String, load: &dyn Fn(&BenchServer) -> Result<f64>| {
        eprintln!("{name}");
        let round = |_| servers.iter().map(load).collect::<Result<Vec<f64>>>();
        let rounds = (0..arguments.rounds).map(round).collect::<Result<Vec<_>>>()?;
        let us = |server: usize| median(rounds.iter().map(|round| round[server]));
        let [plain, aof] = [1, 2].map(|peer| format!("{:.2}", us(0) / us(peer)));
        table.row(vec![name.to_owned(), pipeline, format!("{:.1}", us(0)), plain, aof]);
        anyhow::Ok(())
    };
    for &pipeline in &arguments.pipelines {
        let is_longest = arguments.pipelines.iter().all(|other| *other <= pipeline);
        let requests = arguments.requests as usize / if is_longest { 1 } else { 4 };
        for workload in WORKLOADS {
            let load = |server: &BenchServer| measure(server, workload, pipeline, requests);
            compare(workload.name, pipeline.to_string(), &load)?;
        }
    }
    // The first run loads the scripts, and shows whether BullMQ is installed.
    let jobs = |server: &BenchServer| bullmq(server, arguments.jobs);
    if servers.iter().map(jobs).collect::<Result<Option<Vec<_>>>>()?.is_some() {
        compare("a BullMQ job", String::new(), &|server| Ok(jobs(server)?.unwrap_or_default()))?;
    }
    report.table("CPU time", &table);
    report.finish()
}

/// The CPU microseconds per request.
fn measure(
    server: &BenchServer,
    workload: &Workload,
    pipeline: usize,
    requests: usize,
) -> Result<f64> {
    let mut clients = (0..CONNECTIONS).map(|_| server.client()).collect::<Result<Vec<_>>>()?;
    prepare(&mut clients[0], workload)?;
    let (batches, mut rng) = (requests.div_ceil(pipeline), Rng::new());
    let encode = |_| {
        let mut batch = Vec::new();
        (0..pipeline).for_each(|_| workload.encode(&mut rng, &mut batch));
        batch
    };
    let batches: Vec<Vec<u8>> = (0..batches).map(encode).collect();
    let before = server.run_seconds()?;
    for turn in 0..batches.len() + CONNECTIONS {
        let client = &mut clients[turn % CONNECTIONS];
        let awaited = if turn < CONNECTIONS { 0 } else { pipeline * workload.commands.len() };
        for _ in 0..awaited {
            if let Reply::Error(line) = client.reply()? {
                bail!("{} replies to {}: {line}", server.name, workload.name);
            }
        }
        batches.get(turn).map_or(Ok(()), |batch| client.send(batch))?;
    }
    Ok((server.run_seconds()? - before) * 1e6 / (batches.len() * pipeline) as f64)
}

/// Resets the lists and the stream with a group.
fn prepare(client: &mut BlockingClient, workload: &Workload) -> Result<()> {
    client.call(&["DEL", "queue", "working", "stream"])?.integer()?;
    client.expect_ok(&["XGROUP", "CREATE", "stream", "group", "$", "MKSTREAM"])?;
    if workload.queue_len > 0 {
        let push = [vec!["RPUSH", "queue"], vec![VALUE; workload.queue_len]].concat();
        client.call(&push)?.integer()?;
    }
    Ok(())
}
