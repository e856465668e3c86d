//! The newest pool format that a shard may write. The node raises it when an upgrade is finalized.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use crate::shard::Shard;

/// A format version. Its clones see each change.
#[derive(Clone, Debug)]
pub struct FormatLimit(Arc<AtomicU32>);

impl FormatLimit {
    /// Allows formats up to `version`.
    #[must_use]
    pub fn new(version: u32) -> Self {
        Self(Arc::new(version.into()))
    }

    /// Changes it for all shards that have it.
    pub fn set(&self, version: u32) {
        self.0.store(version, Ordering::Release);
    }
}

impl Default for FormatLimit {
    /// The format that all releases read.
    fn default() -> Self {
        Self::new(10)
    }
}

impl Shard {
    /// Makes the shard follow this limit.
    pub fn set_format_limit(&mut self, limit: FormatLimit) {
        self.config.format_limit = limit;
    }

    /// Whether it may write records that need this format version.
    #[inline]
    pub(crate) fn allows_format(&self, version: u32) -> bool {
        version <= self.config.format_limit.0.load(Ordering::Acquire)
    }
}
