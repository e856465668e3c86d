//! Parses and evaluates the expressions of `APPLY` and `FILTER`: `@price * 2`, `startswith(@name,
//! 'a') && !exists(@end)`.
//!
//! A property that a row lacks is null. Arithmetic with null is null, and an ordering comparison
//! with it is false.

use std::cmp::Ordering;

use super::{function::ExprFunction, row_value::RowValue};
use crate::search::error::ExpressionError;

/// The maximum nesting depth. A chain of operators is one level, however long.
const DEPTH_MAX: usize = 64;
/// The maximum total bytes of the expressions of a request. Their trees take up to 30 times as
/// much.
pub(crate) const EXPRESSION_BYTES_MAX: usize = 4 << 20;

/// A parsed expression.
#[derive(Clone, Debug)]
pub(crate) struct RowExpression {
    root: ExprNode,
    /// The length of its source text.
    pub(crate) text_len: usize,
}

/// The arguments of a function exceed [`ExprFunction::argument_bytes_max`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValueTooLarge;

#[derive(Clone, Debug)]
enum ExprNode {
    Constant(RowValue),
    /// `@name`
    Property(Vec<u8>),
    Not(Box<ExprNode>),
    /// An operand, and the operations that are applied to it from left to right.
    Chain(Box<ExprNode>, Vec<(BinaryOp, ExprNode)>),
    Call(&'static ExprFunction, Vec<ExprNode>),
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

impl RowExpression {
    /// Parses an expression of a request.
    pub(crate) fn parse(text: &[u8]) -> Result<Self, ExpressionError> {
        if text.len() > EXPRESSION_BYTES_MAX {
            return Err(ExpressionError::TooLong { max: EXPRESSION_BYTES_MAX });
        }
        Self::parse_stored(text)
    }

    /// Parses an expression of any length, because earlier releases stored such expressions.
    pub(crate) fn parse_stored(text: &[u8]) -> Result<Self, ExpressionError> {
        let mut parser = ExprParser { text, at: 0, depth: 0 };
        let root = parser.parse_binary(1)?;
        parser.skip_whitespace();
        if parser.at < text.len() {
            return Err(parser.error());
        }
        Ok(Self { root, text_len: text.len() })
    }

    /// Evaluates the expression for a row.
    pub(crate) fn evaluate(
        &self,
        property: &dyn Fn(&[u8]) -> RowValue,
    ) -> Result<RowValue, ValueTooLarge> {
        self.root.evaluate(property)
    }

    /// Adds the names of the properties that it reads.
    pub(crate) fn collect_properties<'e>(&'e self, names: &mut Vec<&'e [u8]>) {
        self.root.collect_properties(names);
    }
}

impl ExprNode {
    fn evaluate(&self, property: &dyn Fn(&[u8]) -> RowValue) -> Result<RowValue, ValueTooLarge> {
        Ok(match self {
            Self::Constant(constant) => constant.clone(),
            Self::Property(name) => property(name),
            Self::Not(operand) => bool_value(!operand.evaluate(property)?.is_true()),
            Self::Call(function, arguments) => {
                let mut values = Vec::with_capacity(arguments.len());
                let mut bytes_left = function.argument_bytes_max;
                for argument in arguments {
                    let value = argument.evaluate(property)?;
                    bytes_left =
                        bytes_left.checked_sub(value.memory_bytes()).ok_or(ValueTooLarge)?;
                    values.push(value);
                }
                (function.run)(&values)
            }
            Self::Chain(first, operations) => {
                let mut result = first.evaluate(property)?;
                for (operator, operand) in operations {
                    result = match operator {
                        BinaryOp::Or if result.is_true() => bool_value(true),
                        BinaryOp::And if !result.is_true() => bool_value(false),
                        _ => apply_operator(*operator, &result, &operand.evaluate(property)?),
                    };
                }
                result
            }
        })
    }

    fn collect_properties<'e>(&'e self, names: &mut Vec<&'e [u8]>) {
        match self {
            Self::Constant(_) => {}
            Self::Property(name) => names.push(name),
            Self::Not(operand) => operand.collect_properties(names),
            Self::Chain(first, operations) => {
                first.collect_properties(names);
                operations.iter().for_each(|(_, operand)| operand.collect_properties(names));
            }
            Self::Call(_, arguments) => {
                arguments.iter().for_each(|argument| argument.collect_properties(names));
            }
        }
    }
}

pub(crate) fn bool_value(is_true: bool) -> RowValue {
    RowValue::Number(f64::from(u8::from(is_true)))
}

fn apply_operator(operator: BinaryOp, one: &RowValue, other: &RowValue) -> RowValue {
    let order = || {
        let is_null = *one == RowValue::Null || *other == RowValue::Null;
        (!is_null).then(|| one.compare(other))
    };
    let numbers = |operation: fn(f64, f64) -> f64| match (one.number(), other.number()) {
        (Some(one), Some(other)) => RowValue::Number(operation(one, other)),
        _ => RowValue::Null,
    };
    match operator {
        BinaryOp::Or | BinaryOp::And => bool_value(other.is_true()),
        BinaryOp::Equal => bool_value(one.compare(other) == Ordering::Equal),
        BinaryOp::NotEqual => bool_value(one.compare(other) != Ordering::Equal),
        BinaryOp::Less => bool_value(order().is_some_and(Ordering::is_lt)),
        BinaryOp::LessOrEqual => bool_value(order().is_some_and(Ordering::is_le)),
        BinaryOp::Greater => bool_value(order().is_some_and(Ordering::is_gt)),
        BinaryOp::GreaterOrEqual => bool_value(order().is_some_and(Ordering::is_ge)),
        BinaryOp::Plus => numbers(|one, other| one + other),
        BinaryOp::Minus => numbers(|one, other| one - other),
        BinaryOp::Multiply => numbers(|one, other| one * other),
        BinaryOp::Divide => numbers(|one, other| one / other),
        BinaryOp::Modulo => numbers(|one, other| one % other),
        BinaryOp::Power => numbers(f64::powf),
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
            operations.push((operator, self.parse_binary(precedence + 1)?));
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
            return Ok(ExprNode::Not(Box::new(self.parse_binary(7)?)));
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
            return Ok(ExprNode::Chain(Box::new(zero), vec![(operator, self.parse_binary(7)?)]));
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
        let function = ExprFunction::from_name(&name)
            .ok_or_else(|| ExpressionError::UnknownFunction { name: display_name() })?;
        if !function.accepts_arity(arguments.len()) {
            return Err(ExpressionError::WrongArity { name: display_name() });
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
        assert_eq!(value("upper()"), "ERR Invalid arguments for function 'upper'");
        assert!(value(&"(".repeat(1000)).contains("too deeply"));
    }
}
