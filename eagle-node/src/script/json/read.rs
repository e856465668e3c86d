//! The JSON decoder of `cjson.decode`.
//!
//! Numbers are parsed as in C, so `0x10` and `inf` are accepted unless a setting forbids it.

use mlua::{Error, Lua, Result, Value};

use super::{CjsonSettings, DEPTH_MAX};

/// Decodes a JSON text to a Lua value.
pub(super) fn decode(lua: &Lua, text: &[u8], settings: &CjsonSettings) -> Result<Value> {
    if text.len() > 1 && text[..2].contains(&0) {
        return Err(Error::runtime("JSON parser does not support UTF-16 or UTF-32"));
    }
    let mut reader = CjsonReader { text, at: 0, depth: 0, settings };
    let first = reader.next();
    let value = reader.value(lua, first)?;
    match reader.next() {
        (CjsonToken::End, _) => Ok(value),
        other => Err(unexpected_token("the end", &other)),
    }
}

/// A JSON token.
enum CjsonToken {
    /// One of `{}[]:,`.
    Punct(u8),
    Text(Vec<u8>),
    Number(f64),
    Boolean(bool),
    Null,
    End,
    /// An invalid token, with the reason.
    Invalid(&'static str),
}

/// A token and its start offset.
type LocatedToken = (CjsonToken, usize);

fn unexpected_token(expected: &str, (token, at): &LocatedToken) -> Error {
    let found = match token {
        CjsonToken::Punct(b'{') => "T_OBJ_BEGIN",
        CjsonToken::Punct(b'}') => "T_OBJ_END",
        CjsonToken::Punct(b'[') => "T_ARR_BEGIN",
        CjsonToken::Punct(b']') => "T_ARR_END",
        CjsonToken::Punct(b':') => "T_COLON",
        CjsonToken::Punct(_) => "T_COMMA",
        CjsonToken::Text(_) => "T_STRING",
        CjsonToken::Number(_) => "T_NUMBER",
        CjsonToken::Boolean(_) => "T_BOOLEAN",
        CjsonToken::Null => "T_NULL",
        CjsonToken::End => "T_END",
        CjsonToken::Invalid(reason) => reason,
    };
    Error::runtime(format!("Expected {expected} but found {found} at character {}", at + 1))
}

struct CjsonReader<'t> {
    text: &'t [u8],
    at: usize,
    depth: i32,
    settings: &'t CjsonSettings,
}

impl CjsonReader<'_> {
    fn next(&mut self) -> LocatedToken {
        while matches!(self.text.get(self.at), Some(b' ' | b'\t' | b'\n' | b'\r')) {
            self.at += 1;
        }
        let (begin, rest) = (self.at, &self.text[self.at..]);
        let word = |word: &[u8]| rest.starts_with(word);
        let (token, len) = match rest.first() {
            None | Some(0) => (CjsonToken::End, 0),
            Some(sign @ (b'{' | b'}' | b'[' | b']' | b':' | b',')) => (CjsonToken::Punct(*sign), 1),
            Some(b'"') => {
                self.at += 1;
                // An error is reported at the reader's position, not at the token's start.
                return match self.string() {
                    Ok(text) => (CjsonToken::Text(text), begin),
                    Err(reason) => (CjsonToken::Invalid(reason), self.at),
                };
            }
            _ if word(b"true") => (CjsonToken::Boolean(true), 4),
            _ if word(b"false") => (CjsonToken::Boolean(false), 5),
            _ if word(b"null") => (CjsonToken::Null, 4),
            Some(first) => {
                let (is_plain, is_invalid) =
                    (matches!(first, b'-' | b'0'..=b'9'), is_invalid_number(rest));
                match number(rest) {
                    _ if !(is_plain || is_invalid && self.settings.decodes_invalid_numbers) => {
                        (CjsonToken::Invalid("invalid token"), 0)
                    }
                    Some((number, len)) if !is_invalid || self.settings.decodes_invalid_numbers => {
                        (CjsonToken::Number(number), len)
                    }
                    _ => (CjsonToken::Invalid("invalid number"), 0),
                }
            }
        };
        self.at += len;
        (token, begin)
    }

    fn value(&mut self, lua: &Lua, first: LocatedToken) -> Result<Value> {
        match first.0 {
            CjsonToken::Text(text) => lua.create_string(text).map(Value::String),
            CjsonToken::Number(number) => Ok(Value::Number(number)),
            CjsonToken::Boolean(is_true) => Ok(Value::Boolean(is_true)),
            CjsonToken::Null => Ok(Value::NULL),
            CjsonToken::Punct(sign @ (b'{' | b'[')) => {
                self.depth += 1;
                if self.depth > self.settings.read_depth_max.min(DEPTH_MAX) {
                    return Err(Error::runtime(format!(
                        "Found too many nested data structures ({}) at character {}",
                        self.depth, self.at
                    )));
                }
                let table = if sign == b'{' { self.object(lua)? } else { self.list(lua)? };
                self.depth -= 1;
                Ok(table)
            }
            _ => Err(unexpected_token("value", &first)),
        }
    }

    fn list(&mut self, lua: &Lua) -> Result<Value> {
        let table = lua.create_table()?;
        let mut next = self.next();
        if matches!(next.0, CjsonToken::Punct(b']')) {
            return Ok(Value::Table(table));
        }
        for at in 1.. {
            table.raw_set(at, self.value(lua, next)?)?;
            next = self.next();
            match next.0 {
                CjsonToken::Punct(b']') => break,
                CjsonToken::Punct(b',') => next = self.next(),
                _ => return Err(unexpected_token("comma or array end", &next)),
            }
        }
        Ok(Value::Table(table))
    }

    fn object(&mut self, lua: &Lua) -> Result<Value> {
        let table = lua.create_table()?;
        let mut next = self.next();
        if matches!(next.0, CjsonToken::Punct(b'}')) {
            return Ok(Value::Table(table));
        }
        loop {
            let CjsonToken::Text(key) = next.0 else {
                return Err(unexpected_token("object key string", &next));
            };
            let colon = self.next();
            if !matches!(colon.0, CjsonToken::Punct(b':')) {
                return Err(unexpected_token("colon", &colon));
            }
            let first = self.next();
            table.raw_set(lua.create_string(key)?, self.value(lua, first)?)?;
            next = self.next();
            match next.0 {
                CjsonToken::Punct(b'}') => return Ok(Value::Table(table)),
                CjsonToken::Punct(b',') => next = self.next(),
                _ => return Err(unexpected_token("comma or object end", &next)),
            }
        }
    }

    /// Reads a string, after its opening quote.
    fn string(&mut self) -> std::result::Result<Vec<u8>, &'static str> {
        let rest = &self.text[self.at..];
        let plain = memchr::memchr3(b'"', b'\\', 0, rest).unwrap_or(rest.len());
        let mut out = rest[..plain].to_vec();
        self.at += plain;
        loop {
            match self.text.get(self.at) {
                None | Some(0) => return Err("unexpected end of string"),
                Some(b'"') => break,
                Some(b'\\') => self.escaped(&mut out)?,
                Some(byte) => {
                    out.push(*byte);
                    self.at += 1;
                }
            }
        }
        self.at += 1;
        Ok(out)
    }

    fn escaped(&mut self, out: &mut Vec<u8>) -> std::result::Result<(), &'static str> {
        out.push(match self.text.get(self.at + 1) {
            Some(byte @ (b'"' | b'\\' | b'/')) => *byte,
            Some(b'b') => 8,
            Some(b't') => 9,
            Some(b'n') => 10,
            Some(b'f') => 12,
            Some(b'r') => 13,
            Some(b'u') => {
                let (character, len) =
                    self.unicode_escape().ok_or("invalid unicode escape code")?;
                out.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                self.at += len;
                return Ok(());
            }
            _ => return Err("invalid escape code"),
        });
        self.at += 2;
        Ok(())
    }

    /// Decodes a `\uXXXX` escape or a surrogate pair. Returns the character and the escape's
    /// length.
    fn unicode_escape(&self) -> Option<(char, usize)> {
        let unit = |at: usize| {
            let digits = self.text.get(at..at + 6)?.strip_prefix(b"\\u")?;
            let is_hex = digits.iter().all(u8::is_ascii_hexdigit);
            u32::from_str_radix(std::str::from_utf8(digits).ok().filter(|_| is_hex)?, 16).ok()
        };
        let first = unit(self.at)?;
        if !(0xd800..0xdc00).contains(&first) {
            return Some((char::from_u32(first)?, 6));
        }
        let second = unit(self.at + 6).filter(|second| (0xdc00..0xe000).contains(second))?;
        Some((char::from_u32(0x10000 + ((first - 0xd800) << 10) + (second - 0xdc00))?, 12))
    }
}

/// Whether this is a number in C but not in JSON.
fn is_invalid_number(text: &[u8]) -> bool {
    let digits = match text {
        [b'+', ..] => return true,
        [b'-', rest @ ..] => rest,
        rest => rest,
    };
    let word = |word: &[u8]| digits.get(..3).is_some_and(|first| first.eq_ignore_ascii_case(word));
    matches!(digits, [b'0', b'x' | b'X' | b'0'..=b'9', ..]) || word(b"inf") || word(b"nan")
}

/// Parses a leading number like C's `strtod`. Returns it and its length.
fn number(text: &[u8]) -> Option<(f64, usize)> {
    let len_of = |from: usize, is_part: fn(&u8) -> bool| {
        text[from.min(text.len())..].iter().take_while(|byte| is_part(byte)).count()
    };
    let begin = usize::from(matches!(text.first(), Some(b'+' | b'-')));
    let sign = if text.first() == Some(&b'-') { -1.0 } else { 1.0 };
    for (word, value) in [("infinity", f64::INFINITY), ("inf", f64::INFINITY), ("nan", f64::NAN)] {
        let end = begin + word.len();
        if text.get(begin..end).is_some_and(|part| part.eq_ignore_ascii_case(word.as_bytes())) {
            return Some((value.copysign(sign), end));
        }
    }
    let is_hex = matches!(text.get(begin..), Some([b'0', b'x' | b'X', digit, ..])
        if digit.is_ascii_hexdigit());
    let (first, is_digit, exponent_char): (usize, fn(&u8) -> bool, u8) = if is_hex {
        (begin + 2, u8::is_ascii_hexdigit, b'p')
    } else {
        (begin, u8::is_ascii_digit, b'e')
    };
    let whole = len_of(first, is_digit);
    let mut end = first + whole;
    let mut part = 0;
    if text.get(end) == Some(&b'.') {
        part = len_of(end + 1, is_digit);
        end += 1 + part;
    }
    if whole + part == 0 {
        return None;
    }
    let (digits_end, mut exponent) = (end, 0_i32);
    if text.get(end).is_some_and(|byte| byte.eq_ignore_ascii_case(&exponent_char)) {
        let signed = end + 1 + usize::from(matches!(text.get(end + 1), Some(b'+' | b'-')));
        let digits = len_of(signed, u8::is_ascii_digit);
        if digits > 0 {
            let power = std::str::from_utf8(&text[end + 1..signed + digits]).ok()?;
            exponent = power.parse().unwrap_or(if power.starts_with('-') { -9999 } else { 9999 });
            end = signed + digits;
        }
    }
    if !is_hex {
        return Some((std::str::from_utf8(&text[..end]).ok()?.parse().ok()?, end));
    }
    let digits = text[first..digits_end].iter().filter_map(|byte| char::from(*byte).to_digit(16));
    let value = digits.fold(0.0, |sum, digit| sum * 16.0 + f64::from(digit));
    Some((sign * value * (f64::from(exponent) - 4.0 * part as f64).exp2(), end))
}
