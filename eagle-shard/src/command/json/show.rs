//! Read-only JSON commands: `JSON.GET`, `JSON.TYPE`, `JSON.OBJKEYS` and others.

use eagle_resp::{Protocol, Reply};

use super::{
    BY_PATH, BY_VALUE, JSON, NO_KEY, NO_PATH, NOT_ARRAY, NOT_OBJECT, find, open_read, path_at,
    path_of,
};
use crate::{
    call::Call,
    command::{args::is, each_key, first_key},
    error::Error,
    shard::Shard,
    spec::{Flags, KeyFlags, KeySpec, Merge, Route, Run, Spec},
    value::document::{
        Document, Part, Token,
        path::Path,
        write::{Layout, TextWriter, write_within},
    },
};

/// Spec defaults for commands that read one key.
const READ: Spec = Spec {
    arity: -2,
    flags: Flags::READONLY,
    keys: &[KeySpec::one(1, KeyFlags::SHOW)],
    syntax: "key [path]",
    complexity: BY_PATH,
    ..JSON
};

pub(in crate::command) const ROWS: &[Spec] = &[
    Spec {
        name: "json.get",
        syntax: "key [INDENT indent] [NEWLINE newline] [SPACE space] [path...]",
        complexity: "O(N) when path is evaluated to a single value where N is the size of the \
                     value, O(N) when path is evaluated to multiple values, where N is the size \
                     of the key",
        summary: "Gets the value at one or more paths in JSON serialized form",
        run: Run::Shard(get),
        ..READ
    },
    Spec {
        name: "json.mget",
        syntax: "key... path",
        arity: -3,
        keys: &[KeySpec { last: -2, ..KeySpec::one(1, KeyFlags::SHOW) }],
        tips: &["request_policy:multi_shard"],
        route: Route::Split(Merge::PerKey),
        complexity: "O(M*N) when path is evaluated to a single value where M is the number of keys \
                     and N is the size of the value, O(N1+N2+...+Nm) when path is evaluated to \
                     multiple values where m is the number of keys and Ni is the size of the i-th \
                     key",
        summary: "Returns the values at a path from one or more keys",
        run: Run::Shard(mget),
        ..READ
    },
    Spec {
        name: "json.type",
        summary: "Returns the type of the JSON value at path",
        run: Run::Shard(type_name),
        ..READ
    },
    Spec {
        name: "json.strlen",
        summary: "Returns the length of the JSON String at path in key",
        run: Run::Shard(strlen),
        ..READ
    },
    Spec {
        name: "json.arrlen",
        summary: "Returns the length of the array at path",
        run: Run::Shard(arrlen),
        ..READ
    },
    Spec {
        name: "json.objlen",
        summary: "Returns the number of keys of the object at path",
        run: Run::Shard(objlen),
        ..READ
    },
    Spec {
        name: "json.objkeys",
        complexity: BY_VALUE,
        summary: "Returns the JSON keys of the object at path",
        run: Run::Shard(objkeys),
        ..READ
    },
    Spec {
        name: "json.resp",
        complexity: BY_VALUE,
        summary: "Returns the JSON value at path in Redis Serialization Protocol (RESP)",
        run: Run::Shard(resp),
        ..READ
    },
    Spec {
        name: "json.debug",
        syntax: "",
        flags: Flags::empty(),
        keys: &[],
        route: Route::Home,
        complexity: "Depends on subcommand.",
        summary: "Debugging container command",
        subcommands: &[
            Spec {
                name: "json.debug|memory",
                arity: -3,
                keys: &[KeySpec::one(2, KeyFlags::SHOW)],
                summary: "Reports the size in bytes of a key",
                run: Run::Shard(memory),
                ..READ
            },
            Spec {
                name: "json.debug|help",
                arity: 2,
                route: Route::Home,
                complexity: "O(1)",
                summary: "Returns helpful text about the different subcommands.",
                run: Run::Shard(help),
                ..JSON
            },
        ],
        run: Run::Container,
        ..READ
    },
];

const HELP: [&str; 2] =
    ["MEMORY <key> [path] - reports memory usage", "HELP                - this message"];

/// The `FORMAT` option of `JSON.GET`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Format {
    /// `STRING`: all values as one JSON text.
    Text,
    /// `EXPAND1`: RESP3 types, but containers and strings as JSON text.
    Outer,
    /// `EXPAND`: RESP3 types.
    Typed,
}

impl Format {
    fn named(word: &[u8]) -> Result<Self, Error> {
        match word {
            b"STRING" => Ok(Self::Text),
            b"EXPAND1" => Ok(Self::Outer),
            b"EXPAND" => Ok(Self::Typed),
            _ => Err(Error::Line("ERR wrong reply format")),
        }
    }
}

/// The options and paths of `JSON.GET`.
struct Wanted<'a> {
    format: Format,
    layout: Layout<'a>,
    paths: Vec<(&'a [u8], Path)>,
}

impl<'a> Wanted<'a> {
    fn parse(call: &Call<'a>) -> Result<Self, Error> {
        let (mut format, mut layout, mut paths) = (Format::Text, Layout::default(), Vec::new());
        let mut words = call.args.iter().skip(2);
        while let Some(word) = words.next() {
            let option = match word {
                _ if is(word, "FORMAT") => {
                    if paths.is_empty() && call.reply.protocol == Protocol::Resp2 {
                        return Err(Error::Line("ERR FORMAT argument is not supported on RESP2"));
                    }
                    format = Format::named(words.next().ok_or(Error::Arity("json.get"))?)?;
                    continue;
                }
                _ if is(word, "INDENT") => &mut layout.indent,
                _ if is(word, "NEWLINE") => &mut layout.newline,
                _ if is(word, "SPACE") => &mut layout.space,
                // A legacy option of RedisJSON 1.
                _ if is(word, "NOESCAPE") => continue,
                path => {
                    paths.push((path, path_of(path)?));
                    continue;
                }
            };
            *option = words.next().ok_or(Error::Arity("json.get"))?;
        }
        if paths.is_empty() {
            paths.push((super::WHOLE, path_of(super::WHOLE)?));
        }
        Ok(Self { format, layout, paths })
    }

    /// Writes the matches as RESP3 types, with one array per path.
    fn expand(&self, document: &Document, reply: &mut Reply<'_>) -> Result<(), Error> {
        let found = self.paths.iter().map(|(_, path)| find(path, document));
        let found: Vec<Vec<Part<'_>>> = found.collect::<Result<_, _>>()?;
        reply.array(found.len());
        for parts in found {
            reply.array(parts.len());
            parts.into_iter().for_each(|part| expand(part, self, reply));
        }
        Ok(())
    }

    /// Serializes the matches of all paths.
    fn text(&self, document: &Document, room: usize) -> Result<Vec<u8>, Error> {
        let is_legacy = self.paths.iter().all(|(_, path)| path.is_legacy);
        if let [(_, path)] = &self.paths[..] {
            return text(document, path, &self.layout, room);
        }
        let mut writer = TextWriter::new(&self.layout).cut_after(room);
        writer.token(Token::Object);
        for (nth, (name, path)) in self.paths.iter().enumerate() {
            if self.paths[..nth].iter().any(|(before, _)| before == name) {
                continue;
            }
            writer.token(Token::Key(name));
            let parts = find(path, document)?;
            if is_legacy {
                writer.part(*parts.first().ok_or(NO_PATH)?);
            } else {
                write_all(&mut writer, &parts);
            }
        }
        writer.token(Token::End);
        writer.end().map_err(|excess| Error::Line(excess.line()))
    }
}

fn write_all(writer: &mut TextWriter<'_>, parts: &[Part<'_>]) {
    writer.token(Token::Array);
    parts.iter().for_each(|part| writer.part(*part));
    writer.token(Token::End);
}

/// Serializes the matches of one path. The text is truncated if it exceeds `room`.
fn text(
    document: &Document,
    path: &Path,
    layout: &Layout<'_>,
    room: usize,
) -> Result<Vec<u8>, Error> {
    let parts = find(path, document)?;
    let mut writer = TextWriter::new(layout).cut_after(room);
    if path.is_legacy {
        writer.part(*parts.first().ok_or(NO_PATH)?);
    } else {
        write_all(&mut writer, &parts);
    }
    writer.end().map_err(|excess| Error::Line(excess.line()))
}

fn get(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let wanted = Wanted::parse(call)?;
    let key = first_key(shard, call, 1)?;
    let way = if let [(_, path)] = &wanted.paths[..] { path.way() } else { &[] };
    match open_read(shard, call, key, way)? {
        Some(document)
            if wanted.format != Format::Text && call.reply.protocol == Protocol::Resp3 =>
        {
            wanted.expand(&document, &mut call.reply)?;
        }
        Some(document) => {
            let text = wanted.text(&document, call.reply.room())?;
            call.reply.bulk(&text);
        }
        None => call.reply.null(),
    }
    Ok(())
}

/// Writes a value as RESP3 types.
fn expand(part: Part<'_>, wanted: &Wanted<'_>, reply: &mut Reply<'_>) {
    if reply.is_cut() {
        return;
    }
    match part.token() {
        Token::Null => reply.null(),
        Token::Bool(yes) => reply.boolean(yes),
        Token::Integer(number) => reply.integer(number),
        Token::Unsigned(number) => reply.double(number as f64),
        Token::Float(number) => reply.double(number),
        _ if wanted.format == Format::Outer => {
            let text = write_within(part, &wanted.layout, reply.room());
            reply.bulk(&text);
        }
        Token::String(text) | Token::Key(text) => reply.bulk(text),
        Token::Array | Token::End => {
            reply.array(part.len());
            part.children().for_each(|(_, value)| expand(value, wanted, reply));
        }
        Token::Object => {
            reply.map(part.len());
            for (key, value) in part.children() {
                reply.bulk(key.unwrap_or_default());
                expand(value, wanted, reply);
            }
        }
    }
}

/// A key of another type, or without the path, counts as missing.
fn mget(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (db, now, last) = (call.db, call.now, call.args.len() - 1);
    let path = path_at(call, last)?;
    // Only a command on one key is offloaded.
    shard.manner.may_offload = false;
    let reply = &mut call.reply;
    reply.array(last - 1);
    let shown = each_key(shard, db, call.args.first(last), call.first, 1, |shard, _, key| {
        let found = shard.find_read(db, key, now);
        let document = found.and_then(|found| shard.document_at(found, path.way(), true).ok());
        match document.map(|document| text(&document, &path, &Layout::default(), reply.room())) {
            Some(Ok(text)) => reply.bulk(&text),
            _ => reply.null(),
        }
        if reply.is_cut() { Err(Error::OutOfRange) } else { Ok(()) }
    });
    if reply.is_cut() { Ok(()) } else { shown }
}

fn type_name(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(call, 2)?;
    let key = first_key(shard, call, 1)?;
    let document = open_read(shard, call, key, path.way())?;
    let parts = document.as_ref().map(|document| find(&path, document)).transpose()?;
    if call.reply.protocol == Protocol::Resp3 {
        call.reply.array(1);
    }
    let name = |part: &Part<'_>| part.token().type_name().as_bytes();
    match parts {
        Some(parts) if !path.is_legacy => {
            call.reply.array(parts.len());
            parts.iter().for_each(|part| call.reply.bulk(name(part)));
        }
        parts => match parts.unwrap_or_default().first() {
            Some(part) => call.reply.bulk(name(part)),
            None => call.reply.null(),
        },
    }
    Ok(())
}

/// The differences between `JSON.STRLEN`, `JSON.ARRLEN` and `JSON.OBJLEN`.
struct Measured {
    /// The length of a value, if it has the right type.
    measure: fn(Part<'_>) -> Option<usize>,
    /// The error for a missing key with a `$` path.
    no_key: Error,
    /// The error for a legacy path without a match. `None` means a null reply.
    no_path: Option<Error>,
    /// The error for a legacy path whose value has the wrong type.
    other: Error,
}

fn measure(shard: &mut Shard, call: &mut Call<'_>, by: &Measured) -> Result<(), Error> {
    let path = path_at(call, 2)?;
    let key = first_key(shard, call, 1)?;
    let Some(document) = open_read(shard, call, key, path.way())? else {
        if !path.is_legacy {
            return Err(by.no_key);
        }
        call.reply.null();
        return Ok(());
    };
    let parts = find(&path, &document)?;
    if !path.is_legacy {
        call.reply.array(parts.len());
        for part in parts {
            match (by.measure)(part) {
                Some(len) => call.reply.integer(len as i64),
                None => call.reply.null(),
            }
        }
        return Ok(());
    }
    match (parts.first(), by.no_path) {
        (Some(part), _) => {
            call.reply.integer((by.measure)(*part).ok_or(by.other)? as i64);
        }
        (None, Some(error)) => return Err(error),
        (None, None) => call.reply.null(),
    }
    Ok(())
}

fn strlen(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let by = Measured {
        measure: |part| part.text().map(<[u8]>::len),
        no_key: NO_KEY,
        no_path: Some(NO_PATH),
        other: Error::Line("WRONGTYPE wrong type of path value - expected string"),
    };
    measure(shard, call, &by)
}

fn arrlen(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let by = Measured {
        measure: |part| part.is_array().then(|| part.len()),
        no_key: NO_KEY,
        no_path: Some(NO_PATH),
        other: NOT_ARRAY,
    };
    measure(shard, call, &by)
}

fn objlen(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let by = Measured {
        measure: |part| part.is_object().then(|| part.len()),
        no_key: NOT_OBJECT,
        no_path: None,
        other: Error::Line("WRONGTYPE wrong type of path value - expected object"),
    };
    measure(shard, call, &by)
}

fn objkeys(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(call, 2)?;
    let key = first_key(shard, call, 1)?;
    let document = match open_read(shard, call, key, path.way())? {
        Some(document) => document,
        None if !path.is_legacy => return Err(NO_KEY),
        None => {
            call.reply.null();
            return Ok(());
        }
    };
    let parts = find(&path, &document)?;
    let names = |part: Part<'_>, reply: &mut Reply<'_>| {
        reply.array(part.len());
        part.children().filter_map(|(key, _)| key).for_each(|key| reply.bulk(key));
    };
    if path.is_legacy {
        match parts.first() {
            Some(part) if part.is_object() => names(*part, &mut call.reply),
            Some(_) => return Err(NOT_OBJECT),
            None => call.reply.null(),
        }
        return Ok(());
    }
    call.reply.array(parts.len());
    for part in parts {
        if part.is_object() { names(part, &mut call.reply) } else { call.reply.null() }
    }
    Ok(())
}

fn resp(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(call, 2)?;
    let key = first_key(shard, call, 1)?;
    let Some(document) = open_read(shard, call, key, path.way())? else {
        call.reply.null();
        return Ok(());
    };
    let parts = find(&path, &document)?;
    if path.is_legacy {
        say(*parts.first().ok_or(NO_PATH)?, &mut call.reply);
        return Ok(());
    }
    call.reply.array(parts.len());
    parts.into_iter().for_each(|part| say(part, &mut call.reply));
    Ok(())
}

/// Writes a value as RESP types. A container starts with its bracket.
fn say(part: Part<'_>, reply: &mut Reply<'_>) {
    if reply.is_cut() {
        return;
    }
    match part.token() {
        Token::Null => reply.null(),
        Token::Bool(yes) => reply.simple(if yes { "true" } else { "false" }),
        Token::Integer(number) => reply.integer(number),
        Token::Unsigned(number) => reply.double(number as f64),
        Token::Float(number) => reply.double(number),
        Token::String(text) | Token::Key(text) => reply.bulk(text),
        Token::Array | Token::End => {
            reply.array(1 + part.len());
            reply.simple("[");
            part.children().for_each(|(_, value)| say(value, reply));
        }
        Token::Object => {
            reply.array(1 + 2 * part.len());
            reply.simple("{");
            for (key, value) in part.children() {
                reply.bulk(key.unwrap_or_default());
                say(value, reply);
            }
        }
    }
}

/// Reports the bytes of the tokens and their lengths. The key may use more (`MEMORY USAGE`).
fn memory(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(call, 3)?;
    let key = first_key(shard, call, 2)?;
    let Some(document) = open_read(shard, call, key, path.way())? else {
        if path.is_legacy {
            call.reply.integer(0);
        } else {
            call.reply.array(0);
        }
        return Ok(());
    };
    let parts = find(&path, &document)?;
    let bytes = |part: &Part<'_>| (part.range().len() + part.bytes_len()) as i64;
    if path.is_legacy {
        call.reply.integer(bytes(parts.first().ok_or(NO_PATH)?));
        return Ok(());
    }
    call.reply.array(parts.len());
    parts.iter().for_each(|part| call.reply.integer(bytes(part)));
    Ok(())
}

fn help(_: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    call.reply.array(HELP.len());
    HELP.iter().for_each(|line| call.reply.simple(line));
    Ok(())
}
