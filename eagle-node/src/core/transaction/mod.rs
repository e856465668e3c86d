//! Transactions: writes that take effect atomically on several shards. A multi-shard command is a
//! transaction, and so are an `EXEC`, a script and a snapshot.
//!
//! All have the same life cycle, and each step has one place:
//!
//! | step | place |
//! | --- | --- |
//! | describe what it touches | `plan::TransactionPlan` |
//! | choose its path | `dispatch::paths::choose_path` |
//! | admit it on each shard that it may write to | `ShardEngine::begin` |
//! | with damage or a nearly full disk, judge it by its values | `inspection` |
//! | run its commands, and prepare its writes | the path |
//! | end it on each of those shards | `ShardEngine::finish` |
//!
//! A path only decides how these calls reach the shards:
//!
//! | path | how | module |
//! | --- | --- | --- |
//! | local | on the client's own shard, without locks | `local` |
//! | shipped | as one request to its only shard, where it is local | [`shipping`] |
//! | direct | as calls on held cores | `crate::core::hold::direct` |
//! | locks | as messages, with two-phase [`commit`] | `crate::core::locks`, [`coordinator`] |
//!
//! A transaction on another path that cannot finish at once takes its locks, and continues there.

pub(crate) mod busy_script;
pub mod commit;
pub mod coordinator;
pub mod fan_out;
pub(crate) mod inspection;
pub(crate) mod key_analysis;
mod local;
pub(crate) mod multi;
mod oversized;
pub(crate) mod per_shard;
pub(crate) mod plan;
pub mod script;
pub mod script_cache;
mod script_checks;
pub mod shipping;
pub mod snapshot;
pub(crate) mod split;
