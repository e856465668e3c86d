//! The log's state in a checkpoint: its extents, their live bytes, and how far they were written.
//!
//! A *checkpoint* is a saved index, which makes a start fast. An *extent* is the log's unit of
//! allocation. It gets a new *sequence* number each time it is opened, and is *sealed* once it
//! takes no more records. A record's *version* is its number in the order of appends. A *run* is
//! `run_len` adjacent extents under one header.
//!
//! With it, a recovery reads only newer data: later appends to the extents that were open, and the
//! extents that were opened since. If an extent of the state was freed or reused, all its live
//! records are elsewhere now, and the entries of the checkpoint's index that point into it are
//! *stale*.

use super::Log;
use crate::extent::{Extent, ExtentId, ExtentState};
use crate::offset::PoolOffset;
use std::collections::HashMap;

/// The size of the state's header: sequence, version and number of extents.
const HEADER_BYTES: usize = 24;
/// The size of one extent's entry.
const EXTENT_ENTRY_BYTES: usize = 64;

/// The state of a log when a checkpoint was taken.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct LogState {
    pub(super) next_sequence: u64,
    pub(super) next_version: u64,
    /// In order of their indexes.
    pub(super) extents: Vec<(u32, CheckpointedExtent)>,
    /// See [`LogState::for_full_replay`]. It is not stored.
    pub(super) replays_all: bool,
}

/// The accounting of an extent when a checkpoint was taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct CheckpointedExtent {
    pub(super) sequence: u64,
    pub(super) used_bytes: u64,
    pub(super) live_bytes: u64,
    pub(super) record_count: u64,
    pub(super) tombstone_bytes: u64,
    pub(super) tombstone_version_max: u64,
    /// A lower bound on the log's version when the first record in the extent died.
    pub(super) first_death_version: u64,
    pub(super) run_len: u32,
    /// It was sealed, so it has not grown since.
    pub(super) is_sealed: bool,
}

impl CheckpointedExtent {
    fn from_extent(extent: &Extent) -> Self {
        Self {
            sequence: extent.sequence,
            used_bytes: extent.used_bytes,
            live_bytes: extent.live_bytes,
            record_count: extent.record_count,
            tombstone_bytes: extent.tombstone_bytes,
            tombstone_version_max: extent.tombstone_version_max,
            first_death_version: extent.first_death_version,
            run_len: extent.run_len,
            is_sealed: extent.state == ExtentState::Sealed,
        }
    }

    /// Restores this accounting into a recovered extent.
    pub(super) fn apply(&self, extent: &mut Extent) {
        extent.used_bytes = self.used_bytes;
        extent.live_bytes = self.live_bytes;
        extent.record_count = self.record_count;
        extent.tombstone_bytes = self.tombstone_bytes;
        extent.tombstone_version_max = self.tombstone_version_max;
        extent.first_death_version = self.first_death_version;
    }
}

impl LogState {
    /// The state for a recovery that reads all records. It only tells which of them were durable,
    /// so that damage to the newest is not taken for an unfinished write.
    #[must_use]
    pub fn for_full_replay(self) -> Self {
        Self { replays_all: true, ..self }
    }

    /// Serializes the state for a checkpoint.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + EXTENT_ENTRY_BYTES * self.extents.len());
        let mut put = |number: u64| bytes.extend_from_slice(&number.to_le_bytes());
        [self.next_sequence, self.next_version, self.extents.len() as u64]
            .into_iter()
            .for_each(&mut put);
        for (index, checkpointed) in &self.extents {
            put(u64::from(*index)
                | u64::from(checkpointed.is_sealed) << 32
                | u64::from(checkpointed.run_len) << 33);
            [
                checkpointed.sequence,
                checkpointed.used_bytes,
                checkpointed.live_bytes,
                checkpointed.record_count,
            ]
            .into_iter()
            .for_each(&mut put);
            [
                checkpointed.tombstone_bytes,
                checkpointed.tombstone_version_max,
                checkpointed.first_death_version,
            ]
            .into_iter()
            .for_each(&mut put);
        }
        bytes
    }

    /// Parses a state; `None` if the bytes are invalid.
    pub fn parse(bytes: &[u8]) -> Option<Self> {
        let (words, rest) = bytes.as_chunks::<8>();
        let mut words = words.iter().map(|word| u64::from_le_bytes(*word));
        let (next_sequence, next_version, count) = (words.next()?, words.next()?, words.next()?);
        if !rest.is_empty()
            || bytes.len() as u64
                != HEADER_BYTES as u64 + count.checked_mul(EXTENT_ENTRY_BYTES as u64)?
        {
            return None;
        }
        let mut extents = Vec::new();
        for _ in 0..count {
            let packed = words.next()?;
            let mut next = || words.next();
            let checkpointed = CheckpointedExtent {
                sequence: next()?,
                used_bytes: next()?,
                live_bytes: next()?,
                record_count: next()?,
                tombstone_bytes: next()?,
                tombstone_version_max: next()?,
                first_death_version: next()?,
                run_len: (packed >> 33) as u32,
                is_sealed: packed >> 32 & 1 == 1,
            };
            extents.push((packed as u32, checkpointed));
        }
        Some(Self { next_sequence, next_version, extents, replays_all: false })
    }
}

impl Log {
    /// The log's state for a checkpoint, which becomes valid once everything committed so far is
    /// synced.
    ///
    /// # Panics
    /// Within an atomic group of records.
    pub fn log_state(&self) -> LogState {
        assert!(self.open_group.is_none(), "not allowed within a group");
        self.keep_last_record();
        let open = &self.append_cursors[super::AppendTarget::Appended as usize];
        let next_version = if open.is_closed() {
            self.next_version
        } else {
            let extent = self.extents.get(open.extent);
            extent.version_base + extent.record_count
        };
        let extents = self
            .extents
            .iter()
            .map(|(id, extent)| (id.raw(), CheckpointedExtent::from_extent(extent)));
        LogState {
            next_sequence: self.extents.next_sequence(),
            next_version,
            extents: extents.collect(),
            replays_all: false,
        }
    }

    /// Seals the open extents, so that the next recovery has nothing to read.
    ///
    /// # Panics
    /// Within a group.
    pub fn seal_all(&mut self) {
        assert!(self.open_group.is_none(), "not allowed within a group");
        self.seal_extent(super::AppendTarget::Appended);
        self.seal_extent(super::AppendTarget::Compacted);
        self.position.advance(crate::layout::RECORD_ALIGN as u64);
    }

    /// Whether an offset is in an extent that is in use.
    pub fn is_in_use(&self, offset: PoolOffset) -> bool {
        let byte = offset.byte_offset();
        byte >= crate::layout::SUPERBLOCKS_BYTES as u64
            && byte < self.backing_bytes()
            && matches!(
                self.extents.get(self.extent_of(offset)).state(),
                ExtentState::Open | ExtentState::Sealed
            )
    }
}

/// The extents of a checkpoint that have since been freed or reused.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StaleExtents {
    /// A flag per extent index, including each extent of a multi-extent run; empty if none is
    /// stale.
    pub(super) extents: Vec<bool>,
}

impl StaleExtents {
    /// Whether no extent is stale.
    pub fn is_empty(&self) -> bool {
        self.extents.is_empty()
    }
}

impl Log {
    /// Whether a checkpoint's reference to a record at this offset is out of date.
    pub fn is_stale(&self, stale: &StaleExtents, offset: PoolOffset) -> bool {
        stale.extents.get(self.index_of(offset) as usize).copied().unwrap_or(false)
    }

    fn index_of(&self, offset: PoolOffset) -> u32 {
        self.extents.index_of(offset.byte_offset())
    }

    /// Splits the extents of a state into those that are unchanged except for later appends, and
    /// the stale ones.
    pub(super) fn checkpointed_extents(
        &self,
        state: &LogState,
    ) -> (HashMap<ExtentId, CheckpointedExtent>, StaleExtents) {
        let (mut checkpointed, mut stale) = (HashMap::new(), StaleExtents::default());
        for (index, extent) in &state.extents {
            let id = ExtentId::from_index(*index);
            let is_current = self.extents.len() > id.index() && {
                let found = self.extents.get(id);
                found.sequence == extent.sequence && found.state == ExtentState::Sealed
            };
            if is_current {
                checkpointed.insert(id, *extent);
            } else {
                let end = index.saturating_add(extent.run_len) as usize;
                stale.extents.resize(end.max(stale.extents.len()), false);
                stale.extents[*index as usize..end].fill(true);
            }
        }
        (checkpointed, stale)
    }
}
