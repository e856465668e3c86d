//! Makes a search see a state that has existed.
//!
//! A search reads the shards at different times, and a long one in several steps. Two means keep
//! that from showing ([`crate::shared::searched_writes`]):
//!
//! - **The counts make it right.** Each shard counts the writes that may change what the search
//!   reads. If a count has changed since that shard's first step, the search runs again. Otherwise
//!   all shards are still as it has read them. That state has no half of a transaction, because
//!   each step waits for locked keys.
//! - **The gate makes it end.** While a search runs, clients start no write that is expected to
//!   change its data. They wait on their own cores, where they hold no locks. Only the writes that
//!   were on their way can cause a repeat. If repeats continue, all writes wait.
//!
//! So a search may open its gate at any time, and does when it has to wait for memory or for its
//! index. It may also run without closing it, and does if that would be unfair to writers.
//!
//! Expiry and eviction are not counted. They never stop, so a search might never end.

use std::sync::{Arc, OnceLock};

use eagle_resp::Args;
use eagle_shard::{
    search::SearchedData,
    spec::{CommandFlags, CommandRunner, SearchKind},
};

use crate::{
    core::{
        Core,
        blocked::table::WakeOn,
        call::NodeHandler,
        connection::{Session, StopReason, table::is_proxy},
        transaction::plan::builder::{LinkUse, PlanBuilder},
    },
    engine::request::{FirstReads, RequestKind},
    origin::{NO_CLIENT, TurnTime},
    table::CommandRow,
};

/// After this many repeats a search stops all writes. Some do not show that they change its data,
/// such as a script on keys that it has not declared.
const REPEATS_FOR_ALL_WRITES: u32 = 3;

/// For how long a search keeps its gate closed while shards update their indexes, in microseconds.
/// Each repeat waits eight times as long, so that it also ends beside bursts of expiring documents.
const INDEXING_US: u64 = 5_000;

/// The isolation of one search, through all its attempts.
#[derive(Debug)]
pub(super) struct SearchIsolation {
    kind: SearchKind,
    /// The index that its name referred to when this attempt began.
    index_id: Option<u64>,
    pub(super) first_reads: Arc<FirstReads>,
    /// The requests in which shards have read for this attempt.
    steps: usize,
    pub(super) has_conflict: bool,
    repeats: u32,
    /// The gates that it keeps closed.
    closed: SearchedData,
    /// Since when it has waited for its index, in monotonic microseconds.
    indexing_since_us: Option<u64>,
    /// This attempt has opened its gates because it has to wait, and leaves them open.
    has_given_way: bool,
    /// This attempt has waited for the end of the writers' turn.
    has_waited: bool,
}

/// The index that a command searches.
fn searched_index(core: &Core, kind: SearchKind, args: Args<'_>) -> Option<u64> {
    let name = match kind {
        SearchKind::Labels(_) | SearchKind::Info | SearchKind::DeleteCursor => None,
        SearchKind::NextRows => args.get(2),
        _ => args.get(1),
    };
    core.engine.shard.catalog().index_id(name?)
}

impl SearchIsolation {
    /// `None` for a command that reads no documents.
    pub(super) fn start(core: &Core, kind: SearchKind, args: Args<'_>) -> Option<Self> {
        let index_id = searched_index(core, kind, args);
        let data = match kind {
            SearchKind::Labels(_) => SearchedData::SERIES,
            _ => SearchedData::of_index(index_id?),
        };
        let counts = (0..core.cores).map(|_| OnceLock::new()).collect();
        Some(Self {
            kind,
            index_id,
            first_reads: Arc::new(FirstReads { data, counts }),
            steps: 0,
            has_conflict: false,
            repeats: 0,
            closed: SearchedData::NONE,
            indexing_since_us: None,
            has_given_way: false,
            has_waited: false,
        })
    }

    /// Makes it the repeat of an attempt, whose gates stay closed.
    pub(super) fn follow(&mut self, earlier: &Self) {
        (self.repeats, self.closed) = (earlier.repeats + 1, earlier.closed);
    }

    /// Closes its gates before a round of so many requests, if it needs them and may. Returns the
    /// time until which the round must wait, if it must.
    pub(super) fn before_round(
        &mut self,
        core: &Core,
        requests: usize,
        now: TurnTime,
    ) -> Option<u64> {
        let (writes, mut wanted) = (&core.shared.searched_writes, self.first_reads.data);
        if self.repeats >= REPEATS_FOR_ALL_WRITES {
            wanted = wanted | SearchedData::OTHER_KEYS;
        }
        let missing = SearchedData(wanted.0 & !self.closed.0);
        if missing == SearchedData::NONE || self.has_given_way || self.has_conflict {
            return None;
        }
        if self.repeats == 0 {
            // A single request is atomic.
            if self.steps + requests == 1 || !writes.may_close(missing, now.mono_us) {
                return None;
            }
        } else if !std::mem::replace(&mut self.has_waited, true)
            && let Some(until_us) = writes.open_until_us(missing, now.mono_us)
        {
            return Some(until_us);
        }
        writes.close(missing);
        self.closed = self.closed | missing;
        None
    }

    /// Checks the search with these arguments after a round of so many requests.
    pub(super) fn check_round(&mut self, core: &Core, args: Args<'_>, requests: usize) {
        self.steps += requests;
        self.has_conflict |= self.steps > 1
            && (self.first_reads.is_outdated(&core.shared)
                || searched_index(core, self.kind, args) != self.index_id);
    }

    /// Whether to give way after a round, in which a shard may have been busy with its index.
    pub(super) fn has_waited_too_long(&mut self, is_indexing: bool, now: TurnTime) -> bool {
        let us_max = INDEXING_US.saturating_mul(8u64.saturating_pow(self.repeats));
        self.indexing_since_us =
            self.indexing_since_us.or(Some(now.mono_us)).filter(|_| is_indexing);
        self.indexing_since_us.is_some_and(|since| now.mono_us.saturating_sub(since) >= us_max)
    }

    /// Opens its gates for the rest of this attempt.
    pub(super) fn give_way(&mut self, core: &mut Core, now: TurnTime) {
        self.has_given_way = true;
        let closed = std::mem::take(&mut self.closed);
        for id in core.shared.searched_writes.open(closed, now.mono_us) {
            core.send_notice(id, NO_CLIENT, RequestKind::SearchEnded, &[]);
        }
    }
}

impl Core {
    /// Whether a command has to wait for a search whose data it may change.
    #[inline]
    pub(crate) fn waits_for_searches(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
        args: Args<'_>,
        now: TurnTime,
    ) -> bool {
        (row.spec.writes() || matches!(row.spec.run, CommandRunner::Node))
            && self.meets_search(session)
            && self.command_waits_at_gate(session, row, args, now)
    }

    /// Whether a session's next write must check the gates. One that has waited already runs in any
    /// case, so that it cannot starve.
    #[inline]
    pub(crate) fn meets_search(&self, session: &mut Session) -> bool {
        !std::mem::take(&mut session.has_waited_for_search)
            && self.shared.searched_writes.closed() != SearchedData::NONE
    }

    #[cold]
    fn command_waits_at_gate(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
        args: Args<'_>,
        now: TurnTime,
    ) -> bool {
        let (shard, spec) = (&self.engine.shard, row.spec);
        let data = match self.handler_of(row) {
            // The core of its client has let it start.
            _ if is_proxy(session.conn) => return false,
            None => shard.searched_data_of(spec, session.db, args),
            Some(NodeHandler::Transaction) => match session.queued_writes() {
                Some(contents) => self.searched_data_of(contents),
                None => return false,
            },
            Some(NodeHandler::Script { .. }) if !spec.flags.contains(CommandFlags::READONLY) => {
                self.indexes_of(spec.key_indices(args).filter_map(|at| args.get(at)))
            }
            Some(_) if spec.writes() => {
                self.indexes_of(spec.key_indices(args).filter_map(|at| args.get(at)))
            }
            Some(_) => return false,
        };
        self.waits_at_gate(session, data, now)
    }

    fn indexes_of<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) -> SearchedData {
        keys.fold(SearchedData::NONE, |data, key| data | self.engine.shard.indexes_of(key, true))
    }

    /// What the requests of a transaction are expected to change for searches.
    pub(crate) fn searched_data_of(&self, contents: &PlanBuilder) -> SearchedData {
        let indexes = self.indexes_of(contents.keys.as_args().iter());
        if contents.link_use == LinkUse::None { indexes } else { indexes | SearchedData::SERIES }
    }

    /// Stops a session before a write to this data, if a search has closed its gate.
    pub(crate) fn waits_at_gate(
        &mut self,
        session: &mut Session,
        data: SearchedData,
        now: TurnTime,
    ) -> bool {
        if !self.shared.searched_writes.wait(data | SearchedData::OTHER_KEYS, self.id, now.mono_us)
        {
            return false;
        }
        // The earlier commands of a sharded batch start first, and their end resumes the session.
        if self.ongoing.sharded_batch.is_none() {
            session.has_waited_for_search = true;
            self.metrics.stats.search_write_waits += 1;
            self.ongoing.parked.add_client(WakeOn::SearchEnds, session, StopReason::AwaitsSearch);
        }
        true
    }
}
