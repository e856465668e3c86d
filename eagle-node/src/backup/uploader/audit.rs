//! An *audit* lists the store, and asks the planner whether the current timeline can be restored.
//! The state `ok` needs one. After a snapshot, it also applies the retention. Between snapshots
//! it lists only the segments since the last one, unless something is missing.

use std::{
    ops::ControlFlow,
    time::{Duration, Instant},
};

use super::{SpoolUploader, claims::HeldClaim};
use crate::backup::{
    catalog::BackupCatalog,
    error::BackupError,
    name::{ObjectKind, ObjectName, TimelineId},
    retention::{RetentionWindow, expired_objects},
    store::{BackupStore, SegmentSpan, StoredObject},
};

const AUDIT_INTERVAL: Duration = Duration::from_secs(3600);
/// Between audits, the last snapshot is looked up once per this many segments.
const SEGMENTS_PER_CHECK: u64 = 8;

/// The result of an audit that has passed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RestorableTimeline {
    pub(crate) id: TimelineId,
    /// The snapshot from which its end is restored. It may be that of a parent.
    pub(crate) snapshot: StoredObject,
    /// That may lack damaged keys.
    pub(crate) lacks_keys: bool,
    audited_at: Instant,
}

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct AuditState {
    /// The uploads that call for an audit, by [`ObjectKind`].
    requests: [Option<ObjectName>; 2],
    pub(crate) restorable: Option<RestorableTimeline>,
    /// The earliest time that can be restored, or 0.
    pub(crate) from_ms: u64,
    /// A timeline that lacks objects, and must end.
    pub(crate) broken: Option<TimelineId>,
    pub(crate) retention_error: Option<String>,
}

impl AuditState {
    pub(super) fn is_due(&self) -> bool {
        self.requests.iter().any(Option::is_some)
    }
}

impl SpoolUploader {
    /// Requests an audit if this upload calls for one.
    pub(super) fn schedule_audit(&self, store: &BackupStore, name: ObjectName) {
        let Some(held) = self.held_claim() else { return };
        let last = self.state().audit.restorable.filter(|last| last.id == name.timeline);
        let is_outdated = |last: RestorableTimeline| {
            last.audited_at.elapsed() > AUDIT_INTERVAL
                || name.sequence.is_multiple_of(SEGMENTS_PER_CHECK)
                    && matches!(store.stored_ms(&last.snapshot.name.to_string()), Ok(None))
        };
        if name.kind == ObjectKind::Snapshot
            || held.claim.timeline == Some(name.timeline) && last.is_none_or(is_outdated)
        {
            self.state().audit.requests[name.kind as usize] = Some(name);
        }
    }

    pub(super) fn audit(&self, store: &BackupStore) -> Result<(), BackupError> {
        let requests @ [snapshot, segment] = self.state().audit.requests;
        let is_renewed =
            snapshot.is_none() && segment.is_some_and(|it| self.renew_audit(store, it));
        if let Some(held) = self.held_claim().filter(|_| !is_renewed) {
            let catalog = BackupCatalog::load(store, held.claim.group)?;
            let id = held.claim.timeline.expect("a server claims a timeline");
            let segment = segment.filter(|name| name.timeline == id);
            let base = catalog.base_of(id, segment.map_or(0, |name| name.sequence + 1));
            let from_ms = catalog.earliest_ms(&held.claim, &[]);
            let mut state = self.state();
            state.audit.from_ms = from_ms;
            if let Some(snapshot) = base {
                let (lacks_keys, audited_at) = (catalog.lacks_keys(snapshot.name), Instant::now());
                state.audit.restorable =
                    Some(RestorableTimeline { id, snapshot, lacks_keys, audited_at });
                if snapshot.name.timeline != id {
                    state.snapshot_ms = snapshot.name.unix_ms;
                }
            } else if segment.is_some() && state.audit.broken.replace(id) != Some(id) {
                tracing::warn!("Objects of {id} were deleted from the store, so the timeline ends");
            }
            drop(state);
            // The older objects may have the only copy of a damaged key.
            if let Some(snapshot) = snapshot.filter(|name| !catalog.lacks_keys(*name)) {
                let error = self.apply_retention(store, &catalog, &held, snapshot).err();
                let error = error.map(|error| format!("Old objects were not deleted. {error}"));
                error.iter().for_each(|error| tracing::warn!("{error}"));
                self.state().audit.retention_error = error;
            }
        }
        for (request, done) in self.state().audit.requests.iter_mut().zip(requests) {
            request.take_if(|name| Some(*name) == done);
        }
        Ok(())
    }

    /// Returns whether the snapshot of the last audit still restores its timeline up to a segment.
    fn renew_audit(&self, store: &BackupStore, segment: ObjectName) -> bool {
        let (last, timeline) = (self.state().audit.restorable, segment.timeline);
        let Some(RestorableTimeline { id, snapshot, .. }) = last else { return false };
        let span =
            SegmentSpan { timeline, sequences: snapshot.name.sequence..segment.sequence + 1 };
        // A full audit tells an error from a missing object.
        let is_whole = [id, snapshot.name.timeline] == [timeline; 2]
            && matches!(store.stored_ms(&snapshot.name.to_string()), Ok(Some(_)))
            && store.visit_segments(&span, &mut |_| Ok(ControlFlow::Continue(()))).is_ok();
        if is_whole && let Some(last) = &mut self.state().audit.restorable {
            last.audited_at = Instant::now();
        }
        is_whole
    }

    fn apply_retention(
        &self,
        store: &BackupStore,
        catalog: &BackupCatalog,
        held: &HeldClaim,
        snapshot: ObjectName,
    ) -> Result<(), BackupError> {
        let Some(stored_ms) = store.stored_ms(&snapshot.to_string())? else { return Ok(()) };
        let [start_ms, stored_start_ms] =
            [snapshot.unix_ms, stored_ms].map(|now_ms| now_ms.saturating_sub(held.retention_ms()));
        let window = RetentionWindow { start_ms, stored_start_ms };
        let expired = expired_objects(catalog, &held.claim, window);
        let from_ms = catalog.earliest_ms(&held.claim, &expired.snapshots);
        self.state().audit.from_ms = from_ms;
        store.delete(&expired.snapshots.iter().map(ToString::to_string).collect::<Vec<_>>())?;
        expired.segments.iter().try_for_each(|span| store.delete_span(span))?;
        store.delete(&expired.claims)
    }
}
