//! `eagle-bench report`: the main comparisons in less than ten minutes, as one HTML page.
//!
//! ```text
//!  throughput  latency  memory  restart  saving        a part of the page each: measure, then
//!      └──────────┴───────┴────────┴───────┘           describe as a section
//!                       ▼
//!  section ─▶ svg ─▶ page                              tables and charts, one file
//! ```
//!
//! The page is rewritten whenever a part has new results, so a run that is interrupted by a signal
//! or an error keeps what it has measured.

mod latency;
mod memory;
mod page;
mod restart;
mod saving;
pub(crate) mod section;
pub(crate) mod svg;
mod throughput;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use signal_hook::consts::{SIGINT, SIGTERM};

use crate::report::BenchReport;
use crate::server::ServerProgram;
use crate::setup::SetupArgs;
use page::ReportPage;

/// Arguments of `report`.
#[derive(clap::Args)]
pub(crate) struct SummaryArgs {
    #[command(flatten)]
    setup: SetupArgs,
    /// The page to write
    #[arg(long, value_name = "FILE", default_value = "eagledb-report.html")]
    output: PathBuf,
    /// Seconds per measurement; there are a few hundred
    #[arg(long, default_value_t = 1.0, value_parser = seconds)]
    seconds: f64,
    /// Connections that measure latency
    #[arg(long, default_value_t = 50, value_parser = clap::value_parser!(u16).range(1..=10_000))]
    connections: u16,
    /// Parts to measure
    #[arg(long, value_delimiter = ',', default_values = ReportPart::ALL.map(ReportPart::name))]
    parts: Vec<ReportPart>,
}

/// A measurement shorter than 50 ms is meaningless.
fn seconds(text: &str) -> Result<f64> {
    let seconds: f64 = text.parse()?;
    ensure!((0.05..=3600.0).contains(&seconds), "from 0.05 to 3600");
    Ok(seconds)
}

/// A part of the page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ReportPart {
    /// Throughput and CPU time by pipeline and size of values
    Throughput,
    /// Latency at fixed rates of requests
    Latency,
    /// Memory by data type
    Memory,
    /// Time of a restart
    Restart,
    /// Latency and throughput while a snapshot is written
    Saving,
}

impl ReportPart {
    const ALL: [Self; 5] =
        [Self::Throughput, Self::Latency, Self::Memory, Self::Restart, Self::Saving];

    const fn name(self) -> &'static str {
        match self {
            Self::Throughput => "throughput",
            Self::Latency => "latency",
            Self::Memory => "memory",
            Self::Restart => "restart",
            Self::Saving => "saving",
        }
    }
}

/// The context shared by all parts.
struct SummaryRun<'a> {
    setup: &'a SetupArgs,
    programs: &'a [ServerProgram],
    /// The duration of a measurement.
    time: Duration,
    /// Connections that measure latency.
    connections: usize,
    /// Set by a signal.
    is_interrupted: Arc<AtomicBool>,
}

impl SummaryRun<'_> {
    /// Fails if a signal has been received.
    fn check_interrupted(&self) -> Result<()> {
        ensure!(!self.is_interrupted.load(Ordering::Relaxed), "cut short by a signal");
        Ok(())
    }
}

/// Measures all parts.
pub(crate) fn run(arguments: &SummaryArgs) -> Result<()> {
    let setup = &arguments.setup;
    let mut report = BenchReport::new("EagleDB beside its peers", setup.json.as_deref());
    setup.pin_generator()?;
    let programs = setup.programs()?;
    report.print_paragraph(&setup.describe(&programs));
    let is_interrupted = Arc::new(AtomicBool::new(false));
    for signal in [SIGINT, SIGTERM] {
        // The first signal ends the run after the current step, the second immediately.
        signal_hook::flag::register_conditional_shutdown(signal, 1, Arc::clone(&is_interrupted))
            .and_then(|_| signal_hook::flag::register(signal, Arc::clone(&is_interrupted)))
            .context("cannot listen to signals")?;
    }
    let time = Duration::from_secs_f64(arguments.seconds);
    let connections = arguments.connections.into();
    let run = SummaryRun { setup, programs: &programs, time, connections, is_interrupted };
    let mut page = ReportPage::new(&arguments.output, setup, &programs)?;
    let mut failed = Vec::new();
    for part in &arguments.parts {
        eprintln!("{}", part.name());
        let measured = run.check_interrupted().and_then(|()| match part {
            ReportPart::Throughput => throughput::measure_all(&run, &mut page),
            ReportPart::Latency => latency::measure_all(&run, &mut page),
            ReportPart::Memory => memory::measure_all(&run, &mut page),
            ReportPart::Restart => restart::measure_all(&run, &mut page),
            ReportPart::Saving => saving::measure_all(&run, &mut page),
        });
        if let Err(error) = measured {
            // If a server exited, its output follows the first line.
            let error = format!("{error:#}");
            let failure = format!("{}: {}", part.name(), error.lines().next().unwrap_or_default());
            eprintln!("{failure}");
            failed.push(failure);
        }
    }
    page.end(&failed)?;
    for section in page.sections() {
        report.print_paragraph(&format!("### {}\n\n{}", section.title, section.method));
        report.table(section.title, &section.table);
    }
    report.finish()?;
    eprintln!("the page: {}", arguments.output.display());
    if failed.is_empty() {
        Ok(())
    } else {
        bail!("not everything was measured: {}", failed.join("; "))
    }
}
