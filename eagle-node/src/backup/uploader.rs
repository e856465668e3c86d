//! Uploads the spool, and applies the retention after each snapshot.
//!
//! Two checks precede the first upload of a process:
//!
//! - A node *owns* a URL if its file `eagle.backup` names it. It adds the URL when it finds no
//!   backup there, or replicates a primary. So an empty or restored server cannot age out the
//!   backup of its predecessor. A cluster needs no such check: new groups have new folders.
//! - The data folder may be an old copy, whose timeline the original has continued. Such a
//!   *diverged* timeline is not uploaded.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use super::{
    catalog::BackupCatalog,
    error::BackupError,
    name::{ObjectKind, ObjectName, TimelineId},
    spool::BackupSpool,
    store::{BackupStore, StoreUrl},
};
use crate::{
    config::{Config, rewrite::replace_file},
    import::files::unix_ms,
};

/// The delay after a failure doubles between these bounds.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// The store is checked for deleted objects once per this many segments.
const SEGMENTS_PER_CHECK: u64 = 8;

/// The state that the recorder and the upload threads share.
#[derive(Debug, Default)]
pub(super) struct UploadState {
    /// The spool is open, and has objects or is about to.
    pub(super) needs_store: bool,
    /// The timelines of earlier processes, each with the first segment that was not uploaded.
    pub(super) inherited: BTreeMap<TimelineId, u64>,
    pub(super) is_owner: bool,
    /// The timelines that must not be continued.
    pub(super) closed: BTreeSet<TimelineId>,
    /// The timelines that are not uploaded from a sequence number on.
    diverged: BTreeMap<TimelineId, u64>,
    /// The timeline that this process continues, and its first segment in it.
    pub(super) resumed: Option<(TimelineId, u64)>,
    /// The timelines of which this process has uploaded something.
    pub(super) stored: BTreeSet<TimelineId>,
    pub(super) until_ms: u64,
    pub(super) snapshot_ms: u64,
    /// The oldest upload of this process that a restore of the latest state needs.
    oldest_needed: Option<ObjectName>,
    /// The result of the last attempt, by [`ObjectKind`].
    pub(super) errors: [Option<BackupError>; 2],
    is_connected: bool,
}

/// The two upload threads. See the [module](self).
pub(super) struct SpoolUploader {
    url: StoreUrl,
    owner_path: PathBuf,
    retention_ms: u64,
    spool: Arc<BackupSpool>,
    store: Mutex<Option<Arc<BackupStore>>>,
    state: Mutex<UploadState>,
    changed: Condvar,
}

impl SpoolUploader {
    pub(super) fn new(url: StoreUrl, spool: Arc<BackupSpool>, config: &Config) -> Self {
        let owner_path = Path::new(&config.dir).join("eagle.backup");
        let owned = fs::read_to_string(&owner_path).unwrap_or_default();
        let is_same = |line: &str| {
            line == url.to_string() || line.parse::<StoreUrl>().is_ok_and(|other| other == url)
        };
        let is_owner = config.cluster.is_enabled || owned.lines().any(is_same);
        Self {
            url,
            owner_path,
            retention_ms: config.backup.retention_s * 1000,
            spool,
            store: Mutex::default(),
            state: Mutex::new(UploadState { is_owner, ..UploadState::default() }),
            changed: Condvar::new(),
        }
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
        if state.needs_store && !state.is_connected || self.spool.bytes() > 0 {
            self.changed.notify_all();
        }
    }

    /// Durably records that this node owns the URL.
    pub(super) fn take_ownership(&self) -> io::Result<()> {
        if !self.state().is_owner {
            let others = fs::read_to_string(&self.owner_path).unwrap_or_default();
            replace_file(&self.owner_path, format!("{}\n{others}", self.url).as_bytes())?;
            self.state().is_owner = true;
            self.wake(true);
        }
        Ok(())
    }

    /// Uploads the objects of one kind until the process exits.
    pub(super) fn run(&self, kind: ObjectKind) {
        let mut delay = RETRY_DELAY_MIN;
        loop {
            drop(self.changed.wait_while(self.state(), |state| {
                // One thread connects before there is something to upload.
                let connects = kind == ObjectKind::Snapshot && !state.is_connected;
                let has_work =
                    state.needs_store && (connects || self.spool.next_upload(kind).is_some());
                state.errors[kind as usize].take_if(|_| !has_work);
                !has_work
            }));
            let error = self.upload_next(kind).err();
            delay =
                if error.is_some() { (2 * delay).min(RETRY_DELAY_MAX) } else { RETRY_DELAY_MIN };
            let mut state = self.state();
            state.errors[kind as usize] = error;
            let has_failed = |state: &mut UploadState| state.errors[kind as usize].is_some();
            drop(self.changed.wait_timeout_while(state, delay, has_failed));
        }
    }

    fn upload_next(&self, kind: ObjectKind) -> Result<(), BackupError> {
        let store = self.connect()?;
        let Some(name) = self.spool.next_upload(kind) else { return Ok(()) };
        if self.state().diverged.get(&name.timeline).is_some_and(|first| name.sequence >= *first) {
            return Ok(self.spool.remove(name)?);
        }
        match File::open(self.spool.path(name)) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                tracing::warn!("{name} was deleted from the spool, so its timeline ends before it");
                self.close(name.timeline, Some(0));
                return Ok(());
            }
            file => store.upload(name, &file?)?,
        }
        self.spool.remove(name)?;
        let mut state = self.state();
        state.stored.insert(name.timeline);
        // After the clock was set back, a time in the future would hide a stalled backup.
        let known_ms = Some(state.until_ms).filter(|known_ms| *known_ms <= unix_ms());
        state.until_ms = name.unix_ms.max(known_ms.unwrap_or(0));
        if kind == ObjectKind::Snapshot {
            (state.snapshot_ms, state.errors[kind as usize]) = (name.unix_ms, None);
            state.oldest_needed = Some(name);
            drop(state);
            tracing::info!("The backup has the new snapshot {name}");
            if let Err(error) = self.apply_retention(&store, name) {
                tracing::warn!("Old objects of the backup were not deleted. {error}");
            }
        } else {
            let needed = *state.oldest_needed.get_or_insert(name);
            drop(state);
            // Retention may delete it once a newer snapshot is stored.
            if name.sequence.is_multiple_of(SEGMENTS_PER_CHECK)
                && store.lacks(needed)
                && self.state().oldest_needed == Some(needed)
            {
                tracing::warn!("{needed} was deleted from the store, so its timeline ends");
                self.close(needed.timeline, None);
            }
        }
        Ok(())
    }

    /// The store, once the checks have passed.
    fn connect(&self) -> Result<Arc<BackupStore>, BackupError> {
        let mut connected = self.store.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(store) = &*connected {
            return Ok(store.clone());
        }
        let inherited = self.state().inherited.clone();
        // If this node has used the folder and it is missing now, its volume may not be mounted.
        if let StoreUrl::Folder(path) = &self.url
            && !self.spool.connected_marker().exists()
        {
            fs::create_dir_all(path)
                .map_err(|error| BackupError::Store(format!("{}: {error}", self.url)))?;
        }
        let (store, is_owner) = (BackupStore::open(&self.url)?, self.state().is_owner);
        if !is_owner && !store.list("", "", 1)?.is_empty() {
            return Err(BackupError::Foreign);
        }
        self.take_ownership()?;
        for (timeline, sequence) in inherited {
            self.check_inherited(&store, timeline, sequence)?;
        }
        File::create(self.spool.connected_marker())?;
        self.state().is_connected = true;
        Ok(connected.insert(Arc::new(store)).clone())
    }

    /// Closes a timeline unless it is the last in the store, and ends just before this segment.
    fn check_inherited(
        &self,
        store: &BackupStore,
        timeline: TimelineId,
        sequence: u64,
    ) -> Result<(), BackupError> {
        let after = format!("{timeline}/{:010}", sequence.saturating_sub(1));
        let stored = store.list(&group_folder(timeline), &after, usize::MAX)?;
        let spooled = self.spool.names();
        let own =
            || stored.iter().map(|object| object.name).filter(|name| name.timeline == timeline);
        let has_diverged = own().any(|name| {
            name.kind == ObjectKind::Segment
                && name.sequence >= sequence
                && !spooled.contains(&name)
        });
        let has_predecessor = sequence == 0 || own().any(|name| name.sequence == sequence - 1);
        if has_diverged {
            self.close(timeline, Some(0));
        } else if !has_predecessor || own().count() < stored.len() {
            // Its new segments would cover the time in which another node was the primary.
            let resumed = self.state().resumed.filter(|(resumed, _)| *resumed == timeline);
            self.close(timeline, resumed.map(|(_, sequence)| sequence));
        }
        Ok(())
    }

    fn close(&self, timeline: TimelineId, diverged_from: Option<u64>) {
        let mut state = self.state();
        state.closed.insert(timeline);
        state.diverged.extend(diverged_from.map(|sequence| (timeline, sequence)));
    }

    fn apply_retention(
        &self,
        store: &BackupStore,
        snapshot: ObjectName,
    ) -> Result<(), BackupError> {
        if self.retention_ms == 0 {
            return Ok(());
        }
        let objects = store.list(&group_folder(snapshot.timeline), "", usize::MAX)?;
        let start_ms = snapshot.unix_ms.saturating_sub(self.retention_ms);
        let expired = BackupCatalog::new(objects).expired(snapshot.timeline.group, start_ms);
        // An interruption must leave no snapshot without its segments.
        let (snapshots, segments): (Vec<_>, Vec<_>) =
            expired.into_iter().partition(|name| name.kind == ObjectKind::Snapshot);
        store.delete(&snapshots)?;
        store.delete(&segments)
    }
}

fn group_folder(timeline: TimelineId) -> String {
    timeline.group.map(String::from).unwrap_or_default()
}
