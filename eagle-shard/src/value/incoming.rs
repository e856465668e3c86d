//! Streaming writes of a long string: its chunks are written to the log as they are received.
//!
//! A long string is stored as *chunk* records of 64 KiB that carry its id, and a *head* record that
//! links the id to the key.
//!
//! ```text
//!  begin_incoming_string ─▶ add_chunk ... ─┬─▶ set_incoming_string, SET with first chunk ─▶ head
//!                                          └─▶ drop_incoming_string: the client disconnected
//! ```
//!
//! The command that sets the string gets the first chunk as its argument and runs normally, so code
//! that inspects the argument sees the start of the string. [`Shard::put_string`] adds the other
//! chunks.
//!
//! Until then the string has no head record. If a crash leaves it so, the next recovery drops it.

use eagle_pmem::{PoolOffset, RecordKind, RecordParts, layout::record_bytes_max};

use super::{
    StringEncoding,
    large::{CHUNK_BYTES, ChunkId, large_string_bytes_max},
};
use crate::{
    call::{DbId, KeyRef, UnixMs},
    error::Error,
    keyspace::{FoundKey, NewValue},
    shard::Shard,
};

/// A partially received string. It must be stored or dropped.
#[derive(Debug)]
#[must_use = "its chunks take room until it is put or dropped"]
pub struct IncomingString {
    id: eagle_pmem::CollectionId,
    len: usize,
    /// The index of the next chunk. The first chunk is not written here, since it is the command's
    /// argument.
    next_chunk: usize,
    /// Bytes of that chunk that are written.
    filled: usize,
}

/// The result of adding received bytes.
#[derive(Debug, PartialEq, Eq)]
pub enum ChunkProgress {
    /// This many bytes were written.
    Written(usize),
    /// These bytes were not written, because only whole chunks are.
    Partial(Vec<u8>),
}

impl IncomingString {
    /// Bytes of the first chunk, which the command has as its argument.
    pub const FIRST_CHUNK_BYTES: usize = CHUNK_BYTES;

    /// Bytes that the next chunk still needs; 0 if the string is complete.
    #[must_use]
    pub fn bytes_missing_in_chunk(&self) -> usize {
        self.chunk_len() - self.filled
    }

    /// Bytes that are written.
    #[must_use]
    pub fn bytes_written(&self) -> usize {
        self.len.min(self.next_chunk * CHUNK_BYTES) - CHUNK_BYTES + self.filled
    }

    /// Bytes of the next chunk.
    fn chunk_len(&self) -> usize {
        (self.len - self.len.min(self.next_chunk * CHUNK_BYTES)).min(CHUNK_BYTES)
    }
}

impl Shard {
    /// Begins a string of `len` bytes.
    ///
    /// # Panics
    /// If it is no longer than its first chunk.
    pub fn begin_incoming_string(&mut self, len: usize) -> IncomingString {
        assert!(len > CHUNK_BYTES, "a short string comes at once");
        let id = self.add_large_string(len.div_ceil(CHUNK_BYTES));
        self.large_strings.incoming_count += 1;
        IncomingString { id, len, next_chunk: 1, filled: 0 }
    }

    /// Whether a chunk may be written in parts. Records in a persistent log are immutable, so there
    /// a chunk is written whole.
    #[must_use]
    pub fn allows_partial_chunks(&self) -> bool {
        self.config.is_memory_only
    }

    /// Writes all or part of the rest of the next chunk. `fill` writes the bytes directly into the
    /// log, from the start of its buffer, and returns their number.
    ///
    /// # Errors
    /// There is no space, and `fill` was not called.
    ///
    /// # Panics
    /// If the string is already complete.
    pub fn add_chunk(
        &mut self,
        string: &mut IncomingString,
        fill: impl FnOnce(&mut [u8]) -> usize,
    ) -> Result<ChunkProgress, Error> {
        let (index, len) = (string.next_chunk, string.chunk_len());
        assert!(len > 0, "no more is to come");
        if self.allows_partial_chunks() {
            return self.fill_chunk(string, fill).map(ChunkProgress::Written);
        }
        if self.is_pool_low() {
            // The log is nearly full. The whole command can wait for space. A chunk cannot.
            return Err(self.out_of_space_error());
        }
        self.reserve_space(record_bytes_max(size_of::<u32>(), len))?;
        let (number, mut filled) = ((index as u32).to_le_bytes(), 0);
        let parts = RecordParts {
            id: Some(string.id),
            ..RecordParts::new(RecordKind::Chunk, &number, &[])
        };
        let offset = self.log.append_with(&parts, len, |buffer| filled = fill(buffer));
        if filled < len {
            let part = self.log.read(offset).value()[..filled].to_vec();
            self.log.mark_dead(offset);
            return Ok(ChunkProgress::Partial(part));
        }
        self.set_chunk(string.id, index, offset);
        string.next_chunk += 1;
        Ok(ChunkProgress::Written(len))
    }

    /// Writes into the next chunk, whose record is allocated with its first byte.
    fn fill_chunk(
        &mut self,
        string: &mut IncomingString,
        fill: impl FnOnce(&mut [u8]) -> usize,
    ) -> Result<usize, Error> {
        let (id, index, len) = (string.id, string.next_chunk, string.chunk_len());
        let chunk_id = ChunkId::chunk(id, index);
        if string.filled == 0 && self.large_strings.offset(chunk_id).is_none() {
            let number = (index as u32).to_le_bytes();
            let parts =
                RecordParts { id: Some(id), ..RecordParts::new(RecordKind::Chunk, &number, &[]) };
            // Prefers the space of a dead chunk of the same length.
            let offset = match self.reuse_chunk(id, index, len) {
                Some(offset) => offset,
                None => {
                    self.reserve_space(record_bytes_max(size_of::<u32>(), len))?;
                    self.log.append_with_deferred_crc(&parts, len, |_| {})
                }
            };
            self.set_chunk(id, index, offset);
        }
        // The compactor may have moved it.
        let offset = self.large_strings.offset(chunk_id).expect("it was written");
        // SAFETY: no key has this string yet, so no reader finds the chunk.
        let written =
            unsafe { self.log.fill_value(offset, |value| fill(&mut value[string.filled..])) };
        string.filled += written;
        if string.filled == len {
            (string.next_chunk, string.filled) = (index + 1, 0);
        }
        Ok(written)
    }

    /// The written parts of a string, in order.
    pub fn written_chunks(&self, string: &IncomingString) -> impl Iterator<Item = &[u8]> {
        let end = string.next_chunk + usize::from(string.filled > 0);
        let mut left = string.bytes_written();
        self.large_strings.chunks_of(string.id)[1..end].iter().map(move |raw| {
            let value = self.log.read(PoolOffset::from_raw(*raw)).value();
            let written = &value[..left.min(value.len())];
            left -= written.len();
            written
        })
    }

    /// Drops a string that will not be stored.
    #[expect(clippy::needless_pass_by_value, reason = "nobody is to use it any more")]
    pub fn drop_incoming_string(&mut self, string: IncomingString) {
        self.large_strings.incoming_count -= 1;
        self.drop_chunks(string.id);
    }

    /// Makes the next command store this string, which is complete except for its first chunk.
    pub fn set_incoming_string(&mut self, string: IncomingString) {
        debug_assert_eq!(string.bytes_missing_in_chunk(), 0, "it has come");
        self.incoming_string = Some(string);
    }

    /// Whether such a string is pending. The command then has only part of it in its arguments, and
    /// cannot be retried later.
    #[inline]
    #[must_use]
    pub fn has_incoming_string(&self) -> bool {
        self.incoming_string.is_some()
    }

    /// Takes that string back, if the command has not stored it.
    pub fn take_incoming_string(&mut self) -> Option<IncomingString> {
        self.incoming_string.take()
    }

    /// Stores a string that is at least one chunk long, or the pending string whose first chunk is
    /// `value`.
    #[cold]
    pub(super) fn put_long_string(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        value: &[u8],
        expiry: Option<UnixMs>,
        encoding: StringEncoding,
    ) -> Result<(), Error> {
        if let Some(string) = self.incoming_string.take() {
            return self.put_incoming(db, key, old, value, expiry, string);
        }
        if value.len() > CHUNK_BYTES {
            if self.buffers_value(super::ValueType::LargeString)
                && value.len() <= self.string_len_max()
            {
                return self.buffer_value((db, key), old, expiry, self.export_bytes(value));
            }
            return self.put_large_string(db, key, old, value, expiry);
        }
        self.put_unchunked((db, key), old, NewValue::string(&[value], expiry, encoding), false)
    }

    fn put_incoming(
        &mut self,
        db: DbId,
        key: KeyRef<'_>,
        old: Option<FoundKey>,
        first: &[u8],
        expiry: Option<UnixMs>,
        string: IncomingString,
    ) -> Result<(), Error> {
        assert_eq!(first.len(), CHUNK_BYTES, "its first chunk is whole");
        let bytes_max = large_string_bytes_max(key.bytes.len(), 1);
        // Reserving may run compaction, which moves records.
        let may_have_moved = match self.reserve_space(bytes_max) {
            Ok(may_have_moved) => may_have_moved,
            Err(error) => {
                self.incoming_string = Some(string);
                return Err(error);
            }
        };
        let old = if may_have_moved { old.map(|_| self.find_after_reserve(db, key)) } else { old };
        self.large_strings.incoming_count -= 1;
        self.log.begin_group(bytes_max);
        self.append_chunk(string.id, 0, first);
        self.put_string_head(db, key, old, string.id, string.len, expiry);
        self.log.end_group();
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::ShardConfig;

    const DB: DbId = DbId(0);
    const NOW: UnixMs = UnixMs(1_700_000_000_000);

    fn shard(is_memory_only: bool) -> Shard {
        Shard::new(ShardConfig { extent_size: 1 << 18, is_memory_only, ..ShardConfig::default() })
            .unwrap()
    }

    fn bytes(len: usize, seed: u8) -> Vec<u8> {
        (0..len).map(|at| (at / 251) as u8 ^ at as u8 ^ seed).collect()
    }

    /// Writes a string's chunks, in random parts.
    fn receive(shard: &mut Shard, value: &[u8], rng: &mut fastrand::Rng) -> IncomingString {
        let mut string = shard.begin_incoming_string(value.len());
        while string.bytes_missing_in_chunk() > 0 {
            let from = CHUNK_BYTES + string.bytes_written();
            let rest = &value[from..from + string.bytes_missing_in_chunk()];
            let count = if rng.bool() { rest.len() } else { rng.usize(0..rest.len()) };
            let added = shard.add_chunk(&mut string, |buffer| {
                buffer[..count].copy_from_slice(&rest[..count]);
                count
            });
            let is_written = shard.allows_partial_chunks() || count == rest.len();
            let expected = if is_written {
                ChunkProgress::Written(count)
            } else {
                ChunkProgress::Partial(rest[..count].to_vec())
            };
            assert!(added.unwrap() == expected);
            let (from, written) = (CHUNK_BYTES, shard.written_chunks(&string).flatten());
            assert!(written.eq(&value[from..from + string.bytes_written()]));
        }
        string
    }

    #[test]
    fn incoming_string_is_stored_with_its_first_chunk() {
        // Strings of any length replace old values, while others are received, read back and
        // dropped. The log's accounting is always correct.
        for in_place in [true, false] {
            let (mut shard, mut rng) = (shard(in_place), fastrand::Rng::with_seed(5));
            for round in 0..60_u8 {
                let len = match round % 3 {
                    0 => CHUNK_BYTES * rng.usize(2..5),
                    1 => CHUNK_BYTES + 1,
                    _ => rng.usize(CHUNK_BYTES + 1..400_000),
                };
                let value = bytes(len, round);
                let string = receive(&mut shard, &value, &mut rng);
                let written: Vec<u8> = shard.written_chunks(&string).flatten().copied().collect();
                assert!(written == value[CHUNK_BYTES..]);
                shard.check().unwrap();
                if rng.u8(0..4) == 0 {
                    shard.drop_incoming_string(string);
                    continue;
                }
                shard.set_incoming_string(string);
                let name = [b'a' + rng.u8(0..4)];
                let key = shard.key(&name);
                let old = shard.find(DB, key, NOW);
                let first = &value[..CHUNK_BYTES];
                shard.put_string(DB, key, old, first, None, StringEncoding::Auto).unwrap();
                assert!(shard.take_incoming_string().is_none());
                let found = shard.find(DB, shard.key(&name), NOW).unwrap();
                assert!(shard.string(found).unwrap().to_vec() == value);
                shard.commit();
                shard.check().unwrap();
            }
            assert_eq!(shard.large_strings.incoming_count, 0);
        }
    }

    #[test]
    fn flush_keeps_an_incoming_string() {
        // All keys are flushed while a string is being received. It is still stored when complete.
        for in_place in [true, false] {
            let (mut shard, mut rng) = (shard(in_place), fastrand::Rng::with_seed(6));
            let value = bytes(300_000, 1);
            let key = shard.key(b"old");
            shard.put_string(DB, key, None, &value, None, StringEncoding::Auto).unwrap();
            let string = receive(&mut shard, &value, &mut rng);
            shard.flush_all().unwrap();
            shard.set_incoming_string(string);
            let key = shard.key(b"new");
            let first = &value[..CHUNK_BYTES];
            shard.put_string(DB, key, None, first, None, StringEncoding::Auto).unwrap();
            let found = shard.find(DB, shard.key(b"new"), NOW).unwrap();
            assert!(shard.string(found).unwrap().to_vec() == value && shard.len(DB) == 1);
            shard.check().unwrap();
        }
    }
}
