//! Vector types and exact distance functions, using the widest SIMD instructions of the CPU.

use fearless_simd::{Level, dispatch, prelude::*};

/// A distance metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Metric {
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

const METRICS: [(&str, Metric); 3] =
    [("L2", Metric::L2), ("IP", Metric::InnerProduct), ("COSINE", Metric::Cosine)];
const TYPES: [(&str, VectorType, usize); 6] = [
    ("FLOAT32", VectorType::Float32, 4),
    ("FLOAT64", VectorType::Float64, 8),
    ("FLOAT16", VectorType::Float16, 2),
    ("BFLOAT16", VectorType::BFloat16, 2),
    ("INT8", VectorType::Int8, 1),
    ("UINT8", VectorType::UInt8, 1),
];

impl Metric {
    pub(crate) fn named(name: &[u8]) -> Option<Self> {
        let is_it = |(known, _): &&(&str, Self)| name.eq_ignore_ascii_case(known.as_bytes());
        METRICS.iter().find(is_it).map(|(_, metric)| *metric)
    }

    pub(crate) fn name(self) -> &'static str {
        METRICS.iter().find(|(_, metric)| *metric == self).expect("all have names").0
    }
}

impl VectorType {
    pub(crate) fn named(name: &[u8]) -> Option<Self> {
        let is_it =
            |(known, ..): &&(&str, Self, usize)| name.eq_ignore_ascii_case(known.as_bytes());
        TYPES.iter().find(is_it).map(|(_, kind, _)| *kind)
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
    pub(crate) fn write(self, numbers: impl Iterator<Item = f64>) -> Vec<u8> {
        let mut bytes = Vec::new();
        for number in numbers {
            match self {
                Self::Float32 => bytes.extend((number as f32).to_le_bytes()),
                Self::Float64 => bytes.extend(number.to_le_bytes()),
                Self::Float16 => bytes.extend(half_of(number as f32).to_le_bytes()),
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
pub(crate) struct VectorForm {
    /// `FLAT` or `HNSW`.
    pub(crate) algorithm: &'static str,
    pub(crate) kind: VectorType,
    pub(crate) dimensions: usize,
    pub(crate) metric: Metric,
    /// The HNSW parameters: `M`, `EF_CONSTRUCTION`, `EF_RUNTIME`.
    pub(crate) graph: [u64; 3],
}

/// The components of a vector. For the cosine metric it is normalized.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Vector {
    Single(Box<[f32]>),
    Double(Box<[f64]>),
}

impl Default for Vector {
    fn default() -> Self {
        Self::Single(Box::default())
    }
}

impl Vector {
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Single(numbers) => size_of_val(&**numbers),
            Self::Double(numbers) => size_of_val(&**numbers),
        }
    }

    pub(crate) fn numbers(&self) -> impl Iterator<Item = f64> {
        let (singles, doubles): (&[f32], &[f64]) = match self {
            Self::Single(numbers) => (numbers, &[]),
            Self::Double(numbers) => (&[], numbers),
        };
        singles.iter().copied().map(f64::from).chain(doubles.iter().copied())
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

/// Rounds to the nearest 16-bit float.
fn half_of(number: f32) -> u16 {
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
fn half(bits: u16) -> f32 {
    let sign = if bits >> 15 == 1 { -1.0 } else { 1.0 };
    let (exponent, fraction) = (i32::from(bits >> 10 & 31), f32::from(bits & 1023));
    sign * match exponent {
        0 => fraction * 2_f32.powi(-24),
        31 if fraction == 0.0 => f32::INFINITY,
        31 => f32::NAN,
        _ => (1.0 + fraction / 1024.0) * 2_f32.powi(exponent - 15),
    }
}

impl VectorForm {
    /// Whether the field has an HNSW graph for approximate search.
    pub(crate) fn has_graph(&self) -> bool {
        self.algorithm != "FLAT"
    }

    /// Decodes the value of a field. `None` if it has the wrong dimension.
    pub(crate) fn read(&self, bytes: &[u8]) -> Option<Vector> {
        if bytes.len() != self.dimensions * self.kind.bytes() {
            return None;
        }
        let shorts = || bytes.as_chunks().0.iter().map(|bits| u16::from_le_bytes(*bits));
        let numbers: Vec<f32> = match self.kind {
            VectorType::Float64 => {
                let numbers = bytes.as_chunks().0.iter().map(|bits| f64::from_le_bytes(*bits));
                let mut numbers: Vec<f64> = numbers.collect();
                if self.metric == Metric::Cosine {
                    unit_double(&mut numbers);
                }
                return Some(Vector::Double(numbers.into()));
            }
            VectorType::Float32 => {
                bytes.as_chunks().0.iter().map(|bits| f32::from_le_bytes(*bits)).collect()
            }
            VectorType::Float16 => shorts().map(half).collect(),
            VectorType::BFloat16 => {
                shorts().map(|bits| f32::from_bits(u32::from(bits) << 16)).collect()
            }
            VectorType::Int8 => bytes.iter().map(|byte| f32::from(*byte as i8)).collect(),
            VectorType::UInt8 => bytes.iter().map(|byte| f32::from(*byte)).collect(),
        };
        let mut numbers = numbers;
        if self.metric == Metric::Cosine {
            unit_single(&mut numbers);
        }
        Some(Vector::Single(numbers.into()))
    }

    /// The distance between two vectors, which is infinite if one contains NaN.
    pub(crate) fn distance(&self, one: &Vector, other: &Vector) -> f64 {
        let distance = match (one, other) {
            (Vector::Single(one), Vector::Single(other)) => match self.metric {
                Metric::L2 => f64::from(square_single(one, other)),
                _ => f64::from(1.0 - dot_single(one, other)),
            },
            (Vector::Double(one), Vector::Double(other)) => match self.metric {
                Metric::L2 => square_double(one, other),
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

    fn form(kind: VectorType, dimensions: usize, metric: Metric) -> VectorForm {
        VectorForm { algorithm: "FLAT", kind, dimensions, metric, graph: [0; 3] }
    }

    #[test]
    fn distances_are_exact() {
        // Compares with a scalar loop, for a length that fills the lanes and leaves a remainder.
        let numbers =
            |seed: f32| -> Vec<f32> { (0..37).map(|at| (seed + at as f32).sin()).collect() };
        let bytes = |numbers: &[f32]| -> Vec<u8> {
            numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
        };
        let (one, other) = (numbers(1.0), numbers(9.0));
        let sum = |of: fn(f64, f64) -> f64| -> f64 {
            one.iter().zip(&other).map(|(a, b)| of(f64::from(*a), f64::from(*b))).sum()
        };
        let dot = sum(|a, b| a * b);
        let lengths = (sum(|a, _| a * a) * sum(|_, b| b * b)).sqrt();
        for (metric, expected) in [
            (Metric::L2, sum(|a, b| (a - b) * (a - b))),
            (Metric::InnerProduct, 1.0 - dot),
            (Metric::Cosine, 1.0 - dot / lengths),
        ] {
            let form = form(VectorType::Float32, 37, metric);
            let read = |numbers: &[f32]| form.read(&bytes(numbers)).expect("37 numbers");
            let distance = form.distance(&read(&one), &read(&other));
            assert!((distance - expected).abs() < 1e-4, "{metric:?}: {distance}, {expected}");
        }
    }

    #[test]
    fn vectors_without_a_distance_are_far_away() {
        // A NaN distance would sort before or after all others.
        for metric in [Metric::L2, Metric::InnerProduct, Metric::Cosine] {
            let single = |number: f32| Vector::Single([number, 1.0].into());
            let double = |number: f64| Vector::Double([number, 1.0].into());
            let form = form(VectorType::Float32, 2, metric);
            assert_eq!(form.distance(&single(f32::NAN), &single(1.0)), f64::INFINITY);
            assert_eq!(form.distance(&double(1.0), &double(-f64::NAN)), f64::INFINITY);
        }
    }

    #[test]
    fn numbers_are_read_in_all_types() {
        // Decodes 1.5 and -2, and rejects a value of the wrong length.
        let (f16, bf16) = ([0x00, 0x3e, 0x00, 0xc0], [0xc0, 0x3f, 0x00, 0xc0]);
        for (kind, bytes) in [(VectorType::Float16, f16), (VectorType::BFloat16, bf16)] {
            let form = form(kind, 2, Metric::L2);
            assert_eq!(form.read(&bytes), Some(Vector::Single([1.5, -2.0].into())));
            assert_eq!(form.read(&bytes[..3]), None);
        }
        let doubles: Vec<u8> = [1.5_f64, -2.0].iter().flat_map(|n| n.to_le_bytes()).collect();
        let read = form(VectorType::Float64, 2, Metric::L2).read(&doubles);
        assert_eq!(read, Some(Vector::Double([1.5, -2.0].into())));
        let read = form(VectorType::Int8, 2, Metric::L2).read(&[1, 254]);
        assert_eq!(read, Some(Vector::Single([1.0, -2.0].into())));
    }
}
