//! A script as a direct transaction ([`crate::core::hold::direct`]).
//!
//! A *direct transaction* holds the other cores that it needs and calls their shards itself,
//! instead of locking keys by messages. `home` is the client's core. A script that cannot finish
//! at once takes its locks.

use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::{context::DispatchFlow, paths::TransactionPath},
        hold::{
            batch,
            direct::{self, HoldOutcome},
        },
        transaction::{multi, plan::TransactionPlan, script::ScriptCommand},
    },
    origin::TurnTime,
};

/// Runs a script directly. `None` if it must lock its keys.
pub(super) fn run(
    home: &mut Core,
    session: &mut Session,
    command: ScriptCommand<'_>,
    (plan, path): (&TransactionPlan, TransactionPath),
    now: TurnTime,
) -> Option<DispatchFlow> {
    match direct::begin(home, session, (plan, path), now) {
        HoldOutcome::Direct => {}
        HoldOutcome::Waits => return Some(DispatchFlow::Wait),
        HoldOutcome::UsesLocks => return None,
    }
    let (row, args, keys, is_member) =
        (command.row, command.args, command.keys(), batch::is_open(home));
    session.replies.begin_parts(plan.writes());
    let start_ns =
        (plan.keys().is_empty() && plan.cores().len() > 1).then(|| home.metrics.timing.now_ns());
    home.begin_script(session, command, None, now);
    home.metrics.stats.all_shards_script_ns +=
        start_ns.map_or(0, |ns| home.metrics.timing.now_ns().saturating_sub(ns));
    if home.hold.in_transaction() {
        if session.script.is_some() {
            multi::direct::continue_with_locks(home, session);
        } else if is_member {
            session.replies.end_parts(None);
            if !batch::end_member(home, session, keys, now) {
                return Some(DispatchFlow::Stop);
            }
        } else if direct::commit(home, plan, now) {
            session.replies.end_parts(None);
        } else {
            multi::direct::lock_finished_script(home, session, row, args);
        }
    }
    home.commit_if_complete(session, now);
    Some(if session.is_in_transaction() { DispatchFlow::Stop } else { DispatchFlow::Next })
}
