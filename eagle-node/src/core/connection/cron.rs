//! The clients cron: per-session housekeeping that sends replies, enforces limits and closes
//! connections.
//!
//! Sessions that were touched in a turn are processed once at its end. Idle time is checked
//! incrementally: each tick scans a tenth of the table, so every client is checked about once a
//! second.

use std::collections::VecDeque;

use super::{Ending, Halt, Input, Session};
use crate::{
    config::Config,
    core::{
        Core, PENDING_MAX,
        blocked::table::Until,
        connection::{fairness::PENDING_CROWDED, table::session_in},
        durability::commit_gate::Reached,
        event::Actions,
    },
    origin::{ConnId, Now},
};

/// How long replies are held back to be sent together with later ones, in microseconds: about the
/// time that a busy core takes to respond to another.
pub(crate) const LINGER_US: u64 = 100;
/// The same for backlogged clients on a crowded core: about forty turns, because the other clients
/// wait during each send.
const LINGER_CROWDED_US: u64 = 400;
/// Replies larger than this are sent immediately.
const LINGER_BYTES_MAX: usize = 16 << 10;
/// The hard cap on a connection's unexecuted input, regardless of configuration. The decoder uses
/// 32-bit offsets, and the buffer also holds executed bytes and those that a turn adds.
const QUERY_BYTES_MAX: u64 = u32::MAX as u64 - (256 << 20);
/// Maximum unread reply bytes for a client that has never logged in: more than one turn's error
/// replies.
const UNAUTHENTICATED_OUTPUT_MAX: u64 = 128 << 10;
/// Every session is scanned within this many microseconds, even if ticks are late.
const ROUND_US: u64 = 5_000_000;
/// The number of ticks for one scan of the whole session table.
const SWEEP_TICKS: usize = 10;

/// The buffer sizes of a connection, or the maximum over several, in bytes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Buffers {
    /// Unexecuted requests.
    pub query: u64,
    /// Unread replies.
    pub unsent: u64,
}

impl Buffers {
    fn note(&mut self, session: &Session) {
        self.query = self.query.max(session.query_bytes() as u64);
        self.unsent = self.unsent.max(session.unsent_bytes() as u64);
    }
}

impl Core {
    /// Sends replies, pauses reading and closes connections for the sessions touched in this turn.
    pub(crate) fn look_after_sessions(&mut self, now: Now, actions: &mut Actions) {
        let reached = self.durability.gate.reached();
        self.list_due_sessions(reached, now);
        let mut listed = std::mem::take(&mut self.sessions.listed);
        let is_crowded = self.sessions.shares.is_crowded(now);
        for conn in listed.drain(..) {
            let Some(session) = session_in(&mut self.sessions.all, conn) else {
                continue;
            };
            session.listed = false;
            self.metrics.memory.note(session);
            self.sessions.client_memory.note(session, &self.shared.client_memory);
            self.sessions.shares.count(session);
            session.spent = 0;
            session.spent_bytes = 0;
            session.spent_replies = 0;
            if session.ending == Ending::Closed {
                continue;
            }
            let beyond = over_limits(session, &self.config, now);
            self.metrics.stats.closed_by_output += u64::from(beyond == Some(ExceededLimit::Output));
            self.metrics.stats.closed_by_input += u64::from(beyond == Some(ExceededLimit::Input));
            if let Some(beyond) = &beyond {
                beyond.log(session);
            }
            if beyond.is_some() || session.ending == Ending::Now {
                session.ending = Ending::Closed;
                actions.close.push(conn);
                continue;
            }
            pace(session, if is_crowded { PENDING_CROWDED } else { PENDING_MAX }, actions);
            if session.replies.sendable(reached) {
                match linger(session, is_crowded, now) {
                    Linger::No => actions.send.push(conn),
                    Linger::Begins => {
                        insert_by_time(&mut self.sessions.lingering, conn, session.linger_until_us);
                    }
                    Linger::GoesOn => {}
                }
            } else {
                if let Some(buffer) = session.replies.reclaim() {
                    super::table::keep(&mut self.sessions.spare, buffer);
                }
                if self.durability.gate.waits() && session.replies.gated(reached) {
                    self.sessions.gated.push(conn);
                }
            }
            if done(session) {
                if session.ending == Ending::Refused && !session.ended {
                    // It does not count as a client while it reads its last reply.
                    session.counts = false;
                    session.input = Input::default();
                    self.sessions.open -= 1;
                    self.shared.client_left();
                    actions.dismiss.push(conn);
                } else {
                    actions.close.push(conn);
                }
                session.ending = Ending::Closed;
            }
        }
        // The loop executes no commands, so it cannot have touched further sessions.
        self.sessions.listed = listed;
        // A client that cannot finish sending its pipeline may never start reading.
        actions.pause.iter().for_each(|conn| self.end_socket_wait(*conn));
        self.sessions.shares.end_turn(self.sessions.backlog.len(), now);
    }

    /// Touches the sessions whose replies can now be sent: those that waited for a commit, and
    /// those that have lingered long enough.
    fn list_due_sessions(&mut self, reached: Reached, now: Now) {
        let waits = self.durability.gate.waits() || !self.sessions.gated.is_empty();
        if waits && self.durability.passed != reached {
            self.durability.passed = reached;
            for conn in std::mem::take(&mut self.sessions.gated) {
                self.sessions.list(conn);
            }
        }
        while self.sessions.lingering.front().is_some_and(|(_, until_us)| *until_us <= now.mono_us)
        {
            if let Some((conn, _)) = self.sessions.lingering.pop_front() {
                self.sessions.list(conn);
            }
        }
    }

    /// Runs about ten times a second: reloads the configuration, closes idle clients and schedules
    /// background work.
    pub(crate) fn tick(&mut self, now: Now, actions: &mut Actions) {
        self.follow_cluster(now);
        if self.shared.config_version() != self.config_version {
            self.reload_config();
        }
        self.background_due = true;
        self.look_for_busy_scripts(now);
        self.end_late_socket_waits(now);
        self.metrics.stats.tick(now.mono_us);
        self.tend_hot_keys(now);
        self.share_evictions();
        self.count_writes();
        self.look_for_replicas();
        self.durability.gate.copies.beat();
        self.expire_own_keys(now);
        self.begin_due_snapshot(now);
        self.drop_idle_index(now);
        self.wake(Until::NextTick, now);
        let slice =
            if self.is_cron_paused { 0 } else { self.sessions.all.len().div_ceil(SWEEP_TICKS) };
        for _ in 0..slice {
            self.sessions.sweep_at = if self.sessions.sweep_at + 1 < self.sessions.all.len() {
                self.sessions.sweep_at + 1
            } else {
                0
            };
            if self.sessions.sweep_at == 0 {
                self.sessions.largest = [Buffers::default(), self.sessions.largest[0]];
            }
            let Some(session) = self.sessions.all[self.sessions.sweep_at].as_deref_mut() else {
                continue;
            };
            if session.ending == Ending::Closed {
                continue;
            }
            self.sessions.largest[0].note(session);
            if session.is_replica() && now.mono_us.saturating_sub(session.active_us) < ROUND_US {
                self.ongoing.stream.note_life(session.id);
            }
            if self.sessions.idlers.note(session, &self.config, now)
                || over_limits(session, &self.config, now).is_some()
            {
                session.ending = Ending::Closed;
                actions.close.push(session.conn);
            }
        }
    }

    /// The largest connection buffers that the clients cron saw in the last two seconds.
    #[must_use]
    pub fn largest_buffers(&self) -> Buffers {
        let [this, last] = self.sessions.largest;
        Buffers { query: this.query.max(last.query), unsent: this.unsent.max(last.unsent) }
    }

    /// Connections whose replies wait at the commit gate.
    #[must_use]
    pub fn gated_connections(&self) -> &[ConnId] {
        &self.sessions.gated
    }
}

/// The buffer limit that a session has exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExceededLimit {
    Output,
    Input,
}

impl ExceededLimit {
    /// Logs which client is closed, and why.
    #[cold]
    fn log(&self, session: &Session) {
        let (id, name) = (session.id, String::from_utf8_lossy(&session.name));
        match self {
            Self::Output => tracing::warn!(
                "Client id={id} name={name} closed for overcoming of output buffer limits: {} \
                 bytes are unread",
                session.replies.unsent()
            ),
            Self::Input => tracing::warn!(
                "Closing client that reached max query buffer length: id={id} name={name}, {} \
                 bytes wait",
                session.query_bytes()
            ),
        }
    }
}

/// Whether a session exceeds its limits on unread replies or unexecuted requests.
fn over_limits(session: &mut Session, config: &Config, now: Now) -> Option<ExceededLimit> {
    if session.is_of_node() {
        return None;
    }
    let limits = &config.client_output_buffer_limit;
    let limit =
        if session.watches() || session.listens() { &limits.pubsub } else { &limits.normal };
    let unsent = session.replies.unsent() as u64;
    let is_stranger = !session.was_authenticated && !session.is_authenticated();
    if limit.hard_bytes > 0 && unsent > limit.hard_bytes
        || is_stranger && unsent > UNAUTHENTICATED_OUTPUT_MAX
    {
        return Some(ExceededLimit::Output);
    }
    if limit.soft_bytes > 0 && unsent > limit.soft_bytes {
        let since = *session.above_soft_since_us.get_or_insert(now.mono_us);
        if now.mono_us.saturating_sub(since) > u64::from(limit.soft_seconds) * 1_000_000 {
            return Some(ExceededLimit::Output);
        }
    } else {
        session.above_soft_since_us = None;
    }
    let limit = config.client_query_buffer_limit.min(QUERY_BYTES_MAX);
    (session.query_bytes() as u64 > limit).then_some(ExceededLimit::Input)
}

/// Whether replies are held back for later ones.
enum Linger {
    No,
    Begins,
    GoesOn,
}

/// Decides whether to hold a session's replies back for later ones: once while replies are pending
/// from other cores, and on a crowded core repeatedly while requests remain.
fn linger(session: &mut Session, is_crowded: bool, now: Now) -> Linger {
    let goes_on = is_crowded && session.backlogged;
    if !session.replies.awaits() && !goes_on {
        session.linger_until_us = 0;
        Linger::No
    } else if session.linger_until_us == 0 && session.replies.unsent() < LINGER_BYTES_MAX {
        session.linger_until_us = now.mono_us + if goes_on { LINGER_CROWDED_US } else { LINGER_US };
        Linger::Begins
    } else if session.linger_until_us > now.mono_us {
        Linger::GoesOn
    } else {
        if goes_on {
            session.linger_until_us = 0;
        }
        Linger::No
    }
}

/// Inserts a session into the lingering queue, which is sorted by deadline.
fn insert_by_time(lingering: &mut VecDeque<(ConnId, u64)>, conn: ConnId, until_us: u64) {
    let later = lingering.iter().rev().take_while(|(_, other_us)| *other_us > until_us).count();
    lingering.insert(lingering.len() - later, (conn, until_us));
}

/// Pauses or resumes reading, depending on the pending input. A single incomplete request does not
/// count, because the rest of it must be read.
fn pace(session: &mut Session, pending_max: usize, actions: &mut Actions) {
    let pending = session.query_bytes();
    let stuck = session.backlogged || session.halt != Halt::None;
    if !session.paused && stuck && pending > pending_max {
        session.paused = true;
        actions.pause.push(session.conn);
    } else if session.paused && (!stuck || pending < pending_max / 2) {
        session.paused = false;
        actions.resume.push(session.conn);
    }
}

/// Whether a closing session has nothing left to do.
fn done(session: &Session) -> bool {
    let ends = matches!(session.ending, Ending::AfterReplies | Ending::Refused)
        || (session.ended && !session.backlogged && session.halt == Halt::None);
    ends && session.replies.is_quiet()
}
