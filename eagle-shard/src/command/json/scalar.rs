//! JSON commands that modify numbers, strings and booleans.

use eagle_resp::Protocol;

use super::{BY_PATH, Said, change, path_at, put::WRITE, tell, value_of};
use crate::{
    call::Call,
    error::Error,
    keyspace::change::Event,
    shard::Shard,
    spec::{KeyFlags, KeySpec, Run, Spec},
    value::document::Token,
};

/// Spec defaults for arithmetic commands.
const NUMBER: Spec = Spec {
    syntax: "key path value:double",
    arity: 4,
    keys: &[KeySpec::one(1, KeyFlags::CHANGE_SHOWN)],
    complexity: BY_PATH,
    ..WRITE
};

pub(in crate::command) const ROWS: &[Spec] = &[
    Spec {
        name: "json.numincrby",
        summary: "Increments the numeric value at path by a value",
        run: Run::Shard(numincrby),
        ..NUMBER
    },
    Spec {
        name: "json.nummultby",
        summary: "Multiplies the numeric value at path by a value",
        run: Run::Shard(nummultby),
        ..NUMBER
    },
    Spec {
        name: "json.numpowby",
        summary: "Raises the numeric value at path to the power of a value",
        run: Run::Shard(numpowby),
        ..NUMBER
    },
    Spec {
        name: "json.strappend",
        syntax: "key [path] value",
        arity: -3,
        complexity: BY_PATH,
        summary: "Appends a string to a JSON string value at path",
        run: Run::Shard(strappend),
        ..WRITE
    },
    Spec {
        name: "json.toggle",
        syntax: "key path",
        arity: 3,
        complexity: BY_PATH,
        summary: "Toggles a boolean value",
        run: Run::Shard(toggle),
        ..WRITE
    },
];

const OVERFLOW: Error = Error::Line("ERR numeric overflow");

/// An arithmetic operation, with an integer and a float implementation.
struct Calculation {
    integers: fn(i64, i64) -> Option<i64>,
    floats: fn(f64, f64) -> f64,
    event: Event,
}

fn numincrby(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let event = Event::JSON_NUMINCRBY;
    let by = Calculation { integers: i64::checked_add, floats: |a, b| a + b, event };
    calculate(shard, call, &by)
}

fn nummultby(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let event = Event::JSON_NUMMULTBY;
    let by = Calculation { integers: i64::checked_mul, floats: |a, b| a * b, event };
    calculate(shard, call, &by)
}

fn numpowby(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let integers = |a: i64, b: i64| a.checked_pow(u32::try_from(b).ok()?);
    let by = Calculation { integers, floats: f64::powf, event: Event::JSON_NUMPOWBY };
    calculate(shard, call, &by)
}

fn calculate(shard: &mut Shard, call: &mut Call<'_>, by: &Calculation) -> Result<(), Error> {
    let path = path_at(call, 2)?;
    let operand = value_of(shard, call.arg(3)?)?;
    let operand = operand.root().token();
    let float = operand.number().ok_or(Error::Line("ERR bad input number"))?;
    let said = change(shard, call, &path, by.event, |part, edits| {
        let token = part.token();
        let Some(number) = token.number() else { return Ok(None) };
        let (said, new) = match (token, operand) {
            (Token::Integer(a), Token::Integer(b)) => {
                let result = (by.integers)(a, b).ok_or(OVERFLOW)?;
                (Said::Integer(result), Token::Integer(result))
            }
            _ => {
                let result = (by.floats)(number, float);
                if !result.is_finite() {
                    return Err(Error::Line("ERR result is not a number"));
                }
                (Said::Float(result), Token::Float(result))
            }
        };
        edits.take(part.range()).put(new);
        Ok(Some(said))
    })?;
    if call.reply.protocol == Protocol::Resp3 {
        call.reply.array(said.len());
        said.iter().for_each(|said| said.as_ref().unwrap_or(&Said::Nothing).tell(call));
        return Ok(());
    }
    let text = |said: &Option<Said>| said.as_ref().unwrap_or(&Said::Nothing).text();
    if path.is_legacy {
        let none = Error::Line("ERR Path does not exist or does not contains a number");
        let last = said.iter().rfind(|said| said.is_some()).ok_or(none)?;
        call.reply.bulk(&text(last));
        return Ok(());
    }
    let all: Vec<Vec<u8>> = said.iter().map(text).collect();
    call.reply.bulk_parts(&[b"[", &all.join(&b','), b"]"]);
    Ok(())
}

fn strappend(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let is_whole = call.args.len() == 3;
    let path = if is_whole { super::path_of(super::WHOLE)? } else { path_at(call, 2)? };
    let tail = value_of(shard, call.arg(if is_whole { 2 } else { 3 })?)?;
    let other = Error::Line("WRONGTYPE wrong type of path value - expected string");
    let tail = tail.root().text().ok_or(other)?;
    let said = change(shard, call, &path, Event::JSON_STRAPPEND, |part, edits| {
        let Some(text) = part.text() else { return Ok(None) };
        let whole = [text, tail].concat();
        edits.take(part.range()).put(Token::String(&whole));
        Ok(Some(Said::Integer(whole.len() as i64)))
    })?;
    tell(call, &path, &said, Error::Line("ERR Path does not exist or not a string"))
}

fn toggle(shard: &mut Shard, call: &mut Call<'_>) -> Result<(), Error> {
    let path = path_at(call, 2)?;
    let said = change(shard, call, &path, Event::JSON_TOGGLE, |part, edits| {
        let Token::Bool(before) = part.token() else { return Ok(None) };
        edits.take(part.range()).put(Token::Bool(!before));
        Ok(Some(match path.is_legacy {
            true => Said::Text((!before).to_string().into_bytes()),
            false => Said::Integer(i64::from(!before)),
        }))
    })?;
    tell(call, &path, &said, Error::Line("ERR Path does not exist or not a bool"))
}
