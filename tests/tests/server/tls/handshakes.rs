//! Tests many TLS clients at once: the order of their handshakes, and their memory.
//!
//! The server is stopped while the clients send, so that all input is there when it continues.

use std::{
    io::{Read, Write},
    net::Shutdown,
};

use eagle_tests::{
    process::ServerProcess,
    raw_client::{RawClient, encode},
    wait::wait_until,
};

use super::{TestAuthority, TlsStream, connect, expect_bytes, expect_reply, text};
use crate::group_network::info_field;

const OPTIONS: [&str; 4] = ["--tls-auth-clients", "no", "--shards", "1"];

fn while_stopped(server: &ServerProcess, send: impl FnOnce()) {
    server.signal("STOP");
    wait_until("all threads have stopped", || {
        let threads = std::fs::read_dir(format!("/proc/{}/task", server.pid())).expect("it runs");
        let mut states =
            threads.flatten().flat_map(|it| std::fs::read_to_string(it.path().join("stat")));
        states.all(|state| state.contains(") T "))
    });
    send();
    server.signal("CONT");
}

/// The records that a client has yet to send.
fn take_records(tls: &mut TlsStream) -> Vec<u8> {
    let mut records = Vec::new();
    while tls.conn.wants_write() {
        tls.conn.write_tls(&mut records).expect("a vector takes all");
    }
    records
}

/// Performs a handshake up to the client's Finished. Returns that, followed by the requests.
fn last_flight(tls: &mut TlsStream, requests: &[u8]) -> Vec<u8> {
    tls.conn.write_tls(&mut tls.sock).expect("the ClientHello");
    while tls.conn.is_handshaking() {
        assert!(tls.conn.read_tls(&mut tls.sock).expect("the server's flight") > 0);
        tls.conn.process_new_packets().expect("valid");
    }
    tls.conn.set_buffer_limit(None);
    tls.conn.writer().write_all(requests).expect("buffered");
    take_records(tls)
}

#[test]
fn any_amount_of_requests_may_follow_a_handshake_at_once() {
    // The client then closes its side, which must not overtake the requests.
    let authority = TestAuthority::new();
    for backend in ["auto", "epoll"] {
        let (server, port) = authority.server(&[&OPTIONS[..], &["--io-backend", backend]].concat());
        for count in [1, 300] {
            let mut tls = connect(port, &authority.client(None));
            let flight = last_flight(&mut tls, &encode(&[b"SET", b"a", &[0; 1000]]).repeat(count));
            let mut sent = 0;
            tls.sock.set_nonblocking(true).expect("a socket");
            while_stopped(&server, || sent = tls.sock.write(&flight).expect("a part"));
            tls.sock.set_nonblocking(false).expect("a socket");
            tls.sock.write_all(&flight[sent..]).expect("the rest");
            tls.sock.shutdown(Shutdown::Write).expect("connected");
            expect_bytes(&mut tls, &b"+OK\r\n".repeat(count));
        }
    }
}

#[test]
fn no_handshake_begins_for_a_client_that_has_left() {
    // Every second client closes its side. It may get an alert, but no handshake record (22).
    let authority = TestAuthority::new();
    let (server, port) = authority.server(&OPTIONS);
    let config = authority.client(None);
    let mut pairs = Vec::from_iter((0..10).map(|_| [(); 2].map(|()| connect(port, &config))));
    while_stopped(&server, || {
        for [left, staying] in &mut pairs {
            staying.conn.write_tls(&mut staying.sock).expect("the ClientHello");
            left.conn.write_tls(&mut left.sock).expect("the ClientHello");
            left.sock.shutdown(Shutdown::Write).expect("connected");
        }
    });
    for [left, staying] in &mut pairs {
        expect_reply(staying, &[b"PING"], b"+PONG\r\n");
        let mut received = Vec::new();
        left.sock.read_to_end(&mut received).expect("closed");
        assert_ne!(received.first(), Some(&22));
    }
}

#[test]
fn a_begun_handshake_overtakes_new_ones() {
    // Its first request closes the other clients. In arrival order, or in the reverse, half of
    // them would have had a response.
    let authority = TestAuthority::new();
    let (server, port) = authority.server(&OPTIONS);
    let config = authority.client(None);
    let mut others = Vec::from_iter((0..200).map(|_| connect(port, &config)));
    let mut begun = connect(port, &config);
    let flight = last_flight(&mut begun, b"CLIENT KILL TYPE normal\r\n");
    while_stopped(&server, || {
        for (at, other) in others.iter_mut().enumerate() {
            other.conn.write_tls(&mut other.sock).expect("the ClientHello");
            if at == 100 {
                begun.sock.write_all(&flight).expect("sent");
            }
        }
    });
    expect_bytes(&mut begun, b":20");
    let is_answered = |other: &&TlsStream| {
        let mut kind = [0];
        other.sock.peek(&mut kind).is_ok() && kind == [22]
    };
    let answered = others.iter().filter(is_answered).count();
    assert!(answered < 80, "{answered}");
}

#[test]
fn an_idle_tls_connection_is_small_and_counted() {
    // Each has received and sent a long value. The first clients warm up the server's buffers.
    const CLIENTS: u64 = 150;
    let authority = TestAuthority::new();
    let (server, port) = authority.server(&OPTIONS);
    let (config, value) = (authority.client(None), [b'v'; 60_000]);
    let (mut admin, mut clients) = (RawClient::connect(server.address()), Vec::new());
    let [before, after] = [(); 2].map(|()| {
        for _ in 0..CLIENTS {
            let mut tls = connect(port, &config);
            tls.sock.set_nodelay(true).expect("a socket");
            expect_reply(&mut tls, &[b"ECHO", &value], &encode(&[&value])[4..]);
            clients.push(tls);
        }
        let counted = info_field(&text(&mut admin, "INFO memory"), "mem_clients_normal").parse();
        let status =
            std::fs::read_to_string(format!("/proc/{}/status", server.pid())).expect("it runs");
        let kib = status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1);
        [kib.expect("a field").parse::<u64>().expect("a number") << 10, counted.expect("a number")]
    });
    let [resident, counted] = [0, 1].map(|at| after[at].saturating_sub(before[at]) / CLIENTS);
    assert!(resident <= 16 << 10 && counted >= 8 << 10, "{resident}, {counted}");
    assert_eq!(text(&mut admin, "CLIENT NO-EVICT ON"), "OK");
    assert_eq!(text(&mut admin, "CONFIG SET maxmemory-clients 1mb"), "OK");
    wait_until("the limit closes clients", || {
        info_field(&text(&mut admin, "INFO stats"), "evicted_clients") != "0"
    });
}
