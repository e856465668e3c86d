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

use super::{CoreView, health::tenths};
use crate::{core::metrics::histogram::Histogram, origin::Now, table::all_rows};

/// Time between two samples.
pub const EVERY: Duration = Duration::from_secs(2);
/// The number of samples retained: ten minutes.
const SAMPLES: usize = 300;
/// The number of per-core counters that are turned into rates: commands, bytes in, bytes out.
const RATES: usize = 3;

/// The samples of the last ten minutes.
#[derive(Debug, Default)]
pub struct History {
    samples: VecDeque<Sample>,
    /// The counters of each core, as of the last sample.
    counted: Vec<Counted>,
    /// The latency of all calls, as of the last sample.
    latency: Histogram,
}

/// The node's metrics for the two seconds before `mono_us`.
#[derive(Debug)]
struct Sample {
    mono_us: u64,
    rates: [f64; RATES],
    /// p50 and p99 of the calls, in nanoseconds. `None` if there were no calls.
    latency_ns: Option<[u64; 2]>,
    clients: u64,
    keys: u64,
    memory_bytes: u64,
    rss_bytes: u64,
}

/// A core's counters, and when it reported them.
#[derive(Clone, Copy, Debug)]
struct Counted {
    taken_us: u64,
    counts: [u64; RATES],
}

impl Counted {
    /// Rates per second since `before`. They are zero for an unresponsive core, whose counters are
    /// stale.
    fn rates_since(self, before: Self) -> [f64; RATES] {
        let seconds = self.taken_us.saturating_sub(before.taken_us) as f64 / 1e6;
        std::array::from_fn(|i| {
            // A counter that decreased was reset.
            let more = self.counts[i].checked_sub(before.counts[i]).unwrap_or(self.counts[i]);
            if seconds > 0.0 { more as f64 / seconds } else { 0.0 }
        })
    }
}

impl History {
    /// Takes a sample, once all cores have reported. The first call only records the counters.
    pub(super) fn note(&mut self, now: Now, cores: &[CoreView], rss_bytes: u64) {
        let figures = || cores.iter().filter_map(|core| core.figures.as_ref());
        if figures().count() < cores.len() {
            return;
        }
        let counted = cores.iter().zip(figures()).map(|(core, figures)| Counted {
            taken_us: core.taken_us,
            counts: [figures.commands_processed(), figures.stats.bytes_in, figures.stats.bytes_out],
        });
        let counted: Vec<Counted> = counted.collect();
        let mut latency = Histogram::default();
        for figures in figures() {
            all_rows().filter_map(|row| figures.latency(row)).for_each(|one| latency.add(one));
        }
        let before = std::mem::replace(&mut self.counted, counted);
        let latency_before = std::mem::replace(&mut self.latency, latency);
        if before.is_empty() {
            return;
        }
        let mut rates = [0.0; RATES];
        for (now, before) in self.counted.iter().zip(before) {
            rates.iter_mut().zip(now.rates_since(before)).for_each(|(sum, rate)| *sum += rate);
        }
        let recent = self.latency.since(&latency_before);
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }
        self.samples.push_back(Sample {
            mono_us: now.mono_us,
            rates,
            latency_ns: (recent.total() > 0).then(|| [50.0, 99.0].map(|p| recent.percentile_ns(p))),
            clients: figures().map(|figures| figures.clients).sum(),
            keys: figures().map(|figures| figures.usage.keys as u64).sum(),
            memory_bytes: figures().map(|figures| figures.used_memory()).sum(),
            rss_bytes,
        });
    }

    /// One array per metric, oldest sample first.
    pub(super) fn json(&self, now: Now) -> Value {
        let column = |of: &dyn Fn(&Sample) -> Value| self.samples.iter().map(of).collect::<Value>();
        let rate = |nth: usize| column(&|sample| json!(tenths(sample.rates[nth])));
        let percentile =
            |nth: usize| column(&|sample| json!(sample.latency_ns.map(|ns| us(ns[nth]))));
        // Uses the sample's monotonic age, because the wall clock may have been adjusted since.
        let unix_ms = |sample: &Sample| {
            now.unix.0.saturating_sub(now.mono_us.saturating_sub(sample.mono_us) / 1000)
        };
        json!({
            "every_s": EVERY.as_secs(),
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
    tenths(ns as f64 / 1e3)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        admin::{View, tests::trial},
        core::metrics::stats::CoreStats,
        table::find_named,
    };

    /// Advances time by two seconds, applies `work` to each core, and takes a sample.
    fn pass(view: &mut View, work: impl Fn(usize, &mut CoreStats)) {
        view.now.mono_us += 2_000_000;
        view.now.unix.0 += 2_000;
        for (nth, core) in view.cores.iter_mut().enumerate() {
            work(nth, &mut core.figures.as_mut().expect("the core has reported").stats);
            core.taken_us = view.now.mono_us;
        }
        view.remember();
    }

    /// Records `count` GET calls of `us` microseconds each in one turn.
    fn calls(stats: &mut CoreStats, count: u64, us: u64) {
        let row = find_named(b"get").expect("GET is a command");
        for _ in 0..count {
            stats.count(row);
            stats.record_call_time(row, us * 1000);
        }
        stats.turn_took(count * us * 1000);
    }

    #[test]
    fn a_sample_has_what_happened_since_the_one_before() {
        // Two cores have 197 fast calls and 3 slow ones together. Then comes a pause, and then
        // counts that were reset.
        let mut view = trial(2);
        pass(&mut view, |_, stats| calls(stats, 7, 1));
        assert_eq!(view.history.json(view.now)["unix_ms"], json!([]), "rates need two samples");
        pass(&mut view, |nth, stats| {
            calls(stats, 98 + nth as u64, 10);
            calls(stats, 2 - nth as u64, 5_000);
            stats.bytes_in += 3_000;
        });
        pass(&mut view, |_, _| {});
        pass(&mut view, |_, stats| {
            stats.reset();
            calls(stats, 20, 100);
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
    fn a_silent_core_does_nothing_and_its_burst_is_no_spike() {
        // The core does not report for 6 s. Its 800 commands in 8 s are 100 per second, not 400.
        let mut view = trial(1);
        pass(&mut view, |_, _| {});
        for _ in 0..3 {
            view.now.mono_us += 2_000_000;
            view.remember();
        }
        pass(&mut view, |_, stats| calls(stats, 800, 1));
        let json = view.history.json(view.now);
        assert_eq!(json["commands_per_s"], json!([0.0, 0.0, 0.0, 100.0]));
    }

    #[test]
    fn ten_minutes_are_kept() {
        // The oldest sample is dropped. No samples are taken while a core has never reported.
        let mut view = trial(1);
        (0..400).for_each(|_| pass(&mut view, |_, _| {}));
        let times = |view: &View| view.history.json(view.now)["unix_ms"].clone();
        let all = times(&view);
        assert_eq!(all.as_array().map(Vec::len), Some(SAMPLES));
        assert_eq!(all[0], json!(view.now.unix.0 - 2_000 * (SAMPLES as u64 - 1)));
        view.cores[0].figures = None;
        view.remember();
        assert_eq!(times(&view), all);
    }
}
