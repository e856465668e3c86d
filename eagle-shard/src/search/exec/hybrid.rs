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

use super::{replies::LATE, shard_search::FoundDocument};
use crate::{
    call::is,
    search::{
        aggregate::{
            datum::Datum,
            pipeline::{Pipeline, Row, Stage},
        },
        query::{
            arguments::Arguments,
            request::{Aggregation, property, renamed},
        },
        schema::{AttributeKind, catalog::Catalog},
        vector::distance::Metric,
    },
};

/// The name of the vector parameter and of its distance in the generated queries.
const VECTOR: &str = "__vector";
/// The default number of results per query that are fused.
const WINDOW: usize = 20;
/// The default number of nearest neighbors.
const NEAREST: &[u8] = b"10";
/// The maximum number of results per query that are fused.
const WINDOW_MAX: usize = 10_000;
/// The default `CONSTANT` of reciprocal rank fusion.
const PLACES: f64 = 60.0;
/// The default number of results in a reply.
const RESULTS: usize = 10;

/// How the two result lists are fused.
#[derive(Clone, Copy, Debug)]
enum Fusion {
    /// `RRF`: by reciprocal rank. A larger constant reduces the influence of ranks.
    Places(f64),
    /// `LINEAR`: by a weighted sum of the scores.
    Scores([f64; 2]),
}

/// A hybrid search in progress.
#[derive(Debug)]
pub(super) struct Hybrid {
    /// The remaining queries, as arguments of `FT.SEARCH`. The last one is next.
    pub(super) questions: Vec<OwnedArgs>,
    /// The results of the text query, then of the vector query.
    pub(super) found: Vec<Vec<FoundDocument>>,
    /// Whether each query timed out.
    pub(super) were_late: Vec<bool>,
    /// How long the search has taken so far, in microseconds.
    pub(super) took_us: u64,
    fusion: Fusion,
    metric: Metric,
    /// The property names of the text score, the vector score and the fused score.
    names: [Option<Vec<u8>>; 3],
    /// Whether rows include the key, and the fused score.
    shows: [bool; 2],
    stages: Vec<Stage>,
}

/// The `VSIM` clause.
#[derive(Default)]
struct VectorPart<'a> {
    field: &'a [u8],
    vector: &'a [u8],
    nearest: Option<&'a [u8]>,
    effort: Option<&'a [u8]>,
    radius: Option<&'a [u8]>,
    filter: Option<&'a [u8]>,
    name: Option<Vec<u8>>,
}

/// The options after both queries.
struct HybridOptions<'a> {
    fusion: Fusion,
    window: usize,
    /// The property name of the fused score.
    name: Option<Vec<u8>>,
    rows: Aggregation,
    parameters: Vec<&'a [u8]>,
    timeout: Option<&'a [u8]>,
}

/// Parses a count followed by name-value pairs: `4 K 10 EF_RUNTIME 50`.
fn pairs<'a>(arguments: &mut Arguments<'a>, option: &str) -> Result<Vec<[&'a [u8]; 2]>, String> {
    let words = arguments.list(option)?;
    let (pairs, []) = words.as_chunks::<2>() else {
        return Err(format!("ERR Bad arguments for {option}: pairs are expected"));
    };
    Ok(pairs.to_vec())
}

fn expect(arguments: &mut Arguments<'_>, word: &str) -> Result<(), String> {
    if arguments.takes(word) { Ok(()) } else { Err(format!("ERR {word} is expected")) }
}

fn number<T: std::str::FromStr>(name: &[u8], value: &[u8]) -> Result<T, String> {
    let number = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| {
        format!("ERR Invalid value for {}: {}", name.escape_ascii(), value.escape_ascii())
    })
}

impl<'a> VectorPart<'a> {
    fn parse(arguments: &mut Arguments<'a>) -> Result<Self, String> {
        expect(arguments, "VSIM")?;
        let field = arguments.value("VSIM")?;
        let mut part = Self {
            field: field.strip_prefix(b"@").unwrap_or(field),
            vector: arguments.value("VSIM")?,
            ..Self::default()
        };
        loop {
            if arguments.takes("KNN") || arguments.takes("RANGE") {
                for [name, value] in pairs(arguments, "VSIM")? {
                    if is(name, "K") {
                        part.nearest = Some(value);
                    } else if is(name, "EF_RUNTIME") {
                        part.effort = Some(value);
                    } else if is(name, "RADIUS") {
                        part.radius = Some(value);
                    } else if is(name, "YIELD_SCORE_AS") {
                        part.name = Some(value.to_vec());
                    }
                }
            } else if arguments.takes("FILTER") {
                let filter = arguments.value("FILTER")?;
                let is_count = !filter.is_empty() && filter.iter().all(u8::is_ascii_digit);
                part.filter = Some(if is_count { arguments.value("FILTER")? } else { filter });
            } else if arguments.takes("POLICY") || arguments.takes("BATCH_SIZE") {
                arguments.value("POLICY")?;
            } else if arguments.takes("YIELD_SCORE_AS") {
                part.name = Some(arguments.value("YIELD_SCORE_AS")?.to_vec());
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
        let (field, vector) = (&field[..], VECTOR.as_bytes());
        if let Some(radius) = self.radius {
            let filter = self.filter.map(|filter| [b" (", filter, b")"].concat());
            let name = [b"=>{$yield_distance_as: ", vector, b"}"].concat();
            let range = [b"@", field, b":[VECTOR_RANGE ", radius, b" $", vector, b"]"].concat();
            return [range, name, filter.unwrap_or_default()].concat();
        }
        let count = self.nearest.unwrap_or(NEAREST);
        let effort = self.effort.map(|effort| [b" EF_RUNTIME ", effort].concat());
        let effort = effort.unwrap_or_default();
        let name = [b" AS ", vector, b"]"].concat();
        [b"(", filter, b")=>[KNN ", count, b" @", field, b" $", vector, &effort, &name].concat()
    }
}

impl Hybrid {
    /// Parses the request.
    pub(super) fn parse(args: Args<'_>, catalog: &Catalog) -> Result<Self, String> {
        let mut arguments = Arguments::new(args, 1);
        let index = arguments.value("the name of the index")?;
        let definition = catalog.find(index);
        let definition =
            definition.ok_or_else(|| format!("ERR {}: no such index", index.escape_ascii()))?;
        expect(&mut arguments, "SEARCH")?;
        let (query, mut scorer, mut names) = (arguments.value("SEARCH")?, None, [None, None, None]);
        loop {
            if arguments.takes("SCORER") {
                scorer = Some(arguments.value("SCORER")?);
            } else if arguments.takes("YIELD_SCORE_AS") {
                names[0] = Some(arguments.value("YIELD_SCORE_AS")?.to_vec());
            } else {
                break;
            }
        }
        let mut part = VectorPart::parse(&mut arguments)?;
        names[1] = part.name.take();
        let metric = definition.attribute(part.field).map(|at| &definition.attributes[at].kind);
        let Some(AttributeKind::Vector(form)) = metric else {
            return Err(format!("ERR Expected a VECTOR field: {}", part.field.escape_ascii()));
        };
        let mut options = HybridOptions::parse(&mut arguments)?;
        names[2] = options.name.take();
        let shows = |name: &[u8]| {
            let loaded = &options.rows.loaded;
            loaded.is_empty() && !options.rows.loads_all
                || loaded.iter().any(|[_, known]| known == name)
        };
        let shows = [shows(b"__key"), shows(b"__score")];
        options.rows.load_what_is_used();
        let mut stages = std::mem::take(&mut options.rows.stages);
        let is_limit = |stage: &Stage| matches!(stage, Stage::Limit(..) | Stage::Group(..));
        if !stages.iter().any(is_limit) {
            stages.push(Stage::Limit(0, RESULTS));
        }
        let scorer = scorer.map(|scorer| [&b"SCORER"[..], scorer]);
        let mut more: Vec<&[u8]> = vec![b"WITHSCORES"];
        more.extend(scorer.into_iter().flatten());
        let words = options.question(&[index, query], &more, part.vector);
        let sorted: &[&[u8]] =
            if part.radius.is_some() { &[b"SORTBY", VECTOR.as_bytes()] } else { &[] };
        let nearest = part.query();
        let vectors = options.question(&[index, &nearest], sorted, part.vector);
        Ok(Self {
            questions: vec![vectors, words],
            found: Vec::new(),
            were_late: Vec::new(),
            took_us: 0,
            fusion: options.fusion,
            metric: form.metric,
            names,
            shows,
            stages,
        })
    }

    /// The score of a result of the text or the vector query.
    fn score(&self, question: usize, found: &FoundDocument) -> f64 {
        match (question, self.metric) {
            (0, _) => found.rank.score,
            (_, Metric::L2) => 1.0 / (1.0 + distance(found)),
            _ => 1.0 - distance(found) / 2.0,
        }
    }

    /// The fused rows of both lists, best first.
    fn rows(&mut self) -> Vec<Row> {
        let mut all: BTreeMap<Vec<u8>, (f64, Row)> = BTreeMap::new();
        for (question, list) in std::mem::take(&mut self.found).into_iter().enumerate() {
            for (place, mut found) in (1..).zip(list) {
                let score = self.score(question, &found);
                let part = match self.fusion {
                    Fusion::Places(constant) => 1.0 / (constant + f64::from(place)),
                    Fusion::Scores(weights) => weights[question] * score,
                };
                let fields = std::mem::take(&mut found.fields);
                let (sum, row) = all.entry(found.key).or_insert((0.0, fields));
                *sum += part;
                if let Some(name) = &self.names[question] {
                    row.set(name, Datum::Number(score));
                }
            }
        }
        let mut all: Vec<(Vec<u8>, (f64, Row))> = all.into_iter().collect();
        all.sort_by(|(_, (one, _)), (_, (other, _))| other.total_cmp(one));
        let row = |(key, (score, mut row)): (Vec<u8>, (f64, Row))| {
            row.0.retain(|(name, _)| name != VECTOR.as_bytes());
            if self.shows[0] {
                row.set(b"__key", Datum::Text(key));
            }
            match &self.names[2] {
                Some(name) => row.set(name, Datum::Number(score)),
                None if self.shows[1] => row.set(b"__score", Datum::Number(score)),
                None => {}
            }
            row
        };
        all.into_iter().map(row).collect()
    }

    /// Writes the reply. Its rows may take `bytes_max` bytes of memory.
    pub(super) fn write(mut self, bytes_max: usize, reply: &mut Reply<'_>) {
        let rows = self.rows();
        let mut pipeline = Pipeline::new(&self.stages, bytes_max);
        let total = rows.len();
        rows.into_iter().for_each(|row| pipeline.push(row));
        pipeline.finish();
        if let Some(line) = pipeline.error {
            return reply.error_line(line);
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
        let parts = [b" (SEARCH)".as_slice(), b" (VSIM)"].into_iter().zip(&self.were_late);
        let late: Vec<&[u8]> = parts.filter_map(|(name, is)| is.then_some(name)).collect();
        reply.array(late.len());
        late.iter().for_each(|name| reply.bulk(&[LATE, name].concat()));
        reply.bulk(b"execution_time");
        reply.double(self.took_us as f64 / 1000.0);
    }
}

/// The distance of a vector result, from a KNN or a range query.
fn distance(found: &FoundDocument) -> f64 {
    found.rank.sort.number().unwrap_or(found.rank.distance)
}

impl<'a> HybridOptions<'a> {
    fn parse(arguments: &mut Arguments<'a>) -> Result<Self, String> {
        let mut options = Self {
            fusion: Fusion::Places(PLACES),
            window: WINDOW,
            name: None,
            rows: Aggregation::default(),
            parameters: Vec::new(),
            timeout: None,
        };
        while let Some(word) = arguments.next() {
            if is(word, "COMBINE") {
                options.combine(arguments)?;
            } else if is(word, "LOAD") {
                if arguments.takes("*") {
                    options.rows.loads_all = true;
                } else {
                    options.rows.loaded.extend(renamed(&arguments.list("LOAD")?));
                }
            } else if is(word, "PARAMS") {
                options.parameters.extend(arguments.list("PARAMS")?);
            } else if is(word, "TIMEOUT") {
                options.timeout = Some(arguments.value("TIMEOUT")?);
            } else if is(word, "FORMAT") || is(word, "DIALECT") {
                arguments.value("FORMAT")?;
            } else if let Some(stage) = Stage::parse(word, arguments)? {
                stage.append_to(&mut options.rows.stages)?;
            } else if !is(word, "NOSORT") {
                return Err(format!("ERR Unknown argument `{}`", word.escape_ascii()));
            }
        }
        Ok(options)
    }

    /// Parses the `COMBINE` clause.
    fn combine(&mut self, arguments: &mut Arguments<'a>) -> Result<(), String> {
        let method = arguments.value("COMBINE")?;
        let is_linear = is(method, "LINEAR");
        if !is_linear && !is(method, "RRF") {
            return Err(format!("ERR Unknown COMBINE method `{}`", method.escape_ascii()));
        }
        let (mut constant, mut weights) = (PLACES, [0.3, 0.7]);
        let has_options = arguments.peek().is_some_and(|next| next.iter().all(u8::is_ascii_digit));
        for [name, value] in if has_options { pairs(arguments, "COMBINE")? } else { Vec::new() } {
            if is(name, "WINDOW") {
                self.window = number::<usize>(name, value)?.clamp(1, WINDOW_MAX);
            } else if is(name, "CONSTANT") {
                constant = number(name, value)?;
            } else if is(name, "ALPHA") {
                weights[0] = number(name, value)?;
            } else if is(name, "BETA") {
                weights[1] = number(name, value)?;
            } else if is(name, "YIELD_SCORE_AS") {
                self.name = Some(value.to_vec());
            } else {
                return Err(format!("ERR Unknown argument `{}`", name.escape_ascii()));
            }
        }
        self.fusion = if is_linear { Fusion::Scores(weights) } else { Fusion::Places(constant) };
        Ok(())
    }

    /// Builds the arguments of an `FT.SEARCH`. The vector is a value, or the name of a parameter.
    fn question(&self, first: &[&[u8]], more: &[&[u8]], vector: &[u8]) -> OwnedArgs {
        let pairs = self.parameters.as_chunks::<2>().0;
        let named = |name: &[u8]| pairs.iter().find(|[known, _]| *known == name);
        let vector = vector.strip_prefix(b"$").and_then(named).map_or(vector, |pair| pair[1]);
        let (count, window) = ((self.parameters.len() + 2).to_string(), self.window.to_string());
        let returned = returned(&self.rows);
        let mut words = [first, more].concat();
        words.extend([&b"LIMIT"[..], b"0", window.as_bytes(), b"PARAMS", count.as_bytes()]);
        words.extend(&self.parameters);
        words.extend([VECTOR.as_bytes(), vector]);
        words.extend(self.timeout.iter().flat_map(|timeout| [&b"TIMEOUT"[..], timeout]));
        words.extend(returned.iter().map(Vec::as_slice));
        words.into_iter().collect()
    }
}

/// Builds the `RETURN` clause for the fields that rows need.
fn returned(rows: &Aggregation) -> Vec<Vec<u8>> {
    if rows.loads_all {
        return Vec::new();
    }
    let fields = rows
        .loaded
        .iter()
        .flat_map(|[field, name]| [property(field), b"AS".to_vec(), name.clone()]);
    let count = (3 * rows.loaded.len()).to_string().into_bytes();
    [b"RETURN".to_vec(), count].into_iter().chain(fields).collect()
}
