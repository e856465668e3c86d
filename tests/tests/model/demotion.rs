//! Tests a primary that is demoted between a replica's request for a full sync and its snapshot.

use std::{
    os::unix::net::UnixStream,
    sync::{Arc, mpsc},
    time::Instant,
};

use eagle_node::{
    config::Config,
    core::replication::{ReplicaHandshake, SyncRequest},
    engine::replication::{StreamBatch, StreamEvent},
    origin::ConnId,
    replication::{
        primary::{ReplEvent, ReplicationSource, SavedBacklog},
        replica::relay::{BacklogMessage, ReplPosition, StreamChunk},
    },
    shared::SharedState,
};

fn batch(event: StreamEvent) -> ReplEvent {
    ReplEvent::Batch(StreamBatch { events: vec![(event, 0)], ..StreamBatch::default() })
}

#[test]
fn the_cut_starts_a_stream_only_if_the_replica_still_waits() {
    // If it has left, the node keeps the replication ID of its new primary, and cancels the
    // snapshot. Otherwise the cores must propagate their writes, under a new ID.
    for has_left in [true, false] {
        let (shared, now) =
            (Arc::new(SharedState::new(Config::default(), 1, 0, 0)), Instant::now());
        let position = |id: &str| ReplPosition { id: id.into(), last_write: 9, end: 9, db: 0 };
        let saved = SavedBacklog {
            position: position("own"),
            previous_id: None,
            start: 9,
            bytes: Vec::new(),
        };
        let mut source = ReplicationSource::new(shared.clone(), Box::new(|_| ()), Some(saved), now);
        let request = SyncRequest {
            conn: ConnId { index: 0, generation: 0 },
            client: 1,
            ip: String::new(),
            handshake: ReplicaHandshake::default(),
            psync_position: Some(("?".to_owned(), -1)),
        };
        let (_replica, socket) = UnixStream::pair().unwrap();
        source.handle_event(ReplEvent::ReplicaConnected(request, socket.into()), now);
        assert!(shared.replicas.is_full_sync_requested());
        let chunk = StreamChunk { start_offset: 9, bytes: Vec::new(), position: position("new") };
        for message in
            [BacklogMessage::BecomeReplica(mpsc::channel().0), BacklogMessage::Chunk(chunk)]
        {
            source.handle_event(ReplEvent::Relayed(message), now);
        }
        if has_left {
            source.handle_event(batch(StreamEvent::ReplicaDisconnected(1)), now);
        }
        source.handle_event(batch(StreamEvent::SnapshotCut(1)), now);
        assert_eq!(&*shared.replication_id.get().id == "new", has_left);
        assert_eq!(shared.snapshots.is_aborted(1), has_left);
        assert_eq!(shared.replicas.is_streaming(), !has_left);
    }
}
