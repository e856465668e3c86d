//! Parses an `FT.SEARCH` or `FT.AGGREGATE` request with all its options.
//!
//! The *coordinator*, which runs the search for the client, parses it. So do the shards of other
//! nodes, and a shard whose *catalog* (index definitions and settings) differs. An *attribute* is
//! an indexed field. *Snippets* are the results of `HIGHLIGHT` and `SUMMARIZE`.

use std::{collections::BTreeSet, ops::RangeInclusive, sync::Arc};

use eagle_resp::{Args, parse_f64};

use super::{
    arguments::ArgReader,
    ast::{ClauseKind, QueryClause, SearchQuery, TermProximity, is_text},
    matcher::{ScorerKind, SharedScoreFloor},
    parser::{ParseContext, geo_radius, parse},
};
use crate::{
    call::is_keyword,
    search::{
        aggregate::options::{AggregateOptions, computed_properties},
        error::{ArgumentError, CatalogError, OptionError, SearchError},
        schema::{
            FieldType, IndexDefinition, TermExpander, catalog::IndexCatalog,
            settings::SearchSettings,
        },
        text::{
            highlight::{
                HighlightOptions, HighlightTerms, PATTERNS_MAX, SnippetOptions, SummarizeOptions,
            },
            tokenizer::TextLanguage,
        },
    },
};

/// Parameters by which a coordinator tells the shards that a request is profiled, or is the text
/// query of `FT.HYBRID`. Unlike a new option, they are no error on nodes of earlier releases.
pub(crate) const PROFILE_MARKER: [&[u8]; 4] = [b"PARAMS", b"2", b"#profile", b"1"];
pub(crate) const HYBRID_MARKER: [&[u8]; 4] = [b"PARAMS", b"2", b"#hybrid", b"1"];
/// Likewise the arguments before the coordinator's default dialect. Another node may have another
/// one, and would then read a query without `DIALECT` differently.
pub(crate) const DIALECT_MARKER: [&[u8]; 3] = [b"PARAMS", b"2", b"#dialect"];

/// The default and the valid values of `BM25STD_TANH_FACTOR`.
const DEFAULT_TANH_FACTOR: u32 = 4;
const TANH_FACTORS: RangeInclusive<u32> = 1..=10_000;

/// A parsed search or aggregation.
#[derive(Clone, Debug)]
pub(crate) struct SearchRequest {
    pub(crate) definition: Arc<IndexDefinition>,
    pub(crate) query: SearchQuery,
    /// From 1 to 4. Beyond 2, it only changes the values of JSON paths in results.
    pub(crate) dialect: u8,
    /// The arguments do not determine the dialect, so it is this node's default.
    pub(crate) has_local_dialect: bool,
    pub(crate) scorer: ScorerKind,
    /// What `BM25STD.TANH` divides scores by.
    pub(crate) tanh_factor: u32,
    pub(crate) with_scores: bool,
    /// It is the query of `FT.PROFILE`.
    pub(crate) is_profiled: bool,
    /// It is the text query of `FT.HYBRID`, in which tags only filter.
    is_hybrid: bool,
    pub(crate) score_floor: SharedScoreFloor,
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
    pub(crate) loading: FieldLoading,
}

/// The results whose fields a shard loads while it ranks. The coordinator chooses that.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FieldLoading {
    /// All, as coordinators of earlier releases expect.
    Eager,
    /// It is the only shard, so it skips the results before the offset, and loads the others.
    PageOnly,
    /// It sends references, for a later fetch. `spare` results beyond the page can replace those
    /// that are gone by then.
    Deferred { spare: usize },
}

impl FieldLoading {
    pub(crate) fn spare(self) -> usize {
        if let Self::Deferred { spare } = self { spare } else { 0 }
    }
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
    tanh_factor: Option<u32>,
    with_scores: bool,
    timeout_ms: Option<u64>,
    language: Option<TextLanguage>,
    dialect: Option<u8>,
    /// `EXPANDER`. `None` means all kinds of variants of a term: stems, phonetic codes and
    /// synonyms.
    expander: Option<TermExpander>,
}

impl<'a> CommonOptions<'a> {
    /// The definition of the index, with the language and the expander of the request.
    fn effective_definition(&self, definition: &Arc<IndexDefinition>) -> Arc<IndexDefinition> {
        let mut definition = Arc::clone(definition);
        if let Some(language) = self.language {
            Arc::make_mut(&mut definition).language = language;
        }
        if let Some(expander) = self.expander {
            Arc::make_mut(&mut definition).restrict_expansion(expander);
        }
        definition
    }

    /// The dialect that the client or the coordinator has named.
    fn named_dialect(&self) -> Option<u8> {
        let of_coordinator = self.parameters.iter().find_map(|(name, value)| match value {
            [digit @ b'1'..=b'4'] if *name == DIALECT_MARKER[2] => Some(digit - b'0'),
            _ => None,
        });
        self.dialect.or(of_coordinator)
    }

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
            self.fields = Some(arguments.list("INFIELDS")?).filter(|fields| !fields.is_empty());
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
            self.scorer = Some(parse_scorer(arguments.value("SCORER")?)?);
        } else if is_keyword(option_name, "BM25STD_TANH_FACTOR") {
            self.tanh_factor = Some(parse_tanh_factor(arguments)?);
        } else if is_keyword(option_name, "WITHSCORES") || is_keyword(option_name, "ADDSCORES") {
            self.with_scores = true;
        } else if is_keyword(option_name, "TIMEOUT") {
            self.timeout_ms = Some(arguments.number("TIMEOUT")?);
        } else if is_keyword(option_name, "LANGUAGE") {
            let name = arguments.value("LANGUAGE")?;
            self.language =
                Some(TextLanguage::from_name(name).ok_or(OptionError::UnknownLanguage)?);
        } else if is_keyword(option_name, "DIALECT") {
            self.dialect = Some(parse_dialect(arguments)?);
        } else if is_keyword(option_name, "EXPANDER") {
            self.expander = parse_expander(arguments.value("EXPANDER")?)?;
        } else if is_keyword(option_name, "FORMAT") {
            expect_value(arguments, "FORMAT", "STRING")?;
        } else if is_keyword(option_name, "PAYLOAD") {
            // As in Redis, only the scorer `HAMMING` would read it.
            arguments.value("PAYLOAD")?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn has_marker(&self, marker: [&[u8]; 4]) -> bool {
        self.parameters.iter().any(|(name, _)| *name == marker[2])
    }

    fn parse_query(
        &self,
        text: &[u8],
        definition: &IndexDefinition,
        settings: &SearchSettings,
    ) -> Result<SearchQuery, SearchError> {
        let mut names = BTreeSet::new();
        if let Some((name, _)) = self.parameters.iter().find(|(name, _)| !names.insert(*name)) {
            return Err(OptionError::DuplicateParameter { name: name.to_vec() }.into());
        }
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
            dialect: self.named_dialect().unwrap_or_else(|| settings.default_dialect()),
            is_default_dialect: self.dialect.is_none(),
            is_verbatim: self.is_verbatim,
            keeps_stop_words: self.keeps_stop_words,
            scope,
            proximity: self.proximity,
            affix_bytes_min: settings.affix_bytes_min(),
        };
        let mut parsed = parse(text, &context)?;
        if !self.filters.is_empty() {
            let mut clauses = self.filters.clone();
            clauses.insert(0, parsed.clause);
            parsed.clause = QueryClause::all_of(clauses);
        }
        Ok(parsed)
    }
}

/// Parses the value of `DIALECT`.
pub(crate) fn parse_dialect(arguments: &mut ArgReader<'_>) -> Result<u8, OptionError> {
    arguments.peek().ok_or(OptionError::MissingDialect)?;
    let dialect = arguments.number("DIALECT").ok().filter(|dialect| (1..=4).contains(dialect));
    dialect.ok_or(OptionError::InvalidDialect)
}

/// Parses the value of an option of which only one value is implemented.
pub(crate) fn expect_value(
    arguments: &mut ArgReader<'_>,
    option: &'static str,
    implemented: &str,
) -> Result<(), ArgumentError> {
    match arguments.value(option)? {
        value if is_keyword(value, implemented) => Ok(()),
        value => Err(ArgumentError::Unsupported { option, value: value.to_vec() }),
    }
}

fn parse_tanh_factor(arguments: &mut ArgReader<'_>) -> Result<u32, SearchError> {
    let factor = u32::try_from(arguments.number::<i64>("BM25STD_TANH_FACTOR")?).ok();
    let factor = factor.filter(|factor| TANH_FACTORS.contains(factor));
    Ok(factor.ok_or(OptionError::InvalidTanhFactor { max: *TANH_FACTORS.end() })?)
}

fn parse_expander(name: &[u8]) -> Result<Option<TermExpander>, ArgumentError> {
    match name.to_ascii_uppercase().as_slice() {
        b"DEFAULT" => Ok(None),
        b"SBSTEM" => Ok(Some(TermExpander::Stems)),
        b"PHONETIC" => Ok(Some(TermExpander::Phonetics)),
        b"SYNONYM" => Ok(Some(TermExpander::Synonyms)),
        _ => Err(ArgumentError::Unsupported { option: "EXPANDER", value: name.to_vec() }),
    }
}

fn parse_scorer(name: &[u8]) -> Result<ScorerKind, SearchError> {
    if is_keyword(name, "HAMMING") {
        return Err(ArgumentError::Unsupported { option: "SCORER", value: name.to_vec() }.into());
    }
    Ok(ScorerKind::from_name(name)
        .ok_or_else(|| OptionError::UnknownScorer { name: name.to_vec() })?)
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
    let [longitude, latitude] = [arguments.double("GEOFILTER")?, arguments.double("GEOFILTER")?];
    let radius = arguments.double("GEOFILTER")?;
    let unit = arguments.value("GEOFILTER")?;
    let attribute = definition
        .attribute_index(name)
        .filter(|at| matches!(definition.attributes[*at].kind, FieldType::Geo));
    let attribute = attribute.ok_or_else(|| OptionError::UnknownFilterField {
        option: "GEOFILTER",
        field: name.to_vec(),
    })?;
    Ok(geo_radius(attribute, [longitude, latitude, radius], unit)?)
}

/// Offset and count of `LIMIT`.
fn parse_limit_up_to(arguments: &mut ArgReader<'_>, max: usize) -> Result<[usize; 2], SearchError> {
    match [arguments.number("LIMIT")?, arguments.number("LIMIT")?] {
        [offset, 0] if offset > 0 => Err(OptionError::OffsetWithoutCount.into()),
        [_, count] if count > max => Err(OptionError::LimitTooLarge { max }.into()),
        [offset, _] if offset > max => Err(OptionError::OffsetTooLarge { max }.into()),
        limit => Ok(limit),
    }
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
        let settings = catalog.search_settings();
        let (in_keys, sort_by, mut output) = if is_aggregation {
            let rows = AggregateOptions::parse(&mut arguments, &mut |option, arguments| {
                common.parse_option(option, arguments, definition)
            })?;
            (None, None, RequestOutput::Rows(rows))
        } else {
            let (mut in_keys, mut sort_by) = (None, None);
            let result_options = result_options(
                &mut arguments,
                &mut common,
                definition,
                &mut in_keys,
                &mut sort_by,
                settings.search_results_max(),
            )?;
            (in_keys, sort_by, RequestOutput::Documents(result_options))
        };
        let definition = common.effective_definition(definition);
        let parsed_query = common.parse_query(query_text, &definition, settings)?;
        let sort_by = sort_by.map(|sort| resolve_sort_field(sort, &definition, &parsed_query));
        match &mut output {
            RequestOutput::Documents(options) => {
                options.check_snippets(&definition, &parsed_query)?;
            }
            RequestOutput::Rows(rows) => {
                let computed = computed_properties(&parsed_query, common.with_scores);
                rows.resolve(&definition, computed, settings.aggregate_results_max())?;
            }
        }
        // KNN has no default timeout, because a partial result is wrong. Nor has a cursor, which is
        // meant to return all rows.
        let needs_all_results = parsed_query.knn.is_some()
            || matches!(&output, RequestOutput::Rows(rows) if rows.cursor.is_some());
        let timeout_ms = if needs_all_results { 0 } else { settings.timeout_ms() };
        Ok(Self {
            query: parsed_query,
            definition,
            dialect: common.named_dialect().unwrap_or_else(|| settings.default_dialect()),
            has_local_dialect: common.named_dialect().is_none(),
            scorer: common
                .scorer
                .map_or_else(|| parse_scorer(settings.default_scorer().as_bytes()), Ok)?,
            tanh_factor: common.tanh_factor.unwrap_or(DEFAULT_TANH_FACTOR),
            with_scores: common.with_scores,
            is_profiled: common.has_marker(PROFILE_MARKER),
            is_hybrid: common.has_marker(HYBRID_MARKER),
            score_floor: SharedScoreFloor::default(),
            timeout_ms: common.timeout_ms.unwrap_or(timeout_ms),
            has_timeout: common.timeout_ms.is_some(),
            fails_on_timeout: settings.fails_on_timeout(),
            in_keys,
            sort_by: sort_by.transpose()?,
            output,
            loading: FieldLoading::Eager,
        })
    }

    /// Whether a JSON path gives the array of all its values, and not the first.
    pub(crate) fn returns_all_values(&self) -> bool {
        self.dialect >= 3
    }

    /// The maximum number of results that a shard ranks.
    pub(crate) fn result_limit(&self) -> usize {
        match (&self.query.knn, &self.output) {
            (Some(nearest), _) => nearest.count,
            (None, RequestOutput::Documents(result_options)) => {
                (result_options.offset + result_options.count).saturating_add(self.loading.spare())
            }
            (None, RequestOutput::Rows(_)) => usize::MAX,
        }
    }

    /// Whether scores are needed, and depend on the query.
    fn scores_clauses(&self) -> bool {
        let is_sorted = self.sort_by.is_some()
            || self.query.knn.is_some()
            || matches!(self.output, RequestOutput::Rows(_));
        (self.with_scores || !is_sorted)
            && self.result_limit() > 0
            && self.scorer != ScorerKind::DocScore
    }

    /// Whether tags count for the score. Most scorers give 0 for them if the index has no texts.
    pub(crate) fn scores_tags(&self) -> bool {
        let needs_texts = self.scorer.is_standard_bm25() || self.scorer.is_tf_idf();
        self.scores_clauses()
            && !self.is_hybrid
            && (!needs_texts || self.definition.attributes.iter().any(is_text))
    }

    /// Whether scores are needed, and depend on the statistics of all shards.
    pub(crate) fn needs_statistics(&self) -> bool {
        let has_lengths = self.definition.attributes.iter().any(is_text);
        let (scores_tags, mut needs) = (self.scores_tags(), false);
        self.query.clause.visit_all(&mut |clause| {
            needs |= match clause.kind {
                ClauseKind::Term { .. } | ClauseKind::Phrase { .. } => true,
                ClauseKind::Tags { .. } => scores_tags,
                ClauseKind::All => {
                    has_lengths && self.query.knn.is_none() && self.scorer.is_standard_bm25()
                }
                _ => false,
            };
        });
        // In `BM25`, the score of every clause depends on the average length.
        self.scores_clauses() && (needs || has_lengths && self.scorer == ScorerKind::Bm25)
    }
}

/// Checks that the field of `SORTBY` is an attribute or a distance. A path becomes its attribute.
fn resolve_sort_field(
    (name, is_descending): (Vec<u8>, bool),
    definition: &IndexDefinition,
    query: &SearchQuery,
) -> Result<(Vec<u8>, bool), OptionError> {
    if definition.attribute_index(&name).is_some() || query.distance_names().contains(&name) {
        return Ok((name, is_descending));
    }
    match definition.attributes.iter().find(|attribute| attribute.path == name) {
        Some(attribute) => Ok((attribute.name.clone(), is_descending)),
        None => Err(OptionError::UnknownSortField { name }),
    }
}

impl ResultOptions {
    /// Parses the values of `RETURN`.
    fn set_return_fields(&mut self, values: &[&[u8]]) -> Result<(), OptionError> {
        let mut fields = parse_field_aliases(values);
        if fields.len() > 1 && fields.last().is_some_and(|[field, _]| is_keyword(field, "AS")) {
            return Err(OptionError::MissingReturnName);
        }
        // Each name may appear only once, or redis-py mixes up the values.
        let mut names = BTreeSet::new();
        fields.retain(|[_, name]| names.insert(name.clone()));
        self.has_content &= !fields.is_empty();
        self.return_fields = Some(fields);
        Ok(())
    }

    /// Rejects `HIGHLIGHT` and `SUMMARIZE` where they could not apply.
    fn check_snippets(
        &self,
        definition: &Arc<IndexDefinition>,
        query: &SearchQuery,
    ) -> Result<(), OptionError> {
        if self.snippets.is_plain() {
            return Ok(());
        }
        if definition.has_option("NOOFFSETS") || definition.has_option("NOHL") {
            return Err(OptionError::SnippetsWithoutOffsets);
        }
        if definition.is_json && self.has_content && self.return_fields.is_none() {
            return Err(OptionError::SnippetsOfJsonRoot);
        }
        let attributes = definition.attributes.iter().flat_map(|field| [&field.name, &field.path]);
        let returned = self.return_fields.iter().flatten().map(|[_, name]| name);
        let known: BTreeSet<&Vec<u8>> = attributes.chain(returned).collect();
        if let Some(name) = self.snippets.named_fields().find(|name| !known.contains(name)) {
            return Err(OptionError::UnknownSnippetField { name: name.clone() });
        }
        if HighlightTerms::new(query, definition).pattern_count() > PATTERNS_MAX {
            return Err(OptionError::TooManySnippetPatterns { max: PATTERNS_MAX });
        }
        Ok(())
    }
}

fn result_options<'a>(
    arguments: &mut ArgReader<'a>,
    common: &mut CommonOptions<'a>,
    definition: &IndexDefinition,
    keys: &mut Option<Vec<Vec<u8>>>,
    sort: &mut Option<(Vec<u8>, bool)>,
    results_max: usize,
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
            [result_options.offset, result_options.count] =
                parse_limit_up_to(arguments, results_max)?;
        } else if is_keyword(option, "NOCONTENT") {
            result_options.has_content = false;
        } else if is_keyword(option, "RETURN") {
            result_options.set_return_fields(&arguments.list("RETURN")?)?;
        } else if is_keyword(option, "SORTBY") {
            let name = property_name(arguments.value("SORTBY")?);
            let is_descending = !arguments.accept("ASC") && arguments.accept("DESC");
            if sort.replace((name, is_descending)).is_some() {
                return Err(OptionError::MultipleSorts.into());
            }
        } else if is_keyword(option, "WITHCOUNT") || is_keyword(option, "WITHOUTCOUNT") {
            // The total is always exact, which `WITHOUTCOUNT` allows but does not require.
        } else if is_keyword(option, "INKEYS") {
            let named = arguments.list("INKEYS")?;
            *keys = Some(named.into_iter().map(<[u8]>::to_vec).collect());
        } else if is_keyword(option, "WITHPAYLOADS") {
            result_options.with_payloads = true;
        } else if is_keyword(option, "WITHSORTKEYS") {
            result_options.with_sort_keys = true;
        } else if is_keyword(option, "EXPLAINSCORE") {
            result_options.explains_scores = true;
        } else if is_keyword(option, "SUMMARIZE") {
            result_options.snippets.summary = Some(SummarizeOptions::parse(arguments)?);
        } else if is_keyword(option, "HIGHLIGHT") {
            result_options.snippets.highlight = Some(HighlightOptions::parse(arguments)?);
        } else if !common.parse_option(option, arguments, definition)? {
            return Err(ArgumentError::Unknown { argument: option.to_vec() }.into());
        }
    }
    if result_options.explains_scores && !common.with_scores {
        return Err(OptionError::ExplainWithoutScores.into());
    }
    result_options.count = result_options.count.min(results_max - result_options.offset);
    Ok(result_options)
}
