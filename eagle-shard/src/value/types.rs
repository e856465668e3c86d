//! Descriptors of the collection types, which hold everything that differs between them.
//!
//! All collections are stored the same way: packed in one record while small, and in one record per
//! entry once large ([`super::collection`]). So a type consists of a descriptor and its
//! commands. TYPE, OBJECT ENCODING, DEBUG DIGEST, replay and all generic key operations read the
//! descriptor.

use super::{ValueType, order::ElementOrder};

/// The descriptor of a collection type.
#[derive(Debug)]
pub struct CollectionType {
    /// How its keys are tagged in the index and the log.
    pub(crate) value_type: ValueType,
    /// As `TYPE` prints it.
    pub(crate) name: &'static str,
    /// Packed items per entry: a field and its value, or a member.
    pub(crate) items_per_entry: usize,
    /// How entries are ordered.
    pub(crate) element_order: ElementOrder,
    /// As `OBJECT ENCODING` prints them: packed, packed as integers, and large.
    pub(crate) encodings: [&'static str; 3],
    /// Redis' type number, which is part of each `DEBUG DIGEST`.
    pub(crate) redis_type: u32,
    /// Selects its size limits for the packed encoding.
    pub(crate) packed_limits: fn(&EncodingLimits) -> &PackedLimits,
}

/// Fields with values.
pub static HASH: CollectionType = CollectionType {
    value_type: ValueType::Collection(0),
    name: "hash",
    items_per_entry: 2,
    element_order: ElementOrder::None,
    encodings: ["listpack", "listpack", "hashtable"],
    redis_type: 4,
    packed_limits: |limits| &limits.hash,
};

/// Unique members.
pub static SET: CollectionType = CollectionType {
    value_type: ValueType::Collection(1),
    name: "set",
    items_per_entry: 1,
    element_order: ElementOrder::None,
    encodings: ["listpack", "intset", "hashtable"],
    redis_type: 2,
    packed_limits: |limits| &limits.set,
};

/// Unique members with scores.
pub static SORTED_SET: CollectionType = CollectionType {
    value_type: ValueType::Collection(2),
    name: "zset",
    items_per_entry: 2,
    element_order: ElementOrder::Score,
    encodings: ["listpack", "listpack", "skiplist"],
    redis_type: 3,
    packed_limits: |limits| &limits.sorted_set,
};

/// A sequence of items.
pub static LIST: CollectionType = CollectionType {
    value_type: ValueType::Collection(3),
    name: "list",
    items_per_entry: 1,
    element_order: ElementOrder::Position,
    encodings: ["listpack", "listpack", "quicklist"],
    redis_type: 1,
    packed_limits: |limits| &limits.list,
};

/// Entries by ID, with consumer groups. Each item follows its key ([`super::stream`]).
pub static STREAM: CollectionType = CollectionType {
    value_type: ValueType::Collection(4),
    name: "stream",
    items_per_entry: 2,
    element_order: ElementOrder::Position,
    encodings: ["stream"; 3],
    redis_type: 6,
    packed_limits: |limits| &limits.stream,
};

/// Hashes whose fields may expire. Each value has an expiry prefix ([`super::collection`]).
pub static EXPIRING_HASH: CollectionType = CollectionType {
    value_type: ValueType::Collection(5),
    element_order: ElementOrder::Expiry,
    encodings: ["listpackex", "listpackex", "hashtable"],
    ..HASH
};

/// JSON documents: tokens in their order ([`super::document`]).
pub static DOCUMENT: CollectionType = CollectionType {
    value_type: ValueType::Collection(6),
    name: "ReJSON-RL",
    items_per_entry: 1,
    element_order: ElementOrder::Position,
    encodings: ["raw"; 3],
    redis_type: 5,
    packed_limits: |limits| &limits.list,
};

/// The descriptors of the classic types, in the order of their numbers. The registry continues it.
pub(super) static COLLECTION_TYPES: [&CollectionType; 6] =
    [&HASH, &SET, &SORTED_SET, &LIST, &STREAM, &EXPIRING_HASH];

/// The size limits of the packed encoding, for each type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EncodingLimits {
    /// Hashes.
    pub hash: PackedLimits,
    /// Sets.
    pub set: PackedLimits,
    /// Sorted sets.
    pub sorted_set: PackedLimits,
    /// Lists: the size from which they are reported as large.
    pub list: PackedLimits,
    /// Streams: the size limit of a packed one, and the number of entries that are trimmed
    /// together, which have the same size limit.
    pub stream: PackedLimits,
}

/// The size limits of a packed collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PackedLimits {
    /// Maximum entries: fields of a hash, members of a set.
    pub entries_max: usize,
    /// Longest field, value or member in bytes.
    pub item_bytes_max: usize,
    /// Maximum members of a set of integers.
    pub integers_max: usize,
}

impl Default for EncodingLimits {
    /// Redis' defaults.
    fn default() -> Self {
        Self {
            hash: PackedLimits { entries_max: 512, item_bytes_max: 64, integers_max: 0 },
            set: PackedLimits { entries_max: 128, item_bytes_max: 64, integers_max: 512 },
            sorted_set: PackedLimits { entries_max: 128, item_bytes_max: 64, integers_max: 0 },
            list: PackedLimits {
                entries_max: usize::MAX,
                item_bytes_max: 8 << 10,
                integers_max: 0,
            },
            stream: PackedLimits { entries_max: 100, item_bytes_max: 4 << 10, integers_max: 0 },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_descriptor_is_at_the_index_of_its_form() {
        for (number, type_info) in (0..).zip(COLLECTION_TYPES) {
            assert_eq!(type_info.value_type, ValueType::Collection(number), "{}", type_info.name);
        }
    }
}
