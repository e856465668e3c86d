//! `eagle-bench million`: single commands on collections of a million elements.
//!
//! A core serves one command at a time, so each of these delays all clients of its shard, and
//! should take less than a millisecond. Commands that are inherently O(N) are omitted, except those
//! that remove a consumer or a group.

use std::time::Instant;

use anyhow::{Result, ensure};
use eagle_resp::encode_into;
use serde_json::json;

use crate::client::{BlockingClient, Reply};
use crate::report::{BenchReport, ReportTable};
use crate::server::ServerProgram;
use crate::setup::SetupArgs;

/// How often each command is sent. The fastest time is reported, since the machine may delay the
/// others.
const REPETITIONS: usize = 3;
/// Elements that one request adds.
const ELEMENTS_PER_REQUEST: u32 = 1000;

/// The commands for each type. They leave most elements in place.
const COMMANDS: [(&str, &str); 5] = [
    (
        "list",
        "LPUSH l a|RPUSH l a|LPOP l|RPOP l|LINDEX l 500000|LSET l 500000 q|LLEN l|\
         LRANGE l 500000 500010|LRANGE l -10 -1|LPOP l 10|LMOVE l l LEFT RIGHT|\
         LMPOP 1 l LEFT COUNT 5|LTRIM l 1 -2",
    ),
    (
        "set",
        "SADD s zz|SREM s e5|SISMEMBER s e77|SMISMEMBER s e1 e2|SCARD s|SPOP s|SPOP s 5|\
         SRANDMEMBER s|SRANDMEMBER s 10|SRANDMEMBER s -10|SSCAN s 0 COUNT 10|SMOVE s other e99",
    ),
    (
        "sorted set",
        "ZADD z 5.5 q|ZREM z e7|ZSCORE z e500|ZINCRBY z 100000 e600|ZRANK z e700000|\
         ZREVRANK z e700|ZCOUNT z 100 900000|ZLEXCOUNT z - +|ZRANGE z 500000 500010|\
         ZRANGE z 100 110 REV|ZRANGEBYSCORE z 400000 500000 LIMIT 50000 5|ZPOPMIN z|ZPOPMAX z 5|\
         ZRANDMEMBER z 10|ZSCAN z 0 COUNT 10|ZREMRANGEBYRANK z 500 510|ZMPOP 1 z MIN",
    ),
    (
        "hash",
        "HSET h e5 9|HGET h e6|HDEL h e7|HINCRBY h e8 2|HLEN h|HRANDFIELD h 5|HSCAN h 0 COUNT 10|\
         HMGET h e1 e2 e3|HEXISTS h e4",
    ),
    (
        "stream",
        "XADD x * f v|XLEN x|XRANGE x 500000 + COUNT 5|XREVRANGE x + - COUNT 5|XDEL x 700000-0|\
         XREAD COUNT 5 STREAMS x 600000|XREADGROUP GROUP new c COUNT 10 STREAMS x >|\
         XACK x g 5000-0|XPENDING x g|XPENDING x g - + 10|XPENDING x g 500000 + 10 c|\
         XCLAIM x g d 0 6000-0|XAUTOCLAIM x g d 0 500000 COUNT 10|XINFO STREAM x|XINFO GROUPS x|\
         XINFO CONSUMERS x g|XTRIM x MAXLEN ~ 999000|XGROUP CREATECONSUMER x g e",
    ),
];

/// Commands that remove a part of the pending entries. Each is sent once.
const REMOVALS: [(&str, &str); 3] = [
    ("5 % of the pending entries", "XGROUP DELCONSUMER x g few"),
    ("45 % of them", "XGROUP DELCONSUMER x g many"),
    ("the other 50 %", "XGROUP DESTROY x g"),
];

/// Arguments of `million`.
#[derive(clap::Args)]
pub(crate) struct MillionArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Elements of each collection
    #[arg(long, default_value_t = 1_000_000)]
    elements: u32,
}

/// Measures all servers.
pub(crate) fn run(arguments: &MillionArgs) -> Result<()> {
    let mut report =
        BenchReport::new("Commands on a million elements", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let programs = arguments.setup.programs()?;
    report.print_paragraph(&format!(
        "{} Collections of {} elements. Round trips, the quickest of {REPETITIONS}.",
        arguments.setup.describe(&programs),
        arguments.elements
    ));
    let mut table = ReportTable::new(&["server", "type", "commands", "slowest", "ms"]);
    let mut raw = Vec::new();
    for program in &programs {
        for (kind, all) in measure(arguments, program)? {
            let slowest = all.iter().max_by(|one, other| one.1.total_cmp(&other.1));
            let (command, ms) = slowest.copied().unwrap_or_default();
            table.row(vec![
                program.name.clone(),
                kind.to_owned(),
                all.len().to_string(),
                command.to_owned(),
                format!("{ms:.2}"),
            ]);
            raw.extend(all.iter().map(
                |(command, ms)| json!({"server": program.name, "command": command, "ms": ms}),
            ));
        }
    }
    report.table("commands", &table);
    report.add_json("measurements", raw.into());
    report.finish()
}

/// The milliseconds of each command, by type.
type TimingsByType = Vec<(&'static str, Vec<(&'static str, f64)>)>;

fn measure(arguments: &MillionArgs, program: &ServerProgram) -> Result<TimingsByType> {
    let server = arguments.setup.start(program)?;
    let mut client = server.client()?;
    fill(&mut client, arguments.elements)?;
    let mut timed = Vec::new();
    for (kind, commands) in COMMANDS {
        let mut all = Vec::new();
        for command in commands.split('|') {
            let args: Vec<&str> = command.split(' ').collect();
            let mut best = f64::INFINITY;
            for _ in 0..REPETITIONS {
                let sent = Instant::now();
                let reply = client.call(&args)?;
                best = best.min(sent.elapsed().as_secs_f64() * 1000.0);
                ensure!(!matches!(reply, Reply::Error(_)), "{command}: {reply:?}");
            }
            all.push((command, best));
        }
        timed.push((kind, all));
    }
    for (part, command) in REMOVALS {
        let sent = Instant::now();
        let reply = client.call(&command.split(' ').collect::<Vec<_>>())?;
        timed.push((part, vec![(command, sent.elapsed().as_secs_f64() * 1000.0)]));
        ensure!(matches!(reply, Reply::Integer(1..)), "{command}: {reply:?}");
    }
    Ok(timed)
}

/// Creates a collection of each type, and a stream that three consumers have read completely.
fn fill(client: &mut BlockingClient, elements: u32) -> Result<()> {
    for first in (0..elements).step_by(ELEMENTS_PER_REQUEST as usize) {
        let numbers = first..elements.min(first + ELEMENTS_PER_REQUEST);
        let (mut requests, mut count) = (Vec::new(), 4);
        let names: Vec<String> = numbers.clone().map(|number| format!("e{number}")).collect();
        let scores: Vec<String> = numbers.clone().map(|number| number.to_string()).collect();
        let each = || names.iter().map(String::as_bytes);
        let with_score = |is_first: bool| {
            names.iter().zip(&scores).flat_map(move |(name, score)| {
                let pair = if is_first { [score, name] } else { [name, score] };
                pair.map(|word| word.as_bytes())
            })
        };
        let mut add = |command: &str, key: &str, args: Vec<&[u8]>| {
            let args = [command.as_bytes(), key.as_bytes()].into_iter().chain(args);
            encode_into(&mut requests, args.collect::<Vec<_>>());
        };
        add("RPUSH", "l", each().collect());
        add("SADD", "s", each().collect());
        add("ZADD", "z", with_score(true).collect());
        add("HSET", "h", with_score(false).collect());
        for number in numbers {
            let id = format!("{}-0", number + 1);
            add("XADD", "x", vec![id.as_bytes(), b"f", b"v"]);
            count += 1;
        }
        client.send(&requests)?;
        for _ in 0..count {
            let reply = client.reply()?;
            ensure!(!matches!(reply, Reply::Error(_)), "{reply:?}");
        }
    }
    client.expect_ok(&["XGROUP", "CREATE", "x", "g", "0"])?;
    client.expect_ok(&["XGROUP", "CREATE", "x", "new", "0"])?;
    let turns = [("few", "10"), ("many", "90"), ("c", "100")].into_iter().cycle();
    for (consumer, count) in turns.take(3 * elements.div_ceil(200) as usize) {
        client.call(&[
            "XREADGROUP",
            "GROUP",
            "g",
            consumer,
            "COUNT",
            count,
            "STREAMS",
            "x",
            ">",
        ])?;
    }
    Ok(())
}
