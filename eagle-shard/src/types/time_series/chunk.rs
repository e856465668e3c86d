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

use std::hint::select_unpredictable;

use smallvec::SmallVec;

const STEP_WIDTHS: [u32; 7] = [0, 5, 8, 11, 15, 32, 64];
const WINDOW_HEADER_BITS: u32 = 11;
/// What a load of 8 bytes has from any bit of the first.
const PEEKED_BITS: u32 = 57;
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
    pub(super) bytes: SmallVec<u8, 96>,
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

    /// A smaller encoding for [`unscale_all`], and its decimal places, if all values survive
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
        let (free, mut bits) =
            (self.bits.wrapping_neg() % 8, value & !u64::MAX.unbounded_shl(width));
        if let Some(partial) = self.bytes.last_mut().filter(|_| free > 0) {
            *partial |= (bits << (8 - free)) as u8;
        }
        bits >>= free;
        for _ in 0..(width as usize).saturating_sub(free).div_ceil(8) {
            self.bytes.push(bits as u8);
            bits >>= 8;
        }
        self.bits += width as usize;
    }
}

/// The samples of a chunk, which is followed by arbitrary ones. It ends at invalid bits.
pub(super) const fn decode(start: u64, bytes: &[u8]) -> ChunkDecoder<'_> {
    ChunkDecoder { bytes, at: 0, time: start, step: 0, value: 0, width: 0, trailing: 0 }
}

/// See [`decode`].
pub(super) struct ChunkDecoder<'a> {
    bytes: &'a [u8],
    /// The number of the next bit.
    at: usize,
    time: u64,
    step: u64,
    value: u64,
    /// The bits of the window, and the zeros after it.
    width: u32,
    trailing: u32,
}

impl ChunkDecoder<'_> {
    /// At least the next [`PEEKED_BITS`]. Those beyond the end are zeros.
    #[inline(always)]
    fn peek(&self) -> u64 {
        let rest = self.bytes.get(self.at / 8..).unwrap_or_default();
        let padded = || rest.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte));
        rest.first_chunk().map_or_else(padded, |word| u64::from_le_bytes(*word)) >> (self.at % 8)
    }

    #[inline(always)]
    fn take_bits(&mut self, width: u32) -> u64 {
        let mut part = |width: u32| {
            let bits = self.peek() & ((1 << width) - 1);
            self.at += width as usize;
            bits
        };
        if width <= PEEKED_BITS { part(width) } else { part(32) | part(width - 32) << 32 }
    }

    /// Applies the changes of time and value from one sample to the next.
    #[inline(always)]
    fn advance(&mut self) -> Option<()> {
        let mut bits = self.peek();
        if bits & 1 == 0 {
            (self.at, bits) = (self.at + 1, bits >> 1);
        } else {
            let ones = bits.trailing_ones().min(6) as usize;
            self.at += (ones + 1).min(6);
            let change = sign_extend(self.take_bits(STEP_WIDTHS[ones]), STEP_WIDTHS[ones]);
            (self.step, bits) = (self.step.wrapping_add(change), self.peek());
        }
        self.time = self.time.checked_add(self.step)?;
        // Measurements make the three cases unpredictable, so they have no branches.
        let (differs, is_new) = (bits as u32 & 1, bits & 3 == 3);
        let (leading, extra) = (bits as u32 >> 2 & 31, bits as u32 >> 7 & 63);
        let trailing = (63 - leading).wrapping_sub(extra);
        self.width = select_unpredictable(is_new, extra + 1, self.width);
        self.trailing = select_unpredictable(is_new, trailing, self.trailing);
        let header = select_unpredictable(is_new, 2 + WINDOW_HEADER_BITS, 1 + differs);
        let width = self.width & differs.wrapping_neg();
        self.at += header as usize;
        let xor = if header + width < PEEKED_BITS {
            self.at += width as usize;
            bits >> header & ((1 << width) - 1)
        } else {
            self.take_bits(width)
        };
        self.value ^= xor.checked_shl(self.trailing)?;
        Some(())
    }
}

impl Iterator for ChunkDecoder<'_> {
    type Item = TimeSample;

    #[inline(always)]
    fn next(&mut self) -> Option<TimeSample> {
        match self.at {
            0 => self.value = self.take_bits(64),
            _ => self.advance()?,
        }
        let sample = TimeSample { time: self.time, value: f64::from_bits(self.value) };
        (self.at <= 8 * self.bytes.len()).then_some(sample)
    }
}

/// Restores decoded values that were scaled by so many decimal places.
pub(super) fn unscale_all(samples: &mut [TimeSample], decimals: u8) {
    if decimals > 0 {
        let factor = power_of_ten(decimals);
        samples.iter_mut().for_each(|sample| sample.value = unscale(sample.value, factor));
    }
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
            let mut read = Vec::from_iter(decode(7, &chunk.bytes).take(values.len()));
            unscale_all(&mut read, decimals);
            let expected = (7..).zip(values.iter().map(|value| value.to_bits()));
            assert!(read.iter().map(|it| (it.time, it.value.to_bits())).eq(expected), "{values:?}");
        }
    }
}
