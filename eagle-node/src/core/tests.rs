//! Test helpers for building a core, shared by several modules.

use eagle_shard::shard::ShardConfig;

use super::{CoreConfig, metrics::timing::Stopwatch};
use crate::{engine::durability::commit_gate::CommitMode, origin::CoreId};

impl CoreConfig {
    /// The configuration of a small core: number `index` of `shard_count`.
    pub(crate) fn small(index: u16, shard_count: u16) -> Self {
        let shard =
            ShardConfig { index, shard_count, extent_size: 1 << 18, ..ShardConfig::default() };
        Self {
            id: CoreId(index),
            cores: shard_count,
            shard,
            commit: CommitMode::Volatile,
            peer_credit: 1,
            message_bytes_max: 100,
            seed: 1,
            stopwatch: Stopwatch::STOPPED,
            call_clock: Stopwatch::STOPPED,
            script_clock: read_script_clock,
            handlers: crate::command::handlers(),
        }
    }
}

/// Advances by 10 us with each read, so that a stalled test does not pause its script.
fn read_script_clock() -> u64 {
    thread_local! {
        static NOW_NS: std::cell::Cell<u64> = const { std::cell::Cell::new(1) };
    }
    NOW_NS.replace(NOW_NS.get() + 10_000)
}
