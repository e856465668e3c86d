//! Runs a multi-shard command on held cores ([`crate::core::hold`]). Its async function
//! ([`super::commands`]) gets each response at once. `home` is the client's core.

use eagle_pmem::test_hooks::sizes;
use eagle_shard::spec::{CommandFlags, CommandRoute, MultiKeyPlan};

use super::{
    driver::{self, StepsOutcome},
    multi_step::check_arguments,
};
use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::DispatchFlow,
        hold::{self, batch, command::DirectCommand, direct::is_short},
        transaction::{key_analysis::KeyScope, plan::TransactionPlan},
    },
    engine::request::RequestContext,
};

/// The maximum capacity of the buffers that are reused.
const RETAINED_BYTES_MAX: usize = 64 << 10;

/// Runs a multi-key command directly. `None` if it must run by messages.
pub(crate) fn run(
    home: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
    has_single_owner: bool,
) -> Option<DispatchFlow> {
    let (spec, args, is_nested) = (context.meta.spec, context.args, home.hold.in_transaction());
    let is_small = || {
        args.len() <= 2 * sizes::DIRECT_ITEMS_MAX.get()
            && args.bytes_len() <= sizes::DIRECT_BYTES_MAX.get()
    };
    // A message to its only shard would end the batch, and stall the commands after it.
    let may_join =
        || batch::is_open(home) && is_short(spec) && !spec.flags.contains(CommandFlags::BLOCKING);
    if (!has_single_owner || !is_nested && may_join())
        && (is_nested || !session.keys_are_locked() && is_small())
        && spec.key_pattern_option(args).is_none()
        && check_arguments(&home.engine.shard, context).is_ok()
    {
        if is_nested || batch::is_open(home) || !home.hold.load.prefers_locks {
            return run_steps(home, session, context);
        }
        // Its plan would hash all keys, only to come to the same result.
        home.hold.load.transactions += 1;
        home.metrics.stats.count_lock_fallback("busy_cores");
    }
    if !batch::commit(home, session, context.now) {
        return Some(DispatchFlow::Wait);
    }
    if !is_nested && !is_short(spec) && matches!(spec.route, CommandRoute::Keys(_)) {
        hold::release(home, context.now);
    }
    None
}

fn run_steps(
    home: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
) -> Option<DispatchFlow> {
    let spec = context.meta.spec;
    let plan = TransactionPlan::for_commands(home, (spec, KeyScope::Declared), [*context]);
    let mut command = match DirectCommand::begin(home, session, context, &plan) {
        Ok(command) => command,
        Err(flow) => return flow,
    };
    let mut buffers = command.home.hold.buffers.take().unwrap_or_default();
    let outcome = driver::run_directly(&mut command, context, &mut buffers);
    let flow = match (outcome, spec.route) {
        (Some(StepsOutcome::Reply(mut reply)), route) => {
            if let CommandRoute::Keys(plan @ (MultiKeyPlan::Move | MultiKeyPlan::Copy)) = route
                && command.plan.cores().len() > 1
            {
                command.home.engine.propagate_multi_step(
                    Some(plan),
                    session.conn,
                    context,
                    &mut reply,
                );
            }
            let is_finished = command.end(session, Some(&reply));
            buffers.responses[0] = reply;
            Some(if is_finished { DispatchFlow::Next } else { DispatchFlow::Stop })
        }
        (Some(StepsOutcome::Block(resolved)), CommandRoute::Keys(plan)) => {
            let args = resolved.as_ref().map_or(context.args, |args| args.as_args());
            Some(match command.end(session, None) {
                true => home.start_blocked(session, &RequestContext { args, ..*context }, plan),
                false => DispatchFlow::Wait,
            })
        }
        _ => (!command.end(session, None)).then_some(DispatchFlow::Wait),
    };
    let responses: usize = buffers.responses.iter().map(Vec::capacity).sum();
    if responses + buffers.step.memory_bytes() <= RETAINED_BYTES_MAX
        && context.args.len() <= 2 * sizes::DIRECT_ITEMS_MAX.get()
    {
        home.hold.buffers = Some(buffers);
    }
    flow
}
