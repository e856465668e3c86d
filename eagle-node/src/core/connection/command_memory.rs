//! Limits on the memory that commands hold outside the buffers of their sessions. None of it counts
//! towards `maxmemory`, so no client evicts the keys of others.
//!
//! Each limit is a part of the limit on all clients ([`Core::clients_limit`]):
//!
//! | memory | part | beyond it |
//! | --- | --- | --- |
//! | large responses in messages | 1/2 | requests of other cores wait |
//! | large responses on their way to sessions | 1 | further ones are cut |
//! | values fetched from other shards | 1/8 | commands run one at a time |
//! | scripts that pause or await a reply | 1/4 | further ones wait to begin |
//! | searches in progress | 1/4 | long searches run one at a time; at 1 they fail |
//! | cursors | 1/2 | further ones are refused |
//! | offloaded commands that run | 1/2 | further ones wait |
//! | arguments of offloaded commands | 1 | further ones are refused |
//! | cached scripts, tracked keys | 1/2 each | old entries are dropped |
//!
//! Responses below [`LARGE_BYTES`] are not counted, so that ordinary commands write to no shared
//! counter. The credit between cores bounds their number.

use eagle_resp::Args;
use eagle_shard::{
    command::{self as data, SEARCH_SHARE},
    search::SearchMemory,
    spec::{Route, Spec, Steps},
};

use crate::{
    core::{
        Core,
        blocked::table::Until,
        connection::{Halt, Session},
        dispatch::context::Terms,
        rpc::message::{PeerRequest, RequestId, RequestKind},
        transaction::fan_out::Failure,
    },
    origin::{CoreId, Now},
};

/// Bytes from which on a response or a buffer is large.
pub(crate) const LARGE_BYTES: usize = 64 << 10;
/// Fetched values may take this part of the limit. A command copies them several times.
const FETCHED_PART: usize = 8;
/// Bytes of responses that messages may have, whatever the limit is.
const IN_MESSAGES_BYTES_MIN: usize = 4 << 20;
/// Bytes that a table of a core may take, whatever the limit is.
const TABLE_BYTES_MIN: usize = 8 << 20;
/// Scripts that have begun may take this part of the limit before further ones wait.
const SCRIPTS_PART: usize = 4;
/// Bytes that the response to a step may have, however low the output limit is. It may be for a
/// script, and never reach the client.
const STEP_BYTES_MIN: usize = 128 << 20;
/// Microseconds after which commands that wait for memory try again. Another core may release it.
const RETRY_US: u64 = 2_000;

/// Whether this is a step that fetches values for a command on another shard.
pub(crate) fn fetches_values(spec: &Spec) -> bool {
    std::ptr::eq(spec, &data::FETCH) || std::ptr::eq(spec, &data::sort::VALUES)
}

impl Core {
    /// Bytes that all clients may take: as configured, or else half of the machine's memory.
    pub(crate) fn clients_limit(&self) -> usize {
        match self.sessions.client_memory.limit() {
            0 => usize::MAX,
            limit => usize::try_from(limit).unwrap_or(usize::MAX),
        }
    }

    /// Bytes that a table may take which each core keeps for all clients.
    pub(crate) fn table_bytes_max(&self) -> usize {
        (self.clients_limit() / 2 / usize::from(self.cores)).max(TABLE_BYTES_MIN)
    }

    /// Passes the present limit on to the parts of the core that apply it themselves.
    pub(super) fn limit_commands(&mut self) {
        let (memory, limit) = (&self.shared.command_memory, self.clients_limit());
        let (searches, cursors) = (memory.searches.clone(), memory.cursors.clone());
        self.shard.set_search_memory(SearchMemory { searches, cursors, limit });
        self.ongoing.scripts.bytes_max = self.table_bytes_max();
    }

    /// Bytes that the response to a request may have.
    #[inline]
    pub(crate) fn room_for(&self, request: &PeerRequest) -> usize {
        match request.kind {
            RequestKind::RunLocked => self.room_for_step(request),
            _ => self.room_for_reply(&request.terms),
        }
    }

    /// Bytes that a reply may have which goes to its session by a message.
    #[inline]
    pub(crate) fn room_for_reply(&self, terms: &Terms) -> usize {
        let room = self.sessions.output_limit.bytes();
        if self.has_too_many_responses(terms) { room.min(LARGE_BYTES) } else { room }
    }

    /// Whether large responses take all their memory, and this command's may be cut for it. A
    /// transaction or script must run to its end, and so must what another server has executed.
    #[inline]
    fn has_too_many_responses(&self, terms: &Terms) -> bool {
        self.shared.command_memory.responses.bytes() >= self.clients_limit()
            && terms.as_of.0 == 0
            && !terms.is_replayed
    }

    /// The same for a request whose keys are locked. Data that a command passes from shard to shard
    /// is no reply, and has no limit.
    fn room_for_step(&self, request: &PeerRequest) -> usize {
        let (terms, spec) = (&request.terms, request.terms.spec);
        if terms.is_replayed {
            return usize::MAX;
        }
        let room = self.sessions.output_limit.bytes().max(STEP_BYTES_MIN);
        if matches!(request.request_id, RequestId::Reply { .. }) {
            return room;
        }
        if terms.is_speculative
            && self.shared.command_memory.fetched.bytes() >= self.clients_limit() / FETCHED_PART
        {
            return LARGE_BYTES;
        }
        let is_part_of_reply = matches!(
            spec.route,
            Route::Split(_) | Route::Every(_) | Route::Keys(Steps::Pick | Steps::Streams)
        );
        if std::ptr::eq(spec, &data::sort::VALUES) {
            // A pattern can name one large value for each element.
            room
        } else if !spec.writes() && (is_part_of_reply || std::ptr::eq(spec, &data::COMPUTE)) {
            if self.has_too_many_responses(terms) { LARGE_BYTES } else { room }
        } else {
            usize::MAX
        }
    }

    /// Counts a response in the outbox for a core, until that core has taken it. `spec` is the
    /// command or step that has made it, if that is known.
    #[inline]
    pub(crate) fn count_response_memory(&mut self, to: CoreId, spec: Option<&Spec>, bytes: usize) {
        if bytes >= LARGE_BYTES {
            let memory = &self.shared.command_memory;
            let is_fetched = spec.is_some_and(fetches_values);
            let counter = if is_fetched { &memory.fetched } else { &memory.responses };
            let reservation = counter.reserve(bytes).owned_by(&memory.in_messages);
            self.peers.links[to.index()].outbox.add_reservation(reservation);
            self.peers.large_bytes_in_turn += bytes;
        }
    }

    /// Whether requests of other cores wait, until a slow core has taken its large responses.
    #[inline]
    pub(crate) fn has_too_much_in_messages(&self) -> bool {
        let bytes_max = (self.clients_limit() / 2).max(IN_MESSAGES_BYTES_MIN);
        self.shared.command_memory.in_messages.bytes() >= bytes_max
    }

    /// Whether a command that is sent to all cores has to wait for credit. Only one with large
    /// arguments needs any: each core gets a copy, which outlives an evicted client.
    pub(crate) fn lacks_credit_for_copies(
        &mut self,
        session: &mut Session,
        args: Args<'_>,
    ) -> bool {
        args.bytes_len() >= LARGE_BYTES && {
            let cores: Vec<CoreId> = (0..self.cores).map(CoreId).collect();
            !self.has_credit_for_all(session, &cores)
        }
    }

    /// Counts a response that a fan-out keeps until it has its reply.
    #[inline]
    pub(crate) fn count_part_memory(&mut self, index: u32, bytes: usize) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        fan_out.received_bytes += bytes;
        if fan_out.received_bytes >= LARGE_BYTES {
            self.reserve_for_parts(index);
        }
    }

    #[cold]
    fn reserve_for_parts(&mut self, index: u32) {
        let terms = self.ongoing.fan_outs[index as usize].terms;
        let is_over = self.has_too_many_responses(&terms);
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let memory = &self.shared.command_memory;
        let counter = match terms.spec.route {
            Route::Keys(Steps::Fetch) => &memory.fetched,
            Route::Keys(Steps::Pick | Steps::Streams)
            | Route::Split(_)
            | Route::Every(_)
            | Route::Search(_) => &memory.responses,
            _ if std::ptr::eq(terms.spec, &SEARCH_SHARE) => &memory.responses,
            // Other commands pass each slice on before they get the next.
            _ => return,
        };
        fan_out.memory.get_or_insert_with(|| counter.reserve(0)).resize(fan_out.received_bytes);
        // Its slices are too small to be cut, and their number has no bound.
        if is_over && terms.spec.route == Route::Keys(Steps::Pick) && !terms.spec.writes() {
            fan_out.failed = fan_out.failed.or(Some(Failure::Length));
        }
    }

    /// Whether a session has to wait before it begins a script. Scripts that have begun have all
    /// their locks, so they end without it.
    #[inline]
    pub(crate) fn waits_for_script_memory(&mut self, session: &mut Session, now: Now) -> bool {
        let waits = self.shared.command_memory.scripts.bytes()
            >= self.clients_limit() / SCRIPTS_PART
            && !session.is_of_node();
        if waits {
            session.halt = Halt::Credit;
            self.ongoing.parked.add_client(Until::Memory, session);
            self.schedule_memory_retry(now);
        }
        waits
    }

    /// Lets a command wait until memory may have been released.
    pub(crate) fn wait_for_memory(&mut self, index: u32, now: Now) {
        self.ongoing.parked.add_command(Until::Memory, index);
        self.schedule_memory_retry(now);
    }

    /// Makes sure that commands which wait for memory try again soon.
    pub(crate) fn schedule_memory_retry(&mut self, now: Now) {
        self.ongoing.memory_retry_us.get_or_insert(now.mono_us + RETRY_US);
    }

    /// Lets commands that wait for memory try again, if it is time.
    #[inline]
    pub(crate) fn retry_for_memory(&mut self, now: Now) {
        if self.ongoing.memory_retry_us.take_if(|due_us| *due_us <= now.mono_us).is_some() {
            self.ongoing.offloads.may_start = true;
            self.wake(Until::Memory, now);
        }
        if self.ongoing.offloads.may_start {
            self.start_offloads(now);
        }
    }
}
