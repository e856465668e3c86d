//! Tests moves of connections between the threads of a real server: on both I/O backends, over TCP,
//! TLS and a Unix socket.

use std::{
    io::{Read, Write},
    net::TcpStream,
    os::unix::net::UnixStream,
    time::Instant,
};

use eagle_resp::RespValue;
use eagle_tests::{
    cluster::{CLUSTER_TIMEOUT, text},
    process::ServerProcess,
    raw_client::{RawClient, encode},
};

use crate::tls::{TestAuthority, connect};

const SHARDS: usize = 3;

trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

/// A client on any kind of socket.
struct MovingClient {
    stream: Box<dyn Stream>,
    received: Vec<u8>,
    id: String,
}

impl MovingClient {
    fn new(stream: Box<dyn Stream>) -> Self {
        let mut client = Self { stream, received: Vec::new(), id: String::new() };
        client.call(&["HELLO", "3"]);
        let RespValue::Integer(id) = client.call(&["CLIENT", "ID"]) else { panic!("no ID") };
        Self { id: id.to_string(), ..client }
    }

    fn write(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).and_then(|()| self.stream.flush()).expect("it is sent");
    }

    fn reply(&mut self) -> RespValue {
        loop {
            if let Some((reply, len)) = RespValue::parse(&self.received).expect("well-formed") {
                self.received.drain(..len);
                return reply;
            }
            let mut bytes = [0; 4096];
            let len = self.stream.read(&mut bytes).expect("a reply");
            assert!(len > 0, "the connection stays open");
            self.received.extend_from_slice(&bytes[..len]);
        }
    }

    fn call(&mut self, args: &[&str]) -> RespValue {
        self.write(&encode(&args.iter().map(|word| word.as_bytes()).collect::<Vec<_>>()));
        self.reply()
    }
}

/// Runs a test with each backend and kind of socket. It gets an admin client, and a function that
/// connects.
fn for_each_transport(test: impl Fn(&mut RawClient, &dyn Fn() -> MovingClient)) {
    for backend in ["auto", "epoll"] {
        let (authority, shards) = (TestAuthority::new(), SHARDS.to_string());
        let path = authority.path("socket");
        let arguments = [
            ["--io-backend", backend],
            ["--shards", &shards],
            ["--unixsocket", &path],
            ["--tls-auth-clients", "no"],
            ["--enable-debug-command", "yes"],
            ["--move-connections", "no"],
        ];
        let ((node, tls_port), tls) =
            (authority.server(arguments.as_flattened()), authority.client(None));
        let tcp = || {
            let stream = TcpStream::connect(node.address()).expect("it listens");
            stream.set_read_timeout(Some(CLUSTER_TIMEOUT)).expect("a socket");
            MovingClient::new(Box::new(stream))
        };
        let unix = || {
            let stream = UnixStream::connect(&path).expect("it listens");
            stream.set_read_timeout(Some(CLUSTER_TIMEOUT)).expect("a socket");
            MovingClient::new(Box::new(stream))
        };
        let mut admin = RawClient::connect(node.address());
        test(&mut admin, &tcp);
        test(&mut admin, &unix);
        test(&mut admin, &|| MovingClient::new(Box::new(connect(tls_port, &tls))));
    }
}

fn field(line: &str, name: &str) -> String {
    let value = line.split_whitespace().find_map(|field| field.strip_prefix(name));
    value.unwrap_or_else(|| panic!("{line:?} has {name}")).to_owned()
}

fn core_of(admin: &mut RawClient, id: &str) -> usize {
    field(&text(&admin.call(&["CLIENT", "LIST", "ID", id])), "core=").parse().expect("a number")
}

/// Moves a client to the next core, and calls `meanwhile` until it is there.
fn move_client(admin: &mut RawClient, id: &str, mut meanwhile: impl FnMut(&mut RawClient)) {
    let (to, started) = ((core_of(admin, id) + 1) % SHARDS, Instant::now());
    while core_of(admin, id) != to {
        assert!(started.elapsed() < CLUSTER_TIMEOUT, "client {id} moves");
        assert_eq!(text(&admin.call(&["DEBUG", "MOVE-CLIENT", id, &to.to_string()])), "OK");
        meanwhile(admin);
        // All clients stay in place during each of the admin's commands.
        std::thread::sleep(std::time::Duration::from_millis(2));
    }
}

#[test]
fn a_moved_client_keeps_its_state_and_the_order_of_its_pipeline() {
    // It always has requests in flight, and the last one is incomplete.
    for_each_transport(|admin, connect| {
        let mut client = connect();
        let (id, mut count) = (client.id.clone(), 0);
        admin.call(&["ACL", "SETUSER", "mover", "on", ">secret", "~*", "+@all"]);
        for args in
            [&["AUTH", "mover", "secret"][..], &["SELECT", "5"], &["CLIENT", "SETNAME", "n"]]
        {
            assert_eq!(text(&client.call(args)), "OK");
        }
        client.call(&["FLUSHDB"]);
        let pipeline: String = (0..16).map(|key| format!("CR k{key}\r\nIN")).collect();
        client.write(format!("IN{pipeline}").as_bytes());
        for _ in 0..4 {
            move_client(admin, &id, |_| {
                client.write(pipeline.as_bytes());
                count += 1;
                (0..16).for_each(|_| assert_eq!(client.reply(), RespValue::Integer(count)));
            });
        }
        client.write(b"CR last\r\n");
        (0..16).for_each(|_| assert_eq!(client.reply(), RespValue::Integer(count + 1)));
        assert_eq!(client.reply(), RespValue::Integer(1));
        let line = text(&admin.call(&["CLIENT", "LIST", "ID", &id]));
        let fields = ["name=", "user=", "db=", "resp="].map(|name| field(&line, name));
        assert_eq!(fields, ["n", "mover", "5", "3"]);
        assert_eq!(admin.call(&["CLIENT", "KILL", "ID", &id]), RespValue::Integer(1));
    });
}

#[test]
fn moved_clients_get_their_messages_and_invalidations() {
    // The subscriber is also the redirect target of the second client, and tracks keys itself.
    for_each_transport(|admin, connect| {
        let (mut subscriber, mut redirecting) = (connect(), connect());
        let (ids, mut published) = ([subscriber.id.clone(), redirecting.id.clone()], 0);
        let channel = format!("news{}", subscriber.id);
        subscriber.call(&["CLIENT", "TRACKING", "ON"]);
        subscriber.call(&["SUBSCRIBE", &channel]);
        redirecting.call(&["CLIENT", "TRACKING", "ON", "REDIRECT", &ids[0]]);
        let bulk = |text: &str| RespValue::Bulk(text.into());
        for id in ids.iter().cycle().take(6) {
            subscriber.call(&["GET", "own"]);
            redirecting.call(&["GET", "redirected"]);
            let first = published;
            move_client(admin, id, |admin| {
                let count = admin.call(&["PUBLISH", &channel, &published.to_string()]);
                assert_eq!(count, RespValue::Integer(1));
                published += 1;
            });
            for number in first..published {
                let message = ["message", &channel, &number.to_string()].map(bulk);
                assert_eq!(subscriber.reply(), RespValue::Push(message.to_vec()));
            }
            for key in ["own", "redirected"] {
                admin.call(&["SET", key, "1"]);
                let invalidation = vec![bulk("invalidate"), RespValue::Array(vec![bulk(key)])];
                assert_eq!(subscriber.reply(), RespValue::Push(invalidation));
            }
        }
    });
}

#[test]
fn clients_of_scripts_on_all_shards_gather_on_one_core() {
    // They start on all cores. `INFO` counts their moves.
    let node = ServerProcess::eagledb(&["--shards", &SHARDS.to_string()]);
    let home = |client: &mut RawClient| field(&text(&client.call(&["CLIENT", "INFO"])), "core=");
    let mut clients = std::collections::BTreeMap::new();
    let started = Instant::now();
    while clients.len() < SHARDS {
        assert!(started.elapsed() < CLUSTER_TIMEOUT, "each core accepts a client");
        let mut client = RawClient::connect(node.address());
        clients.insert(home(&mut client), client);
    }
    let (mut clients, mut count): (Vec<RawClient>, _) = (clients.into_values().collect(), 0);
    while clients.iter_mut().map(home).collect::<std::collections::BTreeSet<_>>().len() > 1 {
        assert!(started.elapsed() < CLUSTER_TIMEOUT, "they gather");
        for client in &mut clients {
            count += 1;
            let reply = client.call(&["EVAL", "return redis.call('INCR', ARGV[1])", "0", "key"]);
            assert_eq!(reply, RespValue::Integer(count));
        }
    }
    let info = text(&clients[0].call(&["INFO", "stats"]));
    assert_eq!(field(&info, "moved_connections:"), (SHARDS - 1).to_string());
}
