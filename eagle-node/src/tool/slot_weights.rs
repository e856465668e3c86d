//! Fetches the weights of slots for rebalancing from their primaries: key counts or memory usage.

use std::io;

use eagle_resp::{RespValue, encode};
use eagle_shard::slot::{SLOT_COUNT, SlotId};

use super::target::check_reply;
use crate::client::connection::ServerConnection;

/// The base weight of a slot in bytes, so that slots are spread evenly while there is little data.
const SLOT_BASE_BYTES: u64 = 4096;
/// Maximum number of keys per slot whose memory usage is sampled. The others count with the
/// average.
const SAMPLE_KEYS: &[u8] = b"8";
/// The number of slots per pipelined batch.
const BATCH_SLOTS: usize = 100;

/// A client that queries a node's slot statistics.
pub(super) struct SlotStatsClient {
    pub(super) connection: ServerConnection,
}

impl SlotStatsClient {
    /// The node's slots, each with its number of keys.
    pub(super) fn key_counts(&mut self) -> io::Result<Vec<(SlotId, u64)>> {
        let last = (SLOT_COUNT - 1).to_string();
        let argv = [&b"CLUSTER"[..], b"SLOT-STATS", b"SLOTSRANGE", b"0", last.as_bytes()];
        let RespValue::Array(counts) = check_reply(self.connection.call(&argv)?)? else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        let count = |entry: &RespValue| {
            let RespValue::Array(entry) = entry else { return None };
            let [RespValue::Integer(slot), RespValue::Array(fields)] = &entry[..] else {
                return None;
            };
            let Some(RespValue::Integer(keys)) = fields.get(1) else { return None };
            let slot = u16::try_from(*slot).ok().and_then(SlotId::new)?;
            Some((slot, keys.unsigned_abs()))
        };
        Ok(counts.iter().filter_map(count).collect())
    }

    /// The node's slots, each with the estimated memory usage of its keys.
    pub(super) fn memory_usage(&mut self) -> io::Result<Vec<(SlotId, u64)>> {
        let mut slots = self.key_counts()?;
        for slots in slots.chunks_mut(BATCH_SLOTS) {
            let names = |(slot, _): &(SlotId, u64)| {
                let slot = slot.get().to_string();
                encode(&[b"CLUSTER", b"GETKEYSINSLOT", slot.as_bytes(), SAMPLE_KEYS])
            };
            let names = self.connection.call_all(&slots.iter().map(names).collect::<Vec<_>>())?;
            for ((_, keys), names) in slots.iter_mut().zip(names) {
                let RespValue::Array(names) = names else { continue };
                let size = |name: &RespValue| match name {
                    RespValue::Bulk(name) => Some(encode(&[b"MEMORY", b"USAGE", name])),
                    _ => None,
                };
                let sizes =
                    self.connection.call_all(&names.iter().filter_map(size).collect::<Vec<_>>())?;
                let bytes = sizes.iter().map(|size| match size {
                    RespValue::Integer(bytes) => bytes.unsigned_abs(),
                    // The key was just deleted.
                    _ => 0,
                });
                *keys = SLOT_BASE_BYTES + bytes.sum::<u64>() * *keys / (names.len() as u64).max(1);
            }
        }
        Ok(slots)
    }
}
