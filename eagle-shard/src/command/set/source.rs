//! The input sets of a multi-key command, either local or fetched from other shards.
//!
//! A set fetched from another shard is a type tag, an 8-byte count and its members, each with its
//! length. A small local set is *packed* into one record, without a hash table; a large one has
//! many records and a hash table.

use std::ops::{ControlFlow, Range};

use eagle_resp::Reply;

use super::distinct::MemberSet;
use crate::{
    call::{Call, KeySource},
    command::internal::sources,
    error::Error,
    shard::Shard,
    value::{
        self, CollectionView,
        packed::{PackedItems, write_item},
    },
};

/// The type tag of a fetched set.
pub(in crate::command) const TYPE_TAG: u8 = b'm';

/// The number of lookups from which a hash table is built for a packed set.
const TABLE_LOOKUPS_MIN: usize = 16;

/// A local or fetched set.
#[derive(Clone)]
pub(super) enum SetSource<'s> {
    Local(CollectionView<'s>),
    Fetched { members: PackedItems<'s>, len: usize },
}

impl SetSource<'_> {
    pub(super) fn len(&self) -> usize {
        match self {
            Self::Local(set) => set.len(),
            Self::Fetched { len, .. } => *len,
        }
    }

    /// Visits all members until `emit` breaks.
    pub(super) fn try_for_each(&self, mut emit: impl FnMut(&[u8]) -> ControlFlow<()>) {
        match self {
            Self::Local(set) => set.try_for_each(|(member, _)| emit(member)),
            // The caller knows whether it stopped early.
            Self::Fetched { members, .. } => drop(members.clone().try_for_each(emit)),
        }
    }
}

/// A set prepared for many membership tests.
pub(super) enum SetLookup<'s> {
    Local(CollectionView<'s>),
    Table(MemberSet),
}

impl<'s> SetLookup<'s> {
    /// Prepares `set` for this number of lookups.
    pub(super) fn new(set: &SetSource<'s>, lookups: usize, seed: u64) -> Self {
        if let SetSource::Local(set) = set
            && (set.is_multi_record() || lookups < TABLE_LOOKUPS_MIN)
        {
            return Self::Local(*set);
        }
        Self::union(std::slice::from_ref(set), seed)
    }

    /// One table with the members of all `sets`.
    pub(super) fn union(sets: &[SetSource<'s>], seed: u64) -> Self {
        let mut table = MemberSet::new(seed);
        table.reserve(sets.iter().map(SetSource::len).max().unwrap_or(0));
        for set in sets {
            set.try_for_each(|member| {
                table.insert(member);
                ControlFlow::Continue(())
            });
        }
        Self::Table(table)
    }

    pub(super) fn has(&self, member: &[u8]) -> bool {
        match self {
            Self::Local(set) => set.contains(member),
            Self::Table(table) => table.contains(member),
        }
    }
}

/// The intersection, if all sets are packed integers and a merge is cheaper than lookups.
pub(super) fn intersect_integers(
    smallest: &SetSource<'_>,
    others: &[SetSource<'_>],
) -> Option<Vec<i64>> {
    let integers = |set: &SetSource<'_>| match set {
        SetSource::Local(set) if set.len() >= TABLE_LOOKUPS_MIN => set.integers(),
        _ => None,
    };
    others.iter().try_fold(integers(smallest)?, |mut common, other| {
        let (other, mut at) = (integers(other)?, 0);
        common.retain(|member| {
            at += other[at..].iter().take_while(|it| *it < member).count();
            other.get(at) == Some(member)
        });
        Some(common)
    })
}

/// The sets under the keys at these indices, in order: `None` for a key that does not exist.
///
/// # Errors
/// One of the keys holds another type.
pub(super) fn open_sets<'s, 'c: 's>(
    shard: &'s mut Shard,
    call: &Call<'c>,
    keys: Range<usize>,
) -> Result<Vec<Option<SetSource<'s>>>, Error> {
    let to_source = |source: KeySource<'s>| match source {
        KeySource::Local | KeySource::Missing => Ok(None),
        KeySource::Fetched([TYPE_TAG, members @ ..]) => {
            let (len, members) = members.split_first_chunk().ok_or(Error::Syntax)?;
            let len = u64::from_le_bytes(*len) as usize;
            Ok(Some(SetSource::Fetched { members: PackedItems::from(members, 0), len }))
        }
        KeySource::Fetched(_) => Err(Error::WrongType),
        KeySource::Stored(shard, found) => {
            shard.entries(&value::SET, found).map(|set| Some(SetSource::Local(set)))
        }
    };
    sources::find_all(shard, call, keys).map(to_source).collect()
}

/// Replies with a set in the format that other shards fetch.
pub(in crate::command) fn write_fetched(set: CollectionView<'_>, reply: &mut Reply<'_>) {
    let mut bytes = vec![TYPE_TAG];
    bytes.extend_from_slice(&(set.len() as u64).to_le_bytes());
    set.for_each(|(member, _)| write_item(&mut bytes, member));
    reply.bulk(&bytes);
}
