//! The pipeline of `FT.AGGREGATE`. Rows stream through it; only grouping and sorting buffer them.
//!
//! ```text
//!  row ─▶ APPLY ─▶ FILTER ─▶ GROUPBY ═▶ SORTBY, LIMIT ═▶ reply       ═▶ at the end
//! ```
//!
//! A shard runs a *partial* pipeline, which ends with the first step that buffers. The pipeline of
//! the *coordinator*, which runs the command for the client, merges the contents of that step from
//! all shards. A *stage* is a clause as the request has it, and a *step* executes one or more
//! stages.

use std::collections::BTreeSet;

use super::{expression::RowExpression, group::GroupTable, sort::TopRows, stage::execution_order};
pub(crate) use super::{
    row::{ALLOCATION_OVERHEAD, ResultRow},
    stage::PipelineStage,
};
use crate::search::{
    error::ExecutionError,
    exec::encoding::{WireReader, WireWriter},
};

/// A running aggregation pipeline.
#[derive(Debug)]
pub(crate) struct AggregatePipeline {
    steps: Vec<PipelineStep>,
    /// The position of the step after the last `GROUPBY`, or 0.
    last_segment: usize,
    pub(crate) rows: Vec<ResultRow>,
    /// The number of rows that there would be without the last `MAX` or `LIMIT`.
    pub(crate) total: u64,
    /// The error, once a row has failed. Later rows are dropped.
    pub(crate) error: Option<ExecutionError>,
    /// Memory of `rows`.
    bytes: usize,
    /// The memory limit.
    bytes_max: usize,
}

/// One or more stages with their state.
#[derive(Debug)]
pub(super) enum PipelineStep {
    Apply(RowExpression, Vec<u8>),
    Filter(RowExpression),
    Group(Box<GroupTable>),
    Top(TopRows),
    Project(BTreeSet<Vec<u8>>),
}

impl PipelineStep {
    fn buffers(&self) -> bool {
        matches!(self, Self::Group(_) | Self::Top(_))
    }
}

/// Adds a stage to the steps. A `SORTBY` or `LIMIT` joins the one before it.
fn add_step(steps: &mut Vec<PipelineStep>, stage: &PipelineStage, seed: u64) {
    let step = match (stage, steps.last_mut()) {
        (PipelineStage::Apply(expression, name), _) => {
            PipelineStep::Apply(expression.clone(), name.clone())
        }
        (PipelineStage::Filter(expression), _) => PipelineStep::Filter(expression.clone()),
        (PipelineStage::Project(names), _) => PipelineStep::Project(names.clone()),
        (PipelineStage::Group(by, reducers), _) => {
            PipelineStep::Group(Box::new(GroupTable::new(by, reducers, seed)))
        }
        (PipelineStage::Sort(keys, max), Some(PipelineStep::Top(top))) => {
            top.keys.extend_from_slice(keys);
            // As in Redis, `MAX` replaces a `LIMIT` other than 0, and `MAX 0` means the default.
            if let Some(max) = max.filter(|_| top.count != Some(0)) {
                top.count = (max > 0).then_some(max);
            }
            return;
        }
        (PipelineStage::Limit(offset, count), Some(PipelineStep::Top(top))) => {
            return (top.offset, top.count) = (*offset, Some(*count));
        }
        (PipelineStage::Sort(..) | PipelineStage::Limit(..), _) => {
            steps.push(PipelineStep::Top(TopRows::default()));
            return add_step(steps, stage, seed);
        }
    };
    steps.push(step);
}

impl AggregatePipeline {
    /// A pipeline that may take `bytes_max` bytes of memory.
    pub(crate) fn new(stages: &[PipelineStage], bytes_max: usize) -> Self {
        Self::with_seed(stages, bytes_max, 0)
    }

    /// The same with a seed for `RANDOM_SAMPLE`.
    pub(crate) fn with_seed(stages: &[PipelineStage], bytes_max: usize, seed: u64) -> Self {
        let mut steps = Vec::new();
        execution_order(stages).into_iter().for_each(|stage| add_step(&mut steps, stage, seed));
        Self::of_steps(steps, bytes_max)
    }

    /// The part of a pipeline that a shard runs.
    pub(super) fn partial(stages: &[PipelineStage], bytes_max: usize, seed: u64) -> Self {
        let first_segment = stages.split_inclusive(PipelineStage::is_group).next();
        let mut steps = Self::with_seed(first_segment.unwrap_or_default(), bytes_max, seed).steps;
        steps.truncate(steps.iter().take_while(|step| !step.buffers()).count() + 1);
        if let Some(PipelineStep::Top(top)) = steps.last_mut() {
            // It keeps the rows before the offset too, because those of other shards may precede
            // them.
            top.make_partial();
        }
        Self::of_steps(steps, bytes_max)
    }

    fn of_steps(steps: Vec<PipelineStep>, bytes_max: usize) -> Self {
        let last_group = steps.iter().rposition(|step| matches!(step, PipelineStep::Group(_)));
        let last_segment = last_group.map_or(0, |at| at + 1);
        Self { steps, last_segment, rows: Vec::new(), total: 0, error: None, bytes: 0, bytes_max }
    }

    /// The step that rows enter first.
    pub(super) fn first_step(&mut self) -> Option<&mut PipelineStep> {
        self.steps.first_mut()
    }

    /// The number of times that a row has joined a group of the last step.
    pub(super) fn group_updates(&self) -> usize {
        match self.steps.last() {
            Some(PipelineStep::Group(table)) => table.updates,
            _ => 0,
        }
    }

    /// Feeds in a row.
    pub(crate) fn push(&mut self, mut row: ResultRow) {
        self.push_borrowed(&mut row);
    }

    /// Feeds in a row, which it may change or take.
    pub(super) fn push_borrowed(&mut self, row: &mut ResultRow) {
        self.total += u64::from(self.last_segment == 0);
        self.push_to(0, row);
    }

    /// Takes the rows that have passed all steps.
    pub(crate) fn take_rows(&mut self) -> Vec<ResultRow> {
        self.bytes = 0;
        std::mem::take(&mut self.rows)
    }

    /// The approximate memory of the buffered rows and groups.
    pub(crate) fn memory_bytes(&self) -> usize {
        let buffered = |step: &PipelineStep| match step {
            PipelineStep::Group(table) => table.bytes,
            PipelineStep::Top(top) => top.bytes,
            _ => 0,
        };
        self.bytes + self.steps.iter().map(buffered).sum::<usize>()
    }

    /// Fails the pipeline if it exceeds its memory limit.
    pub(super) fn check_memory(&mut self) {
        if self.memory_bytes() > self.bytes_max {
            self.error.get_or_insert(ExecutionError::OutOfMemory);
        }
    }

    fn push_to(&mut self, first: usize, row: &mut ResultRow) {
        if self.error.is_none() {
            self.error = self.run_steps(first, row).err();
            self.check_memory();
        }
    }

    /// Runs a row through the steps from `first` on.
    fn run_steps(&mut self, first: usize, row: &mut ResultRow) -> Result<(), ExecutionError> {
        // The value of an expression and its operands are in memory together.
        let row_bytes_max = self.bytes_max / 4;
        for (at, step) in self.steps.iter_mut().enumerate().skip(first) {
            match step {
                PipelineStep::Apply(expression, name) => {
                    let value = expression.evaluate_row(row, row_bytes_max)?;
                    row.set(name, value);
                    if row.content_bytes() > row_bytes_max {
                        return Err(ExecutionError::OutOfMemory);
                    }
                }
                PipelineStep::Filter(expression) => {
                    if !expression.evaluate_row(row, row_bytes_max)?.is_true() {
                        self.total = self.total.saturating_sub(u64::from(at >= self.last_segment));
                        return Ok(());
                    }
                }
                PipelineStep::Project(names) => row.0.retain(|(name, _)| names.contains(name)),
                PipelineStep::Group(table) => return table.add(row, self.bytes_max),
                PipelineStep::Top(top) => {
                    top.add(row);
                    return Ok(());
                }
            }
        }
        self.bytes += row.memory_bytes();
        self.rows.push(std::mem::take(row));
        Ok(())
    }

    /// Ends a partial pipeline, and writes its result for [`Self::merge_partial`].
    pub(super) fn write_partial(mut self, wire: &mut WireWriter) {
        wire.number(self.total);
        let rows = match self.steps.last_mut() {
            Some(PipelineStep::Group(table)) => return table.write_partial(wire),
            Some(PipelineStep::Top(top)) => top.finish(),
            _ => self.rows,
        };
        wire.number(rows.len() as u64);
        rows.iter().for_each(|row| row.write(wire));
    }

    /// Adds the result of a shard's partial pipeline.
    pub(crate) fn merge_partial(&mut self, wire: &mut WireReader<'_>) {
        if self.error.is_none() && self.try_merge_partial(wire).is_none() {
            self.error = Some(ExecutionError::MalformedResponse);
        }
        self.check_memory();
    }

    fn try_merge_partial(&mut self, wire: &mut WireReader<'_>) -> Option<()> {
        let total = wire.number()?;
        self.total += if self.last_segment == 0 { total } else { 0 };
        let at = self.steps.iter().take_while(|step| !step.buffers()).count();
        if let Some(PipelineStep::Group(table)) = self.steps.get_mut(at) {
            return table.merge(wire);
        }
        for _ in 0..wire.number()? {
            self.push_to(at, &mut ResultRow::read(wire)?);
        }
        Some(())
    }

    /// Ends the input, and flushes groups and sorted rows to the later steps.
    pub(crate) fn finish(&mut self) {
        for at in 0..self.steps.len() {
            let rows: Box<dyn Iterator<Item = ResultRow>> = match &mut self.steps[at] {
                PipelineStep::Group(table) => {
                    self.total = table.len() as u64;
                    Box::new(table.finish())
                }
                PipelineStep::Top(top) => Box::new(top.finish().into_iter()),
                _ => continue,
            };
            rows.for_each(|mut row| self.push_to(at + 1, &mut row));
        }
    }
}
