//! A shard's part in two-phase commit: it groups its records, prepares and commits.
//! [`crate::core::transaction::commit`] describes the protocol, and has the coordinator's side.

use ahash::AHashMap;
use eagle_pmem::{ShardSet, TransactionId, TransactionMark, TransactionStep};
use eagle_shard::{
    command::START_SNAPSHOT, memory::write_size::WriteSize, shard::Shard, spec::CommandSpec,
};

use crate::{
    engine::{
        ShardEngine,
        durability::commit_gate::{DurabilityLevel, DurablePosition},
    },
    origin::{ClientId, ConnId, CoreId},
};

/// A transaction that this core coordinates.
#[derive(Debug)]
struct CoordinatedTransaction {
    id: TransactionId,
    /// Shards that have written, or are about to.
    writers: ShardSet,
    /// Their prepare records are written, so no other shard can join.
    is_prepared: bool,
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

/// The transactions in which a core takes part.
#[derive(Debug, Default)]
pub(crate) struct TransactionTable {
    /// Those that this core coordinates, keyed by connection.
    coordinated: AHashMap<ConnId, CoordinatedTransaction>,
    participating: AHashMap<(CoreId, ConnId), ParticipantState>,
    last_number: u32,
    /// What each client's transaction has announced on this shard.
    pub(super) admitted: AHashMap<ClientId, WriteSize>,
    /// The client whose transaction has run out of disk space, and so stopped the shard's writes.
    pub(super) aborted: Option<ClientId>,
    /// Whether an atomic group is open.
    in_atomic_group: bool,
    /// The failed disk has refused a write, or a read for one, since that group began.
    pub(super) has_refused_write: bool,
}

impl TransactionTable {
    /// Whether no transaction is in progress.
    pub(crate) fn is_empty(&self) -> bool {
        self.coordinated.is_empty() && self.participating.is_empty()
    }

    /// Whether a transaction keeps keys of this shard locked until its part is synced.
    pub(crate) fn awaits_sync(&self) -> bool {
        self.participating.values().any(|part| part.prepared == Some(DurabilityLevel::Synced))
    }

    /// The lowest *epoch* (round in which all cores sync their logs) of the transactions that this
    /// core coordinates.
    pub(crate) fn oldest_epoch(&self) -> Option<u64> {
        self.coordinated.values().map(|coordinated| coordinated.id.epoch).min()
    }
}

impl ShardEngine {
    /// Whether no key is locked, and no transaction is in progress.
    pub(crate) fn has_finished_transactions(&self) -> bool {
        self.locks.is_empty() && self.transactions.is_empty()
    }

    /// The ID of a new transaction that this core coordinates.
    pub(crate) fn next_transaction_id(&mut self) -> TransactionId {
        self.transactions.last_number = self.transactions.last_number.wrapping_add(1);
        let epoch = self.shared.epochs.current();
        TransactionId { epoch, coordinator: self.id.0, number: self.transactions.last_number }
    }

    /// Starts the two-phase commit of a connection's transaction, once its keys are locked.
    pub(crate) fn coordinate(&mut self, conn: ConnId) {
        if !self.shard.config().is_memory_only {
            let id = self.next_transaction_id();
            self.adopt(conn, id, ShardSet::default(), false);
        }
    }

    /// The same for one in which these shards have written already.
    pub(crate) fn adopt(
        &mut self,
        conn: ConnId,
        id: TransactionId,
        writers: ShardSet,
        is_prepared: bool,
    ) {
        self.transactions
            .coordinated
            .insert(conn, CoordinatedTransaction { id, writers, is_prepared });
    }

    /// Enlists this shard in a transaction. With `prepared`, it has written its prepare record.
    pub(crate) fn adopt_part(
        &mut self,
        client: ClientId,
        id: TransactionId,
        prepared: Option<DurabilityLevel>,
    ) {
        let part = ParticipantState { id, prepared, is_multi_shard: false };
        self.transactions.participating.insert(client, part);
    }

    /// Adds a writer to a connection's transaction. Returns its ID if another core must be told.
    #[inline]
    pub(crate) fn enlist(&mut self, conn: ConnId, shard: CoreId) -> Option<TransactionId> {
        let own = self.transactions.coordinated.get_mut(&conn);
        let own = own.filter(|own| !own.is_prepared && !own.writers.contains(shard.0))?;
        own.writers.insert(shard.0);
        let id = own.id;
        if shard == self.id {
            self.adopt_part((shard, conn), id, None);
        }
        (shard != self.id).then_some(id)
    }

    /// The shards that have written for a connection's two-phase commit, or are about to.
    pub(crate) fn writers(&self, conn: ConnId) -> Option<&ShardSet> {
        Some(&self.transactions.coordinated.get(&conn)?.writers)
    }

    /// The ID of a connection's two-phase commit.
    pub(crate) fn transaction_id(&self, conn: ConnId) -> Option<TransactionId> {
        Some(self.transactions.coordinated.get(&conn)?.id)
    }

    /// Forgets a connection's transaction, whose keys are being unlocked.
    pub(crate) fn stop_coordinating(&mut self, conn: ConnId) {
        self.transactions.coordinated.remove(&conn);
    }

    /// Whether an atomic group is open.
    #[inline]
    pub(crate) fn in_atomic_group(&self) -> bool {
        self.transactions.in_atomic_group
    }

    /// Opens an atomic group for a connection's next commands, if it uses two-phase commit.
    pub(crate) fn continue_atomic_group(&mut self, conn: ConnId) -> bool {
        self.transactions.coordinated.contains_key(&conn) && self.begin_atomic_group()
    }

    /// Ends an atomic group with this marker.
    pub(crate) fn close_atomic_group(&mut self, mark: Option<&TransactionMark>) {
        self.transactions.in_atomic_group = false;
        if !self.shard.config().is_memory_only {
            self.shard.end_group(mark);
        }
    }

    /// Writes a transaction's prepare record, and returns the position after it.
    pub(crate) fn prepare(
        &mut self,
        client: ClientId,
        shards: ShardSet,
        level: DurabilityLevel,
    ) -> DurablePosition {
        let participant =
            self.transactions.participating.get_mut(&client).expect("a writer was enlisted");
        participant.is_multi_shard = shards.iter().any(|shard| shard != self.id.0);
        let commits_unsynced = participant.is_multi_shard && level == DurabilityLevel::Written;
        if participant.prepared.replace(level).is_none() {
            let mark =
                TransactionMark { id: participant.id, step: TransactionStep::Prepare(shards) };
            write_marker(&mut self.shard, &mark);
        }
        let durable_position = DurablePosition::new(self.shard.log_position(), level);
        if commits_unsynced {
            self.shared.sync_positions.require(self.id, durable_position.position);
        }
        if self.gate.commits_need_file_io() {
            self.storage.request_durability(durable_position, self.gate.watermarks());
        }
        durable_position
    }

    /// Commits this shard's part when a connection unlocks some or all keys. From now on, others
    /// can see the transaction's writes. The `gate` holds back replies until the keys that they
    /// expose are durable.
    pub(super) fn commit_participant(
        &mut self,
        (from, conn): (CoreId, ConnId),
        keys: &[u64],
        is_all_keys: bool,
    ) {
        if self.transactions.participating.is_empty() {
            return;
        }
        let Some(participant) = self.transactions.participating.remove(&(from, conn)) else {
            return;
        };
        // After a failure the transaction may be incomplete, so no reply may expose it any more.
        // On a single shard, the unlock does not wait for the prepare record, so readers must.
        if self.gate.has_failed() || !participant.is_multi_shard {
            if is_all_keys {
                self.gate.mark_all_dirty();
            }
            keys.iter().for_each(|hash| self.gate.mark_dirty(*hash));
        }
        match participant.prepared {
            _ if self.gate.has_failed() => {}
            Some(level) if participant.is_multi_shard => {
                self.gate.record_unlock(self.shard.log_position(), level, keys, is_all_keys);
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
        if self.transactions.participating.is_empty()
            || self.transactions.in_atomic_group
            || spec.name == START_SNAPSHOT.name
        {
            return None;
        }
        let id = self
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
        let is_new = !std::mem::replace(&mut self.transactions.in_atomic_group, true);
        if is_new && !self.shard.config().is_memory_only {
            self.transactions.has_refused_write = false;
            self.shard.begin_group();
        }
        is_new
    }

    /// Ends an atomic group. If the client's command, `EXEC` or script continues, or other shards
    /// take part, the group becomes part of a transaction.
    pub(crate) fn end_atomic_group(&mut self, conn: ConnId, is_finished: bool) {
        self.transactions.in_atomic_group = false;
        if self.locks.is_empty() {
            self.shard.unprotect_keys();
        }
        if self.shard.config().is_memory_only {
            return;
        }
        let has_written = self.has_written_for((self.id, conn));
        let is_alone = self
            .transactions
            .coordinated
            .get(&conn)
            .is_none_or(|coordinated| coordinated.writers.iter().next().is_none());
        if !has_written || is_finished && is_alone {
            self.shard.end_group(None);
        } else {
            if !self.transactions.coordinated.contains_key(&conn) {
                self.coordinate(conn);
            }
            self.enlist(conn, self.id);
            let id = self.transactions.coordinated[&conn].id;
            self.shard.end_group(Some(&TransactionMark { id, step: TransactionStep::PieceEnd }));
        }
    }

    /// Makes active expiry and eviction skip locked keys: a key that a script has seen must stay
    /// until it ends, and a crash may roll back its writes. A running transaction may have no
    /// locks, so all keys are protected while its atomic group is open.
    pub(crate) fn protect_locked_keys(&mut self) {
        if self.transactions.in_atomic_group {
            self.shard.protect_keys(true, std::iter::empty());
        } else if self.locks.is_empty() {
            self.shard.unprotect_keys();
        } else {
            let (is_all_keys, keys) = self.locks.locked();
            self.shard.protect_keys(is_all_keys, keys);
        }
    }
}

fn write_marker(shard: &mut Shard, mark: &TransactionMark) {
    shard.begin_group();
    shard.end_group(Some(mark));
}
