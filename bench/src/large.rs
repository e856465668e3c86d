//! `eagle-bench large`: how long a `GET` of another key waits during a command that uses most of a
//! large value, how long that command takes, and how much memory it adds. All keys are on one
//! shard.

pub(crate) mod transfer;

use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Result, anyhow, bail};
use eagle_resp::encode_into;
use serde_json::json;

use crate::client::{BlockingClient, Reply};
use crate::pinger::LatencyProbe;
use crate::report::{BenchReport, ReportTable};
use crate::server::BenchServer;
use crate::setup::SetupArgs;

/// For each type: the Lua arguments that add the element `i`, and the commands. `K` is the large
/// key, and `D` a destination. `P` is the last payload, and `#` nine tenths of the elements.
const VALUES: [(&str, &str, &[&str]); 6] = [
    (
        "string",
        "'APPEND', k, redis.sha1hex(i):rep(3):sub(21)",
        &["GET K", "BITOP NOT D K", "COPY K D"],
    ),
    ("hash", "'HSET', k, 'field:' .. i, 'value:' .. i", &["HGETALL K", "DUMP K", "RESTORE D 0 P"]),
    ("list", "'RPUSH', k, 'item:' .. i", &["LRANGE K 0 -1", "LREM K 0 absent", "LPOP K #"]),
    ("set", "'SADD', k, 'member:' .. i", &["SMEMBERS K", "SORT K ALPHA LIMIT 0 9", "SPOP K #"]),
    (
        "sorted set",
        "'ZADD', k, i, 'member:' .. i",
        &["ZRANGE K 0 -1", "ZUNIONSTORE D 1 K", "ZREMRANGEBYSCORE K 0 #"],
    ),
    ("stream", "'XADD', k, i .. '-1', 'user', i", &["XRANGE K - +", "DUMP K", "RESTORE D 0 P"]),
];
const LARGE_KEY: &str = "{a}large";
const DESTINATION: &str = "{a}result";
const ELEMENTS_PER_SCRIPT: u32 = 10_000;
/// The probe sleeps between polls, because the command's client shares its CPU.
const POLL_INTERVAL: Duration = Duration::from_micros(200);
/// The time in which a server ends the background work of the last command.
const PAUSE: Duration = Duration::from_millis(500);

/// Arguments of `large`.
#[derive(clap::Args)]
pub(crate) struct LargeArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Elements of each value
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..))]
    elements: u32,
}

/// Measures all servers.
pub(crate) fn run(arguments: &LargeArgs) -> Result<()> {
    let (setup, elements) = (&arguments.setup, arguments.elements);
    let mut report = BenchReport::new("Very large values", setup.json.as_deref());
    setup.pin_generator()?;
    let programs = setup.programs()?;
    report.print_paragraph(&setup.describe(&programs));
    report.print_paragraph(&format!(
        "Values of {elements} elements; a string has 100 B for each. The longest wait of a GET of \
         another key, the time to the first byte of the reply, and the growth of the peak memory."
    ));
    let mut table = ReportTable::new(&[
        "server",
        "value",
        "command",
        "longest GET ms",
        "command ms",
        "added MB",
    ]);
    let mut raw = Vec::new();
    for (kind, add, commands) in VALUES {
        for program in &programs {
            let (server, mut payload) = (setup.start(program)?, Vec::new());
            let mut client = server.client()?;
            fill(&mut client, add, elements)?;
            for line in commands {
                client.call(&["UNLINK", DESTINATION])?;
                let (reply, figures) =
                    measure(&server, &mut client, &encode(line, elements, &payload))?;
                match reply {
                    Reply::Error(error) => bail!("{line} failed on {}: {error}", program.name),
                    Reply::Bulk(Some(bytes)) => payload = bytes,
                    _ => {}
                }
                raw.push(json!({"server": program.name, "value": kind, "command": line,
                    "longest_get_ms": figures[0], "command_ms": figures[1],
                    "added_mb": figures[2]}));
                let names = [program.name.as_str(), kind, line].map(str::to_owned);
                table.row([names, figures.map(|figure| format!("{figure:.0}"))].concat());
            }
        }
    }
    report.table("stalls", &table);
    report.add_json("stall_measurements", raw.into());
    report.finish()
}

fn fill(client: &mut BlockingClient, add: &str, elements: u32) -> Result<()> {
    let script = format!(
        "local k = KEYS[1] for i = 0 + ARGV[1], ARGV[2] - 1 do redis.call({add}) end return 1"
    );
    for first in (0..elements).step_by(ELEMENTS_PER_SCRIPT as usize) {
        let [first, end] =
            [first, elements.min(first + ELEMENTS_PER_SCRIPT)].map(|it| it.to_string());
        client.call(&["EVAL", &script, "1", LARGE_KEY, &first, &end])?.integer()?;
    }
    Ok(())
}

fn encode(line: &str, elements: u32, payload: &[u8]) -> Vec<u8> {
    let (most, mut request) = ((elements / 10 * 9).to_string(), Vec::new());
    let args = line.split(' ').map(|word| match word {
        "K" => LARGE_KEY.as_bytes(),
        "D" => DESTINATION.as_bytes(),
        "P" => payload,
        "#" => most.as_bytes(),
        _ => word.as_bytes(),
    });
    encode_into(&mut request, args.collect::<Vec<_>>());
    request
}

/// The reply to a request, and the three figures of its row.
fn measure(
    server: &BenchServer,
    client: &mut BlockingClient,
    request: &[u8],
) -> Result<(Reply, [f64; 3])> {
    let mut probe = LatencyProbe::with_request(server.address, &["GET", "{a}other"], b"$-1\r\n")?;
    thread::sleep(PAUSE);
    // This resets the peak.
    std::fs::write(format!("/proc/{}/clear_refs", server.pid()), "5")?;
    let (before, started) = (server.peak_resident_bytes()?, Instant::now());
    let (duration, reply) = thread::scope(|scope| {
        let command = scope.spawn(|| -> Result<_> {
            client.send(request)?;
            while !client.has_reply()? {
                thread::sleep(POLL_INTERVAL);
            }
            Ok((started.elapsed(), client.reply()?))
        });
        while !command.is_finished() {
            probe.poll()?;
            thread::sleep(POLL_INTERVAL);
        }
        command.join().map_err(|_| anyhow!("the client has panicked"))?
    })?;
    let longest_ms = probe.take_latencies().longest_ms();
    let added = server.peak_resident_bytes()?.saturating_sub(before) >> 20;
    Ok((reply, [longest_ms, duration.as_secs_f64() * 1e3, added as f64]))
}
