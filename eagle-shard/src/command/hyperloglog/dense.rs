//! Loops over all registers of a HyperLogLog, with the vector instructions that the CPU has.
//!
//! Three bytes of the dense encoding hold four registers. A vector takes eight such groups, each in
//! a lane of 32 bits, where shifts move the registers to or from a byte each.

use fearless_simd::{Level, dispatch, prelude::*, u8x32, u16x16, u32x8};

use super::estimate::{REGISTERS, RegisterHistogram};

const LANES: usize = 32;
/// Bytes that encode the registers of one vector.
const PACKED_BYTES: usize = LANES / 4 * 3;
const REGISTER_MASK: u32 = 0x3f;

/// Raises registers to those of a dense sketch.
pub(super) fn merge(sketch: &[u8], registers: &mut [u8; REGISTERS]) {
    dispatch!(Level::new(), simd => merge_with(simd, sketch, registers));
}

#[inline(always)]
fn merge_with<S: Simd>(simd: S, sketch: &[u8], registers: &mut [u8; REGISTERS]) {
    // Each load ends with its groups, so the first begins in the sketch's header.
    const SKIPPED: usize = LANES - PACKED_BYTES;
    let start = sketch.len() - REGISTERS / LANES * PACKED_BYTES - SKIPPED;
    // Each half of a lane gets two registers. A multiplication moves both pairs to the top bits.
    let to_lanes = u8x32::from_fn(simd, |at| (SKIPPED + at / 4 * 3 + (at % 4).div_ceil(2)) as u8);
    let factors = u16x16::from_fn(simd, |at| if at % 2 == 0 { 16 } else { 1 });
    let packed = &sketch[start..][..SKIPPED + REGISTERS / LANES * PACKED_BYTES];
    for (nth, registers) in registers.as_chunks_mut::<LANES>().0.iter_mut().enumerate() {
        let bytes = u8x32::from_slice(simd, &packed[nth * PACKED_BYTES..][..LANES]);
        let pairs: u16x16<S> = bytes.swizzle_dyn(to_lanes).bitcast();
        let (pairs, mask) = (pairs * factors, REGISTER_MASK as u16);
        let spread = (pairs >> 4) & mask | (pairs >> 2) & (mask << 8);
        let spread: u8x32<S> = spread.bitcast();
        spread.max(u8x32::from_slice(simd, registers)).store_slice(registers);
    }
}

/// Writes registers in the dense encoding.
pub(super) fn pack(registers: &[u8; REGISTERS], packed: &mut [u8]) {
    dispatch!(Level::new(), simd => pack_with(simd, registers, packed));
}

#[inline(always)]
fn pack_with<S: Simd>(simd: S, registers: &[u8; REGISTERS], packed: &mut [u8]) {
    let from_lanes = u8x32::from_fn(simd, |at| ((at / 3 * 4 + at % 3) % LANES) as u8);
    let outputs = packed.as_chunks_mut::<PACKED_BYTES>().0;
    for (registers, output) in registers.as_chunks::<LANES>().0.iter().zip(outputs) {
        let spread: u32x8<S> = u8x32::from_slice(simd, registers).bitcast();
        let mut groups = spread & REGISTER_MASK;
        for place in 1..4 {
            groups |= (spread >> (2 * place)) & (REGISTER_MASK << (6 * place));
        }
        let groups: u8x32<S> = groups.bitcast();
        output.copy_from_slice(&groups.swizzle_dyn(from_lanes).as_slice()[..PACKED_BYTES]);
    }
}

/// Counts the registers with each value.
pub(super) fn histogram(registers: &[u8; REGISTERS]) -> RegisterHistogram {
    dispatch!(Level::new(), simd => histogram_with(simd, registers))
}

/// The values of a block lie close together, so a pass for each is faster than an increment in
/// memory for each register.
#[inline(always)]
fn histogram_with<S: Simd>(simd: S, registers: &[u8; REGISTERS]) -> RegisterHistogram {
    let mut histogram = RegisterHistogram::default();
    let (zero, one) = (u8x32::splat(simd, 0), u8x32::splat(simd, 1));
    for block in registers.as_chunks::<LANES>().0.as_chunks::<32>().0 {
        let (mut min, mut max) = (!zero, zero);
        for values in block {
            let values = u8x32::from_slice(simd, values);
            (min, max) = (min.min(values), max.max(values));
        }
        for value in min.reduce_min()..=max.reduce_max() {
            let mut counts = zero;
            for values in block {
                counts += u8x32::from_slice(simd, values).simd_eq(value).select(one, zero);
            }
            let count: u32 = counts.as_slice().iter().copied().map(u32::from).sum();
            histogram.add(value, count as usize);
        }
    }
    histogram
}

#[cfg(test)]
mod tests {
    use super::{super::sketch, *};

    #[test]
    fn vector_loops_agree_with_single_registers() {
        // Random bytes give every value in every place of a group, on the best and the oldest CPU.
        let mut rng = fastrand::Rng::with_seed(1);
        let mut bytes = vec![0; sketch::HEADER_BYTES];
        bytes.extend((0..REGISTERS / 4 * 3).map(|_| rng.u8(..)));
        let (mut values, mut counts) = ([0; REGISTERS], RegisterHistogram::default());
        sketch::for_each(&bytes, |at, _, value| values[at] = value).unwrap();
        values.iter().for_each(|value| counts.add(*value, 1));
        for level in [Level::new(), Level::baseline()] {
            let (mut merged, mut packed) = ([20; REGISTERS], vec![0; REGISTERS / 4 * 3]);
            dispatch!(level, simd => merge_with(simd, &bytes, &mut merged));
            assert_eq!(merged, values.map(|value| value.max(20)));
            dispatch!(level, simd => pack_with(simd, &values, &mut packed));
            assert_eq!(packed, bytes[sketch::HEADER_BYTES..]);
            assert_eq!(dispatch!(level, simd => histogram_with(simd, &values)), counts);
        }
    }
}
