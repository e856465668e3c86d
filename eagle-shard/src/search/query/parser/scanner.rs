//! The lexical level of the query parser: characters, words, values and parameters.
//!
//! Words are split and case-folded by the rules of the tokenizer, so that a text finds itself.
//!
//! A *parameter* is a `$name` whose value is in `PARAMS`. The *dialect* is the syntax version that
//! `DIALECT` selects.

use super::{QueryParser, TokenKind};
use crate::search::{
    error::{QueryError, SyntaxHint},
    text::tokenizer::{fold_text, is_escapable, is_separator},
};

/// The maximum number of terms, tags and other conditions. Each takes memory on every shard.
const TERMS_MAX: usize = 1 << 20;
/// The maximum bytes of a query, counting each use of a parameter.
const BYTES_MAX: usize = 16 << 20;

/// A word of a query.
pub(super) struct ScannedWord {
    /// Unescaped and case-folded.
    pub(super) text: String,
    /// The offset after it.
    pub(super) end: usize,
    /// It is a number, which may have a sign and a decimal point.
    pub(super) is_number: bool,
}

/// Whether a byte is part of the name of a field or parameter.
pub(super) fn is_letter(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || byte == b'_' || !byte.is_ascii()
}

impl<'a> QueryParser<'a> {
    pub(super) fn error(&self) -> QueryError {
        self.syntax_error(None)
    }

    pub(super) fn syntax_error(&self, hint: Option<SyntaxHint>) -> QueryError {
        let offset = self.at.min(self.text.len());
        let near = String::from_utf8_lossy(&self.text[offset..self.text.len().min(offset + 20)]);
        QueryError::Syntax { offset, near: near.into_owned(), hint }
    }

    pub(super) fn count_terms(&mut self, count: usize) -> Result<(), QueryError> {
        self.term_count += count;
        if self.term_count > TERMS_MAX {
            return Err(QueryError::TooManyTerms { max: TERMS_MAX });
        }
        Ok(())
    }

    pub(super) fn count_bytes(&mut self, count: usize) -> Result<(), QueryError> {
        self.byte_count += count;
        if self.byte_count > BYTES_MAX {
            return Err(QueryError::TooLong { max: BYTES_MAX });
        }
        Ok(())
    }

    pub(super) fn peek(&self) -> Option<u8> {
        self.text.get(self.at).copied()
    }

    pub(super) fn rest(&self) -> &'a [u8] {
        &self.text[self.at..]
    }

    /// The character at an offset, and its length. Invalid UTF-8 is read as in documents.
    fn char_at(&self, at: usize) -> Option<(char, usize)> {
        let first = *self.text.get(at)?;
        if first.is_ascii() {
            return Some((char::from(first), 1));
        }
        let chunk = self.text[at..self.text.len().min(at + 4)].utf8_chunks().next()?;
        Some(match chunk.valid().chars().next() {
            Some(char) => (char, char.len_utf8()),
            None => (char::REPLACEMENT_CHARACTER, chunk.invalid().len()),
        })
    }

    /// The character of a word at an offset, which may be escaped, and its length in the query.
    fn word_char_at(&self, at: usize) -> Option<(char, usize)> {
        match self.char_at(at)? {
            ('\\', _) => {
                let (escaped, len) = self.char_at(at + 1)?;
                is_escapable(escaped).then_some((escaped, len + 1))
            }
            (char, len) => (!is_separator(char)).then_some((char, len)),
        }
    }

    /// The end of the number at the current position: `5`, `-5` or `1.5`.
    fn number_end(&self) -> Option<usize> {
        let digits_end = |at: usize| {
            let count =
                self.text.get(at..)?.iter().take_while(|byte| byte.is_ascii_digit()).count();
            (count > 0).then_some(at + count)
        };
        let whole = digits_end(self.at + usize::from(self.peek() == Some(b'-')))?;
        let has_point = self.text.get(whole) == Some(&b'.');
        let end = has_point.then(|| digits_end(whole + 1)).flatten().unwrap_or(whole);
        [end, whole].into_iter().find(|end| self.word_char_at(*end).is_none())
    }

    /// The word at the current position. It is not consumed.
    pub(super) fn peek_word(&self) -> Option<ScannedWord> {
        if let Some(end) = self.number_end() {
            let text = String::from_utf8_lossy(&self.text[self.at..end]).into_owned();
            return Some(ScannedWord { text, end, is_number: true });
        }
        let (mut text, mut end) = (String::new(), self.at);
        while let Some((char, len)) = self.word_char_at(end) {
            text.push(char);
            end += len;
        }
        (end > self.at).then(|| ScannedWord { text: fold_text(&text), end, is_number: false })
    }

    /// Whether a single-quoted text comes next, and not an apostrophe.
    pub(super) fn is_at_single_quotes(&self) -> bool {
        let follows_word = self.at > 0 && is_letter(self.text[self.at - 1]);
        if self.peek() != Some(b'\'') || follows_word {
            return false;
        }
        match self.is_dialect_1 {
            true if self.rest().starts_with(b"''") => self.has_newer_operands(),
            true => {
                // The other dialects have a phrase here.
                if self.has_newer_operands() && self.closing_quote().is_some() {
                    self.note_ambiguity();
                }
                false
            }
            false => self.closing_quote().is_some(),
        }
    }

    /// Skips whitespace and punctuation without a meaning, and classifies what follows.
    pub(super) fn next_token(&mut self) -> TokenKind {
        while let Some((char, len)) = self.char_at(self.at) {
            let after = &self.text[self.at + len..];
            let has_name = after.first().is_some_and(|next| is_letter(*next) || *next == b'\\');
            return match char {
                '(' => TokenKind::Open,
                ')' => TokenKind::Close,
                '|' => TokenKind::Or,
                '~' => TokenKind::Optional,
                '"' => TokenKind::Quote,
                '-' if self.number_end().is_none() => TokenKind::Not,
                '=' if after.starts_with(b">") => match after[1..].trim_ascii_start().first() {
                    Some(b'{') => TokenKind::Attributes,
                    _ => TokenKind::End,
                },
                '-' | '*' | '%' | '{' | '}' | '[' | ']' | ':' | ';' => TokenKind::Operand,
                '@' | '$' if has_name => TokenKind::Operand,
                '\'' if self.is_at_single_quotes() => TokenKind::Quote,
                _ if self.word_char_at(self.at).is_some() => TokenKind::Operand,
                _ => {
                    self.at += len;
                    continue;
                }
            };
        }
        TokenKind::End
    }

    pub(super) fn skip_space(&mut self) {
        while self.peek().is_some_and(|byte| byte <= b' ') {
            self.at += 1;
        }
    }

    /// Whether this token comes next, ignoring case.
    pub(super) fn is_at(&self, token: &str) -> bool {
        let next = self.rest().get(..token.len());
        next.is_some_and(|next| next.eq_ignore_ascii_case(token.as_bytes()))
    }

    /// Consumes this token if it comes next after whitespace.
    pub(super) fn accept(&mut self, token: &str) -> bool {
        self.skip_space();
        self.accept_adjacent(token)
    }

    /// Consumes this token if it comes next without whitespace.
    pub(super) fn accept_adjacent(&mut self, token: &str) -> bool {
        let is_next = self.is_at(token);
        self.at += if is_next { token.len() } else { 0 };
        is_next
    }

    pub(super) fn expect(&mut self, token: &str) -> Result<(), QueryError> {
        if self.accept(token) { Ok(()) } else { Err(self.error()) }
    }

    /// Parses `{$name: value; ...}`.
    pub(super) fn attributes(
        &mut self,
        mut apply: impl FnMut(&str, &[u8]) -> Result<(), QueryError>,
    ) -> Result<(), QueryError> {
        self.expect("{")?;
        while !self.accept("}") {
            self.expect("$")?;
            let name = String::from_utf8_lossy(&self.name()?).to_lowercase();
            self.expect(":")?;
            let value = self.value(b";}")?;
            apply(&name, &value)?;
            self.accept(";");
        }
        Ok(())
    }

    /// Parses a parameter, or a value up to whitespace or one of these characters.
    pub(super) fn value(&mut self, ends: &[u8]) -> Result<Vec<u8>, QueryError> {
        self.skip_space();
        if self.peek() == Some(b'$') {
            return self.parameter().map(<[u8]>::to_vec);
        }
        let rest = self.rest();
        let is_end = |byte: &u8| byte.is_ascii_whitespace() || ends.contains(byte);
        let len = rest.iter().position(is_end).unwrap_or(rest.len());
        if len == 0 {
            return Err(self.error());
        }
        self.at += len;
        Ok(rest[..len].to_vec())
    }

    /// Parses `$name`, and returns the value of that parameter.
    pub(super) fn parameter(&mut self) -> Result<&'a [u8], QueryError> {
        self.require_newer_operands()?;
        self.expect("$")?;
        let name = self.name()?;
        self.parameter_value(name)
    }

    pub(super) fn parameter_value(&mut self, name: Vec<u8>) -> Result<&'a [u8], QueryError> {
        let found = self.parameters.get(&name[..]).copied();
        let value = found.ok_or(QueryError::UnknownParameter { name })?;
        self.count_bytes(value.len())?;
        Ok(value)
    }

    /// Parses a name of letters and `\`-escaped characters.
    pub(super) fn name(&mut self) -> Result<Vec<u8>, QueryError> {
        let mut name = Vec::new();
        while let Some(byte) = self.peek() {
            match (byte, self.text.get(self.at + 1)) {
                (b'\\', Some(escaped)) => {
                    name.push(*escaped);
                    self.at += 1;
                }
                _ if is_letter(byte) => name.push(byte),
                _ => break,
            }
            self.at += 1;
        }
        if name.is_empty() { Err(self.error()) } else { Ok(name) }
    }

    /// The offset of the quote that closes the one at the current position.
    pub(super) fn closing_quote(&self) -> Option<usize> {
        let (quote, mut at) = (self.peek()?, self.at + 1);
        loop {
            match *self.text.get(at)? {
                b'\\' => at += 2,
                byte if byte == quote => return Some(at),
                _ => at += 1,
            }
        }
    }

    /// Whether the quote at this offset is closed before an unescaped byte that ends an operand.
    ///
    /// Only `'` in dialect 1 has this limit. A lone one is punctuation there, so without the limit,
    /// a quote in a later operand would turn all that lies between them into one text.
    pub(super) fn closes_in_operand(&self, open: usize, is_end: fn(&u8) -> bool) -> bool {
        let has_limit = self.is_dialect_1 && self.text[open] == b'\'';
        let mut bytes = self.text[open + 1..].iter();
        while let Some(byte) = bytes.next().filter(|byte| !(has_limit && is_end(byte))) {
            if *byte == self.text[open] {
                return true;
            } else if *byte == b'\\' {
                bytes.next();
            }
        }
        false
    }

    /// Parses the text between two quotes, keeping its backslashes.
    pub(super) fn quoted(&mut self) -> Result<&'a [u8], QueryError> {
        let end = self.closing_quote().ok_or_else(|| self.error())?;
        let text = &self.text[self.at + 1..end];
        self.at = end + 1;
        Ok(text)
    }
}

/// Removes the backslashes that escape a character.
pub(super) fn unescape(text: &[u8]) -> Vec<u8> {
    let (mut bytes, mut unescaped) = (text.iter(), Vec::with_capacity(text.len()));
    while let Some(byte) = bytes.next() {
        unescaped.push(*if *byte == b'\\' { bytes.next().unwrap_or(byte) } else { byte });
    }
    unescaped
}
