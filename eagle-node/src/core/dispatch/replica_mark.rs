//! Dispatch of `#mark`, with which the link to the primary records its position in the same
//! transaction as a batch of commands ([`eagle_shard::persistence::replica_mark`]).
//!
//! A transaction commits even if one of its commands fails, and the process may die before the link
//! has read that error. So the mark waits for all replies, and records whether any was an error.

use eagle_resp::{Args, OwnedArgs};
use eagle_shard::persistence::replica_mark::SET_REPLICA_MARK;

use crate::{
    core::{
        Core,
        connection::{Session, StopReason},
        dispatch::context::{DispatchFlow, RequestContext, RequestMeta},
    },
    origin::TurnTime,
    shared::cluster::pool_positions::MARK_AFTER_ERROR,
};

/// Queues `#mark mark` for `EXEC` as `#mark key mark`, or runs that. The key belongs to this core,
/// so each transaction of the connection writes to this shard, whose log keeps them in order.
#[cold]
pub(super) fn dispatch(
    core: &mut Core,
    session: &mut Session,
    args: Args<'_>,
    now: TurnTime,
) -> DispatchFlow {
    if session.is_queueing_multi() && args.len() == 2 {
        // A hash tag overrides the colocation patterns.
        let mut keys = (0..=u16::MAX).map(u16::to_be_bytes).map(|tag| [b'{', tag[0], tag[1], b'}']);
        if let Some(key) = keys.find(|key| core.owning_core(&core.hash_key(key)) == core.id) {
            let args: OwnedArgs = [&args[0], &key[..], &args[1]].into_iter().collect();
            return core.queue_request(session, &SET_REPLICA_MARK, args.as_args());
        }
    } else if session.is_executing_exec_queue() {
        if session.has_other_pending_replies() {
            session.stop_reason = StopReason::AwaitsReplies;
            return DispatchFlow::Wait;
        }
        // The link has checked the replies of all batches but this one and the one before it.
        let flagged = session.replies.rotate_errors().then(|| with_error_flag(args));
        let args = flagged.as_ref().map_or(args, OwnedArgs::as_args);
        let meta = RequestMeta {
            is_replayed: true,
            in_transaction: true,
            durability: core.durability.durability_level(session.options.durability),
            ..RequestMeta::plain(&SET_REPLICA_MARK, session.db, session.protocol)
        };
        let context = RequestContext { meta, args, reply_bytes_max: usize::MAX, now };
        return core.run_data_command(session, context, core.id);
    }
    core.reply_with_error_line(session, None, b"ERR A mark belongs in a transaction")
}

fn with_error_flag(args: Args<'_>) -> OwnedArgs {
    let mut mark = args[2].to_vec();
    mark.last_mut().into_iter().for_each(|last| *last |= MARK_AFTER_ERROR);
    [&args[0], &args[1], &mark].into_iter().collect()
}
