//! When a node with a damaged key gets a sound copy from its *group*, a primary with its replicas.
//!
//! ```text
//!  damaged primary ── handover to a healthy replica ─▶ damaged replica ── full sync ─▶ sound
//! ```
//!
//! Damage makes a node report itself as unhealthy, so two damaged nodes leave each other alone. If
//! the other node does not know of its damage yet, that sync fails. A replica keeps its data and
//! its position until it has a whole snapshot, so the better copy is never discarded.

use std::sync::atomic::Ordering;

use crate::{
    shared::{SharedState, heartbeat::ServiceFault},
    topology::NodeId,
};

/// The first and the longest pause between two attempts. Each pauses writes, or costs a snapshot.
const RETRY_MS_MIN: u64 = 5_000;
const RETRY_MS_MAX: u64 = 600_000;
/// How long the health of a node takes to reach the others.
pub(crate) const REPORT_DELAY_MS: u64 = 1_000;

/// Paces the attempts of one role.
#[derive(Debug, Default)]
pub(crate) struct HealingSchedule {
    next_attempt_ms: u64,
    pause_ms: u64,
    lacked_partner: bool,
}

impl HealingSchedule {
    /// The node to hand over to, or to copy from, if an attempt is due in this role.
    pub(crate) fn poll(
        &mut self,
        shared: &SharedState,
        as_primary: bool,
        now_ms: u64,
    ) -> Option<NodeId> {
        if as_primary && shared.integrity.protects_replica.load(Ordering::Relaxed) {
            // The group is down until an attempt succeeds.
            self.next_attempt_ms = self.next_attempt_ms.min(now_ms + RETRY_MS_MIN);
        }
        if now_ms < self.next_attempt_ms {
            return None;
        }
        if shared.heartbeat.worst_fault() != Some(ServiceFault::Damaged) {
            // Each core reports only once per tick.
            *self = Self { next_attempt_ms: now_ms + 100, ..Self::default() };
            return None;
        }
        let view = shared.cluster.view()?;
        let group =
            view.topology.group_of(view.me).filter(|it| (it.primary == view.me) == as_primary)?;
        let partner = group.in_sync.iter().copied().find(|node| {
            view.links.get(node).is_some_and(|link| {
                let has_role =
                    if as_primary { link.may_take_over() } else { *node == group.primary };
                has_role && link.is_up && !link.is_unhealthy
            })
        });
        if std::mem::replace(&mut self.lacked_partner, partner.is_none()) && partner.is_some() {
            // It may just have synced from this node, and not reported the same damage yet.
            self.next_attempt_ms = now_ms + REPORT_DELAY_MS;
            return None;
        }
        let partner = partner?;
        self.pause_ms = (2 * self.pause_ms).clamp(RETRY_MS_MIN, RETRY_MS_MAX);
        self.postpone(now_ms);
        Some(partner)
    }

    /// Restarts the pause, because an attempt has only just ended.
    pub(crate) fn postpone(&mut self, now_ms: u64) {
        self.next_attempt_ms = now_ms + self.pause_ms;
    }
}
