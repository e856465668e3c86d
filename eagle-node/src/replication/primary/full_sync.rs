//! Full syncs: which replica gets which snapshot, which is rejected, and when the next snapshot is
//! taken.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use eagle_shard::slot::SlotBits;

use super::{
    Replicas, Written,
    compatibility::Verdict,
    link::{Copy, FIELD_EXPIRY_REFUSAL, Phase, ReplicaLink},
    probe::ReplicaFeatures,
};
use crate::{shared::replication::replicas::Copies, topology::SlotSet};

/// After a useless snapshot, none is taken for this many times its duration. Replicas retry every
/// second.
const REFUSED_TIMES: u32 = 10;
/// The longest such pause if the RDB was not written because hash fields expire.
const REFUSED_MAX: Duration = Duration::from_secs(30);
/// The longest such pause if it was written, and the replica lacks a module.
const INCOMPATIBLE_MAX: Duration = Duration::from_secs(600);
/// The back-off after the second consecutive failed snapshot, and the longest back-off.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(16);

/// The snapshot that replicas are waiting for or reading.
#[derive(Debug, Default)]
pub(super) struct Copying {
    /// A snapshot was requested and has not finished.
    pub(super) is_under_way: bool,
    /// The snapshot's number, once the first shard was cut.
    pub(super) number: u64,
    /// The stream's offset at the cut. `None` if no replica can start there any more.
    pub(super) place: Option<u64>,
    /// The formats being produced. Each one that was written is in `copies`.
    pub(super) kinds: Copies,
    /// The slots of a partial snapshot.
    pub(super) slots: SlotSet,
    pub(super) copies: Vec<(Copies, Copy)>,
    pub(super) is_written: bool,
}

impl Copying {
    /// The RDB in the format that a replica needs, if it is written.
    fn copy_for(&self, link: &ReplicaLink) -> Option<Copy> {
        let good = self.copies.iter().find(|(good_as, _)| good_as.contains(link.wants));
        good.filter(|_| self.is_for(link)).map(|(_, copy)| copy.clone())
    }

    /// Whether the snapshot has the slots that the replica wants.
    fn is_for(&self, link: &ReplicaLink) -> bool {
        link.is_replica() || link.joining.introduced.slots == self.slots
    }
}

/// Keeps replicas from causing one useless snapshot after another.
#[derive(Debug)]
pub(super) struct FullSyncLimits {
    /// When the last snapshot was requested.
    asked: Instant,
    /// Until then no snapshot is taken for replicas that may not support expiring hash fields.
    refused_until: Instant,
    /// Until then none is taken for replicas that lack what the last one needed.
    incompatible_until: Instant,
    last_needs: ReplicaFeatures,
    /// Until then none is taken at all, because the last ones failed.
    failed_until: Instant,
    /// The back-off after the next failure.
    backoff: Duration,
    /// A replica is waiting for that back-off to end, or for its probe.
    pub(super) has_deferred: bool,
}

impl FullSyncLimits {
    pub(super) fn at(now: Instant) -> Self {
        Self {
            asked: now,
            refused_until: now,
            incompatible_until: now,
            last_needs: ReplicaFeatures::default(),
            failed_until: now,
            backoff: Duration::ZERO,
            has_deferred: false,
        }
    }

    /// The end of the pause after a useless snapshot.
    fn pause_end(&self, now: Instant, max: Duration) -> Instant {
        now + (REFUSED_TIMES * (now - self.asked)).min(max)
    }

    /// Whether a snapshot may be taken for this replica now. Rejects the replica if that would be
    /// useless.
    fn admit(&mut self, link: &mut ReplicaLink, now: Instant) -> bool {
        let verdict = if link.wants == Copies::PLAIN && now < self.refused_until {
            Verdict::Incompatible(FIELD_EXPIRY_REFUSAL.to_owned())
        } else if now < self.incompatible_until {
            link.judge(self.last_needs)
        } else {
            Verdict::Compatible
        };
        match verdict {
            Verdict::Compatible if now >= self.failed_until => return true,
            Verdict::Compatible | Verdict::Pending => self.has_deferred = true,
            Verdict::Incompatible(why) => link.refuse(&why),
        }
        false
    }

    /// Whether this replica can load an RDB. Rejects the replica if it cannot.
    fn may_load(&mut self, link: &mut ReplicaLink, copy: &Copy, now: Instant) -> bool {
        match link.judge(copy.needs) {
            Verdict::Compatible => return true,
            Verdict::Pending => self.has_deferred = true,
            Verdict::Incompatible(why) => {
                // Others may read the RDB for a long time, which does not prolong the pause.
                if now >= self.incompatible_until {
                    self.incompatible_until = self.pause_end(now, INCOMPATIBLE_MAX);
                }
                self.last_needs = copy.needs;
                link.refuse(&why);
            }
        }
        false
    }
}

impl Replicas {
    /// Called when the snapshot thread has finished the RDB files.
    pub(super) fn copied(&mut self, number: u64, copies: Option<Vec<Written>>) {
        self.copying.is_under_way = false;
        let Some(copies) = copies else {
            tracing::warn!(
                "The snapshot for replicas failed. They are disconnected and may try again"
            );
            self.limits.failed_until = self.now + self.limits.backoff;
            self.limits.backoff = (2 * self.limits.backoff).clamp(BACKOFF_MIN, BACKOFF_MAX);
            self.copying.place = None;
            return self.links.retain(|link| !matches!(link.phase, Phase::Waits | Phase::Cut));
        };
        self.limits.backoff = Duration::ZERO;
        if self.copying.number == number && self.copying.place.is_some() {
            self.copying.is_written = true;
            let copies = copies.into_iter().map(|Written { good_as, file, len, needs }| {
                (good_as, Copy::new(file, len, needs))
            });
            self.copying.copies = copies.collect();
        }
        self.supply();
    }

    /// Assigns RDB files to waiting replicas. A file that others are reading is usable as long as
    /// the backlog has the stream after it. Requests a new snapshot for the remaining replicas.
    pub(super) fn supply(&mut self) {
        let (id, now) = (self.shared.history.get().id, self.now);
        let place = self.copying.place.filter(|place| self.is_on && self.stream.has(*place));
        let (mut wanted, mut slots) = (Copies::empty(), SlotSet::default());
        let waits = |link: &&mut ReplicaLink| matches!(link.phase, Phase::Waits | Phase::Cut);
        let (in_sync, limits) = (&self.members.in_sync, &mut self.limits);
        limits.has_deferred = false;
        for link in self.links.iter_mut().filter(waits) {
            if link.joining.introduced.node.is_some_and(|node| !in_sync.may_copy(node)) {
                // It keeps its data until it has left the in-sync set.
                continue;
            }
            let copying = &self.copying;
            let is_usable =
                |at: &u64| link.wants != Copies::PLAIN || self.merge.suits_old_replica(*at);
            match (copying.copy_for(link), place.filter(is_usable)) {
                (Some(copy), Some(place)) => {
                    link.cut(place);
                    if limits.may_load(link, &copy, now) {
                        self.shared.replicas.copies.fetch_add(1, Ordering::Relaxed);
                        self.may_return |= link.may_return();
                        link.copy(&id, copy, now);
                        self.refused.remove(&link.name());
                    }
                }
                (None, Some(place))
                    if !copying.is_written
                        && copying.kinds.contains(link.wants)
                        && copying.is_for(link) =>
                {
                    link.cut(place);
                }
                // A hash field expires, or did so recently.
                _ if matches!(link.phase, Phase::Cut) => {
                    limits.refused_until = limits.pause_end(now, REFUSED_MAX);
                    link.refuse(FIELD_EXPIRY_REFUSAL);
                }
                _ => {
                    if !limits.admit(link, now) {
                        continue;
                    }
                    wanted |= link.wants;
                    if !link.is_replica() {
                        slots.clone_from(&link.joining.introduced.slots);
                    }
                }
            }
        }
        if !wanted.is_empty() && !std::mem::replace(&mut self.copying.is_under_way, true) {
            self.limits.asked = now;
            let others =
                (!slots.is_empty()).then(|| Arc::new(slots.iter().collect::<SlotBits>().others()));
            self.wanted_slots = slots;
            self.shared.replicas.want(wanted, others.as_ref());
            self.shared.replicas.ask_for_copy();
        }
    }
}
