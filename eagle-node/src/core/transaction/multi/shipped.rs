//! `EXEC` as a shipped transaction ([`crate::core::transaction::shipping`]): how the client's core
//! sends it, and how the core of its keys runs it. `home` is the core that does either.

use eagle_resp::OwnedArgs;
use eagle_shard::{command::DEL, memory::admission::WriteRefusal};

use super::{ExecStage, MultiState};
use crate::{
    core::{
        Core,
        connection::{Session, state::TurnUsage},
        dispatch::context::DispatchFlow,
        metrics::{call_times::CallTimer, errors::EXEC_ABORTED},
        transaction::{plan::TransactionPlan, shipping},
    },
    engine::request::{RequestContext, ShippedWork},
    origin::TurnTime,
    table::CommandRow,
};

/// Ships the queued requests.
pub(super) fn send(
    home: &mut Core,
    session: &mut Session,
    (row, transaction): (&'static CommandRow, &MultiState),
    plan: &TransactionPlan,
    now: TurnTime,
) -> DispatchFlow {
    let keys = transaction.contents.keys.as_args();
    let mut key_count = itoa::Buffer::new();
    let head =
        [row.spec.name.as_bytes(), &transaction.requests, key_count.format(keys.len()).as_bytes()];
    let args: OwnedArgs = head.into_iter().chain(keys).collect();
    let work = ShippedWork::Exec { count: transaction.contents.count };
    shipping::send(home, session, plan, (row, args.as_args(), work), now)
}

/// Runs the requests of a shipped `EXEC` in a proxy session, or none if the shard refuses. If one
/// has to wait for the disk, the transaction takes its locks, and continues like any other.
pub(in crate::core::transaction) fn run(
    home: &mut Core,
    proxy: &mut Session,
    (count, timer): (usize, CallTimer),
    context: &RequestContext<'_>,
    refusal: Option<WriteRefusal>,
) {
    proxy.replies.supply_buffer(|| home.sessions.spare_buffers.pop().unwrap_or_default());
    if let Some(refusal) = refusal {
        proxy.reply_error([EXEC_ABORTED, refusal.line()].concat());
        return;
    }
    proxy.reply(|reply| reply.array(count));
    let mut transaction =
        Box::new(MultiState { requests: context.args[1].to_vec(), ..MultiState::default() });
    let (contents, spec) = (&mut transaction.contents, context.meta.spec);
    (contents.count, contents.any_flags) = (count, spec.flags);
    contents.write_command = spec.writes().then_some(DEL);
    transaction.start_running(home);
    proxy.transaction = Some(transaction);
    proxy.turn = TurnUsage::default();
    home.run_transaction(proxy, context.now);
    let mut transaction = proxy.transaction.take().expect("its caller ends a local transaction");
    if transaction.stage != ExecStage::Finishing || proxy.replies.has_pending() {
        (transaction.contents.keys, transaction.timer) = (context.args.from(3).into(), Some(timer));
        home.lock_local_transaction(proxy, transaction);
    }
}
