//! Segments in bulk. A year has 31 million, so nothing keeps them one by one.
//!
//! A listing folds consecutive segments into *runs*, and so takes memory only for snapshots, claims
//! and gaps. Whoever reads or deletes segments names a *span* of sequence numbers, which is listed
//! again page by page.

use std::ops::{ControlFlow, Range, RangeInclusive};

use super::{BackupStore, ListedFile, StoredObject, listing::PAGE_LEN};
use crate::backup::{
    error::BackupError,
    name::{ObjectKind, ObjectName, TimelineId},
};

/// Gets objects in order, and may end the listing.
pub(crate) type ObjectVisitor<'a> =
    dyn FnMut(StoredObject) -> Result<ControlFlow<()>, BackupError> + 'a;

/// Consecutive segments of a timeline.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SegmentRun {
    pub(crate) first: StoredObject,
    /// Segments are uploaded in order, so this is the newest by both clocks.
    pub(crate) last: StoredObject,
}

impl SegmentRun {
    pub(crate) fn sequences(&self) -> Range<u64> {
        self.first.name.sequence..self.last.name.sequence + 1
    }

    /// Its segments from a sequence number on.
    pub(crate) fn span_from(&self, sequence: u64) -> SegmentSpan {
        let Range { start, end } = self.sequences();
        SegmentSpan { timeline: self.first.name.timeline, sequences: start.max(sequence)..end }
    }

    /// Takes over a later run, if no segment is missing between them.
    pub(crate) fn join(&mut self, next: &Self) -> bool {
        let (Range { start, end }, name) = (self.sequences(), next.first.name);
        if name.timeline != self.first.name.timeline || !(start..=end).contains(&name.sequence) {
            return false;
        }
        // Of two segments with one number, the earlier is a prefix from a copy of the spool.
        if name.sequence == start {
            self.first = self.first.max(next.first);
        }
        self.last = self.last.max(next.last);
        true
    }
}

/// The segments of a timeline with these sequence numbers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SegmentSpan {
    pub(crate) timeline: TimelineId,
    pub(crate) sequences: Range<u64>,
}

/// What a store has, in no order.
#[derive(Debug, Default)]
pub(crate) struct StoreListing {
    pub(crate) snapshots: Vec<StoredObject>,
    pub(crate) runs: Vec<SegmentRun>,
    pub(crate) claims: Vec<ListedFile>,
}

impl StoreListing {
    /// Segments take no memory if they arrive in order.
    pub(crate) fn add_object(&mut self, object: StoredObject) {
        match object.name.kind {
            ObjectKind::Snapshot => self.snapshots.push(object),
            ObjectKind::Segment => self.add_run(SegmentRun { first: object, last: object }),
        }
    }

    pub(super) fn add_run(&mut self, run: SegmentRun) {
        if !self.runs.last_mut().is_some_and(|last| last.join(&run)) {
            self.runs.push(run);
        }
    }

    pub(super) fn add_file(&mut self, file: ListedFile) {
        match file.to_object() {
            Some(object) => self.add_object(object),
            None if file.name.ends_with(".claim") => self.claims.push(file),
            None => {}
        }
    }
}

impl BackupStore {
    /// Visits one segment for each number of a span. It is an error if one is missing.
    pub(crate) fn visit_segments(
        &self,
        span: &SegmentSpan,
        visit: &mut ObjectVisitor<'_>,
    ) -> Result<(), BackupError> {
        // A segment is held back, because a longer one with its number may follow.
        let (mut held, mut next) = (None::<StoredObject>, span.sequences.start);
        let mut flow = ControlFlow::Continue(());
        self.list_span(span, &mut |segment| {
            if let Some(previous) = held.take_if(|it| it.name.sequence < segment.name.sequence) {
                (flow, next) = (visit(previous)?, next + 1);
            }
            if flow.is_break() || segment.name.sequence != next {
                return Ok(ControlFlow::Break(()));
            }
            held = Some(segment);
            Ok(flow)
        })?;
        if let Some(last) = held {
            (flow, next) = (visit(last)?, next + 1);
        }
        if flow.is_continue() && next < span.sequences.end {
            let timeline = span.timeline;
            return Err(BackupError::Store(format!("segment {next} of {timeline} was deleted")));
        }
        Ok(())
    }

    /// Narrows a span to the segments that may have writes of these times. Returns their size, and
    /// the last one.
    pub(crate) fn narrow_span(
        &self,
        span: &mut SegmentSpan,
        times: &RangeInclusive<u64>,
    ) -> Result<(u64, Option<ObjectName>), BackupError> {
        let (mut size, mut last) = (0, None);
        self.visit_segments(&span.clone(), &mut |StoredObject { name, bytes, .. }| {
            if last.is_none() && name.unix_ms < *times.start() {
                span.sequences.start = name.sequence + 1;
            } else {
                (size, last) = (size + bytes, Some(name));
            }
            if name.unix_ms < *times.end() {
                return Ok(ControlFlow::Continue(()));
            }
            span.sequences.end = name.sequence + 1;
            Ok(ControlFlow::Break(()))
        })?;
        Ok((size, last))
    }

    /// Deletes all segments of a span. The oldest go first, so an interruption leaves few gaps.
    pub(crate) fn delete_span(&self, span: &SegmentSpan) -> Result<(), BackupError> {
        let mut names = Vec::new();
        self.list_span(span, &mut |segment| {
            names.push(segment.name.to_string());
            if names.len() == PAGE_LEN {
                self.delete(&std::mem::take(&mut names))?;
            }
            Ok(ControlFlow::Continue(()))
        })?;
        self.delete(&names)
    }
}
