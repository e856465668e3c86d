//! Transactions: writes that take effect atomically on several shards. A multi-shard command is a
//! transaction, and so are an `EXEC`, a script and a snapshot.
//!
//! ```text
//!  lock (locks) ─▶ run on each shard (fan_out, coordinator) ─▶ commit on all (commit) ─▶ unlock ─▶ reply
//! ```

pub(crate) mod busy_script;
pub mod commit;
pub mod coordinator;
pub mod fan_out;
pub(crate) mod key_analysis;
pub(crate) mod multi;
pub(crate) mod per_shard;
pub mod script;
pub mod script_cache;
mod script_checks;
pub mod shipping;
pub mod snapshot;
pub(crate) mod split;
