//! A multi-step command as a direct transaction, or within one ([`crate::core::hold::direct`]). Its
//! async function gets each response at once.
//!
//! A *multi-step* command, such as `SMOVE`, is an async function that sends requests (*steps*) to
//! the shards of its keys. A *direct transaction* holds the other cores that it needs and calls
//! their shards itself, instead of locking keys by messages. `home` is the client's core, and the
//! *footprint* is what the command would lock and write.

use eagle_shard::{
    call::DbId, command::list::lmove::moves_one_item, error::POOL_FULL, spec::MultiKeyPlan,
};

use super::{
    driver::{RunningCommand, StepContext, StepExchange, StepRequest, StepsOutcome},
    multi_step::has_write_steps,
};
use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::{DispatchFlow, copy_args},
        hold::{
            command::{self, DirectCommand},
            direct::{self, TransactionFootprint},
            list_move,
            policy::DIRECT_BYTES_MAX,
        },
        transaction::{key_analysis::KeyScope, multi},
    },
    engine::{
        durability::commit_gate::DurablePosition,
        request::{RequestContext, RequestMeta},
    },
};

/// Runs an admitted multi-step command directly. `None` if it needs locks; a direct transaction
/// that it is part of has then taken them. `destination` is the destination's database, and whether
/// it may be overwritten.
pub(super) fn run(
    home: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
    plan: MultiKeyPlan,
    destination: (DbId, bool),
) -> Option<DispatchFlow> {
    let (spec, args, is_nested) = (context.meta.spec, context.args, home.hold.in_transaction());
    // It cannot block within a transaction.
    let is_blocking = matches!(plan, MultiKeyPlan::BlockingPop | MultiKeyPlan::BlockingMove);
    if is_nested && !(direct::has_direct_steps(plan) || is_blocking) {
        multi::direct::continue_with_locks(home, session);
        return None;
    }
    let mut footprint = TransactionFootprint::new(home, KeyScope::Declared, spec.writes());
    if !is_nested && (!direct::has_direct_steps(plan) || args.bytes_len() > DIRECT_BYTES_MAX) {
        return command::decline(home, session, context.now);
    }
    command::add_keys(home, context, &mut footprint);
    let estimate = |home: &Core, footprint: &mut TransactionFootprint| {
        footprint.add_writes(home.estimate_multi_step_writes(context, plan));
    };
    let mode = match command::begin(home, session, context, &mut footprint, estimate) {
        Ok(mode) => mode,
        Err(flow) => return flow,
    };
    let mut buffers = command::take_buffers(home);
    let position = if plan == MultiKeyPlan::MoveItem && moves_one_item(spec) {
        list_move::run(home, context, &footprint, &mut buffers)
    } else {
        let (reply, position) = run_steps(home, context, plan, destination);
        buffers.reply = reply;
        position
    };
    // A value that did not fit in the log file (the pool) has changed nothing. With locks the
    // command waits for evictions.
    let is_full = |line: &[u8]| line.starts_with(POOL_FULL.as_bytes());
    let may_retry = buffers.reply.strip_prefix(b"-").is_some_and(is_full)
        && plan == MultiKeyPlan::MoveItem
        && !is_nested
        && home.config.eviction().policy.is_some();
    let command = DirectCommand { context, footprint: &footprint, mode };
    if may_retry {
        return command.end_for_retry(home, session);
    }
    Some(command.end(home, session, buffers, Ok(position)))
}

/// Runs the command's function to its end. Returns its reply, and the position in this core's log
/// that the reply waits for.
fn run_steps(
    home: &mut Core,
    context: &RequestContext<'_>,
    plan: MultiKeyPlan,
    destination: (DbId, bool),
) -> (Vec<u8>, Option<DurablePosition>) {
    let RequestContext { meta, args, now, .. } = *context;
    let keys = meta.spec.key_indices(args).map(|index| &args[index]);
    let mut running = RunningCommand::new(StepContext {
        plan: Some(plan),
        meta,
        args: copy_args(args),
        shards: if plan == MultiKeyPlan::SetAll { home.group_by_shard(keys) } else { Vec::new() },
        destination,
        snapshot_number: 0,
        reply_bytes_max: home.sessions.output_limit.bytes(context.meta.reply_use),
        now,
        cores: home.cores,
        colocation: home.colocation.clone(),
        random: 0,
        exchange: StepExchange::default(),
    });
    let (mut responses, mut position) = (Vec::new(), None);
    let reply = loop {
        let requests = match running.resume(responses) {
            Ok(StepsOutcome::Block(_)) => break into_reply(running.context.timeout_reply()),
            Ok(outcome) => break into_reply(outcome),
            Err(requests) => requests,
        };
        let mut respond = |request: &StepRequest| {
            let mut response = Vec::new();
            let step_position = run_step(home, (context, plan), request, &mut response);
            position = direct::later(position, step_position);
            response
        };
        responses = requests.iter().map(&mut respond).collect();
        if let Some(at) = responses.iter().position(|response| response.first() == Some(&b'-')) {
            break responses.swap_remove(at);
        }
    };
    (reply, position)
}

fn into_reply(outcome: StepsOutcome) -> Vec<u8> {
    match outcome {
        StepsOutcome::Reply(reply) => reply,
        other => unreachable!("only commands that are not direct end with {other:?}"),
    }
}

fn run_step(
    home: &mut Core,
    (context, plan): (&RequestContext<'_>, MultiKeyPlan),
    request: &StepRequest,
    out: &mut Vec<u8>,
) -> Option<DurablePosition> {
    let (to, args) = (request.to, request.args.as_args());
    let first_key = request.spec.first_key(args).and_then(|index| args.get(index));
    let meta = RequestMeta {
        spec: request.spec,
        db: request.db,
        first_key: first_key.map(|key| home.hash_key(key).hashed),
        is_write_step: has_write_steps(plan),
        ..context.meta
    };
    let step = RequestContext { meta, args, reply_bytes_max: usize::MAX, now: context.now };
    direct::call(home, to, &step, out).expect("a step's response has no limit")
}
