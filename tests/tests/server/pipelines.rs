//! Tests that a pipeline takes effect in order and to its end, with real threads and sockets.

use std::{fs, thread};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::text, process::ServerProcess, raw_client::RawClient, rounds, wait::wait_until,
};

/// Increments a counter under a lock, with one pipeline to lock and read, and one to write and
/// unlock.
fn increment_under_lock(client: &mut RawClient, number: usize) {
    let value = loop {
        let requests = format!("SET lock 1 NX\r\nGET count:{number}\r\n");
        client.write(requests.as_bytes()).expect("sent");
        let [locked, value] = [(); 2].map(|()| client.reply().expect("a reply"));
        if locked != RespValue::Null {
            break text(&value).parse::<usize>().expect("a number") + 1;
        }
    };
    client.run_pipeline([format!("SET count:{number} {value}"), "DEL lock".to_owned()]);
}

#[test]
fn a_lock_protects_the_commands_that_are_pipelined_with_it() {
    // With holds, and with messages only. Each shard has one of the counters.
    const CLIENTS: usize = 6;
    let increments = rounds(30, 300);
    for lends_cores in ["yes", "no"] {
        let node = ServerProcess::eagledb(&["--shards", "4", "--lend-cores", lends_cores]);
        let mut clients = [(); CLIENTS].map(|()| RawClient::connect(node.address()));
        for number in 0..4 {
            let key = format!("count:{number}");
            clients[0].call_when_ready(&["SET", &key, "0"]);
            thread::scope(|scope| {
                for client in &mut clients {
                    scope.spawn(|| {
                        (0..increments).for_each(|_| increment_under_lock(client, number));
                    });
                }
            });
            assert_eq!(text(&clients[0].call(&["GET", &key])), (CLIENTS * increments).to_string());
        }
    }
}

/// Whether the server's kernel has acknowledged all that a client has sent.
fn is_send_queue_empty(client: &RawClient) -> bool {
    let ends = [client.stream().local_addr(), client.stream().peer_addr()];
    let [local, peer] = ends.map(|address| address.expect("it is connected").port());
    // After the addresses come the state, which is "established", and the length of that queue.
    let entry = format!(":{local:04X} 0100007F:{peer:04X} 01 00000000:");
    fs::read_to_string("/proc/net/tcp").expect("the table of sockets").contains(&entry)
}

#[test]
fn a_client_that_closes_without_reading_loses_no_request() {
    // The server is stopped until the client has closed, so its first reply meets a closed socket.
    // An unread reply makes the close a reset. The longer pipeline fills three read buffers.
    let requests = "INCR a\r\nMSET b 1 c 1 d 1\r\nGET b\r\nMULTI\r\nINCR c\r\nINCR d\r\nEXEC\r\n\
                    EVAL \"return redis.call('INCR', KEYS[1])\" 1 count\r\n";
    for (backend, shards) in [("auto", "1"), ("auto", "4"), ("epoll", "1"), ("epoll", "4")] {
        let node = ServerProcess::eagledb(&["--shards", shards, "--io-backend", backend]);
        let mut observer = RawClient::connect(node.address());
        for (repeats, resets) in [(20, false), (20, true), (450, false), (450, true)] {
            observer.call_when_ready(&["DEL", "count"]);
            let mut client = RawClient::connect(node.address());
            client.call(&["CLIENT", "SETNAME", "closing"]);
            if resets {
                client.send(&[b"PING"]);
                wait_until("the reply arrives", || !client.has_no_input());
            }
            node.signal("STOP");
            client.write(requests.repeat(repeats).as_bytes()).expect("sent");
            wait_until("the server's socket has all", || is_send_queue_empty(&client));
            drop(client);
            node.signal("CONT");
            wait_until("the server closes the connection", || {
                !text(&observer.call(&["CLIENT", "LIST"])).contains("name=closing")
            });
            let count = text(&observer.call(&["GET", "count"]));
            assert_eq!(count, repeats.to_string(), "{backend}, {shards} shards, reset: {resets}");
        }
    }
}
