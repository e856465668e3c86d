//! JSON commands, and their shared helpers to open a document, evaluate a path and reply.
//!
//! - [`get`] has the read commands; [`put`] sets, merges and deletes;
//! - [`array`](mod@array) and [`scalar`] modify arrays, numbers, strings and booleans.
//!
//! A path that starts with `$` matches any number of values. The reply has one element per match,
//! which is null if the value has the wrong type. Other paths are the legacy paths of RedisJSON 1.
//! They reply with a single value, or with an error for the wrong type.
//!
//! Replies and errors match those of Redis 8.
//!
//! A document is a flat sequence of *tokens*. Only the subtree under a path's *prefix* is loaded:
//! its leading steps that each select at most one value. A command on a large document or text is
//! *offloaded*: it fails here, and is rerun on a worker thread.

use super::first_key_at;
use crate::{
    call::{Call, KeyRef},
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    shard::Shard,
    spec::{CommandGroup, CommandRoute, CommandSpec, MultiKeyPlan},
    value::{
        DOCUMENT,
        document::{
            JsonDocument, JsonEdits, JsonRef,
            path::{JsonPath, NeededChildren, PathPrefix},
            read,
            write::format_float,
        },
    },
};

pub mod array;
pub mod get;
mod precision;
pub mod put;
pub mod scalar;

/// Spec defaults for JSON commands.
const JSON_DEFAULTS: CommandSpec = CommandSpec {
    route: CommandRoute::Keys(MultiKeyPlan::Single),
    group: CommandGroup::Json,
    since: "8.0.0",
    ..CommandSpec::BLANK
};

/// The complexity of a command that evaluates one path.
const PATH_COMPLEXITY: &str =
    "O(1) for a path to one value, otherwise O(N) in the size of the document";
/// The complexity of a command that also visits the whole matched value.
const VALUE_COMPLEXITY: &str =
    "O(N) in the size of the value, or of the document if the path can match several";

const NO_KEY: Error =
    Error::Message("ERR could not perform this operation on a key that doesn't exist");
const NO_PATH: Error = Error::Message("ERR Path does not exist");
const NOT_ARRAY: Error = Error::Message("ERR Path does not exist or not an array");
const NOT_OBJECT: Error = Error::Message("ERR Path does not exist or not an object");
const WRONG_TYPE: Error = Error::Message("Existing key has wrong Redis type");
const TOO_MANY_MATCHES: Error = Error::Message("ERR the path leads over more than 8388608 values");

/// The default path.
const ROOT_PATH: &[u8] = b".";

/// Parses the path argument, which defaults to the root.
fn path_at(shard: &Shard, call: &Call<'_>, index: usize) -> Result<JsonPath, Error> {
    parse_path(shard, call.args.get(index).unwrap_or(ROOT_PATH))
}

fn parse_path(shard: &Shard, text: &[u8]) -> Result<JsonPath, Error> {
    let is_replicated = shard.exec_options.is_replicated;
    let path = if is_replicated { JsonPath::parse_accepted(text) } else { JsonPath::parse(text) };
    path.map_err(Error::Path)
}

/// Parses a JSON argument.
fn parse_value(shard: &mut Shard, text: &[u8]) -> Result<JsonDocument, Error> {
    shard.offload_if_long_text(text)?;
    shard.count_document_bytes(text.len());
    read::parse(text).map_err(Error::Json)
}

/// The values that a path matches.
fn find_matches<'d>(
    path: &'d JsonPath,
    document: &'d JsonDocument,
) -> Result<Vec<JsonRef<'d>>, Error> {
    path.find(document.root()).map_err(|_| TOO_MANY_MATCHES)
}

/// Fails if the key exists and is not a JSON document.
fn check_type(found: Option<FoundKey>) -> Result<(), Error> {
    match found {
        Some(found) if found.value_type() != DOCUMENT.value_type => Err(WRONG_TYPE),
        _ => Ok(()),
    }
}

/// Loads as much of a document as is needed to modify it under this path prefix.
fn open_for_write(
    shard: &mut Shard,
    found: Option<FoundKey>,
    prefix: PathPrefix<'_>,
) -> Result<Option<(FoundKey, JsonDocument)>, Error> {
    check_type(found)?;
    let Some(found) = found else { return Ok(None) };
    // The flag is `is_read_only`.
    shard.document_at(found, prefix, false).map(|document| Some((found, document)))
}

/// Loads the part of a document under this path prefix (the path's `static_prefix`) for a read.
fn open_for_read(
    shard: &mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
    prefix: PathPrefix<'_>,
) -> Result<Option<JsonDocument>, Error> {
    let found = shard.find_for_read(call.db, key, call.now);
    check_type(found)?;
    found.map(|found| shard.document_at(found, prefix, true)).transpose()
}

/// The result of a command for one matched value.
enum MatchResult {
    Null,
    Integer(i64),
    Float(f64),
    Text(Vec<u8>),
}

impl MatchResult {
    fn write_reply(&self, call: &mut Call<'_>) {
        match self {
            Self::Null => call.reply.null(),
            Self::Integer(number) => call.reply.integer(*number),
            Self::Float(number) => call.reply.double(*number),
            Self::Text(text) => call.reply.bulk(text),
        }
    }

    /// The result as JSON text.
    fn to_json(&self) -> Vec<u8> {
        match self {
            Self::Null => b"null".to_vec(),
            Self::Integer(number) => number.to_string().into_bytes(),
            Self::Float(number) => format_float(*number).into_bytes(),
            Self::Text(text) => text.clone(),
        }
    }
}

/// Modifies the values that a path matches. For each, `modify` adds its edits and returns a result,
/// or `None` for a value of the wrong type. It reads only `children` of a container. Returns all
/// results.
fn modify_matches(
    shard: &mut Shard,
    call: &Call<'_>,
    (path, children): (&JsonPath, NeededChildren),
    event: KeyEvent,
    mut modify: impl FnMut(JsonRef<'_>, &mut JsonEdits) -> Result<Option<MatchResult>, Error>,
) -> Result<Vec<Option<MatchResult>>, Error> {
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let (found, document) =
        open_for_write(shard, found, path.static_prefix_for(children))?.ok_or(NO_KEY)?;
    let mut edits = JsonEdits::default();
    let nodes = find_matches(path, &document)?;
    let results = nodes.into_iter().map(|node| modify(node, &mut edits));
    let results = results.collect::<Result<Vec<_>, _>>()?;
    if !edits.is_empty() {
        shard.edit_document((call.db, key), found, &document, edits)?;
        shard.notify(call.db, key, event);
    }
    Ok(results)
}

/// Replies with the result for each match. For a legacy path, replies with the last result only, or
/// with the error `no_match` if no value has the right type.
fn reply_results(
    call: &mut Call<'_>,
    path: &JsonPath,
    results: &[Option<MatchResult>],
    no_match: Error,
) -> Result<(), Error> {
    if path.is_legacy {
        results.iter().flatten().next_back().ok_or(no_match)?.write_reply(call);
        return Ok(());
    }
    call.reply.array(results.len());
    results
        .iter()
        .for_each(|results| results.as_ref().unwrap_or(&MatchResult::Null).write_reply(call));
    Ok(())
}
