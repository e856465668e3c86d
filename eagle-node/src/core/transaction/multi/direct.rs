//! `EXEC` as a direct transaction ([`crate::core::hold::direct`]), and the session state of a
//! direct transaction that continues with locks.
//!
//! A *direct transaction* holds the other cores that it needs and calls their shards itself,
//! instead of locking keys by messages. `home` is the client's core, and the *footprint* is what
//! the transaction would lock and write. If it cannot finish at once, it takes those locks.

use eagle_resp::{Args, Protocol, Reply};
use eagle_shard::{command::DEL, spec::CommandSpec};

use super::{ExecStage, MultiState, remove_multi_state};
use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::{
            context::DispatchFlow,
            paths::{ExecutionPath, may_run_directly},
        },
        hold::{
            batch::{self, ArgumentSize},
            direct::{self, DirectTransaction, HoldOutcome, TransactionFootprint},
            policy::{DIRECT_BYTES_MAX, DIRECT_ITEMS_MAX},
            watch,
        },
    },
    engine::request::RequestContext,
    origin::TurnTime,
    table::CommandRow,
};

/// Runs a session's queued requests, directly if possible.
pub(super) fn start_exec(
    home: &mut Core,
    session: &mut Session,
    row: &'static CommandRow,
    mut transaction: Box<MultiState>,
    now: TurnTime,
) -> DispatchFlow {
    let is_small = transaction.count <= DIRECT_ITEMS_MAX
        && transaction.requests.len() + session.watched_keys.bytes() <= DIRECT_BYTES_MAX;
    let is_direct = is_small
        && !transaction.changes_libraries
        && !transaction.has_announced_link
        && match transaction.is_stream_batch {
            true => ExecutionPath::HoldForStream.is_possible(home, session),
            false => may_run_directly(home, session),
        };
    let mut footprint = is_direct.then(|| exec_footprint(home, session, &transaction));
    if let Some(footprint) = &footprint
        && join_batch(home, session, &transaction, footprint, now)
    {
        return run_exec(home, session, transaction, footprint, now);
    }
    if batch::is_open(home) {
        session.transaction = Some(transaction);
        if !batch::commit(home, session, now) {
            return DispatchFlow::Wait;
        }
        transaction = session.transaction.take().expect("a commit leaves it there");
    }
    if let Some(footprint) = &mut footprint {
        let shards = footprint.cores().iter();
        footprint.add_writes(home.estimate_transaction_writes(&transaction, shards));
        match direct::begin(home, session, footprint, now) {
            HoldOutcome::Direct => return run_exec(home, session, transaction, footprint, now),
            HoldOutcome::Waits => {
                session.transaction = Some(transaction);
                return DispatchFlow::Wait;
            }
            HoldOutcome::UsesLocks => {}
        }
    }
    home.lock_keys(session, row, transaction, now)
}

/// Tries to begin `EXEC` as a member of a batch. One that only reads has no commit to share.
fn join_batch(
    home: &mut Core,
    session: &mut Session,
    transaction: &MultiState,
    footprint: &TransactionFootprint,
    now: TurnTime,
) -> bool {
    if transaction.write_command.is_none()
        || transaction.may_need_locks
        || !session.watched_keys.is_empty()
    {
        return false;
    }
    let bytes = transaction.write_estimates.iter().map(|(_, size)| size.bytes).sum();
    let member = (footprint, ArgumentSize { bytes, count: 0 });
    batch::join(home, session, member, transaction.keys.as_args().iter(), now)
}

fn exec_footprint(
    home: &Core,
    session: &Session,
    transaction: &MultiState,
) -> TransactionFootprint {
    let (keys, writes) = (transaction.keys.as_args(), transaction.write_command.is_some());
    let mut footprint = TransactionFootprint::new(home, transaction.key_scope(), writes);
    footprint.add_keys(home, keys.iter().chain(session.watched_keys.names()));
    footprint
}

/// Runs the requests of a direct transaction that has begun.
pub(super) fn run_exec(
    home: &mut Core,
    session: &mut Session,
    mut transaction: Box<MultiState>,
    footprint: &TransactionFootprint,
    now: TurnTime,
) -> DispatchFlow {
    if !session.watched_keys.is_empty() && watch::take(home, session, now) {
        assert!(direct::commit(home, footprint, now), "it has written nothing");
        session.reply(|reply| reply.null_array());
        session.transaction = Some(transaction);
        remove_multi_state(home, session, now);
        return DispatchFlow::Next;
    }
    let count = transaction.is_exec().then_some(transaction.count);
    let write_header = |out: &mut Vec<u8>| {
        if let Some(count) = count {
            Reply::new(out, Protocol::Resp2).array(count);
        }
        None
    };
    // The reply is withheld until the other shards have written their changes. A batch does that
    // only if it must.
    let is_member = batch::is_open(home);
    if !is_member && footprint.writes_other_logs(home) {
        let mut header = Vec::new();
        write_header(&mut header);
        transaction.withheld_reply = Some((session.replies.reserve_slot(), header));
    } else {
        session.replies.write_ready(write_header);
    }
    transaction.start_running(home);
    session.transaction = Some(transaction);
    let timer = home.metrics.call_times.start();
    home.run_transaction(session, now);
    if home.hold.in_transaction() {
        let has_run = !session.is_executing_exec_queue()
            && session.script.is_none()
            && !session.has_other_pending_replies();
        if has_run && is_member {
            home.finish_transaction(session, None, now);
            if !batch::end_member(home, session, now) {
                return DispatchFlow::Stop;
            }
        } else if has_run && direct::commit(home, footprint, now) {
            home.finish_transaction(session, None, now);
        } else {
            continue_with_locks(home, session);
            home.end_transaction(session, now);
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
    reply: &[u8],
) {
    let mut transaction = single_command(home, context.meta.spec, context.args);
    transaction.withheld_reply = Some((session.replies.reserve_slot(), reply.to_vec()));
    attach_locks(home, session, transaction);
    home.end_transaction(session, context.now);
}

/// Locks the keys of a batch that has run, and sends its replies once all shards have written its
/// changes.
pub(crate) fn reply_to_batch_when_written(home: &mut Core, session: &mut Session, now: TurnTime) {
    let transaction = MultiState {
        stage: ExecStage::Finishing,
        is_single_command: true,
        write_command: Some(DEL),
        interrupted: session.transaction.take(),
        ..MultiState::default()
    };
    attach_locks(home, session, Box::new(transaction));
    home.end_transaction(session, now);
}

/// The state of a started script or command that is the running direct transaction.
fn single_command(home: &mut Core, spec: &'static CommandSpec, args: Args<'_>) -> Box<MultiState> {
    let DirectTransaction { scope, writes, withheld_slot, .. } = *direct::current(home);
    let mut transaction = MultiState::for_single_command(spec, args, (scope, writes));
    transaction.withheld_reply = withheld_slot.map(|slot| (slot, Vec::new()));
    (transaction.stage, transaction.consumed) = (ExecStage::Finishing, transaction.requests.len());
    transaction
}

fn attach_locks(home: &mut Core, session: &mut Session, mut transaction: Box<MultiState>) {
    if let Some(batch) = batch::hand_over(home, session) {
        transaction.keys.extend(batch.keys.as_args());
        transaction.locks_all |= batch.has_all_keys;
        transaction.withheld_reply = Some(batch.withheld_reply);
    }
    let locks = home.transaction_locks(&transaction, transaction.keys.as_args().iter());
    transaction.locks = Some(direct::take_locks(home, locks));
    session.transaction = Some(transaction);
}
