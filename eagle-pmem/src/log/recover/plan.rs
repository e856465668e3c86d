//! Surveys the unsynced tail of a log, finds where the log ends, and plans what to read of each
//! extent.
//!
//! The extents of the unsynced tail are surveyed once. The log then ends at the first of these
//! points:
//!
//! - before the first invalid record;
//! - before that record's atomic group, in whichever extent the group started;
//! - before a transaction that clients may have seen and that is not complete on all shards.
//!
//! The earlier writes of an incomplete transaction are also discarded. Invalid data that was
//! durable is damage, and does not end the log.

use super::headers::ExtentHeaders;
use super::reader::{ExtentEnd, ExtentReader, ReadStep};
use super::{Log, PlannedRead, RecoveryScan, parse_marker};
use crate::extent::ExtentId;
use crate::layout::{ExtentHeader, ExtentKind};
use crate::log::DamageKind;
use crate::log::DamagedRange;
use crate::offset::PoolOffset;
use crate::sync::SyncPoint;
use crate::transaction::TransactionMark;
use std::collections::HashMap;
use std::ops::Range;

/// The decision on the transactions found on one shard, by the indexes of their marks (Prepare and
/// Commit records) in log order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RecoveryVerdict {
    /// The log ends before this mark.
    pub end: Option<usize>,
    /// The atomic groups that end with these marks are discarded.
    pub void: Vec<usize>,
}

/// A position in the log: the extent's index in [`TailSurvey::order`], and the byte offset among
/// its records.
type TailPosition = (usize, u64);

/// The result of surveying the unsynced tail.
#[derive(Debug)]
pub(super) struct TailSurvey {
    headers: ExtentHeaders,
    /// Appended extents in version order, then those of compaction.
    order: Vec<(ExtentId, ExtentHeader)>,
    surveys: HashMap<ExtentId, ExtentSurvey>,
    marker: Option<SyncPoint>,
    /// Where the log ends according to this shard alone; `None` if it was closed.
    end: Option<LogEnd>,
    /// The transaction marks before that end.
    marks: Vec<FoundMark>,
}

/// A transaction mark and its position.
#[derive(Debug)]
struct FoundMark {
    mark: TransactionMark,
    at: TailPosition,
    /// The start of its group.
    group: TailPosition,
}

/// The result of surveying one extent.
#[derive(Debug, Default)]
struct ExtentSurvey {
    /// The size of the valid records from its start.
    bytes: u64,
    is_sealed: bool,
    /// The last sync marker.
    marker: Option<SyncPoint>,
    /// The start of the group that is still open at its end.
    open_group: Option<TailPosition>,
}

/// Where a log ends.
#[derive(Clone, Copy, Debug)]
struct LogEnd {
    /// The truncation point in the last extent, if the log ends before that extent's records do.
    cut: Option<TailPosition>,
    /// Appended extents from this index on are dropped.
    dropped_from: usize,
    /// It ends before a transaction that clients may have seen, so the following data may have been
    /// durable.
    is_decided: bool,
}

impl LogEnd {
    /// Whether a position is before this end.
    fn is_after(&self, position: TailPosition) -> bool {
        position.0 < self.dropped_from && self.cut.is_none_or(|cut| position < cut)
    }
}

impl TailSurvey {
    /// Whether the newest header says that an extent is fully durable.
    fn is_fully_durable(&self, header: &ExtentHeader) -> bool {
        let newest = self.headers.valid.first().map(|(_, newest)| newest);
        newest.is_some_and(|newest| {
            header.sequence < newest.durable_before && header.sequence != newest.durable_except
        })
    }

    /// The number of record bytes that were durable; `None` for all.
    fn durable_bytes(&self, header: &ExtentHeader) -> Option<u64> {
        if self.is_fully_durable(header) {
            return None;
        }
        self.marker.map_or(Some(0), |synced| synced.bytes_of(header.sequence))
    }

    /// Whether nothing was durable from a position up to the extent at index `to`.
    fn was_unsynced(&self, (from, bytes): TailPosition, to: usize) -> bool {
        let is_unsynced = |at: usize| {
            let limit = if at == from { bytes } else { 0 };
            self.durable_bytes(&self.order[at].1).is_some_and(|durable| durable <= limit)
        };
        (from..=to).all(is_unsynced)
    }
}

impl RecoveryScan {
    /// The marks of transactions that may not be durable on all shards, in log order.
    pub fn marks(&self) -> Vec<TransactionMark> {
        self.tail_survey
            .iter()
            .flat_map(|tail| &tail.marks)
            .map(|found| found.mark.clone())
            .collect()
    }

    /// Whether it is decided which records are valid.
    pub const fn is_decided(&self) -> bool {
        self.tail_survey.is_none()
    }

    pub(super) fn has_marks(&self) -> bool {
        self.tail_survey.as_ref().is_some_and(|tail| !tail.marks.is_empty())
    }

    /// Whether a record belongs to an incomplete transaction.
    pub(super) fn is_void(&self, offset: PoolOffset) -> bool {
        !self.void.is_empty() && self.void.iter().any(|range| range.contains(&offset.byte()))
    }
}

impl Log {
    /// Surveys the extents that are not known to be fully durable.
    pub(super) fn survey_tail(
        &self,
        headers: ExtentHeaders,
        scan: &mut RecoveryScan,
    ) -> TailSurvey {
        let mut order = headers.valid.clone();
        order.sort_unstable_by_key(|(_, header)| {
            (is_compacted(header), header.version_base, header.sequence)
        });
        let (surveys, marks) = (HashMap::new(), Vec::new());
        let mut tail = TailSurvey { headers, order, surveys, marker: None, end: None, marks };
        let mut group = None;
        for at in 0..tail.order.len() {
            let (id, header) = tail.order[at];
            if tail.is_fully_durable(&header)
                || scan.is_fully_checkpointed(id)
                || scan.was_free(id, &header)
            {
                group = None;
                continue;
            }
            if is_compacted(&header) {
                group = None;
            }
            let survey = self.survey_extent((at, id), &mut group, &mut tail.marks, scan);
            tail.marker = survey.marker.or(tail.marker);
            tail.surveys.insert(id, survey);
        }
        let end = self.find_end(&tail, scan);
        let stable_epoch = self.durable_stable_epoch();
        let is_before_end = |found: &FoundMark| end.is_none_or(|end| end.is_after(found.at));
        tail.marks
            .retain(|found| u64::from(found.mark.id.epoch) >= stable_epoch && is_before_end(found));
        tail.end = end;
        self.check_headerless(&tail.headers, tail.marker, scan);
        tail
    }

    /// Reads the valid prefix of an extent in the unsynced tail. `group` is the start of the
    /// currently open group.
    fn survey_extent(
        &self,
        (at, id): (usize, ExtentId),
        group: &mut Option<TailPosition>,
        marks: &mut Vec<FoundMark>,
        scan: &mut RecoveryScan,
    ) -> ExtentSurvey {
        let known = scan.known.get(&id).map_or((0, 0), |known| (known.used, known.records));
        let mut reader = ExtentReader::new(self, id, Some(0), None).skip_known(known.0, known.1);
        let mut survey = ExtentSurvey { bytes: known.0, ..ExtentSurvey::default() };
        loop {
            match reader.read_next(self) {
                ReadStep::Record { offset, version } => {
                    let record = self.read(offset);
                    scan.version_max = scan.version_max.max(version);
                    scan.id_max = scan.id_max.max(record.id().map_or(0, |id| id.raw()));
                    let group_start = *group.get_or_insert((at, survey.bytes));
                    if let Some(mark) = TransactionMark::from_record(record) {
                        marks.push(FoundMark { mark, at: (at, survey.bytes), group: group_start });
                    }
                    survey.bytes += record.bytes_on_medium() as u64;
                    if !record.more_follows() {
                        *group = None;
                    }
                    survey.marker = parse_marker(record).or(survey.marker);
                }
                ReadStep::Gap { .. } => unreachable!("nothing is durable for a survey"),
                ReadStep::ExtentEnd(end) => {
                    survey.is_sealed = end == ExtentEnd::Sealed;
                    survey.open_group = *group;
                    if !survey.is_sealed {
                        // A sync marker after invalid records shows that they were durable.
                        let rest = self.extents.records_start(id) + reader.used()
                            ..self.extents.records_stop(id);
                        survey.marker =
                            self.last_marker(rest, self.extents.get(id).seed).or(survey.marker);
                    }
                    return survey;
                }
            }
        }
    }

    fn find_end(&self, tail: &TailSurvey, scan: &RecoveryScan) -> Option<LogEnd> {
        let end = |cut: Option<TailPosition>, dropped_from| {
            Some(LogEnd { cut, dropped_from, is_decided: false })
        };
        // An incomplete group moves the end back to its start, unless that was durable.
        let start_of = |group: Option<TailPosition>, to: usize| {
            group.filter(|group| tail.was_unsynced(*group, to))
        };
        let (mut group, mut last) = (None, 0);
        for (at, (id, header)) in
            tail.order.iter().enumerate().filter(|(_, (_, header))| !is_compacted(header))
        {
            let is_known = scan.known.get(id).is_some_and(|known| known.is_sealed);
            if is_known || scan.was_free(*id, header) {
                continue;
            }
            let Some(survey) = tail.surveys.get(id) else {
                group = None;
                continue;
            };
            let is_durable =
                |sequence: u64| tail.marker.is_some_and(|synced| synced.covers(sequence));
            if !is_durable(header.previous.0) && !tail.headers.continues_from(header.previous) {
                let cut = start_of(group, last);
                return end(cut, cut.map_or(at, |(at, _)| at + 1));
            }
            (group, last) = (survey.open_group, at);
            // The extent is fully durable, so invalid data in it is damage and does not end the
            // log.
            if survey.is_sealed || tail.durable_bytes(header).is_none() {
                continue;
            }
            let local_end = survey
                .open_group
                .filter(|(group_start, _)| *group_start == at)
                .map_or(survey.bytes, |(_, bytes)| bytes);
            let cut = start_of(group, at).unwrap_or((at, local_end));
            return end(Some(cut), cut.0 + 1);
        }
        let cut = start_of(group, last)?;
        end(Some(cut), cut.0 + 1)
    }

    /// Decides which part of each extent to read, and in which order.
    pub(super) fn plan_reads(
        &mut self,
        tail: &TailSurvey,
        verdict: &RecoveryVerdict,
        scan: &mut RecoveryScan,
    ) {
        let mut end = tail.end;
        if let Some(cut) = verdict.end.map(|mark| tail.marks[mark].at) {
            end = Some(LogEnd { cut: Some(cut), dropped_from: cut.0 + 1, is_decided: true });
            scan.cut = Some(tail.order[cut.0].0);
        }
        for mark in &verdict.void {
            let FoundMark { at, group, .. } = &tail.marks[*mark];
            scan.void.extend(self.bytes_between(tail, *group, *at));
        }
        for (at, (id, header)) in tail.order.iter().enumerate() {
            let known = scan.known.get(id);
            if known.is_some_and(|known| known.is_sealed) {
                continue;
            }
            if scan.was_free(*id, header) {
                scan.already_freed.push(*id);
                continue;
            }
            let known = known.map_or((0, 0), |known| (known.used, known.records));
            let Some(survey) = tail.surveys.get(id) else {
                scan.planned.push(PlannedRead { id: *id, durable: None, until: None, known });
                continue;
            };
            let end = end.filter(|_| !is_compacted(header));
            let is_decided = end.is_some_and(|end| end.is_decided);
            let durable = if is_decided { Some(0) } else { tail.durable_bytes(header) };
            if end.is_some_and(|end| at >= end.dropped_from) {
                scan.drop_extent(self, *id, survey.bytes, durable);
                continue;
            }
            let cut = end.and_then(|end| end.cut).filter(|(extent, _)| *extent == at);
            if cut.is_none() && (survey.is_sealed || tail.durable_bytes(header).is_none()) {
                scan.planned.push(PlannedRead { id: *id, durable: None, until: None, known });
                continue;
            }
            let valid_bytes = cut.map_or(survey.bytes, |(_, bytes)| bytes);
            scan.report.torn_bytes += survey.bytes.saturating_sub(valid_bytes);
            let is_damaged = durable.is_none_or(|bytes| bytes > valid_bytes);
            if valid_bytes == 0 && !is_damaged {
                scan.dropped.push(*id);
            } else {
                let until = if is_damaged { durable } else { Some(valid_bytes) };
                scan.planned.push(PlannedRead { id: *id, durable, until, known });
                scan.unsealed.push(*id);
            }
        }
        if let Some(first) = tail.marks.first() {
            let epoch = tail.marks.iter().map(|found| found.mark.id.epoch).max();
            let (_, header) = &tail.order[first.group.0];
            self.add_recovered_unstable(header.sequence, epoch.unwrap_or_default());
        }
    }

    /// The byte ranges of the pool between two log positions.
    fn bytes_between(
        &self,
        tail: &TailSurvey,
        from: TailPosition,
        to: TailPosition,
    ) -> Vec<Range<u64>> {
        let bytes_of = |at: usize| {
            let (id, _) = tail.order[at];
            let start = self.extents.records_start(id);
            let first = if at == from.0 { from.1 } else { 0 };
            let end = if at == to.0 {
                to.1
            } else {
                tail.surveys.get(&id).map_or(0, |survey| survey.bytes)
            };
            start + first..start + end
        };
        (from.0..=to.0).map(bytes_of).filter(|range| !range.is_empty()).collect()
    }
}

fn is_compacted(header: &ExtentHeader) -> bool {
    header.kind == ExtentKind::Compacted
}

impl RecoveryScan {
    /// Drops an extent that is after the end of the log.
    fn drop_extent(&mut self, log: &Log, id: ExtentId, bytes: u64, durable: Option<u64>) {
        self.dropped.push(id);
        self.report.torn_bytes += bytes;
        if durable != Some(0) {
            self.report.damage.push(DamagedRange {
                extent: id.raw(),
                byte: log.extents.records_start(id),
                len: durable.unwrap_or(bytes),
                kind: DamageKind::Unreachable,
            });
        }
    }
}
