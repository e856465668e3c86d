//! Simulates the threads that write and load the payload of a rewind. The server's code selects the
//! keys and serializes them.

use std::{collections::VecDeque, sync::Arc, time::Instant};

use eagle_node::{
    replication::{
        primary::{ReplEvent, ReplicationSource, WrittenRdb},
        rewind::{changed_keys::ChangedKeys, payload::RewindSnapshot},
    },
    shared::replication::{key_list::decode_keys, replicas::SyncFormats},
};
use eagle_shard::FrozenShard;

use crate::{
    raw_client::encode,
    sim::{SimNode, group::member::snapshot_file, link::for_each_key},
};

/// Creates a primary's journal for its first replica, and finishes a snapshot that a rewind waits
/// for. Returns whether there was one.
pub(crate) fn serve(sim: &mut SimNode, replicas: &mut ReplicationSource, now: Instant) -> bool {
    let shared = Arc::clone(sim.cores[0].shared());
    if !shared.replicas.status().1.is_empty() {
        sim.rewind_files.create_journal(&shared);
    }
    let Some((number, mut frozen)) = sim.process.rewind_snapshot.take() else { return false };
    frozen.shards.iter_mut().for_each(FrozenShard::include_expired);
    let mut files = Vec::new();
    let send = |event| replicas.handle_event(event, now);
    if let Ok(changed) = ChangedKeys::collect(send, number, &frozen.catalog) {
        let snapshot = RewindSnapshot {
            shards: &mut frozen.shards,
            positions: &frozen.positions,
            taken_at: frozen.taken_at,
            memory_bytes: 0,
        };
        let payload = snapshot.write_payload(&changed, &shared, Vec::new()).map(|(bytes, _)| bytes);
        let file = snapshot_file(&payload.expect("writing to a vector cannot fail"));
        files.push(WrittenRdb { formats: SyncFormats::REWIND, ..file });
    }
    if shared.replicas.sync_formats() != SyncFormats::REWIND {
        files.push(snapshot_file(&frozen.serialize(&shared)));
    }
    shared.snapshots.end_for_full_sync();
    replicas.handle_event(ReplEvent::SnapshotWritten(number, Some(files)), now);
    true
}

/// The requests that load a payload: first the deletions, then the RDB.
pub(crate) fn load_requests(payload: &[u8]) -> Result<VecDeque<Vec<u8>>, String> {
    let (list, rdb) = payload
        .split_first_chunk()
        .and_then(|(len, rest)| rest.split_at_checked(u64::from_le_bytes(*len) as usize))
        .ok_or("the payload of a rewind is truncated")?;
    let keys = decode_keys(list).ok_or("the key list of a rewind is damaged")?;
    let mut deletions: Vec<_> = keys
        .map(|(db, key)| (db.0.to_string().into_bytes(), key.to_vec(), encode(&[b"UNLINK", key])))
        .collect();
    let (mut values, mut db) = (Vec::new(), b"0".to_vec());
    for_each_key(rdb, |args| match args {
        [b"SELECT", number] => db = number.to_vec(),
        _ => values.push((db.clone(), args[1].to_vec(), encode(args))),
    })?;
    // The payload has the order of a hash set, which the seed does not determine.
    deletions.sort();
    values.sort_by_cached_key(|(db, key, _)| (db.clone(), key.clone()));
    let mut requests = VecDeque::from([encode(&[b"FUNCTION", b"FLUSH"])]);
    let mut selected = Vec::new();
    for (db, _, request) in deletions.into_iter().chain(values) {
        requests.extend((db != selected).then(|| encode(&[b"SELECT", &db])));
        requests.push_back(request);
        selected = db;
    }
    Ok(requests)
}
