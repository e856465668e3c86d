//! Measures how long a replica takes to reach an offset that it is expected to reach.
//!
//! A *round* fixes the expected offset, and ends when the replica has acknowledged it. Heartbeats,
//! partial progress and new connections do not end a round. So the lag of a replica grows if it is
//! stuck or slower than the stream, and stays small if it is constantly a little behind.

/// The lowest rate of a healthy replica: 4 MB/s. The time that the bytes sent to it take at this
/// rate does not count as lag, so that a large value is no fault.
const BYTES_PER_MS_MIN: u64 = 4_000;

#[derive(Clone, Copy, Debug)]
struct LagRound {
    started_ms: u64,
    /// The replica's offset at the start, and the one that ends the round.
    from: u64,
    to: u64,
    /// How much of that range its socket has accepted.
    sent_bytes: u64,
}

/// The lag of a replica's applied or synced offset. See the [module](self).
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LagTimer {
    /// `None` while the replica has everything.
    round: Option<LagRound>,
    /// The lag at the end of the round that directly preceded it.
    previous_ms: u64,
}

impl LagTimer {
    /// Records the offsets that the replica has reached, was sent, and is expected to reach.
    pub(super) fn update(&mut self, reached: u64, sent: u64, expected: u64, now_ms: u64) {
        if reached >= expected {
            *self = Self::default();
            return;
        }
        if self.round.is_some_and(|round| reached >= round.to) {
            *self = Self { round: None, previous_ms: self.lag_ms(now_ms) };
        }
        let new = LagRound { started_ms: now_ms, from: reached, to: expected, sent_bytes: 0 };
        let round = self.round.get_or_insert(new);
        round.sent_bytes = sent.min(round.to).saturating_sub(round.from);
    }

    /// The time that the replica may take for the bytes of this round.
    pub(super) fn transfer_ms(&self) -> u64 {
        self.round.map_or(0, |round| round.sent_bytes / BYTES_PER_MS_MIN)
    }

    /// For how long the round has lasted beyond that.
    pub(super) fn lag_ms(&self, now_ms: u64) -> u64 {
        self.round.map_or(0, |round| now_ms.saturating_sub(round.started_ms + self.transfer_ms()))
    }

    /// The higher lag of this round and the previous one.
    pub(super) fn recent_lag_ms(&self, now_ms: u64) -> u64 {
        self.lag_ms(now_ms).max(self.previous_ms)
    }
}
