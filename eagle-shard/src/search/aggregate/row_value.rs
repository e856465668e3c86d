//! The dynamically typed values of a search: of fields, expressions and reducers.

use std::{borrow::Cow, cmp::Ordering};

use eagle_resp::{Reply, parse_f64};

use crate::search::exec::encoding::WireWriter;

/// A field, expression or reducer value.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) enum RowValue {
    #[default]
    Null,
    Number(f64),
    Text(Vec<u8>),
    List(Vec<RowValue>),
}

impl RowValue {
    pub(crate) fn text(&self) -> Cow<'_, [u8]> {
        match self {
            Self::Null => Cow::Borrowed(b""),
            Self::Number(number) => Cow::Owned(format_number(*number).into_bytes()),
            Self::Text(text) => Cow::Borrowed(text),
            Self::List(items) => {
                Cow::Owned(items.iter().map(Self::text).collect::<Vec<_>>().join(&b","[..]))
            }
        }
    }

    /// The value as a number, parsing a text if needed.
    pub(crate) fn number(&self) -> Option<f64> {
        match self {
            Self::Number(number) => Some(*number),
            Self::Text(text) => parse_f64(text),
            Self::Null | Self::List(_) => None,
        }
    }

    pub(crate) fn is_true(&self) -> bool {
        match self {
            Self::Null => false,
            Self::Number(number) => *number != 0.0,
            Self::Text(text) => !text.is_empty(),
            Self::List(items) => !items.is_empty(),
        }
    }

    /// Compares numbers numerically and texts bytewise. Null comes last.
    pub(crate) fn compare(&self, other: &Self) -> Ordering {
        match (self, other) {
            (Self::Null, Self::Null) => Ordering::Equal,
            (Self::Null, _) => Ordering::Greater,
            (_, Self::Null) => Ordering::Less,
            (Self::Text(text), Self::Text(other)) => text.cmp(other),
            (Self::List(items), Self::List(others)) => {
                let pairs = items.iter().zip(others);
                let first = pairs.map(|(item, other)| item.compare(other)).find(|by| by.is_ne());
                first.unwrap_or_else(|| items.len().cmp(&others.len()))
            }
            _ => match (self.number(), other.number()) {
                (Some(number), Some(other)) => {
                    let by_nan = || number.is_nan().cmp(&other.is_nan());
                    number.partial_cmp(&other).unwrap_or_else(by_nan)
                }
                _ => self.text().cmp(&other.text()),
            },
        }
    }

    /// The sort order: numbers, then texts, then lists. Sorting panics without a total order, which
    /// [`Self::compare`] is not: it has `"10" < "9" < 9.5 < "10"`.
    fn sort_order(&self, other: &Self) -> Ordering {
        let rank = |value: &Self| match value {
            Self::Number(_) => 0,
            Self::Text(_) => 1,
            Self::List(_) => 2,
            Self::Null => 3,
        };
        if let (Self::List(items), Self::List(others)) = (self, other) {
            let mut orders = items.iter().zip(others).map(|(item, other)| item.sort_order(other));
            return orders.find(|by| by.is_ne()).unwrap_or_else(|| items.len().cmp(&others.len()));
        }
        rank(self).cmp(&rank(other)).then_with(|| self.compare(other))
    }

    /// The sort order, ascending or descending. Null comes last in both.
    pub(crate) fn sort_order_directed(&self, other: &Self, is_descending: bool) -> Ordering {
        let is_missing = *self == Self::Null || *other == Self::Null;
        let order = self.sort_order(other);
        if is_descending && !is_missing { order.reverse() } else { order }
    }

    pub(crate) fn write(&self, reply: &mut Reply<'_>) {
        match self {
            Self::Null => reply.null(),
            Self::List(items) => {
                reply.array(items.len());
                items.iter().for_each(|item| item.write(reply));
            }
            _ => reply.bulk(&self.text()),
        }
    }

    /// Encodes it as the key of a hash table: equal numbers get equal bytes.
    pub(super) fn write_key(&self, wire: &mut WireWriter) {
        match self {
            Self::Number(number) if number.is_nan() => wire.value(&Self::Number(f64::NAN)),
            Self::Number(number) => wire.value(&Self::Number(number + 0.0)),
            _ => wire.value(self),
        };
    }

    /// The approximate size in bytes.
    pub(crate) fn memory_bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Null | Self::Number(_) => 0,
                Self::Text(text) => text.len(),
                Self::List(items) => items.iter().map(Self::memory_bytes).sum(),
            }
    }
}

/// Formats a number with 12 significant digits, as search clients expect: `3`, `0.5`,
/// `3.60555127546`.
pub(crate) fn format_number(number: f64) -> String {
    const DIGITS: i32 = 12;
    if number.is_nan() {
        return "nan".to_owned();
    }
    if number.is_infinite() {
        return if number > 0.0 { "inf" } else { "-inf" }.to_owned();
    }
    if number.fract() == 0.0 && number.abs() < 9.2e18 {
        return (number as i64).to_string();
    }
    let scientific = format!("{number:.*e}", DIGITS as usize - 1);
    let (mantissa, exponent) = scientific.split_once('e').expect("it has an exponent");
    let exponent: i32 = exponent.parse().expect("an exponent is a number");
    if (-4..DIGITS).contains(&exponent) {
        let text = format!("{number:.*}", (DIGITS - 1 - exponent) as usize);
        return trim_zeros(&text).to_owned();
    }
    let sign = if exponent < 0 { '-' } else { '+' };
    format!("{}e{sign}{:02}", trim_zeros(mantissa), exponent.abs())
}

/// Strips trailing zeros from the decimals.
fn trim_zeros(text: &str) -> &str {
    if text.contains('.') { text.trim_end_matches('0').trim_end_matches('.') } else { text }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_twelve_digits() {
        // Like C's %.12g, except that integers keep all digits.
        for (number, text) in [
            (0.0, "0"),
            (-0.0, "0"),
            (3.0, "3"),
            (0.5, "0.5"),
            (3.605_551_275_463_989, "3.60555127546"),
            (6_373_878_785_249_699_840.0, "6373878785249699840"),
            (0.000_012_5, "1.25e-05"),
            (0.000_125, "0.000125"),
            (1.5e300, "1.5e+300"),
            (f64::NEG_INFINITY, "-inf"),
        ] {
            assert_eq!(format_number(number), text);
        }
    }

    #[test]
    fn missing_values_come_last() {
        // This holds in both directions. Numeric texts compare numerically with numbers.
        let (ten, nine) = (RowValue::Text(b"10".to_vec()), RowValue::Number(9.0));
        assert_eq!(ten.compare(&nine), Ordering::Greater);
        for is_descending in [false, true] {
            assert_eq!(RowValue::Null.sort_order_directed(&nine, is_descending), Ordering::Greater);
            assert_eq!(nine.sort_order_directed(&RowValue::Null, is_descending), Ordering::Less);
        }
        assert_eq!(ten.sort_order_directed(&nine, true), Ordering::Less);
    }
}
