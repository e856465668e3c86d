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
#[derive(Debug, thiserror::Error)]
pub(crate) enum SearchError {
    #[error("{0}")]
    Argument(ArgumentError),
    #[error("{0}")]
    Schema(SchemaError),
    #[error("{0}")]
    VectorParams(VectorParamsError),
    #[error("{0}")]
    Catalog(CatalogError),
    #[error("{0}")]
    Option(OptionError),
    #[error("{0}")]
    Query(QueryError),
    #[error("{0}")]
    Expression(ExpressionError),
    #[error("{0}")]
    Stage(StageError),
    #[error("{0}")]
    Execution(ExecutionError),
    /// The error line that a shard of this or another node has sent.
    #[error("{0}")]
    FromShard(String),
}

impl SearchError {
    /// Writes the error reply.
    pub(crate) fn write(&self, reply: &mut Reply<'_>) {
        reply.error_line(&self.to_string());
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
#[derive(Debug, thiserror::Error)]
pub(crate) enum ArgumentError {
    #[error("ERR syntax error")]
    Syntax,
    #[error("ERR Unknown argument `{}`", .argument.escape_ascii())]
    Unknown { argument: Vec<u8> },
    #[error("ERR {keyword} is expected")]
    MissingKeyword { keyword: &'static str },
    #[error("ERR Bad arguments for {option}: a value is missing")]
    MissingValue { option: &'static str },
    #[error("ERR Bad arguments for {option}: expected {count} values")]
    TooFewValues { option: &'static str, count: usize },
    #[error("ERR Bad arguments for {option}: pairs are expected")]
    UnpairedValues { option: &'static str },
    #[error("ERR Bad arguments for {option}: could not convert `{}`", .value.escape_ascii())]
    NotANumber { option: &'static str, value: Vec<u8> },
    #[error("ERR Invalid value for {}: {}", .option.escape_ascii(), .value.escape_ascii())]
    InvalidValue { option: Vec<u8>, value: Vec<u8> },
    #[error("ERR Unknown argument `{}` in {clause}", .argument.escape_ascii())]
    UnknownInClause { argument: Vec<u8>, clause: &'static str },
    #[error("ERR Duplicate {} argument", .option.escape_ascii())]
    Duplicate { option: Vec<u8> },
    #[error("ERR {option} {} is not supported", .value.escape_ascii())]
    Unsupported { option: &'static str, value: Vec<u8> },
}

/// An invalid index definition in `FT.CREATE` or `FT.ALTER`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SchemaError {
    #[error("ERR No schema found")]
    MissingSchema,
    #[error("ERR Fields arguments are missing")]
    MissingFields,
    #[error("ERR ALTER must be followed by SCHEMA ADD")]
    MissingSchemaAdd,
    #[error("ERR No fields provided")]
    NoFieldsToAdd,
    #[error("ERR Invalid rule type: {}", .name.escape_ascii())]
    InvalidKeyType { name: Vec<u8> },
    #[error("ERR Invalid language")]
    InvalidLanguage,
    #[error("ERR Invalid score")]
    InvalidScore,
    #[error("ERR Invalid JSONPath `{}`", .path.escape_ascii())]
    InvalidJsonPath { path: Vec<u8> },
    #[error("ERR Duplicate field in schema - {}", .field.escape_ascii())]
    DuplicateField { field: Vec<u8> },
    #[error("ERR Invalid field type for field `{}`", .field.escape_ascii())]
    InvalidFieldType { field: Vec<u8> },
    #[error("ERR Vector field `{}` cannot be SORTABLE", .field.escape_ascii())]
    SortableVector { field: Vec<u8> },
    #[error("ERR Tag separator must be a single character")]
    InvalidSeparator,
    #[error(
        "ERR Schema is limited to {texts_max} TEXT fields without MAXTEXTFIELDS. Schema is limited \
         to {fields_max} fields"
    )]
    TooManyFields { texts_max: usize, fields_max: usize },
    #[error("ERR An argument of the index has more than {max} bytes")]
    ArgumentTooLong { max: usize },
    #[error("ERR The index definition cannot be stored")]
    NotStorable,
}

/// Invalid parameters of a `VECTOR` field.
#[derive(Debug, thiserror::Error)]
pub(crate) enum VectorParamsError {
    #[error("ERR Bad arguments for vector similarity algorithm: use FLAT or HNSW")]
    UnknownAlgorithm,
    #[error("ERR Bad number of arguments for vector similarity index")]
    UnpairedValues,
    #[error(
        "ERR Bad arguments for vector similarity {}: {}",
        .name.escape_ascii(),
        .value.escape_ascii()
    )]
    InvalidValue { name: Vec<u8>, value: Vec<u8> },
    #[error("ERR Missing mandatory parameter: cannot create {algorithm} index without {name}")]
    Missing { algorithm: &'static str, name: &'static str },
}

/// A name or setting that the catalog (the node's index definitions and settings) lacks, has
/// already, or rejects.
#[derive(Debug, thiserror::Error)]
pub(crate) enum CatalogError {
    #[error("Unknown index name (or name is an alias itself)")]
    InvalidAliasTarget,
    #[error("{UNKNOWN_INDEX}")]
    UnknownIndex,
    /// Queries report an unknown index with its name.
    #[error("ERR {}: no such index", .name.escape_ascii())]
    NoSuchIndex { name: Vec<u8> },
    #[error("Index already exists")]
    IndexExists,
    #[error("ERR An alias of this name exists already")]
    NameIsAlias,
    #[error("Alias already exists")]
    AliasExists,
    #[error("Alias does not exist")]
    UnknownAlias,
    #[error("ERR No such option")]
    UnknownSetting,
    #[error("ERR Invalid {setting} value: use {}", .words.join(" or "))]
    InvalidChoice { setting: &'static str, words: &'static [&'static str] },
    #[error("ERR Dict does not exist: {}", .name.escape_ascii())]
    UnknownDictionary { name: Vec<u8> },
    #[error("ERR Default dialect version must be between 1 and 4")]
    InvalidDialect,
    /// A stored catalog is corrupted. The text follows the name of the file, and is no reply.
    #[error("its checksum does not match")]
    ChecksumMismatch,
}

/// An invalid option of a command that reads an index.
#[derive(Debug, thiserror::Error)]
pub(crate) enum OptionError {
    #[error("ERR Parameters must be specified in PARAM VALUE pairs")]
    UnpairedParameters,
    #[error("ERR No such scorer {}", .name.escape_ascii())]
    UnknownScorer { name: Vec<u8> },
    #[error("ERR No such language")]
    UnknownLanguage,
    #[error("ERR DIALECT requires a non negative integer >=1 and <= 4")]
    InvalidDialect,
    #[error("ERR BM25STD_TANH_FACTOR must be between 1 and {max} inclusive")]
    InvalidTanhFactor { max: u32 },
    #[error("ERR Bad range for FILTER")]
    InvalidFilterRange,
    #[error("ERR Unknown field for {option}: {}", .field.escape_ascii())]
    UnknownFilterField { option: &'static str, field: Vec<u8> },
    #[error("ERR LIMIT exceeds maximum of {max}")]
    LimitTooLarge { max: usize },
    #[error("ERR OFFSET exceeds maximum of {max}")]
    OffsetTooLarge { max: usize },
    #[error("ERR The `offset` of the LIMIT must be 0 when `num` is 0")]
    OffsetWithoutCount,
    #[error("ERR Need an argument for DIALECT")]
    MissingDialect,
    #[error("ERR Duplicate parameter `{}`", .name.escape_ascii())]
    DuplicateParameter { name: Vec<u8> },
    #[error("ERR Multiple SORTBY steps are not allowed")]
    MultipleSorts,
    #[error("ERR Property `{}` not loaded nor in schema", .name.escape_ascii())]
    UnknownSortField { name: Vec<u8> },
    #[error("ERR RETURN path AS name - must be accompanied with NAME")]
    MissingReturnName,
    #[error("ERR Property `{}` is not in schema", .name.escape_ascii())]
    UnknownSnippetField { name: Vec<u8> },
    #[error(
        "ERR HIGHLIGHT/SUMMARIZE is not supported with JSON indexes, unless RETURN names the \
         attributes"
    )]
    SnippetsOfJsonRoot,
    #[error("ERR HIGHLIGHT/SUMMARIZE is limited to {max} prefixes, wildcards and fuzzy terms")]
    TooManySnippetPatterns { max: usize },
    #[error("ERR Cannot use highlight/summarize because NOOFSETS was specified at index level")]
    SnippetsWithoutOffsets,
    #[error("ERR EXPLAINSCORE must be accompanied with WITHSCORES")]
    ExplainWithoutScores,
    #[error("ERR Unknown COMBINE method `{}`", .name.escape_ascii())]
    UnknownFusionMethod { name: Vec<u8> },
    #[error("ERR The QUERY keyword is expected")]
    MissingProfileQuery,
    #[error("ERR Bad cursor ID")]
    InvalidCursorId,
    #[error("ERR invalid distance given, distance must be a natural number between 1 to 4")]
    InvalidEditDistance,
    #[error("ERR bad format, exclude/include operation was not given")]
    MissingIncludeOrExclude,
}

/// An invalid query.
#[derive(Debug, thiserror::Error)]
pub(crate) enum QueryError {
    #[error(
        "Syntax error at offset {offset} near {near}{}",
        .hint.map(|hint| format!(": {hint}")).unwrap_or_default()
    )]
    Syntax { offset: usize, near: String, hint: Option<SyntaxHint> },
    #[error("ERR The query has more than {max} terms")]
    TooManyTerms { max: usize },
    #[error("ERR The query has more than {max} bytes with its parameters")]
    TooLong { max: usize },
    #[error("ERR The query is nested too deeply")]
    TooDeep,
    #[error("ERR No such parameter `{}`", .name.escape_ascii())]
    UnknownParameter { name: Vec<u8> },
    #[error("ERR Unknown field at offset {offset} near {}", .field.escape_ascii())]
    UnknownField { offset: usize, field: Vec<u8> },
    #[error(
        "ERR '{function}' requires field '{}' to be defined with '{option}'",
        .field.escape_ascii()
    )]
    MissingFieldOption { function: &'static str, field: Vec<u8>, option: &'static str },
    #[error("ERR Invalid GeoFilter unit: {}", .unit.escape_ascii())]
    InvalidGeoUnit { unit: Vec<u8> },
    #[error("ERR Invalid GeoFilter {part}")]
    InvalidGeoFilter { part: &'static str },
    #[error("ERR Invalid radius: it must not be negative")]
    NegativeRadius,
    #[error("ERR field does not support phonetics")]
    NoPhonetics,
    #[error(
        "ERR Invalid option `{}` (Error parsing vector similarity parameters)",
        .option.escape_ascii()
    )]
    UnknownVectorOption { option: Vec<u8> },
    #[error("ERR Field was specified twice: {}", .option.escape_ascii())]
    DuplicateVectorOption { option: Vec<u8> },
    #[error("ERR Property `{}` already exists in schema", .name.escape_ascii())]
    DistanceNameInSchema { name: Vec<u8> },
    #[error("ERR Property `{}` specified more than once", .name.escape_ascii())]
    DuplicateDistanceName { name: Vec<u8> },
    #[error("ERR Error parsing shape: {}", .text.escape_ascii())]
    InvalidShape { text: Vec<u8> },
    #[error("ERR Expected a VECTOR field: {}", .field.escape_ascii())]
    NotAVectorField { field: Vec<u8> },
    #[error(
        "ERR Error parsing vector similarity query: query vector blob size ({actual}) does not \
         match index's expected size ({expected})."
    )]
    WrongVectorSize { actual: usize, expected: usize },
    #[error("ERR Invalid K: it must be a non-negative integer")]
    InvalidKnnCount,
    #[error("ERR Invalid value for `{}`: {}", .option.escape_ascii(), .value.escape_ascii())]
    InvalidKnnOption { option: Vec<u8>, value: Vec<u8> },
    #[error("ERR Invalid attribute {name}")]
    InvalidAttribute { name: String },
    #[error("ERR Invalid value for `{name}`: {}", .value.escape_ascii())]
    InvalidAttributeValue { name: String, value: Vec<u8> },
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
    /// The dialects read it differently.
    Ambiguity,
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
            Self::Ambiguity => f.write_str(
                "the dialects read this differently: use parentheses and double quotes, or DIALECT 2",
            ),
            Self::Number => f.write_str("expected a number"),
            Self::ShapeRelation => f.write_str("expected WITHIN, CONTAINS, INTERSECTS or DISJOINT"),
        }
    }
}

/// An invalid expression of `APPLY` or `FILTER`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ExpressionError {
    #[error("ERR Syntax error at offset {offset} near '{near}'")]
    Syntax { offset: usize, near: String },
    #[error("ERR The expressions have more than {max} bytes")]
    TooLong { max: usize },
    #[error("ERR The expression is nested too deeply")]
    TooDeep,
    #[error("ERR Unknown function name '{name}'")]
    UnknownFunction { name: String },
    #[error("ERR Function '{name}' is not supported")]
    UnsupportedFunction { name: &'static str },
    #[error("ERR Function '{name}' expects {} arguments, but got {count}", arity_text(*.arity))]
    WrongArity { name: String, arity: [usize; 2], count: usize },
}

fn arity_text([min, max]: [usize; 2]) -> String {
    if min == max { min.to_string() } else { format!("between {min} and {max}") }
}

/// An invalid stage of an aggregation pipeline.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StageError {
    #[error("ERR AS needs argument")]
    MissingApplyName,
    #[error(
        "ERR MISSING ASC or DESC after sort field ({}): a property begins with @",
        .key.escape_ascii()
    )]
    InvalidSortKey { key: Vec<u8> },
    #[error(
        "ERR The pipeline is limited to {stages_max} steps, of which {groupings_max} may be \
         GROUPBY"
    )]
    TooMany { stages_max: usize, groupings_max: usize },
    #[error("ERR No such reducer: {}", .name.escape_ascii())]
    UnknownReducer { name: Vec<u8> },
    #[error("ERR Bad arguments for {}", .name.escape_ascii())]
    InvalidReducerArguments { name: Vec<u8> },
    #[error("ERR Count accepts 0 values only")]
    CountWithArguments,
    #[error("ERR Percentage must be between 0.0 and 1.0")]
    InvalidQuantile,
    #[error("ERR Invalid resolution")]
    InvalidResolution,
    #[error("ERR Sample size too large")]
    SampleTooLarge,
    #[error("ERR Multiple SORTBY steps are not allowed. Sort multiple fields in a single step")]
    RepeatedSort,
    #[error("ERR Bad arguments for {option}: Value is outside acceptable bounds")]
    ZeroValue { option: &'static str },
    #[error("ERR LOAD cannot be applied after projectors or reducers")]
    LoadAfterGroup,
    #[error("ERR Bad arguments for LOAD: Expected number of fields or `*`")]
    InvalidLoadCount,
    #[error(
        "{}",
        match .is_alias {
            true => "ERR Alias for LOAD cannot be `AS`",
            false => "ERR LOAD path AS name - must be accompanied with NAME",
        }
    )]
    InvalidLoadAlias { is_alias: bool },
    #[error("ERR Property `{}` specified more than once", .name.escape_ascii())]
    DuplicateProperty { name: Vec<u8> },
    #[error("ERR No such property `{}`", .name.escape_ascii())]
    UnknownGroupKey { name: Vec<u8> },
    #[error("ERR Property is not loaded: '{}'", .name.escape_ascii())]
    UnknownReducerInput { name: Vec<u8> },
    #[error("ERR Property `{}` not loaded nor in schema", .name.escape_ascii())]
    UnknownSortKey { name: Vec<u8> },
    #[error("ERR Property `{}` not loaded nor in pipeline", .name.escape_ascii())]
    UnknownOperand { name: Vec<u8> },
}

/// A valid request that fails while it runs.
#[derive(Clone, Debug, thiserror::Error)]
pub(crate) enum ExecutionError {
    #[error("{SEARCH_OUT_OF_MEMORY}")]
    OutOfMemory,
    #[error("OOM open cursors would take more than half of 'maxmemory-clients'")]
    CursorsOutOfMemory,
    #[error("ERR too many open cursors")]
    TooManyCursors,
    #[error("ERR The arguments of function 'format' have more than {max} bytes")]
    FormatTooLarge { max: usize },
    #[error("ERR Timeout limit was reached")]
    TimedOut,
    /// The shard has dropped its part of a search, such as when its next step was not requested in
    /// time.
    #[error("ERR The search was given up")]
    UnknownTask,
    #[error("ERR The index was dropped")]
    IndexDropped,
    #[error("ERR No such field")]
    UnknownField,
    #[error("ERR Not a tag field")]
    NotATagField,
    #[error("ERR Cursor not found")]
    NoCursorToRead,
    #[error("ERR Cursor does not exist")]
    NoCursorToDelete,
    #[error("ERR A shard has sent a malformed result")]
    MalformedResponse,
    #[error("ERR The arrays of a row have more than {max} combinations for GROUPBY")]
    TooManyCombinations { max: usize },
    #[error(
        "ERR Could not find the value for a parameter name, consider using EXISTS if applicable \
         for {}",
        .name.escape_ascii()
    )]
    MissingValue { name: Vec<u8> },
    #[error("ERR Could not convert value to a number")]
    NonNumericOperand,
    #[error("ERR Error converting string '{}' to number", .text.escape_ascii())]
    NotANumber { text: Vec<u8> },
    #[error("ERR Invalid type for argument {position} in function '{function}': expected a string")]
    NotAText { function: &'static str, position: usize },
    #[error("ERR Bad format string!")]
    UnfinishedFormat,
    #[error("ERR Unknown format specifier passed")]
    UnknownFormatSpecifier,
    #[error("ERR Not enough arguments for format")]
    TooFewFormatArguments,
}

impl ExecutionError {
    /// The error for a text that is no number. It quotes only the start of a long one.
    pub(crate) fn not_a_number(text: &[u8]) -> Self {
        Self::NotANumber { text: text[..text.len().min(100)].to_vec() }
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
        assert_eq!(reply(syntax), "-Syntax error at offset 3 near x y: expected a number\r\n");
    }
}
