//! Gorilla compression of a run of samples, bit for bit as in Redis' RDB files.
//!
//! Bits fill each byte from its lowest. The first sample is its 64-bit value; its time is stored
//! elsewhere. Each later one has:
//!
//! | part | bits |
//! | --- | --- |
//! | the change of the time step | up to 6 ones, which select a width, and a signed number |
//! | the same value | `0` |
//! | its XOR, within the last window | `10`, the window |
//! | its XOR, in a new window | `11`, leading zeros (5), width - 1 (6), the window |
//!
//! Neighboring decimal fractions, such as 20.1 and 20.2, differ in nearly all bits. So a closed
//! chunk in a pool may hold its values times a power of ten ([`ChunkEncoder::scale_decimals`]).

use smallvec::SmallVec;

const STEP_WIDTHS: [u32; 7] = [0, 5, 8, 11, 15, 32, 64];
const WINDOW_HEADER_BITS: u32 = 11;
/// The leading and trailing zeros of the window before the first change.
const NO_WINDOW: (u32, u32) = (32, 32);
/// The most decimal places for which a chunk is scaled.
const DECIMALS_MAX: u8 = 9;

/// A value, and its time in milliseconds.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TimeSample {
    pub(super) time: u64,
    pub(super) value: f64,
}

/// A chunk to which samples can be appended.
#[derive(Clone, Debug, Default)]
pub(super) struct ChunkEncoder {
    pub(super) start: u64,
    pub(super) count: usize,
    pub(super) last: TimeSample,
    pub(super) step: u64,
    pub(super) window: (u32, u32),
    pub(super) bits: usize,
    /// The encoded bytes. Whole bytes may be taken from the front.
    pub(super) bytes: SmallVec<[u8; 96]>,
}

impl ChunkEncoder {
    /// Appends a sample that is later than the others.
    pub(super) fn push(&mut self, sample: TimeSample) {
        let last = std::mem::replace(&mut self.last, sample);
        self.count += 1;
        if self.count == 1 {
            (self.start, self.window) = (sample.time, NO_WINDOW);
            return self.put(sample.value.to_bits(), 64);
        }
        let step = sample.time - last.time;
        let change = step.wrapping_sub(std::mem::replace(&mut self.step, step));
        let ones = STEP_WIDTHS.iter().take_while(|it| sign_extend(change, **it) != change).count();
        self.put((1 << ones) - 1, (ones as u32 + 1).min(6));
        self.put(change, STEP_WIDTHS[ones]);

        let xor = sample.value.to_bits() ^ last.value.to_bits();
        if xor == 0 {
            return self.put(0, 1);
        }
        let (old, new) = (self.window, (xor.leading_zeros().min(31), xor.trailing_zeros()));
        if new.0 >= old.0 && new.1 >= old.1 && width(old) < width(new) + WINDOW_HEADER_BITS {
            self.put(0b01, 2);
        } else {
            self.window = new;
            self.put((0b11 | new.0 << 2 | (width(new) - 1) << 7).into(), 2 + WINDOW_HEADER_BITS);
        }
        self.put(xor >> self.window.1, width(self.window));
    }

    /// A smaller encoding for [`decode_scaled`], and its decimal places, if all values survive
    /// that bit for bit. The chunk must have all its bytes.
    pub(super) fn scale_decimals(&self) -> Option<(u8, Self)> {
        let samples = Vec::from_iter(decode(self.start, &self.bytes).take(self.count));
        let fits = |decimals: &u8| {
            let factor = power_of_ten(*decimals);
            let mut values = samples.iter().map(|sample| sample.value);
            values.all(|it| unscale(scale(it, factor), factor).to_bits() == it.to_bits())
        };
        let decimals = (0..=DECIMALS_MAX).find(fits).filter(|decimals| *decimals > 0)?;
        let (mut scaled, factor) = (Self::default(), power_of_ten(decimals));
        for TimeSample { time, value } in samples {
            scaled.push(TimeSample { time, value: scale(value, factor) });
        }
        (scaled.bits < self.bits).then_some((decimals, scaled))
    }

    fn put(&mut self, value: u64, width: u32) {
        let used = self.bits % 8;
        let partial = if used > 0 { self.bytes.pop().unwrap_or(0) } else { 0 };
        let bits = (u128::from(value) & ((1 << width) - 1)) << used | u128::from(partial);
        for nth in 0..(used + width as usize).div_ceil(8) {
            self.bytes.push((bits >> (8 * nth)) as u8);
        }
        self.bits += width as usize;
    }
}

/// The samples of a chunk, which is followed by arbitrary ones. It ends at invalid bits.
pub(super) fn decode(start: u64, bytes: &[u8]) -> impl Iterator<Item = TimeSample> {
    let (mut bytes, mut buffer, mut buffered) = (bytes.iter(), 0_u128, 0);
    let mut take = move |width: u32| {
        while buffered < width {
            buffer |= u128::from(*bytes.next()?) << buffered;
            buffered += 8;
        }
        let bits = (buffer & ((1 << width) - 1)) as u64;
        (buffer, buffered) = (buffer >> width, buffered - width);
        Some(bits)
    };
    let first = take(64).map(|bits| TimeSample { time: start, value: f64::from_bits(bits) });
    let (mut step, mut window) = (0_u64, NO_WINDOW);
    std::iter::successors(first, move |last| {
        let step_width = STEP_WIDTHS[(0..6).take_while(|_| take(1) == Some(1)).count()];
        step = step.wrapping_add(sign_extend(take(step_width)?, step_width));
        let mut bits = last.value.to_bits();
        if take(1)? == 1 {
            if take(1)? == 1 {
                let leading = take(5)? as u32;
                window = (leading, (63 - leading).checked_sub(take(6)? as u32)?);
            }
            bits ^= take(width(window))? << window.1;
        }
        Some(TimeSample { time: last.time.checked_add(step)?, value: f64::from_bits(bits) })
    })
}

/// Like [`decode`], for values that were scaled by so many decimal places.
pub(super) fn decode_scaled(
    start: u64,
    bytes: &[u8],
    decimals: u8,
) -> impl Iterator<Item = TimeSample> {
    let factor = power_of_ten(decimals);
    decode(start, bytes).map(move |it| TimeSample { value: unscale(it.value, factor), ..it })
}

/// Unlike `powi`, it is exact on each platform.
fn power_of_ten(exponent: u8) -> f64 {
    10_u32.saturating_pow(exponent.into()).into()
}

/// A NaN is left alone, because the bits of a computed one depend on the platform.
fn scale(value: f64, factor: f64) -> f64 {
    if value.is_nan() { value } else { (value * factor).round() }
}

fn unscale(value: f64, factor: f64) -> f64 {
    if value.is_nan() { value } else { value / factor }
}

fn width((leading, trailing): (u32, u32)) -> u32 {
    64 - leading - trailing
}

fn sign_extend(bits: u64, width: u32) -> u64 {
    bits.cast_signed().checked_shl(64 - width).map_or(0, |it| it >> (64 - width)).cast_unsigned()
}

#[cfg(test)]
mod tests {
    use fastrand::Rng;

    use super::*;

    #[test]
    fn scaled_values_keep_all_their_bits() {
        // Decimal fractions of each length, sometimes with a value that needs care.
        let special = [-0.0, f64::NAN, f64::INFINITY, f64::MAX, 5e-324, 0.1 + 0.2, 1e17];
        let mut rng = Rng::with_seed(1);
        for _ in 0..2000 {
            let (places, has_special) = (rng.u8(1..12), rng.bool());
            let number = |_| format!("{}e-{places}", rng.i16(..)).parse().expect("a number");
            let mut values: Vec<f64> = (0..40).map(number).collect();
            if has_special {
                values[rng.usize(..40)] = rng.choice(special).expect("a value");
            }
            let mut chunk = ChunkEncoder::default();
            (7..).zip(&values).for_each(|(time, &value)| chunk.push(TimeSample { time, value }));
            let scaled = chunk.scale_decimals();
            assert!(has_special || scaled.is_some() == (places <= DECIMALS_MAX), "{values:?}");
            let (decimals, chunk) = scaled.unwrap_or((0, chunk));
            let read = decode_scaled(7, &chunk.bytes, decimals).take(values.len());
            let expected = (7..).zip(values.iter().map(|value| value.to_bits()));
            assert!(read.map(|it| (it.time, it.value.to_bits())).eq(expected), "{values:?}");
        }
    }
}
