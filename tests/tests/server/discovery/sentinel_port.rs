//! Tests the events, logins and limits of `sentinel-port`.

use std::net::{SocketAddr, TcpStream};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::LONG_TIMEOUT,
    group_ports::{GroupWithPorts, call_once},
    raw_client::RawClient,
};

use super::{assert_closes, call, flatten, wait_for_reply};

/// The reply to `SENTINEL GET-MASTER-ADDR-BY-NAME`.
fn primary_address(sentinel: SocketAddr) -> RespValue {
    call_once(sentinel, &["SENTINEL", "GET-PRIMARY-ADDR-BY-NAME", "main"]).expect("a reply")
}

/// Reads messages until one has this text.
fn wait_for_message(subscriber: &mut RawClient, wanted: &str) {
    let mut seen = Vec::new();
    while !seen.last().is_some_and(|message: &String| message.contains(wanted)) {
        let message = subscriber.reply().unwrap_or_else(|_| panic!("no {wanted} in {seen:?}"));
        seen.push(flatten(&message));
    }
}

#[test]
fn every_node_announces_a_failover() {
    // Then the former primary goes down and comes back, as a replica.
    let mut group = GroupWithPorts::start(&LONG_TIMEOUT);
    let old = group.wait_until_in_sync();
    let mut subscribers = [0, 1, 2].map(|node| RawClient::connect(group.nodes[node].sentinel));
    for subscriber in &mut subscribers {
        assert_eq!(call(subscriber, "SUBSCRIBE +switch-master"), "subscribe +switch-master 1");
        assert_eq!(call(subscriber, "PSUBSCRIBE ?sdown"), "psubscribe ?sdown 2");
    }
    let new = group.fail_over((old + 1) % 3);
    let [from, to] =
        [old, new].map(|node| format!("127.0.0.1 {}", group.nodes[node].process.port()));
    for (node, subscriber) in group.nodes.iter().zip(&mut subscribers) {
        wait_for_message(subscriber, &format!("message +switch-master main {from} {to}"));
        assert_eq!(flatten(&primary_address(node.sentinel)), to);
    }
    group.wait_until_in_sync();
    let replica = format!("sdown slave {} {from} @ main {to}", from.replace(' ', ":"));
    group.nodes[old].process.signal("KILL");
    wait_for_message(&mut subscribers[new], &format!("pmessage ?sdown +{replica}"));
    group.wait_for("the replica is listed as down", || {
        let replicas = call_once(group.nodes[new].sentinel, &["SENTINEL", "REPLICAS", "main"]);
        flatten(&replicas.ok()?).contains("flags s_down,slave,disconnected").then_some(())
    });
    group.nodes[old].start_again();
    wait_for_message(&mut subscribers[new], &format!("pmessage ?sdown -{replica}"));
}

#[test]
fn a_former_primary_closes_the_clients_that_were_sent_to_it() {
    // They have asked a node that lags. Readers stay, and so do the clients of the other replica.
    let group = GroupWithPorts::start(&LONG_TIMEOUT);
    let old = group.wait_until_in_sync();
    let other = 3 - old - group.fail_over(old);
    group.wait_until_in_sync();
    let connect = |node: usize| RawClient::connect(group.nodes[node].process.address());
    let mut bystander = connect(other);
    let script = "EVAL redis.call('DEL',unpack(KEYS))";
    for write in ["SET a 1", &format!("{script} 1 a"), &format!("{script} 4 a b c d")] {
        let mut client = connect(old);
        for client in [&mut client, &mut bystander] {
            assert_eq!(flatten(&client.call_when_ready(&["EXISTS", "a"])), "0");
            assert!(call(client, write).contains("READONLY"), "{write}");
        }
        assert_closes(&mut client);
    }
}

#[test]
fn an_empty_node_at_the_address_of_the_primary_keeps_none_of_its_clients() {
    // They connect while the other nodes still name that address: before it joins, and after.
    let mut group = GroupWithPorts::start(&["--cluster-node-timeout", "4000", "--shards", "1"]);
    // The change of voters is complete once a later Raft entry has committed.
    group.fail_over(0);
    let old = group.wait_until_in_sync();
    let others = [1, 2].map(|nth| (old + nth) % 3);
    others.iter().for_each(|node| group.nodes[*node].process.signal("STOP"));
    group.nodes[old].process.signal("KILL");
    group.nodes[old].start_in(&tempfile::tempdir().expect("a directory").into());
    let address = group.nodes[old].process.address();
    let connect = || {
        let mut client = RawClient::connect(address);
        // Its full sync may have begun.
        let reply = call(&mut client, "PING");
        assert!(reply == "PONG" || reply.starts_with("LOADING "), "{reply}");
        client
    };
    let (mut reader, mut writer) = (connect(), connect());
    others.iter().for_each(|node| group.nodes[*node].process.signal("CONT"));
    group.wait_for("another address is named", || {
        let later = connect();
        let lookup = ["SENTINEL", "GET-MASTER-ADDR-BY-NAME", "main"];
        let named = flatten(&call_once(group.nodes[old].sentinel, &lookup).ok()?);
        let is_replaced = named != format!("127.0.0.1 {}", address.port());
        if !is_replaced {
            writer = later;
        }
        is_replaced.then_some(())
    });
    wait_for_reply(address, "INFO replication", "master_link_status:up");
    for (client, command) in [(&mut reader, b"GET"), (&mut writer, b"DEL")] {
        client.send(&[command, b"key"]);
        assert_closes(client);
    }
}

#[test]
fn a_node_without_a_majority_sends_all_clients_away() {
    // Another node may have taken over. Its `primary-port` and `/primary` refuse too.
    let group = GroupWithPorts::start(&[&LONG_TIMEOUT[..], &["--shards", "1"]].concat());
    let primary = group.wait_until_in_sync();
    let node = &group.nodes[primary];
    let mut subscriber = RawClient::connect(node.sentinel);
    assert_eq!(call(&mut subscriber, "SUBSCRIBE a"), "subscribe a 1");
    [1, 2].iter().for_each(|nth| group.nodes[(primary + nth) % 3].process.signal("KILL"));
    wait_for_reply(node.sentinel, "SENTINEL CKQUORUM main", "NOQUORUM 1 ");
    wait_for_reply(node.process.address(), "CONFIG SET cluster-node-timeout 1000", "OK");
    assert_closes(&mut subscriber);
    assert!(call_once(node.sentinel, &["PING"]).is_err());
    assert_eq!(node.http_status("/primary"), 503);
    wait_for_reply(node.process.address(), "GET key", "MASTERDOWN ");
    let mut client = RawClient::connect(node.process.address());
    assert!(call(&mut client, "SET key value").starts_with("READONLY "));
    assert_closes(&mut client);
    let mut client = RawClient::connect(node.primary_port);
    assert!(call(&mut client, "PING").starts_with("MASTERDOWN "));
    assert_closes(&mut client);
}

#[test]
fn clients_log_in_as_the_users_of_the_node() {
    // A failover needs the permission for FAILOVER, even with `sentinel-auth no`. Guesses count
    // towards the limit of the data port.
    let users = "--requirepass secret --auth-failures-per-minute 2 --user app on >word +@read";
    let group = GroupWithPorts::start(&users.split(' ').chain(LONG_TIMEOUT).collect::<Vec<_>>());
    let node = &group.nodes[group.wait_until_in_sync()];
    let mut admin = RawClient::connect(node.process.address());
    assert_eq!(call(&mut admin, "AUTH secret"), "OK");
    let [mut anonymous, mut app] = [(); 2].map(|()| RawClient::connect(node.sentinel));
    for request in ["PING", "SENTINEL MASTERS", "SUBSCRIBE a", "INFO", "HELLO 3"] {
        assert!(call(&mut anonymous, request).starts_with("NOAUTH "), "{request}");
    }
    assert!(call(&mut app, "HELLO 2 AUTH app word").contains("mode sentinel"));
    assert!(call(&mut app, "SENTINEL PRIMARIES").starts_with("name main "));
    assert!(call(&mut app, "SENTINEL FAILOVER main").starts_with("NOPERM User app "));
    assert!(call(&mut app, "SENTINEL SET main quorum 1").contains("not supported"));

    assert_eq!(call(&mut admin, "CONFIG SET sentinel-auth no"), "OK");
    assert!(call(&mut anonymous, "SENTINEL PRIMARY main").starts_with("name main "));
    assert!(call(&mut anonymous, "SENTINEL FAILOVER main").starts_with("NOAUTH "));

    for guess in ["AUTH app a", "AUTH app b"] {
        assert!(call(&mut anonymous, guess).starts_with("WRONGPASS "));
    }
    assert!(call(&mut anonymous, "AUTH app word").contains("too many failed"));
    assert!(call(&mut admin, "AUTH app word").contains("too many failed"));

    for (client, rest) in [
        (&app, "NOPERM action=\"SENTINEL FAILOVER\""),
        (&anonymous, "WRONGPASS action=\"AUTH\""),
        (&anonymous, "LOCKED action=\"AUTH\""),
    ] {
        let address = client.stream().local_addr().expect("an address");
        let line = format!("user=app addr={address} via=sentinel-port outcome=denied error={rest}");
        assert!(node.process.wait_for_log(&line), "{line}");
    }

    assert_eq!(call(&mut admin, "ACL DELUSER app"), "1");
    app.send(&[b"PING"]);
    assert!(app.reply().is_err(), "the connection of a deleted user closes");
}

#[test]
fn requests_subscriptions_and_clients_are_bounded() {
    // Bad input closes only its own connection.
    let group = GroupWithPorts::start(&[&LONG_TIMEOUT[..], &["--shards", "1"]].concat());
    let node = &group.nodes[group.wait_until_in_sync()];
    let many_arguments = "*1000\r\n".to_owned() + &format!("$100\r\n{:100}\r\n", "").repeat(900);
    for input in ["*1\r\n$99999999\r\n", "*99999999\r\n", "*1\r\n+PING\r\n", &many_arguments] {
        let mut client = RawClient::connect(node.sentinel);
        client.write(input.as_bytes()).expect("it is read");
        assert!(flatten(&client.reply().expect("an error")).starts_with("ERR Protocol error"));
        assert_closes(&mut client);
    }
    let mut client = RawClient::connect(node.sentinel);
    client.write(b"POST / HTTP/1.1\r\nPING\r\n").expect("it is read");
    assert!(client.reply().is_err(), "HTTP gets no reply");

    // Requests arrive in pieces of any size, and their replies fill several buffers.
    let mut client = RawClient::connect(node.sentinel);
    let pipeline = "SENTINEL MASTERS\r\n*2\r\n$4\r\nPING\r\n$1\r\nx\r\n".repeat(200);
    pipeline.as_bytes().chunks(997).for_each(|piece| client.write(piece).expect("it is read"));
    for expected in ["name main", "x"].iter().cycle().take(400) {
        assert!(flatten(&client.reply().expect("a reply")).starts_with(expected));
    }
    for channel in 1..=128 {
        assert!(call(&mut client, &format!("SUBSCRIBE {channel}")).starts_with("subscribe "));
    }
    assert!(call(&mut client, "SUBSCRIBE more").contains("allows 128 subscriptions"));

    let mut admin = RawClient::connect(node.process.address());
    assert_eq!(call(&mut admin, "CONFIG SET maxclients 1"), "OK");
    let mut reserve = [(); 256].map(|()| RawClient::connect(node.sentinel));
    reserve.iter_mut().for_each(|client| assert_eq!(call(client, "PING"), "PONG"));
    for port in [node.sentinel, node.primary_port] {
        let refusal = RawClient::connect(port).reply().expect("an error");
        assert_eq!(flatten(&refusal), "ERR max number of clients reached");
    }
    assert_eq!(call(&mut admin, "CONFIG SET maxclients 100"), "OK");

    // Both ports follow `bind`.
    let other = |at: SocketAddr| SocketAddr::from(([127, 0, 0, 2], at.port()));
    assert!(TcpStream::connect(other(node.sentinel)).is_err());
    assert_eq!(
        admin.call(&["CONFIG", "SET", "bind", "127.0.0.1 127.0.0.2"]),
        admin.call(&["SELECT", "0"])
    );
    for port in [node.sentinel, node.primary_port] {
        let reply = group.wait_for("it listens", || call_once(other(port), &["PING"]).ok());
        assert_eq!(flatten(&reply), "PONG");
    }
}

#[test]
fn a_user_without_commands_learns_nothing() {
    // Any command is enough.
    let users = "--user none on nopass -@all --user app on nopass -@all +get";
    let group = GroupWithPorts::start(&Vec::from_iter(users.split(' ').chain(LONG_TIMEOUT)));
    let mut client = RawClient::connect(group.nodes[0].sentinel);
    for user in ["none", "app"] {
        assert_eq!(call(&mut client, &format!("AUTH {user} any")), "OK");
        for request in ["SENTINEL MASTERS", "INFO", "SUBSCRIBE +switch-master"] {
            assert_eq!(call(&mut client, request).starts_with("NOPERM"), user == "none");
        }
    }
}
