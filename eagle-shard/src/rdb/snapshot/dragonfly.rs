//! Dragonfly's additions to the RDB format, as `SAVE RDB` writes them.
//!
//! ```text
//!  30   a JSON document: its text
//!  31   a hash: count │ field │ value │ expiry │ ...
//!  32   a set: count │ member │ expiry │ ...
//!  220  before a key: flags 4 │ Memcached flags 4, if bit 1 is set
//! ```
//!
//! An expiry is a decimal string: seconds since [`EPOCH_S`], or -1 for none. Source: Dragonfly's
//! `rdb_extensions.h` and `rdb_save.cc`.

use std::io::Read;

use eagle_resp::number::parse_u64;

use super::{
    super::{DecodeError, RefusedKey, module, read::RdbReader},
    KeyContent, RdbError, RdbErrorKind, RdbParser,
    source::RdbSource,
};
use crate::{
    spec::DataType,
    value::{DOCUMENT, document},
};

pub(super) const JSON: u8 = 30;
pub(super) const HASH: u8 = 31;
pub(super) const SET: u8 = 32;
pub(super) const KEY_FLAGS: u8 = 220;

/// 1 February 2023, in Unix seconds.
const EPOCH_S: u64 = 1_675_209_600;
const NO_EXPIRY: &[u8] = b"-1";

impl<R: Read> RdbParser<R> {
    /// Dragonfly writes an old version, in which Redis has no other use for these numbers.
    pub(super) fn may_be_dragonfly(&self) -> bool {
        self.version <= 11
    }

    pub(super) fn dragonfly_document(&mut self, key: &[u8]) -> Result<KeyContent, RdbError> {
        let text = self.source.string()?;
        if let Err(error) = document::read::parse(&text) {
            return Ok(refuse(key, DOCUMENT.name, DecodeError::Json(error)));
        }
        let data_type = DataType::of_value(DOCUMENT.value_type).expect("JSON is registered");
        Ok(KeyContent::Payload(module::payload(data_type, |out| {
            module::begin_string(out);
            out.put_string(&text);
        })))
    }

    /// A set keeps this type after its last expiring member has gone. Only then is it loaded.
    pub(super) fn dragonfly_set(&mut self, key: &[u8]) -> Result<KeyContent, RdbError> {
        let has_expiry = |reader: &mut RdbReader<'_>| {
            (0..reader.count()?).try_fold(false, |has_expiry, _| {
                reader.skip_string()?;
                Some(reader.string()? != NO_EXPIRY || has_expiry)
            })
        };
        let value = self.source.peek_skipped(|reader| has_expiry(reader).map(drop))?;
        if has_expiry(&mut RdbReader(value)) == Some(false) {
            self.pending_large_value = Some((key.to_vec(), SET));
            return Ok(KeyContent::Large);
        }
        let len = value.len();
        self.source.skip(len);
        Ok(refuse(key, "set", DecodeError::ExpiringMembers))
    }
}

fn refuse(key: &[u8], type_name: &str, reason: DecodeError) -> KeyContent {
    KeyContent::Unsupported(RefusedKey { key: key.to_vec(), type_name: type_name.into(), reason })
}

/// Reads the expiry of a field or member, and returns it in Unix milliseconds.
pub(super) fn read_expiry(source: &mut RdbSource<impl Read>) -> Result<Option<u64>, RdbError> {
    let text = source.string()?;
    match parse_u64(&text).and_then(|seconds| seconds.checked_add(EPOCH_S)?.checked_mul(1000)) {
        None if text != NO_EXPIRY => Err(source.error(RdbErrorKind::Malformed)),
        expiry => Ok(expiry),
    }
}

pub(super) fn skip_key_flags(reader: &mut RdbReader<'_>) -> Option<()> {
    let has_memcached_flags = u32::from_le_bytes(reader.chunk()?) & 2 != 0;
    reader.take(if has_memcached_flags { 4 } else { 0 }).map(drop)
}
