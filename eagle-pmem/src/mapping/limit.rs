//! The process's limit on memory mappings (`vm.max_map_count`). At that limit, starting a thread
//! and large allocations fail, so the pools stay well below it.
//!
//! Only the kernel knows which adjacent mappings it has merged. So each change counts with its
//! worst case, and a thread that may block corrects the count from time to time.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The limit of Linux, unless it is configured.
const DEFAULT_LIMIT: u64 = 65_530;
/// The mappings are counted again once they may have grown by the limit divided by this.
const RECOUNT_DIVISOR: u64 = 64;

/// The mappings of this process.
pub static PROCESS_MAPPINGS: MappingLimit = MappingLimit::new(0);

/// A limit on memory mappings, and an upper bound on their number.
#[derive(Debug)]
pub struct MappingLimit {
    /// 0 for none, until the first count.
    limit: AtomicU64,
    counted: AtomicU64,
    /// Includes refused requests, so that they cause a new count too.
    requested_since: AtomicU64,
}

impl MappingLimit {
    pub(crate) const fn new(limit: u64) -> Self {
        let (counted, requested_since) = (AtomicU64::new(0), AtomicU64::new(0));
        Self { limit: AtomicU64::new(limit), counted, requested_since }
    }

    /// Whether a mapping may be split in three without exceeding this percentage of the limit.
    pub(crate) fn allows_split(&self, percent: u64) -> bool {
        let count = self.counted.load(Relaxed) + self.requested_since.fetch_add(2, Relaxed) + 2;
        let limit = self.limit.load(Relaxed);
        limit == 0 || count * 100 <= limit * percent
    }

    /// Reads the limit and counts the mappings, if many may be new. That can take milliseconds.
    /// Call it about once a second.
    pub fn refresh(&self) {
        if self.requested_since.load(Relaxed) < self.limit.load(Relaxed) / RECOUNT_DIVISOR {
            return;
        }
        let Ok(maps) = File::open("/proc/self/maps") else { return };
        self.requested_since.store(0, Relaxed);
        let count = BufReader::new(maps).split(b'\n').map_while(Result::ok).count();
        self.counted.store(count as u64, Relaxed);
        let limit = fs::read_to_string("/proc/sys/vm/max_map_count").unwrap_or_default();
        self.limit.store(limit.trim().parse().unwrap_or(DEFAULT_LIMIT), Relaxed);
    }
}
