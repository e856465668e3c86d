//! Delayed replies. They are sent at a deadline (`DEBUG SLEEP`), or when enough replicas have
//! acknowledged the client's writes (`WAIT`).
//!
//! ```text
//!  WAIT ─▶ Acks ─▶ Actions::acks    all cores report ─▶ merge ─┬─▶ enough: the reply
//!                                                              └─▶ DelayedReplies ─▶ enough, or timeout: the reply
//! ```
//!
//! A reply that waits for replicas ends with the replica count, which is appended when the reply is
//! sent.

use std::sync::Arc;

use eagle_resp::{Protocol, Reply};

use crate::{
    core::{Core, replication::StreamEvent, transaction::fan_out::Finished},
    origin::{ConnId, Now},
    shared::replication::acks::Acks,
};

/// The condition for sending a delayed reply.
#[derive(Debug)]
pub struct Delay {
    /// Its deadline, in monotonic microseconds.
    until_us: u64,
    /// The sleep time that is reported as the command's duration, in microseconds.
    slept_us: Option<u64>,
    /// The acknowledgements that it waits for, if any.
    acks: Option<Arc<Acks>>,
}

impl Delay {
    /// Delays the reply by `us` microseconds.
    #[must_use]
    pub fn sleep(us: u64, now: Now) -> Self {
        Self { until_us: now.mono_us.saturating_add(us), slept_us: Some(us), acks: None }
    }

    /// For how long the command has slept, if it did.
    pub(crate) fn slept_us(&self) -> Option<u64> {
        self.slept_us
    }

    /// Whether enough replicas have acknowledged.
    pub(crate) fn has_enough(&self) -> bool {
        self.acks.as_ref().is_some_and(|acks| acks.are_enough())
    }

    /// Completes the reply.
    pub(crate) fn end(self, reply: &mut Vec<u8>) {
        if let Some(acks) = self.acks {
            Reply::new(reply, Protocol::Resp2).integer(acks.count() as i64);
        }
    }
}

/// A client that waits for replicas, before all cores have reported.
#[derive(Debug)]
struct Waiting {
    conn: ConnId,
    delay: Delay,
    /// The cores withhold their reports until the client's wait is ended.
    delays_reports: bool,
}

/// The delayed replies of a core.
#[derive(Debug, Default)]
pub(crate) struct DelayedReplies {
    replies: Vec<(Delay, Finished)>,
    waiting: Vec<Waiting>,
    /// The earliest deadline, in monotonic microseconds.
    first_us: u64,
    /// The last seen value of the shared counter of satisfied waits.
    seen: u64,
}

impl DelayedReplies {
    /// Whether no reply waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.replies.is_empty()
    }

    /// The earliest deadline, in monotonic microseconds.
    pub(crate) fn due_us(&self) -> Option<u64> {
        (!self.replies.is_empty() && self.first_us < u64::MAX).then_some(self.first_us)
    }

    /// Adds a delayed reply.
    pub(crate) fn add(&mut self, delay: Delay, finished: Finished) {
        let first_us = self.due_us().unwrap_or(u64::MAX);
        self.first_us = first_us.min(delay.until_us);
        self.replies.push((delay, finished));
    }

    /// Drops a connection's delayed replies and waits.
    pub(crate) fn forget(&mut self, conn: ConnId) {
        self.replies.retain(|(_, finished)| finished.conn != conn);
        self.waiting.retain(|waiting| waiting.conn != conn);
    }

    /// Removes a connection's reply before it is due.
    pub(crate) fn take(&mut self, conn: ConnId) -> Option<(Delay, Finished)> {
        let at = self.replies.iter().position(|(_, finished)| finished.conn == conn)?;
        Some(self.replies.swap_remove(at))
    }
}

impl Core {
    /// Starts counting the replicas that acknowledge a client's writes. With `delays_reports`, the
    /// cores are notified when there are enough.
    pub fn count_acks(
        &mut self,
        conn: ConnId,
        acks: Arc<Acks>,
        until_us: u64,
        delays_reports: bool,
    ) {
        self.ongoing.acks.push(acks.clone());
        let delay = Delay { until_us, slept_us: None, acks: Some(acks) };
        self.ongoing.delayed.waiting.push(Waiting { conn, delay, delays_reports });
    }

    /// Returns the delay that holds the merged reply until enough replicas have acknowledged, and
    /// then appends their count.
    pub fn reply_with_replicas(
        &mut self,
        conn: ConnId,
        in_logs: bool,
        reply: &mut Reply<'_>,
    ) -> Option<Delay> {
        let waiting = &mut self.ongoing.delayed.waiting;
        let at = waiting.iter().position(|waiting| waiting.conn == conn);
        if at.is_none() {
            reply.integer(self.replicas_now(conn, in_logs));
        }
        at.map(|at| self.ongoing.delayed.waiting.swap_remove(at).delay)
    }

    /// How many replicas are known, without waiting, to have acknowledged all writes so far. The
    /// running transaction's writes do not count.
    #[must_use]
    pub fn replicas_now(&self, conn: ConnId, in_logs: bool) -> i64 {
        let own = Some((self.id, conn));
        let is_new = |what: &StreamEvent| match what {
            StreamEvent::Commands { transaction, .. } => *transaction != own,
            _ => false,
        };
        if self.ongoing.stream.has_pending(is_new) {
            return 0;
        }
        self.shared.replicas.acked(in_logs) as i64
    }

    /// Sends the replies that are due or have enough acknowledgements, or all of them if `all`.
    pub(crate) fn end_delays(&mut self, all: bool, now: Now) {
        let delayed = &mut self.ongoing.delayed;
        if delayed.replies.is_empty() && delayed.waiting.is_empty() {
            return;
        }
        let enough = self.shared.replicas.enough();
        let has_changed = std::mem::replace(&mut delayed.seen, enough) != enough;
        if all || has_changed || delayed.first_us <= now.mono_us {
            let is_due = |(delay, _): &mut (Delay, _)| {
                all || delay.until_us <= now.mono_us || delay.has_enough()
            };
            for (delay, mut finished) in delayed.replies.extract_if(.., is_due) {
                delay.end(&mut finished.reply);
                self.ongoing.finished.push(finished);
            }
            let times = delayed.replies.iter().map(|(delay, _)| delay.until_us);
            delayed.first_us = times.min().unwrap_or(u64::MAX);
        }
        if has_changed {
            let holds = delayed.waiting.iter_mut().filter(|waiting| waiting.delays_reports);
            let enough = holds.filter(|waiting| waiting.delay.has_enough());
            let told: Vec<ConnId> = enough
                .map(|waiting| {
                    waiting.delays_reports = false;
                    waiting.conn
                })
                .collect();
            told.into_iter().for_each(|conn| self.tell_to_leave(conn));
        }
    }
}
