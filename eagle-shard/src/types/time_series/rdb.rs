//! The RDB form of RedisTimeSeries. Chunks keep their bounds unless they are too large, so a copy
//! has the same elements as its original.

use super::{
    COLLECTION, TIME_MAX, TYPE,
    aggregate::{
        AggregatorKind::{
            self, Avg, Count, CountAll, CountNan, First, Last, Max, Min, Spread, StdP, StdS, Sum,
            Twa, VarP, VarS,
        },
        BucketGrid, BucketState,
    },
    chunk::{ChunkEncoder, TimeSample, decode},
    options::{CHUNK_BYTES, DuplicatePolicy, SeriesOptions},
    rules::CompactionRule,
    series::{CHUNK_BYTES_MAX, LABELS, NO_BUCKET, TimeSeries},
};
use crate::{
    keyspace::{FoundKey, relations::labels::label_pairs},
    rdb::{
        DecodeError, RdbValue,
        format::RdbSink,
        module::{begin_string, put_double, put_unsigned, read_double, read_string, read_unsigned},
        read::RdbReader,
    },
    search::exec::encoding::{WireReader, WireWriter},
    shard::Shard,
    value::packed::{PackedItems, write_item},
};

/// The encoding versions, by what each has changed. A series has an encoding:
const ENCODING_VERSION: u64 = 1;
/// Samples are saved in chunks, whose size is in bytes. A series names its source.
const CHUNKS_VERSION: u64 = 2;
/// A series has a duplicate policy. A rule with one value has a flag for an empty bucket.
const POLICY_VERSION: u64 = 3;
/// `avg` has a flag for an overflow.
const OVERFLOW_VERSION: u64 = 4;
/// Rules have an alignment. `min`, `max` and `range` lose their flag for an empty bucket.
const ALIGNMENT_VERSION: u64 = 6;
/// Only `first` keeps that flag.
const FIRST_FLAG_VERSION: u64 = 7;
/// A series has `IGNORE`.
pub(super) const IGNORE_VERSION: u64 = 8;
/// Each rule has a flag for a bucket that has accepted a sample.
pub(super) const NAN_VERSION: u64 = 9;

/// The maximum and the minimum of a bucket without samples.
const NO_EXTREMES: (f64, f64) = (f64::MIN, f64::MAX);
const UNCOMPRESSED: u64 = 1;
const COMPRESSED: u64 = 2;

fn put_text(text: &[u8], out: &mut dyn RdbSink) {
    begin_string(out);
    out.put_string(text);
}

fn put_numbers(numbers: &[u64], out: &mut dyn RdbSink) {
    numbers.iter().for_each(|number| put_unsigned(*number, out));
}

pub(super) fn write(shard: &Shard, found: FoundKey, out: &mut dyn RdbSink) {
    let series = shard.entries(&COLLECTION, found).ok().and_then(TimeSeries::open);
    // Only damage removes its head.
    let mut series = series.unwrap_or_default();
    if shard.relations.omits_links {
        (series.source, series.rules) = (None, Vec::new());
    }
    let SeriesOptions { retention, chunk_bytes, is_compressed, policy, ignore } = series.options;
    let (last, labels) = (series.last().unwrap_or_default(), series.get(LABELS));
    put_text(shard.record(found).key(), out);
    let encoding = if is_compressed { COMPRESSED } else { UNCOMPRESSED };
    put_numbers(&[retention, chunk_bytes, encoding, last.time], out);
    put_double(last.value, out);
    put_numbers(
        &[series.total, policy.map_or(0, |it| it as u64), series.source.is_some().into()],
        out,
    );
    series.source.iter().for_each(|source| put_text(source, out));
    put_unsigned(ignore.0, out);
    put_double(ignore.1, out);
    put_unsigned(label_pairs(labels).count() as u64, out);
    PackedItems::from(labels, 0).for_each(|item| put_text(item, out));
    put_unsigned(series.rules.len() as u64, out);
    series.rules.iter().for_each(|rule| write_rule(rule, out));
    put_unsigned(series.chunk_count() as u64, out);
    for start in series.chunks(0..=TIME_MAX, false) {
        if out.control_flow().is_break() {
            return;
        }
        write_chunk(&series.read_chunk(start), is_compressed, out);
    }
    if series.last().is_none() {
        write_chunk(&[], is_compressed, out);
    }
}

fn write_rule(rule: &CompactionRule, out: &mut dyn RdbSink) {
    let CompactionRule { kind, grid, start, state, .. } = *rule;
    put_text(&rule.destination, out);
    put_numbers(
        &[grid.duration, grid.alignment, kind as u64, state.map_or(NO_BUCKET, |_| start)],
        out,
    );
    let BucketState { values: [mut a, mut b, c], times: [first, last] } = state.unwrap_or_default();
    if let (Min | Max | Spread, None) = (kind, state) {
        (a, b) = NO_EXTREMES;
    }
    put_double(a, out);
    match kind {
        First => put_unsigned(state.is_none().into(), out),
        Min | Max | Spread => put_double(b, out),
        Avg | StdP | StdS | VarP | VarS => {
            put_double(b, out);
            put_unsigned(c as u64, out);
        }
        Twa => {
            let (bucket, is_open) = (state.map_or(0..0, |_| grid.bucket(start)), state.is_some());
            put_unsigned(last, out);
            put_double(b, out);
            // Then: no sample precedes the bucket, it has taken some, and it runs forwards.
            put_numbers(&[bucket.start, bucket.end, first, last], out);
            put_numbers(&[(!is_open || first > start).into(), is_open.into(), 0], out);
        }
        _ => {}
    }
}

fn write_chunk(samples: &[TimeSample], is_compressed: bool, out: &mut dyn RdbSink) {
    let (first, count) = (samples.first().copied().unwrap_or_default(), samples.len() as u64);
    let (mut chunk, mut data) = (ChunkEncoder::default(), WireWriter::default());
    if is_compressed {
        [first].iter().chain(samples.iter().skip(1)).for_each(|sample| chunk.push(*sample));
        data.0.extend(&chunk.bytes[8..]);
    } else {
        samples.iter().for_each(|sample| _ = data.number(sample.time).double(sample.value));
    }
    let size = CHUNK_BYTES.0.max(data.0.len().next_multiple_of(8) as u64);
    data.0.resize(size as usize, 0);
    if is_compressed {
        let ChunkEncoder { last, step, window, bits, .. } = chunk;
        put_numbers(&[size, count, bits as u64 - 64, first.value.to_bits(), first.time], out);
        put_numbers(
            &[last.time, step, last.value.to_bits(), window.0.into(), window.1.into()],
            out,
        );
    } else {
        put_numbers(&[first.time, count, size], out);
    }
    put_text(&data.0, out);
}

fn read_numbers<const N: usize>(reader: &mut RdbReader<'_>) -> Option<[u64; N]> {
    (0..N).map(|_| read_unsigned(reader)).collect::<Option<Vec<_>>>()?.try_into().ok()
}

/// Reads a number that only some versions have.
fn read_if(is_present: bool, reader: &mut RdbReader<'_>, default: u64) -> Option<u64> {
    if is_present { read_unsigned(reader) } else { Some(default) }
}

pub(super) fn read(reader: &mut RdbReader<'_>, version: u64) -> Result<RdbValue, DecodeError> {
    let mut series = read_settings(reader, version).ok_or(DecodeError::PARAMETERS)?;
    let rules = read_unsigned(reader)
        .and_then(|len| (0..len).map(|_| read_rule(reader, version)).collect());
    series.rules = rules.ok_or(DecodeError::Invalid("compaction rules"))?;
    // The real options could drop or split chunks that the original has.
    let (options, chunk_bytes) = (series.options, CHUNK_BYTES_MAX as u64);
    series.options = SeriesOptions { retention: 0, chunk_bytes, is_compressed: true, ..options };
    let samples = read_unsigned(reader).and_then(|len| {
        (0..len).try_for_each(|_| match version {
            ..CHUNKS_VERSION => read_sample(reader, &mut series),
            _ => read_chunk(reader, options.is_compressed, &mut series),
        })
    });
    samples.ok_or(DecodeError::Invalid("samples"))?;
    let mut entries = Vec::new();
    series.options = options;
    series.take_writes(|(position, value)| entries.push((position.to_vec(), value)));
    Ok(RdbValue::Module(&TYPE, entries))
}

/// A series with its options, source and labels.
fn read_settings(reader: &mut RdbReader<'_>, version: u64) -> Option<TimeSeries<'static>> {
    read_string(reader)?;
    let [retention, mut chunk_bytes] = read_numbers(reader)?;
    let encoding = read_if(version >= ENCODING_VERSION, reader, UNCOMPRESSED)?;
    if version >= CHUNKS_VERSION {
        // The last sample and the number of samples follow from the chunks.
        read_unsigned(reader).and(read_double(reader)).and(read_unsigned(reader))?;
    } else {
        chunk_bytes = chunk_bytes.saturating_mul(size_of::<TimeSample>() as u64);
    }
    let policy = read_if(version >= POLICY_VERSION, reader, 0)?;
    let has_source = read_if(version >= CHUNKS_VERSION, reader, 0)? != 0;
    let source = if has_source { Some(read_string(reader)?) } else { None };
    let mut options = SeriesOptions {
        retention: retention.min(TIME_MAX),
        chunk_bytes: chunk_bytes.clamp(CHUNK_BYTES.0, CHUNK_BYTES.1),
        is_compressed: encoding & UNCOMPRESSED == 0,
        policy: DuplicatePolicy::from_number(policy),
        ignore: (0, 0.0),
    };
    if version >= IGNORE_VERSION {
        options.ignore = (read_unsigned(reader)?, read_double(reader)?);
    }
    let mut labels = Vec::new();
    for _ in 0..read_unsigned(reader)?.checked_mul(2)? {
        write_item(&mut labels, &read_string(reader)?);
    }
    let mut series = TimeSeries::new(options, labels);
    series.source = source;
    Some(series)
}

fn read_rule(reader: &mut RdbReader<'_>, version: u64) -> Option<CompactionRule> {
    let destination = read_string(reader)?;
    let duration = read_unsigned(reader).filter(|it| (1..=TIME_MAX).contains(it))?;
    let alignment = read_if(version >= ALIGNMENT_VERSION, reader, 0)?;
    let [kind, start] = read_numbers(reader)?;
    let (kind, grid) = (AggregatorKind::from_number(kind)?, BucketGrid { duration, alignment });
    let mut has_samples = read_if(version >= NAN_VERSION, reader, 1)? != 0;
    let (mut a, mut times) = (read_double(reader)?, [0; 2]);
    let (b, c) = match kind {
        First => {
            has_samples &= read_if(version >= POLICY_VERSION, reader, 0)? == 0;
            (0.0, 0)
        }
        Sum | Last | Count | CountNan | CountAll => {
            read_if((POLICY_VERSION..FIRST_FLAG_VERSION).contains(&version), reader, 0)?;
            (0.0, 0)
        }
        Min | Max | Spread => {
            let mut min = read_double(reader)?;
            has_samples &= version >= ALIGNMENT_VERSION || read_string(reader)? == [0];
            // Redis updates only the extreme that the rule needs.
            match kind {
                _ if min <= a || (a, min) == NO_EXTREMES => {}
                Min => a = min,
                Max => min = a,
                _ => {}
            }
            has_samples &= min <= a;
            (min, 0)
        }
        Avg => (read_double(reader)?, read_if(version >= OVERFLOW_VERSION, reader, 0)?),
        StdP | StdS | VarP | VarS => (read_double(reader)?, read_unsigned(reader)?),
        Twa => {
            let (last, value) = (read_unsigned(reader)?, read_double(reader)?);
            times = [read_numbers::<7>(reader)?[2], last];
            (value, 0)
        }
    };
    // After `TS.DEL`, Redis may save an open bucket without samples.
    has_samples &= match kind {
        Count | CountNan | CountAll => a > 0.0,
        Avg => b > 0.0,
        StdP | StdS | VarP | VarS => c > 0,
        _ => true,
    };
    let state = (has_samples && start <= TIME_MAX)
        .then_some(BucketState { values: [a, b, c as f64], times });
    Some(CompactionRule { destination, kind, grid, start, state })
}

fn read_sample(reader: &mut RdbReader<'_>, series: &mut TimeSeries<'_>) -> Option<()> {
    let time = read_unsigned(reader).filter(|time| *time <= TIME_MAX)?;
    let value = read_double(reader)?;
    series.upsert(TimeSample { time, value }, |_| Ok::<_, ()>(value)).ok()
}

fn read_chunk(
    reader: &mut RdbReader<'_>,
    is_compressed: bool,
    series: &mut TimeSeries<'_>,
) -> Option<()> {
    let mut append = |count: u64, samples: &mut dyn Iterator<Item = TimeSample>| {
        for nth in 0..count {
            let earliest = series.last().map_or(0, |last| last.time + 1);
            let sample = samples.next().filter(|it| (earliest..=TIME_MAX).contains(&it.time))?;
            if nth == 0 {
                series.close_chunk();
            }
            series.append(sample);
        }
        Some(())
    };
    if is_compressed {
        let [size, count, _, value, start, end, ..] = read_numbers::<10>(reader)?;
        let data = read_string(reader)
            .filter(|data| data.len() as u64 == size && size.is_multiple_of(8))?;
        append(count, &mut decode(start, &[&value.to_le_bytes()[..], &data].concat()))?;
        // With too large a count, the padding would decode as samples.
        return (count == 0 || series.last()?.time == end).then_some(());
    }
    let [_, count, size] = read_numbers(reader)?;
    let data = read_string(reader).filter(|data| data.len() as u64 == size)?;
    let mut wire = WireReader(&data);
    let next = || Some(TimeSample { time: wire.number()?, value: wire.double()? });
    append(count, &mut std::iter::from_fn(next))
}
