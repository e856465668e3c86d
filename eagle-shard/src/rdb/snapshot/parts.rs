//! Splits an EagleDB snapshot into parts that several threads can read in parallel.
//!
//! ```text
//!  ├─────────────┬────────────────┬────────────────┬─ ... ─┬──────────────────────────┤
//!  │ head record │ block   record │ block   record │       │ list  cuts  end  checksum│
//!  └─ part 0 ────┴─ part 1 ───────┴─ part 2 ───────┴─ ... ─┴─ the rest ───────────────┘
//! ```
//!
//! Other RDB files have no parts. For those, one thread finds the key boundaries and others parse
//! the [`KeyBatch`].
//!
//! Invariant: every byte is verified, as if the file were read sequentially. Each part ends with
//! the *record* of its block, an auxiliary field with the block's size and checksum. The rest ends
//! with the checksum of the file.

use std::{
    io::{self, Read},
    ops::Range,
};

use crc_fast::Digest;

use super::{
    super::{
        format::{AUX_BLOCK, AUX_BLOCKS, AUX_END, BlockRecord, CHECKSUM, TAIL_BYTES, opcode},
        read::RdbReader,
    },
    RdbError, RdbErrorKind, RdbItem, RdbParser, skip,
};

/// Bytes of an auxiliary field with the record of a block.
const RECORD_BYTES: u64 = (1 + 1 + AUX_BLOCK.len() + 1 + BlockRecord::BYTES) as u64;

/// Approximate size of a batch of keys.
const BATCH_BYTES: usize = 256 << 10;

/// A batch of small keys of one database, as raw file bytes.
#[derive(Debug, PartialEq, Eq)]
pub struct KeyBatch {
    /// Their byte range in the file.
    pub range: Range<u64>,
    /// Their bytes.
    pub bytes: Vec<u8>,
}

/// The checksum of a part.
#[derive(Clone, Copy, Debug)]
pub struct PartChecksum(Digest);

/// The parts of a file of this length, in order. `None` if it has none or its block list is
/// corrupt; a sequential read then locates the corruption. `read` fills a buffer from a file
/// offset.
pub fn split_into_parts(
    len: u64,
    read: impl Fn(&mut [u8], u64) -> io::Result<()>,
) -> Option<Vec<Range<u64>>> {
    let mut tail = [0; TAIL_BYTES];
    let end = len.checked_sub(TAIL_BYTES as u64)?;
    read(&mut tail, end).ok()?;
    let mut tail = RdbReader(&tail);
    let is_end = tail.byte()? == opcode::AUX && tail.string()? == AUX_END;
    let list = u64::from_le_bytes(tail.string()?.try_into().ok().filter(|_| is_end)?);
    let mut bytes = vec![0; usize::try_from(end.checked_sub(list)?).ok()?];
    read(&mut bytes, list).ok()?;
    let mut reader = RdbReader(&bytes);
    let is_list = reader.byte()? == opcode::AUX && reader.string()? == AUX_BLOCKS;
    let records = reader.string().filter(|_| is_list)?;
    let (records, []) = records.as_chunks() else { return None };
    let (mut parts, mut position) = (Vec::with_capacity(records.len()), 0);
    for block in records.iter().map(BlockRecord::from_bytes) {
        let end = block.offset.checked_add(block.bytes)?.checked_add(RECORD_BYTES)?;
        if block.offset != position || end > list {
            return None;
        }
        parts.push(position..end);
        position = end;
    }
    (position == list && parts.len() > 1).then_some(parts)
}

impl<R: Read> RdbParser<R> {
    /// The next batch of small keys, for [`Self::start_part`] of another reader. `None` if the next
    /// item is something else.
    ///
    /// # Errors
    /// The file cannot be read.
    pub fn next_key_batch(&mut self) -> Result<Option<KeyBatch>, RdbError> {
        let begin = self.offset();
        let ahead = self.source.peek(2 * BATCH_BYTES)?;
        let (mut len, mut last_name) = (0, RdbReader(&[]));
        while len < BATCH_BYTES
            && let Some((key, name)) = skip::key_len(&ahead[len..], self.dialect)
        {
            (len, last_name) = (len + key, name);
        }
        if len == 0 {
            return Ok(None);
        }
        self.last_key = last_name.string().unwrap_or_default();
        let bytes = ahead[..len].to_vec();
        self.source.skip(len);
        Ok(Some(KeyBatch { range: begin..self.offset(), bytes }))
    }

    /// Continues with another part of the same file, whose bytes are `input`.
    pub fn start_part(&mut self, part: &Range<u64>, input: R) {
        // `true`: the input is only a part, so its end is not the end of the file.
        self.source.reset(input, part.start, true);
    }

    /// Reads the next item of a part. `None` at its end.
    ///
    /// # Errors
    /// The part is corrupt.
    ///
    /// # Panics
    /// If a large value was not read.
    pub fn next_in_part(&mut self, part: &Range<u64>) -> Result<Option<RdbItem>, RdbError> {
        let offset = self.offset();
        if offset == part.end {
            return Ok(None);
        }
        match self.next()? {
            RdbItem::End { .. } => Err(RdbError { offset, reason: RdbErrorKind::Malformed }),
            item => Ok(Some(item)),
        }
    }

    /// The checksum of the part that was read.
    pub fn part_checksum(&mut self) -> PartChecksum {
        PartChecksum(self.source.digest())
    }

    /// Continues with the rest of the file, after parts with these checksums.
    pub fn start_trailer(&mut self, checksums: &[PartChecksum], offset: u64, input: R) {
        self.source.reset(input, offset, false);
        let mut before = Digest::new(CHECKSUM);
        checksums.iter().for_each(|sum| before.combine(&sum.0));
        self.source.prepend_checksum(&before);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        call::{DbId, UnixMs},
        rdb::format::{BLOCK_BYTES, RdbHeader, RdbSink, RdbWriter},
    };

    /// A file with several blocks.
    fn sample() -> Vec<u8> {
        let header = RdbHeader {
            format: crate::rdb::RdbFormat::Plain,
            target: None,
            types: &[],
            redis_version: "7.2.4",
            eagle_version: "1",
            created_at: UnixMs(1),
            memory_bytes: 1,
            functions: &[],
            definitions: &[],
            sizes: &[(DbId(0), 20, 0)],
            compresses: false,
            has_checksum: true,
        };
        let mut file = RdbWriter::begin(Vec::new(), &header);
        for at in 0..20_u8 {
            file.begin_key(DbId(0), None);
            file.put(&[0]);
            file.put_string(&[b'k', at]);
            file.put_string(&vec![at; BLOCK_BYTES / 3]);
            file.end_key().unwrap();
        }
        file.finish(&[]).unwrap()
    }

    /// Reads the parts from the last to the first, then the rest. Returns the number of keys.
    fn read(bytes: &[u8]) -> Result<usize, RdbError> {
        let fill = |buffer: &mut [u8], at: u64| {
            buffer.copy_from_slice(&bytes[at as usize..][..buffer.len()]);
            Ok(())
        };
        let parts = split_into_parts(bytes.len() as u64, fill).expect("it has parts");
        let of = |part: &Range<u64>| &bytes[part.start as usize..part.end as usize];
        let (mut snapshot, mut keys) = (RdbParser::new(of(&parts[0]))?, 0);
        let mut checksums = Vec::new();
        for (number, part) in parts.iter().enumerate().rev() {
            if number > 0 {
                snapshot.start_part(part, of(part));
            } else {
                snapshot = RdbParser::new(of(part))?;
            }
            while let Some(item) = snapshot.next_in_part(part)? {
                if let RdbItem::Key(key) = item {
                    keys += 1;
                    if key.value == super::super::KeyContent::Large {
                        snapshot.emit_commands(&mut |_| Ok::<_, RdbError>(()))?;
                    }
                }
            }
            checksums.insert(0, snapshot.part_checksum());
        }
        let end = parts[parts.len() - 1].end;
        snapshot.start_trailer(&checksums, end, &bytes[end as usize..]);
        while !matches!(snapshot.next()?, RdbItem::End { has_checksum: true }) {}
        Ok(keys)
    }

    #[test]
    fn parts_cover_the_whole_file() {
        // The parts can be read in any order, and a changed byte is detected with its offset.
        let bytes = sample();
        assert_eq!(read(&bytes), Ok(20));
        for position in [9, BLOCK_BYTES, 3 * BLOCK_BYTES, bytes.len() - 100] {
            let mut changed = bytes.clone();
            changed[position] ^= 0x10;
            let fill = |buffer: &mut [u8], at: u64| {
                buffer.copy_from_slice(&changed[at as usize..][..buffer.len()]);
                Ok(())
            };
            if split_into_parts(changed.len() as u64, fill).is_some() {
                let error = read(&changed).expect_err("it was changed");
                assert!(error.offset <= position as u64 + 100, "{position}: {error}");
            }
        }
        let short = |len: usize| {
            split_into_parts(len as u64, |buffer, at| {
                buffer.copy_from_slice(&bytes[at as usize..][..buffer.len()]);
                Ok(())
            })
        };
        assert_eq!([short(10), short(bytes.len() - 1)], [None, None]);
    }

    #[test]
    fn key_batches_cover_all_small_keys() {
        // Small keys come in batches; a large value, a database and the end come as single items.
        let mut bytes = b"REDIS0011\xfe\x00".to_vec();
        for at in 0..30_000_u32 {
            bytes.extend_from_slice(b"\xfc\x10\x27\0\0\0\0\0\0\x00\x04");
            bytes.extend_from_slice(&at.to_le_bytes());
            bytes.extend_from_slice(b"\x10sixteen letters.");
        }
        bytes.extend_from_slice(b"\x00\x05large\x80\x00\x10\x00\x00");
        bytes.extend_from_slice(&vec![b'x'; 1 << 20]);
        bytes.extend_from_slice(b"\xfe\x03\x00\x01a\x01b\xff");
        let sum = crate::rdb::payload_checksum(&bytes);
        bytes.extend_from_slice(&sum.to_le_bytes());
        let (mut snapshot, mut other) =
            (RdbParser::new(&bytes[..]).unwrap(), RdbParser::new(&bytes[..9]).unwrap());
        let (mut small, mut seen) = (0, Vec::new());
        loop {
            if let Some(keys) = snapshot.next_key_batch().unwrap() {
                assert_eq!(keys.bytes, bytes[keys.range.start as usize..keys.range.end as usize]);
                let copy = keys.bytes.clone();
                other.start_part(&keys.range, Box::leak(copy.into_boxed_slice()));
                while let Some(item) = other.next_in_part(&keys.range).unwrap() {
                    small += usize::from(matches!(item, RdbItem::Key(_)));
                }
                continue;
            }
            match snapshot.next().unwrap() {
                RdbItem::End { has_checksum } => break assert!(has_checksum),
                RdbItem::Key(key) => {
                    snapshot.emit_commands(&mut |_| Ok::<_, RdbError>(())).unwrap();
                    seen.push(String::from_utf8(key.name).unwrap());
                }
                item => seen.push(format!("{item:?}")),
            }
        }
        assert_eq!(
            (small, seen),
            (30_001, ["Database(0)", "large", "Database(3)"].map(str::to_owned).to_vec())
        );
    }
}
