//! Writes a snapshot into a socket from which the backup uploads it, without a file.

use std::{
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
    sync::atomic::Ordering,
};

use eagle_shard::rdb::RdbFormat;

use super::{CANCEL_POLL_INTERVAL, FrozenShards, RdbContent, SnapshotWriter};
use crate::{config::Config, replication::primary::ReplEvent};

impl SnapshotWriter {
    pub(super) fn write_stream(
        &self,
        snapshot_id: u64,
        cuts: &mut FrozenShards,
        config: &Config,
    ) -> io::Result<()> {
        if self.shared.integrity.backup_omits_keys.load(Ordering::Acquire) {
            cuts.omit_damaged_keys();
        }
        let (reader, writer) = UnixStream::pair()?;
        writer.set_write_timeout(Some(CANCEL_POLL_INTERVAL))?;
        let [reader, writer] = [reader, writer].map(|socket| OwnedFd::from(socket).into());
        self.replicas.send(ReplEvent::SnapshotStreaming(snapshot_id, reader));
        let content = RdbContent {
            format: if cuts.has_field_expiry() { RdbFormat::Redis } else { RdbFormat::Plain },
            target: None,
            types: &cuts.registered_types(),
            has_functions: true,
            has_keys: true,
            is_slot_subset: false,
            is_last: true,
        };
        self.write_file(snapshot_id, cuts, content, config, writer, false).map(drop)
    }
}
