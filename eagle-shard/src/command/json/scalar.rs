//! JSON commands that modify numbers, strings and booleans.
//!
//! A document is a flat sequence of *tokens*, and `edits.replace(range).put(token)` replaces a
//! value. `NeededChildren::None` avoids loading the children of a container that the path matches.
//! A *legacy* path is one without `$`, and has a single result.

use eagle_resp::Protocol;

use super::{
    MatchResult, PATH_COMPLEXITY, modify_matches, parse_value, path_at, put::JSON_WRITE_DEFAULTS,
    reply_results,
};
use crate::{
    call::Call,
    error::Error,
    keyspace::change::KeyEvent,
    shard::Shard,
    spec::{CommandRunner, CommandSpec, KeyFlags, KeySpec, TimeClass, WorkBound},
    value::document::{JsonToken, path::NeededChildren},
};

/// Spec defaults for arithmetic commands.
const NUMBER_DEFAULTS: CommandSpec = CommandSpec {
    syntax: "key path value:double",
    arity: 4,
    keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
    complexity: PATH_COMPLEXITY,
    time_class: TimeClass::NearlyConstant,
    ..JSON_WRITE_DEFAULTS
};

pub(crate) const COMMANDS: &[CommandSpec] = &[
    CommandSpec {
        name: "json.numincrby",
        work: WorkBound::OffloadOnRequest,
        summary: "Adds an amount to each number that a path matches.",
        run: CommandRunner::Shard(numincrby),
        ..NUMBER_DEFAULTS
    },
    CommandSpec {
        name: "json.nummultby",
        work: WorkBound::OffloadOnRequest,
        summary: "Scales each number that a path matches by a factor.",
        run: CommandRunner::Shard(nummultby),
        ..NUMBER_DEFAULTS
    },
    CommandSpec {
        name: "json.numpowby",
        work: WorkBound::OffloadOnRequest,
        summary: "Applies an exponent to each number that a path matches.",
        run: CommandRunner::Shard(numpowby),
        ..NUMBER_DEFAULTS
    },
    CommandSpec {
        name: "json.strappend",
        work: WorkBound::OffloadOnRequest,
        syntax: "key [path] value",
        arity: -3,
        complexity: PATH_COMPLEXITY,
        time_class: TimeClass::NearlyConstant,
        summary: "Adds text to the end of each string that a path matches.",
        run: CommandRunner::Shard(strappend),
        ..JSON_WRITE_DEFAULTS
    },
    CommandSpec {
        name: "json.toggle",
        work: WorkBound::OffloadOnRequest,
        syntax: "key path",
        arity: 3,
        complexity: PATH_COMPLEXITY,
        time_class: TimeClass::NearlyConstant,
        keys: &[KeySpec::one(1, KeyFlags::RW_ACCESS_UPDATE)],
        summary: "Negates each boolean that a path matches.",
        run: CommandRunner::Shard(toggle),
        ..JSON_WRITE_DEFAULTS
    },
];

const OVERFLOW: Error = Error::Message("ERR numeric overflow");

/// An arithmetic operation, with an integer and a float implementation.
struct ArithmeticOp {
    integers: fn(i64, i64) -> Option<i64>,
    floats: fn(f64, f64) -> f64,
    event: KeyEvent,
}

fn numincrby(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let event = KeyEvent::JSON_NUMINCRBY;
    let op = ArithmeticOp { integers: i64::checked_add, floats: |a, b| a + b, event };
    calculate(shard, call, &op)
}

fn nummultby(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let event = KeyEvent::JSON_NUMMULTBY;
    let op = ArithmeticOp { integers: i64::checked_mul, floats: |a, b| a * b, event };
    calculate(shard, call, &op)
}

fn numpowby(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let integers = |a: i64, b: i64| a.checked_pow(u32::try_from(b).ok()?);
    let op = ArithmeticOp { integers, floats: f64::powf, event: KeyEvent::JSON_NUMPOWBY };
    calculate(shard, call, &op)
}

fn calculate(shard: &mut Shard, call: &mut Call<'_>, op: &ArithmeticOp) -> Result<(), Error> {
    let path = path_at(shard, call, 2)?;
    let operand = parse_value(shard, call.arg(3)?)?;
    let operand = operand.root().token();
    let float = operand.number().ok_or(Error::Message("ERR bad input number"))?;
    let outcome =
        modify_matches(shard, call, (&path, NeededChildren::None), op.event, |node, edits| {
            let token = node.token();
            let Some(number) = token.number() else { return Ok(None) };
            let (outcome, new) = match (token, operand) {
                (JsonToken::Integer(a), JsonToken::Integer(b)) => {
                    let result = (op.integers)(a, b).ok_or(OVERFLOW)?;
                    (MatchResult::Integer(result), JsonToken::Integer(result))
                }
                _ => {
                    let result = (op.floats)(number, float);
                    if !result.is_finite() {
                        return Err(Error::Message("ERR result is not a number"));
                    }
                    (MatchResult::Float(result), JsonToken::Float(result))
                }
            };
            edits.replace(node.token_range()).put(new);
            Ok(Some(outcome))
        })?;
    if call.reply.protocol == Protocol::Resp3 {
        call.reply.array(outcome.len());
        outcome
            .iter()
            .for_each(|outcome| outcome.as_ref().unwrap_or(&MatchResult::Null).write_reply(call));
        return Ok(());
    }
    let text =
        |outcome: &Option<MatchResult>| outcome.as_ref().unwrap_or(&MatchResult::Null).to_json();
    if path.is_legacy {
        let no_match = Error::Message("ERR Path does not exist or does not contains a number");
        let last = outcome.iter().rfind(|outcome| outcome.is_some()).ok_or(no_match)?;
        call.reply.bulk(&text(last));
        return Ok(());
    }
    let all: Vec<Vec<u8>> = outcome.iter().map(text).collect();
    call.reply.bulk_parts(&[b"[", &all.join(&b','), b"]"]);
    Ok(())
}

fn strappend(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let is_root = call.args.len() == 3;
    let path = if is_root {
        super::parse_path(shard, super::ROOT_PATH)?
    } else {
        path_at(shard, call, 2)?
    };
    let tail = parse_value(shard, call.arg(if is_root { 2 } else { 3 })?)?;
    let wrong_type = Error::Message("WRONGTYPE wrong type of path value - expected string");
    let tail = tail.root().as_str().ok_or(wrong_type)?;
    let outcome = modify_matches(
        shard,
        call,
        (&path, NeededChildren::None),
        KeyEvent::JSON_STRAPPEND,
        |node, edits| {
            let Some(text) = node.as_str() else { return Ok(None) };
            let whole = [text, tail].concat();
            edits.replace(node.token_range()).put(JsonToken::String(&whole));
            Ok(Some(MatchResult::Integer(whole.len() as i64)))
        },
    )?;
    reply_results(call, &path, &outcome, Error::Message("ERR Path does not exist or not a string"))
}

fn toggle(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(shard, call, 2)?;
    let outcome = modify_matches(
        shard,
        call,
        (&path, NeededChildren::None),
        KeyEvent::JSON_TOGGLE,
        |node, edits| {
            let JsonToken::Bool(before) = node.token() else { return Ok(None) };
            edits.replace(node.token_range()).put(JsonToken::Bool(!before));
            Ok(Some(match path.is_legacy {
                true => MatchResult::Text((!before).to_string().into_bytes()),
                false => MatchResult::Integer(i64::from(!before)),
            }))
        },
    )?;
    reply_results(call, &path, &outcome, Error::Message("ERR Path does not exist or not a bool"))
}
