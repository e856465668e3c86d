//! The last snapshot, the backup to `backup-url`, free disk space and recent events, for `/health`
//! and the metrics.

use eagle_shard::compact_sort::CompactSort;
use serde_json::{Value, json};

use super::{AdminAccess, AdminView, exposition::MetricsWriter};
use crate::shared::{replication::backup::BackupState, status::events::EventKind};

const BACKUP_STATES: [BackupState; 6] = [
    BackupState::Off,
    BackupState::Starting,
    BackupState::Ok,
    BackupState::Failing,
    BackupState::Standby,
    BackupState::Foreign,
];

/// The fields `snapshot`, `backup`, `disks` and `events` of `/health`.
pub(super) fn health(view: &AdminView, access: AdminAccess) -> Value {
    let (status, snapshots) = (&view.shared.status, &view.shared.snapshots);
    let (disk, backup) = (status.disk.load(), view.shared.backup.load());
    let known = |unix_ms: u64| (unix_ms > 0).then_some(unix_ms);
    let age_s = |unix_ms: u64| view.now.unix.0.saturating_sub(unix_ms) / 1000;
    let mut events = status.events.to_vec();
    events.compact_sort_by_key(|event| event.unix_ms);
    events.reverse();
    for event in &mut events {
        match event.kind {
            EventKind::Flush if !access.shows_clients() => {
                event.text = "FLUSHALL or FLUSHDB. A login shows the client".into();
            }
            // The error of an import may name a key.
            EventKind::Warning => event.text = access.error_text(&event.text).to_owned(),
            EventKind::Flush | EventKind::Start | EventKind::Stop | EventKind::Role => {}
        }
    }
    let snapshot_error = status.snapshot_error.load();
    json!({
        "snapshot": {
            "unix_ms": disk.snapshot_ms,
            "age_s": disk.snapshot_ms.map(age_s),
            "bytes": disk.snapshot_bytes,
            "error": snapshots.has_failed().then(|| access.error_text(&snapshot_error)),
        },
        "backup": {
            "state": backup.state.name(),
            "from_unix_ms": known(backup.from_ms),
            "until_unix_ms": known(backup.until_ms),
            "age_s": known(backup.until_ms).map(age_s),
            "snapshot_age_s": known(backup.snapshot_ms).map(age_s),
            "spool_bytes": backup.spool_bytes,
            "error": (!backup.error.is_empty()).then(|| access.error_text(&backup.error)),
        },
        "disks": disk.disks,
        "events": events,
    })
}

pub(super) fn write(view: &AdminView, exposition: &mut MetricsWriter) {
    let (disk, backup) = (view.shared.status.disk.load(), view.shared.backup.load());
    for (name, help, ms) in [
        (
            "eagle_snapshot_timestamp_seconds",
            "When the newest snapshot file was written; 0 if there is none.",
            disk.snapshot_ms.unwrap_or(0),
        ),
        (
            "eagle_snapshot_period_seconds",
            "The planned time between snapshots, given the unsaved changes; 0 if none is planned.",
            snapshot_period_s(view).unwrap_or(0).saturating_mul(1000),
        ),
        (
            "eagle_backup_until_timestamp_seconds",
            "The latest time that the backup can restore; 0 if there is none.",
            backup.until_ms,
        ),
        (
            "eagle_backup_period_seconds",
            "The longest planned time between two uploads of the backup.",
            backup.period_ms,
        ),
    ] {
        exposition.gauge(name, help, ms as f64 / 1000.0);
    }
    let help = "Bytes of the backup that wait for their upload.";
    exposition.gauge("eagle_backup_spool_bytes", help, backup.spool_bytes as f64);
    let mut states =
        exposition.gauges("eagle_backup_state", "1 for the backup's state, 0 for the others.");
    for state in BACKUP_STATES {
        states.add(&[("state", state.name())], f64::from(u8::from(state == backup.state)));
    }
    let mut free = exposition.gauges("eagle_disk_free_bytes", "Free space of a file system.");
    disk.disks.iter().for_each(|disk| free.add(&[("path", &disk.path)], disk.free_bytes as f64));
    let mut size = exposition.gauges("eagle_disk_size_bytes", "Size of a file system.");
    disk.disks.iter().for_each(|disk| size.add(&[("path", &disk.path)], disk.total_bytes as f64));
}

fn snapshot_period_s(view: &AdminView) -> Option<u64> {
    let interval_s = Some(view.config.snapshot_interval_s).filter(|seconds| *seconds > 0);
    interval_s.into_iter().chain(view.shared.snapshots.save_point_s(&view.config.save)).min()
}
