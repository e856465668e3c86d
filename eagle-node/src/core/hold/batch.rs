//! One commit for consecutive direct transactions of a pipeline.
//!
//! ```text
//!  MSET ─▶ MGET ─▶ EVAL ─▶ MULTI ... EXEC ─▶ commit ─▶ another command, or the last decoded one
//!  └───────────── one batch ────────────┘
//! ```
//!
//! A direct transaction ([`super::direct`]) checks each of its cores, and writes two markers and a
//! commit on each that it has changed. For a small one that costs more than its own work. So the
//! *members* of a *batch* share these steps: their records form one transaction, which is larger
//! than the client has asked for, and so as atomic as needed.
//!
//! A core only joins if no key is locked there, and it has ample memory and space. Short commands
//! on single keys join an open batch too, and a deep pipeline of such writes opens one, because
//! each would otherwise need a commit of its own. Any other command commits it first. Replies are
//! sent at the end of the turn, after the commit. If that has to wait for the disk, or a member
//! cannot finish at once, the transaction that takes locks inherits the keys of the batch and
//! withholds its replies ([`hand_over`]).
//!
//! `home` is the client's core.

use eagle_pmem::test_hooks::sizes;
use eagle_resp::OwnedArgs;
use eagle_shard::{
    dash::HashedKey,
    memory::{admission::Admission, write_size::WriteSize},
    spec::{CommandGroup, CommandRoute, CommandSpec, MultiKeyPlan, WorkBound},
};

use super::{
    core_at,
    direct::{self, CallKeys, CoreReadiness, DirectTransaction},
    pipeline,
};
use crate::{
    core::{
        Core,
        call::NodeHandler,
        connection::{Session, state::HoldWaits},
        dispatch::{
            context::DispatchFlow,
            paths::{ExecutionPath, may_hold, waits_for_syncs},
        },
        order, tiering,
        transaction::{
            key_analysis::KeyScope,
            multi,
            plan::{TransactionKind, TransactionNeeds, TransactionPlan},
        },
    },
    engine::request::{PipelineRole, RequestContext},
    origin::{ConnId, CoreId, TurnTime},
    shared::holds::CoreSet,
    table::CommandRow,
};

/// A batch ends once its writes have this many bytes of arguments, so that it fits in the stages.
const BATCH_BYTES_MAX: usize = 64 << 10;

/// The transactions that a session has run since the last commit.
#[derive(Debug, Default)]
pub(super) struct TransactionBatch {
    /// The cores that have joined.
    cores: CoreSet,
    /// Those that have space reserved for markers, and those with an open group of records.
    reserved: CoreSet,
    open: CoreSet,
    /// Those with data that is only on the disk.
    cold: CoreSet,
    written_bytes: usize,

    /// The keys that it may have changed: all, or those with these hashes and names.
    has_all_keys: bool,
    keys: Vec<(CoreId, HashedKey)>,
    names: OwnedArgs,
    /// The bytes of the session's ready replies before it.
    earlier_reply_bytes: usize,
}

/// What a member needs.
#[derive(Clone, Copy)]
struct MemberNeeds<'a> {
    cores: CoreSet,
    scope: KeyScope,
    keys: &'a [(CoreId, HashedKey)],
    /// The bytes that it announces. `None` if it only reads.
    write_bytes: Option<usize>,
}

/// What a transaction that takes its locks inherits from a batch.
pub(crate) struct BatchRemainder {
    pub(crate) keys: OwnedArgs,
    pub(crate) has_all_keys: bool,
}

/// Whether a batch has begun.
#[inline]
pub(crate) fn is_open(home: &Core) -> bool {
    !home.hold.batch.cores.is_empty()
}

/// Whether a command on a single key may be a member, instead of ending the batch.
#[inline]
fn is_plain_member(spec: &CommandSpec) -> bool {
    // A member cannot be offloaded.
    spec.route == CommandRoute::Keys(MultiKeyPlan::Single)
        && direct::is_short(spec)
        && !matches!(spec.work, WorkBound::Offload(_) | WorkBound::OffloadOnRequest)
}

/// Whether a write on one key opens a batch. That only saves commits to stages, and replies that
/// wait for syncs or replicas share those waits anyway.
fn opens_batch(home: &Core, session: &Session, context: &RequestContext<'_>) -> bool {
    context.meta.spec.writes()
        && context.meta.role == PipelineRole::Mixed
        && pipeline::applies(home, PipelineRole::Mixed)
        && home.engine.shard.stage().is_some()
        && !home.engine.replication.is_on()
        && !tiering::is_active(home)
        && !waits_for_syncs(home, session)
        && ExecutionPath::Hold.is_possible(home, session)
}

/// Runs a command on a single key as a member. `None` if it runs outside of a batch.
#[inline]
pub(crate) fn run_plain_command(
    home: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
    owner: CoreId,
) -> Option<DispatchFlow> {
    let may_join = match is_open(home) {
        true => !home.hold.in_transaction(),
        false => session.order.has_many_writes && opens_batch(home, session, context),
    };
    (may_join && is_plain_member(context.meta.spec))
        .then(|| run_plain_member(home, session, context, owner))?
}

fn run_plain_member(
    home: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
    owner: CoreId,
) -> Option<DispatchFlow> {
    let RequestContext { meta, args, now, .. } = context;
    let keys = meta.first_key.map(|key| (owner, key));
    let bytes = WriteSize::for_command(meta.spec, *args).bytes;
    let needs = MemberNeeds {
        cores: CoreSet::from_iter([owner]),
        scope: KeyScope::Declared,
        keys: keys.as_slice(),
        write_bytes: meta.spec.writes().then_some(bytes),
    };
    // It could not wait for a further record of its value.
    let is_in_memory = |home: &mut Core| !home.hold.batch.cold.contains(owner);
    home.hold.reset_ready();
    if keys.is_none()
        || bytes > sizes::DIRECT_BYTES_MAX.get()
        || !try_join(home, session, needs, *now, is_in_memory)
    {
        return (!commit(home, session, *now)).then_some(DispatchFlow::Wait);
    }
    let mut is_truncated = false;
    session.replies.write_referring(|out, references| {
        let called =
            direct::call(home, owner, context, CallKeys::default(), (out, Some(references)));
        called.map_err(|_| is_truncated = true).unwrap_or_default()
    });
    if is_truncated {
        home.handle_truncated_reply(session, false);
    }
    let name = meta.spec.first_key(*args).and_then(|at| args.get(at));
    // A key that has expired is removed before the next command.
    let must_commit = !meta.spec.writes() && core_at(home, owner).engine.shard.has_hidden_keys();
    let is_finished = end_member(home, session, name.into_iter(), *now)
        && (!must_commit || commit(home, session, *now));
    Some(if is_finished { DispatchFlow::Next } else { DispatchFlow::Stop })
}

/// Commits the batch unless a command may join it, or only queues. Returns as [`commit`] does.
#[inline]
pub(super) fn before_command(
    home: &mut Core,
    session: &mut Session,
    row: &CommandRow,
    now: TurnTime,
) -> bool {
    let keeps_batch = |home: &Core| match home.handler_of(row) {
        Some(NodeHandler::Script { .. } | NodeHandler::Transaction) => true,
        // `MULTI` and `DISCARD`.
        Some(_) => row.spec.group == CommandGroup::Transactions && row.spec.keys.is_empty(),
        None => row.spec.route.is_multi_key() || is_plain_member(row.spec),
    };
    home.hold.in_transaction() || keeps_batch(home) || commit(home, session, now)
}

/// Whether a core admits writes without evicting, which it cannot do within a batch.
#[inline]
fn has_memory(core: &mut Core) -> bool {
    core.config.memory_limit() == 0 || {
        core.engine.refresh_headroom();
        core.engine.shard.can_admit_now()
    }
}

/// Tries to begin a direct transaction as a member of the batch, or of a new one. Never waits. It
/// must end with [`end_member`], or take its locks.
pub(super) fn join(
    home: &mut Core,
    session: &mut Session,
    plan: &TransactionPlan,
    now: TurnTime,
) -> bool {
    let (cores, scope, writes, db) = (plan.cores(), plan.scope(), plan.writes(), session.db);
    let write_bytes = writes.then(|| plan.write_bytes());
    let needs = MemberNeeds { cores, scope, keys: plan.keys(), write_bytes };
    // A script or an `EXEC` that only reads has no commit to share.
    !plan.needs(TransactionNeeds::OWN_COMMIT)
        && (writes || plan.kind() == TransactionKind::Command)
        && try_join(home, session, needs, now, |home| !direct::has_cold_keys(home, db, plan))
}

/// The same for any member. `is_in_memory` is asked once its cores are held.
#[inline(always)]
fn try_join(
    home: &mut Core,
    session: &mut Session,
    MemberNeeds { cores, scope, keys, write_bytes }: MemberNeeds<'_>,
    now: TurnTime,
    is_in_memory: impl FnOnce(&mut Core) -> bool,
) -> bool {
    let (conn, writes, bytes) = (session.conn, write_bytes.is_some(), write_bytes.unwrap_or(0));
    let (others, new_cores) = (cores.without(home.id), cores.difference(home.hold.batch.cores));
    let is_first = !is_open(home);
    if session.replies.has_pending() || is_first && (others.is_empty() || !has_memory(home)) {
        return false;
    }
    let has_cores = new_cores.is_empty()
        || may_hold(home, cores, scope)
            && home.hold.try_acquire(others, now)
            && new_cores.iter().all(|id| can_join(home, id, conn, now));
    let has_space = |id: CoreId| {
        let core = core_at(home, id);
        core.engine.shard.has_ample_space(bytes)
            && core.engine.fixed_refusal(bytes).is_none()
            && has_memory(core)
    };
    if !has_cores || writes && !cores.iter().all(has_space) || !is_in_memory(home) {
        return false;
    }
    let mut transaction = DirectTransaction::new(home, session, (scope, writes), cores);
    if writes {
        for id in cores.difference(home.hold.batch.reserved).iter() {
            // Each member checks that there is ample space for its own writes.
            let (client, source) = ((home.id, conn), session.options.source);
            let outcome = core_at(home, id).engine.begin(client, WriteSize::default(), source, now);
            debug_assert_eq!(outcome, Admission::Runs);
        }
        let batch = &mut home.hold.batch;
        batch.reserved = batch.reserved.union(cores);

        batch.has_all_keys |= scope == KeyScope::All;
        batch.written_bytes += bytes;
        batch.keys.extend(keys.iter().copied());
        transaction.called = batch.open;
    }
    let batch = &mut home.hold.batch;
    batch.cores = batch.cores.union(cores);
    if is_first {
        batch.earlier_reply_bytes = session.replies.ready_bytes();
    }
    (home.hold.transaction, session.hold_waits) = (Some(transaction), HoldWaits::default());
    home.hold.load.transactions += 1;
    true
}

fn can_join(home: &mut Core, id: CoreId, conn: ConnId, now: TurnTime) -> bool {
    if id != home.id && direct::prepare_core(home, id, now) != CoreReadiness::Ready {
        return false;
    }
    let engine = &core_at(home, id).engine;
    let (has_locks, is_cold) = (!engine.locks.is_empty(), engine.shard.has_cold_data());
    let cold = &mut home.hold.batch.cold;
    *cold = if is_cold { cold.union(CoreSet::from_iter([id])) } else { cold.without(id) };
    !has_locks && !direct::awaits_unlock(home, id, conn)
}

/// Ends a member with these declared keys, which has written its reply. Returns as [`commit`] does.
#[must_use]
pub(crate) fn end_member<'k>(
    home: &mut Core,
    session: &mut Session,
    names: impl Iterator<Item = &'k [u8]>,
    now: TurnTime,
) -> bool {
    let member = home.hold.transaction.take().expect("a member is running");
    home.metrics.stats.direct_transactions += 1;
    home.engine.publication_gates.end_transaction(session.conn);
    if !home.engine.replication.is_flushed() {
        home.engine.propagate_transaction_end(session.conn);
    }
    if !member.writes {
        return true;
    }
    home.hold.batch.open = member.called;
    home.hold.batch.names.extend(names);
    // Blocked clients come before the next command.
    let mut has_ready_keys = |id| core_at(home, id).ongoing.blocked_clients.has_ready_keys();
    let must_commit = member.cores.iter().any(&mut has_ready_keys)
        || home.hold.batch.written_bytes >= BATCH_BYTES_MAX
        || !has_memory(home);
    !must_commit || commit_open(home, session, now)
}

/// Commits the batch, if there is one and none of its members is running. Returns false if the
/// session now waits for its writes.
#[inline]
#[must_use]
pub(crate) fn commit(home: &mut Core, session: &mut Session, now: TurnTime) -> bool {
    !is_open(home) || home.hold.in_transaction() || commit_open(home, session, now)
}

fn commit_open(home: &mut Core, session: &mut Session, now: TurnTime) -> bool {
    let batch = &mut home.hold.batch;
    if batch.reserved.is_empty() {
        batch.cores = CoreSet::default();
        return true;
    }
    let scope = if batch.has_all_keys { KeyScope::All } else { KeyScope::Declared };
    let TransactionBatch { reserved, open, .. } = *batch;
    let mut transaction = DirectTransaction::new(home, session, (scope, true), reserved);
    transaction.called = open;
    home.hold.transaction = Some(transaction);

    let mut keys = std::mem::take(&mut home.hold.batch.keys);
    if !direct::commit_keys(home, &keys, now) {
        multi::direct::reply_to_batch_when_written(home, session, now);
        return false;
    }
    let mut names = std::mem::take(&mut home.hold.batch.names);
    keys.clear();
    names.clear();
    home.hold.batch = TransactionBatch { keys, names, ..TransactionBatch::default() };
    !order::waits_for_local_writes(home, session, now)
}

/// Ends the batch, if there is one, because the running direct transaction takes its locks. That
/// transaction then includes the writes of all members.
pub(crate) fn hand_over(home: &mut Core, session: &mut Session) -> Option<BatchRemainder> {
    let batch = is_open(home).then(|| std::mem::take(&mut home.hold.batch))?;
    let transaction = direct::current(home);
    assert!(transaction.writes, "a member that only reads finishes at once");
    transaction.cores = batch.reserved;
    let replies = session.client_replies();
    let reply_bytes = replies.ready_bytes().saturating_sub(batch.earlier_reply_bytes);
    replies.withhold(reply_bytes);
    Some(BatchRemainder { keys: batch.names, has_all_keys: batch.has_all_keys })
}
