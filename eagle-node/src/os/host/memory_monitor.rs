//! Measures the inputs of the physical budget ([`crate::shared::budget::physical`]) that only the
//! kernel knows: the overhead, and the cgroup's limit, which may change while the process runs.

use std::{
    sync::atomic::Ordering::Relaxed,
    time::{Duration, Instant},
};

use crate::{
    os::{allocator, cpus},
    shared::SharedState,
};

/// From this percentage of the budget, a process whose memory changes is measured so often.
const WATCHED_PERCENT: u64 = 50;
const WATCH_INTERVAL: Duration = Duration::from_millis(10);
/// How long after the last change that goes on.
const WATCH_PERIOD: Duration = Duration::from_secs(1);
/// How often the cgroup's limit is read: while the shards stay the same below that percentage, and
/// otherwise.
const LIMIT_INTERVALS: [Duration; 2] = [Duration::from_secs(30), Duration::from_secs(1)];
/// A measurement lowers the overhead by at most this fraction, because buffers come and go.
const DECAY_DIVISOR: u64 = 32;
/// From this percentage, each heap retains at most a fraction of the budget.
const RETENTION_PERCENT: u64 = 70;
const RETENTION_DIVISOR: u64 = 128;
/// From this percentage, heaps are trimmed whenever the overhead has grown by a fraction of the
/// budget.
const TRIM_PERCENT: u64 = 88;
const TRIM_DIVISOR: u64 = 64;
/// Trimming blocks allocations, so the pause after it is this many times as long.
const TRIM_PAUSE_FACTOR: u32 = 50;

/// The state of the main thread's measurements.
#[derive(Debug)]
pub(crate) struct MemoryMonitor {
    used: u64,
    watched_until: Instant,
    /// When the cgroup's limit was read, and the memory of the shards then.
    limit_read_at: Instant,
    counted_at_read: u64,
    next_trim: Instant,
    /// The least overhead since the last trim.
    overhead_min: u64,
}

impl MemoryMonitor {
    pub(crate) fn new(now: Instant) -> Self {
        Self {
            used: 0,
            watched_until: now,
            limit_read_at: now,
            counted_at_read: 0,
            next_trim: now,
            overhead_min: 0,
        }
    }

    /// Measures, and returns the longest time until the next call.
    pub(crate) fn poll(&mut self, shared: &SharedState) -> Duration {
        let (memory, now) = (&shared.physical_memory, Instant::now());
        // The shards change meanwhile, which must not look like overhead.
        let (before, resident, after) = (memory.footprint(), super::resident(), memory.footprint());
        let counted = (before.live + before.surplus).max(after.live + after.surplus);
        let overhead = resident.map_or(0, |it| it.anonymous).saturating_sub(counted);
        let last = if now < self.watched_until { memory.overhead.load(Relaxed) } else { 0 };
        memory.overhead.store(overhead.max(last - last / DECAY_DIVISOR), Relaxed);

        let config = shared.config().1;
        let budget = shared.physical_budget(&config);
        let is_near = budget.reaches(WATCHED_PERCENT) || budget.growth_bytes_max() == Some(0);
        let is_changing = counted != self.counted_at_read;
        if now - self.limit_read_at >= LIMIT_INTERVALS[usize::from(is_near || is_changing)] {
            (self.limit_read_at, self.counted_at_read) = (now, counted);
            read_cgroup_limit(shared);
        }
        if std::mem::replace(&mut self.used, budget.used()) != budget.used() && is_near {
            self.watched_until = now + WATCH_PERIOD;
        }
        self.overhead_min = self.overhead_min.min(overhead);
        let limit = budget.limit().unwrap_or(u64::MAX);
        // The threads of a full sync end before the memory is short, and leave their heaps behind.
        let may_sync = !config.replica.is_primary() && !shared.primary_link.is_up();
        let is_short = may_sync || budget.reaches(RETENTION_PERCENT);
        allocator::limit_retention(if is_short { limit / RETENTION_DIVISOR } else { u64::MAX });
        if budget.reaches(TRIM_PERCENT)
            && overhead > self.overhead_min + limit / TRIM_DIVISOR
            && now >= self.next_trim
        {
            allocator::trim_heaps();
            (self.overhead_min, self.next_trim) =
                (overhead, now + TRIM_PAUSE_FACTOR * now.elapsed());
        }
        if now < self.watched_until { WATCH_INTERVAL } else { Duration::MAX }
    }
}

pub(crate) fn read_cgroup_limit(shared: &SharedState) {
    shared.physical_memory.cgroup_limit.store(cpus::memory_limit().unwrap_or(0), Relaxed);
}
