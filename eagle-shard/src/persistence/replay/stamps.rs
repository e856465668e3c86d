//! The access stamp (LRU time or LFU count) of a key whose record is replayed.
//!
//! The log has no stamps, so they come from the *checkpoint*, the saved index. A key that was only
//! moved by compaction keeps its stamp. One that was written is at least as hot as a new key.

use super::{LogReplay, RecordOwner, ReplayedRecord};
use crate::{call::UnixMs, dash::IndexEntry, memory::access_time::AccessMetric};

impl LogReplay {
    /// The stamp for a record that replaces the entry `old`. Only keys have one.
    #[inline]
    pub(super) fn access_stamp(
        &self,
        replayed: &ReplayedRecord,
        old: Option<IndexEntry>,
        (metric, now): (AccessMetric, UnixMs),
    ) -> u16 {
        let RecordOwner::Database(db) = replayed.owner else { return 0 };
        let initial = metric.initial_stamp(now);
        let is_moved = self.scan.is_before_checkpoint(replayed.version);
        if replayed.value_type.is_none() || !is_moved && metric == AccessMetric::Lru {
            return initial;
        }
        let stale = || self.changes.as_ref()?.stale_stamps.get(db)?.get(replayed.hashed?);
        let is_kept =
            |stamp: &u16| is_moved || metric.coldness(*stamp, now) < metric.coldness(initial, now);
        old.map(IndexEntry::access_stamp).or_else(stale).filter(is_kept).unwrap_or(initial)
    }
}
