//! Makes a search see all of a transaction, or none of it.
//!
//! A search reads the shards at different times, and a long one in several steps. Each shard counts
//! the transactions that change what searches find ([`crate::shared::searched_writes`]). If that
//! count changes during a search, the search runs again with all keys locked for reading. So
//! writers only wait for a search that would otherwise be wrong.
//!
//! The count alone decides, and the locks only keep it from changing. So a search may unlock at any
//! time, and does when it has to wait for memory or for its index.
//!
//! A transaction that the count misses had locked all its keys before the search began, and each
//! step of a search waits for such locks.

use eagle_shard::spec::{CommandSpec, SearchKind};

use crate::{
    core::{Core, locks::LockedKeys},
    engine::request::RequestContext,
    origin::TurnTime,
    shared::searched_writes::SearchedData,
};

/// For how long after a conflict the searches of that index lock at once, in microseconds. Beside
/// steady transactions, each would otherwise run twice.
const LOCKING_US: u64 = 100_000;

/// For how long a search keeps its locks while shards update their indexes, in microseconds. Each
/// repeat waits eight times as long, so that it also ends beside bursts of expiring documents.
const INDEXING_US: u64 = 5_000;

/// What a search reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SearchedIndex {
    data: SearchedData,
    name_hash: u64,
}

/// The last conflict of a core's searches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecentConflict {
    index: SearchedIndex,
    until_us: u64,
}

/// The check of one attempt of a search.
#[derive(Debug)]
pub(super) struct IsolationCheck {
    index: SearchedIndex,
    /// The count of transactions when it began.
    count: u64,
    /// The requests in which shards have read for it.
    steps: usize,
    pub(super) has_conflict: bool,
}

impl IsolationCheck {
    /// `None` for a command that reads no documents, or continues a cursor.
    pub(super) fn start(
        core: &Core,
        kind: SearchKind,
        context: &RequestContext<'_>,
    ) -> Option<Self> {
        let (data, name) = match kind {
            SearchKind::Info | SearchKind::NextRows | SearchKind::DeleteCursor => return None,
            SearchKind::Labels(_) => (SearchedData::Series, &[][..]),
            _ => (SearchedData::Documents, context.args.get(1)?),
        };
        let name_hash = core.hash_key(name).hashed.hash.raw();
        Some(Self {
            index: SearchedIndex { data, name_hash },
            count: core.shared.searched_writes.count(core.cores, data),
            steps: 0,
            has_conflict: false,
        })
    }

    /// Whether another search of its index has just had a conflict.
    pub(super) fn expects_conflict(&self, core: &Core, now: TurnTime) -> bool {
        let recent = core.ongoing.search_conflict;
        recent.is_some_and(|it| it.index == self.index && now.mono_us < it.until_us)
    }

    /// Starts the check again, before the first request.
    pub(super) fn restart(&mut self, core: &Core) {
        self.count = core.shared.searched_writes.count(core.cores, self.index.data);
    }

    /// Checks the search after a round of so many requests. A single one is atomic.
    pub(super) fn check_round(&mut self, core: &Core, requests: usize) {
        self.steps += requests;
        self.has_conflict |= self.steps > 1
            && core.shared.searched_writes.count(core.cores, self.index.data) != self.count;
    }

    pub(super) fn into_conflict(self, now: TurnTime) -> RecentConflict {
        RecentConflict { index: self.index, until_us: now.mono_us + LOCKING_US }
    }
}

/// The locks of a search.
#[derive(Debug)]
pub(super) struct SearchLocks {
    pub(super) keys: LockedKeys,
    /// They have all been granted.
    pub(super) are_held: bool,
    /// Since when it has waited for its index, in monotonic microseconds.
    indexing_since_us: Option<u64>,
    indexing_us_max: u64,
}

impl SearchLocks {
    /// Locks on all keys, which have not been requested yet.
    pub(super) fn new(spec: &'static CommandSpec, cores: u16, repeats: u32) -> Self {
        Self {
            keys: LockedKeys::all_keys(spec, cores),
            are_held: false,
            indexing_since_us: None,
            indexing_us_max: INDEXING_US.saturating_mul(8u64.saturating_pow(repeats)),
        }
    }

    /// Whether to unlock after a round, in which a shard may have been busy with its index.
    pub(super) fn has_waited_too_long(&mut self, is_indexing: bool, now: TurnTime) -> bool {
        self.indexing_since_us =
            self.indexing_since_us.or(Some(now.mono_us)).filter(|_| is_indexing);
        self.indexing_since_us
            .is_some_and(|since| now.mono_us.saturating_sub(since) >= self.indexing_us_max)
    }
}
