//! Timing samples detect slow commands without timing each one: the clock is only read after
//! commands that may be slow, and at the end of a batch.
//!
//! ```text
//!  batch    GET  SET  KEYS *  GET  GET  INCR ...  GET │        a clock read costs about 30 ns, a GET just over 200
//!  samples  ├──────────────┤├───────────────────────┤ │
//!                        KEYS                  the longest of them
//! ```
//!
//! A sample is the time between two clock reads. A sample ends after:
//!
//! - each command in a batch of up to `SMALL_BATCH_MAX` (clients that do not pipeline), and every
//!   command while a threshold is below `FINE_THRESHOLD_NS`;
//! - a command whose work is not bounded by its arguments and reply (`KEYS`, `DEL`, a command that
//!   no shard executes), or whose arguments and reply exceed `LARGE_COMMAND_BYTES`;
//! - the last command of a batch, and a request from another core.
//!
//! A sample that reaches a threshold (`slowlog-log-slower-than`, `latency-monitor-threshold`) is
//! attributed to the command that ended it. It may include up to 31 other commands, all inherently
//! fast: a few microseconds in total. At the end of a batch it is attributed to the command with
//! the most bytes. Only a stall of the core (a page fault, preemption) makes a sample of such
//! commands slow. So the resolution is one microsecond without pipelining, and about ten with it.
//!
//! A multi-core command (a *fan-out*) is slow if one of its parts is, and its time is the sum of
//! the slow parts. Waiting for other cores, locks, the disk or a later *turn* (event loop
//! iteration) does not count. The time to serve a blocked client (`BLPOP`) is attributed to its own
//! command, not to the one that made the key ready.
//!
//! The same comparison checks the request and reply bytes at the end of a sample, for the large
//! requests and replies of `COMMANDLOG`. During hot key tracking (`HOTKEYS`), every command ends a
//! sample, which is always reported. So neither feature costs anything otherwise.

use eagle_resp::Args;
use eagle_shard::spec::{
    CommandFlags, CommandGroup, CommandRoute, CommandRunner, CommandSpec, CommandTraits,
    MultiKeyPlan, TimeClass,
};

use super::slowlog::CommandLogKind;
use crate::{
    config::Config,
    engine::request::{PeerRequest, RequestId, RequestKind},
    origin::ConnId,
};

/// In a batch of up to this many commands, each ends a sample.
const SMALL_BATCH_MAX: usize = 4;
/// If a threshold is below this, every command ends a sample.
const FINE_THRESHOLD_NS: u64 = 1_000_000;
/// A command may be slow if its arguments and reply exceed this many bytes.
const LARGE_COMMAND_BYTES: usize = 64 << 10;

/// A monotonic nanosecond clock, supplied by the runtime.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch(pub fn() -> u64);

impl Stopwatch {
    /// A clock that never advances.
    pub const STOPPED: Self = Self(|| 1);
}

impl Default for Stopwatch {
    fn default() -> Self {
        Self::STOPPED
    }
}

/// The cost of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CommandCost {
    /// Its duration.
    pub ns: u64,
    /// Bytes of its request; 0 if unknown.
    pub request_bytes: usize,
    /// Bytes of its reply; 0 if unknown.
    pub reply_bytes: usize,
}

impl CommandCost {
    /// The amount that a log of this kind records.
    pub(crate) fn amount(self, kind: CommandLogKind) -> u64 {
        match kind {
            CommandLogKind::Slow => self.ns / 1000,
            CommandLogKind::LargeRequest => self.request_bytes as u64,
            CommandLogKind::LargeReply => self.reply_bytes as u64,
        }
    }

    /// A duration without traffic.
    pub(crate) fn from_ns(ns: u64) -> Self {
        Self { ns, ..Self::default() }
    }
}

/// The timing samples of a core.
#[derive(Debug, Default)]
pub(crate) struct TimingSamples {
    stopwatch: Stopwatch,
    /// The stopwatch, or a stopped clock if no time threshold is set.
    clock: Stopwatch,
    /// Some time or size threshold is set.
    is_on: bool,
    /// A threshold is so low that every command ends a sample.
    is_fine: bool,
    /// The lower of the two time thresholds.
    slow_from_ns: u64,
    /// The duration from which a sample is reported: that threshold, or 0 during hot key tracking.
    report_from_ns: u64,
    /// The size from which a sample is reported.
    pub(crate) report_from_bytes: usize,
    /// Every command of the batch ends a sample.
    samples_each: bool,
    /// When the current sample started; 0 if none has in this turn.
    since_ns: u64,
}

impl TimingSamples {
    pub(crate) fn new(stopwatch: Stopwatch, config: &Config) -> Self {
        let mut samples = Self { stopwatch, ..Self::default() };
        samples.configure(config, false);
        samples
    }

    /// Loads the configured thresholds, and whether hot keys are tracked.
    pub(crate) fn configure(&mut self, config: &Config, tracks_hot_keys: bool) {
        let threshold = |kind: CommandLogKind| kind.threshold(config).unwrap_or(u64::MAX);
        let spike_us = match config.latency_threshold_ms {
            0 => u64::MAX,
            ms => ms.saturating_mul(1000),
        };
        self.slow_from_ns = threshold(CommandLogKind::Slow).min(spike_us).saturating_mul(1000);
        let was_timed = self.report_from_ns < u64::MAX;
        self.report_from_ns = if tracks_hot_keys { 0 } else { self.slow_from_ns };
        let large =
            threshold(CommandLogKind::LargeRequest).min(threshold(CommandLogKind::LargeReply));
        self.report_from_bytes = usize::try_from(large).unwrap_or(usize::MAX);
        let is_timed = self.report_from_ns < u64::MAX;
        if is_timed != was_timed {
            // A reading of the previous clock is meaningless now.
            self.since_ns = 0;
        }
        self.clock = if is_timed { self.stopwatch } else { Stopwatch::STOPPED };
        self.is_on = is_timed || self.report_from_bytes < usize::MAX;
        self.is_fine = self.report_from_ns < FINE_THRESHOLD_NS
            || self.report_from_bytes <= LARGE_COMMAND_BYTES;
    }

    /// Whether a command reaches a logging threshold.
    pub(crate) fn is_costly(&self, cost: CommandCost) -> bool {
        cost.ns >= self.slow_from_ns
            || cost.request_bytes.max(cost.reply_bytes) >= self.report_from_bytes
    }

    /// The current time.
    pub(crate) fn now_ns(&self) -> u64 {
        (self.stopwatch.0)()
    }

    /// Starts a batch of this many commands.
    #[inline]
    pub(crate) fn start_batch(&mut self, commands: usize) {
        if self.is_on {
            self.samples_each = commands <= SMALL_BATCH_MAX || self.is_fine;
            if self.since_ns == 0 {
                self.since_ns = (self.clock.0)();
            }
        }
    }

    /// Starts the commands of an `EXEC`, which are sampled like the batch that it came in.
    #[inline]
    pub(crate) fn start_nested_batch(&mut self) {
        self.start_batch(if self.samples_each { 1 } else { usize::MAX });
    }

    /// Stops timing: the following time belongs to no command.
    #[inline]
    pub(crate) fn suspend(&mut self) {
        self.since_ns = 0;
    }

    /// Whether a sample ends after a command whose arguments and reply have `bytes()` bytes.
    #[inline]
    pub(crate) fn ends_after(
        &self,
        spec: Option<&CommandSpec>,
        bytes: impl FnOnce() -> usize,
    ) -> bool {
        self.is_on
            && (self.samples_each
                || spec.is_some_and(|spec| !is_quick(spec))
                || bytes() > LARGE_COMMAND_BYTES)
    }

    /// Starts timing the serving of a blocked client, nested within a sample. Returns the current
    /// time, or 0 if timing is off.
    pub(crate) fn start_nested(&self) -> u64 {
        if self.is_on { (self.clock.0)() } else { 0 }
    }

    /// Ends the nested timing, which transferred `bytes`, and excludes it from the current sample.
    /// Returns its nanoseconds if it reaches a time or size threshold.
    pub(crate) fn end_nested(&mut self, start_ns: u64, bytes: usize) -> Option<u64> {
        if start_ns == 0 {
            return None;
        }
        let elapsed_ns = (self.clock.0)() - start_ns;
        if self.since_ns > 0 {
            self.since_ns += elapsed_ns;
        }
        (elapsed_ns >= self.report_from_ns || bytes >= self.report_from_bytes).then_some(elapsed_ns)
    }

    /// Ends a sample that transferred at most `bytes`. Returns its nanoseconds if it reaches a time
    /// threshold, or may reach a size threshold.
    #[inline]
    pub(crate) fn take_sample(&mut self, bytes: usize) -> Option<u64> {
        if !self.is_on || self.since_ns == 0 {
            return None;
        }
        let now = (self.clock.0)();
        let elapsed_ns = now - self.since_ns;
        self.since_ns = now;
        // Test both without short-circuiting, so that the size check adds no branch.
        ((elapsed_ns >= self.report_from_ns) | (bytes >= self.report_from_bytes))
            .then_some(elapsed_ns)
    }

    /// Whether a sample ends after a request that was served here.
    #[inline]
    pub(crate) fn should_end_peer_sample(
        &self,
        request: &PeerRequest,
        args: Args<'_>,
        reply_bytes: usize,
    ) -> bool {
        request.kind.has_response()
            && request.kind != RequestKind::Prepare
            && self.ends_after(Some(request.meta.spec), || args.bytes_len() + reply_bytes)
    }
}

/// Whether a command's work is bounded by the bytes of its arguments and its reply.
fn is_quick(spec: &CommandSpec) -> bool {
    let one_shard = matches!(spec.run, CommandRunner::Shard(_))
        && matches!(
            spec.route,
            CommandRoute::Keys(
                MultiKeyPlan::Single
                    | MultiKeyPlan::RandomFields
                    | MultiKeyPlan::MoveItem
                    | MultiKeyPlan::MoveMember
            ) | CommandRoute::Split(_)
        );
    one_shard
        && (spec.flags.contains(CommandFlags::FAST)
            || spec.time_class != TimeClass::Variable
            || spec.traits.contains(CommandTraits::BOUNDED_BY_REPLY))
        || uses_only_session(spec)
}

/// Whether a command is fast and uses only its session, as `PING` and `MULTI` do.
pub(crate) fn uses_only_session(spec: &CommandSpec) -> bool {
    matches!(spec.group, CommandGroup::Transactions | CommandGroup::Connection)
        && spec.flags.contains(CommandFlags::FAST)
        && spec.keys.is_empty()
}

/// The cost of a slow or large command, or of one shard's part of it, reported to the client's core
/// for its command logs.
#[derive(Debug)]
pub struct SlowlogPart {
    pub(crate) request_id: RequestId,
    pub(crate) conn: ConnId,
    pub(crate) spec: &'static CommandSpec,
    pub(crate) cost: CommandCost,
    /// The arguments for the slow log, if this is the command's only part.
    pub(crate) logged_args: Vec<Vec<u8>>,
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::table;

    thread_local! {
        static NOW_NS: Cell<u64> = const { Cell::new(1) };
    }

    fn samples(slower_than_us: i64, threshold_ms: u64) -> TimingSamples {
        let config = Config {
            slowlog_slower_than_us: slower_than_us,
            latency_threshold_ms: threshold_ms,
            ..Config::default()
        };
        TimingSamples::new(Stopwatch(|| NOW_NS.get()), &config)
    }

    #[test]
    fn sample_reaching_the_lower_threshold_is_reported() {
        // One threshold is in microseconds, the other in milliseconds. With neither, no clock is
        // read.
        for (slower_than_us, threshold_ms, report_ns) in
            [(3000, 0, 3_000_000), (-1, 7, 7_000_000), (9000, 2, 2_000_000)]
        {
            let mut samples = samples(slower_than_us, threshold_ms);
            samples.start_batch(1);
            NOW_NS.set(NOW_NS.get() + report_ns - 1);
            assert_eq!(samples.take_sample(0), None);
            NOW_NS.set(NOW_NS.get() + report_ns);
            assert_eq!(samples.take_sample(0), Some(report_ns));
        }
        // Size thresholds work without a clock.
        let mut bytes = samples(-1, 0);
        let before = NOW_NS.get();
        bytes.start_batch(1);
        NOW_NS.set(before + u64::from(u32::MAX));
        assert_eq!([bytes.take_sample((1 << 20) - 1), bytes.take_sample(1 << 20)], [None, Some(0)]);
        let nothing = Config {
            slowlog_slower_than_us: -1,
            log_requests_from_bytes: -1,
            log_replies_max_len: 0,
            ..Config::default()
        };
        let mut off = TimingSamples::new(Stopwatch(|| unreachable!("timing is off")), &nothing);
        off.start_batch(1);
        assert!(!off.ends_after(None, || usize::MAX) && off.take_sample(usize::MAX).is_none());
        // A sample in progress is dropped when the clock changes.
        for slower_than_us in [-1, 0] {
            let mut samples = self::samples(-1 - slower_than_us, 0);
            samples.start_batch(1);
            let slowlog_slower_than_us = slower_than_us;
            samples.configure(&Config { slowlog_slower_than_us, ..Config::default() }, false);
            assert_eq!(samples.take_sample(0), None);
        }
        // During hot key tracking every sample is reported, but the logging thresholds are
        // unchanged.
        let mut all = self::samples(3000, 0);
        all.configure(&Config { slowlog_slower_than_us: 3000, ..Config::default() }, true);
        all.start_batch(32);
        assert!(
            all.ends_after(Some(table::spec_by_name("get")), || 10)
                && all.take_sample(0) == Some(0)
        );
        let cost = |ns| CommandCost { ns, ..CommandCost::default() };
        assert!(!all.is_costly(cost(2_999_999)) && all.is_costly(cost(3_000_000)));
    }

    #[test]
    fn a_sample_ends_where_a_command_may_have_taken_long() {
        // In a long pipeline, samples only end after commands that are large or whose work is not
        // bounded by their size. In a small batch, or with a low threshold, every command ends one.
        let (get, keys) = (table::spec_by_name("get"), table::spec_by_name("keys"));
        let mut samples = samples(10_000, 0);
        samples.start_batch(32);
        assert!(!samples.ends_after(Some(get), || 10));
        assert!(
            samples.ends_after(Some(keys), || 10)
                && samples.ends_after(Some(get), || LARGE_COMMAND_BYTES + 1)
        );
        samples.start_batch(SMALL_BATCH_MAX);
        assert!(samples.ends_after(Some(get), || 10));
        let mut fine = self::samples(10, 0);
        fine.start_batch(32);
        assert!(fine.ends_after(Some(get), || 10));
        for (name, quick) in [
            ("set", true),
            ("mget", true),
            ("hgetall", true),
            ("del", false),
            ("scan", false),
            ("ping", true),
            ("info", false),
        ] {
            assert_eq!(is_quick(table::spec_by_name(name)), quick, "{name}");
        }
    }
}
