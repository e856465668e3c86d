//! Counts a node's connections against `maxclients`, and against two reserves beyond it. Without
//! these, a full node could not get its replicas back, and its clients could not follow a failover.

use std::sync::atomic::{AtomicUsize, Ordering};

use crate::config::Config;

/// The error for a connection that gets no permit.
pub(crate) const MAX_CLIENTS: &str = "ERR max number of clients reached";
/// The first request of a node that connects to another, which entitles it to a
/// [`PermitKind::NodeReserve`]. Any Redis can answer it.
pub(crate) const NODE_GREETING: &[u8] = b"*2\r\n$4\r\nPING\r\n$12\r\neagledb-node\r\n";
/// Enough for dozens of replicas and several slot migrations.
pub(crate) const NODE_RESERVE: usize = 64;
/// Most Sentinel clients only connect for one lookup.
pub(crate) const SENTINEL_RESERVE: usize = 256;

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
pub(crate) struct ClientPermits([AtomicUsize; 3]);

impl ClientPermits {
    /// Takes a permit. Returns false if none of this kind is free.
    pub(crate) fn acquire(&self, kind: PermitKind, config: &Config) -> bool {
        let limit = match kind {
            PermitKind::Client => config.maxclients as usize,
            PermitKind::NodeReserve => NODE_RESERVE,
            PermitKind::SentinelReserve => SENTINEL_RESERVE,
        };
        let increment = |used: usize| (used < limit).then_some(used + 1);
        self.0[kind as usize].fetch_update(Ordering::Relaxed, Ordering::Relaxed, increment).is_ok()
    }

    pub(crate) fn release(&self, kind: PermitKind) {
        self.0[kind as usize].fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn used(&self) -> usize {
        self.0.iter().map(|used| used.load(Ordering::Relaxed)).sum()
    }
}
