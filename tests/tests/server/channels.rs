//! Tests the order of messages and keyspace events in the real binary, with clients on all cores.

use eagle_resp::RespValue;
use eagle_tests::{cluster::text, process::ServerProcess, raw_client::RawClient, wait::wait_until};

const ROUNDS: usize = 200;

fn node_with_events(letters: &str) -> ServerProcess {
    ServerProcess::eagledb(&["--shards", "4", "--notify-keyspace-events", letters])
}

fn connect_four(node: &ServerProcess) -> [RawClient; 4] {
    [(); 4].map(|()| RawClient::connect(node.address()))
}

/// The first and the last part of what a subscriber gets next.
fn next(subscriber: &mut RawClient) -> [String; 2] {
    let RespValue::Array(parts) = subscriber.reply().expect("a message") else {
        panic!("a subscriber only gets arrays")
    };
    [&parts[0], &parts[parts.len() - 1]].map(text)
}

#[test]
fn all_subscribers_see_one_order() {
    // Four clients publish and write at once, each in a pipeline whose order must stay.
    for letters in ["", "E$"] {
        let node = node_with_events(letters);
        let (mut readers, mut writers) = (connect_four(&node), connect_four(&node));
        for reader in &mut readers {
            reader.call(&["SUBSCRIBE", "room"]);
            reader.call(&["SUBSCRIBE", "__keyevent@0__:set"]);
        }
        let count = if letters.is_empty() { 4 } else { 8 };
        for round in 0..ROUNDS {
            for (nth, writer) in writers.iter_mut().enumerate() {
                let lines = format!("PUBLISH room {nth}\r\nSET {nth}:{round} 1\r\n");
                writer.write(lines.as_bytes()).expect("it reads");
            }
            let heard = readers.each_mut().map(|it| Vec::from_iter((0..count).map(|_| next(it))));
            assert!(heard.iter().all(|other| *other == heard[0]), "{heard:?}");
            for (nth, writer) in writers.iter_mut().enumerate() {
                let first = heard[0].iter().find(|[_, it]| it.starts_with(&nth.to_string()));
                assert_eq!(first.expect("its message")[1], nth.to_string());
                (0..2).for_each(|_| drop(writer.reply().expect("a reply")));
            }
        }
    }
}

#[test]
fn the_commands_of_a_subscriber_follow_the_events_of_earlier_writes() {
    // Each write is acknowledged before the subscriber sends its command.
    let node = node_with_events("E$");
    let (mut readers, mut writers) = (connect_four(&node), connect_four(&node));
    for round in 0..ROUNDS {
        let (reader, writer) = (&mut readers[round / 4 % 4], &mut writers[round % 4]);
        let key = format!("key:{round}");
        reader.call(&["SUBSCRIBE", "__keyevent@0__:set"]);
        for (command, reply) in [("PING", "pong"), ("UNSUBSCRIBE", "unsubscribe")] {
            writer.call(&["SET", &key, "1"]);
            reader.send(&[command.as_bytes()]);
            assert_eq!(next(reader), ["message", &key]);
            assert_eq!(next(reader)[0], reply);
        }
    }
}

#[test]
fn lost_events_close_only_their_subscribers() {
    // One command causes more bytes of events than a core queues.
    let node = node_with_events("Eg$");
    let [mut writer, mut deletions, mut by_name, mut by_pattern] = connect_four(&node);
    let keys = Vec::from_iter((0..1200).map(|nth| format!("{{a}}{nth}{}", "k".repeat(60_000))));
    keys.iter().for_each(|key| drop(writer.call(&["SET", key, "1"])));
    deletions.call(&["SUBSCRIBE", "__keyevent@0__:del"]);
    by_name.call(&["SUBSCRIBE", "__keyevent@0__:set"]);
    by_pattern.call(&["PSUBSCRIBE", "__keyevent@*__:set"]);
    let request = Vec::from_iter(["DEL"].into_iter().chain(keys.iter().map(String::as_str)));
    assert_eq!(writer.call(&request), RespValue::Integer(1200));
    assert!(keys.iter().any(|_| deletions.reply().is_err()));
    writer.call(&["SET", "last", "1"]);
    assert_eq!([next(&mut by_name), next(&mut by_pattern)].map(|[_, key]| key), ["last"; 2]);
}

#[test]
fn a_full_sync_publishes_no_events() {
    // The replica's first event is that of a later write.
    let (primary, replica) = (node_with_events(""), node_with_events("EA"));
    let mut writer = RawClient::connect(primary.address());
    let [mut admin, mut reader, ..] = connect_four(&replica);
    writer.call(&["MSET", "a", "1", "b", "2", "c", "3", "d", "4"]);
    reader.call(&["PSUBSCRIBE", "__keyevent@0__:*"]);
    admin.call(&["REPLICAOF", "127.0.0.1", &primary.address().port().to_string()]);
    eagle_tests::wait::wait_until("it has synced", || {
        admin.call(&["DBSIZE"]) == RespValue::Integer(4)
    });
    writer.call(&["SET", "later", "1"]);
    assert_eq!(next(&mut reader), ["pmessage", "later"]);
}

#[test]
fn the_events_of_a_transaction_are_in_the_order_of_its_commands() {
    // Its keys are on all shards, and it publishes a message in between.
    for lends in ["yes", "no"] {
        let options = ["--shards", "4", "--notify-keyspace-events", "E$", "--lend-cores", lends];
        let node = ServerProcess::eagledb(&options);
        let [mut subscriber, mut writer, ..] = connect_four(&node);
        subscriber.call(&["PSUBSCRIBE", "*"]);
        let line =
            |nth| if nth == 9 { format!("PUBLISH room {nth}") } else { format!("SET {nth} 1") };
        let lines = String::from_iter((0..20).map(|nth| line(nth) + "\r\n"));
        for _ in 0..ROUNDS {
            writer.write(format!("MULTI\r\n{lines}EXEC\r\n").as_bytes()).expect("it reads");
            (0..20).for_each(|nth| assert_eq!(next(&mut subscriber)[1], nth.to_string()));
            (0..22).for_each(|_| drop(writer.reply().expect("a reply")));
        }
    }
}

#[test]
fn a_subscriber_hears_only_of_a_write_that_is_acknowledged() {
    // The second sync of each case fails. A subscriber that misses something is closed.
    let script = "redis.call('PUBLISH','room',1) redis.call('MSET','a',1,'b',1,'c',1)";
    for options in
        [&["--shards", "1"][..], &["--shards", "4"], &["--shards", "4", "--lend-cores", "no"]]
    {
        for (channel, lines) in [
            ("__keyevent@0__:set", "SET a 1".to_owned()),
            ("__keyspace@0__:a", "MSET a 1 b 1 c 1".to_owned()),
            ("room", "MULTI\r\nPUBLISH room 1\r\nSET a 1\r\nSET b 1\r\nEXEC".to_owned()),
            ("room", format!("EVAL \"{script}\" 3 a b c")),
        ] {
            let own =
                "--pool file --sync always --enable-debug-command yes --notify-keyspace-events";
            let own =
                Vec::from_iter(own.split(' ').chain([if channel == "room" { "" } else { "KE$" }]));
            let node = ServerProcess::eagledb(&[options, &own].concat());
            let [mut subscriber, mut writer, mut admin, _] = connect_four(&node);
            subscriber.call(&["SUBSCRIBE", channel]);
            let mut write = || {
                writer.write(format!("{lines}\r\n").as_bytes()).expect("it reads");
                lines.lines().all(|_| writer.reply().is_ok())
            };
            assert!(write());
            assert_eq!(next(&mut subscriber)[0], "message");
            admin.call(&["DEBUG", "STORAGE", "FAIL-SYNC", "5"]);
            if write() {
                // An earlier sync has failed first, so the write was refused.
                continue;
            }
            admin.call(&["PUBLISH", channel, "fence"]);
            let is_fence =
                |it: &_| matches!(it, RespValue::Array(parts) if text(&parts[2]) == "fence");
            let heard = subscriber.reply();
            assert!(
                heard.as_ref().map_or_else(is_closed, is_fence),
                "{options:?} {lines}: {heard:?}"
            );
        }
    }
}

#[test]
fn a_script_that_has_published_blocks_neither_publishers_nor_readers() {
    // Their messages follow its own, which is sent once it is busy.
    let options = ["--shards", "4", "--busy-reply-threshold", "600000"];
    let node = ServerProcess::eagledb(&options);
    let [mut subscriber, mut runner, mut other, _] = connect_four(&node);
    subscriber.call(&["SUBSCRIBE", "room"]);
    runner.send(&[b"EVAL", b"redis.call('PUBLISH','room','first') while true do end", b"1", b"a"]);
    wait_until("it has published", || {
        text(&other.call(&["INFO", "commandstats"])).contains("publish")
    });
    assert_eq!(other.call(&["PUBLISH", "room", "second"]), RespValue::Integer(1));
    other.call(&["CONFIG", "SET", "busy-reply-threshold", "1"]);
    assert_eq!([(); 2].map(|()| next(&mut subscriber)[1].clone()), ["first", "second"]);
}

#[test]
fn no_message_comes_between_those_of_a_transaction() {
    // Two clients publish pairs around writes to other shards, and a third single messages. Only
    // the first reader gets those of `door`, so the second message has further receivers then.
    for (lends, first) in [("yes", "room"), ("no", "room"), ("yes", "door"), ("no", "door")] {
        let script = format!(
            "redis.call('PUBLISH','{first}','(') redis.call('MSET','a',1,'b',1,'c',1) \
             redis.call('PUBLISH','room',')')"
        );
        let exec =
            format!("MULTI\r\nPUBLISH {first} (\r\nMSET d 1 e 1 f 1\r\nPUBLISH room )\r\nEXEC");
        let requests = [exec, format!("EVAL \"{script}\" 0"), "PUBLISH room -".to_owned()];
        let node = ServerProcess::eagledb(&["--shards", "4", "--lend-cores", lends]);
        let (mut readers, mut writers) = (connect_four(&node), connect_four(&node));
        readers.iter_mut().for_each(|reader| drop(reader.call(&["SUBSCRIBE", "room"])));
        readers[0].call(&["SUBSCRIBE", first]);
        for (writer, lines) in writers.iter_mut().zip(&requests) {
            writer.write(format!("{lines}\r\n").repeat(ROUNDS).as_bytes()).expect("it reads");
        }
        let read = |it: &mut _, len| String::from_iter((0..len).map(|_| next(it)[1].clone()));
        let all = read(&mut readers[0], 5 * ROUNDS);
        assert_eq!(all.matches("()").count(), 2 * ROUNDS, "{first}: {all}");
        let of_room = if first == "room" { all } else { all.replace('(', "") };
        readers[1..].iter_mut().for_each(|it| assert_eq!(read(it, of_room.len()), of_room));
    }
}

#[test]
fn a_transaction_gets_no_message_from_before_its_subscription() {
    // Both messages are delivered after the transaction, which is subscribed by then.
    let node = node_with_events("");
    let [mut client, mut other, ..] = connect_four(&node);
    other.call(&["SUBSCRIBE", "room"]);
    let lines = "PUBLISH room 1\r\nSUBSCRIBE room\r\nPUBLISH room 2";
    client.write(format!("MULTI\r\n{lines}\r\nEXEC\r\n").as_bytes()).expect("it reads");
    (0..5).for_each(|_| drop(client.reply().expect("a reply")));
    assert_eq!([(); 2].map(|()| next(&mut other)[1].clone()), ["1", "2"]);
    assert_eq!(next(&mut client), ["message", "2"]);
}

#[test]
fn a_transaction_gets_its_messages_from_before_it_has_unsubscribed() {
    // As in Redis, they follow its reply, and precede the next one.
    let node = node_with_events("");
    for (prefix, name, kind) in [("", "room", "message"), ("P", "r*", "pmessage")] {
        let mut client = RawClient::connect(node.address());
        let lines = format!(
            "MULTI\r\n{prefix}SUBSCRIBE {name}\r\nPUBLISH room 1\r\nMSET a 1 b 1 c 1\r\n\
             {prefix}UNSUBSCRIBE\r\nPUBLISH room 2\r\nEXEC\r\nPING\r\n"
        );
        client.write(lines.as_bytes()).expect("it reads");
        (0..7).for_each(|_| drop(client.reply().expect("a reply")));
        assert_eq!(next(&mut client), [kind, "1"]);
        assert_eq!(text(&client.reply().expect("a reply")), "PONG");
    }
}

#[test]
fn a_transaction_gets_the_events_of_its_writes_while_it_is_subscribed() {
    // Only the second write lies between the two changes. The first may run on another core.
    for lends in ["yes", "no"] {
        let options = ["--shards", "4", "--notify-keyspace-events", "E$", "--lend-cores", lends];
        let node = ServerProcess::eagledb(&options);
        let mut client = RawClient::connect(node.address());
        for nth in 0..20 {
            let lines = format!(
                "MULTI\r\nSET a{nth} 1\r\nSUBSCRIBE __keyevent@0__:set\r\nSET b 1\r\n\
                 UNSUBSCRIBE\r\nSET c{nth} 1\r\nEXEC\r\nPING\r\n"
            );
            client.write(lines.as_bytes()).expect("it reads");
            (0..7).for_each(|_| drop(client.reply().expect("a reply")));
            assert_eq!(next(&mut client), ["message", "b"]);
            assert_eq!(text(&client.reply().expect("a reply")), "PONG");
        }
    }
}

#[test]
fn an_event_has_the_channels_that_were_enabled_at_its_write() {
    // They are switched off before it is delivered.
    let node = node_with_events("");
    let [mut subscriber, mut writer, ..] = connect_four(&node);
    subscriber.call(&["PSUBSCRIBE", "*"]);
    for nth in 0..20 {
        writer.call(&["CONFIG", "SET", "notify-keyspace-events", "E$"]);
        let lines =
            format!("MULTI\r\nSET {nth} 1\r\nCONFIG SET notify-keyspace-events \"\"\r\nEXEC\r\n");
        writer.write(lines.as_bytes()).expect("it reads");
        (0..4).for_each(|_| drop(writer.reply().expect("a reply")));
        assert_eq!(next(&mut subscriber)[1], nth.to_string());
    }
}

#[test]
fn a_transaction_of_a_subscriber_follows_a_message_that_is_held_back() {
    // A script that has published holds its message until it is busy, which is after the `EXEC`.
    for command in ["PING", "UNSUBSCRIBE"] {
        let node = ServerProcess::eagledb(&["--shards", "4", "--busy-reply-threshold", "600000"]);
        let [mut subscriber, mut runner, mut other, _] = connect_four(&node);
        for line in [&["HELLO", "3"][..], &["SUBSCRIBE", "room"], &["MULTI"], &[command]] {
            subscriber.call(line);
        }
        runner.send(&[b"EVAL", b"redis.call('PUBLISH','room','held') while 1 do end", b"1", b"a"]);
        wait_until("it has published", || {
            text(&other.call(&["INFO", "commandstats"])).contains("publish")
        });
        subscriber.send(&[b"EXEC"]);
        other.call(&["CONFIG", "SET", "busy-reply-threshold", "1"]);
        let first = subscriber.reply().expect("a message");
        assert!(matches!(&first, RespValue::Push(it) if text(&it[2]) == "held"), "{first:?}");
    }
}

#[test]
fn publish_counts_the_clients_that_get_its_message() {
    // Four clients subscribe and unsubscribe all the time, while messages wait for their syncs.
    let node = ServerProcess::eagledb(&["--shards", "4", "--pool", "file", "--sync", "always"]);
    let (mut readers, mut writers) = (connect_four(&node), connect_four(&node));
    for round in 0..ROUNDS {
        for (nth, (reader, writer)) in readers.iter_mut().zip(&mut writers).enumerate() {
            let lines = format!("MULTI\r\nSET {nth} 1\r\nPUBLISH room 1\r\nEXEC\r\n");
            reader.write(b"SUBSCRIBE room\r\n").expect("it reads");
            writer.write((lines + "PUBLISH room 2\r\n").as_bytes()).expect("it reads");
        }
        readers.iter_mut().for_each(|reader| reader.send(&[b"UNSUBSCRIBE"]));
        let (mut counted, mut received) = (0, 0);
        for (reader, writer) in readers.iter_mut().zip(&mut writers) {
            assert_eq!(next(reader)[0], "subscribe");
            while next(reader)[0] == "message" {
                received += 1;
            }
            let replies = [(); 5].map(|()| writer.reply().expect("a reply"));
            let [.., RespValue::Array(exec), RespValue::Integer(second)] = &replies else {
                panic!("{replies:?}")
            };
            let RespValue::Integer(first) = exec[1] else { panic!("{exec:?}") };
            counted += first + second;
        }
        assert_eq!(counted, received, "in round {round}");
    }
}

#[test]
fn a_change_of_subscriptions_during_a_script_follows_all_its_messages() {
    // The script spins between its two messages. The last client's subscription begins and ends in
    // one transaction.
    let node = ServerProcess::eagledb(&["--shards", "4", "--busy-reply-threshold", "600000"]);
    let [mut leaving, mut resetting, mut joining, mut passing] = connect_four(&node);
    let [mut runner, mut other, ..] = connect_four(&node);
    for client in [&mut leaving, &mut resetting] {
        ["a", "b"].into_iter().for_each(|name| drop(client.call(&["SUBSCRIBE", name])));
    }
    let script = "local n = redis.call('PUBLISH','a',1) for i = 1, 3e7 do end \
                  return {n, redis.call('PUBLISH','b',2)}";
    runner.send(&[b"EVAL", script.as_bytes(), b"1", b"key"]);
    wait_until("it has published", || {
        text(&other.call(&["INFO", "commandstats"])).contains("publish")
    });
    leaving.send(&[b"UNSUBSCRIBE", b"a", b"b"]);
    resetting.send(&[b"RESET"]);
    joining.send(&[b"SUBSCRIBE", b"a", b"b"]);
    passing.write(b"MULTI\r\nSUBSCRIBE b\r\nUNSUBSCRIBE\r\nEXEC\r\nECHO 1\r\n").expect("it reads");
    let counts = [2, 2].map(RespValue::Integer).to_vec();
    assert_eq!(runner.reply().expect("a reply"), RespValue::Array(counts));
    for client in [&mut leaving, &mut resetting] {
        assert_eq!([next(client), next(client)], [["message", "1"], ["message", "2"]]);
    }
    joining.send(&[b"PING"]);
    assert_eq!([(); 3].map(|()| next(&mut joining)[0].clone()), ["subscribe", "subscribe", "pong"]);
    assert_eq!(text(&[(); 5].map(|()| passing.reply().expect("a reply"))[4]), "1");
}

#[test]
fn a_refused_flush_causes_no_full_sync() {
    // It gets BUSY after it has locked some shards.
    let options =
        ["--shards", "4", "--busy-reply-threshold", "1", "--repl-diskless-sync-delay", "0"];
    let primary = ServerProcess::eagledb(&options);
    let port = primary.address().port().to_string();
    let _replica = ServerProcess::eagledb(&["--replicaof", "127.0.0.1", &port]);
    let [mut runner, mut other, ..] = connect_four(&primary);
    let confirm = |client: &mut RawClient| {
        client.call(&["SET", "written", "1"]);
        assert_eq!(client.call(&["WAIT", "1", "0"]), RespValue::Integer(1));
    };
    confirm(&mut other);
    for key in ["a", "b", "c", "d"] {
        runner.send(&[b"EVAL", b"while 1 do end", b"1", key.as_bytes()]);
        wait_until("it is busy", || text(&other.call(&["GET", key])).starts_with("BUSY"));
        assert!(text(&other.call(&["FLUSHALL"])).starts_with("BUSY"));
        other.call(&["SCRIPT", "KILL"]);
        runner.reply().expect("an error");
        confirm(&mut other);
    }
    assert!(text(&other.call(&["INFO", "stats"])).contains("sync_full:1\r"), "{}", primary.log());
}

fn is_closed(error: &std::io::Error) -> bool {
    !matches!(error.kind(), std::io::ErrorKind::WouldBlock | std::io::ErrorKind::TimedOut)
}

#[test]
fn a_trim_that_keeps_all_is_silent_and_a_hash_that_expires_at_once_is_new() {
    // These are the events of Redis 8.8.
    let node = node_with_events("KAn");
    let [mut writer, mut listener, ..] = connect_four(&node);
    writer.run_pipeline(["XGROUP CREATE s readers 0 MKSTREAM"]);
    listener.call(&["PSUBSCRIBE", "*"]);
    writer.run_pipeline(["XADD s ACKED MAXLEN 0 * f v", "HSETEX h EXAT 1 FIELDS 1 f v"]);
    for expected in ["xadd", "new", "hset", "hdel", "del"] {
        assert_eq!(next(&mut listener)[1], expected);
    }
    writer.run_pipeline(["HSET h f v", "CONFIG SET notify-keyspace-events KAS", "HDEL h f"]);
    assert_eq!(writer.call(&["XTRIM", "s", "MAXLEN", "~", "0", "DELREF"]), RespValue::Integer(1));
    for expected in ["new", "hset", "hdel", "hdel|1:f", "del", "xtrim"] {
        assert_eq!(next(&mut listener)[1], expected);
    }
}
