//! One commit for consecutive multi-shard commands of a pipeline.
//!
//! ```text
//!  MSET ─▶ MSET ─▶ MGET ─▶ LMOVE ─▶ commit ─▶ another command, or the end of the decoded requests
//!  └──────── one batch ─────────┘
//! ```
//!
//! A direct transaction ([`super::direct`]) checks each of its cores, and writes two markers and a
//! commit on each that it has changed. For a small command that costs more than its own work. So
//! the commands of a *batch* share these steps: their records form one transaction, which is larger
//! than any client has asked for, and so as atomic as needed.
//!
//! A core only joins if no key is locked there, and it has ample memory and space. Any other
//! command commits the batch first. Replies are sent at the end of the turn, after the commit. If
//! that has to wait for the disk, the batch locks its keys and withholds the replies.
//!
//! `home` is the client's core.

use eagle_resp::{Args, OwnedArgs};
use eagle_shard::{
    command::DEL,
    dash::HashedKey,
    memory::free_space::WriteSize,
    spec::{CommandRoute, CommandSpec},
};

use super::{
    core_at,
    direct::{self, CoreReadiness, DirectTransaction, TransactionFootprint},
};
use crate::{
    core::{
        Core,
        connection::Session,
        dispatch::context::RequestContext,
        transaction::{fan_out::internal_request_context, key_analysis::KeyScope, multi},
    },
    origin::{ConnId, CoreId, TurnTime},
    shared::holds::CoreSet,
};

/// A batch ends once its writes have this many bytes of arguments, so that it fits in the stages.
const BATCH_BYTES_MAX: usize = 64 << 10;

/// The commands that a session has run since the last commit.
#[derive(Debug, Default)]
pub(super) struct CommandBatch {
    /// The cores that have joined.
    cores: CoreSet,
    /// Those that have an open group of records, and space reserved for its markers.
    written: CoreSet,
    written_bytes: usize,
    /// The keys that it may have changed, and a `DEL` that names them, by which it would lock them.
    keys: Vec<(CoreId, HashedKey)>,
    lock_command: OwnedArgs,
}

/// Whether a batch has begun.
#[inline]
pub(super) fn is_open(home: &Core) -> bool {
    !home.hold.batch.cores.is_empty()
}

/// Commits the batch unless a command may join it. Returns as [`commit`] does.
#[inline]
pub(super) fn before_command(
    home: &mut Core,
    session: &mut Session,
    spec: &CommandSpec,
    now: TurnTime,
) -> bool {
    let may_join = match spec.route {
        CommandRoute::Split(_) => true,
        CommandRoute::Keys(plan) => direct::has_direct_steps(plan),
        _ => false,
    };
    !is_open(home) || may_join && has_memory(home) || commit_open(home, session, now)
}

/// Whether a core admits writes without evicting, which it cannot do within a batch.
#[inline]
fn has_memory(core: &mut Core) -> bool {
    core.config.memory_limit() == 0 || {
        core.refresh_headroom();
        core.shard.can_admit_now()
    }
}

/// Tries to begin a command as part of the batch, or of a new one. Never waits.
pub(super) fn join(
    home: &mut Core,
    session: &Session,
    context: &RequestContext<'_>,
    footprint: &TransactionFootprint,
) -> bool {
    let (spec, args, now) = (context.meta.spec, context.args, context.now);
    let (conn, cores, writes) = (session.conn, footprint.cores(), spec.writes());
    let new_cores = cores.difference(home.hold.batch.cores);
    let has_cores = new_cores.is_empty()
        || direct::may_hold(home, cores, KeyScope::Declared)
            && home.hold.try_acquire(cores.without(home.id), now)
            && new_cores.iter().all(|id| can_join(home, id, conn, now));
    let bytes = if writes { args.bytes_len() } else { 0 };
    let mut has_space = |id: CoreId| {
        let core = core_at(home, id);
        core.shard.has_ample_space(bytes, args.len()) && has_memory(core)
    };
    if !has_cores || writes && !cores.iter().all(&mut has_space) || session.replies.has_pending() {
        return false;
    }
    let unopened = if writes { cores.difference(home.hold.batch.written) } else { new_cores };
    for id in unopened.iter() {
        let core = direct::enter_core(home, id, writes, now);
        if writes {
            core.shard.reserve_transaction(WriteSize::default()).expect("it has ample space");
        }
    }
    let batch = &mut home.hold.batch;
    batch.cores = batch.cores.union(cores);
    if writes {
        batch.add_write(spec, args, footprint);
        batch.written_bytes += bytes;
    }
    let mut transaction = DirectTransaction::new(conn, KeyScope::Declared, writes, cores);
    transaction.called = cores;
    home.hold.transaction = Some(transaction);
    true
}

fn can_join(home: &mut Core, id: CoreId, conn: ConnId, now: TurnTime) -> bool {
    (id == home.id || direct::prepare_core(home, id, now) == CoreReadiness::Ready)
        && core_at(home, id).ongoing.locks.is_empty()
        && !direct::awaits_unlock(home, id, conn)
}

impl CommandBatch {
    fn add_write(&mut self, spec: &CommandSpec, args: Args<'_>, footprint: &TransactionFootprint) {
        if self.written.is_empty() {
            self.lock_command.push(DEL.name.as_bytes());
        }
        self.written = self.written.union(footprint.cores());
        self.keys.extend_from_slice(footprint.keys());
        for range in spec.keys {
            range.indices(args).for_each(|index| self.lock_command.push(&args[index]));
        }
    }
}

/// Ends a command that has joined and has written its reply. Returns as [`commit`] does.
pub(super) fn end_command(
    home: &mut Core,
    session: &mut Session,
    cores: CoreSet,
    now: TurnTime,
) -> bool {
    let writes = home.hold.transaction.take().is_some_and(|transaction| transaction.writes);
    home.metrics.stats.direct_transactions += 1;
    if !home.ongoing.replication.is_flushed() {
        home.propagate_transaction_end(session.conn);
    }
    // Blocked clients come before the next command.
    let mut has_ready_keys = |id| core_at(home, id).ongoing.blocked_clients.has_ready_keys();
    let must_commit = writes
        && (cores.iter().any(&mut has_ready_keys)
            || home.hold.batch.written_bytes >= BATCH_BYTES_MAX);
    !must_commit || commit_open(home, session, now)
}

/// Commits the batch, if there is one. Returns false if the session now waits for its writes.
#[inline]
#[must_use]
pub(crate) fn commit(home: &mut Core, session: &mut Session, now: TurnTime) -> bool {
    !is_open(home) || commit_open(home, session, now)
}

fn commit_open(home: &mut Core, session: &mut Session, now: TurnTime) -> bool {
    home.hold.batch.cores = CoreSet::default();
    if home.hold.batch.written.is_empty() {
        return true;
    }
    let mut batch = std::mem::take(&mut home.hold.batch);
    let written = std::mem::take(&mut batch.written);
    let mut transaction = DirectTransaction::new(session.conn, KeyScope::Declared, true, written);
    transaction.called = written;
    home.hold.transaction = Some(transaction);
    let is_committed = direct::commit_keys(home, &batch.keys, now);
    if !is_committed {
        let (replies, durable_position) = session.replies.take_all();
        session.replies.write_ready(|_| durable_position);
        let args = batch.lock_command.as_args();
        let context = internal_request_context(DEL, args, session.db, session.protocol);
        let context = RequestContext { now, ..context };
        multi::direct::reply_when_written(home, session, &context, &replies);
    }
    batch.keys.clear();
    batch.lock_command.clear();
    home.hold.batch = CommandBatch { written_bytes: 0, ..batch };
    is_committed
}
