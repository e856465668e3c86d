//! Advice on the shard count: scripts and transactions that lock all shards can cost more than
//! sharding gains.
//!
//! ```text
//!  busy time of all cores  = work + extra     extra: overhead of locking the other shards
//!  gain from sharding      = the work that exceeds the capacity of one core
//! ```
//!
//! The admin thread evaluates this once a minute, from the metrics that it already polls. The
//! advice is raised after several consecutive minutes agree, and withdrawn after a longer run.

use super::CoreView;

/// What another shard adds to a script or transaction that locks all of them, about. From
/// `bench/results/shards.md`, "Scripts and several shards".
const EXTRA_NS: u64 = 10_000;
/// Length of an evaluation window.
const MINUTE_US: u64 = 60_000_000;
/// Consecutive windows needed to raise the advice, and to withdraw it.
const MINUTES: [u32; 2] = [3, 15];
/// Overhead up to this fraction (1/n) of a core's time is ignored.
const LITTLE: u64 = 20;

/// Decides from recent windows whether to advise fewer shards.
#[derive(Debug, Default)]
pub struct Advice {
    /// Start of the current window, and the counters at that time.
    since: Option<(u64, Counts)>,
    /// Consecutive windows that contradict the current verdict.
    against: u32,
    is_given: bool,
}

/// The number of scripts and transactions that locked all shards, and the total busy time.
#[derive(Clone, Copy, Debug, Default)]
struct Counts {
    locked_all: u64,
    busy_ns: u64,
}

impl Advice {
    /// The advice, if there is any.
    #[must_use]
    pub fn text(&self) -> Option<&'static str> {
        const TEXT: &str = "Scripts and transactions that lock all shards cost more than several \
                            shards gain. Give keys that belong together a common hash tag, such \
                            as {user:7}, and set 'script-keys-share-tag yes'. Or restart with \
                            --shards 1";
        self.is_given.then_some(TEXT)
    }

    /// Samples the metrics of all cores. Returns whether the advice was just raised.
    pub(super) fn note(&mut self, now_us: u64, cores: &[CoreView]) -> bool {
        let mut counts = Counts::default();
        for core in cores {
            let Some(figures) = &core.figures else { return false };
            counts.locked_all += figures.stats.locked_all;
            counts.busy_ns += figures.stats.turns_ns;
        }
        let Some((begun_us, before)) = self.since else {
            self.since = Some((now_us, counts));
            return false;
        };
        let passed_us = now_us.saturating_sub(begun_us);
        if passed_us < MINUTE_US {
            return false;
        }
        self.since = Some((now_us, counts));
        // A counter that decreased was reset.
        let locked_all = counts.locked_all.checked_sub(before.locked_all);
        let busy_ns = counts.busy_ns.checked_sub(before.busy_ns);
        let (Some(locked_all), Some(busy_ns)) = (locked_all, busy_ns) else { return false };
        let others = (cores.len() as u64).saturating_sub(1);
        self.judge(is_too_much(locked_all * others * EXTRA_NS, busy_ns, passed_us * 1000))
    }

    /// Records the verdict of one window. Returns whether the advice was just raised.
    fn judge(&mut self, is_too_much: bool) -> bool {
        self.against = if is_too_much == self.is_given { 0 } else { self.against + 1 };
        if self.against < MINUTES[usize::from(self.is_given)] {
            return false;
        }
        (self.is_given, self.against) = (is_too_much, 0);
        is_too_much
    }
}

/// Whether the locking overhead exceeds the gain from sharding, given the total busy time and the
/// elapsed time.
fn is_too_much(extra_ns: u64, busy_ns: u64, passed_ns: u64) -> bool {
    let extra_ns = extra_ns.min(busy_ns);
    let gain_ns = (busy_ns - extra_ns).saturating_sub(passed_ns);
    extra_ns > gain_ns && extra_ns > passed_ns / LITTLE
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::{View, tests::trial};

    /// Simulates a minute in which each core is `busy` percent busy and locks all shards
    /// `locked_all` times. Returns whether the advice was raised.
    fn pass(view: &mut View, busy: u64, locked_all: u64) -> bool {
        view.now.mono_us += MINUTE_US;
        for core in &mut view.cores {
            let stats = &mut core.figures.as_mut().expect("the core has reported").stats;
            stats.turns_ns += busy * MINUTE_US * 10;
            stats.locked_all += locked_all;
        }
        view.advice.note(view.now.mono_us, &view.cores)
    }

    #[test]
    fn advice_is_given_once_and_does_not_come_and_go() {
        // Two cores run scripts constantly, with an occasional quiet minute. The advice is raised
        // once, and stays until no scripts have run for 15 minutes.
        let mut view = trial(2);
        pass(&mut view, 0, 0);
        let minutes = (0..60).filter(|minute| {
            if minute % 5 == 4 { pass(&mut view, 1, 0) } else { pass(&mut view, 50, 300_000) }
        });
        assert_eq!(minutes.count(), 1);
        assert!(view.advice.text().is_some());
        (0..MINUTES[1]).for_each(|_| assert!(!pass(&mut view, 50, 0)));
        assert_eq!(view.advice.text(), None);
    }

    #[test]
    fn shards_that_are_needed_are_left_alone() {
        // Cases: four cores with plenty of other work, hardly any scripts, and a single shard.
        for (cores, busy, locked_all) in [(4, 95, 60_000), (4, 30, 500), (1, 95, 3_000_000)] {
            let mut view = trial(cores);
            (0..20).for_each(|_| assert!(!pass(&mut view, busy, locked_all)));
            assert_eq!(view.advice.text(), None);
        }
    }
}
