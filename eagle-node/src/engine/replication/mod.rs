//! A core's replication stream: its shard's changes, encoded as commands for the replication
//! thread.
//!
//! ```text
//!  a full sync's snapshot ─▶ from then on: command, expiry, eviction ─▶ a batch ─▶ flushed each turn
//! ```
//!
//! - `eagle_shard::command::effect` defines the commands that replicas execute for each change.
//! - The stream is flushed before the messages and replies of each *turn* (event loop iteration).
//!   So if a change here causes a change on another core, replicas get them in that order.
//! - A multi-step command, an `EXEC` or a script propagates its changes as one transaction. The
//!   thread buffers them until the coordinating core sends [`StreamEvent::TransactionEnd`], before
//!   the unlock.
//! - A write's removals are part of it. Any other is propagated at once, in no transaction.
//! - A writable replica propagates only what it gets from its primary.
//!
//! While there is no replica, the shard reports no changes for this.

pub(crate) mod journal;
pub(crate) mod local_keys;
pub mod replica_gate;
pub(crate) mod single_copy;

use eagle_shard::{
    call::DbId,
    command::effect::{COPIED_AS_VALUE, EffectBuffer, ExecutedCommand, is_verbatim},
    spec::{CommandRoute, MultiKeyPlan},
};

use crate::{
    engine::{ShardEngine, request::RequestContext},
    origin::{ClientId, ConnId, CoreId, NO_CLIENT},
    shared::replication::key_journal::JournalPoint,
};

/// The placeholder transaction ID of a single command whose effect takes several events.
const SINGLE_COMMAND: ClientId = (CoreId(u16::MAX), NO_CLIENT);

/// Commands of this size become the buffer of an empty batch, instead of being copied into it.
const MOVED_BYTES_MIN: usize = 1 << 20;

/// An ordered batch of a core's replication stream.
#[derive(Debug, Default)]
pub struct StreamBatch {
    /// The bytes of all commands.
    pub bytes: Vec<u8>,
    /// Each event, with the end offset of its bytes.
    pub events: Vec<(StreamEvent, usize)>,
    /// Its sequence number, if replies wait for replicas to acknowledge it.
    pub batch_id: Option<StreamBatchId>,
    /// A point of the core's key journal, whose changes are in the stream after this batch.
    pub journal_point: Option<JournalPoint>,
    /// When it left the core, in Unix milliseconds: the time of its writes in a backup.
    pub unix_ms: u64,
}

impl StreamBatch {
    /// Whether it ends a transaction, whose commands may be in earlier batches.
    #[must_use]
    pub fn ends_transaction(&self) -> bool {
        self.events.iter().any(|(event, _)| matches!(event, StreamEvent::TransactionEnd(_)))
    }
}

/// Identifies a batch whose acknowledgement a core waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StreamBatchId {
    /// The core.
    pub core: CoreId,
    /// Increases with each batch of the core.
    pub number: u64,
    /// The generation of the core's *replica gate*, which makes replies wait for replicas. It
    /// identifies the period for which the gate was enabled.
    pub generation: u64,
    /// A reply waits until the replicas have synced it.
    pub requests_sync: bool,
}

/// An event of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamEvent {
    /// Commands for replicas.
    Commands {
        /// Their database.
        db: DbId,
        /// How many there are; 0 if they are sent separately because not all servers support them.
        count: u32,
        /// The transaction that they belong to.
        transaction: Option<ClientId>,
    },
    /// A transaction has ended.
    TransactionEnd(ClientId),
    /// A transaction cannot commit. Its commands are dropped at its end.
    TransactionAborted(ClientId),
    /// The shard has made the cut (fixed the point in time) for the snapshot with this number.
    SnapshotCut(u64),
    /// A replica has acknowledged an offset.
    ReplicaAck {
        /// The replica's client ID.
        client: u64,
        /// Bytes of the stream that the replica has applied.
        applied: u64,
        /// Bytes of the stream that are synced to its log, if it has one.
        synced: Option<u64>,
    },
    /// A replica has sent something. While it loads a full sync, it sends empty lines.
    ReplicaAlive(u64),
    /// A replica has disconnected.
    ReplicaDisconnected(u64),
    /// A replica is shutting down cleanly, and will not reconnect soon.
    ReplicaShuttingDown(u64),
}

/// The replication stream of a core.
#[derive(Debug, Default)]
pub(crate) struct ReplicationStream {
    /// Whether the core propagates its changes.
    is_on: bool,
    pending: StreamBatch,
    /// A reusable encoding buffer.
    commands: EffectBuffer,
    /// The effect of the current command, if another thread has encoded it.
    pub(crate) prepared_effect: Option<EffectBuffer>,
    /// The transaction that the current internal writes belong to.
    pub(crate) enclosing_transaction: Option<ClientId>,
}

impl ReplicationStream {
    /// Whether the core propagates its changes.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on
    }

    /// Whether no events are waiting to be flushed.
    pub(crate) fn is_flushed(&self) -> bool {
        self.pending.events.is_empty()
    }

    /// Appends the events that another core's stream has not flushed.
    pub(crate) fn take_pending_from(&mut self, other: &mut Self) {
        let offset = self.pending.bytes.len();
        self.pending.bytes.append(&mut other.pending.bytes);
        let events = other.pending.events.drain(..).map(|(event, end)| (event, offset + end));
        self.pending.events.extend(events);
    }

    /// Whether a matching event is waiting to be flushed.
    pub(crate) fn has_pending(&self, mut is_match: impl FnMut(&StreamEvent) -> bool) -> bool {
        self.pending.events.iter().any(|(event, _)| is_match(event))
    }

    /// Propagates the commands in `commands`.
    fn push(&mut self, db: DbId, transaction: Option<ClientId>) {
        if transaction.is_none() && !self.commands.for_newer_servers.is_empty() {
            self.push(db, Some(SINGLE_COMMAND));
            return self.add(StreamEvent::TransactionEnd(SINGLE_COMMAND));
        }
        if self.commands.count > 0 {
            if self.pending.bytes.is_empty() && self.commands.bytes.len() >= MOVED_BYTES_MIN {
                self.pending.bytes = std::mem::take(&mut self.commands.bytes);
            }
            self.pending.bytes.append(&mut self.commands.bytes);
            let event = StreamEvent::Commands {
                db,
                count: std::mem::take(&mut self.commands.count),
                transaction,
            };
            self.add(event);
        }
        if !self.commands.for_newer_servers.is_empty() {
            self.pending.bytes.append(&mut self.commands.for_newer_servers);
            self.add(StreamEvent::Commands { db, count: 0, transaction });
        }
    }

    /// Adds an event, which ends at the bytes so far.
    pub(crate) fn add(&mut self, event: StreamEvent) {
        self.pending.events.push((event, self.pending.bytes.len()));
    }
}

impl ShardEngine {
    /// Propagates the expirations and evictions that the shard has reported, and the changes of the
    /// command that just ran. `executed` is that command and its reply, or `None` if there was no
    /// command. `transaction` is the one that the command belongs to.
    #[cold]
    pub(super) fn propagate(
        &mut self,
        executed: Option<(&RequestContext<'_>, &[u8])>,
        transaction: Option<ClientId>,
    ) {
        if self.replication.is_on {
            let stream = &mut self.replication;
            let transaction = executed.and(transaction.or(stream.enclosing_transaction));
            for removal in self.shard.changes().expirations_and_evictions() {
                stream.commands.add_removal(&removal);
                stream.push(removal.db, transaction);
            }
            if let Some((&RequestContext { meta, args, .. }, reply)) = executed
                && self.shard.changes().modified().next().is_some()
                && !(self.cores > 1 && matches!(meta.spec.route, CommandRoute::Broadcast(_)))
            {
                let executed = ExecutedCommand { spec: meta.spec, args, db: meta.db, reply };
                let db = match stream.prepared_effect.take() {
                    Some(effect) => {
                        stream.commands = effect;
                        meta.db
                    }
                    None => self.shard.write_effect(&executed, &mut stream.commands),
                };
                stream.push(db, transaction);
            }
        }
        if self.shard.changes().ends_at_snapshot_point() {
            self.start_stream_at_cut();
        }
    }

    /// Propagates a write of the primary that has changed nothing here, if a client of this replica
    /// may have made that change first. The replica's own replicas still lack it.
    #[inline]
    pub(super) fn propagate_unchanged(
        &mut self,
        RequestContext { meta, args, .. }: &RequestContext<'_>,
        reply: &[u8],
        transaction: Option<ClientId>,
    ) {
        if self.replication.is_on
            && self.shared.primary_link.has_local_writes()
            && !(self.config.replica.primary.is_empty() || meta.spec.keys.is_empty())
            && (!meta.is_step_of_write || matches!(meta.spec.route, CommandRoute::Split(_)))
            && !reply.starts_with(b"-")
            && is_verbatim(meta.spec, *args)
        {
            self.replication.commands.add_verbatim(meta.spec, *args);
            self.replication.push(meta.db, transaction);
        }
    }

    /// Handles a snapshot cut. If it is for a full sync, the core propagates its changes from now
    /// on.
    fn start_stream_at_cut(&mut self) {
        let number = self.shard.snapshot_in_progress().unwrap_or(0);
        if self.shared.replicas.is_full_sync_snapshot(number) {
            self.replication.is_on = true;
            self.replication.add(StreamEvent::SnapshotCut(number));
            self.journal.restart_points();
            self.update_change_filter();
        }
    }

    /// Propagates a finished multi-step command as a whole, since no single shard has seen all of
    /// it. `steps` is its plan, or `None` for a command on all shards, such as `FLUSHALL`.
    pub(crate) fn propagate_multi_step(
        &mut self,
        steps: Option<MultiKeyPlan>,
        conn: ConnId,
        context: &RequestContext<'_>,
        reply: &mut [u8],
    ) {
        if steps == Some(MultiKeyPlan::Copy) && reply == COPIED_AS_VALUE {
            return reply.copy_from_slice(b":1\r\n");
        }
        let is_propagated = match steps {
            // The only shard has already propagated it.
            None if self.cores == 1 => false,
            None | Some(MultiKeyPlan::FetchDerived | MultiKeyPlan::Fetch) => {
                is_verbatim(context.meta.spec, context.args)
            }
            Some(MultiKeyPlan::Move | MultiKeyPlan::Copy) => reply != b":0\r\n",
            // Each step is propagated separately.
            _ => false,
        };
        let spec = context.meta.spec;
        // SORT and GEORADIUS reply with a list if they store nothing.
        let has_changed = matches!(reply.first(), Some(b':' | b'+'));
        let is_propagated = is_propagated && !self.is_local_write(context);
        if self.replication.is_on && is_propagated && has_changed && spec.writes() {
            let stream = &mut self.replication;
            stream.commands.add_verbatim(spec, context.args);
            stream.push(context.meta.db, Some((self.id, conn)));
        }
    }

    /// Propagates a command that changes no keys. It may belong to the transaction of a connection.
    pub(crate) fn propagate_command(&mut self, transaction: Option<ConnId>, args: &[&[u8]]) {
        if self.replication.is_on {
            self.replication.commands.add(args);
            self.replication.push(DbId(0), transaction.map(|conn| (self.id, conn)));
        }
    }

    /// Propagates a change to the index definitions, which only servers with search support.
    pub(crate) fn propagate_index_definition(
        &mut self,
        transaction: Option<ConnId>,
        args: &[&[u8]],
    ) {
        if self.replication.is_on {
            self.replication.commands.add_for_newer_servers(args);
            self.replication.push(DbId(0), transaction.map(|conn| (self.id, conn)));
        }
    }

    /// Propagates the end of this connection's transaction, just before its keys are unlocked.
    pub(crate) fn propagate_transaction_end(&mut self, conn: ConnId) {
        if self.replication.is_on {
            self.replication.add(StreamEvent::TransactionEnd((self.id, conn)));
        }
    }

    /// Makes replicas get nothing of a transaction.
    pub(crate) fn propagate_transaction_abort(&mut self, client: ClientId) {
        if self.replication.is_on {
            self.replication.add(StreamEvent::TransactionAborted(client));
        }
    }

    /// Flushes the stream at the end of a turn.
    pub(crate) fn flush_replication_stream(&mut self, batches: &mut Vec<StreamBatch>) {
        let pending = &mut self.replication.pending;
        let has_events = !pending.events.is_empty();
        let batch_id = self.gate.replicas.seal_batch(self.id, has_events);
        pending.batch_id = batch_id;
        if !has_events && batch_id.is_none() && pending.journal_point.is_none() {
            return;
        }
        // False if too many bytes already wait for the replication thread.
        if self.shared.replicas.queue(pending.bytes.len() as u64, pending.ends_transaction()) {
            batches.push(std::mem::take(pending));
        } else {
            // The thread learns about the dropped data before it sees the batch number.
            let batch = StreamBatch { batch_id: pending.batch_id, ..StreamBatch::default() };
            *pending = StreamBatch::default();
            batches.push(batch);
            self.stop_stream();
        }
    }

    /// Stops the stream if there are no replicas. Starts it if the data has a replication ID from
    /// which replicas can resume.
    pub(crate) fn refresh_replication_stream(&mut self) {
        let replicas = &self.shared.replicas;
        if self.replication.is_on && !replicas.is_streaming() {
            self.stop_stream();
        } else if !self.replication.is_on && replicas.streams_without_cut() {
            self.replication.is_on = true;
            self.update_change_filter();
        }
    }

    fn stop_stream(&mut self) {
        let ReplicationStream { pending, .. } = std::mem::take(&mut self.replication);
        self.replication = ReplicationStream { pending, ..ReplicationStream::default() };
        self.update_change_filter();
    }
}
