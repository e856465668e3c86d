//! Frames: the wire format of the cluster bus.
//!
//! ```text
//!   0        4          8                16     17
//!   ┌────────┬──────────┬────────────────┬──────┬─────────┐
//!   │ length │ checksum │ cluster        │ kind │ payload │   little-endian
//!   └────────┴──────────┴────────────────┴──────┴─────────┘
//!   of the     CRC-32 of the rest
//!   payload
//! ```
//!
//! A link can outlive the membership of its two nodes, so Raft and heartbeat frames carry the
//! sender's cluster ID, which the receiver checks. It is 0 in other frames.

use eagle_resp::value::frame_len;

use crate::{
    cluster::{
        failover::election::NodeStatus,
        messages::{ClusterRequest, ClusterResponse, NodeAddress},
    },
    shared::cluster::traffic::TrafficKind,
};

/// Size of the header.
pub const HEADER_BYTES: usize = 17;
/// Maximum payload size. The largest payload is a Raft snapshot of the cluster's topology, at a few
/// kilobytes per node.
pub const PAYLOAD_BYTES_MAX: u32 = 16 << 20;
/// Maximum size of a publish or search payload. A client may send as much in one request.
pub const CLIENT_DATA_BYTES_MAX: u32 = 1 << 30;

/// Maximum length of a host name, as in DNS.
const HOST_BYTES_MAX: usize = 255;

/// The prefix of each command in a [`BusFrame::Publish`].
const PUBLISH_PREFIX: &[u8] = b"*3\r\n$7\r\nPUBLISH\r\n";

/// The encoded command names allowed in a [`BusFrame::Search`]. The first is the internal command
/// that runs part of a search on a node. The second deletes the documents of an index.
const SEARCH_COMMANDS: [&[u8]; 2] = [b"$7\r\n#search\r\n", b"$12\r\nft.dropindex\r\n"];

/// A decoded frame.
#[derive(Clone, Debug, PartialEq)]
pub enum BusFrame {
    /// A Raft message.
    Raft {
        /// The sender's address. The receiver may not have the entry that contains it yet. An empty
        /// host means the connection's source address.
        from: NodeAddress,
        /// The message.
        message: Vec<u8>,
    },
    /// A heartbeat.
    Heartbeat {
        /// The sender's announced address, as in [`Self::Raft`].
        from: NodeAddress,
        /// The port on which it listens. 0 from an older release.
        port: u16,
        /// What elections need to know of the sender, such as its replication offset and health.
        /// `None` unless it is a replica or has some.
        status: Option<NodeStatus>,
    },
    /// A request. The response comes on the same connection.
    Request(ClusterRequest),
    /// A response.
    Response(ClusterResponse),
    /// Published messages, as PUBLISH commands in RESP.
    Publish(Vec<u8>),
    /// A search request in RESP, possibly empty. The receiver runs it once it has this topology
    /// version. The response comes on the same connection.
    Search {
        /// The topology version.
        topology: u64,
        /// The request.
        request: Vec<u8>,
    },
    /// The reply to a search request.
    SearchReply(Vec<u8>),
    /// Published messages for the receiver were lost.
    MessagesLost {
        /// How many whole seconds ago the newest of them was published.
        age_s: u64,
    },
}

/// The reason why a frame is rejected. The connection is then closed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The payload length exceeds the limit.
    #[error("a frame of {0} bytes is too long")]
    TooLong(u32),
    /// The frame was corrupted in transit.
    #[error("the checksum of a frame is wrong")]
    Checksum,
    /// The frame kind is from a newer release.
    #[error("frames of kind {0} are unknown")]
    UnknownKind(u8),
    /// The payload cannot be parsed.
    #[error("a frame cannot be read: {0}")]
    Payload(String),
}

/// The kind of an encoded frame.
#[must_use]
pub fn frame_kind(frame: &[u8]) -> Option<TrafficKind> {
    TrafficKind::from_u8(*frame.get(HEADER_BYTES - 1)?)
}

/// The header of a frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FrameHeader {
    /// The payload length.
    pub length: u32,
    /// The sender's cluster.
    pub cluster: u64,
    checksum: u32,
    kind: u8,
}

impl BusFrame {
    /// The frame's kind.
    #[must_use]
    pub fn kind(&self) -> TrafficKind {
        match self {
            Self::Raft { .. } => TrafficKind::Raft,
            Self::Heartbeat { .. } => TrafficKind::Ping,
            Self::Request(_) => TrafficKind::MembershipRequest,
            Self::Response(_) => TrafficKind::MembershipResponse,
            Self::Publish(_) => TrafficKind::Publish,
            Self::Search { .. } => TrafficKind::Search,
            Self::SearchReply(_) => TrafficKind::SearchResponse,
            Self::MessagesLost { .. } => TrafficKind::MessagesLost,
        }
    }

    /// Whether it concerns published messages.
    pub(super) fn is_for_subscribers(&self) -> bool {
        matches!(self, Self::Publish(_) | Self::MessagesLost { .. })
    }

    /// Encodes the frame.
    ///
    /// # Panics
    /// If the payload is 4 GB or more.
    #[must_use]
    pub fn encode(&self, cluster: u64) -> Vec<u8> {
        let json = |value: Result<Vec<u8>, serde_json::Error>| value.expect("plain data");
        let encoded;
        let payload = match self {
            Self::Publish(bytes) | Self::SearchReply(bytes) => bytes,
            Self::MessagesLost { age_s } => {
                encoded = age_s.to_le_bytes().to_vec();
                &encoded
            }
            Self::Search { topology, request } => {
                encoded = [&topology.to_le_bytes()[..], request].concat();
                &encoded
            }
            Self::Raft { from, message } => {
                encoded = encode_sender(from, message);
                &encoded
            }
            Self::Heartbeat { from, port, status } => {
                let status = status.map(NodeStatus::encode).unwrap_or_default();
                encoded = encode_sender(from, &[&port.to_le_bytes()[..], &status].concat());
                &encoded
            }
            Self::Request(rpc_request) => {
                encoded = json(serde_json::to_vec(rpc_request));
                &encoded
            }
            Self::Response(response) => {
                encoded = json(serde_json::to_vec(response));
                &encoded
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

impl FrameHeader {
    /// Parses a frame header.
    ///
    /// # Errors
    /// The frame is too long.
    ///
    /// # Panics
    /// Never.
    pub fn parse(bytes: &[u8; HEADER_BYTES]) -> Result<Self, FrameError> {
        let read_u32 =
            |at: usize| u32::from_le_bytes(bytes[at..at + 4].try_into().expect("4 bytes"));
        let cluster = u64::from_le_bytes(bytes[8..16].try_into().expect("8 bytes"));
        let header = Self { length: read_u32(0), checksum: read_u32(4), cluster, kind: bytes[16] };
        let has_values = [TrafficKind::Publish, TrafficKind::Search, TrafficKind::SearchResponse]
            .iter()
            .any(|kind| header.kind == *kind as u8);
        let limit = if has_values { CLIENT_DATA_BYTES_MAX } else { PAYLOAD_BYTES_MAX };
        if header.length > limit { Err(FrameError::TooLong(header.length)) } else { Ok(header) }
    }

    /// Verifies and decodes the payload.
    ///
    /// # Errors
    /// The payload is corrupt or of an unknown kind.
    pub fn decode_payload(self, payload: &[u8]) -> Result<BusFrame, FrameError> {
        let mut hasher = crc32fast::Hasher::new();
        hasher.update(&self.cluster.to_le_bytes());
        hasher.update(&[self.kind]);
        hasher.update(payload);
        if hasher.finalize() != self.checksum {
            return Err(FrameError::Checksum);
        }
        let payload_error = |error: serde_json::Error| FrameError::Payload(error.to_string());
        match TrafficKind::from_u8(self.kind).ok_or(FrameError::UnknownKind(self.kind))? {
            TrafficKind::Raft => {
                let (from, message) = decode_sender(payload)
                    .ok_or_else(|| FrameError::Payload("it is too short".to_owned()))?;
                Ok(BusFrame::Raft { from, message: message.to_vec() })
            }
            TrafficKind::Ping => {
                let (from, port) = decode_sender(payload).unwrap_or_default();
                let status = port.get(2..).and_then(NodeStatus::decode);
                let port = port.first_chunk().map_or(0, |port| u16::from_le_bytes(*port));
                Ok(BusFrame::Heartbeat { from, port, status })
            }
            TrafficKind::MembershipRequest => {
                serde_json::from_slice(payload).map(BusFrame::Request).map_err(payload_error)
            }
            TrafficKind::MembershipResponse => {
                serde_json::from_slice(payload).map(BusFrame::Response).map_err(payload_error)
            }
            TrafficKind::Publish if is_publish_batch(payload) => {
                Ok(BusFrame::Publish(payload.to_vec()))
            }
            TrafficKind::Publish => {
                Err(FrameError::Payload("it does more than publish".to_owned()))
            }
            TrafficKind::Search => match payload.split_first_chunk() {
                Some((topology, request)) if is_search_request(request) => Ok(BusFrame::Search {
                    topology: u64::from_le_bytes(*topology),
                    request: request.to_vec(),
                }),
                _ => Err(FrameError::Payload("it does more than search".to_owned())),
            },
            TrafficKind::SearchResponse => Ok(BusFrame::SearchReply(payload.to_vec())),
            TrafficKind::MessagesLost => match payload.first_chunk() {
                Some(age_s) => Ok(BusFrame::MessagesLost { age_s: u64::from_le_bytes(*age_s) }),
                None => Err(FrameError::Payload("it is too short".to_owned())),
            },
        }
    }
}

/// Whether these bytes contain only complete PUBLISH commands.
fn is_publish_batch(mut commands: &[u8]) -> bool {
    let bulk = |bytes: &[u8]| {
        let is_bulk = bytes.first() == Some(&b'$') && bytes.get(1) != Some(&b'-');
        frame_len(bytes).ok().flatten().filter(|_| is_bulk)
    };
    while !commands.is_empty() {
        let Some(rest) = commands.strip_prefix(PUBLISH_PREFIX) else { return false };
        let Some(channel) = bulk(rest) else { return false };
        let Some(message) = bulk(&rest[channel..]) else { return false };
        commands = &rest[channel + message..];
    }
    true
}

/// Whether these bytes are empty or exactly one search request.
fn is_search_request(request: &[u8]) -> bool {
    let name = request.iter().position(|byte| *byte == b'\n').map(|end| &request[end + 1..]);
    let is_known =
        name.is_some_and(|name| SEARCH_COMMANDS.iter().any(|known| name.starts_with(known)));
    request.is_empty()
        || request.first() == Some(&b'*')
            && is_known
            && matches!(frame_len(request), Ok(Some(len)) if len == request.len())
}

/// Encodes the sender's port, the length of its host name and the name, followed by `rest`.
fn encode_sender(from: &NodeAddress, rest: &[u8]) -> Vec<u8> {
    let host = &from.host.as_bytes()[..from.host.len().min(HOST_BYTES_MAX)];
    [&from.port.to_le_bytes()[..], &[host.len() as u8], host, rest].concat()
}

/// The inverse of [`encode_sender`].
fn decode_sender(payload: &[u8]) -> Option<(NodeAddress, &[u8])> {
    let (port, rest) = payload.split_first_chunk()?;
    let (length, rest) = rest.split_first()?;
    let (host, rest) = rest.split_at_checked(usize::from(*length))?;
    let host = String::from_utf8(host.to_vec()).ok()?;
    Some((NodeAddress { host, port: u16::from_le_bytes(*port) }, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(frame: &[u8]) -> Result<(u64, BusFrame), FrameError> {
        let (header, payload) = frame.split_first_chunk().expect("a head");
        let header = FrameHeader::parse(header)?;
        assert_eq!(header.length as usize, payload.len());
        Ok((header.cluster, header.decode_payload(payload)?))
    }

    #[test]
    fn frames_round_trip_and_corruption_is_detected() {
        // Every bit after the length is checked. An oversized payload is rejected before it is
        // read.
        let from = NodeAddress { host: "10.0.0.1".to_owned(), port: 16379 };
        let (health, no_failover) = (crate::cluster::ServiceHealth::Failing, true);
        let pools = NodeStatus { generation: 4, has_no_keys: true, ..NodeStatus::default() };
        let status = NodeStatus {
            primary_epoch: 1,
            incarnation: 2,
            replication_offset: 3,
            awaits_election: true,
            health,
            no_failover,
            ..pools
        };
        let heartbeat = BusFrame::Heartbeat { from: from.clone(), port: 7, status: Some(status) };
        let raft = BusFrame::Raft { from, message: vec![1, 2, 3] };
        let publish = BusFrame::Publish([PUBLISH_PREFIX, b"$1\r\na\r\n$2\r\n\r\n\r\n"].concat());
        let request = b"*2\r\n$7\r\n#search\r\n$1\r\n*\r\n".to_vec();
        let search = BusFrame::Search { topology: 9, request };
        let (status, lost) =
            (BusFrame::Request(ClusterRequest::Status), BusFrame::MessagesLost { age_s: 3 });
        for frame in [raft, heartbeat.clone(), status, publish, search, lost] {
            let bytes = frame.encode(7);
            assert_eq!(read(&bytes), Ok((7, frame)));
            for bit in 32..bytes.len() * 8 {
                let mut changed = bytes.clone();
                changed[bit / 8] ^= 1 << (bit % 8);
                assert_eq!(read(&changed), Err(FrameError::Checksum), "bit {bit}");
            }
        }
        let mut long = heartbeat.encode(7);
        long[..4].copy_from_slice(&(PAYLOAD_BYTES_MAX + 1).to_le_bytes());
        assert_eq!(read(&long), Err(FrameError::TooLong(PAYLOAD_BYTES_MAX + 1)));
    }

    #[test]
    fn heartbeat_of_an_older_release_is_accepted() {
        // It has an empty payload.
        let mut frame = BusFrame::Request(ClusterRequest::Status).encode(7);
        frame.truncate(HEADER_BYTES);
        (frame[0], frame[HEADER_BYTES - 1]) = (0, TrafficKind::Ping as u8);
        let checksum = crc32fast::hash(&frame[8..]);
        frame[4..8].copy_from_slice(&checksum.to_le_bytes());
        let heartbeat = BusFrame::Heartbeat { from: NodeAddress::default(), port: 0, status: None };
        assert_eq!(read(&frame), Ok((7, heartbeat)));
    }

    #[test]
    fn publish_and_search_frames_reject_other_commands() {
        // Its commands are passed to a core unchanged.
        let publish = [PUBLISH_PREFIX, b"$1\r\na\r\n$1\r\nb\r\n"].concat();
        for (commands, is_valid) in [
            (publish.repeat(3), true),
            ([&publish[..], b"*1\r\n$8\r\nFLUSHALL\r\n"].concat(), false),
            (publish[..publish.len() - 1].to_vec(), false),
            ([PUBLISH_PREFIX, b"$-1\r\n$-1\r\n"].concat(), false),
            ([PUBLISH_PREFIX, b"*1\r\n:1\r\n$1\r\nb\r\n"].concat(), false),
        ] {
            let text = String::from_utf8_lossy(&commands).into_owned();
            assert_eq!(read(&BusFrame::Publish(commands).encode(7)).is_ok(), is_valid, "{text}");
        }
        for request in [&b"*1\r\n$8\r\nFLUSHALL\r\n"[..], b"*1\r\n$7\r\n#search\r\n*1", b"x"] {
            let frame = BusFrame::Search { topology: 1, request: request.to_vec() };
            assert!(read(&frame.encode(7)).is_err(), "{request:?}");
        }
    }
}
