//! The RDB encoding of Bloom filters, as RedisBloom writes it.
//!
//! The byte format is that of its encoding versions up to 4.
//!
//! A filter is a *chain* of sub-filters, which grows by one when the last is full.

use super::{
    COLLECTION, TYPE,
    value::{BloomChain, BloomFilter, SubFilter},
};
use crate::{
    keyspace::FoundKey,
    rdb::{
        DecodeError, RdbValue,
        format::RdbSink,
        module::{self, put_double, put_unsigned, read_double, read_unsigned},
        native::ArgvSink,
        read::RdbReader,
    },
    shard::Shard,
    spec::RdbCodec,
    types::sketch::{
        SketchView,
        pages::{BYTES_MAX, emit_chunks},
        rdb_value,
    },
};

pub(super) const CODEC: RdbCodec = RdbCodec {
    version: VERSION,
    version_max: VERSION,
    write,
    read,
    is_oversized: |reader, version| Some(read_chain(reader, version)?.0.bytes() > BYTES_MAX),
    to_chunks: Some(to_chunks),
};

/// The version that is written.
const VERSION: u64 = 4;
/// The first version with options, and the first with the expansion rate.
const OPTIONS_VERSION: u64 = 2;
const EXPANSION_VERSION: u64 = 4;

fn write(shard: &Shard, found: FoundKey, out: &mut dyn RdbSink) {
    let filters =
        SketchView::open(shard, Some(found), &COLLECTION).ok().and_then(BloomFilter::open);
    let filters = filters.expect("a filter has a header");
    let chain = &filters.chain;
    for field in [
        chain.item_count,
        chain.sub_filters.len() as u64,
        chain.options().into(),
        chain.expansion.into(),
    ] {
        put_unsigned(field, out);
    }
    for (nth, sub_filter) in chain.sub_filters.iter().enumerate() {
        put_unsigned(sub_filter.capacity, out);
        put_double(sub_filter.error_rate, out);
        put_unsigned(sub_filter.hash_count.into(), out);
        put_double(sub_filter.bits_per_item, out);
        put_unsigned(sub_filter.bits, out);
        put_unsigned(sub_filter.bits_log2.into(), out);
        filters.pages.write_rdb(nth, sub_filter.bytes as usize, out);
        put_unsigned(sub_filter.item_count, out);
    }
}

fn read(reader: &mut RdbReader<'_>, version: u64) -> Result<RdbValue, DecodeError> {
    let (chain, arrays) = read_chain(reader, version).ok_or(DecodeError::PARAMETERS)?;
    let mut filters = BloomFilter::new(chain);
    (0..).zip(arrays).try_for_each(|(nth, bits)| filters.pages.read_rdb(nth, bits))?;
    Ok(rdb_value(&TYPE, &filters.into_changes()))
}

fn to_chunks(
    reader: &mut RdbReader<'_>,
    version: u64,
    key: &[u8],
    emit: ArgvSink<'_>,
) -> Result<(), DecodeError> {
    let (chain, arrays) = read_chain(reader, version).ok_or(DecodeError::PARAMETERS)?;
    emit_chunks([b"BF.LOADCHUNK", key, &chain.write()], arrays, emit).ok_or(DecodeError::CONTENTS)
}

/// The header, and the string with the bits of each sub-filter.
fn read_chain<'r>(
    reader: &mut RdbReader<'r>,
    version: u64,
) -> Option<(BloomChain, Vec<RdbReader<'r>>)> {
    let (size, count) = (read_unsigned(reader)?, read_unsigned(reader)?);
    let options = if version < OPTIONS_VERSION { 0 } else { read_unsigned(reader)? };
    let growth = if version < EXPANSION_VERSION { 2 } else { read_unsigned(reader)? };
    let (mut sub_filters, mut bits) = (Vec::new(), Vec::new());
    for _ in 0..count {
        let (capacity, error_rate) = (read_unsigned(reader)?, read_double(reader)?);
        let (hashes, bits_per_item) = (read_unsigned(reader)?, read_double(reader)?);
        let (count, power) = match version {
            0 => ((capacity as f64 * bits_per_item) as u64, 0),
            _ => (read_unsigned(reader)?, read_unsigned(reader)?),
        };
        // The bits are decompressed only after the chain is validated, and never as a whole.
        module::expect_string(reader)?;
        bits.push(*reader);
        sub_filters.push(SubFilter {
            bytes: reader.skip_string()? as u64,
            bits: count,
            item_count: read_unsigned(reader)?,
            error_rate,
            bits_per_item,
            hash_count: u32::try_from(hashes).ok()?,
            capacity,
            bits_log2: u8::try_from(power).ok()?,
        });
    }
    let (options, growth) = (u32::try_from(options).ok()?, u32::try_from(growth).ok()?);
    Some((BloomChain::from_parts(size, options, growth, sub_filters)?, bits))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        call::{DbId, UnixMs},
        rdb::load,
        shard::ShardConfig,
    };

    #[test]
    fn a_filter_is_written_as_it_is_read() {
        // DUMP of chains with one and with several filters, restored under another key.
        let mut shard = Shard::new(ShardConfig::default()).expect("a shard");
        let (db, from, to) = (DbId(0), shard.key(b"from"), shard.key(b"to"));
        for count in [1_u32, 5000] {
            let mut filters =
                BloomFilter::new(BloomChain::new(100, 0.01, 2, false).expect("small"));
            for number in 0..count {
                filters.add(&number.to_le_bytes(), BYTES_MAX);
            }
            let entries = filters.into_changes();
            let entries = entries.pairs();
            let old = shard.find(db, from, UnixMs(1));
            shard.replace_entries(&COLLECTION, db, from, old, entries).expect("room");
            let found = shard.find(db, from, UnixMs(1)).expect("it is there");
            let payload = shard.dump(found);
            let value = load(&payload).expect("a payload");
            let old = shard.find(db, to, UnixMs(1));
            shard.put_value(db, to, old, &value, None).expect("room");
            let copy = shard.find(db, to, UnixMs(1)).expect("it is there");
            assert!(shard.dump(copy) == payload);
            assert_eq!(shard.value_digest(copy), shard.value_digest(found));
        }
    }
}
