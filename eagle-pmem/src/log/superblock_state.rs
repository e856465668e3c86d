//! Updates the superblock of an open pool. Changes are written with commits, one copy at a time:
//! the next copy is written only after a sync has covered the previous one.
//!
//! A *pool* is the file or memory that holds a shard's log. Its *superblock* is the metadata at its
//! start, in two copies. A *commit* closes the changes since the previous one as a batch, to be
//! persisted. The log's *position* is a byte counter that every change increases.
//!
//! Three fields change: the format version, [`Superblock::set_version`], and the *stable epoch*.
//! Each transaction has an *epoch*, a number that increases periodically. Those below the stable
//! epoch are durable on all shards, so recovery never rolls them back.
//!
//! ```text
//!  first record of a newer version ─▶ one copy gets that version, in the same commit
//!  that commit is synced           ─▶ the other copy gets it too
//! ```
//!
//! Until then, an older program may open the pool through the other copy. It then finds the record
//! and rejects it. It would only miss a record that a checkpoint covers, so no checkpoint is
//! written before both copies are updated.

use super::Log;
use crate::error::PoolError;
use crate::layout::RECORD_ALIGN;
use crate::offset::LogPosition;
#[cfg(doc)]
use crate::pool::PoolFile;
use crate::superblock::{SUPERBLOCK_BYTES, Superblock};

/// The durable and the desired contents of the superblock.
#[derive(Debug)]
pub(super) struct SuperblockState {
    /// The copy that was written last.
    superblock: Superblock,
    /// The position that must be synced for the last written copy to be durable.
    unsynced_copy_position: Option<LogPosition>,
    /// The durable and the desired stable epoch.
    stable_epoch: u64,
    stable_epoch_wanted: u64,
    /// The version that both copies have, and the desired one.
    version: u32,
    version_wanted: u32,
    /// The version of the copy that was synced last.
    version_synced: u32,
    /// The same for the set version, as far as this process has synced it.
    set_version: u64,
    set_version_wanted: u64,
    set_version_synced: u64,
}

impl SuperblockState {
    pub(super) fn new(superblock: &Superblock) -> Self {
        Self {
            superblock: *superblock,
            unsynced_copy_position: None,
            stable_epoch: superblock.stable_epoch,
            stable_epoch_wanted: superblock.stable_epoch,
            version: superblock.version,
            version_wanted: superblock.version,
            version_synced: superblock.version,
            // What a killed process has written may not be durable.
            set_version: 0,
            set_version_wanted: 0,
            set_version_synced: 0,
        }
    }

    /// Whether another copy must be written.
    fn is_copy_due(&self) -> bool {
        self.stable_epoch != self.stable_epoch_wanted
            || self.version != self.version_wanted
            || self.set_version < self.set_version_wanted
    }
}

impl Log {
    /// Declares that transactions of lower epochs are durable on all shards. Once that is recorded
    /// durably, the log drops the state that only they needed.
    pub fn set_all_shards_durable_epoch(&mut self, epoch: u64) {
        match &mut self.superblock_state {
            Some(state) => {
                state.stable_epoch_wanted = state.stable_epoch_wanted.max(epoch);
                self.update_superblock();
            }
            None => self.mark_stable(epoch),
        }
    }

    /// The durably recorded epoch below which transactions are durable on all shards.
    pub fn recorded_stable_epoch(&self) -> u64 {
        self.superblock_state.as_ref().map_or(0, |state| state.stable_epoch)
    }

    /// Raises [`Superblock::set_version`] to at least this, with the next commit.
    pub fn raise_set_version(&mut self, set_version: u64) {
        if let Some(state) = &mut self.superblock_state {
            state.set_version_wanted = state.set_version_wanted.max(set_version);
            self.update_superblock();
        }
    }

    /// The set version that both copies have durably. 0 until this process has synced them.
    pub fn synced_set_version(&self) -> u64 {
        self.superblock_state.as_ref().map_or(0, |state| state.set_version)
    }

    /// Declares that the pool now has records that need at least this format version.
    #[inline]
    pub fn require_format_version(&mut self, version: u32) {
        if self.superblock_state.as_ref().is_some_and(|state| state.version_wanted < version) {
            self.raise_version(version);
        }
    }

    /// A format version that suffices for all records. `None` for a log without a superblock.
    #[must_use]
    pub fn required_format_version(&self) -> Option<u32> {
        self.superblock_state.as_ref().map(|state| state.version_wanted)
    }

    #[cold]
    fn raise_version(&mut self, version: u32) {
        if let Some(state) = &mut self.superblock_state {
            state.version_wanted = version;
            // If a copy is being written, another follows once that is synced.
            self.update_superblock();
        }
    }

    /// Writes the required format version to both copies, if either has an older one. See
    /// [`PoolFile::upgrade_format`].
    ///
    /// # Errors
    /// On an I/O error.
    pub fn upgrade_format(&mut self) -> Result<(), PoolError> {
        if let Some(file) = &mut self.file {
            file.upgrade_format()?;
            if let Some(state) = &mut self.superblock_state {
                state.superblock = *file.superblock();
            }
        }
        Ok(())
    }

    /// Whether both superblock copies have the required format version.
    pub fn is_format_version_durable(&self) -> bool {
        self.superblock_state.as_ref().is_none_or(|state| state.version == state.version_wanted)
    }

    /// Whether a superblock copy is waiting for a sync.
    pub(super) fn is_superblock_unsynced(&self) -> bool {
        self.superblock_state.as_ref().is_some_and(|state| state.unsynced_copy_position.is_some())
    }

    /// Writes the next superblock copy, if there is a change and the previous copy is durable.
    pub(super) fn update_superblock(&mut self) {
        let synced_to = self.synced_position();
        let Some(state) = &mut self.superblock_state else { return };
        if let Some(position) = state.unsynced_copy_position {
            if synced_to < position {
                return;
            }
            state.unsynced_copy_position = None;
            state.stable_epoch = state.superblock.stable_epoch;
            // The other copy may still have the old versions.
            state.set_version =
                std::mem::replace(&mut state.set_version_synced, state.superblock.set_version);
            if std::mem::replace(&mut state.version_synced, state.superblock.version)
                == state.superblock.version
            {
                state.version = state.superblock.version;
            }
            let stable_epoch = state.stable_epoch;
            self.mark_stable(stable_epoch);
        }
        let Some(state) = self.superblock_state.as_mut().filter(|state| state.is_copy_due()) else {
            return;
        };
        let superblock = Superblock {
            generation: state.superblock.generation + 1,
            stable_epoch: state.stable_epoch_wanted,
            version: state.version_wanted,
            set_version: state.set_version_wanted.max(state.superblock.set_version),
            ..state.superblock
        };
        state.superblock = superblock;
        self.position.advance(RECORD_ALIGN as u64);
        state.unsynced_copy_position = Some(self.position);
        if let Some(file) = &mut self.file {
            file.set_superblock(&superblock);
        }
        let range = superblock.copy_offset()..superblock.copy_offset() + SUPERBLOCK_BYTES as u64;
        self.prepare_overwrite(range.clone());
        self.mapping.bytes_mut(range.clone()).copy_from_slice(&superblock.to_bytes());
        self.mark_dirty(range);
    }
}
