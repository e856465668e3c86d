//! Parsing and formatting of numbers, compatible with Redis.
//!
//! An integer must print as the same text that it was read from. A floating point number is
//! anything that C's `strtod` accepts ([`parse_f64`]), and is written with the same digits as in
//! Redis 7.2 ([`format_f64`]). `INCRBYFLOAT` and `HINCRBYFLOAT` calculate in x87's 80-bit format
//! ([`LongDouble`]).

use rustc_apfloat::{Float, ieee::Double};

mod hex;
mod long_double;
mod shortest;

pub use long_double::LongDouble;
pub(crate) use shortest::format_f64_bytes;
pub use shortest::{F64_TEXT_MAX, format_f64, format_f64_shortest};

/// Reads a signed integer: decimal digits with an optional `-`. No `+`, spaces, leading zeros or
/// `-0`.
pub fn parse_i64(text: &[u8]) -> Option<i64> {
    match text {
        [b'-', digits @ ..] => match parse_u64(digits)? {
            0 => None,
            n if n <= i64::MIN.unsigned_abs() => Some((n as i64).wrapping_neg()),
            _ => None,
        },
        digits => i64::try_from(parse_u64(digits)?).ok(),
    }
}

/// Reads an unsigned integer: decimal digits. No sign, spaces or leading zeros.
pub fn parse_u64(text: &[u8]) -> Option<u64> {
    match text {
        [b'0'] => Some(0),
        // So few digits cannot overflow.
        [b'1'..=b'9', ..] if text.len() < 20 => text
            .iter()
            .try_fold(0, |n, byte| byte.is_ascii_digit().then(|| 10 * n + u64::from(byte - b'0'))),
        [b'1'..=b'9', ..] if text.len() == 20 => text.iter().try_fold(0u64, |n, byte| {
            let digit = byte.wrapping_sub(b'0');
            (digit <= 9).then_some(n)?.checked_mul(10)?.checked_add(u64::from(digit))
        }),
        _ => None,
    }
}

/// Reads a floating point number as Redis does for scores and floats. All of `text` must be a
/// number for C's `strtod`: `1e3`, `.5`, `+7`, `0x1p-3`, `inf`, `-Infinity`. Spaces, NaN, and
/// numbers that overflow to infinity or underflow to zero are refused.
pub fn parse_f64(text: &[u8]) -> Option<f64> {
    // Many scores are integers, whose conversion rounds as parsing does.
    if let Some(integer) = parse_i64(text) {
        return Some(integer as f64);
    }
    // Up to 15 digits and their divisor are exact, so the quotient is rounded only once.
    if text.len() <= 15
        && let Some((digits, divisor)) = parse_fraction(text)
    {
        let magnitude = digits as i64 as f64 / divisor.cast_signed() as f64;
        return Some(if text[0] == b'-' { -magnitude } else { magnitude });
    }
    if hex::has_prefix(text) {
        return hex::parse::<Double>(text).map(|n| f64::from_bits(n.to_bits() as u64));
    }
    if let Some(is_negative) = parse_infinity(text) {
        return Some(if is_negative { f64::NEG_INFINITY } else { f64::INFINITY });
    }
    if !is_decimal(text) {
        return None;
    }
    let n: f64 = std::str::from_utf8(text).ok()?.parse().ok()?;
    (n.is_finite() && (n != 0.0 || is_literal_zero(text))).then_some(n)
}

/// The magnitude of a number without an exponent, as its digits and a power of ten that divides
/// them. `None` unless it has 1 to 18 digits before an optional point, and up to 18 after it.
#[inline]
fn parse_fraction(text: &[u8]) -> Option<(u128, u64)> {
    const DIGITS_MAX: usize = 18;
    let take_digits = |text: &mut &[u8]| {
        let (mut number, mut power) = (0, 1_u64);
        for _ in 0..DIGITS_MAX {
            let [digit @ b'0'..=b'9', rest @ ..] = *text else { break };
            (number, power, *text) = (10 * number + u64::from(digit - b'0'), 10 * power, rest);
        }
        (u128::from(number), power)
    };
    let mut rest = strip_sign(text);
    let (whole, 10..) = take_digits(&mut rest) else { return None };
    if !rest.is_empty() {
        rest = rest.strip_prefix(b".")?;
    }
    let (fraction, divisor) = take_digits(&mut rest);
    rest.is_empty().then(|| (whole * u128::from(divisor) + fraction, divisor))
}

/// Whether all of `text` is a decimal number. Sign, point and exponent are optional.
fn is_decimal(text: &[u8]) -> bool {
    let digits = |text: &[u8]| text.iter().take_while(|byte| byte.is_ascii_digit()).count();
    let unsigned = strip_sign(text);
    let integer_digits = digits(unsigned);
    let mut rest = &unsigned[integer_digits..];
    let mut fraction = 0;
    if let [b'.', after_point @ ..] = rest {
        fraction = digits(after_point);
        rest = &after_point[fraction..];
    }
    if let [b'e' | b'E', exponent @ ..] = rest {
        let exponent = strip_sign(exponent);
        if exponent.is_empty() {
            return false;
        }
        rest = &exponent[digits(exponent)..];
    }
    integer_digits + fraction > 0 && rest.is_empty()
}

/// Whether all digits of a decimal number before its exponent are zeros.
fn is_literal_zero(text: &[u8]) -> bool {
    text.iter()
        .take_while(|byte| !matches!(byte, b'e' | b'E'))
        .all(|byte| !matches!(byte, b'1'..=b'9'))
}

/// If `text` spells infinity, returns whether it is negative.
fn parse_infinity(text: &[u8]) -> Option<bool> {
    let word = strip_sign(text);
    let is_infinity = word.eq_ignore_ascii_case(b"inf") || word.eq_ignore_ascii_case(b"infinity");
    is_infinity.then(|| text[0] == b'-')
}

fn strip_sign(text: &[u8]) -> &[u8] {
    match text {
        [b'+' | b'-', rest @ ..] => rest,
        _ => text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_integers_are_parsed() {
        // A text is an integer exactly if the integer prints as that text.
        let magnitudes = (0..=20).map(|power| 10_i128.pow(power)).chain([1 << 63, 1 << 64]);
        for n in magnitudes.flat_map(|n| [n - 1, n, n + 1]).flat_map(|n| [n, -n]) {
            assert_eq!(parse_i64(n.to_string().as_bytes()), i64::try_from(n).ok(), "{n}");
            for (before, after) in [("+", ""), ("0", ""), ("-0", ""), (" ", ""), ("", " ")] {
                let text = format!("{before}{n}{after}");
                assert_eq!(parse_i64(text.as_bytes()), None, "{text:?}");
            }
        }
        for text in ["", "-", "-0", "--7", "7x"] {
            assert_eq!(parse_i64(text.as_bytes()), None, "{text:?}");
        }
        let mut random = crate::test_random();
        for _ in 0..100_000 {
            let len = random.usize(..6);
            let text: Vec<u8> = (0..len).map(|_| b"-+0129 "[random.usize(..7)]).collect();
            let prints_same = std::str::from_utf8(&text)
                .ok()
                .and_then(|text| text.parse::<i64>().ok())
                .filter(|n| n.to_string().as_bytes() == text);
            assert_eq!(parse_i64(&text), prints_same, "{}", text.escape_ascii());
        }
        for n in (0..10_000).map(|_| random.i64(..) >> random.u32(..64)) {
            assert_eq!(parse_i64(n.to_string().as_bytes()), Some(n));
        }
    }

    #[test]
    fn unsigned_integers_reach_64_bits() {
        // The largest unsigned integer is read, the next is not.
        assert_eq!(parse_u64(b"18446744073709551615"), Some(u64::MAX));
        assert_eq!(parse_u64(b"18446744073709551616"), None);
        assert_eq!(parse_u64(b"0"), Some(0));
        assert_eq!(parse_u64(b"-1"), None);
        assert_eq!(parse_u64(b"00"), None);
    }

    #[test]
    fn fractions_are_rounded_as_with_an_exponent() {
        // An exponent selects the general parsers. Binary fractions of many digits are ties.
        let mut random = crate::test_random();
        for _ in 0..20_000 {
            let mut digits = || (random.u64(..) >> random.u32(..64)).to_string();
            let (whole, any) = (digits(), digits());
            let binary = format!("{:08}", 390_625 * random.u32(..256));
            let nines = format!("{}.{}", (1_u64 << random.u32(..60)) - 1, "9".repeat(18));
            for text in [format!("{whole}.{any}"), format!("-{whole}.{binary}"), nines, whole] {
                let general = format!("{text}e0");
                let (short, general) = (text.as_bytes(), general.as_bytes());
                assert_eq!(parse_f64(short), parse_f64(general), "{text}");
                assert_eq!(LongDouble::parse(short), LongDouble::parse(general), "{text}");
            }
        }
    }

    #[test]
    fn floats_are_parsed_like_strtod() {
        // Texts that a real Redis accepts as a score, and texts that it refuses.
        let infinity = f64::INFINITY;
        let rows: &[(&str, Option<f64>)] = &[
            ("1", Some(1.0)),
            ("+1", Some(1.0)),
            ("007", Some(7.0)),
            ("-1.5", Some(-1.5)),
            ("1.", Some(1.0)),
            (".5", Some(0.5)),
            ("5e-1", Some(0.5)),
            ("1E+2", Some(100.0)),
            ("0e99999", Some(0.0)),
            ("5e-324", Some(5e-324)),
            ("0x10", Some(16.0)),
            ("-0X1.8p1", Some(-3.0)),
            ("0x.8", Some(0.5)),
            ("0x1P-1074", Some(5e-324)),
            ("0x0p999999", Some(0.0)),
            ("inf", Some(infinity)),
            ("+INF", Some(infinity)),
            ("-Infinity", Some(-infinity)),
            ("", None),
            ("-", None),
            (".", None),
            ("e5", None),
            ("1e", None),
            ("1e+", None),
            ("1e5.", None),
            (" 1", None),
            ("1 ", None),
            ("1_0", None),
            ("1f", None),
            ("+-1", None),
            ("0x", None),
            ("0x.", None),
            ("0x1p", None),
            ("0x1p+", None),
            ("0x+1", None),
            ("0x1g", None),
            ("infinit", None),
            ("nan", None),
            ("nan(1)", None),
            ("1e400", None),
            ("-1e400", None),
            ("1e-400", None),
            ("0x1p99999999999999999999", None),
            ("0x1p-1076", None),
        ];
        for &(text, expected) in rows {
            assert_eq!(parse_f64(text.as_bytes()), expected, "{text:?}");
        }
        assert_eq!(parse_f64(b"-0").map(f64::to_bits), Some((-0.0f64).to_bits()));
        assert_eq!(parse_f64(b"\xff"), None);
        assert_eq!(parse_f64(b"1\0"), None);
    }
}
