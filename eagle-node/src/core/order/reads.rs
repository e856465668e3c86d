//! The reads of a pipeline run on their shards in parallel, and are *checked*.
//!
//! ```text
//!  GET a ──────────▶ a is unchanged since it was sent: it took effect then
//!   GET b ─────────────▶ b has changed: it takes effect now, and the later reads are discarded
//!    GET c ─▶ discarded          └─▶ GET c is repeated, and then the reads on the next shard
//! ```
//!
//! A repeated read is only sent again, so it is counted and monitored once. No other data command
//! of the connection starts until its reads have taken effect.

use eagle_shard::spec::{CommandFlags, CommandRunner, CommandSpec};

use crate::{
    core::{Core, connection::Session, rpc::message::OrderNotice},
    engine::request::{RequestContext, RequestId, RequestKind},
    origin::CoreId,
};

/// Whether a command can be repeated, because it only reads.
#[inline]
pub(super) fn is_read(spec: &CommandSpec) -> bool {
    spec.flags.contains(CommandFlags::READONLY) && matches!(spec.run, CommandRunner::Shard(_))
}

/// A count of changes that a shard has reached already.
#[inline]
pub(super) fn change_count(core: &Core, shard: CoreId) -> u32 {
    match shard == core.id {
        true => core.engine.shard.change_counter.count(),
        false => core.shared.change_counts(core.cores)[shard.index()].get(),
    }
}

/// Checks a request that this core has just executed, before it responds.
#[inline]
pub(crate) fn check(core: &mut Core, from: CoreId, id: RequestId, context: &RequestContext<'_>) {
    if let Some(since) = context.meta.unchanged_since
        && core.engine.shard.change_counter.has_changed(context.key_hashes(core.hash_seed), since)
    {
        core.peers.links[from.index()]
            .outbox
            .growing()
            .order_notices
            .push((id, OrderNotice::KeyChanged));
    }
}

/// Repeats the first discarded reads, up to the next change of shard.
#[cold]
pub(super) fn repeat(core: &mut Core, session: &mut Session) {
    session.order.has_only_reads = false;
    let (conn, reads) = (session.conn, session.order.reads.as_mut().expect("some are discarded"));
    for (request, shard, context) in reads.take_next_discarded() {
        let id = RequestId::Reply { conn, request };
        core.send_request(shard, id, conn, RequestKind::Run, &context);
        core.metrics.stats.pipeline_repeated_reads += 1;
    }
}
