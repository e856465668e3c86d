//! Deletes an index's documents in slices when the index is dropped.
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
//! `TEMPORARY` indexes are dropped the same way once no core has used them for long enough. In a
//! cluster they are never dropped, because a node does not know how others use them. For the same
//! reason, their idle time on a replica starts when it becomes a primary.

use eagle_resp::{Args, OwnedArgs, Protocol};
use eagle_shard::call::DbId;

use crate::{
    core::{
        Core,
        call::{CoreCall, Report},
        connection::{Halt, Session, table::session_in},
        jobs::{BackgroundJob, Task},
        transaction::{
            fan_out::{FanOut, FanOutKind, node_context},
            snapshot::NOBODY,
        },
    },
    origin::{ConnId, CoreId, Now},
    table,
};

/// The documents that a core deletes per slice.
const SLICE: usize = 100;
/// The last argument of a request that asks a core when it last used the index.
const USED: &[u8] = b"USED";
/// The last argument of a request that asks a core to delete a slice of documents.
const SOME: &[u8] = b"SOME";

impl Core {
    /// Whether most documents of an index have been deleted for the session that drops it. If not,
    /// starts the deletion, after which the session's command is restarted.
    pub(crate) fn has_dropped_documents(&mut self, session: &mut Session, name: &[u8]) -> bool {
        let has_dropped = std::mem::take(&mut session.has_dropped_documents);
        if !has_dropped {
            self.begin_to_drop(session.conn, name, SOME);
        }
        has_dropped
    }

    /// Drops a temporary index that is no longer used.
    pub(crate) fn drop_idle_index(&mut self, now: Now) {
        let is_elsewhere = self.cluster().is_some() || !self.config.replica.of.is_empty();
        if self.id != CoreId(0) || is_elsewhere || self.node_loads() {
            return self.shard.suspend_idle_timers();
        }
        if !self.may_drop() {
            return;
        }
        if let Some(name) = self.shard.idle_index(now.unix) {
            self.begin_to_drop(NOBODY, &name, USED);
        }
    }

    fn may_drop(&self) -> bool {
        let is_paused = self.ongoing.pause.now().is_some() || self.draining;
        !is_paused
            && self.why_nothing_is_written().is_none()
            && self.why_not_now(table::named("ft.dropindex")).is_none()
    }

    fn begin_to_drop(&mut self, client: ConnId, name: &[u8], what: &[u8]) {
        let args: OwnedArgs = [b"ft.dropindex", name, b"DD", what].into_iter().collect();
        let spec = table::named("ft.dropindex");
        let terms = node_context(spec, args.as_args(), DbId(0), Protocol::Resp2).terms;
        let fan_out = FanOut::new(NOBODY, terms, args, FanOutKind::DropDocuments(client));
        let fan_out = self.ongoing.fan_outs.insert(fan_out) as u32;
        self.ask_to_drop(fan_out);
    }

    fn ask_to_drop(&mut self, index: u32) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.awaited = u32::from(self.cores);
        let (terms, args) = (fan_out.terms, fan_out.args.clone());
        let context = node_context(terms.spec, args.as_args(), terms.db, terms.protocol);
        self.request_reports(index, NOBODY, &context);
    }

    /// Runs a core's part, if the request belongs to a sliced drop.
    pub(crate) fn part_of_drop(&mut self, call: &CoreCall<'_>) -> Option<Report> {
        let (name, what) = (call.args.get(1)?, call.args.get(3).filter(|_| call.conn == NOBODY)?);
        if what == USED {
            return Some(Report::Counts(vec![self.shard.index_used(name).0]));
        }
        let has_more = self.may_drop() && self.drop_documents(name, SLICE, true, call.now);
        Some(Report::Counts(vec![u64::from(has_more)]))
    }

    /// Deletes up to `count` documents of an index. Returns whether there are more that it can
    /// delete. If not, the rest are locked, or so few that they are deleted with the index.
    pub(crate) fn drop_documents(
        &mut self,
        name: &[u8],
        count: usize,
        heeds_locks: bool,
        now: Now,
    ) -> bool {
        let (keys, has_more) = self.shard.documents_of(name, count);
        let is_free =
            |key: &&[u8]| !heeds_locks || !self.ongoing.locks.has(self.key(key).hashed.hash.raw());
        let free: Vec<&[u8]> = keys.iter().map(|key| &**key).filter(is_free).collect();
        let has_progress = !free.is_empty() || keys.is_empty();
        free.into_iter().for_each(|key| self.delete_unasked(key, now));
        has_more && has_progress
    }

    /// Continues the drop after all cores have finished a slice.
    pub(crate) fn drop_on(&mut self, index: u32, now: Now) {
        let may_drop = self.may_drop();
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let FanOutKind::DropDocuments(client) = fan_out.kind else {
            unreachable!("the fan-out drops documents")
        };
        let counts = fan_out.reports.drain(..).filter_map(|report| match report.part {
            Report::Counts(counts) => counts.first().copied(),
            _ => None,
        });
        let most = counts.max().unwrap_or(0);
        let name = fan_out.args.as_args().get(1).unwrap_or_default().to_vec();
        let asks_used = fan_out.args.as_args().get(3) == Some(USED);
        let is_left = client != NOBODY
            && !(self.sessions.is_open(client) && self.is_still_allowed(client, index));
        if asks_used && may_drop && self.shard.is_index_idle(&name, most, now.unix) {
            let args = [&b"ft.dropindex"[..], &name, b"DD", SOME];
            self.ongoing.fan_outs[index as usize].args = args.into_iter().collect();
            return self.ask_to_drop(index);
        }
        if !asks_used && may_drop && !is_left && most > 0 {
            return self.ask_to_drop(index);
        }
        self.ongoing.fan_outs.remove(index as usize);
        if let Some(session) = session_in(&mut self.sessions.all, client) {
            session.has_dropped_documents = true;
            self.resume(client, Halt::Credit);
        } else if client == NOBODY && !asks_used && may_drop {
            self.drop_definition([&b"ft.dropindex"[..], &name, b"DD"].into_iter().collect());
        }
    }

    /// Drops an index without a client.
    fn drop_definition(&mut self, args: OwnedArgs) {
        tracing::info!(
            "dropping the unused temporary index {}",
            String::from_utf8_lossy(args.as_args().get(1).unwrap_or_default())
        );
        let spec = table::named("ft.dropindex");
        let terms = node_context(spec, Args::EMPTY, DbId(0), Protocol::Resp2).terms;
        let task = Task::ChangeDefinitions(args.clone());
        let plan = FanOutKind::BackgroundJob(|_, _| {});
        let fan_out = self.ongoing.fan_outs.insert(FanOut::new(NOBODY, terms, args, plan)) as u32;
        self.ongoing.jobs.push(BackgroundJob { fan_out, task });
    }
}
