//! The format of a segment: records with times, in compressed blocks. Numbers are little-endian.
//!
//! ```text
//!   segment   "EAGLESEG" │ version: u32 │ block │ block │ ...
//!   block     length: u32 │ CRC-32: u32 │ uncompressed length: u32, and records as an LZ4 block
//!   record    kind: u8 │ Unix milliseconds: u64 │ database: u32 │ length: u32 │ payload
//! ```
//!
//! The writer seeds each block's CRC with the CRC of the previous block. The last block has only
//! an `End` record with the object's name. So the reader detects a segment that is truncated,
//! reordered or misplaced.

use std::{
    fs::File,
    io::{self, Write},
    os::unix::fs::OpenOptionsExt,
    path::Path,
};

use bytes::{Buf, BufMut};
use eagle_pmem::test_hooks::sizes;
use serde::de::DeserializeOwned;

use super::{error::BackupError, name::ObjectName};
use crate::release::FeatureVersion;

const MAGIC: &[u8] = b"EAGLESEG";
const BLOCK_HEADER_BYTES: usize = 12;

/// What the payload of a record is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RecordKind {
    /// Whole transactions of the replication stream.
    Commands = 0,
    /// The owners of a cluster's slots, as JSON.
    Slots = 1,
    /// Its index definitions, as JSON.
    Definitions = 2,
    /// The name of the segment.
    End = 3,
    /// Since version 2: the shared users, as JSON.
    Users = 4,
    /// Since version 2: the replication offset after the segment's last command, as JSON.
    Offset = 5,
}

/// An entry of a segment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SegmentRecord<'a> {
    pub(crate) kind: RecordKind,
    pub(crate) unix_ms: u64,
    /// The database that is selected before its commands.
    pub(crate) db: u32,
    pub(crate) payload: &'a [u8],
}

impl SegmentRecord<'_> {
    /// Parses the payload of a record of this segment.
    pub(super) fn parse_json<T: DeserializeOwned>(self, of: ObjectName) -> Result<T, BackupError> {
        serde_json::from_slice(self.payload)
            .map_err(|error| BackupError::Damaged(of, error.to_string()))
    }
}

/// Appends records to the file of a segment.
#[derive(Debug)]
pub(super) struct SegmentWriter {
    file: File,
    crc: crc32fast::Hasher,
    records: Vec<u8>,
    block: Vec<u8>,
}

impl SegmentWriter {
    pub(super) fn create(path: &Path, version: u32) -> io::Result<Self> {
        let mut file = File::options().append(true).create_new(true).mode(0o600).open(path)?;
        file.write_all(&[MAGIC, &version.to_le_bytes()].concat())?;
        Ok(Self { file, crc: crc32fast::Hasher::new(), records: Vec::new(), block: Vec::new() })
    }

    /// Continues a segment after its last whole block, without an `End`. Also returns the time of
    /// its last record, or `None` if it has none.
    pub(super) fn recover(path: &Path) -> io::Result<Option<(Self, u64)>> {
        let bytes = std::fs::read(path)?;
        let Some(mut rest) = strip_header(&bytes) else { return Ok(None) };
        let mut crc = crc32fast::Hasher::new();
        let (mut kept, mut last_ms) = ((bytes.len() - rest.len(), crc.clone()), None);
        while let Some(block) = read_block(&mut rest, &mut crc)
            && let Some(last) = split_records(&block).and_then(|mut records| records.pop())
        {
            last_ms = Some(last.unix_ms);
            if last.kind != RecordKind::End {
                kept = (bytes.len() - rest.len(), crc.clone());
            }
        }
        let file = File::options().append(true).open(path)?;
        file.set_len(kept.0 as u64)?;
        let writer = Self { file, crc: kept.1, records: Vec::new(), block: Vec::new() };
        Ok(last_ms.map(|last_ms| (writer, last_ms)))
    }

    pub(super) fn append(&mut self, record: SegmentRecord<'_>) -> io::Result<()> {
        self.records.put_u8(record.kind as u8);
        self.records.put_u64_le(record.unix_ms);
        self.records.put_u32_le(record.db);
        self.records.put_u32_le(record.payload.len().try_into().map_err(io::Error::other)?);
        self.records.extend_from_slice(record.payload);
        if self.records.len() >= sizes::BACKUP_BLOCK_BYTES.get() { self.flush() } else { Ok(()) }
    }

    /// Writes the buffered records as a block, which then survives a crash of the process.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        if self.records.is_empty() {
            return Ok(());
        }
        let len_max = lz4_flex::block::get_maximum_output_size(self.records.len());
        self.block.resize(self.block.len().max(BLOCK_HEADER_BYTES + len_max), 0);
        let (mut header, body) = self.block.split_at_mut(BLOCK_HEADER_BYTES);
        let len = lz4_flex::block::compress_into(&self.records, body).map_err(io::Error::other)?;
        let uncompressed_len = (self.records.len() as u32).to_le_bytes();
        self.crc.update(&uncompressed_len);
        self.crc.update(&body[..len]);
        header.put_u32_le((uncompressed_len.len() + len) as u32);
        header.put_u32_le(self.crc.clone().finalize());
        header.put_slice(&uncompressed_len);
        self.records.clear();
        self.file.write_all(&self.block[..BLOCK_HEADER_BYTES + len])
    }

    /// Ends the segment, and syncs it.
    pub(super) fn finish(mut self, name: ObjectName) -> io::Result<()> {
        self.flush()?;
        let (text, unix_ms) = (name.to_string(), name.unix_ms);
        self.append(SegmentRecord {
            kind: RecordKind::End,
            unix_ms,
            db: 0,
            payload: text.as_bytes(),
        })?;
        self.flush()?;
        self.file.sync_data()
    }
}

/// Calls `visit` with each record of a segment, and checks that the segment is complete.
pub(crate) fn read_records(
    name: ObjectName,
    bytes: &[u8],
    mut visit: impl FnMut(SegmentRecord<'_>) -> Result<(), BackupError>,
) -> Result<(), BackupError> {
    let damaged = |reason: &str| BackupError::Damaged(name, reason.to_owned());
    let rest = strip_header(bytes);
    let mut rest = rest.ok_or_else(|| damaged("it is no segment, or one of a later release"))?;
    let (mut crc, mut has_ended) = (crc32fast::Hasher::new(), false);
    while !rest.is_empty() {
        let block =
            read_block(&mut rest, &mut crc).ok_or_else(|| damaged("a checksum is wrong"))?;
        for record in split_records(&block).ok_or_else(|| damaged("a record is invalid"))? {
            has_ended =
                record.kind == RecordKind::End && record.payload == name.to_string().as_bytes();
            visit(record)?;
        }
    }
    if has_ended { Ok(()) } else { Err(damaged("it is truncated, or had another name")) }
}

fn strip_header(bytes: &[u8]) -> Option<&[u8]> {
    let mut rest = bytes.strip_prefix(MAGIC)?;
    let versions = 1..=FeatureVersion::NEWEST.formats().backup;
    versions.contains(&rest.try_get_u32_le().ok()?).then_some(rest)
}

fn read_block(rest: &mut &[u8], crc: &mut crc32fast::Hasher) -> Option<Vec<u8>> {
    let (len, expected) = (rest.try_get_u32_le().ok()?, rest.try_get_u32_le().ok()?);
    let body = rest.split_off(..len as usize)?;
    crc.update(body);
    let body = (crc.clone().finalize() == expected).then_some(body)?;
    lz4_flex::block::decompress_size_prepended(body).ok()
}

fn split_records(mut rest: &[u8]) -> Option<Vec<SegmentRecord<'_>>> {
    use RecordKind::{Commands, Definitions, End, Offset, Slots, Users};
    let mut records = Vec::new();
    while let Ok(kind) = rest.try_get_u8() {
        let kind = *[Commands, Slots, Definitions, End, Users, Offset].get(usize::from(kind))?;
        let (unix_ms, db) = (rest.try_get_u64_le().ok()?, rest.try_get_u32_le().ok()?);
        let len = rest.try_get_u32_le().ok()? as usize;
        records.push(SegmentRecord { kind, unix_ms, db, payload: rest.split_off(..len)? });
    }
    Some(records)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn any_damage_is_detected_and_any_prefix_is_recovered() {
        // A segment of three blocks is changed at each byte, and truncated there.
        let name =
            ObjectName::parse("0000000000001-00000000/0000000000-0000000000009.segment").unwrap();
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("segment");
        let (mut writer, mut ends) = (SegmentWriter::create(&path, 1).unwrap(), Vec::new());
        for unix_ms in 1..=3 {
            writer
                .append(SegmentRecord { kind: RecordKind::Commands, unix_ms, db: 0, payload: b"x" })
                .unwrap();
            writer.flush().unwrap();
            ends.push(fs::read(&path).unwrap().len());
        }
        writer.finish(name).unwrap();
        let count = |name, bytes: &[u8]| {
            let mut count = 0;
            let visit = |_: SegmentRecord<'_>| {
                count += 1;
                Ok(())
            };
            read_records(name, bytes, visit).ok().map(|()| count)
        };
        let bytes = fs::read(&path).unwrap();
        assert_eq!(count(name, &bytes), Some(4));
        assert_eq!(count(ObjectName { sequence: 1, ..name }, &bytes), None);
        for at in 0..bytes.len() {
            let mut changed = bytes.clone();
            changed[at] ^= 1;
            assert_eq!((count(name, &changed), count(name, &bytes[..at])), (None, None), "{at}");
            fs::write(&path, &bytes[..=at]).unwrap();
            let whole = ends.iter().filter(|end| **end <= at + 1).count();
            if let Some((writer, _)) = SegmentWriter::recover(&path).unwrap() {
                writer.finish(name).unwrap();
            }
            assert_eq!(count(name, &fs::read(&path).unwrap()), (whole > 0).then_some(whole + 1));
        }
    }
}
