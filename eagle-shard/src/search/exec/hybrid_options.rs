//! The arguments of `FT.HYBRID`, and the two `FT.SEARCH` requests that are built from them.
//!
//! ```text
//!  SEARCH query [SCORER name] [YIELD_SCORE_AS name]
//!  VSIM @field vector [KNN 2 K 10 | RANGE 2 RADIUS 0.5] [FILTER query] [YIELD_SCORE_AS name]
//!  [COMBINE RRF | LINEAR ...] [YIELD_SCORE_AS name] [LOAD ...] [stages] [PARAMS ...]
//! ```
//!
//! The *stages* are those of `FT.AGGREGATE`, such as `GROUPBY` and `APPLY`. A *counted* list of
//! options starts with its number of arguments.

use eagle_resp::{OwnedArgs, parse_f64};

use crate::{
    call::is_keyword,
    search::{
        aggregate::{options::AggregateOptions, pipeline::PipelineStage},
        error::{ArgumentError, OptionError, SearchError},
        query::{
            arguments::ArgReader,
            request::{HYBRID_MARKER, expect_value, parse_dialect, parse_field_aliases},
        },
        schema::settings::SearchSettings,
    },
};

/// The name of the vector parameter and of its distance in the generated queries.
pub(super) const VECTOR_PARAM: &str = "__vector";
/// The default number of results per query that are fused.
const DEFAULT_WINDOW: usize = 20;
/// The default number of nearest neighbors.
const DEFAULT_K: usize = 10;
/// The default `CONSTANT` of reciprocal rank fusion.
const RRF_CONSTANT: f64 = 60.0;
/// The default `ALPHA` and `BETA` of linear fusion.
const LINEAR_WEIGHTS: [f64; 2] = [0.3, 0.7];

/// How the two result lists are fused.
#[derive(Clone, Copy, Debug)]
pub(super) enum FusionMethod {
    /// `RRF`: by reciprocal rank. A larger constant reduces the influence of ranks.
    Rrf(f64),
    /// `LINEAR`: by a weighted sum of the scores.
    Linear([f64; 2]),
}

/// The `SEARCH` clause.
pub(super) struct TextClause<'a> {
    query: &'a [u8],
    scorer: Option<&'a [u8]>,
    pub(super) score_name: Option<&'a [u8]>,
}

/// The `VSIM` clause.
#[derive(Default)]
pub(super) struct VectorClause<'a> {
    pub(super) field: &'a [u8],
    vector: &'a [u8],
    nearest: Option<usize>,
    radius: Option<f64>,
    /// Further attributes of the vector query, as in the query language.
    attributes: Vec<String>,
    filter: Option<&'a [u8]>,
    pub(super) score_name: Option<&'a [u8]>,
}

/// The options after both queries.
pub(super) struct HybridOptions<'a> {
    pub(super) fusion: FusionMethod,
    /// `WINDOW`: the number of results per query that are fused.
    window: usize,
    /// The property name of the fused score.
    pub(super) score_name: Option<&'a [u8]>,
    pub(super) aggregate: AggregateOptions,
    parameters: Vec<&'a [u8]>,
    timeout: Option<&'a [u8]>,
    dialect: u8,
}

fn invalid(name: &[u8], value: &[u8]) -> ArgumentError {
    ArgumentError::InvalidValue { option: name.to_vec(), value: value.to_vec() }
}

fn unknown(argument: &[u8], clause: &'static str) -> SearchError {
    ArgumentError::UnknownInClause { argument: argument.to_vec(), clause }.into()
}

fn count(name: &[u8], value: &[u8]) -> Result<usize, ArgumentError> {
    let count = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    count.filter(|count| *count > 0).ok_or_else(|| invalid(name, value))
}

fn number(name: &[u8], value: &[u8]) -> Result<f64, ArgumentError> {
    parse_f64(value).ok_or_else(|| invalid(name, value))
}

/// Splits values into names with their values, each name at most once.
fn pairs<'a>(values: &[&'a [u8]], option: &'static str) -> Result<Vec<[&'a [u8]; 2]>, SearchError> {
    /// No clause has more different options, so the rest fails as unknown.
    const NAMES_MAX: usize = 8;
    let (pairs, []) = values.as_chunks::<2>() else {
        return Err(ArgumentError::UnpairedValues { option }.into());
    };
    for (at, [name, _]) in pairs.iter().enumerate().take(NAMES_MAX) {
        if pairs[..at].iter().any(|[known, _]| known.eq_ignore_ascii_case(name)) {
            return Err(ArgumentError::Duplicate { option: name.to_vec() }.into());
        }
    }
    Ok(pairs.to_vec())
}

fn set_once<'a>(
    slot: &mut Option<&'a [u8]>,
    option: &str,
    value: &'a [u8],
) -> Result<(), ArgumentError> {
    match slot.replace(value) {
        Some(_) => Err(ArgumentError::Duplicate { option: option.into() }),
        None => Ok(()),
    }
}

/// Parses an option with one value, if it comes next.
fn accept_once<'a>(
    arguments: &mut ArgReader<'a>,
    option: &'static str,
    slot: &mut Option<&'a [u8]>,
) -> Result<bool, ArgumentError> {
    let is_next = arguments.accept(option);
    if is_next {
        set_once(slot, option, arguments.value(option)?)?;
    }
    Ok(is_next)
}

fn expect(arguments: &mut ArgReader<'_>, keyword: &'static str) -> Result<(), ArgumentError> {
    if arguments.accept(keyword) { Ok(()) } else { Err(ArgumentError::MissingKeyword { keyword }) }
}

fn is_at_count(arguments: &ArgReader<'_>) -> bool {
    arguments.peek().is_some_and(|next| !next.is_empty() && next.iter().all(u8::is_ascii_digit))
}

impl<'a> TextClause<'a> {
    pub(super) fn parse(arguments: &mut ArgReader<'a>) -> Result<Self, SearchError> {
        // The number of queries is optional.
        arguments.accept("2");
        expect(arguments, "SEARCH")?;
        let mut clause = Self { query: arguments.value("SEARCH")?, scorer: None, score_name: None };
        while accept_once(arguments, "SCORER", &mut clause.scorer)?
            || accept_once(arguments, "YIELD_SCORE_AS", &mut clause.score_name)?
        {}
        Ok(clause)
    }
}

impl<'a> VectorClause<'a> {
    pub(super) fn parse(arguments: &mut ArgReader<'a>) -> Result<Self, SearchError> {
        expect(arguments, "VSIM")?;
        let field = arguments.value("VSIM")?;
        let field = field.strip_prefix(b"@").unwrap_or(field);
        let mut clause = Self { field, vector: arguments.value("VSIM")?, ..Self::default() };
        loop {
            let has_method = clause.nearest.is_some() || clause.radius.is_some();
            if !has_method && arguments.accept("KNN") {
                clause.parse_method(arguments, "KNN")?;
            } else if !has_method && arguments.accept("RANGE") {
                clause.parse_method(arguments, "RANGE")?;
            } else if clause.filter.is_none() && arguments.accept("FILTER") {
                clause.parse_filter(arguments)?;
            } else if let Some(name) =
                ["POLICY", "BATCH_SIZE"].into_iter().find(|name| arguments.accept(name))
            {
                clause.set_filter_option(name.as_bytes(), arguments.value(name)?)?;
            } else if !accept_once(arguments, "YIELD_SCORE_AS", &mut clause.score_name)? {
                return Ok(clause);
            }
        }
    }

    /// Parses the counted options of `KNN` or `RANGE`.
    fn parse_method(
        &mut self,
        arguments: &mut ArgReader<'a>,
        method: &'static str,
    ) -> Result<(), SearchError> {
        for [name, value] in pairs(&arguments.list(method)?, method)? {
            match (method, name.to_ascii_uppercase().as_slice()) {
                ("KNN", b"K") => self.nearest = Some(count(name, value)?),
                ("KNN", b"EF_RUNTIME") => {
                    self.attributes.push(format!("$ef_runtime: {}", count(name, value)?));
                }
                ("KNN", b"SHARD_K_RATIO") => {
                    self.attributes.push(format!("$shard_k_ratio: {}", number(name, value)?));
                }
                ("RANGE", b"RADIUS") => self.radius = Some(number(name, value)?),
                ("RANGE", b"EPSILON") => {
                    self.attributes.push(format!("$epsilon: {}", number(name, value)?));
                }
                (_, b"YIELD_SCORE_AS") => set_once(&mut self.score_name, "YIELD_SCORE_AS", value)?,
                _ => return Err(unknown(name, method)),
            }
        }
        if self.nearest.is_none() && self.radius.is_none() {
            let keyword = if method == "KNN" { "K" } else { "RADIUS" };
            return Err(ArgumentError::MissingKeyword { keyword }.into());
        }
        Ok(())
    }

    /// Parses a query, or a count of the query and its options.
    fn parse_filter(&mut self, arguments: &mut ArgReader<'a>) -> Result<(), SearchError> {
        let values = match is_at_count(arguments) {
            true => arguments.list("FILTER")?,
            false => vec![arguments.value("FILTER")?],
        };
        let (filter, options) =
            values.split_first().ok_or(ArgumentError::MissingValue { option: "FILTER" })?;
        self.filter = Some(filter);
        pairs(options, "FILTER")?
            .into_iter()
            .try_for_each(|[name, value]| self.set_filter_option(name, value))
    }

    fn set_filter_option(&mut self, name: &[u8], value: &[u8]) -> Result<(), SearchError> {
        let attribute =
            match (name.to_ascii_uppercase().as_slice(), value.to_ascii_uppercase().as_slice()) {
                (b"POLICY", b"ADHOC" | b"ADHOC_BF") => "$hybrid_policy: ADHOC_BF".to_owned(),
                (b"POLICY", b"BATCHES") => "$hybrid_policy: BATCHES".to_owned(),
                (b"POLICY", _) => return Err(invalid(name, value).into()),
                (b"BATCH_SIZE", _) => format!("$batch_size: {}", count(name, value)?),
                _ => return Err(unknown(name, "FILTER")),
            };
        self.attributes.push(attribute);
        Ok(())
    }

    /// Builds the vector query. Neighbors beyond the window would not be fused.
    fn query(&self, window: usize) -> Vec<u8> {
        // The name may contain special characters of the query language.
        let field: Vec<u8> = self.field.iter().flat_map(|byte| [b'\\', *byte]).collect();
        let attributes = self.attributes.join("; ");
        let end =
            format!(" ${VECTOR_PARAM}]=>{{$yield_distance_as: {VECTOR_PARAM}; {attributes}}}");
        if let Some(radius) = self.radius {
            let filter = self.filter.map(|filter| [b" (", filter, b")"].concat());
            let range = format!(":[VECTOR_RANGE {radius}{end}");
            return [b"@", &field[..], range.as_bytes(), &filter.unwrap_or_default()].concat();
        }
        let knn = format!(")=>[KNN {} @", self.nearest.unwrap_or(DEFAULT_K).min(window));
        [b"(", self.filter.unwrap_or(b"*"), knn.as_bytes(), &field, end.as_bytes()].concat()
    }
}

impl<'a> HybridOptions<'a> {
    pub(super) fn parse(
        arguments: &mut ArgReader<'a>,
        settings: &SearchSettings,
    ) -> Result<Self, SearchError> {
        let mut options = Self {
            fusion: FusionMethod::Rrf(RRF_CONSTANT),
            window: DEFAULT_WINDOW.min(settings.search_results_max()),
            score_name: None,
            aggregate: AggregateOptions::default(),
            parameters: Vec::new(),
            timeout: None,
            dialect: settings.default_dialect().max(2),
        };
        while let Some(keyword) = arguments.next() {
            if is_keyword(keyword, "COMBINE") {
                options.parse_combine(arguments)?;
            } else if is_keyword(keyword, "LOAD") && arguments.accept("*") {
                options.aggregate.loads_all = true;
            } else if is_keyword(keyword, "LOAD") {
                options.aggregate.load_fields.extend(parse_field_aliases(&arguments.list("LOAD")?));
            } else if is_keyword(keyword, "PARAMS") {
                options.parameters.extend(arguments.list("PARAMS")?);
            } else if is_keyword(keyword, "TIMEOUT") {
                set_once(&mut options.timeout, "TIMEOUT", arguments.value("TIMEOUT")?)?;
            } else if is_keyword(keyword, "FORMAT") {
                expect_value(arguments, "FORMAT", "STRING")?;
            } else if is_keyword(keyword, "DIALECT") {
                options.dialect = parse_dialect(arguments)?;
            } else if is_keyword(keyword, "NOSORT") {
                // It allows any order, so also the one by score.
            } else if let Some(stage) = PipelineStage::parse(keyword, arguments)? {
                stage.append_to(&mut options.aggregate.stages)?;
            } else {
                return Err(ArgumentError::Unknown { argument: keyword.to_vec() }.into());
            }
        }
        if options.dialect == 1 {
            return Err(
                ArgumentError::Unsupported { option: "DIALECT", value: b"1".to_vec() }.into()
            );
        }
        Ok(options)
    }

    /// Parses the `COMBINE` clause. `YIELD_SCORE_AS` may be a counted option or follow them.
    fn parse_combine(&mut self, arguments: &mut ArgReader<'a>) -> Result<(), SearchError> {
        let (clause, mut fusion) = match arguments.value("COMBINE")? {
            method if is_keyword(method, "RRF") => ("RRF", FusionMethod::Rrf(RRF_CONSTANT)),
            method if is_keyword(method, "LINEAR") => {
                ("LINEAR", FusionMethod::Linear(LINEAR_WEIGHTS))
            }
            method => return Err(OptionError::UnknownFusionMethod { name: method.to_vec() }.into()),
        };
        let values = if is_at_count(arguments) { arguments.list("COMBINE")? } else { Vec::new() };
        for [name, value] in pairs(&values, "COMBINE")? {
            match (name.to_ascii_uppercase().as_slice(), &mut fusion) {
                (b"WINDOW", _) => self.window = count(name, value)?,
                (b"CONSTANT", FusionMethod::Rrf(constant)) => {
                    let number = Some(number(name, value)?).filter(|number| *number >= 0.0);
                    *constant = number.ok_or_else(|| invalid(name, value))?;
                }
                (b"ALPHA", FusionMethod::Linear([alpha, _])) => *alpha = number(name, value)?,
                (b"BETA", FusionMethod::Linear([_, beta])) => *beta = number(name, value)?,
                (b"YIELD_SCORE_AS", _) => set_once(&mut self.score_name, "YIELD_SCORE_AS", value)?,
                _ => return Err(unknown(name, clause)),
            }
        }
        while accept_once(arguments, "YIELD_SCORE_AS", &mut self.score_name)? {}
        self.fusion = fusion;
        Ok(())
    }

    /// The arguments of `FT.SEARCH` for the vector query and for the text query.
    pub(super) fn searches(
        &self,
        index: &[u8],
        text: &TextClause<'_>,
        vector: &VectorClause<'_>,
    ) -> Vec<OwnedArgs> {
        let nearest = vector.query(self.window);
        let mut by_vector = vec![index, &nearest];
        by_vector.extend(vector.radius.iter().flat_map(|_| [b"SORTBY", VECTOR_PARAM.as_bytes()]));
        let mut by_text = vec![index, text.query, b"WITHSCORES"];
        by_text.extend(HYBRID_MARKER);
        by_text.extend(text.scorer.iter().flat_map(|scorer| [&b"SCORER"[..], scorer]));
        vec![self.search_args(by_vector, vector.vector), self.search_args(by_text, vector.vector)]
    }

    /// Adds the options that both searches share. The vector is a value, or names a parameter.
    fn search_args(&self, first: Vec<&[u8]>, vector: &[u8]) -> OwnedArgs {
        let pairs = self.parameters.as_chunks::<2>().0;
        let named = |name: &[u8]| pairs.iter().find(|[known, _]| *known == name);
        let vector = vector.strip_prefix(b"$").and_then(named).map_or(vector, |pair| pair[1]);
        let (count, window) = ((self.parameters.len() + 2).to_string(), self.window.to_string());
        let (dialect, returned) =
            ([b'0' + self.dialect], (3 * self.aggregate.load_fields.len()).to_string());
        let mut parts = first;
        parts.extend([&b"DIALECT"[..], &dialect, b"LIMIT", b"0", window.as_bytes()]);
        parts.extend([b"PARAMS", count.as_bytes(), VECTOR_PARAM.as_bytes(), vector]);
        parts.extend(&self.parameters);
        parts.extend(self.timeout.iter().flat_map(|timeout| [&b"TIMEOUT"[..], timeout]));
        if !self.aggregate.loads_all {
            parts.extend([b"RETURN", returned.as_bytes()]);
            parts.extend(
                self.aggregate
                    .load_fields
                    .iter()
                    .flat_map(|[field, name]| [field, &b"AS"[..], name]),
            );
        }
        parts.into_iter().collect()
    }
}
