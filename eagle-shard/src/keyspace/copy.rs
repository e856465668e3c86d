//! Moves and copies a value to another key or database within one shard (`RENAME`, `MOVE`, `COPY`).
//!
//! The log copies the record. Its dependent records (the *chunks* of a large string, the *elements*
//! of a large collection) carry an id, which the *head* record links to the key. They stay in place
//! for a move, and are copied under a new id for a copy. So does the body of a split value, but
//! a copy merges it with its patches. `reserve_space` returns whether compaction has moved
//! records, in which case the key is looked up again. A *group* of records is atomic with respect
//! to a crash. Values go to another shard in serialized form: [`crate::keyspace::export`].
//!
//! A large collection, which has one record per element, is copied in slices of about
//! [`SLICE_ELEMENTS`] elements. Between them the core does other work, while the keys stay locked.
//! Until the last slice the copy is a *pending import*: it has no head record, and so is invisible
//! to clients. A long string is exported and imported in slices.

use eagle_pmem::{CollectionId, RecordEdit, RecordKind, RecordSizes, layout::record_bytes_max};

use super::change::KeyEvent;
use crate::{
    ExportCursor, ExportedValue,
    call::{DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::{FoundKey, NewValue},
    shard::Shard,
    tiering::PlannedValue,
    value::{
        ValueType,
        large::{CHUNK_BYTES, HEAD_VALUE_BYTES, id_of, large_string_bytes_max},
        large_collection_id,
    },
};

/// Elements copied per slice, exceeded by at most one bucket: about 100 us.
const SLICE_ELEMENTS: usize = 256;
/// Size in bytes above which a slice ends after the current bucket.
const SLICE_BYTES: usize = 64 << 10;

/// The result of a copy, or of one slice of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CopyProgress {
    /// Nothing was copied: the source is gone, or the destination exists and must not be replaced.
    Nothing,
    /// The copy is complete.
    Complete,
    /// The next slice begins here.
    Partial(ExportCursor),
}

impl Shard {
    /// Looks up the destination of a copy or a move. That is a use of it only if the source exists.
    pub(crate) fn find_destination(
        &mut self,
        from: (DbId, KeyRef<'_>),
        to: (DbId, KeyRef<'_>),
        now: UnixMs,
    ) -> Option<FoundKey> {
        let found = self.peek(to.0, to.1, now)?;
        let has_source = self.is_visible(from.0, from.1, now);
        Some(if has_source { self.record_access(to.0, found) } else { found })
    }

    /// Moves a value and its expiry to another key or database, replacing any value there:
    /// `RENAME`, `MOVE`. `found` is the source.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    ///
    /// # Panics
    /// If source and destination are the same.
    pub fn move_key(
        &mut self,
        from: (DbId, KeyRef<'_>),
        found: FoundKey,
        to: (DbId, KeyRef<'_>),
    ) -> Result<(), Error> {
        assert!(from.0 != to.0 || from.1.bytes != to.1.bytes, "a key cannot move onto itself");
        let bytes = self.renamed_bytes_max(found, to.1) + self.log.delete_bytes(found.offset());
        let found = if self.reserve_space(bytes)? {
            self.find_after_reserve(from.0, from.1)
        } else {
            found
        };
        let expiry = self.expiry(found);
        self.remove_from_index(from.0, from.1.hashed, found);
        self.log.begin_group(bytes);
        let (offset, value_type) = self.append_renamed(found, to);
        let old = self.find_even_if_expired(to.0, to.1);
        self.link_record(to.0, to.1, old, offset, value_type, expiry);
        self.log.delete(found.offset());
        self.log.end_group();
        self.schedule_moved_hash(to, value_type);
        self.notify_replaced(to, old);
        Ok(())
    }

    /// Copies a value and its expiry to another key or database, replacing any value there: `COPY`.
    /// `found` is the source.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    ///
    /// # Panics
    /// If source and destination are the same.
    pub fn copy_key(
        &mut self,
        from: (DbId, KeyRef<'_>),
        found: FoundKey,
        to: (DbId, KeyRef<'_>),
    ) -> Result<(), Error> {
        assert!(from.0 != to.0 || from.1.bytes != to.1.bytes, "a key cannot be copied onto itself");
        let record = self.record(found);
        let has_id = record.id().is_some();
        let bytes = match (found.value_type(), large_collection_id(record)) {
            (ValueType::LargeString, _) => {
                self.large_string_copy_bytes(found.offset(), to.1.bytes.len())
            }
            (_, Some(id)) => return self.copy_collection(found, to, id),
            (_, None) if has_id => self.merged_bytes_max(found, to.1),
            (_, None) => record_bytes_max(to.1.bytes.len(), record.value().len()),
        };
        let longest = match found.value_type() {
            ValueType::LargeString => large_string_bytes_max(to.1.bytes.len(), 1),
            _ => bytes,
        };
        let may_have_moved = self.reserve_records(RecordSizes { bytes, longest })?;
        let found = if may_have_moved { self.find_after_reserve(from.0, from.1) } else { found };
        let expiry = self.expiry(found);
        self.log.begin_unbounded_group();
        let (offset, value_type) = match found.value_type() {
            ValueType::LargeString => {
                let id = self.copy_chunks(found.offset());
                let record = self.record(found);
                let (tag, head) = (
                    record.tag(),
                    <[u8; HEAD_VALUE_BYTES]>::try_from(record.value()).expect("a head's bytes"),
                );
                let (value_type, kind) = (ValueType::LargeString, RecordKind::Head);
                let new = NewValue { value_type, kind, tag, expiry, id: Some(id), value: &[&head] };
                (self.log.append(&self.record_parts(to.0, to.1, new)), value_type)
            }
            _ if has_id => self.append_merged(found, to, expiry),
            value_type => {
                let db = Some(self.databases.stored_db(usize::from(to.0.0)));
                let edit = RecordEdit { key: Some(to.1.bytes), db, ..RecordEdit::default() };
                (self.log.append_copy(found.offset(), &edit), value_type)
            }
        };
        let old = self.find_even_if_expired(to.0, to.1);
        self.link_record(to.0, to.1, old, offset, value_type, expiry);
        self.log.end_group();
        self.schedule_moved_hash(to, value_type);
        self.notify_replaced(to, old);
        Ok(())
    }

    /// Emits the `new` event for a key that replaces another, as Redis does.
    pub(crate) fn notify_replaced(&mut self, (db, key): (DbId, KeyRef<'_>), old: Option<FoundKey>) {
        if old.is_some() {
            self.notify(db, key, KeyEvent::NEW);
        }
    }

    /// Copies a large collection: its elements under a new id, then a head record.
    fn copy_collection(
        &mut self,
        found: FoundKey,
        to: (DbId, KeyRef<'_>),
        source: CollectionId,
    ) -> Result<(), Error> {
        let (value_type, expiry) = (found.value_type(), self.expiry(found));
        let mut next = Some(ExportCursor::START);
        while let Some(cursor) = next {
            next = self.copy_elements(source, (value_type, expiry), to, cursor)?;
        }
        Ok(())
    }

    /// Whether a copy of this key's value takes more than one slice.
    #[must_use]
    pub fn is_copied_in_slices(&self, db: DbId, key: KeyRef<'_>) -> bool {
        let Some(found) = self.find_even_if_expired(db, key) else { return false };
        match large_collection_id(self.record(found)).map(|id| self.collections.get(id)) {
            Some(elements) => {
                elements.len() > SLICE_ELEMENTS
                    || elements.memory_usage(&self.log) > self.slice_limits.reply_bytes
            }
            None => self.is_long_string(found),
        }
    }

    /// The elements and bytes of a slice.
    fn copy_limits(&self) -> (usize, usize) {
        let limits = &self.slice_limits;
        (SLICE_ELEMENTS.min(limits.slice_entries), SLICE_BYTES.min(limits.slice_bytes))
    }

    /// Whether a value is a string with too many records for one turn. Holes do not count.
    fn is_long_string(&self, found: FoundKey) -> bool {
        let records_max = self.slice_limits.string_bytes / CHUNK_BYTES;
        found.value_type() == ValueType::LargeString
            && self.large_strings.records_of(id_of(self.record(found))).nth(records_max).is_some()
    }

    /// Like [`Shard::copy_key`], but copies only the slice at `cursor`; the first is at
    /// [`ExportCursor::START`]. The keys must stay locked until the last.
    ///
    /// # Errors
    /// Out of memory. Earlier slices are discarded.
    ///
    /// # Panics
    /// If source and destination are the same.
    pub fn copy_slice(
        &mut self,
        from: (DbId, KeyRef<'_>),
        to: (DbId, KeyRef<'_>),
        replace: bool,
        cursor: ExportCursor,
        now: UnixMs,
    ) -> Result<CopyProgress, Error> {
        assert!(from.0 != to.0 || from.1.bytes != to.1.bytes, "a key cannot be copied onto itself");
        let is_first = cursor == ExportCursor::START;
        eagle_pmem::reached!("copy_continues", !is_first);
        let (old, found) = if is_first {
            (self.find_destination(from, to, now), self.find_for_read(from.0, from.1, now))
        } else {
            (self.peek(to.0, to.1, now), self.peek(from.0, from.1, now))
        };
        let Some(found) = found.filter(|_| old.is_none() || replace) else {
            self.abort_import(to.0, to.1);
            return Ok(CopyProgress::Nothing);
        };
        if self.is_long_string(found)
            && (is_first || self.pending_import(to.0, to.1, None).is_some())
        {
            let slice = self.export(found, cursor);
            self.import_slice(to.0, to.1, &slice)?;
            let next = ExportedValue::next_slice(slice.as_bytes());
            return Ok(next.map_or(CopyProgress::Complete, CopyProgress::Partial));
        }
        let source = large_collection_id(self.record(found));
        if !is_first && (source.is_none() || self.pending_import(to.0, to.1, source).is_none()) {
            // The source was replaced by another value, for example by a database swap.
            self.abort_import(to.0, to.1);
            return Ok(CopyProgress::Nothing);
        }
        let Some(source) = source else {
            return self.copy_key(from, found, to).map(|()| CopyProgress::Complete);
        };
        let next =
            self.copy_elements(source, (found.value_type(), self.expiry(found)), to, cursor)?;
        Ok(next.map_or(CopyProgress::Complete, CopyProgress::Partial))
    }

    /// Copies the elements of the slice at `cursor`, and writes the head record after the last.
    /// Returns the next cursor.
    fn copy_elements(
        &mut self,
        source: CollectionId,
        (value_type, expiry): (ValueType, Option<UnixMs>),
        to: (DbId, KeyRef<'_>),
        cursor: ExportCursor,
    ) -> Result<Option<ExportCursor>, Error> {
        if cursor == ExportCursor::START {
            self.start_import(to.0, to.1, Some(source), value_type);
        }
        let mut slice = Vec::with_capacity(2 * SLICE_ELEMENTS);
        let limits = self.copy_limits();
        let (_, bytes) = self.collections.get(source).scan_entries(
            &self.log,
            cursor.cursor(),
            limits,
            &mut slice,
        );
        let reserved = self.reserve_space(bytes + record_bytes_max(to.1.bytes.len(), 0));
        if reserved.is_err() {
            self.abort_import(to.0, to.1);
        }
        reserved?;
        // Records may have moved.
        slice.clear();
        let (next, _) = self.collections.get(source).scan_entries(
            &self.log,
            cursor.cursor(),
            limits,
            &mut slice,
        );
        let id = self
            .pending_import(to.0, to.1, Some(source))
            .expect("its first slice was copied before");
        let log = &mut self.log;
        self.collections.change(id, |copy| copy.add_copies(log, &slice));
        let next = ExportCursor::after(next);
        if next.is_none() {
            self.finish_import(to.0, to.1, value_type, expiry);
        }
        Ok(next)
    }
}

impl PlannedValue<'_> {
    /// Fetches what [`Shard::copy_slice`] will read of this value and of its partial copy.
    pub(crate) fn fetch_copy(&self, to: (DbId, KeyRef<'_>), cursor: ExportCursor) {
        if self.shard.is_long_string(self.found) {
            return self.fetch_export(cursor);
        }
        let Some(source) = self.elements() else { return self.fetch_all() };
        let records = source.slice(cursor.cursor(), self.shard.copy_limits());
        let id = self.shard.pending_import(to.0, to.1, self.collection_id());
        if let Some(id) = id.filter(|_| cursor != ExportCursor::START) {
            let mut changes = self.shard.collections.get(id).with_fetcher(source.fetcher).changes();
            for record in records {
                let is_ordered = source.table.order().is_in_ordered_index(record.record());
                changes.insert_copy(record.key(), record.value(), is_ordered);
            }
            changes.finish();
        }
    }
}
