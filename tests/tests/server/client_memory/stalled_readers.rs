//! Clients that ask for long values and read late. Their replies refer to the log, so each must get
//! the bytes of the time of its request, whatever happens to the value and its memory meanwhile.

use std::{
    io::{Read, Write},
    net::TcpStream,
    os::unix::net::UnixStream,
};

use eagle_resp::RespValue;
use eagle_tests::{
    first_seeds,
    process::ServerProcess,
    raw_client::{RawClient, encode},
    wait::{TIMEOUT, wait_until},
};
use fastrand::Rng;

use super::{number_in, run, text};
use crate::tls::{TestAuthority, connect};

const KEYS: usize = 6;
const MB: usize = 1 << 20;

trait Stream: Read + Write {}

impl<T: Read + Write> Stream for T {}

/// A client, and the bytes that it has yet to read.
struct StalledReader {
    stream: Box<dyn Stream>,
    expected: Vec<u8>,
}

impl StalledReader {
    fn read(&mut self, len_max: usize) {
        let mut bytes = vec![0; len_max.min(self.expected.len())];
        self.stream.read_exact(&mut bytes).expect("the connection stays open");
        assert!(self.expected.starts_with(&bytes), "a reader gets the value as it was");
        self.expected = self.expected.split_off(bytes.len());
    }
}

/// A server, and the values that it must have.
struct ReadServer {
    node: ServerProcess,
    authority: TestAuthority,
    tls_port: u16,
    admin: RawClient,
    values: [Vec<u8>; KEYS],
    rng: Rng,
}

fn bulk(bytes: &[u8]) -> Vec<u8> {
    [format!("${}\r\n", bytes.len()).as_bytes(), bytes, b"\r\n"].concat()
}

impl ReadServer {
    fn start(options: &str, seed: u64) -> Self {
        let authority = TestAuthority::new();
        let socket = authority.path("socket");
        let fixed = "--tls-auth-clients no --enable-debug-command yes --timeout 0 --unixsocket";
        let arguments =
            Vec::from_iter(options.split(' ').chain(fixed.split(' ')).chain([&*socket]));
        let (node, tls_port) = authority.server(&arguments);
        let mut admin = RawClient::connect(node.address());
        admin.call_when_ready(&["DBSIZE"]);
        Self {
            node,
            authority,
            tls_port,
            admin,
            values: Default::default(),
            rng: Rng::with_seed(seed),
        }
    }

    /// A Unix socket takes only about 200 KB that its client has not read.
    fn unix_reader(&self) -> StalledReader {
        let stream = UnixStream::connect(self.authority.path("socket")).expect("it listens");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
        StalledReader { stream: Box::new(stream), expected: Vec::new() }
    }

    fn random_bytes(&mut self, len: usize) -> Vec<u8> {
        let mut block = [0; 251];
        self.rng.fill(&mut block);
        let mut bytes = block.repeat(len.div_ceil(block.len()));
        bytes.truncate(len);
        bytes
    }

    /// Runs a command whose last argument is new, and returns that.
    fn write(&mut self, line: &str, len: usize) -> Vec<u8> {
        let bytes = self.random_bytes(len);
        let reply = self
            .admin
            .command(&Vec::from_iter(line.split(' ').map(str::as_bytes).chain([&bytes[..]])));
        assert!(!matches!(reply, RespValue::Error(_)), "{line}: {}", text(&reply));
        bytes
    }

    fn set_all(&mut self) {
        for (key, len) in [10, 16_384, 40_000, 65_536, 150_000, 600_000].into_iter().enumerate() {
            let len = len + self.rng.usize(..2) * self.rng.usize(..len / 2);
            self.values[key] = self.write(&format!("SET k{key}"), len);
        }
    }

    /// Sends requests, and waits until they have run.
    fn request(&mut self, reader: &mut StalledReader, lines: &str) {
        let lines = format!("{lines}SET done 1\r\n");
        let stream = &mut reader.stream;
        stream.write_all(lines.as_bytes()).and_then(|()| stream.flush()).expect("it is sent");
        reader.expected.extend(b"+OK\r\n");
        wait_until("they have run", || run(&mut self.admin, "DEL done") == RespValue::Integer(1));
    }

    /// Requests values until a reader has so many bytes to read.
    fn request_random(&mut self, reader: &mut StalledReader, bytes: usize) {
        let (mut lines, field) = (String::new(), self.write("HSET hash field", 30_000));
        while reader.expected.len() < bytes {
            let [a, b] = [(); 2].map(|()| self.rng.usize(..KEYS));
            let [first, second] = [a, b].map(|key| bulk(&self.values[key]));
            let queued = b"+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n";
            let (line, reply): (_, &[&[u8]]) = match self.rng.u8(..8) {
                0 => (format!("MGET k{a} none k{b}"), &[b"*3\r\n", &first, b"$-1\r\n", &second]),
                1 => (format!("MULTI;GET k{a};GET k{b};EXEC"), &[queued, &first, &second]),
                2 => (
                    format!("MULTI;SET {{k{a}}}x 1;MGET k{a} k{b};EXEC"),
                    &[queued, b"+OK\r\n*2\r\n", &first, &second],
                ),
                3 => (format!("GETRANGE k{a} 7 -1"), &[&bulk(&self.values[a][7..])]),
                4 => (format!("CLIENT REPLY SKIP;GET k{a};HGET hash field"), &[&bulk(&field)]),
                5 => (format!("PERSIST k{a};GET k{a}"), &[b":0\r\n", &first]),
                _ => (format!("GET k{a}"), &[&first]),
            };
            lines.extend(line.split(';').flat_map(|command| [command, "\r\n"]));
            reader.expected.append(&mut reply.concat());
        }
        self.request(reader, &lines);
    }

    /// Changes values or their memory in one of nine ways.
    fn disturb(&mut self, kind: usize, (shards, has_file): (u64, bool)) {
        match kind {
            0 => self.set_all(),
            // Without a pool, the first two would be in place.
            1..=3 => (0..KEYS).for_each(|key| self.change(key, kind)),
            4 => {
                self.admin.run_pipeline(["FLUSHALL"]);
                self.set_all();
            }
            5 => {
                self.admin.run_pipeline(["CONFIG SET maxmemory-policy allkeys-random maxmemory 1"]);
                wait_until("all are evicted", || {
                    run(&mut self.admin, "DBSIZE") == RespValue::Integer(0)
                });
                self.admin.run_pipeline(["CONFIG SET maxmemory 0"]);
                self.set_all();
            }
            6 if has_file => {
                self.admin.run_pipeline(["DEBUG COLD ALL", "GET k5", "DEBUG COLD OFF"]);
            }
            7 => _ = self.move_readers(shards - 1),
            // Freed extents are used again.
            _ => (0..6).for_each(|_| self.set_all()),
        }
    }

    /// Asks the readers to move, which they do once they have read all. Returns whether they have.
    fn move_readers(&mut self, core: u64) -> bool {
        let list = text(&run(&mut self.admin, "CLIENT LIST"));
        let elsewhere = list
            .lines()
            .filter(|it| it.contains("cmd=set") && !it.contains(&format!("core={core}")));
        let ids =
            Vec::from_iter(elsewhere.filter_map(|it| it.split(' ').next()?.strip_prefix("id=")));
        self.admin.run_pipeline(ids.iter().map(|id| format!("DEBUG MOVE-CLIENT {id} {core}")));
        ids.is_empty()
    }

    fn change(&mut self, key: usize, kind: usize) {
        let len = self.values[key].len();
        let (at, part) = (self.rng.usize(..len), self.rng.usize(1..5000));
        let (at, bytes) = match kind {
            1 => (0, self.write(&format!("SET k{key}"), len)),
            2 => (at, self.write(&format!("SETRANGE k{key} {at}"), part.min(len - at))),
            _ => (len, self.write(&format!("APPEND k{key}"), part)),
        };
        self.values[key].splice(at..len.min(at + bytes.len()), bytes);
    }

    fn client_bytes(&mut self) -> usize {
        number_in(&mut self.admin, "INFO memory", "mem_clients_normal:")
    }
}

#[test]
fn a_stalled_reader_gets_the_value_as_it_was() {
    // Over a Unix socket, TCP and TLS. The seed selects the backend, the pool and the paths.
    for seed in first_seeds(4, 0..24) {
        let (shards, has_file) = ([3, 3, 1][seed as usize % 3], seed / 2 % 2 == 1);
        let options = format!(
            "--shards {shards} --move-connections no --io-backend {} --lend-cores {} --pool {}",
            ["auto", "epoll"][seed as usize % 2],
            ["yes", "no", "yes"][seed as usize % 3],
            ["none", "file --sync always", "none", "file"][seed as usize / 2 % 4],
        );
        println!("EAGLE_SEED={seed}: {options}");
        let mut server = ReadServer::start(&options, seed);
        server.set_all();
        let tcp = TcpStream::connect(server.node.address()).expect("it listens");
        tcp.set_read_timeout(Some(TIMEOUT)).expect("a socket");
        let tls = connect(server.tls_port, &server.authority.client(None));
        let mut readers = [
            (server.unix_reader(), MB),
            (server.unix_reader(), 2 * MB),
            (StalledReader { stream: Box::new(tcp), expected: Vec::new() }, 6 * MB),
            (StalledReader { stream: Box::new(tls), expected: Vec::new() }, 6 * MB),
        ];
        let mut kinds = Vec::from_iter(0..9);
        server.rng.shuffle(&mut kinds);
        for kind in kinds {
            readers.iter_mut().for_each(|(reader, bytes)| server.request_random(reader, *bytes));
            server.disturb(kind, (shards, has_file));
            if kind == 7 {
                readers.iter_mut().for_each(|(reader, _)| reader.read(usize::MAX));
                wait_until("all readers have moved", || server.move_readers(shards - 1));
            }
            readers.iter_mut().for_each(|(reader, _)| reader.read(server.rng.usize(..2 * MB)));
        }
        readers.iter_mut().for_each(|(reader, _)| reader.read(usize::MAX));
    }
}

#[test]
fn a_crowd_shares_a_value_and_a_message() {
    // Their copies would be several times the client budget. Each client's own figure has it all.
    for lends in ["yes", "no"] {
        let options = format!("--shards 3 --maxmemory-clients 8mb --lend-cores {lends}");
        let mut server = ReadServer::start(&options, 0);
        let value = bulk(&server.write("SET a", MB));
        let mut readers = Vec::from_iter((0..12).map(|_| server.unix_reader()));
        for reader in &mut readers {
            let middle = b"$-1\r\n$-1\r\n+OK\r\n+QUEUED\r\n*1\r\n";
            reader.expected = [&value[..], b"*3\r\n", &value, middle, &value].concat();
            server.request(reader, "GET a\r\nMGET a b c\r\nMULTI\r\nGET a\r\nEXEC\r\n");
            reader.stream.write_all(b"SUBSCRIBE c\r\n").expect("it is sent");
            reader.expected.extend(b"*3\r\n$9\r\nsubscribe\r\n$1\r\nc\r\n:1\r\n");
        }
        wait_until("all listen", || number_in(&mut server.admin, "INFO", "pubsub_clients:") == 12);
        let message = encode(&[b"message", b"c", &server.write("PUBLISH c", MB)]);
        wait_until("the message counts once", || (MB..3 * MB / 2).contains(&server.client_bytes()));
        assert!(number_in(&mut server.admin, "CLIENT LIST TYPE pubsub", "omem=") > 3 * MB);
        for reader in &mut readers[1..] {
            reader.expected.extend(&message);
            reader.read(usize::MAX);
        }
        // The budget still ends a subscriber that never reads.
        readers.truncate(1);
        run(&mut server.admin, "CLIENT NO-EVICT ON");
        (0..9).for_each(|_| drop(server.write("PUBLISH c", MB)));
        assert_eq!(number_in(&mut server.admin, "INFO stats", "evicted_clients:"), 1);
        wait_until("its messages are freed", || server.client_bytes() < MB / 2);
    }
}

#[test]
fn stalled_readers_do_not_keep_space_from_writers() {
    // The pool cannot hold the old values beside the new ones. The readers share their copies.
    const VALUES: usize = 20;
    let mut server = ReadServer::start("--shards 1 --pool file --pool-size-max 32mb", 0);
    let set_all = |server: &mut ReadServer| {
        Vec::from_iter((0..VALUES).map(|key| bulk(&server.write(&format!("SET {key}"), MB))))
    };
    let (values, mut readers) = (set_all(&mut server), [(); 4].map(|()| server.unix_reader()));
    for reader in &mut readers {
        reader.expected = values.concat();
        server.request(reader, &String::from_iter((0..VALUES).map(|key| format!("GET {key}\r\n"))));
    }
    assert!(server.client_bytes() < MB);
    (0..2).for_each(|_| drop(set_all(&mut server)));
    let copied = server.client_bytes();
    assert!((MB..2 * VALUES * MB).contains(&copied), "{copied}");
    readers.iter_mut().for_each(|reader| reader.read(usize::MAX));
    wait_until("the copies are freed", || server.client_bytes() < MB);
}
