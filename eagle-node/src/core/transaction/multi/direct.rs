//! `EXEC` as a direct transaction ([`crate::core::hold::direct`]), and the session state of a
//! direct transaction that continues with locks.
//!
//! A *direct transaction* holds the other cores that it needs and calls their shards itself,
//! instead of locking keys by messages. `home` is the client's core. If the transaction cannot
//! finish at once, it takes its locks.

use eagle_resp::{Args, ReplyReferences};
use eagle_shard::{command::DEL, spec::CommandSpec};

use super::{ExecStage, MultiState, remove_multi_state};
use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::{context::DispatchFlow, paths::TransactionPath},
        hold::{
            batch,
            direct::{self, DirectTransaction, HoldOutcome},
            watch,
        },
        transaction::{
            key_analysis::KeyScope,
            plan::{TransactionKind, TransactionPlan},
        },
    },
    engine::{durability::commit_gate::DurablePosition, request::RequestContext},
    origin::TurnTime,
    table::CommandRow,
};

/// Runs a session's queued requests on held cores, or starts locking their keys.
pub(super) fn start_exec(
    home: &mut Core,
    session: &mut Session,
    (row, transaction): (&'static CommandRow, Box<MultiState>),
    (plan, path): (&TransactionPlan, TransactionPath),
    now: TurnTime,
) -> DispatchFlow {
    session.transaction = Some(transaction);
    let outcome = direct::begin(home, session, (plan, path), now);
    match session.transaction.take_if(|_| outcome != HoldOutcome::Waits) {
        Some(transaction) if outcome == HoldOutcome::Direct => {
            run_exec(home, session, transaction, plan, now)
        }
        Some(transaction) => home.lock_keys(session, (row, transaction), (plan, None), now),
        None => DispatchFlow::Wait,
    }
}

/// Runs the requests of a direct transaction that has begun.
pub(super) fn run_exec(
    home: &mut Core,
    session: &mut Session,
    mut transaction: Box<MultiState>,
    plan: &TransactionPlan,
    now: TurnTime,
) -> DispatchFlow {
    if !session.watched_keys.is_empty() && watch::take(home, session, now) {
        assert!(direct::commit(home, plan, now), "it has written nothing");
        session.reply(|reply| reply.null_array());
        session.transaction = Some(transaction);
        remove_multi_state(home, session, now);
        return DispatchFlow::Next;
    }
    session.replies.begin_parts(plan.writes());
    if transaction.is_exec() {
        session.reply(|reply| reply.array(transaction.contents.count));
    }
    let is_member = batch::is_open(home);
    transaction.start_running(home);
    session.transaction = Some(transaction);
    let timer = home.metrics.call_times.start();
    home.run_transaction(session, now);
    if home.hold.in_transaction() {
        let has_run = !session.is_executing_exec_queue()
            && session.script.is_none()
            && !session.replies.has_pending();
        if has_run && is_member {
            let keys = session.transaction.as_mut().map(|it| std::mem::take(&mut it.contents.keys));
            home.send_transaction_reply(session, None, now);
            if !batch::end_member(home, session, keys.unwrap_or_default().as_args().iter(), now) {
                return DispatchFlow::Stop;
            }
        } else if has_run && direct::commit(home, plan, now) {
            home.send_transaction_reply(session, None, now);
        } else {
            continue_with_locks(home, session);
            home.commit_if_complete(session, now);
        }
    }
    let Some(transaction) = &mut session.transaction else { return DispatchFlow::Next };
    if transaction.stage != ExecStage::Preparing && transaction.is_exec() {
        transaction.timer = Some(timer);
    }
    DispatchFlow::Stop
}

/// Locks the keys of a session's running `EXEC` or script, which is a direct transaction so far.
pub(crate) fn continue_with_locks(home: &mut Core, session: &mut Session) {
    let transaction = session.transaction.take().unwrap_or_else(|| {
        let script = session.script.as_ref().expect("a direct transaction runs a script or EXEC");
        single_command(home, script.row.spec, script.command.as_args())
    });
    attach_locks(home, session, transaction);
}

/// Locks the keys of a script that has run, until all shards have written its changes.
pub(crate) fn lock_finished_script(
    home: &mut Core,
    session: &mut Session,
    row: &'static CommandRow,
    args: Args<'_>,
) {
    let transaction = single_command(home, row.spec, args);
    attach_locks(home, session, transaction);
}

/// Locks the keys of a multi-shard command that has run, and sends its reply once all shards have
/// written its changes.
pub(crate) fn reply_when_written(
    home: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
    reply: (&[u8], ReplyReferences),
    position: Option<DurablePosition>,
) {
    let transaction = single_command(home, context.meta.spec, context.args);
    attach_locks(home, session, transaction);
    session.replies.write_encoded(reply, position);
    home.commit_if_complete(session, context.now);
}

/// Locks the keys of a batch that has run, and sends its replies once all shards have written its
/// changes.
pub(crate) fn reply_to_batch_when_written(home: &mut Core, session: &mut Session, now: TurnTime) {
    let mut transaction = MultiState::new(TransactionKind::Command, KeyScope::Declared);
    (transaction.stage, transaction.contents.write_command) = (ExecStage::Finishing, Some(DEL));
    transaction.interrupted = session.transaction.take();
    attach_locks(home, session, transaction);
    home.commit_if_complete(session, now);
}

/// The state of a started script or command that is the running direct transaction.
fn single_command(home: &mut Core, spec: &'static CommandSpec, args: Args<'_>) -> Box<MultiState> {
    let DirectTransaction { scope, writes, .. } = *direct::current(home);
    MultiState::for_started_command(spec, args, (scope, writes))
}

fn attach_locks(home: &mut Core, session: &mut Session, mut transaction: Box<MultiState>) {
    if let Some(batch) = batch::hand_over(home, session) {
        transaction.contents.keys.extend(batch.keys.as_args());
        if batch.has_all_keys {
            transaction.contents.scope = KeyScope::All;
        }
    }
    let locks = transaction.remaining_locks(home);
    session.client_replies().begin_parts(locks.meta.spec.writes());
    transaction.locks = Some(direct::take_locks(home, locks));
    session.transaction = Some(transaction);
}
