//! Saves the search indexes of a shard, so that a restart need not build them again.

#[allow(dead_code, reason = "not every structure is saved yet")]
pub(super) mod codec;
