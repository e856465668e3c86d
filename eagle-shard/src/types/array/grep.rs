//! `ARGREP`: the elements that match any or all of several predicates.

use memchr::memmem::Finder;
use regex::bytes::Regex;

use super::{
    commands::{ArraySource, parse_index, parse_limit},
    pattern,
    read::reply_matches,
};
use crate::{
    call::{Call, is_keyword},
    command::args::OptionParser,
    error::Error,
    glob::{self, MatchCase},
};

const PREDICATES_MAX: usize = 250;
const REGEX_LEN_MAX: usize = 2048;
/// The compiled size of a command's regular expressions together, which bounds the time to compile.
const COMPILED_BYTES_MAX: usize = 4 << 20;

pub(super) fn grep(source: ArraySource<'_>, call: &mut Call<'_>) -> Result<(), Error> {
    // `None` is the highest index in use.
    let bound = |at| match call.arg(at)? {
        b"-" => Ok(Some(0)),
        b"+" => Ok(None),
        text => parse_index(text).map(Some),
    };
    let (start, end, options) = (bound(2)?, bound(3)?, GrepOptions::parse(call)?);
    let (predicates, array) = (options.compile()?, source.open(call)?);
    let last = array.len()?.saturating_sub(1);
    let (range, mut lowercase) = ([start, end].map(|bound| bound.unwrap_or(last)), Vec::new());
    reply_matches(array, range, (options.limit, options.with_values), &mut call.reply, |value| {
        value.with_text(|text| {
            let folded = fold_case(text, options.case, &mut lowercase);
            let is_match = |predicate: &GrepPredicate<'_>| match predicate {
                GrepPredicate::Exact(string) => folded == string,
                GrepPredicate::Substring(finder) => finder.find(folded).is_some(),
                GrepPredicate::Glob(pattern) => glob::matches(pattern, text, options.case),
                GrepPredicate::Regex(regex) => regex.is_match(text),
            };
            let mut all = predicates.iter();
            if options.needs_all { all.all(is_match) } else { all.any(is_match) }
        })
    });
    Ok(())
}

enum GrepPredicate<'a> {
    Exact(Vec<u8>),
    Substring(Box<Finder<'static>>),
    Glob(&'a [u8]),
    Regex(Regex),
}

struct GrepOptions<'a> {
    /// The keyword and the argument of each predicate.
    predicates: Vec<(&'static str, &'a [u8])>,
    needs_all: bool,
    case: MatchCase,
    limit: usize,
    with_values: bool,
}

impl<'a> GrepOptions<'a> {
    fn parse(call: &Call<'a>) -> Result<Self, Error> {
        let mut parsed = Self {
            predicates: Vec::new(),
            needs_all: false,
            case: MatchCase::Sensitive,
            limit: usize::MAX,
            with_values: false,
        };
        let mut options = OptionParser::new(call.args, 4);
        while let Some(option) = options.next() {
            let is = |keyword| is_keyword(option, keyword);
            match ["EXACT", "MATCH", "GLOB", "RE"].into_iter().find(|keyword| is(keyword)) {
                Some(keyword) => parsed.add_predicate(keyword, options.value()?)?,
                None if is("AND") || is("OR") => parsed.needs_all = is("AND"),
                None if is("NOCASE") => parsed.case = MatchCase::Ignore,
                None if is("LIMIT") => parsed.limit = parse_limit(options.value()?)?,
                None if is("WITHVALUES") => parsed.with_values = true,
                None => return Err(Error::Syntax),
            }
        }
        if parsed.predicates.is_empty() { Err(Error::Syntax) } else { Ok(parsed) }
    }

    fn add_predicate(&mut self, keyword: &'static str, text: &'a [u8]) -> Result<(), Error> {
        if self.predicates.len() == PREDICATES_MAX {
            return Err(Error::Message("ERR too many predicates, maximum is 250"));
        } else if keyword == "RE" && text.len() > REGEX_LEN_MAX {
            return Err(Error::Message(
                "ERR regular expression is too long, maximum is 2048 bytes",
            ));
        }
        self.predicates.push((keyword, text));
        Ok(())
    }

    fn compile(&self) -> Result<Vec<GrepPredicate<'a>>, Error> {
        let regexes = self.predicates.iter().filter(|(keyword, _)| *keyword == "RE").count();
        let mut lowercase = Vec::new();
        let compile = |&(keyword, text): &(&str, &'a [u8])| {
            let folded = fold_case(text, self.case, &mut lowercase);
            Ok(match keyword {
                "EXACT" => GrepPredicate::Exact(folded.to_vec()),
                "MATCH" => GrepPredicate::Substring(Box::new(Finder::new(folded).into_owned())),
                "GLOB" => GrepPredicate::Glob(text),
                _ => GrepPredicate::Regex(pattern::compile(
                    text,
                    self.case,
                    COMPILED_BYTES_MAX / regexes,
                )?),
            })
        };
        self.predicates.iter().map(compile).collect()
    }
}

/// The text, in lowercase if case is ignored.
fn fold_case<'a>(text: &'a [u8], case: MatchCase, buffer: &'a mut Vec<u8>) -> &'a [u8] {
    if case == MatchCase::Sensitive {
        return text;
    }
    buffer.clear();
    buffer.extend(text.iter().map(u8::to_ascii_lowercase));
    buffer
}
