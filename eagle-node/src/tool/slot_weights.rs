//! Fetches the weights of slots for rebalancing from their primaries: key counts or memory usage.

use std::{
    io::{self, Read, Write},
    net::TcpStream,
    time::Duration,
};

use eagle_resp::{Value, encode};
use eagle_shard::slot::{SLOT_COUNT, SlotId};

/// The response timeout.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// The base weight of a slot in bytes, so that slots are spread evenly while there is little data.
const SLOT_BYTES: u64 = 4096;
/// Maximum number of keys per slot whose memory usage is sampled. The others count with the
/// average.
const SAMPLED: &[u8] = b"8";
/// The number of slots per pipelined batch.
const TOGETHER: usize = 100;

/// A client that queries a node's slot statistics.
pub(super) struct Scales {
    stream: TcpStream,
    received: Vec<u8>,
}

impl Scales {
    /// Connects to a node, and authenticates if there is a password.
    pub(super) fn connect(place: &str, [user, password]: &[Vec<u8>; 2]) -> io::Result<Self> {
        let stream = TcpStream::connect(place)?;
        stream.set_read_timeout(Some(ANSWER_MAX))?;
        let mut scales = Self { stream, received: Vec::new() };
        if !password.is_empty() {
            let words = [&b"AUTH"[..], user, password];
            let words: Vec<&[u8]> = words.into_iter().filter(|word| !word.is_empty()).collect();
            // A node without a password rejects this. One with another password rejects the next
            // request.
            scales.ask_all(&[encode(&words)])?;
        }
        Ok(scales)
    }

    /// The node's slots, each with its number of keys.
    pub(super) fn keys(&mut self) -> io::Result<Vec<(SlotId, u64)>> {
        let last = (SLOT_COUNT - 1).to_string();
        let words = [&b"CLUSTER"[..], b"SLOT-STATS", b"SLOTSRANGE", b"0", last.as_bytes()];
        let Value::Array(counts) = self.ask(&words)? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let count = |entry: &Value| {
            let Value::Array(entry) = entry else { return None };
            let [Value::Integer(slot), Value::Array(fields)] = &entry[..] else { return None };
            let Some(Value::Integer(keys)) = fields.get(1) else { return None };
            let slot = u16::try_from(*slot).ok().and_then(SlotId::new)?;
            Some((slot, keys.unsigned_abs()))
        };
        Ok(counts.iter().filter_map(count).collect())
    }

    /// The node's slots, each with the estimated memory usage of its keys.
    pub(super) fn memory(&mut self) -> io::Result<Vec<(SlotId, u64)>> {
        let mut slots = self.keys()?;
        for slots in slots.chunks_mut(TOGETHER) {
            let names = |(slot, _): &(SlotId, u64)| {
                let slot = slot.get().to_string();
                encode(&[b"CLUSTER", b"GETKEYSINSLOT", slot.as_bytes(), SAMPLED])
            };
            let names = self.ask_all(&slots.iter().map(names).collect::<Vec<_>>())?;
            for ((_, keys), names) in slots.iter_mut().zip(names) {
                let Value::Array(names) = names else { continue };
                let size = |name: &Value| match name {
                    Value::Bulk(name) => Some(encode(&[b"MEMORY", b"USAGE", name])),
                    _ => None,
                };
                let sizes = self.ask_all(&names.iter().filter_map(size).collect::<Vec<_>>())?;
                let bytes = sizes.iter().map(|size| match size {
                    Value::Integer(bytes) => bytes.unsigned_abs(),
                    // The key was just deleted.
                    _ => 0,
                });
                *keys = SLOT_BYTES + bytes.sum::<u64>() * *keys / (names.len() as u64).max(1);
            }
        }
        Ok(slots)
    }

    fn ask(&mut self, words: &[&[u8]]) -> io::Result<Value> {
        match self.ask_all(&[encode(words)])?.pop() {
            Some(Value::Error(line)) => {
                Err(io::Error::other(String::from_utf8_lossy(&line).into_owned()))
            }
            reply => reply.ok_or_else(|| io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Pipelines requests, and returns their replies.
    fn ask_all(&mut self, requests: &[Vec<u8>]) -> io::Result<Vec<Value>> {
        self.stream.write_all(&requests.concat())?;
        let (mut replies, mut chunk) = (Vec::new(), vec![0; 64 << 10]);
        while replies.len() < requests.len() {
            if let Some((reply, len)) = Value::parse(&self.received).map_err(io::Error::other)? {
                self.received.drain(..len);
                replies.push(reply);
                continue;
            }
            match self.stream.read(&mut chunk)? {
                0 => return Err(io::ErrorKind::UnexpectedEof.into()),
                read => self.received.extend_from_slice(&chunk[..read]),
            }
        }
        Ok(replies)
    }
}
