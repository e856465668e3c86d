//! Measures the time of each command, for `INFO commandstats`, `latencystats` and the metrics.
//!
//! | command | its time |
//! | --- | --- |
//! | constant time, few arguments | sampled; an unsampled call counts as the last sample |
//! | others on one shard | measured by the core that executes it |
//! | multi-shard | the sum of its shards' parts and of the coordinator's steps |
//! | script, `EXEC` | from its start to its end, with the commands that it runs, as in Redis |
//!
//! Reading the clock twice would make a pipelined `GET` a fifth slower, which is why such commands
//! are sampled. Waiting for locks, the disk or a key does not count. The *coordinator* is the
//! client's core. A *fan-out* is its state of a command that awaits other cores.

use eagle_resp::Args;
use eagle_shard::spec::{CommandFlags, CommandRunner, CommandSpec, TimeClass};

use super::timing::{Stopwatch, uses_only_session};
use crate::{
    core::metrics::CoreMetrics,
    engine::request::PeerRequest,
    table::{self, CommandRow},
};

/// A call with more arguments is always measured: `MGET` and `ZADD` are fast only with a few.
const SAMPLED_ARGS_MAX: usize = 8;
/// The first calls of a command are all measured, because they run with cold caches.
const WARM_UP_CALLS: u16 = 16;
/// A sample above this is not reused for other calls. The next [`CALLS_AFTER_SLOW`] calls are
/// measured instead, so a command with occasional large values gets exact times.
const SLOW_NS: u64 = 10_000;
const CALLS_AFTER_SLOW: u16 = 256;
/// The number of calls between two samples. It is randomized to avoid aliasing with a periodic
/// load.
const UNSAMPLED_CALLS: std::ops::Range<u16> = 16..48;

/// A measurement in progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallTimer {
    start_ns: u64,
    /// [`CallTimes::measured_ns`] at the start.
    measured_ns: u64,
}

/// Decides which calls of one command are measured.
#[derive(Clone, Copy, Debug)]
struct CallSampler {
    /// Calls to skip before the next sample.
    skips: u16,
    /// Calls to measure before any is skipped. `None`: all are measured.
    exact_calls: Option<u16>,
    last_ns: u64,
}

/// The command timers of a core.
#[derive(Debug)]
pub(crate) struct CallTimes {
    clock: Stopwatch,
    /// Indexed by [`CommandRow::index`].
    samplers: Vec<CallSampler>,
    /// The sum of all measurements, which lets an outer measurement exclude nested ones.
    measured_ns: u64,
    /// The timer of the coordinator step that is running now.
    pub(crate) step: Option<CallTimer>,
    /// The index of the fan-out (the state of a multi-core command) that the command being
    /// dispatched has started.
    pub(crate) new_fan_out: Option<u32>,
    /// Caches the command table entry of the last request served, since pipelines repeat their
    /// commands.
    last_row: &'static CommandRow,
    rng: fastrand::Rng,
}

impl CallTimes {
    pub(crate) fn new(clock: Stopwatch) -> Self {
        let sampler = |row: &CommandRow| CallSampler {
            skips: 0,
            exact_calls: takes_constant_time(row.spec).then_some(WARM_UP_CALLS),
            last_ns: 0,
        };
        let last_row = table::row(table::spec_by_name("get"));
        let mut samplers = vec![sampler(last_row); table::row_count()];
        table::all_rows().for_each(|row| samplers[usize::from(row.index)] = sampler(row));
        let rng = fastrand::Rng::with_seed(0);
        Self { clock, samplers, measured_ns: 0, step: None, new_fan_out: None, last_row, rng }
    }

    /// Starts a measurement.
    pub(crate) fn start(&self) -> CallTimer {
        CallTimer { start_ns: (self.clock.0)(), measured_ns: self.measured_ns }
    }

    /// Ends a measurement. Returns its nanoseconds, excluding nested measurements.
    pub(crate) fn stop(&mut self, timer: CallTimer) -> u64 {
        let ns = self.own_ns(timer);
        self.measured_ns = self.measured_ns.wrapping_add(ns);
        ns
    }

    /// The time of a measurement so far, excluding nested measurements.
    pub(crate) fn own_ns(&self, timer: CallTimer) -> u64 {
        let inner_ns = self.measured_ns.wrapping_sub(timer.measured_ns);
        self.elapsed_ns(timer).saturating_sub(inner_ns)
    }

    pub(crate) fn elapsed_ns(&self, timer: CallTimer) -> u64 {
        (self.clock.0)().saturating_sub(timer.start_ns)
    }

    /// Starts measuring a call, unless sampling skips it.
    #[inline]
    pub(crate) fn start_call(&mut self, row: &CommandRow, args: Args<'_>) -> Option<CallTimer> {
        let sampler = &mut self.samplers[usize::from(row.index)];
        if sampler.skips > 0 && args.len() <= SAMPLED_ARGS_MAX {
            sampler.skips -= 1;
            return None;
        }
        Some(self.start())
    }

    /// Ends the measurement from [`Self::start_call`]. Returns the nanoseconds attributed to the
    /// call.
    #[inline]
    pub(crate) fn stop_call(
        &mut self,
        row: &CommandRow,
        args: Args<'_>,
        timer: Option<CallTimer>,
    ) -> u64 {
        match timer {
            None => self.samplers[usize::from(row.index)].last_ns,
            Some(timer) => self.take_sample(row, args, timer),
        }
    }

    fn take_sample(&mut self, row: &CommandRow, args: Args<'_>, timer: CallTimer) -> u64 {
        let ns = self.stop(timer);
        let sampler = &mut self.samplers[usize::from(row.index)];
        match &mut sampler.exact_calls {
            None => {}
            Some(_) if args.len() > SAMPLED_ARGS_MAX => {}
            Some(calls) if ns > SLOW_NS => *calls = CALLS_AFTER_SLOW,
            Some(0) => (sampler.skips, sampler.last_ns) = (self.rng.u16(UNSAMPLED_CALLS), ns),
            Some(calls) => (*calls, sampler.last_ns) = (*calls - 1, ns),
        }
        ns
    }

    /// `None` for an internal request, which has no statistics.
    pub(crate) fn row_of(&mut self, spec: &CommandSpec) -> Option<&'static CommandRow> {
        if !std::ptr::eq(self.last_row.spec, spec) {
            self.last_row = table::find_row(spec)?;
        }
        Some(self.last_row)
    }

    /// Starts measuring a request that this core serves.
    #[inline]
    pub(crate) fn start_request_timer(
        &mut self,
        request: &PeerRequest,
        args: Args<'_>,
    ) -> Option<CallTimer> {
        match self.row_of(request.meta.spec) {
            Some(row) => self.start_call(row, args),
            None => Some(self.start()),
        }
    }
}

fn takes_constant_time(spec: &CommandSpec) -> bool {
    matches!(spec.run, CommandRunner::Shard(_))
        && (spec.flags.contains(CommandFlags::FAST) || spec.time_class != TimeClass::Variable)
        || uses_only_session(spec)
}

impl CoreMetrics {
    /// Records the time of a finished script or transaction, including the commands that it ran.
    pub(crate) fn record_elapsed(&mut self, row: &CommandRow, timer: Option<CallTimer>) {
        if let Some(timer) = timer {
            let ns = self.call_times.elapsed_ns(timer);
            self.stats.record_call_time(row, ns);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use eagle_resp::OwnedArgs;

    use super::*;

    thread_local! {
        static NOW_NS: Cell<u64> = const { Cell::new(1) };
    }

    /// Runs calls with these durations. Returns their attributed total, and how many were measured.
    fn run(name: &str, args: usize, calls_ns: impl Iterator<Item = u64>) -> (u64, usize) {
        let mut times = CallTimes::new(Stopwatch(|| NOW_NS.get()));
        let row = table::row(table::spec_by_name(name));
        let args: OwnedArgs = std::iter::repeat_n(&b"word"[..], args).collect();
        let (mut total_ns, mut measured) = (0, 0);
        for ns in calls_ns {
            let timer = times.start_call(row, args.as_args());
            NOW_NS.set(NOW_NS.get() + ns);
            measured += usize::from(timer.is_some());
            total_ns += times.stop_call(row, args.as_args(), timer);
        }
        (total_ns, measured)
    }

    #[test]
    fn only_commands_of_constant_time_are_sampled() {
        // The total is still exact.
        let calls = || std::iter::repeat_n(300, 10_000);
        let (total_ns, measured) = run("get", 2, calls());
        assert!(total_ns == 3_000_000 && (250..500).contains(&measured), "{measured}");
        assert_eq!(run("sort", 2, calls()), (3_000_000, 10_000));
        assert_eq!(run("mget", 100, calls()), (3_000_000, 10_000));
    }

    #[test]
    fn a_slow_sample_does_not_count_for_other_calls() {
        // Every tenth value is large.
        let calls = || (0..1000).map(|n| if n % 10 == 0 { 1_000_000 } else { 300 });
        assert_eq!(run("get", 2, calls()), (calls().sum(), 1000));
    }
}
