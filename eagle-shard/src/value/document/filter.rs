//! JSONPath filter expressions: `[?(@.price < 10 && @.tags anyof ["new","used"])]`.
//!
//! ```text
//!  condition  and || and         comparison  sum < sum, <= > >= == != =~ in nin
//!  and        not && not                     subsetof anyof noneof sizeof empty
//!  not        !not, comparison   sum         product + product, -    product  factor * factor, / %
//!  factor     -factor, (condition), a path from @ or $, a literal, function(sum, ...)
//! ```
//!
//! Arithmetic operators need spaces around them, because names may contain them. An expression that
//! cannot be evaluated is *nothing*, for which only `!=` and `nin` are true.
//!
//! From: the documentation of Redis 8, "Path", and the tests of RedisJSON; RFC 9535.

mod function;

use std::cmp::Ordering;

use regex::bytes::{Regex, RegexBuilder};

use super::{
    Document, Part, Token,
    path::{PathMistake, PathReader, Search, Step, WALKED},
    read::read,
};
use function::Function;

/// The cost of compiling a regex, in evaluation steps.
const PATTERN_STEPS: u64 = 1000;
/// Maximum size of a compiled regex.
const PATTERN_BYTES: usize = 1 << 20;
/// Maximum length of a regex's text. Its syntax tree is built before its size is known.
const PATTERN_TEXT_MAX: usize = 128 << 10;
/// Maximum nesting depth of a regex. The compiler recurses, with several kilobytes of stack per
/// level.
const PATTERN_DEPTH_MAX: u32 = 128;
/// The number of regexes in a path that are compiled in advance. Others are compiled for each use,
/// which counts towards the step limit.
const COMPILED_PATTERNS_MAX: usize = 256;
/// Bytes of text that count as one evaluation step.
const BYTES_PER_STEP: u64 = 64;

/// Comparison operators by their tokens. A token comes after any longer one that starts with it.
const RELATIONS: [(&str, Relation); 15] = [
    (">=", Relation::GreaterOrSame),
    ("<=", Relation::LessOrSame),
    ("==", Relation::Same),
    ("!=", Relation::Other),
    ("=~", Relation::Matches),
    (">", Relation::Greater),
    ("<", Relation::Less),
    ("in", Relation::In),
    ("nin", Relation::NotIn),
    ("subsetof", Relation::SubsetOf),
    ("anyof", Relation::AnyOf),
    ("noneof", Relation::NoneOf),
    ("sizeof", Relation::SizeOf),
    ("size", Relation::SizeOf),
    ("empty", Relation::Empty),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    GreaterOrSame,
    LessOrSame,
    Same,
    Other,
    Matches,
    Greater,
    Less,
    In,
    NotIn,
    SubsetOf,
    AnyOf,
    NoneOf,
    SizeOf,
    Empty,
}

/// A filter expression or subexpression.
#[derive(Debug)]
pub enum Condition {
    /// The values at a path from the current value or the root.
    Values {
        /// Whether the path starts at the root.
        from_root: bool,
        /// The path.
        steps: Vec<Step>,
    },
    /// A literal.
    Literal(Document),
    /// A function call.
    Call(Function, Vec<Condition>),
    /// `+ - * / %`
    Calculation(u8, Box<[Condition; 2]>),
    /// Unary minus.
    Negative(Box<Condition>),
    /// A comparison. `pattern` is the right side if that is a literal regex.
    Comparison {
        /// The operator, as an index into `RELATIONS`.
        relation: u8,
        /// The operands.
        sides: Box<[Condition; 2]>,
        /// The compiled pattern.
        pattern: Option<Regex>,
    },
    /// `!`
    Not(Box<Condition>),
    /// `&&`
    And(Vec<Condition>),
    /// `||`
    Or(Vec<Condition>),
}

/// The value of an expression.
#[derive(Clone, Debug)]
pub(super) enum Outcome<'d> {
    Nothing,
    Bool(bool),
    Integer(i64),
    Float(f64),
    Text(Vec<u8>),
    /// A literal, or a value that a function selected.
    Part(Part<'d>),
    /// The matches of a path.
    Parts(Vec<Part<'d>>),
}

impl<'d> Outcome<'d> {
    /// Reduces it to a single value in its simplest form.
    pub(super) fn single(self) -> Self {
        let part = match self {
            Self::Parts(parts) if parts.len() == 1 => parts[0],
            Self::Parts(_) => return Self::Nothing,
            Self::Part(part) => part,
            other => return other,
        };
        match part.token() {
            Token::Bool(yes) => Self::Bool(yes),
            Token::Integer(number) => Self::Integer(number),
            Token::Unsigned(number) => Self::Float(number as f64),
            Token::Float(number) => Self::Float(number),
            Token::String(text) => Self::Text(text.to_vec()),
            _ => Self::Part(part),
        }
    }

    pub(super) const fn number(&self) -> Option<f64> {
        match self {
            Self::Integer(number) => Some(*number as f64),
            Self::Float(number) => Some(*number),
            _ => None,
        }
    }

    /// Whether two single values are equal. Integers and floats compare by value.
    fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Integer(a), Self::Integer(b)) => a == b,
            (Self::Bool(a), Self::Bool(b)) => a == b,
            (Self::Text(a), Self::Text(b)) => a == b,
            (Self::Part(a), Self::Part(b)) => a.is_same(*b),
            _ => self.number().is_some_and(|number| Some(number) == other.number()),
        }
    }

    fn order(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Integer(a), Self::Integer(b)) => Some(a.cmp(b)),
            (Self::Text(a), Self::Text(b)) => Some(a.cmp(b)),
            _ => self.number()?.partial_cmp(&other.number()?),
        }
    }

    /// The array, if it is a single one.
    pub(super) fn array(&self) -> Option<Part<'d>> {
        match self {
            Self::Part(part) if part.is_array() => Some(*part),
            _ => None,
        }
    }
}

impl Condition {
    /// Parses a filter expression.
    pub(super) fn read(reader: &mut PathReader<'_>) -> Result<Self, PathMistake> {
        let mut either = vec![Self::both(reader)?];
        while reader.skip(b"||") {
            either.push(Self::both(reader)?);
        }
        Ok(if either.len() > 1 { Self::Or(either) } else { either.remove(0) })
    }

    fn both(reader: &mut PathReader<'_>) -> Result<Self, PathMistake> {
        let mut all = vec![Self::one(reader)?];
        while reader.skip(b"&&") {
            all.push(Self::one(reader)?);
        }
        Ok(if all.len() > 1 { Self::And(all) } else { all.remove(0) })
    }

    fn one(reader: &mut PathReader<'_>) -> Result<Self, PathMistake> {
        if reader.skip(b"!") {
            reader.enter()?;
            let within = Self::one(reader)?;
            reader.leave();
            return Ok(Self::Not(Box::new(within)));
        }
        let left = Self::sum(reader)?;
        let Some(relation) = relation(reader) else { return Ok(left) };
        let right = Self::sum(reader)?;
        let pattern = match &right {
            Self::Literal(text) if RELATIONS[relation].1 == Relation::Matches => {
                let text = text.root().text().and_then(|text| std::str::from_utf8(text).ok());
                reader.patterns += 1;
                text.filter(|_| reader.patterns <= COMPILED_PATTERNS_MAX).and_then(compile)
            }
            _ => None,
        };
        let (relation, sides) = (relation as u8, Box::new([left, right]));
        Ok(Self::Comparison { relation, sides, pattern })
    }

    fn sum(reader: &mut PathReader<'_>) -> Result<Self, PathMistake> {
        let mut sum = Self::product(reader)?;
        while let Some(sign) = sign(reader, b"+-") {
            reader.count_sign()?;
            sum = Self::Calculation(sign, Box::new([sum, Self::product(reader)?]));
        }
        Ok(sum)
    }

    fn product(reader: &mut PathReader<'_>) -> Result<Self, PathMistake> {
        let mut product = Self::factor(reader)?;
        while let Some(sign) = sign(reader, b"*/%") {
            reader.count_sign()?;
            product = Self::Calculation(sign, Box::new([product, Self::factor(reader)?]));
        }
        Ok(product)
    }

    fn factor(reader: &mut PathReader<'_>) -> Result<Self, PathMistake> {
        reader.skip(b"");
        reader.count_item()?;
        let next = reader.text.get(reader.at).copied().unwrap_or_default();
        match next {
            b'(' => {
                reader.at += 1;
                reader.enter()?;
                let within = Self::read(reader)?;
                reader.leave();
                if reader.skip(b")") { Ok(within) } else { reader.fail(")") }
            }
            b'@' | b'$' => {
                reader.at += 1;
                let may_begin_bare = relation_at(reader).is_none();
                let steps = reader.steps(may_begin_bare)?;
                Ok(Self::Values { from_root: next == b'$', steps })
            }
            b'+' | b'-' if !reader.text.get(reader.at + 1).is_some_and(u8::is_ascii_digit) => {
                reader.at += 1;
                reader.enter()?;
                let within = Self::factor(reader)?;
                reader.leave();
                Ok(if next == b'-' { Self::Negative(Box::new(within)) } else { within })
            }
            b'\'' | b'"' => {
                let text = reader.string()?.expect("a quote is next");
                let mut literal = Document::default();
                match literal.push(Token::String(&text)) {
                    Ok(()) => Ok(Self::Literal(literal)),
                    Err(_) => reader.fail("a shorter string"),
                }
            }
            _ => Self::word(reader),
        }
    }

    /// Parses a function call or a JSON literal.
    fn word(reader: &mut PathReader<'_>) -> Result<Self, PathMistake> {
        let rest = &reader.text[reader.at.min(reader.text.len())..];
        let is_of_name = |byte: &&u8| byte.is_ascii_alphanumeric() || **byte == b'_';
        let len = rest.iter().take_while(is_of_name).count();
        if rest.get(len) == Some(&b'(') {
            let Some(function) = Function::named(&rest[..len]) else {
                return reader.fail("a function that is known");
            };
            reader.at += len + 1;
            reader.enter()?;
            let mut arguments = Vec::new();
            while !reader.skip(b")") {
                if !arguments.is_empty() && !reader.skip(b",") {
                    return reader.fail(", or )");
                }
                arguments.push(Self::sum(reader)?);
            }
            reader.leave();
            return Ok(Self::Call(function, arguments));
        }
        let end = literal_len(rest);
        match read(&rest[..end]) {
            Ok(literal) => {
                reader.at += end;
                Ok(Self::Literal(literal))
            }
            Err(_) => reader.fail("a path, a literal or a function"),
        }
    }

    /// Whether it is true for a value.
    pub(super) fn holds<'d>(&'d self, search: &mut Search<'d>, value: Part<'d>) -> bool {
        match self.outcome(search, value) {
            Outcome::Nothing => false,
            Outcome::Bool(yes) => yes,
            Outcome::Parts(parts) => !parts.is_empty(),
            Outcome::Part(part) => part.token() != Token::Bool(false),
            _ => true,
        }
    }

    /// Evaluates it for a value.
    pub(super) fn outcome<'d>(&'d self, search: &mut Search<'d>, value: Part<'d>) -> Outcome<'d> {
        if !search.spend(1) {
            return Outcome::Nothing;
        }
        match self {
            Self::Values { from_root, steps } => {
                let from = if *from_root { search.root } else { value };
                Outcome::Parts(search.follow(from, steps))
            }
            Self::Literal(literal) => Outcome::Part(literal.root()),
            Self::Call(function, arguments) => function.call(arguments, search, value),
            Self::Negative(within) => match within.outcome(search, value).single() {
                Outcome::Integer(number) => {
                    number.checked_neg().map_or(Outcome::Nothing, Outcome::Integer)
                }
                Outcome::Float(number) => Outcome::Float(-number),
                _ => Outcome::Nothing,
            },
            Self::Calculation(sign, sides) => {
                let [a, b] = [0, 1].map(|side| sides[side].outcome(search, value).single());
                calculate(*sign, &a, &b).unwrap_or(Outcome::Nothing)
            }
            Self::Comparison { relation, sides, pattern } => {
                let [a, b] = [0, 1].map(|side| sides[side].outcome(search, value).single());
                let relation = RELATIONS[usize::from(*relation)].1;
                Outcome::Bool(compare(relation, &a, &b, pattern.as_ref(), search))
            }
            Self::Not(within) => Outcome::Bool(!within.holds(search, value)),
            Self::And(all) => Outcome::Bool(all.iter().all(|one| one.holds(search, value))),
            Self::Or(all) => Outcome::Bool(all.iter().any(|one| one.holds(search, value))),
        }
    }
}

/// The length of the next JSON literal: up to its closing bracket, or to the next operator.
fn literal_len(text: &[u8]) -> usize {
    let (mut depth, mut quote, mut is_escaped) = (0_usize, false, false);
    for (at, byte) in text.iter().enumerate() {
        match byte {
            _ if std::mem::take(&mut is_escaped) => {}
            b'\\' if quote => is_escaped = true,
            b'"' => quote = !quote,
            _ if quote => {}
            b'[' | b'{' => depth += 1,
            b']' | b'}' if depth > 0 => {
                depth -= 1;
                if depth == 0 {
                    return at + 1;
                }
            }
            byte if depth == 0 && !(byte.is_ascii_alphanumeric() || b"+-.".contains(byte)) => {
                return at;
            }
            _ => {}
        }
    }
    text.len()
}

/// The comparison operator that comes next, if any.
fn relation_at(reader: &mut PathReader<'_>) -> Option<usize> {
    reader.skip(b"");
    let rest = &reader.text[reader.at.min(reader.text.len())..];
    RELATIONS.iter().position(|(word, _)| {
        let behind = rest.get(word.len());
        let is_letters = word.as_bytes()[0].is_ascii_alphabetic();
        let ends = !is_letters || !behind.is_some_and(|b| b.is_ascii_alphanumeric() || *b == b'_');
        rest.starts_with(word.as_bytes()) && ends
    })
}

fn relation(reader: &mut PathReader<'_>) -> Option<usize> {
    let found = relation_at(reader)?;
    reader.at += RELATIONS[found].0.len();
    Some(found)
}

fn sign(reader: &mut PathReader<'_>, signs: &[u8]) -> Option<u8> {
    reader.skip(b"");
    let sign = reader.text.get(reader.at).copied().filter(|byte| signs.contains(byte))?;
    reader.at += 1;
    Some(sign)
}

/// Applies an arithmetic operator. `None` if there is no result.
fn calculate<'d>(sign: u8, a: &Outcome<'d>, b: &Outcome<'d>) -> Option<Outcome<'d>> {
    if let (Outcome::Integer(a), Outcome::Integer(b)) = (a, b) {
        let whole = match sign {
            b'+' => a.checked_add(*b),
            b'-' => a.checked_sub(*b),
            b'*' => a.checked_mul(*b),
            b'%' => return a.checked_rem(*b).map(Outcome::Integer),
            _ => None,
        };
        if let Some(whole) = whole {
            return Some(Outcome::Integer(whole));
        }
    }
    let (a, b) = (a.number()?, b.number()?);
    let result = match sign {
        b'+' => a + b,
        b'-' => a - b,
        b'*' => a * b,
        b'/' => a / b,
        _ => a % b,
    };
    result.is_finite().then_some(Outcome::Float(result))
}

fn compare<'d>(
    relation: Relation,
    a: &Outcome<'d>,
    b: &Outcome<'d>,
    pattern: Option<&Regex>,
    search: &mut Search<'d>,
) -> bool {
    let order = || a.order(b);
    let mut any = |all: Part<'d>, is_it: &dyn Fn(Part<'d>) -> bool| {
        if search.left == 0 {
            return false;
        }
        let mut walked = 0;
        let found = all.children().inspect(|_| walked += 1).any(|(_, value)| is_it(value));
        search.spend(1 + walked / WALKED);
        found
    };
    let mut among = |value: Part<'d>, all| any(all, &|other| other.is_same(value));
    let arrays = a.array().zip(b.array());
    match relation {
        Relation::Same => a.is_same(b),
        Relation::Other => !a.is_same(b),
        Relation::Greater => order() == Some(Ordering::Greater),
        Relation::Less => order() == Some(Ordering::Less),
        Relation::GreaterOrSame => order().is_some_and(Ordering::is_ge),
        Relation::LessOrSame => order().is_some_and(Ordering::is_le),
        Relation::Matches => matches(a, b, pattern, search),
        Relation::In | Relation::NotIn => {
            let is_it = |other| Outcome::Part(other).single().is_same(a);
            (relation == Relation::In) == b.array().is_some_and(|array| any(array, &is_it))
        }
        Relation::SubsetOf => {
            arrays.is_some_and(|(a, b)| a.children().all(|(_, value)| among(value, b)))
        }
        Relation::AnyOf => {
            arrays.is_some_and(|(a, b)| a.children().any(|(_, value)| among(value, b)))
        }
        Relation::NoneOf => {
            arrays.is_some_and(|(a, b)| !a.children().any(|(_, value)| among(value, b)))
        }
        Relation::SizeOf => {
            size(a).is_some_and(|size| b.number().is_some_and(|b| b.trunc() == size as f64))
        }
        Relation::Empty => {
            size(a).is_some_and(|size| matches!(b, Outcome::Bool(yes) if *yes == (size == 0)))
        }
    }
}

/// The number of elements of an array, or of characters of a string.
fn size(value: &Outcome<'_>) -> Option<usize> {
    match value {
        Outcome::Text(text) => Some(String::from_utf8_lossy(text).chars().count()),
        _ => value.array().map(Part::len),
    }
}

/// Whether a regex matches anywhere in a text.
pub(super) fn matches(
    text: &Outcome<'_>,
    pattern: &Outcome<'_>,
    compiled: Option<&Regex>,
    search: &mut Search<'_>,
) -> bool {
    let (Outcome::Text(text), Outcome::Text(pattern)) = (text, pattern) else { return false };
    search.spend(text.len() as u64 / BYTES_PER_STEP);
    if let Some(compiled) = compiled {
        return compiled.is_match(text);
    }
    if search.pattern.as_ref().is_none_or(|(known, _)| known != pattern) {
        search.spend(PATTERN_STEPS);
        let compiled = std::str::from_utf8(pattern).ok().and_then(compile);
        search.pattern = Some((pattern.clone(), compiled));
    }
    let compiled = search.pattern.as_ref().and_then(|(_, compiled)| compiled.as_ref());
    compiled.is_some_and(|compiled| compiled.is_match(text))
}

/// Compiles a regex, if it is valid and not too large.
fn compile(pattern: &str) -> Option<Regex> {
    if pattern.len() > PATTERN_TEXT_MAX {
        return None;
    }
    RegexBuilder::new(pattern).size_limit(PATTERN_BYTES).nest_limit(PATTERN_DEPTH_MAX).build().ok()
}
