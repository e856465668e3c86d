//! Read-only JSON commands: `JSON.GET`, `JSON.TYPE`, `JSON.OBJKEYS` and others.
//!
//! A *legacy* path is one without `$`, and has a single result. A document is a flat sequence of
//! *tokens*. Only the subtree under a path's `static_prefix` is loaded: its leading steps that each
//! select at most one value. With `NeededChildren::None`, a container is loaded with its length but
//! without its children.

use eagle_resp::{Protocol, Reply};

use super::{
    JSON_DEFAULTS, NO_KEY, NO_PATH, NOT_ARRAY, NOT_OBJECT, PATH_COMPLEXITY, VALUE_COMPLEXITY,
    find_matches, open_for_read, parse_path, path_at,
};
use crate::{
    call::Call,
    command::{args::is_keyword, first_key_at, for_each_key},
    error::Error,
    offload::{ValueWork, estimate::READ_NS},
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, KeyFlags, KeySpec, ReplyMerge,
        TimeClass, WorkBound,
    },
    tiering::PlannedValue,
    value::DOCUMENT,
    value::document::{
        JsonDocument, JsonRef, JsonToken,
        path::{JsonPath, NeededChildren, PathPrefix},
        write::{JsonLayout, JsonWriter, write_limited},
    },
};

/// Spec defaults for commands that read one key.
const READ_DEFAULTS: CommandSpec = CommandSpec {
    arity: -2,
    flags: CommandFlags::READONLY,
    keys: &[KeySpec::one(1, KeyFlags::RO_ACCESS)],
    syntax: "key [path]",
    complexity: PATH_COMPLEXITY,
    time_class: TimeClass::NearlyConstant,
    ..JSON_DEFAULTS
};

pub(crate) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "json.get",
        work: WorkBound::OffloadOnRequest,
        syntax: "key [INDENT indent] [NEWLINE newline] [SPACE space] [path...]",
        complexity: "O(N) in the size of the value, or of the document if the path can match \
                     several",
        time_class: TimeClass::Variable,
        summary: "Reads a document, or the parts that paths match, as JSON text.",
        run: CommandRunner::Shard(get),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "json.mget",
        work: WorkBound::Offload(estimate_mget),
        syntax: "key... path",
        arity: -3,
        keys: &[KeySpec { last: -2, ..KeySpec::one(1, KeyFlags::RO_ACCESS) }],
        tips: &["request_policy:multi_shard"],
        route: CommandRoute::Split(ReplyMerge::PerKey),
        complexity: "O(K*N) for K documents of size N",
        time_class: TimeClass::Variable,
        summary: "Evaluates one path in several documents.",
        run: CommandRunner::Shard(mget),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "json.type",
        work: WorkBound::OffloadOnRequest,
        summary: "Names the JSON type of each value that a path matches.",
        run: CommandRunner::Shard(type_name),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "json.strlen",
        work: WorkBound::OffloadOnRequest,
        summary: "Counts the bytes of each string that a path matches.",
        run: CommandRunner::Shard(strlen),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "json.arrlen",
        work: WorkBound::OffloadOnRequest,
        summary: "Counts the elements of each array that a path matches.",
        run: CommandRunner::Shard(arrlen),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "json.objlen",
        work: WorkBound::OffloadOnRequest,
        summary: "Counts the members of each object that a path matches.",
        run: CommandRunner::Shard(objlen),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "json.objkeys",
        work: WorkBound::OffloadOnRequest,
        complexity: VALUE_COMPLEXITY,
        time_class: TimeClass::Variable,
        summary: "Lists the member names of each object that a path matches.",
        run: CommandRunner::Shard(objkeys),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "json.resp",
        work: WorkBound::OffloadOnRequest,
        complexity: VALUE_COMPLEXITY,
        time_class: TimeClass::Variable,
        summary: "Reads the matching values as nested RESP replies instead of JSON text.",
        run: CommandRunner::Shard(resp),
        ..READ_DEFAULTS
    },
    CommandSpec {
        name: "json.debug",
        syntax: "",
        flags: CommandFlags::empty(),
        keys: &[],
        route: CommandRoute::Local,
        complexity: "See each subcommand.",
        time_class: TimeClass::Variable,
        summary: "Inspects how JSON documents are stored.",
        subcommands: &[
            CommandSpec {
                name: "json.debug|memory",
                work: WorkBound::OffloadOnRequest,
                arity: -3,
                keys: &[KeySpec::one(2, KeyFlags::RO_ACCESS)],
                summary: "Counts the bytes that encode each value that a path matches.",
                run: CommandRunner::Shard(memory),
                ..READ_DEFAULTS
            },
            CommandSpec {
                name: "json.debug|help",
                work: WorkBound::Arguments,
                arity: 2,
                route: CommandRoute::Local,
                complexity: "O(1)",
                time_class: TimeClass::Constant,
                summary: "Lists the subcommands of JSON.DEBUG.",
                run: CommandRunner::Shard(help),
                ..JSON_DEFAULTS
            },
        ],
        run: CommandRunner::Container,
        ..READ_DEFAULTS
    },
];

const HELP: [&str; 2] = [
    "MEMORY <key> [path] - count the bytes that encode each matching value",
    "HELP                - list these subcommands",
];

/// The `FORMAT` option of `JSON.GET`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum JsonReplyFormat {
    /// `STRING`: all values as one JSON text.
    Text,
    /// `EXPAND1`: RESP3 types, but containers and strings as JSON text.
    ExpandScalars,
    /// `EXPAND`: RESP3 types.
    ExpandAll,
}

impl JsonReplyFormat {
    fn parse(arg: &[u8]) -> Result<Self, Error> {
        match arg {
            b"STRING" => Ok(Self::Text),
            b"EXPAND1" => Ok(Self::ExpandScalars),
            b"EXPAND" => Ok(Self::ExpandAll),
            _ => Err(Error::Message("ERR wrong reply format")),
        }
    }
}

/// The options and paths of `JSON.GET`.
struct JsonGetOptions<'a> {
    format: JsonReplyFormat,
    layout: JsonLayout<'a>,
    paths: Vec<(&'a [u8], JsonPath)>,
}

impl<'a> JsonGetOptions<'a> {
    fn parse(shard: &Shard, call: &Call<'a>) -> Result<Self, Error> {
        let (mut format, mut layout, mut paths) =
            (JsonReplyFormat::Text, JsonLayout::default(), Vec::new());
        let mut args = call.args.iter().skip(2);
        while let Some(arg) = args.next() {
            let option = match arg {
                _ if is_keyword(arg, "FORMAT") => {
                    if paths.is_empty() && call.reply.protocol == Protocol::Resp2 {
                        return Err(Error::Message(
                            "ERR FORMAT argument is not supported on RESP2",
                        ));
                    }
                    format = JsonReplyFormat::parse(args.next().ok_or(Error::Arity("json.get"))?)?;
                    continue;
                }
                _ if is_keyword(arg, "INDENT") => &mut layout.indent,
                _ if is_keyword(arg, "NEWLINE") => &mut layout.newline,
                _ if is_keyword(arg, "SPACE") => &mut layout.space,
                // A legacy option of RedisJSON 1.
                _ if is_keyword(arg, "NOESCAPE") => continue,
                path => {
                    paths.push((path, parse_path(shard, path)?));
                    continue;
                }
            };
            *option = args.next().ok_or(Error::Arity("json.get"))?;
        }
        if paths.is_empty() {
            paths.push((super::ROOT_PATH, parse_path(shard, super::ROOT_PATH)?));
        }
        Ok(Self { format, layout, paths })
    }

    /// Writes the matches as RESP3 types, with one array per path.
    fn write_expanded(&self, document: &JsonDocument, reply: &mut Reply<'_>) -> Result<(), Error> {
        let found = self.paths.iter().map(|(_, path)| find_matches(path, document));
        let found: Vec<Vec<JsonRef<'_>>> = found.collect::<Result<_, _>>()?;
        reply.array(found.len());
        for nodes in found {
            reply.array(nodes.len());
            nodes.into_iter().for_each(|node| write_expanded(node, self, reply));
        }
        Ok(())
    }

    /// Serializes the matches of all paths.
    fn serialize(&self, document: &JsonDocument, len_max: usize) -> Result<Vec<u8>, Error> {
        let is_legacy = self.paths.iter().all(|(_, path)| path.is_legacy);
        if let [(_, path)] = &self.paths[..] {
            return serialize_path(document, path, &self.layout, len_max);
        }
        let mut writer = JsonWriter::new(&self.layout).with_limit(len_max);
        writer.write_token(JsonToken::Object);
        for (nth, (name, path)) in self.paths.iter().enumerate() {
            if self.paths[..nth].iter().any(|(before, _)| before == name) {
                continue;
            }
            writer.write_token(JsonToken::Key(name));
            let nodes = find_matches(path, document)?;
            if is_legacy {
                writer.write_value(*nodes.first().ok_or(NO_PATH)?);
            } else {
                write_all(&mut writer, &nodes);
            }
        }
        writer.write_token(JsonToken::End);
        writer.finish().map_err(|excess| Error::Message(excess.message()))
    }
}

fn write_all(writer: &mut JsonWriter<'_>, nodes: &[JsonRef<'_>]) {
    writer.write_token(JsonToken::Array);
    nodes.iter().for_each(|node| writer.write_value(*node));
    writer.write_token(JsonToken::End);
}

/// Serializes the matches of one path. The text is truncated if it exceeds `len_max`.
fn serialize_path(
    document: &JsonDocument,
    path: &JsonPath,
    layout: &JsonLayout<'_>,
    len_max: usize,
) -> Result<Vec<u8>, Error> {
    let nodes = find_matches(path, document)?;
    let mut writer = JsonWriter::new(layout).with_limit(len_max);
    if path.is_legacy {
        writer.write_value(*nodes.first().ok_or(NO_PATH)?);
    } else {
        write_all(&mut writer, &nodes);
    }
    writer.finish().map_err(|excess| Error::Message(excess.message()))
}

fn get(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let options = JsonGetOptions::parse(shard, call)?;
    let key = first_key_at(shard, call, 1)?;
    let prefix =
        if let [(_, path)] = &options.paths[..] { path.static_prefix() } else { PathPrefix::WHOLE };
    match open_for_read(shard, call, key, prefix)? {
        Some(document)
            if options.format != JsonReplyFormat::Text
                && call.reply.protocol == Protocol::Resp3 =>
        {
            options.write_expanded(&document, &mut call.reply)?;
        }
        Some(document) => {
            let json = options.serialize(&document, call.reply.remaining())?;
            call.reply.bulk(&json);
        }
        None => call.reply.null(),
    }
    Ok(())
}

/// Writes a value as RESP3 types.
fn write_expanded(node: JsonRef<'_>, options: &JsonGetOptions<'_>, reply: &mut Reply<'_>) {
    if reply.is_truncated() {
        return;
    }
    match node.token() {
        JsonToken::Null => reply.null(),
        JsonToken::Bool(flag) => reply.boolean(flag),
        JsonToken::Integer(number) => reply.integer(number),
        JsonToken::Unsigned(number) => reply.double(number as f64),
        JsonToken::Float(number) => reply.double(number),
        _ if options.format == JsonReplyFormat::ExpandScalars => {
            let bytes = write_limited(node, &options.layout, reply.remaining());
            reply.bulk(&bytes);
        }
        JsonToken::String(bytes) | JsonToken::Key(bytes) => reply.bulk(bytes),
        JsonToken::Array | JsonToken::End => {
            reply.array(node.len());
            node.children().for_each(|(_, value)| write_expanded(value, options, reply));
        }
        JsonToken::Object => {
            reply.map(node.len());
            for (key, value) in node.children() {
                reply.bulk(key.unwrap_or_default());
                write_expanded(value, options, reply);
            }
        }
    }
}

/// A key of another type, or without the path, counts as missing.
fn mget(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (db, now, last) = (call.db, call.now, call.args.len() - 1);
    let path = path_at(shard, call, last)?;
    // Only a command on one key may be *offloaded*: rerun on a worker thread if it is slow.
    shard.exec_options.may_offload = false;
    let reply = &mut call.reply;
    reply.array(last - 1);
    let result =
        for_each_key(shard, db, call.args.first(last), call.first_key_hash, 1, |shard, _, key| {
            let found = shard.find_for_read(db, key, now);
            let document =
                found.and_then(|found| shard.document_at(found, path.static_prefix(), true).ok());
            match document.map(|document| {
                serialize_path(&document, &path, &JsonLayout::default(), reply.remaining())
            }) {
                Some(Ok(json)) => reply.bulk(&json),
                _ => reply.null(),
            }
            if reply.is_truncated() { Err(Error::OutOfRange) } else { Ok(()) }
        });
    if reply.is_truncated() { Ok(()) } else { result }
}

fn type_name(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(shard, call, 2)?;
    let key = first_key_at(shard, call, 1)?;
    let document = open_for_read(shard, call, key, path.static_prefix_for(NeededChildren::None))?;
    let nodes = document.as_ref().map(|document| find_matches(&path, document)).transpose()?;
    if call.reply.protocol == Protocol::Resp3 {
        call.reply.array(1);
    }
    let name = |node: &JsonRef<'_>| node.token().type_name().as_bytes();
    match nodes {
        Some(nodes) if !path.is_legacy => {
            call.reply.array(nodes.len());
            nodes.iter().for_each(|node| call.reply.bulk(name(node)));
        }
        nodes => match nodes.unwrap_or_default().first() {
            Some(node) => call.reply.bulk(name(node)),
            None => call.reply.null(),
        },
    }
    Ok(())
}

/// The differences between `JSON.STRLEN`, `JSON.ARRLEN` and `JSON.OBJLEN`.
struct LengthCommand {
    /// The length of a value, if it has the right type.
    length_of: fn(JsonRef<'_>) -> Option<usize>,
    /// The error for a missing key with a `$` path.
    no_key: Error,
    /// The error for a legacy path without a match. `None` means a null reply.
    no_path: Option<Error>,
    /// The error for a legacy path whose value has the wrong type.
    wrong_type: Error,
}

fn reply_lengths(
    shard: &mut Shard,
    call: &mut Call<'_>,
    command: &LengthCommand,
) -> Result<(), Error> {
    let path = path_at(shard, call, 2)?;
    let key = first_key_at(shard, call, 1)?;
    let prefix = path.static_prefix_for(NeededChildren::None);
    let Some(document) = open_for_read(shard, call, key, prefix)? else {
        if !path.is_legacy {
            return Err(command.no_key);
        }
        call.reply.null();
        return Ok(());
    };
    let nodes = find_matches(&path, &document)?;
    if !path.is_legacy {
        call.reply.array(nodes.len());
        for node in nodes {
            match (command.length_of)(node) {
                Some(len) => call.reply.integer(len as i64),
                None => call.reply.null(),
            }
        }
        return Ok(());
    }
    match (nodes.first(), command.no_path) {
        (Some(node), _) => {
            call.reply.integer((command.length_of)(*node).ok_or(command.wrong_type)? as i64);
        }
        (None, Some(error)) => return Err(error),
        (None, None) => call.reply.null(),
    }
    Ok(())
}

fn strlen(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let command = LengthCommand {
        length_of: |node| node.as_str().map(<[u8]>::len),
        no_key: NO_KEY,
        no_path: Some(NO_PATH),
        wrong_type: Error::Message("WRONGTYPE wrong type of path value - expected string"),
    };
    reply_lengths(shard, call, &command)
}

fn arrlen(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let command = LengthCommand {
        length_of: |node| node.is_array().then(|| node.len()),
        no_key: NO_KEY,
        no_path: Some(NO_PATH),
        wrong_type: NOT_ARRAY,
    };
    reply_lengths(shard, call, &command)
}

fn objlen(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let command = LengthCommand {
        length_of: |node| node.is_object().then(|| node.len()),
        no_key: NOT_OBJECT,
        no_path: None,
        wrong_type: Error::Message("WRONGTYPE wrong type of path value - expected object"),
    };
    reply_lengths(shard, call, &command)
}

fn objkeys(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(shard, call, 2)?;
    let key = first_key_at(shard, call, 1)?;
    let document = match open_for_read(shard, call, key, path.static_prefix())? {
        Some(document) => document,
        None if !path.is_legacy => return Err(NO_KEY),
        None => {
            call.reply.null();
            return Ok(());
        }
    };
    let nodes = find_matches(&path, &document)?;
    let names = |node: JsonRef<'_>, reply: &mut Reply<'_>| {
        reply.array(node.len());
        node.children().filter_map(|(key, _)| key).for_each(|key| reply.bulk(key));
    };
    if path.is_legacy {
        match nodes.first() {
            Some(node) if node.is_object() => names(*node, &mut call.reply),
            Some(_) => return Err(NOT_OBJECT),
            None => call.reply.null(),
        }
        return Ok(());
    }
    call.reply.array(nodes.len());
    for node in nodes {
        if node.is_object() { names(node, &mut call.reply) } else { call.reply.null() }
    }
    Ok(())
}

fn resp(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(shard, call, 2)?;
    let key = first_key_at(shard, call, 1)?;
    let Some(document) = open_for_read(shard, call, key, path.static_prefix())? else {
        call.reply.null();
        return Ok(());
    };
    let nodes = find_matches(&path, &document)?;
    if path.is_legacy {
        write_resp(*nodes.first().ok_or(NO_PATH)?, &mut call.reply);
        return Ok(());
    }
    call.reply.array(nodes.len());
    nodes.into_iter().for_each(|node| write_resp(node, &mut call.reply));
    Ok(())
}

/// Writes a value as RESP types. A container starts with its bracket.
fn write_resp(node: JsonRef<'_>, reply: &mut Reply<'_>) {
    if reply.is_truncated() {
        return;
    }
    match node.token() {
        JsonToken::Null => reply.null(),
        JsonToken::Bool(flag) => reply.simple(if flag { "true" } else { "false" }),
        JsonToken::Integer(number) => reply.integer(number),
        JsonToken::Unsigned(number) => reply.double(number as f64),
        JsonToken::Float(number) => reply.double(number),
        JsonToken::String(bytes) | JsonToken::Key(bytes) => reply.bulk(bytes),
        JsonToken::Array | JsonToken::End => {
            reply.array(1 + node.len());
            reply.simple("[");
            node.children().for_each(|(_, value)| write_resp(value, reply));
        }
        JsonToken::Object => {
            reply.array(1 + 2 * node.len());
            reply.simple("{");
            for (key, value) in node.children() {
                reply.bulk(key.unwrap_or_default());
                write_resp(value, reply);
            }
        }
    }
}

/// Reports the bytes of the tokens and their lengths. The key may use more (`MEMORY USAGE`).
fn memory(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(shard, call, 3)?;
    let key = first_key_at(shard, call, 2)?;
    let Some(document) = open_for_read(shard, call, key, path.static_prefix())? else {
        if path.is_legacy {
            call.reply.integer(0);
        } else {
            call.reply.array(0);
        }
        return Ok(());
    };
    let nodes = find_matches(&path, &document)?;
    let bytes = |node: &JsonRef<'_>| (node.token_range().len() + node.bytes_len()) as i64;
    if path.is_legacy {
        call.reply.integer(bytes(nodes.first().ok_or(NO_PATH)?));
        return Ok(());
    }
    call.reply.array(nodes.len());
    nodes.iter().for_each(|node| call.reply.integer(bytes(node)));
    Ok(())
}

fn help(_: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    call.reply.array(HELP.len());
    HELP.iter().for_each(|line| call.reply.simple(line));
    Ok(())
}

fn estimate_mget(value: &PlannedValue<'_>, call: &Call<'_>) -> Result<ValueWork, Error> {
    let is_whole = value.entries(&DOCUMENT).is_ok()
        && path_at(value.shard, call, call.args.len() - 1)?.static_prefix().is_whole();
    Ok(ValueWork::Adds(if is_whole { value.time_for(usize::MAX, READ_NS / 4) } else { 0 }))
}
