//! The directives of the backup. A client must not redirect or delete it, so `CONFIG SET` changes
//! neither its URL nor its retention.

use super::{ConfigField, DirectiveSpec, fixed, live};
use crate::config::format::ValueFormat;

const I32: i64 = i32::MAX as i64;

/// Each group of the help lists its directives in this order.
#[rustfmt::skip]
pub(super) const BACKUP: &[DirectiveSpec] = &[
    fixed("backup-url", ValueFormat::Text, "", ConfigField::Text(field!(backup.url)),
        "bucket or folder for a continuous backup, \"\" for none")
        .long("Back up snapshots and all writes to s3://BUCKET/PATH or file:///PATH. Use the same \
               URL on all nodes. The AWS_* environment variables have a bucket's endpoint and \
               credentials. \"\" is no backup."),
    live("backup-interval", ValueFormat::Seconds(0, I32), "1",
        ConfigField::U64(field!(backup.interval_s)),
        "seconds between uploads of writes, 0 for only snapshots")
        .long("Upload new writes every so many seconds. With 0, the backup has only snapshots."),
    live("backup-snapshot-interval", ValueFormat::Seconds(1, I32), "86400",
        ConfigField::U64(field!(backup.snapshot_interval_s)),
        "seconds between the snapshots of the backup")
        .long("Upload a snapshot every so many seconds. A restore replays the writes since the \
               last one."),
    fixed("backup-retention", ValueFormat::Seconds(0, I32), "604800",
        ConfigField::U64(field!(backup.retention_s)),
        "seconds for which the backup is kept, 0 for ever")
        .long("Keep what is needed to restore any time within so many seconds, and delete the \
               rest after each snapshot. 0 deletes nothing."),
    fixed("restore-if-empty", ValueFormat::Choice(&["auto", "yes", "no"]), "auto",
        ConfigField::Choice(field!(backup.restore_if_empty)),
        "whether a deployment without data restores its backup")
        .long("What a node does that starts with an empty folder, unless a node of cluster-join \
               has data. 'yes' restores the latest data of backup-url, and waits while the store \
               cannot be reached. 'no' starts empty. 'auto' starts only if the store has no backup \
               yet."),
    fixed("restore-url", ValueFormat::Text, "", ConfigField::Text(field!(backup.restore_url)),
        "another backup for restore-if-empty, \"\" for none")
        .long("The backup that restore-if-empty uses if backup-url has none, such as that of \
               another deployment. It is only read."),
    fixed("restore-until", ValueFormat::Text, "", ConfigField::Text(field!(backup.restore_until)),
        "time to restore from restore-url, \"\" for the latest")
        .long("The time up to which restore-url is restored, such as 2026-01-31T23:59:59Z. \"\" is \
               the latest."),
];
