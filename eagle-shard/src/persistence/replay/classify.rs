//! Classifies and validates the records found during replay.
//!
//! A record's checksum is correct, but the pool may come from another program or be handcrafted,
//! and records are later served without checks. So everything that commands rely on is validated
//! here: forms, ids, packed encodings and lengths.

use eagle_pmem::{CollectionId, Found, Kind, Record, layout::NUMBER_MAX};

use super::{Owner, ReplayError, Replayed};
use crate::{
    dash::Hashed,
    persistence::tombstones::{self, SHARED},
    value::{
        Encoding, Form, is_collection_head,
        large::{self, ChunkPlace},
        order::Order,
        packed::Packed,
        patch,
    },
};

/// The highest collection id that is accepted. It leaves enough ids for a long time.
const ID_MAX: u64 = (1 << CollectionId::BITS) - (1 << 32);

/// Determines a record's owner and key hash.
pub(super) fn classify(
    found: &Found<'_>,
    seed: u64,
    databases: u16,
) -> Result<Replayed, ReplayError> {
    let &Found { offset, version, record } = found;
    let wrong = |what| ReplayError::Record { byte: offset.byte(), what };
    if version > NUMBER_MAX {
        return Err(wrong("an impossible version"));
    }
    if record.id().is_some_and(|id| id.raw() > ID_MAX) {
        return Err(wrong("an impossible id of a collection"));
    }
    let space = record.db();
    if space >= databases {
        return Err(ReplayError::Database { number: space, databases });
    }
    let is_tombstone = record.kind() == Kind::Tombstone;
    if is_tombstone && record.tag() == SHARED {
        return if tombstones::is_sound(record.value()) {
            Ok(Replayed {
                offset,
                version,
                owner: Owner::SharedTombstone,
                hashed: None,
                located: None,
                form: None,
                is_head: false,
                expiry: None,
            })
        } else {
            Err(wrong("a roll that is not one"))
        };
    }
    let kind = if is_tombstone {
        let killed = Kind::from_byte(record.tag()).filter(|kind| has_tombstones(*kind));
        killed.ok_or(wrong("a tombstone for a kind that has none"))?
    } else {
        if let Some(what) = fault(record) {
            return Err(wrong(what));
        }
        record.kind()
    };
    let (owner, hashed) = owner_of(record, kind, seed).map_err(wrong)?;
    let form = if is_tombstone {
        None
    } else {
        Some(Form::of_record(record).ok_or(wrong("an unknown form"))?)
    };
    let is_head = kind == Kind::Head;
    Ok(Replayed {
        offset,
        version,
        owner,
        hashed,
        located: None,
        form,
        is_head,
        expiry: record.expiry(),
    })
}

/// The owner and key hash of a record of this kind; for a tombstone, the kind of the deleted
/// record. The error describes what is wrong with the record.
fn owner_of(
    record: Record<'_>,
    kind: Kind,
    seed: u64,
) -> Result<(Owner, Option<Hashed>), &'static str> {
    let space = record.db();
    Ok(match kind {
        Kind::String | Kind::Packed | Kind::Head => {
            (Owner::Database(usize::from(space)), Some(Hashed::of_key(seed, record.key())))
        }
        Kind::Element => (Owner::Collection(record.id().ok_or("no collection")?), None),
        Kind::Chunk => {
            (Owner::LargeString(ChunkPlace::of(record).ok_or("no position in its string")?), None)
        }
        Kind::Patch => (Owner::Patches(record.id().ok_or("no base")?), None),
        Kind::Flush => (Owner::Flush(space), None),
        Kind::Swap => (Owner::Swap, None),
        _ => return Err("a kind that shards do not write"),
    })
}

const fn has_tombstones(kind: Kind) -> bool {
    matches!(kind, Kind::String | Kind::Packed | Kind::Head | Kind::Element)
}

/// Describes what is wrong with a record other than a tombstone, if anything.
fn fault(record: Record<'_>) -> Option<&'static str> {
    let what = match record.kind() {
        Kind::String if record.id().is_some() => "a string and the id of a collection",
        Kind::String if Encoding::from_byte(record.tag()).is_none() => {
            "a string in an unknown encoding"
        }
        Kind::Packed if Form::of_record(record).is_none() => "an unknown form",
        Kind::Packed if !Packed::is_sound(record.value(), Form::of_record(record)?.step()) => {
            "a packed collection that is not one"
        }
        Kind::Patch if record.expiry().is_some() => "a patch that expires",
        Kind::Patch if !patch::is_sound(record.value()) => "a patch that is not one",
        Kind::Head if record.id().is_none() => "a head and no id",
        Kind::Head if is_collection_head(record) && !record.value().is_empty() => {
            "a head with a value"
        }
        Kind::Head if !is_collection_head(record) && !large::is_head(record) => {
            "an impossible head of a large string"
        }
        Kind::Element if record.expiry().is_some() => "an element that expires",
        Kind::Element
            if !Order::of_tag(record.tag()).is_some_and(|order| order.is_sound(record)) =>
        {
            "an element that is invalid for its order"
        }
        Kind::Chunk if !large::is_chunk(record) => "an impossible chunk of a large string",
        Kind::Swap if !is_permutation(record.value()) => "a swap that loses a database",
        _ => return None,
    };
    Some(what)
}

/// Whether a swap record assigns every space exactly once.
fn is_permutation(value: &[u8]) -> bool {
    let (spaces, rest) = value.as_chunks::<2>();
    let mut spaces: Vec<usize> =
        spaces.iter().map(|bytes| usize::from(u16::from_le_bytes(*bytes))).collect();
    spaces.sort_unstable();
    rest.is_empty() && spaces.iter().enumerate().all(|(at, space)| at == *space)
}
