//! Export and import of a value between shards of one node, serialized in slices.
//!
//! ```text
//!  0      1          2        10       18
//!  ├──────┼──────────┼────────┼────────┼──────┤
//!  │ type │ encoding │ expiry │ cursor │ body │    expiry: unix milliseconds, all ones for none
//!  └──────┴──────────┴────────┴────────┴──────┘    cursor: start of the next slice, 0 in the last
//! ```
//!
//! `encoding` and `body` depend on the type. A string has its encoding and its bytes. A packed
//! (single-record) collection has 0 and its items as stored. A large collection has [`FIRST_SLICE`]
//! or [`NEXT_SLICE`] and its *elements* (the records of its entries): length-prefixed fields and
//! values. If they are ordered by position, as in a list, the element's *tag* (a byte that tells
//! its encoding) precedes the value. A large string has the same encodings, and the offset and
//! the bytes of some chunks. Only large values need more than one slice. Each exceeds the
//! [`SliceLimits`] by at most one bucket, and costs either shard about a millisecond.
//!
//! Received slices accumulate in a *pending import*: a value without the *head* record that
//! links it to a key, and so invisible to clients. The last slice adds the head. Both keys are
//! locked meanwhile, so nothing changes under the cursor. If the source disappears anyway (flush,
//! expiry), the import is aborted. A copy within a shard also works in slices:
//! [`crate::keyspace::copy`].

use std::ops::Range;

use eagle_pmem::{CollectionId, RecordSizes, layout::record_bytes_max};

use crate::{
    call::{DbId, KeyRef, UnixMs},
    dash::DashCursor,
    error::Error,
    keyspace::{FoundKey, offset_of},
    offload::SliceLimits,
    persistence::{
        damage::DamagedKey,
        file_order::{FileOrderCursor, VALUE_BYTES},
    },
    shard::Shard,
    tiering::PlannedValue,
    value::{
        EntryRef, STREAM, StringEncoding, StringRef, ValueType,
        collection::timed::with_expiry_prefix,
        elements::{
            ElementTable, element_bytes_max,
            shared::{MemberWriter, REWRITE_BYTES_MAX},
        },
        fetch::ValueFetcher,
        large::{CHUNK_BYTES, large_string_bytes_max},
        large_collection_id, node,
        order::ElementOrder,
        packed::PackedView,
        patch::PatchedView,
        stream::CONSUMER_INDEX_VERSION,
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
/// The encoding of the first slice of a large value.
const FIRST_SLICE: u8 = 1;
/// The encoding of its later slices.
const NEXT_SLICE: u8 = 2;

/// A serialized value with its expiry, or a slice of it, for another shard of the node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ExportedValue(Vec<u8>);

/// The position at which the export of a large value resumes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ExportCursor(DashCursor);

impl ExportCursor {
    /// The beginning.
    pub const START: Self = Self(DashCursor::START);

    /// Converts a raw number; `None` if it is not a valid cursor.
    #[must_use]
    pub fn from_raw(raw: u64) -> Option<Self> {
        DashCursor::from_raw(raw).map(Self)
    }

    /// Its number.
    #[must_use]
    pub fn raw(self) -> u64 {
        self.0.raw()
    }

    /// The scan cursor in the element table.
    pub(crate) fn cursor(self) -> DashCursor {
        self.0
    }

    /// The slice after the one that ended at `cursor`; `None` at the end.
    pub(crate) fn after(cursor: DashCursor) -> Option<Self> {
        (cursor != DashCursor::START).then_some(Self(cursor))
    }
}

impl ExportedValue {
    fn new(value_type: ValueType, encoding: u8, expiry: Option<UnixMs>) -> Self {
        let mut bytes = vec![0; HEADER_BYTES];
        bytes[0] = value_type.number();
        bytes[ENCODING_AT] = encoding;
        let mut exported = Self(bytes);
        exported.set_expiry(expiry);
        exported
    }

    /// The slices of a large collection with these entries, in their order.
    pub(crate) fn from_entries(
        value_type: ValueType,
        entries: &mut dyn Iterator<Item = EntryRef<'_>>,
        limits: &SliceLimits,
    ) -> Vec<Self> {
        let (order, mut slices) = (value_type.element_order(), Vec::new());
        let (mut slice, mut count) = (Self::new(value_type, FIRST_SLICE, None), 0);
        for (field, value) in entries {
            if count == limits.slice_entries || slice.body().len() >= limits.slice_bytes {
                // Any cursor tells an import that more follows.
                slice.set_next(DashCursor::from_raw(1).expect("it is small"));
                slice.0.shrink_to_fit();
                slices.push(slice);
                (slice, count) = (Self::new(value_type, NEXT_SLICE, None), 0);
            }
            slice.push(field);
            match order {
                ElementOrder::Position => slice.push_tagged(order.tag(), value),
                _ => slice.push(value),
            }
            count += 1;
        }
        slices.push(slice);
        slices
    }

    pub(crate) fn set_expiry(&mut self, expiry: Option<UnixMs>) {
        let expiry = expiry.map_or(NO_EXPIRY, |at| at.0);
        self.0[EXPIRY_AT..CURSOR_AT].copy_from_slice(&expiry.to_le_bytes());
    }

    /// Wraps bytes from [`ExportedValue::as_bytes`]; `None` if they are invalid.
    #[must_use]
    pub fn from_bytes(bytes: Vec<u8>) -> Option<Self> {
        let (value_type, encoding) = (bytes.get(..HEADER_BYTES)?[0], bytes[ENCODING_AT]);
        let is_valid = match ValueType::try_from_number(value_type)? {
            ValueType::String => StringEncoding::from_byte(encoding).is_some(),
            ValueType::SplitString => false,
            ValueType::LargeString => matches!(encoding, FIRST_SLICE | NEXT_SLICE),
            ValueType::Collection(_) => encoding <= NEXT_SLICE,
        };
        is_valid.then_some(Self(bytes))
    }

    /// The serialized bytes.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// Reads the cursor of the next slice from the bytes of [`ExportedValue::as_bytes`]; `None` if
    /// this is the last slice.
    ///
    /// # Panics
    /// If the bytes are not an exported value.
    #[must_use]
    pub fn next_slice(bytes: &[u8]) -> Option<ExportCursor> {
        let cursor = read_u64(bytes, CURSOR_AT);
        (cursor != 0)
            .then(|| ExportCursor::from_raw(cursor).expect("the cursor comes from an export"))
    }

    fn set_next(&mut self, cursor: DashCursor) {
        self.0[CURSOR_AT..HEADER_BYTES].copy_from_slice(&cursor.raw().to_le_bytes());
    }

    fn value_type(&self) -> ValueType {
        ValueType::from_number(self.0[0])
    }

    fn encoding(&self) -> u8 {
        self.0[ENCODING_AT]
    }

    fn expiry(&self) -> Option<UnixMs> {
        let expiry = read_u64(&self.0, EXPIRY_AT);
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

    /// The offset and the bytes of a slice of a large string.
    fn string_slice(&self) -> (usize, &[u8]) {
        (read_u64(self.body(), 0) as usize, &self.body()[size_of::<u64>()..])
    }

    /// The elements of a slice of a large collection.
    fn elements(&self) -> impl Iterator<Item = EntryRef<'_>> + Clone {
        let mut rest = self.body();
        let mut part = move || {
            let (len, tail) = rest.split_first_chunk()?;
            let (part, tail) = tail.split_at(u32::from_le_bytes(*len) as usize);
            rest = tail;
            Some(part)
        };
        std::iter::from_fn(move || Some((part()?, part()?)))
    }
}

fn all_slices(
    export: impl Fn(ExportCursor) -> ExportedValue,
) -> impl Iterator<Item = ExportedValue> {
    let first = export(ExportCursor::START);
    std::iter::successors(Some(first), move |last| ExportedValue::next_slice(&last.0).map(&export))
}

fn read_u64(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("8 bytes"))
}

/// A partially imported large value and its destination key.
#[derive(Debug)]
pub(crate) struct PendingImport {
    db: DbId,
    key: Box<[u8]>,
    id: CollectionId,
    /// The source collection, for a copy within this shard.
    source: Option<CollectionId>,
    pub(crate) is_string: bool,
}

impl Shard {
    /// Calls `each` for every key of a database, expired ones included, until it fails.
    ///
    /// # Errors
    /// The first error of `each`, or the first damaged key.
    pub fn try_for_each_key<E>(
        &self,
        db: DbId,
        damage_error: impl Fn(DamagedKey) -> E,
        mut each: impl FnMut(&[u8], FoundKey) -> Result<(), E>,
    ) -> Result<(), E> {
        let key_index = &self.databases[usize::from(db.0)].key_index;
        let mut visit = |(pos, entry)| {
            self.verify_key((db, key_index), entry).map_err(&damage_error)?;
            each(self.log.read(offset_of(entry)).key(), FoundKey::new(&self.log, pos, entry))
        };
        if !self.log.reads_from_disk() {
            return key_index.iter().try_for_each(visit);
        }
        let mut cursor = FileOrderCursor::new(key_index.len(), VALUE_BYTES, || key_index.iter());
        let mut batch = Vec::new();
        while cursor.next_keys(self, &mut batch) {
            batch.iter().copied().try_for_each(&mut visit)?;
        }
        Ok(())
    }

    /// Serializes a key's expiry and its value from `cursor` on, for another shard.
    #[must_use]
    pub fn export(&self, found: FoundKey, cursor: ExportCursor) -> ExportedValue {
        let (value_type, expiry) = (found.value_type(), self.expiry(found));
        let record = self.record(found);
        match value_type {
            ValueType::LargeString => {
                let string = self.string(found).expect("its form is that of a string");
                self.export_chunks(string, expiry, cursor)
            }
            ValueType::String | ValueType::SplitString => {
                let mut exported = ExportedValue::new(
                    ValueType::String,
                    self.string_encoding(found) as u8,
                    expiry,
                );
                let string = self.string(found).expect("its form is that of a string");
                exported.0.reserve_exact(string.len());
                string.for_each(|piece| exported.0.extend_from_slice(piece));
                exported
            }
            ValueType::Collection(_) => match large_collection_id(record) {
                None => {
                    let mut exported = ExportedValue::new(value_type, PACKED, expiry);
                    PatchedView::new(self.patch_stack(found)).write(&mut exported.0);
                    exported
                }
                Some(id) => self.export_slice(value_type, self.collections.get(id), expiry, cursor),
            },
        }
    }

    /// All slices of a key's value.
    pub(crate) fn export_all(&self, found: FoundKey) -> impl Iterator<Item = ExportedValue> {
        all_slices(move |cursor| self.export(found, cursor))
    }

    /// The slices of a large string with these bytes.
    pub(crate) fn export_bytes(&self, bytes: &[u8]) -> Vec<ExportedValue> {
        all_slices(|cursor| self.export_chunks(StringRef::Whole(bytes), None, cursor)).collect()
    }

    fn export_chunks(
        &self,
        string: StringRef<'_>,
        expiry: Option<UnixMs>,
        cursor: ExportCursor,
    ) -> ExportedValue {
        let Range { start, end } = self.string_slice_range(cursor);
        let encoding = if start == 0 { FIRST_SLICE } else { NEXT_SLICE };
        let mut exported = ExportedValue::new(ValueType::LargeString, encoding, expiry);
        let slice = string.slice(start, end.min(string.len()));
        exported.0.reserve_exact(size_of::<u64>() + slice.len());
        exported.0.extend_from_slice(&(start as u64).to_le_bytes());
        slice.for_each(|piece| exported.0.extend_from_slice(piece));
        let next = DashCursor::from_raw(end as u64).filter(|_| end < string.len());
        exported.set_next(next.unwrap_or(DashCursor::START));
        exported
    }

    /// The bytes of a large string's slice: whole chunks. Its cursor is their offset.
    fn string_slice_range(&self, cursor: ExportCursor) -> Range<usize> {
        let start = cursor.raw() as usize;
        start..start + self.slice_limits.string_slice_bytes().next_multiple_of(CHUNK_BYTES)
    }

    fn export_slice(
        &self,
        value_type: ValueType,
        elements: &ElementTable,
        expiry: Option<UnixMs>,
        cursor: ExportCursor,
    ) -> ExportedValue {
        let encoding = if cursor == ExportCursor::START { FIRST_SLICE } else { NEXT_SLICE };
        let mut exported = ExportedValue::new(value_type, encoding, expiry);
        let (mut cursor, mut count) = (cursor.0, 0);
        let SliceLimits { slice_entries, slice_bytes, .. } = self.slice_limits;
        elements.read_scan_ahead(&self.log, cursor, slice_entries);
        while count < slice_entries && exported.body().len() < slice_bytes {
            cursor = elements.scan(&self.log, cursor, |record| {
                exported.push(record.key());
                if value_type.element_order() == ElementOrder::Position {
                    exported.push_tagged(record.tag(), record.value());
                } else if value_type.element_order() == ElementOrder::Expiry
                    && !ElementOrder::Expiry.is_in_ordered_index(record.record())
                {
                    // The field never expires.
                    exported.push(&with_expiry_prefix(record.value(), None));
                } else {
                    exported.push(record.value());
                }
                count += 1;
            });
            if cursor == DashCursor::START {
                break;
            }
        }
        exported.set_next(cursor);
        exported
    }

    /// Stores a value exported by another shard. A large value becomes visible with its last
    /// slice. Returns false, and changes nothing, if the key exists and `replace` is false.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed, and earlier slices are discarded.
    pub fn import(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        exported: &ExportedValue,
        replace: bool,
        now: UnixMs,
    ) -> Result<bool, Error> {
        let old = self.peek(db, key, now);
        if old.is_some() && !replace {
            return Ok(false);
        }
        if exported.value_type() == STREAM.value_type {
            // It may have pending entries.
            self.log.require_format_version(CONSUMER_INDEX_VERSION);
        }
        let expiry = exported.expiry();
        match (exported.value_type(), exported.encoding()) {
            (ValueType::String, encoding) => {
                let encoding =
                    StringEncoding::from_byte(encoding).expect("validated in from_bytes");
                self.put_string(db, key, old, exported.body(), expiry, encoding)?;
                self.notify_replaced((db, key), old);
            }
            (value_type, PACKED) => {
                let mut editor = std::mem::take(&mut self.packed_editor);
                editor.begin(Some(PackedView::new(exported.body())));
                let done = self.put_packed(db, key, old, value_type, &mut editor, expiry);
                self.packed_editor = editor;
                done?;
                self.schedule_moved_hash((db, key), value_type);
                self.notify_replaced((db, key), old);
            }
            _ => self.import_slice(db, key, exported)?,
        }
        Ok(true)
    }

    /// Imports a slice of a large value, and stores that under its key after the last.
    pub(super) fn import_slice(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        exported: &ExportedValue,
    ) -> Result<(), Error> {
        self.reserve_import(key, exported).inspect_err(|_| self.abort_import(db, key))?;
        self.append_import(db, key, exported);
        match (ExportedValue::next_slice(&exported.0), exported.value_type()) {
            (Some(_), _) => {}
            (None, ValueType::LargeString) => {
                let (id, old) = (self.take_import(db, key), self.find_even_if_expired(db, key));
                let (start, bytes) = exported.string_slice();
                self.large_strings.incoming_count -= 1;
                self.put_string_head(db, key, old, id, start + bytes.len(), exported.expiry());
                self.notify_replaced((db, key), old);
            }
            (None, value_type) => self.finish_import(db, key, value_type, exported.expiry()),
        }
        Ok(())
    }

    /// Reserves space for a slice, and for the record of its key.
    pub(crate) fn reserve_import(
        &mut self,
        key: KeyRef<'_>,
        exported: &ExportedValue,
    ) -> Result<(), Error> {
        let (key_len, body) = (key.bytes.len(), exported.body());
        let sizes = match (exported.value_type(), exported.encoding()) {
            (ValueType::LargeString, _) => RecordSizes {
                bytes: large_string_bytes_max(key_len, body.len().div_ceil(CHUNK_BYTES)),
                longest: large_string_bytes_max(key_len, 1),
            },
            (ValueType::Collection(_), FIRST_SLICE | NEXT_SLICE) => {
                let sizes =
                    exported.elements().map(|(field, value)| element_bytes_max(field, value));
                let others = REWRITE_BYTES_MAX + record_bytes_max(key_len, 0);
                sizes.chain([others]).collect()
            }
            _ => RecordSizes::contiguous(record_bytes_max(key_len, body.len())),
        };
        self.reserve_records(sizes).map(drop)
    }

    /// Adds a slice of a large value to its pending import. Its space must be reserved.
    pub(crate) fn append_import(&mut self, db: DbId, key: KeyRef<'_>, exported: &ExportedValue) {
        let (value_type, elements) = (exported.value_type(), exported.elements());
        if exported.encoding() == FIRST_SLICE {
            self.start_import(db, key, None, value_type);
        }
        let id = self.pending_import(db, key, None).expect("the first slice was imported");
        if value_type == ValueType::LargeString {
            let (start, bytes) = exported.string_slice();
            return self.append_chunks(id, start / CHUNK_BYTES, bytes);
        }
        let log = &mut self.log;
        self.collections.change(id, |imported| {
            let mut writer = MemberWriter::for_type(value_type);
            elements.for_each(|(field, value)| match value.split_first() {
                Some((tag, value)) if value_type.element_order() == ElementOrder::Position => {
                    imported.put_imported(log, field, (*tag, value));
                }
                _ => drop(imported.put_with(writer.as_mut(), log, (field, value))),
            });
            writer.iter_mut().for_each(|writer| writer.flush(imported, log));
        });
    }

    /// Starts an import into this key, from another shard or from a collection of this shard.
    pub(crate) fn start_import(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        source: Option<CollectionId>,
        value_type: ValueType,
    ) {
        self.abort_import(db, key);
        let is_string = value_type == ValueType::LargeString;
        self.large_strings.incoming_count += usize::from(is_string);
        let id = match is_string {
            true => self.add_large_string(0),
            false => self.new_collection(value_type.element_order()),
        };
        self.pending_imports.push(PendingImport {
            db,
            key: key.bytes.into(),
            id,
            source,
            is_string,
        });
    }

    /// The partially imported collection for this key, if it comes from `source`.
    pub(crate) fn pending_import(
        &self,
        db: DbId,
        key: KeyRef<'_>,
        source: Option<CollectionId>,
    ) -> Option<CollectionId> {
        let pending = &self.pending_imports[self.import_index(db, key)?];
        (pending.source == source).then_some(pending.id)
    }

    /// Completes an import and stores it under its key, replacing any old value. The caller must
    /// have reserved space for the head record.
    pub(crate) fn finish_import(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        value_type: ValueType,
        expiry: Option<UnixMs>,
    ) {
        let (id, old) = (self.take_import(db, key), self.find_even_if_expired(db, key));
        self.put_collection_head(db, key, old, value_type, id, expiry);
        self.schedule_moved_hash((db, key), value_type);
        self.notify_replaced((db, key), old);
    }

    /// Takes the imported collection for a key. The caller must then write its head record.
    pub(crate) fn take_import(&mut self, db: DbId, key: KeyRef<'_>) -> CollectionId {
        let at = self.import_index(db, key).expect("the import is pending");
        self.pending_imports.swap_remove(at).id
    }

    /// Drops the partially imported collection for this key, if any.
    pub fn abort_import(&mut self, db: DbId, key: KeyRef<'_>) {
        if let Some(at) = self.import_index(db, key) {
            let pending = self.pending_imports.swap_remove(at);
            if pending.is_string {
                self.large_strings.incoming_count -= 1;
                self.drop_chunks(pending.id);
            } else {
                self.drop_elements(pending.id);
            }
        }
    }

    fn import_index(&self, db: DbId, key: KeyRef<'_>) -> Option<usize> {
        self.pending_imports
            .iter()
            .position(|pending| pending.db == db && *pending.key == *key.bytes)
    }
}

impl PlannedValue<'_> {
    /// Fetches what [`Shard::export`] will read.
    pub(crate) fn fetch_export(&self, cursor: ExportCursor) {
        let SliceLimits { slice_entries, slice_bytes, .. } = self.shard.slice_limits;
        match self.elements() {
            Some(elements) => _ = elements.slice(cursor.0, (slice_entries, slice_bytes)),
            None => _ = self.fetch_bytes(self.shard.string_slice_range(cursor)),
        }
    }
}

impl Shard {
    /// Fetches what importing a slice will read of the earlier ones.
    pub(crate) fn fetch_import(&self, db: DbId, key: KeyRef<'_>, bytes: &[u8]) {
        let id = self.pending_import(db, key, None);
        let Some(id) = id.filter(|_| bytes.get(ENCODING_AT) == Some(&NEXT_SLICE)) else { return };
        let Some(table) = self.collections.find(id) else { return };
        let Some(exported) = ExportedValue::from_bytes(bytes.to_vec()) else { return };
        let fetcher = ValueFetcher::for_command(&self.log);
        let (order, mut changes) = (table.order(), table.with_fetcher(&fetcher).changes());
        for (field, value) in exported.elements() {
            let is_ordered = match value.first() {
                Some(tag) if order == ElementOrder::Position => {
                    *tag == order.tag() || node::has_position(*tag)
                }
                _ => order.tag_and_value(value).0 == order.tag(),
            };
            changes.insert_copy(field, value, is_ordered);
        }
        changes.finish();
    }
}
