//! Internal commands, whose names begin with `#`: the server sends them to its own shards, and no
//! client can.

pub mod linked;
pub mod sources;
pub mod transfer;
