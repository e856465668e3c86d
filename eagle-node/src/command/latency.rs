//! The LATENCY command: latency spikes on any core, by event
//! ([`crate::engine::latency_events`]), and per-command latency histograms.
//!
//! Replies have the same format as in Redis, except for the report of DOCTOR.

use std::fmt::Write as _;

use eagle_resp::Reply;
use eagle_shard::error::Error;

use super::info;
use crate::{
    core::{
        Core,
        call::{
            CoreCall, MergeCall, NodeCall, NodeHandler, StartOutcome, reply_help as write_help,
        },
        metrics::stats::{StatsDetail, StatsSnapshot},
        rpc::report::{CoreReport, ReportPayload},
    },
    engine::{
        histogram::Histogram,
        latency_events::{LatencyEvent, LatencyEvents, LatencySample, LatencySeries},
    },
    table::{CommandRow, all_rows, find_named},
};

/// The width of a graph.
const COLUMNS: usize = 80;
/// The bars of a graph by height, each from top to bottom.
const BARS: [&str; 12] =
    ["_", "o", "#", "_|", "o|", "#|", "_||", "o||", "#||", "_|||", "o|||", "#|||"];

pub(super) const HANDLERS: &[(&str, NodeHandler)] = &[
    ("latency|doctor", NodeHandler::AllCores { begin, per_core, merge: doctor }),
    ("latency|graph", NodeHandler::AllCores { begin, per_core, merge: graph }),
    ("latency|help", NodeHandler::Local(help)),
    (
        "latency|histogram",
        NodeHandler::AllCores {
            begin,
            per_core: |core, call| info::report_stats(core, StatsDetail::Latencies, call.now),
            merge: histogram,
        },
    ),
    ("latency|history", NodeHandler::AllCores { begin, per_core, merge: history }),
    ("latency|latest", NodeHandler::AllCores { begin, per_core, merge: latest }),
    ("latency|reset", NodeHandler::AllCores { begin, per_core: reset_each, merge: reset }),
];

const HELP: &[&str] = &[
    "DOCTOR",
    "    Summarizes the recorded spikes, and suggests remedies.",
    "GRAPH <event>",
    "    Draws an event's spikes as a bar chart in text.",
    "HISTORY <event>",
    "    Lists the time and duration of an event's spikes.",
    "LATEST",
    "    Shows each event's newest and longest spike.",
    "RESET [<event> ...]",
    "    Forgets the spikes of the given events, or of all.",
    "HISTOGRAM [COMMAND ...]",
    "    Counts the calls of commands by duration, in cumulative buckets. The default is all",
    "    commands.",
];

fn help(_: &mut Core, call: &mut NodeCall<'_>) -> Result<(), Error> {
    write_help("LATENCY", HELP, &mut call.reply);
    Ok(())
}

fn begin(_: &mut Core, _: &mut NodeCall<'_>) -> Result<StartOutcome, Error> {
    Ok(StartOutcome::FanOut)
}

fn per_core(core: &mut Core, _: &CoreCall<'_>) -> CoreReport {
    CoreReport {
        core: core.id(),
        payload: ReportPayload::LatencyEvents(Box::new(core.engine.latency_events.clone())),
    }
}

/// Merges the series of all cores, for each event that has samples.
fn merge_series(reports: Vec<CoreReport>) -> Vec<(LatencyEvent, LatencySeries)> {
    let latency_events = reports.into_iter().map(|report| match report.payload {
        ReportPayload::LatencyEvents(latency_events) => *latency_events,
        other => unreachable!("expected latency events, got {other:?}"),
    });
    let latency_events: Vec<LatencyEvents> = latency_events.collect();
    let merge_event = |event: LatencyEvent| {
        let all: Vec<LatencySeries> = latency_events
            .iter()
            .filter_map(|latency_events| latency_events.series_of(event).cloned())
            .collect();
        (!all.is_empty()).then(|| (event, LatencySeries::merged(&all)))
    };
    LatencyEvent::ALL.into_iter().filter_map(merge_event).collect()
}

/// The merged series of the event that the command names.
fn requested_series(call: &MergeCall<'_>, reports: Vec<CoreReport>) -> Option<LatencySeries> {
    let wanted = LatencyEvent::from_name(&call.args[2])?;
    merge_series(reports).into_iter().find(|(event, _)| *event == wanted).map(|(_, series)| series)
}

fn latest(_: &mut Core, _: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let all = merge_series(reports);
    reply.array(all.len());
    for (event, series) in all {
        let last = series.samples.back().expect("a series has samples");
        reply.array(4);
        reply.bulk(event.name().as_bytes());
        [last.unix_s, last.ms, series.max_ms]
            .into_iter()
            .for_each(|number| reply.integer(number as i64));
    }
}

fn history(_: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let series = requested_series(call, reports).unwrap_or_default();
    reply.array(series.samples.len());
    for sample in series.samples {
        reply.array(2);
        reply.integer(sample.unix_s as i64);
        reply.integer(sample.ms as i64);
    }
}

/// The events that the command names, or all if it names none.
fn requested_events(call: &CoreCall<'_>) -> Vec<LatencyEvent> {
    match call.args.len() {
        2 => LatencyEvent::ALL.to_vec(),
        _ => call.args.iter().skip(2).filter_map(LatencyEvent::from_name).collect(),
    }
}

fn reset_each(core: &mut Core, call: &CoreCall<'_>) -> CoreReport {
    let mut cleared = LatencyEvents::default();
    for event in requested_events(call) {
        if core.engine.latency_events.reset(event).is_some() {
            // A placeholder sample, so that the merge counts this event.
            cleared.record(event, 0, 0);
        }
    }
    CoreReport { core: core.id(), payload: ReportPayload::LatencyEvents(Box::new(cleared)) }
}

fn reset(_: &mut Core, _: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    reply.integer(merge_series(reports).len() as i64);
}

fn graph(_: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    match requested_series(call, reports) {
        Some(series) => {
            let text = draw_graph(&call.args[2], &series, call.now.unix.0 / 1000);
            reply.verbatim("txt", &text);
        }
        None => {
            let line = [b"ERR No samples available for event '", &call.args[2], b"'"].concat();
            reply.error_bytes(&line);
        }
    }
}

/// Draws bars scaled between the lowest and highest sample, each with its age below it.
fn draw_graph(event: &[u8], series: &LatencySeries, now_s: u64) -> Vec<u8> {
    let times = || series.samples.iter().map(|sample| sample.ms);
    let (low, high) = (times().min().unwrap_or(0), times().max().unwrap_or(0));
    let mut text = format!(
        "{} - high {high} ms, low {low} ms (all time high {} ms)\n{}\n",
        String::from_utf8_lossy(event),
        series.max_ms,
        "-".repeat(COLUMNS)
    );
    // Each sample becomes a string, which is printed from top to bottom.
    let column = |sample: &LatencySample| {
        let height = (sample.ms - low) * BARS.len() as u64 / (high - low).max(1);
        let bar = BARS[(height as usize).min(BARS.len() - 1)];
        format!("{bar:>4} {}", format_age(now_s.saturating_sub(sample.unix_s)))
    };
    let columns: Vec<String> = series.samples.iter().map(column).collect();
    text += &columns.chunks(COLUMNS).map(transpose).collect::<Vec<_>>().join("\n");
    text.into_bytes()
}

/// Turns ASCII strings into the columns of a text.
fn transpose(columns: &[String]) -> String {
    let line = |at| columns.iter().map(move |text| text.get(at..=at).unwrap_or(" ")).chain(["\n"]);
    (0..columns.iter().map(String::len).max().unwrap_or(0)).flat_map(line).collect()
}

/// Formats an age compactly, such as `5m`.
fn format_age(seconds: u64) -> String {
    match seconds {
        0..60 => format!("{seconds}s"),
        60..3600 => format!("{}m", seconds / 60),
        3600..86400 => format!("{}h", seconds / 3600),
        _ => format!("{}d", seconds / 86400),
    }
}

/// Replies with each command's call count and its cumulative latency distribution in microseconds.
fn histogram(_: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    let metrics = StatsSnapshot::merge_reports(reports);
    let rows: Vec<&CommandRow> = match call.args.len() {
        2 => all_rows().collect(),
        _ => call
            .args
            .iter()
            .skip(2)
            .filter_map(find_named)
            .flat_map(|row| std::iter::once(row).chain(&row.subcommands))
            .collect(),
    };
    let found: Vec<(&CommandRow, &Histogram)> =
        rows.into_iter().filter_map(|row| Some((row, metrics.latency(row)?))).collect();
    reply.map(found.len());
    for (row, latency) in found {
        reply.bulk(row.spec.name.as_bytes());
        reply.map(2);
        reply.bulk(b"calls");
        reply.integer(latency.total() as i64);
        reply.bulk(b"histogram_usec");
        let mut before = 0;
        let steps: Vec<(u64, u64)> = latency
            .cumulative_buckets()
            .filter(|(_, count)| std::mem::replace(&mut before, *count) < *count)
            .collect();
        reply.map(steps.len());
        for (bound_ns, count) in steps {
            // Rounded as by an HdrHistogram with two significant digits.
            reply.integer(((bound_ns + bound_ns / 128 - 1) / 1000) as i64);
            reply.integer(count as i64);
        }
    }
}

/// The statistics that DOCTOR reports for a series.
struct SeriesSummary {
    average_ms: u64,
    mean_deviation_ms: u64,
    period_s: f64,
}

impl SeriesSummary {
    fn from_series(series: &LatencySeries, now_s: u64) -> Self {
        let count = series.samples.len() as u64;
        let times = || series.samples.iter().map(|sample| sample.ms);
        let average_ms = times().sum::<u64>() / count;
        let mean_deviation_ms = times().map(|ms| ms.abs_diff(average_ms)).sum::<u64>() / count;
        let first = series.samples.front().map_or(now_s, |sample| sample.unix_s);
        Self {
            average_ms,
            mean_deviation_ms,
            period_s: now_s.saturating_sub(first).max(1) as f64 / count as f64,
        }
    }
}

fn doctor(core: &mut Core, call: &MergeCall<'_>, reports: Vec<CoreReport>, reply: &mut Reply<'_>) {
    const OFF: &str = "The latency monitor is off. Set 'latency-monitor-threshold' to the \
                       milliseconds from which an event counts as a spike.\n";
    const NONE: &str = "No latency spikes are recorded.\n";
    const SOME: &str = "These events have reached 'latency-monitor-threshold':\n\n";
    let all = merge_series(reports);
    if all.is_empty() {
        let text = if core.config().latency_threshold_ms == 0 { OFF } else { NONE };
        return reply.verbatim("txt", text.as_bytes());
    }
    let mut text = SOME.to_owned();
    for (number, (event, series)) in (1..).zip(&all) {
        let summary = SeriesSummary::from_series(series, call.now.unix.0 / 1000);
        let _ = writeln!(
            text,
            "{number}. {}: spikes {}, mean {} ms +/- {} ms, one per {:.2} s, longest ever {} ms",
            event.name(),
            series.samples.len(),
            summary.average_ms,
            summary.mean_deviation_ms,
            summary.period_s,
            series.max_ms
        );
    }
    text.push_str("\nWhat to do:\n\n");
    for advice in collect_advice(core, &all) {
        let _ = writeln!(text, "- {advice}");
    }
    reply.verbatim("txt", text.as_bytes());
}

/// Advice for the events that occurred.
fn collect_advice(core: &Core, all: &[(LatencyEvent, LatencySeries)]) -> Vec<String> {
    let config = core.config();
    let has_any = |events: &[LatencyEvent]| all.iter().any(|(event, _)| events.contains(event));
    let mut advice = Vec::new();
    if has_any(&[LatencyEvent::Command]) {
        let wanted_us = config.latency_threshold_ms.saturating_mul(1000);
        let logged_us = u64::try_from(config.slowlog_slower_than_us).unwrap_or(u64::MAX);
        advice.push("SLOWLOG GET names the slow commands and their clients.".to_owned());
        if logged_us > wanted_us {
            advice.push(format!(
                "The slow log can miss these spikes. It records them all after 'CONFIG SET \
                 slowlog-log-slower-than {wanted_us}'."
            ));
        }
    }
    if has_any(&[LatencyEvent::FastCommand, LatencyEvent::ExpireCycle, LatencyEvent::Background]) {
        advice.push(
            "What is fast by its nature took long: other processes may take the processors that \
             the cores are pinned to (see 'steal' of vmstat), or memory is short and pages are \
             read back from the disk. Give every shard a processor of its own, and do not let the \
             system swap."
                .to_owned(),
        );
    }
    if has_any(&[LatencyEvent::EvictionCycle]) {
        advice.push(
            "Commands have waited for eviction to make room. Lower 'maxmemory' only in small \
             steps, and split large values."
                .to_owned(),
        );
    }
    // Writes and syncs of the *pools*, the shards' log files.
    if has_any(&[LatencyEvent::Commit, LatencyEvent::Sync]) {
        advice.push(
            "The disk of the pools takes long. Replies wait for a sync with 'sync always' only: \
             'CONFIG SET sync everysec' if the last second may be lost with the power, or put the \
             pools on a device of their own ('pool-dirs')."
                .to_owned(),
        );
    }
    advice
}

#[cfg(test)]
mod tests {
    use super::{super::test_node::TestNode, *};
    use crate::config::Config;

    #[test]
    fn spikes_of_all_cores_are_one_history() {
        // Each core has a spike in the same second. Event names match Redis, and RESET counts an
        // event once across cores.
        let config =
            Config { latency_threshold_ms: 5, slowlog_slower_than_us: -1, ..Config::default() };
        let mut fixture = TestNode::new(2, config);
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        assert!(fixture.call(one, "LATENCY DOCTOR").contains("No latency spikes"));
        fixture.set_sample_duration_us(7000);
        fixture.call(one, "CLIENT GETNAME");
        fixture.set_sample_duration_us(9000);
        fixture.call(other, "CLIENT GETNAME");
        fixture.call(other, "PING");
        fixture.set_sample_duration_us(0);
        assert_eq!(
            fixture.call(other, "LATENCY LATEST"),
            "*2\r\n*4\r\n$7\r\ncommand\r\n:1700000000\r\n:9\r\n:9\r\n*4\r\n$12\r\nfast-command\r\n\
             :1700000000\r\n:9\r\n:9\r\n"
        );
        assert_eq!(
            fixture.call(one, "LATENCY HISTORY command"),
            "*1\r\n*2\r\n:1700000000\r\n:9\r\n"
        );
        assert_eq!(fixture.call(one, "LATENCY HISTORY Command"), "*0\r\n");
        fixture.advance(61_000);
        let graph = fixture.call(one, "LATENCY GRAPH command");
        assert!(
            graph.contains("command - high 9 ms, low 9 ms (all time high 9 ms)\n----")
                && graph.contains("\n_\n \n1\nm\n")
        );
        let report = fixture.call(other, "LATENCY DOCTOR");
        assert!(
            report.contains("1. command: spikes 1, mean 9 ms +/- 0 ms, one per 61.00 s"),
            "{report}"
        );
        assert!(report.contains("CONFIG SET slowlog-log-slower-than 5000"), "{report}");
        assert_eq!(fixture.call(one, "LATENCY RESET command nothing"), ":1\r\n");
        assert_eq!(fixture.call(one, "LATENCY RESET"), ":1\r\n");
        assert_eq!(fixture.call(one, "LATENCY LATEST"), "*0\r\n");
        assert_eq!(
            fixture.call(one, "LATENCY GRAPH command"),
            "-ERR No samples available for event 'command'\r\n"
        );
    }

    #[test]
    fn a_graph_is_drawn_as_redis_draws_it() {
        // Bars have twelve levels and are filled below the top. Each has a label.
        let times = [(1, 10), (2, 22), (3, 16), (65, 34)];
        let samples =
            times.iter().map(|(unix_s, ms)| LatencySample { unix_s: *unix_s, ms: *ms }).collect();
        let text =
            String::from_utf8(draw_graph(b"command", &LatencySeries { samples, max_ms: 99 }, 70))
                .unwrap();
        let lines: Vec<&str> = text.lines().skip(2).collect();
        assert_eq!(lines, ["   #", " _ |", " |_|", "_|||", "    ", "1115", "mmms"]);
        assert!(text.starts_with("command - high 34 ms, low 10 ms (all time high 99 ms)\n"));
    }

    #[test]
    fn histograms_are_those_of_all_cores() {
        // Commands are selected by name. A container selects its subcommands, and an unknown name
        // nothing.
        let mut fixture = TestNode::new(2, Config::default());
        let (one, other) = (fixture.connect(0), fixture.connect(1));
        for client in [one, other] {
            fixture.call(client, "PING");
            fixture.call(client, "CLIENT ID");
        }
        let pings =
            "$4\r\nping\r\n*4\r\n$5\r\ncalls\r\n:2\r\n$14\r\nhistogram_usec\r\n*2\r\n:2\r\n:2\r\n";
        assert_eq!(fixture.call(one, "LATENCY HISTOGRAM ping nosuch"), format!("*2\r\n{pings}"));
        assert!(
            fixture.call(one, "LATENCY HISTOGRAM client").starts_with("*2\r\n$9\r\nclient|id\r\n")
        );
        assert!(fixture.call(one, "LATENCY HISTOGRAM").contains(pings));
    }
}
