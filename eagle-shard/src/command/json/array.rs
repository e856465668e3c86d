//! JSON array commands (`JSON.ARR*`).

use eagle_resp::number::parse_i64;

use super::{
    BY_PATH, BY_VALUE, NO_PATH, NOT_ARRAY, Said, change, find, open_read, path_at, put::WRITE,
    tell, value_of,
};
use crate::{
    call::Call,
    command::first_key,
    error::Error,
    keyspace::change::Event,
    shard::Shard,
    spec::{Flags, KeyFlags, KeySpec, Run, Spec},
    value::document::{
        Document, Part,
        write::{Layout, write},
    },
};

pub(in crate::command) const ROWS: &[Spec] = &[
    Spec {
        name: "json.arrappend",
        syntax: "key path value...",
        arity: -4,
        complexity: BY_PATH,
        summary: "Append one or more json values into the array at path after the last element in it.",
        run: Run::Shard(arrappend),
        ..WRITE
    },
    Spec {
        name: "json.arrindex",
        syntax: "key path value [range: start [stop:integer]]",
        arity: -4,
        flags: Flags::READONLY,
        keys: &[KeySpec::one(1, KeyFlags::SHOW)],
        complexity: BY_VALUE,
        summary: "Returns the index of the first occurrence of a JSON scalar value in the array at \
                  path",
        run: Run::Shard(arrindex),
        ..WRITE
    },
    Spec {
        name: "json.arrinsert",
        syntax: "key path index:integer value...",
        arity: -5,
        complexity: BY_VALUE,
        summary: "Inserts the JSON scalar(s) value at the specified index in the array at path",
        run: Run::Shard(arrinsert),
        ..WRITE
    },
    Spec {
        name: "json.arrpop",
        syntax: "key [place: path [index:integer]]",
        flags: Flags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::TAKE)],
        complexity: BY_VALUE,
        summary: "Removes and returns the element at the specified index in the array at path",
        run: Run::Shard(arrpop),
        ..WRITE
    },
    Spec {
        name: "json.arrtrim",
        syntax: "key path start stop:integer",
        arity: 5,
        flags: Flags::WRITE,
        complexity: BY_VALUE,
        summary: "Trims the array at path to contain only the specified inclusive range of indices \
                  from start to stop",
        run: Run::Shard(arrtrim),
        ..WRITE
    },
];

const BAD_INTEGER: Error = Error::Line("ERR Couldn't parse as integer");

fn integer(text: &[u8]) -> Result<i64, Error> {
    parse_i64(text).ok_or(BAD_INTEGER)
}

/// Parses the JSON arguments from this index on.
fn values(shard: &mut Shard, call: &Call<'_>, from: usize) -> Result<Vec<Document>, Error> {
    call.args.iter().skip(from).map(|text| value_of(shard, text)).collect()
}

/// The token index of the element at `index`, or of the array's end.
fn before(array: Part<'_>, index: usize) -> usize {
    array.children().nth(index).map_or(array.range().end - 1, |(_, element)| element.at())
}

fn arrappend(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (path, values) = (path_at(call, 2)?, values(shard, call, 3)?);
    let said = change(shard, call, &path, Event::JSON_ARRAPPEND, |part, edits| {
        if !part.is_array() {
            return Ok(None);
        }
        let end = part.range().end - 1;
        let edit = edits.take(end..end);
        for value in &values {
            edit.put_part(value.root());
        }
        Ok(Some(Said::Integer((part.len() + values.len()) as i64)))
    })?;
    tell(call, &path, &said, NOT_ARRAY)
}

fn arrinsert(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (path, index) = (path_at(call, 2)?, integer(call.arg(3)?)?);
    let values = values(shard, call, 4)?;
    let said = change(shard, call, &path, Event::JSON_ARRINSERT, |part, edits| {
        if !part.is_array() {
            return Ok(None);
        }
        let len = part.len() as i64;
        let index = if index < 0 { len.saturating_add(index) } else { index };
        if !(0..=len).contains(&index) {
            return Err(Error::Line("ERR index out of bounds"));
        }
        let at = before(part, index as usize);
        let edit = edits.take(at..at);
        for value in &values {
            edit.put_part(value.root());
        }
        Ok(Some(Said::Integer(len + values.len() as i64)))
    })?;
    tell(call, &path, &said, NOT_ARRAY)
}

fn arrpop(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(call, 2)?;
    // As in RedisJSON, an index that is not an integer means the last element.
    let index = call.args.get(3).and_then(parse_i64).unwrap_or(-1);
    let said = change(shard, call, &path, Event::JSON_ARRPOP, |part, edits| {
        if !part.is_array() {
            return Ok(None);
        }
        let len = part.len() as i64;
        let index = if index < 0 { len.saturating_add(index).max(0) } else { index.min(len - 1) };
        let element = usize::try_from(index).ok().and_then(|index| part.children().nth(index));
        Ok(Some(match element {
            Some((_, element)) => {
                edits.take(element.range());
                Said::Text(write(element, &Layout::default()))
            }
            None => Said::Nothing,
        }))
    })?;
    tell(call, &path, &said, NOT_ARRAY)
}

fn arrtrim(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(call, 2)?;
    let [start, stop] = [integer(call.arg(3)?)?, integer(call.arg(4)?)?];
    let said = change(shard, call, &path, Event::JSON_ARRTRIM, |part, edits| {
        if !part.is_array() {
            return Ok(None);
        }
        let len = part.len() as i64;
        let place = |index: i64| if index < 0 { len.saturating_add(index) } else { index };
        let (start, stop) = (place(start).max(0), place(stop).min(len - 1));
        let tokens = part.range();
        if start > stop {
            edits.take(tokens.start + 1..tokens.end - 1);
            return Ok(Some(Said::Integer(0)));
        }
        let kept = before(part, start as usize)..before(part, stop as usize + 1);
        for gone in [tokens.start + 1..kept.start, kept.end..tokens.end - 1] {
            if !gone.is_empty() {
                edits.take(gone);
            }
        }
        Ok(Some(Said::Integer(stop - start + 1)))
    })?;
    tell(call, &path, &said, NOT_ARRAY)
}

fn arrindex(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (path, wanted) = (path_at(call, 2)?, value_of(shard, call.arg(3)?)?);
    let bound = |at| call.args.get(at).map_or(Ok(0), integer);
    let (start, stop) = (bound(4)?, bound(5)?);
    let key = first_key(shard, call, 1)?;
    let document = open_read(shard, call, key, path.way())?.ok_or(NO_PATH)?;
    let search = |part: Part<'_>| {
        let len = part.len() as i64;
        let place = |index: i64| if index < 0 { len.saturating_add(index).max(0) } else { index };
        // A `stop` of 0 means the end.
        let (start, stop) = (place(start), if stop == 0 { len } else { place(stop) });
        let mut range = part.children().enumerate().take(stop as usize).skip(start as usize);
        let found = range.find(|(_, (_, value))| value.is_same(wanted.root()));
        found.map_or(-1, |(index, _)| index as i64)
    };
    let found = find(&path, &document)?;
    let said: Vec<Option<Said>> =
        found.iter().map(|part| part.is_array().then(|| Said::Integer(search(*part)))).collect();
    if path.is_legacy {
        let other = Error::Line("WRONGTYPE wrong type of path value - expected array");
        return tell(
            call,
            &path,
            &said[..said.len().min(1)],
            if said.is_empty() { NO_PATH } else { other },
        );
    }
    tell(call, &path, &said, NOT_ARRAY)
}
