//! Frames: the wire format of the cluster bus.
//!
//! ```text
//!  0        4          8                16     17
//!  ┌────────┬──────────┬────────────────┬──────┬─────────┐
//!  │ length │ checksum │ cluster        │ kind │ payload │   little-endian
//!  └────────┴──────────┴────────────────┴──────┴─────────┘
//!   of the     CRC-32 of the rest
//!  payload
//! ```
//!
//! A link can outlive the membership of its two nodes, so each frame carries its cluster ID. Frames
//! of another cluster change nothing.

use std::fmt;

use eagle_resp::value::skip;

use crate::{
    cluster::{
        failover::election::Standing,
        messages::{Answer, NodeAddress, Question},
    },
    shared::cluster::traffic::TrafficKind,
};

/// Size of the header.
pub const HEAD_BYTES: usize = 17;
/// Maximum payload size. The largest payload is a topology snapshot, at a few kilobytes per node.
pub const PAYLOAD_BYTES_MAX: u32 = 16 << 20;
/// Maximum size of a publish or search payload. A client may send as much in one request.
pub const PUBLISHED_BYTES_MAX: u32 = 1 << 30;

/// Maximum length of a host name, as in DNS.
const HOST_BYTES_MAX: usize = 255;

/// The prefix of each command in a [`Frame::Publish`].
const PUBLISH: &[u8] = b"*3\r\n$7\r\nPUBLISH\r\n";

/// The encoded command names allowed in a [`Frame::Search`]. The second deletes the documents of an
/// index.
const SEARCHES: [&[u8]; 2] = [b"$7\r\n#search\r\n", b"$12\r\nft.dropindex\r\n"];

/// A decoded frame.
#[derive(Clone, Debug, PartialEq)]
pub enum Frame {
    /// A Raft message.
    Raft {
        /// The sender's address. The receiver may not have the entry that contains it yet. An empty
        /// host means the connection's source address.
        from: NodeAddress,
        /// The message.
        message: Vec<u8>,
    },
    /// A heartbeat.
    Alive {
        /// The sender's announced address, as in [`Self::Raft`].
        from: NodeAddress,
        /// The port on which it listens. 0 from an older release.
        port: u16,
        /// Its status in its group.
        standing: Option<Standing>,
    },
    /// A request. The response comes on the same connection.
    Question(Question),
    /// A response.
    Answer(Answer),
    /// Published messages, as PUBLISH commands in RESP.
    Publish(Vec<u8>),
    /// A search request in RESP, possibly empty, for a node that has this topology version. The
    /// response comes on the same connection.
    Search {
        /// The topology version.
        topology: u64,
        /// The request.
        request: Vec<u8>,
    },
    /// The reply to a search request.
    Found(Vec<u8>),
}

/// The reason why a frame is rejected. The connection is then closed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FrameError {
    /// The payload length exceeds the limit.
    TooLong(u32),
    /// The frame was corrupted in transit.
    Checksum,
    /// The frame kind is from a newer release.
    TrafficKind(u8),
    /// The payload cannot be parsed.
    Payload(String),
}

impl fmt::Display for FrameError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::TooLong(bytes) => write!(out, "a frame of {bytes} bytes is too long"),
            Self::Checksum => write!(out, "the checksum of a frame is wrong"),
            Self::TrafficKind(kind) => write!(out, "frames of kind {kind} are unknown"),
            Self::Payload(error) => write!(out, "a frame cannot be read: {error}"),
        }
    }
}

/// The kind of an encoded frame.
#[must_use]
pub fn kind_of(frame: &[u8]) -> Option<TrafficKind> {
    TrafficKind::of(*frame.get(HEAD_BYTES - 1)?)
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The payload length.
    pub length: u32,
    /// The sender's cluster.
    pub cluster: u64,
    checksum: u32,
    kind: u8,
}

impl Frame {
    /// The frame's kind.
    #[must_use]
    pub fn kind(&self) -> TrafficKind {
        match self {
            Self::Raft { .. } => TrafficKind::Raft,
            Self::Alive { .. } => TrafficKind::Ping,
            Self::Question(_) => TrafficKind::Question,
            Self::Answer(_) => TrafficKind::Answer,
            Self::Publish(_) => TrafficKind::Publish,
            Self::Search { .. } => TrafficKind::Search,
            Self::Found(_) => TrafficKind::Found,
        }
    }

    /// Encodes the frame.
    ///
    /// # Panics
    /// If the payload is 4 GB or more.
    #[must_use]
    pub fn encode(&self, cluster: u64) -> Vec<u8> {
        let json = |value: Result<Vec<u8>, serde_json::Error>| value.expect("plain data");
        let own;
        let payload = match self {
            Self::Publish(bytes) | Self::Found(bytes) => bytes,
            Self::Search { topology, request } => {
                own = [&topology.to_le_bytes()[..], request].concat();
                &own
            }
            Self::Raft { from, message } => {
                own = sent_by(from, message);
                &own
            }
            Self::Alive { from, port, standing } => {
                let standing = standing.map(Standing::encode).unwrap_or_default();
                own = sent_by(from, &[&port.to_le_bytes()[..], &standing].concat());
                &own
            }
            Self::Question(question) => {
                own = json(serde_json::to_vec(question));
                &own
            }
            Self::Answer(answer) => {
                own = json(serde_json::to_vec(answer));
                &own
            }
        };
        let length = u32::try_from(payload.len()).expect("a short payload");
        let kind = [self.kind() as u8];
        let mut frame =
            [&length.to_le_bytes()[..], &[0; 4], &cluster.to_le_bytes(), &kind, payload].concat();
        let checksum = crc32fast::hash(&frame[8..]);
        frame[4..8].copy_from_slice(&checksum.to_le_bytes());
        frame
    }
}

impl Head {
    /// Parses a frame header.
    ///
    /// # Errors
    /// The frame is too long.
    ///
    /// # Panics
    /// Never.
    pub fn read(bytes: &[u8; HEAD_BYTES]) -> Result<Self, FrameError> {
        let four = |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"));
        let cluster = u64::from_le_bytes(bytes[8..16].try_into().expect("8 bytes"));
        let head = Self { length: four(0), checksum: four(4), cluster, kind: bytes[16] };
        let has_values = [TrafficKind::Publish, TrafficKind::Search, TrafficKind::Found]
            .iter()
            .any(|kind| head.kind == *kind as u8);
        let most = if has_values { PUBLISHED_BYTES_MAX } else { PAYLOAD_BYTES_MAX };
        if head.length > most { Err(FrameError::TooLong(head.length)) } else { Ok(head) }
    }

    /// Verifies and decodes the payload.
    ///
    /// # Errors
    /// The payload is corrupt or of an unknown kind.
    pub fn open(self, payload: &[u8]) -> Result<Frame, FrameError> {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.cluster.to_le_bytes());
        hasher.update(&[self.kind]);
        hasher.update(payload);
        if hasher.finalize() != self.checksum {
            return Err(FrameError::Checksum);
        }
        let wrong = |error: serde_json::Error| FrameError::Payload(error.to_string());
        match TrafficKind::of(self.kind).ok_or(FrameError::TrafficKind(self.kind))? {
            TrafficKind::Raft => {
                let (from, message) = sender_of(payload)
                    .ok_or_else(|| FrameError::Payload("it is too short".to_owned()))?;
                Ok(Frame::Raft { from, message: message.to_vec() })
            }
            TrafficKind::Ping => {
                let (from, port) = sender_of(payload).unwrap_or_default();
                let standing = port.get(2..).and_then(Standing::decode);
                let port = port.first_chunk().map_or(0, |port| u16::from_le_bytes(*port));
                Ok(Frame::Alive { from, port, standing })
            }
            TrafficKind::Question => {
                serde_json::from_slice(payload).map(Frame::Question).map_err(wrong)
            }
            TrafficKind::Answer => {
                serde_json::from_slice(payload).map(Frame::Answer).map_err(wrong)
            }
            TrafficKind::Publish if publishes(payload) => Ok(Frame::Publish(payload.to_vec())),
            TrafficKind::Publish => {
                Err(FrameError::Payload("it does more than publish".to_owned()))
            }
            TrafficKind::Search => match payload.split_first_chunk() {
                Some((topology, request)) if searches(request) => Ok(Frame::Search {
                    topology: u64::from_le_bytes(*topology),
                    request: request.to_vec(),
                }),
                _ => Err(FrameError::Payload("it does more than search".to_owned())),
            },
            TrafficKind::Found => Ok(Frame::Found(payload.to_vec())),
        }
    }
}

/// Whether these bytes contain only complete PUBLISH commands.
fn publishes(mut commands: &[u8]) -> bool {
    let bulk = |bytes: &[u8]| {
        let is_bulk = bytes.first() == Some(&b'$') && bytes.get(1) != Some(&b'-');
        skip(bytes).ok().flatten().filter(|_| is_bulk)
    };
    while !commands.is_empty() {
        let Some(rest) = commands.strip_prefix(PUBLISH) else { return false };
        let Some(channel) = bulk(rest) else { return false };
        let Some(message) = bulk(&rest[channel..]) else { return false };
        commands = &rest[channel + message..];
    }
    true
}

/// Whether these bytes are empty or exactly one search request.
fn searches(request: &[u8]) -> bool {
    let name = request.iter().position(|byte| *byte == b'\n').map(|end| &request[end + 1..]);
    let is_known = name.is_some_and(|name| SEARCHES.iter().any(|known| name.starts_with(known)));
    request.is_empty()
        || request.first() == Some(&b'*')
            && is_known
            && matches!(skip(request), Ok(Some(len)) if len == request.len())
}

/// Encodes the sender's port, the length of its host name and the name, followed by `rest`.
fn sent_by(from: &NodeAddress, rest: &[u8]) -> Vec<u8> {
    let host = &from.host.as_bytes()[..from.host.len().min(HOST_BYTES_MAX)];
    [&from.port.to_le_bytes()[..], &[host.len() as u8], host, rest].concat()
}

/// The inverse of [`sent_by`].
fn sender_of(payload: &[u8]) -> Option<(NodeAddress, &[u8])> {
    let (port, rest) = payload.split_first_chunk()?;
    let (length, rest) = rest.split_first()?;
    let (host, rest) = rest.split_at_checked(usize::from(*length))?;
    let host = String::from_utf8(host.to_vec()).ok()?;
    Some((NodeAddress { host, port: u16::from_le_bytes(*port) }, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(frame: &[u8]) -> Result<(u64, Frame), FrameError> {
        let (head, payload) = frame.split_first_chunk().expect("a head");
        let head = Head::read(head)?;
        assert_eq!(head.length as usize, payload.len());
        Ok((head.cluster, head.open(payload)?))
    }

    #[test]
    fn a_frame_comes_back_and_a_changed_one_does_not() {
        // Every bit after the length is checked. An oversized payload is rejected before it is
        // read.
        let from = NodeAddress { host: "10.0.0.1".to_owned(), port: 16379 };
        let (health, no_failover) = (crate::cluster::Health::Failing, true);
        let pools = Standing { generation: 4, is_empty: true, ..Standing::default() };
        let standing = Standing {
            since: 1,
            incarnation: 2,
            place: 3,
            waits: true,
            health,
            no_failover,
            ..pools
        };
        let alive = Frame::Alive { from: from.clone(), port: 7, standing: Some(standing) };
        let raft = Frame::Raft { from, message: vec![1, 2, 3] };
        let publish = Frame::Publish([PUBLISH, b"$1\r\na\r\n$2\r\n\r\n\r\n"].concat());
        let request = b"*2\r\n$7\r\n#search\r\n$1\r\n*\r\n".to_vec();
        let search = Frame::Search { topology: 9, request };
        for frame in [raft, alive.clone(), Frame::Question(Question::Status), publish, search] {
            let bytes = frame.encode(7);
            assert_eq!(read(&bytes), Ok((7, frame)));
            for bit in 32..bytes.len() * 8 {
                let mut changed = bytes.clone();
                changed[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(read(&changed), Err(FrameError::Checksum), "bit {bit}");
            }
        }
        let mut long = alive.encode(7);
        long[..4].copy_from_slice(&(PAYLOAD_BYTES_MAX + 1).to_le_bytes());
        assert_eq!(read(&long), Err(FrameError::TooLong(PAYLOAD_BYTES_MAX + 1)));
    }

    #[test]
    fn a_sign_of_life_of_an_older_release_is_one() {
        // It has an empty payload.
        let mut frame = Frame::Question(Question::Status).encode(7);
        frame.truncate(HEAD_BYTES);
        (frame[0], frame[HEAD_BYTES - 1]) = (0, TrafficKind::Ping as u8);
        let checksum = crc32fast::hash(&frame[8..]);
        frame[4..8].copy_from_slice(&checksum.to_le_bytes());
        let alive = Frame::Alive { from: NodeAddress::default(), port: 0, standing: None };
        assert_eq!(read(&frame), Ok((7, alive)));
    }

    #[test]
    fn another_node_publishes_and_does_nothing_else() {
        // Its commands are passed to a core unchanged.
        let publish = [PUBLISH, b"$1\r\na\r\n$1\r\nb\r\n"].concat();
        for (commands, is_fine) in [
            (publish.repeat(3), true),
            ([&publish[..], b"*1\r\n$8\r\nFLUSHALL\r\n"].concat(), false),
            (publish[..publish.len() - 1].to_vec(), false),
            ([PUBLISH, b"$-1\r\n$-1\r\n"].concat(), false),
            ([PUBLISH, b"*1\r\n:1\r\n$1\r\nb\r\n"].concat(), false),
        ] {
            let said = String::from_utf8_lossy(&commands).into_owned();
            assert_eq!(read(&Frame::Publish(commands).encode(7)).is_ok(), is_fine, "{said}");
        }
        for request in [&b"*1\r\n$8\r\nFLUSHALL\r\n"[..], b"*1\r\n$7\r\n#search\r\n*1", b"x"] {
            let frame = Frame::Search { topology: 1, request: request.to_vec() };
            assert!(read(&frame.encode(7)).is_err(), "{request:?}");
        }
    }
}
