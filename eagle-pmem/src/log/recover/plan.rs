//! Surveys the unsynced tail of a log, finds where the log ends, and plans what to read of each
//! extent.
//!
//! An *extent* is the log's unit of allocation, and its *sequence* is the number that it gets each
//! time it is opened. A full one ends with a *seal* record. *Appended* extents hold new records,
//! whose *versions* number them in order; the others hold records that compaction moved. A *sync
//! marker* is a record that says how far the log was durable when it was written.
//!
//! The extents of the unsynced tail are surveyed once. The log then ends at the first of these
//! points:
//!
//! - before the first invalid record;
//! - before that record's atomic group, in whichever extent the group started;
//! - before that record's batch, whose mark it has hidden ([`crate::WrittenBatches`]);
//! - before a transaction that clients may have seen and that is not complete on all shards;
//! - before a batch that depends on one that another shard lacks.
//!
//! The earlier writes of an incomplete transaction are also discarded. Invalid data that was
//! durable is damage, and does not end the log.

use super::headers::ExtentHeaders;
use super::reader::{ExtentEnd, ExtentReader, ReadStep};
use super::{Log, PlannedRead, RecoveryScan, parse_sync_marker};
use crate::extent::ExtentId;
use crate::layout::{ExtentHeader, ExtentKind, SEAL_BYTES, meta};
use crate::log::DamageKind;
use crate::log::DamagedRange;
use crate::log::LogState;
use crate::log::batch_order::{self, BATCH_FORMAT_VERSION};
use crate::offset::PoolOffset;
use crate::record::{Record, RecordError};
use crate::sync::SyncPoint;
use crate::transaction::{TransactionId, TransactionMark, TransactionStep};
use std::collections::HashMap;
use std::ops::Range;

/// The decision on the transactions found on one shard, by the indexes of their marks (Prepare and
/// Commit records) in log order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RecoveryVerdict {
    /// The log ends before this mark.
    pub truncate_before_mark: Option<usize>,
    /// The atomic groups that end with these marks are discarded.
    pub discarded_marks: Vec<usize>,
}

/// A position in the log: the extent's index in [`TailSurvey::ordered_extents`], and the byte
/// offset among its records.
type TailPosition = (usize, u64);

/// The result of surveying the unsynced tail.
#[derive(Debug)]
pub(super) struct TailSurvey {
    headers: ExtentHeaders,
    /// Appended extents in version order, then those of compaction.
    ordered_extents: Vec<(ExtentId, ExtentHeader)>,
    surveys: HashMap<ExtentId, ExtentSurvey>,
    sync_marker: Option<SyncPoint>,
    /// By sequence, the record bytes that a checkpoint shows to be durable; `None` for all.
    checkpointed_bytes: HashMap<u64, Option<u64>>,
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
    group_start: TailPosition,
}

impl FoundMark {
    /// Adds a step that is in no group to marks that are in log order.
    fn insert(marks: &mut Vec<Self>, id: TransactionId, step: TransactionStep, at: TailPosition) {
        let index = marks.iter().rposition(|found| found.at < at).map_or(0, |last| last + 1);
        marks.insert(index, Self { mark: TransactionMark { id, step }, at, group_start: at });
    }

    fn insert_damage(marks: &mut Vec<Self>, at: TailPosition) {
        let id = TransactionId { epoch: 0, coordinator: 0, number: 0 };
        Self::insert(marks, id, TransactionStep::Damage, at);
    }

    fn is_damage(&self) -> bool {
        self.mark.step == TransactionStep::Damage
    }
}

/// The result of surveying one extent.
#[derive(Debug, Default)]
struct ExtentSurvey {
    /// The size of the records from its start, up to the first invalid one that was not durable.
    bytes: u64,
    /// The size of what follows them and looks like records.
    rest_bytes: u64,
    is_sealed: bool,
    /// The last sync marker.
    sync_marker: Option<SyncPoint>,
    /// The start of the group or batch that is still open at its end.
    open_group: Option<TailPosition>,
}

/// Where a log ends.
#[derive(Clone, Copy, Debug)]
struct LogEnd {
    /// The truncation point in the last extent, if the log ends before that extent's records do.
    truncate_at: Option<TailPosition>,
    /// Appended extents from this index on are dropped.
    dropped_from: usize,
    /// It ends because another shard lacks something, so the following data may have been durable.
    is_set_by_verdict: bool,
}

impl LogEnd {
    /// Whether a position is before this end.
    fn is_after(&self, position: TailPosition) -> bool {
        position.0 < self.dropped_from && self.truncate_at.is_none_or(|cut| position < cut)
    }
}

impl TailSurvey {
    /// Whether the newest header says that an extent is fully durable.
    fn is_fully_durable(&self, header: &ExtentHeader) -> bool {
        let newest = self.headers.valid.first().map(|(_, newest)| newest);
        newest.is_some_and(|newest| {
            header.sequence < newest.durable_before_sequence
                && header.sequence != newest.durable_except_sequence
        })
    }

    /// The number of record bytes that were durable; `None` for all.
    fn durable_bytes(&self, header: &ExtentHeader) -> Option<u64> {
        if self.is_fully_durable(header) {
            return None;
        }
        let marked =
            self.sync_marker.map_or(Some(0), |synced| synced.durable_bytes_of(header.sequence))?;
        let checkpointed = self.checkpointed_bytes.get(&header.sequence).unwrap_or(&Some(0));
        checkpointed.map(|bytes| bytes.max(marked))
    }

    /// Whether nothing was durable from a position up to the extent at index `to`.
    fn was_unsynced(&self, (from, bytes): TailPosition, to: usize) -> bool {
        let is_unsynced = |at: usize| {
            let limit = if at == from { bytes } else { 0 };
            self.durable_bytes(&self.ordered_extents[at].1).is_some_and(|durable| durable <= limit)
        };
        (from..=to).all(is_unsynced)
    }
}

impl RecoveryScan {
    /// The marks of transactions that may not be durable on all shards, in log order.
    pub fn transaction_marks(&self) -> Vec<TransactionMark> {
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

    pub(super) fn has_transaction_marks(&self) -> bool {
        self.tail_survey.as_ref().is_some_and(|tail| !tail.marks.iter().all(FoundMark::is_damage))
    }

    /// Whether a record belongs to an incomplete transaction.
    pub(super) fn is_discarded(&self, offset: PoolOffset) -> bool {
        !self.discarded_ranges.is_empty()
            && self.discarded_ranges.iter().any(|range| range.contains(&offset.byte_offset()))
    }
}

impl Log {
    /// Surveys the extents that are not known to be fully durable.
    pub(super) fn survey_tail(
        &self,
        headers: ExtentHeaders,
        state: Option<&LogState>,
        scan: &mut RecoveryScan,
    ) -> TailSurvey {
        let mut ordered_extents = headers.valid.clone();
        ordered_extents.sort_unstable_by_key(|(_, header)| {
            (is_compacted(header), header.version_base, header.sequence)
        });
        let (surveys, marks) = (HashMap::new(), Vec::new());
        let checkpointed = state.iter().flat_map(|state| &state.extents);
        let checkpointed_bytes = checkpointed
            .map(|(_, extent)| (extent.sequence, (!extent.is_sealed).then_some(extent.used_bytes)))
            .collect();
        let mut tail = TailSurvey {
            headers,
            checkpointed_bytes,
            ordered_extents,
            surveys,
            sync_marker: None,
            end: None,
            marks,
        };
        let needs_survey = |(_, (id, header)): &(usize, (ExtentId, ExtentHeader))| {
            !tail.is_fully_durable(header)
                && !scan.is_fully_checkpointed(*id)
                && !scan.was_free_at_checkpoint(*id, header)
        };
        let unsynced: Vec<_> =
            tail.ordered_extents.iter().copied().enumerate().filter(needs_survey).collect();
        self.survey_extents(&unsynced, false, &mut tail, scan);
        let has_ended_at_damage = |(_, (id, header)): &(usize, (ExtentId, ExtentHeader))| {
            let survey = &tail.surveys[id];
            !survey.is_sealed && tail.durable_bytes(header).is_some_and(|all| all > survey.bytes)
        };
        // Only the first pass has told what was durable.
        if unsynced.iter().any(has_ended_at_damage) {
            tail.marks.clear();
            self.survey_extents(&unsynced, true, &mut tail, scan);
        }
        for (_, (id, header)) in &unsynced {
            if tail.durable_bytes(header).is_some() {
                scan.report.damage.extend(self.unreadable_rest(*id, &tail.surveys[id]));
            }
        }
        let end = self.find_end(&tail, scan);
        tail.end = end;
        self.check_headerless(&tail.headers, tail.sync_marker, scan);
        self.select_marks(&mut tail, !scan.report.damage.is_empty());
        tail
    }

    /// Keeps the marks that need a decision, and adds those for damage that the survey has not
    /// passed. With `has_lost_extent`, it is unknown what that has taken.
    fn select_marks(&self, tail: &mut TailSurvey, has_lost_extent: bool) {
        // Transactions of lower epochs are durable on all shards.
        let (stable_epoch, end) = (self.recorded_stable_epoch(), tail.end);
        let is_before_end = |found: &FoundMark| end.is_none_or(|end| end.is_after(found.at));
        tail.marks.retain(|found| {
            found.is_damage() || found.mark.id.epoch >= stable_epoch && is_before_end(found)
        });
        for (at, (id, header)) in tail.ordered_extents.iter().enumerate() {
            if let Some(survey) = tail.surveys.get(id).filter(|_| !is_compacted(header))
                && !survey.is_sealed
                && tail.durable_bytes(header).is_none_or(|durable| durable > survey.bytes)
            {
                FoundMark::insert_damage(&mut tail.marks, (at, survey.bytes));
            }
        }
        if has_lost_extent {
            FoundMark::insert_damage(&mut tail.marks, (tail.ordered_extents.len(), 0));
        }
        if self.required_format_version().is_none_or(|version| version < BATCH_FORMAT_VERSION) {
            tail.marks.retain(|found| !found.is_damage());
        }
    }

    /// The rest of an extent, if its survey has ended at an unreadable page. Unlike a torn write,
    /// that may hide acknowledged records, and the device may deliver them later.
    fn unreadable_rest(&self, id: ExtentId, survey: &ExtentSurvey) -> Option<DamagedRange> {
        let byte = self.extents.records_start(id) + survey.bytes;
        let end = self.extents.records_limit(id) + SEAL_BYTES as u64;
        let is_unreadable = matches!(self.parse_readable(byte..end), Err(RecordError::Unreadable));
        let kind = DamageKind::Records;
        is_unreadable.then(|| DamagedRange { extent: id.raw(), byte, len: end - byte, kind })
    }

    fn survey_extents(
        &self,
        unsynced: &[(usize, (ExtentId, ExtentHeader))],
        skips_damage: bool,
        tail: &mut TailSurvey,
        scan: &mut RecoveryScan,
    ) {
        let (mut group, mut next_at, mut sync_marker) = (None, 0, None);
        for (nth, &(at, (id, header))) in unsynced.iter().enumerate() {
            self.read_extents_ahead((unsynced, nth), |(_, (id, _))| *id);
            // A group continues only from one appended extent into the next.
            if at != next_at || is_compacted(&header) {
                group = None;
            }
            next_at = at + 1;
            let durable = tail.durable_bytes(&header).filter(|_| skips_damage).unwrap_or(0);
            let survey = self.survey_extent((at, id), durable, &mut group, &mut tail.marks, scan);
            sync_marker = survey.sync_marker.or(sync_marker);
            tail.surveys.insert(id, survey);
        }
        tail.sync_marker = sync_marker;
    }

    /// Reads an extent in the unsynced tail, up to the first invalid record after `durable_bytes`.
    /// `group` is the start of the currently open group.
    fn survey_extent(
        &self,
        (at, id): (usize, ExtentId),
        durable_bytes: u64,
        group: &mut Option<TailPosition>,
        marks: &mut Vec<FoundMark>,
        scan: &mut RecoveryScan,
    ) -> ExtentSurvey {
        let checkpointed = scan
            .checkpointed
            .get(&id)
            .map_or((0, 0), |checkpointed| (checkpointed.used_bytes, checkpointed.record_count));
        let mut reader = ExtentReader::new(self, id, Some(durable_bytes), None)
            .skip_checkpointed(checkpointed.0, checkpointed.1);
        let mut survey = ExtentSurvey { bytes: checkpointed.0, ..ExtentSurvey::default() };
        // Where the log ends without the open batch.
        let mut batch = None;
        let is_appended = self.extents.get(id).kind != ExtentKind::Compacted;
        loop {
            match reader.read_next(self) {
                ReadStep::Record { offset, version } => {
                    let record = self.read(offset);
                    scan.version_max = scan.version_max.max(version);
                    scan.collection_id_max =
                        scan.collection_id_max.max(record.id().map_or(0, |id| id.raw()));
                    let group_start = *group.get_or_insert((at, survey.bytes));
                    if record.starts_batch() {
                        batch = Some(group_start);
                    }
                    if is_appended && record.is_internal() {
                        add_marks(record, ((at, survey.bytes), group_start), &mut batch, marks);
                    }
                    survey.bytes += record.stored_bytes() as u64;
                    if !record.has_more_in_group() {
                        *group = None;
                    }
                    survey.sync_marker = parse_sync_marker(record).or(survey.sync_marker);
                }
                ReadStep::Gap { .. } => {
                    if is_appended {
                        FoundMark::insert_damage(marks, (at, survey.bytes));
                    }
                    (survey.bytes, *group, batch) = (reader.used_bytes(), None, None);
                }
                ReadStep::ExtentEnd(end) => {
                    survey.is_sealed = end == ExtentEnd::Sealed;
                    survey.open_group = batch.filter(|_| !survey.is_sealed).or(*group);
                    if !survey.is_sealed {
                        // A sync marker after invalid records shows that they were durable.
                        let rest = self.extents.records_start(id) + reader.used_bytes()
                            ..self.extents.records_limit(id);
                        let found = self.search_records(rest.clone(), self.extents.get(id).seed);
                        survey.sync_marker = found.sync_marker.or(survey.sync_marker);
                        survey.rest_bytes = found.end - rest.start;
                    }
                    return survey;
                }
            }
        }
    }

    fn find_end(&self, tail: &TailSurvey, scan: &RecoveryScan) -> Option<LogEnd> {
        let end = |truncate_at: Option<TailPosition>, dropped_from| {
            Some(LogEnd { truncate_at, dropped_from, is_set_by_verdict: false })
        };
        // An incomplete group moves the end back to its start, unless that was durable.
        let start_of = |group: Option<TailPosition>, to: usize| {
            group.filter(|group| tail.was_unsynced(*group, to))
        };
        let (mut group, mut last) = (None, 0);
        for (at, (id, header)) in
            tail.ordered_extents.iter().enumerate().filter(|(_, (_, header))| !is_compacted(header))
        {
            let is_checkpointed =
                scan.checkpointed.get(id).is_some_and(|checkpointed| checkpointed.is_sealed);
            if is_checkpointed || scan.was_free_at_checkpoint(*id, header) {
                continue;
            }
            let Some(survey) = tail.surveys.get(id) else {
                group = None;
                continue;
            };
            let is_durable =
                |sequence: u64| tail.sync_marker.is_some_and(|synced| synced.covers(sequence));
            if !is_durable(header.previous_appended.0)
                && !tail.headers.continues_from(header.previous_appended)
            {
                let truncate_at = start_of(group, last);
                return end(truncate_at, truncate_at.map_or(at, |(at, _)| at + 1));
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
            let truncate_at = start_of(group, at).unwrap_or((at, local_end));
            return end(Some(truncate_at), truncate_at.0 + 1);
        }
        let truncate_at = start_of(group, last)?;
        end(Some(truncate_at), truncate_at.0 + 1)
    }

    /// Decides which part of each extent to read, and in which order.
    pub(super) fn plan_reads(
        &mut self,
        tail: &TailSurvey,
        verdict: &RecoveryVerdict,
        scan: &mut RecoveryScan,
    ) {
        let (end, mut dropped) = (self.decide_end(tail, verdict, scan), Vec::new());
        for (at, (id, header)) in tail.ordered_extents.iter().enumerate() {
            let checkpointed = scan.checkpointed.get(id);
            if checkpointed.is_some_and(|checkpointed| checkpointed.is_sealed) {
                continue;
            }
            if scan.was_free_at_checkpoint(*id, header) {
                scan.already_freed.push(*id);
                continue;
            }
            let checkpointed = checkpointed.map_or((0, 0), |checkpointed| {
                (checkpointed.used_bytes, checkpointed.record_count)
            });
            let Some(survey) = tail.surveys.get(id) else {
                scan.planned.push(PlannedRead::up_to_seal(*id, checkpointed));
                continue;
            };
            let end = end.filter(|_| !is_compacted(header));
            let is_decided = end.is_some_and(|end| end.is_set_by_verdict);
            let durable_bytes = if is_decided { Some(0) } else { tail.durable_bytes(header) };
            if end.is_some_and(|end| at >= end.dropped_from) {
                scan.drop_extent(self, *id, survey.bytes, durable_bytes);
                dropped.push(self.surveyed_bytes(*id, survey, 0));
                continue;
            }
            let cut = end.and_then(|end| end.truncate_at).filter(|(extent, _)| *extent == at);
            if cut.is_none() && (survey.is_sealed || tail.durable_bytes(header).is_none()) {
                scan.planned.push(PlannedRead::up_to_seal(*id, checkpointed));
                continue;
            }
            let valid_bytes = cut.map_or(survey.bytes, |(_, bytes)| bytes);
            scan.report.torn_bytes += survey.bytes.saturating_sub(valid_bytes);
            let is_damaged = durable_bytes.is_none_or(|bytes| bytes > valid_bytes);
            // The originals of moved records are still there.
            if !is_compacted(header) {
                let kept = valid_bytes.max(durable_bytes.unwrap_or_default());
                dropped.push(self.surveyed_bytes(*id, survey, kept));
            }
            if valid_bytes == 0 && !is_damaged {
                scan.dropped_extents.push(*id);
            } else {
                let read_limit = if is_damaged { durable_bytes } else { Some(valid_bytes) };
                // Anything invalid before the end of the log is damage.
                scan.planned.push(PlannedRead {
                    id: *id,
                    durable_bytes: read_limit,
                    read_limit,
                    checkpointed,
                });
                scan.unsealed_extents.push(*id);
            }
        }
        scan.report.dropped.splice(..0, dropped.into_iter().filter(|range| !range.is_empty()));
        if let Some(first) = tail.marks.iter().find(|found| !found.is_damage()) {
            let epoch = tail.marks.iter().map(|found| found.mark.id.epoch).max();
            let (_, header) = &tail.ordered_extents[first.group_start.0];
            self.add_recovered_unstable(header.sequence, epoch.unwrap_or_default());
        }
    }

    /// Notes what a verdict discards, and returns where the log then ends.
    fn decide_end(
        &self,
        tail: &TailSurvey,
        verdict: &RecoveryVerdict,
        scan: &mut RecoveryScan,
    ) -> Option<LogEnd> {
        for mark in &verdict.discarded_marks {
            let FoundMark { at, group_start, .. } = &tail.marks[*mark];
            scan.discarded_ranges.extend(self.bytes_between(tail, *group_start, *at));
        }
        let Some(cut) = verdict.truncate_before_mark.map(|mark| tail.marks[mark].at) else {
            return tail.end;
        };
        scan.truncated_extent = Some(tail.ordered_extents[cut.0].0);
        Some(LogEnd { truncate_at: Some(cut), dropped_from: cut.0 + 1, is_set_by_verdict: true })
    }

    /// The byte range of all that a survey has found after the first `kept` bytes of records.
    fn surveyed_bytes(&self, id: ExtentId, survey: &ExtentSurvey, kept: u64) -> Range<u64> {
        let start = self.extents.records_start(id);
        start + kept..start + survey.bytes + survey.rest_bytes
    }

    /// The byte ranges of the pool between two log positions.
    fn bytes_between(
        &self,
        tail: &TailSurvey,
        from: TailPosition,
        to: TailPosition,
    ) -> Vec<Range<u64>> {
        let bytes_of = |at: usize| {
            let (id, _) = tail.ordered_extents[at];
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

/// Adds the marks for an internal record. `batch` is the start of the open batch.
fn add_marks(
    record: Record<'_>,
    (at, group_start): (TailPosition, TailPosition),
    batch: &mut Option<TailPosition>,
    marks: &mut Vec<FoundMark>,
) {
    if let Some(mark) = TransactionMark::from_record(record) {
        marks.push(FoundMark { mark, at, group_start });
    } else if let Some((id, dependencies)) = batch_order::parse_mark(record) {
        if let Some(start) = batch.take().filter(|_| !dependencies.is_empty()) {
            FoundMark::insert(marks, id, TransactionStep::BatchStart(dependencies), start);
        }
        FoundMark::insert(marks, id, TransactionStep::BatchEnd, at);
    } else if record.is_meta() && record.tag() == meta::FILLER {
        // An earlier recovery has accepted the damage, and this one must decide alike.
        *batch = None;
        FoundMark::insert_damage(marks, at);
    }
}

fn is_compacted(header: &ExtentHeader) -> bool {
    header.kind == ExtentKind::Compacted
}

impl RecoveryScan {
    /// Drops an extent that is after the end of the log.
    fn drop_extent(&mut self, log: &Log, id: ExtentId, bytes: u64, durable: Option<u64>) {
        self.dropped_extents.push(id);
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
