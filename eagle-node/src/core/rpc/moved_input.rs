//! A long request goes to its shard in the buffer that has received it, without a copy.
//!
//! That buffer is borrowed while its requests run. So the request takes its place in the outbox at
//! once, and the buffer follows when the run has ended. No message of this core leaves in between.

use eagle_pmem::test_hooks::sizes;

use super::link::{MANY_ARGS, weighted_args};
use crate::{
    core::{Core, rpc::outbox::MovedInput},
    engine::request::{RequestContext, RequestId},
    origin::{ConnId, CoreId},
};

impl MovedInput {
    /// Offers a buffer with this capacity, if it may have a long request.
    #[inline]
    pub(crate) fn offer(bytes: &[u8], capacity: usize) -> Option<Self> {
        let end = bytes.as_ptr_range().end.addr();
        (bytes.len() >= sizes::MOVED_REQUEST_BYTES_MIN.get())
            .then_some(Self::Offered { end, capacity })
    }
}

/// Sends a command that runs by itself, if it is the last in the offered buffer. It must also fill
/// half of that, because credit counts only its arguments. Returns whether it was sent.
#[inline(never)]
pub(crate) fn try_send(
    core: &mut Core,
    to: CoreId,
    (request_id, conn): (RequestId, ConnId),
    context: &RequestContext<'_>,
) -> bool {
    let Some(MovedInput::Offered { end, capacity }) = core.ongoing.moved_input else {
        return false;
    };
    let args = context.args;
    let is_last = args[args.len() - 1].as_ptr_range().end.addr() + "\r\n".len() == end;
    let is_free = is_last && core.ongoing.offload_args_in_input.is_none();
    if !is_free || 2 * args.bytes_len() < capacity || weighted_args(context) > MANY_ARGS {
        return false;
    }
    let link = &mut core.peers.links[to.index()];
    link.expect_response(args.bytes_len());
    link.outbox.growing().add_moved_request(request_id, conn, context);
    core.ongoing.moved_input = Some(MovedInput::Promised(to));
    true
}
