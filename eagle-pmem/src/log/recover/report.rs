//! The report of a recovery: what it found, and what was damaged.
//!
//! A *pool* is the file or memory that holds a shard's log. An *extent* is the log's unit of
//! allocation, and a full one ends with a *seal* record.

use crate::layout::{ExtentKind, SEAL_BYTES};
use crate::record::RecordKind;
use std::fmt;
use std::ops::Range;
use std::path::PathBuf;

/// A range of a pool that was durable but is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DamagedRange {
    /// The extent's index.
    pub extent: u32,
    /// The pool offset at which the damage starts, in bytes.
    pub byte: u64,
    /// The length up to the next valid record, or to the end of the durable part.
    pub len: u64,
    /// The kind of damage.
    pub kind: DamageKind,
}

impl DamagedRange {
    /// The affected byte range, clamped to the pool's size. A missing seal has no length of its
    /// own.
    pub fn range(&self, pool_bytes: u64) -> Range<u64> {
        let len = if self.kind == DamageKind::Seal { SEAL_BYTES as u64 } else { self.len };
        self.byte.min(pool_bytes)..(self.byte + len).min(pool_bytes)
    }
}

/// The structure that is damaged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DamageKind {
    /// An extent's header, so its records cannot be identified.
    Header,
    /// One or more records.
    Records,
    /// An extent's seal, which is its last record.
    Seal,
    /// Valid records that followed damaged ones at the end of the log.
    Unreachable,
}

impl DamageKind {
    /// A description for messages.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Header => "the header of an extent",
            Self::Records => "records",
            Self::Seal => "the seal of an extent",
            Self::Unreachable => "what follows damaged records",
        }
    }
}

impl fmt::Display for DamagedRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = self.kind.name();
        write!(f, "{kind} at byte {:#x} ({} bytes, extent {})", self.byte, self.len, self.extent)
    }
}

/// The findings of a recovery.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RecoveryReport {
    /// Extents with records.
    pub extents: u64,
    /// Valid records, including dead ones.
    pub records: u64,
    /// Their total size.
    pub bytes: u64,
    /// The size of the valid records at the end that were dropped, because they follow an invalid
    /// one or are part of an incomplete atomic group.
    pub torn_bytes: u64,
    /// All that was dropped at the end, valid or not, beginning where the log now ends.
    pub dropped: Vec<Range<u64>>,
    /// The file to which its beginning was copied and the size of that, or why it was not.
    pub dropped_copy: Option<Result<(PathBuf, u64), String>>,
    /// The ranges that were durable but are invalid.
    pub damage: Vec<DamagedRange>,
    /// Valid records, indexed by kind.
    pub record_kinds: [u64; RECORD_KINDS],
    /// Extents with records, indexed by kind.
    pub extent_kinds: [u64; EXTENT_KINDS],
    /// Extents with records but no seal; usually the one that was being filled.
    pub extents_unsealed: u64,
    /// Extents that were used and are free.
    pub extents_freed: u64,
    /// All extents of the pool.
    pub extents_total: u64,
    /// The file to which the damaged ranges were copied before anything was changed, and their
    /// size.
    pub quarantine: Option<(PathBuf, u64)>,
}

/// The number of record kind values, counting from 0.
pub const RECORD_KINDS: usize = RecordKind::Meta as usize + 1;
/// The number of extent kind values, counting from 0.
pub const EXTENT_KINDS: usize = ExtentKind::Dropped as usize + 1;
