//! Converts large RDB values to sequences of commands, so that no core is blocked by one for long.

use std::io::Read;

use eagle_pmem::test_hooks::sizes;

use super::{
    super::{
        RdbDialect, kind, module,
        native::{self, ArgvSink, CommandConverter, RdbInput},
        packed,
        read::RdbReader,
        stream::{self, StreamValue},
    },
    RdbError, RdbErrorKind, RdbParser, dragonfly, skip,
    source::RdbSource,
};
use crate::{
    call::UnixMs,
    spec::DataType,
    value::stream::{IdText, StreamId},
};

/// The approximate limit on the arguments of one command.
const COMMAND_ARGS_MAX: usize = 512;
/// Bytes of a string per command, so that a core handles it in under a millisecond.
pub const STRING_PIECE_BYTES: usize = 1 << 20;

/// Receives each command as its arguments, name first. An error aborts the read.
pub(in crate::rdb) type CommandSink<'a, E> = &'a mut dyn FnMut(&[&[u8]]) -> Result<(), E>;

/// Batches elements into commands such as `RPUSH key item...`.
struct ElementBatcher<'a, 'b, E> {
    name: &'static str,
    key: &'a [u8],
    items: Vec<Vec<u8>>,
    bytes: usize,
    emit: CommandSink<'b, E>,
}

impl<E> ElementBatcher<'_, '_, E> {
    /// Adds arguments that must stay in the same command.
    fn push<const N: usize>(&mut self, items: [Vec<u8>; N]) -> Result<(), E> {
        self.bytes += items.iter().map(Vec::len).sum::<usize>();
        self.items.extend(items);
        if self.items.len() >= COMMAND_ARGS_MAX || self.bytes >= sizes::RDB_COMMAND_BYTES_MAX.get()
        {
            self.send()
        } else {
            Ok(())
        }
    }

    /// Adds the elements of a value that is packed into one string.
    fn push_packed(
        &mut self,
        kind: u8,
        packed: &[u8],
        malformed: impl Fn() -> RdbError,
    ) -> Result<(), E>
    where
        E: From<RdbError>,
    {
        let items = match kind {
            kind::HASH_ZIPMAP => packed::zipmap(packed),
            kind::SET_INTSET => packed::intset(packed),
            kind::LIST_ZIPLIST | kind::HASH_ZIPLIST | kind::SORTED_SET_ZIPLIST => {
                packed::ziplist(packed)
            }
            _ => packed::listpack(packed),
        };
        let mut items = items.ok_or_else(&malformed)?.into_iter();
        while let Some(first) = items.next() {
            match self.name {
                "RPUSH" | "SADD" => self.push([first])?,
                "HSET" => self.push([first, items.next().ok_or_else(&malformed)?])?,
                _ => self.push([items.next().ok_or_else(&malformed)?, first])?,
            }
        }
        Ok(())
    }

    fn send(&mut self) -> Result<(), E> {
        self.bytes = 0;
        let items = std::mem::take(&mut self.items);
        if items.is_empty() {
            return Ok(());
        }
        let head = [self.name.as_bytes(), self.key];
        let request: Vec<&[u8]> = head.into_iter().chain(items.iter().map(Vec::as_slice)).collect();
        (self.emit)(&request)
    }
}

impl<R: Read> RdbParser<R> {
    /// Reads the next large value, and emits the commands that recreate it.
    ///
    /// # Errors
    /// The file is corrupt, or `emit` failed.
    ///
    /// # Panics
    /// If the last item was not a key with a large value.
    pub fn emit_commands<E: From<RdbError>>(&mut self, emit: CommandSink<'_, E>) -> Result<(), E> {
        let (key, kind) = self.pending_large_value.take().expect("a large value comes next");
        let source = &mut self.source;
        match native::converter(kind) {
            Some(convert) => emit_converted(source, &key, convert, emit),
            None if kind != kind::MODULE => self.emit_classic(&key, kind, emit),
            None if is_chunked(source.peek(sizes::RDB_SMALL_VALUE_BYTES.get())?) => {
                emit_converted(source, &key, convert_module, emit)
            }
            None => emit_buffered(source, &key, emit),
        }
    }

    /// The same for a type that is not in the registry.
    fn emit_classic<E: From<RdbError>>(
        &mut self,
        key: &[u8],
        kind: u8,
        emit: CommandSink<'_, E>,
    ) -> Result<(), E> {
        let source = &mut self.source;
        let name = match kind {
            kind::STRING => return emit_string(source, key, emit),
            kind if kind::is_stream(kind) => {
                let producers = std::mem::take(&mut self.producers);
                self.miscounted_streams +=
                    u64::from(emit_stream(source, (key, kind), &producers, emit)?);
                return Ok(());
            }
            kind::HASH_METADATA_PRE_GA..=kind::HASH_LISTPACK_EX | dragonfly::HASH => {
                let is_valkey = self.dialect == RdbDialect::Valkey;
                return emit_expiring_hash(source, key, kind, is_valkey, emit);
            }
            kind::LIST | kind::LIST_ZIPLIST | kind::LIST_QUICKLIST | kind::LIST_QUICKLIST_2 => {
                "RPUSH"
            }
            kind::SET | kind::SET_INTSET | kind::SET_LISTPACK | dragonfly::SET => "SADD",
            kind::HASH | kind::HASH_ZIPMAP | kind::HASH_ZIPLIST | kind::HASH_LISTPACK => "HSET",
            _ => "ZADD",
        };
        let mut batcher = ElementBatcher { name, key, items: Vec::new(), bytes: 0, emit };
        match self.converted_items.take() {
            Some(fields) if kind == kind::HASH => {
                for (field, value) in fields.pairs() {
                    batcher.push([field.to_vec(), value.to_vec()])?;
                }
            }
            Some(members) => members.iter().try_for_each(|it| batcher.push([it.to_vec()]))?,
            None => return self.emit_elements(kind, batcher),
        }
        batcher.send()
    }

    /// Emits a list, set, hash or sorted set.
    fn emit_elements<E: From<RdbError>>(
        &mut self,
        kind: u8,
        mut batcher: ElementBatcher<'_, '_, E>,
    ) -> Result<(), E> {
        let source = &mut self.source;
        let begin = source.offset();
        let malformed = || RdbError { offset: begin, reason: RdbErrorKind::Malformed };
        match kind {
            kind::LIST | kind::SET => {
                for _ in 0..source.number()? {
                    batcher.push([source.string()?])?;
                }
            }
            dragonfly::SET => {
                for _ in 0..source.number()? {
                    batcher.push([source.string()?])?;
                    dragonfly::read_expiry(source)?;
                }
            }
            kind::HASH => {
                for _ in 0..source.number()? {
                    batcher.push([source.string()?, source.string()?])?;
                }
            }
            kind::SORTED_SET | kind::SORTED_SET_TEXT_SCORES => {
                for _ in 0..source.number()? {
                    let member = source.string()?;
                    let score = match kind {
                        kind::SORTED_SET => f64::from_le_bytes(source.chunk()?).to_string().into(),
                        _ => text_score(source)?.ok_or_else(malformed)?,
                    };
                    batcher.push([score, member])?;
                }
            }
            kind::LIST_QUICKLIST | kind::LIST_QUICKLIST_2 => {
                for _ in 0..source.number()? {
                    let is_plain =
                        kind == kind::LIST_QUICKLIST_2 && source.number()? == kind::PLAIN_NODE;
                    let node = source.string()?;
                    let items = match kind {
                        _ if is_plain => Some(vec![node]),
                        kind::LIST_QUICKLIST => packed::ziplist(&node),
                        _ => packed::listpack(&node),
                    };
                    for item in items.ok_or_else(malformed)? {
                        batcher.push([item])?;
                    }
                }
            }
            _ => batcher.push_packed(kind, &source.string()?, malformed)?,
        }
        batcher.send()
    }
}

/// A file as the input of a decoder, with the error that has ended it.
pub(super) struct FileInput<'s, R> {
    source: &'s mut RdbSource<R>,
    error: Option<RdbError>,
}

impl<'s, R: Read> FileInput<'s, R> {
    pub(super) fn new(source: &'s mut RdbSource<R>) -> Self {
        Self { source, error: None }
    }

    /// The error of the file if it has had one, and otherwise this one.
    pub(super) fn into_error(self, reason: RdbErrorKind) -> RdbError {
        self.error.unwrap_or_else(|| self.source.error(reason))
    }
}

impl<R: Read> RdbInput for FileInput<'_, R> {
    fn read_number(&mut self) -> Option<u64> {
        self.source.number().map_err(|error| self.error = Some(error)).ok()
    }

    fn read_string(&mut self) -> Option<Vec<u8>> {
        self.source.string().map_err(|error| self.error = Some(error)).ok()
    }

    fn peek_string_len(&mut self) -> Option<u64> {
        self.source.declared_len().map_err(|error| self.error = Some(error)).ok()
    }

    fn read_word(&mut self) -> Option<u64> {
        self.source.chunk().map(u64::from_le_bytes).map_err(|error| self.error = Some(error)).ok()
    }
}

/// Whether these bytes begin a large module value that its type loads in chunks.
pub(super) fn is_chunked(ahead: &[u8]) -> bool {
    let ahead = &ahead[..ahead.len().min(sizes::RDB_SMALL_VALUE_BYTES.get())];
    let mut reader = RdbReader(ahead);
    let Some(id) = reader.number() else { return false };
    module::data_type(id).and_then(DataType::own_format).is_some_and(|format| {
        (format.is_supported)(&mut reader, module::version(id))
            && skip::value_len(ahead, kind::MODULE).is_none()
    })
}

/// Converts a value for which [`is_chunked`] holds.
fn convert_module(input: &mut dyn RdbInput, key: &[u8], emit: ArgvSink<'_>) -> Option<()> {
    let format = module::data_type(input.read_number()?)?.own_format()?;
    (format.to_commands)(input, key, emit)?;
    input.read_number().filter(|kind| *kind == module::END).map(drop)
}

fn emit_converted<E: From<RdbError>>(
    source: &mut RdbSource<impl Read>,
    key: &[u8],
    convert: CommandConverter,
    emit: CommandSink<'_, E>,
) -> Result<(), E> {
    let (mut input, mut emitted) = (FileInput::new(source), Ok(()));
    let converted =
        convert(&mut input, key, &mut |argv| emit(argv).map_err(|error| emitted = Err(error)).ok());
    emitted?;
    converted.ok_or_else(|| input.into_error(RdbErrorKind::Malformed).into())
}

/// Emits a module value that the parser has buffered and validated.
fn emit_buffered<E: From<RdbError>>(
    source: &mut RdbSource<impl Read>,
    key: &[u8],
    emit: CommandSink<'_, E>,
) -> Result<(), E> {
    let (value, mut emitted) = (RdbReader(source.take_skipped(skip::module_value)?), Ok(()));
    module::read_as_chunks(value, key, &mut |argv| {
        emit(argv).map_err(|error| emitted = Err(error)).ok()
    });
    emitted
}

/// Emits a string as `SET`, followed by `APPEND` commands.
fn emit_string<E: From<RdbError>>(
    source: &mut RdbSource<impl Read>,
    key: &[u8],
    emit: CommandSink<'_, E>,
) -> Result<(), E> {
    let mut name = &b"SET"[..];
    source.pieces(STRING_PIECE_BYTES, |piece| {
        emit(&[std::mem::replace(&mut name, b"APPEND"), key, piece])
    })
}

/// Reads a score in the old encoding: a text, or one byte for infinity or NaN. `None` for NaN.
fn text_score<R: Read>(source: &mut RdbSource<R>) -> Result<Option<Vec<u8>>, RdbError> {
    Ok(match source.byte()? {
        255 => Some(b"-inf".to_vec()),
        254 => Some(b"inf".to_vec()),
        253 => None,
        len => Some(source.take(usize::from(len))?.to_vec()),
    })
}

/// Emits a hash with expiring fields.
fn emit_expiring_hash<E: From<RdbError>>(
    source: &mut RdbSource<impl Read>,
    key: &[u8],
    kind: u8,
    is_valkey: bool,
    emit: CommandSink<'_, E>,
) -> Result<(), E> {
    let begin = source.offset();
    let malformed = || RdbError { offset: begin, reason: RdbErrorKind::Malformed };
    let mut put = |field: &[u8], value: &[u8], expiry: Option<u64>| {
        emit(&[b"HSET", key, field, value])?;
        match expiry.map(|ms| ms.min(UnixMs::FIELD_EXPIRY_MAX.0)) {
            None => Ok(()),
            Some(ms) => {
                emit(&[b"HPEXPIREAT", key, ms.to_string().as_bytes(), b"FIELDS", b"1", field])
            }
        }
    };
    let is_packed =
        !is_valkey && matches!(kind, kind::HASH_LISTPACK_EX_PRE_GA | kind::HASH_LISTPACK_EX);
    let has_first = matches!(kind, kind::HASH_METADATA | kind::HASH_LISTPACK_EX);
    // The earliest expiry, which the others are relative to.
    let first = if has_first { u64::from_le_bytes(source.chunk()?) } else { 1 };
    if is_packed {
        let mut items = packed::listpack(&source.string()?).ok_or_else(malformed)?.into_iter();
        while let Some(field) = items.next() {
            let (value, expiry) = items.next().zip(items.next()).ok_or_else(malformed)?;
            let expiry = eagle_resp::number::parse_u64(&expiry).ok_or_else(malformed)?;
            put(&field, &value, (expiry > 0).then_some(expiry))?;
        }
        return Ok(());
    }
    for _ in 0..source.number()? {
        if kind == dragonfly::HASH {
            put(&source.string()?, &source.string()?, dragonfly::read_expiry(source)?)?;
        } else if is_valkey {
            let (field, value) = (source.string()?, source.string()?);
            let expiry = i64::from_le_bytes(source.chunk()?);
            put(&field, &value, u64::try_from(expiry).ok())?;
        } else {
            let expiry = match source.number()? {
                0 => None,
                later => Some(first.checked_add(later - 1).ok_or_else(malformed)?),
            };
            put(&source.string()?, &source.string()?, expiry)?;
        }
    }
    Ok(())
}

/// Emits a stream. `producers` is the encoded state of its idempotent producers, or empty. Returns
/// whether its declared length was wrong.
fn emit_stream<E: From<RdbError>>(
    source: &mut RdbSource<impl Read>,
    (key, kind): (&[u8], u8),
    producers: &[u8],
    emit: CommandSink<'_, E>,
) -> Result<bool, E> {
    let (begin, mut count) = (source.offset(), 0);
    let (mut first_id, mut last) = (None, StreamId::ZERO);
    let malformed = || RdbError { offset: begin, reason: RdbErrorKind::Malformed };
    for _ in 0..source.number()? {
        let (first, node) = (source.string()?, source.string()?);
        let first = if first.len() == 16 {
            StreamId::from_bytes(&first)
        } else {
            return Err(malformed().into());
        };
        let mut entries = Vec::new();
        packed::listpack(&node)
            .and_then(|items| stream::read_node(first, items, &mut entries))
            .ok_or_else(malformed)?;
        for (id, fields) in entries {
            first_id.get_or_insert(id);
            (count, last) = (count + 1, id);
            let mut text = IdText::default();
            let head = [b"XADD", key, id.write(&mut text)];
            let request: Vec<&[u8]> =
                head.into_iter().chain(fields.iter().map(Vec::as_slice)).collect();
            emit(&request)?;
        }
    }
    let mut value = StreamValue::default();
    // The raw bytes after the nodes: metadata and consumer groups.
    let end = source.take_skipped(|reader| skip::stream_end(reader, kind))?;
    let declared_len =
        stream::read_trailer(&mut RdbReader(end), kind, &mut value).ok_or_else(malformed)?;
    value.fix_metadata(kind, (count, first_id.unwrap_or_default(), last));
    value.read_producers(&mut RdbReader(producers));
    value.emit_commands(key, first_id, emit)?;
    Ok(declared_len != count)
}

#[cfg(test)]
mod tests {
    use super::{super::RdbItem, *};

    #[test]
    fn a_long_string_comes_in_pieces() {
        // The pieces are short, and add up to the whole string.
        let value: Vec<u8> = (0..5 * STRING_PIECE_BYTES / 2).map(|at| (at / 1000) as u8).collect();
        let mut bytes = b"REDIS0011\xfe\x00\x00\x01s\x80".to_vec();
        bytes.extend_from_slice(&(value.len() as u32).to_be_bytes());
        bytes.extend_from_slice(&value);
        let mut snapshot = RdbParser::new(&bytes[..]).expect("a snapshot");
        assert_eq!(snapshot.next(), Ok(RdbItem::Database(0)));
        assert!(matches!(snapshot.next(), Ok(RdbItem::Key(_))));
        let (mut names, mut whole) = (Vec::new(), Vec::new());
        let emit: CommandSink<'_, RdbError> = &mut |args| {
            assert!(args[1] == b"s" && args[2].len() <= STRING_PIECE_BYTES);
            names.push(String::from_utf8_lossy(args[0]).into_owned());
            whole.extend_from_slice(args[2]);
            Ok(())
        };
        snapshot.emit_commands(emit).expect("a string");
        assert_eq!(names, ["SET", "APPEND", "APPEND"]);
        assert!(whole == value);
    }
}
