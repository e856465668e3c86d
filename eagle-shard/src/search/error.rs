//! The errors of search commands. Their `Display` output is the error line that clients get.
//!
//! Clients match on these lines, so they must not change, even where one has no `ERR` code or
//! misspells a word.

use std::fmt::{self, Display, Formatter};

use eagle_resp::Reply;

/// The error line of a search that exceeds its memory limit.
pub const SEARCH_OUT_OF_MEMORY: &str =
    "OOM the search needs more memory than 'maxmemory-clients' allows";
/// The error line for a name that is neither an index nor an alias.
pub(crate) const UNKNOWN_INDEX: &str = "Unknown index name";

/// Any error of a search command.
#[derive(Debug)]
pub(crate) enum SearchError {
    Argument(ArgumentError),
    Schema(SchemaError),
    VectorParams(VectorParamsError),
    Catalog(CatalogError),
    Option(OptionError),
    Query(QueryError),
    Expression(ExpressionError),
    Stage(StageError),
    Execution(ExecutionError),
    /// The error line that a shard of this or another node has sent.
    FromShard(String),
}

impl SearchError {
    /// Writes the error reply.
    pub(crate) fn write(&self, reply: &mut Reply<'_>) {
        reply.error_line(&self.to_string());
    }
}

impl Display for SearchError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Argument(error) => error.fmt(f),
            Self::Schema(error) => error.fmt(f),
            Self::VectorParams(error) => error.fmt(f),
            Self::Catalog(error) => error.fmt(f),
            Self::Option(error) => error.fmt(f),
            Self::Query(error) => error.fmt(f),
            Self::Expression(error) => error.fmt(f),
            Self::Stage(error) => error.fmt(f),
            Self::Execution(error) => error.fmt(f),
            Self::FromShard(line) => f.write_str(line),
        }
    }
}

impl From<SearchError> for String {
    fn from(error: SearchError) -> Self {
        error.to_string()
    }
}

/// Lets `?` convert each specific error to its variant of [`SearchError`].
macro_rules! convert_to_search_error {
    ($($error:ty => $variant:ident,)*) => {$(
        impl From<$error> for SearchError {
            fn from(error: $error) -> Self {
                Self::$variant(error)
            }
        }
    )*};
}

convert_to_search_error! {
    ArgumentError => Argument,
    SchemaError => Schema,
    VectorParamsError => VectorParams,
    CatalogError => Catalog,
    OptionError => Option,
    QueryError => Query,
    ExpressionError => Expression,
    StageError => Stage,
    ExecutionError => Execution,
}

/// An argument of any search command is missing or malformed.
#[derive(Debug)]
pub(crate) enum ArgumentError {
    Syntax,
    Unknown { argument: Vec<u8> },
    MissingKeyword { keyword: &'static str },
    MissingValue { option: &'static str },
    TooFewValues { option: &'static str, count: usize },
    UnpairedValues { option: &'static str },
    NotANumber { option: &'static str, value: Vec<u8> },
    InvalidValue { option: Vec<u8>, value: Vec<u8> },
    UnknownInClause { argument: Vec<u8>, clause: &'static str },
    Duplicate { option: Vec<u8> },
    Unsupported { option: &'static str, value: Vec<u8> },
}

impl Display for ArgumentError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax => f.write_str("ERR syntax error"),
            Self::Unknown { argument } => {
                write!(f, "ERR Unknown argument `{}`", argument.escape_ascii())
            }
            Self::UnknownInClause { argument, clause } => {
                write!(f, "ERR Unknown argument `{}` in {clause}", argument.escape_ascii())
            }
            Self::Duplicate { option } => {
                write!(f, "ERR Duplicate {} argument", option.escape_ascii())
            }
            Self::Unsupported { option, value } => {
                write!(f, "ERR {option} {} is not supported", value.escape_ascii())
            }
            Self::MissingKeyword { keyword } => write!(f, "ERR {keyword} is expected"),
            Self::MissingValue { option } => {
                write!(f, "ERR Bad arguments for {option}: a value is missing")
            }
            Self::TooFewValues { option, count } => {
                write!(f, "ERR Bad arguments for {option}: expected {count} values")
            }
            Self::UnpairedValues { option } => {
                write!(f, "ERR Bad arguments for {option}: pairs are expected")
            }
            Self::NotANumber { option, value } => write!(
                f,
                "ERR Bad arguments for {option}: could not convert `{}`",
                value.escape_ascii()
            ),
            Self::InvalidValue { option, value } => write!(
                f,
                "ERR Invalid value for {}: {}",
                option.escape_ascii(),
                value.escape_ascii()
            ),
        }
    }
}

/// An invalid index definition in `FT.CREATE` or `FT.ALTER`.
#[derive(Debug)]
pub(crate) enum SchemaError {
    MissingSchema,
    MissingFields,
    MissingSchemaAdd,
    NoFieldsToAdd,
    InvalidKeyType { name: Vec<u8> },
    InvalidLanguage,
    InvalidScore,
    InvalidJsonPath { path: Vec<u8> },
    DuplicateField { field: Vec<u8> },
    InvalidFieldType { field: Vec<u8> },
    SortableVector { field: Vec<u8> },
    InvalidSeparator,
    TooManyFields { texts_max: usize, fields_max: usize },
    ArgumentTooLong { max: usize },
    NotStorable,
}

impl Display for SchemaError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::MissingSchema => f.write_str("ERR No schema found"),
            Self::MissingFields => f.write_str("ERR Fields arguments are missing"),
            Self::MissingSchemaAdd => f.write_str("ERR ALTER must be followed by SCHEMA ADD"),
            Self::NoFieldsToAdd => f.write_str("ERR No fields provided"),
            Self::InvalidKeyType { name } => {
                write!(f, "ERR Invalid rule type: {}", name.escape_ascii())
            }
            Self::InvalidLanguage => f.write_str("ERR Invalid language"),
            Self::InvalidScore => f.write_str("ERR Invalid score"),
            Self::InvalidJsonPath { path } => {
                write!(f, "ERR Invalid JSONPath `{}`", path.escape_ascii())
            }
            Self::DuplicateField { field } => {
                write!(f, "ERR Duplicate field in schema - {}", field.escape_ascii())
            }
            Self::InvalidFieldType { field } => {
                write!(f, "ERR Invalid field type for field `{}`", field.escape_ascii())
            }
            Self::SortableVector { field } => {
                write!(f, "ERR Vector field `{}` cannot be SORTABLE", field.escape_ascii())
            }
            Self::InvalidSeparator => f.write_str("ERR Tag separator must be a single character"),
            Self::TooManyFields { texts_max, fields_max } => write!(
                f,
                "ERR Schema is limited to {texts_max} TEXT fields without MAXTEXTFIELDS. Schema is \
                 limited to {fields_max} fields"
            ),
            Self::ArgumentTooLong { max } => {
                write!(f, "ERR An argument of the index has more than {max} bytes")
            }
            Self::NotStorable => f.write_str("ERR The index definition cannot be stored"),
        }
    }
}

/// Invalid parameters of a `VECTOR` field.
#[derive(Debug)]
pub(crate) enum VectorParamsError {
    UnknownAlgorithm,
    UnpairedValues,
    InvalidValue { name: Vec<u8>, value: Vec<u8> },
    Missing { algorithm: &'static str, name: &'static str },
}

impl Display for VectorParamsError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnknownAlgorithm => {
                f.write_str("ERR Bad arguments for vector similarity algorithm: use FLAT or HNSW")
            }
            Self::UnpairedValues => {
                f.write_str("ERR Bad number of arguments for vector similarity index")
            }
            Self::InvalidValue { name, value } => write!(
                f,
                "ERR Bad arguments for vector similarity {}: {}",
                name.escape_ascii(),
                value.escape_ascii()
            ),
            Self::Missing { algorithm, name } => write!(
                f,
                "ERR Missing mandatory parameter: cannot create {algorithm} index without \
                 {name}"
            ),
        }
    }
}

/// A name or setting that the catalog (the node's index definitions and settings) lacks, has
/// already, or rejects.
#[derive(Debug)]
pub(crate) enum CatalogError {
    InvalidAliasTarget,
    UnknownIndex,
    /// Queries report an unknown index with its name.
    NoSuchIndex {
        name: Vec<u8>,
    },
    IndexExists,
    NameIsAlias,
    AliasExists,
    UnknownAlias,
    UnknownSetting,
    InvalidChoice {
        setting: &'static str,
        words: &'static [&'static str],
    },
    UnknownDictionary {
        name: Vec<u8>,
    },
    InvalidDialect,
    /// A stored catalog is corrupted. The text follows the name of the file, and is no reply.
    ChecksumMismatch,
}

impl Display for CatalogError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::InvalidAliasTarget => {
                f.write_str("Unknown index name (or name is an alias itself)")
            }
            Self::UnknownIndex => f.write_str(UNKNOWN_INDEX),
            Self::NoSuchIndex { name } => write!(f, "ERR {}: no such index", name.escape_ascii()),
            Self::IndexExists => f.write_str("Index already exists"),
            Self::NameIsAlias => f.write_str("ERR An alias of this name exists already"),
            Self::AliasExists => f.write_str("Alias already exists"),
            Self::UnknownAlias => f.write_str("Alias does not exist"),
            Self::UnknownSetting => f.write_str("ERR No such option"),
            Self::InvalidChoice { setting, words } => {
                write!(f, "ERR Invalid {setting} value: use {}", words.join(" or "))
            }
            Self::UnknownDictionary { name } => {
                write!(f, "ERR Dict does not exist: {}", name.escape_ascii())
            }
            Self::InvalidDialect => {
                f.write_str("ERR Default dialect version must be between 1 and 4")
            }
            Self::ChecksumMismatch => f.write_str("its checksum does not match"),
        }
    }
}

/// An invalid option of a command that reads an index.
#[derive(Debug)]
pub(crate) enum OptionError {
    UnpairedParameters,
    UnknownScorer { name: Vec<u8> },
    UnknownLanguage,
    InvalidDialect,
    InvalidTanhFactor { max: u32 },
    InvalidFilterRange,
    UnknownFilterField { option: &'static str, field: Vec<u8> },
    LimitTooLarge { max: usize },
    OffsetTooLarge { max: usize },
    OffsetWithoutCount,
    MissingDialect,
    DuplicateParameter { name: Vec<u8> },
    MultipleSorts,
    UnknownSortField { name: Vec<u8> },
    MissingReturnName,
    UnknownSnippetField { name: Vec<u8> },
    SnippetsOfJsonRoot,
    TooManySnippetPatterns { max: usize },
    SnippetsWithoutOffsets,
    ExplainWithoutScores,
    UnknownFusionMethod { name: Vec<u8> },
    MissingProfileQuery,
    InvalidCursorId,
    InvalidEditDistance,
    MissingIncludeOrExclude,
}

impl Display for OptionError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::UnpairedParameters => {
                f.write_str("ERR Parameters must be specified in PARAM VALUE pairs")
            }
            Self::UnknownScorer { name } => write!(f, "ERR No such scorer {}", name.escape_ascii()),
            Self::UnknownLanguage => f.write_str("ERR No such language"),
            Self::InvalidDialect => {
                f.write_str("ERR DIALECT requires a non negative integer >=1 and <= 4")
            }
            Self::InvalidTanhFactor { max } => {
                write!(f, "ERR BM25STD_TANH_FACTOR must be between 1 and {max} inclusive")
            }
            Self::InvalidFilterRange => f.write_str("ERR Bad range for FILTER"),
            Self::UnknownFilterField { option, field } => {
                write!(f, "ERR Unknown field for {option}: {}", field.escape_ascii())
            }
            Self::LimitTooLarge { max } => write!(f, "ERR LIMIT exceeds maximum of {max}"),
            Self::OffsetTooLarge { max } => write!(f, "ERR OFFSET exceeds maximum of {max}"),
            Self::OffsetWithoutCount => {
                f.write_str("ERR The `offset` of the LIMIT must be 0 when `num` is 0")
            }
            Self::MissingDialect => f.write_str("ERR Need an argument for DIALECT"),
            Self::DuplicateParameter { name } => {
                write!(f, "ERR Duplicate parameter `{}`", name.escape_ascii())
            }
            Self::MultipleSorts => f.write_str("ERR Multiple SORTBY steps are not allowed"),
            Self::UnknownSortField { name } => {
                write!(f, "ERR Property `{}` not loaded nor in schema", name.escape_ascii())
            }
            Self::MissingReturnName => {
                f.write_str("ERR RETURN path AS name - must be accompanied with NAME")
            }
            Self::UnknownSnippetField { name } => {
                write!(f, "ERR Property `{}` is not in schema", name.escape_ascii())
            }
            Self::SnippetsOfJsonRoot => f.write_str(
                "ERR HIGHLIGHT/SUMMARIZE is not supported with JSON indexes, unless RETURN names \
                 the attributes",
            ),
            Self::TooManySnippetPatterns { max } => write!(
                f,
                "ERR HIGHLIGHT/SUMMARIZE is limited to {max} prefixes, wildcards and fuzzy terms"
            ),
            Self::SnippetsWithoutOffsets => f.write_str(
                "ERR Cannot use highlight/summarize because NOOFSETS was specified at index \
                 level",
            ),
            Self::ExplainWithoutScores => {
                f.write_str("ERR EXPLAINSCORE must be accompanied with WITHSCORES")
            }
            Self::UnknownFusionMethod { name } => {
                write!(f, "ERR Unknown COMBINE method `{}`", name.escape_ascii())
            }
            Self::MissingProfileQuery => f.write_str("ERR The QUERY keyword is expected"),
            Self::InvalidCursorId => f.write_str("ERR Bad cursor ID"),
            Self::InvalidEditDistance => f.write_str(
                "ERR invalid distance given, distance must be a natural number between 1 to 4",
            ),
            Self::MissingIncludeOrExclude => {
                f.write_str("ERR bad format, exclude/include operation was not given")
            }
        }
    }
}

/// An invalid query.
#[derive(Debug)]
pub(crate) enum QueryError {
    Syntax { offset: usize, near: String, hint: Option<SyntaxHint> },
    TooManyTerms { max: usize },
    TooLong { max: usize },
    TooDeep,
    UnknownParameter { name: Vec<u8> },
    UnknownField { offset: usize, field: Vec<u8> },
    MissingFieldOption { function: &'static str, field: Vec<u8>, option: &'static str },
    InvalidGeoUnit { unit: Vec<u8> },
    InvalidGeoFilter { part: &'static str },
    NegativeRadius,
    NoPhonetics,
    UnknownVectorOption { option: Vec<u8> },
    DuplicateVectorOption { option: Vec<u8> },
    DistanceNameInSchema { name: Vec<u8> },
    DuplicateDistanceName { name: Vec<u8> },
    InvalidShape { text: Vec<u8> },
    NotAVectorField { field: Vec<u8> },
    WrongVectorSize { actual: usize, expected: usize },
    InvalidKnnCount,
    InvalidKnnOption { option: Vec<u8>, value: Vec<u8> },
    InvalidAttribute { name: String },
    InvalidAttributeValue { name: String, value: Vec<u8> },
}

impl Display for QueryError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax { offset, near, hint } => {
                write!(f, "ERR Syntax error at offset {offset} near {near}")?;
                hint.map_or(Ok(()), |hint| write!(f, ": {hint}"))
            }
            Self::TooManyTerms { max } => write!(f, "ERR The query has more than {max} terms"),
            Self::TooLong { max } => {
                write!(f, "ERR The query has more than {max} bytes with its parameters")
            }
            Self::TooDeep => f.write_str("ERR The query is nested too deeply"),
            Self::UnknownParameter { name } => {
                write!(f, "ERR No such parameter `{}`", name.escape_ascii())
            }
            Self::UnknownField { offset, field } => {
                write!(f, "ERR Unknown field at offset {offset} near {}", field.escape_ascii())
            }
            Self::MissingFieldOption { function, field, option } => write!(
                f,
                "ERR '{function}' requires field '{}' to be defined with '{option}'",
                field.escape_ascii()
            ),
            Self::InvalidGeoUnit { unit } => {
                write!(f, "ERR Invalid GeoFilter unit: {}", unit.escape_ascii())
            }
            Self::InvalidGeoFilter { part } => write!(f, "ERR Invalid GeoFilter {part}"),
            Self::NoPhonetics => f.write_str("ERR field does not support phonetics"),
            Self::UnknownVectorOption { option } => write!(
                f,
                "ERR Invalid option `{}` (Error parsing vector similarity parameters)",
                option.escape_ascii()
            ),
            Self::DuplicateVectorOption { option } => {
                write!(f, "ERR Field was specified twice: {}", option.escape_ascii())
            }
            Self::DistanceNameInSchema { name } => {
                write!(f, "ERR Property `{}` already exists in schema", name.escape_ascii())
            }
            Self::DuplicateDistanceName { name } => {
                write!(f, "ERR Property `{}` specified more than once", name.escape_ascii())
            }
            Self::NegativeRadius => f.write_str("ERR Invalid radius: it must not be negative"),
            Self::InvalidShape { text } => {
                write!(f, "ERR Error parsing shape: {}", text.escape_ascii())
            }
            Self::NotAVectorField { field } => {
                write!(f, "ERR Expected a VECTOR field: {}", field.escape_ascii())
            }
            Self::WrongVectorSize { actual, expected } => write!(
                f,
                "ERR Error parsing vector similarity query: query vector blob size ({actual}) \
                 does not match index's expected size ({expected})."
            ),
            Self::InvalidKnnCount => {
                f.write_str("ERR Invalid K: it must be a non-negative integer")
            }
            Self::InvalidKnnOption { option, value } => write!(
                f,
                "ERR Invalid value for `{}`: {}",
                option.escape_ascii(),
                value.escape_ascii()
            ),
            Self::InvalidAttribute { name } => write!(f, "ERR Invalid attribute {name}"),
            Self::InvalidAttributeValue { name, value } => {
                write!(f, "ERR Invalid value for `{name}`: {}", value.escape_ascii())
            }
        }
    }
}

/// What a query lacks at the position of a syntax error.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SyntaxHint {
    IndexEmpty,
    TextField,
    NumericField,
    Number,
    ShapeRelation,
    Dialect2,
}

impl Display for SyntaxHint {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::IndexEmpty => f.write_str(
                "Use `INDEXEMPTY` in field creation in order to index and query for empty \
                 strings",
            ),
            Self::TextField => f.write_str("expected a TEXT field"),
            Self::NumericField => f.write_str("expected a NUMERIC field"),
            Self::Dialect2 => f.write_str("this syntax needs DIALECT 2"),
            Self::Number => f.write_str("expected a number"),
            Self::ShapeRelation => f.write_str("expected WITHIN, CONTAINS, INTERSECTS or DISJOINT"),
        }
    }
}

/// An invalid expression of `APPLY` or `FILTER`.
#[derive(Debug)]
pub(crate) enum ExpressionError {
    Syntax { offset: usize, near: String },
    TooLong { max: usize },
    TooDeep,
    UnknownFunction { name: String },
    UnsupportedFunction { name: &'static str },
    WrongArity { name: String, arity: [usize; 2], count: usize },
}

impl Display for ExpressionError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::Syntax { offset, near } => {
                write!(f, "ERR Syntax error at offset {offset} near '{near}'")
            }
            Self::TooLong { max } => write!(f, "ERR The expressions have more than {max} bytes"),
            Self::TooDeep => f.write_str("ERR The expression is nested too deeply"),
            Self::UnknownFunction { name } => write!(f, "ERR Unknown function name '{name}'"),
            Self::UnsupportedFunction { name } => {
                write!(f, "ERR Function '{name}' is not supported")
            }
            Self::WrongArity { name, arity: [min, max], count } if min == max => {
                write!(f, "ERR Function '{name}' expects {min} arguments, but got {count}")
            }
            Self::WrongArity { name, arity: [min, max], count } => write!(
                f,
                "ERR Function '{name}' expects between {min} and {max} arguments, but got {count}"
            ),
        }
    }
}

/// An invalid stage of an aggregation pipeline.
#[derive(Debug)]
pub(crate) enum StageError {
    MissingApplyName,
    InvalidSortKey { key: Vec<u8> },
    TooMany { stages_max: usize, groupings_max: usize },
    UnknownReducer { name: Vec<u8> },
    InvalidReducerArguments { name: Vec<u8> },
    CountWithArguments,
    InvalidQuantile,
    InvalidResolution,
    SampleTooLarge,
    RepeatedSort,
    ZeroValue { option: &'static str },
    LoadAfterGroup,
    InvalidLoadCount,
    InvalidLoadAlias { is_alias: bool },
    DuplicateProperty { name: Vec<u8> },
    UnknownGroupKey { name: Vec<u8> },
    UnknownReducerInput { name: Vec<u8> },
    UnknownSortKey { name: Vec<u8> },
    UnknownOperand { name: Vec<u8> },
}

impl Display for StageError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::MissingApplyName => f.write_str("ERR AS needs argument"),
            Self::InvalidSortKey { key } => write!(
                f,
                "ERR MISSING ASC or DESC after sort field ({}): a property begins with @",
                key.escape_ascii()
            ),
            Self::TooMany { stages_max, groupings_max } => write!(
                f,
                "ERR The pipeline is limited to {stages_max} steps, of which {groupings_max} \
                 may be GROUPBY"
            ),
            Self::UnknownReducer { name } => {
                write!(f, "ERR No such reducer: {}", name.escape_ascii())
            }
            Self::InvalidReducerArguments { name } => {
                write!(f, "ERR Bad arguments for {}", name.escape_ascii())
            }
            Self::CountWithArguments => f.write_str("ERR Count accepts 0 values only"),
            Self::InvalidQuantile => f.write_str("ERR Percentage must be between 0.0 and 1.0"),
            Self::InvalidResolution => f.write_str("ERR Invalid resolution"),
            Self::SampleTooLarge => f.write_str("ERR Sample size too large"),
            Self::RepeatedSort => f.write_str(
                "ERR Multiple SORTBY steps are not allowed. Sort multiple fields in a single step",
            ),
            Self::ZeroValue { option } => {
                write!(f, "ERR Bad arguments for {option}: Value is outside acceptable bounds")
            }
            Self::LoadAfterGroup => {
                f.write_str("ERR LOAD cannot be applied after projectors or reducers")
            }
            Self::InvalidLoadCount => {
                f.write_str("ERR Bad arguments for LOAD: Expected number of fields or `*`")
            }
            Self::InvalidLoadAlias { is_alias } => f.write_str(match is_alias {
                true => "ERR Alias for LOAD cannot be `AS`",
                false => "ERR LOAD path AS name - must be accompanied with NAME",
            }),
            Self::DuplicateProperty { name } => {
                write!(f, "ERR Property `{}` specified more than once", name.escape_ascii())
            }
            Self::UnknownGroupKey { name } => {
                write!(f, "ERR No such property `{}`", name.escape_ascii())
            }
            Self::UnknownReducerInput { name } => {
                write!(f, "ERR Property is not loaded: '{}'", name.escape_ascii())
            }
            Self::UnknownSortKey { name } => {
                write!(f, "ERR Property `{}` not loaded nor in schema", name.escape_ascii())
            }
            Self::UnknownOperand { name } => {
                write!(f, "ERR Property `{}` not loaded nor in pipeline", name.escape_ascii())
            }
        }
    }
}

/// A valid request that fails while it runs.
#[derive(Clone, Debug)]
pub(crate) enum ExecutionError {
    OutOfMemory,
    CursorsOutOfMemory,
    TooManyCursors,
    FormatTooLarge {
        max: usize,
    },
    TimedOut,
    /// The shard has dropped its part of a search, such as when its next step was not requested in
    /// time.
    UnknownTask,
    IndexDropped,
    UnknownField,
    NotATagField,
    NoCursorToRead,
    NoCursorToDelete,
    MalformedResponse,
    TooManyCombinations {
        max: usize,
    },
    MissingValue {
        name: Vec<u8>,
    },
    NonNumericOperand,
    NotANumber {
        text: Vec<u8>,
    },
    NotAText {
        function: &'static str,
        position: usize,
    },
    UnfinishedFormat,
    UnknownFormatSpecifier,
    TooFewFormatArguments,
}

impl ExecutionError {
    /// The error for a text that is no number. It quotes only the start of a long one.
    pub(crate) fn not_a_number(text: &[u8]) -> Self {
        Self::NotANumber { text: text[..text.len().min(100)].to_vec() }
    }
}

impl Display for ExecutionError {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        match self {
            Self::OutOfMemory => f.write_str(SEARCH_OUT_OF_MEMORY),
            Self::CursorsOutOfMemory => {
                f.write_str("OOM open cursors would take more than half of 'maxmemory-clients'")
            }
            Self::TooManyCursors => f.write_str("ERR too many open cursors"),
            Self::FormatTooLarge { max } => {
                write!(f, "ERR The arguments of function 'format' have more than {max} bytes")
            }
            Self::TimedOut => f.write_str("ERR Timeout limit was reached"),
            Self::UnknownTask => f.write_str("ERR The search was given up"),
            Self::IndexDropped => f.write_str("ERR The index was dropped"),
            Self::UnknownField => f.write_str("ERR No such field"),
            Self::NotATagField => f.write_str("ERR Not a tag field"),
            Self::NoCursorToRead => f.write_str("ERR Cursor not found"),
            Self::NoCursorToDelete => f.write_str("ERR Cursor does not exist"),
            Self::MalformedResponse => f.write_str("ERR A shard has sent a malformed result"),
            Self::TooManyCombinations { max } => {
                write!(f, "ERR The arrays of a row have more than {max} combinations for GROUPBY")
            }
            Self::MissingValue { name } => write!(
                f,
                "ERR Could not find the value for a parameter name, consider using EXISTS if \
                 applicable for {}",
                name.escape_ascii()
            ),
            Self::NonNumericOperand => f.write_str("ERR Could not convert value to a number"),
            Self::NotANumber { text } => {
                write!(f, "ERR Error converting string '{}' to number", text.escape_ascii())
            }
            Self::NotAText { function, position } => write!(
                f,
                "ERR Invalid type for argument {position} in function '{function}': expected a \
                 string"
            ),
            Self::UnfinishedFormat => f.write_str("ERR Bad format string!"),
            Self::UnknownFormatSpecifier => f.write_str("ERR Unknown format specifier passed"),
            Self::TooFewFormatArguments => f.write_str("ERR Not enough arguments for format"),
        }
    }
}

#[cfg(test)]
mod tests {
    use eagle_resp::Protocol;

    use super::*;

    fn reply(error: impl Into<SearchError>) -> String {
        let mut out = Vec::new();
        error.into().write(&mut Reply::new(&mut out, Protocol::Resp2));
        String::from_utf8(out).unwrap()
    }

    #[test]
    fn a_reply_is_one_line_whatever_the_client_has_sent() {
        // Names are escaped. The text near a syntax error is not, so its line breaks become spaces.
        let unknown = ArgumentError::Unknown { argument: b"a\r\n\xff".to_vec() };
        assert_eq!(reply(unknown), "-ERR Unknown argument `a\\r\\n\\xff`\r\n");
        let hint = Some(SyntaxHint::Number);
        let syntax = QueryError::Syntax { offset: 3, near: "x\ny".to_owned(), hint };
        assert_eq!(reply(syntax), "-ERR Syntax error at offset 3 near x y: expected a number\r\n");
    }
}
