//! Two-phase commit: after a crash, a transaction's writes are on all shards or on none. This
//! applies to multi-shard commands, `EXEC` and scripts.
//!
//! ```text
//!  coordinator  keys are locked ─▶ writes, Prepare ────────────▶ reply ─▶ Unlock
//!  each shard                      Begin ─▶ records, prepare ──┘ durable   └─▶ Commit, unlock
//! ```
//!
//! - The coordinator is the client's core. It logs no decision: after a crash, the markers of all
//!   shards decide the outcome ([`eagle_shard::persistence::recovery::decide`]).
//! - A shard tags the records of each command with a transaction marker
//!   ([`eagle_pmem::TransactionMark`]). Its last marker is the *prepare* record, which lists all
//!   shards that have written.
//! - The reply is sent once each shard has reported its prepare record as durable as the connection
//!   requires. Only then does the coordinator unlock the keys. So no client sees a transaction that
//!   a server crash can roll back. A power loss can, but only if the client did not wait for a
//!   sync.
//! - This core's writes for one client in one turn form one atomic group of records (a *slice*). A
//!   transaction that fits in one slice needs no markers and no further messages.
//! - If a shard can no longer write, a transaction may remain undecided. Its keys stay locked until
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

/// The reply when a shard has no space for a transaction's markers. Compaction frees space soon.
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
    /// The durability level of the transaction when its keys are unlocked. `None` before its
    /// prepare record.
    prepared: Option<Level>,
    /// Whether other shards have also written.
    is_shared: bool,
}

/// The commit work that remains after an `EXEC` or a script has run.
pub(crate) enum AfterRun {
    /// Nothing was written.
    Nothing,
    /// Only this core has written. The end of the reply waits for this position.
    Wait(DurablePosition),
    /// Other shards have to prepare.
    Others,
}

/// The transactions in which a core takes part.
#[derive(Debug, Default)]
pub(crate) struct Transactions {
    /// Those that this core coordinates, keyed by connection.
    coordinated: AHashMap<ConnId, Coordinated>,
    joined: AHashMap<(CoreId, ConnId), Participant>,
    next: u32,
    /// Whether a slice is open.
    is_slice: bool,
}

impl Transactions {
    /// Whether no transaction is in progress.
    pub(crate) fn is_empty(&self) -> bool {
        self.coordinated.is_empty() && self.joined.is_empty()
    }

    /// Whether this core's shard has written for a transaction that is not committed.
    pub(crate) fn has_joined(&self) -> bool {
        !self.joined.is_empty()
    }

    /// Whether a slice is open.
    #[inline]
    pub(crate) fn is_slice(&self) -> bool {
        self.is_slice
    }

    /// The lowest epoch of the transactions that this core coordinates.
    pub(crate) fn oldest(&self) -> Option<u64> {
        self.coordinated.values().map(|coordinated| u64::from(coordinated.id.epoch)).min()
    }

    /// Whether a connection has a transaction in progress.
    pub(crate) fn has_begun(&self, conn: ConnId) -> bool {
        self.coordinated.contains_key(&conn)
    }
}

impl Core {
    /// Starts a connection's transaction, once its keys are locked and it may write.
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

    /// Called before a connection's write is sent to a shard. If the write belongs to a
    /// transaction, enlists the shard first.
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

    /// Sends `Prepare` to the shards that write, once a fan-out's transaction has sent all its
    /// writes. The fan-out also awaits their responses.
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

    /// Like [`Self::prepare_transaction`], for a session that has run an `EXEC` or a script. No
    /// message is needed if no other shard has written.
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

    /// Reserves log space when a command write-locks keys of this shard, and returns the error if
    /// it cannot write. The reservation lasts until the unlock, and covers the transaction's
    /// markers and its estimated writes. Otherwise one shard could refuse its part after others
    /// have done theirs.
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

    /// Releases the space that an exclusive lock had reserved.
    pub(crate) fn free_marks(&mut self, from: CoreId, unlock: &PeerRequest) {
        if unlock.terms.spec.writes() {
            self.shard.free_marks();
            let unused = self.ongoing.space.take_kept((from, unlock.conn), usize::MAX);
            self.shard.free_part(unused);
        }
    }

    /// Removes a connection's finished transaction, just before its keys are unlocked.
    pub(crate) fn forget_transaction(&mut self, conn: ConnId) {
        self.ongoing.transactions.coordinated.remove(&conn);
    }

    /// Enlists this shard in another core's transaction.
    pub(crate) fn begin_part(&mut self, from: CoreId, conn: ConnId, args: Args<'_>) {
        let id = id_of_bytes(&args[0]);
        self.ongoing
            .transactions
            .joined
            .insert((from, conn), Participant { id, prepared: None, is_shared: false });
    }

    /// Handles `Prepare`: writes the prepare record, and responds when it is durable.
    pub(crate) fn respond_prepared(&mut self, from: CoreId, request: &PeerRequest, args: Args<'_>) {
        let by = (from, request.conn);
        let shards =
            args[0].as_chunks::<2>().0.iter().map(|bytes| u16::from_le_bytes(*bytes)).collect();
        let id = self.ongoing.transactions.joined[&by].id;
        let durable_position = self.write_prepare(by, id, shards, request.terms.level);
        self.respond_durable(from, request.request_id, args.bytes_len(), durable_position);
    }

    /// Writes a transaction's prepare record, and returns the position after it.
    fn write_prepare(
        &mut self,
        by: (CoreId, ConnId),
        id: TransactionId,
        shards: ShardSet,
        level: Level,
    ) -> DurablePosition {
        let part = self.ongoing.transactions.joined.get_mut(&by).expect("a writer was enlisted");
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

    /// Commits this shard's part when a connection unlocks some or all keys. From now on, others
    /// can see the transaction's writes.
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
            // The transaction may be incomplete, so no reply may expose its writes any more.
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
            // Its client disconnected before the end. Its writes so far remain.
            None => {
                let step = TransactionStep::Prepare([self.id.0].into_iter().collect());
                self.write_mark(&TransactionMark { id: part.id, step });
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
                &context_of(args.as_args(), Level::Written),
            );
        }
    }

    fn write_mark(&mut self, mark: &TransactionMark) {
        self.shard.begin_group();
        self.shard.end_group(Some(mark));
    }

    /// Called before a command runs. If it belongs to a transaction, its records are grouped under
    /// a marker.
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

    /// Called after a command has run. Closes its group of records, if it has one.
    #[inline]
    pub(crate) fn end_command(&mut self, transaction: Option<TransactionId>) {
        if let Some(id) = transaction {
            self.shard.end_group(Some(&TransactionMark { id, step: TransactionStep::Write }));
        }
    }

    /// Opens a slice: everything that runs from now on is for one client, and its records form one
    /// group. Blocked clients see it atomically, even without a pool. Returns false if one is
    /// already open.
    pub(crate) fn begin_slice(&mut self) -> bool {
        let begins = !std::mem::replace(&mut self.ongoing.transactions.is_slice, true);
        if begins && !self.shard.config().in_place {
            self.shard.begin_group();
        }
        begins
    }

    /// Ends a slice. If the client's command, `EXEC` or script continues, or other shards take
    /// part, the slice becomes part of a transaction.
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

    /// Makes active expiry and eviction skip locked keys: a key that a script has seen must stay
    /// until it ends, and a crash may roll back its writes.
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
    let bytes: &[u8; 10] = bytes.try_into().expect("a transaction ID has ten bytes");
    TransactionId {
        epoch: u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]),
        home: u16::from_le_bytes([bytes[4], bytes[5]]),
        number: u32::from_le_bytes([bytes[6], bytes[7], bytes[8], bytes[9]]),
    }
}
