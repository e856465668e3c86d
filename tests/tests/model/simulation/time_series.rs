//! Compares time series on a simulated node with a model that keeps plain samples, and computes
//! each bucket from scratch.

use std::collections::BTreeMap;

use eagle_node::config::Config;
use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text,
    first_seeds,
    sim::{ExecutionPath, SimNode, SimParams},
};
use fastrand::Rng;

const AGGREGATORS: &str =
    "min max sum avg count first last range std.p std.s var.p var.s countnan countall twa";

type Samples = BTreeMap<i64, f64>;

#[derive(Clone, Copy)]
struct ModelBuckets {
    aggregator: &'static str,
    duration: i64,
    alignment: i64,
}

impl ModelBuckets {
    fn random(rng: &mut Rng, count: usize) -> Self {
        let aggregator =
            AGGREGATORS.split(' ').nth(rng.usize(..count + 3).min(count - 1)).expect("one");
        Self { aggregator, duration: rng.i64(2..60), alignment: rng.i64(0..100) }
    }

    fn start(self, time: i64) -> i64 {
        time - (time - self.alignment).rem_euclid(self.duration)
    }

    fn aggregate(self, all: &Samples, (from, to): (i64, i64), reports_empty: bool) -> Samples {
        let (Some(first), Some(last)) = (all.keys().next(), all.keys().last()) else {
            return Samples::new();
        };
        let mut starts =
            Vec::from_iter((from.max(*first)..=to.min(*last)).map(|it| self.start(it)));
        starts.dedup();
        let rows = starts.into_iter().filter_map(|start| {
            let (low, end) = (start.max(from), start + self.duration);
            let values = all.range(low..end.min(to + 1)).map(|(_, value)| *value);
            let counts = |it: &f64| {
                self.aggregator == "countall" || it.is_nan() == (self.aggregator == "countnan")
            };
            let values = Vec::from_iter(values.filter(counts));
            let value = match self.aggregator {
                _ if values.is_empty() && !reports_empty => return None,
                "twa" => weighted_average(all, low, end.min(to), values.is_empty()),
                "last" => all
                    .range(..end.min(to + 1))
                    .rfind(|it| !it.1.is_nan())
                    .map_or(f64::NAN, |it| *it.1),
                name => reduce(name, &values),
            };
            Some((start.max(0), value))
        });
        rows.collect()
    }
}

fn reduce(aggregator: &str, values: &[f64]) -> f64 {
    let (count, sum) = (values.len() as f64, values.iter().sum::<f64>());
    let squares: f64 = values.iter().map(|value| (value - sum / count).powi(2)).sum();
    match aggregator {
        "sum" => sum,
        "count" | "countnan" | "countall" => count,
        _ if values.is_empty() => f64::NAN,
        "min" => values.iter().copied().fold(f64::MAX, f64::min),
        "max" => values.iter().copied().fold(f64::MIN, f64::max),
        "range" => reduce("max", values) - reduce("min", values),
        "avg" => sum / count,
        "first" => values[0],
        "var.p" => squares / count,
        "var.s" => squares / (count - 1.0).max(1.0),
        deviation => reduce(&deviation.replace("std", "var"), values).sqrt(),
    }
}

/// The mean height of the line through the samples, as far as it exists.
fn weighted_average(all: &Samples, from: i64, to: i64, is_empty: bool) -> f64 {
    let heights = Vec::from_iter((from..=to).filter_map(|time| {
        let (before, low) = all.range(..=time).rfind(|it| !it.1.is_nan())?;
        let (after, high) = all.range(time..).find(|it| !it.1.is_nan())?;
        Some(low + (high - low) * (time - before) as f64 / (after - before).max(1) as f64)
    }));
    match heights[..] {
        [height] if !is_empty || from == to => height,
        _ => reduce("avg", &Vec::from_iter(heights.windows(2).map(|it| it[0].midpoint(it[1])))),
    }
}

/// A source, whose key is the first, and the destination of each of its rules.
struct SeriesModel {
    sim: SimNode,
    rng: Rng,
    seed: u64,
    keys: Vec<String>,
    rules: Vec<ModelBuckets>,
    /// Including expired ones.
    samples: Samples,
    /// If it is not 0, samples arrive in order.
    retention: i64,
    has_nan: bool,
}

impl SeriesModel {
    /// Runs a command on any core: plainly, in a transaction or in a script.
    fn call(&mut self, line: &str) -> RespValue {
        let at = self.sim.connect(self.rng.usize(..self.sim.cores.len()));
        let mut request = |line: &str| self.sim.request(at, &Vec::from_iter(line.split(' ')));
        let reply = match (self.rng.u8(..6), line.strip_prefix("TS.ADD ")) {
            (0, _) => elements(&["MULTI", line, "EXEC"].map(request)[2])[0].clone(),
            (1, Some(rest)) => {
                request(&format!("EVAL return(redis.call('TS.ADD',KEYS[1],unpack(ARGV))) 1 {rest}"))
            }
            (1, None) => request(&format!("EVAL return(redis.call(unpack(ARGV))) 0 {line}")),
            _ => request(line),
        };
        self.sim.disconnect(at);
        assert!(
            !matches!(reply, RespValue::Error(_)),
            "EAGLE_SEED={}: {line}: {}",
            self.seed,
            text(&reply)
        );
        reply
    }

    fn last(&self) -> i64 {
        self.samples.keys().last().copied().unwrap_or(0)
    }

    fn change(&mut self) {
        let (key, last) = (self.keys[0].clone(), self.last());
        let (earlier, value) = (self.rng.i64(0..=last), f64::from(self.rng.i16(..)) / 64.0);
        let line = match self.rng.u8(..20) {
            0..4 if self.retention == 0 => {
                self.samples.insert(earlier, value);
                format!("TS.ADD {key} {earlier} {value} ON_DUPLICATE last")
            }
            4..6 if self.retention == 0 => {
                let end = earlier + self.rng.i64(0..200);
                self.samples.retain(|time, _| !(earlier..=end).contains(time));
                format!("TS.DEL {key} {earlier} {end}")
            }
            6 | 7 => {
                let (nth, new) = (self.rng.usize(..self.keys.len()), self.rng.u32(..).to_string());
                format!("RENAME {} {new}", std::mem::replace(&mut self.keys[nth], new.clone()))
            }
            8..11 if !self.has_nan => {
                let time = last + self.rng.i64((self.retention > 0).into()..3);
                self.samples.insert(time, self.samples.get(&last).unwrap_or(&0.0) - value);
                format!("TS.DECRBY {key} {value} TIMESTAMP {time}")
            }
            kind => (0..if kind < 15 { 1 } else { 20 }).fold(
                String::from(if kind < 15 { "TS.ADD" } else { "TS.MADD other 1 1" }),
                |line, nth| {
                    let time = self.last() + [1, 1, 2, 3, 3, 40][self.rng.usize(..6)];
                    let is_nan = self.has_nan && self.rng.u8(..5) == 0;
                    let value = if is_nan { f64::NAN } else { value / f64::from(1 + nth / 2) };
                    self.samples.insert(time, value);
                    format!("{line} {key} {time} {value}")
                },
            ),
        };
        self.call(&line);
    }

    fn check_query(&mut self) {
        let (nth, last, mut samples) =
            (self.rng.usize(..self.keys.len()), self.last(), self.samples.clone());
        let (from, to) = if self.rng.bool() {
            (0, 1 << 40)
        } else {
            (self.rng.i64(0..=last / 2), self.rng.i64(0..=last))
        };
        let mut options = format!("{from} {to}");
        if let Some(rule) = self.rules.get(nth.wrapping_sub(1)) {
            samples = rule.aggregate(&samples, (0, 1 << 40), false);
            match self.rng.bool() {
                true => options += " LATEST",
                false => samples.retain(|time, _| *time < rule.start(last)),
            }
        } else if self.retention > 0 {
            samples.retain(|time, _| *time >= last - self.retention);
        }
        if self.rng.u8(..4) == 0 {
            options += " FILTER_BY_VALUE -7.123 99.123";
            samples.retain(|_, value| (-7.123..99.123).contains(value));
        }
        if nth == 0 && self.rng.u8(..4) > 0 {
            let (buckets, reports_empty) =
                (ModelBuckets::random(&mut self.rng, 15), self.rng.bool());
            let ModelBuckets { aggregator, duration, alignment } = buckets;
            options += &format!(" ALIGN {alignment} AGGREGATION {aggregator} {duration}");
            options += if reports_empty { " EMPTY" } else { "" };
            samples = buckets.aggregate(&samples, (from, to), reports_empty);
        } else {
            samples.retain(|time, _| (from..=to).contains(time));
        }
        let (mut expected, mut name) = (Vec::from_iter(samples), "RANGE");
        if self.rng.bool() {
            expected.reverse();
            name = "REVRANGE";
        }
        if let count @ 1..10 = self.rng.usize(..30) {
            expected.truncate(count);
            options += &format!(" COUNT {count}");
        }
        let reply = match self.rng.bool() {
            true => self.call(&format!("TS.{name} {} {options}", self.keys[nth])),
            false => {
                let reply = self.call(&format!("TS.M{name} {options} FILTER nth={nth}"));
                let [series] = elements(&reply) else {
                    panic!("EAGLE_SEED={}: {reply:?}", self.seed)
                };
                elements(series)[2].clone()
            }
        };
        let context = format!("EAGLE_SEED={}: {name} {nth} {options}", self.seed);
        for (row, (time, value)) in elements(&reply).iter().map(elements).zip(&expected) {
            let seen: f64 = text(&row[1]).parse().expect("a number");
            let is_close = (seen - value).abs() < 1e-3 || seen.is_nan() && value.is_nan();
            assert!(
                row[0] == RespValue::Integer(*time) && is_close,
                "{context}: {:?} {seen}, not {time} {value}",
                row[0]
            );
        }
        assert_eq!(elements(&reply).len(), expected.len(), "{context}");
    }
}

fn elements(value: &RespValue) -> &[RespValue] {
    let RespValue::Array(elements) = value else { panic!("{}", text(value)) };
    elements
}

#[test]
fn time_series_match_the_model() {
    // Keys move between shards by RENAME, and a durable node is killed now and then.
    // With seed 53, the cache drops the reads for the label index before they are used.
    for seed in first_seeds(8, 0..200).chain([53]) {
        let (params, mut rng) = (SimParams::random(seed), Rng::with_seed(seed));
        let mut sim = SimNode::new(params.clone());
        match seed % 4 {
            0 => sim.force_path(ExecutionPath::Holds),
            1 => sim.enable_cold_records(),
            _ => {}
        }
        let (has_nan, retention, size) =
            (rng.bool(), [0, 0, 25, 300][rng.usize(..4)], 48 << rng.u8(..4));
        // A rule does not interpolate across a NaN that begins a bucket.
        let rules = Vec::from_iter(
            (0..2).map(|_| ModelBuckets::random(&mut rng, 15 - usize::from(has_nan))),
        );
        let (keys, samples) = (["0", "1", "2"].map(String::from).into(), Samples::new());
        let mut model =
            SeriesModel { sim, rng, seed, keys, rules: rules.clone(), samples, retention, has_nan };
        model.call("TS.CREATE other DUPLICATE_POLICY sum");
        model.call(&format!("TS.CREATE 0 RETENTION {retention} CHUNK_SIZE {size} LABELS nth 0"));
        for (nth, ModelBuckets { aggregator, duration, alignment }) in (1..).zip(rules) {
            model.call(&format!("TS.CREATE {nth} CHUNK_SIZE {size} LABELS nth {nth}"));
            model.call(&format!(
                "TS.CREATERULE 0 {nth} AGGREGATION {aggregator} {duration} {alignment}"
            ));
        }
        for step in 1..100 {
            model.change();
            if params.is_durable && step % 40 == 0 {
                model.sim.restart(&Config::default(), true, &mut model.rng).expect("it recovers");
            }
            model.check_query();
        }
    }
}

#[test]
fn mutated_filters_ranges_and_policies_get_a_reply() {
    // A `|` separates the pieces, of which some are replaced. Times go up to the largest one.
    const LINES: [&str; 4] = [
        "CONFIG SET ts-compaction-policy |twa|:|9|m|:|1|d|:|3|m|;|max|:|2|s|:|0",
        "TS.ADD |7| |7| |7| |IGNORE| |1| |1| |LABELS| a b",
        "TS.MREVRANGE |0| |+| LATEST COUNT 9 ALIGN |3| AGGREGATION twa |9| BUCKETTIMESTAMP |+| \
         EMPTY |FILTER |a|=|(|b|,|c|)| |d|!|=| GROUPBY |a| REDUCE| sum",
        "TS.DEL |7| |0| |7",
    ];
    const PIECES: [&str; 9] = ["", " ", "0", "1", "-1", "9223372036854775807", "nan", "(", "é"];
    for seed in first_seeds(1, 0..20) {
        let (mut sim, mut rng) = (SimNode::new(SimParams::random(seed)), Rng::with_seed(seed));
        let at = sim.connect(0);
        for line in LINES.iter().cycle().take(600) {
            let mutate = |piece| *PIECES.get(rng.usize(..80)).unwrap_or(&piece);
            let line = String::from_iter(line.split('|').map(mutate));
            sim.request(at, &Vec::from_iter(line.split(' ')));
        }
    }
}
