//! The RDB value of a vector set.
//!
//! ```text
//!  dimensions │ count │ quantization + M << 8 + EF << 32 │ flags │ [input dimensions │ matrix]
//!  for each element:  name │ [attributes] │ components │ count of numbers │ numbers
//! ```
//!
//! An element's last number has its norm and range. In Redis' version 0, the others are its links,
//! which are ignored. Redis needs links that go both ways, and does not build them. So EagleDB
//! writes none, under a version that Redis refuses. Only that has EF, and an empty string for the
//! standard matrix.

use std::ops::ControlFlow;

use super::{
    TYPE,
    commands::open,
    value::{HEADER_KEY, MATRIX_KEY, SetHeader, element_key, element_name},
    vector::{PREFIX_BYTES, Quantization, floats, standard_matrix, unproject},
};
use crate::{
    keyspace::FoundKey,
    rdb::{
        RdbValue,
        format::RdbSink,
        module::{begin_string, put_unsigned, read_string, read_unsigned},
        read::RdbReader,
    },
    shard::Shard,
    types::sketch::pages::rdb_string,
    value::{EntryRef, large_collection_id},
};

/// The highest that fits, so that Redis does not reach it.
pub(super) const VERSION: u64 = 1023;
const HAS_PROJECTION: u64 = 1;
const HAS_ATTRIBUTES: u64 = 2;

pub(super) fn write(shard: &Shard, found: FoundKey, out: &mut dyn RdbSink) {
    // A damaged set is written empty, and does not load.
    let Ok(Some(set)) = open(shard, Some(found)) else { return };
    let put_string = |bytes: &[u8], out: &mut dyn RdbSink| {
        begin_string(out);
        out.put_string(bytes);
    };
    let SetHeader { quantization, dimensions, input_dimensions, degree, ef, .. } = set.header;
    let options = quantization as u64 | (degree as u64) << 8 | (ef as u64) << 32;
    let flags = HAS_ATTRIBUTES | if input_dimensions > 0 { HAS_PROJECTION } else { 0 };
    for number in [dimensions as u64, set.len() as u64, options, flags] {
        put_unsigned(number, out);
    }
    if input_dimensions > 0 {
        put_unsigned(input_dimensions as u64, out);
        put_string(set.matrix().unwrap_or_default(), out);
    }
    let mut put_element = |(key, value): EntryRef<'_>| {
        let Some(name) = element_name(key) else { return };
        let (vector, attributes) = set.header.split(value);
        for string in [name, attributes, vector.components()] {
            put_string(string, out);
        }
        put_unsigned(1, out);
        put_unsigned(vector.prefix(), out);
    };
    // Equal sets have equal payloads. A snapshot has no ordered index, and reads in file order.
    let table = large_collection_id(shard.record(found)).map(|id| shard.collections.get(id));
    if table.is_some_and(|table| table.try_ordered_index().is_none()) {
        return set.entries.for_each(put_element);
    }
    set.entries.for_each_from_rank(0, false, |entry| {
        put_element(entry);
        ControlFlow::Continue(())
    });
}

pub(super) fn read(reader: &mut RdbReader<'_>, version: u64) -> Option<RdbValue> {
    let mut number = || read_unsigned(reader);
    let (dimensions, count, options, flags) = (number()?, number()?, number()?, number()?);
    let or_default = |number: u64, default| if number == 0 { default } else { number as usize };
    let mut header = SetHeader {
        quantization: Quantization::from_number(options as u8)?,
        dimensions: dimensions as usize,
        input_dimensions: if flags & HAS_PROJECTION == 0 { 0 } else { number()? as usize },
        degree: or_default(options >> 8 & 0xffff, SetHeader::DEFAULT.degree),
        ef: or_default(options >> 32, SetHeader::DEFAULT.ef),
        ..SetHeader::DEFAULT
    };
    if ![0, VERSION].contains(&version) || count == 0 || !header.is_valid() {
        return None;
    }
    let mut entries = Vec::new();
    if flags & HAS_PROJECTION != 0 {
        let matrix = read_matrix(reader, &header)?;
        header.has_matrix = !matrix.is_empty();
        entries.extend(header.has_matrix.then(|| (MATRIX_KEY.to_vec(), matrix)));
    }
    let len = header.quantization.vector_bytes(header.dimensions) - PREFIX_BYTES;
    for _ in 0..count {
        let key = element_key(&read_string(reader)?);
        let attributes =
            if flags & HAS_ATTRIBUTES == 0 { Vec::new() } else { read_string(reader)? };
        let mut components = rdb_string(reader, len..len + 1)?.string()?;
        if header.quantization == Quantization::Int8 {
            // The distance cannot take -128.
            components.iter_mut().for_each(|byte| *byte += u8::from(*byte == 0x80));
        }
        let prefix = (0..read_unsigned(reader)?)
            .try_fold(None, |_, _| read_unsigned(reader).map(Some))??;
        header.attribute_count += usize::from(!attributes.is_empty());
        entries.push((key, [&prefix.to_le_bytes()[..], &components, &attributes].concat()));
    }
    entries.push((HEADER_KEY.to_vec(), header.encode()));
    entries.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    entries.is_sorted_by(|one, other| one.0 < other.0).then_some(RdbValue::Module(&TYPE, entries))
}

/// It is empty for the standard matrix. Early versions of Redis 8 drew a random one.
fn read_matrix(reader: &mut RdbReader<'_>, header: &SetHeader) -> Option<Vec<u8>> {
    let (inputs, outputs) = (header.input_dimensions, header.dimensions);
    let bytes = inputs * outputs * size_of::<f32>();
    let matrix = rdb_string(reader, 0..bytes + 1)?.string()?;
    let is_standard = matrix.is_empty() || floats(&matrix).eq(standard_matrix(inputs, outputs));
    if is_standard && inputs >= outputs {
        return Some(Vec::new());
    }
    (inputs > 0 && matrix.len() == bytes).then_some(matrix)
}

/// Emits a `VADD` for each element among the entries that [`read`] returns. `None` if no command
/// can create the set's matrix.
pub(super) fn export(
    key: &[u8],
    entries: &[(Vec<u8>, Vec<u8>)],
    emit: &mut dyn FnMut(&[&[u8]]),
) -> Option<()> {
    let ((_, header), elements) = entries.split_first()?;
    let header = SetHeader::decode(header).filter(|header| !header.has_matrix)?;
    let numbers = [header.dimensions, header.degree, header.ef].map(|number| number.to_string());
    let [dimensions, degree, ef] = numbers.each_ref().map(String::as_bytes);
    for (element, value) in elements {
        let (vector, attributes) = header.split(value);
        let mut components = header.quantization.decode(vector, header.dimensions);
        let mut args = vec![b"VADD", key];
        if header.input_dimensions > 0 {
            components = unproject(&components, header.input_dimensions);
            args.extend([b"REDUCE", dimensions]);
        }
        let blob: Vec<u8> = components.into_iter().flat_map(f32::to_le_bytes).collect();
        let quantization = header.quantization.option().as_bytes();
        args.extend([
            b"FP32",
            &blob[..],
            element_name(element)?,
            quantization,
            b"M",
            degree,
            b"EF",
            ef,
        ]);
        if !attributes.is_empty() {
            args.extend([b"SETATTR", attributes]);
        }
        emit(&args);
    }
    Some(())
}
