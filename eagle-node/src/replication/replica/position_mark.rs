//! How a replica records its position in the primary's stream, so that it can resume after a crash.
//!
//! ```text
//!   eagle.resume:  token 7, replication ID, offset 1000                          the saved position
//!   shard 0:       │ commands, mark(7, 1200) │            │ commands, mark(7, 1900) │
//!   shard 1:                   │ commands, mark(7, 1500) │ commands                 │
//! ```
//!
//! The stream is applied in batches, one after the other. Each batch is a transaction that also
//! writes a *mark* with the position after it. Recovery keeps a transaction on all shards or on
//! none. So the highest mark always gives the position of the data.
//!
//! Marks of earlier streams stay in the pools. A *token* tells them apart: only marks with the
//! token of the saved position count.

use super::relay::ReplPosition;
use crate::shared::cluster::pool_positions::{MARK_AFTER_ERROR, ReplicaMark};

/// The position of the data before the first mark with this token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedPosition {
    /// Identifies the marks that continue it.
    pub token: u64,
    /// The position.
    pub position: ReplPosition,
}

impl SavedPosition {
    /// The position of recovered data, given the last mark of each shard. `None` if a command of
    /// the last batches has failed, so that the data may have diverged.
    #[must_use]
    pub fn advanced_by<'a>(
        &self,
        marks: impl IntoIterator<Item = &'a [u8]>,
    ) -> Option<ReplPosition> {
        let (mut position, mut has_failed) = (self.position.clone(), false);
        for mark in marks {
            let ([token, last_write, end, db], []) = mark.as_chunks::<8>() else { continue };
            let [token, last_write, end, db] =
                [token, last_write, end, db].map(|word| u64::from_le_bytes(*word));
            if token == self.token && end > position.end {
                position = ReplPosition { last_write, end, db, ..position };
                has_failed = mark.last().is_some_and(|last| last & MARK_AFTER_ERROR != 0);
            }
        }
        (!has_failed).then_some(position)
    }
}

/// The highest offset in these marks, or 0. After a power failure it only serves to rank replicas:
/// other shards may lack earlier batches, and an idle shard may have the mark of an earlier stream.
#[must_use]
pub fn highest_offset<'a>(marks: impl IntoIterator<Item = &'a [u8]>) -> u64 {
    let end = |mark: &[u8]| match mark.as_chunks::<8>() {
        ([_, _, end, _], []) => u64::from_le_bytes(*end),
        _ => 0,
    };
    marks.into_iter().map(end).max().unwrap_or(0)
}

/// The mark for a position.
pub(super) fn encode_mark(token: u64, position: &ReplPosition) -> ReplicaMark {
    let words = [token, position.last_write, position.end, position.db].map(u64::to_le_bytes);
    words.as_flattened().try_into().expect("four words")
}
