//! Splits of index segments that need the keys of *cold* records, which are only in the log's file.
//!
//! A *segment* is a group of buckets of a hash table. Its entries cache enough hash bits for six
//! splits; the next one hashes their keys again. If a record is cold then, the table postpones the
//! split and enlarges the segment's overflow area, which makes its lookups slower. Background work
//! reads the records, one segment at a time, and then splits it.

use ahash::AHashMap;
use eagle_pmem::{CollectionId, Log, PoolOffset, Record};

use super::Availability;
use crate::{
    dash::{Dash, IndexEntry, KeyHash, SegmentId},
    keyspace::offset_of,
    shard::Shard,
    value::elements::shared::field_at,
};

/// The reads that a split awaits at a time.
const PENDING_READS_MAX: usize = 64;

/// A hash table of the shard.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TableId {
    Database(usize),
    Patches,
    Collection(CollectionId),
}

/// Identifies a record even after its space is reused: its offset, and the sequence of its *extent*
/// (the log's unit of allocation).
type RecordId = (PoolOffset, u64);

fn record_id(log: &Log, offset: PoolOffset) -> RecordId {
    (offset, log.extent(log.extent_of(offset)).sequence())
}

/// A record, and the start of a set's member in it; 0 for its key.
type KeyId = (RecordId, u16);

/// A split whose hashes are being collected. The segment may change meanwhile.
struct SplitJob {
    table: TableId,
    segment: SegmentId,
    unread: Vec<KeyId>,
    hashes: AHashMap<KeyId, KeyHash>,
}

/// The state of the postponed splits.
#[derive(Default)]
pub(super) struct PostponedSplits {
    job: Option<SplitJob>,
    /// The segments that have a record which cannot be read.
    failed: Vec<(TableId, SegmentId)>,
}

impl Shard {
    /// Tries the splits again that needed a damaged record.
    pub(crate) fn retry_failed_splits(&mut self) {
        self.walker.splits.failed.clear();
    }

    /// Works on postponed splits, with a budget of about `budget` records. Returns the budget used.
    pub(super) fn continue_postponed_splits(&mut self, budget: usize) -> usize {
        let mut done = 0;
        while done < budget {
            let job = self.walker.splits.job.take();
            let Some(mut job) = job.or_else(|| self.start_split()) else { break };
            let Some(hashed) = self.hash_unread(&mut job, budget - done) else {
                self.walker.splits.failed.push((job.table, job.segment));
                continue;
            };
            done += hashed;
            let is_waiting = !job.unread.is_empty();
            if is_waiting || !self.try_split(&mut job) {
                self.walker.splits.job = Some(job);
            }
            if is_waiting {
                break;
            }
            done += 1;
        }
        done
    }

    fn start_split(&mut self) -> Option<SplitJob> {
        loop {
            let db = self.databases.iter().position(|db| db.key_index.has_postponed_splits());
            let table = db
                .map(TableId::Database)
                .or_else(|| self.patches.table().has_postponed_splits().then_some(TableId::Patches))
                .or_else(|| self.collections.with_postponed_splits().map(TableId::Collection))?;
            let failed = std::mem::take(&mut self.walker.splits.failed);
            let segment = self.change_table(table, |_, index| {
                index.next_postponed_split(|segment| !failed.contains(&(table, segment)))
            });
            self.walker.splits.failed = failed;
            if let Some(segment) = segment.flatten() {
                let (unread, hashes) = Default::default();
                return Some(SplitJob { table, segment, unread, hashes });
            }
        }
    }

    /// Hashes up to `budget` unread records that are in memory, and fetches the next ones. Returns
    /// how many; `None` if one cannot be read.
    fn hash_unread(&self, job: &mut SplitJob, budget: usize) -> Option<usize> {
        let (mut done, mut pending) = (0, 0);
        while done < budget && pending < PENDING_READS_MAX.min(job.unread.len()) {
            let at = job.unread.len() - 1 - pending;
            let id @ (record @ (offset, _), start) = job.unread[at];
            if record_id(&self.log, offset) == record {
                match Availability::fetch(&self.log, offset) {
                    Availability::Ready => {
                        let hash = self.hash_record(job.table, self.log.read(offset), start);
                        job.hashes.extend(hash.map(|hash| (id, hash)));
                    }
                    Availability::Pending => {
                        pending += 1;
                        continue;
                    }
                    Availability::Unreadable => return None,
                }
            }
            job.unread.swap_remove(at);
            done += 1;
        }
        Some(done)
    }

    /// Splits the segment if all its hashes are known, or else lists the records that are missing.
    /// Returns whether the job is over.
    fn try_split(&mut self, job: &mut SplitJob) -> bool {
        let SplitJob { table, segment, unread, hashes } = job;
        self.change_table(*table, |log, index| {
            let is_element = matches!(table, TableId::Collection(_));
            let start = |entry: IndexEntry| if is_element { entry.access_stamp() } else { 0 };
            let id_of = |entry| (record_id(log, offset_of(entry)), start(entry));
            let ids = index.segment_entries(*segment).map(|(_, entry)| id_of(entry));
            unread.extend(ids.filter(|id| !hashes.contains_key(id)));
            // Neighbours share a read. The list is worked on from its end.
            unread.sort_unstable_by(|one, other| other.cmp(one));
            if unread.is_empty() {
                index.finish_postponed_split(*segment, |entry| hashes[&id_of(entry)]);
            }
        });
        unread.is_empty()
    }

    /// The hash by which a table finds a record; `None` if the table no longer exists.
    fn hash_record(&self, table: TableId, record: Record<'_>, start: u16) -> Option<KeyHash> {
        Some(match table {
            TableId::Database(_) => KeyHash::of(self.config.seed, record.key()),
            TableId::Patches => self.patches.hash_of(record),
            TableId::Collection(id) => {
                self.collections.find(id)?.hash_field(field_at(record, start)).hash
            }
        })
    }

    /// Applies `change` to a table; `None` if it no longer exists.
    fn change_table<T>(
        &mut self,
        table: TableId,
        change: impl FnOnce(&Log, &mut Dash) -> T,
    ) -> Option<T> {
        let log = &self.log;
        Some(match table {
            TableId::Database(db) => change(log, &mut self.databases.get_mut(db)?.key_index),
            TableId::Patches => change(log, self.patches.table_mut()),
            TableId::Collection(id) => {
                self.collections.find(id)?;
                self.collections.change(id, |elements| change(log, elements.table().0))
            }
        })
    }
}
