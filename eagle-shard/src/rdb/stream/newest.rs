//! Writes a stream in the encoding of Redis 8.8, which has its idempotent IDs, its released entries
//! and the active times of its consumers. For other servers, those follow the stream as data that
//! only EagleDB reads, and this module converts from that form.

use std::collections::BTreeSet;

use super::{GroupValue, PRODUCERS_MARKER, StreamValue, read_trailer};
use crate::{
    rdb::{
        FOOTER_BYTES, finish_payload,
        format::{RdbSink, put_number, put_string},
        kind,
        read::RdbReader,
    },
    value::stream::StreamId,
};

/// The length, three IDs and the count of added entries, which both encodings begin with.
const COMMON_NUMBERS: usize = 8;

/// Converts a payload of this server. `None` if the older encoding holds all that it has.
pub(in crate::rdb) fn convert_to_newest(payload: &[u8]) -> Option<Vec<u8>> {
    let value = payload.get(..payload.len().checked_sub(FOOTER_BYTES)?)?;
    let value = value.strip_prefix(&[kind::STREAM_2])?;
    let mut reader = RdbReader(value);
    (0..2 * reader.count()?).try_for_each(|_| reader.skip_string().map(drop))?;
    let mut out = [&[kind::STREAM_5], &value[..value.len() - reader.0.len()]].concat();
    write_newest_trailer(reader.0, &mut out)?;
    Some(finish_payload(out))
}

/// Converts the data after the entries. Writes nothing if it lacks the part for EagleDB.
pub(in crate::rdb) fn write_newest_trailer(old: &[u8], out: &mut impl RdbSink) -> Option<()> {
    let (mut reader, mut value) = (RdbReader(old), StreamValue::default());
    read_trailer(&mut reader, kind::STREAM_2, &mut value)?;
    reader.0.starts_with(PRODUCERS_MARKER).then(|| value.read_producers(&mut reader))?;
    let mut common = RdbReader(old);
    (0..COMMON_NUMBERS).try_for_each(|_| common.number().map(|it| put_number(out, it)))?;
    put_number(out, value.groups.len() as u64);
    value.groups.iter().for_each(|group| write_group(group, out));
    let stats = value.meta.producers;
    let producers = Vec::from_iter(value.idempotent_ids.chunk_by(|a, b| a.0 == b.0));
    put_numbers(out, [stats.duration_s(), stats.ids_max(), producers.len() as u64]);
    for ids in producers {
        put_string(out, &ids[0].0);
        put_number(out, ids.len() as u64);
        for (_, name, id) in ids {
            put_string(out, name);
            put_numbers(out, [id.ms, id.seq]);
        }
    }
    put_numbers(out, [stats.added, stats.duplicates]);
    Some(())
}

fn write_group(group: &GroupValue, out: &mut impl RdbSink) {
    let (StreamId { ms, seq }, read) = (group.last_delivered, group.entries_read);
    put_string(out, &group.name);
    put_numbers(out, [ms, seq, read.unwrap_or(u64::MAX), group.pending.len() as u64]);
    let released = BTreeSet::from_iter(&group.released);
    let mut owned = vec![Vec::new(); group.consumers.len()];
    for (id, pending) in &group.pending {
        out.put(&id.to_bytes());
        out.put(&pending.delivered_ms.to_le_bytes());
        put_number(out, pending.delivery_count);
        if !released.contains(id) {
            owned[pending.consumer as usize].push(*id);
        }
    }
    put_number(out, group.real_consumers().len() as u64);
    for ((name, seen_ms, active_ms), ids) in group.real_consumers().iter().zip(&owned) {
        put_string(out, name);
        out.put(&seen_ms.to_le_bytes());
        out.put(&active_ms.unwrap_or(u64::MAX).to_le_bytes());
        put_ids(out, ids);
    }
    put_ids(out, &group.released);
}

fn put_numbers<const COUNT: usize>(out: &mut impl RdbSink, numbers: [u64; COUNT]) {
    numbers.into_iter().for_each(|number| put_number(out, number));
}

fn put_ids(out: &mut impl RdbSink, ids: &[StreamId]) {
    put_number(out, ids.len() as u64);
    ids.iter().for_each(|id| out.put(&id.to_bytes()));
}
