//! Per-core counts of the clients that subscribe to something that can happen on any core.

pub(crate) mod numbers;
pub(crate) mod tracking;

use std::sync::{
    Arc, OnceLock,
    atomic::{AtomicU64, Ordering},
};

use super::published::RcuCell;
use crate::{
    origin::CoreId,
    shared::holds::{AtomicCoreSet, CoreSet},
};

/// The number of subscribers on each core.
#[derive(Debug)]
pub struct SubscriberCounts {
    by_core: RcuCell<Arc<Vec<u32>>>,
    version: AtomicU64,
}

impl Default for SubscriberCounts {
    fn default() -> Self {
        Self { by_core: RcuCell::new(Arc::default()), version: AtomicU64::new(0) }
    }
}

impl SubscriberCounts {
    /// Updates the count of a core.
    pub(crate) fn update(&self, core: CoreId, change: impl Fn(u32) -> u32) {
        let changed: Result<(), std::convert::Infallible> = self.by_core.update(|current| {
            let mut counts = Vec::clone(current);
            counts.resize(counts.len().max(core.index() + 1), 0);
            counts[core.index()] = change(counts[core.index()]);
            Ok(Arc::new(counts))
        });
        match changed {
            Ok(()) => self.version.fetch_add(1, Ordering::AcqRel),
            Err(never) => match never {},
        };
    }

    /// Increases with each change.
    pub(crate) fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// The current version, and the cores with subscribers.
    pub(crate) fn cores(&self) -> (u64, Vec<CoreId>) {
        let version = self.version.load(Ordering::Acquire);
        let counts = self.by_core.load();
        let subscribed = counts.iter().enumerate().filter(|(_, count)| **count > 0);
        (version, subscribed.map(|(core, _)| CoreId(core as u16)).collect())
    }
}

/// The number of buckets of a [`ChannelFilter`]. They take 256 KiB.
const CHANNEL_BUCKETS: usize = 1 << 14;

/// For each hash of a channel name, the cores with subscribers to such a channel.
#[derive(Debug, Default)]
pub(crate) struct ChannelFilter(OnceLock<Box<[AtomicCoreSet]>>);

impl ChannelFilter {
    pub(crate) fn bucket_of(channel: &[u8]) -> usize {
        crc32fast::hash(channel) as usize % CHANNEL_BUCKETS
    }

    pub(crate) fn set(&self, bucket: usize, core: CoreId, has_subscribers: bool) {
        let empty = || (0..CHANNEL_BUCKETS).map(|_| AtomicCoreSet::default()).collect();
        self.0.get_or_init(empty)[bucket].set(core, has_subscribers);
    }

    pub(crate) fn cores(&self, channel: &[u8]) -> CoreSet {
        self.0.get().map(|buckets| buckets[Self::bucket_of(channel)].load()).unwrap_or_default()
    }
}

/// One core's cached list of the cores with subscribers.
#[derive(Debug, Default)]
pub(crate) struct SubscriberCores {
    cores: Vec<CoreId>,
    version: u64,
}

impl SubscriberCores {
    /// Refreshes the list. Returns whether it has changed.
    #[inline]
    pub(crate) fn refresh(&mut self, counts: &SubscriberCounts) -> bool {
        let is_new = counts.version() != self.version;
        if is_new {
            (self.version, self.cores) = counts.cores();
        }
        is_new
    }

    /// The cores with subscribers.
    #[inline]
    pub(crate) fn cores(&self) -> &[CoreId] {
        &self.cores
    }
}
