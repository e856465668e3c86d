//! The parts of a [stream batch](super::stream_batch), which its shards decode and run in parallel.
//!
//! Forwarding a command costs about as much as executing it. So the link groups independent
//! commands by shard, and the batch's core sends each group as one request. The response has the
//! replies of all its commands. The list of parts is only a hint: without it, the same commands run
//! one by one.

use std::{collections::VecDeque, ops::Range};

use eagle_pmem::test_hooks::sizes;
use eagle_resp::{Args, ArgsBatch, Decoder, OwnedArgs, Reply, ReplyReferences};
use eagle_shard::{
    command::DEL,
    spec::{CommandRoute, CommandRunner, CommandSpec, MultiKeyPlan},
};
use smallvec::SmallVec;

use crate::{
    core::{
        BATCH_MAX, Core,
        connection::{Session, replayed_limits},
        dispatch::context::DecodedRequest,
        hold::direct::later,
        metrics::errors::ReplyOrigin,
        rpc::message::OrderNotice,
    },
    engine::{
        execute::ExecOutcome,
        request::{PeerRequest, PipelineRole, RequestContext, RequestId, RequestKind, RequestMeta},
    },
    origin::{CoreId, TurnTime},
    table::{self, FoundCommand},
};

/// Whether a command uses only the key in its first argument, so that it commutes with those of
/// other shards. `has_more_args`: something follows that key.
#[inline]
pub(crate) fn is_independent(spec: &CommandSpec, has_more_args: impl FnOnce() -> bool) -> bool {
    matches!(spec.run, CommandRunner::Shard(_))
        && spec.writes()
        && spec.links.is_none()
        && spec.keys.first().is_some_and(|keys| keys.first == 1)
        && match spec.route {
            CommandRoute::Keys(MultiKeyPlan::Single) => true,
            CommandRoute::Split(_) => !has_more_args(),
            _ => false,
        }
}

/// The ranges of a batch's requests that are independent commands of one shard, in order.
#[derive(Debug, Default)]
pub(crate) struct PartList(VecDeque<(CoreId, Range<usize>)>);

impl PartList {
    /// Adds a request, if it is meant for a part.
    #[inline]
    pub(crate) fn add(&mut self, shard: Option<CoreId>, request: Range<usize>) {
        let Some(shard) = shard.filter(|_| !request.is_empty()) else { return };
        match self.0.back_mut() {
            Some((id, part))
                if *id == shard
                    && part.end == request.start
                    && part.len() < sizes::BATCH_PART_BYTES.get() =>
            {
                part.end = request.end;
            }
            _ => self.0.push_back((shard, request)),
        }
    }

    /// The argument of `#batch`, which never leaves the process.
    pub(super) fn encode(&self) -> Vec<u8> {
        let numbers = self.0.iter().flat_map(|(id, part)| [id.index(), part.start, part.end]);
        numbers.flat_map(usize::to_ne_bytes).collect()
    }

    pub(super) fn decode(bytes: &[u8]) -> Self {
        let parts =
            bytes.as_chunks().0.as_chunks().0.iter().map(|part| part.map(usize::from_ne_bytes));
        Self(parts.map(|[id, start, end]| (CoreId(id as u16), start..end)).collect())
    }
}

/// Sends the parts that begin at offset `from` of the session's batch. Returns the range of the
/// requests that it must dispatch itself next.
pub(super) fn forward(
    home: &mut Core,
    session: &mut Session,
    (requests, mut from): (&[u8], usize),
    now: TurnTime,
) -> Range<usize> {
    while let Some(batch) = &mut session.transaction
        && let Some((to, part)) = batch.parts.0.front().cloned()
    {
        let is_sent = may_forward(home, to);
        if is_sent && part.start > from {
            return from..part.start;
        }
        batch.parts.0.pop_front();
        if is_sent {
            from = part.end;
            send(home, session, to, &requests[part], now);
        }
    }
    from..requests.len()
}

/// A part cannot wait for the disk, and this core does not see its commands.
fn may_forward(home: &Core, to: CoreId) -> bool {
    !home.hold.in_transaction()
        && !home.config.tiering
        && home.shared.shards_in_memory.load().contains(to)
        && !home.metrics.monitor.has_monitors()
}

fn send(home: &mut Core, session: &mut Session, to: CoreId, requests: &[u8], now: TurnTime) {
    let (row, conn) = (table::row(DEL), session.conn);
    let request = DecodedRequest {
        lookup: FoundCommand::Command(row),
        key: None,
        owner: to,
        role: PipelineRole::Single,
    };
    let args: OwnedArgs = [requests].into_iter().collect();
    let context = home.request_meta(session, row, request, now).with_args(args.as_args(), now);
    session.replies.origin = ReplyOrigin::Counted;
    let id = RequestId::Reply { conn, request: session.reserve_reply_slot(DEL) };
    home.enlist_shard(to, conn);
    home.send_request(to, id, conn, RequestKind::RunStreamPart, &context);
    // The other shards start before this one runs its own commands.
    home.sessions.scheduler.exhaust_turn();
}

/// Runs a part on its shard, and responds.
pub(crate) fn serve(
    core: &mut Core,
    from: CoreId,
    request: &PeerRequest,
    part: &RequestContext<'_>,
) {
    let mut out = std::mem::take(core.peers.links[from.index()].outbox.response_bytes());
    let (start, mut outcome, mut has_error) = (out.len(), ExecOutcome::default(), false);
    let (mut bytes, mut decoded, mut consumed) = (part.args[0].to_vec(), ArgsBatch::default(), 0);
    while consumed < bytes.len() {
        decoded.clear();
        consumed += Decoder::new()
            .decode(&mut bytes, consumed, &replayed_limits(), BATCH_MAX, &mut decoded)
            .consumed;
        let commands = (0..decoded.len()).map(|index| decoded.args(index, &bytes));
        let keys: SmallVec<_, BATCH_MAX> =
            commands.clone().map(|args| core.hash_key(&args[1]).hashed).collect();
        if keys.is_empty() {
            Reply::new(&mut out, part.meta.protocol).error_line("ERR A batch is malformed");
            (consumed, has_error) = (bytes.len(), true);
        }
        core.prefetch(keys.iter().map(|key| (part.meta.db, *key)));
        for (args, key) in commands.zip(keys) {
            let (meta, reply_start) =
                (RequestMeta { first_key: Some(key), ..part.meta }, out.len());
            let executed = execute(core, (from, request), (meta, args), part.now, &mut out);
            outcome.durable_position = later(outcome.durable_position, executed.durable_position);
            has_error |= out.get(reply_start) == Some(&b'-');
        }
    }
    let message = core.peers.links[from.index()].outbox.growing();
    message.response_bytes = out;
    message.order_notices.extend(has_error.then_some((request.request_id, OrderNotice::HasError)));
    core.respond_executed(from, request, part, Ok(outcome), (start, ReplyReferences::default()));
}

/// Executes and counts a command of a part.
#[inline]
fn execute(
    core: &mut Core,
    (from, part): (CoreId, &PeerRequest),
    (meta, args): (RequestMeta, Args<'_>),
    now: TurnTime,
    out: &mut Vec<u8>,
) -> ExecOutcome {
    let FoundCommand::Command(row) = table::find(args) else {
        unreachable!("the link has found it")
    };
    if !row.spec.accepts_argc(args.len()) {
        Reply::new(out, meta.protocol).error_line("ERR wrong number of arguments");
        return ExecOutcome::default();
    }
    let owner = meta.first_key.map(|key| core.colocation.shard_of(&args[1], key.slot));
    assert_eq!(owner, Some(core.id), "the link has the same map of keys");
    let (context, start) = (RequestMeta { spec: row.spec, ..meta }.with_args(args, now), out.len());
    let timer = core.metrics.call_times.start_call(row, args);
    let executed = core.execute(Some((from, part.conn)), &context, out);
    if timer.is_some() {
        let request =
            PeerRequest::new(part.request_id, part.conn, RequestKind::RunLocked, &context);
        core.end_request_timer(from, &request, args, timer);
    }
    core.metrics.stats.count_call(row);
    if let Some(line) = out[start..].strip_prefix(b"-") {
        core.metrics.stats.count_error(ReplyOrigin::Started(row), line);
    }
    executed.expect("a replayed command of a transaction neither waits nor has a limit")
}
