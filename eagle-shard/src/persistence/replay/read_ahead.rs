//! Read-ahead for a replay from the disk. Each replayed record is compared with the older one that
//! it may replace, and that one may be anywhere in the file. The reads for a batch of records are
//! started together, so that the disk performs them in parallel.

use eagle_pmem::PoolOffset;

use super::{RecordOwner, ReplayedRecord};
use crate::{
    persistence::{
        file_order::{KEY_BYTES, collect_candidates, read_ahead_unsorted},
        tombstones,
    },
    shard::Shard,
    value::{large::ChunkId, node::WATERMARK_TAG},
};

impl Shard {
    /// Starts reading the older records that applying these will read.
    pub(super) fn read_replaced_records_ahead(&self, batch: &[ReplayedRecord]) {
        let mut offsets = Vec::with_capacity(batch.len());
        batch.iter().for_each(|replayed| self.collect_replaced_records(replayed, &mut offsets));
        read_ahead_unsorted(&self.log, &mut offsets, KEY_BYTES);
    }

    fn collect_replaced_records(&self, replayed: &ReplayedRecord, offsets: &mut Vec<PoolOffset>) {
        match (replayed.owner, replayed.hashed) {
            (RecordOwner::Database(db), Some(hashed)) => {
                collect_candidates(&self.databases[db].key_index, hashed, offsets);
            }
            (RecordOwner::Collection(id), _) => {
                let Some(elements) = self.collections.find(id) else { return };
                let record = self.log.read(replayed.offset);
                elements.collect_candidates(record.key(), offsets);
                if record.tag() == WATERMARK_TAG {
                    // It ends the lives of single items, which the end of the replay will read.
                    offsets.extend(elements.end_offsets(0));
                }
            }
            (RecordOwner::LargeString(ChunkId { id, index, .. }), _) => {
                offsets.extend(self.large_strings.levels(id, index).iter_from(0));
            }
            (RecordOwner::Patches(id), _) => self.patches.collect_candidates(id, offsets),
            (RecordOwner::SharedTombstone, _) => {
                let record = self.log.read(replayed.offset);
                let Some(db) = self.database_index(record.db()) else { return };
                for hashed in tombstones::hashed_keys(record.value()) {
                    collect_candidates(&self.databases[db].key_index, hashed, offsets);
                }
            }
            _ => {}
        }
    }
}
