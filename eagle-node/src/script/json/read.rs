//! The JSON decoder of `cjson.decode`.
//!
//! Numbers are parsed as in C, so `0x10` and `inf` are accepted unless a setting forbids it.

use std::ptr;

use super::{CjsonSettings, DEPTH_MAX};
use crate::script::stack::{
    LuaStack,
    native::{NativeError, NativeResult},
    output::with_buffer,
};

/// The most digits of an integer that is certain to be exact as a float.
const EXACT_DIGITS_MAX: usize = 15;

/// Decodes a JSON text, and pushes its value.
pub(super) fn decode(stack: LuaStack, text: &[u8], settings: &CjsonSettings) -> NativeResult<()> {
    if text.len() > 1 && text[..2].contains(&0) {
        return Err(NativeError::new("JSON parser does not support UTF-16 or UTF-32"));
    }
    let last = with_buffer(stack, |unescaped| {
        let mut reader = CjsonReader { stack, text, at: 0, depth: 0, settings, unescaped };
        let first = reader.next();
        reader.push_value(first).map(|()| reader.next())
    })?;
    match last {
        (CjsonToken::End, _) => Ok(()),
        other => Err(unexpected_token("the end", &other)),
    }
}

/// A JSON token.
#[derive(Clone, Copy)]
enum CjsonToken {
    /// One of `{}[]:,`.
    Punct(u8),
    /// A string, which has been pushed.
    Text,
    Number(f64),
    Boolean(bool),
    Null,
    End,
    /// An invalid token, with the reason.
    Invalid(&'static str),
}

/// A token and its start offset.
type LocatedToken = (CjsonToken, usize);

#[cold]
fn unexpected_token(expected: &str, (token, at): &LocatedToken) -> NativeError {
    let found = match token {
        CjsonToken::Punct(b'{') => "T_OBJ_BEGIN",
        CjsonToken::Punct(b'}') => "T_OBJ_END",
        CjsonToken::Punct(b'[') => "T_ARR_BEGIN",
        CjsonToken::Punct(b']') => "T_ARR_END",
        CjsonToken::Punct(b':') => "T_COLON",
        CjsonToken::Punct(_) => "T_COMMA",
        CjsonToken::Text => "T_STRING",
        CjsonToken::Number(_) => "T_NUMBER",
        CjsonToken::Boolean(_) => "T_BOOLEAN",
        CjsonToken::Null => "T_NULL",
        CjsonToken::End => "T_END",
        CjsonToken::Invalid(reason) => reason,
    };
    NativeError::new(format!("Expected {expected} but found {found} at character {}", at + 1))
}

struct CjsonReader<'t> {
    stack: LuaStack,
    text: &'t [u8],
    at: usize,
    depth: i32,
    settings: &'t CjsonSettings,
    /// The buffer for a string with escapes.
    unescaped: &'t mut Vec<u8>,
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
                return match self.push_string() {
                    Ok(()) => (CjsonToken::Text, begin),
                    Err(reason) => (CjsonToken::Invalid(reason), self.at),
                };
            }
            _ if word(b"true") => (CjsonToken::Boolean(true), 4),
            _ if word(b"false") => (CjsonToken::Boolean(false), 5),
            _ if word(b"null") => (CjsonToken::Null, 4),
            Some(first) => {
                if let Some((number, len)) = short_integer(rest) {
                    self.at += len;
                    return (CjsonToken::Number(number), begin);
                }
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

    fn push_value(&mut self, first: LocatedToken) -> NativeResult<()> {
        match first.0 {
            CjsonToken::Text => {}
            CjsonToken::Number(number) => self.stack.push_number(number),
            CjsonToken::Boolean(is_true) => self.stack.push_boolean(is_true),
            CjsonToken::Null => self.stack.push_address(ptr::null_mut()),
            CjsonToken::Punct(sign @ (b'{' | b'[')) => {
                self.depth += 1;
                if self.depth > self.settings.read_depth_max.min(DEPTH_MAX)
                    || !self.stack.reserve(3)
                {
                    return Err(NativeError::new(format!(
                        "Found too many nested data structures ({}) at character {}",
                        self.depth, self.at
                    )));
                }
                self.stack.push_table(0, 0);
                if sign == b'{' { self.fill_object() } else { self.fill_list() }?;
                self.depth -= 1;
            }
            _ => return Err(unexpected_token("value", &first)),
        }
        Ok(())
    }

    fn fill_list(&mut self) -> NativeResult<()> {
        let mut next = self.next();
        if matches!(next.0, CjsonToken::Punct(b']')) {
            return Ok(());
        }
        for index in 1.. {
            self.push_value(next)?;
            self.stack.set_element(-2, index);
            next = self.next();
            match next.0 {
                CjsonToken::Punct(b']') => break,
                CjsonToken::Punct(b',') => next = self.next(),
                _ => return Err(unexpected_token("comma or array end", &next)),
            }
        }
        Ok(())
    }

    fn fill_object(&mut self) -> NativeResult<()> {
        let mut next = self.next();
        if matches!(next.0, CjsonToken::Punct(b'}')) {
            return Ok(());
        }
        loop {
            if !matches!(next.0, CjsonToken::Text) {
                return Err(unexpected_token("object key string", &next));
            }
            let colon = self.next();
            if !matches!(colon.0, CjsonToken::Punct(b':')) {
                return Err(unexpected_token("colon", &colon));
            }
            let first = self.next();
            self.push_value(first)?;
            self.stack.set_entry(-3);
            next = self.next();
            match next.0 {
                CjsonToken::Punct(b'}') => return Ok(()),
                CjsonToken::Punct(b',') => next = self.next(),
                _ => return Err(unexpected_token("comma or object end", &next)),
            }
        }
    }

    /// Reads a string, after its opening quote, and pushes it.
    fn push_string(&mut self) -> Result<(), &'static str> {
        self.unescaped.clear();
        loop {
            let rest = &self.text[self.at..];
            let plain = &rest[..plain_len(rest)];
            self.at += plain.len();
            match self.text.get(self.at) {
                Some(b'"') if self.unescaped.is_empty() => self.stack.push_text(plain),
                Some(b'"') => {
                    self.unescaped.extend_from_slice(plain);
                    self.stack.push_text(self.unescaped);
                }
                Some(b'\\') => {
                    self.unescaped.extend_from_slice(plain);
                    self.read_escape()?;
                    continue;
                }
                _ => return Err("unexpected end of string"),
            }
            self.at += 1;
            return Ok(());
        }
    }

    fn read_escape(&mut self) -> Result<(), &'static str> {
        let byte = match self.text.get(self.at + 1) {
            Some(byte @ (b'"' | b'\\' | b'/')) => *byte,
            Some(b'b') => 8,
            Some(b't') => 9,
            Some(b'n') => 10,
            Some(b'f') => 12,
            Some(b'r') => 13,
            Some(b'u') => {
                let (character, len) =
                    self.unicode_escape().ok_or("invalid unicode escape code")?;
                self.unescaped.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
                self.at += len;
                return Ok(());
            }
            _ => return Err("invalid escape code"),
        };
        self.unescaped.push(byte);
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

/// The number of bytes before the first quote, backslash or zero byte.
fn plain_len(text: &[u8]) -> usize {
    // Most strings end before `memchr` has paid for its setup.
    let (start, rest) = text.split_at(text.len().min(16));
    start.iter().position(|byte| matches!(byte, b'"' | b'\\' | 0)).unwrap_or_else(|| {
        start.len() + memchr::memchr3(b'"', b'\\', 0, rest).unwrap_or(rest.len())
    })
}

/// Parses a leading positive integer that ends an element. Returns it and its length.
fn short_integer(text: &[u8]) -> Option<(f64, usize)> {
    let mut number = 0;
    for (len, byte) in text.iter().enumerate().take(EXACT_DIGITS_MAX + 1) {
        match byte {
            b'0'..=b'9' if len == 0 || number > 0 => number = number * 10 + i64::from(byte - b'0'),
            b',' | b']' | b'}' if len > 0 => return Some((number as f64, len)),
            _ => break,
        }
    }
    None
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
