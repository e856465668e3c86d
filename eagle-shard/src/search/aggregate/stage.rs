//! The stages of `FT.AGGREGATE`, as they are written in a request.
//!
//! They transform rows, whose named values are called *properties*.

use std::collections::BTreeSet;

use super::{
    expression::{EXPRESSION_BYTES_MAX, RowExpression},
    reducer::GroupReducer,
};
use crate::{
    call::is_keyword,
    search::{
        error::{ExpressionError, OptionError, SearchError, StageError},
        query::{arguments::ArgReader, request::property_name},
    },
};

/// The maximum number of stages in a request.
const STAGES_MAX: usize = 1024;
/// The maximum number of `GROUPBY` stages. Each can nest lists one level deeper.
const GROUPINGS_MAX: usize = 64;

/// A property to sort by, and whether the order is descending.
pub(super) type SortKey = (Vec<u8>, bool);

/// A parsed stage of the pipeline.
#[derive(Clone, Debug)]
pub(crate) enum PipelineStage {
    Apply(RowExpression, Vec<u8>),
    Filter(RowExpression),
    Group(Vec<Vec<u8>>, Vec<GroupReducer>),
    /// The sort keys, and the number of rows to keep.
    Sort(Vec<SortKey>, Option<usize>),
    /// The offset and the count.
    Limit(usize, usize),
    /// Drops all other properties. It is part of a ranking, and of no request.
    Project(BTreeSet<Vec<u8>>),
}

impl PipelineStage {
    /// Parses a stage that starts with this keyword.
    pub(crate) fn parse(
        keyword: &[u8],
        arguments: &mut ArgReader<'_>,
    ) -> Result<Option<Self>, SearchError> {
        Ok(Some(if is_keyword(keyword, "APPLY") {
            let text = arguments.value("APPLY")?;
            let expression = RowExpression::parse_for_rows(text)?;
            let name = match arguments.accept("AS") {
                true => property_name(arguments.next().ok_or(StageError::MissingApplyName)?),
                false => text.to_vec(),
            };
            Self::Apply(expression, name)
        } else if is_keyword(keyword, "FILTER") {
            Self::Filter(RowExpression::parse_for_rows(arguments.value("FILTER")?)?)
        } else if is_keyword(keyword, "GROUPBY") {
            Self::parse_group(arguments)?
        } else if is_keyword(keyword, "SORTBY") {
            Self::parse_sort(arguments)?
        } else if is_keyword(keyword, "LIMIT") {
            let (offset, count) = (arguments.number("LIMIT")?, arguments.number("LIMIT")?);
            if count == 0 && offset > 0 {
                return Err(OptionError::OffsetWithoutCount.into());
            }
            Self::Limit(offset, count)
        } else {
            return Ok(None);
        }))
    }

    fn parse_group(arguments: &mut ArgReader<'_>) -> Result<Self, SearchError> {
        let by: Vec<Vec<u8>> = arguments.list("GROUPBY")?.into_iter().map(property_name).collect();
        let mut reducers = Vec::new();
        while arguments.accept("REDUCE") {
            reducers.push(GroupReducer::parse(arguments)?);
        }
        let mut names = by.iter().chain(reducers.iter().map(|reducer| &reducer.name));
        let mut seen = BTreeSet::new();
        if let Some(name) = names.find(|name| !seen.insert(*name)) {
            return Err(StageError::DuplicateProperty { name: name.clone() }.into());
        }
        Ok(Self::Group(by, reducers))
    }

    fn parse_sort(arguments: &mut ArgReader<'_>) -> Result<Self, SearchError> {
        let mut keys: Vec<SortKey> = Vec::new();
        for word in arguments.list("SORTBY")? {
            match keys.last_mut() {
                Some((_, is_descending)) if is_keyword(word, "ASC") || is_keyword(word, "DESC") => {
                    *is_descending = is_keyword(word, "DESC");
                }
                _ if word.starts_with(b"@") => keys.push((property_name(word), false)),
                _ => return Err(StageError::InvalidSortKey { key: word.to_vec() }.into()),
            }
        }
        let max = if arguments.accept("MAX") { Some(arguments.number("MAX")?) } else { None };
        Ok(Self::Sort(keys, max))
    }

    /// Appends the stage to those of a request, checking the limits.
    pub(crate) fn append_to(self, stages: &mut Vec<Self>) -> Result<(), SearchError> {
        let sorts = |stage: &Self| matches!(stage, Self::Sort(keys, _) if !keys.is_empty());
        if sorts(&self) && stages.iter().rev().take_while(|stage| !stage.is_group()).any(sorts) {
            return Err(StageError::RepeatedSort.into());
        }
        stages.push(self);
        let groupings = stages.iter().filter(|stage| stage.is_group()).count();
        if stages.len() > STAGES_MAX || groupings > GROUPINGS_MAX {
            return Err(StageError::TooMany {
                stages_max: STAGES_MAX,
                groupings_max: GROUPINGS_MAX,
            }
            .into());
        }
        if stages.iter().map(Self::expression_len).sum::<usize>() > EXPRESSION_BYTES_MAX {
            return Err(ExpressionError::TooLong { max: EXPRESSION_BYTES_MAX }.into());
        }
        Ok(())
    }

    /// The length of the text of its expression.
    pub(super) fn expression_len(&self) -> usize {
        match self {
            Self::Apply(expression, _) | Self::Filter(expression) => expression.text_len,
            _ => 0,
        }
    }

    /// The properties that it reads.
    pub(super) fn input_properties(&self) -> Vec<&[u8]> {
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
            Self::Limit(..) | Self::Project(_) => {}
        }
        names
    }

    /// The properties that it writes. After a `GROUPBY`, rows have no others.
    pub(super) fn output_properties(&self) -> Vec<&[u8]> {
        match self {
            Self::Apply(_, name) => vec![name],
            Self::Group(by, reducers) => {
                let reduced = reducers.iter().map(|reducer| &reducer.name);
                by.iter().chain(reduced).map(Vec::as_slice).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Whether it is a `SORTBY` or a `LIMIT`.
    pub(crate) fn arranges(&self) -> bool {
        matches!(self, Self::Sort(..) | Self::Limit(..))
    }

    pub(crate) fn is_group(&self) -> bool {
        matches!(self, Self::Group(..))
    }
}

/// The stages in the order in which they run. As in Redis, a `SORTBY` and all `LIMIT`s between two
/// `GROUPBY`s are one step, at the position of the first of them.
pub(super) fn execution_order(stages: &[PipelineStage]) -> Vec<&PipelineStage> {
    let mut ordered = Vec::with_capacity(stages.len());
    for segment in stages.split_inclusive(PipelineStage::is_group) {
        let first = segment.iter().position(PipelineStage::arranges).unwrap_or(segment.len());
        ordered.extend(&segment[..first]);
        ordered.extend(segment[first..].iter().filter(|stage| stage.arranges()));
        ordered.extend(segment[first..].iter().filter(|stage| !stage.arranges()));
    }
    ordered
}
