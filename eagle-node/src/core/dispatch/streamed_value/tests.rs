//! Tests of streamed strings, with arbitrary receive sizes. The replies must equal those
//! of a core that receives every request in one piece.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex},
};

use eagle_shard::offload::SliceLimits;

use crate::{
    config::Config,
    core::{
        Core, CoreConfig,
        event::{CoreActions, CoreEvent, SocketIo},
    },
    origin::{ConnId, PeerAddr, TurnTime},
    shared::SharedState,
};

const CLIENT: ConnId = ConnId { index: 0, generation: 0 };
const OTHER: ConnId = ConnId { index: 1, generation: 0 };
const CHUNK: usize = 64 << 10;

/// The client's end of a socket.
#[derive(Debug, Default)]
struct SocketState {
    rng: fastrand::Rng,
    /// Bytes that the client has sent and the core has not received.
    pending: VecDeque<u8>,
    /// Bytes that the client has received.
    received: Vec<u8>,
}

impl SocketState {
    /// A random count up to `max`, and often `max` itself.
    fn random_len(&mut self, max: usize) -> usize {
        if self.rng.u8(0..4) > 0 { max } else { self.rng.usize(0..=max) }
    }

    fn take(&mut self, max: usize) -> Vec<u8> {
        let count = self.random_len(max.min(self.pending.len()));
        self.pending.drain(..count).collect()
    }
}

#[derive(Clone, Debug, Default)]
struct MockSocket(Arc<Mutex<SocketState>>);

impl SocketIo for MockSocket {
    fn readable_bytes(&self, _: ConnId) -> usize {
        let mut state = self.0.lock().unwrap();
        let max = state.pending.len();
        state.random_len(max)
    }

    fn receive(&self, _: ConnId, into: &mut [u8]) -> usize {
        let bytes = self.0.lock().unwrap().take(into.len());
        into[..bytes.len()].copy_from_slice(&bytes);
        bytes.len()
    }
}

struct StreamingFixture {
    core: Core,
    socket: MockSocket,
    now: TurnTime,
}

impl StreamingFixture {
    fn new(seed: u64) -> Self {
        let shared = Arc::new(SharedState::new(Config::default(), 1, 0, 0));
        let mut config = CoreConfig::small(0, 1);
        config.shard.extent_size = 1 << 20;
        let core = Core::new(&config, shared).expect("memory for a shard");
        let state = SocketState { rng: fastrand::Rng::with_seed(seed), ..SocketState::default() };
        let now = TurnTime { mono_us: 1, ..TurnTime::default() };
        let mut fixture = Self { core, socket: MockSocket(Arc::new(Mutex::new(state))), now };
        for conn in [CLIENT, OTHER] {
            fixture.step(CoreEvent::Accepted {
                conn,
                peer: PeerAddr::Unix { path: String::new() },
                fd: 0,
            });
        }
        fixture
    }

    fn step(&mut self, event: CoreEvent<'_>) {
        self.core.step(event, self.now, &mut CoreActions::default());
    }

    fn end_turn(&mut self) {
        let mut actions = CoreActions::default();
        self.core.end_turn(self.now, &mut actions);
        for conn in actions.send {
            let mut bytes = Vec::new();
            if self.core.take_output(conn, &mut bytes) {
                if conn == CLIENT {
                    self.socket.0.lock().unwrap().received.extend_from_slice(&bytes);
                }
                self.step(CoreEvent::Sent { conn, bytes: bytes.len() });
            }
        }
        self.now.mono_us += 10;
    }

    /// Sends a request in one piece, and returns the reply.
    fn round_trip(&mut self, request: &[u8]) -> Vec<u8> {
        self.step(CoreEvent::Received { conn: CLIENT, bytes: &mut request.to_vec() });
        self.end_turn();
        while self.core.has_work() {
            if self.core.background_due() {
                self.step(CoreEvent::Background { units: 64, idle: true });
            }
            self.end_turn();
        }
        std::mem::take(&mut self.socket.0.lock().unwrap().received)
    }

    /// Delivers some pending bytes to the core, as the runtime does.
    fn receive(&mut self) {
        if let Some((mut buffer, len)) = self.core.lend_receive_buffer(CLIENT) {
            assert!(buffer.capacity() - buffer.len() >= len, "the buffer has the capacity");
            let bytes = self.socket.0.lock().unwrap().take(len);
            buffer.extend_from_slice(&bytes);
            self.step(CoreEvent::BufferFilled { conn: CLIENT, buffer, bytes: bytes.len() });
        } else {
            let mut bytes = self.socket.0.lock().unwrap().take(16 << 10);
            if !bytes.is_empty() {
                self.step(CoreEvent::Received { conn: CLIENT, bytes: &mut bytes });
            }
        }
        self.end_turn();
    }
}

fn encode(args: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", args.len()).into_bytes();
    for word in args {
        bytes.extend_from_slice(format!("${}\r\n", word.len()).as_bytes());
        bytes.extend_from_slice(word);
        bytes.extend_from_slice(b"\r\n");
    }
    bytes
}

fn value(rng: &mut fastrand::Rng) -> Vec<u8> {
    let len = match rng.u8(0..8) {
        0 => rng.usize(0..100),
        1 => CHUNK + rng.usize(0..3) - 1,
        2 => 3 * CHUNK + rng.usize(0..3) - 1,
        3 => CHUNK * rng.usize(3..6),
        _ => rng.usize(0..700_000),
    };
    let block: Vec<u8> = (0..1021).map(|_| rng.u8(..)).collect();
    block.iter().copied().cycle().take(len).collect()
}

fn request(rng: &mut fastrand::Rng) -> Vec<u8> {
    let (key, value) = ([b'a' + rng.u8(0..4)], value(rng));
    let (key, value) = (&key[..], &value[..]);
    match rng.u8(0..16) {
        0 => encode(&[b"SET", key, value, b"EX", b"100"]),
        1 => encode(&[b"SET", key, value, b"NX"]),
        2 => encode(&[b"SET", key, value, b"XX", b"GET"]),
        3 => encode(&[b"SETEX", key, b"100", value]),
        4 => encode(&[b"SETEX", key, b"no number", value]),
        5 => encode(&[b"GETSET", key, value]),
        6 => encode(&[b"setnx", key, value]),
        7 => encode(&[b"APPEND", key, value]),
        8 => encode(&[b"GETRANGE", key, b"70000", b"300000"]),
        9 => encode(&[b"DEL", key]),
        10 => [encode(&[b"MULTI"]), encode(&[b"SET", key, value]), encode(&[b"EXEC"])].concat(),
        11 => encode(&[b"SET", key, value, b"no option"]),
        12..14 => encode(&[b"GET", key]),
        _ => encode(&[b"SET", key, value]),
    }
}

#[test]
#[ignore = "slow"]
fn replies_do_not_depend_on_fragmentation() {
    // Requests of all kinds, in pipelines. Sometimes another client sends `MONITOR` meanwhile.
    for seed in 0..40 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let (mut fixture, mut reference) =
            (StreamingFixture::new(seed), StreamingFixture::new(seed));
        fixture.core.set_socket_io(Some(Box::new(fixture.socket.clone())));
        let requests: Vec<Vec<u8>> = (0..40).map(|_| request(&mut rng)).collect();
        let replies: Vec<u8> =
            requests.iter().flat_map(|request| reference.round_trip(request)).collect();
        fixture.socket.0.lock().unwrap().pending.extend(requests.concat());
        for turn in 0.. {
            assert!(turn < 100_000, "seed {seed}: all is executed");
            let state = fixture.socket.0.lock().unwrap();
            let is_over = state.pending.is_empty() && state.received.len() >= replies.len();
            drop(state);
            if is_over {
                break;
            }
            if seed % 4 == 0 && rng.u8(0..20) == 0 {
                let word: &[u8] = if rng.bool() { b"MONITOR\r\n" } else { b"RESET\r\n" };
                fixture.step(CoreEvent::Received { conn: OTHER, bytes: &mut word.to_vec() });
            }
            fixture.receive();
        }
        assert!(fixture.socket.0.lock().unwrap().received == replies, "seed {seed}");
        fixture.core.shard().check().unwrap();
    }
}

#[test]
fn disconnect_during_streaming_leaks_nothing() {
    // It disconnects after various byte counts. Neither its key nor any chunks remain.
    let request = encode(&[b"SET", b"key", &vec![b'x'; 500_000]]);
    for sent in [8_000, 70_000, 140_000, 400_000, request.len() - 1] {
        let mut fixture = StreamingFixture::new(1);
        fixture.core.set_socket_io(Some(Box::new(fixture.socket.clone())));
        let live = fixture.core.shard().usage().log_live_bytes;
        fixture.socket.0.lock().unwrap().pending.extend(&request[..sent]);
        while !fixture.socket.0.lock().unwrap().pending.is_empty() {
            fixture.receive();
        }
        let session = fixture.core.sessions().find(|session| session.conn == CLIENT).unwrap();
        // A collapsed request is one digit shorter.
        assert!((sent - 1..=sent).contains(&session.query_bytes()));
        assert!(session.memory() >= sent, "it counts towards the limit of clients");
        fixture.step(CoreEvent::Disconnected { conn: CLIENT });
        fixture.core.shard().check().unwrap();
        for _ in 0..4 {
            fixture.now.unix.0 += 1000;
            fixture.step(CoreEvent::Background { units: 1000, idle: true });
            fixture.end_turn();
        }
        assert_eq!(fixture.core.shard().usage().log_live_bytes, live, "no leak after {sent} bytes");
    }
}

#[test]
fn a_command_with_a_streamed_value_runs_in_one_piece() {
    // Its arguments have only the first chunk, and the others are dropped after the first turn.
    let (mut fixture, [old, new]) = (StreamingFixture::new(1), [1, 2].map(|it| vec![it; 500_000]));
    fixture.core.shard_mut().slice_limits = SliceLimits::divided_by(4096);
    fixture.round_trip(&encode(&[b"SET", b"key", &old]));
    fixture.core.set_socket_io(Some(Box::new(fixture.socket.clone())));
    fixture.socket.0.lock().unwrap().pending.extend(encode(&[b"SET", b"key", &new, b"GET"]));
    (0..10_000).for_each(|_| fixture.receive());
    let expected = [b"$500000\r\n", &old[..], b"\r\n:500000\r\n"].concat();
    assert!(fixture.round_trip(b"STRLEN key\r\n") == expected);
}
