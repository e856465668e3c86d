//! A backup without keys follows its server to another data set.
//!
//! A new server claims its backup while it is still empty, and may get its data later by
//! `REPLICAOF`. Such a backup has nothing that the new data could displace.

use std::io;

use eagle_shard::rdb::snapshot::RdbItem;

use super::SpoolUploader;
use crate::{
    backup::{
        catalog::BackupCatalog,
        claim::{ClaimHistory, transfer},
        error::BackupError,
        reader::{BackupReader, ReadProgress, WriteScanner},
        segment::read_records,
        store::BackupStore,
    },
    topology::GroupId,
};

impl SpoolUploader {
    /// Transfers the backup to this node's data set, if the node has claimed it last and it has no
    /// key. Returns whether it did.
    pub(super) fn adopt_empty_backup(
        &self,
        store: &BackupStore,
        history: &ClaimHistory,
    ) -> Result<bool, BackupError> {
        let record = self.shared.data_set.record();
        let own = history.head().filter(|head| record.former_claim == Some(head.nonce));
        let Some(group) = own.map(|head| head.group) else { return Ok(false) };
        let is_empty = match check_no_keys(store, group) {
            Err(error @ (BackupError::Store(_) | BackupError::Unavailable(_))) => {
                return Err(error);
            }
            result => result.is_ok(),
        };
        if is_empty {
            transfer(store, group, record.id, false)?;
            tracing::info!("The backup has no keys, so it continues with this server's new data");
        }
        self.shared.data_set.update(|record| record.former_claim = None)?;
        Ok(is_empty)
    }
}

/// Reads the backup, and fails at its first key or damage.
fn check_no_keys(store: &BackupStore, group: Option<GroupId>) -> Result<(), BackupError> {
    let reader = BackupReader { store, progress: &NoProgress };
    let check = |has_key: bool| if has_key { Err(io::Error::other("a key")) } else { Ok(()) };
    for timeline in BackupCatalog::load(store, group)?.of_group(group) {
        for &snapshot in &timeline.snapshots {
            let visit = |item: &RdbItem| check(matches!(item, RdbItem::Key(_)));
            reader.read_snapshot(snapshot, &mut io::sink(), visit)?;
        }
        let spans: Vec<_> = timeline.runs.iter().map(|run| run.span_from(0)).collect();
        reader.read_segments(&spans, |name, bytes| {
            let mut scanner = WriteScanner::new(name);
            read_records(name, bytes, |record| {
                scanner.scan(record, |write| check(!write.keys().is_empty()))
            })
        })?;
    }
    Ok(())
}

struct NoProgress;

impl ReadProgress for NoProgress {
    fn expect(&self, _: u64) {}
    fn advance(&self, _: u64) {}
}
