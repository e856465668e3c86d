//! The threads that use the store. Each has one [`UploadTask`], so that neither the long upload of
//! a snapshot nor a long listing delays the segments.

mod audit;
mod claims;
mod empty_backup;
mod stream;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

pub(super) use self::stream::SnapshotStream;
use self::{audit::AuditState, claims::HeldClaim};
use super::{
    error::BackupError,
    name::{ObjectKind, ObjectName, TimelineId},
    ownership::ForeignReason,
    spool::BackupSpool,
    store::{BackupStore, RETRY_DELAY_MAX, RETRY_DELAY_MIN, StoreUrl},
};
use crate::{
    file_ops,
    import::files::unix_ms,
    os::clock::NodeClock,
    shared::{SharedState, replication::data_set::DataSetId},
};

/// The work of one thread. The first two have the numbers of their [`ObjectKind`].
#[derive(Clone, Copy, Debug)]
pub(super) enum UploadTask {
    Snapshots,
    Segments,
    Claims,
    Audits,
}

impl UploadTask {
    pub(super) const ALL: [Self; 4] = [Self::Snapshots, Self::Segments, Self::Claims, Self::Audits];
}

/// The state that the recorder and the upload threads share.
#[derive(Debug, Default)]
pub(super) struct UploadState {
    pub(super) is_spool_open: bool,
    /// The timelines of earlier processes, each with the first segment that was not uploaded.
    pub(super) inherited: BTreeMap<TimelineId, u64>,
    /// Those of them that another copy of the folder has continued.
    diverged: BTreeSet<TimelineId>,
    held: Option<HeldClaim>,
    /// Why this primary must not write to the store.
    pub(super) foreign: Option<ForeignReason>,
    /// When it checks next whether either has changed.
    watch_at: Option<Instant>,
    /// How many groups its cluster had before the last check.
    watched_groups: usize,
    /// The data set that it had then.
    watched_data_set: DataSetId,
    pub(super) audit: AuditState,
    pub(super) until_ms: u64,
    pub(super) snapshot_ms: u64,
    /// The failure of the last attempt, by [`UploadTask`].
    errors: [Option<String>; 4],
}

impl UploadState {
    pub(super) fn error(&self) -> Option<&String> {
        self.errors.iter().flatten().next()
    }

    /// Forgets what only applies to a primary.
    pub(super) fn end_term(&mut self) {
        (self.held, self.foreign, self.watch_at) = (None, None, None);
        self.audit = AuditState::default();
    }
}

/// See the [module](self).
pub(super) struct SpoolUploader {
    url: StoreUrl,
    shared: Arc<SharedState>,
    clock: NodeClock,
    spool: Arc<BackupSpool>,
    store: Mutex<Option<Arc<BackupStore>>>,
    state: Mutex<UploadState>,
    changed: Condvar,
}

impl SpoolUploader {
    pub(super) fn new(
        url: StoreUrl,
        shared: Arc<SharedState>,
        clock: NodeClock,
        spool: Arc<BackupSpool>,
    ) -> Self {
        let (store, state, changed) = Default::default();
        let uploader = Self { url, shared, clock, spool, store, state, changed };
        uploader.identify_unowned_data();
        uploader
    }

    pub(super) fn state(&self) -> MutexGuard<'_, UploadState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes the threads if they have work. With `retries`, also those that wait after a failure.
    pub(super) fn wake(&self, retries: bool) {
        let mut state = self.state();
        if retries {
            state.errors = Default::default();
        }
        if UploadTask::ALL.into_iter().any(|task| self.has_work(task, &state)) {
            self.changed.notify_all();
        }
    }

    /// Performs one task until the process exits.
    pub(super) fn run(&self, task: UploadTask) {
        let mut delay = RETRY_DELAY_MIN;
        loop {
            drop(self.changed.wait_while(self.state(), |state| {
                let has_work = self.has_work(task, state);
                state.errors[task as usize].take_if(|_| !has_work);
                !has_work
            }));
            let result = self.connect().and_then(|store| match task {
                UploadTask::Snapshots => self.upload_next(&store, ObjectKind::Snapshot),
                UploadTask::Segments => self.upload_next(&store, ObjectKind::Segment),
                UploadTask::Claims => self.maintain_claims(&store),
                UploadTask::Audits => self.audit(&store),
            });
            delay =
                if result.is_err() { (2 * delay).min(RETRY_DELAY_MAX) } else { RETRY_DELAY_MIN };
            self.wake(false);
            let mut state = self.state();
            state.errors[task as usize] = result.err().map(|error| error.to_string());
            let has_failed = |state: &mut UploadState| state.errors[task as usize].is_some();
            drop(self.changed.wait_timeout_while(state, delay, has_failed));
        }
    }

    fn has_work(&self, task: UploadTask, state: &UploadState) -> bool {
        state.is_spool_open
            && match task {
                UploadTask::Snapshots => self.spool.next_upload(ObjectKind::Snapshot).is_some(),
                UploadTask::Segments => self.spool.next_upload(ObjectKind::Segment).is_some(),
                UploadTask::Claims => self.spool.next_claim().is_some() || self.is_watch_due(state),
                UploadTask::Audits => state.audit.is_due(),
            }
    }

    fn upload_next(&self, store: &BackupStore, kind: ObjectKind) -> Result<(), BackupError> {
        let Some(name) = self.spool.next_upload(kind) else { return Ok(()) };
        let mut file = match File::open(self.spool.path(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                tracing::warn!("{name} was deleted from the spool, so its timeline ends before it");
                return Ok(self.spool.discard(name.timeline, 0)?);
            }
            file => file?,
        };
        let report_failure = |error: &BackupError, _: Duration| {
            self.state().errors[kind as usize] = Some(error.to_string());
            !matches!(file_ops::exists(&self.spool.path(name)), Ok(false))
        };
        let report_progress = || self.state().errors[kind as usize] = None;
        let bytes = file.metadata()?.len();
        store.upload(
            name,
            (&mut file, bytes),
            self.shared.buffer_bytes_max(),
            &report_failure,
            &report_progress,
        )?;
        // 0.1.0 would continue the timeline without updating the mark.
        if kind == ObjectKind::Segment && self.shared.features.version().formats().backup >= 2 {
            self.spool.mark_uploaded(name)?;
        } else {
            self.spool.remove(name)?;
        }
        self.record_upload(store, name);
        Ok(())
    }

    fn record_upload(&self, store: &BackupStore, name: ObjectName) {
        eagle_pmem::reached!("backup_object_uploaded");
        let mut state = self.state();
        // After the clock was set back, a time in the future would hide a stalled backup.
        let known_ms = Some(state.until_ms).filter(|known_ms| *known_ms <= unix_ms());
        state.until_ms = name.unix_ms.max(known_ms.unwrap_or(0));
        if name.kind == ObjectKind::Snapshot {
            state.snapshot_ms = name.unix_ms;
            tracing::info!("The backup has the new snapshot {name}");
        }
        drop(state);
        self.schedule_audit(store, name);
    }

    /// The store, once the timelines of earlier processes are checked.
    fn connect(&self) -> Result<Arc<BackupStore>, BackupError> {
        let mut connected = self.store.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(store) = &*connected {
            return Ok(store.clone());
        }
        let inherited = self.state().inherited.clone();
        let primary_url = self.shared.data_set.record().primary_url;
        // If this node or its primary has used a folder that is missing, its volume is unmounted.
        if let StoreUrl::Folder(path) = &self.url
            && !file_ops::exists(&self.spool.connected_marker())?
            && primary_url.as_ref() != Some(&self.shared.config().1.backup.url)
        {
            fs::create_dir_all(path)
                .map_err(|error| BackupError::Store(format!("{}: {error}", self.url)))?;
        }
        let store = BackupStore::open(&self.url)?;
        for (timeline, sequence) in inherited {
            self.check_inherited(&store, timeline, sequence)?;
        }
        File::create(self.spool.connected_marker())?;
        Ok(connected.insert(Arc::new(store)).clone())
    }

    /// Checks that a timeline in the store ends just before this segment.
    fn check_inherited(
        &self,
        store: &BackupStore,
        timeline: TimelineId,
        sequence: u64,
    ) -> Result<(), BackupError> {
        let (stored, _) = store.list_from(timeline, sequence.saturating_sub(1))?;
        let (mut names, spooled) = (stored.iter().map(|object| object.name), self.spool.names());
        let has_predecessor = names.clone().any(|name| name.sequence + 1 == sequence);
        if names.any(|name| {
            name.kind == ObjectKind::Segment
                && name.sequence >= sequence
                && !spooled.contains(&name)
        }) {
            self.state().diverged.insert(timeline);
            self.spool.discard(timeline, 0)?;
        } else if let Some(resumed @ 1..) =
            self.spool.pending_claim(timeline).map(|it| it.first_sequence())
            && sequence > 0
            && !has_predecessor
        {
            self.spool.discard(timeline, resumed)?;
        }
        Ok(())
    }
}
