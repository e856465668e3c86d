//! Command dispatch: decodes received bytes, and routes each command to the shard that executes it.
//!
//! Requests are decoded in batches, and their keys are hashed once. Before the first request runs,
//! the keys on this shard are prefetched: first the hash buckets, then the index entries, then the
//! records. A batch ends early if the connection is closing, or has to wait for a multi-core
//! command or for flow control credit. Its other requests stay decoded until the session resumes.
//!
//! After the `checks`, a data command goes to `route` and a node command to `node_command`. A *node
//! command* is one that no shard executes, such as `INFO`. A *turn* is one iteration of the event
//! loop, and *credit* limits the requests in flight to another core.

pub(crate) mod audit_trail;
pub(crate) mod checks;
pub(crate) mod context;
pub(crate) mod execute;
mod flush_event;
mod import;
mod incoming;
pub(crate) mod internal;
mod node_command;
pub(crate) mod paths;
pub(crate) mod recheck;
mod route;
pub(crate) mod streamed_value;
mod timing;

use eagle_pmem::test_hooks::sizes;
use eagle_resp::{Args, ArgsBatch, DecodeResult, Decoder, Protocol};
use eagle_shard::{
    call::{DbId, KeyRef, RunningCommand, UnixMs},
    command::{SHARD_SEARCH, request_check},
    dash::HashedKey,
    error::Error,
    persistence::replica_mark::SET_REPLICA_MARK,
    spec::{ChannelArgs, CommandFlags, CommandGroup, CommandRunner},
};
use smallvec::SmallVec;
use tracing::span::EnteredSpan;

use self::context::{DecodedRequest, DispatchFlow, RequestBatch};
use super::{BATCH_MAX, Core, call::NodeHandler};
use crate::{
    acl::NODE_USER,
    config::Config,
    core::{
        connection::{
            Session, StopReason, connection_span, cross_protocol, decoder_limits, replayed_limits,
            table::is_proxy,
        },
        dispatch::{
            checks::error_line,
            timing::{SampleEnd, SampledBatch},
        },
        hold,
        metrics::{errors::ReplyOrigin, stats::CoreStats},
        order,
        transaction::{multi::stream_batch, script_cache::ScriptSource},
    },
    engine::request::{PipelineRole, RequestContext, RequestMeta, SlotCheck},
    log,
    origin::{PeerAddr, TurnTime},
    spares::Reusable,
    table::{self, CommandRow, FoundCommand, names::RenamedCommands},
};

/// The error for a remote client while neither a password nor the configuration protects the
/// server.
pub(super) const PROTECTED_MODE_DENIED: &str = "DENIED EagleDB is running in protected mode because protected \
                                     mode is enabled and no password is set for the default user. \
                                     In this mode connections are only accepted from the loopback \
                                     interface. If you want to connect from external computers, \
                                     either set a password (directive requirepass), or, if the \
                                     server cannot be reached by those you do not trust, disable \
                                     protected mode: send 'CONFIG SET protected-mode no' from the \
                                     loopback interface, or start the server with \
                                     '--protected-mode no'.";
/// An `EXEC` with up to this many commands is short.
const SHORT_EXEC_COMMANDS: usize = 8;
/// The maximum capacity of the reply buffer that a core reuses for node commands.
pub(super) const SCRATCH_CAPACITY_MAX: usize = 64 << 10;

/// The result of executing a connection's input.
pub(crate) struct RunProgress {
    /// Bytes that were executed.
    pub(crate) consumed: usize,
    /// Complete requests may remain, because the connection's quota for the turn was used up.
    pub(crate) has_more: bool,
    /// A lower bound on the bytes that a trailing partial request still needs. 0 if complete
    /// requests may precede it.
    bytes_needed: usize,
}

/// The error for a remote client that protected mode refuses, as in Redis.
#[must_use]
pub fn protected_mode_error(config: &Config, peer: &PeerAddr) -> Option<&'static str> {
    let PeerAddr::Tcp { remote, .. } = peer else {
        return None;
    };
    let is_open = config.acl.default_user().needs_no_password();
    let protected = config.protected_mode && is_open && !remote.ip().to_canonical().is_loopback();
    protected.then_some(PROTECTED_MODE_DENIED)
}

impl CoreStats {
    /// Counts a command that was started. `is_locked`: it is part of a transaction or script.
    #[inline]
    fn count_command(&mut self, session: &mut Session, row: &'static CommandRow, is_locked: bool) {
        session.activity.last_command = Some(row.spec);
        session.activity.commands += 1;
        if !is_locked {
            session.clear_caching_flag(Some(row.spec));
        }
        self.count_call(row);
    }
}

impl Core {
    /// Decodes and executes requests from offset `from`, up to the session's quota for the turn.
    pub(crate) fn run_requests(
        &mut self,
        session: &mut Session,
        bytes: &mut [u8],
        from: usize,
        now: TurnTime,
    ) -> RunProgress {
        let (mut consumed, mut bytes_needed) = (from, 0);
        let spare = &mut self.sessions.spare_buffers;
        session.replies.supply_buffer(|| spare.pop().unwrap_or_default());
        // The requests of an `EXEC` are not in the input.
        let (is_input, version) =
            (!session.is_executing_exec_queue(), (self.id, self.config_version));
        let kept =
            session.input.decoded.take_if(|_| is_input).and_then(|it| it.resume(from, version));
        let mut batch = kept.unwrap_or_else(|| self.sessions.spare_batches.take());
        // Readers wait for a batch of the stream, so only the time of a turn limits it.
        let has_quota = !self.runs_without_quota(session) && !session.runs_stream_batch();
        let quota = if has_quota { self.sessions.scheduler.command_quota(now) } else { usize::MAX };
        let has_more = loop {
            let remaining = quota.saturating_sub(session.turn.commands);
            if remaining == 0 || self.is_quota_exhausted(session) {
                break hold::batch::commit(self, session, now) && consumed < bytes.len();
            }
            let (decoded, is_last) = match batch.end() {
                Some(end) => (DecodeResult { consumed: end - consumed, ..<_>::default() }, false),
                None => self.decode_batch(session, &mut batch, (bytes, consumed), remaining, now),
            };
            bytes_needed = decoded.bytes_needed;
            let has_next = !is_last && consumed + decoded.consumed < bytes.len();
            let (next, flow) = match session.value_streamed_to_log {
                Some(_) => self.run_streamed_request(session, &batch, bytes, now),
                None => self.run_batch(session, &batch, bytes, (0, has_next), now),
            };
            let executed = next - std::mem::replace(&mut batch.next, next);
            let is_complete = next == batch.args.len();
            let end = match executed {
                _ if is_complete => consumed + decoded.consumed,
                0 => consumed,
                _ => batch.args.end(next - 1),
            };
            session.turn.commands += executed;
            session.turn.request_bytes += end - consumed;
            consumed = end;
            if !is_complete || flow != DispatchFlow::Next || !session.is_runnable() {
                // The batch is only a cache, so its other requests can also be decoded again.
                if !is_complete || decoded.error.is_some() {
                    batch.args.restore_inline_bytes(consumed, bytes);
                    session.decoder = Decoder::new();
                }
                bytes_needed = 0;
                break flow == DispatchFlow::QuotaExhausted && consumed < bytes.len();
            }
            if let Some(error) = decoded.error {
                session.replies.origin = ReplyOrigin::Counted;
                session.reply(|reply| error.write_line(reply.out));
                session.close_after_error();
                break false;
            }
            if is_last || consumed == bytes.len() {
                break false;
            }
        };
        match is_input && !has_more && session.batch_max() > 1 && batch.suspend(consumed, version) {
            true => session.input.decoded = Some(batch),
            false => self.sessions.spare_batches.recycle(batch),
        }
        RunProgress { consumed, has_more, bytes_needed }
    }

    /// A direct or shipped transaction is short, and would have to take its locks at the end of a
    /// quota.
    #[inline]
    fn runs_without_quota(&self, session: &Session) -> bool {
        self.hold.in_transaction() || is_proxy(session.conn)
    }

    /// Whether a session has used up its quota, or the turn has run too long.
    #[inline]
    fn is_quota_exhausted(&mut self, session: &Session) -> bool {
        session.turn.reply_bytes >= sizes::QUOTA_REPLY_BYTES.get()
            || !self.runs_without_quota(session)
                && (session.turn.request_bytes >= sizes::QUOTA_REQUEST_BYTES.get()
                    && !session.runs_stream_batch()
                    || session.turn.commands > 0 && self.is_turn_over_budget())
    }

    /// Executes a batch. `streamed_bytes` bytes of its longest argument were streamed to the log.
    /// If it `has_next`, that may continue its transactions on held cores. Returns the index of the
    /// first request that has not started.
    fn run_batch(
        &mut self,
        session: &mut Session,
        batch: &RequestBatch,
        bytes: &[u8],
        (streamed_bytes, has_next): (usize, bool),
        now: TurnTime,
    ) -> (usize, DispatchFlow) {
        let (requests, decoded_batch, mut from) = (&batch.args, &batch.resolved[..], batch.next);
        let mut result = (requests.len(), DispatchFlow::Next);
        let batch = SampledBatch::new(decoded_batch, requests, bytes, streamed_bytes);
        match session.is_executing_exec_queue() {
            true => self.metrics.timing.start_nested_batch(),
            false => self.metrics.timing.start_batch(decoded_batch.len()),
        }
        let is_logged = log::logs_requests();
        self.hold.reset_ready();
        for (index, resolved) in (from..).zip(&decoded_batch[from..]) {
            let args = requests.args(index, bytes);
            let (commands, unsent) = (session.activity.commands, session.unsent_bytes());
            let reply_bytes_before = session.turn.reply_bytes;
            let pending_before = session.unfinished_count();
            let request = is_logged.then(|| request_span(session, resolved));
            let flow = self.dispatch(session, *resolved, args, now);
            if let Some(_request) = request
                && session.activity.commands > commands
            {
                tracing::trace!(arguments = args.len(), "executed");
            }
            if self.metrics.monitor.has_monitors() && session.activity.commands > commands {
                self.show_to_monitors(session, resolved, args, now);
            }
            session.turn.reply_bytes += session.unsent_bytes().saturating_sub(unsent);
            let reply_bytes = session.turn.reply_bytes.saturating_sub(reply_bytes_before);
            if self.metrics.timing.ends_after(resolved.spec(), || args.bytes_len() + reply_bytes) {
                // If it continues on another core or later, its duration is only known then.
                let is_finished = session.activity.commands > commands
                    && (session.unfinished_count() <= pending_before || session.is_preparing());
                let ended_by =
                    if is_finished { SampleEnd::CommandDone } else { SampleEnd::Unfinished };
                let sample = batch.with_range(from..index + 1, reply_bytes);
                self.end_sample(session, &sample, ended_by, now);
                from = index + 1;
            }
            let is_late = resolved.spec().is_some_and(|spec| spec.work.may_be_slow())
                && !self.runs_without_quota(session)
                && self.is_turn_over_budget();
            if let Some(end) = batch_end(session, flow, index, is_late) {
                result = end;
                break;
            }
        }
        if from < result.0 {
            let sample = batch.with_range(from..result.0, 0);
            self.end_sample(session, &sample, SampleEnd::BatchDone, now);
        }
        let stays_open = has_next && result.1 == DispatchFlow::Next;
        if !(stays_open || hold::batch::commit(self, session, now))
            || self.ongoing.sharded_batch.is_some()
        {
            self.send_sharded_batch(session, now);
            result.1 = DispatchFlow::Stop;
        }
        result
    }

    /// Decodes up to `max` requests, finds their commands and shards, and prefetches their keys.
    /// Also returns whether no complete request follows.
    fn decode_batch(
        &mut self,
        session: &mut Session,
        batch: &mut RequestBatch,
        (bytes, from): (&mut [u8], usize),
        max: usize,
        now: TurnTime,
    ) -> (DecodeResult, bool) {
        // Queued requests were accepted already. One that failed now would keep the locks forever.
        let limits = match session.is_executing_exec_queue() {
            true => replayed_limits(),
            false => decoder_limits(&self.config, session),
        };
        let max = session.batch_max().min(max);
        batch.clear();
        let RequestBatch { args: requests, resolved, .. } = batch;
        let decoded = session.decoder.decode(bytes, from, &limits, max, requests);
        let resolve = |index| self.resolve_request(session, requests.args(index, bytes));
        resolved.extend((0..requests.len()).map(resolve));
        // The keys of a short `EXEC` were prefetched when its commands were queued.
        if resolved.len() > if session.is_executing_exec_queue() { SHORT_EXEC_COMMANDS } else { 1 }
        {
            self.prefetch_batch(session.db, resolved, requests, bytes);
        }
        if order::applies(self, session) {
            let is_mixed = order::assign_roles(session, resolved, self.cores);
            if is_mixed {
                self.hold.load.count_pipeline(&mut session.placement.pipeline_report);
            }
            if is_mixed || self.hold.load.serves_node {
                hold::pipeline::prefetch(self, session, resolved, now);
            }
        }
        (decoded, requests.len() < max)
    }

    /// Shows a started command to `MONITOR` clients, unless its transaction shows it later.
    fn show_to_monitors(
        &mut self,
        session: &mut Session,
        resolved: &DecodedRequest,
        args: Args<'_>,
        now: TurnTime,
    ) {
        if let FoundCommand::Command(row) = resolved.lookup
            && !session.defer_monitor_line(row.spec, args)
        {
            self.metrics.monitor.feed(session, row.spec, args, now);
        }
    }

    /// Prefetches the data that a batch uses on this shard.
    #[inline]
    fn prefetch_batch(
        &self,
        db: DbId,
        decoded_batch: &[DecodedRequest],
        requests: &ArgsBatch,
        bytes: &[u8],
    ) {
        let own = decoded_batch.iter().filter(|resolved| resolved.owner == self.id);
        self.prefetch(own.filter_map(|resolved| Some((db, resolved.key?))));
        let own =
            decoded_batch.iter().enumerate().filter(|(_, resolved)| resolved.owner == self.id);
        let named = own.filter_map(|(index, resolved)| match resolved.lookup {
            FoundCommand::Command(row) => {
                Some((resolved.key?, row.spec.likely_element(requests.args(index, bytes))?))
            }
            _ => None,
        });
        let is_string =
            |it: &DecodedRequest| it.spec().is_none_or(|it| it.group == CommandGroup::String);
        if !decoded_batch.iter().all(is_string) {
            self.engine.shard.prefetch_elements(db, named);
        }
    }

    /// Prefetches the records of up to one batch of keys: first all buckets, then the index
    /// entries, then the records, so that the cache misses overlap.
    pub(crate) fn prefetch(&self, keys: impl Iterator<Item = (DbId, HashedKey)>) {
        let mut located = SmallVec::<_, BATCH_MAX>::new();
        keys.for_each(|(db, key)| located.push((db, self.engine.shard.prefetch_bucket(db, key))));
        for (db, at) in &located {
            self.engine.shard.prefetch_entries(*db, *at);
        }
        let mut others = SmallVec::<_, BATCH_MAX>::new();
        let entries = located.iter().filter_map(|it| self.engine.shard.prefetch_record(it.0, it.1));
        entries.for_each(|entry| others.push(entry));
        self.engine.shard.prefetch_patches(&others);
    }

    #[inline(always)]
    pub(crate) fn resolve_request(&self, session: &Session, args: Args<'_>) -> DecodedRequest {
        let lookup = match &self.renamed_commands {
            None => table::find(args),
            Some(names) => find_renamed(names, session, args),
        };
        let key = match lookup {
            FoundCommand::Command(row) => {
                row.spec.first_key(args).and_then(|index| args.get(index))
            }
            _ => None,
        };
        let role = PipelineRole::Single;
        match key {
            None => DecodedRequest { lookup, key: None, owner: self.id, role },
            Some(bytes) => {
                let key = self.hash_key(bytes);
                DecodedRequest {
                    lookup,
                    key: Some(key.hashed),
                    owner: self.owning_core(&key),
                    role,
                }
            }
        }
    }

    /// Executes one request, or sends it to the core that executes it.
    pub(crate) fn dispatch(
        &mut self,
        session: &mut Session,
        resolved: DecodedRequest,
        args: Args<'_>,
        now: TurnTime,
    ) -> DispatchFlow {
        let flow = match resolved.lookup {
            FoundCommand::Command(row) => self.check_and_run(session, (row, resolved), args, now),
            found => self.refuse_unknown(session, found, args, now),
        };
        session.replies.count_errors(&mut self.metrics.stats);
        flow
    }

    /// Refuses, queues, defers or runs a command.
    #[inline(always)]
    fn check_and_run(
        &mut self,
        session: &mut Session,
        (row, resolved): (&'static CommandRow, DecodedRequest),
        args: Args<'_>,
        now: TurnTime,
    ) -> DispatchFlow {
        session.replies.origin = ReplyOrigin::Unchecked(row);
        if !row.spec.accepts_argc(args.len()) {
            return self.refuse_arity(session, row);
        }
        if !session.is_authenticated()
            && let Some(flow) = self.check_before_login(session, row, args)
        {
            return flow;
        }
        if session.access.needs_checks
            && let Some(flow) = self.check_access(session, row, &resolved, args, now)
        {
            return flow;
        }
        if !session.is_internal()
            && let Some(line) = self.server_state_error(row.spec)
            && !session.started_on_primary()
        {
            return session.reply_error(line);
        }
        if !row.spec.allowed_when_subscribed
            && session.is_subscriber()
            && session.protocol == Protocol::Resp2
            && !session.keys_are_locked()
        {
            const ALLOWED: &str = "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET \
                                   are allowed in this context";
            return session
                .reply_error(format!("ERR Can't execute '{}': {ALLOWED}", row.spec.name));
        }
        if session.is_queueing_multi()
            && !matches!(
                self.handler_of(row),
                Some(NodeHandler::LocalUnqueued(_) | NodeHandler::Transaction)
            )
        {
            return self.queue_or_refuse(session, row, args);
        }
        // A transaction that holds its locks never waits.
        if !session.keys_are_locked() {
            if !self.engine.locks.is_empty()
                && self.is_refused_as_busy(row)
                && !session.options.source.is_replayed()
            {
                return session.reply_error(self.busy_script_message());
            }
            if self.waits_for_earlier_work(session, row, now)
                || self.waits_for_frozen_slots(session, row, resolved.key)
                || self.waits_for_searches(session, row, args, now)
            {
                return DispatchFlow::Wait;
            }
        }
        self.run_command(session, (row, resolved), args, now)
    }

    /// Runs a command that has passed all checks, and counts and times it.
    #[inline]
    fn run_command(
        &mut self,
        session: &mut Session,
        (row, resolved): (&'static CommandRow, DecodedRequest),
        args: Args<'_>,
        now: TurnTime,
    ) -> DispatchFlow {
        let _running = RunningCommand::enter(row.spec);
        // This thread may have to release the other cores that it holds.
        if (self.hold.is_holding() || self.hold.in_transaction())
            && !hold::direct::before_command(self, session, row, (resolved.owner, args), now)
        {
            return DispatchFlow::Wait;
        }
        session.replies.origin = ReplyOrigin::Started(row);
        let meta = self.request_meta(session, row, resolved, now);
        let reply_bytes_max = self.sessions.output_limit.remaining_for(session, meta.reply_use);
        let mut context =
            RequestContext { meta, args, reply_bytes_max, now: meta.effective_time(now) };
        // The core that executes a command measures it.
        let is_local = resolved.owner == self.id
            || hold::pipeline::applies(self, resolved.role)
            || matches!(row.spec.run, CommandRunner::Node)
            || hold::direct::may_call_other_shards(self, row, args);
        let timer = if is_local { self.metrics.call_times.start_call(row, args) } else { None };
        let pending_before = session.unfinished_count();
        let flow = match (self.handler_of(row), row.spec.run) {
            (Some(NodeHandler::Transaction), _) => self.execute_transaction(session, row, now),
            (Some(NodeHandler::Script { source, is_read_only }), _) => {
                self.dispatch_script(session, row, (source, is_read_only), args, now)
            }
            (Some(NodeHandler::HashImport), _) => {
                self.import_hash(session, context, resolved.owner)
            }
            (Some(NodeHandler::AllCores { .. } | NodeHandler::AllCoresPlanned { .. }), _)
                if self.lacks_broadcast_credit(session, args) =>
            {
                DispatchFlow::Wait
            }
            (Some(run), _) => self.run_node_command(session, &run, args, now, row),
            (None, CommandRunner::Shard(_)) => {
                self.run_data_command(session, &mut context, resolved.owner)
            }
            (None, CommandRunner::Node | CommandRunner::Container) => {
                unreachable!("a command without a handler: {}", row.spec.name)
            }
        };
        if !matches!(flow, DispatchFlow::Wait | DispatchFlow::Restart) {
            let is_flush = row.is_audited && super::cluster::slot_migration::is_flush(row.spec);
            if !(is_flush && flush_event::precedes_sync(&self.shared, session)) {
                self.metrics.stats.count_command(session, row, meta.scope.is_locked());
            }
            self.end_dispatch_timer(session, (row, args), timer, (flow, pending_before));
            if row.is_audited {
                audit_trail::record_started(&self.shared, session, row, args, now);
            }
        }
        flow
    }

    /// Whether a command has to wait for something earlier: an unsent batch of multi-shard commands
    /// that lock their keys together, the end of a pause, or pending replies.
    #[inline]
    fn waits_for_earlier_work(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
        now: TurnTime,
    ) -> bool {
        if let Some(batch) = &self.ongoing.sharded_batch
            && (!batch.accepts(row.spec)
                || session.slot_check != SlotCheck::Unchecked
                || self.ongoing.pause.mode().is_some()
                || session.replies.is_full())
        {
            // It waits until the preceding multi-shard commands have been sent.
            return true;
        }
        // `WAIT` covers all of the client's earlier writes.
        let is_wait = || {
            row.spec.group == CommandGroup::Generic
                && row.spec.flags.contains(CommandFlags::BLOCKING)
        };
        // Relayed messages are already in flight, and a running command may need the node's sync.
        if self.ongoing.pause.mode().is_some()
            && !(session.is_internal() && (row.spec.group == CommandGroup::PubSub || is_wait()))
            && self.waits_for_pause(session, row.spec)
        {
            return true;
        }
        let is_publish = row.spec.channels == ChannelArgs::One;
        let needs_replies = match row.spec.group {
            // A client must not receive messages that it published before it subscribed.
            CommandGroup::PubSub => !is_publish,
            _ => is_wait(),
        };
        if session.replies.has_pending() && (needs_replies || session.replies.is_full()) {
            session.stop_reason = StopReason::AwaitsReplies;
            return true;
        }
        if row.spec.allowed_when_subscribed
            && !needs_replies
            && session.is_subscriber()
            && self.waits_as_subscriber(session, row)
        {
            return true;
        }
        // Other cores serve `PUBLISH` or `WATCH` at once, even if earlier requests wait there.
        matches!(row.spec.run, CommandRunner::Node)
            && (session.replies.has_pending_effects()
                && (is_publish
                    || !session.options.source.is_replayed()
                        && self.handler_of(row).is_some_and(NodeHandler::uses_other_cores))
                && order::stop(self, session)
                || row.spec.writes()
                    && order::applies(self, session)
                    && order::waits(self, session, None, true, now))
    }

    /// Builds the request metadata, which travels with the command to other cores.
    #[inline(always)]
    pub(super) fn request_meta(
        &self,
        session: &mut Session,
        row: &CommandRow,
        resolved: DecodedRequest,
        now: TurnTime,
    ) -> RequestMeta {
        RequestMeta {
            first_key: resolved.key,
            role: resolved.role,
            no_touch: session.options.no_touch,
            tracks_reads: session.tracks_reads(row.spec),
            source: session.options.source,
            scope: session.scope(),
            reply_use: session.reply_use(),
            transaction_time: if session.keys_are_locked() {
                session.as_of(now)
            } else {
                UnixMs(0)
            },
            durability: self.engine.durability_level(session.options.durability),
            slot_check: session.slot_check,
            has_unchecked_keys: session.script.as_ref().is_some_and(|it| it.has_unchecked_keys),
            user_id: session.access.user_id,
            config_version: self.config_version,
            ..RequestMeta::plain(row.spec, session.db, session.protocol)
        }
    }

    #[cold]
    fn refuse_unknown(
        &mut self,
        session: &mut Session,
        found: FoundCommand,
        args: Args<'_>,
        now: TurnTime,
    ) -> DispatchFlow {
        session.replies.origin = ReplyOrigin::Unknown(None);
        match found {
            FoundCommand::UnknownSubcommand(container) => {
                session.replies.origin = ReplyOrigin::Unknown(Some(container));
                let line = request_check::unknown_subcommand(container.spec, args);
                session.reply_error(line)
            }
            _ if session.is_internal() && args.get(0) == Some(SHARD_SEARCH.name.as_bytes()) => {
                self.serve_remote_search(session, args, now)
            }
            _ if session.is_internal() && args.get(0) == Some(SET_REPLICA_MARK.name.as_bytes()) => {
                stream_batch::write_mark(self, session, args, now)
            }
            _ if session.is_internal() && args.get(0) == Some(stream_batch::REQUEST_NAME) => {
                stream_batch::start(self, session, args, now)
            }
            _ if cross_protocol::is_http(args) => {
                cross_protocol::close_http_client(&self.shared, session, now)
            }
            _ => session.reply_error(request_check::unknown_command(args)),
        }
    }

    /// Refuses a command with a wrong number of arguments.
    #[cold]
    fn refuse_arity(&mut self, session: &mut Session, row: &'static CommandRow) -> DispatchFlow {
        self.refuse_command(session, row, error_line(Error::Arity(row.spec.name)).as_bytes())
    }

    /// Queues a request between `MULTI` and `EXEC`, if it is allowed there.
    #[inline(never)]
    fn queue_or_refuse(
        &mut self,
        session: &mut Session,
        row: &'static CommandRow,
        args: Args<'_>,
    ) -> DispatchFlow {
        if row.spec.flags.contains(CommandFlags::NO_MULTI) {
            return self.refuse_in_multi(session, row);
        }
        if let Some(NodeHandler::Script { source, .. }) = self.handler_of(row)
            && let Err(line) = self.check_queued_script(session, source, args)
        {
            return session.reply_error(line);
        }
        if let Some(NodeHandler::Script { source: ScriptSource::Text, .. }) = self.handler_of(row) {
            self.cache_script_on_all_cores(&args[1]);
        }
        if let Err(line) =
            self.engine.admit_command(row.spec.flags, session.options.source, session.scope())
        {
            return session.reply_error(line);
        }
        self.queue_request(session, row.spec, args)
    }

    /// The key at this argument index, with its hash and slot.
    pub(crate) fn key_at<'a>(&self, args: Args<'a>, index: usize) -> KeyRef<'a> {
        self.hash_key(
            args.get(index).expect("a row's key specification stays within its arguments"),
        )
    }
}

/// If the batch ends at the request with this index: how many requests were started, and why.
/// `is_late`: that request has used up the time of the turn.
#[inline]
fn batch_end(
    session: &mut Session,
    flow: DispatchFlow,
    index: usize,
    is_late: bool,
) -> Option<(usize, DispatchFlow)> {
    match flow {
        DispatchFlow::Next if session.is_runnable() => (is_late
            || session.turn.reply_bytes >= sizes::QUOTA_REPLY_BYTES.get())
        .then_some((index + 1, DispatchFlow::QuotaExhausted)),
        DispatchFlow::Next
        | DispatchFlow::Stop
        | DispatchFlow::Restart
        | DispatchFlow::QuotaExhausted => Some((index + 1, DispatchFlow::Stop)),
        DispatchFlow::Wait => {
            session.on_command_deferred();
            Some((index, DispatchFlow::Wait))
        }
    }
}

/// Log lines identify this request until the span is dropped.
#[cold]
fn request_span(session: &Session, resolved: &DecodedRequest) -> (EnteredSpan, EnteredSpan) {
    let name = resolved.spec().map_or("unknown", |spec| spec.name);
    // Spans are exited in reverse order.
    let connection = connection_span(session);
    (log::request_span(session.activity.commands + 1, name), connection)
}

/// Looks up a command despite `rename-command`. Nodes use the original names, and a Redis primary
/// propagates the new ones.
fn find_renamed(names: &RenamedCommands, session: &Session, args: Args<'_>) -> FoundCommand {
    let is_node = session.is_internal() || session.user.name() == NODE_USER;
    if (is_node || session.options.source.is_replayed())
        && let original @ FoundCommand::Command(row) = table::find(args)
        // Any permitted user can start a migration. So renamed admin commands stay renamed for it.
        && (is_node || !row.spec.flags.contains(CommandFlags::ADMIN))
    {
        return original;
    }
    names.find(args)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        core::{
            CoreConfig,
            event::{self, CoreActions},
        },
        origin::ConnId,
        shared::SharedState,
    };

    #[test]
    fn a_large_reply_leaves_no_large_buffer_behind() {
        // The buffer of a large node command reply is not retained. Buffers of ordinary size are.
        let shared = Arc::new(SharedState::new(Config::default(), 1, 0, 0));
        let mut core = Core::new(&CoreConfig::small(0, 1), shared).expect("memory for a shard");
        let (conn, now, mut actions) =
            (ConnId { index: 0, generation: 0 }, TurnTime::default(), CoreActions::default());
        core.step(
            event::CoreEvent::Accepted {
                conn,
                peer: PeerAddr::Unix { path: String::new() },
                fd: 0,
            },
            now,
            &mut actions,
        );
        for len in [1000, 10 << 20, 1000] {
            let mut bytes =
                format!("*2\r\n$4\r\nECHO\r\n${len}\r\n{}\r\n", "x".repeat(len)).into_bytes();
            core.step(event::CoreEvent::Received { conn, bytes: &mut bytes }, now, &mut actions);
            core.end_turn(now, &mut actions);
            let mut reply = Vec::new();
            assert!(core.take_output(conn, &mut reply) && reply.len() > len);
            core.step(event::CoreEvent::Sent { conn, bytes: reply.len() }, now, &mut actions);
            assert!(
                core.reply_scratch.capacity() <= SCRATCH_CAPACITY_MAX,
                "{} bytes after {len}",
                core.reply_scratch.capacity()
            );
        }
        assert!(core.reply_scratch.capacity() >= 1000);
    }
}
