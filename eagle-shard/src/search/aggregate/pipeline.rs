//! The pipeline of `FT.AGGREGATE`. Rows stream through it; only grouping and sorting buffer them.
//!
//! ```text
//!  row ─▶ APPLY ─▶ FILTER ─▶ GROUPBY ═▶ SORTBY ═▶ LIMIT ─▶ reply       ═▶ at the end
//! ```

use std::{cell::Cell, cmp::Ordering};

use ahash::AHashMap;

use super::{
    expression::{EXPRESSION_BYTES_MAX, RowExpression},
    function::FORMAT_BYTES_MAX,
    reducer::{GroupReducer, ReducerState},
    row_value::RowValue,
};
use crate::{
    call::is_keyword,
    search::{
        error::{ExecutionError, ExpressionError, SearchError, StageError},
        exec::encoding::{WireReader, WireWriter},
        query::{
            arguments::ArgReader,
            request::{parse_limit, property_name},
        },
    },
};

/// The number of rows that `SORTBY` keeps without `MAX` or `LIMIT`.
const DEFAULT_SORT_LIMIT: usize = 10;
/// The maximum number of stages in a request.
const STAGES_MAX: usize = 1024;
/// The maximum number of `GROUPBY` stages. Each can nest lists one level deeper.
const GROUPINGS_MAX: usize = 64;
/// The size of rows from which `SORTBY` prunes to its maximum, however few they are.
const SORT_PRUNE_BYTES: usize = 1 << 20;
/// The approximate allocator overhead per allocation, in bytes.
pub(crate) const ALLOCATION_OVERHEAD: usize = 24;

/// A row of named values.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct ResultRow(pub(crate) Vec<(Vec<u8>, RowValue)>);

impl ResultRow {
    pub(crate) fn get(&self, name: &[u8]) -> RowValue {
        self.0
            .iter()
            .find(|(known, _)| known == name)
            .map_or(RowValue::Null, |(_, value)| value.clone())
    }

    pub(crate) fn set(&mut self, name: &[u8], value: RowValue) {
        match self.0.iter_mut().find(|(known, _)| known == name) {
            Some((_, old)) => *old = value,
            None => self.0.push((name.to_vec(), value)),
        }
    }

    pub(crate) fn write(&self, wire: &mut WireWriter) {
        wire.number(self.0.len() as u64);
        for (name, value) in &self.0 {
            wire.text(name).value(value);
        }
    }

    pub(crate) fn read(wire: &mut WireReader<'_>) -> Option<Self> {
        wire.list(|wire| Some((wire.text()?.to_vec(), wire.value()?))).map(Self)
    }

    pub(crate) fn content_bytes(&self) -> usize {
        self.0
            .iter()
            .map(|(name, value)| size_of::<Vec<u8>>() + name.len() + value.memory_bytes())
            .sum()
    }

    /// The approximate memory of the row.
    pub(crate) fn memory_bytes(&self) -> usize {
        let unused = (self.0.capacity() - self.0.len()) * size_of::<(Vec<u8>, RowValue)>();
        size_of::<Self>()
            + self.content_bytes()
            + unused
            + (1 + 2 * self.0.len()) * ALLOCATION_OVERHEAD
    }

    /// Evaluates an expression. The properties that it reads may total `bytes_max` bytes, since
    /// each use is a copy.
    fn evaluate(
        &self,
        expression: &RowExpression,
        bytes_max: usize,
    ) -> Result<RowValue, ExecutionError> {
        let bytes = Cell::new(0_usize);
        let value = expression.evaluate(&|property| {
            if bytes.get() > bytes_max {
                return RowValue::Null;
            }
            let value = self.get(property);
            bytes.set(bytes.get() + value.memory_bytes());
            value
        });
        let value = value.map_err(|_| ExecutionError::FormatTooLarge { max: FORMAT_BYTES_MAX })?;
        if bytes.get() <= bytes_max { Ok(value) } else { Err(ExecutionError::OutOfMemory) }
    }
}

/// A parsed stage of the pipeline.
#[derive(Clone, Debug)]
pub(crate) enum PipelineStage {
    Apply(RowExpression, Vec<u8>),
    Filter(RowExpression),
    Group(Vec<Vec<u8>>, Vec<GroupReducer>),
    /// The sort properties, each with whether it is descending, and the number of rows to keep.
    Sort(Vec<(Vec<u8>, bool)>, Option<usize>),
    Limit(usize, usize),
}

impl PipelineStage {
    /// Parses a stage that starts with this keyword.
    pub(crate) fn parse(
        keyword: &[u8],
        arguments: &mut ArgReader<'_>,
    ) -> Result<Option<Self>, SearchError> {
        Ok(Some(if is_keyword(keyword, "APPLY") {
            let expression = RowExpression::parse(arguments.value("APPLY")?)?;
            if !arguments.accept("AS") {
                return Err(StageError::MissingApplyName.into());
            }
            Self::Apply(expression, property_name(arguments.value("AS")?))
        } else if is_keyword(keyword, "FILTER") {
            Self::Filter(RowExpression::parse(arguments.value("FILTER")?)?)
        } else if is_keyword(keyword, "GROUPBY") {
            let names = arguments.list("GROUPBY")?;
            let mut reducers = Vec::new();
            while arguments.accept("REDUCE") {
                reducers.push(GroupReducer::parse(arguments)?);
            }
            Self::Group(names.into_iter().map(property_name).collect(), reducers)
        } else if is_keyword(keyword, "SORTBY") {
            let mut keys: Vec<(Vec<u8>, bool)> = Vec::new();
            for keyword in arguments.list("SORTBY")? {
                match keys.last_mut() {
                    Some((_, is_descending))
                        if is_keyword(keyword, "ASC") || is_keyword(keyword, "DESC") =>
                    {
                        *is_descending = is_keyword(keyword, "DESC");
                    }
                    _ if keyword.starts_with(b"@") => keys.push((property_name(keyword), false)),
                    _ => {
                        return Err(StageError::InvalidSortKey { key: keyword.to_vec() }.into());
                    }
                }
            }
            let max = if arguments.accept("MAX") { Some(arguments.number("MAX")?) } else { None };
            Self::Sort(keys, max.filter(|max| *max > 0))
        } else if is_keyword(keyword, "LIMIT") {
            let [offset, count] = parse_limit(arguments)?;
            Self::Limit(offset, count)
        } else {
            return Ok(None);
        }))
    }

    /// Appends the stage to those of a request, checking the limits.
    pub(crate) fn append_to(self, stages: &mut Vec<Self>) -> Result<(), SearchError> {
        stages.push(self);
        let groupings = stages.iter().filter(|stage| stage.is_group()).count();
        if stages.len() > STAGES_MAX || groupings > GROUPINGS_MAX {
            return Err(StageError::TooMany {
                stages_max: STAGES_MAX,
                groupings_max: GROUPINGS_MAX,
            }
            .into());
        }
        let text_len = |stage: &Self| match stage {
            Self::Apply(expression, _) | Self::Filter(expression) => expression.text_len,
            _ => 0,
        };
        let is_too_long = stages.iter().map(text_len).sum::<usize>() > EXPRESSION_BYTES_MAX;
        if is_too_long {
            return Err(ExpressionError::TooLong { max: EXPRESSION_BYTES_MAX }.into());
        }
        Ok(())
    }

    /// The properties that it reads.
    pub(crate) fn input_properties(&self) -> Vec<&[u8]> {
        let mut names = Vec::new();
        match self {
            Self::Apply(expression, _) | Self::Filter(expression) => {
                expression.collect_properties(&mut names);
            }
            Self::Group(by, reducers) => {
                names.extend(by.iter().map(|name| &name[..]));
                names.extend(reducers.iter().flat_map(GroupReducer::input_properties));
            }
            Self::Sort(keys, _) => names.extend(keys.iter().map(|(name, _)| &name[..])),
            Self::Limit(..) => {}
        }
        names
    }

    /// The properties that it adds to rows.
    pub(crate) fn output_properties(&self) -> Vec<Vec<u8>> {
        match self {
            Self::Apply(_, name) => vec![name.clone()],
            _ => Vec::new(),
        }
    }

    pub(crate) fn is_group(&self) -> bool {
        matches!(self, Self::Group(..))
    }
}

/// A running aggregation pipeline.
#[derive(Debug)]
pub(crate) struct AggregatePipeline {
    stages: Vec<StageState>,
    pub(crate) rows: Vec<ResultRow>,
    /// The number of rows before `LIMIT`.
    pub(crate) total: u64,
    /// The error, once a row has failed. Later rows are dropped.
    pub(crate) error: Option<ExecutionError>,
    /// Memory of `rows`.
    bytes: usize,
    /// The memory limit.
    bytes_max: usize,
}

#[derive(Debug)]
struct StageState {
    stage: PipelineStage,
    /// The number of input rows so far.
    rows_seen: usize,
    /// It keeps only the rows that the following `LIMIT` needs.
    is_top_k: bool,
    rows: Vec<ResultRow>,
    groups: Vec<(ResultRow, Vec<ReducerState>)>,
    /// Maps each group key to its index in `groups`.
    group_indices: AHashMap<Vec<u8>, usize>,
    /// Memory of its rows and groups.
    bytes: usize,
}

impl StageState {
    /// Adds a row to its group, or to the sort buffer.
    fn buffer_row(&mut self, row: ResultRow) {
        let Self { stage, rows, groups, group_indices, bytes, .. } = self;
        match stage {
            PipelineStage::Group(by, reducers) => {
                let group =
                    ResultRow(by.iter().map(|name| (name.clone(), row.get(name))).collect());
                // The group table has a second copy of the values.
                let (groups_before, new_bytes) = (groups.len(), 2 * group.memory_bytes());
                let states = group_states(group, groups, group_indices, reducers);
                for (reducer, state) in reducers.iter().zip(states) {
                    *bytes -= state.bytes;
                    reducer.add(state, &row);
                    *bytes += state.bytes;
                }
                if groups.len() > groups_before {
                    let names: usize = reducers.iter().map(|reducer| reducer.name.len()).sum();
                    *bytes += new_bytes + names + reducers.len() * size_of::<ReducerState>();
                }
            }
            PipelineStage::Sort(keys, max) => {
                *bytes += row.memory_bytes();
                rows.push(row);
                let max = max.unwrap_or(usize::MAX);
                if (rows.len() > 1000 || *bytes > SORT_PRUNE_BYTES) && rows.len() / 2 >= max {
                    rows.select_nth_unstable_by(max, |one, other| compare_rows(keys, one, other));
                    rows.truncate(max);
                    *bytes = rows.iter().map(ResultRow::memory_bytes).sum();
                }
            }
            _ => unreachable!("other stages keep nothing"),
        }
    }
}

impl AggregatePipeline {
    /// A pipeline that may take `bytes_max` bytes of memory.
    pub(crate) fn new(stages: &[PipelineStage], bytes_max: usize) -> Self {
        let new_state = |(at, stage): (usize, &PipelineStage)| {
            let is_top_k = matches!(
                (stage, stages.get(at + 1)),
                (PipelineStage::Sort(_, None), Some(PipelineStage::Limit(..)))
            );
            let stage = match (stage, stages.get(at + 1)) {
                (PipelineStage::Sort(keys, None), Some(PipelineStage::Limit(offset, count))) => {
                    PipelineStage::Sort(keys.clone(), Some(offset + count))
                }
                (PipelineStage::Sort(keys, None), _) => {
                    PipelineStage::Sort(keys.clone(), Some(DEFAULT_SORT_LIMIT))
                }
                (stage, _) => stage.clone(),
            };
            let (groups, group_indices) = (Vec::new(), AHashMap::new());
            StageState {
                stage,
                rows_seen: 0,
                is_top_k,
                rows: Vec::new(),
                groups,
                group_indices,
                bytes: 0,
            }
        };
        let stages = stages.iter().enumerate().map(new_state).collect();
        Self { stages, rows: Vec::new(), total: 0, error: None, bytes: 0, bytes_max }
    }

    /// Feeds in a row.
    pub(crate) fn push(&mut self, row: ResultRow) {
        self.push_to(0, row);
    }

    /// The approximate memory of the buffered rows and groups.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.bytes + self.stages.iter().map(|state| state.bytes).sum::<usize>()
    }

    fn push_to(&mut self, first: usize, row: ResultRow) {
        if self.error.is_none() {
            let error = self.run_stages(first, row).err();
            self.error = error
                .or((self.memory_bytes() > self.bytes_max).then_some(ExecutionError::OutOfMemory));
        }
    }

    /// Runs a row through the stages from `first` on. Fails if it grows too large.
    fn run_stages(&mut self, first: usize, mut row: ResultRow) -> Result<(), ExecutionError> {
        let is_limited = self.stages[first..]
            .iter()
            .any(|state| matches!(state.stage, PipelineStage::Limit(..)));
        // The value of an expression and its operands are in memory together.
        let row_bytes_max = self.bytes_max / 4;
        for state in &mut self.stages[first..] {
            state.rows_seen += 1;
            match &state.stage {
                PipelineStage::Apply(expression, name) => {
                    let value = row.evaluate(expression, row_bytes_max)?;
                    row.set(name, value);
                    if row.content_bytes() > row_bytes_max {
                        return Err(ExecutionError::OutOfMemory);
                    }
                }
                PipelineStage::Filter(expression) => {
                    if !row.evaluate(expression, row_bytes_max)?.is_true() {
                        return Ok(());
                    }
                }
                PipelineStage::Group(..) | PipelineStage::Sort(..) => {
                    state.buffer_row(row);
                    return Ok(());
                }
                PipelineStage::Limit(offset, count) => {
                    self.total += 1;
                    if state.rows_seen <= *offset || state.rows_seen > *offset + *count {
                        return Ok(());
                    }
                }
            }
        }
        self.total += u64::from(!is_limited);
        self.bytes += row.memory_bytes();
        self.rows.push(row);
        Ok(())
    }

    /// Ends the input, and flushes groups and sorted rows to the later stages.
    pub(crate) fn finish(&mut self) {
        for at in 0..self.stages.len() {
            let state = &mut self.stages[at];
            let rows = match &state.stage {
                PipelineStage::Group(_, reducers) => {
                    let end = |(mut row, states): (ResultRow, Vec<ReducerState>)| {
                        for (reducer, state) in reducers.iter().zip(states) {
                            row.set(&reducer.name, reducer.finish(state));
                        }
                        row
                    };
                    std::mem::take(&mut state.groups).into_iter().map(end).collect()
                }
                PipelineStage::Sort(keys, max) => {
                    let mut rows = std::mem::take(&mut state.rows);
                    rows.sort_by(|one, other| compare_rows(keys, one, other));
                    rows.truncate(max.unwrap_or(usize::MAX));
                    if state.is_top_k {
                        self.total += (state.rows_seen - rows.len()) as u64;
                    }
                    rows
                }
                _ => continue,
            };
            (state.bytes, state.group_indices) = (0, AHashMap::new());
            rows.into_iter().for_each(|row| self.push_to(at + 1, row));
        }
    }
}

/// The reducer states of a group, which are created for its first row.
fn group_states<'g>(
    group: ResultRow,
    groups: &'g mut Vec<(ResultRow, Vec<ReducerState>)>,
    group_indices: &mut AHashMap<Vec<u8>, usize>,
    reducers: &[GroupReducer],
) -> &'g mut Vec<ReducerState> {
    let mut key = WireWriter::default();
    group.write(&mut key);
    let index = *group_indices.entry(key.0).or_insert(groups.len());
    if index == groups.len() {
        groups.push((group, reducers.iter().map(GroupReducer::initial_state).collect()));
    }
    &mut groups[index].1
}

fn compare_rows(keys: &[(Vec<u8>, bool)], one: &ResultRow, other: &ResultRow) -> Ordering {
    let compare = |(name, is_descending): &(Vec<u8>, bool)| {
        one.get(name).sort_order_directed(&other.get(name), *is_descending)
    };
    keys.iter().map(compare).find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
}

#[cfg(test)]
mod tests {
    use eagle_resp::OwnedArgs;

    use super::*;

    /// Runs a pipeline over three sample rows.
    fn run(line: &str) -> String {
        let args: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
        let (mut arguments, mut stages) = (ArgReader::new(args.as_args(), 0), Vec::new());
        while let Some(keyword) = arguments.next() {
            stages.push(PipelineStage::parse(keyword, &mut arguments).unwrap().expect("a stage"));
        }
        let mut pipeline = AggregatePipeline::new(&stages, usize::MAX);
        for (kind, weight) in [("cod", 3.0), ("eel", 1.0), ("cod", 8.0)] {
            let mut row = ResultRow::default();
            row.set(b"kind", RowValue::Text(kind.as_bytes().to_vec()));
            row.set(b"weight", RowValue::Number(weight));
            pipeline.push(row);
        }
        pipeline.finish();
        let render = |row: &ResultRow| {
            let values = row.0.iter().map(|(_, value)| value.text().into_owned());
            String::from_utf8(values.collect::<Vec<_>>().join(&b' ')).expect("text")
        };
        let rows: Vec<String> = pipeline.rows.iter().map(render).collect();
        format!("{} of {}: {}", rows.len(), pipeline.total, rows.join(", "))
    }

    #[test]
    fn rows_go_through_all_stages() {
        // Each stage alone, and groups that are filtered, sorted and limited.
        for (line, expected) in [
            ("FILTER @weight>2", "2 of 2: cod 3, cod 8"),
            ("APPLY @weight*2 AS double LIMIT 1 1", "1 of 3: eel 1 2"),
            ("SORTBY 2 @weight DESC", "3 of 3: cod 8, cod 3, eel 1"),
            ("SORTBY 3 @kind @weight DESC MAX 2", "2 of 2: cod 8, cod 3"),
            (
                "GROUPBY 1 @kind REDUCE COUNT 0 AS n REDUCE SUM 1 @weight REDUCE TOLIST 1 @weight",
                "2 of 2: cod 2 11 3,8, eel 1 1 1",
            ),
            (
                "GROUPBY 1 @kind REDUCE AVG 1 @weight AS a FILTER @a>2 SORTBY 1 @a",
                "1 of 1: cod 5.5",
            ),
            ("GROUPBY 0 REDUCE STDDEV 1 @weight", "1 of 1: 3.60555127546"),
            ("GROUPBY 0 REDUCE QUANTILE 2 @weight 0.5", "1 of 1: 3"),
            ("GROUPBY 0 REDUCE FIRST_VALUE 4 @kind BY @weight ASC", "1 of 1: eel"),
            ("GROUPBY 0 REDUCE MIN 1 @weight REDUCE MAX 1 @weight", "1 of 1: 1 8"),
        ] {
            assert_eq!(run(line), expected, "{line}");
        }
    }
}
