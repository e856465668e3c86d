//! Parses an `FT.SEARCH` or `FT.AGGREGATE` request with all its options.
//!
//! The coordinator parses it, and so does each shard.

use std::{collections::BTreeSet, sync::Arc};

use eagle_resp::{Args, parse_f64};

use super::{
    arguments::Arguments,
    ast::{Clause, Criterion, Nearness, Question, is_text},
    matcher::Scorer,
    parser::{QueryTerms, draw_near, meters, parse},
};
use crate::{
    call::is,
    search::{
        aggregate::pipeline::Stage,
        schema::{AttributeKind, Definition, catalog::Catalog},
        text::{
            highlight::{Extract, Highlight, Summary},
            tokenizer::Language,
        },
    },
};

/// The maximum number of results of a search.
pub(crate) const RESULTS_MAX: usize = 1_000_000;

/// A parsed search or aggregation.
#[derive(Clone, Debug)]
pub(crate) struct Inquiry {
    pub(crate) definition: Arc<Definition>,
    pub(crate) question: Question,
    pub(crate) scorer: Scorer,
    pub(crate) with_scores: bool,
    pub(crate) timeout_ms: u64,
    /// The request has its own `TIMEOUT`.
    pub(crate) has_timeout: bool,
    /// The search fails on timeout.
    pub(crate) fails_late: bool,
    /// `INKEYS`: only these keys can match.
    pub(crate) keys: Option<Vec<Vec<u8>>>,
    /// The field that results are sorted by, and whether the order is descending.
    pub(crate) sort: Option<(Vec<u8>, bool)>,
    pub(crate) shape: InquiryShape,
}

/// The kind of output of a request.
#[derive(Clone, Debug)]
pub(crate) enum InquiryShape {
    Documents(Listing),
    Rows(Aggregation),
}

/// The output options of `FT.SEARCH`.
#[derive(Clone, Debug)]
pub(crate) struct Listing {
    pub(crate) offset: usize,
    pub(crate) count: usize,
    pub(crate) has_content: bool,
    pub(crate) with_payloads: bool,
    pub(crate) with_sort_keys: bool,
    pub(crate) explains: bool,
    /// The fields to return, each with its name in the results. `None` means all.
    pub(crate) returned: Option<Vec<[Vec<u8>; 2]>>,
    pub(crate) extract: Extract,
}

/// The options and pipeline of `FT.AGGREGATE`.
#[derive(Clone, Debug, Default)]
pub(crate) struct Aggregation {
    pub(crate) loads_all: bool,
    /// The fields to load, each with its property name.
    pub(crate) loaded: Vec<[Vec<u8>; 2]>,
    pub(crate) stages: Vec<Stage>,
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
    filters: Vec<Clause>,
    near: Nearness,
    scorer: Option<Scorer>,
    with_scores: bool,
    timeout_ms: Option<u64>,
    language: Option<Language>,
}

impl<'a> CommonOptions<'a> {
    /// Parses one option with its values. Returns whether it was a common option.
    fn take(
        &mut self,
        word: &[u8],
        arguments: &mut Arguments<'a>,
        definition: &Definition,
    ) -> Result<bool, String> {
        if is(word, "PARAMS") {
            let words = arguments.list("PARAMS")?;
            let (pairs, []) = words.as_chunks::<2>() else {
                return Err("ERR Parameters must be specified in PARAM VALUE pairs".to_owned());
            };
            self.parameters.extend(pairs.iter().map(|[name, value]| (*name, *value)));
        } else if is(word, "VERBATIM") {
            self.is_verbatim = true;
        } else if is(word, "NOSTOPWORDS") {
            self.keeps_stop_words = true;
        } else if is(word, "INFIELDS") {
            self.fields = Some(arguments.list("INFIELDS")?);
        } else if is(word, "FILTER") {
            self.filters.push(numeric_filter(arguments, definition)?);
        } else if is(word, "GEOFILTER") {
            self.filters.push(geo_filter(arguments, definition)?);
        } else if is(word, "SLOP") {
            let slop: i64 = arguments.number("SLOP")?;
            self.near.slop = u32::try_from(slop).ok();
        } else if is(word, "INORDER") {
            self.near.in_order = true;
        } else if is(word, "SCORER") {
            let name = arguments.value("SCORER")?;
            let scorer = Scorer::named(name)
                .ok_or_else(|| format!("ERR No such scorer {}", name.escape_ascii()))?;
            self.scorer = Some(scorer);
        } else if is(word, "WITHSCORES") || is(word, "ADDSCORES") {
            self.with_scores = true;
        } else if is(word, "TIMEOUT") {
            self.timeout_ms = Some(arguments.number("TIMEOUT")?);
        } else if is(word, "LANGUAGE") {
            let name = arguments.value("LANGUAGE")?;
            self.language = Some(Language::named(name).ok_or("ERR No such language")?);
        } else if is(word, "DIALECT") {
            let dialect: u32 = arguments.number("DIALECT")?;
            if !(1..=4).contains(&dialect) {
                return Err("ERR DIALECT requires a non negative integer >=1 and <= 4".to_owned());
            }
        } else if ["EXPANDER", "PAYLOAD", "FORMAT"].iter().any(|option| is(word, option)) {
            arguments.value("an option")?;
        } else {
            return Ok(false);
        }
        Ok(true)
    }

    fn question(&self, text: &[u8], definition: &Definition) -> Result<Question, String> {
        let is_named = |at: &usize| {
            let attribute = &definition.attributes[*at];
            let is_it = |name: &&[u8]| attribute.name == **name;
            is_text(attribute) && self.fields.iter().flatten().any(is_it)
        };
        let within = self
            .fields
            .as_ref()
            .map(|_| (0..definition.attributes.len()).filter(is_named).collect::<Vec<_>>().into());
        let terms = QueryTerms {
            definition,
            parameters: &self.parameters,
            is_verbatim: self.is_verbatim,
            keeps_stop_words: self.keeps_stop_words,
            within,
        };
        let mut question = parse(text, &terms)?;
        draw_near(&mut question, self.near);
        if !self.filters.is_empty() {
            let mut clauses = self.filters.clone();
            clauses.insert(0, question.clause);
            question.clause = Clause::all(clauses);
        }
        Ok(question)
    }
}

/// `FILTER price 1 (5`
fn numeric_filter(
    arguments: &mut Arguments<'_>,
    definition: &Definition,
) -> Result<Clause, String> {
    let name = arguments.value("FILTER")?;
    let mut ends = [0.0; 2];
    let mut without = [false; 2];
    for side in 0..2 {
        let text = arguments.value("FILTER")?;
        without[side] = text.starts_with(b"(");
        let number = parse_f64(text.strip_prefix(b"(").unwrap_or(text));
        ends[side] = number.ok_or("ERR Bad range for FILTER")?;
    }
    let attribute = definition
        .attribute(name)
        .filter(|at| matches!(definition.attributes[*at].kind, AttributeKind::Numeric));
    let attribute = attribute
        .ok_or_else(|| format!("ERR Unknown field for FILTER: {}", name.escape_ascii()))?;
    Ok(Criterion::Range { attribute, ends, without }.into())
}

/// `GEOFILTER at 13.4 52.5 5 km`
fn geo_filter(arguments: &mut Arguments<'_>, definition: &Definition) -> Result<Clause, String> {
    let name = arguments.value("GEOFILTER")?;
    let middle = [arguments.double("GEOFILTER")?, arguments.double("GEOFILTER")?];
    let radius = arguments.double("GEOFILTER")?;
    let unit = arguments.value("GEOFILTER")?;
    let radius_m = meters(radius, unit).ok_or("ERR Invalid GeoFilter unit")?;
    let attribute = definition
        .attribute(name)
        .filter(|at| matches!(definition.attributes[*at].kind, AttributeKind::Geo));
    let attribute = attribute
        .ok_or_else(|| format!("ERR Unknown field for GEOFILTER: {}", name.escape_ascii()))?;
    Ok(Criterion::Place { attribute, middle, radius_m }.into())
}

/// Offset and count of `LIMIT`.
pub(crate) fn limit(arguments: &mut Arguments<'_>) -> Result<[usize; 2], String> {
    let [offset, count] = [arguments.number("LIMIT")?, arguments.number("LIMIT")?];
    if offset > RESULTS_MAX || count > RESULTS_MAX {
        return Err(format!("ERR LIMIT exceeds maximum of {RESULTS_MAX}"));
    }
    Ok([offset, count])
}

/// The name of a property, without its `@`.
pub(crate) fn property(name: &[u8]) -> Vec<u8> {
    name.strip_prefix(b"@").unwrap_or(name).to_vec()
}

/// Parses `LOAD 3 @title AS name` into fields, each with its name in the results.
pub(crate) fn renamed(words: &[&[u8]]) -> Vec<[Vec<u8>; 2]> {
    let (mut fields, mut words) = (Vec::<[Vec<u8>; 2]>::new(), words.iter());
    while let Some(word) = words.next() {
        match (fields.last_mut(), words.as_slice().first()) {
            (Some(last), Some(name)) if is(word, "AS") => {
                last[1] = name.to_vec();
                words.next();
            }
            _ => fields.push([property(word), property(word)]),
        }
    }
    fields
}

impl Inquiry {
    /// Parses `FT.SEARCH` or, if `is_aggregation`, `FT.AGGREGATE`.
    pub(crate) fn parse(
        args: Args<'_>,
        is_aggregation: bool,
        catalog: &Catalog,
    ) -> Result<Self, String> {
        let mut arguments = Arguments::new(args, 1);
        let name = arguments.value("the name of the index")?;
        let definition = catalog.find(name);
        let definition =
            definition.ok_or_else(|| format!("ERR {}: no such index", name.escape_ascii()))?;
        let query = arguments.value("the query")?;
        let mut common = CommonOptions::default();
        let (keys, sort, shape) = if is_aggregation {
            let rows = aggregation(&mut arguments, &mut common, definition)?;
            (None, None, InquiryShape::Rows(rows))
        } else {
            let (mut keys, mut sort) = (None, None);
            let listing = listing(&mut arguments, &mut common, definition, &mut keys, &mut sort)?;
            (keys, sort, InquiryShape::Documents(listing))
        };
        let mut definition = Arc::clone(definition);
        if let Some(language) = common.language {
            Arc::make_mut(&mut definition).language = language;
        }
        let question = common.question(query, &definition)?;
        // KNN has no default timeout, because a partial result is wrong. Nor has a cursor, which is
        // meant to return all rows.
        let is_whole = question.nearest.is_some()
            || matches!(&shape, InquiryShape::Rows(rows) if rows.cursor.is_some());
        let timeout_ms = if is_whole { 0 } else { catalog.timeout_ms() };
        Ok(Self {
            question,
            definition,
            scorer: common.scorer.unwrap_or_default(),
            with_scores: common.with_scores,
            timeout_ms: common.timeout_ms.unwrap_or(timeout_ms),
            has_timeout: common.timeout_ms.is_some(),
            fails_late: catalog.fails_late(),
            keys,
            sort,
            shape,
        })
    }

    /// The maximum number of results that a shard returns.
    pub(crate) fn wanted(&self) -> usize {
        match (&self.question.nearest, &self.shape) {
            (Some(nearest), _) => nearest.count,
            (None, InquiryShape::Documents(listing)) => listing.offset + listing.count,
            (None, InquiryShape::Rows(_)) => usize::MAX,
        }
    }

    /// Whether scores are needed and depend on term statistics.
    pub(crate) fn needs_statistics(&self) -> bool {
        let is_sorted = self.sort.is_some()
            || self.question.nearest.is_some()
            || matches!(self.shape, InquiryShape::Rows(_));
        (self.with_scores || !is_sorted) && self.question.has_words()
    }
}

fn listing<'a>(
    arguments: &mut Arguments<'a>,
    common: &mut CommonOptions<'a>,
    definition: &Definition,
    keys: &mut Option<Vec<Vec<u8>>>,
    sort: &mut Option<(Vec<u8>, bool)>,
) -> Result<Listing, String> {
    let mut listing = Listing {
        offset: 0,
        count: 10,
        has_content: true,
        with_payloads: false,
        with_sort_keys: false,
        explains: false,
        returned: None,
        extract: Extract::default(),
    };
    while let Some(word) = arguments.next() {
        if is(word, "LIMIT") {
            [listing.offset, listing.count] = limit(arguments)?;
        } else if is(word, "NOCONTENT") {
            listing.has_content = false;
        } else if is(word, "RETURN") {
            let mut fields = renamed(&arguments.list("RETURN")?);
            // Each name may appear only once, or redis-py mixes up the values.
            let mut names = BTreeSet::new();
            fields.retain(|[_, name]| names.insert(name.clone()));
            listing.has_content &= !fields.is_empty();
            listing.returned = Some(fields);
        } else if is(word, "SORTBY") {
            let name = property(arguments.value("SORTBY")?);
            let is_descending = arguments.takes("DESC");
            arguments.takes("ASC");
            *sort = Some((name, is_descending));
            let _counts = arguments.takes("WITHCOUNT") || arguments.takes("WITHOUTCOUNT");
        } else if is(word, "INKEYS") {
            let named = arguments.list("INKEYS")?;
            *keys = Some(named.into_iter().map(<[u8]>::to_vec).collect());
        } else if is(word, "WITHPAYLOADS") {
            listing.with_payloads = true;
        } else if is(word, "WITHSORTKEYS") {
            listing.with_sort_keys = true;
        } else if is(word, "EXPLAINSCORE") {
            listing.explains = true;
        } else if is(word, "SUMMARIZE") || is(word, "HIGHLIGHT") {
            if definition.has_option("NOOFFSETS") || definition.has_option("NOHL") {
                return Err(
                    "ERR Cannot use highlight/summarize because NOOFSETS was specified at \
                            index level"
                        .to_owned(),
                );
            }
            if is(word, "SUMMARIZE") {
                listing.extract.summary = Some(Summary::parse(arguments)?);
            } else {
                listing.extract.highlight = Some(Highlight::parse(arguments)?);
            }
        } else if !common.take(word, arguments, definition)? {
            return Err(format!("ERR Unknown argument `{}`", word.escape_ascii()));
        }
    }
    if listing.explains && !common.with_scores {
        return Err("ERR EXPLAINSCORE must be accompanied with WITHSCORES".to_owned());
    }
    Ok(listing)
}

fn aggregation<'a>(
    arguments: &mut Arguments<'a>,
    common: &mut CommonOptions<'a>,
    definition: &Definition,
) -> Result<Aggregation, String> {
    let mut aggregation = Aggregation::default();
    while let Some(word) = arguments.next() {
        if is(word, "LOAD") {
            if arguments.takes("*") {
                aggregation.loads_all = true;
            } else {
                aggregation.loaded.extend(renamed(&arguments.list("LOAD")?));
            }
        } else if is(word, "WITHCURSOR") {
            let (mut count, mut idle_ms) = (1000, 300_000);
            loop {
                if arguments.takes("COUNT") {
                    count = arguments.number("COUNT")?;
                } else if arguments.takes("MAXIDLE") {
                    idle_ms = arguments.number("MAXIDLE")?;
                } else {
                    break;
                }
            }
            aggregation.cursor = Some((count, idle_ms));
        } else if let Some(stage) = Stage::parse(word, arguments)? {
            stage.append_to(&mut aggregation.stages)?;
        } else if !common.take(word, arguments, definition)? {
            return Err(format!("ERR Unknown argument `{}`", word.escape_ascii()));
        }
    }
    aggregation.load_what_is_used();
    Ok(aggregation)
}

impl Aggregation {
    /// Also loads the fields that stages read and no earlier stage produces.
    pub(crate) fn load_what_is_used(&mut self) {
        let mut known: BTreeSet<Vec<u8>> =
            self.loaded.iter().map(|[_, name]| name.clone()).collect();
        for stage in &self.stages {
            for name in stage.reads() {
                if known.insert(name.to_vec()) {
                    self.loaded.push([name.to_vec(), name.to_vec()]);
                }
            }
            known.extend(stage.makes());
            if stage.is_group() {
                break;
            }
        }
    }
}
