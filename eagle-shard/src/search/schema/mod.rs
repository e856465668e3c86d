//! The schema of an index: which keys it covers, and how their fields are indexed. As in
//! RediSearch, an indexed field is called an *attribute*.
//!
//! ```text
//!  FT.CREATE books ON HASH PREFIX 1 book: SCHEMA title TEXT price NUMERIC SORTABLE
//!            name  options ─────────────▶        attributes ───────────────────▶
//! ```
//!
//! A definition keeps the arguments that created it. They are stored, and sent to replicas.

pub(super) mod catalog;
mod dry_run;
pub(super) mod key_access;
pub(super) mod settings;
mod synonym_batch;

use std::{collections::BTreeMap, sync::Arc};

use eagle_resp::{Args, OwnedArgs, parse_f64};

use super::{
    aggregate::expression::RowExpression,
    error::{ArgumentError, SchemaError, SearchError, VectorParamsError},
    query::arguments::ArgReader,
    text::tokenizer::{STOP_WORDS, TextLanguage, fold_text},
    vector::distance::{DistanceMetric, VectorParams, VectorType},
};
use crate::{call::is_keyword, value::document::path::JsonPath};

/// The maximum number of attributes of an index.
const ATTRIBUTES_MAX: usize = 1024;
/// The maximum number of text attributes without `MAXTEXTFIELDS`.
const TEXT_FIELDS_MAX: usize = 128;
/// The maximum dimension of a vector.
const DIMENSIONS_MAX: usize = 32_768;
/// The values of `PHONETIC`. As in Redis, all use the same algorithm.
const PHONETIC_MATCHERS: [&str; 4] = ["dm:en", "dm:fr", "dm:pt", "dm:es"];
/// The numeric options of vector fields that tune how Redis allocates and compresses vectors.
const VECTOR_MEMORY_OPTIONS: [&str; 4] =
    ["INITIAL_CAP", "BLOCK_SIZE", "TRAINING_THRESHOLD", "REDUCE"];
/// The options of attributes, and the keywords that may follow the name of an attribute.
const OPTIONS: [&str; 13] = [
    "WEIGHT",
    "NOSTEM",
    "PHONETIC",
    "SEPARATOR",
    "CASESENSITIVE",
    "FLAT",
    "SPHERICAL",
    "SORTABLE",
    "UNF",
    "INDEXMISSING",
    "INDEXEMPTY",
    "WITHSUFFIXTRIE",
    "NOINDEX",
];
const AFTER_NAME: [&str; 7] = ["AS", "TEXT", "TAG", "NUMERIC", "GEO", "GEOSHAPE", "VECTOR"];
/// The maximum number of positions at which [`IndexDefinition::parse_stored`] tries a split.
const SPLITS_TRIED_MAX: usize = 16;

/// An index as defined by `FT.CREATE`.
#[derive(Clone, Debug)]
pub(crate) struct IndexDefinition {
    pub(super) name: Vec<u8>,
    /// The arguments of `FT.CREATE`, followed by the attributes that were added since.
    pub(super) args: OwnedArgs,
    /// Positions in `args` at which a separate `FT.ALTER` must begin. An attribute named `weight`,
    /// for example, would otherwise be read as an option of the attribute before it.
    alter_starts: Vec<usize>,
    /// Distinguishes it from an earlier index of the same name.
    pub(super) id: u64,
    /// It indexes JSON documents instead of hashes.
    pub(super) is_json: bool,
    pub(super) prefixes: Vec<Vec<u8>>,
    /// Documents for which this is false are not indexed.
    pub(super) filter: Option<(Vec<u8>, RowExpression)>,
    pub(super) language: TextLanguage,
    pub(super) language_field: Option<Vec<u8>>,
    pub(super) default_score: f64,
    pub(super) score_field: Option<Vec<u8>>,
    pub(super) payload_field: Option<Vec<u8>>,
    /// `None` means the default list.
    pub(super) stop_words: Option<Vec<String>>,
    /// `NOOFFSETS`, `NOHL` and others, as they were given.
    pub(super) options: Vec<&'static str>,
    /// The value of `INDEXALL`. Every index has the list of all its documents.
    pub(super) indexes_all: Option<Vec<u8>>,
    pub(super) attributes: Vec<FieldSchema>,
    /// Existing documents must be scanned for this many attributes. Any others come from
    /// `FT.ALTER SKIPINITIALSCAN`. It is not stored, because an index that is built anew scans all.
    pub(super) scanned_attributes: usize,
    /// The position in `args` of the first of those others.
    unscanned_start: Option<usize>,
    /// Whether query terms are stemmed. Only a request's copy clears it, for its `EXPANDER`.
    expands_stems: bool,
    /// `TEMPORARY`: after this many seconds without a search or a new document, it is dropped with
    /// its documents.
    pub(super) idle_seconds_max: Option<u64>,
    /// The synonym groups of each term.
    pub(super) synonyms: BTreeMap<String, Vec<SynonymGroup>>,
    /// Increases with each synonym that requires reindexing the existing documents.
    pub(super) synonyms_version: u64,
}

/// The membership of a term in a synonym group.
#[derive(Clone, Debug)]
pub(super) struct SynonymGroup {
    pub(super) name: Vec<u8>,
    /// It also applies to documents that were indexed earlier.
    pub(super) reindexes: bool,
}

/// A kind of variants that a query term is expanded to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TermExpander {
    Stems,
    Phonetics,
    Synonyms,
}

/// The schema of one field.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct FieldSchema {
    /// The field, or its path in a JSON document.
    pub(super) path: Vec<u8>,
    /// Its name in queries.
    pub(super) name: Vec<u8>,
    pub(super) kind: FieldType,
    pub(super) is_sortable: bool,
    /// `UNF`: sorted without conversion to lower case.
    pub(super) is_unnormalized: bool,
    /// It is searchable, because it has no `NOINDEX`.
    pub(super) is_indexed: bool,
    pub(super) indexes_missing: bool,
    pub(super) indexes_empty: bool,
    pub(super) has_suffix_trie: bool,
    /// `EPSILON`: the default for range queries of a vector field.
    pub(super) range_epsilon: f32,
    /// An unknown or invalid option with its value. Earlier releases stored such definitions, so
    /// only new attributes are rejected for it.
    invalid_option: Option<[Vec<u8>; 2]>,
}

/// The type of a field.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum FieldType {
    Text { weight: f64, stems: bool, phonetic: Option<Vec<u8>> },
    Tag { separator: u8, is_case_sensitive: bool },
    Numeric,
    Geo,
    GeoShape { is_flat: bool },
    Vector(VectorParams),
}

impl FieldType {
    pub(super) fn name(&self) -> &'static str {
        match self {
            Self::Text { .. } => "TEXT",
            Self::Tag { .. } => "TAG",
            Self::Numeric => "NUMERIC",
            Self::Geo => "GEO",
            Self::GeoShape { .. } => "GEOSHAPE",
            Self::Vector(_) => "VECTOR",
        }
    }
}

/// Parses a longitude and latitude: `13.4,52.5`.
pub(super) fn parse_geo_point(text: &[u8]) -> Option<[f64; 2]> {
    let comma = text.iter().position(|byte| matches!(byte, b',' | b' '))?;
    let point = [&text[..comma], &text[comma + 1..]].map(|text| parse_f64(text.trim_ascii()));
    let [Some(longitude), Some(latitude)] = point else { return None };
    let is_on_map = longitude.abs() <= 180.0 && latitude.abs() <= 90.0;
    is_on_map.then_some([longitude, latitude])
}

impl IndexDefinition {
    /// Parses `FT.CREATE`.
    pub(super) fn parse(args: Args<'_>, id: u64) -> Result<Self, SearchError> {
        let mut arguments = ArgReader::new(args, 1);
        let mut definition = Self {
            name: arguments.value("the name of the index")?.to_vec(),
            args: args.into(),
            alter_starts: Vec::new(),
            id,
            is_json: false,
            prefixes: Vec::new(),
            filter: None,
            language: TextLanguage::default(),
            language_field: None,
            default_score: 1.0,
            score_field: None,
            payload_field: None,
            stop_words: None,
            options: Vec::new(),
            indexes_all: None,
            attributes: Vec::new(),
            scanned_attributes: 0,
            unscanned_start: None,
            expands_stems: true,
            idle_seconds_max: None,
            synonyms: BTreeMap::new(),
            synonyms_version: 0,
        };
        while let Some(word) = arguments.next() {
            if is_keyword(word, "SCHEMA") {
                if arguments.is_empty() {
                    return Err(SchemaError::MissingFields.into());
                }
                definition.add_attributes(&mut arguments)?;
                return Ok(definition);
            }
            definition.parse_option(word, &mut arguments)?;
        }
        Err(SchemaError::MissingSchema.into())
    }

    /// Parses `FT._CREATEIFNX`. Earlier releases appended the arguments of each `FT.ALTER` to it,
    /// even if that made it unparsable. Such arguments are split again.
    pub(super) fn parse_stored(args: Args<'_>, id: u64) -> Result<Self, SearchError> {
        Self::parse(args, id).or_else(|error| {
            let is_among =
                |at: usize, known: &[&str]| known.iter().any(|word| is_keyword(&args[at], word));
            let is_name = |at: &usize| is_among(*at, &OPTIONS) && is_among(at + 1, &AFTER_NAME);
            let starts: Vec<usize> = (1..args.len().saturating_sub(1)).filter(is_name).collect();
            let mut splits = starts.chunks(1).take(SPLITS_TRIED_MAX).chain([&starts[..]]);
            splits.find_map(|starts| Self::parse_split(args, starts, id).ok()).ok_or(error)
        })
    }

    /// Parses `FT.CREATE`, with the attributes of an `FT.ALTER` starting at each of these
    /// positions.
    fn parse_split(args: Args<'_>, starts: &[usize], id: u64) -> Result<Self, SearchError> {
        let parts = split_at(args, starts);
        let mut definition = Self::parse(parts[0].as_args(), id)?;
        for part in &parts[1..] {
            definition.add_attributes(&mut ArgReader::new(part.as_args(), 0))?;
        }
        Ok(Self { args: args.into(), alter_starts: starts.to_vec(), ..definition })
    }

    /// Parses its stored form again, without synonyms. `None` if that gives different attributes.
    pub(super) fn reparse(&self) -> Option<Self> {
        let read = Self::parse_split(self.args.as_args(), &self.alter_starts, self.id).ok()?;
        let names = |of: &Self| of.attributes.iter().map(|known| known.name.clone()).collect();
        let [own, others]: [Vec<Vec<u8>>; 2] = [names(self), names(&read)];
        (own == others).then_some(read)
    }

    /// The commands that recreate it, without synonyms.
    pub(super) fn commands(&self) -> Vec<OwnedArgs> {
        self.commands_skipping(None)
    }

    /// Likewise, but they keep the `SKIPINITIALSCAN` of `FT.ALTER`, for nodes that have the index.
    pub(super) fn update_commands(&self) -> Vec<OwnedArgs> {
        self.commands_skipping(self.unscanned_start)
    }

    fn commands_skipping(&self, unscanned_start: Option<usize>) -> Vec<OwnedArgs> {
        let mut starts: Vec<usize> =
            self.alter_starts.iter().copied().chain(unscanned_start).collect();
        starts.sort_unstable();
        starts.dedup();
        let parts = split_at(self.args.as_args(), &starts);
        let create = [&b"ft._createifnx"[..]].into_iter().chain(parts[0].as_args().iter().skip(1));
        let alter = |(part, start): (&OwnedArgs, usize)| -> OwnedArgs {
            let skip =
                unscanned_start.filter(|first| start >= *first).map(|_| &b"SKIPINITIALSCAN"[..]);
            let head = [&b"ft.alter"[..], &self.name].into_iter().chain(skip);
            head.chain([&b"SCHEMA"[..], b"ADD"]).chain(part.as_args().iter()).collect()
        };
        std::iter::once(create.collect()).chain(parts[1..].iter().zip(starts).map(alter)).collect()
    }

    /// A copy with the attributes of an `FT.ALTER` added.
    pub(super) fn altered(
        &self,
        arguments: ArgReader<'_>,
        scans: bool,
    ) -> Result<Self, SearchError> {
        let mut altered = self.clone();
        altered.add_attributes(&mut { arguments })?;
        if !scans {
            altered.scanned_attributes = self.scanned_attributes;
            altered.unscanned_start = self.unscanned_start.or(Some(self.args.as_args().len()));
        }
        arguments.for_each(|word| altered.args.push(word));
        if altered.reparse().is_none() {
            altered.alter_starts.push(self.args.as_args().len());
        }
        Ok(altered)
    }

    /// Rejects invalid options and paths, except those that it had before an `FT.ALTER`.
    pub(super) fn check_options(&self, before: Option<&Self>) -> Result<(), SearchError> {
        let is_switch =
            |value: &&Vec<u8>| is_keyword(value, "ENABLE") || is_keyword(value, "DISABLE");
        let indexes_all =
            self.indexes_all.iter().find(|value| before.is_none() && !is_switch(value));
        let added = &self.attributes[before.map_or(0, |before| before.attributes.len())..];
        // An `FT.ALTER` may come from a primary or an AOF, whose paths must not be refused.
        let is_strict = self.is_json && before.is_none();
        if let Some(field) = added.iter().find(|it| is_strict && JsonPath::parse(&it.path).is_err())
        {
            return Err(SchemaError::InvalidJsonPath { path: field.path.clone() }.into());
        }
        let invalid = indexes_all.map(|value| [b"INDEXALL".to_vec(), value.clone()]);
        match invalid.or_else(|| added.iter().find_map(|field| field.invalid_option.clone())) {
            Some([option, value]) => Err(ArgumentError::InvalidValue { option, value }.into()),
            None => Ok(()),
        }
    }

    /// Limits the variants of query terms to one kind.
    pub(super) fn restrict_expansion(&mut self, expander: TermExpander) {
        self.expands_stems = expander == TermExpander::Stems;
        if expander != TermExpander::Synonyms {
            self.synonyms.clear();
        }
        for attribute in self.attributes.iter_mut().filter(|_| expander != TermExpander::Phonetics)
        {
            if let FieldType::Text { phonetic, .. } = &mut attribute.kind {
                *phonetic = None;
            }
        }
    }

    /// A copy without the filter.
    pub(super) fn unfiltered(&self) -> Self {
        Self { filter: None, ..self.clone() }
    }

    fn parse_option(
        &mut self,
        word: &[u8],
        arguments: &mut ArgReader<'_>,
    ) -> Result<(), SearchError> {
        const PLAIN: [&str; 6] =
            ["NOOFFSETS", "NOHL", "NOFIELDS", "NOFREQS", "MAXTEXTFIELDS", "SKIPINITIALSCAN"];
        if let Some(option) = PLAIN.into_iter().find(|option| is_keyword(word, option)) {
            self.options.push(option);
        } else if is_keyword(word, "ON") {
            let kind = arguments.value("ON")?;
            self.is_json = is_keyword(kind, "JSON");
            if !self.is_json && !is_keyword(kind, "HASH") {
                return Err(SchemaError::InvalidKeyType { name: kind.to_vec() }.into());
            }
        } else if is_keyword(word, "PREFIX") {
            self.prefixes = arguments.list("PREFIX")?.into_iter().map(<[u8]>::to_vec).collect();
        } else if is_keyword(word, "FILTER") {
            let text = arguments.value("FILTER")?;
            self.filter = Some((text.to_vec(), RowExpression::parse_stored(text)?));
        } else if is_keyword(word, "LANGUAGE") {
            let name = arguments.value("LANGUAGE")?;
            self.language = TextLanguage::from_name(name).ok_or(SchemaError::InvalidLanguage)?;
        } else if is_keyword(word, "LANGUAGE_FIELD") {
            self.language_field = Some(arguments.value("LANGUAGE_FIELD")?.to_vec());
        } else if is_keyword(word, "SCORE") {
            self.default_score = arguments.double("SCORE")?;
            if !(0.0..=1.0).contains(&self.default_score) {
                return Err(SchemaError::InvalidScore.into());
            }
        } else if is_keyword(word, "SCORE_FIELD") {
            self.score_field = Some(arguments.value("SCORE_FIELD")?.to_vec());
        } else if is_keyword(word, "PAYLOAD_FIELD") {
            self.payload_field = Some(arguments.value("PAYLOAD_FIELD")?.to_vec());
        } else if is_keyword(word, "STOPWORDS") {
            let words = arguments.list("STOPWORDS")?;
            let lower = |word: &[u8]| fold_text(&String::from_utf8_lossy(word));
            self.stop_words = Some(words.into_iter().map(lower).collect());
        } else if is_keyword(word, "INDEXALL") {
            self.indexes_all = Some(arguments.value("INDEXALL")?.to_vec());
        } else if is_keyword(word, "TEMPORARY") {
            self.idle_seconds_max = Some(arguments.number("TEMPORARY")?);
        } else {
            return Err(ArgumentError::Unknown { argument: word.to_vec() }.into());
        }
        Ok(())
    }

    /// Parses attributes up to the end of the arguments.
    fn add_attributes(&mut self, arguments: &mut ArgReader<'_>) -> Result<(), SearchError> {
        // Each name is compared with all before it, so parsing stops at the limit.
        while self.attributes.len() <= ATTRIBUTES_MAX
            && let Some(path) = arguments.next()
        {
            let name = if arguments.accept("AS") { arguments.value("AS")? } else { path };
            // Earlier releases stored paths of any length. The dry run rejects new ones.
            if self.is_json
                && JsonPath::parse_accepted(path).is_err_and(|error| !error.is_too_long())
            {
                return Err(SchemaError::InvalidJsonPath { path: path.to_vec() }.into());
            }
            // Tags of a JSON document are the elements of an array.
            let separator = if self.is_json { 0 } else { b',' };
            let mut attribute = FieldSchema::parse(path, name, separator, arguments)?;
            let keeps_case = matches!(
                attribute.kind,
                FieldType::Numeric | FieldType::Tag { is_case_sensitive: true, .. }
            );
            if let FieldType::Vector(params) = &mut attribute.kind {
                params.is_multi_value = self.is_json;
            }
            attribute.is_unnormalized |= attribute.is_sortable && (self.is_json || keeps_case);
            if self.attribute_index(name).is_some() {
                return Err(SchemaError::DuplicateField { field: name.to_vec() }.into());
            }
            self.attributes.push(attribute);
        }
        (self.scanned_attributes, self.unscanned_start) = (self.attributes.len(), None);
        let is_text = |attribute: &&FieldSchema| matches!(attribute.kind, FieldType::Text { .. });
        let texts = self.attributes.iter().filter(is_text).count();
        if self.attributes.len() > ATTRIBUTES_MAX
            || texts > TEXT_FIELDS_MAX && !self.options.contains(&"MAXTEXTFIELDS")
        {
            return Err(SchemaError::TooManyFields {
                texts_max: TEXT_FIELDS_MAX,
                fields_max: ATTRIBUTES_MAX,
            }
            .into());
        }
        Ok(())
    }

    /// Whether it equals another definition, or only adds attributes and synonyms to it. A cluster
    /// node may miss the drop between two definitions, and keeps its index only if this holds.
    pub(super) fn extends(&self, other: &Self) -> bool {
        let (args, known) = (self.args.as_args(), other.args.as_args());
        let keeps_synonyms = other.synonyms.iter().all(|(word, groups)| {
            let own = self.synonyms.get(word).map_or(&[][..], Vec::as_slice);
            groups.iter().all(|old| {
                own.iter().any(|new| new.name == old.name && (new.reindexes || !old.reindexes))
            })
        });
        // The first argument is the command name. Added ones may be options of the last attribute.
        known.len() <= args.len()
            && (1..known.len()).all(|at| known[at] == args[at])
            && self.attributes.starts_with(&other.attributes)
            && keeps_synonyms
    }

    /// The index of the attribute with this name.
    pub(super) fn attribute_index(&self, name: &[u8]) -> Option<usize> {
        self.attributes.iter().position(|attribute| attribute.name == name)
    }

    /// The field that a name refers to: the path of an attribute, or else the name itself.
    pub(super) fn field_path<'d>(&'d self, name: &'d [u8]) -> &'d [u8] {
        self.attribute_index(name).map_or(name, |number| &self.attributes[number].path)
    }

    /// The `TEXT` attribute with this name, or else with this path.
    pub(super) fn text_attribute(&self, name: &[u8]) -> Option<&FieldSchema> {
        let path = self.field_path(name);
        let is_text = |field: &&FieldSchema| matches!(field.kind, FieldType::Text { .. });
        let mut texts = self.attributes.iter().filter(is_text);
        texts
            .clone()
            .find(|field| field.name == name)
            .or_else(|| texts.find(|field| field.path == path))
    }

    /// Whether this key matches the prefixes of the index.
    pub(super) fn covers_key(&self, key: &[u8]) -> bool {
        self.prefixes.is_empty() || self.prefixes.iter().any(|prefix| key.starts_with(prefix))
    }

    pub(super) fn has_option(&self, option: &str) -> bool {
        self.options.contains(&option)
    }

    pub(super) fn is_stop_word(&self, word: &str) -> bool {
        match &self.stop_words {
            Some(words) => words.iter().any(|known| known == word),
            None => STOP_WORDS.contains(&word),
        }
    }

    /// Adds a term to a synonym group.
    pub(super) fn add_synonym(self: &mut Arc<Self>, group: &[u8], word: &[u8], reindexes: bool) {
        let word = fold_text(&String::from_utf8_lossy(word));
        let definition = Arc::make_mut(self);
        let groups = definition.synonyms.entry(word).or_default();
        match groups.iter_mut().find(|known| known.name == group) {
            Some(known) if known.reindexes || !reindexes => return,
            Some(known) => known.reindexes = true,
            None => groups.push(SynonymGroup { name: group.to_vec(), reindexes }),
        }
        definition.synonyms_version += u64::from(reindexes);
    }

    /// The synonym groups of a term.
    pub(super) fn synonym_groups(&self, word: &str) -> impl Iterator<Item = &[u8]> {
        self.synonyms.get(word).into_iter().flatten().map(|group| &group.name[..])
    }

    /// Whether any of these attributes uses stemming. `None` means all attributes.
    pub(super) fn has_stems(&self, scope: Option<&[usize]>) -> bool {
        let has =
            |at: &usize| matches!(self.attributes[*at].kind, FieldType::Text { stems: true, .. });
        self.expands_stems && scope.is_none_or(|scope| scope.iter().any(has))
    }

    /// Whether any vector attribute has an HNSW graph.
    pub(super) fn has_graph(&self) -> bool {
        let has =
            |kind: &FieldType| matches!(kind, FieldType::Vector(params) if params.has_graph());
        self.attributes.iter().any(|attribute| has(&attribute.kind))
    }

    /// Whether any text attribute uses phonetic matching.
    pub(super) fn has_phonetics(&self) -> bool {
        self.has_phonetics_in(None)
    }

    /// Whether any of these attributes uses phonetic matching. `None` means all attributes.
    pub(super) fn has_phonetics_in(&self, scope: Option<&[usize]>) -> bool {
        let has =
            |field: &FieldSchema| matches!(field.kind, FieldType::Text { phonetic: Some(_), .. });
        match scope {
            Some(scope) => scope.iter().any(|at| has(&self.attributes[*at])),
            None => self.attributes.iter().any(has),
        }
    }
}

/// Splits the arguments at these positions.
fn split_at(args: Args<'_>, starts: &[usize]) -> Vec<OwnedArgs> {
    let bounds = [&[0], starts, &[args.len()]].concat();
    bounds
        .windows(2)
        .map(|ends| (ends[0]..ends[1]).filter_map(|at| args.get(at)).collect())
        .collect()
}

impl FieldSchema {
    fn parse(
        path: &[u8],
        name: &[u8],
        separator: u8,
        arguments: &mut ArgReader<'_>,
    ) -> Result<Self, SearchError> {
        let kind = arguments.value("a field")?;
        let (mut range_epsilon, mut invalid_option) = (0.0, None);
        let kind = if is_keyword(kind, "TEXT") {
            FieldType::Text { weight: 1.0, stems: true, phonetic: None }
        } else if is_keyword(kind, "TAG") {
            FieldType::Tag { separator, is_case_sensitive: false }
        } else if is_keyword(kind, "NUMERIC") {
            FieldType::Numeric
        } else if is_keyword(kind, "GEO") {
            FieldType::Geo
        } else if is_keyword(kind, "VECTOR") {
            FieldType::Vector(parse_vector_params(
                arguments,
                &mut range_epsilon,
                &mut invalid_option,
            )?)
        } else if is_keyword(kind, "GEOSHAPE") {
            let is_flat = arguments.accept("FLAT");
            let _is_spherical = !is_flat && arguments.accept("SPHERICAL");
            FieldType::GeoShape { is_flat }
        } else {
            return Err(SchemaError::InvalidFieldType { field: name.to_vec() }.into());
        };
        let mut attribute = Self {
            path: path.to_vec(),
            name: name.to_vec(),
            kind,
            is_sortable: false,
            is_unnormalized: false,
            is_indexed: true,
            indexes_missing: false,
            indexes_empty: false,
            has_suffix_trie: false,
            range_epsilon,
            invalid_option,
        };
        while attribute.parse_option(arguments)? {}
        if attribute.is_sortable && matches!(attribute.kind, FieldType::Vector(_)) {
            return Err(SchemaError::SortableVector { field: name.to_vec() }.into());
        }
        Ok(attribute)
    }

    /// Consumes the next argument if it is an option.
    fn parse_option(&mut self, arguments: &mut ArgReader<'_>) -> Result<bool, SearchError> {
        match &mut self.kind {
            FieldType::Text { weight, stems, phonetic } => {
                if arguments.accept("WEIGHT") {
                    *weight = arguments.double("WEIGHT")?;
                    return Ok(true);
                }
                if arguments.accept("NOSTEM") {
                    *stems = false;
                    return Ok(true);
                }
                if arguments.accept("PHONETIC") {
                    let matcher = arguments.value("PHONETIC")?;
                    if !PHONETIC_MATCHERS.iter().any(|known| is_keyword(matcher, known)) {
                        self.invalid_option = Some([b"PHONETIC".to_vec(), matcher.to_vec()]);
                    }
                    *phonetic = Some(matcher.to_vec());
                    return Ok(true);
                }
            }
            FieldType::Tag { separator, is_case_sensitive } => {
                if arguments.accept("SEPARATOR") {
                    let [byte] = arguments.value("SEPARATOR")? else {
                        return Err(SchemaError::InvalidSeparator.into());
                    };
                    *separator = *byte;
                    return Ok(true);
                }
                if arguments.accept("CASESENSITIVE") {
                    *is_case_sensitive = true;
                    return Ok(true);
                }
            }
            _ => {}
        }
        let options = [
            ("SORTABLE", &mut self.is_sortable),
            ("UNF", &mut self.is_unnormalized),
            ("INDEXMISSING", &mut self.indexes_missing),
            ("INDEXEMPTY", &mut self.indexes_empty),
            ("WITHSUFFIXTRIE", &mut self.has_suffix_trie),
        ];
        for (word, flag) in options {
            if arguments.accept(word) {
                *flag = true;
                return Ok(true);
            }
        }
        let is_noindex = arguments.accept("NOINDEX");
        self.is_indexed &= !is_noindex;
        Ok(is_noindex)
    }
}

/// Parses `FLAT 6 TYPE FLOAT32 DIM 3 DISTANCE_METRIC L2`, after `VECTOR`.
fn parse_vector_params(
    arguments: &mut ArgReader<'_>,
    range_epsilon: &mut f32,
    invalid_option: &mut Option<[Vec<u8>; 2]>,
) -> Result<VectorParams, SearchError> {
    const ALGORITHMS: [&str; 3] = ["FLAT", "HNSW", "SVS-VAMANA"];
    let word = arguments.value("VECTOR")?;
    let algorithm = ALGORITHMS.into_iter().find(|algorithm| is_keyword(word, algorithm));
    let algorithm = algorithm.ok_or(VectorParamsError::UnknownAlgorithm)?;
    let (mut kind, mut dimensions, mut metric, mut hnsw) = (None, None, None, [16, 200, 10]);
    let words = arguments.list("VECTOR")?;
    let (pairs, []) = words.as_chunks::<2>() else {
        return Err(VectorParamsError::UnpairedValues.into());
    };
    for [name, value] in pairs {
        let integer = || std::str::from_utf8(value).ok().and_then(|text| text.parse::<u64>().ok());
        let invalid =
            || VectorParamsError::InvalidValue { name: name.to_vec(), value: value.to_vec() };
        if is_keyword(name, "TYPE") {
            kind = Some(VectorType::from_name(value).ok_or_else(invalid)?);
        } else if is_keyword(name, "DIM") {
            let number = integer().map(|number| number as usize);
            let number = number.filter(|number| (1..=DIMENSIONS_MAX).contains(number));
            dimensions = Some(number.ok_or_else(invalid)?);
        } else if is_keyword(name, "DISTANCE_METRIC") {
            metric = Some(DistanceMetric::from_name(value).ok_or_else(invalid)?);
        } else if is_keyword(name, "M") {
            hnsw[0] = integer().ok_or_else(invalid)?;
        } else if is_keyword(name, "EF_CONSTRUCTION") {
            hnsw[1] = integer().ok_or_else(invalid)?;
        } else if is_keyword(name, "EF_RUNTIME") {
            hnsw[2] = integer().ok_or_else(invalid)?;
        } else {
            // `SVS-VAMANA` is an HNSW graph here, so its options become those of that graph.
            let number = parse_f64(value).filter(|number| number.is_finite() && *number >= 0.0);
            match (name.to_ascii_uppercase().as_slice(), number) {
                (b"GRAPH_MAX_DEGREE", Some(degree)) => hnsw[0] = degree as u64 / 2,
                (b"CONSTRUCTION_WINDOW_SIZE", Some(size)) => hnsw[1] = size as u64,
                (b"SEARCH_WINDOW_SIZE", Some(size)) => hnsw[2] = size as u64,
                (b"EPSILON", Some(epsilon)) => *range_epsilon = (epsilon as f32).min(f32::MAX),
                (b"COMPRESSION", _) => {}
                (_, Some(_))
                    if VECTOR_MEMORY_OPTIONS.iter().any(|known| is_keyword(name, known)) => {}
                _ => *invalid_option = Some([name.to_vec(), value.to_vec()]),
            }
        }
    }
    let missing = |name| VectorParamsError::Missing { algorithm, name };
    Ok(VectorParams {
        algorithm,
        element_type: kind.ok_or_else(|| missing("TYPE"))?,
        dimensions: dimensions.ok_or_else(|| missing("DIM"))?,
        metric: metric.ok_or_else(|| missing("DISTANCE_METRIC"))?,
        hnsw,
        is_multi_value: false,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(line: &str) -> Result<IndexDefinition, SearchError> {
        let args: OwnedArgs = line.split(' ').map(str::as_bytes).collect();
        IndexDefinition::parse(args.as_args(), 1)
    }

    #[test]
    fn a_schema_with_all_options_is_parsed() {
        // With options in any order, other names, and a vector.
        let definition = parse(
            "FT.CREATE idx ON HASH PREFIX 2 a: b: LANGUAGE german STOPWORDS 0 SCHEMA t AS title \
             TEXT NOSTEM WEIGHT 5 SORTABLE UNF g TAG SEPARATOR ; INDEXMISSING SORTABLE v VECTOR \
             HNSW 8 TYPE FLOAT32 DIM 3 DISTANCE_METRIC COSINE M 40",
        )
        .unwrap();
        let text = FieldType::Text { weight: 5.0, stems: false, phonetic: None };
        assert_eq!(definition.attributes[0].kind, text);
        assert_eq!(definition.field_path(b"title"), b"t");
        assert!(definition.covers_key(b"b:1") && !definition.covers_key(b"c:1"));
        assert!(definition.attributes[1].indexes_missing && definition.attributes[1].is_sortable);
        let FieldType::Vector(params) = &definition.attributes[2].kind else { panic!() };
        assert_eq!((params.dimensions, params.hnsw[0]), (3, 40));
        assert!(!definition.is_stop_word("a"));
    }

    #[test]
    fn parsing_stops_at_the_limit_of_attributes() {
        // The invalid type after the first excess attribute is never read.
        let fields: String = (0..ATTRIBUTES_MAX).map(|at| format!(" f{at} TAG")).collect();
        assert!(parse(&format!("FT.CREATE idx SCHEMA{fields}")).is_ok());
        let error = parse(&format!("FT.CREATE idx SCHEMA{fields} a TAG b NOSUCH")).unwrap_err();
        assert!(error.to_string().contains("Schema is limited"), "{error}");
    }

    #[test]
    fn invalid_schemas_are_rejected() {
        // Each error line names the problem.
        for (line, words) in [
            ("FT.CREATE idx", "No schema found"),
            ("FT.CREATE idx SCHEMA", "missing"),
            ("FT.CREATE idx ON LIST SCHEMA a TEXT", "Invalid rule type"),
            ("FT.CREATE idx ON JSON SCHEMA $[ TEXT", "Invalid JSONPath"),
            ("FT.CREATE idx SCHEMA a TEXT a TAG", "Duplicate field"),
            ("FT.CREATE idx SCHEMA a NOSUCH", "Invalid field type"),
            ("FT.CREATE idx TEMPORARY x SCHEMA t TEXT", "TEMPORARY"),
            ("FT.CREATE idx SCHEMA v VECTOR SORT 0", "algorithm"),
            ("FT.CREATE idx SCHEMA v VECTOR FLAT 2 DIM 3", "TYPE"),
            ("FT.CREATE idx SCHEMA v VECTOR FLAT 2 DIM 0", "DIM: 0"),
            ("FT.CREATE idx SCHEMA v VECTOR FLAT 9 DIM 3", "VECTOR"),
        ] {
            let error = parse(line).unwrap_err().to_string();
            assert!(error.contains(words), "{line}: {error}");
        }
    }
}
