//! The options of `FT.AGGREGATE`, and the check that each property of its stages exists.
//!
//! A *stage* is one `APPLY`, `FILTER`, `GROUPBY`, `SORTBY` or `LIMIT`, and a *property* is a named
//! value of a row. A stage may read a field of the schema without `LOAD`. Any other field must be
//! loaded.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    ranking::RankingPlan,
    row::ResultRow,
    stage::{PipelineStage, execution_order},
};
use crate::{
    call::is_keyword,
    compact_sort::CompactSort,
    search::{
        error::{ArgumentError, OptionError, SearchError, StageError},
        query::{arguments::ArgReader, ast::SearchQuery, request::parse_field_aliases},
        schema::IndexDefinition,
    },
};

/// The property with the key of a document.
pub(super) const KEY_PROPERTY: &[u8] = b"__key";
/// The property with the score of a document, after `ADDSCORES`.
pub(crate) const SCORE_PROPERTY: &[u8] = b"__score";
/// The default number of rows per read of a cursor.
const DEFAULT_CURSOR_COUNT: usize = 1000;

/// The options and pipeline of `FT.AGGREGATE`.
#[derive(Clone, Debug, Default)]
pub(crate) struct AggregateOptions {
    pub(crate) loads_all: bool,
    /// The fields to load, each with its property name.
    pub(crate) load_fields: Vec<[Vec<u8>; 2]>,
    /// How many of them are named by `LOAD`. The others are only read by stages.
    pub(super) named_by_load: usize,
    pub(crate) stages: Vec<PipelineStage>,
    /// `WITHCURSOR`: the rows per read, and the idle timeout in milliseconds.
    pub(crate) cursor: Option<(usize, u64)>,
    /// `WITHCOUNT`: the client relies on the total.
    with_count: bool,
    /// For each of the fields named by `LOAD`, the number of stages before it.
    load_positions: Vec<usize>,
    /// The position of each property in the rows of the reply: that of its first mention.
    reply_positions: BTreeMap<Vec<u8>, usize>,
    /// The properties that the query yields: its named vector distances, and the score.
    pub(super) computed: Vec<Vec<u8>>,
    /// The maximum number of rows of the reply.
    pub(crate) rows_max: usize,
    /// Shards send their rows without running any stage, because the node that merges them runs an
    /// older release.
    pub(crate) sends_input_rows: bool,
    /// It is set if the matches become references, and not rows.
    pub(super) ranking: Option<RankingPlan>,
}

/// Parses an option that `FT.SEARCH` has too. Returns whether it was one.
pub(crate) type CommonOptionParser<'p, 'a> =
    &'p mut dyn FnMut(&[u8], &mut ArgReader<'a>) -> Result<bool, SearchError>;

/// The properties that a query yields: its named distances, and the score.
pub(crate) fn computed_properties(query: &SearchQuery, with_scores: bool) -> Vec<Vec<u8>> {
    let mut names = query.distance_names();
    names.extend(with_scores.then(|| SCORE_PROPERTY.to_vec()));
    names
}

/// Parses a number that must not be 0.
fn positive(arguments: &mut ArgReader<'_>, option: &'static str) -> Result<u64, SearchError> {
    match arguments.number(option)? {
        0 => Err(StageError::ZeroValue { option }.into()),
        number => Ok(number),
    }
}

impl AggregateOptions {
    /// Parses the arguments after the query.
    pub(crate) fn parse<'a>(
        arguments: &mut ArgReader<'a>,
        parse_common: CommonOptionParser<'_, 'a>,
    ) -> Result<Self, SearchError> {
        let mut options = Self::default();
        while let Some(option) = arguments.next() {
            if is_keyword(option, "LOAD") {
                options.parse_load(arguments)?;
            } else if is_keyword(option, "WITHCURSOR") {
                let (mut count, mut idle_ms) = (DEFAULT_CURSOR_COUNT, u64::MAX);
                loop {
                    if arguments.accept("COUNT") {
                        count = positive(arguments, "COUNT")? as usize;
                    } else if arguments.accept("MAXIDLE") {
                        idle_ms = positive(arguments, "MAXIDLE")?;
                    } else {
                        break;
                    }
                }
                options.cursor = Some((count, idle_ms));
            } else if is_keyword(option, "WITHCOUNT") || is_keyword(option, "WITHOUTCOUNT") {
                // The total is always exact, which `WITHOUTCOUNT` allows but does not require.
                options.with_count = is_keyword(option, "WITHCOUNT");
            } else if let Some(stage) = PipelineStage::parse(option, arguments)? {
                stage.append_to(&mut options.stages)?;
            } else if !parse_common(option, arguments)? {
                return Err(ArgumentError::Unknown { argument: option.to_vec() }.into());
            }
        }
        Ok(options)
    }

    fn parse_load(&mut self, arguments: &mut ArgReader<'_>) -> Result<(), SearchError> {
        if self.stages.iter().any(PipelineStage::is_group) {
            return Err(StageError::LoadAfterGroup.into());
        }
        if arguments.accept("*") {
            self.loads_all = true;
            return Ok(());
        }
        if arguments.peek().is_some_and(|count| !count.iter().all(u8::is_ascii_digit)) {
            return Err(StageError::InvalidLoadCount.into());
        }
        let values = arguments.list("LOAD")?;
        if let [.., before, last] = values[..]
            && is_keyword(last, "AS")
        {
            let is_alias = is_keyword(before, "AS");
            return Err(StageError::InvalidLoadAlias { is_alias }.into());
        }
        self.load_fields.extend(parse_field_aliases(&values));
        self.load_positions.resize(self.load_fields.len(), self.stages.len());
        Ok(())
    }

    /// Checks the properties that stages read and the sizes of `LIMIT`, and loads the fields that
    /// stages need. `computed` comes from [`computed_properties`].
    pub(crate) fn resolve(
        &mut self,
        definition: &IndexDefinition,
        computed: Vec<Vec<u8>>,
        results_max: usize,
    ) -> Result<(), SearchError> {
        let loaded = self.load_fields.iter().map(|[_, name]| name);
        let mut known: BTreeSet<&[u8]> = computed.iter().chain(loaded).map(Vec::as_slice).collect();
        let mut reads_documents = true;
        for stage in execution_order(&self.stages) {
            let is_field = |name: &[u8]| {
                name == KEY_PROPERTY
                    || definition.attribute_index(name).is_some()
                    || definition.is_json && name.starts_with(b"$")
                    || self.loads_all && !definition.is_json && name != SCORE_PROPERTY
            };
            let exists = |name: &&[u8]| known.contains(name) || reads_documents && is_field(name);
            if let Some(name) = stage.input_properties().into_iter().find(|name| !exists(name)) {
                return Err(unknown_property(stage, name).into());
            }
            match stage {
                PipelineStage::Group(..) => (known, reads_documents) = (BTreeSet::new(), false),
                PipelineStage::Limit(_, count) if *count > results_max => {
                    return Err(OptionError::LimitTooLarge { max: results_max }.into());
                }
                _ => {}
            }
            known.extend(stage.output_properties());
        }
        self.order_properties(&computed);
        self.load_referenced_fields();
        let implicit = self.load_fields.split_off(self.named_by_load).into_iter();
        self.load_fields.extend(implicit.filter(|[_, name]| !computed.contains(name)));
        (self.computed, self.rows_max) = (computed, results_max);
        Ok(())
    }

    /// Computes the order of the properties in the reply. That of groups needs no change.
    fn order_properties(&mut self, computed: &[Vec<u8>]) {
        if self.stages.iter().any(PipelineStage::is_group) {
            return;
        }
        let mut loads = self.load_fields.iter().zip(&self.load_positions).peekable();
        let mut names: Vec<&[u8]> = computed.iter().map(Vec::as_slice).collect();
        for (at, stage) in self.stages.iter().enumerate() {
            while let Some(([_, name], _)) = loads.next_if(|(_, position)| **position == at) {
                names.push(name);
            }
            names.extend(stage.input_properties().into_iter().chain(stage.output_properties()));
        }
        names.extend(loads.map(|([_, name], _)| &name[..]));
        for (position, name) in names.into_iter().enumerate() {
            self.reply_positions.entry(name.to_vec()).or_insert(position);
        }
    }

    /// Puts the properties of a row into the order of the reply. Of two values with the same name,
    /// the first was only for the stages.
    pub(crate) fn arrange(&self, row: &mut ResultRow) {
        if !self.reply_positions.is_empty() {
            let position = |name: &[u8]| self.reply_positions.get(name).copied();
            row.0.compact_sort_by_key(|(name, _)| position(name).unwrap_or(usize::MAX));
            row.0.reverse();
            row.0.dedup_by(|(name, _), (other, _)| name == other);
            row.0.reverse();
        }
    }

    /// Whether a stage reads a name that is loaded twice: as the alias of one field, and by
    /// `LOAD *` if a hash lacks that field. Only a whole row has its value then.
    pub(super) fn has_fallback_operands(&self, definition: &IndexDefinition) -> bool {
        if !self.loads_all || definition.is_json {
            return false;
        }
        let operands: BTreeSet<&[u8]> =
            self.stages.iter().flat_map(PipelineStage::input_properties).collect();
        let mut loads = self.load_fields.iter();
        loads.any(|[field, name]| {
            definition.field_path(field) != name && operands.contains(&name[..])
        })
    }

    /// Whether it asks for groups or for the total, which are wrong if any document is missed.
    pub(crate) fn summarizes_matches(&self) -> bool {
        let summarizes = |stage: &PipelineStage| {
            matches!(stage, PipelineStage::Group(..) | PipelineStage::Limit(_, 0))
        };
        self.with_count || self.stages.iter().any(summarizes)
    }

    /// Also loads the fields that stages read and no earlier stage produces.
    pub(crate) fn load_referenced_fields(&mut self) {
        self.named_by_load = self.load_fields.len();
        let mut known: BTreeSet<Vec<u8>> =
            self.load_fields.iter().map(|[_, name]| name.clone()).collect();
        for stage in execution_order(&self.stages) {
            for name in stage.input_properties() {
                if known.insert(name.to_vec()) {
                    self.load_fields.push([name.to_vec(), name.to_vec()]);
                }
            }
            if stage.is_group() {
                break;
            }
            known.extend(stage.output_properties().into_iter().map(<[u8]>::to_vec));
        }
    }
}

/// The error for a property that a stage cannot read, in the words of Redis for that stage.
fn unknown_property(stage: &PipelineStage, name: &[u8]) -> StageError {
    let name = name.to_vec();
    match stage {
        PipelineStage::Group(by, _) if by.contains(&name) => StageError::UnknownGroupKey { name },
        PipelineStage::Group(..) => StageError::UnknownReducerInput { name },
        PipelineStage::Sort(..) => StageError::UnknownSortKey { name },
        _ => StageError::UnknownOperand { name },
    }
}
