//! Shipping: a script or an `EXEC` whose keys are all on one shard travels to that shard's core as
//! one request. It is pipelined like a `GET`, and such transactions run on all cores in parallel.
//!
//! ```text
//!  client's core   checks ─▶ request ─────────────────────────────────────────────▶ reply
//!  keys' core                   └─▶ waits for locked keys ─▶ runs in a proxy session ─┘
//! ```
//!
//! The request is an ordinary one ([`RequestKind::Run`]), so it has the same order, credit, slot
//! check and durability as a command. Its arguments are those of `EVAL`. For `EXEC`, the queued
//! requests take the place of the script. `proxy` is the other side.
//!
//! Only transactions whose commands each run in one step on their keys are shipped, so that the
//! keys' core needs no other core and nothing of the client's session. If the client's core could
//! also hold that core, `choose_path` decides. `home` is the client's core.

pub(crate) mod proxy;

use std::sync::{Arc, LazyLock};

use eagle_resp::Args;
use eagle_shard::spec::{CommandFlags, CommandSpec};

use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::DispatchFlow,
        hold::{self},
        metrics::errors::ReplyOrigin,
        order,
        transaction::plan::TransactionPlan,
    },
    engine::request::{
        CoreUser, PeerRequest, PipelineRole, RequestId, RequestKind, RequestMeta,
        ShippedTransaction, ShippedWork,
    },
    origin::{CoreId, TurnTime},
    table::{self, CommandRow},
};

/// Whether a session must wait for its earlier commands, or until fewer requests
/// are in flight to the target. If so, stops it.
pub(super) fn must_wait(
    home: &mut Core,
    session: &mut Session,
    target: CoreId,
    now: TurnTime,
) -> bool {
    !hold::batch::commit(home, session, now)
        || order::applies(home, session) && order::waits(home, session, Some(target), true, now)
        || !home.has_credit(target, session)
}

/// The spec of a shipped request. It copies the spec of the client's command, and takes its key
/// positions from `EVAL`. It has the write flag if the transaction may write.
fn request_spec(row: &'static CommandRow, writes: bool) -> &'static CommandSpec {
    static SPECS: LazyLock<Vec<CommandSpec>> = LazyLock::new(|| {
        let variant = |(name, flags): (&str, CommandFlags)| {
            let (spec, keys) = (table::spec_by_name(name), table::spec_by_name("eval").keys);
            CommandSpec { flags: spec.flags | flags, keys, ..*spec }
        };
        let writers = ["evalsha", "eval", "fcall", "exec"].map(|name| (name, CommandFlags::WRITE));
        writers.into_iter().chain([("exec", CommandFlags::empty())]).map(variant).collect()
    });
    let is_match = |spec: &&CommandSpec| spec.writes() == writes && spec.name == row.spec.name;
    SPECS.iter().find(is_match).unwrap_or(row.spec)
}

/// Sends a transaction to its target, for which the session has credit.
pub(super) fn send(
    home: &mut Core,
    session: &mut Session,
    plan: &TransactionPlan,
    (row, args, work): (&'static CommandRow, Args<'_>, ShippedWork),
    now: TurnTime,
) -> DispatchFlow {
    let (target, first_key) = plan.keys()[0];
    let spec = request_spec(row, plan.writes());
    let meta = RequestMeta {
        first_key: Some(first_key),
        no_touch: session.options.no_touch,
        durability: home.engine.durability_level(session.options.durability),
        slot_check: session.slot_check,
        role: if session.order.is_pipelining {
            PipelineRole::Uniform
        } else {
            PipelineRole::Single
        },
        user_id: session.access.user_id,
        config_version: home.config_version,
        write_estimate: plan.write_size_on(target),
        ..RequestMeta::plain(spec, session.db, session.protocol)
    };
    let last_user = &mut home.ongoing.proxies.shipped_user;
    last_user.take_if(|user| !Arc::ptr_eq(&user.0, &session.user));
    let shipped = Some(Arc::new(ShippedTransaction {
        row,
        work,
        user: Arc::clone(last_user.get_or_insert_with(|| Arc::new(CoreUser(session.user.clone())))),
        client_id: session.id,
        client_name: session.identity.name.clone(),
        peer: session.peer.clone(),
    }));
    let (conn, kind) = (session.conn, RequestKind::Run);
    // The other core counts its errors.
    session.replies.origin = ReplyOrigin::Counted;
    let request_id = RequestId::Reply { conn, request: session.reserve_reply_slot(spec) };
    let link = &mut home.peers.links[target.index()];
    link.expect_response(args.bytes_len());
    let context = meta.with_args(args, now);
    if target != home.id {
        link.outbox.add_request(request_id, conn, kind, &context);
        link.outbox.growing().requests.last_mut().expect("it was added").shipped = shipped;
        home.metrics.stats.shipped_transactions += 1;
        return DispatchFlow::Next;
    }
    // It is served at once, because the session's next commands for this shard run at once too.
    hold::release(home, now);
    let request = PeerRequest { shipped, ..PeerRequest::new(request_id, conn, kind, &context) };
    home.serve_request(home.id, &request, args, now);
    home.end_peer_sample(home.id, &request, args, [args.bytes_len(), 0]);
    DispatchFlow::Next
}
