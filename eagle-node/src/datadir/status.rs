//! The `status` thread, which does the disk I/O for the admin port ([`crate::shared::status`]).
//! Once a second it reads the free space and the time of the newest snapshot, and saves new events
//! in `eagle.events`, as JSON. A node without pools has no such file.
//!
//! The saved events also show whether the last stop was clean. So a node without an admin port,
//! which has no such thread, still saves them when it starts and stops.

use std::{
    convert::Infallible,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::PathBuf,
    sync::{
        Arc,
        mpsc::{self, Receiver, RecvTimeoutError, Sender},
    },
    time::{Duration, UNIX_EPOCH},
};

use crate::{
    config::{Config, PoolMode},
    file_ops,
    import::{files::unix_ms, source::snapshot_paths},
    os::threads::spawn_named,
    shared::{
        SharedState,
        status::{
            DiskSpace, DiskStatus,
            events::{EventKind, RecentEvent},
        },
    },
};

const EVENTS_FILE: &str = "eagle.events";
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);
/// How long a shutdown waits for the last events to be saved.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// Saves the events. Its thread ends when this is dropped.
#[derive(Debug)]
pub(crate) struct StatusRecorder {
    file: EventsFile,
    /// The request that the thread stop, and its confirmation.
    thread: Option<(Sender<()>, Receiver<()>)>,
}

impl StatusRecorder {
    /// Restores the events of earlier processes, records this start, and starts the thread.
    pub(crate) fn start(
        shared: Arc<SharedState>,
        has_crashed: bool,
        has_admin_port: bool,
    ) -> io::Result<Self> {
        let config = shared.config().1;
        let path = (config.pool != PoolMode::None).then(|| config.data_dir().join(EVENTS_FILE));
        let bytes = path
            .as_ref()
            .and_then(|path| file_ops::retry(|| fs::read(path)).ok())
            .unwrap_or_default();
        let saved: Vec<RecentEvent> = serde_json::from_slice(&bytes).unwrap_or_default();
        let events = &shared.status.events;
        saved.iter().for_each(|event| events.record(event.kind, event.unix_ms, &event.text));
        if has_crashed {
            shared.status.record_crash();
            tracing::warn!(
                "The last stop was unclean: the server failed, was killed or lost power, or this \
                 folder was copied while it ran"
            );
        }
        let cause = if has_crashed { " after an unclean stop" } else { "" };
        let text = format!("Version {} started{cause}", crate::VERSION);
        events.record(EventKind::Start, shared.started_unix_ms, &text);
        let mut file = EventsFile { shared, path, saved };
        file.save();
        let thread = has_admin_port.then(|| spawn(file.clone())).transpose()?;
        Ok(Self { file, thread })
    }

    /// Records a clean shutdown, and ends the thread.
    pub(crate) fn record_stop(&mut self) {
        self.file.shared.status.events.record(EventKind::Stop, unix_ms(), "Shut down");
        let Some((stop, stopped)) = &self.thread else { return self.file.save() };
        let _ = stop.send(());
        let _ = stopped.recv_timeout(STOP_TIMEOUT);
    }
}

#[derive(Clone, Debug)]
struct EventsFile {
    shared: Arc<SharedState>,
    path: Option<PathBuf>,
    saved: Vec<RecentEvent>,
}

impl EventsFile {
    fn save(&mut self) {
        let events = self.shared.status.events.to_vec();
        // A failure is retried. The log has the events too.
        if let Some(path) = self.path.as_ref().filter(|_| events != self.saved)
            && file_ops::replace_even_if_full(
                path,
                &serde_json::to_vec(&events).expect("plain data"),
            )
            .is_ok()
        {
            self.saved = events;
        }
    }
}

fn spawn(mut file: EventsFile) -> io::Result<(Sender<()>, Receiver<()>)> {
    refresh_disks(&file.shared);
    let ((stop, stop_receiver), (stopped_sender, stopped)) =
        (mpsc::channel::<()>(), mpsc::channel());
    spawn_named("status", move || {
        while stop_receiver.recv_timeout(REFRESH_INTERVAL) == Err(RecvTimeoutError::Timeout) {
            file.save();
            refresh_disks(&file.shared);
        }
        file.save();
        let _ = stopped_sender.send(());
    })?;
    Ok((stop, stopped))
}

fn refresh_disks(shared: &SharedState) {
    let config = shared.config().1;
    let snapshot = fs::metadata(&snapshot_paths(&config)[0]).ok();
    let modified = snapshot.as_ref().and_then(|file| file.modified().ok());
    let since_epoch = modified.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let status = DiskStatus {
        snapshot_ms: since_epoch.map(|time| time.as_millis() as u64),
        snapshot_bytes: snapshot.map(|file| file.len()),
        disks: disk_space(&config),
    };
    if *shared.status.disk.load() != status {
        let Ok(()) = shared.status.disk.update(|_| Ok::<_, Infallible>(status.clone()));
    }
}

/// The writable file systems of the data, its pools and its snapshots, each under its first path.
/// One that reports no size would look full, and is left out.
fn disk_space(config: &Config) -> Vec<DiskSpace> {
    let (dir, mut devices) = (config.data_dir(), std::collections::BTreeSet::new());
    let others = config.pool_dirs.iter().map(|name| dir.join(name));
    let others = others.chain([config.working_dir().join(&config.snapshot_dir)]);
    let measure = |path: PathBuf| {
        let stats = rustix::fs::statvfs(&path).ok()?;
        let is_writable = !stats.f_flag.contains(rustix::fs::StatVfsMountFlags::RDONLY);
        (is_writable && stats.f_blocks > 0 && devices.insert(fs::metadata(&path).ok()?.dev())).then(
            || DiskSpace {
                path: path.display().to_string(),
                free_bytes: stats.f_bavail * stats.f_frsize,
                total_bytes: stats.f_blocks * stats.f_frsize,
            },
        )
    };
    std::iter::once(dir.to_owned()).chain(others).filter_map(measure).collect()
}
