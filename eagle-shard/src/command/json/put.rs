//! JSON commands that set, merge, delete and clear values.

use std::collections::HashMap;

use super::{
    BY_VALUE, ENDLESS, JSON, NO_KEY, check_type, find, open, path_at, path_of, read_value, value_of,
};
use crate::{
    call::{Call, Key},
    command::{args::is, first_key},
    error::Error,
    keyspace::{Found, change::Event},
    shard::Shard,
    spec::{Effect, Flags, KeyFlags, KeySpec, Route, Run, Spec, Steps},
    value::document::{Document, Edits, Excess, Part, Token, path::Path},
};

/// Spec defaults for commands that modify one key.
pub(super) const WRITE: Spec = Spec {
    arity: -2,
    flags: Flags::GROW,
    keys: &[KeySpec::one(1, KeyFlags::CHANGE)],
    syntax: "key [path]",
    complexity: BY_VALUE,
    ..JSON
};

pub(in crate::command) const ROWS: &[Spec] = &[
    Spec {
        name: "json.set",
        syntax: "key path value [condition: NX | XX]",
        arity: -4,
        complexity: "O(M+N) when path is evaluated to a single value where M is the size of the \
                     original value (if it exists) and N is the size of the new value, O(M+N) when \
                     path is evaluated to multiple values where M is the size of the key and N is \
                     the size of the new value * the number of original values in the key",
        summary: "Sets or updates the JSON value at a path",
        run: Run::Shard(set),
        ..WRITE
    },
    Spec {
        name: "json.mset",
        syntax: "{triplet: key path value}...",
        arity: -4,
        keys: &[KeySpec::rest(1, 3, KeyFlags::CHANGE)],
        route: Route::Keys(Steps::Agree),
        complexity: "O(K*(M+N)) where k is the number of keys in the command, when path is \
                     evaluated to a single value where M is the size of the original value (if it \
                     exists) and N is the size of the new value, or O(K*(M+N)) when path is \
                     evaluated to multiple values where M is the size of the key and N is the size \
                     of the new value * the number of original values in the key",
        summary: "Sets or updates the JSON value of one or more keys",
        run: Run::Shard(mset),
        ..WRITE
    },
    Spec {
        name: "json.merge",
        syntax: "key path value",
        arity: 4,
        complexity: "O(M+N) when path is evaluated to a single value where M is the size of the \
                     original value (if it exists) and N is the size of the new value, O(M+N) when \
                     path is evaluated to multiple values where M is the size of the key and N is \
                     the size of the new value * the number of original values in the key",
        summary: "Merges a given JSON value into matching paths. Consequently, JSON values at \
                  matching paths are updated, deleted, or expanded with new children",
        run: Run::Shard(merge),
        ..WRITE
    },
    Spec {
        name: "json.del",
        flags: Flags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::REMOVE)],
        summary: "Deletes a value",
        run: Run::Shard(del),
        ..WRITE
    },
    Spec {
        name: "json.forget",
        flags: Flags::WRITE,
        keys: &[KeySpec::one(1, KeyFlags::REMOVE)],
        summary: "Deletes a value",
        run: Run::Shard(del),
        ..WRITE
    },
    Spec {
        name: "json.clear",
        flags: Flags::WRITE,
        summary: "Clears all values from an array or an object and sets numeric values at `0`",
        run: Run::Shard(clear),
        ..WRITE
    },
];

/// Checks whether this shard's part of a multi-shard `JSON.MSET` would succeed. Changes nothing.
pub static CHECK: Spec = Spec {
    name: "#json.check",
    arity: -4,
    flags: Flags::READONLY,
    keys: &[KeySpec::rest(1, 3, KeyFlags::SHOW)],
    effect: Effect::Nothing,
    run: Run::Shard(check),
    ..JSON
};

/// The maximum number of tokens rewritten when merging into nested matches: some tens of
/// milliseconds.
const MERGED_MAX: usize = 1 << 22;

const AT_ROOT: Error = Error::Line("ERR new objects must be created at the root");

/// The `NX` or `XX` condition of `JSON.SET`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Terms {
    Always,
    IfAbsent,
    IfPresent,
}

/// The effect of setting a value at a path.
enum Setting {
    /// The whole document is created or replaced.
    Whole,
    /// Values inside the document change.
    Edits(Edits),
    /// Nothing changes.
    Nothing,
}

/// Computes the effect of setting a value in a document, or in a missing key.
fn plan(
    document: Option<&Document>,
    path: &Path,
    value: &Document,
    terms: Terms,
) -> Result<Setting, Error> {
    let Some(document) = document else {
        return match terms {
            Terms::IfPresent => Ok(Setting::Nothing),
            _ if path.is_root() => Ok(Setting::Whole),
            _ => Err(AT_ROOT),
        };
    };
    if path.is_root() {
        let is_kept = terms == Terms::IfAbsent;
        return Ok(if is_kept { Setting::Nothing } else { Setting::Whole });
    }
    let (found, mut edits) = (find(path, document)?, Edits::default());
    if terms != Terms::IfAbsent {
        for part in &found {
            edits.take(part.range()).put_part(value.root());
        }
    }
    if found.is_empty()
        && terms != Terms::IfPresent
        && let Some((parent, key)) = path.parent(document.root()).map_err(Error::Line)?
        && parent.is_object()
    {
        add(parent, key, &mut edits).put_part(value.root());
    }
    Ok(if edits.is_empty() { Setting::Nothing } else { Setting::Edits(edits) })
}

/// Adds a member name to an object. The caller appends the value.
fn add<'e>(object: Part<'_>, key: &[u8], edits: &'e mut Edits) -> &'e mut Edits {
    let end = object.range().end - 1;
    edits.take(end..end).put(Token::Key(key))
}

/// Sets a value, and returns whether anything was set.
fn set_value(
    shard: &mut Shard,
    call: &Call<'_>,
    key: Key<'_>,
    (path, value, terms): (&Path, &Document, Terms),
    event: Event,
) -> Result<bool, Error> {
    let found = shard.find(call.db, key, call.now);
    if path.is_root() {
        // The old document need not be read.
        check_type(found)?;
        let is_set = terms == Terms::Always || found.is_some() == (terms == Terms::IfPresent);
        if is_set {
            put_whole(shard, call, key, found, value)?;
            shard.changed(call.db, key, event);
        }
        return Ok(is_set);
    }
    let old = open(shard, found, path)?;
    match plan(old.as_ref().map(|(_, document)| document), path, value, terms)? {
        Setting::Nothing => return Ok(false),
        Setting::Whole => put_whole(shard, call, key, found, value)?,
        Setting::Edits(edits) => {
            let (found, document) = old.expect("only a document has edits");
            shard.edit_document((call.db, key), found, &document, edits)?;
        }
    }
    shard.changed(call.db, key, event);
    Ok(true)
}

/// Replaces a document, keeping its expiry.
fn put_whole(
    shard: &mut Shard,
    call: &Call<'_>,
    key: Key<'_>,
    old: Option<Found>,
    value: &Document,
) -> Result<(), Error> {
    let expiry = old.and_then(|found| shard.expiry(found));
    shard.put_document(call.db, key, old, value, expiry)
}

fn set(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let mut terms = Terms::Always;
    for word in call.args.iter().skip(4) {
        terms = match word {
            _ if terms != Terms::Always => return Err(Error::Syntax),
            _ if is(word, "NX") => Terms::IfAbsent,
            _ if is(word, "XX") => Terms::IfPresent,
            _ => return Err(Error::Syntax),
        };
    }
    let path = path_at(call, 2)?;
    let value = read_value(shard, call.arg(3)?, !path.is_root())?;
    let key = first_key(shard, call, 1)?;
    if set_value(shard, call, key, (&path, &value, terms), Event::JSON_SET)? {
        call.reply.ok();
    } else {
        call.reply.null();
    }
    Ok(())
}

/// A key, path and value of `JSON.MSET`.
type Triplet<'a> = (Key<'a>, Path, Document);

/// Parses and validates the triplets of a `JSON.MSET` against the current data. Also returns the
/// bytes that they need.
fn triplets<'a>(shard: &mut Shard, call: &Call<'a>) -> Result<(Vec<Triplet<'a>>, usize), Error> {
    if !call.spec.keys_are_whole(call.args) {
        return Err(Error::Arity("json.mset"));
    }
    // Only a command on one key is offloaded.
    shard.manner.may_offload = false;
    let (mut triplets, mut bytes) = (Vec::new(), 0);
    // The documents after the triplets so far.
    let mut changed: HashMap<&[u8], Document> = HashMap::new();
    for at in (1..call.args.len()).step_by(3) {
        let key = shard.key(call.arg(at)?);
        let (path, value) = (path_of(call.arg(at + 1)?)?, value_of(shard, call.arg(at + 2)?)?);
        let found = shard.find(call.db, key, call.now);
        check_type(found)?;
        let old = found.map(|found| shard.document(found)).transpose()?;
        plan(old.as_ref(), &path, &value, Terms::Always)?;
        let before = changed.remove(key.bytes).or(old);
        let after = match plan(before.as_ref(), &path, &value, Terms::Always) {
            Ok(Setting::Whole) => Some(value.clone()),
            Ok(Setting::Edits(edits)) => {
                let before = before.as_ref().expect("only a document has edits");
                Some(edits.applied(before).map_err(|excess| Error::Line(excess.line()))?)
            }
            // An earlier triplet may have removed the path.
            Ok(Setting::Nothing) | Err(_) => before,
        };
        if let Some(after) = after {
            bytes += 2 * after.bytes_len() + 8 * after.len() + 2 * key.bytes.len() + 256;
            changed.insert(key.bytes, after);
        }
        triplets.push((key, path, value));
    }
    Ok((triplets, bytes))
}

fn check(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    triplets(shard, call)?;
    call.reply.ok();
    Ok(())
}

/// Sets all values atomically, also across a crash.
fn mset(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (triplets, bytes) = triplets(shard, call)?;
    shard.make_room_apart(bytes)?;
    shard.begin_group();
    let mut done = Ok(());
    for (key, path, value) in &triplets {
        let terms = (path, value, Terms::Always);
        done = match set_value(shard, call, *key, terms, Event::JSON_MSET) {
            // No limit is exceeded, but an earlier triplet may have removed the path.
            Ok(_) | Err(Error::Line(_)) => Ok(()),
            Err(error) => Err(error),
        };
        if done.is_err() {
            break;
        }
    }
    shard.end_group(None);
    done?;
    call.reply.ok();
    Ok(())
}

fn merge(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let (path, patch) = (path_at(call, 2)?, value_of(shard, call.arg(3)?)?);
    let key = first_key(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let Some((found, document)) = open(shard, found, &path)? else {
        if !path.is_root() {
            return Err(AT_ROOT);
        }
        put_whole(shard, call, key, None, &patch)?;
        shard.changed(call.db, key, Event::JSON_MERGE);
        call.reply.ok();
        return Ok(());
    };
    let (parts, mut edits) = (find(&path, &document)?, Edits::default());
    if parts.is_empty() {
        match plan(Some(&document), &path, &patch, Terms::Always)? {
            Setting::Edits(new) => edits = new,
            _ => {
                call.reply.null();
                return Ok(());
            }
        }
    }
    merge_into_all(parts, patch.root(), &mut edits)?;
    if !edits.is_empty() {
        shard.edit_document((call.db, key), found, &document, edits)?;
        shard.changed(call.db, key, Event::JSON_MERGE);
    }
    call.reply.ok();
    Ok(())
}

/// Merges per RFC 7396: null deletes, an object is merged member by member, and anything else
/// replaces the target.
fn merge_into(target: Part<'_>, patch: Part<'_>, edits: &mut Edits) {
    if !(target.is_object() && patch.is_object()) {
        edits.take(target.range());
        return put_merged(patch, edits);
    }
    let members = target.members(patch.len());
    for (key, value) in patch.children() {
        let key = key.expect("a member has a key");
        match members.get(key) {
            Some(old) if value.token() == Token::Null => {
                edits.take(old.at() - 1..old.range().end);
            }
            Some(old) => merge_into(old, value, edits),
            None if value.token() == Token::Null => {}
            None => {
                add(target, key, edits);
                put_merged(value, edits);
            }
        }
    }
}

/// Merges into several values. Nested ones are merged one at a time, outermost first, if they still
/// exist.
fn merge_into_all(
    mut parts: Vec<Part<'_>>,
    patch: Part<'_>,
    edits: &mut Edits,
) -> Result<(), Error> {
    parts.sort_by_key(|part| part.at());
    parts.dedup_by_key(|part| part.at());
    let (mut parts, mut left) = (parts.into_iter().peekable(), MERGED_MAX);
    while let Some(outer) = parts.next() {
        let mut ways = Vec::new();
        while let Some(inner) = parts.next_if(|inner| inner.at() < outer.range().end) {
            ways.push(way(outer, inner));
        }
        if ways.is_empty() {
            merge_into(outer, patch, edits);
            continue;
        }
        let too_large = |excess: Excess| Error::Line(excess.line());
        let mut merged = Document::default();
        merged.push_part(outer).map_err(too_large)?;
        ways.insert(0, Vec::new());
        for way in &ways {
            let Some(part) = follow(merged.root(), way) else { continue };
            left = left.checked_sub(merged.len()).ok_or(ENDLESS)?;
            let mut edits = Edits::default();
            merge_into(part, patch, &mut edits);
            merged = edits.applied(&merged).map_err(too_large)?;
        }
        edits.take(outer.range()).put_part(merged.root());
    }
    Ok(())
}

/// The position of a value in its container.
enum Place {
    Member(Vec<u8>),
    Element(usize),
}

/// The path from a value to one of its descendants.
fn way(from: Part<'_>, to: Part<'_>) -> Vec<Place> {
    let (mut way, mut at) = (Vec::new(), from);
    while at.at() != to.at() {
        let mut children = at.children().enumerate();
        let (index, (key, child)) = children
            .find(|(_, (_, child))| child.range().contains(&to.at()))
            .expect("a child contains the descendant");
        way.push(key.map_or(Place::Element(index), |key| Place::Member(key.to_vec())));
        at = child;
    }
    way
}

/// The value at a path, if it still exists.
fn follow<'d>(from: Part<'d>, way: &[Place]) -> Option<Part<'d>> {
    way.iter().try_fold(from, |part, place| match place {
        Place::Member(key) => part.member(key),
        Place::Element(index) if part.is_array() => {
            part.children().nth(*index).map(|(_, part)| part)
        }
        Place::Element(_) => None,
    })
}

/// Appends a patch value without its null members.
fn put_merged(patch: Part<'_>, edits: &mut Edits) {
    if !patch.is_object() {
        edits.put_part(patch);
        return;
    }
    edits.put(Token::Object);
    for (key, value) in patch.children().filter(|(_, value)| value.token() != Token::Null) {
        edits.put(Token::Key(key.expect("a member has a key")));
        put_merged(value, edits);
    }
    edits.put(Token::End);
}

/// The token range of a value, including its member name.
fn with_key(document: &Document, part: Part<'_>) -> std::ops::Range<usize> {
    let range = part.range();
    let has_key =
        range.start > 0 && matches!(document.part(range.start - 1).token(), Token::Key(_));
    range.start - usize::from(has_key)..range.end
}

fn del(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(call, 2)?;
    let key = first_key(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    if path.is_root()
        && let Some(found) = found
    {
        check_type(Some(found))?;
        shard.remove(call.db, key, found);
        shard.changed(call.db, key, Event::JSON_DEL);
        call.reply.integer(1);
        return Ok(());
    }
    let Some((found, document)) = open(shard, found, &path)? else {
        call.reply.integer(0);
        return Ok(());
    };
    let mut edits = Edits::default();
    let gone = outermost(find(&path, &document)?.into_iter().filter(|part| part.at() > 0));
    for part in &gone {
        edits.take(with_key(&document, *part));
    }
    if !gone.is_empty() {
        shard.edit_document((call.db, key), found, &document, edits)?;
        shard.changed(call.db, key, Event::JSON_DEL);
    }
    call.reply.integer(gone.len() as i64);
    Ok(())
}

/// Drops the values that are nested in others of the list: they are removed with those, and are not
/// counted.
fn outermost<'d>(parts: impl Iterator<Item = Part<'d>>) -> Vec<Part<'d>> {
    let mut parts: Vec<Part<'d>> = parts.collect();
    parts.sort_by_key(|part| part.at());
    let mut behind = 0;
    parts.retain(|part| {
        let is_outside = part.at() >= behind;
        behind = if is_outside { part.range().end } else { behind };
        is_outside
    });
    parts
}

fn clear(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(call, 2)?;
    let key = first_key(shard, call, 1)?;
    let found = shard.find(call.db, key, call.now);
    let (found, document) = open(shard, found, &path)?.ok_or(NO_KEY)?;
    let has_something = |part: &Part<'_>| match part.token() {
        Token::Array | Token::Object => !part.is_empty(),
        token => token.number().is_some_and(|number| number != 0.0),
    };
    let cleared = outermost(find(&path, &document)?.into_iter().filter(has_something));
    let mut edits = Edits::default();
    for part in &cleared {
        let tokens = part.range();
        if tokens.len() > 1 {
            edits.take(tokens.start + 1..tokens.end - 1);
        } else {
            edits.take(tokens).put(Token::Integer(0));
        }
    }
    if !cleared.is_empty() {
        shard.edit_document((call.db, key), found, &document, edits)?;
        shard.changed(call.db, key, Event::JSON_CLEAR);
    }
    call.reply.integer(cleared.len() as i64);
    Ok(())
}
