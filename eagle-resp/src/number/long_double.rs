//! C's `long double` on x87: the 80-bit floating point format in which Redis computes `INCRBYFLOAT`
//! and `HINCRBYFLOAT`.
//!
//! Parsing and addition round to nearest, as the CPU does. Formatting is exact, like C's `%.17Lf`
//! with trailing zeros removed. A number is a sign, a 64-bit significand and an exponent: value =
//! significand * 2^exponent. The accepted texts and the printed digits match those of Redis 7.2.

use rustc_apfloat::{
    Float, FloatConvert, Round, Status,
    ieee::{Double, X87DoubleExtended},
};

use super::{hex, is_decimal, is_literal_zero, parse_fraction, parse_infinity};

/// The longest text that Redis parses as a long double, in bytes.
const TEXT_LEN_MAX: usize = 5 * 1024 - 1;

/// Ten to the power of the maximum number of decimals written.
const SCALE: u128 = 10u128.pow(17);

/// An encoded number: sign, 15 bits of exponent, 64 bits of significand.
const EXPONENT_MASK: i32 = 0x7fff;
/// The bias that is added to an exponent to encode it.
const EXPONENT_BIAS: i32 = 16383;

/// An 80-bit floating point number that is not NaN.
#[derive(Clone, Copy, Debug, PartialEq, PartialOrd)]
pub struct LongDouble(X87DoubleExtended);

impl LongDouble {
    /// Parses the whole text as C's `strtold` does, in decimal or hexadecimal. Rejects whitespace,
    /// NaN, overflow and underflow to zero. Infinity is accepted only if it is spelled out.
    pub fn parse(text: &[u8]) -> Option<Self> {
        if text.len() > TEXT_LEN_MAX {
            return None;
        }
        if let Some((digits @ 1.., divisor)) = parse_fraction(text) {
            return Some(Self::from_quotient(text[0] == b'-', digits, divisor));
        }
        if hex::has_prefix(text) {
            return hex::parse(text).map(Self);
        }
        if let Some(is_negative) = parse_infinity(text) {
            let infinity = X87DoubleExtended::INFINITY;
            return Some(Self(if is_negative { -infinity } else { infinity }));
        }
        if !is_decimal(text) {
            return None;
        }
        let text = std::str::from_utf8(text).expect("digits are ASCII");
        let parsed = X87DoubleExtended::from_str_r(text, Round::NearestTiesToEven).ok()?;
        let is_out_of_range = parsed.status.contains(Status::OVERFLOW)
            || parsed.value.is_zero() && !is_literal_zero(text.as_bytes());
        (!is_out_of_range).then_some(Self(parsed.value))
    }

    /// Rounds a quotient of positive numbers. The divisor is below 2^60, so one division gives more
    /// bits than a significand has.
    fn from_quotient(is_negative: bool, dividend: u128, divisor: u64) -> Self {
        let (shift, divisor) = (dividend.leading_zeros(), u128::from(divisor));
        let quotient = (dividend << shift) / divisor;
        let is_inexact = quotient * divisor != dividend << shift;
        let bits = quotient << quotient.leading_zeros() | u128::from(is_inexact);
        let (kept, lost) = (bits >> 64, bits as u64);
        let rounded = kept + u128::from(lost > 1 << 63 || lost == 1 << 63 && kept % 2 == 1);
        let carry = (rounded >> 64) as u32;
        let exponent = EXPONENT_BIAS.unsigned_abs() + quotient.ilog2() + carry - shift;
        let high = u128::from(is_negative) << 15 | u128::from(exponent);
        Self(X87DoubleExtended::from_bits(high << 64 | rounded >> carry))
    }

    /// The same number, which must not be NaN.
    pub fn from_f64(n: f64) -> Self {
        Self(Double::from_bits(n.to_bits().into()).convert(&mut false).value)
    }

    /// The same number.
    pub fn from_i64(n: i64) -> Self {
        Self(X87DoubleExtended::from_i128(n.into()).value)
    }

    /// The number without its fraction, or `None` if it is out of range.
    pub fn to_i64(self) -> Option<i64> {
        let range = Self::from_i64(i64::MIN)..=Self::from_i64(i64::MAX);
        self.0.to_i128(128).value.try_into().ok().filter(|_| range.contains(&self))
    }

    /// The sum, or `None` if it is NaN.
    pub fn sum(self, other: Self) -> Option<Self> {
        let sum = (self.0 + other.0).value;
        (!sum.is_nan()).then_some(Self(sum))
    }

    /// The sum, or `None` if it is infinite or NaN.
    pub fn checked_add(self, other: Self) -> Option<Self> {
        self.sum(other).filter(|sum| sum.is_finite())
    }

    /// The difference, or `None` if it is infinite or NaN.
    pub fn checked_sub(self, other: Self) -> Option<Self> {
        self.checked_add(Self(-other.0))
    }

    /// The largest finite number.
    pub fn largest() -> Self {
        Self(X87DoubleExtended::largest())
    }

    /// The most negative finite number.
    pub fn smallest() -> Self {
        Self(-X87DoubleExtended::largest())
    }

    /// Whether it is finite.
    pub fn is_finite(self) -> bool {
        self.0.is_finite()
    }

    /// Appends the number in decimal, rounded to 17 decimals, without trailing zeros or exponent,
    /// and never as `-0`. At most 4,934 bytes.
    pub fn write(self, out: &mut Vec<u8>) {
        let start = out.len();
        if self.0.is_negative() {
            out.push(b'-');
        }
        if !self.0.is_finite() {
            out.extend_from_slice(b"inf");
            return;
        }
        let (significand, exponent) = self.parts();
        if exponent > 0 {
            write_product(significand, 2, exponent.unsigned_abs(), out);
        } else {
            write_fraction(significand, exponent.unsigned_abs(), out);
        }
        if &out[start..] == b"-0" {
            out.remove(start);
        }
    }

    /// The number as C prints it with `%.17Lg`: 17 significant digits, without trailing zeros.
    pub fn format_17g(self) -> String {
        const DIGITS: usize = 17;
        let sign = if self.0.is_negative() { "-" } else { "" };
        if !self.0.is_finite_non_zero() {
            return format!("{sign}{}", if self.0.is_zero() { "0" } else { "inf" });
        }
        // These digits are exact, because 2^-n = 5^n * 10^-n.
        let ((significand, shift), mut exact) = (self.parts(), Vec::new());
        write_product(significand, if shift < 0 { 5 } else { 2 }, shift.unsigned_abs(), &mut exact);
        let (kept, lost) = exact.split_at(DIGITS);
        let kept = kept.iter().fold(0, |number, digit| 10 * number + u64::from(digit - b'0'));
        let is_even_tie = kept % 2 == 0 && lost[1..].iter().all(|digit| *digit == b'0');
        let rounds_up = lost[0] > b'5' || lost[0] == b'5' && !is_even_tie;
        let digits = (kept + u64::from(rounds_up)).to_string();
        let exponent = (digits.len() + lost.len() - 1) as i32 + shift.min(0);
        let (zeros, point, suffix) = match exponent {
            -4..0 => (exponent.unsigned_abs() as usize, 1, String::new()),
            0..17 => (0, exponent.unsigned_abs() as usize + 1, String::new()),
            _ => (0, 1, format!("e{exponent:+03}")),
        };
        let mut text = "0".repeat(zeros) + &digits;
        text.insert(point, '.');
        format!("{sign}{}{suffix}", text.trim_end_matches('0').trim_end_matches('.'))
    }

    /// The significand and the exponent of a finite number.
    fn parts(self) -> (u64, i32) {
        let bits = self.0.to_bits();
        (bits as u64, ((bits >> 64) as i32 & EXPONENT_MASK).max(1) - EXPONENT_BIAS - 63)
    }
}

/// Appends `significand * 2^-shift`, rounded half to even. No product here has more than 121 bits.
fn write_fraction(significand: u64, shift: u32, out: &mut Vec<u8>) {
    let mut whole = significand.checked_shr(shift).unwrap_or(0);
    let fraction = significand - whole.checked_shl(shift).unwrap_or(0);
    let scaled = u128::from(fraction) * SCALE;
    let mut decimals = scaled.checked_shr(shift).unwrap_or(0);
    let lost = scaled - decimals.checked_shl(shift).unwrap_or(0);
    // For shifts of 128 or more, half of the last decimal exceeds any product.
    let half = if shift == 0 { 1 } else { 1u128.checked_shl(shift - 1).unwrap_or(u128::MAX) };
    if lost > half || lost == half && decimals % 2 == 1 {
        decimals += 1;
    }
    if decimals == SCALE {
        decimals = 0;
        whole += 1;
    }
    out.extend_from_slice(itoa::Buffer::new().format(whole).as_bytes());
    if decimals > 0 {
        // An extra leading digit preserves the leading zeros.
        let mut digits = itoa::Buffer::new();
        let digits = digits.format((SCALE + decimals) as u64).trim_end_matches('0');
        out.push(b'.');
        out.extend_from_slice(&digits.as_bytes()[1..]);
    }
}

/// Appends `significand * base^exponent`, a non-zero integer, for a base up to 5. It multiplies
/// groups of nine digits, least significant first.
fn write_product(significand: u64, base: u64, exponent: u32, out: &mut Vec<u8>) {
    const GROUP: u64 = 1_000_000_000;
    /// A factor is less than a group, and so is each carry.
    const STEP: u32 = 12;
    let higher = |rest: &u64| Some(rest / GROUP).filter(|rest| *rest > 0);
    let mut groups: Vec<u64> =
        std::iter::successors(Some(significand), higher).map(|rest| rest % GROUP).collect();
    for done in (0..exponent).step_by(STEP as usize) {
        let (factor, mut carry) = (base.pow(STEP.min(exponent - done)), 0);
        for group in &mut groups {
            let product = *group * factor + carry;
            (*group, carry) = (product % GROUP, product / GROUP);
        }
        groups.extend(Some(carry).filter(|carry| *carry > 0));
    }
    let first = groups.pop().expect("an integer has digits");
    out.extend_from_slice(itoa::Buffer::new().format(first).as_bytes());
    for group in groups.iter().rev() {
        out.extend_from_slice(&itoa::Buffer::new().format(GROUP + group).as_bytes()[1..]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn to_text(n: LongDouble) -> String {
        let mut out = Vec::new();
        n.write(&mut out);
        String::from_utf8(out).expect("digits")
    }

    #[test]
    fn sums_are_those_of_a_server() {
        // The results match a Redis server's replies to INCRBYFLOAT digit for digit, including
        // errors.
        let rows = include_str!("recorded_sums.txt").lines().filter(|line| !line.starts_with('#'));
        let mut count = 0;
        for row in rows {
            let mut words = row.split(' ');
            let mut word = || words.next().expect("three words");
            let (a, b, expected) = (word(), word(), word());
            let sum = match (LongDouble::parse(a.as_bytes()), LongDouble::parse(b.as_bytes())) {
                (Some(a), Some(b)) => a.checked_add(b).map_or("not-finite".to_owned(), to_text),
                _ => "not-a-float".to_owned(),
            };
            assert_eq!(sum, expected, "{a} + {b}");
            count += 1;
        }
        assert!(count > 200, "only {count} rows");
    }

    #[test]
    fn the_largest_number_has_all_its_digits() {
        // The largest long double is written in full: (2^64 - 1) * 2^16320 has 4933 digits.
        let text = to_text(LongDouble::parse(b"1.18973149535723176502e4932").expect("in range"));
        assert_eq!(text.len(), 4933);
        assert!(text.starts_with(
            "118973149535723176502126385303097020516906332229462420044032373389173700"
        ));
        assert!(text.ends_with("8849149662444156604419552086811989770240"));
    }

    #[test]
    fn whitespace_and_overlong_texts_are_rejected() {
        // Texts that C would parse only in part, or that have whitespace, are rejected. The longest
        // accepted text has 5119 bytes.
        for text in [&b""[..], b" 1", b"1 ", b"\t1", b"1\0", b"\xff"] {
            assert_eq!(LongDouble::parse(text), None, "{}", text.escape_ascii());
        }
        assert!(LongDouble::parse(&[b'0'; 5119]).is_some());
        assert!(LongDouble::parse(&[b'0'; 5120]).is_none());
    }

    #[test]
    fn integers_are_exact_to_64_bits() {
        // 64-bit integers are written exactly as they were read.
        let mut random = crate::test_random();
        for _ in 0..10_000 {
            let n = random.u64(..) >> random.u32(..64);
            let parsed = LongDouble::parse(n.to_string().as_bytes()).expect("an integer");
            assert_eq!(to_text(parsed), n.to_string());
        }
    }
}
