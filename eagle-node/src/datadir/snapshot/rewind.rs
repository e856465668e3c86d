//! The snapshot thread's part in a rewind ([`crate::replication::rewind`]): it writes the payload
//! into a temporary file.

use std::io;

use eagle_shard::DamagedKey;

use super::{FrozenShards, SnapshotOutput, SnapshotWriter, create_snapshot_dir};
use crate::{
    config::Config,
    os::temp_file,
    replication::{
        primary::WrittenRdb,
        rewind::{changed_keys::ChangedKeys, payload::RewindSnapshot},
    },
    shared::replication::replicas::SyncFormats,
};

impl SnapshotWriter {
    /// Writes the payload of the rewind that waits for this snapshot. `None` if a full sync is
    /// needed instead.
    pub(super) fn write_rewind(
        &self,
        snapshot_id: u64,
        cuts: &mut FrozenShards,
        config: &Config,
    ) -> io::Result<Option<WrittenRdb>> {
        let send = |event| self.replicas.send(event);
        let changed = match ChangedKeys::collect(send, snapshot_id, &cuts.catalog) {
            Ok(changed) => changed,
            Err(reason) => {
                tracing::info!("The former primary needs a full sync: {reason}");
                return Ok(None);
            }
        };
        let output = SnapshotOutput {
            file: temp_file::create_in(create_snapshot_dir(config, true)?)?,
            is_durable: false,
            unsynced_bytes: 0,
            abort_signals: cuts.abort_signals.clone(),
            snapshot_id,
            shared: &self.shared,
        };
        let snapshot = RewindSnapshot {
            shards: cuts.shards.make_contiguous(),
            positions: &cuts.positions,
            taken_at: cuts.taken_at,
            memory_bytes: cuts.memory_bytes,
        };
        let written = snapshot.write_payload(&changed, &self.shared, output);
        let error = written.as_ref().err().and_then(io::Error::get_ref);
        if let Some(key) = error.and_then(|error| error.downcast_ref::<DamagedKey>()) {
            tracing::info!("The former primary needs a full sync: {key}");
            return Ok(None);
        }
        let (SnapshotOutput { file, .. }, required_features) = written?;
        let len = file.metadata()?.len();
        Ok(Some(WrittenRdb {
            formats: SyncFormats::REWIND,
            file,
            len,
            required_features,
            lacks_keys: false,
        }))
    }
}
