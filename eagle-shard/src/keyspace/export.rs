//! Export and import of a value between shards of one node, serialized in slices.
//!
//! ```text
//!  0      1          2        10       18
//!  ├──────┼──────────┼────────┼────────┼──────┤
//!  │ form │ encoding │ expiry │ cursor │ body │    expiry: unix milliseconds, all ones for none
//!  └──────┴──────────┴────────┴────────┴──────┘    cursor: start of the next slice, 0 in the last
//! ```
//!
//! `encoding` and `body` depend on the form. A string has its encoding and its bytes. A packed
//! collection has 0 and its items as stored. A large collection has [`FIRST`] or [`FURTHER`] and
//! elements: length-prefixed fields and values, with the element's tag before the value if elements
//! are ordered by position. Only large collections need more than one slice. Each has about
//! [`SLICE_ELEMENTS`] elements and costs either shard less than a millisecond.
//!
//! Received slices accumulate in a *pending import*: a collection without a head record, invisible
//! to clients. The last slice adds the head. Both keys are locked meanwhile, so nothing changes
//! under the cursor. If the source disappears anyway (flush, expiry), the import is aborted. A copy
//! within a shard also works in slices: [`crate::keyspace::copy`].

use eagle_pmem::{CollectionId, layout::record_bytes_max};

use crate::{
    call::{DbId, Key, UnixMs},
    dash::Cursor,
    error::Error,
    keyspace::{Found, offset_of},
    shard::Shard,
    value::{
        Encoding, Entry, Form,
        collection::timed::with_time,
        collection_of,
        elements::{Elements, element_bytes_max},
        order::Order,
        packed::Packed,
        patch::Patched,
    },
};

/// Bytes before the body.
const HEADER_BYTES: usize = 18;
const ENCODING_AT: usize = 1;
const EXPIRY_AT: usize = 2;
const CURSOR_AT: usize = 10;

/// The expiry of a value that does not expire.
const NO_EXPIRY: u64 = u64::MAX;

/// The encoding of a packed collection.
const PACKED: u8 = 0;
/// The encoding of the first slice of a large collection.
const FIRST: u8 = 1;
/// The encoding of its later slices.
const FURTHER: u8 = 2;

/// Elements in a slice. It may be exceeded by at most one bucket.
const SLICE_ELEMENTS: usize = 1024;
/// Size in bytes above which a slice ends after the current bucket.
const SLICE_BYTES: usize = 128 << 10;

/// A serialized value with its expiry, or a slice of it, for another shard of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Exported(Vec<u8>);

/// The position at which the export of a large value resumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExportCursor(Cursor);

impl ExportCursor {
    /// The beginning.
    pub const START: Self = Self(Cursor::START);

    /// Converts a raw number; `None` if it is not a valid cursor.
    #[must_use]
    pub fn from_raw(raw: u64) -> Option<Self> {
        Cursor::from_raw(raw).map(Self)
    }

    /// Its number.
    #[must_use]
    pub fn raw(self) -> u64 {
        self.0.raw()
    }

    /// The scan cursor in the element table.
    pub(crate) fn cursor(self) -> Cursor {
        self.0
    }

    /// The slice after the one that ended at `cursor`; `None` at the end.
    pub(crate) fn behind(cursor: Cursor) -> Option<Self> {
        (cursor != Cursor::START).then_some(Self(cursor))
    }
}

impl Exported {
    fn new(form: Form, encoding: u8, expiry: Option<UnixMs>) -> Self {
        let mut bytes = vec![0; HEADER_BYTES];
        bytes[0] = form.number();
        bytes[ENCODING_AT] = encoding;
        bytes[EXPIRY_AT..CURSOR_AT]
            .copy_from_slice(&expiry.map_or(NO_EXPIRY, |at| at.0).to_le_bytes());
        Self(bytes)
    }

    /// Wraps bytes from [`Exported::as_bytes`]; `None` if they are invalid.
    #[must_use]
    pub fn from_bytes(bytes: Vec<u8>) -> Option<Self> {
        let (form, encoding) = (bytes.get(..HEADER_BYTES)?[0], bytes[ENCODING_AT]);
        let is_one = match Form::known(form)? {
            Form::String => Encoding::from_byte(encoding).is_some(),
            Form::LargeString => false,
            Form::Collection(_) => encoding <= FURTHER,
        };
        is_one.then_some(Self(bytes))
    }

    /// The serialized bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Reads the cursor of the next slice from the bytes of [`Exported::as_bytes`]; `None` if this
    /// is the last slice.
    ///
    /// # Panics
    /// If the bytes are not an exported value.
    #[must_use]
    pub fn next_slice(bytes: &[u8]) -> Option<ExportCursor> {
        let cursor = number(bytes, CURSOR_AT);
        (cursor != 0)
            .then(|| ExportCursor::from_raw(cursor).expect("the cursor comes from an export"))
    }

    fn set_next(&mut self, cursor: Cursor) {
        self.0[CURSOR_AT..HEADER_BYTES].copy_from_slice(&cursor.raw().to_le_bytes());
    }

    fn form(&self) -> Form {
        Form::of_number(self.0[0])
    }

    fn encoding(&self) -> u8 {
        self.0[ENCODING_AT]
    }

    fn expiry(&self) -> Option<UnixMs> {
        let expiry = number(&self.0, EXPIRY_AT);
        (expiry != NO_EXPIRY).then_some(UnixMs(expiry))
    }

    fn body(&self) -> &[u8] {
        &self.0[HEADER_BYTES..]
    }

    fn push(&mut self, part: &[u8]) {
        let len = u32::try_from(part.len()).expect("a record's parts are below 1 GiB");
        self.0.extend_from_slice(&len.to_le_bytes());
        self.0.extend_from_slice(part);
    }

    /// Appends the value of an element that is ordered by position, and may hold many items.
    fn push_tagged(&mut self, tag: u8, value: &[u8]) {
        let len = u32::try_from(value.len() + 1).expect("a record's parts are below 1 GiB");
        self.0.extend_from_slice(&len.to_le_bytes());
        self.0.push(tag);
        self.0.extend_from_slice(value);
    }

    /// The elements of a slice of a large collection.
    fn elements(&self) -> impl Iterator<Item = Entry<'_>> + Clone {
        let mut rest = self.body();
        let mut part = move || {
            let (len, behind) = rest.split_first_chunk()?;
            let (part, behind) = behind.split_at(u32::from_le_bytes(*len) as usize);
            rest = behind;
            Some(part)
        };
        std::iter::from_fn(move || Some((part()?, part()?)))
    }
}

fn number(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"))
}

/// A partially imported large collection and its destination key.
#[derive(Debug)]
pub(crate) struct Arrival {
    db: DbId,
    key: Box<[u8]>,
    id: CollectionId,
    /// The source collection, for a copy within this shard.
    source: Option<CollectionId>,
}

impl Shard {
    /// Calls `each` for every key of a database, expired ones included, until it fails.
    ///
    /// # Errors
    /// The first error of `each`.
    pub fn try_for_each_key<E>(
        &self,
        db: DbId,
        mut each: impl FnMut(&[u8], Found) -> Result<(), E>,
    ) -> Result<(), E> {
        for (place, word) in self.databases[usize::from(db.0)].dash.iter() {
            each(self.log.read(offset_of(word)).key(), Found::new(&self.log, place, word))?;
        }
        Ok(())
    }

    /// Serializes a key's expiry and its value from `cursor` on, for another shard.
    #[must_use]
    pub fn export(&self, found: Found, cursor: ExportCursor) -> Exported {
        let (form, expiry) = (found.form(), self.expiry(found));
        let record = self.record(found);
        match form {
            Form::String | Form::LargeString => {
                let mut exported = Exported::new(Form::String, self.encoding(found) as u8, expiry);
                let string = self.string(found).expect("its form is that of a string");
                exported.0.reserve_exact(string.len());
                string.for_each(|piece| exported.0.extend_from_slice(piece));
                exported
            }
            Form::Collection(_) => match collection_of(record) {
                None => {
                    let mut exported = Exported::new(form, PACKED, expiry);
                    let packed = Packed::new(record.value());
                    match self.patches.get(&self.log, record) {
                        Some(patch) => Patched::new(packed, patch.value()).write(&mut exported.0),
                        None => packed.write(&mut exported.0),
                    }
                    exported
                }
                Some(id) => self.export_slice(form, self.collections.get(id), expiry, cursor),
            },
        }
    }

    fn export_slice(
        &self,
        form: Form,
        elements: &Elements,
        expiry: Option<UnixMs>,
        cursor: ExportCursor,
    ) -> Exported {
        let encoding = if cursor == ExportCursor::START { FIRST } else { FURTHER };
        let mut exported = Exported::new(form, encoding, expiry);
        let (mut cursor, mut count) = (cursor.0, 0);
        while count < SLICE_ELEMENTS && exported.0.len() < SLICE_BYTES {
            cursor = elements.scan(&self.log, cursor, |record| {
                exported.push(record.key());
                if form.order() == Order::Place {
                    exported.push_tagged(record.tag(), record.value());
                } else if form.order() == Order::Time && !Order::Time.ranks(record) {
                    // The field never expires.
                    exported.push(&with_time(record.value(), None));
                } else {
                    exported.push(record.value());
                }
                count += 1;
            });
            if cursor == Cursor::START {
                break;
            }
        }
        exported.set_next(cursor);
        exported
    }

    /// Stores a value exported by another shard. A large collection becomes visible with its last
    /// slice. Returns false, and changes nothing, if the key exists and `replace` is false.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed, and earlier slices are discarded.
    pub fn import(
        &mut self,
        db: DbId,
        key: Key<'_>,
        exported: &Exported,
        replace: bool,
        now: UnixMs,
    ) -> Result<bool, Error> {
        let old = self.find(db, key, now);
        if old.is_some() && !replace {
            return Ok(false);
        }
        let expiry = exported.expiry();
        match (exported.form(), exported.encoding()) {
            (Form::String | Form::LargeString, encoding) => {
                let encoding = Encoding::from_byte(encoding).expect("validated in from_bytes");
                self.put_string(db, key, old, exported.body(), expiry, encoding)?;
                self.replaced((db, key), old);
            }
            (form, PACKED) => {
                let mut packing = std::mem::take(&mut self.packing);
                packing.begin(Some(Packed::new(exported.body())));
                let done = self.put_packed(db, key, old, form, &mut packing, expiry);
                self.packing = packing;
                done?;
                self.replaced((db, key), old);
            }
            (form, encoding) => {
                if encoding == FIRST {
                    self.begin_arrival(db, key, None, form);
                }
                let arrived = self.import_slice(db, key, form, exported);
                if arrived.is_err() {
                    self.abandon(db, key);
                }
                arrived?;
            }
        }
        Ok(true)
    }

    fn import_slice(
        &mut self,
        db: DbId,
        key: Key<'_>,
        form: Form,
        exported: &Exported,
    ) -> Result<(), Error> {
        let elements = exported.elements();
        let bytes: usize =
            elements.clone().map(|(field, value)| element_bytes_max(field, value)).sum();
        self.make_room(bytes + record_bytes_max(key.bytes.len(), 0))?;
        let id = self.arrival(db, key, None).expect("the first slice was imported");
        let log = &mut self.log;
        self.collections.change(id, |arrived| {
            elements.for_each(|(field, value)| match value.split_first() {
                Some((tag, value)) if form.order() == Order::Place => {
                    arrived.put_part(log, field, (*tag, value));
                }
                _ => drop(arrived.put(log, field, value)),
            });
        });
        if Exported::next_slice(&exported.0).is_none() {
            self.end_arrival(db, key, form, exported.expiry());
        }
        Ok(())
    }

    /// Starts an import into this key, from another shard or from a collection of this shard.
    pub(crate) fn begin_arrival(
        &mut self,
        db: DbId,
        key: Key<'_>,
        source: Option<CollectionId>,
        form: Form,
    ) {
        self.abandon(db, key);
        let id = self.new_collection(form.order());
        self.arrivals.push(Arrival { db, key: key.bytes.into(), id, source });
    }

    /// The partially imported collection for this key, if it comes from `source`.
    pub(crate) fn arrival(
        &self,
        db: DbId,
        key: Key<'_>,
        source: Option<CollectionId>,
    ) -> Option<CollectionId> {
        let arrival = &self.arrivals[self.arrival_at(db, key)?];
        (arrival.source == source).then_some(arrival.id)
    }

    /// Completes an import and stores it under its key, replacing any old value. The caller must
    /// have reserved space for the head record.
    pub(crate) fn end_arrival(
        &mut self,
        db: DbId,
        key: Key<'_>,
        form: Form,
        expiry: Option<UnixMs>,
    ) {
        let (id, old) = (self.take_arrival(db, key), self.peek(db, key));
        self.put_collection_head(db, key, old, form, id, expiry);
        self.replaced((db, key), old);
    }

    /// Takes the imported collection for a key. The caller must then write its head record.
    pub(crate) fn take_arrival(&mut self, db: DbId, key: Key<'_>) -> CollectionId {
        let at = self.arrival_at(db, key).expect("the import is pending");
        self.arrivals.swap_remove(at).id
    }

    /// Drops the partially imported collection for this key, if any.
    pub fn abandon(&mut self, db: DbId, key: Key<'_>) {
        if let Some(at) = self.arrival_at(db, key) {
            let arrival = self.arrivals.swap_remove(at);
            self.drop_elements(arrival.id);
        }
    }

    fn arrival_at(&self, db: DbId, key: Key<'_>) -> Option<usize> {
        self.arrivals.iter().position(|arrival| arrival.db == db && *arrival.key == *key.bytes)
    }
}
