//! Single-shard commands on idle cores, without messages.
//!
//! - By messages, a mixed pipeline would wait for a response at each change of shard
//!   ([`crate::core::order`]).
//! - While one thread is enough for a node with few CPUs, it runs all short commands of its
//!   clients. That saves copying them, and a turn on each side.
//! - On a large host, so does each thread that is less than half busy, one command at a time.
//!
//! On a held core a command is applied at once. It is no transaction: it runs as it would after a
//! message, and is sent as one if it would have to wait there.

use eagle_pmem::test_hooks::sizes;
use eagle_resp::{Args, ReplyReferences, pieces};
use eagle_shard::{
    call::DbId,
    spec::{CommandRunner, CommandSpec},
};
use smallvec::SmallVec;

use super::{
    collect_stream, core_at,
    direct::{self, CoreReadiness},
};
use crate::{
    core::{
        BATCH_MAX, Core,
        connection::Session,
        dispatch::{context::DecodedRequest, paths::ExecutionPath},
        lending,
        rpc::gated::defers_replicas,
        tiering::{self, plan},
    },
    engine::{
        durability::commit_gate::DurabilityLevel,
        execute::NoReply,
        request::{PipelineRole, RequestContext, RequestId, RequestMeta},
    },
    origin::{CoreId, TurnTime},
    scheduling::{
        load::BUSY_LOAD,
        path::{self, PreferredPath, WorkKind},
    },
    shared::holds::CoreSet,
};

#[inline]
fn preferred_path(home: &Core, role: PipelineRole) -> PreferredPath {
    let work = if role == PipelineRole::Mixed { WorkKind::MixedCommand } else { WorkKind::Command };
    path::choose(&home.hold.load, work, false)
}

/// Whether a command with this role tries to hold its core.
#[inline]
pub(crate) fn applies(home: &Core, role: PipelineRole) -> bool {
    preferred_path(home, role) != PreferredPath::Messages
}

/// Acquires a core if it is idle. Never waits.
#[inline]
fn try_hold(home: &mut Core, id: CoreId, now: TurnTime) -> bool {
    home.hold.held.contains(id)
        || (!home.sessions.moves.is_enabled || home.shared.moves.load(id) < BUSY_LOAD)
            && home.hold.reachable().contains(id)
            && home.hold.try_acquire(CoreSet::from_iter([id]), now)
}

/// Prefetches the keys that a batch has on idle cores, in the stages of `Core::prefetch`.
pub(crate) fn prefetch(
    home: &mut Core,
    session: &Session,
    batch: &[DecodedRequest],
    now: TurnTime,
) {
    if batch.len() == 1
        || !applies(home, PipelineRole::Mixed)
        || !ExecutionPath::Hold.is_possible(home, session)
    {
        return;
    }
    let (db, mut keys) = (session.db, SmallVec::<_, BATCH_MAX>::new());
    let is_data = |request: &&DecodedRequest| {
        request.spec().is_some_and(|spec| matches!(spec.run, CommandRunner::Shard(_)))
    };
    for &DecodedRequest { key, owner, role, .. } in batch.iter().filter(is_data) {
        let keeps_core = preferred_path(home, role) == PreferredPath::Hold;
        if let Some(key) = key.filter(|_| keeps_core && owner != home.id) {
            if !try_hold(home, owner, now) {
                break;
            }
            keys.push((owner, key));
        }
    }
    if keys.is_empty() {
        return;
    }
    super::with_cores(home, |cores| {
        let shard = |id: CoreId| &cores[id.index()].as_ref().expect("it is held").engine.shard;
        let mut located = SmallVec::<_, BATCH_MAX>::new();
        located
            .extend(keys.iter().map(|&(id, key)| (shard(id), shard(id).prefetch_bucket(db, key))));
        located.iter().for_each(|(shard, at)| shard.prefetch_entries(db, *at));
        located.iter().for_each(|(shard, at)| _ = shard.prefetch_record(db, *at));
    });
}

/// Whether the size of its value shows that a command on a core that is held, or free, is short.
pub(super) fn is_short(
    home: &mut Core,
    spec: &CommandSpec,
    db: DbId,
    (owner, args): (CoreId, Args<'_>),
    now: TurnTime,
) -> bool {
    home.hold.load.serves_node
        && matches!(spec.run, CommandRunner::Shard(_))
        && (owner == home.id || try_hold(home, owner, now))
        && lending::is_short_on(core_at(home, owner), spec, db, args)
}

/// Whether a command can run on the core `to` now, which is then held.
fn is_ready(home: &mut Core, session: &Session, context: &RequestContext<'_>, to: CoreId) -> bool {
    applies(home, context.meta.role)
        && !session.replies.has_pending_effects()
        && context.args.bytes_len() <= sizes::DIRECT_BYTES_MAX.get()
        && (home.hold.ready.contains(to) || prepare(home, session, to, context.now))
}

/// Holds a core and checks it, once for consecutive commands.
fn prepare(home: &mut Core, session: &Session, to: CoreId, now: TurnTime) -> bool {
    let is_ready = !session.options.source.is_replayed()
        && ExecutionPath::Hold.is_possible(home, session)
        && try_hold(home, to, now)
        && direct::prepare_core(home, to, now) == CoreReadiness::Ready
        && !direct::awaits_unlock(home, to, session.conn);
    if is_ready {
        direct::enter_core(home, to, false, now);
        home.hold.ready.insert(to);
    }
    is_ready
}

/// Whether a command would wait for nothing on a held core, and is worth running there.
#[inline]
fn runs_at_once(core: &mut Core, context: &RequestContext<'_>) -> bool {
    let RequestMeta { spec, db, role, .. } = context.meta;
    // Without a stage, each commit is a write to the disk, which a message would share.
    let commits_cheaply =
        || core.engine.shard.stage().is_some() || !core.engine.gate.commits_need_file_io();
    core.engine.locks.is_empty()
        && (role == PipelineRole::Mixed
            || (commits_cheaply() || !spec.writes())
                && lending::is_short_on(core, spec, db, context.args))
        && (!tiering::is_active(core) || plan::is_command_ready(&core.engine.shard, context))
}

/// Runs a command on another core, for which the session has credit. Returns false if it must be
/// sent there.
#[inline]
pub(crate) fn run(
    home: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
    to: CoreId,
) -> bool {
    let was_holding = home.hold.is_holding();
    let has_run = is_ready(home, session, context, to) && execute(home, session, context, to);
    if !was_holding && preferred_path(home, context.meta.role) == PreferredPath::HoldOnce {
        super::release(home, context.now);
    }
    has_run
}

#[inline]
fn execute(
    home: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
    to: CoreId,
) -> bool {
    let (from, conn, mut reply) = (home.id, session.conn, std::mem::take(&mut home.reply_scratch));
    reply.clear();
    let core = core_at(home, to);
    if !runs_at_once(core, context) {
        home.reply_scratch = reply;
        return false;
    }
    let mut references = ReplyReferences::default();
    let executed = core.execute_referring((from, conn), context, &mut reply, &mut references);
    // The work of a holder does not make a core busy.
    core.hold.load.commands -= 1;
    if core.can_serve_blocked() {
        core.serve_ready_keys(context.now);
    }
    let is_applied = !context.meta.spec.writes()
        || core.engine.is_written(core.engine.shard.log_position())
        || core.engine.commit_now(context.now);
    let stays_ready = executed.is_ok() && !core.engine.gate.is_dirty(DurabilityLevel::Written);
    let mut position = executed.map(|executed| executed.durable_position);
    let deferred =
        position.iter_mut().flatten().find(|it| defers_replicas(context.meta.role, **it));
    let is_unreplicated = deferred.map(|it| it.replica_batch = 0).is_some();
    match position {
        Ok(Some(position)) if !core.engine.gate.watermarks().covers(position) => {
            let request = session.reserve_reply_slot(context.meta.spec);
            let id = RequestId::Reply { conn, request };
            match is_applied {
                true => session.replies.mark_applied(request),
                false => core.peers.report_when_applied(from, id, context.meta.role, position),
            }
            if references.is_empty() {
                session.turn.reply_bytes += reply.len();
                core.respond_when_durable(
                    from,
                    id,
                    0,
                    Some(position),
                    (&reply[..], is_unreplicated),
                );
            } else {
                let pieces = references.into_pieces(&reply, 0);
                session.turn.reply_bytes += pieces::total_len(&pieces);
                core.respond_in_pieces(from, id, 0, Some(position), (pieces, is_unreplicated));
            }
            home.peers.links[to.index()].expect_response(0);
            session.turn.gated_replies += 1;
        }
        Ok(_) => {
            let replicas = is_unreplicated.then_some(&mut home.engine.gate.replicas);
            let gate = replicas.and_then(|it| it.require_position(context.meta.durability));
            session.replies.write_encoded((&reply, references), gate);
        }
        Err(NoReply::Truncated) => home.handle_truncated_reply(session, false),
        Err(NoReply::Stalled | NoReply::NeedsOffload) => core.engine.shard.cancel_offload(),
    }
    collect_stream(home, to);
    if !stays_ready {
        home.hold.reset_ready();
    }
    if reply.capacity() <= sizes::DIRECT_BYTES_MAX.get() {
        home.reply_scratch = reply;
    }
    matches!(executed, Ok(_) | Err(NoReply::Truncated))
}
