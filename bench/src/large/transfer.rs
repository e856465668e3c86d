//! `eagle-bench transfer`: the server's CPU time for `GET`, `MGET` and `SET` of short and long
//! values, with and without TLS. The servers take turns in each round.

use std::time::Duration;

use anyhow::Result;
use eagle_resp::encode_into;
use serde_json::json;

use crate::client::connect;
use crate::generator::{LoadGenerator, LoadStream, StopCondition};
use crate::measure::{measure, write_keys};
use crate::replies::ExpectedReply;
use crate::report::{BenchReport, ReportTable, median};
use crate::requests::{RequestList, key, varied_size};
use crate::security::TlsSetup;
use crate::server::BenchServer;
use crate::setup::SetupArgs;

/// The values of one size take about so many bytes, in at most so many keys.
const DATA_BYTES: usize = 20_000_000;
const KEYS_MAX: usize = 10_000;
const TRANSPORTS: [&str; 2] = ["plain", "TLS"];

/// Arguments of `transfer`.
#[derive(clap::Args)]
pub(crate) struct TransferArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// Bytes of a value
    #[arg(long, value_delimiter = ',', default_value = "100,20000,100000,1000000")]
    value_bytes: Vec<usize>,
    /// Connections of each kind
    #[arg(long, default_value_t = 16)]
    connections: usize,
    /// Measurements of each row; the median is reported
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// Seconds per measurement
    #[arg(long, default_value_t = 0.5)]
    seconds: f64,
}

/// A server with a generator for each transport.
struct LoadedServer {
    generators: [LoadGenerator; TRANSPORTS.len()],
    server: BenchServer,
    _tls: TlsSetup,
}

/// Measures all servers.
pub(crate) fn run(arguments: &TransferArgs) -> Result<()> {
    let TransferArgs { setup, connections, rounds, seconds, .. } = arguments;
    let mut report = BenchReport::new("Long values and TLS", setup.json.as_deref());
    setup.pin_generator()?;
    let (mut programs, mut servers) = (setup.programs()?, Vec::new());
    report.print_paragraph(&setup.describe(&programs));
    report.print_paragraph(&format!(
        "CPU us per request. {connections} connections, median of {rounds} rounds of {seconds} s."
    ));
    for program in &mut programs {
        let tls = TlsSetup::new()?;
        program.arguments.extend(tls.arguments.iter().cloned());
        let server = setup.start(program)?;
        let plain = (0..*connections).map(|_| Ok(LoadStream::Plain(connect(server.address)?)));
        let plain = LoadGenerator::from_streams(plain.collect::<Result<_>>()?)?;
        let generators = [plain, tls.generator(*connections)?];
        servers.push(LoadedServer { generators, server, _tls: tls });
    }
    let names = programs.iter().map(|program| program.name.as_str());
    let columns = Vec::from_iter(["command", "value bytes", "connection"].into_iter().chain(names));
    let mut table = ReportTable::new(&columns);
    for &bytes in &arguments.value_bytes {
        let keys = Vec::from_iter(0..(DATA_BYTES / bytes.max(1)).clamp(10, KEYS_MAX) as u32);
        for loaded in &mut servers {
            write_keys(&mut loaded.generators[0], &keys, |_| bytes, None, 1)?;
        }
        // A key's size varies, so that few values fit the place of their predecessors.
        let set = |(&number, generation)| {
            let value = vec![b'x'; varied_size(bytes, number, generation)];
            let mut request = Vec::new();
            encode_into(&mut request, [&b"SET"[..], &key("key", number), &value]);
            request
        };
        let sets = keys.iter().cycle().zip(0..4 * keys.len() as u32).map(set);
        for (name, requests) in [
            ("GET", RequestList::get(&keys, bytes)),
            ("MGET of 10", RequestList::mget(&keys, bytes)),
            ("SET", RequestList::encoded(ExpectedReply::simple("OK"), sets)),
        ] {
            for (nth, transport) in TRANSPORTS.into_iter().enumerate() {
                let medians = measure_row(arguments, &mut servers, nth, &requests)?;
                report.add_json(&format!("{name}, {bytes} B, {transport}"), json!(medians));
                let mut row = vec![name.into(), bytes.to_string(), transport.into()];
                row.extend(medians.iter().map(|us| format!("{us:.1}")));
                table.row(row);
            }
        }
    }
    report.table("medians", &table);
    report.finish()
}

/// The median CPU time of each server, in microseconds per request.
fn measure_row(
    arguments: &TransferArgs,
    servers: &mut [LoadedServer],
    transport: usize,
    requests: &RequestList,
) -> Result<Vec<f64>> {
    let goal = StopCondition::For(Duration::from_secs_f64(arguments.seconds));
    let mut times = vec![Vec::new(); servers.len()];
    for _ in 0..arguments.rounds {
        for (LoadedServer { generators, server, .. }, times) in servers.iter_mut().zip(&mut times) {
            times.push(measure(server, || generators[transport].run(requests, 1, goal))?.cpu_us);
        }
    }
    Ok(times.iter().map(|times| median(times.iter().copied())).collect())
}
