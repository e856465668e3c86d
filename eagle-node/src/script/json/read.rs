//! The JSON decoder of `cjson.decode`.
//!
//! Numbers are parsed as in C, so `0x10` and `inf` are accepted unless a setting forbids it.
//! The next byte selects what to parse. Tokens are only named for error messages.

use super::{ARRAY_FLAG, CjsonSettings, DEPTH_MAX};
use crate::script::stack::{
    LuaStack,
    native::{NativeError, NativeResult},
    output::{ScratchBuffer, with_buffer},
};

/// The most digits of an integer that is certain to be exact as a float.
const EXACT_DIGITS_MAX: usize = 15;

/// Decodes a JSON text, and pushes its value.
pub(super) fn decode(stack: &LuaStack, text: &[u8], settings: &CjsonSettings) -> NativeResult<()> {
    if text.len() > 1 && text[..2].contains(&0) {
        return Err(NativeError::new("JSON parser does not support UTF-16 or UTF-32"));
    }
    with_buffer(stack, |unescaped| {
        let mut reader = CjsonReader { stack, text, at: 0, settings, unescaped };
        reader.push_value(0)?;
        if reader.peek() == 0 { Ok(()) } else { Err(reader.unexpected("the end")) }
    })
}

#[cold]
fn syntax_error(expected: &str, found: &str, at: usize) -> NativeError {
    NativeError::new(format!("Expected {expected} but found {found} at character {}", at + 1))
}

struct CjsonReader<'t> {
    stack: &'t LuaStack,
    text: &'t [u8],
    at: usize,
    settings: &'t CjsonSettings,
    /// The buffer for a string with escapes.
    unescaped: &'t ScratchBuffer,
}

impl CjsonReader<'_> {
    /// Skips whitespace, and returns the next byte. A zero byte is the end of the text.
    fn peek(&mut self) -> u8 {
        loop {
            match self.text.get(self.at) {
                Some(b' ' | b'\t' | b'\n' | b'\r') => self.at += 1,
                byte => return byte.copied().unwrap_or(0),
            }
        }
    }

    /// Consumes the next byte if it is this one.
    fn accept(&mut self, byte: u8) -> bool {
        let is_next = self.peek() == byte;
        if is_next {
            self.at += 1;
        }
        is_next
    }

    /// The error for whatever comes next.
    #[cold]
    fn unexpected(&mut self, expected: &str) -> NativeError {
        let (first, start) = (self.peek(), self.at);
        let found = match (self.push_scalar(), first) {
            (Err(found), _) => return syntax_error(expected, found, self.at),
            (_, b'"') => "T_STRING",
            (_, b't' | b'f') => "T_BOOLEAN",
            _ if self.text[start..].starts_with(b"null") => "T_NULL",
            _ => "T_NUMBER",
        };
        syntax_error(expected, found, start)
    }

    /// Pushes a value that is nested in `depth` tables.
    #[inline]
    fn push_value(&mut self, depth: i32) -> NativeResult<()> {
        match self.peek() {
            b'[' => self.push_table(b']', depth + 1),
            b'{' => self.push_table(b'}', depth + 1),
            _ => self.push_scalar().map_err(|found| syntax_error("value", found, self.at)),
        }
    }

    /// Pushes the array or object that starts here and ends with `close`.
    fn push_table(&mut self, close: u8, depth: i32) -> NativeResult<()> {
        self.at += 1;
        if depth > self.settings.read_depth_max.min(DEPTH_MAX) || !self.stack.reserve(3) {
            return Err(NativeError::new(format!(
                "Found too many nested data structures ({depth}) at character {}",
                self.at
            )));
        }
        self.stack.push_table(0, 0);
        let (is_array, mut len) = (close == b']', 0);
        if is_array && self.settings.marks_arrays {
            self.stack.push_table(0, 1);
            self.stack.push_boolean(true);
            self.stack.set_field(-2, ARRAY_FLAG);
            self.stack.set_metatable(-2);
        }
        while !self.accept(close) {
            if len > 0 && !self.accept(b',') {
                let expected = if is_array { "comma or array end" } else { "comma or object end" };
                return Err(self.unexpected(expected));
            }
            len += 1;
            if !is_array {
                self.push_key()?;
            }
            self.push_value(depth)?;
            if is_array {
                self.stack.set_element(-2, len);
            } else {
                self.stack.set_entry(-3);
            }
        }
        Ok(())
    }

    /// Pushes the key of an object's member, and consumes its colon.
    fn push_key(&mut self) -> NativeResult<()> {
        const KEY: &str = "object key string";
        if !self.accept(b'"') {
            return Err(self.unexpected(KEY));
        }
        self.push_string().map_err(|found| syntax_error(KEY, found, self.at))?;
        if self.accept(b':') { Ok(()) } else { Err(self.unexpected("colon")) }
    }

    /// Pushes a value that is not a table. Otherwise it stops at what is there instead, and fails
    /// with the name that error messages have for that.
    fn push_scalar(&mut self) -> Result<(), &'static str> {
        let rest = &self.text[self.at..];
        self.at += match rest {
            [b'"', ..] => {
                self.at += 1;
                return self.push_string();
            }
            _ if rest.starts_with(b"null") => {
                self.stack.push_null();
                4
            }
            _ if rest.starts_with(b"true") => {
                self.stack.push_boolean(true);
                4
            }
            _ if rest.starts_with(b"false") => {
                self.stack.push_boolean(false);
                5
            }
            _ => {
                let general = || number_or_name(rest, self.settings.decodes_invalid_numbers);
                let (number, len) = short_integer(rest).map_or_else(general, Ok)?;
                self.stack.push_number(number);
                len
            }
        };
        Ok(())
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
                    self.unescaped.push_onto(self.stack);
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
        self.unescaped.extend_from_slice(&[byte]);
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

/// Parses a leading number, and returns it with its length, or names what is there instead.
/// `is_lenient` allows a plus sign, leading zeros, hexadecimal digits, infinity and NaN.
fn number_or_name(text: &[u8], is_lenient: bool) -> Result<(f64, usize), &'static str> {
    let byte = |at: usize| text.get(at).map_or(0, u8::to_ascii_lowercase);
    match (is_lenient, [byte(0), byte(1), byte(2)]) {
        (false, [b'0', next, _] | [b'-', b'0', next]) if next == b'x' || next.is_ascii_digit() => {
            Err("invalid number")
        }
        (false, [b'-', b'i' | b'n', _]) => Err("invalid number"),
        (_, [b'-' | b'0'..=b'9', ..]) | (true, [b'+', ..]) => number(text).ok_or("invalid number"),
        (true, [b'i' | b'n', ..]) => number(text).ok_or("invalid token"),
        (_, [first, ..]) => Err(match first {
            0 => "T_END",
            b',' => "T_COMMA",
            b':' => "T_COLON",
            b'[' => "T_ARR_BEGIN",
            b']' => "T_ARR_END",
            b'{' => "T_OBJ_BEGIN",
            b'}' => "T_OBJ_END",
            _ => "invalid token",
        }),
    }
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
