//! Sizes the space in which a steady writer's commits are acknowledged while the disk stalls
//! ([`eagle_pmem::stage`]).

use eagle_pmem::stage::RESERVE_BYTES_MAX;

use crate::{engine::ShardEngine, origin::TurnTime};

/// The length of a stall that the reserve covers, and of a measurement, in microseconds.
const STALL_US: u64 = 2_000_000;
const PERIOD_US: u64 = 500_000;
/// The reserve shrinks by at most this fraction in a period, so that the pool's size is steady.
const DECAY_DIVISOR: u64 = 8;
/// The pages of all reserves take at most this fraction of the physical budget.
const MEMORY_DIVISOR: u64 = 16;

/// The recent appends of a log.
#[derive(Debug, Default)]
pub(super) struct StallReserve {
    /// The time and the log's position at the start of the period.
    start: (u64, u64),
    /// What a stall would need at the rate of the last period.
    last_bytes: u64,
    bytes: u64,
}

impl StallReserve {
    /// Returns the reserve, at the end of each period.
    #[inline]
    fn update(&mut self, now_us: u64, position: u64) -> Option<u64> {
        let elapsed_us = now_us.checked_sub(self.start.0).filter(|us| *us >= PERIOD_US)?;
        let needed = position.saturating_sub(self.start.1).saturating_mul(STALL_US) / elapsed_us;
        self.start = (now_us, position);
        // A burst gets none, nor a load that would use it up within half of a stall.
        let steady = needed.min(std::mem::replace(&mut self.last_bytes, needed));
        self.bytes = match steady > 2 * RESERVE_BYTES_MAX as u64 {
            true => 0,
            false => steady.max(self.bytes - self.bytes.div_ceil(DECAY_DIVISOR)),
        };
        Some(self.bytes)
    }
}

impl ShardEngine {
    #[inline]
    pub(super) fn update_stall_reserve(&mut self, now: TurnTime) {
        let position = self.shard.log_position().raw();
        if let Some(bytes) = self.storage.stall_reserve.update(now.mono_us, position) {
            let memory = self.shared.physical_budget(&self.config).limit().unwrap_or(u64::MAX);
            let bytes_max = memory / MEMORY_DIVISOR / u64::from(self.cores);
            self.shard.set_stall_reserve(bytes.min(bytes_max) as usize);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_steady_and_moderate_load_gets_a_reserve() {
        // The MiB of each period: a burst, 4 MiB a second, a pause, and full speed.
        let (mut reserve, mut now_us, mut position) = (StallReserve::default(), 0, 0);
        let reserves = [5, 0, 2, 2, 0, 99, 99].map(|mib: u64| {
            (now_us, position) = (now_us + PERIOD_US, position + (mib << 20));
            reserve.update(now_us, position).expect("a period has ended") >> 20
        });
        assert_eq!(reserves, [0, 0, 0, 8, 7, 6, 0]);
    }
}
