//! A long command on the values of several shards (`SUNIONSTORE`, `BITOP`). The coordinator exports
//! the values in slices, and one shard offloads the command with them ([`crate::core::offload`]).
//! A node runs one such command at a time, which bounds the memory of the copies.

use ahash::AHashSet;
use eagle_shard::{
    ExportCursor, ExportedValue, command as data,
    offload::{CopiedValue, WorkEstimate},
    spec::WorkBound,
};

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
    locked.exchange.is_sliced.set(true);
    let (mut values, mut seen) = (Vec::new(), AHashSet::new());
    for (nth, key_index) in meta.spec.key_indices(args).enumerate() {
        if meta.spec.reads_value(args, key_index) && seen.insert(&args[key_index]) {
            values.push(CopiedValue {
                key_index,
                slices: export(steps, nth, &args[key_index]).await,
            });
        }
    }
    locked.exchange.copied_values.replace(Some(values));
    steps.send_to(steps.keys[destination(steps.context)].0, meta.spec, args, &[]);
    steps.responses().await;
    Some(steps.forward())
}

/// The slices of the command's `nth` key. There are none if it is missing, or expires meanwhile.
async fn export(steps: &mut CommandSteps<'_, '_>, nth: usize, key: &[u8]) -> Vec<ExportedValue> {
    let (mut slices, mut next) = (Vec::new(), Some(ExportCursor::START));
    while let Some(cursor) = next {
        // 2: an access that is neither a hit nor a miss.
        let cursor = cursor.raw().to_string();
        let response = steps.call(nth, &data::EXPORT, &[key, cursor.as_bytes(), b"2"]).await;
        let Some(slice) = reply_bulk(response) else { return Vec::new() };
        next = ExportedValue::next_slice(slice);
        slices.push(ExportedValue::from_bytes(slice.to_vec()).expect("a shard exported it"));
    }
    slices
}
