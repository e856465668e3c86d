//! `LMOVE` and `RPOPLPUSH` on the shards of held cores ([`super::direct`]). Queues run them for
//! each job, so they avoid the allocations of the general steps (`transaction::coordinator`), but
//! have the same effects. `home` is the client's core.

use std::sync::LazyLock;

use eagle_shard::{call::KeyRef, command::list::lmove::ListMove, spec::CommandSpec};

use super::{
    command::CommandBuffers,
    core_at,
    direct::{self, TransactionFootprint},
};
use crate::{
    core::{Core, transaction::fan_out::reply_bulk},
    engine::{
        durability::commit_gate::DurablePosition,
        request::{RequestContext, RequestMeta},
    },
    table,
};

static STEP_SPECS: LazyLock<[&CommandSpec; 5]> =
    LazyLock::new(|| ["lindex", "lpush", "rpush", "lpop", "rpop"].map(table::spec_by_name));

/// Moves one item, and leaves the reply in `buffers`. Returns the position in this core's log that
/// the reply waits for.
pub(crate) fn run(
    home: &mut Core,
    context: &RequestContext<'_>,
    footprint: &TransactionFootprint,
    buffers: &mut CommandBuffers,
) -> Option<DurablePosition> {
    let [read, lpush, rpush, lpop, rpop] = *STEP_SPECS;
    let list_move = ListMove::parse(context.meta.spec, context.args).expect("it was checked");
    let (index, pop) = if list_move.pops_head() { (&b"0"[..], lpop) } else { (&b"-1"[..], rpop) };
    let push = if list_move.pushes_to_head() { lpush } else { rpush };
    buffers.parts.resize_with(buffers.parts.len().max(1), Vec::new);
    let CommandBuffers { parts, step, reply, .. } = buffers;
    let ((owner, hashed), item, now) = (footprint.keys()[0], &mut parts[0], context.now.unix);
    let source = KeyRef { bytes: &context.args[1], hashed };
    // The push must not change the list that the pop was planned for.
    let is_list = owner != footprint.keys()[1].0
        && list_move.peek(
            &mut core_at(home, owner).engine.shard,
            context.meta.db,
            source,
            now,
            item,
        );
    let mut position = None;
    // Key 0 is the source, and key 1 the destination.
    let mut call = |spec: &'static CommandSpec, key: usize, last: Option<&[u8]>, out: &mut _| {
        let (owner, hashed) = footprint.keys()[key];
        step.clear();
        step.extend([spec.name.as_bytes(), &context.args[1 + key]].into_iter().chain(last));
        let meta =
            RequestMeta { spec, first_key: Some(hashed), is_write_step: true, ..context.meta };
        let (args, now) = (step.as_args(), context.now);
        let step = RequestContext { meta, args, reply_bytes_max: usize::MAX, now };
        let called = direct::call(home, owner, &step, out).expect("a step's response has no limit");
        position = direct::later(position, called);
    };
    if !is_list {
        // This removes an expired key. A null or an error is the command's reply.
        call(read, 0, Some(index), reply);
        let Some(found) = reply_bulk(reply) else { return position };
        item.extend_from_slice(found);
        reply.clear();
    }
    // Pushes first, so that nothing has changed if that fails.
    call(push, 1, Some(item), reply);
    if reply.first() == Some(&b'-') {
        // The error shows that the source has items, so it waits like a read.
        call(read, 0, Some(index), item);
    } else {
        reply.clear();
        call(pop, 0, None, reply);
    }
    ListMove::forget_peek(&mut core_at(home, owner).engine.shard);
    position
}
