//! Deletes a search index's documents in small batches (*slices*) when the index is dropped.
//!
//! ```text
//!  FT.DROPINDEX i DD ─▶ each core deletes some documents ─┬▶ all keys are locked, the last ones deleted, the index dropped
//!                                ▲                        │
//!                                └────── a turn later ◀───┘
//! ```
//!
//! Without slices, all clients would wait while many documents are deleted. If the client
//! disconnects meanwhile, the index and the remaining documents stay.
//!
//! Invariant: a drop deletes the documents of one index. Another may take its name or alias between
//! slices, so each request ends with the index's ID.
//!
//! `TEMPORARY` indexes are dropped the same way once no core has used them for long enough. In a
//! cluster they are never dropped, because a node does not know how others use them. For the same
//! reason, their idle time on a replica starts when it becomes a primary.
//!
//! The drop is a *fan-out*, a command that awaits a *report* from each core, and `index` identifies
//! it. The search index is given by `name`. `NO_CLIENT` stands for the node itself.

use eagle_pmem::test_hooks::sizes;
use eagle_resp::Args;

use crate::{
    core::{
        Core,
        call::CoreCall,
        connection::{Session, StopReason},
        jobs::{BackgroundJob, JobTask},
        rpc::report::ReportPayload,
        transaction::fan_out::FanOutKind,
    },
    engine::request::{LockRange, RequestKind},
    origin::{ConnId, CoreId, NO_CLIENT, TurnTime},
    table,
};

/// The operation of a request that asks a core when it last used the index.
const QUERY_LAST_USE: &[u8] = b"USED";
/// The operation of a request that asks a core to delete a slice of documents.
const DELETE_SLICE: &[u8] = b"SOME";

impl Core {
    /// Whether most documents of an index have been deleted for the session that drops it. If not,
    /// starts the deletion, after which the session's command is restarted.
    pub(crate) fn has_dropped_documents(&mut self, session: &mut Session, name: &[u8]) -> bool {
        let has_dropped = std::mem::take(&mut session.has_dropped_documents);
        if !has_dropped {
            let id = self.engine.shard.catalog().index_id(name);
            session.dropped_index = id.map(|id| Box::new((name.to_vec(), id)));
            self.start_index_drop(session.conn, name, DELETE_SLICE);
        }
        has_dropped
    }

    /// Ends the sliced part of a session's drop. Returns whether another index has taken the name.
    pub(crate) fn is_index_replaced(&self, session: &mut Session, name: &[u8]) -> bool {
        let dropped = session.dropped_index.take().filter(|dropped| dropped.0 == name);
        let current = self.engine.shard.catalog().index_id(name);
        dropped.zip(current).is_some_and(|(dropped, id)| dropped.1 != id)
    }

    /// Whether the name in a request of a sliced drop still means the index with its ID.
    fn is_same_index(&self, args: Args<'_>) -> bool {
        let id = args.get(1).and_then(|name| self.engine.shard.catalog().index_id(name));
        id.is_some_and(|id| args.get(4) == Some(&id.to_le_bytes()[..]))
    }

    /// Drops a temporary index that is no longer used.
    pub(crate) fn drop_idle_index(&mut self, now: TurnTime) {
        let is_distributed = self.cluster().is_some() || !self.config.replica.primary.is_empty();
        if self.id != CoreId(0) || is_distributed || self.engine.is_node_loading() {
            return self.engine.shard.suspend_idle_timers();
        }
        if !self.can_drop_index() {
            return;
        }
        if let Some(name) = self.engine.shard.find_idle_index(self.shared.steady_time(now)) {
            self.start_index_drop(NO_CLIENT, &name, QUERY_LAST_USE);
        }
    }

    fn can_drop_index(&self) -> bool {
        let is_paused = self.ongoing.pause.mode().is_some() || self.engine.draining;
        !is_paused
            && self.engine.storage_error().is_none()
            && self.server_state_error(table::spec_by_name("ft.dropindex")).is_none()
    }

    fn start_index_drop(&mut self, client: ConnId, name: &[u8], operation: &[u8]) {
        // No index has the ID 0.
        let id = self.engine.shard.catalog().index_id(name).unwrap_or(0).to_le_bytes();
        let (args, kind) =
            ([b"ft.dropindex", name, b"DD", operation, &id[..]], FanOutKind::DropDocuments(client));
        let fan_out = self.ongoing.fan_outs.add_internal("ft.dropindex", &args, kind);
        self.request_reports(fan_out);
    }

    /// Runs a core's part, if the request belongs to a sliced drop.
    pub(crate) fn run_drop_slice(&mut self, call: &CoreCall<'_>) -> Option<ReportPayload> {
        let (name, operation) =
            (call.args.get(1)?, call.args.get(3).filter(|_| call.conn == NO_CLIENT)?);
        if operation == QUERY_LAST_USE {
            return Some(ReportPayload::Counts(vec![self.engine.shard.index_last_used(name).0]));
        }
        let has_more = self.can_drop_index()
            && self.is_same_index(call.args)
            && self.drop_documents(name, sizes::DROP_INDEX_SLICE_DOCUMENTS.get(), true, call.now);
        Some(ReportPayload::Counts(vec![u64::from(has_more)]))
    }

    /// Deletes up to `count` documents of an index. Returns whether there are more that it can
    /// delete. If not, the rest are locked or incoming, or so few that they go with the index.
    pub(crate) fn drop_documents(
        &mut self,
        name: &[u8],
        count: usize,
        skips_locked: bool,
        now: TurnTime,
    ) -> bool {
        let (keys, has_more) = self.engine.shard.indexed_keys(name, count);
        // Only the source of a migration knows which of its keys are documents. Without a
        // migration, the keys of foreign slots are leftovers.
        let are_leftovers =
            self.cluster().is_some_and(|(view, _)| view.topology.migrations().next().is_none());
        let is_locked =
            |key: &[u8]| self.engine.locks.is_locked(self.hash_key(key).hashed.hash.raw());
        let is_free = |key: &&[u8]| {
            (are_leftovers || !self.engine.shard.is_foreign_key(key))
                && (!skips_locked || !is_locked(key))
        };
        let free: Vec<&[u8]> = keys.iter().map(|key| &**key).filter(is_free).collect();
        let has_progress = !free.is_empty() || keys.is_empty();
        free.into_iter().for_each(|key| self.delete_internal(key, now));
        has_more && has_progress
    }

    /// Continues the drop after all cores have finished a slice.
    pub(crate) fn advance_index_drop(&mut self, index: u32, now: TurnTime) {
        let can_drop = self.can_drop_index()
            && self.is_same_index(self.ongoing.fan_outs[index as usize].args.as_args());
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let FanOutKind::DropDocuments(client) = fan_out.kind else {
            unreachable!("the fan-out drops documents")
        };
        let counts = fan_out.reports.drain(..).filter_map(|report| match report.payload {
            ReportPayload::Counts(counts) => counts.first().copied(),
            _ => None,
        });
        let max_count = counts.max().unwrap_or(0);
        let name = fan_out.args.as_args().get(1).unwrap_or_default().to_vec();
        let id = fan_out.args.as_args().get(4).unwrap_or_default().to_vec();
        let is_usage_query = fan_out.args.as_args().get(3) == Some(QUERY_LAST_USE);
        let is_abandoned = client != NO_CLIENT
            && !(self.sessions.is_open(client)
                && self.fan_out_denial_reply(client, index, now).is_none());
        let time = self.shared.steady_time(now);
        if is_usage_query && can_drop && self.engine.shard.is_index_idle(&name, max_count, time) {
            let args = [&b"ft.dropindex"[..], &name, b"DD", DELETE_SLICE, &id];
            self.ongoing.fan_outs[index as usize].args = args.into_iter().collect();
            return self.request_reports(index);
        }
        if !is_usage_query && can_drop && !is_abandoned && max_count > 0 {
            return self.request_reports(index);
        }
        self.ongoing.fan_outs.remove(index as usize);
        if let Some(session) = self.sessions.all.get_mut(client) {
            session.has_dropped_documents = true;
            // The command that started the deletion has stopped its session with this reason.
            self.sessions.resume_session(client, StopReason::AwaitsCredit);
        } else if client == NO_CLIENT && !is_usage_query && can_drop {
            self.drop_definition(&name);
        }
    }

    /// Drops an index without a client. Snapshots and other changes of definitions lock the keys of
    /// all shards, so a lock on this one orders the drop with them, in the replication stream too.
    /// If the keys are locked now, a later tick finds the index unused again.
    fn drop_definition(&mut self, name: &[u8]) {
        let (locks, client) = (&mut self.engine.locks, (self.id, NO_CLIENT));
        if self.ongoing.is_dropping_idle_index
            || locks.must_wait(RequestKind::Lock(LockRange::Shard), true, client, [])
        {
            return;
        }
        locks.lock_all_keys(Some(client), true);
        self.ongoing.is_dropping_idle_index = true;
        tracing::info!("dropping the unused temporary index {}", String::from_utf8_lossy(name));
        let args = [b"ft.dropindex", name, b"DD"];
        self.start_drop_job(&args, JobTask::ChangeIndexDefinitions(args.into_iter().collect()));
    }

    /// Runs a job that drops index definitions, for the node itself. Then all cores load them.
    pub(crate) fn start_drop_job(&mut self, args: &[&[u8]], task: JobTask) {
        let kind = FanOutKind::BackgroundJob;
        let fan_out = self.ongoing.fan_outs.add_internal("ft.dropindex", args, kind);
        self.ongoing.jobs.push(BackgroundJob { fan_out, task, author: None });
    }
}
