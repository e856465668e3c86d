//! `MULTI` and `EXEC`: the requests that a client sends between them take effect atomically.
//!
//! ```text
//!  MULTI ─▶ requests are queued ─▶ EXEC ─▶ lock the keys ─▶ run one request after the other ─▶ unlock
//!                                           └─ a watched key has changed: nothing runs
//! ```
//!
//! The keys stay locked on all shards until every request has its reply. So no other client sees a
//! partial transaction, and it runs to completion even if its client disconnects. Its requests run
//! like any others, except that they bypass the locks (`RequestKind::RunLocked`) and never block.
//! If a shard cannot write, nothing runs.
//!
//! The shards commit the writes together ([`crate::core::transaction::commit`]): after a crash,
//! either all are present or none. The reply is sent once they are durable on all shards.
//!
//! Based on `multi.c` of Redis 7.2.

use eagle_resp::{Args, Decoder, OwnedArgs, Protocol, Reply, encode_into};
use eagle_shard::{
    call::UnixMs,
    command::DEL,
    error::Error,
    memory::free_space::PartBytes,
    slot::SlotId,
    spec::{Flags, Group, Route, Run, Spec, Traits},
};

use crate::{
    acl::log::Context,
    core::{
        Core,
        blocked::pause::may_replicate,
        connection::{Ending, Halt, Session, replies::Mute},
        dispatch::context::{Flow, Terms},
        durability::commit_gate::DurablePosition,
        locks::acquire::{LockedKeys, sum_by_shard},
        metrics::call_times::CallTimer,
        transaction::{
            commit::AfterRun,
            coordinator::{Coordination, Work},
            fan_out::{FanOut, FanOutKind, node_context},
            key_analysis::Reach,
        },
    },
    origin::{ConnId, CoreId, Now},
    table::Row,
};

/// The stage of a transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ExecStage {
    /// Requests are being queued for `EXEC`.
    #[default]
    Queues,
    /// Its keys are being locked.
    Locking,
    /// Its requests are running.
    Runs,
    /// All requests have started, and some have no reply yet.
    Ends,
    /// All shards are preparing the transaction's writes.
    Preparing,
}

/// The transaction of a session.
#[derive(Debug, Default)]
pub(crate) struct Transaction {
    stage: ExecStage,
    /// The queued requests, encoded in RESP.
    requests: Vec<u8>,
    /// How many of those bytes have been executed.
    done: usize,
    decoder: Decoder,
    count: usize,
    /// A request was refused, so `EXEC` runs nothing.
    is_spoilt: bool,
    /// The transaction is a single command. The client gets its reply without an array.
    is_alone: bool,
    /// The keys of its requests.
    keys: OwnedArgs,
    /// The estimated write for each key, by its index in `keys`.
    written: Vec<(usize, PartBytes)>,
    /// The estimated writes of its scripts.
    written_by_scripts: PartBytes,
    /// Whether a request may touch any key.
    locks_all: bool,
    /// Unless it locks all keys, it locks the shard that owns this hash tag slot.
    tag: Option<SlotId>,
    /// One of its commands that writes.
    writes: Option<&'static Spec>,
    /// One of its commands that writes nothing, but is paused with the writes (`PUBLISH`).
    replicates: Option<&'static Spec>,
    /// A request is certain to write, unlike a script that only may.
    is_write: bool,
    /// One of its commands that may need memory.
    grows: Option<&'static Spec>,
    /// Its locks while it runs.
    locks: Option<LockedKeys>,
    /// The reply slot and the start of the reply, which is withheld until all shards have prepared.
    withheld: Option<(u32, Vec<u8>)>,
    /// The client sent `ASKING` before it.
    is_asking: bool,
    /// The flags that at least one request lacks.
    lacks: Flags,
    /// When it started running, if it has.
    as_of: Option<UnixMs>,
    /// Measures `EXEC`, starting when the keys are locked.
    timer: Option<CallTimer>,
    /// The server was a primary when it started running.
    is_of_primary: bool,
    /// At that time there were too few replicas for its scripts to write.
    lacks_replicas: bool,
    /// The next reply is suppressed (`CLIENT REPLY SKIP`).
    skips_next: bool,
    /// Its `EXEC`, if `MONITOR` must show that at the end.
    shown_last: OwnedArgs,
    /// The `MONITOR` lines of this run, and of the previous run, which was restarted before it
    /// changed anything.
    lines: usize,
    lines_before: usize,
}

impl Transaction {
    /// A transaction of a single script or node command, which may use the keys within `reach`.
    fn of_one(spec: &'static Spec, args: Args<'_>, reach: Reach) -> Box<Self> {
        let tag = if let Reach::Tag(slot) = reach { Some(slot) } else { None };
        let mut transaction = Box::new(Self { is_alone: true, tag, ..Self::default() });
        transaction.push(spec, args);
        transaction.locks_all |= reach == Reach::All;
        transaction
    }

    /// Adds a request.
    fn push(&mut self, spec: &'static Spec, args: Args<'_>) {
        encode_into(&mut self.requests, args);
        self.count += 1;
        let mut keys = spec.key_indices(args).peekable();
        let is_open =
            matches!(spec.run, Run::Shard(_)) && spec.route != Route::Home && keys.peek().is_none();
        // A script within `MULTI` may use any key.
        let is_script = spec.group == Group::Scripting;
        self.locks_all |=
            is_open || is_script && !self.is_alone || spec.deriving_option(args).is_some();
        let first = self.keys.as_args().len();
        keys.for_each(|index| self.keys.push(&args[index]));
        let may_write = spec.writes() || is_script && !spec.flags.contains(Flags::READONLY);
        if may_write && is_script {
            self.written_by_scripts.add(PartBytes::guess(args));
        } else if may_write {
            self.written.extend((first..).zip(PartBytes::by_key(spec, args)));
        }
        self.is_write |= spec.writes();
        self.lacks |= !spec.flags;
        self.writes = self.writes.or(may_write.then_some(if is_script { DEL } else { spec }));
        self.grows = self.grows.or_else(|| spec.flags.contains(Flags::DENYOOM).then_some(spec));
    }

    /// The flags that all its requests share, plus `WRITE` if any of them writes.
    fn flags(&self) -> Flags {
        let writes = if self.is_write { Flags::WRITE } else { Flags::empty() };
        (!self.lacks - Flags::WRITE) | writes
    }

    /// The keys that its scripts may use.
    pub(crate) fn reach(&self) -> Reach {
        if self.locks_all { Reach::All } else { self.tag.map_or(Reach::Declared, Reach::Tag) }
    }

    /// Whether `MONITOR` should show the next line. It does not repeat the lines from before a
    /// restart.
    pub(crate) fn shows_next(&mut self) -> bool {
        let runs = self.is_alone || self.stage == ExecStage::Runs;
        self.lines += usize::from(runs);
        !runs || self.lines > self.lines_before
    }

    /// Its memory, in bytes.
    pub(crate) fn memory(&self) -> usize {
        let written = self.written.capacity() * size_of::<(usize, PartBytes)>();
        size_of::<Self>() + self.requests.capacity() + self.keys.memory() + written
    }
}

impl Session {
    /// Whether requests are being queued for `EXEC`.
    #[inline]
    pub(crate) fn queues(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| transaction.stage == ExecStage::Queues)
    }

    /// Whether any queued request writes.
    pub(crate) fn queues_writes(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| transaction.writes.is_some())
    }

    /// Whether queued requests may remove all keys.
    pub(crate) fn may_flush(&self) -> bool {
        let transaction = self.transaction.as_ref();
        transaction.is_some_and(|queued| queued.locks_all && queued.writes.is_some())
    }

    /// The number of queued requests, if there is a transaction.
    pub(crate) fn queued(&self) -> Option<usize> {
        self.transaction.as_ref().map(|transaction| transaction.count)
    }

    /// The keys of the queued requests, if there is a transaction.
    pub(crate) fn queued_keys(&self) -> Option<Args<'_>> {
        self.transaction.as_ref().map(|transaction| transaction.keys.as_args())
    }

    /// Whether its transaction may use keys of a slot that is being imported.
    pub(crate) fn asks_in_transaction(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| transaction.is_asking)
    }

    /// The context of its command in the ACL log.
    pub(crate) fn context(&self) -> Context {
        match &self.transaction {
            _ if self.script.is_some() => Context::Script,
            Some(transaction) if !transaction.is_alone => Context::Transaction,
            _ => Context::TopLevel,
        }
    }

    /// Whether it is running a transaction or script, which must run to completion.
    #[inline]
    pub(crate) fn is_in_transaction(&self) -> bool {
        self.script.is_some()
            || self.transaction.as_ref().is_some_and(|transaction| {
                matches!(
                    transaction.stage,
                    ExecStage::Runs | ExecStage::Ends | ExecStage::Preparing
                )
            })
    }

    /// Whether the keys of its next command are already locked: by its transaction or script, or by
    /// the command that this session works for.
    #[inline]
    pub(crate) fn keys_are_locked(&self) -> bool {
        self.is_in_transaction() || self.has_locks()
    }

    /// When its running transaction or script started.
    pub(crate) fn as_of(&mut self, now: Now) -> UnixMs {
        let script = self.script.as_ref().map(|script| script.as_of);
        match &mut self.transaction {
            Some(transaction) if script.is_none() || !transaction.is_alone => {
                *transaction.as_of.get_or_insert(now.unix)
            }
            _ => script.unwrap_or(UnixMs(0)),
        }
    }

    /// Suppresses the reply after that of `EXEC`, if a transaction is running.
    pub(crate) fn skips_reply_behind_transaction(&mut self) -> bool {
        let runs = self.is_in_transaction();
        self.transaction
            .as_mut()
            .filter(|_| runs)
            .map(|transaction| transaction.skips_next = true)
            .is_some()
    }

    /// Whether it has started a transaction or script that may write.
    pub(crate) fn has_begun_to_write(&self) -> bool {
        match (&self.transaction, &self.script) {
            (Some(transaction), _) => {
                transaction.stage != ExecStage::Queues && transaction.writes.is_some()
            }
            (None, Some(script)) => !script.is_read_only(),
            (None, None) => false,
        }
    }

    /// Whether its transaction has locked keys, for which others may wait.
    pub(crate) fn has_locked_keys(&self) -> bool {
        let locks = self.transaction.as_ref().and_then(|transaction| transaction.locks.as_ref());
        locks.is_some_and(LockedKeys::are_any)
    }

    /// Whether it is running a transaction or script that started on a primary. That runs to
    /// completion if the server becomes a replica, so that nothing is left half done.
    pub(crate) fn runs_as_of_primary(&self) -> bool {
        self.script.as_ref().is_some_and(|script| script.is_of_primary)
            || self.transaction.as_ref().is_some_and(|transaction| {
                transaction.stage == ExecStage::Runs && transaction.is_of_primary
            })
    }

    /// Whether its running transaction started with too few replicas. `None` if it has none.
    pub(crate) fn transaction_lacks_replicas(&self) -> Option<bool> {
        let transaction = self.transaction.as_ref().filter(|_| self.runs_transaction());
        transaction.map(|transaction| transaction.lacks_replicas)
    }

    /// Records that a queued script declares that it writes.
    pub(crate) fn queue_declared_write(&mut self) {
        self.transaction.iter_mut().for_each(|transaction| transaction.is_write = true);
    }

    /// Whether its next requests come from a running transaction.
    #[inline]
    pub(crate) fn runs_transaction(&self) -> bool {
        self.transaction.as_ref().is_some_and(|transaction| transaction.stage == ExecStage::Runs)
    }

    /// Whether `MONITOR` shows this request only when its transaction ends. As in Redis, `EXEC`
    /// follows the commands that it runs.
    pub(crate) fn shows_later(&mut self, spec: &Spec, args: Args<'_>) -> bool {
        match &mut self.transaction {
            Some(transaction) if spec.traits.contains(Traits::SHOWN_LAST) => {
                args.iter().for_each(|word| transaction.shown_last.push(word));
                true
            }
            _ => false,
        }
    }

    /// Whether replies are pending, besides the one that the transaction withholds until all shards
    /// have prepared.
    pub(crate) fn awaits_others(&self) -> bool {
        let withheld =
            self.transaction.as_ref().is_some_and(|transaction| transaction.withheld.is_some());
        self.replies.awaited() > usize::from(withheld)
    }

    /// Records that a request was refused. If it was to be queued, `EXEC` runs nothing.
    pub(crate) fn spoil_transaction(&mut self) {
        if let Some(transaction) = &mut self.transaction
            && transaction.stage == ExecStage::Queues
        {
            transaction.is_spoilt = true;
        }
    }
}

impl Core {
    /// `MULTI`: starts queueing requests.
    pub(crate) fn begin_multi(&mut self, session: &mut Session) {
        let is_asking = session.next_slot_check().is_asking();
        session.transaction = Some(Box::new(Transaction { is_asking, ..Transaction::default() }));
    }

    /// Queues a request for `EXEC`.
    pub(crate) fn queue_request(
        &mut self,
        session: &mut Session,
        spec: &'static Spec,
        args: Args<'_>,
    ) -> Flow {
        let never_writes = self.is_script_without_writes(spec, args);
        if let Some(transaction) = &mut session.transaction {
            let writes = transaction.writes;
            transaction.push(spec, args);
            transaction.writes = if never_writes { writes } else { transaction.writes };
            transaction.replicates = transaction.replicates.or(may_replicate(spec).then_some(spec));
        }
        let protocol = session.protocol;
        session.replies.now(|out| {
            Reply::new(out, protocol).simple("QUEUED");
            None
        });
        Flow::Next
    }

    /// Drops the queued requests and the watched keys. Returns false if there was no transaction.
    pub(crate) fn discard_transaction(&mut self, session: &mut Session) -> bool {
        let was = session.transaction.take().is_some();
        self.forget_watched_keys(session);
        was
    }

    /// `EXEC` with too many arguments: nothing runs, as in Redis.
    pub(crate) fn refuse_end(&mut self, session: &mut Session, row: &'static Row) -> Flow {
        self.discard_transaction(session);
        let name = row.spec.name;
        let line = format!(
            "EXECABORT Transaction discarded because of: wrong number of arguments for '{name}' \
             command"
        );
        self.metrics.stats.rejected_call(row);
        self.refuse_bytes(session, Some(row), line.as_bytes())
    }

    /// `EXEC`: locks the keys, then runs the queued requests.
    pub(crate) fn execute_transaction(
        &mut self,
        session: &mut Session,
        row: &'static Row,
        now: Now,
    ) -> Flow {
        let Some(transaction) = &session.transaction else {
            return self.fail(session, row, Error::Line("ERR EXEC without MULTI"));
        };
        if session.replies.awaits() {
            // A transaction ends when no reply is pending. A reply that is pending now may depend
            // on another transaction that needs this one's keys, which would deadlock.
            session.halt = Halt::Replies;
            return Flow::Wait;
        }
        if self.ongoing.pause.now().is_some()
            && let Some(spec) = transaction.writes.or(transaction.replicates)
            && self.waits_for_pause(session, spec)
        {
            return Flow::Wait;
        }
        let transaction = session.transaction.take().expect("checked above");
        if transaction.is_spoilt {
            self.forget_watched_keys(session);
            let line = "EXECABORT Transaction discarded because of previous errors.";
            return self.fail(session, row, Error::Line(line));
        }
        let flags = transaction.flags();
        let is_asked = !session.is_of_node();
        let obstacle = is_asked.then(|| self.why_not_with(flags)).flatten().map(Error::Line);
        let mut has_room = || transaction.grows.map_or(Ok(()), |spec| self.admit_whole(spec));
        if let Some(error) = obstacle.or_else(|| has_room().err()) {
            self.forget_watched_keys(session);
            let mut line = "EXECABORT Transaction discarded because of: ".to_owned();
            error.write(&mut line);
            self.metrics.stats.rejected_call(row);
            return self.refuse_bytes(session, Some(row), line.as_bytes());
        }
        self.lock_keys(session, row, transaction, now)
    }

    /// Runs a script or a node command as its own transaction. `writes` is false if it has declared
    /// that it writes nothing.
    pub(crate) fn transact_alone(
        &mut self,
        session: &mut Session,
        row: &'static Row,
        args: Args<'_>,
        (reach, writes): (Reach, bool),
        now: Now,
    ) -> Flow {
        let mut transaction = Transaction::of_one(row.spec, args, reach);
        transaction.writes = transaction.writes.filter(|_| writes);
        if self.ongoing.pause.now().is_some()
            && let Some(spec) = transaction.writes
            && self.waits_for_pause(session, spec)
        {
            return Flow::Wait;
        }
        self.lock_keys(session, row, transaction, now);
        Flow::Again
    }

    /// Locks the keys of a script that started on this core without locks, while no key is locked.
    pub(crate) fn lock_here(
        &mut self,
        session: &mut Session,
        row: &'static Row,
        args: Args<'_>,
        reach: Reach,
    ) {
        let mut transaction = Transaction::of_one(row.spec, args, reach);
        (transaction.stage, transaction.done) = (ExecStage::Ends, transaction.requests.len());
        let locks = self.locks_of(row, &transaction, transaction.keys.as_args().iter());
        transaction.locks = Some(self.lock_at_once(locks));
        if transaction.writes.is_some() {
            self.begin_transaction(session.conn);
        }
        session.transaction = Some(transaction);
    }

    /// Restarts a script that has changed nothing, with all keys locked.
    pub(crate) fn transact_again(&mut self, session: &mut Session, row: &'static Row, now: Now) {
        let Some(mut transaction) = session.transaction.take() else { return };
        let locks = transaction.locks.take();
        locks.iter().for_each(|locks| self.unlock(locks, session.conn, now));
        if let Some((request, reply)) = transaction.withheld.take() {
            session.replies.fill(request, &reply, None);
        }
        (transaction.done, transaction.decoder, transaction.locks_all) = (0, Decoder::new(), true);
        transaction.lines_before = std::mem::take(&mut transaction.lines);
        self.lock_keys(session, row, transaction, now);
    }

    /// The lock set of a transaction that uses these keys.
    fn locks_of<'k>(
        &self,
        row: &Row,
        transaction: &Transaction,
        keys: impl Iterator<Item = &'k [u8]>,
    ) -> LockedKeys {
        let spec = transaction.writes.unwrap_or(row.spec);
        match transaction.reach() {
            Reach::All => LockedKeys::everything(spec, self.cores),
            Reach::Tag(slot) => LockedKeys::whole_shards(spec, [self.together.shard_of_slot(slot)]),
            Reach::Declared => LockedKeys::of(spec, self.by_shard(keys)),
        }
    }

    /// Estimates what a transaction writes on each shard.
    fn written_on_shards(
        &self,
        transaction: &Transaction,
        locks: &LockedKeys,
    ) -> Vec<(CoreId, PartBytes)> {
        if !self.admits_parts() || transaction.writes.is_none() {
            return Vec::new();
        }
        let keys = transaction.keys.as_args();
        let owner = |key| if self.cores == 1 { self.id } else { self.owner(&self.key(key)) };
        let by_keys = transaction.written.iter().map(|(key, part)| (owner(&keys[*key]), *part));
        let by_scripts = Some(transaction.written_by_scripts).filter(|part| part.bytes > 0);
        let shards = locks.shards.iter().map(|(core, _)| *core);
        sum_by_shard(by_keys.chain(shards.flat_map(|core| Some(core).zip(by_scripts))))
    }

    /// Starts locking the keys of a transaction.
    fn lock_keys(
        &mut self,
        session: &mut Session,
        row: &'static Row,
        mut transaction: Box<Transaction>,
        now: Now,
    ) -> Flow {
        let watched = session.watched.names().filter(|_| !transaction.is_alone);
        let keys = transaction.keys.as_args();
        let mut locks = self.locks_of(row, &transaction, keys.iter().chain(watched));
        locks.to_write = self.written_on_shards(&transaction, &locks);
        self.metrics.stats.locked_all += u64::from(transaction.locks_all && self.cores > 1);
        self.check_when_locked(&mut locks, keys, session.slot_check);
        if locks.shards.is_empty() {
            // It must still be started by a message, because the session is in use now.
            locks.shards.push((self.id, OwnedArgs::default()));
        }
        let this = Coordination::new(locks, transaction.writes.is_some(), Work::Requests);
        transaction.stage = ExecStage::Locking;
        session.transaction = Some(transaction);
        // From now on its last command is `EXEC`, which waits for locks.
        session.last = Some(row.spec);
        let context = node_context(row.spec, Args::new(&[], &[]), session.db, session.protocol);
        let fan_out = self.begin_fan_out(session, &context, FanOutKind::Coordinated(this), 0, true);
        self.coordinate(fan_out, now);
        Flow::Stop
    }

    /// Passes the acquired locks to the session, and runs its requests.
    pub(super) fn begin_requests(&mut self, index: u32, mut locks: LockedKeys, now: Now) {
        let fan_out = self.ongoing.fan_outs.remove(index as usize);
        let (conn, is_open) = (fan_out.conn, self.sessions.is_open(fan_out.conn));
        let Some(mut session) = self.sessions.take(conn) else {
            return self.unlock(&locks, conn, now);
        };
        let mut reply = Vec::new();
        let transaction = session.transaction.as_ref();
        let is_alone = transaction.is_some_and(|transaction| transaction.is_alone);
        let is_refused = locks.is_redirect || locks.is_busy;
        let is_plain = locks.is_redirect || is_alone;
        let obstacle = locks.obstacle.take();
        let obstacle = obstacle
            .filter(|_| is_refused || transaction.is_some_and(|transaction| transaction.is_write));
        let is_late = locks.is_late && !is_alone || fan_out.failed.is_some() || !is_open;
        // `ASK` is only sent once the replicas know that the keys are gone.
        let copied = if locks.is_redirect { self.part_with_deletions() } else { 0 };
        let mut is_withheld = false;
        let timer = (!is_alone).then(|| self.metrics.times.start());
        session.transaction.iter_mut().for_each(|transaction| transaction.timer = timer);
        match &mut session.transaction {
            Some(transaction) if !is_late && obstacle.is_none() => {
                if !is_alone {
                    Reply::new(&mut reply, Protocol::Resp2).array(transaction.count);
                }
                transaction.stage = ExecStage::Runs;
                transaction.is_of_primary = self.config.replica.of.is_empty();
                // A transaction that is certain to write was already admitted as a whole by `EXEC`.
                transaction.lacks_replicas = !transaction.is_write && self.lacks_replicas();
                let is_here = locks.shards.iter().all(|(core, _)| *core == self.id);
                is_withheld = !is_here && self.ongoing.transactions.has_begun(conn);
                if is_withheld {
                    transaction.withheld = Some((fan_out.request, std::mem::take(&mut reply)));
                }
                transaction.locks = Some(locks);
            }
            _ => {
                match obstacle {
                    Some(line) => {
                        self.refuse_transaction(fan_out.terms.spec, &line, is_plain, &mut reply);
                    }
                    None => Reply::new(&mut reply, session.protocol).null_array(),
                }
                self.show_end(&mut session, now);
                self.unlock(&locks, conn, now);
            }
        }
        if !is_withheld {
            let durable_position = (copied > 0).then(|| DurablePosition::copied(copied));
            session.replies.fill(fan_out.request, &reply, durable_position);
        }
        session.halt = Halt::None;
        if !is_alone {
            self.forget_watched_keys(&mut session);
        }
        if session.runs_transaction() {
            self.run_transaction(&mut session, now);
        } else {
            self.go_on(&mut session);
        }
        let unsent = session.unsent_bytes();
        self.sessions.put_back(session);
        self.note_client_growth(conn, unsent);
    }

    /// Replies that a transaction does not run, because a shard cannot write, another node has its
    /// keys, or a busy script holds them. With `is_plain`, the reply is only that error, as in
    /// Redis.
    fn refuse_transaction(
        &mut self,
        spec: &'static Spec,
        line: &[u8],
        is_plain: bool,
        reply: &mut Vec<u8>,
    ) {
        let why = String::from_utf8_lossy(line);
        let why = why.trim_start_matches('-').trim_end();
        let line = if is_plain {
            why.to_owned()
        } else {
            format!("EXECABORT Transaction discarded because of: {why}")
        };
        let row = crate::table::row(spec);
        self.metrics.stats.rejected_call(row);
        self.metrics.stats.error(Some(row), &line);
        Reply::new(reply, Protocol::Resp2).error_line(&line);
    }

    /// Runs as many of a transaction's requests as possible now.
    pub(crate) fn run_transaction(&mut self, session: &mut Session, now: Now) {
        let Some(transaction) = &mut session.transaction else { return };
        let (mut requests, done) = (std::mem::take(&mut transaction.requests), transaction.done);
        std::mem::swap(&mut session.decoder, &mut transaction.decoder);
        let is_slice = self.ongoing.transactions.has_begun(session.conn) && self.begin_slice();
        let ran = self.run(session, &mut requests, done, now);
        if is_slice {
            let is_over = ran.done == requests.len()
                && session.script.is_none()
                && session.replies.awaited() == 0;
            self.end_slice(session.conn, is_over, now);
        }
        let Some(transaction) = &mut session.transaction else {
            unreachable!("a transaction is only removed at its end")
        };
        std::mem::swap(&mut session.decoder, &mut transaction.decoder);
        (transaction.requests, transaction.done) = (requests, ran.done);
        if transaction.done == transaction.requests.len() {
            transaction.stage = ExecStage::Ends;
            self.end_transaction(session, now);
        } else {
            self.more(session, ran.more);
        }
    }

    /// Removes a session's transaction, and shows its `EXEC` to `MONITOR` clients.
    fn show_end(&mut self, session: &mut Session, now: Now) {
        let ended = session.transaction.take();
        if let Some(timer) = ended.as_ref().and_then(|transaction| transaction.timer) {
            self.record_elapsed(crate::table::row(crate::table::named("exec")), Some(timer));
        }
        if ended.as_ref().is_some_and(|transaction| transaction.skips_next) {
            session.replies.mute(Mute::Next);
        }
        let shown = ended.map(|transaction| transaction.shown_last).unwrap_or_default();
        if !shown.as_args().is_empty() && self.metrics.monitor.is_watched() {
            self.show(session, crate::table::named("exec"), shown.as_args(), now);
        }
    }

    /// Ends a transaction if all its requests have replies.
    pub(crate) fn end_transaction(&mut self, session: &mut Session, now: Now) {
        let goes_on = session.script.is_some() || session.awaits_others();
        let Some(transaction) = &mut session.transaction else { return };
        if transaction.stage != ExecStage::Ends || goes_on {
            return;
        }
        let (locks, conn) = (transaction.locks.take().expect("it has run"), session.conn);
        let durable_position = match self.prepare_here(session) {
            AfterRun::Nothing => None,
            AfterRun::Wait(durable_position) => Some(durable_position),
            AfterRun::Others => {
                session.transaction.iter_mut().for_each(|own| own.stage = ExecStage::Preparing);
                let terms = Terms::plain(DEL, session.db, session.protocol);
                let terms = Terms { level: self.level_of(session), ..terms };
                let fan_out = FanOut::new(conn, terms, OwnedArgs::default(), FanOutKind::Reports);
                let index = self.ongoing.fan_outs.insert(fan_out) as u32;
                let this = Coordination::new(locks, true, Work::Requests);
                return self.commit_transaction(index, this, now);
            }
        };
        self.unlock(&locks, conn, now);
        self.finish_transaction(session, durable_position, now);
    }

    /// Finishes a transaction once all shards have prepared its writes, or some have failed.
    pub(super) fn reply_to_requests(&mut self, fan_out: &FanOut, now: Now) {
        if fan_out.failed.is_some() {
            self.kill(fan_out.conn, false);
        }
        self.change_session(fan_out.conn, |core, session| {
            core.finish_transaction(session, None, now);
        });
    }

    /// Sends the reply of a transaction whose keys are unlocked. The end of the reply waits for
    /// this position.
    fn finish_transaction(
        &mut self,
        session: &mut Session,
        durable_position: Option<DurablePosition>,
        now: Now,
    ) {
        let Some(transaction) = &mut session.transaction else { return };
        let writes = transaction.writes.is_some();
        if let Some((request, reply)) = transaction.withheld.take() {
            session.replies.fill(request, &reply, None);
            self.sessions.list(session.conn);
        }
        let is_open = session.ending != Ending::Closed && !session.is_of_node();
        if writes && is_open && self.is_demoted() {
            session.ending = Ending::Now;
            self.sessions.list(session.conn);
        }
        // Its end enters the replication stream in this turn.
        let copied = if writes { self.durability.gate.copies.promise() } else { 0 };
        let end = (copied > 0).then(|| DurablePosition::copied(copied));
        let durable_position = durable_position.filter(|_| self.durability.gate.is_reported());
        let all = durable_position.map(|position| DurablePosition { copied, ..position }).or(end);
        if let Some(durable_position) = all {
            session.replies.delay_until_durable(durable_position);
        }
        self.show_end(session, now);
        session.forget_caching(None);
        self.go_on(session);
    }

    /// Resumes or ends a transaction after a reply has arrived, which may be its last.
    pub(crate) fn may_end_transaction(&mut self, conn: ConnId, now: Now) {
        if let Some(mut session) = self.sessions.take(conn) {
            if session.script.is_some() {
                self.go_on_with_script(&mut session, now);
            }
            self.end_transaction(&mut session, now);
            self.sessions.put_back(session);
        }
    }

    /// Notifies the shards on which a connection's script holds locks that it is busy.
    pub(crate) fn tell_busy(&mut self, conn: ConnId, now: Now) {
        let session = self.sessions.get_mut(conn);
        let locks = session.and_then(|session| session.transaction.as_mut()?.locks.take());
        if let Some(locks) = locks {
            self.tell_shards_of_busy(&locks, conn, now);
            let session = self.sessions.get_mut(conn);
            let transaction = session.and_then(|session| session.transaction.as_mut());
            transaction.expect("checked above").locks = Some(locks);
        }
    }

    /// Whether a closed connection is still needed: its transaction must run to completion, or
    /// `CLIENT KILL` waits for its writes.
    #[must_use]
    pub fn needs(&self, conn: ConnId) -> bool {
        let session = self.sessions.all.get(conn.index as usize).and_then(Option::as_deref);
        session.is_some_and(|session| session.conn == conn && session.is_in_transaction())
            || self.ongoing.kills.awaits(conn)
    }

    /// Unlocks the keys of a transaction that cannot continue because its client has disconnected.
    pub(crate) fn abandon_transaction(&mut self, session: &mut Session) {
        if let Some(locks) = session.transaction.take().and_then(|transaction| transaction.locks) {
            self.unlock(&locks, session.conn, Now::default());
        }
    }
}
