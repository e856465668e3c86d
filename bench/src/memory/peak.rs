//! `eagle-bench memory --peak-at`: the memory that a container must have for a given `maxmemory`.
//!
//! Keys are overwritten at full speed: alone, during a `BGSAVE`, and during a full sync. A peak is
//! the server's anonymous memory, plus the pages that were copied for its child if it forks.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;

use crate::{
    client::info_field,
    generator::{LoadGenerator, StopCondition},
    process::anonymous_bytes,
    replies::ExpectedReply,
    report::{BenchReport, ReportTable},
    requests::{RequestList, shuffled},
    server::{BenchServer, FlagDialect, ServerProgram},
    setup::SetupArgs,
};

const VALUE_BYTES: usize = 4000;
/// The values fill 84 % of `maxmemory`.
const KEYS_PER_MIB: u32 = 220;
const CONNECTIONS: usize = 4;
const PIPELINE: usize = 16;
/// The load between two samples, and the bounds on the duration of a phase.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(20);
const PHASE_MIN: Duration = Duration::from_secs(3);
const PHASE_MAX: Duration = Duration::from_secs(120);

pub(super) fn run(setup: &SetupArgs, maxmemory_mib: u32) -> Result<()> {
    let mut report = BenchReport::new("Peak memory", setup.json.as_deref());
    setup.pin_generator()?;
    let mut programs = setup.programs()?;
    programs.splice(..1, setup.eagledb_with_pools(&[1, 4])?);
    report.print_paragraph(&format!(
        "{} Peak MiB at a maxmemory of {maxmemory_mib} MiB, and the MB written a second.",
        setup.describe(&programs)
    ));
    // A value that compresses well would make snapshots unrealistically short.
    let mut rng = Rng::with_seed(1);
    let value = Vec::from_iter((0..VALUE_BYTES).map(|_| rng.u8(..)));
    let keys = shuffled(0..maxmemory_mib * KEYS_PER_MIB, &mut rng);
    let set = |key: &u32| eagle_resp::encode(&[b"SET", key.to_string().as_bytes(), &value]);
    let requests = RequestList::encoded(ExpectedReply::simple("OK"), keys.iter().map(set));
    let mut table = ReportTable::new(&["server", "overwrites", "BGSAVE", "full sync", "replica"]);
    for mut program in programs {
        program.arguments.extend(["--maxmemory".to_owned(), format!("{maxmemory_mib}mb")]);
        table.row(measure(setup, &program, &requests)?);
    }
    report.table("peak_mib", &table);
    report.finish()
}

fn measure(
    setup: &SetupArgs,
    program: &ServerProgram,
    requests: &RequestList,
) -> Result<Vec<String>> {
    let (primary, replica) = (setup.start(program)?, setup.start(program)?);
    let mut client = primary.client()?;
    if matches!(program.dialect, FlagDialect::Redis) {
        // Otherwise its full sync may never end under this load.
        client.expect_ok(&["CONFIG", "SET", "client-output-buffer-limit", "replica 0 0 0"])?;
    }
    client.expect_ok(&["CONFIG", "SET", "repl-diskless-sync-delay", "0"])?;
    let mut generator = LoadGenerator::connect(primary.address, CONNECTIONS)?;
    generator.run(requests, PIPELINE, StopCondition::Once)?;
    let (mut row, mut replica_peak) = (vec![program.name.clone()], 0);
    let mut phase = |is_done: &dyn Fn() -> Result<bool>| {
        let (started, mut peak, mut count) = (Instant::now(), 0, 0);
        while started.elapsed() < PHASE_MIN || !is_done()? {
            ensure!(started.elapsed() < PHASE_MAX, "a phase of {} did not end", program.name);
            count +=
                generator.run(requests, PIPELINE, StopCondition::For(SAMPLE_INTERVAL))?.requests;
            let copied = match program.dialect {
                FlagDialect::Redis => info(&primary, "current_cow_size")?.parse()?,
                _ => 0,
            };
            peak = peak.max(anonymous_bytes(primary.pid())? + copied);
            replica_peak = replica_peak.max(anonymous_bytes(replica.pid())?);
        }
        let rate = count as f64 * VALUE_BYTES as f64 / 1e6 / started.elapsed().as_secs_f64();
        Ok(format!("{} ({rate:.0} MB/s)", peak >> 20))
    };
    row.push(phase(&|| Ok(true))?);
    client.call(&["BGSAVE"])?.text()?;
    row.push(phase(&|| Ok(info(&primary, "rdb_bgsave_in_progress")? == "0"))?);
    ensure!(info(&primary, "rdb_last_bgsave_status")? == "ok", "the snapshot failed");
    let (ip, port) = (primary.address.ip().to_string(), primary.address.port().to_string());
    replica.client()?.expect_ok(&["REPLICAOF", &ip, &port])?;
    row.push(phase(&|| Ok(info(&replica, "master_link_status")? == "up"))?);
    phase(&|| Ok(true))?;
    row.push((replica_peak >> 20).to_string());
    Ok(row)
}

fn info(server: &BenchServer, name: &str) -> Result<String> {
    let text = server.client()?.call(&["INFO", "persistence", "replication"])?.text()?;
    Ok(info_field(&text, name).with_context(|| format!("INFO has no {name}"))?.to_owned())
}
