//! Two-phase commit: after a crash, the writes of a transaction are there on all shards, or on
//! none. This goes for a command over several shards, an `EXEC` and a script.
//!
//! ```text
//!  coordinator  keys are locked ─▶ writes, Prepare ────────────▶ reply ─▶ Unlock
//!  each shard                      Begin ─▶ records, prepare ──┘ durable   └─▶ Commit, unlock
//! ```
//!
//! - The coordinator is the core of the client. It logs no decision: after a crash, the marks of
//!   all shards decide ([`eagle_shard::persistence::recovery::decide`]).
//! - A shard marks the records of each command with the transaction
//!   ([`eagle_pmem::TransactionMark`]). Its last mark is the *prepare* record, which names all
//!   shards that have written.
//! - The reply leaves when each shard has responded that its prepare record is as durable as the
//!   connection asks for. Only then does the coordinator unlock the keys. So no client sees a
//!   transaction that a crash of the server can take back. A loss of power can take it back, but
//!   only if the client did not wait for a sync.
//! - What this core does for one client in one turn is one group of records (a *slice*). A
//!   transaction that needs no more than that has no marks and no further messages.
//! - If a shard cannot write any more, a transaction may stay undecided. Its keys stay locked until
//!   the restart.
//!
//! Without a pool, shards write none of this.

use ahash::AHashMap;
use eagle_pmem::{ShardSet, TransactionId, TransactionMark, TransactionStep};
use eagle_resp::{Args, OwnedArgs, Protocol};
use eagle_shard::{
    call::DbId,
    command::{CUT, DEL},
    error::{OUT_OF_MEMORY, POOL_FULL},
    memory::free_space::PartBytes,
    spec::Spec,
};

use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::{RequestContext, Terms},
        durability::commit_gate::{DurablePosition, Level},
        rpc::{
            events::ClientId,
            message::{PeerRequest, RequestId, RequestKind},
        },
    },
    origin::{ConnId, CoreId, Now},
};

/// A client's reply when a shard has no room for the marks of its transaction. Compaction makes
/// room soon.
const NO_ROOM: &str =
    "OOM command not allowed when the disk or 'pool-size-max' is full. Try again soon.";

/// A transaction that this core coordinates.
#[derive(Debug)]
struct Coordinated {
    id: TransactionId,
    /// Shards that have written, or are about to.
    writers: ShardSet,
}

/// This shard's part of a transaction.
#[derive(Debug)]
struct Participant {
    id: TransactionId,
    /// How durable the transaction is when its keys are unlocked; `None` before its prepare record.
    prepared: Option<Level>,
    /// Whether other shards have written, too.
    is_shared: bool,
}

/// What is left to do when an `EXEC` or a script has run.
pub(crate) enum AfterRun {
    /// Nothing.
    Nothing,
    /// Only this core has written. The end of the reply waits for this position.
    Wait(DurablePosition),
    /// Other shards have to prepare.
    Others,
}

/// The transactions in which a core takes part.
#[derive(Debug, Default)]
pub(crate) struct Transactions {
    /// Those that this core coordinates, by their connections.
    coordinated: AHashMap<ConnId, Coordinated>,
    joined: AHashMap<(CoreId, ConnId), Participant>,
    next: u32,
    /// Whether a slice is under way.
    is_slice: bool,
}

impl Transactions {
    /// Whether no transaction is under way.
    pub(crate) fn is_empty(&self) -> bool {
        self.coordinated.is_empty() && self.joined.is_empty()
    }

    /// Whether this core's shard has written for a transaction that is not committed.
    pub(crate) fn has_joined(&self) -> bool {
        !self.joined.is_empty()
    }

    /// Whether a slice is under way.
    #[inline]
    pub(crate) fn is_slice(&self) -> bool {
        self.is_slice
    }

    /// The lowest epoch of the transactions that this core coordinates.
    pub(crate) fn oldest(&self) -> Option<u64> {
        self.coordinated.values().map(|coordinated| u64::from(coordinated.id.epoch)).min()
    }

    /// Whether a connection has a transaction under way.
    pub(crate) fn has_begun(&self, conn: ConnId) -> bool {
        self.coordinated.contains_key(&conn)
    }
}

impl Core {
    /// Begins the transaction of a connection. Its keys are locked, and it may write.
    pub(crate) fn begin_transaction(&mut self, conn: ConnId) {
        if self.shard.config().in_place {
            return;
        }
        let transactions = &mut self.ongoing.transactions;
        transactions.next = transactions.next.wrapping_add(1);
        let epoch = u32::try_from(self.shared.epochs.current()).unwrap_or(u32::MAX);
        let id = TransactionId { epoch, home: self.id.0, number: transactions.next };
        transactions.coordinated.insert(conn, Coordinated { id, writers: ShardSet::default() });
    }

    /// A shard is about to get a request to write for a connection. If that belongs to a
    /// transaction, the shard learns so first.
    #[inline]
    pub(crate) fn join_transaction(&mut self, to: CoreId, conn: ConnId) {
        if !self.ongoing.transactions.coordinated.is_empty() {
            self.join_coordinated(to, conn);
        }
    }

    fn join_coordinated(&mut self, to: CoreId, conn: ConnId) {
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
                .joined
                .insert((to, conn), Participant { id, prepared: None, is_shared: false });
        } else {
            let args: OwnedArgs = [&id_to_bytes(id)[..]].into_iter().collect();
            self.send_request(
                to,
                RequestId::Reply { conn, request: 0 },
                conn,
                RequestKind::Begin,
                &context_of(args.as_args(), Level::Written),
            );
        }
    }

    /// The transaction of a fan-out has sent all writes. Asks the shards that write to prepare. The
    /// fan-out awaits their responses, too.
    pub(crate) fn prepare_transaction(&mut self, index: u32) {
        let fan_out = &mut self.ongoing.fan_outs[index as usize];
        let (conn, level) = (fan_out.conn, fan_out.terms.level);
        let Some(coordinated) = self.ongoing.transactions.coordinated.get(&conn) else { return };
        let writers: Vec<u16> = coordinated.writers.iter().collect();
        let shards: Vec<u8> = writers.iter().flat_map(|shard| shard.to_le_bytes()).collect();
        let args: OwnedArgs = [&shards[..]].into_iter().collect();
        fan_out.awaited += writers.len() as u32;
        fan_out.parts = vec![Vec::new(); writers.len()];
        for (part, shard) in (0..).zip(writers) {
            let request_id = RequestId::FanOut { fan_out: index, part };
            let context = context_of(args.as_args(), level);
            self.send_request(CoreId(shard), request_id, conn, RequestKind::Prepare, &context);
        }
    }

    /// As [`Self::prepare_transaction`] for a session that has run an `EXEC` or a script. If no
    /// other shard has written, that needs no message.
    pub(crate) fn prepare_here(&mut self, session: &Session) -> AfterRun {
        let conn = session.conn;
        let Some(coordinated) = self.ongoing.transactions.coordinated.get(&conn) else {
            return AfterRun::Nothing;
        };
        let (id, writers) = (coordinated.id, coordinated.writers.clone());
        if writers.iter().any(|shard| shard != self.id.0) {
            return AfterRun::Others;
        }
        if writers.iter().next().is_none() {
            return AfterRun::Nothing;
        }
        let level = self.level_of(session);
        AfterRun::Wait(self.write_prepare((self.id, conn), id, writers, level))
    }

    /// A command locks keys of this shard to write them. Returns why it cannot, if so. The log
    /// reserves room for the marks of its transaction until the unlock, and for what it has said
    /// that it writes here: else one shard could refuse its part when others have done theirs.
    pub(crate) fn why_no_transaction(
        &mut self,
        said: Option<(ClientId, PartBytes)>,
    ) -> Option<&'static str> {
        let part = said.map_or_else(PartBytes::default, |(_, part)| part);
        let kept = self.shard.reserve_marks(part);
        if let Some((client, _)) = said {
            self.ongoing.space.keep(client, kept.unwrap_or_default());
        }
        let full = if part.grows { POOL_FULL } else { NO_ROOM };
        let lacks_memory = part.bytes > 0 && self.ongoing.space.is_part_refused;
        let lacks = lacks_memory.then_some(OUT_OF_MEMORY).or(kept.is_none().then_some(full));
        self.why_nothing_is_written().or(lacks)
    }

    /// Keys are unlocked. If the lock was exclusive, the room that was reserved is free again.
    pub(crate) fn free_marks(&mut self, from: CoreId, unlock: &PeerRequest) {
        if unlock.terms.spec.writes() {
            self.shard.free_marks();
            let unused = self.ongoing.space.take_kept((from, unlock.conn), usize::MAX);
            self.shard.free_part(unused);
        }
    }

    /// The transaction of a connection is over, and its keys are about to be unlocked.
    pub(crate) fn forget_transaction(&mut self, conn: ConnId) {
        self.ongoing.transactions.coordinated.remove(&conn);
    }

    /// The transaction of another core writes on this shard from now on.
    pub(crate) fn begin_part(&mut self, from: CoreId, conn: ConnId, args: Args<'_>) {
        let id = id_of_bytes(&args[0]);
        self.ongoing
            .transactions
            .joined
            .insert((from, conn), Participant { id, prepared: None, is_shared: false });
    }

    /// A transaction has written everything on this shard: prepares, and responds when that is
    /// durable.
    pub(crate) fn respond_prepared(&mut self, from: CoreId, request: &PeerRequest, args: Args<'_>) {
        let by = (from, request.conn);
        let shards =
            args[0].as_chunks::<2>().0.iter().map(|bytes| u16::from_le_bytes(*bytes)).collect();
        let id = self.ongoing.transactions.joined[&by].id;
        let durable_position = self.write_prepare(by, id, shards, request.terms.level);
        self.respond_durable(from, request.request_id, args.bytes_len(), durable_position);
    }

    /// Writes the prepare record of a transaction, and returns the position behind it.
    fn write_prepare(
        &mut self,
        by: (CoreId, ConnId),
        id: TransactionId,
        shards: ShardSet,
        level: Level,
    ) -> DurablePosition {
        let part = self.ongoing.transactions.joined.get_mut(&by).expect("who writes has begun");
        part.is_shared = shards.iter().any(|shard| shard != self.id.0);
        if part.prepared.replace(level).is_none() {
            self.write_mark(&TransactionMark { id, step: TransactionStep::Prepare(shards) });
        }
        let durable_position = DurablePosition::new(self.shard.position(), level);
        if self.durability.gate.is_reported() {
            self.durability.storage.wait_for(durable_position, self.durability.gate.reached());
        }
        durable_position
    }

    /// The keys of a connection are being unlocked here, or all keys. From now on others may see
    /// what its transaction has written.
    pub(crate) fn commit_part(
        &mut self,
        (from, conn): (CoreId, ConnId),
        keys: &[u64],
        is_everything: bool,
    ) {
        if self.ongoing.transactions.joined.is_empty() {
            return;
        }
        let Some(part) = self.ongoing.transactions.joined.remove(&(from, conn)) else { return };
        if self.durability.gate.failed() {
            // The transaction may be incomplete: no reply may show its writes any more.
            if is_everything {
                self.durability.gate.wrote_all();
            }
            return keys.iter().for_each(|hash| self.durability.gate.wrote(*hash));
        }
        match part.prepared {
            Some(level) if part.is_shared => {
                self.durability.gate.unlocked(self.shard.position(), level, keys, is_everything);
                self.shard.append_commit(part.id);
            }
            Some(_) => {}
            // Its client has gone before the end. What it has written stays.
            None => {
                let step = TransactionStep::Prepare([self.id.0].into_iter().collect());
                self.write_mark(&TransactionMark { id: part.id, step });
            }
        }
    }

    /// A shard could not write its part of a transaction. The other shards that take part accept no
    /// more writes, either.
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
                &context_of(args.as_args(), Level::Written),
            );
        }
    }

    fn write_mark(&mut self, mark: &TransactionMark) {
        self.shard.begin_group();
        self.shard.end_group(Some(mark));
    }

    /// A command is about to run. If it belongs to a transaction, its records are marked so.
    #[inline]
    pub(crate) fn begin_command(
        &mut self,
        by: Option<(CoreId, ConnId)>,
        spec: &Spec,
    ) -> Option<TransactionId> {
        let by = by?;
        // A snapshot is taken between two groups of records, and writes nothing.
        if self.ongoing.transactions.joined.is_empty()
            || self.ongoing.transactions.is_slice
            || spec.name == CUT.name
        {
            return None;
        }
        let id =
            self.ongoing.transactions.joined.get(&by).filter(|part| part.prepared.is_none())?.id;
        self.shard.begin_group();
        Some(id)
    }

    /// The command has run.
    #[inline]
    pub(crate) fn end_command(&mut self, transaction: Option<TransactionId>) {
        if let Some(id) = transaction {
            self.shard.end_group(Some(&TransactionMark { id, step: TransactionStep::Write }));
        }
    }

    /// What runs from now on is for one client, and its records are one group. Blocked clients see
    /// it whole, also without a pool. Returns whether a slice begins.
    pub(crate) fn begin_slice(&mut self) -> bool {
        let begins = !std::mem::replace(&mut self.ongoing.transactions.is_slice, true);
        if begins && !self.shard.config().in_place {
            self.shard.begin_group();
        }
        begins
    }

    /// Ends a slice. If the client's command, `EXEC` or script goes on, or other shards take part
    /// in it, the slice is a part of a transaction.
    pub(crate) fn end_slice(&mut self, conn: ConnId, is_over: bool, now: Now) {
        self.ongoing.transactions.is_slice = false;
        if self.shard.config().in_place {
            return self.serve_ready(now);
        }
        let has_written = self.shard.has_written_group();
        let is_alone = self
            .ongoing
            .transactions
            .coordinated
            .get(&conn)
            .is_none_or(|coordinated| coordinated.writers.iter().next().is_none());
        if !has_written || is_over && is_alone {
            self.shard.end_group(None);
        } else {
            if !self.ongoing.transactions.coordinated.contains_key(&conn) {
                self.begin_transaction(conn);
            }
            self.join_transaction(self.id, conn);
            let id = self.ongoing.transactions.coordinated[&conn].id;
            self.shard.end_group(Some(&TransactionMark { id, step: TransactionStep::Write }));
        }
        self.serve_ready(now);
    }

    /// Makes active expiry and eviction skip locked keys: a key that a script has seen stays until
    /// its end, and a crash may take back its writes.
    pub(crate) fn guard_locked(&mut self) {
        if self.ongoing.locks.is_empty() {
            self.shard.unguard();
        } else {
            let (is_everything, keys) = self.ongoing.locks.locked(self.ongoing.space.locks());
            self.shard.guard(is_everything, keys);
        }
    }
}

fn context_of(args: Args<'_>, level: Level) -> RequestContext<'_> {
    let terms = Terms { level, ..Terms::plain(DEL, DbId(0), Protocol::Resp2) };
    RequestContext { terms, args, room: usize::MAX, now: Now::default() }
}

fn id_to_bytes(id: TransactionId) -> [u8; 10] {
    let mut bytes = [0; 10];
    bytes[..4].copy_from_slice(&id.epoch.to_le_bytes());
    bytes[4..6].copy_from_slice(&id.home.to_le_bytes());
    bytes[6..].copy_from_slice(&id.number.to_le_bytes());
    bytes
}

fn id_of_bytes(bytes: &[u8]) -> TransactionId {
    let bytes: &[u8; 10] = bytes.try_into().expect("a core names a unit");
    TransactionId {
        epoch: u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]),
        home: u16::from_le_bytes([bytes[4], bytes[5]]),
        number: u32::from_le_bytes([bytes[6], bytes[7], bytes[8], bytes[9]]),
    }
}
