//! How far each core's pool (its shard's log file) is written and synced. The cores of a cluster
//! node publish it, and the runtime records it, so that the next startup detects an outdated copy
//! of a pool.

use std::sync::{Mutex, PoisonError};

use eagle_pmem::{LogTail, RecoveredTail};

use crate::origin::CoreId;

/// The position that a core publishes for its pool. A `LogTail` identifies the last record up to
/// some point.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolPosition {
    /// Where the log ended at startup.
    pub recovered: RecoveredTail,
    /// Recovery dropped a torn tail of the log.
    pub was_truncated: bool,
    /// Recovery skipped damaged records.
    pub was_damaged: bool,
    /// The log survives a process crash up to here. `None` if nothing was appended since startup.
    pub written: Option<LogTail>,
    /// The log survives a power loss up to here.
    pub synced: Option<LogTail>,
}

/// Padded to avoid false sharing, including with adjacent-line prefetch.
#[derive(Debug, Default)]
#[repr(align(128))]
struct PositionCell(Mutex<Option<PoolPosition>>);

/// The positions of all pools. [`Default`]: they are not recorded.
#[derive(Debug, Default)]
pub struct PoolPositions(Box<[PositionCell]>);

impl PoolPositions {
    /// The positions for this many cores.
    #[must_use]
    pub fn new(cores: u16) -> Self {
        Self((0..cores).map(|_| PositionCell::default()).collect())
    }

    /// Whether cores should publish their positions.
    #[inline]
    pub(crate) fn is_enabled(&self) -> bool {
        !self.0.is_empty()
    }

    /// Publishes a position without blocking. Returns false if it is being read; the caller must
    /// retry.
    pub(crate) fn try_publish(&self, core: CoreId, position: PoolPosition) -> bool {
        self.0[core.index()].0.try_lock().map(|mut cell| *cell = Some(position)).is_ok()
    }

    /// The positions by shard. `None` while any core is still recovering its pool.
    #[must_use]
    pub fn read(&self) -> Option<Vec<PoolPosition>> {
        self.0.iter().map(|cell| *cell.0.lock().unwrap_or_else(PoisonError::into_inner)).collect()
    }
}
