//! Tests a primary that is demoted or stopped while a full sync begins, or a command runs.

use std::{
    convert::Infallible,
    os::unix::net::UnixStream,
    sync::{Arc, mpsc},
    time::Instant,
};

use eagle_node::{
    config::Config,
    core::{
        event::CoreEvent,
        replication::{ReplicaHandshake, SyncRequest},
    },
    engine::replication::{StreamBatch, StreamEvent},
    origin::ConnId,
    replication::{
        primary::{ReplEvent, ReplicationSource, SavedBacklog},
        replica::relay::{BacklogMessage, ReplPosition, StreamChunk},
    },
    shared::SharedState,
};
use eagle_shard::call::DbId;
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

/// Inline requests from a list with semicolons. `$a` and `$b` are keys of core 0, `$y` and `$z` of
/// core 1.
pub(crate) fn on_two_cores(sim: &SimNode, requests: &str) -> Vec<u8> {
    let mut requests = requests.replace("; ", "\r\n") + "\r\n";
    for (core, names) in sim.cores.iter().zip([["$a", "$b"], ["$y", "$z"]]) {
        let keys = (0..).map(|number| format!("k{number}"));
        for (name, key) in names.into_iter().zip(keys.filter(|key| core.owns_key(key.as_bytes()))) {
            requests = requests.replace(name, &key);
        }
    }
    requests.into_bytes()
}

fn count_keys(sim: &SimNode) -> usize {
    sim.cores.iter().map(|core| core.shard().len(DbId(0))).sum()
}

#[test]
fn a_transaction_runs_to_its_end_when_its_replicas_are_gone() {
    // No replica acknowledges anything. Each transaction creates three keys, and reads the first
    // in between. The demotion or the shutdown comes at each of its turns.
    let call = |command: &str| format!("redis.call('{}') ", command.replace(' ', "','"));
    let script = ["SADD $y m", "SUNIONSTORE $a $y", "SADD $z m"].map(call).concat();
    for requests in [
        "MULTI; ZINCRBY $y 1 m; ZUNIONSTORE $a 1 $y; SET $b v; EXEC".to_owned(),
        "MULTI; SET $y v; COPY $y $a; SET $b v; EXEC".to_owned(),
        "MULTI; RPUSH $y 1 2; LMOVE $y $a LEFT LEFT; SET $b v; EXEC".to_owned(),
        format!("EVAL \"{script}\" 3 $a $y $z"),
        format!("MULTI; SET $y v; MGET $y $a; EVAL \"{}\" 0; EXEC", {
            ["SET $z v", "SET $a v"].map(call).concat()
        }),
        format!("EVAL \"{}\" 0", ["SET $y v", "MGET $y $a", "MSET $a v $z v"].map(call).concat()),
    ] {
        for (turns, is_demoted) in (0..30).flat_map(|turns| [(turns, true), (turns, false)]) {
            let (mut sim, _) = primary_of_group();
            let client = sim.connect(0);
            sim.deliver_in_turn(client, &on_two_cores(&sim, &requests));
            sim.run_until(turns, |_| false);
            if is_demoted {
                demote(&mut sim);
            } else {
                sim.broadcast(|| CoreEvent::Drain);
            }
            sim.run_until(3000, |sim| count_keys(sim) == 3);
            let keys = count_keys(&sim);
            assert!(keys == 3 || keys == 0, "{keys} keys, turn {turns}, {is_demoted}: {requests}");
        }
    }
}

#[test]
fn a_reply_waits_for_the_replicas_of_what_its_steps_have_read() {
    // The steps themselves do not wait.
    for (requests, end) in [
        ("MULTI; MGET $a $y; EXEC", "$-1\r\n"),
        ("EVAL_RO \"return redis.call('EXISTS', KEYS[1], KEYS[2])\" 2 $a $y", ":0\r\n"),
        ("BLMOVE $y $a LEFT LEFT 0.01", "*-1\r\n"),
    ] {
        let (mut sim, _) = primary_of_group();
        let (writer, reader) = (sim.connect(1), sim.connect(0));
        let has_reply = |sim: &SimNode| sim.connection(reader).received.ends_with(end.as_bytes());
        sim.deliver_in_turn(writer, &on_two_cores(&sim, "RPUSH $y item; LPOP $y"));
        sim.deliver_in_turn(reader, &on_two_cores(&sim, requests));
        assert!(!sim.run_until(1000, has_reply), "{requests}");
        let is_answered = sim.run_until(1000, |sim| {
            sim.acknowledge_stream();
            has_reply(sim)
        });
        assert!(is_answered, "{requests}");
    }
}
