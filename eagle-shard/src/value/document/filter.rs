//! JSONPath filter expressions: `[?(@.price < 10 && @.tags anyof ["new","used"])]`.
//!
//! Evaluation has a budget of *steps*, about one per value visited, which `PathEvaluator::spend`
//! uses up.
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
//! Syntax and results are those in the documentation and the tests of RedisJSON, whose filters
//! resemble those of RFC 9535.

mod function;

use std::cmp::Ordering;

use regex::bytes::{Regex, RegexBuilder};

use super::{
    JsonDocument, JsonRef, JsonToken,
    path::{PathError, PathEvaluator, PathParser, PathStep, SKIPPED_PER_STEP},
    read::parse,
};
use function::FilterFunction;

/// The cost of compiling a regex, in evaluation steps.
const REGEX_COMPILE_STEPS: u64 = 1000;
/// Maximum size of a compiled regex.
const REGEX_BYTES_MAX: usize = 1 << 20;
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
const RELATIONS: [(&str, FilterOp); 15] = [
    (">=", FilterOp::GreaterOrEqual),
    ("<=", FilterOp::LessOrEqual),
    ("==", FilterOp::Equal),
    ("!=", FilterOp::NotEqual),
    ("=~", FilterOp::Matches),
    (">", FilterOp::Greater),
    ("<", FilterOp::Less),
    ("in", FilterOp::In),
    ("nin", FilterOp::NotIn),
    ("subsetof", FilterOp::SubsetOf),
    ("anyof", FilterOp::AnyOf),
    ("noneof", FilterOp::NoneOf),
    ("sizeof", FilterOp::SizeOf),
    ("size", FilterOp::SizeOf),
    ("empty", FilterOp::Empty),
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FilterOp {
    GreaterOrEqual,
    LessOrEqual,
    Equal,
    NotEqual,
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
pub enum FilterExpr {
    /// The values at a path from the current value or the root.
    Values {
        /// Whether the path starts at the root.
        from_root: bool,
        /// The path.
        steps: Vec<PathStep>,
    },
    /// A literal.
    Literal(JsonDocument),
    /// A function call.
    Call(FilterFunction, Vec<FilterExpr>),
    /// `+ - * / %`
    Arithmetic(u8, Box<[FilterExpr; 2]>),
    /// Unary minus.
    Negative(Box<FilterExpr>),
    /// A comparison. `pattern` is the right side if that is a literal regex.
    Comparison {
        /// The operator, as an index into `RELATIONS`.
        relation: u8,
        /// The operands.
        operands: Box<[FilterExpr; 2]>,
        /// The compiled pattern.
        pattern: Option<Regex>,
    },
    /// `!`
    Not(Box<FilterExpr>),
    /// `&&`
    And(Vec<FilterExpr>),
    /// `||`
    Or(Vec<FilterExpr>),
}

/// The value of an expression.
#[derive(Clone, Debug)]
pub(super) enum FilterValue<'d> {
    Nothing,
    Bool(bool),
    Integer(i64),
    Float(f64),
    Text(Vec<u8>),
    /// A literal, or a value that a function selected.
    Json(JsonRef<'d>),
    /// The matches of a path.
    JsonList(Vec<JsonRef<'d>>),
}

impl<'d> FilterValue<'d> {
    /// Reduces it to a single value in its simplest form.
    pub(super) fn single(self) -> Self {
        let json = match self {
            Self::JsonList(matched) if matched.len() == 1 => matched[0],
            Self::JsonList(_) => return Self::Nothing,
            Self::Json(json) => json,
            other => return other,
        };
        match json.token() {
            JsonToken::Bool(flag) => Self::Bool(flag),
            JsonToken::Integer(number) => Self::Integer(number),
            JsonToken::Unsigned(number) => Self::Float(number as f64),
            JsonToken::Float(number) => Self::Float(number),
            JsonToken::String(text) => Self::Text(text.to_vec()),
            _ => Self::Json(json),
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
    fn equals(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Integer(a), Self::Integer(b)) => a == b,
            (Self::Bool(a), Self::Bool(b)) => a == b,
            (Self::Text(a), Self::Text(b)) => a == b,
            (Self::Json(a), Self::Json(b)) => a.equals(*b),
            _ => self.number().is_some_and(|number| Some(number) == other.number()),
        }
    }

    fn compare(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Integer(a), Self::Integer(b)) => Some(a.cmp(b)),
            (Self::Text(a), Self::Text(b)) => Some(a.cmp(b)),
            _ => self.number()?.partial_cmp(&other.number()?),
        }
    }

    /// The array, if it is a single one.
    pub(super) fn array(&self) -> Option<JsonRef<'d>> {
        match self {
            Self::Json(json) if json.is_array() => Some(*json),
            _ => None,
        }
    }
}

impl FilterExpr {
    /// Parses a filter expression.
    pub(super) fn parse(parser: &mut PathParser<'_>) -> Result<Self, PathError> {
        let mut either = vec![Self::parse_and(parser)?];
        while parser.skip(b"||") {
            either.push(Self::parse_and(parser)?);
        }
        Ok(if either.len() > 1 { Self::Or(either) } else { either.remove(0) })
    }

    fn parse_and(parser: &mut PathParser<'_>) -> Result<Self, PathError> {
        let mut all = vec![Self::parse_not(parser)?];
        while parser.skip(b"&&") {
            all.push(Self::parse_not(parser)?);
        }
        Ok(if all.len() > 1 { Self::And(all) } else { all.remove(0) })
    }

    fn parse_not(parser: &mut PathParser<'_>) -> Result<Self, PathError> {
        if parser.skip(b"!") {
            parser.enter_nested()?;
            let inner = Self::parse_not(parser)?;
            parser.leave_nested();
            return Ok(Self::Not(Box::new(inner)));
        }
        let left = Self::parse_sum(parser)?;
        let Some(relation) = relation(parser) else { return Ok(left) };
        let right = Self::parse_sum(parser)?;
        let pattern = match &right {
            Self::Literal(text) if RELATIONS[relation].1 == FilterOp::Matches => {
                let text = text.root().as_str().and_then(|text| std::str::from_utf8(text).ok());
                parser.patterns += 1;
                text.filter(|_| parser.patterns <= COMPILED_PATTERNS_MAX).and_then(compile)
            }
            _ => None,
        };
        let (relation, operands) = (relation as u8, Box::new([left, right]));
        Ok(Self::Comparison { relation, operands, pattern })
    }

    fn parse_sum(parser: &mut PathParser<'_>) -> Result<Self, PathError> {
        let mut sum = Self::parse_product(parser)?;
        while let Some(sign) = operator(parser, b"+-") {
            parser.count_operator()?;
            sum = Self::Arithmetic(sign, Box::new([sum, Self::parse_product(parser)?]));
        }
        Ok(sum)
    }

    fn parse_product(parser: &mut PathParser<'_>) -> Result<Self, PathError> {
        let mut product = Self::parse_factor(parser)?;
        while let Some(sign) = operator(parser, b"*/%") {
            parser.count_operator()?;
            product = Self::Arithmetic(sign, Box::new([product, Self::parse_factor(parser)?]));
        }
        Ok(product)
    }

    fn parse_factor(parser: &mut PathParser<'_>) -> Result<Self, PathError> {
        // Only skips spaces.
        parser.skip(b"");
        parser.count_item()?;
        let next = parser.text.get(parser.at).copied().unwrap_or_default();
        match next {
            b'(' => {
                parser.at += 1;
                parser.enter_nested()?;
                let inner = Self::parse(parser)?;
                parser.leave_nested();
                if parser.skip(b")") { Ok(inner) } else { parser.fail(")") }
            }
            b'@' | b'$' => {
                parser.at += 1;
                let allows_bare_name = peek_relation(parser).is_none();
                if parser.is_strict && starts_with_arithmetic(&parser.text[parser.at..]) {
                    return parser.fail("parentheses before an arithmetic operator, as in (@) + 1");
                }
                let steps = parser.parse_steps(allows_bare_name)?;
                Ok(Self::Values { from_root: next == b'$', steps })
            }
            b'+' | b'-' if !parser.text.get(parser.at + 1).is_some_and(u8::is_ascii_digit) => {
                parser.at += 1;
                parser.enter_nested()?;
                let inner = Self::parse_factor(parser)?;
                parser.leave_nested();
                Ok(if next == b'-' { Self::Negative(Box::new(inner)) } else { inner })
            }
            b'\'' | b'"' => {
                let text = parser.string()?.expect("a quote is next");
                let mut literal = JsonDocument::default();
                match literal.push(JsonToken::String(&text)) {
                    Ok(()) => Ok(Self::Literal(literal)),
                    Err(_) => parser.fail("a shorter string"),
                }
            }
            _ => Self::parse_call_or_literal(parser),
        }
    }

    /// Parses a function call or a JSON literal.
    fn parse_call_or_literal(parser: &mut PathParser<'_>) -> Result<Self, PathError> {
        let rest = &parser.text[parser.at.min(parser.text.len())..];
        let is_name_byte = |byte: &&u8| byte.is_ascii_alphanumeric() || **byte == b'_';
        let len = rest.iter().take_while(is_name_byte).count();
        if rest.get(len) == Some(&b'(') {
            let Some(function) = FilterFunction::from_name(&rest[..len]) else {
                return parser.fail("a function that is known");
            };
            parser.at += len + 1;
            parser.enter_nested()?;
            let mut arguments = Vec::new();
            while !parser.skip(b")") {
                if !arguments.is_empty() && !parser.skip(b",") {
                    return parser.fail(", or )");
                }
                arguments.push(Self::parse_sum(parser)?);
            }
            parser.leave_nested();
            return Ok(Self::Call(function, arguments));
        }
        let end = literal_len(rest);
        match parse(&rest[..end]) {
            Ok(literal) => {
                parser.at += end;
                Ok(Self::Literal(literal))
            }
            Err(_) => parser.fail("a path, a literal or a function"),
        }
    }

    /// Whether it is true for a value.
    pub(super) fn is_true<'d>(&'d self, eval: &mut PathEvaluator<'d>, value: JsonRef<'d>) -> bool {
        match self.evaluate(eval, value) {
            FilterValue::Nothing => false,
            FilterValue::Bool(flag) => flag,
            FilterValue::JsonList(matched) => !matched.is_empty(),
            FilterValue::Json(json) => json.token() != JsonToken::Bool(false),
            _ => true,
        }
    }

    /// Evaluates it for a value.
    pub(super) fn evaluate<'d>(
        &'d self,
        eval: &mut PathEvaluator<'d>,
        value: JsonRef<'d>,
    ) -> FilterValue<'d> {
        if !eval.spend(1) {
            return FilterValue::Nothing;
        }
        match self {
            Self::Values { from_root, steps } => {
                let from = if *from_root { eval.root } else { value };
                FilterValue::JsonList(eval.select(from, steps))
            }
            Self::Literal(literal) => FilterValue::Json(literal.root()),
            Self::Call(function, arguments) => function.call(arguments, eval, value),
            Self::Negative(inner) => match inner.evaluate(eval, value).single() {
                FilterValue::Integer(number) => {
                    number.checked_neg().map_or(FilterValue::Nothing, FilterValue::Integer)
                }
                FilterValue::Float(number) => FilterValue::Float(-number),
                _ => FilterValue::Nothing,
            },
            Self::Arithmetic(operator, operands) => {
                let [a, b] = [0, 1].map(|side| operands[side].evaluate(eval, value).single());
                calculate(*operator, &a, &b).unwrap_or(FilterValue::Nothing)
            }
            Self::Comparison { relation, operands, pattern } => {
                let [a, b] = [0, 1].map(|side| operands[side].evaluate(eval, value).single());
                let relation = RELATIONS[usize::from(*relation)].1;
                FilterValue::Bool(compare(relation, &a, &b, pattern.as_ref(), eval))
            }
            Self::Not(inner) => FilterValue::Bool(!inner.is_true(eval, value)),
            Self::And(all) => {
                FilterValue::Bool(all.iter().all(|operand| operand.is_true(eval, value)))
            }
            Self::Or(all) => {
                FilterValue::Bool(all.iter().any(|operand| operand.is_true(eval, value)))
            }
        }
    }
}

/// Whether the text after `@` or `$` begins with an operator, which would be taken for a name or a
/// wildcard. It is one only if an operand follows, so `@-id` is a member.
fn starts_with_arithmetic(text: &[u8]) -> bool {
    let [sign @ (b'+' | b'-' | b'*' | b'/' | b'%'), rest @ ..] = text else { return false };
    match rest.trim_ascii_start() {
        // `@* + 1` adds to the only child.
        [b'+' | b'-', b' ', ..] => *sign != b'*',
        rest => matches!(rest, [b'0'..=b'9' | b'+' | b'-' | b'(' | b'@' | b'$', ..]),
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
fn peek_relation(parser: &mut PathParser<'_>) -> Option<usize> {
    parser.skip(b"");
    let rest = &parser.text[parser.at.min(parser.text.len())..];
    RELATIONS.iter().position(|(word, _)| {
        let next_byte = rest.get(word.len());
        let is_letters = word.as_bytes()[0].is_ascii_alphabetic();
        let ends =
            !is_letters || !next_byte.is_some_and(|b| b.is_ascii_alphanumeric() || *b == b'_');
        rest.starts_with(word.as_bytes()) && ends
    })
}

fn relation(parser: &mut PathParser<'_>) -> Option<usize> {
    let found = peek_relation(parser)?;
    parser.at += RELATIONS[found].0.len();
    Some(found)
}

fn operator(parser: &mut PathParser<'_>, operators: &[u8]) -> Option<u8> {
    parser.skip(b"");
    let operator = parser.text.get(parser.at).copied().filter(|byte| operators.contains(byte))?;
    parser.at += 1;
    Some(operator)
}

/// Applies an arithmetic operator. `None` if there is no result.
fn calculate<'d>(
    operator: u8,
    a: &FilterValue<'d>,
    b: &FilterValue<'d>,
) -> Option<FilterValue<'d>> {
    if let (FilterValue::Integer(a), FilterValue::Integer(b)) = (a, b) {
        let whole = match operator {
            b'+' => a.checked_add(*b),
            b'-' => a.checked_sub(*b),
            b'*' => a.checked_mul(*b),
            b'%' => return a.checked_rem(*b).map(FilterValue::Integer),
            _ => None,
        };
        if let Some(whole) = whole {
            return Some(FilterValue::Integer(whole));
        }
    }
    let (a, b) = (a.number()?, b.number()?);
    let result = match operator {
        b'+' => a + b,
        b'-' => a - b,
        b'*' => a * b,
        b'/' => a / b,
        _ => a % b,
    };
    result.is_finite().then_some(FilterValue::Float(result))
}

fn compare<'d>(
    relation: FilterOp,
    a: &FilterValue<'d>,
    b: &FilterValue<'d>,
    pattern: Option<&Regex>,
    eval: &mut PathEvaluator<'d>,
) -> bool {
    let order = || a.compare(b);
    let mut any = |all: JsonRef<'d>, is_match: &dyn Fn(JsonRef<'d>) -> bool| {
        if eval.budget == 0 {
            return false;
        }
        let mut walked = 0;
        let found = all.children().inspect(|_| walked += 1).any(|(_, value)| is_match(value));
        eval.spend(1 + walked / SKIPPED_PER_STEP);
        found
    };
    let mut among = |value: JsonRef<'d>, all| any(all, &|other| other.equals(value));
    let arrays = a.array().zip(b.array());
    match relation {
        FilterOp::Equal => a.equals(b),
        FilterOp::NotEqual => !a.equals(b),
        FilterOp::Greater => order() == Some(Ordering::Greater),
        FilterOp::Less => order() == Some(Ordering::Less),
        FilterOp::GreaterOrEqual => order().is_some_and(Ordering::is_ge),
        FilterOp::LessOrEqual => order().is_some_and(Ordering::is_le),
        FilterOp::Matches => matches(a, b, pattern, eval),
        FilterOp::In | FilterOp::NotIn => {
            let is_match = |other| FilterValue::Json(other).single().equals(a);
            (relation == FilterOp::In) == b.array().is_some_and(|array| any(array, &is_match))
        }
        FilterOp::SubsetOf => {
            arrays.is_some_and(|(a, b)| a.children().all(|(_, value)| among(value, b)))
        }
        FilterOp::AnyOf => {
            arrays.is_some_and(|(a, b)| a.children().any(|(_, value)| among(value, b)))
        }
        FilterOp::NoneOf => {
            arrays.is_some_and(|(a, b)| !a.children().any(|(_, value)| among(value, b)))
        }
        FilterOp::SizeOf => {
            size(a).is_some_and(|size| b.number().is_some_and(|b| b.trunc() == size as f64))
        }
        FilterOp::Empty => {
            size(a).is_some_and(|size| matches!(b, FilterValue::Bool(flag) if *flag == (size == 0)))
        }
    }
}

/// The number of elements of an array, or of characters of a string.
fn size(value: &FilterValue<'_>) -> Option<usize> {
    match value {
        FilterValue::Text(text) => Some(String::from_utf8_lossy(text).chars().count()),
        _ => value.array().map(JsonRef::len),
    }
}

/// Whether a regex matches anywhere in a text.
pub(super) fn matches(
    text: &FilterValue<'_>,
    pattern: &FilterValue<'_>,
    compiled: Option<&Regex>,
    eval: &mut PathEvaluator<'_>,
) -> bool {
    let (FilterValue::Text(text), FilterValue::Text(pattern)) = (text, pattern) else {
        return false;
    };
    eval.spend(text.len() as u64 / BYTES_PER_STEP);
    if let Some(compiled) = compiled {
        return compiled.is_match(text);
    }
    if eval.pattern.as_ref().is_none_or(|(known, _)| known != pattern) {
        eval.spend(REGEX_COMPILE_STEPS);
        let compiled = std::str::from_utf8(pattern).ok().and_then(compile);
        eval.pattern = Some((pattern.clone(), compiled));
    }
    let compiled = eval.pattern.as_ref().and_then(|(_, compiled)| compiled.as_ref());
    compiled.is_some_and(|compiled| compiled.is_match(text))
}

/// Compiles a regex, if it is valid and not too large.
fn compile(pattern: &str) -> Option<Regex> {
    if pattern.len() > PATTERN_TEXT_MAX {
        return None;
    }
    RegexBuilder::new(pattern)
        .size_limit(REGEX_BYTES_MAX)
        .nest_limit(PATTERN_DEPTH_MAX)
        .build()
        .ok()
}
