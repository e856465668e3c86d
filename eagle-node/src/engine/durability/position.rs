//! Tracks up to where a core's log file (its pool) is written and synced, and publishes both tails
//! ([`crate::shared::cluster::pool_positions`]).
//!
//! A *tail* identifies the last record up to some log position. With it, the next startup detects
//! an outdated copy of the pool.

use std::cell::OnceCell;

use eagle_pmem::{LogPosition, LogTail};

use crate::{
    engine::ShardEngine,
    shared::cluster::pool_positions::{PoolPosition, ReplicaMark},
};

/// The tail of the log at one level of durability.
#[derive(Debug, Default)]
struct DurableTail {
    tail: Option<LogTail>,
    /// A later tail, and the position that the log must reach for it.
    pending: Option<(LogPosition, LogTail)>,
}

impl DurableTail {
    /// Returns whether the tail has moved. The log is durable up to `reached`, and `end` is its
    /// current end.
    fn advance(&mut self, reached: LogPosition, end: Option<(LogPosition, LogTail)>) -> bool {
        let is_reached = |(position, _): &(LogPosition, LogTail)| *position <= reached;
        let Some((_, tail)) = end.filter(is_reached).or(self.pending.filter(is_reached)) else {
            self.pending = self.pending.or(end);
            return false;
        };
        self.pending = end.filter(|end| !is_reached(end));
        self.tail.replace(tail) != Some(tail)
    }
}

/// Tracks the log position of a core's pool.
#[derive(Debug, Default)]
pub(crate) struct PositionTracker {
    written: DurableTail,
    synced: DurableTail,
    is_published: bool,
    /// The replica mark at the first call, if there was one.
    recovered_mark: OnceCell<Option<ReplicaMark>>,
    is_short_of_space: bool,
}

impl ShardEngine {
    /// Publishes the position of the pool, if it has changed.
    pub(super) fn publish_pool_position(&mut self) {
        if self.is_recovering() {
            return;
        }
        let reached = self.gate.watermarks();
        let end = self.shard.log_tail().map(|tail| (self.shard.log_position(), tail));
        let tracker = &mut self.tail_tracker;
        let is_short = self.shard.is_short_of_space();
        if std::mem::replace(&mut tracker.is_short_of_space, is_short) != is_short {
            self.shared.pool_positions.report_space(is_short);
        }
        let has_moved = tracker.written.advance(reached.written, end)
            | tracker.synced.advance(reached.synced, end);
        if tracker.is_published && !has_moved {
            return;
        }
        let report = self.shard.recovery_report();
        let position = PoolPosition {
            recovered: self.shard.recovered_tail(),
            recovered_mark: *tracker
                .recovered_mark
                .get_or_init(|| self.shard.replica_mark().try_into().ok()),
            was_truncated: report.torn_bytes > 0,
            was_damaged: !report.damage.is_empty(),
            written: tracker.written.tail,
            synced: tracker.synced.tail,
        };
        tracker.is_published = self.shared.pool_positions.try_publish(self.id, position);
    }
}
