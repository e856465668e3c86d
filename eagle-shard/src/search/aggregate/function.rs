//! The table of built-in functions for expressions.

use super::{datetime::UtcDate, expression::bool_value, row_value::RowValue};
use crate::{
    geo::shape::distance_m,
    search::{error::ExecutionError, schema::parse_geo_point},
};

type FunctionResult = Result<RowValue, ExecutionError>;

/// A built-in function. `exists` and `case` are operators, since they evaluate their own arguments.
#[derive(Debug)]
pub(super) struct ExprFunction {
    pub(super) name: &'static str,
    /// The minimum and maximum number of arguments.
    pub(super) arity: [usize; 2],
    /// The number of leading arguments that must be texts.
    pub(super) text_arguments: usize,
    /// The maximum total bytes of the arguments of a call.
    pub(super) argument_bytes_max: usize,
    pub(super) run: fn(&[RowValue]) -> FunctionResult,
}

/// The maximum bytes of the arguments of `format`. It is the only function that concatenates its
/// arguments, so without a limit each `APPLY` could double the length of a text.
pub(super) const FORMAT_BYTES_MAX: usize = 16 << 20;
/// The maximum bytes of the result of `timefmt`, as in Redis.
const TIME_BYTES_MAX: usize = 1023;

const fn builtin(
    name: &'static str,
    arity: [usize; 2],
    run: fn(&[RowValue]) -> FunctionResult,
) -> ExprFunction {
    ExprFunction { name, arity, text_arguments: 0, argument_bytes_max: usize::MAX, run }
}

static FUNCTIONS: [ExprFunction; 34] = [
    builtin("abs", [1, 1], |args| Ok(number(args, f64::abs))),
    builtin("ceil", [1, 1], |args| Ok(number(args, f64::ceil))),
    builtin("floor", [1, 1], |args| Ok(number(args, f64::floor))),
    builtin("log", [1, 1], |args| Ok(number(args, f64::ln))),
    builtin("log2", [1, 1], |args| Ok(number(args, f64::log2))),
    builtin("exp", [1, 1], |args| Ok(number(args, f64::exp))),
    builtin("sqrt", [1, 1], |args| Ok(number(args, f64::sqrt))),
    builtin("lower", [1, 1], |args| Ok(text(args, str::to_lowercase))),
    builtin("upper", [1, 1], |args| Ok(text(args, str::to_uppercase))),
    builtin("strlen", [1, 1], |args| Ok(RowValue::Number(args[0].text().len() as f64))).of_texts(1),
    builtin("startswith", [2, 2], |args| Ok(startswith(args))).of_texts(2),
    builtin("contains", [2, 2], |args| Ok(contains(&args[0].text(), &args[1].text()))).of_texts(2),
    builtin("substr", [3, 3], substr).of_texts(1),
    builtin("split", [1, 3], |args| Ok(split(args))).of_texts(3),
    ExprFunction {
        argument_bytes_max: FORMAT_BYTES_MAX,
        ..builtin("format", [1, u16::MAX as usize], format).of_texts(1)
    },
    builtin("to_number", [1, 1], to_number),
    builtin("to_str", [1, 1], |args| Ok(RowValue::Text(args[0].text().into_owned()))),
    // Only the filter of an index may call it, where no term has matched.
    builtin("matched_terms", [0, 1], |_| Ok(RowValue::Null)),
    builtin("geodistance", [2, 4], |args| Ok(geodistance(args))),
    builtin("timefmt", [1, 2], timefmt),
    builtin("parsetime", [2, 2], |args| Ok(parsetime(args))).of_texts(2),
    builtin("minute", [1, 1], |args| Ok(time(args, |date| date.unix_seconds() / 60 * 60))),
    builtin("hour", [1, 1], |args| Ok(time(args, |date| date.unix_seconds() / 3600 * 3600))),
    builtin("day", [1, 1], |args| {
        Ok(time(args, |date| UtcDate { second_of_day: 0, ..date }.unix_seconds()))
    }),
    builtin("month", [1, 1], |args| {
        Ok(time(args, |date| UtcDate { second_of_day: 0, day: 1, ..date }.unix_seconds()))
    }),
    builtin("dayofweek", [1, 1], |args| Ok(time(args, UtcDate::weekday))),
    builtin("dayofmonth", [1, 1], |args| Ok(time(args, |date| date.day))),
    builtin("dayofyear", [1, 1], |args| Ok(time(args, UtcDate::day_of_year))),
    builtin("monthofyear", [1, 1], |args| Ok(time(args, |date| date.month - 1))),
    builtin("year", [1, 1], |args| Ok(time(args, |date| date.year))),
    builtin("strftime", [1, 2], timefmt),
    builtin("strptime", [2, 2], |args| Ok(parsetime(args))).of_texts(2),
    builtin("min", [2, 2], |args| {
        Ok(if args[0].compare(&args[1]).is_le() { &args[0] } else { &args[1] }.clone())
    }),
    builtin("max", [2, 2], |args| {
        Ok(if args[0].compare(&args[1]).is_ge() { &args[0] } else { &args[1] }.clone())
    }),
];

impl ExprFunction {
    const fn of_texts(self, text_arguments: usize) -> Self {
        Self { text_arguments, ..self }
    }

    pub(super) fn from_name(name: &[u8]) -> Option<&'static Self> {
        FUNCTIONS.iter().find(|function| name.eq_ignore_ascii_case(function.name.as_bytes()))
    }
}

fn number(arguments: &[RowValue], operation: impl Fn(f64) -> f64) -> RowValue {
    RowValue::Number(arguments[0].number().map_or(f64::NAN, operation))
}

fn to_number(arguments: &[RowValue]) -> FunctionResult {
    let number = arguments[0].number().map(RowValue::Number);
    number.ok_or_else(|| ExecutionError::not_a_number(&arguments[0].text()))
}

fn text(arguments: &[RowValue], operation: impl Fn(&str) -> String) -> RowValue {
    let RowValue::Text(text) = &arguments[0] else { return RowValue::Null };
    RowValue::Text(operation(&String::from_utf8_lossy(text)).into_bytes())
}

fn time(arguments: &[RowValue], operation: impl Fn(UtcDate) -> i64) -> RowValue {
    let seconds = arguments[0].number().filter(|seconds| *seconds >= 0.0);
    let date = seconds.and_then(UtcDate::from_timestamp);
    date.map_or(RowValue::Null, |date| RowValue::Number(operation(date) as f64))
}

fn startswith(arguments: &[RowValue]) -> RowValue {
    bool_value(arguments[0].text().starts_with(&arguments[1].text()))
}

/// The number of occurrences of a substring, which may overlap. By Knuth-Morris-Pratt, so the time
/// is linear.
fn contains(text: &[u8], part: &[u8]) -> RowValue {
    if part.is_empty() {
        return RowValue::Number((text.len() + 1) as f64);
    }
    // For each prefix of `part`, the length of the longest shorter prefix that it ends with.
    let mut borders = vec![0_u32; part.len()];
    let extend = |borders: &[u32], mut len: usize, byte: u8| {
        while len > 0 && part.get(len) != Some(&byte) {
            len = borders[len - 1] as usize;
        }
        len + usize::from(part[len] == byte)
    };
    for at in 1..part.len() {
        borders[at] = extend(&borders, borders[at - 1] as usize, part[at]) as u32;
    }
    let (mut len, mut count) = (0, 0);
    for byte in text {
        len = extend(&borders, len, *byte);
        count += u32::from(len == part.len());
    }
    RowValue::Number(f64::from(count))
}

fn substr(arguments: &[RowValue]) -> FunctionResult {
    let text = arguments[0].text();
    let integer = |at: usize| arguments[at].number().ok_or(ExecutionError::NonNumericOperand);
    let (offset, count, len) = (integer(1)? as i64, integer(2)? as i64, text.len() as i64);
    let start = if offset < 0 { len + offset } else { offset }.clamp(0, len);
    let end = if count < 0 { len + count + 1 } else { start.saturating_add(count) };
    Ok(RowValue::Text(text[start as usize..end.clamp(start, len) as usize].to_vec()))
}

fn split(arguments: &[RowValue]) -> RowValue {
    let set = |at: usize, default: &[u8]| {
        let mut is_member = [false; 256];
        let members = arguments.get(at).map_or(default.into(), RowValue::text);
        members.iter().for_each(|byte| is_member[usize::from(*byte)] = true);
        is_member
    };
    let (separators, stripped, text) = (set(1, b","), set(2, b" "), arguments[0].text());
    let parts = text.split(|byte| separators[usize::from(*byte)]).map(|part| {
        let is_kept = |byte: &u8| !stripped[usize::from(*byte)];
        let start = part.iter().position(is_kept).unwrap_or(part.len());
        let end = part.iter().rposition(is_kept).map_or(start, |last| last + 1);
        &part[start..end]
    });
    let parts = parts.filter(|part| !part.is_empty());
    RowValue::List(parts.map(|part| RowValue::Text(part.to_vec())).collect())
}

fn format(arguments: &[RowValue]) -> FunctionResult {
    let (format, mut values) = (arguments[0].text(), arguments[1..].iter());
    let (mut text, mut bytes) = (Vec::new(), format.iter());
    while let Some(byte) = bytes.next() {
        if *byte != b'%' {
            text.push(*byte);
            continue;
        }
        match bytes.next().ok_or(ExecutionError::UnfinishedFormat)? {
            b'%' => text.push(b'%'),
            b's' => match values.next().ok_or(ExecutionError::TooFewFormatArguments)? {
                RowValue::Null => text.extend_from_slice(b"(null)"),
                value => text.extend_from_slice(&value.text()),
            },
            _ => return Err(ExecutionError::UnknownFormatSpecifier),
        }
    }
    Ok(RowValue::Text(text))
}

/// The distance in meters between two points, each given as one text or two numbers.
fn geodistance(arguments: &[RowValue]) -> RowValue {
    let joined = RowValue::List(arguments.to_vec()).text().into_owned();
    let mut commas = joined.iter().enumerate().filter(|(_, byte)| **byte == b',');
    let Some((middle, _)) = commas.nth(1) else { return RowValue::Number(f64::NAN) };
    match (parse_geo_point(&joined[..middle]), parse_geo_point(&joined[middle + 1..])) {
        (Some(one), Some(other)) => {
            RowValue::Number((distance_m(one, other) * 100.0).round() / 100.0)
        }
        _ => RowValue::Number(f64::NAN),
    }
}

fn timefmt(arguments: &[RowValue]) -> FunctionResult {
    let format = match arguments.get(1) {
        None => "%FT%TZ".into(),
        Some(RowValue::Text(format)) => String::from_utf8_lossy(format),
        Some(_) => return Err(ExecutionError::NotAText { function: "timefmt", position: 1 }),
    };
    let date = arguments[0].number().and_then(UtcDate::from_timestamp);
    let text = date.filter(|_| format.len() <= 2 * TIME_BYTES_MAX).map(|date| date.format(&format));
    let text = text.filter(|text| (1..=TIME_BYTES_MAX).contains(&text.len()));
    Ok(text.map_or(RowValue::Null, |text| RowValue::Text(text.into_bytes())))
}

fn parsetime(arguments: &[RowValue]) -> RowValue {
    let [text, format] =
        [0, 1].map(|at| String::from_utf8_lossy(&arguments[at].text()).into_owned());
    let date = UtcDate::parse(&text, &format);
    date.map_or(RowValue::Null, |date| RowValue::Number(date.unix_seconds() as f64))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn call(name: &str, arguments: &[&str]) -> String {
        let arguments: Vec<RowValue> =
            arguments.iter().map(|text| RowValue::Text(text.as_bytes().to_vec())).collect();
        let function = ExprFunction::from_name(name.as_bytes()).expect("a function");
        String::from_utf8_lossy(&(function.run)(&arguments).unwrap().text()).into_owned()
    }

    #[test]
    fn functions_return_the_expected_values() {
        // Texts are converted to numbers where a function needs them.
        for (name, arguments, expected) in [
            ("CEIL", &["1.2"][..], "2"),
            ("contains", &["banana", "an"], "2"),
            ("substr", &["eagle", "-3", "-1"], "gle"),
            ("split", &["a, b,,c "], "a,b,c"),
            ("geodistance", &["13.4,52.5", "13.4,52.5"], "0"),
            ("timefmt", &["0"], "1970-01-01T00:00:00Z"),
            ("parsetime", &["1970-01-02", "%F"], "86400"),
            ("hour", &["7205"], "7200"),
            ("year", &["0"], "1970"),
            ("abs", &["x"], "nan"),
            ("contains", &["aabaabaaab", "aabaa"], "2"),
            ("contains", &["aaaa", "a"], "4"),
            ("hour", &["-1"], ""),
            ("timefmt", &["1609459200", "%u %V %G %U %W %R"], "5 53 2020 00 00 00:00"),
            ("timefmt", &["86399", "%c|%r"], "Thu Jan  1 23:59:59 1970|11:59:59 PM"),
            ("parsetime", &["Fri 1/2/70 1:05 PM +0100", "%a %D %I:%M %p %z"], "133500"),
            ("parsetime", &["1970 033", "%Y %j"], "2764800"),
            ("max", &["9", "10"], "9"),
        ] {
            assert_eq!(call(name, arguments), expected, "{name}");
        }
    }
}
