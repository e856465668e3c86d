//! Damaged records that a replay meets under its *checkpoint*, the saved index.
//!
//! A replay reads the older records that the newer ones replace. If one is damaged, the start
//! fails, unless the whole key was deleted, overwritten or flushed since. That is how damage is
//! removed, and a crash soon after must not undo it.

use std::collections::HashSet;

use eagle_pmem::{CollectionId, DamageKind, DamagedRange, PoolOffset};

use super::{LogReplay, RecordOwner, ReplayError, ReplayedRecord};
use crate::{
    keyspace::offset_of,
    persistence::file_order::{KEY_BYTES, in_read_order},
    shard::Shard,
    value::{ValueType, large::ChunkId},
};

impl Shard {
    /// Handles a damaged record that applying `replayed` has read.
    #[cold]
    pub(super) fn supersede_damaged(
        &mut self,
        damaged: PoolOffset,
        replayed: &ReplayedRecord,
        replay: &mut LogReplay,
    ) -> Result<(), ReplayError> {
        if let RecordOwner::Collection(id)
        | RecordOwner::Patches(id)
        | RecordOwner::LargeString(ChunkId { id, .. }) = replayed.owner
        {
            replay.damaged_values.insert(id, damaged);
            return Ok(());
        }
        // Compaction may have moved a tombstone that is older than the damaged record.
        let is_older =
            replayed.value_type.is_none() && replay.scan.is_before_checkpoint(replayed.version);
        if let (RecordOwner::Database(db), Some(hashed)) = (replayed.owner, replayed.hashed)
            && (is_older || self.drop_damaged_entry(db, hashed, damaged))
        {
            return Ok(());
        }
        Err(self.damage_error(damaged, replay))
    }

    /// Removes the damaged keys of a database that was flushed after the checkpoint.
    pub(super) fn flush_damaged(&mut self, db: usize) {
        let mut damaged = Vec::new();
        self.databases[db].key_index.retain(|entry| {
            let is_damaged = self.log.is_damaged(offset_of(entry));
            damaged.extend(is_damaged.then_some(entry));
            !is_damaged
        });
        damaged.into_iter().for_each(|entry| self.discard_damaged_record(db, entry));
    }

    /// Fails if a value still has a key although its changes could not be applied. Drops the
    /// collections without a key, which the rest of the replay would read. The id of one whose head
    /// was damaged is unknown, so this reads all other heads.
    pub(super) fn drop_deleted_damaged_values(
        &mut self,
        replay: &LogReplay,
    ) -> Result<(), ReplayError> {
        if !self.log.has_damage() {
            return Ok(());
        }
        let (log, mut owned, mut is_complete) = (&self.log, HashSet::new(), true);
        for key_index in self.databases.iter().map(|database| &database.key_index) {
            let heads = || key_index.iter().filter(|(_, it)| it.tag() != ValueType::String.tag());
            for (_, entry) in in_read_order(log, (key_index.len(), KEY_BYTES), heads) {
                match log.is_intact(offset_of(entry)) {
                    true => owned.extend(log.read(offset_of(entry)).id()),
                    false => is_complete = false,
                }
            }
        }
        let may_have_key = |id: CollectionId| !is_complete || owned.contains(&id);
        let needed = replay.damaged_values.iter().filter(|(id, _)| may_have_key(**id));
        if let Some(damaged) = needed.map(|(_, damaged)| *damaged).min() {
            return Err(self.damage_error(damaged, replay));
        }
        self.collections
            .retain(may_have_key)
            .into_iter()
            .for_each(|dead| self.lazy_free.push(dead));
        Ok(())
    }

    /// Fails if the replay has read a damaged record.
    pub(super) fn check_damaged_reads(&self, replay: &LogReplay) -> Result<(), ReplayError> {
        self.log.take_damaged_read().map_or(Ok(()), |offset| Err(self.damage_error(offset, replay)))
    }

    fn damage_error(&self, offset: PoolOffset, replay: &LogReplay) -> ReplayError {
        let (extent, byte) = (self.log.extent_of(offset).raw(), offset.byte_offset());
        let mut report = Box::new(replay.scan.report().clone());
        report.damage.push(DamagedRange { extent, byte, len: 0, kind: DamageKind::Records });
        ReplayError::Damaged(report)
    }
}
