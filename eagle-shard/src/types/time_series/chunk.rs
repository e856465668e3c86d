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

use smallvec::SmallVec;

const STEP_WIDTHS: [u32; 7] = [0, 5, 8, 11, 15, 32, 64];
const WINDOW_HEADER_BITS: u32 = 11;
/// The leading and trailing zeros of the window before the first change.
const NO_WINDOW: (u32, u32) = (32, 32);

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

fn width((leading, trailing): (u32, u32)) -> u32 {
    64 - leading - trailing
}

fn sign_extend(bits: u64, width: u32) -> u64 {
    bits.cast_signed().checked_shl(64 - width).map_or(0, |it| it >> (64 - width)).cast_unsigned()
}
