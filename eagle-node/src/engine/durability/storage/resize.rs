//! Allocates disk space for a pool and its stage in the background, and returns what is unused.

use eagle_pmem::Stage;

use super::{ShardEngine, StorageActions, StorageOp, TurnTime, os_error};

/// The delay before retrying a failed growth.
const GROW_RETRY_US: u64 = 1_000_000;
/// The same while the space that is reserved for deletes is used up.
const GROW_RETRY_URGENT_US: u64 = 50_000;

impl ShardEngine {
    /// Grows the pool and the stage ahead of demand, and returns unused space to the file system.
    pub(super) fn resize_file(&mut self, now: TurnTime, actions: &mut StorageActions) {
        let storage = &mut self.storage;
        if !storage.is_growing
            && now.mono_us >= storage.grow_retry_us
            && let Some(ranges) = self.shard.next_growth()
        {
            storage.is_growing = true;
            actions.pool.push(StorageOp::Grow(ranges));
        }
        if let Some(range) = self.shard.next_allocation() {
            actions.pool.push(StorageOp::Allocate(range));
        }
        if !storage.is_growing_stage
            && let Some(range) = self.shard.stage_mut().and_then(Stage::next_growth)
        {
            storage.is_growing_stage = true;
            actions.pool.push(StorageOp::GrowStage(range));
        }
        if !storage.is_punching
            && !self.draining
            && let Some(ranges) = self.shard.next_punch()
        {
            storage.is_punching = true;
            storage.punching_bytes = ranges.iter().map(|range| range.end - range.start).sum();
            actions.pool.push(StorageOp::Punch(ranges));
        }
    }

    pub(super) fn on_growth_done(&mut self, now: TurnTime, result: Result<(), i32>) {
        let storage = &mut self.storage;
        storage.is_growing = false;
        let reason = match result {
            Ok(()) => match self.shard.on_grown() {
                Ok(()) => {
                    storage.cannot_grow = false;
                    return;
                }
                Err(error) => error.to_string(),
            },
            // The next attempt is smaller, and may succeed at once.
            Err(_) if self.shard.on_growth_failed() => return,
            Err(code) => os_error(code).to_string(),
        };
        eagle_pmem::reached!("pool_growth_failed");
        if storage.stats.growths_failed == 0 {
            tracing::warn!(
                "The pool of shard {} cannot grow: {reason}. Writes that need space are refused. \
                 Reads and deletes work. Free disk space, or delete keys: writes then resume \
                 automatically.",
                self.id.0
            );
        }
        storage.stats.growths_failed += 1;
        storage.cannot_grow = true;
        let pause_us =
            if self.shard.lacks_delete_reserve() { GROW_RETRY_URGENT_US } else { GROW_RETRY_US };
        storage.grow_retry_us = now.mono_us + pause_us;
    }

    pub(super) fn on_punch_done(&mut self, result: Result<(), i32>) {
        let storage = &mut self.storage;
        storage.is_punching = false;
        self.shard.on_punched(result.is_ok());
        match result {
            Ok(()) => storage.stats.punched_bytes += storage.punching_bytes,
            Err(code) => tracing::warn!(
                "The pool of shard {} cannot return free space to the file system: {}. It keeps \
                 its size until the next start.",
                self.id.0,
                os_error(code)
            ),
        }
    }
}
