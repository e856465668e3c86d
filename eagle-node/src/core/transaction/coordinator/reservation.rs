//! The log space that a multi-step command (one that sends requests to several shards, such as
//! `RENAME`) reserves along with its locks ([`crate::engine::admission`]).
//!
//! The size of a copied or computed value is only known once its sources are locked. If it does not
//! fit on the disk, the command is refused, and has changed nothing.

use eagle_shard::{
    memory::write_size::{SpaceClass, WriteSize},
    spec::{CommandRoute, MultiKeyPlan},
};

use crate::{core::Core, engine::request::RequestContext, origin::CoreId};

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
        let class = SpaceClass::of(spec);
        if spec.keys.is_empty() {
            return (0..self.cores).map(|core| (CoreId(core), WriteSize::short(class))).collect();
        }
        let owner = |index| self.owning_core(&self.key_at(args, index));
        let by_key =
            || spec.key_indices(args).map(owner).zip(WriteSize::by_key(spec, args)).collect();
        let CommandRoute::Keys(plan) = spec.route else { return by_key() };
        // The index of the argument that is the destination key.
        let destination = match plan {
            MultiKeyPlan::Copy
            | MultiKeyPlan::Move
            | MultiKeyPlan::MoveItem
            | MultiKeyPlan::BlockingMove => Some(2),
            MultiKeyPlan::Fetch | MultiKeyPlan::FetchDerived => spec.destination(args),
            _ => return by_key(),
        };
        destination
            .map(|index| (owner(index), WriteSize::estimate(class, args)))
            .into_iter()
            .collect()
    }
}
