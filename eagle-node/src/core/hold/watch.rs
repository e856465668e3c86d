//! `WATCH` on held cores, where it needs no messages. `home` is the client's core.

use eagle_pmem::test_hooks::sizes;
use eagle_resp::Args;

use super::{
    core_at,
    direct::{self, HoldOutcome},
};
use crate::{
    core::{
        Core,
        connection::{Session, StopReason},
        dispatch::paths::{ExecutionPath, choose_path},
        moves::steering,
        transaction::plan::TransactionPlan,
    },
    origin::TurnTime,
};

/// Tries to watch keys as a direct transaction, which also ends here.
pub(crate) fn add(
    home: &mut Core,
    session: &mut Session,
    keys: Args<'_>,
    now: TurnTime,
) -> HoldOutcome {
    if session.replies.has_pending() {
        // The client's earlier writes must not count as changes.
        session.stop_reason = StopReason::AwaitsReplies;
        return HoldOutcome::Waits;
    }
    let plan = TransactionPlan::for_reading(home, keys);
    if steering::observe_transaction(home, session, &plan, now) {
        return HoldOutcome::Waits;
    }
    if keys.len() > sizes::DIRECT_ITEMS_MAX.get() || !ExecutionPath::Hold.is_possible(home, session)
    {
        return HoldOutcome::UsesLocks;
    }
    let path = choose_path(home, session, &plan);
    let (outcome, client) =
        (direct::begin(home, session, (&plan, path), now), (home.id, session.conn));
    if outcome == HoldOutcome::Direct {
        for (key, (owner, _)) in keys.iter().zip(plan.keys()) {
            direct::open(home, *owner, now).engine.watch_key(client, session.db, key, now);
        }
        assert!(direct::commit_keys(home, &[], now), "it has written nothing");
    }
    outcome
}

/// Drops a client's watches, whose cores its `EXEC` holds. Returns whether a key has changed.
pub(crate) fn take(home: &mut Core, session: &mut Session, now: TurnTime) -> bool {
    let (client, mut is_dirty) = ((home.id, session.conn), false);
    for key in std::mem::take(&mut session.watched_keys).names() {
        let owner = home.colocation.shard_of_key(key);
        let engine = &mut core_at(home, owner).engine;
        is_dirty |= engine.watched_keys.has_dirty_watch(&engine.shard, client, now);
        engine.unwatch_local(client);
    }
    is_dirty
}
