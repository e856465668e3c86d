//! A read-only copy of a collection's table, for a command on another thread.

use super::{Dash, Segment, expiry::ExpiryBounds};

impl Dash {
    /// A table that shares the buckets of each segment, until this one changes them. It has no
    /// expiry bounds and no slot counts.
    pub(crate) fn share(&mut self) -> Dash {
        let segments = self.segments.iter_mut().map(|segment| Segment {
            buckets: segment.buckets.share(),
            expiry_bounds: ExpiryBounds::none(),
            ..*segment
        });
        Dash {
            segments: segments.collect(),
            directories: self.directories.clone(),
            vacant_segments: self.vacant_segments.clone(),
            len: self.len,
            segment_bytes: self.segment_bytes,
            ..Dash::default()
        }
    }
}
