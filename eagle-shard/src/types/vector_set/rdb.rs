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

use super::{
    TYPE,
    commands::open,
    value::{HEADER_KEY, MATRIX_KEY, SetHeader, element_key, element_name},
    vector::{PREFIX_BYTES, Quantization, StoredVector, floats, standard_matrix, unproject},
};
use crate::{
    keyspace::FoundKey,
    rdb::{
        DecodeError, RdbValue,
        format::RdbSink,
        module::{self, begin_string, put_unsigned, read_string_up_to, read_unsigned},
        native::{ArgvSink, RdbInput},
        read::RdbReader,
    },
    shard::Shard,
    spec::OwnFormat,
    value::{EntryRef, large_collection_id},
};

/// The highest that fits, so that Redis does not reach it.
pub(super) const VERSION: u64 = 1023;
const HAS_PROJECTION: u64 = 1;
const HAS_ATTRIBUTES: u64 = 2;
/// A chunk ends at either limit, so that a core stores it in under a millisecond.
const CHUNK_BYTES_MAX: usize = 64 << 10;
const CHUNK_ELEMENTS_MAX: u64 = 256;

pub(super) static FORMAT: OwnFormat = OwnFormat {
    export,
    is_supported: |reader, version| is_known(version) && SetPreamble::read(reader).is_some(),
    to_commands,
};

/// The numbers with which a value begins.
struct SetPreamble {
    header: SetHeader,
    count: u64,
    has_attributes: bool,
}

pub(super) fn write(shard: &Shard, found: FoundKey, out: &mut dyn RdbSink) {
    // A damaged set is written empty, and does not load.
    let set = open(shard, Some(found)).ok().flatten();
    let Some(set) = set.filter(|set| set.header.has_matrix == set.matrix().is_some()) else {
        return;
    };
    write_header(&set.header, set.len() as u64, set.matrix().unwrap_or_default(), out);
    let put_entry = |(key, value): EntryRef<'_>| {
        if let Some(name) = element_name(key) {
            write_element(name, set.header.split(value), out);
        }
        out.control_flow()
    };
    // Equal sets have equal payloads. A snapshot has no ordered index, and reads in file order.
    let table = large_collection_id(shard.record(found)).map(|id| shard.collections.get(id));
    if table.is_some_and(|table| table.try_ordered_index().is_none()) {
        return set.entries.try_for_each(put_entry);
    }
    set.entries.for_each_from_rank(0, false, put_entry);
}

fn write_header(header: &SetHeader, count: u64, matrix: &[u8], out: &mut dyn RdbSink) {
    let SetHeader { quantization, dimensions, input_dimensions, degree, ef, .. } = *header;
    let options = quantization as u64 | (degree as u64) << 8 | (ef as u64) << 32;
    let flags = HAS_ATTRIBUTES | if input_dimensions > 0 { HAS_PROJECTION } else { 0 };
    for number in [dimensions as u64, count, options, flags] {
        put_unsigned(number, out);
    }
    if input_dimensions > 0 {
        put_unsigned(input_dimensions as u64, out);
        begin_string(out);
        out.put_string(matrix);
    }
}

fn write_element(
    name: &[u8],
    (vector, attributes): (StoredVector<'_>, &[u8]),
    out: &mut dyn RdbSink,
) {
    for string in [name, attributes, vector.components()] {
        begin_string(out);
        out.put_string(string);
    }
    put_unsigned(1, out);
    put_unsigned(vector.prefix(), out);
}

/// The entries are in the order of their keys, so the header is the first.
pub(super) fn read(reader: &mut RdbReader<'_>, version: u64) -> Result<RdbValue, DecodeError> {
    if !is_known(version) {
        return Err(DecodeError::Version(version));
    }
    let preamble = SetPreamble::read(reader).ok_or(DecodeError::PARAMETERS)?;
    let matrix = read_matrix(reader, &preamble.header).ok_or(DecodeError::PARAMETERS)?;
    let mut header = SetHeader { has_matrix: !matrix.is_empty(), ..preamble.header };
    let mut entries = Vec::from_iter(header.has_matrix.then(|| (MATRIX_KEY.to_vec(), matrix)));
    for _ in 0..preamble.count {
        let (name, value) =
            preamble.read_element(reader).ok_or(DecodeError::Invalid("elements"))?;
        header.attribute_count += usize::from(!header.split(&value).1.is_empty());
        entries.push((element_key(&name), value));
    }
    entries.push((HEADER_KEY.to_vec(), header.encode()));
    entries.sort_unstable_by(|one, other| one.0.cmp(&other.0));
    let are_unique = entries.is_sorted_by(|one, other| one.0 < other.0);
    are_unique.then_some(RdbValue::Module(&TYPE, entries)).ok_or(DecodeError::Invalid("names"))
}

fn to_commands(input: &mut dyn RdbInput, key: &[u8], emit: ArgvSink<'_>) -> Option<()> {
    let preamble = SetPreamble::read(input)?;
    let matrix = read_matrix(input, &preamble.header)?;
    let (mut elements, mut count) = (Vec::new(), 0);
    for left in (0..preamble.count).rev() {
        let (name, value) = preamble.read_element(input)?;
        write_element(&name, preamble.header.split(&value), &mut elements);
        count += 1;
        let is_full = count >= CHUNK_ELEMENTS_MAX || elements.len() >= CHUNK_BYTES_MAX;
        // Each chunk repeats a matrix that is not the standard one. That may only double the total.
        if left == 0 || is_full && elements.len() >= matrix.len() {
            let chunk = module::payload(&TYPE, |out| {
                write_header(&preamble.header, count, &matrix, out);
                out.put(&elements);
            });
            emit(&[b"VLOADCHUNK", key, &chunk])?;
            elements.clear();
            count = 0;
        }
    }
    Some(())
}

fn is_known(version: u64) -> bool {
    [0, VERSION].contains(&version)
}

impl SetPreamble {
    fn read(input: &mut dyn RdbInput) -> Option<Self> {
        let mut number = || read_unsigned(input);
        let (dimensions, count, options, flags) = (number()?, number()?, number()?, number()?);
        let or_default = |number: u64, default| if number == 0 { default } else { number as usize };
        let header = SetHeader {
            quantization: Quantization::from_number(options as u8)?,
            dimensions: dimensions as usize,
            input_dimensions: match flags & HAS_PROJECTION {
                0 => 0,
                _ => number().filter(|inputs| *inputs > 0)? as usize,
            },
            degree: or_default(options >> 8 & 0xffff, SetHeader::DEFAULT.degree),
            ef: or_default(options >> 32, SetHeader::DEFAULT.ef),
            ..SetHeader::DEFAULT
        };
        let has_attributes = flags & HAS_ATTRIBUTES != 0;
        (count > 0 && header.is_valid()).then_some(Self { header, count, has_attributes })
    }

    /// The name of the next element, and its value as it is stored.
    fn read_element(&self, input: &mut dyn RdbInput) -> Option<(Vec<u8>, Vec<u8>)> {
        let SetHeader { quantization, dimensions, .. } = self.header;
        let name = read_string_up_to(input, usize::MAX)?;
        let attributes =
            if self.has_attributes { read_string_up_to(input, usize::MAX)? } else { Vec::new() };
        let len = quantization.vector_bytes(dimensions) - PREFIX_BYTES;
        let mut components = read_string_up_to(input, len).filter(|bytes| bytes.len() == len)?;
        if quantization == Quantization::Int8 {
            // The distance cannot take -128.
            components.iter_mut().for_each(|byte| *byte += u8::from(*byte == 0x80));
        }
        let prefix =
            (0..read_unsigned(input)?).try_fold(None, |_, _| read_unsigned(input).map(Some))??;
        Some((name, [&prefix.to_le_bytes()[..], &components, &attributes].concat()))
    }
}

/// It is empty for none, and for the standard one. Early versions of Redis 8 drew a random one.
fn read_matrix(input: &mut dyn RdbInput, header: &SetHeader) -> Option<Vec<u8>> {
    let (inputs, outputs) = (header.input_dimensions, header.dimensions);
    if inputs == 0 {
        return Some(Vec::new());
    }
    let bytes = inputs * outputs * size_of::<f32>();
    let matrix = read_string_up_to(input, bytes)?;
    let is_standard = matrix.is_empty() || floats(&matrix).eq(standard_matrix(inputs, outputs));
    if is_standard && inputs >= outputs {
        return Some(Vec::new());
    }
    (matrix.len() == bytes).then_some(matrix)
}

/// Emits a `VADD` for each element among the entries that [`read`] returns. `None` if no command
/// can create the set's matrix.
fn export(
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
