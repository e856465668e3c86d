//! Client pauses, which suspend commands for a while: `CLIENT PAUSE`, and `DEBUG SLEEP` for the
//! duration of the sleep.
//!
//! ```text
//!  CLIENT PAUSE ─▶ cores start no new commands ─▶ started ones finish on all shards ─▶ quiescent ─▶ OK
//! ```
//!
//! A paused core starts no command that the pause covers. Its connections stop before such a
//! command, their further input is buffered within the usual limits, and other replies are still
//! sent. The core acknowledges the pause once it is *quiescent*: all commands that its clients
//! started have finished, on other shards too. From then on no shard changes, except through
//! commands of clients that have disconnected. No command is suspended halfway, so reads continue.
//! Expired keys are hidden but not removed.
//!
//! A pause ends at its timeout, which the core checks each turn (about ten times a second when
//! idle), by `CLIENT UNPAUSE`, or at shutdown. No command is lost, except those of clients that
//! have disconnected ([`crate::core::blocked::unblock`]). At shutdown, clients stopped by `CLIENT
//! PAUSE` are closed without a reply.
//!
//! As in Redis 7.2 (`src/networking.c: pauseActions`), a second pause with the same purpose can
//! extend or widen the first, but never shorten or narrow it. `ALL` stops everything, including
//! `CLIENT UNPAUSE`.

use eagle_resp::{OwnedArgs, Protocol};
use eagle_shard::{
    call::DbId,
    spec::{ChannelArgs, Group, KeyFlags, KeySpec, Run, Spec},
};

use crate::{
    core::{
        Core,
        blocked::table::{Parked, Until},
        call::{CoreReport, Report},
        connection::{Halt, Session},
        event::End,
        rpc::message::{Outcome, RequestId},
        transaction::{
            fan_out::{FanOut, FanOutKind, node_context},
            snapshot::NOBODY,
        },
    },
    origin::{ConnId, CoreId, Now},
    table,
};

/// How long replies may wait for replicas during shutdown, in microseconds.
const COPIES_MAX_US: u64 = 500_000;

/// Which commands are paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Paused {
    /// Commands that may change data.
    Writes,
    /// All commands.
    All,
}

/// Why commands are paused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// `CLIENT PAUSE`.
    Client,
    /// `DEBUG SLEEP`.
    Sleep,
    /// The node waits for its replicas before it shuts down.
    End,
    /// A node without pools is taking its final snapshot.
    Save,
    /// The node is handing over to a cluster replica, to which clients are then redirected.
    Heir,
    /// `FAILOVER` waits until a replica has all writes.
    Failover,
}

impl Purpose {
    const ALL: [Self; 6] =
        [Self::Client, Self::Sleep, Self::End, Self::Save, Self::Heir, Self::Failover];
}

/// The pauses of a core.
#[derive(Debug, Default)]
pub struct Pause {
    /// By [`Purpose`]: which commands are paused, and until when (monotonic microseconds).
    pauses: [Option<(Paused, u64)>; Purpose::ALL.len()],
    /// The widest active pause, which is checked before each command.
    now: Option<Paused>,
    /// Clients that wait until this core is quiescent.
    pub(crate) requests: Vec<PauseRequest>,
    /// All commands started before the pause have finished, and the pause was acknowledged.
    is_still: bool,
    /// This core is counted as quiescent for the final snapshot.
    is_counted: bool,
    /// The node is shutting down. Paused writes will never be executed.
    is_final: bool,
    /// When replies started waiting for replicas during shutdown, in monotonic microseconds.
    copies_us: Option<u64>,
}

/// A client that has requested a pause, and waits until a core is quiescent.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PauseRequest {
    /// The client's core and connection.
    pub from: CoreId,
    pub conn: ConnId,
    /// The request's ID and size in bytes.
    pub request_id: RequestId,
    pub request_bytes: usize,
}

impl Pause {
    /// Which commands are paused now, if any.
    #[inline]
    #[must_use]
    pub fn now(&self) -> Option<Paused> {
        self.now
    }

    /// Whether `CLIENT PAUSE` has paused commands.
    pub(crate) fn is_by_client(&self) -> bool {
        self.pauses[Purpose::Client as usize].is_some()
    }

    /// Whether `DEBUG SLEEP` has paused commands.
    pub(crate) fn is_asleep(&self) -> bool {
        self.pauses[Purpose::Sleep as usize].is_some()
    }

    /// Whether the node is waiting for its replicas before it shuts down.
    pub(crate) fn is_for_end(&self) -> bool {
        self.pauses[Purpose::End as usize].is_some()
    }

    /// Whether the requests of a paused client are dropped when it disconnects.
    pub(crate) fn is_of_clients(&self) -> bool {
        let is_for = |purpose: Purpose| self.pauses[purpose as usize].is_some();
        let hands_over = is_for(Purpose::Heir) || is_for(Purpose::Failover);
        self.is_by_client() || self.is_for_end() || self.is_for_save() || hands_over
    }

    fn is_for_save(&self) -> bool {
        self.pauses[Purpose::Save as usize].is_some()
    }

    /// Whether the node is shutting down and refuses all further writes.
    #[inline]
    pub(crate) fn is_final(&self) -> bool {
        self.is_final
    }

    /// Whether the pause is acknowledged, so that the data no longer changes.
    #[inline]
    pub(crate) fn is_still(&self) -> bool {
        self.is_still
    }

    fn set(&mut self, purpose: Purpose, pause: Option<(Paused, u64)>) {
        self.pauses[purpose as usize] = pause;
        self.now = self.pauses.iter().flatten().map(|(what, _)| *what).max();
    }

    /// When it ends, in monotonic microseconds; 0 if nothing is paused.
    #[must_use]
    pub fn until_us(&self) -> u64 {
        self.pauses.iter().flatten().map(|(_, until_us)| *until_us).max().unwrap_or(0)
    }

    pub(crate) fn stops(&self, spec: &Spec) -> bool {
        match self.now() {
            None => false,
            Some(Paused::Writes) => spec.writes() || may_replicate(spec),
            Some(Paused::All) => true,
        }
    }
}

/// Whether a command is read-only but, as in Redis, paused with the writes because it may be
/// replicated: `PUBLISH`, and `PFCOUNT`, which may cache its count.
pub(crate) fn may_replicate(spec: &Spec) -> bool {
    let publishes = spec.group == Group::PubSub && spec.channels == ChannelArgs::One;
    let notes = |key: &KeySpec| key.access.contains(KeyFlags::RW);
    publishes || matches!(spec.run, Run::Shard(_)) && spec.keys.iter().any(notes)
}

impl Core {
    /// Which commands are paused now, if any, and for how many milliseconds.
    #[must_use]
    pub fn paused(&self, now: Now) -> Option<(Paused, u64)> {
        Some((
            self.ongoing.pause.now()?,
            self.ongoing.pause.until_us().saturating_sub(now.mono_us) / 1000,
        ))
    }

    /// Pauses commands for `ms` milliseconds, unless an existing pause lasts longer.
    pub fn pause(&mut self, purpose: Purpose, what: Paused, ms: u64, now: Now) {
        let until_us = now.mono_us.saturating_add(ms.saturating_mul(1000));
        let wider = |(before, until): (Paused, u64)| (before.max(what), until.max(until_us));
        let before = self.ongoing.pause.pauses[purpose as usize];
        self.ongoing.pause.set(purpose, Some(before.map_or((what, until_us), wider)));
        self.shard.sweeps = false;
        self.shard.evicts = false;
    }

    /// Whether all writes that this core's clients started before the pause have finished. A
    /// command that is blocked on a key (`BLPOP`) does not count as started. A transaction that
    /// itself requested the pause continues afterwards.
    #[must_use]
    pub fn is_done_with_writes(&self) -> bool {
        let has_paused = |session: &Session| {
            let is_own =
                |request: &PauseRequest| (request.from, request.conn) == (self.id, session.conn);
            self.ongoing.pause.requests.iter().any(is_own)
        };
        let is_done = |session: &Session| {
            let waits = session.is_waiting() && session.last.is_some_and(Spec::writes);
            !session.has_begun_to_write() && session.replies.awaited_writes() <= usize::from(waits)
        };
        self.sessions.all.iter().flatten().all(|session| is_done(session) || has_paused(session))
    }

    /// Acknowledges the pause once this core is quiescent. The pause fails if a busy script may
    /// still write.
    pub(crate) fn tell_of_pause(&mut self) {
        let is_paused = self.ongoing.pause.now().is_some();
        let waits = is_paused && !self.draining && !self.is_done_with_writes();
        if waits && !self.has_busy_writer() {
            return;
        }
        self.ongoing.pause.is_still = is_paused && !waits;
        for request in std::mem::take(&mut self.ongoing.pause.requests) {
            let part = if waits { Report::Busy } else { Report::Done };
            let report = Box::new(CoreReport { core: self.id, part });
            self.respond(
                request.from,
                request.request_id,
                request.request_bytes,
                Outcome::Report(report),
            );
        }
    }

    fn has_busy_writer(&self) -> bool {
        let is_busy = |session: &Session| {
            let script = session.script.as_ref();
            script.is_some_and(|script| script.busy.is_some()) && session.has_begun_to_write()
        };
        self.has_busy_scripts()
            && self.sessions.all.iter().flatten().any(|session| is_busy(session))
    }

    /// Ends a client pause on all cores, after it has failed on one of them.
    pub(crate) fn call_off_pause(&mut self) {
        let args = OwnedArgs::default();
        let spec = table::named("client|unpause");
        let context = node_context(spec, args.as_args(), DbId(0), Protocol::Resp2);
        let fan_out = FanOut::new(NOBODY, context.terms, OwnedArgs::default(), FanOutKind::Reports);
        let fan_out = self.ongoing.fan_outs.insert(fan_out) as u32;
        self.expect(fan_out, usize::from(self.cores));
        self.request_reports(fan_out, NOBODY, &context);
    }

    /// Whether writes are paused for this purpose and this core is quiescent. In a cluster, all
    /// in-sync replicas then have its clients' writes.
    pub fn is_still_for(&mut self, purpose: Purpose) -> bool {
        let is_still = self.ongoing.pause.pauses[purpose as usize].is_some()
            && self.is_done_with_writes()
            && (purpose != Purpose::Heir || self.durability.gate.copies.has_all());
        self.ongoing.pause.is_still |= is_still;
        is_still
    }

    /// Starts or ends the write pause that lets the final snapshot include every acknowledged
    /// write.
    fn pause_for_last_snapshot(&mut self, now: Now) {
        let (holds, is_held) =
            (self.shared.snapshots.holder().is_some(), self.ongoing.pause.is_for_save());
        if self.draining || !holds && !is_held {
            return;
        }
        self.release_lost_hold();
        match (holds, is_held) {
            (true, false) => self.pause(Purpose::Save, Paused::Writes, u64::MAX, now),
            (false, true) => self.unpause(Purpose::Save, now),
            _ => {}
        }
        let is_still = holds && (self.ongoing.pause.is_counted || self.is_done_with_writes());
        self.ongoing.pause.is_still |= is_still;
        if std::mem::replace(&mut self.ongoing.pause.is_counted, is_still) != is_still {
            self.shared.snapshots.count_still(is_still);
        }
    }

    /// Checks whether this core is quiescent, and retries waiting commands, which may have timed
    /// out.
    pub(crate) fn tend_pause(&mut self, now: Now) {
        if !self.ongoing.pause.requests.is_empty() {
            self.tell_of_pause();
            self.settle(now);
        }
        self.pause_for_last_snapshot(now);
        if self.draining {
            self.give_up_copies(now);
        }
        self.wake(Until::EndOfTurn, now);
    }

    /// During shutdown, drops the replies that replicas do not acknowledge in time. Their clients
    /// see the connection close.
    fn give_up_copies(&mut self, now: Now) {
        if !self.durability.gate.copies.has_all() {
            let since_us = *self.ongoing.pause.copies_us.get_or_insert(now.mono_us);
            if now.mono_us >= since_us + COPIES_MAX_US {
                self.drop_gated();
            }
        }
    }

    /// Ends the pause with this purpose.
    pub fn unpause(&mut self, purpose: Purpose, now: Now) {
        self.ongoing.pause.set(purpose, None);
        if self.ongoing.pause.now().is_none() {
            self.set_sweeps();
            self.shard.evicts = true;
            self.ongoing.pause.is_still = false;
            self.serve_ready(now);
        }
        self.resume_halted();
    }

    /// Resumes the paused clients. Those that another pause covers stop again.
    pub(crate) fn resume_halted(&mut self) {
        // They are only added to the backlog, so the time does not matter.
        self.wake(Until::PauseEnds, Now::default());
    }

    /// Enables or disables active expiry. Any pause suspends it regardless.
    pub fn set_active_expiry(&mut self, on: bool) {
        self.active_expiry = on;
        self.set_sweeps();
    }

    /// Disables or enables periodic work. Without it, expired keys and idle clients are not
    /// removed.
    pub fn pause_cron(&mut self, is_cron_paused: bool) {
        self.is_cron_paused = is_cron_paused;
        self.set_sweeps();
    }

    /// Recomputes whether active expiry runs. It never does on a replica, where the primary decides
    /// which keys have expired.
    pub(crate) fn set_sweeps(&mut self) {
        self.keeps_expired = self.config.keeps_expired();
        self.shard.sweeps = self.active_expiry
            && !self.is_cron_paused
            && !self.keeps_expired
            && self.ongoing.pause.now().is_none();
    }

    /// Whether the pause covers this command. If so, stops the session, or closes it if the client
    /// has closed its side.
    pub(crate) fn waits_for_pause(&mut self, session: &mut Session, spec: &'static Spec) -> bool {
        let stops = self.ongoing.pause.stops(spec);
        if stops && self.ends_at_pause(session) {
            session.close_after_replies();
        } else if stops {
            session.halt = Halt::Paused;
            session.last = Some(spec);
            self.sessions.blocked += 1;
            self.ongoing.parked.add_client(Until::PauseEnds, session);
        }
        stops
    }

    /// Whether the node is waiting for its replicas before it shuts down.
    #[must_use]
    pub fn waits_for_replicas(&self) -> bool {
        self.ongoing.pause.is_for_end()
    }

    /// At shutdown, drops the paused commands and refuses further writes, because another server
    /// may have taken over.
    pub(crate) fn give_up_paused(&mut self) {
        if !self.ongoing.pause.is_of_clients() {
            return;
        }
        self.ongoing.pause.is_final = true;
        for parked in self.ongoing.parked.take(Until::PauseEnds) {
            if let Parked::Client(conn, _) = parked {
                self.kill(conn, true);
            }
        }
    }

    /// Handles a client's `SHUTDOWN`. Success is signaled by closing the connection. If the
    /// shutdown is aborted, the client gets an error.
    pub fn request_shutdown(&mut self, session: &mut Session, how: End) {
        if how == End::Orderly && !self.draining && self.shared.replicas.followers() > 0 {
            let (spec, args) = (table::named("shutdown"), OwnedArgs::default());
            let context = node_context(spec, args.as_args(), session.db, session.protocol);
            let fan_out = self.begin_fan_out(session, &context, FanOutKind::Reports, 0, false);
            self.ongoing.parked.add_command(Until::NodeEnds, fan_out);
        } else {
            session.close_after_replies();
        }
    }

    /// Completes pending `SHUTDOWN` commands, when the node shuts down or the shutdown is aborted.
    pub(crate) fn reply_to_shutdowns(&mut self, ends: bool) {
        for parked in self.ongoing.parked.take(Until::NodeEnds) {
            let Parked::Command(index) = parked else { continue };
            let fan_out = self.ongoing.fan_outs.remove(index as usize);
            if ends {
                self.kill(fan_out.conn, false);
            } else {
                let line = b"-ERR Errors trying to SHUTDOWN. Check logs.\r\n";
                self.end_fan_out(&fan_out, line.to_vec());
            }
        }
    }

    /// Ends the pauses that have timed out, or all of them if `all`.
    pub(crate) fn end_pauses(&mut self, all: bool, now: Now) {
        for purpose in Purpose::ALL {
            if self.ongoing.pause.pauses[purpose as usize]
                .is_some_and(|(_, until_us)| all || until_us <= now.mono_us)
            {
                self.unpause(purpose, now);
            }
        }
    }
}
