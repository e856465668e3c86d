//! Feeds the placement policy with each connection's requests and each thread's load, and starts
//! the moves that it decides on.

use eagle_shard::spec::WorkBound;

use super::placement::{NodeView, RequestReach, SATURATED_LOAD};
use crate::{
    core::{
        Core, connection::Session, dispatch::paths::ExecutionPath, hold,
        transaction::key_analysis::KeyScope,
    },
    engine::request::{PipelineRole, RequestContext},
    origin::{CoreId, TurnTime},
};

/// The load is a moving average over about this many microseconds.
const LOAD_HORIZON_US: u64 = 40_000;
/// A saturated thread sheds up to one in this many of its connections for each load report.
const SHED_DIVISOR: usize = 16;

/// With fewer clients than this for each core, a thread has too few requests to batch them.
const BATCHING_CLIENTS_PER_CORE: usize = 4;

/// Records that a core's thread was busy for `busy_us` of the last `elapsed_us` microseconds.
pub fn report_load(core: &mut Core, busy_us: u64, elapsed_us: u64) {
    let percent = (100 * busy_us / elapsed_us.max(1)).min(100);
    let (before, weight) = (core.shared.moves.load(core.id), elapsed_us.min(LOAD_HORIZON_US));
    let sum = percent * weight + u64::from(before) * (LOAD_HORIZON_US - weight);
    let load = (sum / LOAD_HORIZON_US) as u8;
    if load != before {
        core.shared.moves.set_load(core.id, load);
    }
    let loads = (0..core.cores).map(|id| u32::from(core.shared.moves.load(CoreId(id))));
    core.hold.node_load = loads.sum();
    core.hold.load.serves_node = core.config.moves_connections
        && core.config.lends_cores
        && !hold::policy::spreads_pipelines(core)
        && gathering_core(core) == core.id
        && (load < SATURATED_LOAD || core.sessions.moves.cpus == 1);
    // A single connection would only saturate another thread.
    let others = core.sessions.open_count.saturating_sub(1);
    core.sessions.moves.shed_budget =
        if load >= SATURATED_LOAD { others.div_ceil(SHED_DIVISOR) } else { 0 };
}

/// The gathering core is also a batching core, so that its connections stay when the load rises.
fn gathering_core(core: &Core) -> CoreId {
    core.shared.moves.gathering_core(CoreId(core.id.0 % core.sessions.moves.cpus.max(1)))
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
            if context.meta.role == PipelineRole::Mixed
                && !hold::policy::spreads_pipelines(core) =>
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

/// The shards that a script or an `EXEC` with these declared keys needs. `None` if it has no keys,
/// or connections never move.
pub(crate) fn reach_of_transaction<'k>(
    core: &Core,
    (scope, is_script): (KeyScope, bool),
    keys: impl Iterator<Item = &'k [u8]>,
    now: TurnTime,
) -> Option<RequestReach> {
    let mut owners = keys.map(|key| core.colocation.shard_of_key(key));
    match scope {
        _ if !core.sessions.moves.is_enabled => None,
        KeyScope::All => Some(RequestReach::AnyKey),
        KeyScope::HashTag(slot) => Some(RequestReach::Shard(core.colocation.shard_of_slot(slot))),
        KeyScope::Declared => {
            let first = owners.next()?;
            Some(if !owners.all(|owner| owner == first) {
                RequestReach::Several
            } else if hold::policy::gains_from_parallelism(core, is_script, now) {
                RequestReach::Shard(first)
            } else {
                RequestReach::HeldShard(first)
            })
        }
    }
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
    session.placement.record(reach) && end_window(core, session, now)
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
    let random = CoreId(core.rng.u16(..core.cores.min(core.sessions.moves.cpus)));
    let node = CoreView { core, may_hold, random };
    let Some(decision) = session.placement.decide(&node, now.mono_us) else { return false };
    core.sessions.moves.shed_budget -= usize::from(decision.is_shed);
    super::start(core, session, decision.to, now);
    true
}

/// The node as one of its cores sees it.
struct CoreView<'a> {
    core: &'a Core,
    may_hold: bool,
    random: CoreId,
}

impl NodeView for CoreView<'_> {
    fn home(&self) -> CoreId {
        self.core.id
    }

    fn cores(&self) -> u16 {
        self.core.cores
    }

    fn cpus(&self) -> u16 {
        self.core.sessions.moves.cpus
    }

    fn load(&self, id: CoreId) -> u8 {
        self.core.shared.moves.load(id)
    }

    fn gathering_core(&self) -> Option<CoreId> {
        self.may_hold.then(|| gathering_core(self.core))
    }

    fn batching_core(&self) -> Option<CoreId> {
        let (core, cpus) = (self.core, self.core.sessions.moves.cpus);
        let has_many_clients =
            core.shared.client_count() >= BATCHING_CLIENTS_PER_CORE * usize::from(core.cores);
        (core.id.0 >= cpus && has_many_clients).then(|| CoreId(core.id.0 % cpus))
    }

    fn shed_candidate(&self) -> Option<CoreId> {
        (self.core.sessions.moves.shed_budget > 0).then_some(self.random)
    }
}
