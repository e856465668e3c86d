//! Spare chunks: the space of a removed large string is reused for the next one.
//!
//! A *chunk* is a record with up to 64 KiB of a large string.
//!
//! Repeatedly overwriting megabyte values would fill the log with dead chunks, and half of the time
//! would go into moving the live ones. So a non-persistent log keeps the space of some dead chunks
//! for new ones. Their memory is also still in the CPU caches.
//!
//! A spare chunk counts as live in the log. It is marked dead when space is needed, when the
//! compactor reaches it, and when the shard is idle.

use eagle_pmem::{CollectionId, PoolOffset, RecordKind, RecordParts};

use super::large::LargeStrings;
use crate::shard::Shard;

/// Maximum number of spare chunks: 4 MB.
const SPARE_CHUNKS_MAX: usize = 64;
/// Minimum size of a chunk that is worth keeping.
const BYTES_MIN: usize = 8 << 10;

/// A dead chunk whose space can be reused.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SpareChunk {
    pub(super) offset: PoolOffset,
    /// The length of its value. A new chunk must have the same.
    len: usize,
}

impl LargeStrings {
    /// The size of the spare chunks, which the log counts as live.
    #[inline]
    pub(crate) fn spare_bytes(&self) -> u64 {
        self.spare_chunks.iter().map(|spare| spare.len as u64).sum()
    }

    /// Removes a chunk from the spare list, and returns whether it was on it.
    pub(crate) fn take_spare(&mut self, offset: PoolOffset) -> bool {
        let at = self.spare_chunks.iter().position(|spare| spare.offset == offset);
        at.map(|at| self.spare_chunks.swap_remove(at)).is_some()
    }
}

impl Shard {
    /// Keeps a dead chunk as a spare, or marks it dead in the log.
    pub(super) fn recycle_chunk(&mut self, offset: PoolOffset) {
        let len = self.log.read(offset).value().len();
        if self.config.is_memory_only
            && len >= BYTES_MIN
            && self.large_strings.spare_chunks.len() < SPARE_CHUNKS_MAX
        {
            self.large_strings.spare_chunks.push(SpareChunk { offset, len });
        } else {
            self.log.mark_dead(offset);
        }
    }

    /// Reuses a spare chunk for a new chunk of this string, if one fits. Its old contents remain.
    pub(super) fn reuse_chunk(
        &mut self,
        id: CollectionId,
        index: usize,
        len: usize,
    ) -> Option<PoolOffset> {
        let number = (index as u32).to_le_bytes();
        let parts =
            RecordParts { id: Some(id), ..RecordParts::new(RecordKind::Chunk, &number, &[]) };
        // The last one is the most likely to be in a cache.
        while let Some(at) =
            self.large_strings.spare_chunks.iter().rposition(|spare| spare.len == len)
        {
            let SpareChunk { offset, .. } = self.large_strings.spare_chunks.swap_remove(at);
            if self.log.reuse_record(offset, &parts, len) {
                return Some(offset);
            }
            // A snapshot still reads it.
            self.log.mark_dead(offset);
        }
        None
    }

    /// Marks all spare chunks dead. Returns their size in bytes.
    pub(crate) fn drop_spare_chunks(&mut self) -> usize {
        let live = self.log.usage().bytes_live;
        for spare in std::mem::take(&mut self.large_strings.spare_chunks) {
            self.log.mark_dead(spare.offset);
        }
        (live - self.log.usage().bytes_live) as usize
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        WorkBudget,
        call::{DbId, UnixMs},
        shard::{Shard, ShardConfig},
        value::StringEncoding,
    };

    const DB: DbId = DbId(0);
    const NOW: UnixMs = UnixMs(1_700_000_000_000);

    #[test]
    fn large_strings_that_are_set_again_move_nothing() {
        // 40 one-megabyte strings are each set ten times in random order. Almost nothing is moved,
        // no value has bytes of another, and all space is freed when idle.
        let config = ShardConfig { is_memory_only: true, ..ShardConfig::default() };
        let (mut shard, mut rng) = (Shard::new(config).unwrap(), fastrand::Rng::with_seed(1));
        let mut seeds = [0_u8; 40];
        let value = |seed: u8| vec![seed; (1 << 20) - usize::from(seed % 3) * 1000];
        for round in 0..400 {
            let at = rng.usize(0..seeds.len());
            seeds[at] = rng.u8(1..);
            let name = at.to_string();
            let key = shard.key(name.as_bytes());
            let old = shard.find(DB, key, NOW);
            shard.put_string(DB, key, old, &value(seeds[at]), None, StringEncoding::Auto).unwrap();
            shard.commit();
            shard
                .run_background(UnixMs(NOW.0 + round), WorkBudget { records: 100, is_idle: false });
        }
        shard.check().unwrap();
        assert!(shard.stats.moved_bytes < 80 << 20, "{}", shard.stats.moved_bytes);
        for (at, seed) in seeds.iter().enumerate().filter(|(_, seed)| **seed > 0) {
            let name = at.to_string();
            let found = shard.find(DB, shard.key(name.as_bytes()), NOW).unwrap();
            assert!(shard.string(found).unwrap().to_vec() == value(*seed));
            shard.remove(DB, shard.key(name.as_bytes()), found);
        }
        for slice in 0..2000 {
            shard.commit();
            let now = UnixMs(NOW.0 + 1000 + slice);
            shard.run_background(now, WorkBudget { records: 100, is_idle: true });
        }
        assert_eq!(shard.usage().log_live_bytes, 0);
        shard.check().unwrap();
    }
}
