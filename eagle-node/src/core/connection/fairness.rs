//! Fair scheduling: in each turn of the event loop, a connection has a quota of commands, request
//! bytes and reply bytes.
//!
//! Replies are sent at the end of a turn. Long turns are the most efficient, and harm nobody if all
//! clients pipeline. A core is *crowded* when some clients pipeline and at least as many are
//! *interactive*, which means that they send only a few requests at a time. Then:
//!
//! - Turns are short: a pipeline gets [`QUOTA_COMMANDS_CROWDED`] commands.
//! - Interactive clients come first. A turn that has served one skips the *backlog*, the pipelines
//!   with unexecuted requests. These run in the next turn regardless, so that many small requests
//!   cannot starve them.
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

use eagle_pmem::test_hooks::sizes;

use super::Session;
use crate::{
    core::{BATCH_MAX, Core, connection::table::SessionTable},
    origin::{ConnId, TurnTime},
};

/// [`sizes::QUOTA_COMMANDS`] on a crowded core: about 8 us. A PING next to a 100 MB pipeline waits
/// for one such turn, rarely two.
pub const QUOTA_COMMANDS_CROWDED: usize = 8;
/// The approximate request bytes per batch on a connection that delivers migrated keys.
const MIGRATION_BATCH_BYTES: usize = 16 << 10;
/// On a crowded core, reading pauses at this much pending input. It is small because other clients
/// wait while bytes are copied from a socket.
pub(crate) const PENDING_INPUT_CROWDED: usize = 32 << 10;
/// After this many nanoseconds, a turn starts no more pipelined requests. Turns rarely last that
/// long, unless each command has to evict keys first.
const TURN_BUDGET_NS: u64 = 500_000;
/// A read of up to this many bytes (a few requests) is served even in a long turn.
const INTERACTIVE_BYTES_MAX: usize = 512;
/// A connection counts as pipelining if it runs more commands in a turn, or is backlogged.
const PIPELINE_THRESHOLD: usize = 64;
/// A connection counts as interactive if its last input had at most this many commands.
const INTERACTIVE_COMMANDS_MAX: usize = 4;
/// Microseconds for which a core remembers that it was crowded.
const CROWDED_US: u64 = 10_000;

/// Tracks how many pipelining and interactive connections the core has served recently.
#[derive(Debug, Default)]
pub(crate) struct FairScheduler {
    /// When the first commands of this turn started, by the core's stopwatch; 0 if none has.
    turn_start_ns: u64,
    /// The last turn skipped the backlog.
    skipped_backlog: bool,
    /// The counts of pipelining and of interactive connections.
    pipelining: PeakCounter,
    interactive: PeakCounter,
}

/// The number of connections of one kind in this turn, and the recent peak. A core that keeps up
/// with its pipelines rarely serves both kinds in the same turn.
#[derive(Debug, Default)]
struct PeakCounter {
    current: usize,
    /// The peaks of the current and the previous window. A window lasts at least half of
    /// [`CROWDED_US`].
    peaks: [usize; 2],
    /// When the current window started, in monotonic microseconds.
    since_us: u64,
}

impl PeakCounter {
    /// Ends a turn.
    fn end_turn(&mut self, now: TurnTime) {
        if now.mono_us.saturating_sub(self.since_us) >= CROWDED_US / 2 {
            self.peaks = [0, self.peaks_at(now)[0]];
            self.since_us = now.mono_us;
        }
        self.peaks[0] = self.peaks[0].max(std::mem::take(&mut self.current));
    }

    /// `peaks`, or zeros if it is stale.
    fn peaks_at(&self, now: TurnTime) -> [usize; 2] {
        let is_old = now.mono_us.saturating_sub(self.since_us) >= CROWDED_US;
        if is_old { [0; 2] } else { self.peaks }
    }

    fn recent_peak(&self, now: TurnTime) -> usize {
        self.peaks_at(now).into_iter().max().unwrap_or_default()
    }
}

impl FairScheduler {
    /// Whether some clients pipeline and at least as many are interactive.
    #[inline]
    pub(crate) fn is_crowded(&self, now: TurnTime) -> bool {
        (1..=self.interactive.recent_peak(now)).contains(&self.pipelining.recent_peak(now))
    }

    /// The command quota of a connection in this turn.
    #[inline]
    pub(crate) fn command_quota(&self, now: TurnTime) -> usize {
        if self.is_crowded(now) { QUOTA_COMMANDS_CROWDED } else { sizes::QUOTA_COMMANDS.get() }
    }

    /// Classifies a session by the commands that it executed in this turn.
    #[inline]
    pub(crate) fn classify_session(&mut self, session: &mut Session) {
        self.pipelining.current += usize::from(session.turn.commands > PIPELINE_THRESHOLD);
        self.interactive.current += usize::from(is_interactive(session));
        session.activity.commands_since_input += session.turn.commands;
    }

    /// Uses up the budget of this turn, so that its messages are posted soon.
    pub(crate) fn exhaust_turn(&mut self) {
        self.turn_start_ns = 1;
    }

    /// Ends a turn that leaves `backlog` connections with unexecuted requests.
    pub(crate) fn end_turn(&mut self, backlog: usize, now: TurnTime) {
        self.turn_start_ns = 0;
        self.pipelining.current = self.pipelining.current.max(backlog);
        self.pipelining.end_turn(now);
        self.interactive.end_turn(now);
    }
}

impl SessionTable {
    /// Whether to skip the backlog, because this turn has served an interactive client. Never true
    /// twice in a row.
    pub(crate) fn should_skip_backlog(&mut self, now: TurnTime) -> bool {
        let is_interactive = |conn: &ConnId| self.get(*conn).is_some_and(is_interactive);
        let skips = !self.scheduler.skipped_backlog
            && self.scheduler.is_crowded(now)
            && !self.backlog.is_empty()
            && self.to_flush.iter().any(is_interactive);
        self.scheduler.skipped_backlog = skips;
        skips
    }
}

impl Core {
    /// Whether this turn has run so long that pipelines must wait for the next.
    #[inline]
    pub(crate) fn is_turn_over_budget(&mut self) -> bool {
        let now_ns = self.metrics.timing.now_ns();
        if self.sessions.scheduler.turn_start_ns == 0 {
            self.sessions.scheduler.turn_start_ns = now_ns;
        }
        now_ns.saturating_sub(self.sessions.scheduler.turn_start_ns) >= TURN_BUDGET_NS
    }

    /// Whether a read of this size goes to the end of the backlog, which it must not overtake.
    #[inline]
    pub(crate) fn should_defer_input(&mut self, bytes: usize) -> bool {
        bytes > INTERACTIVE_BYTES_MAX
            && (self.is_turn_over_budget() || !self.sessions.backlog.is_empty())
    }
}

impl Session {
    /// The maximum requests per batch (those that are decoded and executed together). The core
    /// checks the quota between batches.
    #[inline]
    pub(crate) fn batch_max(&self) -> usize {
        if !self.is_authenticated() || self.value_streamed_to_log.is_some() {
            1
        } else if self.incoming_migration.is_some() {
            migration_batch_size(self.turn.commands, self.turn.request_bytes)
        } else {
            BATCH_MAX
        }
    }
}

/// The next batch size for a connection that delivers migrated keys, given its requests and bytes
/// in this turn. Large values arrive as requests with hundreds of elements, so a full batch would
/// take milliseconds.
fn migration_batch_size(requests: usize, bytes: usize) -> usize {
    (MIGRATION_BATCH_BYTES * requests / bytes.max(1)).clamp(1, BATCH_MAX)
}

fn is_interactive(session: &Session) -> bool {
    session.turn.commands > 0
        && session.activity.commands_since_input + session.turn.commands <= INTERACTIVE_COMMANDS_MAX
        && session.input.decoded.is_none()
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
            event::{CoreActions, CoreEvent},
            metrics::timing::Stopwatch,
        },
        origin::PeerAddr,
        shared::SharedState,
    };

    const PIPELINING: ConnId = ConnId { index: 0, generation: 0 };
    const INTERACTIVE: ConnId = ConnId { index: 1, generation: 0 };
    /// The duration of each turn, in microseconds.
    const TURN_US: u64 = 10;

    /// A core with two connections, and the replies that it has sent them.
    struct FairnessFixture {
        core: Core,
        now: TurnTime,
        received: [Vec<u8>; 2],
        sends: [usize; 2],
    }

    impl FairnessFixture {
        fn new(stopwatch: Stopwatch) -> Self {
            let shared = Arc::new(SharedState::new(Config::default(), 1, 0, 0));
            let config = CoreConfig { stopwatch, ..CoreConfig::small(0, 1) };
            let mut core = Core::new(&config, shared).expect("memory for a shard");
            let (now, mut actions) =
                (TurnTime { mono_us: 1, ..TurnTime::default() }, CoreActions::default());
            for conn in [PIPELINING, INTERACTIVE] {
                let peer = PeerAddr::Unix { path: String::new() };
                core.step(CoreEvent::Accepted { conn, peer, fd: 0 }, now, &mut actions);
            }
            Self { core, now, received: Default::default(), sends: [0; 2] }
        }

        /// Runs a turn that receives these bytes. Returns how many commands it executed for
        /// [`PIPELINING`].
        fn turn(&mut self, conn: ConnId, bytes: &str) -> u64 {
            let commands = |core: &Core| {
                core.sessions()
                    .find(|session| session.conn == PIPELINING)
                    .expect("open")
                    .activity
                    .commands
            };
            let (before, mut actions) = (commands(&self.core), CoreActions::default());
            if !bytes.is_empty() {
                let mut bytes = bytes.as_bytes().to_vec();
                self.core.step(
                    CoreEvent::Received { conn, bytes: &mut bytes },
                    self.now,
                    &mut actions,
                );
            }
            self.core.end_turn(self.now, &mut actions);
            for conn in actions.send {
                let mut bytes = Vec::new();
                assert!(self.core.take_output(conn, &mut bytes));
                self.received[conn.index as usize].extend_from_slice(&bytes);
                self.sends[conn.index as usize] += 1;
                self.core.step(
                    CoreEvent::Sent { conn, bytes: bytes.len() },
                    self.now,
                    &mut CoreActions::default(),
                );
            }
            self.now.mono_us += TURN_US;
            commands(&self.core) - before
        }
    }

    #[test]
    fn crowded_core_serves_interactive_clients_first() {
        // One connection pipelines 4000 commands, and another sends one PING per turn. Each PONG is
        // sent immediately. The pipeline is served every second turn, and its replies arrive
        // complete, in order and in few sends.
        const COMMANDS: u64 = 4000;
        let mut fixture = FairnessFixture::new(Stopwatch::STOPPED);
        let flood: String = (0..COMMANDS).map(|number| format!("ECHO {number}\r\n")).collect();
        let alone = fixture.turn(PIPELINING, &flood);
        assert!(
            alone >= sizes::QUOTA_COMMANDS.get() as u64,
            "{alone} commands: nobody else was there"
        );
        fixture.turn(INTERACTIVE, "PING\r\n");
        let (mut done, mut turns) = (alone, 1);
        while fixture.core.has_work() {
            let executed =
                [fixture.turn(INTERACTIVE, "PING\r\n"), fixture.turn(INTERACTIVE, "PING\r\n")];
            turns += 2;
            assert_eq!(fixture.received[1].len(), turns * "+PONG\r\n".len(), "a PONG a turn");
            assert_eq!(executed[0], 0, "the backlog is skipped");
            assert!(executed[1] <= QUOTA_COMMANDS_CROWDED as u64);
            done += executed[1];
        }
        let expected: String = (0..COMMANDS)
            .map(|number| format!("${}\r\n{number}\r\n", number.to_string().len()))
            .collect();
        assert!(fixture.received[0] == expected.as_bytes(), "{done} of {COMMANDS} executed");
        let pieces_max = turns / 10 + 3;
        assert!(fixture.sends[0] <= pieces_max, "{} pieces in {turns} turns", fixture.sends[0]);
    }

    #[test]
    fn the_end_of_a_pipeline_is_not_an_interactive_client() {
        // Otherwise a single client would make its core crowded, and get the small quota.
        let mut fixture = FairnessFixture::new(Stopwatch::STOPPED);
        let pipeline = "PING\r\n".repeat(sizes::QUOTA_COMMANDS.get() + 2);
        for _ in 0..3 {
            let executed = [fixture.turn(PIPELINING, &pipeline), fixture.turn(PIPELINING, "")];
            assert_eq!(executed, [sizes::QUOTA_COMMANDS.get() as u64, 2]);
        }
    }

    #[test]
    fn large_replies_exhaust_the_quota() {
        // A hundred replies of 100 KB are requested at once. A turn produces at most eleven, and
        // all arrive.
        let mut fixture = FairnessFixture::new(Stopwatch::STOPPED);
        fixture.turn(PIPELINING, "SETRANGE k 99999 x\r\n");
        let before = fixture.received[0].len();
        let mut executed = vec![fixture.turn(PIPELINING, &"GET k\r\n".repeat(100))];
        while fixture.core.has_work() {
            executed.push(fixture.turn(PIPELINING, ""));
        }
        // The replies are sent one buffer at a time.
        executed.extend((0..100).map(|_| fixture.turn(PIPELINING, "")));
        assert_eq!(executed.iter().sum::<u64>(), 100);
        assert!(executed.iter().all(|commands| *commands <= 11), "{executed:?}");
        assert_eq!(
            fixture.received[0].len() - before,
            100 * "$100000\r\n\r\n".len() + 100 * 100_000
        );
    }

    #[test]
    fn a_turn_in_which_commands_take_long_ends_early() {
        // Every clock reading exceeds the turn's time budget, as when each write has to evict keys.
        // One batch runs per turn, a PING is served in the turn in which it arrives, and the
        // deferred requests all run in order.
        static NS: AtomicU64 = AtomicU64::new(1);
        let mut fixture =
            FairnessFixture::new(Stopwatch(|| NS.fetch_add(TURN_BUDGET_NS, Ordering::Relaxed)));
        let flood: String = (0..1000).map(|number| format!("ECHO {number}\r\n")).collect();
        let (first, second) = flood.split_at(flood.len() / 2);
        let mut executed = vec![fixture.turn(PIPELINING, first), fixture.turn(PIPELINING, second)];
        for nth in 1.. {
            executed.push(fixture.turn(INTERACTIVE, "PING\r\n"));
            assert_eq!(fixture.received[1].len(), nth * "+PONG\r\n".len(), "a PONG a turn");
            if !fixture.core.has_work() {
                break;
            }
        }
        assert!(executed.iter().all(|commands| *commands <= 2 * BATCH_MAX as u64), "{executed:?}");
        assert_eq!(executed.iter().sum::<u64>(), 1000);
        let replies = String::from_utf8(fixture.received[0].clone()).expect("text");
        let numbers =
            replies.lines().skip(1).step_by(2).map(|line| line.parse::<i32>().expect("a number"));
        assert!(numbers.eq(0..1000));
    }

    #[test]
    fn long_requests_from_another_core_end_the_turn_early() {
        // Every clock reading of the serving core exceeds the budget. Short requests are not timed.
        static NS: AtomicU64 = AtomicU64::new(1);
        let slow = Stopwatch(|| NS.fetch_add(TURN_BUDGET_NS, Ordering::Relaxed));
        for (value_bytes, served_at_once) in [(100, 20..=20), (2000, 1..=3)] {
            let shared = Arc::new(SharedState::new(Config::default(), 1, 0, 0));
            let [mut near, mut far] =
                [(0, Stopwatch::STOPPED), (1, slow)].map(|(id, stopwatch)| {
                    let (peer_credit, message_bytes_max) = (64, 1 << 20);
                    let small = CoreConfig::small(id, 2);
                    let config = CoreConfig { stopwatch, peer_credit, message_bytes_max, ..small };
                    Core::new(&config, Arc::clone(&shared)).expect("memory for a shard")
                });
            let (now, actions) = (TurnTime::default(), &mut CoreActions::default());
            let (conn, peer) = (PIPELINING, PeerAddr::Unix { path: String::new() });
            near.step(CoreEvent::Accepted { conn, peer, fd: 0 }, now, actions);
            let is_far = |key: &String| near.colocation.shard_of_key(key.as_bytes()) == far.id;
            let keys = (0..).map(|number| format!("k{number}")).filter(is_far).take(20);
            let lines = keys.map(|key| format!("SET {key} {}\r\n", "v".repeat(value_bytes)));
            let bytes = &mut String::from_iter(lines).into_bytes();
            near.step(CoreEvent::Received { conn, bytes }, now, actions);
            near.end_turn(now, actions);
            let (_, message) = actions.messages.pop().expect("a message");
            far.step(CoreEvent::Message { from: near.id, message }, now, actions);
            let keys = |core: &Core| core.shard().len(eagle_shard::call::DbId(0));
            assert!(served_at_once.contains(&keys(&far)), "{} of {value_bytes} B", keys(&far));
            (0..20).for_each(|_| far.end_turn(now, actions));
            assert_eq!(keys(&far), 20);
        }
    }

    #[test]
    fn large_migration_requests_run_one_at_a_time() {
        // The first request of a turn reveals the request size. Small requests fill whole batches.
        let turns = [(0, 0), (1, 11 << 10), (3, 3 << 20), (1, 4 << 10), (1, 100), (33, 3300)];
        let batches = turns.map(|(requests, bytes)| migration_batch_size(requests, bytes));
        assert_eq!(batches, [1, 1, 1, 4, BATCH_MAX, BATCH_MAX]);
    }
}
