//! Vector search: distances, quantization, the HNSW graph, and its two owners: the index of a
//! vector field, and the graph of a collection.

pub(super) mod distance;
pub(super) mod element_graph;
mod graph;
mod hnsw;
mod quantization;
mod rows;
pub(super) mod vector_index;
