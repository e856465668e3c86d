//! The entries of a vector set, in their order.
//!
//! ```text
//!  key: empty        quantization 1 │ has a matrix 1 │ the five numbers of the header, 4 each
//!  key: 0            the matrix of a projection, unless it is the standard one
//!  key: 1 │ name     vector │ attributes
//! ```

use std::ops::RangeInclusive;

use super::vector::{DIMENSIONS_MAX, Quantization, StoredVector, project};
use crate::{search::GraphParams, value::CollectionView};

pub(super) const HEADER_KEY: &[u8] = b"";
pub(super) const MATRIX_KEY: &[u8] = b"\0";
pub(super) const ELEMENT_PREFIX: u8 = 1;

/// The values of `M` and of `EF`.
pub(super) const DEGREES: RangeInclusive<u64> = 4..=4096;
pub(super) const EFFORTS: RangeInclusive<u64> = 1..=1_000_000;

#[derive(Clone, Copy, PartialEq)]
pub(super) struct SetHeader {
    pub(super) quantization: Quantization,
    pub(super) dimensions: usize,
    /// The dimensions before the projection; 0 without one.
    pub(super) input_dimensions: usize,
    /// `M`, and the `EF` of the latest `VADD`.
    pub(super) degree: usize,
    pub(super) ef: usize,
    /// The number of elements that have attributes.
    pub(super) attribute_count: usize,
    pub(super) has_matrix: bool,
}

impl SetHeader {
    pub(super) const DEFAULT: Self = Self {
        quantization: Quantization::Int8,
        dimensions: 0,
        input_dimensions: 0,
        degree: 16,
        ef: 200,
        attribute_count: 0,
        has_matrix: false,
    };

    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        let ([quantization, has_matrix], words) = bytes.split_first_chunk()?;
        let [dimensions, input_dimensions, degree, ef, attribute_count] =
            words.as_chunks().0.first_chunk()?.map(|word| u32::from_le_bytes(word) as usize);
        let (quantization, has_matrix) =
            (Quantization::from_number(*quantization)?, *has_matrix > 0);
        Some(Self {
            quantization,
            dimensions,
            input_dimensions,
            degree,
            ef,
            attribute_count,
            has_matrix,
        })
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let words =
            [self.dimensions, self.input_dimensions, self.degree, self.ef, self.attribute_count];
        let mut bytes = vec![self.quantization as u8, self.has_matrix.into()];
        bytes.extend(words.map(|word| (word as u32).to_le_bytes()).as_flattened());
        bytes
    }

    pub(super) fn is_valid(&self) -> bool {
        (1..=DIMENSIONS_MAX).contains(&self.dimensions)
            && self.input_dimensions <= DIMENSIONS_MAX
            && DEGREES.contains(&(self.degree as u64))
            && EFFORTS.contains(&(self.ef as u64))
    }

    pub(super) fn graph_params(&self) -> GraphParams {
        GraphParams {
            field_prefix: ELEMENT_PREFIX,
            vector_bytes: self.quantization.vector_bytes(self.dimensions),
            distance: self.quantization.distance(),
            degree: self.degree,
            ef_construction: self.ef,
        }
    }

    /// The vector and the attributes in an element's value.
    pub(super) fn split<'v>(&self, value: &'v [u8]) -> (StoredVector<'v>, &'v [u8]) {
        let (vector, attributes) = value.split_at(self.quantization.vector_bytes(self.dimensions));
        (StoredVector(vector), attributes)
    }
}

/// A stored set.
#[derive(Clone, Copy)]
pub(super) struct VectorSet<'a> {
    pub(super) entries: CollectionView<'a>,
    pub(super) header: SetHeader,
}

impl<'a> VectorSet<'a> {
    /// `None` for a planner that has to fetch the header.
    pub(super) fn open(entries: CollectionView<'a>) -> Option<Self> {
        Some(Self { entries, header: SetHeader::decode(entries.get(HEADER_KEY)?)? })
    }

    /// The rank of the first element among the entries.
    pub(super) fn first_rank(&self) -> usize {
        1 + usize::from(self.header.has_matrix)
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len() - self.first_rank()
    }

    /// The vector and the attributes of an element.
    pub(super) fn get(&self, name: &[u8]) -> Option<(StoredVector<'a>, &'a [u8])> {
        Some(self.header.split(self.entries.get(&element_key(name))?))
    }

    pub(super) fn matrix(&self) -> Option<&'a [u8]> {
        self.header.has_matrix.then(|| self.entries.get(MATRIX_KEY))?
    }

    /// Applies the set's projection. The error is a reply.
    pub(super) fn project(&self, input: &[f32]) -> Result<Vec<f32>, String> {
        match (input.len(), self.header.input_dimensions) {
            (got, 0) => Err(self.dimension_mismatch(got)),
            (got, expected) if got != expected => Err(format!(
                "ERR Input dimension mismatch for projection - got {got} but projection expects \
                 {expected}"
            )),
            _ => Ok(project(input, self.header.dimensions, self.matrix())),
        }
    }

    pub(super) fn dimension_mismatch(&self, got: usize) -> String {
        format!("ERR Vector dimension mismatch - got {got} but set has {}", self.header.dimensions)
    }
}

pub(super) fn element_key(name: &[u8]) -> Vec<u8> {
    [&[ELEMENT_PREFIX], name].concat()
}

/// `None` for the key of another entry.
pub(super) fn element_name(key: &[u8]) -> Option<&[u8]> {
    key.strip_prefix(&[ELEMENT_PREFIX])
}
