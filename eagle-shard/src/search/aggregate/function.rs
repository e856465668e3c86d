//! The table of built-in functions for expressions.

use crate::geo::shape::distance_m;

use super::{datetime::UtcDate, expression::bool_value, row_value::RowValue};
use crate::search::schema::parse_geo_point;

/// A built-in function.
#[derive(Debug)]
pub(super) struct ExprFunction {
    name: &'static str,
    /// The minimum and maximum number of arguments.
    arity: [usize; 2],
    /// The maximum total bytes of the arguments of a call.
    pub(super) argument_bytes_max: usize,
    pub(super) run: fn(&[RowValue]) -> RowValue,
}

/// The maximum bytes of the arguments of `format`. It is the only function that concatenates its
/// arguments, so without a limit each `APPLY` could double the length of a text.
pub(super) const FORMAT_BYTES_MAX: usize = 16 << 20;

const fn builtin(
    name: &'static str,
    arity: [usize; 2],
    run: fn(&[RowValue]) -> RowValue,
) -> ExprFunction {
    ExprFunction { name, arity, argument_bytes_max: usize::MAX, run }
}

static FUNCTIONS: [ExprFunction; 36] = [
    builtin("abs", [1, 1], |args| number(args, f64::abs)),
    builtin("ceil", [1, 1], |args| number(args, f64::ceil)),
    builtin("floor", [1, 1], |args| number(args, f64::floor)),
    builtin("log", [1, 1], |args| number(args, f64::ln)),
    builtin("log2", [1, 1], |args| number(args, f64::log2)),
    builtin("exp", [1, 1], |args| number(args, f64::exp)),
    builtin("sqrt", [1, 1], |args| number(args, f64::sqrt)),
    builtin("lower", [1, 1], |args| text(args, str::to_lowercase)),
    builtin("upper", [1, 1], |args| text(args, str::to_uppercase)),
    builtin("strlen", [1, 1], |args| RowValue::Number(args[0].text().len() as f64)),
    builtin("startswith", [2, 2], |args| bool_value(args[0].text().starts_with(&args[1].text()))),
    builtin("contains", [2, 2], contains),
    builtin("substr", [3, 3], substr),
    builtin("split", [1, 3], split),
    ExprFunction { argument_bytes_max: FORMAT_BYTES_MAX, ..builtin("format", [1, 64], format) },
    builtin("exists", [1, 1], |args| bool_value(args[0] != RowValue::Null)),
    builtin(
        "case",
        [3, 3],
        |args| if args[0].is_true() { args[1].clone() } else { args[2].clone() },
    ),
    builtin("to_number", [1, 1], |args| number(args, |number| number)),
    builtin("to_str", [1, 1], |args| RowValue::Text(args[0].text().into_owned())),
    builtin("matched_terms", [0, 1], |_| RowValue::List(Vec::new())),
    builtin("geodistance", [2, 4], geodistance),
    builtin("timefmt", [1, 2], timefmt),
    builtin("parsetime", [2, 2], parsetime),
    builtin("minute", [1, 1], |args| time(args, |date| date.unix_seconds() / 60 * 60)),
    builtin("hour", [1, 1], |args| time(args, |date| date.unix_seconds() / 3600 * 3600)),
    builtin("day", [1, 1], |args| {
        time(args, |date| UtcDate { second_of_day: 0, ..date }.unix_seconds())
    }),
    builtin("month", [1, 1], |args| {
        time(args, |date| UtcDate { second_of_day: 0, day: 1, ..date }.unix_seconds())
    }),
    builtin("dayofweek", [1, 1], |args| time(args, UtcDate::weekday)),
    builtin("dayofmonth", [1, 1], |args| time(args, |date| date.day)),
    builtin("dayofyear", [1, 1], |args| time(args, UtcDate::day_of_year)),
    builtin("monthofyear", [1, 1], |args| time(args, |date| date.month - 1)),
    builtin("year", [1, 1], |args| time(args, |date| date.year)),
    builtin("strftime", [1, 2], timefmt),
    builtin("strptime", [2, 2], parsetime),
    builtin("min", [2, 2], |args| {
        if args[0].compare(&args[1]).is_le() { &args[0] } else { &args[1] }.clone()
    }),
    builtin("max", [2, 2], |args| {
        if args[0].compare(&args[1]).is_ge() { &args[0] } else { &args[1] }.clone()
    }),
];

impl ExprFunction {
    pub(super) fn from_name(name: &[u8]) -> Option<&'static Self> {
        FUNCTIONS.iter().find(|function| name.eq_ignore_ascii_case(function.name.as_bytes()))
    }

    pub(super) fn accepts_arity(&self, arguments: usize) -> bool {
        (self.arity[0]..=self.arity[1]).contains(&arguments)
    }
}

fn number(arguments: &[RowValue], operation: impl Fn(f64) -> f64) -> RowValue {
    arguments[0].number().map_or(RowValue::Null, |number| RowValue::Number(operation(number)))
}

fn text(arguments: &[RowValue], operation: impl Fn(&str) -> String) -> RowValue {
    if arguments[0] == RowValue::Null {
        return RowValue::Null;
    }
    RowValue::Text(operation(&String::from_utf8_lossy(&arguments[0].text())).into_bytes())
}

fn time(arguments: &[RowValue], operation: impl Fn(UtcDate) -> i64) -> RowValue {
    match arguments[0].number() {
        Some(seconds) if seconds.abs() < 1e12 => {
            RowValue::Number(operation(UtcDate::from_unix(seconds as i64)) as f64)
        }
        _ => RowValue::Null,
    }
}

/// The number of occurrences of a substring.
fn contains(arguments: &[RowValue]) -> RowValue {
    let (text, part) = (arguments[0].text(), arguments[1].text());
    let count = match part.is_empty() {
        true => text.len() + 1,
        false => memchr::memmem::find_iter(&text, &part).count(),
    };
    RowValue::Number(count as f64)
}

fn substr(arguments: &[RowValue]) -> RowValue {
    let (text, integer_arg) =
        (arguments[0].text(), |at: usize| arguments[at].number().map(|n| n as i64));
    let (Some(offset), Some(count)) = (integer_arg(1), integer_arg(2)) else {
        return RowValue::Null;
    };
    let len = text.len() as i64;
    let start = if offset < 0 { len + offset } else { offset }.clamp(0, len);
    let end = if count < 0 { len + count + 1 } else { start.saturating_add(count) };
    RowValue::Text(text[start as usize..end.clamp(start, len) as usize].to_vec())
}

fn split(arguments: &[RowValue]) -> RowValue {
    let set = |at: usize, default: &[u8]| {
        arguments.get(at).map_or(default.to_vec(), |set| set.text().into_owned())
    };
    let (separators, stripped, text) = (set(1, b","), set(2, b" "), arguments[0].text());
    let parts = text.split(|byte| separators.contains(byte)).map(|part| {
        let is_kept = |byte: &u8| !stripped.contains(byte);
        let start = part.iter().position(is_kept).unwrap_or(part.len());
        let end = part.iter().rposition(is_kept).map_or(start, |last| last + 1);
        &part[start..end]
    });
    let parts = parts.filter(|part| !part.is_empty());
    RowValue::List(parts.map(|part| RowValue::Text(part.to_vec())).collect())
}

fn format(arguments: &[RowValue]) -> RowValue {
    let (format, mut values) = (arguments[0].text(), arguments[1..].iter());
    let (mut text, mut bytes) = (Vec::new(), format.iter());
    while let Some(byte) = bytes.next() {
        match byte {
            b'%' => match bytes.next() {
                Some(b's') => {
                    text.extend_from_slice(&values.next().unwrap_or(&RowValue::Null).text());
                }
                Some(other) => text.push(*other),
                None => text.push(b'%'),
            },
            byte => text.push(*byte),
        }
    }
    RowValue::Text(text)
}

/// The distance in meters between two points, each given as one text or two numbers.
fn geodistance(arguments: &[RowValue]) -> RowValue {
    let joined = RowValue::List(arguments.to_vec()).text().into_owned();
    let mut commas = joined.iter().enumerate().filter(|(_, byte)| **byte == b',');
    let Some((middle, _)) = commas.nth(1) else { return RowValue::Null };
    match (parse_geo_point(&joined[..middle]), parse_geo_point(&joined[middle + 1..])) {
        (Some(one), Some(other)) => {
            RowValue::Number((distance_m(one, other) * 100.0).round() / 100.0)
        }
        _ => RowValue::Null,
    }
}

fn timefmt(arguments: &[RowValue]) -> RowValue {
    let format = arguments.get(1).map(|format| format.text().into_owned());
    let format = String::from_utf8_lossy(format.as_deref().unwrap_or(b"%FT%TZ")).into_owned();
    match arguments[0].number() {
        Some(seconds) if seconds.abs() < 1e12 => {
            RowValue::Text(UtcDate::from_unix(seconds as i64).format(&format).into_bytes())
        }
        _ => RowValue::Null,
    }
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
        assert!(function.accepts_arity(arguments.len()), "{name}");
        String::from_utf8_lossy(&(function.run)(&arguments).text()).into_owned()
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
            ("abs", &["x"], ""),
            ("max", &["9", "10"], "9"),
        ] {
            assert_eq!(call(name, arguments), expected, "{name}");
        }
    }
}
