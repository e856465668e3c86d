//! Direct transactions: a script, an `EXEC` or a multi-shard command that calls the shards of
//! *held* cores, which the thread of the client's core (`home`) has acquired. Nothing else runs on
//! them meanwhile, so it locks no keys.
//!
//! ```text
//!  begin ─▶ calls ─▶ Prepare on each shard that wrote ─▶ stage each ─▶ Commit on each ─▶ reply
//!             │                                             │
//!             └─ it yields, or needs messages               └─ a stage is full
//!                          └──────────▶ lock its keys ◀──────────┘
//! ```
//!
//! The logs get the same records as from two-phase commit by messages
//! ([`crate::core::transaction::commit`]), in the same order: no `Commit` is appended before every
//! part survives a process crash. A single writer needs no markers.
//!
//! With `sync always` it commits in the same way. Its reply then waits for the holder's next sync
//! round ([`sync_round`]) if it has written on another shard, or has read unsynced data there.
//!
//! A transaction that cannot finish at once takes its locks ([`take_locks`]). They are free,
//! because they were when it began. From then on it is an ordinary transaction.
//!
//! The *stage* is a buffer before the log file that survives a process crash. A *group* of log
//! records is recovered as a whole, and may end with a *marker* such as `Prepare`. The *pool* is
//! the log file, and the *commit gate* holds replies back until their data is durable.

use std::sync::Arc;

use eagle_pmem::{TransactionId, TransactionMark, TransactionStep};
use eagle_resp::{Args, OwnedArgs, ReplyReferences};
use eagle_shard::{
    call::{DbId, KeySource},
    dash::HashedKey,
    keyspace::FoundKey,
    memory::admission::Admission,
    spec::{
        ChannelArgs, CommandFlags, CommandGroup, CommandRoute, CommandSpec, MultiKeyPlan, TimeClass,
    },
};

use super::{batch, collect_stream, core_at, use_core};
use crate::{
    core::{
        Core,
        call::NodeHandler,
        connection::{
            Session, StopReason, command_memory::STEP_BYTES_MIN, replies::MuteMode,
            state::HoldWaits,
        },
        dispatch::paths::{ExecutionPath, TransactionPath, may_hold, stable_topology},
        locks::LockedKeys,
        tiering::plan,
        transaction::{key_analysis::KeyScope, multi, plan::TransactionPlan},
    },
    engine::{
        durability::{
            commit_gate::{DurabilityLevel, DurablePosition},
            sync_round,
        },
        execute::{NoReply, batch_for_read},
        publication_gates::GateOwner,
        request::{LockRange, RequestContext, RequestKind, RequestMeta, RequestScope},
    },
    origin::{ConnId, CoreId, TurnTime},
    scheduling::path::write_retry_us,
    shared::holds::CoreSet,
    table::CommandRow,
};

/// The state of the running direct transaction.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DirectTransaction {
    conn: ConnId,
    pub(crate) scope: KeyScope,
    pub(crate) writes: bool,
    /// What its client's replies wait for.
    level: DurabilityLevel,
    pub(super) cores: CoreSet,
    /// The cores that it has called. If it may write, each has an open group of records.
    pub(super) called: CoreSet,
    /// Those that it must wait for even without records in that group.
    unwritten: CoreSet,
    /// The shards that have written its prepare record, but not all to their stages.
    prepared: Option<(TransactionId, CoreSet)>,
}

impl DirectTransaction {
    /// A transaction that has called none of its cores.
    pub(super) fn new(
        home: &Core,
        session: &Session,
        (scope, writes): (KeyScope, bool),
        cores: CoreSet,
    ) -> Self {
        let (conn, level) =
            (session.conn, home.engine.durability_level(session.options.durability));
        let (called, unwritten, prepared) = Default::default();
        Self { conn, scope, writes, level, cores, called, unwritten, prepared }
    }
}

/// How a transaction runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HoldOutcome {
    /// It has begun as a direct transaction, and must end with [`commit`] or [`take_locks`].
    /// If a batch is open, it is a member of that.
    Direct,
    /// Its session has stopped, and retries later.
    Waits,
    /// It locks its keys.
    UsesLocks,
}

/// The running direct transaction.
pub(crate) fn current(home: &mut Core) -> &mut DirectTransaction {
    home.hold.transaction.as_mut().expect("a direct transaction is running")
}

/// Tries to begin a transaction on its path, as a member of the session's batch if it can be one.
/// Otherwise that batch is committed first.
#[inline]
pub(crate) fn begin(
    home: &mut Core,
    session: &mut Session,
    (plan, mut path): (&TransactionPlan, TransactionPath),
    now: TurnTime,
) -> HoldOutcome {
    if path == TransactionPath::Direct && batch::join(home, session, plan, now) {
        return HoldOutcome::Direct;
    }
    if batch::is_open(home) {
        if !batch::commit(home, session, now) {
            return HoldOutcome::Waits;
        }
        let obstacle = ExecutionPath::Hold.obstacle(home, session);
        if obstacle.is_some() {
            path = TransactionPath::Locks(obstacle);
        }
    }
    if let TransactionPath::Locks(obstacle) = path {
        obstacle.into_iter().for_each(|reason| home.metrics.stats.count_lock_fallback(reason));
        return HoldOutcome::UsesLocks;
    }
    let outcome = try_begin(home, session, plan, now).unwrap_or_else(|reason| {
        home.metrics.stats.count_lock_fallback(reason);
        HoldOutcome::UsesLocks
    });
    if outcome != HoldOutcome::Waits {
        session.hold_waits = HoldWaits::default();
        home.hold.load.transactions += 1;
    }
    outcome
}

/// The error is the reason for using locks.
fn try_begin(
    home: &mut Core,
    session: &mut Session,
    plan: &TransactionPlan,
    now: TurnTime,
) -> Result<HoldOutcome, &'static str> {
    let (scope, writes, cores) = (plan.scope(), plan.writes(), plan.cores());
    let (conn, others) = (session.conn, cores.without(home.id));
    if !may_hold(home, cores, scope) {
        return Err("busy_cores");
    }
    if session.replies.has_pending() {
        // A direct call must not overtake the earlier requests of its connection.
        session.stop_reason = StopReason::AwaitsReplies;
        return Ok(HoldOutcome::Waits);
    }
    if !home.hold.acquire(others, session, now) {
        return Ok(HoldOutcome::Waits);
    }
    let readiness = others.iter().map(|id| prepare_core(home, id, now)).max();
    match readiness.unwrap_or(CoreReadiness::Ready) {
        CoreReadiness::Ready => {}
        // Its reply would have to wait for that write with locks too.
        CoreReadiness::StageIsFull if writes => {
            let since_us = *session.hold_waits.for_write_since_us.get_or_insert(now.mono_us);
            let delay_us = write_retry_us(now.mono_us.saturating_sub(since_us)).ok_or("disk")?;
            home.hold.retry_at(session, now.mono_us + delay_us);
            return Ok(HoldOutcome::Waits);
        }
        _ => return Err("not_serving"),
    }
    if cores.iter().any(|id| has_conflict(home, id, conn, plan)) {
        let since_us = *session.hold_waits.for_unlock_since_us.get_or_insert(now.mono_us);
        let retry = || home.shared.holds.retry_time(since_us, now.mono_us);
        let Some(due_us) = (!others.is_empty()).then(retry).flatten() else {
            return Err("locked_keys");
        };
        home.hold.retry_at(session, due_us);
        return Ok(HoldOutcome::Waits);
    }
    if has_cold_keys(home, session.db, plan) {
        return Err("cold_keys");
    }
    if writes && !begin_parts(home, session, plan, now) {
        return Err("space");
    }
    home.hold.transaction = Some(DirectTransaction::new(home, session, (scope, writes), cores));
    Ok(HoldOutcome::Direct)
}

/// Whether a declared key is on the disk. Lock requests then read on all shards at once, and a disk
/// error refuses the transaction before it has begun. A transaction on all keys must not overtake
/// requests that wait for the disk.
#[inline]
pub(super) fn has_cold_keys(home: &mut Core, db: DbId, plan: &TransactionPlan) -> bool {
    if plan.scope() == KeyScope::All
        && plan.cores().iter().any(|id| !core_at(home, id).ongoing.disk_waits.is_empty())
    {
        return true;
    }
    plan.cores().iter().any(|id| core_at(home, id).engine.shard.has_cold_data())
        && plan
            .keys()
            .iter()
            .any(|(id, key)| !core_at(home, *id).engine.shard.is_key_in_memory(db, *key))
}

/// Whether a held core can take part in a transaction, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CoreReadiness {
    Ready,
    /// It will be ready once the write in flight has ended.
    StageIsFull,
    Unavailable,
}

/// Prepares a held core for calls. No reply waits for its log, so all its keys must be written.
pub(super) fn prepare_core(home: &mut Core, id: CoreId, now: TurnTime) -> CoreReadiness {
    if home.slot_view.is_some() && !shares_cluster_state(home, id) {
        return CoreReadiness::Unavailable;
    }
    let has_stream = home.engine.replication.is_on();
    let has_files = home.engine.gate.commits_need_file_io();
    let core = core_at(home, id);
    if ExecutionPath::Hold.core_obstacle(core).is_some()
        || core.engine.replication.is_on() != has_stream
        || core.engine.gate.commits_need_file_io() != has_files
        || !core.engine.replication.is_flushed()
    {
        return CoreReadiness::Unavailable;
    }
    let has_stage = core.engine.shard.stage().is_some();
    if !core.engine.gate.is_dirty(DurabilityLevel::Written) || commit_now(use_core(home, id), now) {
        CoreReadiness::Ready
    } else if has_stage {
        CoreReadiness::StageIsFull
    } else {
        CoreReadiness::Unavailable
    }
}

/// Whether a held core agrees with the holder on the node's slots, so that the holder's slot check
/// is enough, and on whether replies wait for replicas. A sleeping core's view is refreshed first.
fn shares_cluster_state(home: &mut Core, id: CoreId) -> bool {
    let state = |core: &Core| (stable_topology(core), core.engine.gate.replicas.is_on());
    let view = |core: &Core| {
        let (view, serves) = core.slot_view.as_ref()?.serving_view()?;
        Some((Arc::as_ptr(view), serves))
    };
    let core = core_at(home, id);
    let before = view(core);
    core.refresh_cluster_view();
    core.refresh_replica_gate();
    let (has_changed, held_state) = (view(core) != before, state(core));
    if has_changed {
        home.hold.used.insert(id);
    }
    held_state == state(home)
}

/// Whether a client's unlock request is still on its way to a core. It would commit a transaction
/// that has taken its locks meanwhile. An `Unwatch` counts too, which would drop a new watch.
pub(crate) fn awaits_unlock(home: &mut Core, id: CoreId, conn: ConnId) -> bool {
    let (from, sent) = (home.id, home.peers.links[id.index()].unlocks_sent.get(conn));
    core_at(home, id).peers.links[from.index()].unlocks_served.get(conn) != sent
}

/// Whether a transaction could not lock its keys on a core now.
fn has_conflict(home: &mut Core, id: CoreId, conn: ConnId, plan: &TransactionPlan) -> bool {
    let (client, is_unlock_late) = ((home.id, conn), awaits_unlock(home, id, conn));
    let core = core_at(home, id);
    let is_declared = plan.scope() == KeyScope::Declared;
    let kind = RequestKind::Lock(if is_declared { LockRange::Keys } else { LockRange::Shard });
    is_unlock_late
        || !core.engine.locks.is_empty()
            && core.engine.locks.must_wait(kind, plan.writes(), client, plan.hashes_on(id))
}

/// Begins a transaction on each of its shards, or on none if one would delay or refuse it.
fn begin_parts(home: &mut Core, session: &Session, plan: &TransactionPlan, now: TurnTime) -> bool {
    let (client, mut reserved) = ((home.id, session.conn), CoreSet::default());
    let mut is_admitted = true;
    for id in plan.cores().iter() {
        let (size, core) = (plan.write_size_on(id), core_at(home, id));
        let position = core.engine.shard.log_position();
        // A full pool evicts during the writes, and needs to know which keys are locked.
        let outcome = match core.engine.shard.must_evict_for_pool() {
            true => Admission::Waits,
            false => core.engine.begin(client, size, session.options.source, now),
        };
        if outcome != Admission::Waits {
            reserved.insert(id);
        }
        is_admitted = outcome == Admission::Runs;
        if !is_admitted
            || core.config.memory_limit() > 0
            || core.engine.shard.log_position() != position
        {
            home.hold.used.insert(id);
            collect_stream(home, id);
        }
        if !is_admitted {
            reserved.iter().for_each(|id| core_at(home, id).engine.finish(client, &[], false));
            break;
        }
    }
    is_admitted
}

/// Commits a core's writes so far. Returns whether they survive a process crash.
pub(super) fn commit_now(core: &mut Core, now: TurnTime) -> bool {
    core.engine.commit_now(now)
}

/// Whether a command needs nothing but direct calls. Multi-step commands decide for themselves.
fn is_direct_command(home: &Core, row: &CommandRow) -> bool {
    match home.handler_of(row) {
        None => matches!(
            row.spec.route,
            CommandRoute::Keys(_) | CommandRoute::Split(_) | CommandRoute::Local
        ),
        Some(NodeHandler::Local(_) | NodeHandler::Script { .. }) => true,
        // `PUBLISH` uses no shard. The transaction takes its locks if the reply is pending.
        Some(_) => row.spec.group == CommandGroup::PubSub && row.spec.channels == ChannelArgs::One,
    }
}

/// Whether a command is short, or may use the held cores itself.
fn keeps_cores(home: &Core, row: &CommandRow) -> bool {
    matches!(home.handler_of(row), Some(NodeHandler::Script { .. } | NodeHandler::Transaction))
        || row.spec.route.is_multi_key()
        || is_short(row.spec)
}

/// Whether a command's running time does not grow with the data.
pub(crate) fn is_short(spec: &CommandSpec) -> bool {
    spec.flags.contains(CommandFlags::FAST) || spec.time_class != TimeClass::Variable
}

/// Whether this thread may execute a command although its first key is on another shard.
#[inline]
pub(crate) fn may_call_other_shards(home: &Core, row: &CommandRow, args: Args<'_>) -> bool {
    home.hold.in_transaction()
        || batch::is_open(home)
        || row.spec.route != CommandRoute::Keys(MultiKeyPlan::Single) && args.len() > 2
}

/// Called before a command runs while cores are held or a direct transaction is running. Returns
/// false if the command must wait for the earlier ones.
#[must_use]
pub(crate) fn before_command(
    home: &mut Core,
    session: &mut Session,
    row: &CommandRow,
    (owner, args): (CoreId, Args<'_>),
    now: TurnTime,
) -> bool {
    if row.spec.route != CommandRoute::Keys(MultiKeyPlan::Single) || home.handler_of(row).is_some()
    {
        home.hold.reset_ready();
    }
    if !batch::before_command(home, session, row, now) {
        return false;
    }
    if home.hold.in_transaction() && !is_direct_command(home, row) {
        multi::direct::continue_with_locks(home, session);
    }
    if !home.hold.in_transaction()
        && !keeps_cores(home, row)
        && !super::pipeline::is_short(home, row.spec, session.db, (owner, args), now)
    {
        super::release(home, now);
    }
    true
}

/// A core of the transaction, which is about to be called.
#[inline]
pub(super) fn open(home: &mut Core, id: CoreId, now: TurnTime) -> &mut Core {
    let transaction = current(home);
    assert!(transaction.cores.contains(id), "a transaction only uses the shards of its keys");
    if transaction.called.contains(id) {
        return core_at(home, id);
    }
    transaction.called.insert(id);
    let writes = transaction.writes;
    enter_core(home, id, writes, now)
}

/// Gives a core the transaction's time, and opens a group of records there if it `writes`.
#[inline]
pub(super) fn enter_core(home: &mut Core, id: CoreId, writes: bool, now: TurnTime) -> &mut Core {
    let core = use_core(home, id);
    core.hold.last_time = now.unix;
    core.engine.shard.set_monotonic_time(now.unix, core.shared.steady_time(now));
    if writes {
        core.engine.begin_atomic_group();
    }
    core
}

/// What is known about the keys of a call. Either list may be empty.
#[derive(Clone, Copy, Default)]
pub(super) struct CallKeys<'a> {
    /// The hashes of all keys, whose records are prefetched.
    pub(super) hashes: &'a [HashedKey],
    /// The keys that it reads in place on other held shards, each with its argument index.
    pub(super) remote: &'a [(usize, CoreId, Option<FoundKey>)],
}

/// Executes a command or a step of the transaction on one of its shards. Returns the position in
/// the holder's log that the reply waits for.
///
/// # Errors
/// The reply is too long.
#[inline]
pub(super) fn call(
    home: &mut Core,
    to: CoreId,
    context: &RequestContext<'_>,
    keys: CallKeys<'_>,
    (out, mut references): (&mut Vec<u8>, Option<&mut ReplyReferences>),
) -> Result<Option<DurablePosition>, NoReply> {
    if context.meta.durability == DurabilityLevel::Synced && to != home.id {
        return call_synced(home, to, context, keys, (out, references));
    }
    let (client, mut step) =
        (Some((home.id, current(home).conn)), context.in_scope(RequestScope::Step));
    step.meta.is_partial_write = context.meta.follows_other_writes();
    let mut execute = |core: &mut Core, sources: &[KeySource<'_>]| {
        core.engine.shard.prefetched_keys.extend_from_slice(keys.hashes);
        let executed = core.admit_and_execute(
            client,
            &step,
            out,
            references.take(),
            |shard, call, options| {
                call.with_sources(sources, |call| shard.execute_with(call, options))
            },
        );
        core.engine.shard.prefetched_keys.clear();
        executed
    };
    let core = open(home, to, context.now);
    let executed = match keys.remote {
        [] => execute(core, &[]),
        remote => super::with_sources(home, to, remote, execute),
    };
    collect_stream(home, to);
    let position = executed?.durable_position;
    if to == home.id {
        return Ok(position);
    }
    // The holder's next replication batch follows all changes of the held core so far.
    Ok(position.filter(|position| position.replica_batch > 0).map(|_| DurablePosition {
        replica_batch: home.engine.gate.replicas.require_batch(DurabilityLevel::Written),
        ..DurablePosition::new(home.engine.shard.log_position(), DurabilityLevel::Written)
    }))
}

/// The same on a held core, for a client whose replies wait for syncs.
#[cold]
fn call_synced(
    home: &mut Core,
    to: CoreId,
    context: &RequestContext<'_>,
    keys: CallKeys<'_>,
    out: (&mut Vec<u8>, Option<&mut ReplyReferences>),
) -> Result<Option<DurablePosition>, NoReply> {
    // The holder's round must cover all that the writes which it may read depend on.
    core_at(home, to).engine.end_batch();
    // The held core has no reply that waits, so it needs no sync round of its own.
    let meta = RequestMeta { durability: DurabilityLevel::Written, ..context.meta };
    let replicated = call(home, to, &RequestContext { meta, ..*context }, keys, out)?;
    let owner = GateOwner::Part((home.id, current(home).conn));
    let core = core_at(home, to);
    core.engine.publication_gates.require_sync(owner);
    let needs_replicas = replicated.is_some() || batch_for_read(&core.engine, context) > 0;
    let unsynced = match context.meta.spec.writes() {
        _ if !core.engine.gate.commits_need_file_io() => None,
        true => Some(core.engine.shard.log_position()),
        false => core.engine.read_log_position(context),
    };
    if let Some(position) = unsynced {
        sync_round::require_sync(&mut use_core(home, to).engine, position);
    } else if !needs_replicas {
        return Ok(None);
    }
    // A later condition of a script replaces the earlier ones, so all have the same level.
    let own = DurablePosition {
        replica_batch: match needs_replicas {
            true => home.engine.gate.replicas.require_batch(DurabilityLevel::Synced),
            false => 0,
        },
        sync_round: unsynced.map_or(0, |_| sync_round::require_round(&mut home.engine)),
        ..DurablePosition::new(home.engine.shard.log_position(), DurabilityLevel::Synced)
    };
    home.engine.storage.request_durability(own, home.engine.gate.watermarks());
    Ok(Some(own))
}

/// The condition that implies two others of the same log.
#[inline]
pub(crate) fn later(
    first: Option<DurablePosition>,
    second: Option<DurablePosition>,
) -> Option<DurablePosition> {
    let (Some(first), Some(second)) = (first, second) else { return first.or(second) };
    Some(first.and(second))
}

/// Runs a command of the transaction whose keys are on one shard. Returns false, after taking the
/// transaction's locks, if it must wait for the disk, or if a malformed command has led to another
/// shard than the transaction's.
pub(crate) fn run_on_shard(
    home: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
    owner: CoreId,
) -> bool {
    let is_in_transaction = current(home).cores.contains(owner);
    if (is_in_transaction || owner == home.id)
        && core_at(home, owner).engine.shard.has_cold_data()
        && !plan::is_command_ready(&use_core(home, owner).engine.shard, context)
    {
        multi::direct::continue_with_locks(home, session);
        return false;
    }
    if owner == home.id {
        // A command without keys runs here, whichever shards the transaction has.
        if is_in_transaction {
            open(home, owner, context.now);
        }
        home.execute_for_session(session, context);
        return true;
    }
    if !is_in_transaction {
        multi::direct::continue_with_locks(home, session);
        return false;
    }
    let context = RequestContext { reply_bytes_max: reply_bytes_max(home, context), ..*context };
    let (mute, mut is_truncated) = (session.replies.next_mute(), false);
    session.replies.write_referring(|out, references| {
        let called = call(home, owner, &context, CallKeys::default(), (out, Some(references)));
        called.map_err(|_| is_truncated = true).unwrap_or_default()
    });
    if is_truncated {
        home.handle_truncated_reply(session, mute != MuteMode::Unmuted);
    }
    true
}

/// The limit on the reply to a command within a script or an `EXEC`.
pub(super) fn reply_bytes_max(home: &Core, context: &RequestContext<'_>) -> usize {
    home.sessions
        .output_limit
        .bytes(context.meta.reply_use)
        .max(STEP_BYTES_MIN)
        .max(context.reply_bytes_max)
}

/// The shards that a transaction must wait for.
fn writers(home: &mut Core) -> CoreSet {
    let DirectTransaction { conn, called, unwritten, .. } = *current(home);
    let client = (home.id, conn);
    let writers = called.iter().filter(|id| core_at(home, *id).engine.has_written_for(client));
    unwritten.union(writers.collect())
}

/// Commits the holder's earlier writes if only other shards have written, perhaps what was read
/// here. If that fails, the holder counts as a writer, so a crash takes both or neither.
fn commit_sources(home: &mut Core, now: TurnTime) {
    let (id, DirectTransaction { writes, called, .. }) = (home.id, *current(home));
    if !writes || !called.contains(id) || !home.engine.gate.is_dirty(DurabilityLevel::Written) {
        return;
    }
    let writers = writers(home);
    if !writers.is_empty() && !writers.contains(id) {
        home.engine.shard.end_group(None);
        if !commit_now(home, now) {
            current(home).unwritten.insert(id);
        }
        home.engine.shard.begin_group();
    }
}

/// Ends the open groups, with the marker from `step` on the shards that have written. Returns those
/// shards, and the transaction's ID if `step` has given a marker for them. It may write more unless
/// it `is_complete`.
fn end_groups(
    home: &mut Core,
    is_complete: bool,
    step: impl FnOnce(CoreSet) -> Option<TransactionStep>,
) -> (CoreSet, Option<TransactionId>) {
    let DirectTransaction { writes, level, called, .. } = *current(home);
    if !writes {
        return (CoreSet::default(), None);
    }
    let mut writers = writers(home);
    if level == DurabilityLevel::Synced && !(is_complete && writers.is_empty()) {
        // A power loss that takes what it has read must take its writes too.
        let is_unsynced = |id: &CoreId| core_at(home, *id).engine.gate.is_dirty(level);
        writers = writers.union(called.iter().filter(is_unsynced).collect());
    }
    let mark = step(writers).map(|step| {
        let id = home.engine.next_transaction_id();
        TransactionMark { id, step }
    });
    for id in called.iter() {
        core_at(home, id).engine.close_atomic_group(mark.as_ref().filter(|_| writers.contains(id)));
    }
    (writers, mark.map(|mark| mark.id))
}

/// Commits the transaction. Returns false if a part is not written yet; it must then
/// [`take_locks`], and wait like any other transaction.
#[must_use]
pub(crate) fn commit(home: &mut Core, plan: &TransactionPlan, now: TurnTime) -> bool {
    let is_committed = commit_keys(home, plan.keys(), now);
    home.metrics.stats.direct_transactions += u64::from(is_committed);
    is_committed
}

/// The same, given its declared keys.
#[must_use]
pub(super) fn commit_keys(home: &mut Core, keys: &[(CoreId, HashedKey)], now: TurnTime) -> bool {
    let prepare = |writers: CoreSet| {
        (writers.len() > 1)
            .then(|| TransactionStep::Prepare(writers.iter().map(|id| id.0).collect()))
    };
    commit_sources(home, now);
    let (writers, marked) = end_groups(home, true, prepare);
    let written_before = home.engine.gate.storage_watermarks().written;
    // The commit gate covers a transaction that has only written to the holder's log.
    if !writers.without(home.id).is_empty() {
        let is_written = writers.iter().all(|id| commit_now(core_at(home, id), now));
        if !is_written {
            let id = marked.unwrap_or_else(|| home.engine.next_transaction_id());
            current(home).prepared = Some((id, writers));
            return false;
        }
    }
    if let Some(transaction) = marked {
        let is_all_keys = current(home).scope != KeyScope::Declared;
        for (id, key) in keys.iter().filter(|(id, _)| writers.contains(*id)) {
            core_at(home, *id).engine.gate.mark_unstable(key.hash.raw());
        }
        if current(home).level == DurabilityLevel::Synced && writers.contains(home.id) {
            // The replies of its calls here wait for positions before its markers.
            let gate = &mut home.engine.gate;
            gate.record_unlock(written_before, DurabilityLevel::Written, &[], is_all_keys);
        }
        writers.iter().for_each(|id| append_commit(core_at(home, id), transaction, is_all_keys));
    }
    finish_parts(home, now);
    true
}

fn append_commit(core: &mut Core, transaction: TransactionId, is_all_keys: bool) {
    let position = core.engine.shard.log_position();
    core.shared.sync_positions.require(core.id, position);
    core.engine.gate.record_unlock(position, DurabilityLevel::Written, &[], is_all_keys);
    core.engine.shard.append_transaction_commit(transaction);
}

/// Ends a committed transaction, and serves the clients that it has unblocked.
fn finish_parts(home: &mut Core, now: TurnTime) {
    let DirectTransaction { conn, writes, cores, called, .. } = *current(home);
    home.hold.transaction = None;
    home.engine.publication_gates.end_transaction(conn);
    if !home.engine.replication.is_flushed() {
        home.engine.propagate_transaction_end(conn);
    }
    if !writes {
        return;
    }
    let client = (home.id, conn);
    cores.iter().for_each(|id| core_at(home, id).engine.finish(client, &[], false));
    for id in called.iter() {
        let core = core_at(home, id);
        core.remove_hidden_keys();
        if core.can_serve_blocked() {
            core.serve_ready_keys(now);
        }
        collect_stream(home, id);
    }
}

/// Turns the direct transaction into an ordinary one that has locked its keys and begun to write.
pub(crate) fn take_locks(home: &mut Core, mut locks: LockedKeys) -> LockedKeys {
    let DirectTransaction { conn, writes, cores, prepared, .. } = *current(home);
    // `PieceEnd` tells recovery that more records of the transaction follow.
    let (writers, id) = match prepared {
        Some((id, writers)) => (writers, Some(id)),
        None => end_groups(home, false, |_| Some(TransactionStep::PieceEnd)),
    };
    home.hold.transaction = None;
    // Each of its shards gets an unlock, which releases the reserved space.
    let with_keys: CoreSet = locks.shards.iter().map(|(id, _)| *id).collect();
    assert!(with_keys.difference(cores).is_empty(), "it locks no shard that it has not checked");
    locks.shards.extend(cores.difference(with_keys).iter().map(|id| (id, OwnedArgs::default())));
    assert_eq!(locks.meta.spec.writes(), writes, "the unlock releases its reservation");
    for (nth, (id, _)) in locks.shards.iter().enumerate() {
        locks.grant((home.id, conn), nth, &mut use_core(home, *id).engine);
    }
    if let Some(id) = id.filter(|_| !home.engine.shard.config().is_memory_only) {
        let (client, level) = ((home.id, conn), prepared.map(|_| DurabilityLevel::Written));
        for writer in writers.iter() {
            core_at(home, writer).engine.adopt_part(client, id, level);
        }
        let writers = writers.iter().map(|id| id.0).collect();
        home.engine.adopt(conn, id, writers, prepared.is_some());
    }
    locks
}
