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
//!   the restart, and replicas get none of its writes.
//!
//! Without persistence, shards write none of this.

use eagle_pmem::TransactionId;
use eagle_resp::{ArgRange, Args};
use eagle_shard::command::DEL;
use smallvec::SmallVec;

use crate::{
    core::{
        Core,
        connection::Session,
        locks::LockedKeys,
        transaction::coordinator::{TransactionState, TransactionWork, flush},
    },
    engine::{
        durability::commit_gate::DurabilityLevel,
        request::{PeerRequest, RequestId, RequestKind, RequestMeta},
    },
    origin::{ConnId, CoreId, TurnTime},
};

impl Core {
    /// Called before a connection's write is sent to a shard. If the write belongs to a
    /// transaction, enlists the shard first.
    #[inline]
    pub(crate) fn enlist_shard(&mut self, to: CoreId, conn: ConnId) {
        if let Some(id) = self.engine.enlist(conn, to) {
            let both = (u128::from(id.epoch) << 32 | u128::from(id.number)).to_le_bytes();
            self.send_notice(to, conn, RequestKind::BeginTransaction, &both);
        }
    }

    /// Makes a change of index definitions a part of the session's `EXEC`, if that writes keys
    /// too and is logged. They are then stored as after a flush ([`flush`]).
    pub(crate) fn enclose_index_change(&mut self, session: &Session, deletes_documents: bool) {
        let exec = session.transaction.as_ref().filter(|it| it.is_exec());
        if exec.is_some_and(|it| it.contents.count > 1 || deletes_documents)
            && self.shared.index_definitions_file.is_some()
            && self.engine.transaction_id(session.conn).is_some()
        {
            self.ongoing.flushing_client = Some(session.conn);
            self.shared.has_uncommitted_flush.store(true, std::sync::atomic::Ordering::SeqCst);
            // Each may delete documents with an index.
            (0..self.cores).for_each(|id| self.enlist_shard(CoreId(id), session.conn));
        }
    }

    /// Makes a change of the libraries a part of the session's `EXEC`, if that has other commands
    /// and is logged. Returns the ID by which a start after a crash decides on it.
    pub(crate) fn enclose_library_change(
        &mut self,
        session: &mut Session,
    ) -> Option<TransactionId> {
        let exec =
            session.transaction.as_mut().filter(|it| it.is_exec() && it.contents.count > 1)?;
        self.shared.libraries_file.as_ref()?;
        let id = self.engine.transaction_id(session.conn)?;
        exec.pending_libraries = Some(id);
        // Otherwise its writes might need no markers.
        self.enlist_shard(self.id, session.conn);
        Some(id)
    }

    /// Called when a shard has dropped a response. An `EXEC` or a script goes on without that
    /// command, so it must not commit. The shard cannot prepare, even if it has only read.
    #[cold]
    pub(crate) fn enlist_failed_shard(&mut self, shard: CoreId, request_id: RequestId) {
        let conn = match request_id {
            RequestId::Reply { conn, .. } => conn,
            RequestId::FanOut { fan_out, .. } => self.ongoing.fan_outs[fan_out as usize].conn,
        };
        if self.sessions.get(conn).is_some_and(|it| it.is_in_transaction() && !it.is_preparing()) {
            self.enlist_shard(shard, conn);
        }
    }

    /// Sends `Prepare` to the shards that write, once a transaction has sent all its writes. Its
    /// *fan-out* (the state of a command that awaits other cores), at `index`, also awaits their
    /// responses.
    pub(crate) fn prepare_transaction(&mut self, index: u32) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let (conn, durability) = (fan_out.conn, fan_out.meta.durability);
        let Some(writers) = self.engine.writers(conn) else { return };
        // Replies on persistent memory never wait for a transaction to become stable. Its rollback
        // would take their writes too, so it must be stable when it commits.
        let is_mixed = self.shared.sync_positions.has_mixed_media(writers);
        let durability = if is_mixed { DurabilityLevel::Synced } else { durability };
        let writers: SmallVec<_, 8> = writers.iter().map(u16::to_le_bytes).collect();
        let all = [ArgRange { start: 0, end: 2 * writers.len() as u32 }];
        fan_out.pending_responses += writers.len() as u32;
        fan_out.responses = vec![Vec::new(); writers.len()];
        for (part, shard) in (0..).zip(writers.iter().copied().map(u16::from_le_bytes)) {
            let request_id = RequestId::FanOut { fan_out: index, part };
            let meta = RequestMeta { durability, ..RequestMeta::internal(DEL) };
            let context =
                meta.with_args(Args::new(writers.as_flattened(), &all), TurnTime::default());
            self.send_request(CoreId(shard), request_id, conn, RequestKind::Prepare, &context);
        }
    }

    /// Commits a session's `EXEC` or script, which has run. No message is needed if no other shard
    /// has written.
    pub(super) fn commit_session(
        &mut self,
        session: &mut Session,
        locks: LockedKeys,
        now: TurnTime,
    ) {
        let (conn, durability) =
            (session.conn, self.engine.durability_level(session.options.durability));
        let writers = self.engine.writers(conn).cloned().unwrap_or_default();
        let has_flushed = self.ongoing.flushing_client == Some(conn);
        let libraries = session.transaction.as_ref().and_then(|it| it.pending_libraries);
        if has_flushed || libraries.is_some() || writers.iter().any(|shard| shard != self.id.0) {
            // They may have stored unwritten data of this shard, whose reads do not wait.
            if self.engine.gate.is_dirty(DurabilityLevel::Written)
                && (session.replies.is_muted()
                    || session.replies.awaits_durability(self.engine.gate.storage_watermarks()))
                && locks.shards.iter().any(|(core, _)| *core == self.id)
            {
                self.enlist_shard(self.id, conn);
            }
            // Their file is synced, so a power failure must not undo the writes either.
            let durability = if libraries.is_some() { DurabilityLevel::Synced } else { durability };
            let meta = RequestMeta { durability, ..RequestMeta::internal(DEL) };
            let index = self.ongoing.fan_outs.add(conn, meta);
            let mut state = TransactionState::new(locks, true, TransactionWork::SessionRequests);
            state.pending_libraries = libraries;
            if has_flushed {
                return flush::commit_enclosing(self, index, state, now);
            }
            return self.commit_transaction(index, state, now);
        }
        let has_written = writers.contains(self.id.0);
        let position =
            has_written.then(|| self.engine.prepare((self.id, conn), writers, durability));
        if has_written && self.engine.has_storage_failed() {
            // The disk may have failed between two of its commands.
            self.engine.propagate_transaction_abort((self.id, conn));
        }
        self.release_locks(&locks, conn);
        self.send_transaction_reply(session, position, now);
    }

    /// Handles `Prepare`: writes the prepare record, and responds when it is durable.
    pub(crate) fn respond_prepared(&mut self, from: CoreId, request: &PeerRequest, args: Args<'_>) {
        let client = (from, request.conn);
        let shards =
            args[0].as_chunks::<2>().0.iter().map(|bytes| u16::from_le_bytes(*bytes)).collect();
        let end = Some(self.engine.prepare(client, shards, request.meta.durability));
        eagle_pmem::reached!("shard_prepared");
        self.respond_when_durable(from, request.request_id, args.bytes_len(), end, (vec![], false));
        // The pool may have failed since the last write of the transaction.
        if self.engine.has_storage_failed() {
            self.drop_undurable_replies();
        }
    }

    /// Ends an atomic group, and serves the clients that its writes have unblocked.
    pub(crate) fn end_atomic_group(&mut self, conn: ConnId, is_finished: bool, now: TurnTime) {
        self.engine.end_atomic_group(conn, is_finished);
        self.serve_ready_keys(now);
    }

    /// Aborts a transaction after a shard failed to write its part. The other participants also
    /// stop accepting writes. The failed shard may have refused some of the commands, so the
    /// coordinator leaves the transaction out of the replication stream.
    pub(crate) fn abort_transaction(&mut self, conn: ConnId) {
        self.engine.propagate_transaction_abort((self.id, conn));
        for shard in self.engine.writers(conn).cloned().unwrap_or_default().iter() {
            self.send_notice(CoreId(shard), conn, RequestKind::Abort, &[]);
        }
    }
}

/// Decodes the arguments of a coordinator's `BeginTransaction`.
pub(crate) fn id_from_args(coordinator: CoreId, args: Args<'_>) -> TransactionId {
    let both = u128::from_le_bytes(args[0].as_chunks().0[0]);
    TransactionId { epoch: (both >> 32) as u64, coordinator: coordinator.0, number: both as u32 }
}
