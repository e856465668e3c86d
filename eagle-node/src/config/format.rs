//! [`ValueFormat`] is the syntax of a directive's value. It parses user input, and prints values as
//! `CONFIG GET` does.
//!
//! The messages of [`DirectiveError`] are those of Redis 7.2, so that clients see the same errors.

use super::{
    OutputLimit, OutputLimits,
    grammar::CustomSyntax,
    units::{parse_duration_s, parse_memory},
};

/// The maximum number of bind addresses.
const ADDRESSES_MAX: usize = 16;

/// The syntax and bounds of a directive's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ValueFormat {
    /// `yes` or `no`.
    Flag,
    /// A decimal integer within inclusive bounds.
    Integer(i64, i64),
    /// A non-negative integer that is silently clamped to these bounds, as Redis does with `hz`.
    Clamped(i64, i64),
    /// A duration in seconds, or with a unit, such as `7d`. The bounds are inclusive.
    Seconds(i64, i64),
    /// A size with a unit, such as `512mb`. The bounds are in bytes and inclusive.
    Memory(i64, i64),
    /// Bytes, or a percentage of `maxmemory`.
    MemoryOrPercent,
    /// An octal number up to this value.
    Octal(u32),
    /// One of these keywords, case-insensitive.
    Choice(&'static [&'static str]),
    /// Any single argument, quoted if it contains spaces.
    Text,
    /// Any number of arguments.
    Words,
    /// Up to 16 addresses.
    Addresses,
    /// `class hard soft seconds`, once or several times.
    OutputLimits,
    /// A syntax specific to one directive.
    Custom(CustomSyntax),
}

/// A parsed directive value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirectiveValue {
    /// The value of a [`ValueFormat::Flag`].
    Flag(bool),
    /// The value of a numeric format. A percentage is negative.
    Number(i64),
    /// The index of the keyword in a [`ValueFormat::Choice`].
    Choice(usize),
    /// The value of a [`ValueFormat::Text`], or the normalized text of a [`ValueFormat::Custom`].
    Text(Vec<u8>),
    /// The value of a [`ValueFormat::Words`].
    Words(Vec<String>),
    /// The classes that a [`ValueFormat::OutputLimits`] value names, with their limits.
    OutputLimits(Vec<(OutputClass, OutputLimit)>),
}

/// A client class with its own output buffer limits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OutputClass {
    /// Ordinary clients.
    Normal,
    /// Replicas.
    Replica,
    /// Clients with subscriptions.
    PubSub,
}

impl OutputClass {
    /// The limits of this class.
    pub fn limit_mut(self, limits: &mut OutputLimits) -> &mut OutputLimit {
        match self {
            Self::Normal => &mut limits.normal,
            Self::Replica => &mut limits.replica,
            Self::PubSub => &mut limits.pubsub,
        }
    }
}

/// Why a directive's value is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DirectiveError {
    /// Not `yes` or `no`.
    #[error("argument must be 'yes' or 'no'")]
    NotFlag,
    /// Not an integer.
    #[error("argument couldn't be parsed into an integer")]
    NotInteger,
    /// Not a number of bytes.
    #[error("argument must be a memory value")]
    NotMemory,
    /// Neither bytes nor a percentage.
    #[error("argument must be a memory or percent value")]
    NotMemoryOrPercent,
    /// Not an octal number.
    #[error("argument couldn't be parsed as an octal number")]
    NotOctal,
    /// An octal number above this maximum.
    #[error("argument must be between 0 and {0:o} inclusive")]
    OctalAbove(u32),
    /// Outside these bounds.
    #[error("argument must be between {0} and {1} inclusive")]
    OutOfRange(i64, i64),
    /// More than 100 %.
    #[error("percentage argument must be less or equal to 100")]
    PercentAbove,
    /// Not one of these keywords.
    #[error("argument(s) must be one of the following: {}", .0.join(", "))]
    NotOneOf(&'static [&'static str]),
    /// Not UTF-8, in a path or name.
    #[error("argument must be UTF-8")]
    NotUtf8,
    /// An output limit has the wrong number of arguments.
    #[error("Wrong number of arguments in buffer limit configuration.")]
    LimitArgCount,
    /// An unknown client class.
    #[error("Invalid client class specified in buffer limit configuration.")]
    LimitClass,
    /// An output limit is not a number.
    #[error("Error in hard, soft or soft_seconds setting in buffer limit configuration.")]
    LimitValue,
    /// Not exactly one argument.
    #[error("wrong number of arguments")]
    ArgCount,
    /// Too many addresses.
    #[error("Too many bind addresses specified.")]
    TooManyAddresses,
    /// Violates a directive-specific syntax, with this message.
    #[error("{0}")]
    CustomSyntax(&'static str),
    /// Requests an unsupported feature. The message says which values are allowed.
    #[error("{0}")]
    NotAvailable(&'static str),
}

impl ValueFormat {
    /// Whether a line may have several arguments, which are joined with spaces.
    #[must_use]
    pub fn takes_multiple_args(self) -> bool {
        match self {
            Self::Words | Self::Addresses | Self::OutputLimits => true,
            Self::Custom(grammar) => grammar.takes_multiple_args(),
            _ => false,
        }
    }

    /// Whether a line may have no argument.
    #[must_use]
    pub fn allows_empty(self) -> bool {
        matches!(
            self,
            Self::Addresses
                | Self::OutputLimits
                | Self::Custom(CustomSyntax::SavePoints | CustomSyntax::Percentiles)
        )
    }

    /// Whether several lines of the directive accumulate. Otherwise the last one wins.
    #[must_use]
    pub fn accumulates(self) -> bool {
        self == Self::Custom(CustomSyntax::SavePoints)
    }

    /// Parses a value.
    pub fn parse(self, text: &[u8]) -> Result<DirectiveValue, DirectiveError> {
        match self {
            Self::Flag if text.eq_ignore_ascii_case(b"yes") => Ok(DirectiveValue::Flag(true)),
            Self::Flag if text.eq_ignore_ascii_case(b"no") => Ok(DirectiveValue::Flag(false)),
            Self::Flag => Err(DirectiveError::NotFlag),
            Self::Integer(min, max) => {
                check_range(parse_integer(text).ok_or(DirectiveError::NotInteger)?, min, max)
            }
            Self::Seconds(min, max) => check_range(parse_seconds(text)?, min, max),
            Self::Clamped(min, max) => {
                let number = parse_integer(text).ok_or(DirectiveError::NotInteger)?;
                check_range(number, 0, i64::from(i32::MAX))
                    .map(|_| DirectiveValue::Number(number.clamp(min, max)))
            }
            Self::Memory(-1, _) if text == b"-1" => Ok(DirectiveValue::Number(-1)),
            Self::Memory(min, max) => {
                match i64::try_from(parse_memory(text).ok_or(DirectiveError::NotMemory)?) {
                    Ok(size) => check_range(size, min, max),
                    Err(_) => Err(DirectiveError::OutOfRange(min, max)),
                }
            }
            Self::MemoryOrPercent => match text.split_last() {
                Some((b'%', digits)) => match parse_integer(digits) {
                    Some(percent @ 0..=100) => Ok(DirectiveValue::Number(-percent)),
                    Some(101..) => Err(DirectiveError::PercentAbove),
                    _ => Err(DirectiveError::NotMemoryOrPercent),
                },
                _ => parse_memory(text)
                    .map(|size| DirectiveValue::Number(saturate_to_i64(size)))
                    .ok_or(DirectiveError::NotMemoryOrPercent),
            },
            Self::Octal(max) => {
                let digits = str::from_utf8(text).map_err(|_| DirectiveError::NotOctal)?;
                let mode = u32::from_str_radix(digits, 8).map_err(|_| DirectiveError::NotOctal)?;
                if mode > max {
                    Err(DirectiveError::OctalAbove(max))
                } else {
                    Ok(DirectiveValue::Number(i64::from(mode)))
                }
            }
            Self::Choice(names) => names
                .iter()
                .position(|name| text.eq_ignore_ascii_case(name.as_bytes()))
                .map(DirectiveValue::Choice)
                .ok_or(DirectiveError::NotOneOf(names)),
            Self::Text => Ok(DirectiveValue::Text(text.to_vec())),
            Self::Words | Self::Addresses => {
                let text = str::from_utf8(text).map_err(|_| DirectiveError::NotUtf8)?;
                let words: Vec<String> = text.split_ascii_whitespace().map(str::to_owned).collect();
                let too_many = self == Self::Addresses && words.len() > ADDRESSES_MAX;
                if too_many {
                    Err(DirectiveError::TooManyAddresses)
                } else {
                    Ok(DirectiveValue::Words(words))
                }
            }
            Self::OutputLimits => parse_output_limits(text).map(DirectiveValue::OutputLimits),
            Self::Custom(grammar) => {
                grammar.parse(text).map(|text| DirectiveValue::Text(text.into_bytes()))
            }
        }
    }

    /// Formats a value as `CONFIG GET` shows it.
    #[must_use]
    pub fn print(self, value: &DirectiveValue) -> Vec<u8> {
        match value {
            DirectiveValue::Flag(flag) => if *flag { &b"yes"[..] } else { b"no" }.to_vec(),
            DirectiveValue::Number(mode) if matches!(self, Self::Octal(_)) => {
                format!("{mode:o}").into_bytes()
            }
            DirectiveValue::Number(percent @ ..0) if self == Self::MemoryOrPercent => {
                format!("{}%", -percent).into_bytes()
            }
            DirectiveValue::Number(number) => number.to_string().into_bytes(),
            DirectiveValue::Choice(index) => match self {
                Self::Choice(names) => names[*index].as_bytes().to_vec(),
                _ => unreachable!("a choice value needs a choice format"),
            },
            DirectiveValue::Text(text) => text.clone(),
            DirectiveValue::Words(words) => words.join(" ").into_bytes(),
            DirectiveValue::OutputLimits(limits) => print_output_limits(limits).into_bytes(),
        }
    }

    /// Describes the syntax, for the help.
    #[must_use]
    pub fn describe(self) -> String {
        match self {
            Self::Flag => "yes|no".to_owned(),
            Self::Integer(i64::MIN, _) => "integer".to_owned(),
            Self::Integer(min, i64::MAX) | Self::Clamped(min, i64::MAX) => format!("{min}.."),
            Self::Integer(min, max) | Self::Clamped(min, max) => format!("{min}..{max}"),
            Self::Seconds(..) => "duration".to_owned(),
            Self::Memory(..) => "memory".to_owned(),
            Self::MemoryOrPercent => "memory|percent".to_owned(),
            Self::Octal(_) => "octal".to_owned(),
            Self::Choice(names) => names.join("|"),
            Self::Text => "text".to_owned(),
            Self::Words => "words".to_owned(),
            Self::Addresses => "addresses".to_owned(),
            Self::OutputLimits => "class hard soft seconds".to_owned(),
            Self::Custom(grammar) => grammar.describe().to_owned(),
        }
    }
}

fn check_range(number: i64, min: i64, max: i64) -> Result<DirectiveValue, DirectiveError> {
    if (min..=max).contains(&number) {
        Ok(DirectiveValue::Number(number))
    } else {
        Err(DirectiveError::OutOfRange(min, max))
    }
}

/// Parses a size in bytes, with an optional unit.
#[must_use]
pub fn parse_size(text: &[u8]) -> Option<u64> {
    parse_memory(text).map(|size| u64::try_from(size).unwrap_or(u64::MAX))
}

fn parse_integer(text: &[u8]) -> Option<i64> {
    // Redis does not accept a leading plus.
    if text.starts_with(b"+") {
        return None;
    }
    str::from_utf8(text).ok()?.parse().ok()
}

fn parse_seconds(text: &[u8]) -> Result<i64, DirectiveError> {
    let seconds = str::from_utf8(text).ok().and_then(parse_duration_s);
    let seconds = seconds.map(|seconds| saturate_to_i64(seconds.into()));
    seconds.or_else(|| parse_integer(text)).ok_or(DirectiveError::NotInteger)
}

/// Converts a size to `i64`, saturating.
fn saturate_to_i64(size: i128) -> i64 {
    i64::try_from(size).unwrap_or(i64::MAX)
}

fn parse_output_limits(text: &[u8]) -> Result<Vec<(OutputClass, OutputLimit)>, DirectiveError> {
    let words: Vec<&[u8]> =
        text.split(|byte| *byte == b' ').filter(|word| !word.is_empty()).collect();
    if !words.len().is_multiple_of(4) {
        return Err(DirectiveError::LimitArgCount);
    }
    words
        .as_chunks::<4>()
        .0
        .iter()
        .map(|words| {
            let class = match words[0].to_ascii_lowercase().as_slice() {
                b"normal" => OutputClass::Normal,
                b"slave" | b"replica" => OutputClass::Replica,
                b"pubsub" => OutputClass::PubSub,
                _ => return Err(DirectiveError::LimitClass),
            };
            let number = |word| {
                parse_memory(word)
                    .and_then(|number| u64::try_from(number).ok())
                    .ok_or(DirectiveError::LimitValue)
            };
            let seconds = parse_integer(words[3])
                .and_then(|seconds| u32::try_from(seconds).ok())
                .ok_or(DirectiveError::LimitValue)?;
            Ok((
                class,
                OutputLimit {
                    hard_bytes: number(words[1])?,
                    soft_bytes: number(words[2])?,
                    soft_seconds: seconds,
                },
            ))
        })
        .collect()
}

/// Redis still prints `slave` here.
fn print_output_limits(limits: &[(OutputClass, OutputLimit)]) -> String {
    let texts: Vec<String> = limits
        .iter()
        .map(|(class, limit)| {
            let name = match class {
                OutputClass::Normal => "normal",
                OutputClass::Replica => "slave",
                OutputClass::PubSub => "pubsub",
            };
            format!("{name} {} {} {}", limit.hard_bytes, limit.soft_bytes, limit.soft_seconds)
        })
        .collect();
    texts.join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memory_units_count_as_in_redis() {
        // Units are case-insensitive: powers of 1000 without `b`, of 1024 with it. Garbage and
        // overflow are rejected.
        for (text, size) in [
            ("100", Some(100)),
            ("7b", Some(7)),
            ("1k", Some(1000)),
            ("1KB", Some(1024)),
            ("2m", Some(2_000_000)),
            ("512mb", Some(512 << 20)),
            ("1G", Some(1_000_000_000)),
            ("1gB", Some(1 << 30)),
            ("", Some(0)),
            ("mb", Some(0)),
            ("1zb", None),
            ("-1", None),
            ("1.5gb", Some(3 << 29)),
            ("512Mi", Some(512 << 20)),
            ("2TiB", Some(2 << 40)),
            ("1.5", None),
            ("1.gb", None),
            ("9999999999999gb", Some(9_999_999_999_999 << 30)),
        ] {
            assert_eq!(parse_memory(text.as_bytes()), size, "{text}");
        }
    }

    #[test]
    fn printed_values_parse_to_the_same_value() {
        // Printing and parsing round-trip, regardless of the original spelling.
        for (form, written, shown) in [
            (ValueFormat::Flag, "YES", "yes"),
            (ValueFormat::Integer(-5, 5), "-5", "-5"),
            (ValueFormat::Clamped(1, 500), "0", "1"),
            (ValueFormat::Memory(0, i64::MAX), "1kb", "1024"),
            (ValueFormat::MemoryOrPercent, "15%", "15%"),
            (ValueFormat::Octal(0o777), "700", "700"),
            (ValueFormat::Choice(&["one", "two"]), "TWO", "two"),
            (ValueFormat::Words, "a   b", "a b"),
            (ValueFormat::OutputLimits, "replica 1mb 2kb 3", "slave 1048576 2048 3"),
        ] {
            let value = form.parse(written.as_bytes()).unwrap();
            assert_eq!(String::from_utf8(form.print(&value)).unwrap(), shown);
            assert_eq!(form.parse(shown.as_bytes()), Ok(value));
        }
    }

    #[test]
    fn error_messages_match_redis() {
        // Recorded from redis-server 7.0.15.
        for (form, text, message) in [
            (ValueFormat::Flag, "maybe", "argument must be 'yes' or 'no'"),
            (
                ValueFormat::Integer(1, 4_294_967_295),
                "0",
                "argument must be between 1 and 4294967295 inclusive",
            ),
            (ValueFormat::Integer(0, 1), "abc", "argument couldn't be parsed into an integer"),
            (ValueFormat::Memory(0, i64::MAX), "1zb", "argument must be a memory value"),
            (
                ValueFormat::Memory(0, i64::MAX),
                "99999999999999999999",
                "argument must be between 0 and 9223372036854775807 inclusive",
            ),
            (
                ValueFormat::Clamped(1, 500),
                "-1",
                "argument must be between 0 and 2147483647 inclusive",
            ),
            (
                ValueFormat::MemoryOrPercent,
                "200%",
                "percentage argument must be less or equal to 100",
            ),
            (
                ValueFormat::Choice(&["a", "b"]),
                "c",
                "argument(s) must be one of the following: a, b",
            ),
            (
                ValueFormat::OutputLimits,
                "normal",
                "Wrong number of arguments in buffer limit configuration.",
            ),
            (
                ValueFormat::OutputLimits,
                "foo 1 1 1",
                "Invalid client class specified in buffer limit configuration.",
            ),
            (
                ValueFormat::OutputLimits,
                "normal 1 2 x",
                "Error in hard, soft or soft_seconds setting in buffer limit configuration.",
            ),
        ] {
            assert_eq!(form.parse(text.as_bytes()).unwrap_err().to_string(), message);
        }
    }
}
