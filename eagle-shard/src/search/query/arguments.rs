//! A sequential reader for the arguments of search commands.

use std::str::FromStr;

use eagle_resp::{Args, parse_f64};

use crate::{call::is_keyword, search::error::ArgumentError};

/// The arguments that remain to be parsed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ArgReader<'a> {
    args: Args<'a>,
    at: usize,
}

impl<'a> ArgReader<'a> {
    pub(crate) fn new(args: Args<'a>, at: usize) -> Self {
        Self { args, at }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.at >= self.args.len()
    }

    pub(crate) fn peek(&self) -> Option<&'a [u8]> {
        self.args.get(self.at)
    }

    /// Consumes the next argument if it is this keyword.
    pub(crate) fn accept(&mut self, keyword: &str) -> bool {
        let is_next = self.peek().is_some_and(|next| is_keyword(next, keyword));
        self.at += usize::from(is_next);
        is_next
    }

    /// The value of an option.
    pub(crate) fn value(&mut self, option: &'static str) -> Result<&'a [u8], ArgumentError> {
        self.next().ok_or(ArgumentError::MissingValue { option })
    }

    /// Parses an integer value.
    pub(crate) fn number<T: FromStr>(&mut self, option: &'static str) -> Result<T, ArgumentError> {
        let value = self.value(option)?;
        let number = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
        number.ok_or_else(|| conversion_error(option, value))
    }

    pub(crate) fn double(&mut self, option: &'static str) -> Result<f64, ArgumentError> {
        let value = self.value(option)?;
        parse_f64(value).ok_or_else(|| conversion_error(option, value))
    }

    /// Parses a count followed by that many values.
    pub(crate) fn list(&mut self, option: &'static str) -> Result<Vec<&'a [u8]>, ArgumentError> {
        let count: usize = self.number(option)?;
        if count > self.args.len().saturating_sub(self.at) {
            return Err(ArgumentError::TooFewValues { option, count });
        }
        Ok(self.by_ref().take(count).collect())
    }
}

fn conversion_error(option: &'static str, value: &[u8]) -> ArgumentError {
    ArgumentError::NotANumber { option, value: value.to_vec() }
}

impl<'a> Iterator for ArgReader<'a> {
    type Item = &'a [u8];

    fn next(&mut self) -> Option<&'a [u8]> {
        let next = self.peek()?;
        self.at += 1;
        Some(next)
    }
}
