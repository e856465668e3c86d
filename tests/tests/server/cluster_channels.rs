//! Tests Pub/Sub in a cluster of real nodes: messages reach subscribers on all nodes, and a shard
//! channel belongs to the owner of its slot.

use std::{
    io::ErrorKind,
    thread,
    time::{Duration, Instant},
};

use eagle_resp::RespValue;
use eagle_shard::slot::SlotId;
use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, TestCluster, text},
    raw_client::RawClient,
    wait::wait_until,
};

const SETTINGS: [&str; 4] = ["--pool", "none", "--shards", "2"];

/// Connects to a node and subscribes with this command.
fn subscriber(cluster: &TestCluster, node: usize, args: &[&str]) -> RawClient {
    let mut conn = cluster.connect(node);
    let reply = conn.call(args);
    assert!(
        matches!(&reply, RespValue::Array(parts) if parts[2] == RespValue::Integer(1)),
        "{reply:?}"
    );
    conn
}

/// The last part of the next message.
fn message(conn: &mut RawClient) -> String {
    match conn.reply().expect("a message") {
        RespValue::Array(parts) => text(parts.last().expect("a message has parts")),
        other => panic!("{other:?}"),
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn a_message_reaches_the_clients_of_all_nodes() {
    // Clients of all nodes publish concurrently. Each subscriber gets all messages, in order per
    // publisher. The replies count the subscribers on the publisher's node.
    const MESSAGES: usize = 2000;
    let cluster = TestCluster::start(3, &SETTINGS);
    cluster.create(3);
    let mut listeners: Vec<RawClient> =
        (0..3).map(|node| subscriber(&cluster, node, &["SUBSCRIBE", "news"])).collect();
    listeners.push(subscriber(&cluster, 2, &["PSUBSCRIBE", "n?ws"]));
    thread::scope(|scope| {
        for node in 0..3 {
            let mut conn = cluster.connect(node);
            scope.spawn(move || {
                let counted = RespValue::Integer(if node == 2 { 2 } else { 1 });
                for number in 0..MESSAGES {
                    let text = format!("{node} {number}");
                    conn.send(&[b"PUBLISH", b"news", text.as_bytes()]);
                }
                assert!((0..MESSAGES).all(|_| conn.reply().expect("a reply") == counted));
            });
        }
        for subscriber in &mut listeners {
            scope.spawn(move || {
                let mut next = [0; 3];
                while next != [MESSAGES; 3] {
                    let text = message(subscriber);
                    let (node, number) = text.split_once(' ').expect("two numbers");
                    let node: usize = node.parse().expect("a node");
                    assert_eq!(number, next[node].to_string(), "of node {node}");
                    next[node] += 1;
                }
            });
        }
    });
    assert!(cluster.nodes[0].cluster_info("stats_messages_publish_sent").parse().unwrap_or(0) > 0);
    assert!(
        cluster.nodes[1].cluster_info("stats_messages_publish_received").parse().unwrap_or(0) > 0
    );
}

#[test]
#[ignore = "needs redis-cli"]
fn a_node_that_does_not_read_holds_up_nobody() {
    // One node is suspended while more is published than its link may buffer. The others receive
    // everything. When it resumes, the suspended node closes its subscriber, and serves new ones.
    const MEGABYTES: usize = 96;
    let cluster = TestCluster::start(3, &SETTINGS);
    cluster.create(3);
    let mut reads = subscriber(&cluster, 1, &["SUBSCRIBE", "news"]);
    let mut stopped = subscriber(&cluster, 2, &["SUBSCRIBE", "news"]);
    let (mut publisher, long) = (cluster.connect(0), vec![b'x'; 1 << 20]);
    publisher.command(&[b"PUBLISH", b"news", b"first"]);
    assert_eq!([&mut reads, &mut stopped].map(message), ["first", "first"]);
    cluster.nodes[2].process.signal("STOP");
    for _ in 0..MEGABYTES {
        assert_eq!(publisher.command(&[b"PUBLISH", b"news", &long]), RespValue::Integer(0));
        assert_eq!(message(&mut reads).len(), long.len());
    }
    let field = "total_cluster_links_buffer_limit_exceeded";
    let info = text(&publisher.call(&["CLUSTER", "INFO"]));
    assert!(info.contains(field) && !info.contains(&format!("{field}:0")), "{info}");
    cluster.nodes[2].process.signal("CONT");
    let end = std::iter::repeat_with(|| stopped.reply()).find_map(Result::err).expect("an error");
    assert!(!matches!(end.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut), "{end}");
    // It may learn of several losses.
    wait_until("a new subscriber gets a message", || {
        let mut back = cluster.connect(2);
        back.send(&[b"SUBSCRIBE", b"b"]);
        back.reply().is_ok() && {
            publisher.command(&[b"PUBLISH", b"b", b"back"]);
            back.reply().is_ok()
        }
    });
}

#[test]
fn a_node_that_was_reset_publishes_under_its_new_id() {
    // Nodes accept messages only from members.
    let cluster = TestCluster::start(2, &SETTINGS);
    let reset = || assert_eq!(text(&cluster.connect(1).call(&["CLUSTER", "RESET", "HARD"])), "OK");
    let meet = || cluster.meet(0, 1);
    for step in [&meet as &dyn Fn(), &reset, &meet] {
        step();
        cluster.connect(1).call(&["PUBLISH", "news", "early"]);
    }
    let mut subscriber = subscriber(&cluster, 0, &["SUBSCRIBE", "news"]);
    let deadline = Instant::now() + CLUSTER_TIMEOUT;
    // Between the two MEETs it is not a member. What it published after the second may still be in
    // flight when the subscriber connects.
    while subscriber.has_no_input() || message(&mut subscriber) != "late" {
        assert!(Instant::now() < deadline, "{}", cluster.nodes[0].process.log());
        cluster.connect(1).call(&["PUBLISH", "news", "late"]);
        thread::sleep(Duration::from_millis(20));
    }
}

#[test]
#[ignore = "needs redis-cli"]
fn a_shard_channel_moves_with_its_slot() {
    // The old owner unsubscribes its clients, which then subscribe at the new owner.
    let cluster = TestCluster::start(3, &SETTINGS);
    cluster.create(3);
    let ids: Vec<String> = (0..3).map(|node| cluster.id(node)).collect();
    let slot = SlotId::of(b"news");
    let owner = (0..3)
        .find(|node| {
            cluster.connect(*node).call(&["SPUBLISH", "news", "x"]) == RespValue::Integer(0)
        })
        .expect("a node has the slot");
    let mut old = subscriber(&cluster, owner, &["SSUBSCRIBE", "news"]);
    assert_eq!(cluster.connect(owner).call(&["SPUBLISH", "news", "first"]), RespValue::Integer(1));
    assert_eq!(message(&mut old), "first");
    let (from, to) = cluster.move_slot(&ids, slot, 1).expect("all know the owner");
    assert_eq!(from, owner);
    let bulk = |word: &str| RespValue::Bulk(word.into());
    let over = RespValue::Array(vec![bulk("sunsubscribe"), bulk("news"), RespValue::Integer(0)]);
    assert_eq!(old.reply().expect("a message"), over);
    let moved = text(&cluster.connect(from).call(&["SPUBLISH", "news", "x"]));
    assert!(moved.starts_with("MOVED"), "{moved}");
    let mut new = subscriber(&cluster, to, &["SSUBSCRIBE", "news"]);
    assert_eq!(cluster.connect(to).call(&["SPUBLISH", "news", "second"]), RespValue::Integer(1));
    assert_eq!(message(&mut new), "second");
}

#[test]
#[ignore = "needs redis-cli"]
fn a_replica_serves_the_shard_channels_of_its_primary() {
    // Of the three primaries and their replicas, two accept the channel, and both deliver.
    let cluster = TestCluster::start(6, &SETTINGS);
    cluster.create_with_replicas(1);
    let is_replica = |node: usize| cluster.info_field(node, "role") == "slave";
    wait_until("the replicas have synced", || {
        (0..6).filter(|node| is_replica(*node) && cluster.is_link_up(*node)).count() == 3
    });
    let mut subscribers = Vec::new();
    wait_until("a primary and its replica accept the channel", || {
        subscribers = Vec::from_iter((0..6).map(|node| (node, cluster.connect(node))));
        subscribers
            .retain_mut(|(_, it)| matches!(it.call(&["SSUBSCRIBE", "a"]), RespValue::Array(_)));
        subscribers.len() == 2
    });
    let (primary, _) = subscribers.iter().find(|(node, _)| !is_replica(*node)).expect("a primary");
    assert_eq!(cluster.connect(*primary).call(&["SPUBLISH", "a", "hi"]), RespValue::Integer(1));
    subscribers.iter_mut().for_each(|(_, it)| assert_eq!(message(it), "hi"));
}

#[test]
fn a_restarted_node_gets_the_messages_since_its_start() {
    // The link to it has failed just before, and waits for its next attempt.
    let mut cluster = TestCluster::start(3, &SETTINGS);
    (1..3).for_each(|node| cluster.meet(0, node));
    cluster.await_agreement();
    let mut publisher = cluster.connect(0);
    cluster.nodes[1].process.signal("KILL");
    cluster.nodes[1].process.wait(CLUSTER_TIMEOUT).expect("it ends");
    publisher.call(&["PUBLISH", "other", "nobody listens"]);
    cluster.nodes[1].start_again();
    let mut reader = subscriber(&cluster, 1, &["SUBSCRIBE", "news"]);
    publisher.call(&["PUBLISH", "news", "first"]);
    assert_eq!(message(&mut reader), "first");
}

#[test]
fn other_nodes_get_the_messages_of_different_clients_in_order() {
    // Clients of all cores publish one after the other, while a transaction waits for its sync.
    let options = "--shards 4 --pool file --sync always --enable-debug-command yes";
    let cluster = TestCluster::start(2, &Vec::from_iter(options.split(' ')));
    cluster.meet(0, 1);
    let (mut writer, mut clients) = (cluster.connect(0), [(); 8].map(|()| cluster.connect(0)));
    writer.call(&["CLUSTER", "ADDSLOTSRANGE", "0", "16383"]);
    cluster.await_agreement();
    wait_until("it serves", || text(&writer.call(&["SET", "a", "0"])) == "OK");
    let mut reader = subscriber(&cluster, 1, &["SUBSCRIBE", "room"]);
    writer.call(&["DEBUG", "STORAGE", "DELAY-SYNC", "200"]);
    writer.write(b"MULTI\r\nSET a 1\r\nPUBLISH room own\r\nEXEC\r\n").expect("it reads");
    wait_until("it has published", || {
        text(&clients[0].call(&["INFO", "commandstats"])).contains("publish")
    });
    let texts = Vec::from_iter((0..clients.len()).map(|nth| nth.to_string()));
    for (client, text) in clients.iter_mut().zip(&texts) {
        client.call(&["PUBLISH", "room", text]);
    }
    assert_eq!(message(&mut reader), "own");
    assert_eq!(Vec::from_iter(texts.iter().map(|_| message(&mut reader))), texts);
}
