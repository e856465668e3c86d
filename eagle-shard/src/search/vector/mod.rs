//! Vector search: distances, quantization, the HNSW graph, and the index of a vector field.

pub(super) mod distance;
mod hnsw;
mod quantization;
pub(super) mod vector_index;
