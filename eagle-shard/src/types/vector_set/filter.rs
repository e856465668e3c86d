//! The expressions of `VSIM ... FILTER`, such as `.year > 2000 and "b" in .tags`.
//!
//! An expression is compiled by precedence climbing into steps for a stack machine. An element
//! matches if it has all the fields that are named, and the result is true.

use std::borrow::Cow;

use smallvec::SmallVec;

use super::attributes::{FilterValue, ValueScanner};

/// These bound the work for each element, and the parser's stack.
const BYTES_MAX: usize = 64 << 10;
const STEPS_MAX: usize = 4096;
const DEPTH_MAX: usize = 128;
/// The most of an expression that an error repeats.
const QUOTED_BYTES_MAX: usize = 128;

type BinaryOperator = fn(&FilterValue<'_>, &FilterValue<'_>) -> f64;

const POWER_PRECEDENCE: u8 = 5;
/// Each with its precedence, and before those that it begins with.
const OPERATORS: [(&str, u8, BinaryOperator); 17] = [
    ("or", 0, |a, b| (a.is_true() || b.is_true()).into()),
    ("||", 0, |a, b| (a.is_true() || b.is_true()).into()),
    ("and", 1, |a, b| (a.is_true() && b.is_true()).into()),
    ("&&", 1, |a, b| (a.is_true() && b.is_true()).into()),
    ("==", 2, |a, b| a.equals(b).into()),
    ("!=", 2, |a, b| (!a.equals(b)).into()),
    ("<=", 2, |a, b| (a.number() <= b.number()).into()),
    (">=", 2, |a, b| (a.number() >= b.number()).into()),
    ("<", 2, |a, b| (a.number() < b.number()).into()),
    (">", 2, |a, b| (a.number() > b.number()).into()),
    ("in", 2, |a, b| a.is_in(b).into()),
    ("+", 3, |a, b| a.number() + b.number()),
    ("-", 3, |a, b| a.number() - b.number()),
    ("**", POWER_PRECEDENCE, |a, b| a.number().powf(b.number())),
    ("*", 4, |a, b| a.number() * b.number()),
    ("/", 4, |a, b| a.number() / b.number()),
    ("%", 4, |a, b| a.number() % b.number()),
];

#[derive(Default)]
pub(super) struct AttributeFilter<'a> {
    fields: Vec<&'a [u8]>,
    steps: Vec<FilterStep<'a>>,
    /// Each counts as a step.
    list_items: usize,
    is_too_complex: bool,
}

enum FilterStep<'a> {
    Constant(FilterValue<'a>),
    /// By its position in the filter's fields.
    Field(usize),
    Not,
    Binary(BinaryOperator),
}

impl<'a> AttributeFilter<'a> {
    /// The error is a reply.
    pub(super) fn parse(text: &'a [u8]) -> Result<Self, Vec<u8>> {
        let mut filter = Self { is_too_complex: text.len() > BYTES_MAX, ..Self::default() };
        let mut input = ValueScanner(text);
        if filter.expression(&mut input, 0, 0).is_some() && input.peek().is_none() {
            return Ok(filter);
        } else if filter.is_too_complex {
            return Err(b"ERR FILTER expression is too long or too deeply nested".to_vec());
        }
        let near = if input.0.is_empty() { text } else { input.0 };
        let near = &near[..near.len().min(QUOTED_BYTES_MAX)];
        Err([b"ERR syntax error in FILTER expression near: ", near].concat())
    }

    pub(super) fn matches(&self, attributes: &[u8]) -> bool {
        !attributes.is_empty() && self.evaluate(attributes) == Some(true)
    }

    fn evaluate(&self, attributes: &[u8]) -> Option<bool> {
        let fields = self.fields.iter().map(|name| ValueScanner(attributes).field(name));
        let fields: SmallVec<_, 4> = fields.collect::<Option<_>>()?;
        let mut stack = SmallVec::<Cow<'_, FilterValue<'_>>, 8>::new();
        let number = |number| Cow::Owned(FilterValue::Number(number));
        for step in &self.steps {
            let value = match step {
                FilterStep::Constant(value) => Cow::Borrowed(value),
                FilterStep::Field(at) => Cow::Borrowed(&fields[*at]),
                FilterStep::Not => number((!stack.pop()?.is_true()).into()),
                FilterStep::Binary(operator) => {
                    let (right, left) = (stack.pop()?, stack.pop()?);
                    number(operator(&left, &right))
                }
            };
            stack.push(value);
        }
        stack.pop().map(|result| result.is_true())
    }

    /// Compiles operands with the operators of at least this precedence between them.
    fn expression(
        &mut self,
        input: &mut ValueScanner<'a>,
        precedence_min: u8,
        depth: usize,
    ) -> Option<()> {
        self.operand(input, depth)?;
        loop {
            let mut after = *input;
            let next = OPERATORS.iter().find(|(token, ..)| after.take(token).is_some());
            let Some(&(_, precedence, operator)) = next.filter(|next| next.1 >= precedence_min)
            else {
                return Some(());
            };
            *input = after;
            // Only powers group from the right.
            self.expression(input, (precedence + 1).min(POWER_PRECEDENCE), depth + 1)?;
            self.steps.push(FilterStep::Binary(operator));
        }
    }

    fn operand(&mut self, input: &mut ValueScanner<'a>, depth: usize) -> Option<()> {
        self.is_too_complex |= depth > DEPTH_MAX;
        let step = if self.is_too_complex {
            return None;
        } else if input.take("(").is_some() {
            self.expression(input, 0, depth + 1)?;
            return input.take(")");
        } else if input.take("!").or_else(|| input.take("not")).is_some() {
            self.operand(input, depth + 1)?;
            FilterStep::Not
        } else if input.take(".").is_some() {
            let is_in_name = |byte: &&u8| byte.is_ascii_alphanumeric() || b"_-".contains(byte);
            let name = input.0.split_off(..input.0.iter().take_while(is_in_name).count())?;
            FilterStep::Field(self.fields.iter().position(|known| *known == name).unwrap_or_else(
                || {
                    self.fields.push(name);
                    self.fields.len() - 1
                },
            ))
        } else {
            FilterStep::Constant(input.value()?)
        };
        if let FilterStep::Constant(FilterValue::List(items)) = &step {
            self.list_items += items.len();
        }
        self.steps.push(step);
        self.is_too_complex = self.steps.len() + self.list_items > STEPS_MAX;
        (!self.is_too_complex).then_some(())
    }
}
