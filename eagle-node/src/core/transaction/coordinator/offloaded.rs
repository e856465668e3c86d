//! A long command on the values of several shards (`SUNIONSTORE`, `BITOP`). Each of them makes a
//! view of its values, and one offloads the command with those ([`crate::core::offload`]). A node
//! runs one such command at a time, which bounds their memory.

use std::sync::Arc;

use eagle_resp::OwnedArgs;
use eagle_shard::{command as data, offload::WorkEstimate, spec::WorkBound};

use super::{
    commands::{destination, wrap_command},
    driver::{CommandSteps, StepContext, StepsOutcome},
};
use crate::{core::rpc::merge::reply_bulk, origin::CoreId};

/// Runs the command if it would take long on the core `to`, with the other values fetched.
pub(super) async fn run_if_long(
    steps: &mut CommandSteps<'_, '_>,
    locked: &StepContext,
    to: CoreId,
) -> Option<StepsOutcome> {
    let (meta, args) = (locked.meta, steps.context.args);
    if !matches!(meta.spec.work, WorkBound::Offload(_))
        || !meta.scope.may_wait()
        || meta.source.is_replayed()
        || meta.spec.key_pattern_option(args).is_some()
    {
        return None;
    }
    for core in &locked.shards {
        let step = wrap_command(steps, *core, &data::ESTIMATE_WORK);
        steps.send_to(*core, &data::ESTIMATE_WORK, step.as_args(), &[]);
    }
    let mut total = WorkEstimate::default();
    for (core, response) in locked.shards.iter().zip(steps.responses().await) {
        let part = WorkEstimate::from_bytes(reply_bulk(response).unwrap_or_default());
        total.add(if *core == to { part } else { part.with_fetch() });
    }
    if !total.is_long(&locked.slice_limits) {
        return None;
    } else if !locked.has_fetch_overdraft {
        return Some(StepsOutcome::NeedsOverdraft);
    }
    locked.exchange().is_sliced = true;
    locked.views.get_or_init(Arc::default);
    for core in &locked.shards {
        let keys = meta.spec.key_indices(args).zip(steps.keys);
        let read = keys.filter(|(at, key)| key.0 == *core && meta.spec.reads_value(args, *at));
        let mut step = OwnedArgs::from_iter([data::VIEW_KEYS.name.as_bytes()]);
        step.extend(read.map(|(at, _)| &args[at]));
        if step.as_args().len() > 1 {
            steps.send_to(*core, &data::VIEW_KEYS, step.as_args(), &[]);
        }
    }
    steps.responses().await;
    steps.send_to(steps.keys[destination(steps.context)].0, meta.spec, args, &[]);
    steps.responses().await;
    Some(steps.forward())
}
