//! Parses and evaluates the expressions of `APPLY` and `FILTER`: `@price * 2`, `startswith(@name,
//! 'a') && !exists(@end)`.
//!
//! A property that a row lacks is null. Arithmetic with null is null, and an ordering comparison
//! with it is false.

use std::cmp::Ordering;

use super::{datum::Datum, function::Function};

/// The maximum nesting depth. A chain of operators is one level, however long.
const DEPTH_MAX: usize = 64;
/// The maximum total bytes of the expressions of a request. Their trees take up to 30 times as
/// much.
pub(crate) const TEXT_BYTES_MAX: usize = 4 << 20;
/// The error for exceeding that limit.
pub(crate) const TOO_LONG: &str = "ERR The expressions have more than 4194304 bytes";

/// A parsed expression.
#[derive(Clone, Debug)]
pub(crate) struct Expression {
    root: Node,
    /// The length of its source text.
    pub(crate) text_len: usize,
}

/// The arguments of a function exceed [`Function::argument_bytes_max`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValueTooLarge;

#[derive(Clone, Debug)]
enum Node {
    Constant(Datum),
    /// `@name`
    Property(Vec<u8>),
    Not(Box<Node>),
    /// An operand, and the operations that are applied to it from left to right.
    Chain(Box<Node>, Vec<(Operator, Node)>),
    Call(&'static Function, Vec<Node>),
}

/// A binary operator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operator {
    Or,
    And,
    Equal,
    Unequal,
    Less,
    AtMost,
    More,
    AtLeast,
    Plus,
    Minus,
    Times,
    By,
    Modulo,
    Power,
}

/// The operator symbols with their precedence. Longer symbols come first.
const OPERATORS: [(&str, Operator, u8); 14] = [
    ("||", Operator::Or, 1),
    ("&&", Operator::And, 2),
    ("==", Operator::Equal, 3),
    ("!=", Operator::Unequal, 3),
    ("<=", Operator::AtMost, 3),
    (">=", Operator::AtLeast, 3),
    ("<", Operator::Less, 3),
    (">", Operator::More, 3),
    ("+", Operator::Plus, 4),
    ("-", Operator::Minus, 4),
    ("*", Operator::Times, 5),
    ("/", Operator::By, 5),
    ("%", Operator::Modulo, 5),
    ("^", Operator::Power, 6),
];

impl Expression {
    /// Parses an expression of a request.
    pub(crate) fn parse(text: &[u8]) -> Result<Self, String> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(TOO_LONG.to_owned());
        }
        Self::parse_stored(text)
    }

    /// Parses an expression of any length, because earlier releases stored such expressions.
    pub(crate) fn parse_stored(text: &[u8]) -> Result<Self, String> {
        let mut reader = ExpressionReader { text, at: 0, depth: 0 };
        let root = reader.operation(1)?;
        reader.skip();
        if reader.at < text.len() {
            return Err(reader.error());
        }
        Ok(Self { root, text_len: text.len() })
    }

    /// Evaluates the expression for a row.
    pub(crate) fn value(&self, property: &dyn Fn(&[u8]) -> Datum) -> Result<Datum, ValueTooLarge> {
        self.root.value(property)
    }

    /// Adds the names of the properties that it reads.
    pub(crate) fn properties<'e>(&'e self, names: &mut Vec<&'e [u8]>) {
        self.root.properties(names);
    }
}

impl Node {
    fn value(&self, property: &dyn Fn(&[u8]) -> Datum) -> Result<Datum, ValueTooLarge> {
        Ok(match self {
            Self::Constant(datum) => datum.clone(),
            Self::Property(name) => property(name),
            Self::Not(operand) => truth(!operand.value(property)?.is_true()),
            Self::Call(function, arguments) => {
                let mut values = Vec::with_capacity(arguments.len());
                let mut bytes_left = function.argument_bytes_max;
                for argument in arguments {
                    let value = argument.value(property)?;
                    bytes_left = bytes_left.checked_sub(value.bytes()).ok_or(ValueTooLarge)?;
                    values.push(value);
                }
                (function.run)(&values)
            }
            Self::Chain(first, operations) => {
                let mut result = first.value(property)?;
                for (operator, operand) in operations {
                    result = match operator {
                        Operator::Or if result.is_true() => truth(true),
                        Operator::And if !result.is_true() => truth(false),
                        _ => operate(*operator, &result, &operand.value(property)?),
                    };
                }
                result
            }
        })
    }

    fn properties<'e>(&'e self, names: &mut Vec<&'e [u8]>) {
        match self {
            Self::Constant(_) => {}
            Self::Property(name) => names.push(name),
            Self::Not(operand) => operand.properties(names),
            Self::Chain(first, operations) => {
                first.properties(names);
                operations.iter().for_each(|(_, operand)| operand.properties(names));
            }
            Self::Call(_, arguments) => {
                arguments.iter().for_each(|argument| argument.properties(names));
            }
        }
    }
}

pub(crate) fn truth(is_true: bool) -> Datum {
    Datum::Number(f64::from(u8::from(is_true)))
}

fn operate(operator: Operator, one: &Datum, other: &Datum) -> Datum {
    let order = || {
        let is_null = *one == Datum::Null || *other == Datum::Null;
        (!is_null).then(|| one.compare(other))
    };
    let numbers = |of: fn(f64, f64) -> f64| match (one.number(), other.number()) {
        (Some(one), Some(other)) => Datum::Number(of(one, other)),
        _ => Datum::Null,
    };
    match operator {
        Operator::Or | Operator::And => truth(other.is_true()),
        Operator::Equal => truth(one.compare(other) == Ordering::Equal),
        Operator::Unequal => truth(one.compare(other) != Ordering::Equal),
        Operator::Less => truth(order().is_some_and(Ordering::is_lt)),
        Operator::AtMost => truth(order().is_some_and(Ordering::is_le)),
        Operator::More => truth(order().is_some_and(Ordering::is_gt)),
        Operator::AtLeast => truth(order().is_some_and(Ordering::is_ge)),
        Operator::Plus => numbers(|one, other| one + other),
        Operator::Minus => numbers(|one, other| one - other),
        Operator::Times => numbers(|one, other| one * other),
        Operator::By => numbers(|one, other| one / other),
        Operator::Modulo => numbers(|one, other| one % other),
        Operator::Power => numbers(f64::powf),
    }
}

struct ExpressionReader<'a> {
    text: &'a [u8],
    at: usize,
    depth: usize,
}

impl ExpressionReader<'_> {
    fn error(&self) -> String {
        let end = self.text.len().min(self.at + 20);
        let near = String::from_utf8_lossy(&self.text[self.at.min(end)..end]);
        format!("ERR Syntax error in expression at offset {} near '{near}'", self.at)
    }

    fn skip(&mut self) {
        while self.text.get(self.at).is_some_and(u8::is_ascii_whitespace) {
            self.at += 1;
        }
    }

    fn takes(&mut self, word: &str) -> bool {
        self.skip();
        let is_next = self.text[self.at..].starts_with(word.as_bytes());
        self.at += if is_next { word.len() } else { 0 };
        is_next
    }

    fn operator(&mut self, binding: u8) -> Option<(Operator, u8)> {
        self.skip();
        let rest = &self.text[self.at..];
        let (word, operator, strength) =
            OPERATORS.iter().find(|(word, ..)| rest.starts_with(word.as_bytes()))?;
        if *strength < binding {
            return None;
        }
        self.at += word.len();
        Some((*operator, *strength))
    }

    /// Parses operations of at least this precedence.
    fn operation(&mut self, binding: u8) -> Result<Node, String> {
        self.depth += 1;
        if self.depth > DEPTH_MAX {
            return Err("ERR The expression is nested too deeply".to_owned());
        }
        let (first, mut operations) = (self.operand()?, Vec::new());
        while let Some((operator, strength)) = self.operator(binding) {
            operations.push((operator, self.operation(strength + 1)?));
        }
        self.depth -= 1;
        operations.shrink_to_fit();
        Ok(if operations.is_empty() { first } else { Node::Chain(Box::new(first), operations) })
    }

    fn operand(&mut self) -> Result<Node, String> {
        if self.takes("(") {
            let inner = self.operation(1)?;
            return if self.takes(")") { Ok(inner) } else { Err(self.error()) };
        }
        if self.takes("!") {
            return Ok(Node::Not(Box::new(self.operation(7)?)));
        }
        match self.text.get(self.at) {
            Some(b'@') => {
                self.at += 1;
                Ok(Node::Property(self.name()?))
            }
            Some(quote @ (b'"' | b'\'')) => self.quoted(*quote),
            Some(b'0'..=b'9' | b'.' | b'-' | b'+') => self.number(),
            Some(byte) if byte.is_ascii_alphabetic() || *byte == b'_' => self.call(),
            _ => Err(self.error()),
        }
    }

    fn name(&mut self) -> Result<Vec<u8>, String> {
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

    fn quoted(&mut self, quote: u8) -> Result<Node, String> {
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
        Ok(Node::Constant(Datum::Text(text)))
    }

    fn number(&mut self) -> Result<Node, String> {
        let rest = &self.text[self.at..];
        let sign = usize::from(matches!(rest.first(), Some(b'-' | b'+')));
        if rest.get(sign).is_some_and(|byte| !byte.is_ascii_digit() && *byte != b'.') {
            // A unary sign before something other than a number.
            let is_minus = rest[0] == b'-';
            self.at += 1;
            let zero = Node::Constant(Datum::Number(0.0));
            let operator = if is_minus { Operator::Minus } else { Operator::Plus };
            return Ok(Node::Chain(Box::new(zero), vec![(operator, self.operation(7)?)]));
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
        Ok(Node::Constant(Datum::Number(number)))
    }

    fn call(&mut self) -> Result<Node, String> {
        let name = self.name()?;
        if name.eq_ignore_ascii_case(b"NULL") {
            return Ok(Node::Constant(Datum::Null));
        }
        let shown = String::from_utf8_lossy(&name).into_owned();
        if !self.takes("(") {
            return Err(self.error());
        }
        let mut arguments = Vec::new();
        while !self.takes(")") {
            if !arguments.is_empty() && !self.takes(",") {
                return Err(self.error());
            }
            arguments.push(self.operation(1)?);
        }
        let function =
            Function::named(&name).ok_or_else(|| format!("ERR Unknown function name '{shown}'"))?;
        if !function.takes(arguments.len()) {
            return Err(format!("ERR Invalid arguments for function '{shown}'"));
        }
        Ok(Node::Call(function, arguments))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &str) -> String {
        let row = |name: &[u8]| match name {
            b"price" => Datum::Number(20.0),
            b"name" => Datum::Text(b"eagle".to_vec()),
            _ => Datum::Null,
        };
        let expression = Expression::parse(text.as_bytes());
        match expression {
            Ok(expression) => {
                String::from_utf8_lossy(&expression.value(&row).unwrap().text()).into_owned()
            }
            Err(error) => error,
        }
    }

    #[test]
    fn expressions_have_values() {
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
    fn mistakes_are_named() {
        // An error names the offset, or the unknown function.
        assert!(value("@price +").contains("offset 8"));
        assert!(value("(1").contains("Syntax error"));
        assert_eq!(value("nosuch(1)"), "ERR Unknown function name 'nosuch'");
        assert_eq!(value("upper()"), "ERR Invalid arguments for function 'upper'");
        assert!(value(&"(".repeat(1000)).contains("too deeply"));
    }
}
