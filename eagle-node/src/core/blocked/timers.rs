//! Replies that leave later: at a time (`DEBUG SLEEP`), or when enough replicas have acknowledged
//! what the client has written (`WAIT`).
//!
//! ```text
//!  WAIT ─▶ Acks ─▶ Actions::acks    all cores report ─▶ merge ─┬─▶ enough: the reply
//!                                                              └─▶ DelayedReplies ─▶ enough, or its timeout is over: the reply
//! ```
//!
//! A reply that waits for replicas ends with their number, which is written when the reply leaves.

use std::sync::Arc;

use eagle_resp::{Protocol, Reply};

use crate::{
    core::{Core, replication::StreamEvent, transaction::fan_out::Finished},
    origin::{ConnId, Now},
    shared::replication::acks::Acks,
};

/// Until when a reply waits.
#[derive(Debug)]
pub struct Delay {
    /// Its timeout, monotonic microseconds.
    until_us: u64,
    /// Microseconds of it that the command is said to have taken.
    slept_us: Option<u64>,
    /// The acknowledgements for which it waits, if any.
    acks: Option<Arc<Acks>>,
}

impl Delay {
    /// The reply leaves when the command has slept for so many microseconds.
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

/// A client whose command waits for replicas, while the cores have not reported yet.
#[derive(Debug)]
struct Waiting {
    conn: ConnId,
    delay: Delay,
    /// The cores keep their reports back until the client's wait is ended.
    delays_reports: bool,
}

/// The replies of a core that leave later.
#[derive(Debug, Default)]
pub(crate) struct DelayedReplies {
    replies: Vec<(Delay, Finished)>,
    waiting: Vec<Waiting>,
    /// When the first timeout is over, monotonic microseconds.
    first_us: u64,
    /// How often clients had enough replicas when this core last looked.
    seen: u64,
}

impl DelayedReplies {
    /// Whether no reply waits.
    pub(crate) fn is_empty(&self) -> bool {
        self.replies.is_empty()
    }

    /// When the first timeout is over, monotonic microseconds.
    pub(crate) fn due_us(&self) -> Option<u64> {
        (!self.replies.is_empty() && self.first_us < u64::MAX).then_some(self.first_us)
    }

    /// Keeps a reply.
    pub(crate) fn add(&mut self, delay: Delay, finished: Finished) {
        let first_us = self.due_us().unwrap_or(u64::MAX);
        self.first_us = first_us.min(delay.until_us);
        self.replies.push((delay, finished));
    }

    /// Drops all that a connection waits for.
    pub(crate) fn forget(&mut self, conn: ConnId) {
        self.replies.retain(|(_, finished)| finished.conn != conn);
        self.waiting.retain(|waiting| waiting.conn != conn);
    }

    /// Takes the reply of a connection before its time.
    pub(crate) fn take(&mut self, conn: ConnId) -> Option<(Delay, Finished)> {
        let at = self.replies.iter().position(|(_, finished)| finished.conn == conn)?;
        Some(self.replies.swap_remove(at))
    }
}

impl Core {
    /// Begins to count the replicas that acknowledge what a client has written. With
    /// `delays_reports` the cores are told when there are enough.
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

    /// The reply that is being merged ends with the number of replicas, and leaves when there are
    /// enough: the returned delay sees to both.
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

    /// How many replicas have acknowledged everything that was written so far, as far as it is
    /// known without a wait. The transaction that runs does not count.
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

    /// Sends the replies whose time has come, or that have enough replicas; all of them if `all`.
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
