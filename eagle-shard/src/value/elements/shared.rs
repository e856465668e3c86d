//! Shared records: up to four short members of a large set are stored in one *element* record,
//! because a header and its padding take more memory than a typical member.
//!
//! ```text
//!             key        value
//!  ├────────┼──────────┼─────┬──────────┬─────┬──────────┤
//!  │ header │ member 0 │ len │ member 1 │ len │ member 2 │    len: 1 byte
//!  └────────┴──────────┴─────┴──────────┴─────┴──────────┘
//! ```
//!
//! Each member has an entry in the hash table, so lookups, scans and random picks do not depend on
//! which members share a record. The key's entry is the *primary* one. The others are *secondary*:
//! in place of an access stamp, they hold the member's *start* in the value.
//!
//! For the log, a shared record is like a hash field: a newer record with its key replaces it, and
//! a tombstone deletes it. New members join the *open* record, the last one that was written. A
//! removal writes the remaining members again, and a tombstone if the key changes.
//!
//! Invariant: a live record has an entry for each of its members, and a dead one has none.

use eagle_pmem::{
    Log, PoolOffset, Record,
    layout::{RECORD_ALIGN, record_header},
};
use smallvec::SmallVec;

use super::{ElementRef, ElementTable, PREFETCH_DISTANCE};
use crate::{
    dash::{ACCESS_BITS, EntryPos, HashedKey, IndexEntry, KeyHash},
    keyspace::{keys_equal, offset_of},
    persistence::file_order::{KEY_BYTES, in_read_order},
    value::{SET, ValueType, order::ElementOrder},
};

/// The tag of a record with several members.
pub(crate) const SHARED_RECORD_TAG: u8 = 9;
/// The pool format version that has such records.
pub(crate) const SHARED_RECORD_VERSION: u32 = 9;

/// More members would save little memory, and a change updates the entry of each.
const MEMBERS_MAX: usize = 4;
/// The maximum size of key and value together, which bounds what a change writes.
const PAYLOAD_BYTES_MAX: usize = 96;
const _: () = assert!(PAYLOAD_BYTES_MAX <= 1 << u8::BITS && PAYLOAD_BYTES_MAX < 1 << ACCESS_BITS);

/// The header of an element or its tombstone, as it is appended with a wide id.
const HEADER_BYTES: usize =
    record_header::BYTES + record_header::LONG_LENGTHS_BYTES + record_header::ID_BYTES;
/// The most that a change of a shared record appends: a tombstone and a record.
pub(crate) const REWRITE_BYTES_MAX: usize = PAYLOAD_BYTES_MAX + 2 * (HEADER_BYTES + RECORD_ALIGN);

type PerMember<T> = SmallVec<T, MEMBERS_MAX>;
pub(super) type Payload = SmallVec<u8, PAYLOAD_BYTES_MAX>;

/// Whether an entry of an element table is that of its record's key.
#[inline]
pub(crate) fn is_primary(entry: IndexEntry) -> bool {
    entry.access_stamp() == 0
}

/// The field or member of a record that has this start; 0 stands for the key.
#[inline]
pub(crate) fn field_at(record: Record<'_>, start: u16) -> &[u8] {
    let Some(len_at) = usize::from(start).checked_sub(1) else { return record.key() };
    let rest = record.value().get(len_at..).and_then(<[u8]>::split_first);
    rest.and_then(|(len, rest)| rest.get(..usize::from(*len))).unwrap_or_default()
}

/// The starts of a record's members. A record that is not shared has only 0.
pub(super) fn starts(record: Record<'_>) -> impl Iterator<Item = u16> {
    let value = if record.tag() == SHARED_RECORD_TAG { record.value() } else { &[] };
    let next = move |&start: &u16| {
        let end = start.checked_sub(1).map_or(0, |at| start + u16::from(value[usize::from(at)]));
        (usize::from(end) < value.len()).then_some(end + 1)
    };
    std::iter::successors(Some(0), next).take(MEMBERS_MAX)
}

/// Whether the members of a shared record fill its value exactly, and are within the limits.
pub(crate) fn is_valid(record: Record<'_>) -> bool {
    let (value, last) = (record.value(), starts(record).last().map_or(0, usize::from));
    record.key().len() + value.len() <= PAYLOAD_BYTES_MAX
        && last > 0
        && last + usize::from(value[last - 1]) == value.len()
}

/// The key and value of a record to be written.
#[derive(Default)]
struct RecordBuilder {
    payload: Payload,
    key_len: usize,
    count: usize,
}

impl RecordBuilder {
    fn has_space_for(&self, member: &[u8]) -> bool {
        self.count < MEMBERS_MAX && self.payload.len() + member.len() < PAYLOAD_BYTES_MAX
    }

    /// Adds a member, and returns its start.
    fn push(&mut self, member: &[u8]) -> u16 {
        if self.count == 0 {
            self.key_len = member.len();
        } else {
            self.payload.push(member.len() as u8);
        }
        let start = self.payload.len().saturating_sub(self.key_len);
        self.payload.extend_from_slice_copy(member);
        self.count += 1;
        start as u16
    }
}

/// Adds members to a set. They are in its table only after [`MemberWriter::flush`].
///
/// It appends at most as much as with a record for each member, plus [`REWRITE_BYTES_MAX`].
#[derive(Default)]
pub(crate) struct MemberWriter {
    builder: RecordBuilder,
    /// The record with whose members the builder has begun.
    replaced: Option<PoolOffset>,
    pending: PerMember<PendingMember>,
}

/// A member that has no entry yet.
struct PendingMember {
    hashed: HashedKey,
    start: u16,
    in_payload: std::ops::Range<usize>,
}

impl MemberWriter {
    /// A writer, if the type is that of a set.
    #[inline]
    pub(crate) fn for_type(value_type: ValueType) -> Option<Self> {
        (value_type == SET.value_type).then(Self::default)
    }

    /// Adds a member. Returns whether it is new.
    pub(crate) fn add(&mut self, set: &mut ElementTable, log: &mut Log, member: &[u8]) -> bool {
        let hashed = set.hash_field(member);
        let is_same = |other: &PendingMember| {
            other.hashed == hashed && self.builder.payload[other.in_payload.clone()] == *member
        };
        if set.find(log, hashed, member).is_some() || self.pending.iter().any(is_same) {
            return false;
        }
        if member.len() >= PAYLOAD_BYTES_MAX {
            set.append(log, hashed, member, (ElementOrder::None.tag(), &[]));
            return true;
        }
        if self.pending.is_empty()
            && let Some(open) = set.open_record.and_then(|offset| log.try_read(offset))
        {
            starts(open).for_each(|start| _ = self.builder.push(field_at(open, start)));
            self.replaced = set.open_record;
        }
        if !self.builder.has_space_for(member) {
            self.flush(set, log);
        }
        let (start, end) = (self.builder.push(member), self.builder.payload.len());
        self.pending.push(PendingMember { hashed, start, in_payload: end - member.len()..end });
        true
    }

    /// Writes the pending members.
    pub(crate) fn flush(&mut self, set: &mut ElementTable, log: &mut Log) {
        let replaced = self.replaced.take();
        if !self.pending.is_empty() {
            let positions = replaced.map(|old| set.positions_of(log.read(old), old));
            let offset = set.write_members(log, &self.builder, replaced);
            positions.into_iter().for_each(|positions| set.point_at(&positions, offset));
            for PendingMember { hashed, start, .. } in &self.pending {
                set.insert_entry(log, *hashed, entry_for(offset, *start));
            }
        }
        self.pending.clear();
        self.builder = RecordBuilder::default();
    }
}

/// The members that a command removes from a set. It is valid until a record moves.
#[derive(Default)]
pub(crate) struct MemberRemoval {
    members: PerMember<(HashedKey, IndexEntry)>,
    /// Their distinct offsets and starts, sorted, so that each record is written again only once.
    locations: PerMember<(PoolOffset, u16)>,
}

impl MemberRemoval {
    fn push(&mut self, hashed: HashedKey, entry: IndexEntry) {
        self.members.push((hashed, entry));
        self.locations.push((offset_of(entry), entry.access_stamp()));
    }

    fn by_record(&self) -> impl Iterator<Item = &[(PoolOffset, u16)]> {
        self.locations.chunk_by(|one, other| one.0 == other.0)
    }

    /// The number of members.
    pub(crate) fn count(&self) -> usize {
        self.locations.len()
    }

    /// The most that it appends for each record.
    pub(crate) fn sizes(&self, log: &Log) -> PerMember<usize> {
        let size = |removed: &[(PoolOffset, u16)]| {
            let (offset, first_start) = removed[0];
            let record = log.read(offset);
            let tombstone = if first_start == 0 { log.delete_bytes(offset) } else { 0 };
            if removed.len() == starts(record).count() {
                return tombstone;
            }
            let freed: usize = removed.iter().map(|at| 1 + field_at(record, at.1).len()).sum();
            let payload = (record.key().len() + record.value().len()).saturating_sub(freed);
            tombstone + (HEADER_BYTES + payload).next_multiple_of(RECORD_ALIGN)
        };
        self.by_record().map(size).collect()
    }
}

impl ElementTable {
    /// Looks up the members to remove from a set.
    pub(crate) fn prepare_removal<'m>(
        &self,
        log: &Log,
        members: impl Iterator<Item = &'m [u8]> + Clone,
    ) -> MemberRemoval {
        let (mut removal, mut ahead) = (MemberRemoval::default(), members.clone());
        for (nth, member) in members.enumerate() {
            if nth % PREFETCH_DISTANCE == 0 {
                self.prefetch(log, &mut ahead);
            }
            let hashed = self.hash_field(member);
            if let Some(pos) = self.find(log, hashed, member) {
                removal.push(hashed, self.field_index.entry(pos));
            }
        }
        removal.locations.sort_unstable();
        removal.locations.dedup();
        removal
    }

    /// Removes them, within an atomic group for which [`MemberRemoval::sizes`] are reserved.
    pub(crate) fn remove_members(&mut self, log: &mut Log, removal: &MemberRemoval) {
        removal.by_record().for_each(|removed| self.write_remaining_members(log, removed));
        for &(hashed, entry) in &removal.members {
            let is_entry = is_entry_for(offset_of(entry), entry.access_stamp());
            if let Some(pos) = self.field_index.find(hashed, is_entry) {
                self.field_index.remove(pos, hashed);
            }
        }
        // Last, so that no offset is reused while entries point at it.
        for (old, first_start) in removal.by_record().map(|removed| removed[0]) {
            self.open_record.take_if(|open| *open == old);
            if first_start == 0 {
                log.delete(old);
            } else {
                log.mark_dead(old);
            }
        }
    }

    /// Writes the members of a record except for these, and updates their entries.
    fn write_remaining_members(&mut self, log: &mut Log, removed: &[(PoolOffset, u16)]) {
        let (old, record) = (removed[0].0, log.read(removed[0].0));
        if record.tag() != SHARED_RECORD_TAG {
            return;
        }
        let (mut builder, mut kept) = (RecordBuilder::default(), PerMember::new());
        for pos in self.positions_of(record, old) {
            let start = self.field_index.entry(pos).access_stamp();
            if !removed.contains(&(old, start)) {
                kept.push((pos, builder.push(field_at(record, start))));
            }
        }
        if !kept.is_empty() {
            // Not in place of the old one: a postponed split knows members by offset and start.
            let offset = self.write_members(log, &builder, None);
            for (pos, start) in kept {
                self.field_index.set(pos, entry_for(offset, start));
            }
        }
    }

    /// Appends a record, which becomes the open one unless it is full.
    fn write_members(
        &mut self,
        log: &mut Log,
        builder: &RecordBuilder,
        replaced: Option<PoolOffset>,
    ) -> PoolOffset {
        let mut tag = ElementOrder::None.tag();
        if builder.count > 1 {
            log.require_format_version(SHARED_RECORD_VERSION);
            tag = SHARED_RECORD_TAG;
        }
        let (key, value) = builder.payload.split_at(builder.key_len);
        let value = [value];
        let parts = self.parts(tag, key, &value);
        let offset = match replaced {
            Some(old) => log.append_or_replace(old, &parts),
            None => log.append(&parts),
        };
        self.open_record = builder.has_space_for(&[]).then_some(offset);
        offset
    }

    /// The entries that point at `offset`, in the order of the members. `record` is the record
    /// there, or a copy.
    fn positions_of(&self, record: Record<'_>, offset: PoolOffset) -> PerMember<EntryPos> {
        let index = &self.field_index;
        let locate = |start| (start, index.locate(self.hash_field(field_at(record, start))));
        let hints: PerMember<_> = starts(record).map(locate).collect();
        let found = hints.iter().map(|&(start, at)| index.find_at(at, is_entry_for(offset, start)));
        found.collect::<Option<_>>().unwrap_or_else(|| {
            // The record is damaged. No entry may outlive it.
            let entries = index.iter().filter(|(_, entry)| offset_of(*entry) == offset);
            let mut positions: PerMember<_> = entries.map(|(pos, _)| pos).collect();
            positions.sort_unstable_by_key(|pos| index.entry(*pos).access_stamp());
            positions
        })
    }

    fn point_at(&mut self, positions: &[EntryPos], offset: PoolOffset) {
        for pos in positions {
            self.field_index.set(*pos, self.field_index.entry(*pos).with_offset(offset.raw()));
        }
    }

    /// Updates the entry at `pos`, and the others of its record, which was relocated to `offset`.
    pub(super) fn relocate_entries(&mut self, log: &Log, pos: EntryPos, offset: PoolOffset) {
        let (old, record) = (offset_of(self.field_index.entry(pos)), log.read(offset));
        self.graph.iter_mut().for_each(|graph| graph.on_moved(old, offset));
        if self.open_record == Some(old) {
            self.open_record = Some(offset);
        }
        if record.tag() == SHARED_RECORD_TAG {
            self.point_at(&self.positions_of(record, old), offset);
        } else {
            self.point_at(&[pos], offset);
        }
    }

    /// Updates the secondary entries after replay has changed a primary one. Records come in any
    /// order, so a member may have several entries until the replay ends.
    pub(super) fn replay_secondary_entries(
        &mut self,
        log: &Log,
        old: Option<PoolOffset>,
        new: PoolOffset,
    ) {
        let (index, seed) = self.table();
        let secondary = |offset| {
            let record = log.read(offset);
            let hash = move |start| KeyHash::of(seed, field_at(record, start));
            starts(record).skip(1).map(move |start| (start, HashedKey::of_element(hash(start))))
        };
        if let Some(old) = old {
            for (start, hashed) in secondary(old) {
                match index.find(hashed, is_entry_for(old, start)) {
                    Some(pos) => _ = index.remove(pos, hashed),
                    // It was damaged after a checkpoint had indexed it.
                    None => index.retain(|entry| offset_of(entry) != old),
                }
            }
        }
        for (start, hashed) in secondary(new) {
            let rehash = |entry| KeyHash::of(seed, ElementRef::read(log, entry).key());
            index.insert(hashed, entry_for(new, start), rehash);
        }
    }

    /// The members that are in several records. The loss of a damaged record can revive an older
    /// one, whose members may have been written again since.
    pub(super) fn duplicate_members(&self, log: &Log) -> Vec<Vec<u8>> {
        let secondary = || self.field_index.iter().filter(|(_, entry)| !is_primary(*entry));
        let entries = in_read_order(log, (self.field_index.len(), KEY_BYTES), secondary);
        let members = entries.map(|(_, entry)| ElementRef::read(log, entry).key());
        let duplicates = members.filter(|member| self.find_duplicate(log, member).is_some());
        duplicates.map(<[u8]>::to_vec).collect()
    }

    /// Removes one copy of such a member, unless it is the last. [`REWRITE_BYTES_MAX`] must be
    /// reserved.
    pub(super) fn remove_duplicate(&mut self, log: &mut Log, member: &[u8]) {
        if let Some(pos) = self.find_duplicate(log, member) {
            let mut removal = MemberRemoval::default();
            removal.push(self.hash_field(member), self.field_index.entry(pos));
            self.remove_members(log, &removal);
        }
    }

    /// A secondary entry of a member that has another entry too.
    fn find_duplicate(&self, log: &Log, member: &[u8]) -> Option<EntryPos> {
        let (index, hashed) = (&self.field_index, self.hash_field(member));
        let is_same = |entry| keys_equal(ElementRef::read(log, entry).key(), member);
        let pos = index.find(hashed, |entry| !is_primary(entry) && is_same(entry))?;
        index.find(hashed, |entry| entry != index.entry(pos) && is_same(entry)).map(|_| pos)
    }
}

fn entry_for(offset: PoolOffset, start: u16) -> IndexEntry {
    IndexEntry::new(offset.raw(), 0).with_access_stamp(start)
}

fn is_entry_for(offset: PoolOffset, start: u16) -> impl Fn(IndexEntry) -> bool {
    move |entry| entry.offset() == offset.raw() && entry.access_stamp() == start
}
