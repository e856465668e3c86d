//! Functions in JSONPath filters: `length(@.tags) > 2`.

use super::{
    super::{Part, path::Search},
    BYTES_PER_STEP, Condition, Outcome, matches, size,
};

/// A function in a filter expression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Function {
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

const NAMES: [(&str, Function); 17] = [
    ("length", Function::Length),
    ("count", Function::Count),
    ("value", Function::Value),
    ("match", Function::Match),
    ("search", Function::Search),
    ("ceiling", Function::Ceiling),
    ("floor", Function::Floor),
    ("abs", Function::Abs),
    ("concat", Function::Concat),
    ("sum", Function::Sum),
    ("min", Function::Min),
    ("max", Function::Max),
    ("avg", Function::Avg),
    ("stddev", Function::Stddev),
    ("first", Function::First),
    ("last", Function::Last),
    ("index", Function::Index),
];

impl Function {
    pub(super) fn named(name: &[u8]) -> Option<Self> {
        NAMES.iter().find(|(known, _)| known.as_bytes() == name).map(|(_, function)| *function)
    }

    /// Evaluates the function for a value.
    pub(super) fn call<'d>(
        self,
        arguments: &'d [Condition],
        search: &mut Search<'d>,
        value: Part<'d>,
    ) -> Outcome<'d> {
        if self == Self::Concat {
            return concat(arguments, search, value).map_or(Outcome::Nothing, Outcome::Text);
        }
        let mut outcomes = arguments.iter().map(|argument| argument.outcome(search, value));
        let Some(first) = outcomes.next() else { return Outcome::Nothing };
        if self == Self::Count {
            return match first {
                Outcome::Parts(parts) => Outcome::Integer(parts.len() as i64),
                _ => Outcome::Nothing,
            };
        }
        let first = &first.single();
        let second = outcomes.next().map_or(Outcome::Nothing, Outcome::single);
        let result = match self {
            Self::Length => length(first).map(|len| Outcome::Integer(len as i64)),
            Self::Value | Self::Count => Some(first.clone()),
            Self::Match => {
                let whole = match &second {
                    Outcome::Text(text) => Outcome::Text([b"^(?:", &text[..], b")$"].concat()),
                    _ => Outcome::Nothing,
                };
                Some(Outcome::Bool(matches(first, &whole, None, search)))
            }
            Self::Search => Some(Outcome::Bool(matches(first, &second, None, search))),
            Self::Ceiling | Self::Floor | Self::Abs => self.round(first),
            Self::First | Self::Last | Self::Index => self.element(first, &second),
            _ => first.array().and_then(|array| self.statistic(array)),
        };
        result.unwrap_or(Outcome::Nothing)
    }

    fn round<'d>(self, number: &Outcome<'d>) -> Option<Outcome<'d>> {
        match (self, number) {
            (Self::Abs, Outcome::Integer(number)) => number.checked_abs().map(Outcome::Integer),
            (_, Outcome::Integer(number)) => Some(Outcome::Integer(*number)),
            (Self::Abs, Outcome::Float(number)) => Some(Outcome::Float(number.abs())),
            (Self::Ceiling, Outcome::Float(number)) => Some(Outcome::Float(number.ceil())),
            (_, Outcome::Float(number)) => Some(Outcome::Float(number.floor())),
            _ => None,
        }
    }

    fn element<'d>(self, array: &Outcome<'d>, place: &Outcome<'d>) -> Option<Outcome<'d>> {
        let array = array.array()?;
        let place = match (self, place) {
            (Self::First, _) => 0,
            (Self::Last, _) => -1,
            (_, Outcome::Integer(place)) => *place,
            _ => return None,
        };
        let place = if place < 0 { array.len() as i64 + place } else { place };
        let (_, element) = array.children().nth(usize::try_from(place).ok()?)?;
        Some(Outcome::Part(element).single())
    }

    /// Computes an aggregate. `None` if the array is empty or has a non-number.
    fn statistic<'d>(self, array: Part<'d>) -> Option<Outcome<'d>> {
        let numbers: Option<Vec<f64>> =
            array.children().map(|(_, value)| value.token().number()).collect();
        let numbers = numbers.filter(|numbers| !numbers.is_empty())?;
        let sum: f64 = numbers.iter().sum();
        let average = sum / numbers.len() as f64;
        Some(Outcome::Float(match self {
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

fn length(value: &Outcome<'_>) -> Option<usize> {
    match value {
        Outcome::Part(part) if part.is_object() => Some(part.len()),
        _ => size(value),
    }
}

/// Its bytes count towards the step limit, since the arguments may repeat one long string.
fn concat<'d>(
    arguments: &'d [Condition],
    search: &mut Search<'d>,
    value: Part<'d>,
) -> Option<Vec<u8>> {
    let mut whole = Vec::new();
    for argument in arguments {
        let Outcome::Text(text) = argument.outcome(search, value).single() else { return None };
        if !search.spend(text.len() as u64 / BYTES_PER_STEP) {
            return None;
        }
        whole.extend_from_slice(&text);
    }
    (!arguments.is_empty()).then_some(whole)
}
