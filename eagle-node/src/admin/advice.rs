//! Advice on the shard count: scripts and transactions that lock all shards can cost more than
//! sharding gains.
//!
//! ```text
//!  busy time of all cores  = work + extra     extra: overhead of locking the other shards
//!  gain from sharding      = the work that exceeds the capacity of one core
//! ```
//!
//! Scripts that hold all cores have no such overhead, but run one at a time. They get the same
//! advice once they saturate a thread.
//!
//! The admin thread evaluates this once a minute, from the metrics that it already polls. The
//! advice is raised after several consecutive minutes agree, and withdrawn after a longer run.

use super::CoreView;

/// The approximate cost that each further shard adds to a script or transaction that locks all
/// shards.
const OVERHEAD_PER_SHARD_NS: u64 = 10_000;
/// Length of an evaluation window.
const MINUTE_US: u64 = 60_000_000;
/// Consecutive windows needed to raise the advice, and to withdraw it.
const WINDOWS_TO_SWITCH: [u32; 2] = [3, 15];
/// Overhead up to this fraction (1/n) of a core's time is ignored.
const NEGLIGIBLE_DIVISOR: u64 = 20;
/// Short scripts saturate a thread at this fraction of its time. The rest goes to the network.
const SATURATED_DIVISOR: u64 = 4;

/// Decides from recent windows whether to advise fewer shards.
#[derive(Debug, Default)]
pub struct ShardCountAdvisor {
    /// Start of the current window, and the counters at that time.
    window_start: Option<(u64, LockCounters)>,
    /// Consecutive windows that contradict the current verdict.
    contrary_windows: u32,
    is_active: bool,
}

/// The number of scripts and transactions that locked all shards, and the total busy time.
#[derive(Clone, Copy, Debug, Default)]
struct LockCounters {
    all_shards_locks: u64,
    busy_ns: u64,
    script_ns: u64,
}

impl ShardCountAdvisor {
    /// The advice, if there is any.
    #[must_use]
    pub fn text(&self) -> Option<&'static str> {
        const TEXT: &str = "Scripts or transactions that need all shards limit this server. Keep \
                            the keys of each script on one shard, with a hash tag such as {user:7} \
                            or a pattern such as 'together bull:*:', and set \
                            'script-keys-share-tag yes'. Or restart with --shards 1";
        self.is_active.then_some(TEXT)
    }

    /// Samples the metrics of all cores. Returns whether the advice was just raised.
    pub(super) fn record_sample(&mut self, now_us: u64, cores: &[CoreView]) -> bool {
        let mut counts = LockCounters::default();
        for core in cores {
            let Some(metrics) = &core.metrics else { return false };
            counts.all_shards_locks += metrics.stats.all_shards_locks;
            counts.script_ns += metrics.stats.all_shards_script_ns;
            // The time spent in iterations (turns) of the event loop.
            counts.busy_ns += metrics.stats.turns_ns;
        }
        let Some((start_us, before)) = self.window_start else {
            self.window_start = Some((now_us, counts));
            return false;
        };
        let elapsed_us = now_us.saturating_sub(start_us);
        if elapsed_us < MINUTE_US {
            return false;
        }
        self.window_start = Some((now_us, counts));
        // A counter that decreased was reset.
        let all_shards_locks = counts.all_shards_locks.checked_sub(before.all_shards_locks);
        let busy_ns = counts.busy_ns.checked_sub(before.busy_ns);
        let (Some(all_shards_locks), Some(busy_ns)) = (all_shards_locks, busy_ns) else {
            return false;
        };
        let others = (cores.len() as u64).saturating_sub(1);
        let is_saturated = counts.script_ns.saturating_sub(before.script_ns)
            > elapsed_us * 1000 / SATURATED_DIVISOR;
        self.record_verdict(
            is_saturated
                || is_too_costly(
                    all_shards_locks * others * OVERHEAD_PER_SHARD_NS,
                    busy_ns,
                    elapsed_us * 1000,
                ),
        )
    }

    /// Records the verdict of one window. Returns whether the advice was just raised.
    fn record_verdict(&mut self, is_too_costly: bool) -> bool {
        self.contrary_windows =
            if is_too_costly == self.is_active { 0 } else { self.contrary_windows + 1 };
        if self.contrary_windows < WINDOWS_TO_SWITCH[usize::from(self.is_active)] {
            return false;
        }
        (self.is_active, self.contrary_windows) = (is_too_costly, 0);
        is_too_costly
    }
}

/// Whether the locking overhead exceeds the gain from sharding, given the total busy time and the
/// elapsed time.
fn is_too_costly(extra_ns: u64, busy_ns: u64, elapsed_ns: u64) -> bool {
    let extra_ns = extra_ns.min(busy_ns);
    let gain_ns = (busy_ns - extra_ns).saturating_sub(elapsed_ns);
    extra_ns > gain_ns && extra_ns > elapsed_ns / NEGLIGIBLE_DIVISOR
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::{AdminView, tests::test_view};

    /// Simulates a minute in which each core is `busy` percent busy and locks all shards
    /// `all_shards_locks` times. Returns whether the advice was raised.
    fn simulate_minute(view: &mut AdminView, busy: u64, all_shards_locks: u64) -> bool {
        view.now.mono_us += MINUTE_US;
        for core in &mut view.cores {
            let stats = &mut core.metrics.as_mut().expect("the core has reported").stats;
            stats.turns_ns += busy * MINUTE_US * 10;
            stats.all_shards_locks += all_shards_locks;
        }
        view.advice.record_sample(view.now.mono_us, &view.cores)
    }

    #[test]
    fn advice_is_raised_once_and_does_not_flap() {
        // Two cores run scripts constantly, with an occasional quiet minute. The advice is raised
        // once, and stays until no scripts have run for 15 minutes.
        let mut view = test_view(2);
        simulate_minute(&mut view, 0, 0);
        let minutes = (0..60).filter(|minute| {
            if minute % 5 == 4 {
                simulate_minute(&mut view, 1, 0)
            } else {
                simulate_minute(&mut view, 50, 300_000)
            }
        });
        assert_eq!(minutes.count(), 1);
        assert!(view.advice.text().is_some());
        (0..WINDOWS_TO_SWITCH[1]).for_each(|_| assert!(!simulate_minute(&mut view, 50, 0)));
        assert_eq!(view.advice.text(), None);
    }

    #[test]
    fn scripts_that_hold_all_cores_get_advice_once_they_saturate_one() {
        // They take a tenth of one thread's time, and then half of it.
        let mut view = test_view(4);
        for (percent, is_advised) in [(10, false), (50, true)] {
            for _ in 0..5 {
                let stats = &mut view.cores[0].metrics.as_mut().expect("it has reported").stats;
                stats.all_shards_script_ns += percent * MINUTE_US * 10;
                simulate_minute(&mut view, 20, 0);
            }
            assert_eq!(
                view.advice.text().is_some_and(|text| text.contains("together")),
                is_advised
            );
        }
    }

    #[test]
    fn shards_that_are_needed_are_left_alone() {
        // Cases: four cores with plenty of other work, hardly any scripts, and a single shard.
        for (cores, busy, all_shards_locks) in [(4, 95, 60_000), (4, 30, 500), (1, 95, 3_000_000)] {
            let mut view = test_view(cores);
            (0..20).for_each(|_| assert!(!simulate_minute(&mut view, busy, all_shards_locks)));
            assert_eq!(view.advice.text(), None);
        }
    }
}
