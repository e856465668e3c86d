//! The log space that a multi-step command (one that sends requests to several shards, such as
//! `RENAME`) reserves along with its locks ([`crate::engine::admission`]).
//!
//! The size of a copied or computed value is only known once its sources are locked. If it does not
//! fit in the pool (log file) of a shard that may evict, the command has changed nothing. It
//! unlocks its keys, and restarts after the destination's shard has evicted more.

use eagle_shard::{
    error::POOL_FULL,
    memory::free_space::WriteSize,
    spec::{CommandRoute, MultiKeyPlan},
};

use super::{TransactionStage, TransactionState, driver::StepsOutcome};
use crate::{
    config::Config,
    core::Core,
    engine::request::RequestContext,
    origin::{CoreId, TurnTime},
};

/// For each retry: the divisor of the pool size that gives the space to wait for, and whether that
/// space must be contiguous.
const RETRIES: [(u64, bool); 3] = [(10, false), (5, false), (5, true)];

impl Core {
    /// Estimates what a multi-step command writes on each shard.
    pub(super) fn estimate_multi_step_writes(
        &self,
        context: &RequestContext<'_>,
    ) -> Vec<(CoreId, WriteSize)> {
        let (spec, args) = (context.meta.spec, context.args);
        if !spec.writes() || !self.engine.needs_write_estimates() {
            return Vec::new();
        }
        let owner = |index| self.owning_core(&self.key_at(args, index));
        let by_key =
            || spec.key_indices(args).map(owner).zip(WriteSize::by_key(spec, args)).collect();
        let CommandRoute::Keys(plan) = spec.route else { return by_key() };
        // The index of the argument that is the destination key.
        let destination = match plan {
            MultiKeyPlan::SetAll | MultiKeyPlan::TwoPhase | MultiKeyPlan::MoveMember => {
                return by_key();
            }
            MultiKeyPlan::Copy
            | MultiKeyPlan::Move
            | MultiKeyPlan::MoveItem
            | MultiKeyPlan::BlockingMove => Some(2),
            MultiKeyPlan::Fetch => spec.destination(args),
            _ if spec.links.is_some() => return by_key(),
            _ => None,
        };
        destination.map(|index| (owner(index), WriteSize::estimate(args))).into_iter().collect()
    }

    /// Unlocks the keys of a command whose value did not fit, and locks them again with a larger
    /// reservation. `index` identifies it in the table of commands that await other cores.
    pub(super) fn retry_with_more_space(
        &mut self,
        index: u32,
        mut state: Box<TransactionState>,
        now: TurnTime,
    ) {
        self.release_locks(&state.locks, self.ongoing.fan_outs[index as usize].conn);
        let multi_step = state.work.multi_step();
        let (divisor, is_contiguous) = RETRIES[multi_step.retries];
        multi_step.retries += 1;
        let pool_bytes = match self.config.pool_size_max {
            // The disk is full. Assume that the destination's pool is as large as this one.
            0 => self.engine.shard.pool_file_bytes(),
            _ => self.engine.shard.config().capacity_max,
        };
        let bytes = u32::try_from(pool_bytes / divisor).unwrap_or(u32::MAX);
        for (_, write_size) in &mut state.locks.write_estimates {
            (write_size.bytes, write_size.contiguous_bytes_max) =
                (bytes as usize, if is_contiguous { bytes } else { 0 });
        }
        state.locks.restart();
        state.stage = TransactionStage::Locking;
        self.ongoing.fan_outs.store_transaction(index, state);
        self.advance_transaction(index, now);
    }
}

impl TransactionState {
    /// Whether a command failed only because its result was larger than estimated.
    pub(super) fn may_retry_with_more_space(
        &mut self,
        config: &Config,
        end: &StepsOutcome,
    ) -> bool {
        let StepsOutcome::Reply(reply) = end else { return false };
        reply.strip_prefix(b"-").is_some_and(|line| line.starts_with(POOL_FULL.as_bytes()))
            && !self.is_nested
            && config.eviction().policy.is_some()
            && matches!(self.locks.write_estimates[..], [(_, write_size)] if write_size.is_estimate)
            && self.work.multi_step().plan != Some(MultiKeyPlan::BlockingMove)
            && self.work.multi_step().retries < RETRIES.len()
    }
}
