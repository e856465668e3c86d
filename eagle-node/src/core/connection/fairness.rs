//! Fair scheduling: in each turn a connection has a quota of commands, request bytes and reply
//! bytes.
//!
//! Replies are sent at the end of a turn. Long turns are the most efficient, and harm nobody if all
//! clients pipeline. A core is *crowded* when some clients pipeline and at least as many are
//! *interactive*, which means that they send only a few requests at a time. Then:
//!
//! - Turns are short: a pipeline gets [`SHARE_COMMANDS_CROWDED`] commands.
//! - Interactive clients come first. A turn that has served one skips the backlogged pipelines.
//!   These run in the next turn regardless, so that many small requests cannot starve them.
//! - Replies to a pipeline are briefly held back for later ones (`linger` in
//!   [`crate::core::connection::cron`]). A send costs as much as ten commands, and short turns
//!   would need many.
//!
//! If commands are slow because each has to evict keys first, the turn ends early for all
//! pipelines. So a PING waits for half a millisecond, not for hundreds of commands per pipeline.
//!
//! ```text
//!  turns     │ A: 8  │ A: 8  │ PING │ A: 8  │ A: 8  │ A: 8  │ ...          A sends a pipeline
//!                ▲           ▲      └▶ PONG is sent         └▶ replies to A are sent every 400 us
//!       PING is sent         it is received
//! ```

use super::Session;
use crate::{
    core::{BATCH, Core},
    origin::{ConnId, Now},
};

/// Maximum commands per connection and turn. So a turn takes about 100 us, and other requests wait
/// no longer than that.
pub const SHARE_COMMANDS: usize = 256;
/// The same on a crowded core: about 8 us. A PING next to a 100 MB pipeline waits for one such
/// turn, rarely two.
pub const SHARE_COMMANDS_CROWDED: usize = 8;
/// Maximum request bytes per connection and turn, except for a single larger request.
pub const SHARE_BYTES: usize = 64 << 10;
/// The approximate request bytes per batch on a connection that delivers migrated keys.
const FED_BATCH_BYTES: usize = 16 << 10;
/// Maximum reply bytes per connection and turn, except for a single larger reply. So turns stay
/// short when small requests read large values, and the memory limits are enforced between turns.
pub const SHARE_REPLY_BYTES: usize = 1 << 20;
/// On a crowded core, reading pauses at this much pending input. It is small because other clients
/// wait while bytes are copied from a socket.
pub(crate) const PENDING_CROWDED: usize = 32 << 10;
/// After this many nanoseconds, a turn starts no more pipelined requests. Turns rarely last that
/// long, unless each command has to evict keys first.
const TURN_NS: u64 = 500_000;
/// A read of up to this many bytes (a few requests) is served even in a long turn.
const BRIEF_BYTES: usize = 512;
/// A connection counts as pipelining if it runs more commands in a turn, or is backlogged.
const AHEAD_COMMANDS: usize = 64;
/// A connection counts as interactive if it runs at most this many commands in a turn.
const BRIEF_COMMANDS: usize = 4;
/// Microseconds for which a core remembers that it was crowded.
const CROWDED_US: u64 = 10_000;

/// Tracks how many pipelining and interactive connections the core has served recently.
#[derive(Debug, Default)]
pub(crate) struct Shares {
    /// When the first commands of this turn started, by the core's stopwatch; 0 if none has.
    begun_ns: u64,
    /// The last turn skipped the backlog.
    passed_over: bool,
    /// The counts of pipelining and of interactive connections.
    ahead: Count,
    brief: Count,
}

/// The number of connections of one kind in this turn, and the recent peak. A core that keeps up
/// with its pipelines rarely serves both kinds in the same turn.
#[derive(Debug, Default)]
struct Count {
    now: usize,
    /// The peaks of the current and the previous window. A window lasts at least half of
    /// [`CROWDED_US`].
    most: [usize; 2],
    /// When the current window started, in monotonic microseconds.
    since_us: u64,
}

impl Count {
    /// Ends a turn.
    fn end_turn(&mut self, now: Now) {
        if now.mono_us.saturating_sub(self.since_us) >= CROWDED_US / 2 {
            self.most = [0, self.most_at(now)[0]];
            self.since_us = now.mono_us;
        }
        self.most[0] = self.most[0].max(std::mem::take(&mut self.now));
    }

    /// `most`, or zeros if it is stale.
    fn most_at(&self, now: Now) -> [usize; 2] {
        let is_old = now.mono_us.saturating_sub(self.since_us) >= CROWDED_US;
        if is_old { [0; 2] } else { self.most }
    }

    fn lately(&self, now: Now) -> usize {
        self.most_at(now).into_iter().max().unwrap_or_default()
    }
}

impl Shares {
    /// Whether some clients pipeline and at least as many are interactive.
    #[inline]
    pub(crate) fn is_crowded(&self, now: Now) -> bool {
        (1..=self.brief.lately(now)).contains(&self.ahead.lately(now))
    }

    /// The command quota of a connection in this turn.
    #[inline]
    pub(crate) fn commands(&self, now: Now) -> usize {
        if self.is_crowded(now) { SHARE_COMMANDS_CROWDED } else { SHARE_COMMANDS }
    }

    /// Classifies a session by the commands that it executed in this turn.
    #[inline]
    pub(crate) fn count(&mut self, session: &Session) {
        self.ahead.now += usize::from(session.spent > AHEAD_COMMANDS);
        self.brief.now += usize::from(is_brief(session));
    }

    /// Ends a turn that leaves `backlog` connections with unexecuted requests.
    pub(crate) fn end_turn(&mut self, backlog: usize, now: Now) {
        self.begun_ns = 0;
        self.ahead.now = self.ahead.now.max(backlog);
        self.ahead.end_turn(now);
        self.brief.end_turn(now);
    }
}

impl Core {
    /// Whether this turn has run so long that pipelines must wait for the next.
    #[inline]
    pub(crate) fn is_turn_long(&mut self) -> bool {
        let now_ns = self.metrics.samples.now_ns();
        if self.sessions.shares.begun_ns == 0 {
            self.sessions.shares.begun_ns = now_ns;
        }
        now_ns.saturating_sub(self.sessions.shares.begun_ns) >= TURN_NS
    }

    /// Whether a read of this size is deferred to the next turn.
    #[inline]
    pub(crate) fn puts_off(&mut self, bytes: usize) -> bool {
        bytes > BRIEF_BYTES && self.is_turn_long()
    }

    /// Whether to skip the backlog, because this turn has served an interactive client. Never true
    /// twice in a row.
    pub(crate) fn passes_over(&mut self, now: Now) -> bool {
        let sessions = &self.sessions.all;
        let is_brief =
            |conn: &ConnId| sessions[conn.index as usize].as_deref().is_some_and(is_brief);
        let passes = !self.sessions.shares.passed_over
            && self.sessions.shares.is_crowded(now)
            && !self.sessions.backlog.is_empty()
            && self.sessions.listed.iter().any(is_brief);
        self.sessions.shares.passed_over = passes;
        passes
    }
}

impl Session {
    /// The maximum requests per batch. The core checks the quota between batches.
    #[inline]
    pub(crate) fn batch_max(&self) -> usize {
        if self.feeds.is_some() { fed_batch(self.spent, self.spent_bytes) } else { BATCH }
    }
}

/// The next batch size for a connection that delivers migrated keys, given its requests and bytes
/// in this turn. Large values arrive as requests with hundreds of elements, so a full batch would
/// take milliseconds.
fn fed_batch(requests: usize, bytes: usize) -> usize {
    (FED_BATCH_BYTES * requests / bytes.max(1)).clamp(1, BATCH)
}

fn is_brief(session: &Session) -> bool {
    (1..=BRIEF_COMMANDS).contains(&session.spent)
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    };

    use super::*;
    use crate::{
        config::Config,
        core::{
            CoreConfig,
            event::{Actions, Event},
            metrics::timing::Stopwatch,
        },
        origin::Peer,
        shared::Shared,
    };

    const AHEAD: ConnId = ConnId { index: 0, generation: 0 };
    const BRIEF: ConnId = ConnId { index: 1, generation: 0 };
    /// The duration of each turn, in microseconds.
    const TURN_US: u64 = 10;

    /// A core with two connections, and the replies that it has sent them.
    struct Trial {
        core: Core,
        now: Now,
        received: [Vec<u8>; 2],
        sends: [usize; 2],
    }

    impl Trial {
        fn new(watch: Stopwatch) -> Self {
            let shared = Arc::new(Shared::new(Config::default(), 1, 0, 0));
            let config = CoreConfig { watch, ..CoreConfig::small(0, 1) };
            let mut core = Core::new(&config, shared).expect("memory for a shard");
            let (now, mut actions) = (Now { mono_us: 1, ..Now::default() }, Actions::default());
            for conn in [AHEAD, BRIEF] {
                let peer = Peer::Unix { path: String::new() };
                core.step(Event::Accepted { conn, peer, fd: 0 }, now, &mut actions);
            }
            Self { core, now, received: Default::default(), sends: [0; 2] }
        }

        /// Runs a turn that receives these bytes. Returns how many commands it executed for
        /// [`AHEAD`].
        fn turn(&mut self, conn: ConnId, bytes: &str) -> u64 {
            let commands = |core: &Core| {
                core.sessions().find(|session| session.conn == AHEAD).expect("open").commands
            };
            let (before, mut actions) = (commands(&self.core), Actions::default());
            if !bytes.is_empty() {
                let mut bytes = bytes.as_bytes().to_vec();
                self.core.step(Event::Received { conn, bytes: &mut bytes }, self.now, &mut actions);
            }
            self.core.end_turn(self.now, &mut actions);
            for conn in actions.send {
                let mut bytes = Vec::new();
                assert!(self.core.take_output(conn, &mut bytes));
                self.received[conn.index as usize].extend_from_slice(&bytes);
                self.sends[conn.index as usize] += 1;
                self.core.step(
                    Event::Sent { conn, bytes: bytes.len() },
                    self.now,
                    &mut Actions::default(),
                );
            }
            self.now.mono_us += TURN_US;
            commands(&self.core) - before
        }
    }

    #[test]
    fn on_a_crowded_core_who_asks_for_little_comes_first() {
        // One connection pipelines 4000 commands, and another sends one PING per turn. Each PONG is
        // sent immediately. The pipeline is served every second turn, and its replies arrive
        // complete, in order and in few sends.
        const COMMANDS: u64 = 4000;
        let mut trial = Trial::new(Stopwatch::STOPPED);
        let flood: String = (0..COMMANDS).map(|number| format!("ECHO {number}\r\n")).collect();
        let alone = trial.turn(AHEAD, &flood);
        assert!(alone >= SHARE_COMMANDS as u64, "{alone} commands: nobody else was there");
        trial.turn(BRIEF, "PING\r\n");
        let (mut done, mut turns) = (alone, 1);
        while trial.core.has_work() {
            let executed = [trial.turn(BRIEF, "PING\r\n"), trial.turn(BRIEF, "PING\r\n")];
            turns += 2;
            assert_eq!(trial.received[1].len(), turns * "+PONG\r\n".len(), "a PONG a turn");
            assert_eq!(executed[0], 0, "the backlog is skipped");
            assert!(executed[1] <= SHARE_COMMANDS_CROWDED as u64);
            done += executed[1];
        }
        let expected: String = (0..COMMANDS)
            .map(|number| format!("${}\r\n{number}\r\n", number.to_string().len()))
            .collect();
        assert!(trial.received[0] == expected.as_bytes(), "{done} of {COMMANDS} executed");
        let pieces_max = turns / 10 + 3;
        assert!(trial.sends[0] <= pieces_max, "{} pieces in {turns} turns", trial.sends[0]);
    }

    #[test]
    fn large_replies_use_up_a_share() {
        // A hundred replies of 100 KB are requested at once. A turn produces at most eleven, and
        // all arrive.
        let mut trial = Trial::new(Stopwatch::STOPPED);
        trial.turn(AHEAD, "SETRANGE k 99999 x\r\n");
        let before = trial.received[0].len();
        let mut executed = vec![trial.turn(AHEAD, &"GET k\r\n".repeat(100))];
        while trial.core.has_work() {
            executed.push(trial.turn(AHEAD, ""));
        }
        // The replies are sent one buffer at a time.
        executed.extend((0..100).map(|_| trial.turn(AHEAD, "")));
        assert_eq!(executed.iter().sum::<u64>(), 100);
        assert!(executed.iter().all(|commands| *commands <= 11), "{executed:?}");
        assert_eq!(trial.received[0].len() - before, 100 * "$100000\r\n\r\n".len() + 100 * 100_000);
    }

    #[test]
    fn a_turn_in_which_commands_take_long_ends_early() {
        // Every clock reading exceeds the turn's time budget, as when each write has to evict keys.
        // One batch runs per turn, a PING is served in the turn in which it arrives, and the
        // deferred requests all run in order.
        static NS: AtomicU64 = AtomicU64::new(1);
        let mut trial = Trial::new(Stopwatch(|| NS.fetch_add(TURN_NS, Ordering::Relaxed)));
        let flood: String = (0..1000).map(|number| format!("ECHO {number}\r\n")).collect();
        let (first, second) = flood.split_at(flood.len() / 2);
        let mut executed = vec![trial.turn(AHEAD, first), trial.turn(AHEAD, second)];
        for nth in 1.. {
            executed.push(trial.turn(BRIEF, "PING\r\n"));
            assert_eq!(trial.received[1].len(), nth * "+PONG\r\n".len(), "a PONG a turn");
            if !trial.core.has_work() {
                break;
            }
        }
        assert!(executed.iter().all(|commands| *commands <= 2 * BATCH as u64), "{executed:?}");
        assert_eq!(executed.iter().sum::<u64>(), 1000);
        let replies = String::from_utf8(trial.received[0].clone()).expect("text");
        let numbers =
            replies.lines().skip(1).step_by(2).map(|line| line.parse::<i32>().expect("a number"));
        assert!(numbers.eq(0..1000));
    }

    #[test]
    fn long_requests_of_a_move_are_executed_one_by_one() {
        // The first request of a turn reveals the request size. Small requests fill whole batches.
        let turns = [(0, 0), (1, 11 << 10), (3, 3 << 20), (1, 4 << 10), (1, 100), (33, 3300)];
        let batches = turns.map(|(requests, bytes)| fed_batch(requests, bytes));
        assert_eq!(batches, [1, 1, 1, 4, BATCH, BATCH]);
    }
}
