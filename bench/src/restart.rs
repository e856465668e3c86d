//! `eagle-bench restart`: how long a server takes to shut down, and from process start until it
//! replies and has loaded all keys.
//!
//! Each server is filled, then restarted several times after `kill -9` and several times after
//! SIGTERM, in the same directory. EagleDB has its pools in files. The peers run once with an
//! append-only file, and once with a snapshot that is saved after the fill. So after `kill -9`
//! EagleDB replays its whole log, unless it has made a checkpoint by itself, and after SIGTERM it
//! has one. A polling client measures the time to the first PONG, to the first successful GET, and
//! until INFO reports that loading is finished.
//!
//! With `--overwrite-percent`, each stop follows a checkpoint (for the peers, a rewrite of the
//! append-only file) and overwrites of random keys. `--cold` empties the page cache of the files.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use indicatif::{ProgressBar, ProgressStyle};
use rustix::process::Signal;
use serde_json::json;

use crate::client::{BlockingClient, Reply, info_field};
use crate::generator::LoadGenerator;
use crate::measure::{FILL_PIPELINE, write_keys};
use crate::report::{BenchReport, ReportTable, median};
use crate::server::{BenchServer, FlagDialect, ServerProgram, create_server_dir};
use crate::setup::{SetupArgs, target_dir};

/// How long a server may take to shut down or start.
const RESTART_TIMEOUT: Duration = Duration::from_secs(300);
/// The interval between polls of a starting server.
const POLL_INTERVAL: Duration = Duration::from_micros(500);
/// Keys written between two updates of the progress bar.
const STEP_KEYS: u32 = 100_000;

/// Arguments of `restart`.
#[derive(clap::Args)]
pub(crate) struct RestartArgs {
    #[command(flatten)]
    pub(crate) setup: SetupArgs,
    /// Where the servers' directories are created [default: cargo's target directory]
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Keys
    #[arg(long, value_delimiter = ',', default_value = "5000000")]
    pub(crate) keys: Vec<u32>,
    /// Bytes of a value
    #[arg(long, default_value_t = 64)]
    pub(crate) value_bytes: usize,
    /// Percentage of the keys that is overwritten between a checkpoint and each stop
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(..=100))]
    pub(crate) overwrite_percent: u32,
    /// Drops the server's files from the page cache before each start
    #[arg(long)]
    pub(crate) cold: bool,
    /// Restarts of each kind; the median is reported
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..))]
    pub(crate) rounds: u32,
}

/// The times of one shutdown and start, in seconds.
#[derive(Clone, Copy, serde::Serialize)]
pub(crate) struct RestartTimes {
    pub(crate) end: f64,
    pong: f64,
    get: f64,
    pub(crate) loaded: f64,
    /// CPU seconds of the server until then.
    cpu: f64,
}

/// Measures all servers with all numbers of keys.
pub(crate) fn run(arguments: &RestartArgs) -> Result<()> {
    let mut report = BenchReport::new("Ends and starts", arguments.setup.json.as_deref());
    arguments.setup.pin_generator()?;
    let programs = arguments.setup.programs()?;
    report.print_paragraph(&format!(
        "{} Values of {} B, {} % overwritten, {} page cache, medians of {} rounds. Times from the \
         start of the process.",
        arguments.setup.describe(&programs),
        arguments.value_bytes,
        arguments.overwrite_percent,
        if arguments.cold { "empty" } else { "unchanged" },
        arguments.rounds
    ));
    let headers = [
        "keys",
        "server",
        "ended by",
        "end s",
        "PONG ms",
        "GET ms",
        "all loaded ms",
        "CPU s",
        "M keys/s",
        "M keys/CPU s",
    ];
    let mut table = ReportTable::new(&headers);
    let mut raw = Vec::new();
    for keys in arguments.keys.iter().copied() {
        for program in programs.iter().flat_map(variants) {
            let (graceful, killed) = measure(arguments, &program, keys)?;
            for (how, times) in [("kill -9", killed), ("SIGTERM", graceful)] {
                let median_of = |metric: fn(&RestartTimes) -> f64| median(times.iter().map(metric));
                let loaded = median_of(|times| times.loaded);
                table.row(vec![
                    keys.to_string(),
                    program.name.clone(),
                    how.into(),
                    format!("{:.2}", median_of(|times| times.end)),
                    format!("{:.0}", median_of(|times| times.pong) * 1e3),
                    format!("{:.0}", median_of(|times| times.get) * 1e3),
                    format!("{:.0}", loaded * 1e3),
                    format!("{:.2}", median_of(|times| times.cpu)),
                    format!("{:.2}", f64::from(keys) / loaded / 1e6),
                    format!(
                        "{:.2}",
                        f64::from(keys) / median_of(|times| times.cpu).max(0.01) / 1e6
                    ),
                ]);
                raw.push(
                    json!({"keys": keys, "server": program.name, "ended by": how, "times": times}),
                );
            }
        }
    }
    report.table("medians", &table);
    report.add_json("measurements", raw.into());
    report.finish()
}

/// The persistence configurations of a program.
pub(crate) fn variants(program: &ServerProgram) -> Vec<ServerProgram> {
    let configs: &[(&str, &[&str])] = match program.dialect {
        FlagDialect::Eagle { .. } => &[("", &["--pool", "file"])],
        _ => &[
            (" AOF", &["--appendonly", "yes", "--auto-aof-rewrite-percentage", "0"]),
            (" RDB", &["--save", "31536000 1"]),
        ],
    };
    let variant = |(name, flags): &(&str, &[&str])| {
        let mut program = program.clone();
        program.name += name;
        program.arguments.extend(flags.iter().map(ToString::to_string));
        program
    };
    configs.iter().map(variant).collect()
}

/// The times after SIGTERM, and after `kill -9`.
pub(crate) fn measure(
    arguments: &RestartArgs,
    program: &ServerProgram,
    keys: u32,
) -> Result<(Vec<RestartTimes>, Vec<RestartTimes>)> {
    let parent = arguments.dir.clone().map_or_else(target_dir, Ok)?;
    let cores = [arguments.setup.server_core];
    let mut server = BenchServer::start_in(program, &cores, create_server_dir(Some(&parent))?)?;
    load(&server, keys, arguments.value_bytes)?;
    let (mut graceful, mut killed) = (Vec::new(), Vec::new());
    if program.arguments.iter().any(|word| word == "--save") {
        server.client()?.expect_ok(&["SAVE"])?;
    }
    for (signal, all) in [(Signal::KILL, &mut killed), (Signal::TERM, &mut graceful)] {
        for _ in 0..arguments.rounds {
            if arguments.overwrite_percent > 0 {
                overwrite_after_checkpoint(&server, keys, arguments)?;
            }
            // As in real use, something was written since the start.
            write_keys(
                &mut LoadGenerator::connect(server.address, 1)?,
                &[0, 1, 2],
                |_| arguments.value_bytes,
                None,
                1,
            )?;
            let end = server.stop_with(signal, RESTART_TIMEOUT)?.as_secs_f64();
            let dir = server.data_dir();
            if arguments.cold {
                drop_from_page_cache(dir.path())?;
            }
            let started = Instant::now();
            let next = BenchServer::launch(program, &cores, dir)?;
            server = next;
            let times = poll_startup(&mut server, started, end, keys)?;
            eprintln!("{}, {signal:?}: {}", program.name, serde_json::to_string(&times)?);
            all.push(times);
        }
    }
    Ok((graceful, killed))
}

/// Overwrites random keys, all of which the next start after a kill has to replay.
fn overwrite_after_checkpoint(
    server: &BenchServer,
    keys: u32,
    arguments: &RestartArgs,
) -> Result<()> {
    let (mut client, started) = (server.client()?, Instant::now());
    // The peers refuse this directive. Their automatic rewrites are off.
    client.call(&["CONFIG", "SET", "checkpoint-bytes", "0"])?;
    client.call(&["BGREWRITEAOF"])?;
    loop {
        std::thread::sleep(Duration::from_millis(200));
        let info = client.call(&["INFO", "persistence"])?.text()?;
        if info_field(&info, "aof_rewrite_in_progress") == Some("0") {
            break;
        }
        ensure!(started.elapsed() < RESTART_TIMEOUT, "{} writes no checkpoint", server.name);
    }
    let count = u64::from(keys) * u64::from(arguments.overwrite_percent) / 100;
    let order: Vec<u32> = (0..count).map(|_| fastrand::u32(..keys)).collect();
    let mut generator = LoadGenerator::connect(server.address, 50)?;
    write_keys(&mut generator, &order, |_| arguments.value_bytes, None, FILL_PIPELINE).map(drop)
}

fn drop_from_page_cache(dir: &Path) -> Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            drop_from_page_cache(&path)?;
        } else if path.is_file() {
            let file = std::fs::File::open(path)?;
            file.sync_all()?;
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
        }
    }
    Ok(())
}

fn load(server: &BenchServer, keys: u32, value_bytes: usize) -> Result<()> {
    let style = ProgressStyle::with_template(
        "{msg} {wide_bar} {human_pos}/{human_len} keys, {per_sec}, {eta}",
    )?;
    let bar = ProgressBar::new(keys.into()).with_style(style).with_message(server.name.clone());
    let mut generator = LoadGenerator::connect(server.address, 50)?;
    for first in (0..keys).step_by(STEP_KEYS as usize) {
        let order: Vec<u32> = (first..keys.min(first + STEP_KEYS)).collect();
        write_keys(&mut generator, &order, |_| value_bytes, None, FILL_PIPELINE)?;
        bar.inc(order.len() as u64);
    }
    bar.finish_and_clear();
    Ok(())
}

/// Polls a starting server until it has loaded all keys.
pub(crate) fn poll_startup(
    server: &mut BenchServer,
    started: Instant,
    end: f64,
    keys: u32,
) -> Result<RestartTimes> {
    let until = |server: &mut BenchServer,
                 what: &str,
                 condition: &dyn Fn(&mut BlockingClient) -> Result<bool>|
     -> Result<f64> {
        let mut client = None;
        loop {
            ensure!(
                started.elapsed() < RESTART_TIMEOUT,
                "{} has no {what}:\n{}",
                server.name,
                server.output()
            );
            ensure!(!server.has_exited()?, "{} ended at start:\n{}", server.name, server.output());
            if client.is_none() {
                client = BlockingClient::connect(server.address).ok();
            }
            match client.as_mut().map(condition) {
                Some(Ok(true)) => return Ok(started.elapsed().as_secs_f64()),
                // It accepts before it serves, and may close what it accepted.
                Some(Err(_)) => client = None,
                Some(Ok(false)) | None => {}
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    };
    let pong = until(server, "PONG", &|client| {
        Ok(client.call(&["PING"])? == Reply::Simple("PONG".into()))
    })?;
    let get = until(server, "GET", &|client| {
        Ok(matches!(client.call(&["GET", "key:0000000077"])?, Reply::Bulk(Some(_))))
    })?;
    let loaded = until(server, "end of loading", &|client| {
        let info = client.call(&["INFO", "persistence"])?.text()?;
        Ok(info_field(&info, "loading") == Some("0"))
    })?;
    let cpu = server.cpu_seconds()?;
    let found = server.client()?.call(&["DBSIZE"])?;
    ensure!(found == Reply::Integer(keys.into()), "{} has {found:?} keys of {keys}", server.name);
    Ok(RestartTimes { end, pong, get, loaded, cpu })
}
