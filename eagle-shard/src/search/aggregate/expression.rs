//! Parses and evaluates the expressions of `APPLY` and `FILTER`: `@price * 2`, `startswith(@name,
//! 'a') && !exists(@end)`.
//!
//! A *property* is a named value of a row, written `@name`. In an aggregation, a missing property
//! or an operand of the wrong type is an error, as in Redis. The `FILTER` of an index has no client
//! to tell, so there both are null.

use std::{cell::Cell, cmp::Ordering, sync::Arc};

use super::{
    function::{ExprFunction, FORMAT_BYTES_MAX},
    row::ResultRow,
    row_value::RowValue,
};
use crate::search::error::{ExecutionError, ExpressionError};

/// The maximum nesting depth. A chain of operators is one level, however long.
const DEPTH_MAX: usize = 64;
/// The maximum total bytes of the expressions of a request. Their trees take up to 30 times as
/// much.
pub(crate) const EXPRESSION_BYTES_MAX: usize = 4 << 20;

/// A parsed expression.
#[derive(Clone, Debug)]
pub(crate) struct RowExpression {
    root: Arc<ExprNode>,
    /// The length of its source text.
    pub(crate) text_len: usize,
}

/// The properties that an expression reads.
struct ExprScope<'a> {
    property: &'a dyn Fn(&[u8]) -> Result<RowValue, ExecutionError>,
    /// An operand of the wrong type is an error.
    is_strict: bool,
}

#[derive(Clone, Debug)]
enum ExprNode {
    Constant(RowValue),
    /// `@name`
    Property(Vec<u8>),
    Not(Box<ExprNode>),
    /// An operand, and the operations that are applied to it from left to right.
    Chain(Box<ExprNode>, Vec<(BinaryOp, ExprNode)>),
    Call(&'static ExprFunction, Vec<ExprNode>),
    /// `exists(value)`, whose argument may be a missing property.
    Exists(Box<ExprNode>),
    /// `case(condition, then, else)`, which evaluates only one of the branches.
    Case(Box<[ExprNode; 3]>),
}

/// A binary operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BinaryOp {
    Or,
    And,
    Equal,
    NotEqual,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
    Plus,
    Minus,
    Multiply,
    Divide,
    Modulo,
    Power,
}

/// The operator symbols with their precedence. Longer symbols come first.
const OPERATORS: [(&str, BinaryOp, u8); 14] = [
    ("||", BinaryOp::Or, 1),
    ("&&", BinaryOp::And, 2),
    ("==", BinaryOp::Equal, 3),
    ("!=", BinaryOp::NotEqual, 3),
    ("<=", BinaryOp::LessOrEqual, 3),
    (">=", BinaryOp::GreaterOrEqual, 3),
    ("<", BinaryOp::Less, 3),
    (">", BinaryOp::Greater, 3),
    ("+", BinaryOp::Plus, 4),
    ("-", BinaryOp::Minus, 4),
    ("*", BinaryOp::Multiply, 5),
    ("/", BinaryOp::Divide, 5),
    ("%", BinaryOp::Modulo, 5),
    ("^", BinaryOp::Power, 6),
];
/// The precedence of the operand of `!`, which includes comparisons.
const NOT_PRECEDENCE: u8 = 3;
/// The precedence of the operand of a sign.
const SIGN_PRECEDENCE: u8 = 7;
/// A function of Redis that needs the terms that a document has matched.
const MATCHED_TERMS: &str = "matched_terms";

impl RowExpression {
    /// Parses an expression of a request.
    pub(crate) fn parse(text: &[u8]) -> Result<Self, ExpressionError> {
        if text.len() > EXPRESSION_BYTES_MAX {
            return Err(ExpressionError::TooLong { max: EXPRESSION_BYTES_MAX });
        }
        Self::parse_stored(text)
    }

    /// Parses the expression of an `APPLY` or `FILTER` stage.
    pub(super) fn parse_for_rows(text: &[u8]) -> Result<Self, ExpressionError> {
        let expression = Self::parse(text)?;
        match expression.root.calls(MATCHED_TERMS) {
            true => Err(ExpressionError::UnsupportedFunction { name: MATCHED_TERMS }),
            false => Ok(expression),
        }
    }

    /// Parses an expression of any length, because earlier releases stored such expressions.
    pub(crate) fn parse_stored(text: &[u8]) -> Result<Self, ExpressionError> {
        let mut parser = ExprParser { text, at: 0, depth: 0 };
        let root = parser.parse_binary(1)?;
        parser.skip_whitespace();
        if parser.at < text.len() {
            return Err(parser.error());
        }
        Ok(Self { root: Arc::new(root), text_len: text.len() })
    }

    /// Evaluates the filter of an index for a document.
    pub(crate) fn evaluate(
        &self,
        property: &dyn Fn(&[u8]) -> RowValue,
    ) -> Result<RowValue, ExecutionError> {
        self.root.evaluate(&ExprScope { property: &|name| Ok(property(name)), is_strict: false })
    }

    /// Evaluates it for a row. The properties that it reads may total `bytes_max` bytes, since each
    /// use is a copy.
    pub(super) fn evaluate_row(
        &self,
        row: &ResultRow,
        bytes_max: usize,
    ) -> Result<RowValue, ExecutionError> {
        let bytes_left = Cell::new(bytes_max);
        let property = |name: &[u8]| {
            let value = row.find(name);
            let value =
                value.ok_or_else(|| ExecutionError::MissingValue { name: name.to_vec() })?;
            let left = bytes_left.get().checked_sub(value.memory_bytes());
            bytes_left.set(left.ok_or(ExecutionError::OutOfMemory)?);
            Ok(value.clone())
        };
        self.root.evaluate(&ExprScope { property: &property, is_strict: true })
    }

    /// Adds the names of the properties that it reads.
    pub(crate) fn collect_properties<'e>(&'e self, names: &mut Vec<&'e [u8]>) {
        self.root.collect_properties(names);
    }
}

impl ExprNode {
    fn evaluate(&self, scope: &ExprScope<'_>) -> Result<RowValue, ExecutionError> {
        Ok(match self {
            Self::Constant(constant) => constant.clone(),
            Self::Property(name) => (scope.property)(name)?,
            Self::Not(operand) => bool_value(!operand.evaluate(scope)?.is_true()),
            Self::Exists(operand) => match (&**operand, operand.evaluate(scope)) {
                (Self::Property(_), Err(ExecutionError::MissingValue { .. })) => bool_value(false),
                (_, value) => bool_value(value? != RowValue::Null),
            },
            Self::Case(operands) => {
                let branch = if operands[0].evaluate(scope)?.is_true() { 1 } else { 2 };
                operands[branch].evaluate(scope)?
            }
            Self::Call(function, arguments) => call(function, arguments, scope)?,
            Self::Chain(first, operations) => {
                let mut result = first.evaluate(scope)?;
                for (operator, operand) in operations {
                    result = match operator {
                        BinaryOp::Or if result.is_true() => bool_value(true),
                        BinaryOp::And if !result.is_true() => bool_value(false),
                        _ => operator.apply(&result, &operand.evaluate(scope)?, scope.is_strict)?,
                    };
                }
                result
            }
        })
    }

    /// Visits this node and all below it.
    fn visit<'e>(&'e self, visitor: &mut dyn FnMut(&'e Self)) {
        visitor(self);
        match self {
            Self::Constant(_) | Self::Property(_) => {}
            Self::Not(operand) | Self::Exists(operand) => operand.visit(visitor),
            Self::Chain(first, operations) => {
                first.visit(visitor);
                operations.iter().for_each(|(_, operand)| operand.visit(visitor));
            }
            Self::Case(operands) => operands.iter().for_each(|operand| operand.visit(visitor)),
            Self::Call(_, operands) => operands.iter().for_each(|operand| operand.visit(visitor)),
        }
    }

    fn collect_properties<'e>(&'e self, names: &mut Vec<&'e [u8]>) {
        self.visit(&mut |node| {
            if let Self::Property(name) = node {
                names.push(name);
            }
        });
    }

    fn calls(&self, name: &str) -> bool {
        let mut is_called = false;
        self.visit(&mut |node| {
            is_called |= matches!(node, Self::Call(function, _) if function.name == name);
        });
        is_called
    }
}

fn call(
    function: &ExprFunction,
    arguments: &[ExprNode],
    scope: &ExprScope<'_>,
) -> Result<RowValue, ExecutionError> {
    let mut values = Vec::with_capacity(arguments.len());
    let mut bytes_left = function.argument_bytes_max;
    for (position, argument) in arguments.iter().enumerate() {
        let mut value = argument.evaluate(scope)?;
        let left = bytes_left.checked_sub(value.memory_bytes());
        bytes_left = left.ok_or(ExecutionError::FormatTooLarge { max: FORMAT_BYTES_MAX })?;
        if position < function.text_arguments && !matches!(value, RowValue::Text(_)) {
            if scope.is_strict {
                return Err(ExecutionError::NotAText { function: function.name, position });
            }
            value = RowValue::Text(value.text().into_owned());
        }
        values.push(value);
    }
    (function.run)(&values).or_else(|error| null_or_error(error, scope.is_strict))
}

fn null_or_error(error: ExecutionError, is_strict: bool) -> Result<RowValue, ExecutionError> {
    if is_strict { Err(error) } else { Ok(RowValue::Null) }
}

pub(crate) fn bool_value(is_true: bool) -> RowValue {
    RowValue::Number(f64::from(u8::from(is_true)))
}

/// The order of two operands. NaN has none, nor has null in the filter of an index.
fn order(
    one: &RowValue,
    other: &RowValue,
    is_strict: bool,
) -> Result<Option<Ordering>, ExecutionError> {
    use RowValue::{Null, Number, Text};
    Ok(match (one, other) {
        (Null, _) | (_, Null) => is_strict.then(|| (*one != Null).cmp(&(*other != Null))),
        (Number(number), _) | (_, Number(number)) if number.is_nan() => None,
        (Number(_), Text(text)) | (Text(text), Number(_))
            if is_strict && eagle_resp::parse_f64(text).is_none() =>
        {
            return Err(ExecutionError::not_a_number(text));
        }
        _ => Some(one.compare(other)),
    })
}

impl BinaryOp {
    fn apply(
        self,
        one: &RowValue,
        other: &RowValue,
        is_strict: bool,
    ) -> Result<RowValue, ExecutionError> {
        let ordered = |test: fn(Ordering) -> bool| {
            order(one, other, is_strict).map(|order| bool_value(order.is_some_and(test)))
        };
        let numbers = |operation: fn(f64, f64) -> f64| match (one.number(), other.number()) {
            (Some(one), Some(other)) => Ok(RowValue::Number(operation(one, other))),
            _ => null_or_error(ExecutionError::NonNumericOperand, is_strict),
        };
        match self {
            Self::Or | Self::And => Ok(bool_value(other.is_true())),
            Self::Equal => Ok(bool_value(one.compare(other).is_eq())),
            Self::NotEqual => Ok(bool_value(one.compare(other).is_ne())),
            Self::Less => ordered(Ordering::is_lt),
            Self::LessOrEqual => ordered(Ordering::is_le),
            Self::Greater => ordered(Ordering::is_gt),
            Self::GreaterOrEqual => ordered(Ordering::is_ge),
            Self::Plus => numbers(|one, other| one + other),
            Self::Minus => numbers(|one, other| one - other),
            Self::Multiply => numbers(|one, other| one * other),
            Self::Divide => numbers(|one, other| one / other),
            Self::Modulo => numbers(|one, other| one % other),
            Self::Power => numbers(f64::powf),
        }
    }
}

struct ExprParser<'a> {
    text: &'a [u8],
    at: usize,
    depth: usize,
}

impl ExprParser<'_> {
    fn error(&self) -> ExpressionError {
        let end = self.text.len().min(self.at + 20);
        let near = String::from_utf8_lossy(&self.text[self.at.min(end)..end]);
        ExpressionError::Syntax { offset: self.at, near: near.into_owned() }
    }

    fn skip_whitespace(&mut self) {
        while self.text.get(self.at).is_some_and(u8::is_ascii_whitespace) {
            self.at += 1;
        }
    }

    fn accept(&mut self, symbol: &str) -> bool {
        self.skip_whitespace();
        let is_next = self.text[self.at..].starts_with(symbol.as_bytes());
        self.at += if is_next { symbol.len() } else { 0 };
        is_next
    }

    fn operator(&mut self, min_precedence: u8) -> Option<(BinaryOp, u8)> {
        self.skip_whitespace();
        let rest = &self.text[self.at..];
        let (symbol, operator, precedence) =
            OPERATORS.iter().find(|(symbol, ..)| rest.starts_with(symbol.as_bytes()))?;
        if *precedence < min_precedence {
            return None;
        }
        self.at += symbol.len();
        Some((*operator, *precedence))
    }

    /// Parses operations of at least this precedence.
    fn parse_binary(&mut self, min_precedence: u8) -> Result<ExprNode, ExpressionError> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err(ExpressionError::TooDeep);
        }
        let (first, mut operations) = (self.operand()?, Vec::new());
        while let Some((operator, precedence)) = self.operator(min_precedence) {
            // `^` groups from the right, and the others from the left.
            let is_left = operator != BinaryOp::Power;
            operations.push((operator, self.parse_binary(precedence + u8::from(is_left))?));
        }
        self.depth -= 1;
        operations.shrink_to_fit();
        Ok(if operations.is_empty() { first } else { ExprNode::Chain(Box::new(first), operations) })
    }

    fn operand(&mut self) -> Result<ExprNode, ExpressionError> {
        if self.accept("(") {
            let inner = self.parse_binary(1)?;
            return if self.accept(")") { Ok(inner) } else { Err(self.error()) };
        }
        if self.accept("!") {
            return Ok(ExprNode::Not(Box::new(self.parse_binary(NOT_PRECEDENCE)?)));
        }
        match self.text.get(self.at) {
            Some(b'@') => {
                self.at += 1;
                Ok(ExprNode::Property(self.name()?))
            }
            Some(quote @ (b'"' | b'\'')) => self.parse_string(*quote),
            Some(b'0'..=b'9' | b'.' | b'-' | b'+') => self.number(),
            Some(byte) if byte.is_ascii_alphabetic() || *byte == b'_' => self.parse_call(),
            _ => Err(self.error()),
        }
    }

    fn name(&mut self) -> Result<Vec<u8>, ExpressionError> {
        let mut name = Vec::new();
        while let Some(byte) = self.text.get(self.at) {
            match (byte, self.text.get(self.at + 1)) {
                (b'\\', Some(escaped)) => {
                    name.push(*escaped);
                    self.at += 1;
                }
                _ if byte.is_ascii_alphanumeric() || !byte.is_ascii() || *byte == b'_' => {
                    name.push(*byte);
                }
                _ => break,
            }
            self.at += 1;
        }
        if name.is_empty() { Err(self.error()) } else { Ok(name) }
    }

    fn parse_string(&mut self, quote: u8) -> Result<ExprNode, ExpressionError> {
        let (mut text, begin) = (Vec::new(), self.at);
        loop {
            self.at += 1;
            match self.text.get(self.at) {
                None => {
                    self.at = begin;
                    return Err(self.error());
                }
                Some(byte) if *byte == quote => break,
                Some(b'\\') => {
                    self.at += 1;
                    text.push(match self.text.get(self.at) {
                        Some(b'n') => b'\n',
                        Some(b't') => b'\t',
                        Some(byte) => *byte,
                        None => return Err(self.error()),
                    });
                }
                Some(byte) => text.push(*byte),
            }
        }
        self.at += 1;
        Ok(ExprNode::Constant(RowValue::Text(text)))
    }

    fn number(&mut self) -> Result<ExprNode, ExpressionError> {
        let rest = &self.text[self.at..];
        let sign = usize::from(matches!(rest.first(), Some(b'-' | b'+')));
        if rest.get(sign).is_some_and(|byte| !byte.is_ascii_digit() && *byte != b'.') {
            // A unary sign before something other than a number.
            let is_minus = rest[0] == b'-';
            self.at += 1;
            let zero = ExprNode::Constant(RowValue::Number(0.0));
            let operator = if is_minus { BinaryOp::Minus } else { BinaryOp::Plus };
            return Ok(ExprNode::Chain(
                Box::new(zero),
                vec![(operator, self.parse_binary(SIGN_PRECEDENCE)?)],
            ));
        }
        let mut len = sign;
        while let Some(byte) = rest.get(len) {
            let is_exponent = matches!(byte, b'-' | b'+') && matches!(rest[len - 1], b'e' | b'E');
            if !(byte.is_ascii_digit() || matches!(byte, b'.' | b'e' | b'E') || is_exponent) {
                break;
            }
            len += 1;
        }
        let digits = std::str::from_utf8(&rest[..len]).ok().and_then(|text| text.parse().ok());
        let number = digits.ok_or_else(|| self.error())?;
        self.at += len;
        Ok(ExprNode::Constant(RowValue::Number(number)))
    }

    fn parse_call(&mut self) -> Result<ExprNode, ExpressionError> {
        let name = self.name()?;
        if name.eq_ignore_ascii_case(b"NULL") {
            return Ok(ExprNode::Constant(RowValue::Null));
        }
        if name.eq_ignore_ascii_case(b"inf") {
            return Ok(ExprNode::Constant(RowValue::Number(f64::INFINITY)));
        }
        let display_name = || String::from_utf8_lossy(&name).into_owned();
        if !self.accept("(") {
            return Err(self.error());
        }
        let mut arguments = Vec::new();
        while !self.accept(")") {
            if !arguments.is_empty() && !self.accept(",") {
                return Err(self.error());
            }
            arguments.push(self.parse_binary(1)?);
        }
        let count = arguments.len();
        let wrong_arity =
            |arity| ExpressionError::WrongArity { name: display_name(), arity, count };
        if name.eq_ignore_ascii_case(b"exists") {
            let [operand] =
                <[ExprNode; 1]>::try_from(arguments).map_err(|_| wrong_arity([1, 1]))?;
            return Ok(ExprNode::Exists(Box::new(operand)));
        }
        if name.eq_ignore_ascii_case(b"case") {
            return arguments.try_into().map(ExprNode::Case).map_err(|_| wrong_arity([3, 3]));
        }
        let function = ExprFunction::from_name(&name)
            .ok_or_else(|| ExpressionError::UnknownFunction { name: display_name() })?;
        if !(function.arity[0]..=function.arity[1]).contains(&count) {
            return Err(wrong_arity(function.arity));
        }
        Ok(ExprNode::Call(function, arguments))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> String {
        let row = |name: &[u8]| match name {
            b"price" => RowValue::Number(20.0),
            b"name" => RowValue::Text(b"eagle".to_vec()),
            _ => RowValue::Null,
        };
        let expression = RowExpression::parse(text.as_bytes());
        match expression {
            Ok(expression) => {
                String::from_utf8_lossy(&expression.evaluate(&row).unwrap().text()).into_owned()
            }
            Err(error) => error.to_string(),
        }
    }

    #[test]
    fn expressions_evaluate_with_usual_precedence() {
        // Precedence is as in other languages, and a missing property is null.
        for (text, expected) in [
            ("@price * 2 + 1", "41"),
            ("1 + @price * 2 ^ 2", "81"),
            ("10 - 3 - 2", "5"),
            ("2 ^ 3 ^ 2", "512"),
            ("!@price == 5", "1"),
            ("-inf < @price", "1"),
            ("strlen(@nothing)", "0"),
            ("-(@price) / 8", "-2.5"),
            ("@name == 'eagle' && @price < 21", "1"),
            ("!(@price > 15) || @nothing", "0"),
            ("@nothing < 5", "0"),
            ("@nothing + 5", ""),
            ("startswith(@name, 'ea')", "1"),
            ("exists(@nothing)", "0"),
            ("upper(substr(@name, 1, 2))", "AG"),
            ("format('%s: %s%%', @name, @price)", "eagle: 20%"),
        ] {
            assert_eq!(value(text), expected, "{text}");
        }
    }

    #[test]
    fn syntax_errors_name_their_cause() {
        // An error names the offset, or the unknown function.
        assert!(value("@price +").contains("offset 8"));
        assert!(value("(1").contains("Syntax error"));
        assert_eq!(value("nosuch(1)"), "ERR Unknown function name 'nosuch'");
        assert_eq!(value("upper()"), "ERR Function 'upper' expects 1 arguments, but got 0");
        assert!(value(&"(".repeat(1000)).contains("too deeply"));
    }
}
