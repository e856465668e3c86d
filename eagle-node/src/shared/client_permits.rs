//! Counts a node's connections against `maxclients`, and against two reserves beyond it. Without
//! these, a full node could not get its replicas back, and its clients could not follow a failover.
//!
//! Under a low limit of open files the reserves shrink, so that the node can still open its files.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::config::Config;

/// The error for a connection that gets no permit.
pub(crate) const MAX_CLIENTS: &str = "ERR max number of clients reached";
/// The first request of a node that connects to another, which entitles it to a
/// [`PermitKind::NodeReserve`]. Any Redis can answer it.
pub(crate) const NODE_GREETING: &[u8] = b"*2\r\n$4\r\nPING\r\n$12\r\neagledb-node\r\n";
/// Enough for dozens of replicas and several slot migrations.
const NODE_RESERVE: usize = 64;
/// Most Sentinel clients only connect for one lookup.
const SENTINEL_RESERVE: usize = 256;
/// The connections of a core that have no permit, and have not shown yet whether they are nodes.
const UNIDENTIFIED_MAX: usize = 32;

/// The descriptors of all connections beyond `maxclients`. A replica's has two.
pub(crate) fn reserve_files(cores: u16) -> usize {
    2 * NODE_RESERVE + SENTINEL_RESERVE + usize::from(cores) * UNIDENTIFIED_MAX
}

/// The limit against which a connection counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PermitKind {
    /// `maxclients`. Every connection tries this first.
    Client,
    /// The reserve for replicas and migrations.
    NodeReserve,
    /// The reserve for the clients of `sentinel-port`.
    SentinelReserve,
}

/// The permits in use, by kind. The reserves are counted separately, because `maxclients` may have
/// been set below the number of clients.
#[derive(Debug, Default)]
pub(crate) struct ClientPermits {
    used: [AtomicUsize; 3],
    /// The descriptors that connections may have; 0 if that is not limited.
    files_max: AtomicUsize,
}

impl ClientPermits {
    /// Takes a permit. Returns false if none of this kind is free.
    pub(crate) fn acquire(&self, kind: PermitKind, config: &Config) -> bool {
        let limit = match kind {
            PermitKind::Client => config.maxclients as usize,
            PermitKind::NodeReserve => self.scaled(NODE_RESERVE, config),
            PermitKind::SentinelReserve => self.scaled(SENTINEL_RESERVE, config),
        };
        let increment = |used: usize| (used < limit).then_some(used + 1);
        self.used[kind as usize].try_update(Ordering::Relaxed, Ordering::Relaxed, increment).is_ok()
    }

    /// How many unidentified connections a core may have.
    pub(crate) fn unidentified_max(&self, config: &Config) -> usize {
        self.scaled(UNIDENTIFIED_MAX, config)
    }

    pub(crate) fn set_files_max(&self, files: usize) {
        self.files_max.store(files, Ordering::Relaxed);
    }

    /// The part of a reserve for which there are descriptors.
    fn scaled(&self, reserve: usize, config: &Config) -> usize {
        let wanted = reserve_files(config.shards);
        let spare = match self.files_max.load(Ordering::Relaxed) {
            0 => wanted,
            files => files.saturating_sub(config.maxclients as usize).min(wanted),
        };
        (reserve * spare / wanted).max(1)
    }

    pub(crate) fn release(&self, kind: PermitKind) {
        self.used[kind as usize].fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn used(&self) -> usize {
        self.used.iter().map(|used| used.load(Ordering::Relaxed)).sum()
    }
}
