//! Vector search: distances, quantization, the HNSW graph, and the index of a vector field.

pub(crate) mod distance;
mod graph;
mod hnsw;
mod quantization;
mod rows;
pub(super) mod vector_index;
