//! Computes digests of data that may be on disk, in rounds of reads ([`crate::tiering`]). A *large*
//! value, which has many records, may take several rounds by itself.

use std::ops::ControlFlow;

use eagle_pmem::{CollectionId, RecordKind};
use sha1::{Digest as _, Sha1};

use super::{DataDigest, digest_entry, digest_next_entry};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    dash::DashCursor,
    keyspace::{FoundKey, offset_of},
    shard::Shard,
    tiering::{ReadAhead, TableScan},
    value::{
        CollectionType, CollectionView, STREAM, StringRef,
        collection::timed::{EXPIRY_PREFIX_BYTES, parse_expiry},
        elements::ElementRef,
        fetch::ValueFetcher,
        large::{CHUNK_BYTES, ChunkedSlice},
        order::ElementOrder,
    },
};

/// How much of a large string one round reads.
const ROUND_STRING_BYTES: usize = 16 * CHUNK_BYTES;

/// The digests in progress.
#[derive(Default)]
pub(crate) struct PendingDigests {
    databases: Vec<DatabaseDigest>,
    values: Vec<ValueDigest>,
}

#[derive(Clone, Copy)]
struct DatabaseDigest {
    db: DbId,
    /// Keys that expire after its start still count.
    now: UnixMs,
    digest: DataDigest,
    cursor: Option<DashCursor>,
}

/// The digest of a large value.
struct ValueDigest {
    /// The value, and the digest that it is added to.
    start: (CollectionId, DataDigest),
    digest: DataDigest,
    /// Where it continues: in a table of elements, or at a byte or an item's rank.
    cursor: Option<DashCursor>,
    index: usize,
    /// What a native type carries from one entry to the next.
    state: u64,
    /// The bytes of a string so far.
    hasher: Sha1,
    is_complete: bool,
}

impl PendingDigests {
    /// Ends the digest of a database, and returns it if it is complete.
    pub(super) fn take_database(&mut self, db: DbId) -> Option<DataDigest> {
        let at = self.databases.iter().position(|pending| pending.db == db)?;
        let pending = self.databases.swap_remove(at);
        pending.cursor.is_none().then_some(pending.digest)
    }

    fn take_pending_value(&mut self, start: (CollectionId, DataDigest)) -> Option<ValueDigest> {
        let at = self.values.iter().position(|pending| pending.start == start)?;
        Some(self.values.swap_remove(at))
    }

    /// The same for a large value that is added to a digest.
    pub(super) fn take_value(
        &mut self,
        id: CollectionId,
        digest: DataDigest,
    ) -> Option<DataDigest> {
        self.take_pending_value((id, digest))
            .filter(|pending| pending.is_complete)
            .map(|pending| pending.digest)
    }
}

impl Shard {
    /// The planner of [`Shard::digest`]. Returns whether the digest is complete.
    pub fn fetch_digest(&self, db: DbId, now: UnixMs) -> bool {
        let find = |all: &[DatabaseDigest]| all.iter().position(|pending| pending.db == db);
        let (at, mut pending) = {
            let all = &mut self.pending_scans().digests.databases;
            let at = find(all).unwrap_or_else(|| {
                all.push(DatabaseDigest {
                    db,
                    now,
                    digest: DataDigest::default(),
                    cursor: Some(DashCursor::START),
                });
                all.len() - 1
            });
            (at, all[at])
        };
        let (table, now) = (&self.databases[usize::from(db.0)].key_index, pending.now);
        self.continue_scan(
            TableScan { table, slot: None, with_patches: true },
            &mut pending.cursor,
            |bucket| {
                let all = bucket
                    .entries
                    .iter()
                    .map(|(pos, entry)| FoundKey::new(&self.log, *pos, *entry));
                let new = all.filter(|found| {
                    !bucket.start.has_passed(self.key(self.record(*found).key()).hashed)
                });
                let keys: Vec<_> = new
                    .filter_map(|found| Some((found, self.start_key_digest(found, now)?)))
                    .collect();
                if !keys
                    .iter()
                    .all(|(found, start)| self.continue_value_digest(*found, *start, now))
                {
                    // Keeps the bucket in memory meanwhile.
                    bucket
                        .entries
                        .iter()
                        .for_each(|(_, entry)| _ = self.log.fetch(offset_of(*entry)));
                    return ControlFlow::Break(());
                }
                for (found, mut digest) in keys {
                    self.digest_value(found, now, &mut digest);
                    pending.digest.combine(&digest.0);
                }
                ControlFlow::Continue(())
            },
        );
        self.pending_scans().digests.databases[at] = pending;
        pending.cursor.is_none()
    }

    /// The planner of [`Shard::value_digest`]. Returns whether the digest is complete.
    pub fn fetch_value_digest(&self, db: DbId, key: KeyRef<'_>, now: UnixMs) -> bool {
        match self.fetch_key(db, key) {
            Some(found) => self.continue_value_digest(found, DataDigest::default(), now),
            None => !self.log.has_missing_records(),
        }
    }

    /// Continues to add a value to a digest, if it is large. Returns whether it is complete.
    fn continue_value_digest(&self, found: FoundKey, start: DataDigest, now: UnixMs) -> bool {
        let head = self.record(found);
        let Some(id) = head.id().filter(|_| head.kind() == RecordKind::Head) else { return true };
        let pending = self.pending_scans().digests.take_pending_value((id, start));
        let mut pending = pending.unwrap_or_else(|| ValueDigest {
            start: (id, start),
            digest: start.with_type_of(found),
            cursor: Some(DashCursor::START),
            index: 0,
            state: 0,
            hasher: Sha1::new(),
            is_complete: false,
        });
        if !pending.is_complete {
            let type_info = found.value_type().collection_type();
            let entries = type_info.and_then(|info| Some((info, self.entries(info, found).ok()?)));
            pending.is_complete = match (self.string(found), entries) {
                (Ok(StringRef::Chunks(chunks)), _) => self.digest_chunks(&chunks, &mut pending),
                (_, Some((info, entries))) if info.element_order == ElementOrder::Position => {
                    self.digest_sequence(found, (info, entries), &mut pending)
                }
                (_, Some((info, _))) => self.digest_elements((info, id), now, &mut pending),
                (_, None) => unreachable!("a large value is a string or a collection"),
            };
        }
        let is_complete = pending.is_complete;
        self.pending_scans().digests.values.push(pending);
        is_complete
    }

    fn digest_chunks(&self, chunks: &ChunkedSlice<'_>, pending: &mut ValueDigest) -> bool {
        let peeker = ValueFetcher::without_reads(&self.log);
        while pending.index < chunks.len() {
            let (start, end) = (pending.index, chunks.len().min(pending.index + CHUNK_BYTES));
            if !peeker.has_all(|| chunks.fetch(&peeker, start..end)) {
                chunks.fetch(
                    &ValueFetcher::for_command(&self.log),
                    start..start + ROUND_STRING_BYTES,
                );
                return false;
            }
            chunks.slice(start, end).for_each(|piece| pending.hasher.update(piece));
            pending.index = end;
        }
        pending.digest.mix_hashed(DataDigest(pending.hasher.finalize_reset().into()));
        true
    }

    /// For a collection that is ordered by position.
    fn digest_sequence(
        &self,
        found: FoundKey,
        (type_info, entries): (&CollectionType, CollectionView<'_>),
        pending: &mut ValueDigest,
    ) -> bool {
        let (fetcher, peeker) =
            (ValueFetcher::for_command(&self.log), ValueFetcher::without_reads(&self.log));
        if pending.index == 0 && type_info.value_type == STREAM.value_type {
            // Its groups come before the entries.
            let len =
                self.stream(Some(found)).map_or(0, |stream| stream.with_fetcher(&fetcher).len());
            if !fetcher.is_complete() {
                return false;
            }
            pending.index = entries.len() - len;
        }
        let target = self.value_defaults.rdb_target;
        entries.with_fetcher(&peeker).for_each_from_rank(pending.index, false, |entry| {
            digest_next_entry(type_info, entry, target, &mut pending.state, &mut pending.digest);
            pending.index += 1;
            ControlFlow::Continue(())
        });
        if let Some(elements) = entries.with_fetcher(&fetcher).element_fetcher() {
            let mut budget = ReadAhead::new(&self.log);
            for entry in elements.entries_of(pending.index..entries.len()) {
                budget.count(entry.offset());
                elements.element(entry);
                if budget.is_spent() {
                    break;
                }
            }
        }
        pending.index == entries.len()
    }

    /// For a collection whose order is no part of its digest.
    fn digest_elements(
        &self,
        (type_info, id): (&CollectionType, CollectionId),
        now: UnixMs,
        pending: &mut ValueDigest,
    ) -> bool {
        let (elements, target) = (self.collections.get(id), self.value_defaults.rdb_target);
        let scan = TableScan { table: elements.field_index(), slot: None, with_patches: false };
        self.continue_scan(scan, &mut pending.cursor, |bucket| {
            for record in bucket.entries.iter().map(|at| ElementRef::read(&self.log, at.1)) {
                let (field, stored) = (record.key(), record.value());
                let (expiry, value) = match record.tag() == ElementOrder::Expiry.tag() {
                    true => (parse_expiry(stored), &stored[EXPIRY_PREFIX_BYTES..]),
                    false => (None, stored),
                };
                if expiry.is_none_or(|at| at > now)
                    && !bucket.start.has_passed(elements.hash_field(field))
                {
                    let digest = &mut pending.digest;
                    digest_entry(type_info, (field, value), expiry.is_some(), target, digest);
                }
            }
            ControlFlow::Continue(())
        });
        pending.cursor.is_none()
    }
}
