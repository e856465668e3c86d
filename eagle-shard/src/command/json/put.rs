//! JSON commands that set, merge, delete and clear values.
//!
//! A document is a flat sequence of *tokens*: scalars, member names, and the starts and ends of
//! containers. `edits.replace(range)` removes those tokens, and what is put next replaces them.
//! Only the subtree under a path's `static_prefix` is loaded: its leading steps that each select at
//! most one value. `MultiKeyPlan::TwoPhase` runs `CHECK_MSET` on all shards before any writes.

use std::collections::HashMap;

use eagle_resp::{Args, OwnedArgs};

use super::{
    JSON_DEFAULTS, NO_KEY, TOO_MANY_MATCHES, VALUE_COMPLEXITY, check_type, find_matches,
    open_for_write, parse_path, parse_value, path_at, precision::FloatFormat,
};
use crate::{
    call::{Call, KeyRef},
    command::{args::is_keyword, first_key_at},
    compact_sort::CompactSort,
    error::Error,
    keyspace::{FoundKey, change::KeyEvent},
    shard::Shard,
    spec::{
        CommandFlags, CommandRoute, CommandRunner, CommandSpec, CommandTraits, KeyFlags, KeySpec,
        MultiKeyPlan, ReplEffect, WorkBound,
    },
    value::document::{
        DocumentError, JsonDocument, JsonEdits, JsonRef, JsonToken, path::JsonPath, read, write,
    },
};

/// Spec defaults for commands that modify one key.
pub(super) const JSON_WRITE_DEFAULTS: CommandSpec = CommandSpec {
    arity: -2,
    flags: CommandFlags::WRITE_DENYOOM,
    keys: &[KeySpec::one(1, KeyFlags::RW_UPDATE)],
    syntax: "key [path]",
    complexity: VALUE_COMPLEXITY,
    ..JSON_DEFAULTS
};

pub(crate) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "json.set",
        work: WorkBound::OffloadOnRequest,
        syntax: "key path value [condition: NX | XX] [FPHA {type: BF16 | FP16 | FP32 | FP64}]",
        repl_effect: ReplEffect::Rewritten(|_, args| Vec::from_iter(without_precision(args))),
        arity: -4,
        complexity: "O(N+M) for N bytes searched or replaced and M bytes written",
        summary: "Writes a whole document, or the values that a path matches.",
        run: CommandRunner::Shard(set),
        ..JSON_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "json.mset",
        work: WorkBound::Unbounded,
        syntax: "{triplet: key path value}...",
        arity: -4,
        keys: &[KeySpec::rest(1, 3, KeyFlags::RW_UPDATE)],
        route: CommandRoute::Keys(MultiKeyPlan::TwoPhase),
        complexity: "O(N) in the total size of the documents, before and after each operation",
        summary: "Runs several JSON.SET operations as one atomic write.",
        run: CommandRunner::Shard(mset),
        ..JSON_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "json.merge",
        work: WorkBound::OffloadOnRequest,
        syntax: "key path value",
        arity: 4,
        complexity: "O(N+M) for N bytes searched or replaced and M bytes written",
        summary: "Applies a JSON merge patch (RFC 7396) to each value that a path matches.",
        run: CommandRunner::Shard(merge),
        ..JSON_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "json.del",
        work: WorkBound::OffloadOnRequest,
        flags: CommandFlags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RM_DELETE)],
        summary: "Removes the values that a path matches. The root path removes the key.",
        run: CommandRunner::Shard(del),
        ..JSON_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "json.forget",
        work: WorkBound::OffloadOnRequest,
        flags: CommandFlags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::RM_DELETE)],
        summary: "Another name for JSON.DEL.",
        run: CommandRunner::Shard(del),
        ..JSON_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "json.clear",
        work: WorkBound::OffloadOnRequest,
        flags: CommandFlags::WRITE,
        traits: CommandTraits::ONLY_REMOVES,
        summary: "Empties the matching arrays and objects, and zeroes the matching numbers.",
        run: CommandRunner::Shard(clear),
        ..JSON_WRITE_DEFAULTS
    },
];

/// Checks whether this shard's part of a multi-shard `JSON.MSET` would succeed, and prepares its
/// space. Changes nothing.
pub static CHECK_MSET: CommandSpec = CommandSpec {
    name: "#json.check",
    arity: -4,
    flags: CommandFlags::READONLY,
    keys: &[KeySpec::rest(1, 3, KeyFlags::RO_ACCESS)],
    repl_effect: ReplEffect::Nothing,
    run: CommandRunner::Shard(check),
    ..JSON_DEFAULTS
};

/// The maximum number of tokens rewritten when merging into nested matches: some tens of
/// milliseconds.
const MERGE_TOKENS_MAX: usize = 1 << 22;

const AT_ROOT: Error = Error::Message("ERR new objects must be created at the root");

/// The `NX` or `XX` condition of `JSON.SET`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum JsonSetCondition {
    Always,
    IfAbsent,
    IfPresent,
}

/// The effect of setting a value at a path.
enum JsonSetPlan {
    /// The whole document is created or replaced.
    Whole,
    /// Values inside the document change.
    Edits(JsonEdits),
    /// Nothing changes.
    Nothing,
}

/// Computes the effect of setting a value in a document, or in a missing key.
fn plan_set(
    document: Option<&JsonDocument>,
    path: &JsonPath,
    value: &JsonDocument,
    condition: JsonSetCondition,
) -> Result<JsonSetPlan, Error> {
    let Some(document) = document else {
        return match condition {
            JsonSetCondition::IfPresent => Ok(JsonSetPlan::Nothing),
            _ if path.is_root() => Ok(JsonSetPlan::Whole),
            _ => Err(AT_ROOT),
        };
    };
    if path.is_root() {
        let is_kept = condition == JsonSetCondition::IfAbsent;
        return Ok(if is_kept { JsonSetPlan::Nothing } else { JsonSetPlan::Whole });
    }
    let (found, mut edits) = (find_matches(path, document)?, JsonEdits::default());
    if condition != JsonSetCondition::IfAbsent {
        for node in &found {
            edits.replace(node.token_range()).put_value(value.root());
        }
    }
    if found.is_empty()
        && condition != JsonSetCondition::IfPresent
        && let Some((parent, key)) = path.parent(document.root()).map_err(Error::Message)?
        && parent.is_object()
    {
        add_member(parent, key, &mut edits).put_value(value.root());
    }
    Ok(if edits.is_empty() { JsonSetPlan::Nothing } else { JsonSetPlan::Edits(edits) })
}

/// Adds a member name to an object. The caller appends the value.
fn add_member<'e>(object: JsonRef<'_>, key: &[u8], edits: &'e mut JsonEdits) -> &'e mut JsonEdits {
    let end = object.token_range().end - 1;
    edits.replace(end..end).put(JsonToken::Key(key))
}

/// Sets a value, and returns whether anything was set.
fn set_value(
    shard: &mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
    (path, value, condition): (&JsonPath, &JsonDocument, JsonSetCondition),
    event: KeyEvent,
) -> Result<bool, Error> {
    let found = shard.find(call.db, key, call.now);
    if path.is_root() {
        // The old document need not be read.
        check_type(found)?;
        let is_set = condition == JsonSetCondition::Always
            || found.is_some() == (condition == JsonSetCondition::IfPresent);
        if is_set {
            replace_document(shard, call, key, found, value)?;
            shard.notify(call.db, key, event);
        }
        return Ok(is_set);
    }
    let old = open_for_write(shard, found, path.static_prefix())?;
    match plan_set(old.as_ref().map(|(_, document)| document), path, value, condition)? {
        JsonSetPlan::Nothing => return Ok(false),
        JsonSetPlan::Whole => replace_document(shard, call, key, found, value)?,
        JsonSetPlan::Edits(edits) => {
            let (found, document) = old.expect("only a document has edits");
            shard.edit_document((call.db, key), found, &document, edits)?;
        }
    }
    shard.notify(call.db, key, event);
    Ok(true)
}

/// Replaces a document, keeping its expiry.
fn replace_document(
    shard: &mut Shard,
    call: &Call<'_>,
    key: KeyRef<'_>,
    old: Option<FoundKey>,
    value: &JsonDocument,
) -> Result<(), Error> {
    let expiry = old.and_then(|found| shard.expiry(found));
    shard.put_document(call.db, key, old, value, expiry)
}

fn parse_set_options(
    args: Args<'_>,
) -> Result<(JsonSetCondition, Option<&'static FloatFormat>), Error> {
    let (mut condition, mut format) = (JsonSetCondition::Always, None);
    let mut options = args.iter().skip(4);
    while let Some(option) = options.next() {
        match option {
            _ if is_keyword(option, "FPHA") && format.is_none() => {
                format = Some(FloatFormat::parse(options.next().ok_or(Error::Syntax)?)?);
            }
            _ if condition != JsonSetCondition::Always => return Err(Error::Syntax),
            _ if is_keyword(option, "NX") => condition = JsonSetCondition::IfAbsent,
            _ if is_keyword(option, "XX") => condition = JsonSetCondition::IfPresent,
            _ => return Err(Error::Syntax),
        }
    }
    Ok((condition, format))
}

/// A successful `JSON.SET` with `FPHA` as one of the rounded value, which older replicas accept.
fn without_precision(args: Args<'_>) -> Option<OwnedArgs> {
    let format = parse_set_options(args).ok()?.1?;
    let value = format.round_arrays(&read::parse(&args[3]).ok()?).ok()?;
    let text = write::write(value.root(), &write::JsonLayout::default());
    Some([b"JSON.SET", &args[1], &args[2], &text].into_iter().collect())
}

fn set(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (condition, format) = parse_set_options(call.args)?;
    let path = path_at(shard, call, 2)?;
    let mut value = parse_value(shard, call.arg(3)?)?;
    if let Some(format) = format {
        value = format.round_arrays(&value)?;
    }
    let key = first_key_at(shard, call, 1)?;
    if set_value(shard, call, key, (&path, &value, condition), KeyEvent::JSON_SET)? {
        call.reply.ok();
    } else {
        call.reply.null();
    }
    Ok(())
}

/// A key, path and value of `JSON.MSET`.
type MsetTriplet<'a> = (KeyRef<'a>, JsonPath, JsonDocument);

/// Parses and validates the triplets of a `JSON.MSET` against the current data. Also returns the
/// bytes that they need.
fn parse_triplets<'a>(
    shard: &mut Shard,
    call: &Call<'a>,
) -> Result<(Vec<MsetTriplet<'a>>, usize), Error> {
    if !call.spec.keys_are_complete(call.args) {
        return Err(Error::Arity("json.mset"));
    }
    // Only a command on one key may be *offloaded*: rerun on a worker thread if it is slow.
    shard.exec_options.may_offload = false;
    let (mut parsed, mut bytes) = (Vec::new(), 0);
    // The documents after the triplets so far.
    let mut changed: HashMap<&[u8], JsonDocument> = HashMap::new();
    for at in (1..call.args.len()).step_by(3) {
        let key = shard.key(call.arg(at)?);
        let (path, value) =
            (parse_path(shard, call.arg(at + 1)?)?, parse_value(shard, call.arg(at + 2)?)?);
        let found = shard.peek(call.db, key, call.now);
        check_type(found)?;
        let old = found.map(|found| shard.document(found)).transpose()?;
        plan_set(old.as_ref(), &path, &value, JsonSetCondition::Always)?;
        let before = changed.remove(key.bytes).or(old);
        let after = match plan_set(before.as_ref(), &path, &value, JsonSetCondition::Always) {
            Ok(JsonSetPlan::Whole) => Some(value.clone()),
            Ok(JsonSetPlan::Edits(edits)) => {
                let before = before.as_ref().expect("only a document has edits");
                Some(
                    edits
                        .into_applied(before)
                        .map_err(|excess| Error::Message(excess.message()))?,
                )
            }
            // An earlier triplet may have removed the path.
            Ok(JsonSetPlan::Nothing) | Err(_) => before,
        };
        if let Some(after) = after {
            bytes += 2 * after.bytes_len() + 8 * after.len() + 2 * key.bytes.len() + 256;
            changed.insert(key.bytes, after);
        }
        parsed.push((key, path, value));
    }
    Ok((parsed, bytes))
}

fn check(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (_, bytes) = parse_triplets(shard, call)?;
    shard.prepare_space_for_step(bytes)?;
    call.reply.ok();
    Ok(())
}

/// Sets all values atomically, also across a crash.
fn mset(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (parsed, bytes) = parse_triplets(shard, call)?;
    // Reserves log space, which need not be contiguous. Recovery applies a group of log records
    // together or not at all. `end_group(None)` adds no marker of a multi-shard transaction.
    shard.reserve_for_steps(bytes)?;
    shard.begin_group();
    let mut result = Ok(());
    for (key, path, value) in &parsed {
        let condition = (path, value, JsonSetCondition::Always);
        result = match set_value(shard, call, *key, condition, KeyEvent::JSON_MSET) {
            // No limit is exceeded, but an earlier triplet may have removed the path.
            Ok(_) | Err(Error::Message(_)) => Ok(()),
            Err(error) => Err(error),
        };
        if result.is_err() {
            break;
        }
    }
    shard.end_group(None);
    result?;
    call.reply.ok();
    Ok(())
}

fn merge(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (path, patch) = (path_at(shard, call, 2)?, parse_value(shard, call.arg(3)?)?);
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let Some((found, document)) = open_for_write(shard, found, path.static_prefix())? else {
        if !path.is_root() {
            return Err(AT_ROOT);
        }
        replace_document(shard, call, key, None, &patch)?;
        shard.notify(call.db, key, KeyEvent::JSON_MERGE);
        call.reply.ok();
        return Ok(());
    };
    let (nodes, mut edits) = (find_matches(&path, &document)?, JsonEdits::default());
    if nodes.is_empty() {
        match plan_set(Some(&document), &path, &patch, JsonSetCondition::Always)? {
            JsonSetPlan::Edits(new) => edits = new,
            _ => {
                call.reply.null();
                return Ok(());
            }
        }
    }
    merge_into_all(nodes, patch.root(), &mut edits)?;
    if !edits.is_empty() {
        shard.edit_document((call.db, key), found, &document, edits)?;
        shard.notify(call.db, key, KeyEvent::JSON_MERGE);
    }
    call.reply.ok();
    Ok(())
}

/// Merges per RFC 7396: null deletes, an object is merged member by member, and anything else
/// replaces the target.
fn merge_into(target: JsonRef<'_>, patch: JsonRef<'_>, edits: &mut JsonEdits) {
    if !(target.is_object() && patch.is_object()) {
        edits.replace(target.token_range());
        return put_merged(patch, edits);
    }
    let members = target.members(patch.len());
    for (key, value) in patch.children() {
        let key = key.expect("a member has a key");
        match members.get(key) {
            Some(old) if value.token() == JsonToken::Null => {
                edits.replace(old.first_token() - 1..old.token_range().end);
            }
            Some(old) => merge_into(old, value, edits),
            None if value.token() == JsonToken::Null => {}
            None => {
                add_member(target, key, edits);
                put_merged(value, edits);
            }
        }
    }
}

/// Merges into several values. Nested ones are merged one at a time, outermost first, if they still
/// exist.
fn merge_into_all(
    mut nodes: Vec<JsonRef<'_>>,
    patch: JsonRef<'_>,
    edits: &mut JsonEdits,
) -> Result<(), Error> {
    nodes.compact_sort_by_key(|node| node.first_token());
    nodes.dedup_by_key(|node| node.first_token());
    let (mut nodes, mut left) = (nodes.into_iter().peekable(), MERGE_TOKENS_MAX);
    while let Some(outer) = nodes.next() {
        let mut paths = Vec::new();
        while let Some(inner) = nodes.next_if(|inner| inner.first_token() < outer.token_range().end)
        {
            paths.push(path_between(outer, inner));
        }
        if paths.is_empty() {
            merge_into(outer, patch, edits);
            continue;
        }
        let too_large = |excess: DocumentError| Error::Message(excess.message());
        let mut merged = JsonDocument::default();
        merged.push_value(outer).map_err(too_large)?;
        paths.insert(0, Vec::new());
        for steps in &paths {
            let Some(node) = resolve_path(merged.root(), steps) else { continue };
            left = left.checked_sub(merged.len()).ok_or(TOO_MANY_MATCHES)?;
            let mut edits = JsonEdits::default();
            merge_into(node, patch, &mut edits);
            merged = edits.into_applied(&merged).map_err(too_large)?;
        }
        edits.replace(outer.token_range()).put_value(merged.root());
    }
    Ok(())
}

/// The position of a value in its container.
enum ChildPosition {
    Member(Vec<u8>),
    Element(usize),
}

/// The path from a value to one of its descendants.
fn path_between(from: JsonRef<'_>, to: JsonRef<'_>) -> Vec<ChildPosition> {
    let (mut steps, mut at) = (Vec::new(), from);
    while at.first_token() != to.first_token() {
        let mut children = at.children().enumerate();
        let (index, (key, child)) = children
            .find(|(_, (_, child))| child.token_range().contains(&to.first_token()))
            .expect("a child contains the descendant");
        steps.push(
            key.map_or(ChildPosition::Element(index), |key| ChildPosition::Member(key.to_vec())),
        );
        at = child;
    }
    steps
}

/// The value at a path, if it still exists.
fn resolve_path<'d>(from: JsonRef<'d>, steps: &[ChildPosition]) -> Option<JsonRef<'d>> {
    steps.iter().try_fold(from, |node, position| match position {
        ChildPosition::Member(key) => node.member(key),
        ChildPosition::Element(index) if node.is_array() => {
            node.children().nth(*index).map(|(_, node)| node)
        }
        ChildPosition::Element(_) => None,
    })
}

/// Appends a patch value without its null members.
fn put_merged(patch: JsonRef<'_>, edits: &mut JsonEdits) {
    if !patch.is_object() {
        edits.put_value(patch);
        return;
    }
    edits.put(JsonToken::Object);
    for (key, value) in patch.children().filter(|(_, value)| value.token() != JsonToken::Null) {
        edits.put(JsonToken::Key(key.expect("a member has a key")));
        put_merged(value, edits);
    }
    edits.put(JsonToken::End);
}

/// The token range of a value, including its member name.
fn range_with_key(document: &JsonDocument, node: JsonRef<'_>) -> std::ops::Range<usize> {
    let range = node.token_range();
    let has_key =
        range.start > 0 && matches!(document.value_at(range.start - 1).token(), JsonToken::Key(_));
    range.start - usize::from(has_key)..range.end
}

fn del(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(shard, call, 2)?;
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    if path.is_root()
        && let Some(found) = found
    {
        check_type(Some(found))?;
        shard.remove(call.db, key, found);
        shard.notify(call.db, key, KeyEvent::JSON_DEL);
        call.reply.integer(1);
        return Ok(());
    }
    let Some((found, document)) = open_for_write(shard, found, path.static_prefix())? else {
        call.reply.integer(0);
        return Ok(());
    };
    let mut edits = JsonEdits::default();
    let removed = outermost(
        find_matches(&path, &document)?.into_iter().filter(|node| node.first_token() > 0),
    );
    for node in &removed {
        edits.replace(range_with_key(&document, *node));
    }
    if !removed.is_empty() {
        shard.edit_document((call.db, key), found, &document, edits)?;
        shard.notify(call.db, key, KeyEvent::JSON_DEL);
    }
    call.reply.integer(removed.len() as i64);
    Ok(())
}

/// Drops the values that are nested in others of the list: they are removed with those, and are not
/// counted.
fn outermost<'d>(nodes: impl Iterator<Item = JsonRef<'d>>) -> Vec<JsonRef<'d>> {
    let mut nodes: Vec<JsonRef<'d>> = nodes.collect();
    nodes.compact_sort_by_key(|node| node.first_token());
    let mut prev_end = 0;
    nodes.retain(|node| {
        let is_outside = node.first_token() >= prev_end;
        prev_end = if is_outside { node.token_range().end } else { prev_end };
        is_outside
    });
    nodes
}

fn clear(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(shard, call, 2)?;
    let key = first_key_at(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let (found, document) = open_for_write(shard, found, path.static_prefix())?.ok_or(NO_KEY)?;
    let is_clearable = |node: &JsonRef<'_>| match node.token() {
        JsonToken::Array | JsonToken::Object => !node.is_empty(),
        token => token.number().is_some_and(|number| number != 0.0),
    };
    let cleared = outermost(find_matches(&path, &document)?.into_iter().filter(is_clearable));
    let mut edits = JsonEdits::default();
    for node in &cleared {
        let tokens = node.token_range();
        if tokens.len() > 1 {
            edits.replace(tokens.start + 1..tokens.end - 1);
        } else {
            edits.replace(tokens).put(JsonToken::Integer(0));
        }
    }
    if !cleared.is_empty() {
        shard.edit_document((call.db, key), found, &document, edits)?;
        shard.notify(call.db, key, KeyEvent::JSON_CLEAR);
    }
    call.reply.integer(cleared.len() as i64);
    Ok(())
}
