//! Compares the rates of holds and of locks once holds are saturated. Holds on many cores exclude
//! each other, while locks on different keys do not. Which is faster depends on the keys and the
//! machine, so it is measured.

/// The interval over which the node's rate of transactions is measured, in microseconds.
pub(crate) const PERIOD_US: u64 = 100_000;
/// Holds are saturated if this many threads wait for cores on average.
const SATURATED_WAITERS: u64 = 2;
/// Locks must exceed the rate of saturated holds by this many percent.
const LOCKS_GAIN_PERCENT: u64 = 10;
/// The time until locks are tried again after they have gained nothing, in microseconds.
const PROBE_PAUSE_US: u64 = 10_000_000;

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct SaturationProbe {
    period_start_us: u64,
    /// While locks are used: the transactions per second that holds reached.
    hold_rate: Option<u64>,
    /// Locks have been faster for at least one period.
    has_gained: bool,
    next_probe_us: u64,
}

impl SaturationProbe {
    /// Whether the current period is over.
    pub(crate) fn is_due(&self, now_us: u64) -> bool {
        now_us >= self.period_start_us + PERIOD_US
    }

    /// Ends a period. Returns whether the next one uses locks.
    pub(crate) fn end_period(&mut self, transactions: u64, waited_us: u64, now_us: u64) -> bool {
        let elapsed_us = now_us - std::mem::replace(&mut self.period_start_us, now_us);
        let rate = transactions * 1_000_000 / elapsed_us;
        match self.hold_rate {
            None if waited_us >= SATURATED_WAITERS * elapsed_us && now_us >= self.next_probe_us => {
                (self.hold_rate, self.has_gained) = (Some(rate), false);
            }
            None => {}
            Some(hold_rate) if rate * 100 > hold_rate * (100 + LOCKS_GAIN_PERCENT) => {
                self.has_gained = true;
            }
            Some(_) => {
                // If locks were faster until now, the load has probably just dropped.
                self.next_probe_us = if self.has_gained { 0 } else { now_us + PROBE_PAUSE_US };
                self.hold_rate = None;
            }
        }
        self.hold_rate.is_some()
    }
}
