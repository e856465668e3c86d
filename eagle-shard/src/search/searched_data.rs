//! Tells which searches a write may affect, so that a node can keep the two apart.

use std::ops::{BitAnd, BitOr};

use eagle_resp::Args;

use super::index::shard_indexes::INDEXED_DB;
use crate::{
    call::DbId,
    shard::Shard,
    spec::{CommandFlags, CommandGroup, CommandSpec},
};

/// A set of *parts* of the data that searches read: the series with labels, and the documents of
/// each index. Indexes may share a part, which only causes needless waiting.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SearchedData(pub u16);

impl SearchedData {
    /// The number of parts.
    pub const PARTS: usize = u16::BITS as usize;
    /// No part.
    pub const NONE: Self = Self(0);
    /// All parts.
    pub const ALL: Self = Self(u16::MAX);
    /// Stands for all other keys, which no search reads. It is the first part, so that a search
    /// which stops all writes has them wait for itself, and no other search wakes them.
    pub const OTHER_KEYS: Self = Self(1);
    /// What a query by labels reads.
    pub const SERIES: Self = Self(2);

    /// The documents of the index with this ID.
    #[must_use]
    pub fn of_index(id: u64) -> Self {
        Self(4 << (id % (Self::PARTS as u64 - 2)))
    }

    /// The numbers of its parts.
    pub fn parts(self) -> impl Iterator<Item = usize> {
        let without_lowest = |bits: &u16| Some(bits & bits.wrapping_sub(1));
        let rests = std::iter::successors(Some(self.0), without_lowest);
        rests.take_while(|bits| *bits != 0).map(|bits| bits.trailing_zeros() as usize)
    }
}

impl BitOr for SearchedData {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

impl BitAnd for SearchedData {
    type Output = Self;

    fn bitand(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }
}

impl Shard {
    /// What a write that has not run yet may change for searches. For the keys of another shard,
    /// this omits a series or a document that a command of another type replaces or deletes.
    #[inline]
    #[must_use]
    pub fn searched_data_of(&self, spec: &CommandSpec, db: DbId, args: Args<'_>) -> SearchedData {
        let is_plain = self.search.indexes.is_empty()
            && self.relations.labels.bytes == 0
            && spec.links.is_none()
            && !matches!(spec.group, CommandGroup::Generic | CommandGroup::Server);
        if is_plain { SearchedData::NONE } else { self.find_searched_data(spec, db, args) }
    }

    #[inline(never)]
    fn find_searched_data(&self, spec: &CommandSpec, db: DbId, args: Args<'_>) -> SearchedData {
        if spec.keys.is_empty() {
            return SearchedData::ALL;
        }
        let keys = || spec.key_indices(args).filter_map(|at| args.get(at));
        // Such a command may store a value of any type, also in another database.
        let is_generic = spec.group == CommandGroup::Generic;
        let (labels, stored_db) = (&self.relations.labels, self.databases.stored_db(db.0.into()));
        let is_series = spec.links.is_some()
            || is_generic && spec.flags.contains(CommandFlags::DENYOOM)
            || labels.bytes > 0 && keys().any(|key| labels.contains(stored_db, key));
        let series = if is_series { SearchedData::SERIES } else { SearchedData::NONE };
        if db != INDEXED_DB && !is_generic {
            return series;
        }
        let writes_documents =
            is_generic || matches!(spec.group, CommandGroup::Hash | CommandGroup::Json);
        keys().fold(series, |data, key| data | self.indexes_of(key, writes_documents))
    }

    /// The indexes that have a key, or with `or_cover` would have it if it were a document.
    #[must_use]
    pub fn indexes_of(&self, key: &[u8], or_cover: bool) -> SearchedData {
        if !self.changes.dirty_keys.is_covered(key) {
            return SearchedData::NONE;
        }
        let indexes = self.search.indexes.iter().map(|local| &local.index);
        indexes
            .filter(|index| index.definition.covers_key(key))
            .filter(|index| or_cover || index.doc_id(key).is_some())
            .fold(SearchedData::NONE, |data, it| data | SearchedData::of_index(it.definition.id))
    }
}
