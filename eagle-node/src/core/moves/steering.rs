//! Feeds the placement policy with each connection's requests and each thread's load, and starts
//! the moves that it decides on.

use std::sync::atomic::Ordering::Relaxed;

use eagle_shard::spec::WorkBound;

use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::paths::ExecutionPath,
        transaction::{key_analysis::KeyScope, plan::TransactionPlan},
    },
    engine::request::{PipelineRole, RequestContext},
    origin::{CoreId, TurnTime},
    scheduling::{
        HostSize, load,
        path::{self, PreferredPath, WorkKind},
        placement::{self, NodeView, RequestReach},
    },
};

/// Records how much of the last `elapsed_us` microseconds a core's thread has worked, and has
/// waited for cores.
pub fn report_load(
    core: &mut Core,
    (busy_us, waited_us): (u64, u64),
    elapsed_us: u64,
    now: TurnTime,
) {
    let (before, shared) = (core.hold.load, &core.shared);
    // With more cores than CPUs, other threads use the CPU meanwhile.
    let waited_us = if before.host.has_own_cpus() { waited_us } else { 0 };
    let own = load::average(before.own, busy_us + waited_us, elapsed_us);
    if own != before.own {
        shared.moves.set_load(core.id, own);
    }
    shared.moves.set_pipelines(core.id, before.pipelines);
    let total = (0..core.cores).map(|id| u32::from(shared.moves.load(CoreId(id)))).sum();
    let may_gather = core.config.moves_connections && core.config.lends_cores;
    core.hold
        .load
        .update(own, total, || may_gather && shared.moves.gathering_core(core.id) == core.id);
    core.hold.load.total_pipelines = shared.moves.total_pipelines();
    if core.hold.load.is_busy != before.is_busy {
        shared.holds.set_busy(core.id, core.hold.load.is_busy);
    }
    if before.is_limited_by_conflicts() {
        shared.holds.hold_until_us.store(now.mono_us + load::CONFLICT_PAUSE_US, Relaxed);
    }
    core.hold.load.prefers_locks &= now.mono_us >= shared.holds.hold_until_us.load(Relaxed);
    core.sessions.moves.shed_budget = placement::shed_budget(own, core.sessions.open_count);
}

/// Counts a data command. `owner` is the core that has all its keys, if one has. Returns true if
/// the session has stopped, to run the command on another core.
#[inline]
pub(crate) fn observe_command(
    core: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
    owner: Option<CoreId>,
) -> bool {
    if !core.sessions.moves.is_enabled || context.meta.scope.is_locked() {
        return false;
    }
    if matches!(context.meta.spec.work, WorkBound::OffloadOnRequest)
        && context.args.bytes_len() > core.engine.shard.slice_limits.string_bytes
        && let Some(owner) = owner
    {
        return follow_payload(core, session, owner, context.now);
    }
    let reach = match (owner, context.meta.spec.route) {
        (Some(owner), _)
            if context.meta.role == PipelineRole::Mixed && !core.hold.load.host.is_large() =>
        {
            RequestReach::HeldShard(owner)
        }
        (Some(owner), _) => RequestReach::Shard(owner),
        (None, route) if route.is_multi_key() => RequestReach::Several,
        // It gains nothing on any core.
        _ => return false,
    };
    observe(core, session, reach, context.now)
}

/// Moves a session to the core that will offload its huge request. That takes over the input
/// buffer, whereas a message would copy it twice. It tries once, because a move may be cancelled.
#[cold]
fn follow_payload(core: &mut Core, session: &mut Session, owner: CoreId, now: TurnTime) -> bool {
    let moves = !session.placement.follows_payload
        && owner != core.id
        && core.ongoing.sharded_batch.is_none()
        && may_start(core, session);
    session.placement.follows_payload = moves;
    if moves {
        super::start(core, session, owner, now);
    }
    moves
}

fn may_start(core: &Core, session: &Session) -> bool {
    core.config.moves_connections
        && super::may_move(core, session)
        && !core.shared.moves.is_pinned(session.is_listener())
}

/// The same as [`observe`] for a transaction, unless it has no keys.
pub(crate) fn observe_transaction(
    core: &mut Core,
    session: &mut Session,
    plan: &TransactionPlan,
    now: TurnTime,
) -> bool {
    let is_shipped =
        || path::choose(&core.hold.load, WorkKind::OneShard, false) == PreferredPath::Ship;
    let reach = match (plan.scope(), plan.sole_core(core)) {
        _ if !core.sessions.moves.is_enabled => return false,
        (KeyScope::All, _) => RequestReach::AnyKey,
        (KeyScope::Declared, _) if plan.keys().is_empty() => return false,
        (KeyScope::Declared, Some(id)) if !is_shipped() => RequestReach::HeldShard(id),
        (_, id) => id.map_or(RequestReach::Several, RequestReach::Shard),
    };
    observe(core, session, reach, now)
}

/// Counts a request before it starts. Returns true if the session has stopped, to run the request
/// on another core.
#[inline]
pub(crate) fn observe(
    core: &mut Core,
    session: &mut Session,
    reach: RequestReach,
    now: TurnTime,
) -> bool {
    let is_due = session.placement.record(reach)
        || session.placement.uses_shard(core.id) && core.sessions.moves.shed_budget > 0;
    is_due && end_window(core, session, now)
}

#[cold]
fn end_window(core: &mut Core, session: &mut Session, now: TurnTime) -> bool {
    if core.ongoing.sharded_batch.is_some() || !session.watched_keys.is_empty() {
        // Its earlier commands have yet to be sent, or its `EXEC` to run. A later request decides.
        return false;
    }
    if !may_start(core, session) {
        session.placement.skip();
        return false;
    }
    let may_hold = ExecutionPath::Hold.is_possible(core, session);
    let random = CoreId(core.rng.u16(..core.cores.min(core.hold.load.host.cpus)));
    let pipelines = core.hold.load.pipelines_with(session.placement.pipeline_report);
    let node = CoreView { core, may_hold, pipelines, random };
    let Some(decision) = session.placement.decide(&node, now.mono_us) else { return false };
    core.sessions.moves.shed_budget -= usize::from(decision.is_shed);
    super::start(core, session, decision.to, now);
    true
}

/// The node as one of its cores sees it.
struct CoreView<'a> {
    core: &'a Core,
    may_hold: bool,
    pipelines: Option<u32>,
    random: CoreId,
}

impl NodeView for CoreView<'_> {
    fn home(&self) -> CoreId {
        self.core.id
    }

    fn host(&self) -> HostSize {
        self.core.hold.load.host
    }

    fn load(&self, id: CoreId) -> u8 {
        self.core.shared.moves.load(id)
    }

    fn gathering_core(&self) -> Option<CoreId> {
        self.may_hold.then(|| self.core.shared.moves.gathering_core(self.core.id))
    }

    fn pipelines(&self) -> Option<u32> {
        self.pipelines
    }

    fn shed_candidate(&self) -> Option<CoreId> {
        (self.core.sessions.moves.shed_budget > 0).then_some(self.random)
    }
}
