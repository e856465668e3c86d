//! The planner for keys that a command reads without declaring them.

use super::FetchRequest;
use crate::shard::Shard;

impl Shard {
    /// Fetches the records of such keys.
    pub(super) fn fetch_undeclared(&self, _: &FetchRequest<'_>) {}
}
