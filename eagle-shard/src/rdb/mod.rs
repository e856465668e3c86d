//! Redis' RDB serialization of values, for RDB files and for `DUMP` and `RESTORE`.
//!
//! ```text
//!  type 1 │ value │ version 2 │ CRC64 8        a payload of DUMP and RESTORE
//! ```
//!
//! - `read` parses all encodings of Redis 2.8 to 8.8 and Valkey 9, including the compact ones
//!   (`packed`), also under any later version number;
//! - `newer_types` converts or refuses what Redis 8.12 and Valkey 9.2 have added;
//! - `write` produces the plain encodings that Redis 7.0 and later read; a hash with expiring
//!   fields depends on the [`RdbFormat`];
//! - `stream` does both for streams, and `module` and `native` for the registered types;
//! - `target` adapts values to the server that is to read them;
//! - `functions` does both for function libraries;
//! - `search` reads the index definitions of Redis Search;
//! - [`format`](mod@format) writes whole RDB files;
//! - [`snapshot`] reads whole files.
//!
//! Invariant: every value that Redis loads is loaded. Redis validates little, so redundant
//! metadata, such as the length of a stream, is not relied on.
//!
//! The byte formats are those of Redis 7.2, of 8.2 for expiring fields, of 8.8 for newer streams,
//! and of Valkey 9.

use newer_types::{HashTemplates, NewerType};
use stream::StreamValue;

use crate::{
    call::{DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::FoundKey,
    shard::Shard,
    spec::DataType,
    value::{self, DOCUMENT, document::JsonDocument, stream::StreamView, string::StringEncoding},
};

mod cbor;
pub(crate) mod document;
pub mod format;
mod functions;
mod items;
pub(crate) mod module;
pub(crate) mod native;
mod newer_types;
mod packed;
pub(crate) mod read;
mod refusal;
mod search;
pub mod snapshot;
mod stream;
mod target;
mod write;

pub use format::AUX_SEARCH;
pub use functions::{dump_functions, load_functions};
pub use items::RdbItems;
pub use packed::ListpackForm;
pub use refusal::{DecodeError, RefusedKey};
pub use search::SearchDefinitions;
pub(crate) use target::strip_unportable_entries;
pub use target::{RdbTarget, convert_listpacks};

/// The RDB version of written payloads: that of Redis 7.0.
const VERSION: u16 = 10;
/// The RDB version for a hash with expiring fields: that of Redis 7.4.
const FIELD_EXPIRY_VERSION: u16 = 12;
/// The same for a stream of Redis 8.8.
const NEWEST_STREAM_VERSION: u16 = 14;
/// The same for Valkey 9.
const VALKEY_VERSION: u16 = 80;
/// Bytes of version and checksum.
const FOOTER_BYTES: usize = 10;

/// The server family. From type 22 on, Redis and Valkey use the same type numbers differently.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RdbDialect {
    Redis,
    Valkey,
}

impl RdbDialect {
    /// The family that writes this version.
    fn from_version(version: u32) -> Option<Self> {
        let is_valkey = version >= VALKEY_VERSION.into();
        (version > 0).then_some(if is_valkey { Self::Valkey } else { Self::Redis })
    }

    /// The last version whose types are all known. Later ones are judged by their contents, since
    /// a new encoding gets a new type number.
    fn known_version_max(self) -> u32 {
        match self {
            Self::Redis => 14,
            Self::Valkey => VALKEY_VERSION.into(),
        }
    }
}

/// How a hash with expiring fields is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RdbFormat {
    /// Without the expiry times, so that all servers can read it.
    Plain,
    /// For Redis 7.4 and later.
    Redis,
    /// For Valkey 9 and later.
    Valkey,
}

/// The checksum of a payload.
fn payload_checksum(bytes: &[u8]) -> u64 {
    crc_fast::checksum(format::CHECKSUM, bytes)
}

/// RDB value types.
mod kind {
    pub(super) const STRING: u8 = 0;
    pub(super) const LIST: u8 = 1;
    pub(super) const SET: u8 = 2;
    /// With scores as text.
    pub(super) const SORTED_SET_TEXT_SCORES: u8 = 3;
    pub(super) const HASH: u8 = 4;
    pub(super) const SORTED_SET: u8 = 5;
    /// A module's value, in parts that can be skipped.
    pub(super) const MODULE: u8 = 7;
    pub(super) const HASH_ZIPMAP: u8 = 9;
    pub(super) const LIST_ZIPLIST: u8 = 10;
    pub(super) const SET_INTSET: u8 = 11;
    pub(super) const SORTED_SET_ZIPLIST: u8 = 12;
    pub(super) const HASH_ZIPLIST: u8 = 13;
    pub(super) const LIST_QUICKLIST: u8 = 14;
    pub(super) const STREAM: u8 = 15;
    pub(super) const HASH_LISTPACK: u8 = 16;
    pub(super) const SORTED_SET_LISTPACK: u8 = 17;
    pub(super) const LIST_QUICKLIST_2: u8 = 18;
    /// Adds the highest deleted ID and each group's count of entries read.
    pub(super) const STREAM_2: u8 = 19;
    pub(super) const SET_LISTPACK: u8 = 20;
    /// Adds the time when a consumer was last active.
    pub(super) const STREAM_3: u8 = 21;
    /// With the earliest expiry, and each field preceded by its expiry.
    pub(super) const HASH_METADATA: u8 = 24;
    /// The same as a listpack, with each expiry after its value.
    pub(super) const HASH_LISTPACK_EX: u8 = 25;
    /// Adds the state of idempotent producers.
    pub(super) const STREAM_4: u8 = 26;
    /// Adds the pending entries without a consumer.
    pub(super) const STREAM_5: u8 = 27;
    /// Expiring fields, as Valkey 9 writes them. Redis uses this number for another encoding.
    pub(super) const HASH_EXPIRING_VALKEY: u8 = 22;
    /// Expiring fields, as the release candidates of Redis 7.4 wrote them.
    pub(super) const HASH_METADATA_PRE_GA: u8 = 22;
    pub(super) const HASH_LISTPACK_EX_PRE_GA: u8 = 23;

    /// The container type of a quicklist node that is a single item.
    pub(super) const PLAIN_NODE: u64 = 1;

    pub(super) const fn is_stream(kind: u8) -> bool {
        matches!(kind, STREAM | STREAM_2 | STREAM_3 | STREAM_4 | STREAM_5)
    }
}

/// A field, its value, and when it expires.
pub type ExpiringField = (Vec<u8>, Vec<u8>, Option<UnixMs>);

/// A parsed RDB value.
#[derive(Debug, PartialEq)]
pub enum RdbValue {
    /// A string.
    String(Vec<u8>),
    /// A list.
    List(RdbItems),
    /// A set.
    Set(RdbItems),
    /// A sorted set: each member, and its score as it is stored.
    SortedSet(RdbItems),
    /// A hash: each field, and its value.
    Hash(RdbItems),
    /// A hash with expiring fields.
    ExpiringHash(Vec<ExpiringField>),
    /// A stream.
    Stream(Box<StreamValue>),
    /// A JSON document.
    Document(Box<JsonDocument>),
    /// A value of another registered type, as the name-value pairs that are stored.
    Module(&'static DataType, Vec<(Vec<u8>, Vec<u8>)>),
}

/// Why a payload is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PayloadError {
    /// The checksum is wrong, or a later version has unknown contents.
    Checksum,
    /// The value is malformed or of an unknown type.
    Malformed,
}

/// Reads the payload of `RESTORE`.
///
/// # Errors
/// The payload is invalid.
pub fn load(payload: &[u8]) -> Result<RdbValue, PayloadError> {
    let (value, dialect, error) = open_payload(payload).ok_or(PayloadError::Checksum)?;
    match newer_value(payload) {
        Some((_, value)) => value.or(Err(PayloadError::Malformed)),
        None => read::value(value, dialect).ok_or(error),
    }
}

/// Reads a payload if it has one of the [`newer_types`], without checking its checksum.
fn newer_value(payload: &[u8]) -> Option<(NewerType, Result<RdbValue, DecodeError>)> {
    let (contents, footer) = payload.split_last_chunk::<FOOTER_BYTES>()?;
    let version = u16::from_le_bytes(*footer.first_chunk()?);
    let (newer, mut reader) = NewerType::of_payload(contents, version.into())?;
    let value = newer.read(&mut reader, &HashTemplates::default());
    let whole = |value| reader.0.is_empty().then_some(value).ok_or(DecodeError::CONTENTS);
    Some((newer, value.and_then(whole)))
}

/// Checks a payload's footer, in which a checksum of 0 means none. Returns its contents, their
/// dialect, and the error if they cannot be parsed.
fn open_payload(payload: &[u8]) -> Option<(&[u8], RdbDialect, PayloadError)> {
    let (body, checksum) = payload.split_last_chunk()?;
    let (contents, version) = body.split_last_chunk()?;
    let (checksum, version) = (u64::from_le_bytes(*checksum), u16::from_le_bytes(*version).into());
    let dialect = RdbDialect::from_version(version)?;
    let is_later = version > dialect.known_version_max();
    let error = if is_later { PayloadError::Checksum } else { PayloadError::Malformed };
    (checksum == 0 || checksum == payload_checksum(body)).then_some((contents, dialect, error))
}

/// Appends the version and checksum to a value.
fn finish_payload(mut out: Vec<u8>) -> Vec<u8> {
    let version = match out[0] {
        kind::HASH_METADATA => FIELD_EXPIRY_VERSION,
        kind::HASH_EXPIRING_VALKEY => VALKEY_VERSION,
        kind::STREAM_5 => NEWEST_STREAM_VERSION,
        kind => native::data_type(kind).and_then(native::version).unwrap_or(VERSION),
    };
    out.extend_from_slice(&version.to_le_bytes());
    let checksum = payload_checksum(&out);
    out.extend_from_slice(&checksum.to_le_bytes());
    out
}

/// Converts the payload of a hash with expiring fields for Valkey 9. `None` for other values, which
/// need no conversion.
#[must_use]
pub fn convert_for_valkey(payload: &[u8]) -> Option<Vec<u8>> {
    let Ok(RdbValue::ExpiringHash(fields)) = load(payload) else { return None };
    let mut out = vec![kind::HASH_EXPIRING_VALKEY];
    format::put_number(&mut out, fields.len() as u64);
    for (field, value, time) in &fields {
        write::write_valkey_field((field, value), *time, &mut out);
    }
    Some(finish_payload(out))
}

/// The registered type of a payload, if it has one. The first ten bytes are enough.
#[must_use]
pub fn registered_type(payload: &[u8]) -> Option<&'static DataType> {
    match payload.split_first()? {
        (&kind::MODULE, rest) => module::data_type(read::RdbReader(rest).number()?),
        (&kind, _) => native::data_type(kind),
    }
}

/// Why the value of a module or of a newer server cannot be loaded under a key. `None` for all
/// other payloads.
#[must_use]
pub fn payload_refusal(key: &[u8], payload: &[u8]) -> Option<RefusedKey> {
    if let Some((newer, value)) = newer_value(payload) {
        return value.err().map(|reason| newer.refusal(key, reason));
    }
    let value = read::RdbReader(payload.strip_prefix(&[kind::MODULE])?);
    let reason = module::read(&mut { value }).err()?;
    Some(module::refusal(key, { value }.number()?, reason))
}

/// Whether a payload holds an *oversized* value: one beyond the limits of EagleDB 0.1.0, which must
/// be able to load all data until an upgrade is finalized.
pub(crate) fn is_oversized(payload: &[u8]) -> bool {
    let mut reader = read::RdbReader(payload);
    if let Some(rest) = payload.strip_prefix(&[format::opcode::KEY_META]) {
        reader.0 = rest;
        snapshot::skip::metadata(&mut reader);
    }
    reader.byte() == Some(kind::MODULE) && module::is_oversized(reader)
}

/// Whether a payload holds a string as it is. The two highest bits of its length tell that.
pub(crate) fn is_plain_string(payload: &[u8]) -> bool {
    matches!(payload, [kind::STRING, ..0xC0, ..])
}

/// Whether a payload holds a JSON document.
pub(crate) fn is_document(payload: &[u8]) -> bool {
    registered_type(payload).is_some_and(|data_type| data_type.name() == DOCUMENT.name)
}

/// Whether every server that may replicate this one, from Redis 7.0 on, can read a payload.
pub(crate) fn is_portable(payload: &[u8]) -> bool {
    let version = payload.last_chunk::<FOOTER_BYTES>().and_then(|footer| footer.first_chunk());
    payload.first().is_some_and(|kind| *kind <= kind::STREAM_2)
        && version.is_some_and(|version| u16::from_le_bytes(*version) <= VERSION)
        && !payload.ends_with(&[0; 8])
        && convert_listpacks(payload, ListpackForm::New).is_none()
}

/// Writes the type, name and value of a key to an RDB file.
pub(crate) fn write_value(
    shard: &Shard,
    found: FoundKey,
    format: RdbFormat,
    file: &mut impl format::RdbSink,
) {
    write::value(shard, found, Some(shard.record(found).key()), format, file);
}

/// Serializes a stream's idempotent producers, the entries that `XNACK` released and the active
/// times of its consumers, for [`format::AUX_PRODUCERS`]. `None` if it has none of these.
pub(crate) fn dump_producers(stream: &StreamView<'_>) -> Option<Vec<u8>> {
    let mut out = Vec::new();
    (stream.has_producers() || stream::has_released(stream) || stream::has_active_times(stream))
        .then(|| stream::write_producers(stream, &mut out))?;
    Some(out)
}

impl Shard {
    /// The payload of `DUMP`.
    #[must_use]
    pub fn dump(&self, found: FoundKey) -> Vec<u8> {
        self.dump_as(found, RdbFormat::Redis)
    }

    /// The payload for a server that reads this format.
    pub(crate) fn dump_as(&self, found: FoundKey, format: RdbFormat) -> Vec<u8> {
        let mut out = Vec::with_capacity(64 + FOOTER_BYTES);
        write::value(self, found, None, format, &mut out);
        if let Ok(stream) = self.stream(Some(found))
            && let Some(producers) = dump_producers(&stream)
        {
            out.extend_from_slice(&producers);
        }
        finish_payload(out)
    }

    /// Stores a value under a key, replacing `old` of any type.
    ///
    /// # Errors
    /// Out of memory.
    pub fn put_value(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        value: &RdbValue,
        expiry: Option<UnixMs>,
    ) -> Result<(), Error> {
        match value {
            RdbValue::String(bytes) => {
                return self.put_string(db, key, old, bytes, expiry, StringEncoding::Auto);
            }
            RdbValue::List(items) => {
                let items: Vec<&[u8]> = items.iter().collect();
                self.replace_list(db, key, old, &items)?;
            }
            RdbValue::Set(members) => {
                let members = members.iter().map(|member| (member, &[][..]));
                self.replace_entries(&value::SET, db, key, old, members)?;
            }
            RdbValue::Hash(fields) => {
                self.replace_entries(&value::HASH, db, key, old, fields.pairs())?;
            }
            RdbValue::ExpiringHash(fields) => self.replace_expiring_hash(db, key, old, fields)?,
            RdbValue::SortedSet(members) => {
                self.replace_entries(&value::SORTED_SET, db, key, old, members.pairs())?;
            }
            RdbValue::Module(data_type, entries) => {
                let entries = entries.iter().map(|(name, value)| (&name[..], &value[..]));
                self.replace_entries(data_type.collection, db, key, old, entries)?;
            }
            RdbValue::Document(document) => {
                return self.put_document(db, key, old, document, expiry);
            }
            RdbValue::Stream(stream) => {
                let changes = stream.changes();
                if let Some(entries) = stream.bulk_entries() {
                    return self.put_large_stream((db, key), old, expiry, &changes, entries);
                }
                if let Some(found) = old {
                    // Reserve log space first: the old value is removed only if the new one fits.
                    // That may compact the log, so the key is looked up again.
                    let bytes = self.stream_change_bytes_max(key, found, &changes);
                    self.reserve_space(bytes)?;
                    let found = self.find_after_reserve(db, key);
                    self.remove(db, key, found);
                }
                self.change_stream(db, key, None, &changes)?;
            }
        }
        if expiry.is_some() {
            let found = self.find_after_reserve(db, key);
            self.set_expiry(db, key, found, expiry)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Decodes hexadecimal text.
    fn bytes(text: &str) -> Vec<u8> {
        let digits: Vec<u8> = text.bytes().filter(u8::is_ascii_hexdigit).collect();
        let pair = |pair: &[u8]| {
            u8::from_str_radix(std::str::from_utf8(pair).expect("ASCII"), 16).expect("digits")
        };
        digits.chunks(2).map(pair).collect()
    }

    #[test]
    fn a_payload_of_redis_is_read() {
        // DUMP of the string 10, from the Redis manual; then with one bit flipped; then an unknown
        // type.
        let payload = bytes("00 c0 0a 09 00 be 6d 06 89 5a 28 00 0a");
        assert_eq!(load(&payload), Ok(RdbValue::String(b"10".to_vec())));
        let mut changed = payload.clone();
        changed[2] ^= 1;
        assert_eq!(load(&changed), Err(PayloadError::Checksum));
        assert_eq!(load(b"short"), Err(PayloadError::Checksum));
        let mut unknown = vec![99, 9, 0];
        unknown.extend_from_slice(&payload_checksum(&unknown).to_le_bytes());
        assert_eq!(load(&unknown), Err(PayloadError::Malformed));
    }

    #[test]
    fn times_of_fields_are_read_and_written_as_redis_does() {
        // DUMP by Redis 8.2.3: a listpack hash with one expiring field, and a hash table.
        let packed = bytes(
            "19 00 60 22 25 aa 3f 00 00 1d 1d 00 00 00 06 00 81 62 02 02 01 f4 00 60 22 25 aa 3f 00 00 09 81 61 02 01 01
             00 01 ff 0c 00 58 06 3f af ba df b9 44",
        );
        let table = bytes(
            "18 00 60 22 25 aa 3f 00 00 01 01 05 66 69 65 6c 64 05 76 61 6c 75 65 0c 00 26 fe 18 \
             16 ac 9f 1e 8f",
        );
        let (db, time) = (DbId(0), Some(UnixMs(70_000_000_000_000)));
        let field = |name: &[u8], value: &[u8], time| (name.to_vec(), value.to_vec(), time);
        assert_eq!(
            load(&packed),
            Ok(RdbValue::ExpiringHash(vec![field(b"b", b"2", time), field(b"a", b"1", None)]))
        );
        let value = load(&table).expect("a payload");
        assert_eq!(value, RdbValue::ExpiringHash(vec![field(b"field", b"value", time)]));
        let mut shard = Shard::new(crate::shard::ShardConfig::default()).expect("a shard");
        let key = shard.key(b"hash");
        shard.put_value(db, key, None, &value, None).expect("room");
        let found = shard.find(db, key, UnixMs(1)).expect("it is there");
        assert_eq!(shard.dump(found), table);
        // DEBUG DIGEST-VALUE of the same.
        assert_eq!(
            shard.value_digest(found).to_string(),
            "5932c9cadc135400f1836c048d855059a79fec6d"
        );

        // Without an expiring field, Redis 7.0 can read it.
        shard
            .put_fields_with_expiry(db, key, Some(found), &[(b"field", b"value", None)])
            .expect("room");
        let found = shard.find(db, key, UnixMs(1)).expect("it is there");
        assert_eq!(
            load(&shard.dump(found)),
            Ok(RdbValue::Hash(RdbItems::from_iter([b"field", b"value"])))
        );
    }

    /// A payload of this version.
    fn payload(value: &str, version: u16) -> Vec<u8> {
        let mut payload = bytes(value);
        payload.extend_from_slice(&version.to_le_bytes());
        let checksum = payload_checksum(&payload);
        payload.extend_from_slice(&checksum.to_le_bytes());
        payload
    }

    #[test]
    fn type_numbers_are_read_according_to_the_dialect() {
        // DUMP by Valkey 9.1.2 of a hash with one expiring field; the Redis 7.4 release candidate's
        // encoding with the same type number; and an unknown type of a later version.
        let valkey =
            "16 02 01 66 01 76 00 60 22 25 aa 3f 00 00 01 67 01 77 ff ff ff ff ff ff ff ff";
        let early = "16 02 81 00 00 3f aa 25 22 60 00 01 66 01 76 00 01 67 01 77";
        let field = |name: &[u8], value: &[u8], time| (name.to_vec(), value.to_vec(), time);
        let hash = RdbValue::ExpiringHash(vec![
            field(b"f", b"v", Some(UnixMs(70_000_000_000_000))),
            field(b"g", b"w", None),
        ]);
        assert_eq!(payload(valkey, 80)[28..], bytes("b3 6d 87 eb c2 92 4f bd"));
        assert_eq!(load(&payload(valkey, 80)), Ok(hash));
        assert_eq!(load(&payload(early, 12)), load(&payload(valkey, 80)));
        assert_eq!(load(&payload("3f 00", 79)), Err(PayloadError::Checksum));
        let mut shard = Shard::new(crate::shard::ShardConfig::default()).expect("a shard");
        let key = shard.key(b"hash");
        let value = load(&payload(valkey, 80)).expect("a payload");
        shard.put_value(DbId(0), key, None, &value, None).expect("room");
        let found = shard.find(DbId(0), key, UnixMs(1)).expect("it is there");
        let written = shard.dump_as(found, RdbFormat::Valkey);
        assert_eq!(read::value(&written, RdbDialect::Valkey), Some(value));
        let plain = shard.dump_as(found, RdbFormat::Plain);
        assert!(is_portable(&plain) && matches!(load(&plain), Ok(RdbValue::Hash(_))));
    }

    /// The node of a stream with three entries.
    const ENTRIES: &str = "01 10 0000000000000001 0000000000000000 33 33000000 1400 \
                           0301 0001 0101 8166 02 0001 0201 0001 0001 8176 02 0401 \
                           0201 0101 0001 8176 02 0401 0201 0201 0001 8176 02 0401 ff";

    #[test]
    fn stream_lengths_are_recounted() {
        // Redis 5.0-rc did not decrement the length on XDEL. Such a stream declares four entries,
        // in the encodings of Redis 5 and Redis 7.
        for (kind, metadata) in [("0f", "04 0300"), ("13", "04 0300 0100 0000 02")] {
            let value = load(&payload(&format!("{kind} {ENTRIES} {metadata} 00"), 10));
            let mut shard = Shard::new(crate::shard::ShardConfig::default()).expect("a shard");
            let key = shard.key(b"stream");
            let value = value.expect("Redis loads it");
            shard.put_value(DbId(0), key, None, &value, None).expect("room");
            let found = shard.find(DbId(0), key, UnixMs(1));
            let stream = shard.stream(found).expect("a stream");
            assert_eq!((stream.len(), stream.metadata().entries_added), (3, 3));
        }
    }

    #[test]
    fn a_hash_with_times_is_written_for_valkey() {
        // The fields and times are preserved. Other values need no conversion.
        let fields = vec![
            (b"a".to_vec(), b"1".to_vec(), Some(UnixMs(1_900_000_000_000))),
            (b"b".to_vec(), b"2".to_vec(), None),
        ];
        let mut table = vec![kind::HASH_METADATA];
        table.extend_from_slice(&1_900_000_000_000_u64.to_le_bytes());
        table.extend_from_slice(b"\x02\x01\x01a\x011\x00\x01b\x012");
        let payload = finish_payload(table);
        assert_eq!(load(&payload), Ok(RdbValue::ExpiringHash(fields)));
        let other = convert_for_valkey(&payload).expect("it is one");
        assert_eq!(other[other.len() - FOOTER_BYTES..][..2], VALKEY_VERSION.to_le_bytes());
        assert_eq!(load(&other), load(&payload));
        assert_eq!(convert_for_valkey(&finish_payload(vec![kind::STRING, 1, b'a'])), None);
    }

    #[test]
    fn streams_of_later_versions_are_read() {
        // Redis 8.8: a group with two pending entries, one of them owned by a consumer, followed by
        // a producer's state.
        let pending = "0000000000000001 0000000000000000 0100000000000000 01 \
                       0000000000000002 0000000000000000 0000000000000000 02";
        let consumer =
            "01 63 0100000000000000 0100000000000000 01 0000000000000001 0000000000000000";
        let free = "01 0000000000000002 0000000000000000";
        let sent = "3c 0a 01 01 70 01 01 69 02 00 01 00";
        let group = format!("01 67 0200 02 02 {pending} 01 {consumer} {free}");
        let text = format!("1b {ENTRIES} 03 0300 0100 0000 03 01 {group} {sent}");
        let value = load(&payload(&text, 14)).expect("a stream");
        let mut shard = Shard::new(crate::shard::ShardConfig::default()).expect("a shard");
        let key = shard.key(b"stream");
        shard.put_value(DbId(0), key, None, &value, None).expect("room");
        let found = shard.find(DbId(0), key, UnixMs(1));
        let stream = shard.stream(found).expect("a stream");
        let group = stream.group(b"g").expect("a group");
        let owned = |name| {
            stream
                .consumer(group, name)
                .map(|consumer| stream.consumer_pending_count(group, consumer))
        };
        assert_eq!((stream.len(), stream.pending_count(group)), (3, 2));
        assert_eq!((owned(b"c"), owned(b"nobody")), (Some(1), None));
        assert_eq!(stream.released_count(group), 1);
    }

    #[test]
    fn corrupt_payloads_are_rejected_without_panic() {
        // On arbitrary bytes the reader neither panics nor allocates for data that is not there.
        let mut rng = fastrand::Rng::with_seed(5);
        for _ in 0..200_000 {
            let mut value = vec![rng.u8(0..30)];
            (0..rng.usize(0..60))
                .for_each(|_| value.push(if rng.bool() { rng.u8(..) } else { rng.u8(0..8) }));
            let dialect = if rng.bool() { RdbDialect::Redis } else { RdbDialect::Valkey };
            let _ = read::value(&value, dialect);
        }
    }
}
