//! Why a value of another server cannot be loaded.

use std::fmt;

use crate::{user_data::UserData, value::document::read::JsonError};

/// The reason for which a decoder refuses a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// It belongs to a module that is not built in.
    #[error("EagleDB has no type for it")]
    UnknownType,
    /// Its type is known, but not this encoding version.
    #[error("its encoding version {0} is not supported")]
    Version(u64),
    /// These parts of it are malformed or out of range.
    #[error("its {0} are malformed or out of range")]
    Invalid(&'static str),
    /// The text of a document is malformed, or exceeds a limit.
    #[error("{0}")]
    Json(JsonError),
    /// It is a set of Redis 8.12 or Dragonfly in which a member expires.
    #[error(
        "members of a set cannot expire in EagleDB. Clear their expiry first, in Redis with \
         SPERSIST"
    )]
    ExpiringMembers,
    /// It is a compressed bitmap of Redis 8.12.
    #[error(
        "EagleDB has no Roaring bitmaps. Delete it, or rebuild it under 'bitmap-default-roaring no'"
    )]
    RoaringBitmap,
    /// It is a path hash of Valkey 9.2.
    #[error("EagleDB has no path hashes. Copy its data to plain hashes, and delete it")]
    PathHash,
    /// It is a count-min sketch of Redis 8.12 with 64-bit counters.
    #[error("EagleDB has no counters of 8 bytes. Delete it, or rebuild it with 'CELL_SIZE 4'")]
    WideCounters,
    /// It is beyond the limits of the previous release, and the upgrade is not finalized.
    #[error("its size needs 'eagle-node upgrade finalize'")]
    Oversized,
}

impl DecodeError {
    pub(crate) const PARAMETERS: Self = Self::Invalid("parameters");
    pub(crate) const CONTENTS: Self = Self::Invalid("contents");
}

/// A key whose value cannot be loaded.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RefusedKey {
    /// Its name.
    pub key: Vec<u8>,
    /// The name of its type, or of its module's type.
    pub type_name: String,
    /// Why it is refused.
    pub reason: DecodeError,
}

impl fmt::Display for RefusedKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "key '{}' ({}): {}",
            UserData(self.key.escape_ascii()),
            self.type_name,
            self.reason
        )
    }
}
