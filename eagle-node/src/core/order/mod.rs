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
//! | those within a transaction | nobody sees a part of it |
//! | replayed ones | a batch of the stream is a transaction, and imported keys are not served yet |

pub(crate) mod reads;
pub(crate) mod state;

use eagle_pmem::{LogPosition, test_hooks::sizes};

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
    session: &mut Session,
    batch: &mut [DecodedRequest],
    cores: u16,
) -> bool {
    session.order.is_pipelining |= batch.len() > 1;
    if !session.order.is_pipelining {
        return false;
    }
    let (mut first_owner, mut has_other_owner, mut writes) = (None, false, 0);
    for request in batch.iter().filter(|request| request.key.is_some()) {
        has_other_owner |= *first_owner.get_or_insert(request.owner) != request.owner;
        writes += usize::from(request.spec().is_some_and(|spec| !reads::is_read(spec)));
    }
    let is_mixed = has_other_owner && writes > 0;
    session.order.has_many_writes =
        is_mixed && writes >= sizes::BATCHED_WRITES_PER_CORE.get() * usize::from(cores);
    let role = if is_mixed { PipelineRole::Mixed } else { PipelineRole::Uniform };
    batch.iter_mut().filter(|it| it.key.is_some()).for_each(|request| request.role = role);
    is_mixed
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
    let may_overlap = shard.is_some()
        && meta.role != PipelineRole::Single
        && reads::is_read(meta.spec)
        && !session.replies.is_muted();
    if may_overlap && session.order.accepts_read() {
        session.order.shard = shard.filter(|_| session.order.shard == shard);
    } else if waits(core, session, shard, meta.spec.writes(), *now) {
        return true;
    } else {
        session.order.has_only_reads = may_overlap && !session.replies.has_pending_effects();
    }
    if let Some(shard) = shard.filter(|_| session.order.has_only_reads) {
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
    (session.order.shard, session.order.has_only_reads) = (shard, false);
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
        session.order.has_only_reads = false;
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
