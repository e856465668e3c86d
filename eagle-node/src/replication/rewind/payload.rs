//! What the successor sends for a rewind: the keys in which the former primary may differ, and an
//! RDB of those that exist. They are looked up one by one, so no other record is read.
//!
//! ```text
//!  length of the list 8 | list of keys | RDB
//! ```

use std::io::{self, Write};

use eagle_shard::{
    FrozenShard,
    call::UnixMs,
    rdb::{
        RdbFormat,
        format::{RdbHeader, RdbWriter, ShardCut},
    },
    slot::SlotId,
};

use super::changed_keys::ChangedKeys;
use crate::{
    replication::primary::probe::{ModuleSet, ReplicaFeatures},
    shared::{SharedState, colocation::KeyColocation, replication::key_list::encode_keys},
};

/// The snapshot from which a rewind takes its values.
pub struct RewindSnapshot<'s> {
    /// All shards, in order.
    pub shards: &'s mut [FrozenShard],
    /// The positions of their logs.
    pub positions: &'s [ShardCut],
    /// When it was taken.
    pub taken_at: UnixMs,
    /// The memory that the shards used then.
    pub memory_bytes: u64,
}

impl RewindSnapshot<'_> {
    /// Writes the payload for these keys. Also returns the features that are needed to load it.
    ///
    /// # Errors
    /// Writing has failed.
    pub fn write_payload<W: Write>(
        self,
        changed: &ChangedKeys,
        shared: &SharedState,
        mut output: W,
    ) -> io::Result<(W, ReplicaFeatures)> {
        let (keys, config) = (changed.sorted(), shared.config().1);
        let list = encode_keys(keys.iter().copied());
        output.write_all(&(list.len() as u64).to_le_bytes())?;
        output.write_all(&list)?;
        let libraries = shared.libraries.load().clone();
        let functions: Vec<&[u8]> = libraries.iter().map(|library| &library.source[..]).collect();
        let header = RdbHeader {
            format: RdbFormat::Valkey,
            target: None,
            types: &[],
            redis_version: crate::REDIS_VERSION,
            eagle_version: crate::VERSION,
            created_at: self.taken_at,
            memory_bytes: self.memory_bytes,
            functions: &functions,
            definitions: &[],
            sizes: &[],
            compresses: config.rdbcompression,
            has_checksum: config.rdbchecksum,
        };
        let mut rdb = RdbWriter::begin(output, &header);
        let (slot_map, cores) = (self.shards[0].slot_map(), self.shards.len() as u16);
        let colocation = KeyColocation::new(&config.colocated_patterns, slot_map, cores);
        let mut required = ReplicaFeatures::default();
        for (db, key) in keys {
            let shard = colocation.shard_of(key, SlotId::of(key));
            let data_type = self.shards[shard.index()].write_named((db, key), &mut rdb)?;
            required.modules.extend(data_type.map(ModuleSet::from));
        }
        Ok((rdb.finish(self.positions)?, required))
    }
}
