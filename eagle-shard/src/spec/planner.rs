//! What a command reads besides the records of its keys, so that this can be fetched from disk
//! before it runs ([`crate::tiering`]).
//!
//! A *planner* stands next to its handler, and mirrors its reads. It gets a call whose reply is
//! discarded. Its errors are ignored, because the handler will find them too.

use crate::{call::Call, error::Error, shard::Shard, tiering::PlannedValue};

/// Fetches the records of one large value that a command will read.
pub type ValuePlanner = fn(&PlannedValue<'_>, &mut Call<'_>) -> Result<(), Error>;

/// Fetches the records that a command will read under keys that it does not declare.
pub type KeyspacePlanner = fn(&Shard, &mut Call<'_>) -> Result<(), Error>;

/// Which records a command reads of a *large* value, one that has many. It reads none of a value
/// that it only overwrites.
#[derive(Clone, Copy, Debug)]
pub enum ValueReads {
    /// All of them. This is always correct, but fails for a value that exceeds the cache.
    All,
    /// Only the one with its key.
    Head,
    /// Those that a planner fetches.
    Planned(ValuePlanner),
}
