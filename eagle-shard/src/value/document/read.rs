//! The JSON parser. It produces a flat sequence of *tokens* (keys, scalars, and the starts and ends
//! of containers) directly, without building a tree.
//!
//! Error messages are those of `serde_json`, which Redis users know. Numbers are parsed exactly.
//! Among members with the same key, the last one wins.
//!
//! From: RFC 8259.

use std::{
    collections::{HashMap, HashSet},
    fmt,
};

use super::{DocumentError, JsonDocument, JsonToken, token};

/// Up to this many members, duplicate keys are detected by linear search.
const LINEAR_SEARCH_MAX: usize = 24;

/// A JSON syntax error, with its position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JsonError {
    message: &'static str,
    line: usize,
    column: usize,
}

impl fmt::Display for JsonError {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { message, line, column } = self;
        match line {
            0 => write!(out, "{message}"),
            _ => write!(out, "{message} at line {line} column {column}"),
        }
    }
}

/// Parses a JSON text.
///
/// # Errors
/// The text is not valid JSON, or exceeds a limit.
pub fn parse(text: &[u8]) -> Result<JsonDocument, JsonError> {
    if std::str::from_utf8(text).is_err() {
        return Err(JsonError { message: "Couldn't parse as UTF-8 string", line: 0, column: 0 });
    }
    let mut parser =
        JsonParser { text, at: 0, document: JsonDocument::default(), scratch: Vec::new() };
    parser.value()?;
    match parser.peek() {
        None => Ok(parser.document),
        Some(_) => parser.fail_next("trailing characters"),
    }
}

struct JsonParser<'t> {
    text: &'t [u8],
    at: usize,
    document: JsonDocument,
    /// The current string, if it has escapes.
    scratch: Vec<u8>,
}

impl JsonParser<'_> {
    /// The next byte that is not whitespace.
    #[inline]
    fn peek(&mut self) -> Option<u8> {
        while matches!(self.text.get(self.at), Some(b' ' | b'\n' | b'\t' | b'\r')) {
            self.at += 1;
        }
        self.text.get(self.at).copied()
    }

    /// Fails at the last byte read.
    #[cold]
    fn fail<T>(&self, message: &'static str) -> Result<T, JsonError> {
        let before = &self.text[..self.at.min(self.text.len())];
        let line = 1 + before.iter().filter(|byte| **byte == b'\n').count();
        let begin = before.iter().rposition(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        Err(JsonError { message, line, column: before.len() - begin })
    }

    /// Fails at the next byte.
    #[cold]
    fn fail_next<T>(&mut self, message: &'static str) -> Result<T, JsonError> {
        self.at += 1;
        self.fail(message)
    }

    #[inline]
    fn push(&mut self, token: JsonToken<'_>) -> Result<(), JsonError> {
        match self.document.push(token) {
            Ok(()) => Ok(()),
            Err(error) => self.fail_limit(error),
        }
    }

    #[cold]
    fn fail_limit(&self, error: DocumentError) -> Result<(), JsonError> {
        self.fail(match error {
            DocumentError::TooDeep => "recursion limit exceeded",
            other => other.message().trim_start_matches("ERR "),
        })
    }

    fn value(&mut self) -> Result<(), JsonError> {
        match self.peek() {
            None => self.fail("EOF while parsing a value"),
            Some(b'"') => self.string(false),
            Some(b'{') => self.object(),
            Some(b'[') => self.array(),
            Some(b'-' | b'0'..=b'9') => self.number(),
            Some(b't') => self.literal("true", JsonToken::Bool(true)),
            Some(b'f') => self.literal("false", JsonToken::Bool(false)),
            Some(b'n') => self.literal("null", JsonToken::Null),
            Some(_) => self.fail_next("expected value"),
        }
    }

    fn literal(&mut self, word: &str, token: JsonToken<'_>) -> Result<(), JsonError> {
        for expected in word.bytes() {
            match self.text.get(self.at) {
                None => return self.fail("EOF while parsing a value"),
                Some(byte) if *byte == expected => self.at += 1,
                Some(_) => return self.fail_next("expected ident"),
            }
        }
        self.push(token)
    }

    fn digits(&mut self) -> usize {
        let begin = self.at;
        while self.text.get(self.at).is_some_and(u8::is_ascii_digit) {
            self.at += 1;
        }
        self.at - begin
    }

    fn skip(&mut self, bytes: &[u8]) -> bool {
        let is_found = self.text.get(self.at).is_some_and(|byte| bytes.contains(byte));
        self.at += usize::from(is_found);
        is_found
    }

    fn number(&mut self) -> Result<(), JsonError> {
        let begin = self.at;
        let is_negative = self.skip(b"-");
        let has_zero = self.text.get(self.at) == Some(&b'0');
        let mut is_integer = true;
        match self.digits() {
            0 => return self.fail_number(),
            1 => {}
            _ if has_zero => {
                self.at = begin + usize::from(is_negative) + 1;
                return self.fail_next("invalid number");
            }
            _ => {}
        }
        if self.skip(b".") {
            is_integer = false;
            if self.digits() == 0 {
                return self.fail_number();
            }
        }
        if self.skip(b"eE") {
            is_integer = false;
            self.skip(b"+-");
            if self.digits() == 0 {
                return self.fail_number();
            }
        }
        let text = std::str::from_utf8(&self.text[begin..self.at]).expect("digits are ASCII");
        // -0 is a float, since an integer zero has no sign.
        if is_integer && text != "-0" {
            if let Ok(number) = text.parse() {
                return self.push(JsonToken::Integer(number));
            }
            if let Ok(number) = text.parse() {
                return self.push(JsonToken::Unsigned(number));
            }
        }
        match text.parse::<f64>() {
            Ok(number) if number.is_finite() => self.push(JsonToken::Float(number)),
            _ => self.fail("number out of range"),
        }
    }

    #[cold]
    fn fail_number(&mut self) -> Result<(), JsonError> {
        match self.text.get(self.at) {
            None => self.fail("EOF while parsing a value"),
            Some(_) => self.fail_next("invalid number"),
        }
    }

    fn array(&mut self) -> Result<(), JsonError> {
        self.at += 1;
        self.push(JsonToken::Array)?;
        match self.peek() {
            None => return self.fail("EOF while parsing a list"),
            Some(b']') => {
                self.at += 1;
                return self.push(JsonToken::End);
            }
            Some(_) => {}
        }
        loop {
            self.value()?;
            match self.peek() {
                None => return self.fail("EOF while parsing a list"),
                Some(b',') => self.at += 1,
                Some(b']') => {
                    self.at += 1;
                    return self.push(JsonToken::End);
                }
                Some(_) => return self.fail_next("expected `,` or `]`"),
            }
            if self.peek() == Some(b']') {
                return self.fail_next("trailing comma");
            }
        }
    }

    fn object(&mut self) -> Result<(), JsonError> {
        let begin = self.document.len();
        self.at += 1;
        self.push(JsonToken::Object)?;
        match self.peek() {
            None => return self.fail("EOF while parsing an object"),
            Some(b'}') => {
                self.at += 1;
                return self.push(JsonToken::End);
            }
            Some(_) => {}
        }
        loop {
            match self.peek() {
                None => return self.fail("EOF while parsing a value"),
                Some(b'"') => self.string(true)?,
                Some(b'}') => return self.fail_next("trailing comma"),
                Some(_) => return self.fail_next("key must be a string"),
            }
            match self.peek() {
                None => return self.fail("EOF while parsing an object"),
                Some(b':') => self.at += 1,
                Some(_) => return self.fail_next("expected `:`"),
            }
            self.value()?;
            match self.peek() {
                None => return self.fail("EOF while parsing an object"),
                Some(b',') => self.at += 1,
                Some(b'}') => {
                    self.at += 1;
                    self.push(JsonToken::End)?;
                    return self.merge_members(begin);
                }
                Some(_) => return self.fail_next("expected `,` or `}`"),
            }
        }
    }

    /// Merges members with the same key: the last value is kept, at the position of the first.
    fn merge_members(&mut self, object: usize) -> Result<(), JsonError> {
        if !has_duplicate_keys(&self.document, object) {
            return Ok(());
        }
        let mut merged = JsonDocument::default();
        let members = self.document.value_at(object).children();
        let last: HashMap<_, _> = members.clone().collect();
        let mut done = HashSet::new();
        let build = || {
            merged.push(JsonToken::Object)?;
            for (key, _) in members.filter(|(key, _)| done.insert(*key)) {
                merged.push(JsonToken::Key(key.expect("a member has a key")))?;
                merged.push_value(last[&key])?;
            }
            merged.push(JsonToken::End)
        };
        if let Err(error) = build() {
            return self.fail_limit(error);
        }
        self.document.truncate(object);
        match self.document.push_value(merged.root()) {
            Ok(()) => Ok(()),
            Err(error) => self.fail_limit(error),
        }
    }

    /// Parses a string or a key.
    fn string(&mut self, is_key: bool) -> Result<(), JsonError> {
        self.at += 1;
        let begin = self.at;
        let mut unescaped_start = begin;
        self.scratch.clear();
        loop {
            match self.text.get(self.at) {
                None => return self.fail("EOF while parsing a string"),
                Some(b'"') => break,
                Some(b'\\') => {
                    self.scratch.extend_from_slice(&self.text[unescaped_start..self.at]);
                    self.at += 1;
                    self.escape()?;
                    unescaped_start = self.at;
                }
                Some(..0x20) => {
                    return self.fail_next(
                        "control character (\\u0000-\\u001F) found while parsing a string",
                    );
                }
                Some(_) => self.at += 1,
            }
        }
        let rest = &self.text[unescaped_start..self.at];
        self.at += 1;
        let scratch = std::mem::take(&mut self.scratch);
        let whole;
        let text = if unescaped_start == begin {
            rest
        } else {
            whole = [&scratch[..], rest].concat();
            &whole
        };
        let done = self.push(if is_key { JsonToken::Key(text) } else { JsonToken::String(text) });
        self.scratch = scratch;
        done
    }

    /// Parses an escape after its backslash.
    fn escape(&mut self) -> Result<(), JsonError> {
        let Some(byte) = self.text.get(self.at) else {
            return self.fail("EOF while parsing a string");
        };
        self.at += 1;
        self.scratch.push(match byte {
            b'"' | b'\\' | b'/' => *byte,
            b'b' => 8,
            b'f' => 12,
            b'n' => b'\n',
            b'r' => b'\r',
            b't' => b'\t',
            b'u' => return self.unicode(),
            _ => return self.fail("invalid escape"),
        });
        Ok(())
    }

    /// Parses four hex digits, or a surrogate pair.
    fn unicode(&mut self) -> Result<(), JsonError> {
        let mut code = self.hex()?;
        if (0xdc00..0xe000).contains(&code) {
            return self.fail("lone leading surrogate in hex escape");
        }
        if (0xd800..0xdc00).contains(&code) {
            for expected in *b"\\u" {
                match self.text.get(self.at) {
                    None => return self.fail("EOF while parsing a string"),
                    Some(byte) if *byte == expected => self.at += 1,
                    Some(_) => return self.fail_next("unexpected end of hex escape"),
                }
            }
            let low = self.hex()?;
            if !(0xdc00..0xe000).contains(&low) {
                return self.fail("lone leading surrogate in hex escape");
            }
            code = 0x1_0000 + ((code - 0xd800) << 10 | (low - 0xdc00));
        }
        let character = char::from_u32(code).expect("it is no surrogate");
        self.scratch.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
        Ok(())
    }

    fn hex(&mut self) -> Result<u32, JsonError> {
        let Some(digits) = self.text.get(self.at..self.at + 4) else {
            self.at = self.text.len();
            return self.fail("EOF while parsing a string");
        };
        self.at += 4;
        let digit = |code: u32, byte: &u8| Some(code << 4 | char::from(*byte).to_digit(16)?);
        match digits.iter().try_fold(0, digit) {
            Some(code) => Ok(code),
            None => self.fail("invalid escape"),
        }
    }
}

/// Whether two members of an object have the same key.
fn has_duplicate_keys(document: &JsonDocument, object: usize) -> bool {
    debug_assert_eq!(document.kind(object), token::OBJECT);
    let mut few: Vec<&[u8]> = Vec::new();
    let mut many = HashSet::new();
    document.value_at(object).children().filter_map(|(key, _)| key).any(|key| {
        if few.len() < LINEAR_SEARCH_MAX {
            let is_found = few.contains(&key);
            few.push(key);
            return is_found;
        }
        if many.is_empty() {
            many.extend(few.iter().copied());
        }
        !many.insert(key)
    })
}

#[cfg(test)]
mod tests {
    use super::{
        super::write::{JsonLayout, write},
        *,
    };

    /// A document's text in compact form, or the error.
    fn reformat(text: &str) -> String {
        match parse(text.as_bytes()) {
            Ok(document) => {
                assert!(document.is_complete());
                String::from_utf8(write(document.root(), &JsonLayout::default())).expect("UTF-8")
            }
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn texts_are_read_and_written() {
        // Numbers keep their type and all their digits, strings are escaped minimally, and the last
        // duplicate member wins.
        for (text, expected) in [
            (" { } ", "{}"),
            ("[1, -2 ,3.0,1e300, 1.5e-7,0.00001,-0]", "[1,-2,3.0,1e300,1.5e-7,0.00001,-0.0]"),
            ("9223372036854775807", "9223372036854775807"),
            ("18446744073709551615", "18446744073709551615"),
            ("18446744073709551616", "1.8446744073709552e19"),
            ("0.30000000000000004", "0.30000000000000004"),
            (r#""\u00e4\ud83d\ude00\/\"\\\n\u0001""#, "\"ä😀/\\\"\\\\\\n\\u0001\""),
            (r#"{"a":1,"b":{"c":[]},"a":[2,{}],"b":null}"#, r#"{"a":[2,{}],"b":null}"#),
            ("true", "true"),
        ] {
            assert_eq!(reformat(text), expected, "{text}");
        }
        let many: String = (0..100).map(|key| format!("\"{key}\":1,")).collect();
        let text = format!("{{{many}\"99\":2}}");
        assert!(reformat(&text).ends_with("\"98\":1,\"99\":2}"));
    }

    #[test]
    fn errors_report_line_and_column() {
        // The messages were recorded from serde_json.
        for (text, expected) in [
            ("", "EOF while parsing a value at line 1 column 0"),
            ("{", "EOF while parsing an object at line 1 column 1"),
            ("foo", "expected ident at line 1 column 2"),
            ("'a'", "expected value at line 1 column 1"),
            ("{a:1}", "key must be a string at line 1 column 2"),
            ("[1,]", "trailing comma at line 1 column 4"),
            ("[1\n 2]", "expected `,` or `]` at line 2 column 2"),
            ("{\"a\" 1}", "expected `:` at line 1 column 6"),
            ("1 2", "trailing characters at line 1 column 3"),
            ("01", "invalid number at line 1 column 2"),
            ("1e999", "number out of range at line 1 column 5"),
            ("\"\\x\"", "invalid escape at line 1 column 3"),
            ("\"ab", "EOF while parsing a string at line 1 column 3"),
            ("[1,", "EOF while parsing a value at line 1 column 3"),
            ("{\"a\":1,", "EOF while parsing a value at line 1 column 7"),
            (r#""\ud800x""#, "unexpected end of hex escape at line 1 column 8"),
        ] {
            assert_eq!(reformat(text), expected, "{text}");
        }
        assert!(reformat(&"[".repeat(200)).starts_with("recursion limit exceeded"));
        assert_eq!(reformat(&format!("{}{}", "[".repeat(128), "]".repeat(128))).len(), 256);
        assert_eq!(parse(b"\"\xff\"").unwrap_err().to_string(), "Couldn't parse as UTF-8 string");
    }
}
