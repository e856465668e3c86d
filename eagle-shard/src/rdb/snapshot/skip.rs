//! Finds the end of an RDB value without decoding it.
//!
//! `RdbLength::Special` is an RDB string encoding: 0 to 2 are integers of 1, 2 and 4 bytes, and 3
//! is LZF. `kind` is the RDB value type.

use std::io::Read;

use eagle_pmem::test_hooks::sizes;

use super::{
    super::{
        RdbDialect,
        format::opcode,
        kind, module, native,
        read::{RdbLength, RdbReader},
    },
    RdbError, RdbErrorKind,
    large::STRING_PIECE_BYTES,
    source::RdbSource,
};

/// Sizes of an empty ziplist and an empty listpack.
const EMPTY_ZIPLIST_BYTES: u64 = 11;
const EMPTY_LISTPACK_BYTES: u64 = 7;
/// The container type of a quicklist node that is a listpack.
const PACKED: u64 = 2;
/// KeyDB with `active-replica` writes this auxiliary field before each key.
const KEYDB_TIMESTAMP: &[u8] = b"mvcc-tstamp";

/// The length of a key with its prefixes and value, if the value is complete and small. Also
/// returns a reader at its name.
pub(super) fn key_len(bytes: &[u8], dialect: RdbDialect) -> Option<(usize, RdbReader<'_>)> {
    let mut reader = RdbReader(bytes);
    let kind = loop {
        match reader.byte()? {
            opcode::EXPIRY_MS => drop(reader.take(8)?),
            opcode::EXPIRY_SECONDS => drop(reader.take(4)?),
            opcode::IDLE => drop(reader.number()?),
            opcode::FREQUENCY => drop(reader.byte()?),
            opcode::KEY_META if dialect == RdbDialect::Redis => metadata(&mut reader)?,
            opcode::AUX => {
                reader.borrowed_string().filter(|name| **name == *KEYDB_TIMESTAMP)?;
                string(&mut reader)?;
            }
            kind => break kind,
        }
    };
    let name = reader;
    string(&mut reader)?;
    let rest = &reader.0[..reader.0.len().min(sizes::RDB_SMALL_VALUE_BYTES.get())];
    Some((bytes.len() - reader.0.len() + value_len(rest, kind)?, name))
}

/// The length of a value of this type, if it is complete, non-empty and accepted by `RESTORE`.
pub(super) fn value_len(bytes: &[u8], kind: u8) -> Option<usize> {
    let mut reader = RdbReader(bytes);
    let reader = &mut reader;
    match kind {
        // A string that is small in the file may be large when it is decompressed.
        kind::STRING => reader.skip_string().filter(|len| *len <= STRING_PIECE_BYTES).map(drop)?,
        kind::HASH_ZIPMAP
        | kind::LIST_ZIPLIST
        | kind::SET_INTSET
        | kind::SORTED_SET_ZIPLIST
        | kind::HASH_ZIPLIST
        | kind::HASH_LISTPACK
        | kind::SORTED_SET_LISTPACK
        | kind::SET_LISTPACK => string(reader)?,
        kind::LIST | kind::SET | kind::LIST_QUICKLIST => skip_nonempty(reader, string)?,
        kind::HASH => skip_nonempty(reader, |reader| string(reader).and_then(|()| string(reader)))?,
        kind::SORTED_SET => {
            skip_nonempty(reader, |reader| string(reader).and_then(|()| reader.take(8).map(drop)))?;
        }
        kind::SORTED_SET_TEXT_SCORES => skip_nonempty(reader, |reader| {
            string(reader)?;
            let len = reader.byte()?;
            // Higher values stand for infinity or NaN.
            if len < 253 { reader.take(usize::from(len)).map(drop) } else { Some(()) }
        })?,
        kind::LIST_QUICKLIST_2 => {
            skip_nonempty(reader, |reader| reader.number().and_then(|_| string(reader)))?;
        }
        kind::MODULE => {
            reader.number().filter(|module| module::type_name(*module).is_some())?;
            module_data(reader)?;
        }
        kind if kind::is_stream(kind) => {
            skip_items(reader, |reader| string(reader).and_then(|()| string(reader)))?;
            stream_end(reader, kind)?;
        }
        _ => native::converter(kind)?(reader, b"", &mut |_| Some(()))?,
    }
    Some(bytes.len() - reader.0.len())
}

/// Skips the data after the nodes of a stream.
pub(super) fn stream_end(reader: &mut RdbReader<'_>, kind: u8) -> Option<()> {
    let numbers = |reader: &mut RdbReader<'_>, count: usize| {
        (0..count).try_for_each(|_| reader.number().map(drop))
    };
    let is_first = kind == kind::STREAM;
    numbers(reader, if is_first { 3 } else { 8 })?;
    skip_items(reader, |reader| {
        string(reader)?;
        numbers(reader, if is_first { 2 } else { 3 })?;
        skip_items(reader, |reader| reader.take(24).and_then(|_| reader.number()).map(drop))?;
        skip_items(reader, |reader| {
            string(reader)?;
            reader.take(if kind >= kind::STREAM_3 { 16 } else { 8 })?;
            skip_items(reader, |reader| reader.take(16).map(drop))
        })?;
        if kind < kind::STREAM_5 {
            return Some(());
        }
        skip_items(reader, |reader| reader.take(16).map(drop))
    })?;
    if kind < kind::STREAM_4 {
        return Some(());
    }
    // The producer state: two limits, and each producer's idempotency IDs with their entry IDs.
    numbers(reader, 2)?;
    skip_items(reader, |reader| {
        string(reader)?;
        skip_items(reader, |reader| string(reader).and_then(|()| numbers(reader, 2)))
    })?;
    numbers(reader, 2)
}

/// The length of an empty collection; `None` for any other value. Redis has written some, and skips
/// them when it loads.
pub(super) fn empty_len(bytes: &[u8], kind: u8) -> Option<usize> {
    let mut reader = RdbReader(bytes);
    // Matches a string that is exactly as long as an empty container.
    let skip_empty = |reader: &mut RdbReader<'_>, len: u64| match reader.read_length()? {
        RdbLength::Plain(found) if found == len => reader.take(len as usize).map(drop),
        _ => None,
    };
    match kind {
        kind::LIST | kind::SET | kind::HASH | kind::SORTED_SET | kind::SORTED_SET_TEXT_SCORES => {
            reader.number().filter(|count| *count == 0)?;
        }
        kind::HASH_ZIPMAP => skip_empty(&mut reader, 2)?,
        kind::SET_INTSET => skip_empty(&mut reader, 8)?,
        kind::LIST_ZIPLIST | kind::SORTED_SET_ZIPLIST | kind::HASH_ZIPLIST => {
            skip_empty(&mut reader, EMPTY_ZIPLIST_BYTES)?;
        }
        kind::HASH_LISTPACK | kind::SORTED_SET_LISTPACK | kind::SET_LISTPACK => {
            skip_empty(&mut reader, EMPTY_LISTPACK_BYTES)?;
        }
        kind::LIST_QUICKLIST => {
            skip_items(&mut reader, |reader| skip_empty(reader, EMPTY_ZIPLIST_BYTES))?;
        }
        kind::LIST_QUICKLIST_2 => skip_items(&mut reader, |reader| {
            reader.number().filter(|container| *container == PACKED)?;
            skip_empty(reader, EMPTY_LISTPACK_BYTES)
        })?,
        _ => drop(native::data_type(kind).and(reader.number()).filter(|count| *count == 0)?),
    }
    Some(bytes.len() - reader.0.len())
}

fn skip_items(
    reader: &mut RdbReader<'_>,
    mut skip: impl FnMut(&mut RdbReader<'_>) -> Option<()>,
) -> Option<()> {
    (0..reader.count()?).try_for_each(|_| skip(reader))
}

fn skip_nonempty(
    reader: &mut RdbReader<'_>,
    mut skip: impl FnMut(&mut RdbReader<'_>) -> Option<()>,
) -> Option<()> {
    let count = reader.count().filter(|count| *count > 0)?;
    (0..count).try_for_each(|_| skip(reader))
}

fn string(reader: &mut RdbReader<'_>) -> Option<()> {
    let len = match reader.read_length()? {
        RdbLength::Plain(len) => usize::try_from(len).ok()?,
        RdbLength::Special(bits @ 0..=2) => 1 << bits,
        RdbLength::Special(3) => {
            let packed = reader.count()?;
            reader.number()?;
            packed
        }
        RdbLength::Special(_) => return None,
    };
    reader.take(len).map(drop)
}

/// Skips the module metadata of a key: each module's name and data.
pub(in crate::rdb) fn metadata(reader: &mut RdbReader<'_>) -> Option<()> {
    skip_items(reader, |reader| {
        reader.take(4)?;
        module_data(reader)
    })
}

/// Skips the id and the data of a module value.
pub(super) fn module_value(reader: &mut RdbReader<'_>) -> Option<()> {
    reader.number().and_then(|_| module_data(reader))
}

/// Skips module data: numbers and strings, each after its opcode.
pub(super) fn module_data(reader: &mut RdbReader<'_>) -> Option<()> {
    loop {
        match reader.number()? {
            0 => return Some(()),
            1 | 2 => drop(reader.number()?),
            3 => drop(reader.take(4)?),
            4 => drop(reader.take(8)?),
            5 => string(reader)?,
            _ => return None,
        }
    }
}

/// Skips the slots that a Valkey cluster node was importing: the migration's name, then ranges.
pub(super) fn slot_import(reader: &mut RdbReader<'_>) -> Option<()> {
    string(reader)?;
    skip_items(reader, |reader| reader.number().and_then(|_| reader.number()).map(drop))
}

/// Skips module data in a streamed file: numbers and strings, each after its opcode.
pub(super) fn module(source: &mut RdbSource<impl Read>) -> Result<(), RdbError> {
    loop {
        match source.number()? {
            0 => return Ok(()),
            1 | 2 => drop(source.number()?),
            3 => drop(source.take(4)?),
            4 => drop(source.take(8)?),
            5 => drop(source.string()?),
            _ => return Err(source.error(RdbErrorKind::Malformed)),
        }
    }
}
