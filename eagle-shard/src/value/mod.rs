//! The value types: how each is stored in records, and the operations that its commands need.
//!
//! The tag of a key's index entry gives the value's type, so that is known without reading the
//! record. The record's own tag gives the encoding that Redis would use. Each collection type has a
//! descriptor ([`CollectionType`]). A value that spans several records has a *head* record with its
//! key.
//!
//! The entry tag has 3 bits, which the original types have used up. Split strings and all
//! *extended* types share the tag of a chunked string, and their records identify them. They are
//! the types of the registry ([`crate::types`]).

use eagle_pmem::{CollectionId, Log, Record, RecordKind};
use order::ElementOrder;

use crate::{
    dash::{IndexEntry, TAG_BITS},
    keyspace::offset_of,
    types::TYPES,
};

pub(crate) mod by_id;
pub mod collection;
pub mod defaults;
pub(crate) mod derived;
pub mod document;
pub(crate) mod elements;
pub(crate) mod fetch;
pub mod incoming;
pub(crate) mod integer;
pub(crate) mod large;
pub(crate) mod node;
pub(crate) mod order;
pub(crate) mod packed;
pub(crate) mod patch;
pub(crate) mod spare;
mod stored_reply;
pub mod stream;
pub mod string;
pub(crate) mod tree;
pub mod types;

pub use collection::{CollectionView, EntryRef, ranked::RankBound};
pub(crate) use order::{ScoreBytes, decode_score};
pub use string::{StringEncoding, StringRef};
pub use types::{
    CollectionType, DOCUMENT, EXPIRING_HASH, EncodingLimits, HASH, LIST, PackedLimits, SET,
    SORTED_SET, STREAM,
};

/// The type of a value, and how it is stored in records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ValueType {
    /// A string in one record.
    String,
    /// A string in a body record, perhaps with patches ([`patch::split`]).
    SplitString,
    /// A string in chunks. The key's record is their head record.
    LargeString,
    /// A collection of the type with this descriptor index: either packed in one record, perhaps
    /// with *patches* (records of recent changes), or a head record with a record per element.
    Collection(u8),
}

/// The number of the first collection type.
const FIRST_COLLECTION: u8 = 2;

/// The number of a chunked string, which is also the entry tag of all extended types.
const LARGE_STRING: u8 = 1;

/// The number of the first extended type.
const FIRST_EXTENDED: u8 = 1 << TAG_BITS;

/// The flag added to the type number in the tag of a collection's packed or head record, to tell it
/// from a string encoding.
const COLLECTION_FLAG: u8 = 0x10;

impl ValueType {
    /// Its number. Those with [`COLLECTION_FLAG`] are skipped, so 32 follows 15.
    #[inline]
    pub(crate) const fn number(self) -> u8 {
        match self {
            Self::String => 0,
            Self::SplitString | Self::LargeString => LARGE_STRING,
            Self::Collection(index) => {
                let nth = FIRST_COLLECTION + index;
                nth + nth / COLLECTION_FLAG * COLLECTION_FLAG
            }
        }
    }

    /// The type with this number, which must be valid.
    #[inline]
    pub(crate) const fn from_number(number: u8) -> Self {
        match number {
            0 => Self::String,
            LARGE_STRING => Self::LargeString,
            _ => {
                let skipped = number / (2 * COLLECTION_FLAG) * COLLECTION_FLAG;
                Self::Collection(number - skipped - FIRST_COLLECTION)
            }
        }
    }

    /// Whether this is an extended type, which only the record identifies.
    #[inline]
    pub(crate) const fn is_extended(self) -> bool {
        self.registry_index().is_some()
    }

    /// The position of an extended type in the registry.
    #[inline]
    pub(crate) const fn registry_index(self) -> Option<usize> {
        match self {
            Self::Collection(index) => {
                (index as usize).checked_sub((FIRST_EXTENDED - FIRST_COLLECTION) as usize)
            }
            Self::String | Self::SplitString | Self::LargeString => None,
        }
    }

    /// The tag of its entries.
    #[inline]
    pub(crate) const fn tag(self) -> u8 {
        if self.is_extended() { LARGE_STRING } else { self.number() }
    }

    /// The type of an entry.
    #[inline]
    pub(crate) fn from_entry(log: &Log, entry: IndexEntry) -> Self {
        match entry.tag() {
            LARGE_STRING => {
                Self::from_record(log.read_prefix(offset_of(entry))).unwrap_or(Self::LargeString)
            }
            tag => Self::from_number(tag),
        }
    }

    /// The type with this number; `None` if it is invalid.
    pub(crate) fn try_from_number(number: u8) -> Option<Self> {
        let value_type = (number & COLLECTION_FLAG == 0).then(|| Self::from_number(number))?;
        value_type.registry_index().is_none_or(|index| index < TYPES.len()).then_some(value_type)
    }

    /// The type of a record, for replay. Records without a key count as strings. `None` if the tag
    /// is invalid.
    pub(crate) fn from_record(record: Record<'_>) -> Option<Self> {
        match record.kind() {
            RecordKind::Packed | RecordKind::Head if record.tag() & COLLECTION_FLAG != 0 => {
                Self::from_collection_tag(record.tag())
            }
            RecordKind::Head => Some(Self::LargeString),
            RecordKind::Packed => None,
            RecordKind::String if record.id().is_some() => Some(Self::SplitString),
            _ => Some(Self::String),
        }
    }

    /// The collection type with this record tag.
    pub(crate) fn from_collection_tag(tag: u8) -> Option<Self> {
        Self::try_from_number(tag ^ COLLECTION_FLAG)
            .filter(|value_type| value_type.collection_type().is_some())
    }

    /// The record tag for a collection of this type, by which replay identifies it.
    #[inline]
    pub(crate) const fn collection_tag(self) -> u8 {
        COLLECTION_FLAG | self.number()
    }

    /// The descriptor of its type; `None` for strings.
    #[inline]
    pub(crate) fn collection_type(self) -> Option<&'static CollectionType> {
        match self {
            Self::String | Self::SplitString | Self::LargeString => None,
            Self::Collection(index) => Some(match self.registry_index() {
                Some(index) => TYPES[index].collection,
                None => types::COLLECTION_TYPES[usize::from(index)],
            }),
        }
    }

    /// How the entries of its type are ordered.
    pub(crate) fn element_order(self) -> ElementOrder {
        self.collection_type()
            .map_or(ElementOrder::None, |collection_type| collection_type.element_order)
    }

    /// The number of byte strings per entry when packed: 2 for a field and its value, else 1.
    pub(crate) fn items_per_entry(self) -> usize {
        self.collection_type().map_or(1, |collection_type| collection_type.items_per_entry)
    }

    /// The type, as `TYPE` prints it.
    #[inline]
    pub(crate) fn type_name(self) -> &'static str {
        self.collection_type().map_or("string", |collection_type| collection_type.name)
    }
}

/// Whether a record is the head of a large collection.
pub(crate) fn is_collection_head(record: Record<'_>) -> bool {
    record.kind() == RecordKind::Head && record.tag() & COLLECTION_FLAG != 0
}

/// The id of the large collection that a record is the head of.
#[inline]
pub(crate) fn large_collection_id(record: Record<'_>) -> Option<CollectionId> {
    if is_collection_head(record) { record.id() } else { None }
}
