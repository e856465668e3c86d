//! Executes a command on the core's own shard, and determines how far the log must be durable
//! before its reply is sent.
//!
//! The commit *gate* holds replies back until then. It tracks the *dirty* keys, whose writes are
//! not durable yet, and in a cluster the numbered batches of the replication stream that replicas
//! have acknowledged. *Admission* frees memory for a write, or refuses it.

use eagle_pmem::LogPosition;
use eagle_resp::{Reply, ReplySink};
use eagle_shard::{
    call::Call,
    command::list::lmove::blocks_for_one_item,
    error::Error,
    search::ShardRequest,
    shard::{ExecOptions, Shard},
    spec::{CommandFlags, CommandSpec, CommandTraits},
};

use crate::{
    core::{
        Core,
        connection::{Session, replies::MuteMode},
        dispatch::context::{RequestContext, RequestMeta},
        durability::commit_gate::DurablePosition,
        metrics::{latency_events::LatencyEvent, stats::CoreStats},
        rpc::{
            events::ClientId,
            message::{RequestId, RequestKind},
        },
    },
    table,
};

/// The result of a command that produced a reply.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ExecOutcome {
    /// The reply waits until this is durable.
    pub(crate) durable_position: Option<DurablePosition>,
    /// The command found no data, and its client will block for this many milliseconds; 0 means
    /// forever.
    pub(crate) block_ms: Option<u64>,
}

/// Why a command has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NoReply {
    /// The reply exceeded the output limit. The command's changes remain.
    Truncated,
    /// The command was not executed. It waits for memory, or for space in the shard's log.
    Stalled,
    /// The command was not executed. It is slow, and must run on another thread.
    NeedsOffload,
}

/// The client for which a shard executes a command.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CommandCaller {
    /// `None`: the node itself executes the command.
    client: Option<ClientId>,
    /// The command belongs to a transaction, which is replicated as a whole.
    in_transaction: bool,
}

impl CommandCaller {
    /// The node itself.
    pub(crate) const NODE: Self = Self { client: None, in_transaction: false };

    /// A client, and whether its command belongs to a transaction.
    #[inline]
    pub(crate) fn new(client: ClientId, in_transaction: bool) -> Self {
        Self { client: Some(client), in_transaction }
    }
}

/// The replication batch that a reply waits for if it exposes these keys; 0 for none.
pub(crate) fn batch_for_read(core: &Core, context: &RequestContext<'_>) -> u64 {
    let (hashes, meta) = (context.key_hashes(core.hash_seed), &context.meta);
    core.durability.gate.replicas.batch_for_read(hashes, meta.spec.keys.is_empty(), meta.durability)
}

impl Core {
    /// Executes a command on this core's shard for a session.
    #[inline]
    pub(crate) fn execute_for_session(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
    ) {
        if self.can_send_directly(session, context) {
            self.execute_with_direct_send(session, context);
        } else {
            self.execute_with_sink(session, context, None);
        }
    }

    /// The same, with an optional socket for sending the reply directly.
    #[inline]
    pub(crate) fn execute_with_sink(
        &mut self,
        session: &mut Session,
        context: &RequestContext<'_>,
        sink: Option<&mut dyn ReplySink>,
    ) {
        let (mute, mut no_reply) = (session.replies.next_mute(), None);
        let in_transaction = session.keys_are_locked();
        let caller = CommandCaller::new((self.id, session.conn), in_transaction);
        session.replies.write_ready(|out| {
            // The transaction was admitted when it started.
            let executed = self.admit_and_execute(caller, context, !in_transaction, out, sink);
            executed.map_err(|reason| no_reply = Some(reason)).unwrap_or_default().durable_position
        });
        match no_reply {
            None => {}
            Some(NoReply::Truncated) => {
                self.handle_truncated_reply(session, mute != MuteMode::Unmuted);
            }
            Some(NoReply::Stalled) => {
                session.replies.restore_mute(mute);
                self.queue_locally(session, context);
            }
            Some(NoReply::NeedsOffload) => {
                session.replies.restore_mute(mute);
                self.offload_local(session, context);
            }
        }
        if !in_transaction && self.ongoing.can_serve_blocked() {
            self.serve_ready_keys(context.now);
        }
    }

    /// Queues a command for this core's shard as if its keys were locked.
    #[cold]
    fn queue_locally(&mut self, session: &mut Session, context: &RequestContext<'_>) {
        let request = session.reserve_reply_slot(context.meta.spec);
        let request_id = RequestId::Reply { conn: session.conn, request };
        self.wait_for_keys(
            self.id,
            request_id,
            session.conn,
            RequestKind::for_single_command(context),
            context,
        );
    }

    /// Executes a command on this core's shard. A `refusable` command is refused if there is no
    /// memory for it; a part of a started transaction is not.
    ///
    /// # Errors
    ///
    /// There is no reply, and `out` is unchanged.
    pub(crate) fn execute(
        &mut self,
        caller: CommandCaller,
        context: &RequestContext<'_>,
        refusable: bool,
        out: &mut Vec<u8>,
    ) -> Result<ExecOutcome, NoReply> {
        self.admit_and_execute(caller, context, refusable, out, None)
    }

    /// The same for a request from the core that coordinates a search, which needs no admission.
    pub(crate) fn execute_search(
        &mut self,
        caller: CommandCaller,
        context: &RequestContext<'_>,
        request: &ShardRequest,
        out: &mut Vec<u8>,
    ) -> Result<ExecOutcome, NoReply> {
        self.ongoing.keyspace_events.current_client = caller.client;
        if let Some(reason) = self.storage_error()
            && self.read_durable_position(context).is_some()
        {
            reject_unwritable(&mut self.metrics.stats, context, false, reason, out);
            return Ok(ExecOutcome::default());
        }
        self.execute_admitted(caller, context, false, out, None, |shard, call, options| {
            shard.execute_search(request, call, options);
            None
        })
    }

    #[inline]
    fn admit_and_execute(
        &mut self,
        caller: CommandCaller,
        context: &RequestContext<'_>,
        refusable: bool,
        out: &mut Vec<u8>,
        sink: Option<&mut dyn ReplySink>,
    ) -> Result<ExecOutcome, NoReply> {
        let writes = context.meta.spec.writes();
        self.ongoing.keyspace_events.current_client = caller.client;
        // Measures the load from commands outside transactions.
        self.hold.load.commands += u64::from(refusable);
        if let Some(reason) = self.storage_error()
            && (writes || self.read_durable_position(context).is_some())
        {
            reject_unwritable(&mut self.metrics.stats, context, refusable, reason, out);
            return Ok(ExecOutcome::default());
        }
        if context.meta.spec.flags.contains(CommandFlags::DENYOOM) {
            match self.admit_timed(context) {
                Err(error) if refusable => {
                    write_rejection(&mut self.metrics.stats, context, error, out);
                    return Ok(ExecOutcome::default());
                }
                Ok(()) if refusable && self.waits_for_memory(context.now) => {
                    return Err(NoReply::Stalled);
                }
                _ => {}
            }
        }
        self.execute_admitted(caller, context, refusable, out, sink, Shard::execute_with)
    }

    /// Executes an admitted command. `run` performs the call on the shard.
    #[inline]
    pub(crate) fn execute_admitted(
        &mut self,
        caller: CommandCaller,
        context: &RequestContext<'_>,
        refusable: bool,
        out: &mut Vec<u8>,
        sink: Option<&mut dyn ReplySink>,
        run: impl FnOnce(&mut Shard, &mut Call<'_>, ExecOptions) -> Option<u64>,
    ) -> Result<ExecOutcome, NoReply> {
        let mut call = Call {
            spec: context.meta.spec,
            args: context.args,
            db: context.meta.db,
            now: context.now.unix,
            first_key_hash: context.meta.first_key,
            reply: Reply::with_limit(out, context.meta.protocol, context.reply_bytes_max),
        };
        call.reply.sink = sink.map(|sink| sink as &mut dyn ReplySink);
        let reply_start = call.reply.out.len();
        let options = self.exec_options(context, refusable);
        // `Some` if its log records are part of a two-phase commit.
        let transaction = self.begin_command(caller.client, context.meta.spec);
        if let Some(client) = caller.client.filter(|_| caller.in_transaction)
            && context.meta.spec.writes()
            && self.ongoing.write_stall.has_reservations()
        {
            self.ongoing.write_stall.use_reserved_space(&mut self.shard, client, context);
        }
        let block_ms = run(&mut self.shard, &mut call, options);
        self.shard.is_space_reserved = false;
        self.end_command(transaction);
        if self.shard.has_changes() {
            let reply =
                if call.reply.is_truncated() { &[][..] } else { &call.reply.out[reply_start..] };
            self.publish_command_changes(caller, context, reply);
        }
        if context.meta.tracks_reads {
            self.track_read_keys(context);
        }
        if !refusable && block_ms.is_some() && blocks_for_one_item(context.meta.spec) {
            // A BLMOVE that may not block replies differently from one that times out.
            call.reply.out.truncate(reply_start);
            call.reply.null();
        }
        let mut no_reply = call.reply.is_truncated().then_some(NoReply::Truncated);
        if out.get(reply_start) == Some(&b'-') {
            let is_full = options.can_wait_for_space && out[reply_start..].starts_with(b"-OOM");
            if self.shard.wants_offload() {
                no_reply = Some(NoReply::NeedsOffload);
            } else if is_full && self.waits_for_space(context.now) {
                no_reply = Some(NoReply::Stalled);
            } else {
                self.count_failure(context.meta.spec, &out[reply_start + 1..]);
            }
        }
        if no_reply.is_some() {
            out.truncate(reply_start);
        }
        let durable_position = match self.durability.gate.may_hold_replies() {
            true => self.reply_durable_position(context, transaction.is_some()),
            false => None,
        };
        no_reply.map_or(Ok(ExecOutcome { durable_position, block_ms }), Err)
    }

    /// The shard's execution options for a command.
    #[inline]
    pub(crate) fn exec_options(
        &self,
        context: &RequestContext<'_>,
        refusable: bool,
    ) -> ExecOptions {
        let RequestMeta { spec, no_touch, scope, is_write_step, .. } = context.meta;
        let writes = spec.writes();
        ExecOptions {
            records_access: (!no_touch || spec.traits.contains(CommandTraits::ALWAYS_TOUCHES))
                && (writes || !self.config.maxmemory_policy.counts_only_writes()),
            // A replica removes no expired keys: its primary decides which have expired.
            removes_expired: writes || !scope.is_client() || self.may_remove_expired(spec),
            is_replicated: !scope.is_client(),
            ignores_limits: scope.is_replayed(),
            counts_misses: !is_write_step,
            can_wait_for_space: refusable
                && self.ongoing.write_stall.may_wait()
                && !self.shard.has_incoming_string(),
            may_offload: refusable,
        }
    }

    /// Propagates a command's changes to replicas and clients.
    #[inline]
    fn publish_command_changes(
        &mut self,
        caller: CommandCaller,
        context: &RequestContext<'_>,
        reply: &[u8],
    ) {
        if !context.meta.scope.is_replayed() && self.is_writable_replica() {
            self.record_replica_local_keys();
        }
        let transaction = caller.client.filter(|_| caller.in_transaction);
        self.propagate(Some((context, reply)), transaction);
        self.notify_changes();
    }

    /// The durable position that the reply to an executed command waits for.
    #[inline]
    pub(crate) fn reply_durable_position(
        &mut self,
        context: &RequestContext<'_>,
        in_log_transaction: bool,
    ) -> Option<DurablePosition> {
        let durable_position = if context.meta.spec.writes() {
            self.mark_keys_dirty(context);
            // The last record of a transaction carries the durable position for all of it.
            (!in_log_transaction).then(|| DurablePosition {
                replica_batch: self.durability.gate.replicas.require_batch(context.meta.durability),
                ..DurablePosition::new(self.shard.log_position(), context.meta.durability)
            })
        } else {
            self.read_durable_position(context)
        };
        if let Some(durable_position) = durable_position {
            self.durability.gate.replicas.request(durable_position);
            self.durability
                .storage
                .request_durability(durable_position, self.durability.gate.watermarks());
        }
        durable_position
    }

    /// Whether a read command removes the expired keys that it encounters.
    #[inline]
    fn may_remove_expired(&self, spec: &CommandSpec) -> bool {
        // A keyless command does not check locks.
        let may_see_uncommitted =
            self.ongoing.transactions.has_uncommitted_writes() && spec.keys.is_empty();
        self.ongoing.pause.mode().is_none() && !self.keeps_expired_keys && !may_see_uncommitted
    }

    /// The error line for clients if storage cannot be written now.
    #[inline]
    pub(crate) fn storage_error(&self) -> Option<&'static str> {
        const FAILED: &str = "MISCONF The disk has reported an error. Writes, and reads of data \
                              that was not saved, are refused until the server is restarted. See \
                              its log.";
        const NO_SPACE: &str = "MISCONF The disk is full. Writes, and reads of data that was not \
                                saved, are refused until there is space.";
        match (self.durability.gate.has_failed(), self.durability.storage.is_disk_full) {
            (false, false) => None,
            (true, _) => Some(FAILED),
            (false, true) => Some(NO_SPACE),
        }
    }

    /// Admits a command that may allocate. A slow eviction for it is recorded as a latency event.
    fn admit_timed(&mut self, context: &RequestContext<'_>) -> Result<(), Error> {
        let (bytes, scope) = (context.args.bytes_len(), context.meta.scope);
        if self.config.memory_limit() == 0 || self.config.latency_threshold_ms == 0 {
            return self.admit_write(bytes, scope);
        }
        let (evicted, start_ns) = (self.shard.stats.evicted, self.metrics.timing.now_ns());
        let admitted = self.admit_write(bytes, scope);
        if self.shard.stats.evicted > evicted {
            self.metrics.record_latency_event(
                &self.config,
                LatencyEvent::EvictionCycle,
                (self.metrics.timing.now_ns() - start_ns) / 1000,
                context.now,
            );
        }
        admitted
    }

    #[cold]
    pub(crate) fn count_failure(&mut self, spec: &CommandSpec, line: &[u8]) {
        // The internal requests between cores are not in the command table.
        if let Some(row) = table::find_named(spec.name.as_bytes()) {
            self.metrics.stats.count_failed(row);
            self.metrics.stats.count_error(Some(row), line);
        }
    }

    fn mark_keys_dirty(&mut self, context: &RequestContext<'_>) {
        if context.meta.spec.keys.is_empty() {
            self.durability.gate.mark_all_dirty();
        }
        let (seed, gate) = (self.hash_seed, &mut self.durability.gate);
        match &self.shard.prefetched_keys[..] {
            [] => context.key_hashes(seed).for_each(|hash| gate.mark_dirty(hash)),
            keys => keys.iter().for_each(|key| gate.mark_dirty(key.hash.raw())),
        }
    }

    /// The durable position that a reply waits for if it exposes these keys. The data must be as
    /// durable as the connection requires.
    pub(crate) fn read_durable_position(
        &self,
        context: &RequestContext<'_>,
    ) -> Option<DurablePosition> {
        let level = context.meta.durability;
        if self.durability.gate.replicas.is_on() {
            return self.read_position_with_replicas(context);
        }
        self.read_log_position(context).map(|position| DurablePosition::new(position, level))
    }

    /// The same in a cluster with replicas.
    #[cold]
    fn read_position_with_replicas(&self, context: &RequestContext<'_>) -> Option<DurablePosition> {
        let replica_batch = batch_for_read(self, context);
        let position = self.read_log_position(context);
        let start = LogPosition::from_raw(0);
        (replica_batch > 0 || position.is_some()).then(|| {
            let position = position.unwrap_or(start);
            DurablePosition {
                replica_batch,
                ..DurablePosition::new(position, context.meta.durability)
            }
        })
    }

    /// The log position that a reply waits for if it exposes these keys.
    pub(crate) fn read_log_position(&self, context: &RequestContext<'_>) -> Option<LogPosition> {
        let level = context.meta.durability;
        if !self.durability.gate.is_dirty(level) {
            return None;
        }
        let now = self.shard.log_position();
        if context.meta.spec.keys.is_empty() {
            self.durability.gate.any_dirty_position(level, now)
        } else {
            context
                .key_hashes(self.hash_seed)
                .filter_map(|hash| self.durability.gate.dirty_position(hash, level, now))
                .max()
        }
    }
}

/// Replies with an error to a command that was not started.
#[cold]
fn write_rejection(
    stats: &mut CoreStats,
    context: &RequestContext<'_>,
    error: Error,
    out: &mut Vec<u8>,
) {
    let mut line = String::new();
    error.write(&mut line);
    if let Some(row) = table::find_named(context.meta.spec.name.as_bytes()) {
        stats.count_rejected_after_start(row);
        stats.count_error(Some(row), &line);
    }
    Reply::new(out, context.meta.protocol).error_line(&line);
}

/// Refuses a command, or this core's part of it, because storage cannot be written now.
#[cold]
fn reject_unwritable(
    stats: &mut CoreStats,
    context: &RequestContext<'_>,
    refusable: bool,
    reason: &'static str,
    out: &mut Vec<u8>,
) {
    // Each core refuses its own part of a keyless command.
    if refusable && !context.meta.spec.keys.is_empty() {
        write_rejection(stats, context, Error::Message(reason), out);
    } else {
        Reply::new(out, context.meta.protocol).error_line(reason);
    }
}
