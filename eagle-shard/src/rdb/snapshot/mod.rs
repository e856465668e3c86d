//! A streaming reader for the RDB files of Redis and Valkey.
//!
//! ```text
//!  REDIS0011 │ auxiliary fields, functions │ database 0: (expiry, LRU/LFU │ type │ key │ value)... │ end │ CRC64
//! ```
//!
//! - [`RdbParser::next`] returns the next item. A key with a small value comes with its `RESTORE`
//!   payload.
//! - A large value is read by [`RdbParser::emit_commands`], as commands that recreate it.
//! - The input is untrusted: corruption is an error with an offset, and memory grows only with the
//!   bytes read.
//! - A file written by EagleDB can be read in parallel, in [`parts`].
//!
//! The byte formats are those of Redis 2.8 to 8.12 and Valkey 9, with the additions of KeyDB and
//! Dragonfly.

mod converted;
mod dragonfly;
mod large;
pub mod parts;
pub(super) mod skip;
mod source;

use eagle_pmem::test_hooks::sizes;
pub(super) use large::CommandSink;

use std::io::Read;

pub use self::large::STRING_PIECE_BYTES;
use self::{large::FileInput, source::RdbSource};
use super::{
    DecodeError, RdbDialect, RdbItems, RefusedKey, SearchDefinitions, VALKEY_VERSION,
    finish_payload,
    format::{AUX_BLOCK, AUX_PRODUCERS, BlockRecord, COMPRESSED_MAGIC, MAGIC_BYTES, opcode},
    kind, module, native,
    newer_types::{HashTemplates, NewerType, is_newer_redis},
    read::RdbReader,
    stream,
};
pub use crate::memory::access_time::AccessInfo;
use crate::{call::UnixMs, user_data::UserData, value::DOCUMENT};

/// Maximum size of a payload, for a type that has no other way. A request has offsets of 32 bits.
const PAYLOAD_BYTES_MAX: usize = 3 << 30;
/// Servers number their types upwards from 0, and their opcodes downwards to here.
const OPCODE_MIN: u8 = 200;
/// A longer name after an unknown type is taken for damage, and not shown.
const SHOWN_KEY_BYTES_MAX: u64 = 4096;

/// Why a file is rejected.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RdbErrorKind {
    /// It cannot be read.
    #[error("it cannot be read: {0}")]
    Unreadable(String),
    /// It is truncated.
    #[error("it ends too early: the copy is not whole")]
    Truncated,
    /// It is not an RDB file.
    #[error("it is no snapshot of Redis or Valkey")]
    NotRdb,
    /// It is compressed as a whole.
    #[error(
        "Valkey has compressed it with LZ4 or Zstandard. Set 'rdbcompression yes' there, and write \
         it again with SAVE or BGREWRITEAOF"
    )]
    Compressed,
    /// Its version is 0, or one of the other server family.
    #[error("its version {0} is none of those that are known")]
    Version(u32),
    /// Its contents are malformed.
    #[error("it is damaged")]
    Malformed,
    /// It has a value of this unknown type under this key, which cannot be skipped.
    #[error("key '{}' has a value of the unknown type {}", UserData(.1.escape_ascii()), .0)]
    UnknownType(u8, Vec<u8>),
    /// It has this refused value, whose end is unknown.
    #[error("cannot load or skip {0}")]
    UnskippableValue(Box<RefusedKey>),
    /// It has this unknown opcode after this key, which is empty if there is none.
    #[error("it has the unknown opcode {} {}", .0, describe_position(.1))]
    UnknownOpcode(u8, Vec<u8>),
    /// The file's checksum does not match.
    #[error("it was changed: its checksum does not match")]
    Checksum,
    /// The checksum of a block of this many bytes does not match.
    #[error("a block of {0} bytes was changed: its checksum does not match")]
    BlockChecksum(u64),
}

fn describe_position(last_key: &[u8]) -> String {
    match last_key {
        [] => "before its first key".to_owned(),
        key => format!("after key '{}'", UserData(key.escape_ascii())),
    }
}

/// Why a file is rejected, and at which offset.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason} (at byte {offset})")]
pub struct RdbError {
    /// The offset of the error in the file.
    pub offset: u64,
    /// What is wrong there.
    pub reason: RdbErrorKind,
}

/// An item of an RDB file.
#[derive(Debug, PartialEq)]
pub enum RdbItem {
    /// An auxiliary field, such as the version of the server that wrote the file.
    Aux {
        /// Its name.
        name: Vec<u8>,
        /// Its value.
        text: Vec<u8>,
    },
    /// The following keys belong to this database.
    Database(u64),
    /// The source of a function library.
    Library(Vec<u8>),
    /// The indexes or dictionaries of Redis Search.
    Search(SearchDefinitions),
    /// Auxiliary data of the module with this type name, which EagleDB cannot read.
    Module(String),
    /// A key.
    Key(RdbKey),
    /// The end of an intact file.
    End {
        /// Whether there was a checksum.
        has_checksum: bool,
    },
}

/// A key in a snapshot.
#[derive(Debug, PartialEq)]
pub struct RdbKey {
    /// Its name.
    pub name: Vec<u8>,
    /// When it expires.
    pub expiry: Option<UnixMs>,
    /// Its type, as `TYPE` prints it.
    pub kind: &'static str,
    /// Its value.
    pub value: KeyContent,
    /// Its idle time or LFU count, if the file has one.
    pub access: Option<AccessInfo>,
    /// Whether its value is beyond the limits of EagleDB 0.1.0.
    pub is_oversized: bool,
    /// Whether `BLESS` has protected it from eviction, which EagleDB cannot do.
    pub is_blessed: bool,
}

impl RdbKey {
    /// Its refusal for this reason.
    #[must_use]
    pub fn refusal(&self, reason: DecodeError) -> RefusedKey {
        RefusedKey { key: self.name.clone(), type_name: self.kind.to_owned(), reason }
    }
}

/// How a key's value is delivered.
#[derive(Debug, PartialEq)]
pub enum KeyContent {
    /// The payload for `RESTORE`.
    Payload(Vec<u8>),
    /// By [`RdbParser::emit_commands`], which must be called before [`RdbParser::next`].
    Large,
    /// Skipped, because EagleDB cannot load this value.
    Unsupported(RefusedKey),
    /// An empty collection. Redis has written some, and skips them when it loads.
    Empty,
}

/// A streaming reader for an RDB file.
pub struct RdbParser<R> {
    source: RdbSource<R>,
    version: u32,
    dialect: RdbDialect,
    /// The large value that is read next: its key and type.
    pending_large_value: Option<(Vec<u8>, u8)>,
    /// Its elements, if they were read already.
    converted_items: Option<RdbItems>,
    /// The hashes that refer to these are never part of a [`parts::KeyBatch`].
    templates: HashTemplates,
    /// The name of the last key that was read.
    last_key: Vec<u8>,
    /// The values of modules come as payloads, however large they are.
    pub keeps_modules_whole: bool,
    /// The state of the next stream's idempotent producers.
    producers: Vec<u8>,
    /// The number of streams whose declared length was wrong.
    miscounted_streams: u64,
    /// Whether checksum mismatches are ignored.
    ignores_checksums: bool,
}

impl<R: Read> RdbParser<R> {
    /// Reads the file's header.
    ///
    /// # Errors
    /// It is not an RDB file.
    pub fn new(input: R) -> Result<Self, RdbError> {
        let mut source = RdbSource::new(input);
        let head: [u8; MAGIC_BYTES] = source.chunk().map_err(|error| match error.reason {
            RdbErrorKind::Truncated => RdbError { offset: 0, reason: RdbErrorKind::NotRdb },
            _ => error,
        })?;
        let not_rdb = RdbError { offset: 0, reason: RdbErrorKind::NotRdb };
        let (is_valkey, digits) = match (head.strip_prefix(b"REDIS"), head.strip_prefix(b"VALKEY"))
        {
            (Some(digits), _) => (false, digits),
            (_, Some(digits)) => (true, digits),
            _ if head.starts_with(COMPRESSED_MAGIC) => {
                return Err(RdbError { offset: 0, reason: RdbErrorKind::Compressed });
            }
            _ => return Err(not_rdb),
        };
        let version = std::str::from_utf8(digits)
            .ok()
            .and_then(|digits| digits.parse().ok())
            .ok_or(not_rdb)?;
        let expected = if is_valkey { RdbDialect::Valkey } else { RdbDialect::Redis };
        let dialect = RdbDialect::from_version(version).filter(|dialect| *dialect == expected);
        let dialect =
            dialect.ok_or(RdbError { offset: 0, reason: RdbErrorKind::Version(version) })?;
        Ok(Self {
            source,
            version,
            dialect,
            pending_large_value: None,
            converted_items: None,
            templates: HashTemplates::default(),
            last_key: Vec::new(),
            keeps_modules_whole: false,
            producers: Vec::new(),
            miscounted_streams: 0,
            ignores_checksums: false,
        })
    }

    /// Sets whether checksum mismatches are ignored (`rdbchecksum no`).
    #[must_use]
    pub fn with_ignored_checksums(self, ignores_checksums: bool) -> Self {
        Self { ignores_checksums, ..self }
    }

    /// The version of its format.
    #[must_use]
    pub fn version(&self) -> u32 {
        self.version
    }

    /// Whether its version is later than those whose types are all known.
    #[must_use]
    pub fn has_later_version(&self) -> bool {
        self.version > self.dialect.known_version_max()
    }

    /// Bytes that were read.
    #[must_use]
    pub fn offset(&self) -> u64 {
        self.source.offset()
    }

    /// The number of streams with a wrong declared length since the last call. They are loaded with
    /// the correct one.
    pub fn take_miscounted_streams(&mut self) -> u64 {
        std::mem::take(&mut self.miscounted_streams)
    }

    /// Reads the next item. Must not be called after the end.
    ///
    /// # Errors
    /// The file is corrupt.
    ///
    /// # Panics
    /// If a large value was not read.
    #[expect(clippy::should_implement_trait, reason = "the end is an item, and errors are final")]
    pub fn next(&mut self) -> Result<RdbItem, RdbError> {
        assert!(self.pending_large_value.is_none(), "a large value is read first");
        self.producers.clear();
        let (may_be_dragonfly, source) = (self.may_be_dragonfly(), &mut self.source);
        let (mut expiry, mut access, mut is_blessed) = (None, None, false);
        loop {
            let at = source.offset();
            // EagleDB's files have blocks, each followed by an auxiliary field with its checksum
            // (its *record*). `block` is the offset and checksum of the bytes since the last one.
            let is_field = source.peek(1)?.first() == Some(&opcode::AUX);
            let block = if is_field { source.block() } else { (0, 0) };
            match source.byte()? {
                opcode::AUX => {
                    let (name, text) = (source.string()?, source.string()?);
                    if name == AUX_PRODUCERS {
                        self.producers = text;
                        continue;
                    }
                    if name == AUX_BLOCK {
                        check_block(&text, block).or_else(|error| {
                            ignore_checksum_error(error, self.ignores_checksums)
                        })?;
                        source.begin_block();
                    }
                    // KeyDB writes a field between a key's expiry and its type.
                    if expiry.is_none() && access.is_none() && !is_blessed {
                        return Ok(RdbItem::Aux { name, text });
                    }
                }
                opcode::DATABASE => return source.number().map(RdbItem::Database),
                opcode::FUNCTION => return source.string().map(RdbItem::Library),
                opcode::MODULE_AUX => {
                    if let Some(item) = module_aux(source)? {
                        return Ok(item);
                    }
                }
                opcode::SIZES => (0..2).try_for_each(|_| source.number().map(drop))?,
                opcode::SLOT => (0..3).try_for_each(|_| source.number().map(drop))?,
                opcode::KEY_META if self.dialect == RdbDialect::Redis => {
                    source.take_skipped(skip::metadata)?;
                }
                opcode::KEY_META => drop(source.take_skipped(skip::slot_import)?),
                dragonfly::KEY_FLAGS if may_be_dragonfly => {
                    source.take_skipped(dragonfly::skip_key_flags)?;
                }
                opcode::BLESSED if is_newer_redis(self.version) => is_blessed = true,
                opcode::HASH_TEMPLATE if is_newer_redis(self.version) => {
                    read_template(source, &mut self.templates)?;
                }
                opcode::IDLE => access = Some(AccessInfo::IdleSeconds(source.number()?)),
                opcode::FREQUENCY => access = Some(AccessInfo::LfuCount(source.byte()?)),
                // -1 means that the key never expires.
                opcode::EXPIRY_MS => {
                    expiry = Some(i64::from_le_bytes(source.chunk()?)).filter(|ms| *ms != -1);
                }
                opcode::EXPIRY_SECONDS => {
                    expiry = Some(1000 * i64::from(i32::from_le_bytes(source.chunk()?)));
                }
                opcode::END => return self.end(),
                kind => {
                    let expiry = expiry.map(|ms| UnixMs(u64::try_from(ms).unwrap_or(0)));
                    return self.key(kind, at, (expiry, access, is_blessed)).map(RdbItem::Key);
                }
            }
        }
    }

    fn end(&mut self) -> Result<RdbItem, RdbError> {
        let sum = self.source.checksum();
        let written = if self.version < 5 { 0 } else { u64::from_le_bytes(self.source.chunk()?) };
        if written != 0 && written != sum {
            ignore_checksum_error(
                self.source.error(RdbErrorKind::Checksum),
                self.ignores_checksums,
            )?;
        }
        Ok(RdbItem::End { has_checksum: written != 0 })
    }

    fn key(
        &mut self,
        kind: u8,
        at: u64,
        (expiry, access, is_blessed): (Option<UnixMs>, Option<AccessInfo>, bool),
    ) -> Result<RdbKey, RdbError> {
        let Some(type_label) = self.type_name(kind) else {
            return Err(RdbError { offset: at, reason: self.unknown_item(kind) });
        };
        let name = self.source.string()?;
        self.last_key.clone_from(&name);
        let type_label = match kind {
            kind::MODULE => RdbReader(self.source.peek(9)?).number().and_then(module::type_name),
            _ => None,
        }
        .unwrap_or(type_label);
        let (value, is_oversized) = if kind == kind::MODULE
            && (self.keeps_modules_whole
                || !large::is_chunked(self.source.peek(sizes::RDB_SMALL_VALUE_BYTES.get())?))
        {
            self.module_value(&name)?
        } else {
            (self.value(kind, &name)?, false)
        };
        Ok(RdbKey { name, expiry, kind: type_label, value, access, is_oversized, is_blessed })
    }

    /// The error for an unknown type or opcode that has just been read.
    fn unknown_item(&mut self, kind: u8) -> RdbErrorKind {
        if kind >= OPCODE_MIN {
            return RdbErrorKind::UnknownOpcode(kind, self.last_key.clone());
        }
        let len = self.source.declared_len().ok().filter(|len| *len <= SHOWN_KEY_BYTES_MAX);
        let key = len.and_then(|_| self.source.string().ok());
        key.map_or(RdbErrorKind::Malformed, |key| RdbErrorKind::UnknownType(kind, key))
    }

    /// Decodes a module value, to refuse it before a part is loaded. Also returns whether it is
    /// oversized.
    fn module_value(&mut self, name: &[u8]) -> Result<(KeyContent, bool), RdbError> {
        let id = RdbReader(self.source.peek(9)?).number().unwrap_or_default();
        let refused = |reason| KeyContent::Unsupported(module::refusal(name, id, reason));
        if let Err(reason) = module::find_type(id) {
            self.source.number()?;
            skip::module(&mut self.source)?;
            return Ok((refused(reason), false));
        }
        let value = RdbReader(self.source.peek_skipped(skip::module_value)?);
        let (len, is_oversized) = (value.0.len(), module::is_oversized(value));
        let as_chunks = || module::read_as_chunks(value, name, &mut |_| Some(()));
        let content = match (len > sizes::RDB_SMALL_VALUE_BYTES.get() && !self.keeps_modules_whole)
            .then(as_chunks)
            .flatten()
        {
            Some(Ok(())) => {
                self.pending_large_value = Some((name.to_vec(), kind::MODULE));
                return Ok((KeyContent::Large, is_oversized));
            }
            Some(Err(reason)) => refused(reason),
            None if len > PAYLOAD_BYTES_MAX => refused(DecodeError::Invalid("sizes")),
            None => module::read(&mut { value }).map(drop).map_or_else(refused, |()| {
                KeyContent::Payload(finish_payload([&[kind::MODULE], value.0].concat()))
            }),
        };
        self.source.skip(len);
        Ok((content, is_oversized))
    }

    fn value(&mut self, kind: u8, name: &[u8]) -> Result<KeyContent, RdbError> {
        if let Some(newer) = NewerType::find(kind, self.version) {
            return self.converted_value(newer, name);
        }
        match kind {
            dragonfly::JSON => return self.dragonfly_document(name),
            dragonfly::SET => return self.dragonfly_set(name),
            _ => {}
        }
        let ahead = self.source.peek(sizes::RDB_SMALL_VALUE_BYTES.get())?;
        let ahead = &ahead[..ahead.len().min(sizes::RDB_SMALL_VALUE_BYTES.get())];
        if let Some(len) = skip::empty_len(ahead, kind) {
            self.source.skip(len);
            return Ok(KeyContent::Empty);
        }
        Ok(match skip::value_len(ahead, kind) {
            Some(len) => {
                if kind::is_stream(kind) {
                    let is_miscounted = stream::is_miscounted(&ahead[..len]).unwrap_or(false);
                    self.miscounted_streams += u64::from(is_miscounted);
                }
                let mut payload = Vec::with_capacity(len + 11);
                payload.push(kind);
                payload.extend_from_slice(&ahead[..len]);
                payload.append(&mut self.producers);
                self.source.skip(len);
                KeyContent::Payload(finish_payload(payload))
            }
            None => {
                self.pending_large_value = Some((name.to_vec(), kind));
                KeyContent::Large
            }
        })
    }

    /// The `TYPE` name for an RDB value type.
    fn type_name(&self, kind: u8) -> Option<&'static str> {
        if let Some(newer) = NewerType::find(kind, self.version) {
            return Some(newer.name());
        }
        // EagleDB nodes send each other native types in Valkey's format too.
        if let Some(data_type) = native::data_type(kind)
            && self.version <= u32::from(VALKEY_VERSION)
        {
            return Some(data_type.name());
        }
        Some(match kind {
            kind::STRING => "string",
            kind::LIST | kind::LIST_ZIPLIST | kind::LIST_QUICKLIST | kind::LIST_QUICKLIST_2 => {
                "list"
            }
            kind::SET | kind::SET_INTSET | kind::SET_LISTPACK => "set",
            kind::SORTED_SET_TEXT_SCORES
            | kind::SORTED_SET
            | kind::SORTED_SET_ZIPLIST
            | kind::SORTED_SET_LISTPACK => "zset",
            kind::HASH | kind::HASH_ZIPMAP | kind::HASH_ZIPLIST | kind::HASH_LISTPACK => "hash",
            kind::MODULE => "module",
            kind::HASH_EXPIRING_VALKEY if self.dialect == RdbDialect::Valkey => "hash",
            // Valkey has no other types above this.
            kind if kind > kind::STREAM_3 && self.dialect == RdbDialect::Valkey => return None,
            kind::HASH_METADATA_PRE_GA..=kind::HASH_LISTPACK_EX => "hash",
            kind if kind::is_stream(kind) => "stream",
            dragonfly::JSON if self.may_be_dragonfly() => DOCUMENT.name,
            dragonfly::HASH if self.may_be_dragonfly() => "hash",
            dragonfly::SET if self.may_be_dragonfly() => "set",
            _ => return None,
        })
    }
}

fn read_template(
    source: &mut RdbSource<impl Read>,
    templates: &mut HashTemplates,
) -> Result<(), RdbError> {
    let mut input = FileInput::new(source);
    templates.read_definition(&mut input).ok_or_else(|| input.into_error(RdbErrorKind::Malformed))
}

/// Reads the auxiliary data of a module. `None` if it is empty.
fn module_aux(source: &mut RdbSource<impl Read>) -> Result<Option<RdbItem>, RdbError> {
    let id = source.number()?;
    let (name, version) = (module::name(id), module::version(id));
    // Skip the `when` opcode and its value.
    source.number()?;
    source.number()?;
    let data = source.take_skipped(skip::module_data)?;
    if module::is_empty_aux(data) {
        return Ok(None);
    }
    let definitions = SearchDefinitions::read(&name, version, data);
    Ok(Some(definitions.map_or(RdbItem::Module(name), RdbItem::Search)))
}

/// Checks a block's record against its actual offset and checksum.
fn check_block(record: &[u8], (offset, sum): (u64, u64)) -> Result<(), RdbError> {
    let wrong = |reason| Err(RdbError { offset, reason });
    match record.try_into().map(BlockRecord::from_bytes) {
        Ok(block) if (block.offset, block.checksum) == (offset, sum) => Ok(()),
        Ok(block) => wrong(RdbErrorKind::BlockChecksum(block.bytes)),
        Err(_) => wrong(RdbErrorKind::Malformed),
    }
}

/// Drops a checksum error if checksums are ignored.
fn ignore_checksum_error(error: RdbError, ignores_checksums: bool) -> Result<(), RdbError> {
    let is_checksum_error =
        matches!(error.reason, RdbErrorKind::Checksum | RdbErrorKind::BlockChecksum(_));
    if is_checksum_error && ignores_checksums { Ok(()) } else { Err(error) }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// An RDB file with each kind of key prefix, a large list, and module data.
    fn sample() -> Vec<u8> {
        let mut bytes =
            b"REDIS0011\xfa\x09redis-ver\x057.2.4\xf5\x04code\xfe\x00\xfb\x02\x01".to_vec();
        bytes.extend_from_slice(b"\xfc\x10\x27\0\0\0\0\0\0\x00\x01s\xc0\x07");
        bytes.extend_from_slice(b"\xfd\x0a\0\0\0\xf8\x05\x04\x01h\x01\x01f\x01v");
        // "SeJSON-RL" with version 3: a number and a string. "ReJSON-RL": a string.
        bytes.extend_from_slice(
            b"\x07\x01m\x81\x49\xe2\x52\x38\xdf\x91\x2c\x03\x02\x05\x05\x02ab\x00",
        );
        bytes.extend_from_slice(b"\x07\x01j\x81\x45\xe2\x52\x38\xdf\x91\x2c\x03\x05\x02[]\x00");
        // The same with a newer version.
        bytes.extend_from_slice(b"\x07\x01k\x81\x45\xe2\x52\x38\xdf\x91\x2c\x06\x05\x02[]\x00");
        bytes.extend_from_slice(b"\xfe\x05\x01\x05large\x80\x00\x00\x4e\x20");
        (0..20_000).for_each(|number| {
            bytes.extend_from_slice(format!("\x10item number {number:04x}").as_bytes());
        });
        bytes.push(255);
        let sum = crate::rdb::payload_checksum(&bytes);
        bytes.extend_from_slice(&sum.to_le_bytes());
        bytes
    }

    /// Reads to the end. Returns a description of each item, and the number of elements in the
    /// commands.
    fn read(bytes: &[u8]) -> Result<(Vec<String>, usize), RdbError> {
        let (mut snapshot, mut seen, mut items) = (RdbParser::new(bytes)?, Vec::new(), 0);
        loop {
            match snapshot.next()? {
                RdbItem::End { .. } => return Ok((seen, items)),
                RdbItem::Key(RdbKey { name, expiry, kind, value, .. }) => {
                    let name = String::from_utf8_lossy(&name).into_owned();
                    let description = match value {
                        KeyContent::Payload(payload) => match super::super::load(&payload) {
                            Ok(super::super::RdbValue::Document(_)) => "document".to_owned(),
                            value => format!("{value:?}"),
                        },
                        KeyContent::Unsupported(refused) => refused.to_string(),
                        KeyContent::Empty => "empty".to_owned(),
                        KeyContent::Large => {
                            snapshot.emit_commands(&mut |args| {
                                items += args.len() - 2;
                                Ok::<_, RdbError>(())
                            })?;
                            "large".to_owned()
                        }
                    };
                    seen.push(format!("{kind} {name} {:?} {description}", expiry.map(|at| at.0)));
                }
                item => seen.push(format!("{item:?}")),
            }
        }
    }

    #[test]
    fn a_snapshot_is_read_piece_by_piece() {
        // Small values come as payloads, with expiries in both units; a large one as commands; a
        // module value by its name.
        let (seen, items) = read(&sample()).expect("it is whole");
        assert_eq!(
            seen[2..],
            [
                "Database(0)",
                "string s Some(10000) Ok(String([55]))",
                "hash h Some(10000) Ok(Hash(RdbItems { bytes: [102, 118], bounds: [0, 1, 2] }))",
                "module m None key 'm' (SeJSON-RL): EagleDB has no type for it",
                "ReJSON-RL j None document",
                "module k None key 'k' (ReJSON-RL): its encoding version 6 is not supported",
                "Database(5)",
                "list large None large",
            ]
        );
        assert_eq!(items, 20_000);
    }

    #[test]
    fn loads_everything_that_redis_loads() {
        // Empty collections, which Redis skips; module metadata of keys; an expiry of -1; idle
        // times and LFU counts; and an array.
        let mut bytes = b"REDIS0014\xfe\x00".to_vec();
        bytes.extend_from_slice(b"\x10\x01a\x07\x07\0\0\0\0\0\xff\x01\x01b\x00");
        bytes.extend_from_slice(b"\x0e\x01c\x01\x0b\x0b\0\0\0\x0a\0\0\0\0\0\xff");
        bytes.extend_from_slice(b"\xfc\xff\xff\xff\xff\xff\xff\xff\xff\xf8\x41\x00");
        bytes.extend_from_slice(b"\xf3\x01name\x02\x05\x05\x01x\x00\x00\x01d\x01v");
        bytes.extend_from_slice(b"\xf9\x07\x00\x01e\x01v");
        bytes
            .extend_from_slice(b"\x1c\x01f\x02\x01\x05\x00\x00\x01v\x04\x01\x01\0\0\0\0\0\0\0\xff");
        bytes.extend_from_slice(&[0; 8]);
        let mut snapshot = RdbParser::new(&bytes[..]).expect("a snapshot");
        let mut keys = Vec::new();
        loop {
            match snapshot.next().expect("it is whole") {
                RdbItem::Key(key) => keys.push((key.expiry, key.access, key.value)),
                RdbItem::End { .. } => break,
                _ => {}
            }
        }
        assert_eq!(
            keys[..3],
            [
                (None, None, KeyContent::Empty),
                (None, None, KeyContent::Empty),
                (None, None, KeyContent::Empty)
            ]
        );
        assert!(matches!(
            keys[3],
            (None, Some(AccessInfo::IdleSeconds(256)), KeyContent::Payload(_))
        ));
        assert!(matches!(keys[4], (None, Some(AccessInfo::LfuCount(7)), KeyContent::Payload(_))));
        assert!(matches!(keys[5..], [(None, None, KeyContent::Payload(_))]));
    }

    #[test]
    fn corruption_is_detected_at_any_offset() {
        // A file that is truncated anywhere, or has a flipped bit, is rejected without a panic.
        let bytes = sample();
        let mut rng = fastrand::Rng::with_seed(7);
        for _ in 0..60 {
            let at = if rng.bool() { rng.usize(9..110) } else { rng.usize(9..bytes.len()) };
            assert!(
                read(&bytes[..at]).is_err_and(|error| error.offset <= at as u64),
                "cut at {at}"
            );
            let mut changed = bytes.clone();
            changed[at] ^= 1 << rng.u8(..8);
            assert!(read(&changed).is_err(), "byte {at} changed");
        }
        for version in ["REDIS0000", "REDIS0080", "VALKEY011", "REDISabcd", "RED"] {
            assert!(read(version.as_bytes()).is_err_and(|error| error.offset == 0), "{version}");
        }
    }
}
