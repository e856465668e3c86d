//! The commands that create series and change their samples. What replicas get depends neither on
//! the clock nor on the directives. Values are formatted again, because Redis refuses `.5` or `+5`.

use eagle_resp::{
    Args, Reply,
    number::{F64_TEXT_MAX, format_f64, parse_f64, parse_i64},
};

use super::{
    batch::{FIRST, SeriesBatch},
    chunk::TimeSample,
    options::{DuplicatePolicy, SeriesOptions, after, parse_labels},
    range::parse_bounds,
    series::{LABELS, TimeSeries},
};
use crate::{error::Error, value::packed::PackedItems};

/// The samples of a longer `TS.MADD` often share their keys.
const RESERVED_KEYS_MAX: usize = 128;
const NOT_A_SERIES: Error = tsdb!("the key is not a TSDB key");

pub(super) fn create(
    batch: &mut SeriesBatch<'_, '_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Error> {
    create_series(batch, args.from(2))?;
    batch.mark_changed(FIRST, "ts.create");
    reply.ok();
    Ok(())
}

fn create_series(batch: &mut SeriesBatch<'_, '_>, options: Args<'_>) -> Result<(), Error> {
    let labels = parse_labels(options)?.unwrap_or_default();
    let defaults = SeriesOptions::configured(&batch.reader.shard.value_defaults);
    // `ts-encoding` only applies to the destinations of `ts-compaction-policy`.
    let options = SeriesOptions { is_compressed: true, ..defaults }.parse(options)?;
    if !batch.is_missing(FIRST) {
        return Err(tsdb!("key already exists"));
    }
    batch.insert(FIRST, TimeSeries::new(options, labels));
    propagate_creation(batch, FIRST);
    Ok(())
}

fn create_if_missing(batch: &mut SeriesBatch<'_, '_>, options: Args<'_>) -> Result<(), Error> {
    if batch.is_missing(FIRST) {
        create_series(batch, options)?;
        batch.add_default_rules();
    }
    Ok(())
}

pub(super) fn propagate_creation(batch: &mut SeriesBatch<'_, '_>, at: usize) {
    let SeriesOptions { retention, chunk_bytes, policy, ignore: (time, change), .. } =
        batch[at].options;
    let (encoding, labels) = (batch[at].options.encoding(), batch[at].get(LABELS).to_vec());
    let policy = policy.unwrap_or(DuplicatePolicy::Block).name();
    let options = format!(
        "RETENTION {retention} CHUNK_SIZE {chunk_bytes} ENCODING {encoding} DUPLICATE_POLICY \
         {policy} IGNORE {time} {change:e} LABELS"
    );
    let options = options.split(' ').map(str::as_bytes);
    batch.propagate("TS.CREATE", at, options.chain(PackedItems::from(&labels, 0)));
}

pub(super) fn alter(
    batch: &mut SeriesBatch<'_, '_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Error> {
    let (labels, old) = (parse_labels(args.from(2))?, batch.get(FIRST)?.options);
    let series = &mut batch[FIRST];
    series.options = SeriesOptions { is_compressed: old.is_compressed, ..old.parse(args.from(2))? };
    series.has_new_settings = true;
    if let Some(labels) = labels {
        series.set(LABELS, labels);
    }
    batch.mark_changed(FIRST, "ts.alter");
    batch.propagate("TS.ALTER", FIRST, args.from(2));
    reply.ok();
    Ok(())
}

fn parse_value(text: &[u8]) -> Option<f64> {
    let is_nan =
        || matches!(text, [b'+' | b'-', word @ ..] | word if word.eq_ignore_ascii_case(b"nan"));
    parse_f64(text).filter(|value| value.is_finite()).or_else(|| is_nan().then_some(f64::NAN))
}

fn parse_sample_time(text: &[u8], now: u64) -> Result<u64, Error> {
    if text == b"*" {
        return Ok(now);
    }
    let time = parse_i64(text).ok_or(tsdb!("invalid timestamp"))?;
    time.try_into().or(Err(tsdb!("invalid timestamp, must be a nonnegative integer")))
}

/// Parses `timestamp value`.
fn parse_sample(args: Args<'_>, now: u64) -> Result<TimeSample, Error> {
    let value = parse_value(&args[1]).ok_or(tsdb!("invalid value"))?;
    Ok(TimeSample { time: parse_sample_time(&args[0], now)?, value })
}

/// Adds a sample and applies the rules. If it is ignored, returns the time of the latest one.
fn insert(
    batch: &mut SeriesBatch<'_, '_>,
    at: usize,
    sample: TimeSample,
    policy: DuplicatePolicy,
) -> Result<Option<u64>, Error> {
    let (last, (time_max, change_max)) = (batch[at].last(), batch[at].options.ignore);
    if sample.time < batch[at].retained_from() {
        return Err(tsdb!("Timestamp is older than retention"));
    }
    if let (DuplicatePolicy::Last, Some(last)) = (policy, last)
        && sample.time.checked_sub(last.time).is_some_and(|elapsed| elapsed <= time_max)
        && (sample.value - last.value).abs() <= change_max
        && batch.source_rule(at).is_none()
    {
        return Ok(Some(last.time));
    }
    batch[at].upsert(sample, |old| policy.merge(old, sample.value))?;
    match last {
        Some(last) if sample.time <= last.time => {
            batch.compact_range(at, &(sample.time..=sample.time));
        }
        _ => batch.compact_latest(at, sample),
    }
    Ok(None)
}

/// Adds a sample, and returns the time for the reply.
fn add_sample(
    batch: &mut SeriesBatch<'_, '_>,
    at: usize,
    sample: TimeSample,
    policy: Option<DuplicatePolicy>,
) -> Result<i64, Error> {
    let stored = batch.get(at).or(Err(NOT_A_SERIES))?.options.policy;
    let defaults = &batch.reader.shard.value_defaults;
    let policy = policy.or(stored).unwrap_or_else(|| DuplicatePolicy::configured(defaults));
    if let Some(latest) = insert(batch, at, sample, policy)? {
        return Ok(latest.cast_signed());
    }
    batch.mark_changed(at, "ts.add");
    if batch.reader.shard.wants_effects() {
        let (mut digits, mut text) = (itoa::Buffer::new(), [0; F64_TEXT_MAX]);
        let rest = [
            digits.format(sample.time).as_bytes(),
            format_f64(sample.value, &mut text).as_bytes(),
            b"ON_DUPLICATE",
            policy.name().as_bytes(),
        ];
        batch.propagate(
            "TS.ADD",
            at,
            rest.into_iter().take(if Some(policy) == stored { 2 } else { 4 }),
        );
    }
    Ok(sample.time.cast_signed())
}

pub(super) fn add(
    batch: &mut SeriesBatch<'_, '_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Error> {
    let sample = parse_sample(args.from(2), batch.now)?;
    create_if_missing(batch, args.from(4))?;
    let policy = DuplicatePolicy::from_option(args.from(4), "ON_DUPLICATE")?;
    reply.integer(add_sample(batch, FIRST, sample, policy)?);
    Ok(())
}

pub(super) fn add_many(
    batch: &mut SeriesBatch<'_, '_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Error> {
    batch.reserve((args.len() / 3 - 1).min(RESERVED_KEYS_MAX));
    reply.array(args.len() / 3);
    for args in (1..args.len()).step_by(3).map(|first| args.from(first)) {
        let (at, sample) = (batch.open(&args[0]), parse_sample(args.from(1), batch.now));
        match sample.and_then(|sample| add_sample(batch, at, sample, None)) {
            Ok(time) => reply.integer(time),
            Err(error) => {
                // Redis also announces a sample that it refuses.
                batch.notify(at, "ts.add");
                let mut line = String::new();
                error.write(&mut line);
                reply.error_line(&line);
            }
        }
    }
    Ok(())
}

/// `TS.INCRBY`, or with a negative sign `TS.DECRBY`.
pub(super) fn increment<const SIGN: i8>(
    batch: &mut SeriesBatch<'_, '_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Error> {
    create_if_missing(batch, args.from(3))?;
    let last = batch.get(FIRST)?.last().unwrap_or_default();
    let change = parse_value(&args[2]).filter(|change| !change.is_nan());
    let change = change.ok_or(tsdb!("invalid increase/decrease value"))?;
    let time = after(args.from(3), "TIMESTAMP").map(|rest| rest.get(0).unwrap_or_default());
    let time = parse_sample_time(time.unwrap_or(b"*"), batch.now)?;
    if time < last.time {
        return Err(Error::Message(
            "TSDB: timestamp must be equal to or higher than the maximum existing timestamp",
        ));
    } else if last.value.is_nan() {
        return Err(tsdb!("cannot increment/decrement NaN value"));
    }
    let sample = TimeSample { time, value: last.value + f64::from(SIGN) * change };
    let latest = insert(batch, FIRST, sample, DuplicatePolicy::Last)?;
    if latest.is_none() {
        let name = if SIGN > 0 { "ts.incrby" } else { "ts.decrby" };
        batch.mark_changed(FIRST, name);
        let (mut digits, mut text) = (itoa::Buffer::new(), [0; F64_TEXT_MAX]);
        let rest = [format_f64(change, &mut text), "TIMESTAMP", digits.format(time)];
        batch.propagate(name, FIRST, rest.map(str::as_bytes));
    }
    reply.integer(latest.unwrap_or(time).cast_signed());
    Ok(())
}

pub(super) fn delete(
    batch: &mut SeriesBatch<'_, '_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Error> {
    let ((from, to), series) = (parse_bounds(args.from(2))?, batch.get(FIRST)?);
    let (range, retained) =
        (from..=to.min(series.last().unwrap_or_default().time), series.retained_from());
    if retained > 0
        && batch.valid_rules(FIRST).iter().any(|rule| rule.grid.bucket(from).start < retained)
    {
        return Err(tsdb!(
            "When a series has compactions, deleting samples or compaction buckets beyond the \
             series retention period is not possible"
        ));
    }
    let deleted = batch[FIRST].delete(&range);
    if deleted > 0 {
        batch.compact_range(FIRST, &range);
        batch.mark_changed(FIRST, "ts.del");
        batch.propagate("TS.DEL", FIRST, args.from(2));
    }
    reply.integer(deleted.cast_signed());
    Ok(())
}
