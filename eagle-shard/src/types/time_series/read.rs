//! The commands that read one series, and the replies for samples.

use eagle_resp::{Args, Protocol, Reply};

use super::{
    TIME_MAX,
    batch::{FIRST, SeriesBatch},
    options::after,
    range::RangeQuery,
    rules::CompactionRule,
    series::{ChunkSummary, LABELS, TimeSeries},
};
use crate::{
    call::{Call, is_keyword},
    error::Error,
    keyspace::relations::labels::label_pairs,
    offload::ValueWork,
    search::exec::encoding::{WireReader, WireWriter},
    tiering::PlannedValue,
};

/// In RESP2 a value is a simple string, which has an exponent below 1 and from 10^16 on.
fn write_value(value: f64, reply: &mut Reply<'_>) {
    match value.abs() {
        _ if reply.protocol == Protocol::Resp3 => reply.double(value),
        1.0..1e16 if (value as i64) as f64 == value => {
            reply.simple(itoa::Buffer::new().format(value as i64));
        }
        0.0 | 1.0..1e16 => match format_millionths(value, &mut [0; 24]) {
            Some(text) => reply.simple(text),
            None => reply.simple(&value.to_string()),
        },
        _ => reply.simple(&format!("{value:E}")),
    }
}

/// Formats a fraction with up to 9 digits before the point and 6 after it, as most measurements
/// have. No other text of 15 digits gives the same number, so this is the shortest.
fn format_millionths(value: f64, text: &mut [u8; 24]) -> Option<&str> {
    let (scaled, mut digits) =
        ((value * 1e6 + 0.5_f64.copysign(value)) as i64, itoa::Buffer::new());
    let is_exact = (1.0..1e9).contains(&value.abs()) && scaled as f64 / 1e6 == value;
    let (whole, places) =
        is_exact.then(|| digits.format(scaled))?.as_bytes().split_last_chunk::<6>()?;
    text[..whole.len()].copy_from_slice(whole);
    text[whole.len()] = b'.';
    text[whole.len() + 1..][..6].copy_from_slice(places);
    Some(str::from_utf8(&text[..whole.len() + 7]).ok()?.trim_end_matches('0'))
}

/// Writes a time and its values, or an empty array.
pub(super) fn write_row(row: &[u8], reply: &mut Reply<'_>) {
    let mut wire = WireReader(row);
    reply.array(row.len() / 8);
    wire.number().into_iter().for_each(|time| reply.integer(time.cast_signed()));
    std::iter::from_fn(|| wire.double()).for_each(|value| write_value(value, reply));
}

pub(super) fn write_rows(rows: &[u8], query: &RangeQuery, reply: &mut Reply<'_>) {
    reply.array(rows.len() / query.row_bytes());
    rows.chunks(query.row_bytes()).for_each(|row| write_row(row, reply));
}

/// Begins a map, which in RESP2 is an array of arrays that begin with their names.
pub(super) fn begin_named(count: usize, reply: &mut Reply<'_>) {
    if reply.protocol == Protocol::Resp3 { reply.map(count) } else { reply.array(count) }
}

/// Begins an entry of such a map, which has `len` more elements.
pub(super) fn begin_entry(name: &[u8], len: usize, reply: &mut Reply<'_>) {
    if reply.protocol == Protocol::Resp2 {
        reply.array(1 + len);
    }
    reply.bulk(name);
    if reply.protocol == Protocol::Resp3 && len > 1 {
        reply.array(len);
    }
}

pub(super) fn write_labels<'l>(
    labels: impl Iterator<Item = (&'l [u8], Option<&'l [u8]>)> + Clone,
    reply: &mut Reply<'_>,
) {
    begin_named(labels.clone().count(), reply);
    for (name, value) in labels {
        begin_entry(name, 1, reply);
        write_optional(value, reply);
    }
}

fn write_optional(text: Option<&[u8]>, reply: &mut Reply<'_>) {
    match text {
        Some(text) => reply.bulk(text),
        None => reply.null(),
    }
}

/// The row for the last sample of the first series, or nothing.
pub(super) fn last_row(batch: &mut SeriesBatch<'_, '_>, is_latest: bool) -> Result<Vec<u8>, Error> {
    let (last, mut row) = (batch.get(FIRST)?.last(), WireWriter::default());
    if let Some(sample) = is_latest.then(|| batch.latest_bucket(FIRST)).flatten().or(last) {
        row.number(sample.time).double(sample.value);
    }
    Ok(row.0)
}

pub(super) fn get(
    batch: &mut SeriesBatch<'_, '_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Error> {
    if args.len() > 3 {
        return Err(Error::Arity("ts.get"));
    } else if args.get(2).is_some_and(|option| !is_keyword(option, "LATEST")) {
        return Err(tsdb!("wrong 3rd argument"));
    }
    write_row(&last_row(batch, args.len() == 3)?, reply);
    Ok(())
}

pub(super) fn range<const IS_REVERSE: bool>(
    batch: &mut SeriesBatch<'_, '_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Error> {
    batch.get(FIRST)?;
    let mut query =
        RangeQuery::parse(args.from(2), if IS_REVERSE { "ts.revrange" } else { "ts.range" })?;
    query.is_dry_run = !batch.is_final();
    // A row takes at least half as many bytes in the reply.
    let bytes_max = if batch.is_final() { reply.remaining().saturating_mul(2) } else { usize::MAX };
    let rows = query.run(batch, bytes_max)?;
    if rows.len() > bytes_max {
        reply.set_truncated();
    } else if batch.is_final() {
        write_rows(&rows, &query, reply);
    }
    Ok(())
}

/// The number of samples that have not expired, and the time of the first.
fn retained_samples(series: &TimeSeries<'_>) -> (u64, u64) {
    let from = series.retained_from();
    let expired = series.chunks(0..=from, false).map(|start| match series.summarize_chunk(start) {
        chunk if chunk.last_time < from => chunk.count,
        _ => series.read_chunk(start).partition_point(|sample| sample.time < from),
    });
    let first = series.samples(from..=TIME_MAX, false).next().unwrap_or_default();
    (series.total.saturating_sub(expired.sum::<usize>() as u64), first.time)
}

fn write_numbers(fields: &[(&str, u64)], reply: &mut Reply<'_>) {
    for (name, number) in fields {
        reply.simple(name);
        reply.integer(number.cast_signed());
    }
}

pub(super) fn info(
    batch: &mut SeriesBatch<'_, '_>,
    args: Args<'_>,
    reply: &mut Reply<'_>,
) -> Result<(), Error> {
    batch.get(FIRST)?;
    let (rules, has_source) = (batch.valid_rules(FIRST), batch.source_rule(FIRST).is_some());
    let (series, memory) = (&batch[FIRST], args[1].len() + batch[FIRST].memory_bytes());
    let ((count, first), labels, options) =
        (retained_samples(series), series.get(LABELS), series.options);
    let chunks = after(args.from(2), "DEBUG").map(|_| {
        let starts = series.chunks(0..=TIME_MAX, false);
        Vec::from_iter(starts.map(|start| (start, series.summarize_chunk(start))))
    });
    if !batch.is_final() {
        return Ok(());
    }
    reply.map(if chunks.is_some() { 16 } else { 14 });
    let numbers = [
        ("totalSamples", count),
        ("memoryUsage", memory as u64),
        ("firstTimestamp", first),
        ("lastTimestamp", series.last().unwrap_or_default().time),
        ("retentionTime", options.retention),
        ("chunkCount", series.chunk_count() as u64),
        ("chunkSize", options.chunk_bytes),
    ];
    write_numbers(&numbers, reply);
    ["chunkType", options.encoding(), "duplicatePolicy"].iter().for_each(|it| reply.simple(it));
    match options.policy {
        Some(policy) => reply.simple(policy.name()),
        None => reply.null(),
    }
    reply.simple("labels");
    write_labels(label_pairs(labels).map(|(name, value)| (name, Some(value))), reply);
    reply.simple("sourceKey");
    write_optional(series.source.as_deref().filter(|_| has_source), reply);
    reply.simple("rules");
    begin_named(rules.len(), reply);
    for CompactionRule { destination, kind, grid, .. } in rules {
        begin_entry(&destination, 3, reply);
        reply.integer(grid.duration.cast_signed());
        write_numbers(&[(kind.name(), grid.alignment)], reply);
    }
    write_numbers(&[("ignoreMaxTimeDiff", options.ignore.0)], reply);
    reply.simple("ignoreMaxValDiff");
    reply.double(options.ignore.1);
    if let Some(mut chunks) = chunks {
        reply.simple("keySelfName");
        reply.bulk(&args[1]);
        reply.simple("Chunks");
        chunks.resize(chunks.len().max(1), (0, ChunkSummary::default()));
        reply.array(chunks.len());
        for (start, ChunkSummary { count, last_time, bytes, .. }) in chunks {
            reply.map(5);
            write_numbers(&[("startTimestamp", start), ("endTimestamp", last_time)], reply);
            write_numbers(&[("samples", count as u64), ("size", bytes as u64)], reply);
            reply.simple("bytesPerSample");
            reply.double((bytes as f32 / count.max(1) as f32).into());
        }
    }
    Ok(())
}

pub(super) fn estimate_range(
    value: &PlannedValue<'_>,
    call: &Call<'_>,
) -> Result<ValueWork, Error> {
    /// The time for each byte of a chunk, if its samples are aggregated, and if they are returned.
    const BYTE_NS: [usize; 2] = [5, 30];
    /// So few chunks never take long.
    const CHUNKS_MIN: usize = 4;
    let (series, options) = (value.entries(&super::COLLECTION)?, call.args.from(4));
    let (from, to) = super::range::parse_bounds(call.args.from(2))?;
    let chunks = series.count_up_to(to).saturating_sub(series.count_up_to(from));
    // `LATEST` reads another series, which would not be in its view.
    if chunks < CHUNKS_MIN
        || ["LATEST", "COUNT", "FILTER_BY_TS"].iter().any(|it| after(options, it).is_some())
    {
        return Ok(ValueWork::Adds(0));
    }
    let is_raw = after(options, "AGGREGATION").is_none();
    Ok(ValueWork::Adds(value.bytes_of(chunks) * BYTE_NS[usize::from(is_raw)]))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_have_their_shortest_text() {
        // Decimal fractions on both sides of the limits for the fast path.
        let mut rng = fastrand::Rng::with_seed(1);
        for _ in 0..20_000 {
            let text = format!("{}e-{}", rng.i64(..) >> rng.u8(11..60), rng.u8(..9));
            let (value, mut out): (f64, _) = (text.parse().expect("a number"), Vec::new());
            write_value(value, &mut Reply::new(&mut out, Protocol::Resp2));
            assert!(value.abs() < 1.0 || out == format!("+{value}\r\n").as_bytes(), "{text}");
        }
    }
}
