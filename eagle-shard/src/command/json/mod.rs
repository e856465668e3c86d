//! JSON commands, and their shared helpers to open a document, evaluate a path and reply.
//!
//! - [`show`] has the read commands; [`put`] sets, merges and deletes;
//! - [`array`](mod@array) and [`scalar`] modify arrays, numbers, strings and booleans.
//!
//! A path that starts with `$` matches any number of values. The reply has one element per match,
//! which is null if the value has the wrong type. Other paths are the legacy paths of RedisJSON 1.
//! They reply with a single value, or with an error for the wrong type.
//!
//! Based on the Redis 8 reference and the RedisJSON tests, including their error messages.

use std::sync::Arc;

use super::first_key;
use crate::{
    call::{Call, Key},
    error::Error,
    keyspace::{Found, change::Event},
    shard::Shard,
    spec::{Categories, Group, Route, Spec, Steps},
    value::{
        DOCUMENT,
        document::{
            Document, Edits, Part,
            path::{Path, Step},
            read,
            write::float,
        },
    },
};

pub mod array;
pub mod put;
pub mod scalar;
pub mod show;

/// Spec defaults for JSON commands.
const JSON: Spec = Spec {
    categories: Categories::JSON,
    route: Route::Keys(Steps::Single),
    group: Group::Json,
    since: "8.0.0",
    ..Spec::BLANK
};

/// The complexity of a command that evaluates one path.
const BY_PATH: &str = "O(1) when path is evaluated to a single value, O(N) when path is evaluated to \
                       multiple values, where N is the size of the key";
/// The complexity of a command that also visits the whole matched value.
const BY_VALUE: &str = "O(N) when path is evaluated to a single value where N is the size of the \
                        value, O(N) when path is evaluated to multiple values, where N is the size \
                        of the key";

const NO_KEY: Error =
    Error::Line("ERR could not perform this operation on a key that doesn't exist");
const NO_PATH: Error = Error::Line("ERR Path does not exist");
const NOT_ARRAY: Error = Error::Line("ERR Path does not exist or not an array");
const NOT_OBJECT: Error = Error::Line("ERR Path does not exist or not an object");
const OTHER_TYPE: Error = Error::Line("Existing key has wrong Redis type");
const ENDLESS: Error = Error::Line("ERR the path leads over more than 8388608 values");

/// The default path.
const WHOLE: &[u8] = b".";

/// Parses the path argument, which defaults to the root.
fn path_at(call: &Call<'_>, index: usize) -> Result<Path, Error> {
    path_of(call.args.get(index).unwrap_or(WHOLE))
}

fn path_of(text: &[u8]) -> Result<Path, Error> {
    Path::read(text).map_err(Error::Path)
}

/// Parses a JSON argument.
fn value_of(shard: &mut Shard, text: &[u8]) -> Result<Document, Error> {
    read_value(shard, text, true)
}

/// Parses a JSON argument. `reads_key` is false if the command does not need the old document.
fn read_value(shard: &mut Shard, text: &[u8], reads_key: bool) -> Result<Document, Error> {
    shard.offload_text(text, reads_key)?;
    shard.note_work(text.len());
    read::read(text).map_err(Error::Json)
}

/// The values that a path matches.
fn find<'d>(path: &'d Path, document: &'d Document) -> Result<Vec<Part<'d>>, Error> {
    path.find(document.root()).map_err(|_| ENDLESS)
}

/// Fails if the key exists and is not a JSON document.
fn check_type(found: Option<Found>) -> Result<(), Error> {
    match found {
        Some(found) if found.form() != DOCUMENT.form => Err(OTHER_TYPE),
        _ => Ok(()),
    }
}

/// Loads as much of a document as is needed to modify it at this path.
fn open(
    shard: &mut Shard,
    found: Option<Found>,
    path: &Path,
) -> Result<Option<(Found, Document)>, Error> {
    check_type(found)?;
    let Some(found) = found else { return Ok(None) };
    shard.document_at(found, path.way(), false).map(|document| Some((found, document)))
}

/// Loads the part of a document under this path prefix ([`Path::way`]) for a read.
fn open_read(
    shard: &mut Shard,
    call: &Call<'_>,
    key: Key<'_>,
    way: &[Step],
) -> Result<Option<Arc<Document>>, Error> {
    let found = shard.find_read(call.db, key, call.now);
    check_type(found)?;
    let Some(found) = found else { return Ok(None) };
    match shard.desk.as_ref().and_then(|desk| desk.take_shared_copy()) {
        Some(copy) => Ok(Some(copy)),
        None => shard.document_at(found, way, true).map(|document| Some(Arc::new(document))),
    }
}

/// The result of a command for one matched value.
enum Said {
    Nothing,
    Integer(i64),
    Float(f64),
    Text(Vec<u8>),
}

impl Said {
    fn tell(&self, call: &mut Call<'_>) {
        match self {
            Self::Nothing => call.reply.null(),
            Self::Integer(number) => call.reply.integer(*number),
            Self::Float(number) => call.reply.double(*number),
            Self::Text(text) => call.reply.bulk(text),
        }
    }

    /// The result as JSON text.
    fn text(&self) -> Vec<u8> {
        match self {
            Self::Nothing => b"null".to_vec(),
            Self::Integer(number) => number.to_string().into_bytes(),
            Self::Float(number) => float(*number).into_bytes(),
            Self::Text(text) => text.clone(),
        }
    }
}

/// Modifies the values that a path matches. For each, `modify` adds its edits and returns a result,
/// or `None` for a value of the wrong type. Returns all results.
fn change(
    shard: &mut Shard,
    call: &Call<'_>,
    path: &Path,
    event: Event,
    mut change: impl FnMut(Part<'_>, &mut Edits) -> Result<Option<Said>, Error>,
) -> Result<Vec<Option<Said>>, Error> {
    let key = first_key(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let (found, document) = open(shard, found, path)?.ok_or(NO_KEY)?;
    let mut edits = Edits::default();
    let parts = find(path, &document)?;
    let said = parts.into_iter().map(|part| change(part, &mut edits));
    let said = said.collect::<Result<Vec<_>, _>>()?;
    if !edits.is_empty() {
        shard.edit_document((call.db, key), found, &document, edits)?;
        shard.changed(call.db, key, event);
    }
    Ok(said)
}

/// Replies with the result for each match. For a legacy path, replies with the last result only, or
/// with the error `none` if no value has the right type.
fn tell(call: &mut Call<'_>, path: &Path, said: &[Option<Said>], none: Error) -> Result<(), Error> {
    if path.is_legacy {
        said.iter().flatten().next_back().ok_or(none)?.tell(call);
        return Ok(());
    }
    call.reply.array(said.len());
    said.iter().for_each(|said| said.as_ref().unwrap_or(&Said::Nothing).tell(call));
    Ok(())
}
