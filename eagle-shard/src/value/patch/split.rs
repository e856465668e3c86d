//! Split values: the key's record is only a *head*, with the key, the expiry and an id. The string
//! or packed collection is in a *body* record with that id. A new expiry or name then rewrites
//! only the head.
//!
//! A read needs one more lookup. So a value is split when it is written only from
//! [`SPLIT_BYTES_MIN`] on, and a shorter one when its key first gets another expiry or name. A
//! string is also split by its first small change. A value that is too short for patches is split
//! when its expiry is *renewed* (replaced by another), as that of a session is at each request.
//! That adds up to a fifth to its size, so under a limit only a few such values are split.
//!
//! The value of a head is empty. After a rename it is the link to the newest patch, and the next
//! change rewrites the base. Otherwise corruption could show a state of one name under the other.

use eagle_pmem::{
    PoolOffset, Record, RecordEdit, RecordKind, RecordParts, layout::record_bytes_max,
};

use super::{LEVELS_VERSION, LINK_BYTES, LevelOffsets, PatchedView, base_id, level_key};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::{FoundKey, NewValue},
    shard::Shard,
    value::{StringEncoding, ValueType},
};

/// The size from which a lookup is negligible next to copying the value.
pub(crate) const SPLIT_BYTES_MIN: usize = 8 << 10;

/// The size from which a renewal splits a value.
pub(crate) const RENEWED_BYTES_MIN: usize = 128;

/// About what a split adds to the memory of a value: a record's header, two ids and a table entry.
const SPLIT_OVERHEAD_BYTES: usize = 40;

/// Whether a key's record is the head of a split value. Any packed collection is longer.
#[inline]
pub(crate) fn is_split(record: Record<'_>) -> bool {
    base_id(record).is_some() && matches!(record.value().len(), 0 | LINK_BYTES)
}

/// Whether a key's record is a head that a rename has written.
#[inline]
pub(super) fn is_renamed(record: Record<'_>) -> bool {
    is_split(record) && !record.value().is_empty()
}

/// The maximum size of a head and a body.
const fn split_bytes_max(key: KeyRef<'_>, len: usize) -> usize {
    record_bytes_max(key.bytes.len(), 0) + record_bytes_max(level_key(&0).len(), len)
}

impl Shard {
    /// Whether a value of `len` bytes is written split. `is_wanted`: a small change has shown that
    /// this pays. With tiering nothing else does, because a cold key would take two reads.
    #[inline]
    pub(crate) fn should_split(&self, key: KeyRef<'_>, len: usize, is_wanted: bool) -> bool {
        (is_wanted || len >= SPLIT_BYTES_MIN && !self.is_tiered())
            && self.can_be_base(len)
            && split_bytes_max(key, len) <= self.log.single_extent_record_bytes_max()
    }

    /// Whether a value of `len` bytes is written split, because `expiry` renews that of its key.
    #[inline]
    pub(crate) fn should_split_renewed(
        &self,
        (key, found): (KeyRef<'_>, FoundKey),
        len: usize,
        expiry: Option<UnixMs>,
    ) -> bool {
        len >= RENEWED_BYTES_MIN
            && expiry.is_some()
            && found.entry.has_expiry()
            && matches!(self.record(found).kind(), RecordKind::String | RecordKind::Packed)
            && self.should_split(key, len.max(SPLIT_BYTES_MIN), false)
            && (is_split(self.record(found))
                || self.is_negligible_overhead(self.patches.len() * SPLIT_OVERHEAD_BYTES))
    }

    /// Like [`Shard::put`], for a value that [`Shard::should_split`].
    ///
    /// # Errors
    /// Out of memory. Nothing was changed.
    pub(crate) fn put_split(
        &mut self,
        (db, key): (DbId, KeyRef<'_>),
        old: Option<FoundKey>,
        new: NewValue<'_>,
    ) -> Result<(), Error> {
        let bytes = split_bytes_max(key, new.value.iter().map(|piece| piece.len()).sum());
        let may_have_moved = self.reserve_space(bytes)?;
        let old = if may_have_moved { old.map(|_| self.find_after_reserve(db, key)) } else { old };
        let (offset, value_type) = self.append_split((db, key), new);
        self.link_record(db, key, old, offset, value_type, new.expiry);
        Ok(())
    }

    /// Appends a head and a body as one atomic group. Returns the head's offset and type.
    fn append_split(
        &mut self,
        (db, key): (DbId, KeyRef<'_>),
        new: NewValue<'_>,
    ) -> (PoolOffset, ValueType) {
        let (value_type, tag) = match new.kind {
            RecordKind::String => (ValueType::SplitString, StringEncoding::Raw as u8),
            _ => (new.value_type, new.tag),
        };
        let id = self.new_collection_id();
        let head = self.record_parts(db, key, NewValue { id: Some(id), tag, value: &[], ..new });
        let body = RecordParts::new(RecordKind::Patch, level_key(&0), new.value);
        let body = RecordParts { id: Some(id), tag, ..body };
        self.log.begin_group(head.bytes() + body.bytes());
        // The head comes first, so that a compaction that evicts the key has not moved its body.
        let (head, body) = (self.log.append(&head), self.log.append(&body));
        self.log.end_group();
        let none = LevelOffsets::default();
        self.patches.update(&self.log, id, &none, &none.with_top(0, body));
        self.log.require_format_version(LEVELS_VERSION);
        (head, value_type)
    }

    /// Whether another expiry or name needs [`Shard::append_merged`], and not just a copy of the
    /// key's record.
    #[inline]
    pub(crate) fn needs_merge_to_move(&self, found: FoundKey, key: KeyRef<'_>) -> bool {
        let record = self.record(found);
        base_id(record).is_some() && !is_split(record)
            || self.should_split(key, record.value().len(), true)
    }

    /// The most that [`Shard::append_merged`] appends.
    pub(crate) fn merged_bytes_max(&self, found: FoundKey, key: KeyRef<'_>) -> usize {
        let len = self.string_len(found).unwrap_or_else(|_| self.patch_stack(found).bytes_from(0));
        split_bytes_max(key, len)
    }

    /// Appends a value with its patches applied under a key, split if it can be. Returns the offset
    /// and the type of the key's record. The space must be reserved.
    pub(crate) fn append_merged(
        &mut self,
        found: FoundKey,
        (db, key): (DbId, KeyRef<'_>),
        expiry: Option<UnixMs>,
    ) -> (PoolOffset, ValueType) {
        let (value_type, value) = if let Ok(string) = self.string(found) {
            (ValueType::String, string.to_vec())
        } else {
            let mut value = Vec::new();
            PatchedView::new(self.patch_stack(found)).write(&mut value);
            (found.value_type(), value)
        };
        let (kind, tag) = (self.record(found).kind(), self.record(found).tag());
        let new = NewValue { value_type, kind, tag, expiry, id: None, value: &[&value] };
        if self.should_split(key, value.len(), true)
            || self.should_split_renewed((key, found), value.len(), expiry)
        {
            return self.append_split((db, key), new);
        }
        (self.log.append(&self.record_parts(db, key, new)), value_type)
    }

    /// The most that [`Shard::append_renamed`] appends.
    pub(crate) fn renamed_bytes_max(&self, found: FoundKey, key: KeyRef<'_>) -> usize {
        if self.needs_merge_to_move(found, key) {
            return self.merged_bytes_max(found, key);
        }
        record_bytes_max(key.bytes.len(), self.record(found).value().len().max(LINK_BYTES))
    }

    /// Appends the record of a key of any type under another name. The old one then owns no other
    /// records. Returns the new one's offset and type. The space must be reserved.
    pub(crate) fn append_renamed(
        &mut self,
        found: FoundKey,
        (db, key): (DbId, KeyRef<'_>),
    ) -> (PoolOffset, ValueType) {
        let (record, value_type) = (self.record(found), found.value_type());
        let expiry = self.expiry(found);
        if is_split(record) {
            let stack = self.patch_stack(found);
            let link = stack.link_to(stack.top).to_le_bytes();
            let (kind, tag, id) = (record.kind(), record.tag(), record.id());
            let head = NewValue { value_type, kind, tag, expiry, id, value: &[&link] };
            return (self.log.append(&self.record_parts(db, key, head)), value_type);
        }
        if self.needs_merge_to_move(found, key) {
            let merged = self.append_merged(found, (db, key), expiry);
            self.drop_levels(found.offset());
            return merged;
        }
        // The database number in records, which differs from the index after `SWAPDB`.
        let db = Some(self.databases.stored_db(usize::from(db.0)));
        let edit = RecordEdit { key: Some(key.bytes), db, ..RecordEdit::default() };
        (self.log.append_copy(found.offset(), &edit), value_type)
    }
}
