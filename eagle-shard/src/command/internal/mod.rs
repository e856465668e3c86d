//! Internal commands, whose names begin with `#`: a node sends them to its own shards.

pub mod sources;
pub mod transfer;
