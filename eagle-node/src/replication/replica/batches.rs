//! Splits the primary's stream into batches for the cores. It does no I/O.
//!
//! ```text
//!   bytes ─▶ requests ─┬─ a command ──────────────────────┬─▶ waiting ─▶ in flight ─▶ applied
//!                      ├─ MULTI ... kept until its EXEC ──┘      batches
//!                      └─ PING, REPLCONF GETACK: only advance the offset
//! ```
//!
//! - A batch has only complete transactions, so the data always has a single offset in the stream.
//!   A transaction that the primary has split ([`SPLIT_MULTI_BEGIN`]) is reassembled.
//! - A batch goes to the core that owns its first key. While batches are in flight, later ones go
//!   to the same core, which keeps them in order.
//! - A batch of writes is one transaction (`core::transaction::multi::stream_batch`), which cannot
//!   wait for space once it has begun. So it ends before it may write too much.
//! - While the position is *recorded*, each batch ends with a mark ([`super::position_mark`]). A
//!   command that may change anything besides keys, such as `FUNCTION LOAD`, is not atomic with a
//!   mark. The saved position is forgotten while it runs.

use std::{collections::VecDeque, ops::Range};

use eagle_pmem::test_hooks::sizes;
use eagle_resp::{encode_into, number};
use eagle_shard::{
    persistence::replica_mark::SET_REPLICA_MARK,
    slot::SlotId,
    spec::{CommandFlags, CommandRoute, CommandRunner, CommandSpec, MultiKeyPlan},
};

use super::{
    link_machine::LinkAction,
    position_mark::{SavedPosition, encode_mark},
    relay::{BacklogMessage, ReplPosition, StreamChunk},
};
use crate::{
    client::request_parser::{InvalidRequest, RequestParser, SPLIT_MULTI_BEGIN, iter_args},
    core::transaction::multi::{
        stream_batch,
        stream_parts::{self, PartList},
    },
    origin::CoreId,
    replication::user_barrier::decode_barrier,
    scheduling::SPREAD_CORES_MIN,
    shared::colocation::KeyColocation,
    table,
};

/// The maximum size of a batch that the shards apply in parallel.
const PARALLEL_BATCH_BYTES: usize = 1536 << 10;
/// There, a command on several keys waits for messages, and takes as long as this many others.
const MULTI_KEY_COST: usize = 64;
/// Below its maximum size divided by this, a batch keeps growing until the one before it has been
/// applied. One thread runs a small batch, in the time that many shards take for a large one.
const PIPELINED_DIVISOR: usize = 4;
/// A mark only knows of errors in its own batch and the one before it.
const IN_FLIGHT_MAX: usize = 2;
/// The position is saved again after this many bytes without a write, such as Pub/Sub messages.
const UNMARKED_BYTES_MAX: u64 = 64 << 10;
/// What a command may write besides its arguments: a value, or a chunk of a larger one.
const REWRITE_BYTES: u64 = 64 << 10;
/// What a command is assumed to write if it copies or computes a value of any size.
const COPY_BYTES: u64 = 16 << 20;

/// The bytes of a command, and its shard if it is [independent](stream_parts::is_independent).
type BatchCommand = (Range<usize>, Option<CoreId>);

/// Requests for one core, which must execute them in order.
#[derive(Debug, Default)]
pub struct RequestBatch {
    /// The core.
    pub core: usize,
    /// If they are a transaction: the count for its `#batch` request.
    pub transaction_count: Option<usize>,
    /// The highest database that they select.
    pub(super) highest_db: u64,
    bytes: Vec<u8>,
    requests: Vec<BatchCommand>,
}

impl RequestBatch {
    /// The encoded requests.
    pub fn requests(&self) -> impl Iterator<Item = &[u8]> {
        self.requests_with_shards().map(|(request, _)| request)
    }

    /// The same, each with the shard whose part it belongs to, if any.
    pub(super) fn requests_with_shards(&self) -> impl Iterator<Item = (&[u8], Option<CoreId>)> {
        self.requests.iter().map(|(range, shard)| (&self.bytes[range.clone()], *shard))
    }

    /// Sorts each run of independent commands by shard, with those of the batch's core last. A
    /// batch that is small enough to hold all cores gets no parts.
    fn group_by_shard(&mut self, shards: u16) {
        let is_large = self.bytes.len() > sizes::UNESTIMATED_BYTES_MAX.get();
        let mut groups = vec![Vec::new(); if is_large { shards.into() } else { 0 }];
        for run in self.requests.split_mut(|(_, shard)| shard.is_none()) {
            if !is_large || run.len() < sizes::GROUPED_COMMANDS_MIN.get() {
                run.iter_mut().for_each(|(_, shard)| *shard = None);
                continue;
            }
            for (range, shard) in &*run {
                let other = shard.filter(|id| id.index() != self.core);
                groups[other.map_or(self.core, CoreId::index)].push((range.clone(), other));
            }
            groups.rotate_left(self.core + 1);
            let grouped = groups.iter_mut().flat_map(|group| group.drain(..));
            grouped.zip(run).for_each(|(command, place)| *place = command);
        }
    }

    /// The bytes for the core, if no request has to be translated. Each request gets one reply.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let (mut bytes, mut parts) = (Vec::new(), PartList::default());
        for (request, shard) in self.requests_with_shards() {
            parts.add(shard, bytes.len()..bytes.len() + request.len());
            bytes.extend_from_slice(request);
        }
        if let Some(count) = self.transaction_count {
            stream_batch::wrap(&mut bytes, count, &parts);
        }
        bytes
    }

    /// Encodes a request that is not part of the stream.
    fn encode(&mut self, args: &[&[u8]]) -> BatchCommand {
        let start = self.bytes.len();
        encode_into(&mut self.bytes, args.iter().copied());
        (start..self.bytes.len(), None)
    }
}

/// How the stream may be applied at present.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ApplyMode {
    /// The position can be recorded: the node has pools, and only the stream changes its data.
    pub records_position: bool,
    /// Each write waits for a sync (`sync always`).
    pub syncs_always: bool,
    /// The most that a batch of several commands or transactions may write, if there is a limit.
    pub write_bytes_max: Option<u64>,
}

/// What commands do, as far as batches depend on it.
#[derive(Clone, Copy, Debug, Default)]
struct CommandTraits {
    /// What they may write to keys, besides their arguments.
    write_bytes: u64,
    /// How many of them have several keys.
    multi_key_count: usize,
    has_transaction: bool,
    /// They may change state outside the shards' logs.
    is_unrecordable: bool,
    /// The core that owns their first key.
    first_core: Option<usize>,
    /// The highest database that they select.
    highest_db: u64,
}

impl CommandTraits {
    fn add(&mut self, other: Self) {
        self.write_bytes += other.write_bytes;
        self.multi_key_count += other.multi_key_count;
        self.has_transaction |= other.has_transaction;
        self.is_unrecordable |= other.is_unrecordable;
        self.first_core = self.first_core.or(other.first_core);
        self.highest_db = self.highest_db.max(other.highest_db);
    }
}

/// A partially received transaction.
#[derive(Debug, Default)]
struct PartialTransaction {
    bytes: Vec<u8>,
    /// The ranges of its commands, without `MULTI` and `EXEC`.
    commands: Vec<BatchCommand>,
    traits: CommandTraits,
    /// The database of its last `SELECT`.
    db: Option<u64>,
    /// It comes in several parts, and ends with the next `PING` or `REPLCONF` outside of them.
    is_split: bool,
    /// An `EXEC` is outstanding.
    is_in_multi: bool,
}

/// Complete commands and transactions that have not been sent to a core.
#[derive(Debug)]
struct WaitingBatch {
    /// The positions before and after it.
    start: ReplPosition,
    end: ReplPosition,
    bytes: Vec<u8>,
    commands: Vec<BatchCommand>,
    traits: CommandTraits,
}

/// The primary's stream, and how much of it has been applied. See the [module](self).
#[derive(Debug)]
pub(super) struct StreamBatcher {
    /// The position after the complete commands and transactions received.
    position: ReplPosition,
    parser: RequestParser,
    transaction: Option<PartialTransaction>,
    /// The barrier at which the parser has stopped. The position is before it.
    barrier: Option<Vec<u8>>,
    /// The offset after the last `REPLCONF GETACK`.
    ack_requested_at: u64,
    waiting: VecDeque<WaitingBatch>,
    /// The start offset of each batch in flight, and the core that has them all.
    in_flight: VecDeque<u64>,
    busy_core: usize,
    /// The database that the connection to each core has selected.
    selected_dbs: Vec<u64>,
    colocation: KeyColocation,
    mode: ApplyMode,
    /// The token of the last saved position.
    token: u64,
    /// The offset that a restart would find. `None` if the position is not recorded.
    recorded_offset: Option<u64>,
    /// The bytes to be relayed to this node's backlog.
    to_relay: Vec<u8>,
}

impl StreamBatcher {
    /// Starts at the position of the data, with new connections to the cores. No mark in the pools
    /// may have a token just above `token`.
    pub(super) fn new(position: ReplPosition, colocation: KeyColocation, token: u64) -> Self {
        Self {
            position,
            parser: RequestParser::default(),
            transaction: None,
            barrier: None,
            ack_requested_at: 0,
            waiting: VecDeque::new(),
            in_flight: VecDeque::new(),
            busy_core: 0,
            selected_dbs: Vec::new(),
            colocation,
            mode: ApplyMode::default(),
            token,
            recorded_offset: None,
            to_relay: Vec::new(),
        }
    }

    pub(super) fn position(&self) -> &ReplPosition {
        &self.position
    }

    pub(super) fn received_offset(&self) -> u64 {
        let partial = self.transaction.as_ref().map_or(0, |transaction| transaction.bytes.len());
        self.position.end + partial as u64
    }

    /// The offset up to which everything has been applied.
    pub(super) fn applied_offset(&self) -> u64 {
        let first_waiting = self.waiting.front().map(|batch| batch.start.end);
        self.in_flight.front().copied().or(first_waiting).unwrap_or(self.position.end)
    }

    pub(super) fn ack_requested_at(&self) -> u64 {
        self.ack_requested_at
    }

    /// Whether all complete commands have been applied.
    pub(super) fn is_idle(&self) -> bool {
        self.in_flight.is_empty() && self.waiting.is_empty()
    }

    /// Whether it has space for more of the stream.
    pub(super) fn wants_input(&self) -> bool {
        self.waiting.len() < 2 && self.barrier.is_none()
    }

    /// The version of the shared users that the rest of the stream needs.
    pub(super) fn barrier(&self) -> Option<u64> {
        decode_barrier(self.barrier.as_ref()?)
    }

    pub(super) fn pass_barrier(
        &mut self,
        actions: &mut VecDeque<LinkAction>,
    ) -> Result<(), InvalidRequest> {
        if let Some(request) = self.barrier.take() {
            self.add_request(&request);
        }
        self.receive(&[], actions)
    }

    pub(super) fn set_mode(&mut self, mode: ApplyMode) {
        self.mode = mode;
    }

    /// Saves the position of the data, which must be idle, or else forgets the saved one.
    pub(super) fn save_position(&mut self, actions: &mut VecDeque<LinkAction>) {
        let position = self.mode.records_position.then(|| self.position.clone());
        self.set_saved(position, actions);
    }

    fn set_saved(&mut self, position: Option<ReplPosition>, actions: &mut VecDeque<LinkAction>) {
        self.token = self.token.wrapping_add(1);
        self.recorded_offset = position.as_ref().map(|position| position.end);
        let saved = position.map(|position| SavedPosition { token: self.token, position });
        actions.push_back(LinkAction::SavePosition(saved));
    }

    /// Continues the stream of a new connection at this position, which has the same data.
    pub(super) fn resume_at(&mut self, position: ReplPosition, actions: &mut VecDeque<LinkAction>) {
        debug_assert!(self.is_idle(), "a link reconnects once everything is applied");
        (self.position, self.ack_requested_at) = (position, 0);
        self.save_position(actions);
        self.relay(actions);
    }

    /// Drops an incomplete request or transaction, and all behind a barrier, at a disconnect.
    pub(super) fn drop_incomplete(&mut self) {
        (self.parser, self.transaction, self.barrier) = (RequestParser::default(), None, None);
    }

    /// Adds received bytes.
    pub(super) fn receive(
        &mut self,
        bytes: &[u8],
        actions: &mut VecDeque<LinkAction>,
    ) -> Result<(), InvalidRequest> {
        debug_assert!(self.barrier.is_none(), "nothing is read at a barrier");
        let mut parser = std::mem::take(&mut self.parser);
        parser.extend(bytes);
        self.to_relay.reserve(bytes.len());
        let result = loop {
            match parser.next() {
                Ok(Some(request)) if decode_barrier(request).is_some() => {
                    self.barrier = Some(request.to_vec());
                    break Ok(());
                }
                Ok(Some(request)) => self.add_request(request),
                end => break end.map(drop),
            }
        };
        self.parser = parser;
        self.submit(actions);
        if !self.to_relay.is_empty() {
            self.relay(actions);
        }
        result
    }

    /// The oldest batch in flight has been applied.
    pub(super) fn on_applied(&mut self) {
        self.in_flight.pop_front();
    }

    fn relay(&mut self, actions: &mut VecDeque<LinkAction>) {
        let bytes = std::mem::take(&mut self.to_relay);
        let start_offset = self.position.end - bytes.len() as u64;
        let chunk = StreamChunk { start_offset, bytes, position: self.position.clone() };
        actions.push_back(LinkAction::Relay(BacklogMessage::Chunk(chunk)));
    }

    fn add_request(&mut self, request: &[u8]) {
        let mut args = iter_args(request);
        let (name, first) = (args.next(), args.next());
        let is = |other: &[u8]| name.is_some_and(|name| name.eq_ignore_ascii_case(other));
        let is_control = name.is_none() || is(b"PING") || is(b"REPLCONF");
        let db = is(b"SELECT").then(|| first.and_then(number::parse_u64).unwrap_or(0));
        let keeps_data = is_control || db.is_some() || is(b"PUBLISH") || is(b"SPUBLISH");
        let is_delimiter = is(b"MULTI") || is(b"EXEC");
        let (traits, shard) = match name {
            Some(name) if !keeps_data && !is_delimiter => {
                self.traits_of(name, first, || args.next().is_some())
            }
            _ => (CommandTraits { highest_db: db.unwrap_or(0), ..CommandTraits::default() }, None),
        };
        if self.transaction.is_none() && (is(b"MULTI") || request == SPLIT_MULTI_BEGIN) {
            self.transaction =
                Some(PartialTransaction { is_split: is_control, ..PartialTransaction::default() });
        }
        if let Some(transaction) = &mut self.transaction {
            let start = transaction.bytes.len();
            transaction.bytes.extend_from_slice(request);
            if is_delimiter {
                transaction.is_in_multi = is(b"MULTI");
            } else if !is_control {
                transaction.commands.push((start..transaction.bytes.len(), shard));
                transaction.traits.add(traits);
                transaction.db = db.or(transaction.db);
            }
            let may_end = !transaction.is_split || is_control && name.is_some() && start > 0;
            if may_end && !transaction.is_in_multi {
                self.end_transaction();
            }
        } else if is_control {
            self.skip(request);
        } else {
            let batch = self.add_unit(request, traits, db, !keeps_data);
            batch.commands.push((batch.bytes.len() - request.len()..batch.bytes.len(), shard));
        }
        if is(b"REPLCONF") {
            self.ack_requested_at = self.position.end;
        }
    }

    fn traits_of(
        &self,
        name: &[u8],
        first: Option<&[u8]>,
        has_more_args: impl FnOnce() -> bool,
    ) -> (CommandTraits, Option<CoreId>) {
        let keyed = table::find_by_name(name, first).map(|row| row.spec).filter(|spec| {
            matches!(spec.run, CommandRunner::Shard(_))
                && !spec.keys.is_empty()
                && !spec.flags.contains(CommandFlags::NO_MULTI)
        });
        let is_multi_key = keyed.is_some_and(|spec| spec.route.is_multi_key()) && has_more_args();
        let is_independent = self.colocation.shards() >= SPREAD_CORES_MIN
            && keyed.is_some_and(|spec| stream_parts::is_independent(spec, || is_multi_key));
        // The first argument is nearly always a key. Any core can run a command for the others.
        let key = first.filter(|_| {
            is_independent || keyed.is_some() && self.waiting.back().is_none_or(lacks_core)
        });
        let shard = key.map(|key| self.colocation.shard_of(key, SlotId::of(key)));
        let traits = CommandTraits {
            write_bytes: keyed.map_or(0, write_bytes_max),
            multi_key_count: is_multi_key.into(),
            has_transaction: false,
            is_unrecordable: keyed.is_none(),
            first_core: shard.map(CoreId::index),
            highest_db: 0,
        };
        (traits, shard.filter(|_| is_independent))
    }

    fn end_transaction(&mut self) {
        let Some(PartialTransaction { bytes, commands, traits, db, .. }) = self.transaction.take()
        else {
            return;
        };
        if commands.is_empty() {
            return self.skip(&bytes);
        }
        let traits = CommandTraits { has_transaction: true, ..traits };
        let batch = self.add_unit(&bytes, traits, db, true);
        let base = batch.bytes.len() - bytes.len();
        batch
            .commands
            .extend(commands.iter().map(|(range, id)| (base + range.start..base + range.end, *id)));
    }

    /// Advances the position past bytes that no core needs.
    fn skip(&mut self, bytes: &[u8]) {
        self.to_relay.extend_from_slice(bytes);
        self.position.end += bytes.len() as u64;
    }

    /// The size at which a batch takes no more commands.
    fn bytes_max(&self, batch: &WaitingBatch) -> usize {
        let shards = self.colocation.shards();
        let is_parallel = shards >= SPREAD_CORES_MIN
            && batch.traits.multi_key_count * MULTI_KEY_COST < batch.commands.len();
        match (self.mode.syncs_always, is_parallel) {
            (true, _) => sizes::REPLICA_SYNCED_BATCH_BYTES.get(),
            (false, true) => (usize::from(shards) * sizes::REPLICA_BATCH_BYTES_PER_SHARD.get())
                .min(PARALLEL_BATCH_BYTES),
            (false, false) => sizes::REPLICA_BATCH_BYTES.get(),
        }
    }

    /// Appends the bytes of a command or transaction to a batch, and returns that.
    fn add_unit(
        &mut self,
        bytes: &[u8],
        traits: CommandTraits,
        db: Option<u64>,
        changes_data: bool,
    ) -> &mut WaitingBatch {
        let takes_it = |batch: &WaitingBatch| {
            let write_bytes = batch.traits.write_bytes + traits.write_bytes;
            let has_transaction = batch.traits.has_transaction || traits.has_transaction;
            batch.bytes.len() < self.bytes_max(batch)
                && self.mode.write_bytes_max.is_none_or(|max| write_bytes <= max)
                && batch.traits.is_unrecordable == traits.is_unrecordable
                // Such a command may not be allowed in a transaction.
                && !(traits.is_unrecordable && has_transaction)
        };
        if !self.waiting.back().is_some_and(takes_it) {
            let (start, end) = (self.position.clone(), self.position.clone());
            // While the replica lags, it becomes as large as the one before it.
            let sizes =
                self.waiting.back().map_or((0, 0), |full| (full.bytes.len(), full.commands.len()));
            let bytes = Vec::with_capacity(sizes.0.min(PARALLEL_BATCH_BYTES) * 9 / 8);
            let (commands, traits) =
                (Vec::with_capacity(sizes.1 * 9 / 8), CommandTraits::default());
            self.waiting.push_back(WaitingBatch { start, end, bytes, commands, traits });
        }
        self.to_relay.extend_from_slice(bytes);
        let position = &mut self.position;
        position.end += bytes.len() as u64;
        position.db = db.unwrap_or(position.db);
        if changes_data {
            position.last_write = position.end;
        }
        let batch = self.waiting.back_mut().expect("there is one now");
        (batch.end.last_write, batch.end.end) = (position.last_write, position.end);
        batch.end.db = position.db;
        batch.traits.add(traits);
        batch.bytes.extend_from_slice(bytes);
        batch
    }

    /// Sends the batches that may start now.
    pub(super) fn submit(&mut self, actions: &mut VecDeque<LinkAction>) {
        while let Some(next) = self.waiting.front() {
            let is_recorded = self.mode.records_position && !next.traits.is_unrecordable;
            let changes_recording = is_recorded != self.recorded_offset.is_some();
            let is_growing = self.waiting.len() == 1
                && next.bytes.len() < self.bytes_max(next) / PIPELINED_DIVISOR;
            if !self.in_flight.is_empty()
                && (changes_recording || is_growing || self.in_flight.len() >= IN_FLIGHT_MAX)
            {
                return;
            }
            let batch = self.waiting.pop_front().expect("it was just seen");
            if changes_recording {
                self.set_saved(is_recorded.then(|| batch.start.clone()), actions);
            }
            if self.in_flight.is_empty() {
                self.busy_core = batch.traits.first_core.unwrap_or(self.busy_core);
            }
            self.in_flight.push_back(batch.start.end);
            actions.push_back(LinkAction::Apply(self.frame(batch)));
        }
        let is_outdated = match self.recorded_offset {
            Some(offset) => {
                !self.mode.records_position || self.position.end > offset + UNMARKED_BYTES_MAX
            }
            None => self.mode.records_position,
        };
        if is_outdated && self.in_flight.is_empty() {
            self.save_position(actions);
        }
    }

    /// Adds the requests that select a batch's database and record its position.
    fn frame(&mut self, batch: WaitingBatch) -> RequestBatch {
        let WaitingBatch { start, end, bytes, commands: requests, traits } = batch;
        let (core, writes_keys) = (self.busy_core, traits.write_bytes > 0);
        let count = if writes_keys && !traits.is_unrecordable { requests.len() } else { 0 };
        let transaction_count = (writes_keys || traits.has_transaction).then_some(count);
        let highest_db = traits.highest_db.max(start.db);
        let mut framed = RequestBatch { core, transaction_count, highest_db, bytes, requests };
        framed.group_by_shard(self.colocation.shards());
        self.selected_dbs.resize(self.selected_dbs.len().max(core + 1), 0);
        if std::mem::replace(&mut self.selected_dbs[core], end.db) != start.db {
            let select = framed.encode(&[b"SELECT", start.db.to_string().as_bytes()]);
            framed.requests.insert(0, select);
        }
        if self.recorded_offset.is_some() && writes_keys {
            let mark = encode_mark(self.token, &end);
            let mark = framed.encode(&[SET_REPLICA_MARK.name.as_bytes(), &mark]);
            framed.requests.push(mark);
            self.recorded_offset = Some(end.end);
        }
        framed
    }
}

fn write_bytes_max(spec: &CommandSpec) -> u64 {
    match spec.route {
        _ if !spec.writes() => 0,
        CommandRoute::Keys(MultiKeyPlan::Copy | MultiKeyPlan::Move | MultiKeyPlan::Fetch) => {
            COPY_BYTES
        }
        _ => REWRITE_BYTES,
    }
}

fn lacks_core(batch: &WaitingBatch) -> bool {
    batch.traits.first_core.is_none()
}
