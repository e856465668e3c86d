//! The latency monitor, for `LATENCY`: for each kind of event, the most recent occurrences that
//! reached `latency-monitor-threshold`.
//!
//! Each core retains up to [`SAMPLES_MAX`] samples per event, the longest of each second, and
//! `LATENCY` merges them. This follows Redis (`src/latency.c`), and uses its event names where the
//! meaning is the same.

use std::collections::VecDeque;

/// The maximum samples per event.
pub const SAMPLES_MAX: usize = 160;

/// The kinds of latency events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Event {
    /// A command that is not `@fast`.
    Command,
    /// A `@fast` command.
    FastCommand,
    /// A slice of background work in which keys expired.
    ExpireCycle,
    /// Key eviction for `maxmemory`, during a command or a slice of background work.
    EvictionCycle,
    /// Any other slice of background work: compaction, checkpoints, the scrub. EagleDB only.
    Background,
    /// A commit, from its start until the replies that wait for it can be sent. The core continues
    /// meanwhile. EagleDB only.
    Commit,
    /// A sync, measured likewise. EagleDB only.
    Sync,
}

impl Event {
    /// All of them.
    pub const ALL: [Self; 7] = [
        Self::Command,
        Self::FastCommand,
        Self::ExpireCycle,
        Self::EvictionCycle,
        Self::Background,
        Self::Commit,
        Self::Sync,
    ];

    /// The name that `LATENCY` uses.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Command => "command",
            Self::FastCommand => "fast-command",
            Self::ExpireCycle => "expire-cycle",
            Self::EvictionCycle => "eviction-cycle",
            Self::Background => "background",
            Self::Commit => "commit",
            Self::Sync => "sync",
        }
    }

    /// Looks up an event by name.
    #[must_use]
    pub fn named(name: &[u8]) -> Option<Self> {
        Self::ALL.into_iter().find(|event| name == event.name().as_bytes())
    }
}

/// The longest latency within one second.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sample {
    /// When, Unix seconds.
    pub unix_s: u64,
    /// How long, milliseconds.
    pub ms: u64,
}

/// The samples of an event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Series {
    /// The oldest first.
    pub samples: VecDeque<Sample>,
    /// The all-time maximum, in milliseconds.
    pub max_ms: u64,
}

impl Series {
    fn note(&mut self, sample: Sample) {
        self.max_ms = self.max_ms.max(sample.ms);
        match self.samples.back_mut() {
            Some(last) if last.unix_s == sample.unix_s => last.ms = last.ms.max(sample.ms),
            _ => self.samples.push_back(sample),
        }
        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
    }

    /// Merges the samples of several cores.
    #[must_use]
    pub fn together(all: &[Self]) -> Self {
        let mut samples: Vec<Sample> =
            all.iter().flat_map(|series| series.samples.iter().copied()).collect();
        samples.sort_by_key(|sample| sample.unix_s);
        let mut together = Self::default();
        samples.into_iter().for_each(|sample| together.note(sample));
        together.max_ms = all.iter().map(|series| series.max_ms).max().unwrap_or(0);
        together
    }
}

/// The latency events of a core.
#[derive(Clone, Debug, Default)]
pub struct LatencyEvents {
    series: [Option<Series>; Event::ALL.len()],
}

impl LatencyEvents {
    /// Records a sample.
    pub fn note(&mut self, event: Event, unix_s: u64, ms: u64) {
        self.series[event as usize].get_or_insert_default().note(Sample { unix_s, ms });
    }

    /// The samples of an event, if there were any.
    #[must_use]
    pub fn of(&self, event: Event) -> Option<&Series> {
        self.series[event as usize].as_ref()
    }

    /// Resets an event, and returns its samples.
    pub fn reset(&mut self, event: Event) -> Option<Series> {
        self.series[event as usize].take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_has_its_longest_spike() {
        // Samples in the same second are merged, and the oldest are dropped. The all-time maximum
        // stays. A reset clears the event.
        let mut latency_events = LatencyEvents::default();
        latency_events.note(Event::Command, 10, 500);
        for second in 10..300 {
            latency_events.note(Event::Command, second, 7);
            latency_events.note(Event::Command, second, 9);
            latency_events.note(Event::Command, second, 8);
        }
        let series = latency_events.of(Event::Command).unwrap();
        assert_eq!((series.samples.len(), series.max_ms), (SAMPLES_MAX, 500));
        assert!(series.samples.iter().all(|sample| sample.ms == 9));
        assert_eq!(series.samples.back().unwrap().unix_s, 299);
        assert!(
            latency_events.reset(Event::Command).is_some()
                && latency_events.reset(Event::Command).is_none()
        );
        assert!(latency_events.of(Event::FastCommand).is_none());
    }

    #[test]
    fn cores_together_are_one_history() {
        // Sorted by time, with one sample per second.
        let series = |pairs: &[(u64, u64)]| {
            let mut series = Series::default();
            pairs.iter().for_each(|(unix_s, ms)| series.note(Sample { unix_s: *unix_s, ms: *ms }));
            series
        };
        let together = Series::together(&[series(&[(1, 5), (3, 9)]), series(&[(2, 4), (3, 11)])]);
        assert_eq!(together, series(&[(1, 5), (2, 4), (3, 9), (3, 11)]));
        assert_eq!((together.samples.len(), together.max_ms), (3, 11));
    }

    #[test]
    fn events_are_found_by_their_names() {
        // Each event by its own name, and by no other.
        assert!(
            Event::ALL.iter().all(|event| Event::named(event.name().as_bytes()) == Some(*event))
        );
        assert_eq!(Event::named(b"fork"), None);
        assert!(Event::ALL.iter().enumerate().all(|(at, event)| *event as usize == at));
    }
}
