//! Scalar quantization of vectors to one byte per dimension. The HNSW graph is built and searched
//! with these *codes*, because that work is bound by memory latency. The results are then re-ranked
//! with the exact vectors.
//!
//! ```text
//!  number ≈ origin + scale × byte    product ≈ scale × other scale × sum of byte × other byte
//! ```
//!
//! Vectors may share a large offset, which would leave no bits for their differences. So codes are
//! relative to an origin: the first vector. Invariant: all codes have the same origin.

use std::iter;

use eagle_pmem::prefetch_slice;
use fearless_simd::{Level, dispatch};

use super::distance::{DistanceMetric, FloatVector};
use crate::search::persistence::codec::{ChunkDecoder, ChunkEncoder};

/// Codes per block. A list that grows by blocks is never copied.
const CODES_PER_BLOCK: usize = 1024;
/// The code of the largest component of a vector.
const CODE_MAX: f32 = 127.0;

/// A quantized vector.
#[derive(Clone, Debug, Default)]
pub(super) struct QuantizedVector {
    numbers: Vec<i8>,
    metadata: CodeScale,
}

/// The scale and norm that accompany the bytes of a code.
#[derive(Clone, Copy, Debug, Default)]
struct CodeScale {
    scale: f32,
    /// The squared norm. For the cosine metric, 1 is added for a zero vector, which cannot be
    /// normalized.
    squared_norm: f32,
}

/// The codes of all graph nodes, by node ID.
#[derive(Debug)]
pub(super) struct QuantizedVectors {
    dimensions: usize,
    metric: DistanceMetric,
    /// Empty until there is a finite vector. Always empty for inner products, which depend on the
    /// offset.
    origin: Vec<f32>,
    blocks: Vec<(Vec<i8>, Vec<CodeScale>)>,
}

/// A borrowed code.
type CodeView<'c> = (&'c [i8], CodeScale);

impl QuantizedVector {
    fn view(&self) -> CodeView<'_> {
        (&self.numbers, self.metadata)
    }
}

/// The dot product, which is auto-vectorized where it is inlined.
#[inline(always)]
fn dot_product(one: &[i8], other: &[i8]) -> i32 {
    one.iter().zip(other).map(|(one, other)| i32::from(*one) * i32::from(*other)).sum()
}

impl QuantizedVectors {
    pub(super) fn new(dimensions: usize, metric: DistanceMetric) -> Self {
        Self { dimensions, metric, origin: Vec::new(), blocks: Vec::new() }
    }

    /// Quantizes a vector that is being added. The first finite one becomes the origin.
    pub(super) fn quantize_new(&mut self, vector: &FloatVector) -> QuantizedVector {
        if self.origin.is_empty() && self.metric != DistanceMetric::InnerProduct {
            let numbers: Vec<f32> = vector.components().map(|number| number as f32).collect();
            if numbers.iter().all(|number| number.is_finite()) {
                self.origin = numbers;
            }
        }
        self.quantize(vector)
    }

    pub(super) fn quantize(&self, vector: &FloatVector) -> QuantizedVector {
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
        let numbers = numbers.iter().map(|number| (number / scale).round() as i8).collect();
        QuantizedVector { numbers, metadata: CodeScale { scale, squared_norm } }
    }

    /// The approximate memory of one code.
    pub(super) fn bytes_per_code(&self) -> usize {
        self.dimensions + size_of::<CodeScale>()
    }

    /// Stores the code of a node.
    pub(super) fn set(&mut self, node: u32, code: &QuantizedVector) {
        let (block, at) = (node as usize / CODES_PER_BLOCK, node as usize % CODES_PER_BLOCK);
        while self.blocks.len() <= block {
            let numbers = vec![0; CODES_PER_BLOCK * self.dimensions];
            self.blocks.push((numbers, vec![CodeScale::default(); CODES_PER_BLOCK]));
        }
        let (numbers, metadata) = &mut self.blocks[block];
        let range = at * self.dimensions..(at + 1) * self.dimensions;
        numbers[range].copy_from_slice(&code.numbers);
        metadata[at] = code.metadata;
    }

    pub(super) fn save_origin(&self, out: &mut ChunkEncoder) {
        out.slice(&self.origin);
    }

    pub(super) fn load_origin(&mut self, input: &mut ChunkDecoder<'_>) -> Option<()> {
        self.origin = input.slice()?.collect();
        Some(())
    }

    pub(super) fn save_code(&self, node: u32, out: &mut ChunkEncoder) {
        let (numbers, metadata) = self.view(node);
        out.slice(numbers);
        out.put(metadata.scale);
        out.put(metadata.squared_norm);
    }

    pub(super) fn load_code(&mut self, node: u32, input: &mut ChunkDecoder<'_>) -> Option<()> {
        let numbers: Vec<i8> = input.slice()?.collect();
        let metadata = CodeScale { scale: input.get()?, squared_norm: input.get()? };
        let is_valid = numbers.len() == self.dimensions;
        is_valid.then(|| self.set(node, &QuantizedVector { numbers, metadata }))
    }

    fn view(&self, node: u32) -> CodeView<'_> {
        let (numbers, metadata) = &self.blocks[node as usize / CODES_PER_BLOCK];
        let at = node as usize % CODES_PER_BLOCK;
        (&numbers[at * self.dimensions..(at + 1) * self.dimensions], metadata[at])
    }

    /// Prefetches a code that will be compared soon.
    pub(super) fn prefetch(&self, node: u32) {
        prefetch_slice(self.view(node).0);
    }

    /// The approximate distance between two nodes.
    pub(super) fn node_distance(&self, one: u32, other: u32) -> f32 {
        self.distance(self.view(one), self.view(other))
    }

    /// The approximate distance from a vector to a node.
    pub(super) fn distance_to(&self, code: &QuantizedVector, node: u32) -> f32 {
        self.distance(code.view(), self.view(node))
    }

    fn distance(
        &self,
        (one, metadata): CodeView<'_>,
        (other, other_metadata): CodeView<'_>,
    ) -> f32 {
        let dot = dispatch!(Level::new(), _simd => dot_product(one, other));
        let product = dot as f32 * metadata.scale * other_metadata.scale;
        let squared = metadata.squared_norm + other_metadata.squared_norm - 2.0 * product;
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

    /// Stores codes across a block boundary, and compares all pairs with the exact distances.
    fn check(metric: DistanceMetric, vectors: &[Vec<f32>]) {
        let (first, mut codes) =
            (CODES_PER_BLOCK as u32 - 2, QuantizedVectors::new(vectors[0].len(), metric));
        // The first node previously held another vector.
        let replaced = codes.quantize_new(&FloatVector::Single(vectors[1].clone().into()));
        codes.set(first, &replaced);
        for (node, numbers) in (first..).zip(vectors) {
            let code = codes.quantize_new(&FloatVector::Single(numbers.clone().into()));
            codes.set(node, &code);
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
                let code = codes.quantize_new(&FloatVector::Single((*numbers).into()));
                codes.set(node as u32, &code);
            }
            assert_eq!([codes.node_distance(0, 1), codes.node_distance(2, 0)], [f32::INFINITY; 2]);
            assert!(codes.node_distance(1, 2) < 0.1, "{metric:?}");
        }
    }
}
