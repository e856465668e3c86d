//! The snapshot thread's part in a rewind ([`crate::replication::rewind`]): it writes the list of
//! the keys in which a former primary may differ, followed by an RDB of those that exist. They are
//! looked up one by one, so no other record is read.

use std::io::{self, Write as _};

use eagle_shard::{
    rdb::{
        RdbFormat,
        format::{RdbHeader, RdbWriter},
    },
    slot::SlotId,
};

use super::{FrozenShards, SnapshotOutput, SnapshotWriter, create_snapshot_dir};
use crate::{
    config::Config,
    os::temp_file,
    replication::{primary::WrittenRdb, rewind::changed_keys::ChangedKeys},
    shared::{
        colocation::KeyColocation,
        replication::{key_list::encode_keys, replicas::SyncFormats},
    },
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
        let changed = match ChangedKeys::collect(&self.replicas, snapshot_id, &cuts.catalog) {
            Ok(changed) => changed,
            Err(reason) => {
                tracing::info!("The former primary needs a full sync: {reason}");
                return Ok(None);
            }
        };
        let (keys, file) =
            (changed.sorted(), temp_file::create_in(create_snapshot_dir(config, true)?)?);
        let mut output = SnapshotOutput {
            file,
            is_durable: false,
            unsynced_bytes: 0,
            abort_signals: cuts.abort_signals.clone(),
            snapshot_id,
            shared: &self.shared,
        };
        let list = encode_keys(keys.iter().copied());
        output.write_all(&(list.len() as u64).to_le_bytes())?;
        output.write_all(&list)?;
        let libraries = self.shared.libraries.load().clone();
        let functions: Vec<&[u8]> = libraries.iter().map(|library| &library.source[..]).collect();
        let header = RdbHeader {
            format: RdbFormat::Valkey,
            redis_version: crate::REDIS_VERSION,
            eagle_version: crate::VERSION,
            created_at: cuts.taken_at,
            memory_bytes: cuts.memory_bytes,
            functions: &functions,
            definitions: &[],
            sizes: &[],
            compresses: config.rdbcompression,
            has_checksum: config.rdbchecksum,
        };
        let mut rdb = RdbWriter::begin(output, &header);
        let (slot_map, cores) = (cuts.shards[0].slot_map(), cuts.shards.len() as u16);
        let colocation = KeyColocation::new(&config.colocated_patterns, slot_map, cores);
        for (db, key) in keys {
            let shard = colocation.shard_of(key, SlotId::of(key));
            cuts.shards[shard.index()].write_named((db, key), &mut rdb)?;
        }
        let file = rdb.finish(&cuts.positions)?.file;
        let (len, required_features) = (file.metadata()?.len(), Default::default());
        Ok(Some(WrittenRdb { formats: SyncFormats::REWIND, file, len, required_features }))
    }
}
