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
//! - each command in a batch of up to `FEW` (clients that do not pipeline), and every command while
//!   a threshold is below `FINE_NS`;
//! - a command whose work is not bounded by its arguments and reply (`KEYS`, `DEL`, a node
//!   command), or whose arguments and reply exceed `LARGE` bytes;
//! - the last command of a batch, and a request from another core.
//!
//! A sample that reaches a threshold (`slowlog-log-slower-than`, `latency-monitor-threshold`) is
//! attributed to the command that ended it. It may include up to 31 other commands, all inherently
//! fast: a few microseconds in total. At the end of a batch it is attributed to the command with
//! the most bytes. Only a stall of the core (a page fault, preemption) makes a sample of such
//! commands slow. So the resolution is one microsecond without pipelining, and about ten with it.
//!
//! A multi-core command is slow if one of its parts is, and its time is the sum of the slow parts.
//! Waiting for other cores, locks, a commit or a later turn does not count. The time to serve a
//! blocked client (`BLPOP`) is attributed to its own command, not to the one that made the key
//! ready.
//!
//! The same comparison checks the request and reply bytes at the end of a sample, for the large
//! requests and replies of `COMMANDLOG`. During hot key tracking (`HOTKEYS`), every command ends a
//! sample, which is always reported. So neither feature costs anything otherwise.

use std::ops::Range;

use eagle_resp::{Args, Requests};
use eagle_shard::spec::{Flags, Route, Run, Spec, Steps, Traits};

use super::slowlog::{self, Entry, Kind};
use crate::{
    config::Config,
    core::{
        Core,
        connection::Session,
        dispatch::context::DecodedRequest,
        metrics::latency_events::Event,
        rpc::message::{PeerRequest, RequestId, RequestKind},
        transaction::fan_out::FanOut,
    },
    origin::{self, ConnId, CoreId, Now},
    table::Found,
};

/// In a batch of up to this many commands, each ends a sample.
const FEW: usize = 4;
/// If a threshold is below this, every command ends a sample.
const FINE_NS: u64 = 1_000_000;
/// A command may be slow if its arguments and reply exceed this many bytes.
const LARGE: usize = 64 << 10;

/// A monotonic nanosecond clock, supplied by the runtime.
#[derive(Clone, Copy, Debug)]
pub struct Stopwatch(pub fn() -> u64);

impl Stopwatch {
    /// A clock that never advances.
    pub const STOPPED: Self = Self(|| 1);
}

/// The cost of a command.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Cost {
    /// Its duration.
    pub ns: u64,
    /// Bytes of its request; 0 if unknown.
    pub request_bytes: usize,
    /// Bytes of its reply; 0 if unknown.
    pub reply_bytes: usize,
}

impl Cost {
    /// The amount that a log of this kind records.
    fn amount(self, kind: Kind) -> u64 {
        match kind {
            Kind::Slow => self.ns / 1000,
            Kind::LargeRequest => self.request_bytes as u64,
            Kind::LargeReply => self.reply_bytes as u64,
        }
    }
}

/// The timing samples of a core.
#[derive(Debug)]
pub(crate) struct TimingSamples {
    watch: Stopwatch,
    /// The stopwatch, or a stopped clock if no time threshold is set.
    clock: Stopwatch,
    /// Some time or size threshold is set.
    is_on: bool,
    /// A threshold is so low that every command ends a sample.
    is_fine: bool,
    /// The lower of the two time thresholds.
    long_ns: u64,
    /// The duration from which a sample is reported: that threshold, or 0 during hot key tracking.
    bound_ns: u64,
    /// The size from which a sample is reported.
    bound_bytes: usize,
    /// Every command of the batch ends a sample.
    each: bool,
    /// When the current sample started; 0 if none has in this turn.
    since_ns: u64,
}

impl TimingSamples {
    pub(crate) fn new(watch: Stopwatch, config: &Config) -> Self {
        let mut samples = Self {
            watch,
            clock: watch,
            is_on: false,
            is_fine: false,
            long_ns: 0,
            bound_ns: 0,
            bound_bytes: 0,
            each: false,
            since_ns: 0,
        };
        samples.configure(config, false);
        samples
    }

    /// Loads the configured thresholds, and whether hot keys are tracked.
    pub(crate) fn configure(&mut self, config: &Config, counts_keys: bool) {
        let bound = |kind: Kind| kind.bound(config).unwrap_or(u64::MAX);
        let spike_us = match config.latency_threshold_ms {
            0 => u64::MAX,
            ms => ms.saturating_mul(1000),
        };
        self.long_ns = bound(Kind::Slow).min(spike_us).saturating_mul(1000);
        let was_timed = self.bound_ns < u64::MAX;
        self.bound_ns = if counts_keys { 0 } else { self.long_ns };
        let large = bound(Kind::LargeRequest).min(bound(Kind::LargeReply));
        self.bound_bytes = usize::try_from(large).unwrap_or(usize::MAX);
        let is_timed = self.bound_ns < u64::MAX;
        if is_timed != was_timed {
            // A reading of the previous clock is meaningless now.
            self.since_ns = 0;
        }
        self.clock = if is_timed { self.watch } else { Stopwatch::STOPPED };
        self.is_on = is_timed || self.bound_bytes < usize::MAX;
        self.is_fine = self.bound_ns < FINE_NS || self.bound_bytes <= LARGE;
    }

    /// Whether a command reaches a logging threshold.
    fn is_costly(&self, cost: Cost) -> bool {
        cost.ns >= self.long_ns || cost.request_bytes.max(cost.reply_bytes) >= self.bound_bytes
    }

    /// The current time.
    pub(crate) fn now_ns(&self) -> u64 {
        (self.watch.0)()
    }

    /// Starts a batch of this many commands.
    #[inline]
    pub(crate) fn begin(&mut self, commands: usize) {
        if self.is_on {
            self.each = commands <= FEW || self.is_fine;
            if self.since_ns == 0 {
                self.since_ns = (self.clock.0)();
            }
        }
    }

    /// Stops timing: the following time belongs to no command.
    #[inline]
    pub(crate) fn rest(&mut self) {
        self.since_ns = 0;
    }

    /// Whether a sample ends after a command whose arguments and reply have `bytes()` bytes.
    #[inline]
    fn ends(&self, spec: Option<&Spec>, bytes: impl FnOnce() -> usize) -> bool {
        self.is_on && (self.each || spec.is_some_and(|spec| !is_quick(spec)) || bytes() > LARGE)
    }

    /// Ends the sample if `is_over`. Returns its nanoseconds if it reaches a threshold.
    #[inline]
    pub(crate) fn sample_if(&mut self, is_over: bool) -> Option<u64> {
        if is_over { self.sample(0) } else { None }
    }

    /// Starts timing the serving of a blocked client, nested within a sample. Returns the current
    /// time, or 0 if timing is off.
    pub(crate) fn begin_aside(&self) -> u64 {
        if self.is_on { (self.clock.0)() } else { 0 }
    }

    /// Ends the nested timing, which transferred `bytes`, and excludes it from the current sample.
    /// Returns its nanoseconds if it reaches a time or size threshold.
    pub(crate) fn end_aside(&mut self, begun_ns: u64, bytes: usize) -> Option<u64> {
        if begun_ns == 0 {
            return None;
        }
        let took_ns = (self.clock.0)() - begun_ns;
        if self.since_ns > 0 {
            self.since_ns += took_ns;
        }
        (took_ns >= self.bound_ns || bytes >= self.bound_bytes).then_some(took_ns)
    }

    /// Ends a sample that transferred at most `bytes`. Returns its nanoseconds if it reaches a time
    /// threshold, or may reach a size threshold.
    #[inline]
    pub(crate) fn sample(&mut self, bytes: usize) -> Option<u64> {
        if !self.is_on || self.since_ns == 0 {
            return None;
        }
        let now = (self.clock.0)();
        let took_ns = now - self.since_ns;
        self.since_ns = now;
        // Test both without short-circuiting, so that the size check adds no branch.
        ((took_ns >= self.bound_ns) | (bytes >= self.bound_bytes)).then_some(took_ns)
    }
}

/// Whether a command's work is bounded by the bytes of its arguments and its reply.
fn is_quick(spec: &Spec) -> bool {
    let one_shard = matches!(spec.run, Run::Shard(_))
        && matches!(spec.route, Route::Keys(Steps::Single | Steps::Pick) | Route::Split(_));
    one_shard
        && (spec.flags.contains(Flags::FAST)
            || spec.complexity.starts_with("O(1)")
            || spec.traits.contains(Traits::BOUNDED_BY_REPLY))
}

/// A slow part of a command, reported to the client's core.
#[derive(Debug)]
pub struct SlowPart {
    request_id: RequestId,
    conn: ConnId,
    spec: &'static Spec,
    cost: Cost,
    /// The arguments for the slow log, if this is the command's only part.
    words: Vec<Vec<u8>>,
}

impl Core {
    /// Ends a sample of the current session, and logs a costly command. `sample` holds the requests
    /// executed since the last clock read.
    #[inline]
    pub(crate) fn end_sample(
        &mut self,
        session: &Session,
        sample: &Sampled<'_>,
        ended_by: EndedBy,
        now: Now,
    ) {
        let bytes_max = sample.bytes.len() + sample.unseen + sample.reply_bytes;
        if let Some(ns) = self.metrics.samples.sample(bytes_max) {
            self.note_sample(session, sample, ended_by, ns, now);
        }
    }

    #[cold]
    fn note_sample(
        &mut self,
        session: &Session,
        sample: &Sampled<'_>,
        ended_by: EndedBy,
        ns: u64,
        now: Now,
    ) {
        let args = |index: usize| sample.requests.args(index, sample.bytes);
        let last = sample.stretch.end - 1;
        let most =
            || sample.stretch.clone().max_by_key(|index| args(*index).bytes_len()).unwrap_or(last);
        let (index, cost) = match ended_by {
            EndedBy::Last => {
                let request_bytes = slowlog::request_bytes(args(last), sample.unseen);
                (last, Cost { ns, request_bytes, reply_bytes: sample.reply_bytes })
            }
            EndedBy::Batch => (most(), Cost { ns, ..Cost::default() }),
            EndedBy::Other => return,
        };
        if let Found::Row(row) = sample.planned[index].found {
            self.count_keys(row.spec, args(index), cost);
            if self.metrics.samples.is_costly(cost) {
                let words = slowlog::words(row.spec, args(index), sample.unseen);
                self.note_costly(row.spec, &words, cost, Some(session), now);
            }
        }
    }

    /// Whether a sample ends after this command, given the size of its reply.
    #[inline]
    pub(crate) fn sample_ends(
        &self,
        plan: &DecodedRequest,
        args: Args<'_>,
        reply_bytes: usize,
    ) -> bool {
        let spec = match plan.found {
            Found::Row(row) => Some(row.spec),
            _ => None,
        };
        self.metrics.samples.ends(spec, || args.bytes_len() + reply_bytes)
    }

    /// Records a costly command in each log whose threshold it reaches.
    fn note_costly(
        &mut self,
        spec: &Spec,
        words: &[Vec<u8>],
        cost: Cost,
        session: Option<&Session>,
        now: Now,
    ) {
        let event =
            if spec.flags.contains(Flags::FAST) { Event::FastCommand } else { Event::Command };
        self.note_latency_event(event, cost.ns / 1000, now);
        // The commands with which `MIGRATE` reads its keys do not come from a client.
        if spec.flags.contains(Flags::SKIP_SLOWLOG) || session.is_some_and(Session::has_locks) {
            return;
        }
        for kind in Kind::ALL {
            let amount = cost.amount(kind);
            if kind.bound(&self.config).is_none_or(|bound| amount < bound) {
                continue;
            }
            let entry = Entry {
                id: self.shared.next_log_id(kind as usize),
                unix_s: now.unix.0 / 1000,
                amount,
                words: words.to_vec(),
                client: session.map(|session| origin::remote(&session.peer)).unwrap_or_default(),
                name: session.map(|session| logged_name(&session.name)).unwrap_or_default(),
            };
            self.metrics.logs[kind as usize].push(entry, kind.len_max(&self.config));
        }
    }

    /// Ends the sample of a request from core `from` that was served here, given the sizes of the
    /// message and the reply. A costly one is reported to the client's core.
    #[inline]
    pub(crate) fn end_sample_of(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        args: Args<'_>,
        [message_bytes, reply_bytes]: [usize; 2],
    ) {
        if let Some(ns) = self.metrics.samples.sample(message_bytes + reply_bytes) {
            self.note_part(from, request, args, (ns, reply_bytes));
        }
    }

    /// Whether a sample ends after a request that was served here.
    #[inline]
    pub(crate) fn sample_ends_with(
        &self,
        request: &PeerRequest,
        args: Args<'_>,
        reply_bytes: usize,
    ) -> bool {
        request.kind.has_response()
            && self
                .metrics
                .samples
                .ends(Some(request.terms.spec), || args.bytes_len() + reply_bytes)
    }

    #[cold]
    pub(crate) fn note_part(
        &mut self,
        from: CoreId,
        request: &PeerRequest,
        args: Args<'_>,
        (ns, reply_bytes): (u64, usize),
    ) {
        let is_of_command = matches!(
            request.kind,
            RequestKind::RunPart
                | RequestKind::RunLocked
                | RequestKind::Read
                | RequestKind::ReadAll
                | RequestKind::Await
                | RequestKind::Node
        );
        if !is_of_command && !request.kind.runs() {
            return;
        }
        let cost = Cost { ns, request_bytes: slowlog::request_bytes(args, 0), reply_bytes };
        self.count_keys(request.terms.spec, args, cost);
        if !self.metrics.samples.is_costly(cost) {
            return;
        }
        let words = match request.request_id {
            RequestId::Reply { .. } => slowlog::words(request.terms.spec, args, 0),
            RequestId::FanOut { .. } => Vec::new(),
        };
        let part = SlowPart {
            request_id: request.request_id,
            conn: request.conn,
            spec: request.terms.spec,
            cost,
            words,
        };
        self.peers.links[from.index()].outbox.slow_part(part);
    }

    /// Records a costly part that another core executed for one of this core's clients.
    pub(crate) fn slow_part(&mut self, part: &SlowPart, now: Now) {
        match part.request_id {
            // It arrives before the response, so the fan-out still exists, unless a blocked client
            // has been served since.
            RequestId::FanOut { fan_out, .. } => {
                if let Some(fan_out) = self.ongoing.fan_outs.get_mut(fan_out as usize) {
                    fan_out.add_slow(Some(part.cost.ns));
                }
            }
            RequestId::Reply { .. } => {
                self.note_costly_of(Some(part.conn), part.spec, &part.words, part.cost, now);
            }
        }
    }

    /// Records a costly command of a connection that is not currently executing, with its client
    /// details if it is still open.
    fn note_costly_of(
        &mut self,
        conn: Option<ConnId>,
        spec: &'static Spec,
        words: &[Vec<u8>],
        cost: Cost,
        now: Now,
    ) {
        let place = conn.and_then(|conn| Some(self.sessions.get_mut(conn)?.conn.index as usize));
        let session = place.and_then(|index| self.sessions.all[index].take());
        self.note_costly(spec, words, cost, session.as_deref(), now);
        if let Some(index) = place {
            self.sessions.all[index] = session;
        }
    }

    /// Records a finished multi-core command if it was costly, given the size of its reply.
    pub(crate) fn note_fan_out(&mut self, fan_out: &FanOut, reply_bytes: usize, now: Now) {
        let (args, request_bytes_max) = (fan_out.args.as_args(), fan_out.args.memory());
        let cost = Cost { ns: fan_out.slow_ns.unwrap_or(0), request_bytes: 0, reply_bytes };
        let is_large = request_bytes_max.max(reply_bytes) >= self.metrics.samples.bound_bytes;
        if is_large || fan_out.slow_ns.is_some() && self.metrics.samples.is_costly(cost) {
            let cost = Cost { request_bytes: slowlog::request_bytes(args, 0), ..cost };
            let words = slowlog::words(fan_out.terms.spec, args, 0);
            self.note_costly_of(Some(fan_out.conn), fan_out.terms.spec, &words, cost, now);
        }
    }

    /// Adds the time that this core spent on its own part of a fan-out, or on building the reply.
    pub(crate) fn end_sample_of_fan_out(&mut self, fan_out: u32, spec: &Spec, args: Args<'_>) {
        let ns = self.metrics.samples.sample(0);
        self.ongoing.fan_outs[fan_out as usize].add_slow(ns);
        if let Some(ns) = ns {
            self.count_keys(spec, args, Cost { ns, ..Cost::default() });
        }
    }

    /// Starts timing work that belongs to no command, if the latency monitor is on.
    pub(crate) fn begin_interval(&mut self) {
        self.metrics.samples.rest();
        if self.config.latency_threshold_ms > 0 {
            self.metrics.samples.begin(1);
        }
    }

    /// Ends the timing from [`Self::begin_interval`].
    pub(crate) fn end_interval(&mut self, event: Event, now: Now) {
        if let Some(ns) = self.metrics.samples.sample(0) {
            self.note_latency_event(event, ns / 1000, now);
        }
        self.metrics.samples.rest();
    }

    /// Records a latency event if it reaches `latency-monitor-threshold`.
    pub(crate) fn note_latency_event(&mut self, event: Event, us: u64, now: Now) {
        self.metrics.note_latency_event(&self.config, event, us, now);
    }
}

/// The reason why a sample ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum EndedBy {
    /// Its last command finished.
    Last,
    /// The batch ended.
    Batch,
    /// Its last command was refused, or continues on another core or later.
    Other,
}

/// The requests of a batch that were executed since the last clock read.
pub(crate) struct Sampled<'a> {
    pub planned: &'a [DecodedRequest],
    pub requests: &'a Requests,
    pub bytes: &'a [u8],
    /// Bytes of the longest argument that were streamed to the log.
    pub unseen: usize,
    pub stretch: Range<usize>,
    /// Bytes of the last reply in it.
    pub reply_bytes: usize,
}

impl<'a> Sampled<'a> {
    /// An empty range of a batch.
    #[inline]
    pub(crate) fn of(
        planned: &'a [DecodedRequest],
        requests: &'a Requests,
        bytes: &'a [u8],
        unseen: usize,
    ) -> Self {
        Self { planned, requests, bytes, unseen, stretch: 0..0, reply_bytes: 0 }
    }

    /// The given range of the same batch.
    #[inline]
    pub(crate) fn part(&self, stretch: Range<usize>, reply_bytes: usize) -> Self {
        Self { stretch, reply_bytes, ..*self }
    }
}

/// A prefix of a client's name, for a log entry that outlives the client.
fn logged_name(name: &[u8]) -> Vec<u8> {
    const BYTES_MAX: usize = 1 << 10;
    name[..name.len().min(BYTES_MAX)].to_vec()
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
    fn a_sample_as_long_as_the_lower_bound_is_told() {
        // One threshold is in microseconds, the other in milliseconds. With neither, no clock is
        // read.
        for (slower_than_us, threshold_ms, bound_ns) in
            [(3000, 0, 3_000_000), (-1, 7, 7_000_000), (9000, 2, 2_000_000)]
        {
            let mut samples = samples(slower_than_us, threshold_ms);
            samples.begin(1);
            NOW_NS.set(NOW_NS.get() + bound_ns - 1);
            assert_eq!(samples.sample(0), None);
            NOW_NS.set(NOW_NS.get() + bound_ns);
            assert_eq!(samples.sample(0), Some(bound_ns));
        }
        // Size thresholds work without a clock.
        let mut bytes = samples(-1, 0);
        let before = NOW_NS.get();
        bytes.begin(1);
        NOW_NS.set(before + u64::from(u32::MAX));
        assert_eq!([bytes.sample((1 << 20) - 1), bytes.sample(1 << 20)], [None, Some(0)]);
        let nothing = Config {
            slowlog_slower_than_us: -1,
            log_requests_from_bytes: -1,
            log_replies_max_len: 0,
            ..Config::default()
        };
        let mut off = TimingSamples::new(Stopwatch(|| unreachable!("timing is off")), &nothing);
        off.begin(1);
        assert!(!off.ends(None, || usize::MAX) && off.sample(usize::MAX).is_none());
        // A sample in progress is dropped when the clock changes.
        for slower_than_us in [-1, 0] {
            let mut samples = self::samples(-1 - slower_than_us, 0);
            samples.begin(1);
            let slowlog_slower_than_us = slower_than_us;
            samples.configure(&Config { slowlog_slower_than_us, ..Config::default() }, false);
            assert_eq!(samples.sample(0), None);
        }
        // During hot key tracking every sample is reported, but the logging thresholds are
        // unchanged.
        let mut all = self::samples(3000, 0);
        all.configure(&Config { slowlog_slower_than_us: 3000, ..Config::default() }, true);
        all.begin(32);
        assert!(all.ends(Some(table::named("get")), || 10) && all.sample(0) == Some(0));
        let cost = |ns| Cost { ns, ..Cost::default() };
        assert!(!all.is_costly(cost(2_999_999)) && all.is_costly(cost(3_000_000)));
    }

    #[test]
    fn a_sample_ends_where_a_command_may_have_taken_long() {
        // In a long pipeline, samples only end after commands that are large or whose work is not
        // bounded by their size. In a small batch, or with a low threshold, every command ends one.
        let (get, keys) = (table::named("get"), table::named("keys"));
        let mut samples = samples(10_000, 0);
        samples.begin(32);
        assert!(!samples.ends(Some(get), || 10));
        assert!(samples.ends(Some(keys), || 10) && samples.ends(Some(get), || LARGE + 1));
        samples.begin(FEW);
        assert!(samples.ends(Some(get), || 10));
        let mut fine = self::samples(10, 0);
        fine.begin(32);
        assert!(fine.ends(Some(get), || 10));
        for (name, quick) in [
            ("set", true),
            ("mget", true),
            ("hgetall", true),
            ("del", false),
            ("scan", false),
            ("ping", false),
        ] {
            assert_eq!(is_quick(table::named(name)), quick, "{name}");
        }
    }
}
