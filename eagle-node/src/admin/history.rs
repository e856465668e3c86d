//! Metrics history: a ring buffer with the last ten minutes of samples, so that the status page can
//! draw its charts as soon as it is opened.
//!
//! ```text
//!  every 2 s:  counters of each core ── minus the previous ones ──▶ sample ──▶ ring of 300
//! ```
//!
//! The admin thread derives the samples from the metrics that it already polls; cores store nothing
//! extra. Rates and percentiles are exact for the two seconds between samples: each command is in
//! one sample. The history does not survive a restart.

use std::{collections::VecDeque, time::Duration};

use serde_json::{Value, json};

use super::{CoreView, health::round_to_tenths};
use crate::{engine::histogram::Histogram, origin::TurnTime, table::all_rows};

/// Time between two samples.
pub const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// The number of samples retained: ten minutes.
const SAMPLES_MAX: usize = 300;
/// The number of per-core counters that are turned into rates: commands, bytes in, bytes out.
const RATE_COUNT: usize = 3;

/// The samples of the last ten minutes.
#[derive(Debug, Default)]
pub struct MetricsHistory {
    samples: VecDeque<MetricsSample>,
    /// The counters of each core, as of the last sample.
    counters: Vec<CoreCounters>,
    /// The latency of all calls, as of the last sample.
    latency: Histogram,
}

/// The node's metrics for the two seconds before `mono_us`.
#[derive(Debug)]
struct MetricsSample {
    mono_us: u64,
    rates: [f64; RATE_COUNT],
    /// p50 and p99 of the calls, in nanoseconds. `None` if there were no calls.
    latency_ns: Option<[u64; 2]>,
    clients: u64,
    keys: u64,
    memory_bytes: u64,
    rss_bytes: u64,
}

/// A core's counters, and when it reported them.
#[derive(Clone, Copy, Debug)]
struct CoreCounters {
    sampled_at_us: u64,
    counts: [u64; RATE_COUNT],
}

impl CoreCounters {
    /// Rates per second since `before`. They are zero for an unresponsive core, whose counters are
    /// stale.
    fn rates_since(self, before: Self) -> [f64; RATE_COUNT] {
        let seconds = self.sampled_at_us.saturating_sub(before.sampled_at_us) as f64 / 1e6;
        std::array::from_fn(|i| {
            // A counter that decreased was reset.
            let delta = self.counts[i].checked_sub(before.counts[i]).unwrap_or(self.counts[i]);
            if seconds > 0.0 { delta as f64 / seconds } else { 0.0 }
        })
    }
}

impl MetricsHistory {
    /// Takes a sample, once all cores have reported. The first call only records the counters.
    pub(super) fn record_sample(&mut self, now: TurnTime, cores: &[CoreView], rss_bytes: u64) {
        let metrics = || cores.iter().filter_map(|core| core.metrics.as_ref());
        if metrics().count() < cores.len() {
            return;
        }
        let counters = cores.iter().zip(metrics()).map(|(core, metrics)| CoreCounters {
            sampled_at_us: core.sampled_at_us,
            counts: [metrics.commands_processed(), metrics.stats.bytes_in, metrics.stats.bytes_out],
        });
        let counters: Vec<CoreCounters> = counters.collect();
        let mut latency = Histogram::default();
        // Sums the histograms of all commands (the rows of the command table).
        for metrics in metrics() {
            all_rows()
                .filter_map(|row| metrics.latency(row))
                .for_each(|histogram| latency.add(histogram));
        }
        let before = std::mem::replace(&mut self.counters, counters);
        let latency_before = std::mem::replace(&mut self.latency, latency);
        if before.is_empty() {
            return;
        }
        let mut rates = [0.0; RATE_COUNT];
        for (now, before) in self.counters.iter().zip(before) {
            rates.iter_mut().zip(now.rates_since(before)).for_each(|(sum, rate)| *sum += rate);
        }
        let recent = self.latency.since(&latency_before);
        if self.samples.len() == SAMPLES_MAX {
            self.samples.pop_front();
        }
        self.samples.push_back(MetricsSample {
            mono_us: now.mono_us,
            rates,
            latency_ns: (recent.total() > 0).then(|| [50.0, 99.0].map(|p| recent.percentile_ns(p))),
            clients: metrics().map(|metrics| metrics.clients).sum(),
            keys: metrics().map(|metrics| metrics.usage.keys as u64).sum(),
            memory_bytes: metrics().map(|metrics| metrics.used_memory()).sum(),
            rss_bytes,
        });
    }

    /// One array per metric, oldest sample first.
    pub(super) fn json(&self, now: TurnTime) -> Value {
        let column =
            |of: &dyn Fn(&MetricsSample) -> Value| self.samples.iter().map(of).collect::<Value>();
        let rate = |index: usize| column(&|sample| json!(round_to_tenths(sample.rates[index])));
        let percentile =
            |index: usize| column(&|sample| json!(sample.latency_ns.map(|ns| us(ns[index]))));
        // Uses the sample's monotonic age, because the wall clock may have been adjusted since.
        let unix_ms = |sample: &MetricsSample| {
            now.unix.0.saturating_sub(now.mono_us.saturating_sub(sample.mono_us) / 1000)
        };
        json!({
            "every_s": SAMPLE_INTERVAL.as_secs(),
            "unix_ms": column(&|sample| json!(unix_ms(sample))),
            "commands_per_s": rate(0),
            "in_bytes_per_s": rate(1),
            "out_bytes_per_s": rate(2),
            "p50_us": percentile(0),
            "p99_us": percentile(1),
            "clients": column(&|sample| json!(sample.clients)),
            "keys": column(&|sample| json!(sample.keys)),
            "memory_bytes": column(&|sample| json!(sample.memory_bytes)),
            "rss_bytes": column(&|sample| json!(sample.rss_bytes)),
        })
    }
}

fn us(ns: u64) -> f64 {
    round_to_tenths(ns as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        admin::{AdminView, tests::test_view},
        core::metrics::stats::{CoreStats, StatsDetail},
        table::find_named,
    };

    /// Advances time by two seconds, applies `work` to each core, and takes a sample.
    fn simulate_interval(view: &mut AdminView, work: impl Fn(usize, &mut CoreStats)) {
        view.now.mono_us += 2_000_000;
        view.now.unix.0 += 2_000;
        for (index, core) in view.cores.iter_mut().enumerate() {
            let metrics = core.metrics.as_mut().expect("the core has reported");
            work(index, &mut metrics.stats);
            metrics.command_totals = metrics.stats.command_totals(StatsDetail::Totals);
            core.sampled_at_us = view.now.mono_us;
        }
        view.record_sample();
    }

    /// Records `count` GET calls of `us` microseconds each in one turn.
    fn record_calls(stats: &mut CoreStats, count: u64, us: u64) {
        let row = find_named(b"get").expect("GET is a command");
        for _ in 0..count {
            stats.count_call(row);
            stats.record_call_time(row, us * 1000);
        }
        stats.record_turn(count * us * 1000);
    }

    #[test]
    fn a_sample_has_what_happened_since_the_one_before() {
        // Two cores have 197 fast calls and 3 slow ones together. Then comes a pause, and then
        // counts that were reset.
        let mut view = test_view(2);
        simulate_interval(&mut view, |_, stats| record_calls(stats, 7, 1));
        assert_eq!(view.history.json(view.now)["unix_ms"], json!([]), "rates need two samples");
        simulate_interval(&mut view, |index, stats| {
            record_calls(stats, 98 + index as u64, 10);
            record_calls(stats, 2 - index as u64, 5_000);
            stats.bytes_in += 3_000;
        });
        simulate_interval(&mut view, |_, _| {});
        simulate_interval(&mut view, |_, stats| {
            stats.reset();
            record_calls(stats, 20, 100);
        });
        let json = view.history.json(view.now);
        assert_eq!(json["commands_per_s"], json!([100.0, 0.0, 20.0]));
        assert_eq!(json["in_bytes_per_s"], json!([3000.0, 0.0, 0.0]));
        let near = |value: &Value, us: f64| {
            let found = value.as_f64().expect("a number");
            assert!(found >= us && found <= us * 17.0 / 16.0, "{found}, not {us}");
        };
        near(&json["p50_us"][0], 10.0);
        near(&json["p99_us"][0], 5_000.0);
        assert_eq!((&json["p50_us"][1], &json["p99_us"][1]), (&Value::Null, &Value::Null));
        near(&json["p50_us"][2], 100.0);
        let now = view.now.unix.0;
        assert_eq!(json["unix_ms"], json!([now - 4_000, now - 2_000, now]));
    }

    #[test]
    fn an_unresponsive_core_causes_no_rate_spike() {
        // The core does not report for 6 s. Its 800 commands in 8 s are 100 per second, not 400.
        let mut view = test_view(1);
        simulate_interval(&mut view, |_, _| {});
        for _ in 0..3 {
            view.now.mono_us += 2_000_000;
            view.record_sample();
        }
        simulate_interval(&mut view, |_, stats| record_calls(stats, 800, 1));
        let json = view.history.json(view.now);
        assert_eq!(json["commands_per_s"], json!([0.0, 0.0, 0.0, 100.0]));
    }

    #[test]
    fn ten_minutes_are_kept() {
        // The oldest sample is dropped. No samples are taken while a core has never reported.
        let mut view = test_view(1);
        (0..400).for_each(|_| simulate_interval(&mut view, |_, _| {}));
        let times = |view: &AdminView| view.history.json(view.now)["unix_ms"].clone();
        let all = times(&view);
        assert_eq!(all.as_array().map(Vec::len), Some(SAMPLES_MAX));
        assert_eq!(all[0], json!(view.now.unix.0 - 2_000 * (SAMPLES_MAX as u64 - 1)));
        view.cores[0].metrics = None;
        view.record_sample();
        assert_eq!(times(&view), all);
    }
}
