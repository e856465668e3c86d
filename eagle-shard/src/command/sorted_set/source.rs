//! The input sorted sets of a multi-key command, either local or fetched from other shards. Where
//! Redis also accepts plain sets, their members have the score 1.
//!
//! A fetched sorted set is a sequence of alternating members and scores, in sorted order.

use std::{
    collections::HashMap,
    ops::{ControlFlow, Range},
};

use ahash::RandomState;
use eagle_resp::Reply;

use crate::{
    call::Call,
    command::{internal::sources, set},
    error::Error,
    shard::Shard,
    value::{
        self, Bound, Entries, decode_score,
        packed::{Items, write_item},
    },
};

/// The type tag of a fetched sorted set.
pub(in crate::command) const LETTER: u8 = b'z';

/// A local or fetched sorted set.
pub(in crate::command) enum Source<'s> {
    Here(Entries<'s>),
    /// A local plain set.
    Set(Entries<'s>),
    Fetched(Vec<(&'s [u8], f64)>),
}

/// A sorted set prepared for score lookups.
pub(super) enum Scores<'s> {
    Here(Entries<'s>),
    /// A plain set, where every score is 1.
    Ones(Entries<'s>),
    Table(HashMap<Vec<u8>, f64, RandomState>),
}

impl Scores<'_> {
    pub(super) fn get(&self, member: &[u8]) -> Option<f64> {
        match self {
            Self::Here(set) => set.get(member).map(decode_score),
            Self::Ones(set) => set.get(member).map(|_| 1.0),
            Self::Table(table) => table.get(member).copied(),
        }
    }
}

impl<'s> Source<'s> {
    pub(in crate::command) fn len(&self) -> usize {
        match self {
            Self::Here(set) | Self::Set(set) => set.len(),
            Self::Fetched(members) => members.len(),
        }
    }

    /// The score of a member.
    pub(crate) fn score(&self, member: &[u8]) -> Option<f64> {
        match self {
            Self::Here(set) => set.get(member).map(decode_score),
            Self::Set(set) => set.get(member).map(|_| 1.0),
            Self::Fetched(members) => {
                members.iter().find(|(own, _)| *own == member).map(|(_, score)| *score)
            }
        }
    }

    /// The number of members before a bound.
    pub(in crate::command) fn count_before(&self, bound: Bound<'_>) -> usize {
        match self {
            Self::Here(set) | Self::Set(set) => set.count_before(bound),
            Self::Fetched(members) => {
                members.partition_point(|(member, score)| bound.is_behind_scored(member, *score))
            }
        }
    }

    /// Visits members in order from this rank on, until `emit` breaks.
    pub(in crate::command) fn walk(
        &self,
        rank: usize,
        is_down: bool,
        mut emit: impl FnMut(&[u8], f64) -> ControlFlow<()>,
    ) {
        match self {
            Self::Here(set) | Self::Set(set) => {
                set.walk(rank, is_down, |(member, score)| emit(member, decode_score(score)));
            }
            // The caller knows whether it stopped early.
            Self::Fetched(members) if is_down => {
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
            Self::Here(set) => {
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
    pub(super) fn scores(&self, seed: u64) -> Scores<'s> {
        match self {
            Self::Here(set) if set.is_large() => return Scores::Here(*set),
            Self::Set(set) if set.is_large() => return Scores::Ones(*set),
            _ => {}
        }
        let mut table = HashMap::with_capacity_and_hasher(
            self.len(),
            RandomState::with_seeds(seed, !seed, 5, 7),
        );
        self.for_each(|member, score| {
            table.insert(member.to_vec(), score);
        });
        Scores::Table(table)
    }
}

/// The sorted sets under the keys at these indices, in order, with `None` for a missing key. With
/// `or_sets`, plain sets are accepted too.
///
/// # Errors
/// One of the keys holds another type.
pub(in crate::command) fn sorted_sets<'s>(
    shard: &'s mut Shard,
    call: &Call<'_>,
    keys: Range<usize>,
    or_sets: bool,
) -> Result<Vec<Option<Source<'s>>>, Error> {
    let found = sources::find_all(shard, call, keys.clone());
    let shard = &*shard;
    let of = |(index, found)| match (shard.fetched.get(index), found) {
        (Some([]), _) | (None, None) => Ok(None),
        (Some([LETTER, members @ ..]), _) => {
            let mut items = Items::from(members, 8);
            let pairs = std::iter::from_fn(|| Some((items.next()?, decode_score(items.next()?))));
            Ok(Some(Source::Fetched(pairs.collect())))
        }
        (Some([set::source::LETTER, members @ ..]), _) if or_sets => {
            Ok(Some(Source::Fetched(Items::from(members, 8).map(|member| (member, 1.0)).collect())))
        }
        (Some(_), _) => Err(Error::WrongType),
        (None, Some(found)) => match shard.entries(&value::SORTED_SET, found) {
            Err(Error::WrongType) if or_sets => {
                shard.entries(&value::SET, found).map(|set| Some(Source::Set(set)))
            }
            set => set.map(|set| Some(Source::Here(set))),
        },
    };
    keys.zip(found).map(of).collect()
}

/// Replies with a sorted set in the format that other shards fetch.
pub(in crate::command) fn write(set: Entries<'_>, reply: &mut Reply<'_>) {
    let mut bytes = vec![LETTER];
    bytes.extend_from_slice(&(set.len() as u64).to_le_bytes());
    set.walk(0, false, |(member, score)| {
        write_item(&mut bytes, member);
        write_item(&mut bytes, score);
        ControlFlow::Continue(())
    });
    reply.bulk(&bytes);
}
