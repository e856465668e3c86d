//! Makes a search see all of a transaction, or none of it.
//!
//! A search reads the shards at different times, and a long one in several steps. Each shard counts
//! the transactions that change what searches find ([`crate::shared::searched_writes`]). If that
//! count changes during a search, the search runs again as a transaction that reads all keys. So
//! writers only wait for a search that would otherwise be wrong.
//!
//! A transaction that the count misses had locked all its keys before the search began, and each
//! step of a search waits for such locks.

use eagle_resp::OwnedArgs;
use eagle_shard::spec::{CommandSpec, SearchKind};

use crate::{
    core::{Core, transaction::key_analysis::KeyScope},
    engine::request::RequestContext,
    origin::{ConnId, TurnTime},
    shared::searched_writes::SearchedData,
    table,
};

/// For how long after a conflict the searches of that index lock at once, in microseconds. Beside
/// steady transactions, each would otherwise run twice.
const LOCKING_US: u64 = 100_000;

/// What a search reads. It includes the version of the definitions, because a search must not lock
/// while it waits for an index to be built.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct SearchedIndex {
    data: SearchedData,
    name_hash: u64,
    catalog_version: u64,
}

/// The last conflict of a core's searches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecentConflict {
    index: SearchedIndex,
    until_us: u64,
}

/// The check of one search without locks.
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
        let catalog_version = core.engine.shard.catalog().version();
        Some(Self {
            index: SearchedIndex { data, name_hash, catalog_version },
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

/// Runs a search again with all keys locked. It is counted and monitored only once.
pub(crate) fn repeat_with_locks(
    core: &mut Core,
    (conn, reply_slot): (ConnId, u32),
    (spec, args): (&'static CommandSpec, &OwnedArgs),
    now: TurnTime,
) {
    core.update_session(conn, |core, session| {
        session.replies.restore_mute_of(reply_slot);
        session.replies.fill_slot(reply_slot, &[], None);
        let (row, locks) = (table::row(spec), (KeyScope::All, false));
        core.run_as_transaction(session, row, args.as_args(), locks, now);
        session.transaction.iter_mut().for_each(|transaction| transaction.is_repeat = true);
    });
}
