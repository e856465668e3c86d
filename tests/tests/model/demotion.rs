//! Tests a primary that is demoted while a full sync begins, or a command runs.

use std::{
    convert::Infallible,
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
use eagle_tests::{
    raw_client::encode,
    sim::{SimNode, SimParams},
};

use crate::replication_stream::start_stream;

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

/// A node with two cores whose replies wait for replicas, and a key of core 0.
fn primary_of_group() -> (SimNode, String) {
    let params =
        SimParams { seed: 1, cores: 2, credit: 8, ring: 4, is_durable: false, delay_max: 0 };
    let mut config = Config::default();
    config.cluster.failover_group = "group".into();
    let mut sim = SimNode::with_config(params, config);
    start_stream(&mut sim);
    sim.enable_replica_gate();
    let mut keys = (0..100).map(|number| format!("k{number}"));
    let key = keys.find(|key| sim.cores[0].owns_key(key.as_bytes())).expect("one is there");
    (sim, key)
}

fn demote(sim: &mut SimNode) {
    let Ok(()) = sim.cores[0].shared().change_config(|config| {
        let mut config = config.clone();
        "10.0.0.2 7000".clone_into(&mut config.replica.primary);
        Ok::<_, Infallible>(config)
    });
    sim.cores.iter_mut().for_each(eagle_node::core::Core::reload_config);
}

#[test]
fn a_write_on_its_way_to_a_shard_is_refused_after_a_demotion() {
    // The client's core has accepted it as a primary. No replica would get it.
    let (mut sim, key) = primary_of_group();
    let writer = sim.connect(1);
    sim.deliver_in_turn(writer, &encode(&[b"SET", key.as_bytes(), b"lost"]));
    demote(&mut sim);
    assert!(sim.run_until(5000, |sim| !sim.connection(writer).received.is_empty()));
    let received = String::from_utf8_lossy(&sim.connection(writer).received);
    assert!(received.starts_with("-READONLY"), "{received}");
}

#[test]
fn a_running_script_shows_no_unreplicated_write_after_a_demotion() {
    // It reads before or after the demotion. From core 1 it is shipped.
    let (read, pause) = ("local v = redis.call('GET', KEYS[1])", "for i = 1, 4e6 do end");
    for (core, steps) in [(1, [read, pause]), (1, [pause, read]), (0, [pause, read])] {
        let (mut sim, key) = primary_of_group();
        sim.set_shipping();
        let (writer, reader) = (sim.connect(0), sim.connect(core));
        let script = format!("{} return v", steps.join(" "));
        for (at, args) in
            [(writer, &["SET", &key, "lost"][..]), (reader, &["EVAL_RO", &script, "1", &key][..])]
        {
            sim.deliver_in_turn(at, &encode(&Vec::from_iter(args.iter().map(|it| it.as_bytes()))));
            (0..6).for_each(|_| sim.step());
        }
        assert_eq!(sim.cores[core].stats().shipped_transactions, core as u64);
        demote(&mut sim);
        let is_closed = sim.run_until(5000, |sim| sim.connection(reader).closed);
        let received = String::from_utf8_lossy(&sim.connection(reader).received);
        assert!(is_closed && received.is_empty(), "core {core}, {script}: {received}");
    }
}
