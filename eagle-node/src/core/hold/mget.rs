//! `MGET` on the shards of held cores ([`super::direct`]). Its keys are read in their order,
//! straight into the reply, so there are no parts to build and no replies to merge
//! ([`super::split`]). `home` is the client's core, and the *footprint* has the keys' shards.

use eagle_resp::Reply;
use eagle_shard::{
    call::KeyRef,
    command::{MGET, multi_key},
};

use super::{
    core_at,
    direct::{self, TransactionFootprint},
};
use crate::{
    core::Core,
    engine::{
        durability::commit_gate::{DurabilityLevel, DurablePosition},
        execute::NoReply,
        request::{RequestContext, RequestMeta},
    },
};

/// Whether a command is an `MGET` that the cores of its keys need not know about. They must if they
/// track its keys, or if its reply waits for replicas or syncs.
pub(super) fn applies(home: &Core, meta: &RequestMeta) -> bool {
    std::ptr::eq(meta.spec, MGET)
        && !meta.tracks_reads
        && meta.source.is_client()
        && meta.durability == DurabilityLevel::Written
        && !home.engine.gate.replicas.is_on()
}

/// Appends the reply to `out`. Returns the position in this core's log that it waits for. The other
/// cores' data is written already, or is part of the same transaction.
///
/// # Errors
/// The reply is too long.
pub(super) fn run(
    home: &mut Core,
    context: &RequestContext<'_>,
    footprint: &TransactionFootprint,
    out: &mut Vec<u8>,
) -> Result<Option<DurablePosition>, NoReply> {
    let RequestContext { meta, args, now, .. } = *context;
    for id in footprint.cores().iter() {
        let core = direct::open(home, id, now);
        let options = core.engine.exec_options(&context.started());
        multi_key::begin_reads(&mut core.engine.shard, now.unix, options);
    }
    let mut reply =
        Reply::with_limit(out, meta.protocol, home.sessions.output_limit.bytes(meta.reply_use));
    let mut position = None;
    reply.array(footprint.keys().len());
    for (index, &(owner, hashed)) in (1..).zip(footprint.keys()) {
        let key = KeyRef { bytes: &args[index], hashed };
        if !multi_key::try_read_key(
            &mut core_at(home, owner).engine.shard,
            meta.db,
            key,
            &mut reply,
        ) {
            // The ordinary command has the side effects.
            let ranges = [args.range(0), args.range(index)];
            let meta = RequestMeta { first_key: Some(hashed), ..meta };
            let args = args.with_ranges(&ranges);
            let single = RequestContext { meta, args, reply_bytes_max: usize::MAX, now };
            position =
                direct::later(position, direct::call(home, owner, &single, &mut Vec::new())?);
            reply.null();
        }
        if reply.is_truncated() {
            return Err(NoReply::Truncated);
        }
    }
    if footprint.cores().contains(home.id) && home.engine.gate.may_hold_replies() {
        position = direct::later(position, home.engine.reply_durable_position(context, false));
    }
    Ok(position)
}
