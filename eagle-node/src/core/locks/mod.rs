//! Key locks. Each shard has a lock table ([`table`]). A multi-shard command locks its keys on all
//! its shards before it runs (`acquire`).

pub(crate) mod acquire;
pub mod table;
