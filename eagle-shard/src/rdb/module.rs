//! The RDB encoding of module values, for the types of the registry.
//!
//! ```text
//!  type 7 │ module type │ kind │ number or string │ kind │ ... │ 0
//! ```
//!
//! The byte format is that of Redis 7.2.

use super::{
    DecodeError, RdbValue, RefusedKey, finish_payload,
    format::{RdbSink, put_number},
    kind,
    native::{ArgvSink, RdbInput},
    read::RdbReader,
};
use crate::{keyspace::FoundKey, shard::Shard, spec::DataType, types::TYPES};

/// The opcode before each item that a module wrote.
const SIGNED: u64 = 1;
const UNSIGNED: u64 = 2;
const DOUBLE: u64 = 4;
const STRING: u64 = 5;
pub(super) const END: u64 = 0;

/// The low bits of a module id hold its encoding version.
pub(super) const VERSION_BITS: u32 = 10;

/// The id of a module type, whose name has nine characters of six bits.
const fn id(name: &str) -> u64 {
    let (name, mut id, mut at) = (name.as_bytes(), 0, 0);
    while at < name.len() {
        let digit = match name[at] {
            letter @ b'A'..=b'Z' => letter - b'A',
            letter @ b'a'..=b'z' => letter - b'a' + 26,
            digit @ b'0'..=b'9' => digit - b'0' + 52,
            b'-' => 62,
            _ => 63,
        };
        id = id << 6 | digit as u64;
        at += 1;
    }
    id
}

/// The `TYPE` name for a module id. `None` if the module is unsupported or its version too new.
pub(super) fn type_name(module: u64) -> Option<&'static str> {
    data_type(module).map(DataType::name)
}

/// The same for the type itself.
pub(super) fn data_type(module: u64) -> Option<&'static DataType> {
    find_type(module).ok()
}

pub(super) fn find_type(module: u64) -> Result<&'static DataType, DecodeError> {
    let mut types = TYPES.iter().filter(|data_type| data_type.module().is_some());
    match types.find(|data_type| id(data_type.name()) == module >> VERSION_BITS) {
        Some(found) if version(module) <= found.rdb.version_max => Ok(found),
        Some(_) => Err(DecodeError::Version(version(module))),
        None => Err(DecodeError::UnknownType),
    }
}

/// The name of a module type: nine characters of six bits, followed by ten bits of version.
pub(super) fn name(module: u64) -> String {
    const CHARACTERS: &[u8; 64] =
        b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_";
    (0..9).map(|at| char::from(CHARACTERS[(module >> (58 - 6 * at) & 63) as usize])).collect()
}

pub(super) fn refusal(key: &[u8], module: u64, reason: DecodeError) -> RefusedKey {
    RefusedKey { key: key.to_vec(), type_name: name(module), reason }
}

/// The encoding version in a module id.
pub(super) const fn version(module: u64) -> u64 {
    module & ((1 << VERSION_BITS) - 1)
}

/// Reads a module value, after its type byte.
pub(super) fn read(reader: &mut RdbReader<'_>) -> Result<RdbValue, DecodeError> {
    let module = reader.number().ok_or(DecodeError::CONTENTS)?;
    let value = (find_type(module)?.rdb.read)(reader, version(module))?;
    read_end(reader).map(|()| value)
}

/// Reads it as commands. `None` if its type has none for that.
pub(super) fn read_as_chunks(
    mut reader: RdbReader<'_>,
    key: &[u8],
    emit: ArgvSink<'_>,
) -> Option<Result<(), DecodeError>> {
    let module = reader.number()?;
    let convert = data_type(module)?.rdb.to_chunks?;
    Some(convert(&mut reader, version(module), key, emit).and_then(|()| read_end(&mut reader)))
}

fn read_end(reader: &mut RdbReader<'_>) -> Result<(), DecodeError> {
    (reader.number() == Some(END)).then_some(()).ok_or(DecodeError::Invalid("last fields"))
}

/// See [`super::is_oversized`].
pub(super) fn is_oversized(mut reader: RdbReader<'_>) -> bool {
    let Some(module) = reader.number() else { return false };
    data_type(module).and_then(|it| (it.rdb.is_oversized)(&mut reader, version(module)))
        == Some(true)
}

/// Whether a module's auxiliary data has nothing but zeros, such as the length of an empty list.
pub(super) fn is_empty_aux(data: &[u8]) -> bool {
    let mut reader = RdbReader(data);
    while reader.0 != [END as u8] {
        if !matches!((reader.number(), reader.number()), (Some(SIGNED | UNSIGNED), Some(0))) {
            return false;
        }
    }
    true
}

/// Reads an unsigned integer.
pub(crate) fn read_unsigned(input: &mut (impl RdbInput + ?Sized)) -> Option<u64> {
    input.read_number().filter(|kind| *kind == UNSIGNED)?;
    input.read_number()
}

/// Reads a signed integer.
pub(crate) fn read_signed(reader: &mut RdbReader<'_>) -> Option<i64> {
    reader.number().filter(|kind| *kind == SIGNED)?;
    reader.number().map(u64::cast_signed)
}

/// Reads a double.
pub(crate) fn read_double(reader: &mut RdbReader<'_>) -> Option<f64> {
    reader.number().filter(|kind| *kind == DOUBLE)?;
    reader.chunk().map(f64::from_le_bytes)
}

/// Reads a string.
pub(crate) fn read_string(reader: &mut RdbReader<'_>) -> Option<Vec<u8>> {
    expect_string(reader)?;
    reader.string()
}

/// The same from any input. A longer string is refused before it is read.
pub(crate) fn read_string_up_to(input: &mut dyn RdbInput, len_max: usize) -> Option<Vec<u8>> {
    input.read_number().filter(|kind| *kind == STRING)?;
    input.peek_string_len().filter(|len| *len <= len_max as u64)?;
    input.read_string()
}

/// Reads the tag before a string.
pub(crate) fn expect_string(reader: &mut RdbReader<'_>) -> Option<()> {
    reader.number().filter(|kind| *kind == STRING).map(drop)
}

/// Writes a module value, after its type byte and key.
pub(super) fn write(data_type: &DataType, shard: &Shard, found: FoundKey, out: &mut dyn RdbSink) {
    write_fields(data_type, out, |out| (data_type.rdb.write)(shard, found, out));
}

/// The `DUMP` payload of a value with the fields that `fields` writes.
pub(crate) fn payload(data_type: &DataType, fields: impl FnOnce(&mut dyn RdbSink)) -> Vec<u8> {
    let mut out = vec![kind::MODULE];
    write_fields(data_type, &mut out, fields);
    finish_payload(out)
}

fn write_fields(
    data_type: &DataType,
    out: &mut dyn RdbSink,
    fields: impl FnOnce(&mut dyn RdbSink),
) {
    put_number(out, id(data_type.name()) << VERSION_BITS | data_type.rdb.version);
    fields(out);
    put_number(out, END);
}

pub(crate) fn put_unsigned(number: u64, out: &mut dyn RdbSink) {
    put_number(out, UNSIGNED);
    put_number(out, number);
}

pub(crate) fn put_double(number: f64, out: &mut dyn RdbSink) {
    put_number(out, DOUBLE);
    out.put(&number.to_le_bytes());
}

/// Begins a string, whose length and bytes follow.
pub(crate) fn begin_string(out: &mut dyn RdbSink) {
    put_number(out, STRING);
}
