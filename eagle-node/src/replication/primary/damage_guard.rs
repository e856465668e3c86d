//! Keeps a primary that may have damaged keys from replacing the sound copies of its group.
//!
//! A replica leaves the in-sync set before its full sync, and cannot be elected after that. So
//! such a primary *protects* each live replica that could take over and is not receiving its
//! stream. A protected replica stays in sync, and replies wait for it.
//!
//! | the primary | the replica is protected |
//! | --- | --- |
//! | is verifying its pools | while that makes progress |
//! | has a damaged key | while it is loading, and then if it is healthy. The primary hands over to it |
//!
//! This module has no clock and no I/O.

use std::collections::BTreeMap;

use crate::{
    shared::cluster::{NodeLink, healing::REPORT_DELAY_MS},
    topology::NodeId,
};

/// How long a verification without progress, or a replica that does not connect, keeps a group
/// down.
const WAIT_MS_MAX: u64 = 60_000;

/// What a node knows about damage in its pools.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum PoolIntegrity {
    #[default]
    Sound,
    /// The count grows while the verification makes progress.
    Verifying(u64),
    Damaged,
}

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct DamageGuard {
    integrity: PoolIntegrity,
    /// When that last changed.
    changed_ms: u64,
    elected_ms: u64,
    /// When each replica last had no link, or was healthy.
    unsuspected_ms: BTreeMap<NodeId, u64>,
}

impl DamageGuard {
    /// Records the present state of this node's pools.
    pub(super) fn update(&mut self, integrity: PoolIntegrity, now_ms: u64) {
        if std::mem::replace(&mut self.integrity, integrity) != integrity {
            self.changed_ms = now_ms;
        }
    }

    /// Records an election in this node's group.
    pub(super) fn record_election(&mut self, now_ms: u64) {
        self.elected_ms = now_ms;
        self.unsuspected_ms.clear();
    }

    /// Whether no replica can need protection.
    pub(super) fn is_sound(&self) -> bool {
        self.integrity == PoolIntegrity::Sound
    }

    /// Whether a replica that does not receive the stream must stay in sync. `peer` is what its
    /// heartbeats say, and it `is_connected` if it has asked for the stream.
    pub(super) fn protects(
        &mut self,
        node: NodeId,
        peer: &NodeLink,
        is_connected: bool,
        now_ms: u64,
    ) -> bool {
        let unsuspected_ms = self.unsuspected_ms.entry(node).or_insert(now_ms);
        if !is_connected || !peer.is_unhealthy {
            *unsuspected_ms = now_ms;
        }
        let until_ms = match self.integrity {
            PoolIntegrity::Sound => 0,
            PoolIntegrity::Verifying(_) => self.changed_ms + WAIT_MS_MAX,
            // Its last heartbeat may be from before the end of its loading.
            PoolIntegrity::Damaged if is_connected => *unsuspected_ms + REPORT_DELAY_MS,
            PoolIntegrity::Damaged => self.elected_ms + WAIT_MS_MAX,
        };
        peer.may_take_over() && now_ms < until_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: NodeId = NodeId::new([1; 20]);

    #[test]
    fn a_replica_is_protected_until_the_pools_are_sound() {
        // A verification that has stopped protects nobody, nor is a node protected that cannot
        // take over.
        let (mut guard, live) =
            (DamageGuard::default(), NodeLink { is_up: true, ..NodeLink::default() });
        guard.update(PoolIntegrity::Verifying(1), 0);
        assert!(guard.protects(NODE, &live, true, 0));
        for other in [
            NodeLink { is_up: false, ..live.clone() },
            NodeLink { no_failover: true, ..live.clone() },
            NodeLink { has_lost_writes: true, ..live.clone() },
        ] {
            assert!(!guard.protects(NODE, &other, true, 0));
        }
        guard.update(PoolIntegrity::Verifying(1), WAIT_MS_MAX);
        assert!(!guard.protects(NODE, &live, true, WAIT_MS_MAX));
        guard.update(PoolIntegrity::Verifying(2), WAIT_MS_MAX);
        assert!(guard.protects(NODE, &live, true, WAIT_MS_MAX));
        guard.update(PoolIntegrity::Sound, WAIT_MS_MAX);
        assert!(!guard.protects(NODE, &live, true, WAIT_MS_MAX));
    }

    #[test]
    fn a_damaged_primary_gives_up_only_a_replica_that_stays_unhealthy() {
        // The replica is unhealthy while it loads, and for a moment after it has connected.
        let (mut guard, healthy) =
            (DamageGuard::default(), NodeLink { is_up: true, ..NodeLink::default() });
        let (unhealthy, loaded_ms) =
            (NodeLink { is_unhealthy: true, ..healthy.clone() }, WAIT_MS_MAX / 2);
        guard.update(PoolIntegrity::Damaged, 0);
        assert!(guard.protects(NODE, &unhealthy, false, loaded_ms));
        assert!(guard.protects(NODE, &unhealthy, true, loaded_ms + 1));
        assert!(!guard.protects(NODE, &unhealthy, true, loaded_ms + REPORT_DELAY_MS));
        assert!(guard.protects(NODE, &healthy, true, 2 * WAIT_MS_MAX));
        assert!(!guard.protects(NODE, &healthy, false, 2 * WAIT_MS_MAX));
    }
}
