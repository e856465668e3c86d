//! The replication stream of a core: the changes of its shard as commands, on their way to the
//! thread that serves replicas.
//!
//! ```text
//!  #cut for a full sync ─▶ from here on: command, expiry, eviction ─▶ StreamPart ─▶ Actions::stream, each turn
//! ```
//!
//! - `eagle_shard::command::effect` says what replicas execute for each change.
//! - The stream leaves before the messages and replies of its turn. So if a change on another core
//!   follows from a change here, replicas get it later.
//! - A command of several steps, an `EXEC` or a script propagates its changes as one transaction.
//!   The thread keeps them until the core that runs it sends [`StreamEvent::End`], before the
//!   unlock.
//! - A key may expire or be evicted while a transaction has locked it. That is propagated with the
//!   next command of the transaction that names the key, or else after the transaction.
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

/// Stands for the transaction of a single command whose effect takes several events.
const SINGLE_COMMAND: ClientId = (CoreId(u16::MAX), NOBODY);

/// A piece of the replication stream of a core, in order.
#[derive(Debug, Default)]
pub struct StreamPart {
    /// The bytes of all commands.
    pub bytes: Vec<u8>,
    /// Each event, with the end of its bytes.
    pub list: Vec<(StreamEvent, usize)>,
    /// Its number, if replies wait until replicas have it.
    pub mark: Option<PartMark>,
}

/// The number of a part, which a core waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PartMark {
    /// The core.
    pub core: CoreId,
    /// Grows with each part of the core.
    pub number: u64,
    /// The announcement since which the core waits.
    pub generation: u64,
}

/// An event of the stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StreamEvent {
    /// Commands for replicas.
    Commands {
        /// Their database.
        db: DbId,
        /// How many there are; 0 if each is sent by itself, as not all servers know it.
        count: u32,
        /// The transaction that they belong to.
        transaction: Option<ClientId>,
    },
    /// A transaction has ended.
    End(ClientId),
    /// The shard has made the cut for the snapshot of this number.
    Cut(u64),
    /// A replica has acknowledged an offset.
    ReplicaAck {
        /// The replica's number as a client.
        client: u64,
        /// Bytes of the stream that the replica has applied.
        done: u64,
        /// Bytes of the stream that are synced to its log, if it has one.
        synced: Option<u64>,
    },
    /// A replica has sent something: while it loads a full copy, it sends empty lines.
    ReplicaAlive(u64),
    /// The connection of a replica has gone.
    ReplicaGone(u64),
    /// A replica ends in order. It does not come back at once.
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
    /// A buffer that is used again and again.
    commands: Commands,
    joining: Vec<Joining>,
    /// The transaction for which the node itself writes at the moment.
    on_behalf_of: Option<ClientId>,
}

impl ReplicationStream {
    /// Whether the core propagates its changes.
    #[inline]
    pub(crate) fn is_on(&self) -> bool {
        self.is_on
    }

    /// Whether the stream has no event left to hand out.
    pub(crate) fn is_handed_out(&self) -> bool {
        self.pending.list.is_empty()
    }

    /// Whether an event of this kind is about to be handed out.
    pub(crate) fn has_pending(&self, is_it: impl Fn(&StreamEvent) -> bool) -> bool {
        self.pending.list.iter().any(|(what, _)| is_it(what))
    }

    /// A replica has sent something lately.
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
    /// Propagates the losses that the shard has reported, and the changes of the command that has
    /// run. `done` is that command with its reply; `None` if keys expired or were evicted by
    /// themselves. `transaction` is the one to which the command belongs.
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
        // A script without locks runs without a break, so what expires meanwhile belongs to its
        // transaction, too.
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

    /// The shard has made a cut. If that is for replicas, the core propagates its changes from now
    /// on.
    fn begin_stream(&mut self) {
        let number = self.shard.snapshot_under_way().unwrap_or(0);
        if self.shared.replicas.is_copy(number) {
            self.ongoing.stream.is_on = true;
            self.ongoing.stream.add(StreamEvent::Cut(number));
            self.select_changes();
        }
    }

    /// Propagates a command of several steps that has ended: none of its shards has all of it.
    pub(crate) fn propagate_whole(
        &mut self,
        steps: Option<Steps>,
        conn: ConnId,
        context: &RequestContext<'_>,
        reply: &[u8],
    ) {
        let is_propagated = match steps {
            // A single shard has propagated it.
            None if self.cores == 1 => false,
            None | Some(Steps::Derive | Steps::Fetch) => {
                is_repeated(context.terms.spec, context.args)
            }
            Some(Steps::Move | Steps::Copy) => reply != b":0\r\n",
            // Each step is propagated by itself.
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

    /// Propagates a change of the definitions of indexes, which only servers with search know.
    pub(crate) fn propagate_definition(&mut self, transaction: Option<ConnId>, words: &[&[u8]]) {
        if self.ongoing.stream.is_on {
            self.ongoing.stream.commands.add_apart(words);
            self.ongoing.stream.push(DbId(0), transaction.map(|conn| (self.id, conn)));
        }
    }

    /// Runs writes of the node itself, and propagates them as a part of a client's transaction.
    pub(crate) fn propagate_within(
        &mut self,
        transaction: Option<ClientId>,
        write: impl FnOnce(&mut Self),
    ) {
        self.ongoing.stream.on_behalf_of = transaction;
        write(self);
        self.ongoing.stream.on_behalf_of = None;
    }

    /// The transaction of this connection has ended: its keys are about to be unlocked.
    pub(crate) fn propagate_end(&mut self, conn: ConnId) {
        if self.ongoing.stream.is_on {
            self.ongoing.stream.add(StreamEvent::End((self.id, conn)));
        }
    }

    /// Keys were unlocked. Propagates the losses during the lock, if the keys are still gone.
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

    /// A replica acknowledges how many bytes of the stream it has applied, and how many are synced
    /// to its log.
    pub(crate) fn hear_replica(&mut self, client: u64, done: u64, synced: Option<u64>) {
        self.ongoing.stream.add(StreamEvent::ReplicaAck { client, done, synced });
    }

    /// A replica says that it ends.
    pub(crate) fn let_replica_leave(&mut self, client: u64) {
        self.ongoing.stream.add(StreamEvent::ReplicaLeaves(client));
    }

    /// The connection of a replica has gone.
    pub(crate) fn lose_replica(&mut self, client: u64) {
        self.ongoing.stream.add(StreamEvent::ReplicaGone(client));
    }

    /// Lets a replica join that has asked for it.
    pub(crate) fn let_join(&mut self, joining: Joining) {
        self.ongoing.stream.joining.push(joining);
    }

    /// Ends a turn: hands out the stream.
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
            // The thread learns that it lacks something before it sees the mark.
            let part = StreamPart { mark: pending.mark, ..StreamPart::default() };
            *pending = StreamPart::default();
            actions.stream.push(part);
            self.end_stream();
        }
    }

    /// Whether this node of a cluster has become a replica. What its clients have begun to write as
    /// on a primary is not acknowledged: the new primary may lack it.
    pub(crate) fn is_demoted(&self) -> bool {
        self.slots.is_some() && !self.config.replica.of.is_empty()
    }

    /// Finds out whether replies wait for replicas, and for how long.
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

    /// Stops the stream if there are no replicas. Begins it if the data has a history that replicas
    /// can continue.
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
