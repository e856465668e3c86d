//! Translates the POSIX extended regular expressions of `ARGREP` for the `regex` crate, which
//! matches in linear time. Patterns and values are bytes, and `.` also matches a newline.
//!
//! The syntaxes differ in bracket expressions, where POSIX has no escapes, and in which characters
//! need a backslash. So every literal is written as a hexadecimal escape.

use std::fmt::Write as _;

use regex::bytes::{Regex, RegexBuilder};

use crate::{error::Error, glob::MatchCase};

/// The compiler recurses, with several kilobytes of stack per level.
const DEPTH_MAX: u32 = 128;
const CLASS_NAMES: &str =
    "alnum alpha blank cntrl digit graph lower print punct space upper xdigit";

macro_rules! invalid {
    ($reason:literal) => {
        Error::Message(concat!("ERR invalid regular expression: ", $reason))
    };
}

const MISSING_BRACE: Error = invalid!("Missing '}'");
const BAD_BOUND: Error = invalid!("Invalid contents of {}");
const BAD_RANGE: Error = invalid!("Invalid character range");

/// Compiles a pattern into at most `bytes_max` bytes.
pub(super) fn compile(pattern: &[u8], case: MatchCase, bytes_max: usize) -> Result<Regex, Error> {
    if pattern.is_empty() {
        return Err(Error::Message("ERR regular expression is empty"));
    }
    let built = RegexBuilder::new(&PatternTranslator { rest: pattern, out: String::new() }.run()?)
        .unicode(false)
        .dot_matches_new_line(true)
        .case_insensitive(case == MatchCase::Ignore)
        .nest_limit(DEPTH_MAX)
        .size_limit(bytes_max)
        .dfa_size_limit(bytes_max)
        .build();
    built.map_err(|error| match error {
        regex::Error::CompiledTooBig(_) => invalid!("Out of memory"),
        _ => invalid!("Invalid regexp"),
    })
}

struct PatternTranslator<'a> {
    rest: &'a [u8],
    out: String,
}

impl<'a> PatternTranslator<'a> {
    fn run(mut self) -> Result<String, Error> {
        let (mut depth, mut groups, mut reference) = (0, 0, None);
        while let Some(&byte) = self.rest.split_off_first() {
            match byte {
                b'(' if self.skip(b"?") => depth += usize::from(self.group_flags()?),
                b'(' => {
                    (depth, groups) = (depth + 1, groups + 1);
                    self.out.push_str("(?:");
                }
                b')' if depth > 0 => {
                    depth -= 1;
                    self.out.push(')');
                }
                b'|' | b'.' | b'^' | b'$' => self.out.push(byte.into()),
                b'*' | b'+' | b'?' | b'{' => self.repetition(byte)?,
                b'[' => self.bracket_expression()?,
                b'\\' => {
                    match *self.rest.split_off_first().ok_or(invalid!("Trailing backslash"))? {
                        digit @ b'0'..=b'9' => reference = reference.max(Some(digit - b'0')),
                        letter => self.escape(letter)?,
                    }
                }
                _ => self.literal(byte),
            }
        }
        match reference {
            _ if depth > 0 => Err(invalid!("Missing ')'")),
            Some(group) if usize::from(group) > groups => Err(invalid!("Invalid back reference")),
            Some(_) => {
                Err(Error::Message("ERR regular expression backreferences are not supported"))
            }
            None => Ok(self.out),
        }
    }

    /// Continues after `(?`. Returns whether that opens a group.
    fn group_flags(&mut self) -> Result<bool, Error> {
        let known = [":", "i:", "-i:", "i)", "-i)"];
        let flags = known.into_iter().find(|flags| self.skip(flags.as_bytes()));
        let flags = flags.ok_or(invalid!("Invalid regexp"))?;
        self.out.extend(["(?", flags]);
        Ok(flags.ends_with(':'))
    }

    fn repetition(&mut self, operator: u8) -> Result<(), Error> {
        // Without an operand, it repeats the empty string.
        if self.out.is_empty() || self.out.ends_with(['|', ':']) || self.out.ends_with("i)") {
            self.out.push_str("(?:)");
        }
        if operator == b'{' {
            self.bounds()?;
        } else {
            self.out.push(operator.into());
        }
        // Whether it is lazy makes no difference to whether there is a match.
        if !self.skip(b"?") && matches!(self.rest, [b'*' | b'+', ..]) {
            return Err(invalid!("Invalid use of repetition operators"));
        }
        Ok(())
    }

    /// Continues after `{`.
    fn bounds(&mut self) -> Result<(), Error> {
        let (min, has_comma) = (self.number(10, usize::MAX), self.skip(b","));
        let max = if has_comma { self.number(10, usize::MAX) } else { min };
        if max.is_some() && min > max {
            return Err(BAD_BOUND);
        } else if min.max(max) > Some(255) {
            return Err(invalid!("Maximum repetition in {} larger than 255"));
        } else if self.rest.is_empty() {
            return Err(MISSING_BRACE);
        } else if !self.skip(b"}") || min.is_none() && !has_comma {
            return Err(BAD_BOUND);
        }
        let max = max.map(|max| max.to_string()).unwrap_or_default();
        let _ = write!(self.out, "{{{},{max}}}", min.unwrap_or(0));
        Ok(())
    }

    /// Continues after `[`.
    fn bracket_expression(&mut self) -> Result<(), Error> {
        let opening = if self.skip(b"^") { "[^" } else { "[" };
        self.out.push_str(opening);
        let mut is_first = true;
        while is_first || !self.skip(b"]") {
            match *self.rest {
                [] => return Err(invalid!("Missing ']'")),
                [low, b'-', high, ref rest @ ..] if high != b']' => {
                    if low > high {
                        return Err(BAD_RANGE);
                    }
                    let _ = write!(self.out, r"\x{low:02x}-\x{high:02x}");
                    self.rest = rest;
                }
                [b'[', b'.' | b'=', ..] => return Err(invalid!("Unknown collating element")),
                [b'[', b':', ..] => {
                    let mut classes = CLASS_NAMES.split(' ').map(|name| format!("[:{name}:]"));
                    let class = classes.find(|class| self.skip(class.as_bytes()));
                    self.out += &class.ok_or(invalid!("Unknown character class name"))?;
                }
                [b'-', next, ..] if !is_first && next != b']' => return Err(BAD_RANGE),
                [byte, ref rest @ ..] => {
                    self.literal(byte);
                    self.rest = rest;
                }
            }
            is_first = false;
        }
        self.out.push(']');
        Ok(())
    }

    /// Continues after a backslash and this character.
    fn escape(&mut self, letter: u8) -> Result<(), Error> {
        match letter {
            _ if b"dDsSwWbB<>afnrt".contains(&letter) => self.out.extend(['\\', letter.into()]),
            b'e' => self.literal(0x1b),
            b'x' => {
                let has_braces = self.skip(b"{");
                let code = self.number(16, if has_braces { 8 } else { 2 }).unwrap_or(0);
                if has_braces && !self.skip(b"}") {
                    return Err(MISSING_BRACE);
                }
                self.literal(code.try_into().or(Err(invalid!("Invalid regexp")))?);
            }
            b'Q' => {
                while !self.skip(br"\E")
                    && let Some(&byte) = self.rest.split_off_first()
                {
                    self.literal(byte);
                }
            }
            _ => self.literal(letter),
        }
        Ok(())
    }

    fn literal(&mut self, byte: u8) {
        let _ = write!(self.out, r"\x{byte:02x}");
    }

    /// Reads a number of up to `digits_max` digits, if one comes next.
    fn number(&mut self, radix: u32, digits_max: usize) -> Option<u32> {
        let text: &'a [u8] = self.rest;
        let digits = text.iter().take(digits_max).map_while(|it| char::from(*it).to_digit(radix));
        self.rest = &text[digits.clone().count()..];
        digits.reduce(|number, digit| number.saturating_mul(radix).saturating_add(digit))
    }

    /// Skips a prefix, and returns whether it was there.
    fn skip(&mut self, prefix: &[u8]) -> bool {
        self.rest.strip_prefix(prefix).map(|rest| self.rest = rest).is_some()
    }
}
