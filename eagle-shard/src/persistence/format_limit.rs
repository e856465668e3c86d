//! The newest formats that a shard may write. The node raises them when an upgrade is finalized.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use crate::shard::Shard;

/// The format versions of the pool and of the replication stream. Its clones see each change.
#[derive(Clone, Debug)]
pub struct FormatLimit(Arc<AtomicU32>, Arc<AtomicU32>);

impl FormatLimit {
    /// Allows pool formats up to `version`.
    #[must_use]
    pub fn new(version: u32) -> Self {
        Self(Arc::new(version.into()), Arc::new(1.into()))
    }

    /// Changes it for all shards that have it.
    pub fn set(&self, version: u32) {
        self.0.store(version, Ordering::Release);
    }

    /// The same for the format of the replication stream.
    pub fn set_stream(&self, version: u32) {
        self.1.store(version, Ordering::Release);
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

    /// Whether all its replicas know this format of the replication stream.
    pub(crate) fn allows_stream_format(&self, version: u32) -> bool {
        version <= self.config.format_limit.1.load(Ordering::Acquire)
    }

    /// Whether it may write records that need this format version.
    #[inline]
    pub(crate) fn allows_format(&self, version: u32) -> bool {
        version <= self.config.format_limit.0.load(Ordering::Acquire)
    }
}
