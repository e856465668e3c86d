//! Moves and copies a value to another key or database within one shard (`RENAME`, `MOVE`, `COPY`).
//!
//! The log copies the record. Its dependent records (chunks, elements) stay in place for a move,
//! and are copied under a new id for a copy. A packed collection is merged with its patch. Values
//! go to another shard in serialized form: [`crate::keyspace::export`].
//!
//! A large collection is copied in slices of about [`SLICE_ELEMENTS`] elements. Between them the
//! core does other work, while the keys stay locked. Until the last slice the copy is a pending
//! import, invisible to clients.

use eagle_pmem::{CollectionId, Edit, Kind, layout::record_bytes_max};

use super::change::Event;
use crate::{
    ExportCursor,
    call::{DbId, Key, UnixMs},
    error::Error,
    keyspace::{Found, NewValue},
    shard::Shard,
    value::{
        Form, collection_of,
        large::{HEAD_BYTES, large_bytes_max},
    },
};

/// Elements copied per slice, exceeded by at most one bucket: about 100 us.
const SLICE_ELEMENTS: usize = 256;
/// Size in bytes above which a slice ends after the current bucket.
const SLICE_BYTES: usize = 64 << 10;

/// The result of a copy, or of one slice of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Copied {
    /// Nothing was copied: the source is gone, or the destination exists and must not be replaced.
    Nothing,
    /// The copy is complete.
    Whole,
    /// The next slice begins here.
    Until(ExportCursor),
}

impl Shard {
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
        from: (DbId, Key<'_>),
        found: Found,
        to: (DbId, Key<'_>),
    ) -> Result<(), Error> {
        assert!(from.0 != to.0 || from.1.bytes != to.1.bytes, "a key cannot move onto itself");
        let value_len = self.record(found).value().len() + self.patch_bytes(found);
        let bytes =
            record_bytes_max(to.1.bytes.len(), value_len) + self.log.delete_bytes(found.offset());
        let found = if self.make_room(bytes)? { self.find_again(from.0, from.1) } else { found };
        let expiry = self.expiry(found);
        self.unlink(from.0, from.1.hashed, found);
        self.log.begin_group(bytes);
        let offset = if self.takes_patches(found) {
            self.append_folded(found, to, expiry)
        } else {
            let space = self.databases.space(usize::from(to.0.0));
            let edit = Edit { key: Some(to.1.bytes), db: Some(space), ..Edit::default() };
            self.log.append_copy(found.offset(), &edit)
        };
        let old = self.peek(to.0, to.1);
        self.point(to.0, to.1, old, offset, found.form(), expiry);
        self.log.delete(found.offset());
        self.log.end_group();
        self.replaced(to, old);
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
        from: (DbId, Key<'_>),
        found: Found,
        to: (DbId, Key<'_>),
    ) -> Result<(), Error> {
        assert!(from.0 != to.0 || from.1.bytes != to.1.bytes, "a key cannot be copied onto itself");
        let record = self.record(found);
        let bytes = match (found.form(), collection_of(record)) {
            (Form::LargeString, _) => self.copy_bytes(found.offset(), to.1.bytes.len()),
            (_, Some(id)) => return self.copy_collection(found, to, id),
            (Form::Collection(_), None) if record.id().is_some() => {
                let (old, expiry) = (self.peek(to.0, to.1), self.expiry(found));
                self.put_folded(found, to, old, expiry)?;
                self.replaced(to, old);
                return Ok(());
            }
            (_, None) => record_bytes_max(to.1.bytes.len(), record.value().len()),
        };
        let longest = match found.form() {
            Form::LargeString => large_bytes_max(to.1.bytes.len(), 1),
            _ => bytes,
        };
        let (moved, lie) = self.make_room_for_each(bytes, std::iter::once(longest))?;
        let found = if moved { self.find_again(from.0, from.1) } else { found };
        let expiry = self.expiry(found);
        lie.begin_group(&mut self.log, bytes);
        let offset = match found.form() {
            Form::String | Form::Collection(_) => {
                let space = self.databases.space(usize::from(to.0.0));
                let edit = Edit { key: Some(to.1.bytes), db: Some(space), ..Edit::default() };
                self.log.append_copy(found.offset(), &edit)
            }
            Form::LargeString => {
                let id = self.copy_chunks(found.offset());
                let record = self.record(found);
                let (tag, head) = (
                    record.tag(),
                    <[u8; HEAD_BYTES]>::try_from(record.value()).expect("a head's bytes"),
                );
                let (form, kind) = (Form::LargeString, Kind::Head);
                let new = NewValue { form, kind, tag, expiry, id: Some(id), value: &[&head] };
                self.log.append(&self.parts(to.0, to.1, new))
            }
        };
        let old = self.peek(to.0, to.1);
        self.point(to.0, to.1, old, offset, found.form(), expiry);
        self.log.end_group();
        self.replaced(to, old);
        Ok(())
    }

    /// Emits the `new` event for a key that replaces another, as Redis does.
    pub(crate) fn replaced(&mut self, (db, key): (DbId, Key<'_>), old: Option<Found>) {
        if old.is_some() {
            self.changed(db, key, Event::NEW);
        }
    }

    /// Copies a large collection: its elements under a new id, then a head record.
    fn copy_collection(
        &mut self,
        found: Found,
        to: (DbId, Key<'_>),
        source: CollectionId,
    ) -> Result<(), Error> {
        let (form, expiry) = (found.form(), self.expiry(found));
        let mut next = Some(ExportCursor::START);
        while let Some(cursor) = next {
            next = self.copy_elements(source, (form, expiry), to, cursor)?;
        }
        Ok(())
    }

    /// Whether a copy of this key's value takes more than one slice.
    #[must_use]
    pub fn is_copied_in_slices(&self, db: DbId, key: Key<'_>) -> bool {
        let collection = self.peek(db, key).and_then(|found| collection_of(self.record(found)));
        collection.is_some_and(|id| self.collections.get(id).len() > SLICE_ELEMENTS)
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
        from: (DbId, Key<'_>),
        to: (DbId, Key<'_>),
        replace: bool,
        cursor: ExportCursor,
        now: UnixMs,
    ) -> Result<Copied, Error> {
        assert!(from.0 != to.0 || from.1.bytes != to.1.bytes, "a key cannot be copied onto itself");
        let is_first = cursor == ExportCursor::START;
        let is_free = replace || !self.exists(to.0, to.1, now);
        let found = if is_first {
            self.find_read(from.0, from.1, now)
        } else {
            self.find(from.0, from.1, now)
        };
        let Some(found) = found.filter(|_| is_free) else {
            self.abandon(to.0, to.1);
            return Ok(Copied::Nothing);
        };
        let source = collection_of(self.record(found));
        if !is_first && (source.is_none() || self.arrival(to.0, to.1, source).is_none()) {
            // The source was replaced by another value, for example by a database swap.
            self.abandon(to.0, to.1);
            return Ok(Copied::Nothing);
        }
        let Some(source) = source else {
            return self.copy_key(from, found, to).map(|()| Copied::Whole);
        };
        let next = self.copy_elements(source, (found.form(), self.expiry(found)), to, cursor)?;
        Ok(next.map_or(Copied::Whole, Copied::Until))
    }

    /// Copies the elements of the slice at `cursor`, and writes the head record after the last.
    /// Returns the next cursor.
    fn copy_elements(
        &mut self,
        source: CollectionId,
        (form, expiry): (Form, Option<UnixMs>),
        to: (DbId, Key<'_>),
        cursor: ExportCursor,
    ) -> Result<Option<ExportCursor>, Error> {
        if cursor == ExportCursor::START {
            self.begin_arrival(to.0, to.1, Some(source), form);
        }
        let mut slice = Vec::with_capacity(2 * SLICE_ELEMENTS);
        let most = (SLICE_ELEMENTS, SLICE_BYTES);
        let (_, bytes) =
            self.collections.get(source).slice(&self.log, cursor.cursor(), most, &mut slice);
        let room = self.make_room(bytes + record_bytes_max(to.1.bytes.len(), 0));
        if room.is_err() {
            self.abandon(to.0, to.1);
        }
        room?;
        // Records may have moved.
        slice.clear();
        let (next, _) =
            self.collections.get(source).slice(&self.log, cursor.cursor(), most, &mut slice);
        let id = self.arrival(to.0, to.1, Some(source)).expect("its first slice was copied before");
        let log = &mut self.log;
        self.collections.change(id, |copy| copy.add_copies(log, &slice));
        let next = ExportCursor::behind(next);
        if next.is_none() {
            self.end_arrival(to.0, to.1, form, expiry);
        }
        Ok(next)
    }
}
