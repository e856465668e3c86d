//! Command dispatch: decodes received bytes, and routes each command to the shard that executes it.
//!
//! Requests are decoded in batches, and their keys are hashed once. Before the first request runs,
//! the keys on this shard are prefetched: first the buckets, then the slot words, then the records.
//! A batch ends early if the connection has to wait at a barrier or for credit, or is closing.
//! Requests that were decoded beyond that point are decoded again later.

pub(crate) mod arriving;
pub(crate) mod checks;
pub(crate) mod context;
pub(crate) mod execute;
mod import;
mod incoming;
pub(crate) mod internal;

use eagle_resp::{Args, Decoder, Limits, Protocol, Reply, Requests};
use eagle_shard::{
    call::{DbId, Key, UnixMs},
    command::{SEARCH_SHARE, refusal, stream::wait},
    dash::Hashed,
    error::Error,
    memory::free_space::PartBytes,
    spec::{ChannelArgs, Flags, Group, Route, Run, Steps},
};
use smallvec::SmallVec;
use tracing::span::EnteredSpan;

use self::context::{DecodedRequest, Flow, RequestContext, Terms};
use super::{
    BATCH, Core,
    call::{Begin, NodeCall, NodeRun},
    cluster::redirect::SlotCheck,
};
use crate::{
    config::Config,
    core::{
        connection::{
            Halt, Session,
            fairness::{SHARE_BYTES, SHARE_REPLY_BYTES},
            intrusion, random_fields,
        },
        metrics::timing::{EndedBy, Sampled},
        rpc::message::{RequestId, RequestKind},
        transaction::{key_analysis::Reach, script::ScriptSource},
    },
    log,
    origin::{self, CoreId, Now, Peer},
    table::{self, Found, Row},
};

/// The error for a remote client while neither a password nor the configuration protects the
/// server.
const PROTECTED_MODE_DENIED: &str = "DENIED EagleDB is running in protected mode because protected \
                                     mode is enabled and no password is set for the default user. \
                                     In this mode connections are only accepted from the loopback \
                                     interface. If you want to connect from external computers, \
                                     either set a password (directive requirepass), or, if the \
                                     server cannot be reached by those you do not trust, disable \
                                     protected mode: send 'CONFIG SET protected-mode no' from the \
                                     loopback interface, or start the server with \
                                     '--protected-mode no'.";
/// The maximum capacity of the reply buffer that a core reuses for node commands.
const SCRATCH_KEPT_MAX: usize = 64 << 10;

/// The result of executing a connection's input.
pub(crate) struct Ran {
    /// Bytes that were executed.
    pub(crate) done: usize,
    /// Complete requests may remain, because the connection's quota for the turn was used up.
    pub(crate) more: bool,
    /// A lower bound on the bytes that a trailing partial request still needs. 0 if complete
    /// requests may precede it.
    need: usize,
}

/// The error for a remote client that protected mode refuses, as in Redis.
#[must_use]
pub fn protection(config: &Config, peer: &Peer) -> Option<&'static str> {
    let Peer::Tcp { remote, .. } = peer else {
        return None;
    };
    let is_open = config.acl.default_user().needs_no_password();
    let protected = config.protected_mode && is_open && !remote.ip().to_canonical().is_loopback();
    protected.then_some(PROTECTED_MODE_DENIED)
}

impl Core {
    /// Decodes and executes requests from offset `from`, up to the session's quota for the turn.
    pub(crate) fn run(
        &mut self,
        session: &mut Session,
        bytes: &mut [u8],
        from: usize,
        now: Now,
    ) -> Ran {
        let (mut done, mut need) = (from, 0);
        let spare = &mut self.sessions.spare;
        session.replies.lend(|| spare.pop().unwrap_or_default());
        let mut requests = std::mem::take(&mut self.requests);
        let share = self.sessions.shares.commands(now);
        let more = loop {
            let left = share.saturating_sub(session.spent);
            if left == 0 || self.has_used_share(session) {
                break done < bytes.len();
            }
            let limits = self.limits(session);
            let has_value = session.arriving.is_some();
            let is_batched = session.is_authenticated() && !has_value;
            let max = if is_batched { session.batch_max().min(left) } else { 1 };
            requests.clear();
            let decoded = session.decoder.decode(bytes, done, &limits, max, &mut requests);
            need = decoded.need;
            let (executed, flow) = if has_value {
                self.run_with_value(session, &requests, bytes, now)
            } else {
                self.run_batch(session, &requests, bytes, 0, now)
            };
            let whole = executed == requests.len();
            let end = if whole {
                done + decoded.consumed
            } else if executed > 0 {
                requests.end(executed - 1)
            } else {
                done
            };
            session.spent += executed;
            session.spent_bytes += end - done;
            done = end;
            if !whole || flow != Flow::Next || !session.runs() {
                // Requests after the last executed one are decoded again when the session resumes.
                if !whole || decoded.error.is_some() {
                    requests.restore(done, bytes);
                    session.decoder = Decoder::new();
                }
                need = 0;
                break flow == Flow::Full && done < bytes.len();
            }
            if let Some(error) = decoded.error {
                session.replies.now(|out| {
                    error.write_line(out);
                    None
                });
                session.refuse();
                break false;
            }
            if requests.len() < max {
                break false;
            }
        };
        self.requests = requests;
        Ran { done, more, need }
    }

    /// Whether a session has used up its quota, or the turn has run too long.
    #[inline]
    fn has_used_share(&mut self, session: &Session) -> bool {
        session.spent_bytes >= SHARE_BYTES
            || session.spent_replies >= SHARE_REPLY_BYTES
            || session.spent > 0 && self.is_turn_long()
    }

    /// The limits on a session's requests.
    fn limits(&self, session: &Session) -> Limits {
        Limits {
            bulk_len_max: usize::try_from(self.config.proto_max_bulk_len).unwrap_or(usize::MAX),
            args_max: self.config.proto_max_multibulk_len as usize,
            authenticated: session.is_authenticated(),
            ..Limits::default()
        }
    }

    /// Executes a batch. `unseen` bytes of its longest argument were streamed to the log. Returns
    /// how many requests were started.
    fn run_batch(
        &mut self,
        session: &mut Session,
        requests: &Requests,
        bytes: &[u8],
        unseen: usize,
        now: Now,
    ) -> (usize, Flow) {
        let mut planned = std::mem::take(&mut self.planned);
        planned.clear();
        planned.extend((0..requests.len()).map(|index| self.plan(requests.args(index, bytes))));
        if planned.len() > 1 {
            self.prefetch_own(session.db, &planned, requests, bytes);
        }
        let mut result = (requests.len(), Flow::Next);
        let (batch, mut from) = (Sampled::of(&planned, requests, bytes, unseen), 0);
        self.metrics.samples.begin(planned.len());
        let is_logged = log::is_of_requests();
        for (index, plan) in planned.iter().enumerate() {
            let args = requests.args(index, bytes);
            let (commands, unsent) = (session.commands, session.unsent_bytes());
            let spent_replies = session.spent_replies;
            let awaited = session.replies.awaited();
            let request = is_logged.then(|| log_request(session, plan));
            let flow = self.dispatch(session, *plan, args, now);
            if let Some(_request) = request
                && session.commands > commands
            {
                tracing::trace!(arguments = args.len(), "executed");
            }
            if self.metrics.monitor.is_watched()
                && session.commands > commands
                && let Found::Row(row) = plan.found
                && !session.shows_later(row.spec, args)
            {
                self.show(session, row.spec, args, now);
            }
            session.spent_replies += session.unsent_bytes().saturating_sub(unsent);
            let reply_bytes = session.spent_replies.saturating_sub(spent_replies);
            if self.sample_ends(plan, args, reply_bytes) {
                // If it continues on another core or later, its duration is only known then.
                let is_over = session.commands > commands && session.replies.awaited() <= awaited;
                let ended_by = if is_over { EndedBy::Last } else { EndedBy::Other };
                self.end_sample(session, &batch.part(from..index + 1, reply_bytes), ended_by, now);
                from = index + 1;
            }
            result = match flow {
                Flow::Next if session.runs() && session.spent_replies < SHARE_REPLY_BYTES => {
                    continue;
                }
                Flow::Next if session.runs() => (index + 1, Flow::Full),
                Flow::Next | Flow::Stop | Flow::Again | Flow::Full => (index + 1, Flow::Stop),
                Flow::Wait => (index, Flow::Wait),
            };
            break;
        }
        if from < result.0 {
            self.end_sample(session, &batch.part(from..result.0, 0), EndedBy::Batch, now);
        }
        if self.ongoing.per_shard.is_some() {
            self.send_per_shard(session, now);
            result.1 = Flow::Stop;
        }
        self.planned = planned;
        result
    }

    /// Prefetches the data that a batch uses on this shard.
    #[inline]
    fn prefetch_own(
        &self,
        db: DbId,
        planned: &[DecodedRequest],
        requests: &Requests,
        bytes: &[u8],
    ) {
        let own = planned.iter().filter(|plan| plan.owner == self.id);
        self.prefetch(own.filter_map(|plan| Some((db, plan.key?))));
        let own = planned.iter().enumerate().filter(|(_, plan)| plan.owner == self.id);
        let named = own.filter_map(|(index, plan)| match plan.found {
            Found::Row(row) => Some((plan.key?, row.spec.element(requests.args(index, bytes))?)),
            _ => None,
        });
        self.shard.prefetch_elements(db, named);
    }

    /// Prefetches the records of up to one batch of keys: first all buckets, then the slot words,
    /// then the records, so that the cache misses overlap.
    pub(crate) fn prefetch(&self, keys: impl Iterator<Item = (DbId, Hashed)>) {
        let located: SmallVec<[_; BATCH]> =
            keys.map(|(db, key)| (db, self.shard.prefetch_bucket(db, key))).collect();
        for (db, at) in &located {
            self.shard.prefetch_words(*db, *at);
        }
        for (db, at) in &located {
            self.shard.prefetch_record(*db, *at);
        }
    }

    pub(crate) fn plan(&self, args: Args<'_>) -> DecodedRequest {
        let found = match &self.names {
            None => table::find(args),
            Some(names) => names.find(args),
        };
        let key = match found {
            Found::Row(row) => row.spec.first_key(args).and_then(|index| args.get(index)),
            _ => None,
        };
        match key {
            None => DecodedRequest { found, key: None, owner: self.id },
            Some(bytes) => {
                let key = self.key(bytes);
                DecodedRequest { found, key: Some(key.hashed), owner: self.owner(&key) }
            }
        }
    }

    /// Executes one request, or sends it to the core that executes it.
    pub(crate) fn dispatch(
        &mut self,
        session: &mut Session,
        plan: DecodedRequest,
        args: Args<'_>,
        now: Now,
    ) -> Flow {
        let row = match plan.found {
            Found::Row(row) => row,
            found => return self.refuse_unknown(session, found, args, now),
        };
        if !row.spec.takes(args.len()) {
            return self.refuse_arity(session, row);
        }
        if !session.is_authenticated() && !row.spec.flags.contains(Flags::NO_AUTH) {
            return self.refuse(session, row, Error::Line("NOAUTH Authentication required."));
        }
        if session.is_checked
            && let Some(flow) = self.check(session, row, &plan, args, now)
        {
            return flow;
        }
        if !session.is_of_node()
            && let Some(line) = self.why_not_now(row.spec)
            && !session.runs_as_of_primary()
        {
            return self.refuse(session, row, Error::Line(line));
        }
        if !row.spec.is_for_listeners
            && session.listens()
            && session.protocol == Protocol::Resp2
            && !session.keys_are_locked()
        {
            return self.refuse_to_listener(session, row);
        }
        if session.queues()
            && !matches!(self.run_of(row), Some(NodeRun::AtOnce(_) | NodeRun::Transaction))
        {
            return self.queue_or_refuse(session, row, args);
        }
        // A transaction that holds its locks never waits.
        if !session.keys_are_locked() {
            if !self.ongoing.locks.is_empty() && self.is_refused_as_busy(row) {
                return self.refuse(session, row, self.busy_error());
            }
            if self.waits_before(session, row) || self.waits_for_slots(session, row, plan.key) {
                return Flow::Wait;
            }
        }
        self.run_command(session, (row, plan), args, now)
    }

    /// Runs a command that has passed all checks, and counts and times it.
    #[inline]
    fn run_command(
        &mut self,
        session: &mut Session,
        (row, plan): (&'static Row, DecodedRequest),
        args: Args<'_>,
        now: Now,
    ) -> Flow {
        let is_locked = session.keys_are_locked();
        let terms = self.terms_of(session, row, plan.key, now);
        let room = self.sessions.output_limit.room(session);
        let context = RequestContext { terms, args, room, now: terms.time(now) };
        // The core that executes a command measures it.
        let is_here = plan.owner == self.id || matches!(row.spec.run, Run::Node);
        let timer = if is_here { self.metrics.times.start_call(row, args) } else { None };
        let awaited = session.replies.awaited();
        let flow = match (self.run_of(row), row.spec.run) {
            (Some(NodeRun::Transaction), _) => self.execute_transaction(session, row, now),
            (Some(NodeRun::Script { source, is_read_only }), _) => {
                self.script(session, row, (source, is_read_only), args, now)
            }
            (Some(NodeRun::Fields), _) => self.import_hash(session, context, plan.owner, row),
            (Some(NodeRun::Every { .. }), _) if self.lacks_credit_for_copies(session, args) => {
                Flow::Wait
            }
            (Some(run), _) => self.node_command(session, &run, args, now, row),
            (None, Run::Shard(_)) => self.data_command(session, context, plan.owner),
            (None, Run::Node | Run::Container) => {
                unreachable!("a command without a handler: {}", row.spec.name)
            }
        };
        if !matches!(flow, Flow::Wait | Flow::Again) {
            self.count_command(session, row, is_locked);
            self.end_dispatch_timer(session, (row, args), timer, (flow, awaited));
        }
        flow
    }

    /// Counts a command that was started.
    #[inline]
    fn count_command(&mut self, session: &mut Session, row: &'static Row, is_locked: bool) {
        session.last = Some(row.spec);
        session.commands += 1;
        if !is_locked {
            session.forget_caching(Some(row.spec));
        }
        self.metrics.stats.count(row);
    }

    /// Whether a command has to wait for something earlier: an unsent fan-out batch, the end of a
    /// pause, or pending replies.
    #[inline]
    fn waits_before(&mut self, session: &mut Session, row: &'static Row) -> bool {
        if let Some(batch) = &self.ongoing.per_shard
            && (!batch.takes(row.spec)
                || session.slot_check != SlotCheck::Free
                || self.ongoing.pause.now().is_some()
                || session.replies.is_full())
        {
            // It waits until the preceding fan-outs have been sent.
            return true;
        }
        // Messages relayed from other nodes are already in flight.
        let is_relayed = session.is_of_node() && row.spec.group == Group::PubSub;
        if self.ongoing.pause.now().is_some()
            && !is_relayed
            && self.waits_for_pause(session, row.spec)
        {
            return true;
        }
        // A client's earlier writes must be visible to subscribers before its message arrives. And
        // a client must not receive messages that it published before it subscribed.
        let is_early = match row.spec.group {
            Group::PubSub if row.spec.channels == ChannelArgs::One => {
                session.replies.awaits_effects()
            }
            Group::PubSub => session.replies.awaits(),
            // `WAIT` covers all of the client's earlier writes.
            Group::Generic if row.spec.flags.contains(Flags::BLOCKING) => session.replies.awaits(),
            _ => false,
        };
        let waits = is_early || session.replies.is_full();
        if waits {
            session.halt = Halt::Replies;
        }
        waits
    }

    /// Builds the request metadata, which travels with the command to other cores.
    #[inline]
    fn terms_of(&self, session: &mut Session, row: &Row, key: Option<Hashed>, now: Now) -> Terms {
        Terms {
            spec: row.spec,
            db: session.db,
            protocol: session.protocol,
            key,
            no_touch: session.no_touch,
            is_step: false,
            is_speculative: false,
            tracks: session.remembers(row.spec),
            is_replayed: session.replays,
            in_transaction: session.keys_are_locked(),
            as_of: if session.keys_are_locked() { session.as_of(now) } else { UnixMs(0) },
            level: self.level_of(session),
            slot_check: session.slot_check,
            allowed_in: self.config_version as u32,
            part: PartBytes::default(),
        }
    }

    #[cold]
    fn refuse_unknown(
        &mut self,
        session: &mut Session,
        found: Found,
        args: Args<'_>,
        now: Now,
    ) -> Flow {
        match found {
            Found::UnknownSubcommand(container) => {
                let line = refusal::unknown_subcommand(container.spec, args);
                self.refuse_bytes(session, Some(container), &line)
            }
            _ if session.is_of_node() && args.get(0) == Some(SEARCH_SHARE.name.as_bytes()) => {
                self.share_search(session, args, now)
            }
            _ if intrusion::is_http(args) => self.repel(session, now),
            _ => self.refuse_bytes(session, None, &refusal::unknown_command(args)),
        }
    }

    /// Refuses a command with a wrong number of arguments.
    #[cold]
    fn refuse_arity(&mut self, session: &mut Session, row: &'static Row) -> Flow {
        if session.queues() && matches!(self.run_of(row), Some(NodeRun::Transaction)) {
            return self.refuse_end(session, row);
        }
        self.refuse(session, row, Error::Arity(row.spec.name))
    }

    /// Refuses a command that a RESP2 client may not send while subscribed.
    #[cold]
    fn refuse_to_listener(&mut self, session: &mut Session, row: &'static Row) -> Flow {
        const ALLOWED: &str = "only (P|S)SUBSCRIBE / (P|S)UNSUBSCRIBE / PING / QUIT / RESET are \
                               allowed in this context";
        let line = format!("ERR Can't execute '{}': {ALLOWED}", row.spec.name);
        self.metrics.stats.rejected_call(row);
        self.refuse_bytes(session, Some(row), line.as_bytes())
    }

    /// Queues a request between `MULTI` and `EXEC`, if it is allowed there.
    fn queue_or_refuse(
        &mut self,
        session: &mut Session,
        row: &'static Row,
        args: Args<'_>,
    ) -> Flow {
        if row.spec.flags.contains(Flags::NO_MULTI) {
            let line = "ERR Command not allowed inside a transaction";
            return self.refuse(session, row, Error::Line(line));
        }
        if let Some(NodeRun::Script { source, .. }) = self.run_of(row)
            && let Err(line) = self.check_queued_script(session, source, args)
        {
            return self.refuse(session, row, Error::Line(line));
        }
        if let Some(NodeRun::Script { source: ScriptSource::Text, .. }) = self.run_of(row) {
            self.teach(&args[1]);
        }
        if let Err(error) = self.admit_queued(row, args) {
            return self.refuse(session, row, error);
        }
        self.queue_request(session, row.spec, args)
    }

    fn data_command(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
        owner: CoreId,
    ) -> Flow {
        if let Some(error) = self.why_not_flushed(session, context.terms.spec) {
            return self.refuse(session, table::row(context.terms.spec), error);
        }
        let waits = match context.terms.spec.route {
            // A transaction does not wait for keys.
            _ if session.keys_are_locked() => false,
            Route::Keys(Steps::Await | Steps::AwaitPass) => true,
            Route::Keys(Steps::Streams) => wait::block_ms(context.args).is_some(),
            _ => false,
        };
        if self.cores == 1
            && !waits
            && !matches!(
                context.terms.spec.route,
                Route::Keys(Steps::Copy | Steps::Pick) | Route::Search(_)
            )
            && !self.flushes_stored_definitions(&context.terms)
        {
            return self.one_shard(session, context, owner);
        }
        match context.terms.spec.route {
            Route::Keys(Steps::Pick) if random_fields::count_of(context.args).is_some() => {
                self.begin_steps(session, context, Steps::Pick)
            }
            Route::Keys(Steps::Copy) if !self.copies_at_once(&context, owner) => {
                self.begin_steps(session, context, Steps::Copy)
            }
            Route::Keys(Steps::Fetch)
                if context.terms.spec.deriving_option(context.args).is_some() =>
            {
                self.begin_steps(session, context, Steps::Derive)
            }
            Route::Keys(Steps::Single | Steps::Pick) | Route::Home => {
                self.one_shard(session, context, owner)
            }
            _ if waits && self.same_owner(context, owner) => {
                self.begin_await(session, &context, owner)
            }
            Route::Keys(_) if self.same_owner(context, owner) => {
                self.one_shard(session, context, owner)
            }
            Route::Keys(steps) => self.begin_steps(session, context, steps),
            Route::Split(merge) => {
                let is_single = self.ongoing.per_shard.is_none() && self.same_owner(context, owner);
                if is_single || !context.terms.spec.keys_are_whole(context.args) {
                    self.one_shard(session, context, owner)
                } else {
                    self.begin_per_shard(session, context, merge)
                }
            }
            Route::Every(_) if context.terms.spec.writes() => {
                self.begin_everywhere(session, context)
            }
            Route::Every(_) | Route::Cursor | Route::Random if session.sees_one_shard() => {
                self.one_shard(session, context, self.id)
            }
            Route::Every(merge) => self.begin_every(session, context, merge),
            Route::Cursor => self.begin_scan(session, context),
            Route::Search(topic) => self.begin_search(session, context, topic),
            Route::Random => self.begin_everywhere(session, context),
        }
    }

    /// Whether a COPY runs in one step: its keys are on this shard, and the value is small. This
    /// core cannot know the size if keys are locked or on another shard.
    fn copies_at_once(&self, context: &RequestContext<'_>, owner: CoreId) -> bool {
        let is_here =
            owner == self.id && self.ongoing.locks.is_empty() && self.same_owner(*context, owner);
        is_here && !self.shard.is_copied_in_slices(context.terms.db, self.key_at(context.args, 1))
    }

    fn same_owner(&self, context: RequestContext<'_>, owner: CoreId) -> bool {
        context
            .terms
            .spec
            .key_indices(context.args)
            .skip(1)
            .all(|index| self.owner(&self.key(&context.args[index])) == owner)
    }

    /// Reserves the reply slot for a single-shard command.
    pub(super) fn keep_place(session: &mut Session, context: &RequestContext<'_>) -> u32 {
        let request = session.replies.later();
        if context.terms.spec.writes() {
            session.replies.last_writes();
        }
        request
    }

    fn one_shard(
        &mut self,
        session: &mut Session,
        context: RequestContext<'_>,
        owner: CoreId,
    ) -> Flow {
        if owner != self.id {
            if !self.has_credit(owner, session) {
                session.halt = Halt::Credit;
                return Flow::Wait;
            }
            let request = Self::keep_place(session, &context);
            let request_id = RequestId::Reply { conn: session.conn, request };
            let kind =
                if session.keys_are_locked() { RequestKind::RunLocked } else { RequestKind::Run };
            self.send_request(owner, request_id, session.conn, kind, &context);
            return Flow::Next;
        }
        if !self.ongoing.locks.is_empty() && !session.keys_are_locked() {
            let (client, keys) = ((self.id, session.conn), context.hashes(self.hash_seed));
            let kind = RequestKind::of_single(&context);
            if self.ongoing.locks.stops(kind, context.terms.spec.writes(), client, keys) {
                if self.is_stopped_by_busy(kind, &context) {
                    let row = table::row(context.terms.spec);
                    return self.refuse(session, row, self.busy_error());
                }
                if !self.has_credit(self.id, session) {
                    session.halt = Halt::Credit;
                    return Flow::Wait;
                }
                let request = Self::keep_place(session, &context);
                let request_id = RequestId::Reply { conn: session.conn, request };
                self.wait_for_keys(self.id, request_id, session.conn, kind, &context);
                return Flow::Next;
            }
        }
        if session.keys_are_locked()
            && context.terms.spec.writes()
            && !self.ongoing.transactions.is_slice()
        {
            self.join_transaction(self.id, session.conn);
        }
        self.execute_for(session, &context);
        Flow::Next
    }

    fn node_command(
        &mut self,
        session: &mut Session,
        run: &NodeRun,
        args: Args<'_>,
        now: Now,
        row: &'static Row,
    ) -> Flow {
        // Log lines of admin commands always identify the connection. Those of other commands only
        // do at verbose levels.
        let _connection = row.spec.flags.contains(Flags::ADMIN).then(|| log_connection(session));
        let mut out = std::mem::take(&mut self.scratch);
        out.clear();
        let protocol = session.protocol;
        let reply = Reply::within(&mut out, protocol, self.sessions.output_limit.room(session));
        let mut call = NodeCall { spec: row.spec, args, session, now, reply };
        let result = match run {
            NodeRun::Here(function) | NodeRun::AtOnce(function) => {
                function(self, &mut call).map(|()| Begin::Replied)
            }
            NodeRun::Transaction | NodeRun::Script { .. } | NodeRun::Fields => {
                unreachable!("these handlers are dispatched earlier")
            }
            NodeRun::Every { begin, .. } | NodeRun::EveryLater { begin, .. } => {
                begin(self, &mut call)
            }
        };
        let is_cut = call.reply.is_cut();
        let flow = match result {
            Ok(Begin::Replied) if is_cut => {
                let is_muted = session.replies.is_muted();
                session.replies.now(|_| None);
                self.heed_cut(session, is_muted);
                Flow::Next
            }
            Ok(Begin::Replied) => {
                session.replies.now(|replies| {
                    replies.extend_from_slice(&out);
                    None
                });
                Flow::Next
            }
            Ok(Begin::FanOut) => self.begin_reports(session, row, args, 0),
            Ok(Begin::Request(cores)) => self.request_reports_from(session, row, args, &cores),
            Ok(Begin::Wait) => {
                session.halt = Halt::Credit;
                Flow::Wait
            }
            Ok(Begin::Noted(note)) => self.begin_reports(session, row, args, note),
            Ok(Begin::Lock) => {
                self.transact_alone(session, row, args, (Reach::Declared, true), now)
            }
            Ok(Begin::LockAll) => self.transact_alone(session, row, args, (Reach::All, true), now),
            Ok(Begin::BackgroundJob(task, log_job)) => {
                self.begin_job(session, row, args, task, log_job)
            }
            Ok(Begin::Snapshot(after)) => self.begin_snapshot(session, row, args, after, now),
            Err(error) => self.fail(session, row, error),
        };
        if out.capacity() <= SCRATCH_KEPT_MAX {
            self.scratch = out;
        }
        flow
    }

    /// The key at this argument index, with its hash and slot.
    pub(crate) fn key_at<'a>(&self, args: Args<'a>, index: usize) -> Key<'a> {
        self.key(args.get(index).expect("a row's key specification stays within its arguments"))
    }
}

/// Log lines identify this connection until the span is dropped.
pub(crate) fn log_connection(session: &Session) -> EnteredSpan {
    log::connection(session.id, &origin::remote(&session.peer))
}

/// Log lines identify this request until the span is dropped.
#[cold]
fn log_request(session: &Session, plan: &DecodedRequest) -> (EnteredSpan, EnteredSpan) {
    let name = match plan.found {
        Found::Row(row) => row.spec.name,
        Found::Unknown | Found::UnknownSubcommand(_) => "unknown",
    };
    // Spans are exited in reverse order.
    let connection = log_connection(session);
    (log::request(session.commands + 1, name), connection)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::{
        core::{
            CoreConfig,
            event::{self, Actions},
        },
        origin::ConnId,
        shared::Shared,
    };

    #[test]
    fn a_large_reply_leaves_no_large_buffer_behind() {
        // The buffer of a large node command reply is not retained. Buffers of ordinary size are.
        let shared = Arc::new(Shared::new(Config::default(), 1, 0, 0));
        let mut core = Core::new(&CoreConfig::small(0, 1), shared).expect("memory for a shard");
        let (conn, now, mut actions) =
            (ConnId { index: 0, generation: 0 }, Now::default(), Actions::default());
        core.step(
            event::Event::Accepted { conn, peer: Peer::Unix { path: String::new() }, fd: 0 },
            now,
            &mut actions,
        );
        for len in [1000, 10 << 20, 1000] {
            let mut bytes =
                format!("*2\r\n$4\r\nECHO\r\n${len}\r\n{}\r\n", "x".repeat(len)).into_bytes();
            core.step(event::Event::Received { conn, bytes: &mut bytes }, now, &mut actions);
            core.end_turn(now, &mut actions);
            let mut reply = Vec::new();
            assert!(core.take_output(conn, &mut reply) && reply.len() > len);
            core.step(event::Event::Sent { conn, bytes: reply.len() }, now, &mut actions);
            assert!(
                core.scratch.capacity() <= SCRATCH_KEPT_MAX,
                "{} bytes after {len}",
                core.scratch.capacity()
            );
        }
        assert!(core.scratch.capacity() >= 1000);
    }
}
