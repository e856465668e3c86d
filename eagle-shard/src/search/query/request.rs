//! Parses an `FT.SEARCH` or `FT.AGGREGATE` request with all its options.
//!
//! The coordinator parses it, and so does each shard.

use std::{collections::BTreeSet, sync::Arc};

use eagle_resp::{Args, parse_f64};

use super::{
    arguments::ArgReader,
    ast::{ClauseKind, QueryClause, SearchQuery, TermProximity, is_text},
    matcher::ScorerKind,
    parser::{ParseContext, apply_proximity, parse, to_meters},
};
use crate::{
    call::is_keyword,
    search::{
        aggregate::pipeline::PipelineStage,
        error::{ArgumentError, CatalogError, OptionError, SearchError},
        schema::{FieldType, IndexDefinition, catalog::IndexCatalog},
        text::{
            highlight::{HighlightOptions, SnippetOptions, SummarizeOptions},
            tokenizer::TextLanguage,
        },
    },
};

/// The maximum number of results of a search.
pub(crate) const RESULTS_MAX: usize = 1_000_000;

/// A parsed search or aggregation.
#[derive(Clone, Debug)]
pub(crate) struct SearchRequest {
    pub(crate) definition: Arc<IndexDefinition>,
    pub(crate) query: SearchQuery,
    pub(crate) scorer: ScorerKind,
    pub(crate) with_scores: bool,
    pub(crate) timeout_ms: u64,
    /// The request has its own `TIMEOUT`.
    pub(crate) has_timeout: bool,
    /// The search fails on timeout.
    pub(crate) fails_on_timeout: bool,
    /// `INKEYS`: only these keys can match.
    pub(crate) in_keys: Option<Vec<Vec<u8>>>,
    /// The field that results are sorted by, and whether the order is descending.
    pub(crate) sort_by: Option<(Vec<u8>, bool)>,
    pub(crate) output: RequestOutput,
}

/// The kind of output of a request.
#[derive(Clone, Debug)]
pub(crate) enum RequestOutput {
    Documents(ResultOptions),
    Rows(AggregateOptions),
}

/// The output options of `FT.SEARCH`.
#[derive(Clone, Debug)]
pub(crate) struct ResultOptions {
    pub(crate) offset: usize,
    pub(crate) count: usize,
    pub(crate) has_content: bool,
    pub(crate) with_payloads: bool,
    pub(crate) with_sort_keys: bool,
    pub(crate) explains_scores: bool,
    /// The fields to return, each with its name in the results. `None` means all.
    pub(crate) return_fields: Option<Vec<[Vec<u8>; 2]>>,
    pub(crate) snippets: SnippetOptions,
}

/// The options and pipeline of `FT.AGGREGATE`.
#[derive(Clone, Debug, Default)]
pub(crate) struct AggregateOptions {
    pub(crate) loads_all: bool,
    /// The fields to load (`LOAD`), each with its property name.
    pub(crate) load_fields: Vec<[Vec<u8>; 2]>,
    pub(crate) stages: Vec<PipelineStage>,
    /// `WITHCURSOR`: the rows per read, and the idle timeout in milliseconds.
    pub(crate) cursor: Option<(usize, u64)>,
}

/// The options that both commands share, during parsing.
#[derive(Default)]
struct CommonOptions<'a> {
    parameters: Vec<(&'a [u8], &'a [u8])>,
    is_verbatim: bool,
    keeps_stop_words: bool,
    fields: Option<Vec<&'a [u8]>>,
    filters: Vec<QueryClause>,
    proximity: TermProximity,
    scorer: Option<ScorerKind>,
    with_scores: bool,
    timeout_ms: Option<u64>,
    language: Option<TextLanguage>,
}

impl<'a> CommonOptions<'a> {
    /// Parses one option with its values. Returns whether it was a common option.
    fn parse_option(
        &mut self,
        option_name: &[u8],
        arguments: &mut ArgReader<'a>,
        definition: &IndexDefinition,
    ) -> Result<bool, SearchError> {
        if is_keyword(option_name, "PARAMS") {
            let values = arguments.list("PARAMS")?;
            let (pairs, []) = values.as_chunks::<2>() else {
                return Err(OptionError::UnpairedParameters.into());
            };
            self.parameters.extend(pairs.iter().map(|[name, value]| (*name, *value)));
        } else if is_keyword(option_name, "VERBATIM") {
            self.is_verbatim = true;
        } else if is_keyword(option_name, "NOSTOPWORDS") {
            self.keeps_stop_words = true;
        } else if is_keyword(option_name, "INFIELDS") {
            self.fields = Some(arguments.list("INFIELDS")?);
        } else if is_keyword(option_name, "FILTER") {
            self.filters.push(numeric_filter(arguments, definition)?);
        } else if is_keyword(option_name, "GEOFILTER") {
            self.filters.push(geo_filter(arguments, definition)?);
        } else if is_keyword(option_name, "SLOP") {
            let slop: i64 = arguments.number("SLOP")?;
            self.proximity.slop = u32::try_from(slop).ok();
        } else if is_keyword(option_name, "INORDER") {
            self.proximity.in_order = true;
        } else if is_keyword(option_name, "SCORER") {
            let name = arguments.value("SCORER")?;
            let scorer = ScorerKind::from_name(name)
                .ok_or_else(|| OptionError::UnknownScorer { name: name.to_vec() })?;
            self.scorer = Some(scorer);
        } else if is_keyword(option_name, "WITHSCORES") || is_keyword(option_name, "ADDSCORES") {
            self.with_scores = true;
        } else if is_keyword(option_name, "TIMEOUT") {
            self.timeout_ms = Some(arguments.number("TIMEOUT")?);
        } else if is_keyword(option_name, "LANGUAGE") {
            let name = arguments.value("LANGUAGE")?;
            self.language =
                Some(TextLanguage::from_name(name).ok_or(OptionError::UnknownLanguage)?);
        } else if is_keyword(option_name, "DIALECT") {
            let dialect: u32 = arguments.number("DIALECT")?;
            if !(1..=4).contains(&dialect) {
                return Err(OptionError::InvalidDialect.into());
            }
        } else if ["EXPANDER", "PAYLOAD", "FORMAT"]
            .iter()
            .any(|option| is_keyword(option_name, option))
        {
            arguments.value("an option")?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn parse_query(
        &self,
        text: &[u8],
        definition: &IndexDefinition,
    ) -> Result<SearchQuery, SearchError> {
        let is_named = |at: &usize| {
            let attribute = &definition.attributes[*at];
            let is_match = |name: &&[u8]| attribute.name == **name;
            is_text(attribute) && self.fields.iter().flatten().any(is_match)
        };
        let scope = self
            .fields
            .as_ref()
            .map(|_| (0..definition.attributes.len()).filter(is_named).collect::<Vec<_>>().into());
        let context = ParseContext {
            definition,
            parameters: &self.parameters,
            is_verbatim: self.is_verbatim,
            keeps_stop_words: self.keeps_stop_words,
            scope,
        };
        let mut parsed = parse(text, &context)?;
        apply_proximity(&mut parsed, self.proximity);
        if !self.filters.is_empty() {
            let mut clauses = self.filters.clone();
            clauses.insert(0, parsed.clause);
            parsed.clause = QueryClause::all_of(clauses);
        }
        Ok(parsed)
    }
}

/// `FILTER price 1 (5`
fn numeric_filter(
    arguments: &mut ArgReader<'_>,
    definition: &IndexDefinition,
) -> Result<QueryClause, SearchError> {
    let name = arguments.value("FILTER")?;
    let mut bounds = [0.0; 2];
    let mut exclusive = [false; 2];
    for side in 0..2 {
        let text = arguments.value("FILTER")?;
        exclusive[side] = text.starts_with(b"(");
        let number = parse_f64(text.strip_prefix(b"(").unwrap_or(text));
        bounds[side] = number.ok_or(OptionError::InvalidFilterRange)?;
    }
    let attribute = definition
        .attribute_index(name)
        .filter(|at| matches!(definition.attributes[*at].kind, FieldType::Numeric));
    let attribute = attribute.ok_or_else(|| OptionError::UnknownFilterField {
        option: "FILTER",
        field: name.to_vec(),
    })?;
    Ok(ClauseKind::Range { attribute, bounds, exclusive }.into())
}

/// `GEOFILTER at 13.4 52.5 5 km`
fn geo_filter(
    arguments: &mut ArgReader<'_>,
    definition: &IndexDefinition,
) -> Result<QueryClause, SearchError> {
    let name = arguments.value("GEOFILTER")?;
    let center = [arguments.double("GEOFILTER")?, arguments.double("GEOFILTER")?];
    let radius = arguments.double("GEOFILTER")?;
    let unit = arguments.value("GEOFILTER")?;
    let radius_m = to_meters(radius, unit).ok_or(OptionError::InvalidGeoUnit)?;
    let attribute = definition
        .attribute_index(name)
        .filter(|at| matches!(definition.attributes[*at].kind, FieldType::Geo));
    let attribute = attribute.ok_or_else(|| OptionError::UnknownFilterField {
        option: "GEOFILTER",
        field: name.to_vec(),
    })?;
    Ok(ClauseKind::GeoRadius { attribute, center, radius_m }.into())
}

/// Offset and count of `LIMIT`.
pub(crate) fn parse_limit(arguments: &mut ArgReader<'_>) -> Result<[usize; 2], SearchError> {
    let [offset, count] = [arguments.number("LIMIT")?, arguments.number("LIMIT")?];
    if offset > RESULTS_MAX || count > RESULTS_MAX {
        return Err(OptionError::LimitTooLarge { max: RESULTS_MAX }.into());
    }
    Ok([offset, count])
}

/// The name of a property, without its `@`.
pub(crate) fn property_name(name: &[u8]) -> Vec<u8> {
    name.strip_prefix(b"@").unwrap_or(name).to_vec()
}

/// Parses `LOAD 3 @title AS name` into fields, each with its name in the results.
pub(crate) fn parse_field_aliases(values: &[&[u8]]) -> Vec<[Vec<u8>; 2]> {
    let (mut fields, mut values) = (Vec::<[Vec<u8>; 2]>::new(), values.iter());
    while let Some(arg) = values.next() {
        match (fields.last_mut(), values.as_slice().first()) {
            (Some(last), Some(name)) if is_keyword(arg, "AS") => {
                last[1] = name.to_vec();
                values.next();
            }
            _ => fields.push([property_name(arg), property_name(arg)]),
        }
    }
    fields
}

impl SearchRequest {
    /// Parses `FT.SEARCH` or, if `is_aggregation`, `FT.AGGREGATE`.
    pub(crate) fn parse(
        args: Args<'_>,
        is_aggregation: bool,
        catalog: &IndexCatalog,
    ) -> Result<Self, SearchError> {
        let mut arguments = ArgReader::new(args, 1);
        let name = arguments.value("the name of the index")?;
        let definition = catalog.find(name);
        let definition =
            definition.ok_or_else(|| CatalogError::NoSuchIndex { name: name.to_vec() })?;
        let query_text = arguments.value("the query")?;
        let mut common = CommonOptions::default();
        let (in_keys, sort_by, output) = if is_aggregation {
            let rows = aggregation(&mut arguments, &mut common, definition)?;
            (None, None, RequestOutput::Rows(rows))
        } else {
            let (mut in_keys, mut sort_by) = (None, None);
            let result_options = result_options(
                &mut arguments,
                &mut common,
                definition,
                &mut in_keys,
                &mut sort_by,
            )?;
            (in_keys, sort_by, RequestOutput::Documents(result_options))
        };
        let mut definition = Arc::clone(definition);
        if let Some(language) = common.language {
            Arc::make_mut(&mut definition).language = language;
        }
        let parsed_query = common.parse_query(query_text, &definition)?;
        // KNN has no default timeout, because a partial result is wrong. Nor has a cursor, which is
        // meant to return all rows.
        let needs_all_results = parsed_query.knn.is_some()
            || matches!(&output, RequestOutput::Rows(rows) if rows.cursor.is_some());
        let timeout_ms = if needs_all_results { 0 } else { catalog.timeout_ms() };
        Ok(Self {
            query: parsed_query,
            definition,
            scorer: common.scorer.unwrap_or_default(),
            with_scores: common.with_scores,
            timeout_ms: common.timeout_ms.unwrap_or(timeout_ms),
            has_timeout: common.timeout_ms.is_some(),
            fails_on_timeout: catalog.fails_on_timeout(),
            in_keys,
            sort_by,
            output,
        })
    }

    /// The maximum number of results that a shard returns.
    pub(crate) fn result_limit(&self) -> usize {
        match (&self.query.knn, &self.output) {
            (Some(nearest), _) => nearest.count,
            (None, RequestOutput::Documents(result_options)) => {
                result_options.offset + result_options.count
            }
            (None, RequestOutput::Rows(_)) => usize::MAX,
        }
    }

    /// Whether scores are needed and depend on term statistics.
    pub(crate) fn needs_statistics(&self) -> bool {
        let is_sorted = self.sort_by.is_some()
            || self.query.knn.is_some()
            || matches!(self.output, RequestOutput::Rows(_));
        (self.with_scores || !is_sorted) && self.query.has_terms()
    }
}

fn result_options<'a>(
    arguments: &mut ArgReader<'a>,
    common: &mut CommonOptions<'a>,
    definition: &IndexDefinition,
    keys: &mut Option<Vec<Vec<u8>>>,
    sort: &mut Option<(Vec<u8>, bool)>,
) -> Result<ResultOptions, SearchError> {
    let mut result_options = ResultOptions {
        offset: 0,
        count: 10,
        has_content: true,
        with_payloads: false,
        with_sort_keys: false,
        explains_scores: false,
        return_fields: None,
        snippets: SnippetOptions::default(),
    };
    while let Some(option) = arguments.next() {
        if is_keyword(option, "LIMIT") {
            [result_options.offset, result_options.count] = parse_limit(arguments)?;
        } else if is_keyword(option, "NOCONTENT") {
            result_options.has_content = false;
        } else if is_keyword(option, "RETURN") {
            let mut fields = parse_field_aliases(&arguments.list("RETURN")?);
            // Each name may appear only once, or redis-py mixes up the values.
            let mut names = BTreeSet::new();
            fields.retain(|[_, name]| names.insert(name.clone()));
            result_options.has_content &= !fields.is_empty();
            result_options.return_fields = Some(fields);
        } else if is_keyword(option, "SORTBY") {
            let name = property_name(arguments.value("SORTBY")?);
            let is_descending = arguments.accept("DESC");
            arguments.accept("ASC");
            *sort = Some((name, is_descending));
            let _counts = arguments.accept("WITHCOUNT") || arguments.accept("WITHOUTCOUNT");
        } else if is_keyword(option, "INKEYS") {
            let named = arguments.list("INKEYS")?;
            *keys = Some(named.into_iter().map(<[u8]>::to_vec).collect());
        } else if is_keyword(option, "WITHPAYLOADS") {
            result_options.with_payloads = true;
        } else if is_keyword(option, "WITHSORTKEYS") {
            result_options.with_sort_keys = true;
        } else if is_keyword(option, "EXPLAINSCORE") {
            result_options.explains_scores = true;
        } else if is_keyword(option, "SUMMARIZE") || is_keyword(option, "HIGHLIGHT") {
            if definition.has_option("NOOFFSETS") || definition.has_option("NOHL") {
                return Err(OptionError::SnippetsWithoutOffsets.into());
            }
            if is_keyword(option, "SUMMARIZE") {
                result_options.snippets.summary = Some(SummarizeOptions::parse(arguments)?);
            } else {
                result_options.snippets.highlight = Some(HighlightOptions::parse(arguments)?);
            }
        } else if !common.parse_option(option, arguments, definition)? {
            return Err(ArgumentError::Unknown { argument: option.to_vec() }.into());
        }
    }
    if result_options.explains_scores && !common.with_scores {
        return Err(OptionError::ExplainWithoutScores.into());
    }
    Ok(result_options)
}

fn aggregation<'a>(
    arguments: &mut ArgReader<'a>,
    common: &mut CommonOptions<'a>,
    definition: &IndexDefinition,
) -> Result<AggregateOptions, SearchError> {
    let mut aggregation = AggregateOptions::default();
    while let Some(option) = arguments.next() {
        if is_keyword(option, "LOAD") {
            if arguments.accept("*") {
                aggregation.loads_all = true;
            } else {
                aggregation.load_fields.extend(parse_field_aliases(&arguments.list("LOAD")?));
            }
        } else if is_keyword(option, "WITHCURSOR") {
            let (mut count, mut idle_ms) = (1000, 300_000);
            loop {
                if arguments.accept("COUNT") {
                    count = arguments.number("COUNT")?;
                } else if arguments.accept("MAXIDLE") {
                    idle_ms = arguments.number("MAXIDLE")?;
                } else {
                    break;
                }
            }
            aggregation.cursor = Some((count, idle_ms));
        } else if let Some(stage) = PipelineStage::parse(option, arguments)? {
            stage.append_to(&mut aggregation.stages)?;
        } else if !common.parse_option(option, arguments, definition)? {
            return Err(ArgumentError::Unknown { argument: option.to_vec() }.into());
        }
    }
    aggregation.load_referenced_fields();
    Ok(aggregation)
}

impl AggregateOptions {
    /// Also loads the fields that stages read and no earlier stage produces.
    pub(crate) fn load_referenced_fields(&mut self) {
        let mut known: BTreeSet<Vec<u8>> =
            self.load_fields.iter().map(|[_, name]| name.clone()).collect();
        for stage in &self.stages {
            for name in stage.input_properties() {
                if known.insert(name.to_vec()) {
                    self.load_fields.push([name.to_vec(), name.to_vec()]);
                }
            }
            known.extend(stage.output_properties());
            if stage.is_group() {
                break;
            }
        }
    }
}
