//! Latency and throughput while a snapshot is written: a timeline through a BGSAVE.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use fastrand::Rng;

use super::section::{ChartKind, ChartPanel, OverviewRow, PageSection, ValueUnit};
use super::{SummaryRun, page::ReportPage};
use crate::client::{BlockingClient, info_field};
use crate::generator::{LoadGenerator, StopCondition};
use crate::measure::FILL_PIPELINE;
use crate::paced::{self, RequestSchedule};
use crate::process;
use crate::report::{ReportTable, quantile};
use crate::requests::{RequestList, WorkloadKind};
use crate::server::ServerProgram;

const KEYS: u32 = 1_000_000;
const VALUE_BYTES: usize = 100;
const CONNECTIONS: usize = 50;
/// Requests per second: a rate that every server sustains when it does nothing else.
const RATE: u32 = 30_000;
/// The time that one point of the charts covers.
const POINT: Duration = Duration::from_millis(100);
/// The interval for polling whether the snapshot has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// The fraction of the time after which the snapshot starts.
const START_FRACTION: f64 = 0.2;

/// The measurements of one server.
struct SaveTimeline {
    /// The highest latency of the requests that were due in each point, in microseconds.
    longest: Vec<Option<f64>>,
    /// Replies a second in each point.
    rates: Vec<Option<f64>>,
    /// When the snapshot was written.
    saving: Range<f64>,
    /// The p99 of the requests that were due before it, and during it, in microseconds.
    p99: [Option<f64>; 2],
    /// The peak additional memory that the server used for it, in bytes.
    memory: f64,
}

impl SaveTimeline {
    /// The highest latency in a range of points.
    fn longest_in(&self, range: Range<usize>) -> Option<f64> {
        let range = range.start.min(self.longest.len())..range.end.min(self.longest.len());
        self.longest[range].iter().flatten().copied().reduce(f64::max)
    }

    /// The points during the snapshot.
    fn points(&self) -> Range<usize> {
        let point = |seconds: f64| (seconds / POINT.as_secs_f64()) as usize;
        point(self.saving.start)..point(self.saving.end) + 1
    }
}

pub(super) fn measure_all(run: &SummaryRun<'_>, page: &mut ReportPage) -> Result<()> {
    let mut rng = Rng::with_seed(1);
    let lists = [WorkloadKind::Set, WorkloadKind::Get]
        .map(|workload| workload.requests(KEYS, VALUE_BYTES, &mut rng));
    let mut all = Vec::new();
    for program in run.programs {
        run.check_interrupted()?;
        eprintln!("  {}", program.name);
        all.push(measure(run, program, &lists)?);
        page.put(section(run, &all))?;
    }
    Ok(())
}

fn measure(
    run: &SummaryRun<'_>,
    program: &ServerProgram,
    lists: &[RequestList; 2],
) -> Result<SaveTimeline> {
    let server = run.setup.start(program)?;
    LoadGenerator::connect(server.address, 4)?.run(
        &lists[0],
        FILL_PIPELINE,
        StopCondition::Once,
    )?;
    let time = 10 * run.time;
    let points = (time.as_secs_f64() / POINT.as_secs_f64()).ceil() as usize;
    let (mut longest, mut replies) = (vec![None; points], vec![0_u32; points]);
    let point = |at: Duration| (at.as_secs_f64() / POINT.as_secs_f64()) as usize;
    let (address, core) = (server.address, run.setup.generator_core);
    let started = Instant::now();
    let (pid, mut all) = (server.pid(), Vec::new());
    let saving = std::thread::spawn(move || {
        save((address, pid), core, started, time.mul_f64(START_FRACTION))
    });
    let pace = RequestSchedule { rate: RATE.into(), time };
    paced::run(address, CONNECTIONS, &lists.each_ref(), pace, |due, delay| {
        let us = delay.as_secs_f64() * 1e6;
        all.push((due.as_secs_f64(), us));
        if let Some(longest) = longest.get_mut(point(due)) {
            *longest = Some(longest.unwrap_or(0.0_f64).max(us));
        }
        if let Some(replies) = replies.get_mut(point(due + delay)) {
            *replies += 1;
        }
    })?;
    let (saving, memory) = saving.join().expect("the thread that saves does not panic")?;
    let rate = |replies: &u32| Some(f64::from(*replies) / POINT.as_secs_f64());
    let p99 = [0.0..saving.start, saving.clone()].map(|time| {
        let within = all.iter().filter(|(due, _)| time.contains(due));
        let mut delays: Vec<f64> = within.map(|(_, us)| *us).collect();
        delays.sort_by(f64::total_cmp);
        (!delays.is_empty()).then(|| quantile(&delays, 0.99))
    });
    let rates = replies.iter().map(rate).collect();
    Ok(SaveTimeline { longest, rates, saving, p99, memory: memory as f64 })
}

/// Requests a snapshot after a delay and waits for its end. Returns its time range in seconds, and
/// the memory that it took in bytes.
fn save(
    (address, pid): (SocketAddr, u32),
    core: process::CpuId,
    started: Instant,
    after: Duration,
) -> Result<(Range<f64>, u64)> {
    process::pin_this_thread(&[core])?;
    let mut client = BlockingClient::connect(address)?;
    std::thread::sleep(after.saturating_sub(started.elapsed()));
    let (begun, before) = (started.elapsed(), process::resident_bytes_roughly(pid)?);
    let mut peak = before;
    client.call(&["BGSAVE"])?.text().context("BGSAVE")?;
    loop {
        std::thread::sleep(POLL_INTERVAL);
        peak = peak.max(process::resident_bytes_roughly(pid)?);
        let info = client.call(&["INFO", "persistence"])?.text()?;
        if info_field(&info, "rdb_bgsave_in_progress") == Some("0") {
            let status = info_field(&info, "rdb_last_bgsave_status");
            ensure!(status == Some("ok"), "the snapshot failed: {status:?}");
            let time = begun.as_secs_f64()..started.elapsed().as_secs_f64();
            // A server that forks has copied pages, which are accounted to its child.
            let forks = client.call(&["INFO", "stats"])?.text()?;
            let copied = info_field(&info, "rdb_last_cow_size")
                .filter(|_| info_field(&forks, "total_forks").is_some_and(|forks| forks != "0"));
            return Ok((time, peak - before + copied.map_or(Ok(0), str::parse::<u64>)?));
        }
    }
}

fn section(run: &SummaryRun<'_>, all: &[SaveTimeline]) -> PageSection {
    let points = all.iter().map(|timeline| timeline.longest.len()).max().unwrap_or(0);
    let labels = (0..points).map(|nth| format!("{:.1} s", nth as f64 * POINT.as_secs_f64()));
    let labels: Vec<String> = labels.collect();
    let panel = |title: &str, unit, shape, of: fn(&SaveTimeline) -> &Vec<Option<f64>>| ChartPanel {
        title: title.into(),
        unit,
        shape,
        axis: "time; the bars above are the snapshots",
        labels: labels.clone(),
        values: all.iter().map(|timeline| of(timeline).clone()).collect(),
        spans: all.iter().map(|timeline| Some(timeline.points())).collect(),
    };
    let mut table = ReportTable::new(&[
        "server",
        "snapshot took",
        "more memory",
        "p99 before",
        "during",
        "longest latency before",
        "during",
    ]);
    for (program, timeline) in run.programs.iter().zip(all) {
        let saving = timeline.points();
        table.row(vec![
            program.name.clone(),
            ValueUnit::Time.text(1e6 * (timeline.saving.end - timeline.saving.start)),
            ValueUnit::Bytes.text(timeline.memory),
            ValueUnit::Time.cell(timeline.p99[0]),
            ValueUnit::Time.cell(timeline.p99[1]),
            ValueUnit::Time.cell(timeline.longest_in(0..saving.start)),
            ValueUnit::Time.cell(timeline.longest_in(saving)),
        ]);
    }
    let during =
        |server: usize| all.get(server).and_then(|timeline| timeline.longest_in(timeline.points()));
    PageSection {
        title: "Through a snapshot",
        method: format!(
            "{} k requests a second, half SET and half GET, {} M keys with values of \
             {VALUE_BYTES} B. BGSAVE runs on the server's core too. A point stands for {} ms: the \
             longest latency of the requests that were due in it, and the replies that came in it.",
            RATE / 1000,
            KEYS / 1_000_000,
            POINT.as_millis()
        ),
        panels: vec![
            panel("longest latency", ValueUnit::Time, ChartKind::Lines, |timeline| {
                &timeline.longest
            }),
            panel("throughput", ValueUnit::Rate, ChartKind::LinesFromZero, |timeline| {
                &timeline.rates
            }),
        ],
        table,
        overview: vec![OverviewRow {
            label: "longest latency during a BGSAVE".into(),
            unit: ValueUnit::Time,
            values: (0..run.programs.len()).map(during).collect(),
        }],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_during_the_snapshot_is_separated_from_before() {
        // A snapshot from 0.25 s to 0.42 s covers the points 2 to 4. One that outlasts the run uses
        // the available points.
        let longest = [1.0, 2.0, 7.0, 3.0, 9.0, 50.0].map(Some).into();
        let mut timeline = SaveTimeline {
            longest,
            rates: Vec::new(),
            saving: 0.25..0.42,
            p99: [None; 2],
            memory: 0.0,
        };
        assert_eq!(timeline.points(), 2..5);
        assert_eq!(timeline.longest_in(0..2), Some(2.0));
        assert_eq!(timeline.longest_in(timeline.points()), Some(9.0));
        timeline.saving = 0.55..99.0;
        assert_eq!(timeline.longest_in(timeline.points()), Some(50.0));
    }
}
