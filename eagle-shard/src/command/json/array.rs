//! JSON array commands (`JSON.ARR*`).
//!
//! A document is a flat sequence of *tokens*, and an array's `token_range` includes its start and
//! end tokens. `edits.replace(range)` removes those tokens, and what is put next replaces them.
//! `NeededChildren` says which elements of the array have to be loaded; its length is always known.
//! A *legacy* path is one without `$`, and has a single result.

use eagle_resp::number::parse_i64;

use super::{
    MatchResult, NO_PATH, NOT_ARRAY, PATH_COMPLEXITY, VALUE_COMPLEXITY, find_matches,
    modify_matches, open_for_read, parse_value, path_at, put::JSON_WRITE_DEFAULTS, reply_results,
};
use crate::{
    call::Call,
    command::first_key_at,
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{
        CommandFlags, CommandRunner, CommandSpec, CommandTraits, KeyFlags, KeySpec, TimeClass,
        WorkBound,
    },
    value::document::{
        JsonDocument, JsonRef,
        path::NeededChildren,
        write::{JsonLayout, write},
    },
};

pub(crate) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "json.arrappend",
        work: WorkBound::OffloadOnRequest,
        syntax: "key path value...",
        arity: -4,
        complexity: PATH_COMPLEXITY,
        time_class: TimeClass::NearlyConstant,
        summary: "Adds values to the end of each array that a path matches.",
        run: CommandRunner::Shard(arrappend),
        ..JSON_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "json.arrindex",
        work: WorkBound::OffloadOnRequest,
        syntax: "key path value [range: start [stop:integer]]",
        arity: -4,
        flags: CommandFlags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
        complexity: VALUE_COMPLEXITY,
        summary: "Searches each matching array for a value, and returns its position or -1.",
        run: CommandRunner::Shard(arrindex),
        ..JSON_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "json.arrinsert",
        work: WorkBound::OffloadOnRequest,
        syntax: "key path index:integer value...",
        arity: -5,
        complexity: VALUE_COMPLEXITY,
        summary: "Adds values before a position in each matching array.",
        run: CommandRunner::Shard(arrinsert),
        ..JSON_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "json.arrpop",
        work: WorkBound::OffloadOnRequest,
        syntax: "key [place: path [index:integer]]",
        flags: CommandFlags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_DELETE)],
        complexity: VALUE_COMPLEXITY,
        summary: "Pops one element, by default the last, from each matching array.",
        run: CommandRunner::Shard(arrpop),
        ..JSON_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "json.arrtrim",
        work: WorkBound::OffloadOnRequest,
        syntax: "key path start stop:integer",
        arity: 5,
        flags: CommandFlags::WRITE,
        traits: CommandTraits::ONLY_REMOVES,
        complexity: VALUE_COMPLEXITY,
        summary: "Keeps a range of each matching array, and drops the other elements.",
        run: CommandRunner::Shard(arrtrim),
        ..JSON_WRITE_DEFAULTS
    },
];

const BAD_INTEGER: Error = Error::Message("ERR Couldn't parse as integer");

fn integer(text: &[u8]) -> Result<i64, Error> {
    parse_i64(text).ok_or(BAD_INTEGER)
}

/// Parses the JSON arguments from this index on.
fn values(shard: &mut Shard, call: &Call<'_>, from: usize) -> Result<Vec<JsonDocument>, Error> {
    call.args.iter().skip(from).map(|text| parse_value(shard, text)).collect()
}

/// The token index of the element at `index`, or of the array's end.
fn element_token(array: JsonRef<'_>, index: usize) -> usize {
    array.element(index).map_or(array.token_range().end - 1, JsonRef::first_token)
}

fn arrappend(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (path, values) = (path_at(shard, call, 2)?, values(shard, call, 3)?);
    let target = (&path, NeededChildren::None);
    let results = modify_matches(shard, call, target, KeyEvent::JSON_ARRAPPEND, |node, edits| {
        if !node.is_array() {
            return Ok(None);
        }
        let end = node.token_range().end - 1;
        let edit = edits.replace(end..end);
        for value in &values {
            edit.put_value(value.root());
        }
        Ok(Some(MatchResult::Integer((node.len() + values.len()) as i64)))
    })?;
    reply_results(call, &path, &results, NOT_ARRAY)
}

fn arrinsert(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (path, index) = (path_at(shard, call, 2)?, integer(call.arg(3)?)?);
    let values = values(shard, call, 4)?;
    let target = (&path, NeededChildren::NearestTo(index));
    let results = modify_matches(shard, call, target, KeyEvent::JSON_ARRINSERT, |node, edits| {
        if !node.is_array() {
            return Ok(None);
        }
        let len = node.len() as i64;
        let index = if index < 0 { len.saturating_add(index) } else { index };
        if !(0..=len).contains(&index) {
            return Err(Error::Message("ERR index out of bounds"));
        }
        let at = element_token(node, index as usize);
        let edit = edits.replace(at..at);
        for value in &values {
            edit.put_value(value.root());
        }
        Ok(Some(MatchResult::Integer(len + values.len() as i64)))
    })?;
    reply_results(call, &path, &results, NOT_ARRAY)
}

fn arrpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(shard, call, 2)?;
    // As in RedisJSON, an index that is not an integer means the last element.
    let index = call.args.get(3).and_then(parse_i64).unwrap_or(-1);
    let target = (&path, NeededChildren::NearestTo(index));
    let results = modify_matches(shard, call, target, KeyEvent::JSON_ARRPOP, |node, edits| {
        if !node.is_array() {
            return Ok(None);
        }
        let len = node.len() as i64;
        let index = if index < 0 { len.saturating_add(index).max(0) } else { index.min(len - 1) };
        let element = usize::try_from(index).ok().and_then(|index| node.element(index));
        Ok(Some(match element {
            Some(element) => {
                edits.replace(element.token_range());
                MatchResult::Text(write(element, &JsonLayout::default()))
            }
            None => MatchResult::Null,
        }))
    })?;
    reply_results(call, &path, &results, NOT_ARRAY)
}

fn arrtrim(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(shard, call, 2)?;
    let [start, stop] = [integer(call.arg(3)?)?, integer(call.arg(4)?)?];
    let target = (&path, NeededChildren::All);
    let results = modify_matches(shard, call, target, KeyEvent::JSON_ARRTRIM, |node, edits| {
        if !node.is_array() {
            return Ok(None);
        }
        let len = node.len() as i64;
        let resolve = |index: i64| if index < 0 { len.saturating_add(index) } else { index };
        // As in RedisJSON, a stop before the first element keeps that element.
        let (start, stop) = (resolve(start).max(0), resolve(stop).max(0).min(len - 1));
        let tokens = node.token_range();
        if start > stop {
            edits.replace(tokens.start + 1..tokens.end - 1);
            return Ok(Some(MatchResult::Integer(0)));
        }
        let kept = element_token(node, start as usize)..element_token(node, stop as usize + 1);
        for removed in [tokens.start + 1..kept.start, kept.end..tokens.end - 1] {
            if !removed.is_empty() {
                edits.replace(removed);
            }
        }
        Ok(Some(MatchResult::Integer(stop - start + 1)))
    })?;
    reply_results(call, &path, &results, NOT_ARRAY)
}

fn arrindex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (path, wanted) = (path_at(shard, call, 2)?, parse_value(shard, call.arg(3)?)?);
    let bound = |at| call.args.get(at).map_or(Ok(0), integer);
    let (start, stop) = (bound(4)?, bound(5)?);
    let key = first_key_at(shard, call, 1)?;
    let document = open_for_read(shard, call, key, path.static_prefix())?.ok_or(NO_PATH)?;
    let search = |node: JsonRef<'_>| {
        let len = node.len() as i64;
        let resolve = |index: i64| if index < 0 { len.saturating_add(index).max(0) } else { index };
        // A `stop` of 0 means the end.
        let (start, stop) = (resolve(start), if stop == 0 { len } else { resolve(stop) });
        let mut range = node.children().enumerate().take(stop as usize).skip(start as usize);
        let found = range.find(|(_, (_, value))| value.equals(wanted.root()));
        found.map_or(-1, |(index, _)| index as i64)
    };
    let found = find_matches(&path, &document)?;
    let results: Vec<Option<MatchResult>> = found
        .iter()
        .map(|node| node.is_array().then(|| MatchResult::Integer(search(*node))))
        .collect();
    if path.is_legacy {
        let wrong_type = Error::Message("WRONGTYPE wrong type of path value - expected array");
        return reply_results(
            call,
            &path,
            &results[..results.len().min(1)],
            if results.is_empty() { NO_PATH } else { wrong_type },
        );
    }
    reply_results(call, &path, &results, NOT_ARRAY)
}
