//! The order in which a snapshot writes keys that are in memory, and what it releases on the way.
//!
//! The keys of a database are written in the order of their records in the log. In index order each
//! record would be a cache and TLB miss, and no *extent* (the log's unit of allocation) would be
//! finished before the end. A *step* is the keys of one database in one extent. An extent is
//! released after the last step that reads a key, an element, a chunk or a patch in it.

use std::{cell::RefCell, ops::Range};

use eagle_pmem::{Log, test_hooks::sizes};

use crate::{
    call::DbId,
    dash::{Dash, IndexEntry},
    keyspace::{offset_of, prefetch::PrefetchIter},
    shard::Shard,
    value::ValueType,
};

/// The keys are sorted in at most about this many batches, each after a pass over the index. That
/// takes a byte of memory for each key.
const BATCHES_MAX: usize = 16;

/// The step in which a key is written.
pub(super) fn step_of(log: &Log, db: DbId, entry: IndexEntry) -> u64 {
    u64::from(db.0) << u32::BITS | u64::from(log.extent_index(offset_of(entry)))
}

/// Divides the extents into ranges with about a batch of keys each.
pub(super) fn batch_ranges(log: &Log, key_index: &Dash) -> Vec<Range<u32>> {
    let batch_keys = sizes::SNAPSHOT_BATCH_KEYS_MIN.get().max(key_index.len() / BATCHES_MAX);
    let mut counts = Vec::new();
    for (_, entry) in key_index.iter() {
        let index = log.extent_index(offset_of(entry)) as usize;
        counts.resize(counts.len().max(index + 1), 0);
        counts[index] += 1;
    }
    let (mut ranges, mut start, mut keys) = (Vec::new(), 0, 0);
    for (end, count) in (1..).zip(&counts) {
        keys += count;
        if keys >= batch_keys || end as usize == counts.len() {
            ranges.push(start..end);
            (start, keys) = (end, 0);
        }
    }
    ranges
}

/// By extent index: the first step that no longer reads a record which starts there. `None` if
/// a key is damaged: the disk may deliver it later, and its parts are unknown.
pub(super) fn plan_reads(shard: &Shard) -> Option<Vec<u64>> {
    let (log, plan) = (&shard.log, RefCell::new(Vec::new()));
    let add = |record, step: u64| {
        let (index, plan) = (log.extent_index(record) as usize, &mut *plan.borrow_mut());
        plan.resize(plan.len().max(index + 1), 0);
        plan[index] = (step + 1).max(plan[index]);
    };
    let (has_patches, has_elements) = (shard.patches.len() > 0, shard.collections.tables().next());
    let may_have_parts = |entry: &IndexEntry| {
        has_patches
            || entry.tag() == ValueType::LargeString.tag()
            || has_elements.is_some() && entry.tag() != ValueType::String.tag()
    };
    for (db, database) in (0..).map(DbId).zip(shard.databases.iter()) {
        let entries = database.key_index.iter().map(|(_, entry)| entry);
        let entries = entries.inspect(|entry| add(offset_of(*entry), step_of(log, db, *entry)));
        for entry in PrefetchIter::new(log, entries.filter(may_have_parts), offset_of) {
            // Of an excluded key, only this record is read.
            let head = log.is_intact(offset_of(entry)).then(|| log.read(offset_of(entry)))?;
            if !shard.is_foreign_key(head.key()) {
                shard.find_part(head, |part| {
                    add(part, step_of(log, db, entry));
                    false
                });
            }
        }
    }
    Some(plan.into_inner())
}
