//! The space that a multi-step command reserves along with its locks ([`crate::core::admission`]).
//!
//! The size of a copied or computed value is only known once its sources are locked. If it does not
//! fit in a cache's pool, the command has changed nothing. It unlocks its keys, and restarts after
//! the destination's shard has evicted more.

use eagle_shard::{error::POOL_FULL, memory::free_space::PartBytes, spec::Steps};

use super::{Coordination, TransactionStage, running::CommandEnd};
use crate::{
    core::{Core, dispatch::context::RequestContext, locks::acquire::sum_by_shard},
    origin::{CoreId, Now},
};

/// For each retry: the divisor of the pool size that gives the space to wait for, and whether that
/// space must be in contiguous extents.
const RETRIES: [(u64, bool); 3] = [(10, false), (5, false), (5, true)];

impl Core {
    /// Estimates what a multi-step command writes on each shard.
    pub(super) fn written_by_steps(
        &self,
        context: &RequestContext<'_>,
        steps: Steps,
    ) -> Vec<(CoreId, PartBytes)> {
        let (spec, args) = (context.terms.spec, context.args);
        if !spec.writes() || !self.admits_parts() {
            return Vec::new();
        }
        let owner = |index| self.owner(&self.key_at(args, index));
        let destination = match steps {
            Steps::SetAll | Steps::Agree | Steps::Shift => {
                let owners = spec.key_indices(args).map(owner);
                return sum_by_shard(owners.zip(PartBytes::by_key(spec, args)));
            }
            Steps::Copy | Steps::Move | Steps::Pass | Steps::AwaitPass => Some(2),
            Steps::Fetch | Steps::Derive => spec.destination(args),
            _ => None,
        };
        destination.map(|index| (owner(index), PartBytes::guess(args))).into_iter().collect()
    }

    /// Whether a command failed only because its result was larger than estimated.
    pub(super) fn may_retry_with_room(&self, this: &mut Coordination, end: &CommandEnd) -> bool {
        let CommandEnd::Reply(reply) = end else { return false };
        reply.strip_prefix(b"-").is_some_and(|line| line.starts_with(POOL_FULL.as_bytes()))
            && !this.is_within
            && self.config.eviction().policy.is_some()
            && matches!(this.locks.to_write[..], [(_, part)] if part.is_guess)
            && this.work.function().steps != Some(Steps::AwaitPass)
            && this.work.function().retries < RETRIES.len()
    }

    /// Unlocks the keys of such a command, and locks them again with a larger reservation.
    pub(super) fn retry_with_room(&mut self, index: u32, mut this: Box<Coordination>, now: Now) {
        self.unlock(&this.locks, self.ongoing.fan_outs[index as usize].conn, now);
        let function = this.work.function();
        let (divisor, is_run) = RETRIES[function.retries];
        function.retries += 1;
        let pool_bytes = match self.config.pool_size_max {
            // The disk is full. Assume that the destination's pool is as large as this one.
            0 => self.shard.pool_file_bytes(),
            _ => self.shard.config().capacity_max,
        };
        let bytes = u32::try_from(pool_bytes / divisor).unwrap_or(u32::MAX);
        for (_, part) in &mut this.locks.to_write {
            (part.bytes, part.longest) = (bytes as usize, if is_run { bytes } else { 0 });
        }
        this.locks.begin_again();
        this.stage = TransactionStage::Locking;
        self.await_responses(index, this);
        self.coordinate(index, now);
    }
}
