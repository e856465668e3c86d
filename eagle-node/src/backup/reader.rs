//! Downloads and checks the objects of a backup, in bounded memory.

use std::{
    collections::VecDeque,
    io::{self, Read, Write},
    ops::{ControlFlow, Range},
    vec,
};

use bytes::{Buf, Bytes};
use eagle_resp::{OwnedArgs, number::parse_u64};
use eagle_shard::{
    command::{
        args::is_keyword,
        effect::{AUTO_DEL, AUTO_HDEL},
    },
    rdb::snapshot::{KeyContent, RdbError, RdbItem, RdbParser},
    spec::KeyFlags,
};

use super::{
    cluster::SlotAssignment,
    error::BackupError,
    name::{ObjectName, StreamPosition},
    segment::{RecordKind, SegmentRecord},
    store::{BackupStore, PARALLEL_PARTS, PART_BYTES, SegmentSpan, StoredObject, split_range},
};
use crate::{
    client::request_parser::{RequestParser, SPLIT_MULTI_BEGIN, iter_args},
    cluster::migration::receipt::MigrationReceipt,
    table::{self, FoundCommand},
    topology::{IndexDefinitions, SharedUsers},
};

/// Most segments are small, so their downloads are limited by latency.
const PARALLEL_SEGMENTS: usize = 32;
const DELETIONS: [&str; 5] = ["DEL", "UNLINK", "FLUSHDB", "FLUSHALL", "FT.DROPINDEX"];

/// Reads objects, and reports the progress.
#[derive(Clone, Copy)]
pub(crate) struct BackupReader<'a> {
    pub(crate) store: &'a BackupStore,
    pub(crate) progress: &'a dyn ReadProgress,
}

/// Receives the progress of downloads.
pub(crate) trait ReadProgress {
    /// This many further bytes are about to be read.
    fn expect(&self, bytes: u64);
    /// This many further bytes were read.
    fn advance(&self, bytes: u64);
}

impl BackupReader<'_> {
    /// Calls `visit` with the bytes of each segment, in order.
    pub(crate) fn read_segments(
        &self,
        spans: &[SegmentSpan],
        mut visit: impl FnMut(ObjectName, &[u8]) -> Result<(), BackupError>,
    ) -> Result<(), BackupError> {
        let mut read_batch = |batch: &mut Vec<StoredObject>| {
            let contents = self.store.read(batch.iter().map(|of| (of.name, 0..of.bytes)))?;
            for (segment, content) in batch.drain(..).zip(contents) {
                visit(segment.name, &content)?;
                self.progress.advance(segment.bytes);
            }
            Ok::<_, BackupError>(())
        };
        let mut batch: Vec<StoredObject> = Vec::new();
        for span in spans {
            self.store.visit_segments(span, &mut |segment| {
                let bytes = segment.bytes + batch.iter().map(|it| it.bytes).sum::<u64>();
                if batch.len() == PARALLEL_SEGMENTS || bytes > PART_BYTES * PARALLEL_PARTS as u64 {
                    read_batch(&mut batch)?;
                }
                batch.push(segment);
                Ok(ControlFlow::Continue(()))
            })?;
        }
        read_batch(&mut batch)
    }

    /// Copies a snapshot to `out` and checks it. Calls `visit` with each item.
    pub(crate) fn read_snapshot(
        &self,
        snapshot: StoredObject,
        out: &mut dyn Write,
        mut visit: impl FnMut(&RdbItem) -> io::Result<()>,
    ) -> Result<(), BackupError> {
        let StoredObject { name, bytes, .. } = snapshot;
        let ranges = split_range(bytes, PART_BYTES).into_iter();
        let mut download = SnapshotDownload {
            reader: *self,
            name,
            ranges,
            parts: VecDeque::new(),
            out,
            error: None,
        };
        let damaged = |error: RdbError| BackupError::Damaged(name, error.to_string());
        let result = RdbParser::new(&mut download).map_err(damaged).and_then(|mut parser| {
            loop {
                let item = parser.next().map_err(damaged)?;
                visit(&item)?;
                match item {
                    RdbItem::Key(key) if matches!(key.value, KeyContent::Large) => {
                        parser.emit_commands(&mut |_| Ok(())).map_err(damaged)?;
                    }
                    RdbItem::End { has_checksum: true } if parser.offset() == bytes => {
                        return Ok(());
                    }
                    RdbItem::End { .. } => {
                        return Err(BackupError::Damaged(
                            name,
                            "it does not end with a checksum".to_owned(),
                        ));
                    }
                    _ => {}
                }
            }
        });
        download.error.map_or(result, Err)
    }
}

/// Reads a snapshot from the store, and copies it on the way.
struct SnapshotDownload<'a> {
    reader: BackupReader<'a>,
    name: ObjectName,
    ranges: vec::IntoIter<Range<u64>>,
    parts: VecDeque<Bytes>,
    out: &'a mut dyn Write,
    /// Why it has ended early. The parser would report that as damage.
    error: Option<BackupError>,
}

impl SnapshotDownload<'_> {
    fn fetch(&mut self) -> Result<(), BackupError> {
        let ranges = self.ranges.by_ref().take(PARALLEL_PARTS).map(|range| (self.name, range));
        for part in self.reader.store.read(ranges)? {
            self.out.write_all(&part)?;
            self.reader.progress.advance(part.len() as u64);
            self.parts.push_back(part);
        }
        Ok(())
    }
}

impl Read for SnapshotDownload<'_> {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        self.parts.retain(|part| !part.is_empty());
        if self.parts.is_empty() && self.error.is_none() {
            self.error = self.fetch().err();
        }
        self.parts.front_mut().map_or(Ok(0), |part| part.reader().read(into))
    }
}

/// What a segment records.
pub(super) enum ReplayEvent<'a> {
    Write(&'a RecordedWrite<'a>),
    /// With the time of its record.
    Receipt(MigrationReceipt<'a>, u64),
    Slots(SlotAssignment),
    Definitions(IndexDefinitions),
    Users(SharedUsers),
}

/// A command of a segment that changes data.
pub(crate) struct RecordedWrite<'a> {
    /// The position of its transaction.
    pub(crate) position: StreamPosition,
    /// The number of commands before it in its segment.
    pub(super) index: u64,
    pub(crate) unix_ms: u64,
    pub(crate) db: u64,
    pub(crate) request: &'a [u8],
}

impl RecordedWrite<'_> {
    pub(crate) fn has_name(&self, name: &str) -> bool {
        iter_args(self.request).next().is_some_and(|own| own.eq_ignore_ascii_case(name.as_bytes()))
    }

    /// Whether it deletes what has expired or was evicted.
    pub(crate) fn is_automatic(&self) -> bool {
        matches!(iter_args(self.request).next(), Some(AUTO_DEL | AUTO_HDEL))
    }

    /// Whether it is a command that deletes whole keys, and no expiry.
    pub(crate) fn is_deletion(&self) -> bool {
        DELETIONS.iter().any(|name| self.has_name(name)) && !self.is_automatic()
    }

    pub(crate) fn keys(&self) -> Vec<&[u8]> {
        self.keys_except(KeyFlags::empty())
    }

    /// Its keys, except those that it only reads.
    pub(crate) fn written_keys(&self) -> Vec<&[u8]> {
        self.keys_except(KeyFlags::RO)
    }

    fn keys_except(&self, access: KeyFlags) -> Vec<&[u8]> {
        let argv: Vec<&[u8]> = iter_args(self.request).collect();
        let args: OwnedArgs = argv.iter().copied().collect();
        let FoundCommand::Command(command) = table::find(args.as_args()) else { return Vec::new() };
        let specs = command.spec.keys.iter().filter(|spec| !spec.access.intersects(access));
        specs.flat_map(|spec| spec.indices(args.as_args())).map(|at| argv[at]).collect()
    }
}

/// Finds the writes in the records of one segment.
pub(crate) struct WriteScanner {
    name: ObjectName,
    /// The number of commands so far, of any kind.
    count: u64,
    requests: RequestParser,
}

impl WriteScanner {
    pub(crate) fn new(name: ObjectName) -> Self {
        Self { name, count: 0, requests: RequestParser::default() }
    }

    /// Calls `visit` with each write of the next record.
    pub(crate) fn scan(
        &mut self,
        record: SegmentRecord<'_>,
        mut visit: impl FnMut(&RecordedWrite<'_>) -> io::Result<()>,
    ) -> Result<(), BackupError> {
        self.scan_events(record, |event| match event {
            ReplayEvent::Write(write) => visit(write),
            _ => Ok(()),
        })
    }

    /// Calls `visit` with each write and receipt of the next record.
    pub(super) fn scan_events(
        &mut self,
        record: SegmentRecord<'_>,
        mut visit: impl FnMut(ReplayEvent<'_>) -> io::Result<()>,
    ) -> Result<(), BackupError> {
        if record.kind != RecordKind::Commands {
            return Ok(());
        }
        let ObjectName { timeline, sequence, .. } = self.name;
        let invalid = || BackupError::Damaged(self.name, "a command is invalid".to_owned());
        let (mut db, mut index) = (u64::from(record.db), 0);
        // Two `PING`s enclose the parts of a split transaction.
        let (mut is_in_multi, mut is_in_split) = (false, false);
        self.requests.extend(record.payload);
        while let Some(request) = self.requests.next().map_err(|_| invalid())? {
            if !is_in_multi && !is_in_split {
                index = self.count;
            }
            self.count += 1;
            let mut args = iter_args(request);
            let name = args.next().ok_or_else(invalid)?;
            if is_keyword(name, "MULTI") || is_keyword(name, "EXEC") {
                is_in_multi = is_keyword(name, "MULTI");
            } else if is_keyword(name, "PING") {
                is_in_split = request == SPLIT_MULTI_BEGIN;
                let receipt = args.next().and_then(MigrationReceipt::parse);
                receipt.map_or(Ok(()), |it| visit(ReplayEvent::Receipt(it, record.unix_ms)))?;
            } else if is_keyword(name, "SELECT") {
                db = args.next().and_then(parse_u64).ok_or_else(invalid)?;
            } else if !["PUBLISH", "SPUBLISH", "REPLCONF"].iter().any(|it| is_keyword(name, it)) {
                let position = StreamPosition { timeline, sequence, index };
                let (index, unix_ms) = (self.count - 1, record.unix_ms);
                let write = RecordedWrite { position, index, unix_ms, db, request };
                visit(ReplayEvent::Write(&write))?;
            }
        }
        if is_in_multi || is_in_split || self.requests.pending_bytes() > 0 {
            Err(invalid())
        } else {
            Ok(())
        }
    }
}
