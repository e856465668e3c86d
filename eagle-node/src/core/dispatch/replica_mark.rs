//! Dispatch of `#mark`, with which the link to the primary records its position in the same
//! transaction as a batch of commands ([`eagle_shard::persistence::replica_mark`]).

use eagle_resp::{Args, OwnedArgs};
use eagle_shard::persistence::replica_mark::SET_REPLICA_MARK;

use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::{DispatchFlow, RequestContext, RequestMeta},
    },
    origin::TurnTime,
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
