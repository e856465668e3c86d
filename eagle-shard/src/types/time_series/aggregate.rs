//! Aggregation of the samples in a *bucket*, an interval of time.

use std::ops::Range;

use self::AggregatorKind::{
    Avg, Count, CountAll, CountNan, First, Last, Max, Min, Spread, StdP, StdS, Sum, Twa, VarP, VarS,
};
use super::chunk::TimeSample;
use crate::call::is_keyword;

/// With its number in pools and RDB files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AggregatorKind {
    Min = 1,
    Max,
    Sum,
    Avg,
    Count,
    First,
    Last,
    Spread,
    StdP,
    StdS,
    VarP,
    VarS,
    /// The time-weighted average.
    Twa,
    CountNan,
    CountAll,
}

#[rustfmt::skip]
const NAMES: [(AggregatorKind, &str); 15] = [
    (Min, "MIN"), (Max, "MAX"), (Sum, "SUM"), (Avg, "AVG"), (Count, "COUNT"), (First, "FIRST"),
    (Last, "LAST"), (Spread, "RANGE"), (StdP, "STD.P"), (StdS, "STD.S"), (VarP, "VAR.P"),
    (VarS, "VAR.S"), (Twa, "TWA"), (CountNan, "COUNTNAN"), (CountAll, "COUNTALL"),
];

/// The state of an aggregator that has taken a sample. It holds what Redis saves of a rule.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BucketState {
    /// | aggregator | values |
    /// | --- | --- |
    /// | `min`, `max`, `range` | the maximum, the minimum |
    /// | `avg` | the sum, the count, 0; after an overflow the mean, the count, 1 |
    /// | `std`, `var` | the sum, that of the squares, the count |
    /// | `twa` | the area, the last value |
    /// | others | the result |
    pub(super) values: [f64; 3],
    /// For `twa`: where the area begins and ends.
    pub(super) times: [u64; 2],
}

/// The start or end of a bucket, and the nearest sample beyond it that is not NaN.
pub(super) type BucketEdge = (u64, Option<TimeSample>);

impl AggregatorKind {
    pub(super) fn parse(name: &[u8]) -> Option<Self> {
        NAMES.iter().find(|(_, known)| is_keyword(name, known)).map(|(kind, _)| *kind)
    }

    pub(super) fn from_number(number: u64) -> Option<Self> {
        Some(NAMES.get(number.checked_sub(1)? as usize)?.0)
    }

    pub(super) fn name(self) -> &'static str {
        NAMES[self as usize - 1].1
    }

    /// How many values and times of its state it uses.
    pub(super) fn state_len(self) -> (usize, usize) {
        match self {
            Twa => (2, 2),
            Min | Max | Spread => (2, 0),
            Avg | StdP | StdS | VarP | VarS => (3, 0),
            _ => (1, 0),
        }
    }

    pub(super) fn accepts(self, value: f64) -> bool {
        self == CountAll || value.is_nan() == (self == CountNan)
    }

    /// Takes the next sample of a bucket.
    pub(super) fn add(
        self,
        state: &mut Option<BucketState>,
        sample: TimeSample,
        start: BucketEdge,
    ) {
        self.add_all(state, &[sample], start);
    }

    /// Takes several. The common aggregators have loops of their own, with the state in registers.
    pub(super) fn add_all(
        self,
        state: &mut Option<BucketState>,
        samples: &[TimeSample],
        start: BucketEdge,
    ) {
        let (mut local, all) = (*state, samples.iter().copied());
        // A finite sum has met no NaN and no overflow, so its samples need no checks.
        if let (Avg | Sum, [sum, count, 0.0]) = (self, local.unwrap_or_default().values)
            && let sum = samples.iter().fold(sum, |sum, sample| sum + sample.value)
            && sum.is_finite()
            && samples.len() > 1
        {
            let count = if self == Avg { count + samples.len() as f64 } else { count };
            state.get_or_insert_default().values = [sum, count, 0.0];
            return;
        }
        match self {
            Min | Max | Spread => all.for_each(|sample| Spread.add_one(&mut local, sample, start)),
            _ => all.for_each(|sample| self.add_one(&mut local, sample, start)),
        }
        *state = local;
    }

    #[inline(always)]
    fn add_one(self, state: &mut Option<BucketState>, sample: TimeSample, start: BucketEdge) {
        let TimeSample { time, value } = sample;
        if !self.accepts(value) {
            return;
        }
        let state = state.get_or_insert_with(|| match self {
            Twa => {
                let first = start.1.map_or(sample, |before| interpolate(before, sample, start.0));
                BucketState { values: [0.0, first.value, 0.0], times: [first.time; 2] }
            }
            Min | Max | Spread | First => BucketState { values: [value; 3], times: [0; 2] },
            _ => BucketState::default(),
        });
        let [a, b, c] = state.values;
        state.values = match self {
            First => return,
            Last => [value, b, c],
            Sum => [a + value, b, c],
            Count | CountNan | CountAll => [a + 1.0, b, c],
            Min | Max | Spread => {
                [if value > a { value } else { a }, if value < b { value } else { b }, c]
            }
            Avg if c != 0.0 && a.is_finite() => {
                [a + (value / (b + 1.0) - a / (b + 1.0)), b + 1.0, c]
            }
            Avg if (a + value).is_infinite() => [a / (b + 1.0) + value / (b + 1.0), b + 1.0, 1.0],
            Avg => [a + value, b + 1.0, c],
            StdP | StdS | VarP | VarS => [a + value, b + value * value, c + 1.0],
            Twa => {
                let elapsed = time.saturating_sub(std::mem::replace(&mut state.times[1], time));
                [a + b.midpoint(value) * elapsed as f64, value, c]
            }
        };
    }

    /// The value of a bucket, unless it has taken no sample.
    pub(super) fn result(self, mut state: Option<BucketState>, end: BucketEdge) -> Option<f64> {
        if let (Twa, Some(after)) = (self, end.1) {
            let edge = interpolate(state?.last_weighted(), after, end.0);
            self.add(&mut state, edge, end);
        }
        let BucketState { values: [a, b, c], times: [first, last] } = state?;
        let variance =
            || ((b - 2.0 * a * a / c + (a / c) * (a / c) * c) / c).clamp(0.0, f64::INFINITY);
        Some(match self {
            Min => b,
            Spread => a - b,
            Avg if c == 0.0 => a / b,
            VarP => variance(),
            StdP => variance().sqrt(),
            VarS | StdS if c == 1.0 => 0.0,
            VarS => variance() * c / (c - 1.0),
            StdS => (variance() * c / (c - 1.0)).sqrt(),
            Twa if first >= last => b,
            Twa => a / (last - first) as f64,
            _ => a,
        })
    }

    /// The value of a bucket without samples.
    pub(super) fn empty_result(self, start: BucketEdge, end: BucketEdge) -> f64 {
        match (self, start.1, end.1) {
            (Sum | Count | CountNan | CountAll, ..) => 0.0,
            (Last, Some(before), _) => before.value,
            (Twa, Some(before), Some(after)) => {
                let value_at = |time| interpolate(before, after, time).value;
                value_at(start.0).midpoint(value_at(end.0))
            }
            _ => f64::NAN,
        }
    }
}

impl BucketState {
    /// The last sample of `twa`.
    pub(super) fn last_weighted(self) -> TimeSample {
        TimeSample { time: self.times[1], value: self.values[1] }
    }
}

fn interpolate(before: TimeSample, after: TimeSample, time: u64) -> TimeSample {
    let elapsed = |time: u64| time.saturating_sub(before.time) as f64;
    let change = (after.value - before.value) * elapsed(time) / elapsed(after.time);
    TimeSample { time, value: before.value + change }
}

/// A division of time into buckets.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BucketGrid {
    pub(super) duration: u64,
    /// A time at which a bucket starts.
    pub(super) alignment: u64,
}

impl BucketGrid {
    /// The bucket of a time. The first one may be shorter.
    pub(super) fn bucket(self, time: u64) -> Range<u64> {
        let offset = (time + self.duration - self.alignment % self.duration) % self.duration;
        time.saturating_sub(offset)..time + self.duration - offset
    }
}
