//! The string type: one record up to 64 KiB, and a vector of chunk records above that (see
//! `large`). In a persistent log that record may be split, and have patches (see `patch`).
//!
//! The value is stored as the client sent it, integers included. The record's tag holds what the
//! bytes cannot show: that Redis would not use its integer encoding (`INCRBYFLOAT`), or would store
//! a short string as raw (`APPEND`, `SETRANGE`). So `OBJECT ENCODING` matches Redis.
//!
//! Reserving log space may run compaction, which moves records, so a key is looked up again
//! afterwards. A value of unchanged length is overwritten in place if the log allows it, and so are
//! ranges within one. The results of `OBJECT ENCODING` match those of Redis 7.2.

use std::borrow::Cow;

use eagle_pmem::{Record, RecordKind, layout::record_bytes_max};
use eagle_resp::{Reply, number};
use smallvec::SmallVec;

use super::{
    CollectionView, LIST, ValueType,
    large::{
        CHUNK_BYTES, CHUNK_KEY_BYTES, ChunkedSlice, LARGE_STRING_BYTES_MAX, large_string_bytes_max,
    },
    large_collection_id,
    packed::PackedView,
    patch::{
        edits::StringDiff,
        ranges::{PatchedChunk, apply, copy_available},
        split::{RENEWED_BYTES_MIN, SPLIT_BYTES_MIN},
    },
};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::{FoundKey, NewValue},
    shard::Shard,
};

/// The longest string that is stored in one record.
pub const ONE_RECORD_BYTES_MAX: usize = CHUNK_BYTES;

/// The longest string that Redis embeds in its object, and reports as `embstr`.
const EMBEDDED_BYTES_MAX: usize = 44;

/// The longest text of a 64-bit integer: 19 digits and a sign.
const INTEGER_BYTES_MAX: usize = 20;

/// The encoding that Redis would use for a string. Stored as the record's tag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(u8)]
pub enum StringEncoding {
    /// As for `SET`: `int` for an integer, `embstr` for a short string, otherwise `raw`.
    #[default]
    Auto = 0,
    /// As for `INCRBYFLOAT`: never `int`.
    Text = 1,
    /// As for `APPEND` and `SETRANGE`: `raw`, however short.
    Raw = 2,
}

impl StringEncoding {
    pub(crate) fn from_byte(byte: u8) -> Option<Self> {
        [Self::Auto, Self::Text, Self::Raw].into_iter().find(|encoding| *encoding as u8 == byte)
    }

    fn from_tag(tag: u8) -> Self {
        Self::from_byte(tag).expect("a string's record has the tag of an encoding")
    }
}

impl<'a> NewValue<'a> {
    /// A string in one record.
    #[inline]
    pub(crate) const fn string(
        value: &'a [&'a [u8]],
        expiry: Option<UnixMs>,
        encoding: StringEncoding,
    ) -> Self {
        let (value_type, kind, tag) = (ValueType::String, RecordKind::String, encoding as u8);
        Self { value_type, kind, tag, expiry, id: None, value }
    }
}

/// A borrowed view of a stored string.
#[derive(Clone, Copy)]
pub enum StringRef<'a> {
    /// In one piece.
    Whole(&'a [u8]),
    /// In chunks, or with patches.
    Chunks(ChunkedSlice<'a>),
}

impl<'a> StringRef<'a> {
    /// Its length in bytes.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        match self {
            Self::Whole(bytes) => bytes.len(),
            Self::Chunks(pieces) => pieces.len(),
        }
    }

    /// Whether it is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Writes it as a bulk string.
    #[inline]
    pub fn write_bulk(&self, reply: &mut Reply<'_>) {
        match self {
            Self::Whole(bytes) => reply.bulk(bytes),
            Self::Chunks(pieces) => write_chunks(pieces, reply),
        }
    }

    /// The bytes in `start..end`.
    ///
    /// # Panics
    /// If the range is out of bounds.
    #[must_use]
    pub fn slice(&self, start: usize, end: usize) -> StringRef<'a> {
        match self {
            Self::Whole(bytes) => Self::Whole(&bytes[start..end]),
            Self::Chunks(pieces) => Self::Chunks(pieces.slice(start, end)),
        }
    }

    /// The string as one slice: borrowed, or assembled in `buffer`, which is then overwritten.
    pub fn as_contiguous(&self, buffer: &'a mut Vec<u8>) -> &'a [u8] {
        match self {
            Self::Whole(bytes) => bytes,
            Self::Chunks(pieces) => {
                buffer.clear();
                buffer.reserve_exact(pieces.len());
                pieces.write(buffer);
                buffer
            }
        }
    }

    /// The string as one slice; `None` if it is longer than one record.
    #[must_use]
    pub fn to_short(&self) -> Option<Cow<'a, [u8]>> {
        match self {
            Self::Whole(bytes) => Some(Cow::Borrowed(bytes)),
            Self::Chunks(_) => (self.len() <= ONE_RECORD_BYTES_MAX).then(|| self.to_vec().into()),
        }
    }

    /// The `N` bytes from an offset on, with zeros after the end.
    #[inline]
    #[must_use]
    pub fn bytes_at<const N: usize>(&self, at: usize) -> [u8; N] {
        let mut bytes = [0; N];
        self.copy_to(at, &mut bytes);
        bytes
    }

    /// Fills a buffer of zeros with the bytes from an offset on, as far as the string goes.
    #[inline]
    pub(crate) fn copy_to(&self, at: usize, out: &mut [u8]) {
        match self {
            Self::Whole(bytes) => copy_available(bytes, at, out),
            Self::Chunks(pieces) => {
                pieces.slice(at.min(pieces.len()), pieces.len().min(at + out.len())).copy_to(out);
            }
        }
    }

    /// A copy of it.
    #[must_use]
    pub fn to_vec(&self) -> Vec<u8> {
        let mut copy = Vec::with_capacity(self.len());
        self.append_to(&mut copy);
        copy
    }

    /// Appends it to `out`.
    pub(crate) fn append_to(&self, out: &mut Vec<u8>) {
        match self {
            Self::Whole(bytes) => out.extend_from_slice(bytes),
            Self::Chunks(pieces) => pieces.write(out),
        }
    }

    /// Visits it piece by piece.
    pub fn for_each(&self, mut emit: impl FnMut(&[u8])) {
        match self {
            Self::Whole(bytes) => emit(bytes),
            Self::Chunks(pieces) => pieces.for_each(emit),
        }
    }

    /// Parses it as a 64-bit integer, by Redis' strict rules.
    #[inline]
    #[must_use]
    pub fn integer(&self) -> Option<i64> {
        match self {
            Self::Whole(bytes) if bytes.len() <= INTEGER_BYTES_MAX => number::parse_i64(bytes),
            _ => None,
        }
    }
}

impl Shard {
    /// The string under a key.
    ///
    /// # Errors
    /// The key holds another type.
    #[inline]
    pub fn string(&self, found: FoundKey) -> Result<StringRef<'_>, Error> {
        match found.value_type() {
            ValueType::String => Ok(StringRef::Whole(self.record(found).value())),
            ValueType::SplitString => Ok(self.split_string(found)),
            ValueType::LargeString => Ok(StringRef::Chunks(
                self.large_strings.chunked_slice(&self.log, self.record(found)),
            )),
            ValueType::Collection(_) => Err(Error::WrongType),
        }
    }

    fn split_string(&self, found: FoundKey) -> StringRef<'_> {
        let id = super::large::id_of(self.record(found));
        let stack = self.patches.cached_levels(&self.log, id).read(&self.log, &[]);
        if !stack.is_patched() {
            return StringRef::Whole(stack.base());
        }
        StringRef::Chunks(ChunkedSlice::of_split(
            &self.log,
            &self.patches,
            id,
            PatchedChunk(stack).len(),
        ))
    }

    /// Length of the string under a key.
    ///
    /// # Errors
    /// The key holds another type.
    pub fn string_len(&self, found: FoundKey) -> Result<usize, Error> {
        self.string(found).map(|string| string.len())
    }

    /// The encoding that `OBJECT ENCODING` shows for the key.
    #[must_use]
    pub fn encoding_name(&self, found: FoundKey) -> &'static str {
        let record = self.record(found);
        if let Some(type_info) = found.value_type().collection_type() {
            let is_large = large_collection_id(record).is_some();
            // An index into `encodings`: packed in one record, packed as integers, or large.
            let at = match type_info.value_type == LIST.value_type {
                true if self.entries(&LIST, found).is_ok_and(|list| self.is_quicklist(list)) => 2,
                true => 0,
                false if is_large || self.has_long_items(found) => 2,
                false if PackedView::new(self.patch_stack(found).base()).has_integers() => 1,
                false => 0,
            };
            return type_info.encodings[at];
        }
        match found.value_type() {
            ValueType::LargeString => "raw",
            _ => string_encoding_name(record),
        }
    }

    /// Whether Redis would store a list as a quicklist. One that was *large* (stored in many
    /// records) stays so until it has shrunk to half of the limit.
    pub(crate) fn is_quicklist(&self, list: CollectionView<'_>) -> bool {
        const ITEM_BYTES_MIN: usize = 2;
        let (limits, divisor) =
            (&self.config.packed_limits.list, if list.is_multi_record() { 2 } else { 1 });
        let (entries_max, bytes_max) =
            (limits.entries_max / divisor, limits.item_bytes_max / divisor);
        list.len() > entries_max.min(bytes_max / ITEM_BYTES_MIN)
            || list.exceeds_listpack_bytes(bytes_max)
    }

    /// The encoding of the string under a key, for a caller that writes it elsewhere.
    #[must_use]
    pub fn string_encoding(&self, found: FoundKey) -> StringEncoding {
        StringEncoding::from_tag(self.record(found).tag())
    }

    /// Stores a string under a key. `old` is the result of [`Shard::find`] for that key.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    #[inline]
    pub fn put_string(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        value: &[u8],
        expiry: Option<UnixMs>,
        encoding: StringEncoding,
    ) -> Result<(), Error> {
        let pieces = [value];
        let new = NewValue::string(&pieces, expiry, encoding);
        match value.len() {
            // The next renewal would write the value again.
            len @ RENEWED_BYTES_MIN..SPLIT_BYTES_MIN
                if old.is_some_and(|old| {
                    old.value_type() == ValueType::SplitString
                        && self.should_split_renewed((key, old), len, expiry)
                }) =>
            {
                self.put_split((db, key), old, new)
            }
            ..SPLIT_BYTES_MIN => self.put(db, key, old, new),
            SPLIT_BYTES_MIN..ONE_RECORD_BYTES_MAX => self.put_unchunked((db, key), old, new, false),
            _ => self.put_long_string(db, key, old, value, expiry, encoding),
        }
    }

    /// Stores a string of up to one chunk, split if [`Shard::should_split`].
    #[inline(never)]
    pub(super) fn put_unchunked(
        &mut self,
        (db, key): (DbId, KeyRef<'_>),
        old: Option<FoundKey>,
        new: NewValue<'_>,
        is_split_wanted: bool,
    ) -> Result<(), Error> {
        let len = new.value.iter().map(|piece| piece.len()).sum();
        if self.should_split(key, len, is_split_wanted) {
            return self.put_split((db, key), old, new);
        }
        self.put(db, key, old, new)
    }

    /// Starts a crash-atomic group of string writes. Returns false, and starts nothing, if the log
    /// is not persistent.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub(crate) fn begin_string_group<'a>(
        &mut self,
        pairs: impl Iterator<Item = (&'a [u8], &'a [u8])>,
    ) -> Result<bool, Error> {
        if self.config.is_memory_only {
            return Ok(false);
        }
        let (mut bytes, mut key_len) = (0, 0);
        for (key, value) in pairs {
            key_len = key_len.max(key.len());
            // Its records, and a tombstone in case the old value has expired.
            bytes += record_bytes_max(key.len(), 0)
                + match value.len() {
                    len if len > ONE_RECORD_BYTES_MAX => {
                        large_string_bytes_max(key.len(), len / CHUNK_BYTES)
                            + record_bytes_max(CHUNK_KEY_BYTES, len % CHUNK_BYTES)
                    }
                    len => record_bytes_max(key.len(), len),
                };
        }
        self.reserve_and_start_group(bytes, key_len)?;
        Ok(true)
    }

    /// Stores one string of the open group, replacing `old`.
    pub(crate) fn put_string_in_group(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        value: &[u8],
        expiry: Option<UnixMs>,
    ) {
        if value.len() > ONE_RECORD_BYTES_MAX {
            return self.put_large_string_in_group(db, key, old, value, expiry);
        }
        let pieces = [value];
        let new = NewValue::string(&pieces, expiry, StringEncoding::Auto);
        let offset = self.log.append(&self.record_parts(db, key, new));
        self.link_record(db, key, old, offset, ValueType::String, expiry);
    }

    /// Ends a group of string writes.
    pub(crate) fn end_string_group(&mut self) {
        self.log.end_group();
    }

    /// Appends `tail` to the string under a key, creating it if needed. Returns the new length.
    ///
    /// # Errors
    /// Another type, longer than allowed, or out of memory. Nothing was changed.
    pub fn append_string(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        tail: &[u8],
    ) -> Result<usize, Error> {
        let Some(found) = old else {
            self.check_string_len(0, tail.len())?;
            self.put_string(db, key, None, tail, None, StringEncoding::Auto)?;
            return Ok(tail.len());
        };
        let at = self.string_len(found)?;
        self.set_range(db, key, old, at, tail)
    }

    /// Writes `bytes` into the string under a key at offset `at`, padding with zeros. Returns the
    /// new length. Empty `bytes` change nothing.
    ///
    /// # Errors
    /// Another type, longer than allowed, or out of memory. Nothing was changed.
    pub fn set_range(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        at: usize,
        bytes: &[u8],
    ) -> Result<usize, Error> {
        if bytes.is_empty() {
            return old.map_or(Ok(0), |found| self.string_len(found));
        }
        self.set_ranges(db, key, old, &[(at, bytes)])
    }

    /// Like [`Shard::set_range`], for one or more ascending, disjoint, non-empty ranges. They are
    /// written atomically with respect to a crash.
    ///
    /// # Errors
    /// Another type, longer than allowed, or out of memory. Nothing was changed.
    pub fn set_ranges(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        ranges: &[(usize, &[u8])],
    ) -> Result<usize, Error> {
        let old_len = old.map_or(Ok(0), |found| self.string_len(found))?;
        let (at, bytes) = ranges.last().expect("there is at least one range");
        self.check_string_len(*at, bytes.len())?;
        let len = old_len.max(at + bytes.len());
        match old {
            Some(found)
                if found.value_type() != ValueType::LargeString && len <= ONE_RECORD_BYTES_MAX =>
            {
                if found.value_type() == ValueType::String && !self.is_patchable(len) {
                    self.splice_single_record(db, key, found, len, ranges)?;
                } else {
                    self.patch_string((db, key), found, ranges)?;
                }
            }
            None if len <= ONE_RECORD_BYTES_MAX => {
                let mut value: SmallVec<&[u8], 4> = SmallVec::new();
                let mut end = 0;
                for (at, bytes) in ranges {
                    value.extend([&super::large::ZEROS[..at - end], bytes]);
                    end = at + bytes.len();
                }
                let new = NewValue::string(&value, None, StringEncoding::Raw);
                self.put_unchunked((db, key), None, new, false)?;
            }
            _ => self.splice_large_string(db, key, old, len, ranges)?,
        }
        Ok(len)
    }

    /// Stores `value`, the last state that `diff` has recorded of the string under a key. It keeps
    /// its expiry, and gets the encoding `raw`.
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub(crate) fn put_edited_string(
        &mut self,
        (db, key): (DbId, KeyRef<'_>),
        old: Option<FoundKey>,
        value: &[u8],
        diff: &StringDiff,
    ) -> Result<(), Error> {
        let expiry = old.and_then(|found| self.expiry(found));
        let edits = diff.edits().filter(|_| value.len() < ONE_RECORD_BYTES_MAX);
        let Some((found, edits)) = old.zip(edits) else {
            return self.put_string(db, key, old, value, expiry, StringEncoding::Raw);
        };
        let levels = self.levels_to_patch(found);
        if let Some((level, patch)) =
            levels.and_then(|levels| self.build_edit_patch(&levels, edits))
        {
            return self.put_patch_record(found, (level, &patch));
        }
        self.put_unchunked(
            (db, key),
            old,
            NewValue::string(&[value], expiry, StringEncoding::Raw),
            true,
        )?;
        self.stats.merged_patches +=
            u64::from(levels.is_some_and(|levels| levels.get(1).is_some()));
        Ok(())
    }

    /// Writes into a string of up to one chunk with a patch, or else merges its patches.
    fn patch_string(
        &mut self,
        key: (DbId, KeyRef<'_>),
        found: FoundKey,
        ranges: &[(usize, &[u8])],
    ) -> Result<(), Error> {
        if let Some(levels) = self.levels_to_patch(found)
            && let Some((level, patch)) = self.build_range_patch(&levels, ranges)
        {
            return self.put_patch_record(found, (level, &patch));
        }
        let chunk = PatchedChunk(self.patch_stack(found));
        let is_split_wanted = found.value_type() == ValueType::SplitString
            || chunk.has_space_for(chunk.len_with(ranges), ranges);
        let (merged, was_patched) = (chunk.merged_with(ranges), chunk.0.is_patched());
        let pieces = [&merged[..]];
        let new = NewValue::string(&pieces, self.expiry(found), StringEncoding::Raw);
        self.put_unchunked(key, Some(found), new, is_split_wanted)?;
        self.stats.merged_patches += u64::from(was_patched);
        Ok(())
    }

    /// Writes into a string that is and stays one record.
    fn splice_single_record(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        found: FoundKey,
        len: usize,
        ranges: &[(usize, &[u8])],
    ) -> Result<(), Error> {
        let record = self.record(found);
        let (is_raw, old_len) = (record.tag() == StringEncoding::Raw as u8, record.value().len());
        let expiry = record.expiry().map(UnixMs);
        if is_raw
            && len == old_len
            && self.log.change_value(found.offset(), |value| apply(ranges, value))
        {
            return Ok(());
        }
        let new = NewValue::string(&[], expiry, StringEncoding::Raw);
        let may_have_moved =
            self.reserve_space(eagle_pmem::layout::record_bytes_max(key.bytes.len(), len))?;
        let found = if may_have_moved { self.find_after_reserve(db, key) } else { found };
        let parts = self.record_parts(db, key, new);
        let offset = self.log.append_from(found.offset(), &parts, len, |old, value| {
            splice_value(old, value, ranges);
        });
        self.link_record(db, key, Some(found), offset, ValueType::String, expiry);
        Ok(())
    }

    fn check_string_len(&self, at: usize, bytes: usize) -> Result<(), Error> {
        let len = at.checked_add(bytes).ok_or(Error::StringTooLong)?;
        if len > self.string_len_max().min(LARGE_STRING_BYTES_MAX) {
            Err(Error::StringTooLong)
        } else {
            Ok(())
        }
    }
}

/// Fills `value` with the value of `old`, pads it with zeros, and applies the ranges.
pub(crate) fn splice_value(old: Record<'_>, value: &mut [u8], ranges: &[(usize, &[u8])]) {
    let kept = old.value().len().min(value.len());
    value[..kept].copy_from_slice(&old.value()[..kept]);
    value[kept..].fill(0);
    apply(ranges, value);
}

/// Writes a string of several records as a bulk string.
fn write_chunks(pieces: &ChunkedSlice<'_>, reply: &mut Reply<'_>) {
    reply.bulk_with(pieces.len(), |out| pieces.write(out));
}

fn string_encoding_name(record: Record<'_>) -> &'static str {
    let value = record.value();
    let is_integer = || StringRef::Whole(value).integer().is_some();
    match StringEncoding::from_tag(record.tag()) {
        StringEncoding::Raw => "raw",
        StringEncoding::Auto if is_integer() => "int",
        _ if value.len() <= EMBEDDED_BYTES_MAX => "embstr",
        _ => "raw",
    }
}
