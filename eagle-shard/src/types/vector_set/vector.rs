//! Vectors as a set stores them: normalized, and then quantized.
//!
//! ```text
//!  norm 4 │ range 4 │ components: floats, bytes that span ±range, or sign bits in words of 64
//! ```
//!
//! Replies show the stored numbers, so the arithmetic on them has a fixed order: that which gives
//! Redis' results, on every CPU.

use eagle_resp::{
    Args,
    number::{parse_f64, parse_u64},
};
use fearless_simd::{Level, dispatch, f32x8, prelude::*, u8x32};

use crate::{call::is_keyword, error::Error, search::dot_bytes};

pub(super) const DIMENSIONS_MAX: usize = 1 << 16;
pub(super) const BAD_VECTOR: Error = Error::Message("ERR invalid vector specification");
pub(super) const PREFIX_BYTES: usize = 8;
/// The byte of the largest component.
const BYTE_MAX: f32 = 127.0;
/// The independent sums of a dot product of floats.
const FLOAT_LANES: usize = 32;

/// The numbers are those in RDB values.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Quantization {
    Float = 0,
    Int8 = 1,
    Binary = 2,
}

#[derive(Clone, Copy)]
pub(super) struct StoredVector<'a>(pub(super) &'a [u8]);

impl Quantization {
    pub(super) const ALL: [Self; 3] = [Self::Float, Self::Int8, Self::Binary];

    pub(super) fn from_number(number: u8) -> Option<Self> {
        Self::ALL.get(usize::from(number)).copied()
    }

    /// Its option of `VADD`.
    pub(super) fn option(self) -> &'static str {
        ["NOQUANT", "Q8", "BIN"][self as usize]
    }

    /// Its name in replies.
    pub(super) fn name(self) -> &'static str {
        ["f32", "int8", "bin"][self as usize]
    }

    pub(super) fn vector_bytes(self, dimensions: usize) -> usize {
        PREFIX_BYTES + [4 * dimensions, dimensions, 8 * dimensions.div_ceil(64)][self as usize]
    }

    pub(super) fn encode(self, mut components: Vec<f32>) -> Vec<u8> {
        let (fours, rest) = components.as_chunks::<4>();
        let square = |number: &f32| number * number;
        let squares = fours.iter().map(|four| four.iter().map(square).sum::<f32>());
        let norm = squares.chain(rest.iter().map(square)).sum::<f32>().sqrt();
        let norm = if norm == 0.0 { 1.0 } else { norm };
        components.iter_mut().for_each(|number| *number /= norm);
        let mut out = [float_bytes(norm), [0; 4]].concat();
        match self {
            Self::Float => out.extend(components.into_iter().flat_map(float_bytes)),
            Self::Int8 => {
                let range = components.iter().fold(0.0, |max: f32, number| max.max(number.abs()));
                out[4..].copy_from_slice(&float_bytes(range));
                let scale = BYTE_MAX / range;
                let byte = |number: &f32| ((number * scale).round() as i8).max(-i8::MAX);
                out.extend(components.iter().map(|number| byte(number).cast_unsigned()));
            }
            Self::Binary => {
                let push = |word: u64, number: &f32| word << 1 | u64::from(*number > 0.0);
                let words = components.chunks(64).map(|signs| signs.iter().rfold(0, push));
                out.extend(words.flat_map(u64::to_le_bytes));
            }
        }
        out
    }

    /// The components at their original scale; for signs, 1 and -1.
    pub(super) fn decode(self, vector: StoredVector<'_>, dimensions: usize) -> Vec<f32> {
        let (bytes, norm, range) = (vector.components(), vector.norm(), vector.range());
        let widen = |byte: &u8| f32::from(byte.cast_signed()) * range / BYTE_MAX * norm;
        let sign = |at: usize| if bytes[at / 8] >> (at % 8) & 1 == 1 { 1.0 } else { -1.0 };
        match self {
            Self::Float => floats(bytes).map(|number| number * norm).collect(),
            Self::Int8 => bytes.iter().map(widen).collect(),
            Self::Binary => (0..dimensions).map(sign).collect(),
        }
    }

    /// The cosine distance of two stored vectors; for signs, the Hamming distance.
    pub(super) fn distance(self) -> fn(&[u8], &[u8]) -> f32 {
        [float_distance, byte_distance, sign_distance][self as usize]
    }

    /// Converts a distance to the scale from 0 for equal directions to 1 for opposite ones.
    pub(super) fn unit_distance(self, distance: f32, dimensions: usize) -> f64 {
        f64::from(distance / if self == Self::Binary { dimensions as f32 } else { 2.0 })
    }
}

impl<'a> StoredVector<'a> {
    /// The bits of the norm and, above them, those of the range.
    #[inline]
    pub(super) fn prefix(self) -> u64 {
        u64::from_le_bytes(*self.0.first_chunk().expect("a vector has a prefix"))
    }

    pub(super) fn norm(self) -> f32 {
        f32::from_bits(self.prefix() as u32)
    }

    #[inline]
    pub(super) fn range(self) -> f32 {
        f32::from_bits((self.prefix() >> 32) as u32)
    }

    #[inline]
    pub(super) fn components(self) -> &'a [u8] {
        &self.0[PREFIX_BYTES..]
    }
}

/// CPUs differ in the bits of a NaN, and replicas must store the same.
fn float_bytes(number: f32) -> [u8; 4] {
    if number.is_nan() { f32::NAN } else { number }.to_le_bytes()
}

#[inline(always)]
pub(super) fn floats(bytes: &[u8]) -> impl Iterator<Item = f32> {
    bytes.as_chunks().0.iter().map(|bits| f32::from_le_bytes(*bits))
}

fn float_distance(one: &[u8], other: &[u8]) -> f32 {
    let (one, other) = (StoredVector(one).components(), StoredVector(other).components());
    let dot = dispatch!(Level::new(), simd => dot_floats(simd, one, other));
    if dot.is_finite() { 1.0 - dot } else { 2.0 }
}

#[inline(always)]
fn dot_floats<S: Simd>(simd: S, one: &[u8], other: &[u8]) -> f32 {
    let (ones, rest) = one.as_chunks::<{ 4 * FLOAT_LANES }>();
    let (others, other_rest) = other.as_chunks::<{ 4 * FLOAT_LANES }>();
    let mut sums = [f32x8::splat(simd, 0.0); FLOAT_LANES / 8];
    for (one, other) in ones.iter().zip(others) {
        for (at, sum) in sums.iter_mut().enumerate() {
            let one: f32x8<S> = u8x32::from_slice(simd, &one[32 * at..][..32]).bitcast();
            let other: f32x8<S> = u8x32::from_slice(simd, &other[32 * at..][..32]).bitcast();
            *sum += one * other;
        }
    }
    let sum: f32 = ((sums[0] + sums[1]) + (sums[2] + sums[3])).as_slice().iter().sum();
    floats(rest).zip(floats(other_rest)).fold(sum, |sum, (one, other)| sum + one * other)
}

fn byte_distance(one: &[u8], other: &[u8]) -> f32 {
    let (one, other) = (StoredVector(one), StoredVector(other));
    let scale = (one.range() / BYTE_MAX) * (other.range() / BYTE_MAX);
    let distance = 1.0 - dot_bytes(one.components(), other.components()) as f32 * scale;
    if distance.is_nan() { 2.0 } else { distance.clamp(0.0, 2.0) }
}

fn sign_distance(one: &[u8], other: &[u8]) -> f32 {
    let (one, other) = (StoredVector(one).components(), StoredVector(other).components());
    dispatch!(Level::new(), _simd => differing_bits(one, other)) as f32
}

#[inline(always)]
fn differing_bits(one: &[u8], other: &[u8]) -> u32 {
    let mut count = 0;
    for (one, other) in one.as_chunks().0.iter().zip(other.as_chunks().0) {
        count += (u64::from_le_bytes(*one) ^ u64::from_le_bytes(*other)).count_ones();
    }
    count
}

/// Parses `FP32 blob` or `VALUES count number...` at an index. Returns the next index too.
pub(super) fn parse_vector(args: Args<'_>, at: usize) -> Option<(Vec<f32>, usize)> {
    let (format, first) = (args.get(at)?, args.get(at + 1)?);
    let is_allowed = |count: &usize| (1..=DIMENSIONS_MAX).contains(count);
    if is_keyword(format, "FP32") {
        let is_valid = first.len().is_multiple_of(4) && is_allowed(&(first.len() / 4));
        return is_valid.then(|| (floats(first).collect(), at + 2));
    }
    let count = parse_u64(first).filter(|_| is_keyword(format, "VALUES"))?;
    let end = at + 2 + usize::try_from(count).ok().filter(is_allowed)?;
    let numbers = (at + 2..end).map(|at| Some(parse_f64(args.get(at)?)? as f32));
    Some((numbers.collect::<Option<_>>()?, end))
}

/// The *standard* projection, row by row: the top left of a Hadamard matrix, scaled.
pub(super) fn standard_matrix(inputs: usize, outputs: usize) -> impl Iterator<Item = f32> {
    let scale = (inputs as f32).sqrt().recip();
    (0..outputs * inputs).map(move |at| {
        if ((at / inputs) & (at % inputs)).count_ones().is_multiple_of(2) { scale } else { -scale }
    })
}

/// Multiplies by a matrix, or by the standard one with a fast Walsh-Hadamard transform.
pub(super) fn project(input: &[f32], outputs: usize, matrix: Option<&[u8]>) -> Vec<f32> {
    if let Some(matrix) = matrix {
        let dot = |row| floats(row).zip(input).map(|(factor, number)| factor * number).sum();
        return matrix.chunks(size_of_val(input)).map(dot).collect();
    }
    let scale = (input.len() as f32).sqrt().recip();
    let mut numbers: Vec<f32> = input.iter().map(|number| number * scale).collect();
    numbers.resize(input.len().next_power_of_two(), 0.0);
    butterflies(&mut numbers, |low, high| (low + high, low - high));
    numbers.truncate(outputs);
    numbers
}

/// An input whose standard projection is `numbers`. It inverts the two triangular factors of the
/// Hadamard matrix, which works for a top left square of any size.
pub(super) fn unproject(numbers: &[f32], inputs: usize) -> Vec<f32> {
    let mut numbers: Vec<f64> = numbers.iter().copied().map(f64::from).collect();
    butterflies(&mut numbers, |low, high| (low, high - low));
    butterflies(&mut numbers, |low, high| (low + high / 2.0, -high / 2.0));
    numbers.resize(inputs, 0.0);
    numbers.iter().map(|number| (number * (inputs as f64).sqrt()) as f32).collect()
}

/// For each bit, combines the pairs of numbers whose indexes differ only in it.
fn butterflies<T: Copy>(numbers: &mut [T], combine: impl Fn(T, T) -> (T, T)) {
    for bit in (0..=numbers.len().ilog2()).map(|power| 1 << power) {
        for high in (0..numbers.len()).filter(|at| at & bit != 0) {
            (numbers[high - bit], numbers[high]) = combine(numbers[high - bit], numbers[high]);
        }
    }
}
