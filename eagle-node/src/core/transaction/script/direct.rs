//! A script as a direct transaction ([`crate::core::hold::direct`]).
//!
//! A *direct transaction* holds the other cores that it needs and calls their shards itself,
//! instead of locking keys by messages. `home` is the client's core, and the *footprint* is what
//! the script would lock and write. A script that cannot finish at once takes those locks.

use eagle_shard::memory::write_size::WriteSize;

use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::{context::DispatchFlow, paths::may_run_directly},
        hold::{
            batch::{self, ArgumentSize},
            direct::{self, HoldOutcome, TransactionFootprint},
            policy::DIRECT_BYTES_MAX,
        },
        transaction::{key_analysis::KeyScope, multi, script::ScriptCommand},
    },
    engine::request::ResolvedScript,
    origin::TurnTime,
};

/// Runs a script directly. `None` if it must lock its keys.
pub(super) fn run(
    home: &mut Core,
    session: &mut Session,
    command: ScriptCommand<'_>,
    now: TurnTime,
) -> Option<DispatchFlow> {
    let ScriptCommand { row, args, scope, script: ResolvedScript { writes, .. } } = command;
    // With locks, such a script would run in parallel with others.
    let is_parallel = scope != KeyScope::All;
    if !may_run_directly(home, session)
        || is_parallel
            && (args.bytes_len() > DIRECT_BYTES_MAX || home.hold.script_costs.prefers_locks(now))
    {
        return (!batch::commit(home, session, now)).then_some(DispatchFlow::Wait);
    }
    let mut footprint = TransactionFootprint::new(home, scope, writes);
    footprint.add_keys(home, command.keys());
    // A script that restarts with other locks would commit a batch shard by shard.
    let never_restarts = scope == KeyScope::All
        || scope == KeyScope::Declared && home.ongoing.scripts.is_shippable(&command.script.job);
    let member = (&footprint, ArgumentSize { bytes: args.from(3).bytes_len(), count: args.len() });
    let is_member =
        writes && never_restarts && batch::join(home, session, member, command.keys(), now);
    if !is_member {
        if !batch::commit(home, session, now) {
            return Some(DispatchFlow::Wait);
        }
        if writes && home.engine.needs_write_estimates() {
            footprint.write_size_on_each = WriteSize::for_script(args);
        }
        match direct::begin(home, session, &footprint, now) {
            HoldOutcome::Direct => {}
            HoldOutcome::Waits => return Some(DispatchFlow::Wait),
            HoldOutcome::UsesLocks => return None,
        }
    }
    // An empty reply before its own holds that back until the other shards have written.
    let is_withheld = !is_member && footprint.writes_other_logs(home);
    let withheld_slot = is_withheld.then(|| session.replies.reserve_slot());
    direct::current(home).withheld_slot = withheld_slot;
    let start = is_parallel.then(|| (home.metrics.timing.now_ns(), session.activity.commands));
    home.begin_script(session, command, now);
    if let Some((start_ns, commands)) = start {
        let took_ns = home.metrics.timing.now_ns().saturating_sub(start_ns);
        home.hold.script_costs.record(took_ns, session.activity.commands - commands, now);
    }
    if home.hold.in_transaction() {
        if session.script.is_some() {
            multi::direct::continue_with_locks(home, session);
        } else if is_member {
            if !batch::end_member(home, session, now) {
                return Some(DispatchFlow::Stop);
            }
        } else if direct::commit(home, &footprint, now) {
            withheld_slot.into_iter().for_each(|slot| session.replies.fill_slot(slot, &[], None));
        } else {
            multi::direct::lock_finished_script(home, session, row, args);
        }
    }
    home.end_transaction(session, now);
    Some(if session.is_in_transaction() { DispatchFlow::Stop } else { DispatchFlow::Next })
}
