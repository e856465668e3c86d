//! Vector types and exact distance functions, using the widest SIMD instructions of the CPU.

use fearless_simd::{Level, dispatch, prelude::*};
use xxhash_rust::xxh3::xxh3_64;

/// A distance metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DistanceMetric {
    /// The square of the Euclidean distance.
    L2,
    /// 1 minus the inner product.
    InnerProduct,
    /// 1 minus the cosine of the angle.
    Cosine,
}

/// The element type of a vector field.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum VectorType {
    Float32,
    Float64,
    Float16,
    BFloat16,
    Int8,
    UInt8,
}

const METRICS: [(&str, DistanceMetric); 3] = [
    ("L2", DistanceMetric::L2),
    ("IP", DistanceMetric::InnerProduct),
    ("COSINE", DistanceMetric::Cosine),
];
const TYPES: [(&str, VectorType, usize); 6] = [
    ("FLOAT32", VectorType::Float32, 4),
    ("FLOAT64", VectorType::Float64, 8),
    ("FLOAT16", VectorType::Float16, 2),
    ("BFLOAT16", VectorType::BFloat16, 2),
    ("INT8", VectorType::Int8, 1),
    ("UINT8", VectorType::UInt8, 1),
];

impl DistanceMetric {
    pub(crate) fn from_name(name: &[u8]) -> Option<Self> {
        let is_match = |(known, _): &&(&str, Self)| name.eq_ignore_ascii_case(known.as_bytes());
        METRICS.iter().find(is_match).map(|(_, metric)| *metric)
    }

    pub(crate) fn name(self) -> &'static str {
        METRICS.iter().find(|(_, metric)| *metric == self).expect("all have names").0
    }
}

impl VectorType {
    pub(crate) fn from_name(name: &[u8]) -> Option<Self> {
        let is_match =
            |(known, ..): &&(&str, Self, usize)| name.eq_ignore_ascii_case(known.as_bytes());
        TYPES.iter().find(is_match).map(|(_, kind, _)| *kind)
    }

    pub(crate) fn name(self) -> &'static str {
        TYPES.iter().find(|(_, kind, _)| *kind == self).expect("all have names").0
    }

    pub(crate) fn bytes(self) -> usize {
        TYPES.iter().find(|(_, kind, _)| *kind == self).expect("all have sizes").2
    }
}

impl VectorType {
    /// Encodes a vector with these components.
    pub(crate) fn encode(self, components: impl Iterator<Item = f64>) -> Vec<u8> {
        let mut bytes = Vec::new();
        for number in components {
            match self {
                Self::Float32 => bytes.extend((number as f32).to_le_bytes()),
                Self::Float64 => bytes.extend(number.to_le_bytes()),
                Self::Float16 => bytes.extend(f32_to_f16(number as f32).to_le_bytes()),
                Self::BFloat16 => {
                    let bits = (number as f32).to_bits().saturating_add(1 << 15);
                    bytes.extend(((bits >> 16) as u16).to_le_bytes());
                }
                Self::Int8 => bytes.extend((number as i8).to_le_bytes()),
                Self::UInt8 => bytes.push(number as u8),
            }
        }
        bytes
    }
}

/// The parameters of a vector field.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct VectorParams {
    /// `FLAT` or `HNSW`.
    pub(crate) algorithm: &'static str,
    pub(crate) element_type: VectorType,
    pub(crate) dimensions: usize,
    pub(crate) metric: DistanceMetric,
    /// The HNSW parameters: `M`, `EF_CONSTRUCTION`, `EF_RUNTIME`.
    pub(crate) hnsw: [u64; 3],
    /// A value may be several vectors, one after the other. Only JSON documents have those.
    pub(crate) is_multi_value: bool,
}

/// The components of a vector. For the cosine metric it is normalized.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum FloatVector {
    Single(Box<[f32]>),
    Double(Box<[f64]>),
}

impl Default for FloatVector {
    fn default() -> Self {
        Self::Single(Box::default())
    }
}

impl FloatVector {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Single(components) => size_of_val(&**components),
            Self::Double(components) => size_of_val(&**components),
        }
    }

    pub(crate) fn components(&self) -> impl Iterator<Item = f64> {
        let (singles, doubles): (&[f32], &[f64]) = match self {
            Self::Single(components) => (components, &[]),
            Self::Double(components) => (&[], components),
        };
        singles.iter().copied().map(f64::from).chain(doubles.iter().copied())
    }

    /// A hash of the components.
    pub(super) fn fingerprint(&self) -> u64 {
        let add = |sum: u64, number: f64| sum.rotate_left(7).wrapping_add(number.to_bits());
        xxh3_64(&self.components().fold(0, add).to_le_bytes())
    }
}

/// Defines SIMD kernels for one float type: dot product, squared distance and normalization.
macro_rules! kernels {
    ($number:ident, $lanes:ident, $sum:ident, $dot:ident, $square:ident, $unit:ident) => {
        #[inline(always)]
        fn $sum<S: Simd>(
            simd: S,
            (one, other): (&[$number], &[$number]),
            add: impl Fn(S::$lanes, S::$lanes, S::$lanes) -> S::$lanes,
            add_one: impl Fn($number, $number) -> $number,
        ) -> $number {
            // Four independent accumulators hide the latency of the additions.
            const SUMS: usize = 4;
            let width = S::$lanes::LEN;
            let mut sums = [S::$lanes::splat(simd, 0.0); SUMS];
            let (ones, others) = (one.chunks_exact(SUMS * width), other.chunks_exact(SUMS * width));
            let rest = ones.remainder().iter().zip(others.remainder());
            for (one, other) in ones.zip(others) {
                for (at, sum) in sums.iter_mut().enumerate() {
                    let place = at * width..(at + 1) * width;
                    let one = S::$lanes::from_slice(simd, &one[place.clone()]);
                    *sum = add(one, S::$lanes::from_slice(simd, &other[place]), *sum);
                }
            }
            let [first, second, third, fourth] = sums;
            let sum = (first + second) + (third + fourth);
            let rest: $number = rest.map(|(one, other)| add_one(*one, *other)).sum();
            sum.as_slice().iter().sum::<$number>() + rest
        }

        fn $dot(one: &[$number], other: &[$number]) -> $number {
            dispatch!(Level::new(), simd => $sum(
                simd,
                (one, other),
                #[inline(always)]
                |one, other, sum| one.mul_add(other, sum),
                |one, other| one * other,
            ))
        }

        fn $square(one: &[$number], other: &[$number]) -> $number {
            dispatch!(Level::new(), simd => $sum(
                simd,
                (one, other),
                #[inline(always)]
                |one, other, sum| {
                    let apart = one - other;
                    apart.mul_add(apart, sum)
                },
                |one, other| (one - other) * (one - other),
            ))
        }

        fn $unit(numbers: &mut [$number]) {
            let len = $dot(numbers, numbers).sqrt();
            if len > 0.0 {
                numbers.iter_mut().for_each(|number| *number /= len);
            }
        }
    };
}

kernels!(f32, f32s, sum_single, dot_single, square_single, unit_single);
kernels!(f64, f64s, sum_double, dot_double, square_double, unit_double);

/// The dot product of signed bytes, none of which is -128.
#[inline]
pub(crate) fn dot_bytes(one: &[u8], other: &[u8]) -> i32 {
    #[cfg(target_arch = "x86_64")]
    if let Some(avx2) = Level::new().as_avx2() {
        return dot_bytes_avx2(avx2, one, other);
    }
    dot_bytes_portable(one, other)
}

#[inline(always)]
fn dot_bytes_portable(one: &[u8], other: &[u8]) -> i32 {
    let widen = |byte: &u8| i32::from(byte.cast_signed());
    one.iter().zip(other).map(|(one, other)| widen(one) * widen(other)).sum()
}

#[cfg(target_arch = "x86_64")]
fearless_simd::kernel!(
    /// Multiplies 32 pairs at once, where the compiler would widen them first. The instruction
    /// takes one factor as unsigned, so its sign moves to the other.
    #[inline]
    fn dot_bytes_avx2(avx2: Avx2, one: &[u8], other: &[u8]) -> i32 {
        use std::arch::x86_64::{
            __m256i, _mm256_abs_epi8, _mm256_add_epi32, _mm256_madd_epi16, _mm256_maddubs_epi16,
            _mm256_set1_epi16, _mm256_setzero_si256, _mm256_sign_epi8,
        };

        use fearless_simd::{i32x8, u8x32};

        let ((ones, rest), (others, other_rest)) = (one.as_chunks::<32>(), other.as_chunks::<32>());
        let mut sums = _mm256_setzero_si256();
        for (one, other) in ones.iter().zip(others) {
            let one: __m256i = u8x32::from_slice(avx2, one).into();
            let other: __m256i = u8x32::from_slice(avx2, other).into();
            let pairs = _mm256_maddubs_epi16(_mm256_abs_epi8(one), _mm256_sign_epi8(other, one));
            sums = _mm256_add_epi32(sums, _mm256_madd_epi16(pairs, _mm256_set1_epi16(1)));
        }
        let sums: i32x8<_> = sums.simd_into(avx2);
        sums.as_slice().iter().sum::<i32>() + dot_bytes_portable(rest, other_rest)
    }
);

/// Rounds to the nearest 16-bit float.
fn f32_to_f16(number: f32) -> u16 {
    let (bits, size) = (number.to_bits(), number.abs());
    let sign = (bits >> 16 & 0x8000) as u16;
    let rest = if size.is_nan() {
        0x7e00
    } else if size >= 65_520.0 {
        0x7c00
    } else if size < 2_f32.powi(-14) {
        (size * 2_f32.powi(24)).round() as u16
    } else {
        // Rounding up may carry into the exponent, which is correct.
        (((bits & 0x7fff_ffff) - (112 << 23) + (1 << 12)) >> 13) as u16
    };
    sign | rest
}

/// Decodes a 16-bit float: a sign, 5 bits of exponent and 10 bits of fraction.
fn f16_to_f32(bits: u16) -> f32 {
    let sign = if bits >> 15 == 1 { -1.0 } else { 1.0 };
    let (exponent, fraction) = (i32::from(bits >> 10 & 31), f32::from(bits & 1023));
    sign * match exponent {
        0 => fraction * 2_f32.powi(-24),
        31 if fraction == 0.0 => f32::INFINITY,
        31 => f32::NAN,
        _ => (1.0 + fraction / 1024.0) * 2_f32.powi(exponent - 15),
    }
}

impl VectorParams {
    /// Whether the field has an HNSW graph for approximate search.
    pub(crate) fn has_graph(&self) -> bool {
        self.algorithm != "FLAT"
    }

    /// Decodes the value of a field. `None` if it has the wrong length.
    pub(crate) fn decode_all(&self, bytes: &[u8]) -> Option<Vec<FloatVector>> {
        if !self.is_multi_value || bytes.is_empty() {
            return self.decode(bytes).map(|vector| vec![vector]);
        }
        let vectors = bytes.chunks(self.dimensions * self.element_type.bytes());
        vectors.map(|vector| self.decode(vector)).collect()
    }

    /// Decodes one vector. `None` if it has the wrong dimension.
    pub(crate) fn decode(&self, bytes: &[u8]) -> Option<FloatVector> {
        if bytes.len() != self.dimensions * self.element_type.bytes() {
            return None;
        }
        let shorts = || bytes.as_chunks().0.iter().map(|bits| u16::from_le_bytes(*bits));
        let components: Vec<f32> = match self.element_type {
            VectorType::Float64 => {
                let components = bytes.as_chunks().0.iter().map(|bits| f64::from_le_bytes(*bits));
                let mut components: Vec<f64> = components.collect();
                if self.metric == DistanceMetric::Cosine {
                    unit_double(&mut components);
                }
                return Some(FloatVector::Double(components.into()));
            }
            VectorType::Float32 => {
                bytes.as_chunks().0.iter().map(|bits| f32::from_le_bytes(*bits)).collect()
            }
            VectorType::Float16 => shorts().map(f16_to_f32).collect(),
            VectorType::BFloat16 => {
                shorts().map(|bits| f32::from_bits(u32::from(bits) << 16)).collect()
            }
            VectorType::Int8 => bytes.iter().map(|byte| f32::from(*byte as i8)).collect(),
            VectorType::UInt8 => bytes.iter().map(|byte| f32::from(*byte)).collect(),
        };
        let mut components = components;
        if self.metric == DistanceMetric::Cosine {
            unit_single(&mut components);
        }
        Some(FloatVector::Single(components.into()))
    }

    /// The distance between two vectors, which is infinite if one contains NaN.
    pub(crate) fn distance(&self, one: &FloatVector, other: &FloatVector) -> f64 {
        let distance = match (one, other) {
            (FloatVector::Single(one), FloatVector::Single(other)) => match self.metric {
                DistanceMetric::L2 => f64::from(square_single(one, other)),
                _ => f64::from(1.0 - dot_single(one, other)),
            },
            (FloatVector::Double(one), FloatVector::Double(other)) => match self.metric {
                DistanceMetric::L2 => square_double(one, other),
                _ => 1.0 - dot_double(one, other),
            },
            _ => unreachable!("all vectors of a field are of one type"),
        };
        if distance.is_nan() { f64::INFINITY } else { distance }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn form(element_type: VectorType, dimensions: usize, metric: DistanceMetric) -> VectorParams {
        let (hnsw, is_multi_value) = ([0; 3], false);
        VectorParams { algorithm: "FLAT", element_type, dimensions, metric, hnsw, is_multi_value }
    }

    #[test]
    fn distances_are_exact() {
        // Compares with a scalar loop, for a length that fills the lanes and leaves a remainder.
        let components =
            |seed: f32| -> Vec<f32> { (0..37).map(|at| (seed + at as f32).sin()).collect() };
        let bytes = |components: &[f32]| -> Vec<u8> {
            components.iter().flat_map(|number| number.to_le_bytes()).collect()
        };
        let (one, other) = (components(1.0), components(9.0));
        let sum = |of: fn(f64, f64) -> f64| -> f64 {
            one.iter().zip(&other).map(|(a, b)| of(f64::from(*a), f64::from(*b))).sum()
        };
        let dot = sum(|a, b| a * b);
        let lengths = (sum(|a, _| a * a) * sum(|_, b| b * b)).sqrt();
        for (metric, expected) in [
            (DistanceMetric::L2, sum(|a, b| (a - b) * (a - b))),
            (DistanceMetric::InnerProduct, 1.0 - dot),
            (DistanceMetric::Cosine, 1.0 - dot / lengths),
        ] {
            let form = form(VectorType::Float32, 37, metric);
            let read = |components: &[f32]| form.decode(&bytes(components)).expect("37 numbers");
            let distance = form.distance(&read(&one), &read(&other));
            assert!((distance - expected).abs() < 1e-4, "{metric:?}: {distance}, {expected}");
        }
    }

    #[test]
    fn byte_kernels_agree() {
        // With random bytes, and with the extremes, whose sums must not saturate.
        let mut rng = fastrand::Rng::with_seed(1);
        for len in 0..200 {
            let random: Vec<u8> = (0..len).map(|_| rng.i8(-127..).cast_unsigned()).collect();
            let vectors = [random, vec![0x7f; len], vec![0x81; len]];
            for (one, other) in (0..9).map(|at| (&vectors[at / 3], &vectors[at % 3])) {
                assert_eq!(dot_bytes(one, other), dot_bytes_portable(one, other));
            }
        }
    }

    #[test]
    fn nan_vectors_are_infinitely_far() {
        // A NaN distance would sort before or after all others.
        for metric in [DistanceMetric::L2, DistanceMetric::InnerProduct, DistanceMetric::Cosine] {
            let single = |number: f32| FloatVector::Single([number, 1.0].into());
            let double = |number: f64| FloatVector::Double([number, 1.0].into());
            let form = form(VectorType::Float32, 2, metric);
            assert_eq!(form.distance(&single(f32::NAN), &single(1.0)), f64::INFINITY);
            assert_eq!(form.distance(&double(1.0), &double(-f64::NAN)), f64::INFINITY);
        }
    }

    #[test]
    fn all_element_types_are_decoded() {
        // Decodes 1.5 and -2, and rejects a value of the wrong length.
        let (f16, bf16) = ([0x00, 0x3e, 0x00, 0xc0], [0xc0, 0x3f, 0x00, 0xc0]);
        for (kind, bytes) in [(VectorType::Float16, f16), (VectorType::BFloat16, bf16)] {
            let form = form(kind, 2, DistanceMetric::L2);
            assert_eq!(form.decode(&bytes), Some(FloatVector::Single([1.5, -2.0].into())));
            assert_eq!(form.decode(&bytes[..3]), None);
        }
        let doubles: Vec<u8> = [1.5_f64, -2.0].iter().flat_map(|n| n.to_le_bytes()).collect();
        let read = form(VectorType::Float64, 2, DistanceMetric::L2).decode(&doubles);
        assert_eq!(read, Some(FloatVector::Double([1.5, -2.0].into())));
        let read = form(VectorType::Int8, 2, DistanceMetric::L2).decode(&[1, 254]);
        assert_eq!(read, Some(FloatVector::Single([1.0, -2.0].into())));
    }
}
