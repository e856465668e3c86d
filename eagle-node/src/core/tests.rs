//! Test helpers for building a core, shared by several modules.

use eagle_shard::shard::ShardConfig;

use super::{CoreConfig, durability::commit_gate::CommitMode, metrics::timing::Stopwatch};
use crate::origin::{CoreId, monotonic_ns};

impl CoreConfig {
    /// The configuration of a small core: number `index` of `count`.
    pub(crate) fn small(index: u16, count: u16) -> Self {
        let shard = ShardConfig { index, count, extent_size: 1 << 18, ..ShardConfig::default() };
        Self {
            id: CoreId(index),
            cores: count,
            shard,
            commit: CommitMode::Immediate,
            credit: 1,
            message_bytes_max: 100,
            seed: 1,
            stopwatch: Stopwatch::STOPPED,
            call_clock: Stopwatch::STOPPED,
            script_clock: monotonic_ns,
            handlers: crate::command::handlers(),
        }
    }
}
