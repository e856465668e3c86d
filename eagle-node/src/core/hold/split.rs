//! Direct execution of the commands that are split across shards by key: `MSET`, `MGET`, `DEL`,
//! `EXISTS`. `transaction::per_shard` runs them with locks.
//!
//! A *direct transaction* holds the other cores that it needs and calls their shards itself,
//! instead of locking keys by messages. `home` is the client's core, and the *footprint* is what
//! the command would lock and write. A command is *nested* if it runs within such a transaction.

use eagle_resp::ArgRange;
use eagle_shard::{memory::free_space::WriteSize, spec::ReplyMerge};
use smallvec::SmallVec;

use super::{
    direct::{self, HoldOutcome, TransactionFootprint},
    policy::{self, DIRECT_BYTES_MAX, DIRECT_ITEMS_MAX},
};
use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::{DispatchFlow, RequestContext, RequestMeta},
        durability::commit_gate::DurablePosition,
        transaction::{fan_out::merge_parts, key_analysis::KeyScope},
    },
    origin::CoreId,
    table,
};

/// The maximum capacity of a buffer that is reused.
const RETAINED_BYTES_MAX: usize = 16 << 10;

/// The buffers that are reused for each command.
#[derive(Debug, Default)]
pub(super) struct SplitBuffers {
    /// The shards' replies.
    parts: Vec<Vec<u8>>,
    reply: Vec<u8>,
}

/// Runs a split command directly. `None` if it must lock its keys.
pub(crate) fn run(
    home: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
    merge: ReplyMerge,
) -> Option<DispatchFlow> {
    let (spec, args, is_nested) = (context.meta.spec, context.args, home.hold.in_transaction());
    let is_small = || args.len() <= 2 * DIRECT_ITEMS_MAX && args.bytes_len() <= DIRECT_BYTES_MAX;
    if !(is_nested || policy::may_run_directly(home, session) && is_small()) {
        return None;
    }
    if let Err(error) = home.admit_command(spec) {
        return Some(home.reject_started_command(session, table::row(spec), error));
    }
    let mut footprint = TransactionFootprint::new(home, KeyScope::Declared, spec.writes());
    footprint.add_keys(home, spec.key_indices(args).map(|index| &args[index]));
    if !is_nested {
        if spec.writes() && home.needs_write_estimates() {
            let owners: SmallVec<[CoreId; 16]> =
                footprint.keys().iter().map(|(owner, _)| *owner).collect();
            footprint.add_writes(owners.into_iter().zip(WriteSize::by_key(spec, args)));
        }
        match direct::begin(home, session, &footprint, context.now) {
            HoldOutcome::Direct => {}
            HoldOutcome::Waits => return Some(DispatchFlow::Wait),
            HoldOutcome::UsesLocks => return None,
        }
    }
    let mut buffers = std::mem::take(&mut home.hold.split_buffers);
    let (is_complete, position) = run_parts(home, context, &footprint, merge, &mut buffers);
    let own = (context, (!is_nested).then_some(&footprint));
    let flow =
        direct::end_command(home, session, own, is_complete.then_some(&buffers.reply), position);
    for buffer in buffers.parts.iter_mut().chain([&mut buffers.reply]) {
        buffer.clear();
        buffer.shrink_to(RETAINED_BYTES_MAX);
    }
    home.hold.split_buffers = buffers;
    Some(flow)
}

/// Calls each shard with its keys, and merges the replies. Returns false if they are too long, and
/// the position in this core's log that the reply waits for.
fn run_parts(
    home: &mut Core,
    context: &RequestContext<'_>,
    footprint: &TransactionFootprint,
    merge: ReplyMerge,
    buffers: &mut SplitBuffers,
) -> (bool, Option<DurablePosition>) {
    let (spec, args, keys) = (context.meta.spec, context.args, footprint.keys());
    direct::prefetch(home, context, keys);
    // The parts run in the order of their first keys.
    let mut cores: SmallVec<[CoreId; 16]> = SmallVec::new();
    let mut part_of = |owner: CoreId| {
        cores.iter().position(|core| *core == owner).unwrap_or_else(|| {
            cores.push(owner);
            cores.len() - 1
        }) as u16
    };
    let key_parts: SmallVec<[u16; 16]> = keys.iter().map(|(owner, _)| part_of(*owner)).collect();
    let indices: SmallVec<[usize; 16]> = spec.key_indices(args).collect();
    buffers.parts.resize_with(buffers.parts.len().max(cores.len()), Vec::new);
    let (step, trailing) = (usize::from(spec.keys[0].step), spec.keys[0].trailing_args(args.len()));
    let (mut bytes_left, mut is_complete) = (home.sessions.output_limit.bytes(), true);
    let mut position = None;
    let mut ranges: SmallVec<[ArgRange; 32]> = SmallVec::new();
    for (core, out) in cores.iter().zip(&mut buffers.parts) {
        ranges.clear();
        ranges.push(args.range(0));
        let mut first_key = None;
        for ((_, key), index) in keys.iter().zip(&indices).filter(|((owner, _), _)| owner == core) {
            first_key.get_or_insert(*key);
            (*index..index + step).for_each(|index| ranges.push(args.range(index)));
        }
        trailing.clone().for_each(|index| ranges.push(args.range(index)));
        let part = RequestContext {
            meta: RequestMeta { first_key, ..context.meta },
            args: args.with_ranges(&ranges),
            reply_bytes_max: bytes_left,
            now: context.now,
        };
        match direct::call(home, *core, &part, out) {
            Ok(part_position) => position = direct::later(position, part_position),
            Err(_) => is_complete = false,
        }
        bytes_left = bytes_left.saturating_sub(out.len());
    }
    if is_complete {
        let parts = &buffers.parts[..cores.len()];
        merge_parts(merge, &key_parts, parts, context.meta.protocol, &mut buffers.reply);
    }
    (is_complete, position)
}
