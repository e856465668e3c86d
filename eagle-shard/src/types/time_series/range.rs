//! Queries for a range of time. The result is *rows*: a time, and a value for each aggregator or
//! that of a sample, in 8 bytes each.

use std::ops::RangeInclusive;

use eagle_resp::{
    Args,
    number::{parse_f64, parse_i64},
};

use super::{
    TIME_MAX,
    aggregate::{AggregatorKind, BucketGrid},
    batch::{FIRST, SeriesBatch},
    chunk::TimeSample,
    options::parse_time,
    series::TimeSeries,
};
use crate::{error::Error, search::exec::encoding::WireWriter};

const AGGREGATORS_MAX: usize = 16;
/// The values of empty buckets in a result. Two samples can have 2^63 of them in between.
const EMPTY_VALUES_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
pub(super) struct RangeQuery {
    from: u64,
    to: u64,
    /// The name of its command.
    pub(super) command: &'static str,
    pub(super) is_reverse: bool,
    /// It only visits the samples, as a planner does, and keeps no rows.
    pub(super) is_dry_run: bool,
    /// It includes the open bucket of the series' source.
    is_latest: bool,
    /// Sorted.
    times: Option<Vec<u64>>,
    values: Option<RangeInclusive<f64>>,
    pub(super) count: usize,
    pub(super) aggregators: Vec<AggregatorKind>,
    grid: BucketGrid,
    /// The time of a row, in half buckets from the start of its bucket.
    half_buckets: u64,
    reports_empty: bool,
}

/// Parses `from to`.
pub(super) fn parse_bounds(args: Args<'_>) -> Result<(u64, u64), Error> {
    let bound = |at, sign, time| {
        args.get(at).and_then(|it| if it == [sign] { Some(time) } else { parse_time(it) })
    };
    let from = bound(0, b'-', 0).ok_or(tsdb!("wrong fromTimestamp"))?;
    Ok((from, bound(1, b'+', TIME_MAX).ok_or(tsdb!("wrong toTimestamp"))?))
}

/// Parses `aggregator[,aggregator...] duration`.
pub(super) fn parse_aggregation(args: Args<'_>) -> Result<(Vec<AggregatorKind>, u64), Error> {
    let duration = args.get(1).and_then(parse_i64).ok_or(tsdb!("Couldn't parse AGGREGATION"))?;
    let kinds = args[0].split(|byte| *byte == b',').enumerate().map(|(nth, name)| match name {
        [] => Err(tsdb!("Empty aggregation type in list")),
        _ if nth == AGGREGATORS_MAX => Err(tsdb!("Too many aggregation types")),
        _ => AggregatorKind::parse(name).ok_or(tsdb!("Unknown aggregation type")),
    });
    let parsed = (kinds.collect::<Result<_, _>>()?, duration.cast_unsigned());
    (duration > 0).then_some(parsed).ok_or(tsdb!("bucketDuration must be greater than zero"))
}

impl RangeQuery {
    /// Parses `from to [option...]`. As in Redis, unknown words are ignored.
    pub(super) fn parse(args: Args<'_>, command: &'static str) -> Result<Self, Error> {
        let ((from, to), is_reverse) = (parse_bounds(args)?, command.ends_with("revrange"));
        let mut query =
            Self { from, to, command, is_reverse, count: usize::MAX, ..Self::default() };
        let (mut at, mut alignment) = (2, None);
        while let Some(option) = args.get(at).map(<[u8]>::to_ascii_uppercase) {
            if option == b"ALIGN" {
                alignment = Some(args.get(at + 1).unwrap_or_default().to_ascii_lowercase());
            }
            at += 1 + query.parse_option(&option, args.from(at + 1))?;
        }
        let is_raw = query.aggregators.is_empty();
        query.grid.alignment = match alignment.as_deref() {
            None => Ok(0),
            _ if is_raw => Err(tsdb!("ALIGN parameter can only be used with AGGREGATION")),
            Some(b"-" | b"start") if args[0] == *b"-" => {
                Err(tsdb!("start alignment can only be used with explicit start timestamp"))
            }
            Some(b"+" | b"end") if args[1] == *b"+" => {
                Err(tsdb!("end alignment can only be used with explicit end timestamp"))
            }
            Some(b"-" | b"start") => Ok(from),
            Some(b"+" | b"end") => Ok(to),
            Some(time) => parse_time(time).ok_or(tsdb!("unknown ALIGN parameter")),
        }?;
        Ok(query)
    }

    /// Returns the number of its arguments that could be taken for options.
    fn parse_option(&mut self, option: &[u8], rest: Args<'_>) -> Result<usize, Error> {
        match option {
            b"LATEST" => self.is_latest = true,
            b"EMPTY" if self.aggregators.is_empty() => {
                return Err(tsdb!(
                    "EMPTY flag should be the 3rd or 5th flag after AGGREGATION flag"
                ));
            }
            b"EMPTY" => self.reports_empty = true,
            b"AGGREGATION" => {
                (self.aggregators, self.grid.duration) = parse_aggregation(rest)?;
                return Ok(2);
            }
            b"COUNT" => match parse_i64(rest.get(0).ok_or(tsdb!("COUNT argument is missing"))?) {
                Some(count @ 1..) => self.count = count as usize,
                Some(_) => return Err(tsdb!("Invalid COUNT value")),
                None => return Err(tsdb!("Couldn't parse COUNT")),
            },
            b"BUCKETTIMESTAMP" if self.aggregators.is_empty() => {
                return Err(tsdb!(
                    "BUCKETTIMESTAMP flag should be the 3rd or 4th flag after AGGREGATION flag"
                ));
            }
            b"BUCKETTIMESTAMP" if rest.is_empty() => return Err(Error::Arity(self.command)),
            b"BUCKETTIMESTAMP" => match &rest[0].to_ascii_lowercase()[..] {
                b"-" | b"start" => self.half_buckets = 0,
                b"~" | b"mid" => self.half_buckets = 1,
                b"+" | b"end" => self.half_buckets = 2,
                _ => return Err(tsdb!("unknown BUCKETTIMESTAMP parameter")),
            },
            b"FILTER_BY_VALUE" => {
                rest.get(1).ok_or(tsdb!("FILTER_BY_VALUE one or more arguments are missing"))?;
                let min = parse_f64(&rest[0]).ok_or(tsdb!("Couldn't parse MIN"))?;
                self.values = Some(min..=parse_f64(&rest[1]).ok_or(tsdb!("Couldn't parse MAX"))?);
            }
            b"FILTER_BY_TS" => {
                let times = self.times.insert(rest.iter().map_while(parse_time).collect());
                times.sort_unstable();
                times.first().ok_or(tsdb!("FILTER_BY_TS one or more arguments are missing"))?;
            }
            _ => {}
        }
        Ok(0)
    }

    pub(super) fn row_bytes(&self) -> usize {
        8 * (1 + self.aggregators.len().max(1))
    }

    /// The rows for the first series of a batch. They are cut off above `bytes_max`.
    pub(super) fn run(
        &self,
        batch: &mut SeriesBatch<'_, '_>,
        bytes_max: usize,
    ) -> Result<Vec<u8>, Error> {
        batch.get(FIRST)?;
        let latest = self.is_latest.then(|| batch.latest_bucket(FIRST)).flatten();
        let input = FilteredSeries { query: self, series: &batch[FIRST], latest };
        self.rows(&input, self.bounds(), self.count.min(bytes_max / self.row_bytes() + 1))
    }

    pub(super) fn bounds(&self) -> RangeInclusive<u64> {
        self.from..=self.to
    }

    /// Whether each sample is a row. Then the range can be divided into [windows](Self::windows),
    /// whose chunks take no more memory than their rows.
    pub(super) fn is_divisible(&self) -> bool {
        self.count == usize::MAX
            && self.times.is_none()
            && self.values.is_none()
            && !self.is_latest
            && self.aggregators.is_empty()
    }

    /// Divides the range into parts of so many chunks, in the order of the rows.
    pub(super) fn windows(
        &self,
        series: &TimeSeries<'_>,
        chunks: usize,
    ) -> Vec<RangeInclusive<u64>> {
        let (mut windows, mut from) = (Vec::new(), self.from);
        for start in series.chunks(self.bounds(), false).step_by(chunks) {
            if start > from {
                windows.push(std::mem::replace(&mut from, start)..=start - 1);
            }
        }
        windows.push(from..=self.to);
        if self.is_reverse {
            windows.reverse();
        }
        windows
    }

    /// The rows of a window.
    pub(super) fn run_window(
        &self,
        series: &TimeSeries<'_>,
        window: RangeInclusive<u64>,
    ) -> Vec<u8> {
        let input = FilteredSeries { query: self, series, latest: None };
        self.rows(&input, window, usize::MAX).expect("only empty buckets have a limit")
    }

    fn rows(
        &self,
        input: &FilteredSeries<'_>,
        range: RangeInclusive<u64>,
        count: usize,
    ) -> Result<Vec<u8>, Error> {
        let (mut from, mut to) = range.into_inner();
        let mut rows = WireWriter(Vec::with_capacity(16 * self.row_bytes()));
        if self.aggregators.is_empty() {
            let samples = input.samples(from..=to, self.is_reverse).take(count);
            samples.filter(|_| !self.is_dry_run).for_each(|sample| {
                rows.number(sample.time).double(sample.value);
            });
            return Ok(rows.0);
        }
        if self.reports_empty {
            // Empty buckets only exist between samples.
            let ends =
                [false, true].map(|is_reverse| input.samples(0..=TIME_MAX, is_reverse).next());
            let [Some(first), Some(last)] = ends else { return Ok(rows.0) };
            (from, to) = (from.max(first.time), to.min(last.time));
        }
        if !self.is_reverse {
            return input.aggregate(from, to, count);
        }
        // Sums must not depend on the direction.
        let rows = input.aggregate(from.max(input.start_of_last(count, from, to)), to, count)?;
        Ok(rows.rchunks(self.row_bytes()).flatten().copied().collect())
    }
}

/// The samples that a query sees.
struct FilteredSeries<'a> {
    query: &'a RangeQuery,
    series: &'a TimeSeries<'a>,
    latest: Option<TimeSample>,
}

impl FilteredSeries<'_> {
    fn samples(
        &self,
        range: RangeInclusive<u64>,
        is_reverse: bool,
    ) -> impl Iterator<Item = TimeSample> {
        self.runs(range, is_reverse).flatten()
    }

    /// The same in runs, none of which is empty.
    fn runs(
        &self,
        range: RangeInclusive<u64>,
        is_reverse: bool,
    ) -> impl Iterator<Item = Vec<TimeSample>> {
        let RangeQuery { times, values, .. } = self.query;
        let (first, last) = times.as_ref().map_or((0, TIME_MAX), |it| (it[0], it[it.len() - 1]));
        let range =
            first.max(*range.start()).max(self.series.retained_from())..=last.min(*range.end());
        let latest = self.latest.filter(|latest| range.contains(&latest.time)).map(|it| vec![it]);
        let (before, after) = if is_reverse { (latest, None) } else { (None, latest) };
        let runs =
            before.into_iter().chain(self.series.sample_runs(range, is_reverse)).chain(after);
        runs.filter_map(move |mut run| {
            if let Some(times) = times {
                run.retain(|sample| times.binary_search(&sample.time).is_ok());
            }
            if let Some(values) = values {
                run.retain(|sample| values.contains(&sample.value));
            }
            (!run.is_empty()).then_some(run)
        })
    }

    /// Where the last `count` rows of a range begin.
    fn start_of_last(&self, count: usize, from: u64, to: u64) -> u64 {
        let RangeQuery { grid, ref aggregators, reports_empty, .. } = *self.query;
        if reports_empty {
            let span = grid.duration.saturating_mul(count as u64 - 1);
            return grid.bucket(to).start.saturating_sub(span);
        }
        let mut start = u64::MAX;
        let starts = self.samples(from..=to, true).filter_map(|TimeSample { time, value }| {
            let is_new = time < start && aggregators.iter().any(|kind| kind.accepts(value));
            start = is_new.then(|| grid.bucket(time).start)?;
            Some(start)
        });
        starts.take(count).last().unwrap_or(to)
    }

    /// The first `count` rows of a range.
    fn aggregate(&self, from: u64, to: u64, mut count: usize) -> Result<Vec<u8>, Error> {
        let RangeQuery { grid, ref aggregators, reports_empty, half_buckets, .. } = *self.query;
        let is_weighted = aggregators.contains(&AggregatorKind::Twa);
        let numbers =
            |range, is_reverse| self.samples(range, is_reverse).filter(|it| !it.value.is_nan());
        let earlier = from.checked_sub(1).filter(|_| is_weighted || reports_empty);
        let mut before = earlier.and_then(|end| numbers(0..=end, true).next());
        let mut samples = RunCursor { runs: self.runs(from..=to, false), run: Vec::new(), at: 0 };
        let mut ahead = numbers(from..=TIME_MAX, false).peekable();
        let (mut rows, mut states) = (WireWriter::default(), vec![None; aggregators.len()]);
        let (mut next, mut empty_values) = (from, 0);
        while count > 0
            && next <= to
            && let Some(time) =
                if reports_empty { Some(next) } else { samples.peek().first().map(|it| it.time) }
        {
            let bucket = grid.bucket(time);
            let start = (bucket.start.max(self.query.from), before);
            next = bucket.end.min(to + 1);
            while let taken @ [_, ..] = samples.take_before(next) {
                for (kind, state) in aggregators.iter().zip(&mut states) {
                    kind.add_all(state, taken, start);
                }
                before = taken.iter().rfind(|it| !it.value.is_nan()).copied().or(before);
            }
            if states.iter().all(Option::is_none) {
                empty_values += states.len();
                if !reports_empty {
                    continue;
                } else if empty_values > EMPTY_VALUES_MAX {
                    return Err(tsdb!("too many empty buckets, use COUNT or a shorter range"));
                }
            }
            while is_weighted && ahead.next_if(|sample| sample.time < next).is_some() {}
            let after = if is_weighted { ahead.peek().copied() } else { None };
            let end = (bucket.end.min(self.query.to), after);
            rows.number(TIME_MAX.min(bucket.start + grid.duration * half_buckets / 2));
            for (kind, state) in aggregators.iter().zip(&mut states) {
                let value = kind.result(state.take(), end);
                rows.double(value.unwrap_or_else(|| kind.empty_result(start, end)));
            }
            count -= 1;
            if self.query.is_dry_run {
                rows.0.clear();
            }
        }
        Ok(rows.0)
    }
}

/// Reads ascending runs of samples in slices.
struct RunCursor<I> {
    runs: I,
    run: Vec<TimeSample>,
    at: usize,
}

impl<I: Iterator<Item = Vec<TimeSample>>> RunCursor<I> {
    /// Some of the next samples. None only at the end.
    fn peek(&mut self) -> &[TimeSample] {
        if self.at == self.run.len() {
            (self.run, self.at) = (self.runs.next().unwrap_or_default(), 0);
        }
        &self.run[self.at..]
    }

    /// Takes those of them that are before a time.
    fn take_before(&mut self, time: u64) -> &[TimeSample] {
        let len = self.peek().partition_point(|sample| sample.time < time);
        self.at += len;
        &self.run[self.at - len..self.at]
    }
}
