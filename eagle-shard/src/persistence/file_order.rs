//! Reading many records in the order of the log's file, for the readers that wait for the disk:
//! recovery, resharding and snapshots.
//!
//! The index is in hash order, in which each record would cost a round trip to the disk. In file
//! order and with read-ahead, they come at the disk's sequential rate. A value may have *dependent
//! records* besides its key's: the *elements* of a large collection, the *chunks* of a large
//! string, or the *patch* (recent changes) of a small collection.

use eagle_pmem::{Log, PoolOffset, RecordKind};

use crate::{
    dash::{Dash, EntryPos, HashedKey, IndexEntry},
    keyspace::{FoundKey, offset_of},
    shard::Shard,
    value::{ValueType, is_collection_head, large::CHUNK_BYTES, patch::split::is_split},
};

/// What is read ahead of a record whose header and key are needed.
pub(crate) const KEY_BYTES: u64 = 256;
/// The same if its value is needed too. The index does not tell a record's length.
pub(crate) const VALUE_BYTES: u64 = 16 << 10;
/// The same for an element or a patch.
pub(crate) const ELEMENT_BYTES: u64 = 4 << 10;

/// The entries are sorted in at most this many passes, so that this takes a fraction of the index's
/// memory.
const PASSES_MAX: usize = 32;
/// The minimum number of entries in a pass.
const PASS_ENTRIES_MIN: usize = 1 << 14;
/// The number of keys whose dependent records are read ahead together.
const BATCH_KEYS: usize = 256;
/// A batch ends early once it has this many dependent records, which must stay in the page cache
/// until they are used.
const BATCH_RECORDS_MAX: usize = 1 << 14;

/// An index entry and its location.
pub(crate) type LocatedEntry = (EntryPos, IndexEntry);

/// A cursor over index entries in file order, which reads their records ahead.
pub(crate) struct FileOrderCursor<F> {
    /// Yields the entries, the same at each call.
    entries: F,
    pass_len: usize,
    record_bytes: u64,
    /// The entries of the current pass, and the index of the next one.
    sorted: Vec<LocatedEntry>,
    next: usize,
    /// The lowest offset of the next pass; `None` after the last.
    next_pass_from: Option<u64>,
}

impl<F: Fn() -> I, I: Iterator<Item = LocatedEntry>> FileOrderCursor<F> {
    /// A cursor over at most `len` entries, of whose records `record_bytes` are needed.
    pub(crate) fn new(len: usize, record_bytes: u64, entries: F) -> Self {
        let pass_len = len.div_ceil(PASSES_MAX).max(PASS_ENTRIES_MIN);
        Self {
            entries,
            pass_len,
            record_bytes,
            sorted: Vec::new(),
            next: 0,
            next_pass_from: Some(0),
        }
    }

    /// The next entry.
    pub(crate) fn next(&mut self, log: &Log) -> Option<LocatedEntry> {
        if self.next == self.sorted.len() {
            let from = self.next_pass_from?;
            self.sort_next_pass(from);
        }
        let (position, record_bytes) = ((&self.sorted[..], self.next), self.record_bytes);
        log.read_ahead_at(position, |(_, entry)| offset_of(*entry), record_bytes);
        let entry = *self.sorted.get(self.next)?;
        self.next += 1;
        Some(entry)
    }

    /// Selects the entries with the lowest offsets from `from` on, and sorts them.
    fn sort_next_pass(&mut self, from: u64) {
        let (sorted, mut end) = (&mut self.sorted, None);
        sorted.clear();
        for located in (self.entries)() {
            if !(from..end.unwrap_or(u64::MAX)).contains(&located.1.offset()) {
                continue;
            }
            sorted.push(located);
            if sorted.len() == 2 * self.pass_len {
                sorted.select_nth_unstable_by_key(self.pass_len, |(_, entry)| entry.offset());
                end = Some(sorted[self.pass_len].1.offset());
                sorted.truncate(self.pass_len);
            }
        }
        // Entries that share a record must be in the same pass.
        sorted.retain(|(_, entry)| Some(entry.offset()) != end);
        // In a set, the stamp is a member's position in its record.
        sorted.sort_unstable_by_key(|(_, entry)| (entry.offset(), entry.access_stamp()));
        (self.next, self.next_pass_from) = (0, end);
    }

    /// Replaces `batch` by the next keys, and reads their dependent records ahead. Returns false
    /// after the last key.
    pub(crate) fn next_keys(&mut self, shard: &Shard, batch: &mut Vec<LocatedEntry>) -> bool {
        let (mut small, mut bodies, mut chunks) = (Vec::new(), Vec::new(), Vec::new());
        batch.clear();
        while batch.len() < BATCH_KEYS
            && small.len() + chunks.len() * (CHUNK_BYTES / ELEMENT_BYTES as usize)
                < BATCH_RECORDS_MAX
            && let Some((pos, entry)) = self.next(&shard.log)
        {
            batch.push((pos, entry));
            if entry.tag() != ValueType::String.tag() && shard.log.is_intact(offset_of(entry)) {
                let found = FoundKey::new(&shard.log, pos, entry);
                let records = if is_split(shard.record(found)) { &mut bodies } else { &mut small };
                shard.collect_dependent_records(found, records, &mut chunks);
            }
        }
        read_ahead_unsorted(&shard.log, &mut small, ELEMENT_BYTES);
        read_ahead_unsorted(&shard.log, &mut bodies, VALUE_BYTES);
        read_ahead_unsorted(&shard.log, &mut chunks, CHUNK_BYTES as u64 + KEY_BYTES);
        !batch.is_empty()
    }
}

/// The entries, in file order and with read-ahead if the log reads from the disk. There are at most
/// `len`.
pub(crate) fn in_read_order<'a, I: Iterator<Item = LocatedEntry> + 'a>(
    log: &'a Log,
    (len, record_bytes): (usize, u64),
    entries: impl Fn() -> I + 'a,
) -> impl Iterator<Item = LocatedEntry> + 'a {
    let mut unsorted = (!log.reads_from_disk()).then(&entries);
    let mut cursor = FileOrderCursor::new(len, record_bytes, entries);
    std::iter::from_fn(move || match &mut unsorted {
        Some(unsorted) => unsorted.next(),
        None => cursor.next(log),
    })
}

/// Sorts offsets, and starts reading the first `record_bytes` of their records.
pub(crate) fn read_ahead_unsorted(log: &Log, offsets: &mut [PoolOffset], record_bytes: u64) {
    if log.reads_from_disk() {
        offsets.sort_unstable();
        log.read_ahead(offsets.iter().copied(), record_bytes);
    }
}

/// Adds the records that looking up a hash in an index may read.
pub(crate) fn collect_candidates(index: &Dash, hashed: HashedKey, offsets: &mut Vec<PoolOffset>) {
    index.find(hashed, |entry| {
        offsets.push(offset_of(entry));
        false
    });
}

impl Shard {
    /// Adds the offsets of a value's chunks to `chunks`, and of its other records to `small`.
    fn collect_dependent_records(
        &self,
        found: FoundKey,
        small: &mut Vec<PoolOffset>,
        chunks: &mut Vec<PoolOffset>,
    ) {
        let record = self.record(found);
        let Some(id) = record.id() else { return };
        if record.kind() != RecordKind::Head {
            self.patches.collect_candidates(id, small);
        } else if is_collection_head(record) {
            let elements = self.collections.get(id);
            // More might leave the page cache before they are used. Their reader reads ahead.
            if elements.field_index().len() <= BATCH_RECORDS_MAX {
                small.extend(elements.offsets());
            }
        } else {
            chunks.extend(self.large_strings.records_of(id));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{dash::KeyHash, shard::ShardConfig};

    #[test]
    fn a_cursor_yields_each_entry_once_in_file_order() {
        // The sizes are around those at which a pass is full. Three entries share each record.
        let shard = Shard::new(ShardConfig::default()).unwrap();
        for len in [0, 1, 2 * PASS_ENTRIES_MIN - 1, 2 * PASS_ENTRIES_MIN, 5 * PASS_ENTRIES_MIN + 7]
        {
            let (mut index, hash) = (Dash::new(), |raw: u64| KeyHash::of(1, &raw.to_le_bytes()));
            for raw in 0..len as u64 {
                let hashed = HashedKey::of_element(hash(raw));
                let rehash = |entry: IndexEntry| hash(entry.offset() * 3 + u64::from(entry.tag()));
                index.insert(hashed, IndexEntry::new(raw / 3, (raw % 3) as u8), rehash);
            }
            let mut cursor = FileOrderCursor::new(len, KEY_BYTES, || index.iter());
            let found = std::iter::from_fn(|| cursor.next(&shard.log));
            let expected = (0..len as u64).map(|raw| raw / 3);
            assert!(found.map(|(_, entry)| entry.offset()).eq(expected), "{len} entries");
        }
    }
}
