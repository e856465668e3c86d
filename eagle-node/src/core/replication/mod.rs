//! A core's replication stream: its shard's changes, encoded as commands for the replication
//! thread.
//!
//! ```text
//!  the cut of a full sync ─▶ from then on: command, expiry, eviction ─▶ a batch ─▶ flushed each turn
//! ```
//!
//! - `eagle_shard::command::effect` defines the commands that replicas execute for each change.
//! - The stream is flushed before the turn's messages and replies. So if a change here causes a
//!   change on another core, replicas get them in that order.
//! - A multi-step command, an `EXEC` or a script propagates its changes as one transaction. The
//!   thread buffers them until the coordinating core sends [`StreamEvent::End`], before the unlock.
//! - A key may expire or be evicted while a transaction has it locked. That is propagated with the
//!   transaction's next command on the key, or else after the transaction.
//!
//! While there is no replica, the shard reports no changes for this.

pub(crate) mod own_keys;
pub mod replica_gate;
pub mod session;

use eagle_shard::{
    call::DbId,
    command::effect::{Commands, Done, is_repeated},
    keyspace::change::Loss,
    spec::{Route, Steps},
};

use self::session::Joining;
use crate::{
    core::{
        Core, dispatch::context::RequestContext, event::Actions, rpc::events::ClientId,
        transaction::snapshot::NOBODY,
    },
    origin::{ConnId, CoreId},
};

/// The placeholder transaction ID of a single command whose effect takes several events.
const SINGLE_COMMAND: ClientId = (CoreId(u16::MAX), NOBODY);

/// An ordered batch of a core's replication stream.
#[derive(Debug, Default)]
pub struct StreamPart {
    /// The bytes of all commands.
    pub bytes: Vec<u8>,
    /// Each event, with the end offset of its bytes.
    pub list: Vec<(StreamEvent, usize)>,
    /// Its sequence number, if replies wait for replicas to acknowledge it.
    pub mark: Option<PartMark>,
}

/// Identifies a batch whose acknowledgement a core waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartMark {
    /// The core.
    pub core: CoreId,
    /// Increases with each batch of the core.
    pub number: u64,
    /// The generation of the core's replica gate.
    pub generation: u64,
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
    End(ClientId),
    /// The shard has made the cut for the snapshot with this number.
    Cut(u64),
    /// A replica has acknowledged an offset.
    ReplicaAck {
        /// The replica's client ID.
        client: u64,
        /// Bytes of the stream that the replica has applied.
        done: u64,
        /// Bytes of the stream that are synced to its log, if it has one.
        synced: Option<u64>,
    },
    /// A replica has sent something. While it loads a full sync, it sends empty lines.
    ReplicaAlive(u64),
    /// A replica has disconnected.
    ReplicaGone(u64),
    /// A replica is shutting down cleanly, and will not reconnect soon.
    ReplicaLeaves(u64),
}

/// A key or fields that expired or were evicted while a transaction had locked the key.
#[derive(Debug)]
struct DeferredDeletion {
    db: DbId,
    key: Box<[u8]>,
    fields: Vec<Box<[u8]>>,
}

impl DeferredDeletion {
    fn loss(&self) -> Loss<'_> {
        Loss {
            db: self.db,
            key: &self.key,
            fields: self.fields.iter().map(|field| &**field).collect(),
        }
    }
}

/// The replication stream of a core.
#[derive(Debug, Default)]
pub(crate) struct ReplicationStream {
    /// Whether the core propagates its changes.
    is_on: bool,
    pending: StreamPart,
    late: Vec<DeferredDeletion>,
    /// A reusable encoding buffer.
    commands: Commands,
    joining: Vec<Joining>,
    /// The transaction that the current internal writes belong to.
    on_behalf_of: Option<ClientId>,
}

impl ReplicationStream {
    /// Whether the core propagates its changes.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on
    }

    /// Whether no events are waiting to be flushed.
    pub(crate) fn is_handed_out(&self) -> bool {
        self.pending.list.is_empty()
    }

    /// Whether a matching event is waiting to be flushed.
    pub(crate) fn has_pending(&self, is_it: impl Fn(&StreamEvent) -> bool) -> bool {
        self.pending.list.iter().any(|(what, _)| is_it(what))
    }

    /// Reports that a replica has recently sent something.
    pub(crate) fn note_life(&mut self, client: u64) {
        self.add(StreamEvent::ReplicaAlive(client));
    }

    /// Propagates the commands in `commands`.
    fn push(&mut self, db: DbId, transaction: Option<ClientId>) {
        if transaction.is_none() && !self.commands.newer.is_empty() {
            self.push(db, Some(SINGLE_COMMAND));
            return self.add(StreamEvent::End(SINGLE_COMMAND));
        }
        if self.commands.count > 0 {
            self.pending.bytes.append(&mut self.commands.bytes);
            let what = StreamEvent::Commands {
                db,
                count: std::mem::take(&mut self.commands.count),
                transaction,
            };
            self.add(what);
        }
        if !self.commands.newer.is_empty() {
            self.pending.bytes.append(&mut self.commands.newer);
            self.add(StreamEvent::Commands { db, count: 0, transaction });
        }
    }

    fn add(&mut self, what: StreamEvent) {
        self.pending.list.push((what, self.pending.bytes.len()));
    }
}

impl Core {
    /// Propagates the expirations and evictions that the shard has reported, and the changes of the
    /// command that just ran. `done` is that command and its reply, or `None` if there was no
    /// command. `transaction` is the one that the command belongs to.
    #[cold]
    pub(crate) fn propagate(
        &mut self,
        done: Option<(&RequestContext<'_>, &[u8])>,
        transaction: Option<ClientId>,
    ) {
        let has_cut = self.shard.changes().has_cut();
        if self.ongoing.stream.is_on {
            self.propagate_changes(done.filter(|_| !has_cut), transaction);
        }
        if has_cut {
            self.begin_stream();
        }
    }

    fn propagate_changes(
        &mut self,
        done: Option<(&RequestContext<'_>, &[u8])>,
        transaction: Option<ClientId>,
    ) {
        let mut stream = std::mem::take(&mut self.ongoing.stream);
        let transaction = transaction.or(stream.on_behalf_of).filter(|_| done.is_some());
        // A script without locks runs uninterrupted, so expirations during it also belong to its
        // transaction.
        let transaction_of_others = transaction.filter(|_| self.ongoing.locks.is_empty());
        let names = |key: &[u8]| {
            done.is_some_and(|(context, _)| {
                context.terms.spec.key_indices(context.args).any(|at| &context.args[at] == key)
            })
        };
        for late in stream.late.extract_if(.., |late| names(&late.key)).collect::<Vec<_>>() {
            stream.commands.lose(&late.loss());
            stream.push(late.db, transaction);
        }
        for loss in self.shard.changes().losses() {
            let is_named = names(loss.key);
            if !is_named && self.ongoing.locks.has(self.key(loss.key).hashed.hash.raw()) {
                let fields = loss.fields.iter().map(|field| Box::from(*field)).collect();
                stream.late.push(DeferredDeletion { db: loss.db, key: loss.key.into(), fields });
            } else {
                stream.commands.lose(&loss);
                stream.push(loss.db, if is_named { transaction } else { transaction_of_others });
            }
        }
        if let Some((context, reply)) = done
            && self.shard.changes().changed().next().is_some()
            && !(self.cores > 1 && matches!(context.terms.spec.route, Route::Every(_)))
        {
            let done =
                Done { spec: context.terms.spec, args: context.args, db: context.terms.db, reply };
            self.shard.effect(&done, &mut stream.commands);
            stream.push(context.terms.db, transaction);
        }
        self.ongoing.stream = stream;
    }

    /// Handles a snapshot cut. If it is for a full sync, the core propagates its changes from now
    /// on.
    fn begin_stream(&mut self) {
        let number = self.shard.snapshot_under_way().unwrap_or(0);
        if self.shared.replicas.is_copy(number) {
            self.ongoing.stream.is_on = true;
            self.ongoing.stream.add(StreamEvent::Cut(number));
            self.select_changes();
        }
    }

    /// Propagates a finished multi-step command as a whole, since no single shard has seen all of
    /// it.
    pub(crate) fn propagate_whole(
        &mut self,
        steps: Option<Steps>,
        conn: ConnId,
        context: &RequestContext<'_>,
        reply: &[u8],
    ) {
        let is_propagated = match steps {
            // The only shard has already propagated it.
            None if self.cores == 1 => false,
            None | Some(Steps::Derive | Steps::Fetch) => {
                is_repeated(context.terms.spec, context.args)
            }
            Some(Steps::Move | Steps::Copy) => reply != b":0\r\n",
            // Each step is propagated separately.
            _ => false,
        };
        let spec = context.terms.spec;
        // SORT and GEORADIUS reply with a list if they store nothing.
        let has_changed = matches!(reply.first(), Some(b':' | b'+'));
        if self.ongoing.stream.is_on && is_propagated && has_changed && spec.writes() {
            let stream = &mut self.ongoing.stream;
            stream.commands.repeat(spec, context.args);
            stream.push(context.terms.db, Some((self.id, conn)));
        }
    }

    /// Propagates a command that changes no keys. It may belong to the transaction of a connection.
    pub(crate) fn propagate_command(&mut self, transaction: Option<ConnId>, words: &[&[u8]]) {
        if self.ongoing.stream.is_on {
            self.ongoing.stream.commands.add(words);
            self.ongoing.stream.push(DbId(0), transaction.map(|conn| (self.id, conn)));
        }
    }

    /// Propagates a change to the index definitions, which only servers with search support.
    pub(crate) fn propagate_definition(&mut self, transaction: Option<ConnId>, words: &[&[u8]]) {
        if self.ongoing.stream.is_on {
            self.ongoing.stream.commands.add_apart(words);
            self.ongoing.stream.push(DbId(0), transaction.map(|conn| (self.id, conn)));
        }
    }

    /// Runs internal writes, and propagates them as part of a client's transaction.
    pub(crate) fn propagate_within(
        &mut self,
        transaction: Option<ClientId>,
        write: impl FnOnce(&mut Self),
    ) {
        self.ongoing.stream.on_behalf_of = transaction;
        write(self);
        self.ongoing.stream.on_behalf_of = None;
    }

    /// Propagates the end of this connection's transaction, just before its keys are unlocked.
    pub(crate) fn propagate_end(&mut self, conn: ConnId) {
        if self.ongoing.stream.is_on {
            self.ongoing.stream.add(StreamEvent::End((self.id, conn)));
        }
    }

    /// After an unlock, propagates the deletions that were deferred, if the keys are still missing.
    pub(crate) fn propagate_late(&mut self) {
        if self.ongoing.stream.late.is_empty() {
            return;
        }
        let mut stream = std::mem::take(&mut self.ongoing.stream);
        for late in std::mem::take(&mut stream.late) {
            let key = self.key(&late.key);
            if self.ongoing.locks.has(key.hashed.hash.raw()) {
                stream.late.push(late);
            } else if !late.fields.is_empty() || !self.shard.has(late.db, key) {
                stream.commands.lose(&late.loss());
                stream.push(late.db, None);
            }
        }
        self.ongoing.stream = stream;
    }

    /// Reports how many stream bytes a replica has applied, and how many it has synced to its log.
    pub(crate) fn hear_replica(&mut self, client: u64, done: u64, synced: Option<u64>) {
        self.ongoing.stream.add(StreamEvent::ReplicaAck { client, done, synced });
    }

    /// Reports that a replica is shutting down.
    pub(crate) fn let_replica_leave(&mut self, client: u64) {
        self.ongoing.stream.add(StreamEvent::ReplicaLeaves(client));
    }

    /// Reports that a replica has disconnected.
    pub(crate) fn lose_replica(&mut self, client: u64) {
        self.ongoing.stream.add(StreamEvent::ReplicaGone(client));
    }

    /// Queues a replica's sync request for the replication thread.
    pub(crate) fn let_join(&mut self, joining: Joining) {
        self.ongoing.stream.joining.push(joining);
    }

    /// Flushes the stream at the end of a turn.
    pub(crate) fn hand_out_stream(&mut self, actions: &mut Actions) {
        actions.join.append(&mut self.ongoing.stream.joining);
        let pending = &mut self.ongoing.stream.pending;
        let has_events = !pending.list.is_empty();
        let mark = self.durability.gate.copies.hand_out(has_events);
        pending.mark =
            mark.map(|(number, generation)| PartMark { core: self.id, number, generation });
        if !has_events && mark.is_none() {
            return;
        }
        if self.shared.replicas.queue(pending.bytes.len() as u64) {
            actions.stream.push(std::mem::take(pending));
        } else {
            // The thread learns about the dropped data before it sees the batch number.
            let part = StreamPart { mark: pending.mark, ..StreamPart::default() };
            *pending = StreamPart::default();
            actions.stream.push(part);
            self.end_stream();
        }
    }

    /// Whether this cluster node has become a replica. Writes that its clients started while it was
    /// the primary are not acknowledged, because the new primary may lack them.
    pub(crate) fn is_demoted(&self) -> bool {
        self.slots.is_some() && !self.config.replica.of.is_empty()
    }

    /// Refreshes whether replies wait for replicas, and which batch those have acknowledged.
    #[inline]
    pub(crate) fn look_for_copies(&mut self) {
        if self.slots.is_some() {
            let waits = self.config.replica.of.is_empty() && self.config.cluster.waits_for_replicas;
            let generation = if waits { self.shared.replicas.generation() } else { 0 };
            let copies = &mut self.durability.gate.copies;
            copies.turn(generation);
            if generation > 0 {
                copies.keep(self.shared.replicas.kept(self.id));
            }
        }
    }

    /// Stops the stream if there are no replicas. Starts it if the data has a replication ID from
    /// which replicas can resume.
    pub(crate) fn look_for_replicas(&mut self) {
        let replicas = &self.shared.replicas;
        if self.ongoing.stream.is_on && !replicas.is_on() {
            self.end_stream();
        } else if !self.ongoing.stream.is_on && replicas.begins_at_once() {
            self.ongoing.stream.is_on = true;
            self.select_changes();
        }
    }

    fn end_stream(&mut self) {
        let ReplicationStream { pending, joining, .. } = std::mem::take(&mut self.ongoing.stream);
        self.ongoing.stream =
            ReplicationStream { pending, joining, ..ReplicationStream::default() };
        self.select_changes();
    }
}
