//! Geohashes, distances and shapes on the globe, for the `GEO` commands and for search.

pub(crate) mod geohash;
pub(crate) mod shape;
