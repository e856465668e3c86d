//! `EXEC` as a shipped transaction ([`crate::core::transaction::shipping`]): how the client's core
//! sends it, and how the core of its keys runs it. `home` is the core that does either.

use eagle_resp::OwnedArgs;
use eagle_shard::memory::write_size::WriteSize;

use super::MultiState;
use crate::{
    core::{
        Core,
        connection::{Session, state::TurnUsage},
        dispatch::{context::DispatchFlow, paths::ExecutionPath},
        hold::policy::DIRECT_ITEMS_MAX,
        metrics::errors::EXEC_ABORTED,
        transaction::shipping::{self, Shipment, ShippingTarget},
    },
    engine::request::RequestContext,
    origin::TurnTime,
    table::CommandRow,
};

/// The core to ship a session's queued requests to, if they are to be shipped.
pub(super) fn choose_target(
    home: &mut Core,
    session: &Session,
    now: TurnTime,
) -> Option<ShippingTarget> {
    let transaction = session.transaction.as_ref()?;
    let is_shippable = ExecutionPath::Ship.is_possible(home, session)
        && !transaction.needs_client_core
        // A malformed command has no keys, but may go to any shard.
        && !transaction.locks_all
        // A shipped `EXEC` cannot wait for the disk.
        && !home.config.tiering
        && !home.engine.shard.has_cold_data()
        && !transaction.is_dirty
        && transaction.count <= DIRECT_ITEMS_MAX
        && session.watched_keys.is_empty();
    let (keys, size) = (transaction.keys.as_args().iter(), (transaction.requests.len(), false));
    is_shippable.then(|| shipping::choose_target(home, session, keys, size, now))?
}

/// Ships the queued requests.
pub(super) fn send(
    home: &mut Core,
    session: &mut Session,
    (row, transaction): (&'static CommandRow, &MultiState),
    target: ShippingTarget,
    now: TurnTime,
) -> DispatchFlow {
    let keys = transaction.keys.as_args();
    let mut key_count = itoa::Buffer::new();
    let head =
        [row.spec.name.as_bytes(), &transaction.requests, key_count.format(keys.len()).as_bytes()];
    let args: OwnedArgs = head.into_iter().chain(keys).collect();
    let write_size = transaction.write_command.map(|_| {
        let mut sum = WriteSize::default();
        transaction.write_estimates.iter().for_each(|(_, size)| sum.add(*size));
        sum
    });
    let (args, request_count) = (args.as_args(), transaction.count);
    let shipment =
        Shipment { row, args, write_size, script: None, library_pin: None, request_count };
    shipping::send(home, session, target, shipment, now)
}

/// Runs all requests of a shipped `EXEC` in a proxy session, or none if the shard cannot write.
pub(in crate::core::transaction) fn run(
    home: &mut Core,
    proxy: &mut Session,
    count: usize,
    context: &RequestContext<'_>,
) {
    let (spec, client) = (context.meta.spec, (home.id, proxy.conn));
    if !spec.writes() {
        run_requests(home, proxy, count, context);
        return home.engine.propagate_transaction_end(proxy.conn);
    }
    if let Some(reason) =
        home.engine.reserve_for_transaction(Some((client, context.meta.write_estimate)))
    {
        proxy.reply_error([EXEC_ABORTED, reason].concat());
        return home.engine.release_reservation(client);
    }
    home.engine.begin_atomic_group();
    run_requests(home, proxy, count, context);
    home.engine.propagate_transaction_end(proxy.conn);
    home.engine.release_reservation(client);
    home.end_atomic_group(proxy.conn, true, context.now);
}

fn run_requests(home: &mut Core, proxy: &mut Session, count: usize, context: &RequestContext<'_>) {
    proxy.replies.supply_buffer(|| home.sessions.spare_buffers.pop().unwrap_or_default());
    proxy.reply(|reply| reply.array(count));
    let is_certain_write = context.meta.spec.writes();
    let mut transaction = Box::new(MultiState { count, is_certain_write, ..MultiState::default() });
    transaction.start_running(home);
    proxy.transaction = Some(transaction);
    let (mut requests, mut consumed) = (context.args[1].to_vec(), 0);
    while consumed < requests.len() {
        // It is short, and must not stop at the end of a quota.
        proxy.turn = TurnUsage::default();
        let progress = home.run_requests(proxy, &mut requests, consumed, context.now);
        assert!(progress.consumed > consumed, "each request of a shipped EXEC runs in one step");
        consumed = progress.consumed;
    }
    proxy.transaction = None;
}
