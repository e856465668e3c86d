//! Full syncs: which replica gets which snapshot, which is rejected, and when the next snapshot is
//! taken. A snapshot's *cut* is its point in time, and fixes its offset in the stream.
//!
//! These are methods of `ReplicationSource`, the thread that keeps the backlog and serves replicas.
//! A `ReplicaLink` may also be a slot migration, which wants only some slots. A *legacy* replica
//! (`NO_FIELD_EXPIRY`) may not know expiring hash fields.
//!
//! Only a written snapshot shows whether the form of its listpacks matters. That is rare, so a
//! replica that needs the old form then waits for a second snapshot.

use std::{
    sync::{Arc, atomic::Ordering},
    time::{Duration, Instant},
};

use eagle_shard::slot::SlotBits;

use super::{
    Backlog, ReplicationSource, StreamMerger, WrittenRdb,
    compatibility::{CompatibilityVerdict, IncompatibleReplica},
    link::{FIELD_EXPIRY_ERROR, ReplicaLink, ReplicaState, SyncRdb},
    probe::ReplicaFeatures,
};
use crate::{shared::replication::replicas::SyncFormats, topology::SlotSet};

/// After a snapshot that the replica could not use, none is taken for this many times its duration.
/// Replicas retry every second.
const PAUSE_FACTOR: u32 = 10;
/// The longest such pause if the RDB was not written because hash fields expire.
const FIELD_EXPIRY_PAUSE_MAX: Duration = Duration::from_secs(30);
/// The longest such pause if it was written, and the replica lacks a module.
const INCOMPATIBLE_PAUSE_MAX: Duration = Duration::from_secs(600);
/// The back-off after the second consecutive failed snapshot, and the longest back-off.
const BACKOFF_MIN: Duration = Duration::from_millis(250);
const BACKOFF_MAX: Duration = Duration::from_secs(16);

/// The snapshot that replicas are waiting for or reading.
#[derive(Debug, Default)]
pub(super) struct FullSyncState {
    /// A snapshot was requested and has not finished.
    pub(super) is_in_progress: bool,
    /// It was cancelled at its cut, so its failure concerns nobody.
    is_abandoned: bool,
    /// The snapshot's number, once the first shard was cut.
    pub(super) snapshot_id: u64,
    /// The stream's offset at the cut. `None` if no replica can start there any more.
    pub(super) offset: Option<u64>,
    /// The formats being produced. Each one that was written is in `files`.
    pub(super) formats: SyncFormats,
    /// The slots of a snapshot for a slot migration.
    pub(super) slots: SlotSet,
    /// The client ID of the former primary whose rewind it is for.
    pub(super) rewound_client: Option<u64>,
    pub(super) files: Vec<(SyncFormats, SyncRdb)>,
    pub(super) is_written: bool,
    /// It leaves damaged keys out.
    lacks_keys: bool,
}

impl FullSyncState {
    /// The RDB in the format that a replica needs, if it is written.
    fn rdb_for(&self, link: &ReplicaLink) -> Option<SyncRdb> {
        let matching = self.files.iter().find(|(formats, _)| formats.contains(link.rdb_format));
        matching.filter(|_| self.has_keys_for(link)).map(|(_, rdb)| rdb.clone())
    }

    /// Whether the snapshot has the keys that the replica wants.
    fn has_keys_for(&self, link: &ReplicaLink) -> bool {
        if link.awaits_rewind() {
            return self.is_rewind_of(link);
        }
        self.snapshot_id >= link.snapshot_id_min
            && (!self.lacks_keys || link.sync_request.handshake.lists_damaged_keys)
            && (link.is_replica() || link.sync_request.handshake.slots == self.slots)
    }

    /// Whether the replica waits for this snapshot to be rewound.
    pub(super) fn is_rewind_of(&self, link: &ReplicaLink) -> bool {
        link.awaits_rewind() && self.rewound_client == Some(link.sync_request.client)
    }
}

/// Keeps replicas from causing one useless snapshot after another.
#[derive(Debug)]
pub(super) struct FullSyncLimits {
    /// When the last snapshot was requested.
    requested_at: Instant,
    /// Until then no snapshot is taken for replicas that may not support expiring hash fields.
    field_expiry_pause_end: Instant,
    /// Until then none is taken for replicas that lack what the last one needed.
    incompatible_pause_end: Instant,
    last_required_features: ReplicaFeatures,
    /// Until then none is taken at all, because the last ones failed.
    backoff_end: Instant,
    /// The back-off after the next failure.
    backoff: Duration,
    /// A replica is waiting for that back-off to end, or for its *probe*: a query of which modules
    /// it has.
    pub(super) has_deferred_replica: bool,
}

impl FullSyncLimits {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            requested_at: now,
            field_expiry_pause_end: now,
            incompatible_pause_end: now,
            last_required_features: ReplicaFeatures::default(),
            backoff_end: now,
            backoff: Duration::ZERO,
            has_deferred_replica: false,
        }
    }

    /// The end of the pause after a useless snapshot.
    fn pause_end(&self, now: Instant, max: Duration) -> Instant {
        now + (PAUSE_FACTOR * (now - self.requested_at)).min(max)
    }

    /// Whether a snapshot may be taken for this replica now. Rejects the replica if that would be
    /// useless.
    fn admit(&mut self, link: &mut ReplicaLink, now: Instant) -> bool {
        let verdict = if link.rdb_format.contains(SyncFormats::NO_FIELD_EXPIRY)
            && now < self.field_expiry_pause_end
        {
            CompatibilityVerdict::Incompatible(IncompatibleReplica::FieldExpiry)
        } else if now < self.incompatible_pause_end {
            link.check_features(self.last_required_features)
        } else {
            CompatibilityVerdict::Compatible
        };
        match verdict {
            CompatibilityVerdict::Compatible if now >= self.backoff_end => return true,
            CompatibilityVerdict::Compatible | CompatibilityVerdict::Pending => {
                self.has_deferred_replica = true;
            }
            CompatibilityVerdict::Incompatible(reason) => link.reject(&reason.to_string()),
        }
        false
    }

    /// Whether this replica can load an RDB. Rejects the replica if it cannot.
    fn may_load(&mut self, link: &mut ReplicaLink, rdb: &SyncRdb, now: Instant) -> bool {
        match link.check_features(rdb.required_features) {
            CompatibilityVerdict::Compatible => return true,
            CompatibilityVerdict::Pending => self.has_deferred_replica = true,
            CompatibilityVerdict::Incompatible(reason) => {
                // Others may read the RDB for a long time, which does not prolong the pause.
                if now >= self.incompatible_pause_end {
                    self.incompatible_pause_end = self.pause_end(now, INCOMPATIBLE_PAUSE_MAX);
                }
                self.last_required_features = rdb.required_features;
                link.reject(&reason.to_string());
            }
        }
        false
    }
}

impl ReplicationSource {
    /// Called when a shard was cut for a full sync. The first cut fixes the snapshot's offset in
    /// the stream, because no shard is written until the last one is cut.
    pub(super) fn on_snapshot_cut(&mut self, snapshot_id: u64) {
        if self.full_sync.snapshot_id == snapshot_id {
            return;
        }
        self.check_backup_role();
        if !self.is_active || self.is_relayed {
            if !self.links.iter().any(ReplicaLink::awaits_snapshot)
                && self.backup.wanted_format().is_empty()
            {
                return self.abandon_snapshot(snapshot_id);
            }
            self.shared.replication_id.reset();
            self.links.retain(ReplicaLink::awaits_snapshot);
            (self.is_active, self.is_relayed, self.merger) = (true, false, StreamMerger::default());
            // A replica that has applied nothing reports 0, so no snapshot may be at that offset.
            self.backlog = Backlog::starting_at(self.backlog.end().max(1));
            self.last_write_offset = self.backlog.end();
        }
        self.merger.reset_selected_db();
        let formats = self.shared.replicas.sync_formats();
        let rewound = self.links.iter().find(|link| link.awaits_rewind());
        let rewound = rewound.filter(|_| formats.contains(SyncFormats::REWIND));
        self.full_sync = FullSyncState {
            is_in_progress: true,
            snapshot_id,
            offset: Some(self.backlog.end()),
            formats,
            rewound_client: rewound.map(|link| link.sync_request.client),
            slots: self.next_snapshot_slots.clone(),
            ..FullSyncState::default()
        };
        self.feed_cut();
        self.schedule_full_syncs();
    }

    /// Cancels a snapshot that nobody waits for any more, as after a demotion. It must not start a
    /// stream, which would replace that of this node's primary, and its replication ID.
    fn abandon_snapshot(&mut self, snapshot_id: u64) {
        self.shared.replicas.set_streaming(false);
        self.shared.snapshots.abort(snapshot_id);
        self.full_sync = FullSyncState {
            is_in_progress: self.full_sync.is_in_progress,
            is_abandoned: true,
            snapshot_id,
            ..FullSyncState::default()
        };
    }

    /// Called when the snapshot thread has finished the RDB files.
    pub(super) fn on_snapshot_written(&mut self, number: u64, files: Option<Vec<WrittenRdb>>) {
        self.full_sync.is_in_progress = false;
        if self.full_sync.is_abandoned && self.full_sync.snapshot_id == number {
            return self.schedule_full_syncs();
        }
        let lacks_keys = files.iter().flatten().any(|file| file.lacks_keys);
        let suits_backup =
            !lacks_keys || self.shared.integrity.backup_omits_keys.load(Ordering::Acquire);
        self.feed_snapshot(number, files.as_deref().filter(|_| suits_backup));
        if self.shared.replicas.sync_formats() == SyncFormats::STREAMED {
            return self.schedule_full_syncs();
        }
        // Other servers would take a damaged key for deleted.
        let has_failed_for = |link: &ReplicaLink| {
            let is_refused = lacks_keys && !link.sync_request.handshake.lists_damaged_keys;
            link.awaits_snapshot() && (files.is_none() || is_refused)
        };
        if files.is_none() || self.links.iter().any(has_failed_for) {
            tracing::warn!(
                "The snapshot for replicas failed. They are disconnected and may try again"
            );
            self.limits.backoff_end = self.now + self.limits.backoff;
            self.limits.backoff = (2 * self.limits.backoff).clamp(BACKOFF_MIN, BACKOFF_MAX);
            self.links.retain(|link| !has_failed_for(link));
        } else {
            self.limits.backoff = Duration::ZERO;
        }
        let Some(files) = files else {
            self.full_sync.offset = None;
            return;
        };
        if self.full_sync.snapshot_id == number && self.full_sync.offset.is_some() {
            self.full_sync.is_written = true;
            self.full_sync.lacks_keys = lacks_keys;
            let files = files.into_iter().map(
                |WrittenRdb { formats, file, len, required_features, .. }| {
                    (formats, SyncRdb::new(file, len, required_features))
                },
            );
            self.full_sync.files = files.collect();
        }
        self.give_up_failed_rewind();
        self.schedule_full_syncs();
    }

    /// Assigns RDB files to waiting replicas. A file that others are reading is usable as long as
    /// the backlog has the stream after it. Requests a new snapshot for the remaining replicas.
    pub(super) fn schedule_full_syncs(&mut self) {
        let (id, now) = (self.shared.replication_id.get().id, self.now);
        let offset = self
            .full_sync
            .offset
            .filter(|offset| self.is_active && self.backlog.can_resume_at(*offset));
        let (mut wanted, mut slots) = (self.backup.wanted_format(), SlotSet::default());
        let is_waiting = |link: &&mut ReplicaLink| link.awaits_snapshot();
        let (in_sync, limits) = (&self.group_state.in_sync, &mut self.limits);
        limits.has_deferred_replica = false;
        for link in self.links.iter_mut().filter(is_waiting) {
            if link.sync_request.handshake.node.is_some_and(|node| !in_sync.may_full_sync(node)) {
                // A cluster node keeps its data until it has left the in-sync set, the nodes that
                // are known to have all acknowledged writes.
                continue;
            }
            if !link.choose_redis_format() {
                limits.has_deferred_replica = true;
                continue;
            }
            let state = &self.full_sync;
            let is_usable = |at: &u64| {
                !link.rdb_format.contains(SyncFormats::NO_FIELD_EXPIRY)
                    || self.merger.is_safe_for_legacy_replica(*at)
            };
            match (state.rdb_for(link), offset.filter(is_usable)) {
                (Some(rdb), Some(offset)) => {
                    link.start_snapshot(offset);
                    let may_load = limits.may_load(link, &rdb, now);
                    if may_load && link.needs_old_listpacks(&rdb, &self.shared.config().1) {
                        link.rdb_format |= SyncFormats::OLD_LISTPACKS;
                        (link.state, link.offset) = (ReplicaState::WaitSnapshotStart, u64::MAX);
                        limits.has_deferred_replica = true;
                    } else if may_load {
                        let stats = &self.shared.replicas;
                        let count =
                            if link.awaits_rewind() { &stats.rewinds } else { &stats.full_syncs };
                        count.fetch_add(1, Ordering::Relaxed);
                        self.may_resync |= link.can_resync();
                        link.start_rdb_transfer(&id, rdb, now);
                        self.rejections.remove(&link.name());
                    }
                }
                (None, Some(offset))
                    if !state.is_written
                        && state.formats.contains(link.rdb_format)
                        && state.has_keys_for(link) =>
                {
                    link.start_snapshot(offset);
                }
                // A hash field expires, or did so recently.
                _ if matches!(link.state, ReplicaState::WaitSnapshotEnd) => {
                    limits.field_expiry_pause_end = limits.pause_end(now, FIELD_EXPIRY_PAUSE_MAX);
                    link.reject(FIELD_EXPIRY_ERROR);
                }
                _ => {
                    if !limits.admit(link, now) {
                        continue;
                    }
                    wanted |= link.rdb_format;
                    if !link.is_replica() {
                        slots.clone_from(&link.sync_request.handshake.slots);
                    }
                }
            }
        }
        self.request_snapshot(wanted, slots);
    }

    /// Requests a snapshot, unless one is in progress. A streamed one lasts as long as its upload,
    /// so it yields to replicas.
    fn request_snapshot(&mut self, mut wanted: SyncFormats, slots: SlotSet) {
        if wanted != SyncFormats::STREAMED {
            wanted -= SyncFormats::STREAMED;
        }
        if wanted.intersects(SyncFormats::WITH_KEYS | SyncFormats::REWIND)
            && self.full_sync.formats == SyncFormats::STREAMED
            && self.shared.snapshots.in_progress() == Some(self.full_sync.snapshot_id)
        {
            self.shared.snapshots.abort(self.full_sync.snapshot_id);
        }
        if !wanted.is_empty() && !std::mem::replace(&mut self.full_sync.is_in_progress, true) {
            self.limits.requested_at = self.now;
            let excluded_slots = (!slots.is_empty())
                .then(|| Arc::new(slots.iter().collect::<SlotBits>().complement()));
            self.next_snapshot_slots = slots;
            self.shared.replicas.set_sync_formats(wanted, excluded_slots.as_ref());
            self.shared.replicas.request_full_sync();
        }
    }
}
