//! The input sorted sets of a multi-key command, either local or fetched from other shards. Where
//! Redis also accepts plain sets, their members have the score 1.
//!
//! A fetched sorted set is a type tag, an 8-byte count, and alternating members and scores in
//! sorted order, each with its length (`PackedItems`). A small local set is one record, where a
//! lookup is a linear search; a *multi-record* one has a hash table.

use std::{
    collections::HashMap,
    ops::{ControlFlow, Range},
};

use ahash::RandomState;
use eagle_resp::Reply;

use crate::{
    call::{Call, KeySource},
    command::{entries::OwnedItem, internal::sources, set},
    error::Error,
    shard::Shard,
    value::{
        self, CollectionView, RankBound, decode_score,
        packed::{PackedItems, write_item},
    },
};

/// The type tag of a fetched sorted set.
pub(in crate::command) const TYPE_TAG: u8 = b'z';

/// A local or fetched sorted set.
pub(in crate::command) enum ZsetSource<'s> {
    Local(CollectionView<'s>),
    /// A local plain set.
    Set(CollectionView<'s>),
    Fetched(Vec<(&'s [u8], f64)>),
}

/// A sorted set prepared for score lookups.
pub(super) enum ScoreLookup<'s> {
    Local(CollectionView<'s>),
    /// A plain set, where every score is 1.
    PlainSet(CollectionView<'s>),
    Table(HashMap<OwnedItem, f64, RandomState>),
}

impl ScoreLookup<'_> {
    pub(super) fn get(&self, member: &[u8]) -> Option<f64> {
        match self {
            Self::Local(set) => set.get(member).map(decode_score),
            Self::PlainSet(set) => set.get(member).map(|_| 1.0),
            Self::Table(table) => table.get(member).copied(),
        }
    }
}

impl<'s> ZsetSource<'s> {
    pub(in crate::command) fn len(&self) -> usize {
        match self {
            Self::Local(set) | Self::Set(set) => set.len(),
            Self::Fetched(members) => members.len(),
        }
    }

    /// The score of a member.
    pub(crate) fn score(&self, member: &[u8]) -> Option<f64> {
        match self {
            Self::Local(set) => set.get(member).map(decode_score),
            Self::Set(set) => set.get(member).map(|_| 1.0),
            Self::Fetched(members) => {
                members.iter().find(|(own, _)| *own == member).map(|(_, score)| *score)
            }
        }
    }

    /// The number of members before a bound.
    pub(in crate::command) fn count_before(&self, bound: RankBound<'_>) -> usize {
        match self {
            Self::Local(set) | Self::Set(set) => set.count_before(bound),
            Self::Fetched(members) => {
                members.partition_point(|(member, score)| bound.is_after_scored(member, *score))
            }
        }
    }

    /// Visits members in order from this rank on, until `emit` breaks.
    pub(in crate::command) fn for_each_from_rank(
        &self,
        rank: usize,
        is_reverse: bool,
        mut emit: impl FnMut(&[u8], f64) -> ControlFlow<()>,
    ) {
        match self {
            Self::Local(set) | Self::Set(set) => {
                set.for_each_from_rank(rank, is_reverse, |(member, score)| {
                    emit(member, decode_score(score))
                });
            }
            // The caller knows whether it stopped early.
            Self::Fetched(members) if is_reverse => {
                let _ = members[..=rank]
                    .iter()
                    .rev()
                    .try_for_each(|(member, score)| emit(member, *score));
            }
            Self::Fetched(members) => {
                let _ = members[rank..].iter().try_for_each(|(member, score)| emit(member, *score));
            }
        }
    }

    /// Visits all members, in any order.
    pub(super) fn for_each(&self, mut emit: impl FnMut(&[u8], f64)) {
        self.try_for_each(|member, score| {
            emit(member, score);
            ControlFlow::Continue(())
        });
    }

    /// Visits members in any order, until `emit` breaks.
    pub(super) fn try_for_each(&self, mut emit: impl FnMut(&[u8], f64) -> ControlFlow<()>) {
        match self {
            Self::Local(set) => {
                set.try_for_each(|(member, score)| emit(member, decode_score(score)));
            }
            Self::Set(set) => set.try_for_each(|(member, _)| emit(member, 1.0)),
            // The caller knows whether it stopped early.
            Self::Fetched(members) => {
                let _ = members.iter().try_for_each(|(member, score)| emit(member, *score));
            }
        }
    }

    /// Prepares the set for lookups.
    pub(super) fn score_lookup(&self, seed: u64) -> ScoreLookup<'s> {
        match self {
            Self::Local(set) if set.is_multi_record() => return ScoreLookup::Local(*set),
            Self::Set(set) if set.is_multi_record() => return ScoreLookup::PlainSet(*set),
            _ => {}
        }
        let mut table = HashMap::with_capacity_and_hasher(
            self.len(),
            RandomState::with_seeds(seed, !seed, 5, 7),
        );
        self.for_each(|member, score| {
            table.insert(OwnedItem::from(member), score);
        });
        ScoreLookup::Table(table)
    }
}

/// The sorted sets under the keys at these indices, in order, with `None` for a missing key. With
/// `allow_sets`, plain sets are accepted too.
///
/// # Errors
/// One of the keys holds another type.
pub(in crate::command) fn open_sorted_sets<'s, 'c: 's>(
    shard: &'s mut Shard,
    call: &Call<'c>,
    keys: Range<usize>,
    allow_sets: bool,
) -> Result<Vec<Option<ZsetSource<'s>>>, Error> {
    let to_source = |source: KeySource<'s>| match source {
        KeySource::Local | KeySource::Missing => Ok(None),
        KeySource::Fetched([TYPE_TAG, members @ ..]) => {
            let mut items = PackedItems::from(members, 8);
            let pairs = std::iter::from_fn(|| Some((items.next()?, decode_score(items.next()?))));
            Ok(Some(ZsetSource::Fetched(pairs.collect())))
        }
        KeySource::Fetched([set::source::TYPE_TAG, members @ ..]) if allow_sets => {
            Ok(Some(ZsetSource::Fetched(
                PackedItems::from(members, 8).map(|member| (member, 1.0)).collect(),
            )))
        }
        KeySource::Fetched(_) => Err(Error::WrongType),
        KeySource::Stored(shard, found) => match shard.entries(&value::SORTED_SET, found) {
            Err(Error::WrongType) if allow_sets => {
                shard.entries(&value::SET, found).map(|set| Some(ZsetSource::Set(set)))
            }
            set => set.map(|set| Some(ZsetSource::Local(set))),
        },
    };
    sources::find_all(shard, call, keys).map(to_source).collect()
}

/// Replies with a sorted set in the format that other shards fetch.
pub(in crate::command) fn write_fetched(set: CollectionView<'_>, reply: &mut Reply<'_>) {
    let mut bytes = vec![TYPE_TAG];
    bytes.extend_from_slice(&(set.len() as u64).to_le_bytes());
    // `false`: in ascending order.
    set.for_each_from_rank(0, false, |(member, score)| {
        write_item(&mut bytes, member);
        write_item(&mut bytes, score);
        ControlFlow::Continue(())
    });
    reply.bulk(&bytes);
}
