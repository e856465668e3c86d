//! Limits on the memory that commands hold outside their session buffers. None of it counts towards
//! `maxmemory`, so one client cannot cause the eviction of other clients' keys.
//!
//! Each limit is a fraction of the client memory limit ([`Core::client_memory_limit`]):
//!
//! | memory | fraction | when exceeded |
//! | --- | --- | --- |
//! | large responses in messages | 1/2 | requests from other cores wait |
//! | large responses in transit to sessions | 1 | further ones are truncated |
//! | values fetched from other shards | 1/8 | commands run one at a time |
//! | scripts that yield or await a reply | 1/4 | further ones wait to start |
//! | searches in progress | 1/4 | long searches run one at a time; at 1 they fail |
//! | cursors | 1/2 | further ones are refused |
//! | running offloaded commands | 1/2 | further ones wait |
//! | arguments of offloaded commands | 1 | further ones run in one piece |
//! | cached scripts, tracked keys | 1/2 each | old entries are dropped |
//!
//! Responses below [`LARGE_BUFFER_BYTES`] are not counted, so that ordinary commands write to no
//! shared counter. Flow control between cores bounds their number.
//!
//! A multi-shard command sends *steps* (internal requests) to its shards, and does long work in
//! bounded *slices*. `index` identifies a *fan-out*, the state of a command that awaits other cores
//! or a background job. An *offloaded* command runs on a thread pool. Cursors are those of
//! `FT.AGGREGATE`.

use eagle_resp::Args;
use eagle_shard::{
    command::{self as data, SHARD_SEARCH},
    search::SearchMemory,
    spec::{CommandRoute, CommandSpec, MultiKeyPlan},
};

use crate::{
    core::{
        Core,
        blocked::table::WakeOn,
        connection::{Session, StopReason},
        ongoing::OngoingWork,
        rpc::message::LARGE_BUFFER_BYTES,
        transaction::fan_out::FanOutFailure,
    },
    engine::request::{PeerRequest, RequestId, RequestKind, RequestMeta, RequestScope},
    origin::{CoreId, TurnTime},
};

/// Fetched values may use the limit divided by this. A command copies them several times.
const FETCHED_DIVISOR: usize = 8;
/// The floor of the limit on responses in messages.
const IN_MESSAGES_BYTES_MIN: usize = 4 << 20;
/// The floor of the limit on a per-core table.
const TABLE_BYTES_MIN: usize = 8 << 20;
/// New scripts wait once running ones use the limit divided by this.
const SCRIPTS_DIVISOR: usize = 4;
/// What a suspended script counts for, at least. The size of the reply that it awaits is unknown,
/// so without this any number of scripts could start, and then each receive a large value.
pub(crate) const SUSPENDED_SCRIPT_BYTES_MIN: usize = 256 << 10;
/// The floor of the limit on the response to one step of a multi-shard command, however low the
/// output limit is. The response may be for a script and never reach the client.
pub(crate) const STEP_BYTES_MIN: usize = 128 << 20;
/// The retry interval of commands that wait for memory, which another core may release.
const RETRY_US: u64 = 2_000;

/// Whether this is a step that fetches values for a command on another shard.
pub(crate) fn fetches_values(spec: &CommandSpec) -> bool {
    let steps = [
        &data::FETCH_VALUE,
        &data::FETCH_RESULT,
        &data::sort::FETCH_SORT_ELEMENTS,
        &data::sort::FETCH_SORT_VALUES,
    ];
    steps.into_iter().any(|step| std::ptr::eq(spec, step))
}

/// Whether running scripts use so much memory that no other may start.
#[inline]
pub(crate) fn is_script_memory_full(core: &Core) -> bool {
    core.shared.command_memory.scripts.bytes() >= core.client_memory_limit() / SCRIPTS_DIVISOR
}

impl OngoingWork {
    /// Schedules a retry of the commands that wait for memory.
    pub(crate) fn schedule_memory_retry(&mut self, now: TurnTime) {
        self.memory_retry_us.get_or_insert(now.mono_us + RETRY_US);
    }

    /// Stops a session until that retry.
    pub(crate) fn retry_session_soon(&mut self, session: &mut Session, now: TurnTime) {
        self.parked.add_client(WakeOn::Retry, session, StopReason::AwaitsCredit);
        self.schedule_memory_retry(now);
    }
}

impl Core {
    /// The client memory limit: as configured, or else half of the machine's memory.
    pub(crate) fn client_memory_limit(&self) -> usize {
        match self.sessions.client_memory.limit() {
            0 => usize::MAX,
            limit => usize::try_from(limit).unwrap_or(usize::MAX),
        }
    }

    /// The size limit of a table that each core maintains for all clients.
    pub(crate) fn table_bytes_max(&self) -> usize {
        (self.client_memory_limit() / 2 / usize::from(self.cores)).max(TABLE_BYTES_MIN)
    }

    /// Passes the current limit to the components that enforce it themselves.
    pub(super) fn update_command_limits(&mut self) {
        let (memory, limit) = (&self.shared.command_memory, self.client_memory_limit());
        let (searches, cursors) = (memory.searches.clone(), memory.cursors.clone());
        self.engine.shard.set_search_memory(SearchMemory { searches, cursors, limit });
        self.ongoing.scripts.bytes_max = self.table_bytes_max();
    }

    /// The maximum size of the response to a request.
    #[inline]
    pub(crate) fn response_bytes_max(&self, request: &PeerRequest) -> usize {
        match request.meta.scope {
            RequestScope::Transaction | RequestScope::Step | RequestScope::Job
                if request.kind == RequestKind::RunLocked =>
            {
                self.step_bytes_max(request)
            }
            _ => self.reply_bytes_max(&request.meta),
        }
    }

    /// The maximum size of a reply that reaches its session through a message.
    #[inline]
    pub(crate) fn reply_bytes_max(&self, meta: &RequestMeta) -> usize {
        let bytes_max = self.sessions.output_limit.bytes(meta.reply_use);
        if meta.source.is_replayed() {
            usize::MAX
        } else if self.has_too_many_responses(meta) {
            bytes_max.min(LARGE_BUFFER_BYTES)
        } else {
            bytes_max
        }
    }

    /// Whether large responses have reached their limit and this command's may be truncated.
    /// Transactions and scripts must run to completion.
    #[inline]
    fn has_too_many_responses(&self, meta: &RequestMeta) -> bool {
        self.shared.command_memory.responses.bytes() >= self.client_memory_limit()
            && !matches!(meta.scope, RequestScope::Transaction | RequestScope::Job)
    }

    /// The maximum response size for a request whose keys are locked. Data that a command passes
    /// between shards is not a reply, and has no limit.
    fn step_bytes_max(&self, request: &PeerRequest) -> usize {
        let (meta, spec) = (&request.meta, request.meta.spec);
        if meta.source.is_replayed() {
            return usize::MAX;
        }
        let bytes_max = self.sessions.output_limit.bytes(meta.reply_use).max(STEP_BYTES_MIN);
        if matches!(request.request_id, RequestId::Reply { .. }) {
            return bytes_max;
        }
        if meta.is_retryable_fetch
            && self.shared.command_memory.fetched.bytes()
                >= self.client_memory_limit() / FETCHED_DIVISOR
        {
            return LARGE_BUFFER_BYTES;
        }
        let is_part_of_reply = matches!(
            spec.route,
            CommandRoute::Split(_)
                | CommandRoute::Broadcast(_)
                | CommandRoute::Keys(MultiKeyPlan::RandomFields | MultiKeyPlan::Streams)
        );
        let is_part_of_reply = is_part_of_reply || request.is_offloaded_step();
        if std::ptr::eq(spec, &data::sort::FETCH_SORT_VALUES) {
            // A pattern can name one large value for each element.
            bytes_max
        } else if !spec.writes()
            && (is_part_of_reply || std::ptr::eq(spec, &data::READ_WITH_FETCHED))
        {
            if self.has_too_many_responses(meta) { LARGE_BUFFER_BYTES } else { bytes_max }
        } else {
            usize::MAX
        }
    }

    /// Accounts for a response in the outbox until core `to` has received it. `spec` is the command
    /// or step that produced it, if known.
    #[inline]
    pub(crate) fn count_response_memory(
        &mut self,
        to: CoreId,
        spec: Option<&CommandSpec>,
        bytes: usize,
    ) {
        if bytes >= LARGE_BUFFER_BYTES {
            let memory = &self.shared.command_memory;
            let is_fetched = spec.is_some_and(fetches_values);
            let counter = if is_fetched { &memory.fetched } else { &memory.responses };
            let reservation = counter.reserve(bytes).owned_by(&memory.in_messages);
            self.peers.links[to.index()].outbox.growing().reservations.push(reservation);
            self.peers.large_bytes_in_turn += bytes;
        }
    }

    /// Whether requests from other cores must wait until a slow core has consumed its large
    /// responses.
    #[inline]
    pub(crate) fn is_message_memory_full(&self) -> bool {
        let bytes_max = (self.client_memory_limit() / 2).max(IN_MESSAGES_BYTES_MIN);
        self.shared.command_memory.in_messages.bytes() >= bytes_max
    }

    /// Whether a command that is broadcast to all cores must wait for flow control credit. Only
    /// large arguments need credit: each core gets a copy, which outlives an evicted client.
    pub(crate) fn lacks_broadcast_credit(&mut self, session: &mut Session, args: Args<'_>) -> bool {
        args.bytes_len() >= LARGE_BUFFER_BYTES && {
            let cores: Vec<CoreId> = (0..self.cores).map(CoreId).collect();
            !self.has_credit_for_all(session, &cores)
        }
    }

    /// Accounts for a shard's response that a multi-core command holds until its reply is complete.
    #[inline]
    pub(crate) fn count_shard_response_memory(&mut self, index: u32, bytes: usize) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.received_bytes += bytes;
        if fan_out.received_bytes >= LARGE_BUFFER_BYTES {
            self.reserve_for_shard_responses(index);
        }
    }

    #[cold]
    fn reserve_for_shard_responses(&mut self, index: u32) {
        let meta = self.ongoing.fan_outs[index as usize].meta;
        let is_over_limit = self.has_too_many_responses(&meta);
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let memory = &self.shared.command_memory;
        let counter = match meta.spec.route {
            CommandRoute::Keys(MultiKeyPlan::Fetch) => &memory.fetched,
            CommandRoute::Keys(MultiKeyPlan::RandomFields | MultiKeyPlan::Streams)
            | CommandRoute::Split(_)
            | CommandRoute::Broadcast(_)
            | CommandRoute::Search(_) => &memory.responses,
            _ if std::ptr::eq(meta.spec, &SHARD_SEARCH) => &memory.responses,
            // Other commands forward each slice before they get the next.
            _ => return,
        };
        fan_out.memory.get_or_insert_with(|| counter.reserve(0)).resize(fan_out.received_bytes);
        // Its slices are too small to be truncated, and their number is unbounded.
        if is_over_limit
            && meta.spec.route == CommandRoute::Keys(MultiKeyPlan::RandomFields)
            && !meta.spec.writes()
        {
            fan_out.failure = fan_out.failure.or(Some(FanOutFailure::ReplyTooLong));
        }
    }

    /// Whether a session must wait before it starts a script. Running scripts hold all their locks,
    /// so they finish regardless.
    #[inline]
    pub(crate) fn waits_for_script_memory(&mut self, session: &mut Session, now: TurnTime) -> bool {
        let waits = is_script_memory_full(self) && !session.is_internal();
        if waits {
            self.ongoing.retry_session_soon(session, now);
        }
        waits
    }

    /// Parks a command until other threads may have released what it needs.
    pub(crate) fn retry_command_soon(&mut self, index: u32, now: TurnTime) {
        self.ongoing.parked.add_command(WakeOn::Retry, index);
        self.ongoing.schedule_memory_retry(now);
    }

    /// The same at this time, or with an earlier retry.
    pub(crate) fn retry_command_at(&mut self, index: u32, due_us: u64) {
        self.ongoing.parked.add_command(WakeOn::Retry, index);
        let retry_us = &mut self.ongoing.memory_retry_us;
        *retry_us = Some(retry_us.map_or(due_us, |earlier| earlier.min(due_us)));
    }

    /// Retries the commands that wait for memory, if the retry is due.
    #[inline]
    pub(crate) fn retry_memory_waiters(&mut self, now: TurnTime) {
        if self.ongoing.memory_retry_us.take_if(|due_us| *due_us <= now.mono_us).is_some() {
            self.ongoing.offloads.may_start = true;
            self.wake_parked(WakeOn::Retry, now);
            if now.mono_us < self.sessions.referring.polls_until_us {
                super::recall::copy_recalled(self, now);
            }
        }
        if self.ongoing.offloads.may_start {
            self.start_offloads(now);
        }
    }
}
