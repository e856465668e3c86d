//! Two-phase commit: after a crash, a transaction's writes are on all shards or on none. This
//! applies to multi-shard commands, `EXEC` and scripts.
//!
//! ```text
//!  coordinator  keys are locked ─▶ writes, Prepare ────────────▶ reply ─▶ Unlock
//!  each shard                      Begin ─▶ records, prepare ──┘ durable   └─▶ Commit, unlock
//! ```
//!
//! - The coordinator is the client's core. It logs no decision: after a crash, the markers in the
//!   logs of all shards decide the outcome
//!   ([`eagle_shard::persistence::recovery::decide_transactions`]).
//! - A shard tags the records of each command with a transaction marker
//!   ([`eagle_pmem::TransactionMark`]). `PieceEnd` says that more records follow. Its last marker
//!   is the *prepare* record, which lists all shards that have written.
//! - The reply is sent once each shard has reported its prepare record as durable as the connection
//!   requires. Only then does the coordinator unlock the keys. So no client sees a transaction that
//!   a server crash can roll back. A power loss can, but only if the client did not wait for a
//!   sync.
//! - This core's writes for one client in one event loop turn form one *atomic group* of records.
//!   Recovery applies a group entirely or not at all. A transaction that fits in one group needs no
//!   markers and no further messages.
//! - If a shard can no longer write, a transaction may remain undecided. Its keys stay locked until
//!   the restart.
//!
//! Without persistence, shards write none of this.

use ahash::AHashMap;
use eagle_pmem::{ShardSet, TransactionId, TransactionMark, TransactionStep};
use eagle_resp::{Args, OwnedArgs, Protocol};
use eagle_shard::{
    call::DbId,
    command::{DEL, START_SNAPSHOT},
    error::{OUT_OF_MEMORY, POOL_FULL},
    memory::free_space::WriteSize,
    shard::Shard,
    spec::CommandSpec,
};

use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::{RequestContext, RequestMeta},
        durability::commit_gate::{DurabilityLevel, DurablePosition},
        rpc::{
            events::ClientId,
            message::{PeerRequest, RequestId, RequestKind},
        },
    },
    origin::{ConnId, CoreId, TurnTime},
    shared::epochs::EpochTracker,
};

/// The reply when a shard has no space for a transaction's markers. Compaction frees space soon.
const NO_SPACE_FOR_MARKERS: &str =
    "OOM command not allowed when the disk or 'pool-size-max' is full. Try again soon.";

/// A transaction that this core coordinates.
#[derive(Debug)]
struct CoordinatedTransaction {
    id: TransactionId,
    /// Shards that have written, or are about to.
    writers: ShardSet,
}

/// This shard's part of a transaction.
#[derive(Debug)]
struct ParticipantState {
    id: TransactionId,
    /// The durability level of the transaction when its keys are unlocked. `None` before its
    /// prepare record.
    prepared: Option<DurabilityLevel>,
    /// Whether other shards have also written.
    is_multi_shard: bool,
}

/// The commit work that remains after an `EXEC` or a script has run.
pub(crate) enum PrepareOutcome {
    /// Nothing was written.
    NothingWritten,
    /// Only this core has written. The end of the reply waits for this position.
    WaitDurable(DurablePosition),
    /// Other shards have to prepare.
    NeedsOtherShards,
}

/// The transactions in which a core takes part.
#[derive(Debug, Default)]
pub(crate) struct TransactionTable {
    /// Those that this core coordinates, keyed by connection.
    coordinated: AHashMap<ConnId, CoordinatedTransaction>,
    participating: AHashMap<(CoreId, ConnId), ParticipantState>,
    last_number: u32,
    /// Whether an atomic group is open.
    in_atomic_group: bool,
}

impl TransactionTable {
    /// Whether no transaction is in progress.
    pub(crate) fn is_empty(&self) -> bool {
        self.coordinated.is_empty() && self.participating.is_empty()
    }

    /// Whether this core's shard has written for a transaction that is not committed.
    pub(crate) fn has_uncommitted_writes(&self) -> bool {
        !self.participating.is_empty()
    }

    /// Whether an atomic group is open.
    #[inline]
    pub(crate) fn in_atomic_group(&self) -> bool {
        self.in_atomic_group
    }

    /// The lowest *epoch* (round in which all cores sync their logs) of the transactions that this
    /// core coordinates.
    pub(crate) fn oldest_epoch(&self) -> Option<u64> {
        self.coordinated.values().map(|coordinated| u64::from(coordinated.id.epoch)).min()
    }

    /// Whether a connection has a transaction in progress.
    pub(crate) fn has_transaction(&self, conn: ConnId) -> bool {
        self.coordinated.contains_key(&conn)
    }

    /// The ID of a new transaction that this core coordinates.
    pub(crate) fn next_id(&mut self, core: CoreId, epochs: &EpochTracker) -> TransactionId {
        self.last_number = self.last_number.wrapping_add(1);
        let epoch = u32::try_from(epochs.current()).unwrap_or(u32::MAX);
        TransactionId { epoch, coordinator: core.0, number: self.last_number }
    }

    /// Starts coordinating a connection's transaction, in which these shards have written.
    pub(crate) fn adopt(&mut self, conn: ConnId, id: TransactionId, writers: ShardSet) {
        self.coordinated.insert(conn, CoordinatedTransaction { id, writers });
    }

    /// Enlists this shard in a transaction for which it has written directly, up to its prepare
    /// record if `prepared` is given.
    pub(crate) fn adopt_part(
        &mut self,
        client: ClientId,
        id: TransactionId,
        prepared: Option<DurabilityLevel>,
    ) {
        self.participating.insert(client, ParticipantState { id, prepared, is_multi_shard: false });
    }

    /// Ends the atomic group of a direct transaction, which ends the group of records itself.
    pub(crate) fn leave_direct_group(&mut self) {
        self.in_atomic_group = false;
    }

    /// Enlists this shard in another core's transaction.
    pub(crate) fn begin_participant(&mut self, from: CoreId, conn: ConnId, args: Args<'_>) {
        let id = id_from_bytes(&args[0]);
        self.participating
            .insert((from, conn), ParticipantState { id, prepared: None, is_multi_shard: false });
    }

    /// Removes a connection's finished transaction, just before its keys are unlocked.
    pub(crate) fn remove_transaction(&mut self, conn: ConnId) {
        self.coordinated.remove(&conn);
    }
}

impl Core {
    /// Starts a connection's transaction, once its keys are locked and it may write.
    pub(crate) fn begin_transaction(&mut self, conn: ConnId) {
        if self.shard.config().is_memory_only {
            return;
        }
        let transactions = &mut self.ongoing.transactions;
        let id = transactions.next_id(self.id, &self.shared.epochs);
        transactions.adopt(conn, id, ShardSet::default());
    }

    /// Called before a connection's write is sent to a shard. If the write belongs to a
    /// transaction, enlists the shard first.
    #[inline]
    pub(crate) fn enlist_shard(&mut self, to: CoreId, conn: ConnId) {
        if !self.ongoing.transactions.coordinated.is_empty() {
            self.enlist_in_coordinated(to, conn);
        }
    }

    fn enlist_in_coordinated(&mut self, to: CoreId, conn: ConnId) {
        let Some(coordinated) = self
            .ongoing
            .transactions
            .coordinated
            .get_mut(&conn)
            .filter(|coordinated| !coordinated.writers.contains(to.0))
        else {
            return;
        };
        coordinated.writers.insert(to.0);
        let id = coordinated.id;
        if to == self.id {
            self.ongoing
                .transactions
                .participating
                .insert((to, conn), ParticipantState { id, prepared: None, is_multi_shard: false });
        } else {
            let args: OwnedArgs = [&id_to_bytes(id)[..]].into_iter().collect();
            self.send_request(
                to,
                RequestId::Reply { conn, request: 0 },
                conn,
                RequestKind::BeginTransaction,
                &control_context(args.as_args(), DurabilityLevel::Written),
            );
        }
    }

    /// Sends `Prepare` to the shards that write, once a transaction has sent all its writes. Its
    /// *fan-out* (the state of a command that awaits other cores), at `index`, also awaits their
    /// responses.
    pub(crate) fn prepare_transaction(&mut self, index: u32) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let (conn, level) = (fan_out.conn, fan_out.meta.durability);
        let Some(coordinated) = self.ongoing.transactions.coordinated.get(&conn) else { return };
        let writers: Vec<u16> = coordinated.writers.iter().collect();
        let shards: Vec<u8> = writers.iter().flat_map(|shard| shard.to_le_bytes()).collect();
        let args: OwnedArgs = [&shards[..]].into_iter().collect();
        fan_out.pending_responses += writers.len() as u32;
        fan_out.responses = vec![Vec::new(); writers.len()];
        for (part, shard) in (0..).zip(writers) {
            let request_id = RequestId::FanOut { fan_out: index, part };
            let context = control_context(args.as_args(), level);
            self.send_request(CoreId(shard), request_id, conn, RequestKind::Prepare, &context);
        }
    }

    /// Like [`Self::prepare_transaction`], for a session that has run an `EXEC` or a script. No
    /// message is needed if no other shard has written.
    pub(crate) fn prepare_locally(&mut self, session: &Session) -> PrepareOutcome {
        let conn = session.conn;
        let Some(coordinated) = self.ongoing.transactions.coordinated.get(&conn) else {
            return PrepareOutcome::NothingWritten;
        };
        let (id, writers) = (coordinated.id, coordinated.writers.clone());
        if writers.iter().any(|shard| shard != self.id.0) {
            return PrepareOutcome::NeedsOtherShards;
        }
        if writers.iter().next().is_none() {
            return PrepareOutcome::NothingWritten;
        }
        let level = self.durability.durability_level(session.options.durability);
        PrepareOutcome::WaitDurable(self.write_prepare((self.id, conn), id, writers, level))
    }

    /// Reserves log space when a command write-locks keys of this shard, and returns the error if
    /// it cannot write. The reservation lasts until the unlock, and covers the transaction's
    /// markers and its estimated writes. Otherwise one shard could refuse its part after others
    /// have done theirs.
    pub(crate) fn reserve_for_transaction(
        &mut self,
        estimate: Option<(ClientId, WriteSize)>,
    ) -> Option<&'static str> {
        let write_size = estimate.map_or_else(WriteSize::default, |(_, write_size)| write_size);
        let reserved = self.shard.reserve_transaction(write_size);
        if let Some((client, _)) = estimate {
            self.ongoing.write_stall.reserve(client, reserved.unwrap_or_default());
        }
        let full = if write_size.grows_data { POOL_FULL } else { NO_SPACE_FOR_MARKERS };
        let lacks_memory = write_size.bytes > 0 && self.ongoing.write_stall.is_transaction_refused;
        let shortage = lacks_memory.then_some(OUT_OF_MEMORY).or(reserved.is_none().then_some(full));
        self.storage_error().or(shortage)
    }

    /// Releases the space that an exclusive lock had reserved.
    pub(crate) fn release_reservation(&mut self, client: ClientId) {
        self.shard.release_marker_space();
        if self.ongoing.write_stall.has_reservations() {
            let unused = self.ongoing.write_stall.release_reserved(client, usize::MAX);
            self.shard.release_reserved_bytes(unused);
        }
    }

    /// Handles `Prepare`: writes the prepare record, and responds when it is durable.
    pub(crate) fn respond_prepared(&mut self, from: CoreId, request: &PeerRequest, args: Args<'_>) {
        let client = (from, request.conn);
        let shards =
            args[0].as_chunks::<2>().0.iter().map(|bytes| u16::from_le_bytes(*bytes)).collect();
        let id = self.ongoing.transactions.participating[&client].id;
        let durable_position = self.write_prepare(client, id, shards, request.meta.durability);
        self.acknowledge_when_durable(from, request.request_id, args.bytes_len(), durable_position);
    }

    /// Writes a transaction's prepare record, and returns the position after it.
    fn write_prepare(
        &mut self,
        client: (CoreId, ConnId),
        id: TransactionId,
        shards: ShardSet,
        level: DurabilityLevel,
    ) -> DurablePosition {
        let participant = self
            .ongoing
            .transactions
            .participating
            .get_mut(&client)
            .expect("a writer was enlisted");
        participant.is_multi_shard = shards.iter().any(|shard| shard != self.id.0);
        let commits_unsynced = participant.is_multi_shard && level == DurabilityLevel::Written;
        if participant.prepared.replace(level).is_none() {
            write_marker(
                &mut self.shard,
                &TransactionMark { id, step: TransactionStep::Prepare(shards) },
            );
        }
        let durable_position = DurablePosition::new(self.shard.log_position(), level);
        if commits_unsynced {
            self.shared.sync_positions.require(self.id, durable_position.position);
        }
        if self.durability.gate.commits_need_file_io() {
            self.durability
                .storage
                .request_durability(durable_position, self.durability.gate.watermarks());
        }
        durable_position
    }

    /// Commits this shard's part when a connection unlocks some or all keys. From now on, others
    /// can see the transaction's writes. The `gate` holds back replies until the keys that they
    /// expose are durable.
    pub(crate) fn commit_participant(
        &mut self,
        (from, conn): (CoreId, ConnId),
        keys: &[u64],
        is_all_keys: bool,
    ) {
        if self.ongoing.transactions.participating.is_empty() {
            return;
        }
        let Some(participant) = self.ongoing.transactions.participating.remove(&(from, conn))
        else {
            return;
        };
        if self.durability.gate.has_failed() {
            // The transaction may be incomplete, so no reply may expose its writes any more.
            if is_all_keys {
                self.durability.gate.mark_all_dirty();
            }
            return keys.iter().for_each(|hash| self.durability.gate.mark_dirty(*hash));
        }
        match participant.prepared {
            Some(level) if participant.is_multi_shard => {
                self.durability.gate.record_unlock(
                    self.shard.log_position(),
                    level,
                    keys,
                    is_all_keys,
                );
                self.shard.append_transaction_commit(participant.id);
            }
            Some(_) => {}
            // Its client disconnected before the end. Its writes so far remain.
            None => {
                let step = TransactionStep::Prepare([self.id.0].into_iter().collect());
                write_marker(&mut self.shard, &TransactionMark { id: participant.id, step });
            }
        }
    }

    /// Aborts a transaction after a shard failed to write its part. The other participants also
    /// stop accepting writes.
    pub(crate) fn abort_transaction(&mut self, conn: ConnId) {
        let Some(coordinated) = self.ongoing.transactions.coordinated.get(&conn) else { return };
        let writers: Vec<u16> = coordinated.writers.iter().collect();
        for shard in writers {
            let args = OwnedArgs::default();
            let request_id = RequestId::Reply { conn, request: 0 };
            self.send_request(
                CoreId(shard),
                request_id,
                conn,
                RequestKind::Abort,
                &control_context(args.as_args(), DurabilityLevel::Written),
            );
        }
    }

    /// Called before a command runs. If it belongs to a transaction, its records are grouped under
    /// a marker.
    #[inline]
    pub(crate) fn begin_command(
        &mut self,
        client: Option<(CoreId, ConnId)>,
        spec: &CommandSpec,
    ) -> Option<TransactionId> {
        let client = client?;
        // A snapshot is taken between two groups of records, and writes nothing.
        if self.ongoing.transactions.participating.is_empty()
            || self.ongoing.transactions.in_atomic_group
            || spec.name == START_SNAPSHOT.name
        {
            return None;
        }
        let id = self
            .ongoing
            .transactions
            .participating
            .get(&client)
            .filter(|participant| participant.prepared.is_none())?
            .id;
        self.shard.begin_group();
        Some(id)
    }

    /// Called after a command has run. Closes its group of records, if it has one.
    #[inline]
    pub(crate) fn end_command(&mut self, transaction: Option<TransactionId>) {
        if let Some(id) = transaction {
            self.shard.end_group(Some(&TransactionMark { id, step: TransactionStep::PieceEnd }));
        }
    }

    /// Opens an atomic group: everything that runs from now on is for one client, and its records
    /// form one group. Blocked clients see it atomically, even without persistence. Returns false
    /// if one is already open.
    pub(crate) fn begin_atomic_group(&mut self) -> bool {
        let is_new = !std::mem::replace(&mut self.ongoing.transactions.in_atomic_group, true);
        if is_new && !self.shard.config().is_memory_only {
            self.shard.begin_group();
        }
        is_new
    }

    /// Ends an atomic group. If the client's command, `EXEC` or script continues, or other shards
    /// take part, the group becomes part of a transaction.
    pub(crate) fn end_atomic_group(&mut self, conn: ConnId, is_finished: bool, now: TurnTime) {
        self.ongoing.transactions.in_atomic_group = false;
        if self.ongoing.locks.is_empty() {
            self.shard.unprotect_keys();
        }
        if self.shard.config().is_memory_only {
            return self.serve_ready_keys(now);
        }
        let has_written = self.shard.group_has_records();
        let is_alone = self
            .ongoing
            .transactions
            .coordinated
            .get(&conn)
            .is_none_or(|coordinated| coordinated.writers.iter().next().is_none());
        if !has_written || is_finished && is_alone {
            self.shard.end_group(None);
        } else {
            if !self.ongoing.transactions.coordinated.contains_key(&conn) {
                self.begin_transaction(conn);
            }
            self.enlist_shard(self.id, conn);
            let id = self.ongoing.transactions.coordinated[&conn].id;
            self.shard.end_group(Some(&TransactionMark { id, step: TransactionStep::PieceEnd }));
        }
        self.serve_ready_keys(now);
    }

    /// Makes active expiry and eviction skip locked keys: a key that a script has seen must stay
    /// until it ends, and a crash may roll back its writes. A running transaction may have no
    /// locks, so all keys are protected while its atomic group is open.
    pub(crate) fn protect_locked_keys(&mut self) {
        if self.ongoing.transactions.in_atomic_group {
            self.shard.protect_keys(true, std::iter::empty());
        } else if self.ongoing.locks.is_empty() {
            self.shard.unprotect_keys();
        } else {
            let (is_all_keys, keys) =
                self.ongoing.locks.locked(self.ongoing.write_stall.all_keys_lock_count());
            self.shard.protect_keys(is_all_keys, keys);
        }
    }
}

fn control_context(args: Args<'_>, durability: DurabilityLevel) -> RequestContext<'_> {
    let meta = RequestMeta { durability, ..RequestMeta::plain(DEL, DbId(0), Protocol::Resp2) };
    RequestContext { meta, args, reply_bytes_max: usize::MAX, now: TurnTime::default() }
}

fn id_to_bytes(id: TransactionId) -> [u8; 10] {
    let mut bytes = [0; 10];
    bytes[..4].copy_from_slice(&id.epoch.to_le_bytes());
    bytes[4..6].copy_from_slice(&id.coordinator.to_le_bytes());
    bytes[6..].copy_from_slice(&id.number.to_le_bytes());
    bytes
}

fn id_from_bytes(bytes: &[u8]) -> TransactionId {
    let bytes: &[u8; 10] = bytes.try_into().expect("a transaction ID has ten bytes");
    TransactionId {
        epoch: u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]),
        coordinator: u16::from_le_bytes([bytes[4], bytes[5]]),
        number: u32::from_le_bytes([bytes[6], bytes[7], bytes[8], bytes[9]]),
    }
}

fn write_marker(shard: &mut Shard, mark: &TransactionMark) {
    shard.begin_group();
    shard.end_group(Some(mark));
}
