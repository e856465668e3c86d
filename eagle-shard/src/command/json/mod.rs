//! JSON documents: how each command opens one, finds values by a path, and replies.
//!
//! - [`show`] has what reads, [`put`] what sets, merges and deletes;
//! - [`array`](mod@array) and [`scalar`] have what changes arrays, numbers, strings and booleans.
//!
//! A path that begins with `$` leads to any number of values. The reply has an element for each,
//! null where the value is of another type. Other paths are those of the first version of
//! RedisJSON. They reply as for one value, and of another type with an error.
//!
//! From: the reference of Redis 8 and the tests of RedisJSON, with their texts of errors.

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

/// The facts that all commands for documents share.
const JSON: Spec = Spec {
    categories: Categories::JSON,
    route: Route::Keys(Steps::Single),
    group: Group::Json,
    since: "8.0.0",
    ..Spec::BLANK
};

/// Of one path.
const BY_PATH: &str = "O(1) when path is evaluated to a single value, O(N) when path is evaluated to \
                       multiple values, where N is the size of the key";
/// Of one path, where the whole value is gone over.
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

/// The path of commands that are given none.
const WHOLE: &[u8] = b".";

/// The path among the arguments. Without one, the whole document is meant.
fn path_at(call: &Call<'_>, index: usize) -> Result<Path, Error> {
    path_of(call.args.get(index).unwrap_or(WHOLE))
}

fn path_of(text: &[u8]) -> Result<Path, Error> {
    Path::read(text).map_err(Error::Path)
}

/// The value that an argument is.
fn value_of(shard: &mut Shard, text: &[u8]) -> Result<Document, Error> {
    read_value(shard, text, true)
}

/// The same of a command that may not read the document that it changes.
fn read_value(shard: &mut Shard, text: &[u8], reads_key: bool) -> Result<Document, Error> {
    shard.offload_text(text, reads_key)?;
    shard.note_work(text.len());
    read::read(text).map_err(Error::Json)
}

/// The values to which a path leads.
fn find<'d>(path: &'d Path, document: &'d Document) -> Result<Vec<Part<'d>>, Error> {
    path.find(document.root()).map_err(|_| ENDLESS)
}

/// Whether a key has a document. No key is as good as one.
fn check_type(found: Option<Found>) -> Result<(), Error> {
    match found {
        Some(found) if found.form() != DOCUMENT.form => Err(OTHER_TYPE),
        _ => Ok(()),
    }
}

/// The document of what was found, as far as a command needs it that changes what is at this path.
fn open(
    shard: &mut Shard,
    found: Option<Found>,
    path: &Path,
) -> Result<Option<(Found, Document)>, Error> {
    check_type(found)?;
    let Some(found) = found else { return Ok(None) };
    shard.document_at(found, path.way(), false).map(|document| Some((found, document)))
}

/// The document that a command shows, as far as it is at the end of this way ([`Path::way`]).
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

/// What a command says of a value.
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

    /// As a value in a JSON text.
    fn text(&self) -> Vec<u8> {
        match self {
            Self::Nothing => b"null".to_vec(),
            Self::Integer(number) => number.to_string().into_bytes(),
            Self::Float(number) => float(*number).into_bytes(),
            Self::Text(text) => text.clone(),
        }
    }
}

/// Changes the values to which a path leads. `change` adds its edits, and says something of each;
/// it says nothing of a value of another type. Returns what was said.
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

/// Replies what was said of each value: for a path of the first version only of the last one, or
/// that there is `none` of the type.
fn tell(call: &mut Call<'_>, path: &Path, said: &[Option<Said>], none: Error) -> Result<(), Error> {
    if path.is_legacy {
        said.iter().flatten().next_back().ok_or(none)?.tell(call);
        return Ok(());
    }
    call.reply.array(said.len());
    said.iter().for_each(|said| said.as_ref().unwrap_or(&Said::Nothing).tell(call));
    Ok(())
}
