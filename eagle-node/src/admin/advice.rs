//! Advice on the number of shards: scripts and transactions that lock all shards may cost more than
//! the shards gain.
//!
//! ```text
//!  busy time of all cores  = work + extra     extra: what the other shards add to these commands
//!  what the shards gain    = the work that one core would not have time for
//! ```
//!
//! The admin thread finds it out from the figures that it asks the cores for anyway. It judges each
//! minute. The advice is given after some minutes that agree, and taken back after more of them.

use super::CoreView;

/// What another shard adds to a script or transaction that locks all of them, about. From
/// `bench/results/shards.md`, "Scripts and several shards".
const EXTRA_NS: u64 = 10_000;
/// What is judged at once.
const MINUTE_US: u64 = 60_000_000;
/// Minutes that must agree before the advice is given, and before it is taken back.
const MINUTES: [u32; 2] = [3, 15];
/// The part of a core's time that is not worth a word.
const LITTLE: u64 = 20;

/// What is known of the last minutes.
#[derive(Debug, Default)]
pub struct Advice {
    /// When the present minute began, and what had been counted by then.
    since: Option<(u64, Counts)>,
    /// Minutes in a row that speak against the last judgement.
    against: u32,
    is_given: bool,
}

/// Scripts and transactions that have locked all shards, and the busy time of all cores.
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

    /// Looks at the figures of all cores. Returns whether the advice is new.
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
        // Counts that are lower than before were reset.
        let locked_all = counts.locked_all.checked_sub(before.locked_all);
        let busy_ns = counts.busy_ns.checked_sub(before.busy_ns);
        let (Some(locked_all), Some(busy_ns)) = (locked_all, busy_ns) else { return false };
        let others = (cores.len() as u64).saturating_sub(1);
        self.judge(is_too_much(locked_all * others * EXTRA_NS, busy_ns, passed_us * 1000))
    }

    /// Takes the judgement of a minute into account. Returns whether the advice is new.
    fn judge(&mut self, is_too_much: bool) -> bool {
        self.against = if is_too_much == self.is_given { 0 } else { self.against + 1 };
        if self.against < MINUTES[usize::from(self.is_given)] {
            return false;
        }
        (self.is_given, self.against) = (is_too_much, 0);
        is_too_much
    }
}

/// Whether so much extra time is more than the shards gain: of the busy time of all cores, in so
/// much time that has passed.
fn is_too_much(extra_ns: u64, busy_ns: u64, passed_ns: u64) -> bool {
    let extra_ns = extra_ns.min(busy_ns);
    let gain_ns = (busy_ns - extra_ns).saturating_sub(passed_ns);
    extra_ns > gain_ns && extra_ns > passed_ns / LITTLE
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admin::{View, tests::trial};

    /// Lets a minute pass in which each core is so busy, in percent, and locks all shards so often.
    /// Returns whether there is new advice.
    fn pass(view: &mut View, busy: u64, locked_all: u64) -> bool {
        view.now.mono_us += MINUTE_US;
        for core in &mut view.cores {
            let stats = &mut core.figures.as_mut().expect("it has").stats;
            stats.turns_ns += busy * MINUTE_US * 10;
            stats.locked_all += locked_all;
        }
        view.advice.note(view.now.mono_us, &view.cores)
    }

    #[test]
    fn advice_is_given_once_and_does_not_come_and_go() {
        // Two cores run scripts all the time, with a quiet minute now and then. That is one piece
        // of advice, until there have been none for a quarter of an hour.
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
        // Four cores have much to do beside the scripts, or there are hardly any scripts, or one
        // shard is all there is.
        for (cores, busy, locked_all) in [(4, 95, 60_000), (4, 30, 500), (1, 95, 3_000_000)] {
            let mut view = trial(cores);
            (0..20).for_each(|_| assert!(!pass(&mut view, busy, locked_all)));
            assert_eq!(view.advice.text(), None);
        }
    }
}
