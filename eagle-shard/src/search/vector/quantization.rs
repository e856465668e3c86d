//! Scalar quantization of vectors to one byte per dimension. The HNSW graph is built and searched
//! with these *codes*, because that work is bound by memory latency. The results are then re-ranked
//! with the exact vectors.
//!
//! ```text
//!  number ≈ origin + scale × byte    product ≈ scale × other scale × sum of byte × other byte
//!  code:  scale 4 │ squared norm 4 │ a byte for each dimension
//! ```
//!
//! Vectors may share a large offset, which would leave no bits for their differences. So codes are
//! relative to an origin: the first vector. Invariant: all codes have the same origin.

use std::iter;

use super::{
    distance::{DistanceMetric, FloatVector, dot_bytes},
    rows::RowBlocks,
};
use crate::search::persistence::codec::{ChunkDecoder, ChunkEncoder};

/// The code of the largest component of a vector.
const CODE_MAX: f32 = 127.0;
const HEADER_BYTES: usize = 8;
/// A bound for the relative error of a sum of floats.
const ROUNDING_ERROR: f32 = 2e-3;

/// The codes of all graph nodes, by node ID.
#[derive(Debug)]
pub(super) struct QuantizedVectors {
    metric: DistanceMetric,
    /// Empty until there is a finite vector. Always empty for inner products, which depend on the
    /// offset.
    origin: Vec<f32>,
    pub(super) rows: RowBlocks<u8>,
}

/// The scale and the squared norm of a code. For the cosine metric, 1 is added to that of a zero
/// vector, which cannot be normalized.
#[inline]
fn header(code: &[u8]) -> [f32; 2] {
    let words = code[..HEADER_BYTES].as_chunks().0;
    [f32::from_le_bytes(words[0]), f32::from_le_bytes(words[1])]
}

/// Replaces the exact norm in a code by that of its rounded components. Then distances are those
/// between the rounded vectors. Otherwise their error would grow with the distance from the origin,
/// and hide the differences within a cluster.
fn round_norm(code: &mut [u8], metric: DistanceMetric) {
    let ([scale, exact], bytes) = (header(code), &code[HEADER_BYTES..]);
    let rounded = dot_bytes(bytes, bytes) as f32 * scale * scale;
    let is_zero_vector = metric == DistanceMetric::Cosine && exact - rounded > 0.5;
    if exact.is_finite() {
        code[4..HEADER_BYTES].copy_from_slice(&(rounded + f32::from(is_zero_vector)).to_le_bytes());
    }
}

impl QuantizedVectors {
    pub(super) fn new(dimensions: usize, metric: DistanceMetric) -> Self {
        Self { metric, origin: Vec::new(), rows: RowBlocks::new(HEADER_BYTES + dimensions) }
    }

    /// Whether the origin is final.
    pub(super) fn has_origin(&self) -> bool {
        !self.origin.is_empty() || self.metric == DistanceMetric::InnerProduct
    }

    /// Stores the code of a node. The first finite vector becomes the origin.
    pub(super) fn set(&mut self, node: u32, vector: &FloatVector) {
        if !self.has_origin() {
            let numbers: Vec<f32> = vector.components().map(|number| number as f32).collect();
            if numbers.iter().all(|number| number.is_finite()) {
                self.origin = numbers;
            }
        }
        let code = self.quantize(vector);
        self.rows.row_mut(node).copy_from_slice(&code);
    }

    pub(super) fn quantize(&self, vector: &FloatVector) -> Vec<u8> {
        let origin = self.origin.iter().copied().chain(iter::repeat(0.0));
        let numbers = vector.components().zip(origin);
        let numbers: Vec<f32> =
            numbers.map(|(number, origin)| (number - f64::from(origin)) as f32).collect();
        let mut squared_norm: f32 = numbers.iter().map(|number| number * number).sum();
        if self.metric == DistanceMetric::Cosine {
            squared_norm +=
                1.0 - vector.components().map(|number| number * number).sum::<f64>() as f32;
        }
        let largest = numbers.iter().fold(0.0, |largest: f32, number| largest.max(number.abs()));
        let scale = if squared_norm.is_nan() {
            f32::NAN
        } else if largest > 0.0 && largest.is_finite() {
            largest / CODE_MAX
        } else {
            1.0
        };
        let byte = |number: &f32| ((number / scale).round() as i8).max(-i8::MAX).cast_unsigned();
        let mut code = [scale, squared_norm].map(f32::to_le_bytes).concat();
        code.extend(numbers.iter().map(byte));
        round_norm(&mut code, self.metric);
        code
    }

    pub(super) fn save_origin(&self, out: &mut ChunkEncoder) {
        out.slice(&self.origin);
    }

    pub(super) fn load_origin(&mut self, input: &mut ChunkDecoder<'_>) -> Option<()> {
        self.origin = input.slice()?.collect();
        Some(())
    }

    pub(super) fn save_code(&self, node: u32, out: &mut ChunkEncoder) {
        let code = self.get(node);
        out.bytes(&code[HEADER_BYTES..]);
        header(code).into_iter().for_each(|number| out.put(number));
    }

    pub(super) fn load_code(&mut self, node: u32, input: &mut ChunkDecoder<'_>) -> Option<()> {
        let (header, numbers) = self.rows.row_mut(node).split_at_mut(HEADER_BYTES);
        numbers.copy_from_slice(input.bytes().filter(|saved| saved.len() == numbers.len())?);
        header.copy_from_slice(&input.get::<u64>()?.to_le_bytes());
        // Files of version 2 have exact norms.
        round_norm(self.rows.row_mut(node), self.metric);
        Some(())
    }

    #[inline]
    pub(super) fn get(&self, node: u32) -> &[u8] {
        self.rows.row(node)
    }

    /// A lower bound for the exact distance between the vectors of two codes.
    pub(super) fn distance_min(&self, one: &[u8], other: &[u8]) -> f32 {
        // Each component is off by at most half of the scale.
        let error_per_scale = ((one.len() - HEADER_BYTES) as f32).sqrt() / 2.0;
        let [(error, norm), (other_error, other_norm)] = [one, other]
            .map(header)
            .map(|[scale, squared_norm]| (scale * error_per_scale, squared_norm.sqrt()));
        let rounding = ROUNDING_ERROR * (norm * norm + other_norm * other_norm);
        let distance = self.distance(one, other) - rounding;
        // The triangle inequality bounds a length, and Cauchy-Schwarz a product.
        let squared_min = |squared: f32| (squared.sqrt() - error - other_error).max(0.0).powi(2);
        let bound = match self.metric {
            DistanceMetric::L2 => squared_min(distance) - f32::MIN_POSITIVE,
            DistanceMetric::Cosine => squared_min(2.0 * distance) / 2.0 - ROUNDING_ERROR,
            DistanceMetric::InnerProduct => {
                distance - norm * other_error - (other_norm + other_error) * error - ROUNDING_ERROR
            }
        };
        if bound.is_finite() { bound } else { f32::NEG_INFINITY }
    }

    /// The approximate distance between the vectors of two codes.
    #[inline]
    pub(super) fn distance(&self, one: &[u8], other: &[u8]) -> f32 {
        let ([scale, squared_norm], [other_scale, other_norm]) = (header(one), header(other));
        let dot = dot_bytes(&one[HEADER_BYTES..], &other[HEADER_BYTES..]);
        let product = dot as f32 * scale * other_scale;
        let squared = squared_norm + other_norm - 2.0 * product;
        let distance = match self.metric {
            DistanceMetric::L2 => squared,
            // The vectors are normalized.
            DistanceMetric::Cosine => squared / 2.0,
            DistanceMetric::InnerProduct => 1.0 - product,
        };
        if distance.is_nan() { f32::INFINITY } else { distance }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::search::vector::rows::ROWS_PER_BLOCK;

    impl QuantizedVectors {
        fn node_distance(&self, one: u32, other: u32) -> f32 {
            self.distance(self.get(one), self.get(other))
        }
    }

    /// Stores codes across a block boundary, and compares all pairs with the exact distances.
    fn check(metric: DistanceMetric, vectors: &[Vec<f32>]) {
        let (first, mut codes) =
            (ROWS_PER_BLOCK as u32 - 2, QuantizedVectors::new(vectors[0].len(), metric));
        // The first node previously held another vector.
        codes.set(first, &FloatVector::Single(vectors[1].clone().into()));
        for (node, numbers) in (first..).zip(vectors) {
            codes.set(node, &FloatVector::Single(numbers.clone().into()));
        }
        let origin = match metric {
            DistanceMetric::InnerProduct => vec![0.0; vectors[0].len()],
            _ => vectors[1].clone(),
        };
        let squared_l2 = |one: &[f32], other: &[f32]| -> f32 {
            one.iter().zip(other).map(|(a, b)| (a - b) * (a - b)).sum()
        };
        for (node, one) in (first..).zip(vectors) {
            for (other_node, other) in (first..).zip(vectors) {
                let exact: f32 = match metric {
                    DistanceMetric::L2 => squared_l2(one, other),
                    _ => 1.0 - one.iter().zip(other).map(|(a, b)| a * b).sum::<f32>(),
                };
                let size = squared_l2(one, &origin).sqrt() + squared_l2(other, &origin).sqrt();
                let (slack, approx) =
                    (0.02 * size * size + 1e-5, codes.node_distance(node, other_node));
                let pair = (node - first, other_node - first);
                assert!((approx - exact).abs() <= slack, "{metric:?} {pair:?}: {approx}, {exact}");
                assert!(codes.distance_min(codes.get(node), codes.get(other_node)) <= exact);
            }
        }
    }

    #[test]
    fn quantized_distances_approximate_exact_ones() {
        // Covers very different norms, all metrics, and a zero vector.
        let mut rng = fastrand::Rng::with_seed(3);
        let mut make =
            |size: f32| -> Vec<f32> { (0..100).map(|_| size * (rng.f32() - 0.4)).collect() };
        let vectors = [make(1.0), make(20.0), make(0.001), vec![0.0; 100]];
        check(DistanceMetric::L2, &vectors);
        check(DistanceMetric::InnerProduct, &vectors);
        let units = vectors.map(|mut numbers| {
            let len = numbers.iter().map(|number| number * number).sum::<f32>().sqrt();
            numbers.iter_mut().for_each(|number| *number /= len.max(f32::MIN_POSITIVE));
            numbers
        });
        check(DistanceMetric::Cosine, &units);
    }

    #[test]
    fn quantization_distinguishes_vectors_with_a_common_offset() {
        // All components are about 100, or about 0.1 in unit vectors.
        let mut rng = fastrand::Rng::with_seed(4);
        let mut make = |offset: f32, size: f32| -> Vec<f32> {
            (0..100).map(|_| offset + size * (rng.f32() - 0.5)).collect()
        };
        let vectors: Vec<Vec<f32>> = (0..6).map(|_| make(100.0, 1.0)).collect();
        check(DistanceMetric::L2, &vectors);
        let mut units: Vec<Vec<f32>> = (0..6).map(|_| make(0.1, 0.002)).collect();
        for numbers in &mut units {
            let len = numbers.iter().map(|number| number * number).sum::<f32>().sqrt();
            numbers.iter_mut().for_each(|number| *number /= len);
        }
        check(DistanceMetric::Cosine, &units);
    }

    #[test]
    fn nan_vectors_are_infinitely_far() {
        // One vector contains NaN. It does not become the origin either.
        for metric in [DistanceMetric::L2, DistanceMetric::InnerProduct, DistanceMetric::Cosine] {
            let mut codes = QuantizedVectors::new(2, metric);
            for (node, numbers) in [[f32::NAN, 1.0], [0.6, 0.8], [0.8, 0.6]].iter().enumerate() {
                codes.set(node as u32, &FloatVector::Single((*numbers).into()));
            }
            assert_eq!([codes.node_distance(0, 1), codes.node_distance(2, 0)], [f32::INFINITY; 2]);
            assert!(codes.node_distance(1, 2) < 0.1, "{metric:?}");
        }
    }
}
