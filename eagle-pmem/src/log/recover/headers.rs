//! Classifies the extent headers during recovery: valid, invalidated, or missing.
//!
//! An *extent* is the log's unit of allocation, and its *sequence* is the number that it gets each
//! time it is opened. Freeing it *invalidates* its header by zeroing the magic number. A *sync
//! marker* is a record that says how far the log was durable when it was written.
//!
//! An extent that was ever used has a header, even if an invalid one; an unused extent is zeros.
//! Records without a header are expected only in the part that a power loss tore, so whether a
//! missing header is damage depends on what was durable. Two things identify an extent without a
//! header:
//!
//! - its records, whose checksums are seeded with the extent's sequence number and so reveal it;
//! - the extent that was opened next, which refers to it.
//!
//! A *run* is several adjacent extents under one header; all but the first are its *body*. A run's
//! header may be valid while the file ends before the run does, because a write beyond the end
//! extends the file only as far as it got. Nothing of such a run was durable, unless one of those
//! two sources says so. Since its records are missing, the log ends there.
//!
//! An extent that neither source identifies is treated as torn: it has no valid records, and no
//! trace of its successor remains. A checkpoint can still identify it.
//!
//! A run's header is durable before any of its body is written where a header could be (see
//! [`crate::sync`]; on persistent memory, every header is). So the header position of a durable
//! extent never shows the body of a torn run.

use super::{DamageKind, DamagedRange, RecoveryScan, is_zero, parse_sync_marker};
use crate::checksum::ExtentSeed;
use crate::extent::{ExtentId, ExtentState};
use crate::layout::{EXTENT_MAGIC, ExtentHeader, ExtentKind, RECORD_ALIGN, extent_header};
use crate::log::Log;
use crate::offset::PoolOffset;
use crate::sync::SyncPoint;
use std::ops::Range;

/// The result of [`Log::search_records`].
pub(super) struct FoundRecords {
    /// The last sync marker.
    pub(super) sync_marker: Option<SyncPoint>,
    /// The offset after the last valid record, and after the invalid ones that adjoin it.
    pub(super) end: u64,
}

/// How far a sequence may exceed the highest one in any header and still be plausible, for extents
/// that were opened since.
const SEQUENCE_LEAD_MAX: u64 = 1 << 20;

/// The limit on the bytes checksummed to identify an extent, as a multiple of its size. It bounds
/// the cost of bytes that were crafted to look like record headers.
const CHECKSUM_BUDGET_EXTENTS: u64 = 64;

/// An extent whose records start with this many zeros was never used. This spares recovery from
/// reading all of a pool's unused space. It exceeds what is written, and so can be lost, at once.
const UNUSED_ZERO_PREFIX_BYTES: u64 = 64 << 10;

/// The headers of all extents of a pool.
#[derive(Debug)]
pub(super) struct ExtentHeaders {
    /// The valid headers, highest sequence first.
    pub(super) valid: Vec<(ExtentId, ExtentHeader)>,
    /// The invalidated headers.
    invalidated: Vec<(ExtentId, ExtentHeader)>,
    /// Extents without a header that are not part of a run.
    headerless: Vec<HeaderlessExtent>,
    /// Free extents that were bodies of runs and have no header of their own. Only the run's header
    /// shows that they were used.
    pub(super) freed_run_bodies: Vec<ExtentId>,
    /// Which extents are covered by a valid header.
    covered: Vec<bool>,
    /// For each extent, the highest sequence of any valid or invalidated header that covers it; 0
    /// for none.
    latest_sequence: Vec<u64>,
    /// Which extents have an invalidated header that does not parse. It may be the next header,
    /// only partly stored on persistent memory.
    torn_invalid: Vec<bool>,
}

/// An extent without a header.
#[derive(Clone, Copy, Debug)]
pub(super) struct HeaderlessExtent {
    id: ExtentId,
    /// The sequence implied by its records, or that of a truncated run's header.
    sequence: Option<u64>,
    trace: HeaderTrace,
}

/// The contents of an extent's header position.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum HeaderTrace {
    /// No trace of a header.
    Absent,
    /// A damaged or unreadable header.
    Damaged,
    /// A valid header of a run that extends beyond the end of the backing store.
    TruncatedRun,
}

impl HeaderlessExtent {
    pub(super) const fn id(&self) -> ExtentId {
        self.id
    }
}

impl ExtentHeaders {
    /// The highest known sequence.
    pub(super) fn sequence_max(&self) -> u64 {
        let implied = self.headerless.iter().filter_map(|headerless| headerless.sequence);
        self.latest_sequence.iter().copied().chain(implied).max().unwrap_or(0)
    }

    /// The number of extents that were used and are now free.
    pub(super) fn freed_count(&self) -> u64 {
        self.invalidated.iter().filter(|(id, _)| !self.covered[id.index()]).count() as u64
    }

    /// Whether the log can continue from this predecessor (the sequence and index of an extent), as
    /// far as is known: it was written, and an earlier recovery did not end the log at it. The
    /// successors of such an extent may reappear after a power loss.
    pub(super) fn continues_from(&self, previous: (u64, u32)) -> bool {
        let is_end = |(id, header): &(ExtentId, ExtentHeader)| {
            header.kind == ExtentKind::Dropped && (header.sequence, id.raw()) == previous
        };
        self.was_written(previous) && !self.invalidated.iter().any(is_end)
    }

    /// Whether an extent with this sequence was ever written at this index: it still exists, or
    /// there is a trace of it or of a later use.
    pub(super) fn was_written(&self, (sequence, index): (u64, u32)) -> bool {
        let index = index as usize;
        sequence == 0
            || self
                .latest_sequence
                .get(index)
                .is_some_and(|latest| *latest >= sequence || self.torn_invalid[index])
    }
}

/// For each of `count` extents, the highest sequence of any header that covers it; 0 for none.
fn latest_sequences<'a>(
    count: u32,
    headers: impl Iterator<Item = &'a (ExtentId, ExtentHeader)>,
) -> Vec<u64> {
    let mut sequences = vec![0; count as usize];
    for (id, header) in headers {
        let end = (id.index() + header.run_len as usize).min(sequences.len());
        for latest in &mut sequences[id.index()..end] {
            *latest = header.sequence.max(*latest);
        }
    }
    sequences
}

/// Shortens each run to the extents that no later header covers, and drops the runs that become
/// empty. `valid` has the highest sequence first. Returns which extents are covered.
fn trim_superseded_runs(
    valid: &mut Vec<(ExtentId, ExtentHeader)>,
    former_sequence: &[u64],
) -> Vec<bool> {
    let mut covered = vec![false; former_sequence.len()];
    valid.retain_mut(|(id, header)| {
        let run = id.index()..id.index() + header.run_len as usize;
        let free = run
            .clone()
            .take_while(|index| !covered[*index] && former_sequence[*index] < header.sequence)
            .count();
        covered[run.start..run.start + free].fill(true);
        header.run_len = free as u32;
        free > 0
    });
    covered
}

impl Log {
    /// Reads the header of every extent. An extent inside a run may still have the header of an
    /// earlier use, and a run may have become shorter than its header says. The higher sequence
    /// wins.
    pub(super) fn find_headers(&self) -> ExtentHeaders {
        let (count, pool_id) = (self.extents.len() as u32, self.extents.pool_id());
        let (mut valid, mut invalidated, mut blank) = (Vec::new(), Vec::new(), Vec::new());
        let (mut torn_invalid, mut truncated) = (vec![false; count as usize], Vec::new());
        for index in 0..count {
            let id = ExtentId::from_index(index);
            let (bytes, start) = (self.header_bytes(id), self.extents.start_offset(id));
            self.track_read(start..start + 1);
            let fits = |header: &ExtentHeader| {
                u64::from(index) + u64::from(header.run_len) <= u64::from(count)
            };
            match (ExtentHeader::parse(bytes), ExtentHeader::parse_invalidated(bytes)) {
                (Ok(header), _) if header.pool_id != pool_id => {}
                (Ok(header), _) if fits(&header) => valid.push((id, header)),
                (Ok(header), _) => {
                    truncated.push(HeaderlessExtent {
                        id,
                        sequence: Some(header.sequence),
                        trace: HeaderTrace::TruncatedRun,
                    });
                }
                (_, Some(header)) if header.pool_id == pool_id => invalidated.push((id, header)),
                _ if is_invalidated(bytes) => torn_invalid[index as usize] = true,
                _ => blank.push(id),
            }
        }
        valid.sort_unstable_by_key(|(_, header)| std::cmp::Reverse(header.sequence));
        let mut former_sequence = vec![0; count as usize];
        invalidated.iter().for_each(|(id, header)| former_sequence[id.index()] = header.sequence);
        let covered = trim_superseded_runs(&mut valid, &former_sequence);
        let latest_sequence = latest_sequences(count, valid.iter().chain(&invalidated));
        let freed_run_bodies = invalidated.iter().flat_map(|(id, header)| {
            id.raw() + 1..id.raw().saturating_add(header.run_len).min(count)
        });
        let freed_run_bodies = freed_run_bodies
            .map(ExtentId::from_index)
            .filter(|id| !covered[id.index()] && former_sequence[id.index()] == 0)
            .collect();
        let sequences = valid.iter().chain(&invalidated).map(|(_, header)| header.sequence);
        let highest = sequences
            .chain(truncated.iter().filter_map(|headerless| headerless.sequence))
            .max()
            .unwrap_or(0);
        blank.retain(|id| !covered[id.index()]);
        blank.iter().for_each(|id| self.read_bytes_ahead(self.unused_prefix(*id)));
        let headerless = blank.into_iter().map(|id| {
            let has_trace = self.try_header(id).is_none_or(|it| looks_like_header(it, pool_id));
            let trace = if has_trace { HeaderTrace::Damaged } else { HeaderTrace::Absent };
            let known = (highest, latest_sequence[id.index()]);
            HeaderlessExtent { id, sequence: self.sequence_by_records(id, known), trace }
        });
        let headerless = headerless.filter(|headerless| {
            headerless.trace == HeaderTrace::Damaged || headerless.sequence.is_some()
        });
        truncated.retain(|headerless| !covered[headerless.id.index()]);
        let headerless = headerless.chain(truncated).collect();
        ExtentHeaders {
            valid,
            invalidated,
            headerless,
            freed_run_bodies,
            covered,
            latest_sequence,
            torn_invalid,
        }
    }

    /// The bytes at an extent's header position; zeros if they are unreadable.
    pub(in crate::log) fn header_bytes(&self, id: ExtentId) -> &[u8; extent_header::BYTES] {
        self.try_header(id).unwrap_or(&[0; extent_header::BYTES])
    }

    fn try_header(&self, id: ExtentId) -> Option<&[u8; extent_header::BYTES]> {
        let start = self.extents.start_offset(id);
        self.try_bytes(start..start + extent_header::BYTES as u64)?.first_chunk()
    }

    /// The part of an extent that is zeros if it was never used.
    fn unused_prefix(&self, id: ExtentId) -> Range<u64> {
        let (start, end) = (self.extents.records_start(id), self.extents.start_offset(id));
        start..(end + self.extents.extent_bytes()).min(start + UNUSED_ZERO_PREFIX_BYTES)
    }

    /// Infers an extent's sequence from two consecutive records that agree on it.
    fn sequence_by_records(&self, id: ExtentId, known: (u64, u64)) -> Option<u64> {
        let end = self.extents.start_offset(id) + self.extents.extent_bytes();
        let mut at = self.extents.records_start(id);
        // Records fill an extent from its start, so if that is empty, it never had any.
        self.track_read(self.unused_prefix(id));
        if self.try_bytes(self.unused_prefix(id)).is_some_and(is_zero) {
            return None;
        }
        let mut budget = CHECKSUM_BUDGET_EXTENTS * self.extents.extent_bytes();
        while at < end {
            let first = self.implied_sequence(at, known, &mut budget);
            if let Some((sequence, next)) = first
                && self
                    .implied_sequence(next, known, &mut budget)
                    .is_some_and(|(other, _)| other == sequence)
            {
                return Some(sequence);
            }
            at += RECORD_ALIGN as u64;
        }
        None
    }

    /// The sequence under which the bytes at `at` would be a valid record, and that record's end.
    /// `highest` is the highest sequence of all headers, and `latest` of those that cover `at`.
    fn implied_sequence(
        &self,
        at: u64,
        (highest, latest): (u64, u64),
        budget: &mut u64,
    ) -> Option<(u64, u64)> {
        let end = self.backing_bytes();
        let record = self.parse_next_readable(at.min(end)..end).ok()?;
        let len = record.stored_bytes() as u64;
        *budget = budget.checked_sub(len)?;
        let (seed, offset) = (record.implied_seed(&self.hasher), PoolOffset::from_byte_offset(at));
        let near = |other| ExtentSeed::sequence_of(self.extents.pool_id(), seed, offset, other);
        // A seed has only 32 bits, and a multiple of 2^32 may lie between the sequences.
        let is_close = |sequence: &u64| {
            [highest, latest]
                .iter()
                .any(|it| *it > 0 && it.abs_diff(*sequence) <= SEQUENCE_LEAD_MAX)
        };
        let guesses = [
            highest,
            highest + SEQUENCE_LEAD_MAX,
            highest.saturating_sub(SEQUENCE_LEAD_MAX),
            latest,
        ];
        let sequence = guesses.into_iter().map(near).find(is_close).unwrap_or(near(highest));
        (1..=highest + SEQUENCE_LEAD_MAX).contains(&sequence).then_some((sequence, at + len))
    }

    /// Reports the headerless extents that are damaged: those that were durable according to the
    /// newest extent, the newest sync marker or their own sync markers, or that another extent
    /// refers to.
    pub(super) fn check_headerless(
        &self,
        headers: &ExtentHeaders,
        sync_marker: Option<SyncPoint>,
        scan: &mut RecoveryScan,
    ) {
        let newest = headers.valid.first().map(|(_, header)| header);
        let is_durable = |sequence: u64, sync_marker: Option<SyncPoint>| {
            newest.is_some_and(|newest| {
                sequence < newest.durable_before_sequence
                    && sequence != newest.durable_except_sequence
            }) || sync_marker.is_some_and(|synced| synced.durable_bytes_of(sequence) != Some(0))
        };
        let mut lost = Vec::new();
        for headerless in &headers.headerless {
            let latest = headers.latest_sequence[headerless.id.index()];
            let has_trace = headerless.trace == HeaderTrace::Damaged;
            let is_durable_by_any = |sequence| {
                is_durable(sequence, sync_marker)
                    || is_durable(
                        sequence,
                        self.search_headerless(headerless.id, sequence).sync_marker,
                    )
            };
            let is_damaged = match headerless.sequence {
                Some(sequence) if headerless.trace == HeaderTrace::TruncatedRun => {
                    is_durable_by_any(sequence)
                }
                // The body of a run whose head was invalidated; its own header was about to be
                // written.
                Some(sequence) if sequence <= latest => false,
                None if latest > 0 => false,
                Some(sequence) => has_trace || is_durable_by_any(sequence),
                None => has_trace,
            };
            scan.headerless.push(*headerless);
            lost.extend(is_damaged.then_some(headerless.id));
            let torn = headerless.sequence.filter(|sequence| *sequence > latest && !is_damaged);
            scan.report.dropped.extend(torn.map(|it| self.headerless_bytes(headerless.id, it)));
        }
        let links = headers.valid.iter().map(|(_, header)| (header, true));
        let invalidated = headers.invalidated.iter().map(|(_, header)| (header, false));
        for (header, is_valid) in
            links.chain(invalidated).filter(|(header, _)| header.kind != ExtentKind::Compacted)
        {
            let (sequence, index) = header.previous_appended;
            let is_damaged = is_durable(sequence, sync_marker);
            if headers.continues_from(header.previous_appended) || is_valid && !is_damaged {
                continue;
            }
            let id = ExtentId::from_index(index);
            // These are records of a later use without a header, so the referenced extent was freed
            // before.
            let is_later_use = |headerless: &HeaderlessExtent| {
                headerless.id == id && headerless.sequence > Some(sequence)
            };
            if headers.headerless.iter().any(is_later_use) {
                continue;
            }
            if !lost.contains(&id) {
                scan.headerless.push(HeaderlessExtent {
                    id,
                    sequence: None,
                    trace: HeaderTrace::Absent,
                });
            }
            lost.extend(is_damaged.then_some(id));
        }
        self.report_lost_headers(lost, scan);
    }

    /// Reports each of these extents once, as damaged in its whole length.
    fn report_lost_headers(&self, mut lost: Vec<ExtentId>, scan: &mut RecoveryScan) {
        lost.sort_unstable();
        lost.dedup();
        let (kind, len) = (DamageKind::Header, self.extents.extent_bytes());
        let damage = lost.into_iter().map(|id| DamagedRange {
            extent: id.raw(),
            byte: self.extents.start_offset(id),
            len,
            kind,
        });
        scan.report.damage.extend(damage);
    }

    /// The bytes of an extent without a header, up to the last record that has this sequence.
    fn headerless_bytes(&self, id: ExtentId, sequence: u64) -> Range<u64> {
        self.extents.start_offset(id)..self.search_headerless(id, sequence).end
    }

    /// Searches an extent without a header for the records that have this sequence.
    fn search_headerless(&self, id: ExtentId, sequence: u64) -> FoundRecords {
        let range = self.extents.records_start(id)
            ..self.extents.start_offset(id) + self.extents.extent_bytes();
        self.search_records(range, ExtentSeed::new(self.extents.pool_id(), sequence))
    }

    /// Searches this byte range of an extent for valid records, even after invalid ones.
    pub(super) fn search_records(&self, range: Range<u64>, seed: ExtentSeed) -> FoundRecords {
        let (mut at, mut found) =
            (range.start, FoundRecords { sync_marker: None, end: range.start });
        let mut budget = CHECKSUM_BUDGET_EXTENTS * self.extents.extent_bytes();
        while at < range.end {
            let record = self.parse_next_readable(at..range.end).ok();
            let len = record.map_or(0, |record| record.stored_bytes() as u64);
            let Some(rest) = budget.checked_sub(len) else { break };
            budget = rest;
            if at == found.end {
                found.end += len;
            }
            let offset = PoolOffset::from_byte_offset(at);
            match record.filter(|record| record.verify(&self.hasher, seed, offset).is_ok()) {
                Some(record) => {
                    found.sync_marker = parse_sync_marker(record).or(found.sync_marker);
                    at += len;
                    found.end = found.end.max(at);
                }
                None => at += RECORD_ALIGN as u64,
            }
        }
        found
    }

    /// Gives a headerless extent an invalid header that marks it as used, so that its leftovers are
    /// not found again. Its sequence may be handed out again.
    pub(in crate::log) fn invalidate_if_free(&mut self, id: ExtentId) {
        // The file was cut short. Without this header, each start would report the loss again.
        while id.index() >= self.extents.len() {
            let is_added = match self.domain.is_dax() {
                true => self.grow_now(id.index() + 1 - self.extents.len()),
                false => self.add_extent().is_some(),
            };
            if !is_added {
                return;
            }
        }
        if self.extents.get(id).state == ExtentState::Free {
            let sequence = self.extents.next_sequence() - 1;
            self.write_invalid_header(id, sequence);
        }
    }
}

/// Whether a header was deliberately invalidated, and is possibly also damaged: its magic is zero,
/// but not the rest.
fn is_invalidated(bytes: &[u8; extent_header::BYTES]) -> bool {
    let (magic, rest) = bytes.split_at(extent_header::POOL_ID);
    magic.iter().all(|byte| *byte == 0) && rest.iter().any(|byte| *byte != 0)
}

/// Whether bytes that do not parse were once a header and were not deliberately invalidated: they
/// have the magic or the pool ID.
fn looks_like_header(bytes: &[u8; extent_header::BYTES], pool_id: u64) -> bool {
    let magic = &bytes[extent_header::MAGIC..extent_header::POOL_ID];
    let has_magic = *magic == EXTENT_MAGIC.to_le_bytes();
    let has_pool_id =
        bytes[extent_header::POOL_ID..extent_header::SEQUENCE] == pool_id.to_le_bytes();
    has_magic || has_pool_id && magic.iter().any(|byte| *byte != 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::WalkedRecord;
    use crate::{LogConfig, RecordKind, RecordParts, RecoveryReport};

    const EXTENT: usize = 64 << 10;

    /// Opens the log of a file image, and marks every record live.
    fn open(file: &[u8]) -> (Log, RecoveryReport) {
        let config = LogConfig { extent_bytes: EXTENT, pool_id: 5, ..LogConfig::new(5, 4 << 20) };
        let (mut log, mut scan) = Log::from_image(file, config, None).unwrap();
        while let Some(WalkedRecord { offset, version, .. }) = log.scan_next(&mut scan) {
            log.mark_recovered_live(offset, version);
        }
        let (report, _) = log.end_scan(scan);
        (log, report)
    }

    fn write(log: &mut Log, file: &mut Vec<u8>) {
        let commit = log.commit();
        let (position, ranges) = (commit.position, commit.ranges.to_vec());
        for range in ranges {
            let bytes = log.bytes(range.clone());
            file.resize(file.len().max(range.end as usize), 0);
            file[range.start as usize..range.end as usize].copy_from_slice(bytes);
        }
        log.finish_write(position);
    }

    fn sync(log: &mut Log) {
        let mark = log.begin_sync();
        log.end_sync(mark);
    }

    fn append(log: &mut Log, len: usize) -> PoolOffset {
        log.append_with(&RecordParts::new(RecordKind::String, b"key", &[]), len, |value| {
            value.fill(7);
        })
    }

    /// An empty log, and its file.
    fn empty() -> (Log, Vec<u8>) {
        let mut file = vec![0; crate::layout::SUPERBLOCKS_BYTES];
        let (mut log, _) = open(&file);
        while !log.is_recovered() {
            write(&mut log, &mut file);
            sync(&mut log);
        }
        (log, file)
    }

    /// Appends a record, then a run of two extents with several records in the second.
    fn append_run(log: &mut Log) -> Vec<PoolOffset> {
        log.reserve(200_000).unwrap();
        append(log, 1000);
        log.begin_group(100_000);
        let records = [80_000, 1000, 1000, 1000, 1000].map(|len| append(log, len)).to_vec();
        log.end_group();
        assert_eq!(log.extent(log.extent_of(records[0])).run_len(), 2);
        records
    }

    #[test]
    fn extents_that_look_free_are_not_written_before_a_sync() {
        // A run is freed, and the process dies after its header's invalidation is written but not
        // synced. The next process starts to recover, and power is lost: the header reappears,
        // along with recovery's writes. The run must be intact.
        let (mut log, mut file) = empty();
        let run = append_run(&mut log);
        let head = log.extent_of(run[0]);
        append(&mut log, 60_000);
        write(&mut log, &mut file);
        sync(&mut log);
        run.iter().for_each(|offset| log.mark_dead(*offset));
        let durable = loop {
            let earlier = file.clone();
            write(&mut log, &mut file);
            while log.release_memory() {}
            if file[log.extents.start_offset(head) as usize] == 0 {
                break earlier;
            }
            sync(&mut log);
        };
        let (mut log, report) = open(&file);
        assert_eq!(report.damage, []);
        let mut torn = durable;
        write(&mut log, &mut torn);
        let (log, report) = open(&torn);
        assert_eq!(report.damage, []);
        run.iter().for_each(|offset| log.verify(*offset).unwrap());
    }

    #[test]
    fn a_freed_body_records_the_latest_sequence() {
        // A run is freed after other extents were opened, and its body's header gets a sequence at
        // least as high as theirs. The body might have been one of them, if a crash restored a run
        // that had been shortened.
        let (mut log, mut file) = empty();
        let run = append_run(&mut log);
        let body = ExtentId::from_index(log.extent_of(run[0]).raw() + 1);
        append(&mut log, 60_000);
        let latest = log.last_appended.0;
        run.iter().for_each(|offset| log.mark_dead(*offset));
        for _ in 0..8 {
            write(&mut log, &mut file);
            while log.release_memory() {}
            sync(&mut log);
        }
        let invalidated =
            ExtentHeader::parse_invalidated(log.header_bytes(body)).expect("it was made invalid");
        assert!(invalidated.sequence >= latest, "{invalidated:?} after {latest}");
    }

    #[test]
    fn the_log_ends_where_it_was_found_to_end() {
        // The second of three extents is torn, so it and the third are dropped. Power is lost
        // again, and only recovery's write to the second header was durable. The third reappears
        // without its predecessor.
        let (mut log, mut file) = empty();
        append(&mut log, 60_000);
        write(&mut log, &mut file);
        sync(&mut log);
        append(&mut log, 60_000);
        let second = log.extents.start_offset(ExtentId::from_index(log.last_appended.1));
        append(&mut log, 60_000);
        write(&mut log, &mut file);
        file[second as usize + 600] ^= 1;
        let torn = file.clone();
        let (mut log, report) = open(&file);
        assert_eq!(
            (report.damage.as_slice(), report.record_kinds[RecordKind::String as usize]),
            ([].as_slice(), 1)
        );
        write(&mut log, &mut file);
        let mut again = torn;
        let page = second as usize..second as usize + 4096;
        again[page.clone()].copy_from_slice(&file[page]);
        let (_, report) = open(&again);
        assert_eq!(
            (report.damage.as_slice(), report.record_kinds[RecordKind::String as usize]),
            ([].as_slice(), 1)
        );
    }

    #[test]
    fn a_run_reaches_a_file_after_its_header() {
        // No header position in its body is written before its own header is synced. Until then, no
        // commit reaches the run or anything after it. The log then continues.
        let (mut log, mut file) = empty();
        append(&mut log, 1000);
        write(&mut log, &mut file);
        sync(&mut log);
        let start = log.position();
        let run = append_run(&mut log);
        append(&mut log, 1000);
        let body = log.extents.start_offset(log.extent_of(run[0])) + EXTENT as u64;
        let is_of_body = |log: &mut Log| {
            let commit = log.commit();
            (commit.position, commit.ranges.iter().any(|range| range.contains(&body)))
        };
        let (position, has_body) = is_of_body(&mut log);
        assert!(
            !has_body && position > start && position < log.position() && !log.is_blocked_on_sync()
        );
        log.finish_write(position);
        assert!(log.is_blocked_on_sync() && log.next_commit_position() == position);
        sync(&mut log);
        assert!(!log.is_blocked_on_sync());
        let (position, has_body) = is_of_body(&mut log);
        assert!(has_body && position == log.position());
    }

    #[test]
    fn a_run_that_is_cut_off_by_the_end_of_the_file_is_torn() {
        // Only the header of the last append reached the file, through a write beyond its end.
        let (mut log, mut file) = empty();
        append_run(&mut log);
        write(&mut log, &mut file);
        sync(&mut log);
        let first = log.last_appended.1;
        append(&mut log, 100_000);
        let second = log.extents.start_offset(ExtentId::from_index(log.last_appended.1));
        write(&mut log, &mut file);
        assert_ne!(second, log.extents.start_offset(ExtentId::from_index(first)));
        let (_, report) = open(&file[..second as usize + 512]);
        assert_eq!((report.damage.as_slice(), report.records), ([].as_slice(), 7));
    }
}
