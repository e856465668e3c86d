//! Planned and unplanned changes of a group's primary.

use super::fixture::{Connection, LONG_TIMEOUT, SHORT_TIMEOUT, TestGroup, show, words};

/// An idle client, a subscriber and a blocked client.
fn waiting_clients(group: &TestGroup, node: usize) -> [Connection; 3] {
    let [mut idle, mut subscriber, mut blocked] = [(); 3].map(|()| group.connect(node));
    idle.text("PING");
    subscriber.text("SUBSCRIBE news");
    blocked.text("PING");
    blocked.send(&[words("BLPOP jobs 0")]);
    [idle, subscriber, blocked]
}

#[test]
fn failover_hands_over_and_closes_the_clients_of_the_old_primary() {
    // A client of another replica keeps its connection.
    let group = TestGroup::formed(&LONG_TIMEOUT);
    let mut clients: Vec<_> = (0..8).flat_map(|_| waiting_clients(&group, 0)).collect();
    let mut replica_client = group.connect(1);
    assert_eq!(replica_client.text("PING"), "PONG");
    assert_eq!(group.call(0, "SET k before"), "OK");
    group.fail_over([0, 2], "PING");
    assert!(clients.iter_mut().all(Connection::is_closed_by_server));
    assert_eq!(group.on_primary("GET k"), (2, "before".to_owned()));
    assert_eq!(group.on_primary("SET k after").1, "OK");
    assert!(group.call(0, "SET k lost").starts_with("READONLY"));
    group.wait_for_reply(0, "GET k", "after");
    assert_eq!(replica_client.text("PING"), "PONG");

    // The client that asks for it gets its reply before it is closed.
    group.wait_for("OK for FAILOVER", || (group.on_primary("FAILOVER").1 == "OK").then_some(()));
    assert_eq!(group.on_primary("GET k").1, "after");
}

#[test]
fn a_handover_waits_for_replies_that_a_slow_disk_holds_back() {
    // The replicas have the pop before the primary has synced it, so its element would be lost.
    for is_blocked in [false, true] {
        let options = ["--pool", "file", "--sync", "always", "--shards", "1"];
        let debug = ["--enable-debug-command", "yes"];
        let group = TestGroup::formed(&[&LONG_TIMEOUT[..], &options, &debug].concat());
        let (mut consumer, mut producer) = (group.connect(0), group.connect(0));
        let producer_id = producer.text("CLIENT ID");
        if is_blocked {
            consumer.send(&[words("BLPOP jobs 0")]);
            group.wait_for_reply(0, "INFO clients", "blocked_clients:1");
        } else {
            assert_eq!(producer.text("RPUSH jobs job"), "1");
        }
        assert_eq!(group.call(0, "DEBUG STORAGE DELAY-SYNC 1000"), "OK");
        match is_blocked {
            true => producer.send(&[words("RPUSH jobs job")]),
            false => consumer.send(&[words("BLPOP jobs 0")]),
        };
        group.wait_for_reply(0, "INFO commandstats", "cmdstat_rpush:calls=1,");
        group.wait_for_reply(0, "INFO commandstats", "cmdstat_blpop:calls=1,");
        // Then only the consumer's reply can delay the handover.
        assert_eq!(group.call(0, &format!("CLIENT KILL ID {producer_id}")), "1");
        group.fail_over([0, 1], "PING");
        assert_eq!(consumer.reply().as_ref().map(show).as_deref(), Some("jobs job"));
        assert_eq!(group.on_primary("LLEN jobs"), (1, "0".to_owned()));
    }
}

#[test]
fn a_handover_delivers_the_reply_that_a_running_script_has_set_aside() {
    // The script only reads, so the handover does not wait for it.
    let threshold = ["--busy-reply-threshold", "3600000"];
    let group = TestGroup::formed(&[&LONG_TIMEOUT[..], &threshold].concat());
    let mut consumer = group.connect(0);
    assert_eq!(consumer.text("RPUSH jobs job"), "1");
    consumer.send(&[["LPOP", "jobs", "1"], ["EVAL_RO", "while true do end", "0"]]);
    group.wait_for_reply(0, "LLEN jobs", "0");
    group.fail_over([0, 1], "PING");
    assert_eq!(consumer.reply().as_ref().map(show).as_deref(), Some("job"));
    assert!(consumer.is_closed_by_server());
}

#[test]
fn clients_that_continue_to_send_read_their_replies_after_a_handover() {
    // An element fits the server's socket buffer, but not the client's. A reset would drop it.
    let group = TestGroup::formed(&[&LONG_TIMEOUT[..], &["--shards", "1"]].concat());
    let (mut producer, job) = (group.connect(0), "j".repeat(400_000));
    // These are more than may linger after an error.
    let mut consumers: Vec<_> = (0..40).map(|_| group.connect(0)).collect();
    for consumer in &mut consumers {
        producer.request(&["RPUSH", "jobs", &job]);
        consumer.send(&[words("LPOP jobs")]);
    }
    group.wait_for_reply(0, "EXISTS jobs", "0");
    group.fail_over([0, 1], "PING");
    assert!(producer.is_closed_by_server());
    group.wait_for_reply(0, "ROLE", "slave");
    for consumer in &mut consumers {
        consumer.send(&[words("PING")]);
        assert_eq!(consumer.reply().map(|reply| show(&reply).len()), Some(job.len()));
    }
}

#[test]
fn a_failed_disk_does_not_delay_a_handover() {
    // The reply to this client never comes, and the client does not close its socket.
    let options = ["--pool", "file", "--sync", "always", "--enable-debug-command", "yes"];
    let group = TestGroup::formed(&[&LONG_TIMEOUT[..], &options, &["--shards", "1"]].concat());
    let mut writer = group.connect(0);
    assert_eq!(writer.text("SET k before"), "OK");
    assert_eq!(group.call(0, "DEBUG STORAGE FAIL-SYNC 5"), "OK");
    assert_ne!(writer.text("SET k after"), "OK");
    group.wait_for("the handover", || {
        let reply = group.call(0, "FAILOVER TIMEOUT 20000");
        assert!(!reply.contains("take too long"), "{reply}");
        group.call(0, "ROLE").starts_with("slave").then_some(())
    });
}

#[test]
fn replicas_get_no_part_of_a_script_whose_disk_fails() {
    // One of the two shards refuses its write, whereas the other would accept its own.
    const SCRIPT: &str = "repeat local a, b = redis.pcall('incr', KEYS[1]), \
        redis.pcall('incr', KEYS[2]) until type(a) == 'table' or type(b) == 'table'";
    let options = "--pool file --sync always --enable-debug-command yes \
        --busy-reply-threshold 3600000";
    let options: Vec<_> = LONG_TIMEOUT.into_iter().chain(options.split(' ')).collect();
    for (core, fails_first) in [(0, false), (1, false), (1, true)] {
        let group = TestGroup::formed(&options);
        let fail = || {
            assert_eq!(group.call(0, &format!("DEBUG STORAGE FAIL-SYNC 5 {core}")), "OK");
            let replies = ["SET c 1", "SET d 1"].map(|command| group.call(0, command));
            assert!(replies.iter().any(|reply| reply != "OK"), "one key is on that shard");
        };
        let mut client = group.connect(0);
        fails_first.then(fail);
        client.send(&[["EVAL", SCRIPT, "2", "a", "b"]]);
        if !fails_first {
            group.wait_for_reply(0, "INFO commandstats", "cmdstat_incr:");
            fail();
        }
        assert_eq!(client.reply().is_some(), fails_first, "a partial script gets no reply");
        group.fail_over([0, 1], "PING");
        assert_eq!(group.on_primary("EXISTS a b"), (1, "0".to_owned()), "{core} {fails_first}");
    }
}

#[test]
fn a_primary_without_a_majority_closes_its_clients_and_serves_nothing() {
    // It cannot learn of a successor, so its clients would otherwise wait forever.
    let group = TestGroup::formed(&SHORT_TIMEOUT);
    let (primary, _) = group.on_primary("SET k v");
    let mut clients = waiting_clients(&group, primary);
    let others = || (0..3).filter(|node| *node != primary);
    others().for_each(|node| group.signal(node, "STOP"));
    group.wait_for_reply(primary, "ROLE", "slave");
    // Each core closes its clients when it notices the demotion, even one that has just connected.
    let call = |command| {
        let reply = || Some(group.call(primary, command)).filter(|reply| reply != "(closed)");
        group.wait_for("a reply", reply)
    };
    // On a busy machine it may have been replaced before the others stopped.
    if call("ROLE").starts_with("slave ? 0") {
        assert!(clients.iter_mut().all(Connection::is_closed_by_server));
        let reply = call("GET k");
        assert!(reply.starts_with("MASTERDOWN"), "{reply}");
        group.wait_for_reply(primary, "INFO replication", "role:slave");
    }
    assert!(call("SET k lost").starts_with("READONLY"));
    others().for_each(|node| group.signal(node, "CONT"));
    assert_eq!(group.on_primary("GET k").1, "v");
}

#[test]
fn two_nodes_with_data_and_a_witness_survive_the_loss_of_the_primary() {
    // The witness is the first of the list, which would otherwise make it the primary.
    let mut group = TestGroup::new(&["--cluster-node-timeout", "3000"], None);
    group.options[0].extend(words("--cluster-witness yes"));
    (0..3).for_each(|node| group.start(node));
    group.wait_for_voters();
    assert_eq!(group.on_primary("SET k v").1, "OK");
    assert!(group.call(0, "GET k").starts_with("MASTERDOWN This node is a witness"));
    assert!(group.call(0, "ROLE").starts_with("slave"));

    let primary = group.wait_for_replicas(1);
    group.stop(primary, "KILL");
    let (successor, value) = group.on_primary("GET k");
    assert_eq!((successor != 0, &*value), (true, "v"));
    assert!(!group.call(0, "INFO keyspace").contains("db0"));
}

#[test]
fn an_empty_node_replaces_a_primary_that_has_lost_its_disk() {
    // It is the first of the list, which must not make it found a new group.
    let mut group = TestGroup::formed(&["--cluster-node-timeout", "3000"]);
    assert_eq!(group.on_primary("SET k v").1, "OK");
    let lost = group.wait_for_replicas(2);
    let id = group.call(lost, "CLUSTER MYID");
    group.stop(lost, "KILL");
    group.lose_disk(lost);
    group.start(lost);
    assert_eq!(group.on_primary("GET k").1, "v");
    group.wait_for_replicas(2);
    group.wait_for_reply(lost, "GET k", "v");
    group.wait_for("the old node is forgotten", || {
        (!group.status(lost).contains(&id)).then_some(())
    });
}

#[test]
fn a_former_primary_keeps_the_connection_of_a_reader() {
    // It closes that of a writer, which should look for the new primary.
    let group = TestGroup::formed(&LONG_TIMEOUT);
    let primary = group.wait_for_replicas(2);
    group.wait_for_reply(primary, "FAILOVER", "OK");
    group.wait_for_reply(primary, "ROLE", "slave");
    group.wait_for("a connection outlasts PFCOUNT", || {
        let mut client = group.connect(primary);
        client.call("PFCOUNT key")?;
        client.call("PING")
    });
}
