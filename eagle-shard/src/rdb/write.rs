//! Writes RDB values in the plain encodings, which every server that has the type can read.

use super::{
    RdbFormat, dump_producers,
    format::{RdbSink, put_long_string, put_number},
    kind, module,
    read::DECOMPRESSED_BYTES_MAX,
    stream,
};
use crate::{
    call::UnixMs,
    keyspace::FoundKey,
    shard::Shard,
    spec::DataType,
    value::{self, CollectionView, decode_score},
};

/// Writes the type byte and value of a key. In an RDB file, the key's name goes between them. Each
/// accessor of `shard` fails for a value of another type.
pub(super) fn value(
    shard: &Shard,
    found: FoundKey,
    key: Option<&[u8]>,
    format: RdbFormat,
    out: &mut impl RdbSink,
) {
    if let Ok(bytes) = shard.string(found) {
        write_type_and_key(out, kind::STRING, key);
        if let Some(bytes) = bytes.to_short() {
            out.put_string(&bytes);
        } else {
            let compresses =
                out.compresses() == Some(true) && bytes.len() <= DECOMPRESSED_BYTES_MAX;
            put_long_string(out, bytes.len(), &|emit| bytes.for_each(emit), compresses);
        }
    } else if let Ok(list) = shard.entries(&value::LIST, found) {
        write_type_and_key(out, kind::LIST, key);
        put_number(out, list.len() as u64);
        // From index 0 on, not in reverse.
        list.for_each_list_item(0, false, |item| {
            out.put_string(item);
            out.control_flow()
        });
    } else if let Ok(set) = shard.entries(&value::SET, found) {
        write_type_and_key(out, kind::SET, key);
        put_number(out, set.len() as u64);
        set.try_for_each(|(member, _)| {
            out.put_string(member);
            out.control_flow()
        });
    } else if let Ok(entries) = shard.entries(&value::HASH, found) {
        hash(entries, Shard::is_expiring_hash(found), key, format, out);
    } else if let Ok(set) = shard.entries(&value::SORTED_SET, found) {
        write_type_and_key(out, kind::SORTED_SET, key);
        put_number(out, set.len() as u64);
        set.try_for_each(|(member, score)| {
            out.put_string(member);
            out.put(&decode_score(score).to_le_bytes());
            out.control_flow()
        });
    } else if let Some(data_type) = DataType::of_value(found.value_type()) {
        if let Some(native) = data_type.native() {
            write_type_and_key(out, native.rdb_type, key);
            return (data_type.rdb.write)(shard, found, out);
        }
        write_type_and_key(out, kind::MODULE, key);
        module::write(data_type, shard, found, out);
    } else {
        let stream = shard.stream(Some(found)).expect("no other type is left");
        if let Some(own) = out.has_newest_streams().then(|| dump_producers(&stream)).flatten() {
            write_type_and_key(out, kind::STREAM_5, key);
            stream::write_entries(&stream, out);
            let mut trailer = Vec::new();
            stream::write_trailer(&stream, &mut trailer);
            trailer.extend(own);
            return stream::write_newest_trailer(&trailer, out).expect("it was just written");
        }
        write_type_and_key(out, kind::STREAM_2, key);
        stream::write(&stream, out);
    }
}

fn write_type_and_key(out: &mut impl RdbSink, kind: u8, key: Option<&[u8]>) {
    out.put(&[kind]);
    if let Some(key) = key {
        out.put_string(key);
    }
}

/// Writes a hash, whose fields may have expiry times.
fn hash(
    hash: CollectionView<'_>,
    has_field_ttls: bool,
    key: Option<&[u8]>,
    format: RdbFormat,
    out: &mut impl RdbSink,
) {
    let (count, first) =
        if has_field_ttls { count_and_first_expiry(hash) } else { (hash.len(), None) };
    match (first, format) {
        (Some(first), RdbFormat::Redis) => {
            write_type_and_key(out, kind::HASH_METADATA, key);
            return write_expiring_hash(hash, count, first, out);
        }
        (Some(_), RdbFormat::Valkey) => {
            write_type_and_key(out, kind::HASH_EXPIRING_VALKEY, key);
            return write_valkey_hash(hash, count, out);
        }
        _ => {}
    }
    write_type_and_key(out, kind::HASH, key);
    put_number(out, count as u64);
    hash.try_for_each(|(field, value)| {
        out.put_string(field);
        out.put_string(value);
        out.control_flow()
    });
}

/// The number of visible fields of a hash, and their earliest expiry, if any. Computed by
/// iterating, because the shard from which a snapshot is read has no index of fields by expiry.
fn count_and_first_expiry(hash: CollectionView<'_>) -> (usize, Option<UnixMs>) {
    let (mut count, mut first) = (0, None);
    hash.for_each_with_expiry(|_, time| {
        count += 1;
        first = first.into_iter().chain(time).min();
    });
    (count, first)
}

fn write_expiring_hash(
    hash: CollectionView<'_>,
    count: usize,
    first: UnixMs,
    out: &mut impl RdbSink,
) {
    out.put(&first.0.to_le_bytes());
    put_number(out, count as u64);
    hash.for_each_with_expiry(|(field, value), time| {
        if out.control_flow().is_continue() {
            // 0 means that the field never expires.
            put_number(out, time.map_or(0, |time| time.0 - first.0 + 1));
            out.put_string(field);
            out.put_string(value);
        }
    });
}

fn write_valkey_hash(hash: CollectionView<'_>, count: usize, out: &mut impl RdbSink) {
    put_number(out, count as u64);
    hash.for_each_with_expiry(|(field, value), time| {
        if out.control_flow().is_continue() {
            write_valkey_field((field, value), time, out);
        }
    });
}

pub(super) fn write_valkey_field(
    (field, value): (&[u8], &[u8]),
    time: Option<UnixMs>,
    out: &mut impl RdbSink,
) {
    out.put_string(field);
    out.put_string(value);
    // -1 means that the field never expires.
    out.put(&time.map_or(u64::MAX, |time| time.0).to_le_bytes());
}
