//! Formats a floating point number with the same digits as a Redis reply.
//!
//! Redis 7.2 prints integers in full as long as they are certainly exact, and everything else with
//! Grisu2. That nearly always gives the fewest digits that read back as the same number, but one
//! more about once in a thousand. This is why `{}` cannot be used: a reply must have exactly Redis'
//! digits.
//!
//! The interval of reals that round to the number is scaled to 64-bit fixed point, as in Grisu2:
//! the error of that step decides where the extra digit appears. The rest is exact arithmetic. It
//! finds the largest power of ten with a multiple in the interval, and takes the nearest multiple.
//!
//! Source: F. Loitsch, "Printing Floating-Point Numbers Quickly and Accurately with Integers",
//! PLDI 2010, section 5.

/// The buffer size that fits any number, in bytes.
pub const F64_TEXT_MAX: usize = 32;

/// Integers up to this magnitude are printed in full: half of the range of an `i64`.
const INTEGER_MAX: f64 = (i64::MAX / 2) as f64;
/// The maximum number of fraction bits of a [`RoundingInterval`].
const FRACTION_BITS_MAX: i32 = 60;

/// Formats `n` as in a Redis 7.2 reply: `3`, `0.1`, `1e+30`, `-0`, `inf`, `-inf`, `nan`.
pub fn format_f64(n: f64, text: &mut [u8; F64_TEXT_MAX]) -> &str {
    std::str::from_utf8(format_f64_bytes(n, text)).expect("digits are ASCII")
}

/// Like [`format_f64`], but an integer gets the fewest digits too: `1e+8`.
pub fn format_f64_shortest(n: f64, text: &mut [u8; F64_TEXT_MAX]) -> &str {
    if !n.is_normal() {
        return format_f64(n, text);
    }
    let mut text = TextBuffer { bytes: text, len: 0 };
    if n < 0.0 {
        text.push(b"-");
    }
    let (significand, power) = RoundingInterval::around(n.abs()).shortest_decimal();
    text.push_decimal(significand, power);
    std::str::from_utf8(&text.bytes[..text.len]).expect("digits are ASCII")
}

/// Like [`format_f64`], without the cost of validating UTF-8.
pub(crate) fn format_f64_bytes(n: f64, text: &mut [u8; F64_TEXT_MAX]) -> &[u8] {
    let mut text = TextBuffer { bytes: text, len: 0 };
    if n.is_nan() {
        text.push(b"nan");
    } else {
        if n.is_sign_negative() {
            text.push(b"-");
        }
        let n = n.abs();
        if n.is_infinite() {
            text.push(b"inf");
        } else if n <= INTEGER_MAX && (n as i64) as f64 == n {
            text.push(itoa::Buffer::new().format(n as u64).as_bytes());
        } else {
            let (significand, power) =
                short_decimal(n).unwrap_or_else(|| RoundingInterval::around(n).shortest_decimal());
            text.push_decimal(significand, power);
        }
    }
    &text.bytes[..text.len]
}

/// The result of [`RoundingInterval::shortest_decimal`] for most fractions with up to seven decimal
/// places, such as prices and coordinates, at the cost of one multiplication.
fn short_decimal(n: f64) -> Option<(u64, i32)> {
    const PLACES: u32 = 7;
    const SCALE: u64 = 10_u64.pow(PLACES);
    // Half a unit in the last place, less twice the error of a `RoundingInterval`.
    const TOLERANCE: u64 = SCALE / 2 - SCALE / 256;
    // No two decimals of up to 15 digits round to the same number, so there is no shorter one.
    if !(1e-3..1e8).contains(&n) {
        return None;
    }
    // `n` is `ulps` / 2^`point`.
    let (ulps, point) = (n.to_bits() % (1 << 52) + (1 << 52), (1075 - (n.to_bits() >> 52)) % 64);
    let high = u128::from(ulps) * u128::from(SCALE) + u128::from(TOLERANCE);
    if high as u64 % (1 << point) > 2 * TOLERANCE {
        return None;
    }
    let (mut significand, mut power) = ((high >> point) as u64, -(PLACES as i32));
    while significand.is_multiple_of(10) {
        (significand, power) = (significand / 10, power + 1);
    }
    Some((significand, power))
}

/// A number and the bounds of the reals that round to it, times 10^`scale`, in fixed point.
struct RoundingInterval {
    low: u64,
    value: u64,
    high: u64,
    fraction_bits: u32,
    scale: i32,
}

impl RoundingInterval {
    /// The interval of a positive finite number.
    fn around(n: f64) -> Self {
        // Subnormal numbers have the spacing of the first binade, without its implicit bit.
        let binade = (n.to_bits() >> 52).saturating_sub(1);
        let ulps = n.to_bits() - (binade << 52);
        let padding = ulps.leading_zeros();
        let (value, ulp) = (ulps << padding, 1 << padding);
        let ulp_below = if ulps == 1 << 52 { ulp / 2 } else { ulp };
        // `n` is `value` / 2^`point`.
        let point = 1074 + padding as i32 - binade as i32;

        // The smallest power in the table that does not leave too many fraction bits.
        let scale_min = ceil_log10_of_pow2(point - FRACTION_BITS_MAX - 1);
        let index = (scale_min - POWER_FIRST + POWER_STEP - 1) / POWER_STEP;
        let scale = POWER_FIRST + index * POWER_STEP;
        let scaled = |n| rounded_high_product(n, POWERS[index as usize]);
        Self {
            // Each product may be off by one, so the bounds move inwards.
            low: scaled(value - ulp_below / 2) + 1,
            value: scaled(value),
            high: scaled(value + ulp / 2) - 1,
            fraction_bits: (point - power_exponent(scale) - 64) as u32,
            scale,
        }
    }

    /// The decimal with the fewest digits in the interval: a significand and its power of ten.
    fn shortest_decimal(&self) -> (u64, i32) {
        let bits = self.fraction_bits;
        // With this many more decimal places, the interval is sure to contain an integer.
        let places = ceil_log10_of_pow2(bits.saturating_sub((self.high - self.low).ilog2()) as i32);
        let factor = u128::from(10_u64.pow(places as u32));
        let [low, value, high] = [self.low, self.value, self.high].map(|n| u128::from(n) * factor);
        let floor = |n: u128| (n >> bits) as u64;

        // The candidates are `below + 1..=last`. In Redis' replies, the lower bound itself saves a
        // digit only if it has no fraction.
        let includes_low = self.low.trailing_zeros() >= bits;
        let (mut below, mut last) = (floor(low) - u64::from(includes_low), floor(high));
        let (mut unit, mut power) = (1, -self.scale - places);
        for digits in [16, 8, 4, 2, 1] {
            let divisor = 10_u64.pow(digits);
            if below / divisor < last / divisor {
                (below, last) = (below / divisor, last / divisor);
                (unit, power) = (unit * divisor, power + digits as i32);
            }
        }
        let nearest = floor(value + (u128::from(unit) << (bits - 1))) / unit;
        let is_outside = u128::from(nearest * unit) << bits < low;
        (last.min(nearest + u64::from(is_outside)), power)
    }
}

/// `a` * `b` / 2^64, rounded to nearest.
fn rounded_high_product(a: u64, b: u64) -> u64 {
    ((u128::from(a) * u128::from(b) + (1 << 63)) >> 64) as u64
}

/// The exponent of the smallest power of ten that is at least 2^`exponent`.
fn ceil_log10_of_pow2(exponent: i32) -> i32 {
    // The factor is log10(2) with 20 fraction bits.
    -((-exponent * 315_653) >> 20)
}

/// The binary exponent of a power of ten with a 64-bit significand: the floor of its logarithm,
/// minus 63.
fn power_exponent(power: i32) -> i32 {
    ((power * 217_706) >> 16) - 63
}

/// A fixed-size output buffer.
struct TextBuffer<'a> {
    bytes: &'a mut [u8; F64_TEXT_MAX],
    len: usize,
}

impl TextBuffer<'_> {
    fn push(&mut self, more: &[u8]) {
        self.bytes[self.len..self.len + more.len()].copy_from_slice(more);
        self.len += more.len();
    }

    /// Appends `significand` * 10^`power`, with an exponent where Redis' replies have one.
    fn push_decimal(&mut self, significand: u64, power: i32) {
        let mut buffer = itoa::Buffer::new();
        let digits = buffer.format(significand).as_bytes();
        let exponent = power + digits.len() as i32 - 1;
        if (-6..=7).contains(&power) || (-3..=3).contains(&exponent) {
            return self.push_with_point(digits, exponent + 1);
        }
        self.push_with_point(digits, 1);
        self.push(if exponent < 0 { b"e-" } else { b"e+" });
        self.push(buffer.format(exponent.unsigned_abs()).as_bytes());
    }

    /// Appends digits with a decimal point at this offset. Zeros fill the gap if it is outside.
    fn push_with_point(&mut self, digits: &[u8], point: i32) {
        let (whole, fraction) = digits.split_at(digits.len().min(point.max(0) as usize));
        self.push(whole);
        self.zeros(point.max(1) as usize - whole.len());
        if !fraction.is_empty() {
            self.push(b".");
            self.zeros((-point).max(0) as usize);
            self.push(fraction);
        }
    }

    fn zeros(&mut self, n: usize) {
        (0..n).for_each(|_| self.push(b"0"));
    }
}

/// The first power of ten in the table.
const POWER_FIRST: i32 = -348;
/// The step between the powers of ten in the table.
const POWER_STEP: i32 = 8;

/// Significands of 10^-348, 10^-340, ... 10^340, rounded to 64 bits.
#[rustfmt::skip]
const POWERS: [u64; 87] = [
    0xfa8f_d5a0_081c_0288, 0xbaae_e17f_a23e_bf76, 0x8b16_fb20_3055_ac76,
    0xcf42_894a_5dce_35ea, 0x9a6b_b0aa_5565_3b2d, 0xe61a_cf03_3d1a_45df,
    0xab70_fe17_c79a_c6ca, 0xff77_b1fc_bebc_dc4f, 0xbe56_91ef_416b_d60c,
    0x8dd0_1fad_907f_fc3c, 0xd351_5c28_3155_9a83, 0x9d71_ac8f_ada6_c9b5,
    0xea9c_2277_23ee_8bcb, 0xaecc_4991_4078_536d, 0x823c_1279_5db6_ce57,
    0xc210_9436_4dfb_5637, 0x9096_ea6f_3848_984f, 0xd774_85cb_2582_3ac7,
    0xa086_cfcd_97bf_97f4, 0xef34_0a98_172a_ace5, 0xb238_67fb_2a35_b28e,
    0x84c8_d4df_d2c6_3f3b, 0xc5dd_4427_1ad3_cdba, 0x936b_9fce_bb25_c996,
    0xdbac_6c24_7d62_a584, 0xa3ab_6658_0d5f_daf6, 0xf3e2_f893_dec3_f126,
    0xb5b5_ada8_aaff_80b8, 0x8762_5f05_6c7c_4a8b, 0xc9bc_ff60_34c1_3053,
    0x964e_858c_91ba_2655, 0xdff9_7724_7029_7ebd, 0xa6df_bd9f_b8e5_b88f,
    0xf8a9_5fcf_8874_7d94, 0xb944_7093_8fa8_9bcf, 0x8a08_f0f8_bf0f_156b,
    0xcdb0_2555_6531_31b6, 0x993f_e2c6_d07b_7fac, 0xe45c_10c4_2a2b_3b06,
    0xaa24_2499_6973_92d3, 0xfd87_b5f2_8300_ca0e, 0xbce5_0864_9211_1aeb,
    0x8cbc_cc09_6f50_88cc, 0xd1b7_1758_e219_652c, 0x9c40_0000_0000_0000,
    0xe8d4_a510_0000_0000, 0xad78_ebc5_ac62_0000, 0x813f_3978_f894_0984,
    0xc097_ce7b_c907_15b3, 0x8f7e_32ce_7bea_5c70, 0xd5d2_38a4_abe9_8068,
    0x9f4f_2726_179a_2245, 0xed63_a231_d4c4_fb27, 0xb0de_6538_8cc8_ada8,
    0x83c7_088e_1aab_65db, 0xc45d_1df9_4271_1d9a, 0x924d_692c_a61b_e758,
    0xda01_ee64_1a70_8dea, 0xa26d_a399_9aef_774a, 0xf209_787b_b47d_6b85,
    0xb454_e4a1_79dd_1877, 0x865b_8692_5b9b_c5c2, 0xc835_53c5_c896_5d3d,
    0x952a_b45c_fa97_a0b3, 0xde46_9fbd_99a0_5fe3, 0xa59b_c234_db39_8c25,
    0xf6c6_9a72_a398_9f5c, 0xb7dc_bf53_54e9_bece, 0x88fc_f317_f222_41e2,
    0xcc20_ce9b_d35c_78a5, 0x9816_5af3_7b21_53df, 0xe2a0_b5dc_971f_303a,
    0xa8d9_d153_5ce3_b396, 0xfb9b_7cd9_a4a7_443c, 0xbb76_4c4c_a7a4_4410,
    0x8bab_8eef_b640_9c1a, 0xd01f_ef10_a657_842c, 0x9b10_a4e5_e991_3129,
    0xe710_9bfb_a19c_0c9d, 0xac28_20d9_623b_f429, 0x8044_4b5e_7aa7_cf85,
    0xbf21_e440_03ac_dd2d, 0x8e67_9c2f_5e44_ff8f, 0xd433_179d_9c8c_b841,
    0x9e19_db92_b4e3_1ba9, 0xeb96_bf6e_badf_77d9, 0xaf87_023b_9bf0_ee6b,
];

#[cfg(test)]
mod tests {
    use super::*;

    fn text(n: f64) -> String {
        format_f64(n, &mut [0; F64_TEXT_MAX]).to_owned()
    }

    #[test]
    fn digits_are_those_of_a_server() {
        // The output matches a server's recorded replies digit for digit, forty of which are longer
        // than necessary.
        let rows =
            include_str!("recorded_doubles.txt").lines().filter(|line| !line.starts_with('#'));
        let mut count = 0;
        for row in rows {
            let (bits, expected) = row.split_once(' ').expect("bits and text");
            let n = f64::from_bits(u64::from_str_radix(bits, 16).expect("bits in hex"));
            assert_eq!(text(n), expected, "{bits}");
            count += 1;
        }
        assert!(count > 150, "only {count} rows");
        assert_eq!(text(f64::NAN), "nan");
        assert_eq!(text(-f64::NAN), "nan");
    }

    #[test]
    fn every_number_reads_back_as_itself() {
        // 100,000 random numbers of all magnitudes round-trip.
        let mut random = crate::test_random();
        for _ in 0..100_000 {
            let n = match random.u8(..3) {
                0 => f64::from_bits(random.u64(..)),
                1 => {
                    random.i64(-1_000_000_000..1_000_000_000) as f64 / 10f64.powi(random.i32(0..12))
                }
                _ => random.f64() * 10f64.powi(random.i32(-30..30)),
            };
            if !n.is_nan() {
                let text = text(n);
                assert_eq!(text.parse::<f64>().map(f64::to_bits), Ok(n.to_bits()), "{text}");
            }
        }
    }

    #[test]
    fn short_decimals_agree_with_the_interval() {
        // Decimals of few places and their neighbours get the same digits by both methods.
        let (mut random, mut count) = (crate::test_random(), 0);
        for _ in 0..100_000 {
            let digits = random.u32(1..17);
            let n = random.u64(1..10_u64.pow(digits)) as f64 / 10f64.powi(random.i32(1..9));
            for n in [n.next_down(), n, n.next_up()] {
                let Some(decimal) = short_decimal(n) else { continue };
                assert_eq!(decimal, RoundingInterval::around(n).shortest_decimal(), "{n}");
                count += 1;
            }
        }
        assert!(count > 30_000, "only {count} short decimals");
    }

    #[test]
    fn powers_multiply_to_one() {
        // Each power in the table times its reciprocal is one, apart from the rounding of the three
        // significands.
        for i in 1..POWERS.len() {
            let power = POWER_FIRST + i as i32 * POWER_STEP;
            let product = rounded_high_product(POWERS[i], POWERS[POWERS.len() - i]);
            assert!(product.abs_diff(1 << 63) <= 2, "10^{power}: {product:x}");
            assert_eq!(power_exponent(power) + power_exponent(-power) + 64, -63);
        }
    }
}
