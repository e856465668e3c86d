//! Pipeline order: a connection's commands take effect in the order in which they were sent.
//!
//! **A command starts when the earlier ones are *applied*, or are queued on its only shard.**
//! Applied means executed, handed to the replication stream, and safe from a process crash. A
//! response proves that. A pipeline shares its waits for syncs and for replicas
//! ([`super::rpc::gated`]). A waiting connection holds no locks.
//!
//! | these commands do not wait | because |
//! | --- | --- |
//! | reads after reads | they are checked, and repeated if their order mattered ([`reads`]) |
//! | those on idle cores | the client's thread runs them at once ([`super::hold::pipeline`]) |
//! | a *run* of one write command, with `pipeline-order runs` | a bulk load needs no order |
//! | those within a transaction | nobody sees a part of it |
//! | replayed ones | a batch of the stream is a transaction, and imported keys are not served yet |

pub(crate) mod reads;
pub(crate) mod state;

use std::ptr;

use eagle_pmem::LogPosition;
use eagle_shard::spec::CommandSpec;

use self::state::AllowedOverlap;
use crate::{
    config::PipelineOrder,
    core::{
        Core,
        connection::{CloseState, Session, StopReason},
        dispatch::context::DecodedRequest,
        hold::batch,
        rpc::message::OrderNotice,
    },
    engine::{
        durability::commit_gate::{DurabilityLevel, DurablePosition},
        request::{PipelineRole, RequestContext, RequestId},
    },
    origin::{ConnId, CoreId, TurnTime},
};

/// The minimum length of a run.
const RUN_MIN: usize = 8;

/// Whether the rule applies to a session's next command.
#[inline]
pub(crate) fn applies(core: &Core, session: &Session) -> bool {
    core.cores > 1
        && core.config.pipeline_order != PipelineOrder::Shard
        && !session.keys_are_locked()
        && !session.options.source.is_replayed()
}

/// Gives the requests of a batch their roles. Returns whether it is mixed.
pub(crate) fn assign_roles(
    core: &Core,
    session: &mut Session,
    batch: &mut [DecodedRequest],
) -> bool {
    session.order.is_pipelining |= batch.len() > 1;
    if !session.order.is_pipelining {
        return false;
    }
    let (mut first_owner, mut has_other_owner) = (None, false);
    let (mut has_writes, mut groups) = (false, 0);
    // Only requests that were received together, or are still in flight, form a run. Otherwise a
    // client that repeats `SET data; SET ready` would have one.
    let mut may_continue = session.replies.has_pending_effects();
    let address = |request: &DecodedRequest| request.spec().map(ptr::from_ref);
    for same in batch.chunk_by_mut(|first, second| address(first) == address(second)) {
        let may_continue = std::mem::take(&mut may_continue);
        let Some(spec) = same[0].spec().filter(|_| same[0].key.is_some()) else { continue };
        let is_run = spec.writes()
            && core.config.pipeline_order == PipelineOrder::Runs
            && (same.len() >= RUN_MIN || may_continue && session.continues_run(spec));
        let owner = *first_owner.get_or_insert(same[0].owner);
        has_other_owner |= same.iter().any(|request| request.owner != owner);
        has_writes |= !reads::is_read(spec);
        groups += if is_run { 1 } else { same.len() };
        let role = if is_run { PipelineRole::Run } else { PipelineRole::Uniform };
        same.iter_mut().for_each(|request| request.role = role);
    }
    let is_mixed = has_other_owner && has_writes && groups > 1;
    if is_mixed {
        let others = batch.iter_mut().filter(|request| request.role == PipelineRole::Uniform);
        others.for_each(|request| request.role = PipelineRole::Mixed);
    }
    is_mixed
}

impl Session {
    fn continues_run(&self, spec: &CommandSpec) -> bool {
        self.order.overlap == AllowedOverlap::Run
            && self.activity.last_command.is_some_and(|last| ptr::eq(last, spec))
    }
}

/// Whether a data command must wait. If so, stops the session. `shard` is the one on which it runs
/// in one step, if there is one.
#[inline]
pub(crate) fn command_waits(
    core: &mut Core,
    session: &mut Session,
    RequestContext { meta, now, .. }: &mut RequestContext<'_>,
    shard: Option<CoreId>,
) -> bool {
    let overlap = match meta.role {
        _ if shard.is_none() => AllowedOverlap::Nothing,
        PipelineRole::Run => AllowedOverlap::Run,
        PipelineRole::Uniform | PipelineRole::Mixed
            if reads::is_read(meta.spec) && !session.replies.is_muted() =>
        {
            AllowedOverlap::Reads
        }
        _ => AllowedOverlap::Nothing,
    };
    let joins = match overlap {
        AllowedOverlap::Run => session.continues_run(meta.spec),
        AllowedOverlap::Reads => session.order.accepts_read(),
        AllowedOverlap::Nothing => false,
    };
    if joins {
        session.order.shard = shard.filter(|_| session.order.shard == shard);
    } else {
        // The rest of a run must not overtake what its first write is queued behind.
        let queue = shard.filter(|_| overlap != AllowedOverlap::Run);
        if waits(core, session, queue, meta.spec.writes(), *now) {
            return true;
        }
        session.order.shard = shard;
        if !session.replies.has_pending_effects() {
            session.order.overlap = overlap;
        }
    }
    if let Some(shard) = shard.filter(|_| session.order.overlap == AllowedOverlap::Reads) {
        meta.unchanged_since = Some(reads::change_count(core, shard));
    }
    false
}

/// Whether a command or transaction that overlaps with no other must wait. If so, stops the
/// session. `shard` is its only one, if that is known.
#[inline]
pub(crate) fn waits(
    core: &mut Core,
    session: &mut Session,
    shard: Option<CoreId>,
    writes: bool,
    now: TurnTime,
) -> bool {
    if session.replies.has_pending_effects() && (shard.is_none() || shard != session.order.shard) {
        return stop(core, session);
    }
    (session.order.shard, session.order.overlap) = (shard, AllowedOverlap::Nothing);
    // A read of several shards may open a batch, which later writes join.
    shard.is_none_or(|shard| writes && shard != core.id)
        && waits_for_local_writes(core, session, now)
}

/// Commits the session's writes on its own core, so that no later write survives a crash without
/// them. Returns true, and stops the session, if that takes a write to the disk.
#[inline]
pub(crate) fn waits_for_local_writes(
    core: &mut Core,
    session: &mut Session,
    now: TurnTime,
) -> bool {
    // Those within an open batch are committed with it.
    if core.engine.is_written(session.order.local_writes_end)
        || !applies(core, session)
        || batch::is_open(core)
        || core.engine.commit_now(now)
    {
        return false;
    }
    let (conn, engine) = (session.conn, &mut core.engine);
    if engine.gate.has_failed() {
        // Their replies are never sent either.
        session.close_state = CloseState::Immediate;
        return true;
    }
    // The core responds to itself once they are written.
    let id = RequestId::Reply { conn, request: session.replies.reserve_empty_slot() };
    let written = DurablePosition::new(engine.shard.log_position(), DurabilityLevel::Written);
    engine.storage.request_durability(written, engine.gate.watermarks());
    core.peers.links[core.id.index()].expect_response(0);
    core.respond_when_durable(core.id, id, 0, Some(written), (vec![], false));
    (session.order.shard, session.order.local_writes_end) = Default::default();
    stop(core, session)
}

/// Stops a session until its commands so far are applied. Returns true.
pub(crate) fn stop(core: &mut Core, session: &mut Session) -> bool {
    core.metrics.stats.pipeline_order_waits += 1;
    (session.stop_reason, session.order.is_pipelining) = (StopReason::AwaitsOrder, true);
    true
}

/// Records a data command that has started, also within a transaction. `log_start` is where this
/// core's log ended before it.
#[inline]
pub(crate) fn on_started(
    core: &mut Core,
    session: &mut Session,
    context: &RequestContext<'_>,
    shard: Option<CoreId>,
    log_start: LogPosition,
) {
    if context.meta.scope.is_locked() {
        session.order.overlap = AllowedOverlap::Nothing;
    }
    if let Some(shard) = shard.filter(|_| context.meta.unchanged_since.is_some()) {
        if session.replies.has_pending_effects() {
            let reads = session.order.reads.get_or_insert_with(|| core.sessions.spare_reads.take());
            reads.push(session.replies.last_request(), shard, context);
        }
    } else if context.meta.spec.writes() && core.engine.shard.log_position() != log_start {
        session.order.local_writes_end = core.engine.shard.log_position();
    }
}

/// Handles a notice about a request whose response has yet to be handled.
pub(crate) fn on_notice(core: &mut Core, id: RequestId, notice: OrderNotice) {
    let RequestId::Reply { conn, request } = id else { return };
    let Some(session) = core.sessions.all.get_mut(conn) else { return };
    match (notice, &mut session.order.reads) {
        (_, Some(reads)) if reads.is_discarded(request) => {}
        (OrderNotice::KeyChanged, Some(reads)) => {
            reads.discard_after(request, &mut session.replies);
        }
        (OrderNotice::KeyChanged, None) => {}
        (OrderNotice::HasError, _) => session.replies.record_inner_error(),
        (OrderNotice::Applied, _) => {
            session.replies.mark_applied(request);
            advance(core, conn);
        }
    }
}

/// Continues a pipeline after one of its commands has been applied.
#[inline]
pub(crate) fn advance(core: &mut Core, conn: ConnId) {
    let Some(session) = core.sessions.all.get_mut(conn) else { return };
    if !session.replies.has_pending_effects() {
        session.order.reads.take().into_iter().for_each(|it| core.sessions.spare_reads.recycle(it));
        if session.stop_reason == StopReason::AwaitsOrder {
            core.sessions.resume_session(conn, StopReason::AwaitsOrder);
        }
    } else if session.order.reads.as_ref().is_some_and(|reads| reads.may_repeat(&session.replies)) {
        core.update_session(conn, reads::repeat);
    }
}
