//! Functions in JSONPath filters: `length(@.tags) > 2`.
//!
//! `FilterValue::Nothing` is the result of an expression that cannot be evaluated. `single` reduces
//! the matches of a path to their only value, or to `Nothing`.

use super::{
    super::{JsonRef, path::PathEvaluator},
    BYTES_PER_STEP, FilterExpr, FilterValue, matches, size,
};

/// A function in a filter expression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FilterFunction {
    /// The number of elements, members or characters.
    Length,
    /// The number of matches of a path.
    Count,
    /// The only match of a path.
    Value,
    /// Whether a pattern matches all of a string.
    Match,
    /// Whether a pattern matches a part of a string.
    Search,
    /// Rounds up.
    Ceiling,
    /// Rounds down.
    Floor,
    /// The absolute value.
    Abs,
    /// Concatenates strings.
    Concat,
    /// The sum of the numbers in an array.
    Sum,
    /// Their minimum.
    Min,
    /// Their maximum.
    Max,
    /// Their mean.
    Avg,
    /// Their population standard deviation.
    Stddev,
    /// The first element of an array.
    First,
    /// The last element of an array.
    Last,
    /// The element of an array at an index.
    Index,
}

const NAMES: [(&str, FilterFunction); 17] = [
    ("length", FilterFunction::Length),
    ("count", FilterFunction::Count),
    ("value", FilterFunction::Value),
    ("match", FilterFunction::Match),
    ("search", FilterFunction::Search),
    ("ceiling", FilterFunction::Ceiling),
    ("floor", FilterFunction::Floor),
    ("abs", FilterFunction::Abs),
    ("concat", FilterFunction::Concat),
    ("sum", FilterFunction::Sum),
    ("min", FilterFunction::Min),
    ("max", FilterFunction::Max),
    ("avg", FilterFunction::Avg),
    ("stddev", FilterFunction::Stddev),
    ("first", FilterFunction::First),
    ("last", FilterFunction::Last),
    ("index", FilterFunction::Index),
];

impl FilterFunction {
    pub(super) fn from_name(name: &[u8]) -> Option<Self> {
        NAMES.iter().find(|(known, _)| known.as_bytes() == name).map(|(_, function)| *function)
    }

    /// Evaluates the function for a value.
    pub(super) fn call<'d>(
        self,
        arguments: &'d [FilterExpr],
        eval: &mut PathEvaluator<'d>,
        value: JsonRef<'d>,
    ) -> FilterValue<'d> {
        if self == Self::Concat {
            return concat(arguments, eval, value).map_or(FilterValue::Nothing, FilterValue::Text);
        }
        let mut values = arguments.iter().map(|argument| argument.evaluate(eval, value));
        let Some(first) = values.next() else { return FilterValue::Nothing };
        if self == Self::Count {
            return match first {
                FilterValue::JsonList(matched) => FilterValue::Integer(matched.len() as i64),
                _ => FilterValue::Nothing,
            };
        }
        let first = &first.single();
        let second = values.next().map_or(FilterValue::Nothing, FilterValue::single);
        let result = match self {
            Self::Length => length(first).map(|len| FilterValue::Integer(len as i64)),
            Self::Value | Self::Count => Some(first.clone()),
            Self::Match => {
                let whole = match &second {
                    FilterValue::Text(text) => {
                        FilterValue::Text([b"^(?:", &text[..], b")$"].concat())
                    }
                    _ => FilterValue::Nothing,
                };
                // `None`: the regex was not compiled in advance.
                Some(FilterValue::Bool(matches(first, &whole, None, eval)))
            }
            Self::Search => Some(FilterValue::Bool(matches(first, &second, None, eval))),
            Self::Ceiling | Self::Floor | Self::Abs => self.round(first),
            Self::First | Self::Last | Self::Index => self.element(first, &second),
            _ => first.array().and_then(|array| self.statistic(array)),
        };
        result.unwrap_or(FilterValue::Nothing)
    }

    fn round<'d>(self, number: &FilterValue<'d>) -> Option<FilterValue<'d>> {
        match (self, number) {
            (Self::Abs, FilterValue::Integer(number)) => {
                number.checked_abs().map(FilterValue::Integer)
            }
            (_, FilterValue::Integer(number)) => Some(FilterValue::Integer(*number)),
            (Self::Abs, FilterValue::Float(number)) => Some(FilterValue::Float(number.abs())),
            (Self::Ceiling, FilterValue::Float(number)) => Some(FilterValue::Float(number.ceil())),
            (_, FilterValue::Float(number)) => Some(FilterValue::Float(number.floor())),
            _ => None,
        }
    }

    fn element<'d>(
        self,
        array: &FilterValue<'d>,
        index: &FilterValue<'d>,
    ) -> Option<FilterValue<'d>> {
        let array = array.array()?;
        let index = match (self, index) {
            (Self::First, _) => 0,
            (Self::Last, _) => -1,
            (_, FilterValue::Integer(index)) => *index,
            _ => return None,
        };
        let index = if index < 0 { array.len() as i64 + index } else { index };
        let (_, element) = array.children().nth(usize::try_from(index).ok()?)?;
        Some(FilterValue::Json(element).single())
    }

    /// Computes an aggregate. `None` if the array is empty or has a non-number.
    fn statistic<'d>(self, array: JsonRef<'d>) -> Option<FilterValue<'d>> {
        let numbers: Option<Vec<f64>> =
            array.children().map(|(_, value)| value.token().number()).collect();
        let numbers = numbers.filter(|numbers| !numbers.is_empty())?;
        let sum: f64 = numbers.iter().sum();
        let average = sum / numbers.len() as f64;
        Some(FilterValue::Float(match self {
            Self::Sum => sum,
            Self::Avg => average,
            Self::Min => numbers.iter().copied().fold(f64::INFINITY, f64::min),
            Self::Max => numbers.iter().copied().fold(f64::NEG_INFINITY, f64::max),
            _ => {
                let squares = numbers.iter().map(|number| (number - average).powi(2));
                (squares.sum::<f64>() / numbers.len() as f64).sqrt()
            }
        }))
    }
}

fn length(value: &FilterValue<'_>) -> Option<usize> {
    match value {
        FilterValue::Json(json) if json.is_object() => Some(json.len()),
        _ => size(value),
    }
}

/// Its bytes count towards the step limit, since the arguments may repeat one long string.
fn concat<'d>(
    arguments: &'d [FilterExpr],
    eval: &mut PathEvaluator<'d>,
    value: JsonRef<'d>,
) -> Option<Vec<u8>> {
    let mut whole = Vec::new();
    for argument in arguments {
        let FilterValue::Text(text) = argument.evaluate(eval, value).single() else { return None };
        if !eval.spend(text.len() as u64 / BYTES_PER_STEP) {
            return None;
        }
        whole.extend_from_slice(&text);
    }
    (!arguments.is_empty()).then_some(whole)
}
