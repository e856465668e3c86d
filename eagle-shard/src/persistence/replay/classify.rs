//! Classifies and validates the records found during replay.
//!
//! A small collection is one *packed* record, perhaps with a *patch* record of changes to that
//! *base*. A large value has a *head* record with its key, and *element* or *chunk* records with
//! its id. A *shared tombstone* deletes many expired or evicted keys. A record's *version* is its
//! number in the order of appends.
//!
//! A record's checksum is correct, but the pool may come from another program or be handcrafted,
//! and records are later served without checks. So everything that commands rely on is validated
//! here: types, ids, packed encodings and lengths.

use eagle_pmem::{
    CollectionId, FORMAT_VERSION_BASE, Record, RecordKind, WalkedRecord,
    layout::SEQUENCE_OR_VERSION_MAX,
};

use super::{RecordOwner, ReplayError, ReplayedRecord};
use crate::{
    dash::HashedKey,
    persistence::tombstones::{self, SHARED_TAG},
    spec::DataType,
    value::{
        LIST, StringEncoding, ValueType,
        by_id::{NARROW_ID_MAX, WIDE_ID_VERSION},
        elements::shared::{SHARED_RECORD_TAG, SHARED_RECORD_VERSION},
        integer::INTEGER_LIST_VERSION,
        is_collection_head,
        large::{self, ChunkId},
        node,
        order::ElementOrder,
        packed::PackedView,
        patch::{self, LEVELS_VERSION, split::is_split},
    },
};

/// The highest collection id that is accepted. It leaves enough ids for a long time.
const ID_MAX: u64 = 1 << (CollectionId::BITS - 1);

/// Determines a record's owner and key hash.
pub(super) fn classify(
    found: &WalkedRecord<'_>,
    seed: u64,
    databases: u16,
) -> Result<ReplayedRecord, ReplayError> {
    let &WalkedRecord { offset, version, record } = found;
    let invalid = |reason| ReplayError::Record { byte: offset.byte_offset(), reason };
    if version > SEQUENCE_OR_VERSION_MAX {
        return Err(invalid("an impossible version"));
    }
    if record.id().is_some_and(|id| id.raw() > ID_MAX) {
        return Err(invalid("an impossible id of a collection"));
    }
    let stored_db = record.db();
    if stored_db >= databases {
        return Err(ReplayError::Database { number: stored_db, databases });
    }
    let is_tombstone = record.kind() == RecordKind::Tombstone;
    if is_tombstone && record.tag() == SHARED_TAG {
        return if tombstones::is_valid_shared_tombstone(record.value()) {
            Ok(ReplayedRecord {
                offset,
                version,
                owner: RecordOwner::SharedTombstone,
                hashed: None,
                hint: None,
                value_type: None,
                is_head: false,
                format_version: FORMAT_VERSION_BASE,
                expiry: None,
            })
        } else {
            Err(invalid("an invalid shared tombstone"))
        };
    }
    let kind = if is_tombstone {
        let deleted_kind = RecordKind::from_byte(record.tag()).filter(|kind| has_tombstones(*kind));
        deleted_kind.ok_or(invalid("a tombstone for a kind that has none"))?
    } else {
        if let Some(reason) = find_defect(record) {
            return Err(invalid(reason));
        }
        record.kind()
    };
    let (owner, hashed) = owner_of(record, kind, seed).map_err(invalid)?;
    let value_type = if is_tombstone {
        None
    } else {
        Some(ValueType::from_record(record).ok_or(invalid("an unknown value type"))?)
    };
    let is_head = kind == RecordKind::Head || is_split(record);
    Ok(ReplayedRecord {
        offset,
        version,
        owner,
        hashed,
        hint: None,
        value_type,
        is_head,
        format_version: format_version(record, value_type),
        expiry: record.expiry(),
    })
}

/// The format version that a valid record needs.
fn format_version(record: Record<'_>, value_type: Option<ValueType>) -> u32 {
    let of_layout = match record.kind() {
        _ if record.id().is_some_and(|id| id.raw() > NARROW_ID_MAX) => WIDE_ID_VERSION,
        _ if is_split(record) => LEVELS_VERSION,
        _ if has_integer_items(record) => INTEGER_LIST_VERSION,
        RecordKind::Element if record.tag() == SHARED_RECORD_TAG => SHARED_RECORD_VERSION,
        RecordKind::Patch | RecordKind::Chunk => patch::format_version(record),
        RecordKind::Packed if PackedView::new(record.value()).has_long_items() => LEVELS_VERSION,
        _ => FORMAT_VERSION_BASE,
    };
    value_type.and_then(DataType::of_value).map_or(of_layout, |it| it.format_version.max(of_layout))
}

/// Whether a valid record, which is not the head of a split value, has a list's items as integers.
fn has_integer_items(record: Record<'_>) -> bool {
    match record.kind() {
        RecordKind::Element => node::has_integers(record.tag(), record.value()),
        RecordKind::Patch if patch::level_of(record) > 0 => false,
        RecordKind::Packed | RecordKind::Patch => {
            record.tag() == LIST.value_type.collection_tag()
                && PackedView::new(record.value()).has_integers()
        }
        _ => false,
    }
}

/// The owner and key hash of a record of this kind; for a tombstone, the kind of the deleted
/// record. The error describes what is wrong with the record.
fn owner_of(
    record: Record<'_>,
    kind: RecordKind,
    seed: u64,
) -> Result<(RecordOwner, Option<HashedKey>), &'static str> {
    let stored_db = record.db();
    Ok(match kind {
        RecordKind::String | RecordKind::Packed | RecordKind::Head => (
            RecordOwner::Database(usize::from(stored_db)),
            Some(HashedKey::of_key(seed, record.key())),
        ),
        RecordKind::Element => (RecordOwner::Collection(record.id().ok_or("no collection")?), None),
        RecordKind::Chunk => (
            RecordOwner::LargeString(
                ChunkId::from_record(record).ok_or("no position in its string")?,
            ),
            None,
        ),
        RecordKind::Patch => (RecordOwner::Patches(record.id().ok_or("no base")?), None),
        RecordKind::Flush => (RecordOwner::Flush(stored_db), None),
        RecordKind::Swap => (RecordOwner::Swap, None),
        _ => return Err("a kind that shards do not write"),
    })
}

const fn has_tombstones(kind: RecordKind) -> bool {
    matches!(kind, RecordKind::String | RecordKind::Packed | RecordKind::Head | RecordKind::Element)
}

/// Describes what is wrong with a record other than a tombstone, if anything.
fn find_defect(record: Record<'_>) -> Option<&'static str> {
    let reason = match record.kind() {
        RecordKind::String if record.id().is_some() && !is_split(record) => {
            "a string and the id of a collection"
        }
        RecordKind::String if StringEncoding::from_byte(record.tag()).is_none() => {
            "a string in an unknown encoding"
        }
        RecordKind::Packed if ValueType::from_record(record).is_none() => "an unknown value type",
        RecordKind::Packed
            if !is_split(record)
                && !PackedView::is_valid(
                    record.value(),
                    ValueType::from_record(record)?.items_per_entry(),
                ) =>
        {
            "an invalid packed collection"
        }
        RecordKind::Patch if record.expiry().is_some() => "a patch that expires",
        RecordKind::Patch if !patch::is_valid(record) => "an invalid patch",
        RecordKind::Head if record.id().is_none() => "a head and no id",
        RecordKind::Head if is_collection_head(record) && !record.value().is_empty() => {
            "a head with a value"
        }
        RecordKind::Head if !is_collection_head(record) && !large::is_head(record) => {
            "an impossible head of a large string"
        }
        RecordKind::Element if record.expiry().is_some() => "an element that expires",
        RecordKind::Element
            if !ElementOrder::from_tag(record.tag())
                .is_some_and(|order| order.is_valid(record)) =>
        {
            "an element that is invalid for its order"
        }
        RecordKind::Chunk if !large::is_chunk(record) => "an impossible chunk of a large string",
        RecordKind::Swap if !is_permutation(record.value()) => "a swap that loses a database",
        _ => return None,
    };
    Some(reason)
}

/// Whether a swap record assigns every stored database number exactly once.
fn is_permutation(value: &[u8]) -> bool {
    let (stored_dbs, rest) = value.as_chunks::<2>();
    let mut stored_dbs: Vec<usize> =
        stored_dbs.iter().map(|bytes| usize::from(u16::from_le_bytes(*bytes))).collect();
    stored_dbs.sort_unstable();
    rest.is_empty() && stored_dbs.iter().enumerate().all(|(at, stored_db)| at == *stored_db)
}
