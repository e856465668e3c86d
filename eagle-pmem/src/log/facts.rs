//! Updates the superblock of an open pool. Changes are written with commits, one copy at a time:
//! the next copy is written only after a sync has covered the previous one.
//!
//! Two fields change: the stable transaction epoch, and the format version.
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
use crate::offset::Position;
#[cfg(doc)]
use crate::pool::PoolFile;
use crate::superblock::{SUPERBLOCK_BYTES, Superblock};

/// The durable and the desired contents of the superblock.
#[derive(Debug)]
pub(super) struct Facts {
    /// The copy that was written last.
    superblock: Superblock,
    /// The position that must be synced for the last written copy to be durable.
    writing: Option<Position>,
    /// The durable and the desired stable epoch.
    note: u64,
    note_wanted: u64,
    /// The version that both copies have, and the desired one.
    version: u32,
    version_wanted: u32,
    /// The version of the copy that was synced last.
    version_synced: u32,
}

impl Facts {
    pub(super) fn new(superblock: &Superblock) -> Self {
        Self {
            superblock: *superblock,
            writing: None,
            note: superblock.note,
            note_wanted: superblock.note,
            version: superblock.version,
            version_wanted: superblock.version,
            version_synced: superblock.version,
        }
    }

    /// Whether another copy must be written.
    fn is_copy_due(&self) -> bool {
        self.note != self.note_wanted || self.version != self.version_wanted
    }
}

impl Log {
    /// Declares that transactions of lower epochs are durable on all shards. Once that is recorded
    /// durably, the log drops the state that only they needed.
    pub fn note_stable(&mut self, epoch: u64) {
        match &mut self.facts {
            Some(facts) => {
                facts.note_wanted = facts.note_wanted.max(epoch);
                self.tend_facts();
            }
            None => self.settle_transactions(epoch),
        }
    }

    /// The durably recorded epoch below which transactions are durable on all shards.
    pub fn noted_stable(&self) -> u64 {
        self.facts.as_ref().map_or(0, |facts| facts.note)
    }

    /// Declares that the pool now has records that need at least this format version.
    #[inline]
    pub fn need_version(&mut self, version: u32) {
        if self.facts.as_ref().is_some_and(|facts| facts.version_wanted < version) {
            self.raise_version(version);
        }
    }

    #[cold]
    fn raise_version(&mut self, version: u32) {
        if let Some(facts) = &mut self.facts {
            facts.version_wanted = version;
            // If a copy is being written, another follows once that is synced.
            self.tend_facts();
        }
    }

    /// Writes the required format version to both copies, if either has an older one. See
    /// [`PoolFile::upgrade`].
    ///
    /// # Errors
    /// On an I/O error.
    pub fn upgrade(&mut self) -> Result<(), PoolError> {
        if let Some(file) = &mut self.file {
            file.upgrade()?;
            if let Some(facts) = &mut self.facts {
                facts.superblock = *file.superblock();
            }
        }
        Ok(())
    }

    /// Whether both superblock copies have the required format version.
    pub fn is_version_noted(&self) -> bool {
        self.facts.as_ref().is_none_or(|facts| facts.version == facts.version_wanted)
    }

    /// Whether a superblock copy is waiting for a sync.
    pub(super) fn is_note_due(&self) -> bool {
        self.facts.as_ref().is_some_and(|facts| facts.writing.is_some())
    }

    /// Writes the next superblock copy, if there is a change and the previous copy is durable.
    pub(super) fn tend_facts(&mut self) {
        let synced_to = self.synced_position();
        let Some(facts) = &mut self.facts else { return };
        if let Some(position) = facts.writing {
            if synced_to < position {
                return;
            }
            facts.writing = None;
            facts.note = facts.superblock.note;
            // The other copy may still have the old version.
            if std::mem::replace(&mut facts.version_synced, facts.superblock.version)
                == facts.superblock.version
            {
                facts.version = facts.superblock.version;
            }
            let note = facts.note;
            self.settle_transactions(note);
        }
        let Some(facts) = self.facts.as_mut().filter(|facts| facts.is_copy_due()) else {
            return;
        };
        let superblock = Superblock {
            generation: facts.superblock.generation + 1,
            note: facts.note_wanted,
            version: facts.version_wanted,
            ..facts.superblock
        };
        facts.superblock = superblock;
        self.position.advance(RECORD_ALIGN as u64);
        facts.writing = Some(self.position);
        if let Some(file) = &mut self.file {
            file.set_superblock(&superblock);
        }
        let place = superblock.place()..superblock.place() + SUPERBLOCK_BYTES as u64;
        self.mapping.bytes_mut(place.clone()).copy_from_slice(&superblock.to_bytes());
        self.note_written(place);
    }
}
