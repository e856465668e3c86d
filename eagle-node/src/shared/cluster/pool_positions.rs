//! How far the pool of each core is written and synced. Cores of a cluster node publish it, and the
//! runtime records it, so that the next start notices an older copy of a pool.

use std::sync::{Mutex, PoisonError};

use eagle_pmem::{LogTail, RecoveredTail};

use crate::origin::CoreId;

/// What a core publishes of its pool.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoolPosition {
    /// Where the log ended at the start.
    pub recovered: RecoveredTail,
    /// The recovery dropped an unfinished end of the log.
    pub was_truncated: bool,
    /// The recovery left out damaged records.
    pub was_damaged: bool,
    /// Up to here the log survives the process. `None`: nothing was appended since the start.
    pub written: Option<LogTail>,
    /// Up to here it survives a loss of power.
    pub synced: Option<LogTail>,
}

/// Alone on the cache lines that processors fetch together.
#[derive(Debug, Default)]
#[repr(align(128))]
struct Slot(Mutex<Option<PoolPosition>>);

/// The positions of all pools. [`Default`]: nobody records them.
#[derive(Debug, Default)]
pub struct PoolPositions(Box<[Slot]>);

impl PoolPositions {
    /// For this many cores.
    #[must_use]
    pub fn of(cores: u16) -> Self {
        Self((0..cores).map(|_| Slot::default()).collect())
    }

    /// Whether cores are to publish their positions.
    #[inline]
    pub(crate) fn are_wanted(&self) -> bool {
        !self.0.is_empty()
    }

    /// Publishes a position without waiting. False: the slot is being read, try again.
    pub(crate) fn try_publish(&self, core: CoreId, position: PoolPosition) -> bool {
        self.0[core.index()].0.try_lock().map(|mut slot| *slot = Some(position)).is_ok()
    }

    /// The positions by shard. `None`: some core still recovers its pool.
    #[must_use]
    pub fn read(&self) -> Option<Vec<PoolPosition>> {
        self.0.iter().map(|slot| *slot.0.lock().unwrap_or_else(PoisonError::into_inner)).collect()
    }
}
