//! Fan-outs: commands that involve several shards or cores. The client's core sends requests (the
//! command's *parts*), collects the responses, and merges them into one reply.
//!
//! The connection's reply queue reserves a slot for the reply. `per_shard` describes when the
//! connection resumes after a command that is split across shards. After a multi-step command
//! ([`crate::core::transaction::coordinator`]) or a *node command* (one that no shard executes,
//! such as `INFO`), it resumes when the command has finished.
//!
//! The *coordinator* is the client's core. A *report* is a core's response to a node command.
//! *Credit* limits the requests in flight to another core. A *turn* is one iteration of the event
//! loop. A *durable position* is how far the log must be written, synced or replicated before a
//! reply is sent.

use std::ops::{Deref, DerefMut};

use eagle_resp::{
    OwnedArgs, Reply, ReplyPiece,
    pieces::{self, SharedBytes},
};
use eagle_shard::{
    call::RunningCommand,
    compact_sort::CompactSort,
    memory::reservation::MemoryReservation,
    spec::{CommandFlags, CommandRoute, CommandSpec, IndexAccess, ReplyMerge},
};
use slab::Slab;

use crate::{
    core::{
        Core,
        blocked::{table::WakeOn, timers::ReplyDelay},
        call::{MergeCall, NodeHandler},
        connection::{Session, StopReason},
        dispatch::context::DispatchFlow,
        event::ShutdownReply,
        jobs::MigratedKeys,
        moves::pins,
        offload::OffloadState,
        order,
        rpc::{
            merge::{merge_parts, merge_pieces},
            message::RequestOutcome,
            report::{CoreReport, ReportPayload, SubscriptionKind},
        },
        search::SearchFanOut,
        transaction::coordinator::{TransactionState, all_shards::merge_scan_parts},
    },
    engine::{
        durability::commit_gate::DurablePosition,
        request::{PeerRequest, RequestContext, RequestId, RequestKind, RequestMeta},
    },
    origin::{ConnId, CoreId, NO_CLIENT, TurnTime},
    shared::moves::MovePin,
    table,
};

/// How the responses become a reply.
#[derive(Debug)]
pub(crate) enum FanOutKind {
    /// They are merged by the command's merge policy. `key_parts` holds, for each key, the index of
    /// the part that has its element.
    Merge { merge: ReplyMerge, key_parts: Vec<u16> },
    /// The first shard's part of a SCAN, which may belong to a transaction
    /// ([`crate::core::transaction::coordinator::all_shards`]).
    Scan { is_nested: bool },
    /// Each core reports, and the node command merges the reports.
    Reports,
    /// The process runs a background job. Then all cores report.
    BackgroundJob,
    /// The process sends keys to another server. Then their shards delete them.
    Migrate(MigratedKeys),
    /// The client may block until its keys have data ([`crate::core::blocked::serving`]).
    Blocking {
        /// When the command started, in monotonic microseconds.
        since_us: u64,
    },
    /// The coordinator drives it through its stages ([`crate::core::transaction::coordinator`]).
    Coordinated(Box<TransactionState>),
    /// The client waits for the snapshot with this number to finish.
    AwaitSnapshot(u64),
    /// The client has sent `SHUTDOWN`.
    AwaitShutdown(ShutdownReply),
    /// The shards respond to the queries of a search.
    Search(Box<SearchFanOut>),
    /// All cores delete documents of an index for this client
    /// ([`crate::core::search::drop_index`]).
    DropDocuments(ConnId),
    /// The command runs on a separate thread ([`crate::core::offload`]).
    Offload(Box<OffloadState>),
}

/// The commands of a core that wait for responses, by the index that their requests carry.
#[derive(Debug, Default)]
pub(crate) struct FanOutTable(Slab<FanOut>);

impl Deref for FanOutTable {
    type Target = Slab<FanOut>;

    #[inline]
    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl DerefMut for FanOutTable {
    #[inline]
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.0
    }
}

impl FanOutTable {
    /// Adds a fan-out that has no reply, and gets its kind later.
    pub(crate) fn add(&mut self, conn: ConnId, meta: RequestMeta) -> u32 {
        self.insert(FanOut::new(conn, meta, OwnedArgs::default(), FanOutKind::Reports)) as u32
    }

    /// Adds a command that the node runs for itself.
    pub(crate) fn add_internal(&mut self, name: &str, args: &[&[u8]], kind: FanOutKind) -> u32 {
        let meta = RequestMeta::internal(table::spec_by_name(name));
        self.insert(FanOut::new(NO_CLIENT, meta, args.iter().copied().collect(), kind)) as u32
    }
}

/// A command in progress that involves several cores.
#[derive(Debug)]
pub(crate) struct FanOut {
    pub conn: ConnId,
    pub reply_slot: u32,
    pub meta: RequestMeta,
    pub args: OwnedArgs,
    pub kind: FanOutKind,
    /// The number of responses still pending.
    pub pending_responses: u32,
    /// Responses, by part.
    pub responses: Vec<Vec<u8>>,
    /// Those with references, by part, instead of their bytes. Empty if there are none.
    pub response_pieces: Vec<Vec<ReplyPiece>>,
    /// Bytes of all responses so far, and their reservation once they are large.
    pub received_bytes: usize,
    pub memory: Option<MemoryReservation>,
    pub reports: Vec<CoreReport>,
    /// Why the reply must never be sent.
    pub failure: Option<FanOutFailure>,
    /// A response shows data that replicas may lack, so the reply must wait for them.
    pub is_unreplicated: bool,
    /// The connection runs no further command until this one has finished.
    pub is_barrier: bool,
    /// The value that a node command passes to its merge step.
    pub merge_arg: i64,
    /// A reply that replaces the merged one, if any.
    pub reply_override: Option<Vec<u8>>,
    /// The client was unblocked, so the reply is sent as soon as it is built.
    pub is_unblocked: bool,
    /// The total nanoseconds of its slow parts, if it has any.
    pub slow_ns: Option<u64>,
    /// The command's duration so far, in nanoseconds. `None` if it is not a client command.
    pub call_ns: Option<u64>,
    /// The transaction that holds the locks for this fan-out, and waits for its responses.
    pub lock_holder: Option<u32>,
    /// Keeps the clients that it concerns on their cores.
    pub _move_pin: Option<MovePin>,
}

impl FanOut {
    /// A fan-out without a reserved reply slot.
    fn new(conn: ConnId, meta: RequestMeta, args: OwnedArgs, kind: FanOutKind) -> Self {
        Self {
            conn,
            reply_slot: 0,
            meta,
            args,
            kind,
            pending_responses: 0,
            responses: Vec::new(),
            response_pieces: Vec::new(),
            received_bytes: 0,
            memory: None,
            reports: Vec::new(),
            failure: None,
            is_unreplicated: false,
            is_barrier: false,
            merge_arg: 0,
            reply_override: None,
            is_unblocked: false,
            slow_ns: None,
            call_ns: None,
            lock_holder: None,
            _move_pin: None,
        }
    }

    /// Releases the memory accounted for the responses so far.
    pub(crate) fn release_responses(&mut self) {
        (self.received_bytes, self.memory) = (0, None);
    }

    /// Adds the time of a part, if it was slow.
    pub(crate) fn add_slow_time(&mut self, ns: Option<u64>) {
        if let Some(ns) = ns {
            *self.slow_ns.get_or_insert(0) += ns;
        }
    }
}

/// Why a reply must never be sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FanOutFailure {
    /// A shard cannot make a write durable on which the reply depends.
    NotDurable,
    /// The reply exceeds the client's output limit.
    ReplyTooLong,
}

/// A finished fan-out and its reply.
#[derive(Debug)]
pub(crate) struct FinishedFanOut {
    pub(crate) conn: ConnId,
    reply_slot: u32,
    pub(crate) reply: Vec<u8>,
    /// If not empty, the reply in pieces, instead of `reply`.
    pieces: Vec<ReplyPiece>,
    failure: Option<FanOutFailure>,
    is_barrier: bool,
    awaits_replicas: bool,
    spec: &'static CommandSpec,
}

impl FinishedFanOut {
    /// Whether it is a blocking command that ends without a reply.
    fn is_cancelled(&self) -> bool {
        self.spec.flags.contains(CommandFlags::BLOCKING)
            && self.reply.is_empty()
            && self.pieces.is_empty()
    }

    fn new(fan_out: &FanOut, reply: Vec<u8>) -> Self {
        let FanOut { conn, reply_slot, failure, is_barrier, .. } = *fan_out;
        // A blocking command that got no data has written nothing. But these errors show the state
        // of a key, for which its locked steps have not awaited the replicas.
        let shows_key = reply.starts_with(b"-WRONGTYPE") || reply.starts_with(b"-NOGROUP");
        let awaits_replicas = match fan_out.meta.spec.flags.contains(CommandFlags::BLOCKING) {
            true if is_nil(&reply) => fan_out.is_unreplicated,
            true if reply.starts_with(b"-") && !shows_key => false,
            _ => fan_out.meta.spec.writes() || fan_out.is_unreplicated,
        };
        Self {
            conn,
            reply_slot,
            reply,
            pieces: Vec::new(),
            failure,
            is_barrier,
            awaits_replicas,
            spec: fan_out.meta.spec,
        }
    }
}

impl Core {
    /// Registers a fan-out with `parts` responses, and reserves its reply slot. If it `is_barrier`,
    /// the session runs nothing else until it has finished. Returns its index.
    pub(crate) fn begin_fan_out(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        kind: FanOutKind,
        parts: usize,
        is_barrier: bool,
    ) -> u32 {
        if is_barrier {
            session.stop_reason = StopReason::Barrier;
            session.accounting.barrier_bytes = barrier_bytes(context);
            // For blocking commands with keys, the shards decide whether the client blocks.
            session.is_command_blocked = matches!(kind, FanOutKind::Reports)
                && context.meta.spec.flags.contains(CommandFlags::BLOCKING);
            self.sessions.blocked_count += usize::from(session.is_command_blocked);
        }
        // Each further step hashes its own keys.
        let meta = RequestMeta { first_key: None, ..context.meta };
        let fan_out = FanOut {
            reply_slot: session.replies.reserve_slot(),
            pending_responses: parts as u32,
            responses: vec![Vec::new(); parts],
            is_barrier,
            _move_pin: pins::for_fan_out(self, meta.spec, matches!(kind, FanOutKind::Reports)),
            // A fan-out without arguments only locks the keys of a transaction.
            call_ns: (!context.args.is_empty()).then_some(0),
            ..FanOut::new(session.conn, meta, context.args.into(), kind)
        };
        if context.meta.spec.writes() {
            session.replies.mark_last_write();
        }
        let index = self.ongoing.fan_outs.insert(fan_out) as u32;
        self.metrics.call_times.new_fan_out = Some(index);
        index
    }

    /// Requests the reports for a node command.
    pub(crate) fn start_reports(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        merge_arg: i64,
    ) -> DispatchFlow {
        let mut context = context.in_scope(session.scope());
        context.meta.holds_locks = session.holds_transaction_locks();
        let fan_out = self.begin_fan_out(session, &context, FanOutKind::Reports, 0, true);
        self.ongoing.fan_outs[fan_out as usize].merge_arg = merge_arg;
        self.request_reports(fan_out);
        DispatchFlow::Stop
    }

    /// Requests the reports of some cores, for a node command that changes no data. The connection
    /// continues meanwhile. The cores share a long published message, whose argument is then empty.
    pub(crate) fn start_reports_from(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        cores: &[CoreId],
        message: Option<SubscriptionKind>,
    ) -> DispatchFlow {
        if !cores.iter().all(|core| self.has_credit(*core, session)) {
            return DispatchFlow::Wait;
        }
        let fan_out = self.begin_fan_out(session, context, FanOutKind::Reports, cores.len(), false);
        session.replies.mark_applied(session.replies.last_request());
        let (args, is_message) = (context.args, message.is_some());
        let is_long = is_message && args[2].len() >= pieces::SHARED_LEN_MIN;
        let published = is_long.then(|| self.shared.client_memory.share(&args[2]));
        let places = message.map(|kind| self.place_message(session, (kind, args), cores));
        let mut numbered = std::mem::take(&mut self.ongoing.channels.spare_args);
        for (part, core) in cores.iter().enumerate() {
            let mut context = *context;
            if let (Some(kind), Some(places)) = (message, &places) {
                // Messages that only this core needs must not overtake it.
                if *core == self.id && places[part].is_in_run {
                    let count = self.publish_at(session, places[part], kind, args);
                    let fan_out = &mut self.ongoing.fan_outs[fan_out as usize];
                    fan_out.merge_arg = count as i64;
                    fan_out.pending_responses -= 1;
                    continue;
                }
                let number = places[part].encode();
                numbered.clear();
                numbered.extend([
                    &args[0],
                    &args[1],
                    if is_long { &[] } else { &args[2] },
                    &number,
                ]);
                context.args = numbered.as_args();
            }
            self.request_part(
                *core,
                fan_out,
                part,
                session.conn,
                RequestKind::NodeCommand,
                &context,
            );
            if let Some(message) = &published {
                let link = &mut self.peers.links[core.index()];
                link.outstanding_bytes += message.bytes().len();
                let request = link.outbox.growing().requests.last_mut();
                request.expect("it was just added").published = Some(message.clone());
            }
        }
        if numbered.memory_bytes() <= pieces::SHARED_LEN_MIN {
            self.ongoing.channels.spare_args = numbered;
        }
        DispatchFlow::Next
    }

    /// Asks the cores of the keys of a node command (`WATCH`) to report, or else all cores.
    pub(crate) fn request_reports(&mut self, fan_out: u32) {
        let FanOut { conn, meta, ref mut args, .. } = self.ongoing.fan_outs[fan_out as usize];
        let args = std::mem::take(args);
        let context = &meta.with_args(args.as_args(), TurnTime::default());
        let keys = meta.spec.key_indices(context.args).map(|index| &context.args[index]);
        let mut cores = self.colocation.shards_of(keys);
        if cores.is_empty() {
            cores.extend((0..self.cores).map(CoreId));
        }
        self.expect_responses(fan_out, cores.len());
        for (part, core) in (0..).zip(cores) {
            // This core's part also goes by message: the session must be back in the table to be
            // counted.
            let request_id = RequestId::FanOut { fan_out, part };
            self.send_request(core, request_id, conn, RequestKind::NodeCommand, context);
        }
        self.ongoing.fan_outs[fan_out as usize].args = args;
    }

    /// Requests one part. This core runs its own part immediately, to preserve the order of the
    /// connection's commands.
    pub(crate) fn request_part(
        &mut self,
        to: CoreId,
        fan_out: u32,
        part: usize,
        conn: ConnId,
        kind: RequestKind,
        context: &RequestContext<'_>,
    ) {
        let request_id = RequestId::FanOut { fan_out, part: part as u32 };
        let is_part = kind.is_single_command() || kind == RequestKind::RunLocked;
        if to == self.id && is_part {
            if context.meta.spec.writes() {
                self.enlist_shard(to, conn);
            }
            let own = PeerRequest::new(request_id, conn, kind, context);
            self.peers.links[to.index()].expect_response(context.args.bytes_len());
            self.serve_request(to, &own, context.args, context.now);
            self.end_fan_out_sample(fan_out, &context.meta, context.args);
        } else {
            self.send_request(to, request_id, conn, kind, context);
        }
    }

    pub(crate) fn has_credit_for_all(&mut self, session: &mut Session, cores: &[CoreId]) -> bool {
        // This core runs its own part immediately, unless it may wait for locks or the disk.
        let may_wait = !self.engine.locks.is_empty() || crate::core::tiering::is_active(self);
        let own = (!may_wait).then_some(self.id);
        cores.iter().all(|core| Some(*core) == own || self.has_credit(*core, session))
    }

    /// Handles one response to a fan-out.
    pub(crate) fn on_fan_out_response(
        &mut self,
        index: u32,
        part: u32,
        outcome: RequestOutcome,
        bytes: &[u8],
        now: TurnTime,
    ) {
        if outcome.is_unreplicated() && !self.engine.gate.replicas.is_on() {
            self.refresh_replica_gate();
        }
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.is_unreplicated |= outcome.is_unreplicated();
        let mut owned_bytes = bytes.len();
        match outcome {
            RequestOutcome::Reply { .. } | RequestOutcome::Unreplicated { .. } => {
                fan_out.responses[part as usize] = bytes.to_vec();
            }
            RequestOutcome::Pieces { pieces, .. }
                if matches!(fan_out.kind, FanOutKind::Merge { merge: ReplyMerge::PerKey, .. })
                    && pieces.iter().any(|piece| matches!(piece, ReplyPiece::Shared(_))) =>
            {
                owned_bytes = pieces::owned_len(&pieces);
                fan_out.response_pieces.resize(fan_out.responses.len(), Vec::new());
                fan_out.response_pieces[part as usize] = pieces.into();
            }
            RequestOutcome::Pieces { pieces, .. } => {
                owned_bytes = pieces::total_len(&pieces);
                fan_out.responses[part as usize] = pieces::concat(pieces.into());
            }
            RequestOutcome::Failed => fan_out.failure = Some(FanOutFailure::NotDurable),
            RequestOutcome::Truncated => fan_out.failure = Some(FanOutFailure::ReplyTooLong),
            RequestOutcome::Report(report) => fan_out.reports.push(*report),
            RequestOutcome::Offloaded => unreachable!("its reply comes later"),
        }
        self.count_shard_response_memory(index, owned_bytes);
        self.count_response(index, now);
    }

    /// Sets the number of responses that a fan-out waits for.
    pub(crate) fn expect_responses(&mut self, index: u32, responses: usize) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.pending_responses = responses as u32;
        fan_out.responses = vec![Vec::new(); responses];
        fan_out.response_pieces.clear();
    }

    pub(crate) fn count_response(&mut self, index: u32, now: TurnTime) {
        let pending_responses = &mut self.ongoing.fan_outs[index as usize].pending_responses;
        *pending_responses -= 1;
        if *pending_responses == 0 {
            self.complete_fan_out(index, now);
        }
    }

    /// Advances a command that has several steps.
    pub(crate) fn advance_fan_out(&mut self, index: u32, now: TurnTime) {
        self.time_step(index, |core| match &core.ongoing.fan_outs[index as usize].kind {
            FanOutKind::Coordinated(_) => core.advance_transaction(index, now),
            FanOutKind::Search(_) => core.advance_search(index, now),
            FanOutKind::DropDocuments(_) => core.advance_index_drop(index, now),
            FanOutKind::Offload(_) => core.advance_offload(index, now),
            FanOutKind::AwaitSnapshot(number) => core.finish_save(index, *number),
            FanOutKind::AwaitShutdown(reply) => core.finish_shutdown_request(index, reply.get()),
            other => unreachable!("it has a single step: {other:?}"),
        });
    }

    /// Starts the next step or builds the reply, once all responses have arrived.
    pub(crate) fn complete_fan_out(&mut self, index: u32, now: TurnTime) {
        if let Some(locked_by) = self.ongoing.fan_outs[index as usize].lock_holder {
            return self.count_response(locked_by, now);
        }
        let is_between_slices = match &self.ongoing.fan_outs[index as usize].kind {
            FanOutKind::Coordinated(state) => Some(state.is_between_slices()),
            FanOutKind::Search(search_plan) => Some(search_plan.is_long()),
            FanOutKind::DropDocuments(_) => Some(true),
            _ => None,
        };
        match is_between_slices {
            Some(true) => return self.ongoing.parked.add_command(WakeOn::NextTurn, index),
            Some(false) => return self.advance_fan_out(index, now),
            None => {}
        }
        if matches!(self.ongoing.fan_outs[index as usize].kind, FanOutKind::Scan { .. })
            && let Some(reply) = self.recheck_permissions(index, now)
        {
            return self.refuse_fan_out(index, reply);
        }
        if self.extend_scan(index) {
            return self.advance_transaction(index, now);
        }
        let fan_out = &self.ongoing.fan_outs[index as usize];
        if matches!(fan_out.kind, FanOutKind::Blocking { .. })
            && fan_out.failure.is_none()
            && fan_out.responses[0].is_empty()
        {
            // The shard sends the reply once a key has data.
            return self.sessions.set_blocked(fan_out.conn, true);
        }
        self.time_step(index, |core| core.merge_responses(index, now));
    }

    /// Builds the reply of a fan-out from its responses.
    fn merge_responses(&mut self, index: u32, now: TurnTime) {
        let mut fan_out = self.ongoing.fan_outs.remove(index as usize);
        let (mut reply, mut delay, protocol) = (Vec::new(), None, fan_out.meta.protocol);
        self.metrics.timing.start_batch(1);
        let (mut parts, mut pieces) = (std::mem::take(&mut fan_out.response_pieces), Vec::new());
        let piece_bytes: usize = parts.iter().map(|part| pieces::total_len(part)).sum();
        if fan_out.responses.iter().map(Vec::len).sum::<usize>() + piece_bytes
            > self.sessions.output_limit.bytes(fan_out.meta.reply_use)
        {
            fan_out.failure = fan_out.failure.or(Some(FanOutFailure::ReplyTooLong));
        }
        match &fan_out.kind {
            _ if fan_out.failure.is_some() => {}
            FanOutKind::Merge { key_parts, .. } if !parts.is_empty() => {
                for (part, bytes) in parts.iter_mut().zip(&fan_out.responses) {
                    pieces::append_bytes(part, bytes);
                }
                pieces = merge_pieces(key_parts, &parts);
            }
            FanOutKind::Merge { merge, key_parts } => {
                merge_parts(*merge, key_parts, &fan_out.responses, protocol, &mut reply);
            }
            FanOutKind::Scan { .. } => {
                let args = fan_out.args.as_args();
                merge_scan_parts(args, self.cores, &fan_out.responses, protocol, &mut reply);
            }
            FanOutKind::Reports => delay = self.merge_reports(&mut fan_out, now, &mut reply),
            FanOutKind::Blocking { .. } => {
                // The shard has popped before it learned that the client waits no longer.
                (reply, fan_out.reply_override) = (std::mem::take(&mut fan_out.responses[0]), None);
            }
            FanOutKind::Migrate(migrated) => self.reply_to_migrate(&fan_out, migrated, &mut reply),
            other => unreachable!("it has no responses to merge: {other:?}"),
        }
        let slept_us = delay.as_ref().and_then(ReplyDelay::slept_us);
        if let Some(delay) = delay.take_if(|it| fan_out.is_unblocked || it.has_enough_acks()) {
            delay.complete_reply(&mut reply);
        }
        if let Some(reply_override) = fan_out.reply_override.take() {
            (reply, pieces) = (reply_override, Vec::new());
        }
        fan_out.add_slow_time(slept_us.map(|us| us * 1000));
        fan_out.call_ns = fan_out.call_ns.map(|ns| ns + slept_us.unwrap_or(0) * 1000);
        fan_out.add_slow_time(self.metrics.timing.take_sample(0));
        self.log_costly_fan_out(&fan_out, reply.len() + pieces::total_len(&pieces), now);
        self.metrics.record_fan_out_time(&fan_out);
        let finished = FinishedFanOut { pieces, ..FinishedFanOut::new(&fan_out, reply) };
        match delay {
            Some(delay) => self.ongoing.delayed_replies.add(delay, finished),
            None => self.ongoing.finished_fan_outs.push(finished),
        }
    }

    /// Queues a fan-out's reply, to be passed to its session at the end of the turn.
    pub(crate) fn end_fan_out(&mut self, fan_out: &FanOut, reply: Vec<u8>) {
        self.metrics.record_fan_out_time(fan_out);
        self.ongoing.finished_fan_outs.push(FinishedFanOut::new(fan_out, reply));
    }

    /// The same for a command whose wait has ended without a retry. If a shard has popped for it,
    /// that shard has awaited the replicas. The reply must not wait for them again: a handover does
    /// not wait for blocked clients, so the demotion would drop it.
    pub(crate) fn end_blocked_fan_out(&mut self, fan_out: &FanOut, reply: Vec<u8>) {
        self.metrics.record_fan_out_time(fan_out);
        let awaits_replicas = fan_out.is_unreplicated && is_nil(&reply);
        let finished = FinishedFanOut { awaits_replicas, ..FinishedFanOut::new(fan_out, reply) };
        self.ongoing.finished_fan_outs.push(finished);
    }

    /// Removes a fan-out, and replies with an encoded error.
    pub(crate) fn refuse_fan_out(&mut self, index: u32, reply: Vec<u8>) {
        let fan_out = self.ongoing.fan_outs.remove(index as usize);
        self.end_fan_out(&fan_out, reply);
    }

    /// Passes a fan-out's reply to its session.
    pub(crate) fn deliver_fan_out_reply(&mut self, finished: FinishedFanOut, now: TurnTime) {
        let reply_bytes = finished.reply.len() + pieces::owned_len(&finished.pieces);
        // If a slot has no keys, a tool assigns it to another node. Replicas must know that first.
        let lists_slot_keys = finished.spec.name.ends_with("keysinslot");
        let replicated = if lists_slot_keys { self.batch_with_deletions() } else { 0 };
        if finished.conn == NO_CLIENT
            && matches!(finished.spec.indexes, IndexAccess::Dropped)
            && std::mem::take(&mut self.ongoing.is_dropping_idle_index)
        {
            self.engine.locks.unlock_all_keys(Some((self.id, NO_CLIENT)), true);
            self.serve_after_unlock(now);
        }
        let is_demoted = finished.awaits_replicas && self.is_demoted();
        let Some(session) = self.sessions.all.get_mut(finished.conn) else {
            return;
        };
        if is_demoted && !session.is_internal()
            || finished.failure == Some(FanOutFailure::NotDurable)
        {
            session.close_after_sendable(self.engine.gate.watermarks());
        }
        if session.socket.is_eof && finished.is_cancelled() {
            session.close_after_replies();
        }
        let is_in_transaction = session.is_in_transaction();
        if finished.failure.is_none() || is_in_transaction {
            let level = self.engine.durability_level(session.options.durability);
            let end = match finished.awaits_replicas {
                true => self.engine.gate.replicas.require_position(level),
                false => (replicated > 0).then(|| DurablePosition::replica_batch(replicated)),
            };
            if !finished.pieces.is_empty() {
                session.replies.fill_pieces(finished.reply_slot, finished.pieces, end);
            } else if matches!(finished.spec.route, CommandRoute::Search(_)) {
                // It may take the whole client budget, so it is not copied.
                let pieces = vec![ReplyPiece::Owned(finished.reply)];
                session.replies.fill_pieces(finished.reply_slot, pieces, end);
            } else {
                session.replies.fill_slot(finished.reply_slot, &finished.reply, end);
            }
            session.replies.count_errors(&mut self.metrics.stats);
        }
        let can_resume = session.replies.has_free_slots();
        match finished.failure {
            None => {}
            Some(FanOutFailure::NotDurable) => self.kill_client(finished.conn, false),
            Some(FanOutFailure::ReplyTooLong) => {
                self.sessions.output_limit.disconnect(session, &mut self.metrics.stats);
            }
        }
        if finished.failure.is_none() || is_in_transaction {
            if finished.is_barrier {
                self.sessions.resume_session(finished.conn, StopReason::Barrier);
            } else if can_resume {
                self.sessions.resume_session(finished.conn, StopReason::AwaitsReplies);
            }
        }
        if is_in_transaction {
            self.resume_transaction(finished.conn, now);
        }
        order::advance(self, finished.conn);
        self.sessions.mark_for_flush(finished.conn);
        self.enforce_client_memory_limit(finished.conn, reply_bytes);
    }

    fn merge_reports(
        &mut self,
        fan_out: &mut FanOut,
        now: TurnTime,
        out: &mut Vec<u8>,
    ) -> Option<ReplyDelay> {
        let call = MergeCall {
            spec: fan_out.meta.spec,
            args: fan_out.args.as_args(),
            conn: fan_out.conn,
            protocol: fan_out.meta.protocol,
            now,
            merge_arg: fan_out.merge_arg,
        };
        let mut reports = std::mem::take(&mut fan_out.reports);
        reports.compact_sort_by_key(|report| report.core);
        let mut reply = Reply::with_limit(
            out,
            fan_out.meta.protocol,
            self.sessions.output_limit.bytes(fan_out.meta.reply_use),
        );
        for report in &reports {
            if let ReportPayload::FetchFailed(line) = report.payload {
                reply.error_line(line);
                return None;
            }
        }
        let _running = RunningCommand::enter(fan_out.meta.spec);
        let delay = match self.handler_of(table::row(fan_out.meta.spec)) {
            Some(NodeHandler::AllCores { merge, .. }) => {
                merge(self, &call, reports, &mut reply);
                None
            }
            Some(NodeHandler::AllCoresPlanned { merge, .. }) => {
                merge(self, &call, reports, &mut reply)
            }
            _ => unreachable!("{} gathers no reports", fan_out.meta.spec.name),
        };
        if reply.is_truncated() {
            fan_out.failure = Some(FanOutFailure::ReplyTooLong);
        }
        delay
    }
}

fn is_nil(reply: &[u8]) -> bool {
    [&b"*-1"[..], b"$-1", b"_"].iter().any(|nil| reply.starts_with(nil))
}

/// The memory that a command holds while its session waits for it: its arguments. If it blocks, the
/// shard holds another copy, plus a table entry per key.
fn barrier_bytes(context: &RequestContext<'_>) -> usize {
    const KEY_OVERHEAD: usize = 256;
    match context.meta.spec.flags.contains(CommandFlags::BLOCKING) {
        true => 3 * context.args.bytes_len() + KEY_OVERHEAD * context.args.len(),
        false => context.args.bytes_len(),
    }
}
