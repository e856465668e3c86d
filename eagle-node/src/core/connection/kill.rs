//! Delays the reply to `CLIENT KILL` until no write of a killed client can take effect any more.
//!
//! A write may be in flight to another shard, or wait there for a lock. Operators kill a client to
//! fence it off, so the victim must not overwrite a write that follows the reply.

use crate::{
    core::{
        Core,
        connection::Session,
        rpc::{
            link::{PendingKill, ReportRequest},
            report::ReportPayload,
        },
    },
    origin::{ConnId, TurnTime},
};

/// How long a kill waits at most. A write whose disk has failed never gets its response.
const WAIT_MAX_US: u64 = 10_000_000;

/// A transaction that is still waiting for its locks is dropped once it has them, so it does not
/// count.
fn has_writes_in_progress(session: &Session) -> bool {
    session.replies.pending_write_count() > 0
        || session.is_in_transaction() && session.has_started_writing()
}

impl Core {
    /// Reports that these clients were killed, as soon as their writes have ended.
    ///
    /// A kill within a transaction does not wait: the victims may be waiting for its locks.
    pub(crate) fn report_when_killed(
        &mut self,
        request: ReportRequest,
        (killed, writers, in_transaction): (u64, Vec<ConnId>, bool),
        now: TurnTime,
    ) {
        let deadline_us = now.mono_us + if in_transaction { 0 } else { WAIT_MAX_US };
        let kill = PendingKill { request, killed, writers, deadline_us };
        self.report_or_defer_kill(kill, now);
    }

    /// Sends the reports of kills whose victims have no writes in progress any more.
    #[inline]
    pub(crate) fn report_finished_kills(&mut self, now: TurnTime) {
        if !self.peers.pending_kills.is_empty() {
            for kill in std::mem::take(&mut self.peers.pending_kills) {
                self.report_or_defer_kill(kill, now);
            }
            self.drain_local_messages(now);
        }
    }

    fn report_or_defer_kill(&mut self, mut kill: PendingKill, now: TurnTime) {
        kill.writers.retain(|conn| {
            self.sessions.get_mut(*conn).is_some_and(|session| has_writes_in_progress(session))
        });
        // During shutdown (`draining`) it does not wait.
        if !kill.writers.is_empty() && now.mono_us < kill.deadline_us && !self.engine.draining {
            return self.peers.pending_kills.push(kill);
        }
        self.send_report(kill.request, ReportPayload::Killed(kill.killed));
    }
}
