//! `FT.HYBRID`: runs a text query and a vector query, and fuses their results into one list.
//!
//! ```text
//!  SEARCH query ─▶ top text matches ────┬▶ fused scores ─▶ stages, as in FT.AGGREGATE ─▶ reply
//!  VSIM @field vector ─▶ nearest ───────┘
//! ```
//!
//! Based on the RediSearch reference of `FT.HYBRID`.

use std::collections::BTreeMap;

use eagle_resp::{Args, OwnedArgs, Reply};

use super::{replies::TIMEOUT_WARNING, shard_search::FoundDocument};
use crate::{
    call::is_keyword,
    search::{
        aggregate::{
            pipeline::{AggregatePipeline, PipelineStage, ResultRow},
            row_value::RowValue,
        },
        error::{ArgumentError, CatalogError, OptionError, QueryError, SearchError},
        query::{
            arguments::ArgReader,
            request::{AggregateOptions, parse_field_aliases, property_name},
        },
        schema::{FieldType, catalog::IndexCatalog},
        vector::distance::DistanceMetric,
    },
};

/// The name of the vector parameter and of its distance in the generated queries.
const VECTOR_PARAM: &str = "__vector";
/// The default number of results per query that are fused.
const DEFAULT_WINDOW: usize = 20;
/// The default number of nearest neighbors.
const DEFAULT_K: &[u8] = b"10";
/// The maximum number of results per query that are fused.
const WINDOW_MAX: usize = 10_000;
/// The default `CONSTANT` of reciprocal rank fusion.
const RRF_CONSTANT: f64 = 60.0;
/// The default number of results in a reply.
const DEFAULT_LIMIT: usize = 10;

/// How the two result lists are fused.
#[derive(Clone, Copy, Debug)]
enum FusionMethod {
    /// `RRF`: by reciprocal rank. A larger constant reduces the influence of ranks.
    Rrf(f64),
    /// `LINEAR`: by a weighted sum of the scores.
    Linear([f64; 2]),
}

/// A hybrid search in progress.
#[derive(Debug)]
pub(super) struct HybridSearch {
    /// The remaining queries, as arguments of `FT.SEARCH`. The last one is next.
    pub(super) queries: Vec<OwnedArgs>,
    /// The results of the text query, then of the vector query.
    pub(super) results: Vec<Vec<FoundDocument>>,
    /// Whether each query timed out.
    pub(super) timed_out: Vec<bool>,
    /// How long the search has taken so far, in microseconds.
    pub(super) took_us: u64,
    fusion: FusionMethod,
    metric: DistanceMetric,
    /// The property names of the text score, the vector score and the fused score.
    score_names: [Option<Vec<u8>>; 3],
    /// Whether rows include the key, and the fused score.
    includes: [bool; 2],
    stages: Vec<PipelineStage>,
}

/// The `VSIM` clause.
#[derive(Default)]
struct VectorClause<'a> {
    field: &'a [u8],
    vector: &'a [u8],
    nearest: Option<&'a [u8]>,
    ef_runtime: Option<&'a [u8]>,
    radius: Option<&'a [u8]>,
    filter: Option<&'a [u8]>,
    score_name: Option<Vec<u8>>,
}

/// The options after both queries.
struct HybridOptions<'a> {
    fusion: FusionMethod,
    window: usize,
    /// The property name of the fused score.
    score_name: Option<Vec<u8>>,
    aggregate: AggregateOptions,
    parameters: Vec<&'a [u8]>,
    timeout: Option<&'a [u8]>,
}

/// Parses a count followed by name-value pairs: `4 K 10 EF_RUNTIME 50`.
fn pairs<'a>(
    arguments: &mut ArgReader<'a>,
    option: &'static str,
) -> Result<Vec<[&'a [u8]; 2]>, SearchError> {
    let parts = arguments.list(option)?;
    let (pairs, []) = parts.as_chunks::<2>() else {
        return Err(ArgumentError::UnpairedValues { option }.into());
    };
    Ok(pairs.to_vec())
}

fn expect(arguments: &mut ArgReader<'_>, keyword: &'static str) -> Result<(), SearchError> {
    if arguments.accept(keyword) {
        Ok(())
    } else {
        Err(ArgumentError::MissingKeyword { keyword }.into())
    }
}

fn number<T: std::str::FromStr>(name: &[u8], value: &[u8]) -> Result<T, ArgumentError> {
    let number = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    number
        .ok_or_else(|| ArgumentError::InvalidValue { option: name.to_vec(), value: value.to_vec() })
}

impl<'a> VectorClause<'a> {
    fn parse(arguments: &mut ArgReader<'a>) -> Result<Self, SearchError> {
        expect(arguments, "VSIM")?;
        let field = arguments.value("VSIM")?;
        let mut part = Self {
            field: field.strip_prefix(b"@").unwrap_or(field),
            vector: arguments.value("VSIM")?,
            ..Self::default()
        };
        loop {
            if arguments.accept("KNN") || arguments.accept("RANGE") {
                for [name, value] in pairs(arguments, "VSIM")? {
                    if is_keyword(name, "K") {
                        part.nearest = Some(value);
                    } else if is_keyword(name, "EF_RUNTIME") {
                        part.ef_runtime = Some(value);
                    } else if is_keyword(name, "RADIUS") {
                        part.radius = Some(value);
                    } else if is_keyword(name, "YIELD_SCORE_AS") {
                        part.score_name = Some(value.to_vec());
                    }
                }
            } else if arguments.accept("FILTER") {
                let filter = arguments.value("FILTER")?;
                let is_count = !filter.is_empty() && filter.iter().all(u8::is_ascii_digit);
                part.filter = Some(if is_count { arguments.value("FILTER")? } else { filter });
            } else if arguments.accept("POLICY") || arguments.accept("BATCH_SIZE") {
                arguments.value("POLICY")?;
            } else if arguments.accept("YIELD_SCORE_AS") {
                part.score_name = Some(arguments.value("YIELD_SCORE_AS")?.to_vec());
            } else {
                return Ok(part);
            }
        }
    }

    /// Builds the vector query.
    fn query(&self) -> Vec<u8> {
        let filter = self.filter.unwrap_or(b"*");
        // The name may contain special characters of the query language.
        let field: Vec<u8> = self.field.iter().flat_map(|byte| [b'\\', *byte]).collect();
        let (field, vector) = (&field[..], VECTOR_PARAM.as_bytes());
        if let Some(radius) = self.radius {
            let filter = self.filter.map(|filter| [b" (", filter, b")"].concat());
            let name = [b"=>{$yield_distance_as: ", vector, b"}"].concat();
            let range = [b"@", field, b":[VECTOR_RANGE ", radius, b" $", vector, b"]"].concat();
            return [range, name, filter.unwrap_or_default()].concat();
        }
        let count = self.nearest.unwrap_or(DEFAULT_K);
        let ef_runtime = self.ef_runtime.map(|ef_runtime| [b" EF_RUNTIME ", ef_runtime].concat());
        let ef_runtime = ef_runtime.unwrap_or_default();
        let name = [b" AS ", vector, b"]"].concat();
        [b"(", filter, b")=>[KNN ", count, b" @", field, b" $", vector, &ef_runtime, &name].concat()
    }
}

impl HybridSearch {
    /// Parses the request.
    pub(super) fn parse(args: Args<'_>, catalog: &IndexCatalog) -> Result<Self, SearchError> {
        let mut arguments = ArgReader::new(args, 1);
        let index = arguments.value("the name of the index")?;
        let definition = catalog.find(index);
        let definition =
            definition.ok_or_else(|| CatalogError::NoSuchIndex { name: index.to_vec() })?;
        expect(&mut arguments, "SEARCH")?;
        let (query, mut scorer, mut score_names) =
            (arguments.value("SEARCH")?, None, [None, None, None]);
        loop {
            if arguments.accept("SCORER") {
                scorer = Some(arguments.value("SCORER")?);
            } else if arguments.accept("YIELD_SCORE_AS") {
                score_names[0] = Some(arguments.value("YIELD_SCORE_AS")?.to_vec());
            } else {
                break;
            }
        }
        let mut part = VectorClause::parse(&mut arguments)?;
        score_names[1] = part.score_name.take();
        let metric =
            definition.attribute_index(part.field).map(|at| &definition.attributes[at].kind);
        let Some(FieldType::Vector(params)) = metric else {
            return Err(QueryError::NotAVectorField { field: part.field.to_vec() }.into());
        };
        let mut options = HybridOptions::parse(&mut arguments)?;
        score_names[2] = options.score_name.take();
        let includes = |name: &[u8]| {
            let loaded = &options.aggregate.load_fields;
            loaded.is_empty() && !options.aggregate.loads_all
                || loaded.iter().any(|[_, known]| known == name)
        };
        let includes = [includes(b"__key"), includes(b"__score")];
        options.aggregate.load_referenced_fields();
        let mut stages = std::mem::take(&mut options.aggregate.stages);
        let is_limit = |stage: &PipelineStage| {
            matches!(stage, PipelineStage::Limit(..) | PipelineStage::Group(..))
        };
        if !stages.iter().any(is_limit) {
            stages.push(PipelineStage::Limit(0, DEFAULT_LIMIT));
        }
        let scorer = scorer.map(|scorer| [&b"SCORER"[..], scorer]);
        let mut more: Vec<&[u8]> = vec![b"WITHSCORES"];
        more.extend(scorer.into_iter().flatten());
        let text_query = options.search_args(&[index, query], &more, part.vector);
        let sorted: &[&[u8]] =
            if part.radius.is_some() { &[b"SORTBY", VECTOR_PARAM.as_bytes()] } else { &[] };
        let nearest = part.query();
        let vectors = options.search_args(&[index, &nearest], sorted, part.vector);
        Ok(Self {
            queries: vec![vectors, text_query],
            results: Vec::new(),
            timed_out: Vec::new(),
            took_us: 0,
            fusion: options.fusion,
            metric: params.metric,
            score_names,
            includes,
            stages,
        })
    }

    /// The score of a result of the text or the vector query.
    fn score(&self, query_index: usize, found: &FoundDocument) -> f64 {
        match (query_index, self.metric) {
            (0, _) => found.rank.score,
            (_, DistanceMetric::L2) => 1.0 / (1.0 + distance(found)),
            _ => 1.0 - distance(found) / 2.0,
        }
    }

    /// The fused rows of both lists, best first.
    fn fused_rows(&mut self) -> Vec<ResultRow> {
        let mut all: BTreeMap<Vec<u8>, (f64, ResultRow)> = BTreeMap::new();
        for (query_index, list) in std::mem::take(&mut self.results).into_iter().enumerate() {
            for (rank, mut found) in (1..).zip(list) {
                let score = self.score(query_index, &found);
                let contribution = match self.fusion {
                    FusionMethod::Rrf(constant) => 1.0 / (constant + f64::from(rank)),
                    FusionMethod::Linear(weights) => weights[query_index] * score,
                };
                let fields = std::mem::take(&mut found.fields);
                let (sum, row) = all.entry(found.key).or_insert((0.0, fields));
                *sum += contribution;
                if let Some(name) = &self.score_names[query_index] {
                    row.set(name, RowValue::Number(score));
                }
            }
        }
        let mut all: Vec<(Vec<u8>, (f64, ResultRow))> = all.into_iter().collect();
        all.sort_by(|(_, (one, _)), (_, (other, _))| other.total_cmp(one));
        let row = |(key, (score, mut row)): (Vec<u8>, (f64, ResultRow))| {
            row.0.retain(|(name, _)| name != VECTOR_PARAM.as_bytes());
            if self.includes[0] {
                row.set(b"__key", RowValue::Text(key));
            }
            match &self.score_names[2] {
                Some(name) => row.set(name, RowValue::Number(score)),
                None if self.includes[1] => row.set(b"__score", RowValue::Number(score)),
                None => {}
            }
            row
        };
        all.into_iter().map(row).collect()
    }

    /// Writes the reply. Its rows may take `bytes_max` bytes of memory.
    pub(super) fn write(mut self, bytes_max: usize, reply: &mut Reply<'_>) {
        let rows = self.fused_rows();
        let mut pipeline = AggregatePipeline::new(&self.stages, bytes_max);
        let total = rows.len();
        rows.into_iter().for_each(|row| pipeline.push(row));
        pipeline.finish();
        if let Some(error) = pipeline.error {
            return SearchError::from(error).write(reply);
        }
        reply.map(4);
        reply.bulk(b"total_results");
        reply.integer(total as i64);
        reply.bulk(b"results");
        reply.array(pipeline.rows.len());
        for row in &pipeline.rows {
            reply.map(row.0.len());
            for (name, value) in &row.0 {
                reply.bulk(name);
                value.write(reply);
            }
        }
        reply.bulk(b"warnings");
        let parts = [b" (SEARCH)".as_slice(), b" (VSIM)"].into_iter().zip(&self.timed_out);
        let warnings: Vec<&[u8]> = parts.filter_map(|(name, is)| is.then_some(name)).collect();
        reply.array(warnings.len());
        warnings.iter().for_each(|name| reply.bulk(&[TIMEOUT_WARNING, name].concat()));
        reply.bulk(b"execution_time");
        reply.double(self.took_us as f64 / 1000.0);
    }
}

/// The distance of a vector result, from a KNN or a range query.
fn distance(found: &FoundDocument) -> f64 {
    found.rank.sort_key.number().unwrap_or(found.rank.distance)
}

impl<'a> HybridOptions<'a> {
    fn parse(arguments: &mut ArgReader<'a>) -> Result<Self, SearchError> {
        let mut options = Self {
            fusion: FusionMethod::Rrf(RRF_CONSTANT),
            window: DEFAULT_WINDOW,
            score_name: None,
            aggregate: AggregateOptions::default(),
            parameters: Vec::new(),
            timeout: None,
        };
        while let Some(keyword) = arguments.next() {
            if is_keyword(keyword, "COMBINE") {
                options.parse_combine(arguments)?;
            } else if is_keyword(keyword, "LOAD") {
                if arguments.accept("*") {
                    options.aggregate.loads_all = true;
                } else {
                    options
                        .aggregate
                        .load_fields
                        .extend(parse_field_aliases(&arguments.list("LOAD")?));
                }
            } else if is_keyword(keyword, "PARAMS") {
                options.parameters.extend(arguments.list("PARAMS")?);
            } else if is_keyword(keyword, "TIMEOUT") {
                options.timeout = Some(arguments.value("TIMEOUT")?);
            } else if is_keyword(keyword, "FORMAT") || is_keyword(keyword, "DIALECT") {
                arguments.value("FORMAT")?;
            } else if let Some(stage) = PipelineStage::parse(keyword, arguments)? {
                stage.append_to(&mut options.aggregate.stages)?;
            } else if !is_keyword(keyword, "NOSORT") {
                return Err(ArgumentError::Unknown { argument: keyword.to_vec() }.into());
            }
        }
        Ok(options)
    }

    /// Parses the `COMBINE` clause.
    fn parse_combine(&mut self, arguments: &mut ArgReader<'a>) -> Result<(), SearchError> {
        let method = arguments.value("COMBINE")?;
        let is_linear = is_keyword(method, "LINEAR");
        if !is_linear && !is_keyword(method, "RRF") {
            return Err(OptionError::UnknownFusionMethod { name: method.to_vec() }.into());
        }
        let (mut constant, mut weights) = (RRF_CONSTANT, [0.3, 0.7]);
        let has_options = arguments.peek().is_some_and(|next| next.iter().all(u8::is_ascii_digit));
        for [name, value] in if has_options { pairs(arguments, "COMBINE")? } else { Vec::new() } {
            if is_keyword(name, "WINDOW") {
                self.window = number::<usize>(name, value)?.clamp(1, WINDOW_MAX);
            } else if is_keyword(name, "CONSTANT") {
                constant = number(name, value)?;
            } else if is_keyword(name, "ALPHA") {
                weights[0] = number(name, value)?;
            } else if is_keyword(name, "BETA") {
                weights[1] = number(name, value)?;
            } else if is_keyword(name, "YIELD_SCORE_AS") {
                self.score_name = Some(value.to_vec());
            } else {
                return Err(ArgumentError::Unknown { argument: name.to_vec() }.into());
            }
        }
        self.fusion =
            if is_linear { FusionMethod::Linear(weights) } else { FusionMethod::Rrf(constant) };
        Ok(())
    }

    /// Builds the arguments of an `FT.SEARCH`. The vector is a value, or the name of a parameter.
    fn search_args(&self, first: &[&[u8]], more: &[&[u8]], vector: &[u8]) -> OwnedArgs {
        let pairs = self.parameters.as_chunks::<2>().0;
        let named = |name: &[u8]| pairs.iter().find(|[known, _]| *known == name);
        let vector = vector.strip_prefix(b"$").and_then(named).map_or(vector, |pair| pair[1]);
        let (count, window) = ((self.parameters.len() + 2).to_string(), self.window.to_string());
        let return_args = return_clause(&self.aggregate);
        let mut parts = [first, more].concat();
        parts.extend([&b"LIMIT"[..], b"0", window.as_bytes(), b"PARAMS", count.as_bytes()]);
        parts.extend(&self.parameters);
        parts.extend([VECTOR_PARAM.as_bytes(), vector]);
        parts.extend(self.timeout.iter().flat_map(|timeout| [&b"TIMEOUT"[..], timeout]));
        parts.extend(return_args.iter().map(Vec::as_slice));
        parts.into_iter().collect()
    }
}

/// Builds the `RETURN` clause for the fields that rows need.
fn return_clause(rows: &AggregateOptions) -> Vec<Vec<u8>> {
    if rows.loads_all {
        return Vec::new();
    }
    let fields = rows
        .load_fields
        .iter()
        .flat_map(|[field, name]| [property_name(field), b"AS".to_vec(), name.clone()]);
    let count = (3 * rows.load_fields.len()).to_string().into_bytes();
    [b"RETURN".to_vec(), count].into_iter().chain(fields).collect()
}
